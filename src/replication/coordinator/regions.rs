//! Sends a write to each other region once, like Cassandra's forwarding within a remote datacenter. One replica there,
//! the *gateway*, passes it on and returns the responses of its region (`state/rpc/gateway.rs`).
//!
//! ```text
//!   coordinator ── merge, pass to e and f ──▶ gateway d ──┬── merge ──▶ replica e
//!               ◀── d, e and f have stored ──             └── merge ──▶ replica f
//! ```
//! The quorum, the fallbacks and the hints treat each replica as if it had its own RPC. If the gateway stalls or has no
//! response from a replica, the coordinator sends the write to that replica directly.

use std::collections::BTreeMap;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{BYPASS_DELAY, PEER_COOLDOWN};
use sloop_wire::types::{Instant, NodeId};

use super::joint_quorum::Nodes;
use crate::causality::VersionSet;
use crate::peer::{PeerResponse, PeerResult};
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// The replicas that a write is expected to reach through a gateway, including the gateways themselves.
#[derive(Debug, Default)]
pub(super) struct GatewayRoutes(Vec<GatewayRoute>);

#[derive(Debug)]
pub(super) struct GatewayRoute {
    pub(super) replica: NodeId,
    gateway: NodeId,
    /// What was sent: the write's delta, or all versions of the key.
    pub(super) versions: Arc<VersionSet>,
    overdue_at: Instant,
}

/// The gateways that have recently stalled a write of this shard, and until when other replicas are preferred.
#[derive(Debug, Default)]
pub(super) struct StalledGateways(BTreeMap<NodeId, Instant>);

impl StalledGateways {
    fn insert(&mut self, gateway: NodeId, now: Instant) {
        self.0.retain(|_, until| now < *until);
        self.0.insert(gateway, now + PEER_COOLDOWN);
    }

    fn contains(&self, node: NodeId, now: Instant) -> bool {
        self.0.get(&node).is_some_and(|until| now < *until)
    }
}

impl GatewayRoutes {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether another node is passing the write on to a replica.
    pub(super) fn is_indirect(&self, replica: NodeId) -> bool {
        self.0.iter().any(|route| route.replica == replica && route.gateway != replica)
    }

    /// Removes the replicas of one other region from `replicas`, and returns their gateway and the rest of them.
    /// Returns `None` if no two replicas can share a copy.
    pub(super) fn add_region(
        &mut self,
        state: &ShardState,
        stalled: &StalledGateways,
        partition: Partition,
        versions: &Arc<VersionSet>,
        replicas: &mut Nodes,
    ) -> Option<(NodeId, Box<[NodeId]>)> {
        let now = state.now.instant;
        let view = &*state.view;
        // A slow or unresponsive replica would hold back the responses of its region. But a large value may itself have
        // congested the link, and must not be sent several times because of that.
        let may_share = |node: &NodeId| {
            view.region_of(*node) != view.region_of(view.me)
                && (versions.is_large() || !view.is_demoted(*node))
                && state.verdict(partition, *node).unless_bulk(versions.is_large()) < Verdict::Late
        };
        let remote: Nodes = replicas.iter().copied().filter(may_share).collect();
        let is_same_region = |one: NodeId, other: NodeId| view.region_of(one) == view.region_of(other);
        let has_neighbour = |node: &NodeId| remote.iter().any(|other| other != node && is_same_region(*node, *other));
        let preference = |node: &NodeId| (stalled.contains(*node, now), state.rank(partition, *node));
        let gateway = remote.iter().copied().filter(has_neighbour).min_by_key(preference)?;
        let region = remote.iter().copied().filter(|node| is_same_region(*node, gateway));
        let overdue_at = now + state.network_time(gateway) + BYPASS_DELAY;
        for replica in region.clone() {
            replicas.retain(|other| *other != replica);
            self.0.push(GatewayRoute { replica, gateway, versions: Arc::clone(versions), overdue_at });
        }
        Some((gateway, region.filter(|node| *node != gateway).collect()))
    }

    /// Removes the route to a replica. Returns `None` if there is none, for example because it has stalled.
    pub(super) fn remove(&mut self, replica: NodeId) -> Option<GatewayRoute> {
        let index = self.0.iter().position(|route| route.replica == replica)?;
        Some(self.0.remove(index))
    }

    /// Removes and returns the routes whose gateway is holding up other replicas. A write that is not `urgent`, because
    /// it has replied, needs more evidence for that.
    pub(super) fn take_stalled(
        &mut self,
        state: &ShardState,
        stalled: &mut StalledGateways,
        partition: Partition,
        urgent: bool,
    ) -> Vec<GatewayRoute> {
        let has_stalled = |route: &mut GatewayRoute| route.has_stalled(state, partition, urgent);
        let routes: Vec<GatewayRoute> = self.0.extract_if(.., has_stalled).collect();
        for route in &routes {
            stalled.insert(route.gateway, state.now.instant);
        }
        routes
    }
}

impl GatewayRoute {
    fn has_stalled(&self, state: &ShardState, partition: Partition, urgent: bool) -> bool {
        if self.replica == self.gateway {
            return false;
        }
        let verdict = state.verdict(partition, self.gateway);
        if verdict >= Verdict::Unreachable {
            return true;
        }
        // A large write may take any time, but the responses to its announcements are prompt. If the replica's are late
        // too, the link is congested, and a second copy would make that worse.
        if self.versions.is_large() {
            return urgent
                && state.unresponsive_for(partition, self.gateway) >= BYPASS_DELAY
                && state.verdict(partition, self.replica) < Verdict::Late;
        }
        let is_overdue = state.now.instant >= self.overdue_at;
        let is_late = verdict >= Verdict::Late;
        if urgent { is_overdue || is_late } else { is_overdue && is_late }
    }
}

/// Extracts a replica's response from that of its gateway. Returns `None` if it is unknown whether the replica has the
/// write. A failure of the whole RPC counts only against the gateway.
pub(super) fn response_of(replica: NodeId, gateway: NodeId, response: &PeerResult) -> Option<PeerResult> {
    let Ok(PeerResponse::PerReplica(responses)) = response else {
        return (replica == gateway).then(|| response.clone());
    };
    responses.iter().find(|(replicas, _)| replicas.contains(&replica)).map(|(_, response)| Ok(response.clone()))
}
