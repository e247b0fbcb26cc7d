//! Garbage collection is safe: once a replica has purged a key, no member stores a value again that the purged versions
//! had replaced. Nothing would remove such a value any more.
//!
//! Collecting too much or too early harms clients only if further faults follow, so [`Garbage`] checks each removal.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sloop_replication::causality::{KeyTtl, Removals, Version, VersionSet};
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Mutation};
use sloop_replication::peer::{GcStep, PeerRequest};
use sloop_replication::ring::View;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId, WallTime};

use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::model::Rank;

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
    /// For a partition, a leader and a participant, the participant's registers when that leader last sent a fence.
    before_fence: BTreeMap<(Partition, NodeId, NodeId), BTreeMap<Key, Rank>>,
}

impl Garbage {
    fn on_fence(&mut self, model: &Model, partition: Partition, leader: NodeId, participant: NodeId) {
        let Some(node) = model.index_of(participant) else { return };
        let stored = model.nodes[node].data.iter().filter(|(key, _)| model.ring.partition(key) == partition);
        let registers = stored.filter_map(|(key, versions)| Some((key.clone(), versions.rank()?)));
        self.before_fence.insert((partition, leader, participant), registers.collect());
    }

    /// Checks that every replica held a register until the fence. It need not be chosen, so another could outrank it.
    fn check_unrivalled(&self, model: &Model, (node, view): (NodeIndex, &View), key: &Key) -> CheckResult {
        let Some(rank) = model.nodes[node].data.get(key).and_then(|versions| versions.rank()) else { return Ok(()) };
        let partition = model.ring.partition(key);
        let replicas: Vec<NodeId> = view.layout.replicas(partition).collect();
        for replica in &replicas {
            let held = self.before_fence.get(&(partition, replicas[0], *replica)).and_then(|held| held.get(key));
            if replicas.len() > 1 && held != Some(&rank) {
                return fail_on_key(key, format!("n{node} purges {rank:?}, but {replica} had {held:?} at the fence"));
            }
        }
        Ok(())
    }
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
                return self.check_unrivalled(model, (node, view), key);
            }
            Observation::PeerRequest { node, to, request: PeerRequest::Gc(gc) } if gc.step == GcStep::Fence => {
                let leader = model.nodes[node].id;
                self.on_fence(model, gc.partition, leader, leader);
                self.on_fence(model, gc.partition, leader, to);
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
        let has_grace_passed = |time| has_passed(model, node, time, model.config.tombstone_grace);
        let is_due = if version.value.is_none() && version.expires_at().is_none() {
            has_grace_passed(version.written_at)
        } else {
            has_long_expired(model, node, version) || expiry_with_key(versions, version).is_some_and(has_grace_passed)
        };
        if !is_due {
            return fail_on_key(key, format!("n{node} purges {version:?} too early"));
        }
    }
    // If the round is aborted, a proposer with a slow clock would revive the value from a replica that still has it.
    if versions.rank().is_some() && versions.with_values().next().is_some() {
        return fail_on_key(key, format!("n{node} purges {versions:?} without having dropped its value"));
    }
    Ok(())
}

/// Returns when a field expires with its key: at the first later end of a lifetime that no other one extends.
pub(super) fn expiry_with_key(versions: &VersionSet, version: &Version) -> Option<WallTime> {
    let stored = || versions.as_slice().iter().filter_map(Version::key_ttl);
    let removed = versions.as_slice().iter().filter_map(Version::removals).flat_map(Removals::ttls);
    let removed = removed.filter(|ttl| version.logical_time < ttl.before).map(|ttl| ttl.lifetime);
    let removed = removed.filter(|old| !stored().any(|new| new.since < old.until && old.since < new.until));
    let lifetimes = || stored().chain(removed.clone());
    let is_extended = |end: &WallTime| lifetimes().any(|other| other.since < *end && *end < other.until);
    let ends = lifetimes().map(|lifetime| lifetime.until).filter(|end| *end != KeyTtl::NEVER && !is_extended(end));
    ends.filter(|end| version.is_of_fields() && version.written_at < *end).min()
}

fn has_long_expired(model: &Model, node: NodeIndex, version: &Version) -> bool {
    version.expires_at().is_some_and(|time| has_passed(model, node, time, model.config.min_expiry_delay()))
}

/// Whether `delay` may have passed since `time`. With wrong clocks, that is for the invariant `expiry` to decide.
pub(super) fn has_passed(model: &Model, node: NodeIndex, time: WallTime, delay: Duration) -> bool {
    let age_ms = (model.nodes[node].latest_time.0 + ROUNDING_MS).saturating_sub(time.0);
    let has_correct_clocks = model.config.has_correct_clocks() && model.wrong_clocks.is_empty();
    !has_correct_clocks || Duration::from_millis(age_ms) >= delay
}
