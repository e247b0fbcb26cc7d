//! Patches of the fields of a key: `PATCH /kv/{key}`.

use std::fmt;
use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, Uri};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use sloop_wire::limits::{MAX_FIELDS, MAX_HASH_FIELDS, MAX_VALUE_BYTES};
use sloop_wire::message::{Change, Edit, FieldChange, Patch, PatchTtl, Request, ServerError, VersionLimit};
use sloop_wire::types::{Key, Value};

use super::access::AuthorizedRequest;
use super::condition::ConditionJson;
use super::request::{self, WriteOptions};
use super::{ApiError, Result, encoding, kv};

const FORM: &str = concat!(
    r#"{"set": {"NAME": "TEXT"}, "setBase64": {..}, "remove": ["NAME"], "add": {"NAME": 1}, "#,
    r#""if": {"NAME": {">=": 1}}, "replace": true}"#
);

/// Changes to fields, which a patch with a TTL can omit. Each name may occur only once.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct PatchRequest {
    /// The fields to set, with their values as text.
    #[cfg_attr(test, schemars(with = "Option<std::collections::BTreeMap<String, String>>"))]
    set: Option<Members<String>>,
    /// The fields to set, with their values in base64.
    #[cfg_attr(test, schemars(with = "Option<std::collections::BTreeMap<String, encoding::Base64<'static>>>"))]
    set_base64: Option<Members<String>>,
    /// The fields and counters to remove.
    #[cfg_attr(test, schemars(with = "Option<Vec<String>>"))]
    remove: Option<Names>,
    /// The counters to add to, with the amounts.
    #[cfg_attr(test, schemars(with = "Option<std::collections::BTreeMap<String, i64>>"))]
    add: Option<Members<i64>>,
    /// Only for a linearizable key: tests of its fields, such as {"left": {">=": 1}}. All tests of an object must hold,
    /// and any object of an array. The operators are =, !=, <, <=, > and >= with an integer or a string, and exists.
    #[serde(rename = "if")]
    condition: Option<ConditionJson>,
    /// Only for a linearizable key: whether to remove all fields that the patch does not set or add to.
    replace: Option<bool>,
    /// Only for a linearizable key: whether all names are in base64, so that they can be any bytes.
    names_in_base64: Option<bool>,
    /// Only for a linearizable key: the context of a read, since which the key must not have changed.
    context: Option<String>,
    /// Idempotency key: a repeat with the same ID and key is deduplicated, so that an add counts at most once.
    #[cfg_attr(test, schemars(length(min = 1, max = 255)))]
    op_id: Option<String>,
}

pub(super) async fn patch(request: AuthorizedRequest, body: Body) -> Result {
    let key = request::key(&request.uri, "/kv/")?;
    let uri = request.uri.clone();
    apply(request, key, &uri, body).await
}

/// Patches `key` with the options in the query of `uri`.
pub(super) async fn apply(
    AuthorizedRequest { state, requester, mut headers, .. }: AuthorizedRequest,
    key: Key,
    uri: &Uri,
    body: Body,
) -> Result {
    requester.access.check_write(&key)?;
    let ttl = if request::take_ttl_never(&mut headers)? { PatchTtl::Clear } else { PatchTtl::Key };
    let patch = Patch { ttl, options: request::options(uri, &headers, "w")?, ..Patch::new(key, Vec::new()) };
    let (body, _permit) = request::body(&headers, body, &requester.budget(&state.request_memory)).await?;
    let (request, headers) =
        encoding::offload_if_large(body.len(), move || (parse(patch, &headers, &body), headers)).await;
    kv::write(&state, &requester, &headers, request?).await
}

/// Completes `patch` with the changes, the condition and the operation ID.
fn parse(patch: Patch, headers: &HeaderMap, body: &[u8]) -> Result<Request> {
    let json: PatchRequest = request::parse_json_object(request::or_empty_object(body), FORM)?;
    let WriteOptions { mode, operation } =
        request::write_options(&patch.key, headers, json.context.as_deref(), json.op_id.as_deref())?;
    let set = |bytes: Vec<u8>| Value::new(bytes).map(FieldChange::Set).map_err(ServerError::from);
    let mut changes = Vec::new();
    for (name, text) in json.set.unwrap_or_default().0 {
        changes.push((name, set(text.into_bytes())?));
    }
    for (name, base64) in json.set_base64.unwrap_or_default().0 {
        changes.push((name, set(request::decode_base64("a value in setBase64", &base64)?)?));
    }
    changes.extend(json.remove.unwrap_or_default().0.into_iter().map(|name| (name, FieldChange::Remove)));
    changes.extend(json.add.unwrap_or_default().0.into_iter().map(|(name, amount)| (name, FieldChange::Add(amount))));
    let request = Patch { changes, operation, ..patch }.into_request(mode)?;
    let mut request = request.with_condition(json.condition.map(|json| json.0), json.replace == Some(true))?;
    if json.names_in_base64 == Some(true) {
        let Request::Edit(Edit { change: Change::Patch(patch), .. }) = &mut request else {
            return Err(ApiError::malformed("the field names of an ordinary key are text: omit namesInBase64"));
        };
        // Each test of a field gets a copy of its name, so the size is checked before that.
        if patch.bytes() > 2 * MAX_VALUE_BYTES {
            return Err(
                ServerError::from(VersionLimit::FieldBytes { bytes: patch.bytes(), max: MAX_VALUE_BYTES }).into()
            );
        }
        let tests = patch.condition.iter_mut().flat_map(|condition| condition.alternatives.iter_mut().flatten());
        for name in patch.changes.iter_mut().map(|(name, _)| name).chain(tests.map(|test| &mut test.name)) {
            *name = request::decode_base64("a field name", &String::from_utf8_lossy(name))?.into();
        }
    }
    Ok(request)
}

/// The members of a JSON object. A map would hide a name that occurs twice.
#[derive(Default)]
struct Members<T>(Vec<(Arc<str>, T)>);

#[derive(Default)]
struct Names(Vec<Arc<str>>);

/// Stops early, because a large body of short names would take many times its size in memory.
fn collect_fields<T, E: Error>(mut next: impl FnMut() -> Result<Option<T>, E>) -> Result<Vec<T>, E> {
    let fields: Vec<T> =
        std::iter::from_fn(|| next().transpose()).take(MAX_HASH_FIELDS + 1).collect::<Result<_, E>>()?;
    if fields.len() > MAX_HASH_FIELDS {
        return Err(E::custom(format!(
            "a patch can change at most {MAX_FIELDS} fields, or {MAX_HASH_FIELDS} of a = key"
        )));
    }
    Ok(fields)
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Members<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members(Vec::new()))
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for Members<T> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self, A::Error> {
        collect_fields(|| Ok(members.next_entry::<String, T>()?.map(|(name, value)| (name.into(), value)))).map(Members)
    }
}

impl<'de> Deserialize<'de> for Names {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Names::default())
    }
}

impl<'de> Visitor<'de> for Names {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an array of names")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut names: A) -> Result<Self, A::Error> {
        collect_fields(|| Ok(names.next_element::<String>()?.map(Arc::from))).map(Names)
    }
}
