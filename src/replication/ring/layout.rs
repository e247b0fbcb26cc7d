//! Layouts, which map each partition to its replicas, and the change from one layout to the next.
//!
//! This is consistent hashing (Karger et al., 1997) with a fixed number of equal partitions that are placed explicitly,
//! as in strategy 3 of Dynamo (§6.2).

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_wire::limits::MAX_REPLICATION_FACTOR;
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::{InvalidLayout, LayoutId, Partition, region_of};
use sloop_wire::types::NodeId;

use crate::limits::DEFAULT_REPLICATION_FACTOR;

/// One node in a layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutNode {
    /// The id of the node.
    pub id: NodeId,
    /// The id of the node's data directory. It changes when the node loses its disk.
    pub data_dir_id: u128,
    /// The failure domain: a name, or `REGION/RACK`. Replicas are spread evenly over regions, and then over zones.
    pub zone: Arc<str>,
    /// Share of the partitions, relative to the weights of the other nodes; at least 1.
    pub weight: u32,
}

impl LayoutNode {
    /// Returns the [region](region_of) of the node's zone.
    pub fn region(&self) -> &str {
        region_of(&self.zone)
    }
}

/// The replication factor and the default quorums. They are part of the layout, so all nodes agree on them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReplicationConfig {
    /// The replication factor, N. A cluster with fewer nodes stores each partition on all of them.
    pub n: u8,
    /// The read quorum, R, for requests that specify none: 1 to N, or [`LOCAL_QUORUM`].
    pub r: u8,
    /// The write quorum, W, for requests that specify none: 1 to N, or [`LOCAL_QUORUM`].
    pub w: u8,
}

impl ReplicationConfig {
    /// Returns the configuration in which R and W are a majority of `n`.
    pub fn majority(n: u8) -> ReplicationConfig {
        ReplicationConfig { n, r: n / 2 + 1, w: n / 2 + 1 }
    }

    /// Checks that N is 1 to [`MAX_REPLICATION_FACTOR`], and that R and W are 1 to N or local.
    ///
    /// # Errors
    /// [`InvalidLayout::Quorums`] otherwise.
    pub fn validate(self) -> Result<(), InvalidLayout> {
        let ReplicationConfig { n, r, w } = self;
        let is_valid = |quorum| quorum == LOCAL_QUORUM || (1..=n).contains(&quorum);
        if !(1..=MAX_REPLICATION_FACTOR).contains(&n) || !is_valid(r) || !is_valid(w) {
            return Err(InvalidLayout::Quorums { n, r, w });
        }
        Ok(())
    }

    /// Returns whether R + W > N, so that a read in any region sees every acknowledged write.
    pub fn quorums_intersect(self) -> bool {
        let min_size = |quorum| if quorum == LOCAL_QUORUM { 1 } else { u16::from(quorum) };
        min_size(self.r) + min_size(self.w) > u16::from(self.n)
    }
}

impl Default for ReplicationConfig {
    fn default() -> ReplicationConfig {
        ReplicationConfig::majority(DEFAULT_REPLICATION_FACTOR)
    }
}

/// The assignment of partitions to replicas.
///
/// Nodes are sorted by id. Each partition has N distinct replicas, or all nodes if there are fewer than N.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    id: LayoutId,
    replication: ReplicationConfig,
    nodes: Vec<LayoutNode>,
    /// The replicas of all partitions, concatenated in partition order, as indices into `nodes`.
    replicas: Vec<u16>,
    has_several_zones: bool,
    has_several_regions: bool,
    has_only_plain_zones: bool,
}

impl Layout {
    /// Creates the first layout of a new cluster, in which one node stores all partitions.
    ///
    /// # Panics
    /// If `partitions` is not a power of two, or if `node` or `replication` violate a rule of [`Layout::validate`]. The
    /// caller must have validated its configuration.
    pub fn bootstrap(partitions: u16, replication: ReplicationConfig, node: LayoutNode) -> Layout {
        let layout = Layout::new(1, replication, vec![node], vec![0; usize::from(partitions)]);
        assert_eq!(layout.validate(None), Ok(()), "the bootstrap layout must be valid");
        layout
    }

    /// Builds a layout from decoded parts. Checks only the structure and the hash; [`Layout::validate`] checks the
    /// rest.
    ///
    /// # Errors
    /// [`InvalidLayout`] if the structure or the hash is wrong.
    pub fn from_parts(
        id: LayoutId,
        replication: ReplicationConfig,
        nodes: Vec<LayoutNode>,
        replicas: Vec<u16>,
    ) -> Result<Layout, InvalidLayout> {
        let layout = Layout::new(id.number, replication, nodes, replicas);
        layout.validate_structure()?;
        if layout.id != id {
            return Err(InvalidLayout::Hash { claimed: id.hash, found: layout.id.hash });
        }
        Ok(layout)
    }

    pub(crate) fn new(
        number: u64,
        replication: ReplicationConfig,
        nodes: Vec<LayoutNode>,
        replicas: Vec<u16>,
    ) -> Layout {
        let hash = hash(number, replication, &nodes, &replicas);
        let has_several_zones = nodes.windows(2).any(|pair| pair[0].zone != pair[1].zone);
        let has_several_regions = nodes.windows(2).any(|pair| pair[0].region() != pair[1].region());
        let zones: BTreeSet<&str> = nodes.iter().map(|node| &*node.zone).collect();
        let has_only_plain_zones =
            zones.len() >= replication.n.into() && zones.iter().all(|zone| region_of(zone) == *zone);
        Layout {
            id: LayoutId { number, hash },
            replication,
            nodes,
            replicas,
            has_several_zones,
            has_several_regions,
            has_only_plain_zones,
        }
    }

    /// Returns the layout that results from cancelling a change from this one. It has the same replicas, and a number
    /// above that of the cancelled layout, so that requests and ballots from the time of the change are outdated.
    pub(crate) fn reverted(&self) -> Layout {
        Layout::new(self.id.number.saturating_add(2), self.replication, self.nodes.clone(), self.replicas.clone())
    }

    /// Returns the number and hash that identify the layout.
    pub fn id(&self) -> LayoutId {
        self.id
    }

    /// Returns the replication factor and the default quorums.
    pub fn replication(&self) -> ReplicationConfig {
        self.replication
    }

    /// Returns the nodes, sorted by id.
    pub fn nodes(&self) -> &[LayoutNode] {
        &self.nodes
    }

    /// Returns whether the replicas that keep a partition must also copy it in the change from `previous`. They must if
    /// the quorums change, including the local ones, because a new read quorum may not intersect an old write quorum.
    pub fn needs_full_transfer(&self, previous: &Layout, partition: Partition) -> bool {
        if self.replication != previous.replication || self.replica_count() < previous.replica_count() {
            return true;
        }
        // A region that gains a replica needs no more than that replica's own transfer.
        let changes_local_quorum = |old: &LayoutNode| {
            let count = |layout: &Layout| layout.replicas_in(old.region(), partition).count();
            count(self) < count(previous) || self.node(old.id).is_some_and(|new| new.region() != old.region())
        };
        (self.has_several_regions || previous.has_several_regions)
            && previous.replica_nodes(partition).any(changes_local_quorum)
    }

    /// Returns whether the nodes are in more than one region.
    pub fn has_several_regions(&self) -> bool {
        self.has_several_regions
    }

    /// Returns whether there are at least N zones and none names a region, as with the availability zones of one site.
    pub fn has_only_plain_zones(&self) -> bool {
        self.has_only_plain_zones
    }

    /// Returns whether the nodes are in more than one zone.
    pub fn has_several_zones(&self) -> bool {
        self.has_several_zones
    }

    /// Returns the number of replicas per partition: the replication factor, or the number of nodes if that is lower.
    pub fn replica_count(&self) -> usize {
        self.nodes.len().min(usize::from(self.replication.n))
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> u16 {
        u16::try_from(self.replicas.len() / self.replica_count()).expect("a layout has at most 32,768 partitions")
    }

    /// Returns the replicas of a partition. The first is the primary replica, which usually coordinates requests.
    pub fn replicas(&self, partition: Partition) -> impl ExactSizeIterator<Item = NodeId> + Clone {
        self.replica_indices(partition).iter().map(|index| self.nodes[usize::from(*index)].id)
    }

    /// Returns the replicas of a partition that are in a region.
    pub fn replicas_in(&self, region: &str, partition: Partition) -> impl Iterator<Item = NodeId> {
        self.replica_nodes(partition).filter(move |node| node.region() == region).map(|node| node.id)
    }

    fn replica_nodes(&self, partition: Partition) -> impl Iterator<Item = &LayoutNode> {
        self.replica_indices(partition).iter().map(|index| &self.nodes[usize::from(*index)])
    }

    /// Returns the replicas of a partition as indices into [`Layout::nodes`].
    pub fn replica_indices(&self, partition: Partition) -> &[u16] {
        let count = self.replica_count();
        &self.replicas[usize::from(partition.0) * count..][..count]
    }

    /// Returns the replicas of all partitions, concatenated in partition order, as indices into [`Layout::nodes`].
    pub fn all_replica_indices(&self) -> &[u16] {
        &self.replicas
    }

    /// Returns how many partitions each node stores, in the order of [`Layout::nodes`].
    pub fn partition_counts(&self) -> Vec<u32> {
        let mut counts = vec![0; self.nodes.len()];
        for &index in &self.replicas {
            counts[usize::from(index)] += 1;
        }
        counts
    }

    /// Looks up a node by id.
    pub fn node(&self, id: NodeId) -> Option<&LayoutNode> {
        let index = self.nodes.binary_search_by_key(&id, |node| node.id).ok()?;
        Some(&self.nodes[index])
    }

    /// Returns whether the node is part of the layout.
    pub fn contains(&self, node: NodeId) -> bool {
        self.node(node).is_some()
    }

    /// Returns whether the node is a replica of the partition.
    pub fn is_replica(&self, node: NodeId, partition: Partition) -> bool {
        self.replicas(partition).any(|replica| replica == node)
    }
}

/// A layout change in progress, as seen by one node. All members move from the current layout to the pending one in
/// four steps:
///
/// ```text
///   step      (none) ──▶ Write ──▶ Transfer ──▶ Read ──▶ Gather ──▶ (none)
///   reads     current    current   current      pending  pending    pending
///   writes    current    both      both         both     both       pending
/// ```
/// A member enters a step only once it knows that all participants have completed the previous one. The participants
/// are the nodes of both layouts, except those that the change removes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutChange {
    /// The layout that the cluster is moving from.
    pub current: Arc<Layout>,
    /// The layout that the cluster is moving to.
    pub pending: Arc<Layout>,
    /// The step that this node is in.
    pub step: ChangeStep,
    /// Whether this node has announced that its transfers are complete, so that others may already read from it.
    pub has_transferred: bool,
}

/// A step of a [`LayoutChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ChangeStep {
    /// Writes need a quorum in both layouts. Completes when all requests that started before the step have finished.
    Write,
    /// The node streams each partition that it gains from every current replica that the change does not remove. If the
    /// replication factor or the quorums change, or a region loses a replica, the remaining replicas stream from all
    /// current ones too. Completes when all transfers have finished.
    Transfer,
    /// Reads use the pending layout. Completes when all reads that started before the step have finished.
    Read,
    /// The old and new replicas of every partition pull what they lack from all participants, and log it. Transfers are
    /// not logged, so they could otherwise make a write readable without a consumer being told. This also makes up for
    /// the copies on a fallback that was removed or replaced.
    Gather,
}

fn hash(number: u64, replication: ReplicationConfig, nodes: &[LayoutNode], replicas: &[u16]) -> u64 {
    let mut bytes = Vec::with_capacity(27 + 64 * nodes.len() + 2 * replicas.len());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&[replication.n, replication.r, replication.w]);
    bytes.extend_from_slice(&(nodes.len() as u64).to_le_bytes());
    for node in nodes {
        bytes.extend_from_slice(&node.id.0.to_le_bytes());
        bytes.extend_from_slice(&node.data_dir_id.to_le_bytes());
        bytes.extend_from_slice(&node.weight.to_le_bytes());
        bytes.extend_from_slice(&(node.zone.len() as u64).to_le_bytes());
        bytes.extend_from_slice(node.zone.as_bytes());
    }
    for index in replicas {
        bytes.extend_from_slice(&index.to_le_bytes());
    }
    seahash::hash(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a layout with one node per letter, which is its zone, and one partition.
    fn layout(zones: &str, replicas: [u16; 3]) -> Layout {
        let node = |(id, zone): (u64, char)| LayoutNode {
            id: NodeId(id),
            data_dir_id: 1,
            zone: zone.to_string().into(),
            weight: 1,
        };
        Layout::new(1, ReplicationConfig::default(), (0..).zip(zones.chars()).map(node).collect(), replicas.into())
    }

    #[test]
    fn changed_local_quorum_needs_a_full_transfer() {
        let before = layout("aabab", [0, 1, 2]);
        let needs = |zones, replicas| layout(zones, replicas).needs_full_transfer(&before, Partition(0));
        assert!(!needs("aabab", [0, 3, 4]), "each region only swaps a replica");
        assert!(needs("aabab", [0, 2, 4]), "region a loses a replica");
        assert!(needs("abaab", [0, 1, 2]), "two replicas swap their regions");
    }
}
