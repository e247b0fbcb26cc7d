//! The reference model: stores every appended record, and finds the prefix of each WAL that an LSM tree contains.

use std::collections::BTreeMap;
use std::sync::Arc;

use sloop_replication::KeyHash;
use sloop_replication::causality::{OperationHash, VersionSet};
use sloop_replication::ids::Lsn;
use sloop_replication::io::{Append, Hint, Mutation};
use sloop_wire::types::{CoreId, Key, NodeId};

use super::KEYS;
use crate::keyspace;
use crate::sim_disk::SimLsm;

type Operations = BTreeMap<(KeyHash, OperationHash), usize>;

fn count(mut counts: Operations, operation: (KeyHash, OperationHash)) -> Operations {
    *counts.entry(operation).or_default() += 1;
    counts
}

/// The decoded contents of an LSM tree.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) data: BTreeMap<Key, Arc<VersionSet>>,
    /// How often each operation is stored.
    pub(super) operations: Operations,
    /// Whether each hint counted towards W, by key and target node.
    pub(super) hints: BTreeMap<(Key, NodeId), bool>,
}

/// A record, and the shard that appended it.
pub(super) struct Appended {
    pub(super) core: CoreId,
    pub(super) append: Append,
}

/// The contents of the LSM tree at boot, and all records appended since.
#[derive(Default)]
pub(super) struct Model {
    pub(super) base: Contents,
    pub(super) appended: Vec<Appended>,
}

impl Contents {
    pub(super) fn read(tree: &SimLsm) -> Contents {
        assert!(tree.values_match_heads(), "values are missing or have leaked");
        let read_versions = |key: keyspace::PartitionKey| Some((key.key.clone(), tree.get(&key).unwrap()?));
        let operations = tree.dedup_blocks().into_values().flatten();
        let hints = tree.entries(keyspace::HINT_PREFIX);
        let hints = hints.map(|(key, value)| keyspace::decode_hint(key, value).unwrap());
        Contents {
            data: tree.keys().into_iter().filter_map(read_versions).collect(),
            operations: operations
                .map(|replaced| (replaced.key, replaced.replacement.operation))
                .fold(Operations::new(), count),
            hints: hints.map(|(key, Hint { target, counted })| ((key.key, target), counted)).collect(),
        }
    }
}

impl Appended {
    fn operations(&self) -> impl Iterator<Item = (KeyHash, OperationHash)> {
        self.append.mutation.replaced().iter().map(|replaced| (KeyHash::of(&self.append.key), replaced.operation))
    }
}

/// Returns the key's versions after a record, or `None` if the record does not change them.
fn versions_after(append: &Append) -> Option<Option<&Arc<VersionSet>>> {
    match append.mutation {
        Mutation::Remove { .. } => Some(None),
        _ => append.versions().map(Some),
    }
}

impl Model {
    /// Returns a key's versions after its shard's records up to `through`.
    pub(super) fn versions_at(&self, key: &Key, through: Lsn) -> Option<&Arc<VersionSet>> {
        let newest = self.appended.iter().rev().map(|appended| &appended.append);
        let newest = newest.filter(|append| append.lsn <= through && append.key == *key);
        newest.filter_map(versions_after).chain([self.base.data.get(key)]).next().flatten()
    }

    /// Returns the hints for a shard's keys after its records up to `through`.
    fn hints_at(
        &self,
        core: CoreId,
        is_in_shard: impl Fn(&Key) -> bool,
        through: Lsn,
    ) -> BTreeMap<(Key, NodeId), bool> {
        let mut hints: BTreeMap<_, _> =
            self.base.hints.clone().into_iter().filter(|((key, _), _)| is_in_shard(key)).collect();
        let appended = self.appended.iter().filter(|appended| appended.core == core && appended.append.lsn <= through);
        for Appended { append: Append { key, mutation, .. }, .. } in appended {
            match mutation {
                Mutation::Hint(hint) => {
                    hints.insert((key.clone(), hint.target), hint.counted);
                }
                Mutation::HintDelivered { target } => {
                    hints.remove(&(key.clone(), *target));
                }
                Mutation::Merge { .. }
                | Mutation::Ingest(_)
                | Mutation::Remove { .. }
                | Mutation::Replaced(_)
                | Mutation::Acceptor(..) => {}
            }
        }
        hints
    }

    /// Finds the prefix of a shard's WAL that matches the data and hints of all its keys. The prefix must include
    /// `durable`.
    pub(super) fn find_prefix(
        &self,
        contents: &Contents,
        core: CoreId,
        is_in_shard: impl Fn(&Key) -> bool,
        durable: Lsn,
    ) -> Lsn {
        let last = self.appended.iter().rev().find(|appended| appended.core == core);
        let last = last.map_or(0, |appended| appended.append.lsn.0);
        let keys: Vec<Key> = (0..KEYS).map(super::key).filter(&is_in_shard).collect();
        let hints: BTreeMap<_, _> =
            contents.hints.clone().into_iter().filter(|((key, _), _)| is_in_shard(key)).collect();
        let explains = |through: &Lsn| {
            keys.iter().all(|key| self.versions_at(key, *through) == contents.data.get(key))
                && self.hints_at(core, &is_in_shard, *through) == hints
        };
        let mut candidates = (durable.0..=last).map(Lsn);
        candidates
            .find(explains)
            .unwrap_or_else(|| panic!("core {core}: no prefix from {durable:?} on explains the recovered data"))
    }

    /// Checks the dedup entries: those of durable records are required, and those of other appended records are
    /// optional. No record is applied twice.
    pub(super) fn check_dedup_entries(&self, contents: &Contents, durable: impl Fn(CoreId) -> Lsn) {
        let base = || self.base.operations.clone();
        let durable_records = self.appended.iter().filter(|appended| appended.append.lsn <= durable(appended.core));
        for (operation, required) in durable_records.flat_map(Appended::operations).fold(base(), count) {
            assert!(contents.operations.get(&operation) >= Some(&required), "{operation:?} was forgotten");
        }
        let appended = self.appended.iter().flat_map(Appended::operations).fold(base(), count);
        let unexpected = contents.operations.iter().find(|(operation, found)| appended.get(operation) < Some(found));
        assert_eq!(unexpected, None, "a dedup entry without a record");
    }
}
