//! Tests that a cluster gossips no more than it needs to.

use std::time::Duration;

use super::world::World;
use super::{SEEDS, seconds};
use crate::membership::Transport;
use crate::ring::Liveness;

#[test]
fn gossip_over_tcp_ends_after_an_outage() {
    for seed in SEEDS.take(4) {
        let mut world = World::cluster(seed, 6);
        world.rtt = Duration::from_millis(seed * 30);
        world.isolated.insert(1);
        world.until("the node is down", 8, |world| world.sees(0, 1) == Some(Liveness::Down));
        world.isolated.clear();
        world.until("all agree", 20, |world| world.agree(6));
        world.run(seconds(10));
        world.sent.clear();
        world.run(seconds(5));
        let over_tcp = world.sent.iter().filter(|(transport, _)| *transport == Transport::Tcp).count();
        assert_eq!(over_tcp, 0, "seed {seed}");
    }
}

#[test]
fn measuring_round_trips_sends_no_member_lists() {
    const NODES: usize = 12;
    let mut world = World::cluster(0, NODES);
    world.run(seconds(10));
    world.sent.clear();
    for millis in [20, 0, 20] {
        world.rtt = Duration::from_millis(millis);
        world.run(seconds(3));
    }
    // A member takes more than 30 bytes. Each node asks for one list every 10 s.
    let lists = world.sent.iter().filter(|(_, bytes)| *bytes > 30 * NODES).count();
    assert!(lists <= NODES, "{lists} member lists");
}
