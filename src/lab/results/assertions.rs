//! Checks the claims of a job. A claim fails if its measure has no value.

use std::collections::{BTreeMap, BTreeSet};

use super::aggregate::Selection;
use super::growth::{Statistic, growth};
use crate::experiment::{Assertion, CASE_DIMENSIONS, Dimension, Filter, Measure, is_one_of};
use crate::runner::ExperimentResult;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssertionResult {
    pub description: String,
    pub passed: bool,
    /// The measured value of the worst case, and the allowed values.
    pub detail: String,
}

/// Checks all claims of the job, and that no run ended early.
pub fn check_assertions(outcome: &ExperimentResult) -> Vec<AssertionResult> {
    let broken = outcome.runs.iter().find_map(|run| run.abort_reason.clone());
    let ended = AssertionResult {
        description: "Every run came to its end".to_owned(),
        passed: broken.is_none(),
        detail: broken.unwrap_or_else(|| format!("{} runs", outcome.runs.len())),
    };
    let of_job = outcome.experiment.assertions.iter().map(|must| check(outcome, must.get_ref()));
    std::iter::once(ended).chain(of_job).collect()
}

fn check(outcome: &ExperimentResult, must: &Assertion) -> AssertionResult {
    let (what, values) = match (must.measure, &must.metric) {
        (Some(measure), _) if must.growth => {
            (format!("growth of {}, %", measure.name()), measure_growths(outcome, &must.filter, measure))
        }
        (Some(measure), _) => (measure.label().to_owned(), values(outcome, must, measure)),
        (None, Some(metric)) => (format!("growth of {metric}, %"), metric_growths(outcome, &must.filter, metric)),
        (None, None) => unreachable!("the job was checked"),
    };
    let mut worst: Option<(f64, String)> = None;
    for (label, value) in values {
        let excess = |value: f64| must.at_most.map_or(f64::MIN, |most| value - most);
        let lack = |value: f64| must.at_least.map_or(f64::MIN, |least| least - value);
        let badness = |value: f64| excess(value).max(lack(value));
        if worst.as_ref().is_none_or(|(known, _)| badness(*known) < badness(value)) {
            worst = Some((value, label));
        }
    }
    let Some((value, label)) = worst else {
        return AssertionResult {
            description: must.description.clone(),
            passed: false,
            detail: "nothing was measured".to_owned(),
        };
    };
    let holds = must.at_most.is_none_or(|most| value <= most) && must.at_least.is_none_or(|least| least <= value);
    let bounds = [(must.at_most, "at most"), (must.at_least, "at least")];
    let bounds = bounds.into_iter().filter_map(|(bound, word)| Some(format!("{word} {}", bound?)));
    let times = if must.relative_to.is_some() { " times" } else { "" };
    let place = if label.is_empty() { String::new() } else { format!(" ({label})") };
    let found =
        format!("{what}: {}{times}{place}, allowed: {}", format_number(value), bounds.collect::<Vec<_>>().join(", "));
    AssertionResult { description: must.description.clone(), passed: holds, detail: found }
}

/// The value of each case, with a label.
fn values(outcome: &ExperimentResult, must: &Assertion, measure: Measure) -> Vec<(String, f64)> {
    let selections = outcome.select(&must.filter, &CASE_DIMENSIONS);
    let value = |selection: &Selection<'_>| selection.estimate(measure).map(|estimate| estimate.value);
    let Some(base) = &must.relative_to else {
        return selections.iter().filter_map(|one| Some((label(outcome, one), value(one)?))).collect();
    };
    // A case is compared with the one that differs only in the dimensions of the filters.
    let is_named = |dimension: &Dimension| must.filter.contains_key(dimension) || base.contains_key(dimension);
    let of_quorum = [Dimension::N, Dimension::R, Dimension::W].iter().any(is_named);
    let is_named = |dimension: &Dimension| is_named(dimension) || *dimension == Dimension::Quorum && of_quorum;
    let rest = |selection: &Selection<'_>| -> BTreeMap<Dimension, String> {
        let all = CASE_DIMENSIONS.into_iter().zip(selection.values.iter().cloned());
        all.filter(|(dimension, _)| !is_named(dimension)).collect()
    };
    let all: Filter = must.filter.iter().chain(base).map(|(dimension, wanted)| (*dimension, wanted.clone())).collect();
    let bases = outcome.select(&all, &CASE_DIMENSIONS);
    let ratio = |selection: &Selection<'_>| {
        let base = bases.iter().find(|base| rest(base) == rest(selection))?;
        Some((label(outcome, selection), value(selection)? / value(base).filter(|value| 0.0 < *value)?))
    };
    selections.iter().filter_map(ratio).collect()
}

/// The growth of a measure in each run, with a label. It is infinite if samples are missing, so that a bound fails.
fn measure_growths(outcome: &ExperimentResult, filter: &Filter, measure: Measure) -> Vec<(String, f64)> {
    let duration = outcome.experiment.run.duration.0;
    let mut growths = vec![];
    for selection in outcome.select(filter, &CASE_DIMENSIONS) {
        for part in &selection.sample_sets {
            let growth = growth(&part.over_time(measure, duration), duration.as_secs_f64(), Statistic::Median);
            growths.push((label(outcome, &selection), growth.unwrap_or(f64::INFINITY)));
        }
    }
    growths
}

/// The growth of a metric on each node in each run, with a label. A sum over the nodes would let one that restarts hide
/// the growth of another. It is infinite for a node that has stopped reporting.
fn metric_growths(outcome: &ExperimentResult, filter: &Filter, metric: &str) -> Vec<(String, f64)> {
    let seconds = outcome.experiment.run.duration.0.as_secs_f64();
    let mut growths = vec![];
    for run in &outcome.runs {
        let case = &outcome.cases[run.case];
        if !(0..case.clients.len()).any(|group| case.matches(filter, group)) {
            continue;
        }
        let case = case.label(&outcome.cases);
        for (node, points) in run.metric_by_node(metric) {
            let is_wanted = filter.get(&Dimension::Node).is_none_or(|wanted| is_one_of(node, wanted));
            if is_wanted {
                let growth = growth(&points, seconds, Statistic::Peak).unwrap_or(f64::INFINITY);
                growths.push((if case.is_empty() { node.to_owned() } else { format!("{case}, {node}") }, growth));
            }
        }
    }
    growths
}

fn label(outcome: &ExperimentResult, selection: &Selection<'_>) -> String {
    let swept = swept_dimensions(outcome);
    let parts = CASE_DIMENSIONS.into_iter().zip(&selection.values).filter(|(dimension, _)| swept.contains(dimension));
    parts.map(|(dimension, value)| format!("{} {value}", dimension.name())).collect::<Vec<_>>().join(", ")
}

/// Dimensions that have several values in the results.
pub(super) fn swept_dimensions(outcome: &ExperimentResult) -> Vec<Dimension> {
    let groups = || outcome.cases.iter().flat_map(|case| (0..case.clients.len()).map(move |at| (case, at)));
    let values = |dimension| groups().map(|(case, at)| case.value(dimension, at)).collect::<BTreeSet<_>>();
    CASE_DIMENSIONS.into_iter().filter(|dimension| 1 < values(*dimension).len()).collect()
}

/// Formats a number with three digits, or with all digits before the point.
pub(super) fn format_number(value: f64) -> String {
    let digits = match value.abs() {
        less if less < 1.0 => 3,
        less if less < 10.0 => 2,
        less if less < 100.0 => 1,
        _ => 0,
    };
    let text = format!("{value:.digits$}");
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.').to_owned() } else { text }
}
