//! Schedules repair sessions: transfers first, then repairs, then cleanup, within the concurrency limits.

use sloop_hedging::peers::PeerCore;

use super::session::Session;
use super::{PeerReplica, Repair};
use crate::event::SessionKind;
use crate::limits::{MAX_CONCURRENT_CLEANUPS, MAX_CONCURRENT_SESSIONS};
use crate::merkle::MerkleTrees;
use crate::state::ShardState;
use crate::state::continuations::SessionId;

impl Repair {
    /// Starts the sessions that are due, as far as the limits allow.
    pub(crate) fn start_sessions(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        state.watches.retain(|partition| self.sessions.values().any(|session| session.partition == partition));
        self.transfers.complete_matching(trees);
        while !state.wal_failed && state.has_capacity() {
            let id = SessionId(self.sessions_started + 1);
            let Some(mut session) = self
                .next_transfer(state, id)
                .or_else(|| self.next_repair(state, id))
                .or_else(|| self.next_cleanup(state, id))
            else {
                break;
            };
            assert!(
                self.sessions.values().all(|other| other.partition != session.partition),
                "partition {} is already in a session",
                session.partition
            );
            session.start(state, trees).expect("only a failed WAL prevents a session from starting");
            self.sessions_started += 1;
            self.sessions.insert(id, session);
        }
        self.has_free_slot = false;
    }

    /// Picks the next partition to transfer. The first source of a partition sends its data, so the partitions take
    /// turns over the nearest sources.
    fn next_transfer(&self, state: &ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Transfer;
        if !self.has_slot(state, kind) {
            return None;
        }
        let ready = || self.transfers.due(state).filter(|source| self.can_start(state, kind, *source));
        let (partition, _) = ready().next()?;
        let sources: Vec<_> = ready().take_while(|(other, _)| *other == partition).collect();
        let (_, source) = sources[usize::from(partition.0) % sources.len()];
        Some(Session::new(id, kind, partition, vec![source]))
    }

    fn next_repair(&mut self, state: &mut ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Repair;
        if !self.has_slot(state, kind) {
            return None;
        }
        let choice = self.anti_entropy.choose_repair(state, |replica| self.can_start(state, kind, replica))?;
        let (partition, peer) = choice.replica;
        let mut session = Session::new(id, kind, partition, vec![peer]);
        session.is_under_replicated = choice.is_under_replicated;
        session.leaves = self.anti_entropy.known_leaves(state, choice.replica);
        self.anti_entropy.on_repair_started(state, &choice);
        Some(session)
    }

    /// Picks the next partition to clean up. All of its replicas must have their data and be available for a session.
    fn next_cleanup(&self, state: &ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Cleanup;
        if state.view.change.is_some() || !self.has_slot(state, kind) {
            return None;
        }
        let layout = &state.view.layout;
        let partition = *self.cleanup.pending.iter().find(|&&partition| {
            layout
                .replicas(partition)
                .all(|node| state.view.has_data(layout, node) && self.can_start(state, kind, (partition, node)))
        })?;
        Some(Session::new(id, kind, partition, layout.replicas(partition).collect()))
    }

    /// Whether the concurrency limit and the throttle allow another session of this kind. The urgency of a repair
    /// depends on its partition, so `choose_repair` checks the throttle for repairs.
    fn has_slot(&self, state: &ShardState, kind: SessionKind) -> bool {
        let max = if kind == SessionKind::Cleanup { MAX_CONCURRENT_CLEANUPS } else { MAX_CONCURRENT_SESSIONS };
        self.sessions.values().filter(|session| session.kind == kind).count() < max
            && (kind == SessionKind::Repair || state.throttle.allows(state.now.instant, kind.work(state)))
    }

    /// Whether a session with this replica may start. A partition is in one session at a time, since two would send the
    /// same keys. A peer core takes part in one repair at a time, and in one session of any kind if it is overloaded.
    fn can_start(&self, state: &ShardState, kind: SessionKind, (partition, node): PeerReplica) -> bool {
        let is_in_session = self.sessions.values().any(|session| session.partition == partition);
        if !state.is_reachable(node) || is_in_session || state.missing.is_suspended(partition) {
            return false;
        }
        let Some(peer) = state.peer_core((partition, node)) else { return false };
        let mut with_peer = self.sessions.values().filter(|session| involves_peer(state, session, peer));
        match self.pacing.backoff_until(peer) {
            Some(until) => state.now.instant >= until && with_peer.next().is_none(),
            None => kind != SessionKind::Repair || with_peer.all(|session| session.kind != SessionKind::Repair),
        }
    }
}

fn involves_peer(state: &ShardState, session: &Session, peer: PeerCore) -> bool {
    session.peers.contains(&peer.0) && state.peer_core((session.partition, peer.0)) == Some(peer)
}
