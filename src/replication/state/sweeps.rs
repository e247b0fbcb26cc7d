//! The keys whose floors need a sweep, and what sweeps have proven; `gc/floors.rs` explains the protocol.

use std::collections::BTreeMap;
use std::sync::Arc;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Key};

use super::ShardState;
use super::continuations::RpcPurpose;
use crate::causality::{Removals, SumId, VersionSet};
use crate::limits::{MAX_SWEPT_ACTORS, MAX_SWEPT_KEYS};
use crate::peer::PeerRequest;

/// The sweeps of one shard. They are only kept in memory, because a key's next write asks for another.
#[derive(Debug)]
pub(crate) struct Sweeps {
    /// The number of floors from which a key is swept.
    min_floors: usize,
    /// For each partition that this shard leads, the key with the most floors.
    pub(crate) wanted: BTreeMap<Partition, WantedSweep>,
    /// The sums that sweeps have proven to be closed, until a write has forgotten their floors.
    closed: BTreeMap<Key, Vec<SumId>>,
}

/// A key that has many floors.
#[derive(Debug)]
pub(crate) struct WantedSweep {
    pub(crate) key: Key,
    pub(crate) floors: usize,
    /// The actors of its removed sums, each with its [`VersionSet::actor_digest`].
    pub(crate) actors: Vec<(ActorId, u64)>,
}

impl Sweeps {
    pub(crate) fn new(min_floors: usize) -> Sweeps {
        Sweeps { min_floors, wanted: BTreeMap::new(), closed: BTreeMap::new() }
    }

    /// Returns the sums of a key whose floors a write may forget, sorted.
    pub(crate) fn closed_sums(&self, key: &Key) -> &[SumId] {
        self.closed.get(key).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn on_closed(&mut self, key: Key, sums: Vec<SumId>) {
        // The keys that are closest to their limit can least afford to wait for another sweep.
        if self.closed.len() == MAX_SWEPT_KEYS
            && let Some(smallest) = self.closed.iter().min_by_key(|(_, sums)| sums.len()).map(|(key, _)| key.clone())
        {
            self.closed.remove(&smallest);
        }
        self.closed.insert(key, sums);
    }
}

impl ShardState {
    /// Plans a sweep if a key has many floors, and this node is its primary replica.
    #[inline]
    pub(crate) fn consider_sweep(&mut self, key: &Key, versions: &VersionSet) {
        if versions.as_slice().len() > 1 {
            self.plan_sweep(key, versions);
        }
    }

    fn plan_sweep(&mut self, key: &Key, versions: &VersionSet) {
        let removals = Removals::stored_in(versions.as_slice());
        if self.sweeps.closed.get(key).is_some_and(|sums| sums.iter().all(|sum| removals.floor_of(*sum).is_none())) {
            self.sweeps.closed.remove(key);
        }
        let floors = removals.floors().len();
        if floors < self.sweeps.min_floors {
            return;
        }
        let partition = self.ring.partition(key);
        if self.view.layout.replicas(partition).next() != Some(self.view.me)
            || self.sweeps.wanted.get(&partition).is_some_and(|other| other.floors >= floors)
        {
            return;
        }
        let removed = versions.removed_sums();
        let actors = removed.chunk_by(|left, right| left.0 == right.0).map(|sums| sums[0].0).take(MAX_SWEPT_ACTORS);
        let actors = Vec::from_iter(actors.map(|actor| (actor, versions.actor_digest(actor))));
        if !actors.is_empty() {
            self.sweeps.wanted.insert(partition, WantedSweep { key: key.clone(), floors, actors });
        }
    }

    /// Shows a key to its primary replica, after it has rejected a write for its floors.
    pub(crate) fn request_sweep(&mut self, key: &Key, versions: &Arc<VersionSet>) {
        let partition = self.ring.partition(key);
        let primary = self.view.layout.replicas(partition).next();
        match primary.filter(|primary| *primary != self.view.me) {
            Some(primary) => {
                self.send(primary, partition, PeerRequest::merge(key, versions, None), RpcPurpose::ReadRepair);
            }
            None => self.plan_sweep(key, versions),
        }
    }
}
