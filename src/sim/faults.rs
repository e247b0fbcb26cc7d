//! The fault schedule: which fault begins when, and when it ends.

use std::time::Duration;

use sloop_protocol::membership::Decision;
use sloop_wire::types::CoreId;

use crate::cluster::{Cluster, Network, Node, Part};
use crate::coverage::Point;
use crate::event::{Event, FaultEnd, NodeIndex, WorldEvent};
use crate::operator::Operator;
use crate::run_config::{DRIFT_PPM_MAX, FaultMix};

/// Maximum number of nodes that are down or paused at the same time. Sometimes there is one more.
const DOWN_MAX: usize = 2;

/// The largest error of a wall clock.
const HOUR_MS: i64 = 3_600_000;

/// Starts on an empty disk, per thousand, that happen before the network of the node is up.
const OFFLINE_PER_MILLE: u64 = 250;

/// Faults of a cluster. The operator repairs some of them.
pub(super) struct Faults<'a> {
    pub cluster: &'a mut Cluster,
    pub operator: &'a mut Operator,
}

type BeginFault<'a> = fn(&mut Faults<'a>);

impl Faults<'_> {
    /// Starts the fault schedule, unless the run has no faults.
    pub(super) fn start_schedule(&mut self) {
        let Cluster { env, has_schedule, .. } = &mut *self.cluster;
        if env.config.fault_interval != Duration::ZERO && !std::mem::replace(has_schedule, true) {
            env.after(Duration::from_millis(1), Event::World(WorldEvent::NextFault));
        }
    }

    /// Begins the next fault, and schedules the one after it.
    pub(super) fn next(&mut self) {
        if !self.cluster.has_schedule {
            return;
        }
        self.start_on_lost_disks();
        self.begin_one();
        let env = &mut self.cluster.env;
        let wait = env.random.time(Duration::from_millis(1), env.config.fault_interval);
        env.after(wait, Event::World(WorldEvent::NextFault));
    }

    fn begin_one(&mut self) {
        let FaultMix { processes, network, disks, losses, clocks, members } = self.cluster.env.config.fault_mix;
        let kinds: [(u64, BeginFault); 6] = [
            (processes, Self::begin_process_fault),
            (network, Self::begin_network_fault),
            (disks, Self::begin_disk_fault),
            (losses, Self::lose_something),
            (clocks, Self::begin_clock_fault),
            (members, |faults| faults.operator.stage_something(faults.cluster)),
        ];
        let all: u64 = kinds.iter().map(|(weight, _)| weight).sum();
        if all == 0 || self.cluster.env.config.faults_max <= self.cluster.faults {
            return;
        }
        let mut drawn = self.cluster.env.random.below(all);
        for (weight, begin) in kinds {
            if drawn < weight {
                return begin(self);
            }
            drawn -= weight;
        }
    }

    /// Starts a node that does not run. The operator replaces it if its disk is damaged.
    pub(super) fn start(&mut self, at: NodeIndex) {
        if !self.cluster.start(at) {
            self.operator.replace(at);
        }
    }

    /// A node that runs.
    fn some_node(&mut self) -> Option<NodeIndex> {
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        let alive: Vec<NodeIndex> = env.alive().into_iter().filter(|at| nodes[*at].paused.is_none()).collect();
        (!alive.is_empty()).then(|| alive[env.random.index(alive.len())])
    }

    fn begin_process_fault(&mut self) {
        let Some(at) = self.some_node() else { return };
        let is_down = |node: &&Node| !node.is_gone && (!node.is_alive() || node.paused.is_some());
        let down = self.cluster.nodes.iter().filter(is_down).count();
        if DOWN_MAX <= down && !self.cluster.env.random.per_mille(100) {
            return;
        }
        match self.cluster.env.random.below(21) {
            0..6 => {
                self.cluster.begin_fault(at, Point::Crash);
                self.cluster.end(at, false);
            }
            6..12 => {
                self.cluster.begin_fault(at, Point::PowerLoss);
                self.cluster.end(at, true);
            }
            12..18 => {
                let part = match self.cluster.env.random.below(4) {
                    0 => Part::Control,
                    1 => Part::Core(self.some_core(at)),
                    _ => Part::All,
                };
                self.cluster.pause(at, part);
                return self.cluster.end_fault_after(5, 4_000, FaultEnd::Resume(at));
            }
            18..20 => {
                self.cluster.begin_fault(at, Point::Restart);
                self.cluster.stop(at);
            }
            _ => return self.restart_next(0),
        }
        self.cluster.end_fault_after(5, 4_000, FaultEnd::Restart(at));
    }

    /// A step of a rolling restart: stops the next running node, beginning with this one.
    fn restart_next(&mut self, from: NodeIndex) {
        let Cluster { env, nodes, .. } = &*self.cluster;
        let is_next = |at: &NodeIndex| from <= *at && nodes[*at].paused.is_none();
        let Some(at) = env.alive().into_iter().find(is_next) else { return };
        self.cluster.begin_fault(at, Point::Rolling);
        self.cluster.stop(at);
        self.cluster.end_fault_after(5, 1_000, FaultEnd::RollingRestart(at));
    }

    fn some_core(&mut self, at: NodeIndex) -> CoreId {
        let count = self.cluster.nodes[at].cores.count;
        CoreId(u16::try_from(self.cluster.env.random.below(count.into())).expect("a core of the node"))
    }

    fn two_nodes(&mut self) -> Option<(NodeIndex, NodeIndex)> {
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        let all: Vec<NodeIndex> = (0..nodes.len()).filter(|at| !nodes[*at].is_gone).collect();
        if all.len() < 2 {
            return None;
        }
        let one = env.random.index(all.len());
        let other = (one + 1 + env.random.index(all.len() - 1)) % all.len();
        Some((all[one], all[other]))
    }

    fn begin_network_fault(&mut self) {
        let Some((one, other)) = self.two_nodes() else { return };
        match self.cluster.env.random.below(10) {
            0 | 1 => self.cut(vec![(one, other)], one, Point::CutOneWay),
            2 | 3 => self.cut(vec![(one, other), (other, one)], one, Point::CutTwoWays),
            4 => {
                let others = (0..self.cluster.nodes.len()).filter(|at| *at != one);
                let links = others.flat_map(|at| [(one, at), (at, one)]).collect();
                self.cut(links, one, Point::Isolated);
            }
            5 => {
                self.cluster.begin_fault(one, Point::SlowLink);
                self.cluster.disturb(other);
                let env = &mut self.cluster.env;
                let by = env.random.time(Duration::from_millis(1), Duration::from_millis(3_000));
                env.network.slow.insert((one, other), by);
                self.cluster.end_fault_after(10, 3_000, FaultEnd::Reconnect(vec![(one, other)]));
            }
            6 => {
                self.cluster.begin_fault(one, Point::FullLink);
                self.cluster.disturb(other);
                self.cluster.env.network.clogged.insert((one, other));
                self.cluster.end_fault_after(10, 2_000, FaultEnd::Reconnect(vec![(one, other)]));
            }
            7 => {
                self.cluster.begin_fault(one, Point::Reset);
                let env = &mut self.cluster.env;
                env.break_connections(one);
                env.alive().into_iter().for_each(|at| env.link(one, at));
            }
            _ => self.disturb_network(),
        }
    }

    fn cut(&mut self, links: Vec<(NodeIndex, NodeIndex)>, at: NodeIndex, fault: Point) {
        self.cluster.begin_fault(at, fault);
        links.iter().for_each(|(_, other)| self.cluster.disturb(*other));
        self.cluster.env.network.cut.extend(links.iter().copied());
        self.cluster.end_fault_after(20, 4_000, FaultEnd::Reconnect(links));
    }

    /// Some messages between all nodes are lost, late or doubled for a while.
    fn disturb_network(&mut self) {
        let env = &mut self.cluster.env;
        env.coverage.hit(Point::MessageFaults);
        env.checker.model.disturb_all(env.now);
        let (lost, late, doubled) = env.config.message_faults;
        env.network.lost = env.random.below(lost + 1);
        env.network.late = env.random.below(late + 1);
        env.network.doubled = env.random.below(doubled + 1);
        env.network.lateness = env.random.time(Duration::from_millis(1), Duration::from_millis(800));
        self.cluster.end_fault_after(50, 3_000, FaultEnd::CalmNetwork);
    }

    fn begin_disk_fault(&mut self) {
        let Some(at) = self.some_node() else { return };
        match self.cluster.env.random.below(12) {
            0 | 1 => self.slow_disk(at, Duration::from_millis(400)),
            2 | 3 => self.slow_all_disks(),
            4..7 => {
                self.cluster.begin_fault(at, Point::FullDisk);
                self.cluster.nodes[at].store.is_full = true;
                self.cluster.end_fault_after(20, 3_000, FaultEnd::FreeDisk(at));
            }
            7 | 8 => {
                self.cluster.begin_fault(at, Point::SlowNode);
                let env = &mut self.cluster.env;
                env.endpoints[at].lag = env.random.time(Duration::from_millis(1), Duration::from_millis(300));
                self.cluster.end_fault_after(20, 2_000, FaultEnd::SpeedUp(at));
            }
            9 => {
                self.cluster.begin_fault(at, Point::StoreHang);
                self.cluster.nodes[at].store.hangs = true;
                self.cluster.env.checker.model.nodes[at].has_hung_store = true;
                self.cluster.end_fault_after(2_000, 20_000, FaultEnd::SpeedUp(at));
            }
            10 => {
                self.cluster.begin_fault(at, Point::WrongTree);
                self.cluster.end(at, false);
                let Cluster { env, nodes, .. } = &mut *self.cluster;
                nodes[at].change_tree(env);
                self.cluster.end_fault_after(5, 500, FaultEnd::Restart(at));
            }
            _ => {
                self.cluster.begin_fault(at, Point::BrokenLog);
                let core = self.some_core(at);
                self.cluster.nodes[at].break_log(core);
                // The operator restarts a node that reports a failed log.
                self.cluster.end_fault_after(500, 3_000, FaultEnd::Restart(at));
            }
        }
    }

    fn slow_disk(&mut self, at: NodeIndex, most: Duration) {
        self.cluster.begin_fault(at, Point::SlowDisk);
        self.cluster.nodes[at].store.lag = self.cluster.env.random.time(Duration::from_millis(1), most);
        self.cluster.end_fault_after(20, 2_000, FaultEnd::SpeedUp(at));
    }

    /// All disks are slow, as if they shared a storage system. The operator may change the cluster meanwhile.
    fn slow_all_disks(&mut self) {
        self.cluster.env.alive().into_iter().for_each(|at| self.slow_disk(at, Duration::from_secs(1)));
        if 0 < self.cluster.env.config.fault_mix.members {
            self.operator.stage_something(self.cluster);
        }
    }

    fn begin_clock_fault(&mut self) {
        let Some(at) = self.some_node() else { return };
        let env = &mut self.cluster.env;
        let mut drawn = |most: i64| env.random.below(2 * most.unsigned_abs()).cast_signed() - most;
        let (off_ms, drift_ppm) = (drawn(HOUR_MS), drawn(DRIFT_PPM_MAX));
        if env.random.per_mille(500) {
            env.endpoints[at].clock.jump(off_ms);
            self.cluster.begin_fault(at, Point::ClockJump);
        } else {
            env.endpoints[at].clock.drift(env.now, drift_ppm);
            self.cluster.begin_fault(at, Point::ClockDrift);
        }
    }

    /// Loses one copy of the data. The others must exist, so the cluster must have come to rest since the last loss.
    fn lose_something(&mut self) {
        if 0 < self.cluster.env.checker.model.losses || self.operator.is_replacing() {
            return;
        }
        let Some(at) = self.some_node() else { return };
        if self.cluster.env.alive().len() < 3 {
            return;
        }
        let Cluster { env, nodes, .. } = &mut *self.cluster;
        match env.random.below(5) {
            0 if nodes[at].flip_bit(env) => {
                self.cluster.begin_fault(at, Point::BitFlip);
                self.cluster.end(at, false);
                self.cluster.end_fault_after(5, 500, FaultEnd::Restart(at));
            }
            4 if nodes[at].damage_block(env) => {
                self.cluster.begin_fault(at, Point::BlockDamage);
                self.cluster.end_fault_after(500, 4_000, FaultEnd::Restart(at));
            }
            0 | 4 => return,
            1 => {
                self.cluster.begin_fault(at, Point::DiskLost);
                self.cluster.lose_disk(at);
                self.operator.replace(at);
            }
            _ => {
                self.silence(at);
                self.operator.remove(at);
            }
        }
        self.cluster.env.checker.model.losses += 1;
    }

    /// Silences a node, which the operator then removes. The node may only be paused: when it continues, it does not
    /// know that it was removed. If only its control thread is paused, its cores still respond.
    fn silence(&mut self, at: NodeIndex) {
        match self.cluster.env.random.below(4) {
            0 => {
                self.cluster.begin_fault(at, Point::Crash);
                self.cluster.end(at, false);
            }
            1 => self.cluster.pause(at, Part::All),
            _ => self.cluster.pause(at, Part::Control),
        }
    }

    /// Starts each node that has lost its disk, with the list of the nodes that founded the cluster. Sometimes the
    /// network of the node is not up yet. Even if no node of the list answers, it must not found a second cluster.
    fn start_on_lost_disks(&mut self) {
        let founders = self.cluster.env.config.nodes;
        for at in 0..founders {
            let Cluster { env, nodes, .. } = &mut *self.cluster;
            let node = &nodes[at];
            if node.is_gone || node.is_alive() || node.has_joined() {
                continue;
            }
            let has_network = !env.random.per_mille(OFFLINE_PER_MILLE);
            let cut = &env.network.cut;
            let is_cut = |other: NodeIndex| cut.contains(&(at, other)) || cut.contains(&(other, at));
            let answers = |other: &NodeIndex| has_network && nodes[*other].is_well() && !is_cut(*other);
            let others: Vec<NodeIndex> = (0..founders).filter(|other| *other != at).collect();
            if others.iter().any(answers) {
                // The node finds its cluster, which refuses it until an operator replaces it.
                continue;
            }
            if node.candidate().decide(&vec![None; others.len()]) == Decision::Bootstrap {
                let what = format!("n{at} founds a second cluster on its empty disk");
                env.checker.report(env.now, "one_cluster", what);
            }
        }
    }

    pub(super) fn end_fault(&mut self, end: FaultEnd) {
        match end {
            FaultEnd::Restart(at) => self.restart(at),
            FaultEnd::RollingRestart(at) => {
                self.restart(at);
                if self.cluster.has_schedule {
                    self.restart_next(at + 1);
                }
            }
            FaultEnd::Resume(at) => self.resume(at),
            FaultEnd::Reconnect(links) => links.into_iter().for_each(|(from, to)| self.reconnect(from, to)),
            FaultEnd::FreeDisk(at) => {
                self.cluster.nodes[at].store.is_full = false;
                self.cluster.disturb(at);
            }
            FaultEnd::SpeedUp(at) => {
                let store = &mut self.cluster.nodes[at].store;
                (store.lag, store.hangs) = (Duration::ZERO, false);
                self.cluster.env.checker.model.nodes[at].has_hung_store = false;
                self.cluster.env.endpoints[at].lag = Duration::ZERO;
                self.cluster.disturb(at);
            }
            FaultEnd::CalmNetwork => {
                let env = &mut self.cluster.env;
                (env.network.lost, env.network.late, env.network.doubled) = (0, 0, 0);
                env.checker.model.disturb_all(env.now);
            }
        }
    }

    fn restart(&mut self, at: NodeIndex) {
        // An operator restarts a node that reports a failed log or damage.
        let node = &self.cluster.nodes[at];
        if node.has_failed() || !node.store.damaged.is_empty() {
            self.cluster.end(at, false);
        }
        if self.cluster.nodes[at].has_joined() && !self.operator.keeps_down(at) {
            self.start(at);
        }
    }

    fn resume(&mut self, at: NodeIndex) {
        if !self.cluster.nodes[at].is_gone || self.cluster.removed().all(|removed| removed != at) {
            return self.cluster.resume(at);
        }
        // The operator promises that a removed node does not continue before it has left the layout.
        if self.cluster.has_schedule {
            return self.cluster.end_fault_after(10, 500, FaultEnd::Resume(at));
        }
        self.cluster.end(at, false);
        let env = &mut self.cluster.env;
        env.checker.model.lose_disk(env.now, at);
    }

    fn reconnect(&mut self, from: NodeIndex, to: NodeIndex) {
        let network = &mut self.cluster.env.network;
        network.cut.remove(&(from, to));
        network.clogged.remove(&(from, to));
        network.slow.remove(&(from, to));
        self.cluster.env.link(from, to);
        self.cluster.disturb(from);
        self.cluster.disturb(to);
    }

    /// All faults end, and no new ones begin.
    pub(super) fn end_all(&mut self) {
        self.cluster.has_schedule = false;
        self.cluster.nodes.iter_mut().for_each(Node::keep_log);
        self.cluster.env.note(|_| "-- all faults end".to_owned());
        self.cluster.env.network = Network::default();
        let nodes = self.cluster.nodes.len();
        for at in 0..nodes {
            self.end_fault(FaultEnd::FreeDisk(at));
            self.end_fault(FaultEnd::SpeedUp(at));
            self.end_fault(FaultEnd::Resume(at));
            self.end_fault(FaultEnd::Restart(at));
            // A log write in flight may still fail.
            self.cluster.end_fault_after(1_000, 3_000, FaultEnd::Restart(at));
        }
        for (one, other) in (0..nodes).flat_map(|one| (0..one).map(move |other| (one, other))) {
            self.cluster.env.link(one, other);
        }
    }
}
