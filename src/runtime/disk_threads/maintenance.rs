//! The maintenance thread: scrubs the store to find corruption while the other replicas are still healthy, and rebuilds
//! the trees in which a scrub, a read or a compaction has found some.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::Builder;
use std::time::Duration;

use flume::RecvTimeoutError;
use sloop_lsm::{Lsm, ReadFailure};
use sloop_replication::merkle::MerkleTree;
use sloop_wire::ring::{Partition, Ring};
use tokio::sync::watch;

use super::STOP_TIMEOUT;
use super::priority::{IO_THREAD_NICE, lower_priority};
use super::rebuilder::{PartitionCommand, Rebuilder, SendToWorker};
use super::scrub::{Scrub, ScrubProgress, ScrubResult};
use crate::clock::Clock;
use crate::data_dir::corruption::{Corruption, kept_trees};
use crate::entropy;

/// Interval at which an idle thread checks whether the operator has deleted the corrupt files.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);

/// A message to the maintenance thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MaintenanceCommand {
    /// Start a manual scrub, and try the blocked rebuilds again.
    Scrub,
    /// The operator accepts the losses that have been reported so far.
    AcceptLoss,
    /// A read from this partition has failed, or one of a compaction.
    Unreadable(Option<Partition>, ReadFailure),
    /// Verify this partition's Merkle tree, which is suspected not to match the data.
    CheckTree(Partition),
    /// This suspended partition has settled, with this Merkle tree.
    Settled(Partition, Box<MerkleTree>),
    /// This partition had lost keys to corruption, and has been restored from other replicas.
    Restored {
        partition: Partition,
        is_complete: bool,
    },
    /// The answer to [`PartitionCommand::CheckCopies`].
    CopiesChecked {
        partition: Partition,
        are_intact: bool,
    },
    Stop,
}

/// The health of the store.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StoreHealth {
    /// Whether a tree is corrupt or unreadable.
    pub is_corrupt: bool,
    /// Whether the disk fails reads with `EIO`.
    pub has_read_errors: bool,
    /// Partitions that keep their unreadable keys, because the other replicas may not have them.
    pub blocked: BTreeSet<Partition>,
    /// Partitions that are known to have unreadable keys.
    pub unreadable: BTreeSet<Partition>,
    /// Partitions that have lost keys, and have not been restored from other replicas yet.
    pub missing: BTreeSet<Partition>,
    /// Partitions that may have lost keys for good.
    pub lost: BTreeSet<Partition>,
    /// The directory with the corrupt files of keys that could not be restored, until the operator deletes it.
    pub unrestored_files: Option<PathBuf>,
    /// Number of trees rebuilt since the node started.
    pub rebuilds: u64,
    /// The scrub in progress, or the last one.
    pub scrub: ScrubProgress,
    /// Bytes that scrubs have read since the node started.
    pub scrubbed_bytes: u64,
}

pub struct MaintenanceConfig {
    pub lsm: Lsm,
    pub ring: Ring,
    pub clock: Clock,
    pub data_dir: PathBuf,
    pub corruption: Corruption,
    /// Interval between two scrubs, or `None` to disable them.
    pub scrub_interval: Option<Duration>,
    /// Returns whether request latency is within its objective. If not, a manual scrub slows down.
    pub has_spare_capacity: Box<dyn Fn() -> bool + Send>,
    pub send_to_worker: SendToWorker,
}

/// A handle to the maintenance thread.
pub struct Maintenance {
    pub commands: flume::Sender<MaintenanceCommand>,
    pub health: watch::Receiver<StoreHealth>,
    exit_signal: flume::Receiver<std::convert::Infallible>,
}

impl Maintenance {
    pub fn start(config: MaintenanceConfig) -> std::io::Result<Maintenance> {
        let MaintenanceConfig { lsm, ring, clock, data_dir, corruption, has_spare_capacity, .. } = config;
        let (commands, receiver) = flume::unbounded();
        let (exit_guard, exit_signal) = flume::bounded(1);
        let thread = MaintenanceThread {
            scrub: Scrub::new(clock.instant(), config.scrub_interval, entropy::random_u64()),
            rebuilder: Rebuilder::new(lsm.clone(), ring, data_dir.clone(), corruption, config.send_to_worker),
            lsm,
            ring,
            clock,
            data_dir,
            has_spare_capacity,
            scrubbed_bytes: 0,
        };
        let (health_sender, health) = watch::channel(thread.health());
        Builder::new().name("maintenance".to_owned()).spawn(move || {
            // Flushes wait while a rebuild copies a chunk, so this thread must not have a lower priority than they do.
            lower_priority(IO_THREAD_NICE);
            thread.run(&receiver, &health_sender);
            drop(exit_guard);
        })?;
        Ok(Maintenance { commands, health, exit_signal })
    }

    /// Stops the thread, and waits up to 5 s for its current step. An unfinished rebuild starts over at the next boot.
    pub fn stop(self) {
        // The thread may have exited already.
        let _ = self.commands.send(MaintenanceCommand::Stop);
        if self.exit_signal.recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::warn!("a scrub or rebuild is still running: exiting without waiting for it");
        }
    }
}

struct MaintenanceThread {
    lsm: Lsm,
    ring: Ring,
    clock: Clock,
    data_dir: PathBuf,
    has_spare_capacity: Box<dyn Fn() -> bool + Send>,
    scrub: Scrub,
    rebuilder: Rebuilder,
    scrubbed_bytes: u64,
}

impl MaintenanceThread {
    fn run(mut self, commands: &flume::Receiver<MaintenanceCommand>, health: &watch::Sender<StoreHealth>) {
        loop {
            let scrub_at = if self.rebuilder.is_running() { None } else { self.scrub.next_at };
            let rebuild_at = self.rebuilder.next_at();
            let now = self.clock.instant();
            let next = scrub_at.into_iter().chain(rebuild_at).fold(now + IDLE_INTERVAL, Ord::min);
            let first = commands.recv_timeout(next.since(now));
            if first == Err(RecvTimeoutError::Disconnected) {
                return;
            }
            // Take only the commands that are waiting now, so that a flood of failed reads cannot hold up the rebuild.
            for command in first.into_iter().chain(commands.drain()) {
                if command == MaintenanceCommand::Stop {
                    return;
                }
                self.on_command(command);
            }
            self.rebuilder.forget_deleted_files();
            self.publish(health);
            let now = self.clock.instant();
            if rebuild_at.is_some_and(|time| time <= now) {
                self.rebuilder.step(|| self.clock.instant());
            } else if scrub_at.is_some_and(|time| time <= now) {
                self.scrub_step();
            }
            self.publish(health);
        }
    }

    fn on_command(&mut self, command: MaintenanceCommand) {
        match command {
            MaintenanceCommand::Scrub => {
                self.scrub.start(self.clock.now(), &self.lsm, self.ring, true);
                self.rebuilder.blocked.clear();
            }
            MaintenanceCommand::AcceptLoss => self.rebuilder.accept_loss(),
            MaintenanceCommand::Unreadable(partition, failure) => {
                self.rebuilder.on_unreadable(partition, &failure, self.clock.instant());
            }
            MaintenanceCommand::CopiesChecked { partition, are_intact } => {
                self.rebuilder.on_copies_checked(partition, are_intact, self.clock.instant());
            }
            MaintenanceCommand::CheckTree(partition) => {
                let result = self.scrub.check(partition, &self.lsm, self.ring);
                self.on_scrub_result(result);
            }
            MaintenanceCommand::Settled(partition, merkle_tree) => self.rebuilder.on_settled(partition, *merkle_tree),
            MaintenanceCommand::Restored { partition, is_complete } => {
                self.rebuilder.on_restored(partition, is_complete)
            }
            MaintenanceCommand::Stop => {}
        }
    }

    /// Verifies the next file or partition of the scrub.
    fn scrub_step(&mut self) {
        let result = self.scrub.step(self.clock.now(), &self.lsm, self.ring);
        self.on_scrub_result(result);
        self.scrub.schedule_next(self.clock.now(), (self.has_spare_capacity)());
    }

    fn on_scrub_result(&mut self, result: ScrubResult) {
        self.scrubbed_bytes += result.bytes();
        let (partition, failure) = match result {
            ScrubResult::Healthy(_) => return,
            ScrubResult::MerkleMismatch(partition, trees) => {
                return (self.rebuilder.send)(partition, PartitionCommand::CorrectMerkleTree(trees));
            }
            ScrubResult::CorruptFile { failure, .. } => (None, failure),
            ScrubResult::Unreadable(partition, failure) => (Some(partition), failure),
        };
        self.rebuilder.on_unreadable(partition, &failure, self.clock.instant());
    }

    fn publish(&self, sender: &watch::Sender<StoreHealth>) {
        let health = self.health();
        sender.send_if_modified(|published| std::mem::replace(published, health) != *published);
    }

    fn health(&self) -> StoreHealth {
        let Corruption { trees, suspended, missing, lost } = &self.rebuilder.corruption;
        let has_read_errors = !self.rebuilder.read_errors.is_empty();
        StoreHealth {
            is_corrupt: !trees.is_empty() || has_read_errors,
            has_read_errors,
            blocked: self.rebuilder.blocked.iter().copied().collect(),
            unreadable: &self.rebuilder.unreadable | suspended,
            missing: missing - suspended,
            lost: lost.clone(),
            unrestored_files: if lost.is_empty() { None } else { kept_trees(&self.data_dir) },
            rebuilds: self.rebuilder.rebuilds,
            scrub: self.scrub.progress.clone(),
            scrubbed_bytes: self.scrubbed_bytes,
        }
    }
}
