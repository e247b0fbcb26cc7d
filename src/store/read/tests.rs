use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use sloop_replication::io::{Scan, ScanMode};
use sloop_replication::limits::MIN_LARGE_SET_BYTES;
use sloop_replication::merkle::{LeafDelta, key_digest};
use sloop_wire::types::WallTime;

use super::*;
use crate::fixtures::{Encoded, TestShard, entries, key, ring, versions_of};
use crate::memtable::Memtable;
use crate::scan::{Readahead, read_page};

const LARGE: usize = MIN_LARGE_SET_BYTES;

/// A tree that counts the bytes read from it.
#[derive(Default)]
struct Tree {
    entries: RefCell<BTreeMap<Vec<u8>, Vec<u8>>>,
    /// A flush that completes right after the next point read.
    racing_flush: Cell<Vec<Encoded>>,
    bytes_read: Cell<usize>,
}

impl Tree {
    fn with(versions: &Arc<VersionSet>) -> Tree {
        let tree = Tree::default();
        tree.apply(flush(None, Some(versions)));
        tree
    }

    fn apply(&self, flush: Vec<Encoded>) {
        let mut entries = self.entries.borrow_mut();
        for (key, value) in flush {
            match value {
                Some(value) => entries.insert(key, value),
                None => entries.remove(&key),
            };
        }
    }

    fn read(&self, mode: LoadMode) -> Decoded {
        let Ok(versions) = read_versions(self, &PartitionKey::of(ring(), &key("k")), mode);
        versions
    }

    fn count(&self, value: &[u8]) -> Vec<u8> {
        self.bytes_read.set(self.bytes_read.get() + value.len());
        value.to_vec()
    }
}

impl ReadTree for Tree {
    type Bytes = Vec<u8>;
    type Error = Infallible;

    fn revision(&self) -> TreeRevision {
        TreeRevision::default()
    }

    fn value(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Infallible> {
        let value = self.entries.borrow().get(key).map(|value| self.count(value));
        self.apply(self.racing_flush.take());
        Ok(value)
    }

    fn range(&self, range: Range<Vec<u8>>) -> impl DoubleEndedIterator<Item = Result<(Vec<u8>, Vec<u8>), Infallible>> {
        let entries = self.entries.borrow().clone().into_iter();
        entries.filter(move |(key, _)| range.contains(key)).map(|(key, value)| Ok((key, self.count(&value))))
    }

    fn invalid_entry(&self, cause: KeyspaceError) -> Infallible {
        panic!("{cause}")
    }

    fn on_skipped(&self, key: &Key, cause: DecodeError) {
        panic!("{key}: {cause}")
    }
}

/// Returns the entries of a flush that changes the versions of the key `k`.
fn flush(before: Option<&Arc<VersionSet>>, after: Option<&Arc<VersionSet>>) -> Vec<Encoded> {
    let mut table = Memtable::new(ring(), u64::MAX, 7);
    let versions = after.map(Arc::as_ref);
    let leaf_delta = LeafDelta::between(&key("k"), before.map(Arc::as_ref), versions);
    table.update_values_entry(&key("k"), leaf_delta, versions, LARGE);
    table.put(&key("k"), after);
    entries(&table.into_unflushed())
}

/// Returns successive versions of the key `k`, with values of these sizes.
fn overwrites<const N: usize>(sizes: [usize; N]) -> [Arc<VersionSet>; N] {
    let mut shard = TestShard::new();
    sizes.map(|bytes| versions_of(&shard.insert("k", &vec![7; bytes])))
}

#[test]
fn head_has_the_digest_and_size() {
    let [large] = overwrites([LARGE]);
    let tree = Tree::with(&large);
    let head = tree.read(LoadMode::Head).unwrap().unwrap();
    assert!(head.is_head() && tree.bytes_read.take() < 32);
    assert_eq!((head.digest(), head.bytes()), (large.digest(), large.bytes()));
    assert_eq!(tree.read(LoadMode::Complete).unwrap().as_ref(), Some(&*large));
}

#[test]
fn only_pages_with_values_read_them() {
    let [large] = overwrites([LARGE]);
    let tree = Tree::with(&large);
    let scan = |mode| {
        let partition = ring().partition(&key("k"));
        let scan = Scan::new(partition, mode);
        let Ok(page) = read_page(&tree, ring(), &scan, Vec::new(), &mut Readahead::default());
        (page, tree.bytes_read.take())
    };
    let digest = key_digest(&key("k"), &large);
    let (page, bytes) = scan(ScanMode::Digests { max: 1 });
    assert!(page.digests[0].digest() == digest && bytes < 32);
    let (page, bytes) = scan(ScanMode::WithoutValues { max_live: 1, max_bytes: 1_000, now: WallTime(0) });
    assert!(*page.entries[0].1 == large.with_empty_values() && page.next.is_none() && bytes < 32);
    let (page, bytes) = scan(ScanMode::Versions { known: [digest].into(), max_bytes: 1 });
    assert!(page.matched == [true] && bytes < 32);
    let (page, _) = scan(ScanMode::Versions { known: [].into(), max_bytes: 1 });
    assert!(page.encoded == [(&key("k"), &*large)].into_iter().collect() && page.read_bytes > LARGE as u64);
}

#[test]
fn replaced_values_are_deleted() {
    let [large, small] = overwrites([LARGE, 1]);
    for after in [Some(&small), None] {
        let tree = Tree::with(&large);
        tree.apply(flush(Some(&large), after));
        assert_eq!(tree.entries.borrow().len(), usize::from(after.is_some()));
    }
    assert_eq!(flush(Some(&small), None).len(), 1, "a small key has no second entry to delete");
}

#[test]
fn read_overtaken_by_flush_returns_new_versions() {
    let [old, large, small] = overwrites([LARGE, 2 * LARGE, 1]);
    for after in [Some(&large), Some(&small), None] {
        let tree = Tree::with(&old);
        tree.racing_flush.set(flush(Some(&old), after));
        assert_eq!(tree.read(LoadMode::Complete).unwrap().as_ref(), after.map(Arc::as_ref));
    }
}

#[test]
fn missing_values_are_an_error() {
    let [large] = overwrites([LARGE]);
    let tree = Tree::with(&large);
    tree.entries.borrow_mut().retain(|key, _| !key.starts_with(&keyspace::VALUES_PREFIX));
    assert_eq!(tree.read(LoadMode::Complete), Err(InvalidVersionSet::MissingValues.into()));
}
