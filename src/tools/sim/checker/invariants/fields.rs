//! The end of a field's life: a write leaves a tombstone for each counter that it replaces, and a patch removes what
//! has expired.
//!
//! A history shows the first only if an add is concurrent, and cannot tell whether a coordinator knew the time.

use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::causality::{Version, VersionSet};
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Mutation};
use sloop_wire::types::Key;

use super::collection::{expiry_with_key, has_passed};
use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

/// The appends of coordinators that are not durable yet, each with whether the node knew the time.
#[derive(Default)]
pub(super) struct Fields(BTreeMap<(NodeIndex, Key, Lsn), bool>);

impl Invariant for Fields {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match *observation {
            Observation::Appended { node, append, view, is_new: true } => {
                let knows_time = view.clock.offset_ms.is_some() && view.clock.uncertainty.ahead_ms == 0;
                self.0.insert((node, append.key.clone(), append.lsn), knows_time);
            }
            Observation::Restarted { node, .. } => self.0.retain(|(other, ..), _| *other != node),
            Observation::Durable { node, append: Append { lsn, key, mutation: Mutation::Merge { merged, .. } } } => {
                let Some(knows_time) = self.0.remove(&(node, key.clone(), *lsn)) else { return Ok(()) };
                let Some(before) = model.nodes[node].data.get(key) else { return Ok(()) };
                check_counters(model, node, key, before, merged)?;
                if knows_time {
                    check_expired(node, key, before, merged)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks that a counter disappears only as a tombstone that has outlived the grace period.
fn check_counters(model: &Model, node: NodeIndex, key: &Key, before: &VersionSet, after: &VersionSet) -> CheckResult {
    let is_old = |version: &Version| has_passed(model, node, version.written_at, model.config.tombstone_grace);
    // The tombstones of a late write are as old as that write.
    if created(before, after).next_back().is_some_and(is_old) {
        return Ok(());
    }
    let kept = BTreeSet::from_iter(after.as_slice().iter().filter_map(Version::field));
    let is_dropped =
        |version: &&Version| version.field().is_some_and(|field| field.is_counter && !kept.contains(field));
    match before.as_slice().iter().filter(is_dropped).find(|version| version.value.is_some() || !is_old(version)) {
        Some(version) => fail_on_key(key, format!("n{node} drops {version:?} without a tombstone")),
        None => Ok(()),
    }
}

/// Checks that a patch keeps no value that had expired when it was written. A renewal would bring such a field back.
fn check_expired(node: NodeIndex, key: &Key, before: &VersionSet, after: &VersionSet) -> CheckResult {
    let needs_patch =
        |version: &Version| version.key_ttl().is_some() || (version.field().is_some() && !version.is_tombstone());
    let now = match created(before, after).next_back() {
        Some(receipt) if created(before, after).any(needs_patch) => receipt.written_at,
        _ => return Ok(()),
    };
    let has_expired = |version: &Version| {
        version.expires_at().into_iter().chain(expiry_with_key(before, version)).any(|time| time <= now)
    };
    match before.with_values().find(|(version, _)| after.contains(version.dot) && has_expired(version)) {
        Some((version, _)) => fail_on_key(key, format!("a patch on n{node} at {now:?} keeps the expired {version:?}")),
        None => Ok(()),
    }
}

/// Returns the versions that a write has created. The last is its own, or the receipt of a patch.
fn created<'a>(before: &'a VersionSet, after: &'a VersionSet) -> impl DoubleEndedIterator<Item = &'a Version> {
    after.as_slice().iter().filter(|version| !before.contains(version.dot))
}
