//! Tests of connections: seed addresses, authentication, and nodes that shut down or stop responding.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use sloop_wire::handshake::{Features, Limits, Welcome, encode_handshake_reply};
use sloop_wire::message::{ClientRequest, ClientResponse};
use sloop_wire::types::{ClusterId, CoreId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

use super::*;
use crate::connection::QueuedRequest;

/// An address without a listener. Unlike a released ephemeral port, it cannot be assigned to another test.
const UNREACHABLE: &str = "127.0.0.1:1";

#[tokio::test]
async fn seeds_can_be_a_string_or_list() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let both = [UNREACHABLE, node.addr()];
    Client::connect(both.join(", ")).await.unwrap().ping().await.unwrap();
    Client::connect(both).await.unwrap().ping().await.unwrap();
    Client::connect(both.map(str::to_owned).to_vec()).await.unwrap().ping().await.unwrap();
    let empty: [&str; 0] = [];
    assert!(matches!(Client::connect(empty).await, Err(Error::Connection { sent: false, .. })));
}

#[tokio::test]
async fn connection_error_names_the_address() {
    let error = Client::connect(UNREACHABLE).await.unwrap_err();
    assert!(matches!(&error, Error::Connection { sent: false, .. }), "{error:?}");
    assert!(error.to_string().starts_with(UNREACHABLE), "{error}");
}

#[tokio::test]
async fn malformed_address_is_explained() {
    for address in ["", "localhost", "http://localhost:7600", "localhost:1 localhost:2"] {
        let error = Client::connect(address).await.unwrap_err();
        assert_eq!(error.to_string(), format!("\"{address}\": not of the form HOST:PORT, such as 127.0.0.1:7600"));
    }
}

#[tokio::test]
async fn wrong_token_is_rejected() {
    ignore_stalls();
    let node = TestNode::start_with_token("secret").await.unwrap();
    assert_eq!(Client::connect(node.addr()).await.unwrap_err(), Error::Server(ServerError::Unauthorized));
    let client = connect(node.addr(), |config| config.set_token("secret").unwrap()).await;
    client.ping().await.unwrap();
}

#[tokio::test]
async fn foreign_protocol_is_reported() {
    ignore_stalls();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n").await.unwrap();
        // Closing with unread data would reset the connection.
        let _ = stream.read_to_end(&mut Vec::new()).await;
    });
    let error = Client::connect(addr).await.unwrap_err();
    assert!(error.to_string().contains("not a sloop handshake"), "{error}");
}

#[tokio::test]
async fn client_skips_unreachable_and_stopped_seeds() {
    ignore_stalls();
    let mut cluster = TestCluster::start(2, 1).await.unwrap();
    let client = Client::connect(format!("{UNREACHABLE}, {}, {}", cluster.addr(0), cluster.addr(1))).await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.stop(0).await;
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
}

#[tokio::test]
async fn client_does_not_fail_over_across_clusters() {
    let first = TestNode::start().await.unwrap();
    let other = TestNode::start().await.unwrap();
    let client = connect([first.addr(), other.addr()], |config| config.deadline = Duration::from_secs(1)).await;
    client.put("a", "1").await.unwrap();
    drop(first);
    let error = client.get("a").await.unwrap_err();
    assert!(
        matches!(error, Error::Connection { .. } | Error::Deadline { .. }),
        "the other node has no such key: {error}"
    );
}

#[tokio::test]
async fn client_fails_over_from_stopping_node() {
    let cluster = TestCluster::start(2, 1).await.unwrap();
    let client = connect([cluster.addr(0), cluster.addr(1)], |config| config.routing = false).await;
    client.put("a", "1").await.unwrap();
    cluster.inject(Fault::Reject(ServerError::ShuttingDown)).await;
    client.put("a", "2").await.unwrap();
    let nodes: Vec<usize> = cluster.take_received().await.iter().map(|received| received.node).collect();
    assert_eq!((nodes.first(), nodes.last()), (Some(&0), Some(&1)), "{nodes:?}");
}

#[tokio::test]
async fn failover_does_not_wait_for_draining_connection() {
    let (cluster, client) = start_cluster(2, 1, |config| config.routing = false).await;
    let writer = connect([cluster.addr(0), cluster.addr(1)], |config| config.deadline = Duration::from_secs(60)).await;
    cluster.inject(Fault::Ignore).await;
    let waiting = writer.clone();
    let ping = tokio::spawn(async move { waiting.ping().await });
    while cluster.pending_faults().await != 0 {}
    cluster.inject(Fault::Reject(ServerError::ShuttingDown)).await;
    timeout(TIMEOUT, writer.put("a", "1")).await.expect("the other node takes the write").unwrap();
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
    ping.abort();
}

/// Starts a node that accepts one handshake and never responds again. The task ends when the client disconnects.
async fn unresponsive_node() -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let welcome = Welcome {
        version: 1,
        features: Features::default(),
        cluster: ClusterId(1),
        core: CoreId(0),
        cores: 1,
        salt: 0,
        partitions: 1,
        limits: Limits { request_bytes: 1_000, response_bytes: 1_000, in_flight: 1 },
        node: String::new(),
    };
    let task = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut handshake_reply = BytesMut::new();
        encode_handshake_reply(&mut handshake_reply, &Ok(welcome));
        stream.write_all(&handshake_reply).await.unwrap();
        stream.read_to_end(&mut Vec::new()).await.unwrap();
    });
    (addr, task)
}

#[tokio::test]
async fn dropping_last_clone_closes_connection() {
    ignore_stalls();
    let (addr, closed) = unresponsive_node().await;
    let client = Client::connect(addr).await.unwrap();
    let other = client.clone();
    drop(client);
    assert!(!closed.is_finished());
    drop(other);
    closed.await.unwrap();
}

#[tokio::test]
async fn connection_to_unresponsive_node_is_closed() {
    let (addr, closed) = unresponsive_node().await;
    let client = connect(addr, |config| config.deadline = Duration::from_millis(20)).await;
    assert!(matches!(client.ping().await, Err(Error::Deadline { .. })));
    timeout(Duration::from_secs(20), closed).await.expect("the connection is closed").unwrap();
}

/// Returns an info request with a long deadline, and the receiver that keeps it from being cancelled.
fn info_request() -> (QueuedRequest, oneshot::Receiver<Result<ClientResponse>>) {
    let (responder, response) = oneshot::channel();
    (QueuedRequest { request: ClientRequest::Info, timeout: TIMEOUT, responder }, response)
}

#[tokio::test]
async fn connection_is_suspect_until_ping_is_answered() {
    ignore_stalls();
    let cluster = TestCluster::start(1, 1).await.unwrap();
    let config = ClientConfig::new(cluster.addr(0));
    let connection = connection::connect(&config, 0, Vec::new()).await.unwrap();
    let remote = Arc::clone(&connection.remote);
    let wait_until_suspect_is = async |expected| {
        let changed = async {
            while remote.is_suspect.load(Ordering::Relaxed) != expected {
                tokio::task::yield_now().await
            }
        };
        timeout(TIMEOUT, changed).await.expect("the flag changes");
    };
    cluster.inject(Fault::Ignore).await;
    let (requests, queue) = mpsc::channel(1);
    let task = tokio::spawn(connection.run(queue, Arc::default()));
    let (request, _response) = info_request();
    requests.send(request).await.unwrap();
    wait_until_suspect_is(true).await;
    wait_until_suspect_is(false).await;
    cluster.set_unresponsive(0, true).await;
    wait_until_suspect_is(true).await;
    assert!(timeout(TIMEOUT, task).await.expect("the connection is closed").unwrap(), "the node is reported as failed");
}

#[tokio::test]
async fn paused_seed_delays_next_by_250_ms() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    // The kernel completes connections to a listener even if it never calls accept.
    let paused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut config = ClientConfig::new([&paused.local_addr().unwrap().to_string(), node.addr()]);
    config.connect_timeout = TIMEOUT;
    let started = Instant::now();
    config.connect().await.unwrap().ping().await.unwrap();
    let waited = started.elapsed();
    assert!((Duration::from_millis(250)..Duration::from_millis(500)).contains(&waited), "{waited:?}");
}

/// Starts a proxy to `node`. A signal on the returned sender makes it silently drop all open connections, as a firewall
/// does.
async fn firewall(node: String) -> (String, watch::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let drop_all = watch::Sender::new(());
    let signal = drop_all.clone();
    tokio::spawn(async move {
        loop {
            let (mut downstream, _) = listener.accept().await.unwrap();
            let mut upstream = TcpStream::connect(&node).await.unwrap();
            let mut dropped = signal.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = dropped.changed() => std::future::pending().await,
                    _ = tokio::io::copy_bidirectional(&mut downstream, &mut upstream) => {}
                }
            });
        }
    });
    (address, drop_all)
}

#[tokio::test]
async fn silently_dropped_connection_is_replaced_in_time() {
    let node = TestNode::start().await.unwrap();
    let (address, drop_all) = firewall(node.addr().to_owned()).await;
    let client = connect(address, |config| {
        config.routing = false;
        config.deadline = Duration::from_millis(1_500);
    })
    .await;
    client.put("a", "1").await.unwrap();
    drop_all.send_replace(());
    client.put("a", "2").await.unwrap();
    assert_eq!(value(&client, "a").await, Some(b"2".to_vec()));
}

#[tokio::test]
async fn suspect_connection_triggers_pings_on_idle_ones() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let (address, drop_all) = firewall(node.addr().to_owned()).await;
    let config = ClientConfig::new(address);
    let suspicion = Arc::default();
    let mut connections = Vec::new();
    for _ in 0..3 {
        let (requests, queue) = mpsc::channel(1);
        let connection = connection::connect(&config, 0, Vec::new()).await.unwrap();
        connections.push((requests, tokio::spawn(connection.run(queue, Arc::clone(&suspicion)))));
    }
    drop_all.send_replace(());

    let (request, _response) = info_request();
    connections[0].0.send(request).await.unwrap();
    for (_requests, task) in connections {
        assert!(timeout(Duration::from_secs(2), task).await.expect("the connection ends").unwrap());
    }
}
