//! TLS 1.3 for connections from clients and between nodes, on top of rustls.
//!
//! Every port accepts both plaintext and TLS, and tells them apart by the first byte ([`is_tls`]). A node presents the
//! certificate of its [`ServerTls`], and a client verifies it with its [`ClientTls`]. After the handshake, code that
//! does its own I/O can continue with a sans-I/O [`Session`].

mod certificate;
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
pub use self::error::{FileError, TlsError};
pub use self::server::{EXPIRY_WARNING, ServerTls, TlsConfig, TlsFiles};
pub use self::session::Session;
pub use self::socket::{MeteredStream, Reader, Socket, Transport, Writer};

/// The first byte of every TLS connection: the content type of a handshake record. No other protocol of sloop starts
/// with it.
const FIRST_BYTE: u8 = 0x16;

/// Waits for the first byte of a connection, and returns whether it starts a TLS handshake. The byte is not consumed.
///
/// # Errors
/// If reading from the socket fails.
pub async fn is_tls(socket: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    Ok(socket.peek(&mut first).await? == 1 && first[0] == FIRST_BYTE)
}

/// Returns the crypto provider. It prefers AES-128, which is the cheapest cipher for short messages.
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
