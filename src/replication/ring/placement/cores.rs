//! Evens out the partitions that each node replicates over its cores, without moving more data.
//!
//! A node's [`ShardMap`] deals the whole ring evenly, but an arbitrary subset of the ring is not even: among 32 cores
//! with 15 partitions on average, the fullest would have about 24. A partition cannot change its core while the node
//! runs, so the layout chooses the right subset instead.
//!
//! There are many layouts with the fewest moves, and a local search picks an even one. In each step, two nodes swap one
//! partition each, which leaves their shares unchanged. Two kinds of swap also keep the number of moves:
//!
//! - Both nodes were about to receive the partitions, and now receive each other's.
//! - One node was about to take over the partition from the other, and now takes over a different one.
//!
//! A swap is made unless it increases the sum of the squared loads of all cores.

use sloop_wire::ring::{Partition, ShardMap};
use sloop_wire::types::NodeId;

use super::domains::Domains;
use super::primary::balance_primaries;
use crate::ring::Layout;

/// Maximum number of swaps that are tried for each moved replica. The search ends earlier once all nodes are even.
const MAX_ROUNDS: u64 = 64;

impl Layout {
    /// Evens out the partitions of each node's cores, and those for which they are primary, in a layout that
    /// [`Layout::next`] has computed from `previous`. Each node keeps its number of partitions, and receives as many as
    /// before.
    ///
    /// # Panics
    /// If the layout is not a valid successor of `previous`.
    #[must_use]
    pub fn balance_cores(self, previous: &Layout, shard_map: impl Fn(NodeId) -> ShardMap) -> Layout {
        let retained = previous.retained_replicas(self.nodes(), &Vec::from_iter(0..self.nodes().len()));
        let mut search = Search::new(&self, &retained, shard_map);
        search.run();
        let mut replicas = std::mem::take(&mut search.replicas);
        for (replicas, retained) in replicas.iter_mut().zip(&retained) {
            replicas.sort_by_key(|node| retained.iter().position(|held| held == node).unwrap_or(retained.len()));
        }
        balance_primaries(&mut replicas, self.nodes().len());
        search.balance_primary_cores(&mut replicas);
        let balanced = Layout::new(self.id().number, self.replication(), self.nodes().to_vec(), replicas.concat());
        assert_eq!(balanced.validate(Some(previous)), Ok(()), "swaps must keep a layout valid");
        balanced
    }
}

/// A partition on a node, which is an index into the nodes of the layout.
#[derive(Clone, Copy)]
struct Replica {
    partition: Partition,
    node: u16,
}

struct NodeLoad {
    /// The node's position in [`Domains::order`].
    position: usize,
    /// The node's zone, as an index into [`Domains::all`].
    zone: usize,
    shard_map: ShardMap,
    /// Number of partitions on each core.
    cores: Vec<i64>,
    /// The partitions that the node replicates in both layouts.
    kept: Vec<Partition>,
}

struct Search<'a> {
    domains: Domains<'a>,
    /// For each partition, the nodes that already store it.
    retained: &'a [Vec<u16>],
    replicas: Vec<Vec<u16>>,
    nodes: Vec<NodeLoad>,
    /// The replicas that have to be copied.
    moved: Vec<Replica>,
    /// How far the sum of the squared loads is above its minimum, at which the cores of a node differ by at most one.
    excess: i64,
}

impl NodeLoad {
    fn add(&mut self, partition: Partition, count: i64) {
        self.cores[self.shard_map.core_of(partition).index()] += count;
    }

    fn excess(&self) -> i64 {
        let total: i64 = self.cores.iter().sum();
        let count = i64::from(self.shard_map.count);
        let (floor, remainder) = (total / count, total % count);
        let minimum = remainder * (floor + 1).pow(2) + (count - remainder) * floor.pow(2);
        self.cores.iter().map(|load| load.pow(2)).sum::<i64>() - minimum
    }

    /// Returns how the sum of the squared loads changes if the node replaces one partition by another.
    fn cost_of_replacing(&self, old: Partition, new: Partition) -> i64 {
        let (from, to) = (self.shard_map.core_of(old), self.shard_map.core_of(new));
        if from == to { 0 } else { 2 * (self.cores[to.index()] - self.cores[from.index()] + 1) }
    }
}

impl<'a> Search<'a> {
    fn new(layout: &'a Layout, retained: &'a [Vec<u16>], shard_map: impl Fn(NodeId) -> ShardMap) -> Search<'a> {
        let domains = Domains::new(layout.nodes(), layout.replica_count());
        let mut nodes = Vec::new();
        for (position, (&index, zone)) in domains.order.iter().zip(domains.zones()).enumerate() {
            let shard_map = shard_map(layout.nodes()[index].id);
            let cores = vec![0; shard_map.count.into()];
            nodes.push(NodeLoad { position, zone, shard_map, cores, kept: Vec::new() });
        }
        nodes.sort_by_key(|node| domains.order[node.position]);
        let mut replicas = Vec::new();
        let mut moved = Vec::new();
        for (partition, retained) in (0..layout.partitions()).map(Partition).zip(retained) {
            replicas.push(layout.replica_indices(partition).to_vec());
            for &node in layout.replica_indices(partition) {
                nodes[usize::from(node)].add(partition, 1);
                if retained.contains(&node) {
                    nodes[usize::from(node)].kept.push(partition);
                } else {
                    moved.push(Replica { partition, node });
                }
            }
        }
        let excess = nodes.iter().map(NodeLoad::excess).sum();
        Search { domains, retained, replicas, nodes, moved, excess }
    }

    /// Reorders `replicas` as if each core were a node. This undoes little of the balance between nodes, because it
    /// moves as few primaries as it can.
    fn balance_primary_cores(&self, replicas: &mut [Vec<u16>]) {
        let mut cores = Vec::new();
        let mut first_cores = Vec::new();
        for (node, load) in (0..).zip(&self.nodes) {
            first_cores.push(cores.len());
            cores.extend(std::iter::repeat_n::<u16>(node, load.cores.len()));
        }
        let mut by_core: Vec<Vec<usize>> = Vec::new();
        for (partition, nodes) in (0..).map(Partition).zip(&*replicas) {
            let core_of =
                |node: &u16| first_cores[usize::from(*node)] + self.node(*node).shard_map.core_of(partition).index();
            by_core.push(nodes.iter().map(core_of).collect());
        }
        balance_primaries(&mut by_core, cores.len());
        for (nodes, ordered) in replicas.iter_mut().zip(by_core) {
            *nodes = ordered.into_iter().map(|core| cores[core]).collect();
        }
    }

    /// Tries both kinds of swap for each moved replica, with pseudo-random partners that are the same on every node.
    fn run(&mut self) {
        for round in 0..MAX_ROUNDS {
            for index in 0..self.moved.len() {
                if self.excess == 0 {
                    return;
                }
                let random = seahash::hash(&(round << 32 | index as u64).to_le_bytes());
                self.swap_with_moved(index, random);
                self.swap_with_kept(index, random);
            }
        }
    }

    fn swap_with_moved(&mut self, index: usize, random: u64) {
        let Some(other) = pick(random, self.moved.len()) else { return };
        let (a, b) = (self.moved[index], self.moved[other]);
        if self.try_swap(a, b) {
            self.moved[index].partition = b.partition;
            self.moved[other].partition = a.partition;
        }
    }

    fn swap_with_kept(&mut self, index: usize, random: u64) {
        let moved = self.moved[index];
        let partition = usize::from(moved.partition.0);
        let mut donors = self.retained[partition].iter().filter(|node| !self.replicas[partition].contains(node));
        let Some(&node) = pick(random >> 48, donors.clone().count()).and_then(|donor| donors.nth(donor)) else {
            return;
        };
        let Some(other) = pick(random, self.node(node).kept.len()) else { return };
        let kept = Replica { partition: self.node(node).kept[other], node };
        if self.try_swap(moved, kept) {
            self.moved[index].partition = kept.partition;
            self.nodes[usize::from(node)].kept[other] = moved.partition;
        }
    }

    /// Swaps the partitions of two replicas, unless that is invalid or makes the cores less even.
    fn try_swap(&mut self, a: Replica, b: Replica) -> bool {
        let cost = self.node(a.node).cost_of_replacing(a.partition, b.partition)
            + self.node(b.node).cost_of_replacing(b.partition, a.partition);
        if cost > 0 || !self.can_move(a, b.node) || !self.can_move(b, a.node) {
            return false;
        }
        self.move_to(a, b.node);
        self.move_to(b, a.node);
        self.excess += cost;
        true
    }

    /// Returns whether all regions and zones stay within their bounds if a replica moves to another node.
    fn can_move(&self, replica: Replica, to: u16) -> bool {
        let before = &self.replicas[usize::from(replica.partition.0)];
        let after = before.iter().map(|&node| if node == replica.node { to } else { node });
        let is_within_bounds = |domain: usize| {
            let domain = &self.domains.all[domain];
            let count = after.clone().filter(|&node| domain.nodes.contains(&self.node(node).position)).count();
            (domain.min..=domain.max).contains(&count)
        };
        let (old, new) = (self.node(replica.node).zone, self.node(to).zone);
        !before.contains(&to)
            && (old == new || self.domains.ancestry(old).chain(self.domains.ancestry(new)).all(is_within_bounds))
    }

    fn move_to(&mut self, replica: Replica, to: u16) {
        for node in &mut self.replicas[usize::from(replica.partition.0)] {
            if *node == replica.node {
                *node = to;
            }
        }
        self.nodes[usize::from(replica.node)].add(replica.partition, -1);
        self.nodes[usize::from(to)].add(replica.partition, 1);
    }

    fn node(&self, index: u16) -> &NodeLoad {
        &self.nodes[usize::from(index)]
    }
}

/// Returns an index below `len`, or `None` if there is none.
fn pick(random: u64, len: usize) -> Option<usize> {
    usize::try_from(random.checked_rem(len as u64)?).ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::ring::{LayoutNode, ReplicationConfig};

    /// Creates the nodes with these numbers, assigned to `zones` zones round-robin.
    fn nodes(numbers: std::ops::Range<u64>, zones: u64) -> Vec<LayoutNode> {
        numbers.map(|number| node(number, &format!("zone-{}", number % zones), 1)).collect()
    }

    fn node(number: u64, zone: &str, weight: u32) -> LayoutNode {
        LayoutNode { id: NodeId(seahash::hash(&number.to_le_bytes())), data_dir_id: 1, zone: zone.into(), weight }
    }

    /// Returns how many partitions each node of `next` has to copy.
    fn gains(previous: &Layout, next: &Layout) -> Vec<usize> {
        let gains = |node: &LayoutNode| {
            let partitions = (0..next.partitions()).map(Partition);
            partitions.filter(|p| next.is_replica(node.id, *p) && !previous.is_replica(node.id, *p)).count()
        };
        next.nodes().iter().map(gains).collect()
    }

    /// Returns the highest ratio between a node's fullest core and its mean.
    fn imbalance(layout: &Layout, count: u16, salt: fn(NodeId) -> u64) -> f64 {
        let mut loads = vec![vec![0_u32; count.into()]; layout.nodes().len()];
        for partition in (0..layout.partitions()).map(Partition) {
            for node in layout.replica_indices(partition).iter().map(|node| usize::from(*node)) {
                loads[node][ShardMap { count, salt: salt(layout.nodes()[node].id) }.core_of(partition).index()] += 1;
            }
        }
        let ratio = |cores: &Vec<u32>| {
            f64::from(cores.iter().max().unwrap() * u32::from(count)) / f64::from(cores.iter().sum::<u32>())
        };
        loads.iter().map(ratio).fold(0.0, f64::max)
    }

    /// Bootstraps a cluster with the documented number of partitions, adds a node, and removes another. Returns the
    /// highest imbalance of the three layouts.
    fn imbalance_through_changes(size: u64, count: u16, zones: u64, salt: fn(NodeId) -> u64) -> f64 {
        let partitions = (4 * u16::try_from(size + 1).unwrap() * count).next_power_of_two().max(1_024);
        let replication = ReplicationConfig::default();
        let mut layout = Layout::bootstrap(partitions, replication, nodes(0..1, zones).remove(0));
        let mut highest = 0.0;
        for members in [0..size, 0..size + 1, 1..size + 1] {
            let next = layout.next(nodes(members, zones), replication);
            layout = next.balance_cores(&layout, |node| ShardMap { count, salt: salt(node) });
            highest = imbalance(&layout, count, salt).max(highest);
        }
        highest
    }

    /// Checks a cluster with one salt, and one with a salt for each node, as version 0.1.0 has created them.
    fn assert_even_through_changes(size: u64, count: u16, zones: u64) {
        let shared = imbalance_through_changes(size, count, zones, |_| 42);
        let separate = imbalance_through_changes(size, count, zones, |node| node.0);
        assert!(shared.max(separate) <= 1.15, "{size} nodes of {count} cores in {zones} zones: {shared}, {separate}");
    }

    #[test]
    fn cores_stay_even_through_joins_and_removals() {
        for (size, count) in [(3, 16), (3, 64), (5, 24), (12, 32), (30, 16)] {
            for zones in [1, 2, 3, 1_000] {
                assert_even_through_changes(size, count, zones);
            }
        }
    }

    /// Returns the layout of 16 cores per node after these memberships.
    fn after_history(history: impl Iterator<Item = std::ops::Range<u64>>, zones: u64) -> Layout {
        let replication = ReplicationConfig::default();
        let mut layout = Layout::bootstrap(2_048, replication, nodes(0..1, zones).remove(0));
        for members in history {
            layout = layout.next(nodes(members, zones), replication).balance_cores(&layout, |_| SIXTEEN_CORES);
        }
        layout
    }

    const SIXTEEN_CORES: ShardMap = ShardMap { count: 16, salt: 42 };

    #[test]
    fn work_spreads_over_survivors_and_cores_after_any_history() {
        for zones in [1, 3] {
            let by_threes = after_history((1..=6).map(|step| 0..3 * step), zones);
            let halved = after_history([0..36, 0..18].into_iter(), zones);
            let replaced = after_history((0..=6).map(|step| 3 * step..18 + 3 * step), zones);
            for layout in [by_threes, halved, replaced] {
                let (mut takeovers, mut primaries) = (BTreeMap::new(), BTreeMap::new());
                for partition in (0..layout.partitions()).map(Partition) {
                    let replicas = Vec::from_iter(layout.replicas(partition));
                    *takeovers.entry((replicas[0], replicas[1])).or_insert(0) += 1;
                    *primaries.entry((replicas[0], SIXTEEN_CORES.core_of(partition))).or_insert(0) += 1;
                }
                let (takeover, fullest) = (takeovers.values().max().unwrap(), primaries.values().max().unwrap());
                assert!(*takeover <= 2_048 / 18 * 2 / 5, "one survivor takes over {takeover} partitions");
                assert!(*fullest <= 2_048 * 14 / (18 * 16 * 10), "one core is primary for {fullest} partitions");
            }
        }
    }

    #[test]
    fn cores_of_a_hundred_nodes_stay_even() {
        assert_even_through_changes(100, 32, 3);
    }

    fn any_nodes() -> impl Strategy<Value = Vec<LayoutNode>> {
        let zone = prop::sample::select(vec!["", "a", "b", "eu/a", "eu/b", "eu/c", "us/a", "us/b"]);
        prop::collection::btree_map(0..12_u64, (zone, 1..=3_u32), 1..=10)
            .prop_map(|nodes| nodes.into_iter().map(|(number, (zone, weight))| node(number, zone, weight)).collect())
    }

    proptest! {
        #[test]
        fn balancing_is_valid_and_moves_nothing_more(before in any_nodes(), after in any_nodes(), n in 1..=6_u8) {
            let replication = ReplicationConfig { n, r: 1, w: 1 };
            let previous = Layout::bootstrap(16, replication, before[0].clone()).next(before, replication);
            let next = previous.next(after, replication);
            let shard_map = |node: NodeId| ShardMap { count: 1 + (node.0 % 4) as u16, salt: node.0 };
            let balanced = next.clone().balance_cores(&previous, shard_map);
            prop_assert_eq!(balanced.validate(Some(&previous)), Ok(()));
            prop_assert_eq!(balanced.partition_counts(), next.partition_counts());
            prop_assert_eq!(gains(&previous, &balanced), gains(&previous, &next));
        }
    }
}
