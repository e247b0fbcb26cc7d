#![doc = include_str!("README.md")]

#[cfg(feature = "test-clock")]
mod clock;
mod connections;
mod backend;
mod shard;

use std::io;
use std::sync::Arc;

use backend::{Backend, NAME, SharedBackend};
#[cfg(feature = "test-clock")]
pub use clock::ignore_stalls;
use connections::accept;
pub use shard::InMemoryShard;
use sloop_replication::ring::{Layout, LayoutNode, Liveness, Member, ReplicationConfig};
use sloop_wire::handshake::Token;
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::message::ServerError;
use sloop_wire::ring::{LayoutId, Ring, ShardMap};
use sloop_wire::types::{CoreId, Key, NodeId};
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;

/// A running in-memory node. Dropping it closes all its connections.
#[derive(Debug)]
pub struct TestNode {
    addr: String,
    backend: SharedBackend,
    task: JoinHandle<()>,
}

/// Several in-memory nodes that share their data. Every node serves every key, but the ring assigns replicas as usual,
/// so tests can check how a client routes. Dropping it closes all connections.
#[derive(Debug)]
pub struct TestCluster {
    nodes: Vec<Option<TestNode>>,
    /// Bound sockets that never listen. They prevent the kernel from reassigning the port of a stopped node.
    reserved_ports: Vec<TcpSocket>,
    members: Vec<Member>,
    backend: SharedBackend,
}

/// A request that a node of a [`TestCluster`] has received.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReceivedRequest {
    /// The node's index, starting at 0.
    pub node: usize,
    /// The core that the connection was assigned to.
    pub core: CoreId,
    /// The requested key.
    pub key: Key,
    /// Whether the request was part of a batch.
    pub batched: bool,
}

/// A fault to inject into the next request. Several faults apply to consecutive requests, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// Handles the request normally, so that the next fault applies to a later request.
    None,
    /// Executes the request, then closes the connection without responding.
    DropResponse,
    /// Closes the connection without executing the request.
    DropRequest,
    /// Neither executes the request nor responds.
    Ignore,
    /// Responds with this error without executing the request.
    Reject(ServerError),
}

impl TestNode {
    /// Starts a node on a free port of 127.0.0.1.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub async fn start() -> io::Result<TestNode> {
        TestNode::start_with_token("").await
    }

    /// Starts a node that requires this access token.
    ///
    /// # Errors
    /// Fails if the port cannot be bound, or with [`io::ErrorKind::InvalidInput`] if the token exceeds 256 bytes.
    pub async fn start_with_token(token: &str) -> io::Result<TestNode> {
        let token = Token::new(token.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        TestNode::listen("127.0.0.1:0", token, NAME, ShardMap { count: 1, salt: 0 }, Backend::shared()?).await
    }

    async fn listen(
        addr: &str,
        token: Token,
        name: &str,
        cores: ShardMap,
        backend: SharedBackend,
    ) -> io::Result<TestNode> {
        let listener = TcpListener::bind(addr).await?;
        let addr = listener.local_addr()?.to_string();
        let welcome = backend.lock().await.welcome(name, cores);
        let task = tokio::spawn(accept(listener, token, welcome, Arc::clone(&backend)));
        Ok(TestNode { addr, backend, task })
    }

    /// Returns the node's address, as `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Injects a fault into the next request.
    pub async fn inject(&self, fault: Fault) {
        self.backend.lock().await.faults.push_back(fault);
    }
}

impl TestCluster {
    /// Starts `nodes` nodes with `cores` cores each on free ports of 127.0.0.1. The ring has up to three replicas per
    /// key.
    ///
    /// # Errors
    /// Fails if a port cannot be bound.
    pub async fn start(nodes: usize, cores: u16) -> io::Result<TestCluster> {
        let backend = Backend::shared()?;
        let mut cluster = TestCluster { nodes: Vec::new(), reserved_ports: Vec::new(), members: Vec::new(), backend };
        for index in 0..nodes {
            let name = format!("{NAME}-{index}");
            let reserved = TcpSocket::new_v4()?;
            reserved.set_reuseaddr(true)?;
            reserved.bind(([127, 0, 0, 1], 0).into())?;
            let address = reserved.local_addr()?;
            cluster.reserved_ports.push(reserved);
            cluster.nodes.push(None);
            cluster.members.push(Member {
                node: NodeId::from_name(&name),
                name: name.into(),
                data_dir_id: 0,
                boot_id: 0,
                is_removed: false,
                is_rolled_back: false,
                address,
                http: address,
                cores: ShardMap { count: cores, salt: index as u64 },
                liveness: Liveness::Down,
                rtt: std::time::Duration::ZERO,
                proximity: sloop_replication::ring::Proximity::SameZone,
                slowness: None,
                is_demoted: false,
            });
            cluster.restart(index).await?;
        }
        cluster.set_layout(&(0..nodes).collect::<Vec<_>>()).await;
        Ok(cluster)
    }

    /// Returns a node's address, as `host:port`.
    pub fn addr(&self, node: usize) -> String {
        self.members[node].address.to_string()
    }

    /// Returns the index of a key's first replica, and the core that serves the key there.
    pub async fn primary(&self, key: &Key) -> (usize, CoreId) {
        let map = self.backend.lock().await.ring_map(NodeId::from_name(NAME), LayoutId::default(), false);
        let partition = Ring::new(map.partitions).partition(key);
        let replicas = map.replicas.expect("a full ring report includes the replicas");
        let primary = &map.nodes[usize::from(replicas[usize::from(partition.0) * usize::from(map.replication_factor)])];
        (self.index_of(primary.id), primary.shard_map.core_of(partition))
    }

    /// Changes the layout so that only these nodes hold replicas.
    pub async fn set_layout(&mut self, nodes: &[usize]) {
        let layout_node = |node: &usize| LayoutNode {
            id: self.members[*node].node,
            data_dir_id: *node as u128,
            zone: "".into(),
            weight: 1,
        };
        let replication = ReplicationConfig { n: 3, r: 2, w: 2 };
        let layout_nodes: Vec<LayoutNode> = nodes.iter().map(layout_node).collect();
        let layout =
            Layout::bootstrap(DEFAULT_PARTITIONS, replication, layout_nodes[0].clone()).next(layout_nodes, replication);
        self.backend.lock().await.layout = Some(Arc::new(layout));
    }

    /// Stops a node: its connections close, and the other nodes report it as down.
    pub async fn stop(&mut self, node: usize) {
        self.nodes[node] = None;
        self.set_liveness(node, Liveness::Down).await;
    }

    /// Starts a stopped node again, at its old address.
    ///
    /// # Errors
    /// Fails if the port cannot be bound.
    pub async fn restart(&mut self, node: usize) -> io::Result<()> {
        let Member { name, cores, .. } = self.members[node].clone();
        let backend = Arc::clone(&self.backend);
        self.nodes[node] = Some(TestNode::listen(&self.addr(node), Token::default(), &name, cores, backend).await?);
        self.set_liveness(node, Liveness::Up).await;
        Ok(())
    }

    /// Sets whether a node ignores requests. An unresponsive node still accepts connections, and the other nodes report
    /// it as up.
    pub async fn set_unresponsive(&self, node: usize, is_unresponsive: bool) {
        self.backend.lock().await.unresponsive.insert(self.members[node].node, is_unresponsive);
    }

    /// Injects a fault into the next request to any node.
    pub async fn inject(&self, fault: Fault) {
        self.backend.lock().await.faults.push_back(fault);
    }

    /// Returns the number of injected faults that have not been triggered yet.
    pub async fn pending_faults(&self) -> usize {
        self.backend.lock().await.faults.len()
    }

    /// Returns the key requests received since the previous call.
    pub async fn take_received(&self) -> Vec<ReceivedRequest> {
        let received = std::mem::take(&mut self.backend.lock().await.received);
        let requests = received.into_iter().map(|(target, key, batched)| ReceivedRequest {
            node: self.index_of(target.node),
            core: target.core,
            key,
            batched,
        });
        requests.collect()
    }

    fn index_of(&self, node: NodeId) -> usize {
        self.members.iter().position(|member| member.node == node).expect("the node belongs to this cluster")
    }

    async fn set_liveness(&mut self, node: usize, liveness: Liveness) {
        self.members[node].liveness = liveness;
        let mut members = self.members.clone();
        members.sort_by_key(|member| member.node);
        self.backend.lock().await.members = members;
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.task.abort();
    }
}
