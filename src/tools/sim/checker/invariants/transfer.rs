//! Transfers are complete: when a shard reports that it has copied the partitions that it gains, it durably stores
//! every value that any old replica held when the step started.

use std::collections::BTreeMap;

use sloop_replication::ring::{ChangeStep, LayoutChange};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{CoreId, Dot, Key};

use super::{CheckResult, Instant, Invariant, Model, NodeIndex, NodeModel, Observation, fail_on_key};

/// For each node, the layout of its latest transfer step and the values that it has to copy.
#[derive(Default)]
pub(super) struct Transfers(BTreeMap<NodeIndex, (LayoutId, Vec<SourceValue>)>);

/// A value that an old replica stored.
struct SourceValue {
    source: NodeIndex,
    key: Key,
    dot: Dot,
    since: Instant,
}

impl Invariant for Transfers {
    fn observe(&mut self, model: &Model, now: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::ViewChanged { node, view } => {
                if let Some(change) = view.change.as_ref().filter(|change| change.step == ChangeStep::Transfer)
                    && self.0.get(node).is_none_or(|(layout, _)| *layout != change.pending.id())
                {
                    self.0.insert(*node, (change.pending.id(), values_to_copy(model, *node, change, now)));
                }
                Ok(())
            }
            Observation::Transferred { node, core, layout } => match self.0.get(node) {
                Some((pending, values)) if pending == layout => check_copied(model, *node, *core, values),
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }
}

/// Returns the values of the partitions that a node gains.
fn values_to_copy(model: &Model, node: NodeIndex, change: &LayoutChange, since: Instant) -> Vec<SourceValue> {
    let id = model.nodes[node].id;
    let mut values = Vec::new();
    for (source, source_model) in model.nodes.iter().enumerate() {
        for (key, versions) in &source_model.data {
            let partition = model.ring.partition(key);
            let is_gained = change.pending.is_replica(id, partition) && !change.current.is_replica(id, partition);
            if is_gained && change.current.is_replica(source_model.id, partition) {
                values.extend(versions.as_slice().iter().map(|version| SourceValue {
                    source,
                    key: key.clone(),
                    dot: version.dot,
                    since,
                }));
            }
        }
    }
    values
}

/// Checks the values of one shard. Sources that were removed or have lost data are excused.
fn check_copied(model: &Model, node: NodeIndex, core: CoreId, values: &[SourceValue]) -> CheckResult {
    let receiver = &model.nodes[node];
    for SourceValue { source, key, dot, since } in values {
        let partition = model.ring.partition(key);
        let replica = &model.nodes[*source];
        let is_intact = !replica.is_removed
            && replica.lost_data_at < *since
            && !replica.suspended.contains(&partition)
            && !replica.missing.contains(&partition)
            && replica.data.get(key).is_some_and(|versions| versions.contains(*dot));
        let rank_at = |node: &NodeModel| node.data.get(key).and_then(|versions| versions.rank());
        let is_copied =
            if key.is_linearizable() { rank_at(receiver) >= rank_at(replica) } else { receiver.has_seen(key, *dot) };
        let is_collected = model.keys[key].purged.contains(dot) || model.keys[key].collected.contains(dot);
        if is_intact && !is_collected && receiver.cores.core_of(partition) == core && !is_copied {
            return fail_on_key(key, format!("n{node} completes its transfers, but lacks {dot} of n{source}"));
        }
    }
    Ok(())
}
