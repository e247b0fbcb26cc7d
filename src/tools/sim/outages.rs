//! The phase that detects transient outages.
//!
//! The [liveness phase](crate::liveness) asks once, some time after the faults have settled. Here the faults keep
//! moving from node to node and from link to link, often leaving no more than a quorum, and clients never stop. A
//! request must succeed from the moment at which docs/concepts/guarantees.md calls its nodes healthy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sloop_hedging::call::Kind;
use sloop_replication::quorum::Quorums;
use sloop_wire::limits::DEFAULT_TIMEOUT;
use sloop_wire::message::{Expiry, Put, Request, RequestOptions, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use crate::cluster::Cluster;
use crate::coverage::CoveragePoint;
use crate::event::NodeIndex;
use crate::world::World;
use crate::{liveness, registers};

/// Timeout of a request that must succeed. It allows for a few failovers, but not for waiting out an outage.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout of the other requests, which leave hints, ballots and failure detector state behind.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);

/// Interval between the requests of a client.
const THINK_TIME: Duration = Duration::from_millis(100);

/// Number of hints that a node may have to catch up on.
const BACKLOG_KEYS: usize = 480;

/// Range of the offset of a wrong clock in milliseconds, which the guarantees still count as agreement.
const CLOCK_OFFSET_MS: (u64, u64) = (1_000, 1_950);

/// Since when each pair of running nodes has been able to reach each other. A node is paired with itself too.
#[derive(Default)]
struct Links(BTreeMap<(NodeIndex, NodeIndex), Instant>);

impl Links {
    fn update(&mut self, cluster: &Cluster) {
        let (members, cut) = (cluster.members(), &cluster.env.network.cut);
        for &from in &members {
            for &to in &members {
                let is_cut = cut.contains(&(from, to)) || cut.contains(&(to, from));
                if cluster.nodes[from].is_healthy() && cluster.nodes[to].is_healthy() && !is_cut {
                    self.0.entry((from, to)).or_insert(cluster.env.now);
                } else {
                    self.0.remove(&(from, to));
                }
            }
        }
    }

    /// Returns a random maximal set of nodes that have all reached each other for long enough.
    fn healthy_nodes(&self, cluster: &mut Cluster) -> Vec<NodeIndex> {
        let (now, quiet_period) = (cluster.env.now, cluster.env.config.quiet_period());
        let is_settled = |pair| self.0.get(&pair).is_some_and(|since| now.since(*since) >= quiet_period);
        let mut healthy: Vec<NodeIndex> = Vec::new();
        for node in shuffled(cluster.members(), cluster) {
            if is_settled((node, node)) && healthy.iter().all(|other| is_settled((node, *other))) {
                healthy.push(node);
            }
        }
        healthy
    }
}

/// Moves the faults of a quiescent cluster as often as its configuration says, and ends them.
pub(super) fn serve_through_outages(world: &mut World) {
    let mut links = Links::default();
    links.update(&world.cluster);
    world.cluster.are_faults_permanent = true;
    if has_ttls(&world.cluster) {
        skew_one_clock(&mut world.cluster);
    }
    let quiet_period = world.cluster.env.config.quiet_period();
    world.run(quiet_period);
    let partition = Partition(world.cluster.env.rng.below(registers::PARTITIONS.into()) as u16);
    let mut left_out = None;
    for step in 0..world.cluster.env.config.outages {
        let (core, other_replica) = random_core(&mut world.cluster, partition, left_out);
        left_out = Some(other_replica);
        let has_backlog = step == 0 && world.cluster.env.config.has_backlog;
        // A restart leaves a node the most to do.
        if has_backlog || (world.cluster.nodes[other_replica].is_running() && world.cluster.env.rng.per_mille(200)) {
            world.cluster.start_fault(other_replica, CoveragePoint::Crash);
            world.cluster.kill(other_replica, false);
        }
        world.faults().move_outside(&core);
        world.cluster.record_permanent_faults();
        links.update(&world.cluster);
        if has_backlog {
            write_backlog(world, core[0], partition);
        }
        let env = &mut world.cluster.env;
        let is_brief = has_backlog || env.rng.per_mille(200);
        let until =
            env.now + if is_brief { env.rng.duration(THINK_TIME, quiet_period) } else { quiet_period + TIMEOUT };
        while world.cluster.env.now < until && world.run(THINK_TIME) {
            let healthy = links.healthy_nodes(&mut world.cluster);
            send_requests(world, &healthy, true);
            if world.cluster.env.rng.per_mille(150) {
                write_in_order(world, &healthy);
            }
            let mut running = world.cluster.env.serving();
            running.retain(|node| world.cluster.nodes[*node].is_healthy());
            send_requests(world, &running, false);
        }
    }
    world.faults().end_all();
}

/// Lets each client send a request to one of `nodes`, and waits for the replies. If the requests `must_succeed`, only
/// those are sent that these nodes can serve.
fn send_requests(world: &mut World, nodes: &[NodeIndex], must_succeed: bool) {
    if nodes.is_empty() {
        return;
    }
    let has_ttls = has_ttls(&world.cluster);
    let knows_time = !has_ttls || 2 * nodes.len() > world.cluster.members().len();
    world.cluster.env.checker.history.must_succeed = must_succeed;
    for client in 0..world.cluster.env.config.clients {
        let mut request = liveness::random_request(world, client, if must_succeed { TIMEOUT } else { SHORT_TIMEOUT });
        let rng = &mut world.cluster.env.rng;
        let node = rng.pick(nodes);
        if let Request::Put(put) = &mut request
            && has_ttls
            && rng.per_mille(500)
        {
            put.options.expiry = Some(Expiry::After(rng.pick(&[300, 1_000, 10_000])));
        }
        let lacks_time = !knows_time && request.key().is_some_and(Key::is_linearizable);
        if !must_succeed || (!lacks_time && liveness::can_serve(&world.cluster, nodes, &[], node, &request)) {
            world.clients.send(client, node, request, &mut world.cluster.env);
        }
    }
    let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
    world.cluster.env.checker.history.must_succeed = false;
}

/// Lets each client make a write through its library, starting at any replica, if a majority of the replicas is
/// `healthy`. The write must then not settle for a sloppy quorum.
fn write_in_order(world: &mut World, healthy: &[NodeIndex]) {
    let Some(view) = healthy.first().and_then(|node| world.cluster.nodes[*node].view()) else { return };
    let layout = Arc::clone(&view.layout);
    let quorums = Quorums::of(&layout);
    if quorums.w <= quorums.n / 2 || quorums.is_local_write(0) {
        return;
    }
    world.cluster.env.checker.history.reaches_majority = true;
    for client in 0..world.cluster.env.config.clients {
        let mut request = liveness::random_request(world, client, DEFAULT_TIMEOUT);
        let options = request.options_mut().expect("the request has options");
        options.quorum = 0;
        options.strict = true;
        if Kind::of(&request).is_ordinary_write()
            && liveness::can_serve(&world.cluster, healthy, &[], healthy[0], &request)
        {
            request.options_mut().expect("a write has options").strict = false;
            let env = &mut world.cluster.env;
            let replicas = layout.replicas(request.partition(env.ring())).filter_map(|replica| env.index_of(replica));
            let replicas = Vec::from_iter(replicas.filter(|replica| env.is_serving(*replica)));
            let node = env.rng.pick(&replicas);
            world.clients.call(client, node, request, env);
        }
    }
    let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
    world.cluster.env.checker.history.reaches_majority = false;
}

/// Writes so many keys of a partition through a node that their hints take longer than a node has to become healthy.
fn write_backlog(world: &mut World, node: NodeIndex, partition: Partition) {
    let ring = world.cluster.env.ring();
    let keys = (0..).map(|i| Key::new(format!("b{i}")).expect("a short key"));
    let keys: Vec<Key> = keys.filter(|key| ring.partition(key) == partition).take(BACKLOG_KEYS).collect();
    for keys in keys.chunks(world.cluster.env.config.clients) {
        for (client, key) in keys.iter().enumerate() {
            let (_, value) = world.clients.random_entry(&mut world.cluster.env);
            let options = RequestOptions { strict: true, ..RequestOptions::default() };
            let put = Put { key: key.clone(), value, mode: WriteMode::Sibling, operation: None, options };
            world.clients.send(client, node, Request::Put(put), &mut world.cluster.env);
        }
        if world.wait(Duration::MAX, |world| world.clients.are_done()).is_none() {
            return;
        }
    }
}

/// Returns a bare majority of a partition's replicas, followed by some nodes that are not replicas. The last of the
/// replicas is the one that was `left_out` before. Also returns a replica that is left out now.
fn random_core(
    cluster: &mut Cluster,
    partition: Partition,
    left_out: Option<NodeIndex>,
) -> (Vec<NodeIndex>, NodeIndex) {
    let members = cluster.members();
    let view = members.iter().find_map(|member| cluster.nodes[*member].view()).expect("a member is running");
    let (replicas, mut others): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| view.layout.is_replica(cluster.env.endpoints[**member].id, partition));
    let mut replicas = shuffled(replicas, cluster);
    let last = replicas.len() / 2;
    if let Some(position) = replicas.iter().position(|replica| Some(*replica) == left_out) {
        replicas.swap(position, last);
    }
    let (majority, minority) = replicas.split_at(last + 1);
    others.retain(|_| cluster.env.rng.per_mille(700));
    ([majority, &others].concat(), minority[0])
}

fn shuffled(mut nodes: Vec<NodeIndex>, cluster: &mut Cluster) -> Vec<NodeIndex> {
    for i in 1..nodes.len() {
        nodes.swap(i, cluster.env.rng.index(i + 1));
    }
    nodes
}

/// Whether values have TTLs, and one clock is slightly wrong. Linearizable keys then need a majority of all members.
fn has_ttls(cluster: &Cluster) -> bool {
    !cluster.env.config.has_correct_clocks()
}

fn skew_one_clock(cluster: &mut Cluster) {
    let members = cluster.members();
    let env = &mut cluster.env;
    let node = env.rng.pick(&members);
    let offset_ms = env.rng.between(CLOCK_OFFSET_MS.0, CLOCK_OFFSET_MS.1).cast_signed() * env.rng.pick(&[-1, 1]);
    env.checker.on_wrong_clock(node);
    env.endpoints[node].clock.jump(offset_ms);
    cluster.start_fault(node, CoveragePoint::ClockJump);
}
