//! Runs the membership of this node on the control thread: packets, exchanges, timers, and the file `cluster`.
//!
//! [`protocol::membership`](sloop_protocol::membership) makes all decisions. Slow operations are tasks of their own,
//! and their results come back as inputs. Packets are read before timers are checked.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::codec::gossip::{Dropped, PACKET_BYTES_MAX, cluster_of, decode_packet, encode_packet};
use sloop_protocol::membership::{
    Answer, Durable, Effect, Input, MemberRequest, MemberRequestId, Membership, MembershipConfig, Note, OrderId,
    Refusal, Transport, Unanswered,
};
use sloop_protocol::ring::{Liveness, View};
use sloop_runtime::clock::Clock;
use sloop_runtime::core::door::Door;
use sloop_runtime::core::mail::Notice;
use sloop_runtime::entropy;
use sloop_runtime::metrics::heartbeat::Heartbeats;
use sloop_wire::types::{ClusterId, Instant, NodeId};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::sleep;

use super::handshake::Party;
use super::listener::{BindError, refused};
use super::members::{Ordered, Received, Relays, Wanted, exchange};
use super::members_shown::MembersShown;
use super::metrics::Metrics;
use super::names::Names;

/// Packets that are read before other events are handled.
const PACKETS_A_TURN: usize = 64;

/// Delay before a view is offered again to a core that had no room for it.
const RETRY: Duration = Duration::from_millis(20);

/// How often the membership is told whether this node holds data, if it needs to know.
const HOLDINGS_PERIOD: Duration = Duration::from_secs(1);

/// How often names are looked up again while a member is missing.
const NAMES_PERIOD: Duration = Duration::from_secs(2);

/// Writes what the membership knows durably. Blocks.
pub(crate) type Writer = Arc<dyn Fn(&Durable) -> Result<(), String> + Send + Sync>;

/// Returns whether the node holds neither keys nor hints; `None` if its cores have not answered. Blocks.
pub(crate) type Emptiness = Arc<dyn Fn() -> Option<bool> + Send + Sync>;

pub struct Parts {
    pub socket: UdpSocket,
    pub party: Party,
    /// Names in `join`.
    pub join: Names,
    /// Name of this node, if it has one.
    pub advertise: Names,
    pub cluster: ClusterId,
    /// The clock of the cores: the membership tells them the time of the cluster by it.
    pub clock: Clock,
    pub door: Door,
    pub heartbeats: Arc<Heartbeats>,
    pub notices: flume::Receiver<Notice>,
    /// Messages of other members.
    pub messages: mpsc::Receiver<Received>,
    pub writer: Writer,
    pub orders: mpsc::Receiver<Wanted>,
    pub emptiness: Emptiness,
    pub metrics: Arc<Metrics>,
    /// Channel for the newest view and member table.
    pub shown: watch::Sender<MembersShown>,
}

/// A running membership.
pub struct Gossip {
    parts: Parts,
    socket: tokio::net::UdpSocket,
    relays: Relays,
    clock: Clock,
    membership: Membership,
    /// Slow operations. The result of each is an input.
    tasks: JoinSet<Input>,
    answers: BTreeMap<MemberRequestId, oneshot::Sender<Answer>>,
    requests: u64,
    ordered: BTreeMap<OrderId, oneshot::Sender<Ordered>>,
    orders: u64,
    /// A view that some core may not have yet.
    unshown: Option<Arc<View>>,
    /// Whether a task is finding out if the node holds data.
    counts: bool,
    /// When the last such task began.
    counted: Instant,
    /// When names were looked up last.
    looked_up: Instant,
    refusal: Option<Refusal>,
}

impl Gossip {
    /// Must run on the control thread.
    pub fn begin(parts: Parts, config: MembershipConfig) -> io::Result<Gossip> {
        parts.socket.set_nonblocking(true)?;
        let socket = tokio::net::UdpSocket::from_std(parts.socket.try_clone()?)?;
        let clock = parts.clock;
        let mut effects = Vec::new();
        let membership = Membership::begin(clock.now(), config, &mut effects);
        let mut gossip = Gossip {
            relays: Relays::new(parts.party.clone()),
            parts,
            socket,
            clock,
            membership,
            tasks: JoinSet::new(),
            answers: BTreeMap::new(),
            requests: 0,
            ordered: BTreeMap::new(),
            orders: 0,
            unshown: None,
            counts: false,
            counted: clock.instant(),
            looked_up: clock.instant(),
            refusal: None,
        };
        gossip.perform(effects);
        Ok(gossip)
    }

    /// Runs until the node must stop, and returns the reason.
    pub async fn work(&mut self) -> Refusal {
        loop {
            if let Some(refusal) = self.refusal.take() {
                return refusal;
            }
            self.settle();
            let due = self.membership.wakes_at();
            let now = self.clock.instant();
            let wait = due.map_or(HOLDINGS_PERIOD, |due| due.since(now)).min(HOLDINGS_PERIOD);
            let wait = if self.unshown.is_some() { wait.min(RETRY) } else { wait };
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
                    self.counts &= !matches!(ended, Input::Holds(_));
                    self.handle(ended);
                }
                Some(received) = self.parts.messages.recv() => match received {
                    Received::Request { from, request, answer } => self.on_request(from, request, answer),
                    Received::Packet(bytes) => self.on_packet(None, &bytes),
                },
                Some((order, answer)) = self.parts.orders.recv() => {
                    self.orders += 1;
                    let id = OrderId(self.orders);
                    self.ordered.insert(id, answer);
                    self.handle(Input::Order { id, order });
                }
                Ok(notice) = self.parts.notices.recv_async() => self.handle(match notice {
                    Notice::Compare(stamp) => Input::Differs(stamp),
                    Notice::Reached { core, stamp, step } => Input::Reached { core, stamp, step },
                }),
                () = sleep(wait) => {}
            }
            if self.membership.wakes_at().is_some_and(|due| due <= self.clock.instant()) {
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
        let mut buffer = [0; PACKET_BYTES_MAX + 1];
        for _ in 0..PACKETS_A_TURN {
            // An error of a UDP socket belongs to a packet that was sent earlier, and packets may be lost.
            let Ok((bytes, from)) = self.socket.try_recv_from(&mut buffer) else { return false };
            self.on_packet(Some(from), &buffer[..bytes]);
        }
        true
    }

    /// Handles a packet from this address, or from a TCP connection.
    fn on_packet(&mut self, from: Option<SocketAddr>, bytes: &[u8]) {
        let read = decode_packet(self.parts.cluster, bytes, &self.parts.party.secret.borrow());
        self.parts.metrics.gossip(read.as_ref().map(|_| ()).map_err(|dropped| *dropped));
        match read {
            Ok(packet) => {
                let transport = if from.is_some() { Transport::Udp } else { Transport::Tcp };
                let sender = packet.sender;
                // With TCP, the address of the sender is in the packet.
                if let Some(from) = from.or_else(|| packet.sender_address(self.parts.party.node)) {
                    self.handle(Input::Packet { from, transport, packet });
                }
                self.show_clock(sender);
            }
            Err(Dropped::Foreign) if self.refusal.is_none() => self.refusal = self.second_cluster(bytes),
            Err(_) => {}
        }
    }

    /// Shows operators how far the clock of a member is off.
    fn show_clock(&mut self, node: NodeId) {
        let Some(offset) = self.membership.clocks().offset(node) else { return };
        self.parts.shown.send_if_modified(|shown| {
            if let Some(member) = shown.view.as_ref().and_then(|view| view.member(node)) {
                self.parts.metrics.clock_offset(&member.name, offset);
                shown.clock_offsets.insert(node, offset);
            }
            // No receiver waits for this change.
            false
        });
    }

    /// Returns why the node must stop: it has founded a cluster alone, and is a member of another one.
    fn second_cluster(&self, bytes: &[u8]) -> Option<Refusal> {
        let (me, ours) = (self.parts.party.node, self.parts.cluster);
        let row = self.membership.rows().get(me).filter(|_| self.membership.rows().len() == 1)?;
        let theirs = cluster_of(bytes)?;
        let packet = decode_packet(theirs, bytes, &self.parts.party.secret.borrow()).ok()?;
        packet.sender_address(me)?;
        Some(Refusal::SecondCluster { name: row.name.to_string(), ours, theirs })
    }

    fn on_request(&mut self, from: NodeId, request: MemberRequest, answer: oneshot::Sender<Answer>) {
        self.requests += 1;
        let id = MemberRequestId(self.requests);
        self.answers.insert(id, answer);
        self.handle(Input::Request { id, from, request });
    }

    fn handle(&mut self, input: Input) {
        let mut effects = Vec::new();
        self.membership.handle(self.clock.now(), input, &mut effects);
        self.perform(effects);
    }

    fn perform(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, transport, packet } => {
                    let nonce = entropy::bytes();
                    let bytes = encode_packet(self.parts.cluster, &packet, &self.parts.party.secret.borrow(), &nonce);
                    match transport {
                        // Packets may be lost, here too.
                        Transport::Udp => drop(self.socket.try_send_to(&bytes, to)),
                        Transport::Tcp => self.relays.send(to, bytes),
                    }
                }
                Effect::Exchange { id, to, address, request } => {
                    let party = self.parts.party.clone();
                    self.tasks.spawn(async move {
                        let answer = exchange(&party, to, address, &request).await.map_err(|error| {
                            tracing::debug!(%address, %error, "an exchange with another node has failed");
                            let foreign = error.foreign().map(|theirs| Unanswered::Foreign { theirs });
                            foreign.unwrap_or(Unanswered::Silent)
                        });
                        Input::Answered { exchange: id, answer }
                    });
                }
                Effect::Answer { id, answer } => {
                    let waiting = self.answers.remove(&id).expect("a message is answered once");
                    // The other node may be gone.
                    let _ = waiting.send(answer);
                }
                Effect::Persist(durable) => {
                    // Every change of the member table is written durably.
                    self.parts.shown.send_modify(|shown| shown.rows = Arc::new(durable.rows.clone()));
                    let writer = Arc::clone(&self.parts.writer);
                    self.tasks.spawn(async move {
                        let written = spawn_blocking(move || writer(&durable)).await;
                        let written = written.expect("a panic has ended the process already");
                        if let Err(error) = &written {
                            tracing::error!(%error, "the file \"cluster\" could not be written");
                        }
                        Input::Persisted(written.is_ok())
                    });
                }
                Effect::Ordered { id, outcome } => {
                    let waiting = self.ordered.remove(&id).expect("an order is answered once");
                    // The operator may be gone.
                    let _ = waiting.send(outcome);
                }
                Effect::View(view) => self.show(view),
                Effect::Refuse(refusal) => self.refusal = Some(refusal),
                Effect::Note(note) => {
                    if matches!(note, Note::Rollback { .. }) {
                        self.parts.metrics.member_rollbacks.increment(1);
                    }
                    log(note);
                }
            }
        }
    }

    /// Finds out whether the node holds data, if the membership needs to know and enough time has passed.
    fn count(&mut self) {
        let now = self.clock.instant();
        if self.counts || now < self.counted + HOLDINGS_PERIOD || !self.membership.needs_holdings() {
            return;
        }
        (self.counts, self.counted) = (true, now);
        let emptiness = Arc::clone(&self.parts.emptiness);
        self.tasks.spawn(async move {
            loop {
                let emptiness = Arc::clone(&emptiness);
                let found = spawn_blocking(move || emptiness()).await.expect("a panic has ended the process already");
                match found {
                    Some(is_empty) => return Input::Holds(!is_empty),
                    // An unclear answer must not count as empty.
                    None => sleep(RETRY).await,
                }
            }
        });
    }

    /// Looks up the names of missing members, and tells the others if the address of this node has changed.
    fn look_up(&mut self) {
        let now = self.clock.instant();
        if now < self.looked_up + NAMES_PERIOD || !self.membership.has_down_member() {
            return;
        }
        self.looked_up = now;
        self.handle(Input::Seeds(self.parts.join.addresses()));
        let own = self.membership.rows().get(self.parts.party.node).map(|row| row.start.address);
        let moved = own.and_then(|own| self.parts.advertise.address_like(own).filter(|address| *address != own));
        if let Some(address) = moved {
            tracing::info!(%address, "this node has another address now");
            self.handle(Input::Moved(address));
        }
        self.parts.join.look_again();
        self.parts.advertise.look_again();
    }

    fn show(&mut self, view: Arc<View>) {
        self.parts.metrics.view(&view);
        let answers = |node| view.member(node).is_some_and(|member| member.liveness != Liveness::Down);
        self.parts.shown.send_modify(|shown| shown.clock_offsets.retain(|node, _| answers(*node)));
        self.unshown = Some(view);
    }

    /// Passes the newest view to the cores, and finds out what the membership needs to know.
    fn settle(&mut self) {
        if self.parts.heartbeats.take_appended() {
            self.handle(Input::Appended);
        }
        self.count();
        self.look_up();
        if let Some(view) = self.unshown.take() {
            match self.parts.door.show(&view) {
                Ok(()) => self.parts.shown.send_modify(|shown| shown.view = Some(view)),
                Err(_no_room) => self.unshown = Some(view),
            }
        }
    }
}

fn log(note: Note) {
    match note {
        Note::Liveness { name, liveness: Liveness::Up } => tracing::info!(%name, "a member is up"),
        Note::Liveness { name, liveness: Liveness::Suspect } => tracing::debug!(%name, "a member does not respond"),
        Note::Liveness { name, liveness: Liveness::Down } => tracing::warn!(%name, "a member is down"),
        Note::Staged { name } => tracing::info!(%name, "a node has joined"),
        Note::Layout { stamp, nodes } => {
            let hash = format!("{:016x}", stamp.hash);
            tracing::info!(number = stamp.number, hash, nodes, "a new layout is in force");
        }
        Note::Pending { stamp, nodes } => {
            let hash = format!("{:016x}", stamp.hash);
            tracing::info!(number = stamp.number, hash, nodes, "a layout change has started");
        }
        Note::Marked { stamp, mark } => {
            let reached = format!("{mark:?}").to_lowercase();
            tracing::info!(number = stamp.number, reached, "the layout change has reached the next step");
        }
        Note::Outdone { stamp } => {
            let number = stamp.number;
            tracing::warn!(number, "another node committed first: changes that its commit lacks are staged again");
        }
        Note::InvalidLayout { stamp, rule } => {
            tracing::error!(number = stamp.number, %rule, "refused an invalid layout from a member");
        }
        Note::HeldByData => {
            tracing::warn!(
                "nodes have joined, but have no data yet: see `sloop cluster plan`, and start the transfer with \
                 `sloop cluster commit`"
            );
        }
        Note::Rollback { name } => {
            tracing::error!(%name, "detected a rollback: a member was started from an old disk image");
        }
        Note::Foreign { address, theirs } => {
            tracing::warn!(%address, cluster = %theirs, "a node of another cluster responds at a member's address");
        }
        Note::UdpFails { name, address } => {
            let port = address.port();
            tracing::warn!(
                %name, %address,
                "UDP to a member is blocked, so gossip uses TCP. Open UDP port {port}, too (containers: -p \
                 {port}:{port}/udp)"
            );
        }
        Note::UdpWorks { name } => tracing::info!(%name, "UDP to a member works again"),
        Note::Late { late } => {
            tracing::warn!(?late, "the control thread was paused: suspected nodes get more time to respond");
        }
        Note::NotPersisted => tracing::warn!("retrying"),
    }
}

/// Opens the UDP port with the same number as the binary port.
pub fn bind(address: SocketAddr) -> Result<UdpSocket, BindError> {
    UdpSocket::bind(address).map_err(|cause| refused("listen", address, cause))
}
