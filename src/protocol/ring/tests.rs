//! Tests of the ring, of layouts and of views.

use std::collections::BTreeSet;

use proptest::prelude::*;
use sloop_wire::limits::MAX_PARTITIONS;
use sloop_wire::ring::{InvalidLayout, LayoutId, Partition, Ring, ShardMap};
use sloop_wire::types::{CoreId, Key, NodeId, hash_tag};

use super::*;

fn key(n: u32) -> Key {
    Key::new(n.to_le_bytes()).unwrap()
}

#[test]
fn keys_spread_evenly_over_partitions() {
    let ring = Ring::new(16);
    let mut counts = [0; 16];
    (0..16_000).for_each(|n| counts[usize::from(ring.partition(&key(n)).0)] += 1);
    assert!(counts.iter().all(|&keys| (850..1_150).contains(&keys)), "{counts:?}");
}

#[test]
fn single_partition_ring_holds_every_key() {
    assert_eq!(Ring::new(1).partition(&key(7)), Partition(0));
}

#[test]
fn key_placement_is_stable() {
    assert_eq!(Key::new("cart:17").unwrap().ring_hash(), 0x7920_2bf2_4fa6_9069);
    assert_eq!(ShardMap { count: 7, salt: 42 }.core_of(Partition(900)), CoreId(3));
}

#[test]
fn hash_tag_determines_only_the_partition() {
    let place = |key: &str| Key::new(key).unwrap().ring_hash();
    let ring = Ring::new(MAX_PARTITIONS);
    let of = |key: &str| ring.partition(&Key::new(key).unwrap());
    let tags = [("{17}", "17"), ("cart:{17}/apples", "17"), ("{17}{18}", "17"), ("}{17}", "17"), ("{{17}", "{17")];
    for (key, tagged) in tags {
        assert_eq!(hash_tag(key.as_bytes()), Some(tagged.as_bytes()), "{key}");
        assert_eq!((of(key), place(key) << 16), (of(tagged), seahash::hash(key.as_bytes()) << 16), "{key}");
    }
    for key in ["17", "{17", "17}", "}17{", "{}17", "{}{17}"] {
        assert_eq!((hash_tag(key.as_bytes()), place(key)), (None, seahash::hash(key.as_bytes())), "{key}");
    }
    assert_eq!(place("{cart:17}/apples"), 0x7920_a2f2_65af_eb5b);
}

#[test]
fn salts_spread_a_partition_over_different_cores() {
    let on = |salt| ShardMap { count: 8, salt }.core_of(Partition(3));
    let cores: BTreeSet<_> = (0..64).map(on).collect();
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

/// Nodes of weight 1, distributed over this number of zones in turn.
fn uniform_nodes(nodes: std::ops::Range<u64>, zones: u64) -> Vec<LayoutNode> {
    nodes.map(|node| layout_node(node, &format!("zone-{}", node % zones), 1)).collect()
}

fn bootstrapped(partitions: u16) -> Layout {
    Layout::bootstrap(partitions, REPLICATION, layout_node(0, "zone-0", 1))
}

/// The copies that nodes gained, and the least that they had to gain for their load. A node with another zone or weight
/// keeps its copies.
fn moves(before: &Layout, after: &Layout) -> (usize, usize) {
    let held = |layout: &Layout, node: &LayoutNode, partition| {
        let is_same = |row: &LayoutNode| (row.id, row.data_dir_id) == (node.id, node.data_dir_id);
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

/// Every layout that keeps the rules. Only for few nodes and partitions.
fn all_valid(before: &Layout, rows: &[LayoutNode], wanted: ReplicationConfig) -> Vec<Layout> {
    let mut sorted = rows.to_vec();
    sorted.sort_by_key(|row| row.id);
    let copies = rows.len().min(usize::from(wanted.n)) as u32;
    let subsets: Vec<Vec<u16>> = (0..1_u32 << rows.len())
        .filter(|subset| subset.count_ones() == copies)
        .map(|subset| (0..rows.len() as u16).filter(|row| subset >> row & 1 == 1).collect())
        .collect();
    let mut placements = vec![vec![]];
    for _ in 0..before.partitions() {
        let longer =
            |placed: &Vec<u16>| subsets.iter().map(|owners| [&placed[..], owners].concat()).collect::<Vec<_>>();
        placements = placements.iter().flat_map(longer).collect();
    }
    let layout = |owners| Layout::new(before.id().number + 1, wanted, sorted.clone(), owners);
    placements.into_iter().map(layout).filter(is_valid).collect()
}

/// A second implementation of the rules: the fair level of the loads is found by search.
fn is_valid(layout: &Layout) -> bool {
    let (partitions, copies) = (f64::from(layout.partitions()), layout.replica_count());
    let names: BTreeSet<&str> = layout.nodes().iter().map(|row| &*row.zone).collect();
    let needed = names.len().min(copies);
    let spans = |partition| {
        let zones = layout.replica_indices(partition).iter().map(|row| &layout.nodes()[usize::from(*row)].zone);
        zones.collect::<BTreeSet<_>>().len()
    };
    let members = |zone: &str| layout.nodes().iter().filter(|row| &*row.zone == zone).cloned().collect::<Vec<_>>();
    let weight = |rows: &[LayoutNode]| f64::from(rows.iter().map(|row| row.weight).sum::<u32>());
    let zones: Vec<(f64, f64, f64)> = names
        .iter()
        .map(|zone| {
            let rows = members(zone);
            let most = partitions * rows.len().min(copies - needed + 1) as f64;
            (weight(&rows), if names.len() <= copies { partitions } else { 0.0 }, most)
        })
        .collect();
    let parts = proportional_shares(partitions * copies as f64, &zones);
    let loads = layout.partition_counts();
    let near = |row: &LayoutNode, share: f64| {
        let at = layout.nodes().iter().position(|other| other == row).unwrap();
        (f64::from(loads[at]) - share).abs() < 1.0 - 1e-9
    };
    (0..layout.partitions()).all(|partition| spans(Partition(partition)) == needed)
        && names.iter().zip(parts).all(|(zone, part)| {
            let rows = members(zone);
            let claims: Vec<_> = rows.iter().map(|row| (f64::from(row.weight), 0.0, partitions)).collect();
            rows.iter().zip(proportional_shares(part, &claims)).all(|(row, share)| near(row, share))
        })
}

/// Weights times a level, clamped to their bounds. Bisection finds the level.
fn proportional_shares(total: f64, claims: &[(f64, f64, f64)]) -> Vec<f64> {
    let at = |level: f64| claims.iter().map(move |(weight, least, most)| (level * weight).clamp(*least, *most));
    let (mut low, mut high) = (0.0, total + 1.0);
    for _ in 0..200 {
        let level = (low + high) / 2.0;
        if at(level).sum::<f64>() < total { low = level } else { high = level }
    }
    at(high).collect()
}

fn few_nodes() -> impl Strategy<Value = Vec<LayoutNode>> {
    let node = (0..3_u8, prop_oneof![3 => Just(1_u32), 1 => 1..6_u32]);
    (prop::collection::btree_map(0..6_u64, node, 1..=5), any::<bool>()).prop_map(|(nodes, has_zones)| {
        let zone = |zone: u8| if has_zones { format!("zone-{zone}") } else { String::new() };
        nodes.into_iter().map(|(node, (in_zone, weight))| layout_node(node, &zone(in_zone), weight)).collect()
    })
}

/// Rows of any number of nodes, zones and weights.
fn any_nodes(nodes_max: u64) -> impl Strategy<Value = Vec<LayoutNode>> {
    let picks = prop::collection::vec((any::<bool>(), 0..1_000_u64, 1..8_u32), nodes_max as usize);
    (picks, 1..=nodes_max, prop_oneof![Just(1_u64), 2..6_u64, Just(1_000)], any::<bool>()).prop_map(
        |(picks, nodes, zones, is_weighted)| {
            let picked = picks.into_iter().enumerate().filter(|(at, (is_in, ..))| *at == 0 || *is_in);
            let row = |(at, (_, zone, weight)): (usize, (bool, u64, u32))| {
                layout_node(at as u64, &format!("zone-{}", zone % zones), if is_weighted { weight } else { 1 })
            };
            picked.take(nodes as usize).map(row).collect()
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(64) })]

    #[test]
    fn no_valid_placement_moves_fewer_copies_than_the_next_layout(
        first in few_nodes(), second in few_nodes(), n in 1..=3_u8, partitions in 0..=2_u32,
    ) {
        let partitions = 1 << partitions;
        let before = Layout::bootstrap(partitions, replication(n), layout_node(0, "", 1)).next(first, replication(n));
        let after = before.next(second.clone(), replication(n));
        let valid = all_valid(&before, &second, replication(n));
        prop_assert!(!valid.is_empty(), "there is always one");
        prop_assert!(is_valid(&after));
        let fewest = valid.iter().map(|layout| moves(&before, layout).0).min().unwrap();
        prop_assert_eq!(moves(&before, &after).0, fewest);
    }

    #[test]
    fn the_check_agrees_with_a_second_implementation_of_the_rules(
        rows in few_nodes(), n in 1..=3_u8, owners in prop::collection::vec(0..5_u16, 12),
    ) {
        let next = bootstrapped(4).next(rows.clone(), replication(n));
        let mut guess: Vec<u16> = next.all_replica_indices().to_vec();
        guess.iter_mut().zip(owners).for_each(|(owner, other)| {
            if other == 0 {
                *owner = (*owner + 1) % rows.len() as u16;
            }
        });
        let guess = Layout::new(2, replication(n), next.nodes().to_vec(), guess);
        if guess.validate_structure().is_ok() {
            prop_assert_eq!(guess.validate(Some(&bootstrapped(4))).is_ok(), is_valid(&guess));
        }
    }

    /// `next` checks every layout that it returns, so this also tests the rules.
    #[test]
    fn any_clusters_can_follow_each_other(
        kinds in prop::collection::vec((any_nodes(60), 1..=5_u8), 1..5), partitions in 3..=8_u32,
    ) {
        let mut layout = bootstrapped(1 << partitions);
        for (rows, n) in kinds {
            let next = layout.next(rows.clone(), replication(n));
            let mut backwards = rows;
            backwards.reverse();
            prop_assert_eq!(&next, &layout.next(backwards, replication(n)), "whatever the order of the rows");
            prop_assert!(primaries_are_balanced(&next));
            layout = next;
        }
    }
}

fn primaries_are_balanced(layout: &Layout) -> bool {
    let mut firsts = vec![0; layout.nodes().len()];
    layout.all_replica_indices().iter().step_by(layout.replica_count()).for_each(|row| firsts[usize::from(*row)] += 1);
    let copies = layout.replica_count() as u32;
    firsts
        .iter()
        .zip(layout.partition_counts())
        .all(|(&firsts, load)| (load / copies..=load.div_ceil(copies)).contains(&firsts))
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
            let (moved, least) = moves(&layout, &next);
            assert_eq!(moved, least, "{nodes} nodes, {zones} zones: no more than the loads ask for");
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
fn remaining_replicas_keep_their_order() {
    let before = bootstrapped(256).next(uniform_nodes(0..10, 1), REPLICATION);
    let after = before.next(uniform_nodes(0..11, 1), REPLICATION);
    for partition in (0..256).map(Partition) {
        let place = |node: NodeId| before.replicas(partition).position(|owner| owner == node);
        let places: Vec<Option<usize>> = after.replicas(partition).skip(1).map(place).collect();
        let stayed: Vec<usize> = places.iter().flatten().copied().collect();
        assert!(stayed.is_sorted(), "{partition}: {places:?}");
    }
}

#[test]
fn zones_take_precedence_over_weights() {
    let loads = |layout: &Layout, nodes: &[LayoutNode]| -> Vec<u32> {
        let at = |row: &LayoutNode| layout.nodes().iter().position(|other| other.id == row.id).unwrap();
        nodes.iter().map(|row| layout.partition_counts()[at(row)]).collect()
    };
    // There are 3 * 64 = 192 copies in each case.
    let by_weight = [layout_node(0, "", 1), layout_node(1, "", 1), layout_node(2, "", 2), layout_node(3, "", 2)];
    assert_eq!(loads(&bootstrapped(64).next(by_weight.to_vec(), REPLICATION), &by_weight), [32, 32, 64, 64]);
    let beyond_all = [layout_node(0, "", 1), layout_node(1, "", 1), layout_node(2, "", 1), layout_node(3, "", 100)];
    let mut capped = loads(&bootstrapped(64).next(beyond_all.to_vec(), REPLICATION), &beyond_all);
    assert_eq!(capped[3], 64, "no node holds a partition twice");
    capped.sort_unstable();
    assert_eq!(capped, [42, 43, 43, 64]);
    let small_zone = [layout_node(0, "a", 1), layout_node(1, "b", 1), layout_node(2, "c", 1), layout_node(3, "c", 1)];
    assert_eq!(loads(&bootstrapped(64).next(small_zone.to_vec(), REPLICATION), &small_zone), [64, 64, 32, 32]);
    let scarce = [
        layout_node(0, "a", 1),
        layout_node(1, "b", 1),
        layout_node(2, "b", 1),
        layout_node(3, "b", 1),
        layout_node(4, "b", 4),
    ];
    let of_scarce = loads(&bootstrapped(64).next(scarce.to_vec(), REPLICATION), &scarce);
    assert_eq!((of_scarce[0], of_scarce[4]), (64, 64), "one copy of each is in the small zone");
}

#[test]
fn failed_node_load_spreads_widely() {
    let layout = bootstrapped(1_024).next(uniform_nodes(0..100, 1), REPLICATION);
    for row in layout.nodes() {
        let with = |partition: &Partition| layout.is_replica(row.id, *partition);
        let shared = (0..1_024).map(Partition).filter(with).flat_map(|partition| layout.replicas(partition));
        let others = shared.collect::<BTreeSet<_>>().len() - 1;
        assert!(25 <= others, "{} shares its partitions with {others} nodes only", row.id);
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
    let nodes = vec![
        layout_node(0, "a", 1),
        layout_node(1, "b", 2),
        layout_node(2, "b", 1),
        layout_node(3, "c", 3),
        layout_node(4, "d", 1),
    ];
    let layout = bootstrapped(16).next(nodes, REPLICATION);
    let owners: Vec<String> = layout.all_replica_indices().iter().map(u16::to_string).collect();
    assert_eq!(
        (owners.concat(), layout.id().hash),
        ("402412402034034142204043143412421341341204204421".to_owned(), 0x7e95_3bbd_f6d0_f9f0)
    );
}

#[test]
fn validation_reports_each_violation() {
    let good = bootstrapped(4).next(uniform_nodes(0..4, 1), REPLICATION);
    let with = |change: fn(&mut Vec<LayoutNode>, &mut Vec<u16>, &mut ReplicationConfig)| {
        let (mut rows, mut owners, mut wanted) =
            (good.nodes().to_vec(), good.all_replica_indices().to_vec(), REPLICATION);
        change(&mut rows, &mut owners, &mut wanted);
        let stamp = Layout::new(2, wanted, rows.clone(), owners.clone()).id();
        Layout::from_parts(stamp, wanted, rows, owners)
            .and_then(|layout| layout.validate(Some(&bootstrapped(4))))
            .unwrap_err()
    };
    let node = |at: usize| good.nodes()[at].id;

    assert_eq!(with(|rows, _, _| rows.clear()), InvalidLayout::NodeCount { nodes: 0 });
    assert_eq!(with(|rows, _, _| rows.swap(1, 2)), InvalidLayout::NodeOrder { node: node(1) });
    assert_eq!(with(|rows, _, _| rows[1] = rows[0].clone()), InvalidLayout::NodeOrder { node: node(0) });
    assert_eq!(with(|rows, _, _| rows[3].weight = 0), InvalidLayout::Weight { node: node(3), weight: 0 });
    let long = with(|rows, _, _| rows[0].zone = "z".repeat(65).into());
    assert_eq!(long, InvalidLayout::ZoneName { node: node(0), bytes: 65 });
    assert_eq!(with(|_, _, wanted| wanted.n = 0), InvalidLayout::Quorums { n: 0, r: 2, w: 2 });
    assert_eq!(with(|_, _, wanted| wanted.w = 4), InvalidLayout::Quorums { n: 3, r: 2, w: 4 });
    assert_eq!(
        with(|_, owners, _| owners.truncate(9)),
        InvalidLayout::ReplicaCount { replicas: 9, replication_factor: 3 }
    );
    assert_eq!(with(|_, owners, _| owners.clear()), InvalidLayout::ReplicaCount { replicas: 0, replication_factor: 3 });
    assert_eq!(
        with(|_, owners, _| owners[5] = 4),
        InvalidLayout::NodeIndex { partition: Partition(1), index: 4, nodes: 4 }
    );
    let twice = with(|_, owners, _| owners[4] = owners[3]);
    assert!(matches!(twice, InvalidLayout::DuplicateReplica { partition: Partition(1), .. }), "{twice}");
    let zones = with(|rows, _, _| (0..4).for_each(|at| rows[at].zone = ["a", "a", "b", "c"][at].into()));
    assert!(matches!(zones, InvalidLayout::Zones { found: 2, needed: 3, .. }), "{zones}");
    let load = with(|rows, _, _| rows[0].weight = 2);
    assert!(matches!(load, InvalidLayout::Load { .. }), "{load}");

    let third = good.next(uniform_nodes(0..4, 1), REPLICATION);
    assert_eq!(third.validate(Some(&bootstrapped(4))), Err(InvalidLayout::Number { found: 3, previous: 1 }));
    assert_eq!(third.validate(None), Ok(()), "one that comes from nowhere may have any number");
    assert_eq!(good.validate(Some(&bootstrapped(8))), Err(InvalidLayout::Partitions { found: 4, expected: 8 }));
    let mut stamp = good.id();
    stamp.hash ^= 1;
    let forged = Layout::from_parts(stamp, REPLICATION, good.nodes().to_vec(), good.all_replica_indices().to_vec());
    assert_eq!(forged, Err(InvalidLayout::Hash { claimed: stamp.hash, found: good.id().hash }));
}

#[test]
fn higher_number_wins_then_lower_hash() {
    let stamp = |number, hash| LayoutId { number, hash };
    assert!(stamp(3, 9).is_newer_than(stamp(2, 1)));
    assert!(stamp(2, 1).is_newer_than(stamp(2, 9)));
    assert!(!stamp(2, 9).is_newer_than(stamp(2, 9)));
}

fn view(liveness: impl Fn(u64) -> Liveness) -> View {
    let layout = bootstrapped(64).next(uniform_nodes(0..6, 1), REPLICATION);
    let member = |at: u64| Member {
        node: layout_node(at, "", 1).id,
        name: format!("node-{at}").into(),
        data_dir_id: 0,
        is_removed: false,
        address: ([127, 0, 0, 1], 7_600).into(),
        http: ([127, 0, 0, 1], 7_601).into(),
        cores: ShardMap { count: 2, salt: at },
        liveness: liveness(at),
    };
    let mut members: Vec<Member> = (0..7).map(member).collect();
    members.sort_by_key(|member| member.node);
    View {
        me: layout_node(0, "", 1).id,
        epoch: 1,
        layout: layout.into(),
        change: None,
        members,
        clock: ClusterClock::default(),
    }
}

#[test]
fn suspect_nodes_count_as_up() {
    let view = view(|at| [Liveness::Down, Liveness::Up, Liveness::Suspect, Liveness::Down][at.min(3) as usize]);
    let is_up = |at| view.is_up(layout_node(at, "", 1).id);
    assert!(is_up(0), "this node, whatever others say");
    assert!(is_up(1) && is_up(2));
    assert!(!is_up(3) && !is_up(99), "and a stranger is not");
}

#[test]
fn fallback_order_depends_on_partition() {
    let view = view(|_| Liveness::Up);
    let mut orders = BTreeSet::new();
    let mut bests = BTreeSet::new();
    for partition in (0..64).map(Partition) {
        let fallbacks = view.fallbacks(partition);
        let mut all: Vec<NodeId> = fallbacks.iter().copied().chain(view.layout.replicas(partition)).collect();
        all.sort_unstable();
        assert_eq!(all, view.layout.nodes().iter().map(|row| row.id).collect::<Vec<_>>());
        bests.insert(fallbacks[0]);
        orders.insert(fallbacks);
    }
    assert_eq!(bests.len(), 6, "everyone is the best one for some");
    assert!(20 <= orders.len(), "{} orders of 64 partitions", orders.len());
}

/// The table in docs/ARCHITECTURE.md matches the computed layouts.
#[test]
fn documented_balance_table_is_current() {
    let documented = include_str!("../../../docs/ARCHITECTURE.md");
    let cluster = |nodes| bootstrapped(1_024).next(uniform_nodes(0..nodes, 1), REPLICATION);
    let mut missing = vec![];
    for nodes in [3, 4, 5, 10, 100] {
        let layout = cluster(nodes);
        let range = |counts: &[u32]| {
            let (least, most) = (counts.iter().min().unwrap(), counts.iter().max().unwrap());
            if least == most { format!("{least}") } else { format!("{least} to {most}") }
        };
        let mut firsts = vec![0; layout.nodes().len()];
        layout
            .all_replica_indices()
            .iter()
            .step_by(layout.replica_count())
            .for_each(|row| firsts[usize::from(*row)] += 1);
        let grown = layout.next(uniform_nodes(0..nodes + 1, 1), REPLICATION);
        let shrunk = layout.next(uniform_nodes(1..nodes, 1), REPLICATION);
        let (joined, left) = (moves(&layout, &grown), moves(&layout, &shrunk));
        assert_eq!((joined.0, left.0), (joined.1, left.1), "no more than the loads ask for");
        let part = joined.0 as f64 / 30.72;
        let (loads, firsts) = (range(&layout.partition_counts()), range(&firsts));
        let line = format!("| {nodes} | {loads} | {firsts} | {} ({part:.1} %) | {} |", joined.0, left.0);
        if documented.lines().all(|documented| documented != line) {
            missing.push(line);
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
