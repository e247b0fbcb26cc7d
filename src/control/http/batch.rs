//! Gets many keys in one request: `POST /batch/get`.
//!
//! The values may not fit into memory together, so the response is streamed. The keys are read in chunks, each of which
//! reserves response memory like a single GET. The next chunk is read once the client has received the previous one.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;

use axum::body::Body;
use base64::Engine as _;
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt as _};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use sloop_runtime::fair::Permit;
use sloop_runtime::net::auth::Permission;
use sloop_wire::message::{Get, ReadResult, Refusal, RequestOptions};
use sloop_wire::types::Key;

use super::access::{AuthorizedRequest, Requester};
use super::conditional::Representation;
use super::{ApiError, AppState, BASE64, CONTEXT, JSON, Result, budget, encoding, kv, request, response};

/// Maximum number of keys in a request. A page of the change feed has fewer.
const MAX_KEYS: usize = 100_000;

/// Number of keys in the first chunk, before anything is known about the size of the values.
const FIRST_CHUNK_KEYS: usize = 16;

/// Maximum number of keys in a chunk, and so of concurrent gets.
const MAX_CHUNK_KEYS: usize = 256;

/// Maximum size of a chunk with more than one key. Chunks aim at half of this.
const MAX_CHUNK_BYTES: usize = 4 << 20;

/// Approximate size of the JSON around a result or a sibling.
const OVERHEAD_BYTES: usize = 256;

/// The expected JSON body, for error messages.
const FORM: &str = r#"{"keys": ["..", {"keyBase64": ".."}]}"#;

/// The keys to get. A page of `/changes` or `/kv/` is a valid request.
#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct BatchGetRequest {
    /// Each key is a string or an object.
    #[cfg_attr(test, schemars(schema_with = "keys_schema"))]
    keys: KeyList,
    /// The same as the parameter r.
    quorum: Option<u8>,
    /// Has no effect.
    #[serde(rename = "cursor")]
    _cursor: Option<String>,
    /// Has no effect.
    #[serde(rename = "complete")]
    _complete: Option<bool>,
    /// Has no effect.
    #[serde(rename = "more")]
    _more: Option<bool>,
    /// Has no effect.
    #[serde(rename = "next")]
    _next: Option<String>,
    /// Has no effect.
    #[serde(rename = "caughtUp")]
    _caught_up: Option<bool>,
    /// Has no effect.
    #[serde(rename = "waitingFor")]
    #[cfg_attr(test, schemars(with = "Option<Vec<String>>"))]
    _waiting_for: Option<Vec<IgnoredAny>>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct KeyObject {
    /// The key as text. Ignored if keyBase64 is present.
    key: Option<String>,
    /// The key in base64.
    key_base64: Option<String>,
}

/// Valid keys in one buffer, so that short ones take no more memory than was reserved for their JSON.
#[derive(Default)]
struct KeyList {
    bytes: Vec<u8>,
    /// The end of each key in `bytes`.
    ends: Vec<u32>,
}

/// A key as a string or a [`KeyObject`]. An untagged enum would buffer any JSON, at many times its size.
struct RequestedKey(Key);

/// A response in progress.
struct Batch {
    state: Arc<AppState>,
    requester: Requester,
    options: RequestOptions,
    representation: Representation,
    keys: KeyList,
    /// The memory of the request body, which now covers `keys`.
    _permit: Option<Permit>,
    /// Number of keys whose results have been encoded.
    done: usize,
    /// Number of keys to read for the next chunk.
    chunk_keys: usize,
    /// Why a chunk got no memory. The remaining keys fail with this error, instead of waiting again.
    refusal: Option<ApiError>,
}

/// Responds with one result per key, in the order of the request.
pub(super) async fn get(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest, body: Body) -> Result {
    requester.access.require(Permission::Read)?;
    let representation = kv::negotiate_json(&headers);
    let replica_names = representation == Representation::Json;
    let mut options = RequestOptions { replica_names, ..request::options(&uri, &headers, "r")? };
    if headers.contains_key(&CONTEXT) {
        return Err(ApiError::malformed(format!("a context belongs to one key: omit {CONTEXT}, or use GET /kv/KEY")));
    }
    let (body, permit) = request::body(&headers, body, &requester.budget(&state.request_memory)).await?;
    let BatchGetRequest { keys, quorum, .. } =
        encoding::offload_if_large(body.len(), move || request::parse_json_object(&body, FORM)).await?;
    if let Some(quorum) = quorum {
        if ![0, quorum].contains(&options.quorum) {
            return Err(ApiError::malformed("the body's quorum and the parameter r differ: send only one"));
        }
        options.quorum = request::parse_quorum("quorum", &quorum.to_string())?;
    }
    let chunk_keys = FIRST_CHUNK_KEYS;
    let batch =
        Batch { state, requester, options, representation, keys, _permit: permit, done: 0, chunk_keys, refusal: None };
    let chunks = stream::unfold(Some(batch), async |batch| {
        let mut batch = batch?;
        let chunk = batch.next_chunk().await;
        Some((Ok::<_, Infallible>(chunk), (batch.done < batch.keys.len()).then_some(batch)))
    });
    Ok(response::typed_response(Body::from_stream(chunks), JSON))
}

impl Batch {
    /// Reads and encodes the next part of the response body.
    async fn next_chunk(&mut self) -> Bytes {
        let keys: Vec<Key> = (self.done..self.keys.len()).take(self.chunk_keys).map(|i| self.keys.get(i)).collect();
        let budget = self.requester.budget(&self.state.response_memory);
        let read = match self.refusal.clone() {
            Some(refusal) => Err(refusal),
            None => budget.read(|| async { Ok(self.read(&keys).await) }, |results| total_size(results)).await,
        };
        let (results, reservation) = match read {
            Ok(read) => read,
            Err(refusal) => {
                let results = vec![Err(refusal.clone()); keys.len().min(FIRST_CHUNK_KEYS)];
                self.refusal = Some(refusal);
                (results, None)
            }
        };
        if results.iter().any(|result| result.as_ref().is_err_and(|error| error.refusal() == Some(Refusal::HttpLimit)))
        {
            self.state.node.workers.record_refusal(Refusal::HttpLimit);
        }

        let bytes = total_size(&results);
        let fitting_keys = results.len() * (MAX_CHUNK_BYTES / 2) / bytes.max(1);
        let is_first = self.done == 0;
        // Each chunk costs a round of wake-ups. But keys that do not fit are read again, so later chunks grow slowly.
        let max_keys = if is_first { MAX_CHUNK_KEYS } else { MAX_CHUNK_KEYS.min(results.len() * 2) };
        self.chunk_keys = fitting_keys.clamp(1, max_keys);
        self.done += results.len();
        let is_last = self.done == self.keys.len();
        let (state, representation) = (Arc::clone(&self.state), self.representation);
        let encode = move || encode(&state, &results, representation, is_first, is_last);
        let chunk = encoding::offload_if_large(bytes, encode).await;
        budget::hold_until_dropped(chunk.into(), Arc::new(reservation))
    }

    /// Gets keys concurrently, and returns the results of as many leading keys as fit into a chunk, but at least one.
    async fn read(&self, keys: &[Key]) -> Vec<Result<ReadResult>> {
        let mut gets = FuturesUnordered::new();
        for (index, key) in keys.iter().enumerate() {
            gets.push(async move { (index, self.read_key(key).await) });
        }
        let mut results = BTreeMap::new();
        let mut bytes = 0;
        let mut end = keys.len();
        while results.len() < end
            && let Some((index, result)) = gets.next().await
        {
            if index < end {
                bytes += size(&result);
                results.insert(index, result);
            }
            while bytes > MAX_CHUNK_BYTES && end > 1 {
                end -= 1;
                bytes -= results.remove(&end).as_ref().map_or(0, size);
            }
        }
        results.into_values().collect()
    }

    async fn read_key(&self, key: &Key) -> Result<ReadResult> {
        let mut options = self.options;
        // A linearizable key rejects these options, which are meant for the ordinary keys of the batch.
        if key.is_linearizable() {
            options.quorum = 0;
            options.max_staleness_ms = None;
        }
        kv::read(&self.state, &self.requester, Get { key: key.clone(), options, after: None }).await
    }
}

/// Encodes consecutive results as a part of `{"results":[..]}`.
fn encode(
    state: &AppState,
    results: &[Result<ReadResult>],
    representation: Representation,
    is_first: bool,
    is_last: bool,
) -> Vec<u8> {
    let mut out = Vec::with_capacity(total_size(results));
    if is_first {
        out.extend_from_slice(br#"{"results":["#);
    }
    for (index, result) in results.iter().enumerate() {
        if index > 0 || !is_first {
            out.push(b',');
        }
        let appended = match result {
            Ok(result) => response::append_get(&mut out, &state.node, result, representation),
            Err(error) => Err(error.clone()),
        };
        if let Err(error) = appended {
            let mut body = error.body();
            body["status"] = error.status().as_u16().into();
            encoding::append_json(&mut out, &body);
        }
    }
    if is_last {
        out.extend_from_slice(b"]}");
    }
    out
}

/// Returns the approximate size of a result in the response, in bytes.
fn size(result: &Result<ReadResult>) -> usize {
    let Ok(result) = result else { return OVERHEAD_BYTES };
    let overhead = OVERHEAD_BYTES * (1 + result.siblings.len()) + result.context.len() * 2;
    overhead + response::get_size(result, Representation::Json)
}

fn total_size(results: &[Result<ReadResult>]) -> usize {
    results.iter().map(size).sum()
}

impl KeyList {
    fn len(&self) -> usize {
        self.ends.len()
    }

    fn push(&mut self, key: &Key) {
        self.bytes.extend_from_slice(key.as_bytes());
        self.ends.push(u32::try_from(self.bytes.len()).expect("a body is smaller"));
    }

    fn get(&self, index: usize) -> Key {
        let start = if index == 0 { 0 } else { self.ends[index - 1] };
        Key::new(&self.bytes[start as usize..self.ends[index] as usize]).expect("it was a key when it was pushed")
    }
}

impl<'de> Deserialize<'de> for KeyList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<KeyList, D::Error> {
        deserializer.deserialize_seq(KeysVisitor)
    }
}

struct KeysVisitor;

impl<'de> Visitor<'de> for KeysVisitor {
    type Value = KeyList;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a list of keys")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<KeyList, A::Error> {
        let mut keys = KeyList::default();
        while let Some(RequestedKey(key)) = items.next_element()? {
            if keys.len() == MAX_KEYS {
                return Err(A::Error::custom(format!("a request can have at most {MAX_KEYS} keys")));
            }
            keys.push(&key);
        }
        Ok(keys)
    }
}

impl<'de> Deserialize<'de> for RequestedKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RequestedKey, D::Error> {
        let bytes = deserializer.deserialize_any(KeyVisitor)?;
        Key::new(bytes).map(RequestedKey).map_err(D::Error::custom)
    }
}

struct KeyVisitor;

impl<'de> Visitor<'de> for KeyVisitor {
    type Value = Vec<u8>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a string, or an object with key or keyBase64")
    }

    fn visit_str<E>(self, key: &str) -> Result<Vec<u8>, E> {
        Ok(key.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, members: A) -> Result<Vec<u8>, A::Error> {
        match KeyObject::deserialize(MapAccessDeserializer::new(members))? {
            KeyObject { key_base64: Some(base64), .. } => {
                BASE64.decode(base64).map_err(|error| A::Error::custom(format!("keyBase64 is not base64: {error}")))
            }
            KeyObject { key: Some(key), .. } => Ok(key.into()),
            KeyObject { .. } => Err(A::Error::missing_field("key")),
        }
    }
}

#[cfg(test)]
fn keys_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
    let key = [schemars::json_schema!({"type": "string", "minLength": 1}), generator.subschema_for::<KeyObject>()];
    schemars::json_schema!({"type": "array", "maxItems": MAX_KEYS, "items": {"title": "BatchKey", "oneOf": key}})
}
