//! The participant's side of a garbage collection round. The leader participates too.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use super::clock::millis;
use super::expired::drop_values_of;
use super::{GarbageCollector, registers};
use crate::causality::{AcceptorRecord, VersionSet};
use crate::ids::Lsn;
use crate::io::{Cached, LoadMode, Mutation, Unreadable};
use crate::limits::{HIDE_TIMEOUT, MAX_CLOCK_SKEW, MAX_ROUND_LOADS, MIN_ROUND_LOADS, PURGED_HIDE_TIME};
use crate::merkle::{LeafDelta, MerkleTrees, key_digest};
use crate::peer::{GcRequest, GcStep, PeerResponse, Rejection};
use crate::state::ShardState;
use crate::state::continuations::{InFlight, KeyTask, LoadPurpose, ReplyTo};
use crate::state::key_queues::KeyVersions;
use crate::state::pending_responses::PendingResponse;

/// This shard's state in the latest round of a partition.
#[derive(Debug, Default)]
pub(super) struct Participant {
    pub(super) round: u32,
    /// The keys of the round, with their digests.
    pub(super) keys: Vec<(Key, u64)>,
    /// When to discard `keys` if the round has not finished, for example because its leader has crashed.
    expires_at: Instant,
    drain_barrier: Option<DrainBarrier>,
    pending: Option<PendingStep>,
}

/// The work that was in flight when the leader first asked this shard to drain.
#[derive(Debug)]
struct DrainBarrier {
    in_flight: BTreeSet<InFlight>,
    last_lsn: Lsn,
}

/// An `Agree` or `Purge` step in progress. Both have to read each key before they can respond.
#[derive(Debug)]
struct PendingStep {
    /// Where to send the response, or `None` if this shard is the leader.
    reply_to: Option<ReplyTo>,
    is_purge: bool,
    /// For each key: in `Agree`, whether this shard agrees to collect it, and in `Purge`, whether to delete it.
    flags: Vec<bool>,
    next_index: usize,
    loads_in_flight: usize,
    /// Has the floor for the linearizable keys that this shard has agreed to collect.
    acceptor: AcceptorRecord,
    /// The response waits until this WAL record is durable.
    last_lsn: Lsn,
}

/// The result of a load that a pending step is waiting for.
#[derive(Debug)]
pub(crate) enum StepInput<'a> {
    /// The durable versions of the key at this index, for `Agree`.
    Loaded(usize, Result<KeyVersions, Unreadable>),
    /// The current versions of a key to purge. Purging sets them to `None`.
    Purge { key: &'a Key, digest: u64, current: &'a mut KeyVersions },
    /// A key to purge could not be read.
    ReadFailed,
}

impl Participant {
    /// Discards the keys of a round that its leader has abandoned.
    pub(super) fn discard_abandoned_keys(&mut self, now: Instant) {
        if now > self.expires_at && self.pending.is_none() {
            self.keys = Vec::new();
        }
    }

    /// Undoes everything that the round has set up, except its fence.
    pub(super) fn release(&mut self, state: &mut ShardState, partition: Partition) {
        state.fences.stop_watching(partition);
        for (key, _) in std::mem::take(&mut self.keys) {
            state.fences.unhide(&key);
        }
        self.drain_barrier = None;
        if let Some(PendingStep { reply_to: Some(reply_to), .. }) = self.pending.take() {
            state.respond_if_pending(reply_to.requester, PeerResponse::Rejected(Rejection::Timeout));
        }
    }

    /// Executes a step and returns the response, or `None` if the step is pending. `latest` is the highest round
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
                self.keys = keys;
                self.expires_at = state.now.instant + HIDE_TIMEOUT;
                if state.wal_failed {
                    return Some(PeerResponse::Rejected(Rejection::WalFailed));
                }
                self.pending = Some(PendingStep::start(state, reply_to, false, vec![false; self.keys.len()]));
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
                has_drained && (was_quiet || state.is_replica(partition))
            }
            GcStep::Hide(agreed) if is_current && agreed.len() == self.keys.len() => {
                for ((key, digest), _) in self.keys.iter().zip(agreed).filter(|(_, agreed)| *agreed) {
                    state.fences.hide(key.clone(), *digest, state.now.instant + HIDE_TIMEOUT);
                }
                true
            }
            GcStep::Purge(agreed) if is_current && agreed.len() == self.keys.len() => {
                self.pending = Some(PendingStep::start(state, reply_to, true, agreed));
                return None;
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

    fn on_input(&mut self, state: &mut ShardState, input: StepInput, grace: Duration) {
        let Some(step) = &mut self.pending else { return };
        step.loads_in_flight -= 1;
        match input {
            StepInput::Loaded(index, Ok(Some(versions))) => {
                let (key, digest) = &self.keys[index];
                let is_leader = step.reply_to.is_none();
                let mut agrees = key_digest(key, &versions) == *digest
                    && is_collectable(state, key, &versions)
                    && !(is_leader && has_recent_tombstone(state, &versions, grace));
                if agrees && key.is_linearizable() {
                    let floor = registers::agree(state, key, &versions, is_leader, grace);
                    agrees = floor.is_some();
                    if agrees && !state.wal_failed && versions.with_values().next().is_some() {
                        step.last_lsn = drop_values_of(state, key, &versions).1;
                    }
                    step.acceptor =
                        step.acceptor.join(AcceptorRecord { floor: floor.unwrap_or_default(), ..step.acceptor });
                }
                step.flags[index] = agrees;
            }
            StepInput::Purge { key, digest, current } => step.purge_if_unchanged(state, key, digest, current),
            StepInput::Loaded(..) | StepInput::ReadFailed => {}
        }
    }

    /// Starts the next loads of the pending step, and finishes the step after its last key. Returns the response only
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
            let index = step.next_index;
            let (key, digest) = &self.keys[index];
            step.next_index += 1;
            if !step.is_purge {
                state.load(LoadPurpose::Agree(partition, self.round, index), key.clone(), LoadMode::Head);
            } else if !step.flags[index] {
                continue;
            } else if let Cached::Hit(mut current) = state.newest(key, Cached::Miss) {
                step.purge_if_unchanged(state, key, *digest, &mut current);
                continue;
            } else {
                state.enqueue(key, KeyTask::Purge(self.round, *digest));
            }
            step.loads_in_flight += 1;
            *total_loads += 1;
        }
        let step = self.pending.take_if(|step| step.loads_in_flight == 0)?;
        if step.is_purge {
            // The keys stay hidden for a while, because reads in flight may still find them.
            self.keys = Vec::new();
        }
        step.finish(state, partition)
    }
}

impl PendingStep {
    fn start(state: &mut ShardState, reply_to: Option<ReplyTo>, is_purge: bool, flags: Vec<bool>) -> PendingStep {
        if let Some(reply_to) = reply_to {
            state.pending_responses.insert(reply_to, PendingResponse::Gc);
        }
        let acceptor = AcceptorRecord::default();
        PendingStep { reply_to, is_purge, flags, next_index: 0, loads_in_flight: 0, acceptor, last_lsn: Lsn::default() }
    }

    /// Sends the response to a remote leader, unless its request has timed out. If this shard is the leader, returns
    /// the response instead; its drain then waits until its floor is durable.
    fn finish(mut self, state: &mut ShardState, partition: Partition) -> Option<PeerResponse> {
        let response = if state.wal_failed {
            PeerResponse::Rejected(Rejection::WalFailed)
        } else if self.is_purge {
            PeerResponse::Gc(vec![true])
        } else {
            self.last_lsn = self.last_lsn.max(state.raise_acceptor(partition, self.acceptor));
            PeerResponse::Gc(self.flags)
        };
        let Some(reply_to) = self.reply_to else { return Some(response) };
        if state.pending_responses.remove(reply_to.requester).is_some() {
            state.respond_once_durable(reply_to, response, self.last_lsn);
        }
        None
    }

    fn purge_if_unchanged(&mut self, state: &mut ShardState, key: &Key, digest: u64, current: &mut KeyVersions) {
        if state.wal_failed || state.hints.has_hint(key) {
            return;
        }
        let Some(versions) = current.take_if(|versions| key_digest(key, versions) == digest) else { return };
        let mutation = Mutation::Remove { leaf_delta: LeafDelta::between(key, Some(&versions), None) };
        self.last_lsn = state.append_versions(key.clone(), None, mutation);
        state.throttle.charge_collected_key(state.now.instant);
        state.stats.tombstones_purged += 1;
        state.fences.hide(key.clone(), digest, state.now.instant + PURGED_HIDE_TIME);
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

    /// Passes the result of a load to its step, unless a later round has started.
    pub(crate) fn on_step_input(&mut self, state: &mut ShardState, partition: Partition, round: u32, input: StepInput) {
        self.disk_reads_in_flight -= 1;
        let participant = self.participants.get_mut(&partition);
        let Some(participant) = participant.filter(|participant| participant.round == round) else { return };
        participant.on_input(state, input, self.grace);
        if let Some(response) = participant.advance(state, partition, &mut self.disk_reads_in_flight) {
            self.on_round_response(state, partition, round, state.view.me, Ok(response));
        }
    }
}

/// Whether the key is deleted or expired by this replica's own clock, and has no write or hint pending.
fn is_collectable(state: &ShardState, key: &Key, versions: &VersionSet) -> bool {
    versions.expires_at().is_some_and(|expires_at| expires_at <= state.cluster_time())
        && state.is_replica(state.ring.partition(key))
        && !state.keys.is_busy(state.ring, key)
        && !state.hints.has_hint(key)
}

/// Whether the key has a tombstone that is still within its grace period. A key with values is queued by their expiry
/// time, so it can become due while a sibling tombstone is still recent.
fn has_recent_tombstone(state: &ShardState, versions: &VersionSet, grace: Duration) -> bool {
    let now = state.cluster_time();
    let recent = now.offset_by(1 - millis(grace))..now.offset_by(millis(MAX_CLOCK_SKEW));
    versions.as_slice().iter().any(|version| version.is_tombstone() && recent.contains(&version.written_at))
}
