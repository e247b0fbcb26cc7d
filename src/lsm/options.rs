//! The layout of tables and blob files.

use std::path::Path;

use fjall::config::{BloomConstructionPolicy, FilterPolicy, FilterPolicyEntry, PartitioningPolicy};
use fjall::{KeyspaceCreateOptions, KvSeparationOptions};

use super::space::free_bytes;

/// Threshold for key-value separation: larger values go to blob files, so that compaction does not copy them.
pub(super) const MIN_BLOB_BYTES: u32 = 32 * 1024;

/// Minimum number of blob files that should fit on the disk, since garbage collection rewrites whole files.
const MIN_BLOB_FILES: u64 = 1024;

/// Bounds on the size of a blob file. Small files limit the garbage that [`BLOB_GC_DIVISOR`] leaves behind.
const MIN_BLOB_FILE_BYTES: u64 = 1024 * 1024;
const MAX_BLOB_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// A blob file is worth rewriting once a fifth of it is garbage.
pub(super) const BLOB_GC_STALE_DIVISOR: u8 = 5;

/// One merge rewrites only the oldest third of the eligible blob files, because it needs a file descriptor and the
/// memory for one value for each. fjall rounds down, so the last two files of a tree wait until a third is eligible.
pub(super) const BLOB_GC_DIVISOR: u8 = 3;

/// Bloom filter bits per key, by level. Flushes use the entry of level 1, and the last one applies to the rest.
/// A lookup checks up to a dozen flushed tables, so each has 0.05% false positives rather than 0.8%.
const FILTER_BITS: [f32; 3] = [16.0, 16.0, 10.0];

/// Returns the options for a new tree of the store in `path`. fjall stores them with the tree.
///
/// Bloom filters and indexes are partitioned into blocks of 4 KiB, so a read that misses the block cache loads only the
/// part that it needs. Flushes keep fjall's default of no compression, whereas every merge compresses with LZ4.
pub(super) fn tree_options(path: &Path) -> KeyspaceCreateOptions {
    let blob_options = KvSeparationOptions::default()
        .separation_threshold(MIN_BLOB_BYTES)
        .file_target_size((free_bytes(path) / MIN_BLOB_FILES).clamp(MIN_BLOB_FILE_BYTES, MAX_BLOB_FILE_BYTES))
        .staleness_threshold(1.0 / f32::from(BLOB_GC_STALE_DIVISOR))
        .age_cutoff(1.0 / f32::from(BLOB_GC_DIVISOR));
    let filters = FILTER_BITS.map(|bits| FilterPolicyEntry::Bloom(BloomConstructionPolicy::BitsPerKey(bits)));
    KeyspaceCreateOptions::default()
        .filter_policy(FilterPolicy::new(filters))
        .with_kv_separation(Some(blob_options))
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
}
