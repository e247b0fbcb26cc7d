//! The search for a coordinator that reaches a majority of a key's replicas.
//!
//! Routing takes what is connected and seems up. That is not enough in a partition, where the replicas that a node
//! reports as down may be the majority, and a new client has only one connection.

use std::sync::Arc;

use sloop_wire::message::ClientRequest;
use sloop_wire::types::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::client::Client;
use super::routing::{PoolCommand, Search};

impl Client {
    /// Returns a node outside `tried` for the next attempt of a request that has missed its quorum. Connects to the
    /// key's replicas and to the seed nodes if necessary, but waits for them only `until` the given time.
    pub(super) async fn find_coordinator(
        &self,
        request: &ClientRequest,
        tried: &[NodeId],
        until: Instant,
    ) -> Option<NodeId> {
        let key = request.keys().next().filter(|key| !key.is_linearizable())?;
        let table = Arc::clone(&self.shared.table.borrow());
        if table.may_seek_majority(request) && table.untried_replica(key, tried).is_none() {
            let (done, finished) = oneshot::channel();
            let search = async {
                let search = Search { key: key.clone(), tried: tried.to_vec(), done };
                let _ = self.shared.commands.send(PoolCommand::Search(search)).await;
                let _ = finished.await;
            };
            let _ = timeout_at(until, search).await;
        }
        // The ring may have arrived meanwhile, and tells whether the default quorum is local.
        let table = Arc::clone(&self.shared.table.borrow());
        if !table.may_seek_majority(request) {
            return None;
        }
        let node = table.untried_replica(key, tried).or_else(|| table.untried_forwarder(key, tried))?;
        if table.topology.is_none() {
            self.send_pool_command(PoolCommand::Prefer(node));
        }
        Some(node)
    }
}
