//! Client configuration.

#[cfg(feature = "tls")]
use std::path::Path;
use std::time::Duration;

#[cfg(feature = "tls")]
use sloop_tls::ClientTls;
use sloop_wire::handshake::Token;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::types::{ClusterId, CoreId};

use super::error::{Error, Result};
use super::reach::Reach;

/// Client configuration. [`ClientConfig::new`] sets the defaults.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use sloop_client::ClientConfig;
///
/// let node = sloop_testkit::TestNode::start_with_token("secret").await?;
/// let mut config = ClientConfig::new(node.addr());
/// config.set_token("secret")?;
/// config.deadline = Duration::from_secs(10);
/// let client = config.connect().await?;
/// client.ping().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientConfig {
    /// Seed nodes, as `host:port`. The client tries them in order, 250 ms apart, and discovers the other nodes from the
    /// first one that responds.
    pub nodes: Vec<String>,
    /// The access token, or empty if the cluster requires none. Applications use [`ClientConfig::set_token`].
    #[doc(hidden)]
    pub token: Token,
    /// The CAs that sign the nodes' certificates. `None` connects without TLS.
    #[cfg(feature = "tls")]
    pub(super) tls: Option<ClientTls>,
    /// The cluster ID that the first connection reported. The client does not use nodes that report a different one.
    pub(super) cluster: Option<ClusterId>,
    /// The advertised addresses that the client may dial. It is set when the client connects.
    pub(super) reach: Reach,
    /// Pins all connections to this core of each node. With `None`, each request goes to the core that serves its key.
    /// A node that is short of connections rejects pinned ones first.
    pub core: Option<CoreId>,
    /// Enables token-aware routing, which uses the ring to send each request directly to a replica of its key. If
    /// disabled, the first seed node forwards all requests.
    pub routing: bool,
    /// Interval between ring refreshes. Losing a connection also triggers a refresh.
    pub ring_refresh_interval: Duration,
    /// Default timeout of an operation, including retries. [`Operation::deadline`](super::Operation::deadline)
    /// overrides it. The node is given 90% of the remaining time, so that its more detailed error arrives before the
    /// client times out.
    ///
    /// The timeout does not run while the operation's connection is making progress on a large request or response, so
    /// a slow link can make an operation take longer. For a limit on the total time, use [`tokio::time::timeout`].
    pub deadline: Duration,
    /// Timeout for resolving the host name of a node.
    pub lookup_timeout: Duration,
    /// Timeout for connecting to a node, including the handshake.
    pub connect_timeout: Duration,
    /// Whether every write gets a unique operation ID, which makes retries idempotent. An ID adds about 28 bytes
    /// to the stored version. Writes of linearizable keys always get one.
    pub operation_ids: bool,
    /// Maximum percentage of requests that may be hedged because a node is slow. One further hedge per second is always
    /// allowed, and requests to an unresponsive node are always hedged. 0 disables hedging altogether.
    pub hedge_percent: u8,
}

impl ClientConfig {
    /// Creates the default configuration: a 5 s deadline, a 2 s connect timeout, a ring refresh every 3 s, routing and
    /// operation IDs enabled, 2% hedging, and no token or TLS.
    pub fn new(nodes: impl IntoAddrs) -> ClientConfig {
        ClientConfig {
            nodes: nodes.into_addrs(),
            token: Token::default(),
            #[cfg(feature = "tls")]
            tls: None,
            cluster: None,
            reach: Reach::default(),
            core: None,
            routing: true,
            ring_refresh_interval: Duration::from_secs(3),
            deadline: DEFAULT_TIMEOUT,
            lookup_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(2),
            operation_ids: true,
            hedge_percent: 2,
        }
    }

    /// Sets the access token.
    ///
    /// # Errors
    /// [`Error::Server`] if the token is longer than 256 bytes.
    pub fn set_token(&mut self, token: &str) -> Result<()> {
        self.token = Token::new(token.to_owned()).map_err(Error::from)?;
        Ok(())
    }

    /// Enables TLS 1.3 and trusts only the CAs in this PEM file. A node's certificate must be valid for the host that
    /// the client dials, or for one of the hosts in [`ClientConfig::nodes`].
    ///
    /// ```no_run
    /// # use sloop_client::{Client, ClientConfig, Result};
    /// async fn connect() -> Result<Client> {
    ///     let mut config = ClientConfig::new("n1.example.com:7600");
    ///     config.set_tls_ca("tls/ca.pem")?;
    ///     config.connect().await
    /// }
    /// ```
    ///
    /// # Errors
    /// [`Error::Certificate`] if the file cannot be read or contains no certificates.
    #[cfg(feature = "tls")]
    pub fn set_tls_ca(&mut self, ca: impl AsRef<Path>) -> Result<()> {
        self.set_tls(ClientTls::load(ca.as_ref()).map_err(|error| Error::Certificate { reason: error.to_string() })?);
        Ok(())
    }

    /// Enables TLS like [`ClientConfig::set_tls_ca`], with the contents of the PEM file, for example from a secret
    /// manager or `include_bytes!`.
    ///
    /// # Errors
    /// [`Error::Certificate`] if the text contains no valid certificates.
    #[cfg(feature = "tls")]
    pub fn set_tls_ca_pem(&mut self, pem: impl AsRef<[u8]>) -> Result<()> {
        self.set_tls(ClientTls::from_pem(pem.as_ref()).map_err(|reason| Error::Certificate { reason })?);
        Ok(())
    }

    /// Enables TLS like [`ClientConfig::set_tls_ca`], with certificates that are already loaded.
    #[cfg(feature = "tls")]
    #[doc(hidden)]
    pub fn set_tls(&mut self, tls: ClientTls) {
        self.tls = Some(tls);
    }
}

/// Conversion to a list of node addresses, from a comma-separated string or a list of strings.
pub trait IntoAddrs {
    /// Returns the addresses, each as `host:port`.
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
        self.as_slice().into_addrs()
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
