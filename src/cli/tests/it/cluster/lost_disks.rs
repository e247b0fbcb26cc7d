//! Lost disks, copies of disks, and transfers during which nodes are killed.

use std::net::SocketAddr;

use rustix::process::Signal;

use super::clients::{Record, runtime, still_key};
use super::join::copy;
use super::now;
use super::test_cluster::{Fleet, Kind, Meter};
use crate::harness::{NodeBuilder, eventually};
use crate::settings::{Dice, seed, setting};

/// Bytes of a value, and what a transfer needs for a key in addition.
const VALUE: u64 = 1_000;
const OVERHEAD: u64 = 80;

/// Largest ratio of the transferred bytes to the missing bytes.
const RATIO_MAX: f64 = 1.2;

/// Three nodes with keys. To copy all keys to one node takes some seconds.
fn three_full(record: &mut Record) -> (Fleet, u64) {
    let keys = setting("SLOOP_TEST_CHANGE_KEYS", 600);
    let fleet = Fleet::of_three(
        Kind::Plain,
        &["--background-rate", &(keys * VALUE / 4).to_string(), "--latency-objective", "10s"],
    );
    record.fill(&addresses(&fleet, &[0, 1, 2]), keys, VALUE);
    (fleet, keys)
}

fn addresses(fleet: &Fleet, nodes: &[usize]) -> Vec<SocketAddr> {
    nodes.iter().map(|at| fleet.address(*at)).collect()
}

/// Asserts that this node itself has a copy of every key, with the same versions as node 0.
fn assert_holds_all(fleet: &Fleet, at: usize, keys: u64) {
    let runtime = runtime();
    let connect = |node| runtime.block_on(sloop_client::Client::connect(fleet.address(node).to_string())).unwrap();
    let (client, reference) = (connect(at), connect(0));
    for number in 0..keys {
        let key = still_key(number);
        let [copies, expected] = [&client, &reference]
            .map(|client| runtime.block_on(client.local_versions(key.as_bytes())).unwrap().versions);
        // A slow write is hedged, and may then have one version from each coordinator, all with the same value.
        let has_one_value = !copies.is_empty() && copies.iter().all(|copy| copy.value == copies[0].value);
        assert!(has_one_value, "seed {}: {key} on {}: {copies:?}", seed(), fleet.name(at));
        assert_eq!(copies, expected, "seed {}: {key} on {}", seed(), fleet.name(at));
    }
}

#[test]
#[ignore = "slow"]
fn a_node_that_lost_its_disk_gets_its_data_back() {
    let mut record = Record::default();
    let (mut fleet, keys) = three_full(&mut record);
    let victim = 1 + Dice(seed()).index(2);
    fleet.kill(victim);
    fleet.wipe(victim);
    fleet.see(2);
    let clients = record.start_clients(&addresses(&fleet, &[0, 1, 2]));

    fleet.order(0, &["replace", fleet.name(victim), "--yes"]);
    let mut meter = Meter::of_transfers(&fleet);
    let begun = now();
    fleet.start(victim);
    println!("{}", fleet.order(0, &["plan"]));
    fleet.order(0, &["commit", "--yes"]);
    fleet.settle(&[0, 1, 2], &mut meter);
    let filled = begun.elapsed();
    record.add(clients);
    fleet.converge(victim);
    let converged = begun.elapsed();

    let due = (keys * (VALUE + OVERHEAD)) as f64;
    println!("{keys} keys: refilled after {filled:.1?}, converged after {converged:.1?}, {:.0} bytes", meter.sum());
    assert!(meter.sum() < due * RATIO_MAX, "seed {}: {:.0} bytes to refill {due:.0}", seed(), meter.sum());
    assert_holds_all(&fleet, victim, keys);
    record.check("a lost disk", &addresses(&fleet, &[0, 1, 2]));
}

#[test]
fn a_replaced_node_can_join_through_a_member_that_was_paused() {
    let mut fleet = Fleet::of_three(Kind::Plain, &[]);
    fleet.signal(0, Signal::STOP);
    fleet.kill(2);
    fleet.wipe(2);
    // The paused node is the first one that the new node asks.
    fleet.order(1, &["replace", fleet.name(2), "--yes"]);
    fleet.signal(0, Signal::CONT);
    fleet.start(2);

    fleet.order(1, &["commit", "--yes"]);
    fleet.settle(&[0, 1, 2], &mut Meter::of_transfers(&fleet));
}

#[test]
#[ignore = "slow"]
fn a_node_with_another_name_can_replace_a_dead_node() {
    let mut record = Record::default();
    let (mut fleet, keys) = three_full(&mut record);
    fleet.kill(2);
    fleet.see(2);
    let new = fleet.add();

    fleet.order(0, &["replace", fleet.name(2), "--by", fleet.name(new), "--yes"]);
    fleet.order(0, &["commit", "--yes"]);
    let members = [0, 1, new];
    fleet.settle(&members, &mut Meter::of_transfers(&fleet));
    fleet.converge(0);

    assert_holds_all(&fleet, new, keys);
    let builder = fleet.take_home(2);
    let stderr = fleet.refused(2, &builder);
    assert!(stderr.contains("was removed"), "{stderr}");
    record.check("another name", &addresses(&fleet, &members));
}

/// Bytes that transfers have brought to a node since its start.
fn fetched(fleet: &Fleet, at: usize) -> f64 {
    fleet.node(at).metric(super::test_cluster::TRANSFER_BYTES)
}

#[test]
#[ignore = "slow"]
fn a_transfer_continues_after_its_target_and_a_source_were_killed() {
    let mut record = Record::default();
    let (mut fleet, keys) = three_full(&mut record);
    let target = fleet.add();
    let mut meter = Meter::of_transfers(&fleet);
    let due = (keys * (VALUE + OVERHEAD)) as f64 * 3.0 / 4.0;
    fleet.order(0, &["commit", "--yes"]);

    eventually("a third is transferred", || due / 3.0 < fetched(&fleet, target));
    meter.look(&fleet);
    fleet.kill(target);
    fleet.start(target);
    eventually("two thirds are transferred", || {
        meter.look(&fleet);
        due * 2.0 / 3.0 < meter.sum()
    });
    let source = Dice(seed()).index(3);
    fleet.kill(source);
    // A layout change waits for a member that is down, so this check does not race with the rest of the transfer.
    let step = fleet.node(target).metric("sloop_layout_change_step");
    assert!(step > 0.0, "seed {}: the transfer ended before the source was killed", seed());
    fleet.start(source);
    fleet.settle(&[0, 1, 2, target], &mut meter);

    let ratio = meter.sum() / due;
    println!("{:.0} bytes transferred of {due:.0}, ratio {ratio:.3}", meter.sum());
    assert!(ratio < RATIO_MAX, "seed {}: the transfer took {ratio:.2} times the gained bytes", seed());
    fleet.converge(0);
    record.check("a transfer that was interrupted twice", &addresses(&fleet, &[0, 1, 2, target]));
}

#[test]
fn an_image_of_the_last_run_is_rejected_and_the_peers_count_the_rollback() {
    let (mut fleet, image) = (Fleet::of_three(Kind::Plain, &[]), NodeBuilder::new());
    // After this, the member table no longer changes, so the file changes only for the watermark.
    fleet.node(2).put("k", "v");
    eventually("all hold data", || {
        fleet.status(2)["nodes"].as_array().unwrap().iter().all(|node| node["holdsData"] == true)
    });
    let file = fleet.data_dir(2).join("cluster");
    // Of a running node, only this file is copied: the test must not race with changes of the others.
    let mut last = std::fs::read(&file).unwrap();
    let old = last.clone();
    // The node stores its watermark once per second while it writes. One write may still be in flight, and the
    // last one may not have been gossiped yet.
    for _ in 0..3 {
        eventually("the watermark advances", || {
            fleet.node(2).put("k", "v");
            let now = std::fs::read(&file).unwrap();
            std::mem::replace(&mut last, now) != last
        });
    }
    fleet.kill(2);
    copy(&fleet.data_dir(2), &image.data_dir());
    std::fs::write(image.data_dir().join("cluster"), old).unwrap();

    let stderr = fleet.refused(2, &image);
    assert!(stderr.contains("an old image") && stderr.contains("sloop cluster replace n2"), "{stderr}");
    fleet.node(0).wait_for_log("detected a rollback");
    assert_eq!(fleet.node(0).metric("sloop_member_rollbacks_total"), 1.0);
    fleet.start(2);
    fleet.see(3);
}

#[test]
#[ignore = "slow"]
fn an_old_image_and_a_clone_of_a_node_with_data_are_refused_after_a_change() {
    let mut record = Record::default();
    let (mut fleet, _) = three_full(&mut record);
    let (image, clone) = (NodeBuilder::new(), NodeBuilder::new());
    fleet.stop(2);
    copy(&fleet.data_dir(2), &image.data_dir());
    fleet.start(2);
    fleet.add();
    fleet.order(0, &["commit", "--yes"]);
    let members = [0, 1, 2, 3];
    fleet.settle(&members, &mut Meter::of_transfers(&fleet));
    fleet.stop(2);
    copy(&fleet.data_dir(2), &clone.data_dir());
    fleet.see(3);

    let stderr = fleet.refused(2, &image);
    assert!(stderr.contains("an old image"), "{stderr}");
    // Now the node has as many starts as the clone will have.
    fleet.start(2);
    fleet.see(4);
    fleet.kill(2);
    fleet.see(3);
    let stderr = fleet.refused(2, &clone);
    assert!(stderr.contains("is a copy") || stderr.contains("an old image"), "{stderr}");

    fleet.start(2);
    fleet.see(4);
    fleet.converge(0);
    record.check("images", &addresses(&fleet, &members));
}
