//! Limits and defaults of the replication protocol, each with its reason. The limits that clients share are in
//! [`sloop_wire::limits`].

use std::time::Duration;

use sloop_wire::limits::{DEFAULT_TIMEOUT, MAX_REPLICATION_FACTOR};

/// Default N, the number of copies of a key. The default R and W are majorities of N.
pub const DEFAULT_REPLICATION_FACTOR: u8 = 3;

/// Most retried operations that a key's history names as replaced. Beyond this number, the history drops those that
/// were replaced first.
pub const MAX_REPLACED_OPERATIONS: usize = 64;

/// How long a replica remembers that an operation was replaced, if it has the memory. Only time in which the node runs
/// counts.
pub const DEDUP_WINDOW: Duration = Duration::from_secs(600);

/// Most requests that wait on one core, for peers, the store or the log. The core refuses more as overloaded. The same
/// limit holds for loads in flight, which count until the store ends them, even after their request has timed out.
pub const MAX_PENDING_REQUESTS: usize = 65_536;

/// Most bytes of writes that wait on one core until the store has read their keys: room for three of the largest
/// writes. A store that hangs must not fill the memory with waiting writes.
pub const MAX_PENDING_WRITE_BYTES: usize = 32 * 1024 * 1024;

/// Timeout of a request to a peer. The failure detector needs the same time to find a silent node.
pub const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Hedges for 100 requests that end well, unless a setting says otherwise.
pub const DEFAULT_HEDGE_PERCENT: u8 = 5;

/// A core that has had no idle moment for this long is saturated: it gets more work than it can do. Below its capacity,
/// a core is idle many times in a millisecond.
pub const SATURATION_THRESHOLD: Duration = Duration::from_millis(20);

/// A write that has its reply waits this long for further owners. Owners that have not responded by then get a hint.
pub const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(500);

/// While clients read below the quorum, and for this long afterwards, owners are compared more often: the proof that
/// copies are equal bounds the staleness of these reads.
pub const FAST_COMPARE_WINDOW: Duration = Duration::from_secs(10);

/// Between two comparisons with a core of another node during that time.
pub const FAST_COMPARE_INTERVAL: Duration = Duration::from_millis(250);

/// If a node has not done a forwarded request after this time, another node is asked at no cost to the budget of
/// hedges. The first node may be cut off from the other owners.
pub const FORWARD_RETRY_DELAY: Duration = Duration::from_millis(250);

/// A forwarded write waits this long for the owners before it is sent to a fallback, which does not know what the
/// owners hold.
pub const FALLBACK_DELAY: Duration = Duration::from_secs(1);

/// One read in this many asks all owners. So read repair also reaches replicas that other reads do not ask, and their
/// latency stays known.
pub const READ_ALL_ONE_IN: u64 = 64;

/// If this core's copy may lack acknowledged writes, the first read of a key waits this long for one replica more than
/// R. That is several round trips of a healthy network.
pub const MAX_EXTRA_REPLICA_WAIT: Duration = Duration::from_millis(25);

/// Most answered reads that still wait for responses of owners, so that read repair can compare them all.
pub const MAX_PENDING_READ_REPAIRS: usize = 4_096;

/// Lower bound on the memory limit for the hints of one core, in bytes: about 600,000 hints with short keys.
pub const MIN_HINT_BYTES: usize = 64 * 1024 * 1024;

/// Most replaced operations that a hint names. Beyond this number, the hint leaves out those that were replaced first.
pub const MAX_HINT_OPERATIONS: usize = 1_024;

/// Hints that a core sends to one target at the same time, at first and after failures. A returning node also has
/// clients to serve, so the number grows slowly: by one with each success.
pub const MIN_HINTS_IN_FLIGHT: usize = 4;
/// Most hints that a core sends to one target at the same time.
pub const MAX_HINTS_IN_FLIGHT: usize = 64;

/// Most sets, keys or digests in one message about a partition. The sender of a request names few enough keys that
/// request and response both stay within this limit.
pub const MAX_PAGE_ENTRIES: usize = 65_536;

/// Default interval of anti-entropy: how often a core compares its data with a core of another owner. If both are in
/// sync, a comparison costs some 250 bytes.
pub const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(5);

/// How soon a core compares partitions again that were out of sync. By then, writes that were in flight at the first
/// comparison have arrived.
pub const RECOMPARE_DELAY: Duration = Duration::from_secs(1);

/// A leaf that has differed in every comparison for this long is synced, even if it differed by another XOR each time.
/// That happens when it always has writes in flight, which would otherwise hide a lost write forever.
pub const LEAF_MISMATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Most partitions whose leaves are compared in one request: their digests take 256 KiB.
pub const MAX_PARTITIONS_PER_COMPARISON: usize = 512;

/// Most scans of keys that a core has in flight, and most pages of listings that it coordinates.
/// Beyond this, the core refuses such requests as overloaded. A page holds [`PAGE_BYTES`] of each owner.
pub const MAX_SCANS_IN_FLIGHT: usize = 64;

/// A page of sets ends with the set that brings it to this many bytes: some milliseconds on a slow network.
pub const PAGE_BYTES: usize = 256 * 1024;

/// If an owner has not read its page of a listing after this time, one more owner is asked. The owner may write a
/// flush, which scans wait for.
pub const LIST_HEDGE_DELAY: Duration = Duration::from_millis(250);

/// Keys whose digests two owners exchange at a time: 32 KiB of digests, and at most 4 MiB of keys in memory.
pub const DIGESTS_PER_PAGE: usize = 4_096;

/// Keys that a core reads for one page if the peer wants no sets.
pub const DIGESTS_SERVED_PER_PAGE: usize = 16_384;

/// Sets of one sync that a core merges, sends or deletes at the same time.
pub const MAX_SESSION_KEYS_IN_FLIGHT: usize = 32;

/// Partitions that a core repairs at the same time, and as many that it copies for a layout change; each holds one page
/// in memory. A layout change copies a thousand partitions from several owners each, with one to three round trips. At
/// 50 ms a round trip that takes half a minute, and one by one it would take minutes.
pub const MAX_CONCURRENT_SESSIONS: usize = 8;

/// Partitions that a core cleans up at the same time, each with one or more round trips to every owner. A node that
/// leaves the cluster waits for this cleanup.
pub const MAX_CONCURRENT_CLEANUPS: usize = 4;

/// First backoff after a sync that left a partition out of sync; each further sync doubles the backoff. A peer core
/// that is too busy for a sync gets the same backoff.
pub const MIN_SESSION_BACKOFF: Duration = Duration::from_secs(1);
/// Longest backoff between syncs of a partition. Operators get an alarm when copies differ for a minute, and sloop
/// knows the age of a difference from the last two syncs. So two backoffs must take less than a minute.
pub const MAX_SESSION_BACKOFF: Duration = Duration::from_secs(16);

/// A node checks its Merkle tree of a partition after this many syncs in a row that found nothing to copy, if the trees
/// differed in the same way each time.
pub const MAX_EMPTY_SESSIONS: u32 = 3;

/// Default cost of all background work of a node, in bytes per second. Half of a gigabit link remains for requests.
pub const BACKGROUND_BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// Default time between two scrubs of a node's store. Disks are known to lose some blocks in a year, and each must be
/// found while the other copies are good.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3_600);

/// Default latency objective. While more than one request in a hundred takes longer than three quarters of this time,
/// background work gets slower.
pub const LATENCY_OBJECTIVE: Duration = Duration::from_millis(20);

/// Longest pause that a peer may ask for between two pages.
pub const MAX_PEER_PAUSE: Duration = Duration::from_secs(10);

/// How often a core looks for data of partitions that its node does not own.
pub const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);

/// How long a core sends no hints to a target that did not take one.
pub const HINT_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Default age at which tombstones may be garbage-collected, counted from the delete or the expiry. The age
/// must exceed [`DEDUP_WINDOW`]: otherwise a late retry of a deleted write would create the value again.
pub const TOMBSTONE_GRACE: Duration = Duration::from_secs(3_600);

/// Maximum interval at which a core checks each partition for keys that are due; a quarter of the grace period if that
/// is shorter. Keys that become due within one interval share a round.
pub const MAX_SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of partitions in which a core leads a round or drops expired values at the same time. A round mostly
/// waits: for five round trips and one fsync.
pub const MAX_CONCURRENT_SWEEPS: usize = 32;

/// Maximum number of keys of one partition whose expired values a core drops at the same time.
pub const MAX_VALUE_DROPS_IN_FLIGHT: usize = 32;

/// A tombstone that is dated further in the future than this was written by a wrong clock.
pub const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);

/// While dead keys wait, a core flushes its garbage collection clock four times per grace period, but not more often
/// than this.
pub const MIN_CLOCK_FLUSH_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum number of keys that a core may collect outside the background budget because it has stored as many that
/// will die. It covers the writes between two turns of garbage collection.
pub const MAX_GC_CREDIT: u32 = 65_536;

/// Maximum number of keys in one round of garbage collection. The keys travel in one message, and each owner has to
/// read them within [`PEER_REQUEST_TIMEOUT`].
pub const MAX_ROUND_KEYS: usize = 512;
/// Minimum of that limit, which halves when an owner fails to read the keys, and its increase with each complete round.
pub const ROUND_KEYS_STEP: usize = 8;
/// Bytes of keys at which a round of garbage collection takes no more keys.
pub const MAX_ROUND_BYTES: usize = 256 * 1024;

/// Maximum number of keys that a core loads at the same time for all rounds, since reads of clients wait behind them.
/// While clients have more loads in flight, rounds may have as many, in order to keep up.
pub const MAX_ROUND_LOADS: usize = 256;
/// Number of loads that each round may have in flight regardless of that limit.
pub const MIN_ROUND_LOADS: usize = 8;

/// Timeout of a round of garbage collection. Something that stays in flight for so long may never end.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum delay before the leader of a round asks a member again that still has something in flight.
pub const MAX_DRAIN_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Backoff of a partition after a failed round of garbage collection; each further failure doubles the backoff.
pub const MIN_ROUND_BACKOFF: Duration = Duration::from_secs(1);
/// Longest backoff of a partition after failed rounds of garbage collection.
pub const MAX_ROUND_BACKOFF: Duration = Duration::from_secs(60);

/// How long owners hide retired keys. If their round has failed by then, the keys are shown again.
pub const HIDE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an owner hides what it has dropped. Reads that began before the drop is durable still find it.
pub const PURGED_HIDE_TIME: Duration = DEFAULT_TIMEOUT;

const _: () = assert!(DEDUP_WINDOW.as_secs() < TOMBSTONE_GRACE.as_secs());
const _: () = assert!(MAX_ROUND_KEYS <= MAX_PAGE_ENTRIES);
const _: () = assert!(DEFAULT_REPLICATION_FACTOR <= MAX_REPLICATION_FACTOR);

/// How often a core reports again that it has completed a step of a layout change, until the next step begins.
pub const STEP_REPORT_INTERVAL: Duration = Duration::from_secs(1);
