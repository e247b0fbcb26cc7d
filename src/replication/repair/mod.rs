//! Keeps replicas in sync in the background: hint replay, anti-entropy, the transfers of a layout change, and cleanup.
//!
//! ```text
//!   anti_entropy.rs   compares Merkle trees periodically, and confirms divergence ──┐
//!   streaming/        partitions gained in a layout change, from every old replica ─┤
//!                     data of partitions that this node does not replicate ─────────┤
//!   gather.rs         copies that a consumer who is catching up waits for ──────────┤
//!   schedule.rs       picks the next session; priority.rs orders the repairs ◀──────┘
//!        ▼
//!   session.rs        exchanges the keys of one partition ◀──▶ serve.rs, on the peer
//! ```
//! A partition is in at most one session of a shard at a time. A failed session restarts from the beginning, but a key
//! that has already arrived then costs only its 8-byte digest.

mod anti_entropy;
mod comparison;
pub(crate) mod copy_check;
mod divergence;
mod gather;
mod priority;
mod schedule;
pub(crate) mod serve;
mod session;
mod status;
mod streaming;
mod window;
pub(crate) mod hint_replay;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use anti_entropy::AntiEntropy;
use gather::Gathering;
pub use priority::OLDEST_ONE_IN;
use session::Session;
pub(crate) use session::SessionInput;
use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;
pub use status::{OutOfSync, RepairState};
use streaming::cleanup::Cleanup;
use streaming::transfer::{Transfers, gathers_on_full_disk};

use super::io::Effect;
use super::merkle::MerkleTrees;
use super::peer::{PeerResult, Rejection, RpcError};
use super::state::ShardState;
pub use super::state::config::RepairOrder;
use super::state::config::ShardConfig;
use super::state::continuations::SessionId;
use crate::io::event::{Event, FailureReason, SessionKind};
use crate::io::stats::Stats;
use crate::peer::background_work::BackgroundWork;

/// Another node's replica of a partition.
type PeerReplica = (Partition, NodeId);

impl SessionKind {
    /// Returns the kind of background work that a repair session is charged to. While this shard is restoring lost
    /// partitions, all of its repairs are urgent, because a slow one would tie up the replicas that have the lost data.
    fn work(self, state: &ShardState) -> BackgroundWork {
        match self {
            SessionKind::Transfer if state.has_lost_data() => BackgroundWork::Restore,
            SessionKind::Transfer => BackgroundWork::Transfer,
            SessionKind::Repair if state.missing.len() > 0 => BackgroundWork::Restore,
            SessionKind::Repair => BackgroundWork::Repair,
            SessionKind::Cleanup => BackgroundWork::Cleanup,
            SessionKind::Gather => BackgroundWork::Restore,
        }
    }
}

/// The repair sessions of one shard, and their sources of work: anti-entropy, transfers, gathering and cleanup.
#[derive(Debug)]
pub(crate) struct Repair {
    pub(crate) anti_entropy: AntiEntropy,
    pub(crate) transfers: Transfers,
    pub(crate) gathering: Gathering,
    cleanup: Cleanup,
    pub(crate) sessions: BTreeMap<SessionId, Session>,
    sessions_started: u64,
    /// Whether a session has ended since the scheduler last ran.
    pub(crate) has_free_slot: bool,
}

impl Repair {
    pub(crate) fn new(config: &ShardConfig) -> Repair {
        Repair {
            anti_entropy: AntiEntropy::new(config),
            transfers: Transfers::default(),
            gathering: Gathering::default(),
            cleanup: Cleanup::default(),
            sessions: BTreeMap::new(),
            sessions_started: 0,
            has_free_slot: false,
        }
    }

    /// Adds the gauges of anti-entropy, transfers and cleanup to `stats`.
    pub(crate) fn add_stats(&self, stats: Stats) -> Stats {
        Stats {
            unowned_partitions: self.cleanup.partitions_with_data() as u64,
            handoff_since: self.cleanup.unowned_since(),
            transfers: self.transfers.total,
            transfers_left: self.transfers.remaining.len() as u64,
            ..self.anti_entropy.add_stats(stats)
        }
    }

    /// Plans comparisons, transfers and cleanup for a new view, and cancels the sessions that it makes obsolete.
    pub(crate) fn on_view(&mut self, state: &mut ShardState) {
        self.anti_entropy.on_view(state);
        self.transfers.on_view(state);
        self.cleanup.on_view(state);
        let layout = &state.view.layout;
        self.sessions.retain(|_, session| {
            let (partition, peer) = session.peer_replica();
            match session.kind {
                SessionKind::Transfer => self.transfers.remaining.contains_key(&(partition, peer)),
                SessionKind::Repair => state.is_replica(partition) && layout.is_replica(peer, partition),
                SessionKind::Gather => true,
                SessionKind::Cleanup => {
                    state.view.change.is_none() && layout.replicas(partition).eq(session.peers.iter().copied())
                }
            }
        });
    }

    /// Forgets what has been gathered, and cancels the sessions that gather.
    pub(crate) fn reset_gathering(&mut self, state: &mut ShardState) {
        self.gathering.reset(state);
        self.sessions.retain(|_, session| session.kind != SessionKind::Gather);
    }

    /// Takes a partition out of service, because the store may lose some of its keys.
    pub(crate) fn on_suspended(&mut self, state: &mut ShardState, partition: Partition) {
        state.missing.suspend(partition);
        state.store_reads.suspend(partition);
        state.fences.unwatch_keys_of(partition);
        // The lost keys may hold dots of the current actor.
        state.actor.record_key_removal(partition);
        self.reset_gathering(state);
        self.sessions.retain(|_, session| session.partition != partition);
    }

    /// Puts a partition back into service, and starts to restore it if it lacks keys.
    pub(crate) fn on_resumed(&mut self, state: &mut ShardState, partition: Partition, is_missing: bool) {
        state.missing.resume(partition, is_missing);
        state.store_reads.resume(partition);
        // The partition's tree may have been replaced.
        state.recent_changes.clear();
        if is_missing {
            state.sync_proofs.clear(state.now.instant);
            state.hints.incomplete_partitions.insert(partition);
        }
    }

    /// Starts or resumes everything that is due.
    pub(crate) fn on_tick(&mut self, state: &mut ShardState, trees: &MerkleTrees) {
        self.gathering.poll(state);
        if state.wal_failed {
            self.sessions.clear();
            return;
        }
        self.anti_entropy.on_tick(state, trees);
        self.cleanup.on_tick(state, trees, self.sessions.values().map(|session| session.partition));
        self.transfers.on_tick(state, trees);
        self.give_up_if_full(state);
        self.make_way_if_full(state);
        self.gathering.make_up(state, trees);
        self.resume_sessions(state);
        self.start_sessions(state, trees);
    }

    /// Abandons the gather step if a full disk lacks a write, because a change must be able to relieve its node.
    fn give_up_if_full(&mut self, state: &ShardState) {
        let is_writing = |session: &Session| session.kind == SessionKind::Transfer && session.is_writing(state);
        if gathers_on_full_disk(state) && self.sessions.values().any(is_writing) {
            self.transfers.abandon();
            self.sessions.retain(|_, session| session.kind != SessionKind::Transfer);
        }
    }

    /// Ends the sessions that hold a partition which the gather step needs, since they wait for space.
    fn make_way_if_full(&mut self, state: &ShardState) {
        if !gathers_on_full_disk(state) {
            return;
        }
        let is_in_the_way = |_: &SessionId, session: &mut Session| {
            session.kind != SessionKind::Transfer && self.transfers.needs(session.partition)
        };
        for (_, session) in self.sessions.extract_if(.., is_in_the_way) {
            if session.barrier.is_some() {
                self.gathering.finish(session.peer_replica(), None);
            }
        }
    }

    /// Handles the response to a root comparison for a barrier.
    pub(crate) fn on_gather_compared(&mut self, state: &mut ShardState, id: u64, from: NodeId, response: PeerResult) {
        self.gathering.on_compared(id, from, response);
        self.gathering.poll(state);
        self.has_free_slot |= self.gathering.needs_session();
    }

    fn resume_sessions(&mut self, state: &mut ShardState) {
        let paused = self.sessions.iter().filter(|(_, session)| session.is_paused());
        for id in paused.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.on_session_input(state, id, SessionInput::Resume);
        }
    }

    /// Passes an input to its repair session, unless the session has already ended.
    pub(crate) fn on_session_input(&mut self, state: &mut ShardState, id: SessionId, input: SessionInput) {
        let Entry::Occupied(mut entry) = self.sessions.entry(id) else { return };
        let result = entry.get_mut().handle(state, input);
        if result.is_err() || entry.get().is_complete(state) {
            let session = entry.remove();
            self.end_session(state, &session, result);
        }
        self.give_up_if_full(state);
    }

    /// Ends or resumes the sessions that were waiting for the WAL records that are now durable.
    pub(crate) fn on_durable(&mut self, state: &mut ShardState) {
        if self.sessions.is_empty() {
            return;
        }
        let complete: Vec<_> = self.sessions.extract_if(.., |_, session| session.is_complete(state)).collect();
        for (_, session) in complete {
            self.end_session(state, &session, Ok(()));
        }
        self.resume_sessions(state);
    }

    /// Records the result of a session. The shard runs the scheduler after the current input.
    fn end_session(&mut self, state: &mut ShardState, session: &Session, mut result: Result<(), FailureReason>) {
        if result.is_ok() && state.wal_failed {
            result = Err(FailureReason::WalFailed);
        }
        let succeeded = result.is_ok();
        let (partition, peer) = session.peer_replica();
        if let Err(reason) = result {
            self.on_failure(state, (partition, peer), &reason);
            if session.kind == SessionKind::Transfer {
                self.transfers.on_failed((partition, peer), &reason, state.now.instant);
            }
            state.effects.push(Effect::Event(Event::SessionFailed { kind: session.kind, partition, reason }));
        } else if session.kind != SessionKind::Cleanup {
            state.missing.on_copied(partition, peer);
        }
        match session.kind {
            SessionKind::Transfer if succeeded => self.transfers.on_copied((partition, peer)),
            SessionKind::Transfer => {}
            SessionKind::Repair => {
                self.anti_entropy.on_session_ended(state, (partition, peer), succeeded, session.has_copied)
            }
            SessionKind::Gather => {
                if let Some(barrier) = session.barrier {
                    self.gathering.finish((partition, peer), succeeded.then_some(barrier));
                }
            }
            SessionKind::Cleanup => {
                self.cleanup.on_session_ended(partition, succeeded);
                if succeeded && !session.has_kept_keys {
                    state.hints.incomplete_partitions.remove(&partition);
                }
            }
        }
        self.has_free_slot = true;
    }

    /// Backs off from an overloaded peer, or records that a replica is corrupt.
    fn on_failure(&mut self, state: &mut ShardState, replica: PeerReplica, reason: &FailureReason) {
        match reason {
            FailureReason::NoResponse(_, RpcError::Lost | RpcError::NotAccepted)
            | FailureReason::Rejected(_, Rejection::Overloaded | Rejection::Timeout) => {
                if let Some(peer) = state.peer_core(replica) {
                    state.pacing.on_overloaded(peer, state.now.instant);
                }
            }
            FailureReason::Rejected(_, rejection @ (Rejection::NoData | Rejection::Restoring)) => {
                self.anti_entropy.mark_corrupt(replica);
                if *rejection == Rejection::Restoring {
                    state.missing.on_source_restoring(replica.0, replica.1);
                }
            }
            FailureReason::Rejected(_, Rejection::Unreadable) | FailureReason::Unreadable { is_corrupt: true, .. } => {
                self.anti_entropy.mark_corrupt(replica);
            }
            _ => {}
        }
    }
}
