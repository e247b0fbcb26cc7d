//! Simulated clients: the requests that they generate, and how they react to replies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sloop_hedging::call::Kind;
use sloop_wire::message::{
    Delete, Expiry, FieldChange, Get, Outcome, Patch, PatchTtl, Put, ReadResult, Reply, Request, RequestOptions,
    SendTime, WriteMode, WriteResult,
};
use sloop_wire::quorum::LOCAL_QUORUM;
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, Key, OperationId, Value};

use crate::assumptions;
use crate::call::{RECONNECT_DELAY, Transit, decode_reply, on_reply, transmit};
use crate::cluster::Env;
use crate::consumer::Consumer;
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, Event, NodeIndex};
use crate::library::{Caller, Finished, Library};
use crate::lister::{Lister, ordinary_key};
use crate::regions::LARGE_VALUE_BYTES;
use crate::registers::{FollowUp, Registers, as_retry};
use crate::rng::SimRng;
use crate::run_config::RunConfig;

/// Number of contexts that a client retains per key. It usually sends the newest.
const MAX_CONTEXTS: usize = 4;

/// Number of recent writes with an operation id that a client retains for retries.
const MAX_RETRYABLE: usize = 8;

/// Maximum length of a period without requests. It outlasts leases, sync proofs and the shortest grace periods.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);

/// Number of large fields, and the size of each. Together they exceed 32 KiB.
const LARGE_FIELDS: usize = 24;
const LARGE_FIELD_BYTES: usize = 1_500;

pub(super) struct Clients {
    clients: Vec<Client>,
    /// A client that only lists keys. Its client index comes after those of all other clients.
    lister: Option<Lister>,
    /// The consumer of the change feed.
    pub consumer: Option<Consumer>,
    /// Number of requests that the clients may still start.
    remaining_calls: u64,
    /// Whether clients sometimes hang up, or all fall silent for a while.
    pub are_erratic: bool,
    idle_until: Instant,
    /// When the last abandoned request reaches its node.
    pub in_transit_until: Instant,
    last_value: u64,
    /// Number of adds to the counters of each key.
    adds: BTreeMap<Key, u32>,
    registers: Registers,
    /// Number of finished requests.
    pub finished_calls: u64,
}

#[derive(Default)]
struct Client {
    calls: u64,
    /// The request in flight, with its number and its node.
    pending: Option<(u64, Request, NodeIndex)>,
    /// Recent contexts of each key, newest first.
    contexts: BTreeMap<Key, VecDeque<Bytes>>,
    /// Recent writes with an operation id, newest first.
    retryable: VecDeque<Request>,
    planned: VecDeque<Planned>,
    /// Makes the requests that the client does not send by itself.
    library: Library,
}

impl Client {
    fn is_waiting(&self) -> bool {
        self.pending.is_some() || self.library.is_running()
    }
}

/// A follow-up request that a client has scheduled.
enum Planned {
    /// Retries a write whose outcome is unknown, through a different node if possible.
    Retry(Request, NodeIndex),
    /// Reads a key as the first half of a read-modify-write.
    Read(Key),
    /// Writes a key with the context of the preceding read.
    Replace(Key),
    /// Writes a linearizable key unless it has changed.
    CompareAndSet(Key),
}

impl Clients {
    pub(super) fn new(config: &RunConfig, rng: &SimRng) -> Clients {
        let (clients, ring) = (config.clients, Ring::new(config.partitions));
        let lister = config.has_lister.then(|| Lister::new(clients, rng));
        Clients {
            clients: (0..clients).map(|_| Client::default()).collect(),
            lister,
            consumer: config
                .change_retention
                .map(|_| Consumer::new(config.consumer(), SimRng::new(!rng.clone().next_u64()))),
            remaining_calls: 0,
            are_erratic: false,
            idle_until: Instant(0),
            in_transit_until: Instant(0),
            last_value: 0,
            adds: BTreeMap::new(),
            registers: Registers::new(clients, ring),
            finished_calls: 0,
        }
    }

    /// Starts the clients with a budget of `calls` requests.
    pub(super) fn start(&mut self, calls: u64, env: &mut Env) {
        self.remaining_calls = calls;
        if let Some(consumer) = &mut self.consumer {
            consumer.wake(env);
        }
        let waiting = self.clients.iter().map(Client::is_waiting);
        let waiting = waiting.chain(self.lister.iter().map(|lister| lister.pending.is_some()));
        for (client, _) in waiting.enumerate().filter(|(_, is_waiting)| !is_waiting) {
            env.schedule(Duration::from_micros(1), Event::Client(client, ClientEvent::Next));
        }
    }

    /// Whether all requests have been sent and have finished.
    pub(super) fn are_done(&self) -> bool {
        let is_waiting = self.clients.iter().any(Client::is_waiting);
        self.remaining_calls == 0
            && !is_waiting
            && self.lister.as_ref().is_none_or(|lister| lister.pending.is_none())
            && self.consumer.as_ref().is_none_or(Consumer::is_done)
    }

    pub(super) fn is_waiting(&self, client: usize) -> bool {
        self.clients[client].is_waiting()
    }

    /// Stops the clients from sending further requests.
    pub(super) fn stop(&mut self) {
        self.remaining_calls = 0;
        self.are_erratic = false;
        self.idle_until = Instant(0);
    }

    /// Ends all retries of writes to ordinary keys, so that the cluster stays quiescent as far as they are concerned.
    pub(super) fn finish_retries(&mut self) {
        for client in &mut self.clients {
            client.retryable.clear();
            client.planned.clear();
        }
    }

    /// Makes the idle clients read through a node whose link has just healed, before it is repaired.
    pub(super) fn read_at(&mut self, node: NodeIndex, env: &mut Env) {
        for client in 0..self.clients.len() {
            if self.remaining_calls > 0 && !self.is_waiting(client) && env.is_serving(node) {
                let (key, _) = self.random_entry(env);
                self.send(client, node, Request::Get(Get::new(key)), env);
            }
        }
    }

    /// Makes a client send a request for a key that a node is collecting, often to that node.
    pub(super) fn race(&mut self, collector: NodeIndex, key: Key, env: &mut Env) {
        let serving = env.serving();
        if serving.is_empty() {
            return;
        }
        let Some(client) = self.free_client(env) else { return };
        let node =
            if serving.contains(&collector) && env.rng.per_mille(500) { collector } else { env.rng.pick(&serving) };
        let request = if key.is_linearizable() {
            self.registers.request_for(client, key, env)
        } else if env.rng.per_mille(400) {
            self.request_for(client, key, env)
        } else {
            let mode = self.random_mode(client, &key, env);
            self.write_request(client, key, mode, env)
        };
        self.send(client, node, request, env);
    }

    /// Returns a client that can send an extra request. During faults all of them may be stuck, and one then hangs up.
    fn free_client(&mut self, env: &mut Env) -> Option<usize> {
        if self.are_erratic {
            // The faults go on until the clients are done.
            self.remaining_calls = self.remaining_calls.checked_sub(1)?;
        }
        let idle: Vec<usize> = (0..self.clients.len()).filter(|i| !self.is_waiting(*i)).collect();
        if !idle.is_empty() {
            return Some(env.rng.pick(&idle));
        }
        if !self.are_erratic {
            return None;
        }
        let client = env.rng.index(self.clients.len());
        env.coverage.hit(CoveragePoint::HangUp);
        let Some(&(number, _, node)) = self.clients[client].pending.as_ref() else {
            self.use_library(client, env, |library, _, env| library.end(None, client, env));
            return Some(client);
        };
        let max_delay = 2 * env.config.network_latency + env.endpoints[node].extra_latency;
        self.in_transit_until = self.in_transit_until.max(env.now + max_delay);
        self.finish_request(client, number, Err(CoveragePoint::TimedOut), env);
        Some(client)
    }

    /// Returns a key of either kind, and a new, small value for it.
    pub(super) fn random_entry(&mut self, env: &mut Env) -> (Key, Value) {
        if env.rng.per_mille(env.config.linearizable) {
            return self.registers.random_entry(&mut env.rng);
        }
        self.last_value += 1;
        (random_key(env), Value::new(self.last_value.to_string()).expect("a small value"))
    }

    /// Returns a client's newest context for a key.
    pub(super) fn context(&self, client: usize, key: &Key) -> Option<&Bytes> {
        self.clients[client].contexts.get(key)?.front()
    }

    pub(super) fn on_event(&mut self, client: usize, event: ClientEvent, env: &mut Env) {
        if let Some(consumer) = self.consumer.as_mut().filter(|consumer| consumer.client == client) {
            return match event {
                ClientEvent::Next => consumer.start_request(self.remaining_calls > 0, env),
                ClientEvent::Reply(number, frame) => consumer.finish_request(number, decode_reply(frame), env),
                ClientEvent::Timeout(number) => consumer.finish_request(number, Err(CoveragePoint::TimedOut), env),
                ClientEvent::Wake => unreachable!("the consumer has no library"),
            };
        }
        let (number, outcome) = match event {
            ClientEvent::Next if self.remaining_calls == 0 => return,
            ClientEvent::Next if env.now < self.idle_until => {
                return env.schedule(self.idle_until.since(env.now), Event::Client(client, event));
            }
            ClientEvent::Next if client < self.clients.len() => return self.start_request(client, env),
            ClientEvent::Next => {
                return self.lister.as_mut().expect("no other client has this index").start_request(env);
            }
            ClientEvent::Wake => return self.use_library(client, env, Library::on_wake),
            ClientEvent::Reply(number, frame) if self.clients.get(client).is_some_and(|it| it.library.is_running()) => {
                let outcome = decode_reply(frame);
                return self.use_library(client, env, |it, caller, env| it.on_reply(number, outcome, caller, env));
            }
            ClientEvent::Reply(number, frame) => (number, decode_reply(frame)),
            ClientEvent::Timeout(number) => (number, Err(CoveragePoint::TimedOut)),
        };
        match &mut self.lister {
            Some(lister) if client == lister.client => lister.finish_request(number, outcome, env),
            _ => self.finish_request(client, number, outcome, env),
        }
    }

    fn start_request(&mut self, client: usize, env: &mut Env) {
        if self.is_waiting(client) {
            return;
        }
        let mut serving = env.serving();
        if serving.is_empty() {
            return env.schedule(RECONNECT_DELAY, Event::Client(client, ClientEvent::Next));
        }
        self.remaining_calls -= 1;
        if self.are_erratic && env.rng.per_mille(1) {
            env.coverage.hit(CoveragePoint::Idle);
            self.idle_until = env.now + env.rng.duration(Duration::ZERO, MAX_IDLE_TIME);
        }
        let planned = self.clients[client].planned.pop_front();
        if let Some(Planned::Retry(_, last_node)) = &planned
            && serving.len() > 1
        {
            serving.retain(|node| node != last_node);
        }
        let mut node = serving[env.rng.index(serving.len())];
        // Half of the clients do not know when a node has been removed, and keep using it as long as it runs.
        let nodes = &env.checker.model.nodes;
        if client.is_multiple_of(2)
            && let Some(removed) = serving.iter().find(|index| nodes[**index].is_removed)
        {
            node = *removed;
        }
        let request = match planned {
            Some(Planned::Retry(request, _)) => as_retry(request),
            Some(Planned::Read(key)) => {
                self.clients[client].planned.push_front(Planned::Replace(key.clone()));
                Request::Get(Get { options: random_options(env, false), ..Get::new(key) })
            }
            Some(Planned::Replace(key)) => {
                let newest = self.context(client, &key).cloned();
                self.write_request(client, key, newest.map_or(WriteMode::Blind, WriteMode::Context), env)
            }
            Some(Planned::CompareAndSet(key)) => self.registers.compare_and_set(client, key, env),
            None if env.rng.per_mille(env.config.linearizable) => self.registers.random_request(client, env),
            None => self.request_for(client, random_key(env), env),
        };
        let is_new = !request.options().retry && env.checker.history.first_sent_at(&request).is_none();
        if is_new && env.rng.per_mille(if Kind::of(&request).is_ordinary_write() { 400 } else { 150 }) {
            return self.call(client, node, request, env);
        }
        self.send(client, node, request, env);
    }

    /// Makes a request through the client's library, which prefers `node`.
    pub(super) fn call(&mut self, client: usize, node: NodeIndex, mut request: Request, env: &mut Env) {
        if Kind::of(&request).is_ordinary_write()
            && let Some(operation @ None) = request.operation_mut()
        {
            self.last_value += 1;
            *operation = Some(OperationId::new(format!("o{}", self.last_value)).expect("a short id"));
        }
        self.use_library(client, env, |library, caller, env| library.start(request, node, caller, env));
    }

    /// Runs a step of the client's library, and takes the result if its call has ended.
    fn use_library(
        &mut self,
        client: usize,
        env: &mut Env,
        step: impl FnOnce(&mut Library, &mut Caller, &mut Env) -> Option<Finished>,
    ) {
        let Client { calls, library, .. } = &mut self.clients[client];
        let (in_transit_until, registers) = (&mut self.in_transit_until, &mut self.registers);
        let mut caller = Caller { client, calls, is_erratic: self.are_erratic, in_transit_until, registers };
        if let Some(finished) = step(library, &mut caller, env) {
            self.on_finished(client, finished, env);
        }
    }

    /// Schedules the follow-ups of a request for an ordinary key. If the outcome of a write is unknown, the client
    /// often retries at once, while another client does a read-modify-write of the key, concurrently or afterwards.
    fn plan_follow_ups(
        &mut self,
        client: usize,
        node: NodeIndex,
        request: &Request,
        outcome: Option<&Outcome>,
        env: &mut Env,
    ) {
        let is_applied = match outcome {
            Some(Ok(_)) => Some(true),
            Some(Err(failure)) if !failure.may_have_written() => Some(false),
            Some(Err(_)) | None => None,
        };
        if request.operation().is_none() {
            return;
        }
        let retries = is_applied.is_none() && env.rng.below(3) > 0;
        if retries {
            self.clients[client].planned.push_back(Planned::Retry(request.clone(), node));
        }
        if (retries || is_applied == Some(true) && request.options().retry) && env.rng.below(2) == 0 {
            let next_client = (client + 1) % self.clients.len();
            let key = request.key().expect("a write has a key").clone();
            self.clients[next_client].planned.push_back(Planned::Read(key));
        }
    }

    pub(super) fn send(&mut self, client: usize, node: NodeIndex, mut request: Request, env: &mut Env) {
        let send_time = (env.config.has_correct_clocks() || env.rng.per_mille(700)).then(|| {
            // A client that hedges a write limits how late the first node may start it.
            let max_delay_ms = env.rng.pick(&[0, 0, 20, 50, 200]);
            SendTime { sent_at_ms: (env.now.0 / 1_000) as u32, max_delay_ms }
        });
        let age = env.now.since(env.checker.history.first_sent_at(&request).unwrap_or(env.now));
        if let Some(options) = request.options_mut() {
            options.age_ms = age.as_millis() as u32;
            options.send_time = send_time;
        }
        let state = &mut self.clients[client];
        state.calls += 1;
        let caller = CallId { client, number: state.calls };
        if let Transit { arrives_at, hangs_up_at: Some(at) } = transmit(env, caller, node, &request, self.are_erratic) {
            env.schedule(at.since(env.now), Event::Client(client, ClientEvent::Timeout(caller.number)));
            self.in_transit_until = self.in_transit_until.max(arrives_at);
        }
        state.pending = Some((state.calls, request, node));
    }

    fn finish_request(&mut self, client: usize, number: u64, outcome: Result<Outcome, CoveragePoint>, env: &mut Env) {
        let state = &mut self.clients[client];
        let Some((_, request, node)) = state.pending.take_if(|(pending, ..)| *pending == number) else { return };
        on_reply(env, CallId { client, number }, &outcome);
        self.on_finished(client, Finished { request, node, outcome: outcome.ok() }, env);
    }

    fn on_finished(&mut self, client: usize, Finished { request, node, outcome }: Finished, env: &mut Env) {
        let state = &mut self.clients[client];
        self.finished_calls += 1;
        if let Some(Ok(Reply::Read(ReadResult { context, .. }) | Reply::Write(WriteResult { context, .. }))) = &outcome
        {
            let key = request.key().expect("only a listing has no key").clone();
            let contexts = state.contexts.entry(key).or_default();
            contexts.push_front(context.clone());
            contexts.truncate(MAX_CONTEXTS);
        }
        if let Some(key) = request.key().filter(|key| key.is_linearizable()) {
            match self.registers.on_reply(client, &request, outcome.as_ref(), env) {
                Some(FollowUp::Retry) => state.planned.push_front(Planned::Retry(request, node)),
                Some(FollowUp::CompareAndSet) => state.planned.push_front(Planned::CompareAndSet(key.clone())),
                None => {}
            }
        } else {
            self.plan_follow_ups(client, node, &request, outcome.as_ref(), env);
        }
        let think_time = env.config.think_time;
        let wait = env.rng.duration(Duration::from_micros(50), think_time);
        env.schedule(wait, Event::Client(client, ClientEvent::Next));
    }

    fn request_for(&mut self, client: usize, key: Key, env: &mut Env) -> Request {
        let retryable = &self.clients[client].retryable;
        match env.rng.below(100) {
            0..40 => {
                // Some reads carry a context, so they must return what the client has already seen.
                let context = self.context(client, &key);
                let after = if context.is_some() && env.rng.per_mille(300) { context.cloned() } else { None };
                Request::Get(Get { key, options: random_options(env, false), after })
            }
            40..47 if !retryable.is_empty() => as_retry(retryable[env.rng.index(retryable.len())].clone()),
            _ => {
                let mode = self.random_mode(client, &key, env);
                self.write_request(client, key, mode, env)
            }
        }
    }

    fn write_request(&mut self, client: usize, key: Key, mode: WriteMode, env: &mut Env) -> Request {
        self.last_value += 1;
        let has_id = env.rng.per_mille(400);
        let mut operation = has_id.then(|| OperationId::new(format!("o{}", self.last_value)).expect("a short id"));
        if env.rng.per_mille(10) {
            // Reuse an operation id for a different write or key.
            let retryable = &self.clients[client].retryable;
            operation = retryable.iter().find_map(|retryable| retryable.operation().cloned()).or(operation);
        }
        let options = random_options(env, true);
        let request = if env.config.patches > 0 && env.rng.per_mille(env.config.patches) {
            self.random_patch(Patch { operation, options, ..Patch::new(key, vec![]) }, env)
        } else if env.rng.per_mille(env.config.deletes) {
            // Only a put can add a sibling.
            let mode = if mode == WriteMode::Sibling { WriteMode::Blind } else { mode };
            Request::Delete(Delete { key, mode, operation, options })
        } else {
            let size = random_value_size(env);
            let mut bytes = self.last_value.to_string().into_bytes();
            bytes.resize(bytes.len() + usize::try_from(size).expect("small"), b'.');
            let value = Value::new(bytes).expect("a small value");
            // Some values expire during the run, and some after its end.
            let expires = env.rng.per_mille(env.config.expiring);
            let expiry = expires.then(|| Expiry::After(env.rng.pick(&env.config.ttls_ms)));
            Request::Put(Put { key, value, mode, operation, options: RequestOptions { expiry, ..options } })
        };
        if has_id {
            let retryable = &mut self.clients[client].retryable;
            retryable.push_front(request.clone());
            retryable.truncate(MAX_RETRYABLE);
        }
        request
    }

    /// Fills an empty patch with changes, a new TTL for its key, or both.
    fn random_patch(&mut self, mut patch: Patch, env: &mut Env) -> Request {
        let changes_ttl = env.rng.per_mille(env.config.expiring / 3);
        if !changes_ttl || env.rng.per_mille(750) {
            let adds = self.adds.entry(patch.key.clone()).or_default();
            patch.changes = random_changes(self.last_value, adds, &mut env.rng);
            if env.config.has_large_fields && env.rng.per_mille(100) {
                let value = format!("{:.<LARGE_FIELD_BYTES$}", self.last_value);
                let set = FieldChange::Set(Value::new(value).expect("a small value"));
                let change = if env.rng.per_mille(150) { FieldChange::Remove } else { set };
                patch.changes.extend((0..LARGE_FIELDS).map(|i| (format!("large{i}").into(), change.clone())));
            }
        }
        if changes_ttl {
            if env.rng.below(10) == 0 {
                patch.ttl = PatchTtl::Clear;
            } else {
                patch.options.expiry = Some(Expiry::After(env.rng.pick(&env.config.ttls_ms)));
            }
        }
        Request::Patch(patch)
    }

    fn random_mode(&self, client: usize, key: &Key, env: &mut Env) -> WriteMode {
        let contexts_by_key = &self.clients[client].contexts;
        match (env.rng.below(100), contexts_by_key.get(key)) {
            (0..15, _) => WriteMode::Sibling,
            (15..50, Some(contexts)) => WriteMode::Context(contexts[0].clone()),
            (50..58, Some(contexts)) => WriteMode::Context(contexts[env.rng.index(contexts.len())].clone()),
            // Send a context that belongs to another key.
            (58..60, _) => match contexts_by_key.iter().rfind(|(other, _)| *other != key && !other.is_linearizable()) {
                Some((_, contexts)) => WriteMode::Context(contexts[0].clone()),
                None => WriteMode::Blind,
            },
            _ => WriteMode::Blind,
        }
    }
}

/// Returns an ordinary key. The first gets most requests.
fn random_key(env: &mut Env) -> Key {
    let index = if env.rng.per_mille(300) { 0 } else { env.rng.below(env.config.keys) };
    ordinary_key(index)
}

/// Returns the changes of a patch. The fields `x` and `y` always change together.
fn random_changes(value: u64, adds: &mut u32, rng: &mut SimRng) -> Vec<(Arc<str>, FieldChange)> {
    let mut changes = Vec::new();
    for names in [&["a"][..], &["b"], &["x", "y"]] {
        let change = match rng.below(10) {
            0..3 => FieldChange::Set(Value::new(value.to_string()).expect("a small value")),
            3 => FieldChange::Remove,
            _ => continue,
        };
        changes.extend(names.iter().map(|&name| (name.into(), change.clone())));
    }
    if rng.per_mille(100) {
        let (counter, _) = sloop_checker::Patch::nth_add(adds.saturating_sub(rng.pick(&[1, 1, 1, 40])));
        changes.push((counter.into(), FieldChange::Remove));
    } else if rng.per_mille(30) {
        // Adds fail if this field gets ahead of the counter with its name.
        let (counter, _) = sloop_checker::Patch::nth_add(*adds);
        changes.push((counter.into(), FieldChange::Set(Value::new(value.to_string()).expect("a small value"))));
    } else if changes.is_empty() || rng.per_mille(600) {
        let (counter, amount) = sloop_checker::Patch::nth_add(*adds);
        *adds += 1;
        changes.push((counter.into(), FieldChange::Add(amount)));
    }
    changes
}

fn random_value_size(env: &mut Env) -> u64 {
    if (env.config.regions.is_some() || env.config.has_large_fields) && env.rng.per_mille(env.config.large_values()) {
        LARGE_VALUE_BYTES
    } else if env.rng.per_mille(20) {
        3_000
    } else {
        env.rng.below(60)
    }
}

fn random_options(env: &mut Env, is_write: bool) -> RequestOptions {
    let replication = env.config.replication;
    let min = if is_write { assumptions::min_w(&env.config).min(replication.n) } else { 1 };
    // A local quorum may be a single replica.
    let may_be_local = env.config.regions.is_some() && min == 1;
    let quorum = match env.rng.below(100) {
        0..35 if may_be_local => LOCAL_QUORUM,
        0..60 => 0,
        60..98 => u8::try_from(env.rng.between(min.into(), replication.n.into())).expect("a small number"),
        _ => replication.n + 1,
    };
    let timeout_ms = match env.rng.below(10) {
        0 => u32::try_from(env.rng.between(1, 200)).expect("small"),
        1..4 => 1_000,
        _ => 0,
    };
    let strict = env.rng.per_mille(300);
    let max_staleness_ms = match env.rng.below(8) {
        0 if !is_write => Some(RequestOptions::ANY_STALENESS),
        1 | 2 if !is_write => Some(u32::try_from(env.rng.between(1, 8_000)).expect("small")),
        _ => None,
    };
    RequestOptions {
        quorum,
        strict,
        retry: false,
        age_ms: 0,
        timeout_ms,
        max_staleness_ms,
        send_time: None,
        expiry: None,
        replica_names: false,
        may_omit_values: false,
    }
}
