//! What the model knows about regions and local quorums.

use std::time::Duration;

use sloop_protocol::ring::{Layout, LayoutNode, View};
use sloop_wire::types::{Instant, NodeId};

use super::{AckedWrites, Call, KeyModel, Model, NodeModel};
use crate::event::NodeIndex;

impl Model {
    /// Returns the replicas of a request's key in the region of the node that it was sent to, according to that node.
    pub(crate) fn local_replicas(&self, call: &Call) -> Vec<NodeId> {
        let node = &self.nodes[call.node];
        let Some((view, region)) = node.view.as_ref().zip(node.region()) else { return Vec::new() };
        view.layout.replicas_in(region, call.request.partition(self.ring)).collect()
    }

    /// Returns the region whose local quorum a request has used. It is `None` for any other request, and also if nodes
    /// were moving between regions, because the request may then have used either one.
    pub(crate) fn region_of<'a>(&self, call: &'a Call) -> Option<&'a str> {
        let region = call.region.as_deref()?;
        let mut views = self.nodes.iter().filter(|node| node.is_alive).filter_map(|node| node.view.as_deref());
        let overlaps_move =
            self.rezoned_at.is_some_and(|at| at >= call.started_at || views.any(|view| moves_node(view, view)));
        (!overlaps_move && self.nodes[call.node].region() == Some(region)).then_some(region)
    }

    /// Returns the acknowledged writes that a request must see if it has read `r` of `n` replicas, each group with its
    /// W. A local quorum also sees the local writes of its region, unless it is a degraded read.
    pub(crate) fn visible_to<'a>(
        &self,
        call: &Call,
        key_model: &'a KeyModel,
        (r, n): (u8, u8),
    ) -> Vec<(u8, &'a AckedWrites)> {
        let may_be_degraded = call.request.options().max_staleness_ms.is_some();
        let has_quorum = !may_be_degraded
            || usize::from(r) > self.local_replicas(call).len() / 2 && self.changed_at < call.started_at;
        let region = if has_quorum { self.region_of(call) } else { None };
        let local = region.and_then(|region| key_model.acked_by_region.get(region));
        let intersecting = key_model.acked_in(&self.config, n).filter(|(w, _)| r + *w > n);
        intersecting.chain(local.map(|acked| (r, acked))).collect()
    }

    /// Records a fault of the link between two nodes.
    pub(crate) fn record_link_fault(&mut self, now: Instant, (from, to): (NodeIndex, NodeIndex)) {
        for node in [from, to] {
            let before = self.nodes[node].last_local_fault_at;
            self.record_fault(now, node);
            if !self.is_same_site(from, to) {
                self.nodes[node].last_local_fault_at = before;
            }
        }
    }

    /// Whether two nodes are in the same region of the network, whatever their zones say.
    pub(crate) fn is_same_site(&self, one: NodeIndex, other: NodeIndex) -> bool {
        self.config.regions.is_none_or(|regions| regions.region_of(one) == regions.region_of(other))
    }
}

impl NodeModel {
    /// Returns the node's region in the layout that it uses for reads, if it is part of that layout.
    pub(crate) fn region(&self) -> Option<&str> {
        self.view.as_ref()?.layout.node(self.id).map(LayoutNode::region)
    }

    /// Like [`NodeModel::is_healthy_since`], but ignores cuts between regions.
    pub(crate) fn is_locally_healthy_since(&self, started_at: Instant, quiet: Duration) -> bool {
        self.is_working() && self.last_local_fault_at + quiet < started_at
    }
}

/// Whether any node is in different regions in the layouts of two views.
pub(super) fn moves_node(before: &View, after: &View) -> bool {
    let differ = |one: &Layout, other: &Layout| {
        one.nodes().iter().any(|node| other.node(node.id).is_some_and(|moved| moved.region() != node.region()))
    };
    before.write_layouts().any(|one| after.write_layouts().any(|other| differ(one, other)))
}
