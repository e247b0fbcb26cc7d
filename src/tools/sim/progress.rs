//! The phase in which the operator changes the layout while a fault lasts.
//!
//! One fault starts in a quiescent cluster, and does not end. The requests and barriers that succeed despite it must go
//! on succeeding after a commit, however long the transfers take. The change must then finish, or else be cancelled if
//! it needs a link that is cut.

use std::time::Duration;

use sloop_replication::ring::{LayoutChange, View};
use sloop_wire::message::RequestOptions;
use sloop_wire::ring::Partition;

use crate::consumer::{Consumer, Wait};
use crate::coverage::CoveragePoint;
use crate::event::NodeIndex;
use crate::liveness;
use crate::operator::Goal;
use crate::world::World;

/// Time limit for a barrier before the commit. One that takes longer need not succeed during the change.
const BASELINE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time limit for a barrier during the change, a commit or a cancellation.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Number of rounds of barriers. The first runs while the transfers are held, and the others meet the later steps.
const BARRIER_ROUNDS: usize = 5;

/// Number of batches of requests after which the change must have finished, and the pause after each.
const MAX_BATCHES: usize = 30;
const BATCH_INTERVAL: Duration = Duration::from_millis(700);

/// Range of the latency that a slow disk adds to each fsync.
const FSYNC_DELAY: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(300));

/// The faults of a phase.
#[derive(Debug, Default)]
struct Outage {
    dead: Vec<NodeIndex>,
    /// The ends of the cut link. The first counts as faulty, so that all healthy nodes reach each other.
    cut: Option<[NodeIndex; 2]>,
    slow: Option<NodeIndex>,
}

/// Injects a fault, changes the layout, and ends the fault. Returns what has failed to happen in time.
pub(super) fn change_layout_during_a_fault(world: &mut World) -> Result<(), String> {
    let outage = Outage::inject(world);
    world.cluster.record_permanent_faults();
    world.run(world.cluster.env.config.quiet_period());
    outage.require_requests(world);
    let mut waits = vec![Wait::Barrier, Wait::Proof];
    // A catch-up that passes although some keys cannot be read has merely met none of them.
    waits.retain(|wait| *wait != Wait::Proof || !outage.blocks_reads(world));
    waits.retain(|wait| passes(world, *wait, u64::MAX, BASELINE_TIMEOUT));

    let before = newest_layout(world);
    world.cluster.env.network.holds_transfers = true;
    outage.stage_change(world);
    let is_committed = |world: &World| views(world).all(|view| view.newest_layout_id().number > before);
    world.wait(TIMEOUT, is_committed).ok_or_else(|| format!("no change starts with {outage:?}"))?;
    outage.require_requests(world);
    for _ in 0..BARRIER_ROUNDS {
        if !has_ended(world, before) {
            for &wait in &waits {
                outage.require_barrier(world, wait)?;
            }
        }
        world.cluster.env.network.holds_transfers = false;
    }
    for _ in 0..MAX_BATCHES {
        if has_ended(world, before) || !world.run(BATCH_INTERVAL) {
            break;
        }
        outage.require_requests(world);
    }
    if outage.blocks_transfers(world) {
        let member = outage.healthy(world)[0];
        world.operator.cancel_at(member, Duration::ZERO, &mut world.cluster);
        let _elapsed = world.wait(TIMEOUT, |world| has_ended(world, before));
    }
    if !has_ended(world, before) {
        let steps = Vec::from_iter(views(world).map(|view| view.change.as_ref().map(|change| change.step)));
        return Err(format!("the change is stuck at {steps:?} with {outage:?}"));
    }
    world.faults().end_all();
    Ok(())
}

impl Outage {
    fn inject(world: &mut World) -> Outage {
        let cluster = &mut world.cluster;
        let mut members = cluster.members();
        let replication = cluster.env.config.replication;
        let spares = members.len() - usize::from(replication.n);
        let kind = cluster.env.rng.below(8);
        let mut pick = || members.swap_remove(cluster.env.rng.index(members.len()));
        let outage = match kind {
            0 => Outage::default(),
            1 => Outage { slow: Some(pick()), ..Outage::default() },
            2 | 3 => Outage { cut: Some([pick(), pick()]), ..Outage::default() },
            4 => Outage { cut: Some([pick(), pick()]), dead: vec![pick()], slow: None },
            5 | 6 if spares >= 2 => Outage { dead: vec![pick(), pick()], ..Outage::default() },
            _ => Outage { dead: vec![pick()], ..Outage::default() },
        };
        for &index in &outage.dead {
            cluster.start_fault(index, CoveragePoint::Crash);
            cluster.kill(index, false);
        }
        if let Some([a, b]) = outage.cut {
            cluster.start_fault(a, CoveragePoint::CutTwoWays);
            cluster.env.network.cut.extend([(a, b), (b, a)]);
        }
        if let Some(index) = outage.slow {
            cluster.start_fault(index, CoveragePoint::SlowDisk);
            cluster.nodes[index].store.fsync_delay = cluster.env.rng.duration(FSYNC_DELAY.0, FSYNC_DELAY.1);
        }
        cluster.env.log(|_| format!("-- until the change has ended: {outage:?}"));
        outage
    }

    /// Has the operator remove or replace the dead nodes, or make any other change if there are none.
    fn stage_change(&self, world: &mut World) {
        let World { cluster, operator, .. } = world;
        let members = cluster.members();
        let can_shrink = members.len() > usize::from(cluster.env.config.replication.n);
        let member = cluster.env.rng.pick(&members);
        match (&self.dead[..], cluster.env.rng.below(4)) {
            (&[dead], kind) if kind == 0 || !can_shrink => {
                cluster.lose_disk(dead);
                operator.replace(dead);
            }
            ([], 0) if can_shrink => operator.schedule(Goal::Leave(member)),
            ([], 1) => operator.schedule(Goal::Weight(member, 4)),
            ([], _) => {
                for _ in 0..cluster.env.rng.between(1, 3) {
                    operator.schedule(Goal::Join(cluster.add_node()));
                }
            }
            (dead, _) => {
                for &index in dead {
                    operator.remove(index);
                }
            }
        }
        operator.wake(&mut cluster.env);
    }

    fn healthy(&self, world: &World) -> Vec<NodeIndex> {
        let mut nodes = world.cluster.members();
        let joining = (0..world.cluster.nodes.len()).filter(|index| !nodes.contains(index));
        let joining = Vec::from_iter(joining.filter(|index| world.cluster.is_in_layout(*index)));
        nodes.extend(joining);
        let faulty = [self.cut.map(|[end, _]| end), self.slow];
        nodes.retain(|index| world.cluster.nodes[*index].is_healthy() && !faulty.contains(&Some(*index)));
        nodes
    }

    fn require_requests(&self, world: &mut World) {
        let healthy = self.healthy(world);
        liveness::require_success(world, &healthy, &self.dead, RequestOptions::default().timeout());
    }

    /// Requires a barrier to pass under load, and to wait for no node that has been removed.
    fn require_barrier(&self, world: &mut World, wait: Wait) -> Result<(), String> {
        let has_passed = passes(world, wait, u64::MAX, TIMEOUT);
        let awaited = std::mem::take(&mut consumer(world).awaited);
        if let Some(node) = world.cluster.nodes.iter().find(|node| node.is_removed && awaited.contains(&node.name)) {
            return Err(format!("a {wait:?} waits for {}, which has been removed", node.name));
        }
        if has_passed { Ok(()) } else { Err(format!("a {wait:?} waits for {awaited:?} in a change with {self:?}")) }
    }

    /// Returns whether the ends of the cut link are the only replicas that are left of some partition.
    fn blocks_reads(&self, world: &World) -> bool {
        let Some((ends, view)) = self.cut.zip(views(world).next()) else { return false };
        (0..view.layout.partitions()).any(|partition| {
            let replicas = view.layout.replicas(Partition(partition));
            let indexes = replicas.filter_map(|node| world.cluster.env.index_of(node));
            let live = Vec::from_iter(indexes.filter(|index| !self.dead.contains(index)));
            live.len() == ends.len() && live.iter().all(|index| ends.contains(index))
        })
    }

    /// Returns whether one end of the cut link has to copy a partition from the other.
    fn blocks_transfers(&self, world: &World) -> bool {
        let change = views(world).find_map(|view| view.change.as_deref());
        let Some((ends, LayoutChange { current, pending, .. })) = self.cut.zip(change) else { return false };
        let [a, b] = ends.map(|index| world.cluster.nodes[index].id());
        let copies = |to, from, partition| {
            pending.is_replica(to, partition)
                && !current.is_replica(to, partition)
                && current.is_replica(from, partition)
        };
        (0..current.partitions()).map(Partition).any(|partition| copies(a, b, partition) || copies(b, a, partition))
    }
}

/// Returns whether the consumer gets what it waits for in time, while the other clients send up to `calls` requests.
pub(super) fn passes(world: &mut World, wait: Wait, calls: u64, timeout: Duration) -> bool {
    let consumer = world.clients.consumer.as_mut().expect("the scenario has a consumer");
    consumer.wait_for(wait, &mut world.cluster.env);
    world.clients.start(calls, &mut world.cluster.env);
    let has_passed = |world: &World| world.clients.consumer.as_ref().is_some_and(Consumer::is_following);
    let elapsed = world.wait(timeout, has_passed);
    self::consumer(world).stop_waiting();
    world.clients.stop();
    let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
    elapsed.is_some()
}

fn consumer(world: &mut World) -> &mut Consumer {
    world.clients.consumer.as_mut().expect("the scenario has a consumer")
}

fn views(world: &World) -> impl Iterator<Item = &View> {
    world.cluster.nodes.iter().filter_map(|node| node.view()).map(|view| &**view)
}

/// Returns whether all nodes have finished or cancelled the change from the layout with this number.
fn has_ended(world: &World, before: u64) -> bool {
    views(world).all(|view| view.write_layouts().all(|layout| layout.id().number > before))
}

fn newest_layout(world: &World) -> u64 {
    views(world).map(|view| view.newest_layout_id().number).max().unwrap_or(0)
}
