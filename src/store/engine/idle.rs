//! Shrinks the WAL once writes have stopped. A busy shard keeps all of its segments, because reusing one is cheaper
//! than filling a new one with zeros.

use std::time::Duration;

use sloop_wire::types::Instant;

use super::Engine;
use crate::wal::SegmentId;

/// Time without writes after which a WAL of at least one segment is flushed. It is shorter than the time that
/// compaction waits for further flushes, so that one rewrite covers this flush too.
pub(super) const IDLE_FLUSH_DELAY: Duration = Duration::from_secs(5);

/// Time without writes after which surplus segments are deleted. Bursts that are closer together reuse them.
pub(super) const IDLE_TRIM_DELAY: Duration = Duration::from_secs(30);

/// Measures how long the WAL has not been written.
#[derive(Debug, Default)]
pub(super) struct IdleTimer {
    /// The number of group commits at the last poll.
    writes: u64,
    since: Option<Instant>,
    elapsed: Duration,
}

impl Engine {
    /// Updates the time for which the WAL has been idle, and requests a flush if that would free segments. Call this on
    /// every tick.
    pub fn poll_idle(&mut self, now: Instant) {
        if self.idle.writes != self.writes || self.is_writing() {
            self.idle = IdleTimer { writes: self.writes, ..IdleTimer::default() };
        }
        self.idle.elapsed = now.since(*self.idle.since.get_or_insert(now));
        if self.idle.elapsed >= IDLE_FLUSH_DELAY && self.log_bytes >= self.config.log.max_segment_bytes {
            self.checkpoint();
        }
    }

    /// Returns whether [`Engine::take_surplus_segment`] would return a segment.
    pub fn has_surplus_segment(&self) -> bool {
        self.idle.elapsed >= IDLE_TRIM_DELAY && self.log.has_surplus_segment()
    }

    /// Returns a segment that the idle WAL no longer needs, and forgets it. The caller deletes the file. All of its
    /// records have been flushed, so it does not matter whether the deletion survives a crash.
    pub fn take_surplus_segment(&mut self) -> Option<SegmentId> {
        if self.has_surplus_segment() { self.log.take_surplus_segment() } else { None }
    }
}
