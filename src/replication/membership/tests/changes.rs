//! Tests of layout changes: staging, committing, the steps, and what blocks them. [`World`] checks on every view and
//! message that no member enters a step before all participants have durably completed the previous one.

use std::collections::BTreeSet;
use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::types::NodeId;

use super::world::World;
use super::{SEEDS, seconds};
use crate::membership::{
    AdminCommand, ChangeKind, CommandError, CompletedStep, MemberState, MembershipEvent, NodeRejection,
};
use crate::ring::{ChangeStep, Liveness, View};

/// Creates an idle cluster whose members store data.
fn cluster(seed: u64, nodes: usize) -> World {
    let mut world = World::cluster(seed, nodes);
    for node in &mut world.nodes {
        node.has_data = true;
    }
    world.until("all know of the data", 5, |world| {
        (0..nodes).all(|index| world.cluster_state(index).members.iter().all(|record| record.has_data))
    });
    world
}

fn view(world: &World, index: usize) -> &View {
    world.nodes[index].view.as_ref().expect("the node has a view")
}

fn layout_number(world: &World, index: usize) -> u64 {
    view(world, index).layout.id().number
}

fn step(world: &World, index: usize) -> Option<ChangeStep> {
    view(world, index).change.as_ref().map(|change| change.step)
}

fn crash(world: &mut World, index: usize) {
    world.kill(index);
    let others: Vec<usize> = (0..world.nodes.len()).filter(|other| world.nodes[*other].membership.is_some()).collect();
    world.until("it is known to be down", 10, |world| {
        others.iter().all(|other| world.sees(*other, index).is_none_or(|liveness| liveness == Liveness::Down))
    });
}

/// Commits the staged changes through node `index`, and waits until a layout with this many nodes is current.
#[track_caller]
fn commit(world: &mut World, index: usize, nodes: usize) {
    world.command(index, AdminCommand::Commit).unwrap();
    world.until("the change finishes", 10, |world| world.is_idle(nodes));
}

/// Creates a cluster whose layout change is stuck at a step, because its last node does not complete it.
fn stuck_change(seed: u64, nodes: usize, stuck_at: ChangeStep) -> World {
    let mut world = cluster(seed, nodes);
    world.nodes[nodes - 1].stuck_at = Some(stuck_at);
    world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
    world.until("all have reached the step", 5, |world| (0..nodes).all(|index| step(world, index) == Some(stuck_at)));
    world
}

fn staged(world: &mut World, index: usize) -> Vec<(String, ChangeKind)> {
    let plan = world.command(index, AdminCommand::Plan).unwrap();
    plan.staged.into_iter().map(|staged| (staged.name.to_string(), staged.kind)).collect()
}

#[test]
fn commit_adds_node_to_cluster_with_data() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let joined = world.join("n3", 1).unwrap();
        world.until("it is known", 5, |world| world.agree_on_members(4));
        assert_eq!(staged(&mut world, 0), [("n3".to_owned(), ChangeKind::Join)]);
        let plan = world.command(0, AdminCommand::Plan).unwrap();
        assert_eq!(plan.error, None);
        let load = plan.loads.iter().find(|load| load.node == world.id(joined)).unwrap();
        assert_eq!((load.before, load.after, load.gains), (0, 12, 12));

        let before = layout_number(&world, 0);
        let plan = world.command(0, AdminCommand::Commit).unwrap();
        assert_eq!((plan.pending.unwrap().number, plan.staged), (before + 1, vec![]));
        let took = world.until("the change finishes", 10, |world| world.is_idle(4));
        assert!(took < Duration::from_millis(500), "seed {seed}: {took:?}");
        assert_eq!(layout_number(&world, joined), before + 1);
    }
}

#[test]
fn auto_join_commits_joins_despite_data() {
    let mut world = cluster(3, 3);
    world.auto_join = true;
    for index in 0..3 {
        world.kill(index);
        world.start(index);
    }
    world.until("all agree", 10, |world| world.agree(3));
    world.join("n3", 1).unwrap();
    world.until("it has its share", 10, |world| world.agree(4));
}

#[test]
fn automatic_join_waits_until_it_fits() {
    let mut world = cluster(3, 3);
    world.auto_join = true;
    for index in 0..3 {
        world.kill(index);
        world.start(index);
    }
    world.until("all agree", 10, |world| world.agree(3));
    let before = layout_number(&world, 0);
    world.joins_fit = false;
    world.join("n3", 1).unwrap();
    world.run(Duration::from_secs(10));
    assert_eq!(layout_number(&world, 0), before);
    world.joins_fit = true;
    world.until("it has its share", 10, |world| world.agree(4));
}

/// Creates a cluster in which all but the first three nodes have been dropped from the layout, but still store data.
fn with_leaving_nodes(seed: u64, nodes: usize) -> World {
    let mut world = cluster(seed, nodes);
    for index in 3..nodes {
        world.command(1, AdminCommand::Leave(world.id(index))).unwrap();
    }
    commit(&mut world, 1, 3);
    world
}

#[test]
fn leaving_node_stops_once_it_is_empty() {
    for seed in SEEDS {
        let mut world = with_leaving_nodes(seed, 4);
        let leaving = world.id(3);
        world.run(seconds(5));
        assert!(world.nodes[3].rejection.is_none(), "it still stores data");
        assert_eq!(world.cluster_state(0).members.get(leaving).unwrap().state, MemberState::Leaving);
        assert!(view(&world, 0).member(leaving).is_some_and(|member| !member.is_removed));
        assert_eq!(staged(&mut world, 0), [], "it does not join again");

        world.nodes[3].has_data = false;
        assert!(matches!(world.until_stopped(3, 10), NodeRejection::Left { .. }));
        world.until("it has left all views", 10, |world| {
            (0..3).all(|index| view(world, index).member(leaving).is_none())
        });
    }
}

#[test]
fn leaving_node_hands_off_a_late_write() {
    for seed in SEEDS {
        let mut world = cluster(seed, 4);
        let progress = |world: &World| world.cluster_state(3).members.get(world.id(0)).unwrap().progress;
        let state = |world: &World| world.cluster_state(3).members.get(world.id(3)).unwrap().state;
        world.nodes[1].stuck_at = Some(ChangeStep::Gather);
        world.command(1, AdminCommand::Leave(world.id(3))).unwrap();
        world.command(1, AdminCommand::Commit).unwrap();
        world.until("n0 has gathered", 10, |world| progress(world).completed == CompletedStep::Gather);

        // The change finishes without n0, which therefore still writes to both layouts.
        world.isolated.insert(0);
        world.nodes[1].stuck_at = None;
        world.nodes[3].has_data = false;
        world.until("n3 is leaving", 10, |world| state(world) == MemberState::Leaving);
        world.run(seconds(3));
        world.isolated.clear();
        world.until("n0 has switched", 30, |world| progress(world).completed == CompletedStep::Switched);

        // The last write of n0 has arrived since the last report.
        world.nodes[3].has_data = true;
        world.run(seconds(5));
        assert!(world.nodes[3].rejection.is_none(), "it stores data");
        world.nodes[3].has_data = false;
        assert!(matches!(world.until_stopped(3, 10), NodeRejection::Left { .. }));
    }
}

#[test]
fn departure_needs_confirmation_from_a_remaining_member() {
    for seed in SEEDS {
        let mut world = with_leaving_nodes(seed, 6);
        for node in &mut world.nodes[3..6] {
            node.has_data = false;
        }
        world.isolated = (0..3).collect();
        world.run(seconds(5));
        assert!((3..6).all(|index| world.nodes[index].rejection.is_none()), "only others that leave have heard of it");
        world.isolated.clear();
        world.until("they stop", 20, |world| (3..6).all(|index| world.nodes[index].rejection.is_some()));
        let leaving: Vec<NodeId> = (3..6).map(|index| world.id(index)).collect();
        world.until("they have left all views", 10, |world| {
            (0..3).all(|index| leaving.iter().all(|leaving| view(world, index).member(*leaving).is_none()))
        });
    }
}

#[test]
fn confirmed_departure_survives_a_crash() {
    for seed in SEEDS {
        let mut world = with_leaving_nodes(seed, 4);
        let leaving = world.id(3);
        world.nodes[3].has_data = false;
        world.until_stopped(3, 10);
        for index in 0..3 {
            world.kill(index);
        }
        for index in 0..3 {
            world.start(index);
        }
        world.until("it has left all views", 10, |world| {
            (0..3).all(|index| world.nodes[index].view.is_some() && view(world, index).member(leaving).is_none())
        });
    }
}

#[test]
fn only_down_nodes_can_be_removed() {
    for seed in SEEDS {
        let mut world = cluster(seed, 4);
        let dead = world.id(2);
        let error = world.command(0, AdminCommand::Remove(dead)).unwrap_err();
        assert!(matches!(error, CommandError::StillUp { .. }), "{error}");
        crash(&mut world, 2);
        world.command(0, AdminCommand::Remove(dead)).unwrap();
        commit(&mut world, 0, 3);
        assert!((0..4).filter(|index| *index != 2).all(|index| view(&world, index).member(dead).is_none()));

        world.start(2);
        assert!(matches!(world.until_stopped(2, 10), NodeRejection::Removed { .. }));
    }
}

#[test]
fn conditional_command_applies_only_to_its_plan() {
    let mut world = cluster(1, 3);
    let if_plan = |revision, command| AdminCommand::IfPlan { revision, command: Box::new(command) };
    let old = world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap().revision();
    let new = world.command(0, AdminCommand::Weight(world.id(1), 3)).unwrap().revision();
    for command in [AdminCommand::Commit, AdminCommand::Clear, AdminCommand::Cancel] {
        assert_eq!(world.command(0, if_plan(old.clone(), command)), Err(CommandError::PlanChanged));
    }
    assert_eq!(staged(&mut world, 0).len(), 1);
    assert!(world.command(0, if_plan(new, AdminCommand::Clear)).unwrap().staged.is_empty());
}

#[test]
fn commit_cannot_reduce_the_replica_count() {
    let mut world = cluster(1, 3);
    let dead = world.id(2);
    world.command(0, AdminCommand::Leave(world.id(1))).unwrap();
    let error = world.command(0, AdminCommand::Commit).unwrap_err();
    assert_eq!(error, CommandError::TooFewNodes { left: 2, n: 3 });
    world.command(0, AdminCommand::Clear).unwrap();
    assert_eq!(world.command(0, AdminCommand::Commit).unwrap_err(), CommandError::NothingStaged);
    crash(&mut world, 2);
    world.command(0, AdminCommand::Remove(dead)).unwrap();
    assert_eq!(world.command(0, AdminCommand::Commit).unwrap_err(), CommandError::TooFewNodes { left: 2, n: 3 });
}

#[test]
fn commit_that_loses_data_must_accept_each_partition() {
    let mut world = cluster(1, 6);
    for index in 3..6 {
        crash(&mut world, index);
        world.command(0, AdminCommand::Remove(world.id(index))).unwrap();
    }
    let error = world.command(0, AdminCommand::Commit).unwrap_err();
    assert!(matches!(error, CommandError::LosesData { partitions: 1.. }), "{error}");
    let lost = world.command(0, AdminCommand::Plan).unwrap().lost;
    assert_eq!(world.command(0, AdminCommand::CommitWithLoss(lost.iter().copied().skip(1).collect())), Err(error));
    world.command(0, AdminCommand::CommitWithLoss(lost)).unwrap();
    world.until("the change finishes", 10, |world| world.is_idle(3));
}

#[test]
fn plan_counts_partitions_that_lose_their_majority() {
    let mut world = cluster(1, 3);
    let mut replace = |index| {
        crash(&mut world, index);
        world.command(0, AdminCommand::Replace { node: world.id(index), by: None }).unwrap();
        world.command(0, AdminCommand::Plan).unwrap()
    };
    assert_eq!(replace(2).without_majority, 0);
    let plan = replace(1);
    assert_eq!(plan.without_majority, plan.loads[0].before as usize);
}

#[test]
fn commit_is_rejected_while_member_is_down() {
    let mut world = cluster(1, 4);
    crash(&mut world, 3);
    world.command(0, AdminCommand::Weight(world.id(1), 5)).unwrap();
    let error = world.command(0, AdminCommand::Commit).unwrap_err();
    assert_eq!(error, CommandError::Unresponsive { names: vec!["n3".to_owned()] });
    assert_eq!(world.command(0, AdminCommand::Plan).unwrap().error, Some(error));
}

#[test]
fn commit_is_rejected_until_a_dead_staged_node_is_removed() {
    let mut world = cluster(1, 3);
    let spare = world.join("n3", 0).unwrap();
    world.until("it is known", 5, |world| world.agree_on_members(4));
    crash(&mut world, spare);
    world.command(0, AdminCommand::Weight(world.id(1), 5)).unwrap();
    assert_eq!(world.command(0, AdminCommand::Commit).unwrap_err(), CommandError::StagedNodeDown { name: "n3".into() });

    world.command(0, AdminCommand::Remove(world.id(spare))).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
}

#[test]
fn empty_directory_replaces_node_of_same_name() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let dead = world.id(2);
        let error = world.command(0, AdminCommand::Replace { node: dead, by: None }).unwrap_err();
        assert!(matches!(error, CommandError::StillUp { .. }), "{error}");
        crash(&mut world, 2);
        assert!(matches!(world.join("n2", 0), Err(NodeRejection::NameTaken { .. })));
        world.command(0, AdminCommand::Replace { node: dead, by: None }).unwrap();
        let error = world.command(0, AdminCommand::Commit).unwrap_err();
        assert!(matches!(error, CommandError::ReplacementMissing { .. }), "{error}");

        let fresh = world.join("n2", 0).unwrap();
        let data_dir_id = world.nodes[fresh].data_dir_id;
        world.until("it is known", 10, |world| {
            let record = world.cluster_state(0).members.get(dead).map(|record| record.data_dir_id);
            record == Some(data_dir_id) && world.sees(0, fresh) == Some(Liveness::Up)
        });
        assert_eq!(staged(&mut world, 0), [("n2".to_owned(), ChangeKind::Replace { has_joined: true })]);
        let layout = view(&world, 0).layout.clone();
        assert!(!view(&world, 0).has_data(&layout, dead), "the replacement is still empty");
        commit(&mut world, 0, 3);
        let layout = view(&world, 0).layout.clone();
        assert!(view(&world, 0).has_data(&layout, dead));

        world.start(2);
        assert!(matches!(world.until_stopped(2, 10), NodeRejection::Replaced { .. }));
    }
}

#[test]
fn node_with_another_name_replaces_lost_node() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let dead = world.id(2);
        crash(&mut world, 2);
        let other = world.id(1);
        let error = world.command(0, AdminCommand::Replace { node: dead, by: Some(other) }).unwrap_err();
        assert!(matches!(error, CommandError::NotJoined { .. }), "{error}");
        let fresh = world.join("n3", 0).unwrap();
        let by = Some(world.id(fresh));
        world.until("it is up", 10, |world| world.sees(0, fresh) == Some(Liveness::Up));
        world.command(0, AdminCommand::Replace { node: dead, by }).unwrap();
        commit(&mut world, 0, 3);
        assert!(!view(&world, 0).layout.contains(dead));
    }
}

#[test]
fn one_commit_applies_all_staged_changes() {
    for seed in SEEDS {
        let mut world = cluster(seed, 5);
        world.join("n5", 1).unwrap();
        let [heavy, zoned, leaving] = [0, 1, 2].map(|index| world.id(index));
        world.until("it is known", 5, |world| world.agree_on_members(6));
        world.command(0, AdminCommand::Weight(heavy, 3)).unwrap();
        world.command(1, AdminCommand::Zone(zoned, "b".into())).unwrap();
        world.command(2, AdminCommand::Leave(leaving)).unwrap();
        world.until("all know what is staged", 5, |world| {
            let digests = |index| world.cluster_state(index).members.digest();
            (1..6).all(|index| digests(index) == digests(0))
        });
        let before = layout_number(&world, 0);
        commit(&mut world, 4, 5);
        let layout = &view(&world, 3).layout;
        assert_eq!(layout.id().number, before + 1);
        assert_eq!(layout.node(heavy).unwrap().weight, 3);
        assert_eq!(&*layout.node(zoned).unwrap().zone, "b");
        assert!(!layout.contains(leaving));
        assert_eq!(staged(&mut world, 3), []);
    }
}

#[test]
fn staged_changes_can_be_withdrawn() {
    let mut world = cluster(1, 4);
    let heavy = world.id(0);
    world.command(0, AdminCommand::Weight(heavy, 3)).unwrap();
    world.command(0, AdminCommand::Leave(world.id(2))).unwrap();
    let plan = world.command(0, AdminCommand::Clear).unwrap();
    assert_eq!((plan.staged, plan.error), (vec![], Some(CommandError::NothingStaged)));
    assert!(matches!(world.command(0, AdminCommand::Weight(heavy, 0)), Err(CommandError::Invalid { .. })));
    assert!(matches!(world.command(0, AdminCommand::Leave(NodeId(1))), Err(CommandError::NoSuchNode)));
}

#[test]
fn loser_of_concurrent_commits_is_staged_again() {
    for seed in SEEDS {
        for stuck_at in [None, Some(ChangeStep::Transfer), Some(ChangeStep::Read)] {
            let mut world = cluster(seed, 4);
            let before = layout_number(&world, 0);
            world.nodes[2].stuck_at = stuck_at;
            // Neither node knows of the other's commit.
            world.isolated.insert(1);
            for index in [0, 1] {
                world.send_command(index, AdminCommand::Weight(world.id(index + 2), 2));
                world.send_command(index, AdminCommand::Commit);
            }
            world.run(Duration::from_millis(100 + 50 * seed));
            world.isolated.clear();
            world.run(seconds(2));
            world.nodes[2].stuck_at = None;
            world.until("one of them is current", 20, |world| world.is_idle(4));
            assert_eq!(layout_number(&world, 0), before + 1, "seed {seed}, {stuck_at:?}");
            let left = staged(&mut world, 0);
            assert_eq!(left.len(), 1, "seed {seed}, {stuck_at:?}: {left:?}");
            let is_superseded = |event: &MembershipEvent| matches!(event, MembershipEvent::ChangeSuperseded { .. });
            assert!(world.live().any(|node| node.events.iter().any(is_superseded)));
            world.until("all see each other", 5, |world| world.agree(4));
            commit(&mut world, 1, 4);
        }
    }
}

#[test]
fn change_ends_only_when_all_members_have_gathered() {
    for seed in SEEDS {
        let mut world = World::new(seed);
        world.start_standalone("n0");
        world.join("n1", 0).unwrap();
        world.until("all agree", 20, |world| world.agree(2) && world.is_idle(2));
        world.nodes[1].stuck_at = Some(ChangeStep::Gather);
        world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
        world.command(0, AdminCommand::Commit).unwrap();
        world.until("all gather", 10, |world| (0..2).all(|index| step(world, index) == Some(ChangeStep::Gather)));
        for index in 0..2 {
            crash(&mut world, index);
            world.start(index);
            world.run(seconds(5));
            let change = view(&world, index).change.as_ref().expect("the change waits for n1");
            assert_eq!((change.step, change.has_transferred), (ChangeStep::Gather, true), "seed {seed}");
        }
        world.nodes[1].stuck_at = None;
        world.until("the change finishes", 10, |world| world.is_idle(2));
    }
}

#[test]
fn change_waits_for_a_down_member() {
    for seed in SEEDS {
        for stuck_at in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let mut world = stuck_change(seed, 4, stuck_at);
            crash(&mut world, 3);
            world.run(seconds(5));
            assert!((0..3).all(|index| step(&world, index) == Some(stuck_at)), "seed {seed}, {stuck_at:?}");
            let error = world.command(0, AdminCommand::Commit).unwrap_err();
            assert!(matches!(error, CommandError::ChangeInProgress { .. }), "{error}");
            world.nodes[3].stuck_at = None;
            world.start(3);
            world.until("the change finishes", 10, |world| world.is_idle(4));
        }
    }
}

#[test]
fn change_does_not_wait_for_removed_member() {
    for seed in SEEDS {
        for stuck_at in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let mut world = stuck_change(seed, 5, stuck_at);
            let dead = world.id(4);
            crash(&mut world, 4);
            world.command(2, AdminCommand::Remove(dead)).unwrap();
            commit(&mut world, 2, 5);
            assert!(view(&world, 0).member(dead).is_some_and(|member| member.is_removed));
            world.until("a second change drops it", 10, |world| world.is_idle(4));
            assert!(view(&world, 0).member(dead).is_none());
        }
    }
}

/// Creates a cluster of three nodes, and a fourth whose join is stuck in its transfer.
fn stuck_join(seed: u64) -> World {
    let mut world = cluster(seed, 3);
    world.join("n3", 0).unwrap();
    world.nodes[3].stuck_at = Some(ChangeStep::Transfer);
    world.until("it is known", 5, |world| world.agree_on_members(4));
    world.command(0, AdminCommand::Commit).unwrap();
    world.until("all transfer", 5, |world| (0..4).all(|index| step(world, index) == Some(ChangeStep::Transfer)));
    world
}

#[test]
fn one_commit_removes_a_node_that_died_while_joining() {
    for seed in SEEDS {
        let mut world = stuck_join(seed);
        crash(&mut world, 3);
        world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
        let plan = world.command(0, AdminCommand::Remove(world.id(3))).unwrap();
        assert_eq!((plan.staged.len(), plan.error), (1, None));
        commit(&mut world, 0, 3);
        assert_eq!(staged(&mut world, 0), [("n1".to_owned(), ChangeKind::Weight { from: 1, to: 2 })]);
    }
}

#[test]
fn one_commit_replaces_a_node_that_died_during_a_change() {
    for name in ["n2", "other"] {
        let mut world = stuck_change(1, 3, ChangeStep::Transfer);
        world.nodes[1].stuck_at = Some(ChangeStep::Read);
        crash(&mut world, 2);
        let node = world.id(2);
        world.command(0, AdminCommand::Replace { node, by: None }).unwrap();
        let fresh = world.join(name, 0).unwrap();
        world.run(seconds(3));
        if name == "other" {
            world.command(0, AdminCommand::Replace { node, by: Some(world.id(fresh)) }).unwrap();
        }
        world.command(0, AdminCommand::Commit).unwrap();
        world.command(0, AdminCommand::Clear).unwrap();
        world.nodes[1].stuck_at = None;
        world.until("the replacement has its data", 10, |world| {
            world.is_idle(3) && view(world, 0).has_data(&view(world, 0).layout, world.id(fresh))
        });
    }
}

#[test]
fn removal_that_needs_the_leaving_node_requires_a_cancellation() {
    let mut world = cluster(1, 4);
    world.nodes[0].stuck_at = Some(ChangeStep::Transfer);
    world.command(0, AdminCommand::Leave(world.id(3))).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
    crash(&mut world, 1);
    world.command(0, AdminCommand::Remove(world.id(1))).unwrap();
    assert_eq!(world.command(0, AdminCommand::Commit), Err(CommandError::TooFewNodes { left: 2, n: 3 }));

    world.command(0, AdminCommand::Cancel).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
    world.nodes[0].stuck_at = None;
    world.until("n3 has taken the place of n1", 10, |world| {
        world.is_idle(3) && !view(world, 0).layout.contains(world.id(1))
    });
}

#[test]
fn cancel_restores_the_layout_and_withdraws_its_changes() {
    let mut world = cluster(1, 5);
    assert_eq!(world.command(0, AdminCommand::Cancel), Err(CommandError::NoChange));
    let restored = view(&world, 0).layout.reverted();
    world.nodes[0].stuck_at = Some(ChangeStep::Transfer);
    world.command(0, AdminCommand::Leave(world.id(4))).unwrap();
    world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
    world.command(0, AdminCommand::Zone(world.id(1), "b".into())).unwrap();
    world.command(0, AdminCommand::Replicas { n: 4, r: None, w: None }).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
    crash(&mut world, 3);
    world.command(2, AdminCommand::Cancel).unwrap();
    world.run(seconds(2));
    assert_eq!(world.command(0, AdminCommand::Plan).unwrap().cancel_waits_for, Some(vec!["n3".to_owned()]));
    world.kill_all();
    world.start_all();
    world.until("the change is cancelled", 10, |world| world.is_idle(5));
    assert_eq!(*view(&world, 4).layout, restored);
    assert_eq!(world.command(1, AdminCommand::Plan).unwrap().error, Some(CommandError::NothingStaged));
}

#[test]
fn cancelled_join_needs_no_vote_of_its_node_and_does_not_restart() {
    let mut world = stuck_join(1);
    crash(&mut world, 3);
    world.command(0, AdminCommand::Cancel).unwrap();
    world.until("the change is cancelled", 5, |world| world.is_idle(3));
    world.auto_join = true;
    world.kill_all();
    heal(&mut world);
    world.run(seconds(10));
    assert!(world.is_idle(3));
    commit(&mut world, 0, 4);
}

#[test]
fn cancel_continues_without_a_removed_voter() {
    let mut world = stuck_change(1, 5, ChangeStep::Transfer);
    crash(&mut world, 4);
    world.command(0, AdminCommand::Cancel).unwrap();
    world.command(0, AdminCommand::Remove(world.id(4))).unwrap();
    commit(&mut world, 0, 4);
    assert!(view(&world, 0).layout.nodes().iter().all(|node| node.weight == 1));
}

#[test]
fn cancel_and_the_switch_of_reads_exclude_each_other() {
    let mut outcomes = BTreeSet::new();
    for delay_ms in 0..60 {
        let mut world = cluster(delay_ms, 4);
        let before = layout_number(&world, 0);
        world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
        world.command(0, AdminCommand::Commit).unwrap();
        world.run(Duration::from_millis(delay_ms));
        world.send_command(0, AdminCommand::Cancel);
        let has_switched = |world: &World| (0..4).any(|index| layout_number(world, index) == before + 1);
        world.until("the change is decided", 10, |world| has_switched(world) || world.is_idle(4));
        let expected = if has_switched(&world) { 1 } else { 2 };
        world.until("all agree", 10, |world| world.is_idle(4));
        assert_eq!(layout_number(&world, 0), before + expected, "after {delay_ms} ms");
        outcomes.insert(expected);
    }
    assert_eq!(outcomes.len(), 2);
    let error = stuck_change(1, 3, ChangeStep::Read).command(0, AdminCommand::Cancel).unwrap_err();
    assert!(matches!(error, CommandError::TooLateToCancel { .. }), "{error}");
}

#[test]
fn removing_all_new_replicas_mid_change_is_rejected() {
    for (seed, before) in SEEDS.flat_map(|seed| [(seed, 1), (seed, 3)]) {
        let mut world = cluster(seed, before);
        let names = [0, 1, 2].map(|new| format!("n{}", before + new));
        let new = names.each_ref().map(|name| world.join(name, 0).unwrap());
        world.until("the new nodes are staged", 10, |world| world.agree_on_members(before + 3));
        for index in new {
            world.nodes[index].stuck_at = Some(ChangeStep::Transfer);
        }
        world.command(0, AdminCommand::Commit).unwrap();
        let are_transferring =
            |world: &World| (0..before).all(|index| step(world, index) == Some(ChangeStep::Transfer));
        world.until("the others are transferring", 10, are_transferring);
        for index in new {
            crash(&mut world, index);
            world.command(0, AdminCommand::Remove(world.id(index))).unwrap();
        }
        let error = world.command(0, AdminCommand::Commit).unwrap_err();
        assert!(matches!(error, CommandError::LosesReplicas { partitions: 1.. }), "{error}");

        for (lost, name) in new.into_iter().zip(&names).take(2) {
            world.command(0, AdminCommand::Replace { node: world.id(lost), by: None }).unwrap();
            world.join(name, 0).unwrap();
        }
        world.command(0, AdminCommand::Commit).unwrap();
        world.until("the change finishes with two of them", 20, |world| world.is_idle(before + 3));
    }
}

/// During the layout change, the removed member may be a replica of data that it has never copied. [`World`] checks in
/// every view that the member counts as down.
#[test]
fn removed_member_that_returns_counts_as_down() {
    for seed in SEEDS {
        let mut world = stuck_change(seed, 5, ChangeStep::Transfer);
        world.isolated.insert(4);
        world.until("it is known to be down", 10, |world| {
            (0..4).all(|index| world.sees(index, 4) == Some(Liveness::Down))
        });
        world.command(2, AdminCommand::Remove(world.id(4))).unwrap();
        world.command(2, AdminCommand::Commit).unwrap();
        world.until("the others read from the new layout", 10, |world| {
            (0..4).all(|index| step(world, index) != Some(ChangeStep::Transfer))
        });
        world.isolated.clear();
        world.until_stopped(4, 10);
        world.until("the change finishes", 10, |world| world.is_idle(5));
    }
}

#[test]
fn change_resumes_after_full_cluster_restart() {
    for seed in SEEDS {
        for stuck_at in [ChangeStep::Write, ChangeStep::Transfer, ChangeStep::Read] {
            let mut world = stuck_change(seed, 3, stuck_at);
            let before = view(&world, 0).change.as_ref().unwrap().current.id().number;
            world.run(Duration::from_millis(17 * seed));
            world.kill_all();
            world.start_all();
            world.run(seconds(3));
            assert!((0..3).all(|index| step(&world, index) == Some(stuck_at)), "seed {seed}, {stuck_at:?}");
            world.nodes[2].stuck_at = None;
            world.until("the change finishes", 10, |world| world.is_idle(3));
            assert_eq!(layout_number(&world, 0), before + 1);
        }
    }
}

#[test]
fn change_survives_crash_of_committing_node() {
    for seed in SEEDS {
        let mut world = cluster(seed, 3);
        let before = layout_number(&world, 1);
        world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
        world.send_command(0, AdminCommand::Commit);
        world.run(Duration::from_millis(seed));
        world.kill(0);
        world.run(seconds(5));
        world.start(0);
        world.until("all agree", 10, |world| world.agree(3));
        world.until("all are idle", 10, |world| world.is_idle(3));
        let is_committed = layout_number(&world, 1) == before + 1;
        let left = staged(&mut world, 1).len();
        assert_eq!(left, usize::from(!is_committed), "seed {seed}: the change is either committed or still staged");
    }
}

#[test]
fn node_that_missed_a_change_learns_current_layout() {
    for seed in SEEDS {
        let mut world = stuck_change(seed, 3, ChangeStep::Transfer);
        let late = world.join("n3", 0).unwrap();
        world.until("it is known", 5, |world| world.agree_on_members(4));
        crash(&mut world, late);
        world.nodes[2].stuck_at = None;
        world.until("the change finishes", 10, |world| world.is_idle(3));
        world.start(late);
        world.until("it knows", 10, |world| world.nodes[late].view.is_some() && world.is_idle(3));
    }
}

#[test]
fn node_outside_the_layout_is_removed_immediately() {
    let mut world = cluster(1, 3);
    let joined = world.join("n3", 0).unwrap();
    let node = world.id(joined);
    world.until("it is known", 5, |world| world.agree_on_members(4));
    assert!(matches!(world.command(0, AdminCommand::Leave(node)), Err(CommandError::NotInLayout { .. })));
    crash(&mut world, joined);
    world.command(0, AdminCommand::Remove(node)).unwrap();
    assert!(view(&world, 0).member(node).is_none());
    world.join("n3", 0).unwrap();
    world.until("another one of its name is known", 10, |world| world.agree_on_members(4));
}

/// Restarts all crashed nodes, and heals the network.
fn heal(world: &mut World) {
    world.isolated.clear();
    for index in 0..world.nodes.len() {
        world.nodes[index].stuck_at = None;
        if world.nodes[index].membership.is_none() && world.nodes[index].rejection.is_none() {
            world.start(index);
        }
    }
}

#[test]
fn changes_finish_safely_under_random_faults() {
    let mut changes = 0;
    for seed in 0..20 {
        let mut world = cluster(seed, 4);
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        world.loss = seed % 3 * 10;
        let mut random = move |below: usize| usize::try_from(rng.next_u64() % below as u64).unwrap();
        for round in 0..30_u32 {
            let index = random(world.nodes.len());
            let node = world.id(random(world.nodes.len()));
            let is_running = world.nodes[index].membership.is_some();
            match random(13) {
                0 if is_running && world.live().count() > 3 => world.kill(index),
                0 | 1 if !is_running && world.nodes[index].rejection.is_none() => world.start(index),
                2 => _ = world.isolated.insert(index),
                3 => world.isolated.clear(),
                4 => {
                    world.nodes[index].stuck_at = [None, Some(ChangeStep::Transfer), Some(ChangeStep::Read)][random(3)]
                }
                5 if world.nodes.len() < 7 && is_running => _ = world.join(&format!("j{round}"), index),
                6 | 7 if is_running => _ = world.send_command(index, AdminCommand::Weight(node, 1 + round % 3)),
                8 if is_running => {
                    _ = world.send_command(index, AdminCommand::Zone(node, ["a", "b"][random(2)].into()))
                }
                12 if is_running => _ = world.send_command(index, AdminCommand::Cancel),
                9.. if is_running => _ = world.send_command(index, AdminCommand::Commit),
                _ => {}
            }
            world.run(Duration::from_millis(10 << random(9)));
            if round % 6 == 5 {
                heal(&mut world);
                world.run(seconds(2));
            }
        }
        world.loss = 0;
        heal(&mut world);
        world.until("all are idle", 60, |world| {
            let first = world.live().find_map(|node| node.view.as_ref()).expect("a node has a view");
            world.is_idle(first.layout.nodes().len())
        });
        changes += world.finished() - 2;
    }
    assert!(changes > 20, "only {changes} layout changes finished");
}

#[test]
fn quorums_follow_the_replication_factor_unless_custom() {
    let mut world = cluster(1, 5);
    let stage = |world: &mut World, n, r, w| {
        let plan = world.command(0, AdminCommand::Replicas { n, r, w }).map_err(|error| error.to_string())?;
        Ok::<_, String>((plan.next_replication.r, plan.next_replication.w, plan.error))
    };
    assert!(stage(&mut world, 0, None, None).unwrap_err().contains("N must be 1 to"));
    assert_eq!(stage(&mut world, 6, None, None), Ok((4, 4, Some(CommandError::TooFewNodes { left: 5, n: 6 }))));
    assert_eq!(world.command(0, AdminCommand::Clear).unwrap().error, Some(CommandError::NothingStaged));
    assert_eq!(stage(&mut world, 4, Some(1), Some(4)), Ok((1, 4, None)));

    let staged_n = |world: &World| world.cluster_state(1).members.replication.value.map(|staged| staged.n);
    world.until("another member knows", 5, |world| staged_n(world) == Some(4));
    commit(&mut world, 1, 5);
    assert_eq!(view(&world, 2).layout.replica_count(), 4);
    assert_eq!(world.command(2, AdminCommand::Plan).unwrap().error, Some(CommandError::NothingStaged));
    assert!(stage(&mut world, 3, None, None).unwrap_err().contains("--write-quorum"));
    assert!(stage(&mut world, 5, None, None).unwrap_err().contains("reads could miss"));
    assert_eq!(stage(&mut world, 3, Some(2), Some(2)), Ok((2, 2, None)));

    let local = Ok((LOCAL_QUORUM, LOCAL_QUORUM, None));
    assert_eq!(stage(&mut world, 3, Some(LOCAL_QUORUM), Some(LOCAL_QUORUM)), local);
    commit(&mut world, 0, 5);
    assert_eq!(stage(&mut world, 5, None, None), local);
}
