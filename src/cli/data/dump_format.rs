//! The dump format: JSON Lines.
//!
//! ```text
//! {"sloop":"dump","format":1}                                            header
//! {"key":"cart:17","siblings":[{"value":"apples","expiresAtMillis":7}]}  one line per key, in any order
//! {"keyBase64":"/w==","siblings":[{"valueBase64":"AAEC"}]}               binary data is in base64
//! {"key":"d","siblings":[{"field":"on","value":"y"},{"counter":"n","value":"3"}]}
//! {"key":"e","fieldsExpireAtMillis":7,"siblings":[{"counter":"n","value":"3"}]}
//! {"keys":4}                                                             trailer, which detects truncation
//! ```
//! Siblings are in the order of their writes, and have no dots or timestamps, so that a copy has the same lines as its
//! source. A counter whose adds expire at different times has a sibling for each count that it will have, of which the
//! last that has not expired holds. The header and the trailer may have a [`Manifest`].
//!
//! Format 2 holds changes, so a key may occur again, and has no siblings if it was deleted. A line such as
//! `{"cursor":".."}` gives the position in the change feed after the keys before it.

use std::collections::BTreeSet;
use std::fmt;

use base64::Engine as _;
use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use sloop_client::{Entry, Key, Sibling, Value};
use sloop_control::http::fields::FieldName;
use sloop_wire::limits::{MAX_RESTORED_FIELDS, MAX_RESTORED_SIBLINGS};
use sloop_wire::message::Field;
pub(super) use sloop_wire::message::SavedValue;
use sloop_wire::types::WallTime;

use super::manifest::Manifest;
use crate::command::CliError;
use crate::format::BASE64;

const FORMAT: u32 = 1;

/// The format of `sloop changes` and of incremental backups, which are not complete dumps.
const CHANGES_FORMAT: u32 = 2;

/// How much of an invalid line is searched for the number of a later format.
const MAX_HEADER_BYTES: usize = 1024 * 1024;

/// One line of a dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Line {
    Header(Manifest),
    Key(Key, Vec<SavedValue>),
    Cursor(String),
    Trailer { keys: u64, manifest: Manifest },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeaderJson {
    sloop: Dump,
    format: u32,
    #[serde(default, skip_serializing_if = "Manifest::is_empty")]
    manifest: Manifest,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Dump {
    Dump,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct CursorJson {
    cursor: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TrailerJson {
    keys: u64,
    #[serde(default, skip_serializing_if = "Manifest::is_empty")]
    manifest: Manifest,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct KeyJson {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    fields_expire_at_millis: Option<u64>,
    #[serde(deserialize_with = "bounded_siblings")]
    siblings: Vec<SiblingJson>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SiblingJson {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    field: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    counter: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expires_at_millis: Option<u64>,
}

pub(super) fn header(manifest: Manifest) -> String {
    encode(&HeaderJson { sloop: Dump::Dump, format: FORMAT, manifest })
}

pub(super) fn changes_header(manifest: Manifest) -> String {
    encode(&HeaderJson { sloop: Dump::Dump, format: CHANGES_FORMAT, manifest })
}

pub(super) fn cursor(cursor: &str) -> String {
    encode(&CursorJson { cursor: cursor.to_owned() })
}

pub(super) fn trailer(keys: u64, manifest: Manifest) -> String {
    encode(&TrailerJson { keys, manifest })
}

/// Fails if the line could not be loaded.
pub(super) fn entry(key: &Key, values: &[SavedValue]) -> Result<String, CliError> {
    SavedValue::validate_all(key, values).map_err(|reason| {
        CliError::failure(format!("key {key} could not be restored, so overwrite or delete it: {reason}"))
    })?;
    let (key, key_base64) = encode_text_or_base64(key.as_bytes());
    let siblings = Vec::from_iter(values.iter().filter(|saved| !saved.is_key_ttl()).map(sibling));
    let fields_expire_at_millis = if siblings.is_empty() { None } else { fields_expire_at(values).map(|time| time.0) };
    Ok(encode(&KeyJson { key, key_base64, fields_expire_at_millis, siblings }))
}

pub(super) fn fields_expire_at(values: &[SavedValue]) -> Option<WallTime> {
    values.iter().find(|saved| saved.is_key_ttl())?.expires_at
}

/// Returns the live values of a key, sorted by field, and then from the earliest to the latest.
pub(super) fn values(entry: &Entry) -> Vec<SavedValue> {
    let key_expiry = entry.reply().fields_expire_at;
    let value = |sibling: &Sibling| SavedValue {
        field: sibling.field.clone(),
        value: sibling.value.clone(),
        expires_at: match &sibling.field {
            Some(_) if sibling.expires_at == key_expiry => None,
            _ => sibling.expires_at,
        },
    };
    let steps = &entry.reply().count_steps;
    let in_steps = BTreeSet::from_iter(steps.iter().map(|step| &step.field));
    let mut siblings = Vec::from_iter(entry.siblings().iter().filter(|sibling| !in_steps.contains(&sibling.field)));
    siblings.sort_by_key(|sibling| (sibling.written_at, sibling.dot));
    let mut values = Vec::from_iter(siblings.into_iter().map(value).chain(key_expiry.map(SavedValue::key_ttl)));
    for counts in steps.chunk_by(|left, right| left.field == right.field) {
        // Only the count that lasts longest is renewed with the key.
        values.push(value(&counts[0]));
        values.extend(counts[1..].iter().map(|count| SavedValue { expires_at: count.expires_at, ..value(count) }));
    }
    values.sort_by(|left, right| left.field.cmp(&right.field));
    values
}

fn sibling(saved: &SavedValue) -> SiblingJson {
    let (value, value_base64) = encode_text_or_base64(saved.value.as_bytes());
    let FieldName { field, counter } = FieldName::of(saved.field.as_ref());
    SiblingJson { field, counter, value, value_base64, expires_at_millis: saved.expires_at.map(|time| time.0) }
}

fn encode(line: &impl Serialize) -> String {
    serde_json::to_string(line).expect("dump lines contain only strings and integers")
}

/// Encodes bytes as text if they are readable, and as base64 otherwise. Text with many control characters is shorter in
/// base64, since JSON escapes most of them with six characters.
fn encode_text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let controls = bytes.iter().filter(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace()).count();
    match std::str::from_utf8(bytes) {
        Ok(text) if 15 * controls <= bytes.len() => (Some(text.to_owned()), None),
        _ => (None, Some(BASE64.encode(bytes))),
    }
}

/// Parses one line of a dump.
pub(super) fn parse(line: &[u8]) -> Result<Line, String> {
    if let Ok(HeaderJson { format: FORMAT | CHANGES_FORMAT, manifest, .. }) = serde_json::from_slice(line) {
        return Ok(Line::Header(manifest));
    }
    if let Ok(TrailerJson { keys, manifest }) = serde_json::from_slice(line) {
        return Ok(Line::Trailer { keys, manifest });
    }
    let KeyJson { key, key_base64, fields_expire_at_millis, siblings } = match serde_json::from_slice(line) {
        Ok(json) => json,
        Err(error) => {
            let CursorJson { cursor } = serde_json::from_slice(line).map_err(|_| parse_error(line, &error))?;
            return Ok(Line::Cursor(cursor));
        }
    };
    let key = Key::new(decode_text_or_base64("the key", key, key_base64)?).map_err(|error| error.to_string())?;
    let value = |sibling: SiblingJson| {
        let value = Value::new(decode_text_or_base64("a value", sibling.value, sibling.value_base64)?);
        let expires_at = sibling.expires_at_millis.map(WallTime);
        let field = match (sibling.field, sibling.counter) {
            (Some(_), Some(_)) => return Err("a value belongs to either a field or a counter".to_owned()),
            (Some(name), _) | (_, Some(name)) if name.is_empty() => return Err("a field has an empty name".to_owned()),
            (None, Some(name)) => Some(Field { name: name.into(), is_counter: true }),
            (name, None) => name.map(|name| Field { name: name.into(), is_counter: false }),
        };
        Ok(SavedValue { field, value: value.map_err(|error| error.to_string())?, expires_at })
    };
    let mut values: Vec<SavedValue> = siblings.into_iter().map(value).collect::<Result<_, String>>()?;
    values.extend(fields_expire_at_millis.map(WallTime).map(SavedValue::key_ttl));
    Ok(Line::Key(key, values))
}

/// Reads the siblings of a line, and gives up as soon as there are too many, before they fill the memory.
fn bounded_siblings<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<SiblingJson>, D::Error> {
    struct Bounded;
    impl<'de> Visitor<'de> for Bounded {
        type Value = Vec<SiblingJson>;

        fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
            f.write_str("a list of siblings")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<SiblingJson>, A::Error> {
            let mut siblings = Vec::new();
            while let Some(sibling) = list.next_element()? {
                if siblings.len() == MAX_RESTORED_SIBLINGS + MAX_RESTORED_FIELDS {
                    return Err(A::Error::custom(format_args!(
                        "a key can have at most {MAX_RESTORED_SIBLINGS} siblings and {MAX_RESTORED_FIELDS} fields"
                    )));
                }
                siblings.push(sibling);
            }
            Ok(siblings)
        }
    }
    from.deserialize_seq(Bounded)
}

/// Explains why a line is invalid. It may be the header of a later format, which can have any other fields.
fn parse_error(line: &[u8], error: &serde_json::Error) -> String {
    #[derive(Deserialize)]
    struct AnyHeader {
        format: u32,
    }
    match serde_json::from_slice(&line[..line.len().min(MAX_HEADER_BYTES)]) {
        Ok(AnyHeader { format }) if !(FORMAT..=CHANGES_FORMAT).contains(&format) => {
            format!("the dump has format {format}, but this version of sloop reads formats up to {CHANGES_FORMAT}")
        }
        _ => match serde_json::from_slice::<HeaderJson>(line) {
            Err(error) if line.starts_with(b"{\"sloop\"") => format!("not the header of a dump: {error}"),
            _ => format!("not a line of a dump: {error}"),
        },
    }
}

fn decode_text_or_base64(what: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes, String> {
    match (text, base64) {
        (Some(text), None) => Ok(text.into()),
        (None, Some(base64)) => {
            BASE64.decode(base64).map(Bytes::from).map_err(|error| format!("{what} is not base64: {error}"))
        }
        _ => Err(format!("give {what} either as text or in base64")),
    }
}
