//! Repairs corrupt trees, one at a time, while the node keeps serving (docs/internals/corruption.md).
//!
//! ```text
//!  corrupt ──▶ copy ──▶ suspend the suspect partitions ──▶ reindex ──▶ check the other copies ──▶ switch ──▶ resume
//! ```
//! Until the switch, nothing has changed for the old tree, so a rebuild that fails or crashes simply starts over.
//! One that would drop what may be the last copy of a key is *blocked* until that changes or the operator approves.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use sloop_lsm::{Lsm, LsmError, ReadFailure, Rebuild, VerifiedPartition};
use sloop_replication::merkle::MerkleTree;
use sloop_store::TreeId;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Instant;

use super::read_errors::{Outcome, ReadErrors};
use crate::data_dir::DataDirError;
use crate::data_dir::corruption::{Corruption, kept_trees, new_kept_tree_path, remove_kept_trees};

/// Pause between two steps, in which the flushes that have been waiting for a chunk get their turn.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// Interval at which the new keyspace is compacted while its partitions settle.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a failed rebuild starts over.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// Minimum interval at which the other replicas are checked again for a blocked rebuild.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A check makes the other replicas scan a partition, so the pause after it is this many times as long as it took.
const RECHECK_PAUSE_FACTOR: u32 = 10;

/// What the maintenance thread asks of the worker that serves a partition.
#[derive(Debug)]
pub enum PartitionCommand {
    /// Correct the Merkle tree, which does not match the data.
    CorrectMerkleTree(Box<VerifiedPartition>),
    /// Suspend the partition, and report when it has settled.
    Suspend,
    /// Report whether all other replicas can read the partition.
    CheckCopies,
    /// Put the partition back into service with this Merkle tree, after restoring it if `is_missing`.
    Resume { merkle_tree: Box<MerkleTree>, is_missing: bool },
    /// Let its linearizable keys continue if they have lost their majority.
    AcceptLoss,
}

/// Sends a command to the worker that serves a partition.
pub type SendToWorker = Box<dyn Fn(Partition, PartitionCommand) + Send>;

#[derive(Debug, thiserror::Error)]
enum RebuildError {
    #[error(transparent)]
    Lsm(#[from] LsmError),
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("{} partitions would lose keys that the other replicas may not have", .0.len())]
    Blocked(BTreeSet<Partition>),
}

/// The repair of a node's corrupt trees.
pub(super) struct Rebuilder {
    lsm: Lsm,
    ring: Ring,
    data_dir: PathBuf,
    pub(super) send: SendToWorker,
    pub(super) corruption: Corruption,
    /// Partitions that are known to have unreadable keys.
    pub(super) unreadable: BTreeSet<Partition>,
    pub(super) read_errors: ReadErrors,
    /// Partitions that may drop unreadable keys whatever the other replicas have.
    approved: BTreeSet<Partition>,
    /// The partitions that block the rebuild of their tree, in the order in which they are checked again.
    pub(super) blocked: VecDeque<Partition>,
    /// The check of the other replicas that is in flight. There is one at a time.
    check: Option<Check>,
    /// When the next check for a blocked rebuild is due, or when the one in flight has started.
    recheck_at: Instant,
    /// When each tree whose rebuild has failed may try again.
    retry_at: BTreeMap<TreeId, Instant>,
    /// The Merkle trees of the suspended partitions that have settled, according to their shards.
    settled: BTreeMap<Partition, MerkleTree>,
    job: Option<Job>,
    next_step_at: Instant,
    /// Number of trees rebuilt since startup.
    pub(super) rebuilds: u64,
}

struct Job {
    rebuild: Rebuild,
    /// The suspended partitions, or `None` while the tree is being copied.
    suspended: Option<BTreeSet<Partition>>,
    /// The Merkle trees that those partitions have in the new keyspace.
    reindexed: BTreeMap<Partition, MerkleTree>,
    /// The partitions that lose keys, with whether their other copies are intact once that is known.
    losing: BTreeMap<Partition, Option<bool>>,
}

/// What a check of the other replicas is for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    /// The partition is suspended, and the result decides whether it drops keys.
    Switch,
    /// The result only decides whether a blocked rebuild is worth another attempt.
    Unblock,
}

impl Rebuilder {
    pub(super) fn new(
        lsm: Lsm,
        ring: Ring,
        data_dir: PathBuf,
        corruption: Corruption,
        send: SendToWorker,
    ) -> Rebuilder {
        Rebuilder {
            lsm,
            ring,
            data_dir,
            send,
            corruption,
            unreadable: BTreeSet::new(),
            approved: BTreeSet::new(),
            read_errors: ReadErrors::default(),
            blocked: VecDeque::new(),
            check: None,
            recheck_at: Instant::default(),
            retry_at: BTreeMap::new(),
            settled: BTreeMap::new(),
            job: None,
            next_step_at: Instant::default(),
            rebuilds: 0,
        }
    }

    /// Handles a failed read. Ignores a late report about a tree that has already been replaced.
    pub(super) fn on_unreadable(&mut self, partition: Option<Partition>, failure: &ReadFailure, now: Instant) {
        let (ReadFailure::Corrupt(path) | ReadFailure::Io(path)) = failure;
        let Some(tree) = self.lsm.trees().find(|tree| path.starts_with(tree.path())) else { return };
        self.unreadable.extend(partition);
        match failure {
            ReadFailure::Corrupt(_) => self.on_corrupt(tree.id()),
            ReadFailure::Io(_) => self.read_errors.insert(&tree, now),
        }
    }

    fn on_corrupt(&mut self, id: TreeId) {
        if self.corruption.trees.insert(id) {
            tracing::error!(tree = %id, path = %self.lsm.tree(id).path().display(), "a tree is corrupt: rebuilding it");
            self.persist();
        }
    }

    /// Forgets which partitions of a tree were unreadable.
    fn on_readable(&mut self, id: TreeId) {
        let is_elsewhere = |partition: &Partition| self.lsm.tree_map().tree_of(*partition) != id;
        self.unreadable.retain(is_elsewhere);
        self.blocked.retain(is_elsewhere);
        self.approved.retain(is_elsewhere);
        self.read_errors.remove(id);
    }

    /// Lets the partitions that are blocked now drop their unreadable keys, and those that have lost their
    /// majority continue.
    pub(super) fn accept_loss(&mut self) {
        self.approved.extend(self.blocked.drain(..));
        for partition in (0..self.ring.partitions()).map(Partition) {
            (self.send)(partition, PartitionCommand::AcceptLoss);
        }
    }

    pub(super) fn on_copies_checked(&mut self, partition: Partition, are_intact: bool, now: Instant) {
        if let (Some(Check::Switch), Some(job)) = (self.check.take(), &mut self.job) {
            job.losing.insert(partition, Some(are_intact));
        } else if are_intact {
            self.blocked.retain(|other| *other != partition);
        } else {
            self.recheck_at = now + RECHECK_INTERVAL.max(now.since(self.recheck_at) * RECHECK_PAUSE_FACTOR);
        }
        self.next_step_at = now;
    }

    pub(super) fn on_settled(&mut self, partition: Partition, merkle_tree: MerkleTree) {
        self.settled.insert(partition, merkle_tree);
        self.next_step_at = Instant::default();
    }

    pub(super) fn on_restored(&mut self, partition: Partition, is_complete: bool) {
        if !self.corruption.missing.remove(&partition) {
            return;
        }
        if !is_complete && self.corruption.lost.insert(partition) {
            tracing::error!(%partition, "another replica lost data during a restore, so keys may be gone: see `sloop \
                cluster scrub`");
        }
        if self.corruption.missing.is_empty() && self.corruption.lost.is_empty() {
            tracing::info!("restored all corrupt partitions from other replicas");
            if let Err(error) = remove_kept_trees(&self.data_dir) {
                tracing::warn!(%error, "cannot remove the corrupt files: delete them to free their space");
            }
        }
        self.persist();
    }

    /// Stops reporting lost keys once the operator has deleted their files.
    pub(super) fn forget_deleted_files(&mut self) {
        if !self.corruption.lost.is_empty() && kept_trees(&self.data_dir).is_none() {
            self.corruption.lost.clear();
            self.persist();
        }
    }

    /// Returns whether a rebuild is in progress.
    pub(super) fn is_running(&self) -> bool {
        self.job.is_some()
    }

    /// Returns when [`Rebuilder::step`] is next due, or `None` if there is nothing to do.
    pub(super) fn next_at(&self) -> Option<Instant> {
        if self.is_running() {
            return Some(self.next_step_at);
        }
        let start_at = self.next_tree().map(|(start_at, _)| start_at);
        [start_at, self.next_recheck_at(), self.read_errors.next_at()].into_iter().flatten().min()
    }

    fn next_recheck_at(&self) -> Option<Instant> {
        (self.check.is_none() && !self.blocked.is_empty()).then_some(self.recheck_at)
    }

    /// Does the work that is due. A step reads at most one file, chunk or partition.
    pub(super) fn step(&mut self, now: impl Fn() -> Instant) {
        let running = self.job.as_ref().map(|job| job.rebuild.tree().id());
        let due = || self.next_tree().filter(|(start_at, _)| *start_at <= now()).map(|(_, id)| id);
        if let Some(id) = running.or_else(due) {
            return self.rebuild_step(id, now);
        }
        if self.next_recheck_at().is_some_and(|time| time <= now()) {
            self.recheck_at = now();
            self.check_copies(self.blocked[0], Check::Unblock);
            self.blocked.rotate_left(1);
        }
        match self.read_errors.step(now()) {
            Some((id, Outcome::Intact)) => {
                tracing::info!(tree = %id, "the tree is readable again, and intact");
                self.on_readable(id);
            }
            Some((id, Outcome::Corrupt)) => self.on_corrupt(id),
            None => {}
        }
    }

    fn check_copies(&mut self, partition: Partition, check: Check) {
        self.check = Some(check);
        (self.send)(partition, PartitionCommand::CheckCopies);
    }

    fn rebuild_step(&mut self, id: TreeId, now: impl Fn() -> Instant) {
        let suspended = self.job.as_ref().and_then(|job| job.suspended.clone()).unwrap_or_default();
        let is_settling = !suspended.iter().all(|partition| self.settled.contains_key(partition));
        self.lsm.set_rebuild_waiting(is_settling);
        if is_settling || (self.check.is_some() && self.is_running()) {
            // A partition cannot resume before it has settled, so an error has to wait. It will recur.
            let _ = self.job.as_ref().map(|job| job.rebuild.compact());
            self.next_step_at = now() + SETTLE_POLL_INTERVAL;
            return;
        }
        match self.advance(id) {
            Ok(()) => self.next_step_at = now() + STEP_PAUSE,
            Err(error) => {
                self.on_failed(id, &error, now());
                for partition in &suspended - &self.corruption.suspended {
                    self.resume(partition, None);
                }
            }
        }
    }

    /// Returns the tree to rebuild next, and when.
    fn next_tree(&self) -> Option<(Instant, TreeId)> {
        let blocked = self.blocked.iter().map(|partition| self.lsm.tree_map().tree_of(*partition)).collect();
        let trees = self.corruption.trees.difference(&blocked);
        trees.map(|id| (self.retry_at.get(id).copied().unwrap_or_default(), *id)).min()
    }

    fn advance(&mut self, id: TreeId) -> Result<(), RebuildError> {
        let mut job = match self.job.take() {
            Some(job) => job,
            None => {
                let rebuild = self.lsm.tree(id).start_rebuild(self.ring)?;
                Job { rebuild, suspended: None, reindexed: BTreeMap::new(), losing: BTreeMap::new() }
            }
        };
        if let Some(suspended) = &job.suspended {
            if let Some(&partition) = suspended.iter().find(|partition| !job.reindexed.contains_key(partition)) {
                self.reindex(&mut job, partition)?;
            } else if let Some((&partition, _)) = job.losing.iter().find(|(_, are_intact)| are_intact.is_none()) {
                self.check_copies(partition, Check::Switch);
            } else {
                return self.switch(id, job);
            }
        } else if !job.rebuild.copy_chunk()? {
            let mut suspended = job.rebuild.suspects().clone();
            let partitions = self.lsm.tree_map().partitions_of(id, self.ring);
            suspended.extend(partitions.filter(|partition| self.corruption.suspended.contains(partition)));
            for partition in &suspended {
                (self.send)(*partition, PartitionCommand::Suspend);
            }
            job.suspended = Some(suspended);
        }
        self.job = Some(job);
        Ok(())
    }

    /// Finds out whether a settled partition has all of its data in the new keyspace.
    fn reindex(&self, job: &mut Job, partition: Partition) -> Result<(), LsmError> {
        let merkle_tree = job.rebuild.reindex(partition)?;
        // An acceptor that has lost its promise must not vote, even if it has all of its keys.
        if self.corruption.suspended.contains(&partition)
            || self.settled.get(&partition) != Some(&merkle_tree)
            || !job.rebuild.has_copied_acceptor(partition)
        {
            job.losing.insert(partition, None);
        }
        job.reindexed.insert(partition, merkle_tree);
        Ok(())
    }

    /// Replaces the corrupt tree, and resumes its suspended partitions.
    fn switch(&mut self, id: TreeId, Job { mut rebuild, reindexed, losing, .. }: Job) -> Result<(), RebuildError> {
        let missing: BTreeSet<Partition> = losing.keys().copied().collect();
        let lost: BTreeSet<Partition> = missing.iter().copied().filter(|other| losing[other] != Some(true)).collect();
        // Reads of these keys have failed so far. From now on they could report that the keys do not exist.
        if !lost.is_subset(&self.approved) {
            return Err(RebuildError::Blocked(lost));
        }
        // A full disk should fail the rebuild before any loss is on record.
        rebuild.flush()?;
        if !missing.is_empty() {
            let mut corruption = self.corruption.clone();
            corruption.missing.extend(&missing);
            corruption.lost.extend(&lost);
            // In this order, kept files without a record of their partitions show that the record was lost.
            corruption.write(&self.data_dir)?;
            rebuild.keep_files(&new_kept_tree_path(&self.data_dir)?)?;
            self.corruption = corruption;
        }
        rebuild.finish()?;

        self.rebuilds += 1;
        self.corruption.trees.remove(&id);
        self.corruption.suspended.retain(|partition| !missing.contains(partition));
        self.on_readable(id);
        self.persist();
        let partitions = missing.len();
        if !lost.is_empty() {
            tracing::error!(tree = %id, partitions, "rebuilt the tree without its unreadable keys, which the other \
                replicas may not have: see `sloop cluster scrub`");
        } else if partitions > 0 {
            tracing::warn!(tree = %id, partitions, "rebuilt the tree: restoring its lost keys from other replicas");
        } else {
            tracing::info!(tree = %id, partitions, "rebuilt the tree: no data was lost");
        }
        for (partition, merkle_tree) in reindexed {
            self.resume(partition, Some(merkle_tree));
        }
        for partition in lost {
            (self.send)(partition, PartitionCommand::AcceptLoss);
        }
        Ok(())
    }

    fn on_failed(&mut self, id: TreeId, error: &RebuildError, now: Instant) {
        if let RebuildError::Blocked(partitions) = error {
            self.blocked.extend(partitions);
            self.recheck_at = now + RECHECK_INTERVAL;
            let path = self.lsm.tree(id).path().to_owned();
            tracing::error!(tree = %id, path = %path.display(), %error, "the tree stays corrupt for now: see `sloop \
                cluster scrub` (docs/operating/recover.md)");
        } else {
            self.retry_at.insert(id, now + RETRY_DELAY);
            tracing::error!(tree = %id, %error, "cannot rebuild a corrupt tree: retrying in a minute");
        }
    }

    /// Resumes a settled partition, with a new Merkle tree or else with the one that it had.
    fn resume(&mut self, partition: Partition, merkle_tree: Option<MerkleTree>) {
        let merkle_tree = Box::new(merkle_tree.or(self.settled.remove(&partition)).unwrap_or_default());
        let is_missing = self.corruption.missing.contains(&partition);
        (self.send)(partition, PartitionCommand::Resume { merkle_tree, is_missing });
    }

    /// Writes a change that is safe to lose: after a restart, the node repeats some work or finds the corruption again.
    fn persist(&self) {
        if let Err(error) = self.corruption.write(&self.data_dir) {
            tracing::warn!(%error, "cannot record the progress of the repair");
        }
    }
}
