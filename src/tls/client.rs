//! The client side of TLS, which verifies the certificates of nodes against a CA file.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, version::TLS13};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::error::{FileError, as_tls_error};
use super::pem::parse_certificates;
use super::roots::Roots;
use super::session::Session;
use super::socket::{MeteredStream, Socket};
use super::verifier::{Names, Verifier};

/// A client's TLS configuration: the CAs that it trusts, and the host names under which it knows the cluster.
#[derive(Clone)]
pub struct ClientTls {
    roots: Arc<Roots>,
    names: Vec<ServerName<'static>>,
    config: Arc<ClientConfig>,
}

impl ClientTls {
    /// Creates a configuration that trusts the CAs in a PEM file.
    ///
    /// # Errors
    /// [`FileError`] if the file cannot be read, or has no valid certificates.
    pub fn load(ca: &Path) -> Result<ClientTls, FileError> {
        Roots::load(ca).map(ClientTls::new)
    }

    /// Creates a configuration that trusts the CAs in the contents of a PEM file.
    ///
    /// # Errors
    /// Returns an explanation if the text has no valid certificates.
    pub fn from_pem(pem: &[u8]) -> Result<ClientTls, String> {
        Roots::new(parse_certificates(pem)?).map(ClientTls::new)
    }

    fn new(roots: Roots) -> ClientTls {
        let roots = Arc::new(roots);
        ClientTls { names: vec![], config: config(&roots, vec![]), roots }
    }

    /// Wraps the configuration with which a node connects to other nodes.
    pub(super) fn for_node(config: Arc<ClientConfig>) -> ClientTls {
        ClientTls { roots: Arc::new(Roots::empty()), names: vec![], config }
    }

    /// Makes the client also accept, from any node, a certificate for the host of one of these addresses (`host:port`).
    /// A client discovers most nodes from the ring map, and certificates need not cover the addresses listed there.
    #[must_use]
    pub fn for_hosts<'a>(mut self, addresses: impl IntoIterator<Item = &'a str>) -> ClientTls {
        for name in addresses.into_iter().filter_map(|address| server_name(address).ok()) {
            if !self.names.contains(&name) {
                self.names.push(name);
            }
        }
        self.config = config(&self.roots, self.names.clone());
        self
    }

    /// Performs the TLS handshake with the node at `address` (`host:port`), and verifies its certificate.
    ///
    /// # Errors
    /// If the certificate is rejected, or the connection fails. The message says why.
    pub async fn connect(&self, address: &str, socket: TcpStream) -> io::Result<Socket> {
        let connector = TlsConnector::from(Arc::clone(&self.config));
        let stream =
            connector.connect(server_name(address)?, MeteredStream::unmetered(socket)).await.map_err(as_tls_error)?;
        Ok(Socket::tls(stream))
    }

    /// Starts a sans-I/O TLS session with the node at `address`. The first bytes that it outputs start the handshake.
    ///
    /// # Errors
    /// If the random number generator fails.
    pub fn start_session(&self, address: SocketAddr) -> io::Result<Session> {
        let connection = ClientConnection::new(Arc::clone(&self.config), address.ip().into());
        Ok(Session::new(connection.map_err(io::Error::other)?))
    }
}

fn config(roots: &Arc<Roots>, names: Vec<ServerName<'static>>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(super::provider()).with_protocol_versions(&[&TLS13]);
    let verifier = Arc::new(Verifier { roots: Some(Arc::clone(roots)), names: Names::HostOr(names) });
    let builder = builder.expect("the provider supports TLS 1.3").dangerous();
    Arc::new(builder.with_custom_certificate_verifier(verifier).with_no_client_auth())
}

/// Extracts the host from `host:port`.
fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _port)| host).trim_matches(['[', ']']);
    ServerName::try_from(host.to_owned())
        .map_err(|_| io::Error::new(io::ErrorKind::InvalidInput, format!("\"{host}\" is not a valid host name")))
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClientTls({} CAs)", self.roots.count())
    }
}
