//! The result of a run, as a table for people and as JSON.

use std::fmt::Write as _;

use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::{Map, Value as Json, json};

use super::stats::{ErrorSummary, RunStats};
use super::workload::OpKind;

/// Latencies of one kind of operation, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct LatencySummary {
    /// Number of operations.
    pub count: u64,
    /// The median.
    pub p50_us: f64,
    /// The 95th percentile.
    pub p95_us: f64,
    /// The 99th percentile.
    pub p99_us: f64,
    /// The 99.9th percentile.
    pub p999_us: f64,
    /// The maximum.
    pub max_us: f64,
}

impl LatencySummary {
    /// Summarises a histogram of nanoseconds.
    pub fn of(nanos: &Histogram<u64>) -> LatencySummary {
        let micros = |nanos: u64| nanos as f64 / 1_000.0;
        let at = |quantile| micros(nanos.value_at_quantile(quantile));
        LatencySummary {
            count: nanos.len(),
            p50_us: at(0.5),
            p95_us: at(0.95),
            p99_us: at(0.99),
            p999_us: at(0.999),
            max_us: micros(nanos.max()),
        }
    }
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    tally: RunStats,
}

impl Report {
    /// A report of this tally.
    pub fn new(tally: RunStats) -> Report {
        Report { tally }
    }

    /// The counts and latencies.
    pub fn tally(&self) -> &RunStats {
        &self.tally
    }

    /// Successful operations a second.
    pub fn throughput(&self) -> f64 {
        let seconds = self.seconds();
        if seconds == 0.0 { 0.0 } else { self.tally.operations() as f64 / seconds }
    }

    /// Duration in seconds, from the end of the warm-up to the last response.
    pub fn seconds(&self) -> f64 {
        self.tally.elapsed.as_secs_f64()
    }

    /// Throughput, operations and duration in one line.
    pub fn headline(&self) -> String {
        let (rate, operations) = (self.throughput(), self.tally.operations());
        format!("{rate:.0} operations/s: {operations} in {:.2} s", self.seconds())
    }

    /// Latencies of each kind of operation. Kinds without a successful operation are left out.
    pub fn latencies(&self) -> impl Iterator<Item = (OpKind, LatencySummary)> {
        let kinds = OpKind::ALL.into_iter().map(|kind| (kind, LatencySummary::of(self.tally.latencies(kind))));
        kinds.filter(|(_, latency)| latency.count > 0)
    }

    /// The report as a JSON object.
    pub fn json(&self) -> Json {
        let latencies: Map<String, Json> =
            self.latencies().map(|(kind, latency)| (kind.name().to_owned(), json!(latency))).collect();
        let failures = self.tally.errors.kinds();
        let failures =
            failures.map(|(kind, ErrorSummary { count, first_message: first })| json!({ "kind": kind, "count": count, "first": first }));
        json!({
            "operations": self.tally.operations(),
            "errors": self.tally.errors.count(),
            "seconds": self.seconds(),
            "throughput": self.throughput(),
            "hits": self.tally.hits,
            "misses": self.tally.misses,
            "unstarted": self.tally.unstarted,
            "latencies": latencies,
            "failures": failures.collect::<Vec<_>>(),
        })
    }

    /// The report as a table for people.
    pub fn table(&self) -> String {
        let mut text = String::new();
        // Writing to a string does not fail.
        let _ = self.write_table(&mut text);
        text
    }

    fn write_table(&self, out: &mut String) -> std::fmt::Result {
        let tally = &self.tally;
        writeln!(out, "{}", self.headline())?;
        writeln!(out)?;
        let [count, p50, p95, p99, p999, max] = ["count", "p50", "p95", "p99", "p99.9", "max"];
        writeln!(out, "{:17} {count:>11} {p50:>9} {p95:>9} {p99:>9} {p999:>9} {max:>9}", "")?;
        for (kind, latency) in self.latencies() {
            let LatencySummary { count, p50_us, p95_us, p99_us, p999_us, max_us } = latency;
            let [p50, p95, p99, p999, max] = [p50_us, p95_us, p99_us, p999_us, max_us].map(format_latency);
            writeln!(out, "{:17} {count:>11} {p50:>9} {p95:>9} {p99:>9} {p999:>9} {max:>9}", kind.name())?;
        }
        if tally.hits + tally.misses > 0 {
            writeln!(out, "\n{} reads found a value, {} found none", tally.hits, tally.misses)?;
        }
        if tally.unstarted > 0 {
            writeln!(out, "\n{} operations were due, but did not start before the end", tally.unstarted)?;
        }
        if tally.errors.count() > 0 {
            writeln!(out, "\n{} errors:", tally.errors.count())?;
        }
        for (kind, failures) in tally.errors.kinds() {
            writeln!(out, "  {} x {kind}, the first: {}", failures.count, failures.first_message)?;
        }
        Ok(())
    }
}

/// Formats a time with three digits and a unit.
fn format_latency(micros: f64) -> String {
    let (number, unit) = match micros {
        less if less < 1_000.0 => (less, "us"),
        less if less < 1_000_000.0 => (less / 1_000.0, "ms"),
        more => (more / 1_000_000.0, "s"),
    };
    let digits = if number < 10.0 { 2 } else { usize::from(number < 100.0) };
    format!("{number:.digits$} {unit}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// 1 to 1,000 us of gets, one put of 2 s, in 4 s.
    fn sample_stats() -> RunStats {
        let mut tally = RunStats::new();
        (1..=1_000).for_each(|micros| tally.record_success(OpKind::Get, Duration::from_micros(micros)));
        tally.record_success(OpKind::Put, Duration::from_secs(2));
        (tally.hits, tally.misses, tally.elapsed) = (900, 100, Duration::from_secs(4));
        tally
    }

    fn is_near(found: f64, expected: f64) -> bool {
        (found / expected - 1.0).abs() < 0.002
    }

    #[test]
    fn latencies_keep_three_digits() {
        let latency = LatencySummary::of(sample_stats().latencies(OpKind::Get));
        let LatencySummary { count, p50_us, p95_us, p99_us, p999_us, max_us } = latency;
        assert_eq!(count, 1_000);
        let pairs = [(p50_us, 500.0), (p95_us, 950.0), (p99_us, 990.0), (p999_us, 999.0), (max_us, 1_000.0)];
        assert!(pairs.iter().all(|&(found, expected)| is_near(found, expected)), "{latency:?}");
        assert!(is_near(sample_stats().quantile_us(0.5), 501.0) && is_near(sample_stats().quantile_us(1.0), 2e6));
    }

    #[test]
    fn latencies_saturate_at_the_maximum() {
        let mut tally = RunStats::new();
        tally.record_success(OpKind::Put, Duration::from_secs(86_400));
        tally.record_success(OpKind::Put, Duration::ZERO);
        let latency = LatencySummary::of(tally.latencies(OpKind::Put));
        assert!(latency.count == 2 && is_near(latency.max_us, 600e6), "{latency:?}");
    }

    #[test]
    fn stats_of_threads_merge() {
        let mut whole = sample_stats();
        let mut other = sample_stats();
        (other.elapsed, other.unstarted) = (Duration::from_secs(5), 3);
        other.errors.add("overloaded", 2, "later");
        whole.errors.add("overloaded", 1, "first");
        whole.errors.add("disk full", 1, "no room");
        whole.merge(&other);
        assert_eq!((whole.operations(), whole.hits, whole.misses, whole.unstarted), (2_002, 1_800, 200, 3));
        assert_eq!(whole.elapsed, Duration::from_secs(5));
        let kinds: Vec<_> =
            whole.errors.kinds().map(|(kind, all)| (kind, all.count, all.first_message.as_str())).collect();
        assert_eq!(kinds, [("disk full", 1, "no room"), ("overloaded", 3, "first")]);
    }

    #[test]
    fn json_and_table_have_the_same_results() {
        let mut tally = sample_stats();
        tally.errors.add("overloaded", 2, "later");
        tally.unstarted = 7;
        let report = Report::new(tally);
        let json = report.json();
        assert_eq!((&json["operations"], &json["errors"], &json["hits"]), (&json!(1_001), &json!(2), &json!(900)));
        assert_eq!((&json["seconds"], &json["throughput"]), (&json!(4.0), &json!(250.25)));
        assert_eq!((&json["latencies"]["put"]["count"], &json["latencies"]["insert"]), (&json!(1), &Json::Null));
        assert_eq!(json["failures"], json!([{ "kind": "overloaded", "count": 2, "first": "later" }]));
        let table = report.table();
        for part in ["250 operations/s: 1001 in 4.00 s", "500 us", "2.00 s", "900 reads found", "7 operations were due"]
        {
            assert!(table.contains(part), "{part:?} is not in {table}");
        }
        assert!(table.contains("2 x overloaded, the first: later"), "{table}");
    }

    #[test]
    fn a_run_without_operations_has_no_throughput() {
        let report = Report::new(RunStats::new());
        assert_eq!((report.throughput(), report.latencies().count()), (0.0, 0));
    }

    #[test]
    fn times_have_three_digits_and_a_unit() {
        let shown = [0.5, 9.99, 54.3, 999.0, 1_500.0, 12_345.0, 2_000_000.0].map(format_latency);
        assert_eq!(shown, ["0.50 us", "9.99 us", "54.3 us", "999 us", "1.50 ms", "12.3 ms", "2.00 s"]);
    }
}
