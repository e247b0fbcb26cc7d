//! The shard: the state machine that one CPU core runs. `Shard::handle` dispatches each input to a component.
//!
//! ```text
//!   coordinator   client requests, including those that peers forward
//!   replica       peer requests for the keys of this shard
//!   hints         hinted handoff of the writes that replicas missed while they were down
//!   repair        anti-entropy, cleanup, and the transfers of a layout change
//!   gc            garbage collection of tombstones
//!       └── all of them share `state`: the keys in use, the WAL, disk reads and RPCs
//! ```
//! Invariants, and where they are asserted:
//! - Each request gets exactly one reply, no later than one tick after its deadline (`RequestTable::insert`,
//!   `Replication::mark_replied`, `Shard::time_out_requests`).
//! - An actor creates its dots in order, and uses each of them once (`Actor::use_dot`).
//! - A key has one newest set of versions, on which every write and merge builds (`ShardState::enqueue`,
//!   `ShardState::append_versions`).
//! - Nothing is acknowledged before it has been fsynced (`KeyQueues::on_durable`, and `on_durable` of the writes).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use sloop_hedging::peers::Health;
use sloop_wire::message::Request;
use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Instant, Key, NodeId, Now, WallTime};

use super::background_work::BackgroundWork;
use super::coordinator::staleness::local_bound;
use super::coordinator::{Coordinator, fanout};
use super::gc::GarbageCollector;
use super::hints::delivery;
use super::io::{Cached, Effect, Effects, Input, LoadResult, ScanResult, SenderState, Unreadable};
use super::limits::MAX_CONCURRENT_SESSIONS;
use super::merkle::MerkleTrees;
use super::peer::{GcRequest, GcStep, PeerRequest, PeerResponse, PeerResult, Rejection, RpcError};
use super::repair::{OutOfSync, Purpose, Repair};
use super::replica;
use super::ring::View;
use super::state::ShardState;
pub use super::state::config::ShardConfig;
use super::state::continuations::{InFlight, KeyTask, LoadPurpose, ReplyTo, Requester, RpcPurpose, ScanPurpose};
use super::state::key_queues::KeyVersions;
use super::state::pending_responses::{PendingResponse, ReplicaRequest};
use super::state::rpc::PendingRpc;
use super::stats::Stats;
use super::store::{AdmissionError, LocalStore};
use super::view_change::LayoutChangeProgress;
use crate::ids::{LoadId, Lsn, ScanId};

/// The replication protocol for the partitions that map to one CPU core.
#[derive(Debug)]
pub struct Shard {
    state: ShardState,
    coordinator: Coordinator,
    repair: Repair,
    gc: GarbageCollector,
    progress: LayoutChangeProgress,
}

impl Shard {
    /// Creates a shard from its settings and recovered state.
    pub fn new(now: Instant, config: ShardConfig) -> Shard {
        let mut shard = Shard {
            coordinator: Coordinator::new(config.seed, config.spare_actor),
            repair: Repair::new(&config),
            gc: GarbageCollector::new(now, config.tombstone_grace, config.saved_clock),
            progress: LayoutChangeProgress::default(),
            state: ShardState::new(Now { instant: now, wall: WallTime(0) }, config),
        };
        shard.repair.on_view(&mut shard.state);
        shard
    }

    /// Handles one input, and appends the resulting effects to `effects` in order.
    #[inline]
    pub fn handle(&mut self, now: Now, input: Input, store: &mut impl LocalStore, effects: &mut Effects) {
        self.state.now = now;
        std::mem::swap(&mut self.state.effects, effects);
        self.dispatch(input, store);
        if self.repair.has_free_slot {
            self.repair.start_jobs(&mut self.state, store.merkle_trees());
        }
        self.run_local_gc_steps(store.merkle_trees());
        std::mem::swap(&mut self.state.effects, effects);
    }

    fn dispatch(&mut self, input: Input, store: &mut impl LocalStore) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        match input {
            Input::Request { id, request, deadline } => {
                self.on_request(ReplyTo { requester: Requester::Client(id), deadline }, request, store);
            }
            Input::PeerRequest { ticket, sender, request, deadline } => {
                self.on_peer_request(ReplyTo { requester: Requester::Peer(ticket), deadline }, sender, request, store);
            }
            Input::PeerResponse { request, response } => {
                if let Some(request) = state.complete_rpc(request, &response) {
                    self.on_response(request, response);
                }
            }
            Input::Loaded { load, result: found } => self.on_loaded(load, found),
            Input::Scanned { scan, page } => self.on_scanned(scan, page),
            Input::QueueRead { partition, page } => gc.on_queue_read(state, partition, page),
            Input::Synced { through } => self.on_synced(through),
            Input::WalFailed { actor } => self.on_wal_failed(actor),
            Input::View(view) => self.on_view(view),
            Input::Connected(node) => {
                state.peers.on_connected(node);
                repair.on_linked(state, node);
                delivery::deliver(state);
            }
            Input::Saturated(is_saturated) => state.is_saturated = is_saturated,
            Input::PeerSaturated(request) => state.on_peer_saturated(request),
            Input::Timers => {
                coordinator.on_timers(state);
                self.time_out_requests();
            }
            Input::LoadSample(served) => state.throttle.on_load_sample(state.now.instant, served),
            Input::Tick => self.on_tick(store.merkle_trees()),
        }
    }

    /// Returns the actor and counter to persist at a clean shutdown. The actor is a fresh one if the shard may have
    /// lost dots of the current one.
    pub fn actor(&self) -> (ActorId, u64) {
        self.state.actor.after_shutdown()
    }

    /// Returns the shard's current view of the cluster.
    pub fn view(&self) -> &View {
        &self.state.view
    }

    /// Returns the cluster time as of the last input.
    pub fn cluster_time(&self) -> WallTime {
        self.state.cluster_time()
    }

    /// Returns when the shard next needs [`Input::Timers`], for example to hedge a request.
    pub fn next_timer(&mut self) -> Option<Instant> {
        self.coordinator.next_timer()
    }

    /// Returns the counters since startup and the current gauges.
    pub fn stats(&self) -> Stats {
        let hints = &self.state.hints;
        let stats = Stats {
            hints_pending: hints.len() as u64,
            hints_bytes: hints.bytes() as u64,
            partitions_with_lost_hints: hints.incomplete_partitions.len() as u64,
            partitions_missing: self.state.missing.len() as u64,
            dedup_operations: self.state.keys.dedup.len(),
            dedup_window: self.state.keys.dedup.window(self.state.now.instant),

            collection_lag_seconds: self.gc.lag(&self.state).as_secs(),
            ..self.state.stats
        };
        let stats = self.state.throttle.add_stats(self.repair.add_stats(stats));
        Stats { differing_since: stats.differing_since.into_iter().chain(hints.oldest()).min(), ..stats }
    }

    /// Returns the health and p99 read latency of a peer's worst core.
    pub fn health_of(&self, peer: NodeId) -> (Health, Duration) {
        self.state.peers.worst(peer, self.state.now.instant)
    }

    /// Returns the partitions that are out of sync with another replica, oldest difference first.
    pub fn out_of_sync(&self) -> Vec<OutOfSync> {
        self.repair.out_of_sync(&self.state)
    }

    /// Starts a client request. A write that the local disk cannot take is forwarded to another replica.
    #[inline]
    fn on_request(&mut self, reply_to: ReplyTo, request: Request, store: &mut impl LocalStore) {
        let Shard { state, coordinator, .. } = self;
        if request.is_write()
            && let Err(refusal) = store.admit_to(|| request.partition(state.ring), || request.is_delete())
        {
            let failure = refusal.to_server_error(state.core);
            return match (refusal, request.validate()) {
                (AdmissionError::Overloaded { .. }, _) => state.reply(reply_to.requester, Err(failure)),
                (_, Err(invalid)) => state.reply(reply_to.requester, Err(invalid)),
                (_, Ok(())) => coordinator.forward(state, reply_to, request, Some(failure)),
            };
        }
        let held = request.key().map_or(Cached::Miss, |key| store.get(key));
        coordinator.on_request(state, reply_to, request, held);
    }

    /// Serves a peer's request. A peer that uses an older layout is rejected with the id of the newer one.
    fn on_peer_request(
        &mut self,
        reply_to: ReplyTo,
        sender: SenderState,
        request: PeerRequest,
        store: &mut impl LocalStore,
    ) {
        let Shard { state, coordinator, repair, .. } = self;
        if request.is_write()
            && let Err(refusal) = store.admit_to(|| request.partition(state.ring), || request.is_delete())
        {
            return state.respond(reply_to.requester, PeerResponse::Rejected(refusal.into()));
        }
        if let Some(refused) = check_peer_request(state, sender, &request) {
            return state.respond(reply_to.requester, PeerResponse::Rejected(refused));
        }
        let held = request.key().map_or(Cached::Miss, |key| store.get(key));
        match request {
            PeerRequest::Forward(request) => coordinator.on_forwarded(state, reply_to, *request, held),
            PeerRequest::Fetch { key, known } => replica::on_fetch(state, reply_to, key, known, held),
            PeerRequest::Merge(merge) => replica::on_merge(state, reply_to, merge, held),
            PeerRequest::FindOperation { key, operation } => {
                replica::serve_when_loaded(state, reply_to, ReplicaRequest::FindOperation(key, operation), held);
            }
            PeerRequest::Compare(compare) => repair.on_compare_request(state, reply_to, &compare, store.merkle_trees()),
            PeerRequest::Pull(pull) => repair.on_pull_request(state, reply_to, pull),
            PeerRequest::List(list) => replica::on_list(state, reply_to, *list),
            // Garbage collection requires that both nodes use the same layout and that no layout change is in progress.
            PeerRequest::Gc(_) if sender.layout != state.view.newest_layout_id() || state.view.change.is_some() => {
                state.respond(
                    reply_to.requester,
                    PeerResponse::Rejected(Rejection::LayoutMismatch(state.view.newest_layout_id())),
                );
            }
            PeerRequest::Gc(collect) => self.run_gc_step(Some(reply_to), *collect, store.merkle_trees()),
        }
    }

    /// Runs this shard's own part of the garbage collection rounds that it leads.
    fn run_local_gc_steps(&mut self, trees: &MerkleTrees) {
        while let Some(collect) = self.gc.own_steps.pop_front() {
            self.run_gc_step(None, collect, trees);
        }
    }

    /// Runs a step of garbage collection. Only the drain step waits for operations in flight.
    fn run_gc_step(&mut self, reply_to: Option<ReplyTo>, collect: GcRequest, trees: &MerkleTrees) {
        let is_drain = collect.step == GcStep::Drain;
        let in_flight = if is_drain { self.in_flight(collect.partition) } else { BTreeSet::new() };
        self.gc.take_part(&mut self.state, reply_to, collect, in_flight, trees);
    }

    /// Routes the response or failure of an RPC to its continuation.
    fn on_response(&mut self, request: PendingRpc, response: PeerResult) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        let PendingRpc { to, partition, purpose: about, .. } = request;
        match about {
            RpcPurpose::Coordinator(requester, rpc) => coordinator.on_response(state, requester, rpc, to, response),
            RpcPurpose::Hint(due) => delivery::on_response(state, &due, &response),
            RpcPurpose::ReadRepair => {}
            RpcPurpose::Compare(look) => repair.on_compared(state, look, response),
            RpcPurpose::TransferCheck(look) => repair.on_gains_compared(state, look, response),
            RpcPurpose::Session(job, _) => repair.on_synced(state, job, response),
            RpcPurpose::Push(job) => repair.on_lacking_response(state, job, response),
            RpcPurpose::Gc(round) => gc.on_round_response(state, partition, round, to, response),
        }
    }

    /// Routes the result of a disk read to its continuation.
    fn on_loaded(&mut self, load: LoadId, found: LoadResult) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        match state.store_reads.on_loaded(load) {
            LoadPurpose::Read(requester, _) if state.pending_responses.contains(&requester) => {
                replica::on_fetch_loaded(state, requester, found)
            }
            LoadPurpose::Read(requester, attempt) => coordinator.on_local_read(state, requester, attempt, found),
            LoadPurpose::KeyTasks(key) => self.on_key_loaded(&key, found),
            LoadPurpose::Hint(due) => delivery::on_loaded(state, due, found),
            LoadPurpose::Push(job, key) => repair.on_lacking_read(state, job, key, found),
            LoadPurpose::Agree(partition, round, at) => gc.on_agree_read(state, partition, round, at, found),
        }
    }

    /// Runs the queued tasks of a key that has been loaded. Each task builds on the result of the previous one.
    fn on_key_loaded(&mut self, key: &Key, found: LoadResult) {
        let tasks = self.state.keys.take_tasks(key);
        let mut newest = match found {
            Ok(newest) => newest,
            // The stored versions are lost, so the key starts out empty. They may have had dots of the current actor.
            Err(unreadable) if unreadable.is_undecodable => {
                self.state.actor.note_dropped(self.state.ring.partition(key));
                None
            }
            Err(unreadable) => return tasks.into_iter().for_each(|task| self.fail_task(key, &task, &unreadable)),
        };
        for task in tasks {
            newest = self.run_task(key, task, newest);
        }
    }

    fn run_task(&mut self, key: &Key, task: KeyTask, newest: KeyVersions) -> KeyVersions {
        let Shard { state, coordinator, repair, gc, .. } = self;
        match task {
            KeyTask::Write(requester) => coordinator.on_key_loaded(state, requester, newest),
            KeyTask::Serve(requester) => replica::on_key_loaded(state, requester, newest),
            KeyTask::Merge(set) => state.merge(key, &set, newest).0,
            KeyTask::Pulled(job, set) => repair.merge_pulled(state, job, key, &set, newest),
            KeyTask::Cleanup(job, digest) => repair.drop_proven(state, job, key, digest, newest),
            KeyTask::Purge(round, digest) => gc.on_state(state, key, round, digest, newest),
            KeyTask::DropValues => gc.drop_values(state, key, newest),
        }
    }

    fn fail_task(&mut self, key: &Key, task: &KeyTask, unreadable: &Unreadable) {
        let Shard { state, coordinator, repair, gc, .. } = self;
        match task {
            KeyTask::Write(requester) => coordinator.on_key_unreadable(state, *requester, unreadable),
            KeyTask::Serve(requester) => {
                state.respond_if_pending(*requester, PeerResponse::Rejected(Rejection::Unreadable))
            }
            KeyTask::Merge(_) => {}
            KeyTask::DropValues => gc.on_drop_finished(state, key),
            KeyTask::Pulled(job, _) | KeyTask::Cleanup(job, _) => repair.fail_job(state, *job),
            KeyTask::Purge(round, _) => gc.on_key_handled(state, state.ring.partition(key), *round),
        }
    }

    /// Routes a scanned page to its continuation.
    fn on_scanned(&mut self, scan: ScanId, page: ScanResult) {
        let Shard { state, coordinator, repair, .. } = self;
        match state.store_reads.on_scanned(scan) {
            ScanPurpose::List(requester, attempt) => coordinator.on_local_page(state, requester, attempt, page),
            ScanPurpose::ServeList(requester) => replica::on_list_scanned(state, requester, page),
            ScanPurpose::Pull(requester, pull) => repair.respond_with_page(state, requester, &pull, page),
            ScanPurpose::Session(job) => repair.on_job_scanned(state, job, page),
        }
    }

    /// Continues the writes and peer requests that were waiting for the fsync of the records up to `through`.
    fn on_synced(&mut self, through: Lsn) {
        let Shard { state, coordinator, repair, .. } = self;
        state.keys.on_durable(through);
        while let Some(requester) = state.keys.pop_durable_waiter() {
            match state.pending_responses.remove(requester) {
                Some((_, PendingResponse::Durable(response))) => state.respond(requester, response),
                Some((reply_to, served)) => state.pending_responses.insert(reply_to, served),
                None => coordinator.on_durable(state, requester),
            }
        }
        repair.settle_jobs(state);
    }

    /// Stops accepting writes after a WAL failure, and fails those in flight. Their records may or may not be on disk,
    /// so the shard switches to another actor.
    fn on_wal_failed(&mut self, actor: ActorId) {
        let Shard { state, coordinator, .. } = self;
        state.wal_failed = true;
        state.actor.replace(actor);
        for requester in state.keys.on_wal_failed() {
            if state.pending_responses.contains(&requester) {
                state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::WalFailed));
            } else {
                coordinator.on_wal_failed(state, requester);
            }
        }
    }

    /// Applies a new cluster view, also to the requests in flight.
    fn on_view(&mut self, view: Arc<View>) {
        let Shard { state, coordinator, repair, gc, progress } = self;
        if view.newest_layout_id() != state.view.newest_layout_id() || view.change.is_some() {
            gc.end_rounds(state);
        }
        let before = state.set_view(view);
        repair.on_view(state);
        if state.view.newest_layout_id() != before.newest_layout_id() {
            state.reject_outdated();
        }
        coordinator.on_view(state, &before);
        delivery::deliver(state);
        repair.on_view(state);
        progress.enter_step(state);
        progress.report(state, repair.has_transferred_all(state));
    }

    fn on_tick(&mut self, trees: &MerkleTrees) {
        self.state.keys.dedup.expire(self.state.now.instant);
        while let Some(request) = self.state.pop_timed_out_rpc() {
            self.on_response(request, Err(RpcError::Lost));
        }
        let Shard { state, coordinator, repair, gc, progress } = self;
        coordinator.on_timers(state);
        delivery::deliver(state);
        repair.on_tick(state, trees);
        state.finish_restores();
        progress.report(state, repair.has_transferred_all(state));
        gc.on_tick(state);
        self.time_out_requests();
    }

    /// Times out the requests whose deadline has passed, and frees their resources.
    fn time_out_requests(&mut self) {
        let Shard { state, coordinator, .. } = self;
        let now = state.now.instant;
        if !coordinator.is_due(now) && !state.pending_responses.is_due(now) {
            return;
        }
        let mut expired = coordinator.expired(now);
        expired.extend(state.pending_responses.expired(now));
        expired.sort_unstable();
        for requester in expired {
            if state.pending_responses.contains(&requester) {
                state.respond_if_pending(requester, PeerResponse::Rejected(Rejection::Timeout));
            } else {
                coordinator.on_deadline(state, requester);
            }
        }
        coordinator.purge_expired();
        state.pending_responses.update_earliest_deadline();
        assert!(!coordinator.is_due(now) && !state.pending_responses.is_due(now), "no request outlives its deadline");
        let ShardState { keys, rpcs: peer_requests, pending_responses: served, .. } = state;
        let is_waiting = |requester: &Requester| coordinator.contains(requester) || served.contains(requester);
        keys.retain_requests(is_waiting);
        peer_requests.retain_requests(is_waiting);
    }

    /// Returns every operation that holds versions of a partition. Omitting one could resurrect deleted values.
    fn in_flight(&self, partition: Partition) -> BTreeSet<InFlight> {
        let Shard { state, coordinator, repair, gc: _, progress: _ } = self;
        let requests = coordinator.requests_of(partition).into_iter();
        let served =
            state.pending_responses.matching(|served| served.partition(state.ring) == Some(partition)).into_iter();
        let peer_requests = state.rpcs.carrying(partition).into_iter().map(InFlight::PeerRequest);
        let loads = state.store_reads.loads_of(partition).into_iter().map(InFlight::Load);
        let jobs =
            repair.sessions.iter().filter(|(_, job)| job.partition == partition).map(|(id, _)| InFlight::Session(*id));
        requests.chain(served).map(InFlight::Request).chain(peer_requests).chain(loads).chain(jobs).collect()
    }
}

/// Introspection for the simulator's invariant checks.
impl Shard {
    /// Returns the number of repairs that this shard has started with the shard of `replica` that serves a partition.
    pub fn repairs_with(&self, partition: Partition, owner: NodeId) -> u64 {
        let group = self.state.peer_core((partition, owner)).and_then(|peer| self.repair.comparisons.groups.get(&peer));
        group.map_or(0, |group| group.repairs)
    }

    /// Returns the longest run of repairs that skipped an older difference with the same peer core.
    pub fn max_repairs_skipped(&self) -> u64 {
        self.repair.comparisons.groups.values().map(|group| group.passed_over).max().unwrap_or(0)
    }

    /// Returns whether the next read of a key with R + W ≤ N must wait for an extra replica, and one is available.
    pub fn needs_extra_replica(&self, key: &Key) -> bool {
        let state = &self.state;
        let partition = state.ring.partition(key);
        let is_good = |owner: NodeId| {
            owner != state.view.me
                && state.can_reach(partition, owner)
                && state.view.has_data(&state.view.layout, owner)
        };
        let doubt = state.divergence_of(key);
        doubt.is_some_and(|doubt| doubt.may_be_stale)
            && state.has_readable_copy(partition)
            && state.view.layout.replicas(partition).any(is_good)
    }

    /// Returns whether a write is still waiting for replicas more than `age` after its reply.
    pub fn has_stragglers_older_than(&self, longer: Duration) -> bool {
        self.coordinator.has_stragglers_older_than(self.state.now.instant, longer)
    }

    /// Returns the hedge delay for reads of a partition and the p99 latency of its fastest remote replica, or `None` if
    /// no remote replica is available.
    pub fn read_hedge_delay(&self, partition: Partition) -> Option<(Duration, Duration)> {
        fanout::read_hedge_delay(&self.state, partition)
    }

    /// Returns the staleness bound for a read of the local replica alone, or `None` if none is proven.
    pub fn local_staleness(&self, partition: Partition) -> Option<Duration> {
        local_bound(&self.state, partition)
    }

    /// Returns the id of a key's verification, if a read has recently found the key up to date.
    pub fn verification_of(&self, key: &Key) -> Option<u32> {
        self.state.verification_of(key)
    }

    /// Returns the partition and peers of each repair session, or `None` if no further repair may start now.
    pub fn sessions(&self) -> Option<Vec<(Partition, &[NodeId])>> {
        let Shard { state, repair, .. } = self;
        let repairs = repair.sessions.values().filter(|job| job.purpose == Purpose::Repair).count();
        let is_allowed = state.throttle.allows(state.now.instant, BackgroundWork::Repair);
        let may_start = repairs < MAX_CONCURRENT_SESSIONS && is_allowed && state.has_capacity() && !state.wal_failed;
        may_start.then(|| repair.sessions.values().map(|job| (job.partition, &job.peers[..])).collect())
    }

    /// Returns whether this shard has compared Merkle trees with the shard of `replica` that serves a partition.
    pub fn has_compared(&self, partition: Partition, owner: NodeId) -> bool {
        let group = self.state.peer_core((partition, owner)).and_then(|peer| self.repair.comparisons.groups.get(&peer));
        group.is_some_and(|group| group.compared_at.is_some())
    }

    /// Returns the number of entries in all tables, which drops to 0 on an idle shard. Comparisons are excluded,
    /// because anti-entropy never stops.
    pub fn table_entries(&self) -> usize {
        let Shard { state, coordinator, repair, gc, progress: _ } = self;
        state.in_flight() + coordinator.in_flight() + repair.sessions.len() + gc.in_flight()
    }
}

/// Returns the reason to reject a peer's request up front, if there is one.
fn check_peer_request(state: &mut ShardState, sender: SenderState, request: &PeerRequest) -> Option<Rejection> {
    let (mine, stamp) = (state.view.newest_layout_id(), sender.layout);
    let is_outdated = state.view.is_outdated(stamp) || reads_from_old_layout(state, sender, request);
    if is_outdated {
        return Some(Rejection::LayoutMismatch(mine));
    }
    if stamp.is_newer_than(mine) {
        state.effects.push(Effect::SyncLayout(stamp));
    }
    if !state.has_capacity() {
        return Some(Rejection::Overloaded);
    }
    if request.is_read() {
        let partition = request.partition(state.ring);
        if !state.view.serves_reads(partition) || state.is_missing(partition) {
            return Some(Rejection::NoData);
        }
    }
    state.fencing_round(sender, request).map(Rejection::StaleRound)
}

/// Returns whether the sender still reads from the old replicas while this node reads from the new ones. A node that
/// was removed while it was paused may lag so far behind that writes go only to the new replicas, and its reads would
/// miss them.
fn reads_from_old_layout(state: &ShardState, sender: SenderState, request: &PeerRequest) -> bool {
    let is_behind =
        sender.layout == state.view.newest_layout_id() && !sender.reads_use_layout && state.view.reads_use_newest();
    is_behind && request.is_read()
}

#[cfg(test)]
mod tests;
