//! Runs groups of clients, and records the history of their operations for the checker.
//!
//! A write without a response stays open in the history, because it may take effect at any later time.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sloop_checker::{Action, Event, History, OpId, Options, Outcome, Timestamp, Violation, check, jsonl};
use sloop_client::{Key, Value};
use sloop_loadgen::now;
use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::workload::Rng;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use crate::worker::{Credentials, Phase, RequestOptions};
use crate::worker::{GroupState, Report, Worker, WriteContext};
use crate::workloads::{
    Builtin, ClientWorkload, KeySpace, cart, hot_keys, read_after_write, redis, run_client, script, ycsb,
};
pub use crate::workloads::{Workload, preloaded_key};

/// Number of concurrent clients that preload keys.
const PRELOAD_CLIENTS: usize = 32;

/// Number of concurrent clients per node that read all keys of an idle cluster.
const READERS_PER_NODE: usize = 4;

/// Creates the clients of one cluster, and records their operations.
#[derive(Debug)]
pub struct HistoryRecorder {
    rng: Rng,
    history: History,
    counts: OpCounts,
    /// If set, collects a latency sample of each request, with the [label](Worker::label) of its client.
    pub samples: Option<Vec<(u16, Sample)>>,
    /// Number of keys that [`HistoryRecorder::preload`] has written.
    preloaded_keys: u64,
    /// Number of clients that have been created.
    clients: u32,
    has_script_client: bool,
    pub credentials: Credentials,
    sender: UnboundedSender<Report>,
    reports: UnboundedReceiver<Report>,
    /// The instant from which the history's timestamps count.
    epoch: Instant,
    file: Option<BufWriter<File>>,
}

/// The numbers of completed requests, by result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Successful reads.
    pub reads: u64,
    /// Acknowledged writes.
    pub writes: u64,
    /// Failed reads and rejected writes.
    pub failed: u64,
    /// Failed writes that may have taken effect.
    pub unknown: u64,
    /// The maximum latency.
    pub slowest: Duration,
    pub first_error: Option<String>,
    /// Descriptions of responses that cannot be correct.
    pub invalid_responses: Vec<String>,
}

impl OpCounts {
    pub fn total(&self) -> u64 {
        self.reads + self.writes + self.failed + self.unknown
    }

    fn add(&mut self, sample: &Sample, error: Option<String>) {
        match sample.result {
            OpResult::Found | OpResult::Absent => self.reads += 1,
            OpResult::Written => self.writes += 1,
            OpResult::Failed => self.failed += 1,
            OpResult::Unknown => self.unknown += 1,
        }
        self.slowest = self.slowest.max(Duration::from_micros(sample.latency_us.into()));
        if self.first_error.is_none() {
            self.first_error = error;
        }
    }
}

/// A group of identical clients with a built-in workload.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The label of the group's samples.
    pub id: u16,
    pub clients: u32,
    pub workload: ClientWorkload,
    pub options: RequestOptions,
    /// `None` for a closed loop.
    pub schedule: Option<RateSchedule>,
}

/// The schedule of an open loop. Latency is measured from the scheduled time, even if all clients are busy then.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateSchedule {
    /// Steps per second, for the whole group.
    pub rate: f64,
    pub start: Instant,
    pub end: Instant,
}

impl RateSchedule {
    /// Spawns a thread that sends the scheduled time of each step when it is due.
    ///
    /// Tokio's timers can be a millisecond late, which would count as latency.
    fn spawn(self) -> io::Result<flume::Receiver<Instant>> {
        let (sender, ticks) = flume::unbounded();
        thread::Builder::new().name("schedule".to_owned()).spawn(move || {
            for step in 0u32.. {
                let due = self.start + Duration::from_secs_f64(f64::from(step) / self.rate);
                if due >= self.end {
                    return;
                }
                #[expect(clippy::disallowed_methods, reason = "this thread is a timer")]
                thread::sleep(due.saturating_duration_since(now()));
                if sender.send(due).is_err() {
                    return;
                }
            }
        })?;
        Ok(ticks)
    }
}

/// Keys that are written before a run, and the size of their values in bytes.
#[derive(Clone)]
pub enum Preload {
    /// Keys that are never written again: the index of the first [`preloaded_key`], and the value size.
    Static(u64, usize),
    /// The keys of YCSB workloads, and the value size.
    Keys(Arc<KeySpace>, usize),
}

impl Preload {
    async fn write(&self, worker: &mut Worker, index: u64) {
        match self {
            Preload::Static(first, bytes) => {
                let value = preloaded_value(first + index, *bytes);
                let _ = worker.write(&preloaded_key(first + index), Some(value), WriteContext::BLIND).await;
            }
            Preload::Keys(keys, bytes) => keys.write(worker, index, *bytes, WriteContext::BLIND).await,
        }
    }
}

/// Clients that run on a thread of their own.
#[derive(Debug)]
pub struct ClientGroup {
    state: watch::Sender<GroupState>,
    /// Number of clients that are paused or have stopped.
    idle_clients: watch::Receiver<usize>,
    size: usize,
    thread: JoinHandle<()>,
}

impl HistoryRecorder {
    /// Creates a recorder with an empty history. `seed` determines the random choices of the clients.
    pub fn new(seed: u64) -> HistoryRecorder {
        let (sender, reports) = unbounded_channel();
        HistoryRecorder {
            rng: Rng::new(seed),
            history: History::default(),
            counts: OpCounts::default(),
            samples: None,
            preloaded_keys: 0,
            clients: 0,
            has_script_client: false,
            credentials: Credentials::default(),
            sender,
            reports,
            epoch: now(),
            file: None,
        }
    }

    /// Creates a recorder that also writes the history to a file (docs/reference/history-format.md).
    pub fn with_file(seed: u64, path: &Path) -> io::Result<HistoryRecorder> {
        let mut file = BufWriter::new(File::create(path)?);
        writeln!(file, "{}", jsonl::header())?;
        Ok(HistoryRecorder { file: Some(file), ..HistoryRecorder::new(seed) })
    }

    /// Creates a client that connects to these nodes. Preferred nodes are assigned to clients round-robin.
    pub fn worker(&mut self, nodes: &[SocketAddr]) -> Worker {
        self.clients += 1;
        Worker::new(self.clients, nodes, &self.credentials, self.rng.split(), self.sender.clone())
    }

    /// Writes the next `count` [preloaded keys](preloaded_key), with values of `bytes` bytes.
    ///
    /// # Errors
    /// See [`HistoryRecorder::collect`]. Failed writes only show up in [`HistoryRecorder::counts`].
    pub async fn preload(&mut self, nodes: &[SocketAddr], count: u64, bytes: usize) -> io::Result<()> {
        let first = self.preloaded_keys;
        self.preloaded_keys += count;
        self.write_keys(nodes, count, &Preload::Static(first, bytes)).await
    }

    /// Writes the first `count` keys of `preload` once each.
    pub async fn write_keys(&mut self, nodes: &[SocketAddr], count: u64, preload: &Preload) -> io::Result<()> {
        let mut writers = JoinSet::new();
        for first in 0..PRELOAD_CLIENTS {
            let (mut worker, preload) = (self.worker(nodes), preload.clone());
            writers.spawn(async move {
                for index in (0..count).skip(first).step_by(PRELOAD_CLIENTS) {
                    preload.write(&mut worker, index).await;
                }
            });
        }
        writers.join_all().await;
        self.collect()
    }

    /// Starts clients that read, write and delete a few hot keys in a closed loop.
    pub fn start_hot_keys(&mut self, nodes: &[SocketAddr], clients: u32) -> io::Result<ClientGroup> {
        let options = RequestOptions::default();
        self.start(nodes, &GroupConfig { id: 0, clients, workload: ClientWorkload::HotKeys, options, schedule: None })
    }

    /// Starts a group of clients with a built-in workload.
    pub fn start(&mut self, nodes: &[SocketAddr], group: &GroupConfig) -> io::Result<ClientGroup> {
        let mut clients = vec![];
        for _ in 0..group.clients {
            let worker = self.group_worker(nodes, group);
            let workload = match &group.workload {
                ClientWorkload::HotKeys => Builtin::HotKeys(hot_keys::Client { preloaded_keys: self.preloaded_keys }),
                ClientWorkload::Registers(prefix) => Builtin::Registers(prefix),
                ClientWorkload::Expiring => Builtin::Expiring,
                ClientWorkload::Fields(patches) => Builtin::Fields(patches.clone()),
                ClientWorkload::Redis(keys) => Builtin::Redis(redis::Client::new(*keys)),
                ClientWorkload::HttpPatches => Builtin::HttpPatches(Default::default()),
                ClientWorkload::Ycsb(config) => Builtin::Ycsb(ycsb::Client::new(config)),
                ClientWorkload::Carts(config) => Builtin::Carts(cart::Client::new(config)),
                ClientWorkload::Script(script) => {
                    let is_first = !self.has_script_client;
                    self.has_script_client = true;
                    Builtin::Script(script::Client::new(script, is_first))
                }
                ClientWorkload::ReadAfterWrite(config) => {
                    let reader = self.group_worker(nodes, group);
                    Builtin::ReadAfterWrite(Box::new(read_after_write::Client::new(config, reader)))
                }
            };
            clients.push((worker, workload));
        }
        ClientGroup::spawn(nodes, clients, group.schedule)
    }

    fn group_worker(&mut self, nodes: &[SocketAddr], group: &GroupConfig) -> Worker {
        let mut worker = self.worker(nodes);
        worker.label = group.id;
        worker.options = group.options;
        if group.options.never_hedges {
            worker.config.hedge_percent = 0;
        }
        if let Some(routing) = group.options.routing {
            worker.config.routing = routing;
        }
        worker
    }

    /// Stops a group, and collects its operations. Blocks until the requests in flight have completed.
    ///
    /// # Panics
    /// Propagates the panic of a workload.
    pub fn stop(&mut self, group: ClientGroup) -> io::Result<()> {
        self.join(group, Phase::Stop)
    }

    /// Stops the clients of a single node that has exited. The outcome of all open operations becomes unknown, and
    /// the node counts as quiescent, since they can no longer take effect.
    pub fn abort(&mut self, group: ClientGroup) -> io::Result<()> {
        self.join(group, Phase::Abort)?;
        let operations = self.history.keys().flat_map(|(_, operations)| operations);
        let open: Vec<_> = operations.filter(|op| op.end == Timestamp::NEVER).map(|op| op.id).collect();
        for id in open {
            self.record(now(), Event::End { id, outcome: Outcome::Unknown })?;
        }
        self.record(now(), Event::Quiescent)
    }

    fn join(&mut self, group: ClientGroup, phase: Phase) -> io::Result<()> {
        group.set_phase(phase);
        if let Err(panic) = group.thread.join() {
            std::panic::resume_unwind(panic);
        }
        self.collect()
    }

    /// Adds what the clients have reported so far to the history and the counts.
    ///
    /// # Errors
    /// Fails if the history file cannot be written, or a client has reported an impossible event.
    pub fn collect(&mut self) -> io::Result<()> {
        while let Ok(report) = self.reports.try_recv() {
            match report {
                Report::Event(time, event) => self.record(time, event)?,
                Report::Completed { label, due, sample, error } => {
                    self.counts.add(&sample, error);
                    let start_us = self.micros_at(due);
                    if let Some(samples) = &mut self.samples {
                        samples.push((label, Sample { start_us, ..sample }));
                    }
                }
                Report::InvalidResponse(description) => self.counts.invalid_responses.push(description),
            }
        }
        self.file.as_mut().map_or(Ok(()), Write::flush)
    }

    fn record(&mut self, time: Instant, event: Event) -> io::Result<()> {
        let timestamp = Timestamp(time.duration_since(self.epoch).as_micros() as u64);
        if let Some(file) = &mut self.file {
            writeln!(file, "{}", jsonl::encode_event(timestamp, &event))?;
        }
        self.history.record_at(timestamp, event).map_err(io::Error::other)
    }

    /// Records operations of a new client that all lasted from `start` to `end`.
    pub(crate) fn record_batch(
        &mut self,
        start: Instant,
        end: Instant,
        operations: Vec<(Key, Action, Outcome)>,
    ) -> io::Result<()> {
        self.clients += 1;
        for (number, (key, action, outcome)) in (1..).zip(operations) {
            let id = OpId { client: self.clients, number };
            self.record(start, Event::Begin { id, key, action, options: Options::default() })?;
            self.record(end, Event::End { id, outcome })?;
        }
        self.collect()
    }

    /// Reads all keys of the history through each of these nodes. Call [`HistoryRecorder::collect`] afterwards.
    ///
    /// The cluster must be idle and have converged: from here on, the checker expects every acknowledged write to be
    /// visible, even if only fallbacks acknowledged it.
    ///
    /// # Errors
    /// Describes a read that failed.
    pub fn read_all(&mut self, nodes: &[SocketAddr]) -> impl Future<Output = Result<(), String>> + use<> {
        // The channel orders this event after all earlier operations.
        let _ = self.sender.send(Report::Event(now(), Event::Quiescent));
        let keys: Arc<[(Key, bool)]> = self
            .history
            .keys()
            .map(|(key, operations)| (key.clone(), matches!(operations[0].action, Action::Call(_))))
            .collect();
        let mut readers = vec![];
        for &node in nodes {
            for first in 0..READERS_PER_NODE {
                let (mut worker, keys) = (self.worker(&[node]), Arc::clone(&keys));
                readers.push(async move {
                    for (key, is_register) in keys.iter().skip(first).step_by(READERS_PER_NODE) {
                        let result = if *is_register {
                            worker.get(key).await.map(drop)
                        } else {
                            worker.read(key).await.map(drop)
                        };
                        result.map_err(|error| format!("cannot read {key} from {node}: {error}"))?;
                    }
                    Ok(())
                });
            }
        }
        async move { JoinSet::from_iter(readers).join_all().await.into_iter().collect() }
    }

    /// Checks the history against the guarantees of a cluster.
    pub fn check(&self) -> Vec<Violation> {
        check(&self.history)
    }

    pub fn history(&self) -> &History {
        &self.history
    }

    pub fn counts(&self) -> &OpCounts {
        &self.counts
    }

    /// Converts `time` to microseconds since the start of the history, the unit of the samples.
    pub fn micros_at(&self, time: Instant) -> i64 {
        i64::try_from(time.saturating_duration_since(self.epoch).as_micros()).unwrap_or(i64::MAX)
    }

    /// Removes and returns the labelled samples that have been collected so far.
    pub fn take_samples(&mut self) -> Vec<(u16, Sample)> {
        self.samples.as_mut().map(std::mem::take).unwrap_or_default()
    }
}

impl ClientGroup {
    /// Starts a thread on which each worker runs its workload. `nodes` must be the addresses that the workers were
    /// created with.
    ///
    /// # Errors
    /// Fails if the thread or its runtime cannot be created.
    pub fn spawn(
        nodes: &[SocketAddr],
        clients: Vec<(Worker, impl Workload)>,
        schedule: Option<RateSchedule>,
    ) -> io::Result<ClientGroup> {
        let initial = GroupState { phase: Phase::Run, nodes: nodes.to_vec(), generation: 0 };
        let (state, mut receiver) = watch::channel(initial);
        let (idle_sender, idle_clients) = watch::channel(0);
        let ticks = schedule.map(RateSchedule::spawn).transpose()?;
        let size = clients.len();
        let nodes = nodes.to_vec();
        let run = async move {
            let mut tasks = JoinSet::new();
            for (worker, workload) in clients {
                let client =
                    run_client(worker, workload, nodes.clone(), receiver.clone(), idle_sender.clone(), ticks.clone());
                tasks.spawn(client);
            }
            // This also ends the clients if their group is dropped.
            tokio::select! {
                _ = tasks.join_all() => {}
                _ = receiver.wait_for(|state| state.phase == Phase::Abort) => {}
            }
        };
        let runtime = crate::runtime()?;
        let thread = thread::Builder::new().name("clients".to_owned()).spawn(move || runtime.block_on(run))?;
        Ok(ClientGroup { state, idle_clients, size, thread })
    }

    /// Makes the clients use these nodes from their next step on.
    pub(crate) fn set_nodes(&self, nodes: &[SocketAddr]) {
        self.state.send_modify(|state| state.nodes = nodes.to_vec());
    }

    /// Makes the clients move on to a fresh set (generation) of hot keys.
    pub(crate) fn next_generation(&self) {
        self.state.send_modify(|state| state.generation += 1);
    }

    /// Pauses all clients. The returned future completes when no request is in flight.
    pub(crate) fn pause(&self) -> impl Future<Output = ()> + use<> {
        self.set_phase(Phase::Pause);
        let (mut idle_clients, size) = (self.idle_clients.clone(), self.size);
        async move {
            // An error means that all clients have stopped.
            let _ = idle_clients.wait_for(|idle| *idle == size).await;
        }
    }

    pub fn set_phase(&self, phase: Phase) {
        self.state.send_modify(|state| state.phase = phase);
    }

    /// Returns whether all clients have stopped.
    pub fn is_done(&self) -> bool {
        self.thread.is_finished()
    }
}

fn preloaded_value(index: u64, bytes: usize) -> Value {
    let text = format!("preloaded {index} ");
    let value = text.repeat(1 + bytes / text.len())[..bytes.max(text.len())].to_owned();
    Value::new(value).expect("the value size has been validated")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_ticks_on_time_and_ends() {
        let start = now();
        let schedule = RateSchedule { rate: 200.0, start, end: start + Duration::from_millis(50) };
        let ticks: Vec<Instant> = schedule.spawn().unwrap().into_iter().inspect(|due| assert!(*due <= now())).collect();
        let interval = Duration::from_millis(5);
        assert_eq!(ticks, (0..10).map(|step| start + interval * step).collect::<Vec<_>>());
    }
}
