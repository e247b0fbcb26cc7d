//! The client's copy of the ring, which maps each key to its replicas.

use core::net::SocketAddr;
use core::time::Duration;

use sloop_hedging::distance::{Distance, Proximity};
use sloop_wire::message::{Request, RingMap, RingNode, RingRegions};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::{LayoutId, Partition, Ring};
use sloop_wire::types::{CoreId, Key, NodeId};
use smallvec::SmallVec;

/// The destination of a connection: one core of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    pub node: NodeId,
    pub core: CoreId,
}

/// The ring, its nodes and the replicas of each partition.
#[derive(Debug)]
pub struct Topology {
    pub layout_id: LayoutId,
    pub ring: Ring,
    pub replication_factor: usize,
    /// All nodes in the layout.
    pub nodes: Vec<RingNode>,
    /// Indexes into `nodes`: `replication_factor` consecutive entries for each partition.
    replicas: Vec<u16>,
    regions: Option<RingRegions>,
}

impl Topology {
    /// Builds the topology from the ring that `source` reported. A report omits the replicas if the layout is
    /// unchanged, in which case they are taken from `previous`. Returns `None` if `previous` has a different layout.
    pub fn from_report(report: RingMap, source: NodeId, previous: Option<&Topology>) -> Option<Topology> {
        let replicas = match report.replicas {
            Some(replicas) => replicas,
            None => previous.filter(|previous| previous.layout_id == report.layout_id)?.replicas.clone(),
        };
        let mut nodes = report.nodes;
        // A node that sees most nodes as down is probably cut off itself, so its view of liveness is ignored. If it
        // sees exactly half as down, either side may be at fault.
        let total = nodes.len();
        let up = nodes.iter().filter(|node| node.is_up).count();
        if 2 * up <= total {
            let was_up = |node| previous.and_then(|previous| previous.node(node)).is_none_or(|node| node.is_up);
            for node in &mut nodes {
                node.is_up = if node.id == source { 2 * up == total } else { was_up(node.id) };
            }
        }
        let ring = Ring::new(report.partitions);
        Some(Topology {
            layout_id: report.layout_id,
            ring,
            replication_factor: report.replication_factor.into(),
            nodes,
            replicas,
            regions: report.regions,
        })
    }

    /// Returns whether a request uses a local quorum, by its own choice or by the cluster's default.
    pub fn is_local(&self, request: &Request) -> bool {
        match (request.options().quorum, &self.regions) {
            _ if request.key().is_some_and(Key::is_linearizable) => false,
            (0, Some(regions)) if request.is_write() => regions.has_local_writes,
            (0, Some(regions)) => regions.has_local_reads,
            (quorum, _) => quorum == LOCAL_QUORUM,
        }
    }

    pub(super) fn cluster_wide_quorum(&self) -> u8 {
        let has_local_reads = self.regions.as_ref().is_some_and(|regions| regions.has_local_reads);
        if has_local_reads { u8::try_from(self.replication_factor / 2 + 1).unwrap_or(0) } else { 0 }
    }

    /// Returns the region of a node, or `None` if it is not in the layout.
    pub fn region(&self, node: NodeId) -> Option<&str> {
        self.regions().find(|(other, _)| *other == node).map(|(_, region)| region)
    }

    /// Returns all nodes with their regions.
    pub(super) fn regions(&self) -> impl Iterator<Item = (NodeId, &str)> {
        let names = self.regions.iter().flat_map(|regions| &regions.names);
        self.nodes.iter().zip(names).map(|(node, name)| (node.id, name.as_str()))
    }

    /// Returns the replicas of a partition and their cores, in preference list order.
    pub fn replicas(&self, partition: Partition) -> impl Iterator<Item = Target> {
        let first = usize::from(partition.0) * self.replication_factor;
        self.replicas[first..first + self.replication_factor].iter().map(move |index| {
            let node = &self.nodes[usize::from(*index)];
            Target { node: node.id, core: node.shard_map.core_of(partition) }
        })
    }

    /// Returns the live replicas of a partition, nearest first, and otherwise in preference list order. A replica
    /// without an `rtt` counts as near, so that the client connects to it before it settles for a distant one.
    pub fn nearest_replicas(
        &self,
        partition: Partition,
        rtt: impl Fn(Target) -> Option<Duration>,
    ) -> SmallVec<Target, 3> {
        let live = self.replicas(partition).filter(|replica| self.is_up(replica.node));
        let distance = |replica| Distance::new(rtt(replica).unwrap_or_default(), Proximity::default());
        let mut replicas: SmallVec<_, 3> = live.map(|replica| (distance(replica), replica)).collect();
        replicas.sort_by_key(|(distance, _)| *distance);
        replicas.into_iter().map(|(_, replica)| replica).collect()
    }

    /// Returns whether a node is in the layout and neither down nor slow.
    pub fn is_up(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| node.is_up)
    }

    /// Returns the routable addresses of all nodes, with those of live nodes first.
    pub(super) fn addresses(&self) -> Vec<String> {
        let mut nodes: Vec<_> = self.nodes.iter().filter(|node| !is_unroutable(node.address)).collect();
        nodes.sort_by_key(|node| !node.is_up);
        nodes.iter().map(|node| node.address.to_string()).collect()
    }

    pub fn node(&self, node: NodeId) -> Option<&RingNode> {
        self.nodes.iter().find(|known| known.id == node)
    }
}

/// Returns whether an address cannot be dialed from another machine.
pub fn is_unroutable(address: SocketAddr) -> bool {
    address.port() == 0 || address.ip().is_unspecified()
}
