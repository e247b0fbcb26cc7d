//! Sample records for the tests of the store.

#![allow(missing_docs, clippy::unwrap_used, clippy::new_without_default, reason = "only tests use this module")]

use std::convert::Infallible;
use std::sync::Arc;

use sloop_protocol::causality::{Operation, Supersedes, VersionSet, Write};
use sloop_protocol::ids::{LogId, Lsn};
use sloop_protocol::io::{Append, Mutation};
use sloop_protocol::merkle::{LeafDelta, MerkleTrees};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{ActorId, CoreId, Dot, Key, OperationId, Value, WallTime};

use crate::memtable::flush::Set;
use crate::memtable::slab::{self, Age, Slab};
use crate::{Flush, KeyVersions, PartitionKey};

pub fn ring() -> Ring {
    Ring::new(8)
}

pub fn log_id(start: u64) -> LogId {
    let core = CoreId(0);
    LogId { start, core }
}

pub fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

/// State of the key after the record.
pub fn state(append: &Append) -> Arc<VersionSet> {
    append.versions().unwrap().clone()
}

/// The change that a shard appends when a set arrives that leads from one state to another.
pub fn change(name: &str, before: Option<&VersionSet>, came: Arc<VersionSet>, state: Arc<VersionSet>) -> Mutation {
    Mutation::merge(&key(name), before, came, state)
}

/// A key and its state after the record.
pub fn key_state(append: &Append) -> KeyVersions {
    KeyVersions { key: append.key.clone(), versions: append.versions().cloned() }
}

/// A flush of different keys, each in any partition.
pub fn flush_of(sets: impl IntoIterator<Item = (Partition, Key, Set)>) -> Flush {
    let (mut flush, mut slab, mut buffer) = (Flush::default(), Slab::default(), Vec::new());
    for (partition, key, set) in sets {
        let encoded = slab::Encoded::new(&key, set.as_ref(), &mut buffer);
        let slot = slab.allocate(encoded.class());
        let position = flush.add_set(partition, slab.pages(), slot, encoded.bytes());
        slab.pages().entry(slot).write(&encoded, Age { generation: 1, is_touched: false }, position);
    }
    flush
}

/// A flush of sets and their Merkle trees into an empty LSM tree.
pub fn flush(ring: Ring, sets: impl IntoIterator<Item = (PartitionKey, VersionSet)>) -> Flush {
    let mut trees = MerkleTrees::default();
    let mut flush = flush_of(sets.into_iter().map(|(place, set)| {
        trees.apply_delta(ring, &place.key, LeafDelta::between(&place.key, None, Some(&set)));
        (place.partition, place.key, Some(Arc::new(set)))
    }));
    trees.iter().for_each(|(partition, tree)| flush.put_merkle_tree(partition, tree));
    flush
}

/// Key and value of an encoded entry.
pub type Encoded = (Vec<u8>, Option<Vec<u8>>);

/// Encodes all entries of a flush.
pub fn entries(flush: &Flush) -> Vec<Encoded> {
    let mut entries = Vec::new();
    let put = |key: &[u8], value: Option<&[u8]>| {
        entries.push((key.to_vec(), value.map(<[u8]>::to_vec)));
        Ok::<_, Infallible>(())
    };
    let Ok(()) = flush.encode(put);
    entries
}

/// Creates one record after the other, as a shard does.
pub struct Shard {
    appended: u64,
}

impl Shard {
    pub fn new() -> Shard {
        Shard { appended: 0 }
    }

    /// Leaves out the next record.
    pub fn skip(&mut self) {
        self.appended += 1;
    }

    /// Overwrites what `before` holds.
    pub fn put(&mut self, name: &str, value: &[u8], before: &VersionSet) -> Append {
        self.write(name, value, before, Supersedes::All, None)
    }

    /// Writes a sibling of what `before` holds.
    pub fn put_beside(&mut self, name: &str, value: &[u8], before: &VersionSet) -> Append {
        self.write(name, value, before, Supersedes::Nothing, None)
    }

    /// Overwrites what `before` holds, under an operation id.
    pub fn put_as(&mut self, name: &str, value: &[u8], before: &VersionSet, id: &str) -> Append {
        let operation = Operation::new(OperationId::new(id).unwrap(), 7);
        self.write(name, value, before, Supersedes::All, Some(operation))
    }

    fn write(
        &mut self,
        name: &str,
        value: &[u8],
        before: &VersionSet,
        supersedes: Supersedes,
        operation: Option<Operation>,
    ) -> Append {
        let dot = Dot { actor: ActorId(1), counter: self.appended + 1 };
        let value = Some(Value::new(value.to_vec()).unwrap());
        let write = Write { value, supersedes, operation, is_retry: false, written_at: WallTime(9), expires_at: None };
        let created = before.create(dot, write).unwrap();
        let held = Some(before).filter(|before| **before != VersionSet::default());
        let state = Arc::new(created.versions);
        let came = created.delta.map_or_else(|| Arc::clone(&state), Arc::new);
        self.append(name, change(name, held, came, state))
    }

    /// Appends a change of a key.
    pub fn append(&mut self, name: &str, change: Mutation) -> Append {
        self.appended += 1;
        Append { lsn: Lsn(self.appended), key: key(name), mutation: change }
    }
}
