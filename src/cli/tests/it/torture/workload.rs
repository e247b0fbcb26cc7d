//! Clients that put, delete, read and send batches, and record a history of all requests and replies.
//!
//! Most clients write a few hot keys: without a context, with one, or as siblings. Some write large values in batches,
//! so that the node flushes memtables and recycles log segments meanwhile. Half of the clients use operation ids.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use sloop_checker::{AchievedLevel, Action, Event, History, Mode, ObservedVersion, OpId, Outcome, Replaces};
use sloop_client::{
    Client, ClientConfig, Error, Result as ClientResult, ServerError, Sibling, VersionList, WriteMode, WriteResult,
};
use sloop_wire::message::RequestOptions;
use sloop_wire::types::{Dot, Key, Value};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

use crate::settings::Dice;

/// Clients that work at the same time, each on its own connection.
pub(super) const CLIENTS: u32 = 16;
/// How many of them write large values.
const BULK_CLIENTS: u32 = 4;
const CHECKER: u32 = CLIENTS;

/// Keys that most clients write in one round, and keys for large values.
const HOT_KEYS: usize = 6;
const BULK_KEYS: usize = 160;
/// Rounds after which the clients use other keys: the time of the check grows with the square of a key's history. The
/// test reads the old keys again at the end.
const ROUNDS_OF_A_KEY: u32 = 10;

/// Keys of one batch, and the bytes of a value in it.
const BATCH: usize = 8;
const BULK_BYTES: usize = 100_000;

/// The history of the clients of all rounds.
#[derive(Default)]
pub(crate) struct Record {
    history: History,
    /// Operations with an unknown outcome. They can take effect until the node ends.
    open: BTreeSet<OpId>,
    acknowledged: u64,
    overdue: u64,
    /// Failures that a healthy node does not return.
    unexpected: Vec<String>,
}

impl Record {
    fn add(&mut self, report: Report) {
        match report {
            Report::Event(event) => self.take(event),
            Report::Overdue => self.overdue += 1,
            Report::Unexpected(what) => self.unexpected.push(what),
        }
    }

    fn take(&mut self, event: Event) {
        match &event {
            Event::Begin { id: name, .. } => self.open.insert(*name),
            Event::End { id: name, outcome } => {
                self.acknowledged += u64::from(matches!(outcome, Outcome::Written { .. }));
                self.open.remove(name)
            }
            Event::Quiescent => false,
        };
        self.history.record(event);
    }

    /// The process is dead, so no open operation can take effect any more.
    pub(crate) fn node_ended(&mut self) {
        for name in std::mem::take(&mut self.open) {
            self.history.record(Event::End { id: name, outcome: Outcome::Unknown });
        }
    }

    /// Number of acknowledged writes.
    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// Number of operations without a reply before their deadline.
    pub(crate) fn overdue(&self) -> u64 {
        self.overdue
    }

    /// Number of operations, and of acknowledged writes.
    pub(crate) fn totals(&self) -> (usize, usize) {
        self.history.totals()
    }

    /// All broken promises and unexpected failures, one on each line.
    pub(crate) fn violations(&self) -> Vec<String> {
        let violations = sloop_checker::check(&self.history, Mode::SingleNode);
        self.unexpected.iter().cloned().chain(violations.iter().map(ToString::to_string)).collect()
    }

    pub(crate) fn history(&self) -> &History {
        &self.history
    }
}

/// Clients of one process of a node.
pub(crate) struct Clients {
    clients: JoinSet<()>,
    reports: UnboundedReceiver<Report>,
}

enum Report {
    Event(Event),
    /// A client got no reply before the deadline, and continues.
    Overdue,
    /// A client got an unexpected failure.
    Unexpected(String),
}

impl Clients {
    /// Starts the clients. `deadline` is the timeout of each request.
    pub(crate) fn begin(to: SocketAddr, round: u32, deadline: Duration, dice: &mut Dice) -> Clients {
        let (sender, reports) = unbounded_channel();
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            let has_ids = client.is_multiple_of(2);
            let settings = Settings { to, client, round, deadline, has_ids, reports: sender.clone() };
            let dice = dice.split();
            if client < BULK_CLIENTS {
                clients.spawn(move_bulk(settings, dice))
            } else {
                clients.spawn(work(settings, dice))
            };
        }
        Clients { clients, reports }
    }

    /// Records the reports of the clients until the condition holds.
    pub(crate) async fn until(&mut self, record: &mut Record, enough: impl Fn(&Record) -> bool) {
        while !enough(record) {
            assert!(self.listen(record).await, "no client ends before its node");
        }
    }

    /// Records the next report of a client. Returns false when all clients have ended.
    pub(crate) async fn listen(&mut self, record: &mut Record) -> bool {
        self.reports.recv().await.map(|report| record.add(report)).is_some()
    }

    /// The node is dead. Stops the clients, and records their last reports.
    pub(crate) async fn end(mut self, record: &mut Record) {
        self.clients.shutdown().await;
        while let Ok(report) = self.reports.try_recv() {
            record.add(report);
        }
        record.node_ended();
    }
}

/// Reads the keys of these rounds, with a GET and with a request for siblings. The history has the reads in round
/// `as_round`.
pub(crate) async fn check(to: SocketAddr, as_round: u32, rounds: impl Iterator<Item = u32>, record: &mut Record) {
    let (sender, mut reports) = unbounded_channel();
    let deadline = Duration::from_secs(30);
    let settings = Settings { to, client: CHECKER, round: as_round, deadline, has_ids: true, reports: sender };
    let mut checker = Worker::new(settings).await;
    for key in rounds.flat_map(|round| hot_keys(round).chain(bulk_keys(round))) {
        let read = checker.get(key.clone()).await.is_continue() && checker.copies(key).await.is_continue();
        assert!(read, "a running node answers reads");
    }
    drop(checker);
    while let Some(report) = reports.recv().await {
        record.add(report);
    }
}

/// The first round of each set of keys, up to this round.
pub(crate) fn eras(last: u32) -> impl Iterator<Item = u32> {
    (0..=last / ROUNDS_OF_A_KEY).map(|era| era * ROUNDS_OF_A_KEY)
}

fn hot_keys(round: u32) -> impl Iterator<Item = Key> {
    let era = round / ROUNDS_OF_A_KEY;
    (0..HOT_KEYS).map(move |n| Key::new(format!("key-{era}-{n}")).unwrap())
}

fn bulk_keys(round: u32) -> impl Iterator<Item = Key> {
    let era = round / ROUNDS_OF_A_KEY;
    (0..BULK_KEYS).map(move |n| Key::new(format!("bulk-{era}-{n}")).unwrap())
}

/// Replaces a value by its unique beginning, its length and its checksum. The values of all rounds would not fit in
/// memory.
fn mark(value: &Value) -> Value {
    let bytes = value.as_bytes();
    let begins = &bytes[..bytes.len().min(24)];
    Value::new([begins, format!(" {} {:08x}", bytes.len(), crc32c::crc32c(bytes)).as_bytes()].concat()).unwrap()
}

/// The checker for a single node does not use the level of a reply.
fn acknowledged(written: &WriteResult) -> Outcome {
    // The client has retried, and the version of its first attempt was replaced meanwhile, so the reply has no dot.
    if written.dot == Dot::NONE {
        return Outcome::Unknown;
    }
    let superseded = written.superseded.to_vec();
    Outcome::Written { dot: written.dot, superseded, level: AchievedLevel::default(), retried: false }
}

fn shown(siblings: &[Sibling]) -> Vec<ObservedVersion> {
    siblings.iter().map(|sibling| ObservedVersion { dot: sibling.dot, value: Some(mark(&sibling.value)) }).collect()
}

fn read_shows(versions: Vec<ObservedVersion>, tombstones: bool) -> Outcome {
    Outcome::Read { versions, tombstones, level: AchievedLevel::default() }
}

/// A client that sends requests until its node is gone.
async fn work(settings: Settings, mut dice: Dice) {
    let mut worker = Worker::new(settings).await;
    let keys: Vec<Key> = hot_keys(worker.settings.round).collect();
    loop {
        let key = keys[dice.index(keys.len())].clone();
        let causality = worker.choose_causality(&key, &mut dice);
        let next = match dice.below(10) {
            0..3 => worker.get(key).await,
            3..4 => worker.copies(key).await,
            // A delete has to replace something.
            4..6 if causality.1 == WriteMode::Sibling => {
                worker.write(key, None, (Replaces::Current, WriteMode::Blind)).await
            }
            4..6 => worker.write(key, None, causality).await,
            _ => {
                let value = worker.value(0, random_size(&mut dice));
                worker.write(key, Some(value), causality).await
            }
        };
        if next.is_break() {
            return;
        }
    }
}

/// Size of a value: mostly small, sometimes large.
fn random_size(dice: &mut Dice) -> usize {
    match dice.below(40) {
        0 => 300_000 + dice.index(700_000),
        1..3 => 60_000,
        3..8 => 5_000,
        _ => dice.index(200),
    }
}

/// A client that writes and reads batches until its node is gone.
async fn move_bulk(settings: Settings, mut dice: Dice) {
    let mut worker = Worker::new(settings).await;
    let keys: Vec<Key> = bulk_keys(worker.settings.round).collect();
    loop {
        let batch: Vec<Key> = (0..BATCH).map(|_| keys[dice.index(keys.len())].clone()).collect();
        let next = if dice.below(4) == 0 { worker.read_many(batch).await } else { worker.write_many(batch).await };
        if next.is_break() {
            return;
        }
    }
}

/// The settings of a client.
struct Settings {
    to: SocketAddr,
    client: u32,
    round: u32,
    deadline: Duration,
    /// Whether the client uses operation ids.
    has_ids: bool,
    reports: UnboundedSender<Report>,
}

struct Worker {
    node: Client,
    settings: Settings,
    operations: u32,
    /// The last reply with a context: its operation, key and context.
    known: Option<(OpId, Key, Bytes)>,
}

impl Worker {
    async fn new(settings: Settings) -> Worker {
        let mut options = ClientConfig::new(settings.to.to_string());
        options.operation_ids = settings.has_ids;
        options.deadline = settings.deadline;
        options.connect_timeout = Duration::from_secs(30);
        let node = options.connect().await.expect("a ready node accepts connections");
        Worker { node, settings, operations: 0, known: None }
    }

    /// Chooses what the next write of this key replaces, for the history and for the node.
    fn choose_causality(&self, key: &Key, dice: &mut Dice) -> (Replaces, WriteMode) {
        match (&self.known, dice.below(4)) {
            (Some((name, of, context)), 0..3) if of == key => {
                (Replaces::Context(*name), WriteMode::Context(context.clone()))
            }
            (_, 0) => (Replaces::Nothing, WriteMode::Sibling),
            _ => (Replaces::Current, WriteMode::Blind),
        }
    }

    /// A value that no other operation writes. It repeats the name of the operation.
    fn value(&self, ahead: u32, bytes: usize) -> Value {
        let Settings { client, round, .. } = self.settings;
        let name = format!("{client}/{round}/{}/", self.operations + ahead);
        Value::new(name.repeat(1 + bytes / name.len())).unwrap()
    }

    fn begin(&mut self, key: Key, action: Action) -> OpId {
        self.operations += 1;
        let name = OpId { client: self.settings.client, number: self.settings.round * 1_000_000 + self.operations };
        self.report(Report::Event(Event::Begin { id: name, key, action, requested: RequestOptions::default().into() }));
        name
    }

    async fn get(&mut self, key: Key) -> ControlFlow<()> {
        let name = self.begin(key.clone(), Action::Read);
        let read = self.node.get(&key).await;
        let read = read.map(|entry| (read_shows(shown(entry.siblings()), false), entry.context().clone()));
        self.end(name, key, read)
    }

    async fn copies(&mut self, key: Key) -> ControlFlow<()> {
        let name = self.begin(key.clone(), Action::Read);
        let shown =
            |copy: sloop_client::VersionInfo| ObservedVersion { dot: copy.dot, value: copy.value.as_ref().map(mark) };
        let read = self.node.local_versions(&key).await;
        let read = read.map(|VersionList { versions: copies, context }| {
            (read_shows(copies.into_iter().map(shown).collect(), true), context)
        });
        self.end(name, key, read)
    }

    /// Puts a value, or deletes the key.
    async fn write(
        &mut self,
        key: Key,
        value: Option<Value>,
        (replaces, causality): (Replaces, WriteMode),
    ) -> ControlFlow<()> {
        let name = self.begin(key.clone(), Action::Write { value: value.as_ref().map(mark), replaces });
        let write = match value {
            Some(value) => self.node.put(&key, value),
            None => self.node.delete(&key),
        };
        let written = write.context(causality).await;
        let written = written.map(|written| (acknowledged(&written), written.context));
        self.end(name, key, written)
    }

    /// Records the end of an operation. Breaks if the node is gone.
    fn end(&mut self, name: OpId, key: Key, ended: ClientResult<(Outcome, Bytes)>) -> ControlFlow<()> {
        let (outcome, context) = match ended {
            Ok(ended) => ended,
            Err(error) => return self.failed(name, &error),
        };
        self.known = (!context.is_empty()).then_some((name, key, context));
        self.report(Report::Event(Event::End { id: name, outcome }));
        ControlFlow::Continue(())
    }

    async fn write_many(&mut self, keys: Vec<Key>) -> ControlFlow<()> {
        let values: Vec<Value> = (0..).zip(&keys).map(|(ahead, _)| self.value(ahead, BULK_BYTES)).collect();
        let write = |value| Action::Write { value: Some(mark(value)), replaces: Replaces::Current };
        let names: Vec<OpId> =
            keys.iter().zip(&values).map(|(key, value)| self.begin(key.clone(), write(value))).collect();
        let written = self.node.put_many(keys.iter().zip(values)).await;
        self.ended(names, written, |written| acknowledged(&written))
    }

    async fn read_many(&mut self, keys: Vec<Key>) -> ControlFlow<()> {
        let names: Vec<OpId> = keys.iter().map(|key| self.begin(key.clone(), Action::Read)).collect();
        let read = self.node.get_many(keys).await;
        self.ended(names, read, |entry| read_shows(shown(entry.siblings()), false))
    }

    /// Records the end of each operation of a batch.
    fn ended<T>(
        &mut self,
        names: Vec<OpId>,
        ends: Vec<ClientResult<T>>,
        outcome: impl Fn(T) -> Outcome,
    ) -> ControlFlow<()> {
        let mut next = ControlFlow::Continue(());
        for (name, end) in names.into_iter().zip(ends) {
            match end {
                Ok(done) => self.report(Report::Event(Event::End { id: name, outcome: outcome(done) })),
                Err(error) if self.failed(name, &error).is_break() => next = ControlFlow::Break(()),
                Err(_) => {}
            }
        }
        next
    }

    /// Records a failure. An operation that may have written stays open until the node ends.
    fn failed(&self, name: OpId, error: &Error) -> ControlFlow<()> {
        if !error.may_have_written() {
            self.report(Report::Event(Event::End { id: name, outcome: Outcome::Rejected }));
        }
        match error {
            Error::Connection { .. } => return ControlFlow::Break(()),
            Error::Deadline { .. } | Error::Server(ServerError::QuorumNotMet { .. } | ServerError::TooLate { .. }) => {
                self.report(Report::Overdue)
            }
            // The queue is full, the node is stopping, or the key has too many siblings.
            Error::Server(
                ServerError::Overloaded { .. } | ServerError::ShuttingDown | ServerError::VersionLimit(_),
            ) => {}
            other => self.report(Report::Unexpected(format!("{name:?}: {other}"))),
        }
        ControlFlow::Continue(())
    }

    fn report(&self, report: Report) {
        // The receiver is gone when the round is over.
        let _ = self.settings.reports.send(report);
    }
}
