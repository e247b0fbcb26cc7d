//! Layout validation. Every member checks a layout that another member computed against these rules:
//!
//! 1. There are 1 to [`MAX_NODES`] nodes, sorted by id. A weight is 1 to [`MAX_WEIGHT`], and a zone name has at most
//!    [`MAX_ZONE_BYTES`] bytes.
//! 2. N is 1 to [`MAX_REPLICATION_FACTOR`](sloop_wire::limits::MAX_REPLICATION_FACTOR); R and W are 1 to N. The
//!    number of partitions is a power of two up to [`MAX_PARTITIONS`].
//! 3. Each partition has K distinct replicas, where K is N or the number of nodes, whichever is lower.
//! 4. The replicas of a partition are spread as evenly as possible over the regions, and within each region over its
//!    zones (`placement::domains`).
//! 5. Each node stores its share of the partitions (`placement::share`), rounded down or up. Unless zones or the number
//!    of partitions limit it, the share is partitions * K * weight / total weight.
//! 6. The hash matches the contents, the number is that of the previous layout plus one, and the number of partitions
//!    is unchanged.

use sloop_wire::limits::{MAX_NODES, MAX_PARTITIONS, MAX_WEIGHT, MAX_ZONE_BYTES};
use sloop_wire::ring::{InvalidLayout, Partition};

use super::Layout;
use super::placement::domains::Domains;
use super::placement::share::shares;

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
        let domains = Domains::new(self.nodes(), self.replica_count());
        self.validate_zones(&domains)?;
        self.validate_balance(&domains)
    }

    /// Checks rules 1 to 3. The hash needs no check, because the constructor computes it.
    pub(super) fn validate_structure(&self) -> Result<(), InvalidLayout> {
        let nodes = self.nodes();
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
        self.replication().validate()?;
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

    fn validate_zones(&self, domains: &Domains<'_>) -> Result<(), InvalidLayout> {
        let mut zone_of = vec![0; self.nodes().len()];
        for (&node, zone) in domains.order.iter().zip(domains.zones()) {
            zone_of[node] = zone;
        }
        let mut counts = vec![0; domains.all.len()];
        for partition in (0..self.partitions()).map(Partition) {
            counts.fill(0);
            for &node in self.replica_indices(partition) {
                for domain in domains.ancestry(zone_of[usize::from(node)]) {
                    counts[domain] += 1;
                }
            }
            for (domain, &found) in domains.all.iter().zip(&counts) {
                if !(domain.min..=domain.max).contains(&found) {
                    let zone = domain.name.to_owned();
                    return Err(InvalidLayout::Zones { partition, zone, found, min: domain.min, max: domain.max });
                }
            }
        }
        Ok(())
    }

    fn validate_balance(&self, domains: &Domains<'_>) -> Result<(), InvalidLayout> {
        let shares = shares(self.partitions(), self.nodes(), domains);
        for ((node, share), found) in self.nodes().iter().zip(shares).zip(self.partition_counts()) {
            if !(share.floor..=share.ceil).contains(&found) {
                return Err(InvalidLayout::Load { node: node.id, found, min: share.floor, max: share.ceil });
            }
        }
        Ok(())
    }
}
