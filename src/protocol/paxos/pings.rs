//! Tells a paused or partitioned peer from a busy one. Failing over from a proposer that is merely slow would start a
//! ballot, and slow it down further.

use std::collections::BTreeMap;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, NodeId};

use crate::limits::{PING_INTERVAL, PING_TIMEOUT};
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection};
use crate::state::ShardState;
use crate::state::continuations::RpcPurpose;

/// The last ping of each peer core.
#[derive(Debug, Default)]
pub(crate) struct Pings(BTreeMap<PeerCore, Ping>);

#[derive(Clone, Copy, Debug)]
enum Ping {
    Sent(Instant),
    Answered(Instant),
}

impl Pings {
    /// Whether a node is this one, or is reachable and has not left a ping unanswered for [`PING_TIMEOUT`].
    pub(super) fn responds(&self, state: &ShardState, partition: Partition, node: NodeId) -> bool {
        let is_silent = || match state.peer_core((partition, node)).and_then(|peer| self.0.get(&peer)) {
            Some(Ping::Sent(at)) => state.now.instant.since(*at) >= PING_TIMEOUT + state.network_time(node),
            _ => false,
        };
        node == state.view.me || (state.can_reach(partition, node) && !is_silent())
    }

    /// Pings a node whose response is late, unless another request has just done so. Returns [`Pings::responds`].
    pub(super) fn check(&mut self, state: &mut ShardState, partition: Partition, node: NodeId) -> bool {
        let now = state.now.instant;
        if let Some(peer) = state.peer_core((partition, node))
            && node != state.view.me
            && self
                .0
                .get(&peer)
                .is_none_or(|ping| matches!(ping, Ping::Answered(at) if now.since(*at) > PING_INTERVAL / 2))
        {
            self.0.insert(peer, Ping::Sent(now));
            state.send(node, partition, PeerRequest::Ping(partition), RpcPurpose::Ping(peer));
        }
        self.responds(state, partition, node)
    }

    /// Handles the response to a ping, or the failure of the RPC.
    pub(crate) fn on_response(
        &mut self,
        state: &mut ShardState,
        partition: Partition,
        peer: PeerCore,
        response: &PeerResult,
    ) {
        // Another core has responded on behalf of one that is stuck.
        if *response == Ok(PeerResponse::Rejected(Rejection::Timeout)) {
            return state.send(peer.0, partition, PeerRequest::Ping(partition), RpcPurpose::Ping(peer));
        }
        self.0.insert(peer, Ping::Answered(state.now.instant));
    }
}
