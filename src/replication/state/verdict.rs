//! Decides when a peer is hedged or skipped. All components of a shard use this one [`Verdict`].
//!
//! The evidence is gossip, the link, the delay of responses (see [`sloop_hedging::peers`]) and
//! [pings](super::rpc::pings). It is kept per core, so that a stuck core cannot hide behind the rest of its node. The
//! durations are in [`sloop_wire::timeouts`]. Clients have rules of their own, in `client/hedge.rs`.
//!
//! A node that is [demoted](crate::ring::Member::is_demoted) is never skipped for that. It only ranks lower.

use std::time::Duration;

use sloop_hedging::peers::{Health, PeerCore, Rank};
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::PING_TIMEOUT;
use sloop_wire::types::NodeId;

use super::ShardState;
use crate::ring::Liveness;

/// How well a peer core is doing, best first. What applies to one verdict also applies to all worse ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// The core is responding normally. Hedging a request to it needs budget.
    Healthy,
    /// It has requests outstanding, and has answered none for twice its p99 latency, within the bounds of
    /// `DEFAULT_HEDGE_DELAY` and `STRAGGLER_TIMEOUT`. Requests to it are hedged without budget, writes also go to a
    /// fallback, and it is not used as a gateway.
    Late,
    /// It has left a ping unanswered for [`PING_TIMEOUT`]. Paxos skips it, and turns to the next proposer or acceptor.
    /// Doing so for a core that is merely late would start a ballot, and slow it further.
    Silent,
    /// Its link is down. Writes, forwarding and background work skip it. A read still tries it last, which costs
    /// nothing and notices a link that works after all.
    Unreachable,
    /// It is not a member, or gossip reports it as down and this shard's own evidence agrees. Reads skip it too. Gossip
    /// alone is not enough, because a node that is partly cut off reports healthy nodes as down.
    Down,
}

impl Verdict {
    /// Applies the one exception: responses and pings queue up behind a bulk value, so a request that carries one waits
    /// for as long as the link moves bytes.
    pub(crate) fn unless_bulk(self, is_bulk: bool) -> Verdict {
        if is_bulk && self < Verdict::Unreachable { Verdict::Healthy } else { self }
    }
}

impl ShardState {
    /// Returns the verdict on the core that serves a partition on a node. This node is always healthy.
    pub(crate) fn verdict(&self, partition: Partition, node: NodeId) -> Verdict {
        if node == self.view.me {
            return Verdict::Healthy;
        }
        self.peer_core((partition, node)).map_or(Verdict::Down, |peer| self.core_verdict(peer))
    }

    /// Returns the verdict on a core of another node.
    pub(crate) fn core_verdict(&self, peer @ (node, _): PeerCore) -> Verdict {
        let Some(member) = self.view.member(node).filter(|member| !member.is_removed) else { return Verdict::Down };
        let now = self.now.instant;
        let is_overdue = |sent_at| now.since(sent_at) >= PING_TIMEOUT + self.network_time(node);
        let observed = if !self.peers.is_connected(peer) {
            Verdict::Unreachable
        } else if self.pings.unanswered_since(peer).is_some_and(is_overdue) {
            Verdict::Silent
        } else if self.peers.health(peer, now) == Health::Unresponsive {
            Verdict::Late
        } else {
            Verdict::Healthy
        };
        // A member that is reported as down gets a ping at once, so there soon is evidence either way.
        if member.liveness == Liveness::Down && (observed > Verdict::Healthy || self.pings.has_failed(peer)) {
            return Verdict::Down;
        }
        observed
    }

    /// Returns the worst verdict on those cores of a node that this shard has used. Without any, gossip decides.
    pub(crate) fn node_verdict(&self, node: NodeId) -> Verdict {
        let worst = self.peers.cores_of(node).map(|peer| self.core_verdict(peer)).max();
        worst.unwrap_or(if self.view.is_up(node) { Verdict::Healthy } else { Verdict::Down })
    }

    /// Returns a node's rank among the replicas that are not skipped; lower is better.
    pub(crate) fn rank(&self, partition: Partition, node: NodeId) -> Rank {
        let Some(member) = self.view.member(node) else { return Rank::LAST };
        let peer = (node, member.cores.core_of(partition));
        // A lag counts as distance, so that a remote replica is preferred only if it would respond sooner.
        let delay = match member.slowness {
            Some(slowness) if member.is_demoted => member.rtt + slowness.lag(),
            _ => member.rtt,
        };
        let mut rank = self.peers.rank(peer, delay, member.proximity, partition, self.now.instant);
        rank.is_demoted = member.is_demoted;
        rank.is_unreachable |= member.liveness == Liveness::Down;
        rank.is_behind = self.hints.has_target(node);
        rank
    }

    /// Returns how long the node's core for the partition has had requests outstanding without responding to any.
    /// It bounds the wait for a late node of a large write through a gateway, and of a write that needs a second zone.
    pub(crate) fn unresponsive_for(&self, partition: Partition, node: NodeId) -> Duration {
        let peer = self.peer_core((partition, node));
        peer.map(|peer| self.peers.unresponsive_for(peer, self.now.instant)).unwrap_or_default()
    }
}
