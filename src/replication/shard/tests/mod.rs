//! Tests of one shard in virtual time, with a map as its store and a WAL that syncs on demand.

mod cache;
mod catching_up;
mod collection;
mod hung;
mod overload;
mod large;
mod listing;
mod minority;
mod peers;
mod verdict;
mod waiters;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sloop_wire::limits::{DEFAULT_TIMEOUT, MAX_SIBLINGS, MIN_RETRY_AGE};
use sloop_wire::message::{
    Change, ContextError, Delete, Edit, Get, Outcome, Put, ReadResult, Refusal, Reply, Request, RequestOptions,
    ServerError, WriteMode, WriteResult,
};
use sloop_wire::ring::{Partition, Ring, ShardMap};
use sloop_wire::types::{CoreId, Dot, Key, NodeId, OperationId, Value};

use super::*;
use crate::causality::dedup::ReplacedOperation;
use crate::causality::deletion::QueuePage;
use crate::causality::{CausalHistory, Context, ContextKey, DotRange, Replacement, Version, VersionSet};
use crate::ids::RequestId;
use crate::ids::{ClusterVersion, LoadId};
use crate::io::arrival::Arrival;
use crate::io::scan::Scanner;
use crate::io::store::{AdmissionError, Uncached};
use crate::io::tenant::Tenant;
use crate::io::{Append, Cached, Hint, LoadMode, Mutation, Unreadable};
use crate::limits::{DEDUP_WINDOW, MAX_PENDING_REQUESTS, MAX_PENDING_WRITE_BYTES};
use crate::merkle::MerkleTrees;
use crate::peer::{GcRequest, GcStep, PeerRequest};
use crate::state::continuations::{InFlight, RpcPurpose};
use crate::state::key_queues::KeyVersions;

/// The part of a [`Harness`] that the shard reads directly. Without `cache`, every key is a cache miss.
struct Memory<'a> {
    cache: Option<&'a BTreeMap<Key, Arc<VersionSet>>>,
    trees: MerkleTrees,
    is_full: bool,
}

impl LocalStore for Memory<'_> {
    fn get(&mut self, key: &Key) -> Cached {
        self.cache.map_or(Cached::Miss, |cache| Cached::Hit(cache.get(key).cloned()))
    }

    fn merkle_trees(&self) -> &MerkleTrees {
        &self.trees
    }

    fn admit_to(&self, _: impl FnOnce() -> Partition, _: impl FnOnce() -> bool) -> Result<(), AdmissionError> {
        let error = AdmissionError::Overloaded { pending_bytes: 1, max: 1 };
        if self.is_full { Err(error) } else { Ok(()) }
    }

    fn room(&self) -> u64 {
        if self.is_full { 0 } else { u64::MAX }
    }
}

/// A shard with a fake store, WAL and clock.
struct Harness {
    shard: Shard,
    now: Instant,
    durable: BTreeMap<Key, Arc<VersionSet>>,
    wal: Vec<Append>,
    stalled_loads: Option<Vec<(LoadId, Key)>>,
    replies: BTreeMap<RequestId, Outcome>,
    requests: u64,
    syncs: usize,
    /// Number of loads that have asked for values.
    value_loads: usize,
    /// The replaced operations in the synced WAL records.
    replaced: Vec<Replacement>,
    /// Whether a load returns only the head if it may.
    has_large_keys: bool,
    /// Whether every key is a cache hit.
    is_cached: bool,
    is_store_full: bool,
    /// The tenant of the next requests.
    tenant: Tenant,
    /// All effects except loads, formatted.
    effects: Vec<String>,
}

fn config(actor: u64, replaced: Vec<(Key, Replacement)>) -> ShardConfig {
    let view = View::standalone("node-a", ShardMap { count: 1, salt: 0 }, 16);
    let view = View { version: ClusterVersion::LATEST, ..view };
    let stored = |(key, replacement)| ReplacedOperation::new(Ring::new(16), &key, replacement);
    let replaced = replaced.into_iter().map(stored).collect();
    ShardConfig { dedup_entries: replaced, ..ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(actor), view) }
}

impl Harness {
    fn new() -> Harness {
        Harness {
            shard: Shard::new(Instant(0), config(1, vec![])),
            now: Instant(0),
            durable: BTreeMap::new(),
            wal: vec![],
            stalled_loads: None,
            replies: BTreeMap::new(),
            requests: 0,
            syncs: 0,
            value_loads: 0,
            replaced: vec![],
            has_large_keys: false,
            is_cached: false,
            is_store_full: false,
            tenant: Tenant::SOLE,
            effects: vec![],
        }
    }

    fn feed(&mut self, input: Input) {
        let mut effects = Effects::new();
        let mut memory = Memory {
            cache: self.is_cached.then_some(&self.durable),
            trees: MerkleTrees::default(),
            is_full: self.is_store_full,
        };
        self.shard.handle(Now { instant: self.now, wall: WallTime(self.now.0) }, input, &mut memory, &mut effects);
        for effect in effects {
            match effect {
                Effect::Load { mode, .. } => self.value_loads += usize::from(mode == LoadMode::Complete),
                _ => self.effects.push(format!("{effect:?}")),
            }
            match effect {
                Effect::PeerRequest { .. }
                | Effect::SyncLayout(_)
                | Effect::Lags(_)
                | Effect::Restored { .. }
                | Effect::CopiesChecked { .. }
                | Effect::CheckTree { .. }
                | Effect::CleanedUp { .. }
                | Effect::Abandonment(_)
                | Effect::StepCompleted { .. } => {
                    unreachable!("a single node has no peers")
                }
                Effect::ReadChangeLog { .. } | Effect::DiscardChangeLog { .. } => {
                    unreachable!("the simulator tests the change feed")
                }
                Effect::Load { load, key, mode: LoadMode::Head } if self.has_large_keys => {
                    let head = self.durable.get(&key).map(|versions| Arc::new(versions.head()));
                    self.feed(Input::Loaded { load, result: Ok(head) });
                }
                Effect::Load { load, key, .. } => match &mut self.stalled_loads {
                    Some(stalled) => stalled.push((load, key)),
                    None => self.feed(Input::Loaded { load, result: Ok(self.durable.get(&key).cloned()) }),
                },
                Effect::Append(append) => self.wal.push(append),
                Effect::Reply { id, outcome } => {
                    assert!(self.replies.insert(id, outcome).is_none(), "{id:?} got two replies");
                }
                // Without garbage collection queues, no key is ever due.
                Effect::ReadQueue(range) => {
                    self.feed(Input::QueueRead { partition: range.partition, page: Ok(QueuePage::default()) });
                }
                Effect::SaveClock { .. } | Effect::RolledBack | Effect::Event(_) => {}
                Effect::Scan { id: scan, scan: other_id } => {
                    let page = Scanner::read(self.shard.state.ring, &other_id, &self.durable);
                    self.feed(Input::Scanned { scan, page: Ok(page) });
                }
                Effect::PeerResponse { .. } => {}
            }
        }
    }

    fn request(&mut self, request: Request) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        let arrival = Arrival::new(self.now, &request, Duration::ZERO);
        self.feed(Input::Request { id, tenant: self.tenant, request, arrival });
        id
    }

    /// Advances the clock, and delivers a tick.
    fn advance(&mut self, elapsed: Duration) {
        self.now = self.now + elapsed;
        self.feed(Input::Tick);
    }

    fn finish_loads(&mut self) {
        for (load, key) in self.stalled_loads.take().unwrap_or_default() {
            self.feed(Input::Loaded { load, result: Ok(self.durable.get(&key).cloned()) });
        }
    }

    fn sync(&mut self) {
        self.syncs += 1;
        let batch = std::mem::take(&mut self.wal);
        let Some(last) = batch.last() else { return };
        let through = last.lsn;
        let entry = |append: &Append| Some((append.key.clone(), append.versions()?.clone()));
        self.durable.extend(batch.iter().filter_map(entry));
        self.replaced.extend(batch.iter().flat_map(|append| append.mutation.replaced()));
        self.feed(Input::Synced { through });
    }

    fn outcome(&mut self, id: RequestId) -> Outcome {
        self.replies.remove(&id).expect("the request has a reply")
    }

    /// Runs a request that must complete without an fsync.
    fn call(&mut self, request: Request) -> Outcome {
        let id = self.request(request);
        self.outcome(id)
    }

    fn write(&mut self, request: Request) -> WriteResult {
        let id = self.request(request);
        self.sync();
        match self.outcome(id) {
            Ok(Reply::Write(result)) => result,
            other => panic!("not written: {other:?}"),
        }
    }

    fn get(&mut self, name: &str) -> ReadResult {
        self.read(Get::new(key(name)))
    }

    fn read(&mut self, get: Get) -> ReadResult {
        match self.call(Request::Get(get)) {
            Ok(Reply::Read(result)) => result,
            other => panic!("not found: {other:?}"),
        }
    }

    fn values(&mut self, name: &str) -> Vec<String> {
        let to_string = |value: &Value| String::from_utf8(value.as_bytes().to_vec()).unwrap();
        self.get(name).siblings.iter().map(|sibling| to_string(&sibling.value)).collect()
    }

    /// Simulates a crash and a restart under another actor. Only durable versions and `replaced` survive.
    fn crash(&mut self, replaced: Vec<(Key, Replacement)>) {
        self.wal.clear();
        self.replies.clear();
        self.shard = Shard::new(self.now, config(2, replaced));
    }
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn put_as(name: &str, value: &str, mode: WriteMode, operation: Option<&str>) -> Request {
    Request::Put(Put {
        key: key(name),
        value: Value::new(value.to_owned()).unwrap(),
        mode,
        operation: operation.map(|id| OperationId::new(id).unwrap()),
        options: RequestOptions::default(),
    })
}

fn put(name: &str, value: &str) -> Request {
    put_as(name, value, WriteMode::Blind, None)
}

fn delete_as(name: &str, mode: WriteMode) -> Request {
    Request::Delete(Delete { key: key(name), mode, operation: None, options: RequestOptions::default() })
}

fn delete(name: &str) -> Request {
    delete_as(name, WriteMode::Blind)
}

#[test]
fn hints_are_kept_until_the_first_view() {
    let hint = Hint { target: NodeId::from_name("node-b"), counted: true };
    let config = ShardConfig { hints: vec![(key("k"), hint)], ..config(1, vec![]) };
    let mut harness = Harness { shard: Shard::new(Instant(0), config), ..Harness::new() };
    harness.write(put("k", "1"));
    harness.feed(Input::Tick);
    harness.feed(Input::Connected(hint.target));
    assert!(harness.wal.is_empty() && harness.shard.stats().hints_pending == 1, "{:?}", harness.wal);
}

#[test]
fn read_reports_being_behind_its_context() {
    let mut harness = Harness::new();
    let result = harness.write(put("a", "1"));
    assert!(!harness.read(Get { after: Some(result.context), ..Get::new(key("a")) }).quorum.behind_context);
    let others: CausalHistory = [Dot { actor: ActorId(9), counter: 1 }].into_iter().collect();
    let foreign = Context::from_history(others).encode(ContextKey::new(7), &key("a"));
    let result = harness.read(Get { after: Some(foreign), ..Get::new(key("a")) });
    assert!(result.quorum.behind_context, "the only replica has not seen the write of another actor");
}

#[test]
fn write_is_acknowledged_only_after_fsync() {
    let mut harness = Harness::new();
    let id = harness.request(put("a", "1"));
    assert!(harness.replies.is_empty(), "the WAL has not been fsynced yet");
    assert_eq!(harness.values("a"), [""; 0], "readers see only durable versions");

    harness.sync();
    assert!(matches!(harness.outcome(id), Ok(Reply::Write(_))));
    assert_eq!(harness.values("a"), ["1"]);
}

#[test]
fn delete_hides_the_key_and_reports_superseded_versions() {
    let mut harness = Harness::new();
    let first = harness.write(put("a", "1"));
    let deleted = harness.write(delete("a"));
    assert_eq!(deleted.superseded[..], [first.dot]);
    assert_eq!(harness.values("a"), [""; 0]);

    let absent = harness.write(delete("never written"));
    assert!(absent.superseded.is_empty(), "an absent key can be deleted as well");
}

#[test]
fn concurrent_writers_with_contexts_lose_no_update() {
    let mut harness = Harness::new();
    harness.write(put("cart", "milk"));
    let (one, two) = (harness.get("cart").context, harness.get("cart").context);
    harness.write(put_as("cart", "milk,bread", WriteMode::Context(one), None));
    harness.write(put_as("cart", "milk,eggs", WriteMode::Context(two), None));
    assert_eq!(harness.values("cart"), ["milk,bread", "milk,eggs"]);

    let both = harness.get("cart").context;
    harness.write(put_as("cart", "milk,bread,eggs", WriteMode::Context(both), None));
    assert_eq!(harness.values("cart"), ["milk,bread,eggs"]);
}

#[test]
fn ordinary_key_rejects_edits_and_conditions_from_clients_and_peers() {
    for request in [put_as("a", "1", WriteMode::Absent, None), Request::Edit(Edit::new(key("a"), Change::Add(1)))] {
        let mut harness = Harness::new();
        harness.receive_request(PeerRequest::Forward(Box::new(request.clone())));
        assert!(harness.effects.last().unwrap().contains("WrongKeyKind"), "{:?}", harness.effects);
        assert!(matches!(harness.call(request), Err(ServerError::WrongKeyKind { .. })));
        assert!(harness.wal.is_empty());
    }
}

#[test]
fn writes_are_atomic_with_a_slow_store() {
    let mut harness = Harness::new();
    harness.stalled_loads = Some(vec![]);
    let ids: Vec<RequestId> = (0..10).map(|n| harness.request(put("a", &n.to_string()))).collect();
    assert_eq!(harness.stalled_loads.as_ref().unwrap().len(), 1, "one load serves every write that waits for it");

    harness.finish_loads();
    harness.sync();
    let dots: BTreeSet<_> = ids
        .into_iter()
        .map(|id| match harness.outcome(id) {
            Ok(Reply::Write(result)) => result.dot,
            other => panic!("not written: {other:?}"),
        })
        .collect();
    assert_eq!(dots.len(), 10, "no two writes share a dot");
    assert_eq!(harness.values("a"), ["9"], "each write superseded the one before it");
}

#[test]
fn hot_key_writes_share_one_fsync() {
    let mut harness = Harness::new();
    let ids: Vec<RequestId> = (0..30).map(|n| harness.request(put("hot", &n.to_string()))).collect();
    harness.sync();
    assert_eq!(harness.syncs, 1);
    assert!(ids.into_iter().all(|id| harness.outcome(id).is_ok()));
    assert_eq!(harness.values("hot"), ["29"]);
}

#[test]
fn retry_with_the_same_id_is_deduplicated() {
    let mut harness = Harness::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let first = harness.write(request.clone());
    harness.write(put("a", "2"));

    let retry = harness.write(request);
    assert_eq!((retry.dot, retry.deduplicated), (Dot::NONE, true), "another write has replaced {}", first.dot);
    assert_eq!(harness.values("a"), ["2"], "the retry wrote nothing");
    let context = Context::decode_unverified(&retry.context).unwrap();
    assert_eq!(context.history().dots().len(), 0, "a write with the context replaces no version that may be another's");
    assert_eq!(Vec::from_iter(context.into_required().dots()), [first.dot], "the client can read its own write");
}

#[test]
fn operation_ids_are_scoped_to_a_key() {
    let mut harness = Harness::new();
    harness.write(put_as("a", "1", WriteMode::Blind, Some("op-1")));
    harness.write(put_as("b", "2", WriteMode::Blind, Some("op-1")));
    assert_eq!(harness.values("b"), ["2"]);
}

#[test]
fn reused_operation_id_is_rejected() {
    let mut harness = Harness::new();
    harness.write(put_as("a", "1", WriteMode::Blind, Some("op-1")));
    assert_eq!(harness.call(put_as("a", "2", WriteMode::Blind, Some("op-1"))), Err(ServerError::OperationReused));
}

#[test]
fn blind_retry_waits_for_its_minimum_age() {
    let mut harness = Harness::new();
    let mut retry = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    *retry.options_mut().unwrap() = RequestOptions { retry: true, age_ms: 10, ..RequestOptions::default() };
    let id = harness.request(retry);
    assert!(harness.wal.is_empty());

    harness.now = harness.now + (MIN_RETRY_AGE - Duration::from_millis(10));
    harness.feed(Input::Timers);
    harness.sync();
    assert!(harness.outcome(id).is_ok());
}

#[test]
fn retry_context_covers_all_duplicates() {
    let mut harness = Harness::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    harness.write(request.clone());
    // Another node has created a duplicate with a higher logical time.
    let versions = Arc::clone(&harness.durable[&key("a")]);
    let version =
        Version { dot: Dot { actor: ActorId(9), counter: 1 }, logical_time: 7, ..versions.as_slice()[0].clone() };
    let mut history = versions.history().clone();
    history.insert(DotRange::single(version.dot));
    let both = VersionSet::new(history, vec![versions.as_slice()[0].clone(), version]).unwrap();
    harness.durable.insert(key("a"), Arc::new(both));

    let retry = harness.write(request);
    assert!(retry.deduplicated);
    harness.write(delete_as("a", WriteMode::Context(retry.context)));
    assert!(harness.values("a").is_empty());
}

#[test]
fn concurrent_retry_waits_for_the_same_fsync() {
    let mut harness = Harness::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let (first, retry) = (harness.request(request.clone()), harness.request(request));
    assert!(harness.replies.is_empty());

    harness.sync();
    let (first, retry) = (harness.outcome(first).unwrap(), harness.outcome(retry).unwrap());
    let (Reply::Write(first), Reply::Write(retry)) = (first, retry) else { panic!("both are written") };
    assert_eq!(first.dot, retry.dot);
    assert!(retry.deduplicated && !first.deduplicated);
}

#[test]
fn retry_does_not_wait_for_unrelated_writes() {
    let mut harness = Harness::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let first = harness.request(request.clone());
    let between = harness.request(put("b", "1"));
    let retry = harness.request(request);

    let through = harness.wal[0].lsn;
    harness.feed(Input::Synced { through });
    assert!(harness.outcome(first).is_ok() && harness.outcome(retry).is_ok());
    assert!(!harness.replies.contains_key(&between));
}

#[test]
fn operation_ids_survive_a_restart() {
    let mut harness = Harness::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let first = harness.write(request.clone());
    harness.crash(vec![]);
    assert_eq!(harness.write(request.clone()).dot, first.dot);

    harness.request(put("a", "2"));
    let Mutation::Merge { replaced, .. } = &harness.wal[0].mutation else { panic!("not a merge: {:?}", harness.wal) };
    let replaced = vec![(key("a"), replaced[0])];
    harness.sync();
    harness.crash(replaced);
    assert!(harness.write(request).deduplicated);
    assert_eq!(harness.values("a"), ["2"]);
}

#[test]
fn wal_failure_stops_writes_but_not_reads() {
    let mut harness = Harness::new();
    harness.write(put("a", "1"));
    let id = harness.request(put("a", "2"));
    harness.wal.clear();
    harness.feed(Input::WalFailed { actor: ActorId(9) });

    let stopped = Err(ServerError::WalFailed { core: CoreId(0) });
    assert_eq!(harness.outcome(id), stopped);
    assert_eq!(harness.call(put("a", "3")), stopped);
    assert_eq!(harness.values("a"), ["1"]);
    assert_eq!(harness.shard.actor(), (ActorId(9), 0), "the old actor creates no more versions");
}

#[test]
fn wal_failure_rejects_writes_awaiting_a_load() {
    let mut harness = Harness::new();
    harness.stalled_loads = Some(vec![]);
    let id = harness.request(put("a", "1"));
    harness.feed(Input::WalFailed { actor: ActorId(9) });
    harness.finish_loads();
    assert_eq!(harness.outcome(id), Err(ServerError::WalFailed { core: CoreId(0) }));
    assert!(harness.wal.is_empty());
}

#[test]
fn requests_time_out_with_quorum_counts() {
    let mut harness = Harness::new();
    let append = harness.request(put("a", "1"));
    harness.stalled_loads = Some(vec![]);
    let (create, read) = (harness.request(put("b", "1")), harness.request(Request::Siblings(key("c"))));

    harness.advance(DEFAULT_TIMEOUT);
    assert_eq!(harness.outcome(create), Err(ServerError::NoMajority { needed: 1, got: 0 }));
    for id in [append, read] {
        assert_eq!(harness.outcome(id), Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
    }

    harness.finish_loads();
    harness.sync();
    assert!(harness.replies.is_empty(), "late completions cause no second reply");
    assert_eq!(harness.shard.state.coordinated_requests, 0);
    assert_eq!(harness.values("a"), ["1"], "a failed write may still surface");
    assert_eq!(harness.values("b"), [""; 0], "a write that timed out before its load creates no version");
}

#[test]
fn dropping_keys_retires_the_actor() {
    let mut harness = Harness::new();
    let first = harness.write(put("a", "1")).dot;
    let partition = harness.shard.state.ring.partition(&key("a"));
    harness.shard.state.actor.record_key_removal(partition);
    assert_eq!(harness.shard.actor(), (ActorId(u64::MAX), 0), "a clean shutdown persists a fresh actor");

    let second = harness.write(put("a", "2")).dot;
    assert_eq!((second.actor, second.counter), (ActorId(u64::MAX), 1));
    assert_ne!(first.actor, second.actor);
    assert_eq!(harness.shard.actor(), (ActorId(u64::MAX), 1), "the dropped dots belong to the old actor");
    assert_eq!(harness.write(put("a", "3")).dot.counter, 2);
    assert_eq!(harness.values("a"), ["3"]);
}

#[test]
fn sibling_limit_error_reports_the_counts() {
    let mut harness = Harness::new();
    for n in 0..MAX_SIBLINGS {
        harness.write(put_as("a", &n.to_string(), WriteMode::Sibling, None));
    }
    let error = harness.call(put_as("a", "one more", WriteMode::Sibling, None)).unwrap_err();
    assert!(error.to_string().contains("101 siblings, but the limit is 100"), "{error}");
    harness.write(put("a", "all replaced"));
    assert_eq!(harness.values("a"), ["all replaced"]);
}

#[test]
fn context_of_another_key_is_rejected() {
    let mut harness = Harness::new();
    harness.write(put("x", "1"));
    harness.write(put("y", "1"));
    let context = harness.get("y").context;
    assert!(matches!(harness.call(put_as("x", "2", WriteMode::Context(context), None)), Err(ServerError::Context(_))));
    assert_eq!(harness.values("x"), ["1"]);
}

#[test]
fn context_with_future_dots_is_rejected() {
    let mut harness = Harness::new();
    let dot = |counter| Dot { actor: ActorId(1), counter };
    for seen in [DotRange::up_to(dot(100)), DotRange::single(dot(100))] {
        let token = Context::from_history([seen].into_iter().collect()).encode(ContextKey::new(7), &key("a"));
        assert!(matches!(
            harness.call(put_as("a", "1", WriteMode::Context(token), None)),
            Err(ServerError::Context(ContextError::Corrupt { .. }))
        ));
        harness.write(put("a", "2"));
    }
    let newest = Context::from_history([dot(2)].into_iter().collect()).encode(ContextKey::new(7), &key("a"));
    harness.write(put_as("a", "3", WriteMode::Context(newest), None));
    assert_eq!(harness.values("a"), ["3"]);
}

#[test]
fn retry_after_the_dedup_window_writes_again() {
    let mut harness = Harness::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    harness.write(request.clone());
    harness.write(put("a", "2"));
    for (elapsed, is_deduplicated) in [(DEDUP_WINDOW / 2, true), (DEDUP_WINDOW / 2, false)] {
        harness.advance(elapsed);
        assert_eq!(harness.write(request.clone()).deduplicated, is_deduplicated);
    }
}

#[test]
fn quorum_above_replication_factor_is_rejected() {
    let mut harness = Harness::new();
    let options = RequestOptions { quorum: 2, ..RequestOptions::default() };
    assert_eq!(
        harness.call(Request::Get(Get { key: key("a"), options, after: None })),
        Err(ServerError::QuorumImpossible { requested: 2, replication_factor: 1 })
    );
}

#[test]
fn siblings_report_their_node_and_operation() {
    let mut harness = Harness::new();
    let actor = ActorId::new(NodeId::from_name("node-a"), 1);
    harness.shard = Shard::new(Instant(0), ShardConfig { actor, ..config(1, vec![]) });
    harness.write(put_as("a", "1", WriteMode::Sibling, Some("op-1")));
    harness.write(put_as("a", "2", WriteMode::Sibling, None));
    let empty_context = Context::default().encode(ContextKey::new(7), &key("a"));
    harness.write(delete_as("a", WriteMode::Context(empty_context)));
    let Ok(Reply::Siblings(list)) = harness.call(Request::Siblings(key("a"))) else { panic!("not a list of versions") };
    let response: Vec<_> =
        list.versions.iter().map(|version| (version.node.as_str(), version.value.is_none())).collect();
    assert_eq!(response, [("node-a", false), ("node-a", false), ("node-a", true)]);
    assert!(list.versions[0].operation.is_some());
}
