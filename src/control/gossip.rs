//! Drives the membership state machine on the control thread: gossip packets, push-pull exchanges, timers, and
//! persisting the `cluster` file.
//!
//! [`sloop_replication::membership`] makes all decisions. Slow operations run as separate tasks, whose results come
//! back as inputs. Packets are read before timers fire, so that a stalled event loop does not cause false suspicions.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::codec::gossip::{DropReason, MAX_PACKET_BYTES, cluster_of, decode_packet, encode_packet};
use sloop_replication::membership::{
    ClusterState, CommandId, Effect, ExchangeError, Input, MemberRequestId, Membership, MembershipConfig,
    MembershipEvent, NodeRejection, PersistedState, PlannedLoad, Transport,
};
use sloop_replication::ring::{Liveness, Resource, Slowness, View};
use sloop_runtime::entropy;
use sloop_runtime::worker::mailbox::Notice;
use sloop_wire::types::{Instant, NodeId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::cluster_snapshot::ClusterSnapshot;
use super::dns::Resolver;
use super::handshake::ConnectionError;
use super::http::check_joins;
use super::listener::{BindError, bind_error};
use super::member_rpc::{CommandResult, MemberMessage, PendingCommand, TcpGossip, exchange};
use super::node::NodeContext;

/// Maximum number of packets read per event loop iteration.
const MAX_PACKETS_PER_POLL: usize = 64;

/// Delay before retrying a request to a worker whose mailbox was full.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How often to check whether this node holds data, while membership needs to know.
const DATA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often DNS names are resolved again while a member is down.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A blocking callback that writes and fsyncs the membership state.
pub(crate) type PersistFn = Arc<dyn Fn(&PersistedState) -> Result<(), String> + Send + Sync>;

/// A blocking callback that returns whether the node has neither keys nor hints, or `None` if a worker did not respond.
pub(crate) type IsEmptyFn = Arc<dyn Fn() -> Option<bool> + Send + Sync>;

/// The sockets, channels and callbacks that the gossip task needs.
pub struct GossipContext {
    pub socket: UdpSocket,
    /// Resolves the seed names in the `join` setting.
    pub join: Resolver,
    /// Resolves this node's advertised name, if it has one.
    pub advertise: Resolver,
    pub notices: flume::Receiver<Notice>,
    /// Messages that other members sent over TCP.
    pub messages: mpsc::Receiver<MemberMessage>,
    pub persist: PersistFn,
    pub admin_commands: mpsc::Receiver<PendingCommand>,
    pub is_empty: IsEmptyFn,
    /// Publishes the latest view and member table.
    pub snapshot: watch::Sender<ClusterSnapshot>,
}

/// The gossip task, which owns the membership state machine.
pub struct Gossip {
    context: GossipContext,
    node: NodeContext,
    /// Why the last automatic join did not start, if it did not.
    join_rejection: watch::Sender<Option<String>>,
    socket: tokio::net::UdpSocket,
    tcp_gossip: TcpGossip,
    membership: Membership,
    /// Slow operations in progress. The result of each is an input to the state machine.
    tasks: JoinSet<Input>,
    pending_requests: BTreeMap<MemberRequestId, oneshot::Sender<Box<ClusterState>>>,
    last_request_id: u64,
    pending_commands: BTreeMap<CommandId, oneshot::Sender<CommandResult>>,
    last_command_id: u64,
    /// A view that has not reached all workers yet.
    unpublished_view: Option<Arc<View>>,
    /// Whether a task is checking if the node holds data.
    is_checking_data: bool,
    last_data_check: Instant,
    last_dns_refresh: Instant,
    stop_reason: Option<NodeRejection>,
}

impl Gossip {
    /// Starts the membership protocol. Must run on the control thread.
    pub fn start(context: GossipContext, node: NodeContext, config: MembershipConfig) -> io::Result<Gossip> {
        context.socket.set_nonblocking(true)?;
        let socket = tokio::net::UdpSocket::from_std(context.socket.try_clone()?)?;
        let clock = node.clock;
        let mut effects = Vec::new();
        let membership = Membership::new(clock.now(), config, &mut effects);
        let mut gossip = Gossip {
            tcp_gossip: TcpGossip::new(node.identity.clone()),
            context,
            node,
            join_rejection: watch::Sender::default(),
            socket,
            membership,
            tasks: JoinSet::new(),
            pending_requests: BTreeMap::new(),
            last_request_id: 0,
            pending_commands: BTreeMap::new(),
            last_command_id: 0,
            unpublished_view: None,
            is_checking_data: false,
            last_data_check: clock.instant(),
            last_dns_refresh: clock.instant(),
            stop_reason: None,
        };
        gossip.execute(effects);
        Ok(gossip)
    }

    /// Runs until the node must stop, and returns the reason.
    pub async fn run(&mut self) -> NodeRejection {
        loop {
            if let Some(rejection) = self.stop_reason.take() {
                return rejection;
            }
            self.run_housekeeping();
            let deadline = self.membership.next_deadline();
            let now = self.node.clock.instant();
            let wait = deadline.map_or(DATA_CHECK_INTERVAL, |deadline| deadline.since(now)).min(DATA_CHECK_INTERVAL);
            let wait = if self.unpublished_view.is_some() { wait.min(RETRY_DELAY) } else { wait };
            tokio::select! {
                biased;
                ready = self.socket.readable() => {
                    if ready.is_ok() && self.read_packets() {
                        // Yield, so that a flood of packets cannot starve the other tasks.
                        tokio::task::yield_now().await;
                    }
                }
                Some(input) = self.tasks.join_next() => {
                    let input = input.expect("a panic aborts the process");
                    if matches!(input, Input::HasData(_)) {
                        self.is_checking_data = false;
                    }
                    self.handle(input);
                }
                Some(received) = self.context.messages.recv() => match received {
                    MemberMessage::Request { from, request, responder } => self.on_request(from, request, responder),
                    MemberMessage::Packet(bytes) => self.on_packet(None, &bytes),
                },
                Some((command, responder)) = self.context.admin_commands.recv() => {
                    self.last_command_id += 1;
                    let id = CommandId(self.last_command_id);
                    self.pending_commands.insert(id, responder);
                    self.handle(Input::Command { id, command });
                }
                Ok(notice) = self.context.notices.recv_async() => self.handle(match notice {
                    Notice::LayoutMismatch(layout_id) => Input::PeerLayout(layout_id),
                    Notice::StepCompleted { core, layout_id, step } => {
                        Input::StepCompleted { core, layout_id, step }
                    }
                    Notice::Abandonment { core, abandonment } => Input::Abandonment { core, abandonment },
                    Notice::CleanedUp { core, layout_id } => Input::CleanedUp { core, layout_id },
                    Notice::RolledBack => Input::RolledBack,
                    Notice::Lags { core, lags } => Input::Lags { core, lags },
                }),
                () = sleep(wait) => {}
            }
            if self.membership.next_deadline().is_some_and(|deadline| deadline <= self.node.clock.instant()) {
                self.handle(Input::Tick);
            }
        }
    }

    /// Announces a graceful shutdown, so that other members need not wait for the failure detector.
    pub fn leave(&mut self) {
        self.handle(Input::Leave);
    }

    /// Handles a batch of UDP packets, and returns whether more may be waiting.
    fn read_packets(&mut self) -> bool {
        let mut buffer = [0; MAX_PACKET_BYTES + 1];
        for _ in 0..MAX_PACKETS_PER_POLL {
            // A UDP error refers to a packet that was sent earlier, and gossip tolerates loss.
            let Ok((bytes, from)) = self.socket.try_recv_from(&mut buffer) else { return false };
            self.on_packet(Some(from), &buffer[..bytes]);
        }
        true
    }

    /// Handles a packet. `from` is its UDP source address, or `None` if it arrived over TCP.
    fn on_packet(&mut self, from: Option<SocketAddr>, bytes: &[u8]) {
        let decoded = decode_packet(self.node.cluster, bytes, &self.node.identity.secret.borrow());
        self.node.metrics.record_gossip_packet(decoded.as_ref().map(|_| ()).map_err(|reason| *reason));
        match decoded {
            Ok(packet) => {
                let transport = if from.is_some() { Transport::Udp } else { Transport::Tcp };
                let sender = packet.sender;
                // Over TCP, the sender's address comes from the packet itself.
                if let Some(from) = from.or_else(|| packet.sender_address(self.node.identity.node)) {
                    self.handle(Input::Packet { from, transport, packet });
                }
                self.publish_clock_offset(sender);
            }
            Err(DropReason::WrongCluster) if self.stop_reason.is_none() => {
                self.stop_reason = self.detect_second_cluster(bytes)
            }
            Err(_) => {}
        }
    }

    /// Publishes a member's clock offset to the metrics and the admin API.
    fn publish_clock_offset(&mut self, node: NodeId) {
        let Some(offset) = self.membership.clocks().offset(node) else { return };
        self.context.snapshot.send_if_modified(|snapshot| {
            if let Some(member) = snapshot.view.as_ref().and_then(|view| view.member(node)) {
                self.node.metrics.set_clock_offset(&member.name, offset.ms);
                snapshot.clock_offsets.insert(node, offset);
            }
            // A new clock offset is not worth waking the receivers.
            false
        });
    }

    /// Returns a reason to stop if a packet shows that this node bootstrapped its own cluster while already a member of
    /// another.
    fn detect_second_cluster(&self, bytes: &[u8]) -> Option<NodeRejection> {
        let me = self.node.identity.node;
        let members = self.membership.members();
        if members.len() != 1 {
            return None;
        }
        let name = members.get(me)?.name.to_string();
        let theirs = cluster_of(bytes)?;
        let packet = decode_packet(theirs, bytes, &self.node.identity.secret.borrow()).ok()?;
        packet.sender_address(me)?;
        Some(NodeRejection::SecondCluster { name, ours: self.node.cluster, theirs })
    }

    fn on_request(&mut self, from: NodeId, request: Box<ClusterState>, responder: oneshot::Sender<Box<ClusterState>>) {
        self.last_request_id += 1;
        let id = MemberRequestId(self.last_request_id);
        self.pending_requests.insert(id, responder);
        self.handle(Input::Request { id, from, request });
    }

    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.membership.handle(self.node.clock.now(), input, &mut effects);
        self.execute(effects);
    }

    fn execute(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, transport, packet } => {
                    let nonce = entropy::random_bytes();
                    let bytes = encode_packet(self.node.cluster, &packet, &self.node.identity.secret.borrow(), &nonce);
                    match transport {
                        // A failed send is just a lost packet.
                        Transport::Udp => drop(self.socket.try_send_to(&bytes, to)),
                        Transport::Tcp => self.tcp_gossip.send(to, bytes),
                    }
                }
                Effect::Exchange { id, to, address, request } => {
                    let identity = self.node.identity.clone();
                    self.tasks.spawn(async move {
                        let result = exchange(&identity, to, address, &request).await.map_err(|error| {
                            tracing::debug!(%address, %error, "push-pull exchange failed");
                            match error {
                                ConnectionError::ClusterMismatch { theirs, .. } => {
                                    ExchangeError::WrongCluster { theirs }
                                }
                                _ => ExchangeError::Timeout,
                            }
                        });
                        Input::Response { exchange: id, result }
                    });
                }
                Effect::Respond { id, response } => {
                    let responder = self.pending_requests.remove(&id).expect("each request has one response");
                    // The other node may have disconnected.
                    let _ = responder.send(response);
                }
                Effect::Persist(state) => {
                    // Every change to the member table is persisted, so publishing it here misses none.
                    self.context.snapshot.send_modify(|snapshot| snapshot.members = Arc::new(state.members.clone()));
                    let persist = Arc::clone(&self.context.persist);
                    self.tasks.spawn(async move {
                        let written = spawn_blocking(move || persist(&state)).await;
                        let written = written.expect("a panic aborts the process");
                        if let Err(error) = &written {
                            tracing::error!(%error, "the file \"cluster\" could not be written");
                        }
                        Input::Persisted(written.is_ok())
                    });
                }
                Effect::CommandDone { id, result } => {
                    let responder = self.pending_commands.remove(&id).expect("each command has one result");
                    // The HTTP client may have disconnected.
                    let _ = responder.send(result);
                }
                Effect::CheckJoins { joins, loads } => self.start_join_check(joins, loads),
                Effect::View(view) => self.on_view(view),
                Effect::Stop(rejection) => self.stop_reason = Some(rejection),
                Effect::Event(event) => {
                    if matches!(event, MembershipEvent::Rollback { .. }) {
                        self.node.metrics.member_rollbacks.increment(1);
                    }
                    log_event(event);
                }
            }
        }
    }

    /// Starts checking whether automatic joins fit. The check repeats until they do, so each reason is logged once.
    fn start_join_check(&mut self, joins: BTreeSet<NodeId>, loads: Vec<PlannedLoad>) {
        let (node, last_rejection) = (self.node.clone(), self.join_rejection.clone());
        self.tasks.spawn(async move {
            let rejection = check_joins(&node, &loads).await.err();
            let previous = last_rejection.send_replace(rejection.clone());
            let Some(reason) = &rejection else { return Input::JoinsChecked(joins) };
            if previous != rejection {
                tracing::warn!("nodes have joined, but cannot get their share yet: {reason}");
            }
            Input::JoinsChecked(BTreeSet::new())
        });
    }

    /// Starts checking whether the node holds data, if membership needs to know and a check is due.
    fn start_data_check(&mut self) {
        let now = self.node.clock.instant();
        if self.is_checking_data
            || now < self.last_data_check + DATA_CHECK_INTERVAL
            || !self.membership.needs_data_report()
        {
            return;
        }
        self.is_checking_data = true;
        self.last_data_check = now;
        let is_empty = Arc::clone(&self.context.is_empty);
        self.tasks.spawn(async move {
            loop {
                let is_empty = Arc::clone(&is_empty);
                match spawn_blocking(move || is_empty()).await.expect("a panic aborts the process") {
                    Some(is_empty) => return Input::HasData(!is_empty),
                    // An unknown result must not count as empty.
                    None => sleep(RETRY_DELAY).await,
                }
            }
        });
    }

    /// Resolves the seed names again while a member is down. If this node's own address has changed, announces the new
    /// one.
    fn refresh_dns(&mut self) {
        let now = self.node.clock.instant();
        if now < self.last_dns_refresh + DNS_REFRESH_INTERVAL || !self.membership.has_down_member() {
            return;
        }
        self.last_dns_refresh = now;
        self.handle(Input::Seeds(self.context.join.addresses()));
        let current = self.membership.members().get(self.node.identity.node).map(|member| member.boot.address);
        let moved = current
            .and_then(|current| self.context.advertise.pick_address(current).filter(|address| *address != current));
        if let Some(address) = moved {
            tracing::info!(%address, "this node's address has changed");
            self.handle(Input::AddressChanged(address));
        }
        self.context.join.refresh();
        self.context.advertise.refresh();
    }

    fn on_view(&mut self, view: Arc<View>) {
        self.node.metrics.record_view(&view);
        let is_alive = |node| view.member(node).is_some_and(|member| member.liveness != Liveness::Down);
        self.context.snapshot.send_modify(|snapshot| snapshot.clock_offsets.retain(|node, _| is_alive(*node)));
        self.unpublished_view = Some(view);
    }

    /// Does the periodic work of each event loop iteration, such as publishing the latest view to the workers.
    fn run_housekeeping(&mut self) {
        if self.node.heartbeats.take_wal_activity() {
            self.handle(Input::Appended);
        }
        self.start_data_check();
        self.refresh_dns();
        if let Some(view) = self.unpublished_view.take() {
            match self.node.workers.publish_view(&view) {
                Ok(()) => self.context.snapshot.send_modify(|snapshot| snapshot.view = Some(view)),
                Err(_full) => self.unpublished_view = Some(view),
            }
        }
    }
}

fn log_event(event: MembershipEvent) {
    match event {
        MembershipEvent::Liveness { name, liveness: Liveness::Up } => tracing::info!(%name, "a member is up"),
        MembershipEvent::Liveness { name, liveness: Liveness::Suspect } => {
            tracing::debug!(%name, "a member does not respond")
        }
        MembershipEvent::Liveness { name, liveness: Liveness::Down } => tracing::warn!(%name, "a member is down"),
        MembershipEvent::Slowness { name, slowness: Some(Slowness { resource, core, lag_ms, .. }) } => {
            tracing::warn!(%name, cause = resource.map(Resource::name), %core, lag_ms, "a member is slow")
        }
        MembershipEvent::Slowness { name, slowness: None } => tracing::info!(%name, "a member is no longer slow"),
        MembershipEvent::Staged { name } => tracing::info!(%name, "a node has joined"),
        MembershipEvent::ChangeCompleted { layout_id, nodes } => {
            let hash = format!("{:016x}", layout_id.hash);
            tracing::info!(number = layout_id.number, hash, nodes, "a new layout is active");
        }
        MembershipEvent::ChangeStarted { layout_id, nodes } => {
            let hash = format!("{:016x}", layout_id.hash);
            tracing::info!(number = layout_id.number, hash, nodes, "a layout change has started");
        }
        MembershipEvent::StepCompleted { layout_id, completed } => {
            let reached = format!("{completed:?}").to_lowercase();
            tracing::info!(number = layout_id.number, reached, "the layout change has reached the next step");
        }
        MembershipEvent::ChangeCancelled { layout_id } => {
            tracing::info!(number = layout_id.number, "the layout change was cancelled");
        }
        MembershipEvent::ChangeSuperseded { layout_id } => {
            let number = layout_id.number;
            tracing::warn!(number, "another node committed first: changes not in its commit are staged again");
        }
        MembershipEvent::InvalidLayout { layout_id, rule } => {
            tracing::error!(number = layout_id.number, %rule, "rejected an invalid layout from a member");
        }
        MembershipEvent::JoinNeedsCommit => {
            tracing::warn!(
                "nodes have joined, but have no data yet: see `sloop cluster plan`, and start the transfer with \
                 `sloop cluster commit`"
            );
        }
        MembershipEvent::Rollback { name } => {
            tracing::error!(%name, "detected a rollback: ignoring a copy or an old image of a member");
        }
        MembershipEvent::WrongCluster { address, theirs } => {
            tracing::warn!(%address, cluster = %theirs, "a node of another cluster responds at a member's address");
        }
        MembershipEvent::UnsupportedVersion { version } => {
            tracing::error!(%version, "ignoring nodes with a newer cluster version: upgrade this node to join them");
        }
        MembershipEvent::UdpFails { name, address } => {
            let port = address.port();
            tracing::warn!(
                %name, %address,
                "UDP to a member is blocked, so gossip uses TCP. Open UDP port {port}, too (containers: -p \
                 {port}:{port}/udp)"
            );
        }
        MembershipEvent::UdpWorks { name } => tracing::info!(%name, "UDP to a member works again"),
        MembershipEvent::EventLoopStalled { delay } => {
            tracing::warn!(?delay, "the control thread stalled: suspected nodes get more time to respond");
        }
        MembershipEvent::PersistFailed => tracing::warn!("persisting the membership state failed, retrying"),
    }
}

/// Binds the gossip socket, which has the same port number as the binary protocol.
pub fn bind(address: SocketAddr) -> Result<UdpSocket, BindError> {
    UdpSocket::bind(address).map_err(|cause| bind_error("listen", address, cause))
}
