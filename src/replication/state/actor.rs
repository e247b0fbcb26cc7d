//! The actor id under which this shard creates versions (dotted version vectors; Preguiça et al.).
//!
//! An actor must never reuse a dot, and must never claim a dot that it has lost. A shard that may have lost dots
//! therefore switches to a fresh actor.

use std::collections::BTreeSet;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Dot, NodeId};

use crate::causality::{CausalHistory, VersionSet};

/// A shard's actor id and counter.
#[derive(Debug)]
pub(crate) struct Actor {
    node: NodeId,
    id: ActorId,
    /// The counter of the last dot that this actor created.
    counter: u64,
    /// Whether the actor was loaded from disk at startup.
    is_from_disk: bool,
    /// The id to switch to when the current actor is retired.
    next_actor_id: ActorId,
    /// Partitions from which this shard has removed keys, which may have held dots of this actor.
    partitions_with_removals: BTreeSet<Partition>,
}

impl Actor {
    pub(crate) fn new(node: NodeId, id: ActorId, counter: u64, next_actor_id: ActorId) -> Actor {
        Actor { node, id, counter, is_from_disk: true, next_actor_id, partitions_with_removals: BTreeSet::new() }
    }

    /// Returns the dot for the next version of a key. The dot stays free until [`Actor::mark_dot_used`] is called.
    ///
    /// If the key's history contains dots that this actor has not created yet, the disk was rolled back. The new
    /// version then gets a derived actor id, for this key only.
    pub(crate) fn next_dot(&self, versions: Option<&VersionSet>) -> Dot {
        let mut actor = self.id;
        while versions.is_some_and(|versions| versions.history().max_counter(actor) > self.counter) {
            actor = ActorId::new(self.node, seahash::hash(&(!actor.0).to_le_bytes()));
        }
        Dot { actor, counter: self.counter + 1 }
    }

    /// Records that a version was created with `dot`. The counter is never reused, even under a derived actor id.
    pub(crate) fn mark_dot_used(&mut self, dot: Dot) {
        assert_eq!(dot.counter, self.counter + 1, "an actor uses its dots in order, and each of them once");
        self.counter = dot.counter;
    }

    /// Records that versions were created with the dots from `first` through `last`.
    pub(crate) fn mark_dots_used(&mut self, first: Dot, last: Dot) {
        self.mark_dot_used(first);
        self.counter = last.counter;
    }

    /// Returns whether a history contains dots of this actor that this shard never created. Such a history predates a
    /// disk rollback, and is harmless once the shard has switched to a fresh actor.
    pub(crate) fn has_unknown_dots(&self, history: &CausalHistory) -> bool {
        self.is_from_disk && history.max_counter(self.id) > self.counter
    }

    /// Switches to a fresh actor and returns true if `versions` proves that the disk was rolled back, for example to a
    /// snapshot. The fresh actor is safe to use, because it has no older state on any disk.
    pub(crate) fn renew_if_rolled_back(&mut self, versions: &VersionSet) -> bool {
        let is_rolled_back = self.has_unknown_dots(versions.history());
        if is_rolled_back {
            self.renew();
        }
        is_rolled_back
    }

    /// Records that this shard has removed keys of the partition.
    pub(crate) fn record_key_removal(&mut self, partition: Partition) {
        self.partitions_with_removals.insert(partition);
    }

    /// Switches to a fresh actor if this shard has removed keys of the partition. Must be called before creating a dot
    /// in that partition.
    pub(crate) fn renew_if_keys_removed(&mut self, partition: Partition) {
        if self.partitions_with_removals.contains(&partition) {
            self.renew();
            self.partitions_with_removals.clear();
        }
    }

    /// Retires the actor after a WAL failure, because its unsynced dots may or may not be on disk.
    pub(crate) fn replace(&mut self, id: ActorId) {
        self.id = id;
        self.counter = 0;
        self.is_from_disk = false;
    }

    /// Returns the actor and counter to persist at a clean shutdown.
    pub(crate) fn after_shutdown(&self) -> (ActorId, u64) {
        if self.partitions_with_removals.is_empty() { (self.id, self.counter) } else { (self.next_actor_id, 0) }
    }

    fn renew(&mut self) {
        self.replace(self.next_actor_id);
        self.next_actor_id = ActorId::new(self.node, seahash::hash(&self.next_actor_id.0.to_le_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causality::{DotRange, Supersedes, Write};

    /// Returns a version set whose history contains high dots of the actors, but not the first ones.
    fn forged(actors: &[ActorId]) -> VersionSet {
        let history = actors.iter().map(|actor| DotRange { actor: *actor, after: 1_000, through: 2_000 }).collect();
        VersionSet::new(history, vec![]).unwrap()
    }

    fn write() -> Write {
        Write::for_test(None, Supersedes::Nothing)
    }

    #[test]
    fn forged_context_does_not_corrupt_any_key() {
        let mut actor = Actor::new(NodeId(1), ActorId(7), 5, ActorId(8));
        let first = actor.next_dot(Some(&forged(&[actor.id])));
        let mut versions = forged(&[actor.id, first.actor]);
        for _ in 0..3 {
            let dot = actor.next_dot(Some(&versions));
            versions = versions.create(dot, write()).unwrap().versions;
            actor.mark_dot_used(dot);
            assert!(versions.as_slice().iter().all(|version| versions.history().covers(version.dot)));
        }
        assert_eq!(versions.as_slice().len(), 3);
        assert!(versions.history().ranges().len() <= 3, "{:?}", versions.history());
        assert_eq!(actor.next_dot(None), Dot { actor: ActorId(7), counter: 9 }, "other keys keep the actor");
    }

    #[test]
    fn only_a_persisted_actor_detects_rollback() {
        let mut actor = Actor::new(NodeId(1), ActorId(7), 5, ActorId(8));
        assert!(actor.renew_if_rolled_back(&forged(&[ActorId(7)])));
        assert_eq!(actor.id, ActorId(8));
        assert!(!actor.renew_if_rolled_back(&forged(&[ActorId(8)])));
        assert_eq!(actor.id, ActorId(8));
    }
}
