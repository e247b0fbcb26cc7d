//! The cluster as this node sees it: its nodes, who owns what, and how much data each node holds.

use std::collections::BTreeMap;

use serde::Serialize;
use sloop_protocol::membership::{MemberRecord, MemberState};
use sloop_protocol::ring::{ChangeStep, Liveness, View};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::types::NodeId;

use super::access::AuthorizedRequest;
use super::node_stats::{HoldingJson, NodeStats, collect_stats};
use super::response::Base64;
use super::{Phase, Result, request, response};
use crate::cluster_snapshot::ClusterSnapshot;
use crate::node::NodeContext;
use crate::readiness::{self, Problem, ProblemJson};

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Cluster")]
pub(super) struct ClusterJson<'a> {
    /// The id of the cluster, in hexadecimal digits.
    cluster: String,
    layout: LayoutJson,
    /// Null if no layout change is in progress.
    change: Option<ChangeJson>,
    /// The name of the node that responds.
    #[serde(rename = "self")]
    me: &'a str,
    /// Sorted by name.
    nodes: Vec<NodeJson<'a>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Layout")]
struct LayoutJson {
    /// Counts the layouts of the cluster, from 1.
    number: u64,
    /// In hexadecimal digits, because JSON numbers end at 2^53.
    hash: String,
    /// Copies that the cluster keeps of each key if it has enough nodes.
    n: u8,
    /// Copies that a read waits for.
    r: u8,
    /// Copies that a write waits for.
    w: u8,
    /// Copies that the cluster keeps of each key with the nodes that it has.
    copies: usize,
    partitions: u16,
}

/// A node of the cluster. The numbers from `keys` on come from the node itself; they are null if it does not respond.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Node", rename_all = "camelCase")]
struct NodeJson<'a> {
    name: &'a str,
    /// The address of the binary protocol.
    address: String,
    /// The address of the HTTP API.
    http: String,
    /// A staged node has joined, and waits for a layout that includes it.
    #[serde(with = "RowStateJson")]
    state: MemberState,
    #[serde(with = "LivenessJson")]
    liveness: Liveness,
    /// Whether the node passes its readiness check; null if that is not known.
    ready: Option<bool>,
    /// What keeps the node from serving, or impairs it.
    problems: Vec<ProblemJson>,
    /// Nodes of one zone can fail together.
    zone: &'a str,
    /// The node's share of the data, relative to the weights of the others.
    weight: u32,
    /// Partitions of which the node keeps a copy.
    partitions: u32,
    /// The node's part of all copies of all partitions, from 0 to 1.
    share: f64,
    cores: u16,
    /// How often the data directory was started; null if that is not known.
    start_count: Option<u64>,
    /// Whether the node was seen to hold data; null if that is not known. Once a member holds data, new nodes wait for
    /// a commit.
    holds_data: Option<bool>,
    /// How far the node's wall clock is ahead of the clock of the node that responds; null if that is not known.
    clock_offset_ms: Option<i64>,
    #[serde(flatten)]
    figures: HoldingJson,
}

/// The id of a layout.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Stamp")]
pub(super) struct StampJson {
    /// Counts the layouts of the cluster, from 1.
    number: u64,
    /// In hexadecimal digits, because JSON numbers end at 2^53.
    hash: String,
}

/// A layout change, as the node that responds takes part in it.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Change")]
struct ChangeJson {
    from: StampJson,
    to: StampJson,
    #[serde(with = "StepJson")]
    step: ChangeStep,
}

/// Who owns what, in the layout that reads go by.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Owners")]
pub(super) struct OwnersJson {
    /// The number of the layout.
    number: u64,
    /// The names of its nodes.
    nodes: Vec<String>,
    /// The preference list of each partition: places in `nodes`.
    owners: Vec<Vec<usize>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Ring", rename_all = "camelCase")]
pub(super) struct RingJson<'a> {
    /// The key as text.
    key: String,
    /// The exact key.
    key_base64: Base64<'a>,
    partition: u16,
    /// The number of the layout.
    layout: u64,
    /// The preference list: the first owner usually coordinates.
    owners: Vec<PlaceJson<'a>>,
    /// The nodes that take writes in place of an owner that is down, best first.
    fallbacks: Vec<PlaceJson<'a>>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Place")]
struct PlaceJson<'a> {
    name: &'a str,
    /// The address of the binary protocol.
    address: String,
    #[serde(with = "LivenessJson")]
    liveness: Liveness,
    /// The core of the node that has the partition.
    core: u16,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(remote = "MemberState", rename = "RowState", rename_all = "lowercase")]
enum RowStateJson {
    Staged,
    Member,
    Leaving,
    Removed,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(remote = "Liveness", rename_all = "lowercase")]
pub(super) enum LivenessJson {
    Up,
    Suspect,
    Down,
}

/// write: all nodes begin to write to old and new owners. transfer: the new owners copy the data. read: all nodes begin to
/// read from the new owners.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(remote = "ChangeStep", rename_all = "lowercase")]
pub(super) enum StepJson {
    Write,
    Transfer,
    Read,
}

pub(super) async fn cluster(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let shown = api.node.snapshot.borrow().clone();
    let view = shown.view.clone().ok_or(Phase::Connecting)?;
    let numbers = collect_stats(&api.node, &view, |_| None).await;
    Ok(response::json(&ClusterJson::of(&api.node, &shown, &view, &numbers)))
}

pub(super) async fn layout(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    let (layout, rows) = (&view.layout, view.layout.nodes());
    let place = |node: NodeId| rows.binary_search_by_key(&node, |row| row.id).expect("an owner has a row");
    let name = |node| view.member(node).map_or_else(|| node.to_string(), |member| member.name.to_string());
    let partitions = (0..layout.partitions()).map(Partition);
    Ok(response::json(&OwnersJson {
        number: layout.id().number,
        nodes: rows.iter().map(|row| name(row.id)).collect(),
        owners: partitions.map(|partition| layout.replicas(partition).map(place).collect()).collect(),
    }))
}

pub(super) async fn ring(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    let key = request::key_or_hex(&uri, "/admin/ring/")?;
    let view = api.view()?;
    let partition = api.node.ring.partition(&key);
    let place = |node: NodeId| {
        let member = view.member(node)?;
        let (address, core) = (member.address.to_string(), member.cores.core_of(partition).0);
        Some(PlaceJson { name: &member.name, address, liveness: member.liveness, core })
    };
    Ok(response::json(&RingJson {
        key: String::from_utf8_lossy(key.as_bytes()).into_owned(),
        key_base64: Base64(key.as_bytes()),
        partition: partition.0,
        layout: view.layout.id().number,
        owners: view.layout.replicas(partition).filter_map(place).collect(),
        fallbacks: view.fallbacks(partition).into_iter().filter_map(place).collect(),
    }))
}

impl<'a> ClusterJson<'a> {
    /// Combines the view of this node with the figures of the others.
    pub(super) fn of(
        node: &'a NodeContext,
        shown: &'a ClusterSnapshot,
        view: &'a View,
        numbers: &BTreeMap<NodeId, NodeStats>,
    ) -> ClusterJson<'a> {
        let (layout, wanted, loads) = (&view.layout, view.layout.replication(), view.layout.partition_counts());
        let copies =
            f64::from(layout.partitions()) * f64::from(u8::try_from(layout.replica_count()).expect("N is a u8"));
        let in_layout = |id| {
            let at = layout.nodes().binary_search_by_key(&id, |row| row.id).ok()?;
            Some((&layout.nodes()[at], loads[at]))
        };
        let nodes = view.members.iter().map(|member| {
            let (row, place) = (shown.members.get(member.node), in_layout(member.node));
            let load = place.map_or(0, |(_, load)| load);
            let offset = shown.clock_offsets.get(&member.node).copied();
            let (ready, problems) = match numbers.get(&member.node) {
                Some(NodeStats { problems, .. }) => {
                    (Some(problems.iter().all(|problem| !problem.blocking)), problems.clone())
                }
                None if readiness::is_unreachable(node, view, member.node) => {
                    (Some(false), vec![Problem::Unreachable.json()])
                }
                None => ((member.liveness == Liveness::Down).then_some(false), Vec::new()),
            };
            NodeJson {
                ready,
                problems,
                name: &member.name,
                address: member.address.to_string(),
                http: member.http.to_string(),
                state: state(row, place.is_some()),
                liveness: member.liveness,
                zone: row.map(|row| &*row.zone.value).or(place.map(|(row, _)| &*row.zone)).unwrap_or(""),
                weight: row.map(|row| row.weight.value).or(place.map(|(row, _)| row.weight)).unwrap_or(1),
                partitions: load,
                share: f64::from(load) / copies,
                cores: member.cores.count,
                figures: numbers.get(&member.node).map(|numbers| numbers.stats).unwrap_or_default(),
                start_count: row.map(|row| row.boot.count),
                holds_data: row.map(|row| row.has_data),
                clock_offset_ms: if member.node == view.me { Some(0) } else { offset },
            }
        });
        let mut nodes: Vec<NodeJson<'_>> = nodes.collect();
        nodes.sort_unstable_by_key(|node| node.name);
        let change = view.change.as_deref().map(|change| ChangeJson {
            from: StampJson::of(change.current.id()),
            to: StampJson::of(change.pending.id()),
            step: change.step,
        });
        ClusterJson {
            cluster: node.cluster.to_string(),
            layout: LayoutJson {
                number: layout.id().number,
                hash: format!("{:016x}", layout.id().hash),
                n: wanted.n,
                r: wanted.r,
                w: wanted.w,
                copies: layout.replica_count(),
                partitions: layout.partitions(),
            },
            change,
            me: &node.name,
            nodes,
        }
    }
}

impl StampJson {
    pub(super) fn of(stamp: LayoutId) -> StampJson {
        StampJson { number: stamp.number, hash: format!("{:016x}", stamp.hash) }
    }
}

/// A node that founds its cluster is in the layout before it is in the member table.
fn state(row: Option<&MemberRecord>, is_in_layout: bool) -> MemberState {
    match row.map_or(MemberState::Staged, |row| row.state) {
        MemberState::Staged if is_in_layout => MemberState::Member,
        state => state,
    }
}
