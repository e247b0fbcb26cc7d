//! Decommissioning: a node that has been dropped from the layout removes itself once it has handed off all its data.

use super::member_table::{CompletedStep, MemberState};
use super::state::MembershipState;

/// Number of consecutive data reports that must show a leaving node to be empty. The first one may reflect an earlier
/// state, in which the node still accepted writes.
const REQUIRED_EMPTY_REPORTS: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Decommission {
    /// Number of consecutive reports that found this node empty since it stopped receiving writes.
    empty_reports: u32,
}

impl Decommission {
    /// Records whether this node stores any keys or hints, and marks it as removed once it is empty for good.
    pub(super) fn on_data_report(&mut self, state: &mut MembershipState, has_data: bool) {
        let me = state.table.local_id();
        if has_data && !state.table.local_record().has_data {
            state.table.update(me, |record| record.has_data = true);
        }
        if has_data || may_receive_writes(state) {
            self.empty_reports = 0;
            return;
        }
        self.empty_reports += 1;
        if self.empty_reports >= REQUIRED_EMPTY_REPORTS {
            state.table.set_state(&[me], MemberState::Removed);
            state.persister.request_broadcast();
        }
    }
}

/// Returns false if this node is leaving, and no member can still send it writes under an older layout.
fn may_receive_writes(state: &MembershipState) -> bool {
    let own = state.table.local_record();
    // Gossip may report the node as leaving before the layout without it is durable here.
    if own.state != MemberState::Leaving || state.layouts.active().contains(own.node) {
        return true;
    }
    let completed = state.layouts.completed_by_all(&state.table, state.layouts.active().current.id());
    completed.is_some_and(|completed| completed < CompletedStep::Switched)
}
