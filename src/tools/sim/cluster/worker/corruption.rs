//! The simulated maintenance thread: scrubs, and rebuilds of a corrupt tree. It drives the shard through the same calls
//! as the real one, but rebuilds each partition separately.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_replication::io::Input;
use sloop_wire::ring::Partition;
use sloop_wire::types::Key;

use super::{SCRUB_DELAY, SimWorker};
use crate::cluster::disk::SimStorage;
use crate::cluster::env::Env;
use crate::coverage::CoveragePoint;
use crate::event::{CoreEvent, Event};

/// Bounds on the time that a rebuild takes to copy a tree.
const COPY_TIME: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(2));

/// Bounds on the time from the check of the other replicas until the new tree takes over.
const SWITCH_TIME: (Duration, Duration) = (Duration::from_micros(100), Duration::from_millis(300));

impl SimWorker {
    /// Verifies a partition against its Merkle tree, and corrects the tree. The scrub is repeated until the stored tree
    /// matches, because the correction only reaches the disk with the next flush.
    pub(super) fn on_scrubbed(&mut self, partition: Partition, store: &mut SimStorage, env: &mut Env) {
        if store.corrupt_partitions(env.ring()).contains(&partition) {
            return self.start_rebuild(partition, store, env);
        }
        let (stored, computed) = store.lsm.verify_partition(env.ring(), partition);
        env.checker.on_scrubbed(self.addr.node, partition);
        if stored == computed {
            store.corrupt_tree.take_if(|corrupt| *corrupt == partition);
            return;
        }
        self.driver.engine.correct_merkle_tree(partition, &stored, &computed);
        env.schedule(SCRUB_DELAY, Event::Core(self.addr, CoreEvent::Scrubbed(partition)));
    }

    /// Starts a rebuild after a read or a scrub has found corruption, unless one is running.
    pub(super) fn start_rebuild(&self, partition: Partition, store: &mut SimStorage, env: &mut Env) {
        if store.rebuilding.insert(partition) {
            let latency = env.rng.duration(COPY_TIME.0, COPY_TIME.1);
            env.schedule(latency, Event::Core(self.addr, CoreEvent::Copied(partition)));
        }
    }

    pub(super) fn on_copied(&mut self, partition: Partition, env: &mut Env) {
        env.checker.on_suspended(env.now, self.addr.node, partition);
        self.driver.suspend(partition);
        self.drain_inputs(env);
    }

    /// Continues the rebuilds whose partitions have settled.
    pub(super) fn poll_suspended(&mut self, env: &mut Env) {
        for (partition, _) in self.driver.engine.settle() {
            self.driver.queue(Input::CheckCopies(partition));
            self.drain_inputs(env);
        }
    }

    pub(super) fn schedule_switch(&self, partition: Partition, are_intact: bool, env: &mut Env) {
        let latency = env.rng.duration(SWITCH_TIME.0, SWITCH_TIME.1);
        env.schedule(latency, Event::Core(self.addr, CoreEvent::CopiesChecked { partition, are_intact }));
    }

    /// Resumes a partition. It drops its corrupt keys if it may, and otherwise the rebuild starts over.
    pub(super) fn on_copies_checked(
        &mut self,
        partition: Partition,
        are_intact: bool,
        store: &mut SimStorage,
        env: &mut Env,
    ) {
        let ring = env.ring();
        let has_last_copy = self.driver.shard.unreplicated_keys(partition).any(|key| store.corrupt_keys.contains(key));
        let is_approved = store.approved.remove(&partition) || (has_last_copy && store.is_corruption_permanent);
        let is_dropped = |key: &Key| (are_intact || is_approved) && ring.partition(key) == partition;
        let lost: BTreeSet<Key> = store.corrupt_keys.extract_if(.., is_dropped).collect();
        let merkle_tree = store.lsm.drop_keys(ring, partition, &lost);
        store.rebuilding.remove(&partition);
        store.corrupt_tree.take_if(|corrupt| *corrupt == partition);
        if !lost.is_empty() {
            store.missing.insert(partition);
            env.coverage.hit(CoveragePoint::TreeRebuilt);
            env.checker.on_rebuilt(env.now, self.addr.node, partition, &lost);
        } else if store.corrupt_partitions(ring).contains(&partition) {
            self.start_rebuild(partition, store, env);
        }
        env.checker.on_resumed(env.now, self.addr.node, partition);
        self.driver.resume(partition, merkle_tree, store.missing.contains(&partition));
        if is_approved {
            self.driver.queue(Input::AcceptLoss(partition));
        }
        self.drain_inputs(env);
    }
}
