//! Writes and deletes many keys as fast as possible, without recording a history.

use std::net::SocketAddr;
use std::time::Duration;

use sloop_client::{Client, ClientConfig};
use tokio::task::JoinSet;

use crate::machine::runtime;

const BATCH_KEYS: usize = 200;
const CONCURRENT_DELETES: usize = 16;

/// Puts each key. Its value is its index, padded with spaces to `bytes` bytes.
pub(super) fn put_all(nodes: &[SocketAddr], keys: impl Iterator<Item = String>, bytes: usize) {
    let mut entries = keys.enumerate().map(|(i, key)| (key, format!("{i:bytes$}"))).peekable();
    runtime().block_on(async {
        let client = connect(nodes).await;
        while entries.peek().is_some() {
            for result in client.put_many(entries.by_ref().take(BATCH_KEYS)).await {
                result.unwrap();
            }
        }
    });
}

pub(super) fn delete_all(nodes: &[SocketAddr], keys: impl Iterator<Item = String>) {
    runtime().block_on(async {
        let client = connect(nodes).await;
        let mut deletes = JoinSet::new();
        for key in keys {
            let client = client.clone();
            deletes.spawn(async move { client.delete(&key).await.unwrap_or_else(|error| panic!("{key}: {error}")) });
            if deletes.len() == CONCURRENT_DELETES {
                deletes.join_next().await.expect("a delete is in flight").unwrap();
            }
        }
        deletes.join_all().await;
    });
}

async fn connect(nodes: &[SocketAddr]) -> Client {
    let mut config = ClientConfig::new(nodes.iter().map(SocketAddr::to_string).collect::<Vec<_>>());
    config.deadline = Duration::from_secs(10);
    config.connect().await.expect("a ready node accepts connections")
}
