//! Reads a backup without the code that has written it.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use flate2::read::MultiGzDecoder;
use serde::Deserialize;
use sloop_client::{Key, Value};
use sloop_wire::message::Field;

/// The values and counters of each key in a backup.
pub(crate) type SavedKeys = BTreeMap<Key, Vec<(Option<Field>, Value)>>;

/// A line of a backup. The header and the trailer have no key, and all keys of the workloads are text.
#[derive(Deserialize)]
struct Line {
    key: Option<String>,
    #[serde(default)]
    siblings: Vec<Sibling>,
}

#[derive(Deserialize)]
#[serde(untagged, rename_all_fields = "camelCase")]
enum Sibling {
    Text { value: String, counter: Option<String> },
    Binary { value_base64: String },
}

/// Returns the values of each key in a backup.
pub(crate) fn parse(backup: impl Read) -> io::Result<SavedKeys> {
    let mut saved = BTreeMap::new();
    for line in BufReader::new(MultiGzDecoder::new(backup)).lines() {
        let Line { key: Some(key), siblings } = serde_json::from_str(&line?)? else { continue };
        let key = Key::new(key).map_err(io::Error::other)?;
        let mut values = vec![];
        for sibling in siblings {
            let (counter, bytes) = match sibling {
                Sibling::Text { value, counter } => (counter, value.into_bytes()),
                Sibling::Binary { value_base64 } => (None, BASE64.decode(value_base64).map_err(io::Error::other)?),
            };
            let field = counter.map(|name| Field { name: name.into(), is_counter: true });
            // Of the counts that a counter will have, the last is the current one.
            values.pop_if(|(previous, _)| field.is_some() && *previous == field);
            values.push((field, Value::new(bytes).map_err(io::Error::other)?));
        }
        if saved.insert(key.clone(), values).is_some() {
            return Err(io::Error::other(format!("it has the key {key} twice")));
        }
    }
    Ok(saved)
}
