//! A fault-injecting proxy in front of a node, which cuts links and delays and reorders messages.
//!
//! The node advertises the proxy's address, so all traffic from other nodes passes through it. Connections between
//! replicas are forwarded frame by frame, and their frames are counted by kind. The proxy identifies the sending node
//! by the source address of its UDP packets, and by the node id in its TCP handshake. Client connections are forwarded
//! unchanged.
//!
//! Between regions, the proxy delays everything but handshakes by half of the network's round-trip time.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::{Error, Result};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sloop_loadgen::now;
use sloop_loadgen::workload::Rng;
use sloop_wire::types::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::addrs::NodeAddrs;
use crate::network::{Delays, Links, Network};

/// Size of the header of a handshake message: "SLOP" and the length (docs/reference/protocol.md).
const MESSAGE_HEADER_BYTES: usize = 6;
/// Offset of the connection kind in the first handshake message, after the version range and the features.
const CONNECTION_KIND_OFFSET: usize = MESSAGE_HEADER_BYTES + 2 + 2 + 8;
/// Connection kinds that nodes use for requests, for membership exchanges, and for gossip over TCP.
const PEER: u8 = 1;
const MEMBERS: u8 = 2;
const GOSSIP: u8 = 3;
/// Kinds of handshake replies. All others are rejections.
const CHALLENGE: u8 = 2;
const ACCEPTED: u8 = 3;

/// Size of a frame header: length, id and kind.
const FRAME_HEADER_BYTES: usize = 4 + 8 + 1;
/// The kind of the frames with which nodes test idle links.
const PROBE: u8 = 0x2a;
/// Maximum number of frames that a stalled connection buffers before it applies backpressure.
const MAX_QUEUED_FRAMES: usize = 16;

/// A proxy that runs on its own thread until it is dropped.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    shutdown: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<Result<()>>>,
}

/// The state that a [`Proxy`] shares with its connections.
#[derive(Debug)]
struct Shared {
    addrs: NodeAddrs,
    links: Links,
    delays: watch::Sender<Delays>,
    delayed_frames: AtomicU64,
    /// Forwarded frames and their bytes, indexed by frame kind.
    frames: [AtomicU64; 256],
    bytes: [AtomicU64; 256],
    bytes_between_regions: AtomicU64,
}

impl Proxy {
    /// Starts the proxy of the node `name` on [`NodeAddrs::proxy`].
    ///
    /// # Errors
    /// Fails if the address is in use, or the thread cannot be spawned.
    pub fn start(addrs: NodeAddrs, name: &str, network: &Network, delays: Delays, seed: u64) -> Result<Proxy> {
        let shared = Arc::new(Shared {
            addrs,
            links: network.register(name, addrs),
            delays: watch::Sender::new(delays),
            delayed_frames: AtomicU64::new(0),
            frames: [const { AtomicU64::new(0) }; 256],
            bytes: [const { AtomicU64::new(0) }; 256],
            bytes_between_regions: AtomicU64::new(0),
        });
        let tcp = std::net::TcpListener::bind(addrs.proxy())?;
        let udp = std::net::UdpSocket::bind(addrs.proxy())?;
        tcp.set_nonblocking(true)?;
        udp.set_nonblocking(true)?;
        let (shutdown, is_dropped) = oneshot::channel();
        let proxy = Arc::clone(&shared);
        let serve = async move {
            tokio::select! {
                _ = is_dropped => Ok(()),
                result = proxy.forward_udp(UdpSocket::from_std(udp)?) => result,
                () = proxy.accept_loop(TcpListener::from_std(tcp)?, Rng::new(seed)) => Ok(()),
            }
        };
        let runtime = crate::runtime()?;
        let thread =
            std::thread::Builder::new().name(format!("proxy-{name}")).spawn(move || runtime.block_on(serve))?;
        Ok(Proxy { shared, shutdown: Some(shutdown), thread: Some(thread) })
    }

    pub fn set_delays(&self, delays: Delays) {
        self.shared.delays.send_replace(delays);
    }

    /// Returns the number of frames that have been delayed so far.
    pub fn delayed_frames(&self) -> u64 {
        self.shared.delayed_frames.load(Ordering::Relaxed)
    }

    /// Returns the bytes of the frames on connections from other regions so far. Probes are left out, because they
    /// do not depend on the load.
    pub(crate) fn bytes_between_regions(&self) -> u64 {
        self.shared.bytes_between_regions.load(Ordering::Relaxed)
    }

    /// Returns the traffic of these frame kinds so far, in both directions.
    pub fn traffic(&self, kinds: &[RangeInclusive<u8>]) -> Traffic {
        let mut traffic = Traffic::default();
        for kind in kinds.iter().cloned().flatten() {
            traffic.frames += self.shared.frames[usize::from(kind)].load(Ordering::Relaxed);
            traffic.bytes += self.shared.bytes[usize::from(kind)].load(Ordering::Relaxed);
        }
        traffic
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.shutdown = None;
        if let Some(thread) = self.thread.take() {
            // If the proxy thread failed, the test run has already reported the resulting errors.
            let _ = thread.join();
        }
    }
}

/// A number of frames and their total size, including headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Traffic {
    pub frames: u64,
    pub bytes: u64,
}

/// One direction of a connection between two nodes.
struct Stream<'a> {
    from: NodeId,
    to: NodeId,
    reader: ReadHalf<'a>,
    writer: WriteHalf<'a>,
}

impl Shared {
    /// Forwards gossip packets until the socket fails.
    async fn forward_udp(&self, socket: UdpSocket) -> Result<()> {
        let node = self.addrs.listen;
        let outbound = Arc::new(UdpSocket::bind((node.ip(), 0)).await?);
        let mut buffer = vec![0; 65_536];
        let mut in_flight = JoinSet::new();
        loop {
            let (len, source) = socket.recv_from(&mut buffer).await?;
            let Some(latency) = self.links.udp_latency(source) else { continue };
            let (outbound, packet) = (Arc::clone(&outbound), buffer[..len].to_vec());
            in_flight.spawn(async move {
                travel(latency).await;
                // Ignore errors: while the node is down, a send fails with the ICMP error of an earlier packet.
                let _ = outbound.send_to(&packet, node).await;
            });
            while in_flight.try_join_next().is_some() {}
        }
    }

    async fn accept_loop(self: &Arc<Self>, listener: TcpListener, mut rng: Rng) {
        let mut connections = JoinSet::new();
        loop {
            if let Ok((inbound, _)) = listener.accept().await {
                let (proxy, rng) = (Arc::clone(self), rng.split());
                // An error closes both sockets, so the nodes see a broken connection.
                connections.spawn(async move { proxy.forward_connection(inbound, rng).await });
            }
            while connections.try_join_next().is_some() {}
        }
    }

    /// Forwards a connection until one side closes it or its link is reset.
    async fn forward_connection(&self, mut inbound: TcpStream, rng: Rng) -> Result<()> {
        let mut outbound = TcpStream::connect(self.addrs.listen).await?;
        inbound.set_nodelay(true)?;
        outbound.set_nodelay(true)?;
        let hello = read_handshake_message(&mut inbound).await?;
        outbound.write_all(&hello).await?;
        let Some(&kind @ (PEER | MEMBERS | GOSSIP)) = hello.get(CONNECTION_KIND_OFFSET) else {
            return copy_bidirectional(&mut inbound, &mut outbound).await.map(drop);
        };
        let challenge = read_handshake_message(&mut outbound).await?;
        inbound.write_all(&challenge).await?;
        if challenge.get(MESSAGE_HEADER_BYTES) != Some(&CHALLENGE) {
            return copy_bidirectional(&mut inbound, &mut outbound).await.map(drop);
        }
        let auth_request = read_handshake_message(&mut inbound).await?;
        // The request starts with the id of the node that sends it.
        let Some(peer) = auth_request[MESSAGE_HEADER_BYTES..].first_chunk().map(|id| NodeId(u64::from_le_bytes(*id)))
        else {
            return Err(Error::other("the peer did not identify itself"));
        };
        let (peer_reader, peer_writer) = inbound.split();
        let (node_reader, node_writer) = outbound.split();
        let requests = Stream { from: peer, to: self.links.node, reader: peer_reader, writer: node_writer };
        let responses = Stream { from: self.links.node, to: peer, reader: node_reader, writer: peer_writer };
        tokio::select! {
            result = self.forward_peer(kind, &auth_request, requests, responses, rng) => result,
            () = self.links.wait_for_reset(peer) => Err(Error::other("the link was reset")),
        }
    }

    /// Forwards the rest of a connection from another node, starting with the `auth_request` in which it identifies
    /// itself.
    async fn forward_peer(
        &self,
        kind: u8,
        auth_request: &[u8],
        mut requests: Stream<'_>,
        mut responses: Stream<'_>,
        mut rng: Rng,
    ) -> Result<()> {
        self.links.wait_until_open(requests.from, requests.to).await;
        requests.writer.write_all(auth_request).await?;
        let reply = read_handshake_message(&mut responses.reader).await?;
        self.links.wait_until_open(responses.from, responses.to).await;
        responses.writer.write_all(&reply).await?;
        if kind != PEER || reply.get(MESSAGE_HEADER_BYTES) != Some(&ACCEPTED) {
            return tokio::try_join!(self.forward_bytes(requests), self.forward_bytes(responses)).map(drop);
        }
        tokio::select! {
            result = self.forward_frames(requests, rng.split()) => result,
            result = self.forward_frames(responses, rng.split()) => result,
        }
    }

    /// Forwards a stream without random delays until its sender closes it.
    async fn forward_bytes(&self, mut stream: Stream<'_>) -> Result<()> {
        let latency = self.links.region_latency(stream.from, stream.to).unwrap_or_default();
        let mut buffer = vec![0; 65_536];
        loop {
            let len = stream.reader.read(&mut buffer).await?;
            travel(latency).await;
            self.links.wait_until_open(stream.from, stream.to).await;
            if len == 0 {
                return stream.writer.shutdown().await;
            }
            stream.writer.write_all(&buffer[..len]).await?;
        }
    }

    /// Forwards a stream frame by frame until it closes. Frames that are still being delayed at that point are lost.
    async fn forward_frames(&self, stream: Stream<'_>, mut rng: Rng) -> Result<()> {
        let Stream { from, to, mut reader, mut writer } = stream;
        let region_latency = self.links.region_latency(from, to);
        let (sender, mut queue) = mpsc::channel(MAX_QUEUED_FRAMES);
        let read = async move {
            loop {
                let frame = read_frame(&mut reader).await?;
                let kind = usize::from(frame[FRAME_HEADER_BYTES - 1]);
                self.frames[kind].fetch_add(1, Ordering::Relaxed);
                self.bytes[kind].fetch_add(frame.len() as u64, Ordering::Relaxed);
                if region_latency.is_some() && kind != usize::from(PROBE) {
                    self.bytes_between_regions.fetch_add(frame.len() as u64, Ordering::Relaxed);
                }
                let delay = self.links.delays(from, to).unwrap_or(*self.delays.borrow()).sample(&mut rng);
                self.delayed_frames.fetch_add(u64::from(delay.is_some()), Ordering::Relaxed);
                let delay = delay.unwrap_or_default() + region_latency.unwrap_or_default();
                let due = if delay.is_zero() { None } else { Some(now() + delay) };
                sender.send((due, frame)).await.map_err(|_closed| Error::other("the connection is closed"))?;
            }
        };
        let write = async move {
            let mut delayed: BTreeMap<(Instant, u64), Vec<u8>> = BTreeMap::new();
            for sequence in 0.. {
                let next_due = delayed.first_key_value().map(|((due, _), _)| *due);
                let frame = tokio::select! {
                    biased;
                    () = sleep_until(next_due.unwrap_or_else(now).into()), if next_due.is_some() => {
                        delayed.pop_first().expect("a frame is due").1
                    }
                    queued = queue.recv() => match queued {
                        None => break,
                        Some((None, frame)) => frame,
                        Some((Some(due), frame)) => {
                            delayed.insert((due, sequence), frame);
                            continue;
                        }
                    },
                };
                self.links.wait_until_open(from, to).await;
                writer.write_all(&frame).await?;
            }
            Ok(())
        };
        let (read, written): (Result<()>, Result<()>) = tokio::join!(read, write);
        read.and(written)
    }
}

/// Waits for `latency`. A timer would round even a latency of zero up to the next millisecond.
async fn travel(latency: Duration) {
    if !latency.is_zero() {
        sleep(latency).await;
    }
}

async fn read_handshake_message(reader: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>> {
    let mut message = vec![0; MESSAGE_HEADER_BYTES];
    reader.read_exact(&mut message).await?;
    let len = u16::from_le_bytes([message[4], message[5]]);
    message.resize(MESSAGE_HEADER_BYTES + usize::from(len), 0);
    reader.read_exact(&mut message[MESSAGE_HEADER_BYTES..]).await?;
    Ok(message)
}

async fn read_frame(reader: &mut ReadHalf<'_>) -> Result<Vec<u8>> {
    let len = reader.read_u32_le().await?;
    let mut frame = len.to_le_bytes().to_vec();
    frame.resize(4 + len as usize, 0);
    if frame.len() < FRAME_HEADER_BYTES {
        return Err(Error::other("the frame is too short"));
    }
    reader.read_exact(&mut frame[4..]).await?;
    Ok(frame)
}
