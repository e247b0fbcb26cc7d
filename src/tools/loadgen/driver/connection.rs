//! A connection to the server, and its in-flight requests.

use std::io;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use sloop_tls::ClientTls;
use sloop_wire::backoff::Backoff;

use super::buffer::{InputBuffer, OutputBuffer, ReadStatus};
use super::scheduler::Scheduler;
use super::socket::Socket;
use crate::codec::{Codec, HandshakeState, KeyRequest, Message, Outcome, RequestError, Slot};
use crate::recorder::ClientRecorder;
use crate::routing::Destination;
use crate::workload::{KEY_BYTES, OpGenerator, OpKind, Operation};

/// Backpressure: a client starts no new requests while this many bytes are waiting to be sent.
const MAX_UNSENT_BYTES: usize = 256 * 1024;

const RECONNECT_BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_millis(800) };

/// How long to wait before requesting a core again from a node that had no room.
const FULL_NODE_BACKOFF: Duration = Duration::from_secs(30);

/// The connection is closed if the server sends nothing for this long while requests are in flight.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same for a retired connection. Its node may be down, and its requests keep the client from starting others.
const RETIRED_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Connection<C> {
    pub(super) destination: Destination,
    /// Whether the routes no longer need this connection. It then closes after its last response.
    pub(super) is_retired: bool,
    tls: Option<ClientTls>,
    token: Token,
    codec: C,
    socket: Option<Socket<TcpStream>>,
    is_ready: bool,
    input: InputBuffer,
    output: OutputBuffer,
    slots: Vec<SlotState>,
    free: Vec<Slot>,
    /// The start of the response timeout: when the server last sent data, or when an idle connection sent a request.
    received_at: Instant,
    connect_at: Instant,
    failures: u32,
}

/// The in-flight operation in a slot.
#[derive(Clone, Debug)]
struct SlotState {
    operation: Option<Operation>,
    start: Instant,
    /// The context from the read of a read-modify-write.
    context: Option<Vec<u8>>,
    /// Whether a read-modify-write has moved on from its read to its write.
    is_writing: bool,
    /// The in-flight request, if a history is being recorded.
    recorded_op: Option<sloop_checker::OpId>,
}

impl<C: Codec> Connection<C> {
    pub(super) fn new(
        destination: Destination,
        tls: Option<ClientTls>,
        token: Token,
        codec: C,
        now: Instant,
    ) -> Connection<C> {
        Connection {
            destination,
            is_retired: false,
            tls,
            token,
            codec,
            socket: None,
            is_ready: false,
            input: InputBuffer::new(),
            output: OutputBuffer::default(),
            slots: vec![],
            free: vec![],
            received_at: now,
            connect_at: now,
            failures: 0,
        }
    }

    /// Returns whether the first connection attempt has yet to succeed or fail.
    pub(super) fn is_first_attempt(&self) -> bool {
        !self.is_ready && !self.is_retired && self.failures == 0
    }

    /// Returns whether the connection accepts requests.
    pub(super) fn is_usable(&self) -> bool {
        self.is_ready && !self.is_retired
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.output.unsent() > 0
    }

    pub(super) fn is_backlogged(&self) -> bool {
        self.output.unsent() >= MAX_UNSENT_BYTES
    }

    pub(super) fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Does the periodic work: reconnects, closes after retirement, and fails if the server is unresponsive.
    pub(super) fn maintain(&mut self, registry: &Registry, now: Instant) -> Result<(), RequestError> {
        if self.socket.is_none() {
            if now >= self.connect_at && !self.is_retired {
                self.connect(registry, now).map_err(|error| no_connection(&error))?;
            }
        } else if self.is_retired && self.in_flight() == 0 {
            self.disconnect(now);
        } else if !self.is_ready || self.in_flight() > 0 {
            let timeout = if self.is_retired { RETIRED_TIMEOUT } else { RESPONSE_TIMEOUT };
            if now.saturating_duration_since(self.received_at) >= timeout {
                return Err(connection_lost(format!("{} did not respond for {timeout:?}", self.destination.address)));
            }
        }
        Ok(())
    }

    fn connect(&mut self, registry: &Registry, now: Instant) -> io::Result<()> {
        let mut socket = TcpStream::connect(self.destination.address)?;
        socket.set_nodelay(true)?;
        registry.register(&mut socket, self.token, Interest::READABLE | Interest::WRITABLE)?;
        self.socket = Some(Socket::new(socket, self.destination.address, self.tls.as_ref())?);
        self.received_at = now;
        self.is_ready = self.codec.open(&mut self.output.bytes) == HandshakeState::Ready;
        Ok(())
    }

    /// Reads and handles all available bytes, usually with a single system call, and returns the time of the last read.
    /// All responses in one read share that timestamp, and the following operations start at it.
    pub(super) fn receive(
        &mut self,
        is_closed: bool,
        scheduler: &mut Scheduler,
        recorder: &mut Option<ClientRecorder>,
    ) -> Result<Instant, RequestError> {
        loop {
            let Some(socket) = &mut self.socket else { return Ok(crate::now()) };
            let received = self.input.receive(socket);
            let read_at = crate::now();
            match received {
                Ok(ReadStatus::WouldBlock) => return Ok(read_at),
                Ok(ReadStatus::Closed) => {
                    return Err(connection_lost(format!("{} closed the connection", self.destination.address)));
                }
                Ok(received) => {
                    self.read_messages(read_at, scheduler, recorder)?;
                    if received == ReadStatus::Drained && !is_closed {
                        return Ok(read_at);
                    }
                }
                Err(error) if self.is_ready => {
                    return Err(connection_lost(format!("{}: {error}", self.destination.address)));
                }
                Err(error) => return Err(no_connection(&error)),
            }
        }
    }

    fn read_messages(
        &mut self,
        now: Instant,
        scheduler: &mut Scheduler,
        recorder: &mut Option<ClientRecorder>,
    ) -> Result<(), RequestError> {
        while let Some(decoded) = self.codec.decode(self.input.unread(), &mut self.output.bytes)? {
            match decoded.message {
                Message::Ready => {
                    self.is_ready = true;
                    self.failures = 0;
                }
                Message::Control => {}
                Message::Response { slot, outcome } => {
                    let state = self.slots.get_mut(usize::from(slot.0)).filter(|state| state.operation.is_some());
                    let state =
                        state.ok_or_else(|| connection_lost(format!("response to no request, id {}", slot.0)))?;
                    let read = state.recorded_op.take();
                    if let (Some(recorder), Some(pending)) = (&*recorder, read) {
                        recorder.end(pending, now, self.codec.recorded_outcome(&self.input.unread()[..decoded.bytes]));
                    }
                    if state.on_response(outcome, now, scheduler) {
                        self.free.push(slot);
                    } else {
                        let operation = state.operation.expect("the operation is still in flight");
                        let key = scheduler.generator.key(operation.key);
                        let context = state.context.as_deref();
                        let put = KeyRequest::Put { key: &key, value: scheduler.generator.value(), context };
                        let context_source = if context.is_some() { read } else { None };
                        state.recorded_op = recorder.as_mut().map(|recorder| recorder.begin(put, context_source, now));
                        self.codec.encode(slot, put, now, &mut self.output.bytes);
                    }
                }
            }
            self.received_at = now;
            self.input.consume(decoded.bytes);
        }
        Ok(())
    }

    /// Encodes the first request of an operation that was due at `start`.
    pub(super) fn start(
        &mut self,
        (operation, start): (Operation, Instant),
        key: &[u8; KEY_BYTES],
        now: Instant,
        generator: &mut OpGenerator,
        recorder: &mut Option<ClientRecorder>,
    ) {
        if self.in_flight() == 0 {
            // The connection was idle, so the response timeout starts now.
            self.received_at = now;
        }
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(SlotState { operation: None, start, context: None, is_writing: false, recorded_op: None });
            Slot(self.slots.len() as u16 - 1)
        });
        let state = &mut self.slots[usize::from(slot.0)];
        state.operation = Some(operation);
        state.start = start;
        state.is_writing = false;
        let request = match operation.kind {
            OpKind::Get | OpKind::ReadModifyWrite => KeyRequest::Get { key },
            OpKind::Put | OpKind::Insert => KeyRequest::Put { key, value: generator.value(), context: None },
            OpKind::Delete => KeyRequest::Delete { key },
            OpKind::CompareAndSet => KeyRequest::CompareAndSet { key, value: generator.value() },
            OpKind::Add => KeyRequest::Add { key },
        };
        state.recorded_op = recorder.as_mut().map(|recorder| recorder.begin(request, None, now));
        self.codec.encode(slot, request, now, &mut self.output.bytes);
    }

    pub(super) fn flush(&mut self) -> Result<(), RequestError> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        match self.output.send(socket) {
            Ok(()) => Ok(()),
            // Still connecting. A writable event will follow.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => Ok(()),
            Err(error) => Err(connection_lost(format!("{}: {error}", self.destination.address))),
        }
    }

    /// Closes the connection, which must have no operations in flight.
    pub(super) fn disconnect(&mut self, now: Instant) {
        self.failures += 1;
        self.connect_at = now + RECONNECT_BACKOFF.delay(self.failures);
        self.socket = None;
        self.is_ready = false;
        self.input.clear();
        self.output.clear();
    }

    /// Postpones the next attempt of a closed connection, for which its node had no room.
    pub(super) fn postpone(&mut self, now: Instant) {
        self.connect_at = now + FULL_NODE_BACKOFF;
    }

    /// Counts all in-flight operations as failed.
    pub(super) fn fail_in_flight(
        &mut self,
        now: Instant,
        scheduler: &mut Scheduler,
        recorder: Option<&ClientRecorder>,
    ) {
        let error = RequestError::retryable("no response", "the connection broke before the response");
        for (slot, state) in self.slots.iter_mut().enumerate() {
            if let Some(operation) = state.operation.take() {
                scheduler.on_failure(operation, state.start, now, &error);
                self.free.push(Slot(slot as u16));
                if let (Some(recorder), Some(pending)) = (recorder, state.recorded_op.take()) {
                    recorder.end(pending, now, sloop_checker::Outcome::Unknown);
                }
            }
        }
    }
}

impl SlotState {
    /// Handles a response, and returns whether it completes the operation.
    fn on_response(&mut self, outcome: Outcome<'_>, now: Instant, scheduler: &mut Scheduler) -> bool {
        let operation = self.operation.expect("the caller has checked that the slot is in use");
        match outcome {
            Outcome::Written => scheduler.on_success(operation, self.start, now, false),
            Outcome::Failed(error) => scheduler.on_failure(operation, self.start, now, &error),
            Outcome::Found { .. } | Outcome::Absent => {
                let context = if let Outcome::Found { context } = outcome { Some(context) } else { None };
                let is_found = context.is_some();
                scheduler.record_read(self.start, is_found);
                if operation.kind == OpKind::ReadModifyWrite && !self.is_writing {
                    self.save_context(context);
                    self.is_writing = true;
                    return false;
                }
                scheduler.on_success(operation, self.start, now, is_found);
            }
        }
        self.operation = None;
        true
    }

    /// Saves the context of a read for the write that follows, reusing the allocation. If the key was absent, the write
    /// is blind.
    fn save_context(&mut self, context: Option<&[u8]>) {
        match context {
            Some(context) => context.clone_into(self.context.get_or_insert_default()),
            None => self.context = None,
        }
    }
}

fn connection_lost(message: String) -> RequestError {
    RequestError::retryable("connection lost", message)
}

fn no_connection(error: &io::Error) -> RequestError {
    RequestError::retryable("no connection", error.to_string())
}
