//! The range of keys that a repair session is exchanging, and what the session does with each page that it pulls.

use std::collections::{BTreeSet, VecDeque, vec_deque};
use std::sync::Arc;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use crate::causality::VersionSet;
use crate::ids::Lsn;
use crate::io::KeyDigest;
use crate::io::ingest::{Ingest, IngestBuilder};
use crate::io::scan::storage_position;
use crate::merkle::{LeafIndex, LeafSet};
use crate::peer::PulledPage;
use crate::state::ShardState;
use crate::throttle::{copy_cost, ingest_cost};

/// A range of keys that are exchanged together.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// Exclusive lower bound.
    pub(super) after: Option<Key>,
    /// Inclusive upper bound, or `None` for the end of the partition.
    pub(super) through: Option<Key>,
    /// The Merkle leaves that the window covers.
    pub(super) leaves: LeafSet,
    /// The local keys in the window, in storage order.
    pub(super) keys: VecDeque<KeyDigest>,
    /// The last WAL record that `keys` is sure to reflect.
    pub(super) scanned_lsn: Lsn,
    /// Keys that a replica may still lack, because they changed during the exchange, are being garbage-collected, or
    /// were declined.
    pub(super) skipped_keys: BTreeSet<Key>,
}

/// A validated page, split by how its keys are stored.
#[derive(Debug, Default)]
pub(super) struct SplitPage {
    /// The keys that this node is known to lack.
    pub(super) ingest: Option<Ingest>,
    /// The keys that have to be merged one by one, in storage order.
    pub(super) to_merge: Vec<(Key, Arc<VersionSet>)>,
    /// Size of all keys and versions, in bytes.
    pub(super) bytes: u64,
    /// The cost of the page for the throttle.
    pub(super) cost: u64,
}

impl Window {
    pub(super) fn keys_after(&self, ring: Ring, cursor: Option<&Key>) -> vec_deque::Iter<'_, KeyDigest> {
        let cursor = cursor.map(|cursor| storage_position(ring, cursor));
        self.keys.range(self.keys.partition_point(|entry| Some(storage_position(ring, &entry.key)) <= cursor)..)
    }

    pub(super) fn digest_of(&self, ring: Ring, key: &Key) -> Option<u64> {
        let position = storage_position(ring, key);
        let index = self.keys.binary_search_by_key(&position, |entry| storage_position(ring, &entry.key)).ok()?;
        Some(self.keys[index].digest())
    }

    /// Validates the page that follows `cursor`, and splits it. Returns `None` if the page is invalid.
    ///
    /// Ingestion trusts that a key is absent if the window lacks it, so every key must lie within the window, and must
    /// not have been on an earlier page.
    pub(super) fn split_page(
        &self,
        state: &mut ShardState,
        partition: Partition,
        cursor: Option<&Key>,
        page: &PulledPage,
    ) -> Option<SplitPage> {
        let ring = state.ring;
        let position = |key| storage_position(ring, key);
        let through = self.through.as_ref().map(position);
        let next = page.next.as_ref().map(position);
        if page.matched.len() != self.keys_after(ring, cursor).len()
            || next.is_some_and(|next| Some(next) <= cursor.map(position) || through.is_some_and(|end| next > end))
        {
            return None;
        }
        let mut split = SplitPage::default();
        let mut ingest = IngestBuilder::new(ring, partition, &page.entries);
        let mut previous = cursor.map(|cursor| (LeafIndex::of(ring, cursor), cursor.as_bytes()));
        for entry in page.entries.iter() {
            let (key, versions) = entry.decode().ok()?;
            let leaf = LeafIndex::of(ring, &key);
            let is_in_page =
                previous < Some((leaf, entry.key)) && next.or(through).is_none_or(|end| (leaf, &key) <= end);
            if !is_in_page || ring.partition(&key) != partition || !self.leaves.contains(leaf) {
                return None;
            }
            previous = Some((leaf, entry.key));
            let bytes = (entry.key.len() + versions.bytes()) as u64;
            split.bytes += bytes;
            // A merge can wait for room in the store, which an ingestion cannot.
            if state.store_room > 0
                && state.is_unchanged(&key)
                && self.digest_of(ring, &key).is_none()
                && let Some(replaced) = state.prepare_ingest(&key, &versions)
            {
                ingest.push(entry, &key, &versions, &replaced);
                split.cost += ingest_cost(1, bytes);
            } else {
                split.cost += copy_cost(entry.key.len(), versions.bytes());
                split.to_merge.push((key, Arc::new(versions)));
            }
        }
        split.ingest = ingest.finish();
        Some(split)
    }
}

#[cfg(test)]
mod tests {
    use sloop_wire::ring::ShardMap;
    use sloop_wire::types::{ActorId, CoreId, Now};

    use super::*;
    use crate::causality::ContextKey;
    use crate::causality::entries::EncodedEntry;
    use crate::ring::View;
    use crate::state::config::ShardConfig;
    use crate::state::continuations::KeyTask;

    const PARTITION: Partition = Partition(0);

    /// Returns an empty shard, and `N` keys of one partition in storage order.
    fn setup<const N: usize>() -> (ShardState, [Key; N]) {
        let view = View::standalone("node-a", ShardMap { count: 1, salt: 0 }, 16);
        let state = ShardState::new(Now::default(), ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(1), view));
        let ring = state.ring;
        let mut keys =
            (0..).map(|i: u32| Key::new(i.to_string()).unwrap()).filter(|key| ring.partition(key) == PARTITION);
        let mut keys = std::array::from_fn(|_| keys.next().unwrap());
        keys.sort_by(|a, b| storage_position(ring, a).cmp(&storage_position(ring, b)));
        (state, keys)
    }

    fn page(keys: &[&Key]) -> PulledPage {
        let versions = VersionSet::default();
        let entries = keys.iter().map(|key| (*key, &versions)).collect();
        PulledPage { entries, matched: Vec::new(), next: None, pause_ms: 0 }
    }

    #[test]
    fn only_keys_known_to_be_absent_are_ingested() {
        let (mut state, [absent, stored, unsynced, written, loading]) = setup();
        let write = |state: &mut ShardState, key| state.merge(key, &Arc::default(), None).1;
        write(&mut state, &unsynced);
        state.watch(PARTITION);
        let lsn = write(&mut state, &written);
        state.keys.on_durable(lsn);
        state.enqueue(&loading, KeyTask::DropValues);
        let keys = [KeyDigest::of(stored.clone(), &VersionSet::default())].into();
        let window = Window { leaves: LeafSet::ALL, keys, ..Window::default() };
        let page = PulledPage { matched: vec![false], ..page(&[&absent, &stored, &unsynced, &written, &loading]) };

        let split = window.split_page(&mut state, PARTITION, None, &page).unwrap();
        assert!(split.to_merge.iter().map(|(key, _)| key).eq([&stored, &unsynced, &written, &loading]));
        let lsn = state.append_ingest(split.ingest.unwrap());
        assert_eq!(state.lsn_of(&absent), lsn, "a write builds on the ingested versions before they are durable");

        // Another session must not ingest the key again.
        state.watch(PARTITION);
        let split = window.split_page(&mut state, PARTITION, None, &page).unwrap();
        assert_eq!(split.to_merge[0].0, absent);
    }

    #[test]
    fn invalid_pages_are_rejected() {
        let (mut state, [a, b, c, d]) = setup();
        let ring = state.ring;
        let window = Window { leaves: LeafSet::ALL, through: Some(c.clone()), ..Window::default() };
        let mut is_valid =
            |window: &Window, page: PulledPage| window.split_page(&mut state, PARTITION, Some(&a), &page).is_some();
        assert!(is_valid(&window, page(&[&b, &c])));
        for keys in [&[&a][..], &[&d], &[&c, &b], &[&b, &b]] {
            assert!(!is_valid(&window, page(keys)), "{keys:?}");
        }
        for next in [&a, &b, &d] {
            assert!(!is_valid(&window, PulledPage { next: Some(next.clone()), ..page(&[&c]) }), "{next}");
        }
        let entries = [EncodedEntry { key: b.as_bytes(), versions: b"\xff" }].into_iter().collect();
        assert!(!is_valid(&window, PulledPage { entries, ..page(&[]) }));
        assert!(!is_valid(&Window::default(), page(&[&b])), "the key is in another leaf");
        let foreign = (0..).map(|i: u32| Key::new(i.to_string()).unwrap());
        let mut foreign = foreign.filter(|key| ring.partition(key) != PARTITION && LeafIndex::of(ring, key).0 == 63);
        assert!(!is_valid(&Window { leaves: LeafSet::ALL, ..Window::default() }, page(&[&foreign.next().unwrap()])));
    }
}
