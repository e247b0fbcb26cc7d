use std::fs;
use std::process::Command;

use sloop_replication::causality::VersionSet;
use sloop_replication::io::LoadMode;
use sloop_store::fixtures::{self, TestShard, ring, versions_of};
use sloop_store::{PartitionKey, TreeId, TreeMap};
use tempfile::TempDir;

use super::*;
use crate::tests::{new_lsm, only_tree, open};
use crate::{BadSectors, FileStatus, Lsm, move_unopenable_trees};

type Entries = BTreeMap<PartitionKey, VersionSet>;

/// Returns `count` keys whose values consist of the byte `fill`.
fn entries(count: usize, value_bytes: usize, fill: u8) -> Entries {
    let mut shard = TestShard::new();
    let entry = |n| {
        let append = shard.insert(&format!("key {n}"), &vec![fill; value_bytes]);
        (PartitionKey::of(ring(), &append.key), VersionSet::clone(&versions_of(&append)))
    };
    (0..count).map(entry).collect()
}

fn write(lsm: &Lsm, entries: &Entries) {
    lsm.write_flush(&fixtures::flush(ring(), entries.clone())).unwrap();
}

fn read(lsm: &Lsm, key: &PartitionKey) -> Option<VersionSet> {
    lsm.get(key).unwrap()
}

/// Closes the store, flips a bit a quarter of the way into its newest file under `kind`, and opens it again.
fn corrupt(dir: &TempDir, lsm: Lsm, kind: &str) -> Lsm {
    let files = only_tree(&lsm).files().into_iter().map(|file| file.path);
    let path = files.filter(|path| path.parent().unwrap().ends_with(kind)).max().unwrap();
    lsm.close().unwrap();
    let mut bytes = fs::read(&path).unwrap();
    let offset = bytes.len() / 4;
    bytes[offset] ^= 8;
    fs::write(&path, bytes).unwrap();
    open(dir).unwrap()
}

/// Completes a rebuild, and returns the suspect partitions.
fn finish(mut rebuild: Rebuild) -> BTreeSet<Partition> {
    while rebuild.copy_chunk().unwrap() {}
    let suspects = rebuild.suspects().clone();
    for partition in &suspects {
        rebuild.reindex(*partition).unwrap();
    }
    rebuild.finish().unwrap();
    suspects
}

/// Returns the keys that the store lacks. It must have all others unchanged, and intact files.
fn lost_keys<'a>(lsm: &Lsm, expected: &'a Entries) -> Vec<&'a PartitionKey> {
    assert!(only_tree(lsm).files().iter().all(|file| matches!(file.verify(), Ok(FileStatus::Intact(_)))));
    let is_lost = |key: &&PartitionKey| read(lsm, key).inspect(|found| assert_eq!(*found, expected[*key])).is_none();
    expected.keys().filter(is_lost).collect()
}

fn assert_merkle_trees_match(lsm: &Lsm) {
    for partition in (0..ring().partitions()).map(Partition) {
        let verified = only_tree(lsm).verify_partition(ring(), partition).unwrap();
        assert_eq!(verified.stored, verified.computed);
    }
}

/// Copies the directory of an open store, as a crash would leave it.
fn crash_image(dir: &TempDir) -> TempDir {
    let image = tempfile::tempdir().unwrap();
    assert!(Command::new("cp").arg("-r").arg(dir.path().join(".")).arg(image.path()).status().unwrap().success());
    image
}

#[test]
fn loses_one_block_and_resurrects_nothing() {
    let (dir, lsm) = new_lsm();
    let mut expected = entries(2_000, 100, 1);
    write(&lsm, &expected);
    for versions in expected.values_mut() {
        *versions = versions.without_values();
    }
    write(&lsm, &expected);
    let lsm = corrupt(&dir, lsm, "tables");
    let old_path = only_tree(&lsm).path().to_owned();

    let suspects = finish(only_tree(&lsm).start_rebuild(ring()).unwrap());
    let lost = lost_keys(&lsm, &expected);
    assert!((1..200).contains(&lost.len()), "{}", lost.len());
    assert!(lost.iter().all(|key| suspects.contains(&key.partition)) && suspects.len() <= 3, "{suspects:?}");
    assert_merkle_trees_match(&lsm);
    let queued = only_tree(&lsm).collect_entries(keyspace::QUEUE_PREFIX, keyspace::decode_queue_entry).unwrap();
    let queued: BTreeSet<_> = queued.into_iter().map(|(position, _)| PartitionKey::of(ring(), &position.key)).collect();
    for key in expected.keys().filter(|key| suspects.contains(&key.partition)) {
        assert_eq!(queued.contains(key), !lost.contains(&key), "{key:?}");
    }
    assert!(!old_path.exists());
}

#[test]
fn lost_acceptor_record_makes_its_partition_suspect() {
    let (dir, lsm) = new_lsm();
    let partitions: BTreeSet<Partition> = (0..ring().partitions()).map(Partition).collect();
    let mut flush = sloop_store::Flush::default();
    for partition in &partitions {
        flush.put_acceptor(*partition, fixtures::acceptor(u64::from(partition.0) << 40));
    }
    lsm.write_flush(&flush).unwrap();
    assert_eq!(only_tree(&lsm).acceptor(Partition(1)).unwrap(), Some(fixtures::acceptor(1 << 40)));
    let lsm = corrupt(&dir, lsm, "tables");
    assert!(only_tree(&lsm).acceptor(Partition(1)).unwrap_err().is_corruption());

    assert_eq!(finish(only_tree(&lsm).start_rebuild(ring()).unwrap()), partitions);
    assert_eq!(only_tree(&lsm).acceptor(Partition(1)).unwrap(), None);
}

#[test]
fn overwritten_corrupt_block_loses_nothing() {
    let (dir, lsm) = new_lsm();
    write(&lsm, &entries(1_000, 100, 1));
    let lsm = corrupt(&dir, lsm, "tables");
    let expected = entries(1_000, 100, 2);
    write(&lsm, &expected);
    finish(only_tree(&lsm).start_rebuild(ring()).unwrap());
    assert!(lost_keys(&lsm, &expected).is_empty());
}

#[test]
fn corrupt_large_value_loses_its_whole_key() {
    let (dir, lsm) = new_lsm();
    let expected = entries(10, 40_000, 1);
    let mut flush = fixtures::flush(ring(), expected.clone());
    for key in expected.keys() {
        flush.set_large(key, true);
    }
    lsm.write_flush(&flush).unwrap();
    let lsm = corrupt(&dir, lsm, "blobs");
    finish(only_tree(&lsm).start_rebuild(ring()).unwrap());
    assert_eq!(lost_keys(&lsm, &expected).len(), 1);
    assert_merkle_trees_match(&lsm);
}

#[test]
fn concurrent_writes_survive_switch_and_crash() {
    let (dir, lsm) = new_lsm();
    write(&lsm, &entries(1_200, 30_000, 1));
    let stale_handle = only_tree(&lsm);
    let mut rebuild = stale_handle.start_rebuild(ring()).unwrap();
    assert!(rebuild.copy_chunk().unwrap(), "the tree has two chunks");
    let expected = entries(1_200, 10, 2);
    write(&lsm, &expected);
    assert!(lost_keys(&lsm, &expected).is_empty() && !expected.keys().any(|key| lsm.filters().excludes(key)));
    let during = crash_image(&dir);
    finish(rebuild);
    let after = crash_image(&dir);

    assert!(lost_keys(&lsm, &expected).is_empty());
    let (key, versions) = expected.first_key_value().unwrap();
    assert_eq!(stale_handle.get(key, LoadMode::Complete).unwrap().as_ref(), Some(versions));
    for image in [during, after] {
        let lsm = open(&image).unwrap();
        assert!(lost_keys(&lsm, &expected).is_empty() && lsm.incomplete_trees().is_empty());
        assert_eq!(fs::read_dir(image.path().join("keyspaces")).unwrap().count(), 2, "fjall's own and the tree");
    }
}

#[test]
fn repeated_and_abandoned_rebuilds_survive_restarts() {
    let (dir, mut lsm) = new_lsm();
    let expected = entries(100, 10, 1);
    write(&lsm, &expected);
    for is_abandoned in [true, false, true, true, false, false] {
        let mut rebuild = only_tree(&lsm).start_rebuild(ring()).unwrap();
        rebuild.copy_chunk().unwrap();
        if is_abandoned {
            // fjall's restart forgets the sequence numbers that this keyspace has used.
            for partition in (0..4).map(Partition) {
                rebuild.reindex(partition).unwrap();
                rebuild.flush().unwrap();
            }
            drop(rebuild);
        } else {
            finish(rebuild);
        }
        lsm.close().unwrap();
        lsm = open(&dir).unwrap();
        assert!(lost_keys(&lsm, &expected).is_empty() && lsm.incomplete_trees().is_empty());
    }
}

#[test]
fn unopenable_tree_is_replaced_and_stays_incomplete() {
    let (dir, kept) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let open = || Lsm::open(dir.path(), TreeMap { count: 2, salt: 0 }, 1024 * 1024, u64::MAX);
    let lsm = open().unwrap();
    let expected = entries(100, 10, 1);
    write(&lsm, &expected);
    let table = lsm.tree(TreeId(1)).files().remove(0).path;
    lsm.close().unwrap();
    fs::File::options().write(true).open(&table).unwrap().set_len(100).unwrap();

    assert!(open().err().unwrap().is_corruption());
    let destination = |_: &_, _: &_| Ok::<_, LsmError>(kept.path().join("tree"));
    assert!(move_unopenable_trees(dir.path(), &BadSectors::default(), destination).unwrap());
    drop(open().unwrap());
    let lsm = open().unwrap();
    assert_eq!(lsm.incomplete_trees(), [TreeId(1)]);
    for key in expected.keys() {
        assert_eq!(read(&lsm, key).is_some(), lsm.tree_of(key.partition).id() == TreeId(0));
    }
}
