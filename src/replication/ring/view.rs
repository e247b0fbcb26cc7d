//! A node's view of the cluster: the layout, the members and their liveness. Liveness only affects request routing; it
//! never moves data.

use core::net::{Ipv4Addr, SocketAddr};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::distance::{Distance, Proximity};
use sloop_wire::message::{RingMap, RingNode, RingRegions};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::{LayoutId, Partition, ShardMap, region_of};
use sloop_wire::types::{ActorId, ClusterId, NodeId};
use smallvec::SmallVec;

use super::clock::ClusterClock;
use super::holders::rendezvous_rank;
use super::slowness::Slowness;
use super::{ChangeStep, Layout, LayoutChange, LayoutNode, ReplicationConfig};
use crate::ids::ClusterVersion;

/// The state of a member according to the local failure detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Liveness {
    /// The member responds.
    Up,
    /// The member missed a probe, and still has time to refute the suspicion.
    Suspect,
    /// The member was unresponsive for too long, has left, or was removed.
    Down,
}

/// One member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the undocumented fields are self-explanatory")]
pub struct Member {
    pub node: NodeId,
    pub name: Arc<str>,
    /// The id of the node's data directory. If a layout has a different id, the node has lost its data for that layout.
    pub data_dir_id: u128,
    /// Random id of the node's latest boot.
    pub boot_id: u64,
    /// Whether the node has been or is being removed. Layout changes neither copy from such a node nor wait for it.
    pub is_removed: bool,
    /// Whether the node has run after a rollback. It counts as down until it is replaced.
    pub is_rolled_back: bool,
    /// The address for clients, peers and gossip.
    pub address: SocketAddr,
    pub http: SocketAddr,
    pub cores: ShardMap,
    pub liveness: Liveness,
    /// The round-trip time from this node, rounded. It is 0 within one site, and until it has been measured.
    pub rtt: Duration,
    pub proximity: Proximity,
    /// Why the member has announced that it is slow. It is `None` while the member is down.
    pub slowness: Option<Slowness>,
    /// Whether the member comes last among replicas and proposers because it is slow. Only a minority ever does.
    pub is_demoted: bool,
}

/// What the view knows about every node that has ever joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the undocumented fields are documented by their types")]
pub struct NodeRecord {
    pub node: NodeId,
    /// Number of data directories that had the node's name before the current one.
    pub generation: u32,
    pub standing: Standing,
    pub abandonment: Option<Abandonment>,
}

/// A [gather step](ChangeStep::Gather) that a node has given up because of its disk. Until it has made up for that, it
/// may lack writes that have fewer than W copies. A later state compares as greater. It needs cluster version 6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Abandonment {
    /// The number of the layout that the change has led to.
    pub layout: u64,
    /// Whether the node has since gathered from all holders.
    pub is_made_up: bool,
}

/// Whether a data directory can still become a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It is in a layout, or waits to be added to one.
    Active,
    /// It has been dropped from the layout, and hands off its data.
    Leaving,
    /// It has left or was removed.
    Removed,
}

/// An immutable snapshot of the cluster, as seen by one node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the undocumented fields are documented by their types")]
pub struct View {
    pub me: NodeId,
    pub cluster: ClusterId,
    /// Increases with each new view, starting at 1. It is 0 until the node knows its cluster.
    pub epoch: u64,
    /// The version whose formats this node writes.
    pub version: ClusterVersion,
    /// The layout that reads use. Its replicas coordinate requests.
    pub layout: Arc<Layout>,
    pub change: Option<Arc<LayoutChange>>,
    /// All members including this node, sorted by id. Some may not be in the layout yet.
    pub members: Vec<Member>,
    /// All nodes that have ever joined, sorted by id.
    pub records: Arc<[NodeRecord]>,
    pub clock: ClusterClock,
    /// The members that store nothing but the partitions that they [hold](Layout::holders) in `layout`, sorted by id.
    /// It is `None` until all members have finished the change to that layout, and during the next change.
    pub cleaned_up: Option<Vec<NodeId>>,
    /// For each number of replicas that the cluster has raised since version 6, the number of its last layout.
    pub outgrown: BTreeMap<u8, u64>,
}

impl View {
    /// Creates the view of an unreachable single-node cluster. A node uses it until it knows its real cluster.
    pub fn standalone(name: &str, cores: ShardMap, partitions: u16) -> View {
        let node = NodeId::from_name(name);
        let layout_node = LayoutNode { id: node, data_dir_id: 0, zone: "".into(), weight: 1 };
        let layout = Arc::new(Layout::bootstrap(partitions, ReplicationConfig::default(), layout_node));
        let unknown_address = SocketAddr::from(([127, 0, 0, 1], 0));
        let me = Member {
            node,
            name: name.into(),
            data_dir_id: 0,
            boot_id: 0,
            is_removed: false,
            is_rolled_back: false,
            address: unknown_address,
            http: unknown_address,
            cores,
            liveness: Liveness::Up,
            rtt: Duration::ZERO,
            proximity: Proximity::SameZone,
            slowness: None,
            is_demoted: false,
        };
        View {
            me: node,
            cluster: ClusterId(0),
            epoch: 0,
            version: ClusterVersion::PREVIOUS,
            layout,
            change: None,
            members: vec![me],
            records: Arc::new([NodeRecord { node, generation: 0, standing: Standing::Active, abandonment: None }]),
            clock: ClusterClock::default(),
            cleaned_up: None,
            outgrown: BTreeMap::new(),
        }
    }

    /// Creates the views of `node-a`, `node-b` and `node-c`, which have one core each and are all up.
    #[cfg(test)]
    pub(crate) fn three_nodes(replication: ReplicationConfig) -> [View; 3] {
        let views =
            ["node-a", "node-b", "node-c"].map(|name| View::standalone(name, ShardMap { count: 1, salt: 0 }, 16));
        let mut nodes: Vec<LayoutNode> = views.iter().map(|view| view.layout.nodes()[0].clone()).collect();
        nodes.sort_by_key(|node| node.id);
        let mut members: Vec<Member> = views.iter().map(|view| view.members[0].clone()).collect();
        members.sort_by_key(|member| member.node);
        let layout = Arc::new(views[0].layout.next(nodes, replication));
        views.map(|view| View { layout: Arc::clone(&layout), members: members.clone(), epoch: 1, ..view })
    }

    /// Returns whether both views have the same [placement](View::has_same_placement), and the same members are down.
    /// Clocks, round trips and suspicions change far more often than that.
    pub(crate) fn has_same_topology(&self, other: &View) -> bool {
        let is_down = |member: &Member| member.liveness == Liveness::Down;
        self.has_same_placement(other) && self.members.iter().map(is_down).eq(other.members.iter().map(is_down))
    }

    /// Returns whether both views have the same layouts, and the same members with the same cores and data.
    pub(crate) fn has_same_placement(&self, other: &View) -> bool {
        let layouts = |view: &View| {
            let change = view.change.as_ref().map(|change| (change.current.id(), change.pending.id(), change.step));
            (view.epoch > 0, view.layout.id(), change, view.defers_pending_layout())
        };
        let member = |member: &Member| (member.node, member.data_dir_id, member.is_removed, member.cores);
        layouts(self) == layouts(other) && self.members.iter().map(member).eq(other.members.iter().map(member))
    }

    /// Returns the id of the pending layout, or of the current one if there is no change. Peer requests carry it.
    pub fn newest_layout_id(&self) -> LayoutId {
        self.change.as_ref().map_or(self.layout.id(), |change| change.pending.id())
    }

    /// Returns the layouts in which a write needs a quorum: the one that reads use, followed by the other one during a
    /// layout change.
    pub fn write_layouts(&self) -> impl Iterator<Item = &Arc<Layout>> {
        // Every write calls this several times, and chained iterators take many more instructions.
        let mut layouts = [&self.layout; 3];
        let mut count = 1;
        if let Some(change) = &self.change {
            for layout in [&change.current, &change.pending] {
                layouts[count] = layout;
                count += usize::from(layout.id() != self.layout.id());
            }
        }
        (0..count).map(move |index| layouts[index])
    }

    /// Returns the lowest number of replicas in a layout that writes use.
    pub(crate) fn fewest_replicas(&self) -> u8 {
        let fewest = self.write_layouts().map(|layout| layout.replica_count()).min().unwrap_or(1);
        u8::try_from(fewest).expect("the replica count is at most N")
    }

    /// Returns the number of the oldest layout that writes use, if the cursor of a change feed has room for it.
    pub(crate) fn oldest_layout(&self) -> Option<u64> {
        let oldest = self.change.as_ref().map_or(&self.layout, |change| &change.current);
        (self.version >= ClusterVersion::SIXTH).then(|| oldest.id().number)
    }

    /// Returns the layouts in each of which a Paxos round needs a majority.
    pub fn voting_layouts(&self) -> impl Iterator<Item = &Arc<Layout>> {
        self.write_layouts().take(if self.reads_use_newest() { 1 } else { 2 })
    }

    /// Returns whether a barrier may leave the pending layout to the [resync](ChangeStep::Resync) that is still to
    /// come. Covering it would take as long as the transfers.
    pub(crate) fn defers_pending_layout(&self) -> bool {
        self.version >= ClusterVersion::SIXTH
            && self.change.as_ref().is_some_and(|change| change.step <= ChangeStep::Transfer)
    }

    /// Returns the layouts whose replicas gather writes for a barrier.
    pub(crate) fn barrier_layouts(&self) -> impl Iterator<Item = &Arc<Layout>> {
        self.write_layouts().take(if self.defers_pending_layout() { 1 } else { 2 })
    }

    /// Returns whether the node is a replica of the partition in any layout that writes use.
    pub fn is_write_replica(&self, node: NodeId, partition: Partition) -> bool {
        self.write_layouts().any(|layout| layout.is_replica(node, partition))
    }

    /// Returns whether the node is a replica of the partition in every layout that barriers cover.
    pub(crate) fn is_lasting_replica(&self, node: NodeId, partition: Partition) -> bool {
        self.barrier_layouts().all(|layout| layout.is_replica(node, partition))
    }

    /// Returns a digest on which two nodes agree if they know the same layouts, data directories and cores of `node`,
    /// and their barriers cover the same layouts.
    pub(crate) fn topology_digest(&self, node: NodeId) -> u64 {
        let mut layouts = Vec::from_iter(self.write_layouts().map(|layout| layout.id().hash));
        layouts.sort_unstable();
        layouts.extend(self.defers_pending_layout().then_some(self.layout.id().hash));
        let cores = self.member(node).map(|member| [member.cores.count.into(), member.cores.salt]);
        let members = self.members.iter().filter(|member| self.write_layouts().any(|it| it.contains(member.node)));
        let directories = members.map(|member| member.data_dir_id as u64);
        let parts = layouts.into_iter().chain(cores.into_iter().flatten()).chain(directories);
        seahash::hash(&Vec::from_iter(parts.flat_map(u64::to_le_bytes)))
    }

    /// Returns whether reads already use the newest layout.
    pub fn reads_use_newest(&self) -> bool {
        self.layout.id() == self.newest_layout_id()
    }

    /// Returns whether layout `id` is outdated: it has a lower number than this node's newest layout, or was superseded
    /// by a concurrent layout with the same number. From the `Transfer` step on, this node's layout takes precedence
    /// regardless of its hash, because a write under the other layout would miss replicas that have already copied
    /// their data. If the other layout wins after all, gossip brings it here.
    pub fn is_outdated(&self, id: LayoutId) -> bool {
        let newest = self.newest_layout_id();
        let is_accepted = self.change.as_ref().is_none_or(|change| change.step >= ChangeStep::Transfer);
        newest.is_newer_than(id) || (is_accepted && newest.number == id.number && newest != id)
    }

    /// Returns whether peers may read a partition from this node. The node must still have its data for the first write
    /// layout in which it is a replica. That may be the pending layout, since the reader may be a step ahead.
    pub fn serves_reads(&self, partition: Partition) -> bool {
        let layout = self.write_layouts().find(|layout| layout.is_replica(self.me, partition));
        layout.is_some_and(|layout| self.has_data(layout, self.me))
    }

    /// Returns whether a node still has the data that `layout` assigns to it, that is, the same data directory.
    pub fn has_data(&self, layout: &Layout, node: NodeId) -> bool {
        let Some(entry) = layout.node(node) else { return false };
        // The standalone layout has no real data directory id.
        self.epoch == 0 || self.member(node).is_some_and(|member| member.data_dir_id == entry.data_dir_id)
    }

    /// Looks up the record of a node that has ever joined.
    pub fn record(&self, node: NodeId) -> Option<&NodeRecord> {
        let index = self.records.binary_search_by_key(&node, |record| record.node).ok()?;
        Some(&self.records[index])
    }

    /// Returns the last gather step that a node has abandoned.
    pub(crate) fn abandonment(&self, node: NodeId) -> Option<Abandonment> {
        self.record(node)?.abandonment
    }

    /// Looks up a member by id.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&node, |member| member.node).ok()?;
        Some(&self.members[index])
    }

    /// Returns the zone of a node in the newest layout that contains it. It is empty if the node has no zone, or is in
    /// no layout.
    pub fn zone_of(&self, node: NodeId) -> &str {
        let entry = match &self.change {
            Some(change) => change.pending.node(node).or_else(|| change.current.node(node)),
            None => self.layout.node(node),
        };
        entry.map_or("", |entry| &*entry.zone)
    }

    /// Returns the [region](region_of) of a node's [zone](View::zone_of).
    pub fn region_of(&self, node: NodeId) -> &str {
        region_of(self.zone_of(node))
    }

    /// Returns this node's region in a layout. A node that is in no layout yet takes it from a member of its region,
    /// and gets `None` if the layout has no such member.
    pub fn local_region<'a>(&'a self, layout: &'a Layout) -> Option<&'a str> {
        let is_near = |node: &&LayoutNode| self.member(node.id).is_some_and(|near| near.proximity != Proximity::Remote);
        let me = layout.node(self.me).or_else(|| self.write_layouts().find_map(|other| other.node(self.me)));
        me.or_else(|| layout.nodes().iter().find(is_near)).map(LayoutNode::region)
    }

    /// Returns whether a node is in a layout, and there in the same region as this node.
    pub fn is_in_local_region(&self, layout: &Layout, node: NodeId) -> bool {
        layout.node(node).is_some_and(|node| self.local_region(layout) == Some(node.region()))
    }

    /// Returns the replicas of a partition that do not count towards a local quorum: those in other regions, provided
    /// that this node's region has a replica.
    pub fn outside_local_quorum(&self, layout: &Layout, partition: Partition) -> SmallVec<NodeId, 4> {
        let mut outside = SmallVec::new();
        if layout.has_several_regions() {
            outside.extend(layout.replicas(partition).filter(|replica| !self.is_in_local_region(layout, *replica)));
        }
        if outside.len() == layout.replica_count() {
            outside.clear();
        }
        outside
    }

    /// Returns the round-trip time to a node; see [`Member::rtt`].
    pub fn rtt(&self, node: NodeId) -> Duration {
        self.member(node).map_or(Duration::ZERO, |member| member.rtt)
    }

    /// Returns the largest round-trip time to any member.
    pub fn max_rtt(&self) -> Duration {
        self.members.iter().map(|member| member.rtt).max().unwrap_or_default()
    }

    /// Returns the sort key that puts the nearest node first.
    pub fn distance(&self, node: NodeId) -> Distance {
        self.member(node).map_or_else(Distance::default, |member| Distance::new(member.rtt, member.proximity))
    }

    /// Returns the name of the node that an actor belongs to, or the actor id in hexadecimal if the node has left or
    /// two members match. The result is the same on every node.
    pub fn actor_name(&self, actor: ActorId) -> String {
        let mut nodes = self.members.iter().filter(|member| actor.belongs_to(member.node));
        match (nodes.next(), nodes.next()) {
            (Some(member), None) => member.name.to_string(),
            _ => actor.to_string(),
        }
    }

    /// Returns the name of a node, or its id if it is not a member.
    pub fn node_name(&self, node: NodeId) -> String {
        self.member(node).map_or_else(|| node.to_string(), |member| member.name.to_string())
    }

    /// Builds the routing table for a client. The replica lists are omitted if the client's layout, `known`, is
    /// current.
    pub fn ring_map(&self, known: LayoutId, with_regions: bool) -> RingMap {
        let unknown_address = SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 0);
        let ring_node = |node: &LayoutNode| {
            let member = self.member(node.id);
            RingNode {
                id: node.id,
                name: member.map_or_else(String::new, |member| member.name.to_string()),
                address: member.map_or(unknown_address, |member| member.address),
                shard_map: member.map_or(ShardMap { count: 1, salt: 0 }, |member| member.cores),
                is_up: self.is_up(node.id) && member.is_some() && !self.is_hidden_from_clients(node.id),
            }
        };
        let id = self.layout.id();
        RingMap {
            layout_id: id,
            partitions: self.layout.partitions(),
            replication_factor: u8::try_from(self.layout.replica_count()).expect("the replica count is at most N"),
            nodes: self.layout.nodes().iter().map(ring_node).collect(),
            replicas: (known != id).then(|| self.layout.all_replica_indices().to_vec()),
            regions: with_regions.then(|| RingRegions {
                names: self.layout.nodes().iter().map(|node| node.region().to_owned()).collect(),
                has_local_reads: self.layout.replication().r == LOCAL_QUORUM,
                has_local_writes: self.layout.replication().w == LOCAL_QUORUM,
            }),
        }
    }

    /// Returns whether the node is this one, or a member that is not known to be down.
    pub fn is_up(&self, node: NodeId) -> bool {
        node == self.me || self.member(node).is_some_and(|member| member.liveness != Liveness::Down)
    }

    /// Returns whether a node [is demoted](Member::is_demoted).
    pub fn is_demoted(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.is_demoted)
    }

    /// Returns whether clients and load balancers should send a node no requests: it is demoted, and most nodes of the
    /// layout can take its share, including one in its region unless it is alone there.
    pub fn is_hidden_from_clients(&self, node: NodeId) -> bool {
        let nodes = self.layout.nodes();
        let is_preferred = |other: &&LayoutNode| self.is_up(other.id) && !self.is_demoted(other.id);
        let mut neighbours = nodes.iter().filter(|other| other.id != node && other.region() == self.region_of(node));
        self.is_demoted(node)
            && 2 * nodes.iter().filter(is_preferred).count() > nodes.len()
            && (neighbours.clone().next().is_none() || neighbours.any(|other| is_preferred(&other)))
    }

    /// Returns the tail of a partition's preference list (Dynamo, §4.3): its [holders](Layout::holders) that are not
    /// replicas in any write layout, best first. The order is the same on every node.
    pub fn fallbacks(&self, partition: Partition) -> Vec<NodeId> {
        let holders = self.write_layouts().flat_map(|layout| layout.holders(partition));
        let is_fallback =
            |node: &NodeId| !self.is_write_replica(*node, partition) && self.may_hold_hints(*node, partition);
        let mut fallbacks: Vec<NodeId> = holders.filter(is_fallback).collect();
        fallbacks.sort_unstable_by_key(|node| rendezvous_rank(*node, partition));
        fallbacks.dedup();
        fallbacks
    }

    /// Returns the nodes that can count as fallbacks in one of the write layouts: the partition's
    /// [fallbacks](View::fallbacks), followed by its replicas in the other layout of a change.
    pub fn fallbacks_in(&self, layout: &Layout, partition: Partition) -> Vec<NodeId> {
        let mut nodes = self.fallbacks(partition);
        if self.has_stand_ins() {
            let replicas = self.write_layouts().flat_map(|other| other.replicas(partition));
            nodes.extend(
                replicas.filter(|node| !layout.is_replica(*node, partition) && self.may_hold_hints(*node, partition)),
            );
        }
        nodes
    }

    /// Returns whether a node may count towards W with a hint. A new holder may not until all members know of the
    /// change, because a replica that does not ask it for hints would report a wrong bound on its staleness.
    pub fn may_hold_hints(&self, node: NodeId, partition: Partition) -> bool {
        !self.is_removed(node) && !self.is_restricted(node, partition)
    }

    /// Returns whether a layout change is in progress in which the replicas of each layout may stand in as fallbacks in
    /// the other. The barriers of cluster version 5 do not look for such copies.
    pub(crate) fn has_stand_ins(&self) -> bool {
        self.change.is_some() && self.version >= ClusterVersion::SIXTH
    }

    /// Returns whether a node [has been removed](Member::is_removed), but is still in a layout.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| member.is_removed)
    }

    /// Returns the members that take part in a partition's rounds of garbage collection, because they may have versions
    /// of its keys.
    pub fn gc_participants(&self, partition: Partition) -> impl Iterator<Item = &Member> {
        let holders = self.layout.holders(partition);
        self.members.iter().filter(move |member| holders.contains(&member.node) || !self.has_cleaned_up(member.node))
    }

    /// Returns whether a member is in [`View::cleaned_up`].
    pub fn has_cleaned_up(&self, node: NodeId) -> bool {
        self.cleaned_up.as_ref().is_some_and(|nodes| nodes.binary_search(&node).is_ok())
    }

    /// Returns whether a node is not a holder in the current layout, while some members may not know the pending one
    /// yet. These may still collect the partition's tombstones without the node, even if it is about to be a holder.
    pub(crate) fn is_restricted(&self, node: NodeId, partition: Partition) -> bool {
        self.change
            .as_ref()
            .is_some_and(|change| change.step == ChangeStep::Write && !change.current.is_holder(node, partition))
    }

    /// Returns whether this node must not store a partition on its own account, nor coordinate its requests, because
    /// garbage collection may leave it out.
    pub(crate) fn must_not_store(&self, partition: Partition) -> bool {
        self.is_restricted(self.me, partition) || (self.rejects_unheld() && !self.layout.is_holder(self.me, partition))
    }

    /// Returns whether this node rejects the partitions that it does not hold, which it does once no member writes to
    /// the holders of an earlier layout any more.
    pub(crate) fn rejects_unheld(&self) -> bool {
        self.cleaned_up.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);

    #[test]
    fn clients_avoid_a_demoted_node_only_while_most_others_are_up() {
        let [mut view, ..] = View::three_nodes(ReplicationConfig::default());
        let routable = |view: &View| view.ring_map(view.layout.id(), false).nodes.iter().filter(|n| n.is_up).count();
        let me = view.members.iter().position(|member| member.node == view.me).unwrap();
        view.members[me].is_demoted = true;
        assert_eq!((view.is_hidden_from_clients(view.me), routable(&view)), (true, 2));
        view.members[(me + 1) % 3].liveness = Liveness::Down;
        assert_eq!((view.is_hidden_from_clients(view.me), routable(&view)), (false, 2));
    }

    #[test]
    fn topology_ignores_clocks_and_suspicion() {
        let view = View { epoch: 1, ..View::standalone("a", ShardMap { count: 1, salt: 0 }, 16) };
        let is_same_after = |change: fn(&mut View)| {
            let mut changed = View { epoch: 2, ..view.clone() };
            change(&mut changed);
            changed.has_same_topology(&view)
        };
        assert!(is_same_after(|view| view.clock.dispute_seconds = 1));
        assert!(is_same_after(|view| view.members[0].liveness = Liveness::Suspect));
        assert!(!is_same_after(|view| view.members[0].liveness = Liveness::Down));
        assert!(!is_same_after(|view| view.members[0].cores.count = 2));
        assert!(!is_same_after(|view| view.layout = layout(2, 0, true)));
        assert!(!is_same_after(|view| view.epoch = 0));
    }

    /// Creates a layout of two nodes, only one of which is a replica.
    fn layout(number: u64, local_data_dir: u128, is_local_replica: bool) -> Arc<Layout> {
        let node = |node, data_dir_id| LayoutNode { id: NodeId(node), data_dir_id, zone: "".into(), weight: 1 };
        let replication = ReplicationConfig { n: 1, r: 1, w: 1 };
        Arc::new(Layout::new(
            number,
            replication,
            vec![node(1, local_data_dir), node(2, 1)],
            vec![u16::from(!is_local_replica)],
        ))
    }

    fn serves_reads(current: (u128, bool), pending: (u128, bool), step: ChangeStep, local_data_dir: u128) -> bool {
        let current = layout(1, current.0, current.1);
        let pending = layout(2, pending.0, pending.1);
        let reads = Arc::clone(if step == ChangeStep::Read { &pending } else { &current });
        let base = View::standalone("", ShardMap { count: 1, salt: 0 }, 1);
        let members = vec![Member { node: ME, data_dir_id: local_data_dir, ..base.members[0].clone() }];
        let change = Some(Arc::new(LayoutChange { current, pending, step, has_transferred: false }));
        View { me: ME, epoch: 1, layout: reads, change, members, ..base }.serves_reads(Partition(0))
    }

    #[test]
    fn actor_name_is_node_name_unless_ambiguous() {
        let named = |name: &str| View::standalone(name, ShardMap { count: 1, salt: 0 }, 1).members.remove(0);
        let a = named("node-a");
        let b = named("node-b");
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
    fn competing_layout_is_outdated_once_transfers_start() {
        let [current, pending] = [layout(1, 1, true), layout(2, 1, true)];
        let LayoutId { number, hash } = pending.id();
        let [lower, higher] = [hash - 1, hash + 1].map(|hash| LayoutId { number, hash });
        let outdated = |change: Option<ChangeStep>| {
            let reads =
                Arc::clone(if change.is_none_or(|step| step == ChangeStep::Read) { &pending } else { &current });
            let both = (Arc::clone(&current), Arc::clone(&pending));
            let change = change
                .map(|step| Arc::new(LayoutChange { current: both.0, pending: both.1, step, has_transferred: false }));
            let base = View::standalone("", ShardMap { count: 1, salt: 0 }, 1);
            let view = View { me: ME, epoch: 1, layout: reads, change, ..base };
            [current.id(), lower, pending.id(), higher].map(|id| view.is_outdated(id))
        };
        assert_eq!(outdated(Some(ChangeStep::Write)), [true, false, false, true], "the lower hash may win yet");
        assert_eq!(outdated(Some(ChangeStep::Transfer)), [true, true, false, true]);
        assert_eq!(outdated(Some(ChangeStep::Read)), [true, true, false, true]);
        assert_eq!(outdated(None), [true, true, false, true]);
    }

    #[test]
    fn node_with_lost_data_serves_no_reads() {
        for step in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let gained = (1, false);
            let kept = (1, true);
            let lost = (1, true);
            assert!(serves_reads(gained, (1, true), step, 1) && !serves_reads(gained, (1, true), step, 2));
            assert!(serves_reads(kept, (1, true), step, 1) && !serves_reads(kept, (1, true), step, 2));
            assert!(serves_reads(lost, (1, false), step, 1) && !serves_reads(lost, (1, false), step, 2));
            assert!(!serves_reads((1, false), (1, false), step, 1), "it is not a replica");
        }
    }

    #[test]
    fn restored_node_serves_reads_in_read_step() {
        let restored = |step| serves_reads((1, true), (2, true), step, 2);
        assert_eq!([ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read].map(restored), [false, false, true]);
    }
}
