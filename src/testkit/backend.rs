//! The in-memory backend that all nodes of a test share. It executes requests and applies injected faults.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::SystemTime;
use std::{fmt, io};

use sloop_replication::causality::ContextKey;
use sloop_replication::ids::ClusterVersion;
use sloop_replication::io::Input;
use sloop_replication::ring::{ClusterClock, Layout, Member, View};
use sloop_replication::shard::ShardConfig;
use sloop_wire::frame::{MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::{Features, Limits, SUPPORTED_VERSIONS, Welcome};
use sloop_wire::limits::DEFAULT_PARTITIONS;
use sloop_wire::message::{ClientRequest, ClientResponse, NodeInfo, Outcome, RingMap, ServerError, validate_batch};
use sloop_wire::ring::{LayoutId, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Instant, Key, NodeId, Now, WallTime};
use tokio::sync::{Mutex, oneshot};

use super::{Fault, InMemoryShard};

/// The node and core that received a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub node: NodeId,
    pub core: CoreId,
}

/// The name of a standalone test node, and the prefix of the node names in a test cluster.
pub(super) const NAME: &str = "test-node";

pub(super) type SharedBackend = Arc<Mutex<Backend>>;

/// What a connection does after a request.
pub(super) enum Action {
    Respond(ClientResponse),
    /// Respond when the request has stopped waiting for its key.
    Wait(oneshot::Receiver<Outcome>),
    Ignore,
    Close,
}

/// The data, the ring and the faults that all test nodes share.
pub(super) struct Backend {
    store: InMemoryShard,
    cluster: ClusterId,
    started: tokio::time::Instant,
    /// The wall clock time of `started`, in milliseconds since 1970.
    started_wall_ms: i64,
    /// `None` for a standalone node.
    pub layout: Option<Arc<Layout>>,
    pub members: Vec<Member>,
    /// The requests that a cluster has received: target, key and whether it was batched.
    pub received: Vec<(Target, Key, bool)>,
    /// The faults for the next requests.
    pub faults: VecDeque<Fault>,
    pub unresponsive: BTreeMap<NodeId, bool>,
}

impl Backend {
    #[expect(clippy::disallowed_methods, reason = "the test node is the shard's runtime and supplies the time")]
    pub(super) fn shared() -> io::Result<SharedBackend> {
        let actor = getrandom::u64().map_err(io::Error::other)?;
        let cluster = ClusterId(u128::from(actor).rotate_left(64) | 1);
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let started_wall_ms = i64::try_from(since_epoch.as_millis()).map_err(io::Error::other)?;
        let shard_config = {
            let actor = ActorId::new(NodeId::from_name(NAME), actor);
            let view = View::standalone(NAME, ShardMap { count: 1, salt: 0 }, DEFAULT_PARTITIONS);
            // A patch removes what has expired only if the cluster time is known.
            let clock = ClusterClock { offset_ms: Some(started_wall_ms), ..view.clock };
            let view = View { cluster, version: ClusterVersion::LATEST, clock, ..view };
            ShardConfig::new(ContextKey::new(cluster.0), CoreId(0), actor, view)
        };
        Ok(Arc::new(Mutex::new(Backend {
            store: InMemoryShard::new(shard_config),
            cluster,
            started: tokio::time::Instant::now(),
            started_wall_ms,
            layout: None,
            members: Vec::new(),
            received: Vec::new(),
            faults: VecDeque::new(),
            unresponsive: BTreeMap::new(),
        })))
    }

    /// Returns the ring as node `me` reports it.
    pub(super) fn ring_map(&self, me: NodeId, known: LayoutId, with_regions: bool) -> RingMap {
        match &self.layout {
            None => self.store.shard.view().ring_map(known, with_regions),
            Some(layout) => {
                let layout = Arc::clone(layout);
                let members = self.members.clone();
                View {
                    me,
                    epoch: 1,
                    version: ClusterVersion::LATEST,
                    layout,
                    change: None,
                    members,
                    clock: ClusterClock::default(),
                    cleaned_up: None,
                    outgrown: [].into(),
                    cluster: self.cluster,
                    records: Arc::default(),
                }
                .ring_map(known, with_regions)
            }
        }
    }

    /// Handles a request that arrived at `target`. Ring requests are not recorded and do not trigger faults.
    pub(super) fn handle(&mut self, target: Target, request: ClientRequest) -> Action {
        if self.unresponsive.get(&target.node) == Some(&true) {
            return Action::Ignore;
        }
        if let ClientRequest::Ring { .. } = request {
            return self.respond(target, request);
        }
        if self.layout.is_some() {
            let batched = matches!(request, ClientRequest::Batch(_));
            self.received.extend(request.keys().map(|key| (target, key.clone(), batched)));
        }
        // A ping has no quorum, and a client sends one before it takes a write to the next node.
        let misses_quorum = |fault: &Fault| {
            matches!(fault, Fault::Reject(ServerError::QuorumNotMet { .. } | ServerError::NoMajority { .. }))
        };
        if matches!(request, ClientRequest::Ping) && self.faults.front().is_some_and(misses_quorum) {
            return self.respond(target, request);
        }
        match self.faults.pop_front() {
            None | Some(Fault::None) => self.respond(target, request),
            Some(Fault::DropResponse) => {
                self.respond(target, request);
                Action::Close
            }
            Some(Fault::DropRequest) => Action::Close,
            Some(Fault::Ignore) => Action::Ignore,
            Some(Fault::Reject(error)) => Action::Respond(ClientResponse::Single(Err(error))),
        }
    }

    fn respond(&mut self, target: Target, request: ClientRequest) -> Action {
        let now = self.now();
        Action::Respond(match request {
            ClientRequest::Single(request) => {
                let mut reply = self.store.submit(now, request);
                let Ok(outcome) = reply.try_recv() else { return Action::Wait(reply) };
                ClientResponse::Single(outcome)
            }
            ClientRequest::Batch(requests) => match validate_batch(&requests, now.wall) {
                Ok(()) => ClientResponse::Batch(
                    requests.into_iter().map(|request| self.store.execute(now, request)).collect(),
                ),
                Err(invalid) => ClientResponse::Single(Err(invalid)),
            },
            ClientRequest::Ping | ClientRequest::AnnounceDelete { .. } | ClientRequest::AnnounceBackup => {
                ClientResponse::Pong
            }
            ClientRequest::Info => ClientResponse::Info(self.info()),
            ClientRequest::Ring { known, wants_regions } => {
                ClientResponse::Ring(self.ring_map(target.node, known, wants_regions))
            }
        })
    }

    /// Runs the shard's timers.
    pub(super) fn tick(&mut self) {
        self.store.handle(self.now(), Input::Timers);
        self.store.handle(self.now(), Input::Tick);
    }

    fn now(&self) -> Now {
        let instant = Instant(0) + self.started.elapsed();
        Now { instant, wall: WallTime(instant.0 / 1_000).offset_by(self.started_wall_ms) }
    }

    fn info(&self) -> NodeInfo {
        NodeInfo {
            name: NAME.to_owned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster: self.cluster,
            cores: 1,
            core: CoreId(0),
            salt: 0,
            partitions: DEFAULT_PARTITIONS,
            uptime_ms: self.now().instant.0 / 1_000,
            time_ms: self.now().wall.0,
        }
    }

    pub(super) fn welcome(&self, name: &str, cores: ShardMap) -> Welcome {
        Welcome {
            version: SUPPORTED_VERSIONS.max,
            features: Features::CLIENT,
            cluster: self.cluster,
            core: CoreId(0),
            cores: cores.count,
            salt: cores.salt,
            partitions: DEFAULT_PARTITIONS,
            limits: Limits {
                request_bytes: MAX_REQUEST_FRAME_BYTES as u32,
                response_bytes: MAX_RESPONSE_FRAME_BYTES as u32,
                in_flight: 64,
            },
            node: name.to_owned(),
        }
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backend").field("faults", &self.faults).finish_non_exhaustive()
    }
}
