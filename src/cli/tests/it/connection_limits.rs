//! Nodes that have no room for a connection between each client and each core.

use std::io::{Read, Write};
use std::net::TcpStream;

use sloop_client::Client;

use crate::harness::{NodeBuilder, TestNode, eventually};
use crate::machine::runtime;
use crate::redis::RedisClient;

fn start(builder: &NodeBuilder, flags: &[&str]) -> TestNode {
    builder.start_with(&[&["--cores", "4", "--redis", "127.0.0.1:0"], flags].concat())
}

fn rejections(node: &TestNode, limit: &str) -> f64 {
    node.metrics().sum_where("sloop_connections_rejected_total", &format!("limit=\"{limit}\""))
}

/// Waits until the node's status contains `text`.
pub(crate) fn wait_for_finding(node: &TestNode, flags: &[&str], text: &str) {
    let arguments = [&["cluster", "status", "--json"], flags].concat();
    eventually(&format!("the status says {text:?}"), || node.run(&arguments).stdout.contains(text));
}

/// Opens Redis connections until one is rejected, and returns the others.
fn fill(node: &TestNode) -> Vec<RedisClient<TcpStream>> {
    let connect = || {
        let mut client = RedisClient::connect(node.redis());
        (client.call("PING") == "PONG").then_some(client)
    };
    std::iter::from_fn(connect).collect()
}

#[test]
fn routing_connections_give_way_to_first_ones() {
    const CLIENTS: usize = 6;
    let node = start(&NodeBuilder::new(), &["--max-connections", "16"]);
    let runtime = runtime();
    let use_all_cores = |clients: &[Client]| {
        for client in clients {
            for i in 0..32 {
                runtime.block_on(async { client.get(format!("key{i}")).await }).unwrap();
            }
        }
    };
    let mut clients = Vec::new();
    for _ in 0..CLIENTS {
        clients.push(runtime.block_on(Client::connect([node.addr.to_string()])).unwrap());
        use_all_cores(&clients);
    }
    wait_for_finding(&node, &[], "keeps the rest of the 16 connections that max_connections allows");
    node.run(&["put", "k", "v"]).ok();

    let mut others = Vec::new();
    eventually("only first connections are left", || {
        others.extend(fill(&node));
        others.len() == 16 - CLIENTS
    });
    wait_for_finding(&node, &[], "clients are using all of the 16 connections that max_connections allows");
    use_all_cores(&clients);
    assert!(rejections(&node, "routing") <= (4 * CLIENTS) as f64, "a client asks for each core only once");
}

#[test]
fn bench_works_without_a_connection_per_core() {
    let node = start(&NodeBuilder::new(), &["--max-connections", "8"]);
    let _others = [(); 5].map(|()| RedisClient::connect(node.redis()));
    let arguments = ["bench", "--json", "--keys", "100", "--connections", "8", "--duration", "500ms"];
    let report = node.run(&arguments).expect_code(0).json();
    assert_eq!(report["errors"], 0, "{report}");
    assert!(rejections(&node, "routing") > 0.0);
}

#[test]
fn findings_name_the_limits_that_follow_from_open_files() {
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "ulimit -n 400 && exec \"$@\"", "sh"]);
    let node = start(&builder, &[]);
    let count = fill(&node).len();
    let start_upload = || {
        let mut socket = TcpStream::connect(node.http).unwrap();
        let head = "PUT /kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nExpect: 100-continue\r\n\r\n";
        socket.write_all(head.as_bytes()).unwrap();
        let mut status = [0; 12];
        socket.read_exact(&mut status).unwrap();
        (&status == b"HTTP/1.1 100").then_some(socket)
    };
    let uploads: Vec<TcpStream> = std::iter::from_fn(start_upload).collect();
    let busy = format!("share of its {} HTTP connections is busy", uploads.len());
    drop(uploads);
    wait_for_finding(&node, &[], &busy);
    wait_for_finding(&node, &[], &format!("all of the {count} connections that its limit of 400 open files allows"));
}
