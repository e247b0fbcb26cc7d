//! Reads JSON Lines, and other files of JSON objects.

use std::fmt;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use serde::de::{DeserializeOwned, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::item::Skip;
use super::record::{
    self, Attribute, Attributes, MAX_ATTRIBUTES, MAX_RECORD_BYTES, NOT_UTF8, Place, VisitRecord, check_distinct, quote,
};
use crate::command::CliError;

/// How much text an error shows on each side of its position.
const CONTEXT_BYTES: usize = 20;

/// How much of the input is in memory before a record or a comment is parsed.
const LOOKAHEAD_BYTES: usize = 64 * 1024;

/// An object whose values keep their text, so that no number is rounded.
struct Object(Attributes);

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Object, D::Error> {
        from.deserialize_map(Object(vec![]))
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Object;

    fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Object, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            if self.0.len() == MAX_ATTRIBUTES {
                return Err(A::Error::custom(format_args!("the object has more than {MAX_ATTRIBUTES} attributes")));
            }
            let is_number = value.get().starts_with(|c: char| c == '-' || c.is_ascii_digit());
            let value = match value.get() {
                "null" => None,
                text if text.starts_with('"') => {
                    let text: String = serde_json::from_str(text).map_err(|error| A::Error::custom(cause(&error)))?;
                    Some(text.into())
                }
                text => Some(minify(text)),
            };
            self.0.push(Attribute { name: name.into(), value, is_number });
        }
        check_distinct(self.0.iter().map(|attribute| &*attribute.name)).map_err(A::Error::custom)?;
        Ok(self)
    }
}

/// Removes the white space between the tokens of valid JSON.
fn minify(text: &str) -> Bytes {
    let (mut is_in_string, mut is_escaped) = (false, false);
    let mut bytes = text.as_bytes().to_vec();
    bytes.retain(|byte| {
        is_in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_in_string || !byte.is_ascii_whitespace()
    });
    bytes.into()
}

pub(super) fn read(file: &Path, visit: VisitRecord) -> Result<(), CliError> {
    match for_each(file, |place, object| visit(place, object.map(|Object(attributes)| attributes)))? {
        0 => Err(CliError::for_path(file)("the file is empty, or has no objects")),
        _ => Ok(()),
    }
}

/// Visits the objects of a file, whether they are on lines of their own, indented or in arrays, and the comments
/// between them. Returns the number of objects.
pub(super) fn for_each<T: DeserializeOwned>(
    file: &Path,
    mut visit: impl FnMut(Place, Result<T, Skip>) -> Result<(), CliError>,
) -> Result<u64, CliError> {
    let (mut input, mut buffer, mut start) = (record::open(file)?, vec![], 0);
    let (mut wanted, mut is_at_end) = (LOOKAHEAD_BYTES, false);
    let (mut line, mut count, mut is_in_array) = (1, 0, false);
    loop {
        let place = Place { file, line, record: is_in_array.then_some(count + 1) };
        if buffer.len() - start < wanted && !is_at_end {
            buffer.drain(..start);
            start = 0;
            let read = input.by_ref().take(4 * wanted as u64).read_to_end(&mut buffer);
            is_at_end = read.map_err(|error| place.error(error))? < 4 * wanted;
        }
        let rest = &buffer[start..];
        let len = match rest.first() {
            None if is_in_array => return Err(place.error("the array has no end: the file is truncated")),
            None => return Ok(count),
            Some(b'{') => {
                let mut objects = serde_json::Deserializer::from_slice(rest).into_iter();
                match objects.next().expect("the input has an opening brace") {
                    Ok(object) => visit(place, Ok(object))?,
                    Err(_) if !is_at_end && rest.len() <= MAX_RECORD_BYTES => {
                        wanted = rest.len() + 1;
                        continue;
                    }
                    Err(error) => return Err(place.error(explain(&error, rest))),
                }
                (count, wanted) = (count + 1, LOOKAHEAD_BYTES);
                objects.byte_offset()
            }
            Some(&bracket) if bracket == if is_in_array { b']' } else { b'[' } => {
                is_in_array = !is_in_array;
                1
            }
            Some(byte) if *byte == b',' || byte.is_ascii_whitespace() => 1,
            Some(_) => {
                let text = rest.split(|byte| matches!(byte, b'\r' | b'\n')).next().unwrap_or_default();
                if text.contains(&b'{') || !["#", "//", "```"].iter().any(|it| text.starts_with(it.as_bytes())) {
                    let found = quote(&String::from_utf8_lossy(text));
                    return Err(place.error(format!("found {found}, but a record must be an object in braces")));
                }
                visit(place, Err(Skip::Comment))?;
                text.len()
            }
        };
        let is_line_end = |at: &usize| rest[*at] == b'\n' || (rest[*at] == b'\r' && rest.get(at + 1) != Some(&b'\n'));
        line += (0..len).filter(is_line_end).count() as u64;
        start += len;
    }
}

/// Explains why the object at the start of `text` is invalid.
fn explain(error: &serde_json::Error, text: &[u8]) -> String {
    if error.is_eof() && text.len() > MAX_RECORD_BYTES {
        format!("the object is longer than {} MiB: split it into records", MAX_RECORD_BYTES >> 20)
    } else if error.is_eof() {
        "the object is truncated, or lacks a closing quote or brace: complete or delete it".to_owned()
    } else if cause(error) == "invalid unicode code point" {
        NOT_UTF8.to_owned()
    } else if error.is_syntax() {
        let line = text.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
        let near = &line[..line.len().min(error.column() + CONTEXT_BYTES)];
        let near = String::from_utf8_lossy(&near[near.len().saturating_sub(2 * CONTEXT_BYTES)..]);
        format!("invalid JSON near {}: {}", quote(&near), cause(error))
    } else {
        cause(error)
    }
}

/// Returns the text of an error without its position, which counts from the start of the object.
fn cause(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(cause, _)| cause).to_owned()
}
