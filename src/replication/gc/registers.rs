//! What garbage collection does differently for linearizable keys (docs/internals/garbage-collection.md).
//!
//! That all replicas hold a tombstone does not mean that it was chosen, because repair also spreads proposals that have
//! failed. Removing it would hide it from a ballot that has yet to choose it or something older. The leader therefore
//! collects only what it has itself proposed successfully, and first has its proposer rewrite everything else.
//!
//! An expired value needs no tombstone if no replica has promised a later ballot than its own. Each replica drops the
//! value before it agrees, so no proposer can build on it any more, however far behind its clock is.

use std::time::Duration;

use sloop_wire::types::Key;

use super::clock::{expiry_delay, millis};
use crate::causality::{Floor, VersionSet};
use crate::limits::MAX_ROUNDS_FOR_REWRITES;
use crate::state::ShardState;

/// Decides whether this replica agrees to collect a register that is deleted or has expired. If so, returns the floor
/// that it must store before it says so. It must also drop the value first.
pub(super) fn agree(
    state: &mut ShardState,
    key: &Key,
    versions: &VersionSet,
    is_leader: bool,
    grace: Duration,
) -> Option<Floor> {
    let register = versions.register()?;
    let partition = state.ring.partition(key);
    if !state.may_vote(partition) || (is_leader && state.ballots.has_round(key)) {
        return None;
    }
    let expires = versions.as_slice().iter().any(|version| version.expires_at().is_some());
    // An earlier round may have failed because of another replica's promise, which only a new proposal overcomes.
    let was_dropped = expires && versions.with_values().next().is_none();
    if is_leader && (was_dropped || state.ballots.current(partition) != Some(register.ballot)) {
        request_rewrite(state, key.clone());
        return None;
    }
    if expires && state.acceptor(partition).promise > register.ballot {
        return None;
    }
    // The floor rejects operations up to its number on every absent key, so that number has to be well in the past.
    let mut floor = register.floor();
    let is_old = floor.operation / 1_000 <= state.cluster_time().offset_by(-millis(expiry_delay(grace))).0;
    // The expiry takes a revision, as its tombstone would have.
    floor.revision = floor.revision.saturating_add(expires.into());
    is_old.then_some(floor)
}

/// Has this shard's proposer replace a register with a tombstone of its current ballot, if the register is deleted or
/// has expired. If the proposer is busy, a later sweep asks again.
fn request_rewrite(state: &mut ShardState, key: Key) {
    if state.ballots.keys_in_rounds.len() + state.ballots.rewrites.len() < MAX_ROUNDS_FOR_REWRITES {
        state.throttle.charge_collected_key(state.now.instant);
        state.ballots.request_rewrite(key);
    }
}
