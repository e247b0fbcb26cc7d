//! The leader's side of a garbage collection round. Each step starts once all nodes involved in the previous step have
//! confirmed it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Instant, Key, NodeId};

use super::GarbageCollector;
use crate::io::Effect;
use crate::io::event::{Event, FailureReason};
use crate::limits::{MAX_DRAIN_RETRY_DELAY, MAX_ROUND_KEYS, ROUND_KEYS_STEP, ROUND_TIMEOUT};
use crate::peer::{GcRequest, GcStep, PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;

/// A garbage collection round that this shard leads.
#[derive(Debug)]
pub(super) struct Round {
    partition: Partition,
    number: u32,
    stage: Stage,
    participants: Vec<NodeId>,
    subject: Subject,
    /// For each key, whether all replicas that have responded hold it with that digest, and still do at their fence.
    /// After the fence, a round for floors has such a flag for each actor.
    agreed: Vec<bool>,
    /// Members that have not confirmed the current step.
    unconfirmed: BTreeSet<NodeId>,
    /// Members that have not drained yet, and are asked again at `retry_at`.
    members_to_retry: Vec<NodeId>,
    retry_at: Instant,
    started_at: Instant,
}

/// What a round removes.
#[derive(Debug)]
pub(super) enum Subject {
    /// These keys, each with its digest.
    Keys(Vec<(Key, u64)>),
    /// The [floors](super::floors) that these actors have in a key, each actor with its digest.
    Floors(Key, Vec<(ActorId, u64)>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Agree,
    Drain,
    Fence,
    Hide,
    Purge,
    /// The leader purges the keys after all other replicas.
    PurgeLocally,
    Settle,
    Close,
    Complete,
}

impl Round {
    /// Enters a stage and sends its requests. Requests to this shard are queued in `local`, and run at the end of the
    /// current input.
    fn enter_stage(&mut self, state: &mut ShardState, local: &mut VecDeque<GcRequest>, stage: Stage) {
        let view = Arc::clone(&state.view);
        assert!(view.change.is_none(), "a garbage collection round is running during a layout change");
        let replicas = view.layout.replicas(self.partition);
        let nodes: Vec<NodeId> = match stage {
            Stage::Agree | Stage::Drain | Stage::Fence => self.participants.clone(),
            Stage::Hide | Stage::Settle | Stage::Close => replicas.collect(),
            Stage::Purge => replicas.filter(|node| *node != view.me).collect(),
            Stage::PurgeLocally => vec![view.me],
            Stage::Complete => Vec::new(),
        };
        if nodes.is_empty() && stage == Stage::Purge {
            return self.enter_stage(state, local, Stage::PurgeLocally);
        }
        if let (Stage::Settle, Subject::Floors(_, actors)) = (stage, &self.subject) {
            self.agreed = vec![true; actors.len()];
        }
        self.stage = stage;
        self.unconfirmed = nodes.iter().copied().collect();
        self.send_step(state, local, nodes);
    }

    fn send_step(&self, state: &mut ShardState, local: &mut VecDeque<GcRequest>, nodes: Vec<NodeId>) {
        for node in nodes {
            let step = match (self.stage, &self.subject) {
                (Stage::Agree, Subject::Keys(keys)) if state.view.layout.is_replica(node, self.partition) => {
                    GcStep::Agree(keys.clone())
                }
                (Stage::Agree, _) => GcStep::Agree(Vec::new()),
                (Stage::Drain, _) => GcStep::Drain,
                (Stage::Fence, _) => GcStep::Fence,
                (Stage::Hide, _) => GcStep::Hide(self.agreed.clone()),
                (Stage::Purge | Stage::PurgeLocally, _) => GcStep::Purge(self.agreed.clone()),
                (Stage::Settle, Subject::Floors(key, actors)) => GcStep::Settle(key.clone(), actors.clone()),
                (Stage::Close, _) => GcStep::Close(self.agreed.clone()),
                (Stage::Settle | Stage::Complete, _) => unreachable!("the round has no such step"),
            };
            let request = GcRequest { partition: self.partition, round: self.number, step };
            if node == state.view.me {
                local.push_back(request);
            } else {
                state.send(node, self.partition, PeerRequest::Gc(Box::new(request)), RpcPurpose::Gc(self.number));
            }
        }
    }

    /// Resends the current step when a retry is due, and fails the round if it has timed out.
    fn on_tick(&mut self, state: &mut ShardState, local: &mut VecDeque<GcRequest>) -> Result<(), FailureReason> {
        if state.now.instant.since(self.started_at) >= ROUND_TIMEOUT {
            let slowest = self.unconfirmed.first().unwrap_or(&state.view.me);
            return Err(FailureReason::Timeout(*slowest));
        }
        if state.now.instant >= self.retry_at {
            let nodes = std::mem::take(&mut self.members_to_retry);
            self.send_step(state, local, nodes);
        }
        Ok(())
    }

    /// Excludes from the round each key whose flag is not set.
    fn retain_agreed(&mut self, flags: &[bool]) {
        for (agreed, flag) in self.agreed.iter_mut().zip(flags) {
            *agreed &= flag;
        }
    }

    /// Counts a member's confirmation, and starts the next step once all have confirmed. A member that has not finished
    /// its step yet is asked again later. Any other response fails the round.
    fn on_response(
        &mut self,
        state: &mut ShardState,
        local: &mut VecDeque<GcRequest>,
        from: NodeId,
        response: PeerResult,
    ) -> Result<(), FailureReason> {
        let Ok(PeerResponse::Gc(flags)) = response else { return Err(FailureReason::unexpected(from, &response)) };
        match (self.stage, &flags[..]) {
            (Stage::Agree | Stage::Settle, _) if flags.len() == self.agreed.len() => self.retain_agreed(&flags),
            (Stage::Agree, _) if !state.view.layout.is_replica(from, self.partition) => {}
            (Stage::Drain | Stage::Hide, [false, ..]) => {
                // Most members are only waiting for one WAL write, so poll quickly at first and then back off.
                let now = state.now.instant;
                self.members_to_retry.push(from);
                self.retry_at = now + (now.since(self.started_at) / 2).min(MAX_DRAIN_RETRY_DELAY);
                return Ok(());
            }
            (Stage::Fence, [false, ..]) => return Err(FailureReason::ConcurrentWrite(from)),
            (Stage::Fence | Stage::Hide, [true, unchanged @ ..]) if unchanged.len() == self.agreed.len() => {
                self.retain_agreed(unchanged)
            }
            (Stage::Fence, [true]) if !state.view.layout.is_replica(from, self.partition) => {}
            (Stage::Drain | Stage::Hide | Stage::Purge | Stage::PurgeLocally | Stage::Close, [true]) => {}
            _ => return Err(FailureReason::InvalidResponse(from)),
        }
        self.unconfirmed.remove(&from);
        if self.unconfirmed.is_empty() {
            let is_for_floors = matches!(self.subject, Subject::Floors(..));
            let next = match self.stage {
                Stage::Agree if is_for_floors || self.agreed.contains(&true) => Stage::Drain,
                Stage::Drain => Stage::Fence,
                Stage::Fence if is_for_floors => Stage::Settle,
                Stage::Settle if self.agreed.contains(&true) => Stage::Close,
                Stage::Fence if self.agreed.contains(&true) => Stage::Hide,
                Stage::Hide => Stage::Purge,
                Stage::Purge => Stage::PurgeLocally,
                Stage::Agree | Stage::Fence | Stage::PurgeLocally | Stage::Settle | Stage::Close | Stage::Complete => {
                    Stage::Complete
                }
            };
            self.enter_stage(state, local, next);
        }
        Ok(())
    }
}

impl GarbageCollector {
    /// Starts a round.
    pub(super) fn start_round(&mut self, state: &mut ShardState, partition: Partition, subject: Subject) {
        state.stats.rounds += 1;
        let highest_rejected = self.backlogs.get(&partition).map_or(0, |backlog| backlog.highest_round);
        let latest = self.latest_round(state, partition).max(highest_rejected);
        // Using the wall clock prevents a restarted leader from reusing a number that its peers have forgotten.
        let seconds = u32::try_from(state.now.wall.0 / 1_000).unwrap_or_default();
        let mut round = Round {
            partition,
            number: latest.saturating_add(1).max(seconds),
            stage: Stage::Agree,
            participants: state.view.gc_participants(partition).map(|member| member.node).collect(),
            agreed: if let Subject::Keys(keys) = &subject { vec![true; keys.len()] } else { Vec::new() },
            subject,
            unconfirmed: BTreeSet::new(),
            members_to_retry: Vec::new(),
            retry_at: state.now.instant,
            started_at: state.now.instant,
        };
        round.enter_stage(state, &mut self.local_requests, Stage::Agree);
        let previous = self.rounds.insert(partition, round);
        assert!(previous.is_none(), "partition {partition} is already in a garbage collection round");
    }

    /// Runs the timers of all rounds that this shard leads.
    pub(super) fn advance_rounds(&mut self, state: &mut ShardState) {
        for (partition, mut round) in std::mem::take(&mut self.rounds) {
            match round.on_tick(state, &mut self.local_requests) {
                Ok(()) => _ = self.rounds.insert(partition, round),
                Err(reason) => self.end_round(state, &round, Err(reason)),
            }
        }
    }

    /// Passes a member's response to its round, unless the round has already ended.
    pub(crate) fn on_round_response(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        number: u32,
        from: NodeId,
        response: PeerResult,
    ) {
        let Entry::Occupied(mut entry) = self.rounds.entry(partition) else { return };
        let round = entry.get_mut();
        if round.number != number || !round.unconfirmed.contains(&from) {
            return;
        }
        let result = round.on_response(state, &mut self.local_requests, from, response);
        if result.is_err() || round.stage == Stage::Complete {
            let round = entry.remove();
            self.end_round(state, &round, result);
        }
    }

    /// Aborts all rounds that this shard leads or takes part in, because the layout is changing.
    pub(crate) fn abort_rounds(&mut self, state: &mut ShardState) {
        for round in std::mem::take(&mut self.rounds).into_values() {
            self.end_round(state, &round, Err(FailureReason::LayoutChanged));
        }
        for (partition, participant) in &mut self.participants {
            participant.release(state, *partition);
        }
    }

    /// Records the result of a round. Keys that were not collected stay in the queue for a later sweep.
    fn end_round(&mut self, state: &mut ShardState, round: &Round, result: Result<(), FailureReason>) {
        let Round { partition, number, .. } = *round;
        let backlog = self.backlogs.entry(partition).or_default();
        let has_keys = matches!(round.subject, Subject::Keys(_));
        backlog.has_uncollected_keys |= has_keys && (result.is_err() || round.agreed.contains(&false));
        if let Err(reason) = result {
            backlog.cancel_rounds();
            if let FailureReason::Rejected(_, Rejection::StaleRound(latest)) = reason {
                backlog.highest_round = backlog.highest_round.max(latest);
            }
            if round.stage == Stage::Agree {
                self.round_size = (self.round_size / 2).max(ROUND_KEYS_STEP);
            }
            state.stats.rounds_failed += 1;
            state.effects.push(Effect::Event(Event::GcRoundFailed { partition, round: number, reason }));
        } else {
            self.round_size = (self.round_size + ROUND_KEYS_STEP).min(MAX_ROUND_KEYS);
        }
        self.on_page_done(state, partition);
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::{ActorId, CoreId, Now};

    use super::*;
    use crate::causality::ContextKey;
    use crate::ring::View;
    use crate::state::config::ShardConfig;

    /// The change may be a rival of the register, so the other replicas must keep the key too.
    #[test]
    fn key_that_has_changed_at_a_fence_is_not_purged() {
        let view = View::standalone("a", ShardMap { count: 1, salt: 0 }, 1);
        let me = view.me;
        let mut state =
            ShardState::new(Now::default(), ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view));
        let mut gc = GarbageCollector::default();
        let keys = ["=a", "=b"].map(|key| (Key::new(key).unwrap(), 1));
        gc.start_round(&mut state, Partition(0), Subject::Keys(keys.into()));
        let [agree, drain, fence, hide] = [vec![true, true], vec![true], vec![true, false, true], vec![true]];
        for flags in [agree, drain, fence, hide] {
            let GcRequest { partition, round, .. } = gc.local_requests.pop_front().unwrap();
            gc.on_round_response(&mut state, partition, round, me, Ok(PeerResponse::Gc(flags)));
        }
        assert_eq!(gc.local_requests[0].step, GcStep::Purge(vec![false, true]));
    }
}
