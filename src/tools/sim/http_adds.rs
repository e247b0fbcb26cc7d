//! Clients that send one add to several nodes over HTTP, and the HTTP ports that run it with a [`ClaimedAdd`].
//!
//! Each attempt has a client index of its own, under which its port sends requests to the shards of its node.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_replication::claim::{AddError, ClaimedAdd, Step};
use sloop_wire::message::{FieldChange, Patch, Reply, Request, SendTime, ServerError};
use sloop_wire::types::{Instant, Key, OperationId};

use crate::call::{RECONNECT_DELAY, decode_reply, on_reply, send_to_node};
use crate::checker::HTTP_ID_PREFIX;
use crate::cluster::Env;
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, Event, NodeIndex, Pid};

/// The client index of the first attempt, which is above those of all other clients.
pub(super) const FIRST_ATTEMPT: usize = 1_000;

/// Number of keys that the adds go to.
const KEYS: u64 = 6;

/// How often a client repeats an add that has failed.
const RETRIES: u32 = 2;

/// Time for a request to get from a port to a shard.
const MAILBOX_DELAY: Duration = Duration::from_micros(20);

#[derive(Default)]
pub(super) struct HttpAdds {
    /// Whether at most one node is unhealthy, so that no attempt may do without its claim.
    pub must_claim: bool,
    attempts: BTreeMap<usize, Attempt>,
    started: usize,
    /// Number of adds to each key.
    adds: BTreeMap<Key, u32>,
}

/// An add, as its client sends it.
#[derive(Clone)]
pub(super) struct Add {
    patch: Patch,
    first_sent: Instant,
    retries: u32,
    must_succeed: bool,
}

/// One HTTP request.
struct Attempt {
    add: Add,
    node: NodeIndex,
    /// The state of the port once the request has arrived, and the process that it belongs to.
    port: Option<(ClaimedAdd, Pid)>,
    is_answered: bool,
    /// The request that the port sends next.
    delayed: Option<Request>,
    /// Number of requests that the port has sent, and whether the last one is in flight.
    calls: u64,
    is_waiting: bool,
}

impl HttpAdds {
    /// Returns an add with a new id. Unless it `must_succeed`, it has random options, and is repeated if it fails.
    pub(super) fn new_add(&mut self, must_succeed: bool, env: &mut Env) -> Add {
        let key = Key::new(format!("h{}", env.rng.below(KEYS))).expect("a short key");
        let count = self.adds.entry(key.clone()).or_default();
        let (counter, amount) = sloop_checker::Patch::nth_add(*count);
        *count += 1;
        let mut patch = Patch::new(key, vec![(counter.into(), FieldChange::Add(amount))]);
        patch.operation = Some(OperationId::new(format!("{HTTP_ID_PREFIX}{count}")).expect("a short id"));
        if !must_succeed {
            patch.options.strict = env.rng.per_mille(300);
            patch.options.timeout_ms = env.rng.pick(&[0, 0, 1_000, 1_000, 100, 3]);
        }
        Add { patch, first_sent: env.now, retries: if must_succeed { 0 } else { RETRIES }, must_succeed }
    }

    /// Sends an add to a node, where it arrives after `delay`.
    pub(super) fn send(&mut self, add: Add, node: NodeIndex, delay: Duration, env: &mut Env) {
        let client = FIRST_ATTEMPT + self.started;
        self.started += 1;
        let attempt = Attempt { add, node, port: None, is_answered: false, delayed: None, calls: 0, is_waiting: false };
        self.attempts.insert(client, attempt);
        let delay = delay + env.network_latency();
        env.schedule(delay, Event::Client(client, ClientEvent::Next));
    }

    /// Whether all attempts have an answer, and have released their claims.
    pub(super) fn are_done(&self) -> bool {
        self.attempts.is_empty()
    }

    /// Whether an attempt that must succeed has no answer yet.
    pub(super) fn awaits_success(&self) -> bool {
        self.attempts.values().any(|attempt| attempt.add.must_succeed && !attempt.is_answered)
    }

    pub(super) fn on_event(&mut self, client: usize, event: ClientEvent, env: &mut Env) {
        let Some(attempt) = self.attempts.get_mut(&client) else { return };
        let (number, outcome) = match event {
            ClientEvent::Next => return self.resume(client, env),
            ClientEvent::Reply(number, frame) => (number, decode_reply(frame)),
            ClientEvent::Timeout(number) => (number, Err(CoveragePoint::TimedOut)),
            ClientEvent::Wake => unreachable!("only a client library sets this timer"),
        };
        if number != attempt.calls || !std::mem::take(&mut attempt.is_waiting) {
            return;
        }
        let caller = CallId { client, number };
        let is_claim = env.checker.model.calls.get(&caller).is_some_and(|call| call.key().is_claim());
        on_reply(env, caller, &outcome);
        // This is what a port makes of a worker that does not respond.
        let outcome = outcome.unwrap_or(Err(ServerError::QuorumNotMet { needed: 1, got: 0 }));
        if self.must_claim && is_claim && matches!(&outcome, Ok(Reply::Write(claim)) if claim.quorum.degraded) {
            env.checker.report(env.now, "claims", format!("c{client} gets no claim, although only one node is faulty"));
        }
        let (port, _) = attempt.port.as_mut().expect("the port has sent the request");
        let step = port.on_outcome(outcome, env.now);
        self.perform(client, step, env);
    }

    /// Starts an attempt that has arrived, or sends the next request of its port.
    fn resume(&mut self, client: usize, env: &mut Env) {
        let attempt = self.attempts.get_mut(&client).expect("the attempt is running");
        let (node, pid) = (&env.checker.model.nodes[attempt.node], env.endpoints[attempt.node].pid);
        let is_alive = env.is_serving(attempt.node) && attempt.port.as_ref().is_none_or(|(_, own)| pid == Some(*own));
        let (Some(pid), Some(view), true) = (pid, node.view.clone(), is_alive) else {
            let answer = (!attempt.is_answered).then_some(Err(AddError::Failed(ServerError::ShuttingDown)));
            return self.perform(client, Step { answer, next: None }, env);
        };
        if node.is_paused {
            return env.schedule(RECONNECT_DELAY, Event::Client(client, ClientEvent::Next));
        }
        if let Some(mut request) = attempt.delayed.take() {
            let send_time = SendTime { sent_at_ms: (env.now.0 / 1_000) as u32, max_delay_ms: 0 };
            request.options_mut().expect("the request has options").send_time = Some(send_time);
            attempt.calls += 1;
            attempt.is_waiting = true;
            send_to_node(env, CallId { client, number: attempt.calls }, attempt.node, &request, MAILBOX_DELAY);
            return;
        }
        let mut patch = attempt.add.patch.clone();
        if patch.options.retry {
            patch.options.age_ms = env.now.since(attempt.add.first_sent).as_millis() as u32;
        }
        let (port, step) = ClaimedAdd::start(patch, &view, client as u128, env.now);
        attempt.port = Some((port, pid));
        self.perform(client, step, env);
    }

    fn perform(&mut self, client: usize, step: Step, env: &mut Env) {
        let attempt = self.attempts.get_mut(&client).expect("the attempt is running");
        let add = attempt.add.clone();
        attempt.is_answered |= step.answer.is_some();
        if let Some((delay, request)) = step.next {
            attempt.delayed = Some(request);
            env.schedule(delay, Event::Client(client, ClientEvent::Next));
        } else {
            self.attempts.remove(&client);
        }
        if let Some(Err(error)) = step.answer {
            env.log(|_| format!("c{client} fails: {error:?}"));
            self.on_failure(client, add, &error, env);
        }
    }

    /// Repeats an add at any node. Half of the repeats do not say that they are one.
    fn on_failure(&mut self, client: usize, mut add: Add, error: &AddError, env: &mut Env) {
        if add.must_succeed {
            let message = format!("the add of c{client} to {} fails: {error:?}", add.patch.key);
            return env.checker.report(env.now, "unavailable", message);
        }
        let serving = env.serving();
        if add.retries > 0 && !serving.is_empty() {
            add.retries -= 1;
            add.patch.options.retry = env.rng.per_mille(500);
            let node = env.rng.pick(&serving);
            self.send(add, node, RECONNECT_DELAY, env);
        }
    }
}
