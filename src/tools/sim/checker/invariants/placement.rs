//! Replica placement: every layout gives each partition N distinct replicas, spread evenly over regions and
//! zones, and balances the partitions evenly across equivalent nodes. The check is independent of the code that
//! computes layouts.

use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::ring::Layout;
use sloop_wire::ring::{LayoutId, Partition, region_of};
use sloop_wire::types::NodeId;

use super::{CheckResult, Failure, Instant, Invariant, Model, Observation, fail};

#[derive(Default)]
pub(super) struct Placement {
    /// Layouts that have already been checked.
    checked: BTreeSet<LayoutId>,
}

impl Invariant for Placement {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        let Observation::ViewChanged { node, view } = observation else { return Ok(()) };
        let checked = &mut self.checked;
        let layouts = view.change.iter().flat_map(|change| [&change.current, &change.pending]).chain([&view.layout]);
        let mut unchecked = layouts.filter(|layout| checked.insert(layout.id()));
        unchecked.try_for_each(|layout| check_layout(model, layout)).map_err(|failure| Failure {
            message: format!("n{node} uses an invalid layout: {}", failure.message),
            ..failure
        })
    }
}

fn check_layout(model: &Model, layout: &Layout) -> CheckResult {
    if layout.partitions() != model.ring.partitions() {
        return fail(format!("layout {:?} has {} partitions", layout.id(), layout.partitions()));
    }
    let replica_count = layout.nodes().len().min(layout.replication().n.into());
    for partition in (0..layout.partitions()).map(Partition) {
        let replicas: BTreeSet<NodeId> = layout.replicas(partition).collect();
        if replicas.len() != replica_count || !is_even(layout, &replicas) {
            return fail(format!("{:?} assigns {partition:?} to {replicas:?} of {:?}", layout.id(), layout.nodes()));
        }
    }
    let mut loads: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for node in layout.nodes() {
        let load = (0..layout.partitions()).filter(|n| layout.is_replica(node.id, Partition(*n))).count();
        loads.entry((&node.zone, node.weight)).or_default().push(load);
    }
    if loads.values().any(|loads| loads.iter().any(|load| loads.iter().any(|other| *load > other + 1))) {
        return fail(format!("{:?} is unbalanced: {loads:?}", layout.id()));
    }
    Ok(())
}

/// Returns whether no replica could move to a region, or to a zone of its own region, that has two replicas fewer.
fn is_even(layout: &Layout, replicas: &BTreeSet<NodeId>) -> bool {
    let zones = |is_replica: bool| {
        layout.nodes().iter().filter(move |node| replicas.contains(&node.id) == is_replica).map(|node| &*node.zone)
    };
    let used: Vec<&str> = zones(true).collect();
    let in_zone = |zone: &str| used.iter().filter(|other| **other == zone).count();
    let in_region = |zone: &str| used.iter().filter(|other| region_of(other) == region_of(zone)).count();
    zones(false).collect::<BTreeSet<_>>().into_iter().all(|to| {
        used.iter().all(|from| {
            if region_of(from) == region_of(to) {
                in_zone(from) <= in_zone(to) + 1
            } else {
                in_region(from) <= in_region(to) + 1
            }
        })
    })
}

#[cfg(test)]
mod tests {
    use sloop_replication::ring::{LayoutNode, ReplicationConfig};

    use super::super::fixture::{Fixture, layout};
    use super::*;

    fn nodes(zones: [&str; 3]) -> Vec<LayoutNode> {
        let node =
            |(n, zone): (u64, &&str)| LayoutNode { id: NodeId(n), data_dir_id: 1, zone: (*zone).into(), weight: 1 };
        (1..).zip(&zones).map(node).collect()
    }

    fn check(zones: [&str; 3], n: u8, replicas: &[u16]) -> CheckResult {
        let fixture = Fixture::new(1);
        let replicas =
            replicas.iter().copied().cycle().take(usize::from(fixture.model.ring.partitions()) * usize::from(n));
        check_layout(&fixture.model, &layout(ReplicationConfig { n, r: 1, w: 1 }, nodes(zones), replicas.collect()))
    }

    #[test]
    fn replicas_are_spread_over_zones_and_balanced() {
        assert_eq!(check(["", "", ""], 3, &[0, 1, 2]), Ok(()));
        assert_eq!(check(["a", "a", "b"], 2, &[0, 2, 1, 2]), Ok(()));
        assert!(check(["a", "a", "b"], 2, &[0, 2]).is_err(), "one node of a zone owns nothing");
        assert!(check(["a", "a", "b"], 2, &[0, 1]).is_err(), "two replicas are in one zone");
        assert!(check(["eu/a", "eu/b", "us/a"], 2, &[0, 1]).is_err(), "two replicas are in one region");
        assert!(check(["", "", ""], 2, &[0, 1]).is_err(), "one node owns nothing");
    }
}
