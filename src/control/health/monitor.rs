//! Assesses the health in the background, for the metrics, the log and the readiness check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sloop_replication::ring::View;
use sloop_wire::timeouts::LINK_CHECK_INTERVAL;
use tokio::time::sleep;

use super::availability::peers;
use super::model::Disk;
use super::readiness::{self, Problem};
use crate::http::{cluster_status, collect_stats};
use crate::node::NodeContext;
use crate::peer_slots::peer_cores;

/// Every node queries all others, so the interval grows with the cluster to keep the load on each node constant.
const INTERVAL_PER_MEMBER: Duration = Duration::from_secs(1);

/// The shorter interval while a live member is unreachable, because readiness then depends on the peers' reports.
const PARTITIONED_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(100);

const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Monitors the cluster and this node's disk. Never returns.
pub async fn run(node: NodeContext) {
    node.wait_until_serving().await;
    tokio::join!(watch_cluster(&node), watch_links(&node), log_disk_failures(&node));
}

async fn watch_cluster(node: &NodeContext) {
    let mut findings = Vec::new();
    let mut recommended_limit = 0;
    loop {
        let snapshot = node.snapshot.borrow().clone();
        let mut members = 1;
        if let Some(view) = &snapshot.view {
            warn_of_descriptors(node, view, &mut recommended_limit);
            let stats = collect_stats(node, view, |_| None).await;
            // A peer that is reachable but has sent no report is assumed to work.
            let has_working_peer = peers(view).any(|peer| match stats.get(&peer.node) {
                Some(stats) => stats.health.is_ready && stats.health.disk != Disk::Failed,
                None => readiness::can_reach(node, view, peer.node),
            });
            node.is_last_resort.store(!has_working_peer, Relaxed);
            let health = cluster_status(node, &snapshot, view, &stats).health;
            node.metrics.record_health(&health, &findings);

            findings = health.findings;
            members = u32::try_from(view.members.len()).unwrap_or(u32::MAX);
        }
        sleep(INTERVAL_PER_MEMBER * members).await;
    }
}

/// Refreshes the peer reports that the readiness check uses.
async fn watch_links(node: &NodeContext) {
    let current = || {
        let view = node.snapshot.borrow().view.clone();
        view.map(|view| readiness::unreachable(node, &view)).unwrap_or_default()
    };
    loop {
        let unreachable = current();
        let changed = async {
            while current() == unreachable {
                sleep(LINK_CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            () = changed => {}
            () = poll_peers(node, &unreachable), if !unreachable.is_empty() => {}
        }
    }
}

/// Polls the reachable peers for their reports while an `unreachable` member is up. Otherwise no peer reaches more than
/// this node does. Never returns.
async fn poll_peers(node: &NodeContext, unreachable: &BTreeSet<String>) {
    let mut was_partitioned = false;
    loop {
        let view = node.snapshot.borrow().view.clone();
        let mut members = 1;
        if let Some(view) = view {
            let (missing, reachable): (Vec<_>, Vec<_>) =
                peers(&view).cloned().partition(|peer| unreachable.contains(&*peer.name));
            let is_partitioned = missing.iter().any(|peer| view.is_up(peer.node));
            if is_partitioned {
                let mut stats = collect_stats(node, &View { members: reachable, ..View::clone(&view) }, |_| None).await;
                stats.remove(&view.me);
                let reports = stats.into_iter().map(|(peer, stats)| (peer, stats.health)).collect();
                node.assessment.set_reports(unreachable.clone(), reports);
            } else if was_partitioned {
                node.assessment.set_reports(unreachable.clone(), BTreeMap::new());
            }
            was_partitioned = is_partitioned;
            members = u32::try_from(view.members.len()).unwrap_or(u32::MAX);
        }
        sleep(PARTITIONED_INTERVAL_PER_MEMBER * members).await;
    }
}

/// Logs the limit on open files that the node should have in this cluster, if it exceeds its own and the `logged` one.
fn warn_of_descriptors(node: &NodeContext, view: &View, logged: &mut u64) {
    let (budget, peers) = (node.peer_slots.budget, peer_cores(view));
    if let Some(wanted) = budget.recommended_limit(node.cores.count, &peers)
        && wanted > *logged
    {
        *logged = wanted;
        tracing::warn!(
            allowed = budget.limit,
            wanted,
            nodes = peers.len() + 1,
            "too few file descriptors for both max_connections clients and the links to the other nodes: raise their \
             limit (ulimit -n, LimitNOFILE)"
        );
    }
}

/// Logs when a disk failure starts and ends. The threads that use a hung disk cannot do that.
async fn log_disk_failures(node: &NodeContext) {
    let mut known = BTreeMap::new();
    loop {
        let failures: BTreeMap<&str, Problem> =
            readiness::disk_failures(node).map(|failure| (failure.name(), failure)).collect();
        for (name, failure) in &failures {
            if !known.contains_key(name) {
                tracing::error!(finding = name, "{failure}. {}", failure.advice());
            }
        }
        if failures.is_empty() && !known.is_empty() {
            tracing::info!("the disk works again");
        }
        known = failures;
        sleep(DISK_POLL_INTERVAL).await;
    }
}
