//! The search for a coordinator that reaches a majority of a key's replicas.
//!
//! Routing takes what is connected and seems up. That is not enough in a partition, where the replicas that a node
//! reports as down may be the majority, and a new client has only one connection.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::ClientRequest;
use sloop_wire::types::{Key, NodeId};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::client::Client;
use super::retry::send;
use super::routing::{PoolCommand, Search};

impl Client {
    /// Returns a node outside `tried` for the next attempt of a request that has missed its quorum. Looks for it during
    /// the first half of the `timeout`, or briefly if that has passed.
    pub(super) async fn find_coordinator(
        &self,
        request: &ClientRequest,
        tried: &[NodeId],
        deadline: Instant,
        timeout: Duration,
    ) -> Option<NodeId> {
        let key = request.keys().next().filter(|key| !key.is_linearizable())?;
        let until = (deadline - timeout / 2).max(Instant::now() + (deadline - Instant::now()) / 10);
        let mut tried = tried.to_vec();
        loop {
            let node = self.connect_untried(request, key, &tried, until).await?;
            let table = Arc::clone(&self.shared.table.borrow());
            // An idle connection may lead into a partition, where a write would get an unknown outcome.
            let ping = async { send(table.connection_to(node, key)?, (ClientRequest::Ping, timeout)).await.ok() };
            if !request.is_write() || timeout_at(until, ping).await.ok()?.is_some() {
                if table.topology.is_none() {
                    self.send_pool_command(PoolCommand::Prefer(node));
                }
                return Some(node);
            }
            tried.push(node);
        }
    }

    /// Returns a connected node outside `tried`. Connects to the key's replicas and to the seed nodes if necessary, but
    /// waits for them only `until` the given time.
    async fn connect_untried(
        &self,
        request: &ClientRequest,
        key: &Key,
        tried: &[NodeId],
        until: Instant,
    ) -> Option<NodeId> {
        let table = Arc::clone(&self.shared.table.borrow());
        if table.may_seek_majority(request) && table.untried_replica(key, tried).is_none() {
            let (done, finished) = oneshot::channel();
            let search = async {
                let search = Search { key: key.clone(), tried: tried.to_vec(), dialed: None, done };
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
        table.untried_replica(key, tried).or_else(|| table.untried_forwarder(key, tried))
    }
}
