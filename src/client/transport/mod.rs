//! The byte stream of a connection: plain TCP, or TLS if a CA is configured.

use std::io;

use sloop_tls::Transport;
pub(super) use sloop_tls::{Reader, Socket, Writer};
use tokio::net::TcpStream;

use crate::config::ClientConfig;

/// Performs the TLS handshake with `node`, if TLS is configured.
pub(super) async fn open(config: &ClientConfig, node: &str, socket: TcpStream) -> io::Result<Socket> {
    match &config.tls {
        Some(tls) => tls.connect(node, socket).await,
        None => Ok(Transport::Plain(socket)),
    }
}

/// Returns whether written bytes may stay in the writer until it is flushed.
pub(super) fn is_buffered(writer: &Writer) -> bool {
    matches!(writer, Transport::Tls(_))
}
