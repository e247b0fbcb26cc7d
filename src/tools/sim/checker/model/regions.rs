//! What the model knows about regions and local quorums.

use sloop_replication::ring::{Layout, LayoutNode, View};
use sloop_wire::types::NodeId;

use super::{Call, Model, NodeModel};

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
}

impl NodeModel {
    /// Returns the node's region in the layout that it uses for reads, if it is part of that layout.
    pub(crate) fn region(&self) -> Option<&str> {
        self.view.as_ref()?.layout.node(self.id).map(LayoutNode::region)
    }
}

/// Whether any node is in different regions in the layouts of two views.
pub(super) fn moves_node(before: &View, after: &View) -> bool {
    let differ = |one: &Layout, other: &Layout| {
        one.nodes().iter().any(|node| other.node(node.id).is_some_and(|moved| moved.region() != node.region()))
    };
    before.write_layouts().any(|one| after.write_layouts().any(|other| differ(one, other)))
}
