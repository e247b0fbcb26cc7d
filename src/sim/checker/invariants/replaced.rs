//! An acknowledged write supersedes everything that its author had seen. If R + W > N, no read from R replicas returns
//! a superseded version, and no replica holds one in a quiescent cluster. That includes duplicates created by late
//! retries.

use sloop_protocol::causality::VersionSet;
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::types::{Dot, Key};

use super::{Call, CheckResult, Instant, KeyModel, Model, NodeIndex, Observation, fail_on_key};
use crate::checker::history::CreatedVersion;
use crate::checker::model::Acknowledged;

pub(super) fn observe(model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
    match observation {
        Observation::Replied { call, outcome: Ok(Reply::Read(result)) } => check_read(model, call, result),
        Observation::Quiescent(quiescent) => quiescent
            .stored_versions(model)
            .try_for_each(|(key, replica, versions)| check_stored(model, key, replica, versions)),
        _ => Ok(()),
    }
}

fn check_read(model: &Model, call: &Call, result: &ReadResult) -> CheckResult {
    let (key, key_model) = model.key_of(call);
    let (r, n) = (result.quorum.required.min(result.quorum.replicas), result.quorum.n);
    for sibling in &result.siblings {
        for (w, acked) in model.visible_to(call, key_model, (r, n)) {
            let duplicates =
                key_model.history.duplicates(sibling.dot).filter(|duplicate| is_recorded(key_model, *duplicate));
            if let Some(superseded) =
                duplicates.chain([sibling.dot]).find(|duplicate| acked.had_replaced(call, *duplicate))
            {
                let dot = sibling.dot;
                let message = format!("a read with R = {r} returns {dot}, a duplicate of {superseded}");
                return fail_on_key(key, format!("{message}, which a write with W = {w} had superseded"));
            }
        }
    }
    Ok(())
}

fn check_stored(model: &Model, key: &Key, replica: NodeIndex, versions: &VersionSet) -> CheckResult {
    let key_model = &model.keys[key];
    let history = &key_model.history;
    for stored in versions.as_slice().iter().map(|version| version.dot) {
        let duplicates: Vec<Dot> = history.duplicates(stored).collect();
        let others =
            key_model.acknowledged.iter().filter(|(write, _)| **write != stored && !duplicates.contains(*write));
        for (write, acknowledged) in others {
            let is_gone = |superseded: &Dot| {
                let is_known = || {
                    is_recorded(key_model, *superseded)
                        || is_deduplicated(model, key_model, *superseded, stored, acknowledged)
                };
                *superseded == stored || (duplicates.contains(superseded) && is_known())
            };
            if let Some(superseded) = history.versions_replaced_by(*write).find(is_gone) {
                let message =
                    format!("n{replica} stores {stored}, a duplicate of {superseded}, which {write} had superseded");
                return fail_on_key(key, message);
            }
        }
    }
    Ok(())
}

/// Whether the key's stored versions still record the operation of a superseded version. They do if a retry wrote that
/// version and its tombstone still exists. Blind writes are exempt: if two nodes with different data applied the same
/// one, a duplicate may remain (docs/internals/architecture.md).
fn is_recorded(key_model: &KeyModel, superseded: Dot) -> bool {
    let is_retry = |created: &CreatedVersion| created.version.is_retry();
    is_checked(key_model, superseded) && key_model.history.get(superseded).is_some_and(is_retry)
}

/// Whether the replicas' deduplication tables record that the first attempt was superseded. This requires that the
/// replica set is unchanged, and that the replicas acknowledged the superseding write. If only fallbacks acknowledged
/// the first attempt, it is possible that no replica ever saw it.
fn is_deduplicated(model: &Model, key_model: &KeyModel, superseded: Dot, duplicate: Dot, write: &Acknowledged) -> bool {
    let written_at = [superseded, duplicate]
        .into_iter()
        .filter_map(|dot| key_model.history.get(dot))
        .map(|created| created.created_at)
        .min();
    let is_settled = written_at.is_some_and(|time| model.changed_at < time && model.disk_lost_at < time);
    let was_seen = key_model.acknowledged.get(&superseded).is_none_or(|first| first.by_replicas);
    is_checked(key_model, superseded) && was_seen && write.by_replicas && is_settled
}

fn is_checked(key_model: &KeyModel, superseded: Dot) -> bool {
    let is_blind = |created: &CreatedVersion| created.author.mode.is_blind() || !created.author.is_certain;
    !key_model.purged.contains(&superseded) && !key_model.history.get(superseded).is_none_or(is_blind)
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::QuiescentState;
    use super::super::fixture::{Fixture, dot, found, get, key, put, version_set};
    use super::*;

    fn check(fixture: &Fixture, observation: &Observation<'_>) -> CheckResult {
        observe(&fixture.model, Instant(1), observation)
    }

    fn check_reply(fixture: &Fixture, returned: Dot, r: u8) -> CheckResult {
        let outcome = Ok(Reply::Read(found(fixture.context_key, &[(returned, "a")], r)));
        check(fixture, &Observation::Replied { call: &fixture.call(get()), outcome: &outcome })
    }

    fn check_quiescent(fixture: &Fixture) -> CheckResult {
        let quiescent = QuiescentState { members: vec![0], replicas: [(key(), vec![0])].into() };
        check(fixture, &Observation::Quiescent(&quiescent))
    }

    #[test]
    fn read_never_returns_a_superseded_version() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        assert_eq!(check_reply(&fixture, dot(1, 1), 2), Ok(()), "the second write was not acknowledged");
        fixture.acknowledge(dot(1, 2), 2);
        assert!(check_reply(&fixture, dot(1, 1), 2).is_err());
        assert_eq!(check_reply(&fixture, dot(1, 1), 1), Ok(()), "the replica that was asked may lack the second write");
        assert_eq!(check_reply(&fixture, dot(1, 2), 2), Ok(()));
    }

    #[test]
    fn quiescent_replicas_hold_no_superseded_version() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let second = fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        fixture.acknowledge(dot(1, 2), 1);
        fixture.store(0, &version_set(&[(1, 2)], &[&second]));
        assert_eq!(check_quiescent(&fixture), Ok(()));
        fixture.store(0, &version_set(&[(1, 2)], &[&first, &second]));
        assert!(check_quiescent(&fixture).is_err());
    }

    #[test]
    fn quiescent_replicas_hold_no_superseded_duplicate() {
        let mut fixture = Fixture::new(1);
        let request = || put("a", WriteMode::Sibling, Some("id"));
        let (_, late) = (fixture.create_from_put(dot(1, 1), request()), fixture.create_from_put(dot(2, 1), request()));
        let second = fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.store(0, &version_set(&[(1, 2), (2, 1)], &[&second, &late]));
        assert_eq!(check_quiescent(&fixture), Ok(()), "the delete was not acknowledged");
        fixture.acknowledge(dot(1, 2), 1);
        assert!(check_quiescent(&fixture).is_err());
    }
}
