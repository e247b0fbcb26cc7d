//! Clients that work during a test, and functions that write many keys.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

use sloop_checker::consistency::Violation;
use sloop_client::{Client, ClientConfig, Key};
use sloop_cluster::clients;
use sloop_cluster::clients::ClientGroup;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::settings::{seed, setting};

/// Deadline of a request, retries included.
const DEADLINE: Duration = Duration::from_secs(10);

/// Deletes in flight.
const DELETES: usize = 16;

/// The history of all clients of one cluster.
pub(super) struct Record(clients::HistoryRecorder);

impl Default for Record {
    fn default() -> Record {
        Record(clients::HistoryRecorder::new(seed()))
    }
}

impl Record {
    /// Writes `keys` keys that no client changes later, with values of this size.
    pub(super) fn fill(&mut self, nodes: &[SocketAddr], keys: u64, bytes: u64) {
        runtime().block_on(self.0.preload(nodes, keys, usize::try_from(bytes).unwrap())).unwrap();
        let tally = self.0.counts();
        assert_eq!(tally.failed + tally.unknown, 0, "every write succeeds without faults: {:?}", tally.first_error);
    }

    /// Starts clients that use these nodes. They skip nodes that do not respond.
    pub(super) fn start_clients(&mut self, nodes: &[SocketAddr]) -> ClientGroup {
        let clients = u32::try_from(setting("SLOOP_TEST_CLIENTS", 3)).unwrap();
        self.0.start_clients(nodes, clients).unwrap()
    }

    /// Stops these clients, and adds their history.
    pub(super) fn add(&mut self, clients: ClientGroup) {
        self.0.stop(clients).unwrap();
    }

    /// Asserts that every request so far has succeeded, if necessary after retries.
    pub(super) fn assert_none_failed(&self) {
        let tally = self.0.counts();
        assert_eq!(
            tally.failed + tally.unknown,
            0,
            "seed {}, of {} calls: {:?}",
            seed(),
            tally.total(),
            tally.first_error
        );
    }

    /// Reads all keys with R 2 through each of these nodes, and checks the whole history. The cluster must be at rest,
    /// so that no acknowledged write may be missing, even if only fallbacks had acknowledged it.
    pub(super) fn check(mut self, what: &str, nodes: &[SocketAddr]) {
        let read = runtime().block_on(self.0.read_all(nodes));
        read.unwrap_or_else(|unread| panic!("{what}, seed {}: {unread}", seed()));
        self.0.collect().unwrap();
        let broken = self.0.check();
        broken.iter().for_each(|violation| println!("{}", self.show(violation)));
        assert!(broken.is_empty(), "{what}, seed {}: {}, {} violations", seed(), broken[0], broken.len());
        let tally = self.0.counts();
        assert!(tally.invalid_responses.is_empty(), "{what}, seed {}: {:?}", seed(), tally.invalid_responses);
        let (calls, written, failed) = (tally.total(), tally.writes, tally.failed + tally.unknown);
        println!("{what}: {calls} calls, {written} writes acknowledged, no violation");
        println!("  {failed} requests failed or have an unknown outcome, the first: {:?}", tally.first_error);
    }

    /// Describes a violation and the operations that matter, one on each line.
    fn show(&self, violation: &Violation) -> String {
        let operations = violation.operations(self.0.history()).into_iter();
        operations.fold(violation.to_string(), |lines, operation| format!("{lines}\n  {operation:?}"))
    }
}

/// Keys in one batch.
const BATCH: u64 = 200;

/// Writes many keys as fast as possible, without a history.
pub(super) async fn put_all(nodes: &[SocketAddr], keys: Range<u64>, name: impl Fn(u64) -> String, bytes: usize) {
    let client = connect(nodes).await;
    for first in keys.clone().step_by(usize::try_from(BATCH).unwrap()) {
        let batch = (first..keys.end.min(first + BATCH)).map(|key| (name(key), format!("{key:bytes$}")));
        for written in client.put_many(batch).await {
            written.unwrap_or_else(|error| panic!("seed {}: a key from {first} on: {error}", seed()));
        }
    }
}

/// Deletes many keys, some at a time.
pub(super) async fn delete_all(nodes: &[SocketAddr], keys: Range<u64>, name: impl Fn(u64) -> String) {
    let client = connect(nodes).await;
    let mut deletes = JoinSet::new();
    for key in keys {
        let (client, name) = (client.clone(), name(key));
        deletes.spawn(async move {
            client.delete(&name).await.unwrap_or_else(|error| panic!("seed {}: {name}: {error}", seed()));
        });
        if deletes.len() == DELETES {
            deletes.join_next().await.expect("a delete is in flight").unwrap();
        }
    }
    deletes.join_all().await;
}

async fn connect(nodes: &[SocketAddr]) -> Client {
    let mut options = ClientConfig::new(nodes.iter().map(SocketAddr::to_string).collect::<Vec<_>>());
    options.deadline = DEADLINE;
    options.connect().await.expect("a ready node accepts connections")
}

pub(super) fn runtime() -> Runtime {
    clients::runtime().unwrap()
}

pub(super) fn still_key(number: u64) -> Key {
    clients::preloaded_key(number)
}
