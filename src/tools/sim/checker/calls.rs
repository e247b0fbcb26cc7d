//! Translates the requests and replies of a linearizable key into the terms of its sequential specification.

use std::iter::zip;

use sloop_checker::linearizable::{self as spec, Condition};
use sloop_wire::message::{
    Change, Expiry, FieldChange, ListKeys, Outcome, Reply, Request, ServerError, SetCondition, WriteMode,
};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Key, Value};

use crate::{hashes, programs};

pub(super) fn ttl_ms(request: &Request) -> Option<u64> {
    match request.options().expiry? {
        Expiry::After(ms) => Some(ms),
        Expiry::At(_) => unreachable!("clients use only TTLs"),
    }
}

/// Returns a value without its padding, or that of the fields of a hash.
pub(crate) fn text(value: &Value) -> String {
    String::from_utf8_lossy(hashes::register_value(value)).trim_end_matches('.').to_owned()
}

/// Returns whether a page that ends with `next` has to list a key if that has a value. This shares no code with nodes.
pub(super) fn is_on_page(ring: Ring, list: &ListKeys, next: Option<&Key>, key: &Key) -> bool {
    let (name, start, end) = (key.as_bytes(), list.range.start(), list.range.end());
    let precedes = |a: &Key, b: &Key| if list.range.is_reverse() { a > b } else { a < b };
    ring.partition(key) == list.partition
        && name.starts_with(&list.prefix)
        && name >= start
        && (end.is_empty() || name < end)
        && list.after.as_ref().is_none_or(|after| precedes(after, key))
        && next.is_none_or(|next| !precedes(next, key))
}

/// Returns the requests that count as operations: those of a pipeline, or else this one.
pub(crate) fn operations(request: &Request) -> &[Request] {
    if request.is_pipeline() { request.parts() } else { std::slice::from_ref(request) }
}

/// Returns the outcomes of the leading [`operations`] of a request. The others have had no effect.
pub(crate) fn plain_outcomes(request: &Request, outcome: &Outcome) -> Vec<Outcome> {
    match outcome {
        Ok(Reply::Group(outcomes)) if request.is_pipeline() => {
            assert!((1..=request.parts().len()).contains(&outcomes.len()), "a pipeline was answered with {outcomes:?}");
            zip(request.parts(), outcomes).map(|(part, outcome)| plain_outcome(part, outcome)).collect()
        }
        _ => operations(request).iter().map(|part| plain_outcome(part, outcome)).collect(),
    }
}

/// Translates the outcome of a program or a group into that of a plain edit. In the workload, a group is a get and an
/// edit. If it is atomic, it behaves like an edit that returns the previous value.
fn plain_outcome(request: &Request, outcome: &Outcome) -> Outcome {
    let outcomes = match outcome {
        Ok(Reply::Group(outcomes)) => outcomes,
        Ok(Reply::Edit(result)) if request.program().is_some() => return programs::equivalent_outcome(result),
        _ => return outcome.clone(),
    };
    let [Ok(Reply::Read(found)), edited] = &outcomes[..] else { panic!("a group was answered with {outcomes:?}") };
    let mut outcome = plain_outcome(&request.parts()[1], edited);
    if let Ok(Reply::Edit(edited)) = &mut outcome {
        edited.previous = found.siblings.first().map(|sibling| sibling.value.clone());
    }
    outcome
}

pub(super) fn request(request: &Request) -> spec::Request {
    let ttl_ms = ttl_ms(request);
    match request {
        Request::Put(put) => spec::Request::Put {
            value: text(&put.value),
            condition: condition(&put.key, &put.mode),
            ttl_ms,
            keeps_ttl: false,
        },
        Request::Delete(delete) => spec::Request::Delete { condition: condition(&delete.key, &delete.mode) },
        Request::Edit(edit) => match &edit.change {
            Change::Touch(_) => spec::Request::Touch { ttl_ms },
            Change::Add(delta) => spec::Request::Add { delta: *delta, condition: Condition::Always, ttl_ms },
            Change::Program(program) => self::request(&programs::equivalent_request(&edit.key, program)),
            Change::Patch(patch) => {
                let condition =
                    patch.condition.as_ref().map_or_else(|| condition(&edit.key, &patch.mode), hashes::meaning);
                match patch.changes.first().map(|(_, change)| change) {
                    None if patch.replaces => spec::Request::Delete { condition },
                    None => spec::Request::Touch { ttl_ms },
                    Some(FieldChange::Set(value)) => {
                        let keeps_ttl = ttl_ms.is_none() && !patch.clears_ttl;
                        spec::Request::Put { value: text(value), condition, ttl_ms, keeps_ttl }
                    }
                    Some(FieldChange::Remove) => spec::Request::Delete { condition },
                    Some(FieldChange::Add(delta)) => spec::Request::Add { delta: *delta, condition, ttl_ms },
                }
            }
            Change::Delete => spec::Request::Delete { condition: Condition::Exists },
            Change::Set { value, condition, keeps_expiry } => {
                let condition = match condition {
                    SetCondition::Always => Condition::Always,
                    SetCondition::IfAbsent => Condition::Revision(0),
                    SetCondition::IfPresent => Condition::Exists,
                };
                spec::Request::Put { value: text(value), condition, ttl_ms, keeps_ttl: *keeps_expiry }
            }
        },
        Request::Group(group) => self::request(&group.requests[1]),
        Request::Get(_) | Request::Patch(_) | Request::Siblings(_) | Request::ListKeys(_) | Request::Changes(_) => {
            spec::Request::Get
        }
    }
}

fn condition(key: &Key, mode: &WriteMode) -> Condition {
    let expected = mode.expected_revision(key).expect("clients send a key its own contexts");
    expected
        .map_or(if *mode == WriteMode::Present { Condition::Exists } else { Condition::Always }, Condition::Revision)
}

/// Returns the revision that a reply reports, unless the key has no value.
pub(super) fn revision(reply: &spec::Reply) -> Option<u64> {
    match *reply {
        spec::Reply::Read { revision, .. }
        | spec::Reply::Written { revision, .. }
        | spec::Reply::Refused { revision } => (revision > 0).then_some(revision),
        spec::Reply::Found { .. } | spec::Reply::Omitted {} => None,
    }
}

/// Returns the reply if it tells what the operation did.
pub(super) fn reply(request: &spec::Request, outcome: &Outcome) -> Option<spec::Reply> {
    Some(match outcome {
        Ok(Reply::Read(found)) => {
            let value = found.siblings.first().map(|sibling| text(&sibling.value));
            spec::Reply::Read { value, revision: found.revision() }
        }
        Ok(Reply::Write(written)) => {
            let counts = Vec::from_iter(written.counts.iter().map(|(_, count)| count.to_string()));
            let value = matches!(request, spec::Request::Add { .. }).then(|| common_value(counts));
            spec::Reply::Written { revision: written.revision(), value }
        }
        Ok(Reply::Edit(edited)) if edited.applied => {
            let is_add = matches!(request, spec::Request::Add { .. });
            let value = if is_add { Some(edited.sum.to_string()) } else { edited.previous.as_ref().map(text) };
            spec::Reply::Written { revision: edited.revision, value }
        }
        // A program that sets the expiry that the value already has is not a write.
        Ok(Reply::Edit(edited)) if matches!(request, spec::Request::Touch { .. }) && edited.previous.is_some() => {
            spec::Reply::Read { value: edited.previous.as_ref().map(text), revision: edited.revision }
        }
        Ok(Reply::Edit(edited)) => spec::Reply::Refused { revision: edited.revision },
        // A repeat has only small fields, and must get the same reply as the first attempt.
        Err(failure @ ServerError::ConditionFailed { fields: Some(fields), .. })
            if fields.values().all(|value| value.len() < 100) =>
        {
            let values = Vec::from_iter(fields.values().map(|value| String::from_utf8_lossy(value).into_owned()));
            let value = (!values.is_empty()).then(|| common_value(values));
            spec::Reply::Read { value, revision: failure.revision()? }
        }
        Err(failure) if failure.is_unmet_condition() => spec::Reply::Refused { revision: failure.revision()? },
        _ => return None,
    })
}

/// Returns the value that all fields in a reply have, or else one that no register has.
fn common_value(mut values: Vec<String>) -> String {
    values.dedup();
    values.join(" and ")
}
