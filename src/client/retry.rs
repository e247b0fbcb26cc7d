//! Retries a call until it succeeds, is not safe to retry, or its time is over.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::DEFAULT_HEDGE_DELAY;
use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{ClientRequest, ClientResponse, Get, Request, SendTime, ServerError};
use sloop_wire::types::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::client::Client;
use super::connection::QueuedRequest;
use super::error::{Error, Result, is_quorum_error};
use super::hedge::{HedgePlan, PROBE_TIMEOUT, UNRESPONSIVE_AFTER};
use super::routing::{PoolCommand, RoutingTable};

/// Pause before the first retry. Each further pause is twice as long, up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// A call without a quorum is retried on this many other nodes. If all of them fail, the cause is not a single
/// disconnected node.
const MAX_QUORUM_RETRIES: usize = 2;

/// What is known of a call that may be sent several times.
struct RetryState {
    timeout: Duration,
    deadline: Instant,
    /// Whether an earlier try may have been done.
    is_retry: bool,
    /// Whether the call says when it was sent.
    has_send_time: bool,
    /// Nodes that did not respond to the call, or could not do it.
    tried: Vec<NodeId>,
}

impl Client {
    pub(super) async fn execute(&self, call: ClientRequest) -> Result<ClientResponse> {
        let time = self.timeout_for(&call);
        let ends = Instant::now() + time;
        let mut tries =
            RetryState { timeout: time, deadline: ends, is_retry: false, has_send_time: true, tried: Vec::new() };
        let mut wait = MIN_RETRY_DELAY;
        // The error of an earlier try that may have written.
        let mut doubt = None;
        loop {
            let error = match self.attempt(&call, &mut tries).await {
                Ok(ClientResponse::Single(Err(failure))) => Error::Server(failure),
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
            // The clock of a machine stands still while the machine is suspended. Nodes then find all calls too late.
            tries.has_send_time &= !matches!(error, Error::Server(ServerError::TooLate { .. }));
            let is_unmet = matches!(&error, Error::Server(failure) if is_quorum_error(failure));
            let pause =
                retry_delay(&error, &call, wait).filter(|_| !is_unmet || tries.tried.len() <= MAX_QUORUM_RETRIES);
            let pause = if is_unmet && self.needs_failover(&tries.tried) { pause.map(|_| wait) } else { pause };
            let error = match doubt.take() {
                Some(earlier) if !error.may_have_written() => earlier,
                _ => error,
            };
            let Some(pause) = pause else {
                return Err(error);
            };
            let again = Instant::now() + self.with_jitter(pause);
            if ends <= again {
                return Err(error);
            }
            tries.is_retry |= error.may_have_written();
            doubt = Some(error).filter(|error| call.is_write() && error.may_have_written());
            sleep_until(again).await;
            wait = (wait * 2).min(MAX_RETRY_DELAY);
        }
    }

    /// Whether the client has connections only to nodes that were tried. Then the driver connects to another node, and
    /// the next try has to wait for this.
    fn needs_failover(&self, tried: &[NodeId]) -> bool {
        let has_other = self.shared.table.borrow().has_other_than(tried);
        if let Some(node) = tried.last().filter(|_| !has_other) {
            self.command(PoolCommand::FailOver(*node));
        }
        !has_other
    }

    /// Sends a command to the driver. If the queue is full, the next call sends the same command.
    fn command(&self, command: PoolCommand) {
        let _ = self.shared.commands.try_send(command);
    }

    /// Sends the call to the best node, and to a second one if the first one is late.
    async fn attempt(&self, call: &ClientRequest, tries: &mut RetryState) -> Result<ClientResponse> {
        let RetryState { timeout: time, deadline: ends, is_retry, has_send_time: is_dated, ref tried } = *tries;
        let late = Err(Error::Deadline { waited: time });
        let links = Arc::clone(&self.shared.table.borrow());
        let hedges = &self.shared.hedger;
        let HedgePlan { avoided, probe, hedge_after } = hedges.plan(call, links.replicas(call));
        if let Some(node) = probe {
            self.probe(&links, call, node, hedge_after.unwrap_or(DEFAULT_HEDGE_DELAY));
        }
        let begin = max_start_delay(call, hedge_after, links.replicas(call).nth(1).is_some());
        let again = |is_retry, begin: Option<Duration>| {
            let sent =
                is_dated.then(|| SendTime { sent_at_ms: hedges.clock_ms(), max_delay_ms: begin.map_or(0, millis) });
            prepare_attempt(call.clone(), ends - Instant::now(), is_retry, sent)
        };
        let (node, first) = self.send(&links, again(is_retry, begin), ends, &[&tried[..], &avoided].concat());
        let Some(node) = node else {
            return timeout_at(ends, first).await.unwrap_or(late);
        };
        let second = || {
            // A slow node is better than the one that is late already.
            let others = [&tried[..], &avoided, &[node]].concat();
            let others = if links.has_other_than(&others) { others } else { [&tried[..], &[node]].concat() };
            if !links.has_other_than(&others) {
                // This call has nowhere else to go, but the next ones will.
                self.command(PoolCommand::FailOver(node));
                return None;
            }
            let (node, answered) = self.send(&links, again(true, None), ends, &others);
            Some((node?, answered))
        };
        let raced = timeout_at(ends, hedges.race(call.is_write(), hedge_after, node, first, second)).await;
        let (answered, is_hedged) = raced.unwrap_or((late, true));
        let is_of_this_node = match &answered {
            Err(Error::Connection { .. }) | Ok(ClientResponse::Single(Err(ServerError::ShuttingDown))) => true,
            Ok(ClientResponse::Single(Err(failure))) => is_quorum_error(failure),
            _ => false,
        };
        tries.tried.extend(is_of_this_node.then_some(node));
        tries.is_retry |= is_hedged;
        answered
    }

    /// Reads the key of a call from a node that the client avoids, to learn whether the node is well again.
    fn probe(&self, links: &RoutingTable, call: &ClientRequest, node: NodeId, late: Duration) {
        let Some(key) = call.keys().next() else { return };
        let Some(link) = links.connection_to(node, key) else { return self.shared.hedger.forget(node) };
        let get = ClientRequest::Single(Request::Get(Get::new(key.clone())));
        let (answer, received) = oneshot::channel();
        let ends = Instant::now() + PROBE_TIMEOUT;
        let sent = SendTime { sent_at_ms: self.shared.hedger.clock_ms(), max_delay_ms: millis(UNRESPONSIVE_AFTER) };
        let job = QueuedRequest {
            request: prepare_attempt(get, PROBE_TIMEOUT, false, Some(sent)),
            deadline: ends,
            responder: answer,
        };
        if link.requests.try_send(job).is_err() {
            // The queue is full. The next probe comes soon.
            return;
        }
        let hedges = Arc::clone(&self.shared.hedger);
        let response = async { received.await.unwrap_or(Err(Error::disconnected(true))) };
        tokio::spawn(async move { timeout_at(ends, hedges.probe(node, late, response)).await });
    }

    /// Hands the call to a connection, and returns its node and its answer. If the caller gives up, a call
    /// that was not sent by then is never sent.
    fn send(
        &self,
        links: &RoutingTable,
        call: ClientRequest,
        ends: Instant,
        avoided: &[NodeId],
    ) -> (Option<NodeId>, impl Future<Output = Result<ClientResponse>> + use<>) {
        let (link, command) = links.route(&call, avoided);
        if let Some(command) = command {
            self.command(command);
        }
        let node = link.map(|(node, _)| node);
        let jobs = link.map(|(_, link)| link.requests.clone());
        let commands = self.shared.commands.clone();
        let answered = async move {
            let (answer, received) = oneshot::channel();
            let job = QueuedRequest { request: call, deadline: ends, responder: answer };
            let is_sent = match jobs {
                Some(jobs) => jobs.send(job).await.is_ok(),
                None => commands.send(PoolCommand::Send(job)).await.is_ok(),
            };
            received.await.unwrap_or_else(|_| Err(Error::disconnected(is_sent)))
        };
        (node, answered)
    }

    /// Time that the call has: its own deadline if it names one.
    fn timeout_for(&self, call: &ClientRequest) -> Duration {
        let own = call.requests().first().map_or(0, |request| request.options().timeout_ms);
        let time = if own == 0 { self.shared.config.deadline } else { Duration::from_millis(own.into()) };
        time.min(MAX_TIMEOUT)
    }

    /// A random pause between `pause` and twice as much, so that clients that failed together do not retry together.
    fn with_jitter(&self, pause: Duration) -> Duration {
        pause + pause.mul_f64(self.shared.ids.random_fraction())
    }
}

/// The time within which the first node has to begin a call; `None` for any time. Once a write has gone to a second
/// node, the first node must not begin it any more. A read goes to another owner when the first node is silent, and
/// would only cost that node and its peers something after a pause.
fn max_start_delay(call: &ClientRequest, hedge_after: Option<Duration>, has_other_owners: bool) -> Option<Duration> {
    match call {
        ClientRequest::Single(request) if request.is_write() => hedge_after,
        _ => hedge_after.filter(|_| has_other_owners).map(|late| late.max(UNRESPONSIVE_AFTER)),
    }
}

fn millis(time: Duration) -> u16 {
    u16::try_from(time.as_millis()).unwrap_or(u16::MAX)
}

/// Pause before the retry; `None` if a retry is not safe.
fn retry_delay(error: &Error, call: &ClientRequest, wait: Duration) -> Option<Duration> {
    match error {
        Error::Server(ServerError::Overloaded { retry_after_ms }) => {
            Some(wait.max(Duration::from_millis((*retry_after_ms).into())))
        }
        Error::Server(ServerError::ShuttingDown | ServerError::TooManyConnections { .. }) => Some(wait),
        Error::Server(ServerError::TooLate { .. } | ServerError::PreconditionUnchecked { .. }) => Some(Duration::ZERO),
        Error::Server(failure) if is_quorum_error(failure) => is_idempotent(call).then_some(Duration::ZERO),
        Error::Connection { sent, .. } => (!sent || is_idempotent(call)).then_some(wait),
        _ => None,
    }
}

/// Whether a second try cannot do harm.
fn is_idempotent(call: &ClientRequest) -> bool {
    call.requests().iter().all(|request| !request.is_write() || request.operation().is_some())
}

/// The call with the remaining time, less a tenth for the network, and marked if it is a retry.
fn prepare_attempt(mut call: ClientRequest, left: Duration, is_retry: bool, sent: Option<SendTime>) -> ClientRequest {
    let deadline_ms = u32::try_from(left.as_millis() * 9 / 10).expect("no longer than MAX_TIMEOUT");
    let set = |request: &mut Request| {
        let is_write = request.is_write();
        if let Some(terms) = request.options_mut() {
            terms.timeout_ms = deadline_ms.max(1);
            terms.retry |= is_retry && is_write;
            terms.send_time = sent;
        }
    };
    match &mut call {
        ClientRequest::Single(request) => set(request),
        ClientRequest::Batch(requests) => requests.iter_mut().for_each(set),
        ClientRequest::Ping | ClientRequest::Info | ClientRequest::Ring { .. } => {}
    }
    call
}
