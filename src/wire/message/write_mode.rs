//! What a write replaces, and the digest that identifies its retries.

use bytes::Bytes;

use super::{Expiry, WriteResult};
use crate::types::Value;

/// Selects which versions a write replaces, and whether it is conditional.
///
/// A conditional write needs a linearizable key. The context of such a key stands for its revision, so both modes with
/// a context mean compare-and-set there.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum WriteMode {
    /// No context: the write replaces every value that was acknowledged before it started.
    #[default]
    Blind,
    /// `context: none`: the write replaces nothing, so it adds a sibling even without a concurrent write.
    Sibling,
    /// A write with the context of an earlier reply, which replaces exactly the versions that the reply reflected.
    Context(Bytes),
    /// Compare-and-set: the write is rejected if the key has changed since the reply with this context.
    Unchanged(Bytes),
    /// The write is rejected if the key has a value.
    Absent,
    /// Compare-and-set: the write is rejected unless the key has this revision. 0 means that it has no value.
    Revision(u64),
    /// Like [`WriteMode::Absent`], but the put waits in line until the linearizable key has no value. It is rejected
    /// only when its timeout ends.
    WaitUntilAbsent,
    /// The write is rejected unless the key has a value.
    Present,
}

impl WriteMode {
    /// Returns the context that the client supplied, if any.
    pub fn context(&self) -> Option<&Bytes> {
        match self {
            WriteMode::Context(token) | WriteMode::Unchanged(token) => Some(token),
            _ => None,
        }
    }

    /// Whether the write replaces all values, including those that the client has not read.
    pub fn is_blind(&self) -> bool {
        matches!(self, WriteMode::Blind | WriteMode::Absent | WriteMode::WaitUntilAbsent)
    }
}

impl From<&WriteResult> for WriteMode {
    fn from(written: &WriteResult) -> WriteMode {
        WriteMode::Context(written.context.clone())
    }
}

impl From<Bytes> for WriteMode {
    fn from(context: Bytes) -> WriteMode {
        WriteMode::Context(context)
    }
}

/// Hashes the value, mode and expiry of a write. A retry has the same digest as its first attempt, so a different
/// digest reveals that the client has reused an operation id.
pub fn write_digest(value: Option<&Value>, mode: &WriteMode, expiry: Option<Expiry>) -> u64 {
    let (mode_tag, token): (u8, &[u8]) = match mode {
        WriteMode::Blind => (0, &[]),
        WriteMode::Sibling => (1, &[]),
        WriteMode::Context(token) => (2, token),
        WriteMode::Unchanged(token) => (3, token),
        WriteMode::Absent => (4, &[]),
        WriteMode::Revision(revision) => (5, &revision.to_le_bytes()),
        WriteMode::WaitUntilAbsent => (6, &[]),
        WriteMode::Present => (8, &[]),
    };
    let (expiry_tag, time) = match (value, expiry) {
        (Some(_), Some(Expiry::After(ms))) => (1, ms),
        (Some(_), Some(Expiry::At(time))) => (2, time.0),
        _ => (0, 0),
    };
    let kind = u64::from_le_bytes([mode_tag, u8::from(value.is_some()), expiry_tag, 0, 0, 0, 0, 0]);
    let token = if token.is_empty() { 0 } else { seahash::hash(token) };
    let parts = [kind, token, seahash::hash(value.map_or(&[], Value::as_bytes)), time];
    seahash::hash(parts.map(u64::to_le_bytes).as_flattened())
}
