//! A node in memory for tests. It speaks the real protocol over a real socket.
//!
//! The node runs the same state machine as a real one, with one core and one copy of each key. It responds to requests
//! that arrive together in reverse order, because a client must not rely on their order. A [`TestCluster`] has several
//! nodes that share their memory, and shows which node a client uses. You can inject faults that are hard to cause with
//! a real node:
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use sloop_client::Client;
//! use sloop_testkit::{Fault, Node};
//!
//! let node = Node::start().await?;
//! let client = Client::connect(node.addr()).await?;
//!
//! // The write is done, but the connection breaks before its answer. The client tries again under the same operation
//! // id, and the node remembers: one write, not two.
//! node.inject(Fault::LoseAnswer).await;
//! let written = client.put("counter", "1").await?;
//! assert!(written.remembered);
//! assert_eq!(client.siblings("counter").await?.copies.len(), 1);
//! # Ok(())
//! # }
//! ```

#[cfg(feature = "test-clock")]
mod clock;
mod connections;
mod backend;

use std::io;

use backend::{Backend, Command, NAME, Target, run, send_command};
#[cfg(feature = "test-clock")]
pub use clock::ignore_stalls;
use connections::accept;
use sloop_protocol::ring::{Layout, LayoutNode, Liveness, Member, ReplicationConfig};
use sloop_wire::handshake::{Token, Welcome};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::message::ServerError;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{CoreId, Key, NodeId};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// A running node. Drop it to close all its connections.
#[derive(Debug)]
pub struct TestNode {
    addr: String,
    orders: mpsc::Sender<Command>,
    task: JoinHandle<()>,
}

/// Several nodes that share their memory. Each serves every key, and the ring names the owners, so that tests see which
/// node a client uses. Drop it to close all connections.
#[derive(Debug)]
pub struct TestCluster {
    nodes: Vec<Option<TestNode>>,
    /// Bound sockets that never listen. They prevent the kernel from reassigning the port of a stopped node.
    reserved_ports: Vec<TcpSocket>,
    members: Vec<Member>,
    welcome: Welcome,
    orders: mpsc::Sender<Command>,
}

/// A request that a node of a [`TestCluster`] has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReceivedRequest {
    /// Number of the node, from 0.
    pub node: usize,
    /// Core of the connection.
    pub core: CoreId,
    /// Key of the request.
    pub key: Key,
    /// Whether the request was part of a batch.
    pub batched: bool,
}

/// A fault of the next request. Several faults form a queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Does the request, and closes the connection without a response.
    DropResponse,
    /// Closes the connection without doing the request.
    DropRequest,
    /// Ignores the request.
    Ignore,
    /// Does not do the request, and responds with this failure.
    Reject(ServerError),
}

impl TestNode {
    /// Starts a node on a free port of 127.0.0.1.
    ///
    /// # Errors
    /// The error of the operating system about the port.
    pub async fn start() -> io::Result<TestNode> {
        TestNode::start_with_token("").await
    }

    /// Starts a node with an authentication token.
    ///
    /// # Errors
    /// The error of the operating system about the port, and [`io::ErrorKind::InvalidInput`] for a token above 256
    /// bytes.
    pub async fn start_with_token(token: &str) -> io::Result<TestNode> {
        let token = Token::new(token.to_owned()).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let state = Backend::new(getrandom::u64().map_err(io::Error::other)?);
        let welcome = state.welcome();
        let cores = ShardMap { count: 1, salt: 0 };
        let (orders, queue) = mpsc::channel(1);
        tokio::spawn(run(state, queue));
        TestNode::listen("127.0.0.1:0", token, welcome, cores, orders).await
    }

    async fn listen(
        addr: &str,
        token: Token,
        welcome: Welcome,
        cores: ShardMap,
        orders: mpsc::Sender<Command>,
    ) -> io::Result<TestNode> {
        let listener = TcpListener::bind(addr).await?;
        let addr = listener.local_addr()?.to_string();
        let welcome = Welcome { cores: cores.count, salt: cores.salt, ..welcome };
        let task = tokio::spawn(accept(listener, token, welcome, orders.clone()));
        Ok(TestNode { addr, orders, task })
    }

    /// The address of the node.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Injects a fault into the next request.
    pub async fn inject(&self, fault: Fault) {
        send_command(&self.orders, |done| Command::Inject(fault, done)).await;
    }
}

impl TestCluster {
    /// Starts nodes with this many cores each, on free ports of 127.0.0.1. Each key has three owners, if there are
    /// three nodes.
    ///
    /// # Errors
    /// The error of the operating system about the ports.
    pub async fn start(nodes: usize, cores: u16) -> io::Result<TestCluster> {
        let state = Backend::new(getrandom::u64().map_err(io::Error::other)?);
        let welcome = state.welcome();
        let (orders, queue) = mpsc::channel(1);
        tokio::spawn(run(state, queue));
        let mut cluster = TestCluster {
            nodes: Vec::new(),
            reserved_ports: Vec::new(),
            members: Vec::new(),
            welcome,
            orders: orders.clone(),
        };
        for at in 0..nodes {
            let name = format!("{NAME}-{at}");
            let cores = ShardMap { count: cores, salt: at as u64 };
            let welcome = Welcome { node: name.clone(), ..cluster.welcome.clone() };
            let reserved = TcpSocket::new_v4()?;
            reserved.set_reuseaddr(true)?;
            reserved.bind(([127, 0, 0, 1], 0).into())?;
            let address = reserved.local_addr()?;
            cluster.reserved_ports.push(reserved);
            let node = TestNode::listen(&address.to_string(), Token::default(), welcome, cores, orders.clone()).await?;
            cluster.nodes.push(Some(node));
            let node = NodeId::from_name(&name);
            let liveness = Liveness::Up;
            cluster.members.push(Member {
                node,
                name: name.into(),
                data_dir_id: 0,
                is_removed: false,
                address,
                http: address,
                cores,
                liveness,
            });
        }
        cluster.set_layout(&(0..nodes).collect::<Vec<_>>()).await;
        Ok(cluster)
    }

    /// The address of a node.
    pub fn addr(&self, node: usize) -> String {
        self.members[node].address.to_string()
    }

    /// The first owner of a key, and the core that serves it there.
    pub async fn primary(&self, key: &Key) -> (usize, CoreId) {
        let map = send_command(&self.orders, Command::RingMap).await;
        let partition = Ring::new(map.partitions).partition(key);
        let owners = map.replicas.expect("nothing is known beforehand");
        let owner = &map.nodes[usize::from(owners[usize::from(partition.0) * usize::from(map.replication_factor)])];
        (self.index_of(owner.id), owner.shard_map.core_of(partition))
    }

    /// Makes these nodes the only owners.
    pub async fn set_layout(&mut self, nodes: &[usize]) {
        let row = |node: &usize| LayoutNode {
            id: self.members[*node].node,
            data_dir_id: *node as u128,
            zone: "".into(),
            weight: 1,
        };
        let wanted = ReplicationConfig { n: 3, r: 2, w: 2 };
        let rows: Vec<LayoutNode> = nodes.iter().map(row).collect();
        let layout = Layout::bootstrap(DEFAULT_PARTITIONS, wanted, rows[0].clone()).next(rows, wanted);
        self.publish_view(Some(layout)).await;
    }

    /// Stops a node: its connections close, and the other nodes report it as down.
    pub async fn stop(&mut self, node: usize) {
        self.nodes[node] = None;
        self.members[node].liveness = Liveness::Down;
        self.publish_view(None).await;
    }

    /// Starts a stopped node again, at its old address.
    ///
    /// # Errors
    /// The error of the operating system about the port.
    pub async fn restart(&mut self, node: usize) -> io::Result<()> {
        let Member { name, cores, .. } = self.members[node].clone();
        let welcome = Welcome { node: name.to_string(), ..self.welcome.clone() };
        let addr = self.addr(node);
        let orders = self.orders.clone();
        self.nodes[node] = Some(TestNode::listen(&addr, Token::default(), welcome, cores, orders).await?);
        self.members[node].liveness = Liveness::Up;
        self.publish_view(None).await;
        Ok(())
    }

    /// Makes a node accept requests without responding, or respond again. The other nodes report it as up.
    pub async fn set_unresponsive(&self, node: usize, is_silent: bool) {
        let node = self.members[node].node;
        send_command(&self.orders, |done| Command::SetUnresponsive(node, is_silent, done)).await;
    }

    /// Injects a fault into the next request to any node.
    pub async fn inject(&self, fault: Fault) {
        send_command(&self.orders, |done| Command::Inject(fault, done)).await;
    }

    /// Number of faults that have not happened yet.
    pub async fn pending_faults(&self) -> usize {
        send_command(&self.orders, Command::PendingFaults).await
    }

    /// All requests for keys since the last call of this function.
    pub async fn take_received(&self) -> Vec<ReceivedRequest> {
        let received = send_command(&self.orders, Command::TakeReceived).await;
        let one = |(at, key, batched): (Target, Key, bool)| ReceivedRequest {
            node: self.index_of(at.node),
            core: at.core,
            key,
            batched,
        };
        received.into_iter().map(one).collect()
    }

    fn index_of(&self, node: NodeId) -> usize {
        self.members.iter().position(|member| member.node == node).expect("a node of this cluster")
    }

    async fn publish_view(&self, layout: Option<Layout>) {
        let mut members = self.members.clone();
        members.sort_by_key(|member| member.node);
        send_command(&self.orders, |done| Command::SetView { members, layout, done }).await;
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.task.abort();
    }
}
