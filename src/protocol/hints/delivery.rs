//! Hint replay: sends all versions of each hinted key to its target once that is reachable. The background throttle and
//! a window of hints in flight protect the latency of clients.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use crate::background_work::BackgroundWork;

use crate::hints::table::HintDelivery;
use crate::io::{LoadResult, Mutation};
use crate::peer::{Merge, PeerRequest, PeerResponse, PeerResult};
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, RpcPurpose};
use crate::throttle::copy_cost;

/// Sends hints to all reachable targets.
pub(crate) fn deliver(state: &mut ShardState) {
    state.hints.tick(state.now.instant);
    for target in state.hints.targets() {
        deliver_to(state, target);
    }
}

fn deliver_to(state: &mut ShardState, target: NodeId) {
    let is_member = state.view.write_layouts().any(|layout| layout.contains(target));
    // A hint for a former replica must be redirected to the current ones, which are unknown before the first view.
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

/// Sends a hint whose key the store has loaded.
pub(crate) fn on_loaded(state: &mut ShardState, due: HintDelivery, found: LoadResult) {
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

/// Handles the target's response to a hint, or the failure of the RPC.
pub(crate) fn on_response(state: &mut ShardState, due: &HintDelivery, response: &PeerResult) {
    if *response == Ok(PeerResponse::Stored) {
        on_delivered(state, due);
        deliver_to(state, due.target);
    } else {
        state.hints.on_failed(due, state.now.instant);
    }
}

/// Replaces a hint whose target is no longer a replica with hints for all current replicas.
fn redirect(state: &mut ShardState, due: &HintDelivery) {
    let view = Arc::clone(&state.view);
    let counted = state.hints.is_counted(due.target, &due.key);
    let partition = state.ring.partition(&due.key);
    for owner in view.write_layouts().flat_map(|layout| layout.replicas(partition)).filter(|owner| *owner != view.me) {
        state.store_hint(owner, due.key.clone(), counted);
    }
    on_delivered(state, due);
}

/// Removes a hint. After a WAL failure that cannot be made durable, so the hint is delivered again after a restart.
fn on_delivered(state: &mut ShardState, due: &HintDelivery) {
    if !state.wal_failed && state.hints.on_delivered(due) {
        state.stats.hints_delivered += 1;
        state.append_metadata(due.key.clone(), Mutation::HintDelivered { target: due.target });
    }
}
