//! The shard: the state machine that one CPU core runs. `Shard::handle` dispatches each input to a component.
//!
//! ```text
//!   admission     decides whether a request starts, waits or is refused
//!   coordinator   client requests, including those that peers forward
//!   replica       peer requests for the keys of this shard
//!   paxos         requests for linearizable keys, and votes on them
//!   repair        hint replay, anti-entropy, cleanup, and the transfers of a layout change
//!   gc            garbage collection of tombstones
//!       └── all of them share `state`: the keys in use, the WAL, disk reads and RPCs
//! ```
//! Invariants, and where they are asserted:
//! - Each request gets exactly one reply, no later than one tick after its deadline (`RequestTable::insert`,
//!   `Replication::mark_replied`, `RequestTable::finish_expiry`).
//! - An actor creates its dots in order, and uses each of them once (`Actor::mark_dot_used`).
//! - A key has a single newest version set, on which every write and merge builds (`ShardState::enqueue`,
//!   `ShardState::append_versions`).
//! - Nothing is acknowledged before it has been fsynced (`KeyQueues::on_durable`, and `on_durable` of the writes).

mod layout_change;
mod introspection;
mod statistics;
mod admission;
mod peer_requests;
mod completions;
mod gc_steps;
mod ticks;

use std::sync::Arc;

pub use sloop_hedging::peers::Health;
use sloop_wire::types::{ActorId, Instant, Now, WallTime};
pub use statistics::VotingStatus;

use super::admission::Admission;
use super::admission::write_stall::WriteStall;
use super::coordinator::Coordinator;
pub use super::coordinator::staleness::RegionLag;
use super::gc::GarbageCollector;
use super::io::{Effect, Effects, Input};
use super::limits::MAX_RESUMED_BYTES;
use super::merkle::MerkleTrees;
use super::paxos::Paxos;
use super::paxos::recovery::Recovery;
use super::paxos::source::Barriers;
use super::peer::{PeerResponse, Rejection};
use super::repair::{Repair, copy_check};
use super::ring::View;
use super::state::ShardState;
pub use super::state::config::ShardConfig;
use super::state::continuations::{ReplyTo, Requester};
use crate::io::store::LocalStore;
use crate::pause::Pauses;
use crate::repair::hint_replay;
use crate::shard::layout_change::LayoutChangeProgress;

/// The replication protocol for the partitions that map to one CPU core.
#[derive(Debug)]
pub struct Shard {
    state: ShardState,
    admission: Admission,
    write_stall: WriteStall,
    coordinator: Coordinator,
    paxos: Paxos,
    repair: Repair,
    recovery: Recovery,
    barriers: Barriers,
    gc: GarbageCollector,
    progress: LayoutChangeProgress,
}

impl Shard {
    /// Creates a shard from its settings and recovered state.
    pub fn new(now: Instant, config: ShardConfig) -> Shard {
        let mut shard = Shard {
            admission: Admission::new(config.seed, config.max_queued_bytes),
            write_stall: WriteStall::default(),
            coordinator: Coordinator::new(config.seed, config.spare_actor),
            paxos: Paxos::new(&config),
            repair: Repair::new(&config),
            recovery: Recovery::default(),
            barriers: Barriers::default(),
            gc: GarbageCollector::new(now, config.tombstone_grace, config.saved_clock),
            progress: LayoutChangeProgress::default(),
            state: ShardState::new(Now { instant: now, wall: WallTime(0) }, config),
        };
        shard.repair.on_view(&mut shard.state);
        shard.recovery.on_view(&shard.state);
        shard
    }

    /// Handles one input, and appends the resulting effects to `effects` in order.
    #[inline]
    pub fn handle(&mut self, now: Now, input: Input, store: &mut impl LocalStore, effects: &mut Effects) {
        self.state.pauses.observe(now);
        self.state.now = now;
        self.state.store_room = store.room();
        std::mem::swap(&mut self.state.effects, effects);
        let mut counted = self.state.effects.len();
        self.dispatch(input, store);
        if !self.state.pulled_keys.is_empty() {
            self.merge_pulled_keys();
        }
        if self.repair.has_free_slot {
            self.repair.start_sessions(&mut self.state, store.merkle_trees());
            self.report_progress();
        }
        self.run_local_gc_steps(store.merkle_trees());
        let mut budget = MAX_RESUMED_BYTES;
        // Each reply makes room for another request, which may itself be answered at once.
        loop {
            self.coordinator.run(&mut self.state, store);
            while let Some((reply_to, request)) = self.coordinator.next_subrequest() {
                self.on_request(reply_to, request, store);
            }
            if self.paxos.has_work(&self.state) {
                self.paxos.run(&mut self.state, store);
                for (id, value_bytes) in self.paxos.router.parked.drain(..) {
                    self.admission.park(now.instant, id, value_bytes);
                }
            }
            self.coordinator.finish_subrequests(&mut self.state);
            for effect in &self.state.effects[counted..] {
                if let Effect::Reply { id, outcome } = effect {
                    self.admission.on_reply(now.instant, *id, outcome);
                }
            }
            counted = self.state.effects.len();
            if !self.continue_waiting_request(store, &mut budget) {
                break;
            }
        }
        std::mem::swap(&mut self.state.effects, effects);
    }

    fn dispatch(&mut self, input: Input, store: &mut impl LocalStore) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        match input {
            Input::Request { id, tenant, request, arrival } => self.admit(id, tenant, request, arrival, store),
            Input::PeerRequest { ticket, sender, request, arrival } => {
                self.on_peer_request(ReplyTo { requester: Requester::Peer(ticket), arrival }, sender, request, store);
            }
            Input::PeerResponse { request, response } => {
                if let Some(request) = state.complete_rpc(request, &response) {
                    self.on_response(request, response);
                }
            }
            Input::Loaded { load, result } => self.on_loaded(load, result),
            Input::Scanned { scan, page } => self.on_scanned(scan, page),
            Input::ChangeLogRead { id, page } => self.on_change_log_read(id, page),
            Input::ChangeLogUnreadable { id } => {
                self.answer_log_read(id, PeerResponse::Rejected(Rejection::Unreadable))
            }
            Input::ChangeLogDiscarded { layout } => self.progress.on_log_discarded(layout),
            Input::QueueRead { partition, page } => gc.on_queue_read(state, partition, page),
            Input::Synced { through } => {
                self.on_synced(through);
                self.barriers.respond(&mut self.state, store.merkle_trees());
                self.recovery.run_copies(&mut self.state);
            }
            Input::WalFailed { actor } => self.on_wal_failed(actor),
            Input::View(view) => {
                self.on_view(view);
                self.poll_recovery(store.merkle_trees());
            }
            Input::Connected(node) => {
                state.on_connected(node);
                repair.anti_entropy.on_connected(state, node);
                hint_replay::deliver(state);
                self.poll_recovery(store.merkle_trees());
            }
            Input::Suspended(partition) => {
                repair.on_suspended(state, partition);
                self.recovery.restart(state, partition, false);
            }
            Input::Resumed { partition, is_missing } => {
                state.rewrite_acceptor(partition);
                repair.on_resumed(state, partition, is_missing);
                self.recovery.restart(state, partition, is_missing);
            }
            Input::CheckCopies(partition) => copy_check::start(state, partition),
            Input::AcceptLoss(partition) => self.recovery.accept_loss(partition),
            Input::Saturated(is_saturated) => state.is_saturated = is_saturated,
            Input::PeerSaturated(request) => state.on_peer_saturated(request),
            Input::ProbeEchoed { read_at_ms } => state.pauses.on_probe_echoed(state.now.instant, read_at_ms),
            Input::Timers => {
                state.probe_lags();
                coordinator.on_timers(state);
                self.time_out_requests();
            }
            Input::LoadSample(sample) => {
                state.lag.cpu_time = sample.cpu_time;
                state.lag.background_bytes = sample.background_bytes;
                state.throttle.on_load_sample(state.now.instant, sample);
            }
            Input::Draining => self.paxos.on_draining(state),
            Input::Withdraw(id) => {
                self.admission.withdraw(id);
                self.write_stall.withdraw(|requester, _| requester == Requester::Client(id));
                self.paxos.withdraw(state, Requester::Client(id));
            }
            Input::Tick => self.on_tick(store.merkle_trees()),
        }
    }

    /// Returns the actor and counter to persist at a clean shutdown. The actor is a fresh one if the shard may have
    /// lost dots of the current one.
    pub fn actor(&self) -> (ActorId, u64) {
        self.state.actor.after_shutdown()
    }

    /// Changes the limit on background work, in bytes per second, also for work that is in progress.
    pub fn set_background_rate(&mut self, rate: u64) {
        self.state.throttle.set_max_rate(self.state.now.instant, rate);
    }

    /// Returns whether writes are waiting for room in the store. The caller should then read no further large ones.
    pub fn has_stalled_writes(&self) -> bool {
        self.write_stall.len() > 0
    }

    /// Returns the shard's current view of the cluster.
    pub fn view(&self) -> &View {
        &self.state.view
    }

    /// Returns the cluster time as of the last input.
    pub fn cluster_time(&self) -> WallTime {
        self.state.cluster_time()
    }

    /// Records that the shard's thread is running, even if it has no input. Returns whether this ends a pause.
    #[inline]
    pub fn observe_time(&mut self, now: Now) -> bool {
        self.state.pauses.observe(now)
    }

    /// Returns the pauses of the shard's thread.
    #[inline]
    pub fn pauses(&self) -> &Pauses {
        &self.state.pauses
    }

    /// Returns when the shard next needs [`Input::Timers`], for example to hedge a request.
    pub fn next_timer(&mut self) -> Option<Instant> {
        self.coordinator.next_timer().into_iter().chain(self.paxos.next_timer()).chain(self.state.lag.probe_at).min()
    }

    /// Installs a new cluster view, and applies it to the requests in flight.
    fn on_view(&mut self, view: Arc<View>) {
        let Shard { state, coordinator, repair, gc, progress, .. } = self;
        if view.newest_layout_id() != state.view.newest_layout_id() || view.change.is_some() {
            gc.abort_rounds(state);
        }
        let previous = state.set_view(view);
        state.end_outdated_ballots(&previous);
        if !state.view.has_same_placement(&previous) {
            repair.reset_gathering(state);
        }
        // This visits every partition.
        if !state.view.has_same_topology(&previous) {
            repair.on_view(state);
            self.recovery.on_view(state);
        }
        if state.view.newest_layout_id() != previous.newest_layout_id() {
            state.reject_outdated();
        }
        coordinator.on_view(state, &previous);
        hint_replay::deliver(state);
        progress.enter_step(state);
    }

    /// Continues to recover, transfer and catch up registers, which may complete the step of a layout change.
    fn poll_recovery(&mut self, trees: &MerkleTrees) {
        self.barriers.respond(&mut self.state, trees);
        self.state.poll_hint_wait();
        let has_streamed = self.repair.transfers.is_complete(&self.state);
        self.recovery.poll(&mut self.state, trees, has_streamed);
        self.report_progress();
    }

    fn report_progress(&mut self) {
        let has_transferred_all = self.repair.transfers.is_complete(&self.state) && self.recovery.has_transferred_all();
        self.progress.report(&mut self.state, has_transferred_all, self.repair.transfers.is_abandoned);
    }
}

#[cfg(test)]
mod tests;
