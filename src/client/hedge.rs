//! Calls that a second node gets when the first one is late. No node can hide that it is slow itself: only its clients
//! can.
//!
//! A read may go to any owner of its key. A write may too, if it has an operation id: the second node finds the write
//! of the first one, and does not repeat it. Calls in place of those to a silent node are free; calls in place of those
//! to a slow node come out of a budget.

use std::future::Future;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sloop_hedging::DEFAULT_HEDGE_DELAY;
use sloop_hedging::budget::HedgeBudget;
use sloop_hedging::peers::PeerTracker;
use sloop_wire::message::{ClientRequest, ClientResponse, Reply, Request, ServerError};
use sloop_wire::types::{CoreId, Instant as Micros, NodeId};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout};

use super::error::{Error, Result, is_quorum_error};

/// A write is not sent to a second node before this: that node first has to ask the owners for the write of the first
/// one.
const WRITE_HEDGE_AFTER: Duration = Duration::from_millis(50);

/// A node that has not responded to any call for this long is silent. A client with one call at a time cannot tell a
/// silent node from a busy one any earlier, and more calls would make a busy cluster busier.
pub(super) const UNRESPONSIVE_AFTER: Duration = Duration::from_millis(200);

/// The client probes nodes that it avoids, to learn when they are well again. This is the time between the response to
/// one probe and the next.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The deadline of a probe. If the node does not respond, the client sends the next probe after this time. Otherwise a
/// node would find many probes after a pause.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// How fast nodes respond to this client, and how many more calls it may hedge.
#[derive(Debug)]
pub(super) struct Hedger {
    is_enabled: bool,
    started: Instant,
    state: Mutex<HedgeState>,
}

#[derive(Debug)]
struct HedgeState {
    nodes: PeerTracker,
    budget: HedgeBudget,
    /// When the last hedge was taken.
    hedged_at: Micros,
    /// No probe is sent before this time.
    probe_at: Micros,
}

/// Where a call should go, and when it should go to a second node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HedgePlan {
    /// The owners that should not get the call first, because they are slow or silent. None if all of them are: then
    /// the whole cluster is slow.
    pub avoided: SmallVec<[NodeId; 3]>,
    /// One of them that should get a read nobody waits for.
    pub probe: Option<NodeId>,
    /// After which time the call goes to a second node. `None` if no other node may get it.
    pub hedge_after: Option<Duration>,
}

impl Hedger {
    /// Hedges at most `percent` of the calls, or one each second, because their node is slow; none at all if that is 0.
    pub(super) fn new(percent: u8) -> Hedger {
        let known = HedgeState::new(percent);
        Hedger { is_enabled: percent > 0, started: Instant::now(), state: Mutex::new(known) }
    }

    /// What to do with a call to these owners.
    pub(super) fn plan(&self, call: &ClientRequest, owners: impl Iterator<Item = NodeId>) -> HedgePlan {
        if !self.is_enabled {
            return HedgePlan::default();
        }
        let now = self.now();
        self.state().plan(call, owners.collect(), now)
    }

    /// Waits for the response of a node. If there is none after `hedge_after`, the call goes to a second node, and the
    /// first success of both counts. Also returns whether a second node got the call. `second` names that node. Its
    /// future must not send before it is polled.
    pub(super) async fn race<F: Future<Output = Result<ClientResponse>>>(
        &self,
        is_write: bool,
        hedge_after: Option<Duration>,
        node: NodeId,
        first: impl Future<Output = Result<ClientResponse>>,
        second: impl Fn() -> Option<(NodeId, F)>,
    ) -> (Result<ClientResponse>, bool) {
        let sent = Instant::now();
        let mut first = pin!(first);
        self.state().nodes.on_request(peer(node), self.now());
        let second = match hedge_after {
            None => None,
            Some(mut delay) => loop {
                if let Ok(answer) = timeout(delay, &mut first).await {
                    return (self.on_response(node, answer, sent), false);
                }
                self.state().nodes.on_late(peer(node));
                match second() {
                    Some((other, _)) if !self.may_hedge(node, other) => delay = DEFAULT_HEDGE_DELAY,
                    second => break second,
                }
            },
        };
        let Some((other, second)) = second else {
            return (self.on_response(node, first.await, sent), false);
        };
        let hedged_at = Instant::now();
        let mut second = pin!(second);
        let answer = tokio::select! {
            biased;
            answer = &mut first => match self.on_response(node, answer, sent) {
                answer if is_final(&answer) => answer,
                answer => combine_responses(is_write, answer, self.on_response(other, second.await, hedged_at)),
            },
            answer = &mut second => match self.on_response(other, answer, hedged_at) {
                answer if is_final(&answer) => answer,
                answer => combine_responses(is_write, answer, self.on_response(node, first.await, sent)),
            },
        };
        (mark_hedged(answer), true)
    }

    /// Sends a read to a node that the client avoids, and notes how the node responds. Nobody waits for the response.
    pub(super) async fn probe(
        &self,
        node: NodeId,
        late: Duration,
        response: impl Future<Output = Result<ClientResponse>>,
    ) {
        let sent = Instant::now();
        let mut response = pin!(response);
        let answer = match timeout(late, &mut response).await {
            Ok(answer) => answer,
            Err(_) => {
                self.state().nodes.on_late(peer(node));
                response.await
            }
        };
        drop(self.on_response(node, answer, sent));
        self.state().probe_at = self.now() + PROBE_INTERVAL;
    }

    /// Forgets a node to which there is no connection, so that the next call opens one.
    pub(super) fn forget(&self, node: NodeId) {
        self.state().nodes.remove(node);
    }

    /// The client's clock for [`Sent`](sloop_wire::message::Sent), in milliseconds.
    pub(super) fn clock_ms(&self) -> u32 {
        (self.now().0 / 1_000) as u32
    }

    /// Whether `other` may get the call that `late` has not answered.
    fn may_hedge(&self, late: NodeId, other: NodeId) -> bool {
        let now = self.now();
        let mut known = self.state();
        let is_silent = known.nodes.unresponsive_for(peer(late), now) >= UNRESPONSIVE_AFTER;
        is_silent || (!known.nodes.is_saturated(peer(other), now) && known.take_hedge(now))
    }

    /// Notes the response of a node.
    fn on_response(&self, node: NodeId, mut answer: Result<ClientResponse>, sent: Instant) -> Result<ClientResponse> {
        let now = self.now();
        let mut known = self.state();
        let Ok(response) = &mut answer else {
            known.nodes.on_connected(node);
            return answer;
        };
        let is_read = matches!(response, ClientResponse::Single(Ok(Reply::Read(_))));
        known.nodes.on_response(peer(node), is_read.then(|| sent.elapsed()));
        if !matches!(response, ClientResponse::Single(Err(_))) {
            known.budget.on_success();
        }
        if let ClientResponse::Single(Ok(reply)) = response
            && reply.quorum_mut().is_some_and(|level| level.saturated)
        {
            known.nodes.on_saturated(peer(node), now);
        }
        answer
    }

    fn now(&self) -> Micros {
        Micros(0) + self.started.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, HedgeState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HedgeState {
    fn new(percent: u8) -> HedgeState {
        HedgeState {
            nodes: PeerTracker::default(),
            budget: HedgeBudget::new(percent),
            hedged_at: Micros(0),
            probe_at: Micros(0),
        }
    }

    /// A client with few calls earns hardly any hedges, and would lose its first call to each node that stops. So each
    /// client may hedge one call a second (after the retry budget of Twitter's Finagle).
    fn take_hedge(&mut self, now: Micros) -> bool {
        let is_allowed = self.budget.try_acquire() || Duration::from_secs(1) <= now.since(self.hedged_at);
        if is_allowed {
            self.hedged_at = now;
        }
        is_allowed
    }

    fn plan(&mut self, call: &ClientRequest, owners: SmallVec<[NodeId; 3]>, now: Micros) -> HedgePlan {
        let late = self.nodes.hedge_delay(owners.iter().map(|owner| peer(*owner)));
        let hedge_after = match call {
            // The second node needs time, too.
            ClientRequest::Single(Request::Get(get)) => {
                let deadline = Some(get.options.timeout_ms).filter(|deadline_ms| *deadline_ms > 0);
                let half = deadline.map_or(Duration::MAX, |deadline_ms| Duration::from_millis(deadline_ms.into()) / 2);
                Some(half.min(2 * late))
            }
            ClientRequest::Single(request) if request.operation().is_some() => Some(WRITE_HEDGE_AFTER.max(4 * late)),
            _ => None,
        };
        let mut avoided = owners.clone();
        let is_silent = |owner| self.nodes.unresponsive_for(owner, now) >= UNRESPONSIVE_AFTER;
        avoided.retain(|owner| self.nodes.is_slow(peer(*owner)) || is_silent(peer(*owner)));
        let probe = avoided.first().copied().filter(|_| self.probe_at <= now);
        if probe.is_some() {
            self.probe_at = now + PROBE_TIMEOUT;
        }
        if avoided.len() == owners.len() {
            avoided.clear();
        }
        HedgePlan { avoided, probe, hedge_after }
    }
}

/// A client knows nodes, not their cores: all connections to a node suffer from the same pauses.
fn peer(node: NodeId) -> (NodeId, CoreId) {
    (node, CoreId(0))
}

/// The answer to a call that two nodes got. If one of them refuses a conditional write, the other may have done it.
fn mark_hedged(mut answer: Result<ClientResponse>) -> Result<ClientResponse> {
    match &mut answer {
        Ok(ClientResponse::Single(Err(ServerError::PreconditionFailed { is_retry, .. }))) => *is_retry = true,
        Ok(ClientResponse::Single(Ok(reply))) => {
            if let Some(level) = reply.quorum_mut() {
                level.hedged = true;
            }
        }
        _ => {}
    }
    answer
}

/// Whether no other node would answer better.
fn is_final(answer: &Result<ClientResponse>) -> bool {
    match answer {
        Err(Error::Connection { .. }) => false,
        Ok(ClientResponse::Single(Err(failure))) => !is_quorum_error(failure) && !failure.is_node_local(),
        _ => true,
    }
}

/// The answer to a call that was sent to two nodes, after the first node has answered with a failure. If either node
/// may have done the write, the answer must not say that nothing was written.
fn combine_responses(
    is_write: bool,
    earlier: Result<ClientResponse>,
    later: Result<ClientResponse>,
) -> Result<ClientResponse> {
    let later = mark_hedged(later);
    let doubt = |answer: &Result<ClientResponse>| match answer {
        Err(error) => Some(error.may_have_written()),
        Ok(ClientResponse::Single(Err(failure))) => Some(failure.may_have_written()),
        Ok(_) => None,
    };
    if is_write && doubt(&earlier) == Some(true) && doubt(&later) == Some(false) { earlier } else { later }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use sloop_wire::message::Get;
    use sloop_wire::types::Key;
    use tokio::sync::Notify;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[tokio::test(start_paused = true)]
    async fn a_saturated_node_gets_no_call_in_place_of_a_slow_one() {
        let hedges = Hedger::new(100);
        for _ in 0..9 {
            hedges.state().budget.on_success();
        }
        assert!(hedges.may_hedge(A, B));
        hedges.state().nodes.on_saturated(peer(B), hedges.now());
        assert_eq!((hedges.may_hedge(A, B), hedges.may_hedge(B, A)), (false, true));
    }

    #[tokio::test]
    async fn a_hedged_write_that_one_node_may_have_done_does_not_fail_as_if_nothing_was_written() {
        let overloaded = || async { Ok(ClientResponse::Single(Err(ServerError::overloaded()))) };
        let lost = || async { Err(Error::disconnected(true)) };
        for is_first_lost in [true, false] {
            let hedges = Hedger::new(100);
            for _ in 0..9 {
                hedges.state().budget.on_success();
            }
            let hedged = Notify::new();
            let first = async {
                hedged.notified().await;
                if is_first_lost { lost().await } else { overloaded().await }
            };
            let second = async {
                hedged.notify_one();
                if is_first_lost { overloaded().await } else { lost().await }
            };
            let second = Cell::new(Some((B, second)));
            let second = || second.take();
            let (answer, is_hedged) = hedges.race(true, Some(Duration::ZERO), A, first, second).await;
            assert!(is_hedged && answer.unwrap_err().may_have_written());
        }
    }

    #[test]
    fn a_client_with_few_calls_may_hedge_one_each_second() {
        let mut known = HedgeState::new(2);
        assert!(!known.take_hedge(Micros(999_999)));
        let later = Micros(2_500_000);
        assert_eq!([(); 2].map(|()| known.take_hedge(later)), [true, false]);
        assert!(!known.take_hedge(Micros(3_000_000)) && known.take_hedge(Micros(3_500_000)));
    }

    #[test]
    fn a_read_goes_to_a_second_node_after_half_of_its_deadline_at_the_latest() {
        let mut known = HedgeState::new(2);
        let hedge_after = |known: &mut HedgeState, deadline_ms| {
            let mut get = Get::new(Key::new("a").unwrap());
            get.options.timeout_ms = deadline_ms;
            known
                .plan(&ClientRequest::Single(Request::Get(get)), [A, B].into_iter().collect(), Micros(7))
                .hedge_after
                .unwrap()
        };
        assert_eq!(hedge_after(&mut known, 20), Duration::from_millis(10));
        assert_eq!([0, 1_000].map(|deadline_ms| hedge_after(&mut known, deadline_ms)), [2 * DEFAULT_HEDGE_DELAY; 2]);
    }

    #[test]
    fn a_silent_node_is_probed_by_time_and_used_again_once_it_responds() {
        let mut known = HedgeState::new(2);
        let get = ClientRequest::Single(Request::Get(Get::new(Key::new("a").unwrap())));
        let plan = |known: &mut HedgeState, now| known.plan(&get, [A, B].into_iter().collect(), now);
        let sent = Micros(7);
        known.nodes.on_request(peer(A), sent);
        assert_eq!((plan(&mut known, sent).avoided.len(), plan(&mut known, sent).probe), (0, None));

        let silent = sent + UNRESPONSIVE_AFTER;
        let avoided = plan(&mut known, silent);
        assert_eq!((&avoided.avoided[..], avoided.probe), (&[A][..], Some(A)));
        assert_eq!(plan(&mut known, silent + PROBE_INTERVAL).probe, None, "one probe at a time");
        assert_eq!(plan(&mut known, silent + PROBE_TIMEOUT).probe, Some(A));

        known.nodes.on_response(peer(A), None);
        assert!(plan(&mut known, silent + PROBE_INTERVAL).avoided.is_empty());
    }
}
