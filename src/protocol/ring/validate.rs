//! Layout validation. Every member checks a layout that another member computed against these rules:
//!
//! 1. There are 1 to [`MAX_NODES`] nodes, sorted by id. A weight is 1 to [`MAX_WEIGHT`], and a zone name has at most
//!    [`MAX_ZONE_BYTES`] bytes.
//! 2. N is 1 to [`MAX_REPLICATION_FACTOR`]; R and W are 1 to N. The number of partitions is a power of two up to
//!    [`MAX_PARTITIONS`].
//! 3. Each partition has K distinct replicas, where K is N or the number of nodes, whichever is lower.
//! 4. If the nodes are in Z zones, the replicas of a partition span min(Z, K) of them.
//! 5. Each node stores its share of the partitions (`placement::share`), rounded down or up. Unless zones or the number
//!    of partitions limit it, the share is partitions * K * weight / total weight.
//! 6. The hash matches the contents, the number is that of the previous layout plus one, and the number of partitions
//!    is unchanged.

use sloop_wire::limits::{MAX_NODES, MAX_PARTITIONS, MAX_REPLICATION_FACTOR, MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::ring::{InvalidLayout, Partition};

use super::placement::share::{Zones, shares};
use super::{Layout, ReplicationConfig};

impl Layout {
    /// Checks all rules. The layout number and the number of partitions are checked only if `previous` is given.
    ///
    /// # Errors
    /// [`InvalidLayout`] for the first rule that the layout violates.
    pub fn validate(&self, previous: Option<&Layout>) -> Result<(), InvalidLayout> {
        self.validate_structure()?;
        if let Some(previous) = previous {
            self.validate_succession(previous)?;
        }
        let zones = Zones::new(self.nodes());
        self.validate_zones(&zones)?;
        self.validate_balance(&zones)
    }

    /// Checks rules 1 to 3. The hash needs no check, because the constructor computes it.
    pub(super) fn validate_structure(&self) -> Result<(), InvalidLayout> {
        let nodes = self.nodes();
        let ReplicationConfig { n, r, w } = self.replication();
        if !(1..=MAX_NODES).contains(&nodes.len()) {
            return Err(InvalidLayout::NodeCount { nodes: nodes.len() });
        }
        if let Some(pair) = nodes.windows(2).find(|pair| pair[1].id <= pair[0].id) {
            return Err(InvalidLayout::NodeOrder { node: pair[1].id });
        }
        for node in nodes {
            if !(1..=MAX_WEIGHT).contains(&node.weight) {
                return Err(InvalidLayout::Weight { node: node.id, weight: node.weight });
            }
            if node.zone.len() > MAX_ZONE_BYTES {
                return Err(InvalidLayout::ZoneName { node: node.id, bytes: node.zone.len() });
            }
        }
        if !(1..=MAX_REPLICATION_FACTOR).contains(&n) || !(1..=n).contains(&r) || !(1..=n).contains(&w) {
            return Err(InvalidLayout::Quorums { n, r, w });
        }
        self.validate_replicas()
    }

    fn validate_replicas(&self) -> Result<(), InvalidLayout> {
        let replicas = self.all_replica_indices();
        let replica_count = self.replica_count();
        let nodes = self.nodes().len();
        let partitions = replicas.len() / replica_count;
        let has_remainder = partitions * replica_count != replicas.len();
        if has_remainder || !partitions.is_power_of_two() || partitions > usize::from(MAX_PARTITIONS) {
            return Err(InvalidLayout::ReplicaCount { replicas: replicas.len(), replication_factor: replica_count });
        }
        // The last partition in which each node appeared, to detect duplicates.
        let mut last = vec![None; nodes];
        for (partition, indices) in (0..).map(Partition).zip(replicas.chunks(replica_count)) {
            for &index in indices {
                let Some(last) = last.get_mut(usize::from(index)) else {
                    return Err(InvalidLayout::NodeIndex { partition, index, nodes });
                };
                if last.replace(partition) == Some(partition) {
                    return Err(InvalidLayout::DuplicateReplica {
                        partition,
                        node: self.nodes()[usize::from(index)].id,
                    });
                }
            }
        }
        Ok(())
    }

    fn validate_succession(&self, previous: &Layout) -> Result<(), InvalidLayout> {
        if previous.id().number.checked_add(1) != Some(self.id().number) {
            return Err(InvalidLayout::Number { found: self.id().number, previous: previous.id().number });
        }
        if self.partitions() != previous.partitions() {
            return Err(InvalidLayout::Partitions { found: self.partitions(), expected: previous.partitions() });
        }
        Ok(())
    }

    fn validate_zones(&self, zones: &Zones) -> Result<(), InvalidLayout> {
        let needed = zones.count.min(self.replica_count());
        let mut replica_zones: Vec<u16> = Vec::with_capacity(self.replica_count());
        for partition in (0..self.partitions()).map(Partition) {
            replica_zones.clear();
            replica_zones
                .extend(self.replica_indices(partition).iter().map(|index| zones.zone_of[usize::from(*index)]));
            replica_zones.sort_unstable();
            replica_zones.dedup();
            if replica_zones.len() < needed {
                return Err(InvalidLayout::Zones { partition, found: replica_zones.len(), needed });
            }
        }
        Ok(())
    }

    fn validate_balance(&self, zones: &Zones) -> Result<(), InvalidLayout> {
        let shares = shares(self.partitions(), self.replica_count(), self.nodes(), zones);
        for ((node, share), found) in self.nodes().iter().zip(shares).zip(self.partition_counts()) {
            if !(share.floor..=share.ceil).contains(&found) {
                return Err(InvalidLayout::Load { node: node.id, found, min: share.floor, max: share.ceil });
            }
        }
        Ok(())
    }
}
