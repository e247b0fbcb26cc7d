//! Linearizable writes on a node that reaches no other replica.

use sloop_wire::timeouts::{BYPASS_DELAY, ROUTE_RETRY_DELAY};

use super::*;
use crate::admission::MIN_WINDOW;
use crate::limits::MAX_PENDING_WRITE_BYTES;
use crate::peer::RpcError;
use crate::ring::ReplicationConfig;

const QUEUE_BYTES: usize = 1024 * 1024;

fn disconnected_shard() -> Shard {
    let [view, ..] = View::three_nodes(ReplicationConfig { n: 3, r: 2, w: 2 });
    let config = ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view);
    Shard::new(Instant(0), ShardConfig { max_queued_bytes: QUEUE_BYTES, ..config })
}

/// Handles the inputs, last first, fails all RPCs, and returns the replies.
fn run(shard: &mut Shard, now: Now, mut inputs: Vec<Input>) -> Vec<(RequestId, Outcome)> {
    let mut replies = Vec::new();
    while let Some(input) = inputs.pop() {
        let mut effects = Effects::new();
        shard.handle(now, input, &mut Uncached::default(), &mut effects);
        for effect in effects {
            match effect {
                Effect::PeerRequest { id, .. } => {
                    inputs.push(Input::PeerResponse { request: id, response: Err(RpcError::NotConnected) });
                }
                Effect::Reply { id, outcome } => replies.push((id, outcome)),
                _ => {}
            }
        }
    }
    replies
}

fn patient_put(id: u64, now: Now, key: &str, bytes: usize) -> Input {
    let arrival = Arrival { can_fail_over: false, ..Arrival::fresh(now.instant, 2 * DEFAULT_TIMEOUT) };
    Input::Request { id: RequestId(id), tenant: Tenant::SOLE, request: put(key, &"v".repeat(bytes)), arrival }
}

#[test]
fn writes_that_wait_for_a_majority_leave_room_for_ordinary_ones() {
    let mut shard = disconnected_shard();
    let now = Now { instant: Instant(0), wall: WallTime(1) };
    let bytes = MAX_PENDING_WRITE_BYTES * 2 / 7;
    let mut is_overloaded = |id, key| {
        let replies = run(&mut shard, now, vec![patient_put(id, now, key, bytes)]);
        matches!(replies[..], [(_, Err(ServerError::Overloaded { .. }))])
    };
    assert_eq!([1, 2, 3, 4].map(|id| is_overloaded(id, "=a")), [false, false, false, true]);
    assert!(!is_overloaded(5, "a"));
}

#[test]
fn large_write_that_waits_for_a_majority_leaves_room_in_the_queues() {
    let mut shard = disconnected_shard();
    let mut now = Now { instant: Instant(0), wall: WallTime(1) };
    for id in 0..2 * MIN_WINDOW {
        let put = patient_put(id, now, "=a", if id == 0 { 2 * QUEUE_BYTES } else { 1 });
        let replies = run(&mut shard, now, vec![put, Input::Timers, Input::Tick]);
        assert!(replies.is_empty(), "{replies:?}");
        now.instant = now.instant + ROUTE_RETRY_DELAY;
    }
}

#[test]
fn memory_limits_the_writes_that_wait_for_a_majority() {
    const BYTES: usize = 30_000;
    let mut shard = disconnected_shard();
    let mut now = Now { instant: Instant(0), wall: WallTime(1) };
    for step in 0..200 {
        let puts = (0..8).map(|i| patient_put(8 * step + i, now, "=a", BYTES));
        run(&mut shard, now, puts.chain([Input::Timers, Input::Tick]).collect());
        now.instant = now.instant + ROUTE_RETRY_DELAY;
    }
    let max_bytes = QUEUE_BYTES + 2 * MIN_WINDOW as usize * BYTES;
    assert!(shard.state.pending_proposal_bytes <= max_bytes, "{} bytes", shard.state.pending_proposal_bytes);
}

#[test]
fn client_that_cannot_fail_over_waits_for_a_majority_without_delaying_others() {
    let mut shard = disconnected_shard();
    let write = |id: u64, now, can_fail_over| {
        let arrival = Arrival { can_fail_over, ..Arrival::fresh(now, 2 * DEFAULT_TIMEOUT) };
        Input::Request { id: RequestId(id), tenant: Tenant::SOLE, request: put("=a", "v"), arrival }
    };
    let mut inputs: Vec<Input> = (0..MIN_WINDOW).map(|id| write(id, Instant(0), false)).collect();
    let mut failed_after = BTreeMap::new();
    let mut now = Now { instant: Instant(0), wall: WallTime(1) };
    let impatient_at = Instant(0) + 50 * ROUTE_RETRY_DELAY;
    while now.instant <= Instant(0) + DEFAULT_TIMEOUT + ROUTE_RETRY_DELAY {
        if now.instant == impatient_at {
            inputs.push(write(MIN_WINDOW, impatient_at, true));
        }
        inputs.extend([Input::Timers, Input::Tick]);
        for (id, outcome) in run(&mut shard, now, std::mem::take(&mut inputs)) {
            assert!(matches!(outcome, Err(ServerError::NoMajority { .. })), "{outcome:?}");
            failed_after.insert(id.0, now.instant.since(Instant(0)));
        }
        now.instant = now.instant + ROUTE_RETRY_DELAY;
    }
    assert!(failed_after[&MIN_WINDOW] < impatient_at.since(Instant(0)) + 2 * BYPASS_DELAY, "{failed_after:?}");
    assert!((0..MIN_WINDOW).all(|id| failed_after[&id] >= DEFAULT_TIMEOUT), "{failed_after:?}");
}
