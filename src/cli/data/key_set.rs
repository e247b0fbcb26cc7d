//! The two sides of comparing a source with a cluster: the keys that the source has, and those that the cluster has.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use sloop_client::{Client, Entry, Key, Listing, WallTime};

use super::catch_up::pass_barrier;
use super::retry::{Retries, with_retries};
use super::run::key_error;
use crate::command::CliError;

/// Number of keys that are read concurrently.
const READ_BATCH_KEYS: usize = 256;

/// How far apart two clocks may be, in milliseconds. A key that expires within this time may be gone already.
pub(super) const CLOCK_TOLERANCE_MS: i64 = 1_000;

/// A set of keys in 16 bytes each. Its hashes are seeded at random, so no two keys collide in practice.
#[derive(Default)]
pub(super) struct KeySet {
    hasher: RandomState,
    hashes: BTreeSet<[u64; 2]>,
}

impl KeySet {
    /// Returns whether the key is new.
    pub(super) fn insert(&mut self, key: impl AsRef<[u8]>) -> bool {
        self.hashes.insert(self.hash(key.as_ref()))
    }

    pub(super) fn contains(&self, key: impl AsRef<[u8]>) -> bool {
        self.hashes.contains(&self.hash(key.as_ref()))
    }

    pub(super) fn len(&self) -> usize {
        self.hashes.len()
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        [0_u8, 1].map(|half| self.hasher.hash_one((half, key)))
    }
}

/// Returns the keys with this prefix that `is_selected` accepts, and that have a value. The listing reflects every
/// write from before its start, and survives outages.
pub(super) async fn find_keys(
    client: &Client,
    prefix: &[u8],
    mut is_selected: impl FnMut(&Key) -> bool,
) -> Result<Vec<Key>, CliError> {
    let mut listing = Box::pin(FullListing::start(client, prefix)).await?;
    let mut keys = vec![];
    while let Some(page) = listing.next_page().await? {
        keys.extend(page.into_iter().filter(&mut is_selected));
    }
    live_keys(client, &keys).await
}

/// Returns those keys that have a value which is not about to expire. A listing also has expired linearizable keys.
pub(super) async fn live_keys(client: &Client, keys: &[Key]) -> Result<Vec<Key>, CliError> {
    let mut live = vec![];
    if keys.is_empty() {
        return Ok(live);
    }
    let quorum = with_retries(|| client.cluster_wide_quorum()).await?;
    let soon = UNIX_EPOCH + Duration::from_millis(cluster_time(client).await?.offset_by(CLOCK_TOLERANCE_MS).0);
    for keys in keys.chunks(READ_BATCH_KEYS) {
        for entry in read_keys(client, keys, quorum).await? {
            if !entry.is_absent() && entry.expires_at().is_none_or(|time| time > soon) {
                live.push(entry.key().clone());
            }
        }
    }
    Ok(live)
}

/// Reads keys concurrently, and waits for the end of an outage.
pub(super) async fn read_keys(client: &Client, keys: &[Key], quorum: u8) -> Result<Vec<Entry>, CliError> {
    let get = |key: &Key| if key.is_linearizable() { client.get(key) } else { client.get(key).strict().quorum(quorum) };
    let entries = join_all(keys.iter().map(|key| with_retries(move || get(key)))).await;
    keys.iter().zip(entries).map(|(key, entry)| entry.map_err(|error| key_error(key, &error))).collect()
}

/// Returns the time by which keys expire. The local clock may be wrong.
pub(super) async fn cluster_time(client: &Client) -> Result<WallTime, CliError> {
    Ok(WallTime(with_retries(|| client.info()).await?.time_ms))
}

struct FullListing(Listing);

impl FullListing {
    async fn start(client: &Client, prefix: &[u8]) -> Result<FullListing, CliError> {
        let proven = pass_barrier(client, prefix).await?;
        let quorum = with_retries(|| client.cluster_wide_quorum()).await?.max(proven);
        Ok(FullListing(client.list(prefix.to_vec()).strict().quorum(quorum)))
    }

    async fn next_page(&mut self) -> Result<Option<Vec<Key>>, CliError> {
        let mut retries = Retries::default();
        loop {
            match self.0.next_page().await {
                Ok(page) => return Ok(page),
                Err(error) => retries.wait(error).await?,
            }
        }
    }
}
