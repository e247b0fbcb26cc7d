//! Lost disks, restored disk images, and transfers during which nodes are killed.

use std::fs;

use rustix::process::Signal;
use sloop_client::Client;
use sloop_harness::clients::preloaded_key;
use sloop_loadgen::now;

use super::join::assert_rejected;
use super::test_cluster::{TestCluster, TransferTracker};
use super::topology::{assert_efficient_transfer, dataset_bytes, key_count, preloaded_cluster};
use crate::harness::{copy_dir, eventually};
use crate::machine::runtime;
use crate::settings::{seed, seeded_rng};

/// Asserts that a node stores the same versions of every preloaded key as n0.
fn assert_has_all_keys(cluster: &TestCluster, index: usize) {
    let runtime = runtime();
    let clients = [index, 0].map(|i| runtime.block_on(Client::connect(cluster.node(i).addr.to_string())).unwrap());
    for key in (0..key_count()).map(preloaded_key) {
        let [versions, expected] =
            clients.each_ref().map(|client| runtime.block_on(client.local_versions(&key)).unwrap().versions);
        // A slow write is hedged, and may then have one version from each coordinator, all with the same value.
        let has_one_value = !versions.is_empty() && versions.iter().all(|version| version.value == versions[0].value);
        assert!(has_one_value, "seed {}: {key} on n{index}: {versions:?}", seed());
        assert_eq!(versions, expected, "seed {}: {key} on n{index}", seed());
    }
}

#[test]
#[ignore = "slow"]
fn replacement_restores_a_lost_disk() {
    let (mut cluster, mut recorder) = preloaded_cluster(TestCluster::mixed);
    let addresses = cluster.addresses();
    let victim = 1 + seeded_rng().index(2);
    cluster.wipe(victim);
    cluster.wait_for_liveness();
    let clients = recorder.start_clients(&addresses);

    cluster.admin(0, &["replace", cluster.name(victim), "--yes"]);
    let mut transfers = TransferTracker::new(&cluster);
    let started = now();
    cluster.start(victim);
    println!("{}", cluster.admin(0, &["plan"]));
    cluster.admin(0, &["commit", "--yes"]);
    let transferred = transfers.wait_for_layout(&cluster, &[0, 1, 2]);
    println!("restored after {:.1?}", started.elapsed());
    recorder.stop(clients);
    cluster.wait_for_convergence(victim);
    println!("converged after {:.1?}", started.elapsed());

    assert_efficient_transfer(transferred, dataset_bytes());
    assert_has_all_keys(&cluster, victim);
    recorder.verify(&addresses);
}

#[test]
fn replacement_joins_through_a_recently_paused_member() {
    let mut cluster = TestCluster::new(3, &[]);
    cluster.node(0).signal(Signal::STOP);
    cluster.wipe(2);
    // The paused node is the first seed that the replacement contacts.
    cluster.admin(1, &["replace", "n2", "--yes"]);
    cluster.node(0).signal(Signal::CONT);
    cluster.start(2);

    cluster.admin(1, &["commit", "--yes"]);
    cluster.wait_for_layout();
}

#[test]
#[ignore = "slow"]
fn new_node_replaces_a_dead_node() {
    let (mut cluster, recorder) = preloaded_cluster(TestCluster::mixed);
    cluster.kill(2);
    cluster.wait_for_liveness();
    cluster.add();

    cluster.admin(0, &["replace", "n2", "--by", "n3", "--yes"]);
    cluster.admin(0, &["commit", "--yes"]);
    cluster.wait_for_layout();
    cluster.wait_for_convergence(0);

    assert_has_all_keys(&cluster, 3);
    let stderr = cluster.expect_failure_on(2, &cluster.data_dir(2)).stderr;
    assert!(stderr.contains("was removed"), "{stderr}");
    recorder.verify(&cluster.addresses());
}

#[test]
#[ignore = "slow"]
fn transfer_resumes_after_target_and_source_crash() {
    let (mut cluster, recorder) = preloaded_cluster(TestCluster::mixed);
    let target = cluster.add();
    let mut transfers = TransferTracker::new(&cluster);
    let needed = dataset_bytes() * 3.0 / 4.0;
    cluster.admin(0, &["commit", "--yes"]);

    eventually("a third is transferred", || transfers.poll(&cluster) > needed / 3.0);
    cluster.kill(target);
    cluster.start(target);
    eventually("two thirds are transferred", || transfers.poll(&cluster) > needed * 2.0 / 3.0);
    let source = seeded_rng().index(3);
    cluster.kill(source);
    // A layout change waits for a member that is down, so this check does not race with the rest of the transfer.
    let step = cluster.node(target).metric("sloop_layout_change_step");
    assert!(step > 0.0, "seed {}: the transfer finished before the source was killed", seed());
    cluster.start(source);

    assert_efficient_transfer(transfers.wait_for_layout(&cluster, &cluster.running()), needed);
    cluster.wait_for_convergence(0);
    recorder.verify(&cluster.addresses());
}

/// Writes until the peers of a node have seen its watermark advance.
fn advance_watermark(cluster: &TestCluster, index: usize) {
    let file = cluster.data_dir(index).join("cluster");
    // While it handles writes, the node persists its watermark once per second. Wait for three updates: one may already
    // have been in flight, and the last may not have been gossiped yet.
    for _ in 0..3 {
        let previous = fs::read(&file).unwrap();
        eventually("the watermark advances", || {
            cluster.node(index).put("k", "v");
            fs::read(&file).unwrap() != previous
        });
    }
}

#[test]
#[ignore = "slow"]
fn snapshots_of_different_ages_become_a_new_cluster() {
    let mut cluster = TestCluster::new(3, &[]);
    cluster.node(0).put("before", "v");
    cluster.node(0).put("=before", "v");
    let image = cluster.path("image");
    cluster.kill(2);
    copy_dir(&cluster.data_dir(2), &image);
    cluster.set_flags(&["--force-new-cluster", "monday"]);
    let stderr = cluster.expect_failure_on(2, &cluster.data_dir(2)).stderr;
    assert!(stderr.contains("cluster is running"), "{stderr}");
    cluster.set_flags(&[]);
    cluster.start(2);
    advance_watermark(&cluster, 2);

    (0..3).for_each(|index| cluster.kill(index));
    cluster.local.nodes[2].data_dir = image;
    cluster.set_flags(&["--force-new-cluster", "monday"]);
    (0..3).for_each(|index| cluster.start(index));
    cluster.wait_for_convergence(0);
    cluster.kill(0);
    cluster.start(0);
    cluster.wait_for_layout();
    for key in ["before", "=before", "k"] {
        assert_eq!(cluster.node(2).values(key)[0], "v", "{key}");
    }
}

#[test]
fn rollback_within_one_run_is_detected() {
    let mut cluster = TestCluster::new(3, &[]);
    // After this write the member table no longer changes, so the `cluster` file changes only when the watermark
    // advances.
    cluster.node(2).put("k", "v");
    cluster.wait_until_all_hold_data(2);
    // Only this file is copied while the node is running, because the others may change during the copy.
    let file = cluster.data_dir(2).join("cluster");
    let old = fs::read(&file).unwrap();
    advance_watermark(&cluster, 2);
    cluster.kill(2);
    let image = cluster.path("image");
    copy_dir(&cluster.data_dir(2), &image);
    fs::write(image.join("cluster"), old).unwrap();

    let stderr = cluster.expect_failure_on(2, &image).stderr;
    assert!(stderr.contains("an old image") && stderr.contains("sloop cluster replace n2"), "{stderr}");
    cluster.node(0).wait_for_log("detected a rollback");
    assert_eq!(cluster.node(0).metric("sloop_member_rollbacks_total"), 1.0);
    cluster.start(2);
    cluster.wait_for_liveness();

    // The image stays out even if nobody can tell it so.
    (0..3).for_each(|index| cluster.kill(index));
    assert!(cluster.expect_failure_on(2, &image).stderr.contains("an old image"));
}

#[test]
#[ignore = "slow"]
fn old_image_that_a_member_has_accepted_is_stopped() {
    let mut cluster = TestCluster::new(3, &[]);
    cluster.node(0).put("k", "v");
    cluster.wait_until_all_hold_data(0);
    let file = cluster.data_dir(0).join("cluster");
    cluster.kill(2);
    advance_watermark(&cluster, 0);
    let old = fs::read(&file).unwrap();
    advance_watermark(&cluster, 0);
    advance_watermark(&cluster, 1);
    cluster.kill(1);
    cluster.kill(0);
    fs::write(file, old).unwrap();
    for index in [0, 2, 1] {
        cluster.start(index);
    }

    assert_rejected(&cluster.take(0).wait(), "sloop cluster replace n0");
    for index in [1, 2] {
        eventually("the status names the cause, and nothing else about links", || {
            let status = cluster.admin(index, &["status"]);
            status.contains("n0 was rolled back") && !status.contains("cannot reach")
        });
        cluster.node(index).put("=k", "v");
    }
    cluster.kill(1);
    cluster.kill(2);
    assert_rejected(&cluster.spawn(0).wait(), "sloop cluster replace n0");
}

#[test]
#[ignore = "slow"]
fn old_image_and_clone_are_rejected() {
    let (mut cluster, recorder) = preloaded_cluster(TestCluster::new);
    let image = cluster.path("image");
    cluster.stop(2);
    copy_dir(&cluster.data_dir(2), &image);
    cluster.start(2);
    cluster.add();
    cluster.admin(0, &["commit", "--yes"]);
    cluster.wait_for_layout();
    let clone = cluster.path("clone");
    cluster.stop(2);
    copy_dir(&cluster.data_dir(2), &clone);
    cluster.wait_for_liveness();

    let stderr = cluster.expect_failure_on(2, &image).stderr;
    assert!(stderr.contains("an old image"), "{stderr}");
    // This gives the node the same start count that the clone will have.
    cluster.start(2);
    cluster.wait_for_liveness();
    cluster.kill(2);
    cluster.wait_for_liveness();
    let stderr = cluster.expect_failure_on(2, &clone).stderr;
    assert!(stderr.contains("is a copy") || stderr.contains("an old image"), "{stderr}");

    cluster.start(2);
    cluster.wait_for_liveness();
    cluster.wait_for_convergence(0);
    recorder.verify(&cluster.addresses());
}
