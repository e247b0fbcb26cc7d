//! Spreads a write over failure domains. A fallback comes from the zone of the replica that it replaces, and a write
//! with a W of 2 or more is acknowledged from a single zone only if no other zone responds.
//!
//! The quorum itself still counts nodes (`joint_quorum.rs`). Zones can delay a write that has its quorum, but never
//! fail it. A cluster with a single zone does not use this module.

use sloop_wire::ring::Partition;
use sloop_wire::timeouts::STRAGGLER_TIMEOUT;
use sloop_wire::types::{Instant, NodeId};
use smallvec::SmallVec;

use super::context::RequestContext;
use super::joint_quorum::{JointQuorum, Nodes};
use crate::ring::View;
use crate::state::ShardState;
use crate::state::verdict::Verdict;

/// A write stops trying further nodes of a zone while this many have not responded.
const MAX_PENDING_PER_ZONE: usize = 2;

/// The remote nodes that have stored a write or may still do so.
#[derive(Debug)]
pub(super) struct ZoneSpread {
    partition: Partition,
    /// The RPCs in flight, each as a replica and the node that stores the write for it.
    pending: SmallVec<(NodeId, NodeId), 2>,
    /// Unlike the quorum, this includes a replica that responds after its fallback.
    stored: Nodes,
    /// When the write started to wait for a second zone, and when it gives up.
    wait: Option<(Instant, Instant)>,
}

/// How a write that has reached its quorum continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SecondZone {
    /// The write is in two zones, or has no time left to wait.
    Settled,
    /// A responsive node in another zone is about to store the write.
    Expected,
    /// The write needs another fallback. If there is none, it waits only if a slow node may still store it.
    Missing { may_arrive: bool },
}

impl ZoneSpread {
    /// Returns `None` if all nodes are in one zone.
    pub(super) fn new(view: &View, partition: Partition) -> Option<ZoneSpread> {
        let has_zones = view.write_layouts().any(|layout| layout.has_several_zones());
        has_zones.then(|| ZoneSpread { partition, pending: SmallVec::new(), stored: Nodes::new(), wait: None })
    }

    pub(super) fn on_sent(&mut self, replica: NodeId, to: NodeId) {
        self.pending.push((replica, to));
    }

    pub(super) fn on_response(&mut self, replica: NodeId, from: NodeId, is_stored: bool) {
        if let Some(index) = self.pending.iter().position(|rpc| *rpc == (replica, from)) {
            self.pending.remove(index);
        }
        if is_stored {
            self.stored.push(from);
        }
    }

    /// Returns the number of zones in which the write is durable.
    pub(super) fn count(&self, view: &View, is_locally_durable: bool) -> u8 {
        let mut zones: SmallVec<&str, 4> = SmallVec::new();
        for node in self.stored.iter().copied().chain(is_locally_durable.then_some(view.me)) {
            let zone = view.zone_of(node);
            // The zone of a node that has left the layout is unknown, and may be that of another copy.
            if !zones.contains(&zone) && view.write_layouts().any(|layout| layout.contains(node)) {
                zones.push(zone);
            }
        }
        u8::try_from(zones.len().max(1)).unwrap_or(u8::MAX)
    }

    /// Picks the fallback for a replica, and returns its index in `candidates`. It prefers the replica's zone and
    /// region, and then this node's, but avoids those in which a fallback has already failed to respond.
    pub(super) fn pick_fallback(&self, state: &ShardState, replica: NodeId, candidates: &[NodeId]) -> Option<usize> {
        let view = &*state.view;
        let is_late = |node| state.verdict(self.partition, node) >= Verdict::Late;
        let stalled = self.pending.iter().filter(|(replica, to)| to != replica && is_late(*to));
        let stalled: Nodes = stalled.map(|(_, to)| *to).collect();
        (0..candidates.len()).min_by_key(|&index| {
            let node = candidates[index];
            let near_stalled = stalled.iter().map(|other| affinity(view, node, *other)).min();
            let is_avoided = std::cmp::Reverse(near_stalled.unwrap_or(Affinity::None));
            (is_late(node), is_avoided, affinity(view, node, replica), affinity(view, node, view.me))
        })
    }

    /// Decides whether a write that has reached a quorum of at least two nodes waits for a second zone. It waits for
    /// at most half of its remaining time, and with a local quorum only for the racks of its own region.
    pub(super) fn second_zone(&mut self, cx: &mut RequestContext, quorum: &JointQuorum) -> SecondZone {
        let view = &*cx.state.view;
        let has_no_racks = quorum.is_regional() && view.zone_of(view.me) == view.region_of(view.me);
        if has_no_racks || self.count(view, quorum.is_locally_durable) > 1 {
            return SecondZone::Settled;
        }
        let now = cx.now();
        let (since, until) = *self.wait.get_or_insert_with(|| {
            let timeout = cx.time_left() / 2;
            cx.set_timer(timeout);
            (now, now + timeout)
        });
        if now >= until {
            return SecondZone::Settled;
        }
        let state = &*cx.state;
        let awaits_fsync = self.is_elsewhere(&state.view, state.view.me) && now.since(since) < STRAGGLER_TIMEOUT;
        let awaited = self.pending.iter().filter(|(replica, to)| replica != to || !quorum.is_outside(*to));
        let mut awaited = awaited.map(|(_, to)| *to).filter(|&to| {
            self.is_elsewhere(&state.view, to) && state.verdict(self.partition, to) < Verdict::Unreachable
        });
        if awaits_fsync || awaited.clone().any(|to| state.verdict(self.partition, to) < Verdict::Late) {
            return SecondZone::Expected;
        }
        let is_slow = |to| state.unresponsive_for(self.partition, to) < STRAGGLER_TIMEOUT + state.view.rtt(to);
        SecondZone::Missing { may_arrive: awaited.any(is_slow) }
    }

    /// Picks a fallback that would take the write to a second zone, and returns its index in `candidates`.
    pub(super) fn pick_second_zone(&self, state: &ShardState, candidates: &[NodeId]) -> Option<usize> {
        let view = &*state.view;
        let pending_near =
            |node| self.pending.iter().filter(|(_, to)| affinity(view, node, *to) == Affinity::Zone).count();
        let is_useful = |&index: &usize| {
            let node = candidates[index];
            self.is_elsewhere(view, node)
                && state.verdict(self.partition, node) < Verdict::Late
                && pending_near(node) < MAX_PENDING_PER_ZONE
        };
        let useful = (0..candidates.len()).filter(is_useful);
        useful.min_by_key(|&index| (pending_near(candidates[index]), affinity(view, candidates[index], view.me)))
    }

    /// Returns whether a node is outside the one zone that has the write.
    fn is_elsewhere(&self, view: &View, node: NodeId) -> bool {
        view.zone_of(node) != view.zone_of(self.stored.first().copied().unwrap_or(view.me))
    }
}

/// The smallest failure domain that two nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Affinity {
    Zone,
    Region,
    None,
}

fn affinity(view: &View, one: NodeId, other: NodeId) -> Affinity {
    if view.zone_of(one) == view.zone_of(other) {
        Affinity::Zone
    } else if view.region_of(one) == view.region_of(other) {
        Affinity::Region
    } else {
        Affinity::None
    }
}
