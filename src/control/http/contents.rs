//! `/admin/contents`: what a key holds, as the dashboard shows it, and the writes that the dashboard offers.
//!
//! The key is in the query, because browsers and proxies normalize paths.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::Uri;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sloop_resp::Contents;
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::{
    Expiry, Field, Get, Put, ReadResult, Request, RequestOptions, Sibling, WriteMode, context_revision,
};
use sloop_wire::types::{Key, WallTime};

use super::access::AuthorizedRequest;
use super::conditional::Representation;
use super::encoding::Base64;
use super::{ApiError, Result, encoding, kv, patch, request, response};

const PATH: &str = "/admin/contents";
const FORM: &str = r#"{"context": "..", "from": ["DOT"], "valueBase64": ".."}"#;

/// Maximum number of entries of a collection that the dashboard gets. A value can have millions.
pub(super) const MAX_SHOWN_ENTRIES: usize = 1_024;

/// The result of a read with the default quorum.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyContents<'a> {
    /// The cluster time of the read, in milliseconds since the Unix epoch.
    at: u64,
    /// Names of the replicas that responded.
    answered_by: &'a [String],
    context: Base64<'a>,
    /// The revision of a linearizable key in decimal, or null for an ordinary key.
    revision: Option<String>,
    /// The values of puts, latest first. Several are siblings.
    values: Vec<ShownValue<'a>>,
    /// The fields and counters, or the first 1,024 entries of a Redis collection. An element of a list has an empty
    /// name, and a member of a set has an empty value.
    fields: Vec<ShownField<'a>>,
    /// `hash`, `sorted set`, `list` or `set` if `fields` has the entries of one, and otherwise null.
    redis_type: Option<&'static str>,
    /// The number of all entries of that collection, or null.
    length: Option<usize>,
    /// Why a PUT is not possible, or null if it is.
    read_only: Option<&'static str>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ShownField<'a> {
    name_base64: Base64<'a>,
    is_counter: bool,
    /// The concurrent values, latest first. A count or a score is one value, in decimal.
    values: Vec<ShownValue<'a>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ShownValue<'a> {
    /// Unique ID of the version.
    dot: String,
    #[serde(serialize_with = "serialize_base64")]
    #[cfg_attr(test, schemars(with = "Base64<'static>"))]
    value_base64: Cow<'a, [u8]>,
    /// When the write was first sent, in milliseconds since the Unix epoch. The entries of a Redis collection
    /// all have the last write of their key.
    lww_millis: u64,
    /// Expiry time in milliseconds since the Unix epoch, or null if the value never expires.
    expires_at_millis: Option<u64>,
}

fn serialize_base64<S: serde::Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    Base64(bytes).serialize(serializer)
}

/// Replaces the values that a GET has shown with one value.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct ReplaceValuesRequest {
    /// The context of the GET.
    context: String,
    /// The dots of the values that the new one is based on. They must still exist, and it expires with the last one.
    #[cfg_attr(test, schemars(length(min = 1, max = sloop_wire::limits::MAX_SIBLINGS)))]
    from: Vec<String>,
    /// The new value. If absent, it is the first value in `from`.
    value_base64: Option<String>,
}

pub(super) async fn get(AuthorizedRequest { state, requester, uri, .. }: AuthorizedRequest) -> Result {
    let key = request::key_or_hex(&uri, PATH)?;
    let options = RequestOptions { replica_names: true, ..RequestOptions::default() };
    let get = Get { key: key.clone(), options, after: None };
    let size = |result: &ReadResult| response::get_size(result, Representation::Json);
    let budget = requester.budget(&state.response_memory);
    let (result, permit) = budget.read(|| kv::read(&state, &requester, get.clone()), size).await?;
    let bytes = size(&result);
    let now = state.cluster_time();
    Ok(response::large_json(bytes, permit, move || encoding::encode_json(&KeyContents::of(&key, &result, now))).await)
}

pub(super) async fn put(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest, body: Body) -> Result {
    let key = request::key_or_hex(&uri, PATH)?;
    requester.access.check_write(&key)?;
    let (body, _permit) = request::body(&headers, body, &requester.budget(&state.request_memory)).await?;
    let bytes = body.len();
    let replace: ReplaceValuesRequest =
        encoding::offload_if_large(bytes, move || request::parse_json_object(&body, FORM)).await?;
    let context = Bytes::from(request::decode_base64("context", &replace.context)?);

    // The read must include all that was shown, which that of a linearizable key always does.
    let get = Get { after: (!key.is_linearizable()).then(|| context.clone()), ..Get::new(key.clone()) };
    let budget = requester.budget(&state.response_memory);
    let size = |result: &ReadResult| result.siblings.iter().map(Sibling::bytes).sum();
    let (current, _reservation) = budget.read(|| kv::read(&state, &requester, get.clone()), size).await?;
    let put = encoding::offload_if_large(bytes, move || replace.into_put(key, context, &current)).await?;
    kv::write(&state, &requester, &headers, Request::Put(put)).await
}

pub(super) async fn patch(request: AuthorizedRequest, body: Body) -> Result {
    let key = request::key_or_hex(&request.uri, PATH)?;
    patch::apply(request, key, &Uri::from_static(PATH), body).await
}

impl ReplaceValuesRequest {
    fn into_put(self, key: Key, context: Bytes, current: &ReadResult) -> Result<Put> {
        if let Some(reason) = read_only(&key, current) {
            return Err(ApiError::ReadOnlyKey { reason });
        }
        let by_dot: BTreeMap<String, &Sibling> =
            current.opaque_values().map(|sibling| (sibling.dot.to_string(), sibling)).collect();
        let sources: Option<Vec<&Sibling>> = self.from.iter().map(|dot| by_dot.get(dot).copied()).collect();
        let sources = sources.ok_or(ApiError::KeyChanged)?;
        let first = sources.first().ok_or_else(|| ApiError::malformed("from is empty: name at least one value"))?;
        let value = match self.value_base64 {
            None => first.value.clone(),
            Some(text) => Contents::encode_string(&key, request::decode_base64("valueBase64", &text)?)
                .ok_or(ApiError::TooLarge { max: MAX_VALUE_BYTES })?,
        };
        let expiries: Option<Vec<WallTime>> = sources.iter().map(|source| source.expires_at).collect();
        let expiry = expiries.into_iter().flatten().max().map(Expiry::At);
        let options = RequestOptions { expiry, ..RequestOptions::default() };
        Ok(Put { key, value, mode: WriteMode::Context(context), operation: None, options })
    }
}

/// Returns what a put would destroy besides the values that it is meant to replace.
fn read_only(key: &Key, result: &ReadResult) -> Option<&'static str> {
    if result.has_fields() {
        return Some("the key has fields, which a put would delete: change them with `sloop patch`");
    }
    let is_string = |sibling: &Sibling| matches!(Contents::decode_start(key, &sibling.value, 0).0, Contents::String(_));
    (!result.siblings.iter().all(is_string)).then_some("the value is not a Redis string: change it with a Redis client")
}

impl<'a> KeyContents<'a> {
    fn of(key: &Key, result: &'a ReadResult, now: WallTime) -> KeyContents<'a> {
        let mut contents = KeyContents {
            at: now.0,
            answered_by: &result.replica_names,
            context: Base64(&result.context),
            revision: context_revision(&result.context).map(|revision| revision.to_string()),
            values: Vec::new(),
            fields: Vec::new(),
            redis_type: None,
            length: None,
            read_only: read_only(key, result),
        };
        let mut siblings: Vec<&Sibling> = result.siblings.iter().collect();
        siblings.sort_by_key(|sibling| Reverse((sibling.written_at, sibling.dot)));
        let mut fields: BTreeMap<&Field, Vec<ShownValue>> = BTreeMap::new();
        for sibling in siblings {
            match &sibling.field {
                Some(field) => fields.entry(field).or_default().push(ShownValue::of(sibling, sibling.value.as_bytes())),
                None => contents.add_value(key, sibling),
            }
        }
        for (Field { name, is_counter }, values) in fields {
            contents.fields.push(ShownField { name_base64: Base64(name.as_bytes()), is_counter: *is_counter, values });
        }
        contents
    }

    fn add_value(&mut self, key: &Key, sibling: &'a Sibling) {
        let (contents, length) = Contents::decode_start(key, &sibling.value, MAX_SHOWN_ENTRIES);
        let text = if let Contents::String(text) = contents { text } else { sibling.value.as_bytes() };
        let Some((redis_type, rows)) = contents.into_rows() else {
            return self.values.push(ShownValue::of(sibling, text));
        };
        self.redis_type = Some(redis_type);
        self.length = Some(length);
        for (name, value) in rows {
            let values = vec![ShownValue::of(sibling, value)];
            self.fields.push(ShownField { name_base64: Base64(name), is_counter: false, values });
        }
    }
}

impl<'a> ShownValue<'a> {
    fn of(sibling: &Sibling, value: impl Into<Cow<'a, [u8]>>) -> ShownValue<'a> {
        ShownValue {
            dot: sibling.dot.to_string(),
            value_base64: value.into(),
            lww_millis: sibling.written_at.0,
            expires_at_millis: sibling.expires_at.map(|time| time.0),
        }
    }
}
