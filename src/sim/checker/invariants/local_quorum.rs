//! A local write is acknowledged only once a majority of the key's replicas in its region, or fallbacks there, hold it
//! durably. In a region without a replica, it needs a majority of all replicas. Reads must ask as many.

use sloop_wire::message::Reply;

use super::{CheckResult, Instant, Model, NodeModel, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Replied { call, outcome: Ok(reply) } = observation else { return Ok(()) };
    let node = &model.nodes[call.node];
    // During a change, the quorum depends on the step. `quorum_read` then checks that it was large enough.
    if !call.is_local() || node.is_removed || model.is_changing() || model.changed_at >= call.started_at {
        return Ok(());
    }
    let Some((view, region)) = node.view.as_ref().zip(node.region()) else { return Ok(()) };
    let local_replicas = model.local_replicas(call).len();
    let majority = if local_replicas == 0 { view.layout.replica_count() } else { local_replicas } / 2 + 1;
    let count = match reply {
        Reply::Read(result) => result.quorum.required.into(),
        Reply::Keys(page) => page.quorum.required.into(),
        Reply::Write(written) => {
            let counts = |holder: &&NodeModel| local_replicas == 0 || view.region_of(holder.id) == region;
            model.nodes.iter().filter(counts).filter(|holder| holder.has_seen(call.key(), written.dot)).count()
        }
        Reply::Edit(_) | Reply::Group(_) | Reply::Siblings(_) => return Ok(()),
    };
    if count >= majority {
        return Ok(());
    }
    fail_on_key(call.request.key(), format!("a local quorum in {region} has {count} nodes, but needs {majority}"))
}
