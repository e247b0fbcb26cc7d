//! Lists the connections of this node's clients.

use sloop_admin_api::connections::{ClientConnection, NodeConnections};

use super::access::AuthorizedRequest;
use super::{Result, request, response};

pub(super) async fn list(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let mut clients = state.node.workers.clients().await?;
    clients.sort_by_key(|client| client.address);
    let connections = clients.into_iter().map(|client| ClientConnection {
        address: client.address.to_string(),
        protocol: client.protocol.to_owned(),
        token: client.token,
        in_flight: client.in_flight as u64,
        unsent_bytes: client.unsent_bytes as u64,
        idle_ms: u64::try_from(client.idle.as_millis()).unwrap_or(u64::MAX),
    });
    Ok(response::json(&NodeConnections { connections: connections.collect() }))
}
