//! Settings of a client.

#[cfg(feature = "tls")]
use std::path::Path;
use std::time::Duration;

#[cfg(feature = "tls")]
use sloop_tls::ClientTls;
use sloop_wire::handshake::Token;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::types::{ClusterId, CoreId};

use super::error::Result;

/// Settings of a client. [`Options::new`] has the defaults.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use sloop_client::Options;
///
/// let node = sloop_testkit::Node::start_with("secret").await?;
/// let mut options = Options::new(node.addr());
/// options.set_token("secret")?;
/// options.deadline = Duration::from_secs(10);
/// let client = options.connect().await?;
/// client.ping().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientConfig {
    /// Addresses of nodes, `host:port`. The client tries them in this order, giving each a head start of 250 ms, and
    /// learns the other nodes from the cluster.
    pub nodes: Vec<String>,
    /// The authentication token; empty for none.
    pub token: Token,
    /// The CAs that sign the nodes' certificates. `None` connects without TLS.
    #[cfg(feature = "tls")]
    pub(super) tls: Option<ClientTls>,
    /// The cluster of the first connection. Later, a node at the same address may belong to another cluster.
    pub(super) cluster: Option<ClusterId>,
    /// Use only this core of each node. `None` uses the core that owns the key.
    pub core: Option<CoreId>,
    /// Whether to send requests directly to an owner of the key. Otherwise the first node forwards all requests.
    pub routing: bool,
    /// How often the client requests the ring. It also does so when it loses a connection.
    pub ring_refresh_interval: Duration,
    /// Time for an operation, retries included. [`Operation::deadline`](super::Operation::deadline) sets it for one
    /// operation. The node gets nine tenths of this time, so that its own error, which has numbers, arrives before the
    /// client gives up.
    pub deadline: Duration,
    /// Time for connecting to a node, and for the handshake.
    pub connect_timeout: Duration,
    /// Whether each write gets a random operation id, so that a retry is safe. The module documentation has the cost.
    pub operation_ids: bool,
    /// Of 100 calls, so many may go to a second node because the first one is slow, and one more each second. Calls to
    /// a node that is silent always go to another one too. 0 turns both off: each call goes to one node at a time.
    pub hedge_percent: u8,
}

impl ClientConfig {
    /// The defaults: 5 seconds for an operation, 2 for connecting, a new ring every 3 seconds, operation ids, and no
    /// token.
    pub fn new(nodes: impl IntoAddrs) -> ClientConfig {
        ClientConfig {
            nodes: nodes.into_addrs(),
            token: Token::default(),
            #[cfg(feature = "tls")]
            tls: None,
            cluster: None,
            core: None,
            routing: true,
            ring_refresh_interval: Duration::from_secs(3),
            deadline: DEFAULT_TIMEOUT,
            connect_timeout: Duration::from_secs(2),
            operation_ids: true,
            hedge_percent: 2,
        }
    }

    /// Sets the authentication token.
    ///
    /// # Errors
    /// [`Error::Server`](super::Error::Failure) if it is longer than 256 bytes.
    pub fn set_token(&mut self, token: &str) -> Result<()> {
        self.token = Token::new(token.to_owned())?;
        Ok(())
    }

    /// Connects with TLS 1.3, and only to nodes whose certificate a CA of this file (PEM) has signed. The certificate
    /// must name the host under which you reach the node, or one of the hosts in [`Options::nodes`].
    ///
    /// ```no_run
    /// # use sloop_client::{Client, Options, Result};
    /// async fn connect() -> Result<Client> {
    ///     let mut options = Options::new("n1.example.com:7600");
    ///     options.set_tls_ca("tls/ca.pem")?;
    ///     options.connect().await
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Error::Certificate`](super::Error::Certificate) if the file has no certificates.
    #[cfg(feature = "tls")]
    pub fn set_tls_ca(&mut self, ca: impl AsRef<Path>) -> Result<()> {
        self.set_tls(ClientTls::load(ca.as_ref())?);
        Ok(())
    }

    /// Like [`Options::set_tls_ca`], with certificates that are already loaded.
    #[cfg(feature = "tls")]
    pub fn set_tls(&mut self, trust: ClientTls) {
        self.tls = Some(trust);
    }
}

/// Addresses of nodes: one text with commas, or several texts.
pub trait IntoAddrs {
    /// The addresses, `host:port`.
    fn into_addrs(self) -> Vec<String>;
}

impl IntoAddrs for &str {
    fn into_addrs(self) -> Vec<String> {
        self.split(',').map(|node| node.trim().to_owned()).collect()
    }
}

impl IntoAddrs for &String {
    fn into_addrs(self) -> Vec<String> {
        self.as_str().into_addrs()
    }
}

impl IntoAddrs for String {
    fn into_addrs(self) -> Vec<String> {
        self.as_str().into_addrs()
    }
}

impl<S: AsRef<str>, const N: usize> IntoAddrs for [S; N] {
    fn into_addrs(self) -> Vec<String> {
        self.iter().flat_map(|nodes| nodes.as_ref().into_addrs()).collect()
    }
}

impl<S: AsRef<str>> IntoAddrs for &[S] {
    fn into_addrs(self) -> Vec<String> {
        self.iter().flat_map(|nodes| nodes.as_ref().into_addrs()).collect()
    }
}

impl<S: AsRef<str>> IntoAddrs for Vec<S> {
    fn into_addrs(self) -> Vec<String> {
        self.as_slice().into_addrs()
    }
}
