//! The byte stream of a connection, for builds without the `tls` feature.

use std::io;

pub(super) use tokio::net::TcpStream as Socket;
pub(super) use tokio::net::tcp::{OwnedReadHalf as Reader, OwnedWriteHalf as Writer};

use crate::config::ClientConfig;

pub(super) async fn open(_: &ClientConfig, _: &str, socket: Socket) -> io::Result<Socket> {
    Ok(socket)
}

pub(super) fn is_buffered(_: &Writer) -> bool {
    false
}
