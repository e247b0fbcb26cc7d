//! Groups of clients, and a record of all their requests and responses, which is then checked.
//!
//! Each client has one request in flight. In the record, a write without a response never ends, because it may still be
//! done later.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use sloop_checker::consistency::{Mode, Violation, check};
use sloop_checker::{Event, History, Replaces, Timestamp, jsonl};
use sloop_client::{Key, Value, WriteMode};
use sloop_loadgen::now;
use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::workload::Rng;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub use super::worker::{Credentials, Phase, RequestOptions};
use super::worker::{GroupState, Report, Worker};
pub use super::workloads::preloaded_key;
use super::workloads::{ClientWorkload, KeySpace, Task, cart, hot_keys, read_after_write, script, ycsb};

/// Number of clients that write keys before a run.
const FILLERS: u64 = 32;

/// Number of clients for each node that read all keys of an idle cluster.
const CHECKERS: usize = 4;

/// Everything that the clients of one cluster have sent and received.
#[derive(Debug)]
pub struct HistoryRecorder {
    seed: u64,
    history: History,
    tally: OpCounts,
    /// Each request, with the number of the group; `None` if samples are not collected.
    pub samples: Option<Vec<(u16, Sample)>>,
    /// Number of still keys: those that are written once, before the run.
    still: u64,
    /// The newest generation of hot keys.
    generation: u64,
    /// Number of groups so far.
    groups: u32,
    /// Number of clients so far.
    clients: u32,
    has_script: bool,
    pub credentials: Credentials,
    sender: UnboundedSender<Report>,
    reports: UnboundedReceiver<Report>,
    begun: Instant,
    file: Option<BufWriter<File>>,
}

/// How requests ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpCounts {
    /// Successful reads.
    pub reads: u64,
    /// Writes that were acknowledged.
    pub writes: u64,
    /// Reads that failed, and writes that were refused.
    pub failed: u64,
    /// Writes that failed, but may have been done.
    pub unknown: u64,
    /// Latency of the slowest request.
    pub slowest: Duration,
    /// The first error.
    pub first_error: Option<String>,
    /// Descriptions of responses that cannot be correct.
    pub invalid_responses: Vec<String>,
}

impl OpCounts {
    /// All requests that have ended.
    pub fn total(&self) -> u64 {
        self.reads + self.writes + self.failed + self.unknown
    }

    fn count(&mut self, sample: &Sample, why: Option<String>, is_wrong: bool) {
        match sample.result {
            OpResult::Found | OpResult::Absent => self.reads += 1,
            OpResult::Written => self.writes += 1,
            OpResult::Failed => self.failed += 1,
            OpResult::Unknown => self.unknown += 1,
        }
        self.slowest = self.slowest.max(Duration::from_micros(sample.latency_us.into()));
        self.invalid_responses.extend(why.clone().filter(|_| is_wrong));
        self.first_error = self.first_error.take().or(why);
    }
}

#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// Number of the group in the samples.
    pub id: u16,
    pub clients: u32,
    pub workload: ClientWorkload,
    pub options: RequestOptions,
    /// The schedule of an open loop; `None` for a closed loop.
    pub schedule: Option<RateSchedule>,
}

/// The schedule of an open loop. Latency counts from the scheduled time, also if no client is free then.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RateSchedule {
    /// Steps a second, for all clients of the group together.
    pub rate: f64,
    pub start: Instant,
    pub end: Instant,
}

impl RateSchedule {
    /// Starts a thread that sends the scheduled time of each step when it is due. Timers of tokio can be a millisecond
    /// late, which would count as latency.
    fn start(self) -> io::Result<flume::Receiver<Instant>> {
        let (sender, steps) = flume::unbounded();
        let work = move || {
            let mut dues = (0u32..).map(|step| self.start + Duration::from_secs_f64(f64::from(step) / self.rate));
            while let Some(due) = dues.next().filter(|due| *due < self.end) {
                #[expect(clippy::disallowed_methods, reason = "this thread is a clock")]
                thread::sleep(due.saturating_duration_since(now()));
                if sender.send(due).is_err() {
                    return;
                }
            }
        };
        thread::Builder::new().name("pace".to_owned()).spawn(work)?;
        Ok(steps)
    }
}

/// Keys that are written before a run, and the size of their values in bytes.
#[derive(Clone)]
pub enum Preload {
    /// Still keys from this number on.
    Static(u64, usize),
    /// The keys of workloads.
    Keys(Arc<KeySpace>, usize),
}

impl Preload {
    async fn write(&self, worker: &mut Worker, key: u64) {
        match self {
            Preload::Static(first, bytes) => {
                let (key, value) = (preloaded_key(first + key), still_value(first + key, *bytes));
                worker.write(key, Some(value), (Replaces::Current, WriteMode::Blind)).await;
            }
            Preload::Keys(keys, bytes) => keys.put(worker, key, *bytes).await,
        }
    }
}

/// A running group of clients. It has its own thread.
#[derive(Debug)]
pub struct ClientGroup {
    state: watch::Sender<GroupState>,
    /// Number of clients that are paused, or have ended.
    paused: watch::Receiver<usize>,
    count: usize,
    thread: JoinHandle<()>,
}

impl HistoryRecorder {
    /// An empty record. Clients derive their random choices from the seed.
    pub fn new(seed: u64) -> HistoryRecorder {
        let (sender, reports) = unbounded_channel();
        HistoryRecorder {
            seed,
            history: History::default(),
            tally: OpCounts::default(),
            samples: None,
            still: 0,
            generation: 0,
            groups: 0,
            clients: 0,
            has_script: false,
            credentials: Credentials::default(),
            sender,
            reports,
            begun: now(),
            file: None,
        }
    }

    /// An empty record that is also written to a file (docs/HISTORY.md).
    pub fn with_file(seed: u64, path: &Path) -> io::Result<HistoryRecorder> {
        let mut file = BufWriter::new(File::create(path)?);
        writeln!(file, "{}", jsonl::header())?;
        Ok(HistoryRecorder { file: Some(file), ..HistoryRecorder::new(seed) })
    }

    /// Writes more still keys through these nodes, with values of `bytes` bytes. The tally counts failed writes.
    ///
    /// # Errors
    /// Those of [`Record::collect`].
    pub async fn preload(&mut self, nodes: &[SocketAddr], keys: u64, bytes: usize) -> io::Result<()> {
        let first = self.still;
        self.still = first + keys;
        self.write_keys(nodes, keys, &Preload::Static(first, bytes)).await
    }

    /// Writes each key once. The tally counts failed writes.
    pub async fn write_keys(&mut self, nodes: &[SocketAddr], keys: u64, fill: &Preload) -> io::Result<()> {
        let mut fillers = JoinSet::new();
        for first in 0..FILLERS {
            let (mut worker, fill) = (self.worker(nodes.into(), Rng::new(self.seed)), fill.clone());
            fillers.spawn(async move {
                for key in (first..keys).step_by(FILLERS as usize) {
                    fill.write(&mut worker, key).await;
                }
            });
        }
        fillers.join_all().await;
        self.collect()
    }

    fn worker(&mut self, nodes: Arc<[SocketAddr]>, random: Rng) -> Worker {
        self.clients += 1;
        Worker::new(self.clients, nodes, self.credentials.clone(), random, self.sender.clone())
    }

    /// Starts clients that read, write and delete a few hot keys. They skip nodes that do not respond.
    ///
    /// # Errors
    /// The kernel has no free threads.
    pub fn start_clients(&mut self, nodes: &[SocketAddr], clients: u32) -> io::Result<ClientGroup> {
        let requests = RequestOptions::default();
        self.start(
            nodes,
            &GroupConfig { id: 0, clients, workload: ClientWorkload::HotKeys, options: requests, schedule: None },
        )
    }

    /// Starts a group of clients. They skip nodes that do not respond.
    pub fn start(&mut self, nodes: &[SocketAddr], group: &GroupConfig) -> io::Result<ClientGroup> {
        self.groups += 1;
        let mut random = Rng::new(self.seed ^ u64::from(self.groups));
        let workers: Vec<(Worker, Task)> =
            (0..group.clients).map(|_| self.client(nodes, group, random.split())).collect();
        let (state, receiver) = watch::channel(GroupState {
            phase: Phase::Run,
            nodes: nodes.into(),
            generation: self.generation,
            connections_break: false,
        });
        let (counter, paused) = watch::channel(0);
        let (runtime, counter) = (runtime()?, Arc::new(counter));
        let pace = group.schedule.map(RateSchedule::start).transpose()?;
        let work = async move {
            let mut tasks = JoinSet::new();
            for (worker, task) in workers {
                tasks.spawn(worker.work(task, receiver.clone(), Arc::clone(&counter), pace.clone()));
            }
            tasks.join_all().await;
        };
        let thread = thread::Builder::new().name("clients".to_owned()).spawn(move || runtime.block_on(work))?;
        Ok(ClientGroup { state, paused, count: group.clients as usize, thread })
    }

    fn client(&mut self, nodes: &[SocketAddr], group: &GroupConfig, mut random: Rng) -> (Worker, Task) {
        let other = random.split();
        let worker = self.worker(nodes.into(), random).in_group(group.id, group.options);
        let task = match &group.workload {
            ClientWorkload::HotKeys => Task::Mix(hot_keys::Client { still: self.still }),
            ClientWorkload::Ycsb(load) => Task::Load(ycsb::Client::new(load)),
            ClientWorkload::Carts(carts) => Task::Carts(cart::Client::new(carts)),
            ClientWorkload::Script(script) => {
                let is_first = !std::mem::replace(&mut self.has_script, true);
                Task::Script(script::Client::new(script, is_first))
            }
            ClientWorkload::ReadAfterWrite(trials) => {
                // It has the next number, so it prefers the next node.
                let reader = self.worker(nodes.into(), other).in_group(group.id, group.options);
                Task::ReadAfter(Box::new(read_after_write::Client::new(trials, reader)))
            }
        };
        (worker, task)
    }

    /// Makes the clients write a new generation of hot keys. They only read the earlier ones.
    pub(super) fn begin_generation(&mut self, clients: &ClientGroup) {
        self.generation += 1;
        clients.state.send_modify(|state| state.generation = self.generation);
    }

    /// Ends a group, and adds its requests to the record. Blocks until the last request has ended.
    ///
    /// # Errors
    /// Those of [`Record::collect`].
    pub fn stop(&mut self, clients: ClientGroup) -> io::Result<()> {
        clients.set_phase(Phase::End);
        // A panic is already on standard error. The requests before it are checked all the same.
        let _ = clients.thread.join();
        self.collect()
    }

    /// Adds the requests that clients have reported so far.
    ///
    /// # Errors
    /// The file of the record cannot be written.
    pub fn collect(&mut self) -> io::Result<()> {
        while let Ok(report) = self.reports.try_recv() {
            match report {
                Report::Event(at, event) => self.record(at, event)?,
                Report::Ended { group, due, sample, why, is_wrong } => {
                    self.tally.count(&sample, why, is_wrong);
                    let sample = Sample { start_us: self.micros_at(due), ..sample };
                    self.samples.iter_mut().for_each(|samples| samples.push((group, sample)));
                }
            }
        }
        self.file.as_mut().map_or(Ok(()), Write::flush)
    }

    fn record(&mut self, at: Instant, event: Event) -> io::Result<()> {
        let at = Timestamp(at.duration_since(self.begun).as_micros() as u64);
        if let Some(file) = &mut self.file {
            writeln!(file, "{}", jsonl::encode_event(at, &event))?;
        }
        self.history.record_at(at, event).map_err(io::Error::other)
    }

    /// Reads all keys of the record through each of these nodes. The cluster must be idle, with all copies in sync:
    /// from now on, the checker requires every acknowledged write, also those that only fallbacks had stored. Call
    /// [`Record::collect`] afterwards.
    ///
    /// # Errors
    /// A key that could not be read, and why.
    pub fn read_all(&mut self, nodes: &[SocketAddr]) -> impl Future<Output = Result<(), String>> + use<> {
        // The event comes after all earlier requests.
        let _ = self.sender.send(Report::Event(now(), Event::Quiescent));
        let keys: Arc<[Key]> = self.history.keys().map(|(key, _)| key.clone()).collect();
        let mut readers = vec![];
        for &node in nodes {
            readers.extend((0..CHECKERS).map(|at| (node, at, self.worker([node].into(), Rng::new(self.seed)))));
        }
        async move {
            let mut reads = JoinSet::new();
            for (node, at, mut worker) in readers {
                let keys = Arc::clone(&keys);
                reads.spawn(async move {
                    for key in keys.iter().skip(at).step_by(CHECKERS) {
                        if worker.read(key.clone()).await.is_none() {
                            return Err(format!("cannot read {key} from {node}: {}", worker.failure));
                        }
                    }
                    Ok(())
                });
            }
            reads.join_all().await.into_iter().collect()
        }
    }

    /// Checks the record. Returns all violations.
    pub fn check(&self) -> Vec<Violation> {
        check(&self.history, Mode::Cluster)
    }

    /// The recorded requests and responses.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Counts of the requests so far.
    pub fn counts(&self) -> &OpCounts {
        &self.tally
    }

    /// Microseconds from the beginning of the record to `at`.
    pub fn micros_at(&self, at: Instant) -> i64 {
        i64::try_from(at.saturating_duration_since(self.begun).as_micros()).unwrap_or(i64::MAX)
    }

    /// Removes and returns the samples so far, each with the number of its group. Their times count from the beginning
    /// of the record.
    pub fn take_samples(&mut self) -> Vec<(u16, Sample)> {
        self.samples.as_mut().map(std::mem::take).unwrap_or_default()
    }
}

impl ClientGroup {
    /// Makes the clients use these nodes from their next request on.
    pub(super) fn set_nodes(&self, nodes: &[SocketAddr]) {
        self.state.send_if_modified(|state| {
            let is_new = *state.nodes != *nodes;
            if is_new {
                state.nodes = nodes.into();
            }
            is_new
        });
    }

    /// Tells the clients whether connections between nodes may break now; see [`GroupState`].
    pub(super) fn set_connections_break(&self, value: bool) {
        self.state.send_if_modified(|state| std::mem::replace(&mut state.connections_break, value) != value);
    }

    /// Pauses all clients. The returned future ends when no request is in flight.
    pub(super) fn pause(&self) -> impl Future<Output = ()> + use<> {
        self.set_phase(Phase::Pause);
        let (mut paused, all) = (self.paused.clone(), self.count);
        async move {
            // An error means that all clients have ended.
            let _ = paused.wait_for(|paused| *paused == all).await;
        }
    }

    pub fn set_phase(&self, phase: Phase) {
        self.state.send_modify(|state| state.phase = phase);
    }

    pub fn is_done(&self) -> bool {
        self.thread.is_finished()
    }
}

/// Creates a runtime for one thread.
///
/// # Errors
/// An error of the kernel.
pub fn runtime() -> io::Result<Runtime> {
    Builder::new_current_thread().enable_all().build()
}

fn still_value(number: u64, bytes: usize) -> Value {
    let text = format!("still {number} ");
    let value = text.repeat(1 + bytes / text.len())[..bytes.max(text.len())].to_owned();
    Value::new(value).expect("within the bound of values")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_are_sent_when_they_are_due_and_end() {
        let begin = now();
        let pace = RateSchedule { rate: 200.0, start: begin, end: begin + Duration::from_millis(50) };
        let steps: Vec<Instant> = pace.start().unwrap().into_iter().inspect(|due| assert!(*due <= now())).collect();
        let apart = Duration::from_millis(5);
        assert_eq!(steps, (0..10).map(|step| begin + apart * step).collect::<Vec<_>>());
    }
}
