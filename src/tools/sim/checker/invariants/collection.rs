//! Garbage collection is safe: once a replica has purged a key, no member stores a value again that the purged versions
//! had replaced. Nothing would remove such a value any more.
//!
//! Collecting too much or too early harms clients only if further faults follow, so [`Garbage`] checks each removal.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_replication::causality::{Version, VersionSet};
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Mutation};
use sloop_wire::types::{Key, WallTime};

use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

/// The most by which correct clocks differ, because they count milliseconds.
const ROUNDING_MS: u64 = 3;

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    let Observation::Durable { node, append: Append { key, mutation: Mutation::Merge { merged, .. }, .. } } =
        observation
    else {
        return Ok(());
    };
    if model.nodes[*node].is_removed {
        return Ok(());
    }
    let (key_model, before) = (&model.keys[key], model.nodes[*node].data.get(key));
    for (version, _) in merged.with_values() {
        let dot = version.dot;
        let was_replaced = key_model.purged.contains(&dot) && !key_model.collected.contains(&dot);
        if was_replaced && before.is_none_or(|before| !before.contains(dot)) {
            return fail_on_key(key, format!("n{node} stores {dot}, which was garbage-collected"));
        }
    }
    Ok(())
}

/// A replica drops and purges only what docs/internals/garbage-collection.md allows.
#[derive(Default)]
pub(super) struct Garbage {
    /// The removals by replicas that are not durable yet. Other nodes may remove a key at any time.
    purges: BTreeSet<(NodeIndex, Key, Lsn)>,
}

impl Invariant for Garbage {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match *observation {
            Observation::Appended {
                node,
                append: Append { lsn, key, mutation: Mutation::Remove { .. } },
                view,
                ..
            } if view.is_write_replica(view.me, model.ring.partition(key)) => {
                self.purges.insert((node, key.clone(), *lsn));
            }
            Observation::Restarted { node, .. } => self.purges.retain(|(other, ..)| *other != node),
            Observation::Durable { node, append: Append { lsn, key, mutation } } => {
                let Some(before) = model.nodes[node].data.get(key) else { return Ok(()) };
                match mutation {
                    Mutation::Merge { merged, .. } => return check_drops(model, node, key, before, merged),
                    Mutation::Remove { .. } if self.purges.remove(&(node, key.clone(), *lsn)) => {
                        return check_purge(model, node, key, before);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks the versions that stay, but lose their value.
fn check_drops(model: &Model, node: NodeIndex, key: &Key, before: &VersionSet, after: &VersionSet) -> CheckResult {
    for version in after.as_slice().iter().filter(|version| version.value.is_none()) {
        let had_value = before.with_values().any(|(old, _)| old.dot == version.dot);
        if had_value && !has_long_expired(model, node, version) {
            return fail_on_key(key, format!("n{node} drops the value of {version:?} too early"));
        }
    }
    Ok(())
}

fn check_purge(model: &Model, node: NodeIndex, key: &Key, versions: &VersionSet) -> CheckResult {
    for version in versions.as_slice() {
        let is_due = if version.value.is_none() && version.expires_at().is_none() {
            has_passed(model, node, version.written_at, model.config.tombstone_grace)
        } else {
            has_long_expired(model, node, version)
        };
        if !is_due {
            return fail_on_key(key, format!("n{node} purges {version:?} too early"));
        }
    }
    let Some(rank) = versions.rank() else { return Ok(()) };
    // If the round is aborted, a proposer with a slow clock would revive the value from a replica that still has it.
    if versions.with_values().next().is_some() {
        return fail_on_key(key, format!("n{node} purges {versions:?} without having dropped its value"));
    }
    let proposal = &model.keys[key].register.proposals[&rank];
    // The model stops counting votes when the proposer is interrupted in any partition.
    if proposal.chosen_at.is_none() && model.nodes[proposal.proposer].interrupted_at < proposal.proposed_at {
        return fail_on_key(key, format!("n{node} purges {versions:?}, which was never chosen"));
    }
    Ok(())
}

fn has_long_expired(model: &Model, node: NodeIndex, version: &Version) -> bool {
    version.expires_at().is_some_and(|time| has_passed(model, node, time, model.config.min_expiry_delay()))
}

/// Whether `delay` may have passed since `time`. With wrong clocks, that is for the invariant `expiry` to decide.
fn has_passed(model: &Model, node: NodeIndex, time: WallTime, delay: Duration) -> bool {
    let age_ms = (model.nodes[node].latest_time.0 + ROUNDING_MS).saturating_sub(time.0);
    let has_correct_clocks = model.config.has_correct_clocks() && model.wrong_clocks.is_empty();
    !has_correct_clocks || Duration::from_millis(age_ms) >= delay
}
