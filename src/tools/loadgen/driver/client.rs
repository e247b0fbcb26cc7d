//! A client: a number of requests in flight, and the connections that they share.
//!
//! Without routing, each client has one connection. With routing, it has one to every core, like a bundled client, and
//! as many times the requests in flight. The totals of a run are thus about the same either way.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mio::{Registry, Token};
use sloop_tls::ClientTls;

use super::LoadConfig;
use super::connection::Connection;
use super::scheduler::Scheduler;
use crate::codec::{Codec, RequestError};
use crate::recorder::ClientRecorder;
use crate::routing::{Destination, Routes};
use crate::workload::{OpGenerator, OpKind};

/// A token has the index of a connection in its lower half, and the position of its client in the upper half.
const TOKEN_SHIFT: u32 = usize::BITS / 2;

/// Returns the position of the client among those of its thread, and the index of the connection.
pub(super) fn split_token(token: Token) -> (usize, usize) {
    (token.0 >> TOKEN_SHIFT, token.0 & ((1 << TOKEN_SHIFT) - 1))
}

#[derive(Debug)]
pub(super) struct Client<C> {
    /// The position among the clients of this thread.
    position: usize,
    /// The node that the client uses if it has no route, or no connection to any replica.
    seed: SocketAddr,
    tls: Option<ClientTls>,
    codec: C,
    recorder: Option<ClientRecorder>,
    /// The only key that the client uses, in a linearizable workload.
    key: Option<u64>,
    /// Maximum number of operations in flight.
    capacity: u16,
    in_flight: usize,
    /// A connection that is no longer needed stays here, closed, so that indexes remain valid.
    connections: Vec<Connection<C>>,
    routes: Option<Arc<Routes>>,
    /// The connection to each of the [`Routes::destinations`] that the client needs.
    routed: BTreeMap<usize, usize>,
    /// The connection to the seed.
    fallback: usize,
    /// Whether a node has had no room for a connection to a particular core. The fallback then requests none.
    is_short_of_connections: bool,
    /// The connection that got the latest request.
    latest: usize,
    /// The connections that [`Client::flush`] has to write to.
    unflushed: Vec<usize>,
}

impl<C: Codec> Client<C> {
    /// Creates a client. `index` counts the clients of all threads, and `position` those of its own.
    pub(super) fn new(
        config: &LoadConfig,
        (index, position): (usize, usize),
        capacity: u16,
        codec: C,
        generator: &OpGenerator,
        recorder: Option<ClientRecorder>,
    ) -> Client<C> {
        let mut client = Client {
            position,
            seed: config.addresses[index % config.addresses.len()],
            tls: config.tls.clone(),
            codec,
            recorder,
            key: generator.key_of_client(index),
            capacity,
            in_flight: 0,
            connections: vec![],
            routes: None,
            routed: BTreeMap::new(),
            fallback: 0,
            is_short_of_connections: false,
            latest: 0,
            unflushed: vec![],
        };
        if config.router.is_none() {
            client.use_connection(Destination { address: client.seed, core: None });
        }
        client
    }

    /// Switches to new routes, and retires the connections that they do not need.
    pub(super) fn set_routes(&mut self, routes: &Arc<Routes>, generator: &OpGenerator) {
        for connection in &mut self.connections {
            connection.is_retired = true;
        }
        let needed: Vec<usize> = match self.key {
            Some(key) => {
                let route = routes.route(&generator.key(key), generator.has_writes());
                route.first().copied().into_iter().collect()
            }
            None => (0..routes.destinations.len()).collect(),
        };
        self.routed = needed.into_iter().map(|i| (i, self.use_connection(routes.destinations[i]))).collect();
        let to_seed = self.routed.iter().find(|(i, _)| routes.destinations[**i].address == self.seed);
        self.fallback = match to_seed {
            Some((_, connection)) if !self.is_short_of_connections => *connection,
            _ => self.use_connection(Destination { address: self.seed, core: None }),
        };
        self.routes = Some(routes.clone());
    }

    /// Returns the index of the connection to `destination`, which is added or taken out of retirement.
    fn use_connection(&mut self, destination: Destination) -> usize {
        if let Some(index) = self.connections.iter().position(|connection| connection.destination == destination) {
            self.connections[index].is_retired = false;
            return index;
        }
        let index = self.connections.len();
        let token = Token((self.position << TOKEN_SHIFT) | index);
        let mut codec = self.codec.clone();
        if let Some(core) = destination.core {
            codec.request_core(core);
        }
        self.connections.push(Connection::new(destination, self.tls.clone(), token, codec, crate::now()));
        index
    }

    /// Returns whether the first attempt of each connection has succeeded or failed.
    pub(super) fn has_tried_connecting(&self) -> bool {
        !self.connections.iter().any(Connection::is_first_attempt)
    }

    /// Does the periodic work of the connections, and starts operations that are due.
    pub(super) fn maintain(&mut self, registry: &Registry, now: Instant, scheduler: &mut Scheduler) {
        for index in 0..self.connections.len() {
            if let Err(error) = self.connections[index].maintain(registry, now) {
                self.disconnect(index, &error, now, scheduler);
            }
        }
        self.continue_closed_loop(now, scheduler);
        self.flush(now, scheduler);
    }

    /// Handles a readiness event. In a closed loop, each completed operation immediately starts the next.
    pub(super) fn on_event(&mut self, index: usize, is_closed: bool, scheduler: &mut Scheduler) {
        let connection = &mut self.connections[index];
        self.in_flight -= connection.in_flight();
        let received = connection.receive(is_closed, scheduler, &mut self.recorder);
        self.in_flight += connection.in_flight();
        let read_at = match received {
            Ok(read_at) => read_at,
            Err(error) => return self.disconnect(index, &error, crate::now(), scheduler),
        };
        if connection.has_unsent() {
            self.unflushed.push(index);
        }
        self.continue_closed_loop(read_at, scheduler);
        self.flush(read_at, scheduler);
    }

    fn continue_closed_loop(&mut self, now: Instant, scheduler: &mut Scheduler) {
        while !scheduler.is_open_loop() && self.start_one_operation(now, scheduler) {}
    }

    /// Starts one operation if one is due and the client has room for it, and returns whether it did.
    pub(super) fn start_one_operation(&mut self, now: Instant, scheduler: &mut Scheduler) -> bool {
        if self.in_flight >= self.capacity.into() || self.connections[self.latest].is_backlogged() {
            return false;
        }
        let is_usable = |index: &usize| self.connections[*index].is_usable();
        let Some(any) = [self.fallback].into_iter().chain(0..self.connections.len()).find(is_usable) else {
            return false;
        };
        let Some((operation, start)) = scheduler.next(now) else { return false };
        let key = scheduler.generator.key(self.key.unwrap_or(operation.key));
        let route = self.routes.as_ref().map_or(&[][..], |routes| routes.route(&key, operation.kind != OpKind::Get));
        self.latest = route.iter().filter_map(|i| self.routed.get(i).copied()).find(is_usable).unwrap_or(any);
        let connection = &mut self.connections[self.latest];
        // Otherwise it is in the list already, or waits for its socket to become writable.
        if !connection.has_unsent() {
            self.unflushed.push(self.latest);
        }
        connection.start((operation, start), &key, now, &mut scheduler.generator, &mut self.recorder);
        self.in_flight += 1;
        true
    }

    /// Sends the requests that have been started.
    pub(super) fn flush(&mut self, now: Instant, scheduler: &mut Scheduler) {
        while let Some(index) = self.unflushed.pop() {
            if let Err(error) = self.connections[index].flush() {
                self.disconnect(index, &error, now, scheduler);
            }
        }
    }

    /// Closes a connection and fails its operations. That is an error in itself only if no other connection is left.
    fn disconnect(&mut self, index: usize, error: &RequestError, now: Instant, scheduler: &mut Scheduler) {
        let connection = &mut self.connections[index];
        self.in_flight -= connection.in_flight();
        connection.fail_in_flight(now, scheduler, self.recorder.as_ref());
        connection.disconnect(now);
        if error.kind == RequestError::TOO_MANY_CONNECTIONS && connection.destination.core.is_some() {
            connection.postpone(now);
            self.is_short_of_connections = true;
            self.fallback = self.use_connection(Destination { address: self.seed, core: None });
        }
        if self.has_tried_connecting() && !self.connections.iter().any(Connection::is_usable) {
            scheduler.stats.errors.add(error.kind, 1, &error.message);
        }
    }

    /// Counts all in-flight operations as failed.
    pub(super) fn finish(mut self, now: Instant, scheduler: &mut Scheduler) {
        for connection in &mut self.connections {
            connection.fail_in_flight(now, scheduler, self.recorder.as_ref());
        }
    }
}
