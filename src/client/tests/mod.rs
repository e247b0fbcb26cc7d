//! Tests of the client against in-memory nodes with fault injection.

mod batches;
mod changes;
mod connections;
mod edits;
mod fields;
mod linearizable;
mod listings;
mod locks;
mod logging;
mod python;
mod retries;
mod routing;
mod siblings;
mod slow_links;

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_testkit::{Fault, ReceivedRequest, TestCluster, TestNode, ignore_stalls};
use sloop_wire::limits::MAX_VALUE_BYTES;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(30);

async fn start_node() -> (TestNode, Client) {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let client = Client::connect(node.addr()).await.unwrap();
    (node, client)
}

/// Connects to `nodes` with a configuration that `configure` has adjusted.
async fn connect(nodes: impl IntoAddrs, configure: impl FnOnce(&mut ClientConfig)) -> Client {
    ignore_stalls();
    let mut config = ClientConfig::new(nodes);
    configure(&mut config);
    config.connect().await.unwrap()
}

/// Starts a cluster and a client whose only seed is node 0.
async fn start_cluster(nodes: usize, cores: u16, configure: impl FnOnce(&mut ClientConfig)) -> (TestCluster, Client) {
    let cluster = TestCluster::start(nodes, cores).await.unwrap();
    let client = connect(cluster.addr(0), |config| {
        // Tests count requests, and a busy machine would cause extra hedged ones.
        config.hedge_percent = 0;
        configure(config);
    })
    .await;
    (cluster, client)
}

async fn value(client: &Client, key: &str) -> Option<Vec<u8>> {
    client.get(key).await.unwrap().value().unwrap().map(|value| value.to_vec())
}

#[tokio::test]
async fn put_get_delete_round_trip() {
    let (_node, client) = start_node().await;
    assert!(client.get("a").await.unwrap().is_absent());

    let written = client.put("a", "1").await.unwrap();
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
    let again = client.put("a", "").await.unwrap();
    assert_eq!(again.superseded[..], [written.dot]);
    assert_eq!(value(&client, "a").await, Some(vec![]), "an empty value is a value");

    let deleted = client.delete("a").await.unwrap();
    assert_eq!(deleted.superseded[..], [again.dot]);
    assert!(client.get("a").await.unwrap().is_absent());
    let versions = client.local_versions("a").await.unwrap().versions;
    assert_eq!((versions.len(), versions[0].value.is_none()), (1, true), "the tombstone is listed");
}

#[tokio::test]
async fn concurrent_tasks_get_their_own_responses() {
    let (_node, client) = start_node().await;
    let mut tasks = JoinSet::new();
    for n in 0..500 {
        let client = client.clone();
        tasks.spawn(async move {
            let key = format!("key {n}");
            client.put(&key, format!("value {n}")).await.unwrap();
            assert_eq!(value(&client, &key).await, Some(format!("value {n}").into_bytes()));
        });
    }
    tasks.join_all().await;
}

#[tokio::test]
async fn invalid_sizes_are_rejected_before_sending() {
    let (node, client) = start_node().await;
    drop(node);
    let error = client.put("", "1").await.unwrap_err();
    assert_eq!(error.to_string(), "key has 0 bytes, but must have 1 to 1040");
    let error = client.put("a", vec![0; MAX_VALUE_BYTES + 1]).await.unwrap_err();
    assert_eq!(error.to_string(), "value has 10485761 bytes, but must have 0 to 10485760");
    assert!(!error.may_have_written());
}
