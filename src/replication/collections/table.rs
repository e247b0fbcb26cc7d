//! A deterministic hash map: its iteration order is never observable, because lists of keys are returned sorted.
//!
//! A shard looks up a key several times per request, and hashing is faster than comparing strings in a tree. The hash
//! function depends on a random seed ([`ShardConfig`](crate::shard::ShardConfig)), which prevents hash flooding.

use std::fmt;
use std::hash::{Hash, Hasher};

use foldhash::SharedSeed;
use foldhash::fast::FoldHasher;
use hashbrown::HashTable;

/// A hash map with a seeded hash function and no observable order.
pub(crate) struct Table<K, V> {
    entries: HashTable<(K, V)>,
    hasher: SeededHasher,
}

/// A seeded hash function. The seed also replaces the hasher's built-in constants, which would otherwise let an
/// attacker choose keys that collide for every seed.
pub struct SeededHasher {
    per_hasher_seed: u64,
    shared_seed: SharedSeed,
}

impl SeededHasher {
    /// Creates the hash function for a random `seed`.
    pub fn new(seed: u64) -> SeededHasher {
        SeededHasher { per_hasher_seed: seed, shared_seed: SharedSeed::from_u64(seed) }
    }

    /// Hashes a key.
    pub fn hash(&self, key: &(impl Hash + ?Sized)) -> u64 {
        let mut hasher = FoldHasher::with_seed(self.per_hasher_seed, &self.shared_seed);
        key.hash(&mut hasher);
        hasher.finish()
    }
}

impl<K: Hash + Eq, V> Table<K, V> {
    pub(crate) fn new(seed: u64) -> Table<K, V> {
        Table { entries: HashTable::new(), hasher: SeededHasher::new(seed) }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.entries.find(self.hasher.hash(key), |(other, _)| other == key).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.entries.find_mut(self.hasher.hash(key), |(other, _)| other == key).map(|(_, value)| value)
    }

    /// Inserts a value, and returns the value that it replaced.
    pub(crate) fn insert(&mut self, key: K, value: V) -> Option<V> {
        let hash = self.hasher.hash(&key);
        match self.entries.find_mut(hash, |(other, _)| *other == key) {
            Some((_, previous)) => Some(std::mem::replace(previous, value)),
            None => {
                let hasher = &self.hasher;
                self.entries.insert_unique(hash, (key, value), |(other, _)| hasher.hash(other));
                None
            }
        }
    }

    pub(crate) fn get_or_default(&mut self, key: K) -> &mut V
    where
        V: Default,
    {
        let hash = self.hasher.hash(&key);
        let entry = self.entries.entry(hash, |(other, _)| *other == key, |(other, _)| self.hasher.hash(other));
        &mut entry.or_insert_with(|| (key, V::default())).into_mut().1
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.remove_if(key, |_| true)
    }

    /// Removes a key if its value satisfies the predicate, and returns the value.
    pub(crate) fn remove_if(&mut self, key: &K, predicate: impl FnOnce(&V) -> bool) -> Option<V> {
        let hash = self.hasher.hash(key);
        let entry = self.entries.find_entry(hash, |(other, _)| other == key).ok()?;
        if !predicate(&entry.get().1) {
            return None;
        }
        let ((_, value), _) = entry.remove();
        Some(value)
    }

    /// Keeps the entries for which `keep` returns true. It may modify the values, and sees them in arbitrary order.
    pub(crate) fn retain(&mut self, mut keep: impl FnMut(&mut V) -> bool) {
        self.entries.retain(|(_, value)| keep(value));
    }

    /// Returns the keys whose values satisfy the predicate, sorted.
    pub(crate) fn keys_where(&self, predicate: impl Fn(&V) -> bool) -> Vec<K>
    where
        K: Clone + Ord,
    {
        let mut keys: Vec<K> =
            self.entries.iter().filter(|(_, value)| predicate(value)).map(|(key, _)| key.clone()).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns the minimum of `f` over all values.
    pub(crate) fn min_of<T: Ord>(&self, f: impl Fn(&V) -> T) -> Option<T> {
        self.entries.iter().map(|(_, value)| f(value)).min()
    }
}

impl<K, V> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "({} entries)", self.entries.len())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn table_matches_a_btree_map(
            seed in any::<u64>(),
            steps in prop::collection::vec((0..5_u8, 0..20_u8), 0..200),
        ) {
            let (mut table, mut map) = (Table::new(seed), BTreeMap::new());
            for (n, (step, key)) in steps.into_iter().enumerate() {
                match step {
                    0 | 1 => prop_assert_eq!(table.insert(key, n), map.insert(key, n)),
                    2 => prop_assert_eq!(table.remove(&key), map.remove(&key)),
                    3 => {
                        let is_even = map.get(&key).is_some_and(|n| n % 2 == 0);
                        let expected = if is_even { map.remove(&key) } else { None };
                        prop_assert_eq!(table.remove_if(&key, |n| n % 2 == 0), expected);
                    }
                    _ => {
                        table.retain(|n| *n % 3 != 0);
                        map.retain(|_, n| *n % 3 != 0);
                    }
                }
                prop_assert_eq!((table.len(), table.contains(&key)), (map.len(), map.contains_key(&key)));
                prop_assert_eq!(table.get_mut(&key), map.get_mut(&key));
                prop_assert_eq!(table.keys_where(|_| true), map.keys().copied().collect::<Vec<_>>());
                prop_assert_eq!(table.min_of(|n| *n), map.values().copied().min());
            }
        }
    }
}
