//! Tracks the partitions that have lost keys to disk corruption, while repair copies them from the other holders.
//! Until then the node accepts writes for them but serves no reads, like a node that has lost its whole disk.
//!
//! The other copies of a lost write may be on any holders, so fallbacks are copied too, and are restored like replicas.
//! A barrier could otherwise take this node's word for a write that it no longer has.
//!
//! A partition is *suspended* first, while the store finds out what it has lost. Its restore starts when it resumes.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use crate::io::{Effect, Effects};
use crate::ring::View;

/// The partitions that are being restored.
#[derive(Debug, Default)]
pub(crate) struct MissingPartitions(BTreeMap<Partition, Sources>);

/// The progress of restoring one partition.
#[derive(Debug, Default)]
struct Sources {
    is_suspended: bool,
    /// Whether the linearizable keys have lost their majority, so that the restore waits for the operator.
    awaits_operator: bool,
    /// Whether that is all that it waits for. The ordinary keys can be read meanwhile.
    is_readable: bool,
    /// Replicas that have been copied completely.
    copied_replicas: BTreeSet<NodeId>,
    /// Replicas that have dropped keys too, and are themselves being restored.
    restoring_replicas: BTreeSet<NodeId>,
    /// The holders that anti-entropy does not compare with this node, and that have had no session since the last tick.
    unscheduled: Vec<NodeId>,
}

impl Sources {
    fn awaits(&self, node: NodeId) -> bool {
        !self.copied_replicas.contains(&node) && !self.restoring_replicas.contains(&node)
    }
}

impl MissingPartitions {
    pub(crate) fn new(partitions: BTreeSet<Partition>) -> MissingPartitions {
        MissingPartitions(partitions.into_iter().map(|partition| (partition, Sources::default())).collect())
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether the partition lacks ordinary keys, or may be about to lose some.
    pub(crate) fn contains(&self, partition: Partition) -> bool {
        !self.0.is_empty() && self.0.get(&partition).is_some_and(|sources| sources.is_suspended || !sources.is_readable)
    }

    pub(crate) fn is_suspended(&self, partition: Partition) -> bool {
        self.0.get(&partition).is_some_and(|sources| sources.is_suspended)
    }

    pub(crate) fn suspend(&mut self, partition: Partition) {
        self.0.entry(partition).or_default().is_suspended = true;
    }

    /// Lets a partition serve ordinary keys as soon as it has them, since its votes will not be restored for a while.
    pub(crate) fn await_operator(&mut self, partition: Partition) {
        if let Some(sources) = self.0.get_mut(&partition) {
            sources.awaits_operator = true;
        }
    }

    /// Ends a suspension. A restore that was in progress starts over, since the keys that it has copied may be lost.
    pub(crate) fn resume(&mut self, partition: Partition, is_missing: bool) {
        if is_missing {
            self.0.insert(partition, Sources::default());
        } else {
            self.0.remove(&partition);
        }
    }

    /// Whether the partition still has to be copied from this replica.
    pub(crate) fn needs_copy_from(&self, partition: Partition, node: NodeId) -> bool {
        !self.0.is_empty() && self.0.get(&partition).is_some_and(|sources| !sources.copied_replicas.contains(&node))
    }

    /// Returns the copies that need a session of their own, because they or this node's are on a fallback.
    pub(crate) fn unscheduled(&self) -> impl Iterator<Item = (Partition, NodeId)> {
        let resumed = self.0.iter().filter(|(_, sources)| !sources.is_suspended);
        resumed.flat_map(|(&partition, sources)| {
            sources.unscheduled.iter().filter(|node| sources.awaits(**node)).map(move |node| (partition, *node))
        })
    }

    /// Records that a session has started. If it fails, the next one waits for a tick.
    pub(crate) fn on_scheduled(&mut self, partition: Partition, node: NodeId) {
        if let Some(sources) = self.0.get_mut(&partition) {
            sources.unscheduled.retain(|other| *other != node);
        }
    }

    /// Records that all data of the replica on `node` has been copied and is durable locally.
    pub(crate) fn on_copied(&mut self, partition: Partition, node: NodeId) {
        if let Some(sources) = self.0.get_mut(&partition) {
            sources.restoring_replicas.remove(&node);
            sources.copied_replicas.insert(node);
        }
    }

    /// Records that the replica on `node` is itself being restored.
    pub(crate) fn on_source_restoring(&mut self, partition: Partition, node: NodeId) {
        if let Some(sources) = self.0.get_mut(&partition) {
            sources.restoring_replicas.insert(node);
        }
    }

    /// Finishes the restores that have copied from all sources. A source that is being restored too is skipped, since
    /// it waits for this node. Anti-entropy later reconciles what both have left.
    ///
    /// A partition also stays missing while `lacks_votes`, because only that state survives a restart.
    pub(crate) fn finish_restores(
        &mut self,
        view: &View,
        lacks_votes: impl Fn(Partition) -> bool,
        effects: &mut Effects,
    ) {
        if self.0.is_empty() || view.epoch == 0 {
            return;
        }
        let restored = self.0.extract_if(.., |&partition, sources| {
            if sources.is_suspended {
                return false;
            }
            let mut awaited = BTreeSet::from_iter(view.write_layouts().flat_map(|layout| layout.holders(partition)));
            if !awaited.remove(&view.me) {
                return true;
            }
            awaited.retain(|&node| sources.awaits(node) && view.member(node).is_some_and(|member| !member.is_removed));
            let has_copied_all = awaited.is_empty();
            let is_replica = view.is_write_replica(view.me, partition);
            awaited.retain(|&node| !(is_replica && view.layout.is_replica(node, partition)));
            sources.unscheduled = Vec::from_iter(awaited);
            sources.is_readable |= has_copied_all && sources.awaits_operator;
            has_copied_all && !(is_replica && lacks_votes(partition))
        });
        for (partition, sources) in restored {
            let is_copied = |node| sources.copied_replicas.contains(&node) && view.has_data(&view.layout, node);
            let is_complete = !view.is_write_replica(view.me, partition)
                || view.layout.replicas(partition).all(|node| node == view.me || is_copied(node));
            effects.push(Effect::Restored { partition, is_complete });
        }
    }
}
