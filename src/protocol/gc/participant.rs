//! What a member of the cluster does in a round. The leader is a member too.

use std::collections::BTreeSet;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use super::GarbageCollector;
use super::clock::millis;
use crate::causality::{Version, VersionSet};
use crate::event::FailureReason;
use crate::ids::Lsn;
use crate::io::{Cached, Mutation, Unreadable};
use crate::limits::{HIDE_TIMEOUT, MAX_CLOCK_SKEW, MAX_ROUND_LOADS, MIN_ROUND_LOADS, PURGED_HIDE_TIME};
use crate::merkle::{LeafDelta, MerkleTrees, key_digest};
use crate::peer::{GcRequest, GcStep, PeerResponse, Rejection};
use crate::state::ShardState;
use crate::state::continuations::{InFlight, KeyTask, LoadPurpose, ReplyTo};
use crate::state::key_queues::KeyVersions;
use crate::state::pending_responses::PendingResponse;

/// What a core has promised in the latest round of a partition that it knows of.
#[derive(Debug, Default)]
pub(super) struct KnownRound {
    pub(super) number: u32,
    /// What was in flight when the leader first asked this core to drain.
    drain_start: Option<DrainStart>,
    /// The keys with their digests.
    pub(super) keys: Vec<(Key, u64)>,
    /// The keys are forgotten after this time, since the leader may have died.
    expires_at: Instant,
    pending: Option<PendingStep>,
}

/// The request to take a step of a round.
#[derive(Clone, Copy, Debug)]
struct StepRequest {
    partition: Partition,
    round: u32,
    /// Whom to respond to; `None` if this core leads the round.
    reply_to: Option<ReplyTo>,
}

/// Everything that was in flight at one time.
#[derive(Debug)]
struct DrainStart {
    in_flight: BTreeSet<InFlight>,
    appended: Lsn,
}

/// A step for which the core has to look at each key before it can respond.
#[derive(Debug)]
struct PendingStep {
    request: StepRequest,
    kind: Kind,
    next: usize,
    in_flight: usize,
    /// The response waits until this append is durable.
    append: Lsn,
    /// One flag for each key. In `Agree`: whether this core holds the key with this digest. In `Forget`: whether to
    /// drop the key.
    flags: Vec<bool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Agree,
    Forget,
}

impl KnownRound {
    pub(super) fn forget_keys_after(&mut self, now: Instant) {
        if self.expires_at < now && self.pending.is_none() {
            self.keys.clear();
        }
    }
}

impl GarbageCollector {
    /// Takes a step of a round. `reply_to` is `None` if this core leads the round. `in_flight` lists everything that
    /// holds sets of the partition, if the step is to drain.
    pub(crate) fn take_part(
        &mut self,
        state: &mut ShardState,
        reply_to: Option<ReplyTo>,
        collect: GcRequest,
        in_flight: BTreeSet<InFlight>,
        trees: &MerkleTrees,
    ) {
        let GcRequest { partition, round, step } = collect;
        let request = StepRequest { partition, round, reply_to };
        let newest = self.latest_round(state, partition);
        let known_round = self.known_rounds.entry(partition).or_default();
        let is_next = match step {
            GcStep::Agree(_) => newest < round,
            _ => newest == round && known_round.pending.is_none(),
        };
        let is_listed = match &step {
            GcStep::Hide(flags) | GcStep::Purge(flags) => flags.len() == known_round.keys.len(),
            _ => true,
        };
        if !is_next || !is_listed {
            return self.respond_to_leader(state, request, PeerResponse::Rejected(Rejection::StaleRound(newest)));
        }
        let is_done = match step {
            GcStep::Agree(keys) => return self.begin_round(state, request, keys),
            GcStep::Drain => return self.drain(state, request, in_flight, trees),
            GcStep::Purge(flags) => return self.start_step(state, request, Kind::Forget, flags),
            GcStep::Fence => {
                let has_drained = state.fences.drained_round(partition) == round;
                if has_drained {
                    state.fences.fence(partition, round);
                }
                let was_quiet = state.fences.end_watch(partition);
                has_drained && (was_quiet || state.is_replica(partition))
            }
            GcStep::Hide(flags) => {
                let expires_at = state.now.instant + HIDE_TIMEOUT;
                for ((key, digest), _) in known_round.keys.iter().zip(flags).filter(|(_, is_one)| *is_one) {
                    state.fences.hide(key.clone(), *digest, expires_at);
                }
                true
            }
        };
        self.respond_to_leader(state, request, PeerResponse::Gc(vec![is_done]));
    }

    /// Sends the result of a step to the leader of the round.
    fn respond_to_leader(&mut self, state: &mut ShardState, request: StepRequest, response: PeerResponse) {
        match request.reply_to {
            Some(reply_to) => state.respond(reply_to.requester, response),
            None => self.on_round_response(state, request.partition, request.round, state.view.me, Ok(response)),
        }
    }

    fn begin_round(&mut self, state: &mut ShardState, request: StepRequest, keys: Vec<(Key, u64)>) {
        self.end_promises(state, request.partition);
        let flags = vec![false; keys.len()];
        let known_round = self.known_rounds.entry(request.partition).or_default();
        (known_round.number, known_round.keys) = (request.round, keys);
        known_round.expires_at = state.now.instant + HIDE_TIMEOUT;
        if state.wal_failed {
            return self.respond_to_leader(state, request, PeerResponse::Rejected(Rejection::WalFailed));
        }
        self.start_step(state, request, Kind::Agree, flags);
    }

    /// Ends all promises of the latest round of a partition, except for its fence.
    fn end_promises(&mut self, state: &mut ShardState, partition: Partition) {
        state.fences.end_watch(partition);
        let Some(known_round) = self.known_rounds.get_mut(&partition) else { return };
        known_round.keys.drain(..).for_each(|(key, _)| state.fences.unhide(&key));
        known_round.drain_start = None;
        if let Some(reply_to) = known_round.pending.take().and_then(|pending| pending.request.reply_to) {
            state.respond_if_pending(reply_to.requester, PeerResponse::Rejected(Rejection::Timeout));
        }
    }

    /// Ends all rounds, since the layout has changed.
    pub(crate) fn end_rounds(&mut self, state: &mut ShardState) {
        let led: Vec<Partition> = self.rounds.keys().copied().collect();
        led.into_iter().for_each(|partition| self.fail_round(state, partition, FailureReason::LayoutChanged));
        let known: Vec<Partition> = self.known_rounds.keys().copied().collect();
        known.into_iter().for_each(|partition| self.end_promises(state, partition));
    }

    fn start_step(&mut self, state: &mut ShardState, request: StepRequest, kind: Kind, flags: Vec<bool>) {
        if let Some(reply_to) = request.reply_to {
            state.pending_responses.insert(reply_to, PendingResponse::Gc);
        }
        let pending = PendingStep { request, kind, next: 0, in_flight: 0, append: Lsn::default(), flags };
        self.known_rounds.entry(request.partition).or_default().pending = Some(pending);
        self.advance_step(state, request.partition, request.round);
    }

    /// The step and the keys of a round, if the round is still the latest one.
    fn pending_step(&mut self, partition: Partition, round: u32) -> Option<(&mut PendingStep, &[(Key, u64)])> {
        let known_round = self.known_rounds.get_mut(&partition).filter(|known_round| known_round.number == round)?;
        Some((known_round.pending.as_mut()?, &known_round.keys))
    }

    /// Looks at the next keys, and responds once all are done.
    fn advance_step(&mut self, state: &mut ShardState, partition: Partition, round: u32) {
        let other_loads = state.store_reads.loads_in_flight().saturating_sub(self.loads);
        let room = MAX_ROUND_LOADS.max(other_loads).saturating_sub(self.loads);
        let Some((pending, keys)) = self.pending_step(partition, round) else { return };
        let in_flight_before = pending.in_flight;
        while pending.next < keys.len() && pending.in_flight < MIN_ROUND_LOADS.max(in_flight_before + room) {
            let at = pending.next;
            let (key, digest) = &keys[at];
            pending.next += 1;
            match pending.kind {
                Kind::Agree => {
                    pending.in_flight += 1;
                    state.load(LoadPurpose::Agree(partition, round, at), key.clone());
                }
                Kind::Forget if !pending.flags[at] => {}
                Kind::Forget => match state.newest(key, Cached::Miss) {
                    Cached::Hit(newest) => _ = drop_agreed(state, pending, key, *digest, newest),
                    Cached::Miss => {
                        pending.in_flight += 1;
                        state.enqueue(key, KeyTask::Purge(round, *digest));
                    }
                },
            }
        }
        let is_done = pending.next == keys.len() && pending.in_flight == 0;
        self.loads += pending.in_flight - in_flight_before;
        if is_done {
            self.end_step(state, partition);
        }
    }

    fn end_step(&mut self, state: &mut ShardState, partition: Partition) {
        let Some(known_round) = self.known_rounds.get_mut(&partition) else { return };
        let Some(pending) = known_round.pending.take() else { return };
        let response = match pending.kind {
            Kind::Agree => PeerResponse::Gc(pending.flags),
            Kind::Forget if state.wal_failed => PeerResponse::Rejected(Rejection::WalFailed),
            Kind::Forget => PeerResponse::Gc(vec![true]),
        };
        if pending.kind == Kind::Forget {
            // Readers may still find what was dropped, so it stays hidden for a while.
            known_round.keys.clear();
        }
        match pending.request.reply_to {
            Some(reply_to) if state.pending_responses.remove(reply_to.requester).is_some() => {
                state.respond_once_durable(reply_to, response, pending.append)
            }
            // The deadline of the request has passed.
            Some(_) => {}
            None => self.respond_to_leader(state, pending.request, response),
        }
    }

    /// The store has read the durable state of a key that the round asks about.
    pub(crate) fn on_agree_read(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        round: u32,
        at: usize,
        found: Result<KeyVersions, Unreadable>,
    ) {
        self.loads -= 1;
        let grace = millis(self.grace);
        let Some((pending, keys)) = self.pending_step(partition, round) else { return };
        let (key, agreed) = &keys[at];
        let is_at_rest = state.is_replica(partition) && !state.keys.is_busy(key) && !state.hints.has_hint(key);
        // Each owner decides by itself whether the values have expired.
        let now = state.cluster_time();
        let is_over = |set: &VersionSet| set.expires_at().is_some_and(|expires_at| expires_at <= now);
        // The leader's queue lists a key with values by their expiry, but a tombstone beside them may be younger.
        let recent = now.offset_by(1 - grace)..now.offset_by(millis(MAX_CLOCK_SKEW));
        let is_within_grace = |version: &Version| version.is_tombstone() && recent.contains(&version.written_at);
        let is_leader = pending.request.reply_to.is_none();
        let is_due = |set: &VersionSet| is_over(set) && !(is_leader && set.as_slice().iter().any(is_within_grace));
        pending.flags[at] =
            is_at_rest && matches!(&found, Ok(Some(set)) if key_digest(key, set) == *agreed && is_due(set));
        pending.in_flight -= 1;
        self.advance_step(state, partition, round);
    }

    /// The newest state of a key that the round drops is known. Returns the state after the drop.
    pub(crate) fn on_state(
        &mut self,
        state: &mut ShardState,
        key: &Key,
        round: u32,
        agreed: u64,
        newest: KeyVersions,
    ) -> KeyVersions {
        let partition = state.ring.partition(key);
        let newest = match self.pending_step(partition, round) {
            Some((pending, _)) => drop_agreed(state, pending, key, agreed, newest),
            None => newest,
        };
        self.on_key_handled(state, partition, round);
        newest
    }

    /// The round has handled a key that it was to drop.
    pub(crate) fn on_key_handled(&mut self, state: &mut ShardState, partition: Partition, round: u32) {
        self.loads -= 1;
        let Some((pending, _)) = self.pending_step(partition, round) else { return };
        pending.in_flight -= 1;
        self.advance_step(state, partition, round);
    }

    /// Responds whether everything has ended that was in flight when the leader first asked.
    fn drain(
        &mut self,
        state: &mut ShardState,
        request: StepRequest,
        in_flight: BTreeSet<InFlight>,
        trees: &MerkleTrees,
    ) {
        let partition = request.partition;
        let is_owner = state.is_replica(partition);
        let known_round = self.known_rounds.entry(partition).or_default();
        if !is_owner && !state.fences.is_quiet(partition) {
            // A set of the partition has arrived since the last request, so the drain starts anew.
            known_round.drain_start = None;
        }
        let is_idle = in_flight.is_empty();
        let appended = state.keys.last_lsn();
        let drain_start =
            known_round.drain_start.get_or_insert_with(|| DrainStart { in_flight: in_flight.clone(), appended });
        let is_over = drain_start.in_flight.is_disjoint(&in_flight) && drain_start.appended <= state.keys.durable_lsn();
        let is_done = if is_owner {
            is_over
        } else {
            state.fences.watch(partition);
            is_over && is_idle && trees.summary(partition).keys == 0 && state.fences.is_quiet(partition)
        };
        if is_done {
            state.fences.on_drained(request.partition, request.round);
        }
        self.respond_to_leader(state, request, PeerResponse::Gc(vec![is_done]));
    }
}

/// Drops a key's set if it is still the agreed one, and returns the newest state.
fn drop_agreed(
    state: &mut ShardState,
    pending: &mut PendingStep,
    key: &Key,
    agreed: u64,
    newest: KeyVersions,
) -> KeyVersions {
    let is_at_rest = !state.wal_failed && !state.hints.has_hint(key);
    let Some(set) = newest.as_deref().filter(|set| is_at_rest && key_digest(key, set) == agreed) else { return newest };
    let change = Mutation::Remove { leaf_delta: LeafDelta::between(key, Some(set), None) };
    pending.append = state.append_versions(key.clone(), None, change);
    state.throttle.charge_collected_key(state.now.instant);
    state.stats.tombstones_purged += 1;
    state.fences.hide(key.clone(), agreed, state.now.instant + PURGED_HIDE_TIME);
    None
}
