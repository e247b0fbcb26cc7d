//! The fields of a key in JSON, as the HTTP API and the command line show them.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use serde::{Deserialize, Serialize};
use sloop_wire::message::{Field, FoundFields, ReadResult, WriteResult};

use super::BASE64;

/// The fields of a key that has any.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub struct FieldsJson<'a> {
    #[serde(flatten)]
    values: FieldValues<'a>,
    /// The count of each counter. A linearizable key has its numbers among its fields.
    counters: BTreeMap<&'a str, i64>,
}

/// The values of some fields.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(description = ""))]
#[serde(rename_all = "camelCase")]
pub struct FieldValues<'a> {
    /// The latest value of each field, if it is UTF-8.
    fields: BTreeMap<&'a str, Cow<'a, str>>,
    /// The latest value of each other field, in base64.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    fields_base64: BTreeMap<&'a str, String>,
    /// The fields of a linearizable key whose names are not UTF-8. Both names and values are in base64.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    binary_fields: BTreeMap<String, String>,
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

impl<'a> FieldsJson<'a> {
    /// Returns `None` if the key has no fields.
    pub fn of(result: &'a ReadResult) -> Option<FieldsJson<'a>> {
        if let Some(hash) = result.hash() {
            let mut json = FieldsJson::default();
            // The first field with a name counts.
            for (name, value) in BTreeMap::from_iter(hash.into_iter().rev().map(<(_, _)>::from)) {
                json.values.insert(name, value);
            }
            return Some(json);
        }
        let mut json = result.has_fields().then(FieldsJson::default)?;
        for (Field { name, .. }, sibling) in result.latest_fields() {
            match sibling.count() {
                Some(count) => _ = json.counters.insert(name, count),
                None => json.values.insert(name.as_bytes(), sibling.value.as_bytes()),
            }
        }
        Some(json)
    }
}

impl<'a> FieldValues<'a> {
    /// Returns the counts of a patch, or `None` if it has none.
    pub fn of_counts(written: &'a WriteResult) -> Option<FieldValues<'a>> {
        let mut json = (!written.counts.is_empty()).then(FieldValues::default)?;
        for (name, count) in &written.counts {
            match str::from_utf8(name) {
                Ok(name) => _ = json.fields.insert(name, count.to_string().into()),
                Err(_) => _ = json.binary_fields.insert(BASE64.encode(name), BASE64.encode(count.to_string())),
            }
        }
        Some(json)
    }

    /// Returns the fields for which a condition does not hold.
    pub fn of_found(found: &'a FoundFields) -> FieldValues<'a> {
        let mut json = FieldValues::default();
        for (name, value) in found {
            json.insert(name, value);
        }
        json
    }

    fn insert(&mut self, name: &'a [u8], value: &'a [u8]) {
        match (str::from_utf8(name), str::from_utf8(value)) {
            (Ok(name), Ok(text)) => _ = self.fields.insert(name, text.into()),
            (Ok(name), Err(_)) => _ = self.fields_base64.insert(name, BASE64.encode(value)),
            (Err(_), _) => _ = self.binary_fields.insert(BASE64.encode(name), BASE64.encode(value)),
        }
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
