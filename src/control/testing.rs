//! An in-memory node for the tests of this crate. Its shards are real and run as Tokio tasks, but the store is a map
//! and every write is durable immediately.

use std::collections::BTreeMap;
use std::sync::Arc;

use sloop_protocol::causality::{ContextKey, VersionSet};
use sloop_protocol::codec::auth::Secret;
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::ids::RequestId;
use sloop_protocol::io::{Effect, Effects, Input};
use sloop_protocol::merkle::MerkleSnapshot;
use sloop_protocol::ring::View;
use sloop_protocol::scan::Scanner;
use sloop_protocol::shard::{Shard, ShardConfig};
use sloop_protocol::store::Uncached;
use sloop_runtime::clock::Clock;
use sloop_runtime::disk::maintenance::StoreHealth;
use sloop_runtime::metrics::heartbeat::Heartbeats;
use sloop_runtime::metrics::hotspots::Hotspots;
use sloop_runtime::metrics::status::NodeStatus;
use sloop_runtime::net::auth::Authenticator;
use sloop_runtime::net::inbound::Accepted;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_runtime::worker::mailbox::{ControlMessage, ControlRequest, MAILBOX_CAPACITY};
use sloop_tls::TlsConfig;
use sloop_wire::handshake::SUPPORTED_VERSIONS;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Instant, Key, NodeId, Now, WallTime};
use tokio::sync::watch;

use super::cluster_snapshot::ClusterSnapshot;
use super::handshake::LocalIdentity;
use super::metrics::Metrics;
use super::node::NodeContext;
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
        hosts: Arc::default(),
        cluster: CLUSTER,
        ring,
        cores: CORES,
        listen: ([127, 0, 0, 1], 7600).into(),
        workers: WorkerHandle::new(ring, CORES, mailboxes),
        clock: Clock::start(),
        heartbeats: Arc::new(heartbeats),
        phase: watch::channel(None).1,
        metrics: Arc::new(Metrics::new("test")),
        authenticator: watch::channel(Authenticator::simple(token)).1,
        identity: identity("node-a", SECRET),
        messages: super::member_rpc::message_channel().0,
        admin_commands: super::member_rpc::command_channel().0,
        background_rate: 1 << 20,
        memory: 1 << 30,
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

/// Returns the handshake identity of a member of the test cluster.
pub(super) fn identity(name: &str, secret: &[u8]) -> LocalIdentity {
    let secret = watch::channel(Secret::new(secret)).1;
    let tls = watch::channel(TlsConfig::default()).1;
    LocalIdentity {
        node: NodeId::from_name(name),
        cluster: Some(CLUSTER),
        secret,
        tls,
        versions: SUPPORTED_VERSIONS,
        is_standalone: false,
    }
}

/// Returns a channel with a view that never changes.
pub(super) fn fixed_snapshot(view: Arc<View>) -> watch::Receiver<ClusterSnapshot> {
    watch::channel(ClusterSnapshot { view: Some(view), ..ClusterSnapshot::default() }).1
}

fn actor(core: u16) -> ActorId {
    ActorId::new(NodeId::from_name("node-a"), u64::from(core) + 1)
}

fn spawn_worker(core: u16, connections: flume::Sender<Accepted>) -> flume::Sender<ControlMessage> {
    let (sender, mailbox) = flume::bounded(MAILBOX_CAPACITY);
    let mut fake = FakeWorker::new(core);
    tokio::spawn(async move {
        while let Ok(message) = mailbox.recv_async().await {
            match message {
                ControlMessage::Request(ControlRequest::Request { request, reply, .. }) => {
                    let _ = reply.send(fake.handle(request));
                }
                ControlMessage::Request(ControlRequest::Checkpoint { done }) => {
                    let _ = done.send(Ok(()));
                }
                ControlMessage::Request(ControlRequest::OutOfSync { reply }) => {
                    let _ = reply.send(fake.shard.out_of_sync());
                }
                ControlMessage::Request(ControlRequest::Hotspots { reply }) => {
                    let _ = reply.send(Hotspots::default());
                }
                ControlMessage::Request(ControlRequest::View(_)) => {}
                ControlMessage::Dialed { .. } => {}
                ControlMessage::Connection(connection) => {
                    let _ = connections.send(connection);
                }
            }
        }
    });
    sender
}

struct FakeWorker {
    shard: Shard,
    store: BTreeMap<Key, Arc<VersionSet>>,
    requests: u64,
}

impl FakeWorker {
    fn new(core: u16) -> FakeWorker {
        let shard_config = {
            let view = View::standalone("node-a", ShardMap { count: 2, salt: 0 }, 16);
            ShardConfig::new(ContextKey::new(7), CoreId(core), actor(core), view)
        };
        FakeWorker { shard: Shard::new(Instant(0), shard_config), store: BTreeMap::new(), requests: 0 }
    }

    fn handle(&mut self, request: Request) -> Outcome {
        self.requests += 1;
        let id = RequestId(self.requests);
        let mut inputs = vec![Input::Request { id, request, deadline: Instant(u64::MAX) }];
        while let Some(input) = inputs.pop() {
            let mut effects = Effects::new();
            let now = Now { instant: Instant(0), wall: WallTime(WALL) };
            self.shard.handle(now, input, &mut Uncached::default(), &mut effects);
            for effect in effects {
                match effect {
                    Effect::PeerRequest { .. }
                    | Effect::PeerResponse { .. }
                    | Effect::SyncLayout(_)
                    | Effect::Restored { .. }
                    | Effect::CheckTree { .. }
                    | Effect::StepCompleted { .. } => {
                        unreachable!("a single node has no peers")
                    }
                    // Without garbage collection queues, no key is ever due.
                    Effect::ReadQueue(range) => {
                        inputs.push(Input::QueueRead { partition: range.partition, page: Ok(QueuePage::default()) });
                    }
                    Effect::SaveClock { .. } | Effect::Event(_) => {}
                    Effect::Scan { id: scan, scan: of } => {
                        let page = Scanner::read(Ring::new(PARTITIONS), &of, &self.store);
                        inputs.push(Input::Scanned { scan, page: Ok(page) });
                    }
                    Effect::Load { load, key } => {
                        inputs.push(Input::Loaded { load, result: Ok(self.store.get(&key).cloned()) });
                    }
                    Effect::Append(append) => {
                        inputs.push(Input::Synced { through: append.lsn });
                        let state = append.versions().map(Arc::clone);
                        self.store.extend(state.map(|state| (append.key, state)));
                    }
                    Effect::Reply { outcome, .. } => return outcome,
                }
            }
        }
        panic!("the request got no reply");
    }
}
