//! The state machine of one core: `handle(now, input, effects)`. It passes each input to the part that handles it.
//!
//! ```text
//!   coordinator   requests of clients, and requests that peers forward
//!   replica       requests of peers about the keys of this core
//!   hints         delivers the writes that owners missed while they were down
//!   repair        anti-entropy, cleanup, and the transfers of a layout change
//!   gc            garbage collection of tombstones
//!       └── all of them use core: the newest state of each key, the log, the store, and requests to peers
//! ```
//! Invariants:
//! - Each client gets exactly one reply, and each peer exactly one response, at the latest one tick after the deadline.
//! - An actor creates its dots in order, and uses each of them once.
//! - A key has one newest appended state, on which every write and every merge builds.
//! - Nothing is acknowledged before it is durable.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use sloop_hedging::peers::Health;
use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Instant, Key, NodeId, Now, WallTime};

use super::background_work::BackgroundWork;
use super::coordinator::staleness::bound_of_own_copy;
use super::coordinator::{Coordinator, owners};
use super::gc::GarbageCollection;
use super::hints::delivery;
use super::io::{Effect, Effects, Held, Input, ScanResult, SenderState, Surveyed, Unreadable};
use super::limits::SYNCS_MAX;
use super::peer::{Collect, CollectStep, NoResponse, PeerRequest, PeerResponse, PeerResult, Refused};
use super::repair::{OutOfSync, Purpose, Repair};
use super::replica;
use super::ring::View;
use super::state::Core;
pub use super::state::config::ShardConfig;
use super::state::continuations::{About, InFlight, Load, ReplyTo, Requester, Scanning, Surveying, Task};
use super::state::key_queues::State;
use super::state::pending_responses::{ReplicaRequest, Served};
use super::state::rpc::PendingPeerRequest;
use super::stats::Stats;
use super::view_change::ChangeProgress;
use crate::ids::{AppendId, LoadId, ScanId, SurveyId};

/// The state machine of one core.
#[derive(Debug)]
pub struct Shard {
    core: Core,
    coordinator: Coordinator,
    repair: Repair,
    gc: GarbageCollection,
    progress: ChangeProgress,
}

impl Shard {
    /// A shard without any request in flight.
    pub fn new(now: Instant, config: ShardConfig) -> Shard {
        let mut shard = Shard {
            coordinator: Coordinator::new(config.seed, config.spare),
            repair: Repair::new(&config),
            gc: GarbageCollection::new(now, config.tombstone_grace, config.saved_clock),
            progress: ChangeProgress::default(),
            core: Core::new(Now { instant: now, wall: WallTime(0) }, config),
        };
        shard.repair.on_view(&mut shard.core);
        shard
    }

    /// Handles one input, and puts the resulting effects into `effects`, in order.
    #[inline]
    pub fn handle(&mut self, now: Now, input: Input, effects: &mut Effects) {
        self.core.now = now;
        std::mem::swap(&mut self.core.effects, effects);
        self.dispatch(input);
        self.take_own_steps();
        std::mem::swap(&mut self.core.effects, effects);
    }

    fn dispatch(&mut self, input: Input) {
        let Shard { core, coordinator, repair, gc, .. } = self;
        let client = |id, deadline| ReplyTo { requester: Requester::Client(id), deadline };
        match input {
            Input::Request { id, request, held, deadline } => {
                coordinator.on_request(core, client(id, deadline), request, held);
            }
            Input::Elsewhere { id, request, failure, deadline } => match request.validate() {
                Ok(()) => coordinator.forward(core, client(id, deadline), request, Some(failure)),
                Err(invalid) => core.finish(Requester::Client(id), Err(invalid)),
            },
            Input::PeerRequest { ticket, sender, request, held, deadline } => {
                self.on_peer_request(ReplyTo { requester: Requester::Peer(ticket), deadline }, sender, request, held);
            }
            Input::PeerResponse { request, response } => {
                if let Some(request) = core.on_response(request, &response) {
                    self.on_response(request, response);
                }
            }
            Input::Loaded { load, found } => self.on_loaded(load, found),
            Input::Surveyed { survey, found } => self.on_surveyed(survey, found),
            Input::Scanned { scan, page } => self.on_scanned(scan, page),
            Input::QueueRead { partition, page } => gc.on_queue_read(core, partition, page),
            Input::Appended { through } => self.on_appended(through),
            Input::AppendsFailed { actor } => self.on_appends_failed(actor),
            Input::View(view) => self.on_view(view),
            Input::Linked(node) => {
                core.peers.on_linked(node);
                repair.on_linked(core, node);
                delivery::deliver(core);
            }
            Input::Saturated(is_saturated) => core.is_saturated = is_saturated,
            Input::PeerSaturated(request) => core.on_peer_saturated(request),
            Input::Timers => {
                coordinator.on_timers(core);
                self.end_expired();
            }
            Input::Served(served) => core.budget.on_load_sample(core.now.instant, served),
            Input::Tick => self.on_tick(),
        }
    }

    /// The actor to continue as after a clean stop, and its last counter. This is a fresh actor if the core may have
    /// forgotten dots of the current one.
    pub fn actor(&self) -> (ActorId, u64) {
        self.core.actor.after_stop()
    }

    /// The newest view of the cluster that this core knows.
    pub fn view(&self) -> &View {
        &self.core.view
    }

    /// The time of the cluster, as this core knows it.
    pub fn cluster_time(&self) -> WallTime {
        self.core.cluster_time()
    }

    /// When the shard needs [`Input::Timers`]: the owners that a request waits for are late then.
    pub fn wakes_at(&mut self) -> Option<Instant> {
        self.coordinator.wakes_at()
    }

    /// The counters since the start, and the present gauges.
    pub fn stats(&self) -> Stats {
        let hints = &self.core.hints;
        let stats = Stats {
            hints_waiting: hints.len() as u64,
            hints_bytes: hints.bytes() as u64,
            partitions_marked: hints.lost.len() as u64,
            partitions_missing: self.core.missing.len() as u64,
            operations: self.core.keys.operations.len(),
            dedup_window: self.core.keys.operations.window(self.core.now.instant),
            rollbacks: self.core.actor.rollbacks,
            collection_lag_seconds: self.gc.lag(&self.core).as_secs(),
            ..self.core.stats
        };
        let stats = self.core.budget.add_stats(self.repair.add_stats(stats));
        Stats { differing_since: stats.differing_since.into_iter().chain(hints.oldest()).min(), ..stats }
    }

    /// How the worst core of a peer responds, and the time after which its responses are late.
    pub fn health_of(&self, peer: NodeId) -> (Health, Duration) {
        self.core.peers.worst(peer, self.core.now.instant)
    }

    /// All partitions that are out of sync with another owner, the oldest difference first.
    pub fn out_of_sync(&self) -> Vec<OutOfSync> {
        self.repair.out_of_sync(&self.core)
    }

    /// A peer's request. If the peer uses an older layout, the response is a refusal that names the newer one.
    fn on_peer_request(&mut self, reply_to: ReplyTo, sender: SenderState, request: PeerRequest, held: Held) {
        let Shard { core, coordinator, repair, .. } = self;
        if let Some(refused) = refusal(core, sender, &request) {
            return core.respond(reply_to.requester, PeerResponse::Refused(refused));
        }
        match request {
            PeerRequest::Forward(request) => coordinator.on_forwarded(core, reply_to, *request, held),
            PeerRequest::Fetch { key, known } => replica::on_fetch(core, reply_to, key, known, held),
            PeerRequest::Merge(merge) => replica::on_merge(core, reply_to, merge, held),
            PeerRequest::Recall { key, operation } => {
                replica::serve_upon(core, reply_to, ReplicaRequest::Recall(key, operation), held);
            }
            PeerRequest::Compare(compare) => repair.on_compare_request(core, reply_to, compare),
            PeerRequest::Pull(pull) => repair.on_pull_request(core, reply_to, pull),
            PeerRequest::List(list) => replica::on_list(core, reply_to, *list),
            // Both nodes must use the same layout, without a layout change.
            PeerRequest::Collect(_) if sender.layout != core.view.newest_layout_id() || core.view.change.is_some() => {
                core.respond(reply_to.requester, PeerResponse::Refused(Refused::Layout(core.view.newest_layout_id())));
            }
            PeerRequest::Collect(collect) => self.take_part(Some(reply_to), *collect),
        }
    }

    /// Takes part in the garbage collection rounds that this core itself leads.
    fn take_own_steps(&mut self) {
        while let Some(collect) = self.gc.own_steps.pop_front() {
            self.take_part(None, collect);
        }
    }

    /// Takes a step of garbage collection. Only the drain step has to wait for what is in flight.
    fn take_part(&mut self, reply_to: Option<ReplyTo>, collect: Collect) {
        let is_drain = collect.step == CollectStep::Drain;
        let in_flight = if is_drain { self.in_flight(collect.partition) } else { BTreeSet::new() };
        self.gc.take_part(&mut self.core, reply_to, collect, in_flight);
    }

    /// A peer has responded, or will not respond.
    fn on_response(&mut self, request: PendingPeerRequest, response: PeerResult) {
        let Shard { core, coordinator, repair, gc, .. } = self;
        let PendingPeerRequest { to, partition, about, .. } = request;
        match about {
            About::Read(requester, attempt) => coordinator.on_read_response(core, (requester, attempt), to, response),
            About::List(requester, attempt) => coordinator.on_page_response(core, (requester, attempt), response),
            About::Copy(requester, round, owner) => {
                coordinator.on_copy_response(core, (requester, round), owner, to, response);
            }
            About::Forward(requester, number) => {
                coordinator.on_forward_response(core, requester, number, response);
            }
            About::Hint(due) => delivery::on_response(core, &due, &response),
            About::Repair => {}
            About::Same(look) => repair.on_compared(core, look, response),
            About::Gains(look) => repair.on_gains_compared(core, look, response),
            About::Synced(job, _) => repair.on_synced(core, job, response),
            About::Lacking(job) => repair.on_lacking_response(core, job, response),
            About::Collect(round) => gc.on_round_response(core, partition, round, to, response),
        }
    }

    /// The store has read the durable state of a key.
    fn on_loaded(&mut self, load: LoadId, found: Result<State, Unreadable>) {
        let Shard { core, coordinator, repair, gc, .. } = self;
        match core.reads.on_loaded(load) {
            Load::Copy(requester, _) if core.served.contains(&requester) => replica::on_copy(core, requester, found),
            Load::Copy(requester, attempt) => coordinator.on_copy(core, (requester, attempt), found),
            Load::State(key) => self.on_state(&key, found),
            Load::Hint(due) => delivery::on_loaded(core, due, found),
            Load::Lacking(job, key) => repair.on_lacking_read(core, job, key, found),
            Load::Agree(partition, round, at) => gc.on_agree_read(core, partition, round, at, found),
        }
    }

    /// The durable state of a key is known: runs all tasks that wait for it. Each task builds on the state that the
    /// task before it left.
    fn on_state(&mut self, key: &Key, found: Result<State, Unreadable>) {
        let tasks = self.core.keys.take_tasks(key);
        let mut newest = match found {
            Ok(newest) => newest,
            // The copy is lost, so writes and merges start over. It may have held dots of the current actor.
            Err(unreadable) if unreadable.is_undecodable => {
                self.core.actor.note_dropped(self.core.ring.partition(key));
                None
            }
            Err(unreadable) => return tasks.into_iter().for_each(|task| self.fail_task(key, &task, &unreadable)),
        };
        for task in tasks {
            newest = self.run_task(key, task, newest);
        }
    }

    fn run_task(&mut self, key: &Key, task: Task, newest: State) -> State {
        let Shard { core, coordinator, repair, gc, .. } = self;
        match task {
            Task::Create(requester) => coordinator.on_state(core, requester, newest),
            Task::Serve(requester) => replica::on_state(core, requester, newest),
            Task::Merge(set) => core.merge_in(key, &set, newest).0,
            Task::Pulled(job, set) => repair.merge_pulled(core, job, key, &set, newest),
            Task::Drop(job, digest) => repair.drop_proven(core, job, key, digest, newest),
            Task::Forget(round, digest) => gc.on_state(core, key, round, digest, newest),
            Task::DropValues => gc.drop_values(core, key, newest),
        }
    }

    fn fail_task(&mut self, key: &Key, task: &Task, unreadable: &Unreadable) {
        let Shard { core, coordinator, repair, gc, .. } = self;
        match task {
            Task::Create(requester) => coordinator.write_elsewhere(core, *requester, unreadable),
            Task::Serve(requester) => core.respond_to_waiting(*requester, PeerResponse::Refused(Refused::Unreadable)),
            Task::Merge(_) => {}
            Task::DropValues => gc.on_values_handled(core, key),
            Task::Pulled(job, _) | Task::Drop(job, _) => repair.fail_job(core, *job),
            Task::Forget(round, _) => gc.on_key_handled(core, core.ring.partition(key), *round),
        }
    }

    /// The store has read Merkle trees.
    fn on_surveyed(&mut self, survey: SurveyId, found: Surveyed) {
        let Shard { core, repair, gc, .. } = self;
        match (core.reads.on_surveyed(survey), found) {
            (Surveying::Drain(partition, round, reply_to), Surveyed::Sums(sums)) => {
                gc.on_drain_surveyed(core, (partition, round, reply_to), sums[0].keys);
            }
            (surveying, found) => repair.on_surveyed(core, surveying, found),
        }
    }

    /// The store has read a page of a partition's keys.
    fn on_scanned(&mut self, scan: ScanId, page: ScanResult) {
        let Shard { core, coordinator, repair, .. } = self;
        match core.reads.on_scanned(scan) {
            Scanning::List(requester, attempt) => coordinator.on_own_page(core, (requester, attempt), page),
            Scanning::ServeList(requester) => replica::on_listed(core, requester, page),
            Scanning::Pull(requester, pull) => repair.respond_with_page(core, requester, &pull, page),
            Scanning::Job(job) => repair.on_job_scanned(core, job, page),
        }
    }

    /// All appends up to `through` are durable: counts the copies of writes, and responds to peers.
    fn on_appended(&mut self, through: AppendId) {
        let Shard { core, coordinator, repair, .. } = self;
        core.keys.on_durable(through);
        while let Some(requester) = core.keys.next_awaited() {
            match core.served.take(requester) {
                Some((_, Served::Durable(response))) => core.respond(requester, response),
                Some((reply_to, served)) => core.served.wait(reply_to, served),
                None => coordinator.on_own_copy(core, requester),
            }
        }
        repair.settle_jobs(core);
    }

    /// The log has failed. Appends in flight may be on disk or not, so this core continues as another actor, and
    /// refuses writes.
    fn on_appends_failed(&mut self, actor: ActorId) {
        let Shard { core, coordinator, .. } = self;
        core.stopped = true;
        core.actor.replace(actor);
        for requester in core.keys.on_appends_failed() {
            if core.served.contains(&requester) {
                core.respond_to_waiting(requester, PeerResponse::Refused(Refused::WritesStopped));
            } else {
                coordinator.on_own_copy_failed(core, requester);
            }
        }
    }

    /// A new view of the cluster. Requests in flight use the new view from now on.
    fn on_view(&mut self, view: Arc<View>) {
        let Shard { core, coordinator, repair, gc, progress } = self;
        if view.newest_layout_id() != core.view.newest_layout_id() || view.change.is_some() {
            gc.end_rounds(core);
        }
        let before = core.set_view(view);
        repair.on_view(core);
        if core.view.newest_layout_id() != before.newest_layout_id() {
            core.refuse_outdated();
        }
        coordinator.on_view(core, &before);
        delivery::deliver(core);
        repair.on_view(core);
        progress.enter_step(core);
        progress.report(core, repair.has_transferred_all(core));
    }

    fn on_tick(&mut self) {
        self.core.keys.operations.expire(self.core.now.instant);
        while let Some(request) = self.core.next_timed_out() {
            self.on_response(request, Err(NoResponse::Lost));
        }
        let Shard { core, coordinator, repair, gc, progress } = self;
        coordinator.on_timers(core);
        delivery::deliver(core);
        repair.on_tick(core);
        core.end_restored();
        progress.report(core, repair.has_transferred_all(core));
        gc.on_tick(core);
        self.end_expired();
    }

    /// Ends the requests whose deadline has passed, and forgets what was kept for them.
    fn end_expired(&mut self) {
        let Shard { core, coordinator, .. } = self;
        let now = core.now.instant;
        if !coordinator.is_due(now) && !core.served.is_due(now) {
            return;
        }
        let mut expired = coordinator.expired(now);
        expired.extend(core.served.expired(now));
        expired.sort_unstable();
        for requester in expired {
            if core.served.contains(&requester) {
                core.respond_to_waiting(requester, PeerResponse::Refused(Refused::TooLate));
            } else {
                coordinator.on_deadline(core, requester);
            }
        }
        coordinator.forget_expired();
        core.served.find_soonest();
        let Core { keys, peer_requests, served, .. } = core;
        let is_waiting = |requester: &Requester| coordinator.is_waiting(requester) || served.contains(requester);
        keys.forget(is_waiting);
        peer_requests.forget(is_waiting);
    }

    /// Everything in flight that holds sets of a partition. If a table were missing here, deleted values could return.
    fn in_flight(&self, partition: Partition) -> BTreeSet<InFlight> {
        let Shard { core, coordinator, repair, gc: _, progress: _ } = self;
        let requests = coordinator.requests_of(partition).into_iter();
        let served = core.served.all(|served| served.partition(core.ring) == Some(partition)).into_iter();
        let peer_requests = core.peer_requests.of(partition).into_iter().map(InFlight::PeerRequest);
        let loads = core.reads.loads_of(partition).into_iter().map(InFlight::Load);
        let jobs =
            repair.sessions.iter().filter(|(_, job)| job.partition == partition).map(|(id, _)| InFlight::Job(*id));
        requests.chain(served).map(InFlight::Request).chain(peer_requests).chain(loads).chain(jobs).collect()
    }
}

/// What the simulator looks at.
impl Shard {
    /// Repairs that this core has started with the core of another owner that holds a partition.
    pub fn repairs_with(&self, partition: Partition, owner: NodeId) -> u64 {
        let group = self.core.peering((partition, owner)).and_then(|peer| self.repair.comparisons.groups.get(&peer));
        group.map_or(0, |group| group.repairs)
    }

    /// How many repairs in a row have passed over an older difference with the same peer core, at most.
    pub fn passed_over(&self) -> u64 {
        self.repair.comparisons.groups.values().map(|group| group.passed_over).max().unwrap_or(0)
    }

    /// Whether the next read of a key below the quorum has to hear one replica more, and can.
    pub fn needs_more(&self, key: &Key) -> bool {
        let core = &self.core;
        let partition = core.ring.partition(key);
        let is_good = |owner: NodeId| {
            owner != core.view.me && core.can_reach(partition, owner) && core.view.has_data(&core.view.layout, owner)
        };
        let doubt = core.doubt_of(key);
        doubt.is_some_and(|doubt| doubt.may_be_behind)
            && core.coordinates(partition)
            && core.view.layout.replicas(partition).any(is_good)
    }

    /// Whether a write that has its reply has waited for silent owners for longer than this.
    pub fn has_answered_write(&self, longer: Duration) -> bool {
        self.coordinator.has_answered_write(self.core.now.instant, longer)
    }

    /// The time after which a read of a partition is late, and the time in which the fastest other owner answers 99 of
    /// 100 reads. `None` without other owners.
    pub fn read_pace(&self, partition: Partition) -> Option<(Duration, Duration)> {
        owners::read_pace(&self.core, partition)
    }

    /// How stale a read of this core's copy alone would be. `None` if nothing is proven.
    pub fn staleness_of_own_copy(&self, partition: Partition) -> Option<Duration> {
        bound_of_own_copy(&self.core, partition)
    }

    /// The mark of a key that a read has found up to date lately.
    pub fn mark_of(&self, key: &Key) -> Option<u32> {
        self.core.mark_of(key)
    }

    /// The partition and the peers of each sync in flight; `None` if no further repair may start now.
    pub fn syncs(&self) -> Option<Vec<(Partition, &[NodeId])>> {
        let Shard { core, repair, .. } = self;
        let repairs = repair.sessions.values().filter(|job| job.purpose == Purpose::Repair).count();
        let is_allowed = core.budget.allows(core.now.instant, BackgroundWork::Repair);
        let may_start = repairs < SYNCS_MAX && is_allowed && core.has_room() && !core.stopped;
        may_start.then(|| repair.sessions.values().map(|job| (job.partition, &job.peers[..])).collect())
    }

    /// Whether this core has compared the partitions that it shares with the core of another owner since its start.
    pub fn has_compared(&self, partition: Partition, owner: NodeId) -> bool {
        let group = self.core.peering((partition, owner)).and_then(|peer| self.repair.comparisons.groups.get(&peer));
        group.is_some_and(|group| group.compared_at.is_some())
    }

    /// The number of entries in all tables: 0 once a shard has been idle for a while. Comparisons do not count, since
    /// anti-entropy never ends.
    pub fn under_way(&self) -> usize {
        let Shard { core, coordinator, repair, gc, progress: _ } = self;
        core.in_flight() + coordinator.in_flight() + repair.sessions.len() + gc.in_flight()
    }
}

/// Why this core refuses a peer's request at once; `None` if it does not.
fn refusal(core: &mut Core, sender: SenderState, request: &PeerRequest) -> Option<Refused> {
    let (mine, stamp) = (core.view.newest_layout_id(), sender.layout);
    let is_outdated = core.view.is_outdated(stamp) || reads_old_owners(core, sender, request);
    if is_outdated {
        return Some(Refused::Layout(mine));
    }
    if stamp.is_newer_than(mine) {
        core.effects.push(Effect::Compare(stamp));
    }
    if !core.has_room() {
        return Some(Refused::Overloaded);
    }
    if request.is_read() {
        let partition = request.partition(core.ring);
        if !core.view.serves_reads(partition) || core.is_missing(partition) {
            return Some(Refused::LostData);
        }
    }
    core.newer_fence(sender, request).map(Refused::Round)
}

/// Whether the sender still reads from the old owners, while this node reads from the new ones. A node that was paused,
/// and removed meanwhile, may lag so far behind that writes use the new owners alone. The reads of such a node would
/// miss those writes.
fn reads_old_owners(core: &Core, sender: SenderState, request: &PeerRequest) -> bool {
    let is_behind = sender.layout == core.view.newest_layout_id() && !sender.reads && core.view.reads_use_newest();
    is_behind && request.is_read()
}

#[cfg(test)]
mod tests;
