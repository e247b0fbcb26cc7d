//! The [`Client`] handle: connecting, node-level requests and operation IDs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use sloop_wire::limits::MAX_TIMEOUT;
use sloop_wire::message::{
    ClientRequest, ClientResponse, NodeInfo, Reply, Request, RingNode, ServerError, VersionList,
};
use sloop_wire::ring::LayoutId;
use sloop_wire::timeouts::CLIENT_PROBE_TIMEOUT;
use sloop_wire::types::{Key, NodeId, OperationId};
use tokio::sync::{Semaphore, mpsc, watch};

use super::config::{ClientConfig, IntoAddrs};
use super::connection::{self, MAX_QUEUED_REQUESTS};
use super::error::{Error, Result};
use super::failover::DialError;
use super::hedge::SharedHedger;
use super::pool::Pool;
use super::reach::Reach;
use super::ring::{Topology, is_unroutable};
use super::routing::{PoolCommand, RoutingTable};
use super::writers::Writers;

/// Maximum number of requests that wait for a place on a connection. Each takes about 6 KiB, so without a limit, an
/// overloaded cluster would cost the application gigabytes within one timeout.
const MAX_BACKLOG: usize = 32_768;

/// A connection pool to a cluster, which any number of tasks can share. Cloning is cheap, and the connections close
/// when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) config: ClientConfig,
    pub(super) ids: IdGenerator,
    pub(super) writers: Writers,
    /// Limits the requests that wait for a lock at a node, so that they leave room on the connection for its release.
    pub(super) lock_waiters: Semaphore,
    /// Limits the requests that wait for a place on a connection.
    pub(super) backlog: Semaphore,
    pub(super) table: watch::Receiver<Arc<RoutingTable>>,
    pub(super) commands: mpsc::Sender<PoolCommand>,
    pub(super) hedger: Arc<SharedHedger>,
}

/// The versions of a key on one of its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplicaState {
    /// The replica's node name.
    pub name: String,
    /// The replica's versions of the key, including tombstones, or the error if it could not be read.
    pub versions: Result<VersionList>,
}

impl ClientConfig {
    /// Connects to the first node that accepts the handshake.
    ///
    /// # Errors
    /// [`Error::Connection`] if no node is reachable, and [`Error::Server`] if a node rejects the handshake.
    pub async fn connect(self) -> Result<Client> {
        Ok(self.dial().await?)
    }

    /// Connects like [`ClientConfig::connect`], and tells the obstacle if that fails.
    #[doc(hidden)]
    pub async fn dial(mut self) -> std::result::Result<Client, DialError> {
        let ids = IdGenerator::new()?;
        // Nodes discovered from the ring are dialed by IP address, so also accept certificates for the seed hosts.
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls.take() {
            self.tls = Some(tls.for_hosts(self.nodes.iter().map(String::as_str)));
        }
        let connection = connection::connect(&self, 0, Vec::new()).await?;
        self.cluster = Some(connection.cluster());
        self.reach = Reach::of(&self, connection.peer()).await;
        #[expect(clippy::disallowed_methods, reason = "a first estimate of the cluster time")]
        let writers = Writers::new(ids.prefix, SystemTime::now());
        let lock_waiters = Semaphore::new(connection.max_in_flight() / 2);
        let (commands, command_receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (published, table) = watch::channel(Arc::default());
        tokio::spawn(Pool::new(self.clone(), connection, command_receiver, published).run());
        let hedger = Arc::new(SharedHedger::new(self.hedge_percent));
        let backlog = Semaphore::new(MAX_BACKLOG);
        let shared = Shared { config: self, ids, writers, lock_waiters, backlog, table, commands, hedger };
        Ok(Client { shared: Arc::new(shared) })
    }
}

impl Client {
    /// Connects to the first of `nodes` that accepts the handshake, and discovers the rest of the cluster from it.
    /// `nodes` is a list or a comma-separated string of `host:port` addresses.
    ///
    /// # Errors
    /// [`Error::Connection`] if no node is reachable, and [`Error::Server`] if a node rejects the handshake.
    pub async fn connect(nodes: impl IntoAddrs) -> Result<Client> {
        ClientConfig::new(nodes).connect().await
    }

    /// Reads the versions of a key that the connected node stores, including tombstones. Use [`Client::replica_states`]
    /// to read all replicas.
    ///
    /// # Errors
    /// [`Error::Server`] if the key is invalid or the node cannot read it, and [`Error::Connection`] or
    /// [`Error::Deadline`] if the node does not respond.
    #[doc(hidden)]
    pub async fn local_versions(&self, key: impl AsRef<[u8]>) -> Result<VersionList> {
        match self.request(Request::Siblings(Key::new(key)?)).await? {
            Reply::Siblings(versions) => Ok(versions),
            other => Err(Error::unexpected("a siblings request", &other)),
        }
    }

    /// Reads the versions of a key from each replica, in preference list order, without merging or repairing them.
    ///
    /// # Errors
    /// Fails if the key is invalid or no node returns the ring. The error of an individual replica is reported in its
    /// [`ReplicaState`].
    #[doc(hidden)]
    pub async fn replica_states(&self, key: impl AsRef<[u8]>) -> Result<Vec<ReplicaState>> {
        Ok(self.replica_states_in_partition(&[Key::new(key)?]).await?.remove(0))
    }

    /// Returns [`Client::replica_states`] for each of `keys`, which must belong to one partition.
    #[doc(hidden)]
    pub async fn replica_states_in_partition(&self, keys: &[Key]) -> Result<Vec<Vec<ReplicaState>>> {
        let Some(first) = keys.first() else { return Ok(vec![]) };
        let topology = self.fetch_topology().await?;
        let mut reads = vec![];
        for replica in topology.replicas(topology.ring.partition(first)) {
            if let Some(node) = topology.node(replica.node) {
                reads.push(self.read_replica(node, keys, &topology.nodes));
            }
        }
        let mut states = Vec::from_iter(keys.iter().map(|_| vec![]));
        for replica in join_all(reads).await {
            for (of_key, state) in states.iter_mut().zip(replica) {
                of_key.push(state);
            }
        }
        Ok(states)
    }

    async fn read_replica(&self, node: &RingNode, keys: &[Key], nodes: &[RingNode]) -> Vec<ReplicaState> {
        // A standalone node may not know its externally visible address, for example behind port forwarding.
        let connected = if nodes.len() == 1 {
            Ok(self.clone())
        } else if self.shared.config.reach.allows(node) {
            self.connect_to_node(node).await
        } else {
            self.connect_through_seed(node).await
        };
        let results = match connected {
            Ok(client) => join_all(keys.iter().map(|key| client.local_versions(key.clone()))).await,
            Err(error) => vec![Err(error); keys.len()],
        };
        results.into_iter().map(|versions| ReplicaState { name: node.name.clone(), versions }).collect()
    }

    /// Checks that the connected node responds.
    ///
    /// # Errors
    /// [`Error::Connection`] or [`Error::Deadline`] if it does not.
    pub async fn ping(&self) -> Result<()> {
        match self.execute(ClientRequest::Ping).await? {
            ClientResponse::Pong => Ok(()),
            other => Err(Error::unexpected("a ping", &other)),
        }
    }

    /// Has a node log that this client starts to delete all keys with `prefix`.
    #[doc(hidden)]
    pub async fn announce_delete(&self, prefix: &[u8]) -> Result<()> {
        let prefix_bytes = u16::try_from(prefix.len()).unwrap_or(u16::MAX);
        self.announce(ClientRequest::AnnounceDelete { prefix_bytes }).await
    }

    /// Has a node record in its metrics that this client has backed up all keys.
    #[doc(hidden)]
    pub async fn announce_backup(&self) -> Result<()> {
        self.announce(ClientRequest::AnnounceBackup).await
    }

    async fn announce(&self, request: ClientRequest) -> Result<()> {
        match self.execute(request).await {
            // Nodes before 0.5.0 reject the request as unknown.
            Ok(_) | Err(Error::Server(ServerError::Malformed { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the name, version and cluster ID of the connected node.
    ///
    /// # Errors
    /// [`Error::Connection`] or [`Error::Deadline`] if the node does not respond.
    pub async fn info(&self) -> Result<NodeInfo> {
        match self.execute(ClientRequest::Info).await? {
            ClientResponse::Info(info) => Ok(info),
            other => Err(Error::unexpected("an info request", &other)),
        }
    }

    /// Returns a [quorum](crate::Operation::quorum) for reads that must not be confined to one region: a majority of
    /// all replicas if the cluster's default R is local, and otherwise 0 for that default.
    ///
    /// # Errors
    /// If no node responds.
    pub async fn cluster_wide_quorum(&self) -> Result<u8> {
        Ok(self.fetch_topology().await?.cluster_wide_quorum())
    }

    /// Returns the number of replicas of each key.
    #[doc(hidden)]
    pub async fn replication_factor(&self) -> Result<usize> {
        Ok(self.fetch_topology().await?.replication_factor)
    }

    /// Returns the names of the nodes that one of them considers down.
    #[doc(hidden)]
    pub async fn down_nodes(&self) -> Result<Vec<String>> {
        let nodes = self.fetch_topology().await?.nodes;
        Ok(nodes.into_iter().filter(|node| !node.is_up).map(|node| node.name).collect())
    }

    /// Returns the request's own timeout, or else the configured default.
    pub(super) fn timeout_for(&self, request: &ClientRequest) -> Duration {
        let timeout = match request.requests().first().map_or(0, |request| request.options().timeout_ms) {
            0 => self.shared.config.deadline,
            timeout_ms => Duration::from_millis(timeout_ms.into()),
        };
        timeout.min(MAX_TIMEOUT)
    }

    /// Fetches the current ring from a node, bypassing the cached copy.
    async fn fetch_topology(&self) -> Result<Topology> {
        let response = self.execute(ClientRequest::Ring { known: LayoutId::default(), wants_regions: true }).await?;
        // Requests without a key go to the default target.
        let source = self.shared.table.borrow().default_target.map_or(NodeId(0), |target| target.node);
        match response {
            ClientResponse::Ring(report) if report.replicas.is_some() => {
                // Routing distrusts a node in a minority, but to inspect that minority, its own view is the right one.
                let nodes = report.nodes.clone();
                let mut topology =
                    Topology::from_report(report, source, None).expect("the report includes the replicas");
                topology.nodes = nodes;
                Ok(topology)
            }
            other => Err(Error::unexpected("a ring request", &other)),
        }
    }

    /// Creates a client that is connected only to `node`.
    async fn connect_to_node(&self, node: &RingNode) -> Result<Client> {
        let failed = |reason| Error::connection(&format!("{} at {}", node.name, node.address), reason, false);
        if is_unroutable(node.address) {
            return Err(failed("its address is unknown: set `advertise` on that node"));
        }
        let config = self.config_for(node.address.to_string());
        let client = if node.is_up {
            config.connect().await?
        } else {
            // The ring does not distinguish a slow node from one that is down.
            let connected = tokio::time::timeout(CLIENT_PROBE_TIMEOUT, config.connect()).await;
            connected.ok().and_then(Result::ok).ok_or_else(|| failed("it is down"))?
        };
        if client.is_connected_to(node) {
            Ok(client)
        } else {
            Err(failed("a different node is listening on its address"))
        }
    }

    /// Like [`Client::connect_to_node`], but uses the seed address that leads to `node`.
    async fn connect_through_seed(&self, node: &RingNode) -> Result<Client> {
        let attempts = self.shared.config.nodes.iter().map(|seed| self.config_for(seed.clone()).connect());
        let client = join_all(attempts).await.into_iter().flatten().find(|client| client.is_connected_to(node));
        let reason = "none of the given addresses leads to it. They are all on loopback and may be tunnels, so without \
                      TLS the token goes to no other: give the node's address too";
        client.ok_or_else(|| Error::connection(&format!("{} at {}", node.name, node.address), reason, false))
    }

    fn config_for(&self, address: String) -> ClientConfig {
        ClientConfig { nodes: vec![address], core: None, routing: false, ..self.shared.config.clone() }
    }

    fn is_connected_to(&self, node: &RingNode) -> bool {
        self.shared.table.borrow().default_target.is_some_and(|target| target.node == node.id)
    }
}

/// Generates unique operation IDs, each made of the client's random 64-bit prefix and a counter.
#[derive(Debug)]
pub(super) struct IdGenerator {
    prefix: u64,
    counter: AtomicU64,
}

impl IdGenerator {
    pub(super) fn new() -> Result<IdGenerator> {
        let prefix = getrandom::u64().map_err(|error| Error::Random { reason: error.to_string() })?;
        Ok(IdGenerator { prefix, counter: AtomicU64::new(0) })
    }

    /// Returns the next ID. It is readable text of about 18 characters, because IDs appear in version listings.
    pub(super) fn next(&self) -> OperationId {
        let id = format!("{:016x}-{:x}", self.prefix, self.next_count());
        OperationId::new(id).expect("two hexadecimal numbers take at most 33 bytes")
    }

    /// Returns a pseudorandom number from 0 to 1 for jitter. Not cryptographically secure.
    pub(super) fn random_fraction(&self) -> f64 {
        f64::from(seahash::hash(&(self.prefix ^ self.next_count()).to_le_bytes()) as u32) / f64::from(u32::MAX)
    }

    fn next_count(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }
}
