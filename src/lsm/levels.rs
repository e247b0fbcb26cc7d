//! The compaction policy: which levels of a tree to merge next.
//!
//! Level 0 has one table per flush, and each other level is one sorted run. Since a tree is small, a compaction merges
//! whole levels, as in the original LSM tree (O'Neil et al., 1996, §3.4), which writes less than merging a few tables
//! at a time. Target sizes are derived from the last level, like RocksDB's dynamic level sizes, and level 0 skips the
//! levels that are too small for it. The number of levels in use therefore follows the ratio of a tree to its flushes.
//!
//! Tiering the middle levels would write less, but listings would have to read many more files.

use std::cmp::Reverse;

/// Number of level 0 tables that triggers a compaction. Fewer, larger merges take less CPU time per key, but every
/// table costs a cold read one more look at a Bloom filter.
pub(super) const L0_COMPACTION_TRIGGER: usize = 12;

/// Number of flushes over which the merges of level 0 in all trees are spread.
const STAGGERED_FLUSHES: usize = 8;

/// Number of level 0 tables that are worth merging when there are no flushes, since a scan reads from each of them.
const L0_IDLE_TRIGGER: usize = 6;

/// Numbers of level 0 tables at which writes start to slow down, and at which they are slowest.
const L0_SLOWDOWN_TRIGGER: usize = 16;
const L0_SLOWEST_TRIGGER: usize = 36;

/// A level that never holds tables. Merging it with itself makes fjall delete the blob files that are all garbage.
pub(super) const EMPTY_LEVEL: u8 = 1;

/// The levels below level 0 that may hold tables.
const FIRST_LEVEL: u8 = 2;
pub(super) const LAST_LEVEL: u8 = 6;

/// Ratio between the target sizes of adjacent levels.
const LEVEL_RATIO: u64 = 4;

/// A merge of all levels from `source` to `dest` into `dest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merge {
    pub(super) source: u8,
    pub(super) dest: u8,
}

impl Merge {
    /// Returns whether the merge empties level 0.
    pub fn drains_level_0(self) -> bool {
        self.source == 0
    }

    /// Returns whether the output is the last level, which is where deleted entries are dropped.
    pub fn reaches_last_level(self) -> bool {
        self.dest == LAST_LEVEL
    }

    /// Returns whether the merge has no level in common with any of `running`.
    pub(super) fn can_run_beside(self, running: &[Merge]) -> bool {
        running.iter().all(|other| self.dest < other.source || other.dest < self.source)
    }
}

/// A merge that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DueMerge {
    /// The levels to merge.
    pub merge: Merge,
    /// The size of the source level as a percentage of its target.
    pub percent_full: u64,
}

/// The sizes of a tree's levels.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Levels {
    pub(super) level_0_tables: usize,
    /// The approximate size of each level's tables before compression. Blob files do not count, since merges do not
    /// copy them.
    pub(super) bytes: [u64; LAST_LEVEL as usize + 1],
}

impl Levels {
    /// Returns the merges that are due and can run beside those in `running`. They may conflict with each other.
    pub fn due_merges(&self, running: &[Merge]) -> Vec<DueMerge> {
        let mut due = Vec::new();
        for source in self.full_levels() {
            let merge = if source == 0 { self.level_0_merge(running) } else { self.merge_down(source, running) };
            due.extend(merge.map(|merge| DueMerge { merge, percent_full: self.percent_full(source) }));
        }
        due
    }

    /// Returns a merge of level 0 that is not due yet, but speeds up reads if the store has nothing else to do.
    pub fn idle_merge(&self, running: &[Merge]) -> Option<DueMerge> {
        if !(L0_IDLE_TRIGGER..L0_COMPACTION_TRIGGER).contains(&self.level_0_tables) {
            return None;
        }
        Some(DueMerge { merge: self.level_0_merge(running)?, percent_full: self.percent_full(0) })
    }

    /// Returns an early merge of level 0 in one of `trees`, with its index, if too many would otherwise be due at once.
    /// Each tree comes with its running merges.
    ///
    /// A flush adds a table to every tree, so they would all be merged together, and halve the throughput meanwhile.
    /// Instead they take turns, starting early enough for the last one to be on time. They then stay staggered.
    pub fn staggering_merge(trees: &[(Levels, &[Merge])]) -> Option<(usize, DueMerge)> {
        let mut waiting: Vec<_> = trees.iter().enumerate().collect();
        waiting.retain(|(_, (_, running))| !running.iter().any(|merge| merge.drains_level_0()));
        waiting.sort_by_key(|(_, (levels, _))| Reverse(levels.level_0_tables));
        let merges_per_flush = trees.len().div_ceil(STAGGERED_FLUSHES);
        let tables = waiting.iter().map(|(_, (levels, _))| levels.level_0_tables);
        let tables_at_turn = tables.enumerate().map(|(rank, tables)| tables + rank / merges_per_flush).max()?;
        let percent_full = (100 * tables_at_turn / L0_COMPACTION_TRIGGER) as u64;
        let (index, (fullest, running)) = waiting[0];
        (percent_full >= 100).then_some((index, DueMerge { merge: fullest.level_0_merge(running)?, percent_full }))
    }

    /// Returns how much writes must slow down for compaction to keep up, from 0 (not at all) to 100.
    ///
    /// Only level 0 counts. Debt in other levels shows up there too, because it makes merges of level 0 slower.
    pub fn write_pressure(&self) -> u8 {
        let excess = self.level_0_tables.clamp(L0_SLOWDOWN_TRIGGER, L0_SLOWEST_TRIGGER) - L0_SLOWDOWN_TRIGGER;
        (100 * excess / (L0_SLOWEST_TRIGGER - L0_SLOWDOWN_TRIGGER)) as u8
    }

    /// Returns whether the last level holds all tables.
    pub fn is_fully_merged(&self) -> bool {
        (0..LAST_LEVEL).all(|level| self.size(level) == 0)
    }

    /// Returns the size of the levels that are due for a merge.
    pub(super) fn debt_bytes(&self) -> u64 {
        self.full_levels().map(|level| self.size(level)).sum()
    }

    /// Returns the merge that empties level 0. It never waits for a long merge further down, as long as there is a free
    /// level above that one.
    pub(super) fn level_0_merge(&self, running: &[Merge]) -> Option<Merge> {
        let fits = (FIRST_LEVEL..LAST_LEVEL).find(|level| self.target(*level) >= 2 * self.size(0));
        // Newer data must stay above older data.
        let dest = fits.unwrap_or(LAST_LEVEL).min(self.first_used_level());
        Self::merge_above(running, Merge { source: 0, dest }).filter(|merge| merge.dest >= FIRST_LEVEL)
    }

    /// Returns the highest level below level 0 that has tables, or else the last level.
    pub(super) fn first_used_level(&self) -> u8 {
        (FIRST_LEVEL..LAST_LEVEL).find(|level| self.size(*level) > 0).unwrap_or(LAST_LEVEL)
    }

    pub(super) fn size(&self, level: u8) -> u64 {
        self.bytes[usize::from(level)]
    }

    /// Returns the merge of `source` into the first level that has room for it and for the levels in between.
    fn merge_down(&self, source: u8, running: &[Merge]) -> Option<Merge> {
        let has_room = |dest: &u8| (source..=*dest).map(|level| self.size(level)).sum::<u64>() <= self.target(*dest);
        let dest = (source + 1..LAST_LEVEL).find(has_room).unwrap_or(LAST_LEVEL);
        Self::merge_above(running, Merge { source, dest })
    }

    /// Shortens a merge so that it ends above the running merges. Returns `None` if nothing is left of it.
    fn merge_above(running: &[Merge], mut merge: Merge) -> Option<Merge> {
        while merge.dest > merge.source && !merge.can_run_beside(running) {
            merge.dest -= 1;
        }
        (merge.dest > merge.source).then_some(merge)
    }

    fn full_levels(&self) -> impl Iterator<Item = u8> {
        (0..LAST_LEVEL).filter(|level| self.percent_full(*level) >= 100)
    }

    fn percent_full(&self, level: u8) -> u64 {
        if level == 0 {
            (100 * self.level_0_tables / L0_COMPACTION_TRIGGER) as u64
        } else {
            100 * self.size(level) / self.target(level).max(1)
        }
    }

    /// Returns the size at which a level is merged down. The level above the last may grow as large as the last,
    /// because garbage is reclaimed separately (`garbage.rs`), and without garbage an earlier merge gains nothing.
    fn target(&self, level: u8) -> u64 {
        self.size(LAST_LEVEL) / LEVEL_RATIO.pow(u32::from(LAST_LEVEL - 1 - level))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLUSH_BYTES: u64 = 1_000;

    /// Grows a tree by flushes of new keys, and returns the bytes that compaction writes per byte flushed.
    fn compaction_cost(flushes: u64) -> u64 {
        let mut levels = Levels::default();
        let mut written = 0;
        for _ in 0..flushes {
            levels.level_0_tables += 1;
            levels.bytes[0] += FLUSH_BYTES;
            while let Some(DueMerge { merge, .. }) = levels.due_merges(&[]).pop() {
                let inputs = &mut levels.bytes[usize::from(merge.source)..=usize::from(merge.dest)];
                let output = inputs.iter_mut().map(std::mem::take).sum();
                levels.bytes[usize::from(merge.dest)] = output;
                written += output;
                if merge.drains_level_0() {
                    levels.level_0_tables = 0;
                }
            }
            assert_eq!((levels.debt_bytes(), levels.size(EMPTY_LEVEL)), (0, 0));
        }
        written.div_ceil(flushes * FLUSH_BYTES)
    }

    #[test]
    fn trees_that_fill_together_are_merged_in_turn() {
        let mut trees = [(Levels::default(), &[][..]); 8];
        for flush in 0..200 {
            for (levels, _) in &mut trees {
                levels.level_0_tables += 1;
            }
            if let Some((index, _)) = Levels::staggering_merge(&trees) {
                let tables = std::mem::take(&mut trees[index].0.level_0_tables);
                assert!(flush < L0_COMPACTION_TRIGGER || tables == L0_COMPACTION_TRIGGER, "flush {flush}: {tables}");
            }
            assert_eq!(Levels::staggering_merge(&trees), None, "flush {flush}");
            assert!(trees.iter().all(|(levels, _)| levels.due_merges(&[]).is_empty()), "flush {flush}");
        }
    }

    #[test]
    fn write_amplification_grows_logarithmically() {
        assert_eq!([30, 300, 3_000].map(compaction_cost), [2, 5, 9]);
    }

    #[test]
    fn level_0_drains_during_long_merge() {
        let levels = Levels { level_0_tables: 12, bytes: [400, 0, 0, 0, 0, 1_100, 1_000] };
        let merges = |running: &[Merge]| levels.due_merges(running).iter().map(|due| due.merge).collect::<Vec<_>>();
        let long = Merge { source: 5, dest: 6 };
        let short = Merge { source: 0, dest: 4 };
        assert_eq!(merges(&[]), [Merge { source: 0, dest: 5 }, long]);
        assert_eq!(merges(&[long]), [short]);
        assert_eq!(merges(&[long, short]), []);
    }

    #[test]
    fn level_0_never_passes_older_data() {
        let levels = Levels { level_0_tables: 12, bytes: [900, 0, 0, 1, 0, 0, 1_000] };
        assert_eq!(levels.level_0_merge(&[]), Some(Merge { source: 0, dest: 3 }));
        assert_eq!(levels.level_0_merge(&[Merge { source: 2, dest: 3 }]), None);
    }

    #[test]
    fn pressure_rises_gradually_with_level_0() {
        let pressure = |level_0_tables| Levels { level_0_tables, ..Levels::default() }.write_pressure();
        assert_eq!([12, 16, 17, 26, 36, 99].map(pressure), [0, 0, 5, 50, 100, 100]);
    }
}
