//! The byte stream of a connection: TCP, or TLS if the options name a CA.

use std::io;

use sloop_tls::Transport;
pub(super) use sloop_tls::{Reader, Socket, Writer};
use tokio::net::TcpStream;

use crate::config::ClientConfig;

/// Performs the TLS handshake with `node`, if the options ask for TLS.
pub(super) async fn open(options: &ClientConfig, node: &str, socket: TcpStream) -> io::Result<Socket> {
    match &options.tls {
        Some(trust) => trust.connect(node, socket).await,
        None => Ok(Transport::Plain(socket)),
    }
}

/// Returns whether written bytes may stay in the writer until it is flushed.
pub(super) fn is_buffered(writer: &Writer) -> bool {
    matches!(writer, Transport::Tls(_))
}
