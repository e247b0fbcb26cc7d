//! Finds *dead* entries: those of keys that are absent, deleted or expired.
//!
//! Like the expiry cycle of Redis, this samples entries instead of indexing them, so that writes pay nothing for it.

use sloop_replication::causality::VersionSet;
use sloop_wire::types::WallTime;

use super::{Memtable, Usage};

/// Number of slots in a sample, which finds the dead fraction to within about 5%.
const SAMPLED_SLOTS: u64 = 128;

/// Number of entries after which [`Memtable::evict_dead`] pauses, which takes a fraction of a millisecond.
const STEPS_PER_SEARCH: usize = 1_024;

/// An estimate of the dead entries, apart from those of a frozen flush.
#[derive(Debug, Default)]
pub(crate) struct DeadEntries {
    pub(crate) dirty: Usage,
    pub(crate) clean: Usage,
}

/// Returns whether a key with these versions has no value at `now`.
pub(crate) fn is_dead(versions: Option<&VersionSet>, now: WallTime) -> bool {
    versions.is_none_or(|versions| versions.expires_at().is_some_and(|time| time <= now))
}

impl Memtable {
    /// Estimates the dead entries from a random sample.
    pub(crate) fn sample_dead(&self, now: WallTime) -> DeadEntries {
        let mut dead = DeadEntries::default();
        let positions = self.slab.positions() as u64;
        for i in 0..SAMPLED_SLOTS {
            let random = self.hash((u128::from(now.0) << 64 | u128::from(i)).to_le_bytes().as_slice());
            let slot = random.checked_rem(positions).and_then(|position| self.slab.slot_at(position as usize));
            let Some(entry) = slot.map(|slot| self.entry(slot)) else { continue };
            let usage = match entry.age().generation {
                generation if generation == self.generation => &mut dead.dirty,
                generation if generation <= self.flushed => &mut dead.clean,
                _ => continue,
            };
            if is_dead(entry.versions().as_deref(), now) {
                usage.add(entry.bytes());
            }
        }
        let scale = |sampled: Usage, all: Usage| Usage {
            keys: all.keys.min((sampled.keys as u64 * positions / SAMPLED_SLOTS) as usize),
            bytes: all.bytes.min(sampled.bytes * positions / SAMPLED_SLOTS),
        };
        DeadEntries { dirty: scale(dead.dirty, self.dirty), clean: scale(dead.clean, self.clean) }
    }

    /// Evicts the clean dead entries from a part of the slab. Start at position 0, and continue at the returned
    /// position until that is `None`.
    pub(crate) fn evict_dead(&mut self, mut position: usize, now: WallTime) -> Option<usize> {
        for _ in 0..STEPS_PER_SEARCH {
            if position >= self.slab.positions() {
                return None;
            }
            let slot;
            (slot, position) = self.slab.next_in_page(position);
            let Some(slot) = slot else { continue };
            let entry = self.entry(slot);
            if entry.age().generation <= self.flushed && is_dead(entry.versions().as_deref(), now) {
                self.remove(slot);
            }
        }
        Some(position)
    }
}
