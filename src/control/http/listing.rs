//! Listings and ranges of keys: `GET /kv/`.

use std::borrow::Cow;
use std::pin::pin;
use std::time::Duration;

use axum::http::{HeaderMap, Uri};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use serde::Serialize;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_wire::message::{KeyRange, ListKeys, Page, ReadResult, Reply, Request, ServerError};
use sloop_wire::pager::{Cursor, CursorError, Pager};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::access::{AuthorizedRequest, Requester};
use super::conditional::Representation;
use super::encoding::Base64;
use super::response::FoundJson;
use super::{ApiError, AppState, Result, encoding, kv, request, response};

/// A listing returns a partial page after this time, so that proxies do not time out.
const LIST_TIME_LIMIT: Duration = Duration::from_secs(2);

/// A page with values ends with the key that may bring its JSON to this size, in bytes.
const MAX_PAGE_BYTES: usize = 16 << 20;

/// Maximum number of concurrent gets for the keys that were listed without their values, which may be large.
const MAX_GETS: usize = 4;

/// Approximate bytes of listing response per byte of key, since each key appears both as text and in base64.
const RESPONSE_BYTES_PER_KEY_BYTE: usize = 3;

/// Approximate size of the JSON of a GET without its values, in bytes.
const READ_OVERHEAD_BYTES: usize = 512;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(super) struct ListResponse<'a> {
    /// Sorted by partition, then by key. Keys with the same hash tag are therefore in byte order, or its reverse.
    keys: Vec<ListedKey<'a>>,
    /// Cursor for the next request, or null after the last key. More keys may follow even if `keys` is empty.
    next: Option<String>,
}

/// A key. Only in a listing with values, it also has the members of a GET's response.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct ListedKey<'a> {
    /// The key as UTF-8, with invalid bytes replaced.
    key: Cow<'a, str>,
    /// The key in base64.
    key_base64: Base64<'a>,
    #[serde(flatten)]
    #[cfg_attr(test, schemars(with = "Option<response::GetResponse<'static>>"))]
    read: Option<Box<FoundJson<'a>>>,
}

impl ListedKey<'_> {
    pub(super) fn of(key: &Key) -> ListedKey<'_> {
        ListedKey { key: String::from_utf8_lossy(key.as_bytes()), key_base64: Base64(key.as_bytes()), read: None }
    }
}

/// The keys of a response, as far as they have been read.
#[derive(Default)]
struct Listed {
    keys: Vec<Key>,
    /// The result of each key, if the listing has values.
    reads: Vec<ReadResult>,
    read_bytes: usize,
}

/// One request for a page of a listing.
struct Listing<'a> {
    state: &'a AppState,
    requester: &'a Requester,
    request: &'a ListKeys,
    started: Instant,
}

/// Lists the keys of the cluster, one page per request.
pub(super) async fn list(AuthorizedRequest { state, requester, uri, headers }: AuthorizedRequest) -> Result {
    let (request, cursor) = parse(&uri, &headers)?;
    let start = match cursor {
        None => Cursor::start(state.node.ring, &request.prefix),
        Some(cursor) if cursor.ring() == state.node.ring => cursor,
        Some(_) => return Err(ApiError::malformed("the cursor belongs to another cluster")),
    };
    requester.access.check(&Request::ListKeys(request.clone()))?;
    let read = || {
        let listing = Listing { state: &state, requester: &requester, request: &request, started: Instant::now() };
        listing.read(start.clone())
    };
    let ((listed, next), permit) =
        requester.budget(&state.response_memory).read(read, |(listed, _)| listed.bytes()).await?;
    let representation = kv::negotiate_json(&headers);
    let clocks = listed.reads.iter().map(|read| response::vector_clock_for(&state.node, read, representation));
    let clocks: Vec<_> = clocks.collect::<Result<_>>()?;
    let bytes = listed.bytes();
    let encode = move || {
        let mut reads = listed.reads.iter().zip(clocks).map(|(read, clock)| Box::new(FoundJson::of(read, clock)));
        let keys = listed.keys.iter().map(|key| ListedKey { read: reads.next(), ..ListedKey::of(key) }).collect();
        encoding::encode_json(&ListResponse { keys, next: next.as_ref().map(Cursor::to_string) })
    };
    Ok(response::large_json(bytes, permit, encode).await)
}

/// Returns the approximate size of a list of [`ListedKey`]s without values, in bytes.
pub(super) fn listing_bytes(keys: &[Key]) -> usize {
    keys.iter().map(|key| key.as_bytes().len() * RESPONSE_BYTES_PER_KEY_BYTE).sum()
}

/// Parses the filter, the options and the cursor of a listing. The pager fills in the partition later.
fn parse(uri: &Uri, headers: &HeaderMap) -> Result<(ListKeys, Option<Cursor>)> {
    let mut listing = ListKeys::new(Partition(0), Bytes::new(), MAX_PAGE_LIMIT);
    listing.options.timeout_ms = request::deadline(headers)?;
    let (mut start, mut end, mut is_reverse) = Default::default();
    let mut cursor = None;
    let invalid_cursor = |error: CursorError| ApiError::malformed(format!("cursor: {error}"));
    for (name, value) in request::parameters(uri) {
        match name {
            "prefix" => listing.prefix = request::key_part(name, value)?,
            "start" => start = request::key_part(name, value)?,
            "end" => end = request::key_part(name, value)?,
            "reverse" => is_reverse = request::either_of(name, value, ["false", "true"])?,
            "values" => listing.with_values = request::either_of(name, value, ["false", "true"])?,
            "limit" => {
                let limit = request::number(name, value, MAX_PAGE_LIMIT.into())?;
                listing.limit = u16::try_from(limit).expect("at most a page");
            }
            "cursor" => cursor = Some(value.parse().map_err(invalid_cursor)?),
            "r" | request::READ_QUORUM => listing.options.quorum = request::parse_quorum(name, value)?,
            "deadline_ms" => listing.options.timeout_ms = request::number(name, value, u32::MAX)?,
            _ => {
                let known = "prefix, start, end, reverse, values, limit, cursor, r and deadline_ms";
                return Err(request::unknown_parameter(name, known));
            }
        }
    }
    listing.range = KeyRange::new(start, end, is_reverse);
    listing.range.validate(&listing.prefix)?;
    Ok((listing, cursor))
}

impl Listed {
    fn bytes(&self) -> usize {
        listing_bytes(&self.keys) + self.read_bytes
    }
}

impl Listing<'_> {
    /// Reads pages until a limit is reached, and returns the next cursor. Fails only if no progress was made.
    async fn read(self, start: Cursor) -> Result<(Listed, Option<Cursor>)> {
        let workers = self.state.node.workers.for_client(self.requester.client());
        let mut pager = Pager::new(start.clone());
        let mut in_flight = JoinSet::new();
        let mut listed = Listed::default();
        let mut cursor = start.clone();
        // Ignore the limits until there is progress, or the client would resend the same cursor forever.
        while cursor.partition().is_some() && (cursor == start || !self.is_full(&listed)) {
            let Some(page) = pager.take() else {
                while let Some((partition, after)) = pager.next_request() {
                    in_flight.spawn(fetch(workers.clone(), ListKeys { partition, after, ..self.request.clone() }));
                }
                let joined = in_flight.join_next().await.expect("the next page has been requested");
                let (partition, result) = joined.expect("a panic aborts the process");
                pager.on_result(partition, result);
                continue;
            };
            let added = match page {
                Ok(page) => self.add(page, &mut listed, &mut cursor).await,
                Err(error) => Err(error.into()),
            };
            match added {
                Ok(true) => cursor = pager.cursor().clone(),
                Err(error) if cursor == start => return Err(error),
                Ok(false) | Err(_) => break,
            }
        }
        Ok((listed, cursor.partition().map(|_| cursor.clone())))
    }

    /// Adds the keys of a page, and returns whether all of them fit. Otherwise `cursor` is after the last that did.
    async fn add(&self, page: Page, listed: &mut Listed, cursor: &mut Cursor) -> Result<bool> {
        let room = usize::from(self.request.limit) - listed.keys.len();
        let count = page.keys.len();
        if !self.request.with_values {
            listed.keys.extend(page.keys.into_iter().take(room));
            if let Some(last) = listed.keys.last().filter(|_| count > room) {
                *cursor = cursor.after(last.clone());
            }
            return Ok(count <= room);
        }
        let mut reads = pin!(stream::iter(page.into_entries()).map(|entry| self.complete(entry)).buffered(MAX_GETS));
        for index in 0..count {
            if index > 0 && self.is_full(listed) {
                return Ok(false);
            }
            let (key, read) = reads.next().await.expect("each key has a result")?;
            *cursor = cursor.after(key.clone());
            // The key may have been deleted since it was listed.
            if !read.siblings.is_empty() {
                listed.read_bytes += READ_OVERHEAD_BYTES + response::get_size(&read, Representation::Json);
                listed.keys.push(key);
                listed.reads.push(read);
            }
        }
        Ok(true)
    }

    /// Gets a key, unless its page has had the result.
    async fn complete(&self, (key, read): (Key, Option<ReadResult>)) -> Result<(Key, ReadResult)> {
        let read = match read {
            Some(read) => read,
            None => kv::read(self.state, self.requester, self.request.get(key.clone())).await?,
        };
        Ok((key, read))
    }

    fn is_full(&self, listed: &Listed) -> bool {
        listed.keys.len() >= usize::from(self.request.limit)
            || listed.read_bytes >= MAX_PAGE_BYTES
            || self.started.elapsed() >= LIST_TIME_LIMIT
    }
}

async fn fetch(workers: WorkerHandle, listing: ListKeys) -> (Partition, Result<Page, ServerError>) {
    let partition = listing.partition;
    match workers.request(Request::ListKeys(listing)).await {
        Ok(Reply::Keys(page)) => (partition, Ok(page)),
        Ok(other) => unreachable!("unexpected reply to a listing: {other:?}"),
        Err(error) => (partition, Err(error)),
    }
}
