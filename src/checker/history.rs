//! The history of a test run: the requests of clients and their responses, in real-time order.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sloop_wire::message;
use sloop_wire::quorum::format_quorum;
use sloop_wire::types::{Dot, Key, Value};

use crate::linearizable::{Reply, Request};

/// A point in time, in microseconds on one clock that all clients share. Events with equal timestamps are concurrent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// Later than any other timestamp.
    pub const NEVER: Timestamp = Timestamp(u64::MAX);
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
        /// The consistency level that it requests.
        requested: RequestedLevel,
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

/// The consistency level that a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RequestedLevel {
    /// R for a read or W for a write, or 0 for the cluster's default.
    pub quorum: u8,
    /// Whether the quorum is strict, so that fallback nodes do not count.
    pub strict: bool,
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
            stale_ms: report.staleness_ms,
        }
    }
}

impl From<message::RequestOptions> for RequestedLevel {
    fn from(options: message::RequestOptions) -> RequestedLevel {
        RequestedLevel { quorum: options.quorum, strict: options.strict }
    }
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A put or a delete.
    Write {
        /// The value, or `None` for a delete. Values must be unique per key, so that the checker can recognise a write
        /// that got no response.
        value: Option<Value>,
        /// What the write is meant to replace.
        replaces: Replaces,
    },
    /// A read.
    Read,
    /// A request to a key that is checked as a linearizable register.
    Call(Request),
}

/// The versions that a write intends to replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// Whatever the coordinator currently stores: a blind write.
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
        /// The dot of the new version.
        dot: Dot,
        /// The versions that the write replaced, according to the response.
        superseded: Vec<Dot>,
        /// The nodes that stored the write.
        level: AchievedLevel,
        /// Whether the write may have been attempted more than once, in which case `superseded` may be incomplete: a
        /// node that deduplicates a retry may not know what the first attempt replaced, and two coordinators may each
        /// have created a version.
        retried: bool,
    },
    /// The read succeeded.
    Read {
        /// The versions that it returned.
        versions: Vec<ObservedVersion>,
        /// Whether the read returns tombstones. A siblings request returns them, but inspects only one replica; a GET
        /// omits them.
        tombstones: bool,
        /// The nodes that responded.
        level: AchievedLevel,
    },
    /// The reply to an [`Action::Call`].
    Reply(Reply),
    /// The operation failed with an error which guarantees that nothing was written.
    Rejected,
    /// There was no response, or an error that leaves open whether the write took effect. See also
    /// [`Mode::SingleNode`](crate::Mode::SingleNode).
    Unknown,
}

/// A version that a read returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedVersion {
    /// The dot that identifies the version.
    pub dot: Dot,
    /// The value, or `None` for a tombstone.
    pub value: Option<Value>,
}

/// An operation, combined from its begin and end events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The id of the operation.
    pub id: OpId,
    /// What the operation does.
    pub action: Action,
    /// The consistency level that it requested.
    pub requested: RequestedLevel,
    /// When the client was about to send it.
    pub start: Timestamp,
    /// When it completed, or [`Timestamp::NEVER`] if no end was recorded.
    pub end: Timestamp,
    /// Its result.
    pub outcome: Outcome,
}

/// A successful read.
#[derive(Clone, Copy)]
pub(super) struct Read<'a> {
    pub(super) operation: &'a Operation,
    pub(super) versions: &'a [ObservedVersion],
    pub(super) tombstones: bool,
    pub(super) level: AchievedLevel,
}

impl Operation {
    /// Returns the operation as a read, if it is one and succeeded.
    pub(super) fn as_read(&self) -> Option<Read<'_>> {
        let Outcome::Read { versions, tombstones, level } = &self.outcome else { return None };
        Some(Read { operation: self, versions, tombstones: *tombstones, level: *level })
    }

    /// Returns whether this is an [`Action::Call`]. If so, all operations on its key are.
    pub fn is_call(&self) -> bool {
        matches!(self.action, Action::Call(_))
    }

    /// Returns whether this is a delete that may have taken effect before `read` ended.
    pub(super) fn may_delete_before(&self, read: &Operation) -> bool {
        let is_delete = matches!(self.action, Action::Write { value: None, .. });
        is_delete && self.outcome != Outcome::Rejected && self.start < read.end
    }
}

/// Formats the times, id, action and result on one line.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { id, action, requested, start, end, outcome } = self;
        let end = if *end == Timestamp::NEVER { "?".to_owned() } else { end.0.to_string() };
        write!(f, "{} to {end}: {id} {action}{requested}: {outcome}", start.0)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (value, replaces) = match self {
            Action::Write { value, replaces } => (value, replaces),
            Action::Read => return write!(f, "read"),
            Action::Call(request) => return write!(f, "{request:?}"),
        };
        match value {
            Some(value) => write!(f, "put {value:?}")?,
            None => write!(f, "delete")?,
        }
        match replaces {
            Replaces::Current => Ok(()),
            Replaces::Nothing => write!(f, " as a sibling"),
            Replaces::Context(id) => write!(f, " with the context of {id}"),
        }
    }
}

impl fmt::Display for RequestedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.quorum > 0 {
            write!(f, " with a quorum of {}", format_quorum(self.quorum))?;
        }
        if self.strict { write!(f, " (strict)") } else { Ok(()) }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outcome::Written { dot, superseded, level, retried } => {
                write!(f, "written as {dot}")?;
                if !superseded.is_empty() {
                    write!(f, ", replaced {superseded:?}")?;
                }
                write!(f, "{level}{}", if *retried { ", possibly retried" } else { "" })
            }
            Outcome::Read { versions, level, .. } => write!(f, "returned {}{level}", VersionList(versions)),
            Outcome::Reply(reply) => write!(f, "{reply:?}"),
            Outcome::Rejected => write!(f, "rejected"),
            Outcome::Unknown => write!(f, "no response"),
        }
    }
}

impl fmt::Display for AchievedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AchievedLevel { n, quorum, replicas, fallbacks, stale_ms } = *self;
        if n == 0 {
            return Ok(());
        }
        write!(f, ", {replicas} of {n} replicas")?;
        if fallbacks > 0 {
            write!(f, " and {fallbacks} fallbacks")?;
        }
        write!(f, " for a quorum of {quorum}")?;
        if let Some(stale_ms) = stale_ms {
            write!(f, ", at most {stale_ms} ms stale")?;
        }
        Ok(())
    }
}

/// Formats versions as a comma-separated list.
pub(super) struct VersionList<'a>(pub(super) &'a [ObservedVersion]);

impl fmt::Display for VersionList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return write!(f, "nothing");
        }
        for (i, ObservedVersion { dot, value }) in self.0.iter().enumerate() {
            let separator = if i == 0 { "" } else { ", " };
            match value {
                Some(value) => write!(f, "{separator}{value:?} ({dot})")?,
                None => write!(f, "{separator}a tombstone ({dot})")?,
            }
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
    values: BTreeSet<(Key, Value)>,
    quiescent_times: Vec<Timestamp>,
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
    /// A key has both calls and other operations, which no check covers.
    #[error("{0} mixes `call` and `begin` on key {1}")]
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
            Event::Begin { id, key, action, requested } => self.begin(time, id, key, action, requested)?,
            Event::End { id, outcome } => self.end(time, id, outcome)?,
            Event::Quiescent => self.quiescent_times.push(time),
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
        requested: RequestedLevel,
    ) -> Result<(), InvalidEvent> {
        if self.positions.contains_key(&id) {
            return Err(InvalidEvent::DuplicateBegin(id));
        }
        if self.operations(&key).first().is_some_and(|first| first.is_call() != matches!(action, Action::Call(_))) {
            return Err(InvalidEvent::MixedKey(id, key));
        }
        if let Action::Write { replaces: Replaces::Context(source), .. } = &action
            && !self.has_context(*source, &key)
        {
            return Err(InvalidEvent::MissingContext(id, *source, key));
        }
        if let Action::Write { value: Some(value), .. } = &action
            && !self.values.insert((key.clone(), value.clone()))
        {
            return Err(InvalidEvent::DuplicateValue(id, value.clone(), key));
        }
        let operations = self.keys.entry(key.clone()).or_default();
        self.positions.insert(id, (key, operations.len()));
        let outcome = Outcome::Unknown;
        operations.push(Operation { id, action, requested, start: time, end: Timestamp::NEVER, outcome });
        Ok(())
    }

    /// Returns whether the response to the operation `id` included a context for `key`.
    fn has_context(&self, id: OpId, key: &Key) -> bool {
        let Some((actual_key, index)) = self.positions.get(&id) else { return false };
        actual_key == key
            && matches!(self.operations(key)[*index].outcome, Outcome::Read { .. } | Outcome::Written { .. })
    }

    fn end(&mut self, time: Timestamp, id: OpId, outcome: Outcome) -> Result<(), InvalidEvent> {
        let Some((key, index)) = self.positions.get(&id) else { return Err(InvalidEvent::EndBeforeBegin(id)) };
        let operation = &mut self.keys.get_mut(key).expect("`positions` refers to recorded operations")[*index];
        match (&operation.action, &outcome) {
            _ if operation.end != Timestamp::NEVER => return Err(InvalidEvent::DuplicateEnd(id)),
            _ if time < operation.start => return Err(InvalidEvent::EndBeforeBegin(id)),
            (Action::Read, Outcome::Read { .. })
            | (Action::Write { .. }, Outcome::Written { .. })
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

    /// Returns the times of all [`Event::Quiescent`] events, in the order in which they were recorded.
    pub fn quiescent_times(&self) -> &[Timestamp] {
        &self.quiescent_times
    }

    /// Counts the operations by outcome.
    pub fn outcomes(&self) -> OutcomeCounts {
        let mut counts = OutcomeCounts::default();
        for operation in self.keys.values().flatten() {
            match operation.outcome {
                Outcome::Written { .. } | Outcome::Reply(Reply::Written { .. }) => counts.written += 1,
                Outcome::Read { .. } | Outcome::Reply(Reply::Read { .. } | Reply::Found { .. }) => counts.read += 1,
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
