//! Builds the JSON and raw responses of the key-value API.

use std::borrow::Cow;
use std::collections::BTreeMap;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::Response;
use serde::Serialize;
use sloop_replication::causality::Context;
use sloop_wire::message;
use sloop_wire::message::{
    EditResult, QuorumReport, ReadResult, ServerError, Sibling, VersionList, WriteResult, context_revision,
};
use sloop_wire::types::{ActorId, Dot, Key, Value, WallTime};

use super::budget::{Reservation, reserved_body};
use super::conditional::{Representation, entity_tag, revision_tag};
use super::decoded::DecodedValue;
use super::encoding::{Base64, append_json, encode_json, offload_if_large};
use super::fields::{FieldName, FieldValues, FieldsJson};
use super::minimal::MinimalResponse;
use super::outline::{MIN_DEFERRED_BYTES, Outline};
use super::{CONTEXT, EXPIRES_AT, JSON, RAW, Result, context_header};
use crate::node::NodeContext;

/// Header with the number of siblings, for raw responses.
static SIBLINGS: HeaderName = HeaderName::from_static("x-sloop-siblings");

/// Header with the quorum that the request achieved.
static LEVEL: HeaderName = HeaderName::from_static("x-sloop-level");

/// Write counters by node name.
type VectorClock = BTreeMap<String, u64>;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct GetResponse<'a> {
    found: bool,
    #[serde(flatten)]
    fields: Option<FieldsJson<'a>>,
    /// When the fields and counters expire, in milliseconds since the Unix epoch. Omitted if the key has no TTL.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields_expire_at_millis: Option<u64>,
    /// The value of the sibling with the latest timestamp. Omitted if an ordinary key has only fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<Base64<'a>>,
    /// For each node, the number of its writes that the context covers.
    vector_clock: VectorClock,
    /// Causal context. A write that sends it replaces exactly these siblings.
    context: Base64<'a>,
    /// Only for a linearizable key: its revision.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// All concurrent values, including those of fields.
    siblings: Vec<SiblingJson<'a>>,
    #[serde(with = "QuorumReportJson")]
    level: QuorumReport,
    /// Names of the replicas that responded.
    answered_by: &'a [String],
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct AbsentResponse<'a> {
    found: bool,
    /// The expiry of a key whose last field has been removed, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    fields_expire_at_millis: Option<u64>,
    /// Causal context of a GET. A write that sends it replaces nothing that was written since.
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<Base64<'a>>,
    /// Only for a linearizable key: its revision, which is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Sibling", rename_all = "camelCase")]
struct SiblingJson<'a> {
    #[serde(flatten)]
    field: FieldName,
    value_base64: Base64<'a>,
    /// When the write was first sent, in milliseconds since the Unix epoch.
    lww_millis: u64,
    /// Expiry time in milliseconds since the Unix epoch, or null if the value never expires.
    expires_at_millis: Option<u64>,
    /// Unique ID of the version.
    dot: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct WriteResponse<'a> {
    ok: bool,
    /// Whether the write was a delete.
    tombstone: bool,
    /// Only for the patch of a linearizable key: the new values of the fields that it has added to.
    #[serde(flatten)]
    counts: Option<FieldValues<'a>>,
    /// When the write was first sent, in milliseconds since the Unix epoch.
    lww_millis: u64,
    /// When a put's value or a patch's key expires, in milliseconds since the Unix epoch, or null for never.
    expires_at_millis: Option<u64>,
    /// For each node, the number of its writes that the context covers.
    vector_clock: VectorClock,
    /// Causal context of the new version.
    context: Base64<'a>,
    /// Only for a linearizable key: its revision after the write, or 0 after a delete.
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    /// Unique ID of the new version, or null if another write has already replaced it.
    dot: Option<String>,
    /// The versions that this write replaced.
    superseded: Vec<String>,
    /// Whether an earlier attempt with the same operation ID had already performed the write.
    deduplicated: bool,
    /// Whether the write was sent more than once: `superseded` may be partial, the value can return as a sibling, and
    /// an add can count twice.
    incomplete: bool,
    #[serde(with = "QuorumReportJson")]
    level: QuorumReport,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct EditResponse {
    ok: bool,
    /// The counter after an add, or null for a touch.
    sum: Option<i64>,
    /// The key's revision after the edit.
    revision: u64,
    /// Expiry time in milliseconds since the Unix epoch, or null if the value never expires.
    expires_at_millis: Option<u64>,
    /// Whether an earlier attempt with the same operation ID had already applied the edit.
    deduplicated: bool,
    #[serde(with = "QuorumReportJson")]
    level: QuorumReport,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct SiblingsResponse<'a> {
    /// The key as UTF-8, with invalid bytes replaced.
    key: Cow<'a, str>,
    /// The key in base64.
    key_base64: Base64<'a>,
    siblings: Vec<StoredVersion<'a>>,
    /// Causal context of this node's replica.
    context: Base64<'a>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct StoredVersion<'a> {
    #[serde(flatten)]
    field: FieldName,
    tombstone: bool,
    lww_millis: u64,
    /// Expiry time in milliseconds since the Unix epoch, or null if the value never expires.
    expires_at_millis: Option<u64>,
    /// Whether the value has expired, so that reads no longer return it.
    expired: bool,
    /// The value, truncated to `value_bytes` if the request sets that, or null for a tombstone.
    value_base64: Option<Base64<'a>>,
    /// Size of the whole value, or null for a tombstone.
    value_bytes: Option<u64>,
    /// Only if the request sets `value_bytes`, and Redis clients see something else than the stored bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedValue>,
    vector_clock: VectorClock,
    dot: String,
    op_id: Option<Cow<'a, str>>,
}

/// The quorum and consistency that a request achieved.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(remote = "QuorumReport", rename = "QuorumReport")]
struct QuorumReportJson {
    /// Replication factor.
    n: u8,
    /// The R or W of the request.
    #[serde(rename = "quorum")]
    required: u8,
    /// Number of replicas that responded.
    replicas: u8,
    /// Number of fallback nodes that responded.
    fallbacks: u8,
    /// Number of zones in which a write is durable. It is 0 for a read.
    zones: u8,
    /// Whether the request was hedged because the first replicas were slow.
    hedged: bool,
    /// Whether a read used fewer than R replicas, or a write without a context may have left older values as siblings.
    degraded: bool,
    /// Proven upper bound on staleness in milliseconds, or null if there is none.
    #[serde(rename = "staleMs")]
    staleness_ms: Option<u32>,
    /// Whether the response lacks a write that the request's context covers.
    #[serde(rename = "unseen")]
    behind_context: bool,
    /// Whether the node is receiving more work than it can handle.
    saturated: bool,
}

/// A key that has been found, in either form of JSON.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum FoundJson<'a> {
    Full(GetResponse<'a>),
    Minimal(MinimalResponse<'a>),
}

impl FoundJson<'_> {
    /// Returns the full form if there is a [`vector_clock_for`] it.
    pub(super) fn of(result: &ReadResult, vector_clock: Option<VectorClock>) -> FoundJson<'_> {
        match vector_clock {
            Some(vector_clock) => FoundJson::Full(GetResponse::of(result, vector_clock)),
            None => FoundJson::Minimal(MinimalResponse::of(result)),
        }
    }
}

/// Returns the vector clock of a key, if its representation has one.
pub(super) fn vector_clock_for(
    node: &NodeContext,
    result: &ReadResult,
    representation: Representation,
) -> Result<Option<VectorClock>> {
    (representation == Representation::Json).then(|| vector_clock(node, &result.context)).transpose()
}

impl GetResponse<'_> {
    fn of(result: &ReadResult, vector_clock: VectorClock) -> GetResponse<'_> {
        GetResponse {
            found: true,
            fields: FieldsJson::of(result),
            fields_expire_at_millis: result.fields_expiry().map(|time| time.0),
            value_base64: latest(result).map(|sibling| Base64(sibling.value.as_bytes())),
            vector_clock,
            context: Base64(&result.context),
            revision: context_revision(&result.context),
            siblings: result.siblings.iter().map(sibling).collect(),
            level: result.quorum,
            answered_by: &result.replica_names,
        }
    }
}

impl AbsentResponse<'_> {
    fn of(result: &ReadResult) -> AbsentResponse<'_> {
        AbsentResponse {
            found: false,
            fields_expire_at_millis: result.fields_expire_at.map(|time| time.0),
            context: Some(Base64(&result.context)),
            revision: context_revision(&result.context),
        }
    }
}

/// Returns the approximate size of the response to a GET, in bytes.
pub(super) fn get_size(result: &ReadResult, representation: Representation) -> usize {
    let value = latest(result).map(|sibling| &sibling.value);
    match representation {
        Representation::Raw => value.map_or(0, Value::len),
        // A field appears twice, and JSON may escape a byte with six.
        _ if result.has_fields() => {
            result.siblings.iter().map(|sibling| sibling.bytes() * if sibling.field.is_some() { 8 } else { 3 }).sum()
        }
        // A hash also appears twice in base64.
        _ if result.hash().is_some() => 9 * value.map_or(0, Value::len),
        Representation::Json => base64_bytes(result.siblings.iter().map(|sibling| &sibling.value).chain(value)),
        Representation::Minimal => base64_bytes(result.siblings.iter().map(|sibling| &sibling.value)),
    }
}

/// Builds the JSON response to a GET, with the latest value and all siblings. That to a HEAD has no body.
pub(super) async fn get_json(
    node: &NodeContext,
    method: &Method,
    result: ReadResult,
    representation: Representation,
    permit: Option<Reservation>,
) -> Result {
    if result.siblings.is_empty() {
        return not_found(&result);
    }
    let mut bytes = get_size(&result, representation);
    let vector_clock = vector_clock_for(node, &result, representation)?;
    let context = result.context.clone();
    let quorum = result.quorum;
    let tag = entity_tag(&context, unexpired_parts(&result), representation);
    let is_head = method == Method::HEAD;
    if is_head {
        let values = result.siblings.iter().chain(latest(&result)).map(|sibling| &sibling.value);
        bytes = bytes.saturating_sub(base64_bytes(values.filter(|value| value.len() >= MIN_DEFERRED_BYTES)));
    }
    let encode = move || {
        let is_shown = |sibling: &&Sibling| representation == Representation::Json || sibling.field.is_none();
        let values = result.siblings.iter().filter(is_shown).map(|sibling| sibling.value.bytes());
        let outline = Outline::new(&FoundJson::of(&result, vector_clock), values);
        (outline.len(), if is_head { Body::empty() } else { reserved_body(outline.into_body(), permit) })
    };
    let (length, body) = offload_if_large(bytes, encode).await;
    let mut response = typed_response(body, JSON);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    insert_headers(response.headers_mut(), &context, quorum);
    response.headers_mut().extend(tag.map(|tag| (ETAG, tag)));
    Ok(response)
}

/// Appends the JSON body of the response to a GET. Appends nothing if it fails.
pub(super) fn append_get(
    out: &mut Vec<u8>,
    node: &NodeContext,
    result: &ReadResult,
    representation: Representation,
) -> Result<()> {
    if result.siblings.is_empty() {
        append_json(out, &AbsentResponse::of(result));
    } else {
        append_json(out, &FoundJson::of(result, vector_clock_for(node, result, representation)?));
    }
    Ok(())
}

/// Builds the raw response to a GET, with the latest value only.
pub(super) fn get_raw(result: &ReadResult, permit: Option<Reservation>) -> Result {
    if result.has_fields() {
        let reason = "the key has fields, which have no raw form: send Accept: application/json".to_owned();
        return Err(ServerError::WrongKeyKind { reason }.into());
    }
    let Some(Sibling { value, expires_at, .. }) = latest(result) else { return not_found(result) };
    let mut response = typed_response(reserved_body(value.bytes().clone(), permit), RAW);
    let headers = response.headers_mut();
    headers.insert(&SIBLINGS, result.siblings.len().into());
    if let Some(expires_at) = expires_at {
        headers.insert(&EXPIRES_AT, expires_at.0.into());
    }
    headers.extend(entity_tag(&result.context, result.siblings.len(), Representation::Raw).map(|tag| (ETAG, tag)));
    insert_headers(headers, &result.context, result.quorum);
    Ok(response)
}

/// Builds the response to a PUT, PATCH or DELETE. It gets an entity tag for the representation `tagged`, if any.
pub(super) fn write_response(
    node: &NodeContext,
    tombstone: bool,
    written: &WriteResult,
    tagged: Option<Representation>,
) -> Result {
    let body = WriteResponse {
        ok: true,
        tombstone,
        counts: FieldValues::of_counts(written),
        lww_millis: written.written_at.0,
        expires_at_millis: written.expires_at.map(|expires_at| expires_at.0),
        vector_clock: vector_clock(node, &written.context)?,
        context: Base64(&written.context),
        revision: context_revision(&written.context),
        dot: if written.dot == Dot::NONE { None } else { Some(written.dot.to_string()) },
        superseded: written.superseded.iter().map(ToString::to_string).collect(),
        deduplicated: written.deduplicated,
        incomplete: written.incomplete,
        level: written.quorum,
    };
    let mut response = json(&body);
    insert_headers(response.headers_mut(), &written.context, written.quorum);
    if let Some(tagged) = tagged
        && written.dot != Dot::NONE
    {
        response.headers_mut().extend(entity_tag(&written.context, 1, tagged).map(|tag| (ETAG, tag)));
    }
    Ok(response)
}

/// Builds the response to an add or a touch. A touch that finds no value gets a 404, like a GET.
pub(super) fn edit_response(edited: &EditResult, is_add: bool) -> Response {
    if !edited.applied {
        let revision = Some(edited.revision);
        return absent(&AbsentResponse { found: false, fields_expire_at_millis: None, context: None, revision });
    }
    let mut response = json(&EditResponse {
        ok: true,
        sum: is_add.then_some(edited.sum),
        revision: edited.revision,
        expires_at_millis: edited.expires_at.map(|expires_at| expires_at.0),
        deduplicated: edited.deduplicated,
        level: edited.quorum,
    });
    response.headers_mut().extend(revision_tag(edited.revision).map(|tag| (ETAG, tag)));
    response
}

/// Builds the response to a siblings request. Each value is truncated to `value_bytes`.
pub(super) async fn siblings(
    key: Key,
    versions: VersionList,
    value_bytes: Option<usize>,
    now: WallTime,
    permit: Option<Reservation>,
) -> Result {
    Ok(large_json(siblings_size(&versions), permit, move || self::encode_siblings(&key, &versions, value_bytes, now))
        .await)
}

/// Returns the approximate size of the response to a siblings request, in bytes.
pub(super) fn siblings_size(versions: &VersionList) -> usize {
    base64_bytes(versions.versions.iter().filter_map(|version| version.value.as_ref()))
}

/// Encodes the body of the response to a siblings request.
pub(super) fn encode_siblings(key: &Key, versions: &VersionList, value_bytes: Option<usize>, now: WallTime) -> Vec<u8> {
    encode_json(&SiblingsResponse {
        key: String::from_utf8_lossy(key.as_bytes()),
        key_base64: Base64(key.as_bytes()),
        siblings: versions.versions.iter().map(|version| stored_version(key, version, value_bytes, now)).collect(),
        context: Base64(&versions.context),
    })
}

/// Builds a JSON response of about `bytes` bytes, which holds `permit` until it has been sent.
pub(super) async fn large_json(
    bytes: usize,
    permit: Option<Reservation>,
    encode: impl FnOnce() -> Vec<u8> + Send + 'static,
) -> Response {
    typed_response(reserved_body(offload_if_large(bytes, encode).await, permit), JSON)
}

/// Builds a small JSON response.
pub(super) fn json(body: &impl Serialize) -> Response {
    typed_response(encode_json(body).into(), JSON)
}

pub(super) fn typed_response(body: Body, content_type: &'static str) -> Response {
    let mut response = Response::new(body);
    // Room for all headers of a GET, so that the map does not have to grow.
    response.headers_mut().reserve(12);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

fn absent(body: &AbsentResponse) -> Response {
    let mut response = json(body);
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

/// Builds the 404 response to a GET. It still has the context and the achieved quorum.
fn not_found(result: &ReadResult) -> Result {
    let mut response = absent(&AbsentResponse::of(result));
    insert_headers(response.headers_mut(), &result.context, result.quorum);
    Ok(response)
}

/// Returns a number that changes when a sibling or a part of a count expires.
fn unexpired_parts(result: &ReadResult) -> usize {
    let counts = result.siblings.iter().filter_map(Sibling::count);
    counts.fold(result.siblings.len(), |hash, count| hash.wrapping_mul(1_000_003).wrapping_add(count as usize))
}

fn insert_headers(headers: &mut HeaderMap, context: &[u8], quorum: QuorumReport) {
    if let Some(context) = context_header(context) {
        headers.insert(&CONTEXT, context);
    }
    let QuorumReport { n, required, replicas, fallbacks, hedged, degraded, staleness_ms, behind_context, .. } = quorum;
    let QuorumReport { saturated, zones, .. } = quorum;
    let staleness_ms = staleness_ms.map_or("unproven".to_owned(), |millis| millis.to_string());
    let text = format!(
        "n={n}, quorum={required}, replicas={replicas}, fallbacks={fallbacks}, hedged={hedged}, degraded={degraded}, \
         stale_ms={staleness_ms}, unseen={behind_context}, saturated={saturated}, zones={zones}"
    );
    headers.insert(&LEVEL, text.try_into().expect("numbers are visible ASCII"));
}

fn sibling(sibling: &Sibling) -> SiblingJson<'_> {
    SiblingJson {
        field: FieldName::of(sibling.field.as_ref()),
        value_base64: Base64(sibling.value.as_bytes()),
        lww_millis: sibling.written_at.0,
        expires_at_millis: sibling.expires_at.map(|expires_at| expires_at.0),
        dot: sibling.dot.to_string(),
    }
}

fn stored_version<'a>(
    key: &Key,
    version: &'a message::VersionInfo,
    value_bytes: Option<usize>,
    now: WallTime,
) -> StoredVersion<'a> {
    let prefix_len = |value: &Value| value.len().min(value_bytes.unwrap_or(usize::MAX));
    StoredVersion {
        field: FieldName::of(version.field.as_ref()),
        tombstone: version.value.is_none(),
        lww_millis: version.written_at.0,
        expires_at_millis: version.expires_at.map(|expires_at| expires_at.0),
        expired: version.expires_at.is_some_and(|expires_at| expires_at <= now),
        value_base64: version.value.as_ref().map(|value| Base64(&value.as_bytes()[..prefix_len(value)])),
        value_bytes: version.value.as_ref().map(|value| value.len() as u64),
        decoded: version.value.as_ref().and_then(|value| DecodedValue::of(key, value, value_bytes?)),
        vector_clock: VectorClock::from([(version.node.clone(), version.dot.counter)]),
        dot: version.dot.to_string(),
        op_id: version.operation.as_ref().map(|id| String::from_utf8_lossy(id.as_bytes())),
    }
}

/// Returns the most recent value of a put. The larger dot breaks ties, so that all nodes agree.
fn latest(result: &ReadResult) -> Option<&Sibling> {
    result.opaque_values().max_by_key(|sibling| (sibling.written_at, sibling.dot))
}

fn base64_bytes<'a>(values: impl Iterator<Item = &'a Value>) -> usize {
    values.map(|value| value.len().div_ceil(3) * 4).sum()
}

/// Converts a context token to a vector clock, by summing the counters of each node's actors. A linearizable key
/// has none.
fn vector_clock(node: &NodeContext, token: &[u8]) -> Result<VectorClock> {
    if context_revision(token).is_some() {
        return Ok(VectorClock::new());
    }
    let context = Context::decode_unverified(token).map_err(ServerError::from)?;
    let mut by_actor: BTreeMap<ActorId, u64> = BTreeMap::new();
    for dot in context.history().dots() {
        let counter = by_actor.entry(dot.actor).or_default();
        *counter = dot.counter.max(*counter);
    }
    let view = node.snapshot.borrow().view.clone();
    let mut clock = VectorClock::new();
    for (actor, counter) in by_actor {
        let name = view.as_ref().map_or_else(|| actor.to_string(), |view| view.actor_name(actor));
        *clock.entry(name).or_default() += counter;
    }
    Ok(clock)
}
