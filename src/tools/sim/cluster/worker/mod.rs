//! A simulated worker thread. Simulator events replace the event loop, the sockets and the files of `runtime`. The rest
//! is production code: the message encoding, and the [`ShardDriver`] with its admission control, deadlines and load
//! sampling.

mod corruption;
mod send_times;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_replication::admission::MIN_WINDOW;
use sloop_replication::admission::queueing_delay::QueueingDelay;
use sloop_replication::changes::LogQuery;
use sloop_replication::codec::peer;
use sloop_replication::ids::{PeerRequestId, RequestId, ScanId, TicketId};
use sloop_replication::io::arrival::Arrival;
use sloop_replication::io::ingest::Run;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::io::{Append, Effect, Effects, Input, LoadMode, Mutation, Scan, SenderState};
use sloop_replication::limits::LATENCY_OBJECTIVE;
use sloop_replication::peer::{PeerRequest, PeerResponse, RpcError, Traffic};
use sloop_replication::ring::ChangeStep;
use sloop_replication::shard::Shard;
use sloop_store::driver::{BUSY_TICK, IDLE_TICK, is_load_sampled, peer_timeout_ms};
use sloop_store::wal::{SegmentId, SegmentSalt, WalWrite};
use sloop_store::{DiskError, Engine, Fetch, PartitionKey, QueueRead, ShardDriver, UnflushedKey};
use sloop_wire::encode_response;
use sloop_wire::frame::{CorrelationId, Frame};
use sloop_wire::message::{ClientResponse, Outcome, Request};
use sloop_wire::request::get_request;
use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Instant, NodeId};

use super::disk::SimStorage;
use super::env::{Env, Slowdown};
use crate::checker::{FeedEvent, Observation, PartitionAccess, Vote};
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, CoreAddr, CoreEvent, Event, MembersEvent, ReplyTo, WorldEvent};
use crate::trace_format;

/// Delay before each scrub of a partition whose Merkle tree may be corrupt.
const SCRUB_DELAY: Duration = Duration::from_millis(300);

/// The remote end of an inbound connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestSource {
    Client(usize),
    Peer(CoreAddr),
}

/// A client request in flight.
struct InFlight {
    caller: CallId,
    started_at: Instant,
    is_sampled: bool,
}

pub(super) struct SimWorker {
    addr: CoreAddr,
    pub(super) driver: ShardDriver,
    effects: Effects,
    /// Appends that are not durable yet, in order.
    unsynced: VecDeque<Append>,
    writing: Option<WalWrite>,
    /// The WAL segment of the most recently started write.
    last_segment: Option<SegmentId>,
    last_durable_segment: Option<SegmentId>,
    /// The cache misses of the current event.
    fetches: Vec<Fetch>,
    /// The partitions whose Bloom filters count as not cached: those that had keys at startup.
    cold_partitions: BTreeSet<Partition>,
    is_allocating_segment: bool,
    is_flushing: bool,
    client_requests: BTreeMap<RequestId, InFlight>,
    /// Partitions that have been restored from other replicas, but that the disk still lists as missing.
    restored: Vec<Partition>,
    last_request_id: u64,
    peer_requests: BTreeMap<TicketId, (ReplyTo, PartitionAccess, Option<Vote>)>,
    /// Estimates how long each sender's requests have been queued.
    delays: BTreeMap<RequestSource, QueueingDelay>,
    clock_probed_at: Instant,
    /// The sequence number of the next tick. Ticks with other numbers are stale.
    tick: u64,
    /// When the next [`Input::Timers`] is due, by the node's clock.
    timer: Option<Instant>,
    is_idle: bool,
    /// The pulls that wait while the network holds transfers.
    held_pulls: Vec<Effect>,
    /// Injected fault: the next WAL write fails.
    pub(super) fail_next_write: bool,
}

impl SimWorker {
    pub(super) fn new(addr: CoreAddr, shard: Shard, engine: Engine, env: &mut Env) -> SimWorker {
        env.schedule_local(addr.node, BUSY_TICK, Event::Core(addr, CoreEvent::Tick(0)));
        SimWorker {
            addr,
            fetches: Vec::new(),
            cold_partitions: engine.partition_summaries().map(|(partition, _)| partition).collect(),
            driver: ShardDriver::new(shard, engine, LATENCY_OBJECTIVE),
            effects: Effects::new(),
            unsynced: VecDeque::new(),
            writing: None,
            last_segment: None,
            last_durable_segment: None,
            is_allocating_segment: false,
            is_flushing: false,
            client_requests: BTreeMap::new(),
            restored: Vec::new(),
            last_request_id: 0,
            peer_requests: BTreeMap::new(),
            delays: BTreeMap::new(),
            clock_probed_at: Instant::default(),
            tick: 0,
            timer: None,
            is_idle: false,
            held_pulls: Vec::new(),
            fail_next_write: false,
        }
    }

    pub(super) fn on_event(&mut self, event: CoreEvent, store: &mut SimStorage, env: &mut Env) {
        match event {
            CoreEvent::Tick(number) => {
                if let Some(retention) = env.config.change_retention {
                    store.change_log().maintain(env.clocks(self.addr.node).wall, retention, u64::MAX);
                }
                if store.is_out_of_space {
                    self.driver.engine.set_headroom(0);
                }
                self.on_tick(number, env);
            }
            CoreEvent::Timers(due) if self.timer == Some(due) => {
                self.timer = None;
                self.feed(Input::Timers, env);
            }
            CoreEvent::Timers(_) => {}
            #[cfg(test)]
            CoreEvent::Drain => self.feed(Input::Draining, env),
            CoreEvent::GiveUp(caller) => {
                if let Some((&id, _)) = self.client_requests.iter().find(|(_, request)| request.caller == caller) {
                    self.feed(Input::Withdraw(id), env);
                }
            }
            CoreEvent::Written { is_durable } => self.on_written(is_durable, store, env),
            CoreEvent::SegmentAllocated(spare) => {
                store.wal.sync_segment(spare.id);
                self.is_allocating_segment = false;
                self.driver.engine.on_segment_ready(spare);
            }
            CoreEvent::Flushed | CoreEvent::Fetched(_) | CoreEvent::Scanned(..) | CoreEvent::QueueRead(_)
                if store.is_hung =>
            {
                env.schedule(IDLE_TICK, Event::Core(self.addr, event));
            }
            CoreEvent::Flushed => self.on_flushed(store, env),
            CoreEvent::Fetched(fetch) => self.on_fetched(fetch, store, env),
            CoreEvent::Scrubbed(partition) => self.on_scrubbed(partition, store, env),
            CoreEvent::Copied(partition) => self.on_copied(partition, env),
            CoreEvent::CopiesChecked { partition, are_intact } => {
                self.on_copies_checked(partition, are_intact, store, env)
            }
            #[cfg(test)]
            CoreEvent::AcceptLoss(partition) => {
                store.approved.extend(store.rebuilding.get(&partition));
                self.feed(Input::AcceptLoss(partition), env);
            }
            CoreEvent::Scanned(id, scan, unflushed) => self.on_scanned(id, *scan, unflushed, store, env),
            CoreEvent::QueueRead(read) => self.on_queue_read(*read, store, env),
            CoreEvent::ChangeLogRead(id, query) => self.on_change_log_read(id, *query, store, env),
            CoreEvent::DiscardChangeLog(layout) => {
                store.has_change_log_fault = true;
                let log = store.change_log();
                // A full disk can still delete files.
                log.files.is_failing = false;
                if log.discard_durably("the disk is full".to_owned()) {
                    self.feed(Input::ChangeLogDiscarded { layout }, env);
                }
            }
            CoreEvent::QueuePage(partition, page) => self.feed(Input::QueueRead { partition, page: Ok(*page) }, env),
            CoreEvent::View(view) => {
                let is_first = self.driver.shard.view().epoch == 0;
                self.feed(Input::View(view), env);
                if is_first {
                    env.on_first_view(self.addr.node);
                }
            }
            CoreEvent::PeerConnected(node) => self.feed(Input::Connected(node), env),
            CoreEvent::Probe(from, sent_at_ms) => self.on_probe(from, sent_at_ms, env),
            CoreEvent::ProbeEchoed(read_at_ms) => self.feed(Input::ProbeEchoed { read_at_ms }, env),
            CoreEvent::ClientRequest { caller, frame } => self.on_client_request(caller, &frame, env),
            CoreEvent::PeerRequest { reply_to, frame } => self.on_peer_request(reply_to, &frame, env),
            CoreEvent::PeerResponse { request, response } => self.on_peer_response(request, response, env),
        }
        self.start_fetches(store, env);
        self.start_disk_io(store, env);
        self.set_timer(env);
    }

    /// Schedules the shard's next hedge or fallback timer, unless an earlier one is pending.
    fn set_timer(&mut self, env: &mut Env) {
        let Some(due) = self.driver.shard.next_timer() else { return };
        if self.timer.is_none_or(|pending| due < pending) {
            self.timer = Some(due);
            let wait = due.since(self.instant(env)).max(Duration::from_micros(1));
            env.schedule_local(self.addr.node, wait, Event::Core(self.addr, CoreEvent::Timers(due)));
        }
    }

    /// Returns whether a request or an append is in flight.
    pub(super) fn is_busy(&self) -> bool {
        !self.client_requests.is_empty() || !self.peer_requests.is_empty() || !self.unsynced.is_empty()
    }

    /// Returns the number of appends that are not durable yet.
    pub(super) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Returns the WAL segments that contain the last started and the last durable write. Recovery would mistake
    /// corruption of those writes for a torn write.
    pub(super) fn last_segments(&self) -> impl Iterator<Item = SegmentId> {
        self.last_segment.into_iter().chain(self.last_durable_segment)
    }

    /// Returns the client requests in flight on this worker.
    pub(super) fn in_flight_calls(&self) -> impl Iterator<Item = CallId> {
        self.client_requests.values().map(|request| request.caller)
    }

    fn on_tick(&mut self, number: u64, env: &mut Env) {
        if number != self.tick {
            return;
        }
        for pull in std::mem::take(&mut self.held_pulls) {
            self.perform(pull, env);
        }
        // A slow node counts as saturated, and its few clients overload it.
        let is_slow = env.endpoints[self.addr.node].extra_latency != Duration::ZERO;
        self.driver.set_saturated(is_slow);
        self.driver.shard.set_min_window(if is_slow { 1 } else { MIN_WINDOW });
        self.driver.on_tick(Duration::ZERO);
        self.drain_inputs(env);
        self.poll_suspended(env);
        self.probe_clock(env);
        self.tick += 1;
        self.is_idle = !self.is_busy();
        let wait = if self.is_idle { IDLE_TICK } else { BUSY_TICK };
        self.schedule_tick(wait, env);
        env.checker.model.cluster_time = env.cluster_time();
        env.checker.model.true_time = env.true_time();
        self.record_time(env);
        env.checker.model.nodes[self.addr.node].has_failed_wal |= self.driver.engine.wal_failed();
        let (CoreAddr { node, core, .. }, shard, engine) = (self.addr, &self.driver.shard, &self.driver.engine);
        let (stats, divergences) = (&shard.stats(), &shard.out_of_sync());
        env.checker.observe(env.now, &Observation::Tick { node, core, shard, engine, stats, divergences });
    }

    fn record_time(&self, env: &mut Env) {
        let node_model = &mut env.checker.model.nodes[self.addr.node];
        node_model.latest_time = self.driver.shard.cluster_time().max(node_model.latest_time);
    }

    fn schedule_tick(&self, wait: Duration, env: &mut Env) {
        env.schedule_local(self.addr.node, wait, Event::Core(self.addr, CoreEvent::Tick(self.tick)));
    }

    /// Reads the node's monotonic clock.
    fn instant(&self, env: &Env) -> Instant {
        env.clocks(self.addr.node).instant
    }

    /// Switches an idle worker to the shorter tick interval of a busy one.
    fn wake(&mut self, env: &mut Env) {
        if std::mem::take(&mut self.is_idle) {
            self.tick += 1;
            self.schedule_tick(BUSY_TICK, env);
        }
    }

    fn on_client_request(&mut self, caller: CallId, frame: &Bytes, env: &mut Env) {
        self.wake(env);
        // Unlike `decode_request`, this accepts the groups that the Redis port would create.
        let mut frame = Frame::owned(frame);
        let request = get_request(&mut frame.body, frame.kind).expect("clients encode valid requests");
        self.last_request_id += 1;
        let id = RequestId(self.last_request_id);
        let now = self.instant(env);
        self.client_requests.insert(id, InFlight { caller, started_at: now, is_sampled: is_load_sampled(&request) });
        let delay = self.queueing_delay(RequestSource::Client(caller.client), &request, env);
        let arrival = Arrival::new(now, &request, delay);
        let checked = arrival.check(now, &request);
        let timeout = checked.is_ok().then(|| arrival.deadline.since(now));
        env.checker.on_arrived(env.now, caller, (self.addr.node, self.addr.core), timeout);
        match checked {
            Ok(()) => self.feed(Input::Request { id, tenant: Tenant::SOLE, request, arrival }, env),
            Err(error) => self.reply(id, Err(error), env),
        }
    }

    fn on_peer_request(&mut self, reply_to: ReplyTo, frame: &Bytes, env: &mut Env) {
        self.wake(env);
        let peer::PeerEnvelope { sender, timeout_ms, request } =
            peer::decode_peer_request(Frame::owned(frame)).expect("nodes encode valid requests");
        if let PeerRequest::Gc(step) = &request
            && let Some(delay) = env.race_round(self.addr.node, step.partition)
        {
            let event = CoreEvent::PeerRequest { reply_to, frame: frame.clone() };
            return env.schedule(delay, Event::Core(self.addr, event));
        }
        let access = env.checker.model.access_of(self.addr.node, &request);
        let vote = Vote::requested_by(&request, reply_to.addr.node, env.now);
        self.peer_requests.insert(reply_to.ticket, (reply_to, access, vote));
        env.coverage.record_peer_request(&request);
        let (now, ticket) = (self.instant(env), reply_to.ticket);
        let delay = |request: &Request| self.queueing_delay(RequestSource::Peer(reply_to.addr), request, env);
        let arrival = Arrival::of_peer_request(now, &request, timeout_ms, delay);
        if arrival.has_expired(now, &request) {
            self.respond(ticket, &PeerResponse::Rejected(request.expiry_rejection()), false, env);
        } else {
            self.feed(Input::PeerRequest { ticket, sender, request, arrival }, env);
        }
    }

    fn on_peer_response(&mut self, request: PeerRequestId, response: Result<Bytes, RpcError>, env: &mut Env) {
        if response.as_ref().is_ok_and(|frame| peer::is_saturated(&Frame::owned(frame))) {
            self.feed(Input::PeerSaturated(request), env);
        }
        let response = response.and_then(|frame| {
            let response = peer::decode_peer_response(Frame::owned(&frame)).expect("nodes encode valid responses");
            response.map_err(|_| RpcError::NotAccepted)
        });
        env.coverage.record_peer_response(&response);
        self.feed(Input::PeerResponse { request, response }, env);
    }

    fn on_written(&mut self, is_durable: bool, store: &mut SimStorage, env: &mut Env) {
        let write = self.writing.take().expect("a write completes once");
        if !is_durable {
            store.wal.fail(write.segment, env.rng.inner());
            self.unsynced.clear();
            self.driver.on_write_failed(ActorId::new(self.driver.shard.view().me, env.rng.next_u64()));
            return self.drain_inputs(env);
        }
        store.wal.sync_segment(write.segment);
        store.has_appended = true;
        self.last_durable_segment = Some(write.segment);
        let commit = env.config.change_retention.map(|_| self.driver.changed_keys());
        self.driver.on_written(write);
        if let Some(commit) = commit {
            store.changes.append(&commit);
        }
        let through = self.driver.engine.durable_lsn();
        while let Some(append) = self.unsynced.pop_front_if(|append| append.lsn <= through) {
            self.record_durable(&append, env);
        }
        self.drain_inputs(env);
    }

    fn record_durable(&mut self, append: &Append, env: &mut Env) {
        env.log(|_| format!("{} {}", self.addr, trace_format::append(append)));
        env.checker.on_durable(env.now, self.addr.node, append);
    }

    fn on_flushed(&mut self, store: &mut SimStorage, env: &mut Env) {
        self.is_flushing = false;
        if store.is_full {
            store.lsm.fail_flush(self.addr.core, env.rng.inner());
            self.driver.engine.on_flush_failed(self.instant(env), DiskError::Full);
        } else {
            store.lsm.finish_flushes();
            self.driver.engine.on_flushed();
        }
    }

    fn on_fetched(&mut self, Fetch { key, mode }: Fetch, store: &mut SimStorage, env: &mut Env) {
        let stored = store.get(&PartitionKey::of(env.ring(), &key), mode);
        if matches!(&stored, Ok(Some(versions)) if versions.is_head()) {
            env.coverage.hit(CoveragePoint::HeadRead);
        }
        if stored.as_ref().is_err_and(|error| error.is_corrupt) {
            self.start_rebuild(env.ring().partition(&key), store, env);
        }
        self.fetches.extend(self.driver.on_fetched(key, stored));
        self.drain_inputs(env);
    }

    fn on_scanned(
        &mut self,
        id: ScanId,
        scan: Scan,
        unflushed: Vec<UnflushedKey>,
        store: &mut SimStorage,
        env: &mut Env,
    ) {
        let partition = scan.partition;
        let page = store.scan(env.ring(), scan, unflushed);
        #[cfg(test)]
        if let Ok(page) = &page {
            let matched = page.matched.iter().filter(|is_matched| **is_matched).count();
            store.scanned_keys += page.digests.len() + page.encoded.len() + matched;
        }
        if page.as_ref().is_err_and(|error| error.is_corrupt) {
            self.start_rebuild(partition, store, env);
        }
        self.feed(Input::Scanned { scan: id, page }, env);
    }

    /// Reads the change log, sometimes only one block of it, as if the consumer were far behind.
    fn on_change_log_read(&mut self, id: ScanId, mut query: LogQuery, store: &mut SimStorage, env: &mut Env) {
        if env.rng.per_mille(300) {
            query.max_bytes = 0;
        }
        let mut page = store.change_log().read(&query).expect("simulated reads do not fail");
        if store.is_log_endless {
            page.end = page.log_end();
            page.has_more = true;
        }
        if page.is_lost {
            let has_fault = store.has_change_log_fault || env.config.change_retention < Some(Duration::MAX);
            env.checker.observe(env.now, &Observation::Feed(FeedEvent::LogLost { node: self.addr.node, has_fault }));
        }
        self.feed(Input::ChangeLogRead { id, page: Some(Box::new(page)) }, env);
    }

    fn on_queue_read(&mut self, read: QueueRead, store: &SimStorage, env: &mut Env) {
        let partition = read.partition();
        let page = store.check_readable().map(|()| store.lsm.read_queue(read));
        if let Ok(page) = &page
            && let Some(delay) = env.race_sweep(self.addr.node, page)
        {
            let event = CoreEvent::QueuePage(partition, Box::new(page.clone()));
            return env.schedule(delay, Event::Core(self.addr, event));
        }
        self.feed(Input::QueueRead { partition, page }, env);
    }

    /// Passes an input to the shard and performs its effects, including those of any inputs that follow from it.
    pub(super) fn feed(&mut self, input: Input, env: &mut Env) {
        self.driver.queue(input);
        self.drain_inputs(env);
    }

    fn drain_inputs(&mut self, env: &mut Env) {
        while let Some(input) = self.driver.next_input() {
            let now = env.clocks(self.addr.node);
            let mut effects = std::mem::take(&mut self.effects);
            self.driver.handle(now, input, &mut effects);
            for effect in effects.drain(..) {
                self.perform(effect, env);
            }
            self.effects = effects;
        }
    }

    fn perform(&mut self, effect: Effect, env: &mut Env) {
        match effect {
            Effect::PeerRequest { request: PeerRequest::Pull(_), traffic: Traffic::Transfer, .. }
                if env.network.holds_transfers
                    && self.driver.shard.view().change.as_ref().is_some_and(|it| it.step == ChangeStep::Transfer) =>
            {
                self.held_pulls.push(effect);
            }
            Effect::PeerRequest { to, partition, id, sender, request, deadline, .. } => {
                if matches!(&request, PeerRequest::Forward(request) if request.is_write())
                    && std::mem::take(&mut env.awaits_forward)
                    && let Some(to) = env.index_of(to)
                {
                    let wait = env.rng.duration(Duration::ZERO, 6 * env.config.network_latency);
                    env.schedule(wait, Event::World(WorldEvent::Forwarded(self.addr.node, to)));
                }
                self.request((to, partition), (id, sender, deadline), &request, env);
            }
            Effect::PeerResponse { ticket, response, is_saturated } => {
                self.respond(ticket, &response, is_saturated, env)
            }
            Effect::SyncLayout(layout_id) => {
                if self.driver.should_report_mismatch(self.instant(env), layout_id) {
                    self.notify_members(MembersEvent::PeerLayoutDiffers(layout_id), env);
                }
            }
            Effect::Load { load, key, mode } => self.fetches.extend(self.driver.load(load, key, mode)),
            Effect::Scan { id, scan } => {
                if let Some(unflushed) = self.driver.scan(id, &scan) {
                    let latency = env.config.read_time(&mut env.rng);
                    env.schedule(latency, Event::Core(self.addr, CoreEvent::Scanned(id, Box::new(scan), unflushed)));
                }
            }
            Effect::ReadQueue(range) => {
                let read = Box::new(self.driver.engine.read_queue(range));
                let latency = env.config.read_time(&mut env.rng);
                env.schedule(latency, Event::Core(self.addr, CoreEvent::QueueRead(read)));
            }
            Effect::ReadChangeLog { id, query } => {
                let latency = env.config.read_time(&mut env.rng);
                env.schedule(latency, Event::Core(self.addr, CoreEvent::ChangeLogRead(id, Box::new(query))));
            }
            Effect::DiscardChangeLog { layout } => {
                let latency = env.config.read_time(&mut env.rng);
                env.schedule(latency, Event::Core(self.addr, CoreEvent::DiscardChangeLog(layout)));
            }
            Effect::SaveClock { time, flush } => self.driver.engine.save_clock(time, flush),
            Effect::StepCompleted { layout: layout_id, step } => {
                env.coverage.record_change_step(step);
                if step == ChangeStep::Transfer {
                    let CoreAddr { node, core, .. } = self.addr;
                    env.checker.observe(env.now, &Observation::Transferred { node, core, layout: layout_id });
                }
                self.notify_members(MembersEvent::Reached(self.addr.core, layout_id, step), env);
            }
            Effect::Abandonment(it) => self.notify_members(MembersEvent::Abandonment(self.addr.core, it), env),
            Effect::CleanedUp { layout } => self.notify_members(MembersEvent::CleanedUp(self.addr.core, layout), env),
            Effect::RolledBack => self.notify_members(MembersEvent::RolledBack, env),
            Effect::Lags(lags) => self.notify_members(MembersEvent::Lags(self.addr.core, lags), env),
            Effect::Append(append) => {
                self.record_time(env);
                for append in split_by_key(&append) {
                    env.checker.on_append(env.now, self.addr.node, self.driver.shard.view(), &append);
                    self.unsynced.push_back(append);
                }
                env.coverage.record_append(&append);
                self.driver.engine.append(append);
            }
            Effect::Restored { partition, .. } => self.restored.push(partition),
            Effect::CopiesChecked { partition, are_intact } => self.schedule_switch(partition, are_intact, env),
            Effect::CheckTree { partition } => {
                env.schedule(SCRUB_DELAY, Event::Core(self.addr, CoreEvent::Scrubbed(partition)))
            }
            Effect::Event(event) => env.log(|_| format!("{} logs: {event}", self.addr)),
            Effect::Reply { id, outcome } => self.reply(id, outcome, env),
        }
    }

    fn request(
        &mut self,
        (to, partition): (NodeId, Partition),
        (id, sender, deadline): (PeerRequestId, SenderState, Instant),
        request: &PeerRequest,
        env: &mut Env,
    ) {
        env.checker.observe(env.now, &Observation::PeerRequest { node: self.addr.node, to, request });
        let timeout_ms = peer_timeout_ms(self.instant(env), deadline);
        let mut frame = BytesMut::new();
        let encoded = peer::encode_peer_request(&mut frame, CorrelationId(id.0 + 1), sender, timeout_ms, request);
        let error = match (encoded, env.index_of(to)) {
            (Err(_), _) => Some(RpcError::NotAccepted),
            (Ok(()), None) => Some(RpcError::NotConnected),
            (Ok(()), Some(node)) => {
                let core = env.endpoints[node].cores.core_of(partition);
                env.log(|_| {
                    format!("{} request n{node} #{}: {}", self.addr, id.0, trace_format::peer_request(request))
                });
                // Never duplicate a forwarded write: the copy could succeed after the original was rejected, which
                // cannot happen on a real connection.
                let repeatable = !matches!(request, PeerRequest::Forward(request) if request.is_write());
                env.send_request(self.addr, (node, core), id, frame.freeze(), repeatable)
            }
        };
        if let Some(error) = error {
            env.log(|_| format!(".. {}", trace_format::rpc_error(error)));
            env.coverage.record_peer_response(&Err(error));
            self.driver.queue(Input::PeerResponse { request: id, response: Err(error) });
        }
    }

    fn respond(&mut self, ticket: TicketId, response: &PeerResponse, is_saturated: bool, env: &mut Env) {
        let (reply_to, access, vote) = self.peer_requests.remove(&ticket).expect("a request gets one response");
        env.checker.observe(env.now, &Observation::PeerResponse { node: self.addr.node, access, response });
        let (addr, number) = (reply_to.addr, reply_to.request.0);
        env.log(|_| format!("{} response {addr} #{number}: {}", self.addr, trace_format::peer_response(response)));
        if let Some(vote) = vote
            && !matches!(response, PeerResponse::Rejected(_) | PeerResponse::Outbid(_))
        {
            env.checker.on_vote(env.now, self.addr.node, &vote);
        }
        let mut frame = BytesMut::new();
        let is_saturated = is_saturated || self.driver.is_saturated();
        peer::encode_peer_response(&mut frame, CorrelationId(number + 1), response, is_saturated);
        env.send_response(self.addr.node, reply_to, frame.freeze());
    }

    fn reply(&mut self, id: RequestId, outcome: Outcome, env: &mut Env) {
        let InFlight { caller, started_at, is_sampled } =
            self.client_requests.remove(&id).expect("a request completes once");
        if is_sampled {
            self.driver.record_reply(id, &outcome, self.instant(env).since(started_at));
        }
        env.checker.on_reply(env.now, caller, &outcome);
        let mut frame = BytesMut::new();
        encode_response(&mut frame, CorrelationId(caller.number), &ClientResponse::Single(outcome));
        let delay = env.network_latency();
        env.schedule(delay, Event::Client(caller.client, ClientEvent::Reply(caller.number, Some(frame.freeze()))));
    }

    fn notify_members(&self, event: MembersEvent, env: &mut Env) {
        let latency = env.rng.duration(Duration::from_micros(20), Duration::from_micros(500));
        env.schedule(latency, Event::Members(self.addr.node, self.addr.pid, event));
    }

    /// Starts the reads for the cache misses. Those that a Bloom filter would answer complete at once.
    fn start_fetches(&mut self, store: &mut SimStorage, env: &mut Env) {
        while !self.fetches.is_empty() {
            for fetch in std::mem::take(&mut self.fetches) {
                let key = PartitionKey::of(env.ring(), &fetch.key);
                if !self.cold_partitions.contains(&key.partition) && matches!(store.get(&key, LoadMode::Head), Ok(None))
                {
                    self.on_fetched(fetch, store, env);
                } else {
                    let mut latency = env.config.read_time(&mut env.rng);
                    if let Some(Slowdown::Reads(delay)) = env.endpoints[self.addr.node].slowdown {
                        latency += delay;
                    }
                    env.schedule(latency, Event::Core(self.addr, CoreEvent::Fetched(fetch)));
                }
            }
        }
    }

    /// Starts the next group commit, flush and segment allocation, if they are due.
    fn start_disk_io(&mut self, store: &mut SimStorage, env: &mut Env) {
        for partition in self.restored.drain(..) {
            store.missing.remove(&partition);
            env.checker.model.nodes[self.addr.node].missing.remove(&partition);
        }
        if self.writing.is_none()
            && let Some(write) = self.driver.engine.next_write(|| SegmentSalt(env.rng.next_u64()))
        {
            store.wal.write(&write);
            self.last_segment = Some(write.segment);
            let is_durable = !std::mem::take(&mut self.fail_next_write);
            let latency = store.start_wal_write(env);
            env.schedule(latency, Event::Core(self.addr, CoreEvent::Written { is_durable }));
            self.writing = Some(write);
        }
        if !self.is_flushing
            && let Some(flush) = self.driver.engine.next_flush(self.instant(env))
        {
            store.change_log().sync();
            store.lsm.start_flush(flush);
            self.is_flushing = true;
            let latency = env.config.flush_time(&mut env.rng);
            env.schedule(latency, Event::Core(self.addr, CoreEvent::Flushed));
        }
        if !self.is_allocating_segment
            && let Some(request) = self.driver.engine.next_segment(self.instant(env))
        {
            match store.allocate_segment(request.bytes) {
                Some(spare) => {
                    self.is_allocating_segment = true;
                    let latency = store.fsync_latency(env);
                    env.schedule(latency, Event::Core(self.addr, CoreEvent::SegmentAllocated(spare)));
                }
                None => self.driver.engine.on_segment_failed(self.instant(env), DiskError::Full),
            }
        }
    }
}

/// Returns one append for each key that `append` changes. The checker sees an ingestion as a merge of each of its keys
/// into nothing, and so detects the loss of any versions that the node did have.
fn split_by_key(append: &Append) -> Vec<Append> {
    let Mutation::Ingest(ingest) = &append.mutation else { return vec![append.clone()] };
    let merges = ingest.run.entries().iter().map(Run::decode).map(|(key, versions)| {
        let mutation = Mutation::merge(&key, None, Arc::clone(&versions), versions);
        Append { lsn: append.lsn, key, mutation }
    });
    merges.collect()
}
