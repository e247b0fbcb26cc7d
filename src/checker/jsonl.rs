//! The history file format: JSON Lines, with a header followed by one event per line
//! (docs/reference/history-format.md).

#[cfg(test)]
mod tests;

use std::io::BufRead;

use serde::{Deserialize, Serialize};
use sloop_wire::types::{ActorId, Dot, Key, LengthError, Value};

use super::history::{
    AchievedLevel, Action, Event, History, InvalidEvent, ObservedVersion, OpId, Outcome, Replaces, RequestedLevel,
    Timestamp,
};
use super::linearizable::{Reply, Request};

/// The version of the file format. No other version can be read.
pub const FORMAT: u32 = 2;

/// Maximum length of a line in bytes, which leaves room for a read that returns many siblings.
const MAX_LINE_BYTES: usize = 16 * 1024 * 1024;

/// A history file that cannot be read, and the location of the problem.
#[derive(Debug, thiserror::Error)]
#[error("{name}:{line}: {error}")]
pub struct FileError {
    /// The name of the file, as passed to [`read`].
    pub name: String,
    /// The line number, starting at 1.
    pub line: u64,
    /// The problem.
    pub error: ParseError,
}

/// The reason why a line cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file does not start with the header of a history.
    #[error("the first line must be {}", header())]
    MissingHeader,
    /// The header has an unsupported format version.
    #[error("the file has format {0}, but this sloop reads format {FORMAT}")]
    UnsupportedFormat(u32),
    /// The line is too long.
    #[error("the line is longer than {MAX_LINE_BYTES} bytes")]
    LineTooLong,
    /// The line is not a JSON object, or has unknown fields.
    #[error("not an event: {0}")]
    Syntax(#[from] serde_json::Error),
    /// The line has an invalid combination of fields.
    #[error("expected {0}")]
    Expected(&'static str),
    /// A key or value has an invalid length.
    #[error(transparent)]
    Length(#[from] LengthError),
    /// The event contradicts earlier events.
    #[error(transparent)]
    InvalidEvent(#[from] InvalidEvent),
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderJson {
    sloop: HistoryJson,
    format: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum HistoryJson {
    History,
}

/// All fields that a line may have. [`decode_begin`] and [`decode_outcome`] check which combinations are valid.
#[derive(Serialize, Deserialize, Default)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct EventJson {
    at: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    quiescent: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    op: Option<(u32, u32)>,
    #[serde(skip_serializing_if = "Option::is_none")]
    begin: Option<BeginJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<EndJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replaces: Option<ReplacesJson>,
    #[serde(skip_serializing_if = "is_default")]
    quorum: u8,
    #[serde(skip_serializing_if = "is_default")]
    strict: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    dot: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    superseded: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    versions: Option<Vec<VersionJson>>,
    #[serde(skip_serializing_if = "is_default")]
    tombstones: bool,
    #[serde(skip_serializing_if = "is_default")]
    retried: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    level: Option<AchievedLevel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    call: Option<Request>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply: Option<Reply>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum BeginJson {
    Read,
    Put,
    Delete,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum EndJson {
    Written,
    Read,
    Rejected,
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ReplacesJson {
    Current,
    Nothing,
    Context(u32, u32),
}

#[derive(Serialize, Deserialize, Default)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct VersionJson {
    dot: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    deleted: bool,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns the first line of a history file, without the line feed.
pub fn header() -> String {
    encode(&HeaderJson { sloop: HistoryJson::History, format: FORMAT })
}

/// Encodes an event as a line, without the line feed.
pub fn encode_event(time: Timestamp, event: &Event) -> String {
    let mut json = match event {
        Event::Begin { id, key, action, requested } => begin_json(*id, key, action, *requested),
        Event::End { id, outcome } => EventJson { op: Some((id.client, id.number)), ..end_json(outcome) },
        Event::Quiescent => EventJson { quiescent: true, ..EventJson::default() },
    };
    json.at = Some(time.0);
    encode(&json)
}

fn begin_json(id: OpId, key: &Key, action: &Action, requested: RequestedLevel) -> EventJson {
    let (key, key_hex) = text_or_hex(key.as_bytes());
    let op = Some((id.client, id.number));
    let json =
        EventJson { op, key, key_hex, quorum: requested.quorum, strict: requested.strict, ..EventJson::default() };
    match action {
        Action::Call(request) => EventJson { call: Some(request.clone()), ..json },
        Action::Read => EventJson { begin: Some(BeginJson::Read), ..json },
        Action::Write { value, replaces } => {
            let replaces = Some(match replaces {
                Replaces::Current => ReplacesJson::Current,
                Replaces::Nothing => ReplacesJson::Nothing,
                Replaces::Context(id) => ReplacesJson::Context(id.client, id.number),
            });
            let begin = Some(if value.is_some() { BeginJson::Put } else { BeginJson::Delete });
            let (value, value_hex) = value.as_ref().map_or((None, None), |value| text_or_hex(value.as_bytes()));
            EventJson { begin, value, value_hex, replaces, ..json }
        }
    }
}

fn end_json(outcome: &Outcome) -> EventJson {
    let json = EventJson::default();
    match outcome {
        Outcome::Written { dot, superseded, level, retried } => EventJson {
            end: Some(EndJson::Written),
            dot: Some(dot.to_string()),
            superseded: Some(superseded.iter().map(Dot::to_string).collect()),
            level: Some(*level).filter(|level| !is_default(level)),
            retried: *retried,
            ..json
        },
        Outcome::Read { versions, tombstones, level } => EventJson {
            end: Some(EndJson::Read),
            versions: Some(versions.iter().map(version_json).collect()),
            tombstones: *tombstones,
            level: Some(*level).filter(|level| !is_default(level)),
            ..json
        },
        Outcome::Reply(reply) => EventJson { reply: Some(reply.clone()), ..json },
        Outcome::Rejected => EventJson { end: Some(EndJson::Rejected), ..json },
        Outcome::Unknown => EventJson { end: Some(EndJson::Unknown), ..json },
    }
}

fn version_json(version: &ObservedVersion) -> VersionJson {
    let (value, value_hex) = version.value.as_ref().map_or((None, None), |value| text_or_hex(value.as_bytes()));
    VersionJson { dot: version.dot.to_string(), value, value_hex, deleted: version.value.is_none() }
}

fn encode(line: &impl Serialize) -> String {
    serde_json::to_string(line).expect("events contain only strings and integers")
}

/// Returns the bytes as text if they are UTF-8, and otherwise as hexadecimal digits.
fn text_or_hex(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(hex::encode(bytes))),
    }
}

/// Reads a complete history, using `name` in error messages. An incomplete last line is ignored, because the recorder
/// may have been killed while writing it.
///
/// # Errors
/// Returns a [`FileError`] for the first line that is invalid or cannot be read.
pub fn read(name: &str, mut from: impl BufRead) -> Result<History, FileError> {
    let mut history = History::default();
    let mut bytes = vec![];
    for line in 1.. {
        bytes.clear();
        let result = match next_line(&mut from, &mut bytes) {
            Ok(_) if line == 1 => check_header(&bytes),
            Ok(0) => break,
            Ok(_) => record_line(&mut history, &bytes),
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => {}
            Err(ParseError::Syntax(_)) if !bytes.ends_with(b"\n") => break,
            Err(error) => return Err(FileError { name: name.to_owned(), line, error }),
        }
    }
    Ok(history)
}

fn next_line(from: &mut impl BufRead, bytes: &mut Vec<u8>) -> Result<usize, ParseError> {
    let count = std::io::Read::take(from, MAX_LINE_BYTES as u64).read_until(b'\n', bytes)?;
    if count == MAX_LINE_BYTES { Err(ParseError::LineTooLong) } else { Ok(count) }
}

fn check_header(line: &[u8]) -> Result<(), ParseError> {
    let header: HeaderJson = serde_json::from_slice(line).map_err(|_| ParseError::MissingHeader)?;
    if header.format == FORMAT { Ok(()) } else { Err(ParseError::UnsupportedFormat(header.format)) }
}

fn record_line(history: &mut History, line: &[u8]) -> Result<(), ParseError> {
    let (time, event) = decode_event(line)?;
    Ok(history.record_at(time, event)?)
}

/// Decodes any line other than the header.
///
/// # Errors
/// Returns a [`ParseError`] if the line is not a valid event.
pub fn decode_event(line: &[u8]) -> Result<(Timestamp, Event), ParseError> {
    let mut json: EventJson = serde_json::from_slice(line)?;
    let time = Timestamp(json.at.ok_or(ParseError::Expected("`at`, the time in microseconds"))?);
    let id = json.op.map(|(client, number)| OpId { client, number });
    let event = match (json.begin, json.end, json.call.take(), json.reply.take(), json.quiescent, id) {
        (Some(begin), None, None, None, false, Some(id)) => decode_begin(id, begin, json)?,
        (None, Some(end), None, None, false, Some(id)) => Event::End { id, outcome: decode_outcome(end, json)? },
        (None, None, Some(request), None, false, Some(id)) => {
            let key = Key::new(decode_bytes(json.key, json.key_hex, "one of `key` and `keyHex`")?)?;
            Event::Begin { id, key, action: Action::Call(request), requested: RequestedLevel::default() }
        }
        (None, None, None, Some(reply), false, Some(id)) => Event::End { id, outcome: Outcome::Reply(reply) },
        (None, None, None, None, true, None) => Event::Quiescent,
        _ => return Err(ParseError::Expected("`op` with one of `begin`, `end`, `call` and `reply`, or `quiescent`")),
    };
    Ok((time, event))
}

fn decode_begin(id: OpId, begin: BeginJson, json: EventJson) -> Result<Event, ParseError> {
    let requested = RequestedLevel { quorum: json.quorum, strict: json.strict };
    let key = decode_bytes(json.key, json.key_hex, "one of `key` and `keyHex`")?;
    let has_end_fields =
        json.dot.is_some() || json.superseded.is_some() || json.versions.is_some() || json.level.is_some();
    if has_end_fields || json.retried || json.tombstones {
        return Err(ParseError::Expected("no response fields in a `begin` event"));
    }
    let replaces = json.replaces.map(|replaces| match replaces {
        ReplacesJson::Current => Replaces::Current,
        ReplacesJson::Nothing => Replaces::Nothing,
        ReplacesJson::Context(client, number) => Replaces::Context(OpId { client, number }),
    });
    let has_value = json.value.is_some() || json.value_hex.is_some();
    let action = match (begin, replaces) {
        (BeginJson::Read, None) if !has_value => Action::Read,
        (BeginJson::Read, _) => return Err(ParseError::Expected("a read without a value and `replaces`")),
        (_, None) => {
            return Err(ParseError::Expected("`replaces`: \"current\", \"nothing\" or {\"context\":[client,number]}"));
        }
        (BeginJson::Put, Some(replaces)) => {
            let value = decode_bytes(json.value, json.value_hex, "one of `value` and `valueHex`")?;
            Action::Write { value: Some(Value::new(value)?), replaces }
        }
        (BeginJson::Delete, Some(_)) if has_value => return Err(ParseError::Expected("a delete without a value")),
        (BeginJson::Delete, Some(replaces)) => Action::Write { value: None, replaces },
    };
    Ok(Event::Begin { id, key: Key::new(key)?, action, requested })
}

fn decode_outcome(end: EndJson, json: EventJson) -> Result<Outcome, ParseError> {
    let has_begin_fields =
        json.key.is_some() || json.key_hex.is_some() || json.value.is_some() || json.value_hex.is_some();
    if has_begin_fields || json.replaces.is_some() || json.quorum != 0 || json.strict {
        return Err(ParseError::Expected("no request fields in an `end` event"));
    }
    let level = json.level.unwrap_or_default();
    let retried = json.retried;
    match (end, json.dot, json.superseded, json.versions) {
        (EndJson::Written, Some(text), superseded, None) if !json.tombstones => {
            let superseded =
                superseded.unwrap_or_default().iter().map(|text| parse_dot(text)).collect::<Result<_, _>>()?;
            Ok(Outcome::Written { dot: parse_dot(&text)?, superseded, level, retried })
        }
        (EndJson::Written, ..) => Err(ParseError::Expected("`dot`, and neither `versions` nor `tombstones`")),
        (EndJson::Read, None, None, Some(versions)) if !retried => {
            let versions = versions.into_iter().map(decode_version).collect::<Result<_, _>>()?;
            Ok(Outcome::Read { versions, tombstones: json.tombstones, level })
        }
        (EndJson::Read, ..) => Err(ParseError::Expected("`versions`, and no `dot`, `superseded` or `retried`")),
        (EndJson::Rejected | EndJson::Unknown, None, None, None) if !retried && level == AchievedLevel::default() => {
            Ok(if end == EndJson::Rejected { Outcome::Rejected } else { Outcome::Unknown })
        }
        (EndJson::Rejected | EndJson::Unknown, ..) => Err(ParseError::Expected("no response fields")),
    }
}

fn decode_version(version: VersionJson) -> Result<ObservedVersion, ParseError> {
    let dot = parse_dot(&version.dot)?;
    let expected = "a version with one of `value`, `valueHex` and `deleted`";
    let value = match (version.deleted, version.value, version.value_hex) {
        (true, None, None) => None,
        (true, ..) => return Err(ParseError::Expected(expected)),
        (false, text, digits) => Some(Value::new(decode_bytes(text, digits, expected)?)?),
    };
    Ok(ObservedVersion { dot, value })
}

/// Parses a dot: the actor as up to 16 hexadecimal digits, a colon, and the counter.
fn parse_dot(text: &str) -> Result<Dot, ParseError> {
    let invalid = || ParseError::Expected("a version id: 1 to 16 hexadecimal digits, a colon, a number");
    let (actor, counter) = text.split_once(':').ok_or_else(invalid)?;
    // The integer parsers would accept a leading plus sign.
    if text.contains('+') {
        return Err(invalid());
    }
    let actor = u64::from_str_radix(actor, 16).map_err(|_| invalid())?;
    Ok(Dot { actor: ActorId(actor), counter: counter.parse().map_err(|_| invalid())? })
}

fn decode_bytes(text: Option<String>, digits: Option<String>, expected: &'static str) -> Result<Vec<u8>, ParseError> {
    match (text, digits) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(digits)) => {
            hex::decode(digits).map_err(|_| ParseError::Expected("an even number of hexadecimal digits"))
        }
        _ => Err(ParseError::Expected(expected)),
    }
}
