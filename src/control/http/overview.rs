//! `/admin/live`: all that the dashboard shows, in one response. A browser reaches only the node that serves its page,
//! so this node asks the others, once a second at most, however many pages are open.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use sloop_admin::cluster::ClusterStatus;
use sloop_protocol::ring::View;
use sloop_wire::types::NodeId;
use tokio::time::Instant;

use super::access::AuthorizedRequest;
use super::cluster::cluster_status;
use super::cluster_series::{ClusterSeries, DataPoint, round};
use super::node_stats::{NodeStats, RecentActivity, collect_stats};
use super::{AppState, Phase, Result, request, response};
use crate::cluster_snapshot::ClusterSnapshot;
use crate::node::NodeContext;
use crate::timeseries::{Event, PeerTraffic, SAMPLE_INTERVAL};

/// Figures of other nodes stay valid for this time.
const CACHE_TTL: Duration = Duration::from_millis(900);

/// Events that are shown.
const MAX_EVENTS: usize = 8;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct Overview<'a> {
    /// When the nodes were asked, in milliseconds since 1970.
    at: u64,
    /// Milliseconds between two moments of the history.
    every_ms: u64,
    cluster: ClusterStatus,
    /// What each node does just now, by name. A node that does not respond is missing.
    nodes: BTreeMap<&'a str, NodeActivity>,
    /// What nodes exchange just now.
    flow: Vec<Traffic<'a>>,
    /// What happened last in the cluster, oldest first.
    events: Vec<Event>,
    /// The moments after `since`, oldest first: 15 minutes at most.
    history: Vec<DataPoint<'a>>,
    /// Whether this node starts experiments.
    experiments: bool,
}

/// What a node does just now. Rates are numbers a second.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct NodeActivity {
    /// The part of its data cores that the node keeps busy. It may be above 1: the node has other threads, too.
    cpu: f64,
    /// Memory of the process, in bytes.
    memory: Option<u64>,
    /// Bytes to and from other nodes.
    network: f64,
    /// Requests of clients.
    requests: f64,
    /// Milliseconds within which 99 % of the requests had their response.
    p99: Option<f64>,
    /// Bytes that are free on the data disk for the node.
    disk_free: Option<f64>,
    /// Bytes of the data disk.
    disk_size: Option<f64>,
    /// Whether a part of the node's store is damaged.
    is_corrupt: bool,
    /// The number of the layout that is in force on the node.
    layout: u64,
}

/// What goes from one node to another, each second.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Traffic<'a> {
    from: &'a str,
    to: &'a str,
    /// request, hint, repair, or transfer: data that a layout change moves.
    kind: &'a str,
    /// Requests between nodes.
    requests: f64,
    /// Bytes both ways.
    bytes: f64,
}

/// The last responses of all nodes, in bounded memory.
#[derive(Default)]
pub(super) struct OverviewCache {
    refreshed_at: Option<Instant>,
    refreshed_at_ms: u64,
    stats: BTreeMap<NodeId, NodeStats>,
    activities: BTreeMap<NodeId, RecentActivity>,
    series: ClusterSeries,
}

pub(super) async fn get(AuthorizedRequest { state: api, uri, .. }: AuthorizedRequest) -> Result {
    let since = request::since(&uri)?.unwrap_or(0);
    let shown = api.node.snapshot.borrow().clone();
    let view = shown.view.clone().ok_or(Phase::Connecting)?;
    // Pages that ask at the same time share one round of requests to the other nodes.
    let mut last = api.overview.lock().await;
    if last.refreshed_at.is_none_or(|at| CACHE_TTL <= at.elapsed()) {
        last.refresh(&api.node, &shown, &view, api.node.clock.now().wall.0).await;
    }
    Ok(response::json(&last.overview(&api, &shown, &view, since)))
}

impl OverviewCache {
    async fn refresh(&mut self, node: &NodeContext, shown: &ClusterSnapshot, view: &View, wall: u64) {
        self.stats = collect_stats(node, view, |node| Some(self.series.last_sample_end(node))).await;
        let activities = self.stats.iter_mut().filter_map(|(node, numbers)| Some((*node, numbers.activity.take()?)));
        self.activities = activities.collect();
        for (node, activity) in &mut self.activities {
            let samples = std::mem::take(&mut activity.samples);
            let offset = if *node == view.me { Some(0) } else { shown.clock_offsets.get(node).copied() };
            // When the clock offset of a node becomes known, its samples are requested again.
            if let (Some(member), Some(offset)) = (view.member(*node), offset) {
                self.series.add((*node, &member.name), offset, &samples);
            }
        }
        (self.refreshed_at, self.refreshed_at_ms) = (Some(Instant::now()), wall);
    }

    fn overview<'a>(&'a self, api: &AppState, shown: &ClusterSnapshot, view: &'a View, since: u64) -> Overview<'a> {
        let flow = self.traffic(view);
        let nodes = self.activities.iter().filter_map(|(node, activity)| {
            let member = view.member(*node)?;
            let network = flow.iter().filter(|flow| [flow.from, flow.to].contains(&&*member.name));
            let network = network.map(|flow| flow.bytes).sum();
            Some((&*member.name, self.node_activity(*node, activity, member.cores.count, network)))
        });
        let history = api.node.time_series.borrow();
        let older = history.events.len().saturating_sub(MAX_EVENTS);
        Overview {
            at: self.refreshed_at_ms,
            every_ms: u64::try_from(SAMPLE_INTERVAL.as_millis()).unwrap_or(u64::MAX),
            cluster: cluster_status(&api.node, shown, view, &self.stats),
            nodes: nodes.collect(),
            events: history.events.range(older..).cloned().collect(),
            history: self.series.since(since, self.refreshed_at_ms),
            experiments: api.node.experiments.is_some(),
            flow: flow.into_iter().filter(|flow| flow.kind != "check").collect(),
        }
    }

    fn node_activity(&self, node: NodeId, activity: &RecentActivity, cores: u16, network: f64) -> NodeActivity {
        let RecentActivity { layout, now, .. } = activity;
        let level = |name: &str| now.levels.get(name).copied().filter(|level| 0.0 < *level);
        let last = self.series.last(node);
        NodeActivity {
            cpu: round(now.cpu / f64::from(cores.max(1))),
            memory: now.memory,
            network,
            requests: last.map_or(0.0, |last| last.requests),
            p99: last.and_then(|last| last.p99),
            disk_free: level("diskFree"),
            disk_size: level("diskSize"),
            is_corrupt: level("corrupt").is_some(),
            layout: *layout,
        }
    }

    /// Traffic between members. The node that receives transferred data reports it.
    fn traffic<'a>(&'a self, view: &'a View) -> Vec<Traffic<'a>> {
        let of = |(node, activity): (&NodeId, &'a RecentActivity)| {
            let name = view.member(*node).map(|member| &*member.name);
            name.into_iter().flat_map(|name| activity.now.flows.iter().map(move |flow| (name, flow)))
        };
        let flow = |(name, flow): (&'a str, &'a PeerTraffic)| {
            let (from, to) = if flow.kind == "transfer" { (&*flow.peer, name) } else { (name, &*flow.peer) };
            let bytes = round(flow.sent + flow.received);
            Traffic { from, to, kind: &flow.kind, requests: round(flow.requests), bytes }
        };
        self.activities.iter().flat_map(of).map(flow).collect()
    }
}
