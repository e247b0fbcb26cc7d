//! Divides the setting `memory` among everything that holds data.

use std::time::Duration;

use sloop_protocol::OPERATION_BYTES;
use sloop_protocol::limits::MIN_HINT_BYTES;

/// The smallest memory of a core, in bytes: the largest value fits three times, as it arrives, is stored, and leaves.
pub const MIN_BYTES_PER_CORE: u64 = 96 * MIB;
const MIB: u64 = 1024 * 1024;

/// Size of a flush in bytes. Smaller flushes fill level 0 of the LSM tree with small tables. Larger ones gain nothing,
/// because the limit of the log is reached before.
const MIN_FLUSH_BYTES: u64 = 8 * MIB;
const MAX_FLUSH_BYTES: u64 = 512 * MIB;

/// Records that wait for the disk. More than the disk writes in a tenth of a second only makes clients wait.
const MAX_QUEUE_BYTES: u64 = 64 * MIB;

/// Bytes of log after which a core begins a flush. With a longer log, more writes to the same key share a flush. A
/// start replays twice as much at most, unless flushes have failed. With twice this size, a start took up to 3.1 s on
/// one busy core (docs/RESULTS.md, from a crash to ready).
const LOG_BYTES: u64 = 64 * MIB;

/// Larger segments gain nothing: a new segment is rare, and is filled with zeros before it is needed.
const MAX_SEGMENT_BYTES: u64 = 64 * MIB;

/// Maximum number of replaced operations per core: 640 MB, or four minutes at 70,000 overwrites per second.
const MAX_DEDUP_OPERATIONS: u64 = 16_000_000;

/// After this time a memtable is flushed whatever its size, so that its log can be reused.
pub const MAX_FLUSH_AGE: Duration = Duration::from_secs(300);

/// How a node divides its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// A core begins a flush when its unflushed entries take this many bytes.
    pub flush_bytes: u64,
    /// A core refuses writes when queue, memtable and frozen flush take this many bytes.
    pub max_memtable_bytes: u64,
    /// A core refuses writes when the records that wait for its log take this many bytes.
    pub max_queue_bytes: u64,
    /// A core begins a flush after this many bytes of log.
    pub max_log_bytes: u64,
    /// The size of a log segment. Recovery reads one segment at a time.
    pub max_segment_bytes: u64,
    /// Bytes of a core's memtable, including cached keys.
    pub cache_bytes: u64,
    /// fjall's block cache, for the whole node.
    pub block_cache_bytes: u64,
    /// Responses that wait for slow clients, for each core.
    pub max_response_bytes: u64,
    /// Maximum number of replaced operations that a core remembers, to deduplicate retries.
    pub max_operations: u32,
    /// Maximum bytes of a core's hints. They exist only while other nodes are down, and come on top of `memory`.
    pub max_hint_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "memory = {given} MiB is too little for {cores} cores: set at least {needed} MiB, or fewer cores (--cores)",
    given = given / MIB, needed = needed / MIB
)]
pub struct InsufficientMemory {
    given: u64,
    needed: u64,
    cores: u16,
}

impl MemoryBudget {
    /// Of all memory, 55 % go to sets in memory, of which 40 may be unflushed, a quarter to fjall's block cache, a
    /// tenth to responses, and a twentieth to replaced operations. The rest is for connections, tables and the
    /// allocator.
    pub fn divide(bytes: u64, cores: u16) -> Result<MemoryBudget, InsufficientMemory> {
        let needed = MIN_BYTES_PER_CORE * u64::from(cores);
        if bytes < needed {
            return Err(InsufficientMemory { given: bytes, needed, cores });
        }
        let core = bytes / u64::from(cores);
        let memtable_bytes_max = core * 2 / 5;
        let flush_bytes = (memtable_bytes_max * 3 / 8).clamp(MIN_FLUSH_BYTES, MAX_FLUSH_BYTES);
        Ok(MemoryBudget {
            flush_bytes,
            max_memtable_bytes: memtable_bytes_max,
            max_queue_bytes: flush_bytes.min(MAX_QUEUE_BYTES),
            max_log_bytes: LOG_BYTES,
            max_segment_bytes: (2 * flush_bytes / MIB * MIB).min(MAX_SEGMENT_BYTES),
            cache_bytes: core * 55 / 100,
            block_cache_bytes: bytes / 4,
            max_response_bytes: core / 10,
            max_operations: (core / 20 / OPERATION_BYTES).min(MAX_DEDUP_OPERATIONS) as u32,
            max_hint_bytes: usize::try_from(core / 5).unwrap_or(usize::MAX).max(MIN_HINT_BYTES),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_fit_within_total_memory() {
        for (bytes, cores) in [(192 * MIB, 2), (2 << 30, 2), (64 << 30, 32)] {
            let memory = MemoryBudget::divide(bytes, cores).unwrap();
            let operations = u64::from(memory.max_operations) * OPERATION_BYTES;
            let core = memory.cache_bytes + memory.max_response_bytes + operations;
            assert!(core * u64::from(cores) + memory.block_cache_bytes < bytes);
            assert!(memory.max_memtable_bytes <= memory.cache_bytes * 3 / 4, "hot keys have room in any case");
            assert!(memory.flush_bytes <= memory.max_memtable_bytes / 2, "one flush fills while another is written");
            let replay = memory.max_segment_bytes + 2 * memory.flush_bytes + memory.block_cache_bytes;
            assert!(replay < bytes, "a start holds a segment, and a part of it as records and as a flush");
        }
    }

    #[test]
    fn default_dedup_window_covers_30_seconds() {
        assert!(MemoryBudget::divide(2 << 30, 1).unwrap().max_operations >= 30 * 70_000);
    }

    #[test]
    fn insufficient_memory_error_gives_numbers() {
        let refused = MemoryBudget::divide(64 * MIB, 2).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "memory = 64 MiB is too little for 2 cores: set at least 192 MiB, or fewer cores (--cores)"
        );
    }
}
