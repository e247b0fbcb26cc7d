//! No resurrection: once a key has been garbage-collected, no member stores its old data, no read returns it, and no
//! replica holds it in a quiescent cluster.

use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{ReadResult, Reply, Sibling};
use sloop_wire::types::{Dot, Key};

use super::{Call, CheckResult, Instant, Model, NodeIndex, Observation, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Replied { call, outcome: Ok(Reply::Read(result)) } => check_read(model, call, result),
        // Rounds run without a removed node. If it was only paused, it finishes its writes when it resumes, but no
        // member accepts them from it.
        Observation::Durable { node, .. } if model.nodes[*node].is_removed => Ok(()),
        Observation::Durable { node, append } => check_append(model, *node, append),
        Observation::Quiescent(quiescent) => {
            for (key, replica, versions) in quiescent.stored_versions(model) {
                let dots: Vec<Dot> = versions.with_values().map(|(version, _)| version.dot).collect();
                let now = model.cluster_time.unwrap_or(model.nodes[replica].time);
                let is_live = versions.visible(now).next().is_some();
                check_quiescent(model, key, replica, &dots, is_live)?;
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Checks the values that a replica stores in a quiescent cluster. An expired value that has come back (see
/// [`check_append`]) cannot be collected again while the key has a newer value, and remains as its invisible sibling.
/// It also remains if the cluster time has gone back so far that the key `is_live` again.
fn check_quiescent(model: &Model, key: &Key, replica: NodeIndex, values: &[Dot], is_live: bool) -> CheckResult {
    let key_model = &model.keys[key];
    let has_newer_value = values.iter().any(|dot| !key_model.purged.contains(dot));
    for dot in values {
        if key_model.purged.contains(dot) && !((has_newer_value || is_live) && key_model.collected.contains(dot)) {
            return fail_on_key(key, format!("n{replica} stores {dot}, which was garbage-collected"));
        }
    }
    Ok(())
}

/// Checks that a read returns no garbage-collected value. An expired value that has come back (see [`check_append`]) is
/// invisible only because of its expiry time, so a node whose cluster time is behind returns it just as it would have
/// before the collection. The invariant `expiry` checks those reads.
fn check_read(model: &Model, call: &Call, result: &ReadResult) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    let has_expired = |sibling: &Sibling| sibling.expires_at.is_some() && key_model.collected.contains(&sibling.dot);
    match result.siblings.iter().find(|sibling| key_model.purged.contains(&sibling.dot) && !has_expired(sibling)) {
        Some(sibling) => fail_on_key(key, format!("a read returns {}, which was garbage-collected", sibling.dot)),
        None => Ok(()),
    }
}

/// Checks that a node stores no value that a garbage-collected version had superseded. The collected versions
/// themselves may come back, with their expired values, from a replica that has not durably purged them yet. They must
/// then stay invisible and be collected again.
fn check_append(model: &Model, node: NodeIndex, Append { key, mutation, .. }: &Append) -> CheckResult {
    let Mutation::Merge { merged, .. } = mutation else { return Ok(()) };
    let (purged, before) = (&model.keys[key].purged, model.nodes[node].data.get(key));
    let is_new = |dot| before.is_none_or(|before| !before.contains(dot));
    let mut values = merged.with_values().map(|(version, _)| version.dot);
    match values.find(|dot| purged.contains(dot) && !model.keys[key].collected.contains(dot) && is_new(*dot)) {
        Some(dot) => fail_on_key(key, format!("n{node} stores {dot}, which was garbage-collected")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use sloop_protocol::causality::{Version, VersionExtras};
    use sloop_wire::types::WallTime;

    use super::super::QuiescentState;
    use super::super::fixture::{Fixture, append_merge, dot, found, get, key, version_set};
    use super::*;

    fn check(fixture: &Fixture, observation: &Observation<'_>) -> CheckResult {
        observe(&fixture.model, Instant(1), observation)
    }

    fn check_reply(fixture: &Fixture, returned: Dot, r: u8) -> CheckResult {
        let outcome = Ok(Reply::Read(found(fixture.context_key, &[(returned, "a")], r)));
        check(fixture, &Observation::Replied { call: &fixture.call(get()), outcome: &outcome })
    }

    #[test]
    fn purged_data_is_neither_stored_nor_returned() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let append = append_merge(&version_set(&[(1, 1)], &[&first]), &version_set(&[(1, 1)], &[&first]));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
        fixture.model.key(&key()).purged.extend([dot(1, 1), dot(1, 2)]);
        assert!(check(&fixture, &Observation::Durable { node: 0, append: &append }).is_err());
        assert!(check_reply(&fixture, dot(1, 1), 1).is_err());

        fixture.model.key(&key()).collected.insert(dot(1, 1));
        assert_eq!(check(&fixture, &Observation::Durable { node: 0, append: &append }), Ok(()));
        assert!(check_reply(&fixture, dot(1, 1), 1).is_err());
    }

    #[test]
    fn expired_value_stays_only_as_a_sibling() {
        let mut fixture = Fixture::new(1);
        let (superseded, expired, newer) = (dot(1, 1), dot(1, 2), dot(2, 1));
        fixture.model.key(&key()).purged.extend([superseded, expired]);
        fixture.model.key(&key()).collected.insert(expired);
        let is_allowed = |values: &[Dot]| check_quiescent(&fixture.model, &key(), 0, values, false).is_ok();
        assert!(is_allowed(&[expired, newer]));
        assert!(!is_allowed(&[expired]));
        assert!(!is_allowed(&[superseded, newer]));
    }

    #[test]
    fn replica_time_decides_expiry_while_cluster_time_is_unknown() {
        let mut fixture = Fixture::new(1);
        let extras = VersionExtras { expires_at: Some(WallTime(10_000)), ..VersionExtras::default() }.boxed();
        let version = Version { extras, ..fixture.create(dot(1, 1), &[], Some("a")) };
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        fixture.model.key(&key()).purged.insert(version.dot);
        fixture.model.key(&key()).collected.insert(version.dot);
        let quiescent = QuiescentState { members: vec![0], replicas: [(key(), vec![0])].into() };
        let mut is_allowed = |cluster_time: Option<u64>, replica_time| {
            fixture.model.cluster_time = cluster_time.map(WallTime);
            fixture.model.nodes[0].time = WallTime(replica_time);
            check(&fixture, &Observation::Quiescent(&quiescent)).is_ok()
        };
        assert!(is_allowed(None, 1_000));
        assert!(!is_allowed(None, 20_000));
        assert!(!is_allowed(Some(20_000), 1_000));
    }

    #[test]
    fn slow_clock_excuses_only_the_expired_value() {
        let mut fixture = Fixture::new(1);
        let (superseded, expired) = (dot(1, 1), dot(1, 2));
        fixture.model.key(&key()).purged.extend([superseded, expired]);
        fixture.model.key(&key()).collected.insert(expired);
        for (returned, is_allowed) in [(expired, true), (superseded, false)] {
            let mut result = found(fixture.context_key, &[(returned, "a")], 1);
            result.siblings[0].expires_at = Some(WallTime(10_000));
            assert_eq!(check_read(&fixture.model, &fixture.call(get()), &result).is_ok(), is_allowed);
            assert_eq!(check_quiescent(&fixture.model, &key(), 0, &[returned], true).is_ok(), is_allowed);
        }
    }
}
