use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use sloop_loadgen::now;
use sloop_wire::types::NodeId;

use super::{ACCEPTED, CHALLENGE, Delays, GOSSIP, MEMBERS, PEER, Proxy, Traffic};
use crate::addrs::NodeAddrs;
use crate::network::{Cut, Network};

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(60));

fn handshake_message(body: &[u8]) -> Vec<u8> {
    let len = u16::try_from(body.len()).unwrap();
    [b"SLOP", &len.to_le_bytes()[..], body].concat()
}

fn frame(id: u64) -> Vec<u8> {
    let body = vec![b'x'; usize::try_from(id % 50).unwrap()];
    let len = u32::try_from(9 + body.len()).unwrap();
    [&len.to_le_bytes()[..], &id.to_le_bytes(), &[0x20], &body].concat()
}

/// Both ends of a connection from the node `peer` to the node `node`, through the latter's proxy.
struct Connection {
    network: Network,
    proxy: Proxy,
    peer: TcpStream,
    node: TcpStream,
}

impl Connection {
    /// Connects, and completes as much of a handshake as the proxy inspects.
    fn open(kind: u8, delays: Delays) -> Connection {
        Connection::open_in(Network::default(), kind, delays)
    }

    fn open_in(network: Network, kind: u8, delays: Delays) -> Connection {
        let addrs = NodeAddrs::allocate().unwrap();
        let listener = TcpListener::bind(addrs.listen).unwrap();
        let proxy = Proxy::start(addrs, "node", &network, delays, 1).unwrap();
        let mut peer = TcpStream::connect(addrs.proxy()).unwrap();
        let (mut node, _) = listener.accept().unwrap();
        peer.set_read_timeout(TIMEOUT).unwrap();
        node.set_read_timeout(TIMEOUT).unwrap();

        let mut hello = [0; 17];
        hello[12] = kind;
        let auth_request = handshake_message(&NodeId::from_name("peer").0.to_le_bytes());
        transfer(&mut peer, &mut node, &handshake_message(&hello));
        transfer(&mut node, &mut peer, &handshake_message(&[CHALLENGE, 7]));
        transfer(&mut peer, &mut node, &auth_request);
        transfer(&mut node, &mut peer, &handshake_message(&[ACCEPTED, 8]));
        Connection { network, proxy, peer, node }
    }
}

fn transfer(from: &mut TcpStream, to: &mut TcpStream, bytes: &[u8]) {
    from.write_all(bytes).unwrap();
    assert_receives(to, bytes);
}

fn assert_receives(socket: &mut TcpStream, bytes: &[u8]) {
    let mut received = vec![0; bytes.len()];
    socket.read_exact(&mut received).unwrap();
    assert_eq!(received, bytes);
}

#[test]
fn delayed_frames_are_reordered_but_arrive_once() {
    const FRAMES: u64 = 400;
    let delays = Delays { per_thousand: 100, min: Duration::from_millis(100), jitter: Duration::ZERO };
    let Connection { proxy, peer, node, .. } = &mut Connection::open(PEER, delays);

    let sent: Vec<u8> = (0..FRAMES).flat_map(frame).collect();
    peer.write_all(&sent).unwrap();
    let mut ids = vec![];
    for _ in 0..FRAMES {
        let mut header = [0; 12];
        node.read_exact(&mut header).unwrap();
        let id = u64::from_le_bytes(header[4..].try_into().unwrap());
        assert_receives(node, &frame(id)[12..]);
        ids.push(id);
    }

    assert_eq!(BTreeSet::from_iter(&ids).len() as u64, FRAMES, "each frame arrives once");
    assert!(!ids.is_sorted(), "no frame was overtaken");
    assert!((1..FRAMES / 4).contains(&proxy.delayed_frames()), "{} frames were delayed", proxy.delayed_frames());
    assert_eq!(
        proxy.traffic(std::slice::from_ref(&(0x20..=0x20))),
        Traffic { frames: FRAMES, bytes: sent.len() as u64 }
    );
    assert_eq!(proxy.traffic(&[0x00..=0x1f, 0x21..=0xff]).frames, 0);
}

#[test]
fn traffic_between_regions_is_delayed_and_counted() {
    const RTT: Duration = Duration::from_millis(40);
    for (region, min_time, bytes) in [("eu", Duration::ZERO, 0), ("us", RTT, 2 * frame(1).len())] {
        let network = Network::with_region_rtt(RTT);
        network.set_region("node", "eu");
        network.set_region("peer", region);
        let Connection { proxy, peer, node, .. } = &mut Connection::open_in(network, PEER, Delays::NONE);

        let start = now();
        transfer(peer, node, &frame(1));
        transfer(node, peer, &frame(1));
        assert!(start.elapsed() >= min_time, "{region}");
        assert_eq!(proxy.bytes_between_regions(), bytes as u64, "{region}");
    }
}

#[test]
fn close_reaches_the_other_end() {
    for kind in [PEER, MEMBERS] {
        let mut connection = Connection::open(kind, Delays::NONE);
        connection.peer.write_all(&frame(1)).unwrap();
        drop(connection.peer);

        let mut received = vec![];
        connection.node.read_to_end(&mut received).unwrap();
        assert_eq!(received, frame(1), "data in flight arrives");
    }
}

#[test]
fn stalled_link_delivers_after_healing() {
    for kind in [PEER, MEMBERS, GOSSIP] {
        let Connection { network, peer, node, .. } = &mut Connection::open(kind, Delays::NONE);
        network.cut("peer", "node", Cut::Stall);
        peer.write_all(&frame(1)).unwrap();
        transfer(node, peer, &frame(2));
        node.set_nonblocking(true).unwrap();
        assert_eq!(node.read(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
        node.set_nonblocking(false).unwrap();

        network.heal("peer", "node", Cut::Stall);
        assert_receives(node, &frame(1));
    }
}

#[test]
fn reset_link_closes_its_connections() {
    let Connection { network, peer, node, .. } = &mut Connection::open(PEER, Delays::NONE);
    network.cut("other", "node", Cut::Reset);
    network.cut("peer", "node", Cut::UdpOnly);
    transfer(peer, node, &frame(1));

    network.cut("node", "peer", Cut::Reset);
    assert_eq!(peer.read(&mut [0]).unwrap_or(0), 0);
    assert_eq!(node.read(&mut [0]).unwrap_or(0), 0);
}

#[test]
fn cut_link_drops_udp() {
    let network = Network::default();
    let [peer, node] = [(); 2].map(|()| NodeAddrs::allocate().unwrap());
    let _peer_proxy = Proxy::start(peer, "peer", &network, Delays::NONE, 1).unwrap();
    let _node_proxy = Proxy::start(node, "node", &network, Delays::NONE, 1).unwrap();
    let [sender, receiver] = [peer, node].map(|addrs| UdpSocket::bind(addrs.listen).unwrap());
    receiver.set_read_timeout(TIMEOUT).unwrap();

    network.cut("peer", "node", Cut::Stall);
    sender.send_to(b"lost", node.proxy()).unwrap();
    // A later packet from another sender arrives.
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"other", node.proxy()).unwrap();
    let mut packet = [0; 16];
    assert_eq!(receiver.recv(&mut packet).unwrap(), 5);

    network.heal("peer", "node", Cut::Stall);
    sender.send_to(b"healed", node.proxy()).unwrap();
    assert_eq!(receiver.recv(&mut packet).unwrap(), 6);
}
