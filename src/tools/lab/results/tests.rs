//! Tests of tables, assertions and plots, with synthetic results.

use std::time::Duration;

use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::workload::Rng;

use super::*;
use crate::experiment::{Assertion, BUILTIN, Case, Experiment, Measure};
use crate::runner::{FaultSpan, GroupResult, MetricSample, RunResult, TrafficSample};

const EXPERIMENT: &str = r#"
title = "A test"
about = "Synthetic results."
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

/// Builds results in which latency grows with the number of clients, writes are slower than reads, some operations
/// fail, and workload b is twice as fast as workload a.
fn synthetic_result(extra_toml: &str) -> ExperimentResult {
    let experiment = Experiment::parse("test", &format!("{EXPERIMENT}{extra_toml}")).unwrap().experiment;
    let cases = experiment.cases();
    let mut rng = Rng::new(7);
    let mut runs = vec![];
    for (case, repeat) in (0..cases.len()).flat_map(|case| (0..3).map(move |repeat| (case, repeat))) {
        let speed = if case < 3 { 1.0 } else { 0.5 };
        let slower = speed * f64::from(cases[case].clients[0].connections).sqrt() * (1.0 + 0.1 * f64::from(repeat));
        let samples = (0..2_000).map(|number| {
            let is_read = rng.below(2) == 0;
            let spread = (-rng.next_f64().max(1e-9).ln()).powf(1.5);
            let latency = slower * (if is_read { 400.0 } else { 1_500.0 }) * (0.5 + spread);
            let op_result = match (rng.below(200), is_read) {
                (0, _) => OpResult::Failed,
                (_, true) => OpResult::Found,
                (_, false) => OpResult::Written,
            };
            let operation = if is_read { "get" } else { "put" };
            let is_stale = is_read && rng.below(10) == 0;
            Sample { is_stale, ..Sample::new(number * 10_000, latency as u32, operation, op_result) }
        });
        let group = GroupResult { samples: samples.collect(), seconds: 20.0, capacity: Some(9_000.0 / speed) };
        let fault = |from, until, label: &str| FaultSpan { from, until, label: label.to_owned() };
        let metrics = (0..80).map(|i| MetricSample {
            seconds: f64::from(i) / 4.0,
            node: format!("n{}", 1 + i % 2),
            metric: "sloop_keys".to_owned(),
            value: f64::from(i * 10),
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
    ExperimentResult { experiment, cases, runs, elapsed: Duration::from_secs(60) }
}

fn check(assertion: &str) -> AssertionResult {
    check_assertions(&synthetic_result(&format!("[[assert]]\ndescription = \"it\"\n{assertion}\n"))).pop().unwrap()
}

#[test]
fn assertion_must_hold_for_every_case() {
    let most = check("measure = \"p99\"\nat_most = 500");
    assert!(most.passed && most.detail.contains("connections 256") && most.detail.contains("workload a"), "{most:?}");
    assert!(!check("measure = \"p99\"\nat_most = 20").passed, "only some cases are below");
    assert!(check("measure = \"p99\"\nat_most = 20\nwhere = { connections = 4, operation = \"get\" }").passed);
    let relative = "where = { workload = \"b\" }\nrelative_to = { workload = \"a\" }";
    assert!(check(&format!("measure = \"capacity\"\n{relative}\nat_least = 1.9")).passed);
    let nothing = check("measure = \"recovery\"\nat_most = 1");
    assert!(!nothing.passed && nothing.detail == "nothing was measured");
}

#[test]
fn assertion_can_cover_part_of_a_run() {
    let copies = |period: &str| {
        let assertion = format!("[[assert]]\ndescription = \"it\"\nmeasure = \"copies\"\nat_most = 1\n{period}\n");
        let mut result = synthetic_result(&assertion);
        // Each write of 100 bytes crosses once during the first ten seconds, and three times afterwards.
        let sample = |second: u32| TrafficSample {
            seconds: second.into(),
            bytes_between_regions: u64::from(100 * second + 200 * second.saturating_sub(10)),
            writes: second.into(),
        };
        for run in &mut result.runs {
            run.traffic = (0..20).map(sample).collect();
        }
        check_assertions(&result).pop().unwrap().detail
    };
    assert!(copies("until = \"10s\"").starts_with("copies between regions per write: 1 "));
    assert!(copies("from = \"10s\"").starts_with("copies between regions per write: 3 "));
    assert_eq!(copies("from = \"30s\""), "nothing was measured");
}

#[test]
fn timeline_breaks_only_where_all_requests_fail() {
    let mut result = synthetic_result("");
    // No request is sent from 2 s to 4 s, and all fail from 10 s to 15 s.
    let samples = &mut result.runs[0].groups[0].samples;
    samples[1_000..1_500].iter_mut().for_each(|sample| sample.result = OpResult::Failed);
    samples.drain(200..400);
    let selections = result.select(&Default::default(), &[]);
    let segments = selections[0].sample_sets[0].time_segments(Measure::P99, Duration::from_secs(20));
    let ends = |points: &Vec<(f64, f64)>| (points[0].0.round(), points[points.len() - 1].0.round());
    assert_eq!(segments.iter().map(ends).collect::<Vec<_>>(), [(0.0, 10.0), (15.0, 20.0)]);
}

#[test]
fn growth_is_checked_per_node() {
    let assertion = "[[assert]]\ndescription = \"it\"\nmetric = \"sloop_keys\"\ngrowth = true\nat_most = 5\n";
    let check = |assertion: &str| {
        let mut result = synthetic_result(assertion);
        for sample in result.runs.iter_mut().flat_map(|run| &mut run.metrics) {
            if sample.node == "n2" {
                sample.value = if sample.seconds < 13.0 { 10_000.0 } else { 0.0 };
            }
        }
        check_assertions(&result).pop().unwrap()
    };
    let leak = check(assertion);
    assert!(!leak.passed && leak.detail.starts_with("growth of sloop_keys, %: 65 "), "{leak:?}");
    assert!(leak.detail.contains("connections 4, n1)"), "{leak:?}");
    assert!(check(&format!("{assertion}where = {{ node = \"n2\" }}\n")).passed);

    let misspelled = check(&assertion.replace("sloop_keys", "sloop_kyes"));
    assert!(!misspelled.passed && misspelled.detail == "nothing was measured");
}

#[test]
fn aborted_run_fails_the_experiment() {
    let mut result = synthetic_result("");
    result.runs[0].abort_reason = Some("n1 exited".to_owned());
    assert_eq!(check_assertions(&result)[0].detail, "n1 exited");
    assert!(!check_assertions(&result)[0].passed);
}

/// Builds results in which the measure of an assertion is as high, or as low, as possible.
fn extreme(experiment: &Experiment, assertion: &Assertion, is_high: bool) -> ExperimentResult {
    // The time in seconds, and the value, of each of 40 steps.
    let step = |number: u32| {
        let value = if is_high && assertion.growth { 1 + number * number } else { 1 };
        (experiment.run.duration.0.as_secs_f64() * f64::from(number) / 40.0, value)
    };
    let run = |(case, all): (usize, &Case)| {
        let group = |group_index: usize| {
            // In cases outside the filter, half of the operations count towards the measure, which gives relative
            // assertions a baseline.
            let share = if all.matches(&assertion.filter, group_index) { 2 * u32::from(is_high) } else { 1 };
            let samples = (0..40).map(|number| {
                let is_selected = number / 2 % 2 < share;
                let is_success = match assertion.measure {
                    Some(Measure::Failed) => !is_selected,
                    Some(Measure::InTime | Measure::Throughput | Measure::Goodput) => is_selected,
                    _ => true,
                };
                let op_result = match (is_success, assertion.measure) {
                    (false, _) => OpResult::Failed,
                    (true, Some(Measure::Absent)) if is_selected => OpResult::Absent,
                    _ => OpResult::Found,
                };
                let operation = if number % 2 == 0 { "get" } else { "put" };
                let (seconds, mut latency_us) = step(number);
                if is_selected && !assertion.growth && matches!(assertion.measure, Some(Measure::P95 | Measure::P99)) {
                    latency_us = u32::MAX;
                }
                Sample {
                    is_stale: is_selected,
                    staleness_ms: Some(if is_selected { u32::MAX } else { 0 }),
                    ..Sample::new((seconds * 1e6) as i64, latency_us, operation, op_result)
                }
            });
            GroupResult { samples: samples.collect(), seconds: 1.0, capacity: Some(40.0) }
        };
        let mut metrics = vec![];
        if let Some(metric) = &assertion.metric {
            for (seconds, value) in (0..40).map(step) {
                metrics.push(MetricSample {
                    seconds,
                    node: "n1".to_owned(),
                    metric: metric.clone(),
                    value: value.into(),
                });
            }
        }
        let traffic = (0..40).map(|number| TrafficSample {
            seconds: step(number).0,
            bytes_between_regions: if is_high { u64::from(number) << 30 } else { 0 },
            writes: number.into(),
        });
        RunResult {
            case,
            metrics,
            traffic: traffic.collect(),
            groups: (0..all.clients.len()).map(group).collect(),
            violations: if is_high { vec!["a lost write".to_owned()] } else { vec![] },
            recovery: Some(Duration::from_secs(if is_high { 1_000 } else { 0 })),
            ..RunResult::default()
        }
    };
    let cases = experiment.cases();
    let runs = cases.iter().enumerate().map(run).collect();
    ExperimentResult { experiment: experiment.clone(), cases, runs, elapsed: Duration::ZERO }
}

#[test]
fn builtin_assertions_can_pass_and_fail() {
    let experiments = BUILTIN.map(|builtin| builtin.parse().unwrap().experiment);
    for experiment in experiments.into_iter().flat_map(|experiment| [experiment.clone(), experiment.quick()]) {
        for (i, assertion) in (1..).zip(&experiment.assertions) {
            let assertion = assertion.get_ref();
            let [low, high] =
                [false, true].map(|is_high| check_assertions(&extreme(&experiment, assertion, is_high)).swap_remove(i));
            let expected = assertion.at_most.is_some();
            assert_eq!((low.passed, high.passed), (expected, !expected), "{}: {low:?} {high:?}", experiment.title);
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
    let result = synthetic_result(PLOTS);
    for plot in &result.experiment.plots {
        let figure = charts::figure(&result, plot.get_ref()).expect("there is something to show");
        let shapes: usize = figure.panels.iter().map(|panel| panel.shapes.len()).sum();
        assert!(shapes > 0 && !figure.subtitle.is_empty(), "{}", figure.title);
        assert!(figure.svg().unwrap().contains(&figure.title));
    }
}

#[test]
fn experiments_that_were_not_run_do_not_count_as_failed() {
    let directory = tempfile::tempdir().unwrap();
    let sections = [Section::unfinished("first", "stopped early"), Section::not_run("second")];
    write_report(&sections, directory.path()).unwrap();
    let report = fs::read_to_string(directory.path().join(REPORT)).unwrap();
    assert!(report.contains("0 of 1 passed, 1 not run"));
    assert_eq!(report.matches("class=\"failed\"").count(), 1);
}

#[test]
fn results_are_written_and_can_be_compared() {
    let result = synthetic_result("");
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let section = write(&result, &check_assertions(&result), EXPERIMENT, "test", directory).unwrap();
    write_report(&[section], directory).unwrap();

    let report = fs::read_to_string(directory.join(REPORT)).unwrap();
    assert_eq!(report.matches("<svg ").count(), 2);
    assert!(report.contains("All assertions passed"));
    assert!(!report.contains("src=\"http"), "the report must be self-contained");
    for name in ["latency-over-time.png", "latency-by-percentile.svg", "machine.txt", "experiment.toml"] {
        assert!(directory.join(name).is_file(), "{name}");
    }
    let samples = fs::read_to_string(directory.join("samples.csv")).unwrap();
    assert_eq!(samples.lines().count(), 1 + 18 * 2_000);
    let header = samples.lines().next().unwrap();
    assert!(header.starts_with("workload,connections,repeat,seconds,operation,latency_ms,result"), "{header}");

    let rows = compare(directory, directory).unwrap();
    assert_eq!(rows[0][4], "1.00", "{rows:?}");
    assert!(compare(directory, &directory.join("none")).unwrap_err().to_string().contains("has no results"));
}
