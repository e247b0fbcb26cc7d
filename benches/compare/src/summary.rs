//! Summarises all rounds (repetitions of the measurements): medians, ratios and their spread.

use std::fmt::Write as _;

use serde_json::{Value as Json, json};
use sloop_loadgen::stats::Spread;
use sloop_loadgen::workload::Distribution;

use crate::case::Case;
use crate::runner::{Measurement, Target};

/// Maximum ratio between the fastest and the slowest round of a target. Beyond it, other load on the machine has
/// distorted the results too much for a comparison.
const MAX_ROUND_RATIO: f64 = 1.5;

/// The results of one target in one case.
#[derive(Clone, Debug)]
pub(crate) struct TargetResult {
    pub name: String,
    pub nodes: usize,
    /// One measurement for each round.
    pub rounds: Vec<Measurement>,
}

/// The results of one case with one key distribution.
#[derive(Clone, Debug)]
pub(crate) struct CaseResult {
    pub case: Case,
    pub distribution: Distribution,
    /// The first target is sloop.
    pub targets: Vec<TargetResult>,
}

/// The memory usage of a server, summed over its nodes.
#[derive(Clone, Debug)]
pub(crate) struct MemoryUsage {
    pub name: String,
    pub keys: u64,
    /// Resident memory in bytes: when empty, after the preload, and at the end.
    pub resident_bytes: [u64; 3],
}

impl TargetResult {
    fn throughput(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().map(|round| round.stats.throughput()))
    }

    /// Returns the spread of the throughput if it varies too much between rounds to be conclusive.
    fn noisy_throughput(&self) -> Option<Spread> {
        self.throughput().filter(|spread| spread.max > spread.min * MAX_ROUND_RATIO)
    }

    fn server_cpu_us(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| round.server_cpu_us))
    }

    fn generator_cpu_us(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| round.generator_cpu_us))
    }

    /// Returns the medians of p50 and p99 over all rounds, in microseconds.
    fn latency_us(&self) -> [Option<f64>; 2] {
        let median = |quantile| {
            let per_round = self.rounds.iter().map(|round| round.stats.quantile_us(quantile));
            Spread::of(per_round).map(|spread| spread.median)
        };
        [median(0.5), median(0.99)]
    }

    /// Returns the name of the target, with the number of nodes if there are several.
    fn title(&self) -> String {
        if self.nodes == 1 { self.name.clone() } else { format!("{} x{}", self.name, self.nodes) }
    }

    /// Returns the number of errors in all rounds.
    pub(crate) fn errors(&self) -> u64 {
        self.rounds.iter().map(|round| round.stats.errors.count()).sum()
    }

    fn json(&self, ours: &TargetResult) -> Json {
        let [p50, p99] = self.latency_us();
        json!({
            "name": self.name,
            "nodes": self.nodes,
            "throughput": self.throughput(),
            "is_steady": self.noisy_throughput().is_none(),
            "p50_us": p50,
            "p99_us": p99,
            "server_cpu_us_per_operation": self.server_cpu_us(),
            "generator_cpu_us_per_operation": self.generator_cpu_us(),
            "ratio": throughput_ratio(ours, self),
            "errors": self.errors(),
            "rounds": self.rounds.iter().map(|round| round.stats.json()).collect::<Vec<_>>(),
        })
    }
}

/// Returns the ratio of two throughputs, taken round by round, or `None` if either is too noisy.
fn throughput_ratio(ours: &TargetResult, theirs: &TargetResult) -> Option<Spread> {
    if ours.noisy_throughput().or(theirs.noisy_throughput()).is_some() {
        return None;
    }
    let rounds = ours.rounds.iter().zip(&theirs.rounds);
    Spread::of(rounds.map(|(ours, theirs)| ours.stats.throughput() / theirs.stats.throughput()))
}

impl CaseResult {
    /// Creates a result without rounds, for the targets that support the case.
    pub(crate) fn new(case: &Case, distribution: Distribution, targets: &[Target]) -> CaseResult {
        let mut results = vec![];
        for target in targets.iter().filter(|target| target.supports(case)) {
            let nodes = target.server.nodes();
            results.push(TargetResult { name: target.name.clone(), nodes, rounds: vec![] });
        }
        CaseResult { case: case.clone(), distribution, targets: results }
    }

    /// Returns the result as a JSON object.
    pub(crate) fn json(&self) -> Json {
        let ours = &self.targets[0];
        let targets: Vec<Json> = self.targets.iter().map(|target| target.json(ours)).collect();
        json!({ "case": self.case.to_string(), "distribution": self.distribution.name(), "entries": targets })
    }

    /// Returns a warning for each target whose rounds differ too much for a conclusion.
    pub(crate) fn noise_warnings(&self) -> impl Iterator<Item = String> {
        self.targets.iter().filter_map(move |target| {
            let Spread { min, max, .. } = target.noisy_throughput()?;
            let case = &self.case;
            let distribution = self.distribution.name();
            let name = target.title();
            Some(format!(
                "{case} {distribution}: {name} did {min:.0} operations/s in one round and {max:.0} in another, \
                 a factor of {:.2}; the limit is {MAX_ROUND_RATIO}",
                max / min
            ))
        })
    }
}

impl MemoryUsage {
    /// Returns the bytes per key after the preload and at the end.
    pub(crate) fn per_key(&self) -> [f64; 2] {
        let [_, loaded, end] = self.resident_bytes;
        [loaded, end].map(|bytes| bytes as f64 / self.keys as f64)
    }

    /// Returns the result as a JSON object.
    pub(crate) fn json(&self) -> Json {
        let [empty, loaded, end] = self.resident_bytes;
        let [loaded_per_key, end_per_key] = self.per_key();
        json!({
            "name": self.name,
            "resident_bytes": { "empty": empty, "loaded": loaded, "end": end },
            "resident_bytes_per_key": { "loaded": loaded_per_key, "end": end_per_key },
        })
    }
}

/// Returns the results as a table.
pub(crate) fn table(results: &[CaseResult], memories: &[MemoryUsage]) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = write_table(&mut text, results, memories);
    text
}

fn write_table(out: &mut String, results: &[CaseResult], memories: &[MemoryUsage]) -> std::fmt::Result {
    writeln!(
        out,
        "{:12} {:8} {:9} {:>12} {:>21} {:>8} {:>8} {:>14} {:>14}",
        "case", "keys", "", "operations/s", "sloop is", "p50 us", "p99 us", "server us/op", "generator us/op"
    )?;
    for CaseResult { case, distribution, targets } in results {
        let case = case.to_string();
        let distribution = distribution.name();
        for target in targets {
            let ratio = if target.name == targets[0].name {
                String::new()
            } else {
                throughput_ratio(&targets[0], target).map_or("unknown".to_owned(), format_ratio)
            };
            let rate = format_median(target.throughput(), 0);
            let [p50, p99] = target.latency_us().map(|latency| latency.map_or("-".to_owned(), |us| format!("{us:.0}")));
            let [server, generator] =
                [target.server_cpu_us(), target.generator_cpu_us()].map(|cpu| format_median(cpu, 2));
            let errors = if target.errors() > 0 { format!("  {} errors", target.errors()) } else { String::new() };
            write!(out, "{case:12} {distribution:8} {:9} {rate:>12} {ratio:>21} {p50:>8} {p99:>8}", target.title())?;
            writeln!(out, " {server:>14} {generator:>14}{errors}")?;
        }
    }
    for memory in memories {
        let [loaded, end] = memory.per_key();
        writeln!(out, "{}: {loaded:.0} resident bytes per key after the preload, {end:.0} at the end", memory.name)?;
    }
    Ok(())
}

fn format_ratio(Spread { median, min, max }: Spread) -> String {
    format!("{median:.2} x ({min:.2}..{max:.2})")
}

fn format_median(spread: Option<Spread>, digits: usize) -> String {
    spread.map_or("-".to_owned(), |spread| format!("{:.digits$}", spread.median))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use sloop_loadgen::stats::RunStats;
    use sloop_loadgen::workload::OpKind;

    use super::*;

    fn measurement(operations: u64) -> Measurement {
        let mut stats = RunStats::default();
        for _ in 0..operations {
            stats.record_success(OpKind::Put, Duration::from_micros(100));
        }
        stats.elapsed = Duration::from_secs(2);
        Measurement { stats, server_cpu_us: Some(operations as f64), generator_cpu_us: None }
    }

    fn target(name: &str, rounds: &[u64]) -> TargetResult {
        let rounds = rounds.iter().copied().map(measurement).collect();
        TargetResult { name: name.to_owned(), nodes: 1, rounds }
    }

    fn put_64(targets: Vec<TargetResult>) -> CaseResult {
        CaseResult { case: "put-64".parse().unwrap(), distribution: Distribution::Uniform, targets }
    }

    #[test]
    fn spread_has_median_min_and_max() {
        assert_eq!(Spread::of([]), None);
        assert_eq!(Spread::of([3.0, 1.0, 2.0]), Some(Spread { median: 2.0, min: 1.0, max: 3.0 }));
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 3.0]), Some(Spread { median: 2.5, min: 1.0, max: 4.0 }));
    }

    #[test]
    fn ratios_are_taken_round_by_round() {
        let ours = target("sloop", &[100, 120, 84]);
        let theirs = target("redis", &[50, 40, 56]);
        assert_eq!(throughput_ratio(&ours, &theirs), Some(Spread { median: 2.0, min: 1.5, max: 3.0 }));
        let result = put_64(vec![ours, theirs]);
        let json = result.json();
        assert_eq!(json["entries"][1]["ratio"]["median"], 2.0);
        assert_eq!(json["entries"][1]["throughput"]["median"], 25.0);
        assert_eq!(json["entries"][0]["server_cpu_us_per_operation"]["max"], 120.0);
        let memory = MemoryUsage { name: "redis".to_owned(), keys: 10, resident_bytes: [100, 1_000, 2_000] };
        let table = table(&[result], &[memory]);
        assert!(table.contains("2.00 x (1.50..3.00)"), "{table}");
        assert!(table.contains("redis: 100 resident bytes per key after the preload, 200 at the end"), "{table}");
    }

    #[test]
    fn noisy_rounds_give_no_ratio() {
        let result =
            put_64(vec![target("sloop", &[100, 150]), target("redis", &[80, 160]), target("etcd", &[200, 220])]);
        let [ours, redis, etcd] = &result.targets[..] else { unreachable!("there are three") };
        assert_eq!(throughput_ratio(ours, redis), None);
        assert!(throughput_ratio(ours, etcd).is_some(), "a factor of 1.5 is allowed");
        assert_eq!(throughput_ratio(redis, etcd), None);

        let warnings: Vec<String> = result.noise_warnings().collect();
        let expected = "put-64 uniform: redis did 40 operations/s in one round and 80 in another, \
                        a factor of 2.00; the limit is 1.5";
        assert_eq!(warnings, [expected]);
        let json = result.json();
        assert_eq!(json["entries"][1]["ratio"], Json::Null);
        assert_eq!(json["entries"][1]["is_steady"], Json::Bool(false));
        let table = table(&[result], &[]);
        assert_eq!(table.matches("unknown").count(), 1, "{table}");
    }

    #[test]
    fn one_round_or_none_is_steady() {
        assert!(target("sloop", &[]).noisy_throughput().is_none());
        assert!(target("sloop", &[7]).noisy_throughput().is_none());
        assert!(target("sloop", &[0, 0]).noisy_throughput().is_none());
        assert!(target("sloop", &[0, 7]).noisy_throughput().is_some());
    }
}
