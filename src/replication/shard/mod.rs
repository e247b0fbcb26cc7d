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

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use sloop_hedging::peers::Health;
use sloop_wire::message::{OperationNumber, Refusal, Request};
use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Instant, Key, NodeId, Now, WallTime};

use super::admission::write_stall::{Write, WriteStall};
use super::admission::{Admission, capacity};
use super::causality::VersionSet;
use super::coordinator::Coordinator;
pub use super::coordinator::staleness::RegionLag;
use super::coordinator::staleness::replication_lag;
use super::gc::GarbageCollector;
use super::io::{Cached, Effect, Effects, Input, LoadResult, ScanResult, SenderState, Unreadable};
use super::limits::MAX_RESUMED_BYTES;
use super::merkle::MerkleTrees;
use super::paxos::recovery::Recovery;
use super::paxos::source::Barriers;
use super::paxos::{Paxos, acceptor};
use super::peer::{
    AcceptorStatus, GcRequest, GcStep, PeerRequest, PeerResponse, PeerResult, Rejection, has_large_value,
};
use super::repair::{OutOfSync, Repair, SessionInput, copy_check, serve};
use super::replica;
use super::ring::{Resource, View};
use super::state::ShardState;
pub use super::state::config::ShardConfig;
use super::state::continuations::{
    InFlight, KeyTask, LoadPurpose, LogReader, ReplyTo, RequestRpc, Requester, RpcPurpose, ScanPurpose,
};
use super::state::key_queues::KeyVersions;
use super::state::pending_responses::{PendingResponse, ReplicaRequest};
use super::state::rpc::PendingRpc;
use crate::changes::LogPage;
use crate::ids::{LoadId, Lsn, RequestId, ScanId};
use crate::io::arrival::Arrival;
use crate::io::stats::Stats;
use crate::io::store::{AdmissionError, LocalStore};
use crate::io::tenant::Tenant;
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

/// Where and why a shard does not vote on linearizable keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VotingStatus {
    /// The partitions in which it does not vote yet.
    pub recovering: Vec<Partition>,
    /// Whether it has restarted, and is about to vote again. Until it does, stopping another replica would leave some
    /// keys without a majority.
    pub is_rejoining: bool,
    /// Whether a partition waits for the operator to accept the loss of its majority.
    pub has_lost_majority: bool,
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
        std::mem::swap(&mut self.state.effects, effects);
        let mut counted = self.state.effects.len();
        self.dispatch(input, store);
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

    /// Returns the counters since startup and the current gauges.
    pub fn stats(&self) -> Stats {
        let ShardState { hints, view, .. } = &self.state;
        let stats = Stats {
            requests_queued: (self.admission.queued() + self.write_stall.len()) as u64,
            hints_pending: hints.len() as u64,
            hints_bytes: hints.bytes() as u64,
            partitions_with_lost_hints: hints.incomplete_partitions.len() as u64,
            partitions_missing: self.state.missing.len() as u64,
            partitions_recovering: self.recovery.recovering().count() as u64,
            dedup_operations: self.state.keys.dedup.len(),
            dedup_window: self.state.keys.dedup.window(self.state.now.instant),

            collection_lag_seconds: self.gc.lag(&self.state).as_secs(),
            members_cleaning_up: view.members.iter().filter(|member| !view.has_cleaned_up(member.node)).count() as u64,
            ..self.state.stats
        };
        let stats = self.state.throttle.add_stats(self.repair.add_stats(stats));
        let with_hints = |since: Option<Instant>| since.into_iter().chain(hints.oldest()).min();
        Stats {
            differing_since: with_hints(stats.differing_since),
            handoff_since: with_hints(stats.handoff_since),
            ..stats
        }
    }

    /// Returns where and why the shard does not vote on linearizable keys.
    pub fn voting(&self) -> VotingStatus {
        VotingStatus {
            recovering: self.recovery.recovering().collect(),
            is_rejoining: self.recovery.is_rejoining(&self.state),
            has_lost_majority: self.recovery.has_lost_majority(),
        }
    }

    /// Returns the health of a peer's worst core, and the peer's p99 read latency.
    pub fn health_of(&self, peer: NodeId) -> (Health, Duration) {
        let (health, p99) = self.state.peers.worst(peer, self.state.now.instant);
        (health, p99 + self.state.rtt(peer))
    }

    /// Returns how long a request has waited for round trips to distant members. After the reply, this is known until
    /// the next tick.
    #[inline]
    pub fn network_wait(&self, request: RequestId) -> Duration {
        self.state.network_waits.total(request)
    }

    /// Returns the partitions that are out of sync with another replica, oldest difference first.
    pub fn out_of_sync(&self) -> Vec<OutOfSync> {
        self.repair.out_of_sync(&self.state)
    }

    /// Returns how far this shard is behind each region as of the last input, or nothing if there is only one region.
    /// This visits every partition.
    pub fn replication_lag(&self) -> Vec<RegionLag> {
        replication_lag(&self.state)
    }

    /// Starts or queues a new client request.
    #[inline]
    fn admit(
        &mut self,
        id: RequestId,
        tenant: Tenant,
        request: Request,
        arrival: Arrival,
        store: &mut impl LocalStore,
    ) {
        let reply_to = ReplyTo { requester: Requester::Client(id), arrival };
        // A consumer polls even an idle cluster.
        if !matches!(request, Request::Changes(_)) {
            self.gc.pace.on_request();
            self.state.keep_measuring_lags();
        }
        // Listings are limited by the number of scans.
        let Some(key) = request.key() else { return self.on_request(reply_to, request, store) };
        let class = self.admission.classify(&self.state, store.merkle_trees(), tenant, key, &request);
        // A large write waits for memory in its socket, and may have used up its time there.
        if has_large_value(&request) && arrival.deadline.since(self.state.now.instant) < request.timeout() / 2 {
            return self.state.refuse(reply_to.requester, Refusal::RequestMemory);
        }
        if !self.admission.admits(&class) {
            return self.admission.enqueue(self.state.now.instant, id, &class, request, arrival);
        }
        self.on_request(reply_to, request, store);
        if !matches!(self.state.effects.last(), Some(Effect::Reply { id: replied, .. }) if *replied == id) {
            self.admission.on_started(self.state.now.instant, id, &class);
        }
    }

    /// Starts or rejects one request that was waiting for the store or for its window. Returns false if none is ready.
    #[inline]
    fn continue_waiting_request(&mut self, store: &mut impl LocalStore, budget: &mut usize) -> bool {
        let now = self.state.now.instant;
        if let Some(reply_to) = self.state.stalled_writes.pop_front() {
            if self.write_stall.on_store_full(now) {
                self.write_stall.push(now, reply_to, Write::Admitted);
            } else {
                self.reject_stalled(reply_to.requester, &Write::Admitted);
            }
        } else if self.write_stall.is_active()
            && *budget > 0
            && !store.is_backlogged()
            && let Some((reply_to, write, may_start)) = self.write_stall.pop(now, budget)
        {
            match write {
                write if !may_start => self.reject_stalled(reply_to.requester, &write),
                Write::Client(request) => self.on_request(reply_to, *request, store),
                Write::Peer(sender, request) => self.on_peer_request(reply_to, sender, request, store),
                Write::Admitted => *budget = budget.saturating_sub(self.resume_admitted(reply_to.requester, store)),
            }
        } else if let Some((id, request, arrival)) = self.admission.next_admitted(now) {
            self.on_request(ReplyTo { requester: Requester::Client(id), arrival }, *request, store);
        } else if let Some(id) = self.admission.next_rejected() {
            self.state.refuse(Requester::Client(id), Refusal::Queue);
        } else {
            return false;
        }
        true
    }

    /// Continues an admitted write that has waited for room in the store, and estimates the bytes that it has logged.
    fn resume_admitted(&mut self, requester: Requester, store: &mut impl LocalStore) -> usize {
        let state = &mut self.state;
        let key =
            replica::resume(state, store, requester).or_else(|| self.coordinator.resume_write(state, store, requester));
        match key.and_then(|key| state.busy_versions(&key)) {
            Some(Cached::Hit(Some(versions))) => versions.bytes(),
            _ => 0,
        }
    }

    /// Refuses a write for which the store has no room, and which cannot wait any longer.
    fn reject_stalled(&mut self, requester: Requester, write: &Write) {
        match write {
            Write::Client(_) => self.state.refuse(requester, Refusal::DiskBacklog),
            Write::Peer(_, request) => self.refuse_peer(requester, request, Refusal::DiskBacklog),
            Write::Admitted if self.state.pending_responses.contains(&requester) => {
                self.state.record_refusal(Refusal::DiskBacklog);
                self.state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::Overloaded));
            }
            Write::Admitted => self.coordinator.refuse_write(&mut self.state, requester),
        }
    }

    /// Refuses a peer's request. The peer turns to another replica, except that only a hung disk changes the proposer.
    fn refuse_peer(&mut self, requester: Requester, request: &PeerRequest, cause: Refusal) {
        let is_hung = self.write_stall.is_hung(self.state.now.instant) || self.state.is_wal_stalled();
        let rejection = if !is_proposal(request) {
            Rejection::Overloaded
        } else if cause == Refusal::DiskBacklog && is_hung {
            Rejection::DiskHung
        } else {
            return self.state.refuse(requester, cause);
        };
        self.state.record_refusal(cause);
        self.state.respond(requester, PeerResponse::Rejected(rejection));
    }

    /// Starts a client's request, unless the store or the shard has no room for it. A write that the store rejects for
    /// another reason goes to another replica.
    #[inline]
    fn on_request(&mut self, reply_to: ReplyTo, request: Request, store: &mut impl LocalStore) {
        let Shard { state, coordinator, paxos, .. } = self;
        let key = linearizable_key(&request);
        let mut store_error = None;
        if request.is_write() {
            if reply_to.arrival.has_stalled(&state.pauses) {
                return state.return_stalled(reply_to);
            }
            store_error = store.admit_to(|| request.partition(state.ring), || request.may_shrink()).err();
        }
        if let Some(AdmissionError::Overloaded { .. }) = store_error
            && (key.is_none() || state.is_replica(request.partition(state.ring)))
            && self.write_stall.on_store_full(state.now.instant)
        {
            return self.write_stall.push(state.now.instant, reply_to, Write::Client(Box::new(request)));
        }
        if let Err(cause) = capacity::check_request(state, &request) {
            return state.refuse(reply_to.requester, cause);
        }
        match (key, store_error) {
            (Some(key), _) if matches!(request, Request::Get(_)) && request.validate().is_ok() => {
                paxos.reader.start(state, store, &mut paxos.router, reply_to, key);
            }
            // Only the store of the proposer matters, which may be another node.
            (Some(key), _) => paxos.router.on_request(state, reply_to, key, request, None),
            (None, None) => coordinator.on_request(state, store, reply_to, request),
            (None, Some(AdmissionError::Overloaded { .. })) => state.refuse(reply_to.requester, Refusal::DiskBacklog),
            (None, Some(error)) => match request.validate() {
                Ok(()) => coordinator.forward(state, reply_to, request, Some(error.to_server_error(state.core))),
                Err(invalid) => state.reply(reply_to.requester, Err(invalid)),
            },
        }
    }

    /// Serves a peer's request. If the peer uses an older layout, the request is rejected with the id of the newer one.
    fn on_peer_request(
        &mut self,
        mut reply_to: ReplyTo,
        sender: SenderState,
        mut request: PeerRequest,
        store: &mut impl LocalStore,
    ) {
        if !matches!(
            request,
            PeerRequest::Gc(_)
                | PeerRequest::Ping(_)
                | PeerRequest::CountHints { .. }
                | PeerRequest::Changes(..)
                | PeerRequest::Gather(_)
        ) {
            self.gc.pace.on_request();
        }
        if request.is_read() || request.is_write() {
            self.state.keep_measuring_lags();
        }
        let Shard { state, coordinator, paxos, .. } = self;
        // A gateway passes a write on even if it cannot store its own copy.
        if let PeerRequest::Merge(merge) = &mut request
            && !merge.pass_to.is_empty()
            && state.has_capacity()
        {
            reply_to = state.pass_on(reply_to, sender, merge);
        }
        if request.is_write()
            && let Err(rejection) = store.admit_to(|| request.partition(state.ring), || request.may_shrink())
        {
            return match rejection {
                AdmissionError::Overloaded { .. } if self.write_stall.on_store_full(state.now.instant) => {
                    self.write_stall.push(state.now.instant, reply_to, Write::Peer(sender, request))
                }
                AdmissionError::Overloaded { .. } => {
                    self.refuse_peer(reply_to.requester, &request, Refusal::DiskBacklog)
                }
                rejection => state.respond(reply_to.requester, PeerResponse::Rejected(rejection.into())),
            };
        }
        if let Some(rejection) = check_peer_request(state, sender, &request) {
            return state.respond(reply_to.requester, PeerResponse::Rejected(rejection));
        }
        if let Err(cause) = capacity::check_peer_request(state, &request) {
            return self.refuse_peer(reply_to.requester, &request, cause);
        }
        match request {
            PeerRequest::Forward(request) => match linearizable_key(&request) {
                Some(key) => paxos.router.on_request(state, reply_to, key, *request, Some(sender)),
                None => coordinator.on_forwarded(state, store, reply_to, *request),
            },
            PeerRequest::Vote(vote) => acceptor::on_request(state, store, reply_to, vote),
            PeerRequest::Confirm(confirm) => {
                replica::serve_when_loaded(state, store, reply_to, ReplicaRequest::Confirm(confirm))
            }
            PeerRequest::QuorumRead(key) => paxos.reader.start(state, store, &mut paxos.router, reply_to, key),
            PeerRequest::Withdraw { key, operation } => {
                self.write_stall.withdraw(|_, request| {
                    request.and_then(Request::key) == Some(&key)
                        && request.and_then(Request::operation).map(OperationNumber::of) == Some(operation)
                });
                for waiter in paxos.router.forwarded_waiters(&key, operation) {
                    paxos.withdraw(state, waiter);
                }
                state.respond(reply_to.requester, PeerResponse::Ack);
            }
            PeerRequest::CountHints { target, .. } if target == state.view.me => {
                state.respond(reply_to.requester, state.report_hints());
            }
            PeerRequest::CountHints { partition, target } => {
                state.respond(reply_to.requester, state.count_hints(partition, target));
            }
            PeerRequest::Ping(_) => state.respond(reply_to.requester, PeerResponse::Ack),
            PeerRequest::Fetch(fetch) => replica::on_fetch(state, store, reply_to, fetch),
            PeerRequest::Merge(merge) => replica::on_merge(state, store, reply_to, merge),
            PeerRequest::Offer(offer) => {
                replica::serve_when_loaded(state, store, reply_to, ReplicaRequest::Offer(offer))
            }
            PeerRequest::Sending(key) => replica::expect(state, reply_to, key),
            PeerRequest::Compare(compare) => {
                let response = serve::compare(state, &compare, store.merkle_trees());
                state.respond(reply_to.requester, response);
            }
            PeerRequest::Pull(pull) => serve::on_pull(state, reply_to, pull),
            PeerRequest::Recover(peer) => self.barriers.on_request(state, reply_to, peer, store.merkle_trees()),
            PeerRequest::List(list) => replica::on_list(state, reply_to, *list),
            PeerRequest::Changes(_, query) => replica::on_changes(state, reply_to, *query),
            PeerRequest::Gather(gather) => {
                self.repair.gathering.on_request(state, reply_to, gather, store.merkle_trees())
            }
            // Garbage collection requires that both nodes use the same layout and that no layout change is in progress.
            PeerRequest::Gc(_) if sender.layout != state.view.newest_layout_id() || state.view.change.is_some() => {
                let rejection = Rejection::LayoutMismatch(state.view.newest_layout_id());
                state.respond(reply_to.requester, PeerResponse::Rejected(rejection));
            }
            PeerRequest::Gc(request) => self.run_gc_step(Some(reply_to), *request, store.merkle_trees()),
        }
    }

    /// Runs this shard's own part of the garbage collection rounds that it leads.
    fn run_local_gc_steps(&mut self, trees: &MerkleTrees) {
        while let Some(request) = self.gc.local_requests.pop_front() {
            self.run_gc_step(None, request, trees);
        }
    }

    /// Runs a step of garbage collection. Only the drain step waits for operations in flight.
    fn run_gc_step(&mut self, reply_to: Option<ReplyTo>, request: GcRequest, trees: &MerkleTrees) {
        let is_drain = request.step == GcStep::Drain;
        let in_flight = if is_drain { self.in_flight(request.partition) } else { BTreeSet::new() };
        self.gc.on_request(&mut self.state, reply_to, request, &in_flight, trees);
    }

    /// Routes the response or failure of an RPC to its continuation.
    fn on_response(&mut self, request: PendingRpc, response: PeerResult) {
        let Shard { state, coordinator, paxos: Paxos { reader, router, proposer }, repair, gc, .. } = self;
        let PendingRpc { to, partition, purpose, .. } = request;
        match purpose {
            RpcPurpose::Coordinator(requester, rpc) => coordinator.on_response(state, requester, rpc, to, response),
            RpcPurpose::ToGateway(requester, others) => {
                coordinator.on_gateway_response(state, requester, to, &others, &response)
            }
            RpcPurpose::PassedOn(ticket) => state.on_passed_on(ticket, to, response),
            RpcPurpose::Propose(requester, attempt) => router.on_response(state, requester, attempt, response),
            RpcPurpose::QuorumRead(requester) => reader.on_response(state, router, requester, to, response),
            RpcPurpose::Vote(key, round, is_accept) => {
                proposer.on_response(state, router, (&key, round, is_accept), to, response)
            }
            RpcPurpose::Ping(peer) => state.on_ping_response(partition, peer, &response),
            RpcPurpose::LagProbe(sent_at) => state.lag.on_pong(state.now.instant, to, sent_at, &response),
            RpcPurpose::CountHints(peer) => state.hint_wait.on_response(state.now.instant, peer, &response),
            RpcPurpose::HintPoll(core) => {
                let network_time = state.network_time(to);
                state.sloppy_writes.on_response(state.now.instant, core, network_time, &response);
            }
            RpcPurpose::Hint(hint) => hint_replay::on_response(state, &hint, &response),
            RpcPurpose::ReadRepair | RpcPurpose::Announcement | RpcPurpose::Withdrawal => {}
            RpcPurpose::Compare(id) => repair.anti_entropy.on_compared(state, id, response),
            RpcPurpose::TransferCheck(layout) => {
                repair.transfers.on_checked(state.now.instant, layout, (partition, to), response)
            }
            RpcPurpose::Gather(id) => repair.on_gather_compared(state, id, to, response),
            RpcPurpose::CopyCheck(layout) => copy_check::on_response(state, layout, (partition, to), response),
            RpcPurpose::Recover(jobs) => self.recovery.on_compared(state, &jobs, to, &response),
            RpcPurpose::Copy(id) => {
                self.recovery.copies.on_pulled(state, id, response);
                self.recovery.run_copies(state);
            }
            RpcPurpose::Session(id, _) => repair.on_session_input(state, id, SessionInput::Response(response)),
            RpcPurpose::Push(id, key) => repair.on_session_input(state, id, SessionInput::PushResponse(key, response)),
            RpcPurpose::Gc(round) => gc.on_round_response(state, partition, round, to, response),
        }
    }

    /// Routes the result of a disk read to its continuation.
    fn on_loaded(&mut self, load: LoadId, result: LoadResult) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        state.lag.on_loaded(state.now.instant, load, &result);
        let (purpose, result) = state.store_reads.on_loaded(load, result);
        match purpose {
            LoadPurpose::Fetch(requester) => replica::on_fetch_loaded(state, requester, result),
            LoadPurpose::Read(requester, attempt) => coordinator.on_local_read(state, requester, attempt, result),
            LoadPurpose::QuorumRead(requester) => {
                self.paxos.reader.on_loaded(state, &mut self.paxos.router, requester, result)
            }
            LoadPurpose::KeyTasks(key) => {
                self.on_key_loaded(load, &key, result);
                self.recovery.run_copies(&mut self.state);
            }
            LoadPurpose::Hint(hint) => hint_replay::on_loaded(state, hint, result),
            LoadPurpose::Push(id, key) => repair.on_session_input(state, id, SessionInput::Loaded(key, result)),
            LoadPurpose::Agree(partition, round, index) => gc.on_key_loaded(state, (partition, round, index), result),
            LoadPurpose::Settle(partition, round) => gc.on_swept_key_loaded(state, partition, round, result),
        }
    }

    /// Runs the queued tasks of a key that has been loaded. Each task builds on the result of the previous one.
    ///
    /// The first load of a large key returns only its head, which is enough for a write that replaces all values. The
    /// values are loaded once a task needs them.
    fn on_key_loaded(&mut self, load: LoadId, key: &Key, result: LoadResult) {
        let mut tasks = self.state.keys.take_tasks(key);
        let mut newest = match result {
            Ok(newest) => newest,
            // The stored versions are lost, so the key starts out empty. They may have had dots of the current actor.
            Err(unreadable) if unreadable.is_undecodable => {
                self.state.actor.record_key_removal(self.state.ring.partition(key));
                self.state.ballots.on_register_removed();
                self.recovery.on_undecodable(&mut self.state, key);
                None
            }
            Err(unreadable) => {
                for task in &tasks {
                    self.fail_task(key, task, &unreadable);
                }
                return;
            }
        };
        // Admission control has not seen how much these writes log together. The rest wait until the store has.
        let mut budget = MAX_RESUMED_BYTES;
        while let Some(task) = tasks.pop_front() {
            if budget == 0
                && let Some(reply_to) = self.waiting_write(&task)
            {
                self.state.stalled_writes.push_back(reply_to);
                continue;
            }
            if newest.as_deref().is_some_and(|newest| newest.is_head() && self.needs_values(&task, newest)) {
                tasks.push_front(task);
                return self.state.load_values(load, key.clone(), tasks);
            }
            let last_lsn = self.state.keys.last_lsn();
            newest = self.run_task(key, task, newest);
            if self.state.keys.last_lsn() > last_lsn {
                budget = budget.saturating_sub(newest.as_deref().map_or(0, VersionSet::bytes));
            }
        }
    }

    /// Returns where the reply goes, if the task is a client's write or a peer's merge that has not timed out.
    fn waiting_write(&mut self, task: &KeyTask) -> Option<ReplyTo> {
        match *task {
            KeyTask::Write(requester) => self.coordinator.reply_to(requester),
            KeyTask::Serve(requester) => replica::waiting_merge(&mut self.state, requester),
            _ => None,
        }
    }

    /// Returns whether a task may store or send any of the values that `head` omits.
    fn needs_values(&self, task: &KeyTask, head: &VersionSet) -> bool {
        match task {
            KeyTask::Write(requester) => self.coordinator.needs_values(&self.state, *requester, head),
            KeyTask::Serve(requester) => replica::needs_values(&self.state, *requester, head),
            KeyTask::Merge(versions) | KeyTask::Pulled(_, versions) | KeyTask::Copied(_, versions) => {
                !versions.replaces_values_of(head)
            }
            KeyTask::Vote(_) | KeyTask::Propose(_) => true,
            KeyTask::DropValues => false,
        }
    }

    fn run_task(&mut self, key: &Key, task: KeyTask, newest: KeyVersions) -> KeyVersions {
        let Shard { state, coordinator, paxos: Paxos { router, proposer, .. }, repair, gc, .. } = self;
        match task {
            KeyTask::Write(requester) => coordinator.on_key_loaded(state, requester, newest),
            KeyTask::Serve(requester) => replica::on_key_loaded(state, requester, newest),
            KeyTask::Vote(requester) => acceptor::on_key_loaded(state, requester, newest),
            KeyTask::Propose(round) => proposer.on_key_loaded(state, router, (key, round), newest),
            KeyTask::Merge(versions) => state.merge(key, &versions, newest).0,
            KeyTask::Pulled(id, pulled) => {
                let (merged, lsn) = state.merge_pulled(key, &pulled, newest);
                repair.on_session_input(state, id, SessionInput::Merged { key, pulled: &pulled, merged: &merged, lsn });
                merged
            }
            KeyTask::Copied(id, register) => {
                let (merged, lsn) = state.merge_pulled(key, &register, newest);
                self.recovery.copies.on_merged(id, Some(lsn));
                merged
            }
            KeyTask::DropValues => gc.drop_values(state, key, newest),
        }
    }

    fn fail_task(&mut self, key: &Key, task: &KeyTask, unreadable: &Unreadable) {
        let Shard { state, coordinator, paxos: Paxos { router, proposer, .. }, repair, gc, .. } = self;
        match task {
            KeyTask::Write(requester) => coordinator.on_key_unreadable(state, *requester, unreadable),
            KeyTask::Propose(round) => proposer.on_key_unreadable(state, router, (key, *round), &unreadable.reason),
            KeyTask::Serve(requester) | KeyTask::Vote(requester) => {
                state.respond_if_pending(*requester, PeerResponse::Rejected(Rejection::Unreadable))
            }
            KeyTask::Merge(_) => {}
            KeyTask::Copied(id, _) => self.recovery.copies.on_merged(*id, None),
            KeyTask::DropValues => gc.on_drop_finished(state, key),
            KeyTask::Pulled(id, _) => repair.on_session_input(state, *id, SessionInput::ReadFailed(unreadable.clone())),
        }
    }

    /// Routes a scanned page to its continuation.
    fn on_scanned(&mut self, scan: ScanId, page: ScanResult) {
        let Shard { state, coordinator, repair, .. } = self;
        let (purpose, page) = state.store_reads.on_scanned(scan, page);
        match purpose {
            ScanPurpose::List(requester, attempt) => coordinator.on_local_page(state, requester, attempt, page),
            ScanPurpose::ServeList(requester, standing) => replica::on_list_scanned(state, requester, standing, page),
            ScanPurpose::Pull(requester, pull) => serve::on_scanned(state, requester, &pull, page),
            ScanPurpose::Session(id) => repair.on_session_input(state, id, SessionInput::Scanned(page)),
            ScanPurpose::Copy(id) => {
                self.recovery.copies.on_scanned(state, id, page);
                self.recovery.run_copies(state);
            }
        }
    }

    /// Routes a page of the change log to its continuation.
    fn on_change_log_read(&mut self, id: ScanId, page: Option<Box<LogPage>>) {
        let view = &self.state.view;
        let response = match view.record(view.me) {
            Some(record) => PeerResponse::Changes { generation: record.generation, page },
            None => PeerResponse::Rejected(Rejection::NoData),
        };
        self.answer_log_read(id, response);
    }

    fn answer_log_read(&mut self, id: ScanId, response: PeerResponse) {
        let Shard { state, coordinator, .. } = self;
        let me = state.view.me;
        match state.store_reads.on_log_read(id) {
            LogReader::Coordinator(requester) => {
                coordinator.on_response(state, requester, RequestRpc::Changes, me, Ok(response))
            }
            LogReader::Peer(requester) => state.respond_if_pending(requester, response),
        }
    }

    /// Continues the writes and peer requests that were waiting for the fsync of the records up to `through`.
    fn on_synced(&mut self, through: Lsn) {
        let Shard { state, coordinator, repair, .. } = self;
        state.lag.record(Resource::DiskWrites, state.now.instant.since(state.keys.progress_at));
        state.keys.progress_at = state.now.instant;
        state.keys.on_durable(through);
        while let Some(requester) = state.keys.pop_durable_waiter() {
            match state.pending_responses.remove(requester) {
                Some((_, PendingResponse::Durable(response))) => state.respond(requester, response),
                Some((reply_to, pending)) => state.pending_responses.insert(reply_to, pending),
                None => coordinator.on_durable(state, requester),
            }
        }
        self.paxos.proposer.on_durable(state, &mut self.paxos.router);
        repair.on_durable(state);
    }

    /// Stops accepting writes after a WAL failure, and fails those in flight. Their records may or may not be on disk,
    /// so the shard switches to another actor.
    fn on_wal_failed(&mut self, actor: ActorId) {
        let Shard { state, coordinator, .. } = self;
        state.wal_failed = true;
        state.actor.replace(actor);
        state.ballots.end_all(state.now.instant);
        for requester in state.keys.on_wal_failed() {
            if state.pending_responses.contains(&requester) {
                state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::WalFailed));
            } else {
                coordinator.on_wal_failed(state, requester);
            }
        }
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
        self.progress.report(&mut self.state, has_transferred_all);
    }

    fn on_tick(&mut self, trees: &MerkleTrees) {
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

    /// Reports when this shard has nothing left of the partitions that it does not hold.
    fn report_cleanup(&mut self, trees: &MerkleTrees) {
        let mut report = std::mem::take(&mut self.gc.cleanup_report);
        let state = &self.state;
        let has_keys = |partition: &Partition| trees.summary(*partition).keys > 0 || state.is_missing(*partition);
        let has_work = |partition: &Partition| !self.in_flight(*partition).is_empty();
        let is_clean = || {
            let unreplicated = || state.partitions().filter(|partition| !state.is_replica(*partition));
            let mut in_use = unreplicated().filter(has_keys).chain(unreplicated().filter(has_work));
            !in_use.any(|partition| state.view.must_not_store(partition))
        };
        let effect = report.poll(state, is_clean);
        self.state.effects.extend(effect);
        self.gc.cleanup_report = report;
    }

    /// Times out the requests whose deadline has passed, and frees their resources.
    fn time_out_requests(&mut self) {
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

    /// Returns every operation that holds versions of a partition. Omitting one could resurrect deleted values.
    fn in_flight(&self, partition: Partition) -> BTreeSet<InFlight> {
        let Shard {
            state,
            coordinator,
            paxos,
            repair,
            recovery,
            barriers: _,
            gc: _,
            progress: _,
            admission: _,
            write_stall: _,
        } = self;
        let mut requests = coordinator.requests_of(partition);
        requests.extend(state.pending_responses.matching(|pending| pending.partition(state.ring) == Some(partition)));
        let rpcs = state.rpcs.carrying_versions_of(partition).into_iter().map(InFlight::PeerRequest);
        let loads = state.store_reads.loads_of(partition).into_iter().map(InFlight::Load);
        let sessions = repair.sessions.iter().filter(|(_, session)| session.partition == partition);
        let sessions = sessions.map(|(id, _)| InFlight::Session(*id));
        let copies = recovery.copies.running(partition).map(InFlight::Copy);
        let rounds = paxos.proposer.rounds_of(partition).into_iter().map(InFlight::Round);
        requests
            .into_iter()
            .map(InFlight::Request)
            .chain(rpcs)
            .chain(rounds)
            .chain(loads)
            .chain(sessions)
            .chain(copies)
            .collect()
    }
}

/// Returns the key of a request that needs a Paxos round. [`Request::Siblings`] only inspects the local replica.
#[inline]
fn linearizable_key(request: &Request) -> Option<Key> {
    request.key().filter(|key| key.is_linearizable() && !matches!(request, Request::Siblings(_))).cloned()
}

/// Returns whether a peer asks this shard to propose a write.
fn is_proposal(request: &PeerRequest) -> bool {
    matches!(request, PeerRequest::Forward(request) if linearizable_key(request).is_some())
}

/// Returns the reason to reject a peer's request up front, if there is one.
fn check_peer_request(state: &mut ShardState, sender: SenderState, request: &PeerRequest) -> Option<Rejection> {
    let local_layout = state.view.newest_layout_id();
    if state.view.is_outdated(sender.layout) || reads_from_old_layout(state, sender, request) {
        return Some(Rejection::LayoutMismatch(local_layout));
    }
    if sender.layout.is_newer_than(local_layout) {
        state.effects.push(Effect::SyncLayout(sender.layout));
    }
    if request.is_read() {
        let partition = request.partition(state.ring);
        if !state.view.serves_reads(partition) || state.is_missing(partition) {
            return Some(Rejection::NoData);
        }
    }
    // A replacement cannot confirm a round on behalf of the lost disk, which may have had a newer layout.
    let view = &*state.view;
    if matches!(request, PeerRequest::Gc(_)) && view.layout.contains(view.me) && !view.has_data(&view.layout, view.me) {
        return Some(Rejection::NoData);
    }
    // Garbage collection does not ask this node about the partitions that it must not store. A sender with a newer
    // layout may still store them here unless it is restricted, since no round of the old layout succeeds without it.
    let stops_rounds = sender.layout.is_newer_than(state.view.layout.id()) && !sender.is_restricted;
    let needs_holder = matches!(request, PeerRequest::Forward(_)) || (request.is_write() && !stops_rounds);
    if needs_holder && state.view.must_not_store(request.partition(state.ring)) {
        return Some(Rejection::NotHolder);
    }
    // For the same reason, a restricted node may copy only from one that knows its layout.
    if matches!(request, PeerRequest::Recover(_) | PeerRequest::Pull(_))
        && sender.is_restricted
        && sender.layout != local_layout
    {
        return Some(Rejection::NotHolder);
    }
    state.fences.rejecting_fence(state.ring, sender, request).map(Rejection::StaleRound)
}

/// Returns whether the sender still reads from the old replicas while this node reads from the new ones. A node that
/// was removed while paused may be so far behind that the other nodes write only to the new replicas, so its reads
/// would miss those writes.
fn reads_from_old_layout(state: &ShardState, sender: SenderState, request: &PeerRequest) -> bool {
    let is_behind =
        sender.layout == state.view.newest_layout_id() && !sender.reads_use_layout && state.view.reads_use_newest();
    is_behind && request.is_read()
}

#[cfg(test)]
mod tests;
