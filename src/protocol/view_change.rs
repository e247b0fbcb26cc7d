//! How far this core is in the current layout change (docs/ARCHITECTURE.md, "Layout changes").

use sloop_wire::ring::LayoutId;
use sloop_wire::types::Instant;

use super::io::Effect;
use super::limits::STEP_REPORT_INTERVAL;
use super::ring::ChangeStep;
use super::state::ShardState;
use crate::ids::Lsn;

/// The step of the layout change that this core is in; `None` if there is no change.
#[derive(Debug, Default)]
pub(super) struct LayoutChangeProgress(Option<CurrentStep>);

#[derive(Debug)]
struct CurrentStep {
    stamp: LayoutId,
    step: ChangeStep,
    /// The last append before the step began.
    before: Lsn,
    /// When the core may report the step again.
    repeat_at: Instant,
}

impl LayoutChangeProgress {
    /// Enters the step of a new view, if that differs from the current one.
    pub(super) fn enter_step(&mut self, state: &ShardState) {
        let entered = state.view.change.as_ref().map(|change| (change.pending.id(), change.step));
        if self.0.as_ref().map(|current| (current.stamp, current.step)) != entered {
            let (before, repeat_at) = (state.keys.appended(), Instant::default());
            self.0 = entered.map(|(stamp, step)| CurrentStep { stamp, step, before, repeat_at });
        }
    }

    /// Reports the step once this core has completed it: everything from before the step has ended, or all gained
    /// partitions are copied. The report is repeated, since it may get lost.
    pub(super) fn report(&mut self, state: &mut ShardState, has_fetched_all: bool) {
        let Some(current) = self.0.as_mut().filter(|current| current.repeat_at <= state.now.instant) else { return };
        let is_reached = match current.step {
            // If the log has failed, no append is in flight.
            ChangeStep::Write | ChangeStep::Read => state.wal_failed || current.before <= state.keys.durable(),
            ChangeStep::Transfer => has_fetched_all,
        };
        if is_reached {
            state.effects.push(Effect::StepCompleted { stamp: current.stamp, step: current.step });
            current.repeat_at = state.now.instant + STEP_REPORT_INTERVAL;
        }
    }
}
