//! `/admin/copies/{key}`: what each owner of a key has of it.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sloop_protocol::ring::{Liveness, Member};
use sloop_wire::message::Request;
use tokio::task::JoinSet;

use super::access::AuthorizedRequest;
use super::cluster::LivenessJson;
use super::node_stats::send_to_member;
use super::request::VALUE_BYTES;
use super::response::Base64;
use super::{Result, kv, request, response};
use crate::node::NodeContext;

/// Bytes that are shown of each value. A read returns all of it.
const VALUE_PREVIEW_BYTES: usize = 4_096;

/// Time in which an owner must have responded.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Replicas", rename_all = "camelCase")]
pub(super) struct KeyReplicas<'a> {
    /// The key as text.
    key: String,
    /// The exact key.
    key_base64: Base64<'a>,
    partition: u16,
    /// The preference list of the key.
    owners: Vec<ReplicaStatus<'a>>,
    /// All versions that any owner has, the newest first.
    versions: Vec<ReplicatedVersion>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Owner")]
struct ReplicaStatus<'a> {
    name: &'a str,
    #[serde(with = "LivenessJson")]
    liveness: Liveness,
    /// Whether the owner responded within a second.
    answered: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename = "Version", rename_all = "camelCase")]
struct ReplicatedVersion {
    /// The id of the version.
    dot: String,
    /// The node that wrote it; the actor in hexadecimal digits if the node has left.
    by: String,
    /// When it was written, by the clock of that node.
    lww_millis: u64,
    tombstone: bool,
    /// When the value expires, or has expired; null for never.
    expires_at_millis: Option<u64>,
    /// Whether the value has expired, so that reads no longer return it.
    expired: bool,
    /// The first 4,096 bytes of the value; null for a tombstone.
    value_base64: Option<String>,
    /// Bytes of the value; null for a tombstone.
    value_bytes: Option<u64>,
    /// The owners that have the version.
    on: Vec<String>,
}

/// What one owner has: its response to `/debug/siblings/{key}`, as far as it matters here.
#[derive(Deserialize)]
struct ReplicaResponse {
    siblings: Vec<ReplicaVersion>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReplicaVersion {
    dot: String,
    tombstone: bool,
    lww_millis: u64,
    expires_at_millis: Option<u64>,
    expired: bool,
    value_base64: Option<String>,
    value_bytes: Option<u64>,
    /// Names the writer.
    vector_clock: BTreeMap<String, u64>,
}

pub(super) async fn replicas(AuthorizedRequest { state: api, requester, uri, .. }: AuthorizedRequest) -> Result {
    request::no_query(&uri)?;
    let key = request::key(&uri, "/admin/copies/")?;
    // Other owners trust this node, and do not ask for whom it reads.
    requester.check(&Request::Siblings(key.clone()))?;
    let view = api.view()?;
    let partition = api.node.ring.partition(&key);
    let owners: Vec<&Member> = view.layout.replicas(partition).filter_map(|node| view.member(node)).collect();
    let mut requests = JoinSet::new();
    let path = uri.path().strip_prefix("/admin/copies/").unwrap_or_default();
    let path = format!("/debug/siblings/{path}?{VALUE_BYTES}={VALUE_PREVIEW_BYTES}");
    for owner in owners.iter().filter(|owner| owner.node != view.me && owner.liveness != Liveness::Down) {
        requests.spawn(query_replica(api.node.clone(), (*owner).clone(), path.clone()));
    }
    let mut responses: BTreeMap<String, ReplicaResponse> = BTreeMap::new();
    if owners.iter().any(|owner| owner.node == view.me) {
        let own = response::encode_siblings(
            &key,
            &kv::local_versions(&api, &requester, &key).await?,
            Some(VALUE_PREVIEW_BYTES),
            api.cluster_time(),
        );
        responses.insert(api.node.name.to_string(), serde_json::from_slice(&own).expect("this node has written it"));
    }
    responses.extend(requests.join_all().await.into_iter().flatten());
    let shown = owners.iter().map(|owner| {
        let answered = responses.contains_key(&*owner.name);
        ReplicaStatus { name: &owner.name, liveness: owner.liveness, answered }
    });
    Ok(response::json(&KeyReplicas {
        key: String::from_utf8_lossy(key.as_bytes()).into_owned(),
        key_base64: Base64(key.as_bytes()),
        partition: partition.0,
        owners: shown.collect(),
        versions: merge_versions(responses),
    }))
}

/// The copy on another owner; `None` if it does not respond in time.
async fn query_replica(node: NodeContext, owner: Member, path: String) -> Option<(String, ReplicaResponse)> {
    let answer = send_to_member(&node, &owner, None, &path, REPLICA_TIMEOUT).await;
    let answer = answer.inspect_err(|error| tracing::debug!(name = %owner.name, %error, "an owner does not respond"));
    Some((owner.name.to_string(), serde_json::from_slice(&answer.ok()?.body).ok()?))
}

fn merge_versions(responses: BTreeMap<String, ReplicaResponse>) -> Vec<ReplicatedVersion> {
    let mut versions: BTreeMap<String, ReplicatedVersion> = BTreeMap::new();
    for (owner, copies) in responses {
        for copy in copies.siblings {
            let version = ReplicatedVersion {
                dot: copy.dot,
                by: copy.vector_clock.into_keys().next().unwrap_or_default(),
                lww_millis: copy.lww_millis,
                tombstone: copy.tombstone,
                expires_at_millis: copy.expires_at_millis,
                expired: copy.expired,
                value_base64: copy.value_base64,
                value_bytes: copy.value_bytes,
                on: vec![],
            };
            versions.entry(version.dot.clone()).or_insert(version).on.push(owner.clone());
        }
    }
    let mut versions: Vec<ReplicatedVersion> = versions.into_values().collect();
    versions.sort_by_key(|version| std::cmp::Reverse(version.lww_millis));
    versions
}
