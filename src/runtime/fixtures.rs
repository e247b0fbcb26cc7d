//! Test fixtures: a worker without an event loop, sockets that talk to it, and sample requests.

use std::io::{Read, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use metrics::NoopRecorder;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sloop_replication::causality::{ContextKey, Supersedes, VersionSet, Write};
use sloop_replication::ids::{ClusterVersion, LogId};
use sloop_replication::io::tenant::Tenant;
use sloop_replication::limits;
use sloop_replication::merkle::MerkleTrees;
use sloop_replication::ring::{ClusterClock, Layout, LayoutNode, Liveness, Member, ReplicationConfig, View};
use sloop_replication::shard::{Shard, ShardConfig};
use sloop_store::{Engine, ShardDriver};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::handshake::Features;
use sloop_wire::message::{ClientRequest, ClientResponse, NodeInfo, Put, RequestOptions, WriteMode};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Dot, Key, NodeId, Value, WallTime};
use sloop_wire::{CorrelationId, Frame, decode_response, encode_request, next_frame};
use tokio::sync::watch;

use crate::clock::Clock;
use crate::disk_threads::io_thread::IoJob;
use crate::metrics::status::{StatusBoard, StatusPublisher};
use crate::metrics::worker::WorkerMetrics;
use crate::net::auth::{Authenticator, Grant, TokenHash};
use crate::net::dial::DialRequest;
use crate::net::inbound::{Accepted, Caller};
use crate::net::notifier::Notifier;
use crate::net::poller::Poller;
use crate::net::slots::ConnectionSlots;
use crate::node::memory::{MIN_BYTES_PER_CORE, MemoryBudget};
use crate::tunables::Tunables;
use crate::worker::connections::{Connections, IterationStats};
use crate::worker::mailbox::{NOTICE_CAPACITY, Notice, WorkerMessage};
use crate::worker::{Worker, WorkerParts};

/// How long a test waits for something before it fails.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) const CORES: ShardMap = ShardMap { count: 2, salt: 1 };

/// Worker 0 of two, with 64 KiB of response memory. The other worker and the I/O threads never run.
pub(super) struct TestWorker {
    pub(super) worker: Worker,
    pub(super) connections: Connections,
    /// Whether [`TestWorker::run_until`] also ticks the worker.
    pub(super) is_ticking: bool,
    /// The inbox of the other worker.
    pub(super) other: flume::Receiver<WorkerMessage>,
    pub(super) jobs: flume::Receiver<IoJob>,
    pub(super) dial_requests: flume::Receiver<DialRequest>,
    pub(super) notices: flume::Receiver<Notice>,
    _own: flume::Receiver<WorkerMessage>,
}

impl TestWorker {
    pub(super) fn new() -> TestWorker {
        TestWorker::with_request_memory(64 * 1024 * 1024)
    }

    pub(super) fn with_request_memory(bytes: usize) -> TestWorker {
        let clock = Clock::start();
        let id = CoreId(0);
        let (own_inbox, own) = flume::unbounded();
        let (other_inbox, other) = flume::unbounded();
        let (io_jobs, jobs) = flume::unbounded();
        let (dial_request, dial_requests) = flume::unbounded();
        let (notice, notices) = flume::bounded(NOTICE_CAPACITY);
        let (_, authenticator) = watch::channel(Authenticator::simple(None));
        let info = NodeInfo {
            name: "node-a".to_owned(),
            version: String::new(),
            cluster: ClusterId(7),
            cores: CORES.count,
            core: id,
            salt: CORES.salt,
            partitions: ring().partitions(),
            uptime_ms: 0,
            time_ms: 0,
        };
        let view = View::standalone("node-a", CORES, 16);
        let shard = Shard::new(clock.instant(), ShardConfig::new(ContextKey::new(7), id, ActorId(1), view));
        let memory = MemoryBudget::divide_among_workers(MIN_BYTES_PER_CORE, 1).unwrap();
        let stored_key = key_of(id);
        let mut trees = MerkleTrees::default();
        trees.add_key(ring(), &stored_key, &versions(1, 1));
        let mut engine = Engine::new(memory.engine_config(ring(), LogId { start: 1, core: id }), vec![], trees);
        engine.set_filters(move |key| *key != stored_key);
        let parts = WorkerParts {
            change_log: None,
            id,
            clock,
            driver: ShardDriver::new(shard, engine, limits::LATENCY_OBJECTIVE),
            ring: ring(),
            cores: CORES,
            info,
            inboxes: vec![own_inbox.into(), other_inbox.into()],
            submit_io: Box::new(move |job| io_jobs.send(job).unwrap()),
            space: Arc::default(),
            activity: Arc::default(),
            maintenance: flume::unbounded().0,
            metrics: WorkerMetrics::new(Arc::new(NoopRecorder), id),
            status: StatusPublisher::new(Arc::new(StatusBoard::new(CORES.count)), id),
            tunables: watch::channel(Tunables::default()).1,
            resident_bytes: 1 << 40,
            max_request_bytes: 65_536,
            max_response_bytes: 65_536,
            max_peer_request_bytes: 1024 * 1024,
            dial_requests: dial_request,
            notices: notice,
        };
        TestWorker {
            worker: Worker::new(parts),
            connections: Connections::new(Poller::new(&Notifier::new().unwrap()).unwrap(), authenticator, bytes),
            is_ticking: false,
            other,
            jobs,
            dial_requests,
            notices,
            _own: own,
        }
    }

    /// Registers a new inbound connection, and returns its other end in non-blocking mode.
    pub(super) fn accept(&mut self, caller: Caller) -> TestSocket {
        let (remote, accepted) = accepted();
        remote.socket.set_nonblocking(true).unwrap();
        self.connections.register(self.worker.instant(), Accepted { caller, ..accepted }).unwrap();
        remote
    }

    pub(super) fn run_once(&mut self) -> IterationStats {
        self.worker.refresh_clock();
        self.connections.run_iteration(&mut self.worker)
    }

    /// Runs iterations until `condition` holds. Returns the largest number of connections read in one iteration.
    pub(super) fn run_until(&mut self, expected: &str, mut condition: impl FnMut(&mut TestWorker) -> bool) -> usize {
        self.worker.refresh_clock();
        let deadline = self.worker.instant() + TIMEOUT;
        let mut max_served = 0;
        while !condition(self) {
            max_served = max_served.max(self.run_once().served);
            if self.is_ticking {
                self.worker.on_tick();
            }
            assert!(self.worker.instant() < deadline, "timed out waiting until {expected}");
        }
        max_served
    }
}

/// The test's end of a connection to a worker, in the role of a client or a peer.
pub(super) struct TestSocket {
    pub(super) socket: TcpStream,
    buffer: BytesMut,
}

impl TestSocket {
    pub(super) fn write(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).unwrap();
    }

    /// Sends client requests under the given correlation ids, in one write.
    pub(super) fn send(&mut self, requests: impl IntoIterator<Item = (u64, ClientRequest)>) {
        self.write(&encode(requests));
    }

    /// Decodes the next frame. Returns `None` if the connection is closed, or a read would block or times out.
    pub(super) fn read_frame<T>(&mut self, max_bytes: usize, decode: impl Fn(Frame<'_>) -> T) -> Option<T> {
        loop {
            if let Some(frame) = next_frame(&mut self.buffer, max_bytes, &decode).unwrap() {
                return Some(frame);
            }
            let mut bytes = [0; 64 * 1024];
            let Ok(length @ 1..) = self.socket.read(&mut bytes) else { return None };
            self.buffer.extend_from_slice(&bytes[..length]);
        }
    }

    pub(super) fn read_response(&mut self) -> Option<(u64, ClientResponse)> {
        self.read_frame(MAX_RESPONSE_FRAME_BYTES, |frame| (frame.id.0, decode_response(frame).unwrap()))
    }

    pub(super) fn read_responses(&mut self) -> Vec<(u64, ClientResponse)> {
        std::iter::from_fn(|| self.read_response()).collect()
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(self.socket.peek(&mut [0]), Ok(0))
    }
}

/// Builds a view of `node-a` and other members, given by name, address and shard map.
pub(super) fn view(others: &[(&str, SocketAddr, ShardMap)]) -> Arc<View> {
    let member = |name: &str, address, cores| Member {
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
        rtt: std::time::Duration::ZERO,
        proximity: sloop_replication::ring::Proximity::SameZone,
        slowness: None,
        is_demoted: false,
    };
    let local = member("node-a", ([127, 0, 0, 1], 1).into(), CORES);
    let mut members: Vec<Member> = others.iter().map(|(name, address, cores)| member(name, *address, *cores)).collect();
    members.push(local);
    members.sort_unstable_by_key(|member| member.node);
    let layout_node = LayoutNode { id: NodeId::from_name("node-a"), data_dir_id: 1, zone: "a".into(), weight: 1 };
    let layout = Arc::new(Layout::bootstrap(ring().partitions(), ReplicationConfig { n: 3, r: 2, w: 2 }, layout_node));
    Arc::new(View {
        version: ClusterVersion::PREVIOUS,
        me: NodeId::from_name("node-a"),
        epoch: 1,
        layout,
        change: None,
        members,
        clock: ClusterClock::default(),
        cleaned_up: None,
        cluster: ClusterId(0),
        records: Arc::default(),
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

/// Connects over loopback, and returns the client's blocking socket and the connection as a worker receives it.
pub(super) fn accepted() -> (TestSocket, Accepted) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    client.set_read_timeout(Some(TIMEOUT)).unwrap();
    client.set_nodelay(true).unwrap();
    let (socket, peer) = listener.accept().unwrap();
    let slot = ConnectionSlots::new(1, 1).take(Tenant::SOLE, None).unwrap();
    let caller = Caller::Client(TokenHash::default());
    let features = Features::default();
    let accepted = Accepted { socket, tls: None, leftover: Bytes::new(), peer, slot, caller, features };
    (TestSocket { socket: client, buffer: BytesMut::new() }, accepted)
}

/// Blocks until one of the sockets has one of its events.
pub(super) fn wait_for(sockets: &[(&TcpStream, PollFlags)]) {
    let mut sockets: Vec<_> = sockets.iter().map(|(socket, flags)| PollFd::new(*socket, *flags)).collect();
    assert_ne!(poll(&mut sockets, Some(&Timespec::try_from(TIMEOUT).unwrap())).unwrap(), 0, "poll timed out");
}

/// Builds a grant that uses `name` as both the name and the access token.
pub(super) fn grant(name: &str, permissions: &str, prefixes: &[&str]) -> Grant {
    Grant {
        name: name.to_owned(),
        token: TokenHash::of(name.as_bytes()),
        permissions: permissions.parse().unwrap(),
        prefixes: prefixes.iter().map(|prefix| prefix.as_bytes().to_vec()).collect(),
    }
}

pub(super) fn encode(requests: impl IntoIterator<Item = (u64, ClientRequest)>) -> BytesMut {
    let mut out = BytesMut::new();
    for (id, request) in requests {
        encode_request(&mut out, CorrelationId(id), &request).unwrap();
    }
    out
}

pub(super) fn pings(ids: RangeInclusive<u64>) -> impl Iterator<Item = (u64, ClientRequest)> {
    ids.map(|id| (id, ClientRequest::Ping))
}

pub(super) fn pongs(ids: RangeInclusive<u64>) -> Vec<(u64, ClientResponse)> {
    ids.map(|id| (id, ClientResponse::Pong)).collect()
}

pub(super) fn put(key: Key, value: impl Into<Bytes>) -> Put {
    let value = Value::new(value.into()).unwrap();
    Put { key, value, mode: WriteMode::Blind, operation: None, options: RequestOptions::default() }
}

/// Builds the versions of a key that has one value of `bytes` bytes.
pub(super) fn versions(counter: u64, bytes: usize) -> VersionSet {
    let write = Write {
        value: Some(Value::new(vec![b'v'; bytes]).unwrap()),
        supersedes: Supersedes::All,
        operation: None,
        is_retry: false,
        replicas_read: 0,
        written_at: WallTime(1),
        expires_at: None,
    };
    VersionSet::default().create(Dot { actor: ActorId(1), counter }, write).unwrap().versions
}

/// Encodes Redis commands, whose arguments are separated by spaces.
pub(super) fn redis_commands(commands: &[&str]) -> BytesMut {
    let mut out = BytesMut::new();
    for command in commands {
        out.extend_from_slice(format!("*{}\r\n", command.split(' ').count()).as_bytes());
        for arg in command.split(' ') {
            out.extend_from_slice(format!("${}\r\n{arg}\r\n", arg.len()).as_bytes());
        }
    }
    out
}
