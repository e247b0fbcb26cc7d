//! Clients that read and write their own keys at a fixed rate, and know exactly which value each key must have.
//!
//! Latency is measured from the scheduled start of a request, which avoids coordinated omission. Each key has a single
//! writer, which uses the context of its last write, so it never has siblings. A key is retired after a write that is
//! unacknowledged or may have been sent twice, because that write could become a sibling of later ones.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use sloop_client::{Client, Error, Key, Value};
use sloop_harness::clients::{ClientGroup, Workload};
use sloop_harness::worker::{Worker, WriteContext};
use sloop_loadgen::now;
use tokio::time::sleep_until;

use crate::harness::{TIMEOUT, eventually, eventually_within};
use crate::machine::runtime;
use crate::recorder::{Recorder, values};
use crate::settings::{seed, setting};

/// The time between two requests of a client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// A write that takes longer than this may have been sent to a second node.
const POSSIBLE_RETRY_AFTER: Duration = Duration::from_millis(400);

const KEYS_PER_CLIENT: usize = 40;

/// The results that a read of a key may return. Each is a list of at most one value.
type AllowedValues = Vec<Vec<String>>;

/// Running clients. The label of each sample is the index of the node that the client was using.
pub(super) struct SteadyLoad {
    recorder: Recorder,
    group: ClientGroup,
    /// Receives a client's index each time it completes a request.
    completions: Receiver<usize>,
    expectations: Receiver<(Key, AllowedValues)>,
}

/// The outcome of a [`SteadyLoad`].
pub(super) struct LoadResult {
    pub(super) recorder: Recorder,
    expected: BTreeMap<Key, AllowedValues>,
}

pub(super) fn client_count() -> usize {
    usize::try_from(setting("SLOOP_TEST_CLIENTS", 6)).unwrap()
}

impl SteadyLoad {
    /// Starts clients, spread over the nodes. After a failed request, a client moves on to the next node.
    pub(super) fn start(nodes: &[SocketAddr]) -> SteadyLoad {
        let mut recorder = Recorder::new();
        let (completion_sender, completions) = channel();
        let (expectation_sender, expectations) = channel();
        let mut clients = vec![];
        for index in 0..client_count() {
            let mut worker = recorder.worker(nodes);
            // A routed or hedged request would be exposed to the faults of other nodes.
            worker.config.routing = false;
            worker.config.hedge_percent = 0;
            // This disables retries of writes, whose first attempt could become a sibling.
            worker.config.operation_ids = false;
            let mut client = SteadyClient {
                index,
                nodes: nodes.to_vec(),
                due: now(),
                keys: vec![],
                created_keys: 0,
                completions: completion_sender.clone(),
                expectations: expectation_sender.clone(),
            };
            client.switch_to(&mut worker, index);
            clients.push((worker, client));
        }
        SteadyLoad { recorder, group: ClientGroup::spawn(nodes, clients, None).unwrap(), completions, expectations }
    }

    /// Waits until some client has completed as many requests as are scheduled in `duration`. A busy machine takes
    /// longer, but does the same work.
    pub(super) fn run_for(&self, duration: Duration) {
        let requests = duration.as_millis() / REQUEST_INTERVAL.as_millis();
        while self.completions.try_recv().is_ok() {}
        let mut completed = vec![0; client_count()];
        eventually_within(duration + TIMEOUT, "the clients make progress", || {
            for client in self.completions.try_iter() {
                completed[client] += 1;
            }
            completed.iter().any(|&count| count >= requests)
        });
    }

    /// Stops the clients after their current requests.
    pub(super) fn stop(mut self) -> LoadResult {
        self.recorder.stop(self.group);
        // Later entries for a key replace earlier ones.
        let mut expected = BTreeMap::new();
        expected.extend(self.expectations.try_iter());
        LoadResult { recorder: self.recorder, expected }
    }
}

impl LoadResult {
    /// Asserts that all reads so far were correct, that a read with R = 2 through each node returns the last value of
    /// every key, and that read repair makes all replicas equal.
    pub(super) fn verify(&self, nodes: &[SocketAddr]) {
        assert_eq!(self.recorder.counts().invalid_responses, [""; 0]);
        let runtime = runtime();
        let clients: Vec<Client> =
            nodes.iter().map(|node| runtime.block_on(Client::connect(node.to_string())).unwrap()).collect();
        for (key, allowed) in &self.expected {
            for client in &clients {
                let found = values(&runtime.block_on(client.get(key).quorum(2).into_future()).unwrap());
                assert!(allowed.contains(&found), "seed {}: {key} has {found:?}, not one of {allowed:?}", seed());
            }
            runtime.block_on(clients[0].get(key).quorum(3).into_future()).unwrap();
        }
        for key in self.expected.keys() {
            eventually("the replicas are equal", || {
                let replicas = clients.iter().map(|client| runtime.block_on(client.local_versions(key)).unwrap());
                let replicas: Vec<Vec<_>> = replicas
                    .map(|replica| replica.versions.into_iter().map(|version| (version.dot, version.value)).collect())
                    .collect();
                replicas.iter().all(|versions| *versions == replicas[0])
            });
        }
    }
}

struct KeyState {
    key: Key,
    context: WriteContext,
    /// The value of the last acknowledged write; empty after a delete.
    acknowledged: Vec<String>,
    /// Whether W replicas, rather than fallbacks, have acknowledged that write, so that every read must return it.
    is_visible: bool,
}

struct SteadyClient {
    index: usize,
    nodes: Vec<SocketAddr>,
    /// The scheduled start of the next request.
    due: Instant,
    /// The keys that have not been retired.
    keys: Vec<KeyState>,
    created_keys: usize,
    completions: Sender<usize>,
    expectations: Sender<(Key, AllowedValues)>,
}

impl Workload for SteadyClient {
    async fn step(&mut self, worker: &mut Worker) -> ControlFlow<()> {
        sleep_until(self.due.into()).await;
        worker.next.due = Some(self.due);
        self.due += REQUEST_INTERVAL;
        if let Err(error) = self.send_request(worker).await {
            println!("  client {} on n{}: {error}", self.index, worker.label);
            let next_node = usize::from(worker.label) + 1;
            self.switch_to(worker, next_node);
        }
        // The receivers are gone if the test has failed.
        let _ = self.completions.send(self.index);
        ControlFlow::Continue(())
    }
}

impl SteadyClient {
    fn switch_to(&mut self, worker: &mut Worker, node: usize) {
        worker.label = u16::try_from(node % self.nodes.len()).unwrap();
        worker.reconnect(&self.nodes, node);
        self.due = now();
    }

    async fn send_request(&mut self, worker: &mut Worker) -> Result<(), Error> {
        let value = Some(worker.unique_id());
        if self.keys.len() < KEYS_PER_CLIENT {
            let key = Key::new(format!("c{}-{}", self.index, self.created_keys)).unwrap();
            self.created_keys += 1;
            self.keys.push(KeyState { key, context: WriteContext::BLIND, acknowledged: vec![], is_visible: false });
            return self.write(worker, self.keys.len() - 1, value).await;
        }
        let index = worker.rng.index(KEYS_PER_CLIENT);
        match worker.rng.below(20) {
            0..10 => read(worker, &self.keys[index]).await,
            10..19 => self.write(worker, index, value).await,
            _ => self.write(worker, index, None).await,
        }
    }

    async fn write(&mut self, worker: &mut Worker, index: usize, text: Option<String>) -> Result<(), Error> {
        let state = &mut self.keys[index];
        let value = text.clone().map(|text| Value::new(text).unwrap());
        let started = now();
        let result = worker.write(&state.key, value, state.context.clone()).await;
        let mut is_retired = started.elapsed() > POSSIBLE_RETRY_AFTER;
        let mut allowed = vec![];
        match &result {
            Ok((written, context)) => {
                state.context = context.clone();
                state.acknowledged = Vec::from_iter(text);
                state.is_visible = written.quorum.replicas >= written.quorum.required;
            }
            Err(error) if error.may_have_written() => {
                allowed.push(Vec::from_iter(text));
                is_retired = true;
            }
            Err(_) => {}
        }
        allowed.push(state.acknowledged.clone());
        let _ = self.expectations.send((state.key.clone(), allowed));
        if is_retired {
            self.keys.swap_remove(index);
        }
        result.map(drop)
    }
}

async fn read(worker: &mut Worker, state: &KeyState) -> Result<(), Error> {
    let KeyState { key, acknowledged, is_visible, .. } = state;
    let found = values(&worker.read(key).await?.0);
    if *is_visible && found != *acknowledged {
        worker.report_invalid_response(format!("{key} has the value {acknowledged:?}, but a read returned {found:?}"));
    }
    Ok(())
}
