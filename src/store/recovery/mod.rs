//! Crash recovery: turns replayed WAL records into a flush for the LSM tree.
//!
//! Before it serves requests, a node flushes everything that remains in the WALs of earlier boots and *closes* them,
//! which marks them as completely flushed. A WAL is therefore never replayed together with a newer one, a torn tail can
//! never reappear, and all segments become reusable at once. If recovery itself crashes, the next boot repeats it.

pub mod incremental;

use std::collections::BTreeSet;
use std::sync::Arc;

use sloop_replication::causality::{Replacement, VersionSet};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Cached, Unreadable};
use sloop_replication::merkle::{LeafDelta, MerkleTree, MerkleTrees};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;
use smallvec::SmallVec;

use super::dedup::BlockId;
use super::memtable::Memtable;
use super::wal::record::Record;
use super::wal::{Replay, ReplayError};
use crate::memtable::flush::Flush;

/// The reason why replayed records cannot be recovered. Nothing on disk was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryError {
    /// The LSM tree could not be read.
    #[error("the store cannot be read: {0}")]
    Unreadable(#[from] Unreadable),
    /// A record was written by an incompatible version of sloop.
    #[error(transparent)]
    Unknown(#[from] ReplayError),
    /// A delta or splice applies to versions that the key does not have, which means that the LSM tree has lost durable
    /// data.
    #[error("log of {log}: the store has lost durable versions of a {}-byte key", .key.as_bytes().len())]
    Lost {
        /// The WAL that contains the record.
        log: LogId,
        /// The record's key.
        key: Key,
    },
}

/// The partitions that recovery cannot restore because of corrupt blocks in the LSM tree.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct CorruptPartitions {
    /// Whether any block is known to be corrupt. Only then does recovery tolerate a record whose base versions are
    /// missing.
    pub corruption_detected: bool,
    /// Partitions in which some keys have only the versions found in the WAL.
    pub partitions: BTreeSet<Partition>,
}

/// The settings of a recovery, which mean the same as in [`EngineConfig`](crate::EngineConfig).
#[derive(Clone, Copy, Debug)]
pub struct RecoveryConfig {
    /// The ring, which maps keys to partitions.
    pub ring: Ring,
    /// Secret seed of the memtable's hash function.
    pub seed: u64,
    /// Size in bytes from which a key's values are stored apart from its head.
    pub min_large_set_bytes: usize,
}

/// Merges replayed records into one flush, which also closes the WALs of all boots before `start`.
///
/// `read_versions` reads a key from the LSM tree, and is only called if the key's first record is a delta or splice.
/// `read_merkle_tree` reads the tree to which a partition's leaf deltas are applied. Partitions with corrupt keys are
/// added to `corrupt`; their Merkle trees are not updated.
///
/// # Errors
/// Fails if the LSM tree is unreadable or has lost durable data, or if a record cannot be decoded.
pub fn recover(
    replay: &Replay,
    RecoveryConfig { ring, seed, min_large_set_bytes }: RecoveryConfig,
    start: u64,
    corrupt: &mut CorruptPartitions,
    read_versions: impl FnMut(&Key) -> Result<Option<Arc<VersionSet>>, Unreadable>,
    read_merkle_tree: impl FnMut(Partition) -> Result<Option<MerkleTree>, Unreadable>,
) -> Result<Flush, RecoveryError> {
    let mut spliced = BTreeSet::new();
    let bytes: usize = replay.logs.values().flatten().map(|logged| logged.raw.expanded_bytes(&mut spliced)).sum();
    let memtable = Memtable::new(ring, bytes as u64, seed);
    let mut recovery = Recovery {
        read_versions,
        read_merkle_tree,
        ring,
        min_large_set_bytes,
        memtable,
        merkle_trees: MerkleTrees::default(),
        corrupt,
    };
    for (log, records) in &replay.logs {
        for record in records {
            recovery.apply(*log, record.raw.lsn, record.decode(*log)?)?;
        }
    }
    let mut flush = recovery.memtable.into_unflushed();
    for (partition, tree) in recovery.merkle_trees.iter() {
        // Deltas that lack their starting point would make the counts negative.
        if !recovery.corrupt.partitions.contains(&partition) {
            flush.put_merkle_tree(partition, tree);
        }
    }
    flush.close_logs_before(start);
    Ok(flush)
}

struct Recovery<'a, B, T> {
    read_versions: B,
    read_merkle_tree: T,
    ring: Ring,
    min_large_set_bytes: usize,
    /// All entries are dirty, so none is evicted.
    memtable: Memtable,
    merkle_trees: MerkleTrees,
    corrupt: &'a mut CorruptPartitions,
}

impl<B, T> Recovery<'_, B, T>
where
    B: FnMut(&Key) -> Result<Option<Arc<VersionSet>>, Unreadable>,
    T: FnMut(Partition) -> Result<Option<MerkleTree>, Unreadable>,
{
    fn apply(&mut self, log: LogId, lsn: Lsn, record: Record) -> Result<(), RecoveryError> {
        match record {
            Record::Versions { key, versions: incoming, is_full_state, leaf_delta } => {
                self.apply_delta(&key, leaf_delta)?;
                let (versions, replaced) = if is_full_state {
                    (incoming.clone(), incoming.replacements(&incoming, None))
                } else {
                    self.merge(log, &key, &incoming, leaf_delta)?
                };
                self.memtable.add_dedup_entries(BlockId { log, lsn }, &key, &replaced);
                self.memtable.update_gc_queue_entry(&key, leaf_delta, Some(&versions));
                self.memtable.update_values_entry(&key, leaf_delta, Some(&versions), self.min_large_set_bytes);
                self.memtable.put(&key, Some(&Arc::new(versions)));
            }
            Record::Spliced { key, stripped, splice, leaf_delta } => {
                let base = self.versions_of(&key)?;
                let record = match base.as_ref().and_then(|base| splice.apply(base, &stripped)) {
                    Some(versions) => Record::Versions { key, versions, is_full_state: true, leaf_delta },
                    None => {
                        self.on_lost_base(log, &key)?;
                        // Whatever is stored has been overwritten, and must not be served.
                        Record::Drop { leaf_delta: LeafDelta::between(&key, base.as_deref(), None), key }
                    }
                };
                self.apply(log, lsn, record)?;
            }
            Record::Ingest { entries, .. } => {
                for (key, versions) in entries {
                    let leaf_delta = LeafDelta::between(&key, None, Some(&versions));
                    self.apply(log, lsn, Record::Versions { key, versions, is_full_state: true, leaf_delta })?;
                }
            }
            Record::Drop { key, leaf_delta } => {
                self.apply_delta(&key, leaf_delta)?;
                self.memtable.update_gc_queue_entry(&key, leaf_delta, None);
                self.memtable.update_values_entry(&key, leaf_delta, None, self.min_large_set_bytes);
                self.memtable.put(&key, None);
            }
            Record::Replaced { key, replaced } => {
                self.memtable.add_dedup_entries(BlockId { log, lsn }, &key, &replaced);
            }
            Record::Hint { key, hint } => self.memtable.add_hint(&key, hint),
            Record::Delivered { key, target } => self.memtable.delete_hint(&key, target),
            Record::Acceptor(partition, record) => self.memtable.put_acceptor(partition, record),
        }
        Ok(())
    }

    /// Merges a record into the key's versions. Returns the result and the operations that the record replaced. The
    /// record's leaf delta must match, unless the previous versions were lost to corruption.
    fn merge(
        &mut self,
        log: LogId,
        key: &Key,
        incoming: &VersionSet,
        leaf_delta: LeafDelta,
    ) -> Result<(VersionSet, SmallVec<Replacement, 1>), RecoveryError> {
        let before = self.versions_of(key)?;
        let merged = before.as_ref().map_or_else(|| incoming.clone(), |before| before.join(incoming));
        if LeafDelta::between(key, before.as_deref(), Some(&merged)) != leaf_delta {
            self.on_lost_base(log, key)?;
        }
        let replaced = merged.replacements(incoming, before.as_deref());
        Ok((merged, replaced))
    }

    /// Returns the key's versions after the records so far, or `None` if it has none or they are corrupt.
    fn versions_of(&mut self, key: &Key) -> Result<Option<Arc<VersionSet>>, Unreadable> {
        match self.memtable.get(key) {
            Cached::Hit(versions) => Ok(versions),
            Cached::Miss => match (self.read_versions)(key) {
                Err(unreadable) if unreadable.is_corrupt => {
                    self.on_corruption(self.ring.partition(key));
                    Ok(None)
                }
                versions => versions,
            },
        }
    }

    /// Handles a record that builds on versions that the key does not have. Only corruption can explain that.
    fn on_lost_base(&mut self, log: LogId, key: &Key) -> Result<(), RecoveryError> {
        if !self.corrupt.corruption_detected {
            return Err(RecoveryError::Lost { log, key: key.clone() });
        }
        self.on_corruption(self.ring.partition(key));
        Ok(())
    }

    fn on_corruption(&mut self, partition: Partition) {
        self.corrupt.corruption_detected = true;
        self.corrupt.partitions.insert(partition);
    }

    fn apply_delta(&mut self, key: &Key, leaf_delta: LeafDelta) -> Result<(), RecoveryError> {
        let partition = self.ring.partition(key);
        if self.merkle_trees.tree(partition).is_none() {
            let tree = match (self.read_merkle_tree)(partition) {
                Err(unreadable) if unreadable.is_corrupt => {
                    self.on_corruption(partition);
                    None
                }
                tree => tree?,
            };
            self.merkle_trees.insert(partition, tree.unwrap_or_default());
        }
        self.merkle_trees.apply_delta(self.ring, key, leaf_delta);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use sloop_replication::io::{Append, Hint, Mutation};
    use sloop_wire::types::NodeId;

    use super::*;
    use crate::fixtures::{
        TestShard, acceptor, entries, entries_under, key, log_id, merge, patched, recovery_config, register, ring,
        spliced, versions_of,
    };
    use crate::keyspace::PartitionKey;
    use crate::memtable::flush::StoredVersions;
    use crate::wal::record::{RawRecord, put_append};
    use crate::wal::segment::SegmentSalt;
    use crate::wal::{LoggedRecord, SegmentId};
    use crate::{UnflushedKey, keyspace};

    /// Encodes the records, and reads them back as one WAL.
    fn replay_of(appends: &[&Append]) -> Replay {
        let mut records = Vec::new();
        for append in appends {
            let mut bytes = Vec::new();
            put_append(&mut bytes, SegmentSalt(7), append);
            let raw = RawRecord::read(&bytes.into(), 0, SegmentSalt(7)).unwrap();
            records.push(LoggedRecord { raw, file: SegmentId(0), offset: 0 });
        }
        Replay { logs: [(log_id(1), records)].into(), torn_tails: vec![] }
    }

    fn recover_with(
        appends: &[&Append],
        read_versions: impl FnMut(&Key) -> Result<StoredVersions, Unreadable>,
        read_merkle_tree: impl FnMut(Partition) -> Result<Option<MerkleTree>, Unreadable>,
    ) -> Result<Flush, RecoveryError> {
        recover(
            &replay_of(appends),
            recovery_config(),
            2,
            &mut CorruptPartitions::default(),
            read_versions,
            read_merkle_tree,
        )
    }

    /// Recovers the key "a" on top of `stored`. Returns its versions, and the number of reads from the LSM tree.
    fn recover_key(
        appends: &[&Append],
        stored: Option<&Arc<VersionSet>>,
    ) -> Result<(StoredVersions, usize), RecoveryError> {
        let mut reads = 0;
        let read_versions = |_: &Key| {
            reads += 1;
            Ok(stored.cloned())
        };
        let flush = recover_with(appends, read_versions, |_| Ok(None))?;
        let keys = flush.versions_of(ring().partition(&key("a")));
        Ok((keys.into_iter().next().and_then(|key| key.versions), reads))
    }

    #[test]
    fn lsm_tree_is_read_only_for_deltas() {
        let mut shard = TestShard::new();
        let first = shard.insert("a", b"1");
        let sibling = shard.put_sibling("a", b"2", &versions_of(&first));

        assert_eq!(recover_key(&[&first, &sibling], None), Ok((Some(versions_of(&sibling)), 0)));
        assert_eq!(recover_key(&[&sibling], Some(&versions_of(&first))), Ok((Some(versions_of(&sibling)), 1)));
        let error = recover_key(&[&sibling], None).unwrap_err().to_string();
        assert_eq!(error, format!("log of {}: the store has lost durable versions of a 1-byte key", log_id(1)));
    }

    #[test]
    fn delta_is_merged_with_stored_versions() {
        let mut shard = TestShard::new();
        let stored = versions_of(&shard.insert("a", b"1"));
        let incoming = versions_of(&shard.insert("a", b"2"));
        let merged = Arc::new(stored.join(&incoming));
        let record = shard.append("a", merge("a", Some(&stored), incoming, merged.clone()));
        assert_eq!(recover_key(&[&record], Some(&stored)), Ok((Some(merged), 1)));
    }

    #[test]
    fn splices_build_on_the_stored_value_and_on_each_other() {
        let mut shard = TestShard::new();
        let [stored, second, third] = [register(1, "abcd"), register(2, "abcde"), register(3, "xbcde")];
        let records = [spliced("a", &stored, &second), spliced("a", &second, &third)].map(|it| shard.append("a", it));
        assert_eq!(recover_key(&records.each_ref(), Some(&stored)), Ok((Some(third), 1)));
    }

    #[test]
    fn splices_of_patches_keep_the_other_fields() {
        let mut shard = TestShard::new();
        let stored = patched(&VersionSet::default(), 2, "large", 1_000);
        let second = patched(&stored, 1, "small", 1);
        let third = patched(&second, 3, "small", 2);
        let records = [spliced("a", &stored, &second), spliced("a", &second, &third)].map(|it| shard.append("a", it));
        assert_eq!(recover_key(&records.each_ref(), Some(&stored)), Ok((Some(third), 1)));
    }

    #[test]
    fn splice_without_its_base_never_leaves_an_older_value() {
        let record = TestShard::new().append("a", spliced("a", &register(2, "abcd"), &register(3, "abcde")));
        let older = register(1, "abcd");
        let lost = RecoveryError::Lost { log: log_id(1), key: key("a") };
        assert_eq!(recover_key(&[&record], Some(&older)), Err(lost));

        let mut corrupt = CorruptPartitions { corruption_detected: true, ..CorruptPartitions::default() };
        let read = |_: &Key| Ok(Some(older.clone()));
        let flush = recover(&replay_of(&[&record]), recovery_config(), 2, &mut corrupt, read, |_| Ok(None)).unwrap();
        let partition = ring().partition(&key("a"));
        assert_eq!(flush.versions_of(partition), [UnflushedKey { key: key("a"), versions: None }]);
        assert_eq!(corrupt.partitions, [partition].into());
    }

    #[test]
    fn last_hint_or_delivery_wins() {
        let mut shard = TestShard::new();
        let [one, two] = [1, 2].map(NodeId);
        let hint = |target, counted| Mutation::Hint(Hint { target, counted });
        let delivered = |target| Mutation::HintDelivered { target };
        let log = [hint(one, false), hint(two, true), delivered(one), hint(one, true), delivered(two)];
        let records = log.map(|mutation| shard.append("a", mutation));

        let flush = recover_with(&records.each_ref(), |_| panic!("reads versions"), |_| panic!("reads a Merkle tree"));
        let hints = entries_under(&flush.unwrap(), keyspace::HINT_PREFIX);
        let key = |target| keyspace::hint_key(&PartitionKey::of(ring(), &key("a")), target);
        assert_eq!(hints, [(key(one), Some(vec![1])), (key(two), None)]);
    }

    #[test]
    fn last_acceptor_record_of_each_partition_wins() {
        let mut shard = TestShard::new();
        let log = [(3, 1), (2, 2), (3, 4)];
        let records =
            log.map(|(partition, n)| shard.append("=", Mutation::Acceptor(Partition(partition), acceptor(n))));

        let flush = recover_with(&records.each_ref(), |_| panic!("reads versions"), |_| panic!("reads a Merkle tree"));
        let entries = entries_under(&flush.unwrap(), keyspace::ACCEPTOR_PREFIX).into_iter();
        let found: Vec<_> =
            entries.map(|(key, value)| keyspace::decode_acceptor(&key, &value.unwrap()).unwrap()).collect();
        assert_eq!(found, [(Partition(2), acceptor(2)), (Partition(3), acceptor(4))]);
    }

    #[test]
    fn every_record_kind_restores_dedup_entries() {
        let mut shard = TestShard::new();
        let first = shard.put_with_id("a", b"1", &VersionSet::default(), "op");
        let overwrite = shard.put("a", b"2", &versions_of(&first));
        // Another replica sends versions that do not mention the replaced operation.
        let remote = merge(
            "a",
            Some(&versions_of(&first)),
            versions_of(&overwrite),
            Arc::new(VersionSet::clone(&versions_of(&overwrite))),
        );
        for (mutation, is_full_state) in [(overwrite.mutation.clone(), true), (remote, false)] {
            let append = Append { mutation, ..overwrite.clone() };
            assert_eq!(append.needs_earlier_records(), !is_full_state);
            let flush = recover_with(&[&first, &append], |_| Ok(None), |_| Ok(None)).unwrap();
            let operations = entries_under(&flush, keyspace::DEDUP_PREFIX).into_iter();
            let blocks = operations.map(|(key, value)| keyspace::decode_dedup_block(&key, &value.unwrap()).unwrap());
            let found = blocks.flat_map(|block| block.operations).map(|operation| operation.replacement);
            let operation = versions_of(&first).as_slice()[0].operation().unwrap().hash();
            let by = versions_of(&overwrite).as_slice()[0].dot;
            assert_eq!(found.collect::<Vec<_>>(), [Replacement { operation, logical_time: 3, by }]);
        }
    }

    #[test]
    fn unreadable_tree_fails_recovery() {
        let mut shard = TestShard::new();
        let first = shard.insert("a", b"1");
        let sibling = shard.put_sibling("a", b"2", &versions_of(&first));
        let unreadable = Unreadable { reason: "I/O error".to_owned(), is_corrupt: false, is_undecodable: false };
        let result = recover_with(&[&sibling], |_| Err(unreadable.clone()), |_| Ok(None));
        assert_eq!(result.err(), Some(RecoveryError::Unreadable(unreadable.clone())));
        let result = recover_with(&[&sibling], |_| Ok(None), |_| Err(unreadable.clone()));
        assert_eq!(result.err(), Some(RecoveryError::Unreadable(unreadable)));
    }

    #[test]
    fn corrupt_key_is_recovered_from_wal_and_reported() {
        let mut shard = TestShard::new();
        let first = shard.insert("a", b"1");
        let sibling = shard.put_sibling("a", b"2", &versions_of(&first));
        let corrupt = Unreadable { reason: "a checksum differs".to_owned(), is_corrupt: true, is_undecodable: false };
        let replay = replay_of(&[&sibling]);
        let mut partitions = CorruptPartitions::default();
        let flush =
            recover(&replay, recovery_config(), 2, &mut partitions, |_| Err(corrupt.clone()), |_| Ok(None)).unwrap();
        let partition = ring().partition(&key("a"));
        assert_eq!(partitions, CorruptPartitions { corruption_detected: true, partitions: [partition].into() });
        assert_eq!(entries_under(&flush, keyspace::MERKLE_PREFIX), []);
        let Mutation::Merge { incoming, .. } = sibling.mutation else { panic!("a put is a merge") };
        assert_eq!(flush.versions_of(partition), [UnflushedKey { key: key("a"), versions: Some(incoming) }]);
    }

    #[test]
    fn write_after_drop_starts_from_empty() {
        let mut shard = TestShard::new();
        let first = shard.insert("a", b"1");
        let stored = versions_of(&first);
        let leaf_delta = LeafDelta::between(&key("a"), Some(&stored), None);
        let dropped = shard.append("a", Mutation::Remove { leaf_delta, is_transfer: false });
        assert_eq!(recover_key(&[&dropped], Some(&stored)), Ok((None, 0)));

        let again = shard.put_sibling("a", b"2", &VersionSet::default());
        assert_eq!(recover_key(&[&dropped, &again], Some(&stored)), Ok((Some(versions_of(&again)), 0)));
    }

    #[test]
    fn merkle_trees_continue_from_stored_ones() {
        let mut shard = TestShard::new();
        let a = shard.insert("a", b"1");
        let b = shard.insert("b", b"1");
        let overwrite = shard.put("a", b"2", &versions_of(&a));
        let mut stored = MerkleTrees::default();
        stored.add_key(ring(), &a.key, &versions_of(&a));
        let mut expected = MerkleTrees::default();
        expected.add_key(ring(), &a.key, &versions_of(&overwrite));
        expected.add_key(ring(), &b.key, &versions_of(&b));

        let read_merkle_tree = |partition| Ok(stored.tree(partition).cloned());
        let flush = recover_with(&[&b, &overwrite], |_| Ok(None), read_merkle_tree).unwrap();
        let trees = entries_under(&flush, keyspace::MERKLE_PREFIX).into_iter();
        let trees: Vec<_> =
            trees.map(|(key, value)| keyspace::decode_merkle_tree(&key, &value.unwrap()).unwrap()).collect();
        let expected: Vec<_> = expected.iter().map(|(partition, tree)| (partition, tree.clone())).collect();
        assert_eq!(trees, expected);
    }

    #[test]
    fn empty_recovery_still_closes_wals() {
        let flush = recover_with(&[], |_| Ok(None), |_| Ok(None)).unwrap();
        let keys: Vec<_> = entries(&flush).into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys, [b"mclosed-below".to_vec()]);
    }
}
