//! A layout says which nodes own each partition. It has a number, a hash, a row for each node, and a list of owners. A
//! change leads from one layout to the next.

use std::sync::Arc;

use sloop_wire::ring::{InvalidLayout, LayoutId, Partition};
use sloop_wire::types::NodeId;

use crate::limits::DEFAULT_REPLICATION_FACTOR;

/// One node in a layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayoutNode {
    /// The node.
    pub id: NodeId,
    /// Id of the node's data directory.
    pub data_dir_id: u128,
    /// The zone: nodes in one zone may fail together. Owners of a partition are in distinct zones, if there are enough.
    pub zone: Arc<str>,
    /// Share of the partitions, relative to the weights of the other nodes; at least 1.
    pub weight: u32,
}

/// Copies of a key, and the quorums of requests that specify none. Nodes exchange them with the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicationConfig {
    /// N: owners of a partition, if there are that many nodes.
    pub n: u8,
    /// R: owners that a read waits for.
    pub r: u8,
    /// W: copies that a write waits for.
    pub w: u8,
}

impl Default for ReplicationConfig {
    fn default() -> ReplicationConfig {
        ReplicationConfig {
            n: DEFAULT_REPLICATION_FACTOR,
            r: DEFAULT_REPLICATION_FACTOR / 2 + 1,
            w: DEFAULT_REPLICATION_FACTOR / 2 + 1,
        }
    }
}

/// Which nodes own each partition.
///
/// Invariants: rows ascend by node. Each partition has N distinct owners, or all nodes if there are fewer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layout {
    id: LayoutId,
    replication: ReplicationConfig,
    nodes: Vec<LayoutNode>,
    /// The owners of all partitions, one partition after the other, as indices of `rows`.
    replicas: Vec<u16>,
}

impl Layout {
    /// The first layout of a new cluster: one node owns everything.
    ///
    /// # Panics
    /// If `partitions` is no power of two, or if `row` or `wanted` break a rule of [`Layout::validate`]. The node has
    /// checked its own configuration before.
    pub fn bootstrap(partitions: u16, wanted: ReplicationConfig, row: LayoutNode) -> Layout {
        let layout = Layout::new(1, wanted, vec![row], vec![0; usize::from(partitions)]);
        assert_eq!(layout.validate(None), Ok(()), "a cluster is founded within the rules");
        layout
    }

    /// A layout from parts that were received or stored. Checks the structure and the hash, but not all rules: see
    /// [`Layout::validate`].
    ///
    /// # Errors
    /// [`InvalidLayout`] if the structure or the hash is wrong.
    pub fn from_parts(
        stamp: LayoutId,
        wanted: ReplicationConfig,
        rows: Vec<LayoutNode>,
        owners: Vec<u16>,
    ) -> Result<Layout, InvalidLayout> {
        let layout = Layout::new(stamp.number, wanted, rows, owners);
        layout.validate_structure()?;
        if layout.id != stamp {
            return Err(InvalidLayout::Hash { claimed: stamp.hash, found: layout.id.hash });
        }
        Ok(layout)
    }

    pub(crate) fn new(number: u64, wanted: ReplicationConfig, rows: Vec<LayoutNode>, owners: Vec<u16>) -> Layout {
        let hash = hash(number, wanted, &rows, &owners);
        Layout { id: LayoutId { number, hash }, replication: wanted, nodes: rows, replicas: owners }
    }

    /// Number and hash of the layout.
    pub fn id(&self) -> LayoutId {
        self.id
    }

    /// The copies and quorums that this layout specifies.
    pub fn replication(&self) -> ReplicationConfig {
        self.replication
    }

    /// The nodes of the layout, by id.
    pub fn nodes(&self) -> &[LayoutNode] {
        &self.nodes
    }

    /// Number of owners of each partition.
    pub fn replica_count(&self) -> usize {
        self.nodes.len().min(usize::from(self.replication.n))
    }

    /// Number of partitions of the ring.
    pub fn partitions(&self) -> u16 {
        u16::try_from(self.replicas.len() / self.replica_count()).expect("a layout is of at most 32,768 partitions")
    }

    /// The owners of a partition. The first one usually coordinates requests.
    pub fn replicas(&self, partition: Partition) -> impl ExactSizeIterator<Item = NodeId> + Clone {
        self.replica_indices(partition).iter().map(|row| self.nodes[usize::from(*row)].id)
    }

    /// The owners of a partition, as indices of [`Layout::nodes`].
    pub fn replica_indices(&self, partition: Partition) -> &[u16] {
        let copies = self.replica_count();
        &self.replicas[usize::from(partition.0) * copies..][..copies]
    }

    /// The owners of all partitions, one partition after the other, as indices of [`Layout::nodes`].
    pub fn all_replica_indices(&self) -> &[u16] {
        &self.replicas
    }

    /// Number of partitions that each row owns.
    pub fn partition_counts(&self) -> Vec<u32> {
        let mut loads = vec![0; self.nodes.len()];
        self.replicas.iter().for_each(|row| loads[usize::from(*row)] += 1);
        loads
    }

    /// The row of a node; `None` if the node has no place in the layout.
    pub fn node(&self, node: NodeId) -> Option<&LayoutNode> {
        let at = self.nodes.binary_search_by_key(&node, |row| row.id).ok()?;
        Some(&self.nodes[at])
    }

    /// Whether the layout has the node.
    pub fn contains(&self, node: NodeId) -> bool {
        self.node(node).is_some()
    }

    /// Whether the node owns the partition.
    pub fn is_replica(&self, node: NodeId, partition: Partition) -> bool {
        self.replicas(partition).any(|owner| owner == node)
    }
}

/// A layout change in flight, as one node takes part in it: all members move from the stored layout to the pending one,
/// in three steps.
///
/// ```text
///            pending known    all write by it      all hold it         all read by it
///   stored ──────────────▶ Write ─────────▶ Hold ──────────▶ Read ──────────▶ the pending layout is the stored one
///   reads     stored         stored           stored             pending
///   writes    stored         both             both               both
/// ```
/// A member enters a step only when it knows that all members have completed the step before. These are the nodes of
/// both layouts, except for those that the change removes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are named for what they hold")]
pub struct LayoutChange {
    pub current: Arc<Layout>,
    pub pending: Arc<Layout>,
    pub step: ChangeStep,
}

/// What a member does about a pending layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ChangeStep {
    /// Writes need W owners in both layouts. Complete once every request has ended that began before the step.
    Write,
    /// The node copies the partitions that it gains, from every owner in the stored layout that the change does not
    /// remove. If a partition gets fewer owners, those that stay copy from all previous owners too. Complete once all
    /// of that is done.
    Transfer,
    /// Reads use the pending layout. Complete once every read has ended that began before the step.
    Read,
}

fn hash(number: u64, wanted: ReplicationConfig, rows: &[LayoutNode], owners: &[u16]) -> u64 {
    let mut bytes = Vec::with_capacity(27 + 64 * rows.len() + 2 * owners.len());
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&[wanted.n, wanted.r, wanted.w]);
    bytes.extend_from_slice(&(rows.len() as u64).to_le_bytes());
    for row in rows {
        bytes.extend_from_slice(&row.id.0.to_le_bytes());
        bytes.extend_from_slice(&row.data_dir_id.to_le_bytes());
        bytes.extend_from_slice(&row.weight.to_le_bytes());
        bytes.extend_from_slice(&(row.zone.len() as u64).to_le_bytes());
        bytes.extend_from_slice(row.zone.as_bytes());
    }
    owners.iter().for_each(|owner| bytes.extend_from_slice(&owner.to_le_bytes()));
    seahash::hash(&bytes)
}
