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
                self.check_read(model, now, call, result)
            }
            (Observation::Appended { append, .. }, _) if append.key.is_linearizable() => Ok(()),
            (Observation::Appended { node, append: Append { key, mutation, .. }, is_new }, now) => {
                match (mutation, now) {
                    (Mutation::Remove { .. }, now) => check_purge(model, now, *node, key),
                    (Mutation::Merge { incoming, .. }, None) => {
                        self.unchecked.extend(stripped(incoming).map(|version| version.dot));
                        Ok(())
                    }
                    (Mutation::Merge { incoming, .. }, Some(now)) if *is_new => {
                        check_write_time(model, now, *node, key, incoming)
                    }
                    (Mutation::Merge { incoming, .. }, Some(now)) => self.check_stripped(now, *node, key, incoming),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}

impl Expiry {
    fn check_read(&self, model: &Model, now: WallTime, call: &Call, result: &ReadResult) -> CheckResult {
        let (key, key_model) = model.key_of(call);
        let is_expired =
            |expires_at: Option<WallTime>| expires_at.is_some_and(|time| time.offset_by(TOLERANCE_MS) < now);
        if let Some(sibling) = result.siblings.iter().find(|sibling| is_expired(sibling.expires_at)) {
            let (dot, expires_at) = (sibling.dot, sibling.expires_at);
            return fail_on_key(key, format!("a read at {now:?} returns {dot}, which expired at {expires_at:?}"));
        }
        if key.is_linearizable() {
            return Ok(());
        }
        let Ok(context) = Context::decode(&result.context, model.config.context_key, key) else { return Ok(()) };
        let mut data = model.nodes.iter().filter_map(|node| node.data.get(key));
        let Some(first) = data.next() else { return Ok(()) };
        // A read must return an unexpired version, or a duplicate of it, if the read's context covers the version and
        // every node that stores the key has it.
        let history = &key_model.history;
        let is_checked =
            |version: &Version| context.history().covers(version.dot) && !self.unchecked.contains(&version.dot);
        for (version, _) in first.with_values().filter(|(version, _)| is_checked(version)) {
            let is_returned = |dot| result.siblings.iter().any(|sibling| sibling.dot == dot);
            let is_stored_everywhere = || {
                model.nodes.iter().filter_map(|node| node.data.get(key)).all(|versions| versions.contains(version.dot))
            };
            let (dot, expires_at) = (version.dot, version.expires_at());
            if is_certainly_unexpired(now, version)
                && !is_returned(dot)
                && !history.duplicates(dot).any(is_returned)
                && is_stored_everywhere()
            {
                return fail_on_key(key, format!("a read at {now:?} omits {dot}, which expires at {expires_at:?}"));
            }
        }
        Ok(())
    }

    /// Checks that a replica only strips the value from a version once it has expired.
    fn check_stripped(&self, now: WallTime, node: NodeIndex, key: &Key, incoming: &VersionSet) -> CheckResult {
        match stripped(incoming)
            .find(|version| is_certainly_unexpired(now, version) && !self.unchecked.contains(&version.dot))
        {
            Some(version) => {
                let (dot, expires_at) = (version.dot, version.expires_at());
                fail_on_key(
                    key,
                    format!("n{node} drops the value of {dot} at {now:?}, but it expires at {expires_at:?}"),
                )
            }
            None => Ok(()),
        }
    }
}

/// Whether a version has a TTL that has certainly not ended yet.
fn is_certainly_unexpired(now: WallTime, version: &Version) -> bool {
    version.expires_at().is_some_and(|time| now < time.offset_by(-TOLERANCE_MS))
}

/// Returns the versions whose expired value a replica has stripped.
fn stripped(versions: &VersionSet) -> impl Iterator<Item = &Version> {
    versions.as_slice().iter().filter(|version| version.is_tombstone() && version.expires_at().is_some())
}

/// Checks that the coordinator of a write with a TTL used the cluster time. The rewrite of a blind put keeps the
/// timestamp of its first version, which is old if a late retry does the rewrite.
fn check_write_time(model: &Model, now: WallTime, node: NodeIndex, key: &Key, incoming: &VersionSet) -> CheckResult {
    let history = &model.keys[key].history;
    let is_rewrite = |version: &Version| {
        let mut duplicates = history.duplicates(version.dot).filter_map(|dot| history.get(dot));
        duplicates.any(|first| first.version.written_at == version.written_at)
    };
    let is_skewed =
        |version: &&Version| version.written_at.0.abs_diff(now.0) > TOLERANCE_MS.unsigned_abs() && !is_rewrite(version);
    let mut expiring = incoming.as_slice().iter().filter(|version| version.expires_at().is_some());
    match expiring.find(is_skewed) {
        Some(Version { dot, written_at, .. }) => {
            fail_on_key(key, format!("n{node} writes {dot} with a TTL at {now:?}, but timestamps it {written_at:?}"))
        }
        None => Ok(()),
    }
}

/// Checks that a replica purges a key only after its values have expired, both by the true cluster time and by the
/// replica's own estimate. Nodes that are not replicas may delete the key at any time. Layout changes are exempt,
/// because a shard may not know yet that it has become a replica again.
fn check_purge(model: &Model, now: Option<WallTime>, node: NodeIndex, key: &Key) -> CheckResult {
    let node_model = &model.nodes[node];
    let is_replica =
        node_model.view.as_ref().is_some_and(|view| view.is_write_replica(view.me, model.ring.partition(key)));
    if !is_replica || model.is_changing() {
        return Ok(());
    }
    let Some(versions) = node_model.data.get(key) else { return Ok(()) };
    let expires_at = versions.expires_at();
    let node_time = node_model.latest_time;
    if let Some(expires_at) = expires_at
        && node_time < expires_at.offset_by(-TOLERANCE_MS)
    {
        return fail_on_key(
            key,
            format!("n{node} purges the key at its time {node_time:?}, but it expires at {expires_at:?}"),
        );
    }
    match now {
        Some(now) if expires_at.is_none_or(|time| now < time.offset_by(-TOLERANCE_MS)) => {
            fail_on_key(key, format!("n{node} purges the key at {now:?}, but it expires at {expires_at:?}"))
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

    fn check(fixture: &mut Fixture, now_ms: u64, observation: &Observation<'_>) -> CheckResult {
        fixture.model.cluster_time = Some(WallTime(now_ms));
        fixture.model.nodes[0].latest_time = WallTime(now_ms);
        Expiry::default().observe(&fixture.model, Instant(1), observation)
    }

    #[test]
    fn value_is_returned_until_it_expires() {
        let mut fixture = Fixture::new(1);
        let version = expiring(&mut fixture);
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        let mut is_valid_read = |now_ms, is_returned: bool| {
            let mut reply = found(fixture.context_key, &[(dot(1, 1), "a")], 1);
            reply.siblings[0].expires_at = version.expires_at();
            reply.siblings.truncate(usize::from(is_returned));
            let (call, outcome) = (fixture.call(get()), Ok(Reply::Read(reply)));
            check(&mut fixture, now_ms, &Observation::Replied { call: &call, outcome: &outcome }).is_ok()
        };
        assert!(is_valid_read(1_000, true) && !is_valid_read(1_000, false));
        assert!(is_valid_read(10_000, true) && is_valid_read(10_000, false), "clocks differ a little");
        assert!(!is_valid_read(20_000, true) && is_valid_read(20_000, false));
    }

    #[test]
    fn replica_purges_only_expired_keys() {
        let mut fixture = Fixture::new(1);
        let version = expiring(&mut fixture);
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        let purge = append(Mutation::Remove { leaf_delta: LeafDelta::default() });
        let observation = Observation::Appended { node: 0, append: &purge, is_new: false };
        assert!(check(&mut fixture, 1_000, &observation).is_err());
        assert_eq!(check(&mut fixture, 20_000, &observation), Ok(()));
        // The cluster time is unknown, so only the replica's own estimate is checked.
        fixture.model.cluster_time = None;
        fixture.model.nodes[0].latest_time = WallTime(1_000);
        assert!(Expiry::default().observe(&fixture.model, Instant(1), &observation).is_err());
        assert_eq!(fixture.model.nodes[0].data.len(), 1, "{}", key());
    }
}
