//! An HTTP/1.1 client that opens one connection per request. Nodes, the CLI, the lab and the tests all use it.

use std::net::SocketAddr;
use std::time::Duration;
use std::{io, panic, thread};

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::http::request;
pub use hyper::{HeaderMap, Request, StatusCode};
use hyper_util::rt::TokioIo;
use sloop_tls::{ClientTls, Transport};
use tokio::net::TcpStream;
use tokio::{runtime, time};

use crate::metrics::Metrics;

/// The default size limit for a response body. The status of a 1,000-node cluster is about a tenth of this.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

/// A node's HTTP address, and the credentials for connecting to it.
#[derive(Clone, Debug)]
pub struct Endpoint {
    pub address: SocketAddr,
    /// The `host:port` for the `Host` header and for verifying the certificate.
    pub host: String,
    /// The access token, which is sent as a bearer token.
    pub token: Option<String>,
    /// The trusted CA; `None` for plaintext.
    pub tls: Option<ClientTls>,
    /// Maximum size of a response body. A larger one fails with [`RequestError::Body`].
    pub max_response_bytes: usize,
}

/// A complete HTTP response, whatever its status code.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The TCP connection or the TLS handshake failed.
    #[error("{0}")]
    Connect(#[from] io::Error),
    /// The server does not speak HTTP, or closed the connection.
    #[error("{0}")]
    Http(#[from] hyper::Error),
    /// The path, a header or the token contains invalid characters.
    #[error("{0}")]
    InvalidRequest(#[from] hyper::http::Error),
    /// The response body is truncated or too large.
    #[error("the response is incomplete: {0}")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("no response within {0:?}")]
    Timeout(Duration),
}

impl Endpoint {
    /// Creates a plaintext endpoint without a token.
    pub fn new(address: SocketAddr) -> Endpoint {
        Endpoint { address, host: address.to_string(), token: None, tls: None, max_response_bytes: MAX_RESPONSE_BYTES }
    }

    /// Sends a GET request. Fails like [`Endpoint::send`].
    pub async fn get(&self, path: &str, timeout: Duration) -> Result<HttpResponse, RequestError> {
        self.send(Request::get(path), Bytes::new(), timeout).await
    }

    /// Scrapes `/metrics`. The result is empty while the node is starting. Fails like [`Endpoint::send`].
    pub async fn metrics(&self, timeout: Duration) -> Result<Metrics, RequestError> {
        let response = self.get("/metrics", timeout).await?;
        Ok(Metrics::new(String::from_utf8_lossy(&response.body).into_owned()))
    }

    /// Adds the `Host` and `Authorization` headers to a request, sends it, and reads the whole response.
    ///
    /// # Errors
    /// Fails if no complete response arrives within `timeout`. An error status is a response, not an error.
    pub async fn send(
        &self,
        request: request::Builder,
        body: Bytes,
        timeout: Duration,
    ) -> Result<HttpResponse, RequestError> {
        time::timeout(timeout, self.exchange(request, body)).await.unwrap_or(Err(RequestError::Timeout(timeout)))
    }

    async fn exchange(&self, request: request::Builder, body: Bytes) -> Result<HttpResponse, RequestError> {
        let mut request = request.header(HOST, &self.host);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        let request = request.body(Full::new(body))?;
        let socket = TcpStream::connect(self.address).await?;
        let socket = match &self.tls {
            Some(tls) => tls.connect(&self.host, socket).await?,
            None => Transport::Plain(socket),
        };
        let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
        // The task exits when `sender` is dropped.
        tokio::spawn(connection);
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, self.max_response_bytes).collect().await.map_err(RequestError::Body)?;
        Ok(HttpResponse { status: head.status, headers: head.headers, body: body.to_bytes() })
    }
}

/// Runs a request from synchronous code, on a separate thread because the caller may be inside a Tokio runtime.
///
/// # Errors
/// Returns the error of the request, or [`RequestError::Connect`] if the runtime cannot be created.
pub fn block_on<T: Send>(request: impl Future<Output = Result<T, RequestError>> + Send) -> Result<T, RequestError> {
    thread::scope(|scope| {
        let thread = scope.spawn(|| runtime::Builder::new_current_thread().enable_all().build()?.block_on(request));
        thread.join().unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}
