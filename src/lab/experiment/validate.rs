//! Checks of a job that its types cannot express: fields that exclude each other, and names that must exist.

use std::ops::Range;

use sloop_cluster::MAX_NODES;
use sloop_wire::limits::{MAX_REPLICATION_FACTOR, MAX_TTL, MIN_TTL};
use toml::Spanned;

use super::case::workload;
use super::error::nearest;
use super::format::{Assertion, ClientSpec, Dimension, Experiment, FaultSpec, Filter, Plot, PlotKind};
use super::values::{NodeSelector, Rate, Text, Time};
use super::workloads::parse_script;

/// Most runs of a job.
const MAX_RUNS: usize = 2_000;

/// A mistake, and its position in the text if it has one.
type ValidationError = (Option<Range<usize>>, String);

/// Checks a parsed job, with and without `--quick`.
pub(super) fn validate(job: &Experiment) -> Result<(), ValidationError> {
    validate_variant(job)?;
    validate_variant(&job.clone().quick())
}

fn validate_variant(job: &Experiment) -> Result<(), ValidationError> {
    let nowhere = |what: String| (None, what);
    if job.clients.is_empty() {
        return Err(nowhere("there are no [[clients]]".to_owned()));
    }
    let names: Vec<&str> = job.clients.iter().map(|clients| &*clients.get_ref().name).collect();
    for (at, clients) in job.clients.iter().enumerate() {
        let wrong = |what| (Some(clients.span()), what);
        check_clients(clients.get_ref()).map_err(wrong)?;
        if names[..at].contains(&names[at]) {
            return Err(wrong(format!("name = {:?}: two groups of clients have this name", names[at])));
        }
    }
    let cases = job.cases();
    let runs = cases.len().saturating_mul(job.run.repeats as usize);
    if runs == 0 || MAX_RUNS < runs {
        let (cases, repeats) = (cases.len(), job.run.repeats);
        return Err(nowhere(format!("{cases} cases, repeats = {repeats}: choose 1 to {MAX_RUNS} runs")));
    }
    for cluster in cases.iter().map(|case| &case.cluster) {
        if !cluster.quorum.is_valid() {
            return Err(nowhere(format!(
                "{}: R and W are from 1 to N, and N up to {MAX_REPLICATION_FACTOR}",
                cluster.quorum
            )));
        }
        if cluster.nodes < cluster.quorum.n || MAX_NODES < usize::from(cluster.nodes) {
            let (nodes, quorum) = (cluster.nodes, cluster.quorum);
            return Err(nowhere(format!("nodes = {nodes}: for {quorum}, choose {} to {MAX_NODES}", quorum.n)));
        }
    }
    let nodes = cases.iter().map(|case| case.cluster.nodes).min().unwrap_or(0);
    check_each(&job.faults, |fault| check_fault(fault, nodes))?;
    check_each(&job.assertions, |must| check_assertion(must, &names))?;
    check_each(&job.plots, |plot| check_plot(plot, &names))
}

fn check_each<T>(parts: &[Spanned<T>], check: impl Fn(&T) -> Result<(), String>) -> Result<(), ValidationError> {
    parts.iter().try_for_each(|part| check(part.get_ref()).map_err(|what| (Some(part.span()), what)))
}

/// Fails with the message of the first condition that is true.
fn reject_if(mistakes: &[(bool, &str)]) -> Result<(), String> {
    mistakes.iter().find(|(is_made, _)| *is_made).map_or(Ok(()), |(_, what)| Err((*what).to_owned()))
}

fn check_clients(clients: &ClientSpec) -> Result<(), String> {
    let ClientSpec { name, script, carts, read_after, .. } = clients;
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if name.is_empty() || !name.chars().all(is_plain) || 32 < name.len() {
        return Err(format!("name = {name:?}: choose 1 to 32 letters, digits, dashes and underscores"));
    }
    let kinds = [clients.workload.is_some(), !script.is_empty(), carts.is_some(), !read_after.is_empty()];
    if kinds.into_iter().filter(|is_given| *is_given).count() != 1 {
        return Err(format!("clients {name:?}: give one of workload, script, carts and read_after"));
    }
    for name in clients.workload.iter().flat_map(|names| &names.0) {
        for size in &clients.value_size.0 {
            if workload(name, clients, size.0)?.mix.has_deletes() && !clients.raw {
                return Err(format!("workload = {name:?} needs bare = true"));
            }
        }
    }
    parse_script(script)?;
    let ClientSpec { raw: bare, from, until, staleness, rate, connections, times, trials, .. } = clients;
    let has_times = *from != Time::default() || until.is_some();
    let has_percent = rate.iter().flat_map(|rates| &rates.0).any(|rate| matches!(rate, Rate::Percent(_)));
    reject_if(&[
        (*bare && clients.workload.is_none(), "bare = true: only a workload can have bare connections"),
        (*bare && (has_times || staleness.is_some()), "bare = true: leave out from, until and staleness"),
        (!bare && clients.ttl.is_some(), "ttl needs bare = true"),
        (clients.ttl.is_some_and(|ttl| !(MIN_TTL..=MAX_TTL).contains(&ttl.0)), "ttl: choose 1 second to 100 years"),
        (!bare && has_percent, "a rate in percent needs bare = true"),
        (!connections.0.iter().all(|count| (1..=10_000).contains(count)), "connections: choose 1 to 10000"),
        (*carts == Some(0) || *times == 0 || *trials == 0, "carts, times and trials are at least 1"),
    ])?;
    if let Some(Text(text)) = clients.staleness.as_ref().filter(|_| clients.staleness().is_none()) {
        return Err(format!("staleness = {text:?}: choose a time such as \"500ms\", or \"any\""));
    }
    Ok(())
}

fn check_fault(fault: &FaultSpec, nodes: u8) -> Result<(), String> {
    let FaultSpec { kill, stop, pause, isolate, cut, to, slow, slow_disk, join, leave, lose_disk, random, .. } = fault;
    let on_nodes = [kill, stop, pause, isolate, cut, slow, slow_disk, leave, lose_disk];
    let kinds = on_nodes.iter().filter(|nodes| nodes.is_some()).count();
    let kinds = kinds + usize::from(join.is_some()) + usize::from(*random);
    let has_odd_delay = (slow.is_some() || slow_disk.is_some()) != fault.delay.is_some();
    let lacks_cut = cut.is_none() && (to.is_some() || fault.one_way);
    let has_range = fault.delay.is_some_and(|delay| delay.min != delay.max);
    reject_if(&[
        (kinds != 1, "give one of kill, stop, pause, isolate, cut, slow, slow_disk, join, leave, lose_disk and random"),
        (has_odd_delay, "slow and slow_disk need a delay, and nothing else does: slow = \"n2\", delay = \"50ms\""),
        (slow_disk.is_some() && has_range, "slow_disk needs one delay, not a range"),
        (lacks_cut, "to and one_way belong to cut: cut = \"n1\", to = \"n2\""),
        (matches!(to, Some(NodeSelector::Any(_))), "to = ..: give the names of nodes"),
    ])?;
    if let Some(share) = fault.share.filter(|share| !(0.0..=100.0).contains(share)) {
        return Err(format!("share = {share}: choose 0 to 100 percent of all messages"));
    }
    match on_nodes.into_iter().flatten().next() {
        Some(NodeSelector::Any(count)) if usize::from(nodes) < *count => {
            Err(format!("{count} nodes: the cluster has only {nodes}"))
        }
        _ => Ok(()),
    }
}

fn check_assertion(must: &Assertion, clients: &[&str]) -> Result<(), String> {
    reject_if(&[
        (must.at_most.is_none() && must.at_least.is_none(), "give at_most or at_least"),
        (must.measure.is_some() == must.metric.is_some(), "give one of measure and metric"),
        (must.metric.is_some() && !must.growth, "a metric needs growth = true"),
        (must.growth && must.relative_to.is_some(), "growth = true: leave out relative_to"),
    ])
    .map_err(|what| format!("{:?}: {what}", must.description))?;
    check_filter(&must.filter, clients)
}

fn check_plot(plot: &Plot, clients: &[&str]) -> Result<(), String> {
    let needs_x = plot.kind == PlotKind::Line;
    let has_time = plot.kind == PlotKind::Timeline;
    reject_if(&[
        (needs_x != plot.x.is_some(), "x is for kind = \"line\", and only for that"),
        (needs_x && plot.measure.is_none(), "a line needs a measure"),
        (plot.metric.is_some() && !has_time, "a metric is drawn over time: kind = \"timeline\""),
        (plot.kind == PlotKind::Box && plot.by.is_none(), "by says what each box stands for"),
    ])
    .map_err(|what| format!("{:?}: {what}", plot.title))?;
    check_filter(&plot.filter, clients)
}

fn check_filter(filter: &Filter, clients: &[&str]) -> Result<(), String> {
    let wanted = filter.get(&Dimension::Clients).map_or(&[][..], |names| &names.0[..]);
    let Some(Text(name)) = wanted.iter().find(|Text(name)| !clients.contains(&&**name)) else { return Ok(()) };
    let meant = nearest(name, clients.iter().copied()).unwrap_or_default();
    Err(format!("clients = {name:?}: did you mean {meant:?}?"))
}
