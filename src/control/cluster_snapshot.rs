//! What a node shows of its cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use sloop_protocol::membership::{CompletedStep, MemberRecord, MemberState, MemberTable};
use sloop_protocol::ring::View;
use sloop_wire::types::NodeId;

/// The cluster, as the HTTP API shows it.
#[derive(Clone, Debug, Default)]
pub struct ClusterSnapshot {
    /// Layout, members, and who responds; `None` before the membership has begun.
    pub view: Option<Arc<View>>,
    /// The member table.
    pub members: Arc<MemberTable>,
    /// How many milliseconds the clocks of other members are ahead of this node's. Negative numbers mean that they are
    /// behind.
    pub clock_offsets: BTreeMap<NodeId, i64>,
}

impl ClusterSnapshot {
    /// Returns the progress of each member that takes part in the current layout change, as far as this node knows.
    /// Returns nothing if there is no change.
    pub(crate) fn change_progress(&self) -> Vec<(&MemberRecord, CompletedStep)> {
        let Some(change) = self.view.as_ref().and_then(|view| view.change.as_ref()) else { return Vec::new() };
        let stamp = change.pending.id();
        let has_place = |row: &&MemberRecord| {
            let layouts = [&change.current, &change.pending];
            layouts.iter().any(|layout| layout.nodes().binary_search_by_key(&row.node, |row| row.id).is_ok())
        };
        let waited = self.members.iter().filter(|row| row.state != MemberState::Removed).filter(has_place);
        waited.map(|row| (row, row.progress.completed_for(stamp))).collect()
    }
}
