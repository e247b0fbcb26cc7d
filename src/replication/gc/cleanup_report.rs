//! Reports when a shard has nothing left of the partitions that it held only in earlier layouts. Once all shards of a
//! node have done so, rounds leave that node out unless it is a holder.

use sloop_wire::ring::LayoutId;
use sloop_wire::types::Instant;

use crate::ids::Lsn;
use crate::io::Effect;
use crate::limits::STEP_REPORT_INTERVAL;
use crate::state::ShardState;

/// A shard's progress in the cleanup for one layout.
#[derive(Debug, Default)]
pub(crate) struct CleanupReport {
    layout: LayoutId,
    /// The last WAL record at the time when the shard was found clean. Until it is durable, a write may not show in the
    /// Merkle trees yet, and a crash may undo a removal.
    barrier: Option<Lsn>,
    is_complete: bool,
    next_check: Instant,
}

impl CleanupReport {
    /// Checks periodically whether the cleanup is complete, and reports it until the view confirms that. `is_clean`
    /// must return whether the shard has neither keys nor work in flight for the partitions that it does not hold.
    pub(crate) fn poll(&mut self, state: &ShardState, is_clean: impl FnOnce() -> bool) -> Option<Effect> {
        let view = &state.view;
        if !view.rejects_unheld() || view.has_cleaned_up(view.me) {
            return None;
        }
        if self.layout != view.layout.id() {
            *self = CleanupReport { layout: view.layout.id(), ..CleanupReport::default() };
        }
        if state.now.instant < self.next_check {
            return None;
        }
        self.next_check = state.now.instant + STEP_REPORT_INTERVAL;
        if self.is_complete || is_clean() {
            self.is_complete = state.is_durable(*self.barrier.get_or_insert(state.keys.last_lsn()));
        } else {
            self.barrier = None;
        }
        self.is_complete.then_some(Effect::CleanedUp { layout: self.layout })
    }
}
