//! The worker's side of disk I/O: completions of group commits, WAL segments, LSM reads and memtable flushes.

use std::time::Duration;

use sloop_replication::changes::LogQuery;
use sloop_replication::ids::ScanId;
use sloop_replication::io::Input;
use sloop_store::DiskError;
use sloop_store::wal::{SpareSegment, WalWrite};
use sloop_wire::message::ServerError;
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::ActorId;

use super::mailbox::WorkerMessage;
use super::{Worker, WorkerParts};
use crate::disk_threads::io_thread::{IoCompletion, IoJob};
use crate::disk_threads::maintenance::MaintenanceCommand;
use crate::disk_threads::rebuilder::PartitionCommand;

/// Flushes run at the normal priority for this long after writes have had to slow down for them.
const URGENT_FLUSH_PERIOD: Duration = Duration::from_secs(60);

impl Worker {
    /// Completes a group commit after its fsync, which lets the shard acknowledge the writes in it.
    pub fn on_written(&mut self, write: WalWrite, elapsed: Duration) {
        let metrics = &self.parts.metrics;
        metrics.wal_syncs.increment(1);
        metrics.wal_sync_seconds.record(elapsed);
        metrics.wal_records.increment(write.records as u64);
        metrics.wal_batch_records.record(write.records as f64);
        metrics.wal_bytes.increment(write.bytes.len() as u64);
        self.parts.activity.record_write();
        let changed = self.parts.change_log.as_ref().map(|log| (log, self.parts.driver.changed_keys()));
        self.parts.driver.on_written(write);
        if let Some((log, commit)) = changed {
            log.append(commit);
        }
        self.drain_inputs();
        self.start_flush();
        self.request_segment();
    }

    /// Records that backpressure delays the next group commit, and sends the responses that are ready meanwhile.
    pub fn on_write_delayed(&mut self, delay: Duration) {
        self.parts.metrics.write_delay_seconds.record(delay);
        self.urgent_flushes_until = self.now.instant + URGENT_FLUSH_PERIOD;
        self.flush();
    }

    /// Handles a failed group commit. The shard accepts no more writes, and switches to a new actor id derived from
    /// `random`.
    pub fn on_write_failed(&mut self, random: u64) {
        self.parts.metrics.wal_failures.increment(1);
        let actor = ActorId::new(self.parts.driver.shard.view().me, random);
        self.parts.driver.on_write_failed(actor);
        self.drain_inputs();
    }

    /// Wakes the segment allocator if the WAL needs a new segment.
    pub fn request_segment(&self) {
        if self.parts.driver.engine.needs_segment(self.now.instant) {
            self.segment_signal.raise();
        }
    }

    /// Lets the engine flush an idle WAL, and wakes the WAL writer if it has segments to delete.
    pub(super) fn shrink_idle_wal(&mut self) {
        let engine = &mut self.parts.driver.engine;
        engine.poll_idle(self.now.instant);
        if engine.has_surplus_segment() {
            self.wal_signal.raise();
        }
    }

    /// Handles the result of a segment allocation.
    pub fn on_segment(&mut self, result: Result<SpareSegment, DiskError>) {
        match result {
            Ok(spare) => self.parts.driver.engine.on_segment_ready(spare),
            Err(error) => self.parts.driver.engine.on_segment_failed(self.now.instant, error),
        }
        self.wal_signal.raise();
    }

    /// Tells the engine its share of the free disk space and how far compaction is behind, and reports its WAL size.
    pub(super) fn update_disk_state(&mut self) {
        let WorkerParts { driver, space, activity, cores, .. } = &mut self.parts;
        driver.engine.set_headroom(space.headroom().div_ceil(cores.count.into()));
        driver.pause_transfers(space.transfer_headroom() == 0);
        driver.set_background_bytes(activity.background_bytes());
        driver.engine.set_compaction_pressure(activity.write_pressure());
        space.record_unflushed(driver.engine.unflushed_data_bytes());
    }

    pub(super) fn on_io_completion(&mut self, completion: IoCompletion) {
        match completion {
            IoCompletion::Fetched { fetched, elapsed } => {
                self.parts.metrics.lsm_reads.increment(fetched.len() as u64);
                self.parts.metrics.lsm_read_seconds.record(elapsed);
                for (key, found) in fetched {
                    self.fetches.extend(self.parts.driver.on_fetched(key, found));
                    self.drain_inputs();
                }
            }
            IoCompletion::Scanned(scanned) => {
                for (scan, page) in scanned {
                    self.feed_shard(Input::Scanned { scan, page });
                }
            }
            IoCompletion::ChangeLogRead { id, page: None } => self.feed_shard(Input::ChangeLogUnreadable { id }),
            IoCompletion::ChangeLogRead { id, page } => self.feed_shard(Input::ChangeLogRead { id, page }),
            IoCompletion::ChangeLogDiscarded { layout } => self.feed_shard(Input::ChangeLogDiscarded { layout }),
            IoCompletion::QueueRead { partition, page } => self.feed_shard(Input::QueueRead { partition, page }),
            IoCompletion::Flushed { outcome, elapsed } => self.on_flushed(outcome, elapsed),
        }
    }

    pub(super) fn on_partition_command(&mut self, partition: Partition, command: PartitionCommand) {
        let driver = &mut self.parts.driver;
        match command {
            PartitionCommand::CorrectMerkleTree(trees) => {
                if driver.engine.correct_merkle_tree(partition, &trees.stored, &trees.computed) {
                    tracing::error!(%partition, "corrected a Merkle tree that did not match its partition");
                }
            }
            PartitionCommand::AcceptLoss => driver.queue(Input::AcceptLoss(partition)),
            PartitionCommand::CheckCopies => driver.queue(Input::CheckCopies(partition)),
            PartitionCommand::Suspend => driver.suspend(partition),
            PartitionCommand::Resume { merkle_tree, is_missing } => driver.resume(partition, *merkle_tree, is_missing),
        }
        self.drain_inputs();
    }

    pub(super) fn report_settled_partitions(&mut self) {
        for (partition, merkle_tree) in self.parts.driver.engine.settle() {
            // The maintenance thread exits only when the node does.
            let _ = self.parts.maintenance.send(MaintenanceCommand::Settled(partition, Box::new(merkle_tree)));
        }
    }

    /// Starts a memtable flush if one is due, and completes the checkpoints that earlier flushes have reached.
    pub(super) fn start_flush(&mut self) {
        if let Some(flush) = self.parts.driver.engine.next_flush(self.now.instant) {
            self.submit_io(IoJob::Flush { flush, is_urgent: self.now.instant < self.urgent_flushes_until });
        }
        let flushed_lsn = self.parts.driver.engine.flushed_lsn();
        for (_, done) in self.checkpoints.extract_if(.., |(target, _)| *target <= flushed_lsn) {
            // The requester may have timed out.
            let _ = done.send(Ok(()));
        }
    }

    fn on_flushed(&mut self, outcome: Result<(), DiskError>, elapsed: Duration) {
        self.update_disk_state();
        match outcome {
            Ok(()) => {
                self.parts.metrics.flushes.increment(1);
                self.parts.metrics.flush_seconds.record(elapsed);
                self.parts.driver.engine.on_flushed();
                self.start_flush();
            }
            Err(error) => {
                self.parts.metrics.flush_failures.increment(1);
                self.parts.driver.engine.on_flush_failed(self.now.instant, error);
                let error = match error {
                    DiskError::Full => ServerError::DiskFull,
                    DiskError::Io => {
                        ServerError::Unreadable { reason: "the flush failed: see the node's log".to_owned() }
                    }
                };
                for (_, done) in self.checkpoints.drain(..) {
                    // The requester may have timed out.
                    let _ = done.send(Err(error.clone()));
                }
            }
        }
        self.request_segment();
        self.wal_signal.raise();
    }

    pub(super) fn read_change_log(&mut self, id: ScanId, query: LogQuery) {
        let Some(log) = &self.parts.change_log else {
            return self.parts.driver.queue(Input::ChangeLogRead { id, page: None });
        };
        let inbox = self.parts.inboxes[self.parts.id.index()].clone();
        log.read(query, move |page| {
            // If the worker has exited, nobody needs the result.
            let _ =
                inbox.send(WorkerMessage::IoCompleted(IoCompletion::ChangeLogRead { id, page: page.map(Box::new) }));
        });
    }

    pub(super) fn discard_change_log(&mut self, layout: LayoutId) {
        let Some(log) = &self.parts.change_log else {
            return self.parts.driver.queue(Input::ChangeLogDiscarded { layout });
        };
        let inbox = self.parts.inboxes[self.parts.id.index()].clone();
        log.discard(move || {
            // If the worker has exited, nobody needs the result.
            let _ = inbox.send(WorkerMessage::IoCompleted(IoCompletion::ChangeLogDiscarded { layout }));
        });
    }

    pub(super) fn submit_io(&mut self, job: IoJob) {
        (self.parts.submit_io)(job);
    }
}
