//! Client-side hedged requests (Dean and Barroso, "The Tail at Scale"), which Cassandra calls speculative retry: if a
//! node is slow to respond, the request is also sent to a second node. A coordinator can hedge around a slow replica,
//! but only the client can hedge around a slow coordinator.
//!
//! A read can be hedged to any replica of its key. So can a write with an operation ID, because the second node finds
//! the first node's write and deduplicates it. Hedging around a slow node is limited by a budget, but hedging around an
//! unresponsive one is not.
//!
//! A request's *network time* is what its round trips to other sites take. All delays here are added to it.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sloop_hedging::budget::HedgeBudget;
use sloop_hedging::peers::PeerTracker;
use sloop_wire::message::{ClientRequest, ClientResponse, Reply, Request};
use sloop_wire::timeouts::{
    BYPASS_DELAY, CLIENT_PROBE_TIMEOUT, DEFAULT_HEDGE_DELAY, MAX_HEDGE_DELAY, PING_INTERVAL, PING_TIMEOUT,
    STRAGGLER_TIMEOUT, WRITE_HEDGE_DELAY,
};
use sloop_wire::types::{CoreId, Instant as Micros, NodeId};
use smallvec::SmallVec;
use tokio::time::{Instant, timeout};

use super::clock::{LARGE_FRAME_BYTES, timeout_excluding};
use super::error::{Error, Result, is_quorum_error};

/// Minimum hedge delay for a write of a large value. It leaves time for the node's first progress report, even if other
/// transfers have filled the queues of a slow link.
const LARGE_WRITE_HEDGE_AFTER: Duration = STRAGGLER_TIMEOUT;

/// Tracks the latency of each node and the client's hedge budget.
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
    /// Each node's mean latency for writes, without the known network time. `nodes` tracks only reads, which say
    /// nothing about fsyncs, or about round trips to a region that only writes have to reach.
    write_latencies: BTreeMap<NodeId, Duration>,
    /// Time of the last successful response.
    succeeded_at: Micros,
    /// No probe is sent before this time.
    probe_at: Micros,
}

/// The nodes that a request should avoid, and when to hedge it.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HedgePlan {
    /// Slow or unresponsive replicas, which should not be tried first. Empty if all replicas are slow.
    pub avoided: SmallVec<NodeId, 3>,
    /// An avoided replica that is due for a probe.
    pub probe: Option<NodeId>,
    /// The hedge delay, or `None` if the request must not be hedged.
    pub hedge_after: Option<Duration>,
}

impl Hedger {
    /// Creates a hedger whose budget for hedging around slow nodes is `percent` of all requests, or one request per
    /// second if that is more. 0 disables hedging.
    pub(super) fn new(percent: u8) -> Hedger {
        Hedger { is_enabled: percent > 0, started: Instant::now(), state: Mutex::new(HedgeState::new(percent)) }
    }

    /// Decides which of the key's `replicas` a request should avoid, and when to hedge it.
    pub(super) fn plan(
        &self,
        request: &ClientRequest,
        replicas: impl Iterator<Item = NodeId>,
        network_time: Duration,
        time_left: Duration,
    ) -> HedgePlan {
        if !self.is_enabled {
            return HedgePlan::default();
        }
        let now = self.now();
        self.state().plan(request, replicas.collect(), network_time, time_left, now)
    }

    /// Waits for `first`, the response from `node`, and hedges the request if it takes longer than `hedge_after`.
    /// Returns the first successful response and whether the request was hedged.
    ///
    /// `second` picks the node for the hedged request. The future that it returns must not send anything until it is
    /// polled. The time that `transfer_time` returns counts neither towards the hedge delay nor as latency.
    pub(super) async fn race<F: Future<Output = Result<ClientResponse>>>(
        &self,
        is_write: bool,
        hedge_after: Option<Duration>,
        network_time: Duration,
        transfer_time: impl Fn() -> Duration,
        (node, first): (NodeId, impl Future<Output = Result<ClientResponse>>),
        second: impl Fn() -> Option<(NodeId, F)>,
    ) -> (Result<ClientResponse>, bool) {
        let due_at = Instant::now() + network_time;
        let on_response = |node, result, due_at: Instant| self.on_response(node, result, due_at + transfer_time());
        let mut first = pin!(first);
        let mut hedge_at = Instant::now();
        self.state().nodes.on_request(peer(node), self.now() + network_time);
        let second = match hedge_after {
            None => None,
            Some(mut delay) => loop {
                hedge_at += delay;
                if let Some(result) = timeout_excluding(hedge_at, &transfer_time, &mut first).await {
                    return (on_response(node, result, due_at), false);
                }
                self.state().nodes.on_late(peer(node));
                match second() {
                    Some((other, _)) if !self.may_hedge(node, other) => delay = DEFAULT_HEDGE_DELAY,
                    second => break second,
                }
            },
        };
        let Some((other, second)) = second else {
            return (on_response(node, first.await, due_at), false);
        };
        let hedge_due_at = Instant::now() + network_time;
        let mut second = pin!(second);
        let result = tokio::select! {
            biased;
            result = &mut first => match on_response(node, result, due_at) {
                result if is_final(&result) => result,
                result => combine_responses(is_write, result, on_response(other, second.await, hedge_due_at)),
            },
            result = &mut second => match on_response(other, result, hedge_due_at) {
                result if is_final(&result) => result,
                result => combine_responses(is_write, result, on_response(node, first.await, due_at)),
            },
        };
        (mark_hedged(result), true)
    }

    /// Waits for the response to a probe and records the node's latency.
    pub(super) async fn probe(
        &self,
        node: NodeId,
        slow_after: Duration,
        network_time: Duration,
        response: impl Future<Output = Result<ClientResponse>>,
    ) {
        let due_at = Instant::now() + network_time;
        let mut response = pin!(response);
        let result = match timeout(slow_after, &mut response).await {
            Ok(result) => result,
            Err(_) => {
                self.state().nodes.on_late(peer(node));
                response.await
            }
        };
        drop(self.on_response(node, result, due_at));
        self.state().probe_at = self.now() + PING_INTERVAL;
    }

    /// Forgets the latency of a disconnected node, so that the next request reconnects to it.
    pub(super) fn forget(&self, node: NodeId) {
        let mut state = self.state();
        state.nodes.remove(node);
        state.write_latencies.remove(&node);
    }

    /// Returns the client's monotonic clock for [`SendTime`](sloop_wire::message::SendTime), in milliseconds.
    pub(super) fn clock_ms(&self) -> u32 {
        (self.now().0 / 1_000) as u32
    }

    /// Returns whether a request that is waiting for `slow` may be hedged to `other`, and charges the budget if so.
    fn may_hedge(&self, slow: NodeId, other: NodeId) -> bool {
        let now = self.now();
        let mut state = self.state();
        let is_unresponsive = state.nodes.unresponsive_for(peer(slow), now) >= PING_TIMEOUT;
        is_unresponsive || (!state.nodes.is_saturated(peer(other), now) && state.budget.try_acquire())
    }

    /// Records a node's response in the latency statistics and the hedge budget, and returns it. `due_at` is the time
    /// of sending plus the network time.
    fn on_response(&self, node: NodeId, mut result: Result<ClientResponse>, due_at: Instant) -> Result<ClientResponse> {
        let now = self.now();
        let mut state = self.state();
        let Ok(response) = &mut result else {
            state.nodes.on_connected(node);
            return result;
        };
        let is_read = matches!(response, ClientResponse::Single(Ok(Reply::Read(_))));
        state.nodes.on_response(peer(node), is_read.then(|| due_at.elapsed()));
        if matches!(response, ClientResponse::Single(Ok(Reply::Write(_)))) {
            state.record_write(node, due_at.elapsed());
        }
        if !matches!(response, ClientResponse::Single(Err(_))) {
            let pause = now.since(std::mem::replace(&mut state.succeeded_at, now));
            state.budget.on_success_after(pause);
        }
        if let ClientResponse::Single(Ok(reply)) = response
            && reply.quorum_mut().is_some_and(|report| report.saturated)
        {
            state.nodes.on_saturated(peer(node), now);
        }
        result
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
            write_latencies: BTreeMap::new(),
            succeeded_at: Micros(0),
            probe_at: Micros(0),
        }
    }

    /// Updates a node's mean write latency, with the weights of TCP's smoothed round-trip time (RFC 6298).
    fn record_write(&mut self, node: NodeId, latency: Duration) {
        let latency = latency.min(MAX_HEDGE_DELAY);
        let mean = self.write_latencies.entry(node).or_insert(latency);
        *mean = (7 * *mean + latency) / 8;
    }

    fn plan(
        &mut self,
        request: &ClientRequest,
        replicas: SmallVec<NodeId, 3>,
        network_time: Duration,
        time_left: Duration,
        now: Micros,
    ) -> HedgePlan {
        let delay = self.nodes.hedge_delay();
        let hedge_after = match request {
            // Leave half of the timeout for the second node.
            ClientRequest::Single(Request::Get(get)) if get.options.timeout_ms > 0 => {
                let timeout = Duration::from_millis(get.options.timeout_ms.into());
                Some((timeout / 2).min(network_time + 2 * delay))
            }
            ClientRequest::Single(Request::Get(_)) => Some(network_time + 2 * delay),
            // These take longer than a get, so only an unresponsive node is bypassed.
            ClientRequest::Single(Request::Changes(_)) => Some(network_time + BYPASS_DELAY),
            ClientRequest::Batch(_) if !request.is_write() => Some(network_time + BYPASS_DELAY),
            // A patch runs at most once.
            ClientRequest::Single(Request::Patch(_)) => None,
            ClientRequest::Single(request) if request.operation().is_some() => {
                let is_large = request.value_bytes() > LARGE_FRAME_BYTES;
                let min_wait = if is_large { LARGE_WRITE_HEDGE_AFTER } else { WRITE_HEDGE_DELAY };
                let max_wait = (time_left / 2).saturating_sub(network_time);
                // The fastest replica sets the standard, so that a slow one stands out. Without routing, any node may.
                let known =
                    self.write_latencies.iter().filter(|(node, _)| replicas.is_empty() || replicas.contains(node));
                let usual = known.map(|(_, mean)| *mean).min().unwrap_or_default();
                Some(network_time + (4 * usual).min(max_wait).max(4 * delay).max(min_wait))
            }
            _ => None,
        };
        let mut avoided = replicas.clone();
        let is_unresponsive = |replica| self.nodes.unresponsive_for(replica, now) >= PING_TIMEOUT;
        avoided.retain(|replica| self.nodes.is_slow(peer(*replica)) || is_unresponsive(peer(*replica)));
        let probe = if now >= self.probe_at { avoided.first().copied() } else { None };
        if probe.is_some() {
            self.probe_at = now + CLIENT_PROBE_TIMEOUT;
        }
        if avoided.len() == replicas.len() {
            avoided.clear();
        }
        HedgePlan { avoided, probe, hedge_after }
    }
}

/// Returns the key under which a node's latency is tracked. The core is ignored, because a pause affects all cores.
fn peer(node: NodeId) -> (NodeId, CoreId) {
    (node, CoreId(0))
}

/// Marks a response as hedged.
fn mark_hedged(mut result: Result<ClientResponse>) -> Result<ClientResponse> {
    if let Ok(ClientResponse::Single(Ok(reply))) = &mut result
        && let Some(report) = reply.quorum_mut()
    {
        report.hedged = true;
    }
    result
}

/// Returns whether a result is definitive, so that waiting for the other node is pointless.
fn is_final(result: &Result<ClientResponse>) -> bool {
    match result {
        Err(Error::Connection { .. }) => false,
        Ok(ClientResponse::Single(Err(error))) => !is_quorum_error(error) && !error.is_node_local(),
        _ => true,
    }
}

/// Picks the result of a hedged request after the first response to arrive was an error. If either node may have
/// applied the write, the result must not claim that nothing was written.
fn combine_responses(
    is_write: bool,
    earlier: Result<ClientResponse>,
    later: Result<ClientResponse>,
) -> Result<ClientResponse> {
    let may_have_written = |result: &Result<ClientResponse>| match result {
        Err(error) => Some(error.may_have_written()),
        Ok(ClientResponse::Single(Err(error))) => Some(error.may_have_written()),
        Ok(_) => None,
    };
    let is_earlier_ambiguous = may_have_written(&earlier) == Some(true) && may_have_written(&later) == Some(false);
    if is_write && is_earlier_ambiguous { earlier } else { later }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use sloop_wire::message::{Delete, Get, ReadResult, ServerError, WriteMode, WriteResult};
    use sloop_wire::types::{Key, OperationId};
    use tokio::sync::Notify;

    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    #[tokio::test(start_paused = true)]
    async fn requests_are_not_hedged_to_saturated_nodes() {
        let hedger = Hedger::new(100);
        for _ in 0..9 {
            hedger.state().budget.on_success();
        }
        assert!(hedger.may_hedge(A, B));
        hedger.state().nodes.on_saturated(peer(B), hedger.now());
        assert_eq!((hedger.may_hedge(A, B), hedger.may_hedge(B, A)), (false, true));
    }

    #[tokio::test]
    async fn hedged_write_reports_ambiguous_outcome() {
        let overloaded = || async { Ok(ClientResponse::Single(Err(ServerError::overloaded(None)))) };
        let lost = || async { Err(Error::disconnected(true)) };
        for is_first_lost in [true, false] {
            let hedger = Hedger::new(100);
            for _ in 0..9 {
                hedger.state().budget.on_success();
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
            let (result, is_hedged) =
                hedger.race(true, Some(Duration::ZERO), Duration::ZERO, Duration::default, (A, first), second).await;
            assert!(is_hedged && result.unwrap_err().may_have_written());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn distant_node_is_neither_hedged_nor_avoided() {
        let hedger = Hedger::new(100);
        let get = ClientRequest::Single(Request::Get(Get::new(Key::new("a").unwrap())));
        let network_time = 2 * PING_TIMEOUT;
        let plan = || hedger.plan(&get, [A, B].into_iter(), network_time, Duration::MAX);
        for _ in 0..10 {
            let first = async {
                tokio::time::sleep(network_time).await;
                assert!(plan().avoided.is_empty());
                Ok(ClientResponse::Pong)
            };
            let second = || Some((B, std::future::pending()));
            let (_, is_hedged) =
                hedger.race(false, plan().hedge_after, network_time, Duration::default, (A, first), second).await;
            assert!(!is_hedged);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_hedged_only_if_it_is_slower_than_usual() {
        let hedger = Hedger::new(2);
        let delete = ClientRequest::Single(Request::Delete(Delete {
            key: Key::new("a").unwrap(),
            mode: WriteMode::Blind,
            operation: Some(OperationId::new(vec![1]).unwrap()),
            options: Default::default(),
        }));
        let is_hedged = async |millis, deadline_ms| {
            hedger.state().budget.on_success_after(Duration::from_secs(1));
            let first = async {
                tokio::time::sleep(Duration::from_millis(millis)).await;
                Ok(ClientResponse::Single(Ok(Reply::Write(WriteResult::default()))))
            };
            let hedge_after = hedger
                .plan(&delete, [A, B].into_iter(), Duration::ZERO, Duration::from_millis(deadline_ms))
                .hedge_after;
            let second = || Some((B, std::future::pending()));
            hedger.race(true, hedge_after, Duration::ZERO, Duration::default, (A, first), second).await.1
        };
        assert!(is_hedged(170, 5_000).await, "nothing is known yet");
        assert!(!is_hedged(170, 5_000).await);
        assert!(is_hedged(1_000, 5_000).await);
        assert!(is_hedged(300, 500).await, "half of the time is left for the second node");

        let respond_at_once =
            |node, reply| drop(hedger.on_response(node, Ok(ClientResponse::Single(Ok(reply))), Instant::now()));
        let (context, quorum) = Default::default();
        respond_at_once(
            B,
            Reply::Read(ReadResult {
                siblings: vec![],
                context,
                quorum,
                count_steps: Vec::new(),
                fields_expire_at: None,
                replica_names: vec![],
            }),
        );
        assert!(!is_hedged(170, 5_000).await, "reads say nothing about writes");
        respond_at_once(NodeId(3), Reply::Write(WriteResult::default()));
        assert!(!is_hedged(170, 5_000).await, "the faster node is not a replica");
        respond_at_once(B, Reply::Write(WriteResult::default()));
        assert!(is_hedged(170, 5_000).await, "another replica is much faster");
        hedger.forget(B);
        assert!(!is_hedged(170, 5_000).await, "that replica is gone");
    }

    #[test]
    fn read_is_hedged_by_half_its_deadline() {
        let mut state = HedgeState::new(2);
        let hedge_after = |state: &mut HedgeState, timeout_ms| {
            let mut get = Get::new(Key::new("a").unwrap());
            get.options.timeout_ms = timeout_ms;
            state
                .plan(
                    &ClientRequest::Single(Request::Get(get)),
                    [A, B].into_iter().collect(),
                    Duration::ZERO,
                    Duration::MAX,
                    Micros(7),
                )
                .hedge_after
                .unwrap()
        };
        assert_eq!(hedge_after(&mut state, 20), Duration::from_millis(10));
        assert_eq!([0, 1_000].map(|timeout_ms| hedge_after(&mut state, timeout_ms)), [2 * DEFAULT_HEDGE_DELAY; 2]);
    }

    #[test]
    fn unresponsive_node_is_probed_until_it_recovers() {
        let mut state = HedgeState::new(2);
        let get = ClientRequest::Single(Request::Get(Get::new(Key::new("a").unwrap())));
        let plan = |state: &mut HedgeState, now| {
            state.plan(&get, [A, B].into_iter().collect(), Duration::ZERO, Duration::MAX, now)
        };
        let sent_at = Micros(7);
        state.nodes.on_request(peer(A), sent_at);
        assert_eq!((plan(&mut state, sent_at).avoided.len(), plan(&mut state, sent_at).probe), (0, None));

        let later = sent_at + PING_TIMEOUT;
        let avoided = plan(&mut state, later);
        assert_eq!((&avoided.avoided[..], avoided.probe), (&[A][..], Some(A)));
        assert_eq!(plan(&mut state, later + PING_INTERVAL).probe, None, "one probe at a time");
        assert_eq!(plan(&mut state, later + CLIENT_PROBE_TIMEOUT).probe, Some(A));

        state.nodes.on_response(peer(A), None);
        assert!(plan(&mut state, later + PING_INTERVAL).avoided.is_empty());
    }
}
