//! Computes the next layout from the present one, with the fewest moves. It uses integers only, so every node that
//! computes it gets the same result.
//!
//! No layout that keeps the rules of [`Layout::validate`] leaves more copies in place.

mod assignment;
mod primary;
pub(super) mod share;

use sloop_wire::ring::Partition;

use self::assignment::{Constraints, assign};
use self::primary::balance_primaries;
use self::share::{Zones, shares};
use super::{Layout, LayoutNode, ReplicationConfig};

impl Layout {
    /// The next layout of a cluster that consists of `rows`. A node keeps its copies only if its data directory is the
    /// same, since another data directory holds nothing yet.
    ///
    /// # Panics
    /// If `rows` or `wanted` break a rule of [`Layout::validate`].
    #[must_use]
    pub fn next(&self, mut rows: Vec<LayoutNode>, wanted: ReplicationConfig) -> Layout {
        rows.sort_by_key(|row| row.id);
        let copies = rows.len().min(usize::from(wanted.n));
        let zones = Zones::new(&rows);
        // Indices of the rows, zone by zone.
        let mut order: Vec<usize> = (0..rows.len()).collect();
        order.sort_by_key(|row| zones.zone_of[*row]);
        let before: Vec<Vec<u16>> = self.retained_replicas(&rows, &order);

        let shares = shares(self.partitions(), copies, &rows, &zones);
        let terms = Constraints {
            replica_count: copies,
            shares: &order.iter().map(|row| shares[*row]).collect::<Vec<_>>(),
            zones: &order.iter().map(|row| zones.zone_of[*row]).collect::<Vec<_>>(),
            previous: &before,
        };
        let mut owners = assign(&terms);
        balance_primaries(&mut owners, rows.len());

        let row = |node: &u16| u16::try_from(order[usize::from(*node)]).expect("it was counted in 16 bits");
        let owners = owners.iter().flatten().map(row).collect();
        let next = Layout::new(self.id().number + 1, wanted, rows, owners);
        assert_eq!(next.validate(Some(self)), Ok(()), "what is computed keeps the rules");
        next
    }

    /// The rows, in their new order, that hold each partition of this layout.
    fn retained_replicas(&self, rows: &[LayoutNode], order: &[usize]) -> Vec<Vec<u16>> {
        let now = |before: &LayoutNode| {
            let is_same = |row: &LayoutNode| (row.id, row.data_dir_id) == (before.id, before.data_dir_id);
            let at = order.iter().position(|row| is_same(&rows[*row]))?;
            u16::try_from(at).ok()
        };
        let now: Vec<Option<u16>> = self.nodes().iter().map(now).collect();
        let held =
            |partition| self.replica_indices(Partition(partition)).iter().filter_map(|row| now[usize::from(*row)]);
        (0..self.partitions()).map(|partition| held(partition).collect()).collect()
    }
}
