//! Encodes histories as files: each line is a JSON object with one event (docs/HISTORY.md).
//!
//! This code reads and writes no files itself. Its callers open them.

#[cfg(test)]
mod tests;

use std::fmt::Write as _;
use std::io::BufRead;

use serde::{Deserialize, Serialize};
use sloop_wire::types::{ActorId, Dot, Key, LengthError, Value};

use super::history::{
    AchievedLevel, Action, Event, History, InvalidEvent, ObservedVersion, OpId, Outcome, Replaces, RequestedLevel,
    Timestamp,
};

/// Version of the format. Only this one is written and read.
pub const FORMAT: u32 = 1;

/// Longest line in bytes: a read that shows many siblings.
const MAX_LINE_BYTES: usize = 16 * 1024 * 1024;

/// A history that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("{name}:{line}: {error}")]
pub struct FileError {
    /// Name of the file, as the caller gave it.
    pub name: String,
    /// Number of the line, from 1.
    pub line: u64,
    /// What is wrong with the line.
    pub error: ParseError,
}

/// What is wrong with a line.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    /// The file cannot be read.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The file is no history.
    #[error("the first line must be {}", header())]
    MissingHeader,
    /// The file has another format.
    #[error("the file has format {0}, but this sloop reads format {FORMAT}")]
    UnsupportedFormat(u32),
    /// The line is too long.
    #[error("a line has at most {MAX_LINE_BYTES} bytes")]
    LineTooLong,
    /// The line is no JSON object, or has unknown fields.
    #[error("not an event: {0}")]
    Syntax(#[from] serde_json::Error),
    /// The fields of the line do not fit together.
    #[error("expected {0}")]
    Expected(&'static str),
    /// A key or value has an invalid length.
    #[error(transparent)]
    Length(#[from] LengthError),
    /// The event is impossible after those before it.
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

/// All fields that a line may have. `decode_begin` and `outcome` check which of them fit together.
#[derive(Serialize, Deserialize, Default)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct EventJson {
    at: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    rest: bool,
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
    Shown,
    Refused,
    Unknown,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ReplacesJson {
    Held,
    Nothing,
    Shown(u32, u32),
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

/// Returns the first line of a file, without the line feed.
pub fn header() -> String {
    encode(&HeaderJson { sloop: HistoryJson::History, format: FORMAT })
}

/// Encodes an event as a line, without the line feed.
pub fn encode_event(at: Timestamp, event: &Event) -> String {
    let mut json = match event {
        Event::Begin { id: name, key, action, requested: asked } => begin_json(*name, key, action, *asked),
        Event::End { id: name, outcome } => EventJson { op: Some((name.client, name.number)), ..end_json(outcome) },
        Event::Quiescent => EventJson { rest: true, ..EventJson::default() },
    };
    json.at = Some(at.0);
    encode(&json)
}

fn begin_json(name: OpId, key: &Key, action: &Action, asked: RequestedLevel) -> EventJson {
    let (key, key_hex) = text_or_hex(key.as_bytes());
    let op = Some((name.client, name.number));
    let json = EventJson { op, key, key_hex, quorum: asked.quorum, strict: asked.strict, ..EventJson::default() };
    match action {
        Action::Read => EventJson { begin: Some(BeginJson::Read), ..json },
        Action::Write { value, replaces } => {
            let replaces = Some(match replaces {
                Replaces::Current => ReplacesJson::Held,
                Replaces::Nothing => ReplacesJson::Nothing,
                Replaces::Context(name) => ReplacesJson::Shown(name.client, name.number),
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
            end: Some(EndJson::Shown),
            versions: Some(versions.iter().map(version_json).collect()),
            tombstones: *tombstones,
            level: Some(*level).filter(|level| !is_default(level)),
            ..json
        },
        Outcome::Rejected => EventJson { end: Some(EndJson::Refused), ..json },
        Outcome::Unknown => EventJson { end: Some(EndJson::Unknown), ..json },
    }
}

fn version_json(shown: &ObservedVersion) -> VersionJson {
    let (value, value_hex) = shown.value.as_ref().map_or((None, None), |value| text_or_hex(value.as_bytes()));
    VersionJson { dot: shown.dot.to_string(), value, value_hex, deleted: shown.value.is_none() }
}

fn encode(line: &impl Serialize) -> String {
    serde_json::to_string(line).expect("names are text and numbers are whole")
}

/// Returns the bytes as text if they are UTF-8, and otherwise as hexadecimal digits.
fn text_or_hex(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(hex(bytes))),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut digits, byte| {
        // Writing to a string does not fail.
        let _ = write!(digits, "{byte:02x}");
        digits
    })
}

/// Reads a whole history. Errors contain `name`. An incomplete last line is ignored, because the recorder may have been
/// killed while it wrote this line.
///
/// # Errors
/// [`FileError`] for the first wrong line.
pub fn read(name: &str, mut from: impl BufRead) -> Result<History, FileError> {
    let (mut history, mut number, mut bytes) = (History::default(), 0, vec![]);
    loop {
        number += 1;
        bytes.clear();
        let wrong = match next_line(&mut from, &mut bytes) {
            Ok(0) if number == 1 => ParseError::MissingHeader,
            Ok(0) => return Ok(history),
            Ok(_) if number == 1 => match check_header(&bytes) {
                Ok(()) => continue,
                Err(wrong) => wrong,
            },
            Ok(_) => match record_line(&mut history, &bytes) {
                Ok(()) => continue,
                Err(ParseError::Syntax(_)) if !bytes.ends_with(b"\n") => return Ok(history),
                Err(wrong) => wrong,
            },
            Err(wrong) => wrong,
        };
        return Err(FileError { name: name.to_owned(), line: number, error: wrong });
    }
}

fn next_line(from: &mut impl BufRead, bytes: &mut Vec<u8>) -> Result<usize, ParseError> {
    let count = std::io::Read::take(from, MAX_LINE_BYTES as u64).read_until(b'\n', bytes)?;
    if count == MAX_LINE_BYTES { Err(ParseError::LineTooLong) } else { Ok(count) }
}

fn check_header(line: &[u8]) -> Result<(), ParseError> {
    let head: HeaderJson = serde_json::from_slice(line).map_err(|_| ParseError::MissingHeader)?;
    if head.format == FORMAT { Ok(()) } else { Err(ParseError::UnsupportedFormat(head.format)) }
}

fn record_line(history: &mut History, line: &[u8]) -> Result<(), ParseError> {
    let (at, event) = decode_event(line)?;
    Ok(history.record_at(at, event)?)
}

/// Decodes any line except the first.
///
/// # Errors
/// Any [`Wrong`].
pub fn decode_event(line: &[u8]) -> Result<(Timestamp, Event), ParseError> {
    let json: EventJson = serde_json::from_slice(line)?;
    let at = Timestamp(json.at.ok_or(ParseError::Expected("`at`, the time in microseconds"))?);
    let name = json.op.map(|(client, number)| OpId { client, number });
    let event = match (json.begin, json.end, json.rest, name) {
        (Some(begin), None, false, Some(name)) => decode_begin(name, begin, json)?,
        (None, Some(end), false, Some(name)) => Event::End { id: name, outcome: decode_outcome(end, json)? },
        (None, None, true, None) => Event::Quiescent,
        _ => return Err(ParseError::Expected("`op` with either `begin` or `end`, or `rest`")),
    };
    Ok((at, event))
}

fn decode_begin(name: OpId, begin: BeginJson, json: EventJson) -> Result<Event, ParseError> {
    let asked = RequestedLevel { quorum: json.quorum, strict: json.strict };
    let key = decode_bytes(json.key, json.key_hex, "one of `key` and `keyHex`")?;
    let is_ended = json.dot.is_some() || json.superseded.is_some() || json.versions.is_some() || json.level.is_some();
    if is_ended || json.retried || json.tombstones {
        return Err(ParseError::Expected("at its beginning nothing of an operation's end"));
    }
    let replaces = json.replaces.map(|replaces| match replaces {
        ReplacesJson::Held => Replaces::Current,
        ReplacesJson::Nothing => Replaces::Nothing,
        ReplacesJson::Shown(client, number) => Replaces::Context(OpId { client, number }),
    });
    let has_value = json.value.is_some() || json.value_hex.is_some();
    let action = match (begin, replaces) {
        (BeginJson::Read, None) if !has_value => Action::Read,
        (BeginJson::Read, _) => return Err(ParseError::Expected("a read without a value and `replaces`")),
        (_, None) => {
            return Err(ParseError::Expected("`replaces`: \"held\", \"nothing\" or {\"shown\":[client,number]}"));
        }
        (BeginJson::Put, Some(replaces)) => {
            let value = decode_bytes(json.value, json.value_hex, "one of `value` and `valueHex`")?;
            Action::Write { value: Some(Value::new(value)?), replaces }
        }
        (BeginJson::Delete, Some(_)) if has_value => return Err(ParseError::Expected("a delete without a value")),
        (BeginJson::Delete, Some(replaces)) => Action::Write { value: None, replaces },
    };
    Ok(Event::Begin { id: name, key: Key::new(key)?, action, requested: asked })
}

fn decode_outcome(end: EndJson, json: EventJson) -> Result<Outcome, ParseError> {
    let is_begun = json.key.is_some() || json.key_hex.is_some() || json.value.is_some() || json.value_hex.is_some();
    if is_begun || json.replaces.is_some() || json.quorum != 0 || json.strict {
        return Err(ParseError::Expected("at its end nothing of an operation's beginning"));
    }
    let (level, retried) = (json.level.unwrap_or_default(), json.retried);
    match (end, json.dot, json.superseded, json.versions) {
        (EndJson::Written, Some(name), superseded, None) if !json.tombstones => {
            let superseded =
                superseded.unwrap_or_default().iter().map(|name| parse_dot(name)).collect::<Result<_, _>>()?;
            Ok(Outcome::Written { dot: parse_dot(&name)?, superseded, level, retried })
        }
        (EndJson::Written, ..) => Err(ParseError::Expected("`dot`, and neither `versions` nor `tombstones`")),
        (EndJson::Shown, None, None, Some(versions)) if !retried => {
            let versions = versions.into_iter().map(decode_version).collect::<Result<_, _>>()?;
            Ok(Outcome::Read { versions, tombstones: json.tombstones, level })
        }
        (EndJson::Shown, ..) => Err(ParseError::Expected("`versions`, and no `dot`, `superseded` or `retried`")),
        (EndJson::Refused | EndJson::Unknown, None, None, None) if !retried && level == AchievedLevel::default() => {
            Ok(if end == EndJson::Refused { Outcome::Rejected } else { Outcome::Unknown })
        }
        (EndJson::Refused | EndJson::Unknown, ..) => Err(ParseError::Expected("nothing of a reply")),
    }
}

fn decode_version(version: VersionJson) -> Result<ObservedVersion, ParseError> {
    let dot = parse_dot(&version.dot)?;
    if version.deleted {
        let is_value = version.value.is_some() || version.value_hex.is_some();
        return if is_value {
            Err(ParseError::Expected(EXPECTED_VERSION))
        } else {
            Ok(ObservedVersion { dot, value: None })
        };
    }
    Ok(ObservedVersion {
        dot,
        value: Some(Value::new(decode_bytes(version.value, version.value_hex, EXPECTED_VERSION)?)?),
    })
}

const EXPECTED_VERSION: &str = "of a version one of `value`, `valueHex` and `deleted`";

/// Decodes a dot: up to sixteen hexadecimal digits of the actor, a colon, and the counter.
fn parse_dot(text: &str) -> Result<Dot, ParseError> {
    let wrong = || ParseError::Expected("a name of a version: 1 to 16 hexadecimal digits, a colon, a number");
    let (actor, counter) = text.split_once(':').ok_or_else(wrong)?;
    let is_plain = |digits: &str, is: fn(&char) -> bool| !digits.is_empty() && digits.chars().all(|digit| is(&digit));
    if !is_plain(actor, |digit| digit.is_ascii_hexdigit()) || !is_plain(counter, char::is_ascii_digit) {
        return Err(wrong());
    }
    let actor = u64::from_str_radix(actor, 16).map_err(|_| wrong())?;
    Ok(Dot { actor: ActorId(actor), counter: counter.parse().map_err(|_| wrong())? })
}

fn decode_bytes(text: Option<String>, digits: Option<String>, expected: &'static str) -> Result<Vec<u8>, ParseError> {
    match (text, digits) {
        (Some(text), None) => Ok(text.into_bytes()),
        (None, Some(digits)) => unhex(&digits).ok_or(ParseError::Expected("an even number of hexadecimal digits")),
        _ => Err(ParseError::Expected(expected)),
    }
}

fn unhex(digits: &str) -> Option<Vec<u8>> {
    let (pairs, rest) = digits.as_bytes().as_chunks::<2>();
    let value = |digit: u8| char::from(digit).to_digit(16);
    let byte = |[high, low]: &[u8; 2]| u8::try_from(value(*high)? * 16 + value(*low)?).ok();
    if rest.is_empty() { pairs.iter().map(byte).collect() } else { None }
}
