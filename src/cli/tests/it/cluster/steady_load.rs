//! Clients that read and write their own keys at a steady rate, and record all replies.
//!
//! The latency of a request counts from the time at which it was due, so that a slow request does not hide the delay of
//! the next ones. Each key has one writer, which uses the context of its last write. So the key never has siblings. A
//! write without an acknowledgement may still take effect at any time, so no client writes its key again. The same
//! holds for a write that may have been sent twice: its first try could become a sibling of later writes.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use sloop_client::{Client, ClientConfig, Entry, Error, Value, VersionList, WriteMode, WriteResult};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::sleep_until;

use super::now;
use crate::harness::{TIMEOUT, eventually, eventually_within};
use crate::settings::{Dice, seed, setting};

/// Time between two requests of a client.
const PAUSE: Duration = Duration::from_millis(20);

/// Deadline of a request, retries included. A busy machine must not exceed it.
const DEADLINE: Duration = Duration::from_secs(10);

/// A write that took longer may have been sent to a second node.
const TRIED_ONCE: Duration = Duration::from_millis(400);

/// Number of keys that a client writes in turn.
const KEYS: usize = 40;

/// Clients that work on a separate thread.
pub(super) struct Load {
    is_over: Arc<AtomicBool>,
    /// Number of requests that the fastest client has completed.
    progress: Arc<AtomicUsize>,
    thread: JoinHandle<Vec<Worker>>,
}

impl Load {
    /// Starts clients, spread over the nodes. A client whose request fails continues with the next node.
    #[expect(clippy::disallowed_methods, reason = "clients work during the test")]
    pub(super) fn begin(nodes: &[SocketAddr]) -> Load {
        let clients = usize::try_from(setting("SLOOP_TEST_CLIENTS", 6)).unwrap();
        let (is_over, mut dice) = (Arc::new(AtomicBool::new(false)), Dice(seed()));
        let workers: Vec<_> = (0..clients).map(|number| (number, dice.split())).collect();
        let (until, nodes) = (Arc::clone(&is_over), nodes.to_vec());
        let progress = Arc::new(AtomicUsize::new(0));
        let shared_progress = Arc::clone(&progress);
        let thread = std::thread::spawn(move || {
            runtime().block_on(async {
                let mut tasks = JoinSet::new();
                for (number, dice) in workers {
                    let (nodes, until) = (nodes.clone(), Arc::clone(&until));
                    let progress = Arc::clone(&shared_progress);
                    tasks.spawn(async move { Worker::new(number, nodes, dice).await.work(&until, &progress).await });
                }
                tasks.join_all().await
            })
        });
        Load { is_over, progress, thread }
    }

    /// Waits until a client has completed as many requests as fall due in `time`. A busy machine takes longer, but does
    /// the same work.
    pub(super) fn run_for(&self, time: Duration) {
        let requests = usize::try_from(time.as_millis() / PAUSE.as_millis()).unwrap();
        let goal = self.progress.load(Ordering::Relaxed) + requests;
        eventually_within(time + TIMEOUT, "the clients make progress", || {
            self.progress.load(Ordering::Relaxed) >= goal
        });
    }

    /// Stops the clients after their present requests.
    pub(super) fn end(self) -> Record {
        self.is_over.store(true, Ordering::Relaxed);
        Record { workers: self.thread.join().unwrap() }
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// A request that has ended.
struct Request {
    due: Instant,
    took: Duration,
    /// The node of the client.
    node: usize,
    /// Description of the request.
    what: String,
    failed: Option<String>,
}

/// The expected state of a key.
#[derive(Default)]
struct KeyState {
    context: Option<Bytes>,
    /// The value of the last acknowledged write; `None` after a delete.
    acked: Option<String>,
    /// Whether W owners have acknowledged that write, so that every read must show it.
    must_be_shown: bool,
    /// The value of a later write whose outcome is unknown; `Some(None)` for a delete.
    unknown: Option<Option<String>>,
}

/// The next request.
struct Choice {
    kind: Kind,
    name: String,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Get,
    Put,
    Delete,
}

struct Worker {
    number: usize,
    nodes: Vec<SocketAddr>,
    node: usize,
    client: Client,
    dice: Dice,
    keys: BTreeMap<String, KeyState>,
    /// Keys that the client still writes.
    live: Vec<String>,
    writes: u32,
    calls: Vec<Request>,
    broken: Vec<String>,
}

impl Worker {
    async fn new(number: usize, nodes: Vec<SocketAddr>, dice: Dice) -> Worker {
        let node = number % nodes.len();
        let client = connect(&nodes, node).await;
        let (keys, live, calls, broken) = (BTreeMap::new(), vec![], vec![], vec![]);
        Worker { number, nodes, node, client, dice, keys, live, writes: 0, calls, broken }
    }

    async fn work(mut self, until: &AtomicBool, progress: &AtomicUsize) -> Worker {
        let mut due = now();
        while !until.load(Ordering::Relaxed) {
            sleep_until(due.into()).await;
            let (node, choice) = (self.node, self.choose());
            let what = format!("{:?} {} by n{node}", choice.kind, choice.name);
            let failed = self.call(choice).await.err().map(|error| error.to_string());
            let is_over = failed.is_some();
            self.calls.push(Request { due, took: due.elapsed(), node, what, failed });
            progress.fetch_max(self.calls.len(), Ordering::Relaxed);
            due += PAUSE;
            if is_over {
                self.node = (self.node + 1) % self.nodes.len();
                self.client = connect(&self.nodes, self.node).await;
                due = now();
            }
        }
        self
    }

    fn choose(&mut self) -> Choice {
        if self.live.len() < KEYS {
            let name = format!("c{}-{}", self.number, self.keys.len());
            self.keys.insert(name.clone(), KeyState::default());
            self.live.push(name.clone());
            return Choice { kind: Kind::Put, name };
        }
        let name = self.live[self.dice.index(KEYS)].clone();
        let kind = match self.dice.below(20) {
            0..10 => Kind::Get,
            10..19 => Kind::Put,
            _ => Kind::Delete,
        };
        Choice { kind, name }
    }

    async fn call(&mut self, Choice { kind, name }: Choice) -> Result<(), Error> {
        match kind {
            Kind::Get => self.read(name).await,
            Kind::Put => self.write(name, false).await,
            Kind::Delete => self.write(name, true).await,
        }
    }

    async fn read(&mut self, name: String) -> Result<(), Error> {
        let values = values(&self.client.get(&name).await?);
        let state = &self.keys[&name];
        if state.must_be_shown && values != Vec::from_iter(state.acked.clone()) {
            self.broken.push(format!("{name} has the value {:?}, and a read showed {values:?}", state.acked));
        }
        Ok(())
    }

    async fn write(&mut self, name: String, deletes: bool) -> Result<(), Error> {
        self.writes += 1;
        let text = (!deletes).then(|| format!("{name}={}", self.writes));
        let state = self.keys.get_mut(&name).unwrap();
        let causality = state.context.clone().map_or(WriteMode::Blind, WriteMode::Context);
        let write = match &text {
            Some(text) => self.client.put(&name, text.clone()),
            None => self.client.delete(&name),
        };
        let sent = now();
        let outcome = write.context(causality).await;
        if TRIED_ONCE < sent.elapsed() {
            self.live.retain(|live| *live != name);
        }
        match outcome {
            Ok(WriteResult { context, quorum: level, .. }) => {
                let must_be_shown = level.required <= level.replicas;
                *state = KeyState { context: Some(context), acked: text, must_be_shown, unknown: None };
                Ok(())
            }
            Err(error) => {
                if error.may_have_written() {
                    (state.unknown, state.must_be_shown) = (Some(text), false);
                    self.live.retain(|live| *live != name);
                }
                Err(error)
            }
        }
    }
}

/// Connects to a node, or to the next one if this node does not respond.
async fn connect(nodes: &[SocketAddr], first: usize) -> Client {
    let order = nodes.iter().cycle().skip(first).take(nodes.len());
    let order: Vec<String> = order.map(SocketAddr::to_string).collect();
    let mut options = ClientConfig::new(order.join(","));
    options.deadline = DEADLINE;
    // All requests of a client go to the node that it has chosen.
    options.routing = false;
    // A hedge would go to another node, and notice the faults of that node.
    options.hedge_percent = 0;
    // Without operation ids the client does not retry writes. The first try of a retried write could become a sibling.
    options.operation_ids = false;
    options.connect().await.expect("some node responds")
}

fn values(entry: &Entry) -> Vec<String> {
    entry.siblings().iter().map(|sibling| String::from_utf8_lossy(sibling.value.as_bytes()).into_owned()).collect()
}

/// The versions of a key on one node: their dots and values.
fn versions(copies: VersionList) -> Vec<(String, Option<Value>)> {
    copies.versions.into_iter().map(|copy| (copy.dot.to_string(), copy.value)).collect()
}

/// The requests and keys of all clients.
pub(super) struct Record {
    workers: Vec<Worker>,
}

/// Latencies of requests.
pub(super) struct Times {
    calls: usize,
    p50: Duration,
    pub(super) p99: Duration,
    slowest: Duration,
    /// Description of the slowest request.
    what: String,
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Times { calls, p50, p99, slowest, what } = self;
        write!(f, "{calls} calls, p50 {p50:.1?}, p99 {p99:.1?}, slowest {slowest:.1?} ({what})")
    }
}

impl Record {
    fn calls(&self) -> impl Iterator<Item = &Request> {
        self.workers.iter().flat_map(|worker| &worker.calls)
    }

    /// Latencies of all requests that were due in this time, without those of the victim's own clients. Failed requests
    /// count, too.
    pub(super) fn times(&self, from: Instant, to: Instant, victim: Option<usize>) -> Times {
        let is_it = |call: &&Request| from <= call.due && call.due < to && Some(call.node) != victim;
        let mut calls: Vec<&Request> = self.calls().filter(is_it).collect();
        calls.sort_unstable_by_key(|call| call.took);
        let at = |percent: usize| calls[calls.len() * percent / 100].took;
        let slowest = *calls.last().expect("calls were due in this time");
        Times { calls: calls.len(), p50: at(50), p99: at(99), slowest: slowest.took, what: slowest.what.clone() }
    }

    /// Failed requests of the victim's own clients, and of all other clients.
    pub(super) fn failures(&self, victim: Option<usize>) -> (Vec<String>, Vec<String>) {
        let failed = |own: bool| {
            let is_it = self.calls().filter(move |call| (Some(call.node) == victim) == own);
            is_it.filter_map(|call| Some(format!("{}: {}", call.what, call.failed.as_ref()?))).collect()
        };
        (failed(true), failed(false))
    }

    pub(super) fn clients(&self) -> usize {
        self.workers.len()
    }

    /// Asserts that a read with R 2 through each node shows the last value of every key, and that all copies are equal
    /// after a read of all owners.
    pub(super) fn check(&self, nodes: &[SocketAddr]) {
        let broken: Vec<&String> = self.workers.iter().flat_map(|worker| &worker.broken).collect();
        assert!(broken.is_empty(), "{broken:#?}");
        let runtime = runtime();
        let client = |node: &SocketAddr| runtime.block_on(Client::connect(node.to_string())).unwrap();
        let clients: Vec<Client> = nodes.iter().map(client).collect();
        let (mut keys, mut unknown) = (0, 0);
        for (name, state) in self.workers.iter().flat_map(|worker| &worker.keys) {
            (keys, unknown) = (keys + 1, unknown + usize::from(state.unknown.is_some()));
            let allowed = [Some(state.acked.clone()), state.unknown.clone()];
            let allowed: Vec<Vec<String>> = allowed.into_iter().flatten().map(Vec::from_iter).collect();
            for client in &clients {
                let shown = values(&runtime.block_on(client.get(name).quorum(2).into_future()).unwrap());
                assert!(allowed.contains(&shown), "seed {}: {name} holds {shown:?}, not one of {allowed:?}", seed());
            }
            runtime.block_on(clients[0].get(name).quorum(3).into_future()).unwrap();
        }
        for name in self.workers.iter().flat_map(|worker| worker.keys.keys()) {
            eventually("the copies are equal", || {
                let copies = clients.iter().map(|client| runtime.block_on(client.local_versions(name)).unwrap());
                let copies: Vec<Vec<_>> = copies.map(versions).collect();
                copies.iter().all(|copy| *copy == copies[0])
            });
        }
        println!("  {keys} keys have their last value ({unknown} of them had a write with an unknown outcome)");
    }
}
