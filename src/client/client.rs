//! The client as programs use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use sloop_wire::message::{ClientRequest, ClientResponse, NodeInfo, Reply, Request, RingNode, VersionList};
use sloop_wire::ring::LayoutId;
use sloop_wire::types::{Key, NodeId, OperationId};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::config::{ClientConfig, IntoAddrs};
use super::connection::{self, MAX_QUEUED_REQUESTS};
use super::error::{Error, Result};
use super::hedge::Hedger;
use super::pool::Pool;
use super::ring::{Topology, is_unroutable};
use super::routing::{PoolCommand, RoutingTable};

/// A client of a cluster, for any number of tasks. Clones share its connections. They close when the last clone is
/// dropped.
#[derive(Clone, Debug)]
pub struct Client {
    pub(super) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) config: ClientConfig,
    pub(super) ids: IdGenerator,
    pub(super) table: watch::Receiver<Arc<RoutingTable>>,
    pub(super) commands: mpsc::Sender<PoolCommand>,
    pub(super) hedger: Arc<Hedger>,
}

/// The versions of a key on one of its owners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The owner's name.
    pub name: String,
    /// Its versions of the key, tombstones included, or the error if it does not respond.
    pub versions: Result<VersionList>,
}

impl ClientConfig {
    /// Connects to the first node that accepts the handshake.
    ///
    /// # Errors
    /// [`Error::Connection`] if no node can be reached, [`Error::Server`] if a node refuses.
    pub async fn connect(mut self) -> Result<Client> {
        let ids = IdGenerator::new()?;
        // The client reaches other nodes at addresses that it learns from the ring.
        #[cfg(feature = "tls")]
        if let Some(trust) = self.tls.take() {
            self.tls = Some(trust.for_hosts(self.nodes.iter().map(String::as_str)));
        }
        let connection = connection::connect(&self, 0, Vec::new()).await?;
        self.cluster = Some(connection.cluster());
        let (commands, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let (published, links) = watch::channel(Arc::default());
        tokio::spawn(Pool::new(self.clone(), connection, queue, published).run());
        let hedges = Arc::new(Hedger::new(self.hedge_percent));
        Ok(Client { shared: Arc::new(Shared { config: self, ids, table: links, commands, hedger: hedges }) })
    }
}

impl Client {
    /// Connects to the first of `nodes` that accepts the handshake, and learns the other nodes from it. A node is
    /// `host:port`. Give a list, or one text with commas.
    ///
    /// # Errors
    /// [`Error::Connection`] if no node can be reached, [`Error::Server`] if a node refuses.
    pub async fn connect(nodes: impl IntoAddrs) -> Result<Client> {
        ClientConfig::new(nodes).connect().await
    }

    /// Reads the versions of a key on one node, tombstones included. [`Client::replica_states`] reads those of all
    /// owners.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn local_versions(&self, key: impl AsRef<[u8]>) -> Result<VersionList> {
        match self.request(Request::Siblings(Key::new(key)?)).await? {
            Reply::Siblings(copies) => Ok(copies),
            other => Err(Error::unexpected("a siblings request", &other)),
        }
    }

    /// Reads the versions of a key on each owner, in the order of the preference list. Owners that lack a version get
    /// it by repair. A get returns the live versions of all owners together.
    ///
    /// # Errors
    /// Any [`Error`] if no node returns the ring. An owner that does not respond has its error in the result.
    pub async fn replica_states(&self, key: impl AsRef<[u8]>) -> Result<Vec<ReplicaState>> {
        let key = Key::new(key)?;
        let ring = self.fetch_topology().await?;
        let is_alone = ring.nodes.len() == 1;
        let mut tasks = JoinSet::new();
        let owners = ring.replicas(ring.ring.partition(&key)).filter_map(|owner| ring.node(owner.node)).cloned();
        for (at, node) in owners.enumerate() {
            let client = self.clone();
            let key = key.clone();
            tasks.spawn(async move {
                // A single node may be reached at an address that it does not know, for example through a forwarded
                // port.
                let own = if is_alone { Ok(client) } else { client.connect_to_node(&node).await };
                let copies = match own {
                    Ok(client) => client.local_versions(key).await,
                    Err(error) => Err(error),
                };
                (at, ReplicaState { name: node.name, versions: copies })
            });
        }
        let mut all = tasks.join_all().await;
        all.sort_unstable_by_key(|(at, _)| *at);
        Ok(all.into_iter().map(|(_, copies)| copies).collect())
    }

    /// Checks that the node responds.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn ping(&self) -> Result<()> {
        match self.execute(ClientRequest::Ping).await? {
            ClientResponse::Pong => Ok(()),
            other => Err(Error::unexpected("a ping", &other)),
        }
    }

    /// Name, version and cluster of the node.
    ///
    /// # Errors
    /// Any [`Error`].
    pub async fn info(&self) -> Result<NodeInfo> {
        match self.execute(ClientRequest::Info).await? {
            ClientResponse::Info(info) => Ok(info),
            other => Err(Error::unexpected("an info request", &other)),
        }
    }

    /// The current ring.
    async fn fetch_topology(&self) -> Result<Topology> {
        let answer = self.execute(ClientRequest::Ring { known: LayoutId::default() }).await?;
        // Calls without a key use this connection.
        let home = self.shared.table.borrow().default_target.map_or(NodeId(0), |home| home.node);
        match answer {
            ClientResponse::Ring(map) if map.replicas.is_some() => {
                Ok(Topology::from_report(map, home, None).expect("the owners were sent"))
            }
            other => Err(Error::unexpected("a ring request", &other)),
        }
    }

    /// A client that uses only this node.
    async fn connect_to_node(&self, node: &RingNode) -> Result<Client> {
        let failed = |reason| Error::connection(&format!("{} at {}", node.name, node.address), reason, false);
        if !node.is_up {
            return Err(failed("it is down"));
        }
        if is_unroutable(node.address) {
            return Err(failed("its address is unknown: set `advertise` on that node"));
        }
        let nodes = vec![node.address.to_string()];
        let options = ClientConfig { nodes, core: None, routing: false, ..self.shared.config.clone() };
        let client = options.connect().await?;
        let is_it = client.shared.table.borrow().default_target.is_some_and(|home| home.node == node.id);
        if is_it { Ok(client) } else { Err(failed("another node responds at its address")) }
    }

    /// Sends a request, and waits for its reply.
    pub(super) async fn request(&self, request: Request) -> Result<Reply> {
        match self.execute(ClientRequest::Single(self.with_operation_id(request))).await? {
            ClientResponse::Single(outcome) => Ok(outcome?),
            other => Err(Error::unexpected("a request", &other)),
        }
    }

    /// Gives a write an operation id, unless it has one or the options turn ids off.
    pub(super) fn with_operation_id(&self, mut request: Request) -> Request {
        if self.shared.config.operation_ids
            && let Some(operation @ None) = request.operation_mut()
        {
            *operation = Some(self.shared.ids.next());
        }
        request
    }
}

/// Creates unique operation ids: 64 random bits for each client, and a counter.
#[derive(Debug)]
pub(super) struct IdGenerator {
    prefix: u64,
    counter: AtomicU64,
}

impl IdGenerator {
    pub(super) fn new() -> Result<IdGenerator> {
        let drawn = getrandom::u64().map_err(|error| Error::Random { reason: error.to_string() })?;
        Ok(IdGenerator { prefix: drawn, counter: AtomicU64::new(0) })
    }

    /// An id of some 18 letters and digits. People read it in lists of versions.
    pub(super) fn next(&self) -> OperationId {
        let name = format!("{:016x}-{:x}", self.prefix, self.next_count());
        OperationId::new(name).expect("two numbers in hexadecimal digits take 33 bytes at most")
    }

    /// A number from 0 to 1 that differs from client to client and from call to call; not for secrets.
    pub(super) fn random_fraction(&self) -> f64 {
        f64::from(seahash::hash(&(self.prefix ^ self.next_count()).to_le_bytes()) as u32) / f64::from(u32::MAX)
    }

    fn next_count(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }
}
