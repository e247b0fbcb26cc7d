//! The operations on a linearizable key as its clients see them. All attempts with the same operation id are one
//! operation, which starts with the first attempt and ends with the first definite reply.

use sloop_checker::linearizable::{self as spec, Condition};
use sloop_wire::message::{Change, Outcome, Reply, Request, ServerError, SetCondition, WriteMode};
use sloop_wire::types::{Instant, Key, OperationId, Value};

use crate::event::CallId;

/// One operation, in the terms of the sequential specification.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    id: Option<OperationId>,
    last_attempt: CallId,
    pub request: spec::Request,
    pub started_at: Instant,
    /// The definite replies, with their arrival times.
    pub replies: Vec<(Instant, spec::Reply)>,
    /// Number of attempts that are in flight, or whose outcome is unknown.
    open_attempts: u32,
}

impl Operation {
    /// Whether the client has been told that the operation wrote nothing.
    pub(crate) fn is_rejected(&self) -> bool {
        match self.replies.first() {
            Some((_, reply)) => !matches!(reply, spec::Reply::Written { .. }),
            None => self.open_attempts == 0,
        }
    }

    /// Returns the operation as an entry of a history, unless it has neither changed nor observed the key.
    pub(crate) fn to_history(&self) -> Option<spec::Operation> {
        let first = self.replies.first();
        (first.is_some() || !self.is_rejected()).then(|| spec::Operation {
            start: self.started_at.0,
            end: first.map_or(u64::MAX, |(received_at, _)| received_at.0),
            request: self.request.clone(),
            reply: first.map(|(_, reply)| reply.clone()),
        })
    }
}

/// The operations on one key, in the order of their start.
#[derive(Debug, Default)]
pub(crate) struct Operations(pub Vec<Operation>);

impl Operations {
    /// Records that a client has sent a request.
    pub(crate) fn on_invoked(&mut self, now: Instant, caller: CallId, sent: &Request) {
        let (id, request) = (sent.operation().cloned(), request(sent));
        let is_same = |earlier: &&mut Operation| id.is_some() && earlier.id == id && earlier.request == request;
        if let Some(operation) = self.0.iter_mut().rfind(is_same) {
            operation.last_attempt = caller;
            operation.open_attempts += 1;
            return;
        }
        let replies = Vec::new();
        self.0.push(Operation { id, last_attempt: caller, request, started_at: now, replies, open_attempts: 1 });
    }

    /// Records that a client has received a reply.
    pub(crate) fn on_received(&mut self, now: Instant, caller: CallId, outcome: &Outcome) {
        let operation = self.0.iter_mut().rfind(|operation| operation.last_attempt == caller);
        let operation = operation.expect("every reply has a request");
        let outcome = &ungrouped(outcome);
        if let Some(reply) = reply(&operation.request, outcome) {
            operation.replies.push((now, reply));
        } else if outcome.as_ref().is_err_and(|failure| !failure.may_have_written()) {
            operation.open_attempts -= 1;
        }
    }
}

/// Returns a value without its padding.
pub(crate) fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes()).trim_end_matches('.').to_owned()
}

/// Translates the outcome of a group, which in the workload is a get and an edit. If it is atomic, it behaves like an
/// edit that returns the previous value.
pub(crate) fn ungrouped(outcome: &Outcome) -> Outcome {
    let Ok(Reply::Group(outcomes)) = outcome else { return outcome.clone() };
    let [Ok(Reply::Read(found)), edited] = &outcomes[..] else { panic!("a group was answered with {outcomes:?}") };
    let mut outcome = edited.clone();
    if let Ok(Reply::Edit(edited)) = &mut outcome {
        edited.previous = found.siblings.first().map(|sibling| sibling.value.clone());
    }
    outcome
}

fn request(request: &Request) -> spec::Request {
    let expires = request.options().expiry.is_some();
    match request {
        Request::Put(put) => {
            spec::Request::Put { value: text(&put.value), condition: condition(&put.key, &put.mode), expires }
        }
        Request::Delete(delete) => spec::Request::Delete { condition: condition(&delete.key, &delete.mode) },
        Request::Edit(edit) => match &edit.change {
            Change::Touch(_) => spec::Request::Touch { expires },
            Change::Add(delta) => spec::Request::Add { delta: *delta, expires },
            Change::Delete => spec::Request::Delete { condition: Condition::Exists },
            Change::Set { value, condition, keeps_expiry } => {
                let condition = match condition {
                    SetCondition::Always => Condition::Always,
                    SetCondition::IfAbsent => Condition::Revision(0),
                    SetCondition::IfPresent => Condition::Exists,
                };
                spec::Request::Put { value: text(value), condition, expires: expires || *keeps_expiry }
            }
        },
        Request::Group(group) => self::request(&group.requests[1]),
        Request::Get(_) | Request::Siblings(_) | Request::ListKeys(_) => spec::Request::Get,
    }
}

fn condition(key: &Key, mode: &WriteMode) -> Condition {
    let expected = mode.expected_revision(key).expect("clients send a key its own contexts");
    expected.map_or(Condition::Always, Condition::Revision)
}

/// Returns the reply if it tells what the operation did.
fn reply(request: &spec::Request, outcome: &Outcome) -> Option<spec::Reply> {
    Some(match outcome {
        Ok(Reply::Read(found)) => {
            let value = found.siblings.first().map(|sibling| text(&sibling.value));
            spec::Reply::Read { value, revision: found.revision() }
        }
        Ok(Reply::Write(written)) => spec::Reply::Written { revision: written.revision(), value: None },
        Ok(Reply::Edit(edited)) if edited.applied => {
            let is_add = matches!(request, spec::Request::Add { .. });
            let value = if is_add { Some(edited.sum.to_string()) } else { edited.previous.as_ref().map(text) };
            spec::Reply::Written { revision: edited.revision, value }
        }
        Ok(Reply::Edit(edited)) => spec::Reply::Refused { revision: edited.revision },
        Err(failure @ ServerError::PreconditionFailed { .. }) => spec::Reply::Refused { revision: failure.revision()? },
        _ => return None,
    })
}
