//! The history file format: JSON Lines, with a header followed by one event per line
//! (docs/reference/history-format.md).

#[cfg(test)]
mod tests;

use std::io::BufRead;

use serde::{Deserialize, Serialize};
use sloop_wire::message::Field;
use sloop_wire::types::{Key, LengthError, Value};

use super::history::{
    AchievedLevel, Action, Event, History, InvalidEvent, OpId, Options, Outcome, Patch, Replaces, Timestamp,
};
use super::linearizable::{Reply, Request};

/// The version of the file format. No other version can be read.
pub const FORMAT: u32 = 3;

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
    region: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    must_succeed: bool,
    #[serde(skip_serializing_if = "is_default")]
    reaches_majority: bool,
    #[serde(skip_serializing_if = "is_default")]
    at_most_once: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    versions: Option<Vec<VersionJson>>,
    #[serde(skip_serializing_if = "is_default")]
    retried: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    level: Option<AchievedLevel>,
    #[serde(skip_serializing_if = "Option::is_none")]
    call: Option<Request>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reply: Option<Reply>,
    #[serde(skip_serializing_if = "Option::is_none")]
    patch: Option<Patch>,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum BeginJson {
    Read,
    List,
    Put,
    Patch,
    Delete,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum EndJson {
    Written,
    Read,
    Listed,
    Unlisted,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counter: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_hex: Option<String>,
}

impl EventJson {
    fn options(&self) -> Options {
        Options {
            quorum: self.quorum,
            strict: self.strict,
            region: self.region.clone(),
            must_succeed: self.must_succeed,
            reaches_majority: self.reaches_majority,
            at_most_once: self.at_most_once,
        }
    }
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
        Event::Begin { id, key, action, options } => begin_json(*id, key, action, options),
        Event::End { id, outcome } => EventJson { op: Some((id.client, id.number)), ..end_json(outcome) },
        Event::Quiescent => EventJson { quiescent: true, ..EventJson::default() },
    };
    json.at = Some(time.0);
    encode(&json)
}

fn begin_json(id: OpId, key: &Key, action: &Action, options: &Options) -> EventJson {
    let (key, key_hex) = text_or_hex(key.as_bytes());
    let op = Some((id.client, id.number));
    let Options { quorum, strict, region, must_succeed, reaches_majority, at_most_once } = options.clone();
    let json = EventJson {
        op,
        key,
        key_hex,
        quorum,
        strict,
        region,
        must_succeed,
        reaches_majority,
        at_most_once,
        ..EventJson::default()
    };
    match action {
        Action::Call(request) => EventJson { call: Some(request.clone()), ..json },
        Action::Patch(patch) => EventJson { begin: Some(BeginJson::Patch), patch: Some(patch.clone()), ..json },
        Action::Read => EventJson { begin: Some(BeginJson::Read), ..json },
        Action::List => EventJson { begin: Some(BeginJson::List), ..json },
        Action::Write { value, replaces, ttl_ms } => {
            let replaces = Some(match replaces {
                Replaces::Current => ReplacesJson::Current,
                Replaces::Nothing => ReplacesJson::Nothing,
                Replaces::Context(id) => ReplacesJson::Context(id.client, id.number),
            });
            let begin = Some(if value.is_some() { BeginJson::Put } else { BeginJson::Delete });
            let (value, value_hex) = value.as_ref().map_or((None, None), |value| text_or_hex(value.as_bytes()));
            EventJson { begin, value, value_hex, replaces, ttl_ms: *ttl_ms, ..json }
        }
    }
}

fn end_json(outcome: &Outcome) -> EventJson {
    let json = EventJson::default();
    match outcome {
        Outcome::Written { level, retried } => EventJson {
            end: Some(EndJson::Written),
            level: Some(*level).filter(|level| !is_default(level)),
            retried: *retried,
            ..json
        },
        Outcome::Read { values, level } => EventJson {
            end: Some(EndJson::Read),
            versions: Some(values.iter().map(|value| version_json(None, value)).collect()),
            level: Some(*level).filter(|level| !is_default(level)),
            ..json
        },
        Outcome::Fields { values, level } => EventJson {
            versions: Some(values.iter().map(|(field, value)| version_json(field.as_ref(), value)).collect()),
            ..end_json(&Outcome::Read { values: vec![], level: *level })
        },
        Outcome::Listed { present, level } => EventJson {
            end: Some(if *present { EndJson::Listed } else { EndJson::Unlisted }),
            level: Some(*level),
            ..json
        },
        Outcome::Reply(reply) => EventJson { reply: Some(reply.clone()), ..json },
        Outcome::Rejected => EventJson { end: Some(EndJson::Rejected), ..json },
        Outcome::Unknown => EventJson { end: Some(EndJson::Unknown), ..json },
    }
}

fn version_json(field: Option<&Field>, value: &Value) -> VersionJson {
    let (value, value_hex) = text_or_hex(value.as_bytes());
    let name = |is_counter| field.filter(|field| field.is_counter == is_counter).map(|field| field.name.to_string());
    VersionJson { field: name(false), counter: name(true), value, value_hex }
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

/// Reads a complete history, using `name` in error messages. Blank lines are ignored. So is an incomplete last line,
/// because the recorder may have been killed while writing it.
///
/// # Errors
/// Returns a [`FileError`] for the first line that is invalid or cannot be read.
pub fn read(name: &str, mut from: impl BufRead) -> Result<History, FileError> {
    let mut history = History::default();
    let mut bytes = vec![];
    let mut has_header = false;
    for line in 1.. {
        bytes.clear();
        let result = match next_line(&mut from, &mut bytes) {
            Ok(1..) if bytes.trim_ascii().is_empty() => continue,
            Ok(_) if !has_header => check_header(&bytes).inspect(|()| has_header = true),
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
            let options = json.options();
            let key = Key::new(decode_bytes(json.key, json.key_hex, "one of `key` and `keyHex`")?)?;
            Event::Begin { id, key, action: Action::Call(request), options }
        }
        (None, None, None, Some(reply), false, Some(id)) => Event::End { id, outcome: Outcome::Reply(reply) },
        (None, None, None, None, true, None) => Event::Quiescent,
        _ => return Err(ParseError::Expected("`op` with one of `begin`, `end`, `call` and `reply`, or `quiescent`")),
    };
    Ok((time, event))
}

fn decode_begin(id: OpId, begin: BeginJson, json: EventJson) -> Result<Event, ParseError> {
    let options = json.options();
    let key = decode_bytes(json.key, json.key_hex, "one of `key` and `keyHex`")?;
    if json.versions.is_some() || json.level.is_some() || json.retried {
        return Err(ParseError::Expected("no response fields in a `begin` event"));
    }
    let replaces = json.replaces.map(|replaces| match replaces {
        ReplacesJson::Current => Replaces::Current,
        ReplacesJson::Nothing => Replaces::Nothing,
        ReplacesJson::Context(client, number) => Replaces::Context(OpId { client, number }),
    });
    let has_value = json.value.is_some() || json.value_hex.is_some() || json.ttl_ms.is_some();
    let action = match (begin, replaces) {
        (BeginJson::Patch, None) if !has_value => Action::Patch(json.patch.ok_or(ParseError::Expected("`patch`"))?),
        (BeginJson::Patch, _) => return Err(ParseError::Expected("a patch without a value and `replaces`")),
        _ if json.patch.is_some() => return Err(ParseError::Expected("`patch` only in a patch")),
        (BeginJson::Read, None) if !has_value => Action::Read,
        (BeginJson::List, None) if !has_value => Action::List,
        (BeginJson::Read | BeginJson::List, _) => {
            return Err(ParseError::Expected("a read without a value and `replaces`"));
        }
        (_, None) => {
            return Err(ParseError::Expected("`replaces`: \"current\", \"nothing\" or {\"context\":[client,number]}"));
        }
        (BeginJson::Put, Some(replaces)) => {
            let value = decode_bytes(json.value, json.value_hex, "one of `value` and `valueHex`")?;
            Action::Write { value: Some(Value::new(value)?), replaces, ttl_ms: json.ttl_ms }
        }
        (BeginJson::Delete, Some(_)) if has_value => return Err(ParseError::Expected("a delete without a value")),
        (BeginJson::Delete, Some(replaces)) => Action::Write { value: None, replaces, ttl_ms: None },
    };
    Ok(Event::Begin { id, key: Key::new(key)?, action, options })
}

fn decode_outcome(end: EndJson, json: EventJson) -> Result<Outcome, ParseError> {
    let has_begin_fields =
        json.key.is_some() || json.key_hex.is_some() || json.value.is_some() || json.value_hex.is_some();
    if has_begin_fields || json.replaces.is_some() || json.ttl_ms.is_some() || !is_default(&json.options()) {
        return Err(ParseError::Expected("no request fields in an `end` event"));
    }
    let level = json.level.unwrap_or_default();
    let retried = json.retried;
    match (end, json.versions) {
        (EndJson::Written, None) => Ok(Outcome::Written { level, retried }),
        (EndJson::Written, Some(_)) => Err(ParseError::Expected("a write without `versions`")),
        (EndJson::Read, Some(versions)) if !retried => {
            Ok(Outcome::read(versions.into_iter().map(decode_version).collect::<Result<_, _>>()?, level))
        }
        (EndJson::Read, _) => Err(ParseError::Expected("`versions`, and no `retried`")),
        (EndJson::Listed | EndJson::Unlisted, None) if !retried => {
            Ok(Outcome::Listed { present: end == EndJson::Listed, level })
        }
        (EndJson::Rejected | EndJson::Unknown, None) if !retried && is_default(&level) => {
            Ok(if end == EndJson::Rejected { Outcome::Rejected } else { Outcome::Unknown })
        }
        _ => Err(ParseError::Expected("no response fields")),
    }
}

fn decode_version(version: VersionJson) -> Result<(Option<Field>, Value), ParseError> {
    let is_counter = version.counter.is_some();
    let field = version.counter.or(version.field).map(|name| Field { name: name.into(), is_counter });
    let value = decode_bytes(version.value, version.value_hex, "a version with one of `value` and `valueHex`")?;
    Ok((field, Value::new(value)?))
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
