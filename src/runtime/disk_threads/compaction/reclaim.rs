//! Decides when a tree is rewritten to reclaim the space of its garbage.
//!
//! Regular compaction follows writes, so it may never reach deleted data, such as a partition that has moved to other
//! nodes. The reclaimer visits the trees in turn, and rewrites one at a time once it has enough garbage. While writes
//! continue and the disk has room, that is nearly half, so that a rewrite frees about as much as it copies.

use std::time::Duration;

use sloop_lsm::{Footprint, Levels, Lsm, LsmError, Merge, Rewrite, Tree};
use sloop_store::TreeId;
use sloop_wire::types::Instant;

/// The store is *quiet* if nothing has been written or flushed for this long, or since the node started.
const QUIET_TIME: Duration = Duration::from_secs(10);

/// Interval between two looks at a tree while the store is not quiet. Constant overwrites refill a small tree with
/// garbage in seconds, and rewriting it each time would waste CPU time.
const BUSY_INTERVAL: Duration = Duration::from_secs(60);

/// Replaces [`BUSY_INTERVAL`] for a tree that consists mostly of blob files, whose rewrite copies little.
const BUSY_BLOB_INTERVAL: Duration = Duration::from_secs(10);

/// The share of garbage that triggers a rewrite while the store is not quiet and there is ample disk space.
const BUSY_GARBAGE_PERCENT: u64 = 45;

/// Minimum garbage that is worth a rewrite while there is ample disk space, in bytes.
const MIN_GARBAGE_BYTES: u64 = 1024 * 1024;

/// The pause after a rewrite as a multiple of its duration, if requests are slow. Otherwise it is equally long.
const SLOW_PAUSE_FACTOR: u32 = 3;

/// How much disk space is left for puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskState {
    Ample,
    Short,
    Full,
}

/// Everything that a decision about a tree depends on. As long as it is unchanged, the tree needs no new estimate.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Situation {
    footprint: Footprint,
    disk: DiskState,
    is_quiet: bool,
}

impl Situation {
    /// Returns the amount of garbage that triggers a rewrite, in bytes.
    fn threshold(&self) -> u64 {
        let bytes = self.footprint.bytes();
        match self.disk {
            DiskState::Full => 1,
            DiskState::Short => (bytes / 32).max(1),
            // Keys were removed and no more flushes follow, so nothing else would pick up the remainder.
            DiskState::Ample if self.is_quiet && self.footprint.deletions > 0 => (bytes / 20).max(MIN_GARBAGE_BYTES),
            DiskState::Ample if self.is_quiet || self.is_mostly_blobs() => (bytes / 10).max(MIN_GARBAGE_BYTES),
            DiskState::Ample => (bytes / 100 * BUSY_GARBAGE_PERCENT).max(MIN_GARBAGE_BYTES),
        }
    }

    fn is_mostly_blobs(&self) -> bool {
        self.footprint.blob_bytes >= 16 * self.footprint.table_bytes
    }

    /// Returns the minimum time between two looks at the tree.
    fn interval(&self) -> Duration {
        if self.is_quiet || self.disk != DiskState::Ample {
            Duration::ZERO
        } else if self.is_mostly_blobs() {
            BUSY_BLOB_INTERVAL
        } else {
            BUSY_INTERVAL
        }
    }
}

#[derive(Clone)]
struct TreeHistory {
    checked_at: Instant,
    /// The situation in which the tree last needed no rewrite.
    settled: Option<Situation>,
    /// The end of the backoff after a failure.
    retry_at: Instant,
    /// Estimated garbage that the last rewrite did not free, such as hints. Discounting it prevents endless rewrites.
    residue_bytes: u64,
}

struct ActiveRewrite {
    tree: TreeId,
    rewrite: Rewrite,
    is_merging: bool,
    garbage_bytes: u64,
    freed_bytes: u64,
    elapsed: Duration,
}

pub(super) struct Reclaimer {
    lsm: Lsm,
    /// Indexed by [`TreeId`].
    trees: Vec<TreeHistory>,
    active: Option<ActiveRewrite>,
    /// The tree that was looked at last.
    cursor: TreeId,
    /// The end of the pause after a rewrite.
    resume_at: Instant,
    flushed_bytes: u64,
    quiet_at: Instant,
}

impl Reclaimer {
    pub(super) fn new(lsm: Lsm, now: Instant) -> Reclaimer {
        let history = TreeHistory { checked_at: now, settled: None, retry_at: now, residue_bytes: 0 };
        Reclaimer {
            trees: vec![history; usize::from(lsm.tree_map().count)],
            active: None,
            cursor: TreeId(0),
            resume_at: now,
            flushed_bytes: lsm.activity().flushed_bytes(),
            quiet_at: now,
            lsm,
        }
    }

    /// Estimates the garbage of at most one tree, and starts a rewrite if that is worthwhile.
    ///
    /// # Errors
    /// Returns the tree and the error if its Merkle trees cannot be read.
    pub(super) fn poll(&mut self, now: Instant, disk: DiskState) -> Result<(), Box<(Tree, LsmError)>> {
        let flushed_bytes = self.lsm.activity().flushed_bytes();
        if self.lsm.activity().take_has_written() || flushed_bytes != self.flushed_bytes {
            self.flushed_bytes = flushed_bytes;
            self.quiet_at = now + QUIET_TIME;
        }
        if self.active.is_some() || now < self.resume_at {
            return Ok(());
        }
        let is_quiet = self.is_quiet(now);
        for _ in 0..self.trees.len() {
            self.cursor = TreeId((self.cursor.0 + 1) % self.lsm.tree_map().count);
            let tree = self.lsm.tree(self.cursor);
            let situation = Situation { footprint: tree.footprint(), disk, is_quiet };
            let history = &self.trees[self.cursor.index()];
            if history.retry_at.max(history.checked_at + situation.interval()) <= now
                && history.settled != Some(situation)
            {
                return self.check(now, &tree, situation).map_err(|error| Box::new((tree, error)));
            }
        }
        Ok(())
    }

    /// Returns whether the store is quiet, as of the last poll.
    pub(super) fn is_quiet(&self, now: Instant) -> bool {
        self.quiet_at <= now
    }

    /// Returns the next merge of the rewrite, if `tree` is being rewritten and the merge can start.
    pub(super) fn next_merge(&self, tree: TreeId, levels: &Levels, running: &[Merge]) -> Option<Merge> {
        let active = self.active.as_ref().filter(|active| active.tree == tree && !active.is_merging)?;
        active.rewrite.next_merge(levels, running)
    }

    /// Records that the merge from [`Reclaimer::next_merge`] is running.
    pub(super) fn on_started(&mut self) {
        if let Some(active) = &mut self.active {
            active.is_merging = true;
        }
    }

    /// Records that a merge of the rewrite has succeeded. `may_hurry` shortens the pause before the next rewrite.
    pub(super) fn on_merged(&mut self, now: Instant, merge: Merge, freed: u64, elapsed: Duration, may_hurry: bool) {
        let Some(active) = &mut self.active else { return };
        active.is_merging = false;
        active.freed_bytes += freed;
        active.elapsed += elapsed;
        if !active.rewrite.on_merged(&self.lsm.tree(active.tree), merge, freed) {
            return;
        }
        let ActiveRewrite { tree, garbage_bytes, freed_bytes, elapsed, .. } = *active;
        tracing::debug!(%tree, garbage_bytes, freed_bytes, ?elapsed, "rewrote a tree to drop its garbage");
        let history = &mut self.trees[tree.index()];
        history.checked_at = now;
        history.residue_bytes = garbage_bytes.saturating_sub(freed_bytes);
        self.resume_at = now + if may_hurry { elapsed } else { elapsed * SLOW_PAUSE_FACTOR };
        self.active = None;
    }

    /// Abandons the rewrite, one of whose merges has failed.
    pub(super) fn cancel(&mut self) {
        self.active = None;
    }

    /// Leaves a tree alone until `until`, so that it does not hold up the others.
    pub(super) fn postpone(&mut self, tree: TreeId, until: Instant) {
        self.trees[tree.index()].retry_at = until;
        self.active.take_if(|active| active.tree == tree && !active.is_merging);
    }

    fn check(&mut self, now: Instant, tree: &Tree, situation: Situation) -> Result<(), LsmError> {
        let garbage_bytes = tree.garbage_bytes()?;
        let history = &mut self.trees[tree.id().index()];
        history.checked_at = now;
        let is_fully_merged = tree.levels().is_fully_merged();
        // The estimate for a fully merged tree leaves out its tables, so it does not show whether the residue is gone.
        if !is_fully_merged {
            history.residue_bytes = history.residue_bytes.min(garbage_bytes);
        }
        // A full node cannot afford to miss garbage because the estimate is too low.
        let is_last_resort = situation.disk == DiskState::Full && !is_fully_merged;
        if is_last_resort || garbage_bytes.saturating_sub(history.residue_bytes) >= situation.threshold() {
            self.active = Some(ActiveRewrite {
                tree: tree.id(),
                rewrite: Rewrite::default(),
                is_merging: false,
                garbage_bytes,
                freed_bytes: 0,
                elapsed: Duration::ZERO,
            });
        } else {
            history.settled = Some(situation);
        }
        Ok(())
    }
}
