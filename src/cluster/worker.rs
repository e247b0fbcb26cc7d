//! One client of a group. It sends requests through the client library, and reports each of them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sloop_checker::{Action, Event, ObservedVersion, OpId, Outcome, Replaces};
use sloop_client::{Client, ClientConfig, Entry, Error, Key, Value, WriteMode, WriteResult};
use sloop_hedging::DEFAULT_HEDGE_DELAY;
use sloop_loadgen::now;
use sloop_loadgen::samples::{OpResult, Sample};
use sloop_loadgen::workload::Rng;
use sloop_tls::ClientTls;
use sloop_wire::handshake::Token;
use sloop_wire::message::RequestOptions as WireOptions;
use sloop_wire::types::Dot;
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

/// The default deadline of a request, retries included.
const DEADLINE: Duration = Duration::from_secs(10);

/// If a write takes longer than this, the client or the node may have retried the write on another node.
const RETRY_AFTER: Duration = Duration::from_millis(20);
const _: () = assert!(RETRY_AFTER.as_millis() < DEFAULT_HEDGE_DELAY.as_millis());

/// The group number of clients outside of any group: they write keys before a run, or read all keys of an idle cluster.
const NO_GROUP: u16 = u16::MAX;

/// Digits of the number at the start of a numbered value.
const DIGITS: usize = 16;

/// How clients authenticate.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The authentication token; empty for none.
    pub token: Token,
    /// The CA of the nodes, if connections use TLS.
    pub trust: Option<ClientTls>,
}

/// Options of all requests of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct RequestOptions {
    /// R; 0 for the R of the cluster.
    pub read_quorum: u8,
    /// W; 0 for the W of the cluster.
    pub write_quorum: u8,
    /// Deadline of each request, retries included.
    pub deadline: Option<Duration>,
    /// Reads accept a value that is at most this old.
    pub staleness: Option<Duration>,
    /// Whether clients send requests directly to the owners of a key. If this is not set, every other client does.
    pub routing: Option<bool>,
}

/// The state of a group, which all its clients watch.
#[derive(Clone, Debug)]
pub(super) struct GroupState {
    pub(super) phase: Phase,
    pub(super) nodes: Arc<[SocketAddr]>,
    /// Clients write the hot keys of this generation, and also read those of earlier ones.
    pub(super) generation: u64,
    /// Whether connections between nodes may break now, or broke a moment ago. Then a forwarded write may have been
    /// retried, however fast it was.
    pub(super) connections_break: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Run,
    /// Complete the request in flight, and wait.
    Pause,
    /// Complete all steps that are due already, and end.
    Finish,
    /// Complete the request in flight, and end.
    End,
}

#[derive(Debug)]
pub(super) enum Report {
    /// An event of the history.
    Event(Instant, Event),
    /// The end of a request. `sample` has no time yet. `why` is the error of a failed request. `is_wrong` if the
    /// response cannot be correct.
    Ended { group: u16, due: Instant, sample: Sample, why: Option<String>, is_wrong: bool },
}

pub(super) struct Worker {
    number: u32,
    calls: u32,
    group: u16,
    pub(super) nodes: Arc<[SocketAddr]>,
    access: Credentials,
    /// `None` until a node accepts the connection.
    pub(super) client: Option<Client>,
    requests: RequestOptions,
    pub(super) random: Rng,
    reports: UnboundedSender<Report>,
    /// The error of the last failed request.
    pub(super) failure: String,
    pub(super) next: NextRequest,
    /// `None` outside of a group.
    pub(super) group_state: Option<watch::Receiver<GroupState>>,
}

/// When the next request was due, and which write a read must show.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NextRequest {
    /// When the request was due; `None` for now.
    pub(super) due: Option<Instant>,
    /// The number of the newest acknowledged write. A read that only shows older ones is stale.
    pub(super) newest: Option<u64>,
    /// See [`Sample::delay_ms`].
    pub(super) delay_ms: Option<u16>,
}

/// A request in flight.
struct Call {
    name: OpId,
    operation: &'static str,
    begun: Instant,
    next: NextRequest,
    did_connections_break: bool,
}

impl Worker {
    pub(super) fn new(
        number: u32,
        nodes: Arc<[SocketAddr]>,
        access: Credentials,
        random: Rng,
        reports: UnboundedSender<Report>,
    ) -> Worker {
        Worker {
            number,
            calls: 0,
            group: NO_GROUP,
            nodes,
            access,
            client: None,
            requests: RequestOptions::default(),
            random,
            reports,
            failure: String::new(),
            next: NextRequest::default(),
            group_state: None,
        }
    }

    pub(super) fn in_group(self, group: u16, requests: RequestOptions) -> Worker {
        Worker { group, requests, ..self }
    }

    /// A text that is unique in the history: the numbers of the client and of its next request.
    pub(super) fn unique_id(&self) -> String {
        format!("{}/{}", self.number, self.calls)
    }

    pub(super) fn deadline(&self) -> Duration {
        self.requests.deadline.unwrap_or(DEADLINE)
    }

    /// Reports a step that missed its deadline, because all clients of the group were busy.
    pub(super) fn report_late(&mut self, due: Option<Instant>) {
        let call = self.call("get", NextRequest { due, ..NextRequest::default() });
        self.failed(&call, OpResult::Failed, "no client was free before the deadline".to_owned(), false);
    }

    /// Puts a value, or deletes the key. Returns the name of the request and the response.
    pub(super) async fn write(
        &mut self,
        key: Key,
        value: Option<Value>,
        (replaces, causality): (Replaces, WriteMode),
    ) -> Option<(OpId, WriteResult)> {
        let client = self.connect().await?;
        let write = match value.clone() {
            Some(value) => client.put(&key, value),
            None => client.delete(&key),
        };
        let write = write.quorum(self.requests.write_quorum).deadline(self.deadline()).context(causality);
        let operation = if value.is_some() { "put" } else { "delete" };
        let terms = WireOptions { quorum: self.requests.write_quorum, ..WireOptions::default() };
        let call = self.begin(key, operation, Action::Write { value, replaces }, terms);
        let answer = write.await;
        let took = call.begun.elapsed();
        let written = self.answered(&call, answer)?;
        let WriteResult { dot, superseded, quorum: level, deduplicated: remembered, incomplete, .. } = &written;
        let retried =
            *remembered || *incomplete || RETRY_AFTER < took || call.did_connections_break || self.connections_break();
        // If another write has replaced the version already, the response has no dot. The checker then finds the write
        // by its value.
        let outcome = match *dot {
            Dot::NONE => Outcome::Unknown,
            dot => Outcome::Written { dot, superseded: superseded.to_vec(), level: (*level).into(), retried },
        };
        self.ended(&call, OpResult::Written, false, None, false);
        self.report(Report::Event(now(), Event::End { id: call.name, outcome }));
        Some((call.name, written))
    }

    /// Reads a key. Returns the name of the request and the response.
    pub(super) async fn read(&mut self, key: Key) -> Option<(OpId, Entry)> {
        let client = self.connect().await?;
        let RequestOptions { read_quorum: quorum, staleness, .. } = self.requests;
        let mut get = client.get(&key).quorum(quorum).deadline(self.deadline());
        if let Some(most) = staleness {
            get = get.staleness(most);
        }
        let call = self.begin(key, "get", Action::Read, WireOptions { quorum, ..WireOptions::default() });
        let answer = get.await;
        let entry = self.answered(&call, answer)?;
        let shown = entry.siblings().iter().map(|one| ObservedVersion { dot: one.dot, value: Some(one.value.clone()) });
        let outcome =
            Outcome::Read { versions: shown.collect(), tombstones: false, level: entry.quorum_report().into() };
        let newest = entry.siblings().iter().filter_map(|one| number_in(one.value.as_bytes())).max();
        let is_stale = call.next.newest.is_some_and(|number| newest < Some(number));
        let ending = if entry.is_absent() { OpResult::Absent } else { OpResult::Found };
        self.ended(&call, ending, is_stale, None, false);
        self.report(Report::Event(now(), Event::End { id: call.name, outcome }));
        Some((call.name, entry))
    }

    /// Returns the client, and connects it first if necessary.
    async fn connect(&mut self) -> Option<Client> {
        if self.client.is_none() {
            let first = self.number as usize % self.nodes.len();
            let order = self.nodes.iter().cycle().skip(first).take(self.nodes.len()).map(SocketAddr::to_string);
            let mut options = ClientConfig::new(order.collect::<Vec<_>>());
            options.token = self.access.token.clone();
            if let Some(trust) = &self.access.trust {
                options.set_tls(trust.clone());
            }
            options.deadline = DEADLINE;
            options.routing = self.requests.routing.unwrap_or(self.number.is_multiple_of(2));
            match options.connect().await {
                Ok(client) => self.client = Some(client),
                Err(error) => {
                    let call = self.call("get", self.next);
                    self.failed(&call, OpResult::Failed, error.to_string(), false);
                }
            }
        }
        self.client.clone()
    }

    /// Records a request that is about to be sent.
    fn begin(&mut self, key: Key, operation: &'static str, action: Action, terms: WireOptions) -> Call {
        let next = std::mem::take(&mut self.next);
        let call = self.call(operation, next);
        self.report(Report::Event(now(), Event::Begin { id: call.name, key, action, requested: terms.into() }));
        Call { begun: now(), ..call }
    }

    fn call(&mut self, operation: &'static str, next: NextRequest) -> Call {
        self.calls += 1;
        let name = OpId { client: self.number, number: self.calls };
        Call { name, operation, begun: now(), next, did_connections_break: self.connections_break() }
    }

    /// Returns the response, or reports the error.
    fn answered<T>(&mut self, call: &Call, answer: Result<T, Error>) -> Option<T> {
        let error = match answer {
            Ok(answer) => return Some(answer),
            Err(error) => error,
        };
        let may_have_written = call.operation != "get" && error.may_have_written();
        if !error.may_have_written() {
            self.report(Report::Event(now(), Event::End { id: call.name, outcome: Outcome::Rejected }));
        }
        let ending = if may_have_written { OpResult::Unknown } else { OpResult::Failed };
        self.failed(call, ending, error.to_string(), matches!(error, Error::Unexpected { .. }));
        None
    }

    /// Reports a response that cannot be correct. This ends the run.
    pub(super) fn report_wrong_response(&mut self, why: String) {
        let call = self.call("get", NextRequest::default());
        self.failed(&call, OpResult::Failed, why, true);
    }

    fn failed(&mut self, call: &Call, ending: OpResult, why: String, is_wrong: bool) {
        self.failure.clone_from(&why);
        self.ended(call, ending, false, Some(why), is_wrong);
    }

    fn ended(&self, call: &Call, ending: OpResult, is_stale: bool, why: Option<String>, is_wrong: bool) {
        let due = call.next.due.unwrap_or(call.begun);
        let sample = Sample {
            start_us: 0,
            latency_us: u32::try_from(due.elapsed().as_micros()).unwrap_or(u32::MAX),
            operation: call.operation,
            result: ending,
            is_stale,
            delay_ms: call.next.delay_ms,
            weight: 1,
        };
        self.report(Report::Ended { group: self.group, due, sample, why, is_wrong });
    }

    fn connections_break(&self) -> bool {
        self.group_state.as_ref().is_some_and(|group_state| group_state.borrow().connections_break)
    }

    fn report(&self, report: Report) {
        // The receiver is gone if the run has failed.
        let _ = self.reports.send(report);
    }
}

/// A value of at least this size that begins with the number of its write.
pub(super) fn numbered(number: u64, bytes: usize) -> Value {
    let mut text = format!("{number:016x}") + &"-0123456789abcdef".repeat(bytes / 17);
    text.truncate(bytes.max(DIGITS));
    Value::new(text).expect("sizes are checked before")
}

/// The number at the start of a numbered value.
fn number_in(value: &[u8]) -> Option<u64> {
    u64::from_str_radix(std::str::from_utf8(value.get(..DIGITS)?).ok()?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_numbered_value_has_its_size_and_gives_its_number_back() {
        for (bytes, length) in [(0, 16), (16, 16), (17, 17), (1_000, 1_000)] {
            let value = numbered(0xabc, bytes);
            assert_eq!((value.as_bytes().len(), number_in(value.as_bytes())), (length, Some(0xabc)));
        }
        assert_eq!((number_in(b"short"), number_in(b"this is no number")), (None, None));
    }
}
