//! Which writes a core takes, and which it refuses because of its disk.

use std::time::Duration;

use sloop_protocol::store::AdmissionError;
use sloop_wire::ring::Partition;

use super::Engine;
use crate::DiskError;

/// Writes are refused while the LSM tree lacks this many times `log_bytes_max` of log. One or two times are normal.
/// Without this limit, a few keys that are often overwritten would fill the disk with log while flushes fail.
const MAX_LOG_BACKLOG_FACTOR: u64 = 4;

/// The log may grow to the headroom divided by this before it is flushed. Even at [`MAX_LOG_BACKLOG_FACTOR`], the segments,
/// the flush and the reserve for both then fit into the headroom.
const HEADROOM_DIVISOR: u64 = 32;

/// Lower bound of that limit. The reserve of the disk has room for this much.
const MIN_LOG_BYTES: u64 = 2 * 1024 * 1024;

/// The longest delay of a log write, just before writes are refused.
pub(super) const MAX_WRITE_DELAY: Duration = Duration::from_millis(20);

impl Engine {
    /// Sets this core's share of the disk space that puts may still use, in bytes. The less there is, the shorter the
    /// log is kept. At 0, only deletes are admitted.
    pub fn set_headroom(&mut self, bytes: u64) {
        self.headroom = bytes;
        self.log.limit_segments(self.log_bytes_affordable());
    }

    /// Whether only the reserve of the disk is left.
    pub fn is_out_of_space(&self) -> bool {
        self.headroom == 0
    }

    /// Whether the shard may take a put now.
    ///
    /// # Errors
    /// [`AdmissionError`].
    pub fn admit(&self) -> Result<(), AdmissionError> {
        self.admit_write(|| false)
    }

    #[inline]
    pub(super) fn admit_write(&self, is_delete: impl FnOnce() -> bool) -> Result<(), AdmissionError> {
        if self.log.has_failed() || self.log.segment_failure() == Some(DiskError::Io) {
            return Err(AdmissionError::WalFailed);
        }
        let is_full = self.is_out_of_space() || self.flush_hit_full_disk();
        if self.log.segment_failure() == Some(DiskError::Full) || (is_full && !is_delete()) {
            return Err(AdmissionError::DiskFull);
        }
        match self.backlogs().into_iter().find(|(held, max)| max <= held) {
            Some(_) if self.flush_hit_full_disk() => Err(AdmissionError::DiskFull),
            Some((held, max)) => Err(AdmissionError::Overloaded { pending_bytes: held, max }),
            None => Ok(()),
        }
    }

    /// Refuses all further writes of a partition, because the next start will leave it out.
    pub fn mark_corrupt(&mut self, partition: Partition) {
        self.corrupt_partitions.insert(partition);
    }

    /// Delay before the next log write. It is zero until a limit is half reached, and then grows to 20 ms. So clients
    /// that write faster than the disk see latency before they see [`AdmissionError::Overloaded`]. The delay also leaves CPU
    /// time to the store thread, if it shares a processor with this core.
    pub fn write_delay(&self) -> Duration {
        let fullest = self.backlogs().into_iter().map(|(held, max)| 100 * held / max.max(1)).max();
        let beyond_half = fullest.map_or(0, |percent| percent.clamp(50, 100) - 50);
        MAX_WRITE_DELAY * u32::try_from(beyond_half * beyond_half).unwrap_or(u32::MAX) / (50 * 50)
    }

    /// Everything that waits for the disk, as bytes and their limit. In order: the queue of the log, all unflushed data
    /// in memory, and the log that a restart would replay.
    fn backlogs(&self) -> [(u64, u64); 3] {
        let queued = self.log.queue_bytes();
        let unkept = queued + self.unflushed().bytes() + self.memtable.frozen_bytes();
        [
            (queued, self.config.max_queue_bytes.min(MAX_LOG_BACKLOG_FACTOR * self.log_bytes_affordable())),
            (unkept, self.config.max_memtable_bytes),
            (self.unflushed_log_bytes(), MAX_LOG_BACKLOG_FACTOR * self.max_log_bytes()),
        ]
    }

    /// Bytes of log after which a flush starts.
    pub(super) fn max_log_bytes(&self) -> u64 {
        self.config.max_log_bytes.min(self.log_bytes_affordable())
    }

    fn log_bytes_affordable(&self) -> u64 {
        (self.headroom / HEADROOM_DIVISOR).max(MIN_LOG_BYTES)
    }
}
