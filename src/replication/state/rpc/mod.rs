//! Outgoing RPCs to peers.
//!
//! An RPC has no timeout here, because only its link knows whether it is still moving. It ends with the peer's
//! response, or when the link fails it for lack of progress.

pub(crate) mod gateway;
pub(crate) mod network_time;
pub(crate) mod offers;
pub(crate) mod pings;
pub(crate) mod relay;

use std::time::Duration;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{EXTRA_REPLICA_WAIT, PEER_REQUEST_TIMEOUT};
use sloop_wire::types::{Instant, NodeId};

use super::ShardState;
use super::continuations::{RequestRpc, Requester, RpcPurpose};
use crate::collections::table::Table;
use crate::ids::PeerRequestId;
use crate::io::{Effect, SenderState};
use crate::limits::FIRST_ANNOUNCEMENT_DELAY;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection, RpcError, Traffic};
use crate::state::rpc::offers::{Offered, Offers};

/// The RPCs in flight.
#[derive(Debug)]
pub(crate) struct Rpcs {
    pending: Table<PeerRequestId, PendingRpc>,
    last_id: u64,
}

/// An RPC that has no response yet.
#[derive(Debug)]
pub(crate) struct PendingRpc {
    pub(crate) to: NodeId,
    /// The core that gets the request first: one of `to`, or of a [relay].
    peer: PeerCore,
    pub(crate) partition: Partition,
    sent_at: Instant,
    /// The time of sending plus the round trips that the RPC needs.
    due_at: Instant,
    /// Whether a late response counts against the peer's health.
    is_prompt: bool,
    /// Whether the response says that its sender is saturated.
    pub(crate) is_saturated: bool,
    pub(crate) purpose: RpcPurpose,
}

/// How an RPC differs from the usual.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SendOptions {
    /// The state of the node on whose behalf the request is sent, if that is not this one.
    pub(crate) sender: Option<SenderState>,
    /// The time that the peer has after the request has arrived. It gets at least [`PEER_REQUEST_TIMEOUT`].
    pub(crate) timeout: Duration,
    /// Whether the peer may already have this merge, which is then offered first if it is large.
    pub(crate) is_repeat: bool,
}

impl PendingRpc {
    /// Returns whether the RPC sends or fetches versions of this partition.
    fn carries_versions_of(&self, partition: Partition) -> bool {
        self.partition == partition
            && !matches!(
                self.purpose,
                RpcPurpose::Coordinator(_, RequestRpc::Forward { .. } | RequestRpc::Probe | RequestRpc::Changes)
                    | RpcPurpose::Coordinator(_, RequestRpc::Gather(_))
                    | RpcPurpose::Gather(_)
                    | RpcPurpose::Propose(..)
                    | RpcPurpose::QuorumRead(_)
                    | RpcPurpose::Ping(_)
                    | RpcPurpose::LagProbe(_)
                    | RpcPurpose::Announcement
                    | RpcPurpose::Withdrawal
                    | RpcPurpose::CountHints(_)
                    | RpcPurpose::HintPoll(_)
                    | RpcPurpose::Gc(_)
                    | RpcPurpose::Compare(_)
                    | RpcPurpose::TransferCheck(_)
                    | RpcPurpose::CopyCheck(_)
                    | RpcPurpose::Recover(_)
            )
    }
}

impl Rpcs {
    pub(crate) fn new(seed: u64) -> Rpcs {
        Rpcs { pending: Table::new(seed), last_id: 0 }
    }

    /// Returns the RPCs that send or fetch versions of the partition.
    pub(crate) fn carrying_versions_of(&self, partition: Partition) -> Vec<PeerRequestId> {
        self.pending.keys_where(|request| request.carries_versions_of(partition))
    }

    /// Returns whether a repair session is waiting for a peer's response about the partition.
    pub(crate) fn is_pulling(&self, partition: Partition) -> bool {
        let is_pull = |rpc: &PendingRpc| rpc.partition == partition && matches!(rpc.purpose, RpcPurpose::Session(..));
        !self.pending.keys_where(is_pull).is_empty()
    }

    /// Drops the forwarding RPCs of requests that have already been answered.
    pub(crate) fn retain_requests(&mut self, is_waiting: impl Fn(&Requester) -> bool) {
        self.pending.retain(|request| match &request.purpose {
            RpcPurpose::Coordinator(requester, RequestRpc::Forward { .. }) => is_waiting(requester),
            _ => true,
        });
    }

    /// Returns the number of RPCs in flight. Comparisons and probes are excluded, because they are periodic.
    pub(crate) fn in_flight(&self) -> usize {
        self.pending
            .keys_where(|request| {
                !matches!(request.purpose, RpcPurpose::Compare(_) | RpcPurpose::LagProbe(_) | RpcPurpose::HintPoll(_))
            })
            .len()
    }
}

impl RpcPurpose {
    fn may_use_relay(&self) -> bool {
        matches!(
            self,
            RpcPurpose::Session(..)
                | RpcPurpose::Push(..)
                | RpcPurpose::TransferCheck(_)
                | RpcPurpose::Gather(_)
                | RpcPurpose::Hint(_)
        )
    }

    fn traffic(&self) -> Traffic {
        match self {
            RpcPurpose::Coordinator(..) | RpcPurpose::ToGateway(..) | RpcPurpose::PassedOn(_) => Traffic::Request,
            RpcPurpose::Propose(..) | RpcPurpose::Vote(..) | RpcPurpose::Ping(_) => Traffic::Request,
            RpcPurpose::QuorumRead(_) | RpcPurpose::Withdrawal => Traffic::Request,
            RpcPurpose::Hint(_) => Traffic::Hint,
            RpcPurpose::Session(_, traffic) | RpcPurpose::Relayed(_, traffic) => *traffic,
            RpcPurpose::Recover(_) | RpcPurpose::CountHints(_) | RpcPurpose::HintPoll(_) => Traffic::Check,
            RpcPurpose::Gather(_) => Traffic::Check,
            RpcPurpose::Copy(_) | RpcPurpose::Push(..) | RpcPurpose::ReadRepair => Traffic::Repair,
            RpcPurpose::Compare(_) | RpcPurpose::TransferCheck(_) | RpcPurpose::Gc(_) => Traffic::Check,
            RpcPurpose::Announcement | RpcPurpose::CopyCheck(_) | RpcPurpose::LagProbe(_) => Traffic::Check,
        }
    }
}

impl ShardState {
    /// Sends an RPC to a peer. Background work only [offers](crate::state::rpc::offers) a large merge at first.
    pub(crate) fn send(&mut self, to: NodeId, partition: Partition, request: PeerRequest, purpose: RpcPurpose) {
        self.send_with(to, partition, request, purpose, SendOptions::default());
    }

    /// Like [`ShardState::send`], with options.
    pub(crate) fn send_with(
        &mut self,
        to: NodeId,
        partition: Partition,
        mut request: PeerRequest,
        purpose: RpcPurpose,
        options: SendOptions,
    ) {
        self.rpcs.last_id += 1;
        let id = PeerRequestId(self.rpcs.last_id);
        let first_hop = if purpose.may_use_relay() { self.relay_for(to).unwrap_or(to) } else { to };
        // A node that is not a member has left the cluster, so any core will do for tracking its health.
        let peer = self.peer_core((partition, first_hop)).unwrap_or((first_hop, self.core));
        let network_time = match &request {
            PeerRequest::Forward(request) => self.forward_network_time(to, partition, request),
            _ => self.network_time(to),
        };
        let due_at = self.now.instant + network_time;
        let traffic = purpose.traffic();
        let is_prompt = traffic == Traffic::Request && request.expects_prompt_response();
        if is_prompt {
            let is_gateway = matches!(purpose, RpcPurpose::ToGateway(..));
            self.peers.on_request(peer, if is_gateway { due_at + EXTRA_REPLICA_WAIT } else { due_at });
        }
        let time_upper_bound = matches!(purpose, RpcPurpose::Propose(..)).then(|| self.time_upper_bound());
        let is_second_hop = matches!(purpose, RpcPurpose::Propose(Requester::Peer(_), _));
        let sent_at = self.now.instant;
        let rpc = PendingRpc { to, peer, partition, sent_at, due_at, is_prompt, is_saturated: false, purpose };
        self.rpcs.pending.insert(id, rpc);
        let sender = options.sender.unwrap_or_else(|| SenderState {
            layout: self.view.newest_layout_id(),
            reads_use_layout: self.view.reads_use_newest(),
            is_restricted: self.view.is_restricted(self.view.me, partition),
            gc_round: self.fences.drained_round(partition),
            time_upper_bound,
            is_second_hop,
        });
        let timeout = options.timeout.max(PEER_REQUEST_TIMEOUT);
        // A merge that is relayed has been offered by its sender.
        let is_offered = (traffic != Traffic::Request && options.sender.is_none()) || options.is_repeat;
        let offer = match &mut request {
            // A merge that is passed on has been stripped by its sender.
            PeerRequest::Merge(merge) if merge.splice.is_some() && options.sender.is_none() => {
                let spliced = merge.take_spliced().filter(|it| self.offers.may_splice(to, &it.key, sent_at));
                spliced.map(|spliced| (PeerRequest::Merge(spliced), traffic))
            }
            PeerRequest::Merge(merge) if is_offered && merge.versions.is_large() => {
                Some((Offers::of_merge(merge), Traffic::Check))
            }
            PeerRequest::Vote(vote) => {
                let spliced = vote.take_spliced().filter(|_| self.offers.has_room_for_write(to));
                spliced.map(|spliced| (PeerRequest::Vote(spliced), traffic))
            }
            _ => None,
        };
        let Some((offer, offer_traffic)) = offer else {
            return self.transmit((partition, to, first_hop), id, sender, request, traffic, timeout);
        };
        self.offers.withhold(id, Offered { to, request, sender, traffic, timeout });
        self.transmit((partition, to, first_hop), id, sender, offer, offer_traffic, timeout);
    }

    fn transmit(
        &mut self,
        (partition, to, first_hop): (Partition, NodeId, NodeId),
        id: PeerRequestId,
        sender: SenderState,
        mut request: PeerRequest,
        traffic: Traffic,
        timeout: Duration,
    ) {
        let now = self.now.instant;
        let mut deadline = now + timeout;
        match &request {
            PeerRequest::Forward(request) => deadline = now + request.timeout(),
            PeerRequest::Merge(merge) if merge.versions.is_large() => {
                let receivers = [&[to], &merge.pass_to[..]].concat();
                self.offers.on_sent(id, receivers, &merge.key, now + FIRST_ANNOUNCEMENT_DELAY);
            }
            PeerRequest::Vote(vote) if vote.register().is_some_and(|register| register.is_large()) => {
                // A node that has forwarded the request must know before its pings queue up behind the value.
                self.offers.on_sent(id, vec![to], &vote.key, now);
            }
            _ => {}
        }
        if first_hop != to {
            request = PeerRequest::Relay(to, Box::new(request));
        }
        self.effects.push(Effect::PeerRequest { to: first_hop, partition, id, sender, request, traffic, deadline });
    }

    /// Tells the receivers of large merges that these are still on their way.
    pub(crate) fn announce_large_merges(&mut self) {
        for (receivers, key) in self.offers.on_tick(self.now.instant) {
            let partition = self.ring.partition(&key);
            let has_gateway = receivers.len() > 1;
            for to in receivers {
                // Only these responses tell a paused gateway from one that is still receiving the merge.
                if has_gateway && let Some(peer) = self.peer_core((partition, to)) {
                    self.peers.on_request(peer, self.now.instant + self.network_time(to));
                }
                self.send(to, partition, PeerRequest::Sending(key.clone()), RpcPurpose::Announcement);
            }
        }
    }

    /// Records a new connection to a node. That does not make up for responses that it still owes.
    pub(crate) fn on_connected(&mut self, node: NodeId) {
        self.peers.on_connected(node);
        self.relay_failures.on_connected(node);
        self.sloppy_writes.on_connected(node);
        self.poll_fallbacks();
        self.needed_voters.retain(|(other, _)| *other != node);
        self.ping_if_down(node);
        for id in self.rpcs.pending.keys_where(|rpc| rpc.to == node && rpc.is_prompt) {
            if let Some(rpc) = self.rpcs.pending.get(&id) {
                self.peers.on_request(rpc.peer, rpc.due_at.max(self.now.instant));
            }
        }
    }

    /// Records that the peer core that is serving an RPC is saturated, or its relay.
    pub(crate) fn on_peer_saturated(&mut self, id: PeerRequestId) {
        if let Some(request) = self.rpcs.pending.get_mut(&id) {
            request.is_saturated = true;
            if request.peer.0 == request.to {
                self.peers.on_saturated(request.peer, self.now.instant);
            }
            // Quorums form without the target, so this shard's request latency does not reveal the target's overload.
            self.throttle.is_target_saturated |= matches!(request.purpose, RpcPurpose::Hint(_));
        }
    }

    /// Completes an RPC, and updates the peer's health and latency. Returns `None` if nothing waits for the RPC, or if
    /// it was an offer and continues with the whole request.
    pub(crate) fn complete_rpc(&mut self, id: PeerRequestId, response: &PeerResult) -> Option<PendingRpc> {
        let request = self.rpcs.pending.remove(&id)?;
        let (first_hop, _) = request.peer;
        if first_hop != request.to {
            self.relay_failures.record(self.now.instant, (request.to, first_hop), response);
        }
        if let Some(offered) = self.offers.on_response(id).filter(|offered| offered.is_needed_after(response)) {
            let Offered { request: whole, sender, traffic, timeout, .. } = offered;
            if let (PeerRequest::Merge(merge), Ok(PeerResponse::Rejected(Rejection::NoBase))) = (&whole, response) {
                self.offers.on_splice_refused(&merge.key, self.now.instant);
            }
            // The RPC keeps its id, by which garbage collection may be waiting for it.
            self.transmit((request.partition, request.to, first_hop), id, sender, whole, traffic, timeout);
            self.rpcs.pending.insert(id, request);
            return None;
        }
        match response {
            // The cores of this node have no health.
            _ if request.to == self.view.me => {}
            // The response says nothing about the health of a relay.
            Ok(_) if first_hop != request.to => {}
            // A core that answers probes may still be late with everything that needs its disk.
            Ok(_) if matches!(request.purpose, RpcPurpose::LagProbe(_) | RpcPurpose::HintPoll(_)) => {}
            Ok(PeerResponse::Rejected(Rejection::Timeout)) => self.peers.on_timeout(request.peer, self.now.instant),
            Ok(response) => {
                let is_read = matches!(
                    response,
                    PeerResponse::Versions(_) | PeerResponse::DigestMatch | PeerResponse::Promise { .. }
                );
                let latency = self.now.instant.since(request.sent_at).saturating_sub(self.rtt(request.to));
                self.peers.on_response(request.peer, is_read.then_some(latency));
                self.pings.on_response(request.peer, self.now.instant);
                if request.due_at > request.sent_at
                    && let RpcPurpose::Coordinator(Requester::Client(client), _)
                    | RpcPurpose::QuorumRead(Requester::Client(client))
                    | RpcPurpose::ToGateway(Requester::Client(client), ..) = request.purpose
                {
                    self.network_waits.record(client, request.sent_at, request.due_at.min(self.now.instant));
                }
            }
            Err(RpcError::NotConnected | RpcError::Lost) => self.peers.on_disconnected(request.peer),
            Err(RpcError::NotAccepted) => {}
        }
        if let Ok(response) = response {
            self.time_peer_write(&request, response);
            self.learn_from_rejection(&request, response);
        }
        Some(request)
    }

    /// Records how long a peer took to store a record that this shard has logged too.
    #[inline]
    fn time_peer_write(&mut self, request: &PendingRpc, response: &PeerResponse) {
        if !matches!(request.purpose, RpcPurpose::Vote(..) | RpcPurpose::Coordinator(_, RequestRpc::Replicate { .. })) {
            return;
        }
        let is_stored = match response {
            PeerResponse::Stored => true,
            // Only the first prepare of a ballot is logged.
            PeerResponse::Promise { .. } if !self.is_acceptor_durable(request.partition) => true,
            PeerResponse::Rejected(Rejection::Timeout | Rejection::Overloaded) => false,
            _ => return,
        };
        let latency = is_stored.then(|| self.now.instant.since(request.due_at));
        self.wal_delay.on_peer_write(request.to, request.sent_at, latency);
    }

    /// Catches up with the layout or GC round for which a peer has rejected an RPC.
    fn learn_from_rejection(&mut self, request: &PendingRpc, response: &PeerResponse) {
        match response {
            PeerResponse::Rejected(Rejection::LayoutMismatch(layout)) => self.effects.push(Effect::SyncLayout(*layout)),
            PeerResponse::Rejected(Rejection::StaleRound(round))
                if !matches!(
                    request.purpose,
                    RpcPurpose::Gc(_) | RpcPurpose::PassedOn(_) | RpcPurpose::Relayed(..)
                ) =>
            {
                self.fences.on_drained(request.partition, *round);
            }
            PeerResponse::PerReplica(responses) => {
                for (_, response) in responses {
                    self.learn_from_rejection(request, response);
                }
            }
            _ => {}
        }
    }
}
