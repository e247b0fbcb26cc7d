//! The ring: which nodes own each key.

use core::net::SocketAddr;

use sloop_wire::message::{RingMap, RingNode};
use sloop_wire::ring::{LayoutId, Partition, Ring};
use sloop_wire::types::{CoreId, NodeId};

/// A core of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Target {
    pub node: NodeId,
    pub core: CoreId,
}

/// The ring, with its nodes and owners.
#[derive(Debug)]
pub(super) struct Topology {
    pub layout_id: LayoutId,
    pub ring: Ring,
    replication_factor: usize,
    /// All nodes of the layout.
    pub nodes: Vec<RingNode>,
    replicas: Vec<u16>,
}

impl Topology {
    /// The ring as `from` reports it. If the report has no owners, they are those of `before`. `None` if `before` has
    /// another layout.
    pub(super) fn from_report(reported: RingMap, from: NodeId, before: Option<&Topology>) -> Option<Topology> {
        let known =
            || before.filter(|before| before.layout_id == reported.layout_id).map(|before| before.replicas.clone());
        let owners = reported.replicas.or_else(known)?;
        let mut nodes = reported.nodes;
        // A node that sees most nodes as down is probably disconnected itself. If it sees half of them as down, both
        // are possible.
        let all = nodes.len();
        let up = nodes.iter().filter(|node| node.is_up).count();
        if 2 * up <= all {
            let was_up = |node| before.and_then(|before| before.node(node)).is_none_or(|node| node.is_up);
            for node in &mut nodes {
                node.is_up = if node.id == from { 2 * up == all } else { was_up(node.id) };
            }
        }
        let ring = Ring::new(reported.partitions);
        Some(Topology {
            layout_id: reported.layout_id,
            ring,
            replication_factor: reported.replication_factor.into(),
            nodes,
            replicas: owners,
        })
    }

    /// The owners of a partition with their cores, in the order of the preference list.
    pub(super) fn replicas(&self, partition: Partition) -> impl Iterator<Item = Target> {
        let first = usize::from(partition.0) * self.replication_factor;
        self.replicas[first..first + self.replication_factor].iter().map(move |row| {
            let node = &self.nodes[usize::from(*row)];
            Target { node: node.id, core: node.shard_map.core_of(partition) }
        })
    }

    /// Whether a node is in the layout and not down.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| node.is_up)
    }

    /// The addresses of all nodes, those that are up first.
    pub(super) fn addresses(&self) -> Vec<String> {
        let is = |is_up| self.nodes.iter().filter(move |node| node.is_up == is_up);
        let nodes = is(true).chain(is(false)).filter(|node| !is_unroutable(node.address));
        nodes.map(|node| node.address.to_string()).collect()
    }

    pub(super) fn node(&self, node: NodeId) -> Option<&RingNode> {
        self.nodes.iter().find(|known| known.id == node)
    }
}

/// Whether an address is useless on another machine.
pub(super) fn is_unroutable(address: SocketAddr) -> bool {
    address.port() == 0 || address.ip().is_unspecified()
}
