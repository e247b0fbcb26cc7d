//! A hand-built model for unit tests of the invariants.

use std::sync::Arc;

use sloop_replication::causality::{Context, ContextKey, DotRange, Version, VersionSet};
use sloop_replication::ids::{LogId, Lsn};
use sloop_replication::io::{Append, Mutation};
use sloop_replication::merkle::{LeafDelta, MerkleTrees};
use sloop_replication::ring::{Layout, LayoutNode, ReplicationConfig, View};
use sloop_store::Engine;
use sloop_wire::message::{
    Get, Put, QuorumReport, ReadResult, Request, RequestOptions, Sibling, WriteMode, WriteResult,
};
use sloop_wire::ring::{InvalidLayout, LayoutId, ShardMap};
use sloop_wire::types::{ActorId, CoreId, Dot, Instant, Key, OperationId, Value, WallTime};
use smallvec::SmallVec;

use crate::SimRng;
use crate::checker::model::{Call, Model, NodeModel};
use crate::event::NodeIndex;
use crate::run_config::{RunConfig, Scenario};

const CORES: ShardMap = ShardMap { count: 1, salt: 0 };

/// A fault-free cluster in which the first three nodes replicate every partition.
pub(super) struct Fixture {
    pub(super) model: Model,
    pub(super) context_key: ContextKey,
}

impl Fixture {
    pub(super) fn new(nodes: u64) -> Fixture {
        let replication = ReplicationConfig { n: 3, r: 2, w: 2 };
        let config = RunConfig { replication, ..RunConfig::draw(Scenario::Calm, &mut SimRng::new(1)) };
        let mut model = Model::new(&config);
        let views: Vec<View> =
            (0..nodes).map(|n| View::standalone(&format!("n{n}"), CORES, config.partitions)).collect();
        let layout_node = |view: &View| LayoutNode { id: view.me, data_dir_id: 0, zone: "".into(), weight: 1 };
        let mut layout_nodes: Vec<LayoutNode> = views.iter().map(layout_node).collect();
        layout_nodes.sort_by_key(|layout_node| layout_node.id);
        let replicas = (0..config.partitions).flat_map(|_| 0..layout_nodes.len().min(3) as u16).collect();
        let layout = Arc::new(layout(replication, layout_nodes, replicas));
        for view in views {
            let mut node = NodeModel::new(view.me, CORES);
            node.view = Some(Arc::new(View { layout: Arc::clone(&layout), ..view }));
            node.is_alive = true;
            model.nodes.push(node);
        }
        model.key(&key());
        Fixture { model, context_key: config.context_key }
    }

    /// Records that a node has durably stored `versions`.
    pub(super) fn store(&mut self, node: NodeIndex, versions: &Arc<VersionSet>) {
        self.model.nodes[node].data.insert(key(), Arc::clone(versions));
    }

    /// Returns a request to the first node that starts now.
    pub(super) fn call(&self, request: Request) -> Call {
        Call { node: 0, request, started_at: Instant(11), deadline: None, region: None }
    }

    pub(super) fn view(&self) -> &View {
        self.model.nodes[0].view.as_ref().unwrap()
    }

    /// Creates an empty storage engine.
    pub(super) fn engine(&self) -> Engine {
        let (log, ring) = (LogId { start: 1, core: CoreId(0) }, self.model.ring);
        let config = self.model.config.store.engine_config(log, ring, 1);
        Engine::new(config, Vec::new(), MerkleTrees::default())
    }
}

/// Builds a layout without validating its placement.
pub(super) fn layout(replication: ReplicationConfig, layout_nodes: Vec<LayoutNode>, replicas: Vec<u16>) -> Layout {
    let with_hash =
        |hash| Layout::from_parts(LayoutId { number: 2, hash }, replication, layout_nodes.clone(), replicas.clone());
    match with_hash(0) {
        Err(InvalidLayout::Hash { found, .. }) => with_hash(found).unwrap(),
        other => other.unwrap(),
    }
}

/// The key that all these tests use.
pub(super) fn key() -> Key {
    Key::new("key").unwrap()
}

pub(super) fn dot(actor: u64, counter: u64) -> Dot {
    Dot { actor: ActorId(actor), counter }
}

fn up_to(actor: u64, counter: u64) -> DotRange {
    DotRange::up_to(dot(actor, counter))
}

pub(super) fn version(dot: Dot, value: Option<&'static str>) -> Version {
    let value = value.map(|value| Value::new(value).unwrap());
    Version { dot, value, written_at: WallTime(0), logical_time: 2, extras: None }
}

pub(super) fn version_set(vector: &[(u64, u64)], versions: &[&Version]) -> Arc<VersionSet> {
    let history = vector.iter().map(|(actor, counter)| up_to(*actor, *counter)).collect();
    let versions: Vec<Version> = versions.iter().copied().cloned().collect();
    Arc::new(VersionSet::new(history, versions).unwrap())
}

pub(super) fn append(mutation: Mutation) -> Append {
    Append { lsn: Lsn(1), key: key(), mutation }
}

/// Returns an append of `incoming` that results in `merged`.
pub(super) fn append_merge(merged: &Arc<VersionSet>, incoming: &Arc<VersionSet>) -> Append {
    append_of(key(), merged, incoming)
}

pub(super) fn append_of(key: Key, merged: &Arc<VersionSet>, incoming: &Arc<VersionSet>) -> Append {
    let mutation = Mutation::Merge {
        is_transfer: false,
        merged: Arc::clone(merged),
        incoming: Arc::clone(incoming),
        splice: None,
        replaced: SmallVec::new(),
        leaf_delta: LeafDelta::default(),
    };
    Append { lsn: Lsn(1), key, mutation }
}

pub(super) fn with_lsn(lsn: u64, append: Append) -> Append {
    Append { lsn: Lsn(lsn), ..append }
}

pub(super) fn get() -> Request {
    Request::Get(Get::new(key()))
}

pub(super) fn put(value: &'static str, mode: WriteMode, id: Option<&str>) -> Request {
    let operation = id.map(|id| OperationId::new(id).unwrap());
    Request::Put(Put {
        key: key(),
        value: Value::new(value).unwrap(),
        mode,
        operation,
        options: RequestOptions::default(),
    })
}

pub(super) fn written(dot: Dot, superseded: &[Dot], deduplicated: bool) -> WriteResult {
    WriteResult { dot, superseded: superseded.iter().copied().collect(), deduplicated, ..WriteResult::default() }
}

/// Returns the reply to a read that found `versions` on `r` of three replicas.
pub(super) fn found(context_key: ContextKey, versions: &[(Dot, &'static str)], r: u8) -> ReadResult {
    let sibling = |(dot, value): &(Dot, &'static str)| Sibling {
        field: None,
        dot: *dot,
        value: Value::new(*value).unwrap(),
        written_at: WallTime(0),
        expires_at: None,
    };
    let context = Context::from_history(versions.iter().map(|(dot, _)| DotRange::up_to(*dot)).collect())
        .encode(context_key, &key());
    let quorum = QuorumReport { n: 3, required: r, replicas: r, fallbacks: 0, ..QuorumReport::default() };
    ReadResult {
        siblings: versions.iter().map(sibling).collect(),
        context,
        quorum,
        count_steps: Vec::new(),
        fields_expire_at: None,
        replica_names: vec![],
    }
}
