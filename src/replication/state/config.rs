//! The settings and the recovered state with which a shard starts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::Interpreter;
use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, CoreId, Key, WallTime};

use crate::causality::dedup::ReplacedOperation;
use crate::causality::{AcceptorRecord, ContextKey};
use crate::io::Hint;
use crate::limits;
use crate::ring::View;

/// The order in which a shard repairs partitions that are out of sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum RepairOrder {
    /// Partitions with few up-to-date replicas first, then old and large differences.
    #[default]
    Urgency,
    /// The oldest difference first. A baseline for comparison.
    Fifo,
}

/// The settings and the recovered state with which a shard starts.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The cluster's key for authenticating contexts.
    pub context_key: ContextKey,
    /// The core that this shard runs on.
    pub core: CoreId,
    /// The actor id under which the shard creates versions.
    pub actor: ActorId,
    /// The counter of that actor's last dot; 0 for a fresh actor.
    pub counter: u64,
    /// An unused actor id, to which the shard switches if it may have lost dots of `actor`. It is also the prefix of
    /// the operation ids that the shard assigns to forwarded writes.
    pub spare_actor: ActorId,
    /// The node's view of the cluster at startup.
    pub view: Arc<View>,
    /// The stored entries of the deduplication table, oldest first.
    pub dedup_entries: Vec<ReplacedOperation>,
    /// Maximum number of entries in the deduplication table, at [`OPERATION_BYTES`](crate::OPERATION_BYTES) each.
    pub dedup_capacity: u32,
    /// The stored hints.
    pub hints: Vec<(Key, Hint)>,
    /// The stored acceptor records. Only partitions in which linearizable keys were used have one.
    pub acceptors: BTreeMap<Partition, AcceptorRecord>,
    /// Whether the node boots from its data directory for the first time. If not, it may be an old image, and the shard
    /// recovers its Paxos votes from the other replicas.
    pub is_first_boot: bool,
    /// Partitions that were lost to corruption and have not been restored from the other replicas yet.
    pub missing: BTreeSet<Partition>,
    /// A random seed for the hash tables, which prevents hash flooding.
    pub seed: u64,
    /// Maximum rate of background work on this shard, in bytes per second.
    pub background_rate: u64,
    /// How often this shard compares its data with the other replicas.
    pub anti_entropy_interval: Duration,
    /// The order in which partitions that are out of sync are repaired.
    pub repair_order: RepairOrder,
    /// Whether the shard stores hints for all writes that a replica misses. If false, it stores only hints that count
    /// towards W, and anti-entropy repairs the rest.
    pub hinted_handoff: bool,
    /// Memory limit for hints, in bytes.
    pub max_hint_bytes: usize,
    /// Memory limit for the requests that are waiting for admission or for a lock, in bytes.
    pub max_queued_bytes: usize,
    /// Maximum percentage of successful requests that may be hedged because a replica is slow; 0 disables such hedges.
    pub hedge_percent: u8,
    /// Whether requests avoid late replicas and hedge around them. False is a baseline for comparison.
    pub avoids_slow_nodes: bool,
    /// The age at which tombstones may be garbage-collected, like `gc_grace_seconds` in Cassandra. It must exceed the
    /// deduplication window.
    pub tombstone_grace: Duration,
    /// The number of floors from which a key is swept.
    pub min_swept_floors: usize,
    /// The number of unchanged bytes from which a register is spliced.
    pub min_spliced_bytes: usize,
    /// The time from the last [`Effect::SaveClock`](crate::io::Effect::SaveClock) that reached the disk.
    pub saved_clock: Option<WallTime>,
    /// Runs the programs that this shard proposes. Without one, they are rejected.
    pub interpreter: Option<&'static dyn Interpreter>,
}

impl ShardConfig {
    /// Creates a configuration with default settings and an empty store.
    pub fn new(context_key: ContextKey, core: CoreId, actor: ActorId, view: View) -> ShardConfig {
        ShardConfig {
            context_key,
            core,
            actor,
            counter: 0,
            spare_actor: ActorId(u64::MAX),
            view: Arc::new(view),
            dedup_entries: vec![],
            dedup_capacity: 65_536,
            hints: vec![],
            acceptors: BTreeMap::new(),
            is_first_boot: true,
            missing: BTreeSet::new(),
            seed: 1,
            background_rate: limits::BACKGROUND_BYTES_PER_SECOND,
            anti_entropy_interval: limits::ANTI_ENTROPY_INTERVAL,
            repair_order: RepairOrder::Urgency,
            hinted_handoff: true,
            max_hint_bytes: limits::DEFAULT_HINT_BYTES,
            max_queued_bytes: limits::MAX_PENDING_WRITE_BYTES,
            hedge_percent: limits::DEFAULT_HEDGE_PERCENT,
            avoids_slow_nodes: true,
            tombstone_grace: limits::TOMBSTONE_GRACE,
            min_swept_floors: limits::MIN_SWEPT_FLOORS,
            min_spliced_bytes: limits::MIN_SPLICED_BYTES,
            saved_clock: None,
            interpreter: None,
        }
    }
}

impl ShardConfig {
    /// Returns a number that is random for each start. So is the spare actor, but that may itself create dots later.
    pub(crate) fn random_id(&self) -> u64 {
        seahash::hash([self.spare_actor.0, self.seed].map(u64::to_le_bytes).as_flattened())
    }
}
