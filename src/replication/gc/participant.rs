//! The participant's side of a garbage collection round. The leader participates too.
//!
//! A replica reads each key once, for `Agree`, and watches it from before that read. A key that has not been written
//! since is still as it was read, so the later steps need no read.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use super::GarbageCollector;
use super::clock::{expiry_delay, millis, retry_delay};
use super::expired::{drop_values_of, overwrite};
use super::floors::Settlement;
use crate::causality::{AcceptorRecord, Floor, Register, VersionSet};
use crate::ids::Lsn;
use crate::io::{LoadMode, LoadResult};
use crate::limits::{HIDE_TIMEOUT, MAX_CLOCK_SKEW, MAX_ROUND_LOADS, MIN_ROUND_LOADS, PURGED_HIDE_TIME};
use crate::merkle::{LeafDelta, MerkleTrees, key_digest};
use crate::peer::{GcRequest, GcStep, PeerResponse, Rejection};
use crate::state::ShardState;
use crate::state::continuations::{InFlight, LoadPurpose, ReplyTo};
use crate::state::pending_responses::PendingResponse;

/// This shard's state in the latest round of a partition.
#[derive(Debug, Default)]
pub(super) struct Participant {
    pub(super) round: u32,
    /// The keys of the round, in the leader's order.
    pub(super) keys: Vec<Candidate>,
    /// When to discard `keys` if the round has not finished, for example because its leader has crashed.
    expires_at: Instant,
    drain_barrier: Option<DrainBarrier>,
    pending: Option<PendingAgree>,
    /// The last WAL record with which this round has dropped the fields of a key.
    fields_dropped_at: Option<Lsn>,
    settlement: Option<Settlement>,
}

/// A key that the leader wants to collect.
#[derive(Debug)]
pub(super) struct Candidate {
    key: Key,
    digest: u64,
    /// The effect of removing the key, once this shard has agreed to that.
    removal: Option<LeafDelta>,
    /// What is left of a key with markers once its fields are dropped, and the effect of that.
    without_fields: Option<(Arc<VersionSet>, LeafDelta)>,
}

/// The work that was in flight when the leader first asked this shard to drain.
#[derive(Debug)]
struct DrainBarrier {
    in_flight: BTreeSet<InFlight>,
    last_lsn: Lsn,
}

/// An `Agree` step that is reading its keys.
#[derive(Debug, Default)]
struct PendingAgree {
    /// Where to send the response, or `None` if this shard is the leader.
    reply_to: Option<ReplyTo>,
    next_index: usize,
    loads_in_flight: usize,
    /// Has the floor for the linearizable keys that this shard has agreed to collect.
    acceptor: AcceptorRecord,
    /// The response waits until this WAL record is durable.
    last_lsn: Lsn,
}

impl Candidate {
    /// Returns the effect of removing the key, if it is still as this shard has agreed to collect it.
    fn removal_if_unchanged(&self, state: &ShardState) -> Option<LeafDelta> {
        if is_unchanged(state, &self.key) { self.removal } else { None }
    }
}

impl Participant {
    /// Discards the keys of a round that its leader has abandoned.
    pub(super) fn discard_abandoned_keys(&mut self, state: &mut ShardState) {
        if state.now.instant > self.expires_at && self.pending.is_none() {
            self.discard_keys(state);
        }
    }

    fn discard_keys(&mut self, state: &mut ShardState) {
        for candidate in std::mem::take(&mut self.keys) {
            state.fences.unwatch_key(&candidate.key);
        }
    }

    /// Undoes everything that the round has set up, except its fence.
    pub(super) fn release(&mut self, state: &mut ShardState, partition: Partition) {
        state.fences.stop_watching(partition);
        for candidate in &self.keys {
            state.fences.unhide(&candidate.key);
        }
        self.discard_keys(state);
        self.drain_barrier = None;
        self.fields_dropped_at = None;
        self.settlement = None;
        if let Some(PendingAgree { reply_to: Some(reply_to), .. }) = self.pending.take() {
            state.respond_if_pending(reply_to.requester, PeerResponse::Rejected(Rejection::Timeout));
        }
    }

    /// Executes a step and returns the response, or `None` if it is sent later. `latest` is the highest round
    /// number that this shard knows for the partition.
    fn on_request(
        &mut self,
        state: &mut ShardState,
        reply_to: Option<ReplyTo>,
        GcRequest { partition, round, step }: GcRequest,
        latest: u32,
        in_flight: &BTreeSet<InFlight>,
        trees: &MerkleTrees,
    ) -> Option<PeerResponse> {
        let is_current = round == latest && self.pending.is_none();
        let is_done = match step {
            GcStep::Agree(keys) if round > latest => {
                self.release(state, partition);
                self.round = round;
                self.expires_at = state.now.instant + HIDE_TIMEOUT;
                if state.wal_failed {
                    return Some(PeerResponse::Rejected(Rejection::WalFailed));
                }
                self.start_agree(state, reply_to, keys);
                return None;
            }
            GcStep::Drain if is_current => {
                let has_drained = self.drain(state, partition, in_flight, trees);
                if has_drained {
                    state.fences.on_drained(partition, round);
                }
                has_drained
            }
            GcStep::Fence if is_current => {
                let has_drained = state.fences.drained_round(partition) == round;
                if has_drained {
                    state.fences.fence(partition, round);
                }
                let was_quiet = state.fences.stop_watching(partition);
                let mut flags = vec![has_drained && (was_quiet || state.is_replica(partition))];
                flags.extend(self.keys.iter().map(|candidate| candidate.removal_if_unchanged(state).is_some()));
                return Some(PeerResponse::Gc(flags));
            }
            GcStep::Hide(agreed) if is_current && agreed.len() == self.keys.len() => {
                if state.wal_failed {
                    return Some(PeerResponse::Rejected(Rejection::WalFailed));
                }
                return Some(PeerResponse::Gc(self.hide(state, &agreed)));
            }
            GcStep::Purge(agreed) if is_current && agreed.len() == self.keys.len() => {
                if state.wal_failed {
                    return Some(PeerResponse::Rejected(Rejection::WalFailed));
                }
                let lsn = self.purge(state, &agreed);
                return respond_once_durable(state, reply_to, PeerResponse::Gc(vec![true]), lsn);
            }
            GcStep::Settle(key, actors) if is_current && self.settlement.is_none() => {
                if state.wal_failed {
                    return Some(PeerResponse::Rejected(Rejection::WalFailed));
                }
                return self.settlement.insert(Settlement::new(key, actors, reply_to)).start(state, partition, round);
            }
            GcStep::Close(agreed) if is_current => {
                self.settlement.take().map(|settlement| settlement.close(state, &agreed)).is_some()
            }
            _ => return Some(PeerResponse::Rejected(Rejection::StaleRound(latest))),
        };
        Some(PeerResponse::Gc(vec![is_done]))
    }

    /// Returns whether this shard has drained: all work that was in flight at the leader's first drain request has
    /// finished. A member that is not a replica must also hold no data of the partition.
    fn drain(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        in_flight: &BTreeSet<InFlight>,
        trees: &MerkleTrees,
    ) -> bool {
        let is_replica = state.is_replica(partition);
        if !is_replica && !state.fences.is_quiet(partition) {
            // A write to the partition has arrived since the last drain request, so the drain starts over.
            self.drain_barrier = None;
        }
        let barrier = self
            .drain_barrier
            .get_or_insert_with(|| DrainBarrier { in_flight: in_flight.clone(), last_lsn: state.keys.last_lsn() });
        let has_passed = barrier.in_flight.is_disjoint(in_flight) && state.is_durable(barrier.last_lsn);
        if is_replica {
            return has_passed;
        }
        state.fences.watch(partition);
        has_passed && in_flight.is_empty() && trees.summary(partition).keys == 0
    }

    fn start_agree(&mut self, state: &mut ShardState, reply_to: Option<ReplyTo>, keys: Vec<(Key, u64)>) {
        for (key, digest) in keys {
            // A load would not see a write that is not durable yet.
            if !state.keys.is_busy(state.ring, &key) {
                state.fences.watch_key(key.clone(), state.ring.partition(&key));
            }
            self.keys.push(Candidate { key, digest, removal: None, without_fields: None });
        }
        if let Some(reply_to) = reply_to {
            state.pending_responses.insert(reply_to, PendingResponse::Gc);
        }
        self.pending = Some(PendingAgree { reply_to, ..PendingAgree::default() });
    }

    /// Decides whether this shard agrees to collect the key at `index`.
    fn on_key_loaded(&mut self, state: &mut ShardState, index: usize, result: LoadResult, grace: Duration) {
        let Some(step) = &mut self.pending else { return };
        step.loads_in_flight -= 1;
        let Ok(Some(mut versions)) = result else { return };
        let Candidate { key, digest, removal, without_fields } = &mut self.keys[index];
        let is_leader = step.reply_to.is_none();
        if key_digest(key, &versions) != *digest
            || !is_collectable(state, key, &versions)
            || (is_leader && has_recent_write(state, key, &versions, grace))
        {
            return;
        }
        if key.is_linearizable() {
            let partition = state.ring.partition(key);
            let floor = versions.register().and_then(|register| floor_after(state, register, &versions, grace));
            let Some(floor) = floor.filter(|_| state.may_vote(partition)) else { return };
            step.acceptor = step.acceptor.join(AcceptorRecord { floor, ..step.acceptor });
            // No proposer may build on the value any more, however far behind its clock is.
            if versions.with_values().next().is_some() {
                (versions, step.last_lsn) = drop_values_of(state, key, &versions);
                state.fences.watch_key(key.clone(), partition);
            }
        }
        *removal = Some(LeafDelta::between(key, Some(&versions), None));
        if let Some(rest) = versions.without_marked_fields() {
            let leaf_delta = LeafDelta::between(key, Some(&versions), Some(&rest));
            *without_fields = Some((Arc::new(rest), leaf_delta));
        }
    }

    /// Starts the next loads of a pending `Agree`, and finishes the step after its last key. Returns the response only
    /// if this shard is the leader. `total_loads` counts the loads of all rounds.
    fn advance(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        total_loads: &mut usize,
    ) -> Option<PeerResponse> {
        let step = self.pending.as_mut()?;
        let other_loads = state.store_reads.loads_in_flight().saturating_sub(*total_loads);
        let available = MAX_ROUND_LOADS.max(other_loads).saturating_sub(*total_loads);
        let max_loads = MIN_ROUND_LOADS.max(step.loads_in_flight + available);
        while step.next_index < self.keys.len() && step.loads_in_flight < max_loads {
            let key = self.keys[step.next_index].key.clone();
            state.load(LoadPurpose::Agree(partition, self.round, step.next_index), key, LoadMode::Garbage);
            step.next_index += 1;
            step.loads_in_flight += 1;
            *total_loads += 1;
        }
        let mut step = self.pending.take_if(|step| step.loads_in_flight == 0)?;
        let response = if state.wal_failed {
            PeerResponse::Rejected(Rejection::WalFailed)
        } else {
            step.last_lsn = step.last_lsn.max(state.raise_acceptor(partition, step.acceptor));
            PeerResponse::Gc(self.keys.iter().map(|candidate| candidate.removal.is_some()).collect())
        };
        if step.reply_to.is_some_and(|reply_to| state.pending_responses.remove(reply_to.requester).is_none()) {
            // The request has timed out.
            return None;
        }
        respond_once_durable(state, step.reply_to, response, step.last_lsn)
    }

    /// Hides the agreed keys, and drops the fields of those with markers. Returns whether that is durable and, if there
    /// are such keys, which keys are still unchanged.
    fn hide(&mut self, state: &mut ShardState, agreed: &[bool]) -> Vec<bool> {
        for (candidate, _) in self.keys.iter_mut().zip(agreed).filter(|(_, agreed)| **agreed) {
            let Candidate { key, digest, removal, without_fields } = candidate;
            if let Some((rest, leaf_delta)) = without_fields.take() {
                let lsn = self.fields_dropped_at.get_or_insert_default();
                if is_unchanged(state, key) {
                    *lsn = overwrite(state, key, &rest, leaf_delta);
                    state.fences.watch_key(key.clone(), state.ring.partition(key));
                    *digest = key_digest(key, &rest);
                    *removal = Some(LeafDelta::between(key, Some(&rest), None));
                } else {
                    *removal = None;
                }
            }
            state.fences.hide(key.clone(), *digest, state.now.instant + HIDE_TIMEOUT);
        }
        let Some(lsn) = self.fields_dropped_at else { return vec![true] };
        let unchanged = self.keys.iter().map(|candidate| candidate.removal_if_unchanged(state).is_some());
        std::iter::once(state.is_durable(lsn)).chain(unchanged).collect()
    }

    /// Removes the agreed keys that have not changed, and returns the LSN that makes this durable.
    fn purge(&mut self, state: &mut ShardState, agreed: &[bool]) -> Lsn {
        let mut lsn = Lsn::default();
        for (candidate, _) in self.keys.iter().zip(agreed).filter(|(_, agreed)| **agreed) {
            let Some(leaf_delta) = candidate.removal_if_unchanged(state) else { continue };
            let Candidate { key, digest, .. } = candidate;
            if key.is_linearizable() {
                state.ballots.on_register_removed();
            }
            lsn = state.append_drop(key.clone(), leaf_delta);
            state.stats.tombstones_purged += 1;
            // Reads in flight may still find the key.
            state.fences.hide(key.clone(), *digest, state.now.instant + PURGED_HIDE_TIME);
        }
        self.discard_keys(state);
        lsn
    }
}

impl GarbageCollector {
    /// Executes a step of a round. `reply_to` is `None` if this shard is the leader. For `Drain`, `in_flight` must list
    /// all work that holds versions of the partition.
    pub(crate) fn on_request(
        &mut self,
        state: &mut ShardState,
        reply_to: Option<ReplyTo>,
        request: GcRequest,
        in_flight: &BTreeSet<InFlight>,
        trees: &MerkleTrees,
    ) {
        let GcRequest { partition, round, .. } = request;
        let latest = self.latest_round(state, partition);
        let participant = self.participants.entry(partition).or_default();
        let mut response = participant.on_request(state, reply_to, request, latest, in_flight, trees);
        if response.is_none() && participant.round == round {
            response = participant.advance(state, partition, &mut self.disk_reads_in_flight);
        }
        match (response, reply_to) {
            (Some(response), Some(reply_to)) => state.respond(reply_to.requester, response),
            (Some(response), None) => self.on_round_response(state, partition, round, state.view.me, Ok(response)),
            (None, _) => {}
        }
    }

    /// Passes the result of a load to its `Settle` step, unless a later round has started.
    pub(crate) fn on_swept_key_loaded(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        round: u32,
        result: LoadResult,
    ) {
        let participant = self.participants.get_mut(&partition).filter(|participant| participant.round == round);
        if let Some(settlement) = participant.and_then(|participant| participant.settlement.as_mut())
            && let Some(response) = settlement.on_loaded(state, result.ok().flatten().as_deref())
        {
            self.on_round_response(state, partition, round, state.view.me, Ok(response));
        }
    }

    /// Passes the result of a load to its `Agree` step, unless a later round has started.
    pub(crate) fn on_key_loaded(
        &mut self,
        state: &mut ShardState,
        (partition, round, index): (Partition, u32, usize),
        result: LoadResult,
    ) {
        self.disk_reads_in_flight -= 1;
        let participant = self.participants.get_mut(&partition);
        let Some(participant) = participant.filter(|participant| participant.round == round) else { return };
        participant.on_key_loaded(state, index, result, self.grace);
        if let Some(response) = participant.advance(state, partition, &mut self.disk_reads_in_flight) {
            self.on_round_response(state, partition, round, state.view.me, Ok(response));
        }
    }
}

/// Sends a response to a remote leader once `lsn` is durable. If this shard is the leader, returns the response
/// instead; its drain then waits until its floor is durable.
fn respond_once_durable(
    state: &mut ShardState,
    reply_to: Option<ReplyTo>,
    response: PeerResponse,
    lsn: Lsn,
) -> Option<PeerResponse> {
    let Some(reply_to) = reply_to else { return Some(response) };
    state.respond_once_durable(reply_to, response, lsn);
    None
}

/// Whether the key has not been written since the round began, and has no write or hint pending.
fn is_unchanged(state: &ShardState, key: &Key) -> bool {
    state.fences.is_key_unchanged(key) && !state.keys.is_busy(state.ring, key) && !state.hints.has_hint(key)
}

/// Whether the key is deleted or expired by this replica's own clock, and `versions` are still its newest.
fn is_collectable(state: &ShardState, key: &Key, versions: &VersionSet) -> bool {
    versions.expires_at().is_some_and(|expires_at| expires_at <= state.cluster_time())
        && state.is_replica(state.ring.partition(key))
        && !state.wal_failed
        && is_unchanged(state, key)
}

/// Whether the key has a tombstone within its grace period, or an ordinary value whose write may still be retried. A
/// key with values is queued by their expiry time, which says nothing about when they or their siblings were written.
fn has_recent_write(state: &ShardState, key: &Key, versions: &VersionSet, grace: Duration) -> bool {
    let now = state.cluster_time();
    let recent = |age: Duration| now.offset_by(1 - millis(age))..now.offset_by(millis(MAX_CLOCK_SKEW));
    versions.as_slice().iter().any(|version| {
        if version.is_tombstone() {
            recent(grace).contains(&version.written_at)
        } else {
            !key.is_linearizable() && recent(retry_delay(grace)).contains(&version.written_at)
        }
    })
}

/// Returns the floor that replaces a deleted or expired register, or `None` if it is too early to remove it. The
/// floor rejects operations up to its number on every absent key, so that number has to be well in the past.
fn floor_after(state: &ShardState, register: &Register, versions: &VersionSet, grace: Duration) -> Option<Floor> {
    let steady_for = state.now.instant.since(state.view.clock.steady_since);
    if register.results.iter().any(|result| result.is_pinned(state.cluster_time(), steady_for)) {
        return None;
    }
    let mut floor = register.floor();
    // An expiry takes a revision, as its tombstone would have.
    let expires = versions.as_slice().iter().any(|version| version.expires_at().is_some());
    floor.revision = floor.revision.saturating_add(expires.into());
    let is_old = floor.operation / 1_000 <= state.cluster_time().offset_by(-millis(expiry_delay(grace))).0;
    is_old.then_some(floor)
}
