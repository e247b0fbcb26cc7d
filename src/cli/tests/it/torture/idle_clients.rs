//! Thousands of clients that keep connections open without use: they are silent, send slowly, or never read. The node
//! serves other clients meanwhile, uses bounded memory, and closes these connections within the documented time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use sloop_client::{Client, ClientConfig, Error};
use sloop_wire::handshake::{ConnectionKind, Features, SUPPORTED_VERSIONS, Token, decode_handshake_reply};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::{ClientRequest, Get, Put, Request, RequestOptions, ServerError, WriteMode};
use sloop_wire::types::{Key, Value};
use sloop_wire::{CorrelationId, Handshake, encode_request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use super::canary::Bystander;
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};
use crate::machine::require_descriptors;
use crate::settings::setting;
use crate::timing::Timing;

/// How much more memory the node may use after the connections are closed. The allocator keeps some freed memory, but
/// less than half of the node's memory.
const LEFT_MAX: u64 = MEMORY / 2;
const MEMORY: u64 = 192 * MIB;

/// Largest memory of a silent connection.
const CONNECTION_MAX: u64 = 8 * 1_024;
const MIB: u64 = 1_024 * 1_024;

/// Size of a large value. A few unread replies with it fill the buffers of the network.
const LARGE: usize = 1_024 * 1_024;

/// Connections without a handshake: four times as many as the node accepts at the same time.
const STRANGERS: u64 = 1_000;

/// Handshakes at the same time. More would wait for each other.
const HANDSHAKES: u64 = 64;

pub(super) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn encoded_handshake() -> BytesMut {
    let mut handshake = BytesMut::new();
    let features = Features::default();
    Handshake {
        versions: SUPPORTED_VERSIONS,
        features,
        kind: ConnectionKind::Client,
        core: None,
        token: Token::default(),
    }
    .encode(&mut handshake);
    handshake
}

/// Opens a connection, and completes the handshake.
pub(super) async fn connect(to: SocketAddr) -> TcpStream {
    let mut socket = TcpStream::connect(to).await.unwrap();
    socket.write_all(&encoded_handshake()).await.unwrap();
    let mut received = BytesMut::new();
    while decode_handshake_reply(&received).unwrap().is_none() {
        assert!(socket.read_buf(&mut received).await.unwrap() > 0, "closed after {received:?}");
    }
    assert!(decode_handshake_reply(&received).unwrap().unwrap().0.is_ok(), "the node accepts the handshake");
    socket
}

async fn connect_many(to: SocketAddr, count: u64) -> Vec<TcpStream> {
    let mut connecting = JoinSet::new();
    let mut connected = vec![];
    for _ in 0..count {
        if connecting.len() as u64 == HANDSHAKES {
            connected.push(connecting.join_next().await.unwrap().unwrap());
        }
        connecting.spawn(connect(to));
    }
    connected.extend(connecting.join_all().await);
    connected
}

/// Waits until the node closes a connection, and returns how long that took. Ignores all received data.
#[expect(clippy::disallowed_methods, reason = "the tests measure how long connections last")]
pub(super) async fn lasts(mut socket: TcpStream) -> Duration {
    let begun = Instant::now();
    let ends = async {
        let mut ignored = [0; 4_096];
        while socket.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {}
    };
    timeout(TIMEOUT, ends).await.expect("the node closes the connection");
    begun.elapsed()
}

/// Sends one byte a second until the node closes the connection, and returns how long that took.
#[expect(clippy::disallowed_methods, reason = "the tests measure how long connections last")]
pub(super) async fn drips(socket: TcpStream, bytes: &[u8]) -> Duration {
    let begun = Instant::now();
    let (from_node, mut to_node) = socket.into_split();
    let drip = async {
        let mut second = interval(Duration::from_secs(1));
        for byte in bytes {
            second.tick().await;
            if to_node.write_all(&[*byte]).await.is_err() {
                break;
            }
        }
        std::future::pending::<()>().await;
    };
    let closed = async {
        let (mut from_node, mut ignored) = (from_node, [0; 4_096]);
        while from_node.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {}
    };
    tokio::select! {
        () = drip => {}
        ended = timeout(TIMEOUT, closed) => ended.expect("the node closes the connection"),
    }
    begun.elapsed()
}

/// Waits until only this number of connections is open, and their memory is free.
pub(super) fn assert_gone(node: &TestNode, open: u32, memory_before: u64) {
    eventually("the connections are closed", || node.metric("sloop_connections") == f64::from(open));
    let mut memory = 0;
    eventually("the memory is free", || {
        memory = node.rss();
        memory < memory_before + LEFT_MAX
    });
    println!("memory: {} MiB before, {} MiB after", memory_before / MIB, memory / MIB);
}

#[test]
#[ignore = "slow"]
fn ten_thousand_silent_clients_use_little_memory() {
    run_silent_clients(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn ten_thousand_silent_clients_delay_nobody() {
    run_silent_clients(Timing::Checked);
}

fn run_silent_clients(timing: Timing) {
    let count = setting("SLOOP_TEST_CONNECTIONS", 10_000);
    require_descriptors(count);
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--memory", "192MiB", "--max-connections", &(count + 100).to_string()]);
    let bystander = Bystander::begin(node.addr);
    let before = node.rss();

    let runtime = runtime();
    let silent = runtime.block_on(connect_many(node.addr, count));
    eventually("all are counted", || node.metric("sloop_connections") == (count + 1) as f64);
    let full = node.rss();
    println!("{count} connections: {} bytes each", (full - before) / count);
    assert!(full < before + count * CONNECTION_MAX, "{} MiB before, {} MiB", before / MIB, full / MIB);

    drop((silent, runtime));
    assert_gone(&node, 1, before);
    bystander.end("ten thousand silent clients", timing);
}

/// Connections without a handshake do not reach a core. Later clients that send one are served.
#[test]
#[ignore = "slow"]
fn connections_without_a_handshake_block_nobody_and_are_closed() {
    connect_without_handshakes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn connections_without_a_handshake_are_closed_on_time_and_delay_nobody() {
    connect_without_handshakes(Timing::Checked);
}

fn connect_without_handshakes(timing: Timing) {
    require_descriptors(STRANGERS);
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--memory", "192MiB"]);
    let bystander = Bystander::begin(node.addr);
    let before = node.rss();

    runtime().block_on(async {
        let mut strangers = JoinSet::new();
        for n in 0..STRANGERS {
            let to = node.addr;
            strangers.spawn(async move {
                let socket = TcpStream::connect(to).await.unwrap();
                if n % 2 == 0 { lasts(socket).await } else { drips(socket, &encoded_handshake()).await }
            });
        }
        for _ in 0..20 {
            let mut options = ClientConfig::new(node.addr.to_string());
            options.connect_timeout = timing.timeout(options.connect_timeout);
            options.deadline = timing.timeout(options.deadline);
            let client = options.connect().await.expect("a handshake succeeds within the timeout of the client");
            client.ping().await.unwrap();
        }
        let longest = strangers.join_all().await.into_iter().max().unwrap();
        println!("{STRANGERS} connections without a handshake lasted up to {longest:.1?}");
        timing.assert_below("a connection with a handshake timeout of 5 s", longest, Duration::from_secs(5 + 3));
    });
    assert_gone(&node, 1, before);
    bystander.end("connections without a handshake", timing);
}

#[test]
fn idle_clients_are_disconnected_after_the_idle_timeout() {
    run_idle_clients(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn idle_clients_are_disconnected_on_time_and_delay_nobody() {
    run_idle_clients(Timing::Checked);
}

fn run_idle_clients(timing: Timing) {
    require_descriptors(500);
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--memory", "192MiB", "--idle-timeout", "2s"]);
    let bystander = Bystander::begin(node.addr);
    let before = node.rss();
    runtime().block_on(async {
        let idle: JoinSet<Duration> = connect_many(node.addr, 500).await.into_iter().map(lasts).collect();
        let longest = idle.join_all().await.into_iter().max().unwrap();
        println!("500 idle connections lasted up to {longest:.1?}");
        timing.assert_below("a connection with an idle timeout of 2 s", longest, Duration::from_secs(2 + 3));
    });
    assert_eq!(node.metric("sloop_connections_dropped_total"), 500.0);
    assert_gone(&node, 1, before);
    bystander.end("idle clients", timing);
}

/// Requests a large value many times, and never reads the replies.
pub(super) async fn send_and_never_read(to: SocketAddr, calls: u64) -> TcpStream {
    let mut socket = connect(to).await;
    let mut out = BytesMut::new();
    for id in 1..=calls {
        let get = Get::new(Key::new("large").unwrap());
        encode_request(&mut out, CorrelationId(id), &ClientRequest::Single(Request::Get(get))).unwrap();
    }
    socket.write_all(&out).await.unwrap();
    socket
}

pub(super) async fn put_large(to: SocketAddr) {
    Client::connect(to.to_string()).await.unwrap().put("large", vec![b'v'; LARGE]).await.unwrap();
}

/// Sends a put of the largest size without its last byte, as far as the node reads it.
async fn send_incomplete_put(to: SocketAddr) -> TcpStream {
    let mut socket = connect(to).await;
    let mut out = BytesMut::new();
    let (key, value) = (Key::new("large").unwrap(), Value::new(vec![b'v'; MAX_VALUE_BYTES]).unwrap());
    let put = Put { key, value, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() };
    encode_request(&mut out, CorrelationId(1), &ClientRequest::Single(Request::Put(put))).unwrap();
    // The node stops reading when its memory for requests is full, and closes the connection later.
    let _ = timeout(Duration::from_secs(3), socket.write_all(&out[..out.len() - 1])).await;
    socket
}

#[test]
#[ignore = "slow"]
fn incomplete_requests_use_bounded_memory() {
    send_incomplete_requests(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn incomplete_requests_delay_nobody() {
    send_incomplete_requests(Timing::Checked);
}

fn send_incomplete_requests(timing: Timing) {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--memory", "192MiB"]);
    let bystander = Bystander::begin(node.addr);
    let before = node.rss();
    runtime().block_on(async {
        let incomplete: JoinSet<TcpStream> = (0..60).map(|_| send_incomplete_put(node.addr)).collect();
        let incomplete = incomplete.join_all().await;
        let most = node.rss();
        println!("memory: {} MiB before, {} MiB with {} requests", before / MIB, most / MIB, incomplete.len());
        assert!(most < before + MEMORY / 2, "{} MiB", most / MIB);
    });
    assert_gone(&node, 1, before);
    bystander.end("incomplete requests", timing);
}

/// 200 clients request 200 MB each, which is more than the memory for replies. The node disconnects the first ones
/// early, refuses the requests of others as overload, and then serves a client that reads.
#[test]
#[ignore = "slow"]
fn clients_that_never_read_use_bounded_memory() {
    run_clients_that_never_read(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn clients_that_never_read_delay_nobody() {
    run_clients_that_never_read(Timing::Checked);
}

fn run_clients_that_never_read(timing: Timing) {
    require_descriptors(200);
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--memory", "192MiB"]);
    let bystander = Bystander::begin(node.addr);
    let runtime = runtime();
    runtime.block_on(put_large(node.addr));
    let before = node.rss();
    let (mut most, mut read) = (before, 0);

    runtime.block_on(async {
        let never_reading: JoinSet<TcpStream> = (0..200).map(|_| send_and_never_read(node.addr, 200)).collect();
        let never_reading = never_reading.join_all().await;
        let reader = Client::connect(node.addr.to_string()).await.unwrap();
        let reading = async {
            while node.metric("sloop_connections_dropped_total") == 0.0 || read < 20 {
                match reader.get("large").await {
                    // The memory for replies is full until the node disconnects a client that does not read.
                    Err(Error::Server(ServerError::Overloaded { .. })) => {}
                    Err(Error::Deadline { .. }) if timing == Timing::Unchecked => {}
                    large => {
                        assert_eq!(large.expect("a client that reads is served").siblings()[0].value.len(), LARGE);
                        read += 1;
                    }
                }
                most = most.max(node.rss());
            }
        };
        timeout(TIMEOUT, reading).await.expect("a client that reads is served once the others are dropped");
        drop(never_reading);
    });
    drop(runtime);
    let dropped = node.metric("sloop_connections_dropped_total");
    println!("{dropped} dropped; memory: {} MiB before, {} MiB at most", before / MIB, most / MIB);
    assert!(most < before + MEMORY, "{} MiB at most", most / MIB);
    assert_gone(&node, 1, before);
    bystander.end("clients that never read", timing);
}
