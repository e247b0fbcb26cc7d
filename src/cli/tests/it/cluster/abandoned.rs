//! Requests whose clients have given up must not take effect later.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use bytes::BytesMut;
use rustix::net::sockopt::set_socket_send_buffer_size;
use rustix::process::Signal;
use sloop_loadgen::now;
use sloop_replication::pause::MIN_STALL;
use sloop_wire::message::{ClientRequest, Put, Request, RequestOptions, WriteMode};
use sloop_wire::types::{Key, Value};

use super::cut_off::find_key;
use super::test_cluster::TestCluster;
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually, sleep};
use crate::redis::RedisClient;
use crate::tls::{Certificates, as_strs};
use crate::torture::raw::{client_handshake, frames};

fn send(to: SocketAddr, bytes: impl AsRef<[u8]>) -> TcpStream {
    let mut socket = TcpStream::connect(to).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket.set_write_timeout(Some(TIMEOUT)).unwrap();
    // Large requests must fit while the node is paused. The default limit of this option allows for 416 KiB.
    set_socket_send_buffer_size(&socket, 1 << 20).unwrap();
    socket.write_all(bytes.as_ref()).unwrap();
    socket
}

fn binary_put(key: &str, mode: WriteMode, timeout_ms: u32) -> BytesMut {
    let options = RequestOptions { timeout_ms, ..RequestOptions::default() };
    let value = Value::new(vec![b'v']).unwrap();
    let put = Put { key: Key::new(key).unwrap(), value, mode, operation: None, options };
    let mut bytes = client_handshake("");
    bytes.extend(frames(&ClientRequest::Single(Request::Put(put)), 1));
    bytes
}

fn http_put(target: &str, value: &str) -> String {
    let headers =
        format!("Host: localhost\r\nConnection: close\r\nIf-None-Match: *\r\nContent-Length: {}", value.len());
    format!("PUT /kv/{target} HTTP/1.1\r\n{headers}\r\n\r\n{value}")
}

fn redis_set(key: &str, value: &str) -> String {
    format!("*3\r\n$3\r\nSET\r\n${}\r\n{key}\r\n${}\r\n{value}\r\n", key.len(), value.len())
}

fn read_until_closed(mut socket: TcpStream) -> String {
    let mut bytes = Vec::new();
    socket.read_to_end(&mut bytes).unwrap();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Runs `action` while the node is paused, and resumes the node once that counts as a stall.
fn during_stall<T>(node: &TestNode, action: impl FnOnce() -> T) -> T {
    during_pause(node, MIN_STALL * 3 / 2, action)
}

/// Runs `action` while the node is paused, and resumes the node `after` that.
fn during_pause<T>(node: &TestNode, after: Duration, action: impl FnOnce() -> T) -> T {
    node.signal(Signal::STOP);
    let result = action();
    sleep(after);
    node.signal(Signal::CONT);
    result
}

#[test]
fn writes_abandoned_during_a_pause_are_not_started() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--redis", "127.0.0.1:0"]);
    let mut client = RedisClient::connect(node.redis());
    client.check(&[("DEL k", ":0")]);
    let mut established = send(node.redis(), "*1\r\n$4\r\nPING\r\n");
    established.read_exact(&mut [0; 7]).unwrap();
    // This is more than the node's socket buffer holds, so the hang-up arrives only after the pause.
    let large = "v".repeat(250_000);

    let (hung_up, open, mut expired) = during_pause(&node, Duration::from_secs(1), || {
        let pipeline = redis_set("redis", "v").repeat(3);
        established.write_all(pipeline.as_bytes()).unwrap();
        let hung_up = [
            established,
            send(node.redis(), pipeline),
            send(node.redis(), redis_set("large", &large)),
            send(node.addr, binary_put("=db0/binary", WriteMode::Blind, 60_000)),
            send(node.addr, binary_put("ordinary", WriteMode::Blind, 60_000)),
            send(node.http, http_put("=db0/http", "v")),
            send(node.http, http_put("=db0/large-http", &large)),
        ];
        for socket in &hung_up {
            socket.shutdown(Shutdown::Write).unwrap();
        }
        let open = ["=db0/expired?deadline_ms=500", "=db0/awaited?deadline_ms=60000"];
        let expired = send(node.addr, binary_put("=db0/expired-binary", WriteMode::Blind, 500));
        (hung_up, open.map(|target| send(node.http, http_put(target, "v"))), expired)
    });

    for socket in hung_up.into_iter().chain(open) {
        read_until_closed(socket);
    }
    let mut response = Vec::new();
    while !String::from_utf8_lossy(&response).contains("arrived too late") {
        let mut byte = [0];
        expired.read_exact(&mut byte).unwrap();
        response.extend(byte);
    }
    assert!(node.metric("sloop_core_stalls_total") >= 1.0);
    client.check(&[("KEYS *", "[awaited]"), ("SET k v", "OK")]);
    assert_eq!(node.get("/kv/ordinary").status, 404);
}

fn plain_http_put(key: &str) -> String {
    format!("PUT /kv/{key} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 1\r\n\r\nv")
}

/// Sends a write and half-closes the connection, so that the node's reply shows when it has dealt with it.
fn send_and_hang_up(to: SocketAddr, bytes: impl AsRef<[u8]>) -> TcpStream {
    let socket = send(to, bytes);
    socket.shutdown(Shutdown::Write).unwrap();
    socket
}

#[test]
fn writes_abandoned_at_the_very_end_of_a_short_stall_are_not_started() {
    let (builder, certificates) = (NodeBuilder::new(), Certificates::new(&["n1"]));
    let node = builder.start_with(&[&["--redis", "127.0.0.1:0"], &as_strs(&certificates.flags("n1"))[..]].concat());
    let mut encrypted =
        [(node.http, plain_http_put("tls")), (node.redis(), redis_set("tls", "v"))].map(|(to, write)| {
            let mut stream = certificates.connect(to);
            stream.conn.complete_io(&mut stream.sock).unwrap();
            (stream, write)
        });
    let (hung_up, open) = during_pause(&node, Duration::ZERO, || {
        sleep(MIN_STALL * 3 / 2);
        for (stream, write) in &mut encrypted {
            stream.write_all(write.as_bytes()).unwrap();
            stream.conn.send_close_notify();
            stream.flush().unwrap();
            stream.sock.shutdown(Shutdown::Write).unwrap();
        }
        let hung_up = [
            send_and_hang_up(node.http, plain_http_put("http")),
            send_and_hang_up(node.addr, binary_put("binary", WriteMode::Blind, 60_000)),
            send_and_hang_up(node.redis(), redis_set("redis", "v")),
        ];
        (hung_up, send(node.http, plain_http_put("awaited")))
    });
    for socket in hung_up.into_iter().chain(encrypted.map(|(stream, _)| stream.sock)).chain([open]) {
        read_until_closed(socket);
    }
    let keys = ["tls", "=db0/tls", "http", "binary", "=db0/redis", "awaited"];
    assert_eq!(Vec::from_iter(keys.into_iter().filter(|key| !node.values(key).is_empty())), ["awaited"]);
}

#[test]
fn write_of_a_closed_connection_runs_unless_the_node_has_stalled() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--redis", "127.0.0.1:0"]);
    // A busy machine can stall the node at any time.
    eventually("all three writes run", || {
        drop(send(node.http, plain_http_put("http")));
        drop(send(node.redis(), redis_set("redis", "v")));
        read_until_closed(send_and_hang_up(node.addr, binary_put("binary", WriteMode::Blind, 60_000)));
        ["http", "=db0/redis", "binary"].iter().all(|key| node.values(key) == ["v"])
    });
}

#[test]
fn forwarded_patch_is_dropped_if_its_client_hangs_up_while_the_coordinator_stalls() {
    let cluster = TestCluster::new(2, &["--partitions", "16", "--replicas", "1"]);
    let keys = ["fresh", "old", "awaited"].map(|prefix| find_key(&cluster, prefix, |replicas| replicas == [1]));
    let gateway = cluster.node(0);
    let patch = |key: &str, age: Duration| {
        let target = format!("/kv/{key}?deadline_ms=60000&age_ms={}", age.as_millis());
        let headers = "Host: localhost\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: 15";
        send(gateway.http, format!("PATCH {target} HTTP/1.1\r\n{headers}\r\n\r\n{{\"add\":{{\"n\":1}}}}"))
    };
    // The coordinator measures the time in transit against the fastest request so far.
    eventually("a request is forwarded quickly", || {
        let started = now();
        gateway.get(&format!("/kv/{}", keys[0])).status == 404 && started.elapsed() < MIN_STALL / 2
    });
    let sockets = during_pause(cluster.node(1), MIN_STALL * 3, || {
        let started = now();
        // The second is as old as if it had waited through a stall of the gateway.
        let sockets = [(0, Duration::ZERO), (1, MIN_STALL * 3 / 2), (2, Duration::ZERO)];
        let sockets = sockets.map(|(index, age)| patch(&keys[index], age));
        eventually("all are forwarded", || gateway.metric("sloop_requests_in_flight") >= 3.0);
        for socket in &sockets[..2] {
            socket.shutdown(Shutdown::Write).unwrap();
        }
        // The stall must be longer than the writes have already waited, which a slow gateway adds to.
        sleep(started.elapsed());
        sockets
    });
    let replies = sockets.map(read_until_closed);
    assert_eq!(keys.map(|key| gateway.get(&format!("/kv/{key}")).status), [404, 404, 200], "{replies:?}");
}

#[test]
fn half_closed_bulk_load_continues_after_a_pause() {
    const WRITES: usize = 2_000;
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--redis", "127.0.0.1:0"]);
    // A stall between the hang-up and the next reply rightly ends a load, so this needs one that is past that point.
    let mut load = None;
    eventually("the node replies to a load that it knows to be half-closed", || {
        // The pause makes the hang-up arrive with the writes, so that every reply follows it.
        let writes = redis_set("k", "v").repeat(WRITES);
        let socket = load.insert(during_pause(&node, Duration::ZERO, || send_and_hang_up(node.redis(), writes)));
        let mut replies = [0; 5 * 100];
        socket.read_exact(&mut replies).is_ok() && replies == "+OK\r\n".repeat(100).as_bytes()
    });
    let socket = load.unwrap();
    during_stall(&node, || ());
    assert_eq!(read_until_closed(socket), "+OK\r\n".repeat(WRITES - 100));
}

#[test]
fn waiters_leave_the_queue_when_they_disconnect() {
    let cluster = TestCluster::new(3, &["--partitions", "16"]);
    cluster.node(0).request("PUT", "/kv/=lock", &[], b"held").ok();
    for node in cluster.nodes() {
        let in_flight = || node.metric("sloop_requests_in_flight");
        let binary = binary_put("=lock", WriteMode::WaitUntilAbsent, 60_000);
        let http = http_put("=lock?wait=true&deadline_ms=60000", "v");
        for (address, request) in [(node.addr, &binary[..]), (node.http, http.as_bytes())] {
            // The gauge lags behind, and may still count the previous request.
            eventually("the node is idle", || in_flight() < 1.0);
            let waiter = send(address, request);
            eventually("the put waits", || in_flight() > 0.0);
            waiter.shutdown(Shutdown::Write).unwrap();
            let response = read_until_closed(waiter);
            assert!(response.contains("quorum"), "the put must fail before its wait ends: {response}");
            eventually("the put is withdrawn", || in_flight() < 1.0);
        }
        // This write follows the withdrawals to the proposer.
        node.request("PUT", "/kv/=lock", &[], b"held").ok();
    }
    cluster.node(0).delete("/kv/=lock").ok();
    cluster.node(0).request("PUT", "/kv/=lock", &[("If-None-Match", "*")], b"next").ok();
}
