//! A [`Worker`] is one client of a test. It sends requests with the client library, and reports each of them to the
//! [`HistoryRecorder`](crate::clients::HistoryRecorder).

mod calls;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use sloop_checker::{AchievedLevel, Action, Event, OpId, Options, Outcome, Replaces};
use sloop_client::{Client, ClientConfig, Entry, Error, Key, Patch, Result, Value, WriteMode, WriteResult};
use sloop_loadgen::now;
use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::workload::Rng;
use sloop_tls::ClientTls;
use sloop_wire::handshake::Token;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

/// The default timeout of a request, including retries.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The level of every successful request to a cluster of one node.
pub const SINGLE_NODE: AchievedLevel =
    AchievedLevel { n: 1, quorum: 1, replicas: 1, fallbacks: 0, degraded: false, stale_ms: None };

/// The label of workers that preload keys or read all keys of an idle cluster.
const NO_LABEL: u16 = u16::MAX;

/// Number of hexadecimal digits of the sequence number at the start of a numbered value.
const SEQUENCE_DIGITS: usize = 16;

/// How clients authenticate.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The access token; empty for none.
    pub token: Token,
    /// The trusted CAs; `None` for connections without TLS.
    pub tls: Option<ClientTls>,
}

/// The options of all requests of a client.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RequestOptions {
    /// The read quorum R, or 0 for the cluster's default.
    pub read_quorum: u8,
    /// The write quorum W, or 0 for the cluster's default.
    pub write_quorum: u8,
    /// The timeout of each request, including retries.
    pub deadline: Option<Duration>,
    /// The maximum staleness that reads accept.
    pub staleness: Option<Duration>,
    /// Whether requests go directly to a replica of their key. By default, half of the clients route this way.
    pub routing: Option<bool>,
    /// Whether the client neither hedges nor avoids the nodes that it finds slow.
    pub never_hedges: bool,
}

/// The versions that a write replaces, expressed both for the checker and for the wire protocol.
#[derive(Clone, Debug, PartialEq)]
pub struct WriteContext {
    replaces: Replaces,
    pub mode: WriteMode,
}

impl WriteContext {
    /// Replaces all earlier writes.
    pub const BLIND: WriteContext = WriteContext { replaces: Replaces::Current, mode: WriteMode::Blind };
    /// Replaces nothing.
    pub const SIBLING: WriteContext = WriteContext { replaces: Replaces::Nothing, mode: WriteMode::Sibling };
}

/// The state that all clients of a group watch.
#[derive(Clone, Debug)]
pub(crate) struct GroupState {
    pub(crate) phase: Phase,
    pub(crate) nodes: Vec<SocketAddr>,
    /// The generation of hot keys that clients write. They also read earlier generations.
    pub(crate) generation: u64,
}

/// What the clients of a group should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Run,
    /// Complete the current step, and wait.
    Pause,
    /// Complete all scheduled steps, and stop.
    Finish,
    /// Complete the current step, and stop.
    Stop,
    /// Stop immediately. Requests in flight get no outcome.
    Abort,
}

/// A message from a worker to the recorder.
#[derive(Debug)]
pub(crate) enum Report {
    Event(Instant, Event),
    /// The statistics of a completed request. The recorder converts `due` to the start time of the sample.
    Completed {
        label: u16,
        due: Instant,
        sample: Sample,
        error: Option<String>,
    },
    /// A response that cannot be correct.
    InvalidResponse(String),
}

/// A client whose operations are recorded.
///
/// Each operation returns the client library's result. A successful one also returns the context with which a later
/// write can replace the versions that it saw.
pub struct Worker {
    /// The client's id in the history.
    id: u32,
    operations: u32,
    /// The configuration of the next connection.
    pub config: ClientConfig,
    /// `None` until a node has accepted the connection.
    client: Option<Client>,
    pub(crate) options: RequestOptions,
    /// Labels the client's latency samples, for example with the id of its group.
    pub label: u16,
    /// Maps a value to the fingerprint that the history stores in its place. Distinct values must stay distinct.
    pub fingerprint: fn(&Value) -> Value,
    pub rng: Rng,
    pub next: NextOp,
    /// `None` outside of a group.
    pub(crate) group_state: Option<watch::Receiver<GroupState>>,
    reports: UnboundedSender<Report>,
}

/// How the next operation is measured.
#[derive(Clone, Copy, Debug, Default)]
pub struct NextOp {
    /// The scheduled start, from which latency is measured to avoid coordinated omission. `None` means now.
    pub due: Option<Instant>,
    /// The sequence number of the key's latest acknowledged write. A read that returns only older values is stale.
    pub(crate) latest: Option<u64>,
    /// See [`Sample::delay_ms`].
    pub(crate) delay_ms: Option<u16>,
}

/// An operation in flight.
pub(crate) struct PendingOp {
    id: OpId,
    kind: &'static str,
    started: Instant,
    measurement: NextOp,
}

impl Worker {
    pub(crate) fn new(
        id: u32,
        nodes: &[SocketAddr],
        credentials: &Credentials,
        rng: Rng,
        reports: UnboundedSender<Report>,
    ) -> Worker {
        let mut config = ClientConfig::new(Vec::<String>::new());
        config.token = credentials.token.clone();
        if let Some(tls) = &credentials.tls {
            config.set_tls(tls.clone());
        }
        config.deadline = DEFAULT_TIMEOUT;
        config.routing = id.is_multiple_of(2);
        let mut worker = Worker {
            id,
            operations: 0,
            config,
            client: None,
            options: RequestOptions::default(),
            label: NO_LABEL,
            fingerprint: without_padding,
            rng,
            next: NextOp::default(),
            group_state: None,
            reports,
        };
        worker.reconnect(nodes, id as usize);
        worker
    }

    pub fn id(&self) -> u32 {
        self.id
    }

    /// Makes the next operation connect to `nodes[first % nodes.len()]`, or to the following nodes if that fails.
    pub fn reconnect(&mut self, nodes: &[SocketAddr], first: usize) {
        self.config.nodes = (0..nodes.len()).map(|i| nodes[(first + i) % nodes.len()].to_string()).collect();
        self.client = None;
    }

    /// Returns a string that is unique in the history, provided that the worker starts an operation between any two
    /// calls.
    pub fn unique_id(&self) -> String {
        format!("{}/{}", self.id, self.operations)
    }

    /// Returns the number of operations that the worker has started.
    pub(crate) fn operations(&self) -> u32 {
        self.operations
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.options.deadline.unwrap_or(self.config.deadline)
    }

    /// Returns the current generation of hot keys.
    pub(crate) fn generation(&self) -> u64 {
        self.group_state.as_ref().map_or(0, |state| state.borrow().generation)
    }

    /// Connects, unless the worker is connected. A failure counts as a failed read.
    pub async fn connect(&mut self) -> Result<Client> {
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }
        let result = self.config.clone().connect().await;
        if let Err(error) = &result {
            self.report_not_started(error.to_string());
        }
        Ok(self.client.insert(result?).clone())
    }

    /// Puts a value, or deletes the key if `value` is `None`.
    pub async fn write(
        &mut self,
        key: &Key,
        value: Option<Value>,
        context: WriteContext,
    ) -> Result<(WriteResult, WriteContext)> {
        self.write_with_ttl(key, value, context, None).await
    }

    /// Like [`Worker::write`], but gives a value a time to live in milliseconds.
    pub(crate) async fn write_with_ttl(
        &mut self,
        key: &Key,
        value: Option<Value>,
        context: WriteContext,
        ttl_ms: Option<u64>,
    ) -> Result<(WriteResult, WriteContext)> {
        let client = self.connect().await?;
        let op = self.begin_write(key, value.as_ref(), context.replaces, ttl_ms);
        let request = match (value, ttl_ms) {
            (Some(value), Some(ttl_ms)) => client.put(key, value).ttl(Duration::from_millis(ttl_ms)),
            (Some(value), None) => client.put(key, value),
            (None, _) => client.delete(key),
        };
        let result = request.quorum(self.options.write_quorum).deadline(self.timeout()).context(context.mode).await;
        let written = self.end_write(&op, result)?;
        let context = op.context(WriteMode::from(&written));
        Ok((written, context))
    }

    /// Patches a key. Single fields cannot have a TTL.
    pub(crate) async fn patch(&mut self, key: &Key, mut changes: sloop_checker::Patch) -> Result<WriteResult> {
        let client = self.connect().await?;
        let patch = changes.remove.iter().fold(Patch::new(), Patch::remove);
        let patch = changes.set.iter().fold(patch, |patch, (name, value)| patch.set(name, value.clone()));
        let patch = changes.add.iter().fold(patch, |patch, (name, amount)| patch.add(name, *amount));
        let mut request = client.patch(key, if changes.clear_ttl { patch.clear_ttl() } else { patch });
        if let Some(ttl_ms) = changes.key_ttl_ms {
            request = request.ttl(Duration::from_millis(ttl_ms));
        }
        for text in changes.set.values_mut() {
            let value = Value::new(std::mem::take(text)).expect("the workloads set valid values");
            *text = String::from_utf8_lossy((self.fingerprint)(&value).as_bytes()).into_owned();
        }
        let op = self.begin(key, "put", Action::Patch(changes), self.options.write_quorum);
        let result = request.quorum(self.options.write_quorum).deadline(self.timeout()).await;
        self.end_write(&op, result)
    }

    /// Gets a key.
    pub async fn read(&mut self, key: &Key) -> Result<(Entry, WriteContext)> {
        let client = self.connect().await?;
        let mut request = client.get(key).quorum(self.options.read_quorum).deadline(self.timeout());
        if let Some(staleness) = self.options.staleness {
            request = request.staleness(staleness);
        }
        let op = self.begin(key, "get", Action::Read, self.options.read_quorum);
        let result = request.await;
        let entry = self.end_read(&op, result)?;
        let context = op.context(WriteMode::from(&entry));
        Ok((entry, context))
    }

    /// Reads the stored versions of a key, and records their values. The cluster must have only one node.
    pub async fn read_local_versions(&mut self, key: &Key) -> Result<WriteContext> {
        let client = self.connect().await?;
        let op = self.begin(key, "get", Action::Read, 0);
        let list = client.local_versions(key).await.inspect_err(|error| self.fail(&op, error))?;
        let values = list.versions.iter().filter_map(|version| version.value.as_ref()).map(self.fingerprint).collect();
        self.end(&op, Outcome::Read { values, level: SINGLE_NODE });
        self.report_sample(&op, op.sample(OpResult::Found), None);
        Ok(op.context(WriteMode::Context(list.context)))
    }

    /// Puts values without a context in one batch, and returns the errors.
    pub async fn write_batch(&mut self, entries: &[(Key, Value)]) -> Vec<Error> {
        let client = match self.connect().await {
            Ok(client) => client,
            Err(error) => return vec![error],
        };
        let ops: Vec<_> =
            entries.iter().map(|(key, value)| self.begin_write(key, Some(value), Replaces::Current, None)).collect();
        let results = client.put_many(entries.to_vec()).await;
        ops.iter().zip(results).filter_map(|(op, result)| self.end_write(op, result).err()).collect()
    }

    /// Gets keys in one batch, and returns the errors.
    pub async fn read_batch(&mut self, keys: &[Key]) -> Vec<Error> {
        let client = match self.connect().await {
            Ok(client) => client,
            Err(error) => return vec![error],
        };
        let ops: Vec<_> = keys.iter().map(|key| self.begin(key, "get", Action::Read, 0)).collect();
        let results = client.get_many(keys.to_vec()).await;
        ops.iter().zip(results).filter_map(|(op, result)| self.end_read(op, result).err()).collect()
    }

    /// Reports a response that cannot be correct, which fails the test.
    pub fn report_invalid_response(&self, description: String) {
        self.report(Report::InvalidResponse(description));
    }

    /// Counts the next operation as failed although it was never sent.
    pub(crate) fn report_not_started(&mut self, error: String) {
        let op = self.new_op("get");
        self.report_sample(&op, op.sample(OpResult::Failed), Some(error));
    }

    fn new_op(&mut self, kind: &'static str) -> PendingOp {
        self.operations += 1;
        PendingOp {
            id: OpId { client: self.id, number: self.operations },
            kind,
            started: now(),
            measurement: std::mem::take(&mut self.next),
        }
    }

    /// Records the invocation of an operation that is about to be sent.
    pub(crate) fn begin(&mut self, key: &Key, kind: &'static str, action: Action, quorum: u8) -> PendingOp {
        let op = self.new_op(kind);
        let options = Options { quorum, at_most_once: matches!(action, Action::Patch(_)), ..Options::default() };
        self.report(Report::Event(op.started, Event::Begin { id: op.id, key: key.clone(), action, options }));
        op
    }

    fn begin_write(&mut self, key: &Key, value: Option<&Value>, replaces: Replaces, ttl_ms: Option<u64>) -> PendingOp {
        let kind = if value.is_some() { "put" } else { "delete" };
        let action = Action::Write { value: value.map(self.fingerprint), replaces, ttl_ms };
        self.begin(key, kind, action, self.options.write_quorum)
    }

    fn end_write(&self, op: &PendingOp, result: Result<WriteResult>) -> Result<WriteResult> {
        let written = result.inspect_err(|error| self.fail(op, error))?;
        self.report_sample(op, op.sample(OpResult::Written), None);
        self.end(op, Outcome::Written { level: written.quorum.into(), retried: written.incomplete });
        Ok(written)
    }

    fn end_read(&self, op: &PendingOp, result: Result<Entry>) -> Result<Entry> {
        let entry = result.inspect_err(|error| self.fail(op, error))?;
        let siblings = entry.siblings();
        let newest = siblings.iter().filter_map(|sibling| sequence_number(sibling.value.as_bytes())).max();
        let is_stale = newest < op.measurement.latest;
        let staleness_ms = Some(entry.quorum_report().staleness_ms.unwrap_or(u32::MAX));
        let sample = op.sample(if entry.is_absent() { OpResult::Absent } else { OpResult::Found });
        self.report_sample(op, Sample { is_stale, staleness_ms, ..sample }, None);
        self.end(op, Outcome::of_reply(entry.reply(), self.fingerprint));
        Ok(entry)
    }

    fn end(&self, op: &PendingOp, outcome: Outcome) {
        self.report(Report::Event(now(), Event::End { id: op.id, outcome }));
    }

    fn fail(&self, op: &PendingOp, error: &Error) {
        if matches!(error, Error::Unexpected { .. }) {
            self.report_invalid_response(error.to_string());
        }
        self.record_failure(op, error.may_have_written(), error.to_string());
    }

    /// Records an error. An operation that may still take effect stays open in the history.
    pub(crate) fn record_failure(&self, op: &PendingOp, may_have_written: bool, error: String) {
        if !may_have_written {
            self.end(op, Outcome::Rejected);
        }
        let result = if op.kind != "get" && may_have_written { OpResult::Unknown } else { OpResult::Failed };
        self.report_sample(op, op.sample(result), Some(error));
    }

    fn report_sample(&self, op: &PendingOp, sample: Sample, error: Option<String>) {
        self.report(Report::Completed { label: self.label, due: op.due(), sample, error });
    }

    fn report(&self, report: Report) {
        // Sending fails if the run has failed and dropped the recorder.
        let _ = self.reports.send(report);
    }
}

impl PendingOp {
    /// Returns the time from which the operation's latency is measured.
    fn due(&self) -> Instant {
        self.measurement.due.unwrap_or(self.started)
    }

    /// Returns the sample of the operation, which has just ended. The recorder sets its start time.
    fn sample(&self, result: OpResult) -> Sample {
        let latency_us = u32::try_from(self.due().elapsed().as_micros()).unwrap_or(u32::MAX);
        Sample { delay_ms: self.measurement.delay_ms, ..Sample::new(0, latency_us, self.kind, result) }
    }

    fn context(&self, mode: WriteMode) -> WriteContext {
        WriteContext { replaces: Replaces::Context(self.id), mode }
    }
}

/// Creates a value of about `bytes` bytes that starts with the sequence number of its write.
pub(crate) fn numbered_value(sequence: u64, bytes: usize) -> Value {
    let mut text = format!("{sequence:016x}") + &"-0123456789abcdef".repeat(bytes / 17);
    text.truncate(bytes.max(SEQUENCE_DIGITS));
    Value::new(text).expect("the value size has been validated")
}

/// Parses the sequence number of a [`numbered_value`].
fn sequence_number(value: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(value.get(..SEQUENCE_DIGITS)?).ok()?, 16).ok()
}

/// Strips the spaces with which a workload has padded a value, to keep the history small.
fn without_padding(value: &Value) -> Value {
    if !value.as_bytes().ends_with(b"  ") {
        return value.clone();
    }
    Value::new(value.as_bytes().trim_ascii_end().to_vec()).expect("a shorter value is valid")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_value_round_trips() {
        for (bytes, len) in [(0, 16), (16, 16), (17, 17), (1_000, 1_000)] {
            let value = numbered_value(0xabc, bytes);
            assert_eq!((value.as_bytes().len(), sequence_number(value.as_bytes())), (len, Some(0xabc)));
        }
        assert_eq!((sequence_number(b"short"), sequence_number(b"this is not a number")), (None, None));
    }
}
