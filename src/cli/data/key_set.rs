//! The two sides of comparing a source with a cluster: the keys that the source has, and those that the cluster has.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use sloop_client::{Client, Key, Listing};

use super::catch_up::pass_barrier;
use super::retry::{Retries, with_retries};
use crate::command::CliError;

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

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.hashes.contains(&self.hash(key.as_bytes()))
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        [0_u8, 1].map(|half| self.hasher.hash_one((half, key)))
    }
}

/// A listing that reflects every write from before its start, and survives outages.
pub(super) struct FullListing(Listing);

impl FullListing {
    pub(super) async fn start(client: &Client, prefix: &[u8]) -> Result<FullListing, CliError> {
        let proven = pass_barrier(client, prefix).await?;
        let quorum = with_retries(|| client.cluster_wide_quorum()).await?.max(proven);
        Ok(FullListing(client.list(prefix.to_vec()).strict().quorum(quorum)))
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<Key>>, CliError> {
        let mut retries = Retries::default();
        loop {
            match self.0.next_page().await {
                Ok(page) => return Ok(page),
                Err(error) => retries.wait(error).await?,
            }
        }
    }
}
