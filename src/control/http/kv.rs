//! The key-value API: `/kv/{key}` and `/debug/siblings/{key}`.

use std::cmp::Reverse;

use axum::body::Body;
use axum::http::header::{ACCEPT, VARY};
use axum::http::{HeaderMap, HeaderValue, Method};
use sloop_replication::claim::ClaimedAdd;
use sloop_wire::message::{
    Delete, Get, Put, ReadResult, Reply, Request, RequestOptions, ServerError, VersionList, WriteMode, hash,
};
use sloop_wire::types::Key;

use super::access::{AuthorizedRequest, Requester};
use super::conditional::Representation;
use super::request::{self, WriteOptions};
use super::{ApiError, AppState, JSON, RAW, Result, claim, encoding, response};

/// Handles a GET or a HEAD.
pub(super) async fn get(
    AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest,
    method: &Method,
) -> Result {
    let key = request::key(&uri, "/kv/")?;
    let representation = negotiate(&headers);
    let replica_names = representation == Representation::Json;
    let options = RequestOptions { replica_names, ..request::options(&uri, &headers, "r")? };
    let get = Get { key, options, after: request::causal_context(&headers)? };
    let size = |result: &ReadResult| response::get_size(result, representation);
    let (result, permit) =
        requester.budget(&state.response_memory).read(|| read(&state, &requester, get.clone()), size).await?;
    let mut response = match representation {
        Representation::Raw => response::get_raw(&result, permit)?,
        json => response::get_json(&state.node, method, result, json, permit).await?,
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
        encoding::offload_if_large(body.len(), move || (request::put(&key, &headers, body), key, headers)).await;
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
        let is_settled = may_be_retry && (error.is_unmet_condition() || matches!(error, ServerError::EditRejected(_)));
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
        _ => negotiate_json(headers),
    }
}

/// Picks the form of JSON. Nodes of 0.5.0 ignore the parameter, so a client must also understand the full form.
pub(super) fn negotiate_json(headers: &HeaderMap) -> Representation {
    let mut parameters = find_range(headers, "application/json").into_iter().flat_map(|(_, parameters)| parameters);
    if parameters.any(|it| it.eq_ignore_ascii_case("form=minimal")) {
        Representation::Minimal
    } else {
        Representation::Json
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
    let (index, mut parameters) = find_range(headers, range)?;
    let quality = parameters.find_map(|it| it.strip_prefix("q=")?.parse().ok()).unwrap_or(1.0);
    Some(Preference { quality, position: Reverse(index) })
}

/// Returns the position of exactly this media range in `Accept`, and its parameters.
fn find_range<'a>(headers: &'a HeaderMap, range: &str) -> Option<(usize, impl Iterator<Item = &'a str> + use<'a>)> {
    let lines = headers.get_all(ACCEPT).iter().filter_map(|header| header.to_str().ok());
    for (index, item) in lines.flat_map(|line| line.split(',')).enumerate() {
        let mut parts = item.split(';').map(str::trim);
        if parts.next().is_some_and(|listed| listed.eq_ignore_ascii_case(range)) {
            return Some((index, parts));
        }
    }
    None
}
