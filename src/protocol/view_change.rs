//! A shard's progress through the steps of a layout change (docs/ARCHITECTURE.md, "Layout changes").

use sloop_wire::ring::LayoutId;
use sloop_wire::types::Instant;

use super::io::Effect;
use super::limits::STEP_REPORT_INTERVAL;
use super::ring::ChangeStep;
use super::state::ShardState;
use crate::ids::Lsn;

/// The current step of the layout change, or `None` if no change is in progress.
#[derive(Debug, Default)]
pub(super) struct LayoutChangeProgress(Option<CurrentStep>);

#[derive(Debug)]
struct CurrentStep {
    layout: LayoutId,
    step: ChangeStep,
    /// The last WAL record before the step started.
    last_lsn_before: Lsn,
    next_report_at: Instant,
}

impl LayoutChangeProgress {
    /// Starts tracking the step of a new view, unless it is the current one.
    pub(super) fn enter_step(&mut self, state: &ShardState) {
        let entered = state.view.change.as_ref().map(|change| (change.pending.id(), change.step));
        if self.0.as_ref().map(|current| (current.layout, current.step)) != entered {
            let (before, repeat_at) = (state.keys.last_lsn(), Instant::default());
            self.0 = entered.map(|(stamp, step)| CurrentStep {
                layout: stamp,
                step,
                last_lsn_before: before,
                next_report_at: repeat_at,
            });
        }
    }

    /// Reports the step once it is complete: all earlier writes are durable or, for the transfer step, all gained
    /// partitions have been streamed. The report is repeated, since it may get lost.
    pub(super) fn report(&mut self, state: &mut ShardState, has_fetched_all: bool) {
        let Some(current) = self.0.as_mut().filter(|current| current.next_report_at <= state.now.instant) else {
            return;
        };
        let is_reached = match current.step {
            // After a WAL failure, no write is in flight.
            ChangeStep::Write | ChangeStep::Read => {
                state.wal_failed || current.last_lsn_before <= state.keys.durable_lsn()
            }
            ChangeStep::Transfer => has_fetched_all,
        };
        if is_reached {
            state.effects.push(Effect::StepCompleted { layout: current.layout, step: current.step });
            current.next_report_at = state.now.instant + STEP_REPORT_INTERVAL;
        }
    }
}
