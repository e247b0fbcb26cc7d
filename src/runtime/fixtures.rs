//! Test fixtures: a worker without an event loop, sockets that talk to it, and sample requests.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metrics::NoopRecorder;
use sloop_protocol::causality::ContextKey;
use sloop_protocol::ids::LogId;
use sloop_protocol::limits;
use sloop_protocol::merkle::MerkleTrees;
use sloop_protocol::ring::{ClusterClock, Layout, LayoutNode, Liveness, Member, ReplicationConfig, View};
use sloop_protocol::shard::{Shard, ShardConfig};
use sloop_store::wal::log::WalConfig;
use sloop_store::{Engine, EngineConfig, ShardDriver};
use sloop_wire::handshake::SUPPORTED_VERSIONS;
use sloop_wire::message::NodeInfo;
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Key, NodeId};
use tokio::sync::watch;

use crate::clock::Clock;
use crate::disk::io_thread::IoJob;
use crate::fair::Tenant;
use crate::metrics::status::StatusBoard;
use crate::metrics::worker::WorkerMetrics;
use crate::net::auth::{Authenticator, TokenHash};
use crate::net::dial::DialRequest;
use crate::net::inbound::{Accepted, Caller};
use crate::net::slots::ConnectionSlots;
use crate::worker::mailbox::{NOTICE_CAPACITY, Notice, WorkerMessage};
use crate::worker::{Worker, WorkerParts};

const MIB: u64 = 1024 * 1024;

pub(super) const CORES: ShardMap = ShardMap { count: 2, salt: 1 };

/// Worker 0 of two, with 64 KiB of response memory. The other worker and the I/O thread never run.
pub(super) struct TestWorker {
    pub(super) worker: Worker,
    pub(super) other: flume::Receiver<WorkerMessage>,
    pub(super) jobs: flume::Receiver<IoJob>,
    pub(super) dial_requests: flume::Receiver<DialRequest>,
    pub(super) notices: flume::Receiver<Notice>,
    _own: flume::Receiver<WorkerMessage>,
}

impl TestWorker {
    pub(super) fn new() -> TestWorker {
        let (clock, id) = (Clock::start(), CoreId(0));
        let (own_inbox, own) = flume::unbounded();
        let (other_inbox, other) = flume::unbounded();
        let (store, jobs) = flume::unbounded();
        let (dial_request, dial_requests) = flume::unbounded();
        let (notice, notices) = flume::bounded(NOTICE_CAPACITY);
        let info = NodeInfo {
            name: "node-a".to_owned(),
            version: String::new(),
            cluster: ClusterId(7),
            cores: CORES.count,
            core: id,
            salt: CORES.salt,
            partitions: ring().partitions(),
            uptime_ms: 0,
        };
        let shard = Shard::new(clock.instant(), shard_config(id));
        let engine = Engine::new(engine(id), vec![], MerkleTrees::default());
        let parts = WorkerParts {
            id,
            clock,
            driver: ShardDriver::new(shard, engine, limits::LATENCY_OBJECTIVE),
            ring: ring(),
            cores: CORES,
            info,
            inboxes: vec![own_inbox.into(), other_inbox.into()],
            io_jobs: store,
            space: Arc::default(),
            maintenance: flume::unbounded().0,
            metrics: WorkerMetrics::new(Arc::new(NoopRecorder), id),
            status: Arc::new(StatusBoard::new(CORES.count)),
            max_response_bytes: 65_536,
            max_peer_request_bytes: 1024 * 1024,
            dial_requests: dial_request,
            notices: notice,
        };
        TestWorker {
            worker: Worker::new(parts, Rc::default(), Rc::default()),
            other,
            jobs,
            dial_requests,
            notices,
            _own: own,
        }
    }
}

/// Builds a view of `node-a` and other members, given by name, address and shard map.
pub(super) fn view(others: &[(&str, SocketAddr, ShardMap)]) -> Arc<View> {
    let member = |name: &str, address, cores| Member {
        node: NodeId::from_name(name),
        name: name.into(),
        data_dir_id: 1,
        is_removed: false,
        address,
        http: address,
        cores,
        liveness: Liveness::Up,
    };
    let here = member("node-a", ([127, 0, 0, 1], 1).into(), CORES);
    let mut members: Vec<Member> = others.iter().map(|(name, address, cores)| member(name, *address, *cores)).collect();
    members.push(here);
    members.sort_unstable_by_key(|member| member.node);
    let row = LayoutNode { id: NodeId::from_name("node-a"), data_dir_id: 1, zone: "a".into(), weight: 1 };
    let layout = Arc::new(Layout::bootstrap(ring().partitions(), ReplicationConfig { n: 3, r: 2, w: 2 }, row));
    Arc::new(View {
        me: NodeId::from_name("node-a"),
        epoch: 1,
        layout,
        change: None,
        members,
        clock: ClusterClock::default(),
    })
}

pub(super) fn ring() -> Ring {
    Ring::new(16)
}

/// Returns a key that belongs to the given worker.
pub(super) fn key_of(core: CoreId) -> Key {
    let mut keys = (0..).map(|n: u32| Key::new(n.to_string()).unwrap());
    keys.find(|key| CORES.core_of(ring().partition(key)) == core).unwrap()
}

fn shard_config(core: CoreId) -> ShardConfig {
    ShardConfig::new(ContextKey::new(7), core, ActorId(1), View::standalone("node-a", CORES, 16))
}

fn engine(core: CoreId) -> EngineConfig {
    let log = WalConfig {
        id: LogId { start: 1, core },
        max_write_bytes: 65_536,
        min_segment_bytes: MIB,
        max_segment_bytes: MIB,
        retry_delay: Duration::ZERO,
    };
    EngineConfig {
        max_memtable_bytes: 8 * MIB,
        max_queue_bytes: MIB,
        cache_bytes: MIB,
        flush_bytes: MIB,
        flush_age: Duration::from_secs(60),
        max_log_bytes: 8 * MIB,
        dedup_capacity: 65_536,
        retry_delay: Duration::ZERO,
        ring: ring(),
        seed: 7,
        log,
    }
}

/// Returns an authenticator that admits every client.
pub(super) fn no_auth() -> watch::Receiver<Authenticator> {
    watch::channel(Authenticator::simple(None)).1
}

/// Connects over loopback, and returns the client's blocking socket and the connection as a worker receives it.
pub(super) fn accepted() -> (TcpStream, Accepted) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    // Longer than any response takes, so that a test without a response ends.
    client.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    client.set_nodelay(true).unwrap();
    let (socket, peer) = listener.accept().unwrap();
    let slot = ConnectionSlots::new(1, 1).take(Tenant::SOLE, None).unwrap();
    let caller = Caller::Client(TokenHash::default());
    (
        client,
        Accepted { socket, tls: None, leftover: Bytes::new(), peer, slot, caller, version: SUPPORTED_VERSIONS.max },
    )
}
