//! Limits, intervals and defaults of the replication protocol, with their rationale. The limits that also apply to
//! clients are in [`sloop_wire::limits`], and the failover timeouts in [`sloop_wire::timeouts`].

use std::time::Duration;

use sloop_wire::backoff::Backoff;
use sloop_wire::limits::{DEFAULT_TIMEOUT, MAX_REPLICATION_FACTOR};
use sloop_wire::timeouts::{MAX_BALLOT_DELAY, PING_INTERVAL, is_ascending};

/// Default replication factor (N). The default R and W are majorities of N.
pub const DEFAULT_REPLICATION_FACTOR: u8 = 3;

/// Maximum number of retried operations that a key's history records as replaced. The oldest are dropped first.
pub const MAX_REPLACED_OPERATIONS: usize = 64;

/// How long a replica deduplicates retries of a replaced operation, memory permitting. Downtime does not count.
pub const DEDUP_WINDOW: Duration = Duration::from_secs(600);

/// Maximum number of requests that wait on one shard for peers, the store or the WAL; more are rejected as overloaded.
/// The limit also applies to loads in flight, which count until they complete, even if their request has timed out.
pub const MAX_PENDING_REQUESTS: usize = 65_536;

/// Maximum total size of the writes that wait on one shard for their key to be read, and of those that wait for a
/// Paxos round, so that a hung disk cannot exhaust memory. This is enough for three writes of the maximum size.
pub const MAX_PENDING_WRITE_BYTES: usize = 32 * 1024 * 1024;

/// The store sees a write only after the current input. One input therefore starts about this many bytes at most of the
/// writes that have waited for their key, and as many of those that have waited for room.
pub const MAX_RESUMED_BYTES: usize = 1024 * 1024;

/// Maximum number of large merges on one shard that may wait longer than `PEER_REQUEST_TIMEOUT` for their key to be
/// read.
pub const MAX_LONG_WAITING_MERGES: usize = 8;

/// Delay after which a large write that is still in flight is announced to its receiver. It is well below
/// [`RECOMPARE_DELAY`], so the receiver knows of the write before anti-entropy can mistake it for a lost one.
pub const FIRST_ANNOUNCEMENT_DELAY: Duration = PING_INTERVAL;

/// Interval between further announcements, and between offers of a hint to a target that is already receiving the key.
pub const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(1);

/// How long a shard expects a large value after the last announcement. Until then it takes the value from no one else.
pub const EXPECTATION_TIMEOUT: Duration = ANNOUNCEMENT_INTERVAL.saturating_mul(3);

/// Maximum number of large values that a shard expects. Further ones may arrive more than once.
pub const MAX_EXPECTED_KEYS: usize = 4_096;

/// Number of large writes that a shard remembers, so that a repair does not pull what has arrived since its last scan.
pub const RECENT_LARGE_WRITES: usize = 256;

/// Default for the maximum percentage of successful requests that may be hedged.
pub const DEFAULT_HEDGE_PERCENT: u8 = 5;

/// A core that has not been idle for this long counts as saturated. Below its capacity, a core is idle many times per
/// millisecond.
pub const SATURATION_THRESHOLD: Duration = Duration::from_millis(20);

/// The throughput that a healthy replica is assumed to reach within its region, from the network to its disk. A gateway
/// allows for it when it waits for its region.
pub const MIN_REGION_BYTES_PER_SECOND: u64 = 10 * 1024 * 1024;

/// How long replicas are compared more frequently after a read with R + W ≤ N. The resulting sync proofs bound the
/// staleness of such reads.
pub const FAST_COMPARE_WINDOW: Duration = Duration::from_secs(10);

/// Interval between comparisons with each peer core during `FAST_COMPARE_WINDOW`.
pub const FAST_COMPARE_INTERVAL: Duration = Duration::from_millis(250);

/// Time from the start of one comparison to the next during `FAST_COMPARE_WINDOW`, if trees are rewound. Their proofs
/// are already two or three round trips old when they arrive.
pub const REWOUND_COMPARE_PERIOD: Duration = Duration::from_millis(200);

/// How much longer than the network delay a comparison allows a write to reach all replicas. The margin starts at the
/// minimum, and grows while the trees differ, in case of slow disks or skewed clocks.
pub const MIN_CUTOFF_MARGIN: Duration = Duration::from_millis(50);
/// The largest such margin. It exceeds the clock offsets that cluster time leaves uncorrected.
pub const MAX_CUTOFF_MARGIN: Duration = Duration::from_millis(1_600);

/// How long a shard can undo a change for a comparison: the largest margin plus two round trips of 700 ms.
pub const RECENT_CHANGE_RETENTION: Duration = Duration::from_secs(3);

/// Memory limit for the changes that a shard can undo, in bytes. At the limit it forgets the older half.
pub const MAX_RECENT_CHANGE_BYTES: usize = 8 * 1024 * 1024;

/// How long before its deadline a forwarded request may time out at the receiver. Its timeout is rounded down to whole
/// milliseconds, and its queueing delay may be overestimated by up to another one.
pub const FORWARD_DEADLINE_MARGIN: Duration = Duration::from_millis(2);

/// Size in bytes from which a linearizable value may fill the queue of a slow link, so that pings time out behind it.
/// Its requests wait for as long as their links make progress.
pub const MIN_BULK_VALUE_BYTES: usize = 256 * 1024;

/// Maximum time that a small linearizable write may take to reach its proposer. Its sender has failed over long before.
/// A pipeline gets this much for every [`MIN_LARGE_SET_BYTES`].
pub const MAX_FORWARD_DELAY: Duration = Duration::from_secs(1);

/// Minimum of the random delay between the end of a ballot and the same proposer's next one, which lets a rival finish.
pub const MIN_BALLOT_DELAY: Duration = Duration::from_millis(5);

/// How long a proposer assumes that an acceptor's disk is still full. Without room on a majority, it refuses puts.
pub const FULL_ACCEPTOR_MEMORY: Duration = Duration::from_secs(1);

/// A waiting put-if-absent gives up this long before its deadline, so that its refusal arrives in time.
pub const WAIT_MARGIN: Duration = Duration::from_millis(100);

/// One in this many reads asks all replicas, like `read_repair_chance` in Cassandra. Read repair thus reaches replicas
/// that other reads skip, and their latency estimates stay current.
pub const READ_ALL_ONE_IN: u64 = 64;

/// Maximum number of reads that have replied and are waiting for the remaining responses before read repair.
pub const MAX_PENDING_READ_REPAIRS: usize = 4_096;

/// Default of a shard's memory limit for hints, in bytes: about 600,000 hints with short keys.
pub const DEFAULT_HINT_BYTES: usize = 64 * 1024 * 1024;

/// Maximum number of replaced operations that a hint carries. The oldest are dropped first.
pub const MAX_HINT_OPERATIONS: usize = 1_024;

/// Initial and minimum number of hints in flight from a shard to one target. A node that has just returned also has
/// clients to serve, so the window grows by only one with each success (AIMD).
pub const MIN_HINTS_IN_FLIGHT: usize = 4;
/// Number of hints in flight from a shard to a target on the same site, at the full background rate.
pub const LOCAL_HINTS_IN_FLIGHT: usize = 64;
/// That number at a low rate. With fewer, each hint would cost the target an fsync of its own.
pub const BUSY_HINTS_IN_FLIGHT: usize = 16;
/// Maximum number of hints in flight from a shard to a distant target. Each is a read in front of those of clients.
pub const MAX_HINTS_IN_FLIGHT: usize = 2_048;

/// Limit on the bytes in flight for a shard's hints to one target, and for its extra repair sessions. This sustains
/// 80 MB/s per core at 100 ms per round trip, and leaves half of a link's send buffer to large writes.
pub const MAX_BACKGROUND_BYTES_IN_FLIGHT: usize = 8 * 1024 * 1024;

/// Maximum number of keys or digests in one message. Senders size their requests so that both the request and the
/// response stay within this limit.
pub const MAX_PAGE_ENTRIES: usize = 65_536;

/// Default anti-entropy interval: how often a shard compares Merkle trees with each peer core. A comparison of replicas
/// that are in sync costs about 250 bytes.
pub const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(5);

/// Delay before partitions that differed are compared again. By then, the writes that were in flight during the first
/// comparison have arrived.
pub const RECOMPARE_DELAY: Duration = Duration::from_secs(1);

/// A Merkle tree leaf that has differed in every comparison for this long is repaired, even if the difference changed
/// each time. Otherwise a steady stream of writes could mask a lost write forever.
pub const LEAF_MISMATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a node leaves the repair of a distant replica to an up-to-date replica in that one's zone or region, which
/// may be unable to do it.
pub const MAX_REPAIR_DEFERRAL: Duration = Duration::from_secs(30);

/// Maximum number of divergences that a shard examines to choose one repair. It covers all that one core can have with
/// the default number of partitions and replicas.
pub const MAX_REPAIR_CANDIDATES: usize = 2_048;

/// Maximum number of partitions whose leaves are compared in one request. Their digests take 256 KiB.
pub const MAX_PARTITIONS_PER_COMPARISON: usize = 512;

/// Maximum number of scans in flight on a shard, and of listing pages that it coordinates; more are rejected as
/// overloaded. A page holds up to [`PAGE_BYTES`] from each replica, or four times as much with values.
pub const MAX_SCANS_IN_FLIGHT: usize = 64;

/// Size in bytes from which the LSM tree stores a key's values apart from its versions, so that digests, listings and
/// overwrites need not read them. A read of the values then takes a second lookup. Nodes also take care to send each
/// other such values only once (`state/rpc/offers.rs`).
pub const MIN_LARGE_SET_BYTES: usize = 32 * 1024;

/// Number of unchanged bytes from which a register is sent and logged as a [splice](crate::causality::Splice). Smaller
/// ones are not worth the second round trip to a replica that is behind, or the read during crash recovery.
pub const MIN_SPLICED_BYTES: usize = 1024;

/// How many times more a patch must keep. An ordinary key has several coordinators, so more splices are refused.
pub const FIELD_SPLICE_FACTOR: usize = 8;

/// For how long the patches of a key are sent whole after a replica has refused a splice. While patches overlap, it
/// would refuse the next ones too, and each would cost a second round trip.
pub const SPLICE_BACKOFF: Duration = Duration::from_millis(100);

/// Total size of the writes that a shard keeps in case one node refuses their splices. Further ones are sent whole. All
/// nodes together get three times as much, so that one which is slow does not take the share of the others.
pub const MAX_WITHHELD_WRITE_BYTES: usize = 16 * 1024 * 1024;

/// Size in bytes at which a page ends. Sending it takes a few milliseconds on a slow network.
pub const PAGE_BYTES: usize = 256 * 1024;

/// Number of key digests that two replicas exchange at a time: 32 KiB of digests, and up to 4 MiB of keys in memory.
pub const DIGESTS_PER_PAGE: usize = 4_096;

/// Number of keys that a shard scans for one page if the peer asks only for digest matches.
pub const DIGESTS_SERVED_PER_PAGE: usize = 16_384;

/// Maximum number of keys that a repair session merges or sends concurrently, at the full background rate.
pub const MAX_SESSION_KEYS_IN_FLIGHT: usize = 32;

/// Maximum number of changed keys that a shard tracks for one repair session. At the limit, the session scans its keys
/// again.
pub const MAX_WATCHED_KEYS: usize = 16_384;

/// Number of concurrent repair sessions on a shard regardless of distance, applied separately to repairs and to
/// transfers. Each session holds one page in memory.
pub const MAX_CONCURRENT_SESSIONS: usize = 8;

/// Maximum number of further sessions with distant nodes. Together with the others, they must stay below the peer's
/// [`MAX_SCANS_IN_FLIGHT`].
pub const MAX_EXTRA_SESSIONS: usize = 32;

/// Maximum number of partitions that a shard cleans up concurrently regardless of distance, each with at least one
/// round trip to every replica. A node that leaves the cluster waits for its cleanup.
pub const MAX_CONCURRENT_CLEANUPS: usize = 4;

/// Backoff after a repair session that left a partition divergent, or after a peer core was overloaded. Twice the
/// maximum must be less than a minute, so that one failed session does not raise the alert for a divergence that old.
pub const SESSION_BACKOFF: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(16) };

/// Maximum number of partitions whose registers one request compares. Each takes up to 522 bytes.
pub const MAX_RECOVERY_PARTITIONS: usize = 256;

/// Backoff after a failure to copy registers from a replica.
pub const RECOVERY_BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_secs(1) };

/// A node verifies its Merkle tree of a partition after this many consecutive repair sessions have found the same tree
/// difference but nothing to copy.
pub const MAX_EMPTY_SESSIONS: u32 = 3;

/// Default rate limit for the background work of a small node, in bytes per second. It leaves half of a gigabit link to
/// clients.
pub const BACKGROUND_BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// Default rate limit per core, if that adds up to more than [`BACKGROUND_BYTES_PER_SECOND`]. A node with 16 cores then
/// copies a terabyte in about an hour, and uses a fifth of a 10 gigabit link.
pub const BACKGROUND_BYTES_PER_CORE_SECOND: u64 = 16 * 1024 * 1024;

/// Default interval between scrubs of a node's store. Disks develop latent sector errors, which must be found while the
/// other replicas are intact.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Default latency objective. Background work is throttled while more than 1% of requests take longer than three
/// quarters of it.
pub const LATENCY_OBJECTIVE: Duration = Duration::from_millis(20);

/// How often a shard checks for data in partitions that its node does not replicate.
pub const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

/// Backoff after a failed hint delivery.
pub const HINT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Default grace period before tombstones may be garbage-collected, counted from the delete. It must exceed
/// [`DEDUP_WINDOW`], or else a late retry of a deleted write would resurrect the value.
pub const TOMBSTONE_GRACE: Duration = Duration::from_secs(3_600);

/// Maximum interval at which a shard checks each partition for collectable keys; a quarter of the grace period if that
/// is shorter. Keys that become collectable within one interval share a round, with its messages and the LSM blocks
/// that it reads.
pub const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of partitions in which a shard concurrently leads a GC round or drops expired values. A round spends
/// most of its time waiting for five round trips and one fsync.
pub const MAX_CONCURRENT_SWEEPS: usize = 32;

/// Maximum number of keys of one partition whose expired values a shard drops concurrently.
pub const MAX_VALUE_DROPS_IN_FLIGHT: usize = 32;

/// A tombstone with a timestamp further in the future than this was written by a faulty clock.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// The clock skew, and the latency that a node cannot measure, up to which a late blind write keeps later writes.
pub const LATE_WRITE_MARGIN: Duration = Duration::from_millis(15);

/// Minimum interval between flushes of the garbage collection clock. While tombstones are pending, a shard flushes it
/// four times per grace period.
pub const MIN_CLOCK_FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of keys in a garbage collection round. They are sent in one message, and each replica has to read
/// them within `PEER_REQUEST_TIMEOUT`.
pub const MAX_ROUND_KEYS: usize = 512;

/// Minimum size of a GC round in keys, which is also the increase after each successful round. The size halves when a
/// round fails in its `Agree` step.
pub const ROUND_KEYS_STEP: usize = 8;
/// Total key size in bytes at which a garbage collection round is full.
pub const MAX_ROUND_BYTES: usize = 256 * 1024;

/// Maximum number of loads in flight for all GC rounds of a shard, since client reads queue behind them. If other work
/// has more loads in flight, the limit rises to that number so that garbage collection keeps up.
pub const MAX_ROUND_LOADS: usize = 32;
/// Number of loads that each GC round may have in flight regardless of `MAX_ROUND_LOADS`.
pub const MIN_ROUND_LOADS: usize = 8;

/// Timeout of a garbage collection round. An operation that stays in flight for this long may never finish.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum delay before the leader of a round polls a member that has not drained yet.
pub const MAX_DRAIN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Backoff of a partition after a failed garbage collection round.
pub const ROUND_BACKOFF: Backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(60) };

/// How long replicas hide the keys of a GC round from reads and repair. Keys that have not been purged by then become
/// visible again.
pub const HIDE_TIMEOUT: Duration = ROUND_TIMEOUT.saturating_mul(2);

/// How long a replica keeps hiding a purged key. Reads that started before the removal was durable still find it.
pub const PURGED_HIDE_TIME: Duration = DEFAULT_TIMEOUT;

const _: () = assert!(is_ascending(&[DEDUP_WINDOW, TOMBSTONE_GRACE]));
const _: () = assert!(is_ascending(&[FIRST_ANNOUNCEMENT_DELAY, RECOMPARE_DELAY, LEAF_MISMATCH_TIMEOUT]));
const _: () = assert!(is_ascending(&[MIN_CUTOFF_MARGIN, MAX_CUTOFF_MARGIN, RECENT_CHANGE_RETENTION]));
const _: () = assert!(is_ascending(&[MIN_BALLOT_DELAY, MAX_BALLOT_DELAY]));
/// Number of floors from which a key is swept. Fewer take under a kilobyte, which is not worth a round.
pub const MIN_SWEPT_FLOORS: usize = 100;

/// Maximum number of actors in a round for floors. The others wait for the next.
pub const MAX_SWEPT_ACTORS: usize = MAX_ROUND_KEYS;

/// Number of keys whose closed sums a shard remembers. Each is needed only until the key's next write.
pub const MAX_SWEPT_KEYS: usize = 16;

const _: () = assert!(MAX_ROUND_KEYS <= MAX_PAGE_ENTRIES);
const _: () = assert!(DEFAULT_REPLICATION_FACTOR <= MAX_REPLICATION_FACTOR);

/// How often a shard repeats its report of a completed layout change step, until the next step starts.
pub const STEP_REPORT_INTERVAL: Duration = Duration::from_secs(1);
