//! Delivers hints: sends the whole set of a key to each target that can be reached. The budget of background work and a
//! limit on the hints in flight keep clients' requests fast.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use crate::background_work::BackgroundWork;
use crate::causality::VersionSet;
use crate::hints::table::HintDelivery;
use crate::io::{Mutation, Unreadable};
use crate::peer::{Merge, PeerRequest, PeerResponse, RpcError};
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, RpcPurpose};
use crate::throttle::copy_cost;

/// Sends hints to every target that can be reached.
pub(crate) fn deliver(state: &mut ShardState) {
    state.hints.tick(state.now.instant);
    for target in state.hints.targets() {
        deliver_to(state, target);
    }
}

fn deliver_to(state: &mut ShardState, target: NodeId) {
    let is_member = state.view.write_layouts().any(|layout| layout.contains(target));
    // Before the first view of the cluster the owners are unknown, and a hint for a former owner must go to the present
    // ones.
    let is_known = 0 < state.view.epoch;
    let is_allowed = state.throttle.allows(state.now.instant, BackgroundWork::Hints);
    if state.wal_failed || !is_known || !is_allowed || (is_member && !state.is_reachable(target)) {
        return;
    }
    for due in state.hints.next_batch(target, state.now.instant, state.keys.durable_lsn()) {
        let key = due.key.clone();
        state.load(LoadPurpose::Hint(due), key);
    }
}

/// The store has read the key of a hint.
pub(crate) fn on_loaded(state: &mut ShardState, due: HintDelivery, found: Result<Option<Arc<VersionSet>>, Unreadable>) {
    let partition = state.ring.partition(&due.key);
    match found {
        Err(_) => state.hints.on_failed(&due, state.now.instant),
        Ok(None) => on_delivered(state, &due),
        Ok(Some(set)) if state.view.is_write_replica(due.target, partition) => {
            let cost = copy_cost(due.key.as_bytes().len(), set.bytes());
            state.throttle.charge(state.now.instant, BackgroundWork::Hints, cost);
            let replaced = state.hints.replaced(&due.key);
            let request = PeerRequest::Merge(Merge { replaced, ..Merge::new(&due.key, &set, None) });
            state.send(due.target, partition, request, RpcPurpose::Hint(due));
        }
        Ok(Some(_)) if state.wal_failed => {}
        Ok(Some(_)) => redirect(state, &due),
    }
}

/// The target has responded to a hint, or will not respond.
pub(crate) fn on_response(state: &mut ShardState, due: &HintDelivery, response: &Result<PeerResponse, RpcError>) {
    if *response == Ok(PeerResponse::Stored) {
        on_delivered(state, due);
        deliver_to(state, due.target);
    } else {
        state.hints.on_failed(due, state.now.instant);
    }
}

/// The target no longer owns the key: hints for all present owners replace this one.
fn redirect(state: &mut ShardState, due: &HintDelivery) {
    let view = Arc::clone(&state.view);
    let counted = state.hints.is_counted(due.target, &due.key);
    let partition = state.ring.partition(&due.key);
    for owner in view.write_layouts().flat_map(|layout| layout.replicas(partition)).filter(|owner| *owner != view.me) {
        state.store_hint(owner, due.key.clone(), counted);
    }
    on_delivered(state, due);
}

/// Removes a hint. A core whose log has failed cannot do so durably: it delivers the hint again after its next start.
fn on_delivered(state: &mut ShardState, due: &HintDelivery) {
    if !state.wal_failed && state.hints.on_delivered(due) {
        state.stats.hints_delivered += 1;
        state.append_metadata(due.key.clone(), Mutation::HintDelivered { target: due.target });
    }
}
