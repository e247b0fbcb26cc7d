//! The simulated cluster: nodes, their disks and the network between them, driven by one event queue on virtual time.
//!
//! ```text
//!   env        virtual time, randomness, the event queue, the checker and the trace
//!   network    message latency, bandwidth, loss, duplication and partitions
//!   races      delays of garbage collection, during which clients use its keys
//!   clock      the clocks of a node, which drift and jump
//!   node       a disk, and a process while the node is running
//!     worker     one shard and its storage engine, with events in place of `runtime`
//!     control    membership, with events in place of `control`
//!     disk       the WAL and the LSM tree, which outlive the process
//! ```
//! Production code encodes and decodes every byte that goes over the network, to the WAL or into the LSM tree.

mod clock;
mod env;
mod network;
mod races;
mod disk;
mod worker;
mod control;
mod node;

use std::sync::Arc;
use std::time::Duration;

use sloop_replication::ring::View;
use sloop_wire::ring::ShardMap;

use self::clock::Suspend;
use self::env::Endpoint;
pub(super) use self::env::{Env, NetworkFaults, Slowdown};
use self::network::LINK_TIMEOUT;
use self::node::Pause;
pub(super) use self::node::{DiskImage, PauseScope, SimNode};
use crate::checker::Observation;
use crate::checker::model::NodeModel;
use crate::coverage::CoveragePoint;
use crate::event::{CoreEvent, Event, FaultEnd, MembersEvent, NodeIndex, WorldEvent};
use crate::rng::SimRng;
use crate::run_config::RunConfig;
use crate::trace::Trace;

/// All nodes of a run, and their environment.
pub(super) struct Cluster {
    pub env: Env,
    /// All nodes, including those that have been removed.
    pub nodes: Vec<SimNode>,
    /// Whether new faults are still being injected.
    pub is_injecting_faults: bool,
    /// Number of active faults.
    pub active_faults: usize,
    /// Whether faults outlast their time, and the operator is away.
    pub are_faults_permanent: bool,
    /// Number of nodes that have lost data since the cluster was last quiescent.
    pub losses: u8,
}

impl Cluster {
    pub(super) fn new(rng: SimRng, config: RunConfig, trace: Trace) -> Cluster {
        Cluster {
            env: Env::new(rng, config, trace),
            nodes: Vec::new(),
            is_injecting_faults: false,
            active_faults: 0,
            are_faults_permanent: false,
            losses: 0,
        }
    }

    /// Adds a node that is not running yet.
    pub(super) fn add_node(&mut self) -> NodeIndex {
        let index = self.nodes.len();
        let name = format!("n{index}");
        let max_cores = self.env.config.cores;
        let count = u16::try_from(self.env.rng.between(1, max_cores.into())).expect("a few cores");
        let cores = ShardMap { count, salt: self.env.rng.next_u64() };
        let node = SimNode::new(index, &name, cores, &mut self.env);
        self.env.endpoints.push(Endpoint::new(node.id(), cores));
        self.env.checker.model.nodes.push(NodeModel::new(node.id(), cores));
        self.nodes.push(node);
        index
    }

    /// Starts a node unless it is running or removed. Returns false if its WAL is corrupt, in which case the disk
    /// counts as lost and the operator must replace the node.
    #[must_use]
    pub(super) fn start(&mut self, index: NodeIndex) -> bool {
        let Cluster { env, nodes, .. } = self;
        let node = &mut nodes[index];
        if node.is_running() || node.is_removed {
            return true;
        }
        env.log(|_| format!("n{index} starts"));
        let Err(error) = node.start(env) else { return true };
        env.log(|_| format!("n{index} does not start: {error}"));
        if !node.has_bit_flip {
            env.checker.report(
                env.now,
                "restart",
                format!("n{index} reports corruption that was not injected: {error}"),
            );
            return true;
        }
        env.coverage.hit(CoveragePoint::Corruption);
        self.lose_disk(index);
        false
    }

    /// Kills a node's process. If `loses_power` is set, some writes in flight are lost.
    pub(super) fn kill(&mut self, index: NodeIndex, loses_power: bool) {
        self.nodes[index].kill(loses_power, &mut self.env);
    }

    /// Shuts a node down gracefully.
    pub(super) fn stop(&mut self, index: NodeIndex) {
        self.nodes[index].stop(&mut self.env);
    }

    /// Kills a node and destroys its disk.
    pub(super) fn lose_disk(&mut self, index: NodeIndex) {
        self.kill(index, true);
        self.nodes[index].lose_disk(&mut self.env);
        self.env.checker.model.lose_disk(self.env.now, index);
    }

    /// Reverts the memory and the disk of an idle node to `snapshot`, which is a replay of this run up to an earlier
    /// time. The node's clocks are not set back.
    #[cfg(test)]
    pub(super) fn revert(&mut self, index: NodeIndex, mut snapshot: Cluster) {
        self.nodes[index] = snapshot.nodes.swap_remove(index);
        let (now, model) = (self.env.now, &mut self.env.checker.model);
        model.lose_disk(now, index);
        model.nodes[index] = NodeModel {
            reverted_at: Some(now),
            interrupted_at: now,
            lost_data_at: now,
            ..snapshot.env.checker.model.nodes.swap_remove(index)
        };
        self.record_fault(index);
        self.env.revert_events(index, snapshot.env);
        self.env.break_connections(index);
    }

    /// Pauses a node or one of its threads. Its events are queued until it resumes.
    pub(super) fn pause(&mut self, index: NodeIndex, scope: PauseScope) {
        let fault = match scope {
            PauseScope::All => CoveragePoint::Pause,
            PauseScope::Control => CoveragePoint::ControlPause,
            PauseScope::Worker(_) => CoveragePoint::CorePause,
        };
        self.start_fault(index, fault);
        self.start_pause(index, Pause { scope, queued: Vec::new(), suspend: None });
    }

    /// Suspends a node's machine. Until it resumes, its monotonic clock stands still and it receives no gossip.
    pub(super) fn suspend(&mut self, index: NodeIndex, stops_wall_clock: bool) {
        if stops_wall_clock {
            self.env.checker.on_stopped_wall_clock(index);
        }
        self.start_fault(index, if stops_wall_clock { CoveragePoint::WallClockStop } else { CoveragePoint::Suspend });
        self.env.checker.history.have_clocks_stopped = true;
        let suspend = Some(Suspend { since: self.env.now, stops_wall_clock });
        self.start_pause(index, Pause { scope: PauseScope::All, queued: Vec::new(), suspend });
    }

    fn start_pause(&mut self, index: NodeIndex, pause: Pause) {
        self.nodes[index].paused = Some(pause);
        self.env.checker.model.nodes[index].is_paused = true;
        self.env.schedule(LINK_TIMEOUT, Event::World(WorldEvent::CheckLinks(index)));
    }

    /// Fails the requests to a node with a paused worker, as links do when they see no progress.
    pub(super) fn check_links(&mut self, index: NodeIndex) {
        if self.nodes[index].paused.as_ref().is_some_and(|paused| paused.scope != PauseScope::Control) {
            self.env.break_connections(index);
            self.env.schedule(LINK_TIMEOUT, Event::World(WorldEvent::CheckLinks(index)));
        }
    }

    pub(super) fn resume(&mut self, index: NodeIndex) {
        if self.nodes[index].paused.as_ref().is_some_and(|paused| paused.scope != PauseScope::Control) {
            for (core, shard) in self.nodes[index].shards() {
                self.env.checker.observe(self.env.now, &Observation::Resuming { node: index, core, shard });
            }
        }
        self.record_fault(index);
        let model = &mut self.env.checker.model.nodes[index];
        model.is_paused = false;
        model.resumed_at = self.env.now;
        let Some(mut paused) = self.nodes[index].paused.take() else { return };
        if let Some(suspend) = paused.suspend {
            model.clock_stopped_until = Some(self.env.now);
            self.env.endpoints[index].clock.on_suspended(self.env.now, suspend);
            paused.queued.retain(|event| !matches!(event, Event::Members(_, _, MembersEvent::Packet(..))));
        }
        let was_removed = if self.nodes[index].is_removed { ", and was removed" } else { "" };
        self.env.log(|_| format!("-- n{index}: continues{was_removed}"));
        let is_timer = |event: &Event| matches!(event, Event::Core(_, CoreEvent::Tick(_) | CoreEvent::Timers(_)));
        let (timers, others): (Vec<Event>, Vec<Event>) = paused.queued.into_iter().partition(is_timer);
        // Like a real worker, read all responses in the sockets before firing timers.
        for event in others.into_iter().chain(timers) {
            self.env.schedule(Duration::ZERO, event);
        }
    }

    /// Delays every message to a node by `lag`. Zero ends the fault.
    pub(super) fn slow_down(&mut self, index: NodeIndex, lag: Duration) {
        self.env.endpoints[index].extra_latency = lag;
        self.record_fault(index);
        let now = self.env.now;
        self.env.checker.model.slow = if lag.is_zero() { None } else { Some((index, now)) };
    }

    /// Returns the links into and out of a node's region.
    pub(super) fn links_of_region(&self, node: NodeIndex) -> Vec<(NodeIndex, NodeIndex)> {
        let region_of = |index| self.env.config.regions.map(|regions| regions.region_of(index));
        let (inside, outside): (Vec<_>, Vec<_>) =
            (0..self.nodes.len()).partition(|index| region_of(*index) == region_of(node));
        inside.iter().flat_map(|&near| outside.iter().flat_map(move |&far| [(near, far), (far, near)])).collect()
    }

    pub(super) fn start_fault(&mut self, index: NodeIndex, fault: CoveragePoint) {
        self.env.coverage.hit(fault);
        self.record_fault(index);
        self.env.log(|_| format!("-- n{index}: {}", fault.name()));
    }

    /// Records that a fault affects this node.
    pub(super) fn record_fault(&mut self, index: NodeIndex) {
        let now = self.env.now;
        self.env.checker.model.record_fault(now, index);
    }

    /// Records that the current faults are permanent. The model knows only when faults start and end, and would
    /// otherwise soon take the cluster for healthy.
    pub(super) fn record_permanent_faults(&mut self) {
        self.env.checker.model.record_global_fault(self.env.now + Duration::from_secs(3_600));
    }

    pub(super) fn end_fault_after(&mut self, min_ms: u64, max_ms: u64, end: FaultEnd) {
        let (min, max) = (Duration::from_millis(min_ms), Duration::from_millis(max_ms));
        let wait = self.env.rng.duration(min, max.min(2 * min + self.env.config.max_fault_time));
        self.active_faults += 1;
        self.env.schedule(wait, Event::World(WorldEvent::EndFault(end)));
    }

    /// Delivers an event to a node, or queues it while the node is paused.
    pub(super) fn on_event(&mut self, index: NodeIndex, event: Event) {
        if let Some(Slowdown::CpuQuota { period, core }) = self.env.endpoints[index].slowdown
            && core.is_none_or(|core| matches!(event, Event::Core(addr, _) if addr.core == core))
        {
            let elapsed = Duration::from_micros(self.env.now.0 % period.as_micros() as u64);
            if elapsed < period * 4 / 5 {
                return self.env.schedule(period * 4 / 5 - elapsed, event);
            }
        }
        let node = &mut self.nodes[index];
        match &mut node.paused {
            Some(paused) if paused.delays(&event) => paused.queued.push(event),
            _ => node.on_event(event, &mut self.env),
        }
    }

    /// Returns the nodes in the layout that are running or may restart.
    pub(super) fn members(&self) -> Vec<NodeIndex> {
        let Some(newest) = self.newest_view() else { return vec![] };
        let is_member =
            |index: &NodeIndex| !self.nodes[*index].is_removed && newest.layout.contains(self.env.endpoints[*index].id);
        (0..self.nodes.len()).filter(is_member).collect()
    }

    /// Returns whether a node has lost no data, or has restored it.
    pub(super) fn has_its_data(&self, index: NodeIndex) -> bool {
        let (node, model) = (&self.nodes[index], &self.env.checker.model.nodes[index]);
        let is_recovering = model.lost_data_at.0 > 0 && node.stats().any(|stats| stats.partitions_recovering > 0);
        let is_replaced =
            node.view().is_none_or(|view| view.layout.contains(view.me) && !view.has_data(&view.layout, view.me));
        node.store.corrupt_keys.is_empty()
            && node.store.rebuilding.is_empty()
            && model.missing.is_empty()
            && !is_recovering
            && !is_replaced
    }

    /// Returns whether a removed node is still in a layout or a member table.
    pub(super) fn has_pending_removal(&self) -> bool {
        self.removed().next().is_some()
    }

    /// Returns whether the layout still has the old data directory of a node that has rejoined with an empty disk.
    pub(super) fn has_lost_data(&self) -> bool {
        let Some(layout) = self.newest_view().and_then(|view| view.write_layouts().last()) else { return false };
        let has_rejoined = |index: &NodeIndex| !self.nodes[*index].is_removed && self.nodes[*index].has_joined();
        (0..self.nodes.len()).filter(has_rejoined).any(|index| {
            let (id, data_dir_id) = (self.env.endpoints[index].id, self.nodes[index].data_dir_id);
            layout.nodes().iter().any(|placed| placed.id == id && placed.data_dir_id != data_dir_id)
        })
    }

    /// Returns the removed nodes that are still in a current or pending layout, or in another node's member table.
    pub(super) fn removed(&self) -> impl Iterator<Item = NodeIndex> {
        (0..self.nodes.len())
            .filter(|index| self.nodes[*index].is_removed && (self.is_in_layout(*index) || self.is_known(*index)))
    }

    /// Returns whether another node counts this one as a member.
    fn is_known(&self, index: NodeIndex) -> bool {
        let id = self.env.endpoints[index].id;
        let mut views = self.nodes.iter().filter(|node| node.is_running()).filter_map(|node| node.view());
        let is_member = |view: &Arc<View>| view.member(id).is_some_and(|member| !member.is_removed);
        views.any(|view| view.me != id && is_member(view))
    }

    /// Returns whether a node is in the layout, or in either layout of a change.
    pub(super) fn is_in_layout(&self, index: NodeIndex) -> bool {
        self.newest_view()
            .is_some_and(|view| view.write_layouts().any(|layout| layout.contains(self.env.endpoints[index].id)))
    }

    /// Returns whether a layout change is in progress on any running node.
    pub(super) fn is_changing(&self) -> bool {
        self.nodes
            .iter()
            .filter(|node| node.is_running())
            .filter_map(|node| node.view())
            .any(|view| view.change.is_some())
    }

    /// Returns the newest view that any node has.
    fn newest_view(&self) -> Option<&View> {
        let views = self.env.checker.model.nodes.iter().filter_map(|node| node.view.as_deref());
        // A node that was lost during a layout change never learns that the change has ended, so prefer views without
        // one.
        views.max_by_key(|view| (view.newest_layout_id().number, view.layout.id().number, view.change.is_none()))
    }
}
