//! A scrub reads all files of the LSM tree against their checksums, and then the sets of all partitions against their
//! Merkle trees. It does so step by step, evenly over its interval, or at once if an operator asks for it.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Now, WallTime};

use crate::storage::lsm::{FileStatus, Lsm, TreeFile, VerifiedPartition};

/// While clients wait for too long, a scrub that an operator has started rests this many times as long as it has read.
const BUSY_PAUSE_FACTOR: u32 = 20;

#[derive(Debug)]
enum Step {
    File(TreeFile),
    Partition(Partition),
}

#[derive(Debug)]
pub(super) enum ScrubResult {
    /// Everything is as it was written. The number is that of the bytes, if a file was read.
    Healthy(u64),
    /// A file is not what was written.
    CorruptFile { path: PathBuf, bytes: u64 },
    /// Some sets of the partition cannot be read.
    Unreadable(Partition),
    /// All sets can be read, and their Merkle tree is another one than that of the store.
    MerkleMismatch(Partition, Box<VerifiedPartition>),
}

impl ScrubResult {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            ScrubResult::Healthy(bytes) | ScrubResult::CorruptFile { bytes, .. } => *bytes,
            ScrubResult::Unreadable(_) | ScrubResult::MerkleMismatch(..) => 0,
        }
    }
}

/// How far a scrub has come, and what it has found.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ScrubProgress {
    /// When the scrub began; `None` if there was none since the start.
    pub started_at: Option<WallTime>,
    /// When it ended; `None` while it runs.
    pub finished_at: Option<WallTime>,
    /// Files and partitions that are read, and all of them.
    pub done: usize,
    /// See [`Scrubbed::done`].
    pub total: usize,
    /// Bytes of the files that are read.
    pub bytes: u64,
    /// Files that are not what was written.
    pub corrupt_files: usize,
    /// Partitions of which some sets cannot be read.
    pub unreadable_partitions: usize,
    /// Partitions whose Merkle tree was not that of their sets.
    pub merkle_mismatches: BTreeSet<Partition>,
}

/// The scrub in progress, or the wait for the next one.
pub(super) struct Scrub {
    interval: Option<Duration>,
    /// A scrub that is interrupted by restarts must not read the same files again and again.
    seed: u64,
    steps: VecDeque<Step>,
    /// An operator waits for the scrub.
    is_manual: bool,
    /// When the next step is due; `None` if there is none.
    pub(super) next_at: Option<Instant>,
    started_at: Instant,
    pub(super) progress: ScrubProgress,
}

impl Scrub {
    /// The first scrub begins at once, and takes its time.
    pub(super) fn new(now: Instant, interval: Option<Duration>, seed: u64) -> Scrub {
        let next_at = interval.map(|_| now);
        let (steps, scrubbed) = (VecDeque::new(), ScrubProgress::default());
        Scrub { interval, seed, steps, is_manual: false, next_at, started_at: now, progress: scrubbed }
    }

    pub(super) fn start(&mut self, now: Now, files: Vec<TreeFile>, ring: Ring, is_ordered: bool) {
        let partitions = (0..ring.partitions()).map(Partition);
        self.steps = files.into_iter().map(Step::File).chain(partitions.map(Step::Partition)).collect();
        if !is_ordered {
            let first = self.seed % self.steps.len() as u64;
            self.steps.rotate_left(usize::try_from(first).expect("an index of the steps"));
        }
        (self.is_manual, self.started_at, self.next_at) = (is_ordered, now.instant, Some(now.instant));
        self.progress =
            ScrubProgress { started_at: Some(now.wall), total: self.steps.len(), ..ScrubProgress::default() };
    }

    /// Reads the next file or partition. If there is none, a scrub begins.
    pub(super) fn step(&mut self, now: Now, lsm: &Lsm, ring: Ring) -> ScrubResult {
        if self.steps.is_empty() {
            self.start(now, lsm.files(), ring, false);
        }
        self.progress.done += 1;
        match self.steps.pop_front() {
            Some(Step::File(file)) => self.record(check_file(file)),
            Some(Step::Partition(partition)) => self.check(partition, lsm, ring),
            None => ScrubResult::Healthy(0),
        }
    }

    /// Checks the sets of a partition against its Merkle tree.
    pub(super) fn check(&mut self, partition: Partition, lsm: &Lsm, ring: Ring) -> ScrubResult {
        self.record(check_partition(lsm, ring, partition))
    }

    fn record(&mut self, found: ScrubResult) -> ScrubResult {
        let scrubbed = &mut self.progress;
        scrubbed.bytes += found.bytes();
        match &found {
            ScrubResult::Healthy(_) => {}
            ScrubResult::CorruptFile { .. } => scrubbed.corrupt_files += 1,
            ScrubResult::Unreadable(_) => scrubbed.unreadable_partitions += 1,
            ScrubResult::MerkleMismatch(partition, _) => _ = scrubbed.merkle_mismatches.insert(*partition),
        }
        found
    }

    /// A step that was due at [`Scrub::next_at`] has ended now: sets the time of the next one.
    pub(super) fn schedule_next(&mut self, Now { instant: now, wall }: Now, is_calm: bool) {
        let took = now.since(self.next_at.unwrap_or(now));
        if self.steps.is_empty() {
            self.progress.finished_at = Some(wall);
            self.is_manual = false;
            self.next_at = self.interval.map(|interval| (self.started_at + interval).max(now));
            return;
        }
        let rest = match self.interval {
            _ if self.is_manual => took * if is_calm { 1 } else { BUSY_PAUSE_FACTOR },
            interval => interval.unwrap_or_default() / u32::try_from(self.progress.total).unwrap_or(u32::MAX).max(1),
        };
        self.next_at = Some(now + rest);
    }
}

fn check_file(file: TreeFile) -> ScrubResult {
    match file.verify() {
        Ok(FileStatus::Intact(bytes)) => ScrubResult::Healthy(bytes),
        Ok(FileStatus::Deleted) => ScrubResult::Healthy(0),
        Ok(FileStatus::Corrupt(bytes)) => ScrubResult::CorruptFile { path: file.path, bytes },
        Err(error) => {
            tracing::error!(path = %file.path.display(), %error, "cannot read a file of the store");
            ScrubResult::CorruptFile { path: file.path, bytes: 0 }
        }
    }
}

fn check_partition(lsm: &Lsm, ring: Ring, partition: Partition) -> ScrubResult {
    // Only this thread compacts, and flushes must not wait for the whole partition. The next regular step of
    // compaction reports a failure.
    let mut is_failing = false;
    let compact = || {
        if !is_failing && lsm.should_stall_flushes() {
            is_failing = lsm.compact_level_0().is_err();
        }
    };
    match lsm.verify_partition(ring, partition, compact) {
        Ok(checked) if checked.stored == checked.computed => ScrubResult::Healthy(0),
        Ok(checked) => ScrubResult::MerkleMismatch(partition, Box::new(checked)),
        Err(error) if error.is_corruption() => ScrubResult::Unreadable(partition),
        Err(error) => {
            tracing::error!(%partition, %error, "cannot check a partition: retrying in the next scrub");
            ScrubResult::Healthy(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 3_600);

    fn at(instant: Instant) -> Now {
        Now { instant, wall: WallTime(instant.0 / 1_000) }
    }

    /// The times of all steps of a round, if each step takes a second.
    fn steps(scrub: &mut Scrub, lsm: &Lsm, is_calm: bool) -> Vec<Instant> {
        let mut times = Vec::new();
        while scrub.progress.finished_at.is_none() {
            let now = scrub.next_at.unwrap();
            times.push(now);
            assert!(matches!(scrub.step(at(now), lsm, Ring::new(16)), ScrubResult::Healthy(_)));
            scrub.schedule_next(at(now + Duration::from_secs(1)), is_calm);
        }
        times
    }

    #[test]
    fn periodic_scrub_is_paced_and_manual_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(folder.path(), 1024 * 1024).unwrap();
        let mut scrub = Scrub::new(Instant(0), Some(WEEK), 7);
        let times = steps(&mut scrub, &lsm, true);
        let last = times.last().unwrap().since(Instant(0));
        assert!(times.len() >= 16 && WEEK / 2 < last && last < WEEK + Duration::from_secs(60), "{last:?}");
        assert_eq!(scrub.next_at, Some(Instant(0) + WEEK.max(last + Duration::from_secs(1))));

        let now = scrub.next_at.unwrap();
        for (is_calm, rest) in [(true, 1), (false, 20)] {
            scrub.start(at(now), lsm.files(), Ring::new(16), true);
            let times = steps(&mut scrub, &lsm, is_calm);
            assert_eq!(times[1].since(times[0]), Duration::from_secs(1 + rest));
        }
        assert_eq!(Scrub::new(now, None, 7).next_at, None);
    }
}
