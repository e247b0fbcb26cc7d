//! Runs the merges that the compaction policy (`levels.rs`) chooses, and rewrites trees to drop their garbage.

use std::sync::atomic::Ordering::Relaxed;
use std::thread::Builder;
use std::time::Duration;

use flume::RecvTimeoutError;

use super::levels::{L0_COMPACTION_TRIGGER, LAST_LEVEL, Levels, Merge};
use super::options::{BLOB_GC_DIVISOR, BLOB_GC_STALE_DIVISOR};
use super::space::Claim;
use super::{Lsm, LsmError, Tree};

/// Flushes stall while level 0 has more tables than this. Writes are throttled long before, so it is reached only if
/// compaction keeps failing.
///
/// It leaves a margin because fjall cannot open a tree with 256 tables in level 0, and the next startup flushes a few
/// more tables.
pub(super) const L0_STALL_TRIGGER: usize = 100;

/// Number of level 0 tables above which crash recovery stops to compact.
const L0_RECOVERY_TRIGGER: usize = 4 * L0_COMPACTION_TRIGGER;

/// Maximum number of merges into the last level in one rewrite. Together they rewrite 99% of the eligible blob files.
const MAX_REWRITE_PASSES: u32 = 12;

/// Interval at which [`Tree::compact`] looks at the levels above a running merge.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A merge for which disk space has been set aside.
pub struct Compaction {
    tree: Tree,
    merge: Merge,
    claim: Claim,
}

impl Compaction {
    /// Returns the levels that the compaction occupies.
    pub fn merge(&self) -> Merge {
        self.merge
    }

    /// Merges the levels, deletes the input files, and returns the bytes freed. Reads, flushes and merges of other
    /// levels continue meanwhile.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block. The data is unchanged.
    pub fn run(self) -> Result<u64, LsmError> {
        let Compaction { tree, merge, claim } = self;
        let merged = tree.merge_levels(merge);
        if let Err(error) = &merged {
            tree.lsm.space.record_failure(error);
        }
        drop(claim);
        tree.lsm.measure_space();
        let merged = merged?;
        tree.lsm.activity.compacted_bytes.fetch_add(merged.output_bytes, Relaxed);
        Ok(merged.input_bytes.saturating_sub(merged.output_bytes))
    }
}

/// The progress of a rewrite, which drops all garbage of a tree. It is a series of ordinary merges, so level 0 keeps
/// draining while it runs.
///
/// It empties level 0, and then merges all other levels into the last. That only identifies the garbage in blob files,
/// so further passes over the last level rewrite those files, one batch at a time.
#[derive(Debug, Default)]
pub struct Rewrite {
    has_drained_level_0: bool,
    /// Number of completed merges into the last level.
    passes: u32,
}

impl Rewrite {
    /// Returns the next merge, or `None` if it has to wait for one of `running`.
    pub fn next_merge(&self, levels: &Levels, running: &[Merge]) -> Option<Merge> {
        if !self.has_drained_level_0 && levels.level_0_tables > 0 {
            return levels.level_0_merge(running);
        }
        let source = if self.passes == 0 { levels.first_used_level() } else { LAST_LEVEL };
        let merge = Merge { source, dest: LAST_LEVEL };
        merge.can_run_beside(running).then_some(merge)
    }

    /// Records that a merge has freed `freed_bytes`, and returns whether the rewrite is complete.
    pub fn on_merged(&mut self, tree: &Tree, merge: Merge, freed_bytes: u64) -> bool {
        self.has_drained_level_0 = true;
        if !merge.reaches_last_level() {
            return false;
        }
        self.passes += 1;
        let footprint = tree.footprint();
        // Each pass also copies the tables.
        let gain = if self.passes == 1 { footprint.stale_blob_bytes } else { freed_bytes };
        footprint.stale_blob_bytes == 0 || gain <= footprint.table_bytes / 8 || self.passes == MAX_REWRITE_PASSES
    }
}

impl Lsm {
    /// Returns whether flushes must wait for compaction to drain level 0 of some tree or of its copy (a write
    /// stall).
    pub fn should_stall_flushes(&self) -> bool {
        let is_deep = |tree: Tree| tree.level_0_tables().max(tree.copy_level_0_tables()) > L0_STALL_TRIGGER;
        !self.is_rebuild_waiting.load(Relaxed) && self.trees().any(is_deep)
    }

    /// Sets whether a rebuild is waiting for a flush. No flush stalls meanwhile, because the cause of the stall may be
    /// a corrupt tree, which only a rebuild can fix.
    pub fn set_rebuild_waiting(&self, is_waiting: bool) {
        self.is_rebuild_waiting.store(is_waiting, Relaxed);
    }

    /// Compacts the trees whose level 0 is very deep. It is for startup, before the compaction threads run.
    ///
    /// # Errors
    /// Returns the error of the first compaction that fails.
    pub fn compact_level_0(&self) -> Result<(), LsmError> {
        for tree in self.trees() {
            if tree.level_0_tables() > L0_RECOVERY_TRIGGER {
                tree.run_merge(tree.levels().level_0_merge(&[]))?;
            }
        }
        Ok(())
    }
}

impl Tree {
    /// Prepares a merge whose levels no running merge occupies. Returns `None` if the disk has no room for its output
    /// until other compactions have finished.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or if the output may not fit on the disk.
    pub fn start_compaction(&self, merge: Merge) -> Result<Option<Compaction>, LsmError> {
        let bytes = self.max_output_bytes(merge)?;
        if !self.lsm.can_claim(bytes) {
            return Ok(None);
        }
        self.prepare(merge, bytes).map(Some)
    }

    /// Runs the most urgent merge, if one is due. That can take minutes, so the levels above it are merged meanwhile.
    /// No other thread may compact this keyspace.
    ///
    /// # Errors
    /// Fails on an I/O error or a corrupt block, or if the output may not fit on the disk. The data is unchanged.
    pub(super) fn compact(&self) -> Result<(), LsmError> {
        let Some(merge) = self.most_urgent_merge(&[]) else { return Ok(()) };
        let compaction = self.prepare(merge, self.max_output_bytes(merge)?)?;
        let occupied = [Merge { dest: LAST_LEVEL, ..compaction.merge() }];
        std::thread::scope(|scope| {
            let (sender, outcome) = flume::bounded(1);
            let run = move || drop(sender.send(compaction.run()));
            let thread = Builder::new().name("rebuild".to_owned()).spawn_scoped(scope, run);
            thread.map_err(|cause| LsmError::Io { path: self.path().to_owned(), cause })?;
            loop {
                self.run_merge(self.most_urgent_merge(&occupied))?;
                match outcome.recv_timeout(POLL_INTERVAL) {
                    Ok(result) => return result.map(drop),
                    Err(RecvTimeoutError::Timeout) => {}
                    // The thread has panicked, which the scope propagates.
                    Err(RecvTimeoutError::Disconnected) => return Ok(()),
                }
            }
        })
    }

    fn most_urgent_merge(&self, running: &[Merge]) -> Option<Merge> {
        self.levels().due_merges(running).into_iter().max_by_key(|due| due.percent_full).map(|due| due.merge)
    }

    /// Runs a merge on this thread, and returns the bytes freed.
    fn run_merge(&self, merge: Option<Merge>) -> Result<Option<u64>, LsmError> {
        merge.map(|merge| self.prepare(merge, self.max_output_bytes(merge)?)?.run()).transpose()
    }

    fn prepare(&self, merge: Merge, max_output_bytes: u64) -> Result<Compaction, LsmError> {
        let claim = self.claim_space(max_output_bytes)?;
        Ok(Compaction { tree: self.clone(), merge: self.gather(merge)?, claim })
    }

    /// Moves the upper inputs of a merge into the level just above its output, without copying them, and returns the
    /// merge that remains. fjall merges only two levels, but each may have several runs. This also makes room for
    /// merges of level 0.
    fn gather(&self, merge: Merge) -> Result<Merge, LsmError> {
        let levels = self.levels();
        let inputs = (merge.source..merge.dest).rev().filter(|level| levels.size(*level) > 0);
        let Some(lowest) = inputs.clone().next().filter(|_| !merge.drains_level_0()) else { return Ok(merge) };
        // The level has several runs if this merge failed before. Adding more each time would overflow the manifest.
        if self.run_count(lowest) > 1 {
            return Ok(Merge { source: lowest, dest: merge.dest });
        }
        let source = merge.dest - 1;
        for level in inputs.filter(|level| *level < source) {
            self.move_level(level, source)?;
        }
        Ok(Merge { source, dest: merge.dest })
    }

    fn max_output_bytes(&self, merge: Merge) -> Result<u64, LsmError> {
        let mut table_bytes = self.input_bytes(merge);
        if merge.reaches_last_level() && self.lsm.is_short_of_space() {
            let live = self.live_data()?.bytes;
            table_bytes = table_bytes.min(live + live / 8);
        }
        let footprint = self.footprint();
        let stale_files = footprint.blob_bytes.min(footprint.stale_blob_bytes * u64::from(BLOB_GC_STALE_DIVISOR));
        let moved_values = stale_files.saturating_sub(footprint.stale_blob_bytes) / u64::from(BLOB_GC_DIVISOR);
        Ok(table_bytes + moved_values)
    }
}

#[cfg(test)]
mod tests;
