//! The view: what a core knows of its cluster. It shows who owns what, and who responds. Liveness routes requests, and
//! never moves data.

use core::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use sloop_wire::message::{RingMap, RingNode};
use sloop_wire::ring::{LayoutId, Partition, ShardMap};
use sloop_wire::types::{ActorId, NodeId};

use super::{Layout, LayoutChange, LayoutNode, ReplicationConfig};

/// Whether a member responds, as far as this node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    /// The member responds.
    Up,
    /// The member did not respond to a probe. It has some time left to prove that it is up.
    Suspect,
    /// The member was silent for too long, has left, or was removed.
    Down,
}

/// One member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are named for what they hold")]
pub struct Member {
    pub node: NodeId,
    pub name: Arc<str>,
    /// Id of the node's data directory. If a layout names another data directory, the node has lost the data that it
    /// held for that layout.
    pub data_dir_id: u128,
    /// Whether the cluster has removed the node, or is about to. Nobody copies data from it, or waits for it.
    pub is_removed: bool,
    /// The address for clients, peers and gossip.
    pub address: SocketAddr,
    pub http: SocketAddr,
    pub cores: ShardMap,
    pub liveness: Liveness,
}

/// The cluster as one node sees it at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the types of the other fields have comments")]
pub struct View {
    pub me: NodeId,
    /// Counts the views of this node, from 1. At 0, the node does not know its cluster yet.
    pub epoch: u64,
    /// The layout that reads use. Its owners coordinate requests.
    pub layout: Arc<Layout>,
    pub change: Option<Arc<LayoutChange>>,
    /// All members by id, this node included. Some may not be in the layout yet.
    pub members: Vec<Member>,
    pub clock: ClusterClock,
}

/// The time of the cluster: the median of its members' clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterClock {
    /// The time of the cluster when this node's monotonic clock showed 0, in milliseconds since 1970. `None` if the
    /// node does not know the time of the cluster yet: then it goes by its own wall clock.
    pub offset_ms: Option<i64>,
    /// Whether the clocks of most members are known. Otherwise this node may go by its own clock, which can be wrong.
    pub is_reliable: bool,
}

impl View {
    /// A node alone, which owns everything, and which no other node reaches. A node uses this view until it knows its
    /// cluster.
    pub fn standalone(name: &str, cores: ShardMap, partitions: u16) -> View {
        let node = NodeId::from_name(name);
        let row = LayoutNode { id: node, data_dir_id: 0, zone: "".into(), weight: 1 };
        let layout = Arc::new(Layout::bootstrap(partitions, ReplicationConfig::default(), row));
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let me = Member {
            node,
            name: name.into(),
            data_dir_id: 0,
            is_removed: false,
            address: nowhere,
            http: nowhere,
            cores,
            liveness: Liveness::Up,
        };
        View { me: node, epoch: 0, layout, change: None, members: vec![me], clock: ClusterClock::default() }
    }

    /// The stamp of the newest layout that this node uses. Requests to peers carry it.
    pub fn newest_layout_id(&self) -> LayoutId {
        self.change.as_ref().map_or(self.layout.id(), |change| change.pending.id())
    }

    /// The layouts in which a write needs W owners: the layout of the reads first, and the other one during a layout
    /// change.
    pub fn write_layouts(&self) -> impl Iterator<Item = &Arc<Layout>> {
        // Every write calls this several times, and a chain of iterators takes many more instructions.
        let (mut layouts, mut count) = ([&self.layout; 3], 1);
        if let Some(change) = &self.change {
            for layout in [&change.current, &change.pending] {
                layouts[count] = layout;
                count += usize::from(layout.id() != self.layout.id());
            }
        }
        (0..count).map(move |at| layouts[at])
    }

    /// Whether the node owns the partition in a layout that writes use.
    pub fn is_write_replica(&self, node: NodeId, partition: Partition) -> bool {
        self.write_layouts().any(|layout| layout.is_replica(node, partition))
    }

    /// Whether reads already use the newest layout.
    pub fn reads_use_newest(&self) -> bool {
        self.layout.id() == self.newest_layout_id()
    }

    /// Whether a node with this layout is behind this one. Its layout has a lower number, or has lost against another
    /// of the same number. Once reads use a layout, no other layout of the same number can win, whatever its hash.
    pub fn is_outdated(&self, stamp: LayoutId) -> bool {
        let mine = self.newest_layout_id();
        mine.is_newer_than(stamp) || (self.reads_use_newest() && mine.number == stamp.number && mine != stamp)
    }

    /// Whether peers may read this node's copies of a partition. The first layout in which this node owns the partition
    /// decides: the node must still have its data for that layout. The reader may be a step ahead in a layout change.
    pub fn serves_reads(&self, partition: Partition) -> bool {
        let mut owning = self.write_layouts().filter(|layout| layout.is_replica(self.me, partition));
        owning.next().is_some_and(|layout| self.has_data(layout, self.me))
    }

    /// Whether an owner in a layout still has its data: the layout names the same data directory.
    pub fn has_data(&self, layout: &Layout, node: NodeId) -> bool {
        let Some(row) = layout.node(node) else { return false };
        // The layout that a node uses before it knows its cluster names no data directory.
        self.epoch == 0 || self.member(node).is_some_and(|member| member.data_dir_id == row.data_dir_id)
    }

    /// A member by its id.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let at = self.members.binary_search_by_key(&node, |member| member.node).ok()?;
        Some(&self.members[at])
    }

    /// The name of the node that an actor belongs to. If the node has left, or if two members match, this is the actor
    /// in hexadecimal digits. Every node gives the same name.
    pub fn actor_name(&self, actor: ActorId) -> String {
        let mut nodes = self.members.iter().filter(|member| actor.belongs_to(member.node));
        match (nodes.next(), nodes.next()) {
            (Some(member), None) => member.name.to_string(),
            _ => actor.to_string(),
        }
    }

    /// The name of a node, or its id if it is no member.
    pub fn node_name(&self, node: NodeId) -> String {
        self.member(node).map_or_else(|| node.to_string(), |member| member.name.to_string())
    }

    /// The map of the ring for a client. It leaves out the owners if the client already knows them: `known` is the
    /// stamp of the client's layout.
    pub fn ring_map(&self, known: LayoutId) -> RingMap {
        let nowhere = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0);
        let node = |row: &LayoutNode| {
            let member = self.member(row.id);
            RingNode {
                id: row.id,
                name: member.map_or_else(String::new, |member| member.name.to_string()),
                address: member.map_or(nowhere, |member| member.address),
                shard_map: member.map_or(ShardMap { count: 1, salt: 0 }, |member| member.cores),
                is_up: self.is_up(row.id) && member.is_some(),
            }
        };
        let stamp = self.layout.id();
        RingMap {
            layout_id: stamp,
            partitions: self.layout.partitions(),
            replication_factor: u8::try_from(self.layout.replica_count()).expect("no more than N"),
            nodes: self.layout.nodes().iter().map(node).collect(),
            replicas: (known != stamp).then(|| self.layout.all_replica_indices().to_vec()),
        }
    }

    /// Whether requests to the node make sense: it is this node, or is not known to be down.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.me || self.member(node).is_some_and(|member| member.liveness != Liveness::Down)
    }

    /// The fallbacks of a partition, best first: all nodes that own it in no layout. The order differs between
    /// partitions, and is the same on every node.
    pub fn fallbacks(&self, partition: Partition) -> Vec<NodeId> {
        let rows = self.write_layouts().flat_map(|layout| layout.nodes()).map(|row| row.id);
        let is_removed = |node| self.member(node).is_some_and(|member| member.is_removed);
        let is_fallback = |node: &NodeId| !self.is_write_replica(*node, partition) && !is_removed(*node);
        let mut others: Vec<NodeId> = rows.filter(is_fallback).collect();
        others.sort_unstable_by_key(|node| {
            let mut bytes = [0; 10];
            bytes[..8].copy_from_slice(&node.0.to_le_bytes());
            bytes[8..].copy_from_slice(&partition.0.to_le_bytes());
            (seahash::hash(&bytes), *node)
        });
        others.dedup();
        others
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::ChangeStep;

    const ME: NodeId = NodeId(1);

    /// A layout of this node and another one, in which only one of the two is an owner. `mine` is this node's data
    /// directory.
    fn layout(number: u64, mine: u128, is_mine: bool) -> Arc<Layout> {
        let row =
            |node, incarnation| LayoutNode { id: NodeId(node), data_dir_id: incarnation, zone: "".into(), weight: 1 };
        let wanted = ReplicationConfig { n: 1, r: 1, w: 1 };
        Arc::new(Layout::new(number, wanted, vec![row(1, mine), row(2, 1)], vec![u16::from(!is_mine)]))
    }

    fn serves_reads(stored: (u128, bool), pending: (u128, bool), step: ChangeStep, mine: u128) -> bool {
        let (stored, pending) = (layout(1, stored.0, stored.1), layout(2, pending.0, pending.1));
        let reads = Arc::clone(if step == ChangeStep::Read { &pending } else { &stored });
        let View { members, .. } = View::standalone("", ShardMap { count: 1, salt: 0 }, 1);
        let members = vec![Member { node: ME, data_dir_id: mine, ..members[0].clone() }];
        let change = Some(Arc::new(LayoutChange { current: stored, pending, step }));
        View { me: ME, epoch: 1, layout: reads, change, members, clock: ClusterClock::default() }
            .serves_reads(Partition(0))
    }

    #[test]
    fn actor_name_is_node_name_unless_ambiguous() {
        let named = |name: &str| View::standalone(name, ShardMap { count: 1, salt: 0 }, 1).members.remove(0);
        let (a, b) = (named("node-a"), named("node-b"));
        let twin = Member { node: NodeId(a.node.0 ^ 1), ..named("twin") };
        let actor = ActorId::new(a.node, u64::MAX);
        let name = |members: &[&Member]| {
            let members = members.iter().copied().cloned().collect();
            View { members, ..View::standalone("", ShardMap { count: 1, salt: 0 }, 1) }.actor_name(actor)
        };
        assert_eq!(name(&[&a, &b]), "node-a");
        assert_eq!([name(&[&b]), name(&[&a, &twin])], [actor.to_string(), actor.to_string()]);
    }

    #[test]
    fn competing_layout_is_outdated_once_reads_switch() {
        let [stored, pending] = [layout(1, 1, true), layout(2, 1, true)];
        let LayoutId { number, hash } = pending.id();
        let [lower, higher] = [hash - 1, hash + 1].map(|hash| LayoutId { number, hash });
        let past = |change: Option<ChangeStep>| {
            let reads = Arc::clone(if change.is_none_or(|step| step == ChangeStep::Read) { &pending } else { &stored });
            let both = (Arc::clone(&stored), Arc::clone(&pending));
            let change = change.map(|step| Arc::new(LayoutChange { current: both.0, pending: both.1, step }));
            let View { members, .. } = View::standalone("", ShardMap { count: 1, salt: 0 }, 1);
            let view = View { me: ME, epoch: 1, layout: reads, change, members, clock: ClusterClock::default() };
            [stored.id(), lower, pending.id(), higher].map(|stamp| view.is_outdated(stamp))
        };
        assert_eq!(past(Some(ChangeStep::Write)), [true, false, false, true], "the lower hash may win yet");
        assert_eq!(past(Some(ChangeStep::Transfer)), [true, false, false, true]);
        assert_eq!(past(Some(ChangeStep::Read)), [true, true, false, true]);
        assert_eq!(past(None), [true, true, false, true]);
    }

    #[test]
    fn node_with_lost_data_serves_no_reads() {
        for step in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let (gained, kept, given) = ((1, false), (1, true), (1, true));
            assert!(serves_reads(gained, (1, true), step, 1) && !serves_reads(gained, (1, true), step, 2));
            assert!(serves_reads(kept, (1, true), step, 1) && !serves_reads(kept, (1, true), step, 2));
            assert!(serves_reads(given, (1, false), step, 1) && !serves_reads(given, (1, false), step, 2));
            assert!(!serves_reads((1, false), (1, false), step, 1), "it owns nothing");
        }
    }

    #[test]
    fn restored_node_serves_reads_in_read_step() {
        let made_whole = |step| serves_reads((1, true), (2, true), step, 2);
        assert_eq!([ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read].map(made_whole), [false, false, true]);
    }
}
