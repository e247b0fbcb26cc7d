//! The member table, a state-based CRDT with one record per node. Records merge field by field, and merging is
//! commutative, associative and idempotent.

use core::net::{IpAddr, SocketAddr};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::BufMut;
use sloop_wire::codec::{put_u64s, put_variant};
use sloop_wire::limits::MAX_NODES;
use sloop_wire::ring::{LayoutId, ShardMap};
use sloop_wire::types::NodeId;

use crate::ids::ClusterVersion;
use crate::ring::{Abandonment, ChangeStep, Layout, LayoutNode, ReplicationConfig};

/// The state of a node in the cluster. A node only moves forward through these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// The node has joined, and is waiting to be added to a layout.
    Staged,
    /// The node is in the current layout.
    Member,
    /// The node has been dropped from the layout, and is handing off the data that it still stores.
    Leaving,
    /// The node has left or was removed. It never comes back with this data directory.
    Removed,
}

/// The change that an operator has staged for a node, which the next commit applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Intent {
    /// The node stays.
    Stay,
    /// The node hands off its data, and leaves.
    Leave,
    /// The node is removed without a handoff.
    Remove,
    /// An empty data directory takes over the name of the node.
    Replace,
    /// The node was committed during another change, and gets its partitions as soon as that one has ended.
    JoinCommitted,
    /// The join of the node was cancelled, so only an operator may commit it again.
    JoinCancelled,
}

/// The last step of a layout change that a member has completed. It is durable before other members see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum CompletedStep {
    /// The member has not completed any step yet.
    #[default]
    None,
    /// The member writes to the replicas of the pending layout.
    Write,
    /// The member has all data of its partitions in the pending layout.
    Transfer,
    /// The member's barriers cover the pending layout too. It needs cluster version 6, and so does the next step.
    Confirm,
    /// The member has what barriers had gathered on the sources of its transfers.
    Resync,
    /// The member knows that all transfers are complete, and no longer votes to cancel the change.
    Ready,
    /// The member reads from the replicas of the pending layout.
    Read,
    /// The member has the writes that the other participants held of its partitions that have moved.
    Gather,
    /// The change is complete: the member uses only this layout.
    Switched,
    /// The member stores nothing of the partitions that it does not [hold](crate::ring::Layout::holders) in this
    /// layout, and rejects writes to them. The sessions of `streaming/cleanup.rs` and hinted handoff get it there. The
    /// next change does not wait for this step.
    Cleanup,
}

impl From<ChangeStep> for CompletedStep {
    fn from(step: ChangeStep) -> CompletedStep {
        match step {
            ChangeStep::Write => CompletedStep::Write,
            ChangeStep::Transfer => CompletedStep::Transfer,
            ChangeStep::Confirm => CompletedStep::Confirm,
            ChangeStep::Resync => CompletedStep::Resync,
            ChangeStep::Read => CompletedStep::Read,
            ChangeStep::Gather => CompletedStep::Gather,
        }
    }
}

impl CompletedStep {
    /// All steps, indexed by their number in the digest of the member table. All releases must agree on these numbers.
    const BY_NUMBER: [CompletedStep; 10] = {
        use CompletedStep::{Cleanup, Confirm, Gather, None, Read, Ready, Resync, Switched, Transfer, Write};
        [None, Write, Transfer, Ready, Read, Gather, Switched, Cleanup, Confirm, Resync]
    };
}

/// A member's progress in the change to the newest layout that it has persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Progress {
    /// The id of the layout, or all zeros if there is none.
    pub layout_id: LayoutId,
    /// The last step that the member has completed for this layout.
    pub completed: CompletedStep,
    /// If the member has voted to cancel the change, the number of voters that it knew of at its latest vote.
    pub cancel_vote: Option<u16>,
}

impl Progress {
    /// Returns the last step that the member has completed in the change to layout `id`.
    pub fn completed_for(self, id: LayoutId) -> CompletedStep {
        match self.layout_id.number.cmp(&id.number) {
            std::cmp::Ordering::Greater => CompletedStep::Switched,
            std::cmp::Ordering::Equal if self.layout_id == id => self.completed,
            _ => CompletedStep::None,
        }
    }

    /// Merges another report about the same member.
    pub fn merge(&mut self, other: Progress) {
        if other.layout_id.is_newer_than(self.layout_id) {
            *self = other;
        } else if other.layout_id == self.layout_id {
            self.completed = self.completed.max(other.completed);
            self.cancel_vote = self.cancel_vote.into_iter().chain(other.cancel_vote).min();
        }
    }
}

/// A last-writer-wins register with a logical clock, for a setting that any node may change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LwwRegister<T> {
    /// The number of changes so far.
    pub counter: u64,
    /// The node that made the last change. It breaks ties between equal counters.
    pub writer: NodeId,
    /// The value of the setting.
    pub value: T,
}

impl<T: Ord> LwwRegister<T> {
    /// Creates a register with its initial value.
    pub fn new(writer: NodeId, value: T) -> LwwRegister<T> {
        LwwRegister { counter: 0, writer, value }
    }

    /// Changes the value, unless it is the same.
    pub fn set(&mut self, writer: NodeId, value: T) {
        if self.value != value {
            *self = LwwRegister { counter: self.counter + 1, writer, value };
        }
    }

    fn merge(&mut self, other: LwwRegister<T>) {
        if other > *self {
            *self = other;
        }
    }
}

/// The latest boot of a node, with the addresses that it advertises.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootInfo {
    /// Number of times that the node has booted from its data directory.
    pub count: u64,
    /// Random id of the boot, which distinguishes two copies of a data directory.
    pub id: u64,
    /// Number of times that the node's address has changed since the boot.
    pub address_version: u32,
    /// The address for clients, peers and gossip.
    pub address: SocketAddr,
    /// The address for HTTP.
    pub http: SocketAddr,
    /// How the node distributes partitions over its cores.
    pub shard_map: ShardMap,
    /// The newest cluster version that the running binary supports.
    pub max_version: ClusterVersion,
}

impl BootInfo {
    fn merge_order(&self) -> impl Ord + use<> {
        let BootInfo { count, id, address_version, address, http, shard_map, max_version } = *self;
        (count, id, address_version, address, http, shard_map.count, shard_map.salt, max_version)
    }
}

/// Measures how far a node's data directory has advanced, so that a rollback to an old image can be detected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Watermark {
    /// A counter that increases while the node writes, and continues across boots. Other members only see durable
    /// values.
    pub current: u32,
    /// The value that the latest boot found on disk.
    pub recovered: u32,
    /// The low bits of the ids of the boots before the latest one, newest first, or 0 where unknown.
    pub ancestors: [u16; 16],
}

impl Watermark {
    /// The current value of a data directory that has run after a rollback. No boot can continue from it.
    pub(super) const ROLLED_BACK: u32 = u32::MAX;

    /// Returns the watermark with which `boot` starts, if this is the one that `previous` has left on disk.
    pub(super) fn after_restart(self, previous: &BootInfo, boot: &BootInfo) -> Watermark {
        // A boot that ends early leaves no record.
        let unrecorded = (previous.count + 1..boot.count).map(|_| 0);
        let mut ids = unrecorded.chain([previous.id as u16]).chain(self.ancestors);
        let ancestors = std::array::from_fn(|_| ids.next().unwrap_or(0));
        Watermark { current: self.current, recovered: self.current, ancestors }
    }
}

/// The replicated metadata of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are documented by their types")]
pub struct MemberRecord {
    pub node: NodeId,
    pub name: Arc<str>,
    /// Number of data directories that had this name before the current one.
    pub generation: u32,
    /// Random id of the node's data directory.
    pub data_dir_id: u128,
    pub state: MemberState,
    pub intent: LwwRegister<Intent>,
    pub progress: Progress,
    /// Whether the node has ever stored data. Once set, it is never cleared.
    pub has_data: bool,
    /// The cluster version that a binary must support to open the node's data directory. It only increases, and is
    /// durable before other members see it.
    pub min_version: ClusterVersion,
    /// The node's failure domain, such as a rack or an availability zone.
    pub zone: LwwRegister<Arc<str>>,
    /// The node's share of the partitions, relative to the weights of other nodes; at least 1.
    pub weight: LwwRegister<u32>,
    pub boot: BootInfo,
    pub watermark: Watermark,
}

impl MemberRecord {
    /// Creates the record of a node that has just joined, with default settings.
    pub fn staged(name: Arc<str>, generation: u32, data_dir_id: u128, boot: BootInfo) -> MemberRecord {
        let node = NodeId::from_name(&name);
        MemberRecord {
            node,
            name,
            generation,
            data_dir_id,
            state: MemberState::Staged,
            intent: LwwRegister::new(node, Intent::Stay),
            progress: Progress::default(),
            has_data: false,
            min_version: ClusterVersion::PREVIOUS,
            zone: LwwRegister::new(node, Arc::from("")),
            weight: LwwRegister::new(node, 1),
            boot,
            watermark: Watermark::default(),
        }
    }

    /// Identifies the node's data directory. In a merge, the record with the higher identity replaces the other.
    pub fn identity(&self) -> (u32, u128) {
        (self.generation, self.data_dir_id)
    }

    /// Whether the node is no longer a member.
    pub fn is_removed(&self) -> bool {
        self.state == MemberState::Removed
    }

    /// Whether the node has run after a rollback, so that no copy of its data directory has all that it acknowledged.
    /// It stays down until it is replaced or removed.
    pub fn is_rolled_back(&self) -> bool {
        self.watermark.current == Watermark::ROLLED_BACK
    }

    pub(super) fn mark_rolled_back(&mut self) {
        self.watermark.current = Watermark::ROLLED_BACK;
    }

    /// Whether an operator has committed the node's removal, or has committed its join during another change.
    pub(super) fn is_committed(&self) -> bool {
        matches!(
            (self.state, self.intent.value),
            (MemberState::Removed, Intent::Remove) | (MemberState::Staged, Intent::JoinCommitted)
        )
    }

    /// Whether the node is known to have booted. Only nodes in the first layout have a record before their first boot.
    pub fn has_booted(&self) -> bool {
        self.boot.count > 0
    }

    /// Returns the entry that the node would have in a layout, with its staged weight and zone.
    pub(super) fn to_layout_node(&self) -> LayoutNode {
        let zone = Arc::clone(&self.zone.value);
        LayoutNode { id: self.node, data_dir_id: self.data_dir_id, zone, weight: self.weight.value }
    }

    /// Merges another record of the same node.
    pub fn merge(&mut self, other: MemberRecord) {
        if (self.identity(), &self.name) < (other.identity(), &other.name) {
            *self = other;
        } else if self.identity() == other.identity() && self.name == other.name {
            let is_rolled_back = self.is_rolled_back() || other.is_rolled_back();
            self.state = self.state.max(other.state);
            self.intent.merge(other.intent);
            self.progress.merge(other.progress);
            self.has_data |= other.has_data;
            self.min_version = self.min_version.max(other.min_version);
            self.zone.merge(other.zone);
            self.weight.merge(other.weight);
            if (self.boot.count, self.boot.id, self.watermark) < (other.boot.count, other.boot.id, other.watermark) {
                self.watermark = other.watermark;
            }
            if self.boot.merge_order() < other.boot.merge_order() {
                self.boot = other.boot;
            }
            if is_rolled_back {
                self.mark_rolled_back();
            }
        }
    }

    /// Encodes the record for the digest of the member table. The watermark is left out unless it marks a rollback: it
    /// changes every second, and gossip packets spread it without a push-pull exchange.
    fn encode(&self, out: &mut Vec<u8>) {
        let MemberRecord { intent, progress, zone, weight, boot, .. } = self;
        out.put_u64_le(self.node.0);
        put_str(out, &self.name);
        out.put_u32_le(self.generation);
        out.put_u128_le(self.data_dir_id);
        out.put_u8(self.state as u8);
        put_variant(out, &CompletedStep::BY_NUMBER, progress.completed);
        out.put_u8(self.has_data.into());
        put_u64s(out, &[progress.layout_id.number, progress.layout_id.hash, intent.counter, intent.writer.0]);
        out.put_u8(intent.value as u8);
        out.put_u16_le(progress.cancel_vote.unwrap_or(u16::MAX));
        put_u64s(out, &[zone.counter, zone.writer.0]);
        put_str(out, &zone.value);
        put_u64s(out, &[weight.counter, weight.writer.0]);
        out.put_u32_le(weight.value);
        put_u64s(out, &[boot.count, boot.id]);
        for address in [boot.address, boot.http] {
            match address.ip() {
                IpAddr::V4(ip) => out.put_slice(&ip.octets()),
                IpAddr::V6(ip) => out.put_slice(&ip.octets()),
            }
            out.put_u16_le(address.port());
        }
        out.put_u16_le(boot.shard_map.count);
        out.put_u64_le(boot.shard_map.salt);
        out.put_u16_le(self.min_version.0);
        out.put_u16_le(boot.max_version.0);
        if self.is_rolled_back() {
            out.put_u32_le(self.watermark.current);
        }
    }
}

fn put_str(out: &mut Vec<u8>, text: &str) {
    out.put_u64_le(text.len() as u64);
    out.put_slice(text.as_bytes());
}

/// The records of all nodes that have ever joined, up to [`MAX_NODES`], and the staged settings of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberTable {
    records: BTreeMap<NodeId, MemberRecord>,
    /// The N, R and W that an operator has last asked for. They are staged while the newest layout has others.
    pub(crate) replication: LwwRegister<Option<ReplicationConfig>>,
    /// See [`View::outgrown`](crate::ring::View::outgrown).
    pub(crate) outgrown: BTreeMap<u8, u64>,
    /// The last gather step that each node has abandoned.
    pub(crate) abandonments: BTreeMap<NodeId, Abandonment>,
    /// The version whose formats the members may write. It only increases.
    pub(crate) version: ClusterVersion,
}

impl Default for MemberTable {
    fn default() -> MemberTable {
        MemberTable {
            records: BTreeMap::new(),
            replication: LwwRegister::new(NodeId(0), None),
            outgrown: BTreeMap::new(),
            abandonments: BTreeMap::new(),
            version: ClusterVersion::PREVIOUS,
        }
    }
}

impl MemberTable {
    /// Returns the cluster version, whose formats the members may write.
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    /// Returns the record of a node, or `None` if it never joined.
    pub fn get(&self, node: NodeId) -> Option<&MemberRecord> {
        self.records.get(&node)
    }

    /// Returns the salt for a new node, or `None` if there are no members. All members have the same one, except for
    /// those that version 0.1.0 has created. The most common salt wins, and among equals the lowest, so that nodes
    /// agree even if they join at the same time.
    pub(super) fn cluster_salt(&self) -> Option<u64> {
        let mut counts = BTreeMap::<u64, usize>::new();
        for record in self.iter().filter(|record| !record.is_removed()) {
            *counts.entry(record.boot.shard_map.salt).or_default() += 1;
        }
        counts.into_iter().min_by_key(|(_, count)| Reverse(*count)).map(|(salt, _)| salt)
    }

    /// Computes the layout of `nodes` that follows `previous`, with even loads on the cores of each member.
    pub(super) fn next_layout(
        &self,
        previous: &Layout,
        nodes: Vec<LayoutNode>,
        replication: ReplicationConfig,
    ) -> Layout {
        let shard_map = |node| self.get(node).map_or(ShardMap { count: 1, salt: 0 }, |record| record.boot.shard_map);
        previous.next(nodes, replication).balance_cores(previous, shard_map)
    }

    /// Returns a record for modification. A change only propagates if it wins the merge against the old record.
    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut MemberRecord> {
        self.records.get_mut(&node)
    }

    pub(super) fn omit_if_removed(&mut self, node: NodeId) {
        self.records.retain(|other, record| *other != node || !record.is_removed());
    }

    /// Iterates over the records in the order of node ids.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &MemberRecord> {
        self.records.values()
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether the table has no records.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Merges the record of one node. A full table ignores new nodes.
    pub fn merge_record(&mut self, record: MemberRecord) {
        let is_full = self.records.len() >= MAX_NODES;
        match self.records.entry(record.node) {
            Entry::Occupied(mut entry) => entry.get_mut().merge(record),
            Entry::Vacant(entry) if !is_full => {
                entry.insert(record);
            }
            Entry::Vacant(_) => {}
        }
    }

    /// Merges another table into this one.
    pub fn merge(&mut self, other: &MemberTable) {
        for record in other.iter() {
            self.merge_record(record.clone());
        }
        self.replication.merge(other.replication.clone());
        for (&replicas, &layout) in &other.outgrown {
            self.record_outgrown(replicas, layout);
        }
        for (&node, &abandonment) in &other.abandonments {
            self.record_abandonment(node, abandonment);
        }
        self.version = self.version.max(other.version);
    }

    pub(super) fn record_abandonment(&mut self, node: NodeId, abandonment: Abandonment) {
        if self.records.contains_key(&node) {
            let last = self.abandonments.entry(node).or_insert(abandonment);
            *last = abandonment.max(*last);
        }
    }

    pub(super) fn record_outgrown(&mut self, replicas: u8, layout: u64) {
        let last = self.outgrown.entry(replicas).or_default();
        *last = layout.max(*last);
    }

    /// Returns a hash of the table, or 0 if it has no records.
    pub fn digest(&self) -> u64 {
        if self.records.is_empty() {
            return 0;
        }
        let mut bytes = Vec::with_capacity(192 * self.records.len());
        for record in self.iter() {
            record.encode(&mut bytes);
        }
        let LwwRegister { counter, writer, value } = self.replication;
        put_u64s(&mut bytes, &[counter, writer.0]);
        bytes.extend(value.map_or([0; 3], |ReplicationConfig { n, r, w }| [n, r, w]));
        bytes.put_u16_le(self.version.0);
        for (&replicas, &layout) in &self.outgrown {
            put_u64s(&mut bytes, &[replicas.into(), layout]);
        }
        for (node, abandonment) in &self.abandonments {
            put_u64s(&mut bytes, &[node.0, abandonment.layout, abandonment.is_made_up.into()]);
        }
        seahash::hash(&bytes)
    }
}

impl FromIterator<MemberRecord> for MemberTable {
    fn from_iter<I: IntoIterator<Item = MemberRecord>>(records: I) -> MemberTable {
        let mut table = MemberTable::default();
        for record in records {
            table.merge_record(record);
        }
        table
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn register<T: Clone + std::fmt::Debug>(values: impl Strategy<Value = T>) -> impl Strategy<Value = LwwRegister<T>> {
        let fields = (0..3_u64, (0..3_u64).prop_map(NodeId), values);
        fields.prop_map(|(counter, writer, value)| LwwRegister { counter, writer, value })
    }

    /// Generates records from few distinct values, so that equal, older and conflicting ones all occur.
    fn record() -> impl Strategy<Value = MemberRecord> {
        let state = prop::sample::select(&[
            MemberState::Staged,
            MemberState::Member,
            MemberState::Leaving,
            MemberState::Removed,
        ]);
        let boot =
            (0..3_u64, 0..3_u64, 0..2_u32, 1..3_u16, 1..3_u16).prop_map(|(count, id, address_version, port, cores)| {
                BootInfo {
                    count,
                    id,
                    address_version,
                    address: ([127, 0, 0, 1], port).into(),
                    http: ([127, 0, 0, 1], port + 1).into(),
                    shard_map: ShardMap { count: cores, salt: id },
                    max_version: ClusterVersion(port),
                }
            });
        let intent = prop::sample::select(&[Intent::Stay, Intent::Leave, Intent::Remove, Intent::Replace]);
        let step = prop::sample::select(&[
            CompletedStep::None,
            CompletedStep::Write,
            CompletedStep::Transfer,
            CompletedStep::Read,
            CompletedStep::Gather,
            CompletedStep::Switched,
            CompletedStep::Cleanup,
        ]);
        let progress = (0..3_u64, 0..2_u64, step, prop::option::of(1..3_u16)).prop_map(
            |(number, hash, completed, cancel_vote)| Progress {
                layout_id: LayoutId { number, hash },
                completed,
                cancel_vote,
            },
        );
        let zone = register("[ab]".prop_map(Arc::from));
        let staged = (state, register(intent), progress, any::<bool>());
        (0..3_u64, "[ab]", 0..2_u32, 0..2_u128, staged, zone, register(1..4_u32), boot).prop_map(
            |(node, name, generation, data_dir_id, (state, intent, progress, has_data), zone, weight, boot)| {
                MemberRecord {
                    node: NodeId(node),
                    name: name.into(),
                    generation,
                    data_dir_id,
                    state,
                    intent,
                    progress,
                    has_data,
                    min_version: ClusterVersion(boot.shard_map.count),
                    watermark: Watermark {
                        current: [0, 1, Watermark::ROLLED_BACK][(boot.address_version + generation) as usize],
                        ..Watermark::default()
                    },
                    zone,
                    weight,
                    boot,
                }
            },
        )
    }

    fn tables() -> impl Strategy<Value = MemberTable> {
        let replication = register(prop::option::of((1..4_u8).prop_map(ReplicationConfig::majority)));
        let abandonment = (0..3_u64, 0..2_u64, any::<bool>());
        let records = prop::collection::vec(record(), 1..5);
        let tables = (records, replication, (1..3_u16).prop_map(ClusterVersion), abandonment).prop_map(
            |(records, replication, version, (node, layout, is_made_up))| {
                let mut table = MemberTable { replication, version, ..MemberTable::from_iter(records) };
                table.record_abandonment(NodeId(node), Abandonment { layout, is_made_up });
                table
            },
        );
        prop_oneof![1 => Just(MemberTable::default()), 4 => tables]
    }

    fn merged(mut one: MemberTable, other: &MemberTable) -> MemberTable {
        one.merge(other);
        one
    }

    proptest! {
        #[test]
        fn merge_is_commutative_associative_and_idempotent(a in tables(), b in tables(), c in tables()) {
            prop_assert_eq!(merged(a.clone(), &b), merged(b.clone(), &a));
            prop_assert_eq!(merged(merged(a.clone(), &b), &c), merged(a.clone(), &merged(b.clone(), &c)));
            prop_assert_eq!(merged(a.clone(), &a), a.clone());
            let both = merged(a.clone(), &b);
            prop_assert_eq!(merged(both.clone(), &a), both);
        }

        #[test]
        fn different_tables_have_different_digests(a in tables(), b in tables()) {
            prop_assert_eq!(a == b, a.digest() == b.digest());
        }
    }
}
