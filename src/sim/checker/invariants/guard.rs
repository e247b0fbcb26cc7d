//! Conditional writes (compare-and-set): if one succeeds, its author had seen every write that W replicas had
//! acknowledged. If it is rejected, it has written nothing.
//!
//! Two concurrent conditional writes may both succeed, which is not a violation.

use std::collections::BTreeSet;

use sloop_protocol::causality::Version;
use sloop_protocol::io::{Append, Mutation};
use sloop_wire::message::{Delete, Precondition, Reply, Request, ServerError, WriteMode, WriteResult};
use sloop_wire::types::{Dot, Key, Value};

use super::{Call, Checked, Instant, Invariant, KeyModel, Model, Observation, about};
use crate::checker::history::{Created, causality};

#[derive(Default)]
pub(super) struct Guards {
    /// Values of writes that were refused.
    refused: BTreeSet<(Key, Value)>,
}

impl Invariant for Guards {
    fn observe(&mut self, model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
        match seen {
            Observation::Answered { call, outcome: Ok(Reply::Write(written)) } if !written.deduplicated => {
                done(model, call, written)
            }
            Observation::Answered { call, outcome: Err(ServerError::PreconditionFailed { is_retry: false, .. }) } => {
                self.refused(model, call)
            }
            Observation::Appended { append, is_new: true, .. } => self.created(append),
            _ => Ok(()),
        }
    }
}

fn done(model: &Model, call: &Call, WriteResult { dot: by, quorum: level, .. }: &WriteResult) -> Checked {
    let guard = match causality(&call.request) {
        Some(WriteMode::Absent) => Precondition::Absent,
        Some(WriteMode::Unchanged(_)) => Precondition::Unchanged,
        _ => return Ok(()),
    };
    let (key, of_key) = model.key_of(call);
    let (n, r) = (level.n, reads_before_write(model, level.n));
    // A removed node that was only paused may check the precondition against its own stale copy. With R = 2 it would
    // need another replica, and those reject its reads.
    if r == 1 && model.nodes[call.node].is_removed {
        return Ok(());
    }
    for (w, known) in of_key.known.iter().filter(|(w, _)| n < r + **w) {
        if let Some(dot) = known.dots_before(call).find(|dot| !is_allowed(of_key, guard, *dot, *by)) {
            return about(key, format!("{by} was written {guard:?}, and {w} owners had acknowledged {dot}"));
        }
    }
    Ok(())
}

/// A delete without a context deletes every value that W owners had acknowledged before.
pub(super) fn deleted(model: &Model, _: Instant, seen: &Observation<'_>) -> Checked {
    let Observation::Answered {
        call,
        outcome: Ok(Reply::Write(WriteResult { dot: by, quorum: level, deduplicated: false, .. })),
    } = seen
    else {
        return Ok(());
    };
    if !matches!(&call.request, Request::Delete(Delete { mode: WriteMode::Blind, .. })) {
        return Ok(());
    }
    let (key, of_key) = model.key_of(call);
    let history = &of_key.history;
    let (r, is_forgotten) = (reads_before_write(model, level.n), |dot: &Dot| of_key.forgotten.contains(dot));
    // As for conditional writes, a removed node may still read its own stale copy.
    if r == 1 && model.nodes[call.node].is_removed {
        return Ok(());
    }
    for (w, known) in of_key.known.iter().filter(|(w, _)| level.n < r + **w) {
        let stays = |dot: &Dot| !is_forgotten(dot) && !history.leads_to([*by], *dot);
        if let Some(dot) = known.dots_before(call).find(stays) {
            return about(key, format!("the delete {by} leaves {dot}, which {w} owners had acknowledged"));
        }
    }
    Ok(())
}

/// Returns the size of the read quorum that precedes a write which depends on the stored state. A cluster with fewer
/// than N nodes uses a majority.
fn reads_before_write(model: &Model, n: u8) -> u8 {
    if n < model.config.wanted.n { n / 2 + 1 } else { model.config.wanted.r }
}

impl Guards {
    /// Checks that no version of a rejected write exists, and remembers that none may appear later.
    fn refused(&mut self, model: &Model, call: &Call) -> Checked {
        let Request::Put(put) = &call.request else { return Ok(()) };
        // The client has sent the write before, so an earlier try may have written.
        if put.options.retry {
            return Ok(());
        }
        let mut versions = model.keys[&put.key].history.versions().values().map(|created| &created.version);
        if let Some(Version { dot, .. }) = versions.find(|version| version.value.as_ref() == Some(&put.value)) {
            return about(&put.key, format!("{dot} was written, and the reply says that nothing was written"));
        }
        self.refused.insert((put.key.clone(), put.value.clone()));
        Ok(())
    }

    /// Checks that a rejected write does not appear later. A retry may, because the key can have changed again.
    fn created(&self, append: &Append) -> Checked {
        let Mutation::Merge { incoming: came, .. } = &append.mutation else { return Ok(()) };
        let is_first_try = |version: &&Version| !version.is_retry();
        for version in came.as_slice().iter().filter(is_first_try) {
            let Some(value) = &version.value else { continue };
            if self.refused.contains(&(append.key.clone(), value.clone())) {
                return about(&append.key, format!("{} is written after its refusal", version.dot));
            }
        }
        Ok(())
    }
}

/// Whether a precondition permits the write `by` although `dot` exists. `Unchanged` requires that the writer had seen
/// `dot` or a successor; `Absent` requires a delete or an expiry that ended it.
fn is_allowed(of_key: &KeyModel, guard: Precondition, dot: Dot, by: Dot) -> bool {
    let history = &of_key.history;
    let Some(created) = history.get(by).filter(|created| created.author.is_certain) else { return true };
    // A delete in sibling mode deletes nothing.
    let is_nothing = |other: &Created| other.version.is_tombstone() && other.author.causality == WriteMode::Sibling;
    if of_key.forgotten.contains(&dot)
        || history.copies(dot).any(|copy| of_key.forgotten.contains(&copy))
        || history.copies(by).any(|copy| copy == dot)
        || history.get(dot).is_some_and(is_nothing)
    {
        return true;
    }
    match guard {
        Precondition::Unchanged => history.leads_to(created.author.saw.iter().copied(), dot),
        Precondition::Absent => {
            let is_end = |version: &Version| version.is_tombstone() || version.expires_at().is_some();
            let ends = history.versions().values().map(|created| &created.version).filter(|version| is_end(version));
            let ends = ends.map(|version| version.dot).filter(|end| *end != by);
            history.leads_to(ends, dot)
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use sloop_wire::message::{Outcome, QuorumReport};

    use super::super::fixture::{Fixture, append_version, dot, put, written};
    use super::*;

    fn answers(fixture: &Fixture, guards: &mut Guards, request: Request, outcome: &Outcome) -> Checked {
        guards.observe(&fixture.model, Instant(12), &Observation::Answered { call: &fixture.call(request), outcome })
    }

    /// Checks a put-if-absent that created the dot 2:1.
    fn absent(fixture: &Fixture) -> Checked {
        let level = QuorumReport { n: 3, required: 2, replicas: 2, ..QuorumReport::default() };
        let outcome = Ok(Reply::Write(WriteResult { quorum: level, ..written(dot(2, 1), &[], false) }));
        answers(fixture, &mut Guards::default(), put("b", WriteMode::Absent, None), &outcome)
    }

    #[test]
    fn a_write_if_absent_succeeds_only_after_a_delete_of_the_acknowledged_value() {
        let mut fixture = Fixture::new(3);
        fixture.name(dot(2, 1), put("b", WriteMode::Absent, None));
        assert_eq!(absent(&fixture), Ok(()));
        fixture.create(dot(1, 1), &[], Some("a"));
        assert_eq!(absent(&fixture), Ok(()), "the value was not acknowledged");
        fixture.acknowledge(dot(1, 1), 1);
        assert_eq!(absent(&fixture), Ok(()), "the two owners that were asked may lack it");
        fixture.acknowledge(dot(1, 1), 2);
        assert!(absent(&fixture).is_err());
        fixture.create(dot(1, 2), &[(1, 1)], None);
        assert_eq!(absent(&fixture), Ok(()));
    }

    #[test]
    fn a_refused_write_never_appears() {
        let refused = |is_retry| {
            Err(ServerError::PreconditionFailed { precondition: Precondition::Absent, is_retry, context: Bytes::new() })
        };
        let request = || put("a", WriteMode::Absent, None);
        let mut fixture = Fixture::new(3);
        let mut guards = Guards::default();
        assert_eq!(answers(&fixture, &mut guards, request(), &refused(false)), Ok(()));
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        let append = append_version(&version);
        let comes = Observation::Appended { node: 0, append: &append, is_new: true };
        assert!(guards.observe(&fixture.model, Instant(13), &comes).is_err());
        assert!(answers(&fixture, &mut guards, request(), &refused(false)).is_err());
        assert_eq!(
            answers(&fixture, &mut guards, request(), &refused(true)),
            Ok(()),
            "an earlier try may have written"
        );
    }
}
