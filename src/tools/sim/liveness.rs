//! The liveness phase, after TigerBeetle's "Simulation Testing for Liveness" (2023).
//!
//! Random faults end, so a request that is stuck behind one would succeed in time. Here, a *core* of nodes is healthy,
//! while the faults of all others are permanent, and so is any layout change that they hold up. Every request that the
//! core can serve must then succeed.

use std::collections::BTreeSet;
use std::time::Duration;

use sloop_replication::quorum::Quorums;
use sloop_replication::ring::{ChangeStep, Layout, View};
use sloop_wire::message::{Delete, Expiry, FieldChange, Get, ListKeys, Patch, Put, Request, RequestOptions, WriteMode};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, NodeId};

use crate::assumptions;
use crate::cluster::Cluster;
use crate::event::NodeIndex;
use crate::world::World;

/// Time by which a WAL write that was doomed to fail has done so.
const WAL_FAILURE_TIME: Duration = Duration::from_secs(2);

/// Round trips between regions by which a timeout grows. A write may be forwarded twice, and each coordinator may read
/// before it writes, and wait for a fallback.
const TIMEOUT_RTTS: u32 = 10;

/// Number of requests that a phase draws.
const REQUESTS: usize = 60;

/// Turns the current faults into permanent ones outside a random core, waits once, and lets clients use the core.
pub(super) fn serve_from_core(world: &mut World) {
    let mut core = world.faults().make_permanent();
    world.run(WAL_FAILURE_TIME);
    world.faults().heal(&core);
    world.cluster.record_permanent_faults();
    world.run(world.cluster.env.config.quiet_period());
    core.retain(|index| world.cluster.nodes[*index].is_healthy());
    let nodes = &world.cluster.nodes;
    let dead = Vec::from_iter((0..nodes.len()).filter(|index| !nodes[*index].is_running()));
    require_success(world, &core, &dead, RequestOptions::default().timeout());
}

/// Sends the core random requests that it can serve, each of which must succeed within `timeout`. It has had time to
/// notice that the `dead` nodes are down.
pub(super) fn require_success(world: &mut World, core: &[NodeIndex], dead: &[NodeIndex], timeout: Duration) {
    let config = &world.cluster.env.config;
    let (clients, timeout) = (config.clients, timeout + TIMEOUT_RTTS * config.max_exchange_time());
    for _ in 0..REQUESTS / clients {
        if core.is_empty() || world.wait(Duration::MAX, |world| world.clients.are_done()).is_none() {
            break;
        }
        world.cluster.env.checker.history.must_succeed = true;
        for client in 0..clients {
            let node = world.cluster.env.rng.pick(core);
            let request = random_request(world, client, timeout);
            if can_serve(&world.cluster, core, dead, node, &request) {
                log_replicas(&mut world.cluster, node, &request);
                world.clients.send(client, node, request, &mut world.cluster.env);
            }
        }
    }
    let _elapsed = world.wait(Duration::MAX, |world| world.clients.are_done());
    world.cluster.env.checker.history.must_succeed = false;
}

/// Returns a request that a node has no reason to reject.
pub(super) fn random_request(world: &mut World, client: usize, timeout: Duration) -> Request {
    let env = &mut world.cluster.env;
    let (key, value) = world.clients.random_entry(env);
    let mut options = RequestOptions { timeout_ms: timeout.as_millis() as u32, ..RequestOptions::default() };
    let mut mode = WriteMode::Blind;
    if !key.is_linearizable() {
        options.strict = env.rng.per_mille(200);
        if env.config.regions.is_some() && assumptions::min_w(&env.config) == 1 && env.rng.per_mille(400) {
            options.quorum = LOCAL_QUORUM;
        }
        if let Some(context) = world.clients.context(client, &key)
            && env.rng.per_mille(400)
        {
            mode = WriteMode::Context(context.clone());
        }
    }
    match env.rng.below(10) {
        0 if env.config.has_lister => {
            let partition = env.ring().partition(&key);
            Request::ListKeys(ListKeys { options, ..ListKeys::new(partition, "".into(), 100) })
        }
        3 if !key.is_linearizable() => {
            options.max_staleness_ms = Some(RequestOptions::ANY_STALENESS);
            Request::Get(Get { key, options, after: None })
        }
        0..4 => Request::Get(Get { key, options, after: None }),
        4 => Request::Delete(Delete { key, mode, operation: None, options }),
        kind @ 5..8 if env.config.patches > 0 && !key.is_linearizable() => {
            let change = match kind {
                5 => ("a".into(), FieldChange::Remove),
                6 => ("a".into(), FieldChange::Set(value)),
                _ => (String::from_utf8_lossy(value.as_bytes()).into(), FieldChange::Add(1)),
            };
            if env.config.has_correct_clocks() && env.rng.per_mille(env.config.expiring / 3) {
                options.expiry = Some(Expiry::After(env.rng.pick(&env.config.ttls_ms)));
            }
            Request::Patch(Patch { options, ..Patch::new(key, vec![change]) })
        }
        _ => Request::Put(Put { key, value, mode, operation: None, options }),
    }
}

/// Whether the core has the nodes that docs/concepts/guarantees.md asks for, in each layout of a change.
pub(super) fn can_serve(
    cluster: &Cluster,
    core: &[NodeIndex],
    dead: &[NodeIndex],
    node: NodeIndex,
    request: &Request,
) -> bool {
    let Some(view) = cluster.nodes[node].view() else { return false };
    if 2 * core.len() <= cluster.members().len() && request.key().is_some_and(|key| has_lease(cluster, core, key)) {
        return false;
    }
    // A node that has left the cluster is about to stop.
    view.write_layouts()
        .all(|layout| layout.contains(view.me) && has_quorum(cluster, core, dead, view, layout, request))
}

/// Whether the core stores a linearizable key with a TTL. Its requests need the time from a majority of the members.
fn has_lease(cluster: &Cluster, core: &[NodeIndex], key: &Key) -> bool {
    let mut copies = core.iter().filter_map(|node| cluster.env.checker.model.nodes[*node].data.get(key));
    key.is_linearizable() && copies.any(|copy| copy.with_values().any(|(version, _)| version.expires_at().is_some()))
}

fn has_quorum(
    cluster: &Cluster,
    core: &[NodeIndex],
    dead: &[NodeIndex],
    view: &View,
    layout: &Layout,
    request: &Request,
) -> bool {
    let (options, partition) = (request.options(), request.partition(cluster.env.ring()));
    let mut replicas: Vec<NodeId> = layout.replicas(partition).collect();
    let mut fallbacks = if options.strict { vec![] } else { other_holders(view, layout, partition) };
    let Quorums { mut r, mut w, n, .. } = Quorums::of(layout);
    if options.quorum == LOCAL_QUORUM {
        let outside = view.outside_local_quorum(layout, partition);
        replicas.retain(|replica| !outside.contains(replica));
        fallbacks.retain(|fallback| view.region_of(*fallback) == view.region_of(view.me));
        r = replicas.len() as u8 / 2 + 1;
        w = r;
    }
    let is_healthy = |id: &&NodeId| {
        let index = cluster.env.index_of(**id).filter(|index| core.contains(index));
        index.is_some_and(|index| cluster.has_its_data(index))
    };
    // A patch is never hedged, so its outcome is unknown if it is forwarded to a node that has failed unnoticed.
    let is_healthy_coordinator = if view.layout.is_replica(view.me, partition) {
        is_healthy(&&view.me)
    } else {
        let is_safe =
            |id: NodeId| is_healthy(&&id) || cluster.env.index_of(id).is_some_and(|index| dead.contains(&index));
        view.layout.replicas(partition).all(is_safe)
            && (view.layout.replicas(partition).any(|id| is_healthy(&&id))
                || other_holders(view, &view.layout, partition).into_iter().all(is_safe))
    };
    let [replicas, fallbacks] = [replicas, fallbacks].map(|nodes| nodes.iter().filter(is_healthy).count() as u8);
    match request {
        _ if request.key().is_some_and(|key| key.is_linearizable()) => replicas > n / 2,
        Request::Delete(Delete { mode: WriteMode::Blind, .. }) => replicas >= r && replicas + fallbacks >= w,
        Request::Patch(patch) if !is_healthy_coordinator || (patch.removes() && replicas == 0) => false,
        Request::Put(_) | Request::Patch(_) | Request::Delete(_) => replicas + fallbacks >= w,
        Request::ListKeys(_) if options.quorum == 0 => replicas >= r.max(n.div_ceil(2)),
        Request::Get(_) if options.max_staleness_ms == Some(RequestOptions::ANY_STALENESS) => replicas >= 1,
        _ => replicas >= r,
    }
}

/// Returns the holders of a partition in either layout of a change, apart from its replicas in `layout`. The new ones
/// count only once all members know of the change.
fn other_holders(view: &View, layout: &Layout, partition: Partition) -> Vec<NodeId> {
    let is_known = view.change.as_ref().is_none_or(|change| change.step > ChangeStep::Write);
    let layouts = view.write_layouts().take(if is_known { 2 } else { 1 });
    let holders = BTreeSet::from_iter(layouts.flat_map(|either| either.holders(partition)));
    let is_removed = |node| view.member(node).is_some_and(|member| member.is_removed);
    holders.into_iter().filter(|node| !layout.is_replica(*node, partition) && !is_removed(*node)).collect()
}

fn log_replicas(cluster: &mut Cluster, node: NodeIndex, request: &Request) {
    let Some(view) = cluster.nodes[node].view() else { return };
    cluster.env.log(|env| {
        let partition = request.partition(env.ring());
        let indexes = |nodes: Vec<NodeId>| Vec::from_iter(nodes.into_iter().filter_map(|id| env.index_of(id)));
        let replicas = Vec::from_iter(view.write_layouts().map(|layout| indexes(layout.replicas(partition).collect())));
        let (fallbacks, step) = (indexes(view.fallbacks(partition)), view.change.as_ref().map(|change| change.step));
        format!("n{node} can serve {partition:?}: replicas {replicas:?}, fallbacks {fallbacks:?}, change {step:?}")
    });
}
