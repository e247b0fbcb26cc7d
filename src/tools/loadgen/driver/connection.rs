//! A connection to the server, and its in-flight requests.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use mio::net::TcpStream;
use mio::{Interest, Registry, Token};
use sloop_tls::ClientTls;
use sloop_wire::backoff::Backoff;

use super::LoadConfig;
use super::buffer::{InputBuffer, OutputBuffer, ReadStatus};
use super::scheduler::Scheduler;
use super::socket::Socket;
use crate::codec::{Codec, HandshakeState, KeyRequest, Message, Outcome, RequestError, Slot};
use crate::recorder::ClientRecorder;
use crate::workload::{OpKind, Operation};

/// Backpressure: the connection starts no new requests while this many bytes are waiting to be sent.
const MAX_UNSENT_BYTES: usize = 256 * 1024;

const RECONNECT_BACKOFF: Backoff = Backoff { min: Duration::from_millis(50), max: Duration::from_millis(800) };

/// The connection is closed if the server sends nothing for this long while requests are in flight.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct Connection<C> {
    /// The position among all connections of the run.
    index: usize,
    address: SocketAddr,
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
    recorder: Option<ClientRecorder>,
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
        config: &LoadConfig,
        index: usize,
        token: Token,
        codec: C,
        now: Instant,
        recorder: Option<ClientRecorder>,
    ) -> Connection<C> {
        let state = SlotState { operation: None, start: now, context: None, is_writing: false, recorded_op: None };
        Connection {
            index,
            address: config.addresses[index % config.addresses.len()],
            tls: config.tls.clone(),
            token,
            codec,
            socket: None,
            is_ready: false,
            input: InputBuffer::new(),
            output: OutputBuffer::default(),
            slots: vec![state; config.pipeline.into()],
            free: (0..config.pipeline).rev().map(Slot).collect(),
            received_at: now,
            connect_at: now,
            failures: 0,
            recorder,
        }
    }

    /// Returns whether the first connection attempt has succeeded or failed.
    pub(super) fn has_tried_connecting(&self) -> bool {
        self.is_ready || self.failures > 0
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.output.unsent() > 0
    }

    /// Does the periodic work: reconnects, times out an unresponsive server, and starts operations that are due.
    pub(super) fn maintain(&mut self, registry: &Registry, now: Instant, scheduler: &mut Scheduler) {
        if self.socket.is_none() {
            if now >= self.connect_at
                && let Err(error) = self.connect(registry, now)
            {
                self.disconnect(&no_connection(&error), now, scheduler);
            }
            return;
        }
        let is_waiting = !self.is_ready || self.free.len() < self.slots.len();
        if is_waiting && now.saturating_duration_since(self.received_at) >= RESPONSE_TIMEOUT {
            let error = connection_lost(format!("{} did not respond for {RESPONSE_TIMEOUT:?}", self.address));
            self.disconnect(&error, now, scheduler);
        } else if !scheduler.is_open_loop() {
            self.start_due_operations(now, scheduler);
            self.flush(now, scheduler);
        }
    }

    fn connect(&mut self, registry: &Registry, now: Instant) -> io::Result<()> {
        let mut socket = TcpStream::connect(self.address)?;
        socket.set_nodelay(true)?;
        registry.register(&mut socket, self.token, Interest::READABLE | Interest::WRITABLE)?;
        self.socket = Some(Socket::new(socket, self.address, self.tls.as_ref())?);
        self.received_at = now;
        self.is_ready = self.codec.open(&mut self.output.bytes) == HandshakeState::Ready;
        Ok(())
    }

    /// Handles a readiness event. In a closed loop, each completed operation immediately starts the next.
    pub(super) fn on_event(&mut self, is_closed: bool, now: impl Fn() -> Instant, scheduler: &mut Scheduler) {
        let read_at = match self.receive(is_closed, &now, scheduler) {
            Ok(read_at) => read_at,
            Err(error) => return self.disconnect(&error, now(), scheduler),
        };
        if !scheduler.is_open_loop() {
            self.start_due_operations(read_at, scheduler);
        }
        self.flush(read_at, scheduler);
    }

    /// Reads and handles all available bytes, usually with a single system call, and returns the time of the last read.
    /// All responses in one read share that timestamp, and the following operations start at it.
    fn receive(
        &mut self,
        is_closed: bool,
        now: impl Fn() -> Instant,
        scheduler: &mut Scheduler,
    ) -> Result<Instant, RequestError> {
        loop {
            let Some(socket) = &mut self.socket else { return Ok(now()) };
            let received = self.input.receive(socket);
            let read_at = now();
            match received {
                Ok(ReadStatus::WouldBlock) => return Ok(read_at),
                Ok(ReadStatus::Closed) => {
                    return Err(connection_lost(format!("{} closed the connection", self.address)));
                }
                Ok(received) => {
                    self.read_messages(read_at, scheduler)?;
                    if received == ReadStatus::Drained && !is_closed {
                        return Ok(read_at);
                    }
                }
                Err(error) if self.is_ready => return Err(connection_lost(format!("{}: {error}", self.address))),
                Err(error) => return Err(no_connection(&error)),
            }
        }
    }

    fn read_messages(&mut self, now: Instant, scheduler: &mut Scheduler) -> Result<(), RequestError> {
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
                    if let (Some(recorder), Some(pending)) = (&self.recorder, read) {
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
                        state.recorded_op =
                            self.recorder.as_mut().map(|recorder| recorder.begin(put, context_source, now));
                        self.codec.encode(slot, put, now, &mut self.output.bytes);
                    }
                }
            }
            self.received_at = now;
            self.input.consume(decoded.bytes);
        }
        Ok(())
    }

    /// Starts operations that are due until all slots are in use.
    fn start_due_operations(&mut self, now: Instant, scheduler: &mut Scheduler) {
        while self.start_one_operation(now, scheduler) {}
    }

    /// Starts one operation if one is due and a slot is free, and returns whether it did.
    pub(super) fn start_one_operation(&mut self, now: Instant, scheduler: &mut Scheduler) -> bool {
        if !self.is_ready || self.output.unsent() >= MAX_UNSENT_BYTES {
            return false;
        }
        let Some(&slot) = self.free.last() else { return false };
        let Some((operation, start)) = scheduler.next(now) else { return false };
        self.free.pop();
        if self.free.len() + 1 == self.slots.len() {
            // The connection was idle, so the response timeout starts now.
            self.received_at = now;
        }
        let state = &mut self.slots[usize::from(slot.0)];
        state.operation = Some(operation);
        state.start = start;
        state.is_writing = false;
        let key = scheduler.generator.key(scheduler.generator.key_of_connection(self.index).unwrap_or(operation.key));
        let request = match operation.kind {
            OpKind::Get | OpKind::ReadModifyWrite => KeyRequest::Get { key: &key },
            OpKind::Put | OpKind::Insert => {
                KeyRequest::Put { key: &key, value: scheduler.generator.value(), context: None }
            }
            OpKind::Delete => KeyRequest::Delete { key: &key },
            OpKind::CompareAndSet => KeyRequest::CompareAndSet { key: &key, value: scheduler.generator.value() },
            OpKind::Add => KeyRequest::Add { key: &key },
        };
        state.recorded_op = self.recorder.as_mut().map(|recorder| recorder.begin(request, None, now));
        self.codec.encode(slot, request, now, &mut self.output.bytes);
        true
    }

    pub(super) fn flush(&mut self, now: Instant, scheduler: &mut Scheduler) {
        let Some(socket) = &mut self.socket else { return };
        match self.output.send(socket) {
            Ok(()) => {}
            // Still connecting. A writable event will follow.
            Err(error) if error.kind() == io::ErrorKind::NotConnected => {}
            Err(error) => self.disconnect(&connection_lost(format!("{}: {error}", self.address)), now, scheduler),
        }
    }

    /// Closes the connection and fails all in-flight operations.
    fn disconnect(&mut self, error: &RequestError, now: Instant, scheduler: &mut Scheduler) {
        scheduler.stats.errors.add(error.kind, 1, &error.message);
        self.fail_in_flight(now, scheduler);
        self.failures += 1;
        self.connect_at = now + RECONNECT_BACKOFF.delay(self.failures);
        self.socket = None;
        self.is_ready = false;
        self.input.clear();
        self.output.clear();
    }

    /// Counts all in-flight operations as failed.
    pub(super) fn fail_in_flight(&mut self, now: Instant, scheduler: &mut Scheduler) {
        let error = RequestError::retryable("no response", "the connection broke before the response");
        for (slot, state) in self.slots.iter_mut().enumerate() {
            if let Some(operation) = state.operation.take() {
                scheduler.on_failure(operation, state.start, now, &error);
                self.free.push(Slot(slot as u16));
                if let (Some(recorder), Some(pending)) = (&self.recorder, state.recorded_op.take()) {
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
