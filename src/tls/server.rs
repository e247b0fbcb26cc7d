//! The server side of TLS: a node's certificate, and mutual TLS between nodes.

use std::fmt;
use std::io;
use std::iter;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{ClientConfig, Error, ServerConfig};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificate::{Certificate, SUPPORTED_KEYS};
use super::client::ClientTls;
use super::error::{FileError, describe, format_duration, with_context};
use super::pem;
use super::roots::{Roots, path_from, unix_time};
use super::socket::{MeteredStream, Socket};
use super::verifier::{Names, Verifier};

/// How long before its expiry a certificate causes a warning: 14 days.
pub const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);

/// The paths of a node's TLS files, which are in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// The node's certificate, followed by those of any intermediate CAs.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The CAs that sign the certificates of all nodes. `None` if nodes trust each other by the cluster secret alone.
    pub ca: Option<PathBuf>,
}

/// The TLS settings of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The node's certificate and key, or `None` if TLS is disabled.
    pub server: Option<Arc<ServerTls>>,
    /// Whether the node rejects plaintext connections.
    pub is_required: bool,
}

/// A node's loaded certificate and key, with which it accepts and opens TLS connections.
pub struct ServerTls {
    /// The earliest expiry of any certificate on the node's certification path, in seconds since 1970.
    pub expires_at: u64,
    /// The certification path, with a description of each certificate: the node's own, its intermediates, and the CA.
    path: Vec<(&'static str, Certificate)>,
    /// Accepts connections from clients, which present no certificate.
    client_acceptor: TlsAcceptor,
    /// Accepts connections from other nodes. If there is a CA, both sides present their certificates (mutual TLS).
    node_acceptor: TlsAcceptor,
    node_connector: TlsConnector,
    /// The client configuration for HTTP requests to other nodes.
    client_tls: ClientTls,
}

type Chain = Vec<CertificateDer<'static>>;

impl ServerTls {
    /// Reads the files, and checks that they belong together. Certificates outside their validity period are loaded,
    /// and reported by [`ServerTls::problem`].
    ///
    /// # Errors
    /// [`FileError`] if a file is unreadable or unsupported, the key does not match, or the chain does not lead to the
    /// CA.
    pub fn load(files: &TlsFiles) -> Result<ServerTls, FileError> {
        let chain = pem::read_certificates(&files.certificate)?;
        let key = pem::read_key(&files.key)?;
        let unusable = |reason: String| FileError::new(&files.certificate, reason);
        let leaf = Certificate::parse(&chain[0]).ok_or_else(|| unusable("its first certificate is corrupt".into()))?;
        if let Some(defect) = leaf.defect() {
            return Err(unusable(format!("its certificate {defect}")));
        }
        if !leaf.key.can_sign() {
            return Err(unusable(format!(
                "its certificate has {}, which is not supported: use {SUPPORTED_KEYS}",
                leaf.key
            )));
        }
        check_key(files, &chain, &key)?;
        let roots = files.ca.as_deref().map(Roots::load).transpose()?;
        let path = path_from(leaf, &chain[1..], roots.as_ref());
        let mut ca = None;
        if let (Some(file), Some(roots)) = (&files.ca, &roots) {
            // Verify the chain as of a time within its validity period, so that expired certificates still load.
            let time =
                path.iter().fold(UnixTime::now().as_secs(), |time, certificate| time.max(certificate.not_before));
            let time = unix_time(path.iter().fold(time, |time, certificate| time.min(certificate.not_after)));
            let top = &path[path.len() - 1];
            roots.verify(&chain[0], &chain[1..], time).map_err(|error| {
                let reason = describe(&error);
                unusable(format!("issued by {}, it cannot be verified with {}: {reason}", top.issuer, file.display()))
            })?;
            ca = roots.signer(&chain, top, time);
        }
        let roles = iter::once("the node's certificate").chain(iter::repeat("the intermediate certificate"));
        let path = roles.zip(path).chain(ca.map(|ca| ("the CA certificate", ca))).collect();
        ServerTls::new(path, &chain, &key, roots.map(Arc::new)).map_err(|error| unusable(describe(&error)))
    }

    fn new(
        path: Vec<(&'static str, Certificate)>,
        chain: &Chain,
        key: &PrivateKeyDer<'static>,
        roots: Option<Arc<Roots>>,
    ) -> Result<ServerTls, Error> {
        let server = || ServerConfig::builder_with_provider(super::provider()).with_protocol_versions(&[&TLS13]);
        let clients = server()?.with_no_client_auth().with_single_cert(chain.clone(), key.clone_key())?;
        let verifier = Arc::new(Verifier { roots: roots.clone(), names: Names::Any });
        let nodes = match roots {
            Some(_) => server()?.with_client_cert_verifier(Arc::clone(&verifier) as _),
            None => server()?.with_no_client_auth(),
        };
        let mut nodes = nodes.with_single_cert(chain.clone(), key.clone_key())?;
        // Connections between nodes are long-lived, so session resumption is disabled and each one is fully verified.
        nodes.send_tls13_tickets = 0;
        let dialer = ClientConfig::builder_with_provider(super::provider()).with_protocol_versions(&[&TLS13])?;
        let dialer = dialer.dangerous().with_custom_certificate_verifier(verifier);
        let mut dialer = dialer.with_client_auth_cert(chain.clone(), key.clone_key())?;
        dialer.resumption = Resumption::disabled();
        let dialer = Arc::new(dialer);
        Ok(ServerTls {
            expires_at: path.iter().map(|(_, certificate)| certificate.not_after).min().unwrap_or(0),
            path,
            client_acceptor: Arc::new(clients).into(),
            node_acceptor: Arc::new(nodes).into(),
            client_tls: ClientTls::for_node(Arc::clone(&dialer)),
            node_connector: dialer.into(),
        })
    }

    /// Explains why peers currently reject this node's certificate, if they do: a certificate on its certification path
    /// has expired or is not valid yet.
    pub fn problem(&self) -> Option<String> {
        let now = UnixTime::now().as_secs();
        for (role, Certificate { subject, not_before, not_after, .. }) in &self.path {
            if now > *not_after {
                let ago = format_duration(Duration::from_secs(now - not_after));
                return Some(format!("{role} {subject} expired {ago} ago: renew it"));
            }
            if now < *not_before {
                let wait = format_duration(Duration::from_secs(not_before - now));
                return Some(format!("{role} {subject} is not valid yet, only in {wait}: check the clocks"));
            }
        }
        None
    }

    /// Returns the [`ServerTls::problem`] if there is one, or else warns of a certificate that expires within 14 days.
    pub fn warning(&self) -> Option<String> {
        let remaining = self.time_left();
        match self.problem() {
            None if remaining < EXPIRY_WARNING => {
                let (role, first) = self.path.iter().min_by_key(|(_, certificate)| certificate.not_after)?;
                Some(format!("{role} {} expires in {}: renew it", first.subject, format_duration(remaining)))
            }
            problem => problem,
        }
    }

    /// Returns the time until [`ServerTls::expires_at`], or zero if that has passed.
    pub fn time_left(&self) -> Duration {
        Duration::from_secs(self.expires_at.saturating_sub(UnixTime::now().as_secs()))
    }

    /// Performs the TLS handshake with a client. Calls `on_large_input` once more than 8 KiB have arrived, during or
    /// after the handshake. From then on, the session may buffer up to 64 KiB.
    ///
    /// # Errors
    /// If the handshake fails. The message says why.
    pub async fn accept_client(
        &self,
        socket: TcpStream,
        on_large_input: impl FnOnce() + Send + Sync + 'static,
    ) -> io::Result<Socket> {
        let socket = MeteredStream::new(socket, on_large_input);
        Ok(Socket::tls(self.client_acceptor.accept(socket).await.map_err(with_context)?))
    }

    /// Performs the TLS handshake with a node that has connected. `on_large_input` is as in
    /// [`ServerTls::accept_client`].
    ///
    /// # Errors
    /// If the handshake fails, for example because the other node's certificate is rejected.
    pub async fn accept_node(
        &self,
        socket: TcpStream,
        on_large_input: impl FnOnce() + Send + Sync + 'static,
    ) -> io::Result<Socket> {
        let socket = MeteredStream::new(socket, on_large_input);
        Ok(Socket::tls(self.node_acceptor.accept(socket).await.map_err(with_context)?))
    }

    /// Returns the configuration for HTTP requests to other nodes.
    pub fn client_tls(&self) -> &ClientTls {
        &self.client_tls
    }

    /// Performs the TLS handshake on an outbound connection to another node.
    ///
    /// # Errors
    /// As [`ServerTls::accept_node`].
    pub async fn connect_node(&self, socket: TcpStream) -> io::Result<Socket> {
        let name = socket.peer_addr()?.ip().into();
        let stream = self.node_connector.connect(name, MeteredStream::unmetered(socket)).await.map_err(with_context)?;
        Ok(Socket::tls(stream))
    }
}

/// Checks that `key` is the private key of the first certificate of `chain`.
fn check_key(files: &TlsFiles, chain: &Chain, key: &PrivateKeyDer<'static>) -> Result<(), FileError> {
    let signer = super::provider().key_provider.load_private_key(key.clone_key()).map_err(|_| {
        FileError::new(&files.key, format!("its key is corrupt, or of an unsupported type: use {SUPPORTED_KEYS}"))
    })?;
    let check = |der: &CertificateDer<'static>| CertifiedKey::new(vec![der.clone()], Arc::clone(&signer)).keys_match();
    match check(&chain[0]) {
        Ok(()) => Ok(()),
        Err(_) if chain.iter().any(|der| check(der).is_ok()) => Err(FileError::new(
            &files.certificate,
            "its certificates are in the wrong order: put the node's own first, followed by the intermediates",
        )),
        Err(Error::InconsistentKeys(_)) => {
            let certificate = files.certificate.display();
            Err(FileError::new(&files.key, format!("it is not the key of the certificate in {certificate}")))
        }
        Err(error) => Err(FileError::new(&files.certificate, describe(&error))),
    }
}

impl PartialEq for ServerTls {
    /// Compares by identity: loading the same files twice yields unequal values.
    fn eq(&self, other: &ServerTls) -> bool {
        Arc::ptr_eq(self.client_acceptor.config(), other.client_acceptor.config())
    }
}

impl Eq for ServerTls {}

impl fmt::Debug for ServerTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTls").field("expires_at", &self.expires_at).finish_non_exhaustive()
    }
}
