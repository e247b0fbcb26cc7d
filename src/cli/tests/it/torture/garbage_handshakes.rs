//! Random first bytes on each port, with and without TLS. The node responds or closes the connection, and frees its
//! memory.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_protocol::codec::auth::{NONCE_BYTES, Secret};
use sloop_protocol::codec::gossip::encode_packet;
use sloop_protocol::membership::{Packet, Timestamps};
use sloop_tls::ClientTls;
use sloop_wire::Handshake;
use sloop_wire::handshake::{ConnectionKind, Features};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{ClusterId, NodeId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::Builder;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::canary::Bystander;
use super::garbage_input::{CONNECTIONS, GROWTH_MAX, mutated_request, our_handshake, real_requests};
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};
use crate::machine::private_address;
use crate::settings::{Dice, seed, setting};
use crate::timing::Timing;
use crate::tls::{Certificates, words};

/// Gossip packets for each connection.
const PACKETS: u64 = 8;

/// Largest number of log lines. Random data must not fill the disk with logs.
const LINES_MAX: usize = 30;

#[test]
fn random_first_bytes_do_not_harm_a_node() {
    send_random_first_bytes(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn random_first_bytes_delay_nobody() {
    send_random_first_bytes(Timing::Checked);
}

fn send_random_first_bytes(timing: Timing) {
    let half = Duration::from_millis(500 * setting("SLOOP_TEST_NOISE_SECONDS", 1));
    let (builders, certificates) = ([NodeBuilder::new(), NodeBuilder::new()], Certificates::new(&["n1"]));
    let plain = ["--cores", "1", "--memory", "96MiB", "--cluster-secret", "secret"];
    let files = certificates.flags("n1");
    let with_tls = [&plain[..], &words(&files)].concat();
    let nodes = [builders[0].start_with(&plain), builders[1].start_with(&with_tls)];
    let clients = nodes.each_ref().map(|node| Bystander::begin(node.addr));
    let open = nodes.each_ref().map(TestNode::sockets);
    let noise = Noise::new(&nodes, Path::new(&certificates.file("ca.pem")));

    let mut dice = Dice(seed());
    noise.make(half, &mut dice);
    let memory = nodes.each_ref().map(TestNode::rss);
    noise.make(half, &mut dice);
    println!("{} connections, seed {}", noise.connections.load(Ordering::Relaxed), seed());

    for ((mut node, client), (open, half)) in nodes.into_iter().zip(clients).zip(open.into_iter().zip(memory)) {
        client.end("first bytes", timing);
        eventually("all connections are closed", || node.sockets() <= open);
        let all = node.rss();
        println!("memory: {} KiB after a half, {} KiB after all", half / 1_024, all / 1_024);
        assert!(node.is_running() && all < half + GROWTH_MAX);
        let stderr = node.terminate().stderr;
        assert!(!stderr.contains("panicked") && stderr.lines().count() < LINES_MAX, "{stderr}");
    }
}

/// The data that is sent to the nodes, and the number of connections so far.
struct Noise {
    ports: Vec<SocketAddr>,
    /// Addresses for gossip packets.
    gossip: Vec<SocketAddr>,
    messages: Vec<Vec<u8>>,
    packets: Vec<Vec<u8>>,
    connections: Arc<AtomicU64>,
}

impl Noise {
    fn new(nodes: &[TestNode], ca: &Path) -> Noise {
        let gossip: Vec<SocketAddr> = nodes.iter().map(|node| node.addr).collect();
        let ports = nodes.iter().flat_map(|node| [node.addr, node.http]).collect();
        let mut messages = real_requests();
        messages.extend(
            [ConnectionKind::Client, ConnectionKind::Peer, ConnectionKind::Membership, ConnectionKind::Gossip]
                .map(handshake),
        );
        let mut tls = vec![];
        ClientTls::load(ca).unwrap().start_session(gossip[0]).unwrap().flush(&mut tls).unwrap();
        messages.push(tls);
        let packets = nodes.iter().map(packet).collect();
        Noise { ports, gossip, messages, packets, connections: Arc::default() }
    }

    /// Sends random data for this time, on several connections. Connections that are open at the end are closed.
    fn make(&self, time: Duration, dice: &mut Dice) {
        // On 127.0.0.1, a socket could take the UDP port that a starting node needs for gossip.
        let source = private_address().ip();
        Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            let mut alone = JoinSet::new();
            for _ in 0..CONNECTIONS {
                let (ports, gossip) = (self.ports.clone(), self.gossip.clone());
                let (messages, packets) = (self.messages.clone(), self.packets.clone());
                let (connections, mut dice) = (Arc::clone(&self.connections), dice.split());
                alone.spawn(async move {
                    let udp = UdpSocket::bind((source, 0)).await.unwrap();
                    loop {
                        for _ in 0..PACKETS {
                            let packet = mutated_request(&packets, &mut dice);
                            // The kernel refuses packets that are too large.
                            let _ = udp.send_to(&packet, gossip[dice.index(gossip.len())]).await;
                        }
                        let (to, message) = (ports[dice.index(ports.len())], mutated_request(&messages, &mut dice));
                        let ends = timeout(TIMEOUT, connect(to, &message, dice.below(4) == 0));
                        ends.await.unwrap_or_else(|_| panic!("{to} stays open after {}", message.escape_ascii()));
                        connections.fetch_add(1, Ordering::Relaxed);
                    }
                });
            }
            // The tasks end only if they fail.
            let _ = timeout(time, alone.join_all()).await;
        });
    }
}

/// Sends a message. Then closes the connection, or waits until the node has closed it.
async fn connect(to: SocketAddr, message: &[u8], closes: bool) {
    let mut socket = TcpStream::connect(to).await.unwrap();
    // The node may have closed it already.
    let _ = socket.write_all(message).await;
    if !closes {
        let _ = socket.shutdown().await;
        let _ = socket.read_to_end(&mut vec![]).await;
    }
}

fn handshake(kind: ConnectionKind) -> Vec<u8> {
    let mut out = BytesMut::new();
    Handshake { kind, features: Features::TLS, ..our_handshake() }.encode(&mut out);
    out.to_vec()
}

/// A gossip packet for the cluster of this node, with a wrong secret.
fn packet(node: &TestNode) -> Vec<u8> {
    let cluster = node.get("/admin/node").ok()["cluster"].as_str().map(|id| u128::from_str_radix(id, 16));
    let (layout, times) = (LayoutId { number: 1, hash: 2 }, Timestamps::default());
    let packet = Packet {
        sender: NodeId(4),
        layout,
        table_digest: 5,
        watermark: 0,
        payload: Bytes::from_static(&[6; 200]),
        timestamps: times,
    };
    let cluster = ClusterId(cluster.unwrap().unwrap());
    encode_packet(cluster, &packet, &Secret::new(b"another"), &[7; NONCE_BYTES]).to_vec()
}
