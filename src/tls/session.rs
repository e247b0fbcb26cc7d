//! The encryption of one connection, for code that does its own I/O: a core of the node, and the load generator.

use std::io::{self, BufRead, ErrorKind, Write};

use bytes::BytesMut;
use rustls::Connection;

use super::error::with_prefix;

/// Encrypts and decrypts the bytes of one connection. It never waits.
#[derive(Debug)]
pub struct Session {
    connection: Connection,
    peer_has_closed: bool,
}

impl Session {
    pub(super) fn new(connection: impl Into<Connection>) -> Session {
        Session { connection: connection.into(), peer_has_closed: false }
    }

    /// Decrypts bytes of the socket, and appends the plain bytes. A message that is not complete yet is kept.
    ///
    /// # Errors
    /// If the bytes are no TLS, or were changed on their way. Then [`flush`](Session::flush) tells the other side, and
    /// the connection cannot be used any more.
    pub fn decrypt(&mut self, mut sealed: &[u8], plain: &mut BytesMut) -> io::Result<()> {
        loop {
            let mut reader = self.connection.reader();
            while let Ok(bytes @ [_, ..]) = reader.fill_buf() {
                let length = bytes.len();
                plain.extend_from_slice(bytes);
                reader.consume(length);
            }
            if sealed.is_empty() || self.peer_has_closed {
                return Ok(());
            }
            self.connection.read_tls(&mut sealed)?;
            let state = self.connection.process_new_packets();
            let state = state.map_err(|error| with_prefix(io::Error::new(ErrorKind::InvalidData, error)))?;
            self.peer_has_closed = state.peer_has_closed();
        }
    }

    /// Whether the other side has said that it sends nothing more.
    pub fn peer_has_closed(&self) -> bool {
        self.peer_has_closed
    }

    /// Encrypts bytes, as far as there is room for them, and returns how many. During the handshake they wait for its
    /// end.
    ///
    /// # Errors
    /// If the connection cannot be used any more.
    pub fn encrypt(&mut self, plain: &[u8]) -> io::Result<usize> {
        self.connection.writer().write(plain)
    }

    /// Sends encrypted bytes, as far as the socket takes them. Returns whether it took all of them.
    ///
    /// # Errors
    /// An error of the socket, except that it would block.
    pub fn flush(&mut self, to: &mut impl Write) -> io::Result<bool> {
        while self.connection.wants_write() {
            match self.connection.write_tls(to) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(true)
    }

    /// Tells the other side that nothing more comes. [`flush`](Session::flush) sends that.
    pub fn close(&mut self) {
        self.connection.send_close_notify();
    }
}
