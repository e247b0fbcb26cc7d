//! The change feed: `GET /changes` (docs/concepts/changes.md).

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde::Serialize;
use sloop_wire::message::{ChangedKeys, ListChanges, Reply, Request, RequestOptions};
use tokio::time::Instant;

use super::access::{AuthorizedRequest, Requester};
use super::error::ApiError;
use super::listing::{ListedKey, listing_bytes};
use super::{AppState, Result, encoding, request, response};

/// A page is returned once it has this many keys. The last response may have added a few thousand.
const TARGET_KEYS: usize = 1_000;

/// A page is also returned once it has this size, so that it fits into the body of a batch however it is escaped.
const TARGET_BYTES: usize = 1 << 20;

/// A page is returned after this time, even if more keys follow.
const TIME_LIMIT: Duration = Duration::from_millis(500);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ChangesResponse<'a> {
    /// The keys that have changed, each once and in no particular order.
    keys: Vec<ListedKey<'a>>,
    /// Cursor for the next request. Save it after the keys have been processed.
    cursor: &'a str,
    /// Whether the change log of every node was read to its end.
    complete: bool,
    /// Whether to request the next page at once. Otherwise, poll again after 50 ms.
    more: bool,
    /// The R with which to get these keys, or null for the default.
    quorum: Option<u8>,
    /// With `catch_up`: whether the keys so far include every write that was acknowledged before its start, with the
    /// default W or more. It is missing until the cluster has been upgraded to 0.5.
    #[serde(skip_serializing_if = "Option::is_none")]
    caught_up: Option<bool>,
    /// With `catch_up`: the nodes that it is waiting for.
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_for: Option<&'a [String]>,
}

/// Returns the names of the keys that have changed since a cursor.
pub(super) async fn list(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest) -> Result {
    let listing = parse(&uri, &headers)?;
    let budget = requester.budget(&state.response_memory);
    let (page, permit) =
        budget.read(|| read_page(&state, &requester, &listing), |page| listing_bytes(&page.keys)).await?;
    let bytes = listing_bytes(&page.keys);
    let encode = move || {
        encoding::encode_json(&ChangesResponse {
            keys: page.keys.iter().map(ListedKey::of).collect(),
            cursor: &page.cursor,
            complete: page.is_complete(),
            more: page.has_more,
            quorum: (page.quorum != 0).then_some(page.quorum),
            caught_up: page.catch_up.as_ref().map(|status| status.is_done),
            waiting_for: page.catch_up.as_ref().map(|status| &status.waiting_for[..]),
        })
    };
    Ok(response::large_json(bytes, permit, encode).await)
}

fn parse(uri: &Uri, headers: &HeaderMap) -> Result<ListChanges> {
    let options = RequestOptions { timeout_ms: request::deadline(headers)?, ..RequestOptions::default() };
    let mut listing = ListChanges { prefix: Bytes::new(), cursor: String::new(), options };
    for (name, value) in request::parameters(uri) {
        match name {
            "prefix" => listing.prefix = request::key_part(name, value)?,
            "cursor" => listing.cursor = percent_decode_str(value).decode_utf8_lossy().into_owned(),
            "catch_up" if matches!(value, "start" | "continue") => listing = listing.catching_up(value == "start"),
            "catch_up" => return Err(ApiError::malformed("catch_up must be start or continue")),
            "deadline_ms" => listing.options.timeout_ms = request::number(name, value, u32::MAX)?,
            _ => return Err(request::unknown_parameter(name, "prefix, cursor, catch_up and deadline_ms")),
        }
    }
    Ok(listing)
}

/// Merges responses until the feed has no more, or a limit is reached. Returns an error only if no progress was made.
async fn read_page(state: &AppState, requester: &Requester, listing: &ListChanges) -> Result<ChangedKeys> {
    let started = Instant::now();
    let mut last = read(state, requester, listing.clone()).await?;
    // The first cursor comes without keys, so that a consumer can save it first. One that processed a key, crashed and
    // started again without a cursor would miss the deletion of that key.
    if listing.cursor.is_empty() {
        return Ok(last);
    }
    let mut bytes = listing_bytes(&last.keys);
    let mut keys: BTreeSet<_> = last.keys.drain(..).collect();
    while last.has_more && keys.len() < TARGET_KEYS && bytes < TARGET_BYTES && started.elapsed() < TIME_LIMIT {
        let mut listing = ListChanges { cursor: last.cursor.clone(), ..listing.clone() };
        if listing.is_catching_up() {
            listing = listing.catching_up(false);
        }
        let Ok(next) = read(state, requester, listing).await else { break };
        last = next;
        bytes += listing_bytes(&last.keys);
        keys.extend(last.keys.drain(..));
    }
    Ok(ChangedKeys { keys: keys.into_iter().collect(), ..last })
}

async fn read(state: &AppState, requester: &Requester, listing: ListChanges) -> Result<ChangedKeys> {
    match state.request(requester, Request::Changes(listing)).await? {
        Reply::Changes(changed) => Ok(changed),
        other => unreachable!("unexpected reply to a request for changes: {other:?}"),
    }
}
