//! One run: a cluster forms, works under faults, and must come to rest when the faults end. This repeats a few times. A
//! sweep makes many runs.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use sloop_protocol::causality::VersionSet;
use sloop_protocol::ring::{Liveness, View};
use sloop_wire::message::{Get, Request, RequestOptions};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, WallTime};

use crate::chance::Random;
use crate::checker::{Rest, Violation};
use crate::cluster::Part;
use crate::coverage::{Coverage, Point};
use crate::event::NodeIndex;
use crate::run_config::{RunConfig, Scenario};
use crate::trace::Trace;
use crate::world::World;

/// A cluster must form within this time.
const FOUNDED: Duration = Duration::from_secs(60);

/// Longest time of a round of faults.
const ROUND: Duration = Duration::from_secs(60);

/// After a pause or a restart, nodes are connected again within this time.
const LINKS: Duration = Duration::from_millis(100);

/// After the end of all faults, a cluster must be at rest within this time.
const RESTS: Duration = Duration::from_secs(240);

/// Time without faults before a single node is paused.
const QUIET: Duration = Duration::from_millis(5_500);

/// Longest pause of that node, and the number of requests during the pause.
const PAUSE: Duration = Duration::from_secs(4);
const CALLS_MEANWHILE: u64 = 60;

/// Instead, a node may be slow: the additional time of every message to it.
const LAG: (Duration, Duration) = (Duration::from_millis(300), Duration::from_millis(600));

/// Longest time between the starts of two nodes of a new cluster, and the number of requests meanwhile.
const START_GAP: Duration = Duration::from_millis(1_500);
const CALLS_PER_START: u64 = 20;

/// An image must be rejected if it lacks a write that the node stored at least this long before it was killed.
const IMAGE_AGE: Duration = Duration::from_secs(3);

/// Time between the kill of a node and its start from an image. All of its packets arrive meanwhile.
const RESTORE_TIME: Duration = Duration::from_millis(200);

/// What to run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The random decisions.
    pub random: Random,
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
    /// What the run has reached.
    pub coverage: Coverage,
    /// Requests of clients that have ended.
    pub calls: u64,
    /// Virtual time.
    pub time: Duration,
    /// Every line, if [`Options::traced`].
    pub trace: Trace,
    /// The names in the trace of the key that the violation concerns, and of its partition.
    pub names: Vec<String>,
}

impl Report {
    /// Returns the report of a run that has panicked in a build that cannot unwind, and so has lost everything else.
    pub fn of_panic(what: String) -> Report {
        let violation = Some(Violation { invariant: "panic", what, key: None, at: Instant(0) });
        let (coverage, trace) = (Coverage::default(), Trace::off());
        Report { violation, coverage, calls: 0, time: Duration::ZERO, trace, names: vec![] }
    }
}

/// Runs one cluster. A panic counts as a violation.
pub fn run(options: Options) -> Report {
    let Options { mut random, scenario, traced } = options;
    let config = RunConfig::draw(scenario, &mut random);
    let trace = if traced { Trace::on() } else { Trace::off() };
    let mut world = World::new(random, config, trace);
    let begun = world.cluster.env.now;
    world.cluster.env.note(|env| format!("{:?}", env.config));
    let result = catch_unwind(AssertUnwindSafe(|| simulate(&mut world)));
    if let Err((invariant, what)) = result.unwrap_or_else(|panic| Err(("panic", message_of(&*panic)))) {
        let now = world.cluster.env.now;
        world.cluster.env.checker.report(now, invariant, what);
    }
    let violation = world.cluster.env.checker.violation.clone();
    let key = violation.as_ref().and_then(|violation| violation.key.as_ref());
    let named = |key| vec![format!("{key}"), format!("{:?}", world.cluster.env.ring().partition(key))];
    Report {
        names: key.map(named).unwrap_or_default(),
        violation,
        coverage: world.cluster.env.coverage.clone(),
        calls: world.clients.ended,
        time: world.cluster.env.now.since(begun),
        trace: std::mem::take(&mut world.cluster.env.trace),
    }
}

/// What to run with each seed.
#[derive(Clone, Copy, Debug)]
pub struct Sweep {
    /// Which kinds of faults the runs have.
    pub scenario: Scenario,
}

impl Sweep {
    /// Runs one seed.
    pub fn one(self, seed: u64, traced: bool) -> Report {
        run(Options { random: Random::new(seed), scenario: self.scenario, traced })
    }

    /// Runs one seed after the other, until a guarantee is violated.
    pub fn run(self, seeds: impl IntoIterator<Item = u64>) -> Totals {
        let mut totals = Totals::default();
        for seed in seeds {
            if !totals.add(seed, &self.one(seed, false)) {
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
    /// Requests of clients that have ended.
    pub calls: u64,
    /// Virtual time.
    pub time: Duration,
    /// What the runs have reached.
    pub coverage: Coverage,
    /// The first seed with a violation.
    pub found: Option<(u64, Violation)>,
}

impl Totals {
    /// Adds a run. Returns false after a violation.
    pub fn add(&mut self, seed: u64, report: &Report) -> bool {
        self.seeds += 1;
        self.calls += report.calls;
        self.time += report.time;
        self.coverage.add(&report.coverage);
        if self.found.is_none() {
            self.found = report.violation.clone().map(|violation| (seed, violation));
        }
        self.found.is_none()
    }
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned())).unwrap_or_default()
}

/// The name of the invariant `liveness`, and what did not happen in time.
type Stuck = (&'static str, String);

fn simulate(world: &mut World) -> Result<(), Stuck> {
    if world.cluster.env.random.per_mille(750) {
        bootstrap(world)?;
    } else {
        form_cluster(world)?;
    }
    if world.cluster.env.checker.violation.is_some() {
        return Ok(());
    }
    let has_process_faults = 0 < world.cluster.env.config.fault_mix.processes;
    if has_process_faults && world.cluster.env.random.per_mille(500) {
        slow_down_one(world)?;
    }
    for _ in 0..world.cluster.env.config.rounds {
        let calls = world.cluster.env.config.calls;
        world.clients.start(calls, &mut world.cluster.env);
        world.faults().start_schedule();
        // If no node replies, clients wait longer than this.
        let _all = world.wait(ROUND, |world| world.clients.are_done());
        if world.cluster.env.checker.violation.is_none() {
            world.clients.stop();
            world.faults().end_all();
            come_to_rest(world)?;
        }
        if world.cluster.env.checker.violation.is_some() {
            return Ok(());
        }
    }
    if world.cluster.env.config.fault_mix.losses > 0 && world.cluster.env.random.per_mille(500) {
        restart_from_image(world)?;
    }
    if has_process_faults && world.run(QUIET) { pause_one(world) } else { Ok(()) }
}

/// One node is slow, and all others are well. Reads at the other nodes must stay fast. This comes before all faults,
/// because coordinators remember for some hundred reads how slow a replica was.
fn slow_down_one(world: &mut World) -> Result<(), Stuck> {
    let at = some_member(world);
    let lag = world.cluster.env.random.time(LAG.0, LAG.1);
    world.cluster.slow_down(at, lag);
    run_clients(world);
    world.cluster.slow_down(at, Duration::ZERO);
    come_to_rest(world)
}

/// One node is paused, and all others are well. Only requests that need the paused node may fail.
fn pause_one(world: &mut World) -> Result<(), Stuck> {
    let at = some_member(world);
    world.cluster.pause(at, Part::All);
    run_clients(world);
    world.cluster.resume(at);
    come_to_rest(world)
}

/// One node is killed, and started from an image of its last run. The cluster must reject the image unless it is very
/// recent. Then the node has lost a few writes, which the other replicas must restore.
fn restart_from_image(world: &mut World) -> Result<(), Stuck> {
    let at = some_member(world);
    let image = world.cluster.nodes[at].take_image(&mut world.cluster.env);
    let before = world.cluster.env.checker.model.nodes[at].sets.clone();
    run_clients(world);
    let has_written = world.cluster.env.checker.model.nodes[at].sets != before;
    let is_old = world.cluster.env.random.per_mille(500);
    if is_old {
        world.run(IMAGE_AGE);
    }
    world.cluster.begin_fault(at, Point::OldImage);
    world.cluster.end(at, false);
    // The end of an earlier fault may start the node meanwhile.
    if !world.run(RESTORE_TIME) || world.cluster.nodes[at].is_alive() {
        return come_to_rest(world);
    }
    let mut peers = world.cluster.nodes.iter().filter_map(|node| node.knowledge());
    if peers.any(|known| image.past.check_restart(&known).is_err()) {
        world.cluster.env.coverage.hit(Point::ImageRejected);
    } else if is_old && has_written {
        return Err(("rollback", format!("n{at} may start from an image that lacks writes of {IMAGE_AGE:?} ago")));
    } else {
        world.cluster.env.coverage.hit(Point::ImageStarted);
        world.cluster.nodes[at].restore(image, &mut world.cluster.env);
    }
    world.start(at);
    come_to_rest(world)
}

fn some_member(world: &mut World) -> NodeIndex {
    let members = world.cluster.members();
    members[world.cluster.env.random.index(members.len())]
}

fn run_clients(world: &mut World) {
    world.clients.start(CALLS_MEANWHILE, &mut world.cluster.env);
    let _all = world.wait(PAUSE, |world| world.clients.are_done());
    world.clients.stop();
}

/// Starts nodes with the same `join` list one after the other, while clients already send requests. Real nodes make
/// clients wait until all have started, but the quorums must hold even without that.
fn bootstrap(world: &mut World) -> Result<(), Stuck> {
    let RunConfig { nodes, cluster, context_key, partitions, wanted, .. } = world.cluster.env.config;
    let mut candidates = Vec::new();
    for _ in 0..nodes {
        let at = world.cluster.add();
        candidates.push(world.cluster.nodes[at].candidate());
    }
    let known = candidates[0].bootstrap(&candidates[1..], cluster, context_key, partitions, wanted);
    world.cluster.nodes[0].join(known).expect("the first layout has a place for it");
    world.start(0);
    world.cluster.env.coverage.hit(Point::Bootstrap);
    let has_restarts = world.cluster.env.config.fault_mix.processes > 0;
    for at in 1..nodes {
        world.clients.start(CALLS_PER_START, &mut world.cluster.env);
        let gap = world.cluster.env.random.time(Duration::from_millis(1), START_GAP);
        if !world.run(gap) {
            return Ok(());
        }
        let seed = world.cluster.env.random.index(at);
        if has_restarts && world.cluster.env.random.per_mille(300) {
            world.cluster.begin_fault(seed, Point::PowerLoss);
            world.cluster.end(seed, true);
            world.start(seed);
            // A candidate keeps nothing across a restart.
            world.cluster.nodes[at].lose_disk(&mut world.cluster.env);
        }
        let known = world.cluster.nodes[seed].knowledge().expect("it runs");
        world.cluster.nodes[at].join(known).ok_or(("liveness", format!("n{at} cannot take its place")))?;
        world.start(at);
    }
    world.clients.stop();
    let agreed = world.wait(FOUNDED, |world| has_one_layout(world) && world.cluster.members().len() == nodes);
    stuck_unless(world, agreed, || "not every node of the join list has become a member".to_owned())?;
    come_to_rest(world)
}

/// Starts one node alone, and lets the others join it before any client sends a request.
pub(super) fn form_cluster(world: &mut World) -> Result<(), Stuck> {
    let nodes = world.cluster.env.config.nodes;
    let founder = world.cluster.add();
    world.start(founder);
    let founded = world.wait(FOUNDED, |world| world.cluster.nodes[founder].view().is_some());
    founded.ok_or(("liveness", "no cluster was founded".to_owned()))?;
    for _ in 1..nodes {
        let at = world.cluster.add();
        let known = world.cluster.nodes[founder].knowledge().expect("it runs");
        world.cluster.nodes[at].join(known).expect("no other node has its name");
        world.start(at);
    }
    let agreed = world.wait(FOUNDED, |world| has_one_layout(world) && world.cluster.members().len() == nodes);
    stuck_unless(world, agreed, || "the founders have not formed one cluster".to_owned())
}

fn stuck_unless(world: &World, took: Option<Duration>, what: impl FnOnce() -> String) -> Result<(), Stuck> {
    match took {
        Some(_) => Ok(()),
        None if world.cluster.env.checker.violation.is_some() => Ok(()),
        None => Err(("liveness", what())),
    }
}

/// Whether all running nodes use one layout, and no change is in flight.
pub(super) fn has_one_layout(world: &World) -> bool {
    let mut views = world.cluster.nodes.iter().filter(|node| node.is_alive()).map(|node| node.view());
    let Some(Some(first)) = views.next() else { return false };
    let stamp = first.layout.id();
    let agrees = |view: Option<&Arc<View>>| view.is_some_and(|view| view.change.is_none() && view.layout.id() == stamp);
    agrees(Some(first)) && views.all(agrees)
}

/// All faults have ended: everything in flight must end, and the cluster must come to rest.
fn come_to_rest(world: &mut World) -> Result<(), Stuck> {
    world.operator.wake(&mut world.cluster.env);
    let _found_each_other = world.wait(LINKS, |_| false);
    let done = world.wait(RESTS, |world| world.clients.are_done() && world.operator.is_done());
    stuck_unless(world, done, || format!("requests or orders never end: {:?}", world.operator))?;
    let agreed = world.wait(RESTS, has_one_layout);
    stuck_unless(world, agreed, || format!("layout changes never end: {}", steps(world)))?;
    wait_for_rest(world)?;
    read_all(world)?;
    wait_for_rest(world)?;
    if world.cluster.env.checker.violation.is_some() {
        return Ok(());
    }
    world.cluster.env.coverage.hit(Point::CameToRest);
    if world.cluster.nodes.iter().flat_map(|node| node.stats()).any(|stats| 0 < stats.tombstones_purged) {
        world.cluster.env.coverage.hit(Point::TombstonesForgotten);
    }
    let rest = at_rest(world);
    let now = world.cluster.env.now;
    world.cluster.env.checker.rested(now, &rest);
    Ok(())
}

fn wait_for_rest(world: &mut World) -> Result<(), Stuck> {
    let rested = world.wait(RESTS, |world| not_at_rest(world).is_none());
    stuck_unless(world, rested, || format!("not at rest: {}", not_at_rest(world).unwrap_or_default()))
}

/// The layout and the step of each node.
fn steps(world: &World) -> String {
    let step = |at: NodeIndex| {
        let view = world.cluster.nodes[at].view()?;
        Some(format!(
            "n{at}: {:?} {:?}",
            view.newest_layout_id().number,
            view.change.as_ref().map(|change| change.step)
        ))
    };
    (0..world.cluster.nodes.len()).filter_map(step).collect::<Vec<_>>().join(", ")
}

/// Every key can be read.
fn read_all(world: &mut World) -> Result<(), Stuck> {
    let keys: Vec<_> = world.cluster.env.checker.model.keys.keys().cloned().collect();
    for key in keys {
        let node = some_member(world);
        let terms = RequestOptions { strict: true, ..RequestOptions::default() };
        let request = Request::Get(Get { options: terms, ..Get::new(key.clone()) });
        let failed = world.cluster.env.coverage.hits(Point::QuorumNotMet);
        world.clients.send(0, node, request, &mut world.cluster.env);
        let answered = world.wait(Duration::from_secs(6), |world| world.clients.are_done());
        stuck_unless(world, answered, || format!("a read of {key} at n{node} never ends"))?;
        if failed < world.cluster.env.coverage.hits(Point::QuorumNotMet) {
            return Err(("liveness", format!("a read of {key} at n{node} fails without a fault")));
        }
    }
    Ok(())
}

/// What is not at rest yet, if anything.
pub(super) fn not_at_rest(world: &World) -> Option<String> {
    let members = world.cluster.members();
    for at in &members {
        let node = &world.cluster.nodes[*at];
        if !node.is_alive() {
            return Some(format!("n{at} does not run"));
        }
        let sees = |other: &NodeIndex| {
            let view = node.view();
            let seen = view.and_then(|view| view.member(world.cluster.env.endpoints[*other].id));
            seen.is_some_and(|member| member.liveness == Liveness::Up)
        };
        if let Some(other) = members.iter().find(|other| !sees(other)) {
            return Some(format!("n{at} does not see n{other} up"));
        }
        let leftovers: u64 = node.stats().map(|stats| stats.unowned_partitions).sum();
        if 0 < leftovers {
            return Some(format!("n{at} has not cleaned up {leftovers} partitions"));
        }
        let missing: u64 = node.stats().map(|stats| stats.partitions_missing).sum();
        if 0 < missing {
            return Some(format!("n{at} has not copied {missing} partitions"));
        }
    }
    // A node that has left still holds hints.
    for (at, node) in world.cluster.nodes.iter().enumerate() {
        let hints: u64 = node.stats().map(|stats| stats.hints_pending).sum();
        if 0 < hints {
            return Some(format!("n{at} has {hints} hints"));
        }
        // A write that began while the disk was slow can take long.
        if 0 < node.unsynced() {
            return Some(format!("n{at} has {} appends that are not durable", node.unsynced()));
        }
    }
    let view = world.cluster.nodes[*members.first()?].view()?.clone();
    let mut is_disputed = false;
    for partition in (0..world.cluster.env.config.partitions).map(Partition) {
        let owners: Vec<NodeIndex> =
            view.layout.replicas(partition).filter_map(|owner| world.cluster.env.at(owner)).collect();
        if let Some(at) = owners.iter().find(|at| !world.cluster.nodes[**at].is_alive()) {
            return Some(format!("n{at} owns {partition:?}, and does not run"));
        }
        let sums: Vec<_> = owners.iter().map(|at| world.cluster.nodes[*at].sum(partition)).collect();
        if sums.windows(2).any(|pair| pair[0].root != pair[1].root) {
            return Some(format!("the owners {owners:?} of {partition:?} are out of sync: {sums:?}"));
        }
        let mut others = members.iter().filter(|at| !owners.contains(at));
        if let Some(at) = others.find(|at| 0 < world.cluster.nodes[**at].sum(partition).keys) {
            return Some(format!("n{at} holds keys of {partition:?}, which it does not own"));
        }
        is_disputed |= sums.windows(2).any(|pair| pair[0].expiring != pair[1].expiring);
        let is_collected = world.cluster.env.config.tombstone_grace <= Duration::from_secs(60);
        if is_collected
            && sums.iter().any(|sum| 0 < sum.tombstones + sum.expiring)
            && let Some(key) = key_to_collect(world, partition, &owners)
        {
            return Some(format!("{key} was deleted or has expired, and is not garbage-collected: {sums:?}"));
        }
    }
    // An owner may have dropped a value that others still keep. Until they drop it too, garbage collection continues.
    let busy = members.iter().find(|at| !is_disputed && 0 < world.cluster.nodes[**at].in_flight());
    busy.map(|at| format!("n{at} still has entries for requests that have ended"))
}

/// A key that one of the owners still holds, although it was deleted, or its values have expired.
fn key_to_collect(world: &World, partition: Partition, owners: &[NodeIndex]) -> Option<Key> {
    let model = &world.cluster.env.checker.model;
    let now = world.cluster.env.cluster_time();
    // Deleted keys have expired at 0. Without a cluster time, only these count.
    let is_over = |set: &VersionSet| set.expires_at().is_some_and(|at| at <= now.unwrap_or(WallTime(0)));
    // An owner whose clock was ahead may have dropped a value that the others still keep.
    let is_kept = |key: &Key| {
        let mut sets = owners.iter().filter_map(|at| model.nodes[*at].sets.get(key));
        now.is_some() && sets.any(|set| !is_over(set))
    };
    let mut sets = owners.iter().flat_map(|at| &model.nodes[*at].sets);
    let found = sets.find(|(key, set)| model.ring.partition(key) == partition && is_over(set) && !is_kept(key));
    found.map(|(key, _)| key.clone())
}

fn at_rest(world: &mut World) -> Rest {
    let members = world.cluster.members();
    let view = world.cluster.nodes[members[0]].view().expect("it is at rest").clone();
    let ring = world.cluster.env.ring();
    let owners =
        |key| view.layout.replicas(ring.partition(key)).filter_map(|owner| world.cluster.env.at(owner)).collect();
    let keys = world.cluster.env.checker.model.keys.keys();
    let owners: BTreeMap<_, Vec<NodeIndex>> = keys.map(|key| (key.clone(), owners(key))).collect();
    Rest { members, owners }
}
