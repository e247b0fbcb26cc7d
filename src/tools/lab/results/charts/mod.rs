//! Turns the results of an experiment into the figures that its `[[plots]]` describe.

mod line;
mod distribution;
mod timeline;

use super::aggregate::Selection;
use crate::experiment::{Dimension, Measure, Plot, PlotKind, Sweep};
use crate::plot::{Axis, Figure, LegendEntry, Panel, Shape};
use crate::runner::ExperimentResult;

/// Creates the figure for a plot, or returns `None` if it would be empty.
pub(super) fn figure(result: &ExperimentResult, plot: &Plot) -> Option<Figure> {
    let figure = match plot.kind {
        PlotKind::Line => line::figure(result, plot),
        PlotKind::Timeline => timeline::figure(result, plot),
        PlotKind::Histogram => distribution::histogram(result, plot),
        PlotKind::Cdf => distribution::cdf(result, plot),
        PlotKind::Percentiles => distribution::percentiles(result, plot),
        PlotKind::Box => distribution::boxes(result, plot),
    };
    if figure.panels.is_empty() { None } else { Some(figure) }
}

/// The results that belong in one panel, grouped into series.
struct PanelData<'a> {
    /// The panel's dimension and its value.
    title: String,
    series: Vec<(String, Vec<Selection<'a>>)>,
}

/// Groups the results into panels and series. The selections of a series differ in the value of `x`, if there is one.
fn group_into_panels<'a>(result: &'a ExperimentResult, plot: &Plot, x: Option<Dimension>) -> Vec<PanelData<'a>> {
    let by: Vec<Dimension> = [plot.panels, plot.by, x].into_iter().flatten().collect();
    let mut panels: Vec<PanelData<'a>> = vec![];
    for mut selection in result.select(&plot.filter, &by) {
        let mut next = |is_given: bool| if is_given { selection.values.remove(0) } else { String::new() };
        let title = plot.panels.map_or_else(String::new, |dimension| format!("{} {}", dimension.name(), next(true)));
        let series = plot.by.map_or_else(String::new, |by| series_name(by, next(true)));
        let i = panels.iter().position(|panel| panel.title == title).unwrap_or_else(|| {
            panels.push(PanelData { title, series: vec![] });
            panels.len() - 1
        });
        match panels[i].series.iter_mut().find(|(name, _)| *name == series) {
            Some((_, selections)) => selections.push(selection),
            None => panels[i].series.push((series, vec![selection])),
        }
    }
    panels
}

/// Names the series in which a dimension has this value.
fn series_name(dimension: Dimension, value: String) -> String {
    match (dimension, value.as_str()) {
        (Dimension::Sac | Dimension::Hints, "true") => format!("with {}", dimension.label()),
        (Dimension::Sac | Dimension::Hints, "false") => format!("without {}", dimension.label()),
        (Dimension::Repairs, "urgency") => "with RAAE".to_owned(),
        (Dimension::Repairs, "fifo") => "without RAAE (oldest first)".to_owned(),
        _ => value,
    }
}

/// Creates a legend, which is empty if there is only one name.
fn legend<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<LegendEntry> {
    let mut known: Vec<&str> = vec![];
    for name in names {
        if !known.contains(&name) {
            known.push(name);
        }
    }
    if known.len() < 2 {
        return vec![];
    }
    known.into_iter().enumerate().map(|(i, name)| LegendEntry { label: name.to_owned(), series: Some(i) }).collect()
}

/// Returns the index of a series in the legend.
fn series_index(legend: &[LegendEntry], name: &str) -> usize {
    legend.iter().position(|entry| entry.label == name).unwrap_or(0)
}

fn line(legend: &[LegendEntry], name: &str, points: Vec<(f64, f64)>) -> Shape {
    Shape::Line { points, series: series_index(legend, name) }
}

/// Names a line after its series, and after its measure if there are several.
fn line_name(series: &str, measure: Measure, measures: usize) -> String {
    match (series.is_empty(), measures) {
        (true, _) => measure.name().to_owned(),
        (false, 1) => series.to_owned(),
        (false, _) => format!("{series} {}", measure.name()),
    }
}

/// Returns the measures of a plot, or `default` if it has none.
fn measures(plot: &Plot, default: Measure) -> Vec<Measure> {
    plot.measure.as_ref().map_or_else(|| vec![default], |Sweep(measures)| measures.clone())
}

/// Creates an axis for a measure, which is logarithmic for latencies.
fn axis_for_measure(measure: Measure, values: impl Iterator<Item = f64>) -> Axis {
    match measure {
        Measure::P50 | Measure::P95 | Measure::P99 | Measure::P999 | Measure::Max => Axis::log(values),
        _ => Axis::linear(values),
    }
}

/// Returns the sentence in the subtitle that explains the points and error bars.
fn error_bar_note(result: &ExperimentResult, measure: Measure) -> String {
    match result.experiment.run.repeats {
        _ if measure.is_percentage() => " Bars are 95 % confidence intervals.".to_owned(),
        0 | 1 => String::new(),
        repeats => format!(" Median of {repeats} runs, with minimum and maximum."),
    }
}

fn new_figure(plot: &Plot, subtitle: String, legend: Vec<LegendEntry>, panels: Vec<Panel>) -> Figure {
    Figure { title: plot.title.clone(), subtitle, legend, panels }
}

/// Capitalises a text, unless it begins with a percentile such as `p99`.
fn capitalize(text: &str) -> String {
    let is_percentile = text.starts_with('p') && text[1..].starts_with(|c: char| c.is_ascii_digit());
    let mut chars = text.chars();
    match chars.next() {
        Some(first) if !is_percentile => first.to_uppercase().chain(chars).collect(),
        _ => text.to_owned(),
    }
}
