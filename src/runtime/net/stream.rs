//! A non-blocking TCP socket with its buffers, framing and optional TLS, used by inbound connections and by links.

use std::cell::{Cell, RefCell};
use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use rustix::net::sockopt;
use sloop_tls::Session;
use sloop_wire::codec::{DecodeError, MAX_COPIED_BYTES};
use sloop_wire::frame::{Frame, frame_len, next_frame};
use sloop_wire::types::Instant;

/// TCP keepalive settings, which detect within about 20 seconds that an idle peer's machine or network has failed.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
const KEEPALIVE_COUNT: u32 = 3;

/// Maximum size of the plaintext in a TLS record, which is decrypted as a whole.
const TLS_RECORD_BYTES: usize = 16 * 1024;

/// A socket and its buffers. No method blocks; call them when the poller reports that the socket is ready.
#[derive(Debug)]
pub struct Stream {
    socket: TcpStream,
    /// Maximum size of an incoming frame.
    max_frame_bytes: usize,
    /// Whether the input consists of length-prefixed frames.
    is_framed: bool,
    /// The capacity that an empty buffer shrinks to.
    idle_capacity: usize,
    /// Received bytes that have not been decoded, usually a partial frame.
    incoming: RefCell<BytesMut>,
    /// Encoded bytes that have not been sent.
    outgoing: RefCell<BytesMut>,
    /// Bytes at the start of the allocation behind `outgoing` that have already been sent.
    sent_prefix_bytes: Cell<usize>,
    tls: Option<RefCell<Tls>>,
    /// Whether the socket may have more bytes to read.
    readable: Cell<bool>,
    /// Whether the remote end has shut down its side.
    hung_up: Cell<bool>,
    closed: Cell<bool>,
    /// When bytes last arrived.
    read_at: Cell<Instant>,
}

/// The TLS state of a connection.
#[derive(Debug)]
struct Tls {
    session: Box<Session>,
    /// Number of plaintext bytes that have been encrypted, but not yet written to the socket.
    pending_bytes: usize,
}

/// The reason why no more bytes can be read from a socket.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("the remote end closed the connection")]
    Closed,
    #[error(transparent)]
    Io(std::io::Error),
}

impl Stream {
    /// Wraps a connected socket and its TLS session, if any. `leftover` holds the bytes read beyond the handshake.
    ///
    /// # Errors
    /// If a socket option cannot be set, or buffered TLS records cannot be decrypted.
    pub fn new(
        now: Instant,
        socket: TcpStream,
        tls: Option<Box<Session>>,
        leftover: &Bytes,
        max_frame_bytes: usize,
        idle_capacity: usize,
    ) -> std::io::Result<Stream> {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
        let mut incoming = BytesMut::from(&leftover[..]);
        let mut tls = tls.map(|session| Tls { session, pending_bytes: 0 });
        if let Some(tls) = &mut tls {
            tls.session.decrypt(&[], &mut incoming)?;
        }
        Ok(Stream {
            socket,
            max_frame_bytes,
            is_framed: true,
            idle_capacity,
            incoming: RefCell::new(incoming),
            outgoing: RefCell::default(),
            sent_prefix_bytes: Cell::new(0),
            tls: tls.map(RefCell::new),
            readable: Cell::new(true),
            hung_up: Cell::new(false),
            closed: Cell::new(false),
            read_at: Cell::new(now),
        })
    }

    /// Enables TCP keepalive.
    ///
    /// # Errors
    /// If a socket option cannot be set.
    pub fn enable_keepalive(&self) -> std::io::Result<()> {
        sockopt::set_socket_keepalive(&self.socket, true)?;
        sockopt::set_tcp_keepidle(&self.socket, KEEPALIVE_IDLE)?;
        sockopt::set_tcp_keepintvl(&self.socket, KEEPALIVE_INTERVAL)?;
        Ok(sockopt::set_tcp_keepcnt(&self.socket, KEEPALIVE_COUNT)?)
    }

    /// Leaves the framing to the caller of [`Stream::read_incoming`].
    pub fn disable_framing(&mut self) {
        self.is_framed = false;
    }

    pub fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Returns when bytes last arrived.
    pub fn read_at(&self) -> Instant {
        self.read_at.get()
    }

    /// Records a readiness event from the poller.
    pub fn on_readable(&self, hung_up: bool) {
        self.readable.set(true);
        self.hung_up.set(self.hung_up.get() || hung_up);
    }

    /// Reads once from the socket, and returns the number of bytes, or 0 if the read would block. Bytes are counted
    /// before decryption, so that tiny TLS records use up the caller's quota too. `scratch` is shared by all of a
    /// worker's sockets, and a stream keeps only a partial frame, so ten thousand idle sockets hold no buffers.
    ///
    /// # Errors
    /// [`ReadError`] on EOF, or on a network or TLS error.
    pub fn receive(&self, now: Instant, scratch: &mut [u8]) -> Result<usize, ReadError> {
        if self.tls.as_ref().is_some_and(|tls| tls.borrow().session.peer_has_closed()) {
            return Err(ReadError::Closed);
        }
        let length = self.prepare_read().min(scratch.len());
        let scratch = &mut scratch[..length];
        while self.readable.get() {
            match (&self.socket).read(scratch) {
                Ok(0) => return Err(ReadError::Closed),
                Ok(bytes) => {
                    // A short read has emptied the socket, and the poller will report new bytes. EOF may have been
                    // reported already, though, and would not trigger another edge.
                    self.readable.set(bytes == scratch.len() || self.hung_up.get());
                    self.read_at.set(now);
                    let mut incoming = self.incoming.borrow_mut();
                    match &self.tls {
                        Some(tls) => self.decrypt(&mut tls.borrow_mut(), &scratch[..bytes], &mut incoming)?,
                        None => incoming.extend_from_slice(&scratch[..bytes]),
                    }
                    return Ok(bytes);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.readable.set(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(ReadError::Io(error)),
            }
        }
        Ok(0)
    }

    /// Gives an incomplete large frame a buffer of just its size, which its value will keep. Returns how many bytes may
    /// be read without outgrowing that buffer.
    fn prepare_read(&self) -> usize {
        let frame_bytes = if self.is_framed { self.partial_frame_bytes().unwrap_or(0) } else { 0 };
        let mut incoming = self.incoming.borrow_mut();
        if frame_bytes <= MAX_COPIED_BYTES.max(incoming.len()) {
            return usize::MAX;
        }
        let slack = if self.tls.is_some() { TLS_RECORD_BYTES } else { 0 };
        if incoming.capacity() < frame_bytes + 2 * slack {
            let received = std::mem::replace(&mut *incoming, BytesMut::with_capacity(frame_bytes + 2 * slack));
            incoming.extend_from_slice(&received);
        }
        frame_bytes - incoming.len() + slack
    }

    /// Decrypts what was read, and appends it to `incoming`.
    fn decrypt(&self, tls: &mut Tls, ciphertext: &[u8], incoming: &mut BytesMut) -> Result<(), ReadError> {
        if let Err(error) = tls.session.decrypt(ciphertext, incoming) {
            // Send the TLS alert if the socket accepts it.
            let _ = tls.session.flush(&mut &self.socket);
            return Err(ReadError::Io(error));
        }
        Ok(())
    }

    /// Passes the next complete frame to `read`, and returns the result.
    ///
    /// # Errors
    /// If the frame header is invalid. Nothing after it can be read.
    pub fn next_frame<T>(&self, read: impl FnOnce(Frame<'_>) -> T) -> Result<Option<T>, DecodeError> {
        let mut incoming = self.incoming.borrow_mut();
        let read = next_frame(&mut incoming, self.max_frame_bytes, read)?;
        if read.is_some() && incoming.is_empty() {
            self.shrink_empty(&mut incoming);
        }
        Ok(read)
    }

    /// Lets `read` consume received bytes, and returns the result.
    pub fn read_incoming<T>(&self, read: impl FnOnce(&mut BytesMut) -> T) -> T {
        let mut incoming = self.incoming.borrow_mut();
        let had_input = !incoming.is_empty();
        let result = read(&mut incoming);
        if had_input && incoming.is_empty() {
            self.shrink_empty(&mut incoming);
        }
        result
    }

    /// Returns the full size of a partial frame, once its length prefix has arrived.
    pub fn partial_frame_bytes(&self) -> Option<usize> {
        frame_len(&self.incoming.borrow(), self.max_frame_bytes).ok()?
    }

    /// Returns the number of bytes that have been received but not decoded.
    pub fn buffered_bytes(&self) -> usize {
        self.incoming.borrow().len()
    }

    /// Discards a partial frame.
    pub fn discard_incoming(&self) {
        *self.incoming.borrow_mut() = BytesMut::new();
    }

    /// Lets `encode` append a frame to the send buffer, and returns its size, or 0 if the socket is closed.
    pub fn enqueue(&self, encode: impl FnOnce(&mut BytesMut)) -> usize {
        if self.closed.get() {
            return 0;
        }
        let mut outgoing = self.outgoing.borrow_mut();
        let before = outgoing.len();
        encode(&mut outgoing);
        outgoing.len() - before
    }

    /// Returns the number of bytes that have not been written to the socket.
    pub fn unsent_bytes(&self) -> usize {
        self.outgoing.borrow().len() + self.tls.as_ref().map_or(0, |tls| tls.borrow().pending_bytes)
    }

    /// Writes buffered bytes until the socket is full, or discards them if the socket is closed.
    ///
    /// # Errors
    /// If the write fails, after which the socket is unusable.
    pub fn send(&self) -> std::io::Result<()> {
        let mut outgoing = self.outgoing.borrow_mut();
        if self.closed.get() {
            *outgoing = BytesMut::new();
        }
        let before = outgoing.len();
        if let Some(tls) = &self.tls {
            self.send_encrypted(&mut tls.borrow_mut(), &mut outgoing)?;
            self.shrink(&mut outgoing, before);
            return Ok(());
        }
        while !outgoing.is_empty() {
            match (&self.socket).write(&outgoing) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes) if bytes == outgoing.len() => outgoing.clear(),
                Ok(bytes) => outgoing.advance(bytes),
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.shrink(&mut outgoing, before);
        Ok(())
    }

    /// Frees the sent part of the buffer once it is larger than the unsent part, because the tenant is charged only for
    /// unsent bytes. `before` is the buffer's length before the last send. In total, this copies no more bytes than
    /// were sent.
    fn shrink(&self, outgoing: &mut BytesMut, before: usize) {
        let sent_prefix_bytes = self.sent_prefix_bytes.take() + before - outgoing.len();
        if outgoing.is_empty() {
            self.shrink_empty(outgoing);
        } else if sent_prefix_bytes > outgoing.len().max(self.idle_capacity) {
            *outgoing = BytesMut::from(&outgoing[..]);
        } else {
            self.sent_prefix_bytes.set(sent_prefix_bytes);
        }
    }

    /// Encrypts and sends one chunk at a time, so that as much unsent data as possible stays in `outgoing`.
    fn send_encrypted(&self, tls: &mut Tls, outgoing: &mut BytesMut) -> std::io::Result<()> {
        if self.closed.get() {
            tls.pending_bytes = 0;
            return Ok(());
        }
        while tls.session.flush(&mut &self.socket)? {
            tls.pending_bytes = 0;
            if outgoing.is_empty() {
                break;
            }
            tls.pending_bytes = match tls.session.encrypt(outgoing)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                bytes => bytes,
            };
            if tls.pending_bytes == outgoing.len() {
                outgoing.clear();
            } else {
                outgoing.advance(tls.pending_bytes);
            }
        }
        Ok(())
    }

    /// Closes the socket. Returns true if it was open.
    pub fn close(&self) -> bool {
        let was_open = !self.closed.replace(true);
        if was_open {
            if let Some(tls) = &self.tls {
                let session = &mut tls.borrow_mut().session;
                session.close();
                // Send close_notify, so that the other end can rule out truncation. It may have disconnected already.
                let _ = session.flush(&mut &self.socket);
            }
            // This fails only if the connection is already gone.
            let _ = self.socket.shutdown(Shutdown::Both);
        }
        was_open
    }

    pub fn is_closed(&self) -> bool {
        self.closed.get()
    }

    /// Shrinks an empty buffer to `idle_capacity`.
    fn shrink_empty(&self, buffer: &mut BytesMut) {
        // Use `try_reclaim`, because `capacity` excludes the part of the allocation that has been consumed.
        if buffer.try_reclaim(self.idle_capacity + 1) {
            *buffer = BytesMut::with_capacity(self.idle_capacity);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::accepted;

    #[test]
    fn partly_sent_buffer_is_compacted() {
        const IDLE_CAPACITY: usize = 4_096;
        let (mut client, accepted) = accepted();
        sockopt::set_socket_send_buffer_size(&accepted.socket, 64 * 1_024).unwrap();
        let stream = Stream::new(Instant::default(), accepted.socket, None, &Bytes::new(), 0, IDLE_CAPACITY).unwrap();
        let sent: Vec<u8> = (0..=250).collect::<Vec<u8>>().repeat(32 * 1_024);
        stream.enqueue(|out| out.extend_from_slice(&sent));

        let mut received = vec![0; sent.len()];
        let mut length = 0;
        while length < sent.len() {
            stream.send().unwrap();
            let max_spare = stream.unsent_bytes().max(IDLE_CAPACITY);
            assert!(!stream.outgoing.borrow_mut().try_reclaim(max_spare + 1), "after {length} bytes");
            length += client.socket.read(&mut received[length..]).unwrap();
        }
        assert!(received == sent);
    }
}
