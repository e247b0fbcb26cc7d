//! The shard on virtual time: a store that is a map, a log that is a queue which syncs when the test says so.

mod held;
mod hung;
mod listing;
mod peers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sloop_wire::limits::{DEFAULT_TIMEOUT, MAX_SIBLINGS};
use sloop_wire::message::{
    ContextError, Delete, Get, Outcome, Precondition, Put, ReadResult, Reply, Request, RequestOptions, ServerError,
    WriteMode, WriteResult,
};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{CoreId, Dot, NodeId, OperationId, Value};

use super::*;
use crate::causality::{CausalHistory, Context, ContextKey, DotRange, Replacement, Version, VersionSet};
use crate::dedup::ReplacedOperation;
use crate::gc_queue::QueuePage;
use crate::ids::RequestId;
use crate::io::{Append, Hint, Mutation};
use crate::limits::{DEDUP_WINDOW, MAX_PENDING_REQUESTS, MAX_PENDING_WRITE_BYTES};
use crate::merkle::MerkleTrees;
use crate::scan::Scanner;
use crate::store::Uncached;

/// The part of a [`World`] that the shard reads directly. Without `cache`, every key is a cache miss.
struct Memory<'a> {
    cache: Option<&'a BTreeMap<Key, Arc<VersionSet>>>,
    trees: MerkleTrees,
}

impl LocalStore for Memory<'_> {
    fn get(&mut self, key: &Key) -> Held {
        self.cache.map_or(Held::Unknown, |cache| Held::Known(cache.get(key).cloned()))
    }

    fn merkle_trees(&self) -> &MerkleTrees {
        &self.trees
    }

    fn admit_to(&self, _: impl FnOnce() -> Partition, _: impl FnOnce() -> bool) -> Result<(), AdmissionError> {
        Ok(())
    }
}

/// One shard in a world of its own.
struct World {
    shard: Shard,
    now: Instant,
    durable: BTreeMap<Key, Arc<VersionSet>>,
    log: Vec<Append>,
    slow_loads: Option<Vec<(LoadId, Key)>>,
    replies: BTreeMap<RequestId, Outcome>,
    requests: u64,
    syncs: usize,
    /// The operations that the log has named as replaced.
    replaced: Vec<Replacement>,
    /// Whether a request comes with what is held of its key.
    knows: bool,
    /// Every effect but loads, as text.
    effects: Vec<String>,
}

fn config(actor: u64, replaced: Vec<(Key, Replacement)>) -> ShardConfig {
    let view = View::standalone("node-a", ShardMap { count: 1, salt: 0 }, 16);
    let stored = |(key, replacement)| ReplacedOperation::new(Ring::new(16), &key, replacement);
    let replaced = replaced.into_iter().map(stored).collect();
    ShardConfig { replaced, ..ShardConfig::new(ContextKey::new(7), CoreId(0), ActorId(actor), view) }
}

impl World {
    fn new() -> World {
        World {
            shard: Shard::new(Instant(0), config(1, vec![])),
            now: Instant(0),
            durable: BTreeMap::new(),
            log: vec![],
            slow_loads: None,
            replies: BTreeMap::new(),
            requests: 0,
            syncs: 0,
            replaced: vec![],
            knows: false,
            effects: vec![],
        }
    }

    fn feed(&mut self, input: Input) {
        let mut effects = Effects::new();
        let mut memory = Memory { cache: self.knows.then_some(&self.durable), trees: MerkleTrees::default() };
        self.shard.handle(Now { instant: self.now, wall: WallTime(self.now.0) }, input, &mut memory, &mut effects);
        for effect in effects {
            if !matches!(effect, Effect::Load { .. }) {
                self.effects.push(format!("{effect:?}"));
            }
            match effect {
                Effect::PeerRequest { .. }
                | Effect::SyncLayout(_)
                | Effect::Restored { .. }
                | Effect::CheckTree { .. }
                | Effect::StepCompleted { .. } => {
                    unreachable!("a node alone asks nobody")
                }
                Effect::Load { load, key } => match &mut self.slow_loads {
                    Some(slow) => slow.push((load, key)),
                    None => self.feed(Input::Loaded { load, found: Ok(self.durable.get(&key).cloned()) }),
                },
                Effect::Append(append) => self.log.push(append),
                Effect::Reply { id, outcome } => {
                    assert!(self.replies.insert(id, outcome).is_none(), "{id:?} is answered once");
                }
                // Without garbage collection queues, no key is ever due.
                Effect::ReadQueue(range) => {
                    self.feed(Input::QueueRead { partition: range.partition, page: Ok(QueuePage::default()) });
                }
                Effect::SaveClock { .. } => {}
                Effect::Scan { scan, of } => {
                    let page = Scanner::read(self.shard.state.ring, &of, &self.durable);
                    self.feed(Input::Scanned { scan, page: Ok(page) });
                }
                Effect::PeerResponse { .. } => {}
            }
        }
    }

    fn request(&mut self, request: Request) -> RequestId {
        self.requests += 1;
        let id = RequestId(self.requests);
        self.feed(Input::Request { id, request, deadline: self.now + DEFAULT_TIMEOUT });
        id
    }

    fn finish_loads(&mut self) {
        for (load, key) in self.slow_loads.take().unwrap_or_default() {
            self.feed(Input::Loaded { load, found: Ok(self.durable.get(&key).cloned()) });
        }
    }

    fn sync(&mut self) {
        self.syncs += 1;
        let batch = std::mem::take(&mut self.log);
        let Some(last) = batch.last() else { return };
        let through = last.lsn;
        let state = |append: &Append| Some((append.key.clone(), append.versions()?.clone()));
        self.durable.extend(batch.iter().filter_map(state));
        self.replaced.extend(batch.iter().flat_map(|append| append.mutation.replaced()));
        self.feed(Input::Appended { through });
    }

    fn outcome(&mut self, id: RequestId) -> Outcome {
        self.replies.remove(&id).expect("the request has an answer")
    }

    fn written(&mut self, request: Request) -> WriteResult {
        let id = self.request(request);
        self.sync();
        match self.outcome(id) {
            Ok(Reply::Write(written)) => written,
            other => panic!("not written: {other:?}"),
        }
    }

    fn get(&mut self, name: &str) -> ReadResult {
        let id = self.request(Request::Get(Get::new(key(name))));
        match self.outcome(id) {
            Ok(Reply::Read(found)) => found,
            other => panic!("not found: {other:?}"),
        }
    }

    fn values(&mut self, name: &str) -> Vec<String> {
        let shown = |value: &Value| String::from_utf8(value.as_bytes().to_vec()).unwrap();
        self.get(name).siblings.iter().map(|sibling| shown(&sibling.value)).collect()
    }

    /// A restart after a crash: what was durable is there, and what the store says was replaced; the actor is another.
    fn crash(&mut self, replaced: Vec<(Key, Replacement)>) {
        self.log.clear();
        self.replies.clear();
        self.shard = Shard::new(self.now, config(2, replaced));
    }
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn put_as(name: &str, value: &str, causality: WriteMode, operation: Option<&str>) -> Request {
    Request::Put(Put {
        key: key(name),
        value: Value::new(value.to_owned()).unwrap(),
        mode: causality,
        operation: operation.map(|id| OperationId::new(id).unwrap()),
        options: RequestOptions::default(),
    })
}

fn put(name: &str, value: &str) -> Request {
    put_as(name, value, WriteMode::Blind, None)
}

fn delete(name: &str) -> Request {
    Request::Delete(Delete {
        key: key(name),
        mode: WriteMode::Blind,
        operation: None,
        options: RequestOptions::default(),
    })
}

#[test]
fn no_hint_is_given_up_before_the_cluster_was_seen() {
    let hint = Hint { target: NodeId::from_name("node-b"), counted: true };
    let config = ShardConfig { hints: vec![(key("k"), hint)], ..config(1, vec![]) };
    let mut world = World { shard: Shard::new(Instant(0), config), ..World::new() };
    world.written(put("k", "1"));
    world.feed(Input::Tick);
    world.feed(Input::Connected(hint.target));
    assert!(world.log.is_empty() && world.shard.stats().hints_pending == 1, "{:?}", world.log);
}

#[test]
fn a_read_says_whether_it_lacks_something_that_its_context_has_seen() {
    let mut world = World::new();
    let written = world.written(put("a", "1"));
    let is_unseen = |world: &mut World, context: Bytes| {
        let id = world.request(Request::Get(Get { after: Some(context), ..Get::new(key("a")) }));
        match world.outcome(id) {
            Ok(Reply::Read(found)) => found.quorum.behind_context,
            other => panic!("not found: {other:?}"),
        }
    };
    assert!(!is_unseen(&mut world, written.context));
    let others: CausalHistory = [Dot { actor: ActorId(9), counter: 1 }].into_iter().collect();
    let foreign = Context::from_history(others).encode(ContextKey::new(7), &key("a"));
    assert!(is_unseen(&mut world, foreign), "the only owner has not seen the write of another actor");
}

#[test]
fn a_write_is_answered_only_once_it_is_durable() {
    let mut world = World::new();
    let id = world.request(put("a", "1"));
    assert!(world.replies.is_empty(), "the log has not synced yet");
    assert_eq!(world.values("a"), [""; 0], "readers see the newest durable state");

    world.sync();
    assert!(matches!(world.outcome(id), Ok(Reply::Write(_))));
    assert_eq!(world.values("a"), ["1"]);
}

#[test]
fn fault_03_a_deleted_key_stays_deleted_and_the_reply_names_what_went() {
    let mut world = World::new();
    let first = world.written(put("a", "1"));
    let deleted = world.written(delete("a"));
    assert_eq!(deleted.superseded[..], [first.dot]);
    assert_eq!(world.values("a"), [""; 0]);

    let absent = world.written(delete("never written"));
    assert!(absent.superseded.is_empty(), "an absent key can be deleted as well");
}

#[test]
fn fault_05_concurrent_writers_with_contexts_lose_no_update() {
    let mut world = World::new();
    world.written(put("cart", "milk"));
    let (one, two) = (world.get("cart").context, world.get("cart").context);
    world.written(put_as("cart", "milk,bread", WriteMode::Context(one), None));
    world.written(put_as("cart", "milk,eggs", WriteMode::Context(two), None));
    assert_eq!(world.values("cart"), ["milk,bread", "milk,eggs"]);

    let both = world.get("cart").context;
    world.written(put_as("cart", "milk,bread,eggs", WriteMode::Context(both), None));
    assert_eq!(world.values("cart"), ["milk,bread,eggs"]);
}

/// The failure of a conditional write, or `None` if it was done.
fn refused(world: &mut World, request: Request) -> Option<ServerError> {
    let id = world.request(request);
    world.sync();
    world.outcome(id).err()
}

#[test]
fn a_write_if_absent_is_done_once_and_its_retry_finds_it() {
    let mut world = World::new();
    let if_absent = |value, id| put_as("name", value, WriteMode::Absent, id);
    let first = if_absent("ann", Some("op-1"));
    assert_eq!(refused(&mut world, first.clone()), None);

    let context = world.get("name").context;
    let expected = ServerError::PreconditionFailed { precondition: Precondition::Absent, is_retry: false, context };
    assert_eq!(refused(&mut world, if_absent("bob", None)), Some(expected));
    assert!(world.written(first).deduplicated, "its own first try is no stranger");
    assert_eq!(world.values("name"), ["ann"]);

    world.written(delete("name"));
    assert_eq!(refused(&mut world, if_absent("bob", None)), None);
    assert_eq!(world.values("name"), ["bob"]);
}

#[test]
fn a_write_if_unchanged_is_refused_to_those_who_read_before_the_last_write() {
    let mut world = World::new();
    world.written(put("page", "1"));
    let read = world.get("page").context;
    let if_unchanged = |value, context: &Bytes| put_as("page", value, WriteMode::Unchanged(context.clone()), None);
    assert_eq!(refused(&mut world, if_unchanged("2", &read)), None);

    let expected = ServerError::PreconditionFailed {
        precondition: Precondition::Unchanged,
        is_retry: false,
        context: world.get("page").context,
    };
    assert_eq!(refused(&mut world, if_unchanged("3", &read)), Some(expected));
    assert_eq!(world.values("page"), ["2"]);
}

#[test]
fn fault_06_reading_merging_and_writing_a_key_is_atomic_even_when_the_store_is_slow() {
    let mut world = World::new();
    world.slow_loads = Some(vec![]);
    let ids: Vec<RequestId> = (0..10).map(|n| world.request(put("a", &n.to_string()))).collect();
    assert_eq!(world.slow_loads.as_ref().unwrap().len(), 1, "one load serves every write that waits for it");

    world.finish_loads();
    world.sync();
    let dots: BTreeSet<_> = ids
        .into_iter()
        .map(|id| match world.outcome(id) {
            Ok(Reply::Write(written)) => written.dot,
            other => panic!("not written: {other:?}"),
        })
        .collect();
    assert_eq!(dots.len(), 10, "no two writes share a dot");
    assert_eq!(world.values("a"), ["9"], "each write superseded the one before it");
}

#[test]
fn a_hot_key_is_not_limited_to_one_write_a_sync() {
    let mut world = World::new();
    let ids: Vec<RequestId> = (0..50).map(|n| world.request(put("hot", &n.to_string()))).collect();
    world.sync();
    assert_eq!(world.syncs, 1);
    assert!(ids.into_iter().all(|id| world.outcome(id).is_ok()));
    assert_eq!(world.values("hot"), ["49"]);
}

#[test]
fn fault_08_a_retry_under_the_same_operation_id_is_one_write() {
    let mut world = World::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let first = world.written(request.clone());
    world.written(put("a", "2"));

    let retry = world.written(request);
    assert_eq!((retry.dot, retry.deduplicated), (Dot::NONE, true), "another write has replaced {}", first.dot);
    assert_eq!(world.values("a"), ["2"], "the retry wrote nothing");
}

#[test]
fn fault_08_the_same_id_on_another_key_is_another_operation() {
    let mut world = World::new();
    world.written(put_as("a", "1", WriteMode::Blind, Some("op-1")));
    world.written(put_as("b", "2", WriteMode::Blind, Some("op-1")));
    assert_eq!(world.values("b"), ["2"]);
}

#[test]
fn the_same_id_with_another_operation_is_refused() {
    let mut world = World::new();
    world.written(put_as("a", "1", WriteMode::Blind, Some("op-1")));
    let id = world.request(put_as("a", "2", WriteMode::Blind, Some("op-1")));
    assert_eq!(world.outcome(id), Err(ServerError::OperationReused));
}

#[test]
fn a_delete_upon_a_remembered_retry_deletes_every_copy_of_the_write() {
    let mut world = World::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    world.written(request.clone());
    // Another node has created a second copy, upon versions with higher ranks.
    let set = Arc::clone(&world.durable[&key("a")]);
    let copy = Version { dot: Dot { actor: ActorId(9), counter: 1 }, logical_time: 7, ..set.as_slice()[0].clone() };
    let mut history = set.history().clone();
    history.insert(DotRange::single(copy.dot));
    let both = VersionSet::new(history, vec![set.as_slice()[0].clone(), copy]).unwrap();
    world.durable.insert(key("a"), Arc::new(both));

    let retry = world.written(request);
    assert!(retry.deduplicated);
    let causality = WriteMode::Context(retry.context);
    world.written(Request::Delete(Delete {
        key: key("a"),
        mode: causality,
        operation: None,
        options: RequestOptions::default(),
    }));
    assert!(world.values("a").is_empty());
}

#[test]
fn a_retry_beside_its_first_try_waits_for_the_same_append() {
    let mut world = World::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let (first, retry) = (world.request(request.clone()), world.request(request));
    assert!(world.replies.is_empty());

    world.sync();
    let (first, retry) = (world.outcome(first).unwrap(), world.outcome(retry).unwrap());
    let (Reply::Write(first), Reply::Write(retry)) = (first, retry) else { panic!("both are written") };
    assert_eq!(first.dot, retry.dot);
    assert!(retry.deduplicated && !first.deduplicated);
}

#[test]
fn a_retry_waits_for_its_first_try_and_not_for_what_came_between() {
    let mut world = World::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let first = world.request(request.clone());
    let between = world.request(put("b", "1"));
    let retry = world.request(request);

    let through = world.log[0].lsn;
    world.feed(Input::Appended { through });
    assert!(world.outcome(first).is_ok() && world.outcome(retry).is_ok());
    assert!(!world.replies.contains_key(&between));
}

#[test]
fn fault_08_operation_ids_survive_a_restart() {
    let mut world = World::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    let first = world.written(request.clone());
    world.crash(vec![]);
    assert_eq!(world.written(request.clone()).dot, first.dot);

    world.request(put("a", "2"));
    let Mutation::Merge { replaced, .. } = &world.log[0].mutation else { panic!("{:?} is a set", world.log) };
    let replaced = vec![(key("a"), replaced[0])];
    world.sync();
    world.crash(replaced);
    assert!(world.written(request).deduplicated);
    assert_eq!(world.values("a"), ["2"]);
}

#[test]
fn a_failed_log_fails_what_was_under_way_and_stops_writes_but_not_reads() {
    let mut world = World::new();
    world.written(put("a", "1"));
    let id = world.request(put("a", "2"));
    world.log.clear();
    world.feed(Input::AppendsFailed { actor: ActorId(9) });

    let stopped = Err(ServerError::WalFailed { core: CoreId(0) });
    assert_eq!(world.outcome(id), stopped);
    let id = world.request(put("a", "3"));
    assert_eq!(world.outcome(id), stopped);
    assert_eq!(world.values("a"), ["1"]);
    assert_eq!(world.shard.actor(), (ActorId(9), 0), "the old actor creates no more versions");
}

#[test]
fn a_write_that_waited_for_the_store_when_the_log_failed_is_refused() {
    let mut world = World::new();
    world.slow_loads = Some(vec![]);
    let id = world.request(put("a", "1"));
    world.feed(Input::AppendsFailed { actor: ActorId(9) });
    world.finish_loads();
    assert_eq!(world.outcome(id), Err(ServerError::WalFailed { core: CoreId(0) }));
    assert!(world.log.is_empty());
}

#[test]
fn every_request_ends_by_its_deadline_with_numbers() {
    let mut world = World::new();
    let append = world.request(put("a", "1"));
    world.slow_loads = Some(vec![]);
    let (create, read) = (world.request(put("b", "1")), world.request(Request::Siblings(key("c"))));

    world.now = world.now + DEFAULT_TIMEOUT;
    world.feed(Input::Tick);
    for id in [append, create, read] {
        assert_eq!(world.outcome(id), Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
    }

    world.finish_loads();
    world.sync();
    assert!(world.replies.is_empty(), "a late end answers nobody twice");
    assert_eq!(world.shard.state.coordinated_requests, 0);
    assert_eq!(world.values("a"), ["1"], "a failed write may still surface");
    assert_eq!(world.values("b"), [""; 0], "a version that was not created in time never is");
}

#[test]
fn no_actor_creates_versions_in_a_partition_whose_sets_its_core_has_dropped() {
    let mut world = World::new();
    let first = world.written(put("a", "1")).dot;
    let partition = world.shard.state.ring.partition(&key("a"));
    world.shard.state.actor.note_dropped(partition);
    assert_eq!(world.shard.actor(), (ActorId(u64::MAX), 0), "a clean stop leaves a fresh one behind");

    let second = world.written(put("a", "2")).dot;
    assert_eq!((second.actor, second.counter), (ActorId(u64::MAX), 1));
    assert_ne!(first.actor, second.actor);
    assert_eq!(world.shard.actor(), (ActorId(u64::MAX), 1), "what is forgotten is another actor's");
    assert_eq!(world.written(put("a", "3")).dot.counter, 2);
    assert_eq!(world.values("a"), ["3"]);
}

#[test]
fn too_many_siblings_are_refused_with_the_numbers() {
    let mut world = World::new();
    for n in 0..MAX_SIBLINGS {
        world.written(put_as("a", &n.to_string(), WriteMode::Sibling, None));
    }
    let id = world.request(put_as("a", "one more", WriteMode::Sibling, None));
    let refused = world.outcome(id).unwrap_err();
    assert!(refused.to_string().contains("101 siblings, allowed are 100"), "{refused}");
    world.written(put("a", "all replaced"));
    assert_eq!(world.values("a"), ["all replaced"]);
}

#[test]
fn a_context_of_another_key_is_refused() {
    let mut world = World::new();
    world.written(put("x", "1"));
    world.written(put("y", "1"));
    let context = world.get("y").context;
    let id = world.request(put_as("x", "2", WriteMode::Context(context), None));
    assert!(matches!(world.outcome(id), Err(ServerError::Context(_))));
    assert_eq!(world.values("x"), ["1"]);
}

#[test]
fn a_context_that_has_seen_versions_of_the_future_is_refused() {
    let mut world = World::new();
    let dot = |counter| Dot { actor: ActorId(1), counter };
    for seen in [DotRange::up_to(dot(100)), DotRange::single(dot(100))] {
        let token = Context::from_history([seen].into_iter().collect()).encode(ContextKey::new(7), &key("a"));
        let id = world.request(put_as("a", "1", WriteMode::Context(token), None));
        assert!(matches!(world.outcome(id), Err(ServerError::Context(ContextError::Corrupt { .. }))));
        world.written(put("a", "2"));
    }
    let newest = Context::from_history([dot(2)].into_iter().collect()).encode(ContextKey::new(7), &key("a"));
    world.written(put_as("a", "3", WriteMode::Context(newest), None));
    assert_eq!(world.values("a"), ["3"]);
}

#[test]
fn retry_after_the_deduplication_window_is_a_new_write() {
    let mut world = World::new();
    let request = put_as("a", "1", WriteMode::Blind, Some("op-1"));
    world.written(request.clone());
    world.written(put("a", "2"));
    for (elapsed, is_remembered) in [(DEDUP_WINDOW / 2, true), (DEDUP_WINDOW / 2, false)] {
        world.now = world.now + elapsed;
        world.feed(Input::Tick);
        assert_eq!(world.written(request.clone()).deduplicated, is_remembered);
    }
}

#[test]
fn reserved_names_can_be_read_and_not_written() {
    let mut world = World::new();
    for write in [put("=a", "1"), delete("=a")] {
        let id = world.request(write);
        assert_eq!(world.outcome(id), Err(ServerError::ReservedKey));
    }
    assert!(world.values("=a").is_empty());
}

#[test]
fn a_quorum_beyond_the_copies_is_refused() {
    let mut world = World::new();
    let terms = RequestOptions { quorum: 2, ..RequestOptions::default() };
    let id = world.request(Request::Get(Get { key: key("a"), options: terms, after: None }));
    assert_eq!(world.outcome(id), Err(ServerError::QuorumImpossible { requested: 2, replication_factor: 1 }));
}

#[test]
fn siblings_tell_who_wrote_what() {
    let mut world = World::new();
    let actor = ActorId::new(NodeId::from_name("node-a"), 1);
    world.shard = Shard::new(Instant(0), ShardConfig { actor, ..config(1, vec![]) });
    world.written(put_as("a", "1", WriteMode::Sibling, Some("op-1")));
    world.written(put_as("a", "2", WriteMode::Sibling, None));
    world.written(Request::Delete(Delete {
        key: key("a"),
        mode: WriteMode::Context(Context::default().encode(ContextKey::new(7), &key("a"))),
        operation: None,
        options: RequestOptions::default(),
    }));
    let id = world.request(Request::Siblings(key("a")));
    let Ok(Reply::Siblings(copies)) = world.outcome(id) else { panic!("the copies are shown") };
    let response: Vec<_> = copies.versions.iter().map(|copy| (copy.node.as_str(), copy.value.is_none())).collect();
    assert_eq!(response, [("node-a", false), ("node-a", false), ("node-a", true)]);
    assert!(copies.versions[0].operation.is_some());
}
