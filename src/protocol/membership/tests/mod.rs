//! Tests of whole memberships, each on virtual time and with several seeds.

mod changes;
mod world;

use core::net::SocketAddr;
use std::time::Duration;

use sloop_wire::limits::MAX_NODES;
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{ClusterId, NodeId};

use self::world::{CLUSTER, World};
use super::{
    AdminCommand, BootInfo, ClusterState, Input, LastBoot, MemberRecord, MemberRequest, MemberState, MembershipEvent,
    NodeRejection, PersistedState, admit,
};
use crate::ring::Liveness;

const SEEDS: std::ops::Range<u64> = 0..20;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn the_knowledge_of_a_founder_is_durable_before_its_first_view() {
    let mut world = World::new(1);
    let at = world.found("n0");
    assert!(world.nodes[at].view.is_none() && world.nodes[at].disk.is_none());

    world.until("it is seen", 1, |world| world.agree(1));

    let view = world.nodes[at].view.as_ref().unwrap();
    assert_eq!((view.epoch, view.layout.id().number), (1, 1));
    assert!(world.nodes[at].disk.is_some());
}

#[test]
fn a_node_joins_an_empty_cluster_without_an_operator() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 1);
        world.join("n1", 0).unwrap();
        let took = world.until("both agree", 10, |world| world.agree(2));
        assert!(took < seconds(2), "{took:?}");
    }
}

#[test]
fn three_nodes_that_join_at_once_share_one_layout_change() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 1);
        for name in ["n1", "n2", "n3"] {
            world.join(name, 0).unwrap();
        }
        world.until("all agree", 10, |world| world.agree(4));
        assert_eq!(world.nodes[0].view.as_ref().unwrap().layout.id().number, 2, "one layout for all of them");
        let members = world.knowledge(2).members;
        assert!(members.iter().all(|row| row.state == MemberState::Member));
    }
}

#[test]
fn nodes_join_through_a_network_that_loses_delays_and_duplicates() {
    for seed in SEEDS {
        let mut world = World::new(seed);
        world.loss = 20;
        world.found("n0");
        for name in ["n1", "n2", "n3", "n4"] {
            world.join(name, 0).unwrap();
        }
        world.until("all agree", 30, |world| world.agree(5));
    }
}

#[test]
fn a_silent_node_is_down_within_two_seconds_and_up_again_once_it_responds() {
    for nodes in [2, 3, 5, 20] {
        // Twenty nodes take as long as all the others.
        for seed in SEEDS.take(if nodes < 20 { SEEDS.count() } else { 3 }) {
            let mut world = World::cluster(seed, nodes);
            world.run(Duration::from_millis(seed * 37));
            let silent = 1 + (seed as usize) % (nodes - 1);
            world.silent.insert(silent);
            let known = |world: &World| {
                (0..nodes).filter(|at| *at != silent).all(|at| world.sees(at, silent) == Some(Liveness::Down))
            };
            let took = world.until("all know", 10, known);
            // In a large cluster, the news needs a few more packets to reach every node.
            let limit = if nodes < 20 { seconds(2) } else { Duration::from_millis(2_500) };
            assert!(took < limit, "{nodes} nodes, seed {seed}: {took:?}");
            let others_up = (0..nodes).filter(|at| *at != silent).all(|at| world.sees(0, at) != Some(Liveness::Down));
            assert!(others_up, "nobody else is taken for down");

            world.run(seconds(10));
            world.silent.clear();
            let took = world.until("all agree again", 30, |world| world.agree(nodes));
            assert!(took < seconds(10), "{nodes} nodes, seed {seed}: {took:?}");
        }
    }
}

#[test]
fn both_sides_of_a_network_partition_find_each_other_again() {
    // Each side declares the other one down. No session is renewed before its node learns that.
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.silent.extend([0, 1, 2]);
        world.until("all are alone", 10, |world| {
            (0..3).all(|at| (0..3).all(|other| at == other || world.sees(at, other) == Some(Liveness::Down)))
        });
        world.run(seconds(20));
        world.silent.clear();
        world.until("all agree again", 20, |world| world.agree(3));
    }
}

#[test]
fn a_node_whose_loop_is_late_declares_no_node_down() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 5);
        world.nodes[2].lag = Duration::from_millis(400);
        world.run(seconds(20));
        for at in 0..5 {
            for other in (0..5).filter(|other| *other != 2) {
                assert!(!world.has_condemned(at, other), "seed {seed}: n{at} of n{other}");
            }
        }
        world.nodes[2].lag = Duration::ZERO;
        world.until("all agree again", 10, |world| world.agree(5));
    }
}

#[test]
fn a_node_that_was_paused_declares_no_node_down_when_it_resumes() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.nodes[1].paused_until = world.now + seconds(10);
        world.run(seconds(10));
        assert_eq!(world.sees(0, 1), Some(Liveness::Down));
        world.run(seconds(5));
        assert!(!world.has_condemned(1, 0) && !world.has_condemned(1, 2), "seed {seed}");
        assert!(world.agree(3), "seed {seed}");
    }
}

#[test]
fn a_suspect_may_repeat_a_response_that_was_lost_during_our_pause() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.silent.insert(0);
        world.until("n0 is suspected", 5, |world| world.sees(1, 0) == Some(Liveness::Suspect));
        world.silent.clear();
        world.nodes[1].paused_until = world.now + seconds(2);
        world.nodes[1].is_full = true;
        world.run(seconds(2));
        world.run(seconds(3));
        assert!(!world.has_condemned(1, 0), "seed {seed}");
        world.until("all agree", 5, |world| world.agree(3));
    }
}

#[test]
fn restarted_nodes_find_their_cluster_by_their_member_tables() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let stamp = world.nodes[0].view.as_ref().unwrap().layout.id();
        (0..3).for_each(|at| world.kill(at));
        world.run(seconds(5));
        for at in 0..3 {
            world.start(at);
            world.run(Duration::from_millis(700));
        }
        world.until("all agree", 10, |world| world.agree(3));
        assert_eq!(world.nodes[2].view.as_ref().unwrap().layout.id(), stamp, "the layout is the same");
    }
}

#[test]
fn a_node_that_stops_tells_the_others_and_comes_back_at_once() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.handle(1, Input::Leave);
        world.kill(1);
        let took = world
            .until("the others know", 5, |world| [0, 2].iter().all(|at| world.sees(*at, 1) == Some(Liveness::Down)));
        assert!(took < Duration::from_millis(500), "{took:?}");
        world.start(1);
        let took = world.until("all agree", 5, |world| world.agree(3));
        assert!(took < seconds(1), "{took:?}");
    }
}

#[test]
fn members_learn_of_a_restart_that_was_too_short_to_be_noticed() {
    let mut world = World::cluster(3, 3);
    world.kill(1);
    world.start(1);
    world.until("all agree", 5, |world| world.agree(3));
    world.until("all know the start", 5, |world| {
        let count = |at| world.knowledge(at).members.get(NodeId::from_name("n1")).map(|row| row.boot.count);
        (0..3).all(|at| count(at) == Some(2))
    });
}

#[test]
fn an_old_image_of_a_data_directory_is_refused() {
    let mut world = World::cluster(4, 3);
    let image = (world.nodes[2].starts, world.nodes[2].stamp, world.nodes[2].disk.clone());
    world.kill(2);
    world.start(2);
    world.until("all agree", 5, |world| world.agree(3));
    world.run(seconds(1));
    world.kill(2);

    // Before the node starts, it asks a member.
    let past = LastBoot {
        node: NodeId::from_name("n2"),
        data_dir_id: world.nodes[2].incarnation,
        boot_count: image.0,
        boot_id: image.1,
        watermark: 0,
        address: world.nodes[2].address,
    };
    let refused = past.check_restart(&world.knowledge(0)).unwrap_err();
    assert!(matches!(refused, NodeRejection::OldBoot { starts: 1, seen: 2, .. }), "{refused}");
    assert!(refused.to_string().contains("old image") && refused.to_string().contains("--data-dir"), "{refused}");

    // If it can ask no member, it learns this from the first member that it meets. Another start had the same number.
    (world.nodes[2].starts, world.nodes[2].stamp, world.nodes[2].disk) = (0, image.1, image.2);
    world.start(2);
    world.until("it ends", 5, |world| world.nodes[2].refused.is_some());
    assert!(matches!(world.nodes[2].refused, Some(NodeRejection::OldBoot { starts: 1, seen: 2, .. })));
}

/// What the data directory of a node says about itself.
fn past_of(world: &World, at: usize) -> LastBoot {
    let (node, id) = (&world.nodes[at], world.id(at));
    let watermark = node.disk.as_ref().unwrap().members.get(id).unwrap().watermark.current;
    let (incarnation, starts, stamp, address) = (node.incarnation, node.starts, node.stamp, node.address);
    LastBoot { node: id, data_dir_id: incarnation, boot_count: starts, boot_id: stamp, watermark, address }
}

#[test]
fn an_image_of_the_last_run_is_rejected_after_two_seconds_of_writes_or_an_idle_minute() {
    for (has_appended, age) in [(true, seconds(2)), (false, seconds(62))] {
        let mut world = World::cluster(4, 3);
        world.run(seconds(2));
        let image = past_of(&world, 2);
        if has_appended {
            world.handle(2, Input::Appended);
        }
        world.run(age);
        world.kill(2);
        for at in [0, 1] {
            let refused = image.check_restart(&world.knowledge(at)).unwrap_err();
            assert!(matches!(refused, NodeRejection::OldImage { .. }), "{refused}");
            assert_eq!(past_of(&world, 2).check_restart(&world.knowledge(at)), Ok(()));
        }
    }
}

#[test]
fn a_node_that_started_from_an_image_while_cut_off_stops_and_stays_out() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let image = world.nodes[2].disk.clone();
        world.handle(2, Input::Appended);
        world.run(seconds(3));
        world.kill(2);
        world.nodes[2].disk = image;
        world.silent.insert(2);
        world.start(2);
        // Its watermark overtakes the one that the others know.
        for _ in 0..10 {
            world.handle(2, Input::Appended);
            world.run(seconds(1));
        }
        world.silent.clear();

        world.until("it ends", 10, |world| world.nodes[2].refused.is_some());
        assert!(matches!(world.nodes[2].refused, Some(NodeRejection::RolledBack { .. })), "seed {seed}");
        let note = MembershipEvent::Rollback { name: "n2".into() };
        world.until("both peers report it", 5, |world| world.nodes[..2].iter().all(|node| node.notes.contains(&note)));
        let refused = past_of(&world, 2).check_restart(&world.knowledge(0)).unwrap_err();
        assert!(matches!(refused, NodeRejection::RolledBack { .. }), "seed {seed}: {refused}");
    }
}

#[test]
fn an_image_of_the_previous_run_stops_although_its_start_count_catches_up() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.kill(2);
        let image = (world.nodes[2].disk.clone(), world.nodes[2].starts, world.nodes[2].stamp);
        world.start(2);
        world.handle(2, Input::Appended);
        world.run(seconds(5));
        world.kill(2);
        let node = &mut world.nodes[2];
        (node.disk, node.starts, node.stamp) = image;
        world.silent.insert(2);
        world.start(2);
        world.run(seconds(3));
        world.silent.clear();

        world.until("it ends", 10, |world| world.nodes[2].refused.is_some());
        let refused = &world.nodes[2].refused;
        assert!(
            matches!(refused, Some(NodeRejection::RolledBack { .. } | NodeRejection::Cloned { .. })),
            "seed {seed}: {refused:?}"
        );
        let note = MembershipEvent::Rollback { name: "n2".into() };
        world.until("a peer reports it", 5, |world| world.nodes[..2].iter().any(|node| node.notes.contains(&note)));
    }
}

#[test]
fn of_a_data_directory_and_its_copy_only_one_may_serve() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.kill(2);
        let copy = world.found("copy");
        world.kill(copy);
        let original = &world.nodes[2];
        let (name, incarnation, starts) = (original.name.clone(), original.incarnation, original.starts);
        let (stamp, disk) = (original.stamp, original.disk.clone());
        let twin = &mut world.nodes[copy];
        (twin.name, twin.incarnation, twin.starts, twin.stamp, twin.disk) = (name, incarnation, starts, stamp, disk);

        world.start(2);
        world.start(copy);
        world.until("one ends", 10, |world| world.nodes[2].refused.is_some() || world.nodes[copy].refused.is_some());

        world.run(seconds(5));
        let refused: Vec<&NodeRejection> =
            [2, copy].into_iter().filter_map(|at| world.nodes[at].refused.as_ref()).collect();
        assert!(matches!(refused[..], [NodeRejection::Cloned { .. }]), "seed {seed}: {refused:?}");
    }
}

#[test]
fn a_copy_of_the_data_directory_of_a_running_node_does_not_start() {
    let world = World::cluster(5, 2);
    let node = &world.nodes[1];
    let past = |port: u16| LastBoot {
        node: NodeId::from_name("n1"),
        data_dir_id: node.incarnation,
        boot_count: node.starts,
        boot_id: node.stamp,
        watermark: past_of(&world, 1).watermark,
        address: ([127, 0, 0, 1], port).into(),
    };
    let refused = past(9_999).check_restart(&world.knowledge(0)).unwrap_err();
    assert!(matches!(refused, NodeRejection::AlreadyRunning { .. }), "{refused}");
    let restarted = past(node.address.port());
    assert_eq!(restarted.check_restart(&world.knowledge(0)), Ok(()), "at its own address it was restarted quickly");
}

#[test]
fn a_name_belongs_to_one_node() {
    let mut world = World::cluster(6, 2);
    let refused = world.join("n1", 0).unwrap_err();
    assert!(matches!(refused, NodeRejection::NameTaken { is_up: true, .. }), "{refused}");

    world.kill(1);
    world.run(seconds(3));
    let refused = world.join("n1", 0).unwrap_err();
    assert!(matches!(refused, NodeRejection::NameTaken { is_up: false, has_place: true, .. }), "{refused}");
    assert!(refused.to_string().contains("sloop cluster replace n1"), "{refused}");
}

/// The result of a join with a new data directory at this address, by what the members know.
fn joins(name: &str, at: SocketAddr, known: ClusterState) -> Result<PersistedState, NodeRejection> {
    let cores = ShardMap { count: 1, salt: 1 };
    admit(name, 99, BootInfo { count: 0, id: 0, address_version: 0, address: at, http: at, shard_map: cores }, known)
}

#[test]
fn a_cluster_that_remembers_no_more_names_offers_those_of_nodes_that_left() {
    let mut known = World::cluster(6, 1).knowledge(0);
    let at = ([127, 0, 0, 1], 9_999).into();
    let start = BootInfo {
        count: 1,
        id: 1,
        address_version: 0,
        address: at,
        http: at,
        shard_map: ShardMap { count: 1, salt: 1 },
    };
    for old in known.members.len()..MAX_NODES {
        let row = MemberRecord::staged(format!("old{old}").into(), 0, 1, start.clone());
        known.members.merge_record(MemberRecord { state: MemberState::Removed, ..row });
    }
    let refused = joins("new", at, known.clone()).unwrap_err();
    assert!(refused.to_string().contains("--name old"), "{refused}");
    joins("old7", at, known).unwrap();
}

#[test]
fn a_node_whose_address_was_taken_does_not_block_its_name() {
    let mut world = World::cluster(6, 3);
    let lost = NodeId::from_name("n2");
    world.kill(2);
    world.run(seconds(3));
    world.order(0, AdminCommand::Replace { node: lost, by: None }).unwrap();
    // A member that was paused until now does not know yet that the node is down.
    let late = ClusterState { up: vec![NodeId::from_name("n0"), lost], ..world.knowledge(0) };
    let elsewhere = joins("n2", ([127, 0, 0, 1], 9_999).into(), late.clone()).unwrap_err();
    assert!(matches!(elsewhere, NodeRejection::NameTaken { is_up: true, .. }), "{elsewhere}");
    joins("n2", world.nodes[2].address, late).unwrap();
}

#[test]
fn merged_knowledge_has_the_newest_state_of_each_row() {
    let mut world = World::cluster(6, 3);
    let (old, lost) = (world.knowledge(1), NodeId::from_name("n2"));
    world.kill(2);
    world.run(seconds(3));
    world.order(0, AdminCommand::Replace { node: lost, by: None }).unwrap();
    let new = world.knowledge(0);
    assert!(joins("n2", world.nodes[2].address, old.clone()).is_err(), "it has not heard of the order");

    let (mut one, mut other) = (old.clone(), new.clone());
    one.merge(new.clone());
    other.merge(old.clone());
    assert_eq!(one, other, "whoever answered first");
    assert_eq!((&one.members, &one.layout), (&new.members, &new.layout));
    assert!(one.up.contains(&lost) && !new.up.contains(&lost), "one still sees it up");
    joins("n2", world.nodes[2].address, one).unwrap();

    let mut same = old.clone();
    same.merge(ClusterState { cluster: Some(ClusterId(CLUSTER.0 + 1)), ..new });
    assert_eq!(same, old, "another cluster's");
}

#[test]
fn a_node_that_never_had_a_place_may_join_again() {
    let mut world = World::cluster(7, 1);
    world.nodes[0].holds_data = true;
    world.run(seconds(1));
    let first = world.join("n1", 0).unwrap();
    world.run(seconds(3));
    world.kill(first);
    world.run(seconds(3));

    let second = world.join("n1", 0).unwrap();
    world.run(seconds(3));

    assert!(world.nodes[second].refused.is_none());
    let row = world.knowledge(0).members.get(NodeId::from_name("n1")).unwrap().clone();
    assert_eq!((row.generation, row.data_dir_id), (1, world.nodes[second].incarnation));
}

#[test]
fn a_removed_node_stops() {
    let mut world = World::cluster(8, 3);
    let mut known = world.knowledge(0);
    known.members.get_mut(NodeId::from_name("n1")).unwrap().state = MemberState::Removed;
    let request = MemberRequest::PushPull(Box::new(known));
    world.send_request(0, request);
    world.until("it ends", 5, |world| world.nodes[1].refused.is_some());
    assert!(matches!(world.nodes[1].refused, Some(NodeRejection::Removed { .. })));
}

#[test]
fn knowledge_of_another_cluster_is_ignored() {
    let mut world = World::cluster(9, 2);
    let known = ClusterState { cluster: Some(ClusterId(CLUSTER.0 + 1)), ..World::cluster(10, 4).knowledge(3) };
    world.send_request(0, MemberRequest::PushPull(Box::new(known)));
    world.run(seconds(1));
    assert!(world.agree(2));
}

/// Gives a node another address. No packet reaches it at the old one.
fn move_elsewhere(world: &mut World, at: usize) -> SocketAddr {
    let address = &mut world.nodes[at].address;
    address.set_port(address.port() + 100);
    *address
}

#[test]
fn nodes_that_all_have_new_addresses_meet_once_one_of_them_knows_the_addresses() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let all = [0, 1, 2];
        all.iter().for_each(|at| world.kill(*at));
        let addresses = all.map(|at| move_elsewhere(&mut world, at));
        all.iter().for_each(|at| world.start(*at));
        world.run(seconds(10));
        assert!(!world.agree(3), "they look for each other at their old addresses");
        world.handle(2, Input::Seeds(addresses.to_vec()));
        world.until("all agree again", 10, |world| world.agree(3));
    }
}

#[test]
fn a_node_that_changes_its_address_while_it_runs_is_found_there() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let address = move_elsewhere(&mut world, 1);
        world.run(seconds(5));
        assert_eq!(world.sees(0, 1), Some(Liveness::Down));
        world.handle(1, Input::AddressChanged(address));
        world.until("all agree again", 10, |world| world.agree(3));
        world.until("its address is known", 1, |world| {
            (0..3).all(|at| world.knowledge(at).members.get(NodeId::from_name("n1")).unwrap().boot.address == address)
        });
    }
}

#[test]
fn nodes_stay_up_if_only_tcp_works_and_report_that_udp_fails() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        let count = |node: &world::Sim, is_it: fn(&MembershipEvent) -> bool| {
            node.notes.iter().filter(|note| is_it(note)).count()
        };
        let fails = |note: &MembershipEvent| matches!(note, MembershipEvent::UdpFails { .. });
        let works = |note: &MembershipEvent| matches!(note, MembershipEvent::UdpWorks { .. });
        assert!(world.nodes.iter().all(|node| count(node, fails) == 0));
        world.loss = 100;
        world.run(seconds(10));
        assert!(world.nodes.iter().all(|node| 0 < count(node, fails)));
        world.nodes.iter_mut().for_each(|node| node.notes.retain(fails));
        world.run(seconds(60));
        assert!(world.agree(3));
        assert!(world.nodes.iter().all(|node| node.notes.iter().all(fails)), "nobody seemed to be down");

        world.loss = 0;
        world.run(seconds(10));
        assert!(world.nodes.iter().all(|node| count(node, fails) == count(node, works)));
        world.kill(2);
        let took = world.until("its end is seen", 5, |world| world.sees(0, 2) == Some(Liveness::Down));
        assert!(took < seconds(3), "{took:?}");
    }
}

#[test]
fn every_node_of_the_join_list_is_in_the_first_layout_despite_data_and_restarts() {
    for (seed, nodes) in SEEDS.zip((2..=5).cycle()) {
        let mut world = World::new(seed);
        world.bootstrap(nodes);
        world.nodes[0].holds_data = true;
        world.run(seconds(2));
        let first = world.nodes[0].view.as_ref().unwrap().layout.clone();
        assert_eq!(first.nodes().len(), nodes);

        world.kill(0);
        world.start(0);
        // A candidate that restarts draws another id for its data directory.
        world.nodes[1].incarnation += 1;
        for at in 1..nodes {
            world.run(seconds(2));
            world.enter(at, world.knowledge(at - 1)).unwrap();
        }
        world.until("all agree", 10, |world| world.agree(nodes));
        for node in world.live() {
            let view = node.view.as_ref().unwrap();
            assert!(view.layout == first && view.has_data(&first, view.me), "seed {seed}: {}", node.name);
        }
    }
}

#[test]
fn while_a_member_holds_data_a_joined_node_waits_for_an_operator() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 2);
        world.nodes[1].holds_data = true;
        let joined = world.join("n2", 1).unwrap();
        world.run(seconds(10));

        let view = world.nodes[joined].view.as_ref().unwrap();
        assert_eq!((view.layout.nodes().len(), view.members.len()), (2, 3), "it is known, and owns nothing");
        let noted = world.live().filter(|node| node.notes.contains(&MembershipEvent::JoinNeedsCommit)).count();
        assert_eq!(noted, 1, "whoever would commit says why it does not");
        let row = world.knowledge(0).members.get(NodeId::from_name("n2")).unwrap().clone();
        assert_eq!(row.state, MemberState::Staged);
    }
}

impl World {
    /// Whether the node `at` has ever declared the node `other` down.
    fn has_condemned(&self, at: usize, other: usize) -> bool {
        let (name, liveness) = (self.nodes[other].name.as_str().into(), Liveness::Down);
        self.nodes[at].notes.contains(&MembershipEvent::Liveness { name, liveness })
    }

    /// Sends a node a request, as if from another node.
    fn send_request(&mut self, at: usize, request: MemberRequest) {
        let from = NodeId::from_name(&self.nodes[(at + 1) % self.nodes.len()].name);
        let id = self.stray_request(at);
        self.handle(at, Input::Request { id, from, request });
    }
}
