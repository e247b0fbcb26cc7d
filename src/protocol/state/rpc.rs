//! Requests to peers that have no response yet, and their timeouts.

use std::collections::VecDeque;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use super::ShardState;
use super::continuations::{About, Requester};
use crate::ids::PeerRequestId;
use crate::io::{Effect, SenderState};
use crate::limits::PEER_REQUEST_TIMEOUT;
use crate::peer::{NoResponse, PeerRequest, PeerResponse, Refused, Traffic};
use crate::table::Table;

/// All requests to peers that have no response yet.
#[derive(Debug)]
pub(crate) struct PeerRequests {
    pending: Table<PeerRequestId, PendingPeerRequest>,
    begun: u64,
    /// Requests by their timeout, in order.
    timeouts: VecDeque<(Instant, PeerRequestId)>,
}

/// A request that has no response yet.
#[derive(Debug)]
pub(crate) struct PendingPeerRequest {
    pub(crate) to: NodeId,
    peer: PeerCore,
    pub(crate) partition: Partition,
    since: Instant,
    pub(crate) about: About,
}

impl PendingPeerRequest {
    /// Whether the request brings or fetches sets of this partition.
    fn carries(&self, partition: Partition) -> bool {
        self.partition == partition
            && !matches!(self.about, About::Forward(..) | About::Collect(_) | About::Same(_) | About::Gains(_))
    }
}

impl PeerRequests {
    /// No requests in flight. The table hashes by `seed`.
    pub(crate) fn new(seed: u64) -> PeerRequests {
        PeerRequests { pending: Table::new(seed), begun: 0, timeouts: VecDeque::new() }
    }

    /// The requests that bring or fetch sets of the partition.
    pub(crate) fn of(&self, partition: Partition) -> Vec<PeerRequestId> {
        self.pending.keys_of(|request| request.carries(partition))
    }

    /// Forgets forwarded requests whose client has a reply already.
    pub(crate) fn forget(&mut self, is_waiting: impl Fn(&Requester) -> bool) {
        self.pending.retain(|request| match &request.about {
            About::Forward(requester, _) => is_waiting(requester),
            _ => true,
        });
    }

    /// The number of requests in flight, without comparisons, since anti-entropy never ends.
    pub(crate) fn in_flight(&self) -> usize {
        self.pending.keys_of(|request| !matches!(request.about, About::Same(_))).len()
    }
}

impl About {
    fn traffic(&self) -> Traffic {
        match self {
            About::Read(..) | About::List(..) | About::Copy(..) | About::Forward(..) => Traffic::Request,
            About::Hint(_) => Traffic::Hint,
            About::Synced(_, traffic) => *traffic,
            About::Lacking(_) | About::Repair => Traffic::Repair,
            About::Same(_) | About::Gains(_) | About::Collect(_) => Traffic::Check,
        }
    }
}

impl ShardState {
    /// Sends a request to a peer. The request times out after [`PEER_REQUEST_TIMEOUT`]; a forwarded request has the
    /// timeout of its client.
    pub(crate) fn request(&mut self, to: NodeId, partition: Partition, request: PeerRequest, about: About) {
        self.peer_requests.begun += 1;
        let id = PeerRequestId(self.peer_requests.begun);
        let deadline = match &request {
            PeerRequest::Forward(request) => self.now.instant + request.timeout(),
            _ => {
                let deadline = self.now.instant + PEER_REQUEST_TIMEOUT;
                self.peer_requests.timeouts.push_back((deadline, id));
                deadline
            }
        };
        // A node that is not a member has left: its responses are of no use.
        let peer = self.peering((partition, to)).unwrap_or((to, self.id));
        if request.is_urgent() {
            self.peers.on_request(peer, self.now.instant);
        }
        let (since, traffic) = (self.now.instant, about.traffic());
        self.peer_requests.pending.insert(id, PendingPeerRequest { to, peer, partition, since, about });
        let (layout, reads) = (self.view.newest_layout_id(), self.view.reads_use_newest());
        let sender = SenderState { layout, reads, round: self.fences.drained(partition) };
        self.effects.push(Effect::PeerRequest { to, partition, id, sender, request, traffic, deadline });
    }

    /// The core that responds to a request is saturated.
    pub(crate) fn on_peer_saturated(&mut self, id: PeerRequestId) {
        if let Some(request) = self.peer_requests.pending.get(&id) {
            self.peers.on_saturated(request.peer, self.now.instant);
        }
    }

    /// A peer has responded, or will not respond. Returns the request, unless it has timed out.
    pub(crate) fn on_response(
        &mut self,
        id: PeerRequestId,
        response: &Result<PeerResponse, NoResponse>,
    ) -> Option<PendingPeerRequest> {
        let request = self.peer_requests.pending.remove(&id)?;
        match response {
            Ok(response) => {
                let is_read = matches!(response, PeerResponse::Set(_) | PeerResponse::Same);
                self.peers.on_response(request.peer, is_read.then(|| self.now.instant.since(request.since)));
            }
            Err(NoResponse::NotSent | NoResponse::Lost) => self.peers.on_lost(request.peer),
            Err(NoResponse::NotTaken) => {}
        }
        match response {
            Ok(PeerResponse::Refused(Refused::Layout(stamp))) => self.effects.push(Effect::Compare(*stamp)),
            Ok(PeerResponse::Refused(Refused::Round(round))) if !matches!(request.about, About::Collect(_)) => {
                self.fences.on_drained(request.partition, *round);
            }
            _ => {}
        }
        Some(request)
    }

    /// Removes and returns the next request that has timed out.
    pub(crate) fn next_timed_out(&mut self) -> Option<PendingPeerRequest> {
        while let Some((_, id)) = self.peer_requests.timeouts.pop_front_if(|(until, _)| *until <= self.now.instant) {
            if let Some(request) = self.peer_requests.pending.remove(&id) {
                return Some(request);
            }
        }
        None
    }
}
