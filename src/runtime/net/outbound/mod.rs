//! A worker's connection pool. It has one link to each peer, so the number of connections grows linearly with cores and
//! nodes. Links are dialed eagerly, so that the first request does not wait for a handshake, and reconnect with
//! exponential backoff.
//!
//! ```text
//!        the node joins the view             connected
//! (none) ───────────────────▶ Dialing ─────────────▶ Up
//!                              │   ▲                  │ EOF, error or timeout:
//!                       failed ▼   │ backoff expired  ▼ requests are lost
//!                              Down ◀──────────────────┘
//! ```
//! If a link is down or full, a request fails immediately without being sent. The shard then tries another peer, and
//! nothing queues up for an unresponsive one. The link to a member is closed if it leaves, or changes its address or
//! its number of cores.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::ids::PeerRequestId;
use sloop_replication::pause::Pauses;
use sloop_replication::peer::{RpcError, peer_request_bytes};
use sloop_replication::ring::{Liveness, Member, View};
use sloop_replication::shard::Health;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::timeouts::{
    CLOCK_PROBE_INTERVAL, DIAL_BACKOFF, DIAL_TIMEOUT, LINK_CHECK_INTERVAL, LINK_TIMEOUT, PING_INTERVAL,
};
use sloop_wire::types::{CoreId, Instant, NodeId};

use self::peer::{DialState, Peer, first_probe_delay, linked_core, probe_interval};
use super::dial::DialRequest;
use super::lane::Lane;
use super::link::{Link, OutboundRequest, ReceivedResponse};
use crate::metrics::heartbeat::LinkState;
use crate::metrics::worker::{PeerMetrics, WorkerMetrics};

/// How long a link that has been replaced may take to finish its requests.
const REPLACED_LINK_TIMEOUT: Duration = DEFAULT_TIMEOUT.saturating_mul(2);

/// A lane accepts requests until it buffers this many bytes, or half of the pool's limit if that is more.
const MAX_QUEUED_BYTES: usize = 16 * 1024 * 1024;

/// Bytes that each lane may buffer even if the pool's limit has been reached, so that a peer that stops reading cannot
/// block requests to other peers.
const GUARANTEED_QUEUED_BYTES: usize = 256 * 1024;

/// Bytes beyond the pool's limit up to which an empty lane accepts a request of any size. A large write thus reaches
/// the fast replicas while earlier ones are still queued for a slow replica.
const EMPTY_LANE_HEADROOM_BYTES: usize = 32 * 1024 * 1024;

/// Maximum number of peers with their own metric label. Labels are never removed, so any further peers share one label.
const MAX_PEER_LABELS: usize = 1_000;
const OVERFLOW_LABEL: &str = "(other)";

/// All links of one worker.
pub struct LinkPool {
    me: CoreId,
    peers: BTreeMap<NodeId, Peer>,
    /// The next reconnect or dial timeout of each link that is not up.
    due: BTreeSet<(Instant, NodeId)>,
    dial_requests: flume::Sender<DialRequest>,
    attempts: u64,
    /// The random seed for jitter.
    seed: u64,
    backoffs: u64,
    /// Bytes buffered on all links together.
    queued_bytes: usize,
    max_queued_bytes: usize,
    dirty: Vec<Rc<Link>>,
    /// Links that only finish their requests in flight, and since when.
    replaced: Vec<(Instant, Rc<Link>)>,
    checked_at: Instant,
    probe_interval: Duration,
    /// A copy of the shard's, for the send times of probes.
    pub pauses: Pauses,
    stall_timeout: Duration,
    metrics_by_name: BTreeMap<Arc<str>, Rc<PeerMetrics>>,
}

impl LinkPool {
    /// Creates an empty pool. All links together may buffer `max_queued_bytes`, plus a small guaranteed amount each.
    pub fn new(me: CoreId, dial_requests: flume::Sender<DialRequest>, max_queued_bytes: usize, seed: u64) -> LinkPool {
        LinkPool {
            me,
            peers: BTreeMap::new(),
            due: BTreeSet::new(),
            dial_requests,
            attempts: 0,
            seed,
            backoffs: 0,
            queued_bytes: 0,
            max_queued_bytes,
            dirty: Vec::new(),
            replaced: Vec::new(),
            checked_at: Instant::default(),
            probe_interval: Duration::ZERO,
            pauses: Pauses::default(),
            stall_timeout: LINK_TIMEOUT,
            metrics_by_name: BTreeMap::new(),
        }
    }

    /// Applies a new cluster view. Returns the requests that were in flight to members that have left or changed.
    pub fn on_view(&mut self, now: Instant, view: &View, metrics: &WorkerMetrics) -> Vec<PeerRequestId> {
        let is_unchanged = |peer: &Peer| {
            let member = view.member(peer.member.node).filter(|member| !member.is_removed);
            member.is_some_and(|member| member.address == peer.member.address && member.cores == peer.member.cores)
        };
        let removed: Vec<Peer> =
            self.peers.extract_if(.., |_, peer| !is_unchanged(peer)).map(|(_, peer)| peer).collect();
        let lost = removed.iter().flat_map(|peer| self.remove_peer(peer)).collect();
        let local_cores = view.member(view.me).map_or(1, |me| me.cores.count);
        self.probe_interval = probe_interval(view.members.len().saturating_sub(1), local_cores);
        for member in view.members.iter().filter(|member| member.node != view.me && !member.is_removed) {
            match self.peers.get_mut(&member.node) {
                Some(peer) => {
                    let has_recovered = peer.member.liveness == Liveness::Down && member.liveness != Liveness::Down;
                    peer.member = member.clone();
                    if has_recovered {
                        self.dial_now(now, member.node);
                    }
                }
                None => self.add_peer(now, member, (view.me, local_cores), metrics),
            }
        }
        lost
    }

    /// Dials all links again, because the cluster secret has changed. Each stays in use until its replacement is up, so
    /// that a rotation fails no request.
    pub fn renew(&mut self, now: Instant) {
        for node in Vec::from_iter(self.peers.keys().copied()) {
            self.dial(now, node);
        }
    }

    /// Buffers a request for a peer.
    ///
    /// # Errors
    /// [`RpcError::NotConnected`] if the link is down, or [`RpcError::NotAccepted`] if it is full.
    pub fn request(&mut self, now: Instant, to: NodeId, outbound: &OutboundRequest<'_>) -> Result<(), RpcError> {
        let peer = self.peers.get(&to).ok_or(RpcError::NotConnected)?;
        let sent = match peer.link() {
            Some(link) => self.enqueue(now, &Rc::clone(link), outbound),
            None => Err(RpcError::NotConnected),
        };
        let metrics = &self.peers[&to].metrics;
        match sent {
            Ok(bytes) => metrics.traffic(outbound.traffic).on_sent(bytes),
            Err(_) => metrics.requests_not_sent.increment(1),
        }
        sent.map(drop)
    }

    /// Buffers a request on a link, and returns its size in bytes.
    fn enqueue(&mut self, now: Instant, link: &Rc<Link>, outbound: &OutboundRequest<'_>) -> Result<usize, RpcError> {
        let bytes = peer_request_bytes(outbound.request);
        let lane = Lane::of_request(outbound.traffic, bytes);
        if link.is_closed() {
            return Err(RpcError::NotConnected);
        }
        if link.is_full() {
            return Err(RpcError::NotAccepted);
        }
        if !self.has_capacity(link, lane, bytes) {
            // Requests are normally sent at the end of the iteration, but sending now may free enough space.
            self.send(link);
            if link.is_closed() {
                return Err(RpcError::NotConnected);
            }
            if !self.has_capacity(link, lane, bytes) {
                return Err(RpcError::NotAccepted);
            }
        }
        let bytes = link.enqueue(now, lane, outbound).map_err(|error| {
            tracing::warn!(node = %link.to.0, %error, "cannot send a request to a peer");
            RpcError::NotAccepted
        })?;
        self.on_buffered(link, bytes);
        Ok(bytes)
    }

    fn on_buffered(&mut self, link: &Rc<Link>, bytes: usize) {
        self.queued_bytes += bytes;
        if bytes > 0 && link.mark_dirty() {
            self.dirty.push(Rc::clone(link));
        }
    }

    fn has_capacity(&self, link: &Link, lane: Lane, bytes: usize) -> bool {
        match link.stream(lane).unsent_bytes() {
            unsent if unsent + bytes <= GUARANTEED_QUEUED_BYTES => true,
            0 => self.queued_bytes < self.max_queued_bytes.saturating_add(EMPTY_LANE_HEADROOM_BYTES),
            unsent => {
                unsent < MAX_QUEUED_BYTES.max(self.max_queued_bytes / 2) && self.queued_bytes < self.max_queued_bytes
            }
        }
    }

    /// Records a response in the peer's metrics.
    pub fn on_response(&self, link: &Link, received: &ReceivedResponse) {
        if let Some(peer) = self.peers.get(&link.to.0) {
            peer.metrics.traffic(received.traffic).on_received(received.bytes);
        }
    }

    /// Returns whether the pool is still waiting for the result of this attempt.
    pub fn is_dialing(&self, node: NodeId, attempt: u64) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.attempt == Some(attempt))
    }

    /// Installs a newly connected link, and probes both lanes. [`LinkPool::is_dialing`] must be true for its attempt.
    pub fn on_up(&mut self, now: Instant, link: &Rc<Link>) {
        let (node, _) = link.to;
        self.set_due(node, None);
        let peer = self.peer(node);
        peer.attempt = None;
        match std::mem::replace(&mut peer.dial_state, DialState::Up(Rc::clone(link))) {
            DialState::Up(replaced) => self.replaced.push((now, replaced)),
            DialState::Down | DialState::Dialing => peer.metrics.links.increment(1),
        }
        for lane in Lane::ALL {
            self.on_buffered(link, link.enqueue_probe(now, &self.pauses, lane, true));
        }
    }

    /// Returns the state of the link to each peer, sorted by node.
    pub fn states(&self) -> impl Iterator<Item = (NodeId, LinkState)> + Clone {
        self.peers.iter().map(|(node, peer)| (*node, peer.state()))
    }

    /// Shortens the reconnect backoff for a peer that has just connected to this worker, since it is probably up again.
    pub fn on_accepted(&mut self, now: Instant, node: NodeId) {
        let Some(peer) = self.peers.get(&node) else { return };
        let soon = now + DIAL_BACKOFF.min / 2;
        if matches!(peer.dial_state, DialState::Down) && peer.due.is_some_and(|due| due > soon) {
            self.set_due(node, Some(soon));
        }
    }

    /// Schedules a reconnect for a closed link, and returns the requests that were in flight on it.
    pub fn on_lost(&mut self, now: Instant, link: &Rc<Link>) -> Vec<PeerRequestId> {
        self.send(link);
        let (node, _) = link.to;
        if let Some(peer) = self.peers.get_mut(&node)
            && peer.link().is_some_and(|up| Rc::ptr_eq(up, link))
        {
            if now.since(link.connected_at) > LINK_TIMEOUT {
                peer.failures = 0;
            }
            peer.metrics.links.decrement(1);
            peer.metrics.links_lost.increment(1);
            self.on_failed(now, node);
        }
        link.take_in_flight()
    }

    /// Redials links whose backoff has expired, sends probes, and closes links that have stalled. `health` returns a
    /// peer's health and p99 read latency, for the metrics.
    pub fn on_tick(&mut self, now: Instant, health: impl Fn(NodeId) -> (Health, Duration)) {
        while let Some(&(_, node)) = self.due.first().filter(|(due, _)| *due <= now) {
            match self.peer(node).dial_state {
                DialState::Down => self.dial(now, node),
                DialState::Dialing | DialState::Up(_) => self.on_dial_failed(node),
            }
        }
        let is_done = |(since, link): &mut (Instant, Rc<Link>)| {
            link.in_flight() == 0 || now.since(*since) > REPLACED_LINK_TIMEOUT
        };
        self.replaced.extract_if(.., is_done).for_each(|(_, link)| link.close());
        if now.since(self.checked_at) < LINK_CHECK_INTERVAL {
            return;
        }
        self.checked_at = now;
        let mut probed = Vec::new();
        for (node, peer) in &mut self.peers {
            peer.close_stalled_link(now, self.stall_timeout);
            if let Some((link, lane)) = peer.next_probe(now, self.probe_interval) {
                probed.push((Rc::clone(link), link.enqueue_probe(now, &self.pauses, lane, true)));
            }
            probed.extend(peer.link().map(|link| (Rc::clone(link), link.probe_silent_lanes(now, &self.pauses))));
            peer.publish_metrics();
            peer.metrics.set_health(health(*node));
        }
        for (link, bytes) in probed {
            self.on_buffered(&link, bytes);
        }
        self.probe_clock(now);
    }

    /// Sends a small probe, whose echo shows whether this node's clock has stood still. The links take turns, because a
    /// new one cannot tell, and neither can a peer that was frozen too.
    fn probe_clock(&mut self, now: Instant) {
        let lane = Lane::Requests;
        let links = self.peers.values().filter_map(Peer::link);
        let next = links.filter_map(|link| Some((link.echoed_probe_sent_at(lane)?, link))).min_by_key(|(at, _)| *at);
        if let Some((probed_at, link)) = next
            && now.since(probed_at) >= CLOCK_PROBE_INTERVAL
        {
            let link = Rc::clone(link);
            self.on_buffered(&link, link.enqueue_probe(now, &self.pauses, lane, false));
        }
    }

    /// Sends the requests of this iteration, with one system call per lane.
    pub fn flush(&mut self) {
        let mut dirty = std::mem::take(&mut self.dirty);
        for link in dirty.drain(..) {
            self.send(&link);
        }
        self.dirty = dirty;
    }

    /// Writes the buffered requests of a link until its sockets are full.
    pub fn send(&mut self, link: &Rc<Link>) {
        self.queued_bytes -= link.send();
    }

    /// Returns whether requests are waiting for [`LinkPool::flush`].
    pub fn has_requests(&self) -> bool {
        !self.dirty.is_empty()
    }

    fn add_peer(&mut self, now: Instant, member: &Member, (me, local_cores): (NodeId, u16), metrics: &WorkerMetrics) {
        let core = linked_core((me, self.me), local_cores, member.cores.count);
        let next_probe_at = now + first_probe_delay(self.probe_interval, (self.me, local_cores), self.peers.len());
        let metrics = self.metrics_of(&member.name, metrics);
        self.peers.insert(member.node, Peer::new(member.clone(), core, next_probe_at, metrics));
        self.dial_now(now, member.node);
    }

    fn metrics_of(&mut self, name: &Arc<str>, metrics: &WorkerMetrics) -> Rc<PeerMetrics> {
        let has_label = self.metrics_by_name.len() < MAX_PEER_LABELS || self.metrics_by_name.contains_key(name);
        let label = if has_label { Arc::clone(name) } else { OVERFLOW_LABEL.into() };
        Rc::clone(self.metrics_by_name.entry(label).or_insert_with_key(|label| Rc::new(metrics.peer(label))))
    }

    /// Dials a peer if its link is down, ignoring the backoff.
    fn dial_now(&mut self, now: Instant, node: NodeId) {
        let peer = self.peer(node);
        if matches!(peer.dial_state, DialState::Down) {
            peer.failures = 0;
            self.dial(now, node);
        }
    }

    /// Closes a peer's link, and returns its requests in flight. A pending dial result will be dropped as stale.
    fn remove_peer(&mut self, peer: &Peer) -> Vec<PeerRequestId> {
        if let Some(due) = peer.due {
            self.due.remove(&(due, peer.member.node));
        }
        peer.metrics.requests_in_flight.set(0);
        peer.metrics.queued_bytes.set(0);
        let Some(link) = peer.link() else { return Vec::new() };
        let lost = link.take_in_flight();
        link.close();
        self.send(link);
        peer.metrics.links.decrement(1);
        peer.metrics.links_lost.increment(1);
        lost
    }

    fn dial(&mut self, now: Instant, node: NodeId) {
        self.attempts += 1;
        let (from, attempt) = (self.me, self.attempts);
        let peer = self.peer(node);
        peer.attempt = Some(attempt);
        peer.dialed_at = now;
        if matches!(peer.dial_state, DialState::Down) {
            peer.dial_state = DialState::Dialing;
        }
        let Member { address, cores, .. } = peer.member;
        let request = DialRequest { from, attempt, node, address, cores, core: peer.core, failures: peer.failures };
        // If the dialer has exited, or its result finds the mailbox full, this request times out like any other.
        let _ = self.dial_requests.send(request);
        // Otherwise the dialer gives up first, and frees the attempt's descriptors for the next one.
        self.set_due(node, Some(now + DIAL_TIMEOUT + PING_INTERVAL));
    }

    /// Handles a dial request that has failed. A link that it was to replace is closed.
    pub fn on_dial_failed(&mut self, node: NodeId) {
        let dialed_at = self.peer(node).dialed_at;
        let Some(link) = self.peer(node).link() else { return self.on_failed(dialed_at, node) };
        link.close();
        self.set_due(node, None);
    }

    /// Marks a link as down after a failed attempt or a lost connection, and schedules a reconnect. The backoff counts
    /// from `since`, so that an attempt that was stuck has already served it.
    fn on_failed(&mut self, since: Instant, node: NodeId) {
        self.backoffs += 1;
        let jitter = seahash::hash(&[self.seed, self.backoffs].map(u64::to_le_bytes).concat());
        let peer = self.peer(node);
        peer.dial_state = DialState::Down;
        peer.attempt = None;
        let wait = backoff(peer.failures, jitter);
        peer.failures = peer.failures.saturating_add(1);
        self.set_due(node, Some(since + wait));
    }

    fn peer(&mut self, node: NodeId) -> &mut Peer {
        self.peers.get_mut(&node).expect("the link belongs to a known peer")
    }

    fn set_due(&mut self, node: NodeId, due: Option<Instant>) {
        let before = std::mem::replace(&mut self.peer(node).due, due);
        if let Some(before) = before {
            self.due.remove(&(before, node));
        }
        if let Some(due) = due {
            self.due.insert((due, node));
        }
    }
}

/// Returns the backoff after a failed attempt, given the number of earlier `failures`. Half of the delay is jitter,
/// which keeps nodes from reconnecting all at once.
fn backoff(failures: u32, jitter: u64) -> Duration {
    let max_backoff = DIAL_BACKOFF.delay(failures.saturating_add(1));
    let half = max_backoff / 2;
    half + Duration::from_nanos(jitter % u64::try_from(half.as_nanos()).expect("a second or less").max(1))
}

mod peer;
#[cfg(test)]
mod tests;
