//! A single connection to a node: the handshake, pipelined requests, liveness checks and the round-trip time.
//!
//! The liveness checks use the connection's [`TransferClock`], so a large frame on a slow link does not trip them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use sloop_hedging::distance::{RttEstimator, SAMPLE_INTERVAL, with_jitter};
use sloop_wire::frame::FRAME_HEADER_BYTES;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, MAX_HANDSHAKE_REPLY_BYTES, SUPPORTED_VERSIONS, Welcome, decode_handshake_reply,
};
use sloop_wire::message::VersionLimit;
use sloop_wire::message::{ClientRequest, ClientResponse, Patch, Put, Request, ServerError, WriteMode};
use sloop_wire::request::request_bytes;
use sloop_wire::timeouts::{BYPASS_DELAY, MAX_SILENCE, PATCH_PING_TIMEOUT, PING_INTERVAL};
use sloop_wire::transfer::{LARGE_FRAME_BYTES, is_progress, partial_frame};
use sloop_wire::types::{ClusterId, CoreId, Instant as Micros, Key, NodeId};
use sloop_wire::{CorrelationId, DecodeError, Frame, decode_response, encode_request, next_frame, reserve_frame};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tracing::{debug, warn};

use super::clock::TransferClock;
use super::config::ClientConfig;
use super::error::{Error, Result};
use super::failover::{DialError, Obstacle, is_unreachable, race, resolve};
use super::ring::Target;
use super::transport::{self, Reader, Socket, Writer};

/// Capacity of a connection's request queue. When it is full, callers wait (backpressure).
pub(super) const MAX_QUEUED_REQUESTS: usize = 1_024;

/// Amount by which the read buffer grows when it is full.
const READ_BYTES: usize = 16 * 1024;

/// The connection stops taking requests while this many bytes are unsent, which means that the node is not reading.
const MAX_WRITE_BUFFER_BYTES: usize = 256 * 1024;

/// How long past a request's deadline the client waits for the response before it closes the connection.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// Interval between measurements of the round-trip time on a connection that is in use, once they agree.
const SETTLED_SAMPLE_INTERVAL: Duration = Duration::from_secs(3);

/// Idle time before the first TCP keepalive probe, and the interval between probes. The probes stop firewalls and NAT
/// gateways from dropping idle connections.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// A request that is waiting to be sent.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub request: ClientRequest,
    /// How long the caller waits for the response.
    pub timeout: Duration,
    /// Delivers the response to the caller, which may already have timed out.
    pub responder: oneshot::Sender<Result<ClientResponse>>,
}

/// The part of a connection's state that is shared with the routing table.
#[derive(Debug, Default)]
pub(super) struct SharedConnectionState {
    /// Whether the node has [`Features::NOT_FOUND`].
    pub reports_not_found: bool,
    /// Whether the node has [`Features::QUERIES`].
    pub has_queries: bool,
    /// The node's index in [`ClientConfig::nodes`], if it is a seed node.
    pub seed_index: Option<usize>,
    /// The address at which the client reached the node.
    pub address: String,
    /// Whether requests are in flight and nothing has been received for [`BYPASS_DELAY`].
    pub is_suspect: AtomicBool,
    /// The round-trip time in milliseconds, which is 0 within one site.
    pub rtt_ms: AtomicU32,
    pub clock: Arc<TransferClock>,
}

/// Measures a connection's round-trip time: first from the TCP handshake, and then from pings that precede requests.
#[derive(Debug)]
struct RttSampler {
    estimator: RttEstimator,
    opened_at: Instant,
    sampled_at: Instant,
    /// The ping in flight, and when it was sent. The time is `None` if a transfer has held up the ping.
    ping: Option<(CorrelationId, Option<Instant>)>,
}

impl RttSampler {
    fn record(&mut self, sample: Duration, remote: &SharedConnectionState) {
        self.sampled_at = Instant::now();
        self.estimator.on_sample(Micros(0) + (self.sampled_at - self.opened_at), sample);
        remote.rtt_ms.store(u32::try_from(self.estimator.rtt().as_millis()).unwrap_or(u32::MAX), Ordering::Relaxed);
    }

    fn is_due(&self, now: Instant) -> bool {
        let interval = if self.estimator.is_settled() { SETTLED_SAMPLE_INTERVAL } else { SAMPLE_INTERVAL };
        self.ping.is_none() && now >= self.sampled_at + interval
    }

    /// Returns the time to allow for one round trip.
    fn network_time(&self) -> Duration {
        with_jitter(self.estimator.upper_bound())
    }
}

/// An open connection and its in-flight requests.
#[derive(Debug)]
pub(super) struct Connection {
    peer: SocketAddr,
    pub remote: Arc<SharedConnectionState>,
    received_at: Instant,
    /// When the node was pinged because it was silent. `None` once it has sent anything.
    pinged_at: Option<Instant>,
    rtt: RttSampler,
    welcome: Welcome,
    reader: Reader,
    writer: Writer,
    read_buffer: BytesMut,
    write_buffer: BytesMut,
    /// Whether the TLS layer may still hold unsent bytes.
    is_unflushed: bool,
    pending: BTreeMap<CorrelationId, PendingRequest>,
    last_id: CorrelationId,
    is_draining: bool,
}

#[derive(Debug)]
struct PendingRequest {
    /// The connection is closed if the node has not responded by this time.
    timeout_at: Instant,
    /// `None` for a ping, and for a request that has failed over.
    responder: Option<oneshot::Sender<Result<ClientResponse>>>,
    needs_proposer: bool,
    is_patch: bool,
    /// Whether the request waits for a key to become absent, so that a healthy node may not respond for a long time.
    is_waiting: bool,
}

impl PendingRequest {
    fn respond(&mut self, response: Result<ClientResponse>) {
        if let Some(responder) = self.responder.take() {
            let _ = responder.send(response);
        }
    }
}

/// Returns whether a request writes a linearizable key. The client never puts such a request into a batch.
pub(super) fn needs_proposer(request: &ClientRequest) -> bool {
    request.is_write() && request.keys().any(Key::is_linearizable)
}

pub(super) fn requests_mut(request: &mut ClientRequest) -> &mut [Request] {
    match request {
        ClientRequest::Single(request) => std::slice::from_mut(request),
        ClientRequest::Batch(requests) => requests,
        ClientRequest::Ping
        | ClientRequest::Info
        | ClientRequest::AnnounceDelete { .. }
        | ClientRequest::AnnounceBackup
        | ClientRequest::Ring { .. } => &mut [],
    }
}

/// Connects to the first node that accepts the handshake, trying the seed nodes from index `start` and then `others`.
/// Attempts start 250 ms apart, so an unresponsive node does not block the next one.
///
/// Fails immediately if a node rejects the token or the protocol version, because the others would reject it too.
pub(super) async fn connect(config: &ClientConfig, start: usize, others: Vec<String>) -> Dialed {
    let count = config.nodes.len();
    let seeds = (start..start + count).map(|i| i % count).map(|i| (Some(i), config.nodes[i].clone()));
    let others = others.into_iter().filter(|node| !config.nodes.contains(node)).map(|node| (None, node));
    let mut attempts = Vec::new();
    for (seed_index, node) in seeds.chain(others) {
        let attempt = connect_to(config, seed_index, node, config.core);
        attempts.push(async move {
            match attempt.await {
                Err(failure) if !is_fatal(&failure.error) => Err(failure),
                outcome => Ok(outcome),
            }
        });
    }
    race(attempts).await.unwrap_or_else(|errors| {
        let first = errors.into_iter().next();
        Err(first.unwrap_or_else(|| Error::connection("client", "the list of nodes is empty", false).into()))
    })
}

/// The outcome of a connection attempt.
type Dialed = std::result::Result<Connection, DialError>;

/// Returns whether every other node would reject the handshake in the same way.
fn is_fatal(error: &Error) -> bool {
    matches!(error, Error::Server(ServerError::Unauthorized | ServerError::UnsupportedVersion { .. }))
}

/// Connects to one `host:port`. If the host resolves to several addresses, the first to accept the handshake wins.
/// The lookup starts at once, so that the timeouts of several lookups do not add up.
pub(super) fn connect_to(
    config: &ClientConfig,
    seed_index: Option<usize>,
    address: String,
    core: Option<CoreId>,
) -> impl Future<Output = Dialed> + use<> {
    let lookup = resolve(&address, config.lookup_timeout);
    let config = config.clone();
    async move { connect_to_resolved(&config, seed_index, address, lookup.await, core).await }
}

async fn connect_to_resolved(
    config: &ClientConfig,
    seed_index: Option<usize>,
    address: String,
    resolved: std::result::Result<Vec<SocketAddr>, String>,
    core: Option<CoreId>,
) -> Dialed {
    let failed = |obstacle, reason: String| DialError { error: Error::connection(&address, reason, false), obstacle };
    if address.contains(['/', ' ', ';'])
        || address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err())
    {
        let reason = "not of the form HOST:PORT, such as 127.0.0.1:7600";
        return Err(Error::connection(&format!("{address:?}"), reason, false).into());
    }
    let mut attempts = Vec::new();
    for socket_address in resolved.map_err(|reason| failed(Obstacle::Unresolved, reason))? {
        let config = config.clone();
        let address = address.clone();
        attempts.push(async move {
            let handshake = perform_handshake(&config, &address, socket_address, core);
            match with_timeout(config.connect_timeout, handshake).await? {
                Ok((_, welcome, ..)) if config.cluster.is_some_and(|cluster| cluster != welcome.cluster) => {
                    Err(io::Error::other("the node now belongs to another cluster: restart this program to use it"))
                }
                Err(error) if !is_fatal(&Error::Server(error.clone())) => Err(io::Error::other(error)),
                outcome => Ok((socket_address, outcome)),
            }
        });
    }
    let outcome = race(attempts).await.map_err(|errors| match errors.into_iter().min_by_key(is_unreachable) {
        Some(error) => match error.downcast() {
            Ok(rejection) => Error::Server(rejection).into(),
            Err(error) => failed(Obstacle::of(&error), error.to_string()),
        },
        None => Error::disconnected(false).into(),
    });
    let (peer, outcome) = outcome?;
    let (stream, welcome, read_buffer, connect_time) = outcome.map_err(Error::Server)?;
    debug!(node = address, name = welcome.node, core = welcome.core.0, "connected");
    let (reader, writer) = stream.into_split();
    let remote = Arc::new(SharedConnectionState {
        reports_not_found: welcome.features.contains(Features::NOT_FOUND),
        has_queries: welcome.features.contains(Features::QUERIES),
        seed_index,
        address,
        ..SharedConnectionState::default()
    });
    let now = Instant::now();
    let mut rtt = RttSampler { estimator: RttEstimator::default(), opened_at: now, sampled_at: now, ping: None };
    rtt.record(connect_time, &remote);
    Ok(Connection {
        remote,
        peer,
        received_at: now,
        pinged_at: None,
        rtt,
        welcome,
        reader,
        writer,
        read_buffer,
        write_buffer: BytesMut::new(),
        is_unflushed: false,
        pending: BTreeMap::new(),
        last_id: CorrelationId::NONE,
        is_draining: false,
    })
}

async fn with_timeout<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(limit, operation).await {
        Ok(result) => result,
        Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} ms", limit.as_millis()))),
    }
}

/// The socket, the node's reply, the bytes that followed it, and the duration of the TCP handshake.
type HandshakeOutcome = std::result::Result<(Socket, Welcome, BytesMut, Duration), ServerError>;

async fn perform_handshake(
    config: &ClientConfig,
    node: &str,
    address: SocketAddr,
    core: Option<CoreId>,
) -> io::Result<HandshakeOutcome> {
    let started = Instant::now();
    let socket = TcpStream::connect(address).await?;
    let connect_time = started.elapsed();
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    let mut stream = transport::open(config, node, socket).await?;
    let handshake = Handshake {
        versions: SUPPORTED_VERSIONS,
        features: Features::CLIENT,
        kind: ConnectionKind::Client,
        core,
        token: config.token.clone(),
    };
    let mut out = BytesMut::new();
    handshake.encode(&mut out);
    stream.write_all(&out).await?;
    stream.flush().await?;
    let mut buffer = BytesMut::with_capacity(MAX_HANDSHAKE_REPLY_BYTES);
    loop {
        if let Some((handshake_reply, consumed)) = decode_handshake_reply(&buffer).map_err(invalid)? {
            let remainder = BytesMut::from(&buffer[consumed..]);
            return Ok(handshake_reply.map(|welcome| (stream, welcome, remainder, connect_time)));
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(closed());
        }
    }
}

impl Connection {
    /// Returns the ID of the node's cluster.
    pub(super) fn cluster(&self) -> ClusterId {
        self.welcome.cluster
    }

    /// Returns the address to which the connection was made.
    pub(super) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Returns how many requests the node allows in flight.
    pub(super) fn max_in_flight(&self) -> usize {
        self.welcome.limits.in_flight as usize
    }

    /// Returns the node and core at the other end.
    pub(super) fn target(&self) -> Target {
        Target { node: NodeId::from_name(&self.welcome.node), core: self.welcome.core }
    }

    /// Sends requests and receives responses until the connection breaks or is no longer used. Returns `true` if the
    /// node has failed or is shutting down, and `false` if the connection was merely closed while idle.
    ///
    /// All connections of a client share `suspicion`, which is notified when one of them becomes suspect. A firewall
    /// that has dropped one idle connection has probably dropped them all, so the idle ones then ping their nodes
    /// instead of each failing a request.
    pub(super) async fn run(mut self, mut requests: mpsc::Receiver<QueuedRequest>, suspicion: Arc<Notify>) -> bool {
        let Err(error) = self.event_loop(&mut requests, &suspicion).await else { return false };
        let was_idle = self.pending.is_empty() && error.kind() == io::ErrorKind::UnexpectedEof;
        let reason = error.to_string();
        if was_idle || (self.is_draining && self.pending.is_empty()) {
            debug!(node = self.remote.address, "the node closed an idle connection");
        } else {
            warn!(node = self.remote.address, %error, in_flight = self.pending.len(), "connection lost");
        }
        self.reject_queued(&mut requests, &reason);
        for pending in self.pending.values_mut() {
            pending.respond(Err(Error::connection(&self.remote.address, &reason, true)));
        }
        !was_idle
    }

    /// Runs the connection's event loop. Returns `Ok` when all senders of requests have been dropped.
    async fn event_loop(&mut self, requests: &mut mpsc::Receiver<QueuedRequest>, suspicion: &Notify) -> io::Result<()> {
        let mut suspected = pin!(suspicion.notified());
        let mut liveness_timer = interval(BYPASS_DELAY / 2);
        liveness_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.is_draining {
                self.reject_queued(requests, &ServerError::ShuttingDown.to_string());
                if self.pending.is_empty() {
                    return Err(io::Error::other(ServerError::ShuttingDown));
                }
            }
            reserve_frame(&mut self.read_buffer, MAX_RESPONSE_FRAME_BYTES).map_err(invalid)?;
            if self.read_buffer.capacity() == self.read_buffer.len() {
                self.read_buffer.reserve(READ_BYTES);
            }
            let has_unsent = self.is_unflushed || !self.write_buffer.is_empty();
            tokio::select! {
                queued = requests.recv(), if self.has_capacity() => match queued {
                    Some(queued) => self.write_queued(queued, requests),
                    None => return Ok(()),
                },
                read = self.reader.read_buf(&mut self.read_buffer) => match read? {
                    0 => return Err(closed()),
                    _ => self.read_responses()?,
                },
                sent = send(&mut self.writer, &mut self.write_buffer), if has_unsent => {
                    self.is_unflushed = sent?;
                }
                _ = liveness_timer.tick(), if !self.pending.is_empty() => self.check_liveness(suspicion)?,
                () = &mut suspected => {
                    suspected.set(suspicion.notified());
                    if self.pending.is_empty() && self.now() > self.received_at + BYPASS_DELAY {
                        self.received_at = self.now();
                        self.ping();
                    }
                }
            }
        }
    }

    fn now(&self) -> Instant {
        self.remote.clock.now()
    }

    fn has_capacity(&self) -> bool {
        !self.is_draining && self.free_slots() > 0 && self.write_buffer.len() < MAX_WRITE_BUFFER_BYTES
    }

    /// Returns how many more requests the node allows in flight.
    fn free_slots(&self) -> usize {
        self.max_in_flight().saturating_sub(self.pending.len() + usize::from(self.rtt.ping.is_some()))
    }

    /// Encodes `first` and the requests queued behind it, so that they are sent in one write.
    fn write_queued(&mut self, first: QueuedRequest, requests: &mut mpsc::Receiver<QueuedRequest>) {
        let now = Instant::now();
        if self.rtt.is_due(now) && self.free_slots() > 1 {
            self.rtt.ping = Some((self.write_ping(), Some(now)));
        }
        self.write_request(first);
        while self.has_capacity()
            && let Ok(queued) = requests.try_recv()
        {
            self.write_request(queued);
        }
    }

    fn write_request(&mut self, queued: QueuedRequest) {
        let QueuedRequest { request, timeout, responder } = queued;
        if responder.is_closed() {
            return;
        }
        if let [copy @ Request::Patch(Patch { copy: Some(_), .. })] = request.requests()
            && let (bytes, max) = (FRAME_HEADER_BYTES + request_bytes(copy), self.welcome.limits.request_bytes as usize)
            && bytes > max
        {
            return drop(responder.send(Err(ServerError::from(VersionLimit::Bytes { bytes, max }).into())));
        }
        let now = self.now();
        if self.pending.is_empty() {
            self.received_at = now;
        }
        let id = CorrelationId(self.last_id.0 + 1);
        match encode_request(&mut self.write_buffer, id, &request) {
            Ok(()) => {
                self.last_id = id;
                let pending = PendingRequest {
                    timeout_at: now + timeout + RESPONSE_GRACE_PERIOD,
                    responder: Some(responder),
                    needs_proposer: needs_proposer(&request),
                    is_patch: matches!(request.requests(), [Request::Patch(_), ..]),
                    is_waiting: matches!(
                        request.requests(),
                        [Request::Put(Put { mode: WriteMode::WaitUntilAbsent, .. })]
                    ),
                };
                self.pending.insert(id, pending);
            }
            Err(error) => drop(responder.send(Err(error.into()))),
        }
    }

    fn read_responses(&mut self) -> io::Result<()> {
        self.received_at = self.now();
        self.pinged_at = None;
        self.remote.is_suspect.store(false, Ordering::Relaxed);
        let decode = |frame: Frame<'_>| (frame.id, (!is_progress(&frame)).then(|| decode_response(frame)));
        while let Some((id, response)) =
            next_frame(&mut self.read_buffer, MAX_RESPONSE_FRAME_BYTES, decode).map_err(invalid)?
        {
            let Some(response) = response.transpose().map_err(invalid)? else {
                self.on_progress(id);
                continue;
            };
            self.remote.clock.on_response(id);
            if let ClientResponse::Single(Err(error)) = &response {
                self.is_draining |= *error == ServerError::ShuttingDown;
                if id == CorrelationId::NONE && *error != ServerError::ShuttingDown {
                    return Err(io::Error::other(error.clone()));
                }
            }
            if let Some(mut pending) = self.pending.remove(&id) {
                pending.respond(Ok(response));
            } else if let Some((_, Some(sent_at))) = self.rtt.ping.take_if(|(ping, _)| *ping == id) {
                self.rtt.record(sent_at.elapsed(), &self.remote);
            }
        }
        if let Some((id, bytes)) = partial_frame(&self.read_buffer)
            && bytes > LARGE_FRAME_BYTES
        {
            self.on_progress(id);
        }
        Ok(())
    }

    fn on_progress(&mut self, id: CorrelationId) {
        self.remote.clock.on_progress(id);
        if let Some((_, sent_at)) = &mut self.rtt.ping {
            *sent_at = None;
        }
    }

    /// Pings a silent node to find out whether it is slow or down. Fails if the ping or a request is overdue, so that
    /// the requests can be retried on other nodes.
    fn check_liveness(&mut self, suspicion: &Notify) -> io::Result<()> {
        let now = self.now();
        let network_time = self.rtt.network_time();
        let is_suspect = match self.pinged_at {
            None if self.received_at + BYPASS_DELAY + network_time < now => {
                let is_silence_expected = self.pending.values().all(|pending| pending.is_waiting);
                self.pinged_at = Some(now);
                self.ping();
                !is_silence_expected
            }
            // Requests for linearizable keys are not hedged. They fail over instead.
            Some(pinged_at) if pinged_at + PING_INTERVAL + network_time < now => {
                for pending in self.pending.values_mut().filter(|pending| pending.needs_proposer) {
                    pending.respond(Err(Error::connection(&self.remote.address, "the node stopped responding", true)));
                }
                true
            }
            _ => false,
        };
        if is_suspect && !self.remote.is_suspect.swap(true, Ordering::Relaxed) {
            debug!(node = self.remote.address, "the node is not responding");
            suspicion.notify_waiters();
        }
        if self.pending.values().any(|pending| pending.timeout_at < now) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the node stopped responding"));
        }
        Ok(())
    }

    /// Sends a ping that the node must answer in time. Does nothing if the connection is at capacity.
    fn ping(&mut self) {
        if self.has_capacity() {
            let id = self.write_ping();
            let has_patch = self.pending.values().any(|pending| pending.is_patch);
            let timeout = if has_patch { PATCH_PING_TIMEOUT } else { MAX_SILENCE };
            let timeout_at = self.now() + timeout + self.rtt.network_time();
            self.pending.insert(
                id,
                PendingRequest {
                    timeout_at,
                    responder: None,
                    needs_proposer: false,
                    is_patch: false,
                    is_waiting: false,
                },
            );
        }
    }

    fn write_ping(&mut self) -> CorrelationId {
        self.last_id = CorrelationId(self.last_id.0 + 1);
        encode_request(&mut self.write_buffer, self.last_id, &ClientRequest::Ping).expect("a ping fits in any frame");
        self.last_id
    }

    /// Closes the queue and fails the requests in it, which are then retried on other nodes.
    fn reject_queued(&self, requests: &mut mpsc::Receiver<QueuedRequest>, reason: &str) {
        requests.close();
        while let Ok(queued) = requests.try_recv() {
            let _ = queued.responder.send(Err(Error::connection(&self.remote.address, reason, false)));
        }
    }
}

/// Writes some of `buffer` to the socket, or flushes the writer if `buffer` is empty. Returns whether the TLS layer may
/// still hold unsent bytes. Cancel-safe.
async fn send(writer: &mut Writer, buffer: &mut BytesMut) -> io::Result<bool> {
    if buffer.is_empty() {
        writer.flush().await?;
        return Ok(false);
    }
    writer.write_buf(buffer).await?;
    Ok(transport::is_buffered(writer))
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection")
}

fn invalid(error: DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
