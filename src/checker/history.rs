//! Requests of clients and their replies, ordered by real time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use sloop_wire::message;
use sloop_wire::types::{Dot, Key, Value};

/// A point in time. An event with a lower number was over before an event with a higher number began. Events with the
/// same number have no order. Recorded times are microseconds of one clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// After all other moments.
    pub const NEVER: Timestamp = Timestamp(u64::MAX);
}

/// Name of an operation: its client, and its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpId {
    /// Client that sent the operation.
    pub client: u32,
    /// Number of the operation among those of its client.
    pub number: u32,
}

/// Shown as `3#17`: client 3, operation 17.
impl fmt::Display for OpId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.client, self.number)
    }
}

/// An event of a history. A client records the beginning of an operation before it sends anything, and the end after
/// the reply. Somebody who sees the whole store records when all copies are equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A client is about to send an operation.
    Begin {
        /// Name of the operation.
        id: OpId,
        /// Key of the operation.
        key: Key,
        /// The operation.
        action: Action,
        /// Quorum of the operation.
        requested: RequestedLevel,
    },
    /// An operation is over. All tries with the same operation id are one operation, which ends with the last try.
    End {
        /// Name of the operation.
        id: OpId,
        /// Result of the operation.
        outcome: Outcome,
    },
    /// All copies of all keys are equal: no hint, transfer or request is in flight. From now on, every read shows each
    /// write that was acknowledged before, or what replaced it.
    Quiescent,
}

/// The quorum that an operation asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RequestedLevel {
    /// R of a read, or W of a write; 0 for the default.
    pub quorum: u8,
    /// Whether only owners count, and no fallbacks.
    pub strict: bool,
}

/// The copies that a reply counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AchievedLevel {
    /// Number of copies of the key (N); 0 if the reply does not say, and so promises nothing.
    pub n: u8,
    /// The R or W that was used.
    pub quorum: u8,
    /// Owners that have the write, or that responded to the read.
    pub owners: u8,
    /// Fallbacks that did so in place of owners.
    #[serde(default)]
    pub fallbacks: u8,
    /// How stale a read can be, in milliseconds; `None` if the reply does not say.
    #[serde(default, rename = "staleMs", skip_serializing_if = "Option::is_none")]
    pub stale_ms: Option<u32>,
}

impl From<message::QuorumReport> for AchievedLevel {
    fn from(level: message::QuorumReport) -> AchievedLevel {
        let message::QuorumReport { n, required: quorum, replicas: owners, fallbacks, staleness_ms: stale_ms, .. } =
            level;
        AchievedLevel { n, quorum, owners, fallbacks, stale_ms }
    }
}

impl From<message::RequestOptions> for RequestedLevel {
    fn from(terms: message::RequestOptions) -> RequestedLevel {
        RequestedLevel { quorum: terms.quorum, strict: terms.strict }
    }
}

/// What an operation does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Writes a value, or deletes the key if the value is `None`.
    Write {
        /// The value. All writes of a key must have different values: this identifies writes without a reply.
        value: Option<Value>,
        /// What the write is meant to replace.
        replaces: Replaces,
    },
    /// A read.
    Read,
}

/// What a write is meant to replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaces {
    /// What its coordinator holds: the write has no context.
    Current,
    /// Nothing: the write asks for a sibling.
    Nothing,
    /// What the reply to this operation showed: the write has the context of that reply.
    Context(OpId),
}

/// Result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write was acknowledged.
    Written {
        /// Dot of the new version.
        dot: Dot,
        /// Versions that the write replaced, according to the reply.
        superseded: Vec<Dot>,
        /// Copies of the write.
        level: AchievedLevel,
        /// Whether the write may have been tried more than once. A node that remembers the first try may not know what
        /// that try replaced. Two nodes may also have created a version each, and each version replaced what its node
        /// held.
        retried: bool,
    },
    /// The read was answered.
    Read {
        /// Versions that the read showed.
        versions: Vec<ObservedVersion>,
        /// Whether the read shows tombstones. A request for siblings does, and shows only one node's copy. A GET does
        /// not.
        tombstones: bool,
        /// Replicas that responded.
        level: AchievedLevel,
    },
    /// The operation was refused with an error that promises that nothing was written.
    Rejected,
    /// There was no reply, or one that promises nothing. For the checker of one node, record this only when the write
    /// can have no effect any more: when the process is dead.
    Unknown,
}

/// A version, as a read showed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedVersion {
    /// Dot of the version.
    pub dot: Dot,
    /// Value of the version; `None` for a tombstone.
    pub value: Option<Value>,
}

/// An operation with its beginning and its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Name of the operation.
    pub id: OpId,
    /// What the operation does.
    pub action: Action,
    /// Quorum of the operation.
    pub requested: RequestedLevel,
    /// When the client was about to send it.
    pub start: Timestamp,
    /// When it was over; [`Interval::NEVER`] if that was not recorded.
    pub end: Timestamp,
    /// Result of the operation.
    pub outcome: Outcome,
}

/// A read with its reply.
#[derive(Clone, Copy)]
pub(super) struct Read<'a> {
    pub(super) operation: &'a Operation,
    pub(super) versions: &'a [ObservedVersion],
    pub(super) tombstones: bool,
    pub(super) level: AchievedLevel,
}

impl Operation {
    /// The operation as a read that was answered.
    pub(super) fn as_read(&self) -> Option<Read<'_>> {
        let Outcome::Read { versions, tombstones, level } = &self.outcome else { return None };
        Some(Read { operation: self, versions, tombstones: *tombstones, level: *level })
    }

    /// Whether this operation is a deletion that explains why the read shows nothing: reads do not show tombstones.
    pub(super) fn may_delete_before(&self, read: &Operation) -> bool {
        let is_delete = matches!(self.action, Action::Write { value: None, .. });
        is_delete && self.outcome != Outcome::Rejected && self.start < read.end
    }
}

/// One line without the key: time, name, action and result.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operation { id: name, action, requested: asked, start: begun, end: ended, outcome } = self;
        let ended = if *ended == Timestamp::NEVER { "?".to_owned() } else { ended.0.to_string() };
        write!(f, "{} to {ended}: {name} {action}{asked}: {outcome}", begun.0)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Action::Write { value, replaces } = self else { return write!(f, "read") };
        match value {
            Some(value) => write!(f, "put {value:?}")?,
            None => write!(f, "delete")?,
        }
        match replaces {
            Replaces::Current => Ok(()),
            Replaces::Nothing => write!(f, " beside all others"),
            Replaces::Context(name) => write!(f, " with the context of {name}"),
        }
    }
}

impl fmt::Display for RequestedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.quorum > 0 {
            write!(f, " of {}", self.quorum)?;
        }
        if self.strict { write!(f, " owners only") } else { Ok(()) }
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
                write!(f, "{level}{}", if *retried { ", maybe tried again" } else { "" })
            }
            Outcome::Read { versions, level, .. } => write!(f, "shows {}{level}", VersionList(versions)),
            Outcome::Rejected => write!(f, "refused"),
            Outcome::Unknown => write!(f, "no reply"),
        }
    }
}

impl fmt::Display for AchievedLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AchievedLevel { n, quorum, owners, fallbacks, stale_ms } = self;
        match (n, fallbacks) {
            (0, _) => return Ok(()),
            (_, 0) => write!(f, ", {owners} of {n} owners for {quorum}")?,
            _ => write!(f, ", {owners} of {n} owners and {fallbacks} fallbacks for {quorum}")?,
        }
        stale_ms.map_or(Ok(()), |stale_ms| write!(f, ", at most {stale_ms} ms stale"))
    }
}

/// Versions, separated by commas.
pub(super) struct VersionList<'a>(pub(super) &'a [ObservedVersion]);

impl fmt::Display for VersionList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return write!(f, "nothing");
        }
        for (at, ObservedVersion { dot, value }) in self.0.iter().enumerate() {
            let before = if at == 0 { "" } else { ", " };
            match value {
                Some(value) => write!(f, "{before}{value:?} ({dot})")?,
                None => write!(f, "{before}a deletion ({dot})")?,
            }
        }
        Ok(())
    }
}

/// All operations, by key.
#[derive(Clone, Debug, Default)]
pub struct History {
    keys: BTreeMap<Key, Vec<Operation>>,
    positions: BTreeMap<OpId, (Key, usize)>,
    values: BTreeSet<(Key, Value)>,
    quiescent_times: Vec<Timestamp>,
    latest: u64,
}

/// Number of operations with each result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct OutcomeCounts {
    /// Acknowledged writes.
    pub written: usize,
    /// Answered reads.
    pub read: usize,
    /// Refused operations.
    pub rejected: usize,
    /// Operations without a reply that tells their result.
    pub unknown: usize,
}

/// An impossible event. It means that the recorder is wrong, so the result of a check would be worthless.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEvent {
    /// Two operations have the same name.
    #[error("{0} begins a second time")]
    DuplicateBegin(OpId),
    /// Two writes of a key have the same value, so the value does not identify the write.
    #[error("{0} writes the value {1:?}, which was already written to {2}")]
    DuplicateValue(OpId, Value, Key),
    /// A write has the context of an operation that did not return one.
    #[error("{0} has the context of {1}, which returned none of key {2}")]
    MissingContext(OpId, OpId, Key),
    /// The end of an operation comes before its beginning, or has none.
    #[error("{0} ends before it begins")]
    EndBeforeBegin(OpId),
    /// An operation has two ends.
    #[error("{0} ends a second time")]
    DuplicateEnd(OpId),
    /// A read ends as a write, or a write ends as a read.
    #[error("{0} has a wrong end: a write ends with `written`, a read with `shown`")]
    MismatchedEnd(OpId),
}

impl History {
    /// Appends the next event.
    ///
    /// # Panics
    /// If the event is [`InvalidEvent`].
    pub fn record(&mut self, event: Event) {
        let next = Timestamp(self.latest + 1);
        self.record_at(next, event).unwrap_or_else(|error| panic!("{error}"));
    }

    /// Adds an event at this moment. Moments may come in any order, but each operation must begin before it ends.
    ///
    /// # Errors
    /// [`InvalidEvent`]. The event was not added.
    pub fn record_at(&mut self, at: Timestamp, event: Event) -> Result<(), InvalidEvent> {
        match event {
            Event::Begin { id: name, key, action, requested: asked } => self.begin(at, name, key, action, asked)?,
            Event::End { id: name, outcome } => self.end(at, name, outcome)?,
            Event::Quiescent => self.quiescent_times.push(at),
        }
        self.latest = self.latest.max(at.0);
        Ok(())
    }

    fn begin(
        &mut self,
        at: Timestamp,
        name: OpId,
        key: Key,
        action: Action,
        asked: RequestedLevel,
    ) -> Result<(), InvalidEvent> {
        if self.positions.contains_key(&name) {
            return Err(InvalidEvent::DuplicateBegin(name));
        }
        if let Action::Write { replaces: Replaces::Context(shown), .. } = &action
            && !self.has_context(*shown, &key)
        {
            return Err(InvalidEvent::MissingContext(name, *shown, key));
        }
        if let Action::Write { value: Some(value), .. } = &action
            && !self.values.insert((key.clone(), value.clone()))
        {
            return Err(InvalidEvent::DuplicateValue(name, value.clone(), key));
        }
        let operations = self.keys.entry(key.clone()).or_default();
        self.positions.insert(name, (key, operations.len()));
        let outcome = Outcome::Unknown;
        operations.push(Operation { id: name, action, requested: asked, start: at, end: Timestamp::NEVER, outcome });
        Ok(())
    }

    /// Whether an operation was answered with a context of this key.
    fn has_context(&self, name: OpId, key: &Key) -> bool {
        let place = self.positions.get(&name).filter(|(of, _)| of == key);
        let outcome = place.map(|(_, at)| &self.operations(key)[*at].outcome);
        matches!(outcome, Some(Outcome::Read { .. } | Outcome::Written { .. }))
    }

    fn end(&mut self, at: Timestamp, name: OpId, outcome: Outcome) -> Result<(), InvalidEvent> {
        let Some((key, place)) = self.positions.get(&name) else { return Err(InvalidEvent::EndBeforeBegin(name)) };
        let operation = &mut self.keys.get_mut(key).expect("begun under this key")[*place];
        match (&operation.action, &outcome) {
            _ if operation.end != Timestamp::NEVER => return Err(InvalidEvent::DuplicateEnd(name)),
            _ if at < operation.start => return Err(InvalidEvent::EndBeforeBegin(name)),
            (Action::Read, Outcome::Written { .. }) | (Action::Write { .. }, Outcome::Read { .. }) => {
                return Err(InvalidEvent::MismatchedEnd(name));
            }
            _ => {}
        }
        operation.end = at;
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

    /// Returns the moments at which all copies were equal, in the order in which they were recorded.
    pub fn quiescent_times(&self) -> &[Timestamp] {
        &self.quiescent_times
    }

    /// Returns the number of operations with each result.
    pub fn outcomes(&self) -> OutcomeCounts {
        self.keys.values().flatten().fold(OutcomeCounts::default(), |mut counts, operation| {
            *match operation.outcome {
                Outcome::Written { .. } => &mut counts.written,
                Outcome::Read { .. } => &mut counts.read,
                Outcome::Rejected => &mut counts.rejected,
                Outcome::Unknown => &mut counts.unknown,
            } += 1;
            counts
        })
    }

    /// Returns the number of all operations, and that of acknowledged writes.
    pub fn totals(&self) -> (usize, usize) {
        let OutcomeCounts { written, read: shown, rejected: refused, unknown } = self.outcomes();
        (written + shown + refused + unknown, written)
    }
}
