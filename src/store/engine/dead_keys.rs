//! Releases the memory of dead keys, however far the shard is from its limit. Otherwise short-lived keys would fill the
//! whole cache, because they are stored until garbage collection removes them, and then cached as absent.
//!
//! Dirty entries need an early flush first. Some workloads return to their dead keys, as rate limiters do, so each
//! cache miss for a dead key makes room for a few more of them.

use std::time::Duration;

use sloop_replication::causality::VersionSet;
use sloop_replication::io::LoadMode;
use sloop_wire::types::Now;

use super::Engine;
use crate::memtable::dead::{DeadEntries, is_dead};

pub(super) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Dead entries are worth an early flush, or a pass over the cache, once they take this fraction of the dirty or the
/// clean entries, and at least this many bytes. A flush has the higher fixed cost.
const DEAD_DIVISOR: u64 = 4;
const MIN_FLUSHED_BYTES: u64 = 4 * 1024 * 1024;
const MIN_EVICTED_BYTES: u64 = 1024 * 1024;

/// Number of dead keys that may stay in memory for each recent miss.
const KEYS_PER_MISS: usize = 16;

/// Each sample forgets this fraction of the misses.
const FORGETTING_DIVISOR: usize = 128;

/// What a shard knows about the dead keys in its memtable.
#[derive(Debug, Default)]
pub(super) struct DeadKeys {
    sampled_at: Now,
    /// Recent cache misses for dead keys, apart from those of garbage collection.
    misses: usize,
    /// Whether the dirty entries are worth an early flush.
    pub(super) needs_flush: bool,
    /// Where the pass over the cache continues, if one is in progress.
    position: Option<usize>,
}

impl Engine {
    /// Counts a load that found `versions` in the LSM tree. One that finds nothing is usually for a new key, which no
    /// cache would have had.
    pub(crate) fn count_miss(&mut self, versions: &VersionSet, mode: LoadMode) {
        let state = &mut self.dead_keys;
        state.misses += usize::from(mode != LoadMode::Garbage && is_dead(Some(versions), state.sampled_at.wall));
    }

    /// Evicts some dead keys if there are many, or requests an early flush for them. Call this on every tick.
    pub fn release_dead_keys(&mut self, now: Now) {
        let state = &mut self.dead_keys;
        if now.instant.since(state.sampled_at.instant) >= SAMPLE_INTERVAL {
            state.sampled_at = now;
            state.misses -= state.misses.div_ceil(FORGETTING_DIVISOR);
            let DeadEntries { dirty, clean } = self.memtable.sample_dead(now.wall);
            let is_surplus = dirty.keys + clean.keys > KEYS_PER_MISS * state.misses;
            let min_flushed = MIN_FLUSHED_BYTES.max(self.memtable.unflushed().bytes() / DEAD_DIVISOR);
            let min_evicted = MIN_EVICTED_BYTES.max(self.memtable.clean_usage().bytes / DEAD_DIVISOR);
            state.needs_flush = is_surplus && dirty.bytes >= min_flushed;
            if is_surplus && clean.bytes >= min_evicted {
                state.position.get_or_insert(0);
            }
        }
        state.position = state.position.and_then(|position| self.memtable.evict_dead(position, now.wall));
    }
}
