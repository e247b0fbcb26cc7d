//! Axes with ticks at round numbers.

use std::ops::Range;

use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, Ranged, ValueFormatter};

#[derive(Clone, Debug, PartialEq)]
pub struct Axis {
    /// Whether the scale is logarithmic.
    is_log: bool,
    pub(super) from: f64,
    pub(super) to: f64,
    /// Positions and texts of the labels.
    ticks: Vec<(f64, String)>,
}

impl Axis {
    /// Creates a linear axis that starts at 0, or at the lowest value if that is negative.
    pub fn linear(values: impl Iterator<Item = f64>) -> Axis {
        let (low, high) = bounds(values.chain([0.0]));
        Axis::between(low, if low < high { high } else { low + 1.0 })
    }

    /// Creates a linear axis between two values, with both ends extended to the next tick.
    pub(crate) fn between(from: f64, to: f64) -> Axis {
        let step = round_up_step((to - from) / 5.0);
        let first = (from / step).floor() as i64;
        let last = (to / step - 1e-9).ceil() as i64;
        let ticks = (first..=last).map(|i| i as f64 * step).map(|tick| (tick, format_tick(tick))).collect();
        Axis { is_log: false, from: first as f64 * step, to: last as f64 * step, ticks }
    }

    /// Creates a linear axis with exactly these ends.
    pub(crate) fn with_exact_bounds(from: f64, to: f64) -> Axis {
        let mut axis = Axis::between(from, to);
        axis.ticks.retain(|(tick, _)| (from..=to).contains(tick));
        Axis { from, to, ..axis }
    }

    /// Creates a logarithmic axis, ignoring values that are not positive.
    pub(crate) fn log(values: impl Iterator<Item = f64>) -> Axis {
        let (low, high) = bounds(values.filter(|value| *value > 0.0));
        let (low, high) = if low <= high { (low, high) } else { (1.0, 10.0) };
        let decades = (high / low).log10();
        let steps: &[f64] = if decades < 2.5 { &[1.0, 2.0, 5.0] } else { &[1.0] };
        let exponents = (low.log10().floor() as i32 - 1)..=(high.log10().ceil() as i32 + 1);
        let all = exponents.flat_map(|exponent| steps.iter().map(move |step| step * 10f64.powi(exponent)));
        let all: Vec<f64> = all.collect();
        let from = all.iter().copied().rfind(|tick| *tick <= low * 1.001).unwrap_or(low);
        let to = all.iter().copied().find(|tick| *tick >= high * 0.999 && *tick > from).unwrap_or(high);
        let ticks =
            all.into_iter().filter(|tick| (from..=to).contains(tick)).map(|tick| (tick, format_tick(tick))).collect();
        Axis { is_log: true, from, to, ticks }
    }

    /// Creates a categorical axis, with the labels at 0, 1, 2 and so on.
    pub(crate) fn categories(labels: Vec<String>) -> Axis {
        let to = labels.len() as f64 - 0.5;
        let ticks = labels.into_iter().enumerate().map(|(i, label)| (i as f64, label)).collect();
        Axis { is_log: false, from: -0.5, to, ticks }
    }

    /// Extends the upper end of the axis, so that this fraction of the new length is free for labels.
    pub(crate) fn with_headroom(self, fraction: f64) -> Axis {
        let longer = 1.0 / (1.0 - fraction);
        let Axis { from, to, .. } = self;
        let to = if self.is_log { from * (to / from).powf(longer) } else { from + (to - from) * longer };
        Axis { to, ..self }
    }

    /// Replaces the ticks.
    pub(crate) fn with_ticks(self, ticks: Vec<(f64, String)>) -> Axis {
        Axis { ticks, ..self }
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = &str> {
        self.ticks.iter().map(|(_, label)| &**label)
    }

    /// Returns the relative position of a value, from 0 to 1.
    fn position(&self, value: f64) -> f64 {
        let fraction = if self.is_log {
            (value.max(f64::MIN_POSITIVE) / self.from).ln() / (self.to / self.from).ln()
        } else {
            (value - self.from) / (self.to - self.from)
        };
        fraction.clamp(0.0, 1.0)
    }
}

fn bounds(values: impl Iterator<Item = f64>) -> (f64, f64) {
    let values = values.filter(|value| value.is_finite());
    values.fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), value| (low.min(value), high.max(value)))
}

/// Rounds up to 1, 2 or 5 times a power of ten.
fn round_up_step(min: f64) -> f64 {
    let power = 10f64.powf(min.log10().floor());
    [1.0, 2.0, 5.0].into_iter().map(|step| step * power).find(|step| *step >= min).unwrap_or(10.0 * power)
}

/// Formats a number compactly: 0.5, 20, 5,000, 20k, 3M, 2G.
pub(crate) fn format_tick(value: f64) -> String {
    let short = |value: f64| format!("{:.2}", value).trim_end_matches('0').trim_end_matches('.').to_owned();
    match value.abs() {
        0.0 => "0".to_owned(),
        ..0.01 => format!("{value}"),
        ..1_000.0 => short(value),
        ..10_000.0 => {
            let whole = value.round() as i64;
            format!("{},{:03}", whole / 1_000, whole.abs() % 1_000)
        }
        ..1e6 => format!("{}k", short(value / 1e3)),
        ..1e9 => format!("{}M", short(value / 1e6)),
        _ => format!("{}G", short(value / 1e9)),
    }
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        from + (self.position(*value) * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, _hint: Hint) -> Vec<f64> {
        self.ticks.iter().map(|(tick, _)| *tick).collect()
    }

    fn range(&self) -> Range<f64> {
        self.from..self.to
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        let tick = self.ticks.iter().find(|(tick, _)| tick == value);
        tick.map_or_else(|| format_tick(*value), |(_, label)| label.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(axis: &Axis) -> Vec<&str> {
        axis.labels().collect()
    }

    #[test]
    fn ticks_are_at_round_numbers() {
        assert_eq!(labels(&Axis::linear([3.0, 41.0].into_iter())), ["0", "10", "20", "30", "40", "50"]);
        assert_eq!(labels(&Axis::linear([20_000.0].into_iter())), ["0", "5,000", "10k", "15k", "20k"]);
        assert_eq!(labels(&Axis::log([0.3, 9.0].into_iter())), ["0.2", "0.5", "1", "2", "5", "10"]);
        assert_eq!(labels(&Axis::log([0.3, 900.0].into_iter())), ["0.1", "1", "10", "100", "1,000"]);
        assert_eq!(labels(&Axis::with_exact_bounds(0.0, 24.0)), ["0", "5", "10", "15", "20"]);
    }

    #[test]
    fn axis_without_values_can_be_drawn() {
        for axis in [Axis::linear([].into_iter()), Axis::log([].into_iter())] {
            assert!(axis.from < axis.to && labels(&axis).len() > 1, "{axis:?}");
        }
    }

    #[test]
    fn headroom_is_above_all_values() {
        for axis in [Axis::linear([100.0].into_iter()), Axis::log([1.0, 100.0].into_iter())] {
            assert_eq!(axis.clone().with_headroom(0.25).map(&axis.to, (0, 400)), 300);
        }
    }

    #[test]
    fn log_axis_spaces_decades_evenly() {
        let axis = Axis::log([1.0, 1_000.0].into_iter());
        let positions = [1.0, 10.0, 100.0, 1_000.0, 0.0].map(|value| axis.map(&value, (0, 300)));
        assert_eq!(positions, [0, 100, 200, 300, 0]);
    }
}
