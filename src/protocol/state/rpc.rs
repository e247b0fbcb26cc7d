//! Outgoing RPCs to peers, and their timeouts.

use std::collections::VecDeque;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::ShardState;
use super::continuations::{RequestRpc, Requester, RpcPurpose};
use crate::ids::PeerRequestId;
use crate::io::{Effect, SenderState};
use crate::limits::PEER_REQUEST_TIMEOUT;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection, RpcError, Traffic};
use crate::table::Table;

/// The RPCs in flight.
#[derive(Debug)]
pub(crate) struct Rpcs {
    pending: Table<PeerRequestId, PendingRpc>,
    last_id: u64,
    /// Deadlines in ascending order.
    timeouts: VecDeque<(Instant, PeerRequestId)>,
}

/// An RPC that has no response yet.
#[derive(Debug)]
pub(crate) struct PendingRpc {
    pub(crate) to: NodeId,
    peer: PeerCore,
    pub(crate) partition: Partition,
    sent_at: Instant,
    /// The time of sending plus the round trips that the RPC needs.
    due_at: Instant,
    pub(crate) purpose: RpcPurpose,
}

impl PendingRpc {
    /// Returns whether the RPC sends or fetches versions of this partition.
    fn carries_versions_of(&self, partition: Partition) -> bool {
        self.partition == partition
            && !matches!(
                self.purpose,
                RpcPurpose::Coordinator(_, RequestRpc::Forward { .. })
                    | RpcPurpose::Gc(_)
                    | RpcPurpose::Compare(_)
                    | RpcPurpose::TransferCheck(_)
            )
    }
}

impl Rpcs {
    pub(crate) fn new(seed: u64) -> Rpcs {
        Rpcs { pending: Table::new(seed), last_id: 0, timeouts: VecDeque::new() }
    }

    /// Returns the RPCs that send or fetch versions of the partition.
    pub(crate) fn carrying_versions_of(&self, partition: Partition) -> Vec<PeerRequestId> {
        self.pending.keys_where(|request| request.carries_versions_of(partition))
    }

    /// Drops the forwarding RPCs of requests that have already been answered.
    pub(crate) fn retain_requests(&mut self, is_waiting: impl Fn(&Requester) -> bool) {
        self.pending.retain(|request| match &request.purpose {
            RpcPurpose::Coordinator(requester, RequestRpc::Forward { .. }) => is_waiting(requester),
            _ => true,
        });
    }

    /// Returns the number of RPCs in flight. Comparisons are excluded, because anti-entropy never stops.
    pub(crate) fn in_flight(&self) -> usize {
        self.pending.keys_where(|request| !matches!(request.purpose, RpcPurpose::Compare(_))).len()
    }
}

impl RpcPurpose {
    fn traffic(&self) -> Traffic {
        match self {
            RpcPurpose::Coordinator(..) => Traffic::Request,
            RpcPurpose::Hint(_) => Traffic::Hint,
            RpcPurpose::Session(_, traffic) => *traffic,
            RpcPurpose::Push(_) | RpcPurpose::ReadRepair => Traffic::Repair,
            RpcPurpose::Compare(_) | RpcPurpose::TransferCheck(_) | RpcPurpose::Gc(_) => Traffic::Check,
        }
    }
}

impl ShardState {
    /// Sends an RPC to a peer. It times out after [`PEER_REQUEST_TIMEOUT`], except for a forwarded request, which has
    /// its client's timeout.
    pub(crate) fn send(&mut self, to: NodeId, partition: Partition, request: PeerRequest, purpose: RpcPurpose) {
        self.rpcs.last_id += 1;
        let id = PeerRequestId(self.rpcs.last_id);
        let deadline = match &request {
            PeerRequest::Forward(request) => self.now.instant + request.timeout(),
            _ => {
                let deadline = self.now.instant + PEER_REQUEST_TIMEOUT;
                self.rpcs.timeouts.push_back((deadline, id));
                deadline
            }
        };
        // A node that is not a member has left the cluster, so any core will do for tracking its health.
        let peer = self.peer_core((partition, to)).unwrap_or((to, self.core));
        let network_time = match &request {
            PeerRequest::Forward(request) => self.forward_network_time(to, partition, request),
            _ => self.network_time(to),
        };
        let due_at = self.now.instant + network_time;
        if request.expects_prompt_response() {
            self.peers.on_request(peer, due_at);
        }
        let traffic = purpose.traffic();
        self.rpcs.pending.insert(id, PendingRpc { to, peer, partition, sent_at: self.now.instant, due_at, purpose });
        let sender = SenderState {
            layout: self.view.newest_layout_id(),
            reads_use_layout: self.view.reads_use_newest(),
            gc_round: self.fences.drained_round(partition),
        };
        self.effects.push(Effect::PeerRequest { to, partition, id, sender, request, traffic, deadline });
    }

    /// Records that the peer core that is serving an RPC is saturated.
    pub(crate) fn on_peer_saturated(&mut self, id: PeerRequestId) {
        if let Some(request) = self.rpcs.pending.get(&id) {
            self.peers.on_saturated(request.peer, self.now.instant);
        }
    }

    /// Completes an RPC, and updates the peer's health and latency. Returns `None` if the RPC has already timed out.
    pub(crate) fn complete_rpc(&mut self, id: PeerRequestId, response: &PeerResult) -> Option<PendingRpc> {
        let request = self.rpcs.pending.remove(&id)?;
        match response {
            Ok(response) => {
                let is_read = matches!(response, PeerResponse::Versions(_) | PeerResponse::DigestMatch);
                let latency = self.now.instant.since(request.sent_at).saturating_sub(self.rtt(request.to));
                self.peers.on_response(request.peer, is_read.then_some(latency));
                if request.due_at > request.sent_at
                    && let RpcPurpose::Coordinator(Requester::Client(client), _) = request.purpose
                {
                    self.network_waits.record(client, request.sent_at, request.due_at.min(self.now.instant));
                }
            }
            Err(RpcError::NotConnected | RpcError::Lost) => self.peers.on_disconnected(request.peer),
            Err(RpcError::NotAccepted) => {}
        }
        match response {
            Ok(PeerResponse::Rejected(Rejection::LayoutMismatch(layout))) => {
                self.effects.push(Effect::SyncLayout(*layout))
            }
            Ok(PeerResponse::Rejected(Rejection::StaleRound(round)))
                if !matches!(request.purpose, RpcPurpose::Gc(_)) =>
            {
                self.fences.on_drained(request.partition, *round);
            }
            _ => {}
        }
        Some(request)
    }

    /// Removes and returns the next RPC that has timed out.
    pub(crate) fn pop_timed_out_rpc(&mut self) -> Option<PendingRpc> {
        while let Some((_, id)) = self.rpcs.timeouts.pop_front_if(|(deadline, _)| *deadline <= self.now.instant) {
            if let Some(request) = self.rpcs.pending.remove(&id) {
                return Some(request);
            }
        }
        None
    }
}
