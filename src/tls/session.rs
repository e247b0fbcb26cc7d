//! A sans-I/O TLS session, for code with its own event loop: the workers of a node, and the load generator.

use std::io::{self, BufRead, ErrorKind, Write};

use bytes::BytesMut;
use rustls::Connection;

use super::error::as_tls_error;

/// Encrypts and decrypts the bytes of one connection. It never blocks.
#[derive(Debug)]
pub struct Session {
    connection: Connection,
    peer_has_closed: bool,
}

impl Session {
    pub(super) fn new(connection: impl Into<Connection>) -> Session {
        Session { connection: connection.into(), peer_has_closed: false }
    }

    /// Decrypts bytes from the socket, and appends the result to `plaintext`. An incomplete record is buffered.
    ///
    /// # Errors
    /// If the input is not TLS, or was tampered with. The connection is then unusable, and [`Session::flush`] sends the
    /// alert to the peer.
    pub fn decrypt(&mut self, mut ciphertext: &[u8], plaintext: &mut BytesMut) -> io::Result<()> {
        loop {
            let mut reader = self.connection.reader();
            while let Ok(bytes @ [_, ..]) = reader.fill_buf() {
                let length = bytes.len();
                plaintext.extend_from_slice(bytes);
                reader.consume(length);
            }
            if ciphertext.is_empty() || self.peer_has_closed {
                return Ok(());
            }
            self.connection.read_tls(&mut ciphertext)?;
            let state = self.connection.process_new_packets();
            let state = state.map_err(|error| as_tls_error(io::Error::new(ErrorKind::InvalidData, error)))?;
            self.peer_has_closed = state.peer_has_closed();
        }
    }

    /// Returns whether the peer has sent `close_notify`.
    pub fn peer_has_closed(&self) -> bool {
        self.peer_has_closed
    }

    /// Encrypts as much of `plaintext` as fits into the send buffer, and returns the number of bytes consumed. Until
    /// the handshake completes, the bytes are only buffered.
    ///
    /// # Errors
    /// If the connection is unusable.
    pub fn encrypt(&mut self, plaintext: &[u8]) -> io::Result<usize> {
        self.connection.writer().write(plaintext)
    }

    /// Writes buffered ciphertext until the socket would block. Returns whether all of it was written.
    ///
    /// # Errors
    /// Any error of the socket other than `WouldBlock`.
    pub fn flush(&mut self, socket: &mut impl Write) -> io::Result<bool> {
        while self.connection.wants_write() {
            match self.connection.write_tls(socket) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Queues a `close_notify` alert, which [`Session::flush`] sends.
    pub fn close(&mut self) {
        self.connection.send_close_notify();
    }
}
