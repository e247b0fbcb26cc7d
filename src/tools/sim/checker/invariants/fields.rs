//! The end of a field's life: no node has a sum without the floors of the removes that it has seen, and a patch removes
//! what has expired. Also, no add starts a counter next to a field with its name.
//!
//! A history shows the first only if a read meets that state, and cannot tell whether a coordinator knew the time.

use std::collections::{BTreeMap, BTreeSet};

use sloop_replication::causality::{Context, CounterFloor, KeyTtl, Kind, Removals, Version, VersionSet};
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Mutation};
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::types::{ActorId, Dot, Key};

use super::collection::expiry_with_key;
use super::{CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

#[derive(Default)]
pub(super) struct Fields {
    /// The appends of coordinators that are not durable yet, each with whether the node knew the time.
    appends: BTreeMap<(NodeIndex, Key, Lsn), bool>,
    /// For each sum, by key, actor and start, the versions that writes have removed: the counter of each one's dot, and
    /// the last dot of that write.
    removed: BTreeMap<(Key, ActorId, u64), Vec<(u64, Dot)>>,
    /// The versions with removals that a replica has dropped in the `Hide` step of a collection round.
    collected: BTreeSet<(Key, Dot)>,
    /// The floors that their own actors have forgotten, by key, each with the last dot of that write.
    closed: BTreeMap<(Key, CounterFloor), Dot>,
}

impl Invariant for Fields {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        // A get can see the drop before it is durable.
        if let Observation::Appended {
            node,
            append: Append { key, mutation: Mutation::Merge { merged, .. }, .. },
            is_new,
            ..
        } = *observation
            && let Some(before) = model.nodes[node].data.get(key)
        {
            self.record_collected(key, before, merged);
            if is_new {
                self.record_closed(key, before, merged);
            }
        }
        match *observation {
            Observation::Appended { node, append, view, is_new: true } => {
                let knows_time = view.clock.offset_ms.is_some() && view.clock.uncertainty.ahead_ms == 0;
                self.appends.insert((node, append.key.clone(), append.lsn), knows_time);
            }
            Observation::Replied { call, outcome: Ok(Reply::Read(result)) } => {
                return check_context(model, self, call.key(), result);
            }
            Observation::Restarted { node, .. } => self.appends.retain(|(other, ..), _| *other != node),
            Observation::Durable { node, append: Append { lsn, key, mutation: Mutation::Merge { merged, .. } } } => {
                self.check_floors(node, key, merged)?;
                let Some(knows_time) = self.appends.remove(&(node, key.clone(), *lsn)) else { return Ok(()) };
                let Some(before) = model.nodes[node].data.get(key) else { return Ok(()) };
                self.record_removed(key, before, merged);
                check_survivors(node, key, before, merged)?;
                check_new_counters(node, key, before, merged)?;
                if knows_time {
                    check_expired(node, key, before, merged)?;
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Fields {
    /// Recognizes `Hide`, which drops all fields and values without a write.
    fn record_collected(&mut self, key: &Key, before: &VersionSet, after: &VersionSet) {
        let is_bare = |version: &Version| !version.is_of_fields() && version.value.is_none();
        if after.as_slice().iter().all(is_bare) && after.history() == before.history() {
            let dropped = before.as_slice().iter().filter(|version| version.removals().is_some());
            self.collected.extend(dropped.map(|version| (key.clone(), version.dot)));
        }
    }

    /// Recognizes a write whose actor forgets the floor of one of its own sums, of which it has no version left.
    fn record_closed(&mut self, key: &Key, before: &VersionSet, after: &VersionSet) {
        let Some(last) = created(before, after).next_back() else { return };
        let kept = Removals::stored_in(after.as_slice());
        for floor in Removals::stored_in(before.as_slice()).floors() {
            let mut left = after.as_slice().iter().filter_map(Version::floor).chain(kept.floors().iter().copied());
            if floor.actor == last.dot.actor && !left.any(|it| (it.actor, it.start) == (floor.actor, floor.start)) {
                self.closed.insert((key.clone(), *floor), last.dot);
            }
        }
    }

    fn record_removed(&mut self, key: &Key, before: &VersionSet, after: &VersionSet) {
        let Some(last) = created(before, after).next_back() else { return };
        let is_same_sum =
            |left: &CounterFloor, right: CounterFloor| (left.actor, left.start) == (right.actor, right.start);
        for floor in before.as_slice().iter().filter_map(Version::floor) {
            if !after.as_slice().iter().filter_map(Version::floor).any(|other| is_same_sum(&floor, other)) {
                self.removed
                    .entry((key.clone(), floor.actor, floor.start))
                    .or_default()
                    .push((floor.through, last.dot));
            }
        }
    }

    fn check_floors(&self, node: NodeIndex, key: &Key, versions: &VersionSet) -> CheckResult {
        let removals = Removals::stored_in(versions.as_slice());
        for CounterFloor { actor, start, .. } in versions.as_slice().iter().filter_map(Version::floor) {
            let floor = removals.floors().iter().find(|floor| (floor.actor, floor.start) == (actor, start));
            for (counter, by) in self.removed.get(&(key.clone(), actor, start)).into_iter().flatten() {
                if versions.history().covers(*by) && floor.is_none_or(|floor| floor.through < *counter) {
                    let removed = Dot { actor, counter: *counter };
                    return fail_on_key(key, format!("n{node} counts {removed}, which was removed: {versions:?}"));
                }
            }
        }
        Ok(())
    }
}

/// Checks that a context with counters has the floors of a replica that has seen the same writes. A coordinator that
/// lacks them would otherwise drop them for good, which shows only if their sums have been extended meanwhile.
///
/// A replica that took a write just before `Hide` keeps floors that the others drop, with the same history. Those whose
/// sums are gone are not needed: after the fence, no node has a version of such a sum, so its actor cannot extend it.
/// Nor does a context need a floor if it covers the write in which the floor's own actor has forgotten it. A replica
/// that misses that write keeps the floor, and can get the same history from the delta of the next one.
fn check_context(model: &Model, fields: &Fields, key: &Key, result: &ReadResult) -> CheckResult {
    if result.siblings.iter().all(|sibling| sibling.count().is_none()) {
        return Ok(());
    }
    let context = Context::decode_unverified(&result.context).expect("nodes encode valid contexts");
    let carried = context.removals().map_or(&[][..], Removals::floors);
    let copies = model.nodes.iter().filter_map(|node| node.data.get(key));
    for versions in copies.filter(|versions| versions.history() == context.history()) {
        for version in versions.as_slice() {
            for floor in version.removals().map_or(&[][..], Removals::floors) {
                let is_same_sum = |other: &CounterFloor| (other.actor, other.start) == (floor.actor, floor.start);
                if carried.iter().any(|other| is_same_sum(other) && other >= floor) {
                    continue;
                }
                let has_sum = versions.as_slice().iter().filter_map(Version::floor).any(|other| is_same_sum(&other));
                let is_obsolete = fields.collected.contains(&(key.clone(), version.dot))
                    || fields.closed.get(&(key.clone(), *floor)).is_some_and(|by| context.history().covers(*by));
                if has_sum || !is_obsolete {
                    return fail_on_key(key, format!("the context of a get lacks {floor:?}"));
                }
            }
        }
    }
    Ok(())
}

/// Checks that a write which sets no TTL leaves one to the fields that were written along with the key's.
fn check_survivors(node: NodeIndex, key: &Key, before: &VersionSet, after: &VersionSet) -> CheckResult {
    let is_cleared = Removals::stored_in(after.as_slice()).ttls().iter().any(|ttl| ttl.lifetime.until == KeyTtl::NEVER);
    let lifetimes = before.as_slice().iter().filter(|version| version.key_ttl().is_some());
    let Some(generation) = lifetimes.map(|version| version.logical_time >> 32).min() else { return Ok(()) };
    if is_cleared || after.as_slice().iter().any(|version| version.key_ttl().is_some()) {
        return Ok(());
    }
    for (version, _) in before.with_values().filter(|(version, _)| after.contains(version.dot)) {
        let expiries = [before, after].map(|versions| expiry_with_key(versions, version));
        if version.logical_time >> 32 <= generation && matches!(expiries, [Some(_), None]) {
            return fail_on_key(key, format!("a write on n{node} takes the TTL from {version:?}"));
        }
    }
    Ok(())
}

/// Checks that a patch starts no counter with the name of a field that it keeps.
fn check_new_counters(node: NodeIndex, key: &Key, before: &VersionSet, after: &VersionSet) -> CheckResult {
    for version in created(before, after) {
        let Kind::Sum(name, _) = version.kind() else { continue };
        let has_field = after.with_values().any(|(other, _)| matches!(other.kind(), Kind::Field(it) if it == name));
        let had_counter = before.with_values().any(|(other, _)| matches!(other.kind(), Kind::Sum(it, _) if it == name));
        if has_field && !had_counter {
            return fail_on_key(key, format!("a patch on n{node} starts the counter {name:?} next to such a field"));
        }
    }
    Ok(())
}

/// Checks that a patch keeps no value that had expired when it was written. A renewal would bring such a field back.
fn check_expired(node: NodeIndex, key: &Key, before: &VersionSet, after: &VersionSet) -> CheckResult {
    let needs_patch =
        |version: &Version| version.key_ttl().is_some() || (version.is_of_fields() && !version.is_tombstone());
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

/// Returns the versions that a write has created. They all have its timestamp, unless they extend a sum.
fn created<'a>(before: &'a VersionSet, after: &'a VersionSet) -> impl DoubleEndedIterator<Item = &'a Version> {
    after.as_slice().iter().filter(|version| !before.contains(version.dot))
}
