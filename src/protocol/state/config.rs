//! The configuration and the stored data with which a shard starts.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, CoreId, Key, WallTime};

use crate::causality::ContextKey;
use crate::dedup::ReplacedOperation;
use crate::io::Hint;
use crate::limits;
use crate::ring::View;

/// The order in which a core repairs partitions that are out of sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum RepairOrder {
    /// Few copies first, then old and large differences.
    #[default]
    Urgency,
    /// The oldest difference first. This order exists to be compared with the other one.
    Fifo,
}

/// The configuration and the stored data with which a shard starts.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// The key with which the cluster authenticates contexts.
    pub context_key: ContextKey,
    /// The core that this shard runs on.
    pub core: CoreId,
    /// The actor as which the shard creates versions.
    pub actor: ActorId,
    /// The counter of that actor's last dot; 0 for a fresh actor.
    pub counter: u64,
    /// A fresh actor. The shard continues as this actor if it may have forgotten dots of `actor`. The operation ids
    /// that the shard gives to forwarded writes begin with it.
    pub spare_actor: ActorId,
    /// The cluster as the node knows it at the start.
    pub view: Arc<View>,
    /// The replaced operations that the store remembers, oldest first.
    pub replaced: Vec<ReplacedOperation>,
    /// Maximum number of replaced operations that the shard remembers, at [`OPERATION_BYTES`](crate::OPERATION_BYTES)
    /// each.
    pub dedup_capacity: u32,
    /// The hints that the store holds.
    pub hints: Vec<(Key, Hint)>,
    /// Partitions whose data was lost to damage, and is not copied from the other owners yet.
    pub missing: BTreeSet<Partition>,
    /// A random seed for the hash tables: otherwise clients could choose keys whose hashes collide.
    pub seed: u64,
    /// Most bytes per second that background work on this core may cost.
    pub background_rate: u64,
    /// The interval of anti-entropy: how often this core compares its data with other owners.
    pub anti_entropy_interval: Duration,
    /// The order in which partitions that are out of sync are repaired.
    pub repair_order: RepairOrder,
    /// Whether the shard stores hints for all writes that an owner misses. If not, it stores only hints that count
    /// towards W, and anti-entropy repairs the rest.
    pub hinted_handoff: bool,
    /// Maximum memory of the hints, in bytes.
    pub max_hint_bytes: usize,
    /// Hedges for 100 requests that end well; 0 turns hedging of slow replicas off.
    pub hedge_percent: u8,
    /// The age at which tombstones may be garbage-collected. It must exceed the time for which operations are
    /// remembered.
    pub tombstone_grace: Duration,
    /// The last time of [`Effect::SaveClock`](crate::io::Effect::SaveClock) that the store has.
    pub saved_clock: Option<WallTime>,
}

impl ShardConfig {
    /// A core with the default settings, and nothing stored.
    pub fn new(context_key: ContextKey, core: CoreId, actor: ActorId, view: View) -> ShardConfig {
        ShardConfig {
            context_key,
            core,
            actor,
            counter: 0,
            spare_actor: ActorId(u64::MAX),
            view: Arc::new(view),
            replaced: vec![],
            dedup_capacity: 65_536,
            hints: vec![],
            missing: BTreeSet::new(),
            seed: 1,
            background_rate: limits::BACKGROUND_BYTES_PER_SECOND,
            anti_entropy_interval: limits::ANTI_ENTROPY_INTERVAL,
            repair_order: RepairOrder::Urgency,
            hinted_handoff: true,
            max_hint_bytes: limits::MIN_HINT_BYTES,
            hedge_percent: limits::DEFAULT_HEDGE_PERCENT,
            tombstone_grace: limits::TOMBSTONE_GRACE,
            saved_clock: None,
        }
    }
}
