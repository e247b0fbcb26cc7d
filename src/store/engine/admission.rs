//! Admission control and backpressure: delays or rejects writes when the disk is full or not keeping up.

use std::time::Duration;

use sloop_replication::io::store::AdmissionError;

use super::Engine;
use crate::DiskError;

/// Writes are rejected while the unflushed WAL exceeds this multiple of `max_log_bytes`. Up to twice that size is
/// normal. Without this limit, overwrites of a few hot keys could fill the disk with WAL while flushes are failing.
const MAX_LOG_BACKLOG_FACTOR: u64 = 4;

/// A flush starts when the WAL reaches `1 / HEADROOM_DIVISOR` of the disk headroom. Even at [`MAX_LOG_BACKLOG_FACTOR`]
/// times that size, the segments, the flush and their reserve still fit into the headroom.
const HEADROOM_DIVISOR: u64 = 32;

/// Lower bound on the WAL size that triggers a flush. The disk space reserve is large enough for this much.
const MIN_LOG_BYTES: u64 = 2 * 1024 * 1024;

/// Maximum delay after a small group commit, at full pressure.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_millis(20);

/// Maximum additional delay per MiB of the previous commit. Without it, clients with large batches would barely slow
/// down. It limits a shard to about 5 MB/s, and is far below the default timeout of a request.
pub(super) const MAX_DELAY_PER_MIB: Duration = Duration::from_millis(180);

/// Maximum additional delay while the memtables take the last tenth of their limit, which means that a flush is starved
/// of CPU time or disk bandwidth. It keeps a commit in every second.
pub(super) const MAX_STARVED_FLUSH_DELAY: Duration = Duration::from_millis(500);

/// However short memory is, this fraction of the cache remains.
const MIN_CACHE_DIVISOR: u64 = 16;

const MIB: usize = 1024 * 1024;

impl Engine {
    /// Sets the headroom: this shard's share of the disk space that puts may still use, in bytes. With less headroom,
    /// flushes start sooner to keep the WAL short, and at 0 only deletes are admitted.
    pub fn set_headroom(&mut self, bytes: u64) {
        self.headroom = bytes;
        self.log.limit_segments(self.log_bytes_affordable());
    }

    /// Lets the memtable grow by `spare_bytes`, up to [`cache_bytes`](super::EngineConfig::cache_bytes). A negative
    /// number evicts cached keys, but leaves room for the hottest ones.
    pub fn set_spare_memory(&mut self, spare_bytes: i64) {
        let dirty_bytes = self.memtable.bytes() - self.memtable.clean_usage().bytes;
        let min_bytes = dirty_bytes + self.config.cache_bytes / MIN_CACHE_DIVISOR;
        let max_bytes = self.memtable.bytes().saturating_add_signed(spare_bytes);
        self.memtable.set_max_bytes(max_bytes.max(min_bytes).min(self.config.cache_bytes));
    }

    /// Sets how much writes must slow down for compaction to keep up, from 0 (not at all) to 100.
    pub fn set_compaction_pressure(&mut self, percent: u8) {
        self.compaction_pressure = percent.min(100);
    }

    /// Returns whether the disk is full except for the reserve.
    pub fn is_out_of_space(&self) -> bool {
        self.headroom == 0
    }

    /// Checks whether the shard may accept a put now.
    ///
    /// # Errors
    /// Fails if the WAL has failed, the disk is full, or too much data is waiting for the disk.
    pub fn admit(&self) -> Result<(), AdmissionError> {
        self.admit_write(|| false)
    }

    #[inline]
    pub(super) fn admit_write(&self, is_delete: impl FnOnce() -> bool) -> Result<(), AdmissionError> {
        let status = self.check_disk();
        let is_full = self.is_out_of_space() || self.flush_hit_full_disk();
        if is_full && status != Err(AdmissionError::WalFailed) && !is_delete() {
            return Err(AdmissionError::DiskFull);
        }
        status
    }

    /// Checks the conditions that stop every write, including deletes.
    #[inline]
    pub(super) fn check_disk(&self) -> Result<(), AdmissionError> {
        if self.log.has_failed() || self.log.segment_failure() == Some(DiskError::Io) {
            return Err(AdmissionError::WalFailed);
        }
        if self.log.segment_failure() == Some(DiskError::Full) {
            return Err(AdmissionError::DiskFull);
        }
        match self.backlog_levels().into_iter().find(|(held, max)| held >= max) {
            Some(_) if self.flush_hit_full_disk() => Err(AdmissionError::DiskFull),
            Some((held, max)) => Err(AdmissionError::Overloaded { pending_bytes: held, max }),
            None => Ok(()),
        }
    }

    /// Returns the delay before the next group commit (backpressure), so that clients that outpace the disk see higher
    /// latency rather than [`AdmissionError::Overloaded`]. The delay also frees CPU time for flushes and compaction.
    ///
    /// It is zero until compaction falls behind or a backlog reaches half of its limit. It then grows slowly at first,
    /// up to 20 ms after a small commit and 200 ms after one of 1 MiB. Just before writes are rejected because a flush
    /// is too slow, it grows by another 500 ms.
    pub fn write_delay(&self) -> Duration {
        let fullest = self.backlog_levels().into_iter().map(|(held, max)| 100 * held / max.max(1)).max();
        let backlog = fullest.map_or(0, |percent| 2 * (percent.clamp(50, 100) - 50));
        let pressure = (backlog as u32).max(self.compaction_pressure.into());
        if pressure == 0 {
            return Duration::ZERO;
        }
        let by_size = MAX_DELAY_PER_MIB * self.batch_bytes.min(MIB) as u32 / MIB as u32;
        let delay = MAX_WRITE_DELAY * pressure.pow(2) / 100_u32.pow(2) + by_size * pressure.pow(4) / 100_u32.pow(4);
        delay + self.starved_flush_delay()
    }

    fn starved_flush_delay(&self) -> Duration {
        let bytes = self.unflushed().bytes() + self.memtable.frozen_bytes();
        let excess = (1_000 * bytes / self.config.max_memtable_bytes.max(1)).clamp(900, 1_000) as u32 - 900;
        MAX_STARVED_FLUSH_DELAY * excess.pow(2) / 100_u32.pow(2)
    }

    /// Returns the size and the limit, in bytes, of the three backlogs: the WAL queue, all unflushed data in memory,
    /// and the WAL that crash recovery would replay.
    pub(super) fn backlog_levels(&self) -> [(u64, u64); 3] {
        let queued = self.log.queue_bytes();
        let in_memory = queued + self.unflushed().bytes() + self.memtable.frozen_bytes();
        [
            (queued, self.config.max_queue_bytes.min(MAX_LOG_BACKLOG_FACTOR * self.log_bytes_affordable())),
            (in_memory, self.config.max_memtable_bytes),
            (self.unflushed_log_bytes(), MAX_LOG_BACKLOG_FACTOR * self.max_log_bytes()),
        ]
    }

    /// Returns the number of WAL bytes after which a flush starts.
    pub(super) fn max_log_bytes(&self) -> u64 {
        self.config.max_log_bytes.min(self.log_bytes_affordable())
    }

    fn log_bytes_affordable(&self) -> u64 {
        (self.headroom / HEADROOM_DIVISOR).max(MIN_LOG_BYTES)
    }
}
