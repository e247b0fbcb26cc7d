//! The hard limits of a shard, which every request of a client or a peer passes at the shard's entrance.
//!
//! Windows do not make them redundant. Peers have no window on this shard, and a load or a scan on a hung disk outlives
//! its request.

use sloop_wire::message::{Refusal, Request};
use sloop_wire::types::Key;

use crate::limits::{MAX_PENDING_REQUESTS, MAX_PENDING_WRITE_BYTES, MAX_SCANS_IN_FLIGHT};
use crate::peer::PeerRequest;
use crate::state::ShardState;

/// Checks that there is room for a client's request.
#[inline]
pub(crate) fn check_request(state: &ShardState, request: &Request) -> Result<(), Refusal> {
    let is_listing = matches!(request, Request::ListKeys(_));
    if is_listing && state.listings >= MAX_SCANS_IN_FLIGHT {
        return Err(Refusal::Listings);
    }
    // Puts that wait for a lock may come from all nodes and stay for a minute, so they must leave room for the rest.
    if request.may_wait() && state.coordinated_requests >= MAX_PENDING_REQUESTS / 2 {
        return Err(Refusal::Pending);
    }
    // Linearizable writes that wait for a majority must leave room for ordinary ones, which need none.
    let is_linearizable = request.key().is_some_and(Key::is_linearizable);
    let pending_bytes = if is_linearizable { state.pending_proposal_bytes } else { state.pending_write_bytes };
    // The copy of a key may exceed the limit by itself, and then runs alone.
    if pending_bytes > 0 && request.value_bytes() > MAX_PENDING_WRITE_BYTES.saturating_sub(pending_bytes) {
        return Err(Refusal::Pending);
    }
    check(state, is_listing)
}

/// Checks that there is room for a peer's request.
#[inline]
pub(crate) fn check_peer_request(state: &ShardState, request: &PeerRequest) -> Result<(), Refusal> {
    match request {
        PeerRequest::Forward(request) => check_request(state, request),
        _ => check(state, matches!(request, PeerRequest::List(_) | PeerRequest::Pull(_))),
    }
}

#[inline]
fn check(state: &ShardState, needs_scan: bool) -> Result<(), Refusal> {
    if !state.has_capacity() {
        return Err(Refusal::Pending);
    }
    if needs_scan && state.store_reads.scans_in_flight() >= MAX_SCANS_IN_FLIGHT {
        return Err(Refusal::Listings);
    }
    Ok(())
}
