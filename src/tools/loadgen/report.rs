//! Formats the statistics of a run as a table or as JSON.

use std::fmt;

use hdrhistogram::Histogram;
use serde::Serialize;
use serde_json::{Map, Value as Json, json};

use super::stats::RunStats;
use super::workload::OpKind;

/// Latency percentiles of one kind of operation, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
struct LatencySummary {
    count: u64,
    p50_us: f64,
    p95_us: f64,
    p99_us: f64,
    p999_us: f64,
    max_us: f64,
}

impl LatencySummary {
    /// Summarises a histogram of nanoseconds.
    fn of(nanos: &Histogram<u64>) -> LatencySummary {
        let micros = |nanos: u64| nanos as f64 / 1_000.0;
        let percentile = |quantile| micros(nanos.value_at_quantile(quantile));
        LatencySummary {
            count: nanos.len(),
            p50_us: percentile(0.5),
            p95_us: percentile(0.95),
            p99_us: percentile(0.99),
            p999_us: percentile(0.999),
            max_us: micros(nanos.max()),
        }
    }
}

impl RunStats {
    /// Returns the number of successful operations per second.
    pub fn throughput(&self) -> f64 {
        if self.elapsed.is_zero() { 0.0 } else { self.operations() as f64 / self.elapsed.as_secs_f64() }
    }

    /// Formats the throughput, the number of operations and the duration on one line.
    pub fn headline(&self) -> String {
        format!("{:.0} operations/s: {} in {:.2} s", self.throughput(), self.operations(), self.elapsed.as_secs_f64())
    }

    /// Returns the latencies of each kind of operation that succeeded at least once.
    fn summaries(&self) -> impl Iterator<Item = (OpKind, LatencySummary)> {
        let kinds = OpKind::ALL.into_iter().map(|kind| (kind, LatencySummary::of(self.latencies(kind))));
        kinds.filter(|(_, latency)| latency.count > 0)
    }

    /// Returns the statistics as a JSON object.
    pub fn json(&self) -> Json {
        let latencies: Map<String, Json> =
            self.summaries().map(|(kind, latency)| (kind.name().to_owned(), json!(latency))).collect();
        let failures = self
            .errors
            .kinds()
            .map(|(kind, errors)| json!({ "kind": kind, "count": errors.count, "first": errors.first_message }));
        json!({
            "operations": self.operations(),
            "errors": self.errors.count(),
            "seconds": self.elapsed.as_secs_f64(),
            "throughput": self.throughput(),
            "hits": self.hits,
            "misses": self.misses,
            "unstarted": self.unstarted,
            "latencies": latencies,
            "failures": failures.collect::<Vec<_>>(),
        })
    }
}

/// Formats the statistics as a table.
impl fmt::Display for RunStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}\n", self.headline())?;
        writeln!(f, "{:17} {:>11} {:>9} {:>9} {:>9} {:>9} {:>9}", "", "count", "p50", "p95", "p99", "p99.9", "max")?;
        for (kind, latency) in self.summaries() {
            let LatencySummary { count, p50_us, p95_us, p99_us, p999_us, max_us } = latency;
            let [p50, p95, p99, p999, max] = [p50_us, p95_us, p99_us, p999_us, max_us].map(format_latency);
            writeln!(f, "{:17} {count:>11} {p50:>9} {p95:>9} {p99:>9} {p999:>9} {max:>9}", kind.name())?;
        }
        if self.hits + self.misses > 0 {
            writeln!(f, "\n{} reads found a value, {} found none", self.hits, self.misses)?;
        }
        if self.unstarted > 0 {
            writeln!(f, "\n{} operations were due, but did not start before the end", self.unstarted)?;
        }
        if self.errors.count() > 0 {
            writeln!(f, "\n{} errors:", self.errors.count())?;
        }
        for (kind, errors) in self.errors.kinds() {
            writeln!(f, "  {} x {kind}, the first: {}", errors.count, errors.first_message)?;
        }
        Ok(())
    }
}

/// Formats a latency with three significant digits and a unit.
fn format_latency(micros: f64) -> String {
    let (number, unit) = match micros {
        ..1_000.0 => (micros, "us"),
        ..1_000_000.0 => (micros / 1_000.0, "ms"),
        _ => (micros / 1_000_000.0, "s"),
    };
    let digits = if number < 10.0 { 2 } else { usize::from(number < 100.0) };
    format!("{number:.digits$} {unit}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns a run of 4 s with gets of 1 to 1,000 us and one put of 2 s.
    fn sample_stats() -> RunStats {
        let mut stats = RunStats::default();
        for micros in 1..=1_000 {
            stats.record_success(OpKind::Get, Duration::from_micros(micros));
        }
        stats.record_success(OpKind::Put, Duration::from_secs(2));
        stats.hits = 900;
        stats.misses = 100;
        stats.elapsed = Duration::from_secs(4);
        stats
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
        let mut stats = RunStats::default();
        stats.record_success(OpKind::Put, Duration::from_secs(86_400));
        stats.record_success(OpKind::Put, Duration::ZERO);
        let latency = LatencySummary::of(stats.latencies(OpKind::Put));
        assert!(latency.count == 2 && is_near(latency.max_us, 600e6), "{latency:?}");
    }

    #[test]
    fn stats_of_threads_merge() {
        let mut total = sample_stats();
        let mut other = sample_stats();
        other.elapsed = Duration::from_secs(5);
        other.unstarted = 3;
        other.errors.add("overloaded", 2, "later");
        total.errors.add("overloaded", 1, "first");
        total.errors.add("disk full", 1, "no room");
        total.merge(&other);
        assert_eq!((total.operations(), total.hits, total.misses, total.unstarted), (2_002, 1_800, 200, 3));
        assert_eq!(total.elapsed, Duration::from_secs(5));
        let kinds: Vec<_> =
            total.errors.kinds().map(|(kind, all)| (kind, all.count, all.first_message.as_str())).collect();
        assert_eq!(kinds, [("disk full", 1, "no room"), ("overloaded", 3, "first")]);
    }

    #[test]
    fn json_and_table_have_the_same_results() {
        let mut stats = sample_stats();
        stats.errors.add("overloaded", 2, "later");
        stats.unstarted = 7;
        let json = stats.json();
        assert_eq!((&json["operations"], &json["errors"], &json["hits"]), (&json!(1_001), &json!(2), &json!(900)));
        assert_eq!((&json["seconds"], &json["throughput"]), (&json!(4.0), &json!(250.25)));
        assert_eq!((&json["latencies"]["put"]["count"], &json["latencies"]["insert"]), (&json!(1), &Json::Null));
        assert_eq!(json["failures"], json!([{ "kind": "overloaded", "count": 2, "first": "later" }]));
        let table = stats.to_string();
        for part in ["250 operations/s: 1001 in 4.00 s", "500 us", "2.00 s", "900 reads found", "7 operations were due"]
        {
            assert!(table.contains(part), "{part:?} is not in {table}");
        }
        assert!(table.contains("2 x overloaded, the first: later"), "{table}");
    }

    #[test]
    fn run_without_operations_has_no_throughput() {
        let stats = RunStats::default();
        assert_eq!((stats.throughput(), stats.summaries().count()), (0.0, 0));
    }

    #[test]
    fn times_have_three_digits_and_a_unit() {
        let shown = [0.5, 9.99, 54.3, 999.0, 1_500.0, 12_345.0, 2_000_000.0].map(format_latency);
        assert_eq!(shown, ["0.50 us", "9.99 us", "54.3 us", "999 us", "1.50 ms", "12.3 ms", "2.00 s"]);
    }
}
