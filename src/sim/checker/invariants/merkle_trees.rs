//! A node's Merkle trees always match the data that it has stored durably. After a restart, so do its garbage
//! collection queues.

use std::sync::Arc;

use sloop_protocol::causality::VersionSet;
use sloop_protocol::merkle::{LeafDelta, MerkleTree, MerkleTrees};
use sloop_protocol::store::LocalStore;
use sloop_store::Engine;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key};

use super::{CheckResult, Instant, Invariant, Model, NodeIndex, NodeModel, Observation, RecoveredState, fail};

/// Sampling interval: a Merkle tree is checked once every this many shard ticks.
const CHECK_INTERVAL_TICKS: u64 = 16;

#[derive(Default)]
pub(super) struct Trees {
    observations: u64,
}

impl Invariant for Trees {
    fn observe(&mut self, model: &Model, _: Instant, observation: &Observation<'_>) -> CheckResult {
        match observation {
            Observation::Restarted { node, found } => restarted(model, *node, found),
            Observation::Tick { node, core, engine, .. } => self.check(model, *node, *core, engine),
            _ => Ok(()),
        }
    }
}

impl Trees {
    fn check(&mut self, model: &Model, node: NodeIndex, core: CoreId, engine: &Engine) -> CheckResult {
        self.observations += 1;
        if !self.observations.is_multiple_of(CHECK_INTERVAL_TICKS) {
            return Ok(());
        }
        let (node_model, partitions) = (&model.nodes[node], u64::from(model.ring.partitions()));
        let first = self.observations / CHECK_INTERVAL_TICKS % partitions;
        let all = (first..partitions).chain(0..first).map(|n| Partition(u16::try_from(n).expect("a partition")));
        let Some(partition) = all.into_iter().find(|partition| node_model.cores.core_of(*partition) == core) else {
            return Ok(());
        };
        let summary = engine.merkle_trees().summary(partition);
        let held = tree_of(model.ring, node_model, partition).summary(partition);
        match summary == held || node_model.corrupt_tree == Some(partition) {
            true => Ok(()),
            false => fail(format!("n{node} has {summary:?} for {partition:?}, and holds {held:?}")),
        }
    }
}

/// Computes the Merkle trees of these keys.
fn trees_of<'a>(ring: Ring, data: impl Iterator<Item = (&'a Key, &'a Arc<VersionSet>)>) -> MerkleTrees {
    let mut trees = MerkleTrees::default();
    for (key, set) in data {
        trees.apply_delta(ring, key, LeafDelta::between(key, None, Some(set)));
    }
    trees
}

/// Computes the Merkle tree of a node's durable data in one partition.
pub(super) fn tree_of(ring: Ring, node_model: &NodeModel, partition: Partition) -> MerkleTrees {
    trees_of(ring, node_model.data.iter().filter(|(key, _)| ring.partition(key) == partition))
}

fn restarted(model: &Model, node: NodeIndex, found: &RecoveredState) -> CheckResult {
    let (ring, wrong) = (model.ring, model.nodes[node].corrupt_tree);
    let trees = trees_of(ring, found.data.iter());
    for partition in (0..ring.partitions()).map(Partition).filter(|partition| Some(*partition) != wrong) {
        let (kept, held) = (found.trees.tree(partition), trees.tree(partition));
        let is_empty = |tree: Option<&_>| tree.is_none_or(MerkleTree::is_empty);
        if kept != held && !(is_empty(kept) && is_empty(held)) {
            let (kept, held) = (found.trees.summary(partition), trees.summary(partition));
            return fail(format!("n{node} finds {kept:?} for {partition:?}, and holds {held:?}"));
        }
    }
    if found.has_inconsistent_queues {
        return fail(format!("n{node} finds garbage collection queues that do not match its data"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{Fixture, dot, key, version_set};
    use super::*;

    #[test]
    fn recovered_trees_match_the_data() {
        let mut fixture = Fixture::new(1);
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        let whole = version_set(&[(1, 1)], &[&version]);
        let ring = fixture.model.ring;
        let mut found = RecoveredState { data: [(key(), whole.clone())].into(), ..RecoveredState::default() };
        let check = |found: &RecoveredState| {
            Trees::default().observe(&fixture.model, Instant(1), &Observation::Restarted { node: 0, found })
        };
        assert!(check(&found).is_err());
        found.trees.apply_delta(ring, &key(), LeafDelta::between(&key(), None, Some(&whole)));
        assert_eq!(check(&found), Ok(()));
        found.has_inconsistent_queues = true;
        assert!(check(&found).is_err());
        found.has_inconsistent_queues = false;
        found.trees.apply_delta(ring, &key(), LeafDelta::between(&key(), None, Some(&whole)));
        assert!(check(&found).is_err(), "the tree counts the key twice");
    }

    #[test]
    fn partition_tree_matches_the_data() {
        let mut fixture = Fixture::new(1);
        let engine = fixture.engine();
        let check = |fixture: &Fixture| {
            let mut trees = Trees::default();
            (0..CHECK_INTERVAL_TICKS * 64).try_for_each(|_| trees.check(&fixture.model, 0, CoreId(0), &engine))
        };
        assert_eq!(check(&fixture), Ok(()));
        let version = fixture.create(dot(1, 1), &[], Some("a"));
        fixture.hold(0, &version_set(&[(1, 1)], &[&version]));
        assert!(check(&fixture).is_err());
    }
}
