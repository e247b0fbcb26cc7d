//! The fields of a key in JSON, as the HTTP API and the command line show them.

use std::collections::BTreeMap;

use base64::Engine as _;
use serde::{Deserialize, Serialize};
use sloop_wire::message::{Field, ReadResult};

use super::BASE64;

/// The fields of a key that has any.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct FieldsJson<'a> {
    /// The latest value of each field, if it is UTF-8.
    fields: BTreeMap<&'a str, &'a str>,
    /// The latest value of each other field, in base64.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields_base64: BTreeMap<&'a str, String>,
    /// The count of each counter.
    counters: BTreeMap<&'a str, i64>,
}

/// The field that a version belongs to, if any.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FieldName {
    /// The name of the field that has this value. It is empty for the tombstone that holds the TTL of the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The name of the counter that has this count, in decimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counter: Option<String>,
}

impl FieldsJson<'_> {
    /// Returns `None` if the key has no fields.
    pub fn of(result: &ReadResult) -> Option<FieldsJson<'_>> {
        let mut json = result.has_fields().then(FieldsJson::default)?;
        for (Field { name, .. }, sibling) in result.latest_fields() {
            let bytes = sibling.value.as_bytes();
            if let Some(count) = sibling.count() {
                json.counters.insert(name, count);
            } else if let Ok(text) = str::from_utf8(bytes) {
                json.fields.insert(name, text);
            } else {
                json.fields_base64.insert(name, BASE64.encode(bytes));
            }
        }
        Some(json)
    }
}

impl FieldName {
    /// Names a field by its kind.
    pub fn of(field: Option<&Field>) -> FieldName {
        let name =
            |is_counter| field.filter(|field| field.is_counter == is_counter).map(|field| field.name.to_string());
        FieldName { field: name(false), counter: name(true) }
    }
}
