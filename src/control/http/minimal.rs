//! The minimal JSON of a key, for clients that ask for it. The full JSON has most values twice, and much that few
//! programs read, which makes it several times as expensive to produce and to parse.

use serde::Serialize;
use sloop_wire::message::{ReadResult, context_revision};

use super::encoding::Base64;
use super::fields::FieldsJson;

/// The members mean the same as in the full JSON.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MinimalResponse<'a> {
    found: bool,
    #[serde(flatten)]
    fields: Option<FieldsJson<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fields_expire_at_millis: Option<u64>,
    context: Base64<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// Only the values of puts, ordered so that the later one wins among equal timestamps.
    siblings: Vec<MinimalSibling<'a>>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct MinimalSibling<'a> {
    value_base64: Base64<'a>,
    lww_millis: u64,
    expires_at_millis: Option<u64>,
}

impl MinimalResponse<'_> {
    /// Describes a key that has been found.
    pub(super) fn of(result: &ReadResult) -> MinimalResponse<'_> {
        let (fields, revision) = (FieldsJson::of(result), context_revision(&result.context));
        // The value of a linearizable key with fields is only their encoding.
        let is_encoding = fields.is_some() && revision.is_some();
        let siblings = result.opaque_values().filter(|_| !is_encoding).map(|sibling| MinimalSibling {
            value_base64: Base64(sibling.value.as_bytes()),
            lww_millis: sibling.written_at.0,
            expires_at_millis: sibling.expires_at.map(|time| time.0),
        });
        MinimalResponse {
            found: true,
            fields,
            fields_expire_at_millis: result.fields_expiry().map(|time| time.0),
            context: Base64(&result.context),
            revision,
            siblings: siblings.collect(),
        }
    }
}
