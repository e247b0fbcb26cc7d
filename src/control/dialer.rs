//! Opens peer connections for the workers. The handshakes run on the front-end threads, off the data path.
//!
//! Each dial request is attempted and answered at most once; the worker decides when to retry. The remote side must
//! prove that it knows the cluster secret. It must also be the expected node with the expected shard map, or keys would
//! be routed to the wrong shard.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use sloop_runtime::net::dial::{DialRequest, Dialed};
use sloop_wire::handshake::ConnectionKind;
use sloop_wire::ring::ShardMap;
use sloop_wire::timeouts::{DIAL_TIMEOUT, MAX_RTT};
use sloop_wire::types::NodeId;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::frontend::Frontend;
use super::handshake::{self, ConnectionError, with_timeout};
use super::node::NodeContext;

/// Maximum number of concurrent attempts per node, so that an unresponsive node does not delay dials to others.
const MAX_DIALS: usize = 32;

/// Timeout for connecting: a round trip and one retransmission. A new attempt is faster than TCP's backoff.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1).saturating_add(MAX_RTT);

/// Serves dial requests until all workers have exited.
pub async fn serve(context: NodeContext, dial_requests: flume::Receiver<DialRequest>, frontend: Frontend) {
    let context = Arc::new(context);
    let mut permits = BTreeMap::<NodeId, Arc<Semaphore>>::new();
    while let Ok(request) = dial_requests.recv_async().await {
        let node_permits = permits.entry(request.node).or_insert_with(|| Arc::new(Semaphore::new(MAX_DIALS)));
        let thread = frontend.thread(request.from.index());
        thread.spawn(handle_request(Arc::clone(&context), request, Arc::clone(node_permits)));
    }
}

async fn handle_request(context: Arc<NodeContext>, request: DialRequest, permits: Arc<Semaphore>) {
    let attempt = async {
        let _permit = permits.acquire().await;
        tokio::try_join!(dial(&context, &request), dial(&context, &request))
    };
    let result = with_timeout(DIAL_TIMEOUT, attempt).await;
    context.link_failures.record(request.node, request.from, result.as_ref().err());
    let lanes = match result {
        Ok(lanes) => Some(lanes.into()),
        Err(error) => {
            let DialRequest { node, address, core, failures, .. } = request;
            if failures == 0 {
                tracing::info!(%node, %address, %core, reason = %error, "cannot reach a peer yet");
            } else {
                tracing::debug!(%node, %address, %core, failures, reason = %error, "cannot reach a peer");
            }
            None
        }
    };
    // If the worker's mailbox is full, it will retry.
    let _ = context.workers.complete_dial(&request, lanes);
}

/// Opens one of the two connections of a link.
async fn dial(context: &NodeContext, request: &DialRequest) -> Result<Dialed, ConnectionError> {
    let slot = context
        .peer_slots
        .take(request.node, ConnectionKind::Peer, request.from)
        .map_err(ConnectionError::NotAdmitted)?;
    let socket = with_timeout(CONNECT_TIMEOUT, TcpStream::connect(request.address)).await?;
    let mut buffer = BytesMut::new();
    let purpose = (ConnectionKind::Peer, Some(request.core));
    let (socket, welcome) =
        handshake::dial(socket, &mut buffer, purpose, Some(request.node), &context.identity).await?;
    let cores = ShardMap { count: welcome.cores, salt: welcome.salt };
    if (welcome.core, cores) != (request.core, request.cores) {
        return Err(ConnectionError::UnexpectedShard { actual: welcome.core, cores });
    }
    let (socket, tls) = socket.into_parts();
    let max_in_flight = welcome.limits.in_flight;
    Ok(Dialed { socket: socket.into_std()?, tls, leftover: buffer.freeze(), max_in_flight, slot })
}

#[cfg(test)]
mod tests {
    use sloop_runtime::clock::Clock;
    use std::net::SocketAddr;
    use std::path::Path;

    use sloop_replication::ids::ClusterVersion;
    use sloop_replication::ring::{ClusterClock, Layout, LayoutNode, Liveness, Member, ReplicationConfig, View};
    use sloop_runtime::net::MAX_PEER_REQUESTS;
    use sloop_runtime::net::inbound::{Accepted, Caller};
    use sloop_runtime::net::slots::ConnectionSlots;
    use sloop_runtime::node as runtime;
    use sloop_runtime::node::config::NodeConfig;
    use sloop_runtime::worker::handle::WorkerHandle;
    use sloop_runtime::worker::mailbox::ControlMessage;
    use sloop_wire::ring::Ring;
    use sloop_wire::types::{ClusterId, CoreId};
    use tokio::net::TcpListener;
    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::*;
    use crate::acceptor::Acceptor;
    use crate::cluster_snapshot::ClusterSnapshot;
    use crate::handshake::LocalIdentity;
    use crate::listener::Listener;
    use crate::metrics::Metrics;
    use crate::testing;

    const LOCAL_SHARDS: ShardMap = ShardMap { count: 1, salt: 9 };

    fn with_member(name: &str) -> watch::Receiver<ClusterSnapshot> {
        testing::fixed_snapshot(Arc::new(View::standalone(name, LOCAL_SHARDS, 16)))
    }

    /// A dialer and the node that it connects to.
    struct Pair {
        dial_requests: flume::Sender<DialRequest>,
        mailbox: flume::Receiver<ControlMessage>,
        remote: NodeContext,
        address: SocketAddr,
        accepted: flume::Receiver<Accepted>,
    }

    impl Pair {
        fn new(secret: &[u8]) -> Pair {
            Pair::with_slots(secret, 64, 64)
        }

        fn with_slots(secret: &[u8], local_slots: u32, remote_slots: u32) -> Pair {
            sloop_testkit::ignore_stalls();
            let (mut remote, accepted) = testing::node(Some("token"));
            remote.peer_slots = testing::peer_slots(remote_slots);
            remote.snapshot = with_member("node-b");
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let address = listener.local_addr().unwrap();
            let listener = Listener::unlimited(listener);
            tokio::spawn(Acceptor::new(remote.clone(), ConnectionSlots::new(2, 1)).serve(listener));

            let (inbox, mailbox) = flume::bounded(8);
            let (dial_requests, requests) = flume::unbounded();
            let workers = WorkerHandle::new(Clock::start(), Ring::new(16), LOCAL_SHARDS, vec![inbox.into()]);
            let local = NodeContext {
                workers,
                identity: testing::identity("node-b", secret),
                peer_slots: testing::peer_slots(local_slots),
                ..remote.clone()
            };
            tokio::spawn(serve(local.clone(), requests, Frontend::current()));
            Pair { dial_requests, mailbox, remote, address, accepted }
        }

        fn dial_request(&self) -> DialRequest {
            DialRequest {
                from: CoreId(0),
                attempt: 7,
                node: NodeId::from_name("node-a"),
                address: self.address,
                cores: self.remote.cores,
                core: CoreId(1),
                failures: 0,
            }
        }

        /// Returns the cause of the last failure. Both nodes share their record of failures.
        fn failure(&self) -> String {
            self.remote.link_failures.get(NodeId::from_name("node-a")).cause
        }

        async fn dial(&self, request: DialRequest) -> Option<[Dialed; 2]> {
            let expected = (request.node, request.core, request.attempt);
            self.dial_requests.send(request).unwrap();
            match timeout(Duration::from_secs(20), self.mailbox.recv_async()).await.expect("every dial gets a reply") {
                Ok(ControlMessage::Dialed { to: (node, core), attempt, dialed }) => {
                    assert_eq!((node, core, attempt), expected);
                    dialed
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn dial_connects_two_workers() {
        let pair = Pair::new(testing::SECRET);
        let lanes = pair.dial(pair.dial_request()).await.expect("the peer accepts");
        for _ in &lanes {
            let accepted = pair.accepted.recv_async().await.unwrap();
            assert!(matches!(accepted.caller, Caller::Peer(peer) if peer.node == NodeId::from_name("node-b")));
            assert_eq!(accepted.slot.core(), CoreId(1));
            let lane = lanes.iter().find(|lane| lane.socket.local_addr().unwrap() == accepted.peer).unwrap();
            assert_eq!(lane.max_in_flight as usize, MAX_PEER_REQUESTS);
            assert!(lane.leftover.is_empty() && accepted.leftover.is_empty());
        }
    }

    #[tokio::test]
    async fn both_ends_limit_their_peer_connections() {
        for (local_slots, remote_slots, cause) in [(3, 64, "this node has too few"), (64, 3, "it has too few")] {
            let pair = Pair::with_slots(testing::SECRET, local_slots, remote_slots);
            let _first = pair.dial(pair.dial_request()).await.expect("there is room for one link");
            assert!(pair.dial(pair.dial_request()).await.is_none(), "a link takes two slots");
            assert!(pair.failure().contains(cause), "{}", pair.failure());
        }
    }

    #[tokio::test]
    async fn peers_do_not_count_as_clients() {
        let pair = Pair::new(testing::SECRET);
        let one = pair.dial(pair.dial_request()).await;
        let other = pair.dial(pair.dial_request()).await;
        assert!(one.is_some() && other.is_some(), "there is only one client slot");
    }

    #[tokio::test]
    async fn dial_fails_for_unexpected_node_or_shard() {
        let pair = Pair::new(testing::SECRET);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let unresponsive = DialRequest { address: listener.local_addr().unwrap(), ..pair.dial_request() };
        let closed = DialRequest { address: ([127, 0, 0, 1], 1).into(), ..pair.dial_request() };
        let other_node = DialRequest { node: NodeId::from_name("node-c"), ..pair.dial_request() };
        let other_core = DialRequest { core: CoreId(5), ..pair.dial_request() };
        let other_salt = DialRequest { cores: ShardMap { salt: 77, ..pair.remote.cores }, ..pair.dial_request() };
        for request in [unresponsive, closed, other_node, other_core, other_salt] {
            assert!(pair.dial(request.clone()).await.is_none(), "{request:?}");
        }
    }

    #[tokio::test]
    async fn dial_fails_with_the_wrong_secret() {
        let pair = Pair::new(b"another");
        assert!(pair.dial(pair.dial_request()).await.is_none());
        assert!(pair.accepted.is_empty());
        assert!(pair.failure().contains("cluster_secret"), "{}", pair.failure());
    }

    #[tokio::test]
    async fn cause_of_a_failure_is_kept_until_a_dial_succeeds() {
        let pair = Pair::new(testing::SECRET);
        pair.dial(DialRequest { address: ([127, 0, 0, 1], 1).into(), ..pair.dial_request() }).await;
        assert!(pair.failure().contains("refused"), "{}", pair.failure());
        pair.dial(pair.dial_request()).await;
        assert!(!pair.failure().contains("refused"));
    }

    /// A complete node with two workers, as `sloop serve` runs it.
    struct FullNode {
        node: runtime::Node,
        metrics: Arc<Metrics>,
        serving: tokio::task::JoinHandle<()>,
    }

    impl FullNode {
        fn start(name: &str, dir: &Path, listener: std::net::TcpListener, cluster: ClusterId) -> FullNode {
            let config = NodeConfig::for_test(name, dir, 2);
            let metrics = Arc::new(Metrics::new("test"));
            let node = runtime::Node::start(&config, |core| metrics.worker(core)).unwrap();
            let identity = LocalIdentity { cluster: Some(cluster), ..testing::identity(name, testing::SECRET) };
            let context = NodeContext {
                name: name.into(),
                cluster,
                ring: node.ring,
                cores: node.cores,
                workers: node.handle(),
                metrics: Arc::clone(&metrics),
                identity,
                snapshot: with_member(if name == "node-a" { "node-b" } else { "node-a" }),
                ..testing::node(None).0
            };
            let acceptor = Acceptor::new(context.clone(), ConnectionSlots::new(2, 8));
            let dial_requests = node.dial_requests.clone();
            let serving = tokio::spawn(async move {
                tokio::join!(
                    acceptor.serve(Listener::unlimited(listener)),
                    serve(context, dial_requests, Frontend::current())
                );
            });
            FullNode { node, metrics, serving }
        }

        async fn stop(self) {
            self.serving.abort();
            let _ = self.serving.await;
            tokio::task::spawn_blocking(|| self.node.stop().unwrap()).await.unwrap();
        }

        /// Waits until the workers together have `count` links to a peer.
        async fn wait_for_connections(&self, peer: &str, count: u32) {
            let line = format!("sloop_peer_connections{{peer=\"{peer}\"}} {count}\n");
            let connected = async {
                while !self.metrics.render(0).contains(&line) {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            let result = timeout(Duration::from_secs(20), connected).await;
            assert!(result.is_ok(), "{line} is missing in\n{}", self.metrics.render(0));
        }
    }

    #[tokio::test]
    async fn workers_reconnect_after_a_peer_restarts() {
        let dir_a = tempfile::tempdir().unwrap();
        let dir_b = tempfile::tempdir().unwrap();
        let bind = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listener_a = bind();
        let listener_b = bind();
        let addresses = [listener_a.local_addr().unwrap(), listener_b.local_addr().unwrap()];
        let a = FullNode::start("node-a", dir_a.path(), listener_a, testing::CLUSTER);
        // The port stays bound during the restart, so that no other test can take it.
        let b = FullNode::start("node-b", dir_b.path(), listener_b.try_clone().unwrap(), testing::CLUSTER);
        let cores_a = a.node.cores;
        let cores_b = b.node.cores;
        let view = |me: &str| {
            let member = |(name, cores): (&str, ShardMap), address: SocketAddr| Member {
                node: NodeId::from_name(name),
                name: name.into(),
                data_dir_id: 1,
                boot_id: 0,
                is_removed: false,
                is_rolled_back: false,
                address,
                http: address,
                cores,
                liveness: Liveness::Up,
                rtt: Duration::ZERO,
                proximity: sloop_replication::ring::Proximity::SameZone,
                slowness: None,
                is_demoted: false,
            };
            let node = LayoutNode { id: NodeId::from_name("node-a"), data_dir_id: 1, zone: "a".into(), weight: 1 };
            let layout = Layout::bootstrap(a.node.ring.partitions(), ReplicationConfig { n: 3, r: 2, w: 2 }, node);
            let mut members =
                vec![member(("node-a", cores_a), addresses[0]), member(("node-b", cores_b), addresses[1])];
            members.sort_unstable_by_key(|member| member.node);
            Arc::new(View {
                version: ClusterVersion::PREVIOUS,
                me: NodeId::from_name(me),
                epoch: 1,
                layout: Arc::new(layout),
                change: None,
                members,
                clock: ClusterClock::default(),
                cleaned_up: None,
                outgrown: [].into(),
                cluster: testing::CLUSTER,
                records: Arc::default(),
            })
        };
        a.node.handle().publish_view(&view("node-a")).unwrap();
        b.node.handle().publish_view(&view("node-b")).unwrap();
        a.wait_for_connections("node-b", 2).await;
        b.wait_for_connections("node-a", 2).await;

        b.stop().await;
        a.wait_for_connections("node-b", 0).await;

        let b = FullNode::start("node-b", dir_b.path(), listener_b, testing::CLUSTER);
        a.wait_for_connections("node-b", 2).await;
        b.stop().await;
        a.stop().await;
    }
}
