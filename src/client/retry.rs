//! The life of a request in the client: attempts, retries with exponential backoff, and the timeout. A request is
//! retried until it succeeds, its deadline passes or another attempt would be unsafe. [`WriteAttempts`] has the
//! rules for writes.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sloop_hedging::attempts::{WriteAttempts, is_ordinary_write};
use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{ClientRequest, ClientResponse, Get, Reply, Request, SendTime, ServerError};
use sloop_wire::timeouts::{CLIENT_PROBE_TIMEOUT, DEFAULT_HEDGE_DELAY, MAX_FAILOVER_DELAY, PING_TIMEOUT};
use sloop_wire::types::NodeId;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::{Instrument, debug, debug_span, trace};

use super::client::Client;
use super::clock::{TransferTimer, timeout_excluding};
use super::connection::{QueuedRequest, needs_proposer, requests_mut};
use super::error::{Error, Result, is_quorum_error};
use super::hedge::HedgePlan;
use super::routing::{ConnectionHandle, PoolCommand, RoutingTable};
use super::writers::{Writer, disambiguate};

/// Delay before the first retry. It doubles with each further retry, up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Growth of the backoff while nodes are overloaded. With the default timeout, a request gets about four attempts.
const OVERLOAD_BACKOFF_FACTOR: u32 = 4;

/// Maximum number of other nodes on which a request is retried after a quorum error. If they fail too, the cause is not
/// just one coordinator that is cut off from the cluster.
const MAX_QUORUM_RETRIES: usize = 2;

/// Limit on how far transfers can postpone a deadline. With [`MAX_TIMEOUT`], it keeps every attempt within the nodes'
/// deduplication window of 10 minutes.
const MAX_TRANSFER_TIME: Duration = Duration::from_secs(480);

/// The replication factor that is assumed until the ring is known.
const USUAL_REPLICAS: usize = 3;

/// What the next attempt of a request must know about the earlier ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts {
    first_sent_at: OnceLock<Instant>,
    write: WriteAttempts,
    /// Nodes that failed to respond or to execute the request.
    tried_nodes: Vec<NodeId>,
    /// The node for the next attempt, if routing does not choose it.
    next_node: Option<NodeId>,
    /// The node at which a search ends: the one that may have stored the patch, or else the first that has answered.
    last_resort: Option<NodeId>,
    last: LastAttempt,
    /// The error of the last attempt of a write that may have been applied.
    ambiguous_error: Option<Error>,
}

/// How the latest attempt of a request was made.
#[derive(Clone, Copy, Debug, Default)]
struct LastAttempt {
    node: Option<NodeId>,
    /// Whether it was strict only in order to find a majority.
    seeks_majority: bool,
}

impl Attempts {
    /// Records that the latest attempt has failed.
    fn on_failure(&mut self, request: &ClientRequest, error: &Error) {
        if is_node_failure(error) || self.is_unfit_for_search(error) {
            self.tried_nodes.extend(self.last.node);
        }
        if self.is_searching()
            && let Error::Server(error) = error
            && is_quorum_error(error)
        {
            self.last_resort = self.last_resort.or(self.last.node);
            if self.is_lookup(request) {
                self.write.on_failed_lookup(error);
            }
        }
        if !request.is_write() || !error.may_have_written() || self.is_lookup(request) {
            return;
        }
        self.ambiguous_error = Some(error.clone());
        self.write.on_unknown_outcome();
        if self.is_lookup(request) {
            // The nodes that have refused the patch may still find it.
            self.tried_nodes = Vec::from_iter(self.last.node);
            self.last_resort = self.last.node;
        }
    }

    /// Returns whether the latest attempt was part of a search for a majority.
    fn is_searching(&self) -> bool {
        self.last.seeks_majority && !self.write.is_search_over()
    }

    /// Returns whether the search has led to a node that cannot write, which must not fail the request.
    fn is_unfit_for_search(&self, error: &Error) -> bool {
        let is_unfit = matches!(error, Error::Server(ServerError::DiskFull | ServerError::WalFailed { .. }));
        is_unfit && self.is_searching() && self.last_resort.is_some()
    }

    fn is_lookup(&self, request: &ClientRequest) -> bool {
        request.requests().first().is_some_and(|request| self.write.is_lookup(request))
    }

    /// Returns the error to report for a write. A rejection must not hide that an earlier attempt may have applied.
    pub(super) fn write_error(&self, error: Error) -> Error {
        match &self.ambiguous_error {
            Some(earlier) if !error.may_have_written() => earlier.clone(),
            _ => error,
        }
    }

    /// Returns the age of an attempt that is about to be sent, which is 0 for the first one.
    fn next_age_ms(&self) -> u32 {
        let now = Instant::now();
        u32::try_from((now - *self.first_sent_at.get_or_init(|| now)).as_millis()).unwrap_or(u32::MAX)
    }
}

/// The state of a request across its attempts.
struct RetryState<'a> {
    timeout: Duration,
    /// The end of the timeout. Each attempt postpones it by the time that its connection has spent on transfers.
    deadline: Instant,
    /// The time beyond which `deadline` is never postponed.
    limit: Instant,
    attempts: &'a mut Attempts,
    /// Whether attempts include their send time, which lets a node drop requests that were delayed for too long.
    has_send_time: bool,
}

impl Client {
    /// Sends a single request and waits for its reply.
    pub(super) async fn request(&self, mut request: Request) -> Result<Reply> {
        if let Some(key) = request.key().filter(|key| key.is_linearizable())
            && request.is_write()
        {
            if request.operation().is_none() {
                // Boxed, to keep the futures of all other requests small.
                return Box::pin(self.write_as(&self.shared.writers.take(key), request)).await;
            }
            if let Some(Some(id)) = request.operation_mut() {
                disambiguate(id);
            }
            // The application may have sent its own ID before.
            if let Some(options) = request.options_mut() {
                options.retry = true;
            }
        }
        into_reply(self.execute(ClientRequest::Single(self.with_operation_id(request))).await)
    }

    /// Assigns an operation ID to a write of an ordinary key, unless it already has one or IDs are disabled.
    pub(super) fn with_operation_id(&self, mut request: Request) -> Request {
        if self.shared.config.operation_ids
            && let Some(operation @ None) = request.operation_mut()
        {
            *operation = Some(self.shared.ids.next());
        }
        request
    }

    /// Sends a write of a linearizable key as the next operation of `writer`. If the node rejects the operation's
    /// number and nothing was written, this corrects the client's clock and starts again with a new number.
    pub(super) async fn write_as(&self, writer: &Writer, mut request: Request) -> Result<Reply> {
        let writers = &self.shared.writers;
        let deadline = Instant::now() + self.timeout_for(Some(&request));
        loop {
            if let Some(operation) = request.operation_mut() {
                *operation = Some(writer.next_id());
            }
            let sent_at = Instant::now();
            let result = into_reply(self.execute(ClientRequest::Single(request.clone())).await);
            match &result {
                Err(Error::Server(ServerError::OperationAhead { now, .. })) => writers.on_cluster_time(*now),
                Err(Error::Server(ServerError::OperationTooOld { forgotten, now, is_retry: false })) => {
                    writers.on_forgotten(*forgotten.max(now), sent_at.elapsed().min(MAX_FAILOVER_DELAY));
                }
                _ => {
                    if let Some(time) = result.as_ref().ok().and_then(cluster_time) {
                        writers.on_cluster_time(time);
                    }
                    return result;
                }
            }
            match (u32::try_from((deadline - Instant::now()).as_millis()), request.options_mut()) {
                (Ok(left_ms @ 1..), Some(options)) => options.timeout_ms = left_ms,
                _ => return result,
            }
        }
    }

    /// Sends a request, and retries it while that is safe and its deadline has not passed.
    pub(super) async fn execute(&self, request: ClientRequest) -> Result<ClientResponse> {
        self.execute_after(&request, &mut Attempts::default(), None).await
    }

    /// Like [`Client::execute`], but continues from `attempts`, and records the new attempts there. `failure` is
    /// the error of the last of them, if the request has failed as a part of a batch.
    pub(super) async fn execute_after(
        &self,
        request: &ClientRequest,
        attempts: &mut Attempts,
        failure: Option<ServerError>,
    ) -> Result<ClientResponse> {
        // Keys stay out of the span, because they may be secrets such as session IDs.
        let span = debug_span!("request", kind = kind(request));
        let mut response = pin!(self.execute_with_retries(request, attempts, failure)).instrument(span).await?;
        mark_incomplete(request, &attempts.write, &mut response);
        Ok(response)
    }

    async fn execute_with_retries(
        &self,
        request: &ClientRequest,
        attempts: &mut Attempts,
        mut failure: Option<ServerError>,
    ) -> Result<ClientResponse> {
        let timeout = self.timeout_for(request.requests().first());
        let deadline = Instant::now() + timeout;
        let needs_proposer = needs_proposer(request);
        let limit = deadline + MAX_TRANSFER_TIME;
        let mut state = RetryState { timeout, deadline, limit, attempts, has_send_time: true };
        let mut backoff = MIN_RETRY_DELAY;
        loop {
            let response = match failure.take() {
                Some(error) => Err(error.into()),
                None => self.attempt(request, &mut state).await,
            };
            let error = match response {
                Ok(ClientResponse::Single(Err(error))) => Error::Server(error),
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            debug!(%error, "attempt failed");
            state.attempts.on_failure(request, &error);
            let is_lookup = state.attempts.is_lookup(request);
            // The client's clock stops while its machine is suspended, after which nodes would reject every request as
            // late.
            state.has_send_time &= !matches!(error, Error::Server(ServerError::TooLate { .. }));
            let is_overloaded = matches!(error, Error::Server(ServerError::Overloaded { .. }));
            let is_quorum_failure = matches!(&error, Error::Server(error) if is_quorum_error(error));
            let mut delay = retry_delay(&error, request, backoff);
            if needs_proposer {
                // The register records the rejection of a retry, so no earlier attempt has applied or ever will.
                if let Error::Server(
                    ServerError::PreconditionFailed { .. }
                    | ServerError::EditRejected(_)
                    | ServerError::AlreadyExpired { .. },
                ) = error
                {
                    return Err(error);
                }
                // Keep trying the nodes in turn, until one of them reaches a majority.
                if delay.is_some() && self.needs_failover(request, &state.attempts.tried_nodes) {
                    state.attempts.tried_nodes.clear();
                    delay = delay.max(Some(backoff));
                }
            } else if state.attempts.is_unfit_for_search(&error)
                || (state.attempts.is_searching() && is_node_failure(&error))
            {
                delay = delay.or(Some(Duration::ZERO));
                // Boxed, to keep the futures of all other requests small.
                Box::pin(self.continue_search(request, &mut state)).await;
            } else if is_quorum_failure {
                let attempts = &mut *state.attempts;
                if attempts.tried_nodes.len() > MAX_QUORUM_RETRIES {
                    delay = None;
                }
                if delay.is_some() {
                    let search = self.find_coordinator(request, &attempts.tried_nodes, state.deadline, timeout);
                    attempts.next_node = Box::pin(search).await;
                }
                if attempts.next_node.is_none()
                    && self.needs_failover(request, &attempts.tried_nodes)
                    && delay.is_some()
                {
                    delay = Some(backoff);
                }
            }
            // The node that has taken a patch may be its only holder.
            if is_lookup
                && delay.is_none()
                && let Some(holder) = state.attempts.last_resort.take()
            {
                state.attempts.next_node = Some(holder);
                delay = Some(Duration::ZERO);
            }
            let error = match &state.attempts.ambiguous_error {
                Some(error) if is_lookup => error.clone(),
                _ => state.attempts.write_error(error),
            };
            let Some(delay) = delay else {
                return Err(error);
            };
            let retry_at = Instant::now() + self.with_jitter(delay);
            // An attempt with too little time would only turn "nothing was written" into an unknown outcome.
            let min_attempt_time = if needs_proposer || is_overloaded { timeout / 10 } else { Duration::ZERO };
            if retry_at + min_attempt_time >= state.deadline {
                return Err(error);
            }
            debug!(delay = ?retry_at - Instant::now(), "retrying");
            sleep_until(retry_at).await;
            backoff = match (is_overloaded, needs_proposer) {
                (true, _) => delay * OVERLOAD_BACKOFF_FACTOR,
                (false, true) => (backoff * 2).min(MAX_FAILOVER_DELAY),
                (false, false) => (backoff * 2).min(MAX_RETRY_DELAY),
            };
        }
    }

    /// Chooses the coordinator after a strict attempt has failed, and whether to settle for a sloppy quorum.
    async fn continue_search(&self, request: &ClientRequest, state: &mut RetryState<'_>) {
        let RetryState { timeout, deadline, ref mut attempts, .. } = *state;
        attempts.next_node = self.find_coordinator(request, &attempts.tried_nodes, deadline, timeout).await;
        attempts.write.on_strict_failure(attempts.next_node.is_some(), timeout, deadline - Instant::now());
        if attempts.next_node.is_none() || (attempts.write.is_search_over() && attempts.is_lookup(request)) {
            attempts.next_node = attempts.last_resort.take();
            attempts.tried_nodes.clear();
        }
    }

    /// Returns whether all connected nodes have been tried. If so, asks the pool to connect to another node, which the
    /// next attempt has to wait for.
    fn needs_failover(&self, request: &ClientRequest, tried_nodes: &[NodeId]) -> bool {
        let table = Arc::clone(&self.shared.table.borrow());
        let has_other = table.has_other_than(&[tried_nodes, &table.outside_region(request)[..]].concat());
        if !has_other && let Some(node) = tried_nodes.last() {
            self.send_pool_command(PoolCommand::FailOver(*node));
        }
        !has_other
    }

    /// Sends a command to the pool. If the queue is full the command is dropped, and a later request repeats it.
    pub(super) fn send_pool_command(&self, command: PoolCommand) {
        let _ = self.shared.commands.try_send(command);
    }

    /// Makes one attempt: sends the request to the best node, and hedges it if that node is slow.
    async fn attempt(&self, request: &ClientRequest, state: &mut RetryState<'_>) -> Result<ClientResponse> {
        let next_node = state.attempts.next_node.take();
        state.attempts.last = LastAttempt::default();
        let RetryState { timeout, deadline, limit, ref attempts, has_send_time } = *state;
        let timed_out = Err(Error::Deadline { waited: timeout });
        let table = Arc::clone(&self.shared.table.borrow());
        let hedger = &self.shared.hedger;
        let outside = table.outside_region(request);
        let network_time = table.network_time(request, &outside);
        let replicas = || table.replicas(request).filter(|replica| !outside.contains(replica));
        // A hedge could make a second node propose, and its ballot would end that of the first.
        let needs_proposer = needs_proposer(request);
        let HedgePlan { avoided, probe, hedge_after } = if needs_proposer {
            HedgePlan::default()
        } else {
            hedger.plan(request, replicas(), network_time, deadline - Instant::now())
        };
        let tried_nodes = [&attempts.tried_nodes[..], &outside].concat();
        if let Some(node) = probe {
            self.probe(&table, request, node, hedge_after.unwrap_or(DEFAULT_HEDGE_DELAY + network_time));
        }
        let max_delay = max_start_delay(request, hedge_after, replicas().nth(1).is_some());
        // Without an operation ID, a write that a strict attempt has stored could not go on to the fallbacks.
        let is_strict = request.requests().first().is_some_and(|first| attempts.write.seeks_majority(first))
            && is_idempotent(request)
            && table.may_seek_majority(request);
        let describe = |handle: &ConnectionHandle| LastAttempt { node: handle.remote.node, seeks_majority: is_strict };
        let prepare = |write: WriteAttempts, max_delay: Option<Duration>, remaining| {
            let mut node_timeout = remaining;
            if is_strict && !write.is_search_over() {
                let replicas = table.topology.as_ref().map_or(USUAL_REPLICAS, |ring| ring.replication_factor);
                node_timeout = write.strict_timeout(replicas, timeout, remaining, network_time + copy_time(request));
            }
            let mut request = request.clone();
            for request in requests_mut(&mut request) {
                write.prepare(request, is_strict);
            }
            let max_delay_ms = max_delay.map_or(0, millis);
            let send_time = has_send_time.then(|| SendTime { sent_at_ms: hedger.clock_ms(), max_delay_ms });
            (prepare_attempt(request, node_timeout, attempts.next_age_ms(), send_time), remaining)
        };
        let chosen = next_node.and_then(|node| Some((node, table.connection_to(node, request.keys().next()?)?)));
        let route = || self.route(&table, request, &[&tried_nodes[..], &avoided].concat());
        let Some((node, handle)) = chosen.or_else(route) else {
            let Ok(handle) = timeout_at(deadline, self.connect_any()).await else { return timed_out };
            let handle = handle?;
            let timer = handle.remote.clock.start_timer();
            let transfer_time = || timer.elapsed().min(limit - deadline);
            let response = pin!(send(&handle, prepare(attempts.write, max_delay, deadline - Instant::now())));
            let response = timeout_excluding(deadline, transfer_time, response).await;
            state.attempts.last = describe(&handle);
            state.deadline += transfer_time();
            return response.unwrap_or(timed_out);
        };
        let _slot = take_slot(&handle.slots, &self.shared.backlog, deadline).await?;
        let first_timer = handle.remote.clock.start_timer();
        let second_timer = OnceLock::new();
        let transfer_time = || {
            let second = second_timer.get().map_or(Duration::ZERO, TransferTimer::elapsed);
            first_timer.elapsed().max(second).min(limit - deadline)
        };
        let first = send(handle, prepare(attempts.write, max_delay, deadline - Instant::now()));
        let second = || {
            let mut excluded = [&tried_nodes[..], &avoided, &[node]].concat();
            if !table.has_other_than(&excluded) {
                // Even a node that is known to be slow is better than the one that has not responded.
                excluded = [&tried_nodes[..], &[node]].concat();
            }
            if !table.has_other_than(&excluded) {
                // This request cannot be hedged, but later ones can once another connection is open.
                self.send_pool_command(PoolCommand::FailOver(node));
                return None;
            }
            let (node, handle) = self.route(&table, request, &excluded)?;
            let mut write = attempts.write;
            write.on_unknown_outcome();
            let response = send(handle, prepare(write, None, deadline + transfer_time() - Instant::now()));
            let second_timer = &second_timer;
            Some((node, async move {
                debug!(node = handle.remote.address, "hedging");
                second_timer.get_or_init(|| handle.remote.clock.start_timer());
                response.await
            }))
        };
        let raced = if needs_proposer {
            timeout_excluding(deadline, transfer_time, pin!(first)).await.map(|response| (response, false))
        } else {
            let race = hedger.race(request.is_write(), hedge_after, network_time, transfer_time, (node, first), second);
            timeout_excluding(deadline, transfer_time, pin!(race)).await
        };
        let (response, is_hedged) = raced.unwrap_or((timed_out, true));
        let last = describe(handle);
        // The node's wait for a quorum counts, even if the connection was transferring other frames meanwhile.
        if !matches!(&response, Ok(ClientResponse::Single(Err(error))) if is_quorum_error(error)) {
            state.deadline += transfer_time();
        }
        state.attempts.last = last;
        // The error of a hedged write says whether either node may have applied it.
        if is_hedged && matches!(response, Ok(ClientResponse::Single(Ok(_)))) {
            state.attempts.write.on_unknown_outcome();
        }
        response
    }

    /// Probes an avoided node by reading the request's key from it in the background, to find out whether it has
    /// recovered.
    fn probe(&self, table: &RoutingTable, request: &ClientRequest, node: NodeId, slow_after: Duration) {
        let Some(key) = request.keys().next() else { return };
        let Some(handle) = table.connection_to(node, key) else { return self.shared.hedger.forget(node) };
        let get = ClientRequest::Single(Request::Get(Get::new(key.clone())));
        let (responder, received) = oneshot::channel();
        let network_time = table.network_time(&get, &table.outside_region(&get));
        let timeout = CLIENT_PROBE_TIMEOUT + network_time;
        let deadline = Instant::now() + timeout;
        let send_time = SendTime { sent_at_ms: self.shared.hedger.clock_ms(), max_delay_ms: millis(PING_TIMEOUT) };
        let queued = QueuedRequest {
            request: prepare_attempt(get, CLIENT_PROBE_TIMEOUT, 0, Some(send_time)),
            timeout,
            responder,
        };
        if handle.requests.try_send(queued).is_err() {
            // The queue is full. The next probe comes soon.
            return;
        }
        let hedger = Arc::clone(&self.shared.hedger);
        let response = async { received.await.unwrap_or(Err(Error::disconnected(true))) };
        tokio::spawn(async move { timeout_at(deadline, hedger.probe(node, slow_after, network_time, response)).await });
    }

    /// Picks the node and the connection for a request. Returns `None` if no connection is open.
    fn route<'a>(
        &self,
        table: &'a RoutingTable,
        request: &ClientRequest,
        avoided: &[NodeId],
    ) -> Option<(NodeId, &'a ConnectionHandle)> {
        let (route, command) = table.route(request, avoided);
        if let Some(command) = command {
            self.send_pool_command(command);
        }
        route
    }

    /// Waits until the pool has a connection to any node.
    async fn connect_any(&self) -> Result<ConnectionHandle> {
        let (responder, connected) = oneshot::channel();
        // If the pool has ended, this drops the responder.
        let _ = self.shared.commands.send(PoolCommand::ConnectAny(responder)).await;
        connected.await.unwrap_or_else(|_| Err(Error::disconnected(false)))
    }

    /// Returns the request's own timeout, or else the configured default.
    fn timeout_for(&self, request: Option<&Request>) -> Duration {
        let timeout = match request.map_or(0, |request| request.options().timeout_ms) {
            0 => self.shared.config.deadline,
            timeout_ms => Duration::from_millis(timeout_ms.into()),
        };
        timeout.min(MAX_TIMEOUT)
    }

    /// Adds up to 100% jitter to a delay, so that clients that failed together do not retry together.
    pub(super) fn with_jitter(&self, delay: Duration) -> Duration {
        delay + delay.mul_f64(self.shared.ids.random_fraction())
    }
}

/// Waits for one of a connection's `slots`, but only if the `backlog` has room, and only as long as the request would
/// still have time to finish.
async fn take_slot<'a>(slots: &'a Semaphore, backlog: &Semaphore, deadline: Instant) -> Result<SemaphorePermit<'a>> {
    if let Ok(slot) = slots.try_acquire() {
        return Ok(slot);
    }
    let time_left = deadline - Instant::now();
    let give_up_at = deadline - time_left / 3;
    if let Ok(_place) = backlog.try_acquire()
        && let Ok(Ok(slot)) = timeout_at(give_up_at, slots.acquire()).await
        // A busy runtime may poll this task long after the slot was granted.
        && Instant::now() <= give_up_at
    {
        return Ok(slot);
    }
    // A retry would only join the same queue again.
    Err(ServerError::Overloaded { retry_after_ms: millis(time_left).into(), cause: None }.into())
}

/// Sends a request with its timeout, and waits for the response. If the caller gives up while the request is still
/// queued, it is never sent.
pub(super) async fn send(
    handle: &ConnectionHandle,
    (request, timeout): (ClientRequest, Duration),
) -> Result<ClientResponse> {
    trace!(node = handle.remote.address, "sending");
    let (responder, received) = oneshot::channel();
    let is_sent = handle.requests.send(QueuedRequest { request, timeout, responder }).await.is_ok();
    received.await.unwrap_or_else(|_| Err(Error::disconnected(is_sent)))
}

/// Returns how long the first node may take to start executing the request, or `None` if there is no limit.
///
/// Once a write has been hedged, the first node must not start it. For a read that has been hedged to another replica,
/// the limit only saves work on a node that resumes after a pause.
fn max_start_delay(
    request: &ClientRequest,
    hedge_after: Option<Duration>,
    has_other_replicas: bool,
) -> Option<Duration> {
    match request {
        ClientRequest::Single(request) if request.is_write() => hedge_after,
        _ if has_other_replicas => hedge_after.map(|delay| delay.max(PING_TIMEOUT)),
        _ => None,
    }
}

fn kind(request: &ClientRequest) -> &'static str {
    match request {
        ClientRequest::Single(Request::Get(_)) => "get",
        ClientRequest::Single(Request::Put(_)) => "put",
        ClientRequest::Single(Request::Patch(_)) => "patch",
        ClientRequest::Single(Request::Delete(_)) => "delete",
        ClientRequest::Single(Request::Edit(_) | Request::Group(_)) => "edit",
        ClientRequest::Single(Request::Siblings(_)) => "siblings",
        ClientRequest::Single(Request::ListKeys(_)) => "list",
        ClientRequest::Single(Request::Changes(_)) => "changes",
        ClientRequest::Batch(_) => "batch",
        ClientRequest::Ping => "ping",
        ClientRequest::Info => "info",
        ClientRequest::AnnounceDelete { .. } => "announce_delete",
        ClientRequest::AnnounceBackup => "announce_backup",
        ClientRequest::Ring { .. } => "ring",
    }
}

pub(super) fn into_reply(response: Result<ClientResponse>) -> Result<Reply> {
    match response? {
        ClientResponse::Single(outcome) => Ok(outcome?),
        other => Err(Error::unexpected("a request", &other)),
    }
}

/// Returns the cluster time in microseconds at which a write was applied, if that happened just now.
fn cluster_time(reply: &Reply) -> Option<u64> {
    match reply {
        Reply::Write(written) if !written.deduplicated => Some(written.written_at.0.saturating_mul(1_000)),
        // A new revision is the cluster time, unless the key's previous revision was higher.
        Reply::Edit(edited) if edited.applied && !edited.deduplicated && edited.revision > 0 => Some(edited.revision),
        _ => None,
    }
}

fn millis(time: Duration) -> u16 {
    u16::try_from(time.as_millis()).unwrap_or(u16::MAX)
}

/// Returns the delay before the next attempt, or `None` if the request must not be retried.
fn retry_delay(error: &Error, request: &ClientRequest, backoff: Duration) -> Option<Duration> {
    match error {
        Error::Server(ServerError::Overloaded { retry_after_ms, .. }) => {
            Some(backoff.max(Duration::from_millis((*retry_after_ms).into())))
        }
        Error::Server(ServerError::ShuttingDown | ServerError::TooManyConnections { .. }) => Some(backoff),
        Error::Server(ServerError::TooLate { .. } | ServerError::NoMajority { .. }) => Some(Duration::ZERO),
        Error::Server(error) if is_quorum_error(error) => is_idempotent(request).then_some(Duration::ZERO),
        Error::Connection { sent, .. } => (!sent || is_idempotent(request)).then_some(backoff),
        _ => None,
    }
}

/// Returns whether a node can recognize the request's earlier attempts, or does not need to.
fn is_idempotent(request: &ClientRequest) -> bool {
    request.requests().iter().all(|request| !request.is_write() || request.operation().is_some())
}

/// Returns whether an error is a reason to try another node.
fn is_node_failure(error: &Error) -> bool {
    match error {
        Error::Connection { .. } | Error::Server(ServerError::ShuttingDown) => true,
        Error::Server(error) => is_quorum_error(error),
        _ => false,
    }
}

/// Returns the time to allow for copying a request's values to the other replicas, at 1 MB/s.
fn copy_time(request: &ClientRequest) -> Duration {
    Duration::from_micros(request.requests().iter().map(|request| request.value_bytes() as u64).sum())
}

/// Marks the writes in a response that may have been applied twice.
fn mark_incomplete(request: &ClientRequest, attempts: &WriteAttempts, response: &mut ClientResponse) {
    let outcomes = match response {
        ClientResponse::Single(outcome) => std::slice::from_mut(outcome),
        ClientResponse::Batch(outcomes) => outcomes.as_mut_slice(),
        _ => return,
    };
    for (request, outcome) in request.requests().iter().zip(outcomes) {
        if let Ok(Reply::Write(written)) = outcome {
            written.incomplete |= attempts.is_incomplete(request);
        }
    }
}

/// Sets the options that differ between attempts. The timeout leaves 10% of the remaining time for the network.
fn prepare_attempt(
    mut request: ClientRequest,
    remaining: Duration,
    age_ms: u32,
    send_time: Option<SendTime>,
) -> ClientRequest {
    let timeout_ms = u32::try_from(remaining.as_millis() * 9 / 10).expect("the timeout is at most MAX_TIMEOUT");
    for request in requests_mut(&mut request) {
        let age_ms = if is_ordinary_write(request) { age_ms } else { 0 };
        if let Some(options) = request.options_mut() {
            options.timeout_ms = timeout_ms.max(1);
            options.age_ms = age_ms;
            options.send_time = send_time;
        }
    }
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn full_backlog_rejects_without_waiting() {
        let started = Instant::now();
        let full = Semaphore::new(0);
        assert!(!take_slot(&full, &full, started + TIMEOUT).await.unwrap_err().may_have_written());
        assert_eq!(Instant::now(), started);
        assert!(take_slot(&Semaphore::new(1), &full, started + TIMEOUT).await.is_ok(), "other connections still work");
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_is_polled_too_late_is_not_sent() {
        let slots = Semaphore::new(0);
        let backlog = Semaphore::new(1);
        let mut waiting = pin!(take_slot(&slots, &backlog, Instant::now() + TIMEOUT));
        assert!(timeout_at(Instant::now(), &mut waiting).await.is_err());
        slots.add_permits(1);
        tokio::time::advance(TIMEOUT).await;
        assert!(!waiting.await.unwrap_err().may_have_written());
    }
}
