//! Durability: when a write is acknowledged, it is on the disks of as many nodes as the reply claims. In a quiescent
//! cluster, the write is either still there or has been superseded.

use sloop_protocol::causality::{Version, VersionSet};
use sloop_wire::message::{Reply, WriteResult};
use sloop_wire::types::Dot;

use super::{Call, Checked, Instant, Model, Observation, Rest, about};

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    match seen {
        Observation::Answered { call, outcome: Ok(Reply::Write(written)) } => answered(model, call, written),
        Observation::AtRest(rest) => rested(model, rest),
        _ => Ok(()),
    }
}

fn answered(model: &Model, call: &Call, WriteResult { dot, quorum: level, .. }: &WriteResult) -> Checked {
    let copies = model.holders(call.key(), *dot);
    if usize::from(level.required) <= copies {
        return Ok(());
    }
    about(call.key(), format!("{dot} was acknowledged with {level:?}, and {copies} nodes hold it durably"))
}

/// Checks that every acknowledged version is in the causal past of a stored version or a garbage-collected tombstone.
fn rested(model: &Model, rest: &Rest) -> Checked {
    let nothing = VersionSet::default();
    for (key, owners) in &rest.owners {
        let Some(of_key) = model.keys.get(key) else { continue };
        let Some(owner) = owners.first() else { continue };
        let set = model.nodes[*owner].sets.get(key).map_or(&nothing, |set| set);
        let is_over = |version: &Version| version.is_tombstone() || version.expires_at().is_some();
        let is_end = |dot: &&Dot| of_key.history.get(**dot).is_some_and(|created| is_over(&created.version));
        let forgotten = of_key.forgotten.iter().filter(is_end).copied();
        let ends = set.as_slice().iter().map(|version| version.dot).chain(forgotten);
        if let Some(dot) = of_key.history.first_apart(ends, of_key.acknowledged.keys().copied()) {
            return about(key, format!("{dot} was acknowledged, and no present version replaced it: {set:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{QuorumReport, WriteMode};

    use super::super::fixture::{Fixture, dot, key, put, set, written};
    use super::*;

    fn check(fixture: &Fixture, seen: &Observation<'_>) -> Checked {
        observe(&fixture.model, Instant(1), seen)
    }

    /// Checks a reply which claims that `quorum` replicas have stored the first version.
    fn says(fixture: &Fixture, quorum: u8) -> Checked {
        let level = QuorumReport { n: 3, required: quorum, replicas: quorum, fallbacks: 0, ..QuorumReport::default() };
        let outcome = Ok(Reply::Write(WriteResult { quorum: level, ..written(dot(1, 1), &[], false) }));
        check(
            fixture,
            &Observation::Answered { call: &fixture.call(put("a", WriteMode::Blind, None)), outcome: &outcome },
        )
    }

    fn rests(fixture: &Fixture) -> Checked {
        let rest = Rest { members: vec![0], owners: [(key(), vec![0])].into() };
        check(fixture, &Observation::AtRest(&rest))
    }

    #[test]
    fn as_many_nodes_hold_a_write_as_the_reply_says() {
        let mut fixture = Fixture::new(3);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        assert!(says(&fixture, 1).is_err());
        fixture.hold(0, &set(&[(1, 1)], &[&version]));
        assert_eq!(says(&fixture, 1), Ok(()));
        assert!(says(&fixture, 2).is_err());
        fixture.hold(2, &set(&[(1, 1)], &[&version]));
        assert_eq!(says(&fixture, 2), Ok(()));
    }

    #[test]
    fn an_acknowledged_write_stays_until_another_write_replaces_it() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let second = fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        let beside = fixture.create(dot(2, 1), &[], Some("c"));
        assert_eq!(rests(&fixture), Ok(()), "no write was acknowledged");
        fixture.acknowledge(dot(1, 1), 1);
        assert!(rests(&fixture).is_err());
        fixture.hold(0, &set(&[(1, 1)], &[&first]));
        assert_eq!(rests(&fixture), Ok(()));
        fixture.hold(0, &set(&[(1, 2)], &[&second]));
        assert_eq!(rests(&fixture), Ok(()), "the second write replaced the first one");
        fixture.hold(0, &set(&[(1, 2), (2, 1)], &[&beside]));
        assert!(rests(&fixture).is_err(), "the present version did not replace the first one");
    }

    #[test]
    fn a_garbage_collected_delete_explains_what_it_replaced() {
        let mut fixture = Fixture::new(1);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.acknowledge(dot(1, 1), 1);
        fixture.acknowledge(dot(1, 2), 1);
        assert!(rests(&fixture).is_err());
        fixture.model.key(&key()).forgotten.insert(dot(1, 2));
        assert_eq!(rests(&fixture), Ok(()));
    }
}
