//! Tests of whole nodes in this process, on real files.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use metrics::NoopRecorder;
use sloop_replication::limits;
use sloop_store::PartitionKey;
use sloop_wire::limits::{DEFAULT_PARTITIONS, MAX_TIMEOUT};
use sloop_wire::message::{
    ClientRequest, ClientResponse, Delete, Get, ListKeys, Outcome, Put, ReadResult, Reply, Request, RequestOptions,
    ServerError, WriteMode,
};
use sloop_wire::pager::{Cursor, Pager};
use sloop_wire::types::{Key, OperationId};

use super::*;
use crate::fixtures::{self, TestSocket, accepted};

fn config(data_dir: &Path, cores: u16) -> NodeConfig {
    NodeConfig::for_test("node-a", data_dir, cores)
}

fn start(data_dir: &Path, cores: u16) -> Node {
    start_with(&config(data_dir, cores))
}

fn start_with(config: &NodeConfig) -> Node {
    Node::start(config, |core| WorkerMetrics::new(Arc::new(NoopRecorder), core)).unwrap()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Gives a request the maximum timeout, because an fsync on a busy disk can exceed the default.
fn with_max_timeout(mut request: Request) -> Request {
    if let Some(options) = request.options_mut() {
        options.timeout_ms = u32::try_from(MAX_TIMEOUT.as_millis()).unwrap();
    }
    request
}

fn outcome(node: &Node, request: Request) -> Outcome {
    block_on(node.handle().request(with_max_timeout(request)))
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn put(node: &Node, name: &str, value: &str) {
    let outcome = outcome(node, Request::Put(fixtures::put(key(name), value.to_owned())));
    assert!(matches!(outcome, Ok(Reply::Write(_))), "{outcome:?}");
}

fn delete(node: &Node, name: &str) {
    let options = RequestOptions::default();
    let request = Request::Delete(Delete { key: key(name), mode: WriteMode::Blind, operation: None, options });
    assert!(outcome(node, request).is_ok());
}

fn values(node: &Node, name: &str) -> Vec<Bytes> {
    match outcome(node, Request::Get(Get::new(key(name)))) {
        Ok(Reply::Read(ReadResult { siblings, .. })) => {
            siblings.into_iter().map(|sibling| sibling.value.bytes().clone()).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn list(node: &Node, prefix: &'static str, limit: u16) -> Vec<Key> {
    let mut pager = Pager::new(Cursor::start(Ring::new(DEFAULT_PARTITIONS), prefix.as_bytes()));
    let mut all = Vec::new();
    while pager.cursor().partition().is_some() {
        while let Some((partition, after)) = pager.next_request() {
            let request = ListKeys { after, ..ListKeys::new(partition, prefix.into(), limit) };
            match outcome(node, Request::ListKeys(request)) {
                Ok(Reply::Keys(page)) => pager.on_result(partition, Ok::<_, ServerError>(page)),
                other => panic!("{other:?}"),
            }
        }
        while let Some(Ok(page)) = pager.take() {
            assert!(page.keys.len() <= usize::from(limit));
            all.extend(page.keys);
        }
    }
    all
}

#[test]
fn concurrent_listing_pages_wait_instead_of_failing() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1);
    for n in 0..200 {
        put(&node, &format!("{{tag}}{n}"), "v");
    }
    let partition = Ring::new(DEFAULT_PARTITIONS).partition(&key("{tag}"));
    let page = ListKeys::new(partition, "{tag}".into(), 1_000);
    let outcomes = block_on(async {
        let mut pages = tokio::task::JoinSet::new();
        for _ in 0..4 * limits::MAX_SCANS_IN_FLIGHT {
            let (handle, request) = (node.handle(), with_max_timeout(Request::ListKeys(page.clone())));
            pages.spawn(async move { handle.request(request).await });
        }
        pages.join_all().await
    });
    assert_eq!(outcomes.iter().find(|outcome| outcome.is_err()), None);
    node.stop().unwrap();
}

/// Connects a blocking client to worker 0, skipping the handshake.
fn connect(node: &Node) -> TestSocket {
    let (client, accepted) = accepted();
    node.handle().register_connection(accepted).unwrap();
    client
}

/// Stops the node as if its process had crashed: no clean shutdown is recorded, but the page cache survives.
fn crash(node: Node) {
    for inbox in &node.inboxes {
        inbox.send(WorkerMessage::Drain).unwrap();
        inbox.send(WorkerMessage::Exit).unwrap();
    }
    for thread in node.workers {
        thread.join().unwrap().unwrap();
    }
    for threads in node.io_threads {
        threads.stop();
    }
    node.compactor.stop();
    node.maintenance.stop();
}

#[test]
fn acknowledged_writes_survive_restarts_and_core_changes() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2);
    for i in 0..50 {
        put(&node, &format!("key {i}"), &format!("first {i}"));
    }
    delete(&node, "key 7");
    node.stop().unwrap();

    let node = start(dir.path(), 2);
    assert_eq!(values(&node, "key 3"), ["first 3"]);
    assert_eq!(values(&node, "key 7"), [""; 0]);
    put(&node, "key 3", "second");
    crash(node);

    for cores in [1, 3] {
        let node = start(dir.path(), cores);
        assert_eq!(values(&node, "key 3"), ["second"]);
        assert_eq!(values(&node, "key 7"), [""; 0]);
        assert_eq!(values(&node, "key 49"), ["first 49"]);
        put(&node, &format!("on {cores} cores"), "x");
        crash(node);
    }
    let node = start(dir.path(), 2);
    assert_eq!(list(&node, "on ", 10).len(), 2);
    node.stop().unwrap();
}

#[test]
fn crash_between_two_trees_applies_records_once() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1);
    let with_id = |n: u32| {
        let operation = Some(OperationId::new(format!("op-{n}")).unwrap());
        Request::Put(Put { operation, ..fixtures::put(key(&format!("key {n}")), "first") })
    };
    for n in 0..80 {
        outcome(&node, with_id(n)).unwrap();
        put(&node, &format!("key {n}"), "second");
    }
    // Without its directory, the fifth tree fails the flush that earlier trees have stored.
    let (tables, hidden) = (dir.path().join("lsm/keyspaces/5/tables"), dir.path().join("lsm/hidden"));
    std::fs::rename(&tables, &hidden).unwrap();
    assert!(block_on(node.handle().checkpoint()).is_err());
    assert!(!node.lsm.flushed_positions().by_tree.is_empty());
    crash(node);
    std::fs::rename(&hidden, &tables).unwrap();

    let node = start(dir.path(), 3);
    assert_eq!((node.lsm.tree_map().count, node.lsm.merkle_trees().unwrap().total().keys), (8, 80));
    for n in 0..80 {
        let name = format!("key {n}");
        let partition = node.ring.partition(&key(&name));
        let verified = node.lsm.tree_of(partition).verify_partition(node.ring, partition).unwrap();
        assert_eq!(verified.stored, verified.computed);
        assert!(matches!(outcome(&node, with_id(n)), Ok(Reply::Write(retry)) if retry.deduplicated));
        assert_eq!(values(&node, &name), ["second"]);
    }
    node.stop().unwrap();
}

#[test]
fn operation_ids_survive_repeated_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let operation = Some(OperationId::new("op-1").unwrap());
    let request = Request::Put(Put { operation, ..fixtures::put(key("a"), "1") });
    let node = start(dir.path(), 1);
    let Ok(Reply::Write(first)) = outcome(&node, request.clone()) else { panic!("the put failed") };
    crash(node);
    for _ in 0..2 {
        let node = start(dir.path(), 1);
        let Ok(Reply::Write(retry)) = outcome(&node, request.clone()) else { panic!("the retry failed") };
        assert!(retry.deduplicated);
        assert_eq!(retry.dot, first.dot);
        crash(node);
    }
}

#[test]
fn disk_delay_file_slows_wal_writes() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), Clock::start());
    let delay = dir.path().join("delay");
    let node = start_with(&NodeConfig { disk_delay: Some(delay.clone()), ..config(&dir.path().join("node"), 1) });
    put(&node, "a", "1");
    std::fs::write(&delay, "200").unwrap();
    let started_at = clock.instant();
    put(&node, "a", "2");
    assert!(Duration::from_millis(200) <= clock.instant().since(started_at));
    node.stop().unwrap();
}

#[test]
fn listing_merges_lsm_tree_and_memtable() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2);
    for i in 0..40 {
        put(&node, &format!("old {i:02}"), "x");
    }
    for i in 0..3 {
        put(&node, &format!("other {i}"), "x");
    }
    block_on(node.handle().checkpoint()).unwrap();
    for i in (0..40).step_by(4) {
        delete(&node, &format!("old {i:02}"));
    }
    for i in 40..50 {
        put(&node, &format!("old {i:02}"), "x");
    }

    let expected: BTreeSet<Key> =
        (0..50).filter(|n| *n >= 40 || n % 4 != 0).map(|n| key(&format!("old {n:02}"))).collect();
    for limit in [1, 3, 7, 1_000] {
        let listed = list(&node, "old ", limit);
        assert_eq!(listed.len(), expected.len(), "{limit} keys per page");
        assert_eq!(listed.into_iter().collect::<BTreeSet<_>>(), expected);
    }
    assert_eq!(list(&node, "", 10).len(), expected.len() + 3);
    assert_eq!(list(&node, "none", 10).len(), 0);
    node.stop().unwrap();
}

#[test]
fn checkpoint_flushes_to_the_lsm_tree() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1);
    put(&node, "a", "1");
    block_on(node.handle().checkpoint()).unwrap();
    assert!(node.lsm.get(&PartitionKey::of(node.ring, &key("a"))).unwrap().is_some());
    node.stop().unwrap();

    let node = start(dir.path(), 1);
    assert_eq!(values(&node, "a"), ["1"], "read from the tree");
    node.stop().unwrap();
}

#[test]
fn pipelined_requests_complete_under_backpressure() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1);
    put(&node, "large", &"x".repeat(64 * 1024));
    let mut client = connect(&node);

    let get = || ClientRequest::Single(Request::Get(Get::new(key("large"))));
    client.send((1..=100).map(|id| (id, get())));
    let completed: Vec<u64> = (1..=100).map_while(|_| Some(client.read_response()?.0)).collect();

    assert_eq!(completed, (1..=100).collect::<Vec<_>>());
    node.stop().unwrap();
}

#[test]
fn concurrent_cache_misses_respect_response_memory() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig { memory: 96 * 1024 * 1024, ..config(dir.path(), 1) };
    let names: Vec<String> = (0..8).map(|n| format!("large {n}")).collect();
    let value = "x".repeat(8 * 1024 * 1024);
    let node = start_with(&config);
    for name in &names {
        put(&node, name, &value);
        // Flush now, or on a slow disk the memtable would have no space for the next value.
        block_on(node.handle().checkpoint()).unwrap();
    }
    node.stop().unwrap();

    let node = start_with(&config);
    let (mut client, mut other) = (connect(&node), connect(&node));
    let get = |name: &String| ClientRequest::Single(with_max_timeout(Request::Get(Get::new(key(name)))));
    client.send((1..).zip(names.iter().map(get)).chain([(100, ClientRequest::Ping)]));
    assert_eq!(client.read_response(), Some((100, ClientResponse::Pong)), "the ping overtakes the cache misses");

    // Cache misses are served in order. So once the other client has its response, all values have been read from disk
    // while the first client has consumed none.
    other.send([(1, get(&names[7]))]);
    assert!(other.read_response().is_some());
    let responses: Vec<ClientResponse> = names.iter().map_while(|_| Some(client.read_response()?.1)).collect();
    let found =
        responses.iter().filter(|response| matches!(response, ClientResponse::Single(Ok(Reply::Read(_))))).count();
    let rejected = responses
        .iter()
        .filter(|response| matches!(response, ClientResponse::Single(Err(ServerError::Overloaded { .. }))))
        .count();
    assert!(found >= 1 && rejected >= 1 && found + rejected == names.len(), "{found} found, {rejected} rejected");

    client.send([(9, get(&names[7]))]);
    assert!(matches!(client.read_response(), Some((9, ClientResponse::Single(Ok(_))))), "the memory is free again");
    node.stop().unwrap();
}

#[test]
fn slow_readers_do_not_block_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_with(&NodeConfig { memory: 96 * 1024 * 1024, ..config(dir.path(), 1) });
    put(&node, "large", &"x".repeat(10 * 1024 * 1024));
    put(&node, "small", "x");
    let get = |name: &str| ClientRequest::Single(Request::Get(Get::new(key(name))));

    let mut slow: Vec<TestSocket> = (0..4).map(|_| connect(&node)).collect();
    for client in &mut slow {
        client.send([(1, get("large"))]);
        assert_eq!(client.socket.peek(&mut [0]).unwrap(), 1, "the response has started");
    }

    let mut other = connect(&node);
    other.send([(1, get("small")), (2, get("large"))]);
    assert!(matches!(other.read_response(), Some((1, ClientResponse::Single(Ok(_))))));
    let response = other.read_response();
    assert!(matches!(response, Some((2, ClientResponse::Single(Err(ServerError::Overloaded { .. }))))));

    let heartbeats = Arc::clone(&node.heartbeats);
    let begun_ms = heartbeats.uptime_ms();
    let mut found = false;
    while !found && heartbeats.uptime_ms() - begun_ms < 20_000 {
        other.send([(3, get("large"))]);
        found = matches!(other.read_response(), Some((3, ClientResponse::Single(Ok(_)))));
    }
    assert!(found, "slow readers time out and release their memory");
    drop(slow);
    node.stop().unwrap();
}

#[test]
fn request_id_zero_closes_the_connection() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1);
    let mut client = connect(&node);

    client.send([(7, ClientRequest::Ping), (0, ClientRequest::Ping)]);

    assert_eq!(client.read_response(), Some((7, ClientResponse::Pong)));
    assert!(matches!(client.read_response(), Some((0, ClientResponse::Single(Err(ServerError::Malformed { .. }))))));
    assert!(client.is_closed(), "no request in flight keeps the connection open");
    node.stop().unwrap();
}
