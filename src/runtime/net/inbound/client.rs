//! Describes the client of a connection, for logs and reports.

use std::cell::Ref;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::Instant;

use super::Connection;
use crate::net::auth::Access;

/// The state of a client's connection.
#[derive(Debug)]
pub struct ClientInfo {
    pub address: SocketAddr,
    pub protocol: &'static str,
    /// The name of its access token.
    pub token: String,
    /// Number of requests in flight.
    pub in_flight: usize,
    /// Size of the responses that the client has not read yet.
    pub unsent_bytes: usize,
    /// Time since the client last sent something.
    pub idle: Duration,
}

impl Connection {
    /// Describes the client, or returns `None` for a peer or a revoked access token.
    pub fn client_info(&self, now: Instant) -> Option<ClientInfo> {
        Some(ClientInfo {
            address: self.peer,
            protocol: self.protocol.name(),
            token: self.access().as_ref()?.name().to_owned(),
            in_flight: self.in_flight.get(),
            unsent_bytes: self.stream.unsent_bytes(),
            idle: now.since(self.stream.read_at()),
        })
    }

    /// Returns the client's authorization, or `None` for a peer or a revoked access token.
    #[inline]
    pub fn access(&self) -> Ref<'_, Option<Arc<Access>>> {
        self.access.borrow()
    }
}
