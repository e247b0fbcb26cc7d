//! Puts that wait for a lock leave room for other writes.

use sloop_wire::limits::{MAX_VALUE_BYTES, MAX_WAITING_VALUE_BYTES};

use super::*;

fn waiter(bytes: usize) -> Request {
    put_as("=lock", &"v".repeat(bytes), WriteMode::WaitUntilAbsent, None)
}

/// Runs a request through the fsyncs of a prepare and an accept. Returns `None` if it is still waiting.
fn run(harness: &mut Harness, request: Request) -> Option<Outcome> {
    let id = harness.request(request);
    harness.sync();
    harness.sync();
    harness.replies.remove(&id)
}

/// Returns a shard whose admission control does not limit waiters, as if they came from many nodes.
fn harness_with_held_lock() -> Harness {
    let mut config = ShardConfig { max_queued_bytes: usize::MAX / 2, ..config(1, vec![]) };
    Arc::make_mut(&mut config.view).epoch = 1;
    let mut harness = Harness { shard: Shard::new(Instant(0), config), is_cached: true, ..Harness::new() };
    run(&mut harness, waiter(1)).unwrap().unwrap();
    harness
}

#[test]
fn large_value_cannot_wait() {
    let mut harness = harness_with_held_lock();
    assert_eq!(run(&mut harness, waiter(MAX_WAITING_VALUE_BYTES)), None);
    let outcome = run(&mut harness, waiter(MAX_WAITING_VALUE_BYTES + 1));
    assert!(matches!(outcome, Some(Err(ServerError::Malformed { .. }))), "{outcome:?}");
}

#[test]
fn any_number_of_waiters_leaves_room_for_other_writes() {
    let mut harness = harness_with_held_lock();
    // The round of this write holds up the waiters, which then share the next one.
    harness.request(put("=lock", "held"));
    for _ in 0..MAX_PENDING_REQUESTS / 2 {
        harness.request(waiter(MAX_WAITING_VALUE_BYTES));
    }
    assert_eq!(harness.replies.len(), 1, "the last waiter is refused");
    run(&mut harness, put("=other", &"v".repeat(MAX_VALUE_BYTES))).unwrap().unwrap();
}
