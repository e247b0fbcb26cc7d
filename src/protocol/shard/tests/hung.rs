//! Backpressure: a hung store must not let the number or size of waiting requests grow without bound.

use super::*;

/// Returns a harness whose loads complete only on demand.
fn hung() -> Harness {
    let mut world = Harness::new();
    world.stalled_loads = Some(vec![]);
    world
}

fn is_overloaded(outcome: Outcome) -> bool {
    matches!(outcome, Err(ServerError::Overloaded { .. }))
}

#[test]
fn hung_store_limits_loads_in_flight() {
    let mut world = hung();
    let get = |n: usize| Request::Get(Get::new(key(&n.to_string())));
    for n in 0..MAX_PENDING_REQUESTS {
        world.request(get(n));
    }
    world.now = world.now + DEFAULT_TIMEOUT;
    world.feed(Input::Tick);
    assert_eq!(world.shard.state.coordinated_requests, 0, "all are answered");

    let id = world.request(get(0));
    assert!(is_overloaded(world.outcome(id)), "the store still owes as many");
    world.finish_loads();
    world.get("0");
}

#[test]
fn timed_out_writes_leave_the_queues() {
    let mut world = hung();
    let retried = put_as("b", "1", WriteMode::Blind, Some("op-1"));
    let late = world.request(put("a", "1"));
    world.now = world.now + DEFAULT_TIMEOUT;
    world.feed(Input::Tick);
    assert!(world.outcome(late).is_err());
    assert_eq!(world.shard.state.keys.tasks(&key("a")), 0);

    world.finish_loads();
    world.request(retried.clone());
    world.request(retried);
    assert_eq!(world.shard.state.keys.awaiting(), 2);
    world.now = world.now + DEFAULT_TIMEOUT;
    world.feed(Input::Tick);
    assert_eq!(world.shard.state.keys.awaiting(), 0);
    world.sync();
    assert_eq!(world.values("b"), ["1"]);
}

#[test]
fn hung_store_limits_pending_write_bytes() {
    let mut world = hung();
    let value = "x".repeat(MAX_PENDING_WRITE_BYTES / 4);
    let taken: Vec<RequestId> = (0..4).map(|n| world.request(put(&format!("key {n}"), &value))).collect();
    let beyond = world.request(put("one more", "x"));
    assert!(is_overloaded(world.outcome(beyond)));

    world.finish_loads();
    world.sync();
    assert!(taken.into_iter().all(|id| world.outcome(id).is_ok()));
    world.write(put("one more", "x"));
}
