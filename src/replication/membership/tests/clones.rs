//! Copies of data directories that start while they cannot reach their cluster, and meet it later.

use super::world::World;
use super::{SEEDS, last_boot_of, seconds};
use crate::membership::{AdminCommand, Input, MembershipEvent};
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
