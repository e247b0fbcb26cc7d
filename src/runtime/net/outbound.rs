//! The links of a core: one to each core of each other member. The core connects ahead of time, so that the first
//! request finds a link.
//!
//! ```text
//!        a view names the node               connected
//! (none) ───────────────────▶ Dialing ─────────────▶ Up
//!                              │   ▲                  │ end, error, timeout:
//!                       failed ▼   │ back-off over    ▼ requests are lost
//!                              Down ◀──────────────────┘
//! ```
//! Without a link, or without room on it, a request fails at once and is not sent: the shard asks another peer, and
//! nothing queues for a peer that does not respond. The links of a member end if it leaves, or changes its address or
//! its number of cores.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::codec::peer::peer_request_bytes;
use sloop_protocol::ids::PeerRequestId;
use sloop_protocol::peer::{PeerResponse, RpcError};
use sloop_protocol::ring::{Liveness, Member, View};
use sloop_protocol::shard::Health;
use sloop_wire::ring::Partition;
use sloop_wire::types::{CoreId, Instant, NodeId};

use super::dial::DialRequest;
use super::link::{End, Link, Question, ReceivedResponse};
use super::probe::{Action, Prober};
use crate::metrics::heartbeat::LinkState;
use crate::metrics::worker::{CoreMetrics, PeerMetrics};

/// Pauses between two attempts to connect. They double after each failure. Jitter keeps nodes from
/// reconnecting all at once.
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(50);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// A dial request without a result for this long never gets one: the mailbox was full, or the dialer is gone.
const DIAL_MAX: Duration = Duration::from_secs(10);

/// After a link that lasted this long, the back-off starts anew.
const GOOD_AGE: Duration = Duration::from_secs(2);

/// Bytes of requests that wait on one link. A single larger request may wait alone.
const QUEUED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// This many bytes may wait on each link, whatever waits on others. So a peer that does not read affects no other.
const QUEUED_BYTES_OWN: usize = 256 * 1024;

/// Time between two checks for silent links.
const LOOK: Duration = Duration::from_millis(250);

/// The number of peers with their own labels in metrics; later ones share a label. Names come and go, but labels stay.
const NAMES_MAX: usize = 1_000;
const NAME_OF_OTHERS: &str = "(other)";

/// All links of one core.
pub struct Links {
    me: CoreId,
    peers: BTreeMap<NodeId, Peer>,
    /// When to connect again, or to give up a dial request.
    due: BTreeSet<(Instant, End)>,
    dial_requests: flume::Sender<DialRequest>,
    attempts: u64,
    /// The random seed for jitter.
    seed: u64,
    waits: u64,
    /// Bytes that wait on all links.
    queued_bytes: usize,
    queued_bytes_max: usize,
    dirty: Vec<Rc<Link>>,
    looked: Instant,
    counted: BTreeMap<Arc<str>, Rc<PeerMetrics>>,
}

struct Peer {
    member: Member,
    /// One for each core of the member.
    lines: Vec<Line>,
    prober: Prober,
    metrics: Rc<PeerMetrics>,
}

/// The connection to one core, in any state.
struct Line {
    state: State,
    /// Failed attempts since the last success.
    failures: u32,
    /// Its entry in `due`.
    due: Option<Instant>,
}

enum State {
    Down,
    Dialing { attempt: u64 },
    Up(Rc<Link>),
}

impl Links {
    /// No links. On all links together `queued_bytes_max` may wait, and a little on each.
    pub fn new(me: CoreId, dial_requests: flume::Sender<DialRequest>, queued_bytes_max: usize, seed: u64) -> Links {
        Links {
            me,
            peers: BTreeMap::new(),
            due: BTreeSet::new(),
            dial_requests,
            attempts: 0,
            seed,
            waits: 0,
            queued_bytes: 0,
            queued_bytes_max,
            dirty: Vec::new(),
            looked: Instant::default(),
            counted: BTreeMap::new(),
        }
    }

    /// The view of the cluster has changed. Returns the requests that are lost because members left or changed.
    pub fn on_view(&mut self, now: Instant, view: &View, metrics: &CoreMetrics) -> Vec<PeerRequestId> {
        let stays = |peer: &Peer| {
            let member = view.member(peer.member.node);
            member.is_some_and(|member| member.address == peer.member.address && member.cores == peer.member.cores)
        };
        let gone: Vec<Peer> = self.peers.extract_if(.., |_, peer| !stays(peer)).map(|(_, peer)| peer).collect();
        let lost = gone.into_iter().flat_map(|peer| self.drop_peer(peer)).collect();
        for member in view.members.iter().filter(|member| member.node != view.me) {
            match self.peers.get_mut(&member.node) {
                Some(peer) => {
                    let is_back = peer.member.liveness == Liveness::Down && member.liveness != Liveness::Down;
                    peer.member = member.clone();
                    if is_back {
                        self.hurry(now, member.node);
                    }
                }
                None => self.begin_peer(now, member, metrics),
            }
        }
        lost
    }

    /// Sends a request. Fails if there is no link ([`RpcError::NotConnected`]), or no room ([`RpcError::NotAccepted`]).
    pub fn request(
        &mut self,
        now: Instant,
        (to, partition): (NodeId, Partition),
        question: &Question<'_>,
    ) -> Result<(), RpcError> {
        let peer = self.peers.get(&to).ok_or(RpcError::NotConnected)?;
        let sent = match &peer.lines[peer.member.cores.core_of(partition).index()].state {
            State::Up(link) => self.put(now, &Rc::clone(link), question),
            State::Down | State::Dialing { .. } => Err(RpcError::NotConnected),
        };
        let metrics = &self.peers[&to].metrics;
        match sent {
            Ok(bytes) => metrics.traffic(question.traffic).on_sent(bytes),
            Err(_) => metrics.requests_not_sent.increment(1),
        }
        sent.map(drop)
    }

    /// Returns the size of the request in bytes.
    fn put(&mut self, now: Instant, link: &Rc<Link>, question: &Question<'_>) -> Result<usize, RpcError> {
        let bytes = peer_request_bytes(question.request);
        if link.is_closed() {
            return Err(RpcError::NotConnected);
        }
        if link.is_full() {
            return Err(RpcError::NotAccepted);
        }
        if !self.has_room(link, bytes) {
            // The requests of a turn are sent at its end. Large ones may be sent earlier.
            self.send(link);
            if link.is_closed() {
                return Err(RpcError::NotConnected);
            }
            if !self.has_room(link, bytes) {
                return Err(RpcError::NotAccepted);
            }
        }
        let bytes = link.put(now, question).map_err(|error| {
            tracing::warn!(node = %link.to().0, %error, "cannot send a request to a peer");
            RpcError::NotAccepted
        })?;
        self.queued_bytes += bytes;
        if link.becomes_dirty() {
            self.dirty.push(Rc::clone(link));
        }
        Ok(bytes)
    }

    fn has_room(&self, link: &Link, bytes: usize) -> bool {
        let (own, all) = (link.waiting_bytes(), self.queued_bytes);
        let fits = |waiting: usize, max: usize| waiting == 0 || waiting + bytes <= max;
        own + bytes <= QUEUED_BYTES_OWN || (fits(own, QUEUED_BYTES_MAX) && fits(all, self.queued_bytes_max))
    }

    /// Counts a response. The duration of forwarded requests says more about other nodes than about this peer.
    pub fn on_response(&self, link: &Link, received: &ReceivedResponse) {
        let Some(peer) = self.peers.get(&link.to().0) else { return };
        peer.metrics.traffic(received.traffic).on_received(received.bytes);
        if !matches!(received.response, Ok(PeerResponse::Outcome(_)) | Err(_)) {
            peer.metrics.round_trip_seconds.record(received.took);
        }
    }

    /// Whether the core waits for the result of this attempt.
    pub fn waits_for(&self, (node, core): End, attempt: u64) -> bool {
        let line = self.peers.get(&node).and_then(|peer| peer.lines.get(core.index()));
        line.is_some_and(|line| matches!(line.state, State::Dialing { attempt: ours } if ours == attempt))
    }

    pub fn on_up(&mut self, link: &Rc<Link>) {
        let (node, core) = link.to();
        self.set_due(link.to(), None);
        let peer = self.peers.get_mut(&node).expect("it was waited for");
        peer.lines[core.index()].state = State::Up(Rc::clone(link));
        peer.metrics.links.increment(1);
    }

    /// The state of the links to each peer, sorted by node.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, LinkState)> + Clone {
        self.peers.iter().map(|(node, peer)| (*node, peer.state()))
    }

    /// A probe has returned on this link.
    pub fn on_probe(&mut self, now: Instant, link: &Link) {
        if let Some(peer) = self.peers.get_mut(&link.to().0) {
            peer.prober.on_returned(now, peer.lines.len());
        }
    }

    /// A peer has connected to this core, so it is probably back: cuts short the back-off of the links to it.
    pub fn on_accepted(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get(&node) else { return };
        let soon = now + BACKOFF_MIN;
        let is_waiting = |line: &Line| matches!(line.state, State::Down) && line.due.is_some_and(|due| due > soon);
        let lines = (0..).map(CoreId).zip(&peer.lines);
        let waiting: Vec<CoreId> = lines.filter(|(_, line)| is_waiting(line)).map(|(core, _)| core).collect();
        for core in waiting {
            self.set_due((node, core), Some(soon));
        }
    }

    /// A link has ended. Returns the requests that are lost with it.
    pub fn on_lost(&mut self, now: Instant, link: &Rc<Link>) -> Vec<PeerRequestId> {
        self.send(link);
        let (node, core) = link.to();
        if let Some(peer) = self.peers.get_mut(&node)
            && let Some(line) = peer.lines.get_mut(core.index())
            && matches!(&line.state, State::Up(up) if Rc::ptr_eq(up, link))
        {
            peer.metrics.links.decrement(1);
            peer.metrics.links_lost.increment(1);
            peer.prober.on_lost(core.index());
            if now.since(link.begun) > GOOD_AGE {
                line.failures = 0;
            }
            self.on_failed(now, (node, core));
        }
        link.take_in_flight()
    }

    /// Connects again where that is due, and ends silent links. `health` says how a peer responds.
    pub fn on_tick(&mut self, now: Instant, health: impl Fn(NodeId) -> (Health, Duration)) {
        while let Some(&(_, to)) = self.due.first().filter(|(due, _)| *due <= now) {
            match self.line(to).state {
                State::Down => self.dial(now, to),
                State::Dialing { .. } => self.on_failed(now, to),
                State::Up(_) => unreachable!("a line that is up is not due"),
            }
        }
        self.probe(now);
        if now.since(self.looked) >= LOOK {
            self.looked = now;
            for (node, peer) in &self.peers {
                peer.look(now);
                peer.metrics.show_health(health(*node));
            }
        }
    }

    /// Queues the probes that are due.
    fn probe(&mut self, now: Instant) {
        let peers = self.peers.len();
        for peer in self.peers.values_mut() {
            let State::Up(link) = &peer.lines[peer.prober.line].state else { continue };
            match peer.prober.poll(now, link.read_at(), peers) {
                Action::Send => {
                    self.queued_bytes += link.put_probe();
                    if link.becomes_dirty() {
                        self.dirty.push(Rc::clone(link));
                    }
                }
                // Requests in flight may still succeed. If they do not, the link ends as silent.
                Action::Reconnect if link.in_flight() == 0 => link.close(),
                Action::Reconnect | Action::Wait => {}
            }
        }
    }

    /// Sends the requests of this turn, with one send for each link.
    pub fn flush(&mut self) {
        let mut dirty = std::mem::take(&mut self.dirty);
        for link in dirty.drain(..) {
            self.send(&link);
        }
        self.dirty = dirty;
    }

    /// Sends the waiting requests of a link until its socket is full.
    pub fn send(&mut self, link: &Rc<Link>) {
        self.queued_bytes -= link.send();
    }

    /// Whether requests wait for the end of the turn.
    pub fn has_requests(&self) -> bool {
        !self.dirty.is_empty()
    }

    fn begin_peer(&mut self, now: Instant, member: &Member, metrics: &CoreMetrics) {
        let lines = (0..member.cores.count).map(|_| Line { state: State::Down, failures: 0, due: None }).collect();
        let metrics = self.metrics_of(&member.name, metrics);
        // The cores of this node start at different links, so that together they cover the peer's cores soon.
        let prober = Prober::new(self.me.index() % usize::from(member.cores.count));
        self.peers.insert(member.node, Peer { member: member.clone(), lines, prober, metrics });
        self.hurry(now, member.node);
    }

    fn metrics_of(&mut self, name: &Arc<str>, metrics: &CoreMetrics) -> Rc<PeerMetrics> {
        let is_new = !self.counted.contains_key(name);
        let name = if is_new && NAMES_MAX <= self.counted.len() { NAME_OF_OTHERS.into() } else { Arc::clone(name) };
        let made = |name: &str| Rc::new(metrics.peer(name));
        Rc::clone(self.counted.entry(name).or_insert_with_key(|name| made(name)))
    }

    /// Connects to all cores of a peer that have no link, without waiting for the back-off.
    fn hurry(&mut self, now: Instant, node: NodeId) {
        let peer = self.peers.get_mut(&node).expect("it is in the view");
        let mut down = vec![];
        for (core, line) in (0..).map(CoreId).zip(&mut peer.lines) {
            if matches!(line.state, State::Down) {
                line.failures = 0;
                down.push((node, core));
            }
        }
        down.into_iter().for_each(|to| self.dial(now, to));
    }

    /// The result of its dial request will be late.
    fn drop_peer(&mut self, peer: Peer) -> Vec<PeerRequestId> {
        let mut lost = vec![];
        for (core, line) in (0..).map(CoreId).zip(peer.lines) {
            if let Some(due) = line.due {
                self.due.remove(&(due, (peer.member.node, core)));
            }
            if let State::Up(link) = line.state {
                lost.extend(link.take_in_flight());
                link.close();
                self.send(&link);
                peer.metrics.links.decrement(1);
                peer.metrics.links_lost.increment(1);
            }
        }
        peer.metrics.requests_in_flight.set(0);
        peer.metrics.queued_bytes.set(0);
        lost
    }

    fn dial(&mut self, now: Instant, to: End) {
        self.attempts += 1;
        let (from, attempt) = (self.me, self.attempts);
        let peer = self.peers.get_mut(&to.0).expect("a line that is due is one of a peer");
        let line = &mut peer.lines[to.1.index()];
        line.state = State::Dialing { attempt };
        let (address, cores, failures) = (peer.member.address, peer.member.cores, line.failures);
        // If the dialer is gone, this request times out like any other.
        let _ =
            self.dial_requests.send(DialRequest { from, attempt, node: to.0, address, cores, core: to.1, failures });
        self.set_due(to, Some(now + DIAL_MAX));
    }

    /// An attempt to connect has failed, or a link has ended: the core connects again after a pause.
    pub fn on_failed(&mut self, now: Instant, to: End) {
        self.waits += 1;
        let jitter = seahash::hash(&[self.seed, self.waits].map(u64::to_le_bytes).concat());
        let line = self.line(to);
        line.state = State::Down;
        let wait = backoff(line.failures, jitter);
        line.failures = line.failures.saturating_add(1);
        self.set_due(to, Some(now + wait));
    }

    fn line(&mut self, (node, core): End) -> &mut Line {
        &mut self.peers.get_mut(&node).expect("it is a peer's").lines[core.index()]
    }

    fn set_due(&mut self, to: End, due: Option<Instant>) {
        let before = std::mem::replace(&mut self.line(to).due, due);
        if let Some(before) = before {
            self.due.remove(&(before, to));
        }
        self.due.extend(due.map(|due| (due, to)));
    }
}

impl Peer {
    fn state(&self) -> LinkState {
        let state = |line: &Line| match line.state {
            State::Up(_) => self.prober.state(),
            _ if line.failures == 0 => LinkState::Connecting,
            _ => LinkState::Disconnected,
        };
        self.lines.iter().map(state).max().unwrap_or(LinkState::Connecting)
    }

    fn look(&self, now: Instant) {
        let (mut requests_in_flight, mut bytes) = (0, 0);
        for line in &self.lines {
            let State::Up(link) = &line.state else { continue };
            requests_in_flight += link.in_flight();
            bytes += link.waiting_bytes();
            if link.is_silent(now) {
                tracing::info!(node = %self.member.name, core = %link.to().1, "closed the connection to a silent peer");
                link.close();
            }
        }
        self.metrics.requests_in_flight.set(requests_in_flight as f64);
        self.metrics.queued_bytes.set(bytes as f64);
    }
}

/// The pause after a failed attempt, with this many failures before it. Half of it is jitter.
fn backoff(failures: u32, jitter: u64) -> Duration {
    let longest = (2 * BACKOFF_MIN).saturating_mul(1 << failures.min(16)).min(BACKOFF_MAX);
    let half = longest / 2;
    half + Duration::from_nanos(jitter % u64::try_from(half.as_nanos()).expect("a second or less").max(1))
}

#[cfg(test)]
mod tests;
