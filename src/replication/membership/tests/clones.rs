//! Copies of data directories that start while they cannot reach their cluster, and meet it later.

use super::world::{CLUSTER, World};
use super::{SEEDS, last_boot_of, seconds};
use crate::membership::{AdminCommand, Input, MembershipEvent, NodeRejection};
use crate::ring::Liveness;

const ORIGINALS: [usize; 3] = [0, 1, 2];

/// The circumstances of a test run.
#[derive(Clone, Copy, Debug)]
struct Case {
    seed: u64,
    /// Whether the originals are stopped while they are copied.
    is_cold: bool,
    originals_write: bool,
    clones_write: bool,
    clone_boots: usize,
}

/// Returns all combinations of circumstances.
fn cases() -> impl Iterator<Item = Case> {
    (0..24).map(|seed| Case {
        seed,
        is_cold: seed & 1 > 0,
        originals_write: seed & 2 > 0,
        clones_write: seed & 4 > 0,
        clone_boots: [1, 3, 20][seed as usize / 8],
    })
}

impl Case {
    /// Creates a cluster, and copies these nodes to the island. Returns the copies.
    fn copy(self, originals: &[usize]) -> (World, Vec<usize>) {
        println!("{self:?}");
        let mut world = World::cluster(self.seed, 3);
        world.run(seconds(1));
        let clones = originals.iter().map(|&index| world.copy(index)).collect();
        if self.is_cold {
            for &index in originals {
                world.kill(index);
                world.start(index);
            }
            world.run(seconds(1));
        }
        (world, clones)
    }

    fn start(self, world: &mut World, clones: &[usize]) {
        for _ in 0..self.clone_boots {
            for &clone in clones {
                world.kill(clone);
                world.start(clone);
            }
            for index in 0..world.nodes.len() {
                if if clones.contains(&index) { self.clones_write } else { self.originals_write } {
                    world.handle(index, Input::Appended);
                }
            }
            world.run(seconds(2));
        }
    }
}

fn set_seeds(world: &mut World, nodes: &[usize], seeds: &[usize]) {
    let seeds: Vec<_> = seeds.iter().map(|&index| world.nodes[index].address).collect();
    for &index in nodes {
        world.handle(index, Input::Seeds(seeds.clone()));
    }
}

#[track_caller]
fn assert_originals_serve(world: &World) {
    for index in ORIGINALS {
        assert_eq!(world.nodes[index].rejection, None, "n{index}");
        let members = world.cluster_state(index).members;
        assert_eq!(members.len(), 3);
        for other in ORIGINALS {
            let boot_id = members.get(world.id(other)).unwrap().boot.id;
            assert_eq!(boot_id, world.nodes[other].boot_id, "n{index} follows a clone of n{other}");
            assert_eq!(world.sees(index, other), Some(Liveness::Up), "n{index} of n{other}");
        }
    }
}

/// Asserts that the originals serve, and still do after each has been down for a while.
#[track_caller]
fn assert_originals_survive(world: &mut World) {
    assert_originals_serve(world);
    for index in ORIGINALS {
        world.kill(index);
        world.run(seconds(3));
        assert_eq!(last_boot_of(world, index).check_restart(&world.cluster_state((index + 1) % 3)), Ok(()));
        world.start(index);
        world.run(seconds(3));
        assert_originals_serve(world);
    }
}

#[test]
fn clones_stop_and_originals_continue() {
    for case in cases() {
        for (originals, has_same_address) in [(&[2][..], false), (&[2], case.originals_write), (&ORIGINALS, false)] {
            let (mut world, clones) = case.copy(originals);
            if has_same_address {
                world.nodes[clones[0]].address = world.nodes[2].address;
            }
            case.start(&mut world, &clones);
            set_seeds(&mut world, &clones, &ORIGINALS);
            world.nodes[0].events.clear();
            world.island.clear();
            // The watermark of an idle node advances once per minute.
            world.run(seconds(if case.originals_write { 10 } else { 70 }));

            assert_originals_serve(&world);
            assert!(!world.has_declared_down(0, 2));
            let event = MembershipEvent::Rollback { name: "n2".into() };
            assert!(world.nodes[..3].iter().any(|node| node.events.contains(&event)));
            for clone in clones {
                assert!(world.nodes[clone].rejection.is_some());
                assert_eq!(world.sees(clone, (clone + 1) % 3), Some(Liveness::Down), "a clone has no peers");
            }
            assert_originals_survive(&mut world);
        }
    }
}

#[test]
fn cluster_of_clones_does_not_change_the_original() {
    for case in cases() {
        let (mut world, mut clones) = case.copy(&ORIGINALS);
        case.start(&mut world, &clones);
        set_seeds(&mut world, &clones, &clones);
        world.run(seconds(5));
        // The clones add a node and remove another. Then they lose one more, and look for it among the originals.
        let joined = world.join("n3", clones[0]).unwrap();
        world.island.insert(joined);
        clones.push(joined);
        world.run(seconds(5));
        world.kill(clones[2]);
        world.run(seconds(3));
        world.command(clones[0], AdminCommand::Remove(world.id(2))).unwrap();
        world.command(clones[0], AdminCommand::Commit).unwrap();
        world.run(seconds(3));
        world.kill(clones[1]);
        set_seeds(&mut world, &clones, &ORIGINALS);
        world.island.clear();
        world.run(seconds(10));

        assert_originals_survive(&mut world);
    }
}

#[test]
fn replacement_reunites_members_that_follow_different_copies() {
    for case in cases().filter(|case| !case.is_cold && case.originals_write) {
        let (mut world, clones) = case.copy(&[2]);
        world.island.insert(1);
        case.start(&mut world, &clones);
        world.run(seconds(5));
        world.island.clear();
        world.run(seconds(5));
        world.kill(2);
        world.kill(clones[0]);
        world.run(seconds(5));

        world.command(0, AdminCommand::Replace { node: world.id(2), by: None }).unwrap();
        world.join("n2", 0).unwrap();
        world.until("the tables agree", 10, |world| {
            world.cluster_state(0).members.digest() == world.cluster_state(1).members.digest()
        });
    }
}

#[test]
fn restarts_that_no_member_has_seen_are_accepted() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 3);
        world.isolated.insert(2);
        for boot in 0..3 * seed {
            world.kill(2);
            world.start(2);
            world.handle(2, Input::Appended);
            // Some boots end before they are on disk.
            world.run(seconds(boot % 3));
        }
        world.isolated.clear();
        world.run(seconds(5));
        assert_originals_serve(&world);
    }
}

/// Starts n0 from an old image that only n1 can recognize, while n1 is down. Returns once the others follow n0.
fn follow_old_image(seed: u64, nodes: usize, is_cold: bool) -> World {
    let mut world = World::cluster(seed, nodes);
    world.run(seconds(1));
    let (boot_count, boot_id, disk) = (world.nodes[0].boot_count, world.nodes[0].boot_id, world.nodes[0].disk.clone());
    (2..nodes).for_each(|index| world.kill(index));
    if is_cold {
        world.kill(0);
        world.start(0);
    }
    for _ in 0..3 {
        world.handle(0, Input::Appended);
        world.handle(1, Input::Appended);
        world.run(seconds(2));
    }
    world.kill(1);
    world.kill(0);
    world.nodes[0].restore(boot_count, boot_id, disk);
    (0..nodes).filter(|index| *index != 1).for_each(|index| world.start(index));
    world.run(seconds(3));
    assert_eq!(world.sees(2, 0), Some(Liveness::Up));
    world
}

/// Asserts that all nodes but n0 accept each other's connections, and have the same member table.
#[track_caller]
fn assert_others_agree(world: &World, nodes: usize) {
    for index in 1..nodes {
        assert_eq!(world.nodes[index].rejection, None, "n{index}");
        let members = world.cluster_state(index).members;
        for other in 1..nodes {
            assert_eq!(members.get(world.id(other)).unwrap().boot.id, world.nodes[other].boot_id, "n{index}, n{other}");
            assert_eq!(world.sees(index, other), Some(Liveness::Up), "n{index} of n{other}");
        }
        assert_eq!(members.digest(), world.cluster_state(1).members.digest(), "n{index}");
        assert_eq!(world.sees(index, 0), Some(Liveness::Down), "n{index}");
    }
}

#[test]
fn old_image_that_some_members_follow_stops_and_divides_nobody() {
    for seed in 0..64 {
        let (nodes, is_cold, is_cut_off, has_moved) = (3 + 2 * (seed & 1), seed & 2 > 0, seed & 4 > 0, seed & 8 > 0);
        println!("seed {seed}");
        let mut world = follow_old_image(seed as u64, nodes, is_cold);
        if is_cut_off {
            world.isolated.insert(0);
        }
        if has_moved {
            world.nodes[1].address.set_port(9_999);
        }
        world.start(1);
        world.run(seconds(10));
        assert_others_agree(&world, nodes);

        world.isolated.clear();
        world.until_stopped(0, 10);
        assert!(last_boot_of(&world, 0).check_restart(&world.cluster_state(2)).is_err());
        world.command(2, AdminCommand::Replace { node: world.id(0), by: None }).unwrap();
        world.join("n0", 2).unwrap();
        world.until("the replacement is up", 10, |world| world.sees(1, 0) == Some(Liveness::Up));
    }
}

#[test]
fn old_image_remembers_that_it_was_rejected() {
    let mut world = follow_old_image(1, 3, false);
    world.start(1);
    world.until_stopped(0, 10);
    world.kill_all();
    world.nodes[0].rejection = None;
    world.start(0);
    assert!(matches!(world.until_stopped(0, 1), NodeRejection::OldImage { .. }));
    assert!(world.nodes[0].view.is_none());

    let mut forked = world.nodes[0].disk.as_ref().unwrap().fork("label");
    forked.cluster = CLUSTER;
    world.nodes[0].disk = Some(forked);
    world.start(0);
    world.until("it serves a new cluster", 1, |world| world.nodes[0].view.is_some());
}
