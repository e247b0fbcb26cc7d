//! The part of the workload that uses linearizable keys: a few registers and hashes, a lock, and a series of counters.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use sloop_wire::message::{
    Change, Delete, Edit, Expiry, Get, Group, OperationNumber, Outcome, Put, Reply, Request, RequestOptions,
    ServerError, SetCondition, TouchCondition, WriteMode, revision_context,
};
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{Instant, Key, OperationId, Value};

use crate::checker::calls::plain_outcomes;
use crate::checker::counter;
use crate::cluster::Env;
use crate::hashes::{self, VALUE_STEP};
use crate::programs::{self, KEY_PREFIX};
use crate::rng::SimRng;

/// Number of keys apart from the counters. The first is the lock, and the second gets most other requests.
const KEYS: usize = 7;

/// Number of partitions that these keys are in, so that each partition's ballot covers several.
pub(super) const PARTITIONS: u16 = 2;

/// Number of earlier writes that a client retains for late retries.
const MAX_RETRYABLE: usize = 16;

/// Time after its grace period within which a tombstone is usually collected.
const COLLECTION_TIME: Duration = Duration::from_millis(1_500);

/// Generates the requests for linearizable keys.
pub(super) struct Registers {
    keys: Vec<Key>,
    /// Deleted keys that get no request until about the time at which they are collected.
    resting: BTreeMap<Key, Instant>,
    writers: Vec<Writer>,
    last_writer: u64,
    puts: u64,
    adds: u64,
    opaque_ids: u64,
}

/// The state of one client.
#[derive(Default)]
struct Writer {
    id: u64,
    last_number: u64,
    /// The correction of the client's clock that errors have taught it, in microseconds.
    clock_offset: i64,
    /// The last revision that the client has seen of each key.
    revisions: BTreeMap<Key, u64>,
    /// Recent writes that may be sent again, newest first.
    retryable: VecDeque<Request>,
}

/// What a client does after a reply.
pub(super) enum FollowUp {
    Retry,
    /// Writes the key unless it has changed. For the lock, that renews or releases it.
    CompareAndSet,
}

impl Registers {
    pub(super) fn new(clients: usize, ring: Ring) -> Registers {
        let names = (0..).map(|i| Key::new(format!("{KEY_PREFIX}k{i}")).expect("a short key"));
        let mut keys = Vec::from_iter(names.filter(|key| ring.partition(key) < Partition(PARTITIONS)).take(3));
        let prefix = tagged_prefix(ring);
        keys.extend((keys.len()..KEYS).map(|i| Key::new(format!("{prefix}{i}")).expect("a short key")));
        let writers = (1..=clients as u64).map(|id| Writer { id, ..Writer::default() }).collect();
        Registers {
            keys,
            resting: BTreeMap::new(),
            writers,
            last_writer: clients as u64,
            puts: 0,
            adds: 0,
            opaque_ids: 0,
        }
    }

    pub(super) fn random_request(&mut self, client: usize, env: &mut Env) -> Request {
        self.resting.retain(|_, until| *until > env.now);
        let is_awake = |key: &Key| !self.resting.contains_key(key);
        let index = if env.rng.per_mille(300) { 1 } else { env.rng.index(KEYS) };
        let key = self.keys[if is_awake(&self.keys[index]) { index } else { 1 }].clone();
        let key = if env.rng.per_mille(150) { hashes::random_key(&mut env.rng) } else { key };
        let retryable = self.writers[client].retryable.iter().filter(|write| write.key().is_some_and(is_awake));
        let retryable: Vec<&Request> = retryable.collect();
        let request = match env.rng.below(100) {
            0..6 if !retryable.is_empty() => {
                return as_retry(env.rng.pick(&retryable).clone());
            }
            0..30 => Request::Get(Get::new(key)),
            30..33 => Request::Get(Get::new(counter::key(self.adds))),
            33..45 => self.add_to_counter(&mut env.rng),
            45..55 => self.acquire_lock(&mut env.rng),
            55..58 => self.pipeline_of_adds(&mut env.rng),
            58..66 if key != self.keys[0] => self.random_pipeline(client, key, &mut env.rng),
            _ => self.random_write(client, key, &mut env.rng),
        };
        self.complete(client, request, env)
    }

    /// Returns a get, a new write or a late retry for a key.
    pub(super) fn request_for(&mut self, client: usize, key: Key, env: &mut Env) -> Request {
        let earlier = self.writers[client].retryable.iter().find(|write| write.key() == Some(&key));
        let request = match (env.rng.below(10), earlier) {
            (0..2, Some(earlier)) => return as_retry(earlier.clone()),
            (0..4, _) => Request::Get(Get::new(key)),
            _ => self.random_write(client, key, &mut env.rng),
        };
        self.complete(client, request, env)
    }

    /// Returns a key other than the lock, and a new value for it.
    pub(super) fn random_entry(&mut self, rng: &mut SimRng) -> (Key, Value) {
        (self.keys[1 + rng.index(KEYS - 1)].clone(), self.next_value(rng))
    }

    pub(super) fn compare_and_set(&mut self, client: usize, key: Key, env: &mut Env) -> Request {
        let mode = self.expected_revision(client, &key, &mut env.rng);
        let request = if env.rng.per_mille(if key == self.keys[0] { 600 } else { 200 }) {
            delete(key, mode)
        } else {
            self.put(key, mode, &mut env.rng)
        };
        self.complete(client, request, env)
    }

    /// Learns from the outcome of a request, which is `None` if there was no reply.
    pub(super) fn on_reply(
        &mut self,
        client: usize,
        request: &Request,
        outcome: Option<&Outcome>,
        env: &mut Env,
    ) -> Option<FollowUp> {
        let key = request.key().expect("a linearizable request has a key");
        let outcomes = outcome.map(|outcome| plain_outcomes(request, outcome)).unwrap_or_default();
        let outcome = outcomes.last();
        let revision = match outcome {
            Some(Ok(Reply::Read(found))) => Some(found.revision()),
            Some(Ok(Reply::Write(written))) => Some(written.revision()),
            Some(Ok(Reply::Edit(edited))) => Some(edited.revision),
            Some(Err(failure)) => {
                self.correct_clock(client, failure, env);
                failure.revision()
            }
            _ => None,
        };
        let has_no_effect = |outcome: &Outcome| match outcome {
            Ok(Reply::Edit(edited)) => !edited.applied,
            Ok(Reply::Read(_)) => request.is_pipeline(),
            Ok(_) => false,
            Err(failure) => !failure.may_have_written(),
        };
        let is_refused = outcome.is_some() && outcomes.iter().all(has_no_effect);
        let writer = &mut self.writers[client];
        // The refusal of a first attempt is not recorded, so the operation is over and its id must not be used again.
        let may_retry = request.operation().is_some() && (!is_refused || request.options().retry);
        if may_retry && !request.options().retry {
            writer.retryable.push_front(request.clone());
            writer.retryable.truncate(MAX_RETRYABLE);
        }
        let Some(revision) = revision else {
            return (may_retry && env.rng.per_mille(750)).then_some(FollowUp::Retry);
        };
        writer.revisions.insert(key.clone(), revision);
        let grace = env.config.tombstone_grace;
        if revision == 0 && request.is_delete() && self.keys[2..].contains(key) && grace < Duration::from_secs(60) {
            self.resting.insert(key.clone(), env.now + env.rng.duration(grace, grace + COLLECTION_TIME));
            return None;
        }
        let holds_lock = *key == self.keys[0] && matches!(request, Request::Put(_)) && !is_refused;
        let updates = !request.is_write() && self.keys.contains(key) && env.rng.per_mille(400);
        (holds_lock || updates).then_some(FollowUp::CompareAndSet)
    }

    /// Gives a write a new operation number after its last one has failed with `error`.
    pub(super) fn renumber(&mut self, client: usize, request: &mut Request, error: &ServerError, env: &Env) {
        self.correct_clock(client, error, env);
        *request.operation_mut().expect("it is a write") = Some(self.writers[client].next_operation(env));
    }

    /// Continues as a new writer, with the cluster's time, if an operation number was out of range.
    fn correct_clock(&mut self, client: usize, failure: &ServerError, env: &Env) {
        let (ServerError::OperationAhead { now, .. } | ServerError::OperationTooOld { now, .. }) = failure else {
            return;
        };
        self.last_writer += 1;
        let writer = &mut self.writers[client];
        writer.id = self.last_writer;
        writer.last_number = 0;
        writer.clock_offset = now.cast_signed() - (env.true_time().0 * 1_000).cast_signed();
    }

    fn add_to_counter(&mut self, rng: &mut SimRng) -> Request {
        let add = self.adds;
        self.adds += 1;
        let (key, delta) = (counter::key(add), counter::delta(add));
        if counter::is_hash(add) {
            return hashes::add_to_counter(key, delta, rng);
        }
        edit_or_program(Edit::new(key, Change::Add(delta)), rng)
    }

    fn pipeline_of_adds(&mut self, rng: &mut SimRng) -> Request {
        let key = counter::key(self.adds);
        let mut requests = Vec::new();
        while requests.len() < 3 && counter::key(self.adds) == key {
            requests.push(self.add_to_counter(rng));
        }
        Request::Group(Group::pipeline(key, requests))
    }

    fn random_pipeline(&mut self, client: usize, key: Key, rng: &mut SimRng) -> Request {
        let mut requests = vec![self.random_write(client, key.clone(), rng)];
        for _ in 0..rng.between(1, 3) {
            let key = key.clone();
            let is_get = rng.per_mille(300);
            requests.push(if is_get { Request::Get(Get::new(key)) } else { self.random_write(client, key, rng) });
        }
        Request::Group(Group::pipeline(key, requests))
    }

    fn acquire_lock(&mut self, rng: &mut SimRng) -> Request {
        let mode = if rng.per_mille(500) { WriteMode::WaitUntilAbsent } else { WriteMode::Absent };
        self.put(self.keys[0].clone(), mode, rng)
    }

    fn random_write(&mut self, client: usize, key: Key, rng: &mut SimRng) -> Request {
        if key == self.keys[0] {
            return self.acquire_lock(rng);
        }
        if hashes::is_hash(&key) {
            let revision = self.expected_revision(client, &key, rng);
            return hashes::random_write(key, self.next_value(rng), random_expiry(rng), revision, rng);
        }
        let change = match rng.below(100) {
            0..20 => return self.put(key, WriteMode::Blind, rng),
            20..27 => return self.put(key, WriteMode::Absent, rng),
            27..30 => return self.put(key, WriteMode::Present, rng),
            30..45 => {
                let mode = self.expected_revision(client, &key, rng);
                return self.put(key, mode, rng);
            }
            45..55 => return delete(key, WriteMode::Blind),
            55..62 => Change::Delete,
            62..75 => Change::Add(1),
            75..85 => Change::Touch(TouchCondition::Always),
            _ => {
                let condition = rng.pick(&[SetCondition::Always, SetCondition::IfAbsent, SetCondition::IfPresent]);
                Change::Set { value: self.next_value(rng), condition, keeps_expiry: rng.per_mille(200) }
            }
        };
        let expiry = if change == Change::Delete { None } else { random_expiry(rng) };
        let returns_previous = !matches!(change, Change::Add(_)) && rng.per_mille(700);
        let options = RequestOptions { expiry, ..RequestOptions::default() };
        let edit = edit_or_program(Edit { key: key.clone(), change, returns_previous, operation: None, options }, rng);
        if returns_previous || rng.per_mille(400) {
            return edit;
        }
        let requests = vec![Request::Get(Get::new(key.clone())), edit];
        Request::Group(Group::new(key, requests, None))
    }

    /// Returns one of the modes that make a write depend on the last revision that the client has seen.
    fn expected_revision(&self, client: usize, key: &Key, rng: &mut SimRng) -> WriteMode {
        let revision = self.writers[client].revisions.get(key).copied().unwrap_or(0);
        match rng.below(4) {
            0 => WriteMode::Context(revision_context(key, revision)),
            1 => WriteMode::Unchanged(revision_context(key, revision)),
            _ => WriteMode::Revision(revision),
        }
    }

    fn put(&mut self, key: Key, mode: WriteMode, rng: &mut SimRng) -> Request {
        let is_lease = key == self.keys[0];
        let expiry =
            if is_lease { Some(Expiry::After(rng.pick(&[50, 50, 300, 300, 3_000]))) } else { random_expiry(rng) };
        let options = RequestOptions { expiry, ..RequestOptions::default() };
        Request::Put(Put { key, value: self.next_value(rng), mode, operation: None, options })
    }

    /// Returns a new value. It is a number unless it is large.
    fn next_value(&mut self, rng: &mut SimRng) -> Value {
        self.puts += 1;
        let mut bytes = (self.puts * VALUE_STEP).to_string().into_bytes();
        if rng.per_mille(20) {
            bytes.resize(2_000, b'.');
        }
        Value::new(bytes).expect("a small value")
    }

    /// Gives a request its timeout, and most writes an operation id.
    fn complete(&mut self, client: usize, mut request: Request, env: &mut Env) -> Request {
        request.options_mut().expect("every request for a key has options").timeout_ms = match env.rng.below(10) {
            0 => u32::try_from(env.rng.between(1, 200)).expect("small"),
            1..5 => 400,
            5..9 => 1_200,
            _ => 0,
        };
        // An opaque id delays garbage collection for longer than a run lasts, so the last keys get none.
        let is_opaque = request.key().is_some_and(|key| !self.keys[4..].contains(key)) && env.rng.per_mille(200);
        if let Some(operation) = request.operation_mut()
            && env.rng.per_mille(750)
        {
            *operation = Some(if is_opaque {
                self.opaque_ids += 1;
                OperationId::new(format!("opaque-{}", self.opaque_ids)).expect("a short id")
            } else {
                self.writers[client].next_operation(env)
            });
        }
        request
    }
}

impl Writer {
    fn next_operation(&mut self, env: &Env) -> OperationId {
        let now = (env.true_time().0 * 1_000).saturating_add_signed(self.clock_offset);
        self.last_number = now.max(self.last_number + 1);
        OperationNumber { writer: self.id, number: self.last_number }.pack()
    }
}

/// Returns the prefix of the keys that share a hash tag, and so can be read as a range.
pub(super) fn tagged_prefix(ring: Ring) -> String {
    let is_used = |prefix: &String| ring.partition(&Key::new(prefix).expect("a short key")) < Partition(PARTITIONS);
    (0..).map(|tag| format!("{KEY_PREFIX}k{{{tag}}}")).find(is_used).expect("some tag is in each partition")
}

/// Marks a write as a retry.
pub(super) fn as_retry(mut request: Request) -> Request {
    request.options_mut().expect("a write has request options").retry = true;
    request
}

fn edit_or_program(edit: Edit, rng: &mut SimRng) -> Request {
    let program = if rng.per_mille(500) { programs::from_edit(&edit, rng) } else { None };
    program.unwrap_or(Request::Edit(edit))
}

fn delete(key: Key, mode: WriteMode) -> Request {
    Request::Delete(Delete { key, mode, operation: None, options: RequestOptions::default() })
}

fn random_expiry(rng: &mut SimRng) -> Option<Expiry> {
    rng.per_mille(150).then(|| Expiry::After(rng.pick(&[20, 200, 1_000, 4_000, 8_000])))
}
