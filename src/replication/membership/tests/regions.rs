//! Tests with two regions, in which nodes with even and with odd indexes are far apart.

use std::time::Duration;

use super::world::World;
use super::{SEEDS, seconds};
use crate::membership::MembershipEvent;
use crate::ring::Liveness;

/// Whether each node's view has the actual round-trip time to each other node, to within an eighth.
fn knows_round_trips(world: &World) -> bool {
    world.nodes.iter().enumerate().all(|(index, node)| {
        (0..world.nodes.len()).all(|other| {
            let actual = if index % 2 == other % 2 { Duration::ZERO } else { world.rtt };
            node.view.as_ref().unwrap().rtt(world.id(other)).abs_diff(actual) <= actual / 8
        })
    })
}

/// Takes the events of all nodes, and counts how often a member changed to this liveness.
fn take_changes(world: &mut World, to: Liveness) -> usize {
    let events = world.nodes.iter_mut().flat_map(|node| node.events.drain(..));
    events.filter(|event| matches!(event, MembershipEvent::Liveness { liveness, .. } if *liveness == to)).count()
}

#[test]
fn round_trips_follow_changes_of_the_network() {
    for (seed, nodes) in [(0, 2), (1, 6), (2, 6), (3, 12)] {
        let mut world = World::cluster(seed, nodes);
        for millis in [80, 300, 30, 0] {
            world.run(seconds(3));
            world.rtt = Duration::from_millis(millis);
            world.until("all have measured the change", 6, knows_round_trips);
        }
    }
}

#[test]
fn sudden_distance_marks_no_member_down() {
    for seed in SEEDS {
        let mut world = World::cluster(seed, 6);
        world.run(Duration::from_millis(1_000 + seed * 37));
        world.rtt = Duration::from_millis(400);
        world.run(seconds(5));
        assert_eq!(take_changes(&mut world, Liveness::Down), 0, "seed {seed}");
        let epoch = world.nodes[0].view.as_ref().unwrap().epoch;
        world.loss = 1;
        world.run(seconds(20));
        assert_eq!(take_changes(&mut world, Liveness::Suspect), 0, "seed {seed}");
        assert_eq!(world.nodes[0].view.as_ref().unwrap().epoch, epoch, "seed {seed}: the view is stable");

        world.isolated.insert(1);
        world.until("a failure is still detected", 8, |world| world.sees(0, 1) == Some(Liveness::Down));
    }
}

#[test]
fn paused_or_overloaded_member_does_not_look_distant() {
    for seed in SEEDS.take(5) {
        let mut world = World::cluster(seed, 3);
        world.run(seconds(1));
        world.nodes[1].paused_until = world.now + Duration::from_millis(900 + seed * 500);
        world.nodes[2].lag = Duration::from_millis(400);
        for _ in 0..100 {
            world.run(Duration::from_millis(100));
            assert!(knows_round_trips(&world), "seed {seed}");
        }
    }
}
