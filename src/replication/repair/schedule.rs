//! Schedules repair sessions: transfers first, then gathering, restores, repairs and cleanup, within the limits.
//!
//! Each kind of session has a few slots, and a peer core gets one of those for repairs. A session with a distant node
//! mostly waits for the network, so all kinds share some [extra](crate::throttle::pipelining) slots, which are limited
//! in bytes.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;

use super::gather::is_responsive;
use super::session::Session;
use super::{PeerReplica, Repair};
use crate::io::event::SessionKind;
use crate::limits::{MAX_CONCURRENT_CLEANUPS, MAX_CONCURRENT_SESSIONS, MAX_EXTRA_SESSIONS};
use crate::merkle::MerkleTrees;
use crate::state::ShardState;
use crate::state::continuations::SessionId;
use crate::state::verdict::Verdict;

/// What the running sessions leave for another one of some kind.
struct Slots {
    partitions: BTreeSet<Partition>,
    peers: BTreeSet<PeerCore>,
    /// Whether a regular slot is free.
    has_regular: bool,
    /// The peer cores that get no further regular slot.
    repairing: BTreeSet<PeerCore>,
    extra_sessions: usize,
    /// Whether the session may start although it needs a [relay](crate::state::rpc::relay).
    may_use_relay: bool,
}

impl Slots {
    fn has_regular_for(&self, state: &ShardState, replica: PeerReplica) -> bool {
        self.has_regular && state.peer_core(replica).is_some_and(|peer| !self.repairing.contains(&peer))
    }
}

impl Repair {
    /// Starts the sessions that are due, as far as the limits allow.
    pub(crate) fn start_sessions(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        state.watches.retain(|partition| self.sessions.values().any(|session| session.partition == partition));
        self.transfers.complete_matching(trees);
        while !state.wal_failed && state.has_capacity() {
            let id = SessionId(self.sessions_started + 1);
            let Some(mut session) = self
                .next_transfer(state, id)
                .or_else(|| self.next_gathering(state, id))
                .or_else(|| self.next_restore(state, id))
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

    fn next_gathering(&mut self, state: &ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Gather;
        if !self.gathering.needs_session() {
            return None;
        }
        let slots = self.free_slots(state, kind)?;
        let is_ready = |source| is_responsive(state, source) && self.can_start(state, &slots, source);
        let source @ (partition, node) = self.gathering.queued().find(|source| is_ready(*source))?;
        let mut session = Session::new(id, kind, partition, vec![node]);
        session.is_extra = !slots.has_regular;
        session.barrier = Some(self.gathering.on_session_started(source));
        Some(session)
    }

    /// Picks the next copy of a missing partition that anti-entropy does not pull. A fallback stores what it pulls only
    /// until the next cleanup, and waits for that if its disk is filling up.
    fn next_restore(&self, state: &mut ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Gather;
        state.missing.unscheduled().next()?;
        let slots = self.free_slots(state, kind)?;
        let (partition, node) = state.missing.unscheduled().find(|&source @ (partition, node)| {
            state.verdict(partition, node) < Verdict::Silent
                && self.can_start(state, &slots, source)
                && (!state.throttle.pauses_transfers || state.view.is_write_replica(state.view.me, partition))
                && !state.view.must_not_store(partition)
        })?;
        state.missing.on_scheduled(partition, node);
        let mut session = Session::new(id, kind, partition, vec![node]);
        session.is_extra = !slots.has_regular;
        Some(session)
    }

    /// Picks the next partition to transfer. The first source of a partition sends its data, so the partitions take
    /// turns over the nearest sources.
    fn next_transfer(&self, state: &ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Transfer;
        if self.transfers.remaining.is_empty() {
            return None;
        }
        let slots = self.free_slots(state, kind)?;
        let ready = || self.transfers.due(state).filter(|source| self.can_start(state, &slots, *source));
        let (partition, _) = ready().next()?;
        let sources: Vec<_> = ready().take_while(|(other, _)| *other == partition).collect();
        let (_, source) = sources[usize::from(partition.0) % sources.len()];
        let mut session = Session::new(id, kind, partition, vec![source]);
        session.is_extra = !slots.has_regular;
        Some(session)
    }

    fn next_repair(&mut self, state: &mut ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Repair;
        let slots = self.free_slots(state, kind)?;
        self.anti_entropy.rotate_candidates();
        let choice = self.anti_entropy.choose_repair(state, |replica| self.can_start(state, &slots, replica))?;
        let (partition, peer) = choice.replica;
        let mut session = Session::new(id, kind, partition, vec![peer]);
        session.is_extra = !slots.has_regular_for(state, choice.replica);
        session.is_under_replicated = choice.is_under_replicated;
        session.leaves = self.anti_entropy.known_leaves(state, choice.replica);
        self.anti_entropy.on_repair_started(state, &choice);
        Some(session)
    }

    /// Picks the next partition to clean up. All of its replicas must have their data and be available for a session.
    fn next_cleanup(&self, state: &ShardState, id: SessionId) -> Option<Session> {
        let kind = SessionKind::Cleanup;
        if state.view.change.is_some() || self.cleanup.pending.is_empty() {
            return None;
        }
        let slots = self.free_slots(state, kind)?;
        let layout = &state.view.layout;
        let partition = *self.cleanup.pending.iter().find(|&&partition| {
            let is_ready =
                |node| state.view.has_data(layout, node) && self.is_available(state, &slots, (partition, node));
            layout.replicas(partition).all(is_ready)
                && (slots.has_regular
                    || layout
                        .replicas(partition)
                        .any(|node| self.has_extra_slot(state, slots.extra_sessions, state.view.rtt(node))))
        })?;
        let mut session = Session::new(id, kind, partition, layout.replicas(partition).collect());
        session.is_extra = !slots.has_regular;
        Some(session)
    }

    /// Returns `None` unless the limits and the throttle allow another session of this kind with some node. The urgency
    /// of a repair depends on its partition, so `choose_repair` checks the throttle for repairs.
    fn free_slots(&self, state: &ShardState, kind: SessionKind) -> Option<Slots> {
        let max = if kind == SessionKind::Cleanup { MAX_CONCURRENT_CLEANUPS } else { MAX_CONCURRENT_SESSIONS };
        let regular = || self.sessions.values().filter(|session| session.kind == kind && !session.is_extra);
        let has_regular = regular().count() < max;
        let extra_sessions = self.sessions.values().filter(|session| session.is_extra).count();
        let is_allowed = kind == SessionKind::Repair || state.throttle.allows(state.now.instant, kind.work(state));
        if !is_allowed || !(has_regular || self.has_extra_slot(state, extra_sessions, state.view.max_rtt())) {
            return None;
        }
        let mut slots = Slots {
            partitions: self.sessions.values().map(|session| session.partition).collect(),
            peers: self.sessions.values().flat_map(|session| peer_cores(state, session)).collect(),
            has_regular,
            repairing: BTreeSet::new(),
            extra_sessions,
            may_use_relay: match kind {
                SessionKind::Transfer => self.transfers.may_use_relay(),
                SessionKind::Gather => true,
                SessionKind::Cleanup => state.is_leaving(),
                SessionKind::Repair => false,
            },
        };
        if kind == SessionKind::Repair {
            slots.repairing.extend(regular().flat_map(|session| peer_cores(state, session)));
        }
        Some(slots)
    }

    fn has_extra_slot(&self, state: &ShardState, extra_sessions: usize, rtt: Duration) -> bool {
        extra_sessions < state.pacing.page_size.count_in(state.throttle.bytes_in_flight(rtt)).min(MAX_EXTRA_SESSIONS)
    }

    fn can_start(&self, state: &ShardState, slots: &Slots, replica @ (_, node): PeerReplica) -> bool {
        (slots.has_regular_for(state, replica)
            || self.has_extra_slot(state, slots.extra_sessions, state.view.rtt(node)))
            && self.is_available(state, slots, replica)
    }

    /// Whether this replica can take part in a session. A partition is in one session at a time, since two would send
    /// the same keys. So is a peer core while it is overloaded.
    fn is_available(&self, state: &ShardState, slots: &Slots, (partition, node): PeerReplica) -> bool {
        let is_unreachable = state.verdict(partition, node) >= Verdict::Unreachable
            && !(slots.may_use_relay && state.relay_for(node).is_some());
        if is_unreachable || slots.partitions.contains(&partition) || state.missing.is_suspended(partition) {
            return false;
        }
        let Some(peer) = state.peer_core((partition, node)) else { return false };
        state.pacing.backoff_until(peer).is_none_or(|until| state.now.instant >= until && !slots.peers.contains(&peer))
    }
}

fn peer_cores(state: &ShardState, session: &Session) -> impl Iterator<Item = PeerCore> {
    session.peers.iter().filter_map(|node| state.peer_core((session.partition, *node)))
}
