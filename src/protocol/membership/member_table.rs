//! The member table: what all members know of each node. Two versions of a row merge field by field. The order of
//! merges does not matter.

use core::net::{IpAddr, SocketAddr};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::ring::{LayoutId, ShardMap};
use sloop_wire::types::NodeId;

/// The state of a node in the cluster. A node only moves forward through these states.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MemberState {
    /// The node has joined, and waits for a place in a layout.
    Staged,
    /// The node has a place in a layout.
    Member,
    /// The node has lost its place, and hands over the data that it still holds.
    Leaving,
    /// The node has left or was removed. It never comes back with this data directory.
    Removed,
}

/// What an operator has staged for a node. The next commit carries it out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Intent {
    /// The node stays.
    Stay,
    /// The node hands over its data, and leaves.
    Leave,
    /// The node leaves without handing over its data.
    Remove,
    /// An empty data directory takes over the name of the node.
    Replace,
}

/// How far a member has come in a layout change. A mark is durable before others see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub enum CompletedStep {
    /// The member knows the pending layout.
    #[default]
    None,
    /// The member writes by the pending layout.
    Write,
    /// The member holds all data that it owns in the pending layout.
    Transfer,
    /// The member reads by the pending layout.
    Read,
    /// The change is complete: the member uses only this layout.
    All,
}

/// The newest layout for which a member has made a mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Progress {
    /// Stamp of the layout; all zeros if there is none.
    pub layout_id: LayoutId,
    /// The highest mark that the member has made for this layout.
    pub completed: CompletedStep,
}

impl Progress {
    /// How far the member has come in the change to this layout.
    pub fn completed_for(self, stamp: LayoutId) -> CompletedStep {
        match self.layout_id.number.cmp(&stamp.number) {
            std::cmp::Ordering::Greater => CompletedStep::All,
            std::cmp::Ordering::Equal if self.layout_id == stamp => self.completed,
            _ => CompletedStep::None,
        }
    }

    /// Merges another report about the same member.
    pub fn merge(&mut self, other: Progress) {
        if other.layout_id.is_newer_than(self.layout_id) {
            *self = other;
        } else if other.layout_id == self.layout_id {
            self.completed = self.completed.max(other.completed);
        }
    }
}

/// A setting that any node may change. The change with the highest counter wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LwwRegister<T> {
    /// Counts the changes, from 1. The first value of a node has counter 0.
    pub counter: u64,
    /// The node that made the last change. If two changes have the same counter, the one with the higher setter wins.
    pub writer: NodeId,
    /// The value of the setting.
    pub value: T,
}

impl<T: Ord> LwwRegister<T> {
    /// The first value of a node's setting.
    pub fn new(setter: NodeId, value: T) -> LwwRegister<T> {
        LwwRegister { counter: 0, writer: setter, value }
    }

    /// Changes the value, unless it is the same.
    pub fn set(&mut self, setter: NodeId, value: T) {
        if self.value != value {
            *self = LwwRegister { counter: self.counter + 1, writer: setter, value };
        }
    }

    fn merge(&mut self, other: LwwRegister<T>) {
        if *self < other {
            *self = other;
        }
    }
}

/// The newest start of a node, with its addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootInfo {
    /// How often the data directory was started.
    pub count: u64,
    /// Random bits of the start.
    pub id: u64,
    /// How often the node's address has changed since the start.
    pub address_version: u32,
    /// The address for clients, peers and gossip.
    pub address: SocketAddr,
    /// The address for HTTP.
    pub http: SocketAddr,
    /// How the node distributes partitions over its cores.
    pub shard_map: ShardMap,
}

impl BootInfo {
    fn merge_order(&self) -> impl Ord + use<> {
        (self.count, self.id, self.address_version, self.address, self.http, self.shard_map.count, self.shard_map.salt)
    }
}

/// How far the data directory of a node has advanced, which tells an old image from the directory itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Watermark {
    /// A counter that increases while the node writes, across all of its starts. Others only see durable values.
    pub current: u32,
    /// The value that the newest start found on disk.
    pub recovered: u32,
    /// The [`BootInfo::id`] of the start that had written that value.
    pub recovered_from: u64,
}

/// What all members know of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the types of the other fields have comments")]
pub struct MemberRecord {
    pub node: NodeId,
    pub name: Arc<str>,
    /// Counts the data directories that have had this name, from 0.
    pub generation: u32,
    /// Random id of the node's data directory.
    pub data_dir_id: u128,
    pub state: MemberState,
    pub intent: LwwRegister<Intent>,
    pub progress: Progress,
    /// Whether the node was ever seen to hold data. This never becomes false again.
    pub has_data: bool,
    /// The node's zone: nodes in one zone may fail together.
    pub zone: LwwRegister<Arc<str>>,
    /// The node's share of the partitions, relative to the weights of other nodes; at least 1.
    pub weight: LwwRegister<u32>,
    pub boot: BootInfo,
    pub watermark: Watermark,
    /// Whether the node was found running on an old image of its data directory. It then has to be replaced.
    pub is_rolled_back: bool,
}

impl MemberRecord {
    /// The row of a node that has just joined, with default settings.
    pub fn staged(name: Arc<str>, generation: u32, incarnation: u128, start: BootInfo) -> MemberRecord {
        let node = NodeId::from_name(&name);
        MemberRecord {
            node,
            name,
            generation,
            data_dir_id: incarnation,
            state: MemberState::Staged,
            intent: LwwRegister::new(node, Intent::Stay),
            progress: Progress::default(),
            has_data: false,
            zone: LwwRegister::new(node, Arc::from("")),
            weight: LwwRegister::new(node, 1),
            boot: start,
            watermark: Watermark::default(),
            is_rolled_back: false,
        }
    }

    /// Identifies the data directory of the node. The highest value wins.
    pub fn identity(&self) -> (u32, u128) {
        (self.generation, self.data_dir_id)
    }

    /// Whether the node is no longer a member.
    pub fn is_removed(&self) -> bool {
        self.state == MemberState::Removed
    }

    /// Whether the node is known to have started. Only a node of the first layout has a row before its first start.
    pub fn has_booted(&self) -> bool {
        self.boot.count > 0
    }

    /// Merges another row of the same node.
    pub fn merge(&mut self, other: MemberRecord) {
        if (self.identity(), &self.name) < (other.identity(), &other.name) {
            *self = other;
        } else if self.identity() == other.identity() && self.name == other.name {
            self.state = self.state.max(other.state);
            self.intent.merge(other.intent);
            self.progress.merge(other.progress);
            self.has_data |= other.has_data;
            self.zone.merge(other.zone);
            self.weight.merge(other.weight);
            self.is_rolled_back |= other.is_rolled_back;
            if (self.boot.count, self.boot.id, self.watermark) < (other.boot.count, other.boot.id, other.watermark) {
                self.watermark = other.watermark;
            }
            if self.boot.merge_order() < other.boot.merge_order() {
                self.boot = other.boot;
            }
        }
    }

    /// Encodes the row for the digest of the member table. The watermark is left out: it changes every second, and
    /// gossip packets spread it without an exchange of tables.
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.node.0.to_le_bytes());
        text(out, &self.name);
        out.extend_from_slice(&self.generation.to_le_bytes());
        out.extend_from_slice(&self.data_dir_id.to_le_bytes());
        out.extend_from_slice(&[self.state as u8, self.progress.completed as u8, u8::from(self.has_data)]);
        out.push(u8::from(self.is_rolled_back));
        out.extend_from_slice(&self.progress.layout_id.number.to_le_bytes());
        out.extend_from_slice(&self.progress.layout_id.hash.to_le_bytes());
        out.extend_from_slice(&self.intent.counter.to_le_bytes());
        out.extend_from_slice(&self.intent.writer.0.to_le_bytes());
        out.push(self.intent.value as u8);
        out.extend_from_slice(&self.zone.counter.to_le_bytes());
        out.extend_from_slice(&self.zone.writer.0.to_le_bytes());
        text(out, &self.zone.value);
        out.extend_from_slice(&self.weight.counter.to_le_bytes());
        out.extend_from_slice(&self.weight.writer.0.to_le_bytes());
        out.extend_from_slice(&self.weight.value.to_le_bytes());
        out.extend_from_slice(&self.boot.count.to_le_bytes());
        out.extend_from_slice(&self.boot.id.to_le_bytes());
        address(out, self.boot.address);
        address(out, self.boot.http);
        out.extend_from_slice(&self.boot.shard_map.count.to_le_bytes());
        out.extend_from_slice(&self.boot.shard_map.salt.to_le_bytes());
    }
}

fn text(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(&(text.len() as u64).to_le_bytes());
    out.extend_from_slice(text.as_bytes());
}

fn address(out: &mut Vec<u8>, address: SocketAddr) {
    match address.ip() {
        IpAddr::V4(ip) => out.extend_from_slice(&ip.octets()),
        IpAddr::V6(ip) => out.extend_from_slice(&ip.octets()),
    }
    out.extend_from_slice(&address.port().to_le_bytes());
}

/// All rows by node.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct MemberTable(BTreeMap<NodeId, MemberRecord>);

impl MemberTable {
    /// The row of a node; `None` if the node never joined.
    pub fn get(&self, node: NodeId) -> Option<&MemberRecord> {
        self.0.get(&node)
    }

    /// The row of a node, to be changed. Changes must only move forward, as merges do.
    pub(super) fn get_mut(&mut self, node: NodeId) -> Option<&mut MemberRecord> {
        self.0.get_mut(&node)
    }

    pub(super) fn leave_out_removed(&mut self, node: NodeId) {
        self.0.retain(|other, row| *other != node || !row.is_removed());
    }

    /// All rows by node.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &MemberRecord> {
        self.0.values()
    }

    /// Number of rows.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the table has no row.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Merges the row of one node. A full table accepts no new node.
    pub fn merge_record(&mut self, row: MemberRecord) {
        let is_full = MAX_NODES <= self.0.len();
        match self.0.entry(row.node) {
            Entry::Occupied(mut known) => known.get_mut().merge(row),
            Entry::Vacant(place) if !is_full => {
                place.insert(row);
            }
            Entry::Vacant(_) => {}
        }
    }

    /// Merges another table. Returns whether this table has changed.
    pub fn merge(&mut self, other: &MemberTable) -> bool {
        let before = self.digest();
        other.iter().for_each(|row| self.merge_record(row.clone()));
        self.digest() != before
    }

    /// Digest of all rows; 0 if there are none.
    pub fn digest(&self) -> u64 {
        if self.0.is_empty() {
            return 0;
        }
        let mut bytes = Vec::with_capacity(192 * self.0.len());
        self.iter().for_each(|row| row.encode(&mut bytes));
        seahash::hash(&bytes)
    }
}

impl FromIterator<MemberRecord> for MemberTable {
    fn from_iter<I: IntoIterator<Item = MemberRecord>>(rows: I) -> MemberTable {
        let mut table = MemberTable::default();
        rows.into_iter().for_each(|row| table.merge_record(row));
        table
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn register<T: Clone + std::fmt::Debug>(values: impl Strategy<Value = T>) -> impl Strategy<Value = LwwRegister<T>> {
        (0..3_u64, 0..3_u64, values).prop_map(|(counter, setter, value)| LwwRegister {
            counter,
            writer: NodeId(setter),
            value,
        })
    }

    /// Few different values, so that equal, older and conflicting rows all occur.
    fn row() -> impl Strategy<Value = MemberRecord> {
        let state = prop_oneof![
            Just(MemberState::Staged),
            Just(MemberState::Member),
            Just(MemberState::Leaving),
            Just(MemberState::Removed)
        ];
        let start =
            (0..3_u64, 0..3_u64, 0..2_u32, 1..3_u16, 1..3_u16).prop_map(|(count, stamp, moves, port, cores)| {
                BootInfo {
                    count,
                    id: stamp,
                    address_version: moves,
                    address: ([127, 0, 0, 1], port).into(),
                    http: ([127, 0, 0, 1], port + 1).into(),
                    shard_map: ShardMap { count: cores, salt: stamp },
                }
            });
        let intent = prop_oneof![Just(Intent::Stay), Just(Intent::Leave), Just(Intent::Remove), Just(Intent::Replace)];
        let marks = [
            CompletedStep::None,
            CompletedStep::Write,
            CompletedStep::Transfer,
            CompletedStep::Read,
            CompletedStep::All,
        ];
        let progress = (0..3_u64, 0..2_u64, prop::sample::select(marks.to_vec()))
            .prop_map(|(number, hash, mark)| Progress { layout_id: LayoutId { number, hash }, completed: mark });
        let zone = register("[ab]".prop_map(Arc::from));
        let staged = (state, register(intent), progress, any::<(bool, bool)>());
        (0..3_u64, "[ab]", 0..2_u32, 0..2_u128, staged, zone, register(1..4_u32), start).prop_map(
            |(node, name, generation, incarnation, (state, intent, progress, flags), zone, weight, start)| {
                MemberRecord {
                    node: NodeId(node),
                    name: name.into(),
                    generation,
                    data_dir_id: incarnation,
                    state,
                    intent,
                    progress,
                    has_data: flags.0,
                    is_rolled_back: flags.1,
                    watermark: Watermark { current: start.address_version, ..Watermark::default() },
                    zone,
                    weight,
                    boot: start,
                }
            },
        )
    }

    fn rows() -> impl Strategy<Value = MemberTable> {
        prop::collection::vec(row(), 0..5).prop_map(MemberTable::from_iter)
    }

    fn joined(mut one: MemberTable, other: &MemberTable) -> MemberTable {
        one.merge(other);
        one
    }

    proptest! {
        #[test]
        fn tables_merge_to_the_same_result_in_any_order(a in rows(), b in rows(), c in rows()) {
            prop_assert_eq!(joined(a.clone(), &b), joined(b.clone(), &a));
            prop_assert_eq!(joined(joined(a.clone(), &b), &c), joined(a.clone(), &joined(b.clone(), &c)));
            prop_assert_eq!(joined(a.clone(), &a), a.clone());
            let both = joined(a.clone(), &b);
            prop_assert_eq!(joined(both.clone(), &a), both);
        }

        #[test]
        fn different_tables_have_different_digests(a in rows(), b in rows()) {
            prop_assert_eq!(a == b, a.digest() == b.digest());
        }
    }
}
