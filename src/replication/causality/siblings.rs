//! Turns the versions of a key into what a get returns.

use std::cmp::Reverse;

use sloop_wire::message::Sibling;
use sloop_wire::types::{Value, WallTime};

use super::key_ttl::Expiries;
use super::sums::Count;
use super::{KeyTtl, Kind, Removals, Version, VersionSet, old_counters};

impl VersionSet {
    /// Returns what a get sees at `now`: the [visible](VersionSet::visible) values, and then the count of each counter.
    pub fn siblings(&self, now: WallTime) -> Vec<Sibling> {
        self.siblings_and_steps(now, &mut Vec::new())
    }

    /// Returns the [siblings](VersionSet::siblings), and appends the
    /// [steps](sloop_wire::message::ReadResult::count_steps) of their counters to `steps`.
    pub fn siblings_and_steps(&self, now: WallTime, steps: &mut Vec<Sibling>) -> Vec<Sibling> {
        let expiries = Expiries::of(&self.versions);
        let mut siblings = Vec::with_capacity(self.versions.len());
        let mut counters = Vec::new();
        for (i, version) in self.versions.iter().enumerate() {
            if version.is_counter() {
                counters.reserve(self.versions.len() - i);
                counters.push(version);
            } else if let Some(value) = self.visible_value(i, now, &expiries) {
                siblings.push(sibling(version, value.clone(), expiries.of_version(version)));
            }
        }
        if counters.is_empty() {
            return siblings;
        }
        let removals = Removals::after_expiry(&self.versions, expiries.passed_by(now));
        counters.sort_by(|left, right| {
            let order = |version: &Version| (is_exact(version), version.written_at);
            left.name().cmp(&right.name()).then_with(|| order(left).cmp(&order(right)))
        });
        for versions in counters.chunk_by(|left, right| left.name() == right.name()) {
            let (older, sums) = versions.split_at(versions.partition_point(|version| !is_exact(version)));
            let (older_count, mut latest) = old_counters::count(older, expiries.passed_by(now));
            // The counter exists until the last of its parts expires.
            let mut expires_at = latest.map_or(Some(now), |version| expiries.of_version(version));
            let latest_older = latest;
            let mut expires_in_steps = false;
            let mut count = Count::default();
            for &version in sums.iter().filter(|version| !version.is_tombstone()) {
                let end = expiries.of_version(version);
                if end.is_none_or(|end| now < end) {
                    count.add(version, &removals);
                    expires_in_steps |= latest.is_some() && end != expires_at;
                    expires_at = expires_at.zip(end).map(|(left, right)| left.max(right));
                    latest = Some(version);
                }
            }
            if expires_in_steps {
                let live = sums.iter().filter(|version| !version.is_tombstone() && !expiries.has_expired(version, now));
                steps.extend(count_steps(live.copied().chain(latest_older), older_count, &expiries, &removals));
            }
            siblings.extend(latest.map(|latest| sibling(latest, count.to_decimal(older_count), expires_at)));
        }
        siblings
    }
}

impl Version {
    /// Returns the value as clients get it. For a counter, that is what this version adds to the count, in decimal.
    pub fn client_value(&self, removals: &Removals) -> Option<Value> {
        let value = self.value.as_ref()?;
        if !self.is_counter() {
            return Some(value.clone());
        }
        let mut count = Count::default();
        count.add(self, removals);
        Some(count.to_decimal(old_counters::count_of(self)))
    }
}

/// Returns whether a part of a counter is from cluster version 5 or later.
fn is_exact(version: &Version) -> bool {
    matches!(version.kind(), Kind::Sum(..) | Kind::Base(..))
}

fn sibling(version: &Version, value: Value, expires_at: Option<WallTime>) -> Sibling {
    Sibling { dot: version.dot, field: version.field(), value, written_at: version.written_at, expires_at }
}

/// Returns the count that the `parts` of a counter have until each of their expiry times, from the last to the first.
/// `older` lasts as long as the key, so it is in all of them.
fn count_steps<'a>(
    parts: impl Iterator<Item = &'a Version>,
    older: i64,
    expiries: &Expiries,
    removals: &Removals,
) -> Vec<Sibling> {
    let mut parts = Vec::from_iter(parts.map(|version| (expiries.of_version(version), version)));
    parts.sort_by_key(|(end, _)| Reverse(end.unwrap_or(KeyTtl::NEVER)));
    let mut count = Count::default();
    let mut steps = Vec::new();
    for together in parts.chunk_by(|left, right| left.0 == right.0) {
        for (_, version) in together {
            count.add(version, removals);
        }
        let (end, version) = together[0];
        steps.push(sibling(version, count.to_decimal(older), end));
    }
    steps
}
