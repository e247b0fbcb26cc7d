//! Clients that send or read large values slowly. They must not block other clients, on any port.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use sloop_client::Client;
use sloop_loadgen::now;
use sloop_wire::message::RequestOptions;

use super::raw::{self, client_handshake, frames};
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, sleep};
use crate::machine::runtime;
use crate::redis::RedisClient;
use crate::timing::Timing;

const MIB: usize = 1_024 * 1_024;
const LARGE_BYTES: usize = 8 * MIB;
const SLOW_CLIENTS: usize = 16;

/// A slow client moves this many bytes at a time, which makes 50 kB per second.
const STEP_BYTES: usize = 5_000;
const STEP_INTERVAL: Duration = Duration::from_millis(100);

const RAW: &str = "application/octet-stream";

#[derive(Clone, Copy, Debug)]
enum Port {
    Http,
    Redis,
    Binary,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Download,
    Upload,
}

impl Port {
    fn address(self, node: &TestNode) -> SocketAddr {
        match self {
            Port::Http => node.http,
            Port::Redis => node.redis(),
            Port::Binary => node.addr,
        }
    }

    /// Encodes a request that reads or writes the key "large".
    fn large_request(self, direction: Direction) -> Vec<u8> {
        let value = "v".repeat(LARGE_BYTES);
        let binary = |request| [client_handshake(""), frames(&request, 1)].concat();
        match (self, direction) {
            (Port::Http, Direction::Download) => {
                format!("GET /kv/large HTTP/1.1\r\nHost: localhost\r\nAccept: {RAW}\r\n\r\n").into()
            }
            (Port::Http, Direction::Upload) => {
                let headers = format!("Host: localhost\r\nContent-Type: {RAW}\r\nContent-Length: {LARGE_BYTES}");
                format!("PUT /kv/large HTTP/1.1\r\n{headers}\r\n\r\n{value}").into()
            }
            (Port::Redis, Direction::Download) => "*2\r\n$3\r\nGET\r\n$5\r\nlarge\r\n".into(),
            (Port::Redis, Direction::Upload) => {
                format!("*3\r\n$3\r\nSET\r\n$5\r\nlarge\r\n${LARGE_BYTES}\r\n{value}\r\n").into()
            }
            (Port::Binary, Direction::Download) => binary(raw::get(RequestOptions::default())),
            (Port::Binary, Direction::Upload) => binary(raw::put(LARGE_BYTES, RequestOptions::default())),
        }
    }

    /// Reads or writes a value of this size at full speed.
    fn transfer(self, node: &TestNode, direction: Direction, key: &str, bytes: usize) {
        let value = "v".repeat(bytes);
        let path = format!("/kv/{key}");
        match (self, direction) {
            (Port::Http, Direction::Download) => {
                let reply = node.request("GET", &path, &[("Accept", RAW)], b"");
                assert_eq!((reply.status, reply.body.len()), (200, bytes));
            }
            (Port::Http, Direction::Upload) => {
                node.request("PUT", &path, &[("Content-Type", RAW)], value.as_bytes()).ok();
            }
            (Port::Redis, Direction::Download) => {
                assert_eq!(RedisClient::connect(node.redis()).call(&format!("GET {key}")).len(), bytes);
            }
            (Port::Redis, Direction::Upload) => {
                let mut client = RedisClient::connect(node.redis());
                client
                    .write(format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${bytes}\r\n{value}\r\n", key.len()).as_bytes());
                assert_eq!(client.reply(), "OK");
            }
            (Port::Binary, _) => runtime().block_on(async {
                let client = Client::connect(node.addr.to_string()).await.unwrap();
                if direction == Direction::Upload {
                    client.put(key, value).await.unwrap();
                } else {
                    assert_eq!(client.get(key).await.unwrap().siblings()[0].value.len(), bytes);
                }
            }),
        }
    }
}

/// Starts to transfer the large value. An upload sends enough to need its memory.
fn start_transfer(address: SocketAddr, request: &[u8]) -> (TcpStream, &[u8]) {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let (first, rest) = request.split_at(request.len().min(4 * STEP_BYTES));
    socket.write_all(first).unwrap();
    (socket, rest)
}

/// Continues a transfer slowly until `is_done`. Returns the unsent bytes and the number of bytes read.
fn trickle<'a>(socket: &mut TcpStream, mut unsent: &'a [u8], mut is_done: impl FnMut() -> bool) -> (&'a [u8], usize) {
    socket.set_nonblocking(true).unwrap();
    let mut read = 0;
    while !is_done() {
        // An evicted client keeps trying, which has no effect.
        unsent = &unsent[socket.write(&unsent[..unsent.len().min(STEP_BYTES)]).unwrap_or(0)..];
        read += socket.read(&mut [0; STEP_BYTES]).unwrap_or(0);
        sleep(STEP_INTERVAL);
    }
    socket.set_nonblocking(false).unwrap();
    (unsent, read)
}

/// Returns a condition that holds after a second, in which slow clients take all the memory that they can get.
fn after_ten_steps() -> impl FnMut() -> bool {
    let mut steps = 0..10;
    move || steps.next().is_none()
}

/// Stops the slow clients when dropped, even by a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

fn start_node(port: Port) -> TestNode {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--memory", "256MiB", "--redis", "127.0.0.1:0"]);
    port.transfer(&node, Direction::Upload, "large", LARGE_BYTES);
    port.transfer(&node, Direction::Upload, "small", 100_000);
    node
}

fn transfer_beside_slow_clients(port: Port, timing: Timing) {
    for direction in [Direction::Download, Direction::Upload] {
        let node = start_node(port);
        let request = port.large_request(direction);
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            let _stop = Stop(&is_done);
            let (mut first, unsent) = start_transfer(port.address(&node), &request);
            for _ in 1..SLOW_CLIENTS {
                let (mut socket, unsent) = start_transfer(port.address(&node), &request);
                let is_done = &is_done;
                scope.spawn(move || trickle(&mut socket, unsent, || is_done.load(Relaxed)));
            }
            trickle(&mut first, unsent, after_ten_steps());
            for (key, bytes) in [("small", 100_000), ("large", LARGE_BYTES)] {
                let started = now();
                port.transfer(&node, direction, key, bytes);
                let what = format!("{port:?} {direction:?} of {bytes} bytes");
                println!("{what}: {:.1?}", started.elapsed());
                timing.assert_below(&what, started.elapsed(), Duration::from_secs(1));
            }
        });
        assert!(node.peak_rss() < (256 * 11 / 10 + 32) * MIB as u64, "{} bytes", node.peak_rss());
    }
}

#[test]
#[ignore = "slow"]
fn slow_http_clients_do_not_block_others() {
    transfer_beside_slow_clients(Port::Http, Timing::Unchecked);
}

#[test]
#[ignore = "slow"]
fn slow_redis_clients_do_not_block_others() {
    transfer_beside_slow_clients(Port::Redis, Timing::Unchecked);
}

#[test]
#[ignore = "slow"]
fn slow_binary_clients_do_not_block_others() {
    transfer_beside_slow_clients(Port::Binary, Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn slow_clients_delay_others_by_less_than_a_second() {
    for port in [Port::Http, Port::Redis, Port::Binary] {
        transfer_beside_slow_clients(port, Timing::Checked);
    }
}

#[test]
#[ignore = "slow"]
fn slow_client_finishes_while_its_memory_is_not_needed() {
    for port in [Port::Http, Port::Redis, Port::Binary] {
        let node = start_node(port);
        for direction in [Direction::Download, Direction::Upload] {
            let request = port.large_request(direction);
            let (mut socket, unsent) = start_transfer(port.address(&node), &request);
            let mut is_done = after_ten_steps();
            let (unsent, read) = trickle(&mut socket, unsent, || {
                port.transfer(&node, direction, "small", 100_000);
                is_done()
            });
            socket.write_all(unsent).unwrap();
            let expected = if direction == Direction::Download { LARGE_BYTES - read } else { 1 };
            let mut rest = vec![0; expected];
            socket.read_exact(&mut rest).unwrap();
        }
        assert_eq!(node.metric("sloop_connections_dropped_total"), 0.0);
    }
}
