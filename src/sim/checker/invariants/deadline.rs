//! Deadlines: unless it is paused or killed, a node replies to every request by its deadline, within a small tolerance.
//! It does not start a request that has already expired.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::types::CoreId;

use super::{Call, Checked, Instant, Invariant, Model, NodeIndex, Observation, about};
use crate::run_config::{DRIFT_PPM_MAX, TICK};

/// Tolerance for a busy shard, which only reads the clock once per tick.
const LATE: Duration = Duration::from_millis(2 * TICK.as_millis() as u64);

/// The clock of a node may run slow by one part in this many.
const SLOWER: u32 = 1_000_000 / DRIFT_PPM_MAX as u32;

pub(super) fn observe(model: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
    let (call, how) = match seen {
        Observation::Answered { call, .. } => (call, "answers"),
        Observation::Received { call, outcome: None } => (call, "has not answered"),
        _ => return Ok(()),
    };
    let late = call.deadline.map_or(Duration::ZERO, |deadline| now.since(deadline));
    // A node that was paused may be late.
    let is_well = || model.nodes[call.node].is_well_since(call.begun, Duration::ZERO);
    if late <= LATE + now.since(call.begun) / SLOWER || !is_well() {
        return Ok(());
    }
    about(call.request.key(), format!("n{} {how} {late:?} behind the deadline", call.node))
}

/// Window in which a node compares a request's delay with those of earlier requests on its connection.
const COMPARED: Duration = Duration::from_secs(10);

/// Tolerance for clocks that have millisecond resolution.
const SLACK: Duration = Duration::from_millis(5);

/// A node does not start a request that arrives after its client has timed out.
#[derive(Default)]
pub(super) struct TooLate {
    /// Arrival time and network delay of recent requests, per connection.
    delays: BTreeMap<(usize, NodeIndex, CoreId), Vec<(Instant, Duration)>>,
}

impl Invariant for TooLate {
    fn observe(&mut self, _: &Model, now: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Arrived { caller, core, call, is_begun } => {
                return self.arrives(now, (caller.client, *core), call, *is_begun);
            }
            // Connections end with the process.
            Observation::Restarted { node, .. } => self.delays.retain(|(_, index, _), _| index != node),
            _ => {}
        }
        Ok(())
    }
}

impl TooLate {
    fn arrives(&mut self, now: Instant, (client, core): (usize, CoreId), call: &Call, is_begun: bool) -> Checked {
        let Some(sent) = call.request.options().send_time else { return Ok(()) };
        let delay = now.since(call.begun);
        let delays = self.delays.entry((client, call.node, core)).or_default();
        delays.retain(|(at, _)| now.since(*at) < COMPARED);
        // Both clocks may be wrong by up to 1 %, and the node allows for it.
        let drift = |at: Instant| now.since(at) * (4 * DRIFT_PPM_MAX as u32) / 1_000_000;
        let fastest = delays.iter().map(|(at, delay)| *delay + drift(*at)).min();
        delays.push((now, delay));
        let timeout = match sent.max_delay_ms {
            0 => call.request.timeout(),
            begin_ms => call.request.timeout().min(Duration::from_millis(begin_ms.into())),
        };
        match fastest {
            Some(fastest) if is_begun && fastest + timeout + SLACK < delay => {
                let node = call.node;
                let what = format!("n{node} begins a request {delay:?} after it was sent");
                let why = format!("the client waits for {timeout:?}, and the fastest request took {fastest:?}");
                about(call.request.key(), format!("{what}: {why}"))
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
    fn late_and_missing_replies_are_found_unless_the_node_was_paused() {
        let mut fixture = Fixture::new(1);
        let call = Call { begun: Instant(1_000), deadline: Some(Instant(2_000)), ..fixture.call(get()) };
        let outcome = Err(ServerError::QuorumNotMet { needed: 2, got: 1 });
        let is_fine = |fixture: &Fixture, at: Instant| {
            let answered = Observation::Answered { call: &call, outcome: &outcome };
            let received = Observation::Received { call: &call, outcome: None };
            [answered, received].map(|seen| observe(&fixture.model, at, &seen).is_ok())
        };
        let (in_time, late) = (Instant(2_000) + LATE, Instant(2_500) + LATE);
        assert_eq!((is_fine(&fixture, in_time), is_fine(&fixture, late)), ([true; 2], [false; 2]));
        fixture.model.disturb(Instant(1_500), 0);
        assert_eq!(is_fine(&fixture, late), [true; 2]);
    }

    #[test]
    fn a_request_that_arrives_too_late_must_be_refused() {
        let fixture = Fixture::new(1);
        let mut request = get();
        request.options_mut().unwrap().send_time = Some(SendTime { sent_at_ms: 1, max_delay_ms: 50 });
        let call = |begun| Call { begun, ..fixture.call(request.clone()) };
        let mut too_late = TooLate::default();
        let (first, second) = (Instant(1_000_000), Instant(2_000_000));
        let here = (0, CoreId(0));
        assert!(too_late.arrives(first, here, &call(first), true).is_ok());
        let later = |ms| second + Duration::from_millis(ms);
        assert!(too_late.arrives(later(100), here, &call(second), false).is_ok());
        assert!(too_late.arrives(later(100), here, &call(second), true).is_err());
        assert!(too_late.arrives(later(40), here, &call(second), true).is_ok());
        for other in [(1, CoreId(0)), (0, CoreId(1))] {
            let is_ok = too_late.arrives(later(100), other, &call(second), true).is_ok();
            assert!(is_ok, "each connection has its own delays");
        }
    }
}
