//! Line plots of a measure against a dimension.

use super::{
    PanelData, axis_for_measure, capitalize, error_bar_note, group_into_panels, legend, line_name, measures,
    new_figure, series_index,
};
use crate::experiment::{Dimension, Measure, Plot};
use crate::plot::{Axis, Figure, LegendEntry, Panel, Shape};
use crate::results::aggregate::Estimate;
use crate::runner::ExperimentResult;

/// With more non-numeric values than this, the plot is rotated so that their labels fit.
const MAX_HORIZONTAL_LABELS: usize = 8;

/// A named line. Each point has a value of the dimension and an estimate of the measure.
struct Line {
    name: String,
    points: Vec<(String, Estimate)>,
}

pub(super) fn figure(result: &ExperimentResult, plot: &Plot) -> Figure {
    let measures = measures(plot, Measure::P50);
    let x = plot.x.expect("the experiment was validated");
    let panel_data = group_into_panels(result, plot, Some(x));
    let panels: Vec<(&String, Vec<Line>)> =
        panel_data.iter().map(|panel| (&panel.title, lines(panel, &measures))).collect();
    let all = || panels.iter().flat_map(|(_, lines)| lines);
    let mut values: Vec<String> = vec![];
    for (value, _) in all().flat_map(|line| &line.points) {
        if !values.contains(value) {
            values.push(value.clone());
        }
    }
    let estimates = all().flat_map(|line| &line.points).map(|(_, estimate)| estimate);
    let y = axis_for_measure(measures[0], estimates.flat_map(|estimate| [estimate.low, estimate.high]));
    let entries = legend(all().map(|line| &*line.name));
    let is_rotated = values.len() > MAX_HORIZONTAL_LABELS && values.iter().any(|value| number(value).is_none());
    let mut drawn = vec![];
    for (title, lines) in panels.iter().filter(|(_, lines)| lines.iter().any(|line| !line.points.is_empty())) {
        drawn.push(if is_rotated {
            vertical_panel(title.to_string(), lines, &values, &y, &entries)
        } else {
            horizontal_panel(title.to_string(), lines, &values, &y, x, &entries)
        });
    }
    let quantity = if measures.len() > 1 { "Latency, ms" } else { measures[0].label() };
    let quantity = if is_rotated { format!("{quantity}, by {}", x.label()) } else { quantity.to_owned() };
    new_figure(plot, format!("{}.{}", capitalize(&quantity), error_bar_note(result, measures[0])), entries, drawn)
}

fn lines(panel: &PanelData<'_>, measures: &[Measure]) -> Vec<Line> {
    let mut lines = vec![];
    for (series, selections) in &panel.series {
        for measure in measures {
            let points = selections
                .iter()
                .filter_map(|selection| Some((selection.values.first()?.clone(), selection.estimate(*measure)?)))
                .filter(|(_, estimate)| estimate.high.is_finite());
            lines.push(Line { name: line_name(series, *measure, measures.len()), points: points.collect() });
        }
    }
    lines
}

/// Creates a panel with the dimension's values on the horizontal axis.
fn horizontal_panel(
    title: String,
    lines: &[Line],
    values: &[String],
    y: &Axis,
    x: Dimension,
    legend: &[LegendEntry],
) -> Panel {
    let (axis, positions) = axis_for(values);
    let position = |value: &String| values.iter().position(|known| known == value).map_or(0.0, |i| positions[i]);
    let mut shapes = vec![];
    for line in lines {
        let series = series_index(legend, &line.name);
        let mut points: Vec<(f64, Estimate)> =
            line.points.iter().map(|(value, estimate)| (position(value), *estimate)).collect();
        points.sort_by(|left, right| left.0.total_cmp(&right.0));
        let error_bars = points.iter().filter(|(_, estimate)| estimate.low < estimate.high);
        shapes.extend(error_bars.map(|&(x, Estimate { low, high, .. })| Shape::ErrorBar { x, low, high, series }));
        let points = points.into_iter().map(|(x, estimate)| (x, estimate.value)).collect();
        // Lines only make sense between numbers.
        let has_order = values.iter().all(|value| number(value).is_some());
        shapes.push(if has_order { Shape::Line { points, series } } else { Shape::Points { points, series } });
    }
    Panel { title, x: axis, x_label: x.label().to_owned(), y: y.clone(), shapes }
}

/// Creates a panel with the dimension's values on the vertical axis, which leaves room for long labels.
fn vertical_panel(title: String, lines: &[Line], values: &[String], measure: &Axis, legend: &[LegendEntry]) -> Panel {
    let position = |value: &String| values.iter().rev().position(|known| known == value).unwrap_or(0) as f64;
    let shape = |line: &Line| {
        let points = line.points.iter().map(|(value, estimate)| (estimate.value, position(value))).collect();
        Shape::Points { points, series: series_index(legend, &line.name) }
    };
    let y = Axis::categories(values.iter().rev().cloned().collect());
    Panel { title, x: measure.clone(), x_label: String::new(), y, shapes: lines.iter().map(shape).collect() }
}

/// Creates an axis for some values, and also returns the position of each.
fn axis_for(values: &[String]) -> (Axis, Vec<f64>) {
    let numbers: Option<Vec<f64>> = values.iter().map(|value| number(value).filter(|number| *number > 0.0)).collect();
    let Some(numbers) = numbers.filter(|numbers| numbers.len() > 1) else {
        return (Axis::categories(values.to_vec()), (0..values.len()).map(|i| i as f64).collect());
    };
    let low = numbers.iter().copied().fold(f64::MAX, f64::min);
    let high = numbers.iter().copied().fold(0.0, f64::max);
    let ticks = numbers.iter().copied().zip(values.iter().cloned()).collect();
    let axis = if high >= low * 16.0 {
        Axis::log(numbers.iter().copied())
    } else {
        Axis::with_exact_bounds(0.9 * low, 1.03 * high)
    };
    (axis.with_ticks(ticks), numbers)
}

/// Parses a value such as `64` or `70%`.
fn number(value: &str) -> Option<f64> {
    value.trim_end_matches('%').parse().ok()
}
