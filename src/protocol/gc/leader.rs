//! Leads a round. Each step starts once all members have confirmed the step before.

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, NodeId};

use super::GarbageCollection;
use crate::config::{ROUND_AGAIN, ROUND_PATIENCE, ROUND_PAUSE_MAX};
use crate::core::Core;
use crate::core::waiters::About;
use crate::mutants::Mutant;
use crate::peer::{Collect, CollectStep, PeerRequest, PeerResponse, PeerResult, Refused};

/// A round that this core leads.
#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) number: u32,
    stage: Stage,
    /// The keys with their digests.
    pub(super) keys: Vec<(Key, u64)>,
    pub(super) bytes: usize,
    /// For each key, whether all owners that have responded hold it with this digest.
    agreed: Vec<bool>,
    /// Members that have not confirmed this step yet.
    unconfirmed: BTreeSet<NodeId>,
    /// Members that have not drained yet, and are asked again at `retry_at`.
    retry: Vec<NodeId>,
    retry_at: Instant,
    /// The round fails at this time. While the leader chooses the keys, it has all the time that it needs: a large
    /// partition takes minutes to read.
    deadline: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
enum Stage {
    #[default]
    Choose,
    Agree,
    Drain,
    Fence,
    Retire,
    Forget,
    /// All other owners have dropped the keys. The leader drops them last.
    ForgetHere,
}

impl Round {
    pub(super) fn new(number: u32) -> Round {
        Round { number, ..Round::default() }
    }
}

impl GarbageCollection {
    /// Asks members again that had not drained, and ends rounds that take too long.
    pub(super) fn advance_rounds(&mut self, core: &mut Core) {
        let led: Vec<Partition> = self.rounds.keys().copied().collect();
        for partition in led {
            let Some(round) = self.rounds.get_mut(&partition) else { continue };
            if round.deadline.is_some_and(|deadline| deadline <= core.now.instant) {
                self.fail_round(core, partition);
            } else if !round.retry.is_empty() && round.retry_at <= core.now.instant {
                let retry = std::mem::take(&mut round.retry);
                self.request_step(core, partition, retry);
            }
        }
    }

    /// The keys are chosen. Announces the round to all members, and the keys to the owners.
    pub(super) fn begin_agreement(&mut self, core: &mut Core, partition: Partition) {
        core.stats.rounds += 1;
        if let Some(round) = self.rounds.get_mut(&partition) {
            round.agreed = vec![true; round.keys.len()];
            round.deadline = Some(core.now.instant + ROUND_PATIENCE);
        }
        self.enter_stage(core, partition, Stage::Agree);
    }

    fn enter_stage(&mut self, core: &mut Core, partition: Partition, stage: Stage) {
        let view = Arc::clone(&core.view);
        let members = view.members.iter().filter(|member| !member.is_removed).map(|member| member.node);
        let owners = view.layout.owners(partition);
        let asked: Vec<NodeId> = match stage {
            Stage::Choose => unreachable!("a round begins with the choice of its keys"),
            Stage::Agree | Stage::Drain | Stage::Fence if !core.mutant.is(Mutant::OwnersOnly) => members.collect(),
            Stage::Agree | Stage::Drain | Stage::Fence | Stage::Retire => owners.collect(),
            Stage::Forget => owners.filter(|owner| *owner != view.me).collect(),
            Stage::ForgetHere => vec![view.me],
        };
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        round.stage = stage;
        round.unconfirmed = asked.iter().copied().collect();
        if asked.is_empty() {
            return self.enter_stage(core, partition, Stage::ForgetHere);
        }
        self.request_step(core, partition, asked);
    }

    /// Asks these nodes to take the step. This core takes its own step at the end of the current input.
    fn request_step(&mut self, core: &mut Core, partition: Partition, nodes: Vec<NodeId>) {
        let me = core.view.me;
        for node in nodes.iter().copied().filter(|node| *node != me) {
            let Some(collect) = self.step_for(core, partition, node) else { return };
            let (round, request) = (collect.round, PeerRequest::Collect(Box::new(collect)));
            core.request(node, partition, request, About::Collect(round));
        }
        if nodes.contains(&me)
            && let Some(collect) = self.step_for(core, partition, me)
        {
            self.own_steps.push_back(collect);
        }
    }

    fn step_for(&self, core: &Core, partition: Partition, node: NodeId) -> Option<Collect> {
        let round = self.rounds.get(&partition)?;
        let step = match round.stage {
            Stage::Choose => return None,
            Stage::Agree if core.view.layout.is_owner(node, partition) => CollectStep::Agree(round.keys.clone()),
            Stage::Agree => CollectStep::Agree(Vec::new()),
            Stage::Drain => CollectStep::Drain,
            Stage::Fence => CollectStep::Fence,
            Stage::Retire => CollectStep::Retire(round.agreed.clone()),
            Stage::Forget | Stage::ForgetHere => CollectStep::Forget(round.agreed.clone()),
        };
        Some(Collect { partition, round: round.number, step })
    }

    /// A member has responded to a step, or has not in time. A member that has not drained yet is asked again. Any
    /// response other than a confirmation ends the round.
    pub(crate) fn on_round_response(
        &mut self,
        core: &mut Core,
        partition: Partition,
        number: u32,
        from: NodeId,
        response: PeerResult,
    ) {
        let is_owner = core.view.layout.is_owner(from, partition);
        let Some(round) = self.rounds.get_mut(&partition) else { return };
        if round.number != number || !round.unconfirmed.contains(&from) {
            return;
        }
        match response {
            _ if core.mutant.is(Mutant::TombstoneTimer) => {}
            Ok(PeerResponse::Collected(confirmed)) if round.stage == Stage::Agree => {
                match confirmed.len() == round.keys.len() {
                    true => round.agreed.iter_mut().zip(confirmed).for_each(|(agreed, confirmed)| *agreed &= confirmed),
                    false if is_owner => return self.fail_round(core, partition),
                    false => {}
                }
            }
            Ok(PeerResponse::Collected(confirmed)) if confirmed == [true] => {}
            Ok(PeerResponse::Collected(confirmed)) if confirmed == [false] && round.stage == Stage::Drain => {
                round.retry.push(from);
                round.retry_at = core.now.instant + ROUND_AGAIN;
                return;
            }
            response => {
                if let (Ok(PeerResponse::Refused(Refused::Round(known))), Some(led)) =
                    (response, self.led.get_mut(&partition))
                {
                    led.highest_known = led.highest_known.max(known);
                }
                return self.fail_round(core, partition);
            }
        }
        round.unconfirmed.remove(&from);
        if round.unconfirmed.is_empty() {
            self.on_step_done(core, partition);
        }
    }

    fn on_step_done(&mut self, core: &mut Core, partition: Partition) {
        let Some(round) = self.rounds.get(&partition) else { return };
        let next = match round.stage {
            Stage::Agree if !round.agreed.contains(&true) => return self.close_round(partition),
            Stage::Choose | Stage::Agree if core.mutant.is(Mutant::NoFence) => Stage::Retire,
            Stage::Choose | Stage::Agree => Stage::Drain,
            Stage::Drain => Stage::Fence,
            Stage::Fence => Stage::Retire,
            Stage::Retire => Stage::Forget,
            Stage::Forget => Stage::ForgetHere,
            Stage::ForgetHere => return self.close_round(partition),
        };
        self.enter_stage(core, partition, next);
    }

    /// A round is complete. Keys without agreement age anew, once all other tombstones of the same age are handled.
    pub(super) fn close_round(&mut self, partition: Partition) {
        let Some(round) = self.rounds.remove(&partition) else { return };
        let Some(led) = self.led.get_mut(&partition) else { return };
        for (_, digest) in &round.keys {
            led.seen.remove(digest);
        }
        if round.keys.is_empty() || led.seen.is_empty() {
            self.led.remove(&partition);
        }
    }

    /// A round has failed. The pause before the next round doubles.
    pub(super) fn fail_round(&mut self, core: &mut Core, partition: Partition) {
        let Some(round) = self.rounds.remove(&partition) else { return };
        core.stats.rounds_ended += u64::from(round.stage != Stage::Choose);
        if let Some(led) = self.led.get_mut(&partition) {
            led.next = core.now.instant + led.pause;
            led.pause = (2 * led.pause).min(ROUND_PAUSE_MAX);
        }
    }
}
