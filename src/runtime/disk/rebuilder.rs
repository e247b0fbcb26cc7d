//! Repairs corrupt trees, one at a time, while the node keeps serving (docs/internals/corruption.md).
//!
//! ```text
//!  corrupt ──▶ copy ──▶ suspend the suspect partitions ──▶ reindex them ──▶ record the losses ──▶ switch ──▶ resume
//! ```
//! Until the switch, nothing has changed for the old tree, so a rebuild that fails or crashes simply starts over.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sloop_protocol::merkle::MerkleTree;
use sloop_store::TreeId;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::Instant;

use crate::storage::data_dir::corruption::{Corruption, new_kept_tree_path, remove_kept_trees};
use crate::storage::data_dir::{DataDirError, cluster_file};
use crate::storage::lsm::{Lsm, LsmError, Rebuild, VerifiedPartition};

/// Pause between two steps, in which the flushes that have been waiting for a chunk get their turn.
const STEP_PAUSE: Duration = Duration::from_millis(5);

/// Interval at which the new keyspace is compacted while its partitions settle.
const SETTLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before a failed rebuild starts over.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// What the maintenance thread asks of the worker that serves a partition.
#[derive(Debug)]
pub enum PartitionCommand {
    /// Correct the Merkle tree, which does not match the data.
    CorrectMerkleTree(Box<VerifiedPartition>),
    /// Suspend the partition, and report when it has settled.
    Suspend,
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
    #[error("{0} partitions would lose keys that have no other replica")]
    NeedsApproval(usize),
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
    /// Trees that may discard unreadable keys even without another replica.
    approved: BTreeSet<TreeId>,
    /// Trees whose rebuild has stopped for lack of that approval.
    pub(super) awaiting_approval: BTreeSet<TreeId>,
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
            awaiting_approval: BTreeSet::new(),
            retry_at: BTreeMap::new(),
            settled: BTreeMap::new(),
            job: None,
            next_step_at: Instant::default(),
            rebuilds: 0,
        }
    }

    /// Schedules a rebuild of the tree that contains `path`, and returns its id. Returns `None` for a late report about
    /// a tree that has already been replaced.
    pub(super) fn on_corrupt(&mut self, path: &Path) -> Option<TreeId> {
        let id = self.lsm.trees().find(|tree| path.starts_with(tree.path()))?.id();
        if self.corruption.trees.insert(id) {
            tracing::error!(tree = %id, path = %path.display(), "a tree is corrupt: rebuilding it");
            self.persist();
        }
        Some(id)
    }

    /// Handles a failed read of a partition from the tree in `path`.
    pub(super) fn on_unreadable(&mut self, partition: Partition, path: &Path) {
        if !self.unreadable.contains(&partition) && self.on_corrupt(path).is_some() {
            self.unreadable.insert(partition);
        }
    }

    /// Lets the rebuild of a corrupt tree discard unreadable keys that no other node stores.
    pub(super) fn approve(&mut self, id: TreeId) {
        self.approved.insert(id);
        self.awaiting_approval.remove(&id);
    }

    pub(super) fn on_settled(&mut self, partition: Partition, merkle_tree: MerkleTree) {
        self.settled.insert(partition, merkle_tree);
        self.next_step_at = Instant::default();
    }

    pub(super) fn on_restored(&mut self, partition: Partition) {
        if !self.corruption.missing.remove(&partition) {
            return;
        }
        if self.corruption.missing.is_empty() && self.has_other_replicas().unwrap_or(false) {
            tracing::info!("restored all corrupt partitions from other replicas");
            if let Err(error) = remove_kept_trees(&self.data_dir) {
                tracing::warn!(%error, "cannot remove the corrupt files: delete them to free their space");
            }
        }
        self.persist();
    }

    /// Returns whether a rebuild is in progress.
    pub(super) fn is_running(&self) -> bool {
        self.job.is_some()
    }

    /// Returns when [`Rebuilder::step`] is next due, or `None` if there is nothing to do.
    pub(super) fn next_at(&self) -> Option<Instant> {
        if self.is_running() { Some(self.next_step_at) } else { self.next_tree().map(|(start_at, _)| start_at) }
    }

    /// Starts or continues a rebuild. A step reads at most one chunk or one partition.
    pub(super) fn step(&mut self, now: impl Fn() -> Instant) {
        let running = self.job.as_ref().map(|job| job.rebuild.tree().id());
        let Some(id) = running.or(self.next_tree().map(|(_, id)| id)) else { return };
        let suspended = self.job.as_ref().and_then(|job| job.suspended.clone()).unwrap_or_default();
        let is_settling = !suspended.iter().all(|partition| self.settled.contains_key(partition));
        self.lsm.set_rebuild_waiting(is_settling);
        if is_settling {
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
        let trees = self.corruption.trees.difference(&self.awaiting_approval);
        trees.map(|id| (self.retry_at.get(id).copied().unwrap_or_default(), *id)).min()
    }

    fn advance(&mut self, id: TreeId) -> Result<(), RebuildError> {
        let mut job = match self.job.take() {
            Some(job) => job,
            None => {
                let rebuild = self.lsm.tree(id).start_rebuild(self.ring)?;
                Job { rebuild, suspended: None, reindexed: BTreeMap::new() }
            }
        };
        if let Some(suspended) = &job.suspended {
            let Some(&partition) = suspended.iter().find(|partition| !job.reindexed.contains_key(partition)) else {
                return self.switch(id, job);
            };
            job.reindexed.insert(partition, job.rebuild.reindex(partition)?);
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

    /// Replaces the corrupt tree, and resumes its suspended partitions.
    fn switch(&mut self, id: TreeId, Job { rebuild, reindexed, .. }: Job) -> Result<(), RebuildError> {
        let mut lost: BTreeSet<Partition> = reindexed.keys().copied().collect();
        lost.retain(|partition| {
            self.corruption.suspended.contains(partition) || self.settled.get(partition) != reindexed.get(partition)
                // An acceptor that has lost its promise must not vote, even if it has all of its keys.
                || rebuild.tree().acceptor(*partition).is_err()
        });
        let kept = if lost.is_empty() { None } else { self.prepare_for_loss(&rebuild, &lost)? };
        rebuild.finish()?;

        self.rebuilds += 1;
        self.approved.remove(&id);
        self.corruption.trees.remove(&id);
        self.corruption.suspended.retain(|partition| !lost.contains(partition));
        self.unreadable.retain(|partition| self.lsm.tree_map().tree_of(*partition) != id);
        self.persist();
        let partitions = lost.len();
        if let Some(kept) = kept {
            tracing::error!(tree = %id, partitions, kept = %kept.display(), "rebuilt the tree without its unreadable \
                keys, which have no other replica: restore them from a backup (docs/operating/recover.md)");
        } else if partitions > 0 {
            tracing::warn!(tree = %id, partitions, "rebuilt the tree: restoring its lost keys from other replicas");
        } else {
            tracing::info!(tree = %id, partitions, "rebuilt the tree: no data was lost");
        }
        for (partition, merkle_tree) in reindexed {
            self.resume(partition, Some(merkle_tree));
        }
        Ok(())
    }

    /// Keeps the corrupt files, and records that the `lost` partitions are missing. Returns where the files are if the
    /// lost keys have no other replica.
    fn prepare_for_loss(
        &mut self,
        rebuild: &Rebuild,
        lost: &BTreeSet<Partition>,
    ) -> Result<Option<PathBuf>, RebuildError> {
        let is_replicated = self.has_other_replicas()?;
        // Reads of these keys have failed so far. From now on they would report that the keys do not exist.
        if !is_replicated && !self.approved.contains(&rebuild.tree().id()) {
            return Err(RebuildError::NeedsApproval(lost.len()));
        }
        let kept = new_kept_tree_path(&self.data_dir)?;
        match rebuild.keep_files(&kept) {
            Err(error) if is_replicated => tracing::warn!(%error, "cannot keep the corrupt files during the restore"),
            result => result?,
        }
        let corruption = Corruption { missing: &self.corruption.missing | lost, ..self.corruption.clone() };
        corruption.write(&self.data_dir)?;
        self.corruption = corruption;
        Ok((!is_replicated).then_some(kept))
    }

    fn on_failed(&mut self, id: TreeId, error: &RebuildError, now: Instant) {
        if let RebuildError::NeedsApproval(_) = error {
            self.awaiting_approval.insert(id);
            let path = self.lsm.tree(id).path().to_owned();
            tracing::error!(tree = %id, path = %path.display(), %error, "the tree stays corrupt: run `sloop cluster \
                scrub --start` to discard the unreadable keys (docs/operating/recover.md)");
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

    fn has_other_replicas(&self) -> Result<bool, DataDirError> {
        let layout = cluster_file::read(&self.data_dir)?.and_then(|state| state.layout);
        Ok(layout.is_some_and(|layout| layout.replica_count() > 1))
    }

    /// Writes a change that is safe to lose: after a restart, the node repeats some work or finds the corruption again.
    fn persist(&self) {
        if let Err(error) = self.corruption.write(&self.data_dir) {
            tracing::warn!(%error, "cannot record the progress of the repair");
        }
    }
}
