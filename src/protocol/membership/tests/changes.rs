//! Tests of layout changes: staging, committing, the steps, and what holds them up. The simulated cluster checks every
//! view and every message. No member may enter a step before all awaited members have made their mark durable.

use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use sloop_wire::types::NodeId;

use super::world::World;
use super::{SEEDS, seconds};
use crate::membership::{AdminCommand, ChangeKind, CommandError, MemberState, MembershipEvent, NodeRejection};
use crate::ring::{ChangeStep, Liveness, View};

/// A cluster at rest whose members hold data.
fn cluster(seed: u64, nodes: usize) -> World {
    let mut world = World::cluster(seed, nodes);
    (0..nodes).for_each(|at| world.nodes[at].holds_data = true);
    world.until("all know of the data", 5, |world| {
        (0..nodes).all(|at| world.knowledge(at).members.iter().all(|row| row.has_data))
    });
    world
}

fn view(world: &World, at: usize) -> &View {
    world.nodes[at].view.as_ref().expect("it has begun")
}

fn number(world: &World, at: usize) -> u64 {
    view(world, at).layout.id().number
}

fn step(world: &World, at: usize) -> Option<ChangeStep> {
    view(world, at).change.as_ref().map(|change| change.step)
}

fn down(world: &mut World, at: usize) {
    world.kill(at);
    let others: Vec<usize> = (0..world.nodes.len()).filter(|other| world.nodes[*other].membership.is_some()).collect();
    world.until("it is known to be down", 10, |world| {
        others.iter().all(|other| world.sees(*other, at).is_none_or(|liveness| liveness == Liveness::Down))
    });
}

fn staged(world: &mut World, at: usize) -> Vec<(String, ChangeKind)> {
    let plan = world.order(at, AdminCommand::Plan).unwrap();
    plan.staged.into_iter().map(|staged| (staged.name.to_string(), staged.kind)).collect()
}

#[test]
fn a_node_joins_a_cluster_with_data_by_a_commit() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let joined = world.join("n3", 1).unwrap();
        world.until("it is known", 5, |world| world.agree_on_members(4));
        assert_eq!(staged(&mut world, 0), [("n3".to_owned(), ChangeKind::Join)]);
        let plan = world.order(0, AdminCommand::Plan).unwrap();
        assert_eq!(plan.error, None);
        let load = plan.loads.iter().find(|load| load.node == world.id(joined)).unwrap();
        assert_eq!((load.before, load.after, load.gains), (0, 12, 12));

        let before = number(&world, 0);
        let plan = world.order(0, AdminCommand::Commit).unwrap();
        assert_eq!((plan.pending.unwrap().number, plan.staged), (before + 1, vec![]));
        let took = world.until("the change ends", 10, |world| world.rest(4));
        assert!(took < Duration::from_millis(500), "seed {seed}: {took:?}");
        assert_eq!(number(&world, joined), before + 1);
    }
}

#[test]
fn joins_are_committed_without_an_operator_if_auto_join_is_set() {
    let mut world = cluster(3, 3);
    world.auto_join = true;
    (0..3).for_each(|at| {
        world.kill(at);
        world.start(at);
    });
    world.until("all agree", 10, |world| world.agree(3));
    world.join("n3", 1).unwrap();
    world.until("it has its share", 10, |world| world.agree(4));
}

/// A cluster of this many nodes, in which all but the first three have lost their place, and still hold data.
fn with_leavers(seed: u64, nodes: usize) -> World {
    let mut world = cluster(seed, nodes);
    for at in 3..nodes {
        world.order(1, AdminCommand::Leave(world.id(at))).unwrap();
    }
    world.order(1, AdminCommand::Commit).unwrap();
    world.until("the change ends", 10, |world| world.rest(3));
    world
}

#[test]
fn a_node_that_leaves_stops_once_it_holds_nothing() {
    for seed in SEEDS {
        let mut world = with_leavers(seed, 4);
        let leaver = world.id(3);
        world.run(seconds(5));
        assert!(world.nodes[3].refused.is_none(), "it still holds something");
        assert_eq!(world.knowledge(0).members.get(leaver).unwrap().state, MemberState::Leaving);
        assert!(view(&world, 0).member(leaver).is_some_and(|member| !member.is_removed));
        assert_eq!(staged(&mut world, 0), [], "it does not join again");

        world.nodes[3].holds_data = false;
        world.until("it ends", 10, |world| world.nodes[3].refused.is_some());
        assert!(matches!(world.nodes[3].refused, Some(NodeRejection::Left { .. })));
        world.until("it is seen no more", 10, |world| (0..3).all(|at| view(world, at).member(leaver).is_none()));
    }
}

#[test]
fn nodes_that_leave_together_stop_once_a_member_that_stays_knows_it() {
    for seed in SEEDS {
        let mut world = with_leavers(seed, 6);
        for at in 3..6 {
            world.nodes[at].holds_data = false;
        }
        world.silent = (0..3).collect();
        world.run(seconds(5));
        assert!((3..6).all(|at| world.nodes[at].refused.is_none()), "only others that leave have heard of it");
        world.silent.clear();
        world.until("they end", 20, |world| (3..6).all(|at| world.nodes[at].refused.is_some()));
        let leavers: Vec<NodeId> = (3..6).map(|at| world.id(at)).collect();
        world.until("they are seen no more", 10, |world| {
            (0..3).all(|at| leavers.iter().all(|leaver| view(world, at).member(*leaver).is_none()))
        });
    }
}

#[test]
fn members_still_know_after_a_crash_that_a_node_has_left() {
    for seed in SEEDS {
        let mut world = with_leavers(seed, 4);
        let leaver = world.id(3);
        world.nodes[3].holds_data = false;
        world.until("it ends", 10, |world| world.nodes[3].refused.is_some());
        (0..3).for_each(|at| world.kill(at));
        (0..3).for_each(|at| world.start(at));
        world.until("it is seen no more", 10, |world| {
            (0..3).all(|at| world.nodes[at].view.is_some() && view(world, at).member(leaver).is_none())
        });
    }
}

#[test]
fn a_node_can_be_removed_only_while_it_is_down() {
    for seed in SEEDS {
        let mut world = cluster(seed, 4);
        let dead = world.id(2);
        let refused = world.order(0, AdminCommand::Remove(dead)).unwrap_err();
        assert!(matches!(refused, CommandError::StillUp { .. }), "{refused}");
        down(&mut world, 2);
        world.order(0, AdminCommand::Remove(dead)).unwrap();
        world.order(0, AdminCommand::Commit).unwrap();
        world.until("the change ends", 10, |world| world.rest(3));
        assert!((0..4).filter(|at| *at != 2).all(|at| view(&world, at).member(dead).is_none()));

        world.start(2);
        world.until("it is refused", 10, |world| world.nodes[2].refused.is_some());
        assert!(matches!(world.nodes[2].refused, Some(NodeRejection::Removed { .. })));
    }
}

#[test]
fn no_commit_leaves_fewer_copies_than_there_were() {
    let mut world = cluster(1, 3);
    let (dead, node) = (world.id(2), world.id(1));
    world.order(0, AdminCommand::Leave(node)).unwrap();
    let refused = world.order(0, AdminCommand::Commit).unwrap_err();
    assert_eq!(refused, CommandError::TooFewNodes { left: 2, n: 3 });
    world.order(0, AdminCommand::Clear).unwrap();
    assert_eq!(world.order(0, AdminCommand::Commit).unwrap_err(), CommandError::NothingStaged);
    down(&mut world, 2);
    world.order(0, AdminCommand::Remove(dead)).unwrap();
    assert_eq!(world.order(0, AdminCommand::Commit).unwrap_err(), CommandError::TooFewNodes { left: 2, n: 3 });
}

#[test]
fn a_commit_that_would_lose_data_is_refused() {
    let mut world = cluster(1, 6);
    let dead = [3, 4, 5].map(|at| world.id(at));
    for (at, node) in [3, 4, 5].into_iter().zip(dead) {
        down(&mut world, at);
        world.order(0, AdminCommand::Remove(node)).unwrap();
    }
    let refused = world.order(0, AdminCommand::Commit).unwrap_err();
    assert!(matches!(refused, CommandError::LosesData { partitions: 1.. }), "{refused}");
}

#[test]
fn a_change_is_refused_while_a_member_is_down() {
    let mut world = cluster(1, 4);
    down(&mut world, 3);
    let node = world.id(1);
    world.order(0, AdminCommand::Weight(node, 5)).unwrap();
    let refused = world.order(0, AdminCommand::Commit).unwrap_err();
    assert_eq!(refused, CommandError::Unresponsive { names: vec!["n3".to_owned()] });
    assert_eq!(world.order(0, AdminCommand::Plan).unwrap().error, Some(refused));
}

#[test]
fn a_lost_node_is_replaced_by_an_empty_directory_of_its_name() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let dead = world.id(2);
        let refused = world.order(0, AdminCommand::Replace { node: dead, by: None }).unwrap_err();
        assert!(matches!(refused, CommandError::StillUp { .. }), "{refused}");
        down(&mut world, 2);
        assert!(matches!(world.join("n2", 0), Err(NodeRejection::NameTaken { .. })));
        world.order(0, AdminCommand::Replace { node: dead, by: None }).unwrap();
        let refused = world.order(0, AdminCommand::Commit).unwrap_err();
        assert!(matches!(refused, CommandError::ReplacementMissing { .. }), "{refused}");

        let fresh = world.join("n2", 0).unwrap();
        let incarnation = world.nodes[fresh].incarnation;
        world.until("it is known", 10, |world| {
            let row = world.knowledge(0).members.get(dead).map(|row| row.data_dir_id);
            row == Some(incarnation) && world.sees(0, fresh) == Some(Liveness::Up)
        });
        assert_eq!(staged(&mut world, 0), [("n2".to_owned(), ChangeKind::Replace { has_joined: true })]);
        let layout = view(&world, 0).layout.clone();
        assert!(!view(&world, 0).has_data(&layout, dead), "it holds nothing of what it owns");
        world.order(0, AdminCommand::Commit).unwrap();
        world.until("the change ends", 10, |world| world.rest(3));
        let layout = view(&world, 0).layout.clone();
        assert!(view(&world, 0).has_data(&layout, dead));

        world.start(2);
        world.until("the old one is refused", 10, |world| world.nodes[2].refused.is_some());
        assert!(matches!(world.nodes[2].refused, Some(NodeRejection::Replaced { .. })));
    }
}

#[test]
fn a_lost_node_is_replaced_by_a_node_of_another_name() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let dead = world.id(2);
        down(&mut world, 2);
        let other = world.id(1);
        let refused = world.order(0, AdminCommand::Replace { node: dead, by: Some(other) }).unwrap_err();
        assert!(matches!(refused, CommandError::NotJoined { .. }), "{refused}");
        let fresh = world.join("n3", 0).unwrap();
        let by = Some(world.id(fresh));
        world.until("it is up", 10, |world| world.sees(0, fresh) == Some(Liveness::Up));
        world.order(0, AdminCommand::Replace { node: dead, by }).unwrap();
        world.order(0, AdminCommand::Commit).unwrap();
        world.until("the change ends", 10, |world| world.rest(3));
        assert!(view(&world, 0).layout.nodes().iter().all(|row| row.id != dead));
    }
}

#[test]
fn one_commit_makes_one_layout_of_all_staged_changes() {
    for seed in SEEDS {
        let mut world = cluster(seed, 5);
        world.join("n5", 1).unwrap();
        let (heavy, zoned, leaver) = (world.id(0), world.id(1), world.id(2));
        world.until("it is known", 5, |world| world.agree_on_members(6));
        world.order(0, AdminCommand::Weight(heavy, 3)).unwrap();
        world.order(1, AdminCommand::Zone(zoned, "b".into())).unwrap();
        world.order(2, AdminCommand::Leave(leaver)).unwrap();
        world.until("all know what is staged", 5, |world| {
            let digests = |at| world.knowledge(at).members.digest();
            (1..6).all(|at| digests(at) == digests(0))
        });
        let before = number(&world, 0);
        world.order(4, AdminCommand::Commit).unwrap();
        world.until("the change ends", 10, |world| world.rest(5));
        let layout = &view(&world, 3).layout;
        assert_eq!(layout.id().number, before + 1);
        let row = |node: NodeId| layout.nodes().iter().find(|row| row.id == node);
        assert_eq!((row(heavy).unwrap().weight, &*row(zoned).unwrap().zone, row(leaver)), (3, "b", None));
        assert_eq!(staged(&mut world, 3), []);
    }
}

#[test]
fn staged_changes_can_be_withdrawn() {
    let mut world = cluster(1, 4);
    let (heavy, leaver) = (world.id(0), world.id(2));
    world.order(0, AdminCommand::Weight(heavy, 3)).unwrap();
    world.order(0, AdminCommand::Leave(leaver)).unwrap();
    let plan = world.order(0, AdminCommand::Clear).unwrap();
    assert_eq!((plan.staged, plan.error), (vec![], Some(CommandError::NothingStaged)));
    assert!(matches!(world.order(0, AdminCommand::Weight(heavy, 0)), Err(CommandError::Invalid { .. })));
    assert!(matches!(world.order(0, AdminCommand::Leave(NodeId(1))), Err(CommandError::NoSuchNode)));
}

#[test]
fn of_two_commits_with_one_number_one_wins_and_the_other_is_staged_again() {
    for seed in SEEDS {
        for held in [None, Some(ChangeStep::Transfer), Some(ChangeStep::Read)] {
            let mut world = cluster(seed, 4);
            let before = number(&world, 0);
            let (one, other) = (world.id(2), world.id(3));
            world.nodes[2].stuck_at = held;
            // Neither node knows of the other's commit.
            world.silent.insert(1);
            for (at, node) in [(0, one), (1, other)] {
                world.send_order(at, AdminCommand::Weight(node, 2));
                world.send_order(at, AdminCommand::Commit);
            }
            world.run(Duration::from_millis(100 + 50 * seed));
            world.silent.clear();
            world.run(seconds(2));
            world.nodes[2].stuck_at = None;
            world.until("one of them is stored", 20, |world| world.rest(4));
            assert_eq!(number(&world, 0), before + 1, "seed {seed}, {held:?}");
            let left = staged(&mut world, 0);
            assert_eq!(left.len(), 1, "seed {seed}, {held:?}: {left:?}");
            assert!(
                world
                    .live()
                    .any(|node| node.notes.iter().any(|note| matches!(note, MembershipEvent::ChangeSuperseded { .. })))
            );
            world.until("all see each other", 5, |world| world.agree(4));
            world.order(1, AdminCommand::Commit).unwrap();
            world.until("the other one comes next", 10, |world| world.rest(4));
        }
    }
}

#[test]
fn a_change_waits_for_a_member_that_is_down() {
    for seed in SEEDS {
        for held in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let mut world = cluster(seed, 4);
            let node = world.id(1);
            world.nodes[3].stuck_at = Some(held);
            world.order(0, AdminCommand::Weight(node, 2)).unwrap();
            world.order(0, AdminCommand::Commit).unwrap();
            world.until("all have come so far", 5, |world| (0..4).all(|at| step(world, at) == Some(held)));
            down(&mut world, 3);
            world.run(seconds(5));
            assert!((0..3).all(|at| step(&world, at) == Some(held)), "seed {seed}, {held:?}");
            let refused = world.order(0, AdminCommand::Commit).unwrap_err();
            assert!(matches!(refused, CommandError::ChangeInProgress { .. }), "{refused}");
            world.nodes[3].stuck_at = None;
            world.start(3);
            world.until("the change ends", 10, |world| world.rest(4));
        }
    }
}

#[test]
fn a_change_does_not_wait_for_a_removed_member() {
    for seed in SEEDS {
        for held in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let mut world = cluster(seed, 5);
            let (node, dead) = (world.id(1), world.id(4));
            world.nodes[4].stuck_at = Some(held);
            world.order(0, AdminCommand::Weight(node, 2)).unwrap();
            world.order(0, AdminCommand::Commit).unwrap();
            world.until("all have come so far", 5, |world| (0..5).all(|at| step(world, at) == Some(held)));
            down(&mut world, 4);
            world.order(2, AdminCommand::Remove(dead)).unwrap();
            world.order(2, AdminCommand::Commit).unwrap();
            world.until("the change ends", 10, |world| world.rest(5));
            assert!(view(&world, 0).member(dead).is_some_and(|member| member.is_removed));
            assert_eq!(staged(&mut world, 1), [("n4".to_owned(), ChangeKind::Remove)]);
            world.order(1, AdminCommand::Commit).unwrap();
            world.until("the next change ends", 10, |world| world.rest(4));
            assert!(view(&world, 0).member(dead).is_none());
        }
    }
}

#[test]
fn a_growth_whose_new_nodes_all_die_does_not_take_the_data_with_it() {
    for (seed, before) in SEEDS.flat_map(|seed| [(seed, 1), (seed, 3)]) {
        let mut world = cluster(seed, before);
        let names = [0, 1, 2].map(|new| format!("n{}", before + new));
        let new = names.each_ref().map(|name| world.join(name, 0).unwrap());
        world.until("they wait for a place", 10, |world| world.agree_on_members(before + 3));
        new.iter().for_each(|at| world.nodes[*at].stuck_at = Some(ChangeStep::Transfer));
        world.order(0, AdminCommand::Commit).unwrap();
        let has_come_so_far = |world: &World| (0..before).all(|at| step(world, at) == Some(ChangeStep::Transfer));
        world.until("the others have come so far", 10, has_come_so_far);
        for at in new {
            down(&mut world, at);
            let node = world.id(at);
            world.order(0, AdminCommand::Remove(node)).unwrap();
        }
        let refused = world.order(0, AdminCommand::Commit).unwrap_err();
        assert!(matches!(refused, CommandError::LosesReplicas { partitions: 1.. }), "{refused}");

        let lost = world.id(new[0]);
        world.order(0, AdminCommand::Replace { node: lost, by: None }).unwrap();
        world.join(&names[0], 0).unwrap();
        world.order(0, AdminCommand::Commit).unwrap();
        world.until("the change ends with one of them", 20, |world| world.rest(before + 3));
    }
}

/// The simulated cluster checks this in every view. During the change, the member may own data that it has never
/// copied.
#[test]
fn a_removed_member_that_comes_back_counts_as_down() {
    for seed in SEEDS {
        let mut world = cluster(seed, 5);
        let (node, still) = (world.id(1), world.id(4));
        world.nodes[4].stuck_at = Some(ChangeStep::Transfer);
        world.order(0, AdminCommand::Weight(node, 2)).unwrap();
        world.order(0, AdminCommand::Commit).unwrap();
        world.until("all have come so far", 5, |world| (0..5).all(|at| step(world, at) == Some(ChangeStep::Transfer)));
        world.silent.insert(4);
        world.until("it is known to be down", 10, |world| (0..4).all(|at| world.sees(at, 4) == Some(Liveness::Down)));
        world.order(2, AdminCommand::Remove(still)).unwrap();
        world.order(2, AdminCommand::Commit).unwrap();
        world
            .until("the others read by it", 10, |world| (0..4).all(|at| step(world, at) != Some(ChangeStep::Transfer)));
        world.silent.clear();
        world.until("it hears that it was removed", 10, |world| world.nodes[4].refused.is_some());
        world.until("the change ends", 10, |world| world.rest(5));
    }
}

#[test]
fn a_change_continues_where_it_was_after_all_members_have_restarted() {
    for seed in SEEDS {
        for held in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let mut world = cluster(seed, 3);
            let before = number(&world, 0);
            let node = world.id(1);
            world.nodes[2].stuck_at = Some(held);
            world.order(0, AdminCommand::Weight(node, 2)).unwrap();
            world.order(0, AdminCommand::Commit).unwrap();
            world.until("all have come so far", 5, |world| (0..3).all(|at| step(world, at) == Some(held)));
            world.run(Duration::from_millis(17 * seed));
            (0..3).for_each(|at| world.kill(at));
            (0..3).for_each(|at| world.start(at));
            world.run(seconds(3));
            assert!((0..3).all(|at| step(&world, at) == Some(held)), "seed {seed}, {held:?}");
            world.nodes[2].stuck_at = None;
            world.until("the change ends", 10, |world| world.rest(3));
            assert_eq!(number(&world, 0), before + 1);
        }
    }
}

#[test]
fn a_change_survives_the_node_that_committed_it() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let before = number(&world, 1);
        let node = world.id(1);
        world.order(0, AdminCommand::Weight(node, 2)).unwrap();
        world.send_order(0, AdminCommand::Commit);
        world.run(Duration::from_millis(seed));
        world.kill(0);
        world.run(seconds(5));
        world.start(0);
        world.until("all agree", 10, |world| world.agree(3));
        world.until("all are at rest", 10, |world| world.rest(3));
        let is_committed = number(&world, 1) == before + 1;
        let left = staged(&mut world, 1).len();
        assert_eq!(left, usize::from(!is_committed), "seed {seed}: it is committed, or staged still");
    }
}

#[test]
fn a_node_that_missed_changes_learns_the_stored_layout() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let late = world.join("n3", 0).unwrap();
        world.until("it is known", 5, |world| world.agree_on_members(4));
        down(&mut world, late);
        for weight in [2, 3, 4] {
            let node = world.id(1);
            world.order(0, AdminCommand::Weight(node, weight)).unwrap();
            world.order(0, AdminCommand::Commit).unwrap();
            world.until("the change ends", 10, |world| world.rest(3));
        }
        world.start(late);
        world.until("it knows", 10, |world| world.nodes[late].view.is_some() && world.rest(3));
    }
}

#[test]
fn a_node_that_never_had_a_place_is_removed_at_once() {
    let mut world = cluster(1, 3);
    let joined = world.join("n3", 0).unwrap();
    let node = world.id(joined);
    world.until("it is known", 5, |world| world.agree_on_members(4));
    assert!(matches!(world.order(0, AdminCommand::Leave(node)), Err(CommandError::NotInLayout { .. })));
    down(&mut world, joined);
    world.order(0, AdminCommand::Remove(node)).unwrap();
    assert!(view(&world, 0).member(node).is_none());
    world.join("n3", 0).unwrap();
    world.until("another one of its name is known", 10, |world| world.agree_on_members(4));
}

/// Starts all nodes again, and lets every node reach every other one.
fn heal(world: &mut World) {
    world.silent.clear();
    for at in 0..world.nodes.len() {
        world.nodes[at].stuck_at = None;
        if world.nodes[at].membership.is_none() && world.nodes[at].refused.is_none() {
            world.start(at);
        }
    }
}

#[test]
fn under_random_faults_no_step_starts_too_early_and_every_change_ends() {
    let mut changes = 0;
    for seed in 0..20 {
        let mut world = cluster(seed, 4);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        world.loss = seed % 3 * 10;
        let mut draw = move |below: usize| usize::try_from(rng.next_u64() % below as u64).unwrap();
        for round in 0..30_u32 {
            let at = draw(world.nodes.len());
            let node = world.id(draw(world.nodes.len()));
            let runs = world.nodes[at].membership.is_some();
            match draw(12) {
                0 if runs && world.live().count() > 3 => world.kill(at),
                0 | 1 if !runs && world.nodes[at].refused.is_none() => world.start(at),
                2 => drop(world.silent.insert(at)),
                3 => world.silent.clear(),
                4 => world.nodes[at].stuck_at = [None, Some(ChangeStep::Transfer), Some(ChangeStep::Read)][draw(3)],
                5 if world.nodes.len() < 7 && runs => drop(world.join(&format!("j{round}"), at)),
                6 | 7 if runs => drop(world.send_order(at, AdminCommand::Weight(node, 1 + round % 3))),
                8 if runs => drop(world.send_order(at, AdminCommand::Zone(node, ["a", "b"][draw(2)].into()))),
                9.. if runs => drop(world.send_order(at, AdminCommand::Commit)),
                _ => {}
            }
            world.run(Duration::from_millis(10 << draw(9)));
            if round % 6 == 5 {
                heal(&mut world);
                world.run(seconds(2));
            }
        }
        world.loss = 0;
        heal(&mut world);
        world.until("all are at rest", 60, |world| {
            let first = world.live().find_map(|node| node.view.as_ref()).expect("one has begun");
            world.rest(first.layout.nodes().len())
        });
        changes += world.stored() - 2;
    }
    assert!(changes > 20, "only {changes} layouts came into force");
}
