//! Divides the setting `memory` among everything that holds data.

use std::time::Duration;

use sloop_protocol::OPERATION_BYTES;
use sloop_protocol::limits::MIN_HINT_BYTES;

/// The smallest memory of a core, in bytes: the largest value fits three times, as it arrives, is stored, and leaves.
pub const CORE_BYTES_MIN: u64 = 96 * MIB;
const MIB: u64 = 1024 * 1024;

/// Size of a flush in bytes. Smaller flushes fill level 0 of the LSM tree with small tables. Larger ones gain nothing,
/// because the limit of the log is reached before.
const FLUSH_BYTES_MIN: u64 = 8 * MIB;
const FLUSH_BYTES_MAX: u64 = 512 * MIB;

/// Records that wait for the disk. More than the disk writes in a tenth of a second only makes clients wait.
const QUEUE_BYTES_MAX: u64 = 64 * MIB;

/// Bytes of log after which a core begins a flush. With a longer log, more writes to the same key share a flush. A
/// start replays twice as much at most, unless flushes have failed. With twice this size, a start took up to 3.1 s on
/// one busy core (docs/RESULTS.md, from a crash to ready).
const LOG_BYTES: u64 = 64 * MIB;

/// Larger segments gain nothing: a new segment is rare, and is filled with zeros before it is needed.
const SEGMENT_BYTES_MAX: u64 = 64 * MIB;

/// Maximum number of replaced operations per core: 640 MB, or four minutes at 70,000 overwrites per second.
const OPERATIONS_MAX: u64 = 16_000_000;

/// After this time a memtable is flushed whatever its size, so that its log can be reused.
pub const FLUSH_AGE_MAX: Duration = Duration::from_secs(300);

/// How a node divides its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Memory {
    /// A core begins a flush when its unflushed entries take this many bytes.
    pub flush_bytes: u64,
    /// A core refuses writes when queue, memtable and frozen flush take this many bytes.
    pub memtable_bytes_max: u64,
    /// A core refuses writes when the records that wait for its log take this many bytes.
    pub queue_bytes_max: u64,
    /// A core begins a flush after this many bytes of log.
    pub log_bytes_max: u64,
    /// The size of a log segment. Recovery reads one segment at a time.
    pub segment_bytes_max: u64,
    /// Bytes of a core's memtable, including cached keys.
    pub cache_bytes: u64,
    /// fjall's block cache, for the whole node.
    pub blocks_bytes: u64,
    /// Responses that wait for slow clients, for each core.
    pub replies_bytes_max: u64,
    /// Maximum number of replaced operations that a core remembers, to deduplicate retries.
    pub operations_max: u32,
    /// Maximum bytes of a core's hints. They exist only while other nodes are down, and come on top of `memory`.
    pub hints_bytes_max: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "memory = {given} MiB is too little for {cores} cores: set at least {needed} MiB, or fewer cores (--cores)",
    given = given / MIB, needed = needed / MIB
)]
pub struct TooLittle {
    given: u64,
    needed: u64,
    cores: u16,
}

impl Memory {
    /// Of all memory, 55 % go to sets in memory, of which 40 may be unflushed, a quarter to fjall's block cache, a
    /// tenth to responses, and a twentieth to replaced operations. The rest is for connections, tables and the
    /// allocator.
    pub fn divide(bytes: u64, cores: u16) -> Result<Memory, TooLittle> {
        let needed = CORE_BYTES_MIN * u64::from(cores);
        if bytes < needed {
            return Err(TooLittle { given: bytes, needed, cores });
        }
        let core = bytes / u64::from(cores);
        let memtable_bytes_max = core * 2 / 5;
        let flush_bytes = (memtable_bytes_max * 3 / 8).clamp(FLUSH_BYTES_MIN, FLUSH_BYTES_MAX);
        Ok(Memory {
            flush_bytes,
            memtable_bytes_max,
            queue_bytes_max: flush_bytes.min(QUEUE_BYTES_MAX),
            log_bytes_max: LOG_BYTES,
            segment_bytes_max: (2 * flush_bytes / MIB * MIB).min(SEGMENT_BYTES_MAX),
            cache_bytes: core * 55 / 100,
            blocks_bytes: bytes / 4,
            replies_bytes_max: core / 10,
            operations_max: (core / 20 / OPERATION_BYTES).min(OPERATIONS_MAX) as u32,
            hints_bytes_max: usize::try_from(core / 5).unwrap_or(usize::MAX).max(MIN_HINT_BYTES),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_parts_stay_within_the_whole() {
        for (bytes, cores) in [(192 * MIB, 2), (2 << 30, 2), (64 << 30, 32)] {
            let memory = Memory::divide(bytes, cores).unwrap();
            let operations = u64::from(memory.operations_max) * OPERATION_BYTES;
            let core = memory.cache_bytes + memory.replies_bytes_max + operations;
            assert!(core * u64::from(cores) + memory.blocks_bytes < bytes);
            assert!(memory.memtable_bytes_max <= memory.cache_bytes * 3 / 4, "hot keys have room in any case");
            assert!(memory.flush_bytes <= memory.memtable_bytes_max / 2, "one flush fills while another is written");
            let replay = memory.segment_bytes_max + 2 * memory.flush_bytes + memory.blocks_bytes;
            assert!(replay < bytes, "a start holds a segment, and a part of it as records and as a flush");
        }
    }

    #[test]
    fn default_memory_deduplicates_30_seconds_of_70_000_overwrites_per_second() {
        assert!(Memory::divide(2 << 30, 1).unwrap().operations_max >= 30 * 70_000);
    }

    #[test]
    fn too_little_memory_is_refused_with_the_numbers() {
        let refused = Memory::divide(64 * MIB, 2).unwrap_err();
        assert_eq!(
            refused.to_string(),
            "memory = 64 MiB is too little for 2 cores: set at least 192 MiB, or fewer cores (--cores)"
        );
    }
}
