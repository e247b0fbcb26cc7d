//! Creates the plots of a job from its results.

mod line;
mod distribution;
mod timeline;

use super::aggregate::Selection;
use crate::experiment::{Dimension, Measure, Plot, PlotKind, Sweep};
use crate::plot::{Axis, Figure, LegendEntry, Panel, Shape};
use crate::runner::ExperimentResult;

/// Creates a plot; `None` if it would be empty.
pub(super) fn figure(outcome: &ExperimentResult, plot: &Plot) -> Option<Figure> {
    let picture = match plot.kind {
        PlotKind::Line => line::figure(outcome, plot),
        PlotKind::Timeline => timeline::figure(outcome, plot),
        PlotKind::Histogram => distribution::histogram(outcome, plot),
        PlotKind::Cdf => distribution::cdf(outcome, plot),
        PlotKind::Percentiles => distribution::percentiles(outcome, plot),
        PlotKind::Box => distribution::boxes(outcome, plot),
    };
    (!picture.panels.is_empty()).then_some(picture)
}

/// A panel, and its series in order.
struct PanelData<'a> {
    /// The dimension and its value.
    title: String,
    series: Vec<(String, Vec<Selection<'a>>)>,
}

/// Groups the results into panels and series. The selections of a series differ in the value of `x`, if there is one.
fn group_into_panels<'a>(outcome: &'a ExperimentResult, plot: &Plot, x: Option<Dimension>) -> Vec<PanelData<'a>> {
    let by: Vec<Dimension> = [plot.panels, plot.by, x].into_iter().flatten().collect();
    let mut parts: Vec<PanelData<'a>> = vec![];
    for mut selection in outcome.select(&plot.filter, &by) {
        let mut next = |is_given: bool| if is_given { selection.values.remove(0) } else { String::new() };
        let title = plot.panels.map_or_else(String::new, |one| format!("{} {}", one.name(), next(true)));
        let series = next(plot.by.is_some());
        let at = parts.iter().position(|part| part.title == title).unwrap_or_else(|| {
            parts.push(PanelData { title, series: vec![] });
            parts.len() - 1
        });
        match parts[at].series.iter_mut().find(|(name, _)| *name == series) {
            Some((_, selections)) => selections.push(selection),
            None => parts[at].series.push((series, vec![selection])),
        }
    }
    parts
}

/// Creates a legend; empty if there is only one name.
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
    let entry = |(series, label): (usize, &str)| LegendEntry { label: label.to_owned(), series: Some(series) };
    known.into_iter().enumerate().map(entry).collect()
}

/// The index of a series in the legend.
fn series_index(legend: &[LegendEntry], name: &str) -> usize {
    legend.iter().position(|entry| entry.label == name).unwrap_or(0)
}

fn line(legend: &[LegendEntry], name: &str, points: Vec<(f64, f64)>) -> Shape {
    Shape::Line { points, series: series_index(legend, name) }
}

/// The name of a line: its series, and its measure if there are several.
fn line_name(series: &str, measure: Measure, measures: usize) -> String {
    match (series.is_empty(), measures) {
        (true, _) => measure.name().to_owned(),
        (false, 1) => series.to_owned(),
        (false, _) => format!("{series} {}", measure.name()),
    }
}

/// The measures of a plot, or a default measure.
fn measures(plot: &Plot, otherwise: Measure) -> Vec<Measure> {
    plot.measure.as_ref().map_or_else(|| vec![otherwise], |Sweep(measures)| measures.clone())
}

/// An axis for a measure. Latencies have a logarithmic one.
fn axis_for_measure(measure: Measure, values: impl Iterator<Item = f64>) -> Axis {
    match measure {
        Measure::P50 | Measure::P95 | Measure::P99 | Measure::P999 | Measure::Max => Axis::log(values),
        _ => Axis::linear(values),
    }
}

/// Explains points and bars in the subtitle.
fn error_bar_note(outcome: &ExperimentResult, measure: Measure) -> String {
    match outcome.experiment.run.repeats {
        _ if measure.is_percentage() => " Bars are 95 % confidence intervals.".to_owned(),
        0 | 1 => String::new(),
        repeats => format!(" Median of {repeats} runs, with the lowest and the highest."),
    }
}

fn new_figure(plot: &Plot, subtitle: String, legend: Vec<LegendEntry>, panels: Vec<Panel>) -> Figure {
    Figure { title: plot.title.clone(), subtitle, legend, panels }
}

/// Capitalises a text, unless it begins with a percentile such as `p99`.
fn capitalize(text: &str) -> String {
    let is_percentile = text.starts_with('p') && text[1..].starts_with(|c: char| c.is_ascii_digit());
    let mut chars = text.chars();
    let first = chars.next().filter(|_| !is_percentile);
    first.map_or_else(|| text.to_owned(), |first| first.to_uppercase().chain(chars).collect())
}
