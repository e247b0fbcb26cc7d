//! The maintenance thread: scrubs all data periodically to find corruption while the other replicas are still healthy.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::Builder;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use tokio::sync::watch;

use super::priority::{MAINTENANCE_NICE, lower_priority};
use super::scrub::{Scrub, ScrubProgress, ScrubResult};
use crate::clock::Clock;
use crate::entropy;
use crate::storage::data_dir::corruption::{Corruption, remove_corrupt_tree};
use crate::storage::lsm::{Lsm, VerifiedPartition};

/// How long a shutdown waits for the current step of a scrub.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A message to the maintenance thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceCommand {
    /// Start a manual scrub.
    Scrub,
    /// A read from this partition has found corruption.
    Unreadable(Partition),
    /// A compaction of this tree has found corruption.
    CompactionFailed(sloop_store::TreeId),
    /// Verify this partition's Merkle tree, which is suspected not to match the data.
    CheckTree(Partition),
    /// This partition was lost to corruption, and has been restored from other replicas.
    Restored(Partition),
    Stop,
}

/// The health of the LSM tree.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct StoreHealth {
    /// Whether part of the tree is corrupt. If so, the next startup salvages it by copying out the readable data.
    pub is_corrupt: bool,
    /// Partitions that are known to have unreadable keys.
    pub unreadable: BTreeSet<Partition>,
    /// Partitions that a salvage has discarded, and that have not been restored from other replicas yet.
    pub missing: BTreeSet<Partition>,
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
    /// Returns whether request latency is within its objective. If not, optional work is deferred.
    pub has_spare_capacity: Box<dyn Fn() -> bool + Send>,
    /// Reports corruption in a partition to its worker.
    pub on_fault: Box<dyn Fn(Partition, PartitionFault) + Send>,
}

/// A kind of corruption in a partition.
#[derive(Debug)]
pub enum PartitionFault {
    Unreadable,
    /// The stored Merkle tree does not match the data.
    MerkleMismatch(Box<VerifiedPartition>),
}

/// A handle to the maintenance thread.
pub struct Maintenance {
    pub commands: flume::Sender<MaintenanceCommand>,
    pub health: watch::Receiver<StoreHealth>,
    exit_signal: flume::Receiver<std::convert::Infallible>,
}

impl Maintenance {
    pub fn start(config: MaintenanceConfig) -> std::io::Result<Maintenance> {
        let (commands, receiver) = flume::unbounded();
        let (exit_guard, exit_signal) = flume::bounded(1);
        let (health_sender, health) = watch::channel(StoreHealth {
            is_corrupt: config.corruption.needs_salvage,
            missing: config.corruption.missing.clone(),
            ..StoreHealth::default()
        });
        let now = config.clock.instant();
        let thread = MaintenanceThread {
            scrub: Scrub::new(now, config.scrub_interval, entropy::random_u64()),
            config,
            health: health.borrow().clone(),
            health_sender,
        };
        Builder::new().name("maintenance".to_owned()).spawn(move || {
            lower_priority(MAINTENANCE_NICE);
            thread.run(&receiver);
            drop(exit_guard);
        })?;
        Ok(Maintenance { commands, health, exit_signal })
    }

    /// Stops the thread, and waits up to 5 s for its current job.
    pub fn stop(self) {
        // The thread may have exited already.
        let _ = self.commands.send(MaintenanceCommand::Stop);
        if self.exit_signal.recv_timeout(STOP_TIMEOUT) == Err(flume::RecvTimeoutError::Timeout) {
            tracing::warn!("a scrub or compaction is still running: exiting without waiting for it");
        }
    }
}

struct MaintenanceThread {
    config: MaintenanceConfig,
    scrub: Scrub,
    health: StoreHealth,
    health_sender: watch::Sender<StoreHealth>,
}

impl MaintenanceThread {
    fn run(mut self, commands: &flume::Receiver<MaintenanceCommand>) {
        loop {
            let wait = self.scrub.next_at.map_or(Duration::from_secs(3600), |at| at.since(self.config.clock.instant()));
            match commands.recv_timeout(wait) {
                Ok(MaintenanceCommand::Stop) | Err(flume::RecvTimeoutError::Disconnected) => return,
                Ok(command) => self.on_command(command),
                Err(flume::RecvTimeoutError::Timeout) => self.on_timeout(),
            }
            self.health_sender.send_if_modified(|published| {
                let has_changed = *published != self.health;
                published.clone_from(&self.health);
                has_changed
            });
        }
    }

    fn on_command(&mut self, command: MaintenanceCommand) {
        let MaintenanceConfig { lsm, ring, clock, .. } = &self.config;
        match command {
            MaintenanceCommand::CompactionFailed(_) => {
                if !self.health.is_corrupt {
                    self.on_corruption();
                    // Start a scrub to find out which partitions are affected.
                    self.on_command(MaintenanceCommand::Scrub);
                }
            }
            MaintenanceCommand::Scrub => {
                self.scrub.start(clock.now(), lsm.files(), *ring, true);
                self.health.scrub = self.scrub.progress.clone();
            }
            MaintenanceCommand::CheckTree(partition) => {
                let result = self.scrub.check(partition, lsm, *ring);
                self.on_scrub_result(result);
            }
            MaintenanceCommand::Unreadable(partition) => self.on_unreadable(partition),
            MaintenanceCommand::Restored(partition) => self.on_restored(partition),
            MaintenanceCommand::Stop => {}
        }
    }

    fn on_timeout(&mut self) {
        if self.scrub.next_at.is_some_and(|next| next <= self.config.clock.instant()) {
            self.scrub_step();
        }
    }

    /// Verifies the next file or partition of the scrub.
    fn scrub_step(&mut self) {
        let MaintenanceConfig { lsm, ring, clock, has_spare_capacity, .. } = &self.config;
        let result = self.scrub.step(clock.now(), lsm, *ring);
        self.scrub.schedule_next(clock.now(), has_spare_capacity());
        self.on_scrub_result(result);
    }

    fn on_scrub_result(&mut self, result: ScrubResult) {
        self.health.scrubbed_bytes += result.bytes();
        match result {
            ScrubResult::CorruptFile { path, .. } => {
                tracing::error!(path = %path.display(), "an LSM file is corrupt");
                self.on_corruption();
            }
            ScrubResult::Unreadable(partition) => self.on_unreadable(partition),
            ScrubResult::MerkleMismatch(partition, trees) => {
                (self.config.on_fault)(partition, PartitionFault::MerkleMismatch(trees));
            }
            ScrubResult::Healthy(_) => {}
        }
        self.health.scrub = self.scrub.progress.clone();
    }

    fn on_unreadable(&mut self, partition: Partition) {
        if self.health.unreadable.insert(partition) {
            tracing::error!(%partition, "unreadable keys: other replicas serve them, and take the partition's writes");
            (self.config.on_fault)(partition, PartitionFault::Unreadable);
            self.on_corruption();
        }
    }

    fn on_corruption(&mut self) {
        if std::mem::replace(&mut self.health.is_corrupt, true) {
            return;
        }
        tracing::error!(
            "the store is corrupt: restart the node to discard the corrupt partitions and restore them from replicas"
        );
        self.persist_corruption();
    }

    fn on_restored(&mut self, partition: Partition) {
        if !self.health.missing.remove(&partition) {
            return;
        }
        self.persist_corruption();
        if self.health.missing.is_empty() {
            tracing::info!("restored all corrupt partitions from other replicas");
            if let Err(error) = remove_corrupt_tree(&self.config.data_dir) {
                tracing::warn!(%error, "cannot remove the corrupt store: delete it manually to free its space");
            }
        }
    }

    fn persist_corruption(&self) {
        let StoreHealth { is_corrupt, missing, .. } = &self.health;
        let corruption = Corruption { needs_salvage: *is_corrupt, missing: missing.clone() };
        if let Err(error) = corruption.write(&self.config.data_dir) {
            tracing::error!(%error, "cannot record the corruption: the next start will not salvage the store");
        }
    }
}
