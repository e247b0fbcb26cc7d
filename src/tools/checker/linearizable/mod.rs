//! Checks that the operations on one key are linearizable, and that their revisions ascend in that order.
//!
//! The check searches for a sequential order, following Wing and Gong (1993) and Lowe, "Testing for linearizability"
//! (2017). The problem is NP-complete in general, but revisions fix the order of all operations that report one. The
//! search therefore branches only on writes without a revision and on expiry, and tries as few of those as it can.

#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum number of steps without getting any further, after which the check fails.
const MAX_FUTILE_STEPS: usize = 200_000;

/// Number of such steps after which the search guesses which unknown adds have taken effect.
const STEPS_BEFORE_GUESS: usize = 1_000;

/// An operation that has, or may have, observed or changed the key. Operations with equal times are concurrent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// When the first attempt was sent, in microseconds.
    pub start: u64,
    /// When the reply arrived. Ignored without a reply.
    pub end: u64,
    /// What the client asked for.
    pub request: Request,
    /// `None` if the outcome is unknown: the request may take effect once, at any time after its start.
    pub reply: Option<Reply>,
}

/// A request. `ttl_ms` is the time to live of the value that it writes, or `None` if that never expires.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", rename_all_fields = "camelCase", deny_unknown_fields)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Request {
    /// Reads the key.
    Get,
    /// Stores a value if the condition holds. With `keeps_ttl`, it inherits the expiry of the value that it replaces.
    Put {
        value: String,
        #[serde(default)]
        condition: Condition,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        keeps_ttl: bool,
    },
    /// Removes the value if the condition holds.
    Delete {
        #[serde(default)]
        condition: Condition,
    },
    /// Adds to a decimal number if the condition holds. No value counts as 0. `ttl_ms` applies only if this creates the
    /// key.
    Add {
        delta: i64,
        #[serde(default, skip_serializing_if = "Condition::is_always")]
        condition: Condition,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        ttl_ms: Option<u64>,
    },
    /// Changes the expiry of an existing value.
    Touch { ttl_ms: Option<u64> },
}

impl Request {
    /// Returns the time to live that the request asks for, in milliseconds.
    pub fn ttl_ms(&self) -> Option<u64> {
        match *self {
            Request::Put { ttl_ms, .. } | Request::Add { ttl_ms, .. } | Request::Touch { ttl_ms } => ttl_ms,
            _ => None,
        }
    }
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Condition {
    /// The write is unconditional.
    #[default]
    Always,
    /// The key has a value.
    Exists,
    /// The key's value has this revision or, for 0, the key has no value.
    Revision(u64),
    /// The key's value is a decimal number, and at least this one.
    AtLeast(i64),
    /// The key has no value, or a decimal number below this one.
    AbsentOrBelow(i64),
}

impl Condition {
    fn is_always(&self) -> bool {
        *self == Condition::Always
    }
}

/// A definite reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Reply {
    /// The request changed nothing, and found this value. Without a value, the revision is 0. A condition on the value
    /// did not hold for it.
    Read { value: Option<String>, revision: u64 },
    /// The request changed nothing, and found a value whose revision is not reported, as on the Redis port. A get
    /// reports the value, and a put-if-absent does not.
    Found { value: Option<String> },
    /// A backup lacks the key, so it had no value, or one whose TTL had ended. Unlike a get, a backup does not make an
    /// expiry final: a renewal that is already in flight may still succeed.
    Omitted {},
    /// The request created this revision, or 0 if it is not reported. `value`, if any, is the sum of an add or the
    /// value that another request replaced.
    Written { revision: u64, value: Option<String> },
    /// The condition did not hold at this revision, which is 0 without a value.
    Refused { revision: u64 },
}

/// A reply that no order of the operations explains. Operations are identified by their index.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Unexplained {
    /// The first operation to end among those that the longest valid order leaves out.
    pub operation: usize,
    /// The last write in that order, and the other operations that were in flight.
    pub related: Vec<usize>,
    /// A one-sentence description.
    pub message: String,
}

/// How far a value's expiry may be from the end of its TTL.
#[derive(Clone, Copy, Debug)]
pub struct ExpiryError {
    /// The most by which it expires early.
    pub early: Duration,
    /// The most by which it expires late.
    pub late: Duration,
}

/// The state of the sequential model.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Register {
    value: Option<String>,
    /// The earliest and the latest time at which the value expires.
    expiry: (u64, u64),
    /// The highest revision that a reply has reported so far.
    revision: u64,
    /// Whether a later write has raised the revision by an unknown amount.
    is_newer: bool,
}

impl Register {
    /// Returns the register after `operation`, or `None` if its reply is impossible in this state.
    fn step(&self, operation: &Operation, expiry_error: ExpiryError) -> Option<Register> {
        if self.value.is_some() && self.expiry.1 < operation.start && operation.reply != Some(Reply::Omitted {}) {
            return None;
        }
        let expiry = operation.expiry(expiry_error);
        let request = &operation.request;
        match &operation.reply {
            None => self.write(request, expiry),
            Some(Reply::Read { .. } | Reply::Found { .. })
                if matches!(request.condition(), Condition::AtLeast(_) | Condition::AbsentOrBelow(_))
                    && self.satisfy(request.condition()).is_some() =>
            {
                None
            }
            Some(Reply::Read { value, revision }) if *value == self.value => self.observe(*revision),
            Some(Reply::Read { .. }) => None,
            Some(Reply::Found { value }) => {
                let fits = *value == self.value || value.is_none() && request.condition() == Condition::Revision(0);
                (self.value.is_some() && fits).then(|| self.clone())
            }
            Some(Reply::Omitted {}) => (self.value.is_none() || self.expiry.0 <= operation.end).then(|| self.clone()),
            Some(Reply::Refused { revision }) => {
                let observed = self.observe(*revision)?;
                observed.satisfy(request.condition()).is_none().then_some(observed)
            }
            Some(Reply::Written { revision, value }) => {
                let next = self.write(request, expiry)?;
                let expected = if matches!(request, Request::Add { .. }) { &next.value } else { &self.value };
                if value.is_some() && value != expected {
                    return None;
                }
                if *revision == 0 { Some(next) } else { next.with_revision(*revision) }
            }
        }
    }

    /// Applies a write, unless it would fail in this state.
    fn write(&self, request: &Request, expiry: (u64, u64)) -> Option<Register> {
        let revision = self.satisfy(request.condition())?.revision;
        let (value, expiry) = match (request, &self.value) {
            (Request::Get, _) => return None,
            (Request::Put { value, keeps_ttl: true, .. }, Some(_)) => (Some(value.clone()), self.expiry),
            (Request::Put { value, .. }, _) => (Some(value.clone()), expiry),
            (Request::Delete { .. }, _) => (None, (0, 0)),
            (Request::Add { delta, .. }, None) => (Some(delta.to_string()), expiry),
            (Request::Add { delta, .. }, Some(text)) => {
                (Some(text.parse::<i64>().ok()?.checked_add(*delta)?.to_string()), self.expiry)
            }
            (Request::Touch { .. }, value) => (value.clone(), expiry),
        };
        Some(Register { value, expiry, revision, is_newer: true })
    }

    fn satisfy(&self, condition: Condition) -> Option<Register> {
        let number = || self.value.as_ref()?.parse::<i64>().ok();
        match condition {
            Condition::AtLeast(min) => (number()? >= min).then(|| self.clone()),
            Condition::AbsentOrBelow(limit) => (self.value.is_none() || number()? < limit).then(|| self.clone()),
            Condition::Always => Some(self.clone()),
            Condition::Exists => self.value.is_some().then(|| self.clone()),
            Condition::Revision(revision) => self.observe(revision),
        }
    }

    /// Returns the register if clients can see it at `revision`, which is 0 without a value.
    fn observe(&self, revision: u64) -> Option<Register> {
        match self.value {
            Some(_) => self.clone().with_revision(revision),
            None => (revision == 0).then(|| self.clone()),
        }
    }

    fn with_revision(self, revision: u64) -> Option<Register> {
        let is_possible = if self.is_newer { revision > self.revision } else { revision == self.revision };
        is_possible.then_some(Register { revision, is_newer: false, ..self })
    }
}

impl Request {
    fn condition(&self) -> Condition {
        match self {
            Request::Put { condition, .. } | Request::Delete { condition } | Request::Add { condition, .. } => {
                *condition
            }
            Request::Touch { .. } => Condition::Exists,
            Request::Get => Condition::Always,
        }
    }
}

impl Operation {
    /// Returns the earliest and the latest time at which the TTL of this write ends, or `u64::MAX` for never.
    pub(crate) fn expiry(&self, error: ExpiryError) -> (u64, u64) {
        let Some(ttl_ms) = self.request.ttl_ms() else { return (u64::MAX, u64::MAX) };
        let ttl = ttl_ms.saturating_mul(1_000);
        let [early, late] = [error.early, error.late].map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX));
        let end = if self.reply.is_some() { self.end } else { u64::MAX };
        (self.start.saturating_add(ttl).saturating_sub(early), end.saturating_add(ttl).saturating_add(late))
    }

    /// Returns the revision in the reply, unless there is none or it is 0.
    fn revision(&self) -> Option<u64> {
        let (Reply::Read { revision, .. } | Reply::Written { revision, .. } | Reply::Refused { revision }) =
            self.reply.as_ref()?
        else {
            return None;
        };
        (*revision > 0).then_some(*revision)
    }

    fn is_read_only(&self) -> bool {
        matches!(self.reply, Some(Reply::Read { .. } | Reply::Found { .. } | Reply::Omitted {} | Reply::Refused { .. }))
    }
}

/// A valid order of some of the operations, reduced to what matters for its continuation.
#[derive(Clone, Default)]
struct Prefix {
    register: Register,
    /// Number of operations, in order of their start, that are in the prefix or may come next.
    started: usize,
    /// The operations with a reply that may come next. Empty only if all of them are in the prefix.
    open: Vec<usize>,
    /// The writes without a reply that may come next.
    unknown: Vec<usize>,
    /// Number of operations with a reply in the prefix.
    length: usize,
    last_write: Option<usize>,
}

struct Search<'a> {
    operations: &'a [Operation],
    by_start: Vec<usize>,
    expiry_error: ExpiryError,
}

/// Checks the operations on one key, which has no value at first. Values expire within `expiry_error` of their TTL.
///
/// # Errors
/// Returns [`Unexplained`] if the operations are not linearizable, or if so many outcomes are unknown that the search
/// gives up.
pub fn check(operations: &[Operation], expiry_error: ExpiryError) -> Result<(), Unexplained> {
    let mut by_start: Vec<usize> = (0..operations.len()).collect();
    by_start.sort_by_key(|i| operations[*i].start);
    let search = Search { operations, by_start, expiry_error };
    let mut longest = search.admit(Prefix::default());
    // The longest prefix comes first, and then the one that has used the fewest unknown writes.
    let mut queue = BTreeMap::from([((0, 0), vec![longest.clone()])]);
    let mut visited: BTreeMap<_, Vec<Vec<usize>>> = BTreeMap::new();
    let mut futile_steps = 0;
    while let Some(mut best) = queue.last_entry() {
        let Some(prefix) = best.get_mut().pop() else {
            best.remove();
            continue;
        };
        if prefix.open.is_empty() {
            return Ok(());
        }
        // Skip the prefix if the same state was reached before with at least the same unknown writes to spare.
        let spares = visited.entry((prefix.started, prefix.open.clone(), prefix.register.clone())).or_default();
        if spares.iter().any(|spare| prefix.unknown.iter().all(|i| spare.contains(i))) {
            continue;
        }
        spares.push(prefix.unknown.clone());
        let mut longer = search.extend(&prefix);
        if futile_steps == STEPS_BEFORE_GUESS {
            longer.extend(longest.open.iter().filter_map(|i| search.guess_adds(&longest, *i)));
        }
        for next in longer {
            queue.entry((next.length, next.unknown.len())).or_default().push(next);
        }
        futile_steps += 1;
        if prefix.length > longest.length {
            longest = prefix;
            futile_steps = 0;
        } else if futile_steps > MAX_FUTILE_STEPS {
            return Err(search.report(&longest, "the search gave up on explaining"));
        }
    }
    Err(search.report(&longest, "no order of the operations explains"))
}

impl Search<'_> {
    /// Adds the operations that started before any open one ended, and so may come next.
    fn admit(&self, mut prefix: Prefix) -> Prefix {
        let mut first_end = prefix.open.iter().map(|i| self.operations[*i].end).min().unwrap_or(u64::MAX);
        for &i in &self.by_start[prefix.started..] {
            let operation = &self.operations[i];
            if operation.start > first_end {
                break;
            }
            prefix.started += 1;
            if operation.reply.is_some() {
                first_end = first_end.min(operation.end);
                prefix.open.push(i);
            } else if operation.request != Request::Get {
                prefix.unknown.push(i);
            }
        }
        prefix
    }

    /// Returns the prefixes that are longer by one operation or expiry.
    fn extend(&self, prefix: &Prefix) -> Vec<Prefix> {
        let Prefix { register, open, unknown, .. } = prefix;
        let next_revision = open.iter().filter_map(|i| self.operations[*i].revision()).min().unwrap_or(u64::MAX);
        let mut longer = vec![];
        if register.value.is_some() && open.iter().all(|i| register.expiry.0 <= self.operations[*i].end) {
            let expired = Register { value: None, expiry: (0, 0), revision: register.revision, is_newer: true };
            longer.push(Prefix { register: expired, ..prefix.clone() });
        }
        for &i in open.iter().chain(unknown) {
            let operation = &self.operations[i];
            // Unknown writes with the same request are interchangeable, so only the first one is tried.
            let is_duplicate = operation.reply.is_none()
                && unknown.iter().find(|other| self.operations[**other].request == operation.request) != Some(&i);
            if is_duplicate || operation.revision().is_some_and(|revision| revision > next_revision) {
                continue;
            }
            let Some(next) = register.step(operation, self.expiry_error) else { continue };
            // A read that fits the current state loses nothing by coming first.
            if operation.is_read_only() && next == *register {
                return vec![self.append(prefix, i, next)];
            }
            longer.push(self.append(prefix, i, next));
        }
        longer
    }

    /// Appends an operation that reports a sum, after unknown adds that lead to it. There may be too many subsets to
    /// try, so this takes the largest deltas that fit, which is exact if each exceeds all smaller ones together.
    fn guess_adds(&self, prefix: &Prefix, index: usize) -> Option<Prefix> {
        let delta = |i: usize| if let Request::Add { delta, .. } = self.operations[i].request { delta } else { 0 };
        let number = |value: &Option<String>| value.as_deref().map_or(Some(0), |text| text.parse::<i64>().ok());
        let (Reply::Read { value, .. } | Reply::Found { value } | Reply::Written { value, .. }) =
            self.operations[index].reply.as_ref()?
        else {
            return None;
        };
        let mut missing = number(value)?.checked_sub(delta(index))?.checked_sub(number(&prefix.register.value)?)?;
        let mut adds = prefix.unknown.clone();
        adds.sort_by_key(|i| Reverse(delta(*i)));
        adds.retain(|i| {
            let fits = (1..=missing).contains(&delta(*i));
            missing -= if fits { delta(*i) } else { 0 };
            fits
        });
        adds.into_iter().chain([index]).try_fold(prefix.clone(), |prefix, i| {
            Some(self.append(&prefix, i, prefix.register.step(&self.operations[i], self.expiry_error)?))
        })
    }

    fn append(&self, prefix: &Prefix, index: usize, register: Register) -> Prefix {
        let operation = &self.operations[index];
        let mut prefix = Prefix { register, ..prefix.clone() };
        prefix.open.retain(|i| *i != index);
        prefix.unknown.retain(|i| *i != index);
        prefix.length += usize::from(operation.reply.is_some());
        if !operation.is_read_only() {
            prefix.last_write = Some(index);
        }
        self.admit(prefix)
    }

    fn report(&self, longest: &Prefix, verdict: &str) -> Unexplained {
        let mut related = longest.open.clone();
        related.sort_by_key(|i| self.operations[*i].end);
        let operation = related.remove(0);
        related.extend(longest.last_write);
        let Operation { request, reply, .. } = &self.operations[operation];
        let reply = reply.as_ref().expect("open operations have a reply");
        let Register { value, revision, .. } = &longest.register;
        let message = format!("{verdict} {reply:?} for {request:?}, after the value {value:?} at revision {revision}");
        Unexplained { operation, related, message }
    }
}
