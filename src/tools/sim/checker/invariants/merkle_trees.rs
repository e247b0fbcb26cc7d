//! A node's Merkle trees always match the data that it has stored durably. After a restart, so do its garbage
//! collection queues.

use std::sync::Arc;

use sloop_replication::causality::VersionSet;
use sloop_replication::io::store::LocalStore;
use sloop_replication::merkle::{LeafDelta, MerkleTree, MerkleTrees};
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
            Observation::Restarted { node, recovered } => check_recovery(model, *node, recovered),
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
        let mut rotated =
            (first..partitions).chain(0..first).map(|i| Partition(u16::try_from(i).expect("a partition")));
        let Some(partition) = rotated.find(|partition| node_model.cores.core_of(*partition) == core) else {
            return Ok(());
        };
        let actual = engine.merkle_trees().summary(partition);
        let expected = tree_of(model.ring, node_model, partition).summary(partition);
        if actual == expected || node_model.corrupt_tree == Some(partition) {
            return Ok(());
        }
        fail(format!("n{node} has the Merkle tree {actual:?} for {partition:?}, expected {expected:?}"))
    }
}

/// Computes the Merkle trees of these keys.
fn trees_of<'a>(ring: Ring, data: impl Iterator<Item = (&'a Key, &'a Arc<VersionSet>)>) -> MerkleTrees {
    let mut trees = MerkleTrees::default();
    for (key, versions) in data {
        trees.apply_delta(ring, key, LeafDelta::between(key, None, Some(versions)));
    }
    trees
}

/// Computes the Merkle tree of a node's durable data in one partition.
pub(super) fn tree_of(ring: Ring, node_model: &NodeModel, partition: Partition) -> MerkleTrees {
    trees_of(ring, node_model.data.iter().filter(|(key, _)| ring.partition(key) == partition))
}

fn check_recovery(model: &Model, node: NodeIndex, recovered: &RecoveredState) -> CheckResult {
    let (ring, corrupt) = (model.ring, model.nodes[node].corrupt_tree);
    let trees = trees_of(ring, recovered.data.iter());
    for partition in (0..ring.partitions()).map(Partition).filter(|partition| Some(*partition) != corrupt) {
        let (actual, expected) = (recovered.trees.tree(partition), trees.tree(partition));
        let is_empty = |tree: Option<&_>| tree.is_none_or(MerkleTree::is_empty);
        if actual != expected && !(is_empty(actual) && is_empty(expected)) {
            let (actual, expected) = (recovered.trees.summary(partition), trees.summary(partition));
            return fail(format!(
                "n{node} recovered the Merkle tree {actual:?} for {partition:?}, expected {expected:?}"
            ));
        }
    }
    if recovered.has_inconsistent_queues {
        return fail(format!("n{node} recovered garbage collection queues that do not match its data"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::fixture::{Fixture, dot, key, version, version_set};
    use super::*;

    #[test]
    fn recovered_trees_match_the_data() {
        let fixture = Fixture::new(1);
        let version = version(dot(1, 1), Some("a"));
        let versions = version_set(&[(1, 1)], &[&version]);
        let ring = fixture.model.ring;
        let mut recovered = RecoveredState { data: [(key(), versions.clone())].into(), ..RecoveredState::default() };
        let check = |recovered: &RecoveredState| {
            Trees::default().observe(&fixture.model, Instant(1), &Observation::Restarted { node: 0, recovered })
        };
        assert!(check(&recovered).is_err());
        recovered.trees.apply_delta(ring, &key(), LeafDelta::between(&key(), None, Some(&versions)));
        assert_eq!(check(&recovered), Ok(()));
        recovered.has_inconsistent_queues = true;
        assert!(check(&recovered).is_err());
        recovered.has_inconsistent_queues = false;
        recovered.trees.apply_delta(ring, &key(), LeafDelta::between(&key(), None, Some(&versions)));
        assert!(check(&recovered).is_err(), "the tree counts the key twice");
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
        let version = version(dot(1, 1), Some("a"));
        fixture.store(0, &version_set(&[(1, 1)], &[&version]));
        assert!(check(&fixture).is_err());
    }
}
