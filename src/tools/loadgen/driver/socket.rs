//! A client socket with or without TLS. It may be blocking or non-blocking.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;

use bytes::{Buf, BytesMut};
use sloop_tls::{ClientTls, Session};

/// Size of the buffer for encrypted bytes.
const ENCRYPTED_BYTES: usize = 32 * 1024;

/// A socket with an optional TLS session.
#[derive(Debug)]
pub(super) struct Socket<S> {
    socket: S,
    tls: Option<TlsState>,
}

#[derive(Debug)]
struct TlsState {
    session: Session,
    encrypted: Vec<u8>,
    plain: BytesMut,
}

impl<S> Socket<S> {
    /// Wraps a socket, with TLS if `tls` is given.
    ///
    /// # Errors
    /// Fails if the TLS session cannot be created.
    pub(super) fn new(socket: S, address: SocketAddr, tls: Option<&ClientTls>) -> io::Result<Socket<S>> {
        let session = tls.map(|tls| tls.start_session(address)).transpose()?;
        let state = |session| TlsState { session, encrypted: vec![0; ENCRYPTED_BYTES], plain: BytesMut::new() };
        Ok(Socket { socket, tls: session.map(state) })
    }
}

impl<S: Read + Write> Read for Socket<S> {
    /// Fills `into` completely if enough bytes are available, as a plain socket does.
    /// [`InputBuffer::receive`](super::buffer::InputBuffer::receive) takes a short read to mean that the socket is
    /// drained.
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let Some(TlsState { session, encrypted, plain }) = &mut self.tls else { return self.socket.read(into) };
        while plain.len() < into.len() {
            session.flush(&mut self.socket)?;
            let read = match self.socket.read(encrypted) {
                Ok(0) => break,
                Err(error) if error.kind() == ErrorKind::WouldBlock && !plain.is_empty() => break,
                read => read?,
            };
            session.decrypt(&encrypted[..read], plain)?;
            // Sends handshake messages, and any data that was waiting for the handshake to finish.
            session.flush(&mut self.socket)?;
            if read < encrypted.len() && !plain.is_empty() {
                break;
            }
        }
        let bytes = plain.len().min(into.len());
        plain.copy_to_slice(&mut into[..bytes]);
        Ok(bytes)
    }
}

impl<S: Read + Write> Write for Socket<S> {
    fn write(&mut self, from: &[u8]) -> io::Result<usize> {
        let Some(TlsState { session, .. }) = &mut self.tls else { return self.socket.write(from) };
        session.flush(&mut self.socket)?;
        let bytes = session.encrypt(from)?;
        session.flush(&mut self.socket)?;
        if bytes == 0 && !from.is_empty() { Err(ErrorKind::WouldBlock.into()) } else { Ok(bytes) }
    }

    fn flush(&mut self) -> io::Result<()> {
        self.socket.flush()
    }
}
