//! What requests for linearizable keys add to the protocol: revisions, numbered operations, and their own validation.
//!
//! ```text
//! context      = format u8 (0x3d), key u32 (the low bits of its ring hash), revision u64
//! operation id = writer u64, number u64
//! ```
//! A revision travels in the context, so a read-modify-write loop is the same for both kinds of key. Unlike a causal
//! context it needs no MAC: it is only compared, and never stored.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

use super::{Change, ContextError, Edit, ReadResult, Request, ServerError, WriteMode, WriteResult, malformed};
use crate::types::{Key, OperationId};

const CONTEXT_FORMAT: u8 = b'=';
const CONTEXT_BYTES: usize = 1 + 4 + 8;

/// Operation numbers are below this, which is a time in the year 2112. Sixteen bytes of text never are.
const NUMBER_LIMIT: u64 = 1 << 52;

/// The lowest number in `WRITER:NUMBER`, which is a time in 2001. `order:17` is therefore not a numbered id.
const MIN_TEXT_NUMBER: u64 = 1_000_000_000_000_000;

/// Returns the context of a linearizable key at `revision`, which is 0 if the key has no value.
pub fn revision_context(key: &Key, revision: u64) -> Bytes {
    Bytes::copy_from_slice(&encode_context(key, revision))
}

fn encode_context(key: &Key, revision: u64) -> [u8; CONTEXT_BYTES] {
    let mut context = [CONTEXT_FORMAT; CONTEXT_BYTES];
    context[1..5].copy_from_slice(&key.ring_hash().to_le_bytes()[..4]);
    context[5..].copy_from_slice(&revision.to_le_bytes());
    context
}

/// Returns the revision that a context stands for, or `None` if it is not the context of a linearizable key.
pub fn context_revision(context: &[u8]) -> Option<u64> {
    let [CONTEXT_FORMAT, _, _, _, _, revision @ ..] = context else { return None };
    Some(u64::from_le_bytes(revision.try_into().ok()?))
}

impl ReadResult {
    /// Returns the revision of a linearizable key, or 0 if it has no value or is an ordinary key.
    pub fn revision(&self) -> u64 {
        context_revision(&self.context).unwrap_or(0)
    }
}

impl WriteResult {
    /// Returns the revision that the write gave a linearizable key, or 0 for a delete or an ordinary key.
    pub fn revision(&self) -> u64 {
        context_revision(&self.context).unwrap_or(0)
    }
}

impl ServerError {
    /// Returns the revision of the linearizable key whose condition has failed, which is 0 if it has no value.
    pub fn revision(&self) -> Option<u64> {
        let (ServerError::PreconditionFailed { context, .. } | ServerError::ConditionFailed { context, .. }) = self
        else {
            return None;
        };
        context_revision(context)
    }
}

impl WriteMode {
    /// Returns the revision that the linearizable `key` must have for the write to apply (0 means no value), or `None`
    /// if the write needs no particular one.
    ///
    /// # Errors
    /// [`ContextError`] if the mode has a context that is not one of `key`.
    pub fn expected_revision(&self, key: &Key) -> Result<Option<u64>, ContextError> {
        match self {
            WriteMode::Blind | WriteMode::Sibling | WriteMode::Present => Ok(None),
            WriteMode::Absent | WriteMode::WaitUntilAbsent => Ok(Some(0)),
            WriteMode::Revision(revision) => Ok(Some(*revision)),
            WriteMode::Context(context) | WriteMode::Unchanged(context) => match context_revision(context) {
                Some(revision) if context[..] == encode_context(key, revision) => Ok(Some(revision)),
                Some(_) => Err(ContextError::WrongKey),
                None => Err(ContextError::Corrupt { bytes: context.len() }),
            },
        }
    }
}

/// The operation id of a write to a linearizable key.
///
/// A key remembers the last number of each writer together with its reply. So a writer has at most one operation in
/// flight, and its numbers ascend. They are close to the time in microseconds since 1970, which lets a key forget old
/// writers and still tell their retries from new operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct OperationNumber {
    /// A random id of the writer.
    pub writer: u64,
    /// Higher than that of the writer's previous operation, and at most
    /// [`MAX_OPERATION_LEAD`](crate::limits::MAX_OPERATION_LEAD) ahead of the cluster time.
    pub number: u64,
}

impl OperationNumber {
    /// Decodes an operation id, or returns `None` if it does not have 16 bytes.
    pub fn from_id(id: &OperationId) -> Option<OperationNumber> {
        let ([writer, number], []) = id.as_bytes().as_chunks() else { return None };
        Some(OperationNumber { writer: u64::from_le_bytes(*writer), number: u64::from_le_bytes(*number) })
    }

    /// Encodes the operation in the 16 bytes that the protocol reserves for it.
    #[doc(hidden)]
    pub fn pack(self) -> OperationId {
        OperationId::new([self.writer, self.number].map(u64::to_le_bytes).as_flattened()).expect("16 bytes are allowed")
    }

    /// Lengthens an application's id if it is in the range of [packed](OperationNumber::pack) ones, as one in 4,096
    /// random ids of 16 bytes is.
    #[doc(hidden)]
    pub fn escape(id: &mut OperationId) {
        if OperationNumber::from_id(id).is_some_and(|operation| operation.number < NUMBER_LIMIT) {
            *id = OperationId::new([id.as_bytes(), &[0]].concat()).expect("17 bytes are allowed");
        }
    }

    /// Returns the writer and the number under which a key stores an operation. An id that does not consist of them is
    /// [opaque](OperationNumber::is_opaque).
    pub fn of(id: &OperationId) -> OperationNumber {
        OperationNumber::from_id(id)
            .filter(|operation| operation.number < NUMBER_LIMIT)
            .or_else(|| OperationNumber::from_timed_text(str::from_utf8(id.as_bytes()).ok()?))
            .unwrap_or_else(|| OperationNumber { writer: seahash::hash(id.as_bytes()), number: 0 })
    }

    /// Returns whether the id tells no time, like a UUIDv4. It is then a writer of its own with the number 0, and a key
    /// has to remember it for the whole deduplication window.
    pub fn is_opaque(self) -> bool {
        self.number == 0
    }

    /// Parses an id that tells its time: a UUIDv7, or `WRITER:NUMBER` with a plausible number of microseconds.
    pub fn from_timed_text(text: &str) -> Option<OperationNumber> {
        let operation: OperationNumber = text.parse().ok()?;
        (MIN_TEXT_NUMBER..NUMBER_LIMIT).contains(&operation.number).then_some(operation)
    }

    /// Each UUIDv7 (RFC 9562) is a writer of its own, whose only number is the UUID's timestamp.
    fn from_uuid(text: &str) -> Option<OperationNumber> {
        let digits = text.replace('-', "");
        if digits.len() != 32 || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) || &digits[12..13] != "7" {
            return None;
        }
        let milliseconds = u64::from_str_radix(&digits[..12], 16).ok()?;
        Some(OperationNumber { writer: seahash::hash(digits.to_lowercase().as_bytes()), number: milliseconds * 1_000 })
    }
}

/// Returns the id as the text `WRITER:NUMBER`, which no random bytes can be taken for.
impl From<OperationNumber> for OperationId {
    fn from(operation: OperationNumber) -> OperationId {
        OperationId::new(operation.to_string()).expect("an id may have 41 bytes")
    }
}

/// Parses `WRITER:NUMBER` or a UUIDv7. A writer that is not a decimal number is hashed.
impl FromStr for OperationNumber {
    type Err = ServerError;

    fn from_str(text: &str) -> Result<OperationNumber, ServerError> {
        let parsed = match text.rsplit_once(':') {
            Some((writer, number)) => number.parse().ok().map(|number| OperationNumber {
                writer: writer.parse().unwrap_or_else(|_| seahash::hash(writer.as_bytes())),
                number,
            }),
            None => OperationNumber::from_uuid(text),
        };
        parsed.ok_or_else(|| {
            malformed("expected a UUIDv7, or WRITER:NUMBER with the time in microseconds since 1970 as NUMBER")
        })
    }
}

impl fmt::Display for OperationNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.writer, self.number)
    }
}

/// The part of [`Request::validate`] that applies only to a linearizable `key`. Options that such a key always
/// satisfies, like a strict quorum, are accepted.
pub(super) fn validate(request: &Request, key: &Key) -> Result<(), ServerError> {
    if matches!(request, Request::Patch(_)) {
        return Err(wrong_key_kind("the patch of a linearizable key must be sent as an edit: upgrade the client"));
    }
    let options = request.options();
    if options.quorum != 0 {
        return Err(wrong_key_kind("a linearizable key always uses a majority of its replicas: omit the quorum"));
    }
    if options.max_staleness_ms.is_some() {
        return Err(wrong_key_kind("a read of a linearizable key is never stale: omit the staleness bound"));
    }
    if let Request::Edit(Edit { change: Change::Patch(patch), returns_previous, .. }) = request {
        if *returns_previous {
            return Err(malformed("a patch cannot return the previous value"));
        }
        patch.validate(options.expiry)?;
    }
    if let Some(mode) = request.mode() {
        if *mode == WriteMode::Sibling {
            return Err(wrong_key_kind("a linearizable key has no siblings: replace its value instead"));
        }
        mode.expected_revision(key)?;
    }
    Ok(())
}

/// Returns the error for an edit or a conditional write of the ordinary `key`.
#[cold]
pub(super) fn needs_linearizable_key(key: &Key) -> ServerError {
    let name = format!("={}", String::from_utf8_lossy(key.as_bytes()));
    wrong_key_kind(&format!(
        "this operation depends on the current value, so it needs a linearizable key: use {name:?}"
    ))
}

fn wrong_key_kind(reason: &str) -> ServerError {
    ServerError::WrongKeyKind { reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::error_code;
    use crate::message::{Delete, Get, Put, RequestOptions, SetCondition, TouchCondition, validate_batch};
    use crate::types::{Value, WallTime};

    fn key(name: &str) -> Key {
        Key::new(name).unwrap()
    }

    fn put(name: &str, mode: WriteMode) -> Put {
        Put { key: key(name), value: Value::default(), mode, operation: None, options: RequestOptions::default() }
    }

    fn code(put: Put) -> Option<u16> {
        Request::Put(put).validate().err().as_ref().map(error_code)
    }

    #[test]
    fn context_stands_for_one_revision_of_one_key() {
        let context = revision_context(&key("=a"), 7);
        assert_eq!(context_revision(&context), Some(7));
        assert_eq!(WriteMode::Context(context.clone()).expected_revision(&key("=a")), Ok(Some(7)));
        assert_eq!(code(put("=b", WriteMode::Unchanged(context.clone()))), Some(13));
        assert_eq!(code(put("=a", WriteMode::Context(context.slice(..12)))), Some(10));
    }

    #[test]
    fn edits_and_conditional_writes_need_a_linearizable_key() {
        let requests = |name| {
            let conditions =
                [WriteMode::Unchanged(revision_context(&key(name), 1)), WriteMode::Revision(1), WriteMode::Present];
            let puts = conditions.clone().into_iter().chain([WriteMode::Absent, WriteMode::WaitUntilAbsent]);
            let mut requests: Vec<Request> = puts.map(|mode| Request::Put(put(name, mode))).collect();
            for mode in conditions {
                let options = RequestOptions::default();
                requests.push(Request::Delete(Delete { key: key(name), mode, operation: None, options }));
            }
            let set = Change::Set { value: Value::default(), condition: SetCondition::Always, keeps_expiry: false };
            for change in [Change::Touch(TouchCondition::Always), Change::Add(1), set, Change::Delete] {
                requests.push(Request::Edit(Edit::new(key(name), change)));
            }
            requests
        };
        let reason = "this operation depends on the current value, so it needs a linearizable key: use \"=visits\"";
        for request in requests("visits") {
            assert_eq!(request.validate(), Err(wrong_key_kind(reason)), "{request:?}");
        }
        for request in requests("=visits") {
            assert_eq!(request.validate(), Ok(()), "{request:?}");
        }
        for mode in [WriteMode::Blind, WriteMode::Sibling, WriteMode::Context(Bytes::new())] {
            assert_eq!(code(put("visits", mode)), None);
        }
    }

    #[test]
    fn options_must_suit_the_kind_of_key() {
        assert!(validate_batch(&[Request::Put(put("=a", WriteMode::WaitUntilAbsent))], WallTime(0)).is_err());
        assert_eq!(code(put("=a", WriteMode::Sibling)), Some(34));
        let (blind, none) = (put("=a", WriteMode::Blind), RequestOptions::default());
        assert_eq!(code(Put { options: RequestOptions { quorum: 1, ..none }, ..blind.clone() }), Some(34));
        assert_eq!(code(Put { operation: OperationId::new("short").ok(), ..blind }), None);
        let stale = Get { options: RequestOptions { max_staleness_ms: Some(5), ..none }, ..Get::new(key("=a")) };
        assert!(matches!(Request::Get(stale).validate(), Err(ServerError::WrongKeyKind { .. })));
    }

    #[test]
    fn ids_without_a_plausible_time_are_opaque() {
        for text in ["a", "order:17", "sixteen-bytes-id", "a:99999999999999999", "017f22e2-79b0-4cc3-98c4-dc0c0c07398f"]
        {
            assert_eq!(OperationNumber::from_timed_text(text), None, "{text}");
            assert!(OperationNumber::of(&OperationId::new(text).unwrap()).is_opaque(), "{text}");
        }
        let numbered = OperationNumber::from_timed_text("ann:1800000000000000").unwrap();
        assert_eq!(OperationNumber::of(&numbered.pack()), numbered);
        let (mut text, mut random) = (numbered.into(), numbered.pack());
        OperationNumber::escape(&mut text);
        OperationNumber::escape(&mut random);
        assert!(OperationNumber::of(&text) == numbered && OperationNumber::of(&random).is_opaque());
        assert_eq!(OperationNumber::of(&OperationId::new("ann:1800000000000000").unwrap()), numbered);
    }

    #[test]
    fn operation_numbers_have_two_text_forms() {
        let parse = |text: &str| text.parse::<OperationNumber>().ok();
        let operation = OperationNumber { writer: 5, number: 9 };
        assert_eq!(parse(&operation.to_string()), Some(operation));
        assert_eq!(OperationNumber::from_id(&operation.pack()), Some(operation));
        assert_ne!(parse("host:a:9").unwrap().writer, parse("host:b:9").unwrap().writer);
        let uuid = "017f22e2-79b0-7cc3-98c4-dc0c0c07398f";
        assert_eq!(parse(uuid).unwrap().number, 1_645_557_742_000_000);
        assert_eq!(parse(uuid), parse(&uuid.to_uppercase()));
        for text in ["", "order-17", "a:", "a:-1", "017f22e2-79b0-4cc3-98c4-dc0c0c07398f"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
