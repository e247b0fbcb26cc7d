//! Backpressure: a hung store must not let the number or size of waiting requests grow without bound.

use super::*;

/// Returns a harness whose loads complete only on demand.
fn hung() -> Harness {
    let mut harness = Harness::new();
    harness.stalled_loads = Some(vec![]);
    harness
}

fn is_overloaded(outcome: Outcome) -> bool {
    outcome == Err(ServerError::overloaded(Refusal::Pending))
}

#[test]
fn hung_store_limits_loads_in_flight() {
    let mut harness = hung();
    harness.shard.set_min_window(MAX_PENDING_REQUESTS as u64);
    let get = |n: usize| Request::Get(Get::new(key(&n.to_string())));
    for n in 0..MAX_PENDING_REQUESTS {
        harness.request(get(n));
    }
    harness.advance(DEFAULT_TIMEOUT);
    assert_eq!(harness.shard.state.coordinated_requests, 0, "all requests have timed out");

    assert!(is_overloaded(harness.call(get(0))), "the loads are still in flight");
    harness.finish_loads();
    harness.get("0");
}

#[test]
fn timed_out_writes_leave_the_queues() {
    let mut harness = hung();
    let retried = put_as("b", "1", WriteMode::Blind, Some("op-1"));
    let late = harness.request(put("a", "1"));
    harness.advance(DEFAULT_TIMEOUT);
    assert!(harness.outcome(late).is_err());
    assert_eq!(harness.shard.state.keys.tasks(&key("a")), 0);

    harness.finish_loads();
    harness.request(retried.clone());
    harness.request(retried);
    assert_eq!(harness.shard.state.keys.fsync_waiter_count(), 2);
    harness.advance(DEFAULT_TIMEOUT);
    assert_eq!(harness.shard.state.keys.fsync_waiter_count(), 0);
    harness.sync();
    assert_eq!(harness.values("b"), ["1"]);
}

#[test]
fn hung_store_limits_pending_write_bytes() {
    let mut harness = hung();
    let value = "x".repeat(MAX_PENDING_WRITE_BYTES * 2 / 7);
    let admitted = ["a", "b", "c"].map(|name| harness.request(put(name, &value)));
    assert!(is_overloaded(harness.call(put("one more", &value))));
    let small = harness.request(put("small", "x"));

    harness.finish_loads();
    harness.sync();
    assert!(admitted.into_iter().chain([small]).all(|id| harness.outcome(id).is_ok()));
    harness.write(put("one more", &value));
}
