//! The in-memory backend that all nodes of a test share. A single task owns it, executes requests and applies faults.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use sloop_protocol::causality::{ContextKey, VersionSet};
use sloop_protocol::gc_queue::QueuePage;
use sloop_protocol::ids::RequestId;
use sloop_protocol::io::{Effect, Input};
use sloop_protocol::ring::{ClusterClock, Layout, Member, View};
use sloop_protocol::scan::Scanner;
use sloop_protocol::shard::{Shard, ShardConfig};
use sloop_protocol::store::Uncached;
use sloop_wire::frame::{MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES};
use sloop_wire::handshake::{Features, Limits, SUPPORTED_VERSIONS, Welcome};
use sloop_wire::limits::{DEFAULT_PARTITIONS, DEFAULT_TIMEOUT};
use sloop_wire::message::{ClientRequest, ClientResponse, NodeInfo, Outcome, Request, RingMap, validate_batch};
use sloop_wire::ring::{LayoutId, Ring, ShardMap};
use sloop_wire::types::{ActorId, ClusterId, CoreId, Instant, Key, NodeId, Now, WallTime};
use tokio::sync::{mpsc, oneshot};

use super::Fault;

/// The core that received a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Target {
    pub node: NodeId,
    pub core: CoreId,
}

/// The name of a standalone test node, and the prefix of the node names in a test cluster.
pub(super) const NAME: &str = "test-node";

/// A message to the backend task from a connection or a test.
pub(super) enum Command {
    Request { target: Target, request: ClientRequest, responder: oneshot::Sender<Action> },
    Inject(Fault, oneshot::Sender<()>),
    SetView { members: Vec<Member>, layout: Option<Layout>, done: oneshot::Sender<()> },
    PendingFaults(oneshot::Sender<usize>),
    RingMap(oneshot::Sender<RingMap>),
    SetUnresponsive(NodeId, bool, oneshot::Sender<()>),
    TakeReceived(oneshot::Sender<Vec<(Target, Key, bool)>>),
}

/// What a connection does after a request.
pub(super) enum Action {
    Respond(ClientResponse),
    Ignore,
    Close,
}

/// Sends a command to the backend and waits for its result.
pub(super) async fn send_command<T>(
    commands: &mpsc::Sender<Command>,
    command: impl FnOnce(oneshot::Sender<T>) -> Command,
) -> T {
    let (done, result) = oneshot::channel();
    drop(commands.send(command(done)).await);
    result.await.expect("the backend outlives its nodes")
}

/// Runs the backend until the last node is dropped.
pub(super) async fn run(mut backend: Backend, mut queue: mpsc::Receiver<Command>) {
    let mut faults = VecDeque::new();
    let mut unresponsive = BTreeSet::new();
    while let Some(command) = queue.recv().await {
        match command {
            Command::Inject(fault, done) => {
                faults.push_back(fault);
                let _ = done.send(());
            }
            Command::SetUnresponsive(node, is_unresponsive, done) => {
                if is_unresponsive {
                    unresponsive.insert(node);
                } else {
                    unresponsive.remove(&node);
                }
                let _ = done.send(());
            }
            Command::SetView { members, layout, done } => {
                backend.members = members;
                backend.layout = layout.map(Arc::new).or(backend.layout);
                let _ = done.send(());
            }
            Command::PendingFaults(done) => drop(done.send(faults.len())),
            Command::RingMap(done) => drop(done.send(backend.ring_map(NodeId::from_name(NAME), LayoutId::default()))),
            Command::TakeReceived(done) => drop(done.send(std::mem::take(&mut backend.received))),
            Command::Request { target, responder, .. } if unresponsive.contains(&target.node) => {
                drop(responder.send(Action::Ignore))
            }
            Command::Request { target, request: ClientRequest::Ring { known }, responder } => {
                drop(responder.send(Action::Respond(ClientResponse::Ring(backend.ring_map(target.node, known)))));
            }
            Command::Request { target, request, responder } => {
                backend.record(target, &request);
                drop(responder.send(backend.handle(request, faults.pop_front())));
            }
        }
    }
}

/// A single shard that stores its data in a map.
pub(super) struct Backend {
    shard: Shard,
    cluster: ClusterId,
    ring: Ring,
    data: BTreeMap<Key, Arc<VersionSet>>,
    requests: u64,
    started: tokio::time::Instant,
    /// `None` for a standalone node.
    layout: Option<Arc<Layout>>,
    members: Vec<Member>,
    /// The requests that a cluster has received: target, key and whether it was batched.
    received: Vec<(Target, Key, bool)>,
}

impl Backend {
    pub(super) fn new(actor: u64) -> Backend {
        let cluster = ClusterId(u128::from(actor).rotate_left(64) | 1);
        let shard_config = {
            let actor = ActorId::new(NodeId::from_name(NAME), actor);
            let view = View::standalone(NAME, ShardMap { count: 1, salt: 0 }, DEFAULT_PARTITIONS);
            ShardConfig::new(ContextKey::new(cluster.0), CoreId(0), actor, view)
        };
        Backend {
            shard: Shard::new(Instant(0), shard_config),
            cluster,
            ring: Ring::new(DEFAULT_PARTITIONS),
            data: BTreeMap::new(),
            requests: 0,
            started: tokio::time::Instant::now(),
            layout: None,
            members: Vec::new(),
            received: Vec::new(),
        }
    }

    /// Returns the ring as node `me` reports it.
    fn ring_map(&self, me: NodeId, known: LayoutId) -> RingMap {
        match &self.layout {
            None => self.shard.view().ring_map(known),
            Some(layout) => {
                let layout = Arc::clone(layout);
                let members = self.members.clone();
                View { me, epoch: 1, layout, change: None, members, clock: ClusterClock::default() }.ring_map(known)
            }
        }
    }

    fn record(&mut self, target: Target, request: &ClientRequest) {
        if self.layout.is_some() {
            let batched = matches!(request, ClientRequest::Batch(_));
            self.received.extend(request.keys().map(|key| (target, key.clone(), batched)));
        }
    }

    fn handle(&mut self, request: ClientRequest, fault: Option<Fault>) -> Action {
        match fault {
            None => Action::Respond(self.respond(request)),
            Some(Fault::DropResponse) => {
                self.respond(request);
                Action::Close
            }
            Some(Fault::DropRequest) => Action::Close,
            Some(Fault::Ignore) => Action::Ignore,
            Some(Fault::Reject(error)) => Action::Respond(ClientResponse::Single(Err(error))),
        }
    }

    fn respond(&mut self, request: ClientRequest) -> ClientResponse {
        match request {
            ClientRequest::Single(request) => ClientResponse::Single(self.execute(request)),
            ClientRequest::Batch(requests) => match validate_batch(&requests, self.now().wall) {
                Ok(()) => ClientResponse::Batch(requests.into_iter().map(|request| self.execute(request)).collect()),
                Err(invalid) => ClientResponse::Single(Err(invalid)),
            },
            ClientRequest::Ping => ClientResponse::Pong,
            ClientRequest::Info => ClientResponse::Info(self.info()),
            ClientRequest::Ring { known } => ClientResponse::Ring(self.ring_map(NodeId::from_name(NAME), known)),
        }
    }

    /// Passes a request to the shard and executes the resulting effects until it replies. Appends complete immediately.
    fn execute(&mut self, request: Request) -> Outcome {
        self.requests += 1;
        let now = self.now();
        let deadline = now.instant + DEFAULT_TIMEOUT;
        let request = Input::Request { id: RequestId(self.requests), request, deadline };
        let mut inputs = VecDeque::from([Input::Tick, request]);
        let mut outcome = None;
        while let Some(input) = inputs.pop_front() {
            let mut effects = Vec::new();
            self.shard.handle(now, input, &mut Uncached::default(), &mut effects);
            for effect in effects {
                match effect {
                    Effect::PeerRequest { .. }
                    | Effect::PeerResponse { .. }
                    | Effect::SyncLayout(_)
                    | Effect::Restored { .. }
                    | Effect::CheckTree { .. }
                    | Effect::StepCompleted { .. } => {
                        unreachable!("a standalone node has no peers")
                    }
                    Effect::Load { load, key } => {
                        let found = self.data.get(&key).cloned();
                        inputs.push_back(Input::Loaded { load, result: Ok(found) });
                    }
                    Effect::Append(append) => {
                        inputs.push_back(Input::Synced { through: append.lsn });
                        if let Some(versions) = append.versions().map(Arc::clone) {
                            self.data.insert(append.key, versions);
                        }
                    }
                    // Without garbage collection queues, no key is ever due.
                    Effect::ReadQueue(range) => {
                        inputs
                            .push_back(Input::QueueRead { partition: range.partition, page: Ok(QueuePage::default()) });
                    }
                    Effect::SaveClock { .. } | Effect::Event(_) => {}
                    Effect::Scan { id: scan, scan: of } => {
                        let page = Scanner::read(self.ring, &of, &self.data);
                        inputs.push_back(Input::Scanned { scan, page: Ok(page) });
                    }
                    Effect::Reply { outcome: reply, .. } => outcome = Some(reply),
                }
            }
        }
        outcome.expect("the shard replies once its loads and appends have completed")
    }

    #[expect(clippy::disallowed_methods, reason = "the test node is the shard's runtime and supplies the time")]
    fn now(&self) -> Now {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Now { instant: Instant(micros(self.started.elapsed())), wall: WallTime(micros(since_epoch) / 1_000) }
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
        }
    }

    pub(super) fn welcome(&self) -> Welcome {
        Welcome {
            version: SUPPORTED_VERSIONS.max,
            features: Features::default(),
            cluster: self.cluster,
            core: CoreId(0),
            cores: 1,
            salt: 0,
            partitions: DEFAULT_PARTITIONS,
            limits: Limits {
                request_bytes: MAX_REQUEST_FRAME_BYTES as u32,
                response_bytes: MAX_RESPONSE_FRAME_BYTES as u32,
                in_flight: 64,
            },
            node: NAME.to_owned(),
        }
    }
}
