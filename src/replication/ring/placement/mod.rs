//! Rebalancing: computes the next layout from the current one. No other valid layout moves fewer replicas. Only integer
//! arithmetic is used, so every node gets the same result.

mod assignment;
mod cores;
pub(super) mod domains;
mod primary;
pub(super) mod share;

use sloop_wire::ring::Partition;

use self::assignment::{Constraints, assign};
use self::domains::Domains;
use self::primary::balance_primaries;
use self::share::shares;
use super::{Layout, LayoutNode, ReplicationConfig};

impl Layout {
    /// Computes the next layout for a cluster of `nodes`. A node whose data directory has changed counts as empty.
    ///
    /// # Panics
    /// If `nodes` or `replication` violate a rule of [`Layout::validate`].
    #[must_use]
    pub fn next(&self, mut nodes: Vec<LayoutNode>, replication: ReplicationConfig) -> Layout {
        nodes.sort_by_key(|node| node.id);
        let replica_count = nodes.len().min(usize::from(replication.n));
        let domains = Domains::new(&nodes, replica_count);
        // The flow network numbers nodes zone by zone. This maps its numbers to indices into `nodes`.
        let order = &domains.order;

        let shares = shares(self.partitions(), &nodes, &domains);
        let mut replicas = assign(&Constraints {
            replica_count,
            shares: &order.iter().map(|&i| shares[i]).collect::<Vec<_>>(),
            domains: &domains,
            previous: &self.retained_replicas(&nodes, order),
        });
        balance_primaries(&mut replicas, nodes.len());

        let to_index = |node: &u16| u16::try_from(order[usize::from(*node)]).expect("node indices fit in 16 bits");
        let replicas = replicas.iter().flatten().map(to_index).collect();
        let next = Layout::new(self.id().number + 1, replication, nodes, replicas);
        assert_eq!(next.validate(Some(self)), Ok(()), "a computed layout must be valid");
        next
    }

    /// Returns the replicas of each partition that are still among `nodes`, as positions in `order`.
    fn retained_replicas(&self, nodes: &[LayoutNode], order: &[usize]) -> Vec<Vec<u16>> {
        let position = |old: &LayoutNode| {
            let position =
                order.iter().position(|&i| nodes[i].id == old.id && nodes[i].data_dir_id == old.data_dir_id)?;
            u16::try_from(position).ok()
        };
        let positions: Vec<Option<u16>> = self.nodes().iter().map(position).collect();
        let retained =
            |partition| self.replica_indices(Partition(partition)).iter().filter_map(|&i| positions[usize::from(i)]);
        (0..self.partitions()).map(|partition| retained(partition).collect()).collect()
    }
}

/// Hashes three numbers, with the same result on every machine.
fn scramble(numbers: [usize; 3]) -> u64 {
    seahash::hash(numbers.map(|number| (number as u64).to_le_bytes()).as_flattened())
}
