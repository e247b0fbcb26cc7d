//! After a restart, a shard waits for its hints before it looks for the writes that it has missed.
//!
//! A hint costs one read on each side, whereas Paxos recovery and anti-entropy scan every Merkle leaf that differs, and
//! a leaf grows with the store. The shard therefore asks the other replicas how many hints they have left for it. As
//! long as one of these numbers falls, it copies no registers, and neither starts nor answers comparisons of roots.
//!
//! Safety does not depend on the wait. The comparisons that follow it find whatever the hints did not deliver.

use std::collections::BTreeMap;

use sloop_hedging::peers::PeerCore;
use sloop_wire::ring::Partition;
use sloop_wire::timeouts::{DISCOVERY_TIME, MAX_HINT_WAIT, PEER_REQUEST_TIMEOUT, PING_INTERVAL};
use sloop_wire::types::{Instant, NodeId};

use super::ShardState;
use super::continuations::RpcPurpose;
use crate::peer::{PeerRequest, PeerResponse, PeerResult, Rejection};

/// Whether a shard is still waiting for hints. It does so once, after its start.
#[derive(Debug)]
pub(crate) enum HintWait {
    /// The other replicas are not known yet.
    AwaitingView,
    Waiting(Backlogs),
    Over,
}

/// The hints that the other replicas have for this node.
#[derive(Debug)]
pub(crate) struct Backlogs {
    peers: BTreeMap<PeerCore, Backlog>,
    started_at: Instant,
    first_response_at: Option<Instant>,
}

#[derive(Debug)]
struct Backlog {
    /// A partition that the peer core serves.
    partition: Partition,
    /// When to ask next, or `None` while a request is in flight.
    ask_at: Option<Instant>,
    /// The lowest number of hints that the peer core has reported, and when it first did.
    lowest: Option<(u64, Instant)>,
}

impl HintWait {
    pub(crate) fn is_over(&self) -> bool {
        matches!(self, HintWait::Over)
    }

    /// Whether some peers have not responded yet, and may only be slower to connect than the others.
    pub(crate) fn is_connecting(&self, now: Instant) -> bool {
        let HintWait::Waiting(backlogs) = self else { return false };
        backlogs.peers.values().any(|backlog| backlog.lowest.is_none())
            && backlogs.first_response_at.is_none_or(|time| now.since(time) < DISCOVERY_TIME)
    }

    /// Handles a peer core's count of its hints, or the failure of the RPC.
    pub(crate) fn on_response(&mut self, now: Instant, peer: PeerCore, response: &PeerResult) {
        let HintWait::Waiting(backlogs) = self else { return };
        let Some(backlog) = backlogs.peers.get_mut(&peer) else { return };
        match *response {
            Ok(PeerResponse::Backlog(hints)) => {
                backlogs.first_response_at.get_or_insert(now);
                backlog.ask_at = Some(now + PING_INTERVAL);
                if backlog.lowest.is_none_or(|(lowest, _)| hints < lowest) {
                    backlog.lowest = Some((hints, now));
                }
            }
            Ok(PeerResponse::Rejected(Rejection::NoData)) => *self = HintWait::Over,
            _ => backlog.ask_at = Some(now),
        }
        self.end_if_done(now);
    }

    fn end_if_done(&mut self, now: Instant) {
        let HintWait::Waiting(backlogs) = &*self else { return };
        let mut counts = backlogs.peers.values().filter_map(|backlog| backlog.lowest);
        let is_shrinking = counts.any(|(hints, since)| hints > 0 && now.since(since) < PEER_REQUEST_TIMEOUT);
        if !(is_shrinking || self.is_connecting(now)) || now.since(backlogs.started_at) >= MAX_HINT_WAIT {
            *self = HintWait::Over;
        }
    }
}

impl ShardState {
    /// Tells a restarted node how many hints this shard has left for it. It ends that node's wait instead if quorums
    /// need its vote: one of this shard's rounds has failed without it, or this shard cannot vote itself.
    pub(crate) fn count_hints(&self, partition: Partition, target: NodeId) -> PeerResponse {
        let is_needed = self.peer_core((partition, target)).is_some_and(|peer| self.needed_voters.contains(&peer));
        let mut shared = self.partitions().filter(|partition| {
            [self.view.me, target].into_iter().all(|node| self.view.layout.is_replica(node, *partition))
        });
        if is_needed || self.is_wal_hung() || !shared.all(|partition| self.may_vote(partition)) {
            return PeerResponse::Rejected(Rejection::NoData);
        }
        PeerResponse::Backlog(self.hints.backlog(target) as u64)
    }

    /// Starts or ends the wait for hints, and asks the peer cores that are due. Even those that have no hints left are
    /// asked, which reveals when one fails.
    pub(crate) fn poll_hint_wait(&mut self) {
        let now = self.now.instant;
        if matches!(self.hint_wait, HintWait::AwaitingView) && self.view.epoch > 0 {
            self.hint_wait = self.start_hint_wait();
        }
        self.hint_wait.end_if_done(now);
        let HintWait::Waiting(backlogs) = &mut self.hint_wait else { return };
        let mut due = Vec::new();
        for (&peer, backlog) in &mut backlogs.peers {
            if self.peers.is_connected(peer) && backlog.ask_at.take_if(|time| *time <= now).is_some() {
                due.push((peer, backlog.partition));
            }
        }
        for (peer @ (node, _), partition) in due {
            let request = PeerRequest::CountHints { partition, target: self.view.me };
            self.send(node, partition, request, RpcPurpose::CountHints(peer));
        }
    }

    fn start_hint_wait(&self) -> HintWait {
        let mut peers = BTreeMap::new();
        for partition in self.partitions().filter(|partition| self.is_readable_replica(*partition)) {
            let others = self.view.layout.replicas(partition).filter(|node| *node != self.view.me);
            for peer in others.filter_map(|node| self.peer_core((partition, node))) {
                peers.entry(peer).or_insert(Backlog { partition, ask_at: Some(self.now.instant), lowest: None });
            }
        }
        HintWait::Waiting(Backlogs { peers, started_at: self.now.instant, first_response_at: None })
    }
}
