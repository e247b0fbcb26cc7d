//! The options of `sloop-sim`.

use std::io;
use std::time::Duration;

use argh::FromArgs;

use super::Failure;
use super::pool::{Limit, SweepConfig};
use crate::{Scenario, Sweep};

const DEFAULT_SEEDS: u64 = 100;

/// Upper bound of a random first seed, which keeps seeds short enough to read aloud.
const MAX_RANDOM_SEED: u64 = 1_000_000_000;

const MAX_DURATION: Duration = Duration::from_secs(7 * 86_400);
const MAX_THREADS: usize = 256;

/// Simulate a cluster under random faults, and check its guarantees. Each seed is deterministic. Runs 100 random seeds
/// by default.
#[derive(FromArgs, Debug)]
#[argh(help_triggers("-h", "--help"))]
pub(super) struct Sim {
    /// run only this seed
    #[argh(option)]
    seed: Option<u64>,
    /// number of seeds to run (default: 100)
    #[argh(option)]
    seeds: Option<u64>,
    /// first seed (default: random)
    #[argh(option)]
    from: Option<u64>,
    /// keep starting new seeds for this long, such as 10m
    #[argh(option)]
    duration: Option<String>,
    /// scenario instead of the default: five, twelve, calm, network, disks, processes, changes, deletes, small,
    /// regions, linearizable, outages, slow, lasting, fields, claims or large
    #[argh(option)]
    scenario: Option<String>,
    /// number of seeds to run in parallel (default: one per CPU)
    #[argh(option)]
    threads: Option<usize>,
    /// print every event (requires --seed)
    #[argh(switch)]
    pub(super) trace: bool,
    /// print a digest of each seed's events
    #[argh(switch)]
    pub(super) digest: bool,
    /// print the result as JSON
    #[argh(switch)]
    pub(super) json: bool,
}

/// The parsed options.
#[derive(Debug)]
pub(super) struct Setup {
    /// Whether the first seed was chosen at random.
    pub(super) is_random_start: bool,
    /// The simulations to run.
    pub(super) config: SweepConfig,
}

impl Sim {
    pub(super) fn setup(&self) -> Result<Setup, Failure> {
        self.check()?;
        let scenario = self.scenario.as_deref().map_or(Ok(Scenario::Default), parse_scenario)?;
        let from = match self.seed.or(self.from) {
            Some(seed) => seed,
            None => getrandom::u64().map_err(|error| io::Error::other(error.to_string()))? % MAX_RANDOM_SEED,
        };
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get().min(MAX_THREADS));
        let config = SweepConfig {
            sweep: Sweep { scenario },
            from,
            limit: self.limit()?,
            threads: self.threads.unwrap_or(cpus),
            is_traced: self.digest,
        };
        Ok(Setup { is_random_start: self.seed.is_none() && self.from.is_none(), config })
    }

    fn limit(&self) -> Result<Limit, Failure> {
        match (self.seed, &self.duration) {
            (Some(_), _) => Ok(Limit::Seeds(1)),
            (None, Some(duration)) => Ok(Limit::Time(parse_duration(duration)?)),
            (None, None) => Ok(Limit::Seeds(self.seeds.unwrap_or(DEFAULT_SEEDS))),
        }
    }

    fn check(&self) -> Result<(), Failure> {
        let choices = [
            ("--seed", self.seed.is_some(), "--seeds", self.seeds.is_some()),
            ("--seed", self.seed.is_some(), "--from", self.from.is_some()),
            ("--seed", self.seed.is_some(), "--duration", self.duration.is_some()),
            ("--seeds", self.seeds.is_some(), "--duration", self.duration.is_some()),
            ("--trace", self.trace, "--json", self.json),
            ("--trace", self.trace, "--digest", self.digest),
            ("--digest", self.digest, "--json", self.json),
        ];
        if let Some((one, _, other, _)) = choices.into_iter().find(|(_, one, _, other)| *one && *other) {
            return Err(Failure::usage(format!("{one} and {other}: choose one")));
        }
        if self.trace && self.seed.is_none() {
            return Err(Failure::usage("--trace needs one seed: add --seed".to_owned()));
        }
        if let Some(threads) = self.threads
            && !(1..=MAX_THREADS).contains(&threads)
        {
            return Err(Failure::usage(format!("--threads {threads}: choose 1 to {MAX_THREADS}")));
        }
        Ok(())
    }
}

fn parse_scenario(name: &str) -> Result<Scenario, Failure> {
    Scenario::ALL.iter().copied().find(|scenario| scenario.name() == name).ok_or_else(|| {
        let names = Vec::from_iter(Scenario::ALL.iter().map(|scenario| scenario.name()));
        Failure::usage(format!("--scenario {name}: choose {}", names.join(", ")))
    })
}

fn parse_duration(text: &str) -> Result<Duration, Failure> {
    let invalid = |cause: String| Failure::usage(format!("--duration {text}: {cause}"));
    let duration = humantime::parse_duration(text).map_err(|error| invalid(error.to_string()))?;
    if duration > MAX_DURATION {
        return Err(invalid(format!("at most {}", humantime::format_duration(MAX_DURATION))));
    }
    Ok(duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setup(words: &[&str]) -> Result<Setup, Failure> {
        Sim::from_args(&["sloop-sim"], words).expect("options that there are").setup()
    }

    #[test]
    fn default_is_a_hundred_random_seeds() {
        let setup = setup(&[]).unwrap();
        let SweepConfig { sweep, limit, from, .. } = setup.config;
        assert_eq!((sweep.scenario, limit, setup.is_random_start), (Scenario::Default, Limit::Seeds(100), true));
        assert!(from < MAX_RANDOM_SEED);
    }

    #[test]
    fn options_choose_seeds_and_scenario() {
        let words = ["--from", "7", "--seeds", "9", "--scenario", "changes"];
        let setup = setup(&words).unwrap();
        assert_eq!((setup.config.from, setup.config.limit, setup.is_random_start), (7, Limit::Seeds(9), false));
        assert_eq!(setup.config.sweep.scenario, Scenario::Changes);
    }

    #[test]
    fn invalid_options_are_usage_errors() {
        let cases: [(&[&str], &str); 7] = [
            (&["--scenario", "storm"], "--scenario storm: choose default, five, twelve, calm, network"),
            (&["--seed", "1", "--seeds", "2"], "--seed and --seeds: choose one"),
            (&["--seeds", "1", "--duration", "2m"], "--seeds and --duration: choose one"),
            (&["--duration", "8days"], "--duration 8days: at most 7days"),
            (&["--threads", "0"], "--threads 0: choose 1 to 256"),
            (&["--trace"], "--trace needs one seed"),
            (&["--trace", "--seed", "1", "--json"], "--trace and --json: choose one"),
        ];
        for (words, message) in cases {
            let failed = setup(words).unwrap_err();
            assert!(failed.message.starts_with(message) && failed.code == 2, "{words:?}: {failed:?}");
        }
    }

    #[test]
    fn help_names_every_scenario() {
        let help = Sim::from_args(&["sloop-sim"], &["--help"]).unwrap_err().output;
        Scenario::ALL.iter().for_each(|scenario| assert!(help.contains(scenario.name()), "{}", scenario.name()));
    }
}
