//! Scrubbing, which detects bit rot. It goes through the trees twice: first it verifies the checksums of each tree's
//! files, which is fast and finds most corruption, and then each partition against its Merkle tree. A periodic scrub is
//! spread evenly over its interval; a manual one runs immediately.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use rustix::io::Errno;
use sloop_lsm::{FileStatus, Lsm, ReadFailure, TreeFile, VerifiedPartition};
use sloop_store::TreeId;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Now, WallTime};

/// While request latency is too high, a manual scrub pauses after each step for this multiple of the step's duration.
const BUSY_PAUSE_FACTOR: u32 = 20;

/// One pass over one tree. Its steps are listed only when the scrub reaches it, because compaction replaces files.
#[derive(Clone, Copy, Debug)]
enum Pass {
    Files(TreeId),
    Partitions(TreeId),
}

#[derive(Debug)]
enum Step {
    File(TreeFile),
    Partition(Partition),
}

#[derive(Debug)]
pub(super) enum ScrubResult {
    /// The data is intact. Holds the number of bytes read, or 0 for a partition.
    Healthy(u64),
    /// A file does not match its checksum, or cannot be read.
    CorruptFile { failure: ReadFailure, bytes: u64 },
    /// Some keys of the partition cannot be read.
    Unreadable(Partition, ReadFailure),
    /// All keys are readable, but do not match the stored Merkle tree.
    MerkleMismatch(Partition, Box<VerifiedPartition>),
}

impl ScrubResult {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            ScrubResult::Healthy(bytes) | ScrubResult::CorruptFile { bytes, .. } => *bytes,
            ScrubResult::Unreadable(..) | ScrubResult::MerkleMismatch(..) => 0,
        }
    }
}

/// The progress and findings of a scrub.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ScrubProgress {
    /// When the scrub started, or `None` if there has been none since the node started.
    pub started_at: Option<WallTime>,
    /// When the scrub finished, or `None` while it is running.
    pub finished_at: Option<WallTime>,
    /// Number of files and partitions verified so far.
    pub done: usize,
    /// Number of files and partitions to verify. It changes as compaction replaces files.
    pub total: usize,
    /// Bytes of the files verified so far.
    pub bytes: u64,
    /// Number of files that do not match their checksums.
    pub corrupt_files: usize,
    /// Partitions whose Merkle tree did not match their data.
    pub merkle_mismatches: BTreeSet<Partition>,
}

/// The state of the running scrub, or the schedule of the next one.
#[derive(Default)]
pub(super) struct Scrub {
    interval: Option<Duration>,
    /// Seed for choosing the first step at random, so that a node that restarts often does not always scrub the same
    /// files.
    seed: u64,
    /// The passes that the scrub has not reached yet, each with its number of steps when the scrub started.
    passes: VecDeque<(Pass, usize)>,
    /// The remaining steps of the current pass.
    steps: VecDeque<Step>,
    /// Whether an operator has requested the scrub.
    is_manual: bool,
    /// When the next step is due, if any.
    pub(super) next_at: Option<Instant>,
    started_at: Instant,
    pub(super) progress: ScrubProgress,
}

impl Scrub {
    /// Schedules the first periodic scrub to start immediately.
    pub(super) fn new(now: Instant, interval: Option<Duration>, seed: u64) -> Scrub {
        Scrub { interval, seed, next_at: interval.map(|_| now), started_at: now, ..Scrub::default() }
    }

    pub(super) fn start(&mut self, now: Now, lsm: &Lsm, ring: Ring, is_manual: bool) {
        let map = lsm.tree_map();
        let passes = map.ids().map(Pass::Files).chain(map.ids().map(Pass::Partitions));
        self.passes = passes.map(|pass| (pass, steps_of(lsm, pass, ring).len())).collect();
        self.steps.clear();
        if !is_manual {
            rotate(&mut self.passes, self.seed);
        }
        let total = self.passes.iter().map(|(_, steps)| steps).sum();
        self.is_manual = is_manual;
        self.started_at = now.instant;
        self.next_at = Some(now.instant);
        self.progress = ScrubProgress { started_at: Some(now.wall), total, ..ScrubProgress::default() };
    }

    /// Verifies the next file or partition, starting a new scrub if none is in progress.
    pub(super) fn step(&mut self, now: Now, lsm: &Lsm, ring: Ring) -> ScrubResult {
        if self.is_finished() {
            self.start(now, lsm, ring, false);
        }
        while self.steps.is_empty()
            && let Some((pass, expected)) = self.passes.pop_front()
        {
            self.steps = steps_of(lsm, pass, ring);
            self.progress.total = self.progress.total - expected + self.steps.len();
            if !self.is_manual {
                rotate(&mut self.steps, self.seed >> 32);
            }
        }
        // The step may be late, because scrubs pause during a rebuild.
        self.next_at = Some(now.instant);
        self.progress.done += usize::from(!self.steps.is_empty());
        match self.steps.pop_front() {
            Some(Step::File(file)) => self.record(check_file(file)),
            Some(Step::Partition(partition)) => self.check(partition, lsm, ring),
            None => ScrubResult::Healthy(0),
        }
    }

    /// Verifies a partition's data against its Merkle tree.
    pub(super) fn check(&mut self, partition: Partition, lsm: &Lsm, ring: Ring) -> ScrubResult {
        self.record(check_partition(lsm, ring, partition))
    }

    fn is_finished(&self) -> bool {
        self.steps.is_empty() && self.passes.is_empty()
    }

    fn record(&mut self, result: ScrubResult) -> ScrubResult {
        let progress = &mut self.progress;
        progress.bytes += result.bytes();
        match &result {
            ScrubResult::Healthy(_) | ScrubResult::Unreadable(..) => {}
            ScrubResult::CorruptFile { .. } => progress.corrupt_files += 1,
            ScrubResult::MerkleMismatch(partition, _) => _ = progress.merkle_mismatches.insert(*partition),
        }
        result
    }

    /// Schedules the next step, after the one that was due at [`Scrub::next_at`] has finished.
    pub(super) fn schedule_next(&mut self, Now { instant: now, wall }: Now, has_spare_capacity: bool) {
        let elapsed = now.since(self.next_at.unwrap_or(now));
        if self.is_finished() {
            self.progress.finished_at = Some(wall);
            self.is_manual = false;
            self.next_at = self.interval.map(|interval| (self.started_at + interval).max(now));
            return;
        }
        let pause = if self.is_manual {
            elapsed * if has_spare_capacity { 1 } else { BUSY_PAUSE_FACTOR }
        } else {
            self.interval.unwrap_or_default() / u32::try_from(self.progress.total).unwrap_or(u32::MAX).max(1)
        };
        self.next_at = Some(now + pause);
    }
}

fn steps_of(lsm: &Lsm, pass: Pass, ring: Ring) -> VecDeque<Step> {
    match pass {
        Pass::Files(id) => lsm.tree(id).files().into_iter().map(Step::File).collect(),
        Pass::Partitions(id) => lsm.tree_map().partitions_of(id, ring).map(Step::Partition).collect(),
    }
}

fn rotate<T>(items: &mut VecDeque<T>, seed: u64) {
    let first = seed % items.len().max(1) as u64;
    items.rotate_left(usize::try_from(first).expect("an index of the items"));
}

fn check_file(file: TreeFile) -> ScrubResult {
    match file.verify() {
        Ok(FileStatus::Intact(bytes)) => ScrubResult::Healthy(bytes),
        Ok(FileStatus::Deleted) => ScrubResult::Healthy(0),
        Ok(FileStatus::Corrupt(bytes)) => ScrubResult::CorruptFile { failure: ReadFailure::Corrupt(file.path), bytes },
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
            ScrubResult::CorruptFile { failure: ReadFailure::Io(file.path), bytes: 0 }
        }
        Err(error) => {
            tracing::error!(path = %file.path.display(), %error, "cannot verify a file: retrying in the next scrub");
            ScrubResult::Healthy(0)
        }
    }
}

fn check_partition(lsm: &Lsm, ring: Ring, partition: Partition) -> ScrubResult {
    let tree = lsm.tree_of(partition);
    match tree.verify_partition(ring, partition) {
        Ok(trees) if trees.stored == trees.computed => ScrubResult::Healthy(0),
        Ok(trees) => ScrubResult::MerkleMismatch(partition, Box::new(trees)),
        Err(error) => {
            if let Some(failure) = error.read_failure() {
                return ScrubResult::Unreadable(partition, failure);
            }
            tracing::error!(%partition, %error, "cannot verify a partition: retrying in the next scrub");
            ScrubResult::Healthy(0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK: Duration = Duration::from_secs(7 * 24 * 3_600);

    fn now_at(instant: Instant) -> Now {
        Now { instant, wall: WallTime(instant.0 / 1_000) }
    }

    /// Runs a scrub in which each step takes a second, and returns the start times of the steps.
    fn steps(scrub: &mut Scrub, lsm: &Lsm, has_spare_capacity: bool) -> Vec<Instant> {
        let mut times = Vec::new();
        while scrub.progress.finished_at.is_none() {
            let now = scrub.next_at.unwrap();
            times.push(now);
            assert!(matches!(scrub.step(now_at(now), lsm, Ring::new(16)), ScrubResult::Healthy(_)));
            scrub.schedule_next(now_at(now + Duration::from_secs(1)), has_spare_capacity);
        }
        times
    }

    #[test]
    fn periodic_scrub_is_paced_and_manual_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(dir.path(), sloop_store::TreeMap::SINGLE, 1024 * 1024, u64::MAX).unwrap();
        let mut scrub = Scrub::new(Instant(0), Some(WEEK), 7);
        let times = steps(&mut scrub, &lsm, true);
        let last = times.last().unwrap().since(Instant(0));
        assert!(times.len() >= 16 && WEEK / 2 < last && last < WEEK + Duration::from_secs(60), "{last:?}");
        assert_eq!(scrub.next_at, Some(Instant(0) + WEEK.max(last + Duration::from_secs(1))));

        let now = scrub.next_at.unwrap();
        for (has_spare_capacity, pause) in [(true, 1), (false, 20)] {
            scrub.start(now_at(now), &lsm, Ring::new(16), true);
            let times = steps(&mut scrub, &lsm, has_spare_capacity);
            assert_eq!(times[1].since(times[0]), Duration::from_secs(1 + pause));
        }
        assert_eq!(Scrub::new(now, None, 7).next_at, None);
    }
}
