//! Limits and defaults that clients and nodes share, each with its reason.

use std::time::Duration;

/// Longest key, in bytes. Keys are held in memory and travel in every message. 1 KiB is the limit that Riak users
/// settled on.
pub const MAX_KEY_BYTES: usize = 1_024;

/// Longest value, in bytes. Nodes hold each value in memory as a whole. The HTTP API promises 10 MiB.
pub const MAX_VALUE_BYTES: usize = 10 * 1024 * 1024;

/// Longest operation id, in bytes: room for a UUID in text and a prefix.
pub const MAX_OPERATION_ID_BYTES: usize = 64;

/// Maximum number of siblings that a put may leave under a key (Riak's `max_siblings`). Merges and deletes
/// are never rejected.
pub const MAX_SIBLINGS: usize = 100;

/// Maximum number of bytes of versions and history that a put may leave under a key. One value of the
/// largest size fits, with some siblings.
pub const MAX_VERSION_SET_BYTES: usize = 16 * 1024 * 1024;

/// Maximum number of ranges of dots to which the context of a put may extend a key's history. The range of an actor
/// that no longer exists stays until the key is deleted and garbage-collected.
pub const MAX_CLOCK_ENTRIES: usize = 4_096;

/// Longest context, in bytes. A node truncates a history that would need more.
pub const MAX_CONTEXT_BYTES: usize = 512 * 1024;

/// Maximum number of keys in one batch of GETs or PUTs. To load much data, a client sends many batches in a pipeline.
pub const MAX_BATCH_KEYS: usize = 1_024;

/// Maximum number of keys on one page of a listing.
pub const MAX_PAGE_KEYS: usize = 1_000;

/// Partitions of a new cluster's ring. The number never changes afterwards. Each of 100 nodes is then the first owner
/// of ten partitions.
pub const DEFAULT_PARTITIONS: u16 = 1_024;

/// Maximum number of partitions of a ring: 32 for each of [`MAX_NODES`] nodes.
pub const MAX_PARTITIONS: u16 = 32_768;

/// Maximum number of nodes of a cluster, with or without partitions. At 1,000 nodes, a layout with 3 copies of 1,024
/// partitions takes 70 KB, and the member table stays below 1 MiB. Each core then has connections to all cores of all
/// nodes.
pub const MAX_NODES: usize = 1_000;

/// Highest N, the number of copies of a key. More than a handful are useful in tests only, and a reply counts copies in
/// one byte.
pub const MAX_REPLICATION_FACTOR: u8 = 32;

/// Longest name of a node, in bytes: the limit of DNS, so every host name can be the name of a node.
pub const MAX_NODE_NAME_BYTES: usize = 255;

/// Longest name of a zone, in bytes: room for `eu-central-1a` and a rack. The member table holds one for each node.
pub const MAX_ZONE_BYTES: usize = 64;

/// Largest weight of a node: enough for the size of a disk in GiB.
pub const MAX_WEIGHT: u32 = 1_000_000;

/// Timeout of a request that names none.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest timeout that a request can have. A request that waits holds memory.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an overloaded node tells a client to wait before the next try: about one group commit of a busy disk.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);

/// The shortest time to live of a value. Clocks that differ by less than a second count as equal.
pub const MIN_TTL: Duration = Duration::from_secs(1);

/// The longest time to live of a value: 100 years.
pub const MAX_TTL: Duration = Duration::from_secs(100 * 365 * 86_400);

const _: () = assert!(MAX_VALUE_BYTES + MAX_KEY_BYTES < MAX_VERSION_SET_BYTES);
const _: () = assert!(DEFAULT_PARTITIONS.is_power_of_two() && MAX_PARTITIONS.is_power_of_two());
const _: () = assert!(DEFAULT_PARTITIONS <= MAX_PARTITIONS && MAX_NODES <= u16::MAX as usize);
