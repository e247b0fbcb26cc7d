//! A recorded workload for crash tests of a single node.
//!
//! Most clients write a few hot keys: without a context, with one, or as siblings. The others write large values in
//! batches, so that the node flushes memtables and recycles WAL segments. Half of the clients use operation ids.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use sloop_checker::{Action, History, Operation, Outcome, Timestamp, Violation, check_key};
use sloop_client::{Error, Key, ServerError, Value, WriteMode};
use sloop_harness::clients::{ClientGroup, Workload};
use sloop_harness::worker::{SINGLE_NODE, Worker, WriteContext};
use sloop_loadgen::workload::Rng;

use crate::machine::runtime;
use crate::recorder::Recorder;
use crate::settings::seed;

/// Number of concurrent clients, each with its own connection.
pub(super) const CLIENTS: u64 = 16;
/// Number of those clients that write in batches.
const BULK_CLIENTS: u64 = 4;

const HOT_KEYS: usize = 6;
const BULK_KEYS: usize = 160;
const BATCH_KEYS: usize = 8;
const BULK_VALUE_BYTES: usize = 100_000;

/// Starts the clients on one generation of keys. Returns them with a counter of the requests that time out.
pub(super) fn start_clients(
    recorder: &mut Recorder,
    node: SocketAddr,
    generation: u32,
    timeout: Duration,
) -> (ClientGroup, Arc<AtomicU64>) {
    let timeouts = Arc::new(AtomicU64::new(0));
    let mut clients = vec![];
    for i in 0..CLIENTS {
        let mut worker = new_worker(recorder, node, timeout);
        worker.config.operation_ids = i.is_multiple_of(2);
        let is_bulk = i < BULK_CLIENTS;
        let keys = if is_bulk { bulk_keys(generation).collect() } else { hot_keys(generation).collect() };
        clients.push((worker, Client { is_bulk, keys, last_context: None, timeouts: Arc::clone(&timeouts) }));
    }
    (ClientGroup::spawn(&[node], clients, None).unwrap(), timeouts)
}

/// Writes one small value to each hot key of one generation.
pub(super) fn write_hot_keys(recorder: &mut Recorder, node: SocketAddr, generation: u32) {
    let mut worker = new_worker(recorder, node, Duration::from_secs(30));
    runtime().block_on(async move {
        for key in hot_keys(generation) {
            let value = unique_value(&worker, 0, 100);
            worker.write(&key, Some(value), WriteContext::BLIND).await.expect("a running node accepts writes");
        }
    });
    recorder.collect().unwrap();
}

/// Reads all keys of one generation, with a get and as local versions.
pub(super) fn read_all(recorder: &mut Recorder, node: SocketAddr, generation: u32) {
    let mut worker = new_worker(recorder, node, Duration::from_secs(30));
    runtime().block_on(async move {
        for key in hot_keys(generation).chain(bulk_keys(generation)) {
            worker.read(&key).await.expect("a running node serves reads");
            worker.read_local_versions(&key).await.expect("a running node serves reads");
        }
    });
    recorder.collect().unwrap();
}

/// Asserts that the history passes [`check`], and has no unexpected errors.
pub(super) fn verify(recorder: &Recorder) {
    let counts = recorder.counts();
    println!("{} operations, {} acknowledged writes, seed {}", counts.total(), counts.writes, seed());
    let mut failures = counts.invalid_responses.clone();
    for violation in check(recorder.history()) {
        failures.push(violation.to_string());
        failures.extend(violation.operations.iter().map(|operation| format!("  {operation}")));
    }
    assert!(failures.is_empty(), "seed {}:\n{}", seed(), failures.join("\n"));
}

/// Checks the history of a single node.
pub(super) fn check(history: &History) -> Vec<Violation> {
    let keys = history.keys();
    keys.flat_map(|(key, operations)| check_key(key, &acknowledge_returned(operations), &history.timeline)).collect()
}

/// Treats a put with an unknown outcome as acknowledged once a read has returned it, because a single node returns only
/// durable values.
fn acknowledge_returned(operations: &[Operation]) -> Vec<Operation> {
    let mut returned_at: BTreeMap<&Value, Timestamp> = BTreeMap::new();
    for read in operations {
        let Outcome::Read { values, .. } = &read.outcome else { continue };
        for value in values {
            let earliest = returned_at.entry(value).or_insert(read.end);
            *earliest = read.end.min(*earliest);
        }
    }
    let mut amended = operations.to_vec();
    for put in &mut amended {
        if let (Action::Write { value: Some(value), .. }, Outcome::Unknown) = (&put.action, &put.outcome)
            && let Some(&time) = returned_at.get(value)
        {
            put.end = time;
            put.outcome = Outcome::Written { level: SINGLE_NODE, retried: true };
        }
    }
    amended
}

fn new_worker(recorder: &mut Recorder, node: SocketAddr, timeout: Duration) -> Worker {
    let mut worker = recorder.worker(&[node]);
    worker.config.routing = true;
    worker.config.deadline = timeout;
    worker.config.connect_timeout = Duration::from_secs(30);
    worker.fingerprint = fingerprint;
    worker
}

fn hot_keys(generation: u32) -> impl Iterator<Item = Key> {
    (0..HOT_KEYS).map(move |i| Key::new(format!("key-{generation}-{i}")).unwrap())
}

fn bulk_keys(generation: u32) -> impl Iterator<Item = Key> {
    (0..BULK_KEYS).map(move |i| Key::new(format!("bulk-{generation}-{i}")).unwrap())
}

/// Reduces a value to its unique prefix, length and checksum, because the values of all rounds do not fit in memory.
fn fingerprint(value: &Value) -> Value {
    let bytes = value.as_bytes();
    let prefix = &bytes[..bytes.len().min(24)];
    Value::new([prefix, format!(" {} {:08x}", bytes.len(), crc32c::crc32c(bytes)).as_bytes()].concat()).unwrap()
}

/// Creates a unique value of about `bytes` bytes for the write at `index` of the worker's next batch.
fn unique_value(worker: &Worker, index: usize, bytes: usize) -> Value {
    let id = format!("{}/{index}/", worker.unique_id());
    Value::new(id.repeat(1 + bytes / id.len())).unwrap()
}

/// Chooses the size of a value: mostly small, sometimes large.
fn random_size(rng: &mut Rng) -> usize {
    match rng.below(40) {
        0 => 300_000 + rng.index(700_000),
        1..3 => 60_000,
        3..8 => 5_000,
        _ => rng.index(200),
    }
}

/// A client that sends requests until its node is gone.
struct Client {
    is_bulk: bool,
    keys: Vec<Key>,
    /// The key and the context of the last response, unless that context is empty.
    last_context: Option<(Key, WriteContext)>,
    timeouts: Arc<AtomicU64>,
}

impl Workload for Client {
    async fn step(&mut self, worker: &mut Worker) -> ControlFlow<()> {
        let errors = if self.is_bulk {
            self.send_batch(worker).await
        } else {
            Vec::from_iter(self.send_request(worker).await.err())
        };
        let mut next = ControlFlow::Continue(());
        for error in errors {
            match error {
                Error::Connection { .. } => next = ControlFlow::Break(()),
                Error::Deadline { .. }
                | Error::Server(ServerError::QuorumNotMet { .. } | ServerError::TooLate { .. }) => {
                    self.timeouts.fetch_add(1, Ordering::Relaxed);
                }
                Error::Server(
                    ServerError::Overloaded { .. } | ServerError::ShuttingDown | ServerError::VersionLimit(_),
                ) => {}
                error => worker.report_invalid_response(error.to_string()),
            }
        }
        next
    }
}

impl Client {
    fn random_key(&self, rng: &mut Rng) -> Key {
        self.keys[rng.index(self.keys.len())].clone()
    }

    async fn send_request(&mut self, worker: &mut Worker) -> Result<(), Error> {
        let key = self.random_key(&mut worker.rng);
        let context = match (&self.last_context, worker.rng.below(4)) {
            (Some((last_key, context)), 0..3) if *last_key == key => context.clone(),
            (_, 0) => WriteContext::SIBLING,
            _ => WriteContext::BLIND,
        };
        let context = match worker.rng.below(10) {
            0..3 => worker.read(&key).await?.1,
            3 => worker.read_local_versions(&key).await?,
            // A delete must replace something, so it cannot be written as a sibling.
            4..6 if context == WriteContext::SIBLING => worker.write(&key, None, WriteContext::BLIND).await?.1,
            4..6 => worker.write(&key, None, context).await?.1,
            _ => {
                let bytes = random_size(&mut worker.rng);
                worker.write(&key, Some(unique_value(worker, 0, bytes)), context).await?.1
            }
        };
        self.last_context = match &context.mode {
            WriteMode::Context(bytes) if !bytes.is_empty() => Some((key, context)),
            _ => None,
        };
        Ok(())
    }

    async fn send_batch(&self, worker: &mut Worker) -> Vec<Error> {
        let keys: Vec<Key> = (0..BATCH_KEYS).map(|_| self.random_key(&mut worker.rng)).collect();
        if worker.rng.below(4) == 0 {
            return worker.read_batch(&keys).await;
        }
        let values = (0..BATCH_KEYS).map(|i| unique_value(worker, i, BULK_VALUE_BYTES));
        let entries: Vec<_> = keys.into_iter().zip(values).collect();
        worker.write_batch(&entries).await
    }
}
