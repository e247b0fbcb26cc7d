//! The search for a coordinator that reaches a majority of a key's replicas.
//!
//! Routing takes what is connected and seems up. That is not enough in a partition, where the replicas that a node
//! reports as down may be the majority, and a new client has only one connection.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::message::ClientRequest;
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::timeouts::{PING_INTERVAL, STRAGGLER_TIMEOUT};
use sloop_wire::types::{Key, NodeId};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::client::Client;
use super::ring::Target;
use super::routing::{PoolCommand, RoutingTable};

/// How long searches wait for a new connection.
pub(super) const DIAL_WAIT: Duration = STRAGGLER_TIMEOUT;

/// The same for a node that has failed before, so that one that stays down does not hold up many writes.
pub(super) const REDIAL_WAIT: Duration = PING_INTERVAL;

/// A request that is looking for its next coordinator.
#[derive(Debug)]
pub(super) struct Search {
    pub key: Key,
    pub tried: Vec<NodeId>,
    /// Dropped when the pool has connected to a replica, or has nothing left to wait for.
    pub done: oneshot::Sender<()>,
}

impl RoutingTable {
    /// Returns whether a request may look for a majority. A local quorum does not, since it must stay in its region.
    pub(super) fn may_seek_majority(&self, request: &ClientRequest) -> bool {
        let mut requests = request.requests().iter();
        match &self.topology {
            Some(topology) => topology.replication_factor > 1 && !requests.any(|request| topology.is_local(request)),
            None => requests.all(|request| request.options().quorum != LOCAL_QUORUM),
        }
    }

    /// Returns the replicas of a key outside `tried`, including those that seem down.
    pub(super) fn untried_replicas(&self, key: &Key, tried: &[NodeId]) -> Vec<Target> {
        let Some(topology) = &self.topology else { return Vec::new() };
        topology.replicas(topology.ring.partition(key)).filter(|replica| !tried.contains(&replica.node)).collect()
    }

    /// Returns the best connected replica of a key outside `tried`.
    pub(super) fn untried_replica(&self, key: &Key, tried: &[NodeId]) -> Option<NodeId> {
        let replicas = self.untried_replicas(key, tried).into_iter().map(|replica| replica.node);
        self.best_connected(replicas)
    }

    /// Returns a node that may reach the replicas which the client does not. At most N nodes are tried in all.
    fn untried_forwarder(&self, key: &Key, tried: &[NodeId]) -> Option<NodeId> {
        if let Some(topology) = &self.topology
            && (tried.len() >= topology.replication_factor || self.untried_replicas(key, tried).is_empty())
        {
            return None;
        }
        self.best_connected(self.connections.keys().map(|target| target.node).filter(|node| !tried.contains(node)))
    }

    fn best_connected(&self, nodes: impl Iterator<Item = NodeId>) -> Option<NodeId> {
        let usable =
            nodes.filter_map(|node| Some((node, self.connections_to(node).find(|handle| handle.is_usable())?)));
        let is_down = |node| self.topology.as_ref().is_some_and(|topology| !topology.is_up(node));
        usable.min_by_key(|(node, handle)| (is_down(*node), handle.rtt())).map(|(node, _)| node)
    }
}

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
