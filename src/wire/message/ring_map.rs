//! The map by which a client routes its requests.

use core::net::SocketAddr;

#[cfg(doc)]
use super::ClientRequest;
use crate::limits::MAX_NODES;
use crate::ring::{InvalidLayout, LayoutId, Partition, Ring, ShardMap};
use crate::types::NodeId;

/// The response to [`ClientRequest::Ring`], with which a client routes each request directly to a replica of its key
/// (token-aware routing).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingMap {
    /// The number and hash of the layout.
    pub layout_id: LayoutId,
    /// The number of partitions of the ring.
    pub partitions: u16,
    /// The number of replicas of each partition.
    pub replication_factor: u8,
    /// The nodes of the layout, always in the same order for the same layout.
    pub nodes: Vec<RingNode>,
    /// The preference lists of all partitions, concatenated, as indices into `nodes`. `None` if the client already has
    /// this layout.
    pub replicas: Option<Vec<u16>>,
    /// `None` unless the client has asked for it.
    pub regions: Option<RingRegions>,
}

/// What a client needs to keep requests with a local quorum in one region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RingRegions {
    /// The region of each of the [`RingMap::nodes`].
    pub names: Vec<String>,
    /// Whether reads use a local quorum by default.
    pub has_local_reads: bool,
    /// Whether writes use a local quorum by default.
    pub has_local_writes: bool,
}

/// One node of the layout, as clients see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the other fields are self-explanatory")]
pub struct RingNode {
    pub id: NodeId,
    pub name: String,
    /// Where the node listens for clients. If the port is 0, the client uses the address that it connected to.
    pub address: SocketAddr,
    pub shard_map: ShardMap,
    /// Whether clients should route to the node. It is false if the responding node considers it down or slow.
    pub is_up: bool,
}

impl RingMap {
    /// Checks that the map is consistent, so that every index in `replicas` refers to a node.
    ///
    /// # Errors
    /// [`InvalidLayout`] names the first inconsistency.
    pub fn validate(&self) -> Result<(), InvalidLayout> {
        let nodes = self.nodes.len();
        if !(1..=MAX_NODES).contains(&nodes) {
            return Err(InvalidLayout::NodeCount { nodes });
        }
        if let Some(node) = self.nodes.iter().find(|node| node.shard_map.count == 0) {
            return Err(InvalidLayout::NoCores { node: node.id });
        }
        let replication_factor = usize::from(self.replication_factor);
        let expected = usize::from(self.partitions) * replication_factor;
        let replicas = self.replicas.as_ref().map_or(expected, Vec::len);
        if Ring::try_new(self.partitions).is_none()
            || !(1..=nodes).contains(&replication_factor)
            || replicas != expected
        {
            return Err(InvalidLayout::ReplicaCount { replicas, replication_factor });
        }
        for (i, &index) in self.replicas.iter().flatten().enumerate() {
            if usize::from(index) >= nodes {
                let partition = u16::try_from(i / replication_factor).expect("there are at most 32,768 partitions");
                return Err(InvalidLayout::NodeIndex { partition: Partition(partition), index, nodes });
            }
        }
        Ok(())
    }
}
