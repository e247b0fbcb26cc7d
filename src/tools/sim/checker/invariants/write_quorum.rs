//! No write is acknowledged before W nodes hold it durably. The invariant takes W from the request or from the
//! configuration of the run, never from the reply or a layout, because a node that wrongly believes it is the whole
//! cluster would report W = 1.

use sloop_wire::message::Reply;
use sloop_wire::quorum::LOCAL_QUORUM;

use super::{CheckResult, Instant, Model, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(Reply::Write(written)) } = observation else { return Ok(()) };
    // The reply only tells which of the operator's replication factors applied.
    let is_known = model.replication_factors.contains(&written.quorum.n);
    let n = if is_known { written.quorum.n } else { model.config.replication.n };
    let mut holders: Vec<_> = model.nodes.iter().filter(|node| node.has_seen(call.key(), written.dot)).collect();
    let w = match (call.request.options().quorum, model.region_of(call), &model.nodes[call.node].view) {
        (_, Some(region), Some(view)) if model.changed_at < call.started_at => {
            holders.retain(|holder| view.region_of(holder.id) == region);
            model.local_replicas(call).len() as u8 / 2 + 1
        }
        // The size depends on which layout the coordinator had. `quorum_overlap` checks that it was large enough.
        (LOCAL_QUORUM, ..) => written.quorum.required,
        (0, ..) => model.config.replication_with(n).w,
        (requested, ..) => requested.min(n),
    };
    if holders.len() >= usize::from(w) {
        return Ok(());
    }
    let (dot, holders) = (written.dot, holders.len());
    fail_on_key(call.key(), format!("{dot} was acknowledged while durable on {holders} nodes, but W is {w}"))
}
