//! Anti-entropy, transfers and cleanup: they make progress even if a store hangs, respect their rate limit, and report
//! how long replicas have been out of sync.

use std::time::Duration;

use bytes::BytesMut;
use sloop_replication::Stats;
use sloop_replication::codec::peer::encode_peer_request;
use sloop_replication::io::SenderState;
use sloop_replication::limits::{
    DIGESTS_PER_PAGE, LEAF_MISMATCH_TIMEOUT, MAX_CONCURRENT_SESSIONS, PAGE_BYTES, RECOMPARE_DELAY,
};
use sloop_replication::peer::{Compare, PeerRequest, TreeLevel};
use sloop_wire::frame::CorrelationId;
use sloop_wire::message::{Put, Request, RequestOptions, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, Value};

use super::check;
use crate::event::NodeIndex;
use crate::run::has_one_layout;
use crate::scripts::interpreter::{CLIENTS, Script};

const SECOND: Duration = Duration::from_secs(1);

/// The age of a divergence at which a node is reported as out of sync.
const ALERT_THRESHOLD: Duration = Duration::from_secs(60);

pub(super) fn cluster(settings: &str) -> Script {
    Script::start(&settings.split(' ').collect::<Vec<_>>())
}

pub(super) fn perform(script: &mut Script, commands: &str) {
    for command in commands.split(" / ") {
        script.perform(&command.split(' ').collect::<Vec<_>>());
    }
}

fn key(n: usize) -> Key {
    Key::new(format!("key {n}")).unwrap()
}

/// Writes keys with W = 1 through a node.
pub(super) fn write(script: &mut Script, node: NodeIndex, keys: impl Iterator<Item = usize>, bytes: usize) {
    let keys: Vec<usize> = keys.collect();
    for batch in keys.chunks(CLIENTS) {
        for (client, n) in batch.iter().enumerate() {
            // Clients write each value once.
            let mut value = format!("{n} at {}", script.world.cluster.env.now.0).into_bytes();
            value.resize(value.len().max(bytes), b'.');
            let value = Value::new(value).unwrap();
            let options = RequestOptions { quorum: 1, ..RequestOptions::default() };
            let put = Put { key: key(*n), value, mode: WriteMode::Blind, operation: None, options };
            script.world.clients.send(client, node, Request::Put(put), &mut script.world.cluster.env);
        }
        script.wait(|world| world.clients.are_done());
    }
}

pub(super) fn stores_key(script: &Script, node: NodeIndex, n: usize) -> bool {
    script.world.cluster.env.checker.model.nodes[node].data.contains_key(&key(n))
}

pub(super) fn stats(script: &Script, node: NodeIndex) -> Stats {
    script.world.cluster.nodes[node].stats().next().expect("the node is running on one core")
}

/// Whether a node is a replica of a key in its current layout.
fn is_replica(script: &Script, node: NodeIndex, n: usize) -> bool {
    let partition = script.world.cluster.env.ring().partition(&key(n));
    let view = script.world.cluster.nodes[node].view().expect("the node is running");
    view.layout.is_replica(view.me, partition)
}

#[test]
fn frequent_comparisons_do_not_delay_a_repair() {
    check(
        "cluster nodes=3 hints=off anti-entropy=300ms
         > kill replica3
         > put k 1 at replica1
         > start replica3
         > wait 4s
         > stored k at replica3 -> 1",
    );
}

#[test]
fn dropped_hint_triggers_an_immediate_repair() {
    let mut script = cluster("nodes=3 hint-bytes=0");
    script.world.cluster.kill(2, false);
    write(&mut script, 0, 0..100, 100);
    script.world.run(SECOND);
    assert!(stats(&script, 0).hints_dropped > 0 && stats(&script, 0).partitions_with_lost_hints > 0);

    script.world.start(2);
    // Regular anti-entropy would take longer than this, because it needs two comparisons to confirm a divergence.
    script.world.run(RECOMPARE_DELAY);
    assert!((0..100).all(|n| stores_key(&script, 2, n)));
    assert_eq!(stats(&script, 0).partitions_with_lost_hints, 0);
}

#[test]
fn hung_store_does_not_delay_other_repairs() {
    let keys = 120;
    for hung in 0..3 {
        let mut script = cluster("nodes=3 r=1 w=1 hints=off anti-entropy=1s partitions=64");
        perform(&mut script, "cut replica1 from replica2 replica3 / cut replica2 from replica3");
        for node in 0..3 {
            write(&mut script, node, (node..keys).step_by(3), 10);
        }
        // Let the nodes find every divergence before the first repair can start.
        for node in &mut script.world.cluster.nodes {
            node.store.is_hung = true;
        }
        perform(&mut script, "heal / wait 5s");
        let others: Vec<NodeIndex> = (0..3).filter(|node| *node != hung).collect();
        for node in &others {
            script.world.cluster.nodes[*node].store.is_hung = false;
        }
        script.world.run(10 * SECOND);
        let missing = (0..keys).filter(|n| n % 3 != hung && !others.iter().all(|node| stores_key(&script, *node, *n)));
        assert_eq!(missing.count(), 0, "n{hung} delays the others");

        script.world.cluster.nodes[hung].store.is_hung = false;
        perform(&mut script, "wait until quiescent");
        assert!((0..keys).all(|n| (0..3).all(|node| stores_key(&script, node, n))));
    }
}

#[test]
fn hung_store_does_not_delay_other_transfers() {
    let keys = 600;
    let mut script = cluster("nodes=2 n=2 partitions=256");
    write(&mut script, 0, 0..keys, 10);
    perform(&mut script, "join new1 by replica1 / wait 1s");
    script.world.cluster.nodes[0].store.is_hung = true;
    perform(&mut script, "admin commit at replica1 / wait 10s");
    let gained: Vec<usize> = (0..keys).filter(|n| is_replica(&script, 2, *n)).collect();
    assert!(gained.len() > keys / 2 && gained.iter().all(|n| stores_key(&script, 2, *n)));
}

#[test]
fn hung_store_does_not_delay_other_cleanups() {
    let keys = 600;
    let mut script = cluster("nodes=4 n=2 partitions=256");
    script.world.cluster.nodes[3].store.is_hung = true;
    // Other nodes hold hints for the dead node, and deliver them when it is back.
    script.world.cluster.kill(2, false);
    write(&mut script, 0, 0..keys, 10);
    let leftovers = |script: &Script| {
        let unowned_keys =
            |node: NodeIndex| (0..keys).filter(move |n| !is_replica(script, node, *n) && stores_key(script, node, *n));
        let needs_hung = |n: &usize| is_replica(script, 3, *n);
        [0, 1].map(|node| unowned_keys(node).filter(|n| !needs_hung(n)).count())
    };
    assert_ne!(leftovers(&script), [0, 0]);
    script.world.start(2);
    script.world.run(20 * SECOND);
    assert_eq!(leftovers(&script), [0, 0]);
}

#[test]
fn transfer_respects_its_rate_limit() {
    let rate = 256 * 1_024;
    let mut script = cluster("nodes=2 n=2 rate=262144");
    write(&mut script, 0, 0..700, 8_000);
    perform(&mut script, "join new1 by replica1 / wait 1s / admin commit at replica1 at once");
    for second in 1..4 {
        script.world.run(SECOND);
        // The transfer may exceed the rate limit by one page for each partition in flight.
        let max_bytes = rate * second + rate / 8 + MAX_CONCURRENT_SESSIONS as u64 * PAGE_BYTES as u64;
        let received = stats(&script, 2).transferred_bytes;
        assert!(rate * second / 2 <= received && received <= max_bytes, "{received} bytes in {second} s");
    }
    assert!(!has_one_layout(&script.world), "the transfer has not ended");
}

#[test]
fn interrupted_transfer_resumes() {
    let keys = 2_000;
    for victim in [0, 2] {
        let mut script = cluster("nodes=2 n=2 rate=65536");
        write(&mut script, 0, 0..keys, 1_000);
        perform(&mut script, "join new1 by replica1 / wait 1s / admin commit at replica1 / wait 3s");
        let received = stats(&script, 2).transferred_keys;
        script.world.cluster.kill(victim, false);
        script.world.run(SECOND);
        script.world.start(victim);
        script.wait(has_one_layout);
        let gained = (0..keys).filter(|n| is_replica(&script, 2, *n)).count() as u64;
        // The counters of a restarted process start at 0.
        let total = stats(&script, 2).transferred_keys + if victim == 2 { received } else { 0 };
        assert!(received > 0 && received < gained, "{received} of {gained} keys had arrived when a node was killed");
        assert!(gained <= total && total <= gained * 11 / 10, "{total} keys were sent, expected {gained}");
    }
}

/// Creates a cluster of two nodes in which the second has missed a write to key 7, and cannot be repaired.
fn pair_with_stuck_repair() -> Script {
    let mut script = cluster("nodes=2 n=2 r=1 w=1 hints=off anti-entropy=1s");
    // The repair has to read the old version from the hung disk.
    write(&mut script, 0, 7..8, 10);
    perform(&mut script, "wait until quiescent / kill replica2 / start replica2");
    script.world.cluster.nodes[1].store.is_hung = true;
    miss_write(&mut script);
    script
}

/// Writes key 7 on node 0, and drops its message to node 1.
fn miss_write(script: &mut Script) {
    script.world.cluster.env.network.cut.insert((0, 1));
    write(script, 0, 7..8, 10);
    script.world.cluster.env.network.cut.clear();
}

#[test]
fn divergence_keeps_its_age_until_repaired() {
    let mut script = pair_with_stuck_repair();
    script.world.run(10 * SECOND);
    let since = stats(&script, 0).differing_since;
    assert!(since.is_some());
    for step in 0..300 {
        if step % 50 == 0 {
            miss_write(&mut script);
        }
        script.world.run(SECOND / 10);
        let stats = stats(&script, 0);
        assert_eq!((stats.partitions_differing, stats.differing_since), (1, since));
    }
    script.world.cluster.nodes[1].store.is_hung = false;
    perform(&mut script, "wait until quiescent / wait 3s");
    let stats = stats(&script, 0);
    assert_eq!((stats.partitions_differing, stats.differing_since), (0, None));
    assert!(since < stats.in_sync_at);
}

#[test]
fn replica_that_keeps_missing_writes_raises_the_divergence_alert() {
    let mut script = pair_with_stuck_repair();
    let now = |script: &Script| script.world.cluster.env.clocks(0).instant;
    let end = now(&script) + LEAF_MISMATCH_TIMEOUT + ALERT_THRESHOLD + 5 * SECOND;
    while now(&script) < end {
        miss_write(&mut script);
        script.world.run(RECOMPARE_DELAY / 4);
    }
    let age = now(&script).since(stats(&script, 0).differing_since.unwrap());
    assert!(age >= ALERT_THRESHOLD, "{age:?}");
}

#[test]
fn divergence_age_includes_the_downtime_of_a_peer_that_returns_with_more_cores() {
    let mut script = cluster("nodes=2 n=2 r=1 w=1 hints=off anti-entropy=1s");
    perform(&mut script, "wait 3s");
    script.world.cluster.kill(1, false);
    let in_sync_at = stats(&script, 0).in_sync_at;
    assert!(in_sync_at.is_some());
    write(&mut script, 0, 7..8, 10);
    perform(&mut script, "wait 10s");
    script.world.cluster.nodes[1].set_cores(2);
    script.world.start(1);
    script.wait(|world| world.cluster.nodes[0].stats().any(|stats| stats.partitions_differing > 0));
    let stats = stats(&script, 0);
    assert_eq!((stats.differing_since, stats.in_sync_at), (in_sync_at, in_sync_at));
}

#[test]
fn hot_key_raises_no_divergence_alert() {
    let pause = Duration::from_millis(700);
    let mut script = cluster("nodes=2 n=2 r=1 w=1 anti-entropy=300ms");
    // Each write reaches replica2 only after the next write has started.
    perform(&mut script, "slow replica1 to replica2 by 1500ms");
    let mut mismatches = 0;
    for _ in 0..240 {
        write(&mut script, 0, 7..8, 10);
        script.world.run(pause);
        // The comparison requests of replica1 are delayed as much as its writes, so only replica2 sees the divergence.
        let (stats, now) = (stats(&script, 1), script.world.cluster.env.clocks(1).instant);
        mismatches += stats.partitions_differing;
        assert!(
            stats.differing_since.is_none_or(|since| now.since(since) < ALERT_THRESHOLD),
            "{:?}",
            stats.differing_since
        );
        assert!(now.since(stats.in_sync_at.unwrap_or_default()) < ALERT_THRESHOLD, "{:?}", stats.in_sync_at);
    }
    assert!(mismatches > 0, "every comparison found the replicas in sync");
}

/// Creates a cluster of two nodes in which a write takes 300 ms to reach the other node.
fn slow_pair() -> Script {
    let mut script = cluster("nodes=2 n=2 r=1 w=1 hints=off anti-entropy=1s");
    perform(&mut script, "slow replica1 to replica2 by 300ms / slow replica2 to replica1 by 300ms");
    script
}

/// Writes to one Merkle leaf through both nodes for `duration`, so often that a write is always in flight.
fn write_constantly(script: &mut Script, duration: Duration) {
    const PAUSE: Duration = Duration::from_millis(200);
    for _ in 0..duration.as_millis() / PAUSE.as_millis() {
        for node in 0..2 {
            // Keys with the same tag are in the same leaf.
            write_key(script, node, &Key::new(format!("{{tag}}{node}")).unwrap());
        }
        script.world.run(PAUSE);
    }
}

fn write_key(script: &mut Script, node: NodeIndex, key: &Key) {
    let value = Value::new(format!("{key} at {}", script.world.cluster.env.now.0)).unwrap();
    let options = RequestOptions { quorum: 1, ..RequestOptions::default() };
    let put = Put { key: key.clone(), value, mode: WriteMode::Blind, operation: None, options };
    script.world.clients.send(0, node, Request::Put(put), &mut script.world.cluster.env);
    script.wait(|world| world.clients.are_done());
}

#[test]
fn writes_in_flight_start_no_repair() {
    let mut script = slow_pair();
    write_constantly(&mut script, LEAF_MISMATCH_TIMEOUT / 2);
    let stats = [0, 1].map(|node| stats(&script, node));
    assert!(
        stats.iter().any(|stats| stats.comparisons_equal < stats.comparisons),
        "no comparison saw a write in flight"
    );
    assert_eq!(stats.map(|stats| stats.repairs_by_urgency.sessions), [0, 0]);
}

/// Writes a key that only node 1 stores, and returns a function that tells whether node 0 has it.
fn lose_write(script: &mut Script) -> impl Fn(&Script) -> bool + use<> {
    let lost = Key::new("{tag}lost").unwrap();
    script.world.cluster.env.network.cut.insert((1, 0));
    write_key(script, 1, &lost);
    script.world.cluster.env.network.cut.clear();
    move |script| script.world.cluster.env.checker.model.nodes[0].data.contains_key(&lost)
}

#[test]
fn lost_write_in_a_hot_leaf_is_repaired() {
    let mut script = cluster("nodes=2 n=2 r=1 w=1 hints=off anti-entropy=1s");
    let is_repaired = lose_write(&mut script);
    script.world.cluster.nodes[1].store.fsync_delay = SECOND;
    write_constantly(&mut script, 10 * SECOND);
    assert!(!is_repaired(&script), "the writes in flight should hide the lost one at first");

    write_constantly(&mut script, LEAF_MISMATCH_TIMEOUT);
    assert!(is_repaired(&script));
}

/// Distant replicas leave their latest writes out of a comparison.
#[test]
fn hot_leaf_hides_nothing_from_distant_replicas() {
    let mut script = slow_pair();
    let is_repaired = lose_write(&mut script);
    write_constantly(&mut script, 10 * SECOND);
    assert!(is_repaired(&script));
}

/// Returns the number of keys that each of two nodes has sent or fetched in repairs. Both repair concurrently.
fn repaired_keys(script: &Script) -> [u64; 2] {
    [0, 1].map(|node| stats(script, node)).map(|stats| stats.repair_keys_pulled + stats.repair_keys_pushed)
}

#[test]
fn a_repair_copies_only_the_keys_that_differ() {
    let keys = DIGESTS_PER_PAGE + 400;
    let mut script = cluster("nodes=2 n=2 r=1 w=1 hints=off anti-entropy=5s partitions=1");
    perform(&mut script, "cut replica1 from replica2");
    for node in 0..2 {
        write(&mut script, node, (node..keys).step_by(2), 10);
    }
    perform(&mut script, "heal / wait until quiescent");
    assert!((0..keys).all(|n| (0..2).all(|node| stores_key(&script, node, n))));
    let initial = repaired_keys(&script);
    assert!(initial.iter().all(|count| *count < keys as u64 * 11 / 10), "repaired {initial:?} keys, expected {keys}");

    perform(&mut script, "cut replica1 from replica2");
    write(&mut script, 0, 0..20, 10);
    perform(&mut script, "heal / wait until quiescent");
    let added = [0, 1].map(|node| repaired_keys(&script)[node] - initial[node]);
    // If the newer replica starts the session, it pulls the old versions before it pushes its own. Both may start one.
    assert!(matches!(added, [0, 20] | [40, 0 | 20]), "repaired {added:?} keys, expected 20");
}

#[test]
fn comparing_equal_replicas_takes_one_small_request() {
    let mut script = cluster("nodes=2 n=2 anti-entropy=1s partitions=1024");
    write(&mut script, 0, 0..500, 10);
    perform(&mut script, "wait until quiescent / wait 2s");
    let (lines, before) = (script.world.cluster.env.trace.lines().len(), stats(&script, 0).comparisons_equal);
    script.world.run(5 * SECOND);
    assert!(stats(&script, 0).comparisons_equal >= before + 4);
    let trace = &script.world.cluster.env.trace.lines()[lines..];
    let requests: Vec<_> = trace.iter().filter(|line| line.contains(" request ")).collect();
    assert!(requests.len() >= 4, "{requests:?}");
    for line in requests {
        assert!(line.ends_with(": compare 1024 partitions"), "{line}");
    }

    let compare =
        Compare { partitions: (0..1_024).map(Partition).collect(), level: TreeLevel::Root, digest: 1, cutoff: None };
    let mut frame = BytesMut::new();
    encode_peer_request(&mut frame, CorrelationId(1), SenderState::default(), 1_000, &PeerRequest::Compare(compare))
        .unwrap();
    assert!(frame.len() < 256, "{} bytes", frame.len());
}

#[test]
fn corrupt_key_is_restored_without_a_restart() {
    check(
        "cluster nodes=3
         > put k 1 at replica1
         > corrupt k at replica1
         > put k 2 at replica1 -> written
         # The rebuild has to wait for every other replica.
         > kill replica3
         > wait 5s
         > get k q=1 at replica1 -> found 2
         > put k 3 as-sibling at replica1 -> written
         > start replica3
         > wait until quiescent
         > stored k at replica1 -> 2|3",
    );
}

#[test]
fn unreadable_key_that_no_other_replica_has_is_kept() {
    check(
        "cluster nodes=3
         > kill replica2 replica3
         > wait 5s
         > put k 1 q=1 at replica1 -> written
         > wait 3s
         > corrupt k at replica1
         > start replica2 replica3
         > wait 20s
         > fix the disk of replica1
         > wait until quiescent
         > stored k at replica2 -> 1",
    );
}

/// The write is on replica1 and spare1. Whichever loses it must get it back, as the other cannot hand it over.
#[test]
fn corrupt_copy_of_a_sloppy_write_is_restored_from_the_other() {
    for (corrupt, other) in [("replica1", "spare1"), ("spare1", "replica1")] {
        check(&format!(
            "cluster nodes=4 hints=off
             > kill replica2 replica3
             > wait 5s
             > put k 1 at replica1 -> written
             > wait 3s
             > corrupt k at {corrupt}
             > cut {other} from replica2 replica3
             > start replica2 replica3
             > wait 10s
             > accept the loss at {corrupt}
             > wait 30s
             > stored k at replica2 -> 1"
        ));
    }
}
