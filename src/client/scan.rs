//! Key listing: a paginated prefix scan over the whole cluster.

use std::panic::resume_unwind;

use bytes::Bytes;
use futures_util::stream::{self, Stream, TryStreamExt};
use sloop_wire::message::{ListKeys, Page, Reply, Request, RequestOptions, ServerError};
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

/// A paginated scan of the keys with a given prefix, created by [`Client::list`].
///
/// A listing returns exactly the keys for which a get would have returned a value when their page was read. A key that
/// exists throughout the listing appears exactly once, even while nodes fail or the layout changes. Keys that are
/// written or deleted concurrently may or may not appear. If too few replicas of a partition respond, the listing fails
/// rather than skipping keys.
///
/// Keys are ordered by partition and then by their bytes. The order is stable, but only keys with the same hash tag are
/// sorted lexicographically.
#[derive(Debug)]
#[must_use = "a listing does nothing until its keys or pages are read"]
pub struct Listing {
    client: Client,
    prefix: Bytes,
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
            options: RequestOptions::default(),
            start: None,
            pages: None,
        }
    }
}

impl Listing {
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

    /// Resumes an earlier listing of the same prefix from its [`Listing::cursor`].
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
    /// cursor belongs to another cluster, and [`Error::Connection`] or [`Error::Deadline`] if no node responds.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Key>>> {
        Ok(self.fetch(false).await?.map(|page| page.keys))
    }

    /// Like [`Listing::next_page`], but most keys come with what a get with the listing's quorum would have returned.
    /// The caller has to get the others.
    ///
    /// # Errors
    /// As for [`Listing::next_page`].
    #[doc(hidden)]
    pub async fn next_entries(&mut self) -> Result<Option<Vec<(Key, Option<Entry>)>>> {
        let Some(page) = self.fetch(true).await? else { return Ok(None) };
        let mut reads = page.reads.into_iter().peekable();
        let entries = page.keys.into_iter().map(|key| {
            let entry = reads.next_if(|(read, _)| *read == key).map(|(key, result)| Entry::new(key, result));
            (key, entry)
        });
        Ok(Some(entries.collect()))
    }

    async fn fetch(&mut self, with_values: bool) -> Result<Option<Page>> {
        if self.pages.is_none() {
            self.pages = Some(PageFetcher { pager: Pager::new(self.position().await?), in_flight: JoinSet::new() });
        }
        let pages = self.pages.as_mut().expect("initialized above");
        let prefix = self.prefix.clone();
        // Fetch all keys of a hash tag in one request, up to the protocol's page limit. Values would take too long.
        let limit = if hash_tag(&prefix).is_some() && !with_values { MAX_PAGE_LIMIT } else { PAGE_KEYS };
        let request =
            ListKeys { partition: Partition(0), prefix, after: None, limit, with_values, options: self.options };
        pages.next(&self.client, &request).await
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

    /// Splits the rest of the listing into at most `parts` disjoint listings, which can be read in parallel.
    ///
    /// # Errors
    /// Fails if no node responds or the cursor belongs to another cluster.
    pub async fn split(self, parts: usize) -> Result<Vec<Listing>> {
        let part = |cursor| Listing { options: self.options, ..self.client.list(self.prefix.clone()) }.after(cursor);
        Ok(self.position().await?.split(parts).into_iter().map(part).collect())
    }

    /// Returns the cursor at which the listing continues, after checking it against the cluster's ring.
    async fn position(&self) -> Result<Cursor> {
        let info = self.client.info().await?;
        let ring = Ring::try_new(info.partitions).ok_or_else(|| Error::unexpected("an info request", &info))?;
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

/// Prefetches the pages of a listing.
#[derive(Debug)]
struct PageFetcher {
    pager: Pager<Error>,
    in_flight: JoinSet<(Partition, Result<Page>)>,
}

impl PageFetcher {
    /// Returns the next non-empty page.
    async fn next(&mut self, client: &Client, request: &ListKeys) -> Result<Option<Page>> {
        while self.pager.cursor().partition().is_some() {
            let page = self.pager.take().transpose()?;
            // Prefetch the following pages while the caller processes this one.
            while let Some((partition, after)) = self.pager.next_request() {
                let client = client.clone();
                let keys = ListKeys { partition, after, ..request.clone() };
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
