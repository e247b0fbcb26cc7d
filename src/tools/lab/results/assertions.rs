//! Checks the assertions of an experiment. An assertion fails if nothing was measured for it.

use std::collections::{BTreeMap, BTreeSet};

use super::aggregate::Selection;
use super::growth::{Statistic, growth};
use crate::experiment::{Assertion, CASE_DIMENSIONS, Dimension, Filter, Measure, is_one_of};
use crate::runner::ExperimentResult;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssertionResult {
    pub description: String,
    pub passed: bool,
    /// The value in the worst case, and the allowed range.
    pub detail: String,
}

/// Checks all assertions of the experiment. The first result is the implicit assertion that no run was aborted.
pub fn check_assertions(result: &ExperimentResult) -> Vec<AssertionResult> {
    let abort_reason = result.runs.iter().find_map(|run| run.abort_reason.clone());
    let completed = AssertionResult {
        description: "Every run completed".to_owned(),
        passed: abort_reason.is_none(),
        detail: abort_reason.unwrap_or_else(|| format!("{} runs", result.runs.len())),
    };
    let explicit = result.experiment.assertions.iter().map(|assertion| check(result, assertion.get_ref()));
    std::iter::once(completed).chain(explicit).collect()
}

fn check(result: &ExperimentResult, assertion: &Assertion) -> AssertionResult {
    let (quantity, values) = match (assertion.measure, &assertion.metric) {
        (Some(measure), _) if assertion.growth => {
            (format!("growth of {}, %", measure.name()), measure_growths(result, &assertion.filter, measure))
        }
        (Some(measure), _) => (measure.label().to_owned(), values(result, assertion, measure)),
        (None, Some(metric)) => (format!("growth of {metric}, %"), metric_growths(result, &assertion.filter, metric)),
        (None, None) => unreachable!("the experiment was validated"),
    };
    let description = assertion.description.clone();
    let worst = values.into_iter().min_by(|left, right| {
        distance_outside_bounds(assertion, right.1).total_cmp(&distance_outside_bounds(assertion, left.1))
    });
    let Some((label, value)) = worst else {
        return AssertionResult { description, passed: false, detail: "nothing was measured".to_owned() };
    };
    let passed = assertion.at_most.is_none_or(|max| value <= max) && assertion.at_least.is_none_or(|min| value >= min);
    let bounds = [(assertion.at_most, "at most"), (assertion.at_least, "at least")];
    let bounds: Vec<_> = bounds.into_iter().filter_map(|(bound, word)| Some(format!("{word} {}", bound?))).collect();
    let times = if assertion.relative_to.is_some() { " times" } else { "" };
    let case = if label.is_empty() { String::new() } else { format!(" ({label})") };
    let detail = format!("{quantity}: {}{times}{case}, allowed: {}", format_number(value), bounds.join(", "));
    AssertionResult { description, passed, detail }
}

/// Returns how far a value lies outside the bounds of an assertion. It is negative for a value within them.
fn distance_outside_bounds(assertion: &Assertion, value: f64) -> f64 {
    let above = assertion.at_most.map_or(f64::MIN, |max| value - max);
    let below = assertion.at_least.map_or(f64::MIN, |min| min - value);
    above.max(below)
}

/// Groups the results that match `filter` by case, and restricts them to the period that the assertion covers.
fn select<'a>(result: &'a ExperimentResult, assertion: &Assertion, filter: &Filter) -> Vec<Selection<'a>> {
    let mut selections = result.select(filter, &CASE_DIMENSIONS);
    if assertion.from.is_some() || assertion.until.is_some() {
        let from = assertion.from.unwrap_or_default().0.as_secs_f64();
        let until = assertion.until.unwrap_or(result.experiment.run.duration).0.as_secs_f64();
        for samples in selections.iter_mut().flat_map(|selection| &mut selection.sample_sets) {
            *samples = samples.during(from..until);
        }
    }
    selections
}

/// Returns the label and the value of each case.
fn values(result: &ExperimentResult, assertion: &Assertion, measure: Measure) -> Vec<(String, f64)> {
    let selections = select(result, assertion, &assertion.filter);
    let value = |selection: &Selection<'_>| selection.estimate(measure).map(|estimate| estimate.value);
    let Some(base) = &assertion.relative_to else {
        return selections.iter().filter_map(|selection| Some((label(result, selection), value(selection)?))).collect();
    };
    // Each case is compared with the one that differs from it only in the dimensions that the filters name.
    let is_named = |dimension: &Dimension| assertion.filter.contains_key(dimension) || base.contains_key(dimension);
    let names_quorum = [Dimension::N, Dimension::R, Dimension::W].iter().any(is_named);
    let is_named = |dimension: &Dimension| is_named(dimension) || *dimension == Dimension::Quorum && names_quorum;
    let other_dimensions = |selection: &Selection<'_>| -> BTreeMap<Dimension, String> {
        let all = CASE_DIMENSIONS.into_iter().zip(selection.values.iter().cloned());
        all.filter(|(dimension, _)| !is_named(dimension)).collect()
    };
    let all: Filter =
        assertion.filter.iter().chain(base).map(|(dimension, wanted)| (*dimension, wanted.clone())).collect();
    let bases = select(result, assertion, &all);
    let ratio = |selection: &Selection<'_>| {
        let base = bases.iter().find(|base| other_dimensions(base) == other_dimensions(selection))?;
        Some((label(result, selection), value(selection)? / value(base).filter(|value| *value > 0.0)?))
    };
    selections.iter().filter_map(ratio).collect()
}

/// Returns the label and the growth of a measure for each run. Missing samples give infinite growth, which fails.
fn measure_growths(result: &ExperimentResult, filter: &Filter, measure: Measure) -> Vec<(String, f64)> {
    let duration = result.experiment.run.duration.0;
    let mut growths = vec![];
    for selection in result.select(filter, &CASE_DIMENSIONS) {
        for samples in &selection.sample_sets {
            let growth = growth(&samples.time_series(measure, duration), duration.as_secs_f64(), Statistic::Median);
            growths.push((label(result, &selection), growth.unwrap_or(f64::INFINITY)));
        }
    }
    growths
}

/// Returns the label and the growth of a metric for each node in each run. Summing over the nodes would let a restart
/// of one hide the growth of another. A node that has stopped reporting has infinite growth.
fn metric_growths(result: &ExperimentResult, filter: &Filter, metric: &str) -> Vec<(String, f64)> {
    let seconds = result.experiment.run.duration.0.as_secs_f64();
    let mut growths = vec![];
    for run in &result.runs {
        let case = &result.cases[run.case];
        if !(0..case.clients.len()).any(|group| case.matches(filter, group)) {
            continue;
        }
        let case = case.label(&result.cases);
        for (node, points) in run.metric_by_node(metric) {
            let is_wanted = filter.get(&Dimension::Node).is_none_or(|wanted| is_one_of(node, wanted));
            if is_wanted {
                let growth = growth(&points, seconds, Statistic::Mean).unwrap_or(f64::INFINITY);
                growths.push((if case.is_empty() { node.to_owned() } else { format!("{case}, {node}") }, growth));
            }
        }
    }
    growths
}

fn label(result: &ExperimentResult, selection: &Selection<'_>) -> String {
    let swept = swept_dimensions(result);
    let parts = CASE_DIMENSIONS.into_iter().zip(&selection.values).filter(|(dimension, _)| swept.contains(dimension));
    parts.map(|(dimension, value)| format!("{} {value}", dimension.name())).collect::<Vec<_>>().join(", ")
}

/// Returns the dimensions that have more than one value in the results.
pub(super) fn swept_dimensions(result: &ExperimentResult) -> Vec<Dimension> {
    let groups = || result.cases.iter().flat_map(|case| (0..case.clients.len()).map(move |group| (case, group)));
    let values = |dimension| groups().map(|(case, group)| case.value(dimension, group)).collect::<BTreeSet<_>>();
    CASE_DIMENSIONS.into_iter().filter(|dimension| values(*dimension).len() > 1).collect()
}

/// Formats a number with three significant digits, or as an integer if it has more.
pub(super) fn format_number(value: f64) -> String {
    let digits = match value.abs() {
        ..1.0 => 3,
        ..10.0 => 2,
        ..100.0 => 1,
        _ => 0,
    };
    let text = format!("{value:.digits$}");
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}
