//! A worker: the thread that runs one shard and its storage engine, and performs their effects.
//!
//! [`Worker`] is synchronous and takes no locks. The tasks in [`event_loop`] call it, and it hands anything slow to
//! another task or thread.
//!
//! ```text
//! connection, HTTP, other worker ──request──▶ shard ──effects──▶ engine ──▶ WAL writer (group commit)
//!               ▲                               ▲                  └──────▶ I/O threads (cache miss, flush, scan)
//!               └────────── responses ──────────┴── completions ◀──────────┘
//! ```

use std::rc::Rc;
use std::sync::Arc;

use sloop_lsm::{Activity, DiskSpace};
use sloop_replication::ids::Lsn;
use sloop_replication::io::event::Event;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::io::{Effect, Effects, Input};
use sloop_replication::limits::SATURATION_THRESHOLD;
use sloop_replication::pause::STUCK_AFTER;
use sloop_store::{Engine, Fetch, MAX_PREFETCH, ShardDriver};
use sloop_wire::message::{NodeInfo, Refusal, ServerError};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{CoreId, Instant, Key, Now};
use slotmap::{DefaultKey, SlotMap};
use tokio::sync::{oneshot, watch};

use self::admission::TenantQuotas;
use self::event_log::EventLimit;
use self::http_replies::HttpReplies;
use self::in_flight::{InFlightRequests, Origin};
use self::mailbox::{ControlRequest, Mailbox, Notice, WorkerMessage};
use self::peer_requests::InboundPeers;
use self::request_log::RequestLog;
use self::resident::ResidentMemory;
use crate::clock::{Clock, thread_cpu_time};
use crate::data_dir::ShutdownState;
use crate::disk_threads::change_log::ChangeLogHandle;
use crate::disk_threads::io_thread::IoJob;
use crate::disk_threads::maintenance::MaintenanceCommand;
use crate::entropy;
use crate::fair::FairShare;
use crate::metrics::hotspots::{HotKeys, Hotspots};
use crate::metrics::status::{NodeStatus, StatusPublisher};
use crate::metrics::worker::WorkerMetrics;
use crate::net::batch::Batch;
use crate::net::dial::DialRequest;
use crate::net::inbound::Connection;
use crate::net::link::OutboundRequest;
use crate::net::outbound::LinkPool;
use crate::signal::Signal;
use crate::tunables::Tunables;

/// The phases of a graceful shutdown. All workers exit together, so that one that has finished draining is still there
/// to reject the requests that others forward to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Serving,
    /// The worker rejects new requests, and completes those in flight.
    Draining,
    /// The worker is about to exit.
    Stopped,
}

/// The state and the channels that a [`Worker`] is created from.
pub struct WorkerParts {
    pub id: CoreId,
    pub clock: Clock,
    pub driver: ShardDriver,
    pub ring: Ring,
    pub cores: ShardMap,
    /// The response to an info request.
    pub info: NodeInfo,
    /// The inboxes of all workers, by core id.
    pub inboxes: Vec<Mailbox<WorkerMessage>>,
    /// Passes a job to the worker's I/O threads.
    pub submit_io: Box<dyn Fn(IoJob) + Send>,
    /// Tracks free disk space.
    pub space: Arc<DiskSpace>,
    /// Tells how far compaction is behind.
    pub activity: Arc<Activity>,
    pub maintenance: flume::Sender<MaintenanceCommand>,
    /// The change log, if the node keeps one.
    pub change_log: Option<ChangeLogHandle>,
    pub metrics: WorkerMetrics,
    pub tunables: watch::Receiver<Tunables>,
    /// Where the worker publishes its key counts and repair progress.
    pub status: StatusPublisher,
    /// The memory of the whole process at which the cache shrinks, in bytes.
    pub resident_bytes: u64,
    /// Maximum memory of the requests in flight, in bytes.
    pub max_request_bytes: usize,
    /// Maximum bytes of responses buffered for slow clients.
    pub max_response_bytes: usize,
    /// Maximum bytes of requests buffered for slow peers.
    pub max_peer_request_bytes: usize,
    pub dial_requests: flume::Sender<DialRequest>,
    /// Notices for the control thread. If the channel is full, notices are dropped.
    pub notices: flume::Sender<Notice>,
}

/// The state of one worker thread.
pub struct Worker {
    parts: WorkerParts,
    /// Raised when there may be records to write to the WAL.
    wal_signal: Rc<Signal>,
    /// Raised when the WAL may need a new segment.
    segment_signal: Rc<Signal>,
    /// The time, cached per iteration. Reading the clocks for each request would cost as much as looking up its key.
    now: Now,
    effects: Effects,
    requests: InFlightRequests,
    admission: TenantQuotas,
    inbound_peers: InboundPeers,
    pub(crate) links: LinkPool,
    batches: SlotMap<DefaultKey, Batch>,
    /// Cache misses of this iteration, which go to the reader pool as one job.
    fetches: Vec<Fetch>,
    /// Pending checkpoints, each waiting for a flush to reach its log sequence number.
    checkpoints: Vec<(Lsn, oneshot::Sender<Result<(), ServerError>>)>,
    /// Connections with responses to send at the end of this iteration.
    dirty_connections: Vec<Rc<Connection>>,
    http_replies: HttpReplies,
    /// Bytes of responses that have not been sent yet. Its waiters are the responses that have been shed since the last
    /// check for slow transfers.
    response_memory: FairShare,
    resident_memory: ResidentMemory,
    hot_keys: HotKeys,
    event_limit: EventLimit,
    request_log: RequestLog,
    /// Whether this iteration has appended to the WAL.
    has_appended: bool,
    phase: Phase,
    /// When the worker was last idle.
    idle_at: Instant,
    urgent_flushes_until: Instant,
    /// When a tick next looks for abandoned writes.
    check_abandoned_at: Instant,
    /// If set, collects the peer-related inputs instead of passing them to the shard.
    #[cfg(test)]
    pub(crate) intercepted_inputs: Option<Vec<Input>>,
}

impl Worker {
    pub fn new(parts: WorkerParts) -> Worker {
        let links =
            LinkPool::new(parts.id, parts.dial_requests.clone(), parts.max_peer_request_bytes, entropy::random_u64());
        let mut worker = Worker {
            now: parts.clock.now(),
            admission: TenantQuotas::new(parts.max_request_bytes),
            response_memory: FairShare::new(parts.max_response_bytes),
            resident_memory: ResidentMemory::new(parts.resident_bytes),
            request_log: RequestLog::new(parts.ring),
            parts,
            wal_signal: Rc::default(),
            segment_signal: Rc::default(),
            effects: Effects::new(),
            requests: InFlightRequests::default(),
            inbound_peers: InboundPeers::default(),
            links,
            batches: SlotMap::new(),
            fetches: Vec::new(),
            checkpoints: Vec::new(),
            dirty_connections: Vec::new(),
            http_replies: HttpReplies::default(),
            hot_keys: HotKeys::new(entropy::random_u64()),
            event_limit: EventLimit::per_minute(usize::MAX),
            has_appended: false,
            phase: Phase::Serving,
            idle_at: Instant::default(),
            urgent_flushes_until: Instant::default(),
            check_abandoned_at: Instant::default(),
            #[cfg(test)]
            intercepted_inputs: None,
        };
        worker.update_disk_state();
        worker.apply_tunables();
        worker
    }

    fn apply_tunables(&mut self) {
        let tunables = *self.parts.tunables.borrow_and_update();
        self.parts.driver.shard.set_background_rate(tunables.background_rate_per_core(self.parts.cores.count));
        self.request_log.threshold = tunables.slow_request_threshold;
    }

    /// Refreshes the cached time, and notices a pause.
    pub fn refresh_clock(&mut self) {
        self.now = self.parts.clock.now();
        if self.parts.driver.shard.observe_time(self.now) {
            self.parts.metrics.stalls.increment(1);
        }
    }

    /// Updates whether the worker is saturated. `was_idle` says whether it slept before this iteration.
    pub fn update_saturation(&mut self, was_idle: bool) {
        if was_idle {
            self.idle_at = self.now.instant;
        }
        self.parts.driver.set_saturated(self.now.instant.since(self.idle_at) > SATURATION_THRESHOLD);
        self.drain_inputs();
    }

    /// Loads the keys of the next requests into the CPU caches.
    pub fn prefetch<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        self.parts.driver.engine.prefetch(keys);
    }

    pub fn on_control_request(&mut self, request: ControlRequest) {
        match request {
            ControlRequest::Request { tenant, client, request, arrival, reply } => {
                if !reply.is_closed() {
                    self.route_request(Origin::Control(reply, client), tenant, request, arrival);
                }
            }
            ControlRequest::Checkpoint { done } => {
                let target = self.parts.driver.engine.checkpoint();
                self.checkpoints.push((target, done));
                self.start_flush();
            }
            ControlRequest::OutOfSync { reply } => {
                // The requester may have timed out.
                let _ = reply.send(self.parts.driver.shard.out_of_sync());
            }
            ControlRequest::Hotspots { reply } => {
                let partitions = self.parts.driver.engine.partition_summaries().collect();
                // The requester may have timed out.
                let _ = reply.send(Hotspots { partitions, ..self.hot_keys.report(self.now.instant) });
            }
            ControlRequest::Refused(cause) => _ = self.parts.metrics.record_refusal(cause),
            ControlRequest::View(view) => self.on_view(view),
        }
    }

    /// Handles messages in order, except that tenants are served round-robin under contention. Prefetches the keys of
    /// forwarded requests in groups.
    pub fn on_messages(&mut self, mut messages: Vec<WorkerMessage>) {
        self.schedule_forwarded(&mut messages);
        let mut messages = messages.into_iter();
        while messages.len() != 0 {
            self.prefetch(messages.as_slice().iter().take(MAX_PREFETCH).filter_map(WorkerMessage::key));
            for message in messages.by_ref().take(MAX_PREFETCH) {
                self.on_message(message);
            }
        }
    }

    pub fn on_message(&mut self, message: WorkerMessage) {
        match message {
            WorkerMessage::Forward { from, id, tenant, request, sent_at, arrival } => {
                let (origin, now) = (Origin::Worker(from, id), self.now.instant);
                if let Err(error) = arrival.check(now, &request) {
                    self.fail_request(origin, &request, arrival, error);
                } else if request.is_write() && now.since(sent_at) >= STUCK_AFTER {
                    // Only the sender can tell whether the client has given up during a stall. If not, it tries again.
                    let error = self.parts.metrics.record_refusal(Refusal::CoreStalled);
                    self.fail_request(origin, &request, arrival, error);
                } else {
                    self.start_request(origin, tenant, request, arrival);
                }
            }
            WorkerMessage::Withdraw { from, id, .. } => {
                let writes = self.requests.take_withdrawable(
                    |request| matches!(request.origin, Origin::Worker(core, other) if (core, other) == (from, id)),
                );
                self.withdraw(writes);
            }
            // Ignore the outcome of a request that has timed out, since its client already got an error.
            WorkerMessage::Response { id, outcome } if self.requests.contains(id) => {
                self.on_outcome(id, outcome);
            }
            WorkerMessage::Response { .. } => {}
            WorkerMessage::Relay { from, ticket, sender, request, arrival } => {
                self.on_relayed_request((from, ticket), sender, request, arrival);
            }
            WorkerMessage::RelayResponse { ticket, response, is_saturated } => {
                self.complete_peer_request(ticket, response, is_saturated);
            }
            WorkerMessage::IoCompleted(completion) => self.on_io_completion(completion),
            WorkerMessage::Repair(partition, command) => self.on_partition_command(partition, command),
            WorkerMessage::Drain => {
                self.phase = Phase::Draining;
                self.feed_shard(Input::Draining);
            }
            WorkerMessage::Exit => self.phase = Phase::Stopped,
        }
    }

    /// Does the periodic work: request timeouts, reconnects, flushes of old memtables, and metrics.
    pub fn on_tick(&mut self) {
        if self.parts.tunables.has_changed().unwrap_or(false) {
            self.apply_tunables();
        }
        if self.now.instant >= self.check_abandoned_at {
            self.withdraw_abandoned_writes();
        }
        self.update_disk_state();
        if let Some(spare_bytes) = self.resident_memory.poll_spare_bytes(self.now.instant) {
            self.parts.driver.engine.set_spare_memory(spare_bytes / i64::from(self.parts.cores.count));
        }
        self.parts.driver.engine.release_dead_keys(self.now);
        self.parts.driver.on_tick(thread_cpu_time());
        self.drain_inputs();
        self.report_settled_partitions();
        self.expire_forwarded();
        self.expire_pages();
        let shard = &self.parts.driver.shard;
        self.links.pauses = *shard.pauses();
        self.links.on_tick(self.now.instant, |peer| shard.health_of(peer));
        self.shrink_idle_wal();
        self.start_flush();
        self.request_segment();
        self.publish_metrics();
        for cause in Refusal::ALL {
            if self.parts.metrics.unlogged_refusals[cause as usize].take() {
                self.log_event(&Event::Refused(cause));
            }
        }
    }

    /// Returns when the shard's next hedge or fallback timer is due.
    pub fn next_timer(&mut self) -> Option<Instant> {
        self.parts.driver.shard.next_timer()
    }

    /// Returns whether any request or WAL write is in flight.
    pub fn is_busy(&self) -> bool {
        let has_requests = !self.requests.is_empty() || !self.batches.is_empty() || self.inbound_peers.has_requests();
        has_requests || self.parts.driver.engine.is_writing()
    }

    fn engine(&mut self) -> &mut Engine {
        &mut self.parts.driver.engine
    }

    /// Returns the actor, counter and WAL position to record if the worker stops now.
    pub fn shutdown_state(&self) -> ShutdownState {
        let (actor, counter) = self.parts.driver.shard.actor();
        ShutdownState { actor, counter, last_lsn: self.parts.driver.engine.durable_lsn() }
    }

    /// Ends an iteration: submits its cache misses to the readers, wakes the WAL writer for its appends, and sends
    /// its responses and peer requests.
    pub fn flush(&mut self) {
        if !self.fetches.is_empty() {
            let keys = std::mem::take(&mut self.fetches);
            self.submit_io(IoJob::Fetch(keys));
        }
        if std::mem::take(&mut self.has_appended) {
            self.wal_signal.raise();
        }
        for connection in self.dirty_connections.drain(..) {
            self.response_memory.release(connection.account, connection.send(self.now.instant));
        }
        self.links.flush();
        self.http_replies.flush();
    }

    /// Returns whether cache misses, responses or peer requests are waiting for [`Worker::flush`].
    pub fn has_pending_output(&self) -> bool {
        let has_responses = !self.dirty_connections.is_empty() || !self.http_replies.is_empty();
        !self.fetches.is_empty() || has_responses || self.links.has_requests()
    }

    /// Writes the buffered responses of a connection until its socket is full.
    pub fn send_responses(&mut self, connection: &Rc<Connection>) {
        self.response_memory.release(connection.account, connection.send(self.now.instant));
    }

    /// Returns whether a tenant's unsent responses fill its share of the response memory.
    #[inline]
    pub fn is_response_memory_full(&self, tenant: Tenant) -> bool {
        !self.response_memory.admits(tenant, 1)
    }

    pub fn instant(&self) -> Instant {
        self.now.instant
    }

    pub fn metrics(&self) -> &WorkerMetrics {
        &self.parts.metrics
    }

    /// Passes an input to the shard and performs its effects, including those of any inputs that follow from it.
    fn feed_shard(&mut self, input: Input) {
        self.handle(input);
        self.drain_inputs();
    }

    /// Handles the inputs that the driver has queued, and those that follow from them.
    #[inline]
    fn drain_inputs(&mut self) {
        while let Some(input) = self.parts.driver.next_input() {
            self.handle(input);
        }
    }

    fn handle(&mut self, input: Input) {
        #[cfg(test)]
        let Some(input) = self.intercept(input) else { return };
        let mut effects = std::mem::take(&mut self.effects);
        self.parts.driver.handle(self.now, input, &mut effects);
        for effect in effects.drain(..) {
            self.perform_effect(effect);
        }
        self.effects = effects;
    }

    fn perform_effect(&mut self, effect: Effect) {
        match effect {
            Effect::PeerRequest { to, partition, id, sender, request, deadline, .. }
                if to == self.parts.driver.shard.view().me =>
            {
                self.request_own_core(self.parts.cores.core_of(partition), id, sender, request, deadline);
            }
            Effect::PeerRequest { to, id, sender, request, traffic, deadline, .. } => {
                let outbound = OutboundRequest { id, sender, deadline, request: &request, traffic };
                self.send_peer_request(to, &outbound);
            }
            Effect::PeerResponse { ticket, response, is_saturated } => {
                self.complete_peer_request(ticket, response, is_saturated || self.parts.driver.is_saturated());
            }
            Effect::SyncLayout(layout_id) => self.report_layout_mismatch(layout_id),
            Effect::Load { load, key, mode } => self.fetches.extend(self.parts.driver.load(load, key, mode)),
            Effect::Scan { id, scan } => {
                if let Some(unflushed) = self.parts.driver.scan(id, &scan) {
                    self.submit_io(IoJob::Scan { id, scan, unflushed });
                }
            }
            Effect::ReadQueue(range) => self.submit_io(IoJob::ReadQueue(self.parts.driver.engine.read_queue(range))),
            Effect::ReadChangeLog { id, query } => self.read_change_log(id, query),
            Effect::DiscardChangeLog { layout } => self.discard_change_log(layout),
            Effect::SaveClock { time, flush } => self.parts.driver.engine.save_clock(time, flush),
            Effect::StepCompleted { layout: layout_id, step } => {
                // If the channel is full, the shard repeats this later.
                let _ = self.parts.notices.try_send(Notice::StepCompleted { core: self.parts.id, layout_id, step });
            }
            Effect::CleanedUp { layout: layout_id } => {
                // The shard repeats this too.
                let _ = self.parts.notices.try_send(Notice::CleanedUp { core: self.parts.id, layout_id });
            }
            // And these.
            Effect::Abandonment(abandonment) => {
                let _ = self.parts.notices.try_send(Notice::Abandonment { core: self.parts.id, abandonment });
            }
            Effect::RolledBack => _ = self.parts.notices.try_send(Notice::RolledBack),
            Effect::Lags(lags) => _ = self.parts.notices.try_send(Notice::Lags { core: self.parts.id, lags }),
            Effect::Append(append) => {
                self.parts.driver.engine.append(append);
                self.has_appended = true;
            }
            Effect::Restored { partition, is_complete } => {
                // The maintenance thread exits only when the node does.
                let _ = self.parts.maintenance.send(MaintenanceCommand::Restored { partition, is_complete });
            }
            Effect::CopiesChecked { partition, are_intact } => {
                let _ = self.parts.maintenance.send(MaintenanceCommand::CopiesChecked { partition, are_intact });
            }
            Effect::CheckTree { partition } => {
                let _ = self.parts.maintenance.send(MaintenanceCommand::CheckTree(partition));
            }
            Effect::Event(Event::Refused(cause)) => _ = self.parts.metrics.record_refusal(cause),
            Effect::Event(event) => self.log_event(&event),
            Effect::Reply { id, outcome } => self.on_outcome(id, outcome),
        }
    }

    fn publish_metrics(&mut self) {
        let metrics = &self.parts.metrics;
        let engine = self.parts.driver.engine.stats();
        metrics.publish_engine(&engine);
        metrics.requests_in_flight.set(self.requests.len() as f64);
        metrics.saturated.set(f64::from(u8::from(self.parts.driver.is_saturated())));
        let shard = self.parts.driver.shard.stats();
        let now = self.now.instant;
        let summary = self.parts.driver.engine.summary();
        let status = NodeStatus { wal_bytes: engine.log_bytes, ..NodeStatus::of(now, summary, &shard) };
        let status = self.parts.status.publish(now, status);
        metrics.shard.publish(now, &summary, &shard, status.repair_time_left());
        self.parts.metrics.lag.publish(now, || self.parts.driver.shard.replication_lag());
    }
}

pub mod mailbox;
pub mod in_flight;
pub mod handle;
mod abandoned;
mod admission;
mod event_log;
mod http_replies;
mod request_log;
mod requests;
mod resident;
mod disk;
mod peers;
mod peer_requests;
pub mod connections;
pub mod event_loop;
mod schedule;
mod tasks;
#[cfg(test)]
mod tests;
