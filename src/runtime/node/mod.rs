//! Startup and graceful shutdown of a node.
//!
//! Startup locks the data directory, opens the LSM tree, replays the WALs of earlier boots into it, and then starts the
//! workers. A graceful shutdown rejects new requests, drains those in flight, and finally records that it was clean.

pub mod config;
mod launch;
mod interpreter;
pub mod memory;
pub mod recovery;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::thread::JoinHandle;

use sloop_lsm::{Lsm, LsmStats};
use sloop_replication::ids::LogId;
use sloop_replication::ring::View;
use sloop_replication::shard::{Shard, ShardConfig};
use sloop_store::wal::SpareSegment;
use sloop_store::{Engine, Flush, PartitionKey, ShardDriver};
use sloop_wire::message::NodeInfo;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, CoreId, NodeId};

use self::config::{NodeConfig, StartError};
use self::launch::{WorkerThread, start_executors};
use self::memory::MemoryBudget;
use self::recovery::{Recovered, open};
use crate::clock::Clock;
use crate::data_dir::wal_ends::WalEnds;
use crate::data_dir::{DataDir, NodeIdentity};
use crate::disk_threads::change_log::ChangeLogHandle;
use crate::disk_threads::compaction::{Compactor, CompactorConfig};
use crate::disk_threads::io_thread::{IoContext, IoJob, IoThreads};
use crate::disk_threads::maintenance::{Maintenance, MaintenanceConfig};
use crate::disk_threads::monitor::DirectoryMonitor;
use crate::entropy;
use crate::io::IoBackend;
use crate::metrics::heartbeat::Heartbeats;
use crate::metrics::status::{NodeStatus, StatusBoard, StatusPublisher};
use crate::metrics::worker::WorkerMetrics;
use crate::net::dial::DialRequest;
use crate::net::notifier::Notifier;
use crate::worker::WorkerParts;
use crate::worker::event_loop::{DRAIN_TIMEOUT, DrainResult, Inbox, WorkerSetup};
use crate::worker::handle::WorkerHandle;
use crate::worker::mailbox::{ControlMessage, MAILBOX_CAPACITY, Mailbox, NOTICE_CAPACITY, Notice, WorkerMessage};

/// A running node: its data directory, its workers and their background threads.
pub struct Node {
    data_dir: DataDir,
    pub clock: Clock,
    pub lsm: Lsm,
    pub ring: Ring,
    pub cores: ShardMap,
    /// The response to an info request, as core 0 would send it.
    pub info: NodeInfo,
    pub heartbeats: Arc<Heartbeats>,
    status: Arc<StatusBoard>,
    mailboxes: Vec<Mailbox<ControlMessage>>,
    inboxes: Vec<Mailbox<WorkerMessage>>,
    workers: Vec<WorkerThread>,
    pub io_backend: IoBackend,
    drain_results: flume::Receiver<DrainResult>,
    io_threads: Vec<IoThreads>,
    pub maintenance: Maintenance,
    compactor: Compactor,
    change_log: Option<(ChangeLogHandle, JoinHandle<()>)>,
    _monitor: DirectoryMonitor,
    pub dial_requests: flume::Receiver<DialRequest>,
    pub notices: flume::Receiver<Notice>,
}

impl Node {
    /// Recovers the data directory and starts the workers, each with the metrics that `metrics` returns for it.
    ///
    /// # Errors
    /// If the memory is insufficient, the data directory is unusable, or a thread or an executor cannot be started.
    pub fn start(config: &NodeConfig, metrics: impl Fn(CoreId) -> WorkerMetrics) -> Result<Node, StartError> {
        let clock = Clock::start();
        let memory = MemoryBudget::divide_among_workers(config.memory, config.cores)?;
        let Recovered { data_dir, lsm, corruption, mut metadata, ring, actors, spares, last_segment, change_log } =
            open(config, &memory)?;
        let identity = &data_dir.identity;
        let cores = ShardMap { count: config.cores, salt: identity.salt };
        let info = NodeInfo {
            name: config.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: identity.cluster,
            cores: config.cores,
            core: CoreId(0),
            salt: identity.salt,
            partitions: identity.partitions,
            uptime_ms: 0,
            time_ms: 0,
        };
        let heartbeats = Arc::new(Heartbeats::new(config.cores));
        let mut mailboxes = Vec::new();
        let mut inboxes = Vec::new();
        let mut receivers = Vec::new();
        for core in (0..config.cores).map(CoreId) {
            let failed = |error: io::Error| StartError::Executor { core, reason: error.to_string() };
            let notifier = Arc::new(Notifier::new().map_err(failed)?);
            let (control_sender, control) = flume::bounded(MAILBOX_CAPACITY);
            let (message_sender, messages) = flume::unbounded();
            mailboxes.push(Mailbox::new(control_sender, Arc::clone(&notifier)));
            inboxes.push(Mailbox::new(message_sender, Arc::clone(&notifier)));
            receivers.push(Inbox { control, messages, notifier });
        }
        let segment_counter = Arc::new(AtomicU32::new(last_segment));
        let boot_count = identity.boot_count;
        let (drain_sender, drain_results) = flume::unbounded();
        // The channel holds at most one request per disconnected link, plus the retries of requests that have timed
        // out.
        let (dial_request, dial_requests) = flume::unbounded();
        let (notice, notices) = flume::bounded(NOTICE_CAPACITY);
        let wal_dir = data_dir.wal_dir();
        let (io_backend, executors) = start_executors(config, &wal_dir, &receivers)?;
        lsm.clean_up();
        let status = Arc::new(StatusBoard::new(config.cores));
        let board = Arc::clone(&status);
        let tunables = config.tunables.clone();
        let has_spare_capacity = move || board.sum().background_rate >= tunables.borrow().background_rate / 10 * 9;
        let core_inboxes = inboxes.clone();
        let maintenance = MaintenanceConfig {
            lsm: lsm.clone(),
            ring,
            clock,
            data_dir: data_dir.path().to_owned(),
            corruption: corruption.clone(),
            scrub_interval: config.scrub_interval,
            has_spare_capacity: Box::new(has_spare_capacity.clone()),
            send_to_worker: Box::new(move |partition, command| {
                // If the worker has exited, the repair continues after the restart.
                let _ = core_inboxes[cores.core_of(partition).index()].send(WorkerMessage::Repair(partition, command));
            }),
        };
        let maintenance = Maintenance::start(maintenance).map_err(StartError::Thread)?;
        let compactor = CompactorConfig {
            lsm: lsm.clone(),
            clock,
            data_dir: data_dir.path().to_owned(),
            cores: config.cores,
            has_spare_capacity: Box::new(has_spare_capacity),
            maintenance: maintenance.commands.clone(),
        };
        let compactor = Compactor::start(compactor).map_err(StartError::Thread)?;
        let monitor = DirectoryMonitor::start(&data_dir, Arc::clone(&heartbeats)).map_err(StartError::Thread)?;
        let wal_ends = WalEnds::start(&data_dir, config.cores).map_err(StartError::Thread)?;
        let change_log = change_log.zip(config.change_retention);
        let change_log = change_log.map(|(log, retention)| ChangeLogHandle::start(log, retention, clock, lsm.space()));
        let change_log = change_log.transpose().map_err(StartError::Thread)?;
        let mut node = Node {
            clock,
            lsm,
            ring,
            cores,
            info,
            heartbeats,
            status,
            mailboxes,
            inboxes,
            workers: Vec::new(),
            io_backend,
            drain_results,
            io_threads: Vec::new(),
            maintenance,
            compactor,
            change_log,
            _monitor: monitor,
            dial_requests,
            notices,
            data_dir,
        };
        for (((id, inbox), (actor, counter)), executor) in (0..).map(CoreId).zip(receivers).zip(actors).zip(executors) {
            let is_local = |partition| cores.core_of(partition) == id;
            let spares: Vec<SpareSegment> =
                spares.iter().skip(id.index()).step_by(usize::from(config.cores)).copied().collect();
            let trees = metadata.merkle_trees.filtered(is_local);
            let shard_config = ShardConfig {
                interpreter: Some(&interpreter::RedisInterpreter),
                context_key: node.identity().context_key,
                core: id,
                actor,
                counter,
                spare_actor: ActorId::new(NodeId::from_name(&config.name), entropy::random_u64()),
                view: Arc::new(View::standalone(&config.name, cores, ring.partitions())),
                dedup_entries: std::mem::take(&mut metadata.operations.by_core[id.index()]),
                dedup_capacity: memory.max_dedup_operations,
                hints: metadata.hints.iter().filter(|(key, _)| is_local(ring.partition(key))).cloned().collect(),
                acceptors: metadata.acceptors.extract_if(.., |partition, _| is_local(*partition)).collect(),
                is_first_boot: boot_count == 1,
                missing: corruption.missing.iter().copied().filter(|partition| is_local(*partition)).collect(),
                seed: entropy::random_u64(),
                background_rate: config.tunables.borrow().background_rate_per_core(config.cores),
                anti_entropy_interval: config.anti_entropy_interval,
                repair_order: config.repair_order,
                hinted_handoff: config.hinted_handoff,
                max_hint_bytes: memory.max_hint_bytes,
                max_queued_bytes: memory.max_request_bytes / 4 * 3,
                hedge_percent: config.hedge_percent,
                avoids_slow_nodes: config.avoids_slow_nodes,
                tombstone_grace: config.tombstone_grace,
                min_swept_floors: sloop_replication::limits::MIN_SWEPT_FLOORS,
                min_spliced_bytes: sloop_replication::limits::MIN_SPLICED_BYTES,
                saved_clock: metadata.clock,
            };
            let mut engine =
                Engine::new(memory.engine_config(ring, LogId { start: boot_count, core: id }), spares, trees);
            // The first worker is responsible for deleting all dedup blocks of earlier boots.
            engine.inherit_dedup_blocks(clock.instant(), std::mem::take(&mut metadata.operations.blocks));
            let submit_io = node.start_io_threads(id, clock, memory.readahead_bytes)?;
            let mut driver =
                ShardDriver::new(Shard::new(clock.instant(), shard_config), engine, config.latency_objective);
            for partition in corruption.suspended.iter().filter(|partition| is_local(**partition)) {
                driver.suspend(*partition);
            }
            let filters = node.lsm.filters().clone();
            driver.engine.set_filters(move |key| filters.excludes(&PartitionKey::of(ring, key)));
            let parts = WorkerParts {
                id,
                clock,
                driver,
                ring,
                cores,
                info: NodeInfo { core: id, ..node.info.clone() },
                inboxes: node.inboxes.clone(),
                submit_io,
                space: node.lsm.space(),
                activity: Arc::clone(node.lsm.activity()),
                maintenance: node.maintenance.commands.clone(),
                change_log: node.change_log(),
                metrics: metrics(id),
                tunables: config.tunables.clone(),
                status: StatusPublisher::new(Arc::clone(&node.status), id),
                resident_bytes: memory.resident_bytes,
                max_request_bytes: memory.max_request_bytes,
                max_response_bytes: usize::try_from(memory.max_response_bytes).unwrap_or(usize::MAX),
                max_peer_request_bytes: usize::try_from(memory.max_response_bytes).unwrap_or(usize::MAX),
                dial_requests: dial_request.clone(),
                notices: notice.clone(),
            };
            let setup = WorkerSetup {
                parts,
                inbox,
                wal_dir: wal_dir.clone(),
                wal_heads: node.data_dir.wal_heads_path(),
                wal_ends: wal_ends.clone(),
                disk_delay: config.disk_delay.clone(),
                last_segment: Arc::clone(&segment_counter),
                heartbeats: Arc::clone(&node.heartbeats),
                authenticator: config.authenticator.clone(),
                idle_timeout: config.idle_timeout,
                drain_results: drain_sender.clone(),
            };
            node.workers.push(executor.serve(setup));
        }
        Ok(node)
    }

    pub fn handle(&self) -> WorkerHandle {
        WorkerHandle::new(self.clock, self.ring, self.cores, self.mailboxes.clone())
    }

    /// Returns a handle to the change log, if the node keeps one.
    pub fn change_log(&self) -> Option<ChangeLogHandle> {
        self.change_log.as_ref().map(|(handle, _)| handle.clone())
    }

    /// Returns the id of the data directory and the boot count.
    pub fn identity(&self) -> &NodeIdentity {
        &self.data_dir.identity
    }

    pub fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    /// Returns a function that reads the node's status. It never blocks, even if the disk hangs.
    pub fn status_reader(&self) -> impl Fn() -> NodeStatus + Send + Sync + use<> {
        let (space, status) = (self.lsm.space(), Arc::clone(&self.status));
        let change_log = self.change_log();
        move || NodeStatus {
            disk_bytes: space.store_bytes() + change_log.as_ref().map_or(0, |log| log.stats().bytes),
            writable_bytes: space.headroom(),
            shortage: space.shortage(),
            transferable_bytes: space.transfer_headroom(),
            ..status.sum()
        }
    }

    /// Returns a function that reads the statistics of the LSM trees. It may block.
    pub fn lsm_stats_reader(&self) -> impl Fn() -> LsmStats + Clone + Send + use<> {
        let lsm = self.lsm.clone();
        move || lsm.stats()
    }

    /// Returns a function that reports whether the node is empty, meaning that it holds neither keys nor hints. The
    /// function returns `None` until every worker has published its status. Deleted data that is still in LSM files
    /// does not count.
    pub fn emptiness_reader(&self) -> impl Fn() -> Option<bool> + Send + Sync + use<> {
        let status = Arc::clone(&self.status);
        move || status.is_empty()
    }

    /// Shuts the node down gracefully: rejects new requests, drains those in flight, and records a clean shutdown if
    /// all of them completed.
    ///
    /// # Errors
    /// If a worker hangs or has panicked, or the data directory cannot be written. No acknowledged write is lost.
    pub fn stop(mut self) -> Result<(), StartError> {
        for inbox in &self.inboxes {
            // A worker that has exited has no requests in flight.
            let _ = inbox.send(WorkerMessage::Drain);
        }
        let drain_results = self.wait_for_drain();
        for inbox in &self.inboxes {
            let _ = inbox.send(WorkerMessage::Exit);
        }
        let mut shutdown_states = Vec::new();
        for (core, thread) in (0..).map(CoreId).zip(self.workers.drain(..)) {
            let failed = |reason: String| StartError::Executor { core, reason };
            if !drain_results.contains_key(&core) {
                // Joining the worker would hang too. Its acknowledged writes are in its WAL.
                return Err(failed("it hangs".to_owned()));
            }
            let state = thread.join().map_err(|_| failed("it has panicked".to_owned()))?;
            shutdown_states.push(state.expect("every worker has received its setup"));
        }
        for threads in self.io_threads.drain(..) {
            threads.stop();
        }
        if let Some((handle, thread)) = self.change_log.take() {
            handle.stop();
            // A panic would already have aborted the process.
            let _ = thread.join();
        }
        self.compactor.stop();
        self.maintenance.stop();
        if let Some(time) = drain_results.values().filter_map(|result| result.gc_clock).min() {
            let mut flush = Flush::default();
            flush.set_clock(time);
            if let Err(error) = self.lsm.write_flush(&flush) {
                tracing::warn!(%error, "cannot save the clock: garbage collection may resume late after the restart");
            }
        }
        self.lsm.ensure_space_for_shutdown();
        self.lsm.close()?;
        if drain_results.into_values().all(|result| result.drained) {
            self.data_dir.record_clean_shutdown(shutdown_states)?;
        }
        Ok(())
    }

    /// Collects the result of each worker's drain. A worker that hangs is left out.
    fn wait_for_drain(&self) -> BTreeMap<CoreId, DrainResult> {
        let mut drain_results = BTreeMap::new();
        while drain_results.len() < usize::from(self.cores.count) {
            let Ok(result) = self.drain_results.recv_timeout(2 * DRAIN_TIMEOUT) else {
                tracing::warn!("a core is unresponsive: the shutdown is not clean");
                break;
            };
            if !result.drained {
                tracing::warn!(core = %result.core, "requests in flight timed out: the shutdown is not clean");
            }
            drain_results.insert(result.core, result);
        }
        drain_results
    }

    fn start_io_threads(
        &mut self,
        core: CoreId,
        clock: Clock,
        readahead_bytes: usize,
    ) -> Result<Box<dyn Fn(IoJob) + Send>, StartError> {
        let (ring, lsm) = (self.ring, self.lsm.clone());
        let inbox = self.inboxes[core.index()].clone();
        // If the worker has exited, nobody needs the result.
        let on_completion = Box::new(move |completion| drop(inbox.send(WorkerMessage::IoCompleted(completion))));
        let maintenance = self.maintenance.commands.clone();
        let context = IoContext {
            core,
            clock,
            ring,
            lsm,
            maintenance,
            change_log: self.change_log(),
            readahead_bytes,
            on_completion,
        };
        let threads = IoThreads::start(context, self.cores.count).map_err(StartError::Thread)?;
        let submit_io = threads.submitter();
        self.io_threads.push(threads);
        Ok(submit_io)
    }
}

#[cfg(test)]
mod tests;
