//! Tells quickly whether an entry is one of those that a command names.

use std::collections::BTreeMap;

/// The size of the filter for each name, which lets about one in this many other names pass.
const FILTER_SLOTS_PER_NAME: usize = 16;
const MIN_FILTER_SLOTS: usize = 256;

/// Distinct names, numbered from 0. A filter spares most other names the search.
pub(super) struct Names<'a> {
    ids: BTreeMap<&'a [u8], usize>,
    /// Whether any name has a fingerprint with these low bits.
    filter: Vec<bool>,
}

impl<'a> Names<'a> {
    /// Numbers the names, and also returns the number of each.
    pub(super) fn new(names: impl Iterator<Item = &'a [u8]>) -> (Names<'a>, Vec<usize>) {
        let (mut ids, mut in_order) = (BTreeMap::new(), Vec::new());
        for name in names {
            let next = ids.len();
            in_order.push(*ids.entry(name).or_insert(next));
        }
        let slots = (FILTER_SLOTS_PER_NAME * ids.len()).next_power_of_two().max(MIN_FILTER_SLOTS);
        let mut filter = vec![false; slots];
        for name in ids.keys() {
            filter[fingerprint(name) & (slots - 1)] = true;
        }
        (Names { ids, filter }, in_order)
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    #[inline]
    pub(super) fn id(&self, name: &[u8]) -> Option<usize> {
        if self.filter[fingerprint(name) & (self.filter.len() - 1)] { self.ids.get(name).copied() } else { None }
    }
}

/// Hashes the start, the middle and the end of a name, which takes less time than a call of `memcmp`.
#[inline]
fn fingerprint(name: &[u8]) -> usize {
    let word = |at: usize| name[at..].first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let mixed = match name.len().checked_sub(8) {
        Some(last) => word(0) ^ word(last / 2).rotate_left(21) ^ word(last).rotate_left(42),
        None => name.iter().fold(1, |all, byte| (all << 8) | u64::from(*byte)),
    };
    // Fibonacci hashing.
    ((mixed ^ (mixed >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as usize
}
