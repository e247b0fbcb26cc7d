//! The membership state that the gossip task publishes to the rest of the node.

use std::collections::BTreeMap;
use std::sync::Arc;

use sloop_replication::membership::{ClockOffset, CompletedStep, MemberRecord, MemberState, MemberTable};
use sloop_replication::ring::View;
use sloop_wire::types::NodeId;

/// A snapshot of the cluster as this node sees it.
#[derive(Clone, Debug, Default)]
pub struct ClusterSnapshot {
    /// The layout, the members and their liveness; `None` until membership has started.
    pub view: Option<Arc<View>>,
    pub members: Arc<MemberTable>,
    /// How far each other member's clock is ahead of this node's.
    pub clock_offsets: BTreeMap<NodeId, ClockOffset>,
}

impl ClusterSnapshot {
    /// Returns how many milliseconds a member's clock is ahead of this node's, if that is known.
    pub(crate) fn clock_offset_ms(&self, node: NodeId) -> Option<i64> {
        let is_me = self.view.as_ref().is_some_and(|view| view.me == node);
        if is_me { Some(0) } else { Some(self.clock_offsets.get(&node)?.ms) }
    }

    /// Returns the known progress of each member that takes part in the current layout change, if there is one.
    pub(crate) fn change_progress(&self) -> Vec<(&MemberRecord, CompletedStep)> {
        let Some(change) = self.view.as_ref().and_then(|view| view.change.as_ref()) else { return Vec::new() };
        let layout_id = change.pending.id();
        let is_in_layout = |member: &&MemberRecord| {
            let layouts = [&change.current, &change.pending];
            layouts.iter().any(|layout| layout.contains(member.node))
        };
        let participants =
            self.members.iter().filter(|member| member.state != MemberState::Removed).filter(is_in_layout);
        participants.map(|member| (member, member.progress.completed_for(layout_id))).collect()
    }
}
