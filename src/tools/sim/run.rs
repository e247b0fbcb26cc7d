//! The phases of a run: a cluster forms, serves clients under faults, and must become quiescent once the faults end.
//! Each period of faults followed by quiescence is a *round*, and a run has a few of them. A *sweep* runs one scenario
//! with many seeds.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use sloop_checker::Timestamp;
use sloop_replication::causality::VersionSet;
use sloop_replication::ring::{Liveness, View};
use sloop_wire::message::{Get, Request};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, WallTime};

use crate::checker::{QuiescentState, Violation};
use crate::cluster::{Env, PauseScope, SimNode};
use crate::coverage::{Coverage, CoveragePoint};
use crate::event::NodeIndex;
use crate::rng::SimRng;
use crate::run_config::{RunConfig, Scenario};
use crate::trace::Trace;
use crate::world::World;
use crate::{liveness, outages, progress, repeats, slow_nodes};

/// Time limit for forming a cluster.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum duration of a round of faults.
const MAX_ROUND_TIME: Duration = Duration::from_secs(60);

/// Time for nodes to reconnect after a pause, a restart or a broken connection.
const RECONNECT_TIME: Duration = Duration::from_millis(100);

/// Time limit for becoming quiescent after the last fault.
const QUIESCENCE_TIMEOUT: Duration = Duration::from_secs(240);

/// Fault-free time before the phase in which a single node is paused.
const QUIET_PERIOD: Duration = Duration::from_millis(5_500);

/// Maximum duration of a phase with a single paused or slow node.
const PAUSE: Duration = Duration::from_secs(4);

/// Time within which a request succeeds although one node has just failed.
const FAILOVER_TIME: Duration = Duration::from_secs(1);

/// Number of requests in a phase with a single paused or slow node.
const CALLS_PER_PHASE: u64 = 60;

/// Range of the extra latency of a slow node.
const EXTRA_LATENCY: (Duration, Duration) = (Duration::from_millis(300), Duration::from_millis(600));

/// Maximum gap between the starts of two nodes of a new cluster.
const START_GAP: Duration = Duration::from_millis(1_500);

/// Maximum time until all nodes of a new cluster have started, which shortens the gaps in a large one.
const MAX_START_TIME: Duration = Duration::from_secs(15);

/// Number of requests between the starts of two nodes of a new cluster.
const CALLS_PER_START: u64 = 20;

/// Age from which a disk image must be rejected: it lacks a write that the node stored at least this long before it was
/// killed.
const IMAGE_AGE: Duration = Duration::from_secs(3);

/// Round trips by which that age grows between regions, where gossip is slower.
const IMAGE_AGE_RTTS: u32 = 20;

/// Time between killing a node and starting it from an image, long enough for all its packets to arrive.
const RESTORE_TIME: Duration = Duration::from_millis(200);

/// Time after the grace period for which clients go on racing the collection of what a round of faults has left.
const RACE_TIME: Duration = Duration::from_secs(1);

/// The settings of `change_retention` that a run chooses from. A consumer that pauses falls behind the short one.
const CHANGE_RETENTIONS: [Option<Duration>; 6] =
    [None, None, None, Some(Duration::from_secs(3)), Some(Duration::MAX), Some(Duration::MAX)];

/// The inputs of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The source of random decisions.
    pub rng: SimRng,
    /// Which kinds of faults the run has.
    pub scenario: Scenario,
    /// Whether the report includes the trace.
    pub traced: bool,
}

/// The outcome of a run.
#[derive(Debug)]
pub struct Report {
    /// The first guarantee that was violated.
    pub violation: Option<Violation>,
    /// The faults and states that the run has reached.
    pub coverage: Coverage,
    /// Number of finished client requests.
    pub calls: u64,
    /// Elapsed virtual time.
    pub time: Duration,
    /// The event log, which is empty unless [`Options::traced`] is set.
    pub trace: Trace,
    /// The key of the violation and its partition, as they are written in the trace.
    pub names: Vec<String>,
}

impl Report {
    /// Returns the report of a run that panicked in a build without unwinding, where only the panic message is
    /// available.
    pub fn from_panic(message: String) -> Report {
        let violation = Some(Violation { invariant: "panic", message, key: None, at: Instant(0) });
        let coverage = Coverage::default();
        let trace = Trace::off();
        Report { violation, coverage, calls: 0, time: Duration::ZERO, trace, names: vec![] }
    }
}

/// Runs one simulation. A panic is reported as a violation.
pub fn run(options: Options) -> Report {
    let Options { mut rng, scenario, traced } = options;
    let mut config = RunConfig::draw(scenario, &mut rng);
    // A consumer's gets repair keys, which would hide other bugs if every run had one.
    let retention = SimRng::new(rng.clone().next_u64()).pick(&CHANGE_RETENTIONS);
    config.change_retention = config.change_retention.or(retention);
    let trace = if traced { Trace::on() } else { Trace::off() };
    let mut world = World::new(rng, config, trace);
    let started_at = world.cluster.env.now;
    world.cluster.env.log(|env| format!("{:?}", env.config));
    let result = catch_unwind(AssertUnwindSafe(|| simulate(&mut world)));
    if let Err((invariant, message)) = result.unwrap_or_else(|panic| Err(("panic", panic_message(&*panic)))) {
        let now = world.cluster.env.now;
        world.cluster.env.checker.report(now, invariant, message);
    }
    let env = &mut world.cluster.env;
    env.checker.check_history(env.now);
    env.checker.record_coverage(&mut env.coverage);
    let violation = env.checker.violation.clone();
    let key = violation.as_ref().and_then(|violation| violation.key.as_ref());
    let trace_names = |key| vec![format!("{key}"), format!("{:?}", world.cluster.env.ring().partition(key))];
    Report {
        names: key.map(trace_names).unwrap_or_default(),
        violation,
        coverage: world.cluster.env.coverage.clone(),
        calls: world.clients.finished_calls,
        time: world.cluster.env.now.since(started_at),
        trace: std::mem::take(&mut world.cluster.env.trace),
    }
}

/// Runs one scenario with many seeds.
#[derive(Clone, Copy, Debug)]
pub struct Sweep {
    /// Which kinds of faults the runs have.
    pub scenario: Scenario,
}

impl Sweep {
    /// Runs one seed.
    pub fn run_seed(self, seed: u64, traced: bool) -> Report {
        run(Options { rng: SimRng::new(seed), scenario: self.scenario, traced })
    }

    /// Runs the seeds in order, and stops at the first violation.
    pub fn run(self, seeds: impl IntoIterator<Item = u64>) -> Totals {
        let mut totals = Totals::default();
        for seed in seeds {
            if !totals.add(seed, &self.run_seed(seed, false)) {
                break;
            }
        }
        totals
    }
}

/// The totals of many runs.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Number of seeds.
    pub seeds: u64,
    /// Number of finished client requests.
    pub calls: u64,
    /// Elapsed virtual time.
    pub time: Duration,
    /// The faults and states that the runs have reached.
    pub coverage: Coverage,
    /// The first seed with a violation.
    pub violation: Option<(u64, Violation)>,
}

impl Totals {
    /// Adds the report of a run. Returns false if the run found a violation.
    pub fn add(&mut self, seed: u64, report: &Report) -> bool {
        self.seeds += 1;
        self.calls += report.calls;
        self.time += report.time;
        self.coverage.add(&report.coverage);
        if self.violation.is_none() {
            self.violation = report.violation.clone().map(|violation| (seed, violation));
        }
        self.violation.is_none()
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}

/// The name of a violated liveness invariant, and what failed to happen in time.
pub(super) type LivenessFailure = (&'static str, String);

pub(super) fn simulate(world: &mut World) -> Result<(), LivenessFailure> {
    if world.cluster.env.rng.per_mille(if has_only_linearizable_keys(world) { 50 } else { 750 }) {
        bootstrap(world)?;
    } else {
        form_cluster(world)?;
    }
    if world.cluster.env.checker.violation.is_some() {
        return Ok(());
    }
    if world.cluster.env.config.regions.is_some() {
        serve_without_faults(world)?;
    }
    if world.cluster.env.config.fault_interval.is_zero() {
        // Several invariants apply only to a cluster that has been healthy for a while.
        world.run(QUIET_PERIOD);
    }
    if world.cluster.env.config.outages > 0 {
        outages::serve_through_outages(world);
        return quiesce(world);
    }
    if world.cluster.env.config.has_http_adds {
        repeats::serve_repeated_adds(world);
        let finished = world.wait(QUIESCENCE_TIMEOUT, |world| world.http_adds.are_done());
        require_finished(world, finished, || "an add has not released its claim".to_owned())?;
        return quiesce(world);
    }
    if world.cluster.env.config.has_slow_nodes {
        let result = slow_nodes::serve_with_slow_nodes(world);
        return if world.cluster.env.checker.violation.is_some() {
            Ok(())
        } else {
            result.map_err(|message| ("slow_nodes", message)).and_then(|()| quiesce(world))
        };
    }
    if world.cluster.env.config.has_lasting_fault {
        return change_layout_during_a_fault(world);
    }
    let has_process_faults = world.cluster.env.config.fault_mix.processes > 0;
    let has_single_node_phases = world.cluster.env.config.has_single_node_phases;
    if has_single_node_phases && has_process_faults && world.cluster.env.rng.per_mille(500) {
        slow_down_one_node(world)?;
    }
    for _ in 0..world.cluster.env.config.rounds {
        let calls = world.cluster.env.config.calls;
        world.clients.start(calls, &mut world.cluster.env);
        world.faults().start_schedule();
        let has_faults = world.cluster.is_injecting_faults;
        world.clients.are_erratic = has_faults;
        if has_faults {
            world.cluster.env.races_until = Instant(u64::MAX);
        }
        // Ignore a timeout: if no node replies, the clients take longer than this to finish.
        let _elapsed = world.wait(MAX_ROUND_TIME, |world| world.clients.are_done());
        if world.cluster.env.checker.violation.is_none() {
            world.clients.stop();
            world.cluster.env.races_until = Instant(0);
            // A rollback needs all other nodes to be healthy.
            if has_faults && world.cluster.env.config.fault_mix.rollbacks == 0 && world.cluster.env.rng.per_mille(500) {
                liveness::serve_from_core(world);
            }
            world.faults().end_all();
            // This is costly, because a replica keeps the keys of a round that comes to nothing for a minute.
            if has_faults && has_short_grace(world) && world.cluster.env.rng.per_mille(200) {
                let env = &mut world.cluster.env;
                env.races_until = env.now + env.config.tombstone_grace + RACE_TIME;
            }
            quiesce(world)?;
        }
        if world.cluster.env.checker.violation.is_some() {
            return Ok(());
        }
    }
    if has_process_faults && has_short_grace(world) && (has_single_node_phases || !has_only_linearizable_keys(world)) {
        collect_without_one_node(world)?;
    }
    if !has_single_node_phases {
        return Ok(());
    }
    if world.cluster.env.config.fault_mix.losses > 0 && world.cluster.env.rng.per_mille(500) {
        restart_from_image(world)?;
    }
    if has_process_faults && world.run(QUIET_PERIOD.max(world.cluster.env.config.quiet_period())) {
        fail_one_node(world)
    } else {
        Ok(())
    }
}

/// Stores some keys on all of their replicas, and then runs the phase of [`progress`].
fn change_layout_during_a_fault(world: &mut World) -> Result<(), LivenessFailure> {
    run_clients(world);
    quiesce(world)?;
    let result = progress::change_layout_during_a_fault(world);
    if world.cluster.env.checker.violation.is_some() {
        return Ok(());
    }
    result.map_err(|message| ("progress", message))?;
    quiesce(world)
}

/// Checks that distance is not mistaken for failure: without faults, there is no hint, no fallback and no suspect.
fn serve_without_faults(world: &mut World) -> Result<(), LivenessFailure> {
    use CoveragePoint::{CountedHint, HintKept, MemberSuspect, Outbid, WithFallbacks};
    world.run(world.cluster.env.config.measuring_time());
    let before = world.cluster.env.coverage.clone();
    run_clients(world);
    quiesce(world)?;
    let hits = |point| world.cluster.env.coverage.hits(point) - before.hits(point);
    // An acceptor gets a hint if it refuses an accept because of a promise from the time when the cluster started.
    // `round_trips` checks that there is no other reason to refuse one.
    for (point, allowed) in [(HintKept, hits(Outbid)), (CountedHint, 0), (WithFallbacks, 0), (MemberSuspect, 0)] {
        let count = hits(point);
        if count > allowed {
            return Err(("healthy_regions", format!("{} {count} times without any fault", point.name())));
        }
    }
    Ok(())
}

/// Slows down one node in a healthy cluster; reads at the other nodes must stay fast. This phase runs before any other
/// fault, because coordinators remember a replica's latency for several hundred reads.
fn slow_down_one_node(world: &mut World) -> Result<(), LivenessFailure> {
    let index = random_member(world);
    let latency = world.cluster.env.rng.duration(EXTRA_LATENCY.0, EXTRA_LATENCY.1);
    world.cluster.slow_down(index, latency);
    run_clients(world);
    world.cluster.slow_down(index, Duration::ZERO);
    quiesce(world)
}

/// Pauses or kills one node in a healthy cluster. Only requests that need this node may fail.
fn fail_one_node(world: &mut World) -> Result<(), LivenessFailure> {
    if has_only_linearizable_keys(world) {
        run_clients(world);
    }
    let index = random_member(world);
    if world.cluster.env.rng.per_mille(750) {
        world.cluster.pause(index, PauseScope::All);
    } else {
        world.cluster.start_fault(index, CoveragePoint::Crash);
        world.cluster.kill(index, false);
    }
    let mut others = world.cluster.members();
    others.retain(|other| *other != index);
    liveness::require_success(world, &others, &[], FAILOVER_TIME);
    world.cluster.resume(index);
    world.start(index);
    quiesce(world)
}

/// Kills one node of a cluster that is large enough for a node not to hold every partition. Garbage collection must
/// continue in the partitions that the node does not hold.
fn collect_without_one_node(world: &mut World) -> Result<(), LivenessFailure> {
    let index = world.cluster.members()[0];
    let view = world.cluster.nodes[index].view().expect("every member has a view").clone();
    let partitions = (0..view.layout.partitions()).map(Partition);
    let partitions: Vec<_> = partitions.filter(|partition| !view.layout.is_holder(view.me, *partition)).collect();
    if partitions.is_empty() {
        return Ok(());
    }
    let announced = world.wait(QUIESCENCE_TIMEOUT, has_cleaned_up);
    require_finished(world, announced, || "not every member has announced its cleanup".to_owned())?;
    world.cluster.start_fault(index, CoveragePoint::Crash);
    world.cluster.kill(index, false);
    run_clients(world);
    let uncollected = |world: &World| {
        partitions.iter().find_map(|&partition| {
            let replicas = view.layout.replicas(partition).filter_map(|replica| world.cluster.env.index_of(replica));
            key_to_collect(world, partition, &replicas.collect::<Vec<_>>())
        })
    };
    let collected = world.wait(QUIESCENCE_TIMEOUT, |world| uncollected(world).is_none());
    require_finished(world, collected, || format!("{:?} is not collected while n{index} is down", uncollected(world)))?;
    world.start(index);
    quiesce(world)
}

/// Whether every member knows that all members have completed their cleanup for the current layout.
pub(super) fn has_cleaned_up(world: &World) -> bool {
    let knows = |view: &Arc<View>| view.layout.nodes().iter().all(|node| view.has_cleaned_up(node.id));
    world.cluster.members().iter().all(|index| world.cluster.nodes[*index].view().is_some_and(knows))
}

fn has_only_linearizable_keys(world: &World) -> bool {
    world.cluster.env.config.linearizable == 1_000
}

/// Whether tombstones become due for collection within a run.
fn has_short_grace(world: &World) -> bool {
    world.cluster.env.config.tombstone_grace <= Duration::from_secs(60)
}

/// Kills a node and restarts it from a disk image taken while it was running. The cluster must reject the image unless
/// it is very recent, in which case the other replicas must restore the few writes that it lacks.
fn restart_from_image(world: &mut World) -> Result<(), LivenessFailure> {
    // Quorum reads may miss what the image lacks until it is restored, which a layout change would expose as a
    // violation. In a quiescent cluster, only an automatic join starts one.
    let is_layout_final = has_one_layout(world) && !awaits_automatic_join(world);
    let index = random_member(world);
    let image = world.cluster.nodes[index].take_image(&mut world.cluster.env);
    let data_before = world.cluster.env.checker.model.nodes[index].data.clone();
    let collections_before = world.cluster.env.coverage.hits(CoveragePoint::RoundAgree);
    run_clients(world);
    let has_written = world.cluster.env.checker.model.nodes[index].data != data_before;
    let is_old = world.cluster.env.rng.per_mille(500);
    if is_old {
        world.run(IMAGE_AGE + IMAGE_AGE_RTTS * world.cluster.env.config.max_rtt());
    }
    world.cluster.start_fault(index, CoveragePoint::OldImage);
    world.cluster.kill(index, false);
    // The end of an earlier fault may start the node meanwhile.
    if !world.run(RESTORE_TIME + world.cluster.env.config.max_rtt()) || world.cluster.nodes[index].is_running() {
        return quiesce(world);
    }
    // Linearizable keys do not survive an image from before a garbage collection (docs/internals/paxos.md).
    let Env { config, coverage, .. } = &world.cluster.env;
    let is_allowed = config.linearizable == 0 || coverage.hits(CoveragePoint::RoundAgree) == collections_before;
    let mut peers = world.cluster.nodes.iter().filter_map(|node| node.cluster_state());
    if peers.any(|state| image.last_boot.check_restart(&state).is_err()) {
        world.cluster.env.coverage.hit(CoveragePoint::ImageRejected);
    } else if is_old && has_written {
        return Err(("rollback", format!("n{index} can start from an image that is at least {IMAGE_AGE:?} stale")));
    } else if is_allowed && is_layout_final {
        world.cluster.env.coverage.hit(CoveragePoint::ImageStarted);
        world.cluster.nodes[index].restore(image, &mut world.cluster.env);
    }
    world.start(index);
    quiesce(world)
}

/// Whether the cluster is about to add a member to the layout on its own.
fn awaits_automatic_join(world: &World) -> bool {
    let has_new_member =
        |view: &Arc<View>| view.members.iter().any(|member| !member.is_removed && !view.layout.contains(member.node));
    world.cluster.env.config.auto_join && world.cluster.nodes.iter().filter_map(SimNode::view).any(has_new_member)
}

fn random_member(world: &mut World) -> NodeIndex {
    let members = world.cluster.members();
    members[world.cluster.env.rng.index(members.len())]
}

fn run_clients(world: &mut World) {
    world.clients.start(CALLS_PER_PHASE, &mut world.cluster.env);
    let _elapsed = world.wait(PAUSE, |world| world.clients.are_done());
    world.clients.stop();
}

/// Starts nodes with the same `join` list one after the other, while clients are already sending requests. Real nodes
/// make clients wait until all nodes have started, but the quorum guarantees must hold even without that.
fn bootstrap(world: &mut World) -> Result<(), LivenessFailure> {
    let RunConfig { nodes, cluster, context_key, partitions, replication, .. } = world.cluster.env.config;
    let mut candidates = Vec::new();
    for _ in 0..nodes {
        let index = world.cluster.add_node();
        candidates.push(world.cluster.nodes[index].candidate(partitions));
    }
    let state = candidates[0].bootstrap(&candidates[1..], cluster, context_key, replication);
    world.cluster.nodes[0].join(state).expect("the bootstrap node is in the first layout");
    world.start(0);
    world.cluster.env.coverage.hit(CoveragePoint::Bootstrap);
    let has_restarts = world.cluster.env.config.fault_mix.processes > 0;
    let max_gap = START_GAP.min(MAX_START_TIME / nodes as u32);
    for index in 1..nodes {
        world.clients.start(CALLS_PER_START, &mut world.cluster.env);
        let gap = world.cluster.env.rng.duration(Duration::from_millis(1), max_gap);
        if !world.run(gap) {
            return Ok(());
        }
        let seed = world.cluster.env.rng.index(index);
        if has_restarts && world.cluster.env.rng.per_mille(300) {
            world.cluster.start_fault(seed, CoveragePoint::PowerLoss);
            world.cluster.kill(seed, true);
            world.start(seed);
            // A bootstrap candidate persists no state, so a restart resets it.
            world.cluster.nodes[index].lose_disk(&mut world.cluster.env);
        }
        let state = world.cluster.nodes[seed].cluster_state().expect("the seed node is running");
        world.cluster.nodes[index].join(state).ok_or(("liveness", format!("n{index} failed to join")))?;
        world.start(index);
    }
    world.clients.stop();
    let agreed = world.wait(FORMATION_TIMEOUT, |world| has_one_layout(world) && world.cluster.members().len() == nodes);
    require_finished(world, agreed, || "not every node of the join list has become a member".to_owned())?;
    quiesce(world)
}

/// Starts one node alone, and lets the others join it before any client sends a request.
pub(super) fn form_cluster(world: &mut World) -> Result<(), LivenessFailure> {
    let nodes = world.cluster.env.config.nodes;
    let first = world.cluster.add_node();
    world.start(first);
    let formed = world.wait(FORMATION_TIMEOUT, |world| world.cluster.nodes[first].view().is_some());
    formed.ok_or(("liveness", "no cluster was bootstrapped".to_owned()))?;
    for _ in 1..nodes {
        let index = world.cluster.add_node();
        let state = world.cluster.nodes[first].cluster_state().expect("the first node is running");
        world.cluster.nodes[index].join(state).expect("no other node has its name");
        world.start(index);
    }
    let agreed = world.wait(FORMATION_TIMEOUT, |world| has_one_layout(world) && world.cluster.members().len() == nodes);
    require_finished(world, agreed, || "the initial nodes have not formed one cluster".to_owned())
}

fn require_finished(
    world: &World,
    elapsed: Option<Duration>,
    message: impl FnOnce() -> String,
) -> Result<(), LivenessFailure> {
    match elapsed {
        Some(_) => Ok(()),
        None if world.cluster.env.checker.violation.is_some() => Ok(()),
        None => Err(("liveness", message())),
    }
}

/// Whether all running nodes use the same layout and no change is in progress.
pub(super) fn has_one_layout(world: &World) -> bool {
    let mut views = world.cluster.nodes.iter().filter(|node| node.is_running()).map(|node| node.view());
    let Some(Some(first)) = views.next() else { return false };
    let layout_id = first.layout.id();
    let agrees =
        |view: Option<&Arc<View>>| view.is_some_and(|view| view.change.is_none() && view.layout.id() == layout_id);
    agrees(Some(first)) && views.all(agrees)
}

/// Waits, after all faults have ended, until the cluster is quiescent, and then checks the invariants of that state.
fn quiesce(world: &mut World) -> Result<(), LivenessFailure> {
    world.operator.wake(&mut world.cluster.env);
    // A connection that a fault has broken may fail seconds after that fault has ended.
    let Env { now, last_disconnect_at, config, .. } = &world.cluster.env;
    let _reconnected = world.wait(last_disconnect_at.since(*now) + RECONNECT_TIME + 3 * config.max_rtt(), |_| false);
    let finished = world.wait(QUIESCENCE_TIMEOUT, |world| world.clients.are_done() && world.operator.is_done());
    require_finished(world, finished, || format!("requests or admin commands did not finish: {:?}", world.operator))?;
    let agreed = world.wait(QUIESCENCE_TIMEOUT, |world| {
        has_one_layout(world) && !world.cluster.has_pending_removal() && !world.cluster.has_lost_data()
    });
    require_finished(world, agreed, || format!("a layout change did not finish: {}", describe_layouts(world)))?;
    wait_for_quiescence(world)?;
    world.cluster.env.races_until = Instant(0);
    let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
    wait_for_quiescence(world)?;
    world.clients.finish_retries();
    world.cluster.env.checker.history.timeline.quiescent.insert(Timestamp(world.cluster.env.now.0 - 1));
    catch_up(world)?;
    read_all(world);
    wait_for_quiescence(world)?;
    world.cluster.losses = 0;
    if world.cluster.env.checker.violation.is_some() {
        return Ok(());
    }
    world.cluster.env.coverage.hit(CoveragePoint::Quiesced);
    if world.cluster.nodes.iter().flat_map(|node| node.stats()).any(|stats| stats.tombstones_purged > 0) {
        world.cluster.env.coverage.hit(CoveragePoint::TombstonesPurged);
    }
    let state = quiescent_state(world);
    let now = world.cluster.env.now;
    world.cluster.env.checker.on_quiescent(now, &state);
    Ok(())
}

/// Lets the consumer of the change feed catch up with a quiescent cluster, and compare its copy with the data.
fn catch_up(world: &mut World) -> Result<(), LivenessFailure> {
    let Some(consumer) = &mut world.clients.consumer else { return Ok(()) };
    consumer.catch_up(&mut world.cluster.env);
    let elapsed = world.wait(QUIESCENCE_TIMEOUT, |world| world.clients.are_done());
    // Otherwise a power failure could bring back keys that the consumer has seen.
    for node in &mut world.cluster.nodes {
        node.store.changes.sync();
    }
    require_finished(world, elapsed, || "the change feed does not come to rest".to_owned())
}

fn wait_for_quiescence(world: &mut World) -> Result<(), LivenessFailure> {
    let elapsed = world.wait(QUIESCENCE_TIMEOUT, |world| pending_work(world).is_none());
    require_finished(world, elapsed, || format!("not quiescent: {}", pending_work(world).unwrap_or_default()))
}

/// Describes the layout and the change step of each node.
fn describe_layouts(world: &World) -> String {
    let step = |index: NodeIndex| {
        let view = world.cluster.nodes[index].view()?;
        Some(format!(
            "n{index}: {:?} {:?}",
            view.newest_layout_id().number,
            view.change.as_ref().map(|change| change.step)
        ))
    };
    (0..world.cluster.nodes.len()).filter_map(step).collect::<Vec<_>>().join(", ")
}

/// Reads every key, which must succeed.
fn read_all(world: &mut World) {
    let keys: Vec<_> = world.cluster.env.checker.model.client_keys().map(|(key, _)| key.clone()).collect();
    world.cluster.env.checker.history.must_succeed = true;
    for keys in keys.chunks(world.cluster.env.config.clients) {
        // A violation stops the run, perhaps while a node is down.
        if world.cluster.env.checker.violation.is_some() {
            break;
        }
        for (client, key) in keys.iter().enumerate() {
            let node = random_member(world);
            world.clients.send(client, node, Request::Get(Get::new(key.clone())), &mut world.cluster.env);
        }
        let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
    }
    world.cluster.env.checker.history.must_succeed = false;
}

/// Returns the reason why the cluster is not quiescent, if there is one.
pub(super) fn pending_work(world: &World) -> Option<String> {
    if world.cluster.env.now < world.clients.in_transit_until {
        return Some("a request is in transit".to_owned());
    }
    let members = world.cluster.members();
    for index in &members {
        let node = &world.cluster.nodes[*index];
        if !node.is_running() {
            return Some(format!("n{index} is not running"));
        }
        let sees_as_up = |peer: &NodeIndex| {
            let view = node.view();
            let seen = view.and_then(|view| view.member(world.cluster.env.endpoints[*peer].id));
            seen.is_some_and(|member| member.liveness == Liveness::Up)
        };
        if let Some(peer) = members.iter().find(|peer| !sees_as_up(peer)) {
            return Some(format!("n{index} does not consider n{peer} up"));
        }
        let unowned: u64 = node.stats().map(|stats| stats.unowned_partitions).sum();
        if unowned > 0 {
            return Some(format!("n{index} has not cleaned up {unowned} partitions"));
        }
        if !node.store.corrupt_keys.is_empty() || !node.store.rebuilding.is_empty() {
            return Some(format!("n{index} has not rebuilt its corrupt tree"));
        }
        let recovering: u64 = node.stats().map(|stats| stats.partitions_recovering).sum();
        if recovering > 0 {
            return Some(format!("n{index} does not vote in {recovering} partitions"));
        }
        let missing: u64 = node.stats().map(|stats| stats.partitions_missing).sum();
        if missing > 0 {
            return Some(format!("n{index} has not restored {missing} partitions"));
        }
    }
    // Check all nodes, because one that has left the cluster may still hold hints.
    for (index, node) in world.cluster.nodes.iter().enumerate() {
        let hints: u64 = node.stats().map(|stats| stats.hints_pending).sum();
        if hints > 0 {
            return Some(format!("n{index} has {hints} hints"));
        }
        // A write that started while the disk was slow can take a long time.
        if node.unsynced() > 0 {
            return Some(format!("n{index} has {} appends that are not durable", node.unsynced()));
        }
    }
    let view = world.cluster.nodes[*members.first()?].view()?.clone();
    let mut is_disputed = false;
    for partition in (0..world.cluster.env.config.partitions).map(Partition) {
        let replicas: Vec<NodeIndex> =
            view.layout.replicas(partition).filter_map(|replica| world.cluster.env.index_of(replica)).collect();
        if let Some(index) = replicas.iter().find(|index| !world.cluster.nodes[**index].is_running()) {
            return Some(format!("n{index} is a replica of {partition:?} but is not running"));
        }
        let summaries: Vec<_> = replicas.iter().map(|index| world.cluster.nodes[*index].summary(partition)).collect();
        if summaries.windows(2).any(|pair| pair[0].root != pair[1].root) {
            return Some(format!("the replicas {replicas:?} of {partition:?} are out of sync: {summaries:?}"));
        }
        // This includes a leaving node, which hands off its last writes after it is no longer in the layout.
        let has_keys = |node: &SimNode| node.is_running() && !node.is_removed && node.summary(partition).keys > 0;
        let mut others = (0..world.cluster.nodes.len()).filter(|index| !replicas.contains(index));
        if let Some(index) = others.find(|index| has_keys(&world.cluster.nodes[*index])) {
            return Some(format!("n{index} stores keys of {partition:?} but is not one of its replicas"));
        }
        is_disputed |= summaries.windows(2).any(|pair| pair[0].expiring != pair[1].expiring);
        is_disputed |= replicas.iter().any(|index| {
            let mut stored = world.cluster.env.checker.model.nodes[*index].data.values();
            stored.any(|versions| has_recent_operation(versions, cluster_time_at(world, *index)))
        });
        if has_short_grace(world)
            && summaries.iter().any(|summary| summary.tombstones + summary.expiring > 0)
            && let Some(key) = key_to_collect(world, partition, &replicas)
        {
            return Some(format!("{key} is deleted or expired but was not garbage-collected: {summaries:?}"));
        }
    }
    // If a replica has dropped a value that others still store, garbage collection stays in flight until they drop it
    // too. It also keeps trying to collect a register that has to stay. Lost requests must still have time to fail.
    let Env { checker, now, .. } = &world.cluster.env;
    let is_excused = is_disputed && checker.model.nodes.iter().all(|node| node.last_fault_at + QUIET_PERIOD < *now);
    let busy = members.iter().find(|index| !is_excused && world.cluster.nodes[**index].in_flight() > 0);
    busy.map(|index| format!("n{index} still has in-flight entries for finished requests"))
}

/// Returns a deleted or expired key that one of the replicas still stores.
fn key_to_collect(world: &World, partition: Partition, replicas: &[NodeIndex]) -> Option<Key> {
    let model = &world.cluster.env.checker.model;
    let now = world.cluster.env.cluster_time();
    // Deleted keys count as expired at time 0. If the cluster time is unknown, only deleted keys are due for
    // collection.
    let is_expired = |versions: &VersionSet, now: Option<WallTime>| {
        versions.expires_at().is_some_and(|expires_at| expires_at <= now.unwrap_or(WallTime(0)))
    };
    // A replica whose clock was ahead may have dropped a value that another one still keeps. If the nodes may disagree
    // on the cluster time, that replica's own opinion decides whether the value has expired.
    let is_kept = |key: &Key| {
        replicas.iter().any(|index| {
            let now = now.or_else(|| cluster_time_at(world, *index));
            let versions = model.nodes[*index].data.get(key);
            versions.is_some_and(|versions| !is_expired(versions, now) || has_recent_operation(versions, now))
        })
    };
    let mut stored = replicas.iter().flat_map(|index| &model.nodes[*index].data);
    let found = stored
        .find(|(key, versions)| model.ring.partition(key) == partition && is_expired(versions, now) && !is_kept(key));
    found.map(|(key, _)| key.clone())
}

/// Whether a register has an operation number from a clock that was ahead. It stays until that time has passed, because
/// its number would otherwise raise the partition's floor and lock out other writers. So does one with an opaque id,
/// whose window outlasts the run.
fn has_recent_operation(versions: &VersionSet, now: Option<WallTime>) -> bool {
    versions.register().is_some_and(|register| {
        register.results.iter().any(|result| result.number == 0)
            || now.is_some_and(|now| register.floor().operation / 1_000 > now.0)
    })
}

/// Returns the cluster time according to one node.
fn cluster_time_at(world: &World, index: NodeIndex) -> Option<WallTime> {
    let offset_ms = world.cluster.nodes[index].view()?.clock.offset_ms?;
    Some(WallTime(world.cluster.env.clocks(index).instant.0 / 1_000).offset_by(offset_ms))
}

fn quiescent_state(world: &mut World) -> QuiescentState {
    let members = world.cluster.members();
    let view = world.cluster.nodes[members[0]].view().expect("every member has a view").clone();
    let ring = world.cluster.env.ring();
    let replicas = |key| {
        view.layout.replicas(ring.partition(key)).filter_map(|replica| world.cluster.env.index_of(replica)).collect()
    };
    let keys = world.cluster.env.checker.model.keys.keys();
    let replicas: BTreeMap<_, Vec<NodeIndex>> = keys.map(|key| (key.clone(), replicas(key))).collect();
    QuiescentState { members, replicas }
}
