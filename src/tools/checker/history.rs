//! The history of a test run: the requests of clients and their responses, in real-time order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use sloop_wire::message::{self, Field};
use sloop_wire::quorum::format_quorum;
use sloop_wire::types::{Key, Value};

use crate::linearizable::{ExpiryError, Reply, Request};

/// A point in time, in microseconds on one clock that all clients share. Events with equal timestamps are concurrent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Later than any other timestamp.
    pub const NEVER: Timestamp = Timestamp(u64::MAX);
}

/// Saturates at [`Timestamp::NEVER`].
impl Add<Duration> for Timestamp {
    type Output = Timestamp;

    fn add(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}

/// Saturates at 0.
impl Sub<Duration> for Timestamp {
    type Output = Timestamp;

    fn sub(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_sub(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)))
    }
}

/// What a history says about time, for all of its keys.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// The times of all [`Event::Quiescent`] events.
    pub quiescent: BTreeSet<Timestamp>,
    /// The most by which the clocks of two nodes differ. The default is 2 s, the accuracy of the cluster time.
    pub clock_error: Duration,
    /// The most by which the value of a linearizable key expires early, if that is less than `clock_error`. The default
    /// is 2 s, which holds while only a minority of the clocks is wrong.
    pub lease_error: Duration,
    /// How long the nodes remember that a key has expired. The default is forever.
    pub tombstone_grace: Duration,
}

impl Default for Timeline {
    fn default() -> Timeline {
        let accuracy = Duration::from_secs(2);
        let tombstone_grace = Duration::MAX;
        Timeline { quiescent: BTreeSet::new(), clock_error: accuracy, lease_error: accuracy, tombstone_grace }
    }
}

impl Timeline {
    /// Returns how far the expiry of a linearizable key may be from the end of its TTL.
    pub fn expiry_error(&self) -> ExpiryError {
        ExpiryError { early: self.lease_error.min(self.clock_error), late: self.clock_error }
    }

    /// Returns when the cluster was first quiescent after `time`, or [`Timestamp::NEVER`].
    pub fn quiescence_after(&self, time: Timestamp) -> Timestamp {
        self.quiescent.range(time + Duration::from_micros(1)..).next().copied().unwrap_or(Timestamp::NEVER)
    }
}

/// Identifies an operation within a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId {
    /// The client that sent the operation.
    pub client: u32,
    /// The sequence number of the operation within its client.
    pub number: u32,
}

/// Formats operation 17 of client 3 as `3#17`.
impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.client, self.number)
    }
}

/// An event in a history. A client records the start of an operation before it sends the request, and the end after it
/// receives the response, like Jepsen's invocations and completions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A client is about to send an operation.
    Begin {
        /// The id of the operation.
        id: OpId,
        /// The key that it reads or writes.
        key: Key,
        /// What it does.
        action: Action,
        /// Its options.
        options: Options,
    },
    /// An operation has completed. All attempts with the same operation id count as one operation, which ends with the
    /// last attempt.
    End {
        /// The id of the operation.
        id: OpId,
        /// Its result.
        outcome: Outcome,
    },
    /// All replicas have converged, and no hint, transfer or request is in flight. Every later read must see every
    /// write that was acknowledged before this point.
    Quiescent,
}

/// What a client asks of a request.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Options {
    /// R for a read or W for a write, or 0 for the cluster's default.
    pub quorum: u8,
    /// Whether the quorum is strict, so that fallback nodes do not count.
    pub strict: bool,
    /// The region of a local quorum.
    pub region: Option<String>,
    /// Whether enough nodes are healthy, so that a failure is a violation.
    pub must_succeed: bool,
    /// Whether the client of a write can reach a coordinator with a majority, so that a sloppy quorum is a violation.
    pub reaches_majority: bool,
    /// Whether the client never sends a patch again that may have run, so that it counts at most once.
    pub at_most_once: bool,
}

/// The consistency level that a response reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AchievedLevel {
    /// The replication factor, or 0 if the response does not report it and therefore guarantees nothing.
    pub n: u8,
    /// The R or W that was used.
    pub quorum: u8,
    /// The number of replicas that stored the write or answered the read.
    pub replicas: u8,
    /// The number of fallback nodes that stood in for replicas (sloppy quorum).
    #[serde(default)]
    pub fallbacks: u8,
    /// Whether a read had fewer than R responses, or a blind write may have left earlier values as siblings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub degraded: bool,
    /// The staleness bound of a read in milliseconds, if the response has one.
    #[serde(default, rename = "staleMs", skip_serializing_if = "Option::is_none")]
    pub stale_ms: Option<u32>,
}

impl From<message::QuorumReport> for AchievedLevel {
    fn from(report: message::QuorumReport) -> AchievedLevel {
        AchievedLevel {
            n: report.n,
            quorum: report.required,
            replicas: report.replicas,
            fallbacks: report.fallbacks,
            degraded: report.degraded,
            stale_ms: report.staleness_ms,
        }
    }
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A put or a delete.
    Write {
        /// The value, or `None` for a delete. Values must be unique per key, because they identify the writes.
        value: Option<Value>,
        /// What the write is meant to replace.
        replaces: Replaces,
        /// The value's time to live in milliseconds, if it expires.
        ttl_ms: Option<u64>,
    },
    /// A patch.
    Patch(Patch),
    /// A get.
    Read,
    /// A listing of a range that includes the key.
    List,
    /// A request to a key that is checked as a linearizable register.
    Call(Request),
}

/// The changes of a patch.
#[derive(Clone, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Patch {
    /// The fields to set. Values must be unique per field.
    pub set: BTreeMap<String, String>,
    /// The fields and counters to remove.
    pub remove: BTreeSet<String>,
    /// The amounts to add. Each must be a power of 16 or its negative, with an exponent below 15 that is unique per
    /// counter.
    pub add: BTreeMap<String, i64>,
    /// The time to live of the key in milliseconds, after which all fields and counters expire together.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_ttl_ms: Option<u64>,
    /// Whether the key no longer expires.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clear_ttl: bool,
    /// The time to live of each field that is set, in milliseconds, as in sloop 0.3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
}

impl Patch {
    /// Number of adds that can be told apart in one counter.
    pub const MAX_ADDS: u32 = 15;

    /// Returns the counter and the amount for the add with this sequence number. Every other amount is negative.
    pub fn nth_add(sequence: u32) -> (String, i64) {
        let sign = if sequence.is_multiple_of(2) { 1 } else { -1 };
        (format!("n{}", sequence / Patch::MAX_ADDS), sign * 16_i64.pow(sequence % Patch::MAX_ADDS))
    }

    /// Returns the values and amounts that the patch writes.
    pub(crate) fn writes(&self) -> impl Iterator<Item = (Field, Value)> {
        let field = |name: &String, is_counter| Field { name: name.as_str().into(), is_counter };
        let sets =
            self.set.iter().filter_map(move |(name, text)| Some((field(name, false), Value::new(text.clone()).ok()?)));
        sets.chain(self.add.iter().map(move |(name, amount)| (field(name, true), Patch::amount_as_value(*amount))))
    }

    /// Returns the value that stands for an add. It has no sign, because opposite amounts would cancel each other.
    pub(crate) fn amount_as_value(amount: i64) -> Value {
        Value::new(format!("add of {}", amount.unsigned_abs())).expect("a number is a valid value")
    }
}

/// The versions that a write intends to replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// All earlier writes: a blind write.
    Current,
    /// Nothing: the write adds a sibling.
    Nothing,
    /// The versions covered by the causal context in the response to this operation.
    Context(OpId),
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was acknowledged.
    Written {
        /// The nodes that stored the write.
        level: AchievedLevel,
        /// Whether the client or a node has sent the write more than once.
        retried: bool,
    },
    /// The get succeeded.
    Read {
        /// The siblings that it returned.
        values: Vec<Value>,
        /// The nodes that responded.
        level: AchievedLevel,
    },
    /// The get succeeded, and the key has fields.
    Fields {
        /// All siblings, with their fields. A counter has its count in decimal.
        values: Vec<(Option<Field>, Value)>,
        /// The nodes that responded.
        level: AchievedLevel,
    },
    /// The listing succeeded.
    Listed {
        /// Whether it has the key.
        present: bool,
        /// The nodes that responded.
        level: AchievedLevel,
    },
    /// The reply to an [`Action::Call`].
    Reply(Reply),
    /// The operation failed with an error which guarantees that nothing was written.
    Rejected,
    /// There was no response, or an error that leaves open whether the write took effect.
    Unknown,
}

impl Outcome {
    /// Returns the outcome of a get with these siblings.
    pub fn read(values: Vec<(Option<Field>, Value)>, level: AchievedLevel) -> Outcome {
        if values.iter().any(|(field, _)| field.is_some()) {
            return Outcome::Fields { values, level };
        }
        Outcome::Read { values: values.into_iter().map(|(_, value)| value).collect(), level }
    }

    /// Returns the outcome of a get, in which `fingerprint` stands in for each value other than a count.
    pub fn of_reply(found: &message::ReadResult, fingerprint: impl Fn(&Value) -> Value) -> Outcome {
        let values = found.siblings.iter().map(|message::Sibling { field, value, .. }| {
            (
                field.clone(),
                if field.as_ref().is_some_and(|field| field.is_counter) { value.clone() } else { fingerprint(value) },
            )
        });
        Outcome::read(values.collect(), found.quorum.into())
    }
}

/// An operation, combined from its begin and end events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The id of the operation.
    pub id: OpId,
    /// What the operation does.
    pub action: Action,
    /// Its options.
    pub options: Options,
    /// When the client was about to send it.
    pub start: Timestamp,
    /// When it completed, or [`Timestamp::NEVER`] if no end was recorded.
    pub end: Timestamp,
    /// Its result.
    pub outcome: Outcome,
}

/// Formats the times, id, action and result on one line.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { id, action, options, start, end, outcome } = self;
        let end = if *end == Timestamp::NEVER { "?".to_owned() } else { end.0.to_string() };
        write!(f, "{} to {end}: {id} {action}{options}: {outcome}", start.0)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (value, replaces, ttl_ms) = match self {
            Action::Write { value, replaces, ttl_ms } => (value, replaces, ttl_ms),
            Action::Patch(patch) => return write!(f, "{patch:?}"),
            Action::List => return write!(f, "list"),
            Action::Read => return write!(f, "read"),
            Action::Call(request) => return write!(f, "{request:?}"),
        };
        match value {
            Some(value) => write!(f, "put {value:?}")?,
            None => write!(f, "delete")?,
        }
        if let Some(ttl_ms) = ttl_ms {
            write!(f, " for {ttl_ms} ms")?;
        }
        match replaces {
            Replaces::Current => Ok(()),
            Replaces::Nothing => write!(f, " as a sibling"),
            Replaces::Context(id) => write!(f, " with the context of {id}"),
        }
    }
}

impl fmt::Display for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.quorum > 0 {
            write!(f, " with a quorum of {}", format_quorum(self.quorum))?;
        }
        if let Some(region) = &self.region {
            write!(f, " in {region}")?;
        }
        if self.strict { write!(f, " (strict)") } else { Ok(()) }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Written { level, retried: false } => write!(f, "written{level}"),
            Outcome::Written { level, retried: true } => write!(f, "written{level}, sent more than once"),
            Outcome::Read { values, level } => write!(f, "returned {values:?}{level}"),
            Outcome::Fields { values, level } => {
                let named = values.iter().map(|(field, value)| (field.as_ref().map_or("", |field| &field.name), value));
                write!(f, "returned {:?}{level}", Vec::from_iter(named))
            }
            Outcome::Listed { present: true, level } => write!(f, "listed{level}"),
            Outcome::Listed { present: false, level } => write!(f, "not listed{level}"),
            Outcome::Reply(reply) => write!(f, "{reply:?}"),
            Outcome::Rejected => write!(f, "rejected"),
            Outcome::Unknown => write!(f, "no response"),
        }
    }
}

impl fmt::Display for AchievedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AchievedLevel { n, quorum, replicas, fallbacks, degraded, stale_ms } = *self;
        if n == 0 {
            return Ok(());
        }
        write!(f, ", {replicas} of {n} replicas")?;
        if fallbacks > 0 {
            write!(f, " and {fallbacks} fallbacks")?;
        }
        write!(f, " for a quorum of {quorum}")?;
        if degraded {
            write!(f, ", degraded")?;
        }
        if let Some(stale_ms) = stale_ms {
            write!(f, ", at most {stale_ms} ms stale")?;
        }
        Ok(())
    }
}

/// All operations of a test run, grouped by key.
#[derive(Clone, Debug, Default)]
pub struct History {
    keys: BTreeMap<Key, Vec<Operation>>,
    /// The key of each operation, and its index among the operations on that key.
    positions: BTreeMap<OpId, (Key, usize)>,
    values: BTreeSet<(Key, Option<Field>, Value)>,
    /// When the cluster was quiescent, and how accurate its clocks were.
    pub timeline: Timeline,
    latest: u64,
}

/// The number of operations with each outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct OutcomeCounts {
    /// Acknowledged writes.
    pub written: usize,
    /// Successful reads.
    pub read: usize,
    /// Rejected operations.
    pub rejected: usize,
    /// Operations whose outcome is unknown.
    pub unknown: usize,
}

/// An event that contradicts the history so far. It indicates a bug in the recorder, which would invalidate any check.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEvent {
    /// Two operations have the same id.
    #[error("{0} begins a second time")]
    DuplicateBegin(OpId),
    /// Two writes of a key have the same value, so the value does not identify the write.
    #[error("{0} writes the value {1:?}, which was already written to {2}")]
    DuplicateValue(OpId, Value, Key),
    /// A count would not tell whether it contains this add.
    #[error("{0} adds {1}, but an amount must be a power of 16 from 1 to 16^14, or its negative")]
    InvalidAmount(OpId, i64),
    /// A write has the context of an operation that did not return one.
    #[error("{0} has the context of {1}, which returned no context for key {2}")]
    MissingContext(OpId, OpId, Key),
    /// An operation ends before it begins, or never began.
    #[error("{0} ends before it begins")]
    EndBeforeBegin(OpId),
    /// An operation ends twice.
    #[error("{0} ends a second time")]
    DuplicateEnd(OpId),
    /// A read ends as a write, or a write ends as a read.
    #[error("{0} has the wrong kind of end: a write ends with `written`, a read with `read`, a call with `reply`")]
    MismatchedEnd(OpId),
    /// A key has both calls and other operations, or is linearizable and has no calls. No check covers that.
    #[error("{0} mixes `call` and `begin` on key {1}: a key that starts with `=` needs `call`")]
    MixedKey(OpId, Key),
}

impl History {
    /// Appends an event that happened after all events so far.
    ///
    /// # Panics
    /// Panics if the event is an [`InvalidEvent`].
    pub fn record(&mut self, event: Event) {
        let next = Timestamp(self.latest + 1);
        self.record_at(next, event).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Adds an event with a timestamp. Events may arrive out of order, as long as each operation begins before it ends.
    ///
    /// # Errors
    /// Returns [`InvalidEvent`], without adding the event, if it contradicts the history so far.
    pub fn record_at(&mut self, time: Timestamp, event: Event) -> Result<(), InvalidEvent> {
        match event {
            Event::Begin { id, key, action, options } => self.begin(time, id, key, action, options)?,
            Event::End { id, outcome } => self.end(time, id, outcome)?,
            Event::Quiescent => _ = self.timeline.quiescent.insert(time),
        }
        self.latest = self.latest.max(time.0);
        Ok(())
    }

    fn begin(
        &mut self,
        time: Timestamp,
        id: OpId,
        key: Key,
        action: Action,
        options: Options,
    ) -> Result<(), InvalidEvent> {
        if self.positions.contains_key(&id) {
            return Err(InvalidEvent::DuplicateBegin(id));
        }
        let first = self.operations(&key).iter().find(|operation| operation.action != Action::List);
        let has_calls = first.map(|first| matches!(first.action, Action::Call(_)));
        let is_mixed = match action {
            Action::Call(_) => has_calls == Some(false),
            Action::Read | Action::Write { .. } | Action::Patch(_) => has_calls == Some(true) || key.is_linearizable(),
            Action::List => false,
        };
        if is_mixed {
            return Err(InvalidEvent::MixedKey(id, key));
        }
        if let Action::Write { replaces: Replaces::Context(source), .. } = &action
            && !self.has_context(*source, &key)
        {
            return Err(InvalidEvent::MissingContext(id, *source, key));
        }
        if let Action::Write { value: Some(value), .. } = &action
            && !self.values.insert((key.clone(), None, value.clone()))
        {
            return Err(InvalidEvent::DuplicateValue(id, value.clone(), key));
        }
        if let Action::Patch(patch) = &action {
            let is_power =
                |amount: i64| (0..Patch::MAX_ADDS).any(|exponent| amount.unsigned_abs() == 16_u64.pow(exponent));
            if let Some(&amount) = patch.add.values().find(|amount| !is_power(**amount)) {
                return Err(InvalidEvent::InvalidAmount(id, amount));
            }
            for (field, value) in patch.writes() {
                if !self.values.insert((key.clone(), Some(field), value.clone())) {
                    return Err(InvalidEvent::DuplicateValue(id, value, key));
                }
            }
        }
        let operations = self.keys.entry(key.clone()).or_default();
        self.positions.insert(id, (key, operations.len()));
        let outcome = Outcome::Unknown;
        operations.push(Operation { id, action, options, start: time, end: Timestamp::NEVER, outcome });
        Ok(())
    }

    /// Returns whether the response to the operation `id` included a context for `key`.
    fn has_context(&self, id: OpId, key: &Key) -> bool {
        let Some((actual_key, index)) = self.positions.get(&id) else { return false };
        actual_key == key
            && matches!(
                self.operations(key)[*index].outcome,
                Outcome::Read { .. } | Outcome::Fields { .. } | Outcome::Written { .. }
            )
    }

    fn end(&mut self, time: Timestamp, id: OpId, outcome: Outcome) -> Result<(), InvalidEvent> {
        let Some((key, index)) = self.positions.get(&id) else { return Err(InvalidEvent::EndBeforeBegin(id)) };
        let operation = &mut self.keys.get_mut(key).expect("`positions` refers to recorded operations")[*index];
        match (&operation.action, &outcome) {
            _ if operation.end != Timestamp::NEVER => return Err(InvalidEvent::DuplicateEnd(id)),
            _ if time < operation.start => return Err(InvalidEvent::EndBeforeBegin(id)),
            (Action::Read, Outcome::Read { .. } | Outcome::Fields { .. })
            | (Action::Write { .. } | Action::Patch(_), Outcome::Written { .. })
            | (Action::List, Outcome::Listed { .. })
            | (Action::Call(_), Outcome::Reply(_))
            | (_, Outcome::Rejected | Outcome::Unknown) => {}
            _ => return Err(InvalidEvent::MismatchedEnd(id)),
        }
        operation.end = time;
        operation.outcome = outcome;
        Ok(())
    }

    /// Returns every key with its operations, in the order in which they were recorded.
    pub fn keys(&self) -> impl Iterator<Item = (&Key, &[Operation])> {
        self.keys.iter().map(|(key, operations)| (key, &operations[..]))
    }

    /// Returns the operations of one key, in the order in which they were recorded.
    pub fn operations(&self, key: &Key) -> &[Operation] {
        self.keys.get(key).map_or(&[], |operations| &operations[..])
    }

    /// Counts the operations by outcome.
    pub fn outcomes(&self) -> OutcomeCounts {
        let mut counts = OutcomeCounts::default();
        for operation in self.keys.values().flatten() {
            match operation.outcome {
                Outcome::Written { .. } | Outcome::Reply(Reply::Written { .. }) => counts.written += 1,
                Outcome::Read { .. }
                | Outcome::Fields { .. }
                | Outcome::Listed { .. }
                | Outcome::Reply(Reply::Read { .. } | Reply::Found { .. } | Reply::Omitted {}) => counts.read += 1,
                Outcome::Rejected | Outcome::Reply(Reply::Refused { .. }) => counts.rejected += 1,
                Outcome::Unknown => counts.unknown += 1,
            }
        }
        counts
    }

    /// Returns the total number of operations and the number of acknowledged writes.
    pub fn totals(&self) -> (usize, usize) {
        let OutcomeCounts { written, read, rejected, unknown } = self.outcomes();
        (written + read + rejected + unknown, written)
    }
}
