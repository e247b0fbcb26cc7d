//! `/admin/live`: everything that the dashboard polls, in one response. A browser can only reach the node that serves
//! its page, so that node queries the others, at most once per second regardless of the number of open pages.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use sloop_admin_api::cluster::ClusterStatus;
use sloop_replication::ring::View;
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

/// How long the statistics of other nodes are cached.
const CACHE_TTL: Duration = Duration::from_millis(900);

/// Number of recent events in the response.
const MAX_EVENTS: usize = 8;

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct Overview<'a> {
    /// When the nodes were queried, in milliseconds since the Unix epoch.
    at: u64,
    /// Interval between the data points of `history`, in milliseconds.
    every_ms: u64,
    cluster: ClusterStatus,
    /// The current activity of each node, by name. Unresponsive nodes are absent.
    nodes: BTreeMap<&'a str, NodeActivity>,
    /// The current traffic between nodes.
    flow: Vec<Traffic<'a>>,
    /// Recent cluster events, oldest first.
    events: Vec<Event>,
    /// The data points after `since`, oldest first, for at most 15 minutes.
    history: Vec<DataPoint<'a>>,
    /// Whether experiments are enabled on this node.
    experiments: bool,
}

/// The current activity of a node.
#[derive(Clone, Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct NodeActivity {
    /// CPU usage divided by the number of data cores. It can exceed 1, because the node has other threads too.
    cpu: f64,
    /// Resident memory of the process, in bytes.
    memory: Option<u64>,
    /// Traffic to and from other nodes, in bytes per second.
    network: f64,
    /// Client requests per second.
    requests: f64,
    /// p99 latency of client requests, in milliseconds.
    p99: Option<f64>,
    /// Estimated size of the data that is due for compaction, in bytes.
    compaction_debt: f64,
}

/// The traffic from one node to another.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct Traffic<'a> {
    from: &'a str,
    to: &'a str,
    /// `request`, `hint`, `repair`, or `transfer` for the data that a layout change moves.
    kind: &'a str,
    /// Requests per second.
    requests: f64,
    /// Bytes per second, in both directions.
    bytes: f64,
}

/// The latest statistics of all nodes, in bounded memory.
#[derive(Default)]
pub(super) struct OverviewCache {
    refreshed_at: Option<Instant>,
    refreshed_at_ms: u64,
    stats: BTreeMap<NodeId, NodeStats>,
    activities: BTreeMap<NodeId, RecentActivity>,
    series: ClusterSeries,
}

pub(super) async fn get(AuthorizedRequest { state, uri, .. }: AuthorizedRequest) -> Result {
    let since = request::since(&uri)?.unwrap_or(0);
    let snapshot = state.node.snapshot.borrow().clone();
    let view = snapshot.view.clone().ok_or(Phase::Connecting)?;
    // Concurrent requests share one fan-out.
    let mut cache = state.overview.lock().await;
    if cache.refreshed_at.is_none_or(|time| time.elapsed() >= CACHE_TTL) {
        cache.refresh(&state.node, &snapshot, &view, state.node.clock.now().wall.0).await;
    }
    Ok(response::json(&cache.overview(&state, &snapshot, &view, since)))
}

impl OverviewCache {
    async fn refresh(&mut self, node: &NodeContext, snapshot: &ClusterSnapshot, view: &View, wall: u64) {
        self.stats = collect_stats(node, view, |node| Some(self.series.last_sample_end(node))).await;
        let activities = self.stats.iter_mut().filter_map(|(node, stats)| Some((*node, stats.activity.take()?)));
        self.activities = activities.collect();
        for (node, activity) in &mut self.activities {
            let samples = std::mem::take(&mut activity.samples);
            let offset = snapshot.clock_offset_ms(*node);
            // If the clock offset is still unknown, the samples are dropped and requested again next time.
            if let (Some(member), Some(offset)) = (view.member(*node), offset) {
                self.series.add((*node, &member.name), offset, &samples);
            }
        }
        self.refreshed_at = Some(Instant::now());
        self.refreshed_at_ms = wall;
    }

    fn overview<'a>(
        &'a self,
        state: &AppState,
        snapshot: &ClusterSnapshot,
        view: &'a View,
        since: u64,
    ) -> Overview<'a> {
        let flow = self.traffic(view);
        let nodes = self.activities.iter().filter_map(|(node, activity)| {
            let member = view.member(*node)?;
            let network = flow.iter().filter(|flow| [flow.from, flow.to].contains(&&*member.name));
            let network = network.map(|flow| flow.bytes).sum();
            Some((&*member.name, self.node_activity(*node, activity, member.cores.count, network)))
        });
        let cluster = cluster_status(&state.node, snapshot, view, &self.stats);
        let history = state.node.time_series.borrow();
        let skipped = history.events.len().saturating_sub(MAX_EVENTS);
        Overview {
            at: self.refreshed_at_ms,
            every_ms: u64::try_from(SAMPLE_INTERVAL.as_millis()).unwrap_or(u64::MAX),
            cluster,
            nodes: nodes.collect(),
            events: history.events.range(skipped..).cloned().collect(),
            history: self.series.since(since, self.refreshed_at_ms),
            experiments: state.node.experiments.is_some(),
            flow: flow.into_iter().filter(|flow| flow.kind != "check").collect(),
        }
    }

    fn node_activity(&self, node: NodeId, activity: &RecentActivity, cores: u16, network: f64) -> NodeActivity {
        let now = &activity.now;
        let last = self.series.last(node);
        NodeActivity {
            cpu: round(now.cpu / f64::from(cores.max(1))),
            memory: now.memory,
            network,
            requests: last.map_or(0.0, |last| last.requests),
            p99: last.and_then(|last| last.p99),
            compaction_debt: now.levels.get("compactionDebt").copied().unwrap_or(0.0),
        }
    }

    /// Returns the traffic between members. Transfers are pulled, so their direction is reversed.
    fn traffic<'a>(&'a self, view: &'a View) -> Vec<Traffic<'a>> {
        let mut traffic = Vec::new();
        for (node, activity) in &self.activities {
            let Some(member) = view.member(*node) else { continue };
            for PeerTraffic { peer, kind, requests, sent, received } in &activity.now.flows {
                let (from, to) = if kind == "transfer" { (&**peer, &*member.name) } else { (&*member.name, &**peer) };
                traffic.push(Traffic { from, to, kind, requests: round(*requests), bytes: round(sent + received) });
            }
        }
        traffic
    }
}
