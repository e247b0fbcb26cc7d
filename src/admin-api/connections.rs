//! The connections of clients.

use serde::{Deserialize, Serialize};

/// The binary protocol and Redis connections of one node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct NodeConnections {
    /// Sorted by address.
    pub connections: Vec<ClientConnection>,
}

/// The connection of an authenticated client.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct ClientConnection {
    /// The client's IP address and port.
    pub address: String,
    /// `binary` or `redis`.
    pub protocol: String,
    /// The name of the client's token.
    pub token: String,
    /// Number of requests in flight.
    pub in_flight: u64,
    /// Size of the responses that the client has not read yet.
    pub unsent_bytes: u64,
    /// Time since the client last sent something.
    pub idle_ms: u64,
}
