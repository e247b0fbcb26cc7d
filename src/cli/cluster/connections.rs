//! `sloop cluster connections`.

use argh::FromArgs;
use sloop_admin_api::connections::NodeConnections;

use crate::command::CommandOutput;
use crate::format::{age, bytes, table};
use crate::http::AdminClient;

/// List the clients of one node. HTTP connections are not included.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "connections", help_triggers("-h", "--help"))]
pub(super) struct Show {
    /// print the JSON response from /admin/node/connections
    #[argh(switch)]
    pub(super) json: bool,
}

pub(super) fn render(node: &NodeConnections, api: &AdminClient) -> CommandOutput {
    let mut output = CommandOutput::default();
    let rows = node.connections.iter().cloned().map(|client| {
        [
            client.address,
            client.protocol,
            client.token,
            client.in_flight.to_string(),
            bytes(client.unsent_bytes),
            age(client.idle_ms),
        ]
    });
    table(&mut output, &["ADDRESS", "PROTOCOL", "TOKEN", "IN FLIGHT", "UNSENT", "IDLE"], rows);
    if let Some(address) = api.chosen_address() {
        output.line(&format!("These are the clients of {address}. Choose another node with --http."));
    }
    output
}
