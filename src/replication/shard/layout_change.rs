//! A shard's progress through the steps of a layout change (docs/internals/replication.md, "Layout changes").

use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::Instant;

use crate::ids::{ClusterVersion, Lsn};
use crate::io::Effect;
use crate::limits::STEP_REPORT_INTERVAL;
use crate::ring::{Abandonment, ChangeStep, LayoutNode, View};
use crate::state::ShardState;

/// The current step of the layout change, or `None` if no change is in progress.
#[derive(Debug, Default)]
pub(crate) struct LayoutChangeProgress(Option<CurrentStep>);

#[derive(Debug)]
struct CurrentStep {
    layout: LayoutId,
    step: ChangeStep,
    /// The last WAL record before the step started.
    last_lsn_before: Lsn,
    next_report_at: Instant,
    is_log_discarded: bool,
}

impl LayoutChangeProgress {
    /// Starts tracking the layout change step of the current view, unless that step is already being tracked.
    pub(crate) fn enter_step(&mut self, state: &ShardState) {
        let entered = state.view.change.as_ref().map(|change| (change.pending.id(), change.step));
        if self.0.as_ref().map(|current| (current.layout, current.step)) != entered {
            let last_lsn_before = state.keys.last_lsn();
            self.0 = entered.map(|(layout, step)| CurrentStep {
                layout,
                step,
                last_lsn_before,
                next_report_at: Instant::default(),
                is_log_discarded: false,
            });
        }
    }

    /// Records that the change log is durably gone, as requested in the change to this layout.
    pub(crate) fn on_log_discarded(&mut self, layout: LayoutId) {
        if let Some(current) = self.0.as_mut().filter(|current| current.layout == layout) {
            current.is_log_discarded = true;
            current.next_report_at = Instant::default();
        }
    }

    /// Reports the step once it is complete: all earlier writes are durable or, for the steps that copy, all
    /// sources have been copied. The report is repeated, since it may get lost.
    pub(crate) fn report(&mut self, state: &mut ShardState, has_transferred_all: bool, is_abandoned: bool) {
        let Some(current) = &mut self.0 else { return };
        if state.now.instant < current.next_report_at {
            return;
        }
        let is_complete = match current.step {
            // After a WAL failure, no write is in flight.
            ChangeStep::Write | ChangeStep::Read => state.wal_failed || state.is_durable(current.last_lsn_before),
            // Consumers must not rely on the log of a node that cannot store what it lacks, nor barriers on its data,
            // even after a crash. The member table is persisted no later than the step.
            ChangeStep::Gather if is_abandoned || (state.wal_failed && !has_transferred_all) => {
                if !current.is_log_discarded {
                    state.effects.push(Effect::DiscardChangeLog { layout: current.layout });
                }
                let abandonment = Abandonment { layout: current.layout.number, is_made_up: false };
                let must_record =
                    state.view.abandonment(state.view.me) < Some(abandonment) && lacks_copies(&state.view);
                if must_record {
                    state.effects.push(Effect::Abandonment(abandonment));
                }
                current.next_report_at = state.now.instant + STEP_REPORT_INTERVAL;
                current.is_log_discarded && !must_record
            }
            ChangeStep::Confirm => true,
            ChangeStep::Transfer | ChangeStep::Resync | ChangeStep::Gather => has_transferred_all,
        };
        if is_complete {
            state.effects.push(Effect::StepCompleted { layout: current.layout, step: current.step });
            current.next_report_at = state.now.instant + STEP_REPORT_INTERVAL;
        }
    }
}

/// Returns whether a write may have fewer than W copies once the layout change has ended, were it not for the gather
/// step. Cluster version 5 has no way to record that.
fn lacks_copies(view: &View) -> bool {
    let Some(change) = view.change.as_ref().filter(|_| view.version >= ClusterVersion::SIXTH) else { return false };
    let (current, pending) = (&change.current, &change.pending);
    let is_dropped = |old: &LayoutNode| pending.node(old.id).is_none_or(|new| new.data_dir_id != old.data_dir_id);
    let mut members = view.members.iter().filter(|member| !member.is_removed);
    current.nodes().iter().any(is_dropped)
        || current.replica_count() != pending.replica_count()
        || (0..current.partitions()).any(|partition| pending.needs_full_transfer(current, Partition(partition)))
        || members.any(|member| view.abandonment(member.node).is_some_and(|it| !it.is_made_up))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sloop_wire::types::{ActorId, CoreId, NodeId, Now};

    use super::*;
    use crate::causality::ContextKey;
    use crate::ring::{LayoutChange, ReplicationConfig};
    use crate::state::config::ShardConfig;

    /// Nodes with full disks would otherwise block backups after the very join that is to relieve them.
    #[test]
    fn abandonment_is_recorded_only_if_the_change_takes_copies_away() {
        let [view, ..] = View::three_nodes(ReplicationConfig::default());
        let lacks = |change: fn(&mut Vec<LayoutNode>, &mut ReplicationConfig)| {
            let current = Arc::clone(&view.layout);
            let (mut nodes, mut replication) = (current.nodes().to_vec(), current.replication());
            change(&mut nodes, &mut replication);
            let pending = Arc::new(current.next(nodes, replication));
            let change = LayoutChange { current, pending, step: ChangeStep::Gather, has_transferred: true };
            lacks_copies(&View { version: ClusterVersion::SIXTH, change: Some(Arc::new(change)), ..view.clone() })
        };
        assert!(!lacks(|nodes, _| nodes.push(LayoutNode { id: NodeId(u64::MAX), ..nodes[0].clone() })));
        assert!(lacks(|nodes, _| nodes[0].data_dir_id += 1));
        assert!(lacks(|nodes, _| nodes.truncate(2)));
        assert!(lacks(|_, replication| replication.w = 3));
    }

    #[test]
    fn abandoned_gathering_is_reported_only_once_the_change_log_is_gone() {
        let [mut view, ..] = View::three_nodes(ReplicationConfig::default());
        let (current, pending) = (Arc::clone(&view.layout), Arc::clone(&view.layout));
        view.change =
            Some(Arc::new(LayoutChange { current, pending, step: ChangeStep::Gather, has_transferred: true }));
        let config = ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view);
        let mut state = ShardState::new(Now::default(), config);
        let mut progress = LayoutChangeProgress::default();
        progress.enter_step(&state);
        state.throttle.is_disk_full = true;
        progress.report(&mut state, false, false);
        assert!(state.effects.is_empty());

        progress.report(&mut state, true, true);
        assert!(matches!(state.effects[..], [Effect::DiscardChangeLog { .. }]));

        progress.on_log_discarded(state.view.layout.id());
        progress.report(&mut state, true, true);
        assert!(matches!(state.effects[..], [Effect::DiscardChangeLog { .. }, Effect::StepCompleted { .. }]));
    }
}
