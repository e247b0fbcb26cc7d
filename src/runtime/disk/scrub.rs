//! A scrub reads all files of the LSM tree against their checksums, and then the sets of all partitions against their
//! Merkle trees. It does so step by step, evenly over its interval, or at once if an operator asks for it.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Now, WallTime};

use crate::storage::lsm::{FileStatus, Lsm, TreeFile, VerifiedPartition};

/// While clients wait for too long, a scrub that an operator has started rests this many times as long as it has read.
const RESTS_BUSY: u32 = 20;

#[derive(Debug)]
enum Step {
    File(TreeFile),
    Partition(Partition),
}

#[derive(Debug)]
pub(super) enum Found {
    /// Everything is as it was written. The number is that of the bytes, if a file was read.
    Sound(u64),
    /// A file is not what was written.
    DamagedFile { path: PathBuf, bytes: u64 },
    /// Some sets of the partition cannot be read.
    Unreadable(Partition),
    /// All sets can be read, and their Merkle tree is another one than that of the store.
    WrongTree(Partition, Box<VerifiedPartition>),
}

impl Found {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Found::Sound(bytes) | Found::DamagedFile { bytes, .. } => *bytes,
            Found::Unreadable(_) | Found::WrongTree(..) => 0,
        }
    }
}

/// How far a scrub has come, and what it has found.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Scrubbed {
    /// When the scrub began; `None` if there was none since the start.
    pub begun_at: Option<WallTime>,
    /// When it ended; `None` while it runs.
    pub ended_at: Option<WallTime>,
    /// Files and partitions that are read, and all of them.
    pub done: usize,
    /// See [`Scrubbed::done`].
    pub all: usize,
    /// Bytes of the files that are read.
    pub bytes: u64,
    /// Files that are not what was written.
    pub damaged_files: usize,
    /// Partitions of which some sets cannot be read.
    pub unreadable_partitions: usize,
    /// Partitions whose Merkle tree was not that of their sets.
    pub wrong_trees: BTreeSet<Partition>,
}

/// The scrub in progress, or the wait for the next one.
pub(super) struct Scrub {
    interval: Option<Duration>,
    /// A scrub that is interrupted by restarts must not read the same files again and again.
    seed: u64,
    steps: VecDeque<Step>,
    /// An operator waits for the scrub.
    is_ordered: bool,
    /// When the next step is due; `None` if there is none.
    pub(super) next_at: Option<Instant>,
    begun_at: Instant,
    pub(super) scrubbed: Scrubbed,
}

impl Scrub {
    /// The first scrub begins at once, and takes its time.
    pub(super) fn new(now: Instant, interval: Option<Duration>, seed: u64) -> Scrub {
        let next_at = interval.map(|_| now);
        let (steps, scrubbed) = (VecDeque::new(), Scrubbed::default());
        Scrub { interval, seed, steps, is_ordered: false, next_at, begun_at: now, scrubbed }
    }

    pub(super) fn begin(&mut self, now: Now, files: Vec<TreeFile>, ring: Ring, is_ordered: bool) {
        let partitions = (0..ring.partitions()).map(Partition);
        self.steps = files.into_iter().map(Step::File).chain(partitions.map(Step::Partition)).collect();
        if !is_ordered {
            let first = self.seed % self.steps.len() as u64;
            self.steps.rotate_left(usize::try_from(first).expect("an index of the steps"));
        }
        (self.is_ordered, self.begun_at, self.next_at) = (is_ordered, now.instant, Some(now.instant));
        self.scrubbed = Scrubbed { begun_at: Some(now.wall), all: self.steps.len(), ..Scrubbed::default() };
    }

    /// Reads the next file or partition. If there is none, a scrub begins.
    pub(super) fn step(&mut self, now: Now, lsm: &Lsm, ring: Ring) -> Found {
        if self.steps.is_empty() {
            self.begin(now, lsm.files(), ring, false);
        }
        self.scrubbed.done += 1;
        match self.steps.pop_front() {
            Some(Step::File(file)) => self.count(check_file(file)),
            Some(Step::Partition(partition)) => self.check(partition, lsm, ring),
            None => Found::Sound(0),
        }
    }

    /// Checks the sets of a partition against its Merkle tree.
    pub(super) fn check(&mut self, partition: Partition, lsm: &Lsm, ring: Ring) -> Found {
        self.count(check_partition(lsm, ring, partition))
    }

    fn count(&mut self, found: Found) -> Found {
        let scrubbed = &mut self.scrubbed;
        scrubbed.bytes += found.bytes();
        match &found {
            Found::Sound(_) => {}
            Found::DamagedFile { .. } => scrubbed.damaged_files += 1,
            Found::Unreadable(_) => scrubbed.unreadable_partitions += 1,
            Found::WrongTree(partition, _) => _ = scrubbed.wrong_trees.insert(*partition),
        }
        found
    }

    /// A step that was due at [`Scrub::next_at`] has ended now: sets the time of the next one.
    pub(super) fn rest(&mut self, Now { instant: now, wall }: Now, is_calm: bool) {
        let took = now.since(self.next_at.unwrap_or(now));
        if self.steps.is_empty() {
            self.scrubbed.ended_at = Some(wall);
            self.is_ordered = false;
            self.next_at = self.interval.map(|interval| (self.begun_at + interval).max(now));
            return;
        }
        let rest = match self.interval {
            _ if self.is_ordered => took * if is_calm { 1 } else { RESTS_BUSY },
            interval => interval.unwrap_or_default() / u32::try_from(self.scrubbed.all).unwrap_or(u32::MAX).max(1),
        };
        self.next_at = Some(now + rest);
    }
}

fn check_file(file: TreeFile) -> Found {
    match file.verify() {
        Ok(FileStatus::Intact(bytes)) => Found::Sound(bytes),
        Ok(FileStatus::Deleted) => Found::Sound(0),
        Ok(FileStatus::Corrupt(bytes)) => Found::DamagedFile { path: file.path, bytes },
        Err(error) => {
            tracing::error!(path = %file.path.display(), %error, "cannot read a file of the store");
            Found::DamagedFile { path: file.path, bytes: 0 }
        }
    }
}

fn check_partition(lsm: &Lsm, ring: Ring, partition: Partition) -> Found {
    // Only this thread compacts, and flushes must not wait for the whole partition. The next regular step of
    // compaction reports a failure.
    let mut is_failing = false;
    let compact = || {
        if !is_failing && lsm.should_stall_flushes() {
            is_failing = lsm.compact_level_0().is_err();
        }
    };
    match lsm.verify_partition(ring, partition, compact) {
        Ok(checked) if checked.stored == checked.computed => Found::Sound(0),
        Ok(checked) => Found::WrongTree(partition, Box::new(checked)),
        Err(error) if error.is_corruption() => Found::Unreadable(partition),
        Err(error) => {
            tracing::error!(%partition, %error, "cannot check a partition: retrying in the next scrub");
            Found::Sound(0)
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
        while scrub.scrubbed.ended_at.is_none() {
            let now = scrub.next_at.unwrap();
            times.push(now);
            assert!(matches!(scrub.step(at(now), lsm, Ring::new(16)), Found::Sound(_)));
            scrub.rest(at(now + Duration::from_secs(1)), is_calm);
        }
        times
    }

    #[test]
    fn a_scrub_is_spread_over_its_interval_and_one_that_is_ordered_begins_at_once() {
        let folder = tempfile::tempdir().unwrap();
        let lsm = Lsm::open(folder.path(), 1024 * 1024).unwrap();
        let mut scrub = Scrub::new(Instant(0), Some(WEEK), 7);
        let times = steps(&mut scrub, &lsm, true);
        let last = times.last().unwrap().since(Instant(0));
        assert!(times.len() >= 16 && WEEK / 2 < last && last < WEEK + Duration::from_secs(60), "{last:?}");
        assert_eq!(scrub.next_at, Some(Instant(0) + WEEK.max(last + Duration::from_secs(1))));

        let now = scrub.next_at.unwrap();
        for (is_calm, rest) in [(true, 1), (false, 20)] {
            scrub.begin(at(now), lsm.files(), Ring::new(16), true);
            let times = steps(&mut scrub, &lsm, is_calm);
            assert_eq!(times[1].since(times[0]), Duration::from_secs(1 + rest));
        }
        assert_eq!(Scrub::new(now, None, 7).next_at, None);
    }
}
