//! Resource isolation between access tokens. The clients of one token, or unauthenticated clients, try to exhaust a
//! shared resource, while other tokens and health checks must keep working.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_runtime::net::auth::TokenHash;
use sloop_tls::{ClientTls, Socket, Transport};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::decode_handshake_reply;
use sloop_wire::message::{ClientRequest, ClientResponse, ListKeys, Request, RequestOptions, ServerError};
use sloop_wire::ring::Partition;
use sloop_wire::{decode_response, next_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, timeout};

use super::raw::{self, client_handshake, frames};
use crate::connection_limits::wait_for_finding;
use crate::harness::{MERKLE_TREE, NodeBuilder, TIMEOUT, TestNode};
use crate::machine::{require_descriptors, runtime};
use crate::timing::Timing;
use crate::tls::{Certificates, as_strs};

const MIB: usize = 1_024 * 1_024;

/// The access tokens and their permissions. Each token doubles as its own name. `app` is the victim.
const TOKENS: [(&str, &str); 4] =
    [("app", "read,write,admin"), ("monitor", "metrics"), ("reader", "read"), ("writer", "write")];

const HEALTH_CHECK: &[u8] = b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Starts a node with one core, 256 MiB and [`TOKENS`].
fn start(flags: &[&str]) -> TestNode {
    start_with_builder(&NodeBuilder::new(), flags)
}

fn start_with_builder(builder: &NodeBuilder, flags: &[&str]) -> TestNode {
    start_with_cores(builder, 1, flags)
}

fn start_with_cores(builder: &NodeBuilder, cores: u16, flags: &[&str]) -> TestNode {
    let line = |(name, permissions): (&str, &str)| {
        format!("{name} sha256:{} {permissions}\n", hex::encode(TokenHash::of(name.as_bytes()).0))
    };
    let acl = builder.data_dir().with_extension("acl");
    std::fs::write(&acl, TOKENS.map(line).concat()).unwrap();
    let (count, memory) = (cores.to_string(), format!("{}MiB", 256 * cores));
    builder
        .start_with(&[&["--cores", &count, "--memory", &memory, "--acl-file", acl.to_str().unwrap()], flags].concat())
}

fn run(scenario: impl Future<Output = ()>) {
    runtime().block_on(async { timeout(TIMEOUT, scenario).await.expect("the node responds") });
}

/// A connection that speaks the binary protocol.
struct Connection {
    socket: Socket,
    received: BytesMut,
}

impl Connection {
    async fn open(node: &TestNode, token: &str) -> Result<Connection, ServerError> {
        Connection::handshake(Transport::Plain(TcpStream::connect(node.addr).await.unwrap()), token).await
    }

    async fn handshake(socket: Socket, token: &str) -> Result<Connection, ServerError> {
        let mut connection = Connection { socket, received: BytesMut::new() };
        connection.send(&client_handshake(token)).await;
        loop {
            if let Some((reply, _)) = decode_handshake_reply(&connection.received).unwrap() {
                connection.received.clear();
                return reply.map(|_welcome| connection);
            }
            connection.receive().await;
        }
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).await.unwrap();
        self.socket.flush().await.unwrap();
    }

    async fn receive(&mut self) {
        assert_ne!(self.socket.read_buf(&mut self.received).await.unwrap(), 0, "the node closed the connection");
    }

    async fn response(&mut self) -> ClientResponse {
        loop {
            if let Some(response) = next_frame(&mut self.received, MAX_RESPONSE_FRAME_BYTES, decode_response).unwrap() {
                return response.unwrap();
            }
            self.receive().await;
        }
    }

    /// Sends a request `count` times at once, and asserts that all succeed.
    async fn succeed(&mut self, request: &ClientRequest, count: u64) {
        self.send(&frames(request, count)).await;
        for _ in 0..count {
            if let ClientResponse::Single(Err(error)) = self.response().await {
                panic!("a request failed: {error}");
            }
        }
    }

    /// Sends the first `sent` bytes of a frame of `length` bytes, and waits until the node has started to read them.
    async fn send_partial_frame(&mut self, length: usize, sent: usize) {
        let mut frame = vec![1; sent];
        frame[..4].copy_from_slice(&u32::try_from(length).unwrap().to_le_bytes());
        self.send(&[&frames(&ClientRequest::Ping, 1), &frame[..]].concat()).await;
        assert_eq!(self.response().await, ClientResponse::Pong);
    }
}

fn options() -> RequestOptions {
    RequestOptions { timeout_ms: 60_000, ..RequestOptions::default() }
}

fn put(bytes: usize) -> ClientRequest {
    raw::put(bytes, options())
}

fn get() -> ClientRequest {
    raw::get(options())
}

/// Opens a connection, and sends these bytes.
async fn send(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.write_all(bytes).await.unwrap();
    socket
}

/// Returns the head of an HTTP request with a raw body of `length` bytes.
fn head(method_and_path: &str, token: &str, length: usize) -> Vec<u8> {
    let raw = "Content-Type: application/octet-stream\r\nAccept: application/octet-stream";
    let headers = format!("Host: localhost\r\nAuthorization: Bearer {token}\r\n{raw}\r\nContent-Length: {length}");
    format!("{method_and_path} HTTP/1.1\r\n{headers}\r\n\r\n").into_bytes()
}

async fn status(socket: &mut (impl AsyncReadExt + Unpin)) -> u16 {
    let mut line = [0; 12];
    socket.read_exact(&mut line).await.expect("a response");
    std::str::from_utf8(&line[9..]).unwrap().parse().unwrap()
}

fn assert_growth_below(node: &TestNode, before: u64, mib: u64) {
    let growth = node.peak_rss().saturating_sub(before) / MIB as u64;
    assert!(growth < mib, "resident memory has grown by {growth} MiB");
}

#[test]
fn partial_frames_do_not_block_other_tokens() {
    let node = start(&[]);
    run(async {
        let mut attackers = vec![];
        for _ in 0..16 {
            let mut attacker = Connection::open(&node, "monitor").await.unwrap();
            attacker.send_partial_frame(10 * MIB, 13).await;
            attackers.push(attacker);
        }
        let mut app = Connection::open(&node, "app").await.unwrap();
        app.succeed(&put(100_000), 1).await;
        app.succeed(&put(10 * MIB), 1).await;
    });
}

#[test]
#[ignore = "slow"]
fn many_partial_frames_use_bounded_memory() {
    require_descriptors(3_000);
    let node = start(&[]);
    let before = node.rss();
    run(async {
        let mut attackers = vec![];
        for _ in 0..3_000 {
            let mut attacker = Connection::open(&node, "monitor").await.unwrap();
            attacker.send_partial_frame(60_000, 59_000).await;
            attackers.push(attacker);
        }
        Connection::open(&node, "app").await.unwrap().succeed(&put(100_000), 1).await;
        assert_growth_below(&node, before, 100);
    });
}

#[test]
fn permissions_are_checked_before_reading_body() {
    let node = start(&[]);
    run(async {
        for request in ["PUT /kv/k", "DELETE /kv/k", "POST /admin/cluster/commit"] {
            assert_eq!(status(&mut send(node.http, &head(request, "monitor", 8 * MIB)).await).await, 403, "{request}");
        }
    });
}

#[test]
fn slow_uploads_do_not_block_other_tokens() {
    let node = start(&[]);
    run(async {
        let mut attackers = JoinSet::new();
        for _ in 0..16 {
            let mut socket = send(node.http, &[head("PUT /kv/k", "writer", 8 * MIB), vec![7; 32_000]].concat()).await;
            attackers.spawn(async move {
                let mut ticker = interval(Duration::from_millis(100));
                while socket.write_all(&[7]).await.is_ok() {
                    ticker.tick().await;
                }
            });
        }
        for _ in 0..3 {
            let request = [head("PUT /kv/k", "app", 100_000), vec![7; 100_000]].concat();
            assert_eq!(status(&mut send(node.http, &request).await).await, 200);
        }
    });
}

#[test]
fn stalled_headers_do_not_block_complete_request() {
    let node = start(&[]);
    let incomplete = [b"GET /health/live HTTP/1.1\r\nHost: localhost\r\nX: ".as_slice(), &[b'x'; 20_000]].concat();
    run(async {
        let mut attackers = JoinSet::new();
        for _ in 0..64 {
            let mut socket = send(node.http, &incomplete).await;
            attackers.spawn(async move { socket.read(&mut [0]).await.unwrap_or(0) });
        }
        for _ in 0..40 {
            assert_eq!(attackers.join_next().await.unwrap().unwrap(), 0, "all but 24 are evicted");
        }
        assert_eq!(status(&mut send(node.http, &[&incomplete[..], b"\r\n\r\n"].concat()).await).await, 200);
        assert_eq!(attackers.join_next().await.unwrap().unwrap(), 0);
    });
}

#[test]
fn listings_do_not_starve_other_tokens() {
    for cores in [1, 3] {
        flood_with_listings(cores);
    }
}

fn flood_with_listings(cores: u16) {
    let node = start_with_cores(&NodeBuilder::new(), cores, &[]);
    let keys = ListKeys { options: options(), ..ListKeys::new(Partition(0), Bytes::new(), 1_000) };
    let page = ClientRequest::Single(Request::ListKeys(keys));
    run(async {
        let mut attacker = Connection::open(&node, "reader").await.unwrap();
        let mut app = Connection::open(&node, "app").await.unwrap();
        for _ in 0..5 {
            tokio::join!(attacker.succeed(&page, 200), app.succeed(&page, 16));
        }
    });
}

#[test]
fn unread_responses_do_not_starve_other_tokens() {
    for cores in [1, 3] {
        leave_responses_unread(cores);
    }
}

fn leave_responses_unread(cores: u16) {
    let node = start_with_cores(&NodeBuilder::new(), cores, &[]);
    run(async {
        let mut app = Connection::open(&node, "app").await.unwrap();
        app.succeed(&put(10 * MIB), 1).await;
        let mut attackers = vec![];
        for _ in 0..8 * cores {
            let mut attacker = Connection::open(&node, "reader").await.unwrap();
            attacker.send(&frames(&get(), 1)).await;
            attacker.receive().await;
            attackers.push(attacker);
        }
        app.succeed(&get(), 1).await;
    });
}

#[test]
#[ignore = "slow"]
fn unread_http_responses_use_bounded_memory() {
    let node = start(&[]);
    run(async {
        Connection::open(&node, "app").await.unwrap().succeed(&put(10 * MIB), 1).await;
        let before = node.peak_rss();
        let mut attackers = vec![];
        for _ in 0..40 {
            attackers.push(send(node.http, &head("GET /kv/large", "reader", 0)).await);
        }
        for attacker in &mut attackers {
            assert!([200, 503].contains(&status(attacker).await));
        }
        assert_eq!(status(&mut send(node.http, &head("GET /kv/large", "app", 0)).await).await, 200);
        assert_growth_below(&node, before, 64);
    });
}

#[test]
fn one_token_cannot_take_all_connections() {
    let node = start(&["--max-connections", "32"]);
    run(async {
        let mut attackers = vec![];
        while let Ok(attacker) = Connection::open(&node, "monitor").await {
            attackers.push(attacker);
        }
        assert_eq!(attackers.len(), 28);
        Connection::open(&node, "app").await.unwrap().succeed(&put(1), 1).await;
    });
    wait_for_finding(&node, &["--token", "app"], "a token has used up its share of the 32 connections");
}

#[test]
fn idle_clients_cannot_exhaust_file_descriptors() {
    require_descriptors(1_500);
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "ulimit -n 300 && exec \"$@\"", "sh"]);
    let node = start_with_builder(&builder, &[]);
    run(async {
        let mut clients = vec![];
        let mut idle = vec![];
        let error = loop {
            match Connection::open(&node, "monitor").await {
                Ok(client) => clients.push(client),
                Err(error) => break error,
            }
        };
        assert!(matches!(error, ServerError::TooManyConnections { .. }), "{error}");
        for _ in 0..100 {
            let mut socket = send(node.http, &head("GET /admin/info", "monitor", 0)).await;
            assert_eq!(status(&mut socket).await, 200);
            idle.push(socket);
        }
        for port in [node.http, node.addr] {
            for _ in 0..600 {
                idle.push(TcpStream::connect(port).await.unwrap());
            }
        }

        assert_eq!(status(&mut send(node.http, HEALTH_CHECK).await).await, 200);
        Connection::open(&node, "app").await.unwrap().succeed(&put(1), 1).await;
        // A Merkle tree needs a flush, which creates files.
        assert_eq!(status(&mut send(node.http, &head(&format!("GET {MERKLE_TREE}"), "app", 0)).await).await, 200);
    });
    let exit = node.terminate();
    let is_logged = exit.stderr.contains("too few file descriptors") && exit.stderr.contains("allowed=300");
    assert!(is_logged && exit.status.success(), "{}", exit.stderr);
}

#[test]
#[ignore = "slow"]
fn unauthenticated_flood_uses_bounded_memory() {
    flood_with_incomplete_requests(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn unauthenticated_flood_does_not_delay_health_checks() {
    flood_with_incomplete_requests(Timing::Checked);
}

fn flood_with_incomplete_requests(timing: Timing) {
    require_descriptors(10_000);
    let certificates = Certificates::new(&["n1,127.0.0.1"]);
    let tls = ClientTls::load(certificates.file("ca.pem").as_ref()).unwrap();
    let endless_header = [b"GET /health/live HTTP/1.1\r\nX: ".as_slice(), &[b'x'; 126_000]].concat();
    let floods = [(b"G".as_slice(), 4_500, 4_500), (&[0x16], 4_500, 4_500), (&endless_header, 1_000, 24)];
    for (first_bytes, count, min_open) in floods {
        let node = start(&as_strs(&certificates.flags("n1")));
        let before = node.rss();
        run(async {
            let mut attackers = vec![];
            for _ in 0..count {
                attackers.push(send(node.http, first_bytes).await);
            }
            let started = Instant::now();
            let socket = TcpStream::connect(node.http).await.unwrap();
            let mut socket = tls.connect(&node.http.to_string(), socket).await.unwrap();
            socket.write_all(HEALTH_CHECK).await.unwrap();
            assert_eq!(status(&mut socket).await, 200);
            timing.assert_below("a health check", started.elapsed(), Duration::from_secs(1));
            assert_eq!(status(&mut send(node.http, &head("GET /admin/info", "app", 0)).await).await, 200);

            assert_growth_below(&node, before, 32);
            assert!(node.sockets() > min_open, "only large heads are evicted");
        });
    }
}

#[test]
#[ignore = "slow"]
fn three_thousand_tls_clients_connect_concurrently() {
    require_descriptors(10_000);
    let certificates = Certificates::new(&["n1,127.0.0.1"]);
    let node = start(&as_strs(&certificates.flags("n1")));
    let tls = ClientTls::load(certificates.file("ca.pem").as_ref()).unwrap();
    let address = node.addr.to_string();
    run(async {
        let mut handshakes = vec![];
        for _ in 0..3_000 {
            let socket = TcpStream::connect(node.addr).await.unwrap();
            socket.writable().await.unwrap();
            // One poll sends the ClientHello. The handshake continues only after the node has accepted all clients.
            let mut handshake = Box::pin(tls.connect(&address, socket));
            let first_poll = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
            handshakes.push((handshake, first_poll));
        }
        let mut clients = vec![Connection::open(&node, "app").await.unwrap()];
        for (handshake, first_poll) in handshakes {
            let socket = match first_poll {
                Poll::Ready(socket) => socket,
                Poll::Pending => handshake.await,
            };
            clients.push(Connection::handshake(socket.unwrap(), "app").await.unwrap());
        }
    });
}

#[test]
fn wrong_tokens_are_throttled_and_logged_once() {
    for is_http in [false, true] {
        let node = start(&[]);
        run(async {
            let started = Instant::now();
            for _ in 0..3 {
                if is_http {
                    assert_eq!(status(&mut send(node.http, &head("GET /kv/k", "guess", 0)).await).await, 401);
                } else {
                    assert_eq!(Connection::open(&node, "guess").await.err(), Some(ServerError::Unauthorized));
                }
            }
            assert!(started.elapsed() >= 3 * Duration::from_millis(200), "{:?}", started.elapsed());
        });
        let stderr = node.terminate().stderr;
        let lines: Vec<&str> = stderr.lines().filter(|line| line.contains("wrong token")).collect();
        assert!(matches!(lines[..], [line] if line.contains("peer=127.0.0.1:") && !line.contains("guess")), "{stderr}");
    }
}
