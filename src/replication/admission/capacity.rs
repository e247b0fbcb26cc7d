//! The hard limits of a shard, which every request of a client or a peer passes once, at the shard's entrance.
//!
//! Windows do not make them redundant. Peers have no window on this shard, and a load or a scan on a hung disk outlives
//! its request.

use sloop_wire::message::{Refusal, Request};

use crate::limits::{MAX_PENDING_WRITE_BYTES, MAX_SCANS_IN_FLIGHT};
use crate::peer::PeerRequest;
use crate::state::ShardState;

/// Checks that there is room for a client's request.
#[inline]
pub(crate) fn check_request(state: &ShardState, request: &Request) -> Result<(), Refusal> {
    let is_listing = matches!(request, Request::ListKeys(_));
    if is_listing && state.listings >= MAX_SCANS_IN_FLIGHT {
        return Err(Refusal::Listings);
    }
    check(state, request.value_bytes(), is_listing)
}

/// Checks that there is room for a peer's request.
#[inline]
pub(crate) fn check_peer_request(state: &ShardState, request: &PeerRequest) -> Result<(), Refusal> {
    match request {
        PeerRequest::Forward(request) => check_request(state, request),
        _ => check(state, 0, matches!(request, PeerRequest::List(_) | PeerRequest::Pull(_))),
    }
}

#[inline]
fn check(state: &ShardState, value_bytes: usize, needs_scan: bool) -> Result<(), Refusal> {
    let value_fits = value_bytes == 0 || state.pending_write_bytes + value_bytes <= MAX_PENDING_WRITE_BYTES;
    if !state.has_capacity() || !value_fits {
        return Err(Refusal::Pending);
    }
    if needs_scan && state.store_reads.scans_in_flight() >= MAX_SCANS_IN_FLIGHT {
        return Err(Refusal::Listings);
    }
    Ok(())
}
