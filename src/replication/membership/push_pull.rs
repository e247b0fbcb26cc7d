//! Push-pull anti-entropy for the cluster state: two members send each other their member table and layouts over TCP,
//! and both merge what they receive.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::ring::LayoutId;
use sloop_wire::types::{Instant, NodeId};

use super::io::{ClusterState, Effect, ExchangeError, ExchangeId, MemberRequestId, MembershipEvent, Packet};
use super::member_table::MemberRecord;
use super::rejection::NodeRejection;
use super::rollback;
use super::state::MembershipState;
use super::timers::Env;

/// Minimum interval between two rate-limited exchanges with the same node.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// Number of members to contact when a shard has seen another layout, or when this node has left.
const FANOUT: usize = 3;

/// Maximum number of members that a change is pushed to directly. The others notice it through gossip.
const BROADCAST_FANOUT: usize = 16;

/// The exchanges that this node initiates.
#[derive(Debug, Default)]
pub(super) struct PushPull {
    in_flight: BTreeMap<ExchangeId, Exchange>,
    last_id: u64,
    /// When the last rate-limited exchange with each node started.
    last_started: BTreeMap<NodeId, Instant>,
}

#[derive(Debug)]
struct Exchange {
    to: Option<NodeId>,
    address: SocketAddr,
    /// Whether the exchange tells a remaining member that this node has left. The response shows whether that member
    /// has persisted the departure.
    announces_departure: bool,
}

impl PushPull {
    /// Starts an exchange if a gossip packet shows that its sender has a different layout or member table. So does a
    /// watermark that has gone back: the packet may just be late, but the sender can tell from the table.
    pub(super) fn on_packet(&mut self, state: &MembershipState, from: SocketAddr, packet: &Packet, env: &mut Env) {
        let is_behind =
            state.table.get(packet.sender).is_some_and(|record| packet.watermark < record.watermark.current);
        if is_behind
            || packet.layout != state.layouts.active().newest().id()
            || packet.table_digest != state.table.digest()
        {
            let address = packet.sender_identity().map_or(from, |sender| sender.address);
            self.start_rate_limited(state, packet.sender, address, env);
        }
    }

    /// Contacts a few members after a shard has seen a peer use layout `id`; the shard does not say which peer. During
    /// a layout change this is done even if `id` is already known, because some members may be a step ahead.
    pub(super) fn on_peer_layout(&mut self, state: &MembershipState, id: LayoutId, env: &mut Env) {
        let active = state.layouts.active();
        if id == active.current.id() && active.pending.is_none() {
            return;
        }
        for peer in live_peers(state).take(FANOUT) {
            self.start_rate_limited(state, peer.node, peer.boot.address, env);
        }
    }

    /// Merges the response to an exchange. Fails if this node must stop, for example because its departure is
    /// confirmed.
    pub(super) fn on_response(
        &mut self,
        state: &mut MembershipState,
        id: ExchangeId,
        result: Result<Box<ClusterState>, ExchangeError>,
        env: &mut Env,
    ) -> Result<(), NodeRejection> {
        let Some(exchange) = self.in_flight.remove(&id) else { return Ok(()) };
        match result {
            Ok(theirs) => {
                let is_removed = theirs.members.get(state.table.local_id()).is_some_and(MemberRecord::is_removed);
                if exchange.announces_departure && is_removed {
                    return Err(NodeRejection::Left { name: state.table.local_record().name.to_string() });
                }
                state.merge(exchange.to, &theirs, env)?;
            }
            Err(ExchangeError::WrongCluster { theirs }) => {
                env.report(MembershipEvent::WrongCluster { address: exchange.address, theirs });
            }
            Err(ExchangeError::Timeout) => {}
        }
        Ok(())
    }

    /// Pushes a change to other members. Those in the layouts come first, because a layout change waits for them.
    pub(super) fn broadcast(&mut self, state: &MembershipState, env: &mut Env) {
        let mut peers: Vec<&MemberRecord> = live_peers(state).collect();
        peers.sort_by_key(|peer| !state.layouts.active().contains(peer.node));
        for peer in peers.into_iter().take(BROADCAST_FANOUT) {
            self.start(state, Some(peer.node), peer.boot.address, env);
        }
    }

    /// If this node has left, announces that to the remaining members. This is repeated until one of them confirms it.
    pub(super) fn announce_departure(&mut self, state: &MembershipState, env: &mut Env) {
        if !state.table.local_record().is_removed() {
            return;
        }
        for peer in live_peers(state).filter(|peer| state.layouts.active().contains(peer.node)).take(FANOUT) {
            self.start_rate_limited(state, peer.node, peer.boot.address, env);
        }
    }

    /// Starts an exchange, unless one with the same node is in flight or has started recently.
    pub(super) fn start_rate_limited(
        &mut self,
        state: &MembershipState,
        to: NodeId,
        address: SocketAddr,
        env: &mut Env,
    ) {
        let now = env.now.instant;
        let is_recent = self.last_started.get(&to).is_some_and(|&last| now < last + MIN_INTERVAL);
        let is_in_flight = self.in_flight.values().any(|exchange| exchange.to == Some(to));
        if !is_recent && !is_in_flight {
            self.last_started.insert(to, now);
            self.start(state, Some(to), address, env);
        }
    }

    /// Starts an exchange with the node `to`, or with whichever node listens at `address`.
    pub(super) fn start(&mut self, state: &MembershipState, to: Option<NodeId>, address: SocketAddr, env: &mut Env) {
        self.last_id += 1;
        let id = ExchangeId(self.last_id);
        let request = Box::new(state.snapshot());
        env.effects.push(Effect::Exchange { id, to, address, request });
        // A member that is leaving too may stop before it has passed on the departure.
        let is_remaining = to.is_some_and(|node| state.layouts.active().contains(node));
        let announces_departure = is_remaining && state.table.local_record().is_removed() && state.is_durable();
        self.in_flight.insert(id, Exchange { to, address, announces_departure });
    }
}

/// Responds to an exchange with this node's state, and then merges the initiator's. Fails if this node must stop.
pub(super) fn on_request(
    state: &mut MembershipState,
    id: MemberRequestId,
    from: NodeId,
    theirs: &ClusterState,
    env: &mut Env,
) -> Result<(), NodeRejection> {
    let mut ours = state.snapshot();
    let has_left = theirs.members.get(from).is_some_and(MemberRecord::is_removed);
    if has_left && !state.is_durable() {
        // The sender stops as soon as its departure is confirmed, so the confirmation must survive a crash.
        ours.members.omit_if_removed(from);
    }
    env.effects.push(Effect::Respond { id, response: Box::new(ours) });
    rollback::report_rejected_image(&state.table, from, theirs, env);
    state.merge(Some(from), theirs, env)
}

/// Returns the other members that are up, sorted by id.
fn live_peers(state: &MembershipState) -> impl Iterator<Item = &MemberRecord> {
    let peers = state.table.iter().filter(|record| record.node != state.table.local_id() && !record.is_removed());
    peers.filter(|record| state.detector.is_up(record.node))
}
