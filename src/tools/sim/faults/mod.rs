//! Fault injection: which faults start when, and how they end. `assumptions.rs` has their limits.

mod permanent;
mod rollback;

use std::time::Duration;

use sloop_replication::membership::Decision;
use sloop_wire::types::{CoreId, Key, WallTime};

pub(super) use self::rollback::Rollback;
use crate::assumptions::{self, MAX_CLOCK_OFFSET_MS};
use crate::cluster::{Cluster, Env, NetworkFaults, PauseScope, SimNode};
use crate::coverage::CoveragePoint;
use crate::event::{Event, FaultEnd, NodeIndex, WorldEvent};
use crate::operator::Operator;
use crate::run_config::{FaultMix, MAX_DRIFT_PPM};

/// Number of down or paused nodes from which 90% of further process faults are skipped.
const MAX_DOWN: usize = 2;

/// Chance per thousand that a node with an empty disk starts before its network is up.
const OFFLINE_PER_MILLE: u64 = 250;

/// The median clock counts as set back from this many milliseconds on. Drift lets one wrong clock move it by less.
const MIN_SETBACK_MS: i64 = 10_000;

/// The shortest and the longest suspend of a machine.
const SUSPEND_TIME: (Duration, Duration) = (Duration::from_millis(2_500), Duration::from_secs(6));

/// A fault of a node's storage that destroys no data.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DiskFault {
    Slow,
    Full,
    SlowNode,
    Hung,
    ReadErrors,
    CorruptMerkleTree,
    WalFailure,
}

/// The disk faults, each as often as its weight.
const DISK_FAULTS: [DiskFault; 13] = {
    use DiskFault::{CorruptMerkleTree, Full, Hung, ReadErrors, Slow, SlowNode, WalFailure};
    [Slow, Slow, Slow, Slow, Full, Full, Full, SlowNode, SlowNode, Hung, ReadErrors, CorruptMerkleTree, WalFailure]
};

/// Injects faults into a cluster. Some faults, such as a lost disk, need the operator to recover from them.
pub(super) struct Faults<'a> {
    pub cluster: &'a mut Cluster,
    pub operator: &'a mut Operator,
    pub rollback: &'a mut Option<Rollback>,
}

type InjectFault<'a> = fn(&mut Faults<'a>);

impl Faults<'_> {
    /// Starts the fault schedule, unless the run has no faults.
    pub(super) fn start_schedule(&mut self) {
        let Cluster { env, is_injecting_faults, .. } = &mut *self.cluster;
        if env.config.fault_interval != Duration::ZERO && !std::mem::replace(is_injecting_faults, true) {
            env.schedule(Duration::from_millis(1), Event::World(WorldEvent::NextFault));
        }
    }

    /// Injects the next fault and schedules the one after it.
    pub(super) fn inject_next(&mut self) {
        if !self.cluster.is_injecting_faults {
            return;
        }
        self.start_on_lost_disks();
        self.inject_random_fault();
        let env = &mut self.cluster.env;
        let wait = env.rng.duration(Duration::from_millis(1), env.config.fault_interval);
        env.schedule(wait, Event::World(WorldEvent::NextFault));
    }

    fn inject_random_fault(&mut self) {
        let mut mix = self.cluster.env.config.fault_mix;
        if self.needs_healthy_peers() {
            mix = FaultMix { members: mix.members, ..FaultMix::default() };
        }
        let FaultMix { processes, network, disks, losses, rollbacks, clocks, members } = mix;
        let kinds: [(u64, InjectFault); 7] = [
            (processes, Self::inject_process_fault),
            (network, Self::inject_network_fault),
            (disks, Self::inject_disk_fault),
            (losses, Self::lose_data),
            (rollbacks, Self::start_rollback),
            (clocks, Self::inject_clock_fault),
            (members, |faults| faults.operator.stage_random_change(faults.cluster)),
        ];
        let total_weight: u64 = kinds.iter().map(|(weight, _)| weight).sum();
        if total_weight == 0 || self.cluster.active_faults >= self.cluster.env.config.max_faults {
            return;
        }
        let mut drawn = self.cluster.env.rng.below(total_weight);
        for (weight, inject) in kinds {
            if drawn < weight {
                return inject(self);
            }
            drawn -= weight;
        }
    }

    /// Starts a stopped node. If its disk is corrupt, the operator replaces it.
    pub(super) fn start(&mut self, index: NodeIndex) {
        if !self.cluster.start(index) {
            self.operator.replace(index);
        }
    }

    /// Picks a random node that is running and not paused.
    fn random_node(&mut self) -> Option<NodeIndex> {
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        let alive: Vec<NodeIndex> = env.running().into_iter().filter(|index| nodes[*index].paused.is_none()).collect();
        (!alive.is_empty()).then(|| alive[env.rng.index(alive.len())])
    }

    fn inject_process_fault(&mut self) {
        let Some(index) = self.random_node() else { return };
        let is_down = |node: &&SimNode| !node.is_removed && (!node.is_running() || node.paused.is_some());
        let down = self.cluster.nodes.iter().filter(is_down).count();
        if down >= MAX_DOWN && !self.cluster.env.rng.per_mille(100) {
            return;
        }
        match self.cluster.env.rng.below(21) {
            0..6 => {
                self.cluster.start_fault(index, CoveragePoint::Crash);
                self.cluster.kill(index, false);
            }
            6..12 => {
                self.cluster.start_fault(index, CoveragePoint::PowerLoss);
                self.cluster.kill(index, true);
            }
            12..18 => {
                let scope = match self.cluster.env.rng.below(4) {
                    0 => PauseScope::Control,
                    1 => PauseScope::Worker(self.random_core(index)),
                    _ => PauseScope::All,
                };
                self.cluster.pause(index, scope);
                return self.cluster.end_fault_after(5, 4_000, FaultEnd::Resume(index));
            }
            18..20 => {
                self.cluster.start_fault(index, CoveragePoint::Restart);
                self.cluster.stop(index);
            }
            _ => return self.restart_next(0),
        }
        self.cluster.end_fault_after(5, 4_000, FaultEnd::Restart(index));
    }

    /// Continues a rolling restart by stopping the first running node from index `from` on.
    fn restart_next(&mut self, from: NodeIndex) {
        let Cluster { env, nodes, .. } = &*self.cluster;
        let is_next = |index: &NodeIndex| *index >= from && nodes[*index].paused.is_none();
        let Some(index) = env.running().into_iter().find(is_next) else { return };
        self.cluster.start_fault(index, CoveragePoint::Rolling);
        self.cluster.stop(index);
        self.cluster.end_fault_after(5, 1_000, FaultEnd::RollingRestart(index));
    }

    fn random_core(&mut self, index: NodeIndex) -> CoreId {
        let count = self.cluster.nodes[index].cores.count;
        CoreId(u16::try_from(self.cluster.env.rng.below(count.into())).expect("a core of the node"))
    }

    fn random_node_pair(&mut self) -> Option<(NodeIndex, NodeIndex)> {
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        let candidates: Vec<NodeIndex> = (0..nodes.len()).filter(|index| !nodes[*index].is_removed).collect();
        if candidates.len() < 2 {
            return None;
        }
        let first = env.rng.index(candidates.len());
        let second = (first + 1 + env.rng.index(candidates.len() - 1)) % candidates.len();
        Some((candidates[first], candidates[second]))
    }

    fn inject_network_fault(&mut self) {
        let Some((node, peer)) = self.random_node_pair() else { return };
        if self.cluster.env.config.regions.is_some() && self.cluster.env.rng.per_mille(200) {
            return self.cut(self.cluster.links_of_region(node), node, CoveragePoint::RegionCut);
        }
        match self.cluster.env.rng.below(13) {
            10.. => self.cluster.env.awaits_forward = true,
            0 | 1 => self.cut(vec![(node, peer)], node, CoveragePoint::CutOneWay),
            2 | 3 => self.cut(vec![(node, peer), (peer, node)], node, CoveragePoint::CutTwoWays),
            4 => self.isolate(node),
            5 => {
                self.cluster.start_fault(node, CoveragePoint::SlowLink);
                self.cluster.record_fault(peer);
                let env = &mut self.cluster.env;
                let delay = env.rng.duration(Duration::from_millis(1), Duration::from_millis(3_000));
                env.network.slow.insert((node, peer), delay);
                self.cluster.end_fault_after(10, 3_000, FaultEnd::Reconnect(vec![(node, peer)]));
            }
            6 => {
                self.cluster.start_fault(node, CoveragePoint::FullLink);
                self.cluster.record_fault(peer);
                self.cluster.env.network.congested.insert((node, peer));
                self.cluster.end_fault_after(10, 2_000, FaultEnd::Reconnect(vec![(node, peer)]));
            }
            7 => {
                self.cluster.start_fault(node, CoveragePoint::Reset);
                let env = &mut self.cluster.env;
                env.break_connections(node);
                for peer in env.running() {
                    env.connect(node, peer);
                }
            }
            _ => self.inject_message_faults(),
        }
    }

    /// Pauses the receiver of a forwarded write, or cuts off either node, so that the write runs late or twice.
    pub(super) fn interrupt_forward(&mut self, from: NodeIndex, to: NodeIndex) {
        if !self.cluster.is_injecting_faults || self.needs_healthy_peers() {
            return;
        }
        self.cluster.env.coverage.hit(CoveragePoint::AfterForward);
        match self.cluster.env.rng.below(4) {
            0 if self.cluster.nodes[to].is_healthy() => {
                self.cluster.pause(to, PauseScope::All);
                self.cluster.end_fault_after(5, 4_000, FaultEnd::Resume(to));
            }
            1 => self.isolate(from),
            2 => self.isolate(to),
            _ => self.cut(vec![(to, from), (from, to)], to, CoveragePoint::CutTwoWays),
        }
    }

    /// Sometimes injects a fault between two steps of garbage collection.
    pub(super) fn interrupt_collection(&mut self) {
        if self.cluster.is_injecting_faults && self.cluster.env.rng.per_mille(100) {
            self.inject_random_fault();
        }
    }

    fn isolate(&mut self, node: NodeIndex) {
        let others = (0..self.cluster.nodes.len()).filter(|index| *index != node);
        let links = others.flat_map(|index| [(node, index), (index, node)]).collect();
        self.cut(links, node, CoveragePoint::Isolated);
    }

    fn cut(&mut self, links: Vec<(NodeIndex, NodeIndex)>, index: NodeIndex, fault: CoveragePoint) {
        self.cluster.start_fault(index, fault);
        for (_, peer) in &links {
            self.cluster.record_fault(*peer);
        }
        let env = &mut self.cluster.env;
        env.network.cut.extend(links.iter().copied());
        env.checker.model.cuts.extend(links.iter().map(|link| (*link, env.now)));
        self.cluster.end_fault_after(20, 4_000, FaultEnd::Reconnect(links));
    }

    /// Drops, delays and duplicates a share of all messages for a while.
    fn inject_message_faults(&mut self) {
        let env = &mut self.cluster.env;
        env.coverage.hit(CoveragePoint::MessageFaults);
        env.checker.model.record_global_fault(env.now);
        let (max_loss, max_delayed, max_duplicated) = env.config.message_faults;
        env.network.loss_per_mille = env.rng.below(max_loss + 1);
        env.network.delay_per_mille = env.rng.below(max_delayed + 1);
        env.network.duplicate_per_mille = env.rng.below(max_duplicated + 1);
        env.network.max_delay = env.rng.duration(Duration::from_millis(1), Duration::from_millis(800));
        self.cluster.end_fault_after(50, 3_000, FaultEnd::HealNetwork);
    }

    fn inject_disk_fault(&mut self) {
        let Some(index) = self.random_node() else { return };
        let fault = self.cluster.env.rng.pick(&DISK_FAULTS);
        if self.cluster.env.rng.per_mille(if matches!(fault, DiskFault::Slow | DiskFault::ReadErrors) {
            500
        } else {
            900
        }) {
            return self.break_disk(index, fault);
        }
        // The disks share a storage system. The operator may change the layout meanwhile.
        self.cluster.env.coverage.hit(CoveragePoint::AllDisks);
        for index in self.cluster.env.running() {
            if self.cluster.nodes[index].paused.is_none() {
                self.break_disk(index, fault);
            }
        }
        if self.cluster.env.config.fault_mix.members > 0 {
            self.operator.stage_random_change(self.cluster);
        }
    }

    fn break_disk(&mut self, index: NodeIndex, fault: DiskFault) {
        match fault {
            DiskFault::Slow => self.slow_disk(index),
            DiskFault::Full => {
                self.cluster.start_fault(index, CoveragePoint::FullDisk);
                self.cluster.nodes[index].store.is_full = true;
                self.cluster.end_fault_after(20, 3_000, FaultEnd::FreeDisk(index));
            }
            DiskFault::SlowNode => {
                self.cluster.start_fault(index, CoveragePoint::SlowNode);
                let env = &mut self.cluster.env;
                env.endpoints[index].extra_latency =
                    env.rng.duration(Duration::from_millis(1), Duration::from_millis(300));
                self.cluster.end_fault_after(20, 2_000, FaultEnd::SpeedUp(index));
            }
            DiskFault::Hung => {
                self.cluster.start_fault(index, CoveragePoint::StoreHang);
                self.cluster.nodes[index].store.is_hung = true;
                self.cluster.env.checker.model.nodes[index].has_failing_store = true;
                self.cluster.end_fault_after(2_000, 20_000, FaultEnd::SpeedUp(index));
            }
            DiskFault::ReadErrors => {
                self.cluster.start_fault(index, CoveragePoint::ReadErrors);
                self.cluster.nodes[index].store.has_read_errors = true;
                self.cluster.env.checker.model.nodes[index].has_failing_store = true;
                self.cluster.end_fault_after(100, 6_000, FaultEnd::SpeedUp(index));
            }
            DiskFault::CorruptMerkleTree => {
                self.cluster.start_fault(index, CoveragePoint::TreeCorruption);
                self.cluster.kill(index, false);
                let Cluster { env, nodes, .. } = &mut *self.cluster;
                nodes[index].corrupt_merkle_tree(env);
                self.cluster.end_fault_after(5, 500, FaultEnd::Restart(index));
            }
            DiskFault::WalFailure => {
                self.cluster.start_fault(index, CoveragePoint::WalFailure);
                let core = self.random_core(index);
                self.cluster.nodes[index].fail_next_wal_write(core);
                // The operator restarts a node that reports a WAL failure.
                self.cluster.end_fault_after(500, 3_000, FaultEnd::Restart(index));
            }
        }
    }

    fn slow_disk(&mut self, index: NodeIndex) {
        let max = Duration::from_millis(self.cluster.env.rng.pick(&[400, 1_000]));
        self.cluster.start_fault(index, CoveragePoint::SlowDisk);
        self.cluster.nodes[index].store.fsync_delay = self.cluster.env.rng.duration(Duration::from_millis(1), max);
        self.cluster.end_fault_after(20, 2_000, FaultEnd::SpeedUp(index));
    }

    fn inject_clock_fault(&mut self) {
        let Some(mut index) = self.random_node() else { return };
        if self.cluster.env.rng.per_mille(250) {
            return self.suspend(index, false);
        }
        let members = self.cluster.members().len();
        let env = &mut self.cluster.env;
        // Leases are checked only while most clocks are correct, so that must be the usual case.
        let wrong = &env.checker.model.wrong_clocks;
        if 2 * (wrong.len() + 1) >= members && env.rng.per_mille(850) {
            let Some(&same) = wrong.iter().find(|other| self.cluster.nodes[**other].paused.is_none()) else { return };
            index = same;
        }
        let may_stop = env.checker.model.stopped_wall_clocks.iter().all(|other| *other == index);
        if may_stop && self.cluster.nodes[index].is_healthy() && env.rng.per_mille(350) {
            return self.suspend(index, true);
        }
        env.checker.on_wrong_clock(index);
        let max_offset_ms = if env.rng.per_mille(250) { MIN_SETBACK_MS / 2 } else { MAX_CLOCK_OFFSET_MS };
        let mut draw = |max: i64| env.rng.below(2 * max.unsigned_abs()).cast_signed() - max;
        let offset_ms = draw(max_offset_ms);
        let drift_ppm = draw(MAX_DRIFT_PPM);
        if env.rng.per_mille(500) {
            let before = self.median_clock();
            self.cluster.env.endpoints[index].clock.jump(offset_ms);
            self.cluster.env.checker.history.was_median_clock_set_back |=
                self.median_clock().offset_by(MIN_SETBACK_MS) <= before;
            self.cluster.start_fault(index, CoveragePoint::ClockJump);
        } else {
            env.endpoints[index].clock.drift(env.now, drift_ppm);
            self.cluster.start_fault(index, CoveragePoint::ClockDrift);
        }
    }

    fn suspend(&mut self, index: NodeIndex, stops_wall_clock: bool) {
        self.cluster.suspend(index, stops_wall_clock);
        // Unlike other faults, a short suspend would show nothing.
        let time = self.cluster.env.rng.duration(SUSPEND_TIME.0, SUSPEND_TIME.1);
        self.cluster.active_faults += 1;
        self.cluster.env.schedule(time, Event::World(WorldEvent::EndFault(FaultEnd::Resume(index))));
    }

    /// Returns the median of the members' wall clocks, or the earlier of the two in the middle.
    fn median_clock(&self) -> WallTime {
        let mut clocks: Vec<_> =
            self.cluster.members().iter().map(|node| self.cluster.env.clocks(*node).wall).collect();
        clocks.sort_unstable();
        clocks.get(clocks.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }

    /// Whether a node may lose data now. A run that saves the loss for a layout change starts one instead.
    fn may_lose_data(&mut self) -> bool {
        let Env { checker, config, .. } = &self.cluster.env;
        if !assumptions::may_lose_data(config, self.cluster.losses)
            || self.operator.is_replacing()
            || self.rollback.is_some()
        {
            return false;
        }
        let must_wait = config.loses_data_in_changes && !checker.model.is_changing();
        if must_wait && self.operator.is_done() {
            self.operator.stage_random_change(self.cluster);
        }
        !must_wait
    }

    /// Records that a node has lost data.
    fn count_loss(&mut self) {
        let env = &mut self.cluster.env;
        self.cluster.losses += 1;
        if env.checker.model.is_changing() {
            env.coverage.hit(CoveragePoint::LossInChange);
        }
    }

    /// Destroys one replica's data.
    fn lose_data(&mut self) {
        if !self.may_lose_data() {
            return;
        }
        let Some(index) = self.random_node() else { return };
        if self.cluster.env.running().len() < 3 {
            return;
        }
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        match env.rng.below(6) {
            0 if nodes[index].flip_bit(env) => {
                self.cluster.start_fault(index, CoveragePoint::BitFlip);
                self.cluster.kill(index, false);
                self.cluster.end_fault_after(5, 500, FaultEnd::Restart(index));
            }
            4 if nodes[index].corrupt_block(env).is_some() => {
                nodes[index].store.is_corruption_permanent = true;
                self.cluster.start_fault(index, CoveragePoint::BlockCorruption);
            }
            0 | 4 => return,
            5 => {
                let Some(key) = nodes[index].corrupt_block(env) else { return };
                self.make_unreadable_everywhere(key);
            }
            1 => {
                self.cluster.start_fault(index, CoveragePoint::DiskLost);
                self.cluster.lose_disk(index);
                self.operator.replace(index);
            }
            _ => {
                self.make_unresponsive(index);
                self.operator.remove(index);
            }
        }
        self.count_loss();
    }

    /// Makes a key look corrupt on all nodes for a while, as a long outage of shared storage does.
    fn make_unreadable_everywhere(&mut self, key: Key) {
        for index in 0..self.cluster.nodes.len() {
            self.cluster.start_fault(index, CoveragePoint::AllCopiesUnreadable);
            self.cluster.nodes[index].store.corrupt_keys.insert(key.clone());
        }
        self.cluster.end_fault_after(2_000, 10_000, FaultEnd::Readable(key));
    }

    /// Makes a node unresponsive so that the operator can remove it. The node may be paused rather than killed, and
    /// later resume without knowing of its removal. If only its control thread is paused, its shards still respond.
    fn make_unresponsive(&mut self, index: NodeIndex) {
        match self.cluster.env.rng.below(4) {
            0 => {
                self.cluster.start_fault(index, CoveragePoint::Crash);
                self.cluster.kill(index, false);
            }
            1 => self.cluster.pause(index, PauseScope::All),
            _ => self.cluster.pause(index, PauseScope::Control),
        }
    }

    /// Starts each node that has lost its disk, with the original `join` list and sometimes without a network. The node
    /// must not bootstrap a second cluster, even if no node on the list responds.
    fn start_on_lost_disks(&mut self) {
        let initial_nodes = self.cluster.env.config.nodes;
        for index in 0..initial_nodes {
            let Cluster { env, nodes, .. } = &mut *self.cluster;
            let node = &nodes[index];
            if node.is_removed || node.is_running() || node.has_joined() {
                continue;
            }
            let has_network = !env.rng.per_mille(OFFLINE_PER_MILLE);
            let cut = &env.network.cut;
            let is_cut = |peer: NodeIndex| cut.contains(&(index, peer)) || cut.contains(&(peer, index));
            let responds = |peer: &NodeIndex| has_network && nodes[*peer].is_healthy() && !is_cut(*peer);
            let peers: Vec<NodeIndex> = (0..initial_nodes).filter(|peer| *peer != index).collect();
            if peers.iter().any(responds) {
                // The node finds its cluster, which rejects it until an operator replaces it.
                continue;
            }
            if node.candidate(env.config.partitions).decide(&vec![None; peers.len()]) == Decision::Bootstrap {
                let message = format!("n{index} bootstraps a second cluster on its empty disk");
                env.checker.report(env.now, "one_cluster", message);
            }
        }
    }

    pub(super) fn end_fault(&mut self, end: FaultEnd) {
        match end {
            FaultEnd::Restart(index) => self.restart(index),
            FaultEnd::RollingRestart(index) => {
                self.restart(index);
                if self.cluster.is_injecting_faults && !self.needs_healthy_peers() {
                    self.restart_next(index + 1);
                }
            }
            FaultEnd::Resume(index) => self.resume(index),
            FaultEnd::Reconnect(links) => {
                for (from, to) in links {
                    self.reconnect(from, to);
                }
            }
            FaultEnd::FreeDisk(index) => {
                self.cluster.nodes[index].store.is_full = false;
                self.cluster.record_fault(index);
            }
            FaultEnd::SpeedUp(index) => {
                let store = &mut self.cluster.nodes[index].store;
                store.fsync_delay = Duration::ZERO;
                store.is_hung = false;
                store.has_read_errors = false;
                self.cluster.env.checker.model.nodes[index].has_failing_store = false;
                self.cluster.env.endpoints[index].extra_latency = Duration::ZERO;
                self.cluster.record_fault(index);
            }
            FaultEnd::Readable(key) => {
                for index in 0..self.cluster.nodes.len() {
                    self.cluster.nodes[index].store.corrupt_keys.remove(&key);
                    self.cluster.record_fault(index);
                }
            }
            FaultEnd::HealNetwork => {
                let env = &mut self.cluster.env;
                env.network.loss_per_mille = 0;
                env.network.delay_per_mille = 0;
                env.network.duplicate_per_mille = 0;
                env.checker.model.record_global_fault(env.now);
            }
        }
    }

    fn restart(&mut self, index: NodeIndex) {
        // The operator restarts a node that reports a WAL failure.
        if self.cluster.nodes[index].wal_failed() {
            self.cluster.kill(index, false);
        }
        if self.cluster.nodes[index].has_joined() && !self.operator.must_stay_down(index) {
            self.maybe_change_cores(index);
            self.start(index);
        }
    }

    /// Sometimes moves a stopped node to a machine with another number of cores. Its trees stay as they are.
    fn maybe_change_cores(&mut self, index: NodeIndex) {
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        let node = &mut nodes[index];
        if !node.is_running() && env.rng.per_mille(200) {
            let count = node.cores.count % 3 + 1;
            node.set_cores(count);
            env.log(|_| format!("n{index} now has {count} cores"));
            env.coverage.hit(CoveragePoint::CoresChanged);
        }
    }

    fn resume(&mut self, index: NodeIndex) {
        if !self.cluster.nodes[index].is_removed || self.cluster.removed().all(|removed| removed != index) {
            return self.cluster.resume(index);
        }
        // Operators must not let a removed node resume before it has left the layout.
        if self.cluster.is_injecting_faults {
            return self.cluster.end_fault_after(10, 500, FaultEnd::Resume(index));
        }
        self.cluster.kill(index, false);
        let env = &mut self.cluster.env;
        env.checker.model.lose_disk(env.now, index);
    }

    fn reconnect(&mut self, from: NodeIndex, to: NodeIndex) {
        let network = &mut self.cluster.env.network;
        network.cut.remove(&(from, to));
        network.congested.remove(&(from, to));
        network.slow.remove(&(from, to));
        self.cluster.env.checker.model.cuts.remove(&(from, to));
        self.cluster.env.connect(from, to);
        self.cluster.record_fault(from);
        self.cluster.record_fault(to);
    }

    /// Ends all faults and stops the schedule.
    pub(super) fn end_all(&mut self) {
        self.cluster.is_injecting_faults = false;
        self.cluster.are_faults_permanent = false;
        self.end_all_but(None);
    }

    fn heal_node(&mut self, index: NodeIndex) {
        self.cluster.nodes[index].cancel_wal_failure();
        for end in [FaultEnd::FreeDisk, FaultEnd::SpeedUp, FaultEnd::Resume, FaultEnd::Restart] {
            self.end_fault(end(index));
        }
    }

    /// Ends all faults, but does not restart the node `down`.
    fn end_all_but(&mut self, down: Option<NodeIndex>) {
        self.cluster.env.log(|_| "-- all faults end".to_owned());
        self.cluster.env.network = NetworkFaults::default();
        self.cluster.env.checker.model.cuts.clear();
        let nodes = self.cluster.nodes.len();
        for index in (0..nodes).filter(|index| Some(*index) != down) {
            self.heal_node(index);
            if down.is_none() {
                // A WAL write in flight may still fail.
                self.cluster.end_fault_after(1_000, 3_000, FaultEnd::Restart(index));
            }
        }
        for node in 0..nodes {
            for peer in 0..node {
                self.cluster.env.connect(node, peer);
            }
        }
    }
}
