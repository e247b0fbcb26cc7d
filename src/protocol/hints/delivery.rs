//! Delivers hints: sends the whole set of a key to each target that can be reached. The budget of background work and a
//! limit on the hints in flight keep clients' requests fast.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use super::background_work::BackgroundWork;
use super::causality::VersionSet;
use super::core::Core;
use super::core::hints::DueHint;
use super::core::waiters::{About, Load};
use super::io::{Change, Unreadable};
use super::peer::{Merge, NoResponse, PeerRequest, PeerResponse};
use super::throttle::copy_cost;

/// Sends hints to every target that can be reached.
pub(crate) fn deliver(core: &mut Core) {
    core.hints.tick(core.now.instant);
    for target in core.hints.targets() {
        deliver_to(core, target);
    }
}

fn deliver_to(core: &mut Core, target: NodeId) {
    let is_member = core.view.write_layouts().any(|layout| layout.contains(target));
    // Before the first view of the cluster the owners are unknown, and a hint for a former owner must go to the present
    // ones.
    let is_known = 0 < core.view.epoch;
    let is_allowed = core.budget.allows(core.now.instant, BackgroundWork::Hints);
    if core.stopped || !is_known || !is_allowed || (is_member && !core.is_reachable(target)) {
        return;
    }
    for due in core.hints.next_due(target, core.now.instant, core.keys.durable()) {
        let key = due.key.clone();
        core.load(Load::Hint(due), key);
    }
}

/// The store has read the key of a hint.
pub(crate) fn on_loaded(core: &mut Core, due: DueHint, found: Result<Option<Arc<VersionSet>>, Unreadable>) {
    let partition = core.ring.partition(&due.key);
    match found {
        Err(_) => core.hints.on_failed(&due, core.now.instant),
        Ok(None) => on_delivered(core, &due),
        Ok(Some(set)) if core.view.is_write_replica(due.target, partition) => {
            let cost = copy_cost(due.key.as_bytes().len(), set.bytes());
            core.budget.charge(core.now.instant, BackgroundWork::Hints, cost);
            let replaced = core.hints.replaced(&due.key);
            let request = PeerRequest::Merge(Merge { replaced, ..Merge::new(&due.key, &set, None) });
            core.request(due.target, partition, request, About::Hint(due));
        }
        Ok(Some(_)) if core.stopped => {}
        Ok(Some(_)) => pass_on(core, &due),
    }
}

/// The target has responded to a hint, or will not respond.
pub(crate) fn on_response(core: &mut Core, due: &DueHint, response: &Result<PeerResponse, NoResponse>) {
    if *response == Ok(PeerResponse::Stored) {
        on_delivered(core, due);
        deliver_to(core, due.target);
    } else {
        core.hints.on_failed(due, core.now.instant);
    }
}

/// The target no longer owns the key: hints for all present owners replace this one.
fn pass_on(core: &mut Core, due: &DueHint) {
    let view = Arc::clone(&core.view);
    let counted = core.hints.is_counted(due.target, &due.key);
    let partition = core.ring.partition(&due.key);
    for owner in view.write_layouts().flat_map(|layout| layout.replicas(partition)).filter(|owner| *owner != view.me) {
        core.store_hint(owner, due.key.clone(), counted);
    }
    on_delivered(core, due);
}

/// Removes a hint. A core whose log has failed cannot do so durably: it delivers the hint again after its next start.
fn on_delivered(core: &mut Core, due: &DueHint) {
    if !core.stopped && core.hints.on_delivered(due) {
        core.stats.hints_delivered += 1;
        core.append_beside(due.key.clone(), Change::Delivered { target: due.target });
    }
}
