//! Uneven load: the hottest keys and the largest partition.
//!
//! Keys and tags are data, so a token sees only those that it may read, unless it administers the whole cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sloop_protocol::merkle::PartitionSummary;
use sloop_protocol::ring::View;
use sloop_wire::message::{ListKeys, Reply, Request, RequestOptions};
use sloop_wire::ring::Partition;
use sloop_wire::types::hash_tag;
use tokio::time::{Instant, timeout_at};

use super::access::{AuthorizedRequest, Requester};
use super::cluster_series::round;
use super::node_stats::{fan_out, sort_by_name};
use super::{BASE64, Result, request, response};
use crate::node::NodeContext;

/// Hot keys in the response for the cluster.
const MAX_KEYS: usize = 10;

/// Hot keys in the response of one node. There are more, because a key's requests may be spread over all nodes.
const MAX_NODE_KEYS: usize = 5 * MAX_KEYS;

/// Partitions with fewer live keys are ignored: a few large values are not skew.
const MIN_PARTITION_KEYS: u64 = 100;

/// A partition is skewed if it holds this many times its fair share of a node's data, and at least `MIN_SKEW_SHARE`.
const SKEW_FACTOR: f64 = 10.0;
const MIN_SKEW_SHARE: f64 = 0.05;

/// The search for a partition's tag ends when a tag has this many keys.
const TAG_KEYS: u16 = 50;

/// The search also ends after this time.
const TAG_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);

/// Uneven load in the cluster.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Hotspots", rename_all = "camelCase")]
pub(super) struct HotspotsJson {
    /// Estimated requests per second for any key, over the last 30 to 60 s.
    requests_per_second: f64,
    /// Up to 10 keys, the hottest first.
    hot_keys: Vec<HotKeyJson>,
    /// The partition with the largest share of a node's data; null if none has 100 keys.
    largest_partition: Option<PartitionJson>,
    /// The tag that most keys of a skewed partition share; null if there is none, or the token may not see all keys.
    tag: Option<String>,
    /// Members that are down, or did not respond in time.
    silent: Vec<String>,
}

/// Uneven load on one node. Requests count on the node that received them from the client.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "NodeHotspots", rename_all = "camelCase")]
pub(super) struct NodeHotspotsJson {
    name: String,
    /// The id of the cluster, in hexadecimal digits.
    cluster: String,
    /// Estimated requests per second for any key, over the last 30 to 60 s.
    requests_per_second: f64,
    /// Up to 50 keys, the hottest first.
    hot_keys: Vec<HotKeyJson>,
    /// The partition with the largest share of the node's data; null if none has 100 keys.
    largest_partition: Option<PartitionJson>,
}

/// A key that takes many requests.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "HotKey", rename_all = "camelCase")]
struct HotKeyJson {
    /// The key as text; null if the token may not see it.
    key: Option<String>,
    /// The exact key; null if the token may not see it.
    key_base64: Option<String>,
    /// Estimated from a sample of the requests.
    requests_per_second: f64,
}

/// The size of a partition.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "PartitionSize", rename_all = "camelCase")]
struct PartitionJson {
    partition: u16,
    /// Keys that have a value.
    keys: u64,
    bytes: u64,
    /// Its share of a replica's keys or bytes, whichever is larger, from 0 to 1.
    share: f64,
    /// Whether that is at least 5%, and ten times the fair share.
    is_skewed: bool,
}

/// Reports the hotspots of this node.
pub(super) async fn local(AuthorizedRequest { state: api, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    Ok(response::json(&local_hotspots(&api.node, &view, |key| requester.may_see(key)).await?))
}

/// Reports the hotspots of the cluster.
pub(super) async fn cluster(AuthorizedRequest { state: api, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let view = api.view()?;
    let mut responses = fan_out(&api.node, &view, None, |_| "/admin/node/hotspots".to_owned()).await;
    responses.insert(view.me, local_hotspots(&api.node, &view, |_| true).await?);
    let (nodes, silent) = sort_by_name(&view, responses, |node| &node.name);
    let rates = nodes.iter().flat_map(|node| &node.hot_keys);
    let rates = rates.filter_map(|hot| Some((BASE64.decode(hot.key_base64.as_ref()?).ok()?, hot.requests_per_second)));
    let hot_keys = hottest(rates, MAX_KEYS, |key| requester.may_see(key));
    let largest_partition = largest(nodes.iter().filter_map(|node| node.largest_partition));
    let tag = match largest_partition {
        Some(largest) if largest.is_skewed => common_tag(&api.node, &requester, Partition(largest.partition)).await,
        _ => None,
    };
    let requests_per_second = round(nodes.iter().map(|node| node.requests_per_second).sum());
    Ok(response::json(&HotspotsJson { requests_per_second, hot_keys, largest_partition, tag, silent }))
}

async fn local_hotspots(node: &NodeContext, view: &View, may_see: impl Fn(&[u8]) -> bool) -> Result<NodeHotspotsJson> {
    let hotspots = node.workers.hotspots().await?;
    let rates = hotspots.keys.iter().map(|(key, rate)| (key.as_bytes().to_vec(), *rate));
    let partitions = (0..view.layout.partitions()).map(Partition);
    let owned = partitions.filter(|partition| view.layout.replicas(*partition).any(|owner| owner == view.me)).count();
    Ok(NodeHotspotsJson {
        name: node.name.to_string(),
        cluster: node.cluster.to_string(),
        requests_per_second: round(hotspots.rate),
        hot_keys: hottest(rates, MAX_NODE_KEYS, may_see),
        largest_partition: largest(sizes(&hotspots.partitions, owned)),
    })
}

/// Adds up the rates of each key, and returns the `count` highest.
fn hottest(
    rates: impl Iterator<Item = (Vec<u8>, f64)>,
    count: usize,
    may_see: impl Fn(&[u8]) -> bool,
) -> Vec<HotKeyJson> {
    let mut sums = BTreeMap::<Vec<u8>, f64>::new();
    for (key, rate) in rates {
        *sums.entry(key).or_default() += rate;
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    let json = |(key, rate): (Vec<u8>, f64)| HotKeyJson {
        key: may_see(&key).then(|| String::from_utf8_lossy(&key).into_owned()),
        key_base64: may_see(&key).then(|| BASE64.encode(&key)),
        requests_per_second: round(rate),
    };
    sums.into_iter().take(count).map(json).collect()
}

/// Computes the shares of the partitions of a node that is a replica of `owned` partitions.
#[expect(clippy::cast_precision_loss, reason = "shares need few digits")]
fn sizes(partitions: &[(Partition, PartitionSummary)], owned: usize) -> impl Iterator<Item = PartitionJson> {
    let live = |sum: &PartitionSummary| sum.keys.saturating_sub(sum.tombstones);
    let all_keys: u64 = partitions.iter().map(|(_, sum)| live(sum)).sum();
    let all_bytes: u64 = partitions.iter().map(|(_, sum)| sum.bytes).sum();
    let skewed_from = (SKEW_FACTOR / owned as f64).max(MIN_SKEW_SHARE);
    partitions.iter().filter(move |(_, sum)| live(sum) >= MIN_PARTITION_KEYS).map(move |(partition, sum)| {
        let share = (live(sum) as f64 / all_keys as f64).max(sum.bytes as f64 / all_bytes as f64);
        PartitionJson {
            partition: partition.0,
            keys: live(sum),
            bytes: sum.bytes,
            share,
            is_skewed: share >= skewed_from,
        }
    })
}

fn largest(partitions: impl Iterator<Item = PartitionJson>) -> Option<PartitionJson> {
    partitions.max_by(|one, other| one.is_skewed.cmp(&other.is_skewed).then(one.share.total_cmp(&other.share)))
}

/// Lists keys of a partition until a tag has occurred [`TAG_KEYS`] times, and returns that tag.
async fn common_tag(node: &NodeContext, requester: &Requester, partition: Partition) -> Option<String> {
    if !requester.may_see(b"") {
        return None;
    }
    let door = node.workers.for_tenant(requester.tenant());
    let deadline = Instant::now() + TAG_SEARCH_TIMEOUT;
    let terms = RequestOptions { quorum: 1, ..RequestOptions::default() };
    let mut listing = ListKeys { partition, prefix: Bytes::new(), after: None, limit: 2 * TAG_KEYS, options: terms };
    let mut counts = BTreeMap::<Vec<u8>, u16>::new();
    loop {
        let reply = timeout_at(deadline, door.request(Request::ListKeys(listing.clone()))).await;
        let Ok(Ok(Reply::Keys(page))) = reply else { return None };
        for tag in page.keys.iter().filter_map(|key| hash_tag(key.as_bytes())) {
            *counts.entry(tag.to_vec()).or_default() += 1;
        }
        if let Some((tag, TAG_KEYS..)) = counts.iter().max_by_key(|(_, count)| **count) {
            return Some(String::from_utf8_lossy(tag).into_owned());
        }
        listing.after = Some(page.next?);
    }
}
