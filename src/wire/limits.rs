//! Limits and defaults that clients and nodes share, each with its reason.

use std::time::Duration;

/// Maximum length of a key in bytes. Keys are held in memory and included in every message. This fits the 1 KiB keys
/// that cache libraries produce, plus the prefix of a Redis database.
pub const MAX_KEY_BYTES: usize = 1_040;

/// Maximum size of a value in bytes. Nodes hold each value in memory as a whole, and the HTTP API guarantees 10 MiB.
pub const MAX_VALUE_BYTES: usize = 10 * 1024 * 1024;

/// Maximum size of the value of a waiting put-if-absent in bytes. It stays in memory for up to a minute.
pub const MAX_WAITING_VALUE_BYTES: usize = 1024;

/// How far the number of an operation on a linearizable key may be ahead of the cluster time. A key refuses numbers
/// below those that it has forgotten, so a client with a fast clock could otherwise lock out all others.
pub const MAX_OPERATION_LEAD: Duration = Duration::from_secs(60);

/// Maximum length of an operation id in bytes: enough for a textual UUID with a prefix.
pub const MAX_OPERATION_ID_BYTES: usize = 64;

/// Maximum number of siblings that a key may have after a put (Riak's `max_siblings`). Merges and deletes are never
/// rejected.
pub const MAX_SIBLINGS: usize = 100;

/// Maximum size of a key's versions and causal history after a put, in bytes. This fits one value of the maximum size
/// and some siblings.
pub const MAX_VERSION_SET_BYTES: usize = 16 * 1024 * 1024;

/// Maximum number of fields in a patch, and in a key after a patch has added one. Each patch replicates them all.
pub const MAX_FIELDS: usize = 1_000;

/// Maximum total size of the names and values of those fields, in bytes. A count takes 8 bytes.
pub const MAX_FIELDS_BYTES: usize = 1024 * 1024;

/// Maximum number of fields in a patch of a linearizable key. The key can have as many as fit into a value.
pub const MAX_HASH_FIELDS: usize = 1_024;

/// Maximum number of entries in a hash or sorted set that nodes and clients of sloop 0.5.0 can read.
pub const MAX_SMALL_ENTRIES: usize = 1_024;

/// Maximum number of tests in the condition of a patch. The proposer runs them while its core does nothing else.
pub const MAX_CONDITION_TESTS: usize = 1_024;

/// Maximum size of the fields that the error of a failed condition includes, in bytes. Unlike a read, an error does not
/// wait for memory.
pub const MAX_FOUND_FIELDS_BYTES: usize = 64 * 1024;

/// Maximum number of removed sums that a key may remember when it gets a new counter. A counter has a sum for each node
/// that has added to it, so this leaves room for removing all counters of a key several times while a node is down.
pub const MAX_REMOVED_SUMS: usize = 20 * MAX_FIELDS;

/// Maximum length of a field name in bytes of UTF-8. It fits an email address or a file name.
pub const MAX_FIELD_NAME_BYTES: usize = 255;

/// The limit that replaces [`MAX_SIBLINGS`] in a restore. Each replica may have accepted that many before they merged.
pub const MAX_RESTORED_SIBLINGS: usize = MAX_REPLICATION_FACTOR as usize * MAX_SIBLINGS;

/// The limit that replaces [`MAX_FIELDS`] in a restore, where each sibling of a field counts. Every node that is cut
/// off from the others may accept that many more.
pub const MAX_RESTORED_FIELDS: usize = 100 * MAX_FIELDS;

/// The limit that replaces [`MAX_VERSION_SET_BYTES`] in a restore. Such a key still fits into a response.
pub const MAX_RESTORED_BYTES: usize = 63 * 1024 * 1024;

/// Maximum number of dot ranges in a key's causal history after a put has added its context. The range of an actor that
/// no longer exists remains until the key is deleted and garbage-collected.
pub const MAX_CLOCK_ENTRIES: usize = 4_096;

/// Maximum size of a causal context in bytes. A node truncates a causal history that would need more.
pub const MAX_CONTEXT_BYTES: usize = 512 * 1024;

/// Maximum number of requests in one batch or pipeline. For bulk loads, a client pipelines many batches.
pub const MAX_BATCH_KEYS: usize = 1_024;

/// Maximum number of requests in a group, and in all groups of one Redis command. They take about 20 MB of memory.
pub const MAX_GROUP_REQUESTS: usize = 100_000;

/// Returns the size in bytes that senders keep the requests of a pipeline within, given that of the first. Small
/// requests stay below the size that delays failover on a slow link, and a few large ones still share a round.
pub fn max_pipeline_bytes(first_bytes: usize) -> usize {
    first_bytes.saturating_mul(8).clamp(250_000, 1_000_000)
}

/// Maximum number of keys on one page of a listing.
pub const MAX_PAGE_KEYS: usize = 1_000;

/// Maximum length of a cursor of the change feed in bytes. It has room for the positions of [`MAX_NODES`] nodes.
pub const MAX_CURSOR_BYTES: usize = 60_000;

/// Minimum number of partitions of a new cluster.
pub const MIN_PARTITIONS: u16 = 16;

/// Maximum number of partitions of a new cluster, which is enough for 4,096 cores. Listings and layout changes take
/// time for each partition, and a small cluster has to cope with the number that it was given for later.
pub const MAX_BOOTSTRAP_PARTITIONS: u16 = 16_384;

/// Default number of partitions, which cannot be changed after a cluster is created. It is enough for 256 cores in all.
pub const DEFAULT_PARTITIONS: u16 = 1_024;

/// Maximum number of partitions of a ring: 32 for each of [`MAX_NODES`] nodes.
pub const MAX_PARTITIONS: u16 = 32_768;

/// Maximum number of nodes in a cluster, including those without partitions. At 1,000 nodes, a layout with 1,024
/// partitions and N = 3 takes 70 KB, and the member table stays below 1 MiB. Each worker is connected to every worker
/// of every other node.
pub const MAX_NODES: usize = 1_000;

/// Maximum replication factor (N). More than a handful of replicas are only useful in tests, and replies count them in
/// one byte.
pub const MAX_REPLICATION_FACTOR: u8 = 32;

/// Maximum length of a node name in bytes. It is the DNS limit, so any host name can be used.
pub const MAX_NODE_NAME_BYTES: usize = 255;

/// Maximum length of a zone name in bytes: enough for `eu-central-1a` and a rack. The member table holds one per node.
pub const MAX_ZONE_BYTES: usize = 64;

/// Maximum weight of a node. It is high enough to use the disk size in GiB as the weight.
pub const MAX_WEIGHT: u32 = 1_000_000;

/// The timeout of a request that does not specify one.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum timeout of a request. It is bounded because a waiting request holds memory.
pub const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an overloaded node asks clients to wait before they retry: about one group commit on a busy disk.
pub const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Minimum time to live of a value. Clock skew of up to half a second is not corrected, so nodes may disagree for that
/// long on whether a value has expired.
pub const MIN_TTL: Duration = Duration::from_millis(1);

/// Maximum time to live of a value: 100 years.
pub const MAX_TTL: Duration = Duration::from_secs(100 * 365 * 86_400);

const _: () = assert!(MAX_VALUE_BYTES + MAX_KEY_BYTES < MAX_VERSION_SET_BYTES);
const _: () = assert!(DEFAULT_PARTITIONS.is_power_of_two() && MAX_PARTITIONS.is_power_of_two());
const _: () = assert!(DEFAULT_PARTITIONS <= MAX_PARTITIONS && MAX_NODES <= u16::MAX as usize);

/// A coordinator holds back the retry of a blind write until this long after the first attempt was sent. Whatever a
/// client writes after the acknowledgement is then clearly later than the operation, and no late attempt replaces it.
pub const MIN_RETRY_AGE: Duration = Duration::from_millis(25);
