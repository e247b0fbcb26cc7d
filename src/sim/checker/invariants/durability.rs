//! Durability: when a write is acknowledged, it is on the disks of as many nodes as the reply claims. In a quiescent
//! cluster, the write is either still there or has been superseded.

use sloop_protocol::causality::{Version, VersionSet};
use sloop_wire::message::{Reply, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, CheckResult, Instant, Model, Observation, QuiescentState, fail_on_key};

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Replied { call, outcome: Ok(Reply::Write(written)) } => on_reply(model, call, written),
        Observation::Quiescent(quiescent) => on_quiescent(model, quiescent),
        _ => Ok(()),
    }
}

fn on_reply(model: &Model, call: &Call, WriteResult { dot, quorum, .. }: &WriteResult) -> CheckResult {
    let holders = model.holders(call.key(), *dot);
    if holders >= usize::from(quorum.required) {
        return Ok(());
    }
    fail_on_key(call.key(), format!("{dot} was acknowledged with {quorum:?}, but is durable on {holders} nodes"))
}

/// Checks that every acknowledged version is in the causal past of a stored version or a garbage-collected tombstone.
fn on_quiescent(model: &Model, quiescent: &QuiescentState) -> CheckResult {
    let empty = VersionSet::default();
    for (key, replicas) in &quiescent.replicas {
        let Some(key_model) = model.keys.get(key) else { continue };
        let Some(replica) = replicas.first() else { continue };
        let versions = model.nodes[*replica].data.get(key).map_or(&empty, |versions| versions);
        let can_be_purged = |version: &Version| version.is_tombstone() || version.expires_at().is_some();
        let is_purgeable =
            |dot: &&Dot| key_model.history.get(**dot).is_some_and(|created| can_be_purged(&created.version));
        let purged = key_model.purged.iter().filter(is_purgeable).copied();
        let heads = versions.as_slice().iter().map(|version| version.dot).chain(purged);
        if let Some(dot) = key_model.history.first_non_ancestor(heads, key_model.acknowledged.keys().copied()) {
            return fail_on_key(key, format!("acknowledged write {dot} is neither in {versions:?} nor superseded"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{QuorumReport, WriteMode};

    use super::super::fixture::{Fixture, dot, key, put, version_set, written};
    use super::*;

    fn check(fixture: &Fixture, observation: &Observation<'_>) -> CheckResult {
        observe(&fixture.model, Instant(1), observation)
    }

    /// Runs the invariant on a reply that reports the first version as stored on `quorum` replicas.
    fn check_reported_quorum(fixture: &Fixture, quorum: u8) -> CheckResult {
        let quorum = QuorumReport { n: 3, required: quorum, replicas: quorum, fallbacks: 0, ..QuorumReport::default() };
        let outcome = Ok(Reply::Write(WriteResult { quorum, ..written(dot(1, 1), &[], false) }));
        check(
            fixture,
            &Observation::Replied { call: &fixture.call(put("a", WriteMode::Blind, None)), outcome: &outcome },
        )
    }

    fn check_quiescent(fixture: &Fixture) -> CheckResult {
        let quiescent = QuiescentState { members: vec![0], replicas: [(key(), vec![0])].into() };
        check(fixture, &Observation::Quiescent(&quiescent))
    }

    #[test]
    fn reply_must_not_overstate_durable_replicas() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        assert!(check_reported_quorum(&fixture, 1).is_err());
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        assert_eq!(check_reported_quorum(&fixture, 1), Ok(()));
        assert!(check_reported_quorum(&fixture, 2).is_err());
        fixture.store(2, &version_set(&[(1, 1)], &[&version]));
        assert_eq!(check_reported_quorum(&fixture, 2), Ok(()));
    }

    #[test]
    fn acknowledged_write_stays_until_superseded() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let second = fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        let concurrent = fixture.create(dot(2, 1), &[], Some("c"));
        assert_eq!(check_quiescent(&fixture), Ok(()), "no write was acknowledged");
        fixture.acknowledge(dot(1, 1), 1);
        assert!(check_quiescent(&fixture).is_err());
        fixture.store(0, &version_set(&[(1, 1)], &[&first]));
        assert_eq!(check_quiescent(&fixture), Ok(()));
        fixture.store(0, &version_set(&[(1, 2)], &[&second]));
        assert_eq!(check_quiescent(&fixture), Ok(()), "the second write replaced the first one");
        fixture.store(0, &version_set(&[(1, 2), (2, 1)], &[&concurrent]));
        assert!(check_quiescent(&fixture).is_err(), "the present version did not replace the first one");
    }

    #[test]
    fn purged_tombstone_accounts_for_superseded_write() {
        let mut fixture = Fixture::new(1);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.acknowledge(dot(1, 1), 1);
        fixture.acknowledge(dot(1, 2), 1);
        assert!(check_quiescent(&fixture).is_err());
        fixture.model.key(&key()).purged.insert(dot(1, 2));
        assert_eq!(check_quiescent(&fixture), Ok(()));
    }
}
