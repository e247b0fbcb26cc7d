//! Leads a round. Each step starts once all members have confirmed the step before.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, NodeId};

use super::GarbageCollector;
use crate::event::{Event, FailureReason};
use crate::io::Effect;
use crate::limits::{MAX_DRAIN_RETRY_DELAY, MAX_ROUND_KEYS, ROUND_KEYS_STEP, ROUND_TIMEOUT};
use crate::peer::{GcRequest, GcStep, PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;

/// A round that this core leads.
#[derive(Debug)]
pub(super) struct Round {
    number: u32,
    stage: Stage,
    /// The keys with their digests.
    keys: Vec<(Key, u64)>,
    /// For each key, whether all owners that have responded hold it with this digest.
    agreed: Vec<bool>,
    /// Members that have not confirmed this step yet.
    unconfirmed: BTreeSet<NodeId>,
    /// Members that have not drained yet, and are asked again at `retry_at`.
    retry: Vec<NodeId>,
    retry_at: Instant,
    started_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Agree,
    Drain,
    Fence,
    Retire,
    Forget,
    /// All other owners have dropped the keys. The leader drops them last.
    ForgetHere,
}

impl GarbageCollector {
    /// Asks members again that had not drained, and ends rounds that take too long.
    pub(super) fn advance_rounds(&mut self, state: &mut ShardState) {
        let led: Vec<Partition> = self.rounds.keys().copied().collect();
        for partition in led {
            let Some(round) = self.rounds.get_mut(&partition) else { continue };
            if state.now.instant.since(round.started_at) >= ROUND_TIMEOUT {
                let reason = FailureReason::Timeout(round.unconfirmed.first().copied().unwrap_or(state.view.me));
                self.fail_round(state, partition, reason);
            } else if !round.retry.is_empty() && round.retry_at <= state.now.instant {
                let retry = std::mem::take(&mut round.retry);
                self.request_step(state, partition, retry);
            }
        }
    }

    /// Announces a round to all members, and its keys with their digests to the owners.
    pub(super) fn start_round(&mut self, state: &mut ShardState, partition: Partition, keys: Vec<(Key, u64)>) {
        state.stats.rounds += 1;
        let highest_known = self.backlogs.get(&partition).map_or(0, |backlog| backlog.highest_round);
        let known = self.latest_round(state, partition);
        // A leader that has restarted must not use a number twice, even if all members have forgotten the number.
        let seconds = u32::try_from(state.now.wall.0 / 1_000).unwrap_or_default();
        let round = Round {
            number: highest_known.max(known).saturating_add(1).max(seconds),
            stage: Stage::Agree,
            agreed: vec![true; keys.len()],
            keys,
            unconfirmed: BTreeSet::new(),
            retry: Vec::new(),
            retry_at: state.now.instant,
            started_at: state.now.instant,
        };
        self.rounds.insert(partition, round);
        self.enter_stage(state, partition, Stage::Agree);
    }

    fn enter_stage(&mut self, state: &mut ShardState, partition: Partition, stage: Stage) {
        let view = Arc::clone(&state.view);
        let members = view.members.iter().filter(|member| !member.is_removed).map(|member| member.node);
        let owners = view.layout.replicas(partition);
        let asked: Vec<NodeId> = match stage {
            Stage::Agree | Stage::Drain | Stage::Fence => members.collect(),
            Stage::Retire => owners.collect(),
            Stage::Forget => owners.filter(|owner| *owner != view.me).collect(),
            Stage::ForgetHere => vec![view.me],
        };
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        round.stage = stage;
        round.unconfirmed = asked.iter().copied().collect();
        if asked.is_empty() {
            return self.enter_stage(state, partition, Stage::ForgetHere);
        }
        self.request_step(state, partition, asked);
    }

    /// Asks these nodes to take the step. This core takes its own step at the end of the current input.
    fn request_step(&mut self, state: &mut ShardState, partition: Partition, nodes: Vec<NodeId>) {
        let me = state.view.me;
        for node in nodes.iter().copied().filter(|node| *node != me) {
            let Some(collect) = self.step_for(state, partition, node) else { return };
            let (round, request) = (collect.round, PeerRequest::Gc(Box::new(collect)));
            state.send(node, partition, request, RpcPurpose::Gc(round));
        }
        if nodes.contains(&me)
            && let Some(collect) = self.step_for(state, partition, me)
        {
            self.own_steps.push_back(collect);
        }
    }

    fn step_for(&self, state: &ShardState, partition: Partition, node: NodeId) -> Option<GcRequest> {
        let round = self.rounds.get(&partition)?;
        let step = match round.stage {
            Stage::Agree if state.view.layout.is_replica(node, partition) => GcStep::Agree(round.keys.clone()),
            Stage::Agree => GcStep::Agree(Vec::new()),
            Stage::Drain => GcStep::Drain,
            Stage::Fence => GcStep::Fence,
            Stage::Retire => GcStep::Hide(round.agreed.clone()),
            Stage::Forget | Stage::ForgetHere => GcStep::Purge(round.agreed.clone()),
        };
        Some(GcRequest { partition, round: round.number, step })
    }

    /// A member has responded to a step, or has not in time. A member that has not drained yet is asked again. Any
    /// response other than a confirmation ends the round.
    pub(crate) fn on_round_response(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        number: u32,
        from: NodeId,
        response: PeerResult,
    ) {
        let is_owner = state.view.layout.is_replica(from, partition);
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        if round.number != number || !round.unconfirmed.contains(&from) {
            return;
        }
        match response {
            Ok(PeerResponse::Gc(confirmed)) if round.stage == Stage::Agree => {
                match confirmed.len() == round.keys.len() {
                    true => round.agreed.iter_mut().zip(confirmed).for_each(|(agreed, confirmed)| *agreed &= confirmed),
                    false if is_owner => {
                        return self.fail_round(state, partition, FailureReason::InvalidResponse(from));
                    }
                    false => {}
                }
            }
            Ok(PeerResponse::Gc(confirmed)) if confirmed == [true] => {}
            Ok(PeerResponse::Gc(confirmed)) if confirmed == [false] && round.stage == Stage::Drain => {
                round.retry.push(from);
                // Most members only wait for one write to the log. The longer it takes, the less often they are asked.
                round.retry_at =
                    state.now.instant + (state.now.instant.since(round.started_at) / 2).min(MAX_DRAIN_RETRY_DELAY);
                return;
            }
            response => {
                if let Ok(PeerResponse::Rejected(Rejection::StaleRound(known))) = response {
                    let backlog = self.backlogs.entry(partition).or_default();
                    backlog.highest_round = backlog.highest_round.max(known);
                }
                return self.fail_round(state, partition, FailureReason::unexpected(from, &response));
            }
        }
        round.unconfirmed.remove(&from);
        if round.unconfirmed.is_empty() {
            self.on_step_done(state, partition);
        }
    }

    fn on_step_done(&mut self, state: &mut ShardState, partition: Partition) {
        let Some(round) = self.rounds.get(&partition) else { return };
        let next = match round.stage {
            Stage::Agree if !round.agreed.contains(&true) => return self.close_round(state, partition),
            Stage::Agree => Stage::Drain,
            Stage::Drain => Stage::Fence,
            Stage::Fence => Stage::Retire,
            Stage::Retire => Stage::Forget,
            Stage::Forget => Stage::ForgetHere,
            Stage::ForgetHere => return self.close_round(state, partition),
        };
        self.enter_stage(state, partition, next);
    }

    /// Ends a complete round. Keys without agreement stay in the queue for a later sweep.
    fn close_round(&mut self, state: &mut ShardState, partition: Partition) {
        let Some(round) = self.rounds.remove(&partition) else { return };
        self.round_size = (self.round_size + ROUND_KEYS_STEP).min(MAX_ROUND_KEYS);
        self.backlogs.entry(partition).or_default().has_failed |= round.agreed.contains(&false);
        self.on_page_done(state, partition);
    }

    /// Ends a failed round, and with it the sweeps of its partition.
    pub(super) fn fail_round(&mut self, state: &mut ShardState, partition: Partition, reason: FailureReason) {
        let Some(round) = self.rounds.remove(&partition) else { return };
        state.stats.rounds_failed += 1;
        state.effects.push(Effect::Event(Event::GcRoundFailed { partition, round: round.number, reason }));
        if round.stage == Stage::Agree || round.stage == Stage::Forget {
            self.round_size = (self.round_size / 2).max(ROUND_KEYS_STEP);
        }
        let backlog = self.backlogs.entry(partition).or_default();
        backlog.has_failed = true;
        backlog.cancel_sweeps();
        self.on_page_done(state, partition);
    }
}
