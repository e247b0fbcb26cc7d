//! Reads JSON Lines.

use std::fmt;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use bytes::Bytes;
use serde::de::{DeserializeOwned, Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::record::{self, Attributes, MAX_ATTRIBUTES, MAX_RECORD_BYTES, NOT_UTF8, Place, VisitRecord, check_distinct};
use crate::command::CliError;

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
        0 => Err(CliError::for_path(file)("the file is empty")),
        _ => Ok(()),
    }
}

/// Visits the objects of a file, and returns their number.
pub(super) fn for_each<T: DeserializeOwned>(
    file: &Path,
    mut visit: impl FnMut(Place, T) -> Result<(), CliError>,
) -> Result<u64, CliError> {
    let mut input = BufReader::new(record::open(file)?);
    let (mut place, mut line, mut count) = (Place { file, line: 0 }, vec![], 0);
    loop {
        place.line += 1;
        line.clear();
        let read = input.by_ref().take(MAX_RECORD_BYTES as u64 + 1).read_until(b'\n', &mut line);
        if read.map_err(|error| place.error(error))? == 0 {
            return Ok(count);
        }
        if line.trim_ascii_start().starts_with(b"[") {
            return Err(place.error("this is a JSON array, but each line must be an object: `jq -c '.[]'` converts it"));
        }
        if line.len() > MAX_RECORD_BYTES {
            return Err(place.error(format!("the line is longer than {} MiB", MAX_RECORD_BYTES >> 20)));
        }
        let text = str::from_utf8(line.trim_ascii_end()).map_err(|_| place.error(NOT_UTF8))?;
        for object in serde_json::Deserializer::from_str(text).into_iter() {
            visit(place, object.map_err(|error| place.error(explain(&error)))?)?;
            count += 1;
        }
    }
}

fn explain(error: &serde_json::Error) -> String {
    if error.is_eof() {
        "the object does not end on this line: the file is truncated, or does not have one object per line".to_owned()
    } else if error.is_syntax() {
        format!("invalid JSON in column {}: {}", error.column(), cause(error))
    } else {
        cause(error)
    }
}

/// Returns the text of an error without its position, which counts from the start of the line.
fn cause(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(cause, _)| cause).to_owned()
}
