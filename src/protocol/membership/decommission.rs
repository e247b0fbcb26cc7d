//! Decommissioning: a node that has been dropped from the layout removes itself once it has handed off all its data.

use super::local_table::LocalTable;
use super::member_table::{CompletedStep, MemberState};
use super::state::MembershipState;

/// Number of consecutive data reports that must show a leaving node to be empty.
const REQUIRED_EMPTY_REPORTS: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Decommission {
    /// Number of consecutive reports that found this node empty since it started leaving.
    empty_reports: u32,
}

impl Decommission {
    /// Records whether this node stores any keys or hints.
    pub(super) fn on_data_report(&mut self, table: &mut LocalTable, has_data: bool) {
        if has_data || table.local_record().state != MemberState::Leaving {
            self.empty_reports = 0;
        } else {
            self.empty_reports += 1;
        }
        if has_data && !table.local_record().has_data {
            table.update(table.local_id(), |record| record.has_data = true);
        }
    }

    /// Marks this node as removed once it is empty, and no member can still send it writes under an older layout.
    pub(super) fn advance(&self, state: &mut MembershipState) {
        if state.table.local_record().state != MemberState::Leaving || self.empty_reports < REQUIRED_EMPTY_REPORTS {
            return;
        }
        let completed = state.layouts.completed_by_all(&state.table, state.layouts.active().current.id());
        if completed.is_none_or(|completed| completed >= CompletedStep::Switched) {
            state.table.set_state(&[state.table.local_id()], MemberState::Removed);
            state.persister.request_broadcast();
        }
    }
}
