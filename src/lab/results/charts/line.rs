//! Line plots: a measure by the value of a dimension.

use super::{
    PanelData, axis_for_measure, capitalize, error_bar_note, group_into_panels, legend, line_name, measures,
    new_figure, series_index,
};
use crate::experiment::{Dimension, Measure, Plot};
use crate::plot::{Axis, Figure, LegendEntry, Panel, Shape};
use crate::results::aggregate::Estimate;
use crate::runner::ExperimentResult;

/// With more values than this, their names are below each other.
const MAX_HORIZONTAL_LABELS: usize = 8;

/// A line with its name and its points. Each point has a value of the dimension, and the measure.
struct Line {
    name: String,
    points: Vec<(String, Estimate)>,
}

pub(super) fn figure(outcome: &ExperimentResult, plot: &Plot) -> Figure {
    let measures = measures(plot, Measure::P50);
    let x = plot.x.expect("the job was checked");
    let parts = group_into_panels(outcome, plot, Some(x));
    let panels: Vec<(&String, Vec<Line>)> = parts.iter().map(|part| (&part.title, lines(part, &measures))).collect();
    let all = || panels.iter().flat_map(|(_, lines)| lines);
    let names: Vec<&str> = all().map(|line| &*line.name).collect();
    let mut values: Vec<String> = vec![];
    for (value, _) in all().flat_map(|line| &line.points) {
        if !values.contains(value) {
            values.push(value.clone());
        }
    }
    let y = axis_for_measure(
        measures[0],
        all().flat_map(|line| &line.points).flat_map(|(_, found)| [found.low, found.high]),
    );
    let entries = legend(names.iter().copied());
    let is_long = MAX_HORIZONTAL_LABELS < values.len() && values.iter().any(|value| number(value).is_none());
    let draw = |(title, lines): &(&String, Vec<Line>)| {
        let title = (*title).clone();
        if is_long {
            vertical(title, lines, &values, &y, &entries)
        } else {
            horizontal(title, lines, &values, &y, x, &entries)
        }
    };
    let drawn = panels.iter().filter(|(_, lines)| lines.iter().any(|line| !line.points.is_empty())).map(draw).collect();
    let what = if 1 < measures.len() { "Latency, ms" } else { measures[0].label() };
    let what = if is_long { format!("{what}, by {}", x.label()) } else { what.to_owned() };
    new_figure(plot, format!("{}.{}", capitalize(&what), error_bar_note(outcome, measures[0])), entries, drawn)
}

fn lines(part: &PanelData<'_>, measures: &[Measure]) -> Vec<Line> {
    let mut lines = vec![];
    for (series, selections) in &part.series {
        for measure in measures {
            let point = |selection: &super::Selection<'_>| {
                Some((selection.values.first()?.clone(), selection.estimate(*measure)?))
            };
            let name = line_name(series, *measure, measures.len());
            lines.push(Line { name, points: selections.iter().filter_map(point).collect() });
        }
    }
    lines
}

/// A panel with the values from left to right.
fn horizontal(
    title: String,
    lines: &[Line],
    values: &[String],
    y: &Axis,
    x: Dimension,
    legend: &[LegendEntry],
) -> Panel {
    let (axis, places) = axis_for(values);
    let place = |value: &String| values.iter().position(|known| known == value).map_or(0.0, |at| places[at]);
    let mut marks = vec![];
    for line in lines {
        let series = series_index(legend, &line.name);
        let mut points: Vec<(f64, Estimate)> =
            line.points.iter().map(|(value, found)| (place(value), *found)).collect();
        points.sort_by(|one, other| one.0.total_cmp(&other.0));
        let error_bars = points.iter().filter(|(_, found)| found.low < found.high);
        marks.extend(error_bars.map(|&(x, Estimate { low, high, .. })| Shape::ErrorBar { x, low, high, series }));
        let points = points.into_iter().map(|(x, found)| (x, found.value)).collect();
        // Lines only make sense between numbers.
        let has_order = values.iter().all(|value| number(value).is_some());
        marks.push(if has_order { Shape::Line { points, series } } else { Shape::Points { points, series } });
    }
    Panel { title, x: axis, x_label: x.label().to_owned(), y: y.clone(), shapes: marks }
}

/// A panel with the values from top to bottom, for long names.
fn vertical(title: String, lines: &[Line], values: &[String], measure: &Axis, legend: &[LegendEntry]) -> Panel {
    let place = |value: &String| values.iter().rev().position(|known| known == value).unwrap_or(0) as f64;
    let mark = |line: &Line| {
        let points = line.points.iter().map(|(value, found)| (found.value, place(value))).collect();
        Shape::Points { points, series: series_index(legend, &line.name) }
    };
    let y = Axis::categories(values.iter().rev().cloned().collect());
    Panel { title, x: measure.clone(), x_label: String::new(), y, shapes: lines.iter().map(mark).collect() }
}

/// Creates an axis for some values. Returns the position of each value, too.
fn axis_for(values: &[String]) -> (Axis, Vec<f64>) {
    let numbers: Option<Vec<f64>> = values.iter().map(|value| number(value).filter(|number| 0.0 < *number)).collect();
    let Some(numbers) = numbers.filter(|numbers| 1 < numbers.len()) else {
        return (Axis::categories(values.to_vec()), (0..values.len()).map(|at| at as f64).collect());
    };
    let (low, high) =
        numbers.iter().fold((f64::MAX, 0f64), |(low, high), number| (low.min(*number), high.max(*number)));
    let ticks = numbers.iter().copied().zip(values.iter().cloned()).collect();
    let axis =
        if low * 16.0 <= high { Axis::log(numbers.iter().copied()) } else { Axis::exactly(0.9 * low, 1.03 * high) };
    (axis.with_ticks(ticks), numbers)
}

/// The number of a value such as `64` or `70%`.
fn number(value: &str) -> Option<f64> {
    value.trim_end_matches('%').parse().ok()
}
