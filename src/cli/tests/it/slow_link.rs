//! A client that reaches a node through a link that is too slow to carry a value within the timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sloop_client::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::harness::NodeBuilder;
use crate::machine::runtime;

const PACKET_BYTES: usize = 4_000;
const PACKET_INTERVAL: Duration = Duration::from_millis(10);

/// A value whose upload takes at least 6 s, which is longer than the default timeout.
const VALUE_BYTES: usize = 600 * PACKET_BYTES;

#[test]
#[ignore = "slow"]
fn upload_may_outlast_the_timeout() {
    let node = NodeBuilder::new().start_with(&[]);
    let node_address = node.addr;
    runtime().block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config = ClientConfig::new(listener.local_addr().unwrap().to_string());
        config.routing = false;
        let uploaded = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&uploaded);
        tokio::spawn(async move {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut from_node, mut to_node) = TcpStream::connect(node_address).await.unwrap().into_split();
            tokio::spawn(async move { copy(&mut from_node, &mut to_client).await });
            let mut packet = [0; PACKET_BYTES];
            while let Ok(bytes @ 1..) = from_client.read(&mut packet).await {
                counter.fetch_add(bytes, Ordering::Relaxed);
                to_node.write_all(&packet[..bytes]).await.unwrap();
                sleep(PACKET_INTERVAL).await;
            }
        });

        let client = config.connect().await.unwrap();
        // The node measures the time in transit relative to an earlier request.
        client.put("small", "1").await.unwrap();
        client.put("large", vec![7; VALUE_BYTES]).await.unwrap();
        assert!(uploaded.load(Ordering::Relaxed) < 2 * VALUE_BYTES, "the value is sent only once");
    });
}
