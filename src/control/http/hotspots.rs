//! Reports hot keys and data skew.
//!
//! Keys and hash tags are user data, so reports show only those that the access token may read. A cluster-wide admin
//! sees them all.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use sloop_admin_api::hotspots::{ClusterHotspots, HotKey, NodeHotspots, PartitionSize};
use sloop_replication::merkle::PartitionSummary;
use sloop_replication::ring::View;
use sloop_wire::message::{ListKeys, Reply, Request, RequestOptions};
use sloop_wire::ring::Partition;
use sloop_wire::types::hash_tag;
use tokio::time::{Instant, timeout_at};

use super::access::{AuthorizedRequest, Requester};
use super::cluster_series::round;
use super::node_stats::{fan_out, sort_by_name};
use super::{BASE64, Result, request, response};
use crate::node::NodeContext;

/// Maximum number of hot keys in the cluster's report.
const MAX_KEYS: usize = 10;

/// Maximum number of hot keys in a node's report. It is higher because a key's requests may be spread over all nodes.
const MAX_NODE_KEYS: usize = 5 * MAX_KEYS;

/// Partitions with fewer live keys are ignored: a few large values are not skew.
const MIN_PARTITION_KEYS: u64 = 100;

/// A partition is skewed if it holds this many times its fair share of a node's data, and at least `MIN_SKEW_SHARE`.
const SKEW_FACTOR: f64 = 10.0;
const MIN_SKEW_SHARE: f64 = 0.05;

/// The search for a skewed partition's hash tag stops once it has seen this many keys with the same tag.
const MIN_COMMON_TAG_KEYS: u16 = 50;

/// Timeout for the search for a skewed partition's hash tag.
const TAG_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Reports the hotspots of this node.
pub(super) async fn local(AuthorizedRequest { state, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    Ok(response::json(&local_hotspots(&state.node, &view, |key| requester.access.may_reveal(key)).await?))
}

/// Reports the hotspots of the cluster.
pub(super) async fn cluster(AuthorizedRequest { state, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::require_empty_query(&uri)?;
    let view = state.view()?;
    let mut responses = fan_out(&state.node, &view, None, |_| "/admin/node/hotspots".to_owned()).await;
    responses.insert(view.me, local_hotspots(&state.node, &view, |_| true).await?);
    let (nodes, unresponsive) = sort_by_name(&view, responses, |node| &node.name);
    let rates = nodes.iter().flat_map(|node| &node.hot_keys);
    let rates = rates.filter_map(|hot| Some((BASE64.decode(hot.key_base64.as_ref()?).ok()?, hot.requests_per_second)));
    let hot_keys = hottest_keys(rates, MAX_KEYS, |key| requester.access.may_reveal(key));
    let largest_partition = largest_partition_of(nodes.iter().filter_map(|node| node.largest_partition));
    let tag = match largest_partition {
        Some(largest) if largest.is_skewed => {
            find_common_hash_tag(&state.node, &requester, Partition(largest.partition)).await
        }
        _ => None,
    };
    let requests_per_second = round(nodes.iter().map(|node| node.requests_per_second).sum());
    Ok(response::json(&ClusterHotspots { requests_per_second, hot_keys, largest_partition, tag, unresponsive }))
}

async fn local_hotspots(node: &NodeContext, view: &View, may_see: impl Fn(&[u8]) -> bool) -> Result<NodeHotspots> {
    let hotspots = node.workers.hotspots().await?;
    let rates = hotspots.keys.iter().map(|(key, rate)| (key.as_bytes().to_vec(), *rate));
    let partitions = (0..view.layout.partitions()).map(Partition);
    let replicated =
        partitions.filter(|partition| view.layout.replicas(*partition).any(|replica| replica == view.me)).count();
    Ok(NodeHotspots {
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        requests_per_second: round(hotspots.rate),
        hot_keys: hottest_keys(rates, MAX_NODE_KEYS, may_see),
        largest_partition: largest_partition_of(partition_shares(&hotspots.partitions, replicated)),
    })
}

/// Sums the request rates per key, and returns the `count` hottest keys. Keys that fail `may_see` are redacted.
fn hottest_keys(
    rates: impl Iterator<Item = (Vec<u8>, f64)>,
    count: usize,
    may_see: impl Fn(&[u8]) -> bool,
) -> Vec<HotKey> {
    let mut sums = BTreeMap::<Vec<u8>, f64>::new();
    for (key, rate) in rates {
        *sums.entry(key).or_default() += rate;
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by(|(_, a), (_, b)| b.total_cmp(a));
    let hot_keys = sums.into_iter().take(count).map(|(key, rate)| {
        let key = if may_see(&key) { Some(key) } else { None };
        HotKey {
            key: key.as_ref().map(|key| String::from_utf8_lossy(key).into_owned()),
            key_base64: key.map(|key| BASE64.encode(key)),
            requests_per_second: round(rate),
        }
    });
    hot_keys.collect()
}

/// Computes each partition's share of a node's data. `replicated` is the number of partitions that the node replicates.
#[expect(clippy::cast_precision_loss, reason = "shares need few digits")]
fn partition_shares(
    partitions: &[(Partition, PartitionSummary)],
    replicated: usize,
) -> impl Iterator<Item = PartitionSize> {
    let live = |summary: &PartitionSummary| summary.client_keys().saturating_sub(summary.tombstones);
    let total_keys: u64 = partitions.iter().map(|(_, summary)| live(summary)).sum();
    let total_bytes: u64 = partitions.iter().map(|(_, summary)| summary.bytes).sum();
    let skew_threshold = (SKEW_FACTOR / replicated as f64).max(MIN_SKEW_SHARE);
    partitions.iter().filter(move |(_, summary)| live(summary) >= MIN_PARTITION_KEYS).map(
        move |(partition, summary)| {
            let share = (live(summary) as f64 / total_keys as f64).max(summary.bytes as f64 / total_bytes as f64);
            PartitionSize {
                partition: partition.0,
                keys: live(summary),
                bytes: summary.bytes,
                share,
                is_skewed: share >= skew_threshold,
            }
        },
    )
}

fn largest_partition_of(partitions: impl Iterator<Item = PartitionSize>) -> Option<PartitionSize> {
    partitions.max_by(|a, b| a.is_skewed.cmp(&b.is_skewed).then(a.share.total_cmp(&b.share)))
}

/// Lists a partition's keys until one hash tag has occurred [`MIN_COMMON_TAG_KEYS`] times, and returns that tag.
async fn find_common_hash_tag(node: &NodeContext, requester: &Requester, partition: Partition) -> Option<String> {
    if !requester.access.may_reveal(b"") {
        return None;
    }
    let workers = node.workers.for_client(requester.client());
    let deadline = Instant::now() + TAG_SEARCH_TIMEOUT;
    let options = RequestOptions { quorum: 1, ..RequestOptions::default() };
    let mut listing = ListKeys { options, ..ListKeys::new(partition, Bytes::new(), 2 * MIN_COMMON_TAG_KEYS) };
    let mut counts = BTreeMap::<Vec<u8>, u16>::new();
    loop {
        let reply = timeout_at(deadline, workers.request(Request::ListKeys(listing.clone()))).await;
        let Ok(Ok(Reply::Keys(page))) = reply else { return None };
        for tag in page.keys.iter().filter_map(|key| hash_tag(key.as_bytes())) {
            *counts.entry(tag.to_vec()).or_default() += 1;
        }
        if let Some((tag, MIN_COMMON_TAG_KEYS..)) = counts.iter().max_by_key(|(_, count)| **count) {
            return Some(String::from_utf8_lossy(tag).into_owned());
        }
        listing.after = Some(page.next?);
    }
}
