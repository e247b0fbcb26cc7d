use std::ops::Bound;
use std::{fs, io};

use rustix::io::Errno;
use sloop_replication::io::{Hint, KeyDigest, Scan, ScanMode};
use sloop_replication::merkle::{LeafIndex, LeafSet, key_digest};
use sloop_store::fixtures::{TestShard, flush_at, flush_of, key, ring, versions_of, with_value};
use sloop_store::scan::Readahead;
use sloop_store::{Flush, UnflushedKey, fixtures};
use sloop_wire::types::{ActorId, Dot, Key, NodeId, WallTime};
use tempfile::TempDir;

use super::options::MIN_BLOB_BYTES;
use super::*;

pub(super) fn open(dir: &TempDir) -> Result<Lsm, LsmError> {
    Lsm::open(dir.path(), TreeMap::SINGLE, 1024 * 1024, u64::MAX)
}

/// Creates an empty tree, and returns it with its directory.
pub(super) fn new_lsm() -> (TempDir, Lsm) {
    let dir = tempfile::tempdir().unwrap();
    let lsm = open(&dir).unwrap();
    (dir, lsm)
}

pub(super) fn only_tree(lsm: &Lsm) -> Tree {
    lsm.tree(TreeId(0))
}

/// Flushes keys into partition 0.
fn write_keys<'a>(lsm: &Lsm, entries: impl IntoIterator<Item = &'a (Key, Arc<VersionSet>)>) {
    let entries = entries.into_iter().map(|(key, versions)| (Partition(0), key.clone(), Some(Arc::clone(versions))));
    lsm.write_flush(&flush_of(entries)).unwrap();
}

pub(super) fn write_key(lsm: &Lsm, name: &str) {
    let versions = with_value(b"x");
    lsm.write_flush(&flush_at([(PartitionKey::of(ring(), &key(name)), Some(versions))])).unwrap();
}

#[test]
fn descriptor_exhaustion_is_not_reported_as_corruption() {
    let message = |errno: Errno| {
        let cause = lsm_tree::Error::Io(io::Error::from(errno));
        error("cannot write to", Path::new("lsm"), fjall::Error::Storage(cause)).to_string()
    };
    let exhausted = message(Errno::MFILE);
    let missing = message(Errno::NOENT);
    assert!(exhausted.contains("no file descriptors left") && !exhausted.contains("corrupt"), "{exhausted}");
    assert!(missing.contains("corrupt"), "{missing}");
}

#[test]
fn hints_are_listed_by_node_until_delivered() {
    let (dir, lsm) = new_lsm();
    let hinted =
        |name, target, counted| (PartitionKey::of(ring(), &key(name)), Hint { target: NodeId(target), counted });
    let mut flush = Flush::default();
    for (partition_key, hint) in
        [hinted("b", 2, true), hinted("a", 1, true), hinted("a", 0x1_0000, false), hinted("b", 1, false)]
    {
        flush.add_hint(&partition_key, hint);
    }
    lsm.write_flush(&flush).unwrap();
    let all = [hinted("a", 1, true), hinted("b", 1, false), hinted("b", 2, true), hinted("a", 0x1_0000, false)];
    assert_eq!(only_tree(&lsm).hints().unwrap(), all);

    let mut flush = Flush::default();
    flush.delete_hint(&all[0].0, NodeId(1));
    let again = hinted("b", 2, false);
    flush.add_hint(&again.0, again.1);
    lsm.write_flush(&flush).unwrap();
    lsm.close().unwrap();
    let lsm = open(&dir).unwrap();
    assert_eq!(only_tree(&lsm).hints().unwrap(), [all[1].clone(), again, all[3].clone()]);
}

#[test]
fn metadata_is_not_user_data() {
    let (_dir, lsm) = new_lsm();
    let empty = lsm.size();
    assert_eq!(lsm.snapshot().count(), 0);
    let partition_key = PartitionKey::of(ring(), &key("a"));
    let mut flush = Flush::default();
    flush.close_logs_before(2);
    flush.delete_hint(&partition_key, NodeId(1));
    lsm.write_flush(&flush).unwrap();
    assert_eq!(lsm.snapshot().count(), 0);

    write_key(&lsm, "a");
    assert_eq!(lsm.snapshot().count(), 1);
    let size = lsm.size();
    assert!((1..=3).contains(&size.approximate_keys), "{size:?}");
    assert!(empty.bytes_on_disk < size.bytes_on_disk, "{empty:?} {size:?}");
}

pub(super) fn nth_key(n: usize) -> PartitionKey {
    PartitionKey::of(ring(), &key(&format!("key {n:05}")))
}

/// Returns incompressible pseudo-random bytes.
pub(super) fn random_bytes(n: usize, bytes: usize) -> Vec<u8> {
    (0..bytes.div_ceil(8) as u64)
        .flat_map(|index| seahash::hash(&[n as u64, index].map(u64::to_le_bytes).concat()).to_le_bytes())
        .collect()
}

pub(super) fn dir_size(dir: &Path) -> u64 {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let bytes = |entry: fs::DirEntry| match entry.metadata().unwrap() {
        metadata if metadata.is_dir() => dir_size(&entry.path()),
        metadata => metadata.len(),
    };
    entries.map(bytes).sum()
}

fn scan(leaves: LeafSet, after: Option<Key>, mode: ScanMode) -> Scan {
    Scan { leaves, after, ..Scan::new(Partition(0), mode) }
}

/// Returns `keys` keys of partition 0 with their versions, in storage order.
fn sorted_keys(keys: usize) -> Vec<(Key, Arc<VersionSet>)> {
    let mut shard = TestShard::new();
    let mut found: Vec<_> = (0..)
        .map(nth_key)
        .filter(|partition_key| partition_key.partition == Partition(0))
        .take(keys)
        .map(|partition_key| (partition_key.key, versions_of(&shard.insert("k", &[7; 100]))))
        .collect();
    found.sort_by_key(|(key, _)| PartitionKey::of(ring(), key));
    found
}

#[test]
fn scan_merges_tree_with_memtable() {
    let (_dir, lsm) = new_lsm();
    let entries = sorted_keys(60);
    let mut other_shard = TestShard::new();
    let newest = versions_of(&other_shard.insert("k", &[8; 150]));
    write_keys(&lsm, entries.iter().filter(|(key, _)| *key != entries[0].0 && *key != entries[59].0));
    // The memtable has the first and the last key, a newer version of another one, and two deletions.
    let newer = [
        (0, Some(entries[0].1.clone())),
        (3, Some(newest.clone())),
        (4, None),
        (58, None),
        (59, Some(entries[59].1.clone())),
    ];
    let newer = newer.map(|(index, versions)| UnflushedKey { key: entries[index].0.clone(), versions });
    let mut expected = entries.clone();
    expected[3].1 = newest;
    expected.remove(58);
    expected.remove(4);

    let known: Arc<[u64]> =
        [1, key_digest(&expected[7].0, &expected[7].1), key_digest(&expected[20].0, &expected[20].1)].into();
    let mut merged = Vec::new();
    let mut matched = [false; 3];
    let mut after = None;
    loop {
        let mode = ScanMode::Versions { known: known.clone(), max_bytes: 1_000 };
        let wanted = |key: &Key| scan(LeafSet::ALL, after.clone(), mode.clone()).covers(ring(), key);
        let newer = newer.iter().filter(|unflushed| wanted(&unflushed.key)).cloned().collect();
        let page = only_tree(&lsm)
            .scan(ring(), scan(LeafSet::ALL, after.clone(), mode), newer, &mut Readahead::default())
            .unwrap();
        assert!(page.encoded.bytes() < 1_200, "the page is bounded");
        for (matched, on_page) in matched.iter_mut().zip(&page.matched) {
            *matched |= on_page;
        }
        merged.extend(page.encoded.iter().map(sloop_replication::io::ingest::Run::decode));
        match page.next {
            Some(next) => after = Some(next),
            None => break,
        }
    }
    assert_eq!(matched, [false, true, true]);
    expected.remove(20);
    expected.remove(7);
    assert_eq!(merged, expected);
}

#[test]
fn listing_sees_a_flush_between_its_pages() {
    let (_dir, lsm) = new_lsm();
    let entries = ["a", "b", "c", "d"].map(|name| (key(name), with_value(b"x")));
    let mut readahead = Readahead::new(usize::MAX);
    let mut list = |after| {
        let scan =
            scan(LeafSet::ALL, after, ScanMode::WithoutValues { max_live: 1, max_bytes: usize::MAX, now: WallTime(0) });
        only_tree(&lsm).scan(ring(), scan, vec![], &mut readahead).unwrap().next
    };
    write_keys(&lsm, [&entries[0], &entries[2], &entries[3]]);
    assert_eq!(list(None), Some(key("a")));
    write_keys(&lsm, [&entries[1]]);
    assert_eq!(list(Some(key("a"))), Some(key("b")));
}

#[test]
fn digest_scan_returns_only_requested_leaves() {
    let (_dir, lsm) = new_lsm();
    let mut entries = sorted_keys(60);
    let write = fixtures::blind_write(None, WallTime(77));
    entries[9].1 = Arc::new(entries[9].1.create(Dot { actor: ActorId(9), counter: 9 }, write).unwrap().versions);
    write_keys(&lsm, &entries);
    let digests = |leaves, after, max| {
        only_tree(&lsm)
            .scan(ring(), scan(leaves, after, ScanMode::Digests { max }), vec![], &mut Readahead::default())
            .unwrap()
    };
    let leaf = |key: &Key| LeafIndex::of(ring(), key);
    let leaves: LeafSet = [leaf(&entries[9].0), leaf(&entries[30].0)].into_iter().collect();
    let digest = |(key, versions): &(Key, Arc<VersionSet>)| KeyDigest::of(key.clone(), versions);
    let expected: Vec<KeyDigest> = entries.iter().filter(|(key, _)| leaves.contains(leaf(key))).map(digest).collect();
    let page = digests(leaves, None, 100);
    assert_eq!((page.digests, page.next), (expected, None));

    let page = digests(LeafSet::ALL, None, 10);
    assert_eq!((page.digests.len(), page.next.as_ref()), (10, Some(&entries[9].0)));
    let page = digests(LeafSet::ALL, page.next, 50);
    assert_eq!((page.digests.len(), page.next), (50, None));
}

#[test]
fn scan_skips_values_of_other_leaves() {
    let (_dir, lsm) = new_lsm();
    let mut entries = sorted_keys(2);
    let leaf = |key: &Key| LeafIndex::of(ring(), key);
    assert_ne!(leaf(&entries[0].0), leaf(&entries[1].0));
    entries[0].1 = with_value(&random_bytes(1, 2 * MIN_BLOB_BYTES as usize));
    write_keys(&lsm, &entries);

    // Truncate the blob file of the first value, so that every read of it fails.
    for file in fs::read_dir(only_tree(&lsm).data.path().join("blobs")).unwrap() {
        fs::OpenOptions::new().write(true).open(file.unwrap().path()).unwrap().set_len(0).unwrap();
    }
    let digests = |n: usize| {
        let leaves = [leaf(&entries[n].0)].into_iter().collect();
        only_tree(&lsm).scan(
            ring(),
            scan(leaves, None, ScanMode::Digests { max: 10 }),
            vec![],
            &mut Readahead::default(),
        )
    };
    assert!(digests(0).is_err());
    let page = digests(1).unwrap();
    assert_eq!(page.digests.into_iter().map(|name| name.key).collect::<Vec<_>>(), [entries[1].0.clone()]);
}

/// Every flipped bit in a manifest or in `current` is detected. fjall would open some of them as a different tree.
#[test]
fn corrupt_manifest_is_rejected_with_its_path() {
    let (dir, lsm) = new_lsm();
    let tree_dir = only_tree(&lsm).data.path().to_owned();
    write_key(&lsm, "a");
    write_key(&lsm, "b");
    lsm.close().unwrap();

    let current = fs::read(tree_dir.join("current")).unwrap();
    let id = u64::from_le_bytes(*current.first_chunk().unwrap());
    let manifest = tree_dir.join(format!("v{id}"));
    // This relies on fjall's file format, so it is the first test to fail if an upgrade changes that.
    let checked_bytes = current.len() - 1;
    for (path, bytes) in
        [(&manifest, fs::metadata(&manifest).unwrap().len() as usize), (&tree_dir.join("current"), checked_bytes)]
    {
        let written = fs::read(path).unwrap();
        for index in 0..bytes {
            let mut flipped = written.clone();
            flipped[index] ^= 1 << (index % 8);
            fs::write(path, flipped).unwrap();
            let error = open(&dir).err().expect("the tree must not open").to_string();
            assert!(error.contains(&*tree_dir.to_string_lossy()) && error.contains("is corrupt"), "{index}: {error}");
        }
        fs::write(path, written).unwrap();
    }
    let lsm = open(&dir).unwrap();
    assert!(lsm.get(&PartitionKey::of(ring(), &key("a"))).unwrap().is_some());
}

#[test]
fn undecodable_key_does_not_fail_its_partition() {
    let (_dir, lsm) = new_lsm();
    let entries = sorted_keys(3);
    write_keys(&lsm, &entries);
    let broken = PartitionKey::of(ring(), &entries[1].0);
    only_tree(&lsm).write_entries(|put| put(&broken.data_key(), Some(b"\xff"))).unwrap();

    let error = lsm.get(&broken).unwrap_err();
    assert!(error.is_undecodable() && error.to_string().contains("Delete the key"), "{error}");
    let all = scan(LeafSet::ALL, None, ScanMode::Digests { max: 10 });
    let page = only_tree(&lsm).scan(ring(), all, vec![], &mut Readahead::default()).unwrap();
    assert_eq!(page.digests.iter().map(|name| &name.key).collect::<Vec<_>>(), [&entries[0].0, &entries[2].0]);
    assert_eq!(lsm.snapshot().map(Result::unwrap).count(), 2);
    only_tree(&lsm).verify_partition(ring(), Partition(0)).unwrap();
}

#[test]
fn failed_flush_leaves_no_orphan_files() {
    let (dir, lsm) = new_lsm();
    write_key(&lsm, "a");
    let before = dir_size(only_tree(&lsm).data.path());
    let failed = only_tree(&lsm).write_entries(|put| {
        put(b"x", Some(&random_bytes(0, 1_000_000)))?;
        Err(only_tree(&lsm).error("cannot write to", io::Error::from(Errno::NOSPC).into()))
    });
    assert!(failed.is_err() && dir_size(only_tree(&lsm).data.path()) > before);

    lsm.clean_up();
    assert_eq!(dir_size(only_tree(&lsm).data.path()), before);
    lsm.close().unwrap();
    assert!(open(&dir).unwrap().get(&PartitionKey::of(ring(), &key("a"))).unwrap().is_some());
}

#[test]
fn garbage_collection_leaves_the_block_cache_alone() {
    use fjall::AbstractTree;

    let (_dir, lsm) = new_lsm();
    for step in 1..=3 {
        let versions = (step != 2).then(|| with_value(&[step as u8; 50]));
        lsm.write_flush(&flush_at((0..1_000).step_by(step).map(|n| (nth_key(n), versions.clone())))).unwrap();
    }
    let tree = only_tree(&lsm);
    let cache = &tree.data.tree.tree_config().cache;
    let cached_bytes = cache.size();
    let get_all = |mode| (0..1_100).map(|n| tree.get(&nth_key(n), mode).unwrap()).collect::<Vec<_>>();
    let found = get_all(LoadMode::Garbage);
    let mut keys = [nth_key(1).data_key(), nth_key(5).data_key()];
    keys.sort();
    let [first, last] = keys;
    let range = (Bound::Included(first), Bound::Excluded(last));
    let tables = tree.generation.filters.get().unwrap();
    let listed: Vec<_> = tree.read_garbage_range(&tables, range.clone()).unwrap().map(Result::unwrap).collect();
    assert_eq!(cache.size(), cached_bytes);

    assert_eq!(found, get_all(LoadMode::Head));
    assert!(cache.size() > cached_bytes && !listed.is_empty());
    assert_eq!(listed, tree.data.range(range).map(|entry| entry.into_inner().unwrap()).collect::<Vec<_>>());
}

#[test]
fn false_positives_do_not_fill_the_block_cache() {
    use fjall::AbstractTree;

    let (_dir, lsm) = new_lsm();
    lsm.write_flush(&flush_at((0..1_000).map(|n| (nth_key(n), Some(with_value(&[1; 500])))))).unwrap();
    let tree = only_tree(&lsm);
    let cached_after = |keys: std::ops::Range<_>| {
        assert!(keys.into_iter().all(|n| tree.get(&nth_key(n), LoadMode::Head).unwrap().is_none()));
        tree.data.tree.tree_config().cache.size()
    };
    assert_eq!(cached_after(1_000..50_000), cached_after(50_000..100_000));
}
