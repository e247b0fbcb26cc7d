//! Connections: addresses, tokens, and nodes that stop or fall silent.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;
use sloop_wire::handshake::{Features, Limits, Welcome, encode_handshake_reply};
use sloop_wire::message::ClientRequest;
use sloop_wire::types::{ClusterId, CoreId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use super::*;

/// An address without a listener. Unlike a released ephemeral port, it cannot be assigned to another test.
const UNREACHABLE: &str = "127.0.0.1:1";

#[tokio::test]
async fn nodes_are_named_in_one_text_or_in_many() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let both = [UNREACHABLE, node.addr()];
    Client::connect(both.join(", ")).await.unwrap().ping().await.unwrap();
    Client::connect(both).await.unwrap().ping().await.unwrap();
    Client::connect(both.map(str::to_owned).to_vec()).await.unwrap().ping().await.unwrap();
    let nobody: [&str; 0] = [];
    assert!(matches!(Client::connect(nobody).await, Err(Error::Connection { sent: false, .. })));
}

#[tokio::test]
async fn nobody_there_is_an_error_with_the_address() {
    let error = Client::connect(UNREACHABLE).await.unwrap_err();
    assert!(matches!(&error, Error::Connection { sent: false, .. }), "{error:?}");
    assert!(error.to_string().starts_with(UNREACHABLE), "{error}");
}

#[tokio::test]
async fn a_wrong_token_is_refused_at_the_door() {
    ignore_stalls();
    let node = TestNode::start_with_token("secret").await.unwrap();
    assert_eq!(Client::connect(node.addr()).await.unwrap_err(), Error::Server(ServerError::Unauthorized));
    let client = with(&node, |options| options.set_token("secret").unwrap()).await;
    client.ping().await.unwrap();
}

#[tokio::test]
async fn a_stranger_behind_the_port_is_named_as_such() {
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
async fn a_node_that_does_not_listen_is_passed_over_and_one_that_goes_away_is_left() {
    ignore_stalls();
    let mut cluster = TestCluster::start(2, 1).await.unwrap();
    let client = Client::connect(format!("{UNREACHABLE}, {}, {}", cluster.addr(0), cluster.addr(1))).await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.stop(0).await;
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
}

#[tokio::test]
async fn a_client_does_not_move_to_another_cluster() {
    ignore_stalls();
    let first = TestNode::start().await.unwrap();
    let other = TestNode::start().await.unwrap();
    let mut options = ClientConfig::new([first.addr(), other.addr()]);
    options.deadline = Duration::from_secs(1);
    let client = options.connect().await.unwrap();
    client.put("a", "1").await.unwrap();
    drop(first);
    let error = client.get("a").await.unwrap_err();
    assert!(
        matches!(error, Error::Connection { .. } | Error::Deadline { .. }),
        "the other node has no such key: {error}"
    );
}

#[tokio::test]
async fn a_node_that_is_stopping_is_left() {
    ignore_stalls();
    let cluster = TestCluster::start(2, 1).await.unwrap();
    let mut options = ClientConfig::new([cluster.addr(0), cluster.addr(1)]);
    options.routing = false;
    let client = options.connect().await.unwrap();
    client.put("a", "1").await.unwrap();
    cluster.inject(Fault::Reject(ServerError::ShuttingDown)).await;
    client.put("a", "2").await.unwrap();
    let nodes: Vec<usize> = cluster.take_received().await.iter().map(|received| received.node).collect();
    assert_eq!((nodes.first(), nodes.last()), (Some(&0), Some(&1)), "{nodes:?}");
}

#[tokio::test]
async fn a_node_that_is_stopping_keeps_nobody_waiting_for_its_last_answers() {
    let (cluster, client) = cluster(2, 1, |options| options.routing = false).await;
    let change = |options: &mut ClientConfig| options.deadline = Duration::from_secs(60);
    let mut options = ClientConfig::new([cluster.addr(0), cluster.addr(1)]);
    change(&mut options);
    let patient = options.connect().await.unwrap();
    cluster.inject(Fault::Ignore).await;
    let waiting = patient.clone();
    let waits = tokio::spawn(async move { waiting.ping().await });
    while cluster.pending_faults().await != 0 {}
    cluster.inject(Fault::Reject(ServerError::ShuttingDown)).await;
    timeout(LIMIT, patient.put("a", "1")).await.expect("another node is there").unwrap();
    assert_eq!(value(&client, "a").await, Some(b"1".to_vec()));
    waits.abort();
}

/// A node that welcomes one client and never says another word; ends when the client closes the connection.
async fn mute() -> (String, JoinHandle<()>) {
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
async fn the_last_client_closes_the_connection() {
    ignore_stalls();
    let (addr, closed) = mute().await;
    let client = Client::connect(addr).await.unwrap();
    let other = client.clone();
    drop(client);
    assert!(!closed.is_finished());
    drop(other);
    closed.await.unwrap();
}

#[tokio::test]
async fn a_node_that_has_gone_silent_is_left() {
    ignore_stalls();
    let (addr, closed) = mute().await;
    let mut options = ClientConfig::new(addr);
    options.deadline = Duration::from_millis(20);
    let client = options.connect().await.unwrap();
    assert!(matches!(client.ping().await, Err(Error::Deadline { .. })));
    timeout(Duration::from_secs(20), closed).await.expect("the connection is closed").unwrap();
}

#[tokio::test]
async fn a_node_that_has_calls_and_says_nothing_is_quiet_and_one_that_answers_a_ping_is_not() {
    ignore_stalls();
    let cluster = TestCluster::start(1, 1).await.unwrap();
    let options = ClientConfig::new(cluster.addr(0));
    let connection = connection::connect(&options, 0, Vec::new()).await.unwrap();
    let remote = Arc::clone(&connection.remote);
    let becomes = async |expected| {
        let turned = async {
            while remote.is_suspect.load(Ordering::Relaxed) != expected {
                tokio::task::yield_now().await
            }
        };
        timeout(LIMIT, turned).await.expect("it turns");
    };
    cluster.inject(Fault::Ignore).await;
    let (jobs, queue) = mpsc::channel(1);
    let carried = tokio::spawn(connection.run(queue, Arc::default()));
    let (answer, _received) = tokio::sync::oneshot::channel();
    let job = connection::QueuedRequest { request: ClientRequest::Info, deadline: Instant::now() + LIMIT, responder };
    jobs.send(job).await.unwrap();
    becomes(true).await;
    becomes(false).await;
    cluster.set_unresponsive(0, true).await;
    becomes(true).await;
    assert!(timeout(LIMIT, carried).await.expect("it is given up").unwrap(), "the node is lost");
}

#[tokio::test]
async fn a_paused_node_delays_the_next_address_by_250_ms() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    // The kernel accepts connections to a listener that nobody serves.
    let paused = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = ClientConfig::new([&paused.local_addr().unwrap().to_string(), node.addr()]);
    options.connect_timeout = LIMIT;
    let started = Instant::now();
    options.connect().await.unwrap().ping().await.unwrap();
    let waited = started.elapsed();
    assert!((Duration::from_millis(250)..Duration::from_millis(500)).contains(&waited), "{waited:?}");
}

/// Starts a proxy to `node`. The sender makes it silently drop the connections that are open, as a firewall does.
async fn firewall(node: String) -> (String, watch::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let drop_all = watch::Sender::new(());
    let signal = drop_all.clone();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let mut far = TcpStream::connect(&node).await.unwrap();
            let mut dropped = signal.subscribe();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = dropped.changed() => std::future::pending().await,
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                }
            });
        }
    });
    (address, drop_all)
}

#[tokio::test]
async fn a_silently_dropped_connection_is_replaced_within_the_deadline() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let (address, drop_all) = firewall(node.addr().to_owned()).await;
    let mut options = ClientConfig::new(address);
    options.routing = false;
    options.deadline = Duration::from_millis(1_500);
    let client = options.connect().await.unwrap();
    client.put("a", "1").await.unwrap();
    drop_all.send_replace(());
    client.put("a", "2").await.unwrap();
    assert_eq!(value(&client, "a").await, Some(b"2".to_vec()));
}

#[tokio::test]
async fn a_quiet_connection_makes_idle_ones_detect_that_they_were_dropped() {
    ignore_stalls();
    let node = TestNode::start().await.unwrap();
    let (address, drop_all) = firewall(node.addr().to_owned()).await;
    let options = ClientConfig::new(address);
    let suspicion = Arc::default();
    let mut connections = Vec::new();
    for _ in 0..3 {
        let (jobs, queue) = mpsc::channel(1);
        let connection = connection::connect(&options, 0, Vec::new()).await.unwrap();
        connections.push((jobs, tokio::spawn(connection.run(queue, Arc::clone(&suspicion)))));
    }
    drop_all.send_replace(());

    let (answer, _received) = tokio::sync::oneshot::channel();
    connections[0]
        .0
        .send(connection::QueuedRequest { request: ClientRequest::Info, deadline: Instant::now() + LIMIT, responder })
        .await
        .unwrap();
    for (_jobs, carried) in connections {
        assert!(timeout(Duration::from_secs(2), carried).await.expect("the connection ends").unwrap());
    }
}
