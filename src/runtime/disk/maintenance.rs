//! The maintenance thread: compacts the LSM tree, reclaims the disk space of deleted keys, and scrubs all data
//! periodically to find corruption while the other replicas are still healthy.
//!
//! Deleted data stays on disk until compaction reaches it, and compaction follows writes. A partition that has moved to
//! other nodes gets no more writes, so its data would stay forever. This thread therefore also runs major compactions,
//! while the I/O threads continue to read and flush.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread::Builder;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Instant;
use tokio::sync::watch;

use super::priority::{MAINTENANCE_NICE, lower_priority};
use super::scrub::{Scrub, ScrubProgress, ScrubResult};
use crate::clock::Clock;
use crate::entropy;
use crate::storage::data_dir::corruption::{Corruption, remove_corrupt_tree};
use crate::storage::lsm::{Lsm, LsmError, MAX_MAJOR_COMPACTION_BYTES, VerifiedPartition};

/// Interval between estimates of the amount of deleted data. Each estimate reads all Merkle trees (2 MiB).
const MAJOR_COMPACTION_INTERVAL: Duration = Duration::from_secs(60);

/// The pause after a major compaction, as a multiple of its duration. This limits major compactions that reclaim
/// nothing to a twentieth of the disk's time.
const MAJOR_COMPACTION_PAUSE_FACTOR: u32 = 20;

/// Interval at which the thread checks the disk space and whether compaction is due. A flush also triggers a check.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before retrying a compaction that failed because the disk was full.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(10);

/// How long a shutdown waits for a major compaction. fjall cannot cancel one, but exiting the process is safe.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// A message to the maintenance thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaintenanceCommand {
    /// Start a manual scrub.
    Scrub,
    /// A read from this partition has found corruption.
    Unreadable(Partition),
    /// A flush has added a table to the tree.
    Flushed,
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
            major_compaction_at: now + MAJOR_COMPACTION_INTERVAL,
            poll_at: now,
            compaction_backoff_until: now,
            next_reclaim_at: now,
            may_have_garbage: true,
            is_full: false,
            corrupt_file: None,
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
    major_compaction_at: Instant,
    /// When this thread next checks the disk space and the need for compaction.
    poll_at: Instant,
    /// The end of the backoff after a failed compaction.
    compaction_backoff_until: Instant,
    /// The earliest time for the next major compaction due to low disk space.
    next_reclaim_at: Instant,
    /// Whether anything has been flushed since the last major compaction for low disk space.
    may_have_garbage: bool,
    /// Whether the disk was full at the last check.
    is_full: bool,
    /// A corrupt table file, which a major compaction will replace once there is spare capacity.
    corrupt_file: Option<PathBuf>,
}

impl MaintenanceThread {
    fn run(mut self, commands: &flume::Receiver<MaintenanceCommand>) {
        loop {
            let next = self.scrub.next_at.map_or(self.major_compaction_at, |next| next.min(self.major_compaction_at));
            let next = next.min(self.poll_at);
            match commands.recv_timeout(next.since(self.config.clock.instant())) {
                Ok(MaintenanceCommand::Stop) | Err(flume::RecvTimeoutError::Disconnected) => return,
                Ok(command) => {
                    self.on_command(command);
                    self.poll();
                }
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
            MaintenanceCommand::Flushed => {
                self.may_have_garbage = true;
                self.poll_at = clock.instant();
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

    /// Checks the disk space and runs one compaction step, if a poll is due.
    fn poll(&mut self) {
        if self.poll_at <= self.config.clock.instant() {
            self.config.lsm.clean_up();
            self.log_disk_full();
            self.reclaim_space();
            let pause = if self.compact() { Duration::ZERO } else { POLL_INTERVAL };
            self.poll_at = self.config.clock.instant() + pause;
        }
    }

    fn on_timeout(&mut self) {
        let now = self.config.clock.instant();
        self.poll();
        if self.scrub.next_at.is_some_and(|next| next <= now) {
            self.scrub_step();
        }
        if self.major_compaction_at <= now {
            self.rewrite_corrupt_file();
            if !self.health.is_corrupt
                && (self.config.has_spare_capacity)()
                && let Err(error) = self.major_compact_if_wasteful()
            {
                tracing::error!(%error, "cannot free the disk space of deleted keys: retrying later");
            }
            let elapsed = self.config.clock.instant().since(now);
            self.major_compaction_at = now + MAJOR_COMPACTION_INTERVAL.max(elapsed * MAJOR_COMPACTION_PAUSE_FACTOR);
        }
    }

    fn log_disk_full(&mut self) {
        let directory = self.config.data_dir.display();
        let is_full = self.config.lsm.space().headroom() == 0;
        if is_full && !self.is_full {
            self.next_reclaim_at = self.config.clock.instant();
            tracing::error!(%directory, "the disk is full except for the reserve: the node rejects puts until you \
                delete keys or free some space");
        } else if !is_full && self.is_full {
            tracing::info!(%directory, "the disk has free space again: the node accepts puts");
        }
        self.is_full = is_full;
    }

    /// Runs a major compaction if disk space is low. On an almost full disk, this takes priority over request latency.
    fn reclaim_space(&mut self) {
        let MaintenanceConfig { lsm, clock, has_spare_capacity, .. } = &self.config;
        let started_at = clock.instant();
        if !self.may_have_garbage || started_at < self.next_reclaim_at || !lsm.is_short_of_space() {
            return;
        }
        // Garbage also increases the disk space reserve, so puts would soon be rejected if this kept waiting for spare
        // capacity.
        let is_urgent = lsm.space().headroom() <= lsm.size().bytes_on_disk / 16;
        let is_cheap = (is_urgent || has_spare_capacity())
            && !lsm.should_stall_flushes()
            && lsm.size().bytes_on_disk <= MAX_MAJOR_COMPACTION_BYTES;
        if !self.is_full && (self.health.is_corrupt || !is_cheap) {
            return;
        }
        let result = self.major_compact();
        let finished_at = clock.instant();
        self.may_have_garbage = result.is_err();
        let pause = match result {
            Ok(()) if self.is_full => finished_at.since(started_at),
            Ok(()) => finished_at.since(started_at) * MAJOR_COMPACTION_PAUSE_FACTOR,
            Err(error) => self.on_compaction_failed(&error),
        };
        self.next_reclaim_at = finished_at + pause;
    }

    /// Runs one compaction step if one is due, and returns whether it did. Compaction continues in a corrupt tree,
    /// since only the steps that read a corrupt block fail.
    fn compact(&mut self) -> bool {
        if self.config.clock.instant() < self.compaction_backoff_until {
            return false;
        }
        self.config.lsm.trees().try_fold(false, |any, tree| Ok(tree.compact()? || any)).unwrap_or_else(|error| {
            self.compaction_backoff_until = self.config.clock.instant() + self.on_compaction_failed(&error);
            false
        })
    }

    /// Reports the error, and returns how long to back off.
    fn on_compaction_failed(&mut self, error: &LsmError) -> Duration {
        if error.is_corruption() {
            if !self.health.is_corrupt {
                self.on_corruption();
                // Start a scrub to find out which partitions are affected.
                self.on_command(MaintenanceCommand::Scrub);
            }
            return MAJOR_COMPACTION_INTERVAL;
        }
        let backoff = if error.is_disk_full() { DISK_FULL_BACKOFF } else { MAJOR_COMPACTION_INTERVAL };
        tracing::error!(%error, ?backoff, "compaction failed, so deletes free no space and reads slow down: retrying");
        backoff
    }

    fn major_compact_if_wasteful(&self) -> Result<(), LsmError> {
        let lsm = &self.config.lsm;
        // Stalled flushes are waiting for regular compaction, which a major compaction would block.
        if lsm.should_stall_flushes()
            || lsm.size().bytes_on_disk > MAX_MAJOR_COMPACTION_BYTES
            || !lsm.trees().try_fold(false, |any, tree| Ok::<_, LsmError>(any || tree.needs_major_compaction()?))?
        {
            return Ok(());
        }
        self.major_compact()
    }

    fn major_compact(&self) -> Result<(), LsmError> {
        let lsm = &self.config.lsm;
        let before = lsm.size().bytes_on_disk;
        lsm.trees().try_for_each(|tree| tree.major_compact())?;
        let after = lsm.size().bytes_on_disk;
        if after < before - before / 100 {
            tracing::info!(before, after, "freed the disk space of deleted keys");
        }
        Ok(())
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
                self.corrupt_file = Some(path);
                self.rewrite_corrupt_file();
            }
            ScrubResult::Unreadable(partition) => self.on_unreadable(partition),
            ScrubResult::MerkleMismatch(partition, trees) => {
                (self.config.on_fault)(partition, PartitionFault::MerkleMismatch(trees));
            }
            ScrubResult::Healthy(_) => {}
        }
        self.health.scrub = self.scrub.progress.clone();
    }

    /// Rewrites a corrupt file by running a major compaction, which loses no data if only the file's index is corrupt.
    /// A major compaction blocks regular compaction and can therefore stall flushes, so it starts only while there is
    /// spare capacity.
    fn rewrite_corrupt_file(&mut self) {
        let MaintenanceConfig { lsm, has_spare_capacity, .. } = &self.config;
        if self.health.is_corrupt || !has_spare_capacity() || lsm.should_stall_flushes() {
            return;
        }
        let Some(path) = self.corrupt_file.take() else { return };
        if lsm.size().bytes_on_disk > MAX_MAJOR_COMPACTION_BYTES {
            return self.on_corruption();
        }
        match lsm.trees().try_for_each(|tree| tree.major_compact()) {
            Ok(()) if !path.exists() => tracing::info!("rewrote the store without the corrupt file: no data was lost"),
            Ok(()) => self.on_corruption(),
            Err(error) if error.is_disk_full() => {
                tracing::error!(%error, "cannot rewrite the store without the corrupt file: retrying later");
                self.corrupt_file = Some(path);
            }
            Err(error) => {
                tracing::debug!(%error, "the store cannot be rewritten");
                self.on_corruption();
            }
        }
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

#[cfg(test)]
mod tests {
    use sloop_store::Flush;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn deep_level_0_triggers_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(dir.path(), sloop_store::TreeMap::SINGLE, 1024 * 1024).unwrap();
        while !lsm.should_stall_flushes() {
            let mut flush = Flush::default();
            flush.close_logs_before(1);
            lsm.write_flush(&flush).unwrap();
        }
        let clock = Clock::start();
        let config = MaintenanceConfig {
            lsm: lsm.clone(),
            ring: Ring::new(16),
            clock,
            data_dir: dir.path().to_owned(),
            corruption: Corruption::default(),
            scrub_interval: None,
            has_spare_capacity: Box::new(|| true),
            on_fault: Box::new(|_, _| {}),
        };
        let maintenance = Maintenance::start(config).unwrap();
        let deadline = clock.instant() + TIMEOUT;
        while lsm.should_stall_flushes() {
            assert!(clock.instant() < deadline, "compaction did not run");
            std::thread::yield_now();
        }
        maintenance.stop();
    }
}
