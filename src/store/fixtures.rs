//! Test fixtures: WAL records and flushes.

#![allow(missing_docs, clippy::unwrap_used, clippy::new_without_default, reason = "only tests use this module")]

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::entries::EncodedEntries;
use sloop_replication::causality::{
    AcceptorRecord, Ballot, Floor, Operation, PatchWrite, Register, Splice, Supersedes, VersionSet, Write,
    WriteEnvironment,
};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::ingest::IngestBuilder;
use sloop_replication::io::{Append, Mutation};
use sloop_replication::merkle::{LeafIndex, MerkleTrees};
use sloop_wire::message::{FieldChange, Patch};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{ActorId, CoreId, Dot, Key, OperationId, Value, WallTime};

use crate::memtable::flush::StoredVersions;
use crate::memtable::slab::{self, Age, Slab};
use crate::recovery::RecoveryConfig;
use crate::wal::log::WalConfig;
use crate::wal::segment::BLOCK;
use crate::{Flush, FlushedPositions, PartitionKey, TreeMap, UnflushedKey};

pub fn ring() -> Ring {
    Ring::new(8)
}

/// The size from which tests store values apart.
pub const MIN_LARGE_SET_BYTES: usize = 200;

pub fn recovery_config() -> RecoveryConfig {
    RecoveryConfig { ring: ring(), seed: 7, min_large_set_bytes: MIN_LARGE_SET_BYTES }
}

pub fn log_id(start: u64) -> LogId {
    LogId { start, core: CoreId(0) }
}

/// Returns the settings of a WAL, with all sizes in blocks.
pub fn wal_config(max_write: usize, segment: RangeInclusive<usize>) -> WalConfig {
    WalConfig {
        id: log_id(1),
        max_write_bytes: max_write * BLOCK,
        min_segment_bytes: (segment.start() * BLOCK) as u64,
        max_segment_bytes: (segment.end() * BLOCK) as u64,
        retry_delay: Duration::from_secs(1),
    }
}

/// Returns a write that replaces all versions of a key. `None` is a delete.
pub fn blind_write(value: Option<Value>, written_at: WallTime) -> Write {
    Write {
        value,
        supersedes: Supersedes::All,
        operation: None,
        is_retry: false,
        replicas_read: 0,
        written_at,
        expires_at: None,
    }
}

pub fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

/// Returns the versions that the key has once `append` is applied.
pub fn versions_of(append: &Append) -> Arc<VersionSet> {
    append.versions().unwrap().clone()
}

/// Returns the versions of a key that was written once, with this value.
pub fn with_value(value: &[u8]) -> Arc<VersionSet> {
    versions_of(&TestShard::new().insert("k", value))
}

/// Returns the mutation that a shard appends when `incoming` changes a key's versions from `before` to `merged`.
pub fn merge(name: &str, before: Option<&VersionSet>, incoming: Arc<VersionSet>, merged: Arc<VersionSet>) -> Mutation {
    Mutation::merge(&key(name), before, incoming, merged)
}

/// Returns a register with this value.
pub fn register(counter: u64, value: &'static str) -> Arc<VersionSet> {
    Arc::new(Register::default().into_versions(counter, Value::new(value).ok(), WallTime(9), None))
}

/// Returns `base` after `actor` has set a field to a value of this many bytes.
pub fn patched(base: &VersionSet, actor: u64, field: &str, bytes: usize) -> Arc<VersionSet> {
    let patch = Patch::new(key("k"), vec![(field.into(), FieldChange::Set(Value::new(vec![1; bytes]).unwrap()))]);
    let environment =
        WriteEnvironment { expired_by: WallTime(9), gc_before: WallTime(0), closed_sums: Default::default() };
    let write =
        PatchWrite { patch: &patch, write: blind_write(None, WallTime(9)), later: Default::default(), environment };
    let first = Dot { actor: ActorId(actor), counter: base.history().max_counter(ActorId(actor)) + 1 };
    Arc::new(base.patch(first, write).unwrap().versions)
}

/// Returns the mutation that replaces `base` with `next`, as a splice.
pub fn spliced(name: &str, base: &VersionSet, next: &Arc<VersionSet>) -> Mutation {
    let mut mutation = merge(name, Some(base), next.clone(), next.clone());
    if let Mutation::Merge { splice, .. } = &mut mutation {
        let between = if base.has_fields() { Splice::between_fields } else { Splice::between };
        *splice = Some(Arc::new(between(base, next, 1).unwrap()));
    }
    mutation
}

/// Returns the key and its versions after the record.
pub fn unflushed_key(append: &Append) -> UnflushedKey {
    UnflushedKey { key: append.key.clone(), versions: append.versions().cloned() }
}

/// Builds a flush from distinct keys, each with an explicit partition and the leaf that it has in [`ring`].
pub fn flush_of(entries: impl IntoIterator<Item = (Partition, Key, StoredVersions)>) -> Flush {
    flush_at(entries.into_iter().map(|(partition, key, versions)| {
        (PartitionKey { partition, leaf: LeafIndex::of(ring(), &key), key }, versions)
    }))
}

/// Builds a flush from distinct keys.
pub fn flush_at(entries: impl IntoIterator<Item = (PartitionKey, StoredVersions)>) -> Flush {
    let mut flush = Flush::default();
    let mut slab = Slab::default();
    let mut buffer = Vec::new();
    for (PartitionKey { partition, leaf, key }, versions) in entries {
        let encoded = slab::Encoded::new(&key, versions.as_ref(), &mut buffer);
        let slot = slab.allocate(encoded.class());
        let position = flush.add_key(partition, slab.pages(), (leaf, slot), encoded.bytes());
        slab.pages().entry(slot).write(&encoded, Age { generation: 1, is_referenced: false }, position);
    }
    flush
}

/// Builds a flush for an empty LSM tree, with the keys and their Merkle trees.
pub fn flush(ring: Ring, entries: impl IntoIterator<Item = (PartitionKey, VersionSet)>) -> Flush {
    let mut trees = MerkleTrees::default();
    let mut flush = flush_at(entries.into_iter().map(|(key, versions)| {
        trees.add_key(ring, &key.key, &versions);
        (key, Some(Arc::new(versions)))
    }));
    for (partition, tree) in trees.iter() {
        flush.put_merkle_tree(partition, tree);
    }
    flush
}

/// The key and value of an encoded entry.
pub type Encoded = (Vec<u8>, Option<Vec<u8>>);

/// Encodes all entries of a flush, for a store with one tree.
pub fn entries(flush: &Flush) -> Vec<Encoded> {
    let mut entries = Vec::new();
    let put = |key: &[u8], value: Option<&[u8]>| {
        entries.push((key.to_vec(), value.map(<[u8]>::to_vec)));
        Ok::<_, Infallible>(())
    };
    let Ok(()) = flush.encode(&flush.parts(TreeMap::SINGLE, &FlushedPositions::default())[0], put);
    entries
}

/// Returns the encoded entries of a flush whose keys start with `prefix`.
pub fn entries_under(flush: &Flush, prefix: [u8; 1]) -> Vec<Encoded> {
    entries(flush).into_iter().filter(|(key, _)| key.starts_with(&prefix)).collect()
}

/// Creates consecutive WAL records, as a shard does.
pub struct TestShard {
    appended: u64,
}

impl TestShard {
    pub fn new() -> TestShard {
        TestShard { appended: 0 }
    }

    /// Skips one LSN.
    pub fn skip(&mut self) {
        self.appended += 1;
    }

    /// Writes a key as if it did not exist yet.
    pub fn insert(&mut self, name: &str, value: &[u8]) -> Append {
        self.write(name, value, &VersionSet::default(), Supersedes::All, None)
    }

    /// Ingests keys of one partition, all with the same versions.
    pub fn ingest(&mut self, keys: &[Key], versions: &VersionSet) -> Append {
        let mut keys: Vec<PartitionKey> = keys.iter().map(|key| PartitionKey::of(ring(), key)).collect();
        keys.sort();
        let page: EncodedEntries = keys.iter().map(|stored| (&stored.key, versions)).collect();
        let mut builder = IngestBuilder::new(ring(), keys[0].partition, &page);
        for (entry, stored) in page.iter().zip(&keys) {
            builder.push(entry, &stored.key, versions, &[]);
        }
        self.appended += 1;
        let mutation = Mutation::Ingest(Arc::new(builder.finish().unwrap()));
        Append { lsn: Lsn(self.appended), key: keys[0].key.clone(), mutation }
    }

    /// Overwrites the versions in `before`.
    pub fn put(&mut self, name: &str, value: &[u8], before: &VersionSet) -> Append {
        self.write(name, value, before, Supersedes::All, None)
    }

    /// Adds a sibling to the versions in `before`.
    pub fn put_sibling(&mut self, name: &str, value: &[u8], before: &VersionSet) -> Append {
        self.write(name, value, before, Supersedes::Nothing, None)
    }

    /// Overwrites the versions in `before`, with an operation id.
    pub fn put_with_id(&mut self, name: &str, value: &[u8], before: &VersionSet, id: &str) -> Append {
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
        let write = Write { supersedes, operation, ..blind_write(value, WallTime(9)) };
        let created = before.create(dot, write).unwrap();
        let current = if *before == VersionSet::default() { None } else { Some(before) };
        let merged = Arc::new(created.versions);
        let incoming = created.delta.map_or_else(|| Arc::clone(&merged), Arc::new);
        self.append(name, merge(name, current, incoming, merged))
    }

    /// Returns the next record, with an arbitrary mutation.
    pub fn append(&mut self, name: &str, mutation: Mutation) -> Append {
        self.appended += 1;
        Append { lsn: Lsn(self.appended), key: key(name), mutation }
    }
}

/// Returns an acceptor record whose fields all differ, and rise with `n`.
pub fn acceptor(n: u64) -> AcceptorRecord {
    let promise = Ballot { epoch: n, count: n + 1, proposer: ActorId(n + 2) };
    AcceptorRecord { promise, floor: Floor { revision: n + 3, operation: n + 4 } }
}
