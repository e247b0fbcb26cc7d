//! Upgrades and downgrades. The world checks that no view has a version below which a replica could be downgraded.

use std::time::Duration;

use super::world::World;
use super::{SEEDS, last_boot_of, seconds, try_join};
use crate::ids::ClusterVersion;
use crate::membership::{AdminCommand, CommandError, CompletedStep, Input, MembershipEvent, NodeRejection};
use crate::ring::ChangeStep;

const OLD: ClusterVersion = ClusterVersion::PREVIOUS;
const NEW: ClusterVersion = ClusterVersion(ClusterVersion::LATEST.0 + 1);

/// Restarts a node with a binary for `version`, or with its present one if the data directory requires that.
fn install(world: &mut World, index: usize, version: ClusterVersion) {
    world.kill(index);
    if world.nodes[index].min_version() <= Some(version) {
        world.nodes[index].max_version = version;
    }
    world.start(index);
    world.run(seconds(5));
}

fn upgraded(seed: u64) -> World {
    let mut world = World::cluster(seed, 3);
    for index in 0..3 {
        install(&mut world, index, NEW);
    }
    world
}

fn all_use(world: &World, version: ClusterVersion) -> bool {
    world.live().all(|node| node.view.as_ref().is_some_and(|view| view.version == version))
}

#[test]
fn nodes_can_be_downgraded_until_the_upgrade_is_finalized() {
    let mut world = upgraded(1);
    assert!(all_use(&world, OLD) && world.nodes.iter().all(|node| node.min_version() == Some(OLD)));

    world.command(0, AdminCommand::FinalizeUpgrade).unwrap();
    world.until("all use the new version", 5, |world| all_use(world, NEW));
    world.kill_all();
    world.start_all();
    world.until("all use it again", 5, |world| all_use(world, NEW));
}

#[test]
fn finalizing_needs_all_members_up_and_upgraded() {
    let mut world = upgraded(2);
    let names = vec!["n2".to_owned()];
    install(&mut world, 2, OLD);
    for index in 0..3 {
        let error = CommandError::NotUpgraded { names: names.clone(), version: NEW };
        assert_eq!(world.command(index, AdminCommand::FinalizeUpgrade), Err(error));
    }
    install(&mut world, 2, NEW);
    world.kill(2);
    world.run(seconds(10));
    assert_eq!(world.command(0, AdminCommand::FinalizeUpgrade), Err(CommandError::DownDuringUpgrade { names }));
}

#[test]
fn concurrent_downgrade_only_delays_the_upgrade() {
    let mut downgrades = 0;
    for seed in SEEDS {
        let mut world = upgraded(seed);
        world.send_command(0, AdminCommand::FinalizeUpgrade);
        world.run(Duration::from_millis(2 * seed));
        install(&mut world, 2, OLD);
        let installed = world.nodes[2].max_version;
        assert!(world.agree(3) && all_use(&world, installed), "seed {seed}");
        downgrades += u64::from(installed == OLD);

        install(&mut world, 2, NEW);
        assert!(all_use(&world, NEW), "seed {seed}");
    }
    assert!((1..SEEDS.end).contains(&downgrades), "{downgrades} downgrades came first");
}

#[test]
fn old_node_may_leave_but_not_join_a_delayed_upgrade() {
    let mut world = upgraded(5);
    world.max_version = NEW;
    world.join("n3", 0).unwrap();
    world.until("all agree", 20, |world| world.agree(4));
    world.send_command(0, AdminCommand::FinalizeUpgrade);
    install(&mut world, 3, OLD);
    world.max_version = OLD;
    assert!(world.join("old", 0).is_err());

    world.command(0, AdminCommand::Leave(world.id(3))).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
    world.until("the others use the new version", 60, |world| world.cluster_state(0).members.version == NEW);
    assert_eq!(world.nodes[3].disk.as_ref().unwrap().members.version, OLD);
}

/// Starts a layout change in which n0 has yet to complete its transfers, and cuts n2 off once that has completed them.
fn transferring(seed: u64) -> World {
    let mut world = upgraded(seed);
    world.nodes[0].stuck_at = Some(ChangeStep::Transfer);
    world.command(0, AdminCommand::Weight(world.id(1), 2)).unwrap();
    world.command(0, AdminCommand::Commit).unwrap();
    world.run(seconds(3));
    assert_eq!([1, 2].map(|index| completed(&world, index)), [CompletedStep::Transfer; 2]);
    world.isolated.insert(2);
    world
}

fn completed(world: &World, index: usize) -> CompletedStep {
    world.cluster_state(index).members.get(world.id(index)).unwrap().progress.completed
}

/// n2 may have the new version before the others do, and its barriers would then rely on their resync.
#[test]
fn no_node_skips_the_resync_while_an_upgrade_is_being_finalized() {
    let mut world = transferring(6);
    world.command(0, AdminCommand::FinalizeUpgrade).unwrap();
    world.nodes[0].stuck_at = Some(ChangeStep::Resync);
    world.run(seconds(3));
    assert!(all_use(&world, OLD));

    world.isolated.clear();
    world.run(seconds(10));
    assert!(all_use(&world, NEW));
    assert_eq!(completed(&world, 0), CompletedStep::Confirm);

    world.nodes[0].stuck_at = None;
    world.until("the change finishes", 10, |world| world.is_idle(3));
}

/// The world checks every view.
#[test]
fn no_barrier_relies_on_a_resync_that_was_skipped_before_the_upgrade() {
    let mut world = transferring(7);
    world.nodes[0].stuck_at = None;
    world.until("n0 is ready", 1, |world| completed(world, 0) == CompletedStep::Ready);
    world.command(0, AdminCommand::FinalizeUpgrade).unwrap();
    world.run(seconds(1));
    world.isolated.clear();
    world.until("the change finishes", 20, |world| world.is_idle(3) && all_use(world, NEW));
}

#[test]
fn new_cluster_has_the_newest_version_and_rejects_old_binaries() {
    for nodes in [1, 3] {
        let mut world = World::new(3);
        world.max_version = NEW;
        if nodes == 1 {
            world.start_standalone("n0");
        } else {
            world.bootstrap(nodes);
        }
        world.until("all use the new version", 5, |world| all_use(world, NEW));

        world.max_version = OLD;
        assert_eq!(world.join("old", 0), Err(NodeRejection::UnsupportedVersion { version: NEW, supported: OLD }));
        let restart = last_boot_of(&world, 0).check_restart(&world.cluster_state(0));
        assert!(matches!(restart, Err(NodeRejection::UnsupportedVersion { .. })), "{restart:?}");
    }
}

#[test]
fn upgraded_copy_does_not_stop_the_original() {
    let mut copy = upgraded(4);
    copy.command(0, AdminCommand::FinalizeUpgrade).unwrap();
    copy.until("the copy uses the new version", 5, |world| all_use(world, NEW));

    let mut world = World::cluster(4, 3);
    let id = world.stray_request(0);
    world.handle(0, Input::Request { id, from: copy.id(1), request: Box::new(copy.cluster_state(1)) });
    world.run(seconds(2));
    assert!(world.agree(3) && all_use(&world, OLD));
    assert!(world.nodes[0].events.contains(&MembershipEvent::UnsupportedVersion { version: NEW }));
}

#[test]
fn cluster_that_is_too_old_cannot_be_joined_or_rejoined() {
    let world = World::cluster(1, 3);
    let mut state = world.cluster_state(1);
    state.members.version = ClusterVersion::THIRD;
    let rejection = NodeRejection::ClusterTooOld { version: ClusterVersion::THIRD };
    assert_eq!(last_boot_of(&world, 0).check_restart(&state), Err(rejection.clone()));
    assert_eq!(try_join("new", ([127, 0, 0, 1], 7_700).into(), state), Err(rejection));
}
