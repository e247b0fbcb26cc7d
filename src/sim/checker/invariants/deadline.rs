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
    let (call, how) = match observation {
        Observation::Replied { call, .. } => (call, "answers"),
        Observation::Received { call, outcome: None } => (call, "has not answered"),
        _ => return Ok(()),
    };
    let late = call.deadline.map_or(Duration::ZERO, |deadline| now.since(deadline));
    // A node that was paused may miss the deadline.
    let is_healthy = || model.nodes[call.node].is_healthy_since(call.started_at, Duration::ZERO);
    if late <= MAX_LATENESS + now.since(call.started_at) / DRIFT_ONE_IN || !is_healthy() {
        return Ok(());
    }
    fail_on_key(call.request.key(), format!("n{} {how} {late:?} after the deadline", call.node))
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
    fn observe(&mut self, _: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Arrived { caller, core, call, is_started } => {
                return self.arrives(now, (caller.client, *core), call, *is_started);
            }
            // A restart closes all connections to the node.
            Observation::Restarted { node, .. } => self.delays.retain(|(_, index, _), _| index != node),
            _ => {}
        }
        Ok(())
    }
}

impl ExpiredRequests {
    fn arrives(&mut self, now: Instant, (client, core): (usize, CoreId), call: &Call, is_started: bool) -> CheckResult {
        let Some(sent) = call.request.options().send_time else { return Ok(()) };
        let delay = now.since(call.started_at);
        let delays = self.delays.entry((client, call.node, core)).or_default();
        delays.retain(|(at, _)| now.since(*at) < DELAY_WINDOW);
        // The client's and the node's clock may each drift by up to 1%, and the node allows for that drift.
        let drift = |at: Instant| now.since(at) * (4 * MAX_DRIFT_PPM as u32) / 1_000_000;
        let fastest = delays.iter().map(|(at, delay)| *delay + drift(*at)).min();
        delays.push((now, delay));
        let timeout = match sent.max_delay_ms {
            0 => call.request.timeout(),
            max_delay_ms => call.request.timeout().min(Duration::from_millis(max_delay_ms.into())),
        };
        match fastest {
            Some(fastest) if is_started && fastest + timeout + TOLERANCE < delay => {
                let node = call.node;
                let message = format!("n{node} starts a request {delay:?} after it was sent");
                let why = format!("the client waits for {timeout:?}, and the fastest request took {fastest:?}");
                fail_on_key(call.request.key(), format!("{message}: {why}"))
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
        let passes = |fixture: &Fixture, at: Instant| {
            let replied = Observation::Replied { call: &call, outcome: &outcome };
            let received = Observation::Received { call: &call, outcome: None };
            [replied, received].map(|observation| observe(&fixture.model, at, &observation).is_ok())
        };
        let (in_time, late) = (Instant(2_000) + MAX_LATENESS, Instant(2_500) + MAX_LATENESS);
        assert_eq!((passes(&fixture, in_time), passes(&fixture, late)), ([true; 2], [false; 2]));
        fixture.model.record_fault(Instant(1_500), 0);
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
        let here = (0, CoreId(0));
        assert!(invariant.arrives(first, here, &call(first), true).is_ok());
        let later = |ms| second + Duration::from_millis(ms);
        assert!(invariant.arrives(later(100), here, &call(second), false).is_ok());
        assert!(invariant.arrives(later(100), here, &call(second), true).is_err());
        assert!(invariant.arrives(later(40), here, &call(second), true).is_ok());
        for other in [(1, CoreId(0)), (0, CoreId(1))] {
            let is_ok = invariant.arrives(later(100), other, &call(second), true).is_ok();
            assert!(is_ok, "each connection has its own delays");
        }
    }
}
