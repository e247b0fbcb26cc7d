//! Checks an experiment for errors that its types cannot rule out, such as conflicting fields and unknown names.

use std::ops::Range;

use sloop_harness::MAX_NODES;
use sloop_wire::limits::{MAX_REPLICATION_FACTOR, MAX_TTL, MIN_TTL};
use toml::Spanned;

use super::case::{ClusterCase, workload};
use super::error::closest_name;
use super::format::{Assertion, ClientSpec, Dimension, Experiment, FaultSpec, Filter, Plot, PlotKind};
use super::values::{NodeSelector, Rate, Text, Time};
use super::workloads::parse_script;

/// Maximum number of runs in an experiment.
const MAX_RUNS: usize = 2_000;

/// The byte range of the problem in the TOML text, if known, and a message.
type ValidationError = (Option<Range<usize>>, String);

/// Validates a parsed experiment, both with and without `--quick`.
pub(super) fn validate(experiment: &Experiment) -> Result<(), ValidationError> {
    validate_variant(experiment)?;
    validate_variant(&experiment.clone().quick())
}

fn validate_variant(experiment: &Experiment) -> Result<(), ValidationError> {
    let unlocated = |message: String| (None, message);
    if experiment.clients.is_empty() {
        return Err(unlocated("there are no [[clients]]".to_owned()));
    }
    let names: Vec<&str> = experiment.clients.iter().map(|clients| &*clients.get_ref().name).collect();
    for (i, clients) in experiment.clients.iter().enumerate() {
        let located = |message| (Some(clients.span()), message);
        check_clients(clients.get_ref()).map_err(located)?;
        if names[..i].contains(&names[i]) {
            return Err(located(format!("name = {:?}: two groups of clients have this name", names[i])));
        }
    }
    if !experiment.cluster.region_rtt.0.is_zero() && !experiment.has_several_regions() {
        return Err(unlocated("region_rtt needs zones in several regions: zones = [\"eu\", \"us\"]".to_owned()));
    }
    if experiment.run.one_partition && experiment.clients.iter().any(|clients| clients.get_ref().raw) {
        return Err(unlocated("one_partition = true: leave out raw".to_owned()));
    }
    let cases = experiment.cases();
    let runs = cases.len().saturating_mul(experiment.run.repeats as usize);
    if runs == 0 || runs > MAX_RUNS {
        let message =
            format!("{} cases, repeats = {}: choose 1 to {MAX_RUNS} runs", cases.len(), experiment.run.repeats);
        return Err(unlocated(message));
    }
    for cluster in cases.iter().map(|case| &case.cluster) {
        let ClusterCase { nodes, quorum, .. } = *cluster;
        if !quorum.is_valid() {
            return Err(unlocated(format!("{quorum}: R and W are from 1 to N, and N up to {MAX_REPLICATION_FACTOR}")));
        }
        if nodes < quorum.n || usize::from(nodes) > MAX_NODES {
            return Err(unlocated(format!("nodes = {nodes}: for {quorum}, choose {} to {MAX_NODES}", quorum.n)));
        }
    }
    let nodes = cases.iter().map(|case| case.cluster.nodes).min().unwrap_or(0);
    check_each(&experiment.faults, |fault| check_fault(fault, nodes))?;
    check_each(&experiment.assertions, |assertion| check_assertion(assertion, &names))?;
    check_each(&experiment.plots, |plot| check_plot(plot, &names))
}

fn check_each<T>(parts: &[Spanned<T>], check: impl Fn(&T) -> Result<(), String>) -> Result<(), ValidationError> {
    parts.iter().try_for_each(|part| check(part.get_ref()).map_err(|message| (Some(part.span()), message)))
}

/// Fails with the message of the first condition that is true.
fn reject_if(conditions: &[(bool, &str)]) -> Result<(), String> {
    match conditions.iter().find(|(is_invalid, _)| *is_invalid) {
        Some((_, message)) => Err((*message).to_owned()),
        None => Ok(()),
    }
}

fn check_clients(clients: &ClientSpec) -> Result<(), String> {
    let ClientSpec { name, script, carts, read_after, .. } = clients;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if name.is_empty() || !name.chars().all(is_plain) || name.len() > 32 {
        return Err(format!("name = {name:?}: choose 1 to 32 letters, digits, dashes and underscores"));
    }
    let kinds = [clients.workload.is_some(), !script.is_empty(), carts.is_some(), !read_after.is_empty()];
    if kinds.into_iter().filter(|is_given| *is_given).count() != 1 {
        return Err(format!("clients {name:?}: specify exactly one of workload, script, carts and read_after"));
    }
    for name in clients.workload.iter().flat_map(|names| &names.0) {
        for size in &clients.value_size.0 {
            if workload(name, clients, size.0)?.mix.has_deletes() && !clients.raw {
                return Err(format!("workload = {name:?} needs raw = true"));
            }
        }
    }
    parse_script(script)?;
    let ClientSpec { raw, from, until, staleness, rate, connections, times, trials, .. } = clients;
    let has_times = *from != Time::default() || until.is_some();
    let has_percent = rate.iter().flat_map(|rates| &rates.0).any(|rate| matches!(rate, Rate::Percent(_)));
    reject_if(&[
        (*raw && clients.workload.is_none(), "raw = true: only a workload can use raw connections"),
        (*raw && (has_times || staleness.is_some()), "raw = true: leave out from, until and staleness"),
        (!raw && carts.is_none() && clients.ttl.is_some(), "ttl needs raw = true, or carts"),
        (clients.ttl.is_some_and(|ttl| !(MIN_TTL..=MAX_TTL).contains(&ttl.0)), "ttl: choose 1 ms to 100 years"),
        (clients.local && clients.quorum.is_some(), "local = true: leave out quorum"),
        (!raw && has_percent, "a rate in percent needs raw = true"),
        (!connections.0.iter().all(|count| (1..=10_000).contains(count)), "connections: choose 1 to 10000"),
        (*carts == Some(0) || *times == 0 || *trials == 0, "carts, times and trials are at least 1"),
    ])?;
    if let Some(Text(text)) = &clients.staleness
        && clients.staleness().is_none()
    {
        return Err(format!("staleness = {text:?}: choose a time such as \"500ms\", or \"any\""));
    }
    Ok(())
}

fn check_fault(fault: &FaultSpec, nodes: u8) -> Result<(), String> {
    let FaultSpec { kill, stop, pause, isolate, cut, to, slow, slow_disk, join, leave, lose_disk, random, .. } = fault;
    let on_nodes = [kill, stop, pause, isolate, cut, slow, slow_disk, leave, lose_disk];
    let kinds = on_nodes.iter().filter(|nodes| nodes.is_some()).count();
    let kinds = kinds + usize::from(join.is_some()) + usize::from(*random);
    let delay_mismatch = (slow.is_some() || slow_disk.is_some()) != fault.delay.is_some();
    let lacks_cut = cut.is_none() && (to.is_some() || fault.one_way);
    let has_range = fault.delay.is_some_and(|delay| delay.min != delay.max);
    reject_if(&[
        (
            kinds != 1,
            "specify one of kill, stop, pause, isolate, cut, slow, slow_disk, join, leave, lose_disk and random",
        ),
        (delay_mismatch, "slow and slow_disk need a delay, and nothing else does: slow = \"n2\", delay = \"50ms\""),
        (slow_disk.is_some() && has_range, "slow_disk needs one delay, not a range"),
        (lacks_cut, "to and one_way belong to cut: cut = \"n1\", to = \"n2\""),
        (matches!(to, Some(NodeSelector::Any(_))), "to = ..: give the names of nodes"),
    ])?;
    if let Some(share) = fault.share
        && !(0.0..=100.0).contains(&share)
    {
        return Err(format!("share = {share}: choose 0 to 100 percent of all messages"));
    }
    match on_nodes.into_iter().flatten().next() {
        Some(NodeSelector::Any(count)) if *count > usize::from(nodes) => {
            Err(format!("{count} nodes: the cluster has only {nodes}"))
        }
        _ => Ok(()),
    }
}

fn check_assertion(assertion: &Assertion, clients: &[&str]) -> Result<(), String> {
    let has_times = assertion.from.is_some() || assertion.until.is_some();
    reject_if(&[
        (assertion.at_most.is_none() && assertion.at_least.is_none(), "give at_most or at_least"),
        (assertion.measure.is_some() == assertion.metric.is_some(), "specify exactly one of measure and metric"),
        (assertion.metric.is_some() && !assertion.growth, "a metric needs growth = true"),
        (assertion.growth && assertion.relative_to.is_some(), "growth = true: leave out relative_to"),
        (assertion.growth && has_times, "growth = true: leave out from and until"),
    ])
    .map_err(|message| format!("{:?}: {message}", assertion.description))?;
    check_filter(&assertion.filter, clients)
}

fn check_plot(plot: &Plot, clients: &[&str]) -> Result<(), String> {
    let needs_x = plot.kind == PlotKind::Line;
    let has_time = plot.kind == PlotKind::Timeline;
    reject_if(&[
        (needs_x != plot.x.is_some(), "x is for kind = \"line\", and only for that"),
        (needs_x && plot.measure.is_none(), "a line needs a measure"),
        (plot.metric.is_some() && !has_time, "a metric is drawn over time: kind = \"timeline\""),
        (plot.kind == PlotKind::Box && plot.by.is_none(), "a box plot needs by, which gets one box per value"),
    ])
    .map_err(|message| format!("{:?}: {message}", plot.title))?;
    check_filter(&plot.filter, clients)
}

fn check_filter(filter: &Filter, clients: &[&str]) -> Result<(), String> {
    let wanted = filter.get(&Dimension::Clients).map_or(&[][..], |names| &names.0[..]);
    let Some(Text(name)) = wanted.iter().find(|Text(name)| !clients.contains(&&**name)) else { return Ok(()) };
    let suggestion = closest_name(name, clients.iter().copied()).unwrap_or_default();
    Err(format!("clients = {name:?}: did you mean {suggestion:?}?"))
}
