//! An in-memory node for the tests of this crate. Its shards are real and run as Tokio tasks, but the store is a map
//! and every write is durable immediately.

use std::sync::Arc;

use sloop_replication::causality::ContextKey;
use sloop_replication::codec::auth::Secret;
use sloop_replication::ids::ClusterVersion;
use sloop_replication::merkle::MerkleSnapshot;
use sloop_replication::ring::View;
use sloop_replication::shard::ShardConfig;
use sloop_runtime::clock::Clock;
use sloop_runtime::disk_threads::maintenance::StoreHealth;
use sloop_runtime::metrics::heartbeat::Heartbeats;
use sloop_runtime::metrics::hotspots::Hotspots;
use sloop_runtime::metrics::status::NodeStatus;
use sloop_runtime::net::auth::Authenticator;
use sloop_runtime::net::inbound::Accepted;
use sloop_runtime::tunables::Tunables;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_runtime::worker::mailbox::{ControlMessage, ControlRequest, MAILBOX_CAPACITY};
use sloop_testkit::InMemoryShard;
use sloop_tls::TlsConfig;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Instant, NodeId, Now, WallTime};
use tokio::sync::watch;

use super::cluster_snapshot::ClusterSnapshot;
use super::handshake::LocalIdentity;
use super::link_failures::LinkFailures;
use super::metrics::Metrics;
use super::node::NodeContext;
use super::peer_slots::{DescriptorBudget, PeerSlots};
use super::timeseries::TimeSeries;

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(super) const SECRET: &[u8] = b"cluster";
const CORES: ShardMap = ShardMap { count: 2, salt: 3 };
const PARTITIONS: u16 = 16;

/// The fixed wall clock time of the shards.
pub(super) const WALL: u64 = 1_728_000_000_000;

/// Creates a node. The receiver gets the connections that are handed to its workers.
pub(super) fn node(token: Option<&str>) -> (NodeContext, flume::Receiver<Accepted>) {
    let (connections, accepted) = flume::unbounded();
    let mailboxes = (0..CORES.count).map(|core| spawn_worker(core, connections.clone()).into()).collect();
    let heartbeats = Heartbeats::new(CORES.count);
    let ring = Ring::new(PARTITIONS);
    let node = NodeContext {
        name: "node-a".into(),
        hosts: Some(Arc::default()),
        cluster: CLUSTER,
        ring,
        cores: CORES,
        listen: ([127, 0, 0, 1], 7600).into(),
        workers: WorkerHandle::new(Clock::start(), ring, CORES, mailboxes),
        clock: Clock::start(),
        heartbeats: Arc::new(heartbeats),
        is_last_resort: Arc::default(),
        assessment: Arc::default(),
        phase: watch::channel(None).1,
        claimed_adds: Arc::default(),
        metrics: Arc::new(Metrics::new("test")),
        authenticator: watch::channel(Authenticator::simple(token)).1,
        identity: identity("node-a", SECRET),
        peer_slots: peer_slots(1_000),
        link_failures: LinkFailures::default(),
        messages: super::member_rpc::message_channel().0,
        admin_commands: super::member_rpc::command_channel().0,
        tunables: watch::channel(Tunables { background_rate: 1 << 20, ..Tunables::default() }).1,
        memory: 1 << 30,
        keeps_change_log: false,
        snapshot: fixed_snapshot(Arc::new(View::standalone("node-a", CORES, PARTITIONS))),
        time_series: watch::channel(TimeSeries::default()).1,
        experiments: None,
        status: Arc::new(|| NodeStatus { keys: 5, bytes: 600, hints: 7, ..NodeStatus::default() }),
        store_health: watch::channel(StoreHealth::default()).1,
        maintenance: flume::unbounded().0,
        build_merkle_tree: Arc::new(|range| {
            let (sender, tree) = flume::bounded(1);
            sender.send(Ok(MerkleSnapshot::new(range))).unwrap();
            tree
        }),
    };
    (node, accepted)
}

/// Returns a budget that allows this many connections with other nodes.
pub(super) fn budget(peer_connections: u32) -> DescriptorBudget {
    DescriptorBudget { limit: 1_024, max_connections: 8, peer_connections }
}

/// Returns slots for `max` connections with other nodes, none of which is reserved.
pub(super) fn peer_slots(max: u32) -> PeerSlots {
    PeerSlots::new(CORES.count, budget(max), watch::channel(ClusterSnapshot::default()).1)
}

/// Returns the handshake identity of a member of the test cluster.
pub(super) fn identity(name: &str, secret: &[u8]) -> LocalIdentity {
    let secret = watch::channel(Secret::new(secret)).1;
    let tls = watch::channel(TlsConfig::default()).1;
    LocalIdentity {
        node: NodeId::from_name(name),
        boot_id: 0,
        cluster: Some(CLUSTER),
        secret,
        tls,
        is_standalone: false,
    }
}

/// Returns a snapshot channel whose view never changes.
pub(super) fn fixed_snapshot(view: Arc<View>) -> watch::Receiver<ClusterSnapshot> {
    watch::channel(ClusterSnapshot { view: Some(view), ..ClusterSnapshot::default() }).1
}

/// Returns workers that respond to client requests with `handler`.
pub(super) fn scripted_workers(handler: impl Fn(Request) -> Outcome + Send + 'static) -> WorkerHandle {
    let (sender, mailbox) = flume::bounded(MAILBOX_CAPACITY);
    tokio::spawn(async move {
        while let Ok(message) = mailbox.recv_async().await {
            if let ControlMessage::Request(ControlRequest::Request { request, reply, .. }) = message {
                let _ = reply.send(handler(request));
            }
        }
    });
    let mailboxes = (0..CORES.count).map(|_| sender.clone().into()).collect();
    WorkerHandle::new(Clock::start(), Ring::new(PARTITIONS), CORES, mailboxes)
}

fn spawn_worker(core: u16, connections: flume::Sender<Accepted>) -> flume::Sender<ControlMessage> {
    let (sender, mailbox) = flume::bounded(MAILBOX_CAPACITY);
    let mut view = View::standalone("node-a", ShardMap { salt: 0, ..CORES }, PARTITIONS);
    view.version = ClusterVersion::LATEST;
    let actor = ActorId::new(NodeId::from_name("node-a"), u64::from(core) + 1);
    let mut store = InMemoryShard::new(ShardConfig::new(ContextKey::new(7), CoreId(core), actor, view));
    let now = Now { instant: Instant(0), wall: WallTime(WALL) };
    tokio::spawn(async move {
        while let Ok(message) = mailbox.recv_async().await {
            match message {
                ControlMessage::Request(ControlRequest::Request { request, reply, .. }) => {
                    let _ = reply.send(store.execute(now, request));
                }
                ControlMessage::Request(ControlRequest::Checkpoint { done }) => {
                    let _ = done.send(Ok(()));
                }
                ControlMessage::Request(ControlRequest::OutOfSync { reply }) => {
                    let _ = reply.send(store.shard.out_of_sync());
                }
                ControlMessage::Request(ControlRequest::Hotspots { reply }) => {
                    let _ = reply.send(Hotspots::default());
                }
                ControlMessage::Request(ControlRequest::View(_) | ControlRequest::Refused(_)) => {}
                ControlMessage::ListClients(reply) => {
                    let _ = reply.send(vec![]);
                }
                ControlMessage::Dialed { .. } | ControlMessage::EvictRoutingConnection(_) => {}
                ControlMessage::Connection(connection) => {
                    let _ = connections.send(connection);
                }
            }
        }
    });
    sender
}
