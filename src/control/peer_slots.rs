//! Divides the file descriptors for connections with other nodes among those nodes.
//!
//! Each node of the layout has a reservation for its links in both directions, whether it is up or not. A node that is
//! waiting to join gets one only if all of its links fit beside them. What nobody has reserved is spare, for gossip
//! over TCP and for connections that overlap with those that they replace.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use sloop_lsm::max_open_files;
use sloop_replication::io::tenant::Tenant;
use sloop_replication::ring::{Liveness, Member, View};
use sloop_runtime::net::lane::Lane;
use sloop_runtime::net::slots::{ConnectionSlots, Slot};
use sloop_wire::handshake::ConnectionKind;
use sloop_wire::message::ServerError;
use sloop_wire::types::{CoreId, NodeId};
use tokio::sync::watch;

use super::cluster_snapshot::ClusterSnapshot;
use super::descriptors::ConnectionLimits;

/// A node needs spare slots for `1 / OVERLAP_DIVISOR` of the connections with its largest peer.
const OVERLAP_DIVISOR: u32 = 8;

/// Limits on open files are recommended in multiples of this.
const LIMIT_STEP: u64 = 256;

/// A node's limit on open files, and the part of it that connections with other nodes may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct DescriptorBudget {
    /// Maximum number of open files of the process.
    pub limit: u64,
    /// The `max_connections` setting.
    pub max_connections: u32,
    /// Maximum number of connections with other nodes.
    pub peer_connections: u32,
}

impl DescriptorBudget {
    /// Returns the budget of this process, whose limit has been divided into `limits`.
    pub fn of_process(max_connections: u32, limits: &ConnectionLimits) -> DescriptorBudget {
        DescriptorBudget { limit: max_open_files(), max_connections, peer_connections: limits.peers }
    }

    /// Returns the limit that a node with `cores` needs for links to nodes with `peer_cores`, if its own is too low.
    pub(crate) fn needed_limit(self, cores: u16, peer_cores: &[u16]) -> Option<u64> {
        let peers = needed_slots(cores, peer_cores);
        (peers > self.peer_connections).then(|| self.next_limit(cores, |limits| limits.peers >= peers))
    }

    /// Returns a limit that is enough for `max_connections` clients as well as for those links, if its own is too low.
    pub(crate) fn recommended_limit(self, cores: u16, peer_cores: &[u16]) -> Option<u64> {
        let peers = needed_slots(cores, peer_cores);
        let is_enough = |limits: ConnectionLimits| limits.peers >= peers && limits.clients >= self.max_connections;
        (!self.divide(self.limit, cores).is_some_and(is_enough)).then(|| self.next_limit(cores, is_enough))
    }

    /// Returns a higher limit that is enough, and within one step of the lowest such limit.
    fn next_limit(self, cores: u16, is_enough: impl Fn(ConnectionLimits) -> bool) -> u64 {
        let (mut low, mut high) = (self.limit / LIMIT_STEP, u64::from(u32::MAX));
        while low + 1 < high {
            let middle = low.midpoint(high);
            if self.divide(middle * LIMIT_STEP, cores).is_some_and(&is_enough) {
                high = middle;
            } else {
                low = middle;
            }
        }
        high * LIMIT_STEP
    }

    fn divide(self, limit: u64, cores: u16) -> Option<ConnectionLimits> {
        // Memory does not affect the shares of peers and clients.
        ConnectionLimits::new(limit, self.max_connections, 0, cores).ok()
    }
}

/// Returns the number of connections of all links between two nodes.
fn link_slots(cores: u16, peer_cores: u16) -> u32 {
    Lane::ALL.len() as u32 * (u32::from(cores) + u32::from(peer_cores))
}

/// Returns the number of slots that a node needs for these peers, including the spare ones.
fn needed_slots(cores: u16, peer_cores: &[u16]) -> u32 {
    let links = peer_cores.iter().map(|peer| link_slots(cores, *peer));
    let overlap = links.clone().max().unwrap_or(0) / OVERLAP_DIVISOR;
    // Each peer may also gossip over TCP.
    links.fold(overlap, |sum, links| sum.saturating_add(links + 1))
}

fn other_nodes(view: &View) -> impl Iterator<Item = &Member> {
    view.members.iter().filter(|member| member.node != view.me && !member.is_removed)
}

/// Returns the number of cores of each node that this node needs links to: those in a layout, and any others that are
/// not down.
pub(crate) fn peer_cores(view: &View) -> Vec<u16> {
    let peers = other_nodes(view).filter(|member| member.liveness != Liveness::Down || is_in_layout(view, member));
    peers.map(|member| member.cores.count).collect()
}

fn is_in_layout(view: &View, member: &Member) -> bool {
    view.write_layouts().any(|layout| layout.contains(member.node))
}

/// The slots for inbound and outbound connections with other nodes. Clones share them.
#[derive(Clone, Debug)]
pub struct PeerSlots {
    pub(crate) budget: DescriptorBudget,
    cores: u16,
    open: ConnectionSlots,
    snapshot: watch::Receiver<ClusterSnapshot>,
    #[expect(clippy::disallowed_types, reason = "only handshakes lock it")]
    reservations: Arc<std::sync::Mutex<Reservations>>,
}

#[derive(Debug, Default)]
struct Reservations {
    /// The epoch of the view that they are derived from.
    epoch: Option<u64>,
    /// The number of slots that are reserved for each node, or `None` for a joining node that does not fit.
    slots: BTreeMap<NodeId, Option<u32>>,
}

impl Reservations {
    /// Divides `max` slots among the nodes of the view. A node of the layout keeps what it had, so one that restarts
    /// with more cores gains only what is free.
    fn update(&mut self, view: &View, cores: u16, max: u32, open: &ConnectionSlots) {
        let previous = std::mem::take(&mut self.slots);
        let had = |member: &Member| previous.get(&member.node).copied().flatten().unwrap_or(0);
        let needs = |member: &Member| link_slots(cores, member.cores.count);
        let keeps = |member: &Member| had(member).min(needs(member));
        let (mut members, mut joining): (Vec<_>, Vec<_>) =
            other_nodes(view).partition(|member| is_in_layout(view, member));

        // If not all fit, those that already store data come first, and then as many as possible.
        let current = view.change.as_ref().map_or(&view.layout, |change| &change.current);
        members.sort_by_key(|member| (!current.contains(member.node), needs(member)));
        let kept: u32 = members.iter().map(|member| keeps(member)).sum();
        let occupied: u32 = joining.iter().map(|member| open.count_of(Tenant::of_node(member.node))).sum();
        let mut free = max.saturating_sub(kept + occupied);
        for member in &members {
            let gains = (needs(member) - keeps(member)).min(free);
            free -= gains;
            self.slots.insert(member.node, Some(keeps(member) + gains));
        }

        joining.sort_by_key(|member| (member.liveness == Liveness::Down, had(member) < needs(member), needs(member)));
        let mut admitted: Vec<u16> = members.iter().map(|member| member.cores.count).collect();
        for member in joining {
            admitted.push(member.cores.count);
            let fits = needed_slots(cores, &admitted) <= max;
            if !fits {
                admitted.pop();
            }
            self.slots.insert(member.node, fits.then(|| needs(member)));
        }
        self.epoch = Some(view.epoch);
    }

    fn excludes(&self, node: NodeId) -> bool {
        self.slots.get(&node) == Some(&None)
    }
}

impl PeerSlots {
    /// Creates the slots of a node with `cores` workers. The reservations follow the view in `snapshot`.
    pub fn new(cores: u16, budget: DescriptorBudget, snapshot: watch::Receiver<ClusterSnapshot>) -> PeerSlots {
        let open = ConnectionSlots::new(cores, u32::MAX);
        PeerSlots { budget, cores, open, snapshot, reservations: Arc::default() }
    }

    /// Takes a slot for a connection between the local worker `core` and `node`.
    ///
    /// # Errors
    /// If the node has used up its reservation and no slot is spare, or if it is joining and its links do not fit.
    pub(crate) fn take(&self, node: NodeId, kind: ConnectionKind, core: CoreId) -> Result<Slot, ServerError> {
        let reservations = self.reservations();
        let unused = |node: NodeId| {
            let reserved = reservations.slots.get(&node).copied().flatten().unwrap_or(0);
            reserved.saturating_sub(self.open.count_of(Tenant::of_node(node)))
        };
        let held_back: u32 = if unused(node) > 0 { 0 } else { reservations.slots.keys().copied().map(unused).sum() };
        let is_excluded = kind == ConnectionKind::Peer && reservations.excludes(node);
        if is_excluded || self.open.count().saturating_add(held_back) >= self.budget.peer_connections {
            return Err(self.rejection());
        }
        self.open.take(Tenant::of_node(node), Some(core)).map_err(|_| self.rejection())
    }

    /// Checks that a node may keep a slot that it took before it was in the view.
    ///
    /// # Errors
    /// If the node is joining, and its links do not fit.
    pub(crate) fn confirm(&self, node: NodeId) -> Result<(), ServerError> {
        if self.reservations().excludes(node) { Err(self.rejection()) } else { Ok(()) }
    }

    fn rejection(&self) -> ServerError {
        ServerError::TooManyConnections { open: self.open.count(), max: self.budget.peer_connections }
    }

    /// Locks the reservations, and brings them up to date with the view.
    fn reservations(&self) -> MutexGuard<'_, Reservations> {
        let mut reservations = self.reservations.lock().unwrap_or_else(PoisonError::into_inner);
        let view = self.snapshot.borrow().view.clone();
        if let Some(view) = view
            && reservations.epoch != Some(view.epoch)
        {
            reservations.update(&view, self.cores, self.budget.peer_connections, &self.open);
        }
        reservations
    }
}

#[cfg(test)]
mod tests {
    use sloop_replication::ring::{LayoutNode, ReplicationConfig};
    use sloop_wire::ring::ShardMap;

    use super::*;
    use crate::testing;

    fn budget(limit: u64, cores: u16) -> DescriptorBudget {
        let peer_connections = ConnectionLimits::new(limit, 4_096, 2 << 30, cores).unwrap().peers;
        DescriptorBudget { limit, max_connections: 4_096, peer_connections }
    }

    /// A node with four cores, whose peers are numbered from 1.
    struct TestNode {
        snapshot: watch::Sender<ClusterSnapshot>,
        slots: PeerSlots,
    }

    impl TestNode {
        fn new(max: u32) -> TestNode {
            let (snapshot, receiver) = watch::channel(ClusterSnapshot::default());
            TestNode { snapshot, slots: PeerSlots::new(4, testing::budget(max), receiver) }
        }

        /// Publishes a view with peers that have these numbers of cores. The first `members` are in the layout.
        fn set_peers(&self, cores: &[u16], members: u64) {
            let mut view = View::standalone("me", ShardMap { count: 4, salt: 0 }, 16);
            view.epoch = self.snapshot.borrow().view.as_ref().map_or(1, |view| view.epoch + 1);
            let me = view.members[0].clone();
            for (id, &count) in (1..).zip(cores) {
                view.members.push(Member { node: NodeId(id), cores: ShardMap { count, salt: 0 }, ..me.clone() });
            }
            view.members.sort_unstable_by_key(|member| member.node);
            let nodes = (1..=members).map(NodeId).chain([view.me]);
            let nodes = nodes.map(|id| LayoutNode { id, data_dir_id: 0, zone: "".into(), weight: 1 }).collect();
            view.layout = Arc::new(view.layout.next(nodes, ReplicationConfig::default()));
            self.snapshot.send_modify(|snapshot| snapshot.view = Some(Arc::new(view)));
        }

        fn take_all(&self, peer: u64) -> Vec<Slot> {
            std::iter::from_fn(|| self.slots.take(NodeId(peer), ConnectionKind::Peer, CoreId(0)).ok()).collect()
        }
    }

    #[test]
    fn joining_node_gets_links_only_if_all_of_them_fit() {
        let node = TestNode::new(48);
        node.set_peers(&[4, 4, 4, 1], 2);
        assert!(node.take_all(3).is_empty() && node.slots.confirm(NodeId(3)).is_err());
        assert!(node.slots.take(NodeId(3), ConnectionKind::Gossip, CoreId(0)).is_ok());
        let held = [4, 1, 2].map(|peer| node.take_all(peer));
        assert_eq!(held.each_ref().map(Vec::len), [16, 16, 16], "the first also gets the spare slots");
    }

    #[test]
    fn member_that_restarts_with_more_cores_gains_only_free_slots() {
        let node = TestNode::new(40);
        node.set_peers(&[8, 1], 2);
        drop(node.take_all(1));
        node.set_peers(&[8, 7], 2);
        let held = [2, 1].map(|peer| node.take_all(peer));
        assert_eq!(held.each_ref().map(Vec::len), [16, 24]);
    }

    #[test]
    fn unknown_node_takes_only_spare_slots() {
        let node = TestNode::new(40);
        node.set_peers(&[4, 4], 2);
        assert_eq!(node.take_all(9).len(), 8);
    }

    #[test]
    fn documented_cluster_sizes_fit_their_limits() {
        let three_nodes = (1..=25).map(|cores| (1_024, cores, 3));
        for (limit, cores, nodes) in three_nodes.chain([(8_192, 64, 6), (65_536, 64, 160)]) {
            let needed = budget(limit, cores).needed_limit(cores, &vec![cores; nodes - 1]);
            assert_eq!(needed, None, "{nodes} nodes with {cores} cores under a limit of {limit}");
        }
    }

    #[test]
    fn named_limits_are_enough_for_the_cluster() {
        for (limit, cores, nodes) in [(1_024, 16, 4), (1_024, 1, 100), (9_263, 64, 9), (65_536, 256, 100)] {
            let peers = vec![cores; nodes - 1];
            let needed = budget(limit, cores).needed_limit(cores, &peers).unwrap();
            assert_eq!(budget(needed, cores).needed_limit(cores, &peers), None);
            assert!(budget(needed - LIMIT_STEP, cores).needed_limit(cores, &peers).is_some());
            let recommended = budget(limit, cores).recommended_limit(cores, &peers).unwrap();
            assert!(recommended >= needed);
            assert_eq!(budget(recommended, cores).recommended_limit(cores, &peers), None);
        }
    }
}
