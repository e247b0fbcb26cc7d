//! Runs the membership of this node on the control thread: packets, exchanges, timers, and the file `cluster`.
//!
//! [`protocol::membership`](sloop_protocol::membership) makes all decisions. Slow operations are tasks of their own,
//! and their results come back as inputs. Packets are read before timers are checked.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::codec::gossip::{DropReason, MAX_PACKET_BYTES, cluster_of, decode_packet, encode_packet};
use sloop_protocol::membership::{
    CommandId, Effect, ExchangeError, Input, MemberRequest, MemberRequestId, MemberResponse, Membership,
    MembershipConfig, MembershipEvent, NodeRejection, PersistedState, Transport,
};
use sloop_protocol::ring::{Liveness, View};
use sloop_runtime::clock::Clock;
use sloop_runtime::entropy;
use sloop_runtime::metrics::heartbeat::Heartbeats;
use sloop_runtime::worker::handle::WorkerHandle;
use sloop_runtime::worker::mailbox::Notice;
use sloop_wire::types::{ClusterId, Instant, NodeId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::cluster_snapshot::ClusterSnapshot;
use super::dns::Resolver;
use super::handshake::LocalIdentity;
use super::listener::{BindError, bind_error};
use super::member_rpc::{CommandResult, MemberMessage, PendingCommand, TcpGossip, exchange};
use super::metrics::Metrics;

/// Packets that are read before other events are handled.
const MAX_PACKETS_PER_POLL: usize = 64;

/// Delay before a view is offered again to a core that had no room for it.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How often the membership is told whether this node holds data, if it needs to know.
const DATA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often names are looked up again while a member is missing.
const DNS_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Writes what the membership knows durably. Blocks.
pub(crate) type PersistFn = Arc<dyn Fn(&PersistedState) -> Result<(), String> + Send + Sync>;

/// Returns whether the node holds neither keys nor hints; `None` if its cores have not answered. Blocks.
pub(crate) type IsEmptyFn = Arc<dyn Fn() -> Option<bool> + Send + Sync>;

pub struct GossipContext {
    pub socket: UdpSocket,
    pub identity: LocalIdentity,
    /// Names in `join`.
    pub join: Resolver,
    /// Name of this node, if it has one.
    pub advertise: Resolver,
    pub cluster: ClusterId,
    /// The clock of the cores: the membership tells them the time of the cluster by it.
    pub clock: Clock,
    pub workers: WorkerHandle,
    pub heartbeats: Arc<Heartbeats>,
    pub notices: flume::Receiver<Notice>,
    /// Messages of other members.
    pub messages: mpsc::Receiver<MemberMessage>,
    pub persist: PersistFn,
    pub admin_commands: mpsc::Receiver<PendingCommand>,
    pub is_empty: IsEmptyFn,
    pub metrics: Arc<Metrics>,
    /// Channel for the newest view and member table.
    pub snapshot: watch::Sender<ClusterSnapshot>,
}

/// A running membership.
pub struct Gossip {
    context: GossipContext,
    socket: tokio::net::UdpSocket,
    tcp_gossip: TcpGossip,
    clock: Clock,
    membership: Membership,
    /// Slow operations. The result of each is an input.
    tasks: JoinSet<Input>,
    pending_requests: BTreeMap<MemberRequestId, oneshot::Sender<MemberResponse>>,
    last_request_id: u64,
    pending_commands: BTreeMap<CommandId, oneshot::Sender<CommandResult>>,
    last_command_id: u64,
    /// A view that some core may not have yet.
    unpublished_view: Option<Arc<View>>,
    /// Whether a task is finding out if the node holds data.
    is_checking_data: bool,
    /// When the last such task began.
    last_data_check: Instant,
    /// When names were looked up last.
    last_dns_refresh: Instant,
    stop_reason: Option<NodeRejection>,
}

impl Gossip {
    /// Must run on the control thread.
    pub fn start(parts: GossipContext, config: MembershipConfig) -> io::Result<Gossip> {
        parts.socket.set_nonblocking(true)?;
        let socket = tokio::net::UdpSocket::from_std(parts.socket.try_clone()?)?;
        let clock = parts.clock;
        let mut effects = Vec::new();
        let membership = Membership::new(clock.now(), config, &mut effects);
        let mut gossip = Gossip {
            tcp_gossip: TcpGossip::new(parts.identity.clone()),
            context: parts,
            socket,
            clock,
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
            if let Some(refusal) = self.stop_reason.take() {
                return refusal;
            }
            self.run_housekeeping();
            let due = self.membership.next_deadline();
            let now = self.clock.instant();
            let wait = due.map_or(DATA_CHECK_INTERVAL, |due| due.since(now)).min(DATA_CHECK_INTERVAL);
            let wait = if self.unpublished_view.is_some() { wait.min(RETRY_DELAY) } else { wait };
            tokio::select! {
                biased;
                ready = self.socket.readable() => {
                    if ready.is_ok() && self.read_packets() {
                        // Lets other tasks of this thread run, even during a flood of packets.
                        tokio::task::yield_now().await;
                    }
                }
                Some(ended) = self.tasks.join_next() => {
                    let ended = ended.expect("a panic has ended the process already");
                    self.is_checking_data &= !matches!(ended, Input::HasData(_));
                    self.handle(ended);
                }
                Some(received) = self.context.messages.recv() => match received {
                    MemberMessage::Request { from, request, responder } => self.on_request(from, request, responder),
                    MemberMessage::Packet(bytes) => self.on_packet(None, &bytes),
                },
                Some((command, answer)) = self.context.admin_commands.recv() => {
                    self.last_command_id += 1;
                    let id = CommandId(self.last_command_id);
                    self.pending_commands.insert(id, answer);
                    self.handle(Input::Command { id, command });
                }
                Ok(notice) = self.context.notices.recv_async() => self.handle(match notice {
                    Notice::LayoutMismatch(stamp) => Input::PeerLayout(stamp),
                    Notice::StepCompleted { core, stamp: layout_id, step } => Input::StepCompleted { core, layout_id, step },
                }),
                () = sleep(wait) => {}
            }
            if self.membership.next_deadline().is_some_and(|due| due <= self.clock.instant()) {
                self.handle(Input::Tick);
            }
        }
    }

    /// Tells the other members that this node stops. They would notice it anyway, but later.
    pub fn leave(&mut self) {
        self.handle(Input::Leave);
    }

    /// Returns whether there may be more packets.
    fn read_packets(&mut self) -> bool {
        let mut buffer = [0; MAX_PACKET_BYTES + 1];
        for _ in 0..MAX_PACKETS_PER_POLL {
            // An error of a UDP socket belongs to a packet that was sent earlier, and packets may be lost.
            let Ok((bytes, from)) = self.socket.try_recv_from(&mut buffer) else { return false };
            self.on_packet(Some(from), &buffer[..bytes]);
        }
        true
    }

    /// Handles a packet from this address, or from a TCP connection.
    fn on_packet(&mut self, from: Option<SocketAddr>, bytes: &[u8]) {
        let read = decode_packet(self.context.cluster, bytes, &self.context.identity.secret.borrow());
        self.context.metrics.record_gossip_packet(read.as_ref().map(|_| ()).map_err(|dropped| *dropped));
        match read {
            Ok(packet) => {
                let transport = if from.is_some() { Transport::Udp } else { Transport::Tcp };
                let sender = packet.sender;
                // With TCP, the address of the sender is in the packet.
                if let Some(from) = from.or_else(|| packet.sender_address(self.context.identity.node)) {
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

    /// Shows operators how far the clock of a member is off.
    fn publish_clock_offset(&mut self, node: NodeId) {
        let Some(offset) = self.membership.clocks().offset(node) else { return };
        self.context.snapshot.send_if_modified(|shown| {
            if let Some(member) = shown.view.as_ref().and_then(|view| view.member(node)) {
                self.context.metrics.set_clock_offset(&member.name, offset);
                shown.clock_offsets.insert(node, offset);
            }
            // No receiver waits for this change.
            false
        });
    }

    /// Returns why the node must stop: it has founded a cluster alone, and is a member of another one.
    fn detect_second_cluster(&self, bytes: &[u8]) -> Option<NodeRejection> {
        let (me, ours) = (self.context.identity.node, self.context.cluster);
        let row = self.membership.members().get(me).filter(|_| self.membership.members().len() == 1)?;
        let theirs = cluster_of(bytes)?;
        let packet = decode_packet(theirs, bytes, &self.context.identity.secret.borrow()).ok()?;
        packet.sender_address(me)?;
        Some(NodeRejection::SecondCluster { name: row.name.to_string(), ours, theirs })
    }

    fn on_request(&mut self, from: NodeId, request: MemberRequest, answer: oneshot::Sender<MemberResponse>) {
        self.last_request_id += 1;
        let id = MemberRequestId(self.last_request_id);
        self.pending_requests.insert(id, answer);
        self.handle(Input::Request { id, from, request });
    }

    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.membership.handle(self.clock.now(), input, &mut effects);
        self.execute(effects);
    }

    fn execute(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, transport, packet } => {
                    let nonce = entropy::random_bytes();
                    let bytes =
                        encode_packet(self.context.cluster, &packet, &self.context.identity.secret.borrow(), &nonce);
                    match transport {
                        // Packets may be lost, here too.
                        Transport::Udp => drop(self.socket.try_send_to(&bytes, to)),
                        Transport::Tcp => self.tcp_gossip.send(to, bytes),
                    }
                }
                Effect::Exchange { id, to, address, request } => {
                    let party = self.context.identity.clone();
                    self.tasks.spawn(async move {
                        let answer = exchange(&party, to, address, &request).await.map_err(|error| {
                            tracing::debug!(%address, %error, "an exchange with another node has failed");
                            let foreign = error.foreign_cluster().map(|theirs| ExchangeError::WrongCluster { theirs });
                            foreign.unwrap_or(ExchangeError::Timeout)
                        });
                        Input::Response { exchange: id, result: answer }
                    });
                }
                Effect::Respond { id, response: answer } => {
                    let waiting = self.pending_requests.remove(&id).expect("a message is answered once");
                    // The other node may be gone.
                    let _ = waiting.send(answer);
                }
                Effect::Persist(durable) => {
                    // Every change of the member table is written durably.
                    self.context.snapshot.send_modify(|shown| shown.members = Arc::new(durable.members.clone()));
                    let writer = Arc::clone(&self.context.persist);
                    self.tasks.spawn(async move {
                        let written = spawn_blocking(move || writer(&durable)).await;
                        let written = written.expect("a panic has ended the process already");
                        if let Err(error) = &written {
                            tracing::error!(%error, "the file \"cluster\" could not be written");
                        }
                        Input::Persisted(written.is_ok())
                    });
                }
                Effect::CommandDone { id, result: outcome } => {
                    let waiting = self.pending_commands.remove(&id).expect("an order is answered once");
                    // The operator may be gone.
                    let _ = waiting.send(outcome);
                }
                Effect::View(view) => self.on_view(view),
                Effect::Stop(refusal) => self.stop_reason = Some(refusal),
                Effect::Event(note) => {
                    if matches!(note, MembershipEvent::Rollback { .. }) {
                        self.context.metrics.member_rollbacks.increment(1);
                    }
                    log_event(note);
                }
            }
        }
    }

    /// Finds out whether the node holds data, if the membership needs to know and enough time has passed.
    fn start_data_check(&mut self) {
        let now = self.clock.instant();
        if self.is_checking_data
            || now < self.last_data_check + DATA_CHECK_INTERVAL
            || !self.membership.needs_data_report()
        {
            return;
        }
        (self.is_checking_data, self.last_data_check) = (true, now);
        let emptiness = Arc::clone(&self.context.is_empty);
        self.tasks.spawn(async move {
            loop {
                let emptiness = Arc::clone(&emptiness);
                let found = spawn_blocking(move || emptiness()).await.expect("a panic has ended the process already");
                match found {
                    Some(is_empty) => return Input::HasData(!is_empty),
                    // An unclear answer must not count as empty.
                    None => sleep(RETRY_DELAY).await,
                }
            }
        });
    }

    /// Looks up the names of missing members, and tells the others if the address of this node has changed.
    fn refresh_dns(&mut self) {
        let now = self.clock.instant();
        if now < self.last_dns_refresh + DNS_REFRESH_INTERVAL || !self.membership.has_down_member() {
            return;
        }
        self.last_dns_refresh = now;
        self.handle(Input::Seeds(self.context.join.addresses()));
        let own = self.membership.members().get(self.context.identity.node).map(|row| row.boot.address);
        let moved = own.and_then(|own| self.context.advertise.closest_address(own).filter(|address| *address != own));
        if let Some(address) = moved {
            tracing::info!(%address, "this node has another address now");
            self.handle(Input::AddressChanged(address));
        }
        self.context.join.refresh();
        self.context.advertise.refresh();
    }

    fn on_view(&mut self, view: Arc<View>) {
        self.context.metrics.record_view(&view);
        let answers = |node| view.member(node).is_some_and(|member| member.liveness != Liveness::Down);
        self.context.snapshot.send_modify(|shown| shown.clock_offsets.retain(|node, _| answers(*node)));
        self.unpublished_view = Some(view);
    }

    /// Passes the newest view to the cores, and finds out what the membership needs to know.
    fn run_housekeeping(&mut self) {
        if self.context.heartbeats.take_appended() {
            self.handle(Input::Appended);
        }
        self.start_data_check();
        self.refresh_dns();
        if let Some(view) = self.unpublished_view.take() {
            match self.context.workers.publish_view(&view) {
                Ok(()) => self.context.snapshot.send_modify(|shown| shown.view = Some(view)),
                Err(_no_room) => self.unpublished_view = Some(view),
            }
        }
    }
}

fn log_event(note: MembershipEvent) {
    match note {
        MembershipEvent::Liveness { name, liveness: Liveness::Up } => tracing::info!(%name, "a member is up"),
        MembershipEvent::Liveness { name, liveness: Liveness::Suspect } => {
            tracing::debug!(%name, "a member does not respond")
        }
        MembershipEvent::Liveness { name, liveness: Liveness::Down } => tracing::warn!(%name, "a member is down"),
        MembershipEvent::Staged { name } => tracing::info!(%name, "a node has joined"),
        MembershipEvent::ChangeCompleted { layout_id: stamp, nodes } => {
            let hash = format!("{:016x}", stamp.hash);
            tracing::info!(number = stamp.number, hash, nodes, "a new layout is in force");
        }
        MembershipEvent::ChangeStarted { layout_id: stamp, nodes } => {
            let hash = format!("{:016x}", stamp.hash);
            tracing::info!(number = stamp.number, hash, nodes, "a layout change has started");
        }
        MembershipEvent::StepCompleted { layout_id: stamp, completed: mark } => {
            let reached = format!("{mark:?}").to_lowercase();
            tracing::info!(number = stamp.number, reached, "the layout change has reached the next step");
        }
        MembershipEvent::ChangeSuperseded { layout_id: stamp } => {
            let number = stamp.number;
            tracing::warn!(number, "another node committed first: changes that its commit lacks are staged again");
        }
        MembershipEvent::InvalidLayout { layout_id: stamp, rule } => {
            tracing::error!(number = stamp.number, %rule, "refused an invalid layout from a member");
        }
        MembershipEvent::JoinNeedsCommit => {
            tracing::warn!(
                "nodes have joined, but have no data yet: see `sloop cluster plan`, and start the transfer with \
                 `sloop cluster commit`"
            );
        }
        MembershipEvent::Rollback { name } => {
            tracing::error!(%name, "detected a rollback: a member was started from an old disk image");
        }
        MembershipEvent::WrongCluster { address, theirs } => {
            tracing::warn!(%address, cluster = %theirs, "a node of another cluster responds at a member's address");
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
        MembershipEvent::EventLoopStalled { delay: late } => {
            tracing::warn!(?late, "the control thread was paused: suspected nodes get more time to respond");
        }
        MembershipEvent::PersistFailed => tracing::warn!("retrying"),
    }
}

/// Opens the UDP port with the same number as the binary port.
pub fn bind(address: SocketAddr) -> Result<UdpSocket, BindError> {
    UdpSocket::bind(address).map_err(|cause| bind_error("listen", address, cause))
}
