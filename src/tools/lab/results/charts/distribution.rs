//! Plots of latency distributions: histograms, cumulative distributions, percentiles and box plots.

use sloop_loadgen::samples::Sample;

use super::{group_into_panels, legend, line, new_figure};
use crate::experiment::{Dimension, Plot};
use crate::plot::{Axis, Figure, Panel, Shape};
use crate::results::aggregate::quantiles_ms;
use crate::runner::ExperimentResult;

/// Histogram bars per power of ten.
const BARS_PER_DECADE: f64 = 20.0;

/// Number of points on a CDF curve.
const CDF_POINTS: usize = 200;

/// The percentiles to plot. The axis spaces 90, 99 and 99.9 evenly.
const PERCENTILES: [(f64, &str); 7] =
    [(0.25, "25"), (0.5, "50"), (0.75, "75"), (0.9, "90"), (0.95, "95"), (0.99, "99"), (0.999, "99.9")];

type Points = Vec<(f64, f64)>;

/// The name of a series, and its samples.
type Series<'a> = (String, Vec<&'a Sample>);

/// Returns the title and the series of each panel.
fn series<'a>(result: &'a ExperimentResult, plot: &Plot) -> Vec<(String, Vec<Series<'a>>)> {
    let mut panels = vec![];
    for panel in group_into_panels(result, plot, None) {
        let mut series = vec![];
        for (name, selections) in panel.series {
            let runs = selections.into_iter().flat_map(|selection| selection.sample_sets);
            let samples: Vec<&Sample> = runs.flat_map(|run| run.samples).collect();
            if samples.iter().any(|sample| sample.result.is_success()) {
                series.push((name, samples));
            }
        }
        if !series.is_empty() {
            panels.push((panel.title, series));
        }
    }
    panels
}

pub(super) fn histogram(result: &ExperimentResult, plot: &Plot) -> Figure {
    let mut panels = vec![];
    let mut count = 0;
    for (title, series) in series(result, plot) {
        let samples: Vec<&Sample> = series.into_iter().flat_map(|(_, samples)| samples).collect();
        let Some(ends) = quantiles_ms(&samples, &[0.0, 0.5, 0.99, 0.999]) else { continue };
        let low = ends[0].max(0.001);
        let high = ends[3].max(ends[0] * 1.5).max(0.002);
        let position = |bar: f64| 10f64.powf(bar / BARS_PER_DECADE);
        let bar_of = |value: f64| (value.log10() * BARS_PER_DECADE).floor();
        let first = bar_of(low);
        let last = bar_of(high);
        let mut bars = vec![0.0; (last - first) as usize + 1];
        let mut total = 0.0;
        for sample in samples.iter().filter(|sample| sample.result.is_success()) {
            let bar = bar_of(f64::from(sample.latency_us.max(1)) / 1_000.0).clamp(first, last) - first;
            bars[bar as usize] += f64::from(sample.weight);
            total += f64::from(sample.weight);
        }
        count += total as u64;
        let bars: Vec<f64> = bars.into_iter().map(|bar| 100.0 * bar / total).collect();
        let drawn = bars.iter().enumerate().map(|(i, height)| {
            let left = first + i as f64;
            Shape::Bar { between: (position(left), position(left + 1.0)), height: *height }
        });
        let mut shapes: Vec<Shape> = drawn.collect();
        for (row, (value, name)) in [(ends[1], "p50"), (ends[2], "p99")].into_iter().enumerate() {
            shapes.push(Shape::Marker { x: value, label: format!("{name} {}", format_millis(value)), row });
        }
        let x = Axis::log([position(first), position(last + 1.0)].into_iter());
        let y = Axis::linear(bars.into_iter().map(|bar| 1.15 * bar));
        panels.push(Panel { title, x, x_label: "latency, ms".to_owned(), y, shapes });
    }
    new_figure(plot, format!("Percent of {count} operations. The slowest 0.1 % are in the last bar."), vec![], panels)
}

pub(super) fn cdf(result: &ExperimentResult, plot: &Plot) -> Figure {
    let quantiles: Vec<f64> = (0..=CDF_POINTS).map(|i| i as f64 / CDF_POINTS as f64).collect();
    let curve = |samples: &[&Sample]| -> Points {
        let latencies = quantiles_ms(samples, &quantiles).unwrap_or_default().into_iter();
        latencies.zip(&quantiles).map(|(latency, quantile)| (latency.max(0.001), 100.0 * quantile)).collect()
    };
    let y = Axis::with_exact_bounds(0.0, 100.0);
    curves(result, plot, "Percent of all operations with at most this latency", &curve, |points| {
        // A few slow operations would otherwise take up most of the axis.
        let shown = points.iter().filter(|(_, percent)| *percent <= 99.5).map(|(latency, _)| *latency);
        (Axis::log(shown), "latency, ms", y.clone())
    })
}

pub(super) fn percentiles(result: &ExperimentResult, plot: &Plot) -> Figure {
    let position = |quantile: f64| -(1.0 - quantile).log10();
    let curve = |samples: &[&Sample]| -> Points {
        let latencies = quantiles_ms(samples, &PERCENTILES.map(|(quantile, _)| quantile)).unwrap_or_default();
        PERCENTILES.iter().zip(latencies).map(|((quantile, _), latency)| (position(*quantile), latency)).collect()
    };
    let ticks: Vec<(f64, String)> =
        PERCENTILES.iter().map(|(quantile, name)| (position(*quantile), (*name).to_owned())).collect();
    let x = Axis::with_exact_bounds(0.05, position(0.999) + 0.05).with_ticks(ticks);
    curves(result, plot, "Latency, ms. The percentile axis is logarithmic towards the tail", &curve, |points| {
        (x.clone(), "percentile", Axis::log(points.iter().map(|(_, latency)| *latency)))
    })
}

/// Draws a curve for each series. `axes` derives the axes from all points of the figure.
fn curves(
    result: &ExperimentResult,
    plot: &Plot,
    subtitle: &str,
    curve: &dyn Fn(&[&Sample]) -> Points,
    axes: impl Fn(&[(f64, f64)]) -> (Axis, &'static str, Axis),
) -> Figure {
    let panels = series(result, plot);
    let all = || panels.iter().flat_map(|(_, series)| series);
    let entries = legend(all().map(|(name, _)| &**name));
    let (x, x_label, y) = axes(&all().flat_map(|(_, samples)| curve(samples)).collect::<Vec<_>>());
    let mut drawn = vec![];
    for (title, series) in &panels {
        let shapes = series.iter().map(|(name, samples)| line(&entries, name, curve(samples))).collect();
        drawn.push(Panel { title: title.clone(), x: x.clone(), x_label: x_label.to_owned(), y: y.clone(), shapes });
    }
    new_figure(plot, format!("{subtitle}."), entries, drawn)
}

pub(super) fn boxes(result: &ExperimentResult, plot: &Plot) -> Figure {
    let panels = series(result, plot).into_iter().map(|(title, series)| {
        let quantiles = |(name, samples): Series<'_>| {
            let values = quantiles_ms(&samples, &[0.01, 0.25, 0.5, 0.75, 0.99])?;
            Some((name, <[f64; 5]>::try_from(values).ok()?))
        };
        let boxes: Vec<(String, [f64; 5])> = series.into_iter().filter_map(quantiles).collect();
        let bottom_up = (0..).zip(boxes.iter().rev());
        let shapes =
            bottom_up.map(|(y, (_, quantiles))| Shape::Box { y: f64::from(y), quantiles: *quantiles }).collect();
        let x = Axis::log(boxes.iter().flat_map(|(_, quantiles)| *quantiles));
        let y = Axis::categories(boxes.iter().rev().map(|(name, _)| name.clone()).collect());
        Panel { title, x, x_label: "latency, ms".to_owned(), y, shapes }
    });
    let by = plot.by.map_or("group", Dimension::label);
    let subtitle = format!("By {by}: median, quartiles, and the range from 1 to 99 % of all operations.");
    new_figure(plot, subtitle, vec![], panels.collect())
}

/// Formats a latency with its unit.
fn format_millis(value: f64) -> String {
    let digits = if value < 1.0 { 2 } else { usize::from(value < 10.0) };
    format!("{value:.digits$} ms")
}
