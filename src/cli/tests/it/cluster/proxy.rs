//! The fault-injecting proxy, between sockets of the test and between real nodes.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use sloop_cluster::addrs::NodeAddrs;
use sloop_cluster::network::{Cut, Network};
use sloop_cluster::proxy::{Delays, Proxy};
use sloop_loadgen::workload::Rng;
use sloop_protocol::codec::peer_handshake::AuthRequest;
use sloop_wire::types::NodeId;

use super::test_cluster::{Fleet, Kind};
use crate::harness::TIMEOUT;
use crate::settings::seed;

const FRAMES: u64 = 400;

fn message(body: &[u8]) -> Vec<u8> {
    let length = u16::try_from(body.len()).unwrap();
    [b"SLOP", &length.to_le_bytes()[..], body].concat()
}

/// The handshake of a peer, as far as the proxy reads it.
fn handshake(kind: u8) -> Vec<u8> {
    let mut body = [0; 17];
    body[12] = kind;
    message(&body)
}

fn frame(id: u64) -> Vec<u8> {
    let body = vec![b'x'; usize::try_from(id % 50).unwrap()];
    let length = u32::try_from(9 + body.len()).unwrap();
    [&length.to_le_bytes()[..], &id.to_le_bytes(), &[0x20], &body].concat()
}

/// The claim of a node, as far as the proxy reads it.
fn claim(name: &str) -> Vec<u8> {
    let mut out = bytes::BytesMut::new();
    AuthRequest { node: NodeId::from_name(name), cluster: None, nonce: [1; 32], mac: [2; 32] }.encode(&mut out);
    out.to_vec()
}

/// A proxy in front of the node `there`, and both ends of a connection through it.
struct Connection {
    network: Network,
    proxy: Proxy,
    near: TcpStream,
    far: TcpStream,
}

impl Connection {
    fn new(delays: Delays) -> Connection {
        let (place, network) = (NodeAddrs::find().unwrap(), Network::default());
        let node = TcpListener::bind(place.node()).unwrap();
        let proxy = Proxy::begin(place, "there", &network, delays, Rng::new(seed())).unwrap();
        let mut near = TcpStream::connect(proxy.address).unwrap();
        near.write_all(&handshake(1)).unwrap();
        let (far, _) = node.accept().unwrap();
        for end in [&near, &far] {
            end.set_read_timeout(Some(TIMEOUT)).unwrap();
        }
        Connection { network, proxy, near, far }
    }

    /// The handshake of the node `here`.
    fn handshake(&mut self) {
        let Connection { near, far, .. } = self;
        expect(far, &handshake(1));
        transfer(far, near, &message(&[2, 7]));
        transfer(near, far, &claim("here"));
        transfer(far, near, &message(&[3, 8]));
    }
}

fn transfer(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    from.write_all(bytes).unwrap();
    expect(to, bytes);
}

fn expect(from: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    from.read_exact(&mut received).unwrap();
    assert_eq!(received, bytes);
}

#[test]
fn every_frame_arrives_once_and_delayed_frames_are_overtaken() {
    let delays = Delays { per_thousand: 100, min: Duration::from_millis(100), jitter: Duration::ZERO };
    let mut connection = Connection::new(delays);
    connection.handshake();
    let Connection { proxy, mut near, mut far, network: _network } = connection;

    let sent: Vec<u8> = (0..FRAMES).flat_map(frame).collect();
    near.write_all(&sent).unwrap();
    let mut received = vec![];
    for _ in 0..FRAMES {
        let mut head = [0; 12];
        far.read_exact(&mut head).unwrap();
        let id = u64::from_le_bytes(head[4..].try_into().unwrap());
        expect(&mut far, &frame(id)[12..]);
        received.push(id);
    }

    assert_eq!(BTreeSet::from_iter(received.iter().copied()).len() as u64, FRAMES, "each frame arrives once");
    let late = received.windows(2).filter(|pair| pair[1] < pair[0]).count();
    assert!(0 < late && 0 < proxy.delayed(), "seed {}: no frame was overtaken", seed());
    assert!(proxy.delayed() < FRAMES / 4, "seed {}: {} frames were delayed", seed(), proxy.delayed());
    let carried = proxy.traffic(&[0x20..=0x20]);
    assert_eq!((carried.frames, carried.bytes), (FRAMES, sent.len() as u64));
    assert_eq!(proxy.traffic(&[0x00..=0x1f, 0x21..=0xff]).frames, 0);
}

#[test]
fn a_closed_connection_is_closed_at_the_other_end() {
    let mut connection = Connection::new(Delays::NONE);
    connection.handshake();
    let Connection { proxy: _proxy, mut near, mut far, network: _network } = connection;
    near.write_all(&frame(1)).unwrap();
    drop(near);

    let mut received = vec![];
    far.read_to_end(&mut received).unwrap();
    assert_eq!(received, frame(1), "data in flight arrives");
}

#[test]
fn a_stalled_link_delivers_its_data_after_it_heals() {
    let mut connection = Connection::new(Delays::NONE);
    connection.handshake();
    connection.network.cut("here", "there", Cut::Stall);
    let Connection { network, proxy: _proxy, mut near, mut far } = connection;
    near.write_all(&frame(1)).unwrap();
    transfer(&mut far, &mut near, &frame(2));
    far.set_nonblocking(true).unwrap();
    let early = far.read(&mut [0; 1]).map_err(|error| error.kind());
    assert_eq!(early, Err(ErrorKind::WouldBlock));
    far.set_nonblocking(false).unwrap();

    network.heal("here", "there", Cut::Stall);
    expect(&mut far, &frame(1));
}

#[test]
fn a_reset_link_closes_its_connections() {
    let mut connection = Connection::new(Delays::NONE);
    connection.handshake();
    connection.network.cut("elsewhere", "there", Cut::Reset);
    transfer(&mut connection.near, &mut connection.far, &frame(1));

    connection.network.cut("there", "here", Cut::Reset);
    assert_eq!(connection.near.read(&mut [0; 1]).unwrap_or(0), 0);
    assert_eq!(connection.far.read(&mut [0; 1]).unwrap_or(0), 0);
}

#[test]
fn gossip_on_a_cut_link_is_lost() {
    let (here, there, network) = (NodeAddrs::find().unwrap(), NodeAddrs::find().unwrap(), Network::default());
    let begin = |place, name| Proxy::begin(place, name, &network, Delays::NONE, Rng::new(seed())).unwrap();
    let (_here, proxy) = (begin(here, "here"), begin(there, "there"));
    let (from, to) = (UdpSocket::bind(here.node()).unwrap(), UdpSocket::bind(there.node()).unwrap());
    to.set_read_timeout(Some(TIMEOUT)).unwrap();
    network.cut("here", "there", Cut::Stall);
    from.send_to(b"lost", proxy.address).unwrap();
    // A later packet from another sender arrives.
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"heard", proxy.address).unwrap();
    let mut packet = [0; 16];
    assert_eq!(to.recv(&mut packet).unwrap(), 5);

    network.heal("here", "there", Cut::Stall);
    from.send_to(b"healed", proxy.address).unwrap();
    assert_eq!(to.recv(&mut packet).unwrap(), 6);
}

#[test]
#[ignore = "slow"]
fn three_nodes_work_while_every_twentieth_frame_is_late() {
    let mut fleet = Fleet::of_three(Kind::Delayed, &[]);
    fleet.delay_frames(true);
    let nodes = fleet.nodes();
    for number in 0..60 {
        let (key, value) = (format!("key-{number}"), format!("value-{number}"));
        nodes[number % 3].put(&key, &value);
        for node in &nodes {
            assert_eq!(node.values(&key), std::slice::from_ref(&value), "seed {}: {key}", seed());
        }
    }
    assert!(0 < fleet.delayed(), "seed {}: no frame was delayed", seed());
}
