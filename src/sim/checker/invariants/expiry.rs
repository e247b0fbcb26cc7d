//! Expiry: reads return a value until its TTL ends and no longer, and no replica drops it early. TTLs are measured in
//! cluster time, the median of all nodes' clocks. After a fault, nodes need a few seconds to agree on the cluster time.
//! Nothing is checked during those seconds, and values that are dropped then are exempt from later checks.

use std::collections::BTreeSet;

use sloop_protocol::causality::{Context, Version, VersionSet};
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::types::{Dot, Key, WallTime};

use super::{Call, CheckResult, Instant, Invariant, Model, NodeIndex, Observation, fail_on_key};

/// Maximum difference between a node's estimate of the cluster time and the true median. Nodes ignore clock offsets
/// below one second, and also changes to an offset below one second.
const TOLERANCE_MS: i64 = 2_000;

#[derive(Default)]
pub(super) struct Expiry {
    /// Versions whose value a replica dropped while the cluster time was unknown.
    unchecked: BTreeSet<Dot>,
}

impl Invariant for Expiry {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match (observation, model.cluster_time) {
            (Observation::Replied { call, outcome: Ok(Reply::Read(result)) }, Some(now)) => {
                self.read(model, now, call, result)
            }
            (Observation::Appended { node, append: Append { key, mutation: change, .. }, is_new }, now) => {
                match (change, now) {
                    (Mutation::Remove { .. }, now) => dropped(model, now, *node, key),
                    (Mutation::Merge { incoming, .. }, None) => {
                        self.unchecked.extend(stripped(incoming).map(|version| version.dot));
                        Ok(())
                    }
                    (Mutation::Merge { incoming, .. }, Some(now)) if *is_new => written(now, *node, key, incoming),
                    (Mutation::Merge { incoming, .. }, Some(now)) => self.is_expired(now, *node, key, incoming),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

impl Expiry {
    fn read(&self, model: &Model, now: WallTime, call: &Call, result: &ReadResult) -> CheckResult {
        let (key, key_model) = model.key_of(call);
        let is_late = |expires_at: Option<WallTime>| expires_at.is_some_and(|at| at.offset_by(TOLERANCE_MS) < now);
        if let Some(sibling) = result.siblings.iter().find(|sibling| is_late(sibling.expires_at)) {
            let (dot, expires_at) = (sibling.dot, sibling.expires_at);
            return fail_on_key(key, format!("a read at {now:?} shows {dot}, which expired at {expires_at:?}"));
        }
        let Ok(context) = Context::decode(&result.context, model.config.context_key, key) else { return Ok(()) };
        let mut data = model.nodes.iter().filter_map(|node| node.data.get(key));
        let Some(first) = data.next() else { return Ok(()) };
        // A read must return an unexpired version, or a duplicate of it, if the read's context covers the version and
        // every node that stores the key has it.
        let is_checked =
            |version: &Version| context.history().covers(version.dot) && !self.unchecked.contains(&version.dot);
        for (version, _) in first.with_values().filter(|(version, _)| is_checked(version)) {
            let is_returned = |dot| result.siblings.iter().any(|sibling| sibling.dot == dot);
            let is_held =
                || model.nodes.iter().filter_map(|node| node.data.get(key)).all(|set| set.contains(version.dot));
            let (dot, expires_at) = (version.dot, version.expires_at());
            if is_certainly_unexpired(now, version)
                && !is_returned(dot)
                && !key_model.history.duplicates(dot).any(is_returned)
                && is_held()
            {
                return fail_on_key(key, format!("a read at {now:?} hides {dot}, which expires at {expires_at:?}"));
            }
        }
        Ok(())
    }

    /// Checks that a replica only strips the value from a version once it has expired.
    fn is_expired(&self, now: WallTime, node: NodeIndex, key: &Key, incoming: &VersionSet) -> CheckResult {
        match stripped(incoming)
            .find(|version| is_certainly_unexpired(now, version) && !self.unchecked.contains(&version.dot))
        {
            Some(version) => {
                let (dot, expires_at) = (version.dot, version.expires_at());
                fail_on_key(
                    key,
                    format!("n{node} drops the value of {dot} at {now:?}, and it expires at {expires_at:?}"),
                )
            }
            None => Ok(()),
        }
    }
}

/// Whether a version has a TTL that has certainly not ended yet.
fn is_certainly_unexpired(now: WallTime, version: &Version) -> bool {
    version.expires_at().is_some_and(|at| now < at.offset_by(-TOLERANCE_MS))
}

/// Returns the versions whose expired value a replica has stripped.
fn stripped(set: &VersionSet) -> impl Iterator<Item = &Version> {
    set.as_slice().iter().filter(|version| version.is_tombstone() && version.expires_at().is_some())
}

/// Checks that the coordinator of a write with a TTL used the cluster time.
fn written(now: WallTime, node: NodeIndex, key: &Key, incoming: &VersionSet) -> CheckResult {
    let is_off = |version: &&Version| TOLERANCE_MS.unsigned_abs() < version.written_at.0.abs_diff(now.0);
    let mut expiring = incoming.as_slice().iter().filter(|version| version.expires_at().is_some());
    match expiring.find(is_off) {
        Some(Version { dot, written_at, .. }) => fail_on_key(
            key,
            format!("n{node} writes {dot}, which expires, at {now:?}, and uses the time {written_at:?}"),
        ),
        None => Ok(()),
    }
}

/// Checks that a replica purges a key only after its values have expired, both by the true cluster time and by the
/// replica's own estimate. Nodes that are not replicas may delete the key at any time. Layout changes are exempt,
/// because a shard may not know yet that it has become a replica again.
fn dropped(model: &Model, now: Option<WallTime>, node: NodeIndex, key: &Key) -> CheckResult {
    let node_model = &model.nodes[node];
    let is_replica =
        node_model.view.as_ref().is_some_and(|view| view.is_write_replica(view.me, model.ring.partition(key)));
    let Some(set) = node_model.data.get(key).filter(|_| is_replica && !model.is_changing()) else { return Ok(()) };
    let (ends, latest) = (set.expires_at(), node_model.latest_time);
    if let Some(ends) = ends.filter(|ends| latest < ends.offset_by(-TOLERANCE_MS)) {
        return fail_on_key(
            key,
            format!("n{node} drops the key, whose values expire at {ends:?}, and its time is {latest:?}"),
        );
    }
    match now {
        Some(now) if ends.is_none_or(|ends| now < ends.offset_by(-TOLERANCE_MS)) => {
            fail_on_key(key, format!("n{node} drops the key at {now:?}, and its values expire at {ends:?}"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use sloop_protocol::causality::VersionExtras;
    use sloop_protocol::merkle::LeafDelta;

    use super::super::fixture::{Fixture, append, dot, found, get, key, version_set};
    use super::*;

    /// Returns the first version of the key, with a TTL of 10 s.
    fn expiring(fixture: &mut Fixture) -> Version {
        let extras = VersionExtras { expires_at: Some(WallTime(10_000)), ..VersionExtras::default() }.boxed();
        Version { extras, ..fixture.create(dot(1, 1), &[], Some("a")) }
    }

    fn check(fixture: &mut Fixture, at_ms: u64, observation: &Observation<'_>) -> CheckResult {
        fixture.model.cluster_time = Some(WallTime(at_ms));
        fixture.model.nodes[0].latest_time = WallTime(at_ms);
        Expiry::default().observe(&fixture.model, Instant(1), observation)
    }

    #[test]
    fn value_is_returned_until_it_expires() {
        let mut fixture = Fixture::new(1);
        let version = expiring(&mut fixture);
        fixture.hold(0, &version_set(&[(1, 1)], &[&version]));
        let mut reads = |at_ms, is_returned: bool| {
            let mut reply = found(fixture.context_key, &[(dot(1, 1), "a")], 1);
            reply.siblings[0].expires_at = version.expires_at();
            reply.siblings.truncate(usize::from(is_returned));
            let (call, outcome) = (fixture.call(get()), Ok(Reply::Read(reply)));
            check(&mut fixture, at_ms, &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(reads(1_000, true) && !reads(1_000, false));
        assert!(reads(10_000, true) && reads(10_000, false), "clocks differ a little");
        assert!(!reads(20_000, true) && reads(20_000, false));
    }

    #[test]
    fn replica_purges_only_expired_keys() {
        let mut fixture = Fixture::new(1);
        let version = expiring(&mut fixture);
        fixture.hold(0, &version_set(&[(1, 1)], &[&version]));
        let drop = append(Mutation::Remove { leaf_delta: LeafDelta::default() });
        let observation = Observation::Appended { node: 0, append: &drop, is_new: false };
        assert!(check(&mut fixture, 1_000, &observation).is_err());
        assert_eq!(check(&mut fixture, 20_000, &observation), Ok(()));
        // The cluster time is unknown, so only the replica's own estimate is checked.
        fixture.model.cluster_time = None;
        fixture.model.nodes[0].latest_time = WallTime(1_000);
        assert!(Expiry::default().observe(&fixture.model, Instant(1), &observation).is_err());
        assert_eq!(fixture.model.nodes[0].data.len(), 1, "{}", key());
    }
}
