//! Tests of large values on links that are too slow to carry them within the timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sloop_wire::ring::Partition;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::*;
use crate::routing::PoolCommand;

/// The link carries one packet per interval in each direction.
const PACKET_BYTES: usize = 4_000;
const PACKET_INTERVAL: Duration = Duration::from_millis(10);

/// A value that takes at least 1 s, which is longer than the deadline, the hedge delay and the timeout of a ping.
const VALUE_BYTES: usize = 100 * PACKET_BYTES;
const DEADLINE: Duration = Duration::from_millis(300);

/// A cluster of two nodes, and a client that reaches node 0 through a slow link.
struct SlowLink {
    cluster: TestCluster,
    client: Client,
    /// Keys that the client sends to node 0.
    keys: Vec<Key>,
    /// The number of bytes that have crossed the link in both directions.
    carried: Arc<AtomicUsize>,
}

impl SlowLink {
    /// Starts a link that silently stops once it has carried `max_bytes`.
    async fn start(max_bytes: usize, hedge_percent: u8) -> SlowLink {
        ignore_stalls();
        let cluster = TestCluster::start(2, 1).await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let carried = Arc::new(AtomicUsize::new(0));
        let (node, counter) = (cluster.addr(0), Arc::clone(&carried));
        tokio::spawn(async move {
            let (from_client, to_client) = listener.accept().await.unwrap().0.into_split();
            let (from_node, to_node) = TcpStream::connect(node).await.unwrap().into_split();
            tokio::join!(
                forward(from_client, to_node, &counter, max_bytes),
                forward(from_node, to_client, &counter, max_bytes)
            );
        });
        let client = connect(address, |config| {
            config.deadline = DEADLINE;
            config.hedge_percent = hedge_percent;
        })
        .await;
        let mut keys = Vec::new();
        for key in (0..20).map(|n| Key::new(format!("key {n}")).unwrap()) {
            if cluster.primary(&key).await.0 == 0 {
                keys.push(key);
            }
        }
        // A hedge needs an open connection to node 1.
        let mut table = client.shared.table.clone();
        let topology = table.wait_for(|table| table.topology.is_some()).await.unwrap().topology.clone().unwrap();
        for replica in topology.replicas(Partition(0)) {
            client.shared.commands.send(PoolCommand::Connect(replica)).await.unwrap();
        }
        table.wait_for(|table| table.connections.len() == 2).await.unwrap();
        carried.store(0, Ordering::Relaxed);
        SlowLink { cluster, client, keys, carried }
    }

    async fn wait_until_carried(&self, bytes: usize) {
        while self.carried.load(Ordering::Relaxed) < bytes {
            sleep(PACKET_INTERVAL).await;
        }
    }

    /// Returns the nodes that have executed a request for `key`.
    async fn nodes_that_received(&self, key: &Key) -> Vec<usize> {
        let received = self.cluster.take_received().await;
        received.iter().filter(|request| request.key == *key).map(|request| request.node).collect()
    }

    fn assert_carried_about(&self, bytes: usize) {
        let carried = self.carried.load(Ordering::Relaxed);
        assert!((bytes..bytes + bytes / 10).contains(&carried), "{carried} bytes instead of {bytes}");
    }
}

async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, carried: &AtomicUsize, max_bytes: usize) {
    to.as_ref().set_nodelay(true).unwrap();
    let mut packet = [0; PACKET_BYTES];
    while let Ok(bytes @ 1..) = from.read(&mut packet).await {
        if carried.fetch_add(bytes, Ordering::Relaxed) >= max_bytes {
            return std::future::pending().await;
        }
        if to.write_all(&packet[..bytes]).await.is_err() {
            return;
        }
        if bytes == PACKET_BYTES {
            sleep(PACKET_INTERVAL).await;
        }
    }
}

#[tokio::test]
async fn slow_upload_is_sent_once() {
    let link = SlowLink::start(usize::MAX, 100).await;
    let written = link.client.put(&link.keys[0], vec![7; VALUE_BYTES]).await.unwrap();
    assert!(!written.quorum.hedged);
    assert_eq!(link.nodes_that_received(&link.keys[0]).await, [0]);
    link.assert_carried_about(VALUE_BYTES);
}

#[tokio::test]
async fn requests_behind_a_slow_upload_succeed() {
    let link = SlowLink::start(usize::MAX, 0).await;
    let large = link.client.put(&link.keys[0], vec![7; VALUE_BYTES]).into_future();
    let behind = async {
        link.wait_until_carried(VALUE_BYTES / 10).await;
        let put = link.client.put(&link.keys[1], "small").into_future();
        tokio::try_join!(put, link.client.get(&link.keys[2]).into_future(), link.client.ping())
    };
    tokio::try_join!(large, behind).unwrap();
    assert_eq!(link.nodes_that_received(&link.keys[1]).await, [0]);
    link.assert_carried_about(VALUE_BYTES);
}

#[tokio::test]
async fn queued_uploads_are_each_sent_once() {
    let link = SlowLink::start(usize::MAX, 100).await;
    let mut puts = JoinSet::new();
    for _ in 0..10 {
        puts.spawn(link.client.put(&link.keys[0], vec![7; VALUE_BYTES / 10]).into_future());
    }
    for written in puts.join_all().await {
        assert!(!written.unwrap().quorum.hedged);
    }
    link.assert_carried_about(VALUE_BYTES);
}

#[tokio::test]
async fn slow_download_outlasts_the_deadline() {
    let link = SlowLink::start(usize::MAX, 0).await;
    let nearby = connect(link.cluster.addr(1), |config| config.routing = false).await;
    nearby.put(&link.keys[0], vec![7; VALUE_BYTES]).await.unwrap();
    let entry = link.client.get(&link.keys[0]).await.unwrap();
    assert_eq!(entry.siblings()[0].value.len(), VALUE_BYTES);
    link.assert_carried_about(VALUE_BYTES);
}

#[tokio::test]
async fn stalled_upload_times_out() {
    let link = SlowLink::start(VALUE_BYTES / 10, 0).await;
    let put = link.client.put(&link.keys[0], vec![7; VALUE_BYTES]);
    assert_eq!(timeout(TIMEOUT, put).await.unwrap(), Err(Error::Deadline { waited: DEADLINE }));
}

#[tokio::test]
async fn stalled_upload_moves_to_another_node() {
    let link = SlowLink::start(VALUE_BYTES / 10, 100).await;
    link.client.put(&link.keys[0], vec![7; VALUE_BYTES]).deadline(TIMEOUT).await.unwrap();
    assert_eq!(link.nodes_that_received(&link.keys[0]).await, [1]);
}
