//! The model: the true state of the cluster, as an observer of all nodes and clients knows it.

mod deletions;
mod regions;
mod registers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::causality::{CausalHistory, VersionSet};
use sloop_replication::io::{Append, Hint, Mutation};
use sloop_replication::merkle::MerkleTrees;
use sloop_replication::peer::PeerRequest;
use sloop_replication::ring::{ChangeStep, Layout, View};
use sloop_wire::message::{Outcome, Reply, Request, WriteResult};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::{LayoutId, Partition, Ring, ShardMap};
use sloop_wire::types::{Dot, Instant, Key, NodeId, WallTime};

pub(crate) use self::registers::{Proposal, Rank, RegisterModel, Vote};
use crate::event::{CallId, NodeIndex};
use crate::run_config::RunConfig;

/// The ground truth that invariants compare observations with.
#[derive(Debug)]
pub(crate) struct Model {
    pub config: RunConfig,
    pub ring: Ring,
    /// Requests in flight.
    pub calls: BTreeMap<CallId, Call>,
    pub keys: BTreeMap<Key, KeyModel>,
    pub nodes: Vec<NodeModel>,
    /// When a fault cut each link that is still cut, by its sender and receiver.
    pub cuts: BTreeMap<(NodeIndex, NodeIndex), Instant>,
    pub disk_lost_at: Instant,
    /// When a node was last removed, or switched to another layout or to another step of a layout change.
    pub changed_at: Instant,
    /// Every layout that a node has used, even if it was since lost with the node's disk.
    pub layouts: BTreeMap<LayoutId, Layout>,
    /// The replication factor of the run, and those that the operator has asked for since.
    pub replication_factors: BTreeSet<u8>,
    /// When a node last switched to or from a view in which some node changes its region.
    rezoned_at: Option<Instant>,
    /// The one slow node in an otherwise healthy cluster, and since when it has been slow.
    pub slow: Option<(NodeIndex, Instant)>,
    /// The median of all wall clocks, or `None` if some node may not have measured it yet.
    pub cluster_time: Option<WallTime>,
    /// The nodes whose wall clock has ever jumped, drifted or stopped.
    pub wrong_clocks: BTreeSet<NodeIndex>,
    /// Those of them whose wall clock has stopped during a suspend.
    pub stopped_wall_clocks: BTreeSet<NodeIndex>,
    /// Whether [`Model::guarantees_leases`] has ever been false for a node's view.
    pub may_shorten_leases: bool,
    /// The reading of a correct wall clock.
    pub true_time: WallTime,
}

/// A client request in flight.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    /// The node that it was sent to.
    pub node: NodeIndex,
    pub request: Request,
    /// When the client sent it.
    pub started_at: Instant,
    /// The time by which the node must reply, or `None` until the node has received the request.
    pub deadline: Option<Instant>,
    /// For a request with a local quorum: the node's region at the time, if it had a replica of the key.
    pub region: Option<String>,
}

impl Call {
    /// Returns the key of the request. Panics for a listing.
    pub(crate) fn key(&self) -> &Key {
        self.request.key().expect("only a listing has no key")
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        self.request.key().is_some_and(Key::is_linearizable)
    }

    /// Whether the request asks for a local quorum.
    pub(crate) fn is_local(&self) -> bool {
        self.request.options().quorum == LOCAL_QUORUM
    }
}

/// The model of one key: its versions, and which of them were acknowledged or garbage-collected.
#[derive(Debug, Default)]
pub(crate) struct KeyModel {
    /// Every version that was ever created.
    pub dots: BTreeSet<Dot>,
    /// What takes the place of the other fields if the key is linearizable.
    pub register: RegisterModel,
    /// The acknowledged writes, grouped by the number of replicas that they required, with 0 for the default W. A
    /// local quorum counts as 1, which it may be in a later layout.
    acked_by_quorum: BTreeMap<u8, AckedWrites>,
    /// The writes that a local quorum has acknowledged, by region.
    pub acked_by_region: BTreeMap<String, AckedWrites>,
    /// Every version in the causal history of an ordinary key at the time it was garbage-collected.
    pub purged: BTreeSet<Dot>,
    /// The versions that a key of either kind still had when it was collected: tombstones and expired values.
    pub collected: BTreeSet<Dot>,
}

impl KeyModel {
    /// Returns the acknowledged writes, grouped by the number of replicas that must have them in a layout with `n`
    /// replicas. A write either reached that quorum in the layout, or preceded the layout and was copied to it.
    pub(crate) fn acked_in(&self, config: &RunConfig, n: u8) -> impl Iterator<Item = (u8, &AckedWrites)> {
        let default_w = config.replication_with(n).w;
        self.acked_by_quorum.iter().map(move |(&w, acked)| (if w == 0 { default_w } else { w.min(n) }, acked))
    }
}

/// The versions of one key that were acknowledged with the same W, each with the time of its acknowledgement.
pub(crate) type AckedWrites = BTreeMap<Dot, Instant>;

#[derive(Debug)]
pub(crate) struct NodeModel {
    pub id: NodeId,
    pub is_alive: bool,
    /// Whether the node's process, or one of its threads, is paused.
    pub is_paused: bool,
    /// When the node last resumed from a suspend, unless it has restarted since.
    pub clock_stopped_until: Option<Instant>,
    /// Whether reads of the node's LSM tree hang or fail.
    pub has_failing_store: bool,
    /// Whether a write to one of the node's logs has failed since its last start.
    pub has_failed_wal: bool,
    /// A partition whose Merkle tree has been corrupted by an injected fault.
    pub corrupt_tree: Option<Partition>,
    /// Partitions that the node lost to corruption and is restoring from other replicas.
    pub missing: BTreeSet<Partition>,
    /// Partitions that the node has suspended in order to drop their corrupt keys.
    pub suspended: BTreeSet<Partition>,
    pub is_removed: bool,
    /// Whether the node's disk was overwritten with an old image since its last start.
    pub is_restored: bool,
    /// When the node's memory and disk were reverted to a snapshot, if ever.
    pub reverted_at: Option<Instant>,
    /// When the node last exited or suspended a partition, which ends its ballots.
    pub interrupted_at: Instant,
    /// When the node last lost data that it had stored durably.
    pub lost_data_at: Instant,
    /// Whether the node has lost its disk since it last published `view`, which therefore no longer applies.
    pub is_view_lost: bool,
    /// When the node last dropped corrupt keys.
    pub rebuilt_at: Instant,
    /// When a fault last affected the node.
    pub last_fault_at: Instant,
    /// The versions that the node stores durably.
    pub data: BTreeMap<Key, Arc<VersionSet>>,
    /// The causal histories of the keys that the node no longer stores.
    pub dropped: BTreeMap<Key, CausalHistory>,
    /// The causal histories that keys had while they were deleted or expired, before they were written again.
    pub deleted: BTreeMap<Key, CausalHistory>,
    /// The hints that the node stores durably.
    pub hints: BTreeMap<(Key, NodeId), Hint>,
    pub view: Option<Arc<View>>,
    /// When the node last switched to another layout, or to another step of a layout change.
    pub view_changed_at: Instant,
    /// When the node last resumed from a pause.
    pub resumed_at: Instant,
    /// The latest cluster time that one of the node's shards has used.
    pub latest_time: WallTime,
    pub cores: ShardMap,
}

/// The partition that a peer request accesses, and how.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionAccess {
    pub partition: Partition,
    /// Whether the peer reads the node's data.
    pub is_read: bool,
    /// Whether the node had suspended the partition when the request arrived.
    pub is_suspended: bool,
}

/// The state that a node recovers from its disk at startup.
#[derive(Debug, Default)]
pub(crate) struct RecoveredState {
    pub data: BTreeMap<Key, Arc<VersionSet>>,
    pub trees: MerkleTrees,
    /// Whether the garbage collection queues are inconsistent with the data.
    pub has_inconsistent_queues: bool,
    pub hints: Vec<(Key, Hint)>,
}

impl Model {
    /// Returns the keys that clients can see, which are all but the claims.
    pub(crate) fn client_keys(&self) -> impl Iterator<Item = (&Key, &KeyModel)> {
        self.keys.iter().filter(|(key, _)| !key.is_claim())
    }

    pub(crate) fn new(config: &RunConfig) -> Model {
        Model {
            config: config.clone(),
            ring: Ring::new(config.partitions),
            calls: BTreeMap::new(),
            keys: BTreeMap::new(),
            nodes: Vec::new(),
            cuts: BTreeMap::new(),
            disk_lost_at: Instant(0),
            changed_at: Instant(0),
            layouts: BTreeMap::new(),
            replication_factors: BTreeSet::from([config.replication.n]),
            rezoned_at: None,
            slow: None,
            cluster_time: None,
            wrong_clocks: BTreeSet::new(),
            stopped_wall_clocks: BTreeSet::new(),
            may_shorten_leases: false,
            true_time: WallTime::default(),
        }
    }

    /// Returns the model of a key, creating it if necessary.
    pub(crate) fn key(&mut self, key: &Key) -> &mut KeyModel {
        if !self.keys.contains_key(key) {
            self.keys.insert(key.clone(), KeyModel::default());
        }
        self.keys.get_mut(key).expect("the key was just inserted")
    }

    /// Returns the key of a request and its model.
    pub(crate) fn key_of<'a>(&'a self, call: &'a Call) -> (&'a Key, &'a KeyModel) {
        (call.key(), &self.keys[call.key()])
    }

    /// Returns the index of a node.
    pub(crate) fn index_of(&self, id: NodeId) -> Option<NodeIndex> {
        self.nodes.iter().position(|node| node.id == id)
    }

    pub(crate) fn start_call(&mut self, now: Instant, node: NodeIndex, request: &Request) -> Call {
        let mut call = Call { node, request: request.clone(), started_at: now, deadline: None, region: None };
        if call.is_local() && !self.local_replicas(&call).is_empty() {
            call.region = self.nodes[node].region().map(str::to_owned);
        }
        if let Some(key) = request.key() {
            self.key(key);
        }
        call
    }

    /// Whether W replicas have acknowledged a write, not counting the [copies lost](Model::copies_lost_in_flight).
    pub(crate) fn is_replica_acknowledged(&self, call: &Call, WriteResult { dot, quorum, .. }: &WriteResult) -> bool {
        usize::from(quorum.replicas) >= usize::from(quorum.required) + self.copies_lost_in_flight(call, *dot)
    }

    /// Counts the nodes that have lost a write to corruption while it was in flight, and lack it as it is acknowledged.
    /// Such a node may have been restored from others that had not stored the write yet. The same cannot happen after
    /// the loss of a disk, because the layout change waits for the writes in flight.
    pub(crate) fn copies_lost_in_flight(&self, call: &Call, dot: Dot) -> usize {
        let has_lost_write = |node: &&NodeModel| {
            node.rebuilt_at > call.started_at
                && node.dropped.get(call.key()).is_some_and(|history| history.covers(dot))
                && node.data.get(call.key()).is_none_or(|versions| !versions.history().covers(dot))
        };
        self.nodes.iter().filter(has_lost_write).count()
    }

    /// Records that a client has received a reply, or has given up on it.
    pub(crate) fn on_received(&mut self, now: Instant, call: &Call, outcome: Option<&Outcome>) {
        let Some(Ok(Reply::Write(written @ WriteResult { dot, quorum, .. }))) = outcome else { return };
        let requested = call.request.options().quorum;
        let is_default = requested == 0 && quorum.required == self.config.replication_with(quorum.n).w;
        let w = match requested {
            LOCAL_QUORUM => 1,
            _ if is_default => 0,
            _ => requested.max(quorum.required),
        };
        let region = self.region_of(call).map(str::to_owned);
        if call.is_linearizable() || !self.is_replica_acknowledged(call, written) {
            return;
        }
        let key_model = self.key(call.key());
        key_model.acked_by_quorum.entry(w).or_default().entry(*dot).or_insert(now);
        if let Some(region) = &region {
            key_model.acked_by_region.entry(region.clone()).or_default().entry(*dot).or_insert(now);
        }
    }

    /// Records that an append has become durable.
    pub(crate) fn on_durable(&mut self, node: NodeIndex, append: &Append) {
        let node_model = &mut self.nodes[node];
        match &append.mutation {
            Mutation::Merge { merged, .. } => {
                node_model.remember_deletion(&append.key);
                node_model.data.insert(append.key.clone(), Arc::clone(merged));
            }
            Mutation::Remove { .. } => node_model.drop_key(&append.key),
            Mutation::Ingest(_) => unreachable!("the worker splits an ingestion by key"),
            Mutation::Replaced(_) | Mutation::Acceptor(..) => {}
            Mutation::Hint(hint) => {
                node_model.hints.insert((append.key.clone(), hint.target), *hint);
            }
            Mutation::HintDelivered { target } => {
                node_model.hints.remove(&(append.key.clone(), *target));
            }
        }
    }

    /// Records that a shard has deleted a key. On a replica this is garbage collection, and the data must not come
    /// back.
    pub(crate) fn on_purge(&mut self, node: NodeIndex, view: &View, key: &Key) {
        let is_replica = view.is_write_replica(view.me, self.ring.partition(key));
        let tombstones =
            self.nodes[node].data.get(key).filter(|versions| is_replica && versions.expires_at().is_some()).cloned();
        if let Some(versions) = tombstones {
            let key_model = self.key(key);
            key_model.purged.extend(key_model.dots.iter().filter(|dot| versions.history().covers(**dot)));
            key_model.collected.extend(versions.as_slice().iter().map(|version| version.dot));
        }
    }

    /// Records that a node has restarted with its durable appends, and possibly some that were in flight.
    pub(crate) fn restart(&mut self, node: NodeIndex, now: Instant, recovered: &RecoveredState) {
        self.record_fault(now, node);
        let node_model = &mut self.nodes[node];
        node_model.is_alive = true;
        node_model.is_restored = false;
        node_model.clock_stopped_until = None;
        node_model.has_failed_wal = false;
        let dropped: Vec<Key> =
            node_model.data.keys().filter(|key| !recovered.data.contains_key(*key)).cloned().collect();
        for key in &dropped {
            node_model.drop_key(key);
        }
        for key in recovered.data.keys() {
            node_model.remember_deletion(key);
        }
        node_model.data.clone_from(&recovered.data);
        node_model.hints = recovered.hints.iter().map(|(key, hint)| ((key.clone(), hint.target), *hint)).collect();
    }

    pub(crate) fn set_view(&mut self, node: NodeIndex, now: Instant, view: &Arc<View>) {
        let node_model = &mut self.nodes[node];
        if node_model.view.as_ref().is_none_or(|before| layouts_of(before) != layouts_of(view)) {
            node_model.view_changed_at = now;
            self.changed_at = now;
            if node_model.view.as_deref().is_some_and(|before| regions::moves_node(before, view)) {
                self.rezoned_at = Some(now);
            }
        }
        node_model.view = Some(Arc::clone(view));
        node_model.is_view_lost = false;
        for layout in view.write_layouts() {
            self.layouts.entry(layout.id()).or_insert_with(|| Layout::clone(layout));
        }
    }

    pub(crate) fn access_of(&self, node: NodeIndex, request: &PeerRequest) -> PartitionAccess {
        let partition = request.partition(self.ring);
        let uses_store = !matches!(request, PeerRequest::Relay(..));
        let is_suspended = uses_store && self.nodes[node].suspended.contains(&partition);
        PartitionAccess { partition, is_read: request.is_read(), is_suspended }
    }

    pub(crate) fn lose_disk(&mut self, now: Instant, node: NodeIndex) {
        self.disk_lost_at = now;
        let node_model = &mut self.nodes[node];
        let keys: Vec<Key> = node_model.data.keys().cloned().collect();
        for key in &keys {
            node_model.drop_key(key);
        }
        node_model.lost_data_at = now;
        node_model.is_view_lost = true;
        node_model.hints.clear();
        node_model.missing.clear();
    }

    pub(crate) fn record_fault(&mut self, now: Instant, node: NodeIndex) {
        self.nodes[node].last_fault_at = now;
        self.cluster_time = None;
    }

    pub(crate) fn record_global_fault(&mut self, now: Instant) {
        for node in &mut self.nodes {
            node.last_fault_at = now;
        }
        self.cluster_time = None;
    }

    /// Whether no fault or layout change has affected any member since well before `time`.
    pub(crate) fn is_healthy_since(&self, time: Instant) -> bool {
        let quiet = self.config.quiet_period();
        let mut members = self.nodes.iter().filter(|node| !node.is_removed);
        self.changed_at + quiet < time && !self.is_changing() && members.all(|node| node.is_healthy_since(time, quiet))
    }

    /// Whether only a minority of the members in a view has ever had a wrong clock, and every proposer whose wall clock
    /// has stopped must ask a node whose has not.
    pub(crate) fn guarantees_leases(&self, view: &View) -> bool {
        let members = view.members.iter().filter(|member| !member.is_removed);
        let is_wrong = |id: NodeId| self.wrong_clocks.iter().any(|index| self.nodes[*index].id == id);
        2 * members.clone().filter(|member| is_wrong(member.node)).count() < members.count()
            && self.stopped_wall_clocks.len() < view.layout.replica_count().min(2)
    }

    /// Whether any running node knows of a layout change in progress.
    pub(crate) fn is_changing(&self) -> bool {
        let views = self.nodes.iter().filter(|node| node.is_alive).filter_map(|node| node.view.as_ref());
        views.into_iter().any(|view| view.change.is_some())
    }
}

impl NodeModel {
    /// Creates the model of a node that has never been started.
    pub(crate) fn new(id: NodeId, cores: ShardMap) -> NodeModel {
        NodeModel {
            id,
            is_alive: false,
            is_paused: false,
            clock_stopped_until: None,
            has_failing_store: false,
            has_failed_wal: false,
            corrupt_tree: None,
            missing: BTreeSet::new(),
            suspended: BTreeSet::new(),
            is_removed: false,
            is_restored: false,
            reverted_at: None,
            interrupted_at: Instant(0),
            lost_data_at: Instant(0),
            is_view_lost: false,
            rebuilt_at: Instant(0),
            last_fault_at: Instant(0),
            data: BTreeMap::new(),
            dropped: BTreeMap::new(),
            deleted: BTreeMap::new(),
            hints: BTreeMap::new(),
            view: None,
            view_changed_at: Instant(0),
            resumed_at: Instant(0),
            latest_time: WallTime(0),
            cores,
        }
    }

    pub(super) fn drop_key(&mut self, key: &Key) {
        if let Some(versions) = self.data.remove(key) {
            self.dropped.entry(key.clone()).or_default().join(versions.history());
        }
    }

    /// Whether the node is running, and no fault has affected it since `started_at - quiet`.
    pub(crate) fn is_healthy_since(&self, started_at: Instant, quiet: Duration) -> bool {
        self.is_working() && self.last_fault_at + quiet < started_at
    }

    /// Whether the node's monotonic clock has kept running since `time`, so that it can tell how long ago that was.
    pub(crate) fn has_clock_run_since(&self, time: Instant) -> bool {
        self.clock_stopped_until.is_none_or(|until| until <= time)
    }

    fn is_working(&self) -> bool {
        self.is_alive && !self.is_paused && !self.has_failing_store && !self.has_failed_wal
    }

    /// Whether the node has ever stored a version or a successor of it.
    pub(crate) fn has_seen(&self, key: &Key, dot: Dot) -> bool {
        self.data.get(key).is_some_and(|versions| versions.history().covers(dot))
            || self.dropped.get(key).is_some_and(|history| history.covers(dot))
    }
}

/// Returns the read layout, the newest layout and the current step of a view.
pub(crate) fn layouts_of(view: &View) -> (LayoutId, LayoutId, Option<ChangeStep>) {
    (view.layout.id(), view.newest_layout_id(), view.change.as_ref().map(|change| change.step))
}
