//! Measures how much a time series grows over the last third of a run, to assert that it levels off.
//!
//! Disk use and memory rise and fall with each flush and compaction, so the difference between two points in time, or
//! the slope of a fitted line, depends on where in the cycle the run ends. Instead, the level of the last third is
//! compared with that of the middle third. For a steady leak, the difference is exactly what leaks in one third. For a
//! sawtooth whose period is at most half of that third, it is a small part of the amplitude.

/// The statistic that reduces the samples in a third of the run to one level.
#[derive(Clone, Copy, Debug)]
pub(super) enum Statistic {
    /// The mean, for sizes. The peaks of their sawtooth vary too much from one cycle to the next.
    Mean,
    /// The median, for noisy series such as latencies.
    Median,
}

/// Returns the growth in percent of `points`, which are pairs of seconds and values, in a run of `seconds`. Returns
/// `None` if the middle or the last third has no points.
pub(super) fn growth(points: &[(f64, f64)], seconds: f64, statistic: Statistic) -> Option<f64> {
    let third = seconds / 3.0;
    let before = statistic.between(points, third, 2.0 * third)?;
    let after = statistic.between(points, 2.0 * third, seconds)?;
    Some(if after == before { 0.0 } else { 100.0 * (after - before) / before })
}

impl Statistic {
    fn between(self, points: &[(f64, f64)], from: f64, until: f64) -> Option<f64> {
        let within = points.iter().filter(|(time, _)| (from..until).contains(time));
        let mut values: Vec<f64> = within.map(|(_, value)| *value).collect();
        values.sort_by(f64::total_cmp);
        let median = *values.get(values.len() / 2)?;
        Some(match self {
            Statistic::Mean => values.iter().sum::<f64>() / values.len() as f64,
            Statistic::Median => median,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the growth of a time series that is given as a function of the minute, and sampled every 3 s for 45
    /// minutes.
    fn growth_of(value: impl Fn(f64) -> f64) -> f64 {
        let points: Vec<(f64, f64)> =
            (0..900).map(|i| f64::from(3 * i)).map(|time| (time, value(time / 60.0))).collect();
        growth(&points, 2_700.0, Statistic::Mean).unwrap()
    }

    /// Rises from 500 to 650 in each period, as disk use does between two rewrites of the LSM tree.
    fn sawtooth(minute: f64, period: f64) -> f64 {
        500.0 + 150.0 * (minute / period).fract()
    }

    /// Returns pairs of period and phase: periods of 1 to 8 minutes, each at ten phases.
    fn cycles() -> impl Iterator<Item = (f64, f64)> {
        (1..=8).map(f64::from).flat_map(|period| (0..10).map(move |i| (period, period * f64::from(i) / 10.0)))
    }

    #[test]
    fn early_growth_is_ignored() {
        assert_eq!(growth_of(|minute| minute.min(15.0)), 0.0);
        assert_eq!(growth_of(|_| 0.0), 0.0);
    }

    #[test]
    fn steady_leak_is_measured_per_third() {
        // 1,000 in the middle third, and 1,060 in the last.
        let percent = growth_of(|minute| 910.0 + 4.0 * minute);
        assert!((percent - 6.0).abs() < 0.1, "{percent}");
        assert!(growth_of(|minute| minute) > 50.0);
    }

    #[test]
    fn late_leak_is_detected() {
        assert!(growth_of(|minute| 100.0 + (minute - 32.0).max(0.0)) > 5.0);
    }

    #[test]
    fn sawtooth_levels_off_at_any_phase() {
        for (period, phase) in cycles() {
            let percent = growth_of(|minute| sawtooth(minute + phase, period));
            assert!(percent.abs() < 3.5, "period {period}, phase {phase}: {percent}");
        }
    }

    #[test]
    fn sawtooth_does_not_hide_a_leak() {
        for (period, phase) in cycles() {
            let percent = growth_of(|minute| sawtooth(minute + phase, period) + 4.0 * minute);
            assert!(percent > 5.0, "period {period}, phase {phase}: {percent}");
        }
    }

    #[test]
    fn one_high_peak_is_not_a_leak() {
        let extra = |minute: f64| if (40.0..42.0).contains(&minute) { 100.0 } else { 0.0 };
        assert!(growth_of(|minute| sawtooth(minute, 2.0) + extra(minute)) < 5.0);
    }

    #[test]
    fn truncated_series_has_no_growth() {
        assert_eq!(growth(&[(0.0, 1.0), (15.0, 1.0)], 30.0, Statistic::Mean), None);
    }
}
