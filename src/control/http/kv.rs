//! The key-value API: `/kv/{key}`, `/kv/` and `/debug/siblings/{key}`.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{ACCEPT, VARY};
use axum::http::{HeaderMap, HeaderValue, Uri};
use bytes::Bytes;
use serde::Serialize;
use sloop_replication::claim::ClaimedAdd;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_wire::message::{
    Delete, Get, ListKeys, Page, Put, ReadResult, Reply, Request, RequestOptions, ServerError, VersionList, WriteMode,
    hash,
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
use super::{ApiError, AppState, JSON, RAW, Result, claim, response};

/// A listing returns a partial page after this time, so that proxies do not time out.
const LIST_TIME_LIMIT: Duration = Duration::from_secs(2);

/// Approximate bytes of listing response per byte of key, since each key appears both as text and in base64.
const RESPONSE_BYTES_PER_KEY_BYTE: usize = 3;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ListResponse<'a> {
    /// Sorted by partition, then by key. Keys with the same hash tag are therefore in byte order.
    keys: Vec<ListedKey<'a>>,
    /// Cursor for the next request, or null after the last key. More keys may follow even if `keys` is empty.
    next: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ListedKey<'a> {
    /// The key as UTF-8, with invalid bytes replaced.
    key: Cow<'a, str>,
    /// The key in base64.
    key_base64: Base64<'a>,
}

impl ListedKey<'_> {
    pub(super) fn of(key: &Key) -> ListedKey<'_> {
        ListedKey { key: String::from_utf8_lossy(key.as_bytes()), key_base64: Base64(key.as_bytes()) }
    }
}

pub(super) async fn get(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest) -> Result {
    let key = request::key(&uri, "/kv/")?;
    let representation = negotiate(&headers);
    let replica_names = representation == Representation::Json;
    let options = RequestOptions { replica_names, ..request::options(&uri, &headers, "r")? };
    let get = Get { key, options, after: request::causal_context(&headers)? };
    let size = |result: &ReadResult| response::get_size(result, representation);
    let (result, permit) =
        requester.budget(&state.response_memory).read(|| read(&state, &requester, get.clone()), size).await?;
    let mut response = match representation {
        Representation::Json => response::get_json(&state.node, result, permit).await?,
        Representation::Raw => response::get_raw(&result, permit)?,
    };
    response.headers_mut().insert(VARY, HeaderValue::from_static("Accept"));
    Ok(response)
}

pub(super) async fn read(state: &AppState, requester: &Requester, get: Get) -> Result<ReadResult> {
    match state.request(requester, Request::Get(get)).await? {
        Reply::Read(result) => Ok(result),
        other => unreachable!("unexpected reply to a GET: {other:?}"),
    }
}

pub(super) async fn put(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest, body: Body) -> Result {
    let key = request::key(&uri, "/kv/")?;
    requester.access.check_write(&key)?;
    let (options, waits) = request::put_options(&uri, &headers)?;
    let (body, _permit) = request::body(&headers, body, &requester.budget(&state.request_memory)).await?;
    let (parts, key, headers) =
        response::offload_if_large(body.len(), move || (request::put(&key, &headers, body), key, headers)).await;
    let (value, WriteOptions { mode, operation }) = parts?;
    let mode = match mode {
        WriteMode::Absent if waits => WriteMode::WaitUntilAbsent,
        _ if waits => return Err(ApiError::malformed("only a put-if-absent can wait: send If-None-Match: *")),
        mode => mode,
    };
    write(&state, &requester, &headers, Request::Put(Put { key, value, mode, operation, options })).await
}

pub(super) async fn delete(
    AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest,
    body: Body,
) -> Result {
    let key = request::key(&uri, "/kv/")?;
    requester.access.check_write(&key)?;
    let options = request::options(&uri, &headers, "w")?;
    let (body, _permit) = request::body(&headers, body, &requester.budget(&state.request_memory)).await?;
    let WriteOptions { mode, operation } = request::delete(&key, &headers, &body)?;
    write(&state, &requester, &headers, Request::Delete(Delete { key, mode, operation, options })).await
}

pub(super) async fn siblings(AuthorizedRequest { state, requester, uri, .. }: AuthorizedRequest) -> Result {
    let key = request::key(&uri, "/debug/siblings/")?;
    let value_bytes = request::value_bytes(&uri)?;
    let budget = requester.budget(&state.response_memory);
    let (versions, permit) = budget.read(|| local_versions(&state, &requester, &key), response::siblings_size).await?;
    response::siblings(key, versions, value_bytes, state.cluster_time(), permit).await
}

/// Returns the versions of a key that this node stores.
pub(super) async fn local_versions(state: &AppState, requester: &Requester, key: &Key) -> Result<VersionList> {
    match state.request(requester, Request::Siblings(key.clone())).await? {
        Reply::Siblings(versions) => Ok(versions),
        other => unreachable!("unexpected reply to a siblings request: {other:?}"),
    }
}

pub(super) async fn write(state: &AppState, requester: &Requester, headers: &HeaderMap, request: Request) -> Result {
    if let Request::Put(Put { key, value, .. }) = &request {
        hash::check_plain(key, value)?;
    }
    let tombstone = matches!(request, Request::Delete(_));
    let tagged = matches!(request, Request::Put(_) | Request::Edit(_)).then(|| negotiate(headers));
    match send_write(state, requester, request).await? {
        Reply::Write(written) => response::write_response(&state.node, tombstone, &written, tagged),
        other => unreachable!("unexpected reply to a write: {other:?}"),
    }
}

/// Runs a put, a patch, a delete or an edit.
pub(super) async fn send_write(state: &AppState, requester: &Requester, mut request: Request) -> Result<Reply> {
    if ClaimedAdd::is_needed(&request) {
        // The future is large, and every write would otherwise carry it.
        return Box::pin(claim::add(state, requester, request)).await;
    }
    let is_linearizable = request.key().is_some_and(Key::is_linearizable);
    let is_repeatable = !is_linearizable && !matches!(&request, Request::Patch(patch) if patch.adds());
    // HTTP libraries and proxies resend requests unchanged, so any request with an ID may be a retry.
    let may_be_retry = is_linearizable && request.operation().is_some();
    if may_be_retry && let Some(options) = request.options_mut() {
        options.retry = true;
    }
    state.request(requester, request).await.map_err(|error| {
        // The key records these verdicts on a retry, and gives them to every other attempt too.
        let is_settled =
            may_be_retry && matches!(error, ServerError::PreconditionFailed { .. } | ServerError::EditRejected(_));
        ApiError::WriteFailed { error, is_repeatable, is_settled }
    })
}

/// Picks the representation: raw if `Accept` lists the raw media type and does not prefer JSON, otherwise JSON.
fn negotiate(headers: &HeaderMap) -> Representation {
    let wildcard = || ["application/*", "*/*"].into_iter().find_map(|range| preference(headers, range));
    // Of two types with the same quality the first wins, but a wildcard only wins with a higher one.
    let is_preferred = |raw: Preference| match preference(headers, JSON) {
        Some(json) => raw > json,
        None => wildcard().is_none_or(|any| raw.quality >= any.quality),
    };
    match preference(headers, RAW) {
        Some(raw) if raw.quality > 0.0 && is_preferred(raw) => Representation::Raw,
        _ => Representation::Json,
    }
}

/// The quality value (`q`) and the position of a media range in `Accept`. The greater one is preferred.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Preference {
    quality: f32,
    position: Reverse<usize>,
}

/// Returns the preference that `Accept` gives to exactly this media range, or `None` if it is not listed.
fn preference(headers: &HeaderMap, range: &str) -> Option<Preference> {
    let lines = headers.get_all(ACCEPT).iter().filter_map(|header| header.to_str().ok());
    for (index, item) in lines.flat_map(|line| line.split(',')).enumerate() {
        let mut parts = item.split(';').map(str::trim);
        if parts.next().is_some_and(|listed| listed.eq_ignore_ascii_case(range)) {
            let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0);
            return Some(Preference { quality, position: Reverse(index) });
        }
    }
    None
}

/// Lists the keys of the cluster, one page per request.
pub(super) async fn list(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest) -> Result {
    let (listing, cursor) = parse_list_request(&uri, &headers)?;
    let start = match cursor {
        None => Cursor::start(state.node.ring, &listing.prefix),
        Some(cursor) if cursor.ring() == state.node.ring => cursor,
        Some(_) => return Err(ApiError::malformed("the cursor belongs to another cluster")),
    };
    requester.access.check(&Request::ListKeys(listing.clone()))?;
    let workers = state.node.workers.for_client(requester.client());
    let budget = requester.budget(&state.response_memory);
    let read = || async { Ok(read_keys(&workers, &listing, start.clone()).await?) };
    let ((keys, next), permit) = budget.read(read, |(keys, _)| listing_bytes(keys)).await?;
    let bytes = listing_bytes(&keys);
    let encode = move || {
        let keys = keys.iter().map(ListedKey::of).collect();
        response::encode_json(&ListResponse { keys, next: next.as_ref().map(Cursor::to_string) })
    };
    Ok(response::large_json(bytes, permit, encode).await)
}

/// Returns the approximate size of a list of [`ListedKey`]s, in bytes.
pub(super) fn listing_bytes(keys: &[Key]) -> usize {
    keys.iter().map(|key| key.as_bytes().len() * RESPONSE_BYTES_PER_KEY_BYTE).sum()
}

/// Parses the filter, the options and the cursor of a listing. The pager fills in the partition later.
fn parse_list_request(uri: &Uri, headers: &HeaderMap) -> Result<(ListKeys, Option<Cursor>)> {
    let options = RequestOptions { timeout_ms: request::deadline(headers)?, ..RequestOptions::default() };
    let mut listing = ListKeys {
        partition: Partition(0),
        prefix: Bytes::new(),
        after: None,
        limit: MAX_PAGE_LIMIT,
        with_values: false,
        options,
    };
    let mut cursor = None;
    let invalid_cursor = |error: CursorError| ApiError::malformed(format!("cursor: {error}"));
    for (name, value) in request::parameters(uri) {
        match name {
            "prefix" => listing.prefix = request::prefix(value)?,
            "limit" => {
                let limit = request::number(name, value, MAX_PAGE_LIMIT.into())?;
                listing.limit = u16::try_from(limit).expect("at most a page");
            }
            "cursor" => cursor = Some(value.parse().map_err(invalid_cursor)?),
            "r" | request::READ_QUORUM => listing.options.quorum = request::parse_quorum(name, value)?,
            "deadline_ms" => listing.options.timeout_ms = request::number(name, value, u32::MAX)?,
            _ => return Err(request::unknown_parameter(name, "prefix, limit, cursor, r and deadline_ms")),
        }
    }
    Ok((listing, cursor))
}

/// Reads pages until the key limit or the time limit is reached. Returns an error only if no progress was made.
async fn read_keys(
    workers: &WorkerHandle,
    listing: &ListKeys,
    start: Cursor,
) -> Result<(Vec<Key>, Option<Cursor>), ServerError> {
    let mut pager = Pager::new(start.clone());
    let mut in_flight = JoinSet::new();
    let started = Instant::now();
    let limit = usize::from(listing.limit);
    let mut keys = Vec::new();
    // Ignore the time limit until there is progress, or the client would resend the same cursor forever.
    while pager.cursor().partition().is_some()
        && keys.len() < limit
        && (started.elapsed() < LIST_TIME_LIMIT || *pager.cursor() == start)
    {
        match pager.take() {
            Some(Ok(page)) => keys.extend(page.keys),
            Some(Err(error)) if *pager.cursor() == start => return Err(error),
            Some(Err(_)) => break,
            None => {
                while let Some((partition, after)) = pager.next_request() {
                    in_flight.spawn(page(workers.clone(), ListKeys { partition, after, ..listing.clone() }));
                }
                let joined = in_flight.join_next().await.expect("the next page has been requested");
                let (partition, result) = joined.expect("a panic aborts the process");
                pager.on_result(partition, result);
            }
        }
    }
    let is_truncated = keys.len() > limit;
    keys.truncate(limit);
    let next = match keys.last() {
        Some(last) if is_truncated => Some(pager.cursor().after(last.clone())),
        _ => pager.cursor().partition().map(|_| pager.cursor().clone()),
    };
    Ok((keys, next))
}

async fn page(workers: WorkerHandle, listing: ListKeys) -> (Partition, Result<Page, ServerError>) {
    let partition = listing.partition;
    match workers.request(Request::ListKeys(listing)).await {
        Ok(Reply::Keys(page)) => (partition, Ok(page)),
        Ok(other) => unreachable!("unexpected reply to a listing: {other:?}"),
        Err(error) => (partition, Err(error)),
    }
}
