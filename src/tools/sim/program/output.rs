//! The output of `sloop-sim`: progress, summary and violations.

use std::fmt::Write as _;
use std::io;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use serde_json::{Map, Value as Json, json};

use super::pool::{self, SweepConfig, now};
use crate::coverage::{CoverageKind, CoveragePoint};
use crate::{Coverage, Report, Scenario, Totals, Violation};

/// Maximum number of trace lines about the affected key that are printed with a violation.
const MAX_EVENTS: usize = 40;

/// The wall-clock time and the CPU time at the start of the command.
pub(super) struct Stopwatch {
    started_at: Instant,
    cpu_time: Duration,
}

/// How long a run took.
#[derive(Clone, Copy, Debug)]
pub(super) struct Elapsed {
    wall: f64,
    /// CPU time of all threads.
    cpu: f64,
}

impl Stopwatch {
    pub(super) fn start() -> Stopwatch {
        Stopwatch { started_at: now(), cpu_time: cpu_time() }
    }

    pub(super) fn elapsed(&self) -> Elapsed {
        let (wall, cpu) = (now().duration_since(self.started_at), cpu_time().saturating_sub(self.cpu_time));
        Elapsed { wall: wall.as_secs_f64().max(1e-9), cpu: cpu.as_secs_f64().max(1e-9) }
    }
}

/// Returns the CPU time of this process.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}

/// Formats a progress report.
pub(super) fn progress(totals: &Totals, elapsed: Elapsed) -> String {
    let outcomes = format_counts(outcomes(&totals.coverage));
    format!(
        "{}\n  operations {}: {outcomes}\n  faults {}: {}",
        headline(totals, elapsed),
        totals.calls,
        totals.coverage.faults(),
        format_counts(totals.coverage.by_kind(CoverageKind::Fault))
    )
}

/// Formats the final summary.
pub(super) fn summary(config: &SweepConfig, totals: &Totals, elapsed: Elapsed) -> String {
    let coverage = &totals.coverage;
    let message = format!("{} from seed {}", config.sweep.scenario.name(), config.from);
    let mut text = format!("{message}: {}\n", headline(totals, elapsed));
    let rate = |count: u64| count as f64 / elapsed.cpu;
    let _ = writeln!(text, "operations {}, {:.0} per CPU second", totals.calls, rate(totals.calls));
    rows(&mut text, outcomes(coverage));
    let faults = coverage.faults();
    let _ = writeln!(text, "faults {faults}, {:.0} per CPU second", rate(faults));
    rows(&mut text, coverage.by_kind(CoverageKind::Fault));
    text += "checked\n";
    rows(&mut text, coverage.by_kind(CoverageKind::Checked));
    let never: Vec<String> = coverage.unreached().map(|point| format!("  {}\n", qualified_name(point))).collect();
    if !never.is_empty() {
        let _ = write!(text, "never reached\n{}", never.concat());
    }
    text
}

/// Returns all results as one JSON object.
pub(super) fn json(config: &SweepConfig, totals: &Totals, elapsed: Elapsed, found: Option<&ViolationReport>) -> Json {
    let coverage = &totals.coverage;
    let reached: Map<_, _> =
        CoveragePoint::ALL.iter().map(|&point| (qualified_name(point), json!(coverage.hits(point)))).collect();
    json!({
        "scenario": config.sweep.scenario.name(),
        "from": config.from,
        "seeds": totals.seeds,
        "seconds": elapsed.wall,
        "cpuSeconds": elapsed.cpu,
        "virtualSeconds": totals.time.as_secs_f64(),
        "seedsPerSecond": totals.seeds as f64 / elapsed.wall,
        "virtualPerReal": totals.time.as_secs_f64() / elapsed.wall,
        "operations": totals.calls,
        "operationsPerCpuSecond": totals.calls as f64 / elapsed.cpu,
        "faults": coverage.faults(),
        "faultsPerCpuSecond": coverage.faults() as f64 / elapsed.cpu,
        "reached": reached,
        "never": coverage.unreached().map(qualified_name).collect::<Vec<_>>(),
        "violation": found.map(ViolationReport::json),
    })
}

fn headline(totals: &Totals, elapsed: Elapsed) -> String {
    let simulated = totals.time.as_secs_f64();
    format!(
        "{} seeds in {:.1} s, {:.1} per second; {:.1} min of virtual time, {:.0} times as fast as real time",
        totals.seeds,
        elapsed.wall,
        totals.seeds as f64 / elapsed.wall,
        simulated / 60.0,
        simulated / elapsed.wall
    )
}

fn outcomes(coverage: &Coverage) -> impl Iterator<Item = (CoveragePoint, u64)> {
    coverage.by_kind(CoverageKind::Reply).chain(coverage.by_kind(CoverageKind::Failure))
}

fn format_counts(counts: impl Iterator<Item = (CoveragePoint, u64)>) -> String {
    let some = counts.filter(|(_, count)| *count > 0);
    some.map(|(point, count)| format!("{} {count}", point.name())).collect::<Vec<_>>().join(", ")
}

fn rows(text: &mut String, counts: impl Iterator<Item = (CoveragePoint, u64)>) {
    for (point, count) in counts {
        let _ = writeln!(text, "  {:36}{count:>10}", point.name());
    }
}

/// Formats the name of a coverage point, qualified by its category.
fn qualified_name(point: CoveragePoint) -> String {
    format!("{}: {}", format!("{:?}", point.kind()).to_lowercase(), point.name())
}

/// A violation with the events that led to it.
pub(super) struct ViolationReport {
    seed: u64,
    violation: Violation,
    events: Vec<String>,
    repeat: String,
}

impl ViolationReport {
    /// Runs the seed again with tracing enabled.
    pub(super) fn rerun(config: &SweepConfig, seed: u64) -> io::Result<ViolationReport> {
        let report = pool::run_traced_seed(config, seed)?;
        ViolationReport::of(config, seed, &report)
            .ok_or_else(|| io::Error::other(format!("seed {seed} violated an invariant, but not in a second run")))
    }

    /// Extracts the violation from a traced report.
    pub(super) fn of(config: &SweepConfig, seed: u64, report: &Report) -> Option<ViolationReport> {
        let violation = report.violation.clone()?;
        let events = report.trace.lines_about(&report.names, MAX_EVENTS).into_iter().map(str::to_owned).collect();
        let mut repeat = format!("cargo sim --seed {seed}");
        if config.sweep.scenario != Scenario::Default {
            let _ = write!(repeat, " --scenario {}", config.sweep.scenario.name());
        }
        Some(ViolationReport { seed, violation, events, repeat: format!("{repeat} --trace") })
    }

    /// Summarises the violation in one line.
    pub(super) fn headline(&self) -> String {
        format!("seed {} violates {}", self.seed, self.violation.invariant)
    }

    pub(super) fn text(&self) -> String {
        let ViolationReport { violation, events, repeat, .. } = self;
        let key = violation.key.as_ref().map_or(String::new(), |key| format!(", key {key}"));
        let events: String = events.iter().map(|event| format!("{event}\n")).collect();
        format!(
            "\n{} (docs/internals/simulation.md) at {} s of virtual time{key}\n  {}\n\n\
             events before it:\n{events}\nall events: \
             {repeat}\n",
            self.headline(),
            seconds(violation),
            violation.message
        )
    }

    fn json(&self) -> Json {
        let ViolationReport { seed, violation, events, repeat } = self;
        json!({
            "seed": seed,
            "invariant": violation.invariant,
            "message": violation.message,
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
    use super::super::pool::Limit;
    use super::*;
    use crate::Sweep;

    #[test]
    fn violation_includes_the_command_that_reproduces_it() {
        let sweep = Sweep { scenario: Scenario::Small };
        let config = SweepConfig { sweep, from: 1, limit: Limit::Seeds(9), threads: 1, is_traced: false };
        let text = ViolationReport::of(&config, 7, &Report::from_panic("boom".to_owned())).unwrap().text();
        assert!(text.starts_with("\nseed 7 violates panic ") && text.contains("\n  boom\n"), "{text}");
        assert!(text.ends_with("all events: cargo sim --seed 7 --scenario small --trace\n"), "{text}");
    }
}
