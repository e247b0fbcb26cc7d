//! The HTTP/1.1 server: connection limits, and timeouts for idle and slow clients.
//!
//! A connection gets buffers only once its first request has arrived. It counts as unauthenticated in the port's pool
//! until a request presents a valid access token.

use std::convert::Infallible;
use std::error::Error;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, EXPECT, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use sloop_runtime::fair::{Limiter, Permit};
use sloop_runtime::net::inbound::CLIENT_STALL_TIMEOUT;
use sloop_tls::{Socket, TlsConfig, Transport};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, watch};
use tokio::time::{Sleep, sleep, timeout};

use super::Router;
use super::access::Caller;
use super::budget::PermitBody;
use super::client_socket::ClientSocket;
use crate::listener::{
    self, Listener, MAX_PEEK_BYTES, NOT_THE_REDIS_PORT, is_redis_command, peek_message, send_and_close,
    wait_for_client_hello,
};
use crate::pool::{InProgress, Stage, Ticket};

/// Maximum size of a connection's buffer. It fits a request head with the largest context.
const MAX_BUFFER_BYTES: usize = 128 * 1_024;

/// Maximum number of connections with a large request head, meaning one of more than [`MAX_PEEK_BYTES`]. Their buffers
/// total 4 MiB.
const MAX_LARGE_HEADS: usize = 32;

/// Minimum interval between reading large request heads once there are so many that they evict each other. Parsing
/// every head in such a flood would delay health checks.
const LARGE_HEAD_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum size of one read. hyper doubles its buffer whenever a read fills it, so this keeps the buffer at 16 KiB.
const MAX_READ_BYTES: u64 = 16 * 1_024 - 1;

/// The response to a plaintext request when TLS is required (RFC 9110, section 15.5.22). EOF delimits its body.
const TLS_REQUIRED: &[u8] = b"HTTP/1.1 426 Upgrade Required\r\nUpgrade: TLS/1.3\r\nConnection: Upgrade, close\r\n\
    Content-Type: application/json\r\n\r\n\
    {\"error\":\"this node accepts only TLS: use an https:// URL, and pass --tls-ca to sloop commands\",\
    \"mayHaveWritten\":false}";

/// Draining stops after this much idle time: the client is waiting for the response, or has gone away.
const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The state that all connections share.
struct Server {
    /// The current router, which changes during startup and shutdown.
    routers: watch::Receiver<Router>,
    tls: watch::Receiver<TlsConfig>,
    idle_timeout: Duration,
    large_heads: Limiter,
    /// A connection whose large request head has evicted another holds this lock for [`LARGE_HEAD_INTERVAL`].
    large_head_pacing: Mutex<()>,
}

/// The state that a connection's socket and its requests share.
struct Connection {
    ticket: Arc<Ticket>,
    /// Number of bytes of the next request's head that have been read so far.
    head_bytes: AtomicUsize,
    /// The permit for a large request head. The connection closes after that request, because hyper never shrinks its
    /// buffer.
    large_head: OnceLock<Permit>,
}

/// Spawns the server on the front-end threads. It serves the latest router, and closes connections that are idle for
/// `idle_timeout`.
///
/// This function is not `async`, so that the server is compiled with the optimisation level of this crate instead of
/// the caller's.
pub fn spawn(
    listener: Listener,
    routers: watch::Receiver<Router>,
    tls: watch::Receiver<TlsConfig>,
    idle_timeout: Duration,
) {
    let large_heads = Limiter::new(MAX_LARGE_HEADS);
    let server = Server { routers, tls, idle_timeout, large_heads, large_head_pacing: Mutex::new(()) };
    let thread = listener.pool.frontend.first_thread().clone();
    thread.spawn(serve(listener, Arc::new(server)));
}

async fn serve(listener: Listener, server: Arc<Server>) -> Infallible {
    let pool = &listener.pool;
    loop {
        let (socket, peer) = listener::accept(&listener.socket).await;
        pool.wait_for_capacity(|| 0).await;
        let server = Arc::clone(&server);
        pool.spawn(|ticket| async move {
            if let Err(error) = server.handle_connection(socket, peer, ticket).await {
                tracing::debug!(%peer, %error, "HTTP connection failed");
            }
        });
    }
}

impl Server {
    /// Serves an accepted connection until it closes, after a TLS handshake if the client starts one.
    async fn handle_connection(
        &self,
        socket: TcpStream,
        peer: SocketAddr,
        ticket: Arc<Ticket>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let socket = ticket.take_over(socket)?;
        // Each response is written in one piece, so Nagle's algorithm would only add latency.
        let _ = socket.set_nodelay(true);
        let connection = Connection { ticket, head_bytes: AtomicUsize::new(0), large_head: OnceLock::new() };
        let socket = timeout(self.idle_timeout, self.open(socket, &connection)).await??;
        connection.ticket.set_stage(Stage::Buffered);
        // Boxed, so that connections that never send a request take less memory.
        Box::pin(self.serve_connection(socket, peer, Arc::new(connection))).await
    }

    /// Serves requests until the connection closes.
    async fn serve_connection(
        &self,
        socket: Socket,
        peer: SocketAddr,
        connection: Arc<Connection>,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        let large_heads = self.large_heads.clone();
        let client = ClientSocket::new(socket);
        let output = Arc::clone(&client.output);
        let socket = LimitedSocket {
            socket: client.clone(),
            connection: Arc::clone(&connection),
            large_heads,
            write_stall_timer: None,
        };
        let routers = self.routers.clone();
        let caller = Arc::new(Caller { address: peer, socket: client, ticket: Arc::clone(&connection.ticket) });
        let service = service_fn(move |request: Request<Incoming>| {
            let router = routers.borrow().clone();
            let caller = Arc::clone(&caller);
            let connection = Arc::clone(&connection);
            let in_progress = Arc::new(connection.ticket.start_request());
            connection.head_bytes.store(0, Relaxed);
            async move {
                let expects_continue = request.headers().contains_key(EXPECT);
                let request = request.map(|body| {
                    if body.is_end_stream() {
                        return Body::empty();
                    }
                    Body::new(LingeringBody {
                        body: Some(body),
                        expects_continue,
                        in_progress: Arc::clone(&in_progress),
                    })
                });
                let mut response = router.respond(request, &caller).await;
                if connection.large_head.get().is_some() {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                Ok::<_, Infallible>(response.map(|body| PermitBody::shared(body, in_progress)))
            }
        });
        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(self.idle_timeout).half_close(true);
        // Without vectored writes, hyper copies each response into a buffer that it keeps.
        server.max_buf_size(MAX_BUFFER_BYTES).writev(true);
        tokio::select! {
            biased;
            result = server.serve_connection(TokioIo::new(socket), service) => Ok(result?),
            () = output.evicted() => Err("the client reads slowly, and other requests need its memory".into()),
        }
    }

    /// Waits for the first request, after a TLS handshake if the client starts one and this node has a certificate.
    async fn open(&self, mut socket: TcpStream, connection: &Connection) -> io::Result<Socket> {
        let TlsConfig { server: tls, is_required } = self.tls.borrow().clone();
        match tls {
            Some(tls) if sloop_tls::is_tls(&socket).await? => {
                wait_for_client_hello(&socket).await?;
                connection.ticket.start_handshake().await;
                let mut socket = Box::pin(tls.accept_client(socket, connection.ticket.on_large_input())).await?;
                if let Transport::Tls(stream) = &mut socket {
                    stream.fill_buf().await?;
                }
                Ok(socket)
            }
            _ if is_required => {
                send_and_close(&mut socket, TLS_REQUIRED).await?;
                Err(io::Error::other("it does not use TLS, and tls_required is set"))
            }
            _ if is_redis_client(&socket).await? => {
                send_and_close(&mut socket, NOT_THE_REDIS_PORT).await?;
                Err(io::Error::other("it is a Redis client"))
            }
            _ => {
                if !peek_message(&socket, is_head_complete).await? {
                    if connection.ticket.set_stage(Stage::LargeHead) {
                        let _pacing = self.large_head_pacing.lock().await;
                        sleep(LARGE_HEAD_INTERVAL).await;
                    }
                    let permit = self.large_heads.acquire(connection.ticket.tenant(), 1).await;
                    connection.large_head.get_or_init(|| permit);
                }
                Ok(Transport::Plain(socket))
            }
        }
    }
}

/// Waits for the first bytes of a connection, and returns whether they start a Redis command.
async fn is_redis_client(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0; 4];
    socket.peek(&mut first).await?;
    Ok(is_redis_command(&first))
}

/// Returns whether the first bytes of a connection contain a complete request head, or are clearly not HTTP.
fn is_head_complete(bytes: &[u8]) -> bool {
    for (index, &byte) in bytes.iter().enumerate() {
        match byte {
            b'\n' if matches!(bytes[index + 1..], [b'\n', ..] | [b'\r', b'\n', ..]) => return true,
            b'\n' | b'\r' | b'\t' | b' '.. => {}
            _control => return true,
        }
    }
    false
}

/// A request body that drains itself when dropped (nginx calls this a lingering close). Many clients send the whole
/// body before they read the response, so closing early would reset the connection and hide the error from them.
struct LingeringBody {
    /// `None` once the body has ended or failed.
    body: Option<Incoming>,
    /// Whether the client is waiting for `100 Continue`, which hyper sends when the body is first read.
    expects_continue: bool,
    in_progress: Arc<InProgress>,
}

impl HttpBody for LingeringBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.expects_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(body).poll_frame(cx));
        if !matches!(frame, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(|| SizeHint::with_exact(0), HttpBody::size_hint)
    }
}

impl Drop for LingeringBody {
    fn drop(&mut self) {
        if self.expects_continue || self.is_end_stream() {
            return;
        }
        let Some(mut body) = self.body.take() else { return };
        let in_progress = Arc::clone(&self.in_progress);
        tokio::spawn(timeout(CLIENT_STALL_TIMEOUT, async move {
            let _in_progress = in_progress;
            while let Ok(Some(Ok(_dropped))) = timeout(LINGER_IDLE_TIMEOUT, body.frame()).await {}
        }));
    }
}

/// A socket that limits the memory for request heads, and times out writes to a client that has stopped reading.
struct LimitedSocket {
    socket: ClientSocket,
    connection: Arc<Connection>,
    large_heads: Limiter,
    /// The timer for a write that is blocked on the client.
    write_stall_timer: Option<Pin<Box<Sleep>>>,
}

impl LimitedSocket {
    /// Returns the outcome of a write, or an error once the write has been pending for [`CLIENT_STALL_TIMEOUT`].
    fn limit<T>(&mut self, cx: &mut Context<'_>, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if outcome.is_ready() {
            self.write_stall_timer = None;
            return outcome;
        }
        ready!(self.write_stall_timer.get_or_insert_with(|| Box::pin(sleep(CLIENT_STALL_TIMEOUT))).as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client has stopped reading")))
    }
}

impl AsyncRead for LimitedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let LimitedSocket { socket, connection, large_heads, .. } = &mut *self;
        if connection.head_bytes.load(Relaxed) >= MAX_PEEK_BYTES && connection.large_head.get().is_none() {
            connection.ticket.set_stage(Stage::LargeHead);
            let permit = large_heads.try_acquire(connection.ticket.tenant(), 1);
            let permit = permit.ok_or_else(|| io::Error::other("too many connections have large request headers"))?;
            connection.large_head.get_or_init(|| permit);
        }
        let before = buffer.filled().len();
        let client = &mut *socket.lock();
        client.before_read(connection.ticket.is_busy());
        ready!(Pin::new(&mut (&mut client.socket).take(MAX_READ_BYTES)).poll_read(cx, buffer))?;
        let bytes = buffer.filled().len() - before;
        client.on_input(bytes);
        if !connection.ticket.is_busy() {
            connection.head_bytes.fetch_add(bytes, Relaxed);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for LimitedSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut client = self.socket.lock();
        let outcome = match &mut client.socket {
            Transport::Plain(socket) => Pin::new(socket).poll_write_vectored(cx, data),
            Transport::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, data),
        };
        client.client_status.on_output();
        drop(client);
        if let Poll::Ready(Ok(bytes)) = outcome {
            self.socket.output.add(bytes);
        }
        self.limit(cx, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.socket.lock().socket).poll_flush(cx);
        self.limit(cx, outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.socket.lock().socket).poll_shutdown(cx);
        self.limit(cx, outcome)
    }
}
