//! HTTP connections: their number, and how long each may be idle or stalled.
//!
//! The number of slots is limited. While all are taken, health checks are answered without a slot. Any other request
//! waits, and the connection that has been idle longest is closed for it.

use std::convert::Infallible;
use std::error::Error;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes, HttpBody};
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use sloop_tls::{Socket, Tls, Transport};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Sleep, sleep, timeout};

use super::OPEN_PATHS;
use super::access::Admitted;
use super::budget::Held;
use crate::listener::{Listener, Strangers};

/// Connections with a slot. Each has one request at a time, so this limits requests, too.
const PLACES: usize = 512;

/// Connections without a slot.
const STRANGERS_MAX: usize = 4_096;

/// A connection is not closed for another one before it has been idle for this long, because its next request may be on
/// the way.
const IDLE_MIN: Duration = Duration::from_secs(1);

/// Time between two attempts of a waiting request to get a slot.
const CALL_PERIOD: Duration = Duration::from_millis(100);

/// A connection with bytes to send must accept some of them within this time.
const STALL_MAX: Duration = Duration::from_secs(30);

/// The buffer of a connection, which fits headers with the largest context.
const BUFFER_BYTES_MAX: usize = 128 * 1_024;

/// Enough bytes to recognise the request line of a health check.
const FIRST_BYTES: usize = 32;

/// The response to a request without TLS, if TLS is required (RFC 9110, section 15.5.22). It ends with the connection.
const TLS_REQUIRED: &[u8] = b"HTTP/1.1 426 Upgrade Required\r\nUpgrade: TLS/1.3\r\nConnection: Upgrade, close\r\n\
    Content-Type: application/json\r\n\r\n\
    {\"error\":\"this node accepts only TLS: use https://.., and --tls-ca with sloop\"}";

/// Longest time for the rest of a body that no handler reads.
const REST_TIME_MAX: Duration = Duration::from_secs(30);

/// A client that sends nothing for this long waits for the response, or is gone.
const SILENCE_MAX: Duration = Duration::from_secs(2);

/// What all connections share.
struct Server {
    /// The current API. A node that starts or stops has another one.
    routers: watch::Receiver<Router>,
    tls: watch::Receiver<Tls>,
    idle_max: Duration,
    places: Arc<Semaphore>,
    /// Requests that wait for a slot hold a clone.
    queue: Arc<()>,
    /// Wakes the connection that has been idle longest.
    wanted: Notify,
}

/// Starts a task that serves the newest router, and closes connections that are idle for `idle_max`. It runs on
/// the control thread.
///
/// This function is not `async`, so that the server is compiled with the optimisation level of this crate instead of
/// the caller's.
pub fn spawn(listener: Listener, routers: watch::Receiver<Router>, tls: watch::Receiver<Tls>, idle_max: Duration) {
    tokio::spawn(serve(listener, routers, tls, idle_max));
}

async fn serve(
    mut listener: Listener,
    routers: watch::Receiver<Router>,
    tls: watch::Receiver<Tls>,
    idle_max: Duration,
) -> Infallible {
    let places = Arc::new(Semaphore::new(PLACES));
    let server = Arc::new(Server { routers, tls, idle_max, places, queue: Arc::default(), wanted: Notify::new() });
    let mut strangers = Strangers::new(STRANGERS_MAX, IDLE_MIN);
    loop {
        strangers.make_room().await;
        let (socket, peer) = listener.accept().await;
        strangers.add(Arc::clone(&server).receive(socket, peer));
    }
}

impl Server {
    /// Finds a slot for a connection, as soon as it has a request that needs one.
    async fn receive(self: Arc<Self>, socket: TcpStream, peer: SocketAddr) {
        if let Ok(place) = Arc::clone(&self.places).try_acquire_owned() {
            tokio::spawn(self.converse(socket, peer, Some(place)));
            return;
        }
        let mut first = [0; FIRST_BYTES];
        let Ok(Ok(read @ 1..)) = timeout(self.idle_max, socket.peek(&mut first)).await else { return };
        if is_health_check(&first[..read]) {
            return self.converse(socket, peer, None).await;
        }
        let place = self.place().await;
        tokio::spawn(self.converse(socket, peer, Some(place)));
    }

    async fn place(&self) -> OwnedSemaphorePermit {
        let _queued = Arc::clone(&self.queue);
        let mut place = pin!(Arc::clone(&self.places).acquire_owned());
        loop {
            self.wanted.notify_one();
            if let Ok(place) = timeout(CALL_PERIOD, place.as_mut()).await {
                return place.expect("nobody closes the places");
            }
        }
    }

    /// Answers requests until the connection ends. Without a slot, it answers only one.
    async fn converse(self: Arc<Self>, socket: TcpStream, peer: SocketAddr, place: Option<OwnedSemaphorePermit>) {
        // Responses are written at once, so waiting for full packets would only delay them.
        let _ = socket.set_nodelay(true);
        // A request in progress holds a clone.
        let work = Arc::new(());
        let (routers, at_work) = (self.routers.clone(), Arc::downgrade(&work));
        let is_admitted = Arc::new(AtomicBool::new(false));
        let admitted = Arc::clone(&is_admitted);
        let service = service_fn(move |request: Request<Incoming>| {
            let (router, working, admitted) = (routers.borrow().clone(), at_work.upgrade(), Arc::clone(&admitted));
            async move {
                let is_held_back = request.headers().contains_key(EXPECT);
                let mut request = request.map(|body| Lingering { body: Some(body), is_held_back });
                // Handlers learn from this who asks.
                request.extensions_mut().insert(peer);
                let response = TowerToHyperService::new(router).call(request).await?;
                admitted.store(response.extensions().get::<Admitted>().is_some(), Relaxed);
                let working = working.filter(|_| admitted.load(Relaxed));
                Ok::<_, Infallible>(response.map(|body| Body::new(Held::new(body, working))))
            }
        });
        let connection = async {
            let socket = timeout(self.idle_max, self.open(socket)).await??;
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new()).header_read_timeout(self.idle_max).half_close(true);
            server.keep_alive(place.is_some()).max_buf_size(BUFFER_BYTES_MAX);
            let socket = TokioIo::new(WriteTimeout { socket, work: Arc::downgrade(&work), is_admitted, stalled: None });
            Ok::<(), Box<dyn Error + Send + Sync>>(server.serve_connection(socket, service).await?)
        };
        tokio::select! {
            biased;
            ended = connection => {
                if let Err(error) = ended {
                    tracing::debug!(%peer, %error, "http: a connection broke");
                }
            }
            () = self.gives_way(&work) => tracing::debug!(%peer, "http: closed an idle connection to make room"),
        }
    }

    /// Encrypts a connection that begins with TLS, if this node has a certificate.
    async fn open(&self, mut socket: TcpStream) -> io::Result<Socket> {
        let Tls { identity, is_required } = self.tls.borrow().clone();
        match identity {
            Some(identity) if sloop_tls::begins(&socket).await? => identity.accept_client(socket).await,
            _ if is_required => {
                socket.write_all(TLS_REQUIRED).await?;
                socket.shutdown().await?;
                // Closing earlier, with unread bytes, would reset the connection, and the response could be lost.
                tokio::io::copy(&mut socket, &mut tokio::io::sink()).await?;
                Err(io::Error::other("it does not use TLS, and tls_required is set"))
            }
            _ => Ok(Transport::Plain(socket)),
        }
    }

    /// Ends when another connection needs this slot, and this connection has been idle longest.
    async fn gives_way(&self, work: &Arc<()>) {
        let mut idle = None;
        poll_fn(|cx| {
            if 1 < Arc::strong_count(work) {
                idle = None;
                return Poll::Pending;
            }
            idle.get_or_insert_with(|| Box::pin(self.is_called())).as_mut().poll(cx)
        })
        .await;
    }

    /// Waits until another connection needs the slot of this idle one. Connections are asked in the order in which they
    /// became idle.
    async fn is_called(&self) {
        sleep(IDLE_MIN).await;
        loop {
            self.wanted.notified().await;
            // Otherwise the other connection has found a slot meanwhile.
            if 1 < Arc::strong_count(&self.queue) {
                return;
            }
        }
    }
}

/// Whether a connection begins with a request that needs no slot.
fn is_health_check(first: &[u8]) -> bool {
    let mut words = first.split(|&byte| byte == b' ').skip(1);
    // If nothing follows the path, it may be incomplete.
    let (path, rest) = (words.next(), words.next());
    rest.is_some() && OPEN_PATHS.iter().any(|open| path == Some(open.as_bytes()))
}

/// A request body. When it is dropped, the node reads the rest of it. Many clients send the whole body before they read
/// the response. If the node closed the connection earlier, it would reset it, and the client would never see the
/// reason of a refusal. So the node reads and drops the rest while it responds (nginx calls this a lingering close).
struct Lingering {
    /// `None` when the body was read completely, or cannot be read any more.
    body: Option<Incoming>,
    /// The client waits for `100 Continue`, which the first read sends.
    is_held_back: bool,
}

impl HttpBody for Lingering {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.is_held_back = false;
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

impl Drop for Lingering {
    fn drop(&mut self) {
        if self.is_held_back || self.is_end_stream() {
            return;
        }
        let Some(mut body) = self.body.take() else { return };
        tokio::spawn(timeout(REST_TIME_MAX, async move {
            while let Ok(Some(Ok(_dropped))) = timeout(SILENCE_MAX, body.frame()).await {}
        }));
    }
}

/// A socket whose writes fail if the other side reads nothing for too long.
struct WriteTimeout {
    socket: Socket,
    /// The request in progress on the connection.
    work: Weak<()>,
    /// Whether the last request came from a client that may use the API.
    is_admitted: Arc<AtomicBool>,
    stalled: Option<Stalled>,
}

/// A write that waits for the other side. It counts as in progress until then.
struct Stalled {
    timeout: Pin<Box<Sleep>>,
    _working: Option<Arc<()>>,
}

impl WriteTimeout {
    /// Returns the outcome of a write, or a timeout.
    fn limit<T>(&mut self, cx: &mut Context<'_>, outcome: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if outcome.is_ready() {
            self.stalled = None;
            return outcome;
        }
        let working = || self.work.upgrade().filter(|_| self.is_admitted.load(Relaxed));
        let begin = || Stalled { timeout: Box::pin(sleep(STALL_MAX)), _working: working() };
        ready!(self.stalled.get_or_insert_with(begin).timeout.as_mut().poll(cx));
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the client does not read")))
    }
}

impl AsyncRead for WriteTimeout {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(cx, to)
    }
}

impl AsyncWrite for WriteTimeout {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, from: &[u8]) -> Poll<io::Result<usize>> {
        let outcome = Pin::new(&mut self.socket).poll_write(cx, from);
        self.limit(cx, outcome)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.socket).poll_flush(cx);
        self.limit(cx, outcome)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let outcome = Pin::new(&mut self.socket).poll_shutdown(cx);
        self.limit(cx, outcome)
    }
}
