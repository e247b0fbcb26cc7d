//! Finds the keys that an incremental backup has to save.

use std::collections::BTreeSet;

use sloop_client::{Changes, Client, Error, Key, ServerError};

use super::chain;
use crate::command::{CliError, print_stderr};
use crate::data::changes::{feed_error, next_page};
use crate::data::retry::with_retries;

/// Approximate memory for the keys of one round. A key is read once per round, however often it has changed.
const MAX_ROUND_BYTES: usize = 64 * 1024 * 1024;

/// Returns the cursor for a full backup that is about to start, or `None` if the cluster has no change feed.
pub(super) async fn current_cursor(client: &Client, prefix: &[u8]) -> Option<String> {
    match client.changes(prefix.to_vec()).from_now().without_values().next_page().await {
        Ok(page) => Some(page.cursor),
        Err(Error::Server(ServerError::ChangesDisabled { .. } | ServerError::NotFinalized { .. })) => None,
        Err(error) => {
            print_stderr(&format!("sloop: note: no incremental backup can follow this one: {error}"));
            None
        }
    }
}

/// Iterates over the keys that have changed since a cursor, in rounds of bounded size.
pub(super) struct ChangedKeyReader {
    feed: Changes,
    /// The position after the keys that have been returned.
    pub(super) cursor: String,
    /// The R for reading the keys: the cluster's own, but at least a majority.
    pub(super) quorum: u8,
    majority: u8,
    is_caught_up: bool,
}

impl ChangedKeyReader {
    pub(super) async fn open(client: &Client, prefix: &[u8], cursor: String) -> Result<ChangedKeyReader, CliError> {
        // The reply to any get reports N and R.
        let key = if prefix.is_empty() { b"a" } else { prefix };
        let quorum = with_retries(|| client.cluster_wide_quorum()).await?;
        let get = || if key.starts_with(b"=") { client.get(key) } else { client.get(key).quorum(quorum) };
        let entry = with_retries(get).await?;
        let majority = entry.quorum_report().n / 2 + 1;
        let quorum = entry.quorum_report().required.max(majority);
        let feed = client.changes(prefix.to_vec()).after(cursor.clone()).without_values();
        Ok(ChangedKeyReader { feed, cursor, quorum, majority, is_caught_up: false })
    }

    /// Returns the distinct keys of the next round, or `None` once it has caught up.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Key>>, CliError> {
        if self.is_caught_up {
            return Ok(None);
        }
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        while !self.is_caught_up && bytes < MAX_ROUND_BYTES {
            let page = Box::pin(next_page(&mut self.feed, false)).await.map_err(explain)?;
            // Otherwise, one of the replicas that have acknowledged a write has reported it.
            if page.is_caught_up && page.unresponsive >= u16::from(self.majority) {
                return Err(CliError::failure(format!(
                    "{} of the nodes did not respond, so changes could be missing: start them, or omit --since",
                    page.unresponsive
                )));
            }
            for key in page.keys {
                let size = size_of::<Key>() + key.as_bytes().len();
                if keys.insert(key) {
                    bytes += size;
                }
            }
            self.cursor = page.cursor;
            self.is_caught_up = page.is_caught_up;
        }
        Ok(Some(Vec::from_iter(keys)))
    }
}

fn explain(error: Error) -> CliError {
    let error = match error {
        Error::Server(ServerError::CursorExpired) => CliError::negative(
            "the cursor of the earlier backup has expired, because it is older than `change_retention`, or several \
             nodes have left or lost their change logs since",
        ),
        Error::Server(ServerError::InvalidCursor { .. }) => {
            CliError::usage("the earlier backup was taken from another cluster")
        }
        _ => feed_error(error),
    };
    error.with_hint(chain::FULL_BACKUP_HINT)
}
