//! Sends one HTTP request to a node, for other nodes and the command line.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::http::header::{AUTHORIZATION, HOST};
use axum::http::{Method, StatusCode};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use sloop_tls::{ClientTls, Transport};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The largest response, in bytes. A cluster of 1,000 nodes needs a tenth of it.
const ANSWER_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// 200, or how it was refused.
    pub status: StatusCode,
    pub body: Bytes,
}

/// Why there was no response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// No process listens at the address.
    #[error("{0}")]
    Unreachable(#[from] io::Error),
    /// The other side does not speak HTTP, or the connection broke.
    #[error("{0}")]
    Broken(#[from] hyper::Error),
    /// The path or the token contains invalid characters.
    #[error("{0}")]
    Request(#[from] axum::http::Error),
    #[error("the response is incomplete: {0}")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("no response within {0:?}")]
    Late(Duration),
}

#[derive(Clone, Copy, Debug)]
pub struct To<'a> {
    pub address: SocketAddr,
    /// The `host:port` for the `Host` header and for checking the certificate.
    pub host: &'a str,
    pub token: Option<&'a [u8]>,
    /// Whom to trust, if the connection is to be encrypted.
    pub trust: Option<&'a ClientTls>,
}

/// Sends a GET, or a POST with this JSON, on its own connection. A refusal by the node is a response, not an error.
pub async fn send(to: To<'_>, path: &str, body: Option<String>, patience: Duration) -> Result<Answer, RequestError> {
    timeout(patience, exchange(to, path, body)).await.map_err(|_late| RequestError::Late(patience))?
}

async fn exchange(to: To<'_>, path: &str, body: Option<String>) -> Result<Answer, RequestError> {
    let method = if body.is_some() { Method::POST } else { Method::GET };
    let mut request = Request::builder().method(method).uri(path).header(HOST, to.host);
    if let Some(token) = to.token {
        request = request.header(AUTHORIZATION, [b"Bearer ", token].concat());
    }
    let request = request.body(Full::new(Bytes::from(body.unwrap_or_default())))?;
    let socket = TcpStream::connect(to.address).await?;
    let socket = match to.trust {
        Some(trust) => trust.connect(to.host, socket).await?,
        None => Transport::Plain(socket),
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(socket)).await?;
    // The task ends with the response.
    tokio::spawn(connection);
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(RequestError::Body)?;
    Ok(Answer { status: head.status, body: body.to_bytes() })
}
