//! Partitions whose data this node has lost, because blocks of its disk were damaged. The node copies them from the
//! other owners. Until then, it takes writes of these partitions, and nobody reads its copies. The same holds for a
//! node that has lost its whole disk.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use crate::io::Effect;
use crate::state::ShardState;

/// All partitions that are not complete yet.
#[derive(Debug, Default)]
pub(crate) struct MissingPartitions(BTreeMap<Partition, Sources>);

/// How far the copying from the other owners has come.
#[derive(Debug, Default)]
struct Sources {
    /// Owners of which everything is here.
    copied: BTreeSet<NodeId>,
    /// Owners that are restoring their own copy.
    corrupt: BTreeSet<NodeId>,
}

impl MissingPartitions {
    /// Nothing is copied yet.
    pub(crate) fn new(partitions: BTreeSet<Partition>) -> MissingPartitions {
        MissingPartitions(partitions.into_iter().map(|partition| (partition, Sources::default())).collect())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn contains(&self, partition: Partition) -> bool {
        !self.0.is_empty() && self.0.contains_key(&partition)
    }

    /// Whether the partition still has to be copied from this owner.
    pub(crate) fn needs_copy_from(&self, partition: Partition, owner: NodeId) -> bool {
        !self.0.is_empty() && self.0.get(&partition).is_some_and(|sources| !sources.copied.contains(&owner))
    }

    /// Everything that the owner holds of the partition is here, and durable.
    pub(crate) fn on_copied(&mut self, partition: Partition, owner: NodeId) {
        if let Some(sources) = self.0.get_mut(&partition) {
            sources.corrupt.remove(&owner);
            sources.copied.insert(owner);
        }
    }

    /// The owner is restoring its own copy.
    pub(crate) fn on_source_corrupt(&mut self, partition: Partition, owner: NodeId) {
        if let Some(sources) = self.0.get_mut(&partition) {
            sources.corrupt.insert(owner);
        }
    }
}

impl ShardState {
    /// Ends the restoring of partitions that are complete. An owner whose copy is damaged too is not waited for, since
    /// that owner may be waiting for this one. Repair then copies what both can still read.
    pub(crate) fn finish_restores(&mut self) {
        if self.missing.0.is_empty() || self.view.epoch == 0 {
            return;
        }
        let view = &self.view;
        let is_waited_for = |owner: &NodeId| view.member(*owner).is_some_and(|member| !member.is_removed);
        let is_restored = |partition: Partition, sources: &Sources| {
            let mut others = view.layout.replicas(partition).filter(|owner| *owner != view.me && is_waited_for(owner));
            let is_done = |owner: NodeId| sources.copied.contains(&owner) || sources.corrupt.contains(&owner);
            !view.is_write_replica(view.me, partition) || others.all(is_done)
        };
        let restored = self.missing.0.iter().filter(|(partition, sources)| is_restored(**partition, sources));
        let restored: Vec<Partition> = restored.map(|(partition, _)| *partition).collect();
        for partition in restored {
            self.missing.0.remove(&partition);
            self.effects.push(Effect::Restored { partition });
        }
    }
}
