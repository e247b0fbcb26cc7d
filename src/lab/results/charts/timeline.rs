//! Plots of measures and metrics over time, with the faults of the run.

use std::collections::BTreeMap;

use sloop_loadgen::samples::Sample;

use super::{axis_for_measure, capitalize, group_into_panels, legend, line, line_name, measures, new_figure};
use crate::experiment::{Dimension, Measure, Plot, Sweep};
use crate::plot::{Axis, Figure, LegendEntry, Panel, Shape};
use crate::results::aggregate::{SampleSet, Selection};
use crate::runner::{ExperimentResult, FaultSpan, RunResult};

/// Most dots of single operations.
const MAX_SCATTER_POINTS: usize = 1_500;

/// Most crosses for failures. More would look like a line.
const MAX_FAILURE_MARKERS: usize = 300;

/// Shares of the height of a panel: for the crosses of failures, and for each row of labels.
const FAILURE_HEADROOM: f64 = 0.05;
const LABEL_HEADROOM: f64 = 0.05;

/// The name of a line, and its points.
type Line = (String, Vec<(f64, f64)>);

pub(super) fn figure(outcome: &ExperimentResult, plot: &Plot) -> Figure {
    match &plot.metric {
        Some(Sweep(metrics)) => metric_timeline(outcome, plot, metrics),
        None => measure_timeline(outcome, plot),
    }
}

/// The first run. Only this one is shown, because the timing differs between runs.
fn first_run<'a>(selections: &[Selection<'a>]) -> Option<SampleSet<'a>> {
    selections.first().and_then(|selection| selection.sample_sets.first()).cloned()
}

fn measure_timeline(outcome: &ExperimentResult, plot: &Plot) -> Figure {
    let parts = group_into_panels(outcome, plot, None);
    let is_single = parts.iter().all(|part| part.series.len() == 1) && plot.measure.is_none();
    let wanted = if is_single { vec![Measure::P50, Measure::P99] } else { measures(plot, Measure::P99) };
    let mut panels: Vec<(String, Vec<Line>, Vec<SampleSet<'_>>)> = vec![];
    for part in &parts {
        let (mut lines, mut runs) = (vec![], vec![]);
        for (series, run) in part.series.iter().filter_map(|(name, found)| Some((name, first_run(found)?))) {
            for measure in &wanted {
                let points = run.over_time(*measure, outcome.experiment.run.duration.0);
                lines.extend((!points.is_empty()).then(|| (line_name(series, *measure, wanted.len()), points)));
            }
            runs.push(run);
        }
        panels.push((part.title.clone(), lines, runs));
    }
    let mut entries = legend(panels.iter().flat_map(|(_, lines, _)| lines).map(|(name, _)| &**name));
    let failures = panels.iter().flat_map(|(.., runs)| runs).any(|run| !failure_times(run).is_empty());
    if failures {
        entries.push(LegendEntry { label: "failed".to_owned(), series: None });
    }
    let dots: Vec<Vec<(f64, f64)>> =
        panels.iter().map(|(.., runs)| if is_single { scatter_points(&runs[0]) } else { vec![] }).collect();
    let values = panels.iter().flat_map(|(_, lines, _)| lines).flat_map(|(_, points)| points);
    let y = axis_for_measure(wanted[0], values.chain(dots.iter().flatten()).map(|(_, value)| *value));
    let drawn = panels.into_iter().zip(dots).map(|((title, lines, runs), dots)| {
        let mut marks = runs.first().map_or_else(Vec::new, |run| fault_spans(&run.run.faults));
        marks.push(Shape::Scatter { points: dots });
        marks.extend(lines.into_iter().map(|(name, points)| line(&entries, &name, points)));
        marks.push(Shape::Failures { at: runs.iter().flat_map(failure_times).collect() });
        panel(outcome, title, &y, marks)
    });
    let what = if wanted.len() == 1 { wanted[0].label() } else { "latency, ms" };
    new_figure(plot, subtitle(outcome, what), entries.clone(), drawn.collect())
}

/// Plots each metric in a panel, as the sum of all nodes or as a line for each node. Measures get panels next to them.
fn metric_timeline(outcome: &ExperimentResult, plot: &Plot, metrics: &[String]) -> Figure {
    let by_node = plot.by == Some(Dimension::Node);
    let is_shown = |run: &&RunResult| run.repeat == 0 && outcome.cases[run.case].matches(&plot.filter, 0);
    let runs: Vec<&RunResult> = outcome.runs.iter().filter(is_shown).collect();
    let mut panels: Vec<(&str, Option<Measure>, Vec<Line>)> = vec![];
    for metric in metrics {
        let mut lines = vec![];
        for run in &runs {
            let name = plot.by.and_then(|by| outcome.cases[run.case].value(by, 0)).unwrap_or_default();
            lines.extend(metric_lines(run, metric, by_node, &name));
        }
        panels.push((metric, None, lines));
    }
    for &measure in plot.measure.iter().flat_map(|measures| &measures.0) {
        let Some(run) = first_run(&outcome.select(&plot.filter, &[])) else { break };
        let points = run.over_time(measure, outcome.experiment.run.duration.0);
        panels.push((measure.label(), Some(measure), vec![(measure.name().to_owned(), points)]));
    }
    let entries = legend(panels.iter().flat_map(|(.., lines)| lines).map(|(name, _)| &**name));
    let is_single = panels.len() == 1;
    let mut drawn = vec![];
    for (title, measure, lines) in panels {
        let values = lines.iter().flat_map(|(_, points)| points).map(|(_, value)| *value);
        let y = match measure {
            Some(measure) => axis_for_measure(measure, values),
            None => Axis::linear(values),
        };
        let mut marks = runs.last().map_or_else(Vec::new, |run| fault_spans(&run.faults));
        marks.extend(lines.into_iter().map(|(name, points)| line(&entries, &name, points)));
        drawn.push(panel(outcome, if is_single { String::new() } else { title.to_owned() }, &y, marks));
    }
    let what = if is_single { format!("the metric {}", metrics[0]) } else { "metrics of the nodes".to_owned() };
    new_figure(plot, subtitle(outcome, &what), entries, drawn)
}

fn metric_lines(run: &RunResult, metric: &str, by_node: bool, name: &str) -> Vec<Line> {
    let nodes = run.metric_by_node(metric);
    if by_node {
        return nodes.into_iter().map(|(node, points)| (node.to_owned(), points)).collect();
    }
    // Metrics of different nodes have different times, so the sum uses the latest value of each node.
    let mut all: Vec<(f64, &str, f64)> =
        nodes.iter().flat_map(|(node, points)| points.iter().map(|(at, value)| (*at, *node, *value))).collect();
    all.sort_by(|one, other| one.0.total_cmp(&other.0));
    let mut latest: BTreeMap<&str, f64> = BTreeMap::new();
    let mut points = vec![];
    for (at, node, value) in all {
        latest.insert(node, value);
        points.push((at, latest.values().sum()));
    }
    vec![(name.to_owned(), points)]
}

fn panel(outcome: &ExperimentResult, title: String, y: &Axis, marks: Vec<Shape>) -> Panel {
    let x = Axis::exactly(0.0, outcome.experiment.run.duration.0.as_secs_f64());
    let row = |mark: &Shape| if let Shape::Span { row, .. } = mark { Some(row + 1) } else { None };
    let rows = marks.iter().filter_map(row).max().unwrap_or(0);
    let y = y.clone().with_headroom(FAILURE_HEADROOM + LABEL_HEADROOM * rows as f64);
    Panel { title, x, x_label: "seconds".to_owned(), y, shapes: marks }
}

fn subtitle(outcome: &ExperimentResult, what: &str) -> String {
    let which = if 1 < outcome.experiment.run.repeats { " The first run." } else { "" };
    let faults = if outcome.experiment.faults.is_empty() { "" } else { " Shaded: what was done to the cluster." };
    format!("{}.{faults}{which}", capitalize(what))
}

fn seconds(sample: &Sample) -> f64 {
    sample.start_us as f64 / 1e6
}

/// The latencies of some successful operations.
fn scatter_points(run: &SampleSet<'_>) -> Vec<(f64, f64)> {
    let every = run.samples.len().div_ceil(MAX_SCATTER_POINTS).max(1);
    let done = run.samples.iter().step_by(every).filter(|sample| sample.result.is_success());
    done.map(|sample| (seconds(sample), f64::from(sample.latency_us) / 1_000.0)).collect()
}

fn failure_times(run: &SampleSet<'_>) -> Vec<f64> {
    let failed: Vec<f64> =
        run.samples.iter().filter(|sample| !sample.result.is_success()).map(|one| seconds(one)).collect();
    let every = failed.len().div_ceil(MAX_FAILURE_MARKERS).max(1);
    failed.into_iter().step_by(every).collect()
}

/// Marks the faults. The labels of simultaneous faults are in different rows.
fn fault_spans(faults: &[FaultSpan]) -> Vec<Shape> {
    let mut ends: Vec<f64> = vec![];
    let mark = |fault: &FaultSpan| {
        let row = ends.iter().position(|end| *end <= fault.from).unwrap_or_else(|| {
            ends.push(0.0);
            ends.len() - 1
        });
        // A label is often wider than its fault.
        ends[row] = fault.until.max(fault.from + 3.0);
        Shape::Span { between: (fault.from, fault.until), label: fault.label.clone(), row }
    };
    faults.iter().map(mark).collect()
}
