//! Tracks which keys of a partition have changed since a scan of it started. For all other keys, the result of the scan
//! is still current, so a repair session can add or remove them without reading them.

use std::collections::{BTreeMap, BTreeSet};

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Key;

use crate::limits::MAX_WATCHED_KEYS;

/// For each watched partition, the ring hashes of the keys that may have changed. A collision only costs a read.
#[derive(Debug, Default)]
pub(crate) struct Watches(BTreeMap<Partition, BTreeSet<u64>>);

impl Watches {
    /// Starts or restarts the watch of a partition. `changed` are the keys whose changes a scan would not see yet.
    pub(super) fn start(&mut self, partition: Partition, changed: impl Iterator<Item = Key>) {
        self.0.insert(partition, changed.map(|key| key.ring_hash()).collect());
    }

    /// Records that a key has changed. The watch ends if it reaches [`MAX_WATCHED_KEYS`].
    #[inline]
    pub(crate) fn on_changed(&mut self, ring: Ring, key: &Key) {
        if self.0.is_empty() {
            return;
        }
        let partition = ring.partition(key);
        if let Some(changed) = self.0.get_mut(&partition) {
            changed.insert(key.ring_hash());
            if changed.len() >= MAX_WATCHED_KEYS {
                self.0.remove(&partition);
            }
        }
    }

    pub(crate) fn is_watching(&self, partition: Partition) -> bool {
        self.0.contains_key(&partition)
    }

    /// Whether the key's partition is watched, and the key has not changed since the watch started.
    pub(super) fn is_unchanged(&self, ring: Ring, key: &Key) -> bool {
        self.0.get(&ring.partition(key)).is_some_and(|changed| !changed.contains(&key.ring_hash()))
    }

    /// Ends the watches that are no longer needed.
    pub(crate) fn retain(&mut self, is_needed: impl Fn(Partition) -> bool) {
        self.0.retain(|partition, _| is_needed(*partition));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflowing_watch_treats_all_keys_as_changed() {
        let ring = Ring::new(1);
        let key = |i: usize| Key::new(i.to_string()).unwrap();
        let mut watches = Watches::default();
        assert!(!watches.is_unchanged(ring, &key(0)));
        watches.start(Partition(0), [key(1)].into_iter());
        for i in 2..MAX_WATCHED_KEYS {
            watches.on_changed(ring, &key(i));
        }
        assert_eq!([0, 1, 2].map(|i| watches.is_unchanged(ring, &key(i))), [true, false, false]);
        watches.on_changed(ring, &key(MAX_WATCHED_KEYS));
        assert!(!watches.is_watching(Partition(0)) && !watches.is_unchanged(ring, &key(0)));
    }
}
