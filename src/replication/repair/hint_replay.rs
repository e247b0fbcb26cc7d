//! Hint replay: sends all versions of each hinted key to the target node once it is reachable. The background throttle
//! and a limit on the bytes in flight protect client latency.

use std::sync::Arc;

use sloop_wire::types::NodeId;

use crate::hints::HintDelivery;
use crate::io::{LoadMode, LoadResult, Mutation};
use crate::limits::{BUSY_HINTS_IN_FLIGHT, LOCAL_HINTS_IN_FLIGHT};
use crate::peer::background_work::BackgroundWork;
use crate::peer::{Merge, PeerRequest, PeerResponse, PeerResult};
use crate::state::ShardState;
use crate::state::continuations::{LoadPurpose, RpcPurpose};
use crate::state::verdict::Verdict;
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
    let has_view = state.view.epoch > 0;
    let is_allowed = state.throttle.allows(state.now.instant, BackgroundWork::Hints);
    let is_unreachable = is_member
        && state.node_verdict(target) >= Verdict::Unreachable
        && !(state.is_leaving() && state.relay_for(target).is_some());
    if state.wal_failed || !has_view || !is_allowed || is_unreachable {
        return;
    }
    let window = state.throttle.concurrency(BackgroundWork::Hints, LOCAL_HINTS_IN_FLIGHT).max(BUSY_HINTS_IN_FLIGHT);
    let extra_bytes = state.throttle.bytes_in_flight(state.view.rtt(target));
    for hint in state.hints.next_batch(target, window, extra_bytes, state.now.instant, state.keys.durable_lsn()) {
        let key = hint.key.clone();
        state.load(LoadPurpose::Hint(hint), key, LoadMode::Complete);
    }
}

/// Sends a hint whose key the store has loaded.
pub(crate) fn on_loaded(state: &mut ShardState, hint: HintDelivery, result: LoadResult) {
    let partition = state.ring.partition(&hint.key);
    match result {
        Err(_) => state.hints.postpone(&hint, state.now.instant),
        Ok(None) => on_delivered(state, &hint),
        Ok(Some(versions)) if state.view.is_write_replica(hint.target, partition) => {
            let cost = copy_cost(hint.key.as_bytes().len(), versions.bytes());
            state.throttle.charge(state.now.instant, BackgroundWork::Hints, cost);
            state.hints.on_sent(hint.target, cost as usize);
            let replaced = state.hints.replaced(&hint.key);
            let request = PeerRequest::Merge(Merge { replaced, ..Merge::new(&hint.key, &versions, None) });
            state.send(hint.target, partition, request, RpcPurpose::Hint(hint));
        }
        Ok(Some(_)) if state.wal_failed => {}
        Ok(Some(_)) => redirect(state, &hint),
    }
}

/// Handles the target's response to a hint, or the failure of the RPC.
pub(crate) fn on_response(state: &mut ShardState, hint: &HintDelivery, response: &PeerResult) {
    if *response == Ok(PeerResponse::Stored) {
        on_delivered(state, hint);
        deliver_to(state, hint.target);
    } else if *response == Ok(PeerResponse::Wanted(false)) {
        state.hints.postpone(hint, state.now.instant);
    } else {
        state.hints.on_failed(hint, state.now.instant);
    }
}

/// Replaces a hint whose target is no longer a replica with hints for all current replicas.
fn redirect(state: &mut ShardState, hint: &HintDelivery) {
    let view = Arc::clone(&state.view);
    let counted = state.hints.is_counted(hint.target, &hint.key);
    let partition = state.ring.partition(&hint.key);
    for replica in
        view.write_layouts().flat_map(|layout| layout.replicas(partition)).filter(|replica| *replica != view.me)
    {
        state.store_hint(replica, hint.key.clone(), counted);
    }
    on_delivered(state, hint);
}

/// Removes a delivered hint. After a WAL failure the removal cannot be persisted, so the hint is delivered again after
/// a restart.
fn on_delivered(state: &mut ShardState, hint: &HintDelivery) {
    if !state.wal_failed && state.hints.on_delivered(hint) {
        state.stats.hints_delivered += 1;
        state.append_metadata(hint.key.clone(), Mutation::HintDelivered { target: hint.target });
    }
}
