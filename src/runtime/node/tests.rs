//! Tests of whole nodes in this process, on real files.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use metrics::NoopRecorder;
use sloop_protocol::limits;
use sloop_protocol::repair::RepairOrder;
use sloop_store::PartitionKey;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::limits::{DEFAULT_PARTITIONS, MAX_TIMEOUT};
use sloop_wire::message::{
    ClientRequest, ClientResponse, Delete, Get, ListKeys, Outcome, Put, ReadResult, Reply, Request, RequestOptions,
    ServerError, WriteMode,
};
use sloop_wire::pager::{Cursor, Pager};
use sloop_wire::types::{OperationId, Value};
use sloop_wire::{CorrelationId, Frame, decode_response, encode_request, next_frame};

use super::*;
use crate::fixtures::{accepted, no_auth};
use crate::node::recovery::new_cluster;

fn config(data_dir: &Path, cores: u16) -> NodeConfig {
    NodeConfig {
        name: "node-a".to_owned(),
        data_dir: data_dir.to_owned(),
        bootstrap: new_cluster(),
        cores,
        pin: false,
        io_backend: None,
        memory: 512 * 1024 * 1024,
        authenticator: no_auth(),
        idle_timeout: Duration::from_secs(60),
        background_rate: limits::BACKGROUND_BYTES_PER_SECOND,
        latency_objective: limits::LATENCY_OBJECTIVE,
        scrub_interval: None,
        anti_entropy_interval: limits::ANTI_ENTROPY_INTERVAL,
        repair_order: RepairOrder::Urgency,
        keeps_hints: true,
        disk_delay: None,
        hedge_percent: limits::DEFAULT_HEDGE_PERCENT,
        tombstone_grace: limits::TOMBSTONE_GRACE,
    }
}

fn start(data_dir: &Path, cores: u16) -> Node {
    Node::start(&config(data_dir, cores), |core| WorkerMetrics::new(Arc::new(NoopRecorder), core)).unwrap()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Gives a request the maximum timeout, because an fsync on a busy disk can exceed the default.
fn with_max_deadline(mut request: Request) -> Request {
    if let Some(terms) = request.options_mut() {
        terms.timeout_ms = u32::try_from(MAX_TIMEOUT.as_millis()).unwrap();
    }
    request
}

fn outcome(node: &Node, request: Request) -> Outcome {
    block_on(node.handle().request(with_max_deadline(request)))
}

fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

fn put_as(name: &str, value: &str, operation: Option<&str>) -> Request {
    Request::Put(Put {
        key: key(name),
        value: Value::new(value.to_owned()).unwrap(),
        mode: WriteMode::Blind,
        operation: operation.map(|id| OperationId::new(id).unwrap()),
        options: RequestOptions::default(),
    })
}

fn put(node: &Node, name: &str, value: &str) {
    let outcome = outcome(node, put_as(name, value, None));
    assert!(matches!(outcome, Ok(Reply::Write(_))), "{outcome:?}");
}

fn delete(node: &Node, name: &str) {
    let terms = RequestOptions::default();
    let request = Request::Delete(Delete { key: key(name), mode: WriteMode::Blind, operation: None, options: terms });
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
    let mut walk = Pager::new(Cursor::start(Ring::new(DEFAULT_PARTITIONS), prefix.as_bytes()));
    let mut all = Vec::new();
    while walk.cursor().partition().is_some() {
        while let Some((partition, after)) = walk.next_request() {
            let request =
                ListKeys { partition, prefix: prefix.into(), after, limit, options: RequestOptions::default() };
            match outcome(node, Request::ListKeys(request)) {
                Ok(Reply::Keys(page)) => walk.on_result(partition, Ok::<_, ServerError>(page)),
                other => panic!("{other:?}"),
            }
        }
        while let Some(Ok(page)) = walk.take() {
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
    let page =
        ListKeys { partition, prefix: "{tag}".into(), after: None, limit: 1_000, options: RequestOptions::default() };
    let outcomes = block_on(async {
        let mut pages = tokio::task::JoinSet::new();
        for _ in 0..4 * limits::MAX_SCANS_IN_FLIGHT {
            let (door, request) = (node.handle(), with_max_deadline(Request::ListKeys(page.clone())));
            pages.spawn(async move { door.request(request).await });
        }
        pages.join_all().await
    });
    assert_eq!(outcomes.iter().find(|outcome| outcome.is_err()), None);
    node.stop().unwrap();
}

/// A client after its handshake, on core 0.
struct Client {
    socket: TcpStream,
    read: BytesMut,
}

impl Client {
    fn connect(node: &Node) -> Client {
        let (client, arrival) = accepted();
        node.handle().register_connection(arrival).unwrap();
        Client { socket: client, read: BytesMut::new() }
    }

    /// Sends all requests at once, under these ids.
    fn send(&mut self, calls: impl IntoIterator<Item = (u64, ClientRequest)>) {
        let mut out = BytesMut::new();
        calls.into_iter().for_each(|(id, call)| encode_request(&mut out, CorrelationId(id), &call).unwrap());
        self.socket.write_all(&out).unwrap();
    }

    /// The next response; `None` if the node has closed the connection.
    fn receive(&mut self) -> Option<(u64, ClientResponse)> {
        loop {
            let read = |frame: Frame<'_>| (frame.id.0, decode_response(frame).unwrap());
            if let Some(received) = next_frame(&mut self.read, MAX_RESPONSE_FRAME_BYTES, read).unwrap() {
                return Some(received);
            }
            let mut bytes = [0; 64 * 1024];
            match self.socket.read(&mut bytes).expect("the node answers or closes") {
                0 => return None,
                read => self.read.extend_from_slice(&bytes[..read]),
            }
        }
    }
}

/// Stops the node as if its process had crashed: no clean shutdown is recorded, but the page cache survives.
fn crash(node: Node) {
    for inbox in &node.inboxes {
        inbox.send(WorkerMessage::Drain).unwrap();
        inbox.send(WorkerMessage::Exit).unwrap();
    }
    for executor in node.workers {
        executor.join().unwrap().unwrap();
    }
    for jobs in &node.jobs {
        jobs.send(IoJob::Exit).unwrap();
    }
    for storekeeper in node.io_threads {
        storekeeper.join().unwrap();
    }
    node.maintenance.stop();
}

#[test]
fn acknowledged_writes_survive_restarts_and_core_changes() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2);
    (0..50).for_each(|n| put(&node, &format!("key {n}"), &format!("first {n}")));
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
fn operation_ids_survive_repeated_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let request = put_as("a", "1", Some("op-1"));
    let node = start(dir.path(), 1);
    let Ok(Reply::Write(first)) = outcome(&node, request.clone()) else { panic!("it is written") };
    crash(node);
    for _ in 0..2 {
        let node = start(dir.path(), 1);
        let Ok(Reply::Write(retry)) = outcome(&node, request.clone()) else { panic!("it is answered") };
        assert!(retry.deduplicated);
        assert_eq!(retry.dot, first.dot);
        crash(node);
    }
}

#[test]
fn disk_delay_file_slows_wal_writes() {
    let (dir, clock) = (tempfile::tempdir().unwrap(), Clock::start());
    let delay = dir.path().join("delay");
    let config = NodeConfig { disk_delay: Some(delay.clone()), ..config(&dir.path().join("node"), 1) };
    let node = Node::start(&config, |core| WorkerMetrics::new(Arc::new(NoopRecorder), core)).unwrap();
    put(&node, "a", "1");
    std::fs::write(&delay, "200").unwrap();
    let begun = clock.instant();
    put(&node, "a", "2");
    assert!(Duration::from_millis(200) <= clock.instant().since(begun));
    node.stop().unwrap();
}

#[test]
fn listing_merges_lsm_tree_and_memtable() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 2);
    (0..40).for_each(|n| put(&node, &format!("old {n:02}"), "x"));
    (0..3).for_each(|n| put(&node, &format!("other {n}"), "x"));
    block_on(node.handle().checkpoint()).unwrap();
    (0..40).step_by(4).for_each(|n| delete(&node, &format!("old {n:02}")));
    (40..50).for_each(|n| put(&node, &format!("old {n:02}"), "x"));

    let expected: std::collections::BTreeSet<Key> =
        (0..50).filter(|n| *n >= 40 || n % 4 != 0).map(|n| key(&format!("old {n:02}"))).collect();
    for limit in [1, 3, 7, 1_000] {
        let listed = list(&node, "old ", limit);
        assert_eq!(listed.len(), expected.len(), "each key once, {limit} a page");
        assert_eq!(listed.into_iter().collect::<std::collections::BTreeSet<_>>(), expected);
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
    let place = PartitionKey::of(node.ring(), &key("a"));
    assert!(node.lsm().get(&place).unwrap().is_some());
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
    let mut client = Client::connect(&node);

    let get = || ClientRequest::Single(Request::Get(Get::new(key("large"))));
    client.send((1..=100).map(|id| (id, get())));
    let answered: Vec<u64> = (1..=100).map_while(|_| Some(client.receive()?.0)).collect();

    assert_eq!(answered, (1..=100).collect::<Vec<_>>());
    node.stop().unwrap();
}

#[test]
fn concurrent_cache_misses_respect_response_memory() {
    let dir = tempfile::tempdir().unwrap();
    let small = || {
        let config = NodeConfig { memory: 96 * 1024 * 1024, ..config(dir.path(), 1) };
        Node::start(&config, |core| WorkerMetrics::new(Arc::new(NoopRecorder), core)).unwrap()
    };
    let names: Vec<String> = (0..8).map(|n| format!("large {n}")).collect();
    let value = "x".repeat(8 * 1024 * 1024);
    let node = small();
    for name in &names {
        put(&node, name, &value);
        // Otherwise, on a slow disk, the memtable has no space for the next value.
        block_on(node.handle().checkpoint()).unwrap();
    }
    node.stop().unwrap();

    let node = small();
    let (mut client, mut other) = (Client::connect(&node), Client::connect(&node));
    let get = |name: &String| ClientRequest::Single(with_max_deadline(Request::Get(Get::new(key(name)))));
    client.send((1..).zip(names.iter().map(get)).chain([(100, ClientRequest::Ping)]));
    assert_eq!(client.receive(), Some((100, ClientResponse::Pong)), "all are asked, and nothing was read yet");

    // Cache misses are served in order. So once the other client has its response, all values have been read from disk
    // while the first client has consumed none.
    other.send([(1, get(&names[7]))]);
    assert!(other.receive().is_some());
    let answers: Vec<ClientResponse> = names.iter().map_while(|_| Some(client.receive()?.1)).collect();
    let found = answers.iter().filter(|answer| matches!(answer, ClientResponse::Single(Ok(Reply::Read(_))))).count();
    let refused = answers
        .iter()
        .filter(|answer| matches!(answer, ClientResponse::Single(Err(ServerError::Overloaded { .. }))))
        .count();
    assert!(found >= 1 && refused >= 1 && found + refused == names.len(), "{found} found, {refused} refused");

    client.send([(9, get(&names[7]))]);
    assert!(matches!(client.receive(), Some((9, ClientResponse::Single(Ok(_))))), "there is room again");
    node.stop().unwrap();
}

#[test]
fn slow_readers_do_not_block_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let config = NodeConfig { memory: 96 * 1024 * 1024, ..config(dir.path(), 1) };
    let node = Node::start(&config, |core| WorkerMetrics::new(Arc::new(NoopRecorder), core)).unwrap();
    put(&node, "large", &"x".repeat(10 * 1024 * 1024));
    put(&node, "small", "x");
    let get = |name: &str| ClientRequest::Single(Request::Get(Get::new(key(name))));

    let mut slow: Vec<Client> = (0..4).map(|_| Client::connect(&node)).collect();
    for client in &mut slow {
        client.send([(1, get("large"))]);
        assert_eq!(client.socket.peek(&mut [0]).unwrap(), 1, "the answer has begun");
    }

    let mut other = Client::connect(&node);
    other.send([(1, get("small")), (2, get("large"))]);
    assert!(matches!(other.receive(), Some((1, ClientResponse::Single(Ok(_))))));
    assert!(
        matches!(other.receive(), Some((2, ClientResponse::Single(Err(ServerError::Overloaded { .. }))))),
        "it finds no room"
    );

    let heartbeats = node.heartbeats();
    let begun_ms = heartbeats.uptime_ms();
    let mut found = false;
    while !found && heartbeats.uptime_ms() - begun_ms < 20_000 {
        other.send([(3, get("large"))]);
        found = matches!(other.receive(), Some((3, ClientResponse::Single(Ok(_)))));
    }
    assert!(found, "who reads nothing makes room soon");
    drop(slow);
    node.stop().unwrap();
}

#[test]
fn request_id_zero_closes_the_connection() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1);
    let mut client = Client::connect(&node);

    client.send([(7, ClientRequest::Ping), (0, ClientRequest::Ping)]);

    assert_eq!(client.receive(), Some((7, ClientResponse::Pong)));
    assert!(matches!(client.receive(), Some((0, ClientResponse::Single(Err(ServerError::Malformed { .. }))))));
    assert_eq!(client.receive(), None, "nothing is under way, so nothing keeps it open");
    node.stop().unwrap();
}
