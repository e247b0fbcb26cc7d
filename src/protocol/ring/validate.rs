//! The rules of layouts. Every member checks a layout that another member computed.
//!
//! 1. Rows ascend by node, and there are 1 to [`MAX_NODES`]. A weight is 1 to [`MAX_WEIGHT`]. The name of a zone has at
//!    most [`MAX_ZONE_BYTES`] bytes.
//! 2. N is 1 to [`MAX_REPLICATION_FACTOR`]; R and W are 1 to N. The number of partitions is a power of two up to
//!    [`MAX_PARTITIONS`].
//! 3. Each partition has K distinct owners. K is N, or the number of rows if there are fewer.
//! 4. The owners of a partition are in min(Z, K) zones, if the rows have Z zones.
//! 5. A node owns its share of the partitions, rounded down or up. `placement::share` computes the share. Unless zones
//!    or the number of partitions limit it, the share is partitions * K * weight / sum of weights.
//! 6. The hash matches the contents. The number follows that of the layout before, and the number of partitions is the
//!    same.

use sloop_wire::limits::{MAX_NODES, MAX_PARTITIONS, MAX_REPLICATION_FACTOR, MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::ring::{InvalidLayout, Partition};

use super::Layout;
use super::placement::share::{Zones, shares};

impl Layout {
    /// Whether the layout keeps all rules. Without the layout `before`, its number is not checked.
    ///
    /// # Errors
    /// [`InvalidLayout`] for the first rule that the layout breaks.
    pub fn validate(&self, before: Option<&Layout>) -> Result<(), InvalidLayout> {
        self.validate_structure()?;
        if let Some(before) = before {
            self.validate_succession(before)?;
        }
        let zones = Zones::new(self.nodes());
        self.validate_zones(&zones)?;
        self.validate_balance(&zones)
    }

    /// Checks rules 1 to 3. The constructor has computed the hash, so the hash is right.
    pub(super) fn validate_structure(&self) -> Result<(), InvalidLayout> {
        let (rows, wanted) = (self.nodes(), self.replication());
        if !(1..=MAX_NODES).contains(&rows.len()) {
            return Err(InvalidLayout::NodeCount { nodes: rows.len() });
        }
        if let Some(pair) = rows.windows(2).find(|pair| pair[1].id <= pair[0].id) {
            return Err(InvalidLayout::NodeOrder { node: pair[1].id });
        }
        for row in rows {
            if !(1..=MAX_WEIGHT).contains(&row.weight) {
                return Err(InvalidLayout::Weight { node: row.id, weight: row.weight });
            }
            if MAX_ZONE_BYTES < row.zone.len() {
                return Err(InvalidLayout::ZoneName { node: row.id, bytes: row.zone.len() });
            }
        }
        let quorums = 1..=wanted.n;
        if !(1..=MAX_REPLICATION_FACTOR).contains(&wanted.n)
            || !quorums.contains(&wanted.r)
            || !quorums.contains(&wanted.w)
        {
            return Err(InvalidLayout::Quorums { n: wanted.n, r: wanted.r, w: wanted.w });
        }
        self.validate_replicas()
    }

    fn validate_replicas(&self) -> Result<(), InvalidLayout> {
        let (owners, copies, rows) = (self.all_replica_indices(), self.replica_count(), self.nodes().len());
        let partitions = owners.len() / copies;
        let is_whole = partitions * copies == owners.len();
        if !is_whole || !partitions.is_power_of_two() || usize::from(MAX_PARTITIONS) < partitions {
            return Err(InvalidLayout::ReplicaCount { replicas: owners.len(), replication_factor: copies });
        }
        // The last partition in which each row was an owner.
        let mut last = vec![None; rows];
        for (partition, owners) in (0..).map(Partition).zip(owners.chunks(copies)) {
            for &row in owners {
                let Some(last) = last.get_mut(usize::from(row)) else {
                    return Err(InvalidLayout::NodeIndex { partition, index: row, nodes: rows });
                };
                if last.replace(partition) == Some(partition) {
                    return Err(InvalidLayout::DuplicateReplica { partition, node: self.nodes()[usize::from(row)].id });
                }
            }
        }
        Ok(())
    }

    fn validate_succession(&self, before: &Layout) -> Result<(), InvalidLayout> {
        let (found, number) = (self.id().number, before.id().number);
        if number.checked_add(1) != Some(found) {
            return Err(InvalidLayout::Number { found, previous: number });
        }
        let (found, partitions) = (self.partitions(), before.partitions());
        if found != partitions {
            return Err(InvalidLayout::Partitions { found, expected: partitions });
        }
        Ok(())
    }

    fn validate_zones(&self, zones: &Zones) -> Result<(), InvalidLayout> {
        let needed = zones.count.min(self.replica_count());
        let mut stood: Vec<u16> = Vec::with_capacity(self.replica_count());
        for partition in (0..self.partitions()).map(Partition) {
            stood.clear();
            stood.extend(self.replica_indices(partition).iter().map(|row| zones.zone_of[usize::from(*row)]));
            stood.sort_unstable();
            stood.dedup();
            if stood.len() < needed {
                return Err(InvalidLayout::Zones { partition, found: stood.len(), needed });
            }
        }
        Ok(())
    }

    fn validate_balance(&self, zones: &Zones) -> Result<(), InvalidLayout> {
        let shares = shares(self.partitions(), self.replica_count(), self.nodes(), zones);
        for ((row, share), found) in self.nodes().iter().zip(shares).zip(self.partition_counts()) {
            if !(share.floor..=share.ceil).contains(&found) {
                return Err(InvalidLayout::Load { node: row.id, found, min: share.floor, max: share.ceil });
            }
        }
        Ok(())
    }
}
