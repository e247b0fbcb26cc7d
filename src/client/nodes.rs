//! What a [`Driver`](super::driver::Driver) asks of the pool and the nodes besides its attempts: connections, pings and
//! probes.

use std::sync::Arc;

use sloop_hedging::call::Input;
use sloop_hedging::hedger::Nodes;
use sloop_wire::message::{ClientRequest, Get, Request, SendTime, ServerError};
use sloop_wire::timeouts::{CLIENT_PROBE_TIMEOUT, PING_TIMEOUT};
use sloop_wire::types::{Instant as Micros, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::client::Client;
use super::error::{Error, Result};
use super::routing::{ConnectionHandle, PoolCommand, RoutingTable, Search};

impl Client {
    /// Returns the pool's current routing table.
    pub(super) fn table(&self) -> Arc<RoutingTable> {
        Arc::clone(&self.shared.table.borrow())
    }

    /// Sends a command to the pool. If the queue is full the command is dropped, and a later request repeats it.
    pub(super) fn send_pool_command(&self, command: PoolCommand) {
        let _ = self.shared.commands.try_send(command);
    }

    /// Picks the node and the connection for a request. Returns `None` if no connection is open.
    pub(super) fn route<'a>(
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

    /// Waits for a place on the connection of `route`, or without one, on the first that the pool opens.
    pub(super) async fn wait_for_slot(
        &self,
        route: Option<(NodeId, &ConnectionHandle)>,
        deadline: Instant,
    ) -> Result<(NodeId, ConnectionHandle, OwnedSemaphorePermit)> {
        let (node, handle) = match route {
            Some((node, handle)) => (node, handle.clone()),
            None => {
                let (responder, connected) = oneshot::channel();
                // If the pool has ended, this drops the responder.
                let _ = self.shared.commands.send(PoolCommand::ConnectAny(responder)).await;
                connected.await.unwrap_or_else(|_| Err(Error::disconnected(false)))?
            }
        };
        let slot = take_slot(&handle.slots, &self.shared.backlog, deadline).await?;
        Ok((node, handle, slot))
    }

    /// Lists the connected nodes, once they include a replica outside `tried`, or the pool has nothing left to dial.
    pub(super) async fn discover(&self, request: &ClientRequest, tried: &[NodeId], until: Micros) -> Input {
        let key = request.keys().next().expect("only a request with a key seeks a majority");
        if !self.table().has_untried_replica(key, tried) {
            let (done, finished) = oneshot::channel();
            let search = async {
                let search = Search { key: key.clone(), tried: tried.to_vec(), dialed: None, done };
                let _ = self.shared.commands.send(PoolCommand::Search(search)).await;
                let _ = finished.await;
            };
            let _ = timeout_at(self.shared.hedger.instant(until), search).await;
        }
        let table = self.table();
        let replicas: Nodes = table.untried_replicas(key, &[]).iter().map(|replica| replica.node).collect();
        Input::Discovered { connected: table.connected_nodes(&replicas), replicas }
    }

    /// Pings a node over the connection that the request would use.
    pub(super) async fn ping_node(&self, request: &ClientRequest, node: NodeId, until: Micros) -> Input {
        let table = self.table();
        let Some(handle) = request.keys().next().and_then(|key| table.connection_to(node, key)) else {
            return Input::Pinged(false);
        };
        let pong = handle.submit(ClientRequest::Ping, until.since(self.shared.hedger.now()));
        Input::Pinged(matches!(timeout_at(self.shared.hedger.instant(until), pong).await, Ok(Ok(Ok(_)))))
    }

    /// Reads the request's key from an avoided node in the background, to find out whether it has recovered.
    pub(super) fn probe(&self, table: &RoutingTable, request: &ClientRequest, node: NodeId) {
        let hedger = Arc::clone(&self.shared.hedger);
        let Some(key) = request.keys().next() else { return };
        let Some(handle) = table.connection_to(node, key) else { return hedger.lock().forget(node) };
        let sent_at = hedger.now();
        let mut get = Get::new(key.clone());
        get.options.timeout_ms = CLIENT_PROBE_TIMEOUT.as_millis() as u32 * 9 / 10;
        get.options.send_time =
            Some(SendTime { sent_at_ms: (sent_at.0 / 1_000) as u32, max_delay_ms: PING_TIMEOUT.as_millis() as u16 });
        let get = ClientRequest::Single(Request::Get(get));
        let network_time = table.network_time(&get, &table.outside_region(&get));
        let limit = CLIENT_PROBE_TIMEOUT + network_time;
        let response = handle.submit(get, limit);
        tokio::spawn(async move {
            let has_responded = matches!(timeout(limit, response).await, Ok(Ok(Ok(_))));
            let now = hedger.now();
            hedger.lock().on_probe(node, has_responded.then(|| now.since(sent_at + network_time)), now);
        });
    }
}

/// Waits for one of a connection's `slots`, but only if the `backlog` has room, and only as long as the request would
/// still have time to finish.
async fn take_slot(slots: &Arc<Semaphore>, backlog: &Semaphore, deadline: Instant) -> Result<OwnedSemaphorePermit> {
    if let Ok(slot) = Arc::clone(slots).try_acquire_owned() {
        return Ok(slot);
    }
    let time_left = deadline - Instant::now();
    let give_up_at = deadline - time_left / 3;
    if let Ok(_place) = backlog.try_acquire()
        && let Ok(Ok(slot)) = timeout_at(give_up_at, Arc::clone(slots).acquire_owned()).await
        // A busy runtime may poll this task long after the slot was granted.
        && Instant::now() <= give_up_at
    {
        return Ok(slot);
    }
    // A retry would only join the same queue again.
    let retry_after_ms = u32::try_from(time_left.as_millis()).unwrap_or(u32::MAX);
    Err(ServerError::Overloaded { retry_after_ms, cause: None }.into())
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Duration;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    #[tokio::test(start_paused = true)]
    async fn full_backlog_rejects_without_waiting() {
        let started = Instant::now();
        let full = Arc::new(Semaphore::new(0));
        assert!(!take_slot(&full, &full, started + TIMEOUT).await.unwrap_err().may_have_written());
        assert_eq!(Instant::now(), started);
        assert!(
            take_slot(&Arc::new(Semaphore::new(1)), &full, started + TIMEOUT).await.is_ok(),
            "other connections still work"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn request_that_is_polled_too_late_is_not_sent() {
        let slots = Arc::new(Semaphore::new(0));
        let backlog = Semaphore::new(1);
        let mut waiting = pin!(take_slot(&slots, &backlog, Instant::now() + TIMEOUT));
        assert!(timeout_at(Instant::now(), &mut waiting).await.is_err());
        slots.add_permits(1);
        tokio::time::advance(TIMEOUT).await;
        assert!(!waiting.await.unwrap_err().may_have_written());
    }
}
