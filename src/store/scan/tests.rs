use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use proptest::prelude::*;
use sloop_replication::causality::VersionSet;
use sloop_replication::causality::encoding::encode_versions;
use sloop_replication::io::ScanMode;
use sloop_replication::io::scan::Scanner;
use sloop_replication::merkle::LeafSet;
use sloop_replication::peer::List;
use sloop_wire::DecodeError;
use sloop_wire::message::KeyRange;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, WallTime};

use super::*;
use crate::fixtures::{key, with_value};
use crate::keyspace::{KeyspaceError, PartitionKey};
use crate::read::TreeRevision;

const RING: Ring = Ring::new(1);
const READAHEAD_BYTES: usize = 4 * 1024 * 1024;

type Data = BTreeMap<Key, Arc<VersionSet>>;

/// A tree that counts its seeks.
struct CountingTree {
    entries: BTreeMap<Vec<u8>, Bytes>,
    seeks: Cell<usize>,
    revision: TreeRevision,
    readahead: RefCell<Readahead>,
}

impl CountingTree {
    fn new(ring: Ring, data: &Data) -> CountingTree {
        let encode = |(key, versions): (&Key, &Arc<VersionSet>)| {
            (PartitionKey::of(ring, key).data_key(), encode_versions(versions))
        };
        let (seeks, revision) = Default::default();
        let readahead = RefCell::new(Readahead::new(READAHEAD_BYTES));
        CountingTree { entries: data.iter().map(encode).collect(), seeks, revision, readahead }
    }

    /// Reads a page, and returns it with the number of seeks.
    fn page(&self, ring: Ring, scan: &Scan) -> (ScanPage, usize) {
        let Ok(page) = read_page(self, ring, scan, Vec::new(), &mut self.readahead.borrow_mut());
        (page, self.seeks.take())
    }
}

impl ReadTree for CountingTree {
    type Bytes = Bytes;
    type Error = Infallible;

    fn revision(&self) -> TreeRevision {
        self.revision
    }

    fn value(&self, key: &[u8]) -> Result<Option<Bytes>, Infallible> {
        Ok(self.entries.get(key).cloned())
    }

    fn range(&self, range: Range<Vec<u8>>) -> impl DoubleEndedIterator<Item = Result<(Bytes, Bytes), Infallible>> {
        self.seeks.set(self.seeks.get() + 1);
        self.entries.range(range).map(|(key, value)| Ok((Bytes::copy_from_slice(key), value.clone())))
    }

    fn invalid_entry(&self, cause: KeyspaceError) -> Infallible {
        panic!("{cause}")
    }

    fn on_skipped(&self, key: &Key, cause: DecodeError) {
        panic!("{key}: {cause}")
    }
}

fn numbered(prefix: &str, count: usize, value_bytes: usize) -> Data {
    let versions = with_value(&vec![7; value_bytes]);
    (0..count).map(|n| (key(&format!("{prefix}{n:05}")), Arc::clone(&versions))).collect()
}

fn listing(ring: Ring, partition: Partition, prefix: &'static str, limit: u16) -> Scan {
    List { partition, prefix: prefix.into(), range: KeyRange::default(), after: None, limit }.scan(ring, WallTime(0))
}

fn digests(leaves: LeafSet) -> Scan {
    let mode = ScanMode::Digests { max: usize::MAX };
    Scan { leaves, ..Scan::new(Partition(0), mode) }
}

#[test]
fn repair_reads_only_the_requested_leaf() {
    let tree = CountingTree::new(RING, &numbered("key", 6_400, 100));
    let (all, seeks) = tree.page(RING, &digests(LeafSet::ALL));
    assert_eq!((all.digests.len(), seeks), (6_400, 1));
    let stored: usize = tree.entries.iter().map(|(key, value)| key.len() + value.len()).sum();
    assert_eq!(all.read_bytes, stored as u64);

    let (leaf, seeks) = tree.page(RING, &digests([LeafIndex(9)].into_iter().collect()));
    assert!((50..150).contains(&leaf.digests.len()) && seeks == 1);
    assert_eq!(leaf.read_bytes, all.read_bytes / 6_400 * leaf.digests.len() as u64);
}

#[test]
fn listing_of_small_partition_seeks_once() {
    let tree = CountingTree::new(RING, &numbered("key", 200, 100));
    for (prefix, keys) in [("", 200), ("key0001", 10), ("other", 0)] {
        let (page, seeks) = tree.page(RING, &listing(RING, Partition(0), prefix, 1_000));
        assert_eq!((page.entries.len(), seeks), (keys, 1), "{prefix}");
    }
}

#[test]
fn listing_reads_each_entry_once() {
    for (count, value_bytes) in [(2_000, 100), (40_000, 100), (2_000, 5_000)] {
        let data = numbered("key", count, value_bytes);
        let tree = CountingTree::new(RING, &data);
        let stored: usize = tree.entries.iter().map(|(key, value)| key.len() + value.len()).sum();
        // Two listings take turns, and one of them is always a few pages ahead.
        let mut scans = VecDeque::from([(); 2].map(|()| listing(RING, Partition(0), "", 64)));
        scans[0].after = data.keys().nth(199).cloned();
        let (mut listed, mut read_bytes, mut seeks) = (0, 0, 0);
        while let Some(scan) = scans.pop_front() {
            let (page, page_seeks) = tree.page(RING, &scan);
            listed += page.entries.len();
            read_bytes += page.read_bytes as usize;
            seeks += page_seeks;
            scans.extend(page.next.map(|next| Scan { after: Some(next), ..scan }));
        }
        assert_eq!(listed, 2 * count - 200);
        assert!(read_bytes <= 2 * stored + stored / 50, "{read_bytes} bytes of {stored}");
        assert!(seeks <= 2 * stored / 8_000, "{seeks} seeks for {stored} bytes");
        assert!(tree.readahead.borrow().is_empty());
    }
}

#[test]
fn first_page_of_large_partition_reads_little() {
    let tree = CountingTree::new(RING, &numbered("key", 40_000, 100));
    for (prefix, max_bytes) in [("", 1_100_000), ("rare", 20_000)] {
        let (page, seeks) = tree.page(RING, &listing(RING, Partition(0), prefix, 1_000));
        assert!(page.read_bytes < max_bytes && seeks <= 65, "{} bytes, {seeks} seeks", page.read_bytes);
    }
}

#[test]
fn abandoned_listings_give_way_to_a_running_one() {
    let tree = CountingTree::new(RING, &numbered("key", 40_000, 100));
    let mut running = listing(RING, Partition(0), "key", 10);
    running.after = tree.page(RING, &running).0.next;
    for prefix in ["", "k", "ke", "key0", "key1", "key2", "key3"] {
        tree.page(RING, &listing(RING, Partition(0), prefix, 10));
        let (page, seeks) = tree.page(RING, &running);
        assert_eq!((page.entries.len(), seeks), (10, 0));
        running.after = page.next;
    }
    assert!((READAHEAD_BYTES / 2..=READAHEAD_BYTES).contains(&tree.readahead.borrow().bytes()));
}

#[test]
fn next_page_sees_a_flush() {
    let mut data = numbered("key", 100, 1);
    let before = CountingTree::new(RING, &data);
    let mut scan = listing(RING, Partition(0), "", 10);
    scan.after = before.page(RING, &scan).0.next;
    data.remove(&key("key00010"));
    data.insert(key("key00011a"), with_value(b"new"));
    let revision = TreeRevision { writes: 1, ..before.revision };
    let after = CountingTree { revision, readahead: before.readahead, ..CountingTree::new(RING, &data) };
    assert_eq!(after.page(RING, &scan).0.entries, Scanner::read(RING, &scan, &data).entries);
}

#[test]
fn listing_within_hash_tag_reads_one_range() {
    let data = numbered("{tag}", 500, 1);
    for partitions in [1, 1_024, 32_768] {
        let ring = Ring::new(partitions);
        let scan = listing(ring, ring.partition(&key("{tag}")), "{tag}", 1_000);
        // The tag determines 16 bits of the hash, which covers the whole leaf index up to 1,024 partitions.
        assert_eq!(scan.leaves.iter().count(), usize::from(partitions / 1_024).max(1));
        let (page, _) = CountingTree::new(ring, &data).page(ring, &scan);
        assert!(page.entries.iter().map(|(key, _)| key).eq(data.keys()), "{partitions} partitions");
    }
}

#[test]
fn page_of_range_reads_only_its_own_keys() {
    let data = numbered("{tag}", 5_000, 1);
    for partitions in [1_024, 32_768] {
        let ring = Ring::new(partitions);
        let tree = CountingTree::new(ring, &data);
        let entry_bytes = tree.entries.iter().map(|(key, value)| key.len() + value.len()).max().unwrap();
        let all = listing(ring, ring.partition(&key("{tag}")), "{tag}", 10);
        for (start, end, is_reverse, expected) in [
            ("", "", true, Vec::from_iter((4_990..5_000).rev())),
            ("{tag}01000", "{tag}04000", true, Vec::from_iter((3_990..4_000).rev())),
            ("{tag}01000", "{tag}01003", false, Vec::from_iter(1_000..1_003)),
            ("{tag}02", "{tag}01", true, Vec::new()),
        ] {
            let range = KeyRange::new(start.into(), end.into(), is_reverse);
            let (page, _) = tree.page(ring, &Scan { range, ..all.clone() });
            let expected = expected.into_iter().map(|n| key(&format!("{{tag}}{n:05}")));
            assert!(page.entries.iter().map(|(key, _)| key.clone()).eq(expected), "{start} to {end}");
            assert!(page.read_bytes as usize <= (11 + all.leaves.iter().count()) * entry_bytes, "{}", page.read_bytes);
        }
    }
}

/// Returns sizes that are either tiny, or large enough that skipping two values costs more than a seek.
fn value_bytes() -> impl Strategy<Value = usize> {
    prop_oneof![0..9_usize, 9_000..9_009_usize]
}

fn mode() -> impl Strategy<Value = ScanMode> {
    prop_oneof![
        (1..40_usize).prop_map(|max| ScanMode::Digests { max }),
        (1..40_000_usize).prop_map(|max_bytes| ScanMode::Versions { known: [].into(), max_bytes }),
        (1..40_usize).prop_map(|max_live| ScanMode::WithoutValues { max_live, max_bytes: 10_000, now: WallTime(0) }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Pages start before, within and far beyond what earlier pages have read.
    #[test]
    fn readahead_does_not_change_pages(
        stored in prop::collection::btree_map("(\\{t\\})?[a-c]{1,5}", value_bytes(), 0..300),
        pages in prop::collection::vec((0..3_usize, prop::option::of("(\\{t\\})?[a-d]{1,4}"), 1..20_u16), 1..30),
    ) {
        let data: Data = stored.iter().map(|(name, bytes)| (key(name), with_value(&vec![1; *bytes]))).collect();
        let tree = CountingTree::new(RING, &data);
        for (prefix, after, limit) in pages {
            let after = after.as_deref().map(key);
            let scan = Scan { after, ..listing(RING, Partition(0), ["", "b", "{"][prefix], limit) };
            let ((page, _), expected) = (tree.page(RING, &scan), Scanner::read(RING, &scan, &data));
            prop_assert_eq!((page.entries, page.next), (expected.entries, expected.next));
        }
    }

    #[test]
    fn pages_match_an_in_memory_scan(
        stored in prop::collection::btree_map("(\\{t\\})?[a-c]{1,5}", value_bytes(), 0..150),
        unflushed in prop::collection::btree_map("[a-c]{1,5}", any::<bool>(), 0..30),
        prefix in "(\\{t\\})?[a-c]?",
        leaves in prop_oneof![Just(u64::MAX), any::<u64>()],
        mode in mode(),
        range in prop::option::of(("(\\{t\\})?[a-c]{0,2}", "(\\{t\\})?[a-c]{0,2}", any::<bool>())),
    ) {
        let mut data: Data = stored.iter().map(|(name, bytes)| (key(name), with_value(&vec![1; *bytes]))).collect();
        let tree = CountingTree::new(RING, &data);
        let mut newer = Vec::new();
        for (name, exists) in unflushed {
            let versions = exists.then(|| with_value(b"newer"));
            data.remove(&key(&name));
            data.extend(versions.clone().map(|versions| (key(&name), versions)));
            newer.push(UnflushedKey { key: key(&name), versions });
        }
        let mut scan = Scan { prefix: prefix.into(), mode, ..digests(LeafSet(leaves)) };
        if let Some((start, end, is_reverse)) = range && scan.is_in_key_order() {
            scan.range = KeyRange::new(start.into(), end.into(), is_reverse);
        }
        newer.sort_by(|a, b| scan.order(RING, &a.key, &b.key));
        loop {
            newer.retain(|unflushed| scan.covers(RING, &unflushed.key));
            let Ok(page) = read_page(&tree, RING, &scan, newer.clone(), &mut tree.readahead.borrow_mut());
            let expected = Scanner::read(RING, &scan, &data);
            prop_assert_eq!((&page.digests, &page.entries), (&expected.digests, &expected.entries));
            prop_assert_eq!(&page.encoded, &expected.encoded);
            prop_assert_eq!(&page.next, &expected.next);
            scan.after = page.next;
            if scan.after.is_none() {
                break;
            }
        }
    }
}
