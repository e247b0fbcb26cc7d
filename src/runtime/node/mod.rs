//! Startup and graceful shutdown of a node.
//!
//! Startup locks the data directory, opens the LSM tree, replays the WALs of earlier starts into it, and then starts
//! the workers. A graceful shutdown rejects new requests, drains those in flight, and finally records that it was
//! clean.

pub mod config;
mod launch;
pub mod memory;
pub mod recovery;
mod salvage;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::Duration;

use sloop_protocol::ids::LogId;
use sloop_protocol::ring::View;
use sloop_protocol::shard::{Shard, ShardConfig};
use sloop_store::wal::SpareSegment;
use sloop_store::wal::log::WalConfig;
use sloop_store::{Engine, EngineConfig, Flush, ShardDriver};
use sloop_wire::message::NodeInfo;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, CoreId, Key, NodeId};
use tokio::sync::watch;

use self::config::{NodeConfig, StartError};
use self::launch::{WorkerThread, start_executors};
use self::memory::{MAX_FLUSH_AGE, MemoryBudget};
use self::recovery::{Recovered, open};
use crate::clock::Clock;
use crate::disk::io_thread::{IoJob, IoThread};
use crate::disk::maintenance;
use crate::disk::maintenance::{Maintenance, MaintenanceCommand, StoreHealth};
use crate::entropy;
use crate::io::IoBackend;
use crate::metrics::heartbeat::Heartbeats;
use crate::metrics::status::{NodeStatus, StatusBoard};
use crate::metrics::worker::WorkerMetrics;
use crate::net::dial::DialRequest;
use crate::net::notifier::Notifier;
use crate::storage::data_dir::{DataDir, NodeIdentity};
use crate::storage::lsm::Lsm;
use crate::worker::WorkerParts;
use crate::worker::event_loop::{DRAIN_TIMEOUT, DrainResult, Inbox, WorkerSetup};
use crate::worker::handle::WorkerHandle;
use crate::worker::mailbox::{ControlMessage, MAILBOX_CAPACITY, Mailbox, NOTICE_CAPACITY, Notice, WorkerMessage};

/// A running node: its data directory, its workers and their background threads.
pub struct Node {
    data_dir: DataDir,
    clock: Clock,
    lsm: Lsm,
    ring: Ring,
    cores: ShardMap,
    info: NodeInfo,
    heartbeats: Arc<Heartbeats>,
    status: Arc<StatusBoard>,
    mailboxes: Vec<Mailbox<ControlMessage>>,
    inboxes: Vec<Mailbox<WorkerMessage>>,
    workers: Vec<WorkerThread>,
    io_backend: IoBackend,
    drain_results: flume::Receiver<DrainResult>,
    jobs: Vec<flume::Sender<IoJob>>,
    io_threads: Vec<std::thread::JoinHandle<()>>,
    maintenance: Maintenance,
    dial_requests: flume::Receiver<DialRequest>,
    notices: flume::Receiver<Notice>,
}

impl Node {
    /// Recovers the data directory and starts the workers, each with the metrics that `metrics` returns for it.
    ///
    /// # Errors
    /// If the memory is insufficient, the data directory is unusable, or a thread or an executor cannot be started.
    pub fn start(config: &NodeConfig, metrics: impl Fn(CoreId) -> WorkerMetrics) -> Result<Node, StartError> {
        let clock = Clock::start();
        let memory = MemoryBudget::divide(config.memory, config.cores)?;
        let Recovered {
            data_dir: home,
            lsm,
            corruption: damage,
            metadata: mut entries,
            ring,
            actors,
            spares,
            last_segment: segment_last,
        } = open(config, &memory)?;
        let identity = &home.identity;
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
        };
        let heartbeats = Arc::new(Heartbeats::new(config.cores));
        let (mut mailboxes, mut inboxes, mut queues) = (Vec::new(), Vec::new(), Vec::new());
        for core in (0..config.cores).map(CoreId) {
            let failed = |error: io::Error| StartError::Executor { core, reason: error.to_string() };
            let notifier = Arc::new(Notifier::new().map_err(failed)?);
            let ((mailbox, mail), (inbox, messages)) = (flume::bounded(MAILBOX_CAPACITY), flume::unbounded());
            mailboxes.push(Mailbox::new(mailbox, Arc::clone(&notifier)));
            inboxes.push(Mailbox::new(inbox, Arc::clone(&notifier)));
            queues.push(Inbox { control: mail, messages, notifier });
        }
        let numbers = Arc::new(AtomicU32::new(segment_last));
        let start = identity.boot_count;
        let (rest, rests) = flume::unbounded();
        // This holds at most one request per missing link, plus the retries of those that have timed out.
        let (dial_request, dial_requests) = flume::unbounded();
        let (notice, notices) = flume::bounded(NOTICE_CAPACITY);
        let wal = home.wal_dir();
        let (io_backend, executors) = start_executors(config, &wal, &queues)?;
        lsm.clean_up();
        let holdings = Arc::new(StatusBoard::new(config.cores));
        let (shown, full_rate) = (Arc::clone(&holdings), config.background_rate);
        let core_inboxes = inboxes.clone();
        let maintenance = maintenance::MaintenanceConfig {
            lsm: lsm.clone(),
            ring,
            clock,
            data_dir: home.path().to_owned(),
            corruption: damage.clone(),
            scrub_interval: config.scrub_interval,
            has_spare_capacity: Box::new(move || full_rate / 10 * 9 <= shown.sum().background_rate),
            on_fault: Box::new(move |partition, fault| {
                // If the worker has exited, the next start finds the corruption again.
                let _ = core_inboxes[cores.core_of(partition).index()]
                    .send(WorkerMessage::PartitionFault(partition, fault));
            }),
        };
        let maintenance = Maintenance::start(maintenance).map_err(StartError::Thread)?;
        let mut node = Node {
            clock,
            lsm,
            ring,
            cores,
            info,
            heartbeats,
            status: holdings,
            mailboxes,
            inboxes,
            workers: Vec::new(),
            io_backend,
            drain_results: rests,
            jobs: Vec::new(),
            io_threads: Vec::new(),
            maintenance,
            dial_requests,
            notices,
            data_dir: home,
        };
        for (((id, inbox), (actor, counter)), executor) in (0..).map(CoreId).zip(queues).zip(actors).zip(executors) {
            let mine = |key: &Key| cores.core_of(ring.partition(key)) == id;
            let spares: Vec<SpareSegment> =
                spares.iter().skip(id.index()).step_by(usize::from(config.cores)).copied().collect();
            let trees = entries.merkle_trees.filtered(|partition| cores.core_of(partition) == id);
            let shard_config = ShardConfig {
                context_key: node.identity().context_key,
                core: id,
                actor,
                counter,
                spare_actor: ActorId::new(NodeId::from_name(&config.name), entropy::random_u64()),
                view: Arc::new(View::standalone(&config.name, cores, ring.partitions())),
                replaced: std::mem::take(&mut entries.operations.by_core[id.index()]),
                dedup_capacity: memory.max_operations,
                hints: entries.hints.iter().filter(|(key, _)| mine(key)).cloned().collect(),
                missing: damage.missing.iter().copied().filter(|partition| cores.core_of(*partition) == id).collect(),
                seed: entropy::random_u64(),
                background_rate: (config.background_rate / u64::from(config.cores)).max(1),
                anti_entropy_interval: config.anti_entropy_interval,
                repair_order: config.repair_order,
                hinted_handoff: config.keeps_hints,
                max_hint_bytes: memory.max_hint_bytes,
                hedge_percent: config.hedge_percent,
                tombstone_grace: config.tombstone_grace,
                saved_clock: entries.clock,
            };
            let mut engine = Engine::new(engine_config(&memory, ring, LogId { start, core: id }), spares, trees);
            // The first worker inherits all blocks.
            engine.inherit_dedup_blocks(clock.instant(), std::mem::take(&mut entries.operations.blocks));
            let jobs = node.start_io_thread(id, clock)?;
            let parts = WorkerParts {
                id,
                clock,
                driver: ShardDriver::new(Shard::new(clock.instant(), shard_config), engine, config.latency_objective),
                ring,
                cores,
                info: NodeInfo { core: id, ..node.info.clone() },
                inboxes: node.inboxes.clone(),
                io_jobs: jobs,
                space: node.lsm.space(),
                maintenance: node.maintenance.commands.clone(),
                metrics: metrics(id),
                status: Arc::clone(&node.status),
                max_response_bytes: usize::try_from(memory.max_response_bytes).unwrap_or(usize::MAX),
                max_peer_request_bytes: usize::try_from(memory.max_response_bytes).unwrap_or(usize::MAX),
                dial_requests: dial_request.clone(),
                notices: notice.clone(),
            };
            let setup = WorkerSetup {
                parts,
                inbox,
                wal: wal.clone(),
                disk_delay: config.disk_delay.clone(),
                last_segment: Arc::clone(&numbers),
                heartbeats: Arc::clone(&node.heartbeats),
                authenticator: config.authenticator.clone(),
                idle_timeout: config.idle_timeout,
                drain_results: rest.clone(),
            };
            node.workers.push(executor.serve(setup));
        }
        Ok(node)
    }

    pub fn handle(&self) -> WorkerHandle {
        WorkerHandle::new(self.ring, self.cores, self.mailboxes.clone())
    }

    pub fn dial_requests(&self) -> flume::Receiver<DialRequest> {
        self.dial_requests.clone()
    }

    pub fn notices(&self) -> flume::Receiver<Notice> {
        self.notices.clone()
    }

    /// Returns the node's identity as clients see it on core 0.
    pub fn info(&self) -> &NodeInfo {
        &self.info
    }

    /// Returns the id of the data directory and the boot count.
    pub fn identity(&self) -> &NodeIdentity {
        &self.data_dir.identity
    }

    pub fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    /// Returns the I/O backend that the workers run on.
    pub fn io_backend(&self) -> IoBackend {
        self.io_backend
    }

    pub fn ring(&self) -> Ring {
        self.ring
    }

    pub fn cores(&self) -> ShardMap {
        self.cores
    }

    pub fn clock(&self) -> Clock {
        self.clock
    }

    pub fn heartbeats(&self) -> Arc<Heartbeats> {
        Arc::clone(&self.heartbeats)
    }

    /// Returns a function that reads the node's status, including the size of the LSM tree on disk.
    pub fn status_reader(&self) -> impl Fn() -> NodeStatus + Send + Sync + use<> {
        let (lsm, holdings) = (self.lsm.clone(), Arc::clone(&self.status));
        move || NodeStatus { disk_bytes: lsm.size().bytes_on_disk, ..holdings.sum() }
    }

    /// Returns a function that tells whether the node holds neither keys nor hints, or `None` until every worker has
    /// published its status. Deleted data that is still in LSM files does not count.
    pub fn emptiness_reader(&self) -> impl Fn() -> Option<bool> + Send + Sync + use<> {
        let holdings = Arc::clone(&self.status);
        move || holdings.is_empty()
    }

    /// Returns the health of the LSM tree, and the channel for requesting a scrub.
    pub fn maintenance(&self) -> (watch::Receiver<StoreHealth>, flume::Sender<MaintenanceCommand>) {
        (self.maintenance.health.clone(), self.maintenance.commands.clone())
    }

    pub fn lsm(&self) -> Lsm {
        self.lsm.clone()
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
        let rests = self.wait_for_drain();
        for inbox in &self.inboxes {
            let _ = inbox.send(WorkerMessage::Exit);
        }
        let mut left = Vec::new();
        for (core, executor) in (0..).map(CoreId).zip(self.workers.drain(..)) {
            let failed = |reason: String| StartError::Executor { core, reason };
            if !rests.contains_key(&core) {
                // Joining the worker would hang too. Its acknowledged writes are in its WAL.
                return Err(failed("it hangs".to_owned()));
            }
            let ended = executor.join().map_err(|_| failed("it has panicked".to_owned()))?;
            left.push(ended.expect("every core has got its setup"));
        }
        for jobs in &self.jobs {
            let _ = jobs.send(IoJob::Exit);
        }
        for storekeeper in self.io_threads.drain(..) {
            // A panic would already have aborted the process.
            let _ = storekeeper.join();
        }
        self.maintenance.stop();
        if let Some(time) = rests.values().filter_map(|rest| rest.gc_clock).min() {
            let mut flush = Flush::default();
            flush.set_clock(time);
            if let Err(error) = self.lsm.write_flush(&flush, || {}) {
                tracing::warn!(%error, "cannot save the clock: garbage collection may resume late after the restart");
            }
        }
        self.lsm.ensure_space_for_shutdown();
        self.lsm.close()?;
        if rests.into_values().all(|rest| rest.drained) {
            self.data_dir.record_clean_shutdown(left)?;
        }
        Ok(())
    }

    /// Collects the result of each worker's drain. A worker that hangs is left out.
    fn wait_for_drain(&self) -> BTreeMap<CoreId, DrainResult> {
        let mut rests = BTreeMap::new();
        while rests.len() < usize::from(self.cores.count) {
            let Ok(rest) = self.drain_results.recv_timeout(2 * DRAIN_TIMEOUT) else {
                tracing::warn!("a core is unresponsive: the stop is not clean");
                break;
            };
            if !rest.drained {
                tracing::warn!(core = %rest.core, "some requests in flight have not ended: the stop is not clean");
            }
            rests.insert(rest.core, rest);
        }
        rests
    }

    fn start_io_thread(&mut self, core: CoreId, clock: Clock) -> Result<flume::Sender<IoJob>, StartError> {
        let (sender, jobs) = flume::unbounded();
        let (ring, lsm) = (self.ring, self.lsm.clone());
        let inbox = self.inboxes[core.index()].clone();
        // If the worker has exited, nobody needs the result.
        let on_finished = Box::new(move |finished| drop(inbox.send(WorkerMessage::IoCompleted(finished))));
        let maintenance = self.maintenance.commands.clone();
        let storekeeper = IoThread { core, clock, ring, lsm, jobs, maintenance, on_completion: on_finished };
        self.io_threads.push(storekeeper.start().map_err(StartError::Thread)?);
        self.jobs.push(sender.clone());
        Ok(sender)
    }
}

fn engine_config(memory: &MemoryBudget, ring: Ring, log: LogId) -> EngineConfig {
    const MIB: u64 = 1024 * 1024;
    EngineConfig {
        max_memtable_bytes: memory.max_memtable_bytes,
        max_queue_bytes: memory.max_queue_bytes,
        cache_bytes: memory.cache_bytes,
        flush_bytes: memory.flush_bytes,
        flush_age: MAX_FLUSH_AGE,
        max_log_bytes: memory.max_log_bytes,
        dedup_capacity: memory.max_operations,
        retry_delay: Duration::from_secs(1),
        ring,
        seed: entropy::random_u64(),
        log: WalConfig {
            id: log,
            max_write_bytes: 1024 * 1024,
            min_segment_bytes: 4 * MIB,
            max_segment_bytes: memory.max_segment_bytes,
            retry_delay: Duration::from_secs(1),
        },
    }
}

#[cfg(test)]
mod tests;
