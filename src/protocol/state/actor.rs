//! The actor as which this core creates versions.
//!
//! An actor must never reuse a dot, and must never claim a dot that it has forgotten. So a core that may have forgotten
//! dots continues as a fresh actor.

use std::collections::BTreeSet;

use sloop_wire::ring::Partition;
use sloop_wire::types::{ActorId, Dot, NodeId};

use crate::causality::{CausalHistory, VersionSet};

/// The actor of one core.
#[derive(Debug)]
pub(crate) struct Actor {
    node: NodeId,
    id: ActorId,
    /// The counter of the last dot that this actor created.
    counter: u64,
    /// Whether this start of the node has read the actor from its disk.
    is_from_disk: bool,
    /// The actor to continue as when the current one ends.
    spare: ActorId,
    /// Partitions from which this core has deleted sets, which may have held dots of this actor.
    dropped: BTreeSet<Partition>,
    /// Rollbacks of the disk that this core has detected since its start.
    pub(crate) rollbacks: u64,
}

impl Actor {
    pub(crate) fn new(node: NodeId, id: ActorId, counter: u64, spare: ActorId) -> Actor {
        Actor { node, id, counter, is_from_disk: true, spare, dropped: BTreeSet::new(), rollbacks: 0 }
    }

    #[cfg(test)]
    pub(crate) fn id(&self) -> ActorId {
        self.id
    }

    /// The dot of the next version in this set. The dot stays free until [`Actor::use_dot`] is called.
    ///
    /// If a set has seen dots that this actor has not created yet, the disk was rolled back. The new version then gets
    /// another actor, for this key only.
    pub(crate) fn next_dot(&self, set: Option<&VersionSet>) -> Dot {
        let mut actor = self.id;
        while set.is_some_and(|set| self.counter < set.history().max_counter(actor)) {
            actor = ActorId::new(self.node, seahash::hash(&(!actor.0).to_le_bytes()));
        }
        Dot { actor, counter: self.counter + 1 }
    }

    /// Notes that a version was created. No dot has this counter again, whatever its actor.
    pub(crate) fn use_dot(&mut self, dot: Dot) {
        self.counter = dot.counter;
    }

    /// Whether a context has seen dots of this actor that this core never created. Such a context is older than a
    /// rollback of the disk, and does no harm once the core has continued as a fresh actor.
    pub(crate) fn has_unknown_dots(&self, context: &CausalHistory) -> bool {
        self.is_from_disk && self.counter < context.max_counter(self.id)
    }

    /// Checks a set that came from outside. If the set has seen a dot of this actor that this core never created, the
    /// node's disk was rolled back. The core then continues as a new actor. No disk has an older state of that actor.
    pub(crate) fn detect_rollback(&mut self, set: &VersionSet) {
        if self.has_unknown_dots(set.history()) {
            self.rollbacks += 1;
            self.renew();
        }
    }

    /// This core has deleted sets of the partition.
    pub(crate) fn note_dropped(&mut self, partition: Partition) {
        self.dropped.insert(partition);
    }

    /// Called before a dot is created in the partition. If this core has deleted sets of the partition, it continues as
    /// a fresh actor.
    pub(crate) fn renew_if_dropped(&mut self, partition: Partition) {
        if self.dropped.contains(&partition) {
            self.renew();
            self.dropped.clear();
        }
    }

    /// The log has failed. Dots in flight may be on disk or not, so their actor ends.
    pub(crate) fn replace(&mut self, id: ActorId) {
        (self.id, self.counter, self.is_from_disk) = (id, 0, false);
    }

    /// The actor to continue as after a clean stop, and its last counter.
    pub(crate) fn after_shutdown(&self) -> (ActorId, u64) {
        if self.dropped.is_empty() { (self.id, self.counter) } else { (self.spare, 0) }
    }

    fn renew(&mut self) {
        (self.id, self.counter, self.is_from_disk) = (self.spare, 0, false);
        self.spare = ActorId::new(self.node, seahash::hash(&self.spare.0.to_le_bytes()));
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::WallTime;

    use super::*;
    use crate::causality::{DotRange, Supersedes, Write};

    /// A set that has seen dots of an actor, but not the first ones.
    fn forged(actors: &[ActorId]) -> VersionSet {
        let history = actors.iter().map(|actor| DotRange { actor: *actor, after: 1_000, through: 2_000 }).collect();
        VersionSet::new(history, vec![]).unwrap()
    }

    fn write() -> Write {
        Write {
            value: None,
            supersedes: Supersedes::Nothing,
            operation: None,
            is_retry: false,
            written_at: WallTime(0),
            expires_at: None,
        }
    }

    #[test]
    fn forged_context_does_not_corrupt_any_key() {
        let mut actor = Actor::new(NodeId(1), ActorId(7), 5, ActorId(8));
        let first = actor.next_dot(Some(&forged(&[actor.id()])));
        let mut set = forged(&[actor.id(), first.actor]);
        for _ in 0..3 {
            let dot = actor.next_dot(Some(&set));
            set = set.create(dot, write()).unwrap().versions;
            actor.use_dot(dot);
            assert!(set.as_slice().iter().all(|version| set.history().covers(version.dot)));
        }
        assert_eq!(set.as_slice().len(), 3);
        assert!(set.history().ranges().len() <= 3, "{:?}", set.history());
        assert_eq!(actor.next_dot(None), Dot { actor: ActorId(7), counter: 9 }, "other keys keep the actor");
    }

    #[test]
    fn only_a_persisted_actor_detects_rollback() {
        let mut actor = Actor::new(NodeId(1), ActorId(7), 5, ActorId(8));
        actor.detect_rollback(&forged(&[ActorId(7)]));
        assert_eq!(actor.id(), ActorId(8));
        actor.detect_rollback(&forged(&[ActorId(8)]));
        assert_eq!((actor.id(), actor.rollbacks), (ActorId(8), 1));
    }
}
