//! `/admin/copies/{key}`: shows which replicas store which versions of a key.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::{Deserialize, Serialize};
use sloop_admin_api::cluster::Liveness;
use sloop_replication::ring::{self, Member};
use sloop_wire::message::Request;
use sloop_wire::types::Key;
use tokio::task::JoinSet;

use super::access::AuthorizedRequest;
use super::decoded::DecodedValue;
use super::encoding::Base64;
use super::fields::FieldName;
use super::node_stats::{FANOUT_TIMEOUT, send_to_member};
use super::request::VALUE_BYTES;
use super::{Result, kv, request, response};
use crate::api_types;
use crate::node::NodeContext;

/// Number of bytes of each value that the response includes.
const VALUE_PREVIEW_BYTES: usize = 4_096;

/// The versions of a key on each of its replicas.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyReplicas<'a> {
    /// The key as UTF-8, with invalid bytes replaced.
    key: String,
    /// The key in base64.
    key_base64: Base64<'a>,
    partition: u16,
    /// The preference list of the key.
    replicas: Vec<ReplicaStatus<'a>>,
    /// The versions that any replica stores, newest first.
    versions: Vec<ReplicatedVersion>,
    /// The copies of those versions that have another value, such as a counter's part after a removal that only some
    /// replicas have seen. Each has the `dot` of its version, and is on some of that version's replicas.
    variants: Vec<ReplicatedVersion>,
}

/// A replica of a key.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
struct ReplicaStatus<'a> {
    name: &'a str,
    liveness: Liveness,
    /// Whether the replica responded within a second.
    answered: bool,
}

/// A version of a key, and the replicas that store it.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
struct ReplicatedVersion {
    #[serde(flatten)]
    field: FieldName,
    #[serde(skip_deserializing)]
    kind: VersionKind,
    /// Unique ID of the version.
    dot: String,
    /// The node that coordinated the write, or its actor ID in hexadecimal if that node has left.
    #[serde(skip_deserializing)]
    by: String,
    /// Time of the write by that node's clock, in milliseconds since the Unix epoch.
    lww_millis: u64,
    tombstone: bool,
    /// Expiry time in milliseconds since the Unix epoch, or null if the value never expires.
    expires_at_millis: Option<u64>,
    /// Whether the value has expired, so that reads no longer return it.
    expired: bool,
    /// The first 4,096 bytes of the value, or null for a tombstone.
    value_base64: Option<String>,
    /// Size of the whole value, or null for a tombstone.
    value_bytes: Option<u64>,
    /// Only if Redis clients see something else than the stored bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedValue>,
    /// Names of the replicas that store the version.
    #[serde(skip_deserializing)]
    on: Vec<String>,
    /// Has a single entry, which names the coordinator.
    #[serde(skip_serializing)]
    vector_clock: BTreeMap<String, u64>,
}

/// What a stored version stands for. A counter's `part` is not its count. A `receipt` records a patch or a delete of a
/// key with fields.
#[derive(Clone, Copy, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "camelCase")]
enum VersionKind {
    #[default]
    Value,
    Part,
    Deleted,
    Expired,
    DeletedOrExpired,
    Ttl,
    TtlCleared,
    Receipt,
}

impl ReplicatedVersion {
    fn classify(&self, key: &Key, key_has_fields: bool) -> VersionKind {
        let expires = self.expires_at_millis.is_some();
        match (self.field.field.as_deref(), &self.field.counter) {
            (_, Some(_)) if !self.tombstone => VersionKind::Part,
            _ if !self.tombstone => VersionKind::Value,
            (Some(""), _) if expires => VersionKind::Ttl,
            (Some(""), _) => VersionKind::TtlCleared,
            (None, None) if key_has_fields => VersionKind::Receipt,
            // Garbage collection has dropped the bytes of an expired value.
            (_, None) if self.expired => VersionKind::Expired,
            // The expiry of a linearizable key leaves the same tombstone as a delete.
            _ if key.is_linearizable() => VersionKind::DeletedOrExpired,
            _ => VersionKind::Deleted,
        }
    }
}

/// The relevant part of a replica's response to `/debug/siblings/{key}`.
#[derive(Deserialize)]
struct ReplicaResponse {
    siblings: Vec<ReplicatedVersion>,
}

pub(super) async fn replicas(AuthorizedRequest { state, requester, uri, .. }: AuthorizedRequest) -> Result {
    let key = request::key_or_hex(&uri, "/admin/copies/")?;
    // Authorize here: the other replicas see this node's credentials, not the requester's.
    requester.access.check(&Request::Siblings(key.clone()))?;
    let view = state.view()?;
    let partition = state.node.ring.partition(&key);
    let replicas: Vec<&Member> = view.layout.replicas(partition).filter_map(|node| view.member(node)).collect();
    let mut requests = JoinSet::new();
    let path = percent_encode(key.as_bytes(), NON_ALPHANUMERIC);
    let path = format!("/debug/siblings/{path}?{VALUE_BYTES}={VALUE_PREVIEW_BYTES}");
    for replica in replicas.iter().filter(|replica| replica.node != view.me && replica.liveness != ring::Liveness::Down)
    {
        requests.spawn(query_replica(state.node.clone(), (*replica).clone(), path.clone()));
    }
    let mut responses: BTreeMap<String, ReplicaResponse> = BTreeMap::new();
    if replicas.iter().any(|replica| replica.node == view.me) {
        let versions = kv::local_versions(&state, &requester, &key).await?;
        let json = response::encode_siblings(&key, &versions, Some(VALUE_PREVIEW_BYTES), state.cluster_time());
        responses
            .insert(state.node.name.to_string(), serde_json::from_slice(&json).expect("the JSON was just encoded"));
    }
    responses.extend(requests.join_all().await.into_iter().flatten());
    let statuses = replicas.iter().map(|replica| {
        let answered = responses.contains_key(&*replica.name);
        ReplicaStatus { name: &replica.name, liveness: api_types::liveness(replica.liveness), answered }
    });
    let replicas = statuses.collect();
    let (versions, variants) = merge_versions(&key, responses);
    Ok(response::json(&KeyReplicas {
        key: String::from_utf8_lossy(key.as_bytes()).into_owned(),
        key_base64: Base64(key.as_bytes()),
        partition: partition.0,
        replicas,
        versions,
        variants,
    }))
}

/// Returns a replica's name and versions, or `None` if the request fails.
async fn query_replica(node: NodeContext, replica: Member, path: String) -> Option<(String, ReplicaResponse)> {
    let result = send_to_member(&node, &replica, None, &path, FANOUT_TIMEOUT).await;
    let response =
        result.inspect_err(|error| tracing::debug!(name = %replica.name, %error, "a replica did not respond")).ok()?;
    Some((replica.name.to_string(), serde_json::from_slice(&response.body).ok()?))
}

/// Returns one version for each dot, and the variants of those.
fn merge_versions(
    key: &Key,
    responses: BTreeMap<String, ReplicaResponse>,
) -> (Vec<ReplicatedVersion>, Vec<ReplicatedVersion>) {
    let mut all = responses.values().flat_map(|response| &response.siblings);
    let has_fields = all.any(|version| version.field.field.is_some() || version.field.counter.is_some());
    let mut versions: BTreeMap<String, ReplicatedVersion> = BTreeMap::new();
    let mut variants: BTreeMap<(String, Option<String>), ReplicatedVersion> = BTreeMap::new();
    for (replica, response) in responses {
        for mut version in response.siblings {
            version.by = version.vector_clock.keys().next().cloned().unwrap_or_default();
            version.kind = version.classify(key, has_fields);
            let copy = match versions.get_mut(&version.dot) {
                Some(first) if first.value_base64 != version.value_base64 => {
                    first.on.push(replica.clone());
                    variants.entry((version.dot.clone(), version.value_base64.clone())).or_insert(version)
                }
                _ => versions.entry(version.dot.clone()).or_insert(version),
            };
            copy.on.push(replica.clone());
        }
    }
    let mut versions: Vec<ReplicatedVersion> = versions.into_values().collect();
    versions.sort_by_key(|version| std::cmp::Reverse(version.lww_millis));
    (versions, variants.into_values().collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_dot_is_listed_once_even_if_its_copies_differ() {
        let response = |value| {
            let version = json!({"counter": "calls", "dot": "1:1", "lwwMillis": 1, "tombstone": false, "expired": false,
                "valueBase64": value, "valueBytes": 1, "vectorClock": {}});
            serde_json::from_value(json!({"siblings": [version]})).unwrap()
        };
        let copies = [("a", "OQ=="), ("b", "NA=="), ("c", "OQ==")];
        let responses = copies.map(|(name, value)| (name.to_owned(), response(value))).into();
        let (versions, variants) = merge_versions(&Key::new("k").unwrap(), responses);
        assert_eq!((versions.len(), variants.len()), (1, 1));
        assert_eq!(versions[0].on, ["a", "b", "c"]);
        assert_eq!(variants[0].on, ["b"]);
        assert_eq!(variants[0].value_base64.as_deref(), Some("NA=="));
    }
}
