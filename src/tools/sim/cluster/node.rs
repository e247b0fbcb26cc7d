//! A simulated node: a disk, and a process while the node is running.

use core::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::ReplacedOperation;
use sloop_replication::Stats;
use sloop_replication::ids::{ClusterVersion, LogId};
use sloop_replication::io::Hint;
use sloop_replication::io::store::LocalStore;
use sloop_replication::limits::DEFAULT_HEDGE_PERCENT;
use sloop_replication::limits::MAX_PENDING_WRITE_BYTES;
use sloop_replication::membership::{
    BootInfo, Candidate, ClusterState, LastBoot, MemberRecord, MembershipConfig, PersistedState, admit,
};
use sloop_replication::merkle::{LEAVES_PER_TREE, LeafDelta, LeafIndex, PartitionSummary};
use sloop_replication::repair::RepairOrder;
use sloop_replication::ring::View;
use sloop_replication::shard::{Shard, ShardConfig};
use sloop_store::dedup::LoadedDedupEntries;
use sloop_store::engine::Engine;
use sloop_store::keyspace::KeyspaceError;
use sloop_store::wal::SpareSegment;
use sloop_store::{PartitionKey, TreeMap, keyspace};
use sloop_wire::ring::{Partition, ShardMap};
use sloop_wire::types::{ActorId, CoreId, Key, NodeId};

use super::clock::Suspend;
use super::control::SimControl;
use super::disk::SimStorage;
use super::env::{Env, address};
use super::worker::SimWorker;
use crate::checker::RecoveredState;
use crate::event::{CoreAddr, CoreEvent, Event, MembersEvent, NodeIndex, Pid};
use crate::programs::SimInterpreter;

/// One node, whether or not it is running.
pub(crate) struct SimNode {
    pub(super) index: NodeIndex,
    pub name: String,
    pub cores: ShardMap,
    /// The zone that the node is started with.
    zone: Option<&'static str>,
    /// The id of its data directory.
    pub data_dir_id: u128,
    boot_count: u64,
    boot_id: u64,
    /// The disk, which outlives the process.
    pub store: SimStorage,
    /// The membership state on disk.
    pub(super) persisted: Option<PersistedState>,
    pub(super) process: Option<Process>,
    pid: Pid,
    pub paused: Option<Pause>,
    /// Whether the node has been permanently removed from the cluster.
    pub is_removed: bool,
    pub has_bit_flip: bool,
    /// Whether the node ignores the salt that it is given when it joins.
    has_own_salt: bool,
    /// The newest cluster version that the next process supports.
    pub max_version: ClusterVersion,
    /// The actor ids and counters that the last process saved at a clean shutdown, and that the next process reuses.
    saved_actors: Vec<(ActorId, u64)>,
}

/// A snapshot of the disk of a running node.
pub(crate) struct DiskImage {
    store: SimStorage,
    persisted: PersistedState,
    /// The last boot that the image has recorded.
    pub last_boot: LastBoot,
}

pub(super) struct Process {
    pub(super) workers: Vec<SimWorker>,
    pub(super) control: SimControl,
}

fn empty_store(cores: ShardMap) -> SimStorage {
    SimStorage::new(TreeMap { count: TreeMap::count_for(cores.count), salt: cores.salt })
}

impl SimNode {
    /// Creates a node with an empty disk.
    pub(crate) fn new(index: NodeIndex, name: &str, cores: ShardMap, env: &mut Env) -> SimNode {
        SimNode {
            index,
            name: name.to_owned(),
            cores,
            zone: env.config.zone_of(index),
            data_dir_id: u128::from(env.rng.next_u64()),
            boot_count: 0,
            boot_id: 0,
            store: empty_store(cores),
            persisted: None,
            process: None,
            pid: 0,
            paused: None,
            is_removed: false,
            has_bit_flip: false,
            has_own_salt: env.config.has_own_salts,
            max_version: env.config.version,
            saved_actors: Vec::new(),
        }
    }

    pub(crate) fn id(&self) -> NodeId {
        NodeId::from_name(&self.name)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the node has joined a cluster, according to the state on its disk.
    pub(crate) fn has_joined(&self) -> bool {
        self.persisted.is_some()
    }

    /// Returns the node as a candidate for bootstrapping a cluster.
    pub(crate) fn candidate(&self, partitions: u16) -> Candidate {
        let mut record = MemberRecord::staged(self.name.as_str().into(), 0, self.data_dir_id, self.boot_info(0));
        record.zone.value = self.zone.unwrap_or_default().into();
        Candidate::new(record, partitions)
    }

    /// Joins a cluster, given the cluster state from one of its members. Returns `None` if another node has the same
    /// name.
    pub(crate) fn join(&mut self, cluster: ClusterState) -> Option<()> {
        let state = admit(&self.name, self.data_dir_id, self.boot_info(0), cluster).ok()?;
        let record = state.members.get(state.me)?;
        self.data_dir_id = record.data_dir_id;
        if !self.has_own_salt {
            self.cores.salt = record.boot.shard_map.salt;
        }
        self.store = empty_store(self.cores);
        // A delayed request may still name a position in the log of the replaced disk.
        self.store.has_change_log_fault = record.generation > 0;
        self.persisted = Some(state);
        Some(())
    }

    /// Takes a crash-consistent snapshot of the disk, which includes only some of the writes in flight.
    pub(crate) fn take_image(&self, env: &mut Env) -> DiskImage {
        let mut store = self.store.clone();
        store.crash(env);
        let persisted = self.persisted.clone().expect("a member has stored its cluster");
        let last_boot = LastBoot {
            node: self.id(),
            data_dir_id: self.data_dir_id,
            boot_count: self.boot_count,
            boot_id: self.boot_id,
            watermark: persisted.members.get(persisted.me).expect("a node has its own member record").watermark.current,
            address: address(self.index),
        };
        DiskImage { store, persisted, last_boot }
    }

    /// Whether the node is down, and no other member can know that the image is out of date.
    pub(crate) fn may_start_from(&self, image: &DiskImage) -> bool {
        let own = self.persisted.as_ref().and_then(|persisted| persisted.members.get(persisted.me));
        !self.is_running()
            && self.boot_id == image.last_boot.boot_id
            && own.is_some_and(|own| own.watermark.current == image.last_boot.watermark)
    }

    /// Overwrites the disk with an image taken while the last process was running. That process must have exited.
    pub(crate) fn restore(&mut self, image: DiskImage, env: &mut Env) {
        self.store = image.store;
        self.store.has_change_log_fault = true;
        self.persisted = Some(image.persisted);
        env.checker.model.lose_disk(env.now, self.index);
        env.checker.model.nodes[self.index].is_restored = true;
    }

    /// Destroys the disk, so that the next process starts with an empty data directory.
    pub(crate) fn lose_disk(&mut self, env: &mut Env) {
        let empty = SimNode::new(self.index, &self.name, self.cores, env);
        *self = SimNode { pid: self.pid, is_removed: self.is_removed, max_version: self.max_version, ..empty };
    }

    /// Sets the number of cores for the next process, which then cannot reuse the actors of the last one.
    pub(crate) fn set_cores(&mut self, count: u16) {
        self.cores.count = count;
        self.saved_actors.clear();
    }

    fn boot_info(&self, count: u64) -> BootInfo {
        let address = address(self.index);
        let http = SocketAddr::new(address.ip(), address.port() + 1);
        BootInfo {
            count,
            id: self.boot_id,
            address_version: 0,
            address,
            http,
            shard_map: self.cores,
            max_version: self.max_version,
        }
    }

    /// Runs crash recovery and starts the process.
    ///
    /// # Errors
    /// If the disk is corrupt.
    pub(crate) fn start(&mut self, env: &mut Env) -> Result<(), String> {
        self.store.recover(self.boot_count + 1, env)?;
        self.boot_count += 1;
        self.boot_id = env.rng.next_u64();
        self.pid += 1;
        let files = self.store.wal.files();
        self.spawn(files.into_iter().filter_map(|file| SpareSegment::new(file.id, file.bytes.len() as u64)), env);
        Ok(())
    }

    fn spawn(&mut self, spares: impl Iterator<Item = SpareSegment>, env: &mut Env) {
        let (pid, index) = (self.pid, self.index);
        let endpoint = &mut env.endpoints[index];
        endpoint.pid = Some(pid);
        endpoint.ready_workers = 0;
        endpoint.cores = self.cores;
        env.checker.model.nodes[index].cores = self.cores;
        let recovered = self.read_state();
        env.checker.model.nodes[index].corrupt_tree = self.store.corrupt_tree;
        env.checker.on_restart(env.now, index, &recovered);
        env.checker.model.nodes[index].missing.clone_from(&self.store.missing);
        let mut spares_by_core: Vec<Vec<SpareSegment>> = vec![Vec::new(); usize::from(self.cores.count)];
        for (n, spare) in spares.enumerate() {
            spares_by_core[n % usize::from(self.cores.count)].push(spare);
        }
        let mut blocks = self.store.lsm.dedup_blocks();
        let ids: Vec<_> = blocks.keys().copied().collect();
        let mut operations = LoadedDedupEntries::load(&ids, self.cores, env.config.store.dedup_capacity, |id| {
            blocks.remove(&id).ok_or(id)
        })
        .expect("each block is read once");
        let mut workers = Vec::new();
        for (id, spares) in (0..).map(CoreId).zip(spares_by_core) {
            let is_local = |key: &Key| self.cores.core_of(env.ring().partition(key)) == id;
            let replaced = std::mem::take(&mut operations.by_core[id.index()]);
            let hints = recovered.hints.iter().filter(|(key, _)| is_local(key)).cloned().collect();
            let trees = recovered.trees.filtered(|partition| self.cores.core_of(partition) == id);
            let shard = self.shard(id, replaced, hints, env);
            let log = LogId { start: self.boot_count, core: id };
            let config = env.config.store.engine_config(log, env.ring(), env.rng.next_u64());
            let mut engine = Engine::new(config, spares, trees);
            engine.inherit_dedup_blocks(env.clocks(index).instant, std::mem::take(&mut operations.blocks));
            workers.push(SimWorker::new(CoreAddr { node: index, pid, core: id }, shard, engine, env));
        }
        // In production, the scrubber may take a week to reach the partition, so some runs schedule no scrub. The
        // corrupt tree is then detected only by repairs that find nothing to copy.
        if let Some(partition) = self.store.corrupt_tree
            && (!self.has_other_replicas() || env.rng.per_mille(500))
        {
            let addr = CoreAddr { node: index, pid, core: self.cores.core_of(partition) };
            let wait = env.rng.duration(Duration::from_millis(100), Duration::from_secs(2));
            env.schedule(wait, Event::Core(addr, CoreEvent::Scrubbed(partition)));
        }
        self.store.rebuilding.clear();
        self.schedule_scrubs(env);
        self.saved_actors.clear();
        let control = SimControl::start(index, self.membership_config(env), env);
        self.process = Some(Process { workers, control });
    }

    /// Makes the running process find its corrupt blocks, if no read does so first.
    fn schedule_scrubs(&self, env: &mut Env) {
        for partition in self.store.corrupt_partitions(env.ring()) {
            let addr = CoreAddr { node: self.index, pid: self.pid, core: self.cores.core_of(partition) };
            let wait = env.rng.duration(Duration::from_millis(100), Duration::from_secs(4));
            env.schedule(wait, Event::Core(addr, CoreEvent::Scrubbed(partition)));
        }
    }

    fn shard(&self, id: CoreId, replaced: Vec<ReplacedOperation>, hints: Vec<(Key, Hint)>, env: &mut Env) -> Shard {
        let saved = self.saved_actors.get(id.index()).copied();
        let (actor, counter) = saved.unwrap_or_else(|| (ActorId::new(self.id(), env.rng.next_u64()), 0));
        let acceptors = self.decode_entries(keyspace::ACCEPTOR_PREFIX, keyspace::decode_acceptor).into_iter();
        let shard_config = ShardConfig {
            interpreter: Some(&SimInterpreter),
            context_key: env.config.context_key,
            core: id,
            actor,
            counter,
            spare_actor: ActorId::new(self.id(), env.rng.next_u64()),
            view: Arc::new(View::standalone(&self.name, self.cores, env.config.partitions)),
            dedup_entries: replaced,
            dedup_capacity: env.config.store.dedup_capacity,
            hints,
            acceptors: acceptors.filter(|(partition, _)| self.cores.core_of(*partition) == id).collect(),
            is_first_boot: self.boot_count == 1,
            missing: self.store.missing.iter().copied().filter(|missing| self.cores.core_of(*missing) == id).collect(),
            seed: env.rng.next_u64(),
            background_rate: env.config.background_rate,
            anti_entropy_interval: env.config.anti_entropy_interval,
            repair_order: RepairOrder::Urgency,
            hinted_handoff: env.config.keeps_hints,
            max_hint_bytes: env.config.max_hints_bytes,
            max_queued_bytes: MAX_PENDING_WRITE_BYTES,
            hedge_percent: DEFAULT_HEDGE_PERCENT,
            avoids_slow_nodes: true,
            tombstone_grace: env.config.tombstone_grace,
            min_swept_floors: 1,
            min_spliced_bytes: 1,
            saved_clock: self.store.lsm.flushed_positions().clock(),
        };
        Shard::new(env.clocks(self.index).instant, shard_config)
    }

    fn has_other_replicas(&self) -> bool {
        let layout = self.persisted.as_ref().and_then(|persisted| persisted.layout.as_ref());
        layout.is_some_and(|layout| layout.replica_count() > 1)
    }

    /// Reads everything in the LSM tree except the deduplication table.
    fn read_state(&self) -> RecoveredState {
        let tree = &self.store.lsm;
        assert!(tree.values_match_heads(), "flushes write and delete the values of a large key with its head");
        let read = |stored_key: PartitionKey| {
            let versions = tree.get(&stored_key).expect("flushed keys are readable");
            (stored_key.key, versions.expect("the tree has listed this key"))
        };
        let hints = self.decode_entries(keyspace::HINT_PREFIX, keyspace::decode_hint);
        let hints = hints.into_iter().map(|(stored_key, hint)| (stored_key.key, hint)).collect();
        RecoveredState {
            data: tree.keys().into_iter().map(read).collect(),
            trees: tree.merkle_trees(),
            has_inconsistent_queues: !tree.queues_match_data(),
            hints,
        }
    }

    /// Decodes the entries of the LSM tree whose keys have this prefix.
    fn decode_entries<T>(&self, prefix: [u8; 1], decode: impl Fn(&[u8], &[u8]) -> Result<T, KeyspaceError>) -> Vec<T> {
        self.store.lsm.entries(prefix).map(|(key, value)| decode(key, value).expect("a flush encoded it")).collect()
    }

    pub(super) fn membership_config(&self, env: &mut Env) -> MembershipConfig {
        MembershipConfig {
            cluster: env.config.cluster,
            context_key: env.config.context_key,
            partitions: env.config.partitions,
            name: self.name.as_str().into(),
            data_dir_id: self.data_dir_id,
            boot: self.boot_info(self.boot_count),
            zone: self.zone.map(Arc::from),
            weight: None,
            persisted: self.persisted.clone(),
            replication: env.config.replication,
            auto_join: env.config.auto_join,
            announces_slowness: true,
            seeds: vec![],
            seed: env.rng.next_u64(),
        }
    }

    /// Shuts the process down gracefully. If all appends are durable, the shards keep their actor ids across the
    /// restart.
    pub(super) fn stop(&mut self, env: &mut Env) {
        let Some(process) = &mut self.process else { return };
        process.control.leave(env);
        let is_clean = !self.has_bit_flip && process.workers.iter().all(|worker| worker.unsynced() == 0);
        let actors = process.workers.iter().map(|worker| worker.driver.shard.actor()).collect();
        self.kill(false, env);
        self.saved_actors = if is_clean { actors } else { Vec::new() };
    }

    /// Kills the process. If `loses_power` is set, some writes in flight are lost.
    pub(crate) fn kill(&mut self, loses_power: bool, env: &mut Env) {
        let Some(process) = self.process.take() else { return };
        if loses_power {
            self.store.crash(env);
        } else {
            self.store.complete_writes(env);
        }
        let is_persisted = !loses_power || env.rng.per_mille(500);
        if let Some(written) = process.control.into_pending_write()
            && (is_persisted || self.persisted.is_none())
        {
            self.persisted = Some(written);
        }
        self.paused = None;
        env.endpoints[self.index].pid = None;
        let in_flight_calls = process.workers.iter().flat_map(SimWorker::in_flight_calls).collect::<Vec<_>>();
        for caller in in_flight_calls {
            env.disconnect_client(caller);
        }
        env.checker.on_exit(env.now, self.index);
        env.break_connections(self.index);
    }

    /// Delivers an event to the node's process, unless the event is addressed to an earlier process.
    pub(crate) fn on_event(&mut self, event: Event, env: &mut Env) {
        let (Event::Core(CoreAddr { pid, .. }, _) | Event::Members(_, pid, _)) = event else { return };
        let (Some(Process { workers, control }), true) = (&mut self.process, pid == self.pid) else {
            if let Event::Core(_, CoreEvent::ClientRequest { caller, .. }) = event {
                env.disconnect_client(caller);
            }
            return;
        };
        match event {
            Event::Core(addr, event) => workers[addr.core.index()].on_event(event, &mut self.store, env),
            Event::Members(_, _, event) => {
                let has_data = |worker: &SimWorker| {
                    worker.driver.engine.summary().keys > 0 || worker.driver.shard.stats().hints_pending > 0
                };
                if matches!(event, MembersEvent::ReportData) && std::mem::take(&mut self.store.has_appended) {
                    control.on_appended(env);
                }
                if control.on_event(
                    event,
                    || workers.iter().any(has_data),
                    self.store.is_full,
                    &mut self.persisted,
                    env,
                ) {
                    self.is_removed = true;
                    self.kill(false, env);
                }
            }
            _ => {}
        }
    }
}

/// The threads that a pause affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PauseScope {
    All,
    /// The control thread. The workers continue with their current view.
    Control,
    Worker(CoreId),
}

/// A pause of a process or of one of its threads.
#[derive(Debug)]
pub(crate) struct Pause {
    pub scope: PauseScope,
    /// The events that have arrived during the pause.
    pub queued: Vec<Event>,
    /// The suspend of the machine, if that is the cause of the pause.
    pub suspend: Option<Suspend>,
}

impl Pause {
    /// Returns whether an event has to wait for the end of the pause.
    pub(crate) fn delays(&self, event: &Event) -> bool {
        match (self.scope, event) {
            (PauseScope::All, _) => true,
            (PauseScope::Control, event) => matches!(event, Event::Members(..)),
            (PauseScope::Worker(core), Event::Core(addr, _)) => addr.core == core,
            (PauseScope::Worker(_), _) => false,
        }
    }
}

impl SimNode {
    /// Iterates over the workers, of which there are none while the node is down.
    fn workers(&self) -> impl Iterator<Item = &SimWorker> {
        self.process.iter().flat_map(|process| &process.workers)
    }

    /// Returns whether the process is running, with no thread paused.
    pub(crate) fn is_healthy(&self) -> bool {
        self.process.is_some() && self.paused.is_none()
    }

    /// Returns the cluster state that a joining node gets from this one, or `None` while it is down.
    pub(crate) fn cluster_state(&self) -> Option<ClusterState> {
        Some(self.process.as_ref()?.control.cluster_state())
    }

    /// Makes the next WAL write of a worker fail.
    pub(crate) fn fail_next_wal_write(&mut self, core: CoreId) {
        if let Some(process) = &mut self.process {
            process.workers[core.index()].fail_next_write = true;
        }
    }

    /// Cancels [`SimNode::fail_next_wal_write`].
    pub(crate) fn cancel_wal_failure(&mut self) {
        for worker in self.process.iter_mut().flat_map(|process| &mut process.workers) {
            worker.fail_next_write = false;
        }
    }

    /// Returns whether the WAL of any worker has failed.
    pub(crate) fn wal_failed(&self) -> bool {
        self.workers().any(|worker| worker.driver.engine.wal_failed())
    }

    /// Tells the workers that only the disk's reserve is left, so that they reject puts but can still free space.
    #[cfg(test)]
    pub(crate) fn exhaust_headroom(&mut self) {
        for worker in self.process.iter_mut().flat_map(|process| &mut process.workers) {
            worker.driver.engine.set_headroom(0);
        }
    }

    /// Flips a bit in the WAL, but not in the last write, where it would look like a torn write. Returns false if there
    /// is no earlier write.
    pub(crate) fn flip_bit(&mut self, env: &mut Env) -> bool {
        let Some(process) = &self.process else { return false };
        let newest: Vec<_> = process.workers.iter().flat_map(SimWorker::last_segments).collect();
        let mut files = self.store.wal.files();
        files.retain(|file| !newest.contains(&file.id));
        for _ in 0..32 {
            if files.is_empty() {
                return false;
            }
            let file = &files[env.rng.index(files.len())];
            if file.bytes.is_empty() {
                continue;
            }
            let offset = env.rng.index(file.bytes.len());
            if file.bytes[offset] != 0 {
                self.store.wal.flip_bit(file.id, offset * 8 + env.rng.index(8));
                self.has_bit_flip = true;
                return true;
            }
        }
        false
    }

    /// Corrupts the block of a random key in the LSM tree. Returns the key, if there is a suitable one.
    pub(crate) fn corrupt_block(&mut self, env: &mut Env) -> Option<Key> {
        let keys = self.store.lsm.keys();
        if keys.is_empty() || !self.has_other_replicas() {
            return None;
        }
        let stored_key = &keys[env.rng.index(keys.len())];
        self.store.corrupt_keys.insert(stored_key.key.clone());
        self.schedule_scrubs(env);
        Some(stored_key.key.clone())
    }

    /// Corrupts a leaf of a stored Merkle tree. The process must have exited.
    pub(crate) fn corrupt_merkle_tree(&mut self, env: &mut Env) {
        let trees = self.store.lsm.merkle_trees();
        let all: Vec<_> = trees.iter().collect();
        if self.store.corrupt_tree.is_some() || all.is_empty() {
            return;
        }
        let (partition, tree) = all[env.rng.index(all.len())];
        let mut tree = tree.clone();
        let leaf = LeafIndex(u8::try_from(env.rng.index(LEAVES_PER_TREE)).expect("a leaf"));
        let key = Key::new("k").expect("a short key");
        tree.apply(leaf, &key, LeafDelta { digest: env.rng.next_u64() | 1, ..LeafDelta::default() });
        self.store.lsm.put_merkle_tree(partition, &tree);
        self.store.corrupt_tree = Some(partition);
    }

    /// Returns the number of entries in the request tables of its shards.
    pub(crate) fn in_flight(&self) -> usize {
        self.workers().map(|worker| worker.driver.shard.table_entries()).sum()
    }

    pub(crate) fn unsynced(&self) -> usize {
        self.workers().map(SimWorker::unsynced).sum()
    }

    /// Iterates over the shards, of which there are none while the node is down.
    pub(crate) fn shards(&self) -> impl Iterator<Item = (CoreId, &Shard)> {
        (0..).map(CoreId).zip(self.workers().map(|worker| &worker.driver.shard))
    }

    pub(crate) fn stats(&self) -> impl Iterator<Item = Stats> {
        self.workers().map(|worker| worker.driver.shard.stats())
    }

    /// Returns a partition's Merkle root and key counts.
    pub(crate) fn summary(&self, partition: Partition) -> PartitionSummary {
        let process = self.process.as_ref().expect("the node runs");
        let worker = &process.workers[self.cores.core_of(partition).index()];
        worker.driver.engine.merkle_trees().summary(partition)
    }

    /// Returns the node's newest view. Its workers may still have an older one.
    pub(crate) fn view(&self) -> Option<&Arc<View>> {
        self.process.as_ref()?.control.view.as_ref()
    }
}
