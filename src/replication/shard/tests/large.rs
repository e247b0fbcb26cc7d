//! Which requests read large values, on three replicas that have nothing in memory.

use std::collections::VecDeque;

use sloop_wire::message::{FieldChange, Patch};

use super::*;
use crate::ids::{PeerRequestId, TicketId};
use crate::peer::RpcError;
use crate::ring::ReplicationConfig;

/// Three shards whose stores treat every key as large.
struct Cluster {
    shards: Vec<Shard>,
    stored: [KeyVersions; 3],
    /// Bytes of values that the stores have returned.
    value_bytes_read: usize,
    /// Bytes of versions that each merge has carried.
    merge_bytes: Vec<usize>,
    /// The index of a replica that receives no requests.
    unreachable: Option<usize>,
    /// The senders of the RPCs so far, by ticket.
    senders: Vec<(usize, PeerRequestId)>,
    requests: u64,
}

impl Cluster {
    fn new() -> Cluster {
        Cluster::at(ClusterVersion::LATEST)
    }

    fn at(version: ClusterVersion) -> Cluster {
        let views = View::three_nodes(ReplicationConfig { n: 3, r: 3, w: 2 }).map(|view| View { version, ..view });
        let shard = |(view, actor)| {
            Shard::new(Instant(0), ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(actor), view))
        };
        let shards = views.into_iter().zip(1..).map(shard).collect();
        let stored = Default::default();
        Cluster {
            shards,
            stored,
            value_bytes_read: 0,
            merge_bytes: Vec::new(),
            unreachable: None,
            senders: Vec::new(),
            requests: 0,
        }
    }

    /// Sends a request to the first node, and runs the cluster until it is idle.
    fn call(&mut self, request: Request) -> Outcome {
        self.requests += 1;
        let arrival = Arrival::fresh(Instant(0), DEFAULT_TIMEOUT);
        let mut inputs = VecDeque::from([(
            0,
            Input::Request { id: RequestId(self.requests), tenant: Tenant::SOLE, request, arrival },
        )]);
        let mut reply = None;
        while let Some((node, input)) = inputs.pop_front() {
            let mut effects = Effects::new();
            self.shards[node].handle(Now::default(), input, &mut Uncached::default(), &mut effects);
            for effect in effects {
                match effect {
                    Effect::Reply { outcome, .. } => reply = Some(outcome),
                    effect => inputs.extend(self.perform(node, effect)),
                }
            }
        }
        reply.expect("the request has a reply")
    }

    fn perform(&mut self, node: usize, effect: Effect) -> Option<(usize, Input)> {
        match effect {
            Effect::Load { load, mode, .. } => {
                let mut versions = self.stored[node].clone();
                if mode == LoadMode::Head {
                    versions = versions.map(|versions| Arc::new(versions.head()));
                }
                let values = versions.iter().flat_map(|versions| versions.with_values());
                self.value_bytes_read += values.map(|(_, value)| value.len()).sum::<usize>();
                Some((node, Input::Loaded { load, result: Ok(versions) }))
            }
            Effect::Append(append) => {
                if let Some(versions) = append.versions() {
                    self.stored[node] = Some(Arc::clone(versions));
                }
                Some((node, Input::Synced { through: append.lsn }))
            }
            Effect::PeerRequest { to, id, sender, request, deadline, .. } => {
                let to = self.shards.iter().position(|shard| shard.view().me == to).unwrap();
                if self.unreachable == Some(to) {
                    return Some((node, Input::PeerResponse { request: id, response: Err(RpcError::NotAccepted) }));
                }
                if let PeerRequest::Merge(merge) = &request {
                    self.merge_bytes.push(merge.versions.bytes());
                }
                let ticket = TicketId(self.senders.len() as u64);
                self.senders.push((node, id));
                let arrival = Arrival::fresh(Instant(0), deadline.since(Instant(0)));
                Some((to, Input::PeerRequest { ticket, sender, request, arrival }))
            }
            Effect::PeerResponse { ticket, response, .. } => {
                let (sender, request) = self.senders[ticket.0 as usize];
                Some((sender, Input::PeerResponse { request, response: Ok(response) }))
            }
            _ => None,
        }
    }

    /// Runs a write, and returns its context.
    fn write(&mut self, request: Request) -> Bytes {
        match self.call(request) {
            Ok(Reply::Write(result)) => result.context,
            other => panic!("not written: {other:?}"),
        }
    }

    /// Sets a field, and returns for each merge that this takes whether it is larger than a small field.
    fn set_field(&mut self, name: &str, value: &str) -> Vec<bool> {
        let change = FieldChange::Set(Value::new(value.to_owned()).unwrap());
        self.write(Request::Patch(Patch::new(key("k"), vec![(name.into(), change)])));
        self.merge_bytes.drain(..).map(|bytes| bytes > 300).collect()
    }

    #[track_caller]
    fn assert_all_store(&self, expected: &[&str]) {
        for versions in self.stored.iter().map(|versions| versions.as_ref().unwrap()) {
            let values = versions.with_values().map(|(_, value)| str::from_utf8(value.as_bytes()).unwrap());
            assert_eq!(values.collect::<Vec<_>>(), expected);
        }
    }
}

#[test]
fn overwrites_and_deletes_read_no_values() {
    let mut cluster = Cluster::new();
    cluster.write(put("k", "first"));
    let context = cluster.write(put_as("k", "blind", WriteMode::Blind, Some("id")));
    cluster.write(put_as("k", "with context", WriteMode::Context(context), None));
    cluster.assert_all_store(&["with context"]);
    cluster.write(delete("k"));
    cluster.assert_all_store(&[]);
    assert_eq!(cluster.value_bytes_read, 0);
}

#[test]
fn surviving_siblings_keep_their_values() {
    let mut cluster = Cluster::new();
    let context = cluster.write(put("k", "one"));
    cluster.write(put_as("k", "two", WriteMode::Sibling, None));
    cluster.assert_all_store(&["one", "two"]);
    cluster.write(put_as("k", "three", WriteMode::Context(context), None));
    cluster.assert_all_store(&["two", "three"]);
}

#[test]
fn deduplicated_retry_replicates_the_stored_value() {
    let mut cluster = Cluster::new();
    let request = put_as("k", "value", WriteMode::Blind, Some("id"));
    cluster.unreachable = Some(2);
    cluster.write(request.clone());
    cluster.unreachable = None;
    cluster.write(request);
    cluster.assert_all_store(&["value"]);
}

#[test]
fn read_fetches_values_when_digests_differ() {
    let mut cluster = Cluster::new();
    cluster.write(put("k", "old"));
    let old = cluster.stored[0].clone();
    cluster.write(put("k", "new"));
    cluster.stored[0] = old;
    cluster.write(delete("k"));
    cluster.assert_all_store(&[]);
    assert!(cluster.value_bytes_read > 0, "the coordinator merges the version that it has missed");
}

/// Returns a single node that has this value under `=k`, and treats it as large.
fn harness_with_register(value: &str) -> Harness {
    let mut config = config(1, vec![]);
    Arc::make_mut(&mut config.view).epoch = 1;
    let mut harness = Harness { shard: Shard::new(Instant(0), config), has_large_keys: true, ..Harness::new() };
    let id = harness.request(put("=k", value));
    // The first write needs a prepare and an accept.
    harness.sync();
    harness.sync();
    harness.outcome(id).unwrap();
    harness
}

#[test]
fn get_that_may_omit_the_value_reads_none() {
    let mut harness = harness_with_register("value");
    let options = RequestOptions { may_omit_values: true, ..RequestOptions::default() };
    let siblings = harness.read(Get { options, ..Get::new(key("=k")) }).siblings;
    assert_eq!((siblings.len(), harness.value_loads), (1, 0));
    assert_eq!((harness.values("=k"), harness.value_loads), (vec!["value".to_owned()], 1));
}

#[test]
fn register_is_replaced_and_deleted_without_its_value() {
    let mut harness = harness_with_register("a rather long value");
    harness.write(put("=k", "shorter"));
    let rejected = harness.call(put_as("=k", "x", WriteMode::Absent, None));
    assert!(matches!(rejected, Err(ServerError::PreconditionFailed { .. })), "{rejected:?}");
    let id = harness.request(Request::Edit(Edit::new(key("=k"), Change::Delete)));
    harness.sync();
    assert!(matches!(harness.outcome(id), Ok(Reply::Edit(result)) if result.applied));
    assert_eq!(harness.value_loads, 0);
    assert_eq!(harness.values("=k"), [""; 0]);
}

#[test]
fn rejected_write_that_rewrites_the_register_keeps_its_value() {
    let mut harness = harness_with_register("first");
    let Request::Put(mut retry) = put_as("=k", "x", WriteMode::Absent, Some("id")) else { panic!("not a put") };
    retry.options.retry = true;
    let before = harness.durable[&key("=k")].rank();
    let id = harness.request(Request::Put(retry));
    harness.sync();
    assert!(matches!(harness.outcome(id), Err(ServerError::PreconditionFailed { .. })));
    assert!(harness.durable[&key("=k")].rank() > before, "the register records the rejection");
    assert_eq!(harness.values("=k"), ["first"]);
}

#[test]
fn patch_is_sent_whole_only_after_a_replica_has_lacked_its_base() {
    let (mut cluster, large) = (Cluster::new(), "v".repeat(10_000));
    cluster.set_field("large", &large);
    let behind = cluster.stored[2].clone();
    assert_eq!(cluster.set_field("a", "1"), [false, false]);
    cluster.assert_all_store(&[&large, "1"]);

    cluster.stored[2] = behind;
    assert_eq!(cluster.set_field("b", "2"), [false, false, true]);
    cluster.assert_all_store(&[&large, "1", "2"]);
    assert_eq!(cluster.set_field("b", "3"), [true, true]);
}

#[test]
fn patch_is_sent_whole_before_cluster_version_6() {
    let mut cluster = Cluster::at(ClusterVersion::PREVIOUS);
    cluster.set_field("large", &"v".repeat(10_000));
    assert_eq!(cluster.set_field("a", "1"), [true, true]);
}

#[test]
fn small_change_to_a_register_that_is_not_in_memory_is_spliced() {
    let mut harness = harness_with_register(&"v".repeat(2_000));
    harness.request(put("=k", &"v".repeat(2_001)));
    assert!(harness.wal.last().unwrap().splice().is_some());
}
