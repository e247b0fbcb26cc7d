//! A proxy in front of a node. It delays single messages of other nodes, so that later messages overtake them, and cuts
//! links.
//!
//! The node advertises the address of its proxy. The proxy forwards gossip, clients and exchanges of members unchanged.
//! On connections between peers, it forwards frame by frame, and counts frames and bytes by kind. It recognises the
//! sending node by the source address of its gossip, and by its claim in the handshake.

use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sloop_loadgen::now;
use sloop_loadgen::workload::Rng;
use sloop_protocol::codec::peer_handshake::AuthRequest;
use sloop_wire::types::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::Builder;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::addrs::NodeAddrs;
use super::network::{Links, Network};

/// Kinds of connections in the first message of the handshake: between peers, and for an exchange of members.
const PEER: u8 = 1;
const MEMBERS: u8 = 2;
/// Offset of this kind in the message: after the versions and the features.
const KIND_AT: usize = 2 + 2 + 8;
/// Kinds of messages that accept the handshake. All others refuse it.
const CHALLENGE: u8 = 2;
const ACCEPTED: u8 = 3;
/// "SLOP" and the length.
const MESSAGE_HEAD_BYTES: usize = 6;

/// Length, id and kind of a frame.
const FRAME_HEAD_BYTES: usize = 4 + 8 + 1;
/// Maximum number of frames of a connection that wait to be forwarded.
const FRAMES_WAITING_MAX: usize = 16;

/// How frames between peers are delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delays {
    /// Number of delayed frames of each thousand.
    pub per_thousand: u64,
    /// Shortest delay.
    pub min: Duration,
    /// Maximum of the random time that is added to the shortest delay.
    pub jitter: Duration,
}

impl Delays {
    /// No delays.
    pub const NONE: Delays = Delays { per_thousand: 0, min: Duration::ZERO, jitter: Duration::ZERO };
    /// Delays one frame in twenty, at random, by half a second.
    pub const SOME: Delays = Delays { per_thousand: 50, min: Duration::from_millis(500), jitter: Duration::ZERO };

    /// The delay of the next frame, if it is delayed.
    fn draw(self, random: &mut Rng) -> Option<Duration> {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let is_late = random.below(1_000) < self.per_thousand;
        is_late.then(|| Duration::from_micros(micros(self.min) + random.below(micros(self.jitter) + 1)))
    }
}

/// A running proxy. It stops when this value is dropped.
#[derive(Debug)]
pub struct Proxy {
    /// The address that the node advertises.
    pub address: SocketAddr,
    /// The delays that [`Proxy::delay_frames`] turns on.
    delays: Delays,
    counts: Arc<Counts>,
    end: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<()>>>,
}

#[derive(Debug)]
struct Counts {
    /// Bytes and number of frames between peers, by kind.
    bytes: [AtomicU64; 256],
    frames: [AtomicU64; 256],
    delayed: AtomicU64,
    /// The current delays.
    delays: watch::Sender<Delays>,
}

impl Proxy {
    /// Starts the proxy of a node. The delays are on.
    ///
    /// # Errors
    /// The addresses are in use, or there are no free threads.
    pub fn begin(place: NodeAddrs, name: &str, network: &Network, delays: Delays, random: Rng) -> Result<Proxy> {
        let zeros = || std::array::from_fn(|_| AtomicU64::new(0));
        let counts = Arc::new(Counts {
            bytes: zeros(),
            frames: zeros(),
            delayed: AtomicU64::new(0),
            delays: watch::Sender::new(delays),
        });
        let links = network.links(name, place);
        let route = Route { place, links, counts: Arc::clone(&counts) };
        let (end, ended) = oneshot::channel();
        let listener = std::net::TcpListener::bind(place.proxy())?;
        let gossip = std::net::UdpSocket::bind(place.proxy())?;
        listener.set_nonblocking(true)?;
        gossip.set_nonblocking(true)?;
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let work = async move {
            let (listener, gossip) = (TcpListener::from_std(listener)?, UdpSocket::from_std(gossip)?);
            tokio::select! {
                _ = ended => Ok(()),
                ended = forward_gossip(&gossip, &route) => ended,
                () = accept_all(&listener, &route, random) => Ok(()),
            }
        };
        let thread = std::thread::Builder::new().name(format!("proxy-{name}")).spawn(move || runtime.block_on(work))?;
        Ok(Proxy { address: place.proxy(), delays, counts, end: Some(end), thread: Some(thread) })
    }

    /// Turns the delays on or off.
    pub fn delay_frames(&self, is_on: bool) {
        self.delay(if is_on { self.delays } else { Delays::NONE });
    }

    /// Changes the delays.
    pub fn delay(&self, delays: Delays) {
        self.counts.delays.send_replace(delays);
    }

    /// Number of delayed frames so far.
    pub fn delayed(&self) -> u64 {
        self.counts.delayed.load(Ordering::Relaxed)
    }

    /// Frames of these kinds so far, in both directions.
    pub fn traffic(&self, kinds: &[RangeInclusive<u8>]) -> Traffic {
        let of = |counts: &[AtomicU64; 256]| {
            let kinds = kinds.iter().cloned().flatten();
            kinds.map(|kind| counts[usize::from(kind)].load(Ordering::Relaxed)).sum()
        };
        Traffic { frames: of(&self.counts.frames), bytes: of(&self.counts.bytes) }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Errors mean that the proxy has already failed. Then the cluster has failed, too.
        let _ = self.end.take().map(|end| end.send(()));
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// A number of frames, and their size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Traffic {
    /// Number of frames.
    pub frames: u64,
    /// Size of all frames in bytes, including their heads.
    pub bytes: u64,
}

impl Traffic {
    /// The sum of both.
    #[must_use]
    pub fn plus(self, other: Traffic) -> Traffic {
        Traffic { frames: self.frames + other.frames, bytes: self.bytes + other.bytes }
    }

    /// The traffic since an earlier measurement.
    #[must_use]
    pub fn minus(self, before: Traffic) -> Traffic {
        Traffic { frames: self.frames - before.frames, bytes: self.bytes - before.bytes }
    }
}

/// The node behind the proxy, its links, and the counts.
#[derive(Clone)]
struct Route {
    place: NodeAddrs,
    links: Links,
    counts: Arc<Counts>,
}

/// Forwards gossip until the socket fails.
async fn forward_gossip(from: &UdpSocket, route: &Route) -> Result<()> {
    let out = UdpSocket::bind(route.place.any()).await?;
    let mut packet = [0; 65_536];
    loop {
        let (bytes, sender) = from.recv_from(&mut packet).await?;
        if route.links.accepts_from(sender) {
            // If the node is down, this returns the error of an earlier packet.
            let _ = out.send_to(&packet[..bytes], route.place.node()).await;
        }
    }
}

async fn accept_all(listener: &TcpListener, route: &Route, mut random: Rng) {
    let mut connections = JoinSet::new();
    loop {
        if let Ok((stream, _)) = listener.accept().await {
            let (route, random) = (route.clone(), random.split());
            connections.spawn(async move {
                // An error ends both halves of the connection, so the nodes notice it.
                let _ = forward_connection(stream, &route, random).await;
            });
        }
        while connections.try_join_next().is_some() {}
    }
}

/// Forwards a connection until one side closes it.
async fn forward_connection(mut near: TcpStream, route: &Route, random: Rng) -> Result<()> {
    let mut far = TcpStream::connect(route.place.node()).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let handshake = read_message(&mut near).await?;
    far.write_all(&handshake).await?;
    match handshake.get(MESSAGE_HEAD_BYTES + KIND_AT).copied() {
        Some(kind @ (PEER | MEMBERS)) => forward_node(near, far, kind, route, random).await,
        _ => copy_bidirectional(&mut near, &mut far).await.map(drop),
    }
}

/// Forwards the connection of a node after the first message of the handshake.
async fn forward_node(mut near: TcpStream, mut far: TcpStream, kind: u8, route: &Route, random: Rng) -> Result<()> {
    let challenge = read_message(&mut far).await?;
    near.write_all(&challenge).await?;
    if challenge.get(MESSAGE_HEAD_BYTES) != Some(&CHALLENGE) {
        return copy_bidirectional(&mut near, &mut far).await.map(drop);
    }
    let claim = read_message(&mut near).await?;
    let Ok(Some((AuthRequest { node, .. }, _))) = AuthRequest::decode(&claim) else {
        return Err(Error::other("no claim of a node"));
    };
    tokio::select! {
        ended = forward_claimed((near, far), (claim, node), kind, route, random) => ended,
        () = route.links.wait_for_reset(node) => Err(Error::other("the link is cut")),
    }
}

/// Forwards the connection of a node that has sent its claim, which names the node.
async fn forward_claimed(
    (mut near, mut far): (TcpStream, TcpStream),
    (claim, node): (Vec<u8>, NodeId),
    kind: u8,
    route: &Route,
    mut random: Rng,
) -> Result<()> {
    let (there, back) = ((node, route.links.to), (route.links.to, node));
    route.links.wait_until_open(there.0, there.1).await;
    far.write_all(&claim).await?;
    let accepted = read_message(&mut far).await?;
    route.links.wait_until_open(back.0, back.1).await;
    near.write_all(&accepted).await?;
    if kind != PEER || accepted.get(MESSAGE_HEAD_BYTES) != Some(&ACCEPTED) {
        return copy_bidirectional(&mut near, &mut far).await.map(drop);
    }
    let ((near_in, near_out), (far_in, far_out)) = (near.split(), far.split());
    tokio::select! {
        ended = forward_frames((near_in, far_out), there, route, random.split()) => ended,
        ended = forward_frames((far_in, near_out), back, route, random.split()) => ended,
    }
}

/// Reads a message of the handshake, including its head.
async fn read_message(from: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>> {
    read(from, MESSAGE_HEAD_BYTES, |head| MESSAGE_HEAD_BYTES + usize::from(u16::from_le_bytes([head[4], head[5]])))
        .await
}

/// Reads a head of `head` bytes, and the rest of its message. `all` computes the total size from the head.
async fn read(from: &mut (impl AsyncRead + Unpin), head: usize, all: impl Fn(&[u8]) -> usize) -> Result<Vec<u8>> {
    let mut bytes = vec![0; head];
    from.read_exact(&mut bytes).await?;
    let all = all(&bytes);
    if all < head {
        return Err(Error::other("the frame is too short"));
    }
    bytes.resize(all, 0);
    from.read_exact(&mut bytes[head..]).await?;
    Ok(bytes)
}

/// Forwards the frames of one direction until the connection ends. Frames that are still delayed are then lost.
async fn forward_frames(
    (mut from, mut to): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    ends: (NodeId, NodeId),
    route: &Route,
    mut random: Rng,
) -> Result<()> {
    let (sender, mut frames) = mpsc::channel(FRAMES_WAITING_MAX);
    let read = async move {
        loop {
            let length = |head: &[u8]| u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
            let frame = read(&mut from, FRAME_HEAD_BYTES, |head| 4 + length(head) as usize).await?;
            let (kind, bytes) = (usize::from(frame[FRAME_HEAD_BYTES - 1]), frame.len() as u64);
            route.counts.frames[kind].fetch_add(1, Ordering::Relaxed);
            route.counts.bytes[kind].fetch_add(bytes, Ordering::Relaxed);
            let delay = route.counts.delays.borrow().draw(&mut random);
            route.counts.delayed.fetch_add(u64::from(delay.is_some()), Ordering::Relaxed);
            let due = delay.map(|delay| now() + delay);
            sender.send((due, frame)).await.map_err(|_gone| Error::other("the connection has ended"))?;
        }
    };
    let write = async move {
        let mut held: BTreeMap<(Instant, u64), Vec<u8>> = BTreeMap::new();
        for number in 0.. {
            let next = held.first_key_value().map(|((due, _), _)| *due);
            let frame = tokio::select! {
                biased;
                () = sleep_until(next.unwrap_or_else(now).into()), if next.is_some() => {
                    held.pop_first().map(|(_, frame)| frame)
                }
                came = frames.recv() => match came {
                    None => break,
                    Some((None, frame)) => Some(frame),
                    Some((Some(due), frame)) => {
                        held.insert((due, number), frame);
                        None
                    }
                },
            };
            if let Some(frame) = frame {
                route.links.wait_until_open(ends.0, ends.1).await;
                to.write_all(&frame).await?;
            }
        }
        Ok(())
    };
    let (read, written): (Result<()>, Result<()>) = tokio::join!(read, write);
    read.and(written)
}
