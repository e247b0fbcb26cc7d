//! Tests that a cluster gossips no more than it needs to.

use std::time::Duration;

use super::seconds;
use super::world::World;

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
