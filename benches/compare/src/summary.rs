//! Summarises all rounds: medians, ratios and their spread.

use std::fmt::Write as _;

use serde_json::{Value as Json, json};

use crate::runner::Measurement;

/// Maximum ratio between the fastest and the slowest round of a contestant. If it is higher, other load on the machine
/// has changed the results, and a comparison would be wrong.
const MAX_ROUND_RATIO: f64 = 1.5;

/// Median, minimum and maximum of some numbers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    /// The median. For an even count, it is the mean of the two middle numbers.
    pub median: f64,
    /// The minimum.
    pub min: f64,
    /// The maximum.
    pub max: f64,
}

impl Spread {
    /// Returns the spread of these numbers; `None` if there are none.
    pub(crate) fn of(numbers: impl IntoIterator<Item = f64>) -> Option<Spread> {
        let mut numbers: Vec<f64> = numbers.into_iter().collect();
        numbers.sort_by(f64::total_cmp);
        let (min, max) = (*numbers.first()?, *numbers.last()?);
        let middle = numbers.len() / 2;
        let median = match numbers.len() % 2 {
            1 => numbers[middle],
            _ => f64::midpoint(numbers[middle - 1], numbers[middle]),
        };
        Some(Spread { median, min, max })
    }

    fn json(self) -> Json {
        json!({ "median": self.median, "min": self.min, "max": self.max })
    }
}

/// The results of one contestant in one case.
#[derive(Clone, Debug)]
pub(crate) struct TargetResult {
    /// Name of the contestant.
    pub name: String,
    /// Number of nodes.
    pub nodes: usize,
    /// One measurement for each round.
    pub rounds: Vec<Measurement>,
}

/// The results of one case with one distribution. The first entry is sloop.
#[derive(Clone, Debug)]
pub(crate) struct CaseResult {
    /// Name of the case.
    pub case: String,
    /// Name of the distribution.
    pub distribution: &'static str,
    /// Results of the contestants.
    pub targets: Vec<TargetResult>,
}

/// Memory of one server, over all its nodes.
#[derive(Clone, Debug)]
pub(crate) struct MemoryUsage {
    /// Name of the server.
    pub name: String,
    /// Number of keys.
    pub keys: u64,
    /// Resident memory in bytes: before the first key, after the load, and at the end.
    pub resident_bytes: [u64; 3],
}

impl TargetResult {
    fn throughput(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().map(|round| round.report.throughput()))
    }

    /// The throughput, if its rounds differ too much for a conclusion.
    fn noisy_throughput(&self) -> Option<Spread> {
        self.throughput().filter(|spread| spread.min * MAX_ROUND_RATIO < spread.max)
    }

    fn server_cpu_us(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| round.server_cpu_us))
    }

    fn generator_cpu_us(&self) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| round.generator_cpu_us))
    }

    /// Medians of p50 and p99 over all kinds of operations, in microseconds.
    fn latency_us(&self) -> [Option<f64>; 2] {
        let median = |quantile| {
            let of_rounds = self.rounds.iter().map(|round| round.report.tally().quantile_us(quantile));
            Spread::of(of_rounds).map(|spread| spread.median)
        };
        [median(0.5), median(0.99)]
    }

    /// Name of the contestant, with the number of nodes if there are several.
    fn title(&self) -> String {
        if self.nodes == 1 { self.name.clone() } else { format!("{} x{}", self.name, self.nodes) }
    }

    /// Number of errors in all rounds.
    pub(crate) fn errors(&self) -> u64 {
        self.rounds.iter().map(|round| round.report.tally().errors.count()).sum()
    }

    fn json(&self, ours: &TargetResult) -> Json {
        let [p50, p99] = self.latency_us();
        json!({
            "name": self.name,
            "nodes": self.nodes,
            "throughput": self.throughput().map(Spread::json),
            "is_steady": self.noisy_throughput().is_none(),
            "p50_us": p50,
            "p99_us": p99,
            "server_cpu_us_per_operation": self.server_cpu_us().map(Spread::json),
            "generator_cpu_us_per_operation": self.generator_cpu_us().map(Spread::json),
            "ratio": throughput_ratio(ours, self).map(Spread::json),
            "errors": self.errors(),
            "rounds": self.rounds.iter().map(|round| round.report.json()).collect::<Vec<_>>(),
        })
    }
}

/// Ratio of both throughputs, round by round; `None` if the rounds of one of them differ too much.
fn throughput_ratio(ours: &TargetResult, theirs: &TargetResult) -> Option<Spread> {
    if ours.noisy_throughput().or(theirs.noisy_throughput()).is_some() {
        return None;
    }
    let rounds = ours.rounds.iter().zip(&theirs.rounds);
    Spread::of(rounds.map(|(ours, theirs)| ours.report.throughput() / theirs.report.throughput()))
}

impl CaseResult {
    /// Returns the result as a JSON object.
    pub(crate) fn json(&self) -> Json {
        let ours = &self.targets[0];
        let entries: Vec<Json> = self.targets.iter().map(|entry| entry.json(ours)).collect();
        json!({ "case": self.case, "distribution": self.distribution, "entries": entries })
    }

    /// A sentence about each contestant whose rounds differ too much for a conclusion.
    pub(crate) fn noise_warnings(&self) -> impl Iterator<Item = String> {
        self.targets.iter().filter_map(move |entry| {
            let Spread { min, max, .. } = entry.noisy_throughput()?;
            let (case, distribution, name) = (&self.case, self.distribution, entry.title());
            Some(format!(
                "{case} {distribution}: {name} did {min:.0} operations/s in one round and {max:.0} in another, \
                 a factor of {:.2}; the limit is {MAX_ROUND_RATIO}",
                max / min
            ))
        })
    }
}

impl MemoryUsage {
    /// Memory for each key in bytes, after the load and at the end.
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
pub(crate) fn table(outcomes: &[CaseResult], memories: &[MemoryUsage]) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = write_table(&mut text, outcomes, memories);
    text
}

fn write_table(out: &mut String, outcomes: &[CaseResult], memories: &[MemoryUsage]) -> std::fmt::Result {
    writeln!(
        out,
        "{:12} {:8} {:9} {:>12} {:>21} {:>8} {:>8} {:>14} {:>14}",
        "case", "keys", "", "operations/s", "sloop is", "p50 us", "p99 us", "server us/op", "generator us/op"
    )?;
    for CaseResult { case, distribution, targets: entries } in outcomes {
        for entry in entries {
            let ratio = Some(entry).filter(|entry| entry.name != entries[0].name);
            let ratio =
                ratio.map(|entry| throughput_ratio(&entries[0], entry).map_or("unknown".to_owned(), format_ratio));
            let ratio = ratio.unwrap_or_default();
            let rate = format_median(entry.throughput(), 0);
            let [p50, p99] = entry.latency_us().map(|latency| latency.map_or("-".to_owned(), |us| format!("{us:.0}")));
            let [server, generator] =
                [entry.server_cpu_us(), entry.generator_cpu_us()].map(|cpu| format_median(cpu, 2));
            let errors = if entry.errors() > 0 { format!("  {} errors", entry.errors()) } else { String::new() };
            write!(out, "{case:12} {distribution:8} {:9} {rate:>12} {ratio:>21} {p50:>8} {p99:>8}", entry.title())?;
            writeln!(out, " {server:>14} {generator:>14}{errors}")?;
        }
    }
    for memory in memories {
        let [loaded, end] = memory.per_key();
        writeln!(out, "{}: {loaded:.0} resident bytes a key after the load, {end:.0} at the end", memory.name)?;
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
#[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
mod tests {
    use std::time::Duration;

    use sloop_loadgen::report::Report;
    use sloop_loadgen::stats::RunStats;
    use sloop_loadgen::workload::OpKind;

    use super::*;

    fn measurement(operations: u64) -> Measurement {
        let mut tally = RunStats::new();
        (0..operations).for_each(|_| tally.record_success(OpKind::Put, Duration::from_micros(100)));
        tally.elapsed = Duration::from_secs(2);
        Measurement { report: Report::new(tally), server_cpu_us: Some(operations as f64), generator_cpu_us: None }
    }

    fn entry(name: &str, rounds: &[u64]) -> TargetResult {
        TargetResult {
            name: name.to_owned(),
            nodes: 1,
            rounds: rounds.iter().map(|&operations| measurement(operations)).collect(),
        }
    }

    #[test]
    fn spread_has_median_min_and_max() {
        assert_eq!(Spread::of([]), None);
        assert_eq!(Spread::of([3.0, 1.0, 2.0]), Some(Spread { median: 2.0, min: 1.0, max: 3.0 }));
        assert_eq!(Spread::of([4.0, 1.0, 2.0, 3.0]), Some(Spread { median: 2.5, min: 1.0, max: 4.0 }));
    }

    #[test]
    fn ratios_are_taken_round_by_round() {
        let (ours, theirs) = (entry("sloop", &[100, 120, 84]), entry("redis", &[50, 40, 56]));
        assert_eq!(throughput_ratio(&ours, &theirs), Some(Spread { median: 2.0, min: 1.5, max: 3.0 }));
        let outcome = CaseResult { case: "put-64".to_owned(), distribution: "uniform", targets: vec![ours, theirs] };
        let json = outcome.json();
        assert_eq!(json["entries"][1]["ratio"]["median"], 2.0);
        assert_eq!(json["entries"][1]["throughput"]["median"], 25.0);
        assert_eq!(json["entries"][0]["server_cpu_us_per_operation"]["max"], 120.0);
        let memory = MemoryUsage { name: "redis".to_owned(), keys: 10, resident_bytes: [100, 1_000, 2_000] };
        let table = table(&[outcome], &[memory]);
        assert!(table.contains("2.00 x (1.50..3.00)"), "{table}");
        assert!(table.contains("redis: 100 resident bytes a key after the load, 200 at the end"), "{table}");
    }

    #[test]
    fn noisy_rounds_give_no_ratio() {
        let entries = vec![entry("sloop", &[100, 150]), entry("redis", &[80, 160]), entry("floor", &[200, 220])];
        let outcome = CaseResult { case: "put-64".to_owned(), distribution: "uniform", targets: entries };
        let [ours, redis, floor] = &outcome.targets[..] else { unreachable!("there are three") };
        assert_eq!(throughput_ratio(ours, redis), None);
        assert!(throughput_ratio(ours, floor).is_some(), "a factor of 1.5 is allowed");
        assert_eq!(throughput_ratio(redis, floor), None);

        let doubts: Vec<String> = outcome.noise_warnings().collect();
        let expected = "put-64 uniform: redis did 40 operations/s in one round and 80 in another, \
                        a factor of 2.00; the limit is 1.5";
        assert_eq!(doubts, [expected]);
        let json = outcome.json();
        assert_eq!(json["entries"][1]["ratio"], Json::Null);
        assert_eq!(json["entries"][1]["is_steady"], Json::Bool(false));
        let table = table(&[outcome], &[]);
        assert_eq!(table.matches("unknown").count(), 1, "{table}");
    }

    #[test]
    fn one_round_or_none_is_steady() {
        assert!(entry("sloop", &[]).noisy_throughput().is_none());
        assert!(entry("sloop", &[7]).noisy_throughput().is_none());
        assert!(entry("sloop", &[0, 0]).noisy_throughput().is_none());
        assert!(entry("sloop", &[0, 7]).noisy_throughput().is_some());
    }
}
