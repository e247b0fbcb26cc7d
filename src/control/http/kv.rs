//! `/kv/{key}`, `/kv/` and `/debug/siblings/{key}`.

use std::borrow::Cow;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ACCEPT, IF_MATCH, VARY};
use axum::http::{HeaderMap, HeaderValue, Uri};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde::Serialize;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_wire::message::{
    Delete, Get, ListKeys, Page, Put, ReadResult, Reply, Request, RequestOptions, ServerError, VersionList,
};
use sloop_wire::pager::{Cursor, CursorError, Pager};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::access::{AuthorizedRequest, Requester};
use super::conditional::Representation;
use super::request::{self, WriteOptions};
use super::response::Base64;
use super::{ApiError, AppState, JSON, RAW, Result, response};

/// A listing ends after this time with the keys that it has, so that no proxy gives up on a long one.
const LIST_TIME_LIMIT: Duration = Duration::from_secs(2);

/// Bytes in a listing for each byte of a key: once as text, once in base64.
const RESPONSE_BYTES_PER_KEY_BYTE: usize = 3;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ListResponse<'a> {
    /// By partition, then by key. Keys with the same tag are in the order of their bytes.
    keys: Vec<ListedKey<'a>>,
    /// The cursor of the next request; null after the last key. More keys can follow also if `keys` is empty.
    next: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ListedKey<'a> {
    /// The key as text.
    key: Cow<'a, str>,
    /// The exact key.
    key_base64: Base64<'a>,
}

pub(super) async fn get(AuthorizedRequest { state: api, requester, uri, headers }: AuthorizedRequest) -> Result {
    let key = request::key(&uri, "/kv/")?;
    let representation = negotiate(&headers);
    let names = representation == Representation::Json;
    let terms = RequestOptions { replica_names: names, ..request::options(&uri, &headers, "r")? };
    let get = Get { key, options: terms, after: request::after(&headers)? };
    let size = |found: &ReadResult| response::get_size(found, representation);
    let (found, permit) =
        requester.budget(&api.response_memory).read(|| read(&api, &requester, get.clone()), size).await?;
    let mut response = match representation {
        Representation::Json => response::get_json(&api.node, found, permit).await?,
        Representation::Raw => response::get_raw(&found, permit)?,
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

async fn read(api: &AppState, requester: &Requester, get: Get) -> Result<ReadResult> {
    match api.request(requester, Request::Get(get)).await? {
        Reply::Read(found) => Ok(found),
        other => unreachable!("a GET was answered by {other:?}"),
    }
}

pub(super) async fn put(
    AuthorizedRequest { state: api, requester, uri, headers }: AuthorizedRequest,
    body: Body,
) -> Result {
    let key = request::key(&uri, "/kv/")?;
    requester.check_write(&key)?;
    let terms = request::options(&uri, &headers, "w")?;
    let (body, _taken) = request::body(&headers, body, &requester.budget(&api.request_memory)).await?;
    let (parts, headers) = response::offload(body.len(), move || (request::put(&headers, body), headers)).await;
    let (value, WriteOptions { mode: causality, operation }) = parts?;
    write(&api, &requester, &headers, Request::Put(Put { key, value, mode: causality, operation, options: terms }))
        .await
}

pub(super) async fn delete(
    AuthorizedRequest { state: api, requester, uri, headers }: AuthorizedRequest,
    body: Body,
) -> Result {
    let key = request::key(&uri, "/kv/")?;
    requester.check_write(&key)?;
    let terms = request::options(&uri, &headers, "w")?;
    let (body, _taken) = request::body(&headers, body, &requester.budget(&api.request_memory)).await?;
    let WriteOptions { mode: causality, operation } = request::delete(&headers, &body)?;
    write(&api, &requester, &headers, Request::Delete(Delete { key, mode: causality, operation, options: terms })).await
}

pub(super) async fn siblings(AuthorizedRequest { state: api, requester, uri, .. }: AuthorizedRequest) -> Result {
    let (key, value_bytes) = (request::key(&uri, "/debug/siblings/")?, request::value_bytes(&uri)?);
    let budget = requester.budget(&api.response_memory);
    let (copies, permit) = budget.read(|| local_versions(&api, &requester, &key), response::siblings_size).await?;
    response::siblings(key, copies, value_bytes, api.cluster_time(), permit).await
}

/// The copy of a key on this node.
pub(super) async fn local_versions(api: &AppState, requester: &Requester, key: &Key) -> Result<VersionList> {
    match api.request(requester, Request::Siblings(key.clone())).await? {
        Reply::Siblings(copies) => Ok(copies),
        other => unreachable!("a siblings request was answered by {other:?}"),
    }
}

async fn write(api: &AppState, requester: &Requester, headers: &HeaderMap, request: Request) -> Result {
    let tombstone = matches!(request, Request::Delete(_));
    match api.request(requester, request).await {
        Ok(Reply::Write(written)) => response::written(&api.node, tombstone, &written, negotiate(headers)),
        Ok(other) => unreachable!("a write was answered by {other:?}"),
        Err(ServerError::Context(_)) if headers.contains_key(IF_MATCH) => Err(ApiError::TagMismatch),
        Err(failure) => Err(failure.into()),
    }
}

/// Negotiates the representation: raw if `Accept` names that type, and does not rank JSON higher.
fn negotiate(headers: &HeaderMap) -> Representation {
    let json = || [JSON, "application/*", "*/*"].into_iter().find_map(|range| quality(headers, range));
    match quality(headers, RAW) {
        Some(raw) if raw > 0.0 && raw >= json().unwrap_or(0.0) => Representation::Raw,
        _ => Representation::Json,
    }
}

/// Returns the weight that `Accept` gives to exactly this media range, if it lists it.
fn quality(headers: &HeaderMap, range: &str) -> Option<f32> {
    let lines = headers.get_all(ACCEPT).iter().filter_map(|header| header.to_str().ok());
    for item in lines.flat_map(|line| line.split(',')) {
        let mut parts = item.split(';').map(str::trim);
        if parts.next().is_some_and(|listed| listed.eq_ignore_ascii_case(range)) {
            return Some(parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0));
        }
    }
    None
}

/// The keys of the cluster, page by page.
pub(super) async fn list(AuthorizedRequest { state: api, requester, uri, headers }: AuthorizedRequest) -> Result {
    let (wanted, cursor) = parse_list_request(&uri, &headers)?;
    let start = match cursor {
        None => Cursor::start(api.node.ring, &wanted.prefix),
        Some(cursor) if cursor.ring() == api.node.ring => cursor,
        Some(_) => return Err(ApiError::malformed("cursor: it belongs to another cluster")),
    };
    requester.check(&Request::ListKeys(wanted.clone()))?;
    let (door, budget) = (api.node.workers.for_tenant(requester.tenant()), requester.budget(&api.response_memory));
    let read = || async { Ok(read_keys(&door, &wanted, start.clone()).await?) };
    let ((keys, next), permit) = budget.read(read, |(keys, _)| listing_bytes(keys)).await?;
    let bytes = listing_bytes(&keys);
    let encode = move || {
        let key = |key| ListedKey { key: String::from_utf8_lossy(key), key_base64: Base64(key) };
        let keys = keys.iter().map(|it: &Key| key(it.as_bytes())).collect();
        response::encode_json(&ListResponse { keys, next: next.as_ref().map(Cursor::to_string) })
    };
    Ok(response::large(bytes, permit, encode).await)
}

fn listing_bytes(keys: &[Key]) -> usize {
    keys.iter().map(|key| key.as_bytes().len() * RESPONSE_BYTES_PER_KEY_BYTE).sum()
}

/// Which keys to list, and where the listing continues. The partition is not set yet.
fn parse_list_request(uri: &Uri, headers: &HeaderMap) -> Result<(ListKeys, Option<Cursor>)> {
    let terms = RequestOptions { timeout_ms: request::deadline(headers)?, ..RequestOptions::default() };
    let mut keys =
        ListKeys { partition: Partition(0), prefix: Bytes::new(), after: None, limit: MAX_PAGE_LIMIT, options: terms };
    let mut cursor = None;
    let wrong_cursor = |error: CursorError| ApiError::malformed(format!("cursor: {error}"));
    for (name, value) in request::parameters(uri) {
        match name {
            // HTTP libraries encode a space in a query as a plus.
            "prefix" => keys.prefix = percent_decode_str(&value.replace('+', " ")).collect::<Vec<u8>>().into(),
            "limit" => {
                let limit = request::number(name, value, MAX_PAGE_LIMIT.into())?;
                keys.limit = u16::try_from(limit).expect("at most a page");
            }
            "cursor" => cursor = Some(value.parse().map_err(wrong_cursor)?),
            "r" => keys.options.quorum = request::parse_quorum(name, value)?,
            "deadline_ms" => keys.options.timeout_ms = request::number(name, value, u32::MAX)?,
            _ => return Err(request::unknown(name, "known here are prefix, limit, cursor, r and deadline_ms")),
        }
    }
    Ok((keys, cursor))
}

/// Reads pages until there are enough keys, or the time is over. An error ends the response only if it comes first.
async fn read_keys(
    door: &WorkerHandle,
    wanted: &ListKeys,
    start: Cursor,
) -> Result<(Vec<Key>, Option<Cursor>), ServerError> {
    let (mut walk, mut in_flight) = (Pager::new(start.clone()), JoinSet::new());
    let (began, limit) = (Instant::now(), usize::from(wanted.limit));
    let mut keys = Vec::new();
    // Without any progress, the client would send the same cursor for ever.
    while walk.cursor().partition().is_some()
        && keys.len() < limit
        && (began.elapsed() < LIST_TIME_LIMIT || *walk.cursor() == start)
    {
        match walk.take() {
            Some(Ok(page)) => keys.extend(page.keys),
            Some(Err(failure)) if *walk.cursor() == start => return Err(failure),
            Some(Err(_)) => break,
            None => {
                while let Some((partition, after)) = walk.next_request() {
                    in_flight.spawn(page(door.clone(), ListKeys { partition, after, ..wanted.clone() }));
                }
                let ended = in_flight.join_next().await.expect("the next page was asked for");
                let (partition, result) = ended.expect("a panic ends the process");
                walk.on_result(partition, result);
            }
        }
    }
    let left = keys.len() > limit;
    keys.truncate(limit);
    let next = match keys.last() {
        Some(last) if left => Some(walk.cursor().after(last.clone())),
        _ => walk.cursor().partition().map(|_| walk.cursor().clone()),
    };
    Ok((keys, next))
}

async fn page(door: WorkerHandle, keys: ListKeys) -> (Partition, Result<Page, ServerError>) {
    let partition = keys.partition;
    match door.request(Request::ListKeys(keys)).await {
        Ok(Reply::Keys(page)) => (partition, Ok(page)),
        Ok(other) => unreachable!("a listing was answered by {other:?}"),
        Err(failure) => (partition, Err(failure)),
    }
}
