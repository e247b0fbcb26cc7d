//! TLS 1.3 for the connections of clients and nodes.
//!
//! Each port serves plain connections and TLS. The first byte tells them apart ([`is_tls`]). A node shows the
//! certificate of its [`Identity`], and a client checks that certificate by its [`ClientTls`]. After the handshake, a
//! [`Session`] encrypts the bytes of one connection for code that does its own I/O.

mod certificate;
mod der;
mod error;
mod pem;
mod server;
mod roots;
mod session;
mod socket;
mod client;
mod verifier;
#[cfg(feature = "authority")]
pub mod ca;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use tokio::net::TcpStream;

pub use self::client::ClientTls;
pub use self::error::{ERROR_PREFIX, FileError};
pub use self::server::{ServerTls, TlsConfig, TlsFiles};
pub use self::session::Session;
pub use self::socket::{MeteredStream, Reader, Socket, Transport, Writer};

/// First byte of each TLS connection: the type of a handshake record. No other protocol of sloop begins with it.
const FIRST_BYTE: u8 = 0x16;

/// Whether a connection begins with TLS. Waits for its first byte, and leaves that byte in the socket.
///
/// # Errors
/// If the connection breaks.
pub async fn is_tls(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(socket.peek(&mut first).await? == 1 && first[0] == FIRST_BYTE)
}

/// The cryptography: AES-128 first, because it costs the least for short messages.
#[expect(deprecated, reason = "it builds with a C compiler alone; the suggested one takes minutes more")]
fn provider() -> Arc<CryptoProvider> {
    let mut provider = ring::default_provider();
    provider.cipher_suites = vec![
        ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
        ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
        ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
    ];
    // A key exchange on P-384 costs several times as much, and any unauthenticated client could demand it. Every
    // TLS 1.3 client supports P-256 (RFC 8446, section 9.1).
    provider.kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    Arc::new(provider)
}
