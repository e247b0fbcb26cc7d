//! Key placement, layout computation and Merkle trees.

use divan::{Bencher, black_box};
use sloop_replication::merkle::{MerkleSnapshot, TokenRange};
use sloop_replication::ring::{Layout, LayoutNode, ReplicationConfig};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{CoreId, NodeId};

use crate::fixtures::{key, siblings};

/// Finds the partition and the shard of a key.
#[divan::bench]
fn shard_of_key(bencher: Bencher<'_, '_>) {
    let ring = Ring::new(DEFAULT_PARTITIONS);
    let shards = ShardMap { count: 7, salt: 42 };
    let key = key(17);
    bencher.bench_local(|| -> CoreId { black_box(shards).core_of(ring.partition(black_box(&key))) });
}

/// Adds a key with this many siblings to its Merkle leaf, or removes it.
#[divan::bench(args = [1, 8])]
fn toggle(bencher: Bencher<'_, '_>, count: usize) {
    let key = key(17);
    let versions = siblings(0..count, 256);
    let mut tree = MerkleSnapshot::new(TokenRange::new(i64::MIN, i64::MAX, 1_024).unwrap());
    bencher.bench_local(|| tree.toggle(black_box(&key), black_box(&versions)));
}

/// Computes the Merkle root of this many leaves.
#[divan::bench(args = [1_024, 32_768])]
fn root(bencher: Bencher<'_, '_>, leaves: usize) {
    let tree = MerkleSnapshot::new(TokenRange::new(i64::MIN, i64::MAX, leaves).unwrap());
    bencher.bench_local(|| black_box(&tree).root());
}

/// Returns the members of a cluster, spread over this many zones.
fn members(nodes: u64, zones: u64) -> Vec<LayoutNode> {
    let member = |n: u64| LayoutNode {
        id: NodeId::from_name(&format!("node-{n}")),
        data_dir_id: n.into(),
        zone: format!("zone-{}", n % zones).into(),
        weight: 1,
    };
    (0..nodes).map(member).collect()
}

const REPLICATION: ReplicationConfig = ReplicationConfig { n: 3, r: 2, w: 2 };

fn cluster(nodes: u64, zones: u64) -> Layout {
    let first = members(1, zones).remove(0);
    Layout::bootstrap(DEFAULT_PARTITIONS, REPLICATION, first).next(members(nodes, zones), REPLICATION)
}

/// Measures the computation of the layout that follows `layout`.
fn bench_next(bencher: Bencher<'_, '_>, layout: &Layout, members: &[LayoutNode]) {
    bencher.with_inputs(|| members.to_vec()).bench_local_values(|members| layout.next(members, REPLICATION));
}

/// Computes the layout with one more node, for N = 3. The arguments are the numbers of nodes and zones.
#[divan::bench(args = [(3, 1), (10, 1), (100, 1), (500, 1), (500, 5), (500, 500)])]
fn next_with_one_more(bencher: Bencher<'_, '_>, (nodes, zones): (u64, u64)) {
    bench_next(bencher, &cluster(nodes - 1, zones), &members(nodes, zones));
}

/// Computes the layout when this many nodes join a new cluster at once.
#[divan::bench(args = [(3, 1), (10, 1), (100, 1), (500, 1), (500, 5), (500, 500)])]
fn next_with_all(bencher: Bencher<'_, '_>, (nodes, zones): (u64, u64)) {
    bench_next(bencher, &cluster(1, zones), &members(nodes, zones));
}

/// Computes the layout when half of the nodes leave.
#[divan::bench(args = [(500, 1), (500, 5), (500, 500)])]
fn next_with_half(bencher: Bencher<'_, '_>, (nodes, zones): (u64, u64)) {
    bench_next(bencher, &cluster(nodes, zones), &members(nodes / 2, zones));
}

/// Validates a layout, as every member does.
#[divan::bench(args = [(3, 1), (500, 5)])]
fn check(bencher: Bencher<'_, '_>, (nodes, zones): (u64, u64)) {
    let layout = cluster(nodes, zones);
    bencher.bench_local(|| black_box(&layout).validate(None));
}
