//! Sends random first bytes to each port, with and without TLS. The node must respond or close the connection, and free
//! its memory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use sloop_loadgen::workload::Rng;
use sloop_replication::codec::auth::{NONCE_BYTES, Secret};
use sloop_replication::codec::gossip::encode_packet;
use sloop_replication::ids::ClusterVersion;
use sloop_replication::membership::{Packet, Timestamps};
use sloop_tls::ClientTls;
use sloop_wire::handshake::{ConnectionKind, Features};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{ClusterId, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::canary::Canary;
use super::garbage_input::{CONNECTIONS, MAX_MEMORY_GROWTH, mutate_message, valid_http_requests};
use super::raw::handshake;
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};
use crate::machine::{private_address, runtime};
use crate::settings::{seed, seeded_rng, setting};
use crate::timing::Timing;
use crate::tls::{Certificates, as_strs};

/// Number of gossip packets sent per connection.
const PACKETS: u64 = 8;

/// Limit on a node's log output, since garbage must not fill the disk with logs.
const MAX_LOG_LINES: usize = 30;

#[test]
fn random_first_bytes_are_harmless() {
    send_random_first_bytes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn random_first_bytes_do_not_delay_clients() {
    send_random_first_bytes(Timing::Checked);
}

fn send_random_first_bytes(timing: Timing) {
    let half = Duration::from_millis(500 * setting("SLOOP_TEST_NOISE_SECONDS", 1));
    let certificates = Certificates::new(&["n1"]);
    let plain = ["--cores", "1", "--memory", "96MiB", "--cluster-secret", "secret"];
    let files = certificates.flags("n1");
    let with_tls = [&plain[..], &as_strs(&files)].concat();
    let nodes = [NodeBuilder::new().start_with(&plain), NodeBuilder::new().start_with(&with_tls)];
    let clients = nodes.each_ref().map(|node| Canary::start(node.addr));
    let open = nodes.each_ref().map(TestNode::sockets);
    let fuzzer = Fuzzer::new(&nodes, Path::new(&certificates.file("ca.pem")));

    let mut rng = seeded_rng();
    fuzzer.run(half, &mut rng);
    let memory = nodes.each_ref().map(TestNode::rss);
    fuzzer.run(half, &mut rng);
    println!("{} connections, seed {}", fuzzer.connections.load(Ordering::Relaxed), seed());

    for ((mut node, client), (open, half)) in nodes.into_iter().zip(clients).zip(open.into_iter().zip(memory)) {
        client.finish("first bytes", timing);
        eventually("all connections are closed", || node.sockets() <= open);
        let at_end = node.rss();
        println!("memory: {} KiB halfway, {} KiB at the end", half / 1_024, at_end / 1_024);
        assert!(node.is_running() && at_end < half + MAX_MEMORY_GROWTH);
        let stderr = node.terminate().stderr;
        assert!(!stderr.contains("panicked") && stderr.lines().count() < MAX_LOG_LINES, "{stderr}");
    }
}

/// The targets and seed messages for fuzzing, and the number of connections so far.
struct Fuzzer {
    ports: Vec<SocketAddr>,
    /// Addresses for gossip packets.
    gossip: Vec<SocketAddr>,
    messages: Vec<Vec<u8>>,
    packets: Vec<Vec<u8>>,
    connections: Arc<AtomicU64>,
}

impl Fuzzer {
    fn new(nodes: &[TestNode], ca: &Path) -> Fuzzer {
        let gossip: Vec<SocketAddr> = nodes.iter().map(|node| node.addr).collect();
        let ports = nodes.iter().flat_map(|node| [node.addr, node.http]).collect();
        let mut messages = valid_http_requests();
        for kind in [ConnectionKind::Client, ConnectionKind::Peer, ConnectionKind::Membership, ConnectionKind::Gossip] {
            messages.push(handshake(kind, Features::TLS, "").to_vec());
        }
        let mut tls = vec![];
        ClientTls::load(ca).unwrap().start_session(gossip[0]).unwrap().flush(&mut tls).unwrap();
        messages.push(tls);
        let packets = nodes.iter().map(gossip_packet).collect();
        Fuzzer { ports, gossip, messages, packets, connections: Arc::default() }
    }

    /// Sends mutated messages on several connections for `duration`, and then closes any that are still open.
    fn run(&self, duration: Duration, rng: &mut Rng) {
        // On 127.0.0.1, a socket could take the UDP port that a starting node needs for gossip.
        let source = private_address().ip();
        runtime().block_on(async {
            let mut tasks = JoinSet::new();
            for _ in 0..CONNECTIONS {
                let ports = self.ports.clone();
                let gossip = self.gossip.clone();
                let messages = self.messages.clone();
                let packets = self.packets.clone();
                let connections = Arc::clone(&self.connections);
                let mut rng = rng.split();
                tasks.spawn(async move {
                    let udp = UdpSocket::bind((source, 0)).await.unwrap();
                    loop {
                        for _ in 0..PACKETS {
                            let packet = mutate_message(&packets, &mut rng);
                            // The kernel rejects packets that are too large.
                            let _ = udp.send_to(&packet, gossip[rng.index(gossip.len())]).await;
                        }
                        let address = ports[rng.index(ports.len())];
                        let message = mutate_message(&messages, &mut rng);
                        let closed = timeout(TIMEOUT, connect(address, &message, rng.below(4) == 0)).await;
                        closed.unwrap_or_else(|_| panic!("{address} stays open after {}", message.escape_ascii()));
                        connections.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            // The tasks end only if they fail.
            let _ = timeout(duration, tasks.join_all()).await;
        });
    }
}

/// Sends a message, and then either closes the connection or waits for the node to close it.
async fn connect(address: SocketAddr, message: &[u8], should_close: bool) {
    let mut socket = TcpStream::connect(address).await.unwrap();
    // The node may have closed it already.
    let _ = socket.write_all(message).await;
    if !should_close {
        let _ = socket.shutdown().await;
        let _ = socket.read_to_end(&mut vec![]).await;
    }
}

/// Returns a gossip packet for this node's cluster that is signed with the wrong secret.
fn gossip_packet(node: &TestNode) -> Vec<u8> {
    let cluster = node.get("/admin/node").ok()["cluster"].as_str().map(|id| u128::from_str_radix(id, 16));
    let packet = Packet {
        lag_report: None,
        version: ClusterVersion::FIRST,
        sender: NodeId(4),
        layout: LayoutId { number: 1, hash: 2 },
        table_digest: 5,
        watermark: 0,
        payload: Bytes::from_static(&[6; 200]),
        timestamps: Timestamps::default(),
    };
    let cluster = ClusterId(cluster.unwrap().unwrap());
    encode_packet(cluster, &packet, &Secret::new(b"another"), &[7; NONCE_BYTES]).to_vec()
}
