//! One connection: the handshake, then requests and responses.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::{
    ConnectionKind, Features, Handshake, MAX_HANDSHAKE_REPLY_BYTES, SUPPORTED_VERSIONS, Welcome, decode_handshake_reply,
};
use sloop_wire::message::{ClientRequest, ClientResponse, ServerError};
use sloop_wire::types::{ClusterId, CoreId, NodeId};
use sloop_wire::{CorrelationId, DecodeError, Frame, decode_response, encode_request, next_frame, reserve_frame};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::config::ClientConfig;
use super::error::{Error, Result};
use super::failover::{is_unreachable, race};
use super::ring::Target;
use super::transport::{self, Reader, Socket, Writer};

/// Calls in the queue of a connection. Further calls wait in their own tasks.
pub(super) const MAX_QUEUED_REQUESTS: usize = 1_024;

/// Bytes of one read from the socket.
const READ_BYTES: usize = 16 * 1024;

/// The connection accepts calls while fewer bytes than this wait to be written. Above it, the node does not read.
const MAX_WRITE_BUFFER_BYTES: usize = 256 * 1024;

/// A node responds by the deadline of each call. A node that is silent for this much longer is lost.
const RESPONSE_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// A ping needs no disk. A node that does not respond to it within this time is paused or unreachable.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// A node with calls in flight that is silent for this long is quiet: new calls prefer other nodes. A group commit on a
/// busy disk takes less.
const SUSPECT_AFTER: Duration = Duration::from_millis(250);

/// TCP keepalive probes start after this much idle time, and repeat at this interval. They keep the connection in the
/// tables of firewalls and NAT gateways.
const KEEPALIVE: Duration = Duration::from_secs(15);

/// A call for the connection.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub request: ClientRequest,
    pub deadline: Instant,
    /// To the caller, which may have given up.
    pub responder: oneshot::Sender<Result<ClientResponse>>,
}

/// The other end of a connection.
#[derive(Debug, Default)]
pub(super) struct Remote {
    /// The index of the node in [`Options::nodes`], if it is one of them.
    pub seed_index: Option<usize>,
    /// The address at which the client reached the node.
    pub address: String,
    /// Whether calls are in flight and the node has been silent for [`SUSPECT_AFTER`].
    pub is_suspect: AtomicBool,
}

/// An open connection, and its calls in flight.
#[derive(Debug)]
pub(super) struct Connection {
    pub remote: Arc<Remote>,
    received_at: Instant,
    welcome: Welcome,
    reader: Reader,
    writer: Writer,
    read_buffer: BytesMut,
    write_buffer: BytesMut,
    /// Whether encrypted bytes may wait in the writer.
    is_unflushed: bool,
    pending: BTreeMap<CorrelationId, PendingRequest>,
    last_id: CorrelationId,
    is_draining: bool,
}

#[derive(Debug)]
struct PendingRequest {
    /// The node is lost if it has not responded by then.
    timeout_at: Instant,
    responder: oneshot::Sender<Result<ClientResponse>>,
}

/// Connects to the first node that accepts the handshake: first those of the options, beginning at `start`, then the
/// others. A node that has not responded after 250 ms no longer delays the next one.
///
/// The search ends if a node refuses the token or the version, because the other nodes would refuse them, too.
pub(super) async fn connect(options: &ClientConfig, start: usize, others: Vec<String>) -> Result<Connection> {
    let nodes = options.nodes.len();
    let named = (start..start + nodes).map(|at| at % nodes).map(|at| (Some(at), options.nodes[at].clone()));
    let others = others.into_iter().filter(|node| !options.nodes.contains(node)).map(|node| (None, node));
    let mut attempts = Vec::new();
    for (place, node) in named.chain(others) {
        let options = options.clone();
        attempts.push(async move {
            match connect_to(&options, place, node, options.core).await {
                Err(error) if !is_fatal(&error) => Err(error),
                outcome => Ok(outcome),
            }
        });
    }
    race(attempts).await.unwrap_or_else(|errors| {
        Err(errors
            .into_iter()
            .next()
            .unwrap_or_else(|| Error::connection("client", "the list of nodes is empty", false)))
    })
}

/// Returns whether every other node would reject the handshake in the same way.
fn is_fatal(error: &Error) -> bool {
    matches!(error, Error::Server(ServerError::Unauthorized | ServerError::UnsupportedVersion { .. }))
}

/// Connects to one `host:port`. If the name has several addresses, the first to accept the handshake wins.
pub(super) async fn connect_to(
    options: &ClientConfig,
    place: Option<usize>,
    address: String,
    core: Option<CoreId>,
) -> Result<Connection> {
    let failed = |reason: String| Error::connection(&address, reason, false);
    let resolved = with_timeout(options.connect_timeout, lookup_host(&address)).await;
    let mut attempts = Vec::new();
    for socket_address in resolved.map_err(|error| failed(error.to_string()))? {
        let options = options.clone();
        let address = address.clone();
        attempts.push(async move {
            let handshake = perform_handshake(&options, &address, socket_address, core);
            match with_timeout(options.connect_timeout, handshake).await? {
                Ok((_, welcome, _)) if options.cluster.is_some_and(|cluster| cluster != welcome.cluster) => {
                    Err(io::Error::other("the node belongs to another cluster now: restart this program to use it"))
                }
                Err(failure) if !is_fatal(&Error::Server(failure.clone())) => Err(io::Error::other(failure)),
                shaken => Ok(shaken),
            }
        });
    }
    let shaken = race(attempts).await.map_err(|errors| match errors.into_iter().min_by_key(is_unreachable) {
        Some(error) => error.downcast().map_or_else(|error| failed(error.to_string()), Error::Server),
        None => failed("the name has no address".to_owned()),
    });
    let (stream, welcome, read) = shaken??;
    let (reader, writer) = stream.into_split();
    Ok(Connection {
        remote: Arc::new(Remote { seed_index: place, address, is_suspect: AtomicBool::new(false) }),
        received_at: Instant::now(),
        welcome,
        reader,
        writer,
        read_buffer: read,
        write_buffer: BytesMut::new(),
        is_unflushed: false,
        pending: BTreeMap::new(),
        last_id: CorrelationId::NONE,
        is_draining: false,
    })
}

async fn with_timeout<T>(limit: Duration, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no response within {} ms", limit.as_millis()));
    timeout(limit, operation).await.map_err(late)?
}

type HandshakeOutcome = std::result::Result<(Socket, Welcome, BytesMut), ServerError>;

async fn perform_handshake(
    options: &ClientConfig,
    node: &str,
    address: SocketAddr,
    core: Option<CoreId>,
) -> io::Result<HandshakeOutcome> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    SockRef::from(&socket).set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE).with_interval(KEEPALIVE))?;
    let mut stream = transport::open(options, node, socket).await?;
    let handshake = Handshake {
        versions: SUPPORTED_VERSIONS,
        features: Features::default(),
        kind: ConnectionKind::Client,
        core,
        token: options.token.clone(),
    };
    let mut out = BytesMut::new();
    handshake.encode(&mut out);
    stream.write_all(&out).await?;
    stream.flush().await?;
    let mut read = BytesMut::with_capacity(MAX_HANDSHAKE_REPLY_BYTES);
    loop {
        if let Some((handshake_reply, taken)) = decode_handshake_reply(&read).map_err(invalid)? {
            let behind = BytesMut::from(&read[taken..]);
            return Ok(handshake_reply.map(|welcome| (stream, welcome, behind)));
        }
        if stream.read_buf(&mut read).await? == 0 {
            return Err(closed());
        }
    }
}

impl Connection {
    /// The cluster of the node.
    pub(super) fn cluster(&self) -> ClusterId {
        self.welcome.cluster
    }

    /// The node and core of this connection.
    pub(super) fn target(&self) -> Target {
        Target { node: NodeId::from_name(&self.welcome.node), core: self.welcome.core }
    }

    /// Sends calls and receives responses, until no client uses the connection any more, or the connection breaks.
    /// Returns whether the node is lost or stopping. If the node has only closed an idle connection, it is not lost.
    ///
    /// All connections of a client share `suspicion`. A firewall that has dropped one idle connection has probably
    /// dropped them all, so when one goes quiet, the idle ones ping their nodes instead of failing one call each.
    pub(super) async fn run(mut self, mut jobs: mpsc::Receiver<QueuedRequest>, suspicion: Arc<Notify>) -> bool {
        let Err(error) = self.event_loop(&mut jobs, &suspicion).await else { return false };
        let was_idle = self.pending.is_empty() && error.kind() == io::ErrorKind::UnexpectedEof;
        let reason = error.to_string();
        self.reject_queued(&mut jobs, &reason);
        for pending in self.pending.into_values() {
            let _ = pending.responder.send(Err(Error::connection(&self.remote.address, &reason, true)));
        }
        !was_idle
    }

    /// Returns when no client uses the connection any more.
    async fn event_loop(&mut self, jobs: &mut mpsc::Receiver<QueuedRequest>, suspicion: &Notify) -> io::Result<()> {
        let mut suspected = pin!(suspicion.notified());
        let mut silence = interval(SUSPECT_AFTER / 2);
        silence.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if self.is_draining {
                self.reject_queued(jobs, &ServerError::ShuttingDown.to_string());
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
                job = jobs.recv(), if self.has_capacity() => match job {
                    Some(job) => self.write_queued(job, jobs),
                    None => return Ok(()),
                },
                read = self.reader.read_buf(&mut self.read_buffer) => match read? {
                    0 => return Err(closed()),
                    _ => self.read_responses()?,
                },
                sent = send(&mut self.writer, &mut self.write_buffer), if has_unsent => {
                    self.is_unflushed = sent?;
                }
                _ = silence.tick(), if !self.pending.is_empty() => self.check_liveness(suspicion)?,
                () = &mut suspected => {
                    suspected.set(suspicion.notified());
                    if self.pending.is_empty() && self.received_at.elapsed() > SUSPECT_AFTER {
                        self.received_at = Instant::now();
                        self.ping();
                    }
                }
            }
        }
    }

    fn has_capacity(&self) -> bool {
        !self.is_draining
            && self.pending.len() < self.welcome.limits.in_flight as usize
            && self.write_buffer.len() < MAX_WRITE_BUFFER_BYTES
    }

    /// Takes a call and all other calls in the queue, to send them in one write.
    fn write_queued(&mut self, first: QueuedRequest, jobs: &mut mpsc::Receiver<QueuedRequest>) {
        self.write_request(first);
        while self.has_capacity()
            && let Ok(job) = jobs.try_recv()
        {
            self.write_request(job);
        }
    }

    fn write_request(&mut self, job: QueuedRequest) {
        let QueuedRequest { request: call, deadline: ends, responder: answer } = job;
        if answer.is_closed() {
            return;
        }
        if self.pending.is_empty() {
            self.received_at = Instant::now();
        }
        let id = CorrelationId(self.last_id.0 + 1);
        match encode_request(&mut self.write_buffer, id, &call) {
            Ok(()) => {
                self.last_id = id;
                self.pending.insert(id, PendingRequest { timeout_at: ends + RESPONSE_GRACE_PERIOD, responder: answer });
            }
            Err(error) => drop(answer.send(Err(error.into()))),
        }
    }

    fn read_responses(&mut self) -> io::Result<()> {
        self.received_at = Instant::now();
        self.remote.is_suspect.store(false, Ordering::Relaxed);
        let read = |frame: Frame<'_>| (frame.id, decode_response(frame));
        while let Some((id, answer)) =
            next_frame(&mut self.read_buffer, MAX_RESPONSE_FRAME_BYTES, read).map_err(invalid)?
        {
            let answer = answer.map_err(invalid)?;
            if let ClientResponse::Single(Err(failure)) = &answer {
                self.is_draining |= *failure == ServerError::ShuttingDown;
                if id == CorrelationId::NONE {
                    return Err(io::Error::other(failure.clone()));
                }
            }
            if let Some(pending) = self.pending.remove(&id) {
                let _ = pending.responder.send(Ok(answer));
            }
        }
        Ok(())
    }

    /// Pings a node that is silent, to learn whether it is slow or lost. If the ping fails, the node is lost, and its
    /// calls can be retried on other nodes.
    fn check_liveness(&mut self, suspicion: &Notify) -> io::Result<()> {
        let now = Instant::now();
        if self.received_at + SUSPECT_AFTER < now && !self.remote.is_suspect.swap(true, Ordering::Relaxed) {
            self.ping();
            suspicion.notify_waiters();
        }
        match self.pending.values().find(|pending| pending.timeout_at < now) {
            Some(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the node stopped responding")),
            None => Ok(()),
        }
    }

    /// Sends a ping that the node must answer within [`PING_TIMEOUT`], unless the connection is full.
    fn ping(&mut self) {
        if self.has_capacity() {
            let (answer, _) = oneshot::channel();
            self.last_id = CorrelationId(self.last_id.0 + 1);
            encode_request(&mut self.write_buffer, self.last_id, &ClientRequest::Ping)
                .expect("a ping fits in any frame");
            self.pending
                .insert(self.last_id, PendingRequest { timeout_at: Instant::now() + PING_TIMEOUT, responder: answer });
        }
    }

    /// Refuses further calls. Those in the queue go to other nodes.
    fn reject_queued(&self, jobs: &mut mpsc::Receiver<QueuedRequest>, reason: &str) {
        jobs.close();
        while let Ok(job) = jobs.try_recv() {
            let _ = job.responder.send(Err(Error::connection(&self.remote.address, reason, false)));
        }
    }
}

/// Writes once, or flushes if nothing is left to be written. Returns whether encrypted bytes may still wait. Nothing is
/// lost if this is dropped.
async fn send(writer: &mut Writer, unwritten: &mut BytesMut) -> io::Result<bool> {
    if unwritten.is_empty() {
        writer.flush().await?;
        return Ok(false);
    }
    writer.write_buf(unwritten).await?;
    Ok(transport::is_buffered(writer))
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the node closed the connection")
}

fn invalid(error: DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
