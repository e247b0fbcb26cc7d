//! Reads all keys of a listing with their values.

use std::mem;

use sloop_client::{Client, Entry, Key, Listing, Result};
use sloop_wire::ring::Partition;

use super::retry::{Retries, with_retries};

/// Maximum number of keys in a batch.
const MAX_BATCH_KEYS: usize = 100;

/// Target size of the values in a batch.
const TARGET_BATCH_BYTES: usize = 4 * 1024 * 1024;

/// Iterates over the keys of a listing with their values, in hash order. That order is the same on every cluster,
/// regardless of its partitions and nodes.
pub(super) struct Entries {
    client: Client,
    listing: Listing,
    quorum: u8,
    /// The first page of the next partition, if it has already been fetched.
    page: Vec<Key>,
    /// The remaining keys of the current partition, in reverse order.
    keys: Vec<Key>,
    /// Size of the next batch.
    batch_size: usize,
}

impl Entries {
    /// Prepares to read from the whole cluster, even if its default quorum is a local one.
    pub(super) async fn open(client: &Client, listing: Listing) -> Result<Entries> {
        let quorum = with_retries(|| client.cluster_wide_quorum()).await?;
        let listing = listing.quorum(quorum);
        Ok(Entries { client: client.clone(), listing, quorum, page: vec![], keys: vec![], batch_size: 1 })
    }

    /// Returns the next batch of live keys, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Entry>>> {
        if self.keys.is_empty() {
            self.keys = self.next_partition().await?;
            // The sort is stable, so keys with the same hash stay in listing order.
            self.keys.sort_by_key(Key::ring_hash);
            self.keys.reverse();
        }
        let mut batch = self.keys.split_off(self.keys.len().saturating_sub(self.batch_size));
        if batch.is_empty() {
            return Ok(None);
        }
        batch.reverse();
        let mut entries: Vec<Entry> = with_retries(|| async {
            self.client.get_many_with_quorum(&batch, self.quorum).await.into_iter().collect()
        })
        .await?;
        let bytes: usize = entries.iter().flat_map(Entry::siblings).map(|sibling| sibling.value.len()).sum();
        // Batches grow gradually but shrink immediately, so that large values fit in memory.
        self.batch_size =
            (batch.len() * TARGET_BATCH_BYTES / bytes.max(1)).clamp(1, MAX_BATCH_KEYS.min(2 * self.batch_size));
        entries.retain(|entry| !entry.is_absent());
        Ok(Some(entries))
    }

    /// Returns all keys of the next non-empty partition, in byte order.
    async fn next_partition(&mut self) -> Result<Vec<Key>> {
        let mut keys = mem::take(&mut self.page);
        while let Some(page) = self.next_page().await? {
            if !keys.is_empty() && self.partition(&keys) != self.partition(&page) {
                self.page = page;
                break;
            }
            keys.extend(page);
        }
        Ok(keys)
    }

    fn partition(&self, keys: &[Key]) -> Option<Partition> {
        Some(self.listing.cursor()?.ring().partition(keys.first()?))
    }

    async fn next_page(&mut self) -> Result<Option<Vec<Key>>> {
        let mut retries = Retries::default();
        loop {
            match self.listing.next_page().await {
                Err(error) => retries.wait(error).await?,
                page => return page,
            }
        }
    }
}
