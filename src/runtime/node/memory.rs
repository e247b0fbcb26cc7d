//! Divides the `memory` setting among memtables, caches, buffers and the deduplication table.

use std::time::Duration;

use sloop_replication::OPERATION_BYTES;
use sloop_replication::ids::LogId;
use sloop_replication::limits::MIN_LARGE_SET_BYTES;
use sloop_store::EngineConfig;
use sloop_store::wal::log::WalConfig;
use sloop_wire::ring::Ring;

use crate::entropy;

/// Minimum memory per worker, in bytes. The largest value fits three times: as a request, stored, and as a response.
pub const MIN_BYTES_PER_CORE: u64 = 96 * MIB;
const MIB: u64 = 1024 * 1024;

/// Size of the first WAL segment of a shard. Later ones grow with the load.
pub(super) const FIRST_SEGMENT_BYTES: u64 = 4 * MIB;

/// Bounds of the flush size, in bytes. Smaller flushes fill level 0 of the LSM tree with small tables. Larger ones gain
/// nothing, because the WAL limit is reached first.
const MIN_FLUSH_BYTES: u64 = 8 * MIB;
const MAX_FLUSH_BYTES: u64 = 512 * MIB;

/// Maximum size of the WAL queue. Queueing more than the disk writes in a tenth of a second only adds latency.
const MAX_QUEUE_BYTES: u64 = 64 * MIB;

/// Maximum memory of a worker's requests. This is about a second of work.
const MAX_REQUEST_BYTES: u64 = 32 * MIB;

/// WAL size at which a worker starts a flush. A longer WAL lets one flush absorb more overwrites of the same key.
/// Recovery replays at most twice this much unless flushes have failed, so a longer WAL would slow it down, and it
/// would save little CPU time.
const FLUSH_WAL_BYTES: u64 = 64 * MIB;

/// Maximum size of a WAL segment. The WAL has up to two more segments than it needs, so larger ones waste disk space.
pub(super) const MAX_SEGMENT_BYTES: u64 = 16 * MIB;

/// Memory that a node needs whatever its settings: code, thread stacks, Merkle trees and compaction buffers.
const FIXED_BYTES: u64 = 16 * MIB;

/// Room for the copies of the largest value that are in transit. The block cache cannot shrink to make way for them.
const LARGE_VALUE_BYTES: u64 = 40 * MIB;

/// Maximum size of a worker's deduplication table: 640 MB, or four minutes at 70,000 overwrites per second.
const MAX_DEDUP_OPERATIONS: u64 = 16_000_000;

/// A memtable is flushed at this age whatever its size, so that its WAL segments can be reused.
const MAX_FLUSH_AGE: Duration = Duration::from_secs(300);

/// How a node divides its memory. All sizes are in bytes, and per worker unless stated otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryBudget {
    /// The memory of the whole process at which the caches of all workers shrink. The rest is for bursts.
    pub resident_bytes: u64,
    /// Size of the unflushed entries at which a flush starts.
    pub flush_bytes: u64,
    /// Writes are rejected when the WAL queue, the memtable and a frozen memtable reach this size together.
    pub max_memtable_bytes: u64,
    /// Writes are rejected when the WAL queue reaches this size.
    pub max_queue_bytes: u64,
    /// Size of the memtable, including cached keys.
    pub cache_bytes: u64,
    /// Size of fjall's block cache, for the whole node.
    pub block_cache_bytes: u64,
    /// Maximum size of the pinned Bloom filters, for the whole node. They displace cached keys.
    pub filter_bytes: u64,
    /// Maximum memory of the requests in flight, apart from their large values.
    pub max_request_bytes: usize,
    /// Maximum size of the responses buffered for slow clients.
    pub max_response_bytes: u64,
    /// Maximum number of operation ids in the deduplication table.
    pub max_dedup_operations: u32,
    /// Maximum total size of the hints. They exist only while other nodes are down, and displace cached keys.
    pub max_hint_bytes: usize,
    /// Maximum size of what unfinished listings have read ahead. It displaces cached keys.
    pub readahead_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "memory = {given} MiB is not enough for {cores} cores: set at least {needed} MiB, or fewer cores (--cores)",
    given = given / MIB, needed = needed / MIB
)]
pub struct InsufficientMemory {
    given: u64,
    needed: u64,
    cores: u16,
}

impl MemoryBudget {
    /// Divides `bytes`, less a fixed 16 MiB, among `cores` workers: 55% for memtables and cached keys (including up to
    /// 40% for unflushed data), up to 10% for fjall's block cache, 10% each for requests and responses, and 5% for
    /// deduplication. Bloom filters (up to a third), connections, hints and the allocator take what they need from the
    /// cached keys.
    ///
    /// # Errors
    /// If there is less than [`MIN_BYTES_PER_CORE`] for each worker.
    pub fn divide_among_workers(bytes: u64, cores: u16) -> Result<MemoryBudget, InsufficientMemory> {
        let needed = MIN_BYTES_PER_CORE * u64::from(cores);
        if bytes < needed {
            return Err(InsufficientMemory { given: bytes, needed, cores });
        }
        let resident_bytes = bytes / 10 * 9;
        let bytes = bytes - FIXED_BYTES;
        let per_core = bytes / u64::from(cores);
        let max_memtable_bytes = per_core * 2 / 5;
        let flush_bytes = (max_memtable_bytes * 3 / 8).clamp(MIN_FLUSH_BYTES, MAX_FLUSH_BYTES);
        Ok(MemoryBudget {
            resident_bytes,
            flush_bytes,
            max_memtable_bytes,
            max_queue_bytes: flush_bytes.min(MAX_QUEUE_BYTES),
            cache_bytes: per_core * 55 / 100,
            block_cache_bytes: (bytes - LARGE_VALUE_BYTES) / 10,
            filter_bytes: bytes / 3,
            max_request_bytes: (per_core / 10).min(MAX_REQUEST_BYTES) as usize,
            max_response_bytes: per_core / 10,
            max_dedup_operations: (per_core / 20 / OPERATION_BYTES).min(MAX_DEDUP_OPERATIONS) as u32,
            max_hint_bytes: usize::try_from(per_core / 5).unwrap_or(usize::MAX),
            readahead_bytes: (per_core / 16) as usize,
        })
    }

    /// Returns the configuration of the storage engine that writes the WAL `log`.
    pub fn engine_config(&self, ring: Ring, log: LogId) -> EngineConfig {
        EngineConfig {
            max_memtable_bytes: self.max_memtable_bytes,
            max_queue_bytes: self.max_queue_bytes,
            cache_bytes: self.cache_bytes,
            flush_bytes: self.flush_bytes,
            flush_age: MAX_FLUSH_AGE,
            max_log_bytes: FLUSH_WAL_BYTES,
            min_large_set_bytes: MIN_LARGE_SET_BYTES,
            dedup_capacity: self.max_dedup_operations,
            retry_delay: Duration::from_secs(1),
            ring,
            seed: entropy::random_u64(),
            log: WalConfig {
                id: log,
                max_write_bytes: 1024 * 1024,
                min_segment_bytes: FIRST_SEGMENT_BYTES,
                max_segment_bytes: MAX_SEGMENT_BYTES,
                retry_delay: Duration::from_secs(1),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budgets_fit_within_total_memory() {
        for (bytes, cores) in [(96 * MIB, 1), (192 * MIB, 2), (2 << 30, 2), (64 << 30, 32)] {
            let memory = MemoryBudget::divide_among_workers(bytes, cores).unwrap();
            let operations = u64::from(memory.max_dedup_operations) * OPERATION_BYTES;
            let per_core = memory.cache_bytes + memory.max_response_bytes + operations;
            assert!(per_core * u64::from(cores) + memory.block_cache_bytes < bytes);
            let unevictable = (memory.max_memtable_bytes + operations) * u64::from(cores) + memory.filter_bytes;
            assert!(unevictable + memory.block_cache_bytes + FIXED_BYTES <= memory.resident_bytes);
            assert!(
                memory.max_memtable_bytes <= memory.cache_bytes * 3 / 4,
                "some of the cache is always left for hot keys"
            );
            assert!(memory.flush_bytes <= memory.max_memtable_bytes / 2, "one flush fills while another is written");
            let replay = MAX_SEGMENT_BYTES + 2 * memory.flush_bytes + memory.block_cache_bytes;
            assert!(replay < bytes, "recovery holds a segment, plus one batch as records and as a flush");
        }
    }

    #[test]
    fn default_dedup_window_covers_30_seconds() {
        assert!(MemoryBudget::divide_among_workers(2 << 30, 1).unwrap().max_dedup_operations >= 30 * 70_000);
    }

    #[test]
    fn insufficient_memory_error_gives_numbers() {
        let error = MemoryBudget::divide_among_workers(64 * MIB, 2).unwrap_err();
        assert_eq!(
            error.to_string(),
            "memory = 64 MiB is not enough for 2 cores: set at least 192 MiB, or fewer cores (--cores)"
        );
    }
}
