//! A Tokio connection that is either plaintext or TLS.

use std::fmt;
use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio_rustls::TlsStream;

use super::session::Session;

/// The threshold above which a connection's input counts as large. Ordinary handshakes need less than half of this.
const MAX_SMALL_INPUT_BYTES: usize = 8 * 1_024;

/// The TCP stream underneath a TLS session. It reports when the input received has become large, because rustls buffers
/// up to 64 KiB of an incomplete message, even from a peer that has not authenticated.
pub struct MeteredStream {
    socket: TcpStream,
    read_bytes: usize,
    on_large_input: Option<Box<dyn FnOnce() + Send + Sync>>,
}

impl MeteredStream {
    pub(super) fn new(socket: TcpStream, on_large_input: impl FnOnce() + Send + Sync + 'static) -> MeteredStream {
        MeteredStream { socket, read_bytes: 0, on_large_input: Some(Box::new(on_large_input)) }
    }

    pub(super) fn unmetered(socket: TcpStream) -> MeteredStream {
        MeteredStream { socket, read_bytes: 0, on_large_input: None }
    }
}

impl fmt::Debug for MeteredStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.socket.fmt(f)
    }
}

impl AsyncRead for MeteredStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buf))?;
        self.read_bytes = self.read_bytes.saturating_add(buf.filled().len() - before);
        if self.read_bytes > MAX_SMALL_INPUT_BYTES
            && let Some(on_large_input) = self.on_large_input.take()
        {
            on_large_input();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for MeteredStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, buf)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

/// A stream, or one half of it, with or without TLS.
#[derive(Debug)]
pub enum Transport<P, T> {
    /// Without TLS.
    Plain(P),
    /// With TLS.
    Tls(T),
}

/// A plaintext or TLS connection.
pub type Socket = Transport<TcpStream, Box<TlsStream<MeteredStream>>>;

/// The read half of a [`Socket`].
pub type Reader = Transport<OwnedReadHalf, ReadHalf<Box<TlsStream<MeteredStream>>>>;

/// The write half of a [`Socket`].
pub type Writer = Transport<OwnedWriteHalf, WriteHalf<Box<TlsStream<MeteredStream>>>>;

impl Socket {
    pub(super) fn tls(stream: impl Into<TlsStream<MeteredStream>>) -> Socket {
        Transport::Tls(Box::new(stream.into()))
    }

    /// Returns the underlying TCP socket.
    pub fn tcp(&self) -> &TcpStream {
        match self {
            Transport::Plain(socket) => socket,
            Transport::Tls(stream) => &stream.get_ref().0.socket,
        }
    }

    /// Splits the connection into halves that can be used concurrently.
    pub fn into_split(self) -> (Reader, Writer) {
        match self {
            Transport::Plain(socket) => {
                let (reader, writer) = socket.into_split();
                (Transport::Plain(reader), Transport::Plain(writer))
            }
            Transport::Tls(stream) => {
                let (reader, writer) = tokio::io::split(stream);
                (Transport::Tls(reader), Transport::Tls(writer))
            }
        }
    }

    /// Returns the `tls-exporter` channel binding (RFC 9266), which is empty without TLS. Both ends get the same bytes,
    /// unless there is a man in the middle.
    ///
    /// # Errors
    /// If the handshake is not complete.
    pub fn channel_binding(&self) -> io::Result<Vec<u8>> {
        let Transport::Tls(stream) = self else { return Ok(vec![]) };
        let label = b"EXPORTER-Channel-Binding";
        let out = vec![0; 32];
        let exported = match &**stream {
            TlsStream::Client(stream) => stream.get_ref().1.export_keying_material(out, label, Some(&[])),
            TlsStream::Server(stream) => stream.get_ref().1.export_keying_material(out, label, Some(&[])),
        };
        exported.map_err(io::Error::other)
    }

    /// Makes the current Tokio runtime poll the socket, instead of the one that created it.
    ///
    /// # Errors
    /// If the process has run out of file descriptors.
    pub fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match self {
            Transport::Plain(socket) => socket,
            Transport::Tls(stream) => &mut stream.get_mut().0.socket,
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Returns the TCP socket and the TLS session, if there is one. Flush first, because unsent data stays in the
    /// session.
    pub fn into_parts(self) -> (TcpStream, Option<Box<Session>>) {
        match self {
            Transport::Plain(socket) => (socket, None),
            Transport::Tls(stream) => {
                let (stream, session) = match *stream {
                    TlsStream::Client(stream) => {
                        let (socket, connection) = stream.into_inner();
                        (socket, Session::new(connection))
                    }
                    TlsStream::Server(stream) => {
                        let (socket, connection) = stream.into_inner();
                        (socket, Session::new(connection))
                    }
                };
                (stream.socket, Some(Box::new(session)))
            }
        }
    }
}

impl<P: AsyncRead + Unpin, T: AsyncRead + Unpin> AsyncRead for Transport<P, T> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Transport::Plain(plain) => Pin::new(plain).poll_read(cx, buf),
            Transport::Tls(tls) => Pin::new(tls).poll_read(cx, buf),
        }
    }
}

impl<P: AsyncWrite + Unpin, T: AsyncWrite + Unpin> AsyncWrite for Transport<P, T> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Transport::Plain(plain) => Pin::new(plain).poll_write(cx, buf),
            Transport::Tls(tls) => Pin::new(tls).poll_write(cx, buf),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Transport::Plain(plain) => Pin::new(plain).poll_flush(cx),
            Transport::Tls(tls) => Pin::new(tls).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Transport::Plain(plain) => Pin::new(plain).poll_shutdown(cx),
            Transport::Tls(tls) => Pin::new(tls).poll_shutdown(cx),
        }
    }
}
