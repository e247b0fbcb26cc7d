//! The output of `sloop sim`: progress, summary and violations.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use serde_json::{Map, Value as Json, json};
use sloop_sim::coverage::{Kind, Point};
use sloop_sim::{Coverage, Report, Scenario, Totals, Violation};

use super::pool::{self, Work, now};
use crate::command::CliError;

/// Number of trace lines about the key that are printed with a violation.
const EVENTS: usize = 40;

/// The wall-clock time and the CPU time at the start of the command.
pub(super) struct Stopwatch {
    begun: Instant,
    busy: Duration,
}

/// How long a run took.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taken {
    wall: f64,
    /// CPU time of all threads.
    cpu: f64,
}

impl Stopwatch {
    pub(super) fn begin() -> Stopwatch {
        Stopwatch { begun: now(), busy: busy() }
    }

    pub(super) fn taken(&self) -> Taken {
        let (wall, cpu) = (now().duration_since(self.begun), busy().saturating_sub(self.busy));
        Taken { wall: wall.as_secs_f64().max(1e-9), cpu: cpu.as_secs_f64().max(1e-9) }
    }
}

/// Returns the CPU time of this process.
fn busy() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Formats a progress report.
pub(super) fn progress(totals: &Totals, taken: Taken) -> String {
    let outcomes = listed(outcomes(&totals.coverage));
    format!(
        "{}\n  operations {}: {outcomes}\n  faults {}: {}",
        headline(totals, taken),
        totals.calls,
        totals.coverage.faults(),
        listed(totals.coverage.of(Kind::Fault))
    )
}

/// Formats the final summary.
pub(super) fn summary(work: &Work, totals: &Totals, taken: Taken) -> String {
    let coverage = &totals.coverage;
    let what = format!("{} from seed {}", work.sweep.scenario.name(), work.from);
    let mut text = format!("{what}: {}\n", headline(totals, taken));
    let rate = |count: u64| count as f64 / taken.cpu;
    let _ = writeln!(text, "operations {}, {:.0} per CPU second", totals.calls, rate(totals.calls));
    rows(&mut text, outcomes(coverage));
    let faults = coverage.faults();
    let _ = writeln!(text, "faults {faults}, {:.0} per CPU second", rate(faults));
    rows(&mut text, coverage.of(Kind::Fault));
    let never: Vec<String> = coverage.never().map(|point| format!("  {}\n", long(point))).collect();
    if !never.is_empty() {
        let _ = write!(text, "never reached\n{}", never.concat());
    }
    text
}

/// Returns all results as one JSON object.
pub(super) fn json(work: &Work, totals: &Totals, taken: Taken, found: Option<&Found>) -> Json {
    let coverage = &totals.coverage;
    json!({
        "scenario": work.sweep.scenario.name(),
        "from": work.from,
        "seeds": totals.seeds,
        "seconds": taken.wall,
        "cpuSeconds": taken.cpu,
        "virtualSeconds": totals.time.as_secs_f64(),
        "seedsPerSecond": totals.seeds as f64 / taken.wall,
        "virtualPerReal": totals.time.as_secs_f64() / taken.wall,
        "operations": totals.calls,
        "operationsPerCpuSecond": totals.calls as f64 / taken.cpu,
        "faults": coverage.faults(),
        "faultsPerCpuSecond": coverage.faults() as f64 / taken.cpu,
        "reached": Point::ALL.iter().map(|point| (long(*point), json!(coverage.hits(*point)))).collect::<Map<_, _>>(),
        "never": coverage.never().map(long).collect::<Vec<_>>(),
        "violation": found.map(Found::json),
    })
}

fn headline(totals: &Totals, taken: Taken) -> String {
    let simulated = totals.time.as_secs_f64();
    format!(
        "{} seeds in {:.1} s, {:.1} per second; {:.1} min of virtual time, {:.0} times as fast as real time",
        totals.seeds,
        taken.wall,
        totals.seeds as f64 / taken.wall,
        simulated / 60.0,
        simulated / taken.wall
    )
}

fn outcomes(coverage: &Coverage) -> impl Iterator<Item = (Point, u64)> {
    coverage.of(Kind::Reply).chain(coverage.of(Kind::Failure))
}

fn listed(counts: impl Iterator<Item = (Point, u64)>) -> String {
    let some = counts.filter(|(_, count)| *count > 0);
    some.map(|(point, count)| format!("{} {count}", point.name())).collect::<Vec<_>>().join(", ")
}

fn rows(text: &mut String, counts: impl Iterator<Item = (Point, u64)>) {
    for (point, count) in counts {
        let _ = writeln!(text, "  {:36}{count:>10}", point.name());
    }
}

/// Formats the name of a point with its category.
fn long(point: Point) -> String {
    format!("{}: {}", format!("{:?}", point.kind()).to_lowercase(), point.name())
}

/// A violation with the events that led to it.
pub(super) struct Found {
    seed: u64,
    violation: Violation,
    events: Vec<String>,
    repeat: String,
}

impl Found {
    /// Runs the seed again, with its trace.
    pub(super) fn again(work: &Work, seed: u64) -> Result<Found, CliError> {
        let report = pool::one(work, seed)?;
        Found::of(work, seed, &report)
            .ok_or_else(|| CliError::failure(format!("seed {seed} violated an invariant, but not in a second run")))
    }

    /// Extracts the violation from a traced report.
    pub(super) fn of(work: &Work, seed: u64, report: &Report) -> Option<Found> {
        let violation = report.violation.clone()?;
        let events = report.trace.about(&report.names, EVENTS).into_iter().map(str::to_owned).collect();
        let mut repeat = format!("sloop sim --seed {seed}");
        if work.sweep.scenario != Scenario::Default {
            let _ = write!(repeat, " --scenario {}", work.sweep.scenario.name());
        }
        Some(Found { seed, violation, events, repeat: format!("{repeat} --trace") })
    }

    /// Summarises the violation in one line.
    pub(super) fn headline(&self) -> String {
        format!("seed {} violates {}", self.seed, self.violation.invariant)
    }

    pub(super) fn text(&self) -> String {
        let Found { violation, events, repeat, .. } = self;
        let key = violation.key.as_ref().map_or(String::new(), |key| format!(", key {key}"));
        let events: String = events.iter().map(|event| format!("{event}\n")).collect();
        format!(
            "\n{} (docs/PROMISES.md) at {} s of virtual time{key}\n  {}\n\nevents before it:\n{events}\nall events: \
             {repeat}\n",
            self.headline(),
            seconds(violation),
            violation.what
        )
    }

    fn json(&self) -> Json {
        let Found { seed, violation, events, repeat } = self;
        json!({
            "seed": seed,
            "invariant": violation.invariant,
            "what": violation.what,
            "key": violation.key.as_ref().map(ToString::to_string),
            "virtualMicros": violation.at.0,
            "events": events,
            "repeat": repeat,
        })
    }
}

/// Formats the time of a violation as in a trace.
fn seconds(violation: &Violation) -> String {
    format!("{}.{:06}", violation.at.0 / 1_000_000, violation.at.0 % 1_000_000)
}

#[cfg(test)]
mod tests {
    use sloop_sim::Sweep;

    use super::super::pool::Limit;
    use super::*;

    #[test]
    fn violation_includes_the_command_that_reproduces_it() {
        let sweep = Sweep { scenario: Scenario::Small };
        let work = Work { sweep, from: 1, limit: Limit::Seeds(9), threads: 1, is_traced: false };
        let text = Found::of(&work, 7, &Report::of_panic("boom".to_owned())).unwrap().text();
        assert!(text.starts_with("\nseed 7 violates panic ") && text.contains("\n  boom\n"), "{text}");
        assert!(text.ends_with("all events: sloop sim --seed 7 --scenario small --trace\n"), "{text}");
    }
}
