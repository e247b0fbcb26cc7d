//! Tests of tables, claims and plots with artificial results.

use std::time::Duration;

use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::workload::Rng;

use super::*;
use crate::experiment::{Assertion, BUILTIN, Case, Experiment, Measure};
use crate::runner::{FaultSpan, GroupResult, MetricSample, RunResult};

const EXPERIMENT: &str = r#"
title = "A test"
about = "Invented."
[run]
duration = "20s"
repeats = 3
[[clients]]
workload = ["a", "b"]
connections = [4, 32, 256]
[[faults]]
at = "5s"
kill = "n2"
"#;

/// Latencies grow with the number of clients. Writes are slower than reads, some operations fail, and workload b is
/// twice as fast as a.
fn synthetic_result(more: &str) -> ExperimentResult {
    let job = Experiment::parse("test", &format!("{EXPERIMENT}{more}")).unwrap().experiment;
    let cases = job.cases();
    let mut random = Rng::new(7);
    let mut runs = vec![];
    for (case, repeat) in (0..cases.len()).flat_map(|case| (0..3).map(move |repeat| (case, repeat))) {
        let speed = if case < 3 { 1.0 } else { 0.5 };
        let slower = speed * f64::from(cases[case].clients[0].connections).sqrt() * (1.0 + 0.1 * f64::from(repeat));
        let samples = (0..2_000).map(|number| {
            let is_read = random.below(2) == 0;
            let spread = (-random.next_f64().max(1e-9).ln()).powf(1.5);
            let latency = slower * (if is_read { 400.0 } else { 1_500.0 }) * (0.5 + spread);
            let ending = match (random.below(200), is_read) {
                (0, _) => OpResult::Failed,
                (_, true) => OpResult::Found,
                (_, false) => OpResult::Written,
            };
            Sample {
                start_us: number * 10_000,
                latency_us: latency as u32,
                operation: if is_read { "get" } else { "put" },
                result: ending,
                is_stale: is_read && random.below(10) == 0,
                delay_ms: None,
                weight: 1,
            }
        });
        let group = GroupResult { samples: samples.collect(), seconds: 20.0, capacity: Some(9_000.0 / speed) };
        let fault = |from, until, what: &str| FaultSpan { from, until, label: what.to_owned() };
        let metrics = (0..80).map(|at| MetricSample {
            at: f64::from(at) / 4.0,
            node: format!("n{}", 1 + at % 2),
            metric: "sloop_keys".to_owned(),
            value: f64::from(at * 10),
        });
        runs.push(RunResult {
            case,
            repeat,
            groups: vec![group],
            faults: vec![fault(5.0, 9.0, "n2 killed"), fault(6.0, 12.0, "n3 paused")],
            metrics: metrics.collect(),
            ..RunResult::default()
        });
    }
    ExperimentResult { experiment: job, cases, runs, elapsed: Duration::from_secs(60) }
}

fn check(must: &str) -> AssertionResult {
    check_assertions(&synthetic_result(&format!("[[must]]\nthat = \"it\"\n{must}\n"))).pop().unwrap()
}

#[test]
fn assertion_must_hold_for_every_case() {
    let most = check("measure = \"p99\"\nat_most = 500");
    assert!(most.passed && most.detail.contains("connections 256") && most.detail.contains("workload a"), "{most:?}");
    assert!(!check("measure = \"p99\"\nat_most = 20").passed, "only some cases are below");
    assert!(check("measure = \"p99\"\nat_most = 20\nwhere = { connections = 4, operation = \"get\" }").passed);
    assert!(
        check(
            "measure = \"capacity\"\nwhere = { workload = \"b\" }\nrelative_to = { workload = \"a\" }\nat_least = 1.9"
        )
        .passed
    );
    let nothing = check("measure = \"recovery\"\nat_most = 1");
    assert!(!nothing.passed && nothing.detail == "nothing was measured");
}

#[test]
fn growth_is_checked_per_node() {
    let must = "[[must]]\nthat = \"it\"\nmetric = \"sloop_keys\"\ngrowth = true\nat_most = 5\n";
    let check = |must: &str| {
        let mut outcome = synthetic_result(must);
        for sample in outcome.runs.iter_mut().flat_map(|run| &mut run.metrics) {
            if sample.node == "n2" {
                sample.value = if sample.at < 13.0 { 10_000.0 } else { 0.0 };
            }
        }
        check_assertions(&outcome).pop().unwrap()
    };
    let leak = check(must);
    assert!(!leak.passed && leak.detail.starts_with("growth of sloop_keys, %: 50 "), "{leak:?}");
    assert!(leak.detail.contains("connections 4, n1)"), "{leak:?}");
    assert!(check(&format!("{must}where = {{ node = \"n2\" }}\n")).passed);

    let misspelled = check(&must.replace("sloop_keys", "sloop_kyes"));
    assert!(!misspelled.passed && misspelled.detail == "nothing was measured");
}

#[test]
fn aborted_run_fails_the_experiment() {
    let mut outcome = synthetic_result("");
    outcome.runs[0].abort_reason = Some("n1 exited".to_owned());
    assert_eq!(check_assertions(&outcome)[0].detail, "n1 exited");
    assert!(!check_assertions(&outcome)[0].passed);
}

/// Results in which the measure of a claim is as high, or as low, as possible.
fn extreme(job: &Experiment, must: &Assertion, is_high: bool) -> ExperimentResult {
    // The time in seconds, and the value, of each of 40 steps.
    let step = |number: u32| {
        let value = if is_high && must.growth { 1 + number * number } else { 1 };
        (job.run.duration.0.as_secs_f64() * f64::from(number) / 40.0, value)
    };
    let run = |(case, all): (usize, &Case)| {
        let group = |at: usize| {
            // One of two operations elsewhere, for claims that compare.
            let share = if all.matches(&must.filter, at) { 2 * u32::from(is_high) } else { 1 };
            let samples = (0..40).map(|number| {
                let is_it = number / 2 % 2 < share;
                let is_success = match must.measure {
                    Some(Measure::Failed) => !is_it,
                    Some(Measure::InTime | Measure::Throughput) => is_it,
                    _ => true,
                };
                let ending = match (is_success, must.measure) {
                    (false, _) => OpResult::Failed,
                    (true, Some(Measure::Absent)) if is_it => OpResult::Absent,
                    _ => OpResult::Found,
                };
                let operation = if number % 2 == 0 { "get" } else { "put" };
                let (at, latency_us) = step(number);
                Sample {
                    start_us: (at * 1e6) as i64,
                    latency_us,
                    operation,
                    result: ending,
                    is_stale: is_it,
                    delay_ms: None,
                    weight: 1,
                }
            });
            GroupResult { samples: samples.collect(), seconds: 1.0, capacity: None }
        };
        let mut metrics = vec![];
        if let Some(metric) = &must.metric {
            for (at, value) in (0..40).map(step) {
                metrics.push(MetricSample { at, node: "n1".to_owned(), metric: metric.clone(), value: value.into() });
            }
        }
        RunResult {
            case,
            metrics,
            groups: (0..all.clients.len()).map(group).collect(),
            violations: if is_high { vec!["a lost write".to_owned()] } else { vec![] },
            recovery: Some(Duration::from_secs(if is_high { 1_000 } else { 0 })),
            ..RunResult::default()
        }
    };
    let cases = job.cases();
    let runs = cases.iter().enumerate().map(run).collect();
    ExperimentResult { experiment: job.clone(), cases, runs, elapsed: Duration::ZERO }
}

#[test]
fn builtin_assertions_can_pass_and_fail() {
    let jobs = BUILTIN.map(|shipped| shipped.parse().unwrap().experiment);
    for job in jobs.into_iter().flat_map(|job| [job.clone(), job.quick()]) {
        for (at, must) in (1..).zip(&job.assertions) {
            let must = must.get_ref();
            let [low, high] =
                [false, true].map(|is_high| check_assertions(&extreme(&job, must, is_high)).swap_remove(at));
            let expected = must.at_most.is_some();
            assert_eq!((low.passed, high.passed), (expected, !expected), "{}: {low:?} {high:?}", job.title);
        }
    }
}

const PLOTS: &str = r#"
[[plots]]
title = "Throughput by clients"
kind = "line"
measure = "capacity"
x = "connections"
by = "workload"
[[plots]]
title = "Latency by clients"
kind = "line"
measure = ["p50", "p95", "p99"]
x = "connections"
panels = "workload"
[[plots]]
title = "Latency over time"
kind = "timeline"
where = { workload = "a", connections = 4 }
[[plots]]
title = "Stale reads over time"
kind = "timeline"
measure = "stale"
by = "workload"
where = { connections = 4 }
[[plots]]
title = "Keys over time"
kind = "timeline"
metric = "sloop_keys"
by = "node"
where = { workload = "a", connections = 4 }
[[plots]]
title = "Keys and latency over time"
kind = "timeline"
metric = ["sloop_keys"]
measure = "p99"
where = { workload = "a", connections = 4 }
[[plots]]
title = "Reads"
kind = "histogram"
where = { operation = "get" }
[[plots]]
title = "Distribution"
kind = "cdf"
by = "operation"
[[plots]]
title = "Percentiles"
kind = "percentiles"
by = "operation"
[[plots]]
title = "Boxes"
kind = "box"
by = "connections"
"#;

#[test]
fn every_plot_kind_renders() {
    let outcome = synthetic_result(PLOTS);
    for plot in &outcome.experiment.plots {
        let picture = charts::figure(&outcome, plot.get_ref()).expect("there is something to show");
        let marks: usize = picture.panels.iter().map(|panel| panel.shapes.len()).sum();
        assert!(0 < marks && !picture.subtitle.is_empty(), "{}", picture.title);
        assert!(picture.svg().unwrap().contains(&picture.title));
    }
}

#[test]
fn results_are_written_and_can_be_compared() {
    let (outcome, folder) = (synthetic_result(""), tempfile::tempdir().unwrap());
    let folder = folder.path();
    write(&outcome, &check_assertions(&outcome), EXPERIMENT, "test", folder).unwrap();

    let report = fs::read_to_string(folder.join(REPORT)).unwrap();
    assert_eq!(report.matches("<svg ").count(), 2);
    assert!(
        report.contains("Everything that must hold does") && !report.contains("src=\"http"),
        "it needs nothing else"
    );
    for name in ["latency-over-time.png", "latency-by-percentile.svg", "machine.txt", "job.toml"] {
        assert!(folder.join(name).is_file(), "{name}");
    }
    let samples = fs::read_to_string(folder.join("samples.csv")).unwrap();
    assert_eq!(samples.lines().count(), 1 + 18 * 2_000);
    assert!(
        samples.starts_with("workload,connections,repeat,seconds,operation,latency_ms,result"),
        "{}",
        &samples[..80]
    );

    let compared = compare(folder, folder).unwrap();
    assert!(compared.lines().nth(1).unwrap().ends_with("1.00"), "{compared}");
    assert!(compare(folder, &folder.join("none")).unwrap_err().to_string().contains("has no results"));
}
