//! What the simulator's invariants need to know about a shard.

use std::time::Duration;

use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId};

use super::Shard;
use crate::coordinator::staleness::own_replica_bound;
use crate::io::event::SessionKind;
use crate::limits::MAX_CONCURRENT_SESSIONS;
use crate::peer::background_work::BackgroundWork;
use crate::repair::copy_check;
use crate::state::verdict::Verdict;

impl Shard {
    /// Replaces [`MIN_WINDOW`](crate::admission::MIN_WINDOW), so that a few clients are enough to fill a window.
    pub fn set_min_window(&mut self, requests: u64) {
        self.admission.min_window = requests.max(1);
    }

    /// Returns the number of repairs that this shard has started with the shard of `node` that serves a partition.
    pub fn repairs_with(&self, partition: Partition, node: NodeId) -> u64 {
        let group = self.state.peer_core((partition, node)).and_then(|peer| self.repair.anti_entropy.groups.get(&peer));
        group.map_or(0, |group| group.repairs)
    }

    /// Returns the highest number of consecutive repairs with one peer core that skipped an older divergence.
    pub fn max_repairs_skipped(&self) -> u64 {
        self.repair.anti_entropy.groups.values().map(|group| group.oldest_skipped).max().unwrap_or(0)
    }

    /// Returns whether the next read of a key with R + W ≤ N must wait for an extra replica, and such a replica is
    /// available.
    pub fn needs_extra_replica(&self, key: &Key) -> bool {
        let state = &self.state;
        let partition = state.ring.partition(key);
        let is_available = |node: NodeId| {
            node != state.view.me
                && state.verdict(partition, node) < Verdict::Unreachable
                && state.view.has_data(&state.view.layout, node)
        };
        let divergence = state.divergence_of(key);
        divergence.is_some_and(|divergence| divergence.may_be_stale)
            && state.is_readable_replica(partition)
            && state.view.layout.replicas(partition).any(is_available)
    }

    /// Returns the keys of a partition that have a write which may be on no other replica.
    pub fn unreplicated_keys(&self, partition: Partition) -> impl Iterator<Item = &Key> {
        copy_check::unreplicated_keys(&self.state, partition)
    }

    /// Returns whether a small write is still waiting for replicas more than `age` and a round trip after its reply.
    pub fn has_stragglers_older_than(&self, age: Duration) -> bool {
        self.coordinator.has_stragglers_older_than(self.state.now.instant, age)
    }

    /// Returns the hedge delay for reads, and the p99 latency of each peer that has served one, less round trips.
    pub fn read_hedge_delay(&self) -> (Duration, Vec<Duration>) {
        (self.state.peers.hedge_delay(), self.state.peers.p99s().collect())
    }

    /// Returns the staleness bound for a read of the local replica alone, or `None` if none is proven.
    pub fn local_staleness(&self, partition: Partition) -> Option<Duration> {
        own_replica_bound(&self.state, partition)
    }

    /// Returns the key's verification tag if a read from all replicas has recently found the local one up to date.
    pub fn verification_tag(&self, key: &Key) -> Option<u32> {
        self.state.divergence.verification_tag(key, self.state.now.instant)
    }

    /// Returns the partition and peers of each repair session, or `None` if no further repair can start at the moment.
    pub fn sessions(&self) -> Option<Vec<(Partition, &[NodeId])>> {
        let Shard { state, repair, .. } = self;
        let repairs =
            repair.sessions.values().filter(|session| session.kind == SessionKind::Repair && !session.is_extra).count();
        let is_allowed = state.throttle.allows(state.now.instant, BackgroundWork::Repair);
        let may_start = repairs < MAX_CONCURRENT_SESSIONS && is_allowed && state.has_capacity() && !state.wal_failed;
        if !may_start {
            return None;
        }
        Some(repair.sessions.values().map(|session| (session.partition, &session.peers[..])).collect())
    }

    /// Returns whether this shard compares Merkle trees as of an earlier time, because some replicas are distant.
    pub fn rewinds_trees(&self) -> bool {
        self.state.rewinds_trees()
    }

    /// Returns whether this shard has compared all the partitions that it shares with the core of `node` that serves
    /// `partition`.
    pub fn has_compared(&self, partition: Partition, node: NodeId) -> bool {
        let group = self.state.peer_core((partition, node)).and_then(|peer| self.repair.anti_entropy.groups.get(&peer));
        group.is_some_and(|group| group.compared_at.is_some())
    }

    /// Returns the number of entries in all tables, which drops to 0 on an idle shard. Comparisons are excluded,
    /// because anti-entropy never stops.
    pub fn table_entries(&self) -> usize {
        let Shard { state, coordinator, paxos, repair, recovery, gc, admission, write_stall, .. } = self;
        let admitted = admission.queued() + admission.in_flight() + write_stall.len();
        let requests = admitted + coordinator.in_flight() + paxos.in_flight();
        recovery.recovering().count() + state.in_flight() + requests + repair.sessions.len() + gc.in_flight()
    }
}
