//! Finds the keys that an incremental backup has to save.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_client::{Changes, Client, Error, Key, ServerError};
use tokio::time::{Instant, sleep};

use super::chain;
use crate::command::{CliError, print_stderr};
use crate::data::catch_up::{CatchUp, name_down_nodes, next_page};
use crate::data::changes::feed_error;
use crate::data::retry::RETRY_DELAY;

/// Approximate memory for the keys of one round. A key is read once per round, however often it has changed.
const MAX_ROUND_BYTES: usize = 64 * 1024 * 1024;

/// How long a new cursor waits for nodes that are slow, but not known to be down.
const SLOW_NODE_WAIT: Duration = Duration::from_secs(10);

/// Returns the cursor for a full backup that is about to start, or `None` if the cluster has no change feed.
pub(super) async fn current_cursor(client: &Client, prefix: &[u8]) -> Option<String> {
    match Box::pin(cursor_of_all_nodes(client, prefix)).await {
        Ok(cursor) => Some(cursor),
        Err(Error::Server(ServerError::ChangesDisabled { .. })) => None,
        Err(error) => {
            print_stderr(&format!("sloop: note: no incremental backup can follow this one: {error}"));
            None
        }
    }
}

/// Returns a cursor for now. A node that it skips counts as down in the next backup, so slow ones get a second chance.
async fn cursor_of_all_nodes(client: &Client, prefix: &[u8]) -> Result<String, Error> {
    let deadline = Instant::now() + SLOW_NODE_WAIT;
    loop {
        let page = next_page(client, &mut client.changes(prefix.to_vec()).from_now().without_values(), false).await?;
        let skipped = usize::from(page.unresponsive);
        if skipped == 0
            || Instant::now() >= deadline
            || client.down_nodes().await.is_ok_and(|down| down.len() >= skipped)
        {
            return Ok(page.cursor);
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Iterates over the keys that have changed since a cursor, in rounds of bounded size.
pub(super) struct ChangedKeyReader {
    client: Client,
    feed: Changes,
    catch_up: CatchUp,
    /// The position after the keys that have been returned.
    pub(super) cursor: String,
    /// The R for reading the keys.
    pub(super) quorum: u8,
    is_caught_up: bool,
}

impl ChangedKeyReader {
    pub(super) fn new(client: &Client, prefix: &[u8], cursor: String) -> ChangedKeyReader {
        let mut feed = client.changes(prefix.to_vec()).after(cursor.clone()).without_values();
        feed.catch_up();
        let catch_up = CatchUp::default();
        ChangedKeyReader { client: client.clone(), feed, catch_up, cursor, quorum: 0, is_caught_up: false }
    }

    /// Returns the distinct keys of the next round, or `None` once it has caught up.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Key>>, CliError> {
        if self.is_caught_up {
            return Ok(None);
        }
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        while !self.is_caught_up && bytes < MAX_ROUND_BYTES {
            let page = match Box::pin(next_page(&self.client, &mut self.feed, false)).await {
                Ok(page) => page,
                Err(error) => return Err(name_down_nodes(&self.client, explain(error)).await),
            };
            let is_done = self.catch_up.is_done(&page);
            self.is_caught_up = is_done.map_err(|error| error.with_hint(chain::FULL_BACKUP_HINT))?;
            for key in page.keys {
                let size = size_of::<Key>() + key.as_bytes().len();
                if keys.insert(key) {
                    bytes += size;
                }
            }
            self.cursor = page.cursor;
            self.quorum = page.quorum;
        }
        // In the order of their names, a batch that has grown on small values could meet only large ones.
        let mut keys = Vec::from_iter(keys);
        keys.sort_by_key(Key::ring_hash);
        Ok(Some(keys))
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
