//! The change feed: pages of the keys that have changed, with their current values.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use sloop_wire::limits::{MAX_BATCH_KEYS, MAX_CURSOR_BYTES};
use sloop_wire::message::{ChangedKeys, ListChanges, Reply, Request, RequestOptions, ServerError, Sibling};
use sloop_wire::timeouts::CHANGE_POLL_INTERVAL;
use sloop_wire::types::Key;
use tokio::time::{Instant, sleep_until};

use super::client::Client;
use super::error::{Error, Result};
use super::operation::Entry;

/// A consumer that is behind collects this many keys before it gets them, so that the replicas' reports of one write
/// cost one get.
const MAX_MERGED_KEYS: usize = 8 * 1024;

/// It stops collecting after this time, so that it can save its progress through a long backlog with few keys.
const MAX_MERGE_TIME: Duration = Duration::from_secs(1);

/// Number of keys that are read before anything is known about the size of their values.
const FIRST_SAMPLE_KEYS: usize = 8;

/// Target size of the values on a page.
const PAGE_BYTES: usize = 4 * 1024 * 1024;

/// A feed of the changes to the keys with a given prefix, created by [`Client::changes`].
///
/// It reports which keys have changed, and what they are now. A key may be reported more than once, several writes may
/// be reported as one, and keys have no order. The nodes keep no state for a consumer.
#[derive(Debug)]
#[must_use = "a feed does nothing until its pages are read"]
pub struct Changes {
    client: Client,
    prefix: Bytes,
    has_values: bool,
    /// The position before all keys that have not been returned yet.
    cursor: String,
    /// The keys that have been reported but not returned, shuffled by a hash, and the reply that follows them.
    keys: BTreeSet<(u64, Key)>,
    last_reply: Option<ChangedKeys>,
    sample: Sample,
    stage: Stage,
    poll_at: Instant,
}

/// Whether the consumer has asked to [catch up](Changes::catch_up), and whether a node has heard that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Following,
    Starting,
    CatchingUp,
}

/// The values that have been read since keys were last collected. The keys are shuffled, so these are a fair sample.
#[derive(Debug, Default)]
struct Sample {
    keys: usize,
    bytes: usize,
}

impl Sample {
    /// Returns how many keys to read at once, which at most doubles the sample.
    fn next_batch(&self) -> usize {
        if self.keys == 0 {
            FIRST_SAMPLE_KEYS
        } else {
            (self.keys * PAGE_BYTES / self.bytes.max(1)).clamp(1, self.keys)
        }
    }
}

/// One page of a change feed. It is empty if nothing has changed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ChangePage {
    /// The keys that may have changed.
    pub keys: Vec<Key>,
    /// The result of a get for each of these keys, or nothing if the feed is [without values](Changes::without_values).
    /// A deleted key [is absent](Entry::is_absent).
    pub entries: Vec<Entry>,
    /// The position to save once the page has been applied. It is URL-safe text for [`Changes::after`].
    pub cursor: String,
    /// Whether this and the earlier pages reflect every full write that was acknowledged before the page was requested.
    pub is_complete: bool,
    /// Whether the nodes that responded had no further changes. After [`Changes::catch_up`], it also waits for the
    /// proof.
    pub is_caught_up: bool,
    /// Whether this and the earlier pages reflect every write that was acknowledged, with the default W or more, before
    /// the last call of [`Changes::catch_up`]. It is set on one page.
    pub is_proven: bool,
    /// The names of the nodes that this proof is waiting for.
    pub waiting_for: Vec<String>,
    /// A number that grows while the nodes work on the proof.
    pub progress: u32,
    /// Number of nodes that did not respond, or at least 1 while a log has a gap. Later pages report the rest.
    pub unresponsive: u16,
    /// The [quorum](super::Operation::quorum) with which to get the ordinary keys, or 0 for the default.
    pub quorum: u8,
}

impl Client {
    /// Follows the changes to the keys that start with `prefix`, beginning with all existing ones. Every node needs the
    /// setting `change_retention`.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let node = sloop_testkit::TestNode::start().await?;
    /// # let client = sloop_client::Client::connect(node.addr()).await?;
    /// client.put("product:1", "anchor").await?;
    /// let mut changes = client.changes("product:");
    /// changes.catch_up();
    /// let mut page = changes.next_page().await?;
    /// while !page.is_caught_up {
    ///     page = changes.next_page().await?;
    ///     println!("{:?}", page.entries);
    /// }
    ///
    /// client.delete("product:1").await?;
    /// let page = client.changes("product:").after(page.cursor).next_page().await?;
    /// assert!(page.is_complete && page.entries[0].is_absent());
    /// # Ok(())
    /// # }
    /// ```
    pub fn changes(&self, prefix: impl Into<Bytes>) -> Changes {
        Changes {
            client: self.clone(),
            prefix: prefix.into(),
            has_values: true,
            cursor: String::new(),
            keys: BTreeSet::new(),
            last_reply: None,
            sample: Sample::default(),
            stage: Stage::Following,
            poll_at: Instant::now(),
        }
    }
}

impl Changes {
    /// Continues from the [`ChangePage::cursor`] of an earlier feed with the same prefix. An empty cursor starts with
    /// all existing keys.
    pub fn after(self, cursor: impl Into<String>) -> Changes {
        let stage = if self.stage == Stage::Following { Stage::Following } else { Stage::Starting };
        Changes { cursor: cursor.into(), keys: BTreeSet::new(), last_reply: None, stage, ..self }
    }

    /// Omits the existing keys, and reports only what changes after the first page has been requested.
    pub fn from_now(self) -> Changes {
        self.after(ListChanges::NOW)
    }

    /// Reports only the names of the keys, which saves their gets.
    pub fn without_values(self) -> Changes {
        Changes { has_values: false, ..self }
    }

    /// Asks for a page that [is proven](ChangePage::is_proven) to follow every write that has been acknowledged by now,
    /// even by fallback nodes. That needs all but W - 1 of each partition's replicas and fallbacks. Until they respond,
    /// the pages [name them](ChangePage::waiting_for).
    pub fn catch_up(&mut self) {
        self.stage = Stage::Starting;
    }

    /// Returns the next page. Once the feed has caught up, it returns one every 50 ms, even if it is empty. After an
    /// error or a cancellation, the next call continues without a gap.
    ///
    /// # Errors
    /// [`ServerError::CursorExpired`], [`ServerError::InvalidCursor`] or [`ServerError::ChangesDisabled`], which are
    /// permanent, and the errors of [`Client::get`].
    pub async fn next_page(&mut self) -> Result<ChangePage> {
        let is_fresh = self.keys.is_empty();
        if is_fresh {
            sleep_until(self.poll_at).await;
            self.sample = Sample::default();
            self.collect_keys().await?;
        }
        let reply = self.last_reply.as_ref().expect("a reply has reported the keys");
        let mut entries = Vec::new();
        let mut bytes = 0;
        while self.has_values && bytes < PAGE_BYTES && entries.len() < self.keys.len().min(MAX_BATCH_KEYS) {
            let unread = self.keys.iter().take(MAX_BATCH_KEYS).skip(entries.len());
            let keys = Vec::from_iter(unread.take(self.sample.next_batch()).map(|(_, key)| key.clone()));
            for entry in self.client.get_many_with_quorum(keys, reply.quorum).await {
                let entry = entry?;
                let size: usize = entry.reply().siblings.iter().map(Sibling::bytes).sum();
                self.sample.keys += 1;
                self.sample.bytes += size;
                bytes += size;
                entries.push(entry);
            }
        }
        let count = if self.has_values { entries.len() } else { self.keys.len() };
        let mut keys = Vec::from_iter((0..count).filter_map(|_| Some(self.keys.pop_first()?.1)));
        keys.sort_unstable();
        entries.sort_unstable_by(|a, b| a.key().cmp(b.key()));
        let is_last = self.keys.is_empty();
        if is_last {
            self.cursor.clone_from(&reply.cursor);
        }
        let is_at_end = is_last && !reply.has_more && self.stage != Stage::Starting;
        let status = reply.catch_up.as_ref();
        let is_proven = is_at_end && status.is_some_and(|status| status.is_done);
        if is_proven {
            self.stage = Stage::Following;
        }
        Ok(ChangePage {
            keys,
            entries,
            cursor: self.cursor.clone(),
            is_complete: is_fresh && is_last && reply.is_complete(),
            is_caught_up: is_proven || (is_at_end && status.is_none()),
            is_proven,
            waiting_for: status.map(|status| status.waiting_for.clone()).unwrap_or_default(),
            progress: status.map_or(0, |status| status.progress),
            unresponsive: reply.unresponsive,
            quorum: reply.quorum,
        })
    }

    /// Turns the feed into an endless [`Stream`] of the results of [`Changes::next_page`].
    pub fn into_stream(self) -> impl Stream<Item = Result<ChangePage>> + Send + Unpin + 'static {
        Box::pin(stream::unfold(self, |mut changes| async move { Some((changes.next_page().await, changes)) }))
    }

    /// Requests keys until the feed has caught up, or has enough of them.
    async fn collect_keys(&mut self) -> Result<()> {
        let mut cursor = self.cursor.clone();
        if cursor.len() > MAX_CURSOR_BYTES {
            let reason = format!("the cursor is malformed: it is longer than {MAX_CURSOR_BYTES} bytes");
            return Err(ServerError::InvalidCursor { reason }.into());
        }
        if !self.prefix.is_empty() {
            Key::new(&self.prefix)?;
        }
        // The first page is empty, so that the consumer saves a cursor before its copy has a key that may be deleted.
        let end_at = Instant::now() + if cursor.is_empty() { Duration::ZERO } else { MAX_MERGE_TIME };
        loop {
            let sent_at = Instant::now();
            let mut request = ListChanges { prefix: self.prefix.clone(), cursor, options: RequestOptions::default() };
            if self.stage != Stage::Following {
                request = request.catching_up(self.stage == Stage::Starting);
            }
            let mut reply = match self.client.request(Request::Changes(request)).await? {
                Reply::Changes(reply) => reply,
                other => return Err(Error::unexpected("a request for changes", &other)),
            };
            if self.stage == Stage::Starting {
                self.stage = Stage::CatchingUp;
            }
            let hasher = BuildHasherDefault::<DefaultHasher>::default();
            self.keys.extend(reply.keys.drain(..).map(|key| (hasher.hash_one(key.as_bytes()), key)));
            let has_more = reply.has_more;
            cursor = reply.cursor.clone();
            if self.keys.is_empty() {
                self.cursor.clone_from(&cursor);
            }
            self.last_reply = Some(reply);
            if !has_more {
                self.poll_at = sent_at + CHANGE_POLL_INTERVAL;
            }
            if !has_more || self.keys.len() >= MAX_MERGED_KEYS || Instant::now() >= end_at {
                return Ok(());
            }
        }
    }
}
