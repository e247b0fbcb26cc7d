//! Periodic work and timeouts.

use super::Shard;
use crate::io::Effect;
use crate::merkle::MerkleTrees;
use crate::peer::{AcceptorStatus, PeerResponse, Rejection};
use crate::repair::hint_replay;
use crate::state::continuations::Requester;

impl Shard {
    pub(super) fn on_tick(&mut self, trees: &MerkleTrees) {
        if self.state.is_rolled_back {
            self.state.effects.push(Effect::RolledBack);
        }
        self.admission.on_tick(self.state.now.instant);
        for (requester, write) in self.write_stall.take_expired(self.state.now.instant) {
            self.reject_stalled(requester, &write);
        }
        self.state.keys.dedup.expire(self.state.now.instant);
        self.state.recent_changes.expire(self.state.now.instant);
        self.state.network_waits.retain(|id| self.coordinator.contains(&Requester::Client(id)));
        self.state.announce_large_merges();
        self.state.poll_fallbacks();
        self.state.respond_without_slow_replicas();
        let Shard { state, coordinator, repair, .. } = self;
        coordinator.on_timers(state);
        hint_replay::deliver(state);
        repair.on_tick(state, trees);
        let lacks_votes = |partition| state.acceptor_statuses.get(partition) == AcceptorStatus::Damaged;
        state.missing.finish_restores(&state.view, lacks_votes, &mut state.effects);
        self.poll_recovery(trees);
        self.gc.on_tick(&mut self.state);
        self.report_cleanup(trees);
        self.time_out_requests();
    }

    /// Times out the requests whose deadline has passed, and frees their resources.
    pub(super) fn time_out_requests(&mut self) {
        let Shard { state, coordinator, paxos, .. } = self;
        paxos.on_timers(state);
        let mut has_expired = coordinator.time_out(state);
        if let Some(expired) = state.pending_responses.expired(state.now.instant) {
            for requester in expired {
                state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::Timeout));
            }
            state.pending_responses.finish_expiry(state.now.instant);
            has_expired = true;
        }
        if !has_expired {
            return;
        }
        let is_waiting =
            |requester: &Requester| coordinator.contains(requester) || state.pending_responses.contains(requester);
        state.keys.retain_requests(is_waiting);
        state.rpcs.retain_requests(is_waiting);
    }
}
