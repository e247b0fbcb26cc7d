//! Previews of stored values whose bytes are not what a Redis client sees.

use std::borrow::Cow;

use base64::Engine as _;
use serde::{Deserialize, Serialize};
use sloop_resp::Contents;
use sloop_wire::types::{Key, Value};

use super::BASE64;
use super::contents::MAX_SHOWN_ENTRIES;

/// The start of a value, as Redis clients see it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct DecodedValue {
    /// `hash`, `sorted set`, `list`, `set`, or `string` for a string that is stored with a prefix.
    redis_type: String,
    /// Number of entries. A string is one element without a name.
    length: usize,
    /// The first elements, with as many bytes as the preview of a value.
    elements: Vec<DecodedElement>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct DecodedElement {
    name_base64: String,
    /// The start of the value, or the score in decimal.
    value_base64: String,
    /// Size of the whole value.
    value_bytes: usize,
}

impl DecodedValue {
    /// Decodes at most `max_bytes` of names and values. Returns `None` if the value is shown as it is stored.
    pub(super) fn of(key: &Key, value: &Value, max_bytes: usize) -> Option<DecodedValue> {
        let (redis_type, length, rows) = match Contents::decode_start(key, value, MAX_SHOWN_ENTRIES) {
            (Contents::String(text), _) if text.len() < value.len() => {
                ("string", 1, vec![(&b""[..], Cow::Borrowed(text))])
            }
            (contents, length) => contents.into_rows().map(|(redis_type, rows)| (redis_type, length, rows))?,
        };
        let mut elements = Vec::new();
        let mut left = max_bytes;
        for (name, value) in rows {
            let Some(room) = left.checked_sub(name.len()) else { break };
            let start = &value[..value.len().min(room)];
            left = room - start.len();
            elements.push(DecodedElement {
                name_base64: BASE64.encode(name),
                value_base64: BASE64.encode(start),
                value_bytes: value.len(),
            });
        }
        Some(DecodedValue { redis_type: redis_type.to_owned(), length, elements })
    }
}
