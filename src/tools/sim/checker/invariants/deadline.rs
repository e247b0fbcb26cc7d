//! Deadlines: unless it is paused or killed, a node replies to every request by its deadline, within a small tolerance.
//! It does not start a request that has already expired.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_store::driver::BUSY_TICK;
use sloop_wire::types::CoreId;

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};
use crate::run_config::MAX_DRIFT_PPM;

/// Tolerance for a busy shard, which only reads the clock once per tick.
const MAX_LATENESS: Duration = Duration::from_millis(2 * BUSY_TICK.as_millis() as u64);

/// Reciprocal of the maximum clock drift: a node's clock may run slow by 1 / `DRIFT_ONE_IN`.
const DRIFT_ONE_IN: u32 = 1_000_000 / MAX_DRIFT_PPM as u32;

pub(super) fn observe(model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
    let (call, verb) = match observation {
        Observation::Replied { call, .. } => (call, "replied"),
        Observation::Received { call, outcome: None } => (call, "had not replied"),
        _ => return Ok(()),
    };
    let lateness = call.deadline.map_or(Duration::ZERO, |deadline| now.since(deadline));
    let node = &model.nodes[call.node];
    let has_stopped = node.is_paused || node.resumed_at.max(node.interrupted_at) >= call.started_at;
    if lateness <= MAX_LATENESS + now.since(call.started_at) / DRIFT_ONE_IN || has_stopped {
        return Ok(());
    }
    fail_on_key(call.request.key(), format!("n{} {verb} {lateness:?} after the deadline", call.node))
}

/// Window in which a node compares a request's delay with those of earlier requests on its connection.
const DELAY_WINDOW: Duration = Duration::from_secs(10);

/// Tolerance for clocks that have millisecond resolution.
const TOLERANCE: Duration = Duration::from_millis(5);

/// Checks that a node does not start a request that arrives after its client has timed out.
#[derive(Default)]
pub(super) struct ExpiredRequests {
    /// Arrival time and network delay of recent requests, per connection.
    delays: BTreeMap<(usize, NodeIndex, CoreId), Vec<(Instant, Duration)>>,
}

impl Invariant for ExpiredRequests {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Arrived { caller, core, call, is_started } => {
                if let Some(delays) = self.delays.get_mut(&(caller.client, call.node, *core)) {
                    delays.retain(|(arrived_at, _)| model.nodes[call.node].has_clock_run_since(*arrived_at));
                }
                return self.check_arrival(now, (caller.client, *core), call, *is_started);
            }
            // A restart closes all connections to the node.
            Observation::Restarted { node, .. } => self.delays.retain(|(_, index, _), _| index != node),
            _ => {}
        }
        Ok(())
    }
}

impl ExpiredRequests {
    fn check_arrival(
        &mut self,
        now: Instant,
        (client, core): (usize, CoreId),
        call: &Call,
        is_started: bool,
    ) -> CheckResult {
        let Some(send_time) = call.request.options().send_time else { return Ok(()) };
        let delay = now.since(call.started_at);
        let delays = self.delays.entry((client, call.node, core)).or_default();
        delays.retain(|(arrived_at, _)| now.since(*arrived_at) < DELAY_WINDOW);
        // The client's and the node's clock may each drift by up to 1%, and the node allows for that drift.
        let drift = |arrived_at: Instant| now.since(arrived_at) * (4 * MAX_DRIFT_PPM as u32) / 1_000_000;
        let fastest = delays.iter().map(|(arrived_at, delay)| *delay + drift(*arrived_at)).min();
        delays.push((now, delay));
        let timeout = match send_time.max_delay_ms {
            0 => call.request.timeout(),
            max_delay_ms => call.request.timeout().min(Duration::from_millis(max_delay_ms.into())),
        };
        match fastest {
            Some(fastest) if is_started && delay > fastest + timeout + TOLERANCE => {
                let node = call.node;
                let message = format!("n{node} starts a request {delay:?} after it was sent");
                let reason = format!("the client waits for {timeout:?}, and the fastest request took {fastest:?}");
                fail_on_key(call.request.key(), format!("{message}: {reason}"))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{SendTime, ServerError};

    use super::super::fixture::{Fixture, get};
    use super::*;

    #[test]
    fn detects_late_replies_unless_node_was_paused() {
        let mut fixture = Fixture::new(1);
        let call = Call { started_at: Instant(1_000), deadline: Some(Instant(2_000)), ..fixture.call(get()) };
        let outcome = Err(ServerError::QuorumNotMet { needed: 2, got: 1 });
        let passes = |fixture: &Fixture, now: Instant| {
            let replied = Observation::Replied { call: &call, outcome: &outcome };
            let received = Observation::Received { call: &call, outcome: None };
            [replied, received].map(|observation| observe(&fixture.model, now, &observation).is_ok())
        };
        let (in_time, late) = (Instant(2_000) + MAX_LATENESS, Instant(2_500) + MAX_LATENESS);
        assert_eq!((passes(&fixture, in_time), passes(&fixture, late)), ([true; 2], [false; 2]));
        fixture.model.nodes[0].resumed_at = Instant(1_500);
        assert_eq!(passes(&fixture, late), [true; 2]);
    }

    #[test]
    fn expired_request_must_be_rejected() {
        let fixture = Fixture::new(1);
        let mut request = get();
        request.options_mut().unwrap().send_time = Some(SendTime { sent_at_ms: 1, max_delay_ms: 50 });
        let call = |started_at| Call { started_at, ..fixture.call(request.clone()) };
        let mut invariant = ExpiredRequests::default();
        let (first, second) = (Instant(1_000_000), Instant(2_000_000));
        let connection = (0, CoreId(0));
        assert!(invariant.check_arrival(first, connection, &call(first), true).is_ok());
        let later = |ms| second + Duration::from_millis(ms);
        assert!(invariant.check_arrival(later(100), connection, &call(second), false).is_ok());
        assert!(invariant.check_arrival(later(100), connection, &call(second), true).is_err());
        assert!(invariant.check_arrival(later(40), connection, &call(second), true).is_ok());
        for other in [(1, CoreId(0)), (0, CoreId(1))] {
            let is_ok = invariant.check_arrival(later(100), other, &call(second), true).is_ok();
            assert!(is_ok, "each connection has its own delays");
        }
    }
}
