//! Thousands of clients hold connections open: they stay idle, send slowly or never read. The node must keep serving
//! other clients, use bounded memory, and close these connections within the documented time.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use sloop_client::{Client, ClientConfig, Error};
use sloop_wire::handshake::decode_handshake_reply;
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::{RequestOptions, ServerError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

use super::canary::Canary;
use super::raw::{self, client_handshake, frames};
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};
use crate::machine::{require_descriptors, runtime};
use crate::settings::setting;
use crate::timing::Timing;

/// Memory that the allocator may retain after the connections are closed, in bytes.
const MAX_RETAINED_BYTES: u64 = MEMORY / 2;
const MEMORY: u64 = 192 * MIB;

/// Memory limit for an idle connection, in bytes.
const MAX_BYTES_PER_CONNECTION: u64 = 8 * 1_024;
const MIB: u64 = 1_024 * 1_024;

/// Value size at which a few unread responses fill the socket buffers.
const LARGE_VALUE_BYTES: usize = 1_024 * 1_024;

/// Number of connections that send no handshake: four times the node's limit on pending connections.
const PENDING_CONNECTIONS: u64 = 1_000;

/// Maximum number of handshakes that the test runs at once. More would only queue.
const MAX_CONCURRENT_HANDSHAKES: u64 = 64;

/// Opens a connection, and completes the handshake.
pub(super) async fn connect(address: SocketAddr) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(&client_handshake("")).await.unwrap();
    let mut received = BytesMut::new();
    while decode_handshake_reply(&received).unwrap().is_none() {
        assert!(socket.read_buf(&mut received).await.unwrap() > 0, "closed after {received:?}");
    }
    assert!(decode_handshake_reply(&received).unwrap().unwrap().0.is_ok(), "the node accepts the handshake");
    socket
}

async fn connect_many(address: SocketAddr, count: u64) -> Vec<TcpStream> {
    let mut connecting = JoinSet::new();
    let mut connected = vec![];
    for _ in 0..count {
        if connecting.len() as u64 == MAX_CONCURRENT_HANDSHAKES {
            connected.push(connecting.join_next().await.unwrap().unwrap());
        }
        connecting.spawn(connect(address));
    }
    connected.extend(connecting.join_all().await);
    connected
}

/// Waits until the node closes a connection, and returns how long that took. Ignores all received data.
#[expect(clippy::disallowed_methods, reason = "the tests measure how long connections last")]
pub(super) async fn time_until_closed(mut socket: TcpStream) -> Duration {
    let started = Instant::now();
    let closed = async {
        let mut ignored = [0; 4_096];
        while socket.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {}
    };
    timeout(TIMEOUT, closed).await.expect("the node closes the connection");
    started.elapsed()
}

/// Sends one byte per second until the node closes the connection, and returns how long that took.
#[expect(clippy::disallowed_methods, reason = "the tests measure how long connections last")]
pub(super) async fn trickle_until_closed(socket: TcpStream, bytes: &[u8]) -> Duration {
    let started = Instant::now();
    let (mut reader, mut writer) = socket.into_split();
    let trickle = async {
        let mut second = interval(Duration::from_secs(1));
        for byte in bytes {
            second.tick().await;
            if writer.write_all(&[*byte]).await.is_err() {
                break;
            }
        }
        std::future::pending::<()>().await;
    };
    let closed = async {
        let mut ignored = [0; 4_096];
        while reader.read(&mut ignored).await.is_ok_and(|bytes| bytes > 0) {}
    };
    tokio::select! {
        () = trickle => {}
        result = timeout(TIMEOUT, closed) => result.expect("the node closes the connection"),
    }
    started.elapsed()
}

/// Waits until only `open` connections remain and the memory of the others has been freed.
pub(super) fn wait_for_cleanup(node: &TestNode, open: u32, memory_before: u64) {
    eventually("the connections are closed", || node.metric("sloop_connections") == f64::from(open));
    let mut memory = 0;
    eventually("the memory is free", || {
        memory = node.rss();
        memory < memory_before + MAX_RETAINED_BYTES
    });
    println!("memory: {} MiB before, {} MiB after", memory_before / MIB, memory / MIB);
}

#[test]
#[ignore = "slow"]
fn ten_thousand_idle_clients_use_little_memory() {
    hold_idle_connections(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn ten_thousand_idle_clients_add_no_latency() {
    hold_idle_connections(Timing::Checked);
}

fn hold_idle_connections(timing: Timing) {
    let count = setting("SLOOP_TEST_CONNECTIONS", 10_000);
    require_descriptors(count);
    let node = NodeBuilder::new().start_with(&["--memory", "192MiB", "--max-connections", &(count + 100).to_string()]);
    let canary = Canary::start(node.addr);
    let before = node.rss();

    let runtime = runtime();
    let idle = runtime.block_on(connect_many(node.addr, count));
    eventually("all are counted", || node.metric("sloop_connections") == (count + 1) as f64);
    let full = node.rss();
    println!("{count} connections: {} bytes each", (full - before) / count);
    assert!(full < before + count * MAX_BYTES_PER_CONNECTION, "{} MiB before, {} MiB", before / MIB, full / MIB);

    drop((idle, runtime));
    wait_for_cleanup(&node, 1, before);
    canary.finish("ten thousand idle clients", timing);
}

/// Connections without a handshake never reach a worker, and do not block later clients.
#[test]
#[ignore = "slow"]
fn connections_without_handshake_are_closed() {
    connect_without_handshakes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn connections_without_handshake_are_closed_on_time() {
    connect_without_handshakes(Timing::Checked);
}

fn connect_without_handshakes(timing: Timing) {
    require_descriptors(PENDING_CONNECTIONS);
    let node = NodeBuilder::new().start_with(&["--memory", "192MiB"]);
    let canary = Canary::start(node.addr);
    let before = node.rss();

    runtime().block_on(async {
        let mut pending = JoinSet::new();
        for n in 0..PENDING_CONNECTIONS {
            let address = node.addr;
            pending.spawn(async move {
                let socket = TcpStream::connect(address).await.unwrap();
                if n % 2 == 0 {
                    time_until_closed(socket).await
                } else {
                    trickle_until_closed(socket, &client_handshake("")).await
                }
            });
        }
        for _ in 0..20 {
            let mut config = ClientConfig::new(node.addr.to_string());
            config.connect_timeout = timing.timeout(config.connect_timeout);
            config.deadline = timing.timeout(config.deadline);
            let client = config.connect().await.expect("a handshake succeeds within the timeout of the client");
            client.ping().await.unwrap();
        }
        let longest = pending.join_all().await.into_iter().max().unwrap();
        println!("{PENDING_CONNECTIONS} connections without a handshake lasted up to {longest:.1?}");
        timing.assert_below("a connection with a handshake timeout of 5 s", longest, Duration::from_secs(5 + 3));
    });
    wait_for_cleanup(&node, 1, before);
    canary.finish("connections without a handshake", timing);
}

#[test]
fn idle_clients_are_disconnected() {
    run_idle_clients(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn idle_clients_are_disconnected_on_time() {
    run_idle_clients(Timing::Checked);
}

fn run_idle_clients(timing: Timing) {
    require_descriptors(500);
    let node = NodeBuilder::new().start_with(&["--memory", "192MiB", "--idle-timeout", "2s"]);
    let canary = Canary::start(node.addr);
    let before = node.rss();
    runtime().block_on(async {
        let idle: JoinSet<Duration> = connect_many(node.addr, 500).await.into_iter().map(time_until_closed).collect();
        let longest = idle.join_all().await.into_iter().max().unwrap();
        println!("500 idle connections lasted up to {longest:.1?}");
        timing.assert_below("a connection with an idle timeout of 2 s", longest, Duration::from_secs(2 + 3));
    });
    assert_eq!(node.metric("sloop_connections_dropped_total"), 500.0);
    wait_for_cleanup(&node, 1, before);
    canary.finish("idle clients", timing);
}

/// Requests a large value many times, and never reads the replies.
pub(super) async fn send_and_never_read(address: SocketAddr, count: u64) -> TcpStream {
    let mut socket = connect(address).await;
    socket.write_all(&frames(&raw::get(RequestOptions::default()), count)).await.unwrap();
    socket
}

pub(super) async fn put_large(address: SocketAddr) {
    Client::connect(address.to_string()).await.unwrap().put("large", vec![b'v'; LARGE_VALUE_BYTES]).await.unwrap();
}

/// Sends a maximum-size put without its last byte, or as much of it as the node reads.
async fn send_incomplete_put(address: SocketAddr) -> TcpStream {
    let mut socket = connect(address).await;
    let out = frames(&raw::put(MAX_VALUE_BYTES, RequestOptions::default()), 1);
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
fn incomplete_requests_add_no_latency() {
    send_incomplete_requests(Timing::Checked);
}

fn send_incomplete_requests(timing: Timing) {
    let node = NodeBuilder::new().start_with(&["--memory", "192MiB"]);
    let canary = Canary::start(node.addr);
    let before = node.rss();
    runtime().block_on(async {
        let incomplete: JoinSet<TcpStream> = (0..60).map(|_| send_incomplete_put(node.addr)).collect();
        let incomplete = incomplete.join_all().await;
        let peak = node.rss();
        println!("memory: {} MiB before, {} MiB with {} requests", before / MIB, peak / MIB, incomplete.len());
        assert!(peak < before + MEMORY / 2, "{} MiB", peak / MIB);
    });
    wait_for_cleanup(&node, 1, before);
    canary.finish("incomplete requests", timing);
}

/// 200 clients request 200 MB each, far more than the memory for responses. The node disconnects some of them early,
/// rejects other requests as overloaded, and then serves a client that does read.
#[test]
#[ignore = "slow"]
fn clients_that_never_read_use_bounded_memory() {
    run_clients_that_never_read(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn clients_that_never_read_add_no_latency() {
    run_clients_that_never_read(Timing::Checked);
}

fn run_clients_that_never_read(timing: Timing) {
    require_descriptors(200);
    let node = NodeBuilder::new().start_with(&["--memory", "192MiB"]);
    let canary = Canary::start(node.addr);
    let runtime = runtime();
    runtime.block_on(put_large(node.addr));
    let before = node.rss();
    let mut peak = before;
    let mut read = 0;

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
                        assert_eq!(
                            large.expect("a client that reads is served").siblings()[0].value.len(),
                            LARGE_VALUE_BYTES
                        );
                        read += 1;
                    }
                }
                peak = peak.max(node.rss());
            }
        };
        timeout(TIMEOUT, reading).await.expect("a client that reads is served once the others are dropped");
        drop(never_reading);
    });
    drop(runtime);
    let dropped = node.metric("sloop_connections_dropped_total");
    println!("{dropped} dropped; memory: {} MiB before, {} MiB at most", before / MIB, peak / MIB);
    assert!(peak < before + MEMORY, "{} MiB at most", peak / MIB);
    wait_for_cleanup(&node, 1, before);
    canary.finish("clients that never read", timing);
}
