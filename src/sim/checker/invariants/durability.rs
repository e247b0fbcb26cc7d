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
    let duplicates = model.holders(call.key(), *dot);
    if usize::from(quorum.required) <= duplicates {
        return Ok(());
    }
    fail_on_key(call.key(), format!("{dot} was acknowledged with {quorum:?}, and {duplicates} nodes hold it durably"))
}

/// Checks that every acknowledged version is in the causal past of a stored version or a garbage-collected tombstone.
fn on_quiescent(model: &Model, quiescent: &QuiescentState) -> CheckResult {
    let nothing = VersionSet::default();
    for (key, replicas) in &quiescent.replicas {
        let Some(key_model) = model.keys.get(key) else { continue };
        let Some(replica) = replicas.first() else { continue };
        let set = model.nodes[*replica].data.get(key).map_or(&nothing, |set| set);
        let is_expired = |version: &Version| version.is_tombstone() || version.expires_at().is_some();
        let is_end = |dot: &&Dot| key_model.history.get(**dot).is_some_and(|created| is_expired(&created.version));
        let purged = key_model.purged.iter().filter(is_end).copied();
        let ends = set.as_slice().iter().map(|version| version.dot).chain(purged);
        if let Some(dot) = key_model.history.first_non_ancestor(ends, key_model.acknowledged.keys().copied()) {
            return fail_on_key(key, format!("{dot} was acknowledged, and no present version replaced it: {set:?}"));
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
    fn check_claim(fixture: &Fixture, quorum: u8) -> CheckResult {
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
    fn reply_must_not_overstate_durable_copies() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        assert!(check_claim(&fixture, 1).is_err());
        fixture.hold(0, &version_set(&[(1, 1)], &[&version]));
        assert_eq!(check_claim(&fixture, 1), Ok(()));
        assert!(check_claim(&fixture, 2).is_err());
        fixture.hold(2, &version_set(&[(1, 1)], &[&version]));
        assert_eq!(check_claim(&fixture, 2), Ok(()));
    }

    #[test]
    fn acknowledged_write_stays_until_superseded() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let second = fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        let beside = fixture.create(dot(2, 1), &[], Some("c"));
        assert_eq!(check_quiescent(&fixture), Ok(()), "no write was acknowledged");
        fixture.acknowledge(dot(1, 1), 1);
        assert!(check_quiescent(&fixture).is_err());
        fixture.hold(0, &version_set(&[(1, 1)], &[&first]));
        assert_eq!(check_quiescent(&fixture), Ok(()));
        fixture.hold(0, &version_set(&[(1, 2)], &[&second]));
        assert_eq!(check_quiescent(&fixture), Ok(()), "the second write replaced the first one");
        fixture.hold(0, &version_set(&[(1, 2), (2, 1)], &[&beside]));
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
