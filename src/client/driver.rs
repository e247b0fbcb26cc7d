//! Performs the effects of a [`Call`], which decides every attempt of a request, on the client's connections.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use sloop_hedging::call::{Attempt, Call, Context, Effect, Id, Input, Profile, Route};
use sloop_hedging::failure::{Cause, Failure};
use sloop_wire::message::{ClientRequest, ClientResponse, Reply, Request, ServerError};
use sloop_wire::types::{Instant as Micros, NodeId, OperationId};
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout_at;
use tracing::{debug, trace};

use super::client::Client;
use super::clock::TransferTimer;
use super::connection::requests_mut;
use super::error::{Error, Result};
use super::routing::{ConnectionHandle, PoolCommand, RoutingTable};
use super::writers::Writer;

/// Minimum interval at which a timer checks whether a transfer is still postponing it.
const MIN_RECHECK_INTERVAL: Duration = Duration::from_millis(5);

/// A request, its call and the attempts in flight.
pub(super) struct Driver<'a> {
    client: &'a Client,
    request: &'a ClientRequest,
    /// The writer that numbers the operation, and its current number.
    writer: Option<&'a Writer>,
    number: Option<OperationId>,
    timeout: Duration,
    call: Call,
    route: Route,
    /// The nodes that the request must not use, because they are outside its region.
    outside: Vec<NodeId>,
    flights: SmallVec<Flight, 2>,
    /// The error of each failure that the call has been told.
    errors: Vec<Error>,
    /// The last successful response, and its source.
    response: Option<ClientResponse>,
    source: Option<Source>,
}

/// An attempt that has been handed to a connection. If it is dropped while it is still queued, it is never sent.
struct Flight {
    source: Source,
    response: oneshot::Receiver<Result<ClientResponse>>,
    transfers: TransferTimer,
    sent_at: Micros,
    _slot: Option<OwnedSemaphorePermit>,
}

/// The node of an attempt.
#[derive(Clone, Copy)]
struct Source {
    node: NodeId,
    /// Whether the node has an error of its own for a patch that a lookup has not found.
    reports_not_found: bool,
    /// Whether the node can decode ranges and conditions.
    has_queries: bool,
}

impl<'a> Driver<'a> {
    pub(super) fn new(client: &'a Client, request: &'a ClientRequest, writer: Option<&'a Writer>) -> Driver<'a> {
        let mut profile = Profile::of(request, client.timeout_for(request));
        if writer.is_some() {
            profile.id = Id::Numbered;
        }
        Driver {
            client,
            request,
            writer,
            number: None,
            timeout: profile.timeout,
            call: Call::new(profile, client.shared.hedger.now()),
            route: Route::default(),
            outside: Vec::new(),
            flights: SmallVec::new(),
            errors: Vec::new(),
            response: None,
            source: None,
        }
    }

    /// Continues with one `request` of this driver's batch, whose response has had `error` for it.
    pub(super) async fn continue_alone(&self, request: &ClientRequest, error: ServerError) -> Result<ClientResponse> {
        let source = self.source.expect("the batch has had a response");
        let profile = Profile::of(request, self.timeout);
        let call = self.call.split(profile, source.node, self.client.shared.hedger.now());
        let mut driver = Driver { call, errors: self.errors.clone(), ..Driver::new(self.client, request, None) };
        let input = driver.failed(Some(source), error.into());
        driver.run(input).await
    }

    /// Gives the call its first input, and performs its effects until it has a result.
    pub(super) async fn run(&mut self, first: Input) -> Result<ClientResponse> {
        let mut table = self.refresh();
        let mut effect = self.handle(first);
        loop {
            let input = match effect {
                Effect::Connect { node, avoided, probe } => {
                    effect = self.connect(&table, node, &avoided, probe).await;
                    continue;
                }
                Effect::Standby { avoided } => {
                    effect = self.find_standby(&table, &avoided);
                    continue;
                }
                Effect::Send(_) => unreachable!("only a connection makes a call send"),
                Effect::Wait => self.wait().await,
                // Boxed, to keep the futures of all other requests small.
                Effect::Discover { tried, until } => Box::pin(self.client.discover(self.request, &tried, until)).await,
                Effect::Ping { node, until } => Box::pin(self.client.ping_node(self.request, node, until)).await,
                Effect::Succeed { is_hedged, is_incomplete } => return Ok(self.take_response(is_hedged, is_incomplete)),
                Effect::Fail { error, unknown } => return Err(self.errors.swap_remove(unknown.unwrap_or(error))),
                Effect::TimeOut => return Err(Error::Deadline { waited: self.timeout }),
            };
            if !matches!(input, Input::Replied { .. }) {
                table = self.refresh();
            }
            effect = self.handle(input);
        }
    }

    /// Takes the pool's current routing table, and updates the route.
    fn refresh(&mut self) -> Arc<RoutingTable> {
        let table = self.client.table();
        self.outside = table.outside_region(self.request);
        self.route = table.describe_route(self.request, &self.outside);
        table
    }

    fn handle(&mut self, input: Input) -> Effect {
        let shared = &self.client.shared.hedger;
        self.call.handle(input, &mut Context { now: shared.now(), route: &self.route, hedger: &mut shared.lock() })
    }

    async fn connect(
        &mut self,
        table: &RoutingTable,
        node: Option<NodeId>,
        avoided: &[NodeId],
        probe: Option<NodeId>,
    ) -> Effect {
        if let Some(error) = self.errors.last() {
            debug!(%error, "retrying");
        }
        if let Some(slow) = probe {
            self.client.probe(table, self.request, slow);
        }
        let chosen = node.and_then(|node| Some((node, table.connection_to(node, self.request.keys().next()?)?)));
        if let (Some((node, _)), None) = (chosen, &table.topology) {
            self.client.send_pool_command(PoolCommand::Prefer(node));
        }
        let route = chosen.or_else(|| self.client.route(table, self.request, &[avoided, &self.outside].concat()));
        if let Some((node, handle)) = route
            && let Ok(slot) = Arc::clone(&handle.slots).try_acquire_owned()
        {
            return self.on_connected(node, handle, Some(slot));
        }
        let deadline = self.client.shared.hedger.instant(self.call.deadline());
        let taken = Box::pin(timeout_at(deadline, self.client.wait_for_slot(route, deadline))).await;
        self.refresh();
        let input = match taken {
            Ok(Ok((node, handle, slot))) => return self.on_connected(node, &handle, Some(slot)),
            Ok(Err(error)) => self.failed(None, error),
            Err(_) => Input::Timer,
        };
        self.handle(input)
    }

    fn find_standby(&mut self, table: &RoutingTable, avoided: &[NodeId]) -> Effect {
        let excluded = [avoided, &self.outside].concat();
        match self.client.route(table, self.request, &excluded) {
            Some((node, handle)) if !excluded.contains(&node) && handle.is_usable() => {
                self.on_connected(node, handle, None)
            }
            _ => {
                if let Some(node) = avoided.last() {
                    self.client.send_pool_command(PoolCommand::FailOver(*node));
                }
                self.handle(Input::NoStandby)
            }
        }
    }

    /// Offers a connection to the call, and sends the attempt that it asks for.
    fn on_connected(&mut self, node: NodeId, handle: &ConnectionHandle, slot: Option<OwnedSemaphorePermit>) -> Effect {
        let attempt = match self.handle(Input::Connected(node)) {
            Effect::Send(attempt) => attempt,
            other => return other,
        };
        trace!(node = handle.remote.address, "sending");
        let sent_at = self.client.shared.hedger.now();
        let request = self.prepare(attempt, sent_at, handle.remote.has_queries);
        self.flights.push(Flight {
            source: Source {
                node,
                reports_not_found: handle.remote.reports_not_found,
                has_queries: handle.remote.has_queries,
            },
            transfers: handle.remote.clock.start_timer(),
            response: handle.submit(request, self.call.deadline().since(sent_at)),
            sent_at,
            _slot: slot,
        });
        Effect::Wait
    }

    fn prepare(&mut self, attempt: Attempt, now: Micros, has_queries: bool) -> ClientRequest {
        if attempt.has_new_number {
            self.number = self.writer.map(Writer::next_id);
        }
        let mut prepared = self.request.clone();
        for request in requests_mut(&mut prepared) {
            attempt.apply(request, now);
            if !has_queries {
                request.omit_counts();
            }
            if self.number.is_some()
                && let Some(operation) = request.operation_mut()
            {
                operation.clone_from(&self.number);
            }
        }
        prepared
    }

    /// Waits for the first response to an attempt, or for the call's timer.
    async fn wait(&mut self) -> Input {
        let shared = &self.client.shared.hedger;
        let mut wake_at = self.call.wake_at();
        if !self.transfer_time().is_zero() {
            wake_at = wake_at.max(shared.now() + MIN_RECHECK_INTERVAL);
        }
        let first_response = poll_fn(|cx| {
            for (index, flight) in self.flights.iter_mut().enumerate() {
                if let Poll::Ready(response) = Pin::new(&mut flight.response).poll(cx) {
                    return Poll::Ready((index, response));
                }
            }
            Poll::Pending
        });
        let received = timeout_at(shared.instant(wake_at), first_response).await;
        self.call.set_transfer_time(self.transfer_time());
        let Ok((index, response)) = received else { return Input::Timer };
        let Flight { source, sent_at, .. } = self.flights.remove(index);
        let response = response.unwrap_or_else(|_| Err(Error::disconnected(true)));
        if let (Some(writer), Ok(ClientResponse::Single(outcome))) = (self.writer, &response) {
            writer.learn_time(outcome, shared.now().since(sent_at));
        }
        match response {
            Err(error) => self.failed(Some(source), error),
            Ok(ClientResponse::Single(Err(ServerError::Malformed { .. })))
                if !source.has_queries && self.request.requests().iter().any(Request::needs_queries) =>
            {
                // This is what the upgraded nodes of its cluster reply.
                self.failed(Some(source), ServerError::NotFinalized { needed: 6, active: 5 }.into())
            }
            Ok(ClientResponse::Single(Err(error))) => self.failed(Some(source), error.into()),
            Ok(mut response) => {
                let is_saturated = match &mut response {
                    ClientResponse::Single(Ok(reply)) => reply.quorum_mut().is_some_and(|report| report.saturated),
                    _ => false,
                };
                self.response = Some(response);
                self.source = Some(source);
                Input::Replied { node: source.node, is_saturated }
            }
        }
    }

    fn transfer_time(&self) -> Duration {
        self.flights.iter().map(|flight| flight.transfers.elapsed()).max().unwrap_or_default()
    }

    /// Keeps an error, and returns it as an input.
    fn failed(&mut self, source: Option<Source>, error: Error) -> Input {
        debug!(%error, "attempt failed");
        let failure = match &error {
            Error::Server(error) if source.is_some_and(|source| !source.reports_not_found) => {
                Failure::of(&error.clone().with_not_found())
            }
            Error::Server(error) => Failure::of(error),
            Error::Connection { sent, .. } => Failure::lost(*sent),
            other => Failure { cause: Cause::Final, may_have_written: other.may_have_written() },
        };
        self.errors.push(error);
        let jitter = (self.client.shared.ids.random_fraction() * 999.0) as u32;
        Input::Failed { node: source.map(|source| source.node), failure, jitter }
    }

    fn take_response(&mut self, is_hedged: bool, is_incomplete: bool) -> ClientResponse {
        self.flights.clear();
        let mut response = self.response.take().expect("a call succeeds only after a reply");
        let outcomes = match &mut response {
            ClientResponse::Single(outcome) => std::slice::from_mut(outcome),
            ClientResponse::Batch(outcomes) => outcomes.as_mut_slice(),
            _ => &mut [],
        };
        for reply in outcomes.iter_mut().flatten() {
            if let Some(report) = reply.quorum_mut() {
                report.hedged |= is_hedged;
            }
            if let Reply::Write(written) = reply {
                written.incomplete |= is_incomplete;
            }
        }
        response
    }
}
