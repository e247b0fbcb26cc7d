//! Sends the RPCs of repair sessions and hints around a cut link, through a *relay*: any member that reaches both ends.
//!
//! Like a [gateway](super::gateway), the relay stores and decides nothing. The request keeps its sender's layout and GC
//! round, so the receiver treats it like one that was delayed in the network.
//!
//! Only work that must not wait for the link starts while it is cut: the steps of a layout change that follow the
//! transfers, barriers, and the handoff of a node that is leaving.

use std::collections::BTreeMap;

use sloop_wire::types::{Instant, NodeId};

use crate::ids::{ClusterVersion, TicketId};
use crate::io::{Effect, SenderState};
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection, Traffic};
use crate::ring::Standing;
use crate::state::ShardState;
use crate::state::continuations::{ReplyTo, Requester, RpcPurpose};
use crate::state::rpc::SendOptions;
use crate::state::verdict::Verdict;

/// When an RPC to a node last failed through each relay, keyed by the node and the relay.
#[derive(Debug, Default)]
pub(crate) struct RelayFailures(BTreeMap<(NodeId, NodeId), Instant>);

impl RelayFailures {
    /// Records the result of an RPC to `node` through `relay`.
    pub(super) fn record(&mut self, now: Instant, (node, relay): (NodeId, NodeId), result: &PeerResult) {
        if matches!(result, Err(_) | Ok(PeerResponse::Rejected(_))) {
            self.0.insert((node, relay), now);
        }
    }

    /// Forgets the failures of a node to which there is a link again.
    pub(super) fn on_connected(&mut self, node: NodeId) {
        self.0.retain(|(other, _), _| *other != node);
    }
}

impl ShardState {
    /// Returns the relay for a node that is up, but has no link to this one. Nothing tells which members reach it, so
    /// this is the nearest one until that fails, and then the one that has not failed for the longest time.
    pub(crate) fn relay_for(&self, node: NodeId) -> Option<NodeId> {
        let view = &*self.view;
        if view.version < ClusterVersion::SIXTH || self.node_verdict(node) != Verdict::Unreachable {
            return None;
        }
        let members = view.members.iter().map(|member| member.node);
        let relays = members.filter(|relay| *relay != view.me && self.node_verdict(*relay) < Verdict::Silent);
        relays.min_by_key(|relay| (self.relay_failures.0.get(&(node, *relay)), view.rtt(*relay)))
    }

    /// Returns whether this node has been dropped from the layout, and cannot exit until it has handed off its data.
    pub(crate) fn is_leaving(&self) -> bool {
        self.view.record(self.view.me).is_some_and(|record| record.standing == Standing::Leaving)
    }

    /// Sends a peer's request on to `node`. The RPC always ends, so the response needs no timeout here. The request's
    /// partition may belong to another shard.
    pub(crate) fn relay(&mut self, reply_to: ReplyTo, sender: SenderState, node: NodeId, request: PeerRequest) {
        let Requester::Peer(ticket) = reply_to.requester else { unreachable!("only peers ask for a relay") };
        if node == self.view.me || self.node_verdict(node) >= Verdict::Unreachable {
            return self.respond(reply_to.requester, PeerResponse::Rejected(Rejection::NoRoute));
        }
        let timeout = reply_to.arrival.deadline.since(self.now.instant);
        let options = SendOptions { sender: Some(sender), timeout, is_repeat: false };
        let partition = request.partition(self.ring);
        // Barriers wait for comparisons, which must therefore not queue behind values.
        let is_check = matches!(request, PeerRequest::Compare(_) | PeerRequest::Offer(_));
        let traffic = if is_check { Traffic::Check } else { Traffic::Repair };
        self.send_with(node, partition, request, RpcPurpose::Relayed(ticket, traffic), options);
    }

    /// Returns the result of a relayed request to its sender, which slows its hints down if the target `is_saturated`.
    pub(crate) fn on_relayed(&mut self, ticket: TicketId, result: PeerResult, is_saturated: bool) {
        let response = result.unwrap_or(PeerResponse::Rejected(Rejection::NoRoute));
        self.effects.push(Effect::PeerResponse { ticket, response, is_saturated });
    }
}
