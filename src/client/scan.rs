//! Lists the keys of the cluster.

use std::panic::resume_unwind;

use bytes::Bytes;
use sloop_wire::message::{ListKeys, Page, Reply, Request, RequestOptions, ServerError};
use sloop_wire::pager::{Cursor, Pager};
use sloop_wire::request::MAX_PAGE_LIMIT;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Key, hash_tag};
use tokio::task::JoinSet;

use super::client::Client;
use super::error::{Error, Result};

/// Keys on a page. A core needs some 5 us for each key, and other clients wait so long: with 1,000 keys on a page, a
/// listing of the whole cluster made their p99 three times as long.
const PAGE_KEYS: u16 = 64;

/// All keys that begin with a prefix, page by page. [`Client::list`] creates a listing.
///
/// A listing shows exactly the keys of which a get would have shown a value while their page was read. So a key that
/// was there before the listing began, and that nobody touches, appears exactly once, also while nodes fail or the
/// layout changes. Keys that are written or deleted meanwhile may appear or not. If too few owners of some keys
/// respond, the listing fails. It never leaves a gap.
///
/// The order is by partition, then by key. It is stable, but only keys with the same tag are in the order of their
/// bytes.
#[derive(Debug)]
#[must_use = "a listing asks for keys when `next_page` is called"]
pub struct Listing {
    client: Client,
    prefix: Bytes,
    quorum: u8,
    /// Where the listing begins; `None` for the first key.
    start: Option<Cursor>,
    /// `None` before the first page.
    pages: Option<PageFetcher>,
}

impl Client {
    /// Lists all keys of the cluster that begin with `prefix`. An empty prefix lists all keys.
    ///
    /// A prefix with a whole tag, such as `{cart:17}/`, is one request to one node. Any other prefix asks for all
    /// partitions of the cluster: that is for tools, not for each request of a web application.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use sloop_client::Client;
    /// # let node = sloop_testkit::Node::start().await?;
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
        Listing { client: self.clone(), prefix: prefix.into(), quorum: 0, start: None, pages: None }
    }
}

impl Listing {
    /// Waits for this many owners of each key; 0 is R of the cluster. With 1, the listing also works if one copy is all
    /// that is left, but then keys can be missing.
    pub fn quorum(mut self, owners: u8) -> Listing {
        self.quorum = owners;
        self
    }

    /// Continues an earlier listing of the same prefix, at the position that its [`Listing::cursor`] returned.
    pub fn after(mut self, cursor: Cursor) -> Listing {
        self.start = Some(cursor);
        self.pages = None;
        self
    }

    /// The position after the last page; `None` before the first call of [`Listing::next_page`]. A listing on any node
    /// continues from there, also days later.
    pub fn cursor(&self) -> Option<&Cursor> {
        self.pages.as_ref().map(|pages| pages.pager.cursor()).or(self.start.as_ref())
    }

    /// The keys of the next page, at least one; `None` after the last page. After an error, call this again to retry
    /// from the same position.
    ///
    /// # Errors
    /// Any [`Error`]: [`Failure::QuorumNotMet`] if too few owners of some keys respond.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Key>>> {
        if self.pages.is_none() {
            self.pages = Some(PageFetcher { pager: Pager::new(self.position().await?), in_flight: JoinSet::new() });
        }
        let pages = self.pages.as_mut().expect("they are there now");
        let prefix = self.prefix.clone();
        let terms = RequestOptions { quorum: self.quorum, ..RequestOptions::default() };
        // All keys of a tag come in one request, if a page can have so many.
        let limit = if hash_tag(&prefix).is_some() { MAX_PAGE_LIMIT } else { PAGE_KEYS };
        let request = ListKeys { partition: Partition(0), prefix, after: None, limit, options: terms };
        pages.next(&self.client, &request).await
    }

    /// Splits the rest of the listing into at most `parts` listings without a common key, so that several tasks can
    /// read at the same time.
    ///
    /// # Errors
    /// Any [`Error`] if no node responds.
    pub async fn split(self, parts: usize) -> Result<Vec<Listing>> {
        let part = |cursor| self.client.list(self.prefix.clone()).quorum(self.quorum).after(cursor);
        Ok(self.position().await?.split(parts).into_iter().map(part).collect())
    }

    /// Where the listing continues.
    async fn position(&self) -> Result<Cursor> {
        let info = self.client.info().await?;
        let ring = Ring::try_new(info.partitions).ok_or_else(|| Error::unexpected("an info request", &info))?;
        match self.cursor() {
            None => Ok(Cursor::start(ring, &self.prefix)),
            Some(cursor) if cursor.ring() == ring => Ok(cursor.clone()),
            Some(_) => {
                let reason = "the cursor belongs to another cluster: begin the listing again without it".to_owned();
                Err(ServerError::Malformed { reason }.into())
            }
        }
    }
}

/// The pages of a listing that were asked for.
#[derive(Debug)]
struct PageFetcher {
    pager: Pager<Error>,
    in_flight: JoinSet<(Partition, Result<Page>)>,
}

impl PageFetcher {
    /// The keys of the next page that has any.
    async fn next(&mut self, client: &Client, request: &ListKeys) -> Result<Option<Vec<Key>>> {
        while self.pager.cursor().partition().is_some() {
            let page = self.pager.take().transpose()?;
            // The next pages are read while the caller uses this one.
            while let Some((partition, after)) = self.pager.next_request() {
                let client = client.clone();
                let keys = ListKeys { partition, after, ..request.clone() };
                self.in_flight.spawn(async move { (partition, fetch_page(&client, keys).await) });
            }
            match page {
                Some(page) if !page.keys.is_empty() => return Ok(Some(page.keys)),
                Some(_) => {}
                None => match self.in_flight.join_next().await.expect("the next page was asked for") {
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
