//! The simulated network: latency, bandwidth, loss and duplication of messages, and when a sender detects a loss.

use std::time::Duration;

use bytes::Bytes;
use sloop_replication::ids::PeerRequestId;
use sloop_replication::limits::MIN_LARGE_SET_BYTES;
use sloop_replication::membership::Transport;
use sloop_replication::peer::RpcError;
use sloop_wire::types::CoreId;

use super::env::{Env, Slowdown};
use crate::coverage::CoveragePoint;
use crate::event::{CoreAddr, CoreEvent, Event, MembersEvent, NodeIndex, ReplyTo, WorldEvent};

/// Minimum and maximum time until a node detects a dead connection.
const DETECTION_TIME: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(4));

/// Time after which a link that has moved no byte fails its requests.
pub(super) const LINK_TIMEOUT: Duration = Duration::from_millis(2_500);

/// TCP's minimum retransmission timeout on Linux.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);

/// Round trips that it takes to open a connection.
const HANDSHAKE_RTTS: u32 = 2;

impl Env {
    /// Sends a request to a peer. Returns an error if the peer is down or the connection is congested. Only a
    /// `repeatable` request may be duplicated.
    pub(crate) fn send_request(
        &mut self,
        from: CoreAddr,
        to: (NodeIndex, CoreId),
        request: PeerRequestId,
        frame: Bytes,
        repeatable: bool,
    ) -> Option<RpcError> {
        let (node, core) = to;
        let (Some(pid), true) = (self.endpoints[node].pid, self.is_serving(node)) else {
            return Some(RpcError::NotConnected);
        };
        if self.network.congested.contains(&(from.node, node)) {
            self.coverage.hit(CoveragePoint::Congested);
            return Some(RpcError::NotAccepted);
        }
        let ticket = self.next_ticket();
        let reply_to = ReplyTo { addr: from, ticket, request };
        let addr = CoreAddr { node, pid, core };
        if self.is_lost(from.node, node) {
            // The sender detects the dead connection later.
            self.detect_loss(from, node, request);
            return None;
        }
        self.in_flight.entry(node).or_default().insert(ticket, reply_to);
        if self.is_stalled(from.node, node) {
            self.fail_request(from, node, request, LINK_TIMEOUT);
        }
        let delay = self.delay(from.node, node) + self.transmit(from.node, node, frame.len());
        if self.rng.per_mille(self.network.duplicate_per_mille) && repeatable {
            self.coverage.hit(CoveragePoint::Duplicated);
            let duplicate = ReplyTo { ticket: self.next_ticket(), ..reply_to };
            let later = delay + self.rng.duration(Duration::ZERO, self.network.max_delay);
            let frame = frame.clone();
            self.schedule(later, Event::Core(addr, CoreEvent::PeerRequest { reply_to: duplicate, frame }));
        }
        self.schedule(delay, Event::Core(addr, CoreEvent::PeerRequest { reply_to, frame }));
        None
    }

    /// Sends a response to a peer, unless the peer is no longer waiting for it.
    pub(crate) fn send_response(&mut self, from: NodeIndex, reply_to: ReplyTo, frame: Bytes) {
        let is_pending = self.in_flight.get_mut(&from).and_then(|requests| requests.remove(&reply_to.ticket)).is_some();
        if !is_pending || self.endpoints[reply_to.addr.node].pid != Some(reply_to.addr.pid) {
            return;
        }
        if self.is_lost(from, reply_to.addr.node) {
            return self.detect_loss(reply_to.addr, from, reply_to.request);
        }
        if self.is_stalled(from, reply_to.addr.node) {
            self.fail_request(reply_to.addr, from, reply_to.request, LINK_TIMEOUT);
        }
        let delay = self.delay(from, reply_to.addr.node) + self.transmit(from, reply_to.addr.node, frame.len());
        let event = CoreEvent::PeerResponse { request: reply_to.request, response: Ok(frame) };
        self.schedule(delay, Event::Core(reply_to.addr, event));
    }

    /// Breaks all connections to a node. The node may or may not have executed the requests that were in flight.
    pub(crate) fn break_connections(&mut self, to: NodeIndex) {
        for reply_to in self.in_flight.remove(&to).unwrap_or_default().into_values() {
            let delay = self.delay(to, reply_to.addr.node);
            self.fail_request(reply_to.addr, to, reply_to.request, delay);
        }
    }

    /// Fails a request after `wait`, when its sender detects the broken connection, and then reconnects.
    fn fail_request(&mut self, reply_to: CoreAddr, peer: NodeIndex, request: PeerRequestId, wait: Duration) {
        self.last_disconnect_at = self.last_disconnect_at.max(self.now + wait);
        self.schedule(wait, Event::Core(reply_to, CoreEvent::PeerResponse { request, response: Err(RpcError::Lost) }));
        self.schedule(wait + Duration::from_millis(1), Event::World(WorldEvent::Reconnect(reply_to.node, peer)));
    }

    /// Connects two nodes in each direction that is not partitioned.
    pub(crate) fn connect(&mut self, one: NodeIndex, other: NodeIndex) {
        for (from, to) in [(one, other), (other, one)] {
            let (Some(pid), id) = (self.endpoints[from].pid, self.endpoints[to].id) else { continue };
            if from == to || !self.is_serving(to) || self.network.cut.contains(&(from, to)) {
                continue;
            }
            for core in (0..self.endpoints[from].cores.count).map(CoreId) {
                let delay = self.rng.duration(Duration::from_millis(1), Duration::from_millis(60));
                let delay = delay + HANDSHAKE_RTTS * self.rtt(from, to);
                self.schedule(delay, Event::Core(CoreAddr { node: from, pid, core }, CoreEvent::PeerConnected(id)));
            }
        }
    }

    /// Sends a UDP datagram, which may be lost, delayed or duplicated.
    pub(crate) fn send_packet(&mut self, from: NodeIndex, to: NodeIndex, bytes: Bytes) {
        let Some(pid) = self.endpoints[to].pid else { return };
        if self.is_lost(from, to) || self.drops_packet(from, to) {
            return;
        }
        if self.rng.per_mille(self.network.duplicate_per_mille) {
            self.coverage.hit(CoveragePoint::Duplicated);
            let delay = self.delay(from, to) + self.rng.duration(Duration::ZERO, self.network.max_delay);
            self.schedule(delay, Event::Members(to, pid, MembersEvent::Packet(from, Transport::Udp, bytes.clone())));
        }
        let delay = self.delay(from, to);
        self.schedule(delay, Event::Members(to, pid, MembersEvent::Packet(from, Transport::Udp, bytes)));
    }

    /// Draws the latency of a message on a separate TCP connection. Returns `None` if the message is lost.
    pub(crate) fn tcp_latency(&mut self, from: NodeIndex, to: NodeIndex) -> Option<Duration> {
        self.endpoints[to].pid?;
        if self.is_lost(from, to) { None } else { Some(self.delay(from, to)) }
    }

    /// Returns whether a link holds messages back for so long that their requests fail. The messages still arrive.
    fn is_stalled(&self, from: NodeIndex, to: NodeIndex) -> bool {
        self.network.slow.get(&(from, to)).is_some_and(|delay| *delay > LINK_TIMEOUT)
    }

    fn is_lost(&mut self, from: NodeIndex, to: NodeIndex) -> bool {
        if self.network.cut.contains(&(from, to)) {
            self.coverage.hit(CoveragePoint::LostOnCutLink);
            return true;
        }
        let is_lost = self.rng.per_mille(self.network.loss_per_mille);
        if is_lost {
            self.coverage.hit(CoveragePoint::Lost);
        }
        is_lost
    }

    fn drops_packet(&mut self, from: NodeIndex, to: NodeIndex) -> bool {
        let is_lossy = [from, to].iter().any(|node| self.endpoints[*node].slowdown == Some(Slowdown::PacketLoss));
        is_lossy && self.rng.per_mille(100)
    }

    fn detect_loss(&mut self, reply_to: CoreAddr, peer: NodeIndex, request: PeerRequestId) {
        self.log(|_| ".. lost".to_owned());
        let wait = self.rng.duration(DETECTION_TIME.0, DETECTION_TIME.1);
        self.fail_request(reply_to, peer, request, wait);
    }

    pub(super) fn rtt(&self, one: NodeIndex, other: NodeIndex) -> Duration {
        self.config.regions.map_or(Duration::ZERO, |regions| regions.rtt(one, other))
    }

    /// Returns how long it takes until a message has left its region. Large messages queue behind each other, and small
    /// ones pass them on a connection of their own.
    fn transmit(&mut self, from: NodeIndex, to: NodeIndex, bytes: usize) -> Duration {
        let Some(regions) = self.config.regions else { return Duration::ZERO };
        let link = (regions.region_of(from), regions.region_of(to));
        if link.0 == link.1 {
            return Duration::ZERO;
        }
        self.bytes_between_regions += bytes as u64;
        let time = regions.transmission_time(bytes as u64);
        if bytes <= MIN_LARGE_SET_BYTES {
            return time;
        }
        let sent_at = self.bulk_sent_at.entry(link).or_default();
        *sent_at = self.now.max(*sent_at) + time;
        sent_at.since(self.now)
    }

    fn delay(&mut self, from: NodeIndex, to: NodeIndex) -> Duration {
        let mut delay = self.network_latency() + self.rtt(from, to) / 2 + self.endpoints[to].extra_latency;
        if let Some(slow) = self.network.slow.get(&(from, to)) {
            delay += *slow;
        }
        while self.drops_packet(from, to) {
            delay += RETRANSMISSION_TIMEOUT;
        }
        if self.rng.per_mille(self.network.delay_per_mille) {
            self.coverage.hit(CoveragePoint::Late);
            delay += self.rng.duration(Duration::ZERO, self.network.max_delay);
        }
        delay
    }
}
