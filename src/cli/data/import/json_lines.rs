//! Reads JSON Lines, and other files of JSON objects.

use std::fmt;
use std::path::Path;

use bytes::Bytes;
use serde::de::{DeserializeOwned, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::json_objects::Objects;
use super::record::{
    self, Attributes, MAX_ATTRIBUTES, MAX_RECORD_BYTES, NOT_UTF8, Place, VisitRecord, check_distinct, quote,
};
use crate::command::CliError;

/// How much text an error shows on each side of its position.
const CONTEXT_BYTES: usize = 20;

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
            let value = match value.get() {
                "null" => None,
                text if text.starts_with('"') => {
                    let text: String = serde_json::from_str(text).map_err(|error| A::Error::custom(cause(&error)))?;
                    Some(text.into())
                }
                text => Some(Bytes::copy_from_slice(text.as_bytes())),
            };
            self.0.push((name.into(), value));
        }
        check_distinct(self.0.iter().map(|(name, _)| &**name)).map_err(A::Error::custom)?;
        Ok(self)
    }
}

pub(super) fn read(file: &Path, visit: VisitRecord) -> Result<(), CliError> {
    match for_each(file, |place, Object(attributes)| visit(place, attributes))? {
        0 => Err(CliError::for_path(file)("the file is empty, or has no objects")),
        _ => Ok(()),
    }
}

/// Visits the objects of a file, and returns their number.
pub(super) fn for_each<T: DeserializeOwned>(
    file: &Path,
    mut visit: impl FnMut(Place, T) -> Result<(), CliError>,
) -> Result<u64, CliError> {
    let mut objects = Objects::new(record::open(file)?);
    let mut count = 0;
    while objects.advance().map_err(|error| Place::new(file, objects.line).error(error))? {
        count += 1;
        let place = Place { file, line: objects.line, record: objects.is_in_array.then_some(count) };
        visit(place, parse(&objects.text).map_err(|reason| place.error(reason))?)?;
    }
    Ok(count)
}

fn parse<T: DeserializeOwned>(text: &[u8]) -> Result<T, String> {
    if text.len() > MAX_RECORD_BYTES {
        let limit = MAX_RECORD_BYTES >> 20;
        return Err(format!("the object is longer than {limit} MiB: check it for a brace that is not closed"));
    }
    let text = str::from_utf8(text).map_err(|_| NOT_UTF8)?;
    serde_json::from_str(text).map_err(|error| {
        if error.is_eof() {
            "the object is truncated, or lacks a closing quote or brace: complete or delete it".to_owned()
        } else if error.is_syntax() {
            let start = text.floor_char_boundary(error.column().saturating_sub(CONTEXT_BYTES));
            let end = text.floor_char_boundary(error.column() + CONTEXT_BYTES);
            format!("invalid JSON near {}: {}", quote(&text[start..end]), cause(&error))
        } else {
            cause(&error)
        }
    })
}

/// Returns the text of an error without its position, which counts from the start of the object.
fn cause(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(cause, _)| cause).to_owned()
}
