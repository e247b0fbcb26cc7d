//! Tells a paused or partitioned peer from a busy one.
//!
//! A late response to a forwarded request says nothing about its coordinator, which may be waiting for other nodes. A
//! ping depends on nothing but the peer's core, so it counts towards the peer's health in place of that request.

use std::collections::{BTreeMap, BTreeSet};

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::PING_INTERVAL;
use sloop_wire::types::{Instant, NodeId};

use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::ring::Liveness;
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;

#[derive(Debug, Default)]
pub(crate) struct Pings {
    /// The last ping of each peer core.
    last: BTreeMap<PeerCore, Ping>,
    /// The cores that have responded to nothing since a ping failed.
    failed: BTreeSet<PeerCore>,
}

#[derive(Clone, Copy, Debug)]
enum Ping {
    Sent(Instant),
    Answered(Instant),
}

impl Pings {
    /// Returns since when a core has owed the response to a ping, and has sent no other.
    pub(crate) fn unanswered_since(&self, peer: PeerCore) -> Option<Instant> {
        if let Some(Ping::Sent(at)) = self.last.get(&peer) { Some(*at) } else { None }
    }

    pub(crate) fn has_failed(&self, peer: PeerCore) -> bool {
        self.failed.contains(&peer)
    }

    /// Restarts the timeout of a ping that is merely queued behind the requests that its peer is answering.
    pub(crate) fn on_response(&mut self, peer: PeerCore, now: Instant) {
        self.failed.remove(&peer);
        if let Some(Ping::Sent(at)) = self.last.get_mut(&peer) {
            *at = now;
        }
    }
}

impl ShardState {
    /// Pings a node whose response is late, unless another request has just done so.
    pub(crate) fn ping(&mut self, partition: Partition, node: NodeId) {
        let now = self.now.instant;
        let is_due = |ping: &Ping| matches!(ping, Ping::Answered(at) if now.since(*at) > PING_INTERVAL / 2);
        if let Some(peer) = self.peer_core((partition, node))
            && node != self.view.me
            && self.pings.last.get(&peer).is_none_or(is_due)
        {
            self.pings.last.insert(peer, Ping::Sent(now));
            self.send(node, partition, PeerRequest::Ping(partition), RpcPurpose::Ping(peer));
        }
    }

    /// Pings a member that is reported as down, so that no request has to find out whether that is true.
    pub(crate) fn ping_if_down(&mut self, node: NodeId) {
        if self.view.member(node).is_some_and(|member| member.liveness == Liveness::Down && !member.is_removed) {
            for partition in Vec::from_iter(self.partitions()) {
                self.ping(partition, node);
            }
        }
    }

    /// Handles the response to a ping, or the failure of the RPC.
    pub(crate) fn on_ping_response(&mut self, partition: Partition, peer: PeerCore, response: &PeerResult) {
        // Another core has responded on behalf of one that is stuck.
        if *response == Ok(PeerResponse::Rejected(Rejection::Timeout)) {
            return self.send(peer.0, partition, PeerRequest::Ping(partition), RpcPurpose::Ping(peer));
        }
        if response.is_err() {
            self.pings.failed.insert(peer);
        }
        self.pings.last.insert(peer, Ping::Answered(self.now.instant));
    }
}
