//! The client against the in-memory node, which fails on request.

mod batches;
mod connections;
mod listings;
mod python;
mod retries;
mod routing;
mod siblings;

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_testkit::{Fault, ReceivedRequest, TestCluster, TestNode, ignore_stalls};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::*;

const VALUE_MAX: usize = 10 * 1024 * 1024;
const LIMIT: Duration = Duration::from_secs(30);

async fn pair() -> (TestNode, Client) {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let client = Client::connect(node.addr()).await.unwrap();
    (node, client)
}

async fn with(node: &TestNode, change: impl FnOnce(&mut ClientConfig)) -> Client {
    ignore_stalls();
    let mut options = ClientConfig::new(node.addr());
    change(&mut options);
    options.connect().await.unwrap()
}

/// A cluster of so many nodes of so many cores, and a client that was told of the first.
async fn cluster(nodes: usize, cores: u16, change: impl FnOnce(&mut ClientConfig)) -> (TestCluster, Client) {
    ignore_stalls();
    let cluster = TestCluster::start(nodes, cores).await.unwrap();
    let mut options = ClientConfig::new(cluster.addr(0));
    // Tests count the requests that nodes get, on machines that may be busy.
    options.hedge_percent = 0;
    change(&mut options);
    let client = options.connect().await.unwrap();
    (cluster, client)
}

async fn value(client: &Client, key: &str) -> Option<Vec<u8>> {
    let entry = client.get(key).await.unwrap();
    assert!(entry.siblings().len() <= 1, "{key} has siblings: {:?}", entry.siblings());
    entry.latest().map(|sibling| sibling.value.as_bytes().to_vec())
}

#[tokio::test]
async fn what_is_put_is_got_and_what_is_deleted_is_gone() {
    let (_node, client) = pair().await;
    assert!(client.get("a").await.unwrap().is_absent());

    let written = client.put("a", "1").await.unwrap();
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
    let again = client.put("a", "").await.unwrap();
    assert_eq!(again.superseded[..], [written.dot]);
    assert_eq!(value(&client, "a").await, Some(vec![]), "an empty value is a value");

    let deleted = client.delete("a").await.unwrap();
    assert_eq!(deleted.superseded[..], [again.dot]);
    assert!(client.get("a").await.unwrap().is_absent());
    let copies = client.local_versions("a").await.unwrap().versions;
    assert_eq!((copies.len(), copies[0].value.is_none()), (1, true), "the tombstone shows among the copies");
}

#[tokio::test]
async fn many_tasks_share_a_connection_and_each_hears_its_own_answer() {
    let (_node, client) = pair().await;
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
async fn a_key_or_value_out_of_bounds_is_refused_before_it_is_sent() {
    let (node, client) = pair().await;
    drop(node);
    let error = client.put("", "1").await.unwrap_err();
    assert_eq!(error.to_string(), "key has 0 bytes, allowed are 1 to 1024");
    let error = client.put("a", vec![0; VALUE_MAX + 1]).await.unwrap_err();
    assert_eq!(error.to_string(), "value has 10485761 bytes, allowed are 0 to 10485760");
    assert!(!error.may_have_written());
}
