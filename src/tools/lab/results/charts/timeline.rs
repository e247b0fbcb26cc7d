//! Plots of measures and metrics over time, with the faults of the run.

use std::collections::BTreeMap;

use super::{
    axis_for_measure, capitalize, group_into_panels, legend, line, line_name, measures, new_figure, series_name,
};
use crate::experiment::{Dimension, Measure, Plot, Sweep};
use crate::plot::{Axis, Figure, LegendEntry, Panel, Shape};
use crate::results::aggregate::{SampleSet, Selection, seconds};
use crate::runner::{ExperimentResult, FaultSpan, RunResult};

/// Maximum number of individual operations in the scatter plot.
const MAX_SCATTER_POINTS: usize = 1_500;

/// Maximum number of failure markers. More would merge into a line.
const MAX_FAILURE_MARKERS: usize = 300;

/// Fractions of the panel height that are reserved for the failure markers and for each row of labels.
const FAILURE_HEADROOM: f64 = 0.05;
const LABEL_HEADROOM: f64 = 0.05;

/// The name of a line, and its points. The segments of a line with gaps share one name.
type Line = (String, Vec<(f64, f64)>);

pub(super) fn figure(result: &ExperimentResult, plot: &Plot) -> Figure {
    match &plot.metric {
        Some(Sweep(metrics)) => metric_timeline(result, plot, metrics),
        None => measure_timeline(result, plot),
    }
}

/// Returns the first run. Timelines show only that one, because the timing differs between runs.
fn first_run<'a>(selections: &[Selection<'a>]) -> Option<SampleSet<'a>> {
    selections.first().and_then(|selection| selection.sample_sets.first()).cloned()
}

fn measure_timeline(result: &ExperimentResult, plot: &Plot) -> Figure {
    let panel_data = group_into_panels(result, plot, None);
    let shows_two_percentiles = panel_data.iter().all(|data| data.series.len() == 1) && plot.measure.is_none();
    let wanted = if shows_two_percentiles { vec![Measure::P50, Measure::P99] } else { measures(plot, Measure::P99) };
    let mut panels: Vec<(String, Vec<Line>, Vec<SampleSet<'_>>)> = vec![];
    for data in &panel_data {
        let mut lines = vec![];
        let mut runs = vec![];
        for (series, run) in data.series.iter().filter_map(|(name, selections)| Some((name, first_run(selections)?))) {
            for measure in &wanted {
                for points in run.time_segments(*measure, result.experiment.run.duration.0) {
                    lines.push((line_name(series, *measure, wanted.len()), points));
                }
            }
            runs.push(run);
        }
        panels.push((data.title.clone(), lines, runs));
    }
    let mut entries = legend(panels.iter().flat_map(|(_, lines, _)| lines).map(|(name, _)| &**name));
    let has_failures = panels.iter().flat_map(|(.., runs)| runs).any(|run| !failure_times(run).is_empty());
    if has_failures {
        entries.push(LegendEntry { label: "failed".to_owned(), series: None });
    }
    let scatter: Vec<Vec<(f64, f64)>> =
        panels.iter().map(|(.., runs)| if shows_two_percentiles { scatter_points(&runs[0]) } else { vec![] }).collect();
    let values = panels.iter().flat_map(|(_, lines, _)| lines).flat_map(|(_, points)| points);
    let y = axis_for_measure(wanted[0], values.chain(scatter.iter().flatten()).map(|(_, value)| *value));
    let drawn = panels.into_iter().zip(scatter).map(|((title, lines, runs), scatter)| {
        let mut shapes = runs.first().map_or_else(Vec::new, |run| fault_spans(&run.run.faults));
        shapes.push(Shape::Scatter { points: scatter });
        shapes.extend(lines.into_iter().map(|(name, points)| line(&entries, &name, points)));
        shapes.push(Shape::Failures { times: runs.iter().flat_map(failure_times).collect() });
        panel(result, title, &y, shapes)
    });
    let quantity = if wanted.len() == 1 { wanted[0].label() } else { "latency, ms" };
    new_figure(plot, subtitle(result, quantity), entries.clone(), drawn.collect())
}

/// Plots each metric in a panel, as the sum of all nodes or as a line for each node. Measures get panels next to them.
fn metric_timeline(result: &ExperimentResult, plot: &Plot, metrics: &[String]) -> Figure {
    let by_node = plot.by == Some(Dimension::Node);
    let is_shown = |run: &&RunResult| run.repeat == 0 && result.cases[run.case].matches(&plot.filter, 0);
    let runs: Vec<&RunResult> = result.runs.iter().filter(is_shown).collect();
    let mut panels: Vec<(&str, Option<Measure>, Vec<Line>)> = vec![];
    for metric in metrics {
        let mut lines = vec![];
        for run in &runs {
            let name =
                plot.by.and_then(|by| Some(series_name(by, result.cases[run.case].value(by, 0)?))).unwrap_or_default();
            lines.extend(metric_lines(run, metric, by_node, &name));
        }
        panels.push((metric, None, lines));
    }
    for &measure in plot.measure.iter().flat_map(|measures| &measures.0) {
        let Some(run) = first_run(&result.select(&plot.filter, &[])) else { break };
        let segments = run.time_segments(measure, result.experiment.run.duration.0);
        let lines = segments.into_iter().map(|points| (measure.name().to_owned(), points));
        panels.push((measure.label(), Some(measure), lines.collect()));
    }
    let entries = legend(panels.iter().flat_map(|(.., lines)| lines).map(|(name, _)| &**name));
    let shows_two_percentiles = panels.len() == 1;
    let mut drawn = vec![];
    for (title, measure, lines) in panels {
        let values = lines.iter().flat_map(|(_, points)| points).map(|(_, value)| *value);
        let y = match measure {
            Some(measure) => axis_for_measure(measure, values),
            None => Axis::linear(values),
        };
        let mut shapes = runs.last().map_or_else(Vec::new, |run| fault_spans(&run.faults));
        shapes.extend(lines.into_iter().map(|(name, points)| line(&entries, &name, points)));
        drawn.push(panel(result, if shows_two_percentiles { String::new() } else { title.to_owned() }, &y, shapes));
    }
    let quantity =
        if shows_two_percentiles { format!("the metric {}", metrics[0]) } else { "metrics of the nodes".to_owned() };
    new_figure(plot, subtitle(result, &quantity), entries, drawn)
}

fn metric_lines(run: &RunResult, metric: &str, by_node: bool, name: &str) -> Vec<Line> {
    let nodes = run.metric_by_node(metric);
    if by_node {
        return nodes.into_iter().map(|(node, points)| (node.to_owned(), points)).collect();
    }
    // Nodes are scraped at different times, so the sum uses the latest value of each node.
    let mut all: Vec<(f64, &str, f64)> =
        nodes.iter().flat_map(|(node, points)| points.iter().map(|(time, value)| (*time, *node, *value))).collect();
    all.sort_by(|left, right| left.0.total_cmp(&right.0));
    let mut latest: BTreeMap<&str, f64> = BTreeMap::new();
    let mut points = vec![];
    for (time, node, value) in all {
        latest.insert(node, value);
        points.push((time, latest.values().sum()));
    }
    vec![(name.to_owned(), points)]
}

fn panel(result: &ExperimentResult, title: String, y: &Axis, shapes: Vec<Shape>) -> Panel {
    let x = Axis::with_exact_bounds(0.0, result.experiment.run.duration.0.as_secs_f64());
    let row = |shape: &Shape| if let Shape::Span { row, .. } = shape { Some(row + 1) } else { None };
    let rows = shapes.iter().filter_map(row).max().unwrap_or(0);
    let y = y.clone().with_headroom(FAILURE_HEADROOM + LABEL_HEADROOM * rows as f64);
    Panel { title, x, x_label: "seconds".to_owned(), y, shapes }
}

fn subtitle(result: &ExperimentResult, quantity: &str) -> String {
    let which = if result.experiment.run.repeats > 1 { " First run only." } else { "" };
    let faults = if result.experiment.faults.is_empty() { "" } else { " Shaded: faults and layout changes." };
    format!("{}.{faults}{which}", capitalize(quantity))
}

/// Returns the times and latencies of a sample of the successful operations.
fn scatter_points(run: &SampleSet<'_>) -> Vec<(f64, f64)> {
    let stride = run.samples.len().div_ceil(MAX_SCATTER_POINTS).max(1);
    let successes = run.samples.iter().step_by(stride).filter(|sample| sample.result.is_success());
    successes.map(|sample| (seconds(sample), f64::from(sample.latency_us) / 1_000.0)).collect()
}

fn failure_times(run: &SampleSet<'_>) -> Vec<f64> {
    let failed: Vec<f64> =
        run.samples.iter().filter(|sample| !sample.result.is_success()).map(|sample| seconds(sample)).collect();
    let stride = failed.len().div_ceil(MAX_FAILURE_MARKERS).max(1);
    failed.into_iter().step_by(stride).collect()
}

/// Creates a shaded span for each fault. Overlapping faults get their labels in different rows.
fn fault_spans(faults: &[FaultSpan]) -> Vec<Shape> {
    let mut row_ends: Vec<f64> = vec![];
    let mut spans = vec![];
    for fault in faults {
        let row = row_ends.iter().position(|end| *end <= fault.from).unwrap_or(row_ends.len());
        if row == row_ends.len() {
            row_ends.push(0.0);
        }
        // Reserve at least 3 s, because a label is often wider than the span of its fault.
        row_ends[row] = fault.until.max(fault.from + 3.0);
        spans.push(Shape::Span { between: (fault.from, fault.until), label: fault.label.clone(), row });
    }
    spans
}
