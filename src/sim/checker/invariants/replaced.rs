//! An acknowledged write supersedes everything that its author had seen. If R + W > N, no read from R replicas returns
//! a superseded version, and no replica holds one in a quiescent cluster. That includes duplicates created by late
//! retries.

use sloop_protocol::causality::VersionSet;
use sloop_wire::message::{ReadResult, Reply};
use sloop_wire::types::{Dot, Key};

use super::{Call, Checked, Instant, KeyModel, Model, NodeIndex, Observation, about};
use crate::checker::history::Created;
use crate::checker::model::Acknowledged;

pub(super) fn observe(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    match seen {
        Observation::Answered { call, outcome: Ok(Reply::Read(found)) } => read(model, call, found),
        Observation::AtRest(rest) => rest.held(model).try_for_each(|(key, owner, set)| is_over(model, key, owner, set)),
        _ => Ok(()),
    }
}

fn read(model: &Model, call: &Call, found: &ReadResult) -> Checked {
    let (key, of_key) = model.key_of(call);
    let (r, n) = (found.quorum.required.min(found.quorum.replicas), found.quorum.n);
    for sibling in &found.siblings {
        for (w, known) in of_key.known.iter().filter(|(w, _)| n < r + **w) {
            let copies = of_key.history.copies(sibling.dot).filter(|copy| is_named(of_key, *copy));
            if let Some(superseded) = copies.chain([sibling.dot]).find(|copy| known.had_replaced(call, *copy)) {
                let what =
                    format!("a read of R {r} shows {}, a copy of {superseded}, which a write replaced", sibling.dot);
                return about(key, format!("{what} that W {w} acknowledged"));
            }
        }
    }
    Ok(())
}

fn is_over(model: &Model, key: &Key, owner: NodeIndex, set: &VersionSet) -> Checked {
    let of_key = &model.keys[key];
    let history = &of_key.history;
    for held in set.as_slice().iter().map(|version| version.dot) {
        let copies: Vec<Dot> = history.copies(held).collect();
        let others = of_key.acknowledged.iter().filter(|(by, _)| **by != held && !copies.contains(*by));
        for (by, acknowledged) in others {
            let is_gone = |superseded: &Dot| {
                let is_known =
                    || is_named(of_key, *superseded) || is_remembered(model, of_key, *superseded, held, acknowledged);
                *superseded == held || (copies.contains(superseded) && is_known())
            };
            if let Some(superseded) = history.replaced_by(*by).find(is_gone) {
                let what =
                    format!("n{owner} holds {held}, a copy of {superseded}, which the author of {by} had replaced");
                return about(key, what);
            }
        }
    }
    Ok(())
}

/// Whether the key's history records the operation of a superseded version, which is the case if a retry wrote it and
/// its tombstone still exists. If two nodes with different data applied the same blind write, one duplicate may remain
/// (docs/ARCHITECTURE.md).
fn is_named(of_key: &KeyModel, superseded: Dot) -> bool {
    let is_retry = |created: &Created| created.version.is_retry();
    is_checked(of_key, superseded) && of_key.history.get(superseded).is_some_and(is_retry)
}

/// Whether the replicas' deduplication tables know that the first attempt was superseded. That requires an unchanged
/// replica set, and that the replicas acknowledged the superseding write. If only fallbacks acknowledged the first
/// attempt, no replica may ever have seen it.
fn is_remembered(model: &Model, of_key: &KeyModel, superseded: Dot, copy: Dot, by: &Acknowledged) -> bool {
    let written_at =
        [superseded, copy].into_iter().filter_map(|dot| of_key.history.get(dot)).map(|created| created.at).min();
    let is_settled = written_at.is_some_and(|at| model.changed_at < at && model.disk_lost_at < at);
    let was_seen = of_key.acknowledged.get(&superseded).is_none_or(|first| first.by_owners);
    is_checked(of_key, superseded) && was_seen && by.by_owners && is_settled
}

fn is_checked(of_key: &KeyModel, superseded: Dot) -> bool {
    let is_blind = |created: &Created| created.author.causality.is_blind() || !created.author.is_certain;
    !of_key.forgotten.contains(&superseded) && !of_key.history.get(superseded).is_none_or(is_blind)
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::WriteMode;

    use super::super::Rest;
    use super::super::fixture::{Fixture, dot, found, get, key, put, set};
    use super::*;

    fn check(fixture: &Fixture, seen: &Observation<'_>) -> Checked {
        observe(&fixture.model, Instant(1), seen)
    }

    fn reads(fixture: &Fixture, shown: Dot, r: u8) -> Checked {
        let outcome = Ok(Reply::Read(found(fixture.context_key, &[(shown, "a")], r)));
        check(fixture, &Observation::Answered { call: &fixture.call(get()), outcome: &outcome })
    }

    fn rests(fixture: &Fixture) -> Checked {
        let rest = Rest { members: vec![0], owners: [(key(), vec![0])].into() };
        check(fixture, &Observation::AtRest(&rest))
    }

    #[test]
    fn a_read_does_not_show_a_replaced_version() {
        let mut fixture = Fixture::new(3);
        fixture.create(dot(1, 1), &[], Some("a"));
        fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        assert_eq!(reads(&fixture, dot(1, 1), 2), Ok(()), "the second write was not acknowledged");
        fixture.acknowledge(dot(1, 2), 2);
        assert!(reads(&fixture, dot(1, 1), 2).is_err());
        assert_eq!(reads(&fixture, dot(1, 1), 1), Ok(()), "the owner that was asked may lack the second write");
        assert_eq!(reads(&fixture, dot(1, 2), 2), Ok(()));
    }

    #[test]
    fn at_rest_no_owner_holds_a_replaced_version() {
        let mut fixture = Fixture::new(1);
        let first = fixture.create(dot(1, 1), &[], Some("a"));
        let second = fixture.create(dot(1, 2), &[(1, 1)], Some("b"));
        fixture.acknowledge(dot(1, 2), 1);
        fixture.hold(0, &set(&[(1, 2)], &[&second]));
        assert_eq!(rests(&fixture), Ok(()));
        fixture.hold(0, &set(&[(1, 2)], &[&first, &second]));
        assert!(rests(&fixture).is_err());
    }

    #[test]
    fn at_rest_no_owner_holds_a_copy_of_a_replaced_operation() {
        let mut fixture = Fixture::new(1);
        let request = || put("a", WriteMode::Sibling, Some("id"));
        let (_, late) = (fixture.name(dot(1, 1), request()), fixture.name(dot(2, 1), request()));
        let second = fixture.create(dot(1, 2), &[(1, 1)], None);
        fixture.hold(0, &set(&[(1, 2), (2, 1)], &[&second, &late]));
        assert_eq!(rests(&fixture), Ok(()), "the delete was not acknowledged");
        fixture.acknowledge(dot(1, 2), 1);
        assert!(rests(&fixture).is_err());
    }
}
