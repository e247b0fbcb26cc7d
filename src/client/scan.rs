//! Key listing: a paginated prefix scan over the whole cluster, or a range under one hash tag.

use std::mem::replace;
use std::panic::resume_unwind;

use bytes::Bytes;
use futures_util::stream::{self, Stream, TryStreamExt};
use sloop_wire::message::{KeyRange, ListKeys, Page, Reply, Request, RequestOptions, ServerError};
use sloop_wire::pager::{Cursor, Pager};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, hash_tag};
use tokio::task::JoinSet;

use super::client::Client;
use super::error::{Error, Result};
use super::operation::Entry;

/// Number of keys per page. A core serves no other request while it merges a page: with 1,000 keys per page, a full
/// scan tripled the p99 latency of other clients.
const PAGE_KEYS: u16 = 128;

/// Maximum number of keys on a page with values that need a get of their own. Each may have 10 MiB or more.
const MAX_GETS: usize = 16;

/// A paginated scan of the keys with a given prefix, created by [`Client::list`].
///
/// A listing returns exactly the keys for which a get would have returned a value when their page was read. A key that
/// exists throughout the listing appears exactly once, even while nodes fail or the layout changes. Keys that are
/// written or deleted concurrently may or may not appear. If too few replicas of a partition respond, the listing fails
/// rather than skipping keys.
///
/// Keys are ordered by partition and then by their bytes. The order is stable, but only keys with the same hash tag are
/// sorted lexicographically. Those can be read as a range, with [`Listing::start`], [`Listing::end`] and
/// [`Listing::reverse`].
#[derive(Debug)]
#[must_use = "a listing does nothing until its keys or pages are read"]
pub struct Listing {
    client: Client,
    prefix: Bytes,
    range: KeyRange,
    /// The number of keys that the listing may still return.
    left: usize,
    options: RequestOptions,
    /// The starting position, or `None` to start at the first key.
    start: Option<Cursor>,
    /// Fetches the pages. `None` until the first page is requested.
    pages: Option<PageFetcher>,
}

impl Client {
    /// Lists all keys in the cluster that start with `prefix`. An empty prefix lists every key.
    ///
    /// A prefix with a complete hash tag, such as `{cart:17}/`, reads a single partition. Any other prefix scans every
    /// partition, which suits tools but is too expensive for an application's request path.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use sloop_client::Client;
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = Client::connect(node.addr()).await?;
    /// client.put("{cart:17}/apples", "2").await?;
    /// client.put("{cart:17}/pears", "5").await?;
    /// client.put("user:1", "Ada").await?;
    ///
    /// let mut listing = client.list("{cart:17}/");
    /// let mut items = Vec::new();
    /// while let Some(page) = listing.next_page().await? {
    ///     items.extend(page);
    /// }
    /// assert_eq!(items.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub fn list(&self, prefix: impl Into<Bytes>) -> Listing {
        Listing {
            client: self.clone(),
            prefix: prefix.into(),
            range: KeyRange::default(),
            left: usize::MAX,
            options: RequestOptions::default(),
            start: None,
            pages: None,
        }
    }
}

impl Listing {
    /// Lists only this key and higher ones, in either direction. It is a whole key, including the prefix, which needs a
    /// complete hash tag.
    pub fn start(self, key: impl AsRef<[u8]>) -> Listing {
        let range = KeyRange::new(copy(key.as_ref()), copy(self.range.end()), self.range.is_reverse());
        Listing { range, ..self }
    }

    /// Lists only the keys below this one, in either direction. It is a whole key, including the prefix, which needs a
    /// complete hash tag. An empty key is no bound.
    pub fn end(self, key: impl AsRef<[u8]>) -> Listing {
        let range = KeyRange::new(copy(self.range.start()), copy(key.as_ref()), self.range.is_reverse());
        Listing { range, ..self }
    }

    /// Lists the highest key first. The prefix needs a complete hash tag.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// client.put("{ann}/2027-01-05", "apples").await?;
    /// client.put("{ann}/2027-02-11", "pears").await?;
    ///
    /// let newest = client.list("{ann}/").reverse().limit(10).entries().await?;
    /// assert_eq!(newest[0].value()?.unwrap(), "pears");
    /// # Ok(())
    /// # }
    /// ```
    pub fn reverse(self) -> Listing {
        let range = KeyRange::new(copy(self.range.start()), copy(self.range.end()), true);
        Listing { range, ..self }
    }

    /// Ends the listing after this many keys. Under a hash tag, no more than these are read. [`Listing::cursor`] then
    /// continues after them.
    pub fn limit(self, keys: usize) -> Listing {
        Listing { left: keys, ..self }
    }

    /// Sets the number of replicas to read for each partition. 0 uses the cluster's R. With 1, the listing works with a
    /// single surviving replica, but may miss keys. With [`LOCAL_QUORUM`](crate::LOCAL_QUORUM), it stays in the
    /// client's region.
    pub fn quorum(mut self, replicas: u8) -> Listing {
        self.options.quorum = replicas;
        self
    }

    /// Also lists the linearizable keys whose delete or expiry is not known to be final, which a get may still return.
    /// Use this if you go on to read or delete each key.
    pub fn strict(mut self) -> Listing {
        self.options.strict = true;
        self
    }

    /// Resumes an earlier listing of the same prefix and range from its [`Listing::cursor`].
    pub fn after(mut self, cursor: Cursor) -> Listing {
        self.start = Some(cursor);
        self.pages = None;
        self
    }

    /// Returns the position after the last page, or `None` before the first call to [`Listing::next_page`]. A cursor is
    /// valid on any node of the cluster and does not expire.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.pages.as_ref().map(|pages| pages.pager.cursor()).or(self.start.as_ref())
    }

    /// Returns the next non-empty page of keys, or `None` after the last page. After an error, calling it again retries
    /// from the same position.
    ///
    /// # Errors
    /// [`ServerError::QuorumNotMet`] if too few replicas of a partition respond, [`ServerError::Malformed`] if the
    /// cursor belongs to another cluster or a range has no hash tag, and [`Error::Connection`] or [`Error::Deadline`]
    /// if no node responds.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Key>>> {
        Ok(self.fetch(false).await?.map(|page| page.keys))
    }

    /// Like [`Listing::next_page`], but returns for each key what a get with the listing's quorum would. Small values
    /// arrive with their keys, in the same round trip.
    ///
    /// # Errors
    /// As for [`Listing::next_page`], or for a get.
    pub async fn next_values(&mut self) -> Result<Option<Vec<Entry>>> {
        loop {
            let (before, left) = (self.cursor().cloned(), self.left);
            let Some(mut page) = self.next_entries().await? else { return Ok(None) };
            let unread = page.iter().enumerate().filter(|(_, (_, entry))| entry.is_none());
            if let Some(end) = unread.map(|(index, _)| index).nth(MAX_GETS) {
                page.truncate(end);
                self.start = self.cursor().map(|cursor| cursor.after(page[end - 1].0.clone()));
                self.pages = None;
            }
            // The listing stays before the page until the gets have succeeded.
            let after = (replace(&mut self.start, before), self.pages.take());
            self.left = left;
            let unread = Vec::from_iter(page.iter().filter(|(_, entry)| entry.is_none()).map(|(key, _)| key.clone()));
            let mut got = self.client.get_many_with_quorum(unread, self.options.quorum).await.into_iter();
            let entries = page.into_iter().filter_map(|(_, entry)| entry.map(Ok).or_else(|| got.next()));
            let mut entries: Vec<Entry> = entries.collect::<Result<_>>()?;
            entries.retain(|entry| !entry.is_absent());
            (self.start, self.pages) = after;
            self.left -= entries.len();
            if !entries.is_empty() {
                return Ok(Some(entries));
            }
        }
    }

    /// Returns all remaining keys with their values. Set a [limit](Listing::limit) unless you know that they are few.
    ///
    /// # Errors
    /// As for [`Listing::next_values`].
    pub async fn entries(mut self) -> Result<Vec<Entry>> {
        let mut entries = Vec::new();
        while let Some(page) = self.next_values().await? {
            entries.extend(page);
        }
        Ok(entries)
    }

    /// Like [`Listing::next_page`], but most keys come with what a get with the listing's quorum would have returned.
    /// The caller has to get the others.
    ///
    /// # Errors
    /// As for [`Listing::next_page`].
    #[doc(hidden)]
    pub async fn next_entries(&mut self) -> Result<Option<Vec<(Key, Option<Entry>)>>> {
        let Some(page) = self.fetch(true).await? else { return Ok(None) };
        let entries = page.into_entries().map(|(key, read)| (key.clone(), read.map(|read| Entry::new(key, read))));
        Ok(Some(entries.collect()))
    }

    async fn fetch(&mut self, with_values: bool) -> Result<Option<Page>> {
        self.range.validate(&self.prefix)?;
        if self.left == 0 {
            return Ok(None);
        }
        if self.pages.is_none() {
            self.pages = Some(PageFetcher { pager: Pager::new(self.position().await?), in_flight: JoinSet::new() });
        }
        let pages = self.pages.as_mut().expect("initialized above");
        let prefix = self.prefix.clone();
        // Fetch all keys of a hash tag in one request, up to the protocol's page limit. Values would take too long.
        let limit = if hash_tag(&prefix).is_some() && !with_values { MAX_PAGE_LIMIT } else { PAGE_KEYS };
        let (range, options) = (self.range.clone(), self.options);
        let request = ListKeys { range, with_values, options, ..ListKeys::new(Partition(0), prefix, limit) };
        let Some(mut page) = pages.next(&self.client, &request, self.left).await? else { return Ok(None) };
        if page.keys.len() > self.left {
            page.keys.truncate(self.left);
            self.start = Some(pages.pager.cursor().after(page.keys[self.left - 1].clone()));
            self.pages = None;
        }
        self.left -= page.keys.len();
        Ok(Some(page))
    }

    /// Gives up the rest of the partition for which [`Listing::next_page`] has just failed, and returns it.
    #[doc(hidden)]
    pub fn skip_failed_partition(&mut self) -> Option<Partition> {
        let pager = &mut self.pages.as_mut()?.pager;
        let partition = pager.cursor().partition()?;
        pager.on_result(partition, Ok(Page::default()));
        Some(partition)
    }

    /// Turns the listing into a [`Stream`] of keys, which ends after its first error. To resume after an error or from
    /// a cursor, use [`Listing::next_page`] instead.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// use futures_util::TryStreamExt;
    ///
    /// client.put("cart:1", "Ada").await?;
    /// let mut keys = client.list("cart:").into_stream();
    /// while let Some(key) = keys.try_next().await? {
    ///     client.delete(&key).await?;
    /// }
    /// assert!(client.get("cart:1").await?.is_absent());
    /// # Ok(())
    /// # }
    /// ```
    pub fn into_stream(self) -> impl Stream<Item = Result<Key>> + Send + Unpin + 'static {
        let pages = stream::try_unfold(self, |mut listing| async move {
            let page = listing.next_page().await?;
            Ok::<_, Error>(page.map(|keys| (stream::iter(keys.into_iter().map(Ok)), listing)))
        });
        Box::pin(pages.try_flatten())
    }

    /// Splits the rest of the listing into at most `parts` disjoint listings, which can be read in parallel. A
    /// [limit](Listing::limit) applies to each of them.
    ///
    /// # Errors
    /// Fails if no node responds or the cursor belongs to another cluster.
    pub async fn split(self, parts: usize) -> Result<Vec<Listing>> {
        let part = |cursor| {
            let listing = self.client.list(self.prefix.clone()).limit(self.left).after(cursor);
            Listing { range: self.range.clone(), options: self.options, ..listing }
        };
        Ok(self.position().await?.split(parts).into_iter().map(part).collect())
    }

    /// Returns the cursor at which the listing continues, after checking it against the cluster's ring.
    async fn position(&self) -> Result<Cursor> {
        let known = self.client.table().topology.as_ref().map(|topology| topology.ring);
        let ring = if let Some(ring) = known {
            ring
        } else {
            let info = self.client.info().await?;
            Ring::try_new(info.partitions).ok_or_else(|| Error::unexpected("an info request", &info))?
        };
        match self.cursor() {
            None => Ok(Cursor::start(ring, &self.prefix)),
            Some(cursor) if cursor.ring() == ring => Ok(cursor.clone()),
            Some(_) => {
                let reason = "the cursor belongs to another cluster: restart the listing without it".to_owned();
                Err(ServerError::Malformed { reason }.into())
            }
        }
    }
}

fn copy(bound: &[u8]) -> Bytes {
    Bytes::copy_from_slice(bound)
}

/// Prefetches the pages of a listing.
#[derive(Debug)]
struct PageFetcher {
    pager: Pager<Error>,
    in_flight: JoinSet<(Partition, Result<Page>)>,
}

impl PageFetcher {
    /// Returns the next non-empty page. `left` is the number of keys that the caller still needs.
    async fn next(&mut self, client: &Client, request: &ListKeys, left: usize) -> Result<Option<Page>> {
        while self.pager.cursor().partition().is_some() {
            let page = self.pager.take().transpose()?;
            // Prefetch the following pages while the caller processes this one.
            let needed = left.saturating_sub(page.as_ref().map_or(0, |page| page.keys.len()));
            let limit = u16::try_from(needed).unwrap_or(u16::MAX).min(request.limit);
            while limit > 0
                && let Some((partition, after)) = self.pager.next_request()
            {
                let client = client.clone();
                let keys = ListKeys { partition, after, limit, ..request.clone() };
                self.in_flight.spawn(async move { (partition, fetch_page(&client, keys).await) });
            }
            match page {
                Some(page) if !page.keys.is_empty() => return Ok(Some(page)),
                Some(_) => {}
                None => match self.in_flight.join_next().await.expect("the next page has been requested") {
                    Ok((partition, result)) => self.pager.on_result(partition, result),
                    Err(error) => resume_unwind(error.into_panic()),
                },
            }
        }
        Ok(None)
    }
}

async fn fetch_page(client: &Client, keys: ListKeys) -> Result<Page> {
    match client.request(Request::ListKeys(keys)).await? {
        Reply::Keys(page) => Ok(page),
        other => Err(Error::unexpected("a listing", &other)),
    }
}
