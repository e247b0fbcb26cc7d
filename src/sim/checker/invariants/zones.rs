//! A write survives the loss of a zone: with a W of 2 or more, it is acknowledged from a single zone only if no replica
//! in another zone is healthy. For a local quorum, only the zones of its region count. No reply reports more zones than
//! hold the write.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_protocol::limits::SILENT_ZONE_TIMEOUT;
use sloop_wire::message::Reply;

use super::availability::{MIN_TIMEOUT, quiet_period};
use super::{CheckResult, Instant, Model, NodeModel, Observation, fail_on_key};

/// A write that took this long may have given up on a healthy replica behind a slow link.
const MAX_DURATION: Duration = SILENT_ZONE_TIMEOUT.saturating_sub(Duration::from_millis(100));

pub(super) fn observe(model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    let Some(view) = &model.nodes[call.node].view else { return Ok(()) };
    // During a change, nodes may disagree about the zones.
    if view.epoch == 0 || model.is_changing() || model.changed_at + quiet_period(model) >= call.started_at {
        return Ok(());
    }
    let (key, dot) = (call.key(), written.dot);
    let is_healthy = |node: &NodeModel| node.is_healthy_since(call.started_at, quiet_period(model));
    let holders: Vec<&NodeModel> = model.nodes.iter().filter(|node| node.has_seen(key, dot)).collect();
    if !is_healthy(&model.nodes[call.node]) || !holders.iter().copied().all(is_healthy) {
        return Ok(());
    }
    let zones: BTreeSet<&str> = holders.iter().map(|node| view.zone_of(node.id)).collect();
    if usize::from(written.quorum.zones) > zones.len() {
        return fail_on_key(
            key,
            format!("{dot} is in {zones:?}, but its reply reports {} zones", written.quorum.zones),
        );
    }
    let had_time = call.request.timeout() >= MIN_TIMEOUT && now.since(call.started_at) < MAX_DURATION;
    if zones.len() > 1 || written.quorum.required < 2 || !had_time {
        return Ok(());
    }
    let is_local = |id: &_| call.region.as_ref().is_none_or(|region| view.region_of(*id) == region);
    if call.is_local() && model.nodes[call.node].region().is_none() {
        return Ok(());
    }
    let replicas = view.layout.replicas(model.ring.partition(key)).filter(is_local);
    let mut others = replicas.filter(|id| !zones.contains(view.zone_of(*id))).filter_map(|id| model.index_of(id));
    match others.find(|index| is_healthy(&model.nodes[*index])) {
        Some(index) => fail_on_key(key, format!("losing {zones:?} would lose {dot}, although n{index} is healthy")),
        None => Ok(()),
    }
}
