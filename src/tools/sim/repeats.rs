//! The phases in which clients repeat adds over HTTP: with one faulty node at a time, with a partition, and with random
//! faults. The invariant `claims` checks that each add is applied at most once.

use std::time::Duration;

use crate::event::NodeIndex;
use crate::world::World;

/// Interval between two new adds.
const THINK_TIME: Duration = Duration::from_millis(100);

/// Number of times that a single node is faulty.
const SINGLE_FAULTS: usize = 3;

/// Number of adds that must succeed once their nodes are healthy.
const REQUIRED_ADDS: usize = 6;

/// Duration of the random faults.
const FAULT_TIME: Duration = Duration::from_secs(4);

/// Runs all phases in a quiescent cluster, and ends the faults.
pub(super) fn serve_repeated_adds(world: &mut World) {
    let members = world.cluster.members();
    let quiet_period = world.cluster.env.config.quiet_period();
    world.cluster.are_faults_permanent = true;
    world.run(quiet_period);
    world.cluster.record_permanent_faults();
    world.http_adds.must_claim = true;
    for _ in 0..SINGLE_FAULTS {
        require_success(world, &members, 3);
        let faulty = world.cluster.env.rng.pick(&members);
        let others = Vec::from_iter(members.iter().copied().filter(|node| *node != faulty));
        // The fault hits adds that are in flight.
        send_adds(world, &members, 4);
        let head_start = world.cluster.env.rng.duration(Duration::ZERO, Duration::from_millis(6));
        world.run(head_start);
        world.faults().move_outside(&others);
        let duration = world.cluster.env.rng.pick(&[THINK_TIME, 10 * THINK_TIME, 30 * THINK_TIME, quiet_period]);
        keep_adding(world, &members, duration);
        if duration == quiet_period && !world.cluster.nodes[faulty].is_healthy() {
            require_success(world, &others, 3);
        }
        world.faults().heal(&members);
        keep_adding(world, &members, quiet_period / 3);
        world.run(quiet_period);
    }
    world.http_adds.must_claim = false;
    // Any two of five nodes are holders of every key, so both sides stay writable.
    if members.len() == 5 && world.cluster.env.config.replication.n == 3 {
        let (minority, majority) = members.split_at(2);
        world.faults().split(minority, majority);
        keep_adding(world, &members, quiet_period);
        require_success(world, minority, 1);
        require_success(world, majority, 1);
        world.faults().heal(&members);
    }
    world.cluster.are_faults_permanent = false;
    world.clients.start(world.cluster.env.config.calls, &mut world.cluster.env);
    world.faults().start_schedule();
    keep_adding(world, &members, FAULT_TIME);
    world.clients.stop();
    world.faults().end_all();
}

fn keep_adding(world: &mut World, nodes: &[NodeIndex], duration: Duration) {
    let until = world.cluster.env.now + duration;
    while world.cluster.env.now < until && world.run(THINK_TIME) {
        send_adds(world, nodes, 1);
    }
}

/// Sends each of `count` new adds up to three times: at once, while its first attempt runs, or long afterwards.
fn send_adds(world: &mut World, nodes: &[NodeIndex], count: usize) {
    let env = &mut world.cluster.env;
    for _ in 0..count {
        let add = world.http_adds.new_add(false, env);
        for copy in 0..env.rng.between(1, 3) {
            let max_delay = Duration::from_millis(if copy == 0 { 0 } else { env.rng.pick(&[0, 5, 300, 3_000]) });
            let (node, delay) = (env.rng.pick(nodes), env.rng.duration(Duration::ZERO, max_delay));
            world.http_adds.send(add.clone(), node, delay, env);
        }
    }
}

/// Sends new adds to `copies` of the `nodes` at once. Every attempt must succeed.
fn require_success(world: &mut World, nodes: &[NodeIndex], copies: usize) {
    let env = &mut world.cluster.env;
    for _ in 0..REQUIRED_ADDS {
        let add = world.http_adds.new_add(true, env);
        for _ in 0..copies {
            let node = env.rng.pick(nodes);
            world.http_adds.send(add.clone(), node, Duration::ZERO, env);
        }
    }
    let _elapsed = world.wait(Duration::MAX, |world| !world.http_adds.awaits_success());
}
