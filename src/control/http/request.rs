//! Parses the key, options, context and body of a request. Each is checked against its limit before it is buffered.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, TRANSFER_ENCODING};
use axum::http::{HeaderMap, HeaderName, Uri};
use base64::Engine as _;
use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use percent_encoding::percent_decode_str;
use serde::de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use sloop_replication::codec::auth::sha256;
use sloop_replication::merkle::TokenRange;
use sloop_runtime::fair::Permit;
use sloop_wire::duration::parse_duration;
use sloop_wire::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use sloop_wire::message::{Expiry, OperationNumber, RequestOptions, ServerError, WriteMode};
use sloop_wire::quorum;
use sloop_wire::types::{Key, OperationId, Value, WallTime};
use tokio::time::timeout;

use super::budget::{Budget, Progress};
use super::{ApiError, BASE64, CONTEXT, EXPIRES_AT, JSON, Result, conditional};

/// The content type that curl and Python's urllib send by default.
const FORM: &str = "application/x-www-form-urlencoded";

/// The expected JSON bodies, for error messages.
const PUT_FORM: &str = "{\"valueBase64\": \"..\", \"nodeId\": .., \"opId\": .., \"context\": ..} (to store the body \
    itself, send Content-Type: application/octet-stream)";
const DELETE_FORM: &str = r#"{"nodeId": .., "opId": .., "context": ..}"#;

/// The default number of leaves of a Merkle tree.
const DEFAULT_LEAF_COUNT: usize = 1_024;

/// Header with the operation ID (idempotency key) of a write.
static OPERATION: HeaderName = HeaderName::from_static("x-sloop-op-id");

/// The same header under its standard name (draft-ietf-httpapi-idempotency-key-header).
static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Maximum length of an operation ID over HTTP, in bytes.
const MAX_ID_BYTES: usize = 255;

/// Header with the time to live of a value.
static TTL: HeaderName = HeaderName::from_static("x-sloop-ttl");

/// Header with the request timeout, in milliseconds.
static DEADLINE: HeaderName = HeaderName::from_static("x-deadline-ms");

/// Parameter that limits how many bytes of each value are returned.
pub(super) const VALUE_BYTES: &str = "value_bytes";

/// Another name for the parameter `r`, for generated clients: in Go, `r` clashes with the name of a receiver.
pub(super) const READ_QUORUM: &str = "quorum";

/// Value of the context header that makes a write replace nothing.
const NO_CONTEXT: &str = "none";

/// Maximum body size: the largest value in base64, plus room for the largest context.
const MAX_BODY_BYTES: usize = MAX_VALUE_BYTES.div_ceil(3) * 4 + 256 * 1_024;

/// Timeout for reading a body. It allows for 10 MiB at 3 Mbit/s.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Bodies up to this size reserve no memory, because the connection limit already bounds their total.
const MAX_UNRESERVED_BODY_BYTES: usize = 16 * 1_024;

/// The write mode (what the write replaces) and the operation ID of a write.
#[derive(Debug)]
pub(super) struct WriteOptions {
    pub(super) mode: WriteMode,
    pub(super) operation: Option<OperationId>,
}

/// The JSON body of a write.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct WriteRequest<'a> {
    /// The value in base64. Required for a PUT, and not allowed for a DELETE.
    #[serde(borrow)]
    value_base64: Option<Cow<'a, str>>,
    /// Has no effect.
    #[serde(borrow, rename = "nodeId")]
    _node_id: Option<Cow<'a, str>>,
    /// Idempotency key: a repeat with the same ID and key is deduplicated.
    #[serde(borrow)]
    #[cfg_attr(test, schemars(length(min = 1, max = 255)))]
    op_id: Option<Cow<'a, str>>,
    /// Causal context from the last read. The write replaces exactly the versions that it covers; "none" replaces
    /// nothing.
    #[serde(borrow)]
    context: Option<Cow<'a, str>>,
}

/// Parses the key: the percent-decoded path after `prefix`. It may contain slashes and arbitrary bytes.
pub(super) fn key(uri: &Uri, prefix: &str) -> Result<Key> {
    let rest = uri.path().strip_prefix(prefix).unwrap_or("");
    Ok(Key::new(Cow::from(percent_decode_str(rest))).map_err(ServerError::from)?)
}

/// Parses the key from the path after `prefix`, or from the `hex` parameter.
pub(super) fn key_or_hex(uri: &Uri, prefix: &str) -> Result<Key> {
    match parse_only_parameter(uri, "hex", Ok)? {
        None => key(uri, prefix),
        Some(_) if uri.path() != prefix => {
            Err(ApiError::malformed("the key is given both in the path and in hex: use only one"))
        }
        Some(digits) => {
            let bytes = hex::decode(digits)
                .map_err(|error| ApiError::malformed(format!("hex: \"{digits}\" is not hexadecimal: {error}")))?;
            Ok(Key::new(bytes).map_err(ServerError::from)?)
        }
    }
}

/// Decodes a parameter that is a prefix or a bound of keys.
/// HTTP libraries encode a space in a query as a plus.
pub(super) fn key_part(name: &str, value: &str) -> Result<Bytes> {
    let bytes: Vec<u8> = percent_decode_str(&value.replace('+', " ")).collect();
    let length = bytes.len();
    if length > MAX_KEY_BYTES {
        return Err(ApiError::malformed(format!("the {name} has {length} bytes, but a key at most {MAX_KEY_BYTES}")));
    }
    Ok(bytes.into())
}

/// Parses the request options from the query and the headers. `quorum` names the quorum parameter: `r` or `w`.
pub(super) fn options(uri: &Uri, headers: &HeaderMap, quorum: &str) -> Result<RequestOptions> {
    options_among(parameters(uri), headers, quorum, "")
}

/// Parses the options of a PUT, and whether it waits for its key to become absent.
pub(super) fn put_options(uri: &Uri, headers: &HeaderMap) -> Result<(RequestOptions, bool)> {
    let mut waits = false;
    for (name, value) in parameters(uri).filter(|(name, _)| *name == "wait") {
        waits = either_of(name, value, ["false", "true"])?;
    }
    let others = parameters(uri).filter(|(name, _)| *name != "wait");
    Ok((options_among(others, headers, "w", "wait, ")?, waits))
}

/// Like [`options`], for the parameters that the caller has not parsed itself. `parsed` names those for error messages.
pub(super) fn options_among<'a>(
    parameters: impl IntoIterator<Item = (&'a str, &'a str)>,
    headers: &HeaderMap,
    quorum: &str,
    parsed: &str,
) -> Result<RequestOptions> {
    let mut options =
        RequestOptions { timeout_ms: deadline(headers)?, expiry: expiry(headers)?, ..RequestOptions::default() };
    let is_write = quorum == "w";
    for (name, value) in parameters {
        match name {
            "deadline_ms" => options.timeout_ms = number(name, value, u32::MAX)?,
            "consistency" => options.strict = either_of(name, value, ["sloppy", "strict"])?,
            "retry" => options.retry = either_of(name, value, ["false", "true"])?,
            "age_ms" if is_write && value == "0" => options.age_ms = 0,
            "age_ms" if is_write => options.age_ms = number(name, value, u32::MAX)?,
            "stale_ms" if value == "any" => options.max_staleness_ms = Some(RequestOptions::ANY_STALENESS),
            "stale_ms" => options.max_staleness_ms = Some(number(name, value, u32::MAX - 1)?),
            READ_QUORUM if !is_write => options.quorum = parse_quorum(name, value)?,
            _ if name == quorum => options.quorum = parse_quorum(name, value)?,
            _ => {
                let age = if is_write { "age_ms, " } else { "" };
                let others = "deadline_ms, stale_ms, consistency and retry";
                return Err(unknown_parameter(name, &format!("{parsed}{quorum}, {age}{others}")));
            }
        }
    }
    Ok(options)
}

/// Parses the timeout header, in milliseconds. Returns 0, which selects the default, if it is absent.
pub(super) fn deadline(headers: &HeaderMap) -> Result<u32> {
    header(headers, &DEADLINE)?.map_or(Ok(0), |text| number(DEADLINE.as_str(), text, u32::MAX))
}

/// Returns the value of a header that must not occur more than once.
fn header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a str>> {
    let mut values = headers.get_all(name).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => {
            value.to_str().map(Some).map_err(|_| ApiError::malformed(format!("{name} is not printable ASCII")))
        }
        (Some(_), Some(_)) => Err(ApiError::malformed(format!("the request has several {name} headers: send one"))),
    }
}

pub(super) fn parse_quorum(name: &str, value: &str) -> Result<u8> {
    quorum::parse_quorum(value).map_err(|reason| ApiError::malformed(format!("{name}: \"{value}\": {reason}")))
}

/// Parses the expiry of a PUT, if it has one.
fn expiry(headers: &HeaderMap) -> Result<Option<Expiry>> {
    match (header(headers, &TTL)?, header(headers, &EXPIRES_AT)?) {
        (None, None) => Ok(None),
        (Some(text), None) => ttl(TTL.as_str(), text).map(Some),
        (None, Some(text)) => Ok(Some(Expiry::At(WallTime(timestamp(EXPIRES_AT.as_str(), text)?)))),
        (Some(_), Some(_)) => Err(ApiError::malformed(format!("send either {TTL} or {EXPIRES_AT}, not both"))),
    }
}

/// Removes the header `X-Sloop-Ttl: never`, and returns whether the request had it.
pub(super) fn take_ttl_never(headers: &mut HeaderMap) -> Result<bool> {
    Ok(header(headers, &TTL)? == Some("never") && headers.remove(&TTL).is_some())
}

pub(super) fn ttl(name: &str, text: &str) -> Result<Expiry> {
    let ttl = parse_duration(text).map_err(|error| {
        ApiError::malformed(format!("{name}: \"{text}\" is not a duration such as 30s or 12h: {error}"))
    })?;
    Ok(Expiry::After(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)))
}

fn timestamp(name: &str, text: &str) -> Result<u64> {
    text.parse()
        .map_err(|_| ApiError::malformed(format!("{name}: \"{text}\" is not a time in milliseconds since 1970")))
}

/// Parses the ring token range of a Merkle snapshot from the query. The default is the whole ring in 1,024 leaves.
pub(super) fn token_range(uri: &Uri) -> Result<TokenRange> {
    let mut start = i64::MIN;
    let mut end = i64::MAX;
    let mut leaves = DEFAULT_LEAF_COUNT;
    for (name, value) in parameters(uri) {
        match name {
            "startToken" => start = integer(name, value)?,
            "endToken" => end = integer(name, value)?,
            "leafCount" => leaves = number(name, value, u32::MAX)? as usize,
            _ => return Err(unknown_parameter(name, "startToken, endToken and leafCount")),
        }
    }
    TokenRange::new(start, end, leaves).map_err(|error| ApiError::malformed(error.to_string()))
}

pub(super) fn integer(name: &str, text: &str) -> Result<i64> {
    let invalid = |_| ApiError::malformed(format!("{name}: \"{text}\" is not a signed 64-bit integer"));
    text.parse().map_err(invalid)
}

pub(super) fn parameters(uri: &Uri) -> impl Iterator<Item = (&str, &str)> {
    let parameters = uri.query().unwrap_or("").split('&').filter(|parameter| !parameter.is_empty());
    parameters.map(|parameter| parameter.split_once('=').unwrap_or((parameter, "")))
}

/// Returns the error for an unknown parameter. `known` lists the valid ones.
pub(super) fn unknown_parameter(name: &str, known: &str) -> ApiError {
    ApiError::malformed(format!("unknown parameter \"{name}\": this path accepts {known}"))
}

/// Parses the optional limit on the bytes returned per value.
pub(super) fn value_bytes(uri: &Uri) -> Result<Option<usize>> {
    parse_only_parameter(uri, VALUE_BYTES, |value| Ok(number(VALUE_BYTES, value, u32::MAX)? as usize))
}

/// Parses the optional `since` parameter, in milliseconds since the Unix epoch.
pub(super) fn since(uri: &Uri) -> Result<Option<u64>> {
    parse_only_parameter(uri, "since", |value| timestamp("since", value))
}

/// Parses the only parameter that a path accepts, and rejects all others.
fn parse_only_parameter<'a, T>(uri: &'a Uri, known: &str, parse: impl Fn(&'a str) -> Result<T>) -> Result<Option<T>> {
    let mut parsed = None;
    for (name, value) in parameters(uri) {
        if name != known {
            return Err(unknown_parameter(name, known));
        }
        parsed = Some(parse(value)?);
    }
    Ok(parsed)
}

/// Checks that the query is empty, for paths without parameters.
pub(super) fn require_empty_query(uri: &Uri) -> Result<()> {
    match uri.query() {
        None | Some("") => Ok(()),
        Some(query) => Err(ApiError::malformed(format!("\"{query}\": this path has no parameters"))),
    }
}

pub(super) fn number(name: &str, text: &str, max: u32) -> Result<u32> {
    match text.parse() {
        Ok(number) if (1..=max).contains(&number) => Ok(number),
        _ => Err(ApiError::malformed(format!("{name}: \"{text}\" is not an integer from 1 to {max}"))),
    }
}

/// Parses a parameter that must be either `first` or `second`. Returns true for `second`.
pub(super) fn either_of(name: &str, text: &str, [first, second]: [&str; 2]) -> Result<bool> {
    match text {
        _ if text == first => Ok(false),
        _ if text == second => Ok(true),
        _ => Err(ApiError::malformed(format!("{name}: \"{text}\" is neither {first} nor {second}"))),
    }
}

/// Reads a complete body. Once it exceeds `MAX_UNRESERVED_BODY_BYTES`, memory for its maximum size is reserved all at
/// once. Reserving incrementally could deadlock, with two bodies each holding half of the budget.
pub(super) async fn body(headers: &HeaderMap, body: Body, budget: &Budget<'_>) -> Result<(Bytes, Option<Permit>)> {
    check_encoding(headers)?;
    let content_length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<usize>().ok());
    let max_bytes = content_length.unwrap_or(MAX_BODY_BYTES);
    if max_bytes > MAX_BODY_BYTES {
        return Err(ApiError::TooLarge { max: MAX_BODY_BYTES });
    }
    let timed_out = ApiError::BodyTimeout { seconds: BODY_TIMEOUT.as_secs() };
    timeout(BODY_TIMEOUT, collect(body, max_bytes, budget)).await.unwrap_or(Err(timed_out))
}

async fn collect(mut body: Body, max_bytes: usize, budget: &Budget<'_>) -> Result<(Bytes, Option<Permit>)> {
    let mut buffer = BytesMut::new();
    let mut permit = None;
    let progress = Arc::new(Progress::default());
    let mut _evictable = None;
    loop {
        let frame = tokio::select! {
            biased;
            () = progress.evicted(), if permit.is_some() => return Err(ApiError::BodyTooSlow),
            frame = body.frame() => frame,
        };
        let Some(frame) = frame else { return Ok((buffer.freeze(), permit)) };
        let frame = frame.map_err(|error| ApiError::malformed(format!("the body is incomplete: {error}")))?;
        // Ignore trailers.
        let Ok(chunk) = frame.into_data() else { continue };
        if buffer.len() + chunk.len() > MAX_BODY_BYTES {
            return Err(ApiError::TooLarge { max: MAX_BODY_BYTES });
        }
        if permit.is_none() && buffer.len() + chunk.len() > MAX_UNRESERVED_BODY_BYTES {
            permit = Some(budget.acquire(max_bytes).await?);
            _evictable = Some(budget.start_transfer(max_bytes, &progress));
            if max_bytes < MAX_BODY_BYTES {
                // Growing by doubling would take more than was reserved.
                buffer.reserve(max_bytes.saturating_sub(buffer.len()));
            }
        }
        buffer.extend_from_slice(&chunk);
        progress.add(chunk.len());
    }
}

/// Rejects a compressed or partial body, which would otherwise be stored as if it were the whole value.
fn check_encoding(headers: &HeaderMap) -> Result<()> {
    if headers.contains_key(CONTENT_RANGE) {
        return Err(ApiError::malformed("Content-Range is not supported: send the whole body"));
    }
    for (name, supported) in [(CONTENT_ENCODING, "identity"), (TRANSFER_ENCODING, "chunked")] {
        let mut encodings = headers.get_all(name).iter().map(|header| String::from_utf8_lossy(header.as_bytes()));
        if let Some(encoding) = encodings.find(|encoding| !encoding.eq_ignore_ascii_case(supported)) {
            return Err(ApiError::UnsupportedEncoding { encoding: encoding.into_owned() });
        }
    }
    Ok(())
}

/// Parses the body of a PUT: either the raw value, or a JSON envelope.
pub(super) fn put(key: &Key, headers: &HeaderMap, body: Bytes) -> Result<(Value, WriteOptions)> {
    if !headers.contains_key(CONTENT_LENGTH) && !headers.contains_key(TRANSFER_ENCODING) {
        let reason = "the request has no body: send the value as the body (curl -d VALUE, curl -T FILE)";
        return Err(ApiError::malformed(reason));
    }
    let media_type = media_type(headers);
    if !is_envelope(media_type, &body) {
        // Invalid JSON is often an envelope with a typo, which would otherwise be stored as the value.
        if media_type.eq_ignore_ascii_case(JSON.as_bytes()) {
            validate_json(&body)?;
        }
        let value = Value::new(body).map_err(ServerError::from)?;
        return Ok((value, write_headers(key, headers)?));
    }
    let json: WriteRequest<'_> = parse_json_object(&body, PUT_FORM)?;
    let Some(base64) = json.value_base64.as_deref() else {
        return Err(ApiError::malformed(format!("valueBase64 is missing: the body has the form {PUT_FORM}")));
    };
    let value = Value::new(decode_base64("valueBase64", base64)?).map_err(ServerError::from)?;
    Ok((value, write_options(key, headers, json.context.as_deref(), json.op_id.as_deref())?))
}

/// Parses the body of a DELETE: empty, or JSON without a value.
pub(super) fn delete(key: &Key, headers: &HeaderMap, body: &Bytes) -> Result<WriteOptions> {
    let json: WriteRequest<'_> = parse_json_object(or_empty_object(body), DELETE_FORM)?;
    match json.value_base64 {
        Some(_) => Err(ApiError::malformed("a DELETE cannot have valueBase64")),
        None => write_options(key, headers, json.context.as_deref(), json.op_id.as_deref()),
    }
}

/// Parses the context and the operation ID, each of which may be in the body or in a header.
pub(super) fn write_options(
    key: &Key,
    headers: &HeaderMap,
    context: Option<&str>,
    id: Option<&str>,
) -> Result<WriteOptions> {
    let context = body_or_header("context", context, headers, &CONTEXT)?;
    let id = body_or_header("opId", id, headers, &OPERATION)?;
    let standard_id = header(headers, &IDEMPOTENCY_KEY)?.map(unquote).transpose()?;
    if id.is_some() && standard_id.is_some() && id != standard_id.as_deref() {
        return Err(ApiError::malformed(format!("{IDEMPOTENCY_KEY} differs from {OPERATION} or opId: send only one")));
    }
    let operation = id.or(standard_id.as_deref()).map(|id| operation_id(key, id)).transpose()?;
    Ok(WriteOptions { mode: write_mode(headers, context)?, operation })
}

/// Converts the text of an operation ID. One that is too long for the binary protocol is hashed.
fn operation_id(key: &Key, text: &str) -> Result<OperationId> {
    let length = text.len();
    if !(1..=MAX_ID_BYTES).contains(&length) {
        return Err(ApiError::malformed(format!("the operation id has {length} bytes: use 1 to {MAX_ID_BYTES}")));
    }
    if key.is_linearizable()
        && let Some(numbered) = OperationNumber::from_timed_text(text)
    {
        return Ok(numbered.pack());
    }
    let id = OperationId::new(text).or_else(|_| OperationId::new(hex::encode(sha256(text.as_bytes()))));
    Ok(id.map_err(ServerError::from)?)
}

/// Decodes a quoted string (RFC 8941, §3.3.3). Text that does not start with a quote is returned as it is.
fn unquote(text: &str) -> Result<String> {
    let Some(quoted) = text.strip_prefix('"') else { return Ok(text.to_owned()) };
    let mut unquoted = String::new();
    let mut chars = quoted.chars();
    loop {
        match chars.next() {
            Some('"') if chars.as_str().is_empty() => return Ok(unquoted),
            Some('\\') if chars.as_str().starts_with(['"', '\\']) => unquoted.extend(chars.next()),
            Some('"' | '\\') | None => {
                return Err(ApiError::malformed(format!("{IDEMPOTENCY_KEY} has a stray quote or backslash")));
            }
            Some(other) => unquoted.push(other),
        }
    }
}

/// Parses the headers of a write that has no body.
pub(super) fn write_headers(key: &Key, headers: &HeaderMap) -> Result<WriteOptions> {
    write_options(key, headers, None, None)
}

fn body_or_header<'a>(
    field: &str,
    in_body: Option<&'a str>,
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a str>> {
    match (in_body, header(headers, name)?) {
        (Some(one), Some(other)) if one != other => {
            Err(ApiError::malformed(format!("the body's {field} and the header {name} differ: send only one")))
        }
        (in_body, in_header) => Ok(in_body.or(in_header)),
    }
}

/// Parses the context of a GET, if it has one. The response must include all writes that this context covers.
pub(super) fn causal_context(headers: &HeaderMap) -> Result<Option<Bytes>> {
    let Some(text) = header(headers, &CONTEXT)? else { return Ok(None) };
    Ok(Some(decode_base64(CONTEXT.as_str(), text)?.into()))
}

fn write_mode(headers: &HeaderMap, context: Option<&str>) -> Result<WriteMode> {
    match (conditional::precondition(headers)?, context) {
        (Some(precondition), None) => Ok(precondition),
        (Some(_), Some(_)) => Err(ApiError::malformed("a context cannot be combined with If-Match or If-None-Match")),
        (None, None) => Ok(WriteMode::Blind),
        (None, Some(NO_CONTEXT)) => Ok(WriteMode::Sibling),
        (None, Some(base64)) => Ok(WriteMode::Context(decode_base64("context", base64)?.into())),
    }
}

/// Returns an optional JSON body, or `{}` if it was omitted. Generated clients send an omitted body as `null`.
pub(super) fn or_empty_object(body: &[u8]) -> &[u8] {
    if body.is_empty() || body.trim_ascii() == b"null" { b"{}" } else { body }
}

/// Deserializes a JSON object. Arrays are rejected first, because serde would accept one as the struct's fields in
/// order.
pub(super) fn parse_json_object<'a, T: Deserialize<'a>>(body: &'a [u8], form: &str) -> Result<T> {
    if body.trim_ascii_start().first() != Some(&b'{') {
        return Err(invalid_body(form, "not a JSON object"));
    }
    serde_json::from_slice(body).map_err(|error| invalid_body(form, error))
}

/// Parses the JSON object of an administrative request. As in JSON Schema, `2.0` counts as an integer.
pub(super) fn arguments<T: DeserializeOwned>(body: &[u8], form: &str) -> Result<T> {
    let mut fields: serde_json::Map<_, _> = parse_json_object(body, form)?;
    let values = fields.values_mut().flat_map(|field| match field {
        serde_json::Value::Array(items) => items.as_mut_slice(),
        field => std::slice::from_mut(field),
    });
    for field in values {
        if let Some(integer) = field.as_f64().and_then(|number| number.to_string().parse::<u32>().ok()) {
            *field = integer.into();
        }
    }
    serde_json::from_value(fields.into()).map_err(|error| invalid_body(form, error))
}

fn invalid_body(form: &str, reason: impl fmt::Display) -> ApiError {
    ApiError::malformed(format!("the body is not of the form {form}: {reason}"))
}

pub(super) fn decode_base64(field: &str, text: &str) -> Result<Vec<u8>> {
    BASE64.decode(text).map_err(|error| ApiError::malformed(format!("{field} is not base64: {error}")))
}

/// Returns the `Content-Type` without its parameters, or an empty slice if there is none.
fn media_type(headers: &HeaderMap) -> &[u8] {
    let content_type = headers.get(CONTENT_TYPE).map_or(&[][..], |header| header.as_bytes());
    content_type.split(|&byte| byte == b';').next().unwrap_or_default().trim_ascii()
}

/// Checks that a value that was declared as JSON is one JSON document in UTF-8 (RFC 8259).
fn validate_json(body: &[u8]) -> Result<()> {
    let reason = match std::str::from_utf8(body).map(serde_json::from_str::<IgnoredAny>) {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    Err(ApiError::malformed(format!(
        "the body is not valid JSON: {reason}. To store it as it is, send Content-Type: application/octet-stream"
    )))
}

/// Returns whether the body of a PUT is an envelope rather than a raw value. An envelope is a JSON object with a
/// `valueBase64` member, sent with a content type that is JSON, absent or an HTTP client's default.
fn is_envelope(media_type: &[u8], body: &[u8]) -> bool {
    if !["", JSON, FORM].iter().any(|allowed| media_type.eq_ignore_ascii_case(allowed.as_bytes())) {
        return false;
    }
    let mut is_found = false;
    // Errors are ignored: a body that is not JSON is a raw value, and a malformed envelope is rejected when it is
    // parsed.
    let _ = serde_json::Deserializer::from_slice(body).deserialize_map(FindValueMember(&mut is_found));
    is_found
}

/// A visitor that scans the members of a JSON object, and sets its flag if it finds `valueBase64`.
struct FindValueMember<'a>(&'a mut bool);

impl<'de> Visitor<'de> for FindValueMember<'_> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        while let Some(name) = members.next_key::<String>()? {
            if name == "valueBase64" {
                *self.0 = true;
                break;
            }
            members.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}
