//! Tests that run a cluster of membership state machines in virtual time, most of them with several seeds.

mod changes;
mod clones;
mod regions;
mod traffic;
mod upgrades;
mod world;

use core::net::SocketAddr;
use std::time::Duration;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{ClusterId, CoreId, NodeId};

use self::world::{CLUSTER, TestNode, World};
use super::member_table::Intent;
use super::{
    AdminCommand, BootInfo, ClusterState, Input, LastBoot, MemberRecord, MemberState, MembershipEvent, NodeRejection,
    PersistedState, admit,
};
use crate::ids::ClusterVersion;
use crate::ring::Liveness;

const SEEDS: std::ops::Range<u64> = 0..20;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn bootstrap_state_is_durable_before_first_view() {
    let mut world = World::new(1);
    let index = world.start_standalone("n0");
    assert!(world.nodes[index].view.is_none() && world.nodes[index].disk.is_none());

    world.until("the node has a view", 1, |world| world.agree(1));

    let view = world.nodes[index].view.as_ref().unwrap();
    assert_eq!((view.epoch, view.layout.id().number), (1, 1));
    assert!(world.nodes[index].disk.is_some());
}

#[test]
fn joins_to_empty_cluster_commit_automatically() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 1);
        world.join("n1", 0).unwrap();
        let took = world.until("both agree", 10, |world| world.agree(2));
        assert!(took < seconds(2), "{took:?}");
    }
}

#[test]
fn concurrent_joins_share_one_layout_change() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 1);
        for name in ["n1", "n2", "n3"] {
            world.join(name, 0).unwrap();
        }
        world.until("all agree", 10, |world| world.agree(4));
        assert_eq!(world.nodes[0].view.as_ref().unwrap().layout.id().number, 2, "one layout for all of them");
        let members = world.cluster_state(2).members;
        assert!(members.iter().all(|record| record.state == MemberState::Member));
    }
}

#[test]
fn nodes_join_over_a_lossy_network() {
    for seed in SEEDS {
        let mut world = World::new(seed);
        world.loss = 20;
        world.start_standalone("n0");
        for name in ["n1", "n2", "n3", "n4"] {
            world.join(name, 0).unwrap();
        }
        world.until("all agree", 30, |world| world.agree(5));
    }
}

#[test]
fn unresponsive_node_is_detected_within_two_seconds() {
    for nodes in [2, 3, 5, 20] {
        // The 20-node case takes as long as all the others together, so it runs with fewer seeds.
        for seed in SEEDS.take(if nodes < 20 { SEEDS.count() } else { 3 }) {
            let mut world = World::cluster(seed, nodes);
            world.run(Duration::from_millis(seed * 37));
            let isolated = 1 + (seed as usize) % (nodes - 1);
            world.isolated.insert(isolated);
            let is_detected = |world: &World| {
                (0..nodes)
                    .filter(|index| *index != isolated)
                    .all(|index| world.sees(index, isolated) == Some(Liveness::Down))
            };
            let took = world.until("all see it as down", 10, is_detected);
            // In a large cluster, gossip needs a few more rounds to reach every node.
            let limit = if nodes < 20 { seconds(2) } else { Duration::from_millis(2_500) };
            assert!(took < limit, "{nodes} nodes, seed {seed}: {took:?}");
            let others_up =
                (0..nodes).filter(|index| *index != isolated).all(|index| world.sees(0, index) != Some(Liveness::Down));
            assert!(others_up, "no other node is declared down");

            world.run(seconds(10));
            world.isolated.clear();
            let took = world.until("all agree again", 30, |world| world.agree(nodes));
            assert!(took < seconds(10), "{nodes} nodes, seed {seed}: {took:?}");
        }
    }
}

#[test]
fn members_reconnect_after_a_network_partition() {
    // Each side declares the other down. A node only renews its SWIM session once it learns of that.
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.isolated.extend([0, 1, 2]);
        world.until("all are alone", 10, |world| {
            (0..3).all(|index| (0..3).all(|other| index == other || world.sees(index, other) == Some(Liveness::Down)))
        });
        world.run(seconds(20));
        world.isolated.clear();
        world.until("all agree again", 20, |world| world.agree(3));
    }
}

#[test]
fn slow_node_declares_no_other_node_down() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 5);
        world.nodes[2].lag = Duration::from_millis(400);
        world.run(seconds(20));
        for index in 0..5 {
            for other in (0..5).filter(|other| *other != 2) {
                assert!(!world.has_declared_down(index, other), "seed {seed}: n{index} of n{other}");
            }
        }
        world.nodes[2].lag = Duration::ZERO;
        world.until("all agree again", 10, |world| world.agree(5));
    }
}

#[test]
fn resumed_node_declares_no_other_node_down() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.nodes[1].paused_until = world.now + seconds(10);
        world.run(seconds(10));
        assert_eq!(world.sees(0, 1), Some(Liveness::Down));
        world.run(seconds(5));
        assert!(!world.has_declared_down(1, 0) && !world.has_declared_down(1, 2), "seed {seed}");
        assert!(world.agree(3), "seed {seed}");
    }
}

#[test]
fn suspect_survives_acks_lost_during_local_pause() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.isolated.insert(0);
        world.until("n0 is suspected", 5, |world| world.sees(1, 0) == Some(Liveness::Suspect));
        world.isolated.clear();
        world.nodes[1].paused_until = world.now + seconds(2);
        world.nodes[1].drops_packets = true;
        world.run(seconds(2));
        world.run(seconds(3));
        assert!(!world.has_declared_down(1, 0), "seed {seed}");
        world.until("all agree", 5, |world| world.agree(3));
    }
}

#[test]
fn restarted_nodes_find_cluster_by_member_table() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let layout_id = world.nodes[0].view.as_ref().unwrap().layout.id();
        world.kill_all();
        world.run(seconds(5));
        for index in 0..3 {
            world.start(index);
            world.run(Duration::from_millis(700));
        }
        world.until("all agree", 10, |world| world.agree(3));
        assert_eq!(world.nodes[2].view.as_ref().unwrap().layout.id(), layout_id, "the layout is the same");
    }
}

#[test]
fn graceful_shutdown_and_restart_are_noticed_immediately() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.handle(1, Input::Leave);
        world.kill(1);
        let took = world.until("the others know", 5, |world| {
            [0, 2].iter().all(|index| world.sees(*index, 1) == Some(Liveness::Down))
        });
        assert!(took < Duration::from_millis(500), "{took:?}");
        world.start(1);
        let took = world.until("all agree", 5, |world| world.agree(3));
        assert!(took < seconds(1), "{took:?}");
    }
}

#[test]
fn undetected_restart_still_reaches_all_members() {
    let mut world = World::cluster(3, 3);
    world.kill(1);
    world.start(1);
    world.until("all agree", 5, |world| world.agree(3));
    world.until("all know the start", 5, |world| {
        let count =
            |index| world.cluster_state(index).members.get(NodeId::from_name("n1")).map(|record| record.boot.count);
        (0..3).all(|index| count(index) == Some(2))
    });
}

#[test]
fn image_from_an_earlier_boot_is_rejected() {
    let mut world = World::cluster(4, 3);
    let TestNode { boot_count, boot_id, .. } = world.nodes[2];
    let disk = world.nodes[2].disk.clone();
    world.kill(2);
    world.start(2);
    world.until("all agree", 5, |world| world.agree(3));
    world.run(seconds(1));
    world.kill(2);

    // Before the node starts, it asks a member.
    let last_boot = LastBoot { boot_count, boot_id, watermark: 0, ..last_boot_of(&world, 2) };
    let rejection = last_boot.check_restart(&world.cluster_state(0)).unwrap_err();
    assert!(matches!(rejection, NodeRejection::OldImage { .. }), "{rejection}");
    assert!(rejection.to_string().contains("old image") && rejection.to_string().contains("--data-dir"), "{rejection}");

    // If no member is reachable at boot, the node finds out from the first one that it meets.
    world.nodes[2].restore(0, boot_id, disk);
    world.start(2);
    assert!(matches!(world.until_stopped(2, 5), NodeRejection::Cloned { .. }));
}

/// Returns what a node's data directory has recorded about its last boot.
fn last_boot_of(world: &World, index: usize) -> LastBoot {
    let TestNode { data_dir_id, boot_count, boot_id, address, ref disk, .. } = world.nodes[index];
    let node = world.id(index);
    let watermark = disk.as_ref().unwrap().members.get(node).unwrap().watermark.current;
    LastBoot { node, data_dir_id, boot_count, boot_id, watermark, address }
}

#[test]
fn image_from_last_run_is_rejected_by_watermark() {
    for (has_appended, age) in [(true, seconds(2)), (false, seconds(62))] {
        let mut world = World::cluster(4, 3);
        world.run(seconds(2));
        let image = last_boot_of(&world, 2);
        if has_appended {
            world.handle(2, Input::Appended);
        }
        world.run(age);
        world.kill(2);
        for index in [0, 1] {
            let rejection = image.check_restart(&world.cluster_state(index)).unwrap_err();
            assert!(matches!(rejection, NodeRejection::OldImage { .. }), "{rejection}");
            assert_eq!(last_boot_of(&world, 2).check_restart(&world.cluster_state(index)), Ok(()));
        }
    }
}

#[test]
fn image_from_before_an_announced_cleanup_is_rejected() {
    let mut world = World::cluster(4, 3);
    let layout_id = world.nodes[2].view.as_ref().unwrap().layout.id();
    let clean_up = |world: &mut World| {
        for core in [0, 1].map(CoreId) {
            world.handle(2, Input::CleanedUp { core, layout_id });
        }
    };
    let knows = |world: &World, index: usize| world.nodes[index].view.as_ref().unwrap().has_cleaned_up(world.id(2));
    world.kill(2);
    world.isolated.insert(2);
    world.start(2);
    world.run(seconds(1));
    clean_up(&mut world);
    world.run(seconds(1));
    assert!(!knows(&world, 2), "the watermark cannot advance yet");

    world.isolated.clear();
    world.run(seconds(10));
    let image = last_boot_of(&world, 2);
    clean_up(&mut world);
    world.until("a peer knows of the cleanup", 5, |world| knows(world, 0));
    let result = image.check_restart(&world.cluster_state(0));
    assert!(matches!(result, Err(NodeRejection::OldImage { .. })), "{result:?}");
    assert_eq!(last_boot_of(&world, 2).check_restart(&world.cluster_state(0)), Ok(()));
}

#[test]
fn rollback_during_isolation_is_detected_after_reconnect() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let image = world.nodes[2].disk.clone();
        world.handle(2, Input::Appended);
        world.run(seconds(3));
        world.kill(2);
        world.nodes[2].disk = image;
        world.isolated.insert(2);
        world.start(2);
        // The image takes more writes than it lacks.
        for _ in 0..10 {
            world.handle(2, Input::Appended);
            world.run(seconds(1));
        }
        world.isolated.clear();

        assert!(matches!(world.until_stopped(2, 10), NodeRejection::OldImage { .. }), "seed {seed}");
        let event = MembershipEvent::Rollback { name: "n2".into() };
        world.until("a peer reports it", 5, |world| world.nodes[..2].iter().any(|node| node.events.contains(&event)));
        let rejection = last_boot_of(&world, 2).check_restart(&world.cluster_state(0)).unwrap_err();
        assert!(matches!(rejection, NodeRejection::OldImage { .. }), "seed {seed}: {rejection}");
    }
}

#[test]
fn rollback_is_detected_despite_equal_boot_count() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.kill(2);
        let TestNode { boot_count, boot_id, .. } = world.nodes[2];
        let disk = world.nodes[2].disk.clone();
        world.start(2);
        world.handle(2, Input::Appended);
        world.run(seconds(5));
        world.kill(2);
        world.nodes[2].restore(boot_count, boot_id, disk);
        world.isolated.insert(2);
        world.start(2);
        world.run(seconds(3));
        world.isolated.clear();

        let rejection = world.until_stopped(2, 10);
        let is_detected = matches!(rejection, NodeRejection::OldImage { .. } | NodeRejection::Cloned { .. });
        assert!(is_detected, "seed {seed}: {rejection}");
        let event = MembershipEvent::Rollback { name: "n2".into() };
        world.until("a peer reports it", 5, |world| world.nodes[..2].iter().any(|node| node.events.contains(&event)));
    }
}

#[test]
fn only_one_of_two_cloned_directories_serves() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.kill(2);
        let copy = world.start_standalone("copy");
        world.kill(copy);
        let [original, clone] = world.nodes.get_disjoint_mut([2, copy]).unwrap();
        clone.name = original.name.clone();
        clone.data_dir_id = original.data_dir_id;
        clone.restore(original.boot_count, original.boot_id, original.disk.clone());

        world.start(2);
        world.start(copy);
        world.until("one stops", 10, |world| {
            world.nodes[2].rejection.is_some() || world.nodes[copy].rejection.is_some()
        });

        world.run(seconds(5));
        let rejection: Vec<&NodeRejection> =
            [2, copy].into_iter().filter_map(|index| world.nodes[index].rejection.as_ref()).collect();
        assert!(matches!(rejection[..], [NodeRejection::Cloned { .. }]), "seed {seed}: {rejection:?}");
    }
}

#[test]
fn clone_of_running_node_does_not_start() {
    let world = World::cluster(5, 2);
    let restarted = last_boot_of(&world, 1);
    assert_eq!(restarted.check_restart(&world.cluster_state(0)), Ok(()), "at the same address it is a quick restart");
    let clone = LastBoot { address: ([127, 0, 0, 1], 9_999).into(), ..restarted };
    let rejection = clone.check_restart(&world.cluster_state(0)).unwrap_err();
    assert!(matches!(rejection, NodeRejection::AlreadyRunning { .. }), "{rejection}");
}

#[test]
fn a_name_belongs_to_one_node() {
    let mut world = World::cluster(6, 2);
    let rejection = world.join("n1", 0).unwrap_err();
    assert!(matches!(rejection, NodeRejection::NameTaken { is_up: true, .. }), "{rejection}");

    world.kill(1);
    world.run(seconds(3));
    let rejection = world.join("n1", 0).unwrap_err();
    assert!(matches!(rejection, NodeRejection::NameTaken { is_up: false, is_in_layout: true, .. }), "{rejection}");
    assert!(rejection.to_string().contains("sloop cluster replace n1"), "{rejection}");
}

/// Returns the boot of a new node at this address.
fn first_boot(address: SocketAddr) -> BootInfo {
    BootInfo {
        count: 0,
        id: 0,
        address_version: 0,
        address,
        http: address,
        shard_map: ShardMap { count: 1, salt: 1 },
        max_version: ClusterVersion::LATEST,
    }
}

/// Tries to admit a node with a new data directory at this address.
fn try_join(name: &str, address: SocketAddr, state: ClusterState) -> Result<PersistedState, NodeRejection> {
    admit(name, 99, first_boot(address), state)
}

fn salts(state: &ClusterState) -> Vec<u64> {
    state.members.iter().map(|record| record.boot.shard_map.salt).collect()
}

#[test]
fn all_nodes_get_the_salt_of_the_bootstrap_node() {
    let mut world = World::cluster(1, 1);
    world.join("n1", 0).unwrap();
    assert_eq!(salts(&world.cluster_state(1)), [0, 0]);

    let mut world = World::new(1);
    world.bootstrap(3);
    world.enter(2, world.cluster_state(0)).unwrap();
    assert_eq!(salts(&world.cluster_state(2)), [0, 0, 0]);
}

#[test]
fn new_node_gets_the_most_common_salt() {
    let cluster = World::cluster(1, 3).cluster_state(0);
    for (old, expected) in [([7, 5, 9], 5), ([7, 5, 7], 7)] {
        let mut state = ClusterState { up: Vec::new(), ..cluster.clone() };
        for (name, salt) in ["n0", "n1", "n2"].into_iter().zip(old) {
            let record = state.members.get_mut(NodeId::from_name(name)).unwrap();
            record.boot.shard_map.salt = salt;
            record.intent.set(record.node, Intent::Replace);
        }
        // The second name is that of a replacement.
        for name in ["n3", "n2"] {
            let admitted = try_join(name, ([10, 9, 9, 9], 7_600).into(), state.clone()).unwrap();
            assert_eq!(admitted.members.get(admitted.me).unwrap().boot.shard_map.salt, expected, "{name} in {old:?}");
        }
    }
}

#[test]
fn full_member_table_suggests_a_reusable_name() {
    let mut state = World::cluster(6, 1).cluster_state(0);
    let address = ([127, 0, 0, 1], 9_999).into();
    let boot = BootInfo { count: 1, id: 1, ..first_boot(address) };
    for old in state.members.len()..MAX_NODES {
        let record = MemberRecord::staged(format!("old{old}").into(), 0, 1, boot.clone());
        state.members.merge_record(MemberRecord { state: MemberState::Removed, ..record });
    }
    let rejection = try_join("new", address, state.clone()).unwrap_err();
    assert!(rejection.to_string().contains("--name old"), "{rejection}");
    try_join("old7", address, state).unwrap();
}

#[test]
fn taken_over_address_releases_the_name() {
    let mut world = World::cluster(6, 3);
    let lost = NodeId::from_name("n2");
    world.kill(2);
    world.run(seconds(3));
    world.command(0, AdminCommand::Replace { node: lost, by: None }).unwrap();
    // A member that was paused until now does not know yet that the node is down.
    let outdated = ClusterState { up: vec![NodeId::from_name("n0"), lost], ..world.cluster_state(0) };
    let elsewhere = try_join("n2", ([127, 0, 0, 1], 9_999).into(), outdated.clone()).unwrap_err();
    assert!(matches!(elsewhere, NodeRejection::NameTaken { is_up: true, .. }), "{elsewhere}");
    try_join("n2", world.nodes[2].address, outdated).unwrap();
}

#[test]
fn merged_cluster_state_has_the_newest_records() {
    let mut world = World::cluster(6, 3);
    let old = world.cluster_state(1);
    let lost = NodeId::from_name("n2");
    world.kill(2);
    world.run(seconds(3));
    world.command(0, AdminCommand::Replace { node: lost, by: None }).unwrap();
    let new = world.cluster_state(0);
    assert!(try_join("n2", world.nodes[2].address, old.clone()).is_err(), "it has not heard of the command");

    let mut one = old.clone();
    let mut other = new.clone();
    one.merge(new.clone());
    other.merge(old.clone());
    assert_eq!(one, other, "the order of responses does not matter");
    assert_eq!((&one.members, &one.layout), (&new.members, &new.layout));
    assert!(one.up.contains(&lost) && !new.up.contains(&lost), "one still sees it up");
    try_join("n2", world.nodes[2].address, one).unwrap();

    let mut same = old.clone();
    same.merge(ClusterState { cluster: Some(ClusterId(CLUSTER.0 + 1)), ..new });
    assert_eq!(same, old, "the state of another cluster is ignored");
}

#[test]
fn node_outside_the_layout_can_join_again() {
    let mut world = World::cluster(7, 1);
    world.nodes[0].has_data = true;
    world.run(seconds(1));
    let first = world.join("n1", 0).unwrap();
    world.run(seconds(3));
    world.kill(first);
    world.run(seconds(3));

    let second = world.join("n1", 0).unwrap();
    world.run(seconds(3));

    assert!(world.nodes[second].rejection.is_none());
    let record = world.cluster_state(0).members.get(NodeId::from_name("n1")).unwrap().clone();
    assert_eq!((record.generation, record.data_dir_id), (1, world.nodes[second].data_dir_id));
}

#[test]
fn a_removed_node_stops() {
    let mut world = World::cluster(8, 3);
    let mut state = world.cluster_state(0);
    state.members.get_mut(NodeId::from_name("n1")).unwrap().state = MemberState::Removed;
    world.push_state(0, state);
    assert!(matches!(world.until_stopped(1, 5), NodeRejection::Removed { .. }));
}

#[test]
fn state_of_another_cluster_is_ignored() {
    let mut world = World::cluster(9, 2);
    let state = ClusterState { cluster: Some(ClusterId(CLUSTER.0 + 1)), ..World::cluster(10, 4).cluster_state(3) };
    world.push_state(0, state);
    world.run(seconds(1));
    assert!(world.agree(2));
}

/// Gives a node another address. No packet reaches it at the old one.
fn move_elsewhere(world: &mut World, index: usize) -> SocketAddr {
    let address = &mut world.nodes[index].address;
    address.set_port(address.port() + 100);
    *address
}

#[test]
fn seeds_reconnect_nodes_after_all_addresses_change() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.kill_all();
        let addresses = [0, 1, 2].map(|index| move_elsewhere(&mut world, index));
        world.start_all();
        world.run(seconds(10));
        assert!(!world.agree(3), "they look for each other at their old addresses");
        world.handle(2, Input::Seeds(addresses.to_vec()));
        world.until("all agree again", 10, |world| world.agree(3));
    }
}

#[test]
fn address_change_at_runtime_reaches_all_members() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let address = move_elsewhere(&mut world, 1);
        world.run(seconds(5));
        assert_eq!(world.sees(0, 1), Some(Liveness::Down));
        world.handle(1, Input::AddressChanged(address));
        world.until("all agree again", 10, |world| world.agree(3));
        world.until("its address is known", 1, |world| {
            (0..3).all(|index| {
                world.cluster_state(index).members.get(NodeId::from_name("n1")).unwrap().boot.address == address
            })
        });
    }
}

#[test]
fn gossip_falls_back_to_tcp_without_udp() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let count = |node: &TestNode, predicate: fn(&MembershipEvent) -> bool| {
            node.events.iter().filter(|event| predicate(event)).count()
        };
        let fails = |event: &MembershipEvent| matches!(event, MembershipEvent::UdpFails { .. });
        let works = |event: &MembershipEvent| matches!(event, MembershipEvent::UdpWorks { .. });
        assert!(world.nodes.iter().all(|node| count(node, fails) == 0));
        world.loss = 100;
        world.run(seconds(10));
        assert!(world.nodes.iter().all(|node| count(node, fails) > 0));
        for node in &mut world.nodes {
            node.events.retain(fails);
        }
        world.run(seconds(60));
        assert!(world.agree(3));
        assert!(world.nodes.iter().all(|node| node.events.iter().all(fails)), "nobody seemed to be down");

        world.loss = 0;
        world.run(seconds(10));
        assert!(world.nodes.iter().all(|node| count(node, fails) == count(node, works)));
        world.kill(2);
        let took = world.until("the crash is detected", 5, |world| world.sees(0, 2) == Some(Liveness::Down));
        assert!(took < seconds(3), "{took:?}");
    }
}

#[test]
fn first_layout_contains_the_whole_join_list() {
    for (seed, nodes) in SEEDS.zip((2..=5).cycle()) {
        let mut world = World::new(seed);
        world.bootstrap(nodes);
        world.nodes[0].has_data = true;
        world.run(seconds(2));
        let first = world.nodes[0].view.as_ref().unwrap().layout.clone();
        assert_eq!(first.nodes().len(), nodes);

        world.kill(0);
        world.start(0);
        // A candidate that restarts generates a new id for its data directory.
        world.nodes[1].data_dir_id += 1;
        for index in 1..nodes {
            world.run(seconds(2));
            world.enter(index, world.cluster_state(index - 1)).unwrap();
        }
        world.until("all agree", 10, |world| world.agree(nodes));
        for node in world.live() {
            let view = node.view.as_ref().unwrap();
            assert!(view.layout == first && view.has_data(&first, view.me), "seed {seed}: {}", node.name);
        }
    }
}

#[test]
fn join_needs_a_commit_once_members_store_data() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 2);
        world.nodes[1].has_data = true;
        let joined = world.join("n2", 1).unwrap();
        world.run(seconds(10));

        let view = world.nodes[joined].view.as_ref().unwrap();
        assert_eq!((view.layout.nodes().len(), view.members.len()), (2, 3), "it is a member without partitions");
        let reported = world.live().filter(|node| node.events.contains(&MembershipEvent::JoinNeedsCommit)).count();
        assert_eq!(reported, 1, "only the node that would commit reports it");
        let record = world.cluster_state(0).members.get(NodeId::from_name("n2")).unwrap().clone();
        assert_eq!(record.state, MemberState::Staged);
    }
}

impl World {
    /// Whether the node `index` has ever declared the node `other` down.
    fn has_declared_down(&self, index: usize, other: usize) -> bool {
        let event =
            MembershipEvent::Liveness { name: self.nodes[other].name.as_str().into(), liveness: Liveness::Down };
        self.nodes[index].events.contains(&event)
    }

    /// Pushes a state to a node, as if from another node.
    fn push_state(&mut self, index: usize, state: ClusterState) {
        let from = self.id((index + 1) % self.nodes.len());
        let id = self.stray_request(index);
        self.handle(index, Input::Request { id, from, request: Box::new(state) });
    }
}
