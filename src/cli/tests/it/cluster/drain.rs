//! The drain period after SIGTERM, and rolling restarts behind a load balancer.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rustix::process::Signal;
use sloop_harness::local::LocalNode;

use super::test_cluster::TestCluster;
use crate::harness::{NodeBuilder, TestNode, eventually, exchange, strings, try_exchange};
use crate::machine::{private_address, runtime};
use crate::recorder::Recorder;

/// A drain period that outlasts every test.
const LONG_DRAIN: [&str; 2] = ["env", "SLOOP_DRAIN_PERIOD=1h"];

/// Encodes a PUT request with these additional header lines.
fn put(key: u64, headers: &str) -> Vec<u8> {
    let head = "Host: 127.0.0.1\r\nContent-Type: application/octet-stream\r\nContent-Length: 1";
    format!("PUT /kv/http-{key} HTTP/1.1\r\n{head}\r\n{headers}\r\nv").into_bytes()
}

#[test]
fn draining_node_is_unready_but_keeps_serving() {
    let builder = NodeBuilder::new().with_wrapper(&LONG_DRAIN);
    let node = builder.start();
    node.signal(Signal::TERM);
    eventually("the node is not ready", || node.get("/health/ready").status == 503);

    assert_eq!(node.get("/health/live").status, 200);
    let reply = exchange(node.http, &put(0, ""));
    assert_eq!((reply.status, &*reply.headers["connection"]), (200, "close"));
    runtime().block_on(async {
        let client = sloop_client::Client::connect(node.addr.to_string()).await.unwrap();
        client.get("http-0").await.unwrap();
    });

    let exit = node.terminate();
    assert_eq!(exit.status.code(), Some(0), "{}", exit.stderr);
}

#[test]
fn open_request_may_outlast_the_drain_period() {
    let builder = NodeBuilder::new().with_wrapper(&["env", "SLOOP_DRAIN_PERIOD=1ms"]);
    let node = builder.start();
    let request = put(0, "Expect: 100-continue\r\nConnection: close\r\n");
    let (head, body) = request.split_at(request.len() - 1);
    let mut socket = TcpStream::connect(node.http).unwrap();
    socket.write_all(head).unwrap();
    socket.read_exact(&mut [0; "HTTP/1.1 100 Continue\r\n\r\n".len()]).unwrap();

    node.signal(Signal::TERM);
    eventually("the node is not ready", || node.get("/health/ready").status == 503);
    // The node keeps serving for as long as the first request is open.
    for key in 1..=20 {
        assert_eq!(exchange(node.http, &put(key, "")).status, 200);
    }

    socket.write_all(body).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[test]
fn ctrl_c_skips_the_drain_period() {
    let builder = NodeBuilder::new().with_wrapper(&LONG_DRAIN);
    let node = builder.start();
    node.signal(Signal::INT);
    let exit = node.wait();
    assert_eq!(exit.status.code(), Some(0), "{}", exit.stderr);
    assert!(!exit.stderr.contains("draining: "), "{}", exit.stderr);
}

/// HAProxy in front of some nodes. Dropping it kills the process.
struct LoadBalancer(Child);

impl LoadBalancer {
    /// Starts HAProxy with a health check every second. By default, it does not retry a failed request on another node.
    fn start(cluster: &TestCluster, front: SocketAddr) -> LoadBalancer {
        let mut config = format!(
            "global\n maxconn 64\nlisten sloop\n mode http\n bind {front}\n timeout connect 30s\n timeout client 60s\n \
             timeout server 60s\n timeout check 30s\n option httpchk GET /health/ready\n"
        );
        for LocalNode { name, addrs, .. } in &cluster.local.nodes {
            config.push_str(&format!(" server {name} {} check inter 1s\n", addrs.http));
        }
        let file = cluster.path("haproxy.cfg");
        fs::write(&file, config).unwrap();
        let mut command = Command::new("/usr/sbin/haproxy");
        command.arg("-db").arg("-f").arg(file).stdin(Stdio::null()).stderr(Stdio::null());
        let balancer = LoadBalancer(command.spawn().expect("this test needs haproxy"));
        eventually("HAProxy accepts connections", || TcpStream::connect(front).is_ok());
        balancer
    }
}

impl Drop for LoadBalancer {
    fn drop(&mut self) {
        // HAProxy may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sets a flag when it is dropped, so that a failed assertion also ends the threads of a scope.
pub(super) struct SetOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs haproxy"]
fn rolling_restart_behind_haproxy_fails_no_request() {
    let default_drain = strings(&["env", "-u", "SLOOP_DRAIN_PERIOD"]);
    let mut cluster = TestCluster::empty(&[]).with_nodes(3, |node| node.wrapper.clone_from(&default_drain));
    eventually("all nodes are ready", || cluster.nodes().all(TestNode::is_ready));
    let front = private_address();
    let _balancer = LoadBalancer::start(&cluster, front);
    let mut recorder = Recorder::new();
    let clients = recorder.start_clients(&cluster.addresses());

    let is_over = AtomicBool::new(false);
    let sent = AtomicU64::new(0);
    let send_puts = || {
        let mut failures = Vec::new();
        while !is_over.load(Ordering::Relaxed) {
            let reply = try_exchange(front, &put(sent.fetch_add(1, Ordering::Relaxed), "Connection: close\r\n"));
            if reply.as_ref().is_none_or(|reply| reply.status != 200) {
                failures.push(reply.map(|reply| (reply.status, String::from_utf8_lossy(&reply.body).into_owned())));
            }
        }
        failures
    };
    let failures: Vec<_> = std::thread::scope(|scope| {
        let end = SetOnDrop(&is_over);
        let senders = [scope.spawn(send_puts), scope.spawn(send_puts)];
        for index in 0..3 {
            cluster.stop(index);
            cluster.start(index);
            eventually("the node is ready", || cluster.node(index).is_ready());
        }
        drop(end);
        senders.into_iter().flat_map(|sender| sender.join().unwrap()).collect()
    });
    let sent = sent.into_inner();
    println!("{sent} HTTP requests");
    assert!(failures.is_empty(), "{} of {sent} requests failed, the first with {:?}", failures.len(), failures[0]);
    recorder.stop(clients);
    recorder.assert_no_failures();
}
