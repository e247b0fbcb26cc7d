//! Encodes a [`ServerError`] as a code, two numeric arguments and a message.
//!
//! ```text
//! error = code u16, first u64, second u64, length u16, text;
//!         with code 32: length u32, context, and if second is 1: found (see `condition`)
//! ```
//! The range that a code falls in says whether anything was written, so that a client can handle unknown codes:
//! - Below 100, the request is invalid, and nothing was written.
//! - From 100, nothing was written, and the same request may succeed later.
//! - From 200, the write may have taken effect, or may still do so.

use std::sync::{Arc, LazyLock};

use bytes::{BufMut, BytesMut};

use super::codec::{DecodeError, Reader, Result, UNKNOWN_STALENESS, put_bytes32, put_text, put_u64s, unknown_tag};
use crate::condition::{get_found_fields, put_found_fields};
use crate::message::{ContextError, EditError, Precondition, Refusal, ServerError, VersionLimit};
use crate::types::{CoreId, LengthError, WallTime};

/// Maximum length of an error message in bytes. Longer ones are truncated.
const MAX_TEXT_BYTES: usize = 512;

/// Maximum size of an encoded error in bytes, excluding the context and the fields of a failed condition.
pub(crate) const MAX_ERROR_BYTES: usize = 2 + 16 + 2 + MAX_TEXT_BYTES + 4;

/// The code, field name and minimum length for each field that has its own length error. Other fields use code 1.
const LENGTH_ERRORS: [(u16, &str, usize); 3] = [(2, "key", 1), (3, "value", 0), (4, "operation id", 1)];

impl From<DecodeError> for ServerError {
    fn from(error: DecodeError) -> ServerError {
        match error {
            DecodeError::Length(length) => ServerError::Length(length),
            other => ServerError::Malformed { reason: other.to_string() },
        }
    }
}

/// The message for each cause of a refusal. An overloaded node sends far more of these than replies.
static REFUSAL_TEXTS: LazyLock<[String; Refusal::ALL.len()]> =
    LazyLock::new(|| Refusal::ALL.map(|cause| ServerError::overloaded(cause).to_string()));

/// Encodes an error.
pub fn put_error(out: &mut BytesMut, error: &ServerError) {
    let (code, first, second) = encoded_fields(error);
    out.put_u16_le(code);
    put_u64s(out, &[first, second]);
    match error {
        ServerError::Malformed { reason: text }
        | ServerError::Forbidden { reason: text }
        | ServerError::WrongKeyKind { reason: text }
        | ServerError::NotACounter { reason: text }
        | ServerError::InvalidCursor { reason: text }
        | ServerError::ChangesDisabled { reason: text }
        | ServerError::Unreadable { reason: text }
        | ServerError::Other { text, .. } => put_text(out, text, MAX_TEXT_BYTES),
        ServerError::Overloaded { cause: Some(cause), .. } if *error == ServerError::overloaded(*cause) => {
            put_text(out, &REFUSAL_TEXTS[*cause as usize], MAX_TEXT_BYTES);
        }
        other => put_text(out, &other.to_string(), MAX_TEXT_BYTES),
    }
    if let ServerError::PreconditionFailed { context, .. } | ServerError::ConditionFailed { context, .. } = error {
        put_bytes32(out, context);
    }
    if let ServerError::ConditionFailed { fields: Some(fields), .. } = error {
        put_found_fields(out, fields);
    }
}

/// Returns the numeric code of an error, whose range says whether anything was written.
pub fn error_code(error: &ServerError) -> u16 {
    encoded_fields(error).0
}

fn encoded_fields(error: &ServerError) -> (u16, u64, u64) {
    match *error {
        ServerError::Malformed { .. } => (1, 0, 0),
        ServerError::Length(LengthError { what, bytes, max, .. }) => {
            let known = LENGTH_ERRORS.iter().find(|(_, field, _)| *field == what);
            (known.map_or(1, |(code, ..)| *code), bytes as u64, max as u64)
        }
        ServerError::AlreadyExpired { expires_at, now } => (6, expires_at.0, now.0),
        ServerError::Context(ContextError::Corrupt { bytes }) => (10, bytes as u64, 0),
        ServerError::Context(ContextError::Format { format }) => (11, format.into(), 0),
        ServerError::Context(ContextError::WrongCluster) => (12, 0, 0),
        ServerError::Context(ContextError::WrongKey) => (13, 0, 0),
        ServerError::Context(ContextError::TooManyCounters) => (14, 0, 0),
        ServerError::VersionLimit(VersionLimit::Siblings { siblings, max }) => (20, siblings as u64, max as u64),
        ServerError::VersionLimit(VersionLimit::Bytes { bytes, max }) => (21, bytes as u64, max as u64),
        ServerError::VersionLimit(VersionLimit::Clock { entries, max }) => (22, entries as u64, max as u64),
        ServerError::VersionLimit(VersionLimit::Fields { fields, max }) => (23, fields as u64, max as u64),
        ServerError::VersionLimit(VersionLimit::FieldBytes { bytes, max }) => (24, bytes as u64, max as u64),
        ServerError::VersionLimit(VersionLimit::RemovedCounters { floors, max }) => (25, floors as u64, max as u64),
        ServerError::OperationReused => (30, 0, 0),
        ServerError::QuorumImpossible { requested, replication_factor } => {
            (31, requested.into(), replication_factor.into())
        }
        ServerError::PreconditionFailed { precondition, .. } => {
            let kind = match precondition {
                Precondition::Unchanged => 0,
                Precondition::Absent => 1,
                Precondition::Present => 2,
            };
            (32, kind, 0)
        }
        ServerError::ConditionFailed { ref fields, .. } => (32, 3, fields.is_some().into()),
        ServerError::EditRejected(error) => (33, error as u64, 0),
        ServerError::NotACounter { .. } => (33, 6, 0),
        ServerError::WrongKeyKind { .. } => (34, 0, 0),
        ServerError::OperationAhead { number, now } => (35, number, now),
        ServerError::LeaseFromFuture { ahead_seconds, remaining_seconds } => (36, ahead_seconds, remaining_seconds),
        ServerError::NotFinalized { needed, active } => (37, needed.into(), active.into()),
        ServerError::Unauthorized => (40, 0, 0),
        ServerError::UnsupportedVersion { min, max } => (41, min.into(), max.into()),
        ServerError::Forbidden { .. } => (42, 0, 0),
        ServerError::InvalidCursor { .. } => (50, 0, 0),
        ServerError::CursorExpired => (51, 0, 0),
        ServerError::ChangesDisabled { .. } => (52, 0, 0),
        ServerError::Overloaded { retry_after_ms, cause } => {
            (100, retry_after_ms.into(), cause.map_or(0, Refusal::number))
        }
        ServerError::DiskFull => (101, 0, 0),
        ServerError::ShuttingDown => (102, 0, 0),
        ServerError::TooManyConnections { open, max } => (103, open.into(), max.into()),
        ServerError::NoMajority { needed, got } => (104, needed.into(), got.into()),
        ServerError::TooLate { waited_ms } => (105, waited_ms.into(), 0),
        ServerError::TooStale { max_staleness_ms, staleness_ms } => {
            (106, max_staleness_ms.into(), staleness_ms.unwrap_or(UNKNOWN_STALENESS).into())
        }
        ServerError::BehindContext { responded, replicas } => (107, responded.into(), replicas.into()),
        ServerError::OperationTooOld { forgotten, now, is_retry } => (if is_retry { 206 } else { 108 }, forgotten, now),
        ServerError::ClocksDisagree => (109, 0, 0),
        ServerError::QuorumNotMet { needed, got } => (200, needed.into(), got.into()),
        ServerError::WalFailed { core } => (201, core.0.into(), 0),
        ServerError::Unreadable { .. } => (202, 0, 0),
        ServerError::ReplyTooLarge { bytes, max } => (203, bytes, max),
        ServerError::ResultLost => (205, 0, 0),
        ServerError::PatchNotFound { needed } => (207, needed.into(), 0),
        ServerError::Other { code, first, second, .. } => (code, first, second),
    }
}

/// Decodes an error. An unknown code becomes [`ServerError::Other`].
///
/// # Errors
/// [`DecodeError`] if the input is truncated, or an argument is out of range for its code.
pub fn get_error(from: &mut Reader) -> Result<ServerError> {
    let code = from.u16("error code")?;
    let first = from.u64("error argument")?;
    let second = from.u64("error argument")?;
    let text = from.text("error message", MAX_TEXT_BYTES)?;
    if let Some(&(_, what, min)) = LENGTH_ERRORS.iter().find(|(known, ..)| *known == code) {
        return Ok(ServerError::Length(LengthError { what, bytes: size(first), min, max: size(second) }));
    }
    Ok(match code {
        1 => ServerError::Malformed { reason: text },
        6 => ServerError::AlreadyExpired { expires_at: WallTime(first), now: WallTime(second) },
        10 => ContextError::Corrupt { bytes: size(first) }.into(),
        11 => ContextError::Format { format: checked_narrow(first)? }.into(),
        12 => ContextError::WrongCluster.into(),
        13 => ContextError::WrongKey.into(),
        14 => ContextError::TooManyCounters.into(),
        20 => VersionLimit::Siblings { siblings: size(first), max: size(second) }.into(),
        21 => VersionLimit::Bytes { bytes: size(first), max: size(second) }.into(),
        22 => VersionLimit::Clock { entries: size(first), max: size(second) }.into(),
        23 => VersionLimit::Fields { fields: size(first), max: size(second) }.into(),
        24 => VersionLimit::FieldBytes { bytes: size(first), max: size(second) }.into(),
        25 => VersionLimit::RemovedCounters { floors: size(first), max: size(second) }.into(),
        30 => ServerError::OperationReused,
        31 => ServerError::QuorumImpossible {
            requested: checked_narrow(first)?,
            replication_factor: checked_narrow(second)?,
        },
        32 if first == 3 => ServerError::ConditionFailed {
            context: from.context()?,
            fields: if second == 1 { Some(Arc::new(get_found_fields(from)?)) } else { None },
        },
        32 => ServerError::PreconditionFailed {
            precondition: match first {
                0 => Precondition::Unchanged,
                2 => Precondition::Present,
                _ => Precondition::Absent,
            },
            context: from.context()?,
        },
        33 if first == 0 => EditError::NotAnInteger.into(),
        33 if first == 1 => EditError::Overflow.into(),
        33 if first == 2 => EditError::NotAHash.into(),
        33 if first == 3 => EditError::FieldNotAnInteger.into(),
        33 if first == 4 => EditError::TooManyFields.into(),
        33 if first == 5 => EditError::TooLarge.into(),
        33 if first == 6 => ServerError::NotACounter { reason: text },
        34 => ServerError::WrongKeyKind { reason: text },
        35 => ServerError::OperationAhead { number: first, now: second },
        36 => ServerError::LeaseFromFuture { ahead_seconds: first, remaining_seconds: second },
        37 => ServerError::NotFinalized { needed: checked_narrow(first)?, active: checked_narrow(second)? },
        40 => ServerError::Unauthorized,
        41 => ServerError::UnsupportedVersion { min: checked_narrow(first)?, max: checked_narrow(second)? },
        42 => ServerError::Forbidden { reason: text },
        50 => ServerError::InvalidCursor { reason: text },
        51 => ServerError::CursorExpired,
        52 => ServerError::ChangesDisabled { reason: text },
        100 => ServerError::Overloaded { retry_after_ms: checked_narrow(first)?, cause: Refusal::from_number(second) },
        101 => ServerError::DiskFull,
        102 => ServerError::ShuttingDown,
        103 => ServerError::TooManyConnections { open: checked_narrow(first)?, max: checked_narrow(second)? },
        104 => ServerError::NoMajority { needed: checked_narrow(first)?, got: checked_narrow(second)? },
        105 => ServerError::TooLate { waited_ms: checked_narrow(first)? },
        106 => ServerError::TooStale {
            max_staleness_ms: checked_narrow(first)?,
            staleness_ms: Some(checked_narrow(second)?).filter(|staleness_ms| *staleness_ms != UNKNOWN_STALENESS),
        },
        107 => ServerError::BehindContext { responded: checked_narrow(first)?, replicas: checked_narrow(second)? },
        108 | 206 => ServerError::OperationTooOld { forgotten: first, now: second, is_retry: code == 206 },
        109 => ServerError::ClocksDisagree,
        200 => ServerError::QuorumNotMet { needed: checked_narrow(first)?, got: checked_narrow(second)? },
        201 => ServerError::WalFailed { core: CoreId(checked_narrow(first)?) },
        202 => ServerError::Unreadable { reason: text },
        203 => ServerError::ReplyTooLarge { bytes: first, max: second },
        205 => ServerError::ResultLost,
        207 => ServerError::PatchNotFound { needed: checked_narrow(first)? },
        code => ServerError::Other { code, first, second, text },
    })
}

/// Converts a size or count to `usize`, saturating on 32-bit targets.
fn size(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

fn checked_narrow<T: TryFrom<u64>>(number: u64) -> Result<T> {
    T::try_from(number).map_err(|_| unknown_tag("error argument", number))
}
