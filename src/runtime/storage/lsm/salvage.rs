//! Salvages a corrupt LSM tree by copying its readable partitions into a new one.

use std::collections::BTreeSet;

use sloop_protocol::codec::versions;
use sloop_protocol::io::{Hint, LoadMode};
use sloop_protocol::merkle::MerkleTrees;
use sloop_store::keyspace;
use sloop_store::keyspace::PartitionKey;
use sloop_wire::ring::{Partition, Ring};

use super::flush::Put;
use super::tree::Decode;
use super::{LsmError, Tree};

impl Tree {
    /// Copies this tree into the empty tree `target`, and returns the partitions that were dropped: those in `lost`,
    /// and those with a corrupt block. Readable keys of dropped partitions are still copied if they have a hint,
    /// because another replica is known to lack them.
    ///
    /// All WALs must have been flushed and closed.
    ///
    /// # Errors
    /// Fails on any error other than corruption of this tree. `target` must then be discarded; this tree is unchanged.
    pub fn salvage_into(
        &self,
        target: &Tree,
        ring: Ring,
        mut lost: BTreeSet<Partition>,
    ) -> Result<BTreeSet<Partition>, LsmError> {
        let mut trees = MerkleTrees::default();
        for partition in self.lsm.map.partitions_of(self.id, ring) {
            if lost.contains(&partition) {
                continue;
            }
            let readable = self.copy_prefix(&values_prefix(partition), &mut |_, _| Ok(()));
            match readable.and_then(|()| self.verify_partition(ring, partition, || {})) {
                Ok(verified) if verified.computed.is_empty() => {}
                Ok(verified) => trees.insert(partition, verified.computed),
                Err(error) if error.is_corruption() => {
                    lost.insert(partition);
                }
                Err(error) => return Err(error),
            }
        }
        let read = |key: &PartitionKey| self.get(key, LoadMode::Complete).ok().flatten();
        let mut hints = self.readable_entries(keyspace::HINT_PREFIX, keyspace::decode_hint)?;
        hints.retain(|(key, _)| !lost.contains(&key.partition) || read(key).is_some());
        let hinted: BTreeSet<_> =
            hints.iter().map(|(key, _)| key).filter(|key| lost.contains(&key.partition)).collect();
        let dedup_blocks = self.readable_entries(keyspace::DEDUP_PREFIX, keyspace::decode_dedup_block)?;
        target.write_entries(|put| {
            for (key, Hint { target, counted }) in &hints {
                put(&keyspace::hint_key(key, *target), Some(&[u8::from(*counted)]))?;
            }
            for partition in self.lsm.map.partitions_of(self.id, ring) {
                if !lost.contains(&partition) {
                    self.copy_prefix(&keyspace::data_prefix(partition), put)?;
                    continue;
                }
                for key in hinted.iter().filter(|key| key.partition == partition) {
                    let Some(versions) = read(key) else { continue };
                    trees.add_key(ring, &key.key, &versions);
                    put(&key.data_key(), Some(&versions::encode_versions(&versions)))?;
                }
            }
            for (key, value) in self.lsm.flushed_positions().entries(self.id) {
                put(&key, Some(&value))?;
            }
            for block in &dedup_blocks {
                let mut value = Vec::new();
                for operation in &block.operations {
                    keyspace::put_operation(&mut value, operation);
                }
                put(&keyspace::dedup_block_key(block.id), Some(&value))?;
            }
            for (partition, tree) in trees.iter() {
                let (key, value) = keyspace::merkle_entry(partition, tree);
                put(&key, Some(&value))?;
            }
            for partition in self.lsm.map.partitions_of(self.id, ring).filter(|partition| !lost.contains(partition)) {
                self.copy_prefix(&values_prefix(partition), put)?;
            }
            Ok(())
        })?;
        target.build_queues(&trees)?;
        Ok(lost)
    }

    /// Rebuilds the garbage collection queues from the data, whose Merkle trees are `trees`. The old queues cannot be
    /// copied, because they may be corrupt or list keys that were dropped.
    fn build_queues(&self, trees: &MerkleTrees) -> Result<(), LsmError> {
        self.write_entries(|put| {
            for (partition, tree) in trees.iter() {
                if tree.summary().tombstones + tree.summary().expiring == 0 {
                    continue;
                }
                let mut queued = Vec::new();
                for entry in self.data.prefix(keyspace::data_prefix(partition)) {
                    if let Some((key, versions)) = self.read_versions(entry)? {
                        queued.extend(keyspace::queue_entry(&key, &versions));
                    }
                }
                queued.sort_unstable();
                for (key, value) in queued {
                    put(&key, Some(&value))?;
                }
            }
            Ok(())
        })
    }

    fn copy_prefix(&self, prefix: &[u8], put: Put) -> Result<(), LsmError> {
        for entry in self.data.prefix(prefix) {
            let (key, value) = self.read_entry(entry)?;
            put(&key, Some(&value))?;
        }
        Ok(())
    }

    /// Returns the entries under a prefix, up to the first corrupt one. Losing a hint this way loses no data: its key
    /// is still stored, and anti-entropy or cleanup sends the key to its replicas.
    fn readable_entries<T>(&self, prefix: [u8; 1], decode: Decode<T>) -> Result<Vec<T>, LsmError> {
        let mut found = Vec::new();
        for entry in self.entries(prefix, decode) {
            match entry {
                Ok(entry) => found.push(entry),
                Err(error) if error.is_corruption() => {
                    tracing::warn!(%error, found = found.len(), "some hints or deduplication entries are lost");
                    break;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }
}

fn values_prefix(partition: Partition) -> Vec<u8> {
    keyspace::values_key(&keyspace::data_prefix(partition))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use sloop_protocol::causality::VersionSet;
    use sloop_store::fixtures::{self, TestShard, ring, versions_of};

    use super::*;
    use crate::storage::lsm::FileStatus;
    use crate::storage::lsm::tests::{new_lsm, only_tree, open};

    /// Returns enough keys to fill several blocks.
    fn entries() -> Vec<(PartitionKey, VersionSet)> {
        let mut shard = TestShard::new();
        let entry = |n: u32| {
            let append = shard.insert(&format!("key {n}"), &n.to_le_bytes().repeat(25));
            (PartitionKey::of(ring(), &append.key), VersionSet::clone(&versions_of(&append)))
        };
        let mut entries: Vec<_> = (0..3_000).map(entry).collect();
        entries.sort_by(|a, b| a.0.cmp(&b.0));
        entries
    }

    #[test]
    fn salvage_rebuilds_gc_queues() {
        let mut entries = entries();
        for (_, versions) in entries.iter_mut().step_by(2) {
            *versions = versions.without_values();
        }
        let (_dir, tree) = new_lsm();
        let (_new_dir, salvaged) = new_lsm();
        tree.write_flush(&fixtures::flush(ring(), entries.clone())).unwrap();
        let lost = only_tree(&tree).salvage_into(&only_tree(&salvaged), ring(), [Partition(1)].into()).unwrap();

        let deleted = entries.iter().step_by(2).filter(|(key, _)| !lost.contains(&key.partition));
        let mut expected: Vec<_> = deleted.map(|(key, _)| (key.partition, key.key.clone())).collect();
        expected.sort();
        let expected: Vec<_> = expected.into_iter().map(|(_, key)| key).collect();
        let queued =
            only_tree(&salvaged).collect_entries(keyspace::QUEUE_PREFIX, keyspace::decode_queue_entry).unwrap();
        assert_eq!(queued.into_iter().map(|(position, _)| position.key).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn salvage_drops_only_corrupt_partitions() {
        let entries = entries();
        let (dir, tree) = new_lsm();
        tree.write_flush(&fixtures::flush(ring(), entries.clone())).unwrap();
        let file = tree.files().remove(0);
        let bytes = fs::read(&file.path).unwrap();
        assert_eq!(file.verify().unwrap(), FileStatus::Intact(bytes.len() as u64));
        tree.close().unwrap();

        // Flip a bit in the first half of the table, which holds the data blocks.
        let mut corrupt = bytes.clone();
        corrupt[bytes.len() / 4] ^= 8;
        fs::write(&file.path, &corrupt).unwrap();
        assert_eq!(file.verify().unwrap(), FileStatus::Corrupt(bytes.len() as u64));

        let tree = open(&dir).unwrap();
        let (_new_dir, salvaged) = new_lsm();
        let lost = only_tree(&tree).salvage_into(&only_tree(&salvaged), ring(), BTreeSet::new()).unwrap();
        assert!((1..4).contains(&lost.len()), "a block spans few partitions: {lost:?}");
        for (key, versions) in &entries {
            let expected = (!lost.contains(&key.partition)).then(|| versions.clone());
            assert_eq!(salvaged.get(key).unwrap(), expected, "{key:?}");
        }
        for partition in (0..ring().partitions()).map(Partition) {
            let verified = only_tree(&salvaged).verify_partition(ring(), partition, || {}).unwrap();
            assert_eq!(verified.stored, verified.computed);
        }
        assert!(salvaged.files().iter().all(|file| matches!(file.verify(), Ok(FileStatus::Intact(_)))));
    }
}
