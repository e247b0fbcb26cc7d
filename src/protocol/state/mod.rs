//! What all parts of a shard share: the time, the view of the cluster, the newest state of each key, the log, the
//! store, and requests to peers.
//!
//! This module uses none of the parts above it: coordinator, replica, hints, repair and garbage collection. The ids in
//! [`continuations`] say which part waits for a result; that part keeps the data.

pub(crate) mod actor;
pub(crate) mod rpc;
pub(crate) mod key_queues;
pub(crate) mod pending_responses;
pub(crate) mod config;
mod store_reads;
pub(crate) mod continuations;
pub(crate) mod request_table;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::dedup::DedupTable;
use super::hints::table::HintTable;
use crate::gc::fences::Fences;
use crate::repair::divergent_keys::{DivergentKeys, DivergentLeaves};
use crate::repair::restore::MissingPartitions;
use crate::repair::sync_proofs::SyncProofs;
use actor::Actor;
use config::ShardConfig;
use continuations::Requester;
use key_queues::KeyQueues;
use pending_responses::PendingResponse;
use request_table::RequestTable;
use rpc::Rpcs;
use sloop_hedging::budget::HedgeBudget;
use sloop_hedging::peers::{Health, PeerCore, PeerTracker, Rank};
use sloop_wire::message::{Outcome, Reply, ServerError};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key, NodeId, Now, WallTime};
use store_reads::StoreReads;

use super::causality::ContextKey;
use super::ids::Lsn;
use super::io::{Effect, Effects, Hint, Mutation};
use super::limits::MAX_PENDING_REQUESTS;
use super::peer::PeerResponse;
use super::quorum::Quorums;
use super::ring::{Liveness, View};
use super::stats::Stats;
use super::throttle::Throttle;

/// The state that all parts of a shard share.
#[derive(Debug)]
pub(crate) struct ShardState {
    /// The time of the current input.
    pub(crate) now: Now,
    /// The effects of the current input, in order.
    pub(crate) effects: Effects,
    pub(crate) context_key: ContextKey,
    pub(crate) core: CoreId,
    pub(crate) actor: Actor,
    pub(crate) view: Arc<View>,
    /// Whether this node has its data in the layout that reads use.
    has_data: bool,
    pub(crate) ring: Ring,
    /// N, and the default R and W.
    pub(crate) quorums: Quorums,
    /// Whether the log has failed: this core then refuses writes.
    pub(crate) wal_failed: bool,
    /// Whether this core gets more work than it can do: it then sends no hedges, and says so in its replies.
    pub(crate) is_saturated: bool,
    pub(crate) keys: KeyQueues,
    pub(crate) hints: HintTable,
    pub(crate) peers: PeerTracker,
    pub(crate) sync_proofs: SyncProofs,
    pub(crate) missing: MissingPartitions,
    /// Partitions in which reads repair what differs.
    pub(crate) divergence: DivergentKeys,
    pub(crate) hedge_budget: HedgeBudget,
    /// What background work may cost.
    pub(crate) throttle: Throttle,
    pub(crate) rpcs: Rpcs,
    pub(crate) store_reads: StoreReads,
    /// Requests of peers that this core has not responded to yet.
    pub(crate) pending_responses: RequestTable<PendingResponse>,
    /// The number of client requests that the coordinator has not finished.
    pub(crate) coordinated_requests: usize,
    /// Writes that another coordinator may have done.
    maybe_written: BTreeMap<Requester, MaybeWritten>,
    pub(crate) fences: Fences,
    pub(crate) stats: Stats,
}

/// A forwarded write that more than one coordinator may have received.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MaybeWritten {
    /// The write's W.
    pub(crate) needed: u8,
    /// Whether the client marked the write as a retry.
    pub(crate) is_retry: bool,
}

impl ShardState {
    /// The state with which a shard starts.
    pub(crate) fn new(now: Now, config: ShardConfig) -> ShardState {
        let ShardConfig {
            context_key,
            core,
            actor,
            counter,
            spare_actor: spare,
            view,
            replaced,
            dedup_capacity: operations_max,
            hints,
            missing,
            hinted_handoff: keeps_hints,
            max_hint_bytes: hints_bytes_max,
            hedge_percent,
            background_rate,
            seed,
            ..
        } = config;
        let hints = HintTable::new(keeps_hints, hints_bytes_max, hints, &replaced, missing.clone());
        ShardState {
            now,
            effects: Effects::new(),
            context_key,
            core,
            actor: Actor::new(view.me, actor, counter, spare),
            ring: Ring::new(view.layout.partitions()),
            quorums: Quorums::of(&view.layout),
            has_data: view.has_data(&view.layout, view.me),
            view,
            wal_failed: false,
            is_saturated: false,
            keys: KeyQueues::new(seed, DedupTable::new(now.instant, operations_max, seed, &replaced)),
            hints,
            peers: PeerTracker::default(),
            sync_proofs: SyncProofs::default(),
            missing: MissingPartitions::new(missing),
            divergence: DivergentKeys::default(),
            hedge_budget: HedgeBudget::new(hedge_percent),
            throttle: Throttle::new(now.instant, background_rate),
            rpcs: Rpcs::new(seed),
            store_reads: StoreReads::new(seed),
            pending_responses: RequestTable::new(seed),
            coordinated_requests: 0,
            maybe_written: BTreeMap::new(),
            fences: Fences::default(),
            stats: Stats::default(),
        }
    }

    /// The number of entries in all tables.
    pub(crate) fn in_flight(&self) -> usize {
        let ShardState {
            keys,
            rpcs: peer_requests,
            store_reads: reads,
            pending_responses: served,
            maybe_written,
            fences,
            ..
        } = self;
        let requests = peer_requests.in_flight() + served.len() + maybe_written.len();
        keys.len() + requests + reads.loads_in_flight() + reads.scans_in_flight() + fences.hidden_count()
    }

    /// The time of the cluster, which all nodes share up to a second or so. Versions have their times by it.
    pub(crate) fn cluster_time(&self) -> WallTime {
        let zero_ms = self.view.clock.offset_ms;
        zero_ms.map_or(self.now.wall, |zero_ms| WallTime(self.now.instant.0 / 1_000).offset_by(zero_ms))
    }

    /// Replaces the view of the cluster, and returns the old one.
    pub(crate) fn set_view(&mut self, view: Arc<View>) -> Arc<View> {
        self.ring = Ring::new(view.layout.partitions());
        self.quorums = Quorums::of(&view.layout);
        self.has_data = view.has_data(&view.layout, view.me);
        if view.layout.id() != self.view.layout.id() {
            self.sync_proofs.clear(self.now.instant);
        }
        std::mem::replace(&mut self.view, view)
    }

    /// Whether this node owns the partition in the layout that reads use.
    pub(crate) fn is_replica(&self, partition: Partition) -> bool {
        self.view.layout.is_replica(self.view.me, partition)
    }

    /// Whether this node owns the partition and has its data, so that it may serve reads and coordinate.
    pub(crate) fn has_readable_copy(&self, partition: Partition) -> bool {
        self.is_replica(partition) && self.has_data && !self.is_missing(partition)
    }

    /// Whether reads skip this node's copy of a partition, because damage has destroyed it.
    pub(crate) fn is_missing(&self, partition: Partition) -> bool {
        self.missing.contains(partition)
    }

    /// The doubt about this core's copy of a key, unless the key was found up to date lately.
    pub(crate) fn divergence_of(&self, key: &Key) -> Option<DivergentLeaves> {
        self.divergence.get(self.ring, key, self.now.instant)
    }

    /// All owners were asked for a key, and this core holds everything that they hold.
    pub(crate) fn mark_verified(&mut self, key: &Key) {
        self.divergence.mark_verified(key, self.now.instant);
    }

    /// The mark of a key that was found up to date lately.
    pub(crate) fn verification_of(&self, key: &Key) -> Option<u32> {
        self.divergence.verification_of(key, self.now.instant)
    }

    /// Whether this node is an owner that has lost its data.
    pub(crate) fn has_lost_data(&self) -> bool {
        self.view.layout.contains(self.view.me) && !self.has_data
    }

    /// Whether the node is up and connected, as far as this core knows.
    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        self.view.is_up(node) && self.peers.is_node_connected(node)
    }

    /// Whether the node is up, and the core that serves the partition there is connected, as far as this core knows.
    pub(crate) fn can_reach(&self, partition: Partition, node: NodeId) -> bool {
        self.view.is_up(node) && self.peer_core((partition, node)).is_none_or(|peer| self.peers.is_connected(peer))
    }

    /// The place of a node among those that may serve a partition; lower is better.
    pub(crate) fn rank(&self, partition: Partition, node: NodeId) -> Rank {
        let Some(member) = self.view.member(node) else { return Rank::LAST };
        let mut rank = self.peers.rank((node, member.cores.core_of(partition)), partition, self.now.instant);
        rank.is_unreachable |= member.liveness == Liveness::Down;
        rank
    }

    /// Whether the core that serves the partition on this node has been silent for longer than a healthy core would be.
    pub(crate) fn is_unresponsive(&self, partition: Partition, node: NodeId) -> bool {
        let health = |peer| self.peers.health(peer, self.now.instant);
        self.peer_core((partition, node)).map(health) == Some(Health::Unresponsive)
    }

    /// Whether a hedge may be sent to a node although the other owners are only slow: neither this core nor the core
    /// that gets the hedge is saturated, and the budget allows it.
    pub(crate) fn may_hedge(&mut self, partition: Partition, to: NodeId) -> bool {
        let is_saturated = |peer| self.peers.is_saturated(peer, self.now.instant);
        let is_busy = self.is_saturated || self.peer_core((partition, to)).is_some_and(is_saturated);
        let is_allowed = !is_busy && self.hedge_budget.try_acquire();
        self.stats.hedges_denied_saturated += u64::from(is_busy);
        self.stats.hedges_denied_empty += u64::from(!is_busy && !is_allowed);
        is_allowed
    }

    /// All partitions that this core holds.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = Partition> {
        let cores = self.view.member(self.view.me).map(|member| member.cores);
        let all = (0..self.ring.partitions()).map(Partition);
        all.filter(move |partition| cores.is_some_and(|cores| cores.core_of(*partition) == self.core))
    }

    /// The core of another node that holds a partition; `None` if the node is unknown.
    pub(crate) fn peer_core(&self, (partition, node): (Partition, NodeId)) -> Option<PeerCore> {
        self.view.member(node).map(|member| (node, member.cores.core_of(partition)))
    }

    /// Whether one more request may wait. If not, the core refuses requests that would have to wait as overloaded.
    pub(crate) fn has_capacity(&self) -> bool {
        (self.coordinated_requests + self.pending_responses.len()).max(self.store_reads.loads_in_flight())
            < MAX_PENDING_REQUESTS
    }

    /// Stores a hint durably, and returns its append. A hint that counts towards W is always stored: the caller has
    /// checked that there is room. Any other hint is dropped if there is no room.
    pub(crate) fn store_hint(&mut self, target: NodeId, key: Key, counted: bool) -> Option<Lsn> {
        if !counted && !self.hints.stores_all {
            return None;
        }
        if self.wal_failed || (!counted && !self.hints.has_capacity()) {
            self.stats.hints_dropped += 1;
            self.hints.incomplete_partitions.insert(self.ring.partition(&key));
            return None;
        }
        let counted = counted || self.hints.is_counted(target, &key);
        let append = self.append_metadata(key.clone(), Mutation::Hint(Hint { target, counted }));
        self.hints.insert(target, key, counted, append);
        self.stats.hints_stored += 1;
        Some(append)
    }

    /// Notes that another coordinator may have done this write, so that the reply takes it into account.
    pub(crate) fn note_maybe_written(&mut self, requester: Requester, write: MaybeWritten) {
        self.maybe_written.insert(requester, write);
    }

    /// Replies to a client, or to the peer that forwarded the client's request. The request must have left all tables.
    pub(crate) fn reply(&mut self, requester: Requester, mut outcome: Outcome) {
        if let Some(MaybeWritten { needed, is_retry }) = self.maybe_written.remove(&requester) {
            match &mut outcome {
                Ok(Reply::Write(written)) => {
                    // The earlier attempt that a coordinator has found may be one that this node has made.
                    written.deduplicated &= is_retry;
                    written.incomplete = !written.deduplicated;
                }
                Err(failure) if failure.is_node_local() => *failure = ServerError::QuorumNotMet { needed, got: 0 },
                _ => {}
            }
        }
        if let Some(level) = outcome.as_mut().ok().and_then(Reply::quorum_mut) {
            level.saturated = self.is_saturated;
        }
        match requester {
            Requester::Client(id) => self.effects.push(Effect::Reply { id, outcome }),
            Requester::Peer(ticket) => {
                self.effects.push(Effect::PeerResponse { ticket, response: PeerResponse::Outcome(Box::new(outcome)) })
            }
        }
    }

    /// Responds to a peer whose request has left all tables.
    pub(crate) fn respond(&mut self, requester: Requester, response: PeerResponse) {
        let Requester::Peer(ticket) = requester else {
            unreachable!("only peers get responses, and {requester:?} is a client")
        };
        self.effects.push(Effect::PeerResponse { ticket, response });
    }
}
