//! Tests of partitioning, layouts and views.

use std::collections::BTreeSet;

use proptest::prelude::*;
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::ring::{InvalidLayout, LayoutId, Partition, Ring, ShardMap, region_of};
use sloop_wire::types::{CoreId, Key, NodeId, hash_tag};

use super::*;
use crate::ids::ClusterVersion;

fn key(n: u32) -> Key {
    Key::new(n.to_le_bytes()).unwrap()
}

#[test]
fn keys_spread_evenly_over_partitions() {
    let ring = Ring::new(16);
    let mut counts = [0; 16];
    for n in 0..16_000 {
        counts[usize::from(ring.partition(&key(n)).0)] += 1;
    }
    assert!(counts.iter().all(|&keys| (850..1_150).contains(&keys)), "{counts:?}");
}

#[test]
fn single_partition_ring_holds_every_key() {
    assert_eq!(Ring::new(1).partition(&key(7)), Partition(0));
}

#[test]
fn key_placement_is_stable() {
    assert_eq!(Key::new("cart:17").unwrap().ring_hash(), 0x7920_2bf2_4fa6_9069);
    assert_eq!(ShardMap { count: 7, salt: 42 }.core_of(Partition(900)), CoreId(0));
}

#[test]
fn hash_tag_determines_only_the_partition() {
    let hash = |key: &str| Key::new(key).unwrap().ring_hash();
    let ring = Ring::new(MAX_PARTITIONS);
    let partition_of = |key: &str| ring.partition(&Key::new(key).unwrap());
    let tags = [("{17}", "17"), ("cart:{17}/apples", "17"), ("{17}{18}", "17"), ("}{17}", "17"), ("{{17}", "{17")];
    for (key, tagged) in tags {
        assert_eq!(hash_tag(key.as_bytes()), Some(tagged.as_bytes()), "{key}");
        assert_eq!(
            (partition_of(key), hash(key) << 16),
            (partition_of(tagged), seahash::hash(key.as_bytes()) << 16),
            "{key}"
        );
    }
    for key in ["17", "{17", "17}", "}17{", "{}17", "{}{17}"] {
        assert_eq!((hash_tag(key.as_bytes()), hash(key)), (None, seahash::hash(key.as_bytes())), "{key}");
    }
    assert_eq!(hash("{cart:17}/apples"), 0x7920_a2f2_65af_eb5b);
}

#[test]
fn ring_is_dealt_evenly_to_cores() {
    for (partitions, count) in [(16, 3), (16, 16), (1_024, 7), (1_024, 48), (1_024, 64), (MAX_PARTITIONS, 1_000)] {
        let mut loads = vec![0; usize::from(count)];
        for partition in (0..partitions).map(Partition) {
            loads[ShardMap { count, salt: count.into() }.core_of(partition).index()] += 1;
        }
        let even = partitions / count..=partitions.div_ceil(count);
        assert!(loads.iter().all(|load| even.contains(load)), "{loads:?}");
    }
}

#[test]
fn salts_spread_a_partition_over_different_cores() {
    let core = |salt| ShardMap { count: 8, salt }.core_of(Partition(3));
    let cores: BTreeSet<_> = (0..64).map(core).collect();
    assert_eq!(cores.len(), 8);
}

const REPLICATION: ReplicationConfig = ReplicationConfig { n: 3, r: 2, w: 2 };

fn replication(n: u8) -> ReplicationConfig {
    ReplicationConfig { n, r: 1, w: 1 }
}

fn layout_node(node: u64, zone: &str, weight: u32) -> LayoutNode {
    // Ids are hashes, so their order differs from the order in which nodes join.
    LayoutNode { id: NodeId(seahash::hash(&node.to_le_bytes())), data_dir_id: node.into(), zone: zone.into(), weight }
}

/// Creates nodes of weight 1, assigned to zones round-robin.
fn uniform_nodes(nodes: std::ops::Range<u64>, zones: u64) -> Vec<LayoutNode> {
    nodes.map(|node| layout_node(node, &format!("zone-{}", node % zones), 1)).collect()
}

fn bootstrapped(partitions: u16) -> Layout {
    Layout::bootstrap(partitions, REPLICATION, layout_node(0, "zone-0", 1))
}

/// Returns how many replicas moved, and the lower bound that the new loads imply. A node that changes its zone or
/// weight keeps its replicas.
fn moves(before: &Layout, after: &Layout) -> (usize, usize) {
    let held = |layout: &Layout, node: &LayoutNode, partition| {
        let is_same = |other: &LayoutNode| (other.id, other.data_dir_id) == (node.id, node.data_dir_id);
        layout.nodes().iter().any(is_same) && layout.is_replica(node.id, partition)
    };
    let partitions = || (0..after.partitions()).map(Partition);
    let mut moves = (0, 0);
    for (node, load) in after.nodes().iter().zip(after.partition_counts()) {
        let had = partitions().filter(|partition| held(before, node, *partition)).count();
        let got = partitions().filter(|p| held(after, node, *p) && !held(before, node, *p)).count();
        moves.0 += got;
        moves.1 += (load as usize).saturating_sub(had);
    }
    moves
}

/// Enumerates every valid layout. The number grows exponentially with nodes and partitions.
fn all_valid(before: &Layout, nodes: &[LayoutNode], config: ReplicationConfig) -> Vec<Layout> {
    let mut sorted = nodes.to_vec();
    sorted.sort_by_key(|node| node.id);
    let replica_count = nodes.len().min(usize::from(config.n));
    let subsets = even_subsets(&sorted, replica_count);
    let mut placements = vec![vec![]];
    for _ in 0..before.partitions() {
        let longer =
            |placed: &Vec<u16>| subsets.iter().map(|replicas| [&placed[..], replicas].concat()).collect::<Vec<_>>();
        placements = placements.iter().flat_map(longer).collect();
    }
    let layout = |replicas| Layout::new(before.id().number + 1, config, sorted.clone(), replicas);
    let shares = ideal_shares(&sorted, before.partitions(), replica_count);
    placements.into_iter().map(layout).filter(|layout| meets_rules(layout, &shares)).collect()
}

/// An independent implementation of the rules, for a few nodes.
fn is_valid(layout: &Layout) -> bool {
    meets_rules(layout, &ideal_shares(layout.nodes(), layout.partitions(), layout.replica_count()))
}

fn meets_rules(layout: &Layout, shares: &[f64]) -> bool {
    let is_near = |(load, share): (u32, &f64)| (f64::from(load) - share).abs() < 1.0 - 1e-6;
    layout.partition_counts().into_iter().zip(shares).all(is_near)
        && layout.all_replica_indices().chunks(layout.replica_count()).all(|set| is_even(layout.nodes(), set))
}

/// Returns whether no replica could move to a region, or to a zone of its own region, that has two replicas fewer.
fn is_even(nodes: &[LayoutNode], replicas: &[u16]) -> bool {
    let zone = |node: &u16| &*nodes[usize::from(*node)].zone;
    let region = |node: &u16| region_of(zone(node));
    let in_zone = |node: &u16| replicas.iter().filter(|other| zone(other) == zone(node)).count();
    let in_region = |node: &u16| replicas.iter().filter(|other| region(other) == region(node)).count();
    let used: Vec<_> = replicas.iter().map(|node| (region(node), in_region(node), in_zone(node))).collect();
    (0..nodes.len() as u16).filter(|node| !replicas.contains(node)).all(|free| {
        let to = (region(&free), in_region(&free), in_zone(&free));
        used.iter().all(|from| if from.0 == to.0 { from.2 <= to.2 + 1 } else { from.1 <= to.1 + 1 })
    })
}

/// Enumerates the evenly spread sets of replicas.
fn even_subsets(nodes: &[LayoutNode], replica_count: usize) -> Vec<Vec<u16>> {
    (0..1_u32 << nodes.len())
        .map(|subset| (0..nodes.len() as u16).filter(|node| subset >> node & 1 == 1).collect::<Vec<_>>())
        .filter(|subset| subset.len() == replica_count && is_even(nodes, subset))
        .collect()
}

/// Finds the share of each node by numerical search, within the bounds that the even sets of replicas show.
fn ideal_shares(nodes: &[LayoutNode], partitions: u16, replica_count: usize) -> Vec<f64> {
    let partitions = f64::from(partitions);
    let subsets = even_subsets(nodes, replica_count);
    let demand = |group: &Vec<u16>| {
        let counts = subsets.iter().map(|set| set.iter().filter(|node| group.contains(node)).count());
        let weight: u32 = group.iter().map(|node| nodes[usize::from(*node)].weight).sum();
        let bounds = [counts.clone().min(), counts.max()].map(|count| partitions * count.unwrap() as f64);
        (f64::from(weight), bounds[0], bounds[1])
    };
    let levels: [fn(&LayoutNode) -> String; 3] =
        [|node| region_of(&node.zone).to_owned(), |node| node.zone.to_string(), |node| node.id.to_string()];
    let mut groups = vec![((0..nodes.len() as u16).collect::<Vec<_>>(), partitions * replica_count as f64)];
    for name in levels {
        for (group, total) in std::mem::take(&mut groups) {
            let mut children = std::collections::BTreeMap::<String, Vec<u16>>::new();
            for node in group {
                children.entry(name(&nodes[usize::from(node)])).or_default().push(node);
            }
            let parts = proportional_shares(total, &children.values().map(demand).collect::<Vec<_>>());
            groups.extend(children.into_values().zip(parts));
        }
    }
    groups.sort_by_key(|(group, _)| group[0]);
    groups.into_iter().map(|(_, share)| share).collect()
}

/// Scales the weights by a common factor, found by bisection, so that their clamped values add up to `total`.
fn proportional_shares(total: f64, demands: &[(f64, f64, f64)]) -> Vec<f64> {
    let scaled = |factor: f64| demands.iter().map(move |(weight, min, max)| (factor * weight).clamp(*min, *max));
    let mut low = 0.0;
    let mut high = total + 1.0;
    for _ in 0..200 {
        let factor = (low + high) / 2.0;
        if scaled(factor).sum::<f64>() < total { low = factor } else { high = factor }
    }
    scaled(high).collect()
}

fn few_nodes() -> impl Strategy<Value = Vec<LayoutNode>> {
    let node = (0..6_usize, prop_oneof![3 => Just(1_u32), 1 => 1..6_u32]);
    (prop::collection::btree_map(0..6_u64, node, 1..=5), any::<bool>()).prop_map(|(nodes, has_zones)| {
        let zone = |zone: usize| if has_zones { ["eu/a", "eu/a", "eu/b", "us/a", "us/b", "asia"][zone] } else { "" };
        nodes.into_iter().map(|(node, (in_zone, weight))| layout_node(node, zone(in_zone), weight)).collect()
    })
}

/// Generates clusters with arbitrary sizes, zones and weights.
fn any_nodes(max_nodes: u64) -> impl Strategy<Value = Vec<LayoutNode>> {
    let picks = prop::collection::vec((any::<bool>(), 0..1_000_u64, 1..8_u32), max_nodes as usize);
    let zones = || prop_oneof![Just(1_u64), 2..6_u64, Just(1_000)];
    (picks, 1..=max_nodes, zones(), zones(), any::<bool>()).prop_map(|(picks, nodes, regions, racks, is_weighted)| {
        let picked = picks.into_iter().enumerate().filter(|(index, (is_in, ..))| *index == 0 || *is_in);
        let node = |(index, (_, zone, weight)): (usize, (bool, u64, u32))| {
            let zone = format!("{}/{}", zone % regions, zone / regions % racks);
            layout_node(index as u64, &zone, if is_weighted { weight } else { 1 })
        };
        picked.take(nodes as usize).map(node).collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn next_layout_moves_the_fewest_replicas(
        first in few_nodes(), second in few_nodes(), n in 1..=4_u8, partitions in 0..=2_u32,
    ) {
        let partitions = 1 << partitions;
        let before = Layout::bootstrap(partitions, replication(n), layout_node(0, "", 1)).next(first, replication(n));
        let after = before.next(second.clone(), replication(n));
        let valid = all_valid(&before, &second, replication(n));
        prop_assert!(!valid.is_empty(), "a valid layout always exists");
        prop_assert!(is_valid(&after));
        let fewest = valid.iter().map(|layout| moves(&before, layout).0).min().unwrap();
        prop_assert_eq!(moves(&before, &after).0, fewest);
    }

    #[test]
    fn validation_matches_independent_implementation(
        nodes in few_nodes(), n in 1..=3_u8, replicas in prop::collection::vec(0..5_u16, 12),
    ) {
        let next = bootstrapped(4).next(nodes.clone(), replication(n));
        let mut mutated: Vec<u16> = next.all_replica_indices().to_vec();
        for (replica, choice) in mutated.iter_mut().zip(replicas) {
            if choice == 0 {
                *replica = (*replica + 1) % nodes.len() as u16;
            }
        }
        let mutated = Layout::new(2, replication(n), next.nodes().to_vec(), mutated);
        if mutated.validate_structure().is_ok() {
            prop_assert_eq!(mutated.validate(Some(&bootstrapped(4))).is_ok(), is_valid(&mutated));
        }
    }

    /// `next` validates every layout that it returns, so this also tests the rules.
    #[test]
    fn any_clusters_can_be_queued_each_other(
        kinds in prop::collection::vec((any_nodes(60), 1..=9_u8), 1..5), partitions in 3..=8_u32,
    ) {
        let mut layout = bootstrapped(1 << partitions);
        for (nodes, n) in kinds {
            let next = layout.next(nodes.clone(), replication(n));
            let mut backwards = nodes;
            backwards.reverse();
            prop_assert_eq!(&next, &layout.next(backwards, replication(n)), "node order must not matter");
            prop_assert!(primaries_are_balanced(&next));
            prop_assert!(next.all_replica_indices().chunks(next.replica_count()).all(|set| is_even(next.nodes(), set)));
            layout = next;
        }
    }
}

/// Returns the number of partitions for which each node is the primary replica.
fn primary_counts(layout: &Layout) -> Vec<u32> {
    let mut counts = vec![0; layout.nodes().len()];
    for &index in layout.all_replica_indices().iter().step_by(layout.replica_count()) {
        counts[usize::from(index)] += 1;
    }
    counts
}

fn primaries_are_balanced(layout: &Layout) -> bool {
    let n = layout.replica_count() as u32;
    let mut counts = primary_counts(layout).into_iter().zip(layout.partition_counts());
    counts.all(|(primaries, load)| (load / n..=load.div_ceil(n)).contains(&primaries))
}

#[test]
fn nothing_moves_when_nothing_changes() {
    for (nodes, zones) in [(1, 1), (3, 1), (7, 3), (50, 5), (64, 64)] {
        let layout = bootstrapped(1_024).next(uniform_nodes(0..nodes, zones), REPLICATION);
        let same = layout.next(uniform_nodes(0..nodes, zones), REPLICATION);
        assert_eq!((same.all_replica_indices(), same.id().number), (layout.all_replica_indices(), 3), "{nodes} nodes");
    }
}

#[test]
fn clusters_grow_and_shrink_with_the_fewest_moves() {
    for zones in [1, 3, 7, 1_000] {
        let mut layout = bootstrapped(256);
        for nodes in [2, 3, 4, 5, 6, 9, 20, 21, 50, 49, 30, 29, 10, 7, 4, 3, 2] {
            let next = layout.next(uniform_nodes(0..nodes, zones), REPLICATION);
            let (moved, min) = moves(&layout, &next);
            assert_eq!(moved, min, "{nodes} nodes, {zones} zones: more moves than necessary");
            layout = next;
        }
    }
}

#[test]
fn replaced_data_directory_counts_as_empty() {
    let before = bootstrapped(64).next(uniform_nodes(0..3, 1), REPLICATION);
    let mut replaced = uniform_nodes(0..3, 1);
    replaced[1].data_dir_id = 77;
    let after = before.next(replaced, REPLICATION);
    assert_eq!(moves(&before, &after).0, 64);
}

#[test]
fn zones_take_precedence_over_weights() {
    // Takes each node's zone and weight, and returns its load. There are 3 * 64 = 192 replicas in each case.
    let loads = |nodes: &[(&str, u32)]| -> Vec<u32> {
        let nodes: Vec<_> = (0..).zip(nodes).map(|(i, (zone, weight))| layout_node(i, zone, *weight)).collect();
        let layout = bootstrapped(64).next(nodes.clone(), REPLICATION);
        let index = |node: &LayoutNode| layout.nodes().iter().position(|other| other.id == node.id).unwrap();
        nodes.iter().map(|node| layout.partition_counts()[index(node)]).collect()
    };
    assert_eq!(loads(&[("", 1), ("", 1), ("", 2), ("", 2)]), [32, 32, 64, 64]);
    let mut capped = loads(&[("", 1), ("", 1), ("", 1), ("", 100)]);
    assert_eq!(capped[3], 64, "no node holds a partition twice");
    capped.sort_unstable();
    assert_eq!(capped, [42, 43, 43, 64]);
    assert_eq!(loads(&[("a", 1), ("b", 1), ("c", 1), ("c", 1)]), [64, 64, 32, 32]);
    let scarce = loads(&[("a", 1), ("b", 1), ("b", 1), ("b", 1), ("b", 4)]);
    assert_eq!((scarce[0], scarce[4]), (64, 64), "the small zone has a replica of each partition");
}

#[test]
fn replicas_spread_over_regions_then_racks() {
    // Takes the size of each zone, and returns the distinct ways in which partitions are spread over them.
    let spreads = |n: u8, zones: &[(&str, usize)]| -> Vec<Vec<usize>> {
        let names = zones.iter().flat_map(|(zone, size)| vec![*zone; *size]);
        let nodes = (0..).zip(names).map(|(i, zone)| layout_node(i, zone, 1)).collect();
        let layout = bootstrapped(64).next(nodes, replication(n));
        let count = |set: &[u16], zone| set.iter().filter(|i| &*layout.nodes()[usize::from(**i)].zone == zone).count();
        let spread = |set| zones.iter().map(|(zone, _)| count(set, *zone)).collect();
        layout.all_replica_indices().chunks(n.into()).map(spread).collect::<BTreeSet<_>>().into_iter().collect()
    };
    assert_eq!(spreads(6, &[("a", 4), ("b", 4)]), [[3, 3]]);
    assert_eq!(spreads(6, &[("a", 3), ("b", 3), ("c", 9)]), [[2, 2, 2]]);
    assert_eq!(spreads(6, &[("a", 1), ("b", 4), ("c", 4)]), [[1, 2, 3], [1, 3, 2]]);
    assert_eq!(spreads(4, &[("eu/a", 3), ("eu/b", 3), ("us/a", 2)]), [[1, 1, 2]]);
    assert_eq!(spreads(2, &[("eu/a", 2), ("eu/b", 2), ("us/a", 1)]), [[0, 1, 1], [1, 0, 1]]);
}

#[test]
fn failed_node_load_spreads_widely() {
    let layout = bootstrapped(1_024).next(uniform_nodes(0..100, 1), REPLICATION);
    for node in layout.nodes() {
        let with = |partition: &Partition| layout.is_replica(node.id, *partition);
        let shared = (0..1_024).map(Partition).filter(with).flat_map(|partition| layout.replicas(partition));
        let others = shared.collect::<BTreeSet<_>>().len() - 1;
        assert!(others >= 25, "{} shares its partitions with only {others} nodes", node.id);
    }
}

#[test]
fn computes_layouts_of_500_nodes() {
    let mut layout = bootstrapped(1_024);
    for (nodes, zones) in [(0..500, 1), (0..499, 1), (3..500, 1), (0..500, 5), (0..500, 1_000)] {
        layout = layout.next(uniform_nodes(nodes, zones), REPLICATION);
    }
    assert!(primaries_are_balanced(&layout));
}

#[test]
fn layout_and_hash_are_stable() {
    let nodes = [(0, "a", 1), (1, "b", 2), (2, "b", 1), (3, "c", 3), (4, "d", 1)];
    let nodes = nodes.map(|(i, zone, weight)| layout_node(i, zone, weight));
    let layout = bootstrapped(16).next(nodes.into(), REPLICATION);
    let replicas: Vec<String> = layout.all_replica_indices().iter().map(u16::to_string).collect();
    assert_eq!(
        (replicas.concat(), layout.id().hash),
        ("340143314240431134214402420214421402042042214024".to_owned(), 0x97fa_037a_64c5_464a)
    );
}

#[test]
fn validation_reports_each_violation() {
    let good = bootstrapped(4).next(uniform_nodes(0..4, 1), REPLICATION);
    let with = |change: fn(&mut Vec<LayoutNode>, &mut Vec<u16>, &mut ReplicationConfig)| {
        let mut nodes = good.nodes().to_vec();
        let mut replicas = good.all_replica_indices().to_vec();
        let mut config = REPLICATION;
        change(&mut nodes, &mut replicas, &mut config);
        let id = Layout::new(2, config, nodes.clone(), replicas.clone()).id();
        Layout::from_parts(id, config, nodes, replicas)
            .and_then(|layout| layout.validate(Some(&bootstrapped(4))))
            .unwrap_err()
    };
    let node = |index: usize| good.nodes()[index].id;

    assert_eq!(with(|nodes, _, _| nodes.clear()), InvalidLayout::NodeCount { nodes: 0 });
    assert_eq!(with(|nodes, _, _| nodes.swap(1, 2)), InvalidLayout::NodeOrder { node: node(1) });
    assert_eq!(with(|nodes, _, _| nodes[1] = nodes[0].clone()), InvalidLayout::NodeOrder { node: node(0) });
    assert_eq!(with(|nodes, _, _| nodes[3].weight = 0), InvalidLayout::Weight { node: node(3), weight: 0 });
    let long = with(|nodes, _, _| nodes[0].zone = "z".repeat(65).into());
    assert_eq!(long, InvalidLayout::ZoneName { node: node(0), bytes: 65 });
    assert_eq!(with(|_, _, config| config.n = 0), InvalidLayout::Quorums { n: 0, r: 2, w: 2 });
    assert_eq!(with(|_, _, config| config.w = 4), InvalidLayout::Quorums { n: 3, r: 2, w: 4 });
    assert_eq!(
        with(|_, replicas, _| replicas.truncate(9)),
        InvalidLayout::ReplicaCount { replicas: 9, replication_factor: 3 }
    );
    assert_eq!(
        with(|_, replicas, _| replicas.clear()),
        InvalidLayout::ReplicaCount { replicas: 0, replication_factor: 3 }
    );
    assert_eq!(
        with(|_, replicas, _| replicas[5] = 4),
        InvalidLayout::NodeIndex { partition: Partition(1), index: 4, nodes: 4 }
    );
    let twice = with(|_, replicas, _| replicas[4] = replicas[3]);
    assert!(matches!(twice, InvalidLayout::DuplicateReplica { partition: Partition(1), .. }), "{twice}");
    let zones = with(|nodes, _, _| {
        for (node, zone) in nodes.iter_mut().zip(["a", "a", "b", "c"]) {
            node.zone = zone.into();
        }
    });
    assert!(matches!(zones, InvalidLayout::Zones { found: 2, min: 1, max: 1, .. }), "{zones}");
    let load = with(|nodes, _, _| nodes[0].weight = 2);
    assert!(matches!(load, InvalidLayout::Load { .. }), "{load}");

    let third = good.next(uniform_nodes(0..4, 1), REPLICATION);
    assert_eq!(third.validate(Some(&bootstrapped(4))), Err(InvalidLayout::Number { found: 3, previous: 1 }));
    assert_eq!(third.validate(None), Ok(()), "without a predecessor, any number is valid");
    assert_eq!(good.validate(Some(&bootstrapped(8))), Err(InvalidLayout::Partitions { found: 4, expected: 8 }));
    let mut id = good.id();
    id.hash ^= 1;
    let forged = Layout::from_parts(id, REPLICATION, good.nodes().to_vec(), good.all_replica_indices().to_vec());
    assert_eq!(forged, Err(InvalidLayout::Hash { claimed: id.hash, found: good.id().hash }));
}

#[test]
fn higher_number_wins_then_lower_hash() {
    let id = |number, hash| LayoutId { number, hash };
    assert!(id(3, 9).is_newer_than(id(2, 1)));
    assert!(id(2, 1).is_newer_than(id(2, 9)));
    assert!(!id(2, 9).is_newer_than(id(2, 9)));
}

fn view(liveness: impl Fn(u64) -> Liveness) -> View {
    let layout = bootstrapped(64).next(uniform_nodes(0..6, 1), REPLICATION);
    let member = |index: u64| Member {
        node: layout_node(index, "", 1).id,
        name: format!("node-{index}").into(),
        data_dir_id: 0,
        boot_id: 0,
        is_removed: false,
        is_rolled_back: false,
        address: ([127, 0, 0, 1], 7_600).into(),
        http: ([127, 0, 0, 1], 7_601).into(),
        cores: ShardMap { count: 2, salt: index },
        liveness: liveness(index),
        rtt: std::time::Duration::ZERO,
        proximity: super::Proximity::SameZone,
        slowness: None,
        is_demoted: false,
    };
    let mut members: Vec<Member> = (0..7).map(member).collect();
    members.sort_by_key(|member| member.node);
    View {
        version: ClusterVersion::PREVIOUS,
        me: layout_node(0, "", 1).id,
        epoch: 1,
        layout: layout.into(),
        change: None,
        members,
        clock: ClusterClock::default(),
        cleaned_up: None,
        outgrown: [].into(),
        cluster: sloop_wire::types::ClusterId(0),
        records: [].into(),
    }
}

#[test]
fn suspect_nodes_count_as_up() {
    let view = view(|index| [Liveness::Down, Liveness::Up, Liveness::Suspect, Liveness::Down][index.min(3) as usize]);
    let is_up = |index| view.is_up(layout_node(index, "", 1).id);
    assert!(is_up(0), "the local node is always up");
    assert!(is_up(1) && is_up(2));
    assert!(!is_up(3) && !is_up(99), "down and unknown nodes are not up");
}

#[test]
fn fallback_order_depends_on_partition() {
    let view = view(|_| Liveness::Up);
    let mut orders = BTreeSet::new();
    let mut first_choices = BTreeSet::new();
    for partition in (0..64).map(Partition) {
        let fallbacks = view.fallbacks(partition);
        let mut all: Vec<NodeId> = fallbacks.iter().copied().chain(view.layout.replicas(partition)).collect();
        all.sort_unstable();
        assert_eq!(all, view.layout.nodes().iter().map(|node| node.id).collect::<Vec<_>>());
        first_choices.insert(fallbacks[0]);
        orders.insert(fallbacks);
    }
    assert_eq!(first_choices.len(), 6, "every node is the first fallback of some partition");
    assert!(orders.len() >= 20, "{} orders of 64 partitions", orders.len());
}

/// The table in docs/internals/replication.md matches the computed layouts.
#[test]
fn documented_balance_table_is_current() {
    let documented = include_str!("../../../docs/internals/replication.md");
    let cluster = |nodes| bootstrapped(1_024).next(uniform_nodes(0..nodes, 1), REPLICATION);
    let mut missing = vec![];
    for nodes in [3, 4, 5, 10, 100] {
        let layout = cluster(nodes);
        let range = |counts: &[u32]| {
            let min = counts.iter().min().unwrap();
            let max = counts.iter().max().unwrap();
            if min == max { format!("{min}") } else { format!("{min} to {max}") }
        };
        let grown = layout.next(uniform_nodes(0..nodes + 1, 1), REPLICATION);
        let shrunk = layout.next(uniform_nodes(1..nodes, 1), REPLICATION);
        let joined = moves(&layout, &grown);
        let left = moves(&layout, &shrunk);
        assert_eq!((joined.0, left.0), (joined.1, left.1), "more moves than necessary");
        let percent = joined.0 as f64 / 30.72;
        let loads = range(&layout.partition_counts());
        let primaries = range(&primary_counts(&layout));
        let line = format!("| {nodes} | {loads} | {primaries} | {} ({percent:.1} %) | {} |", joined.0, left.0);
        if documented.lines().all(|documented| documented != line) {
            missing.push(line);
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
