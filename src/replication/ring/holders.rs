//! The *holders* of a partition: its replicas and a short list of fallbacks. No other node stores the partition, so
//! garbage collection needs only these (docs/internals/garbage-collection.md).
//!
//! The list depends only on the layout and never on liveness, because all nodes must agree on it.

use sloop_wire::ring::{Partition, region_of};
use sloop_wire::types::NodeId;

use super::{Layout, LayoutNode};

/// Minimum number of holders of a partition. In a cluster of at most this size, every node holds every partition.
const MIN_HOLDERS: usize = 6;

impl Layout {
    /// Returns the nodes that may store a partition: the replicas, and then the fallbacks. There are twice as many
    /// holders as replicas but at least six, or all nodes if the layout has no more than that.
    ///
    /// Each replica has a fallback in its zone, or else in its region, so that a zone or region that is cut off keeps
    /// at least two holders. The remaining fallbacks come from the regions with the fewest holders.
    pub fn holders(&self, partition: Partition) -> Vec<NodeId> {
        let replicas = self.replica_indices(partition).iter().map(|&index| &self.nodes()[usize::from(index)]);
        let mut holders: Vec<&LayoutNode> = replicas.clone().collect();
        let mut candidates: Vec<&LayoutNode> =
            self.nodes().iter().filter(|node| !self.is_replica(node.id, partition)).collect();
        candidates.sort_by_cached_key(|node| rendezvous_rank(node.id, partition));

        for replica in replicas {
            let in_zone = candidates.iter().position(|node| node.zone == replica.zone);
            if let Some(index) = in_zone.or_else(|| candidates.iter().position(|node| share_region(node, replica))) {
                holders.push(candidates.remove(index));
            }
        }
        while holders.len() < MIN_HOLDERS.max(2 * self.replica_count()) {
            let holders_near = |node| holders.iter().filter(|holder| share_region(holder, node)).count();
            let Some(index) = (0..candidates.len()).min_by_key(|&index| holders_near(candidates[index])) else { break };
            holders.push(candidates.remove(index));
        }
        holders.iter().map(|node| node.id).collect()
    }

    /// Returns whether the node is one of the partition's [holders](Layout::holders).
    pub fn is_holder(&self, node: NodeId, partition: Partition) -> bool {
        self.is_replica(node, partition) || self.holders(partition).contains(&node)
    }
}

/// Returns the sort key of a fallback. With rendezvous hashing (Thaler and Ravishankar, 1998), the order varies by
/// partition, and adding a node changes few lists.
pub(super) fn rendezvous_rank(node: NodeId, partition: Partition) -> (u64, NodeId) {
    let mut bytes = [0; 10];
    bytes[..8].copy_from_slice(&node.0.to_le_bytes());
    bytes[8..].copy_from_slice(&partition.0.to_le_bytes());
    (seahash::hash(&bytes), node)
}

fn share_region(one: &LayoutNode, other: &LayoutNode) -> bool {
    region_of(&one.zone) == region_of(&other.zone)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::ring::ReplicationConfig;

    /// Returns the zones of the holders of each partition, for nodes that take turns over `zones`.
    fn holder_zones(nodes: usize, zones: &[&str], n: u8) -> Vec<Vec<String>> {
        let node = |i: usize| LayoutNode {
            id: NodeId(i as u64),
            data_dir_id: 1,
            zone: zones[i % zones.len()].into(),
            weight: 1,
        };
        let replication = ReplicationConfig::majority(n);
        let layout = Layout::bootstrap(16, replication, node(0)).next((0..nodes).map(node).collect(), replication);
        let zones_of = |partition| {
            let holders: BTreeSet<NodeId> = layout.holders(partition).into_iter().collect();
            assert!(layout.replicas(partition).all(|replica| holders.contains(&replica)));
            let mut zones: Vec<String> = holders.iter().map(|id| layout.node(*id).unwrap().zone.to_string()).collect();
            zones.sort();
            zones
        };
        (0..16).map(Partition).map(zones_of).collect()
    }

    #[test]
    fn only_large_clusters_limit_the_holders() {
        for (nodes, n, expected) in [(2, 3, 2), (6, 1, 6), (6, 3, 6), (7, 3, 6), (12, 3, 6), (12, 5, 10), (30, 1, 6)] {
            assert!(holder_zones(nodes, &[""], n).iter().all(|zones| zones.len() == expected), "{nodes} nodes, N {n}");
        }
    }

    #[test]
    fn each_replica_has_a_fallback_in_its_zone() {
        for zones in holder_zones(20, &["a", "b", "c", "d", "e"], 3) {
            assert!(zones.chunks(2).all(|pair| pair[0] == pair[1]), "{zones:?}");
        }
    }

    #[test]
    fn lone_replica_has_a_fallback_in_its_region() {
        let racks = ["a/1", "a/2", "b/1", "b/2", "c/1", "c/2", "d/1", "d/2"];
        for zones in holder_zones(8, &racks, 3) {
            assert!(zones.chunks(2).all(|pair| region_of(&pair[0]) == region_of(&pair[1])), "{zones:?}");
        }
    }

    #[test]
    fn spare_fallbacks_go_to_regions_without_replicas() {
        for zones in holder_zones(12, &["a", "b", "c"], 2) {
            assert_eq!(zones, ["a", "a", "b", "b", "c", "c"]);
        }
    }
}
