//! A client library: performs the effects of the [`Call`] that the Rust client runs, on simulated connections.
//!
//! There is a connection to every node that serves. It breaks when the node exits, or stays paused for as long as a
//! real connection would wait for its ping.

mod record;

use std::time::Duration;

use sloop_hedging::call::{Attempt, Call, Context, Effect, Id, Input, Kind, Profile, Route};
use sloop_hedging::failure::Failure;
use sloop_hedging::hedger::{Hedger, Nodes};
use sloop_replication::quorum::Quorums;
use sloop_wire::message::{ClientRequest, OperationNumber, Outcome, Request, ServerError};
use sloop_wire::timeouts::{BYPASS_DELAY, MAX_SILENCE, PATCH_PING_TIMEOUT, PING_INTERVAL};
use sloop_wire::types::{Instant, NodeId};

use crate::call::{Transit, on_reply, transmit};
use crate::cluster::Env;
use crate::coverage::CoveragePoint;
use crate::event::{CallId, ClientEvent, Event, NodeIndex};
use crate::registers::Registers;

/// The hedge budget of a library. It is above the default, because a run has few requests.
const HEDGE_PERCENT: u8 = 20;

/// The library of one client, which makes one call at a time.
pub(super) struct Library {
    hedger: Hedger,
    running: Option<Running>,
}

/// The client that uses a library.
pub(super) struct Caller<'a> {
    pub client: usize,
    /// Number of requests that the client has sent.
    pub calls: &'a mut u64,
    pub is_erratic: bool,
    /// When the last request reaches its node.
    pub in_transit_until: &'a mut Instant,
    pub registers: &'a mut Registers,
}

/// A call that has ended.
pub(super) struct Finished {
    /// The caller's request, with its last operation number.
    pub request: Request,
    pub node: NodeIndex,
    /// The result, or `None` for a lost connection or a timeout.
    pub outcome: Option<Outcome>,
}

struct Running {
    call: Call,
    request: Request,
    route: Route,
    replicas: Nodes,
    /// The node that routing prefers, and then the one of the last attempt.
    node: NodeIndex,
    has_sent: bool,
    flights: Vec<Flight>,
    /// When the ping in flight ends, and whether it is answered.
    ping: Option<(Instant, bool)>,
    /// The error of each failure, or `None` for a lost connection.
    errors: Vec<Option<ServerError>>,
    reply: Option<Outcome>,
}

struct Flight {
    number: u64,
    node: NodeIndex,
    /// When the connection next checks that the node is not paused.
    check_at: Instant,
    /// When the connection breaks although the node is well.
    breaks_at: Option<Instant>,
}

impl Default for Library {
    fn default() -> Library {
        Library { hedger: Hedger::new(HEDGE_PERCENT), running: None }
    }
}

impl Library {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a call with the ring that `node` reports. Routing prefers that node.
    pub(super) fn start(
        &mut self,
        request: Request,
        node: NodeIndex,
        caller: &mut Caller,
        env: &mut Env,
    ) -> Option<Finished> {
        let mut profile = Profile::of(&ClientRequest::Single(request.clone()), request.timeout());
        profile.is_patient = env.rng.per_mille(200);
        if profile.kind == Kind::Proposal && request.operation().is_some_and(|id| !OperationNumber::of(id).is_opaque())
        {
            profile.id = Id::Numbered;
        }
        let layout = env.checker.model.nodes[node].view.as_ref().map(|view| &view.layout);
        let replicas: Nodes = layout.iter().flat_map(|layout| layout.replicas(request.partition(env.ring()))).collect();
        let quorums = layout.map(|layout| Quorums::of(layout));
        let is_local = quorums.is_some_and(|quorums| quorums.resolve(request.options().quorum, request.is_write()).0);
        let route = Route {
            live_replicas: replicas.iter().copied().filter(|node| serving_index(*node, env).is_some()).collect(),
            replication_factor: layout.map(|_| replicas.len()),
            network_time: Duration::from_micros(3 * env.config.max_exchange_time().as_micros() as u64),
            may_seek_majority: request.key().is_some_and(|key| !key.is_linearizable())
                && replicas.len() != 1
                && !is_local,
        };
        record::start(caller.client, &profile, &route, env);
        self.running = Some(Running {
            call: Call::new(profile, env.now),
            request,
            route,
            replicas,
            node,
            has_sent: false,
            flights: Vec::new(),
            ping: None,
            errors: Vec::new(),
            reply: None,
        });
        self.run(Input::Start, caller, env)
    }

    /// Takes the reply to an attempt, or the end of its connection.
    pub(super) fn on_reply(
        &mut self,
        number: u64,
        outcome: Result<Outcome, CoveragePoint>,
        caller: &mut Caller,
        env: &mut Env,
    ) -> Option<Finished> {
        let running = self.running.as_mut()?;
        let index = running.flights.iter().position(|flight| flight.number == number)?;
        let node = env.endpoints[running.flights.remove(index).node].id;
        on_reply(env, CallId { client: caller.client, number }, &outcome);
        let input = match outcome {
            Ok(Ok(mut reply)) => {
                let is_saturated = reply.quorum_mut().is_some_and(|report| report.saturated);
                running.reply = Some(Ok(reply));
                Input::Replied { node, is_saturated }
            }
            Ok(Err(error)) => running.failed(Some(node), Some(error), env),
            Err(_) => running.failed(Some(node), None, env),
        };
        self.run(input, caller, env)
    }

    /// Handles whatever is due: the end of a ping, a broken connection or the call's timer.
    pub(super) fn on_wake(&mut self, caller: &mut Caller, env: &mut Env) -> Option<Finished> {
        let running = self.running.as_mut()?;
        if let Some((at, is_answered)) = running.ping {
            running.ping.take_if(|_| at <= env.now)?;
            return self.run(Input::Pinged(is_answered), caller, env);
        }
        for flight in &mut running.flights {
            let is_silent = flight.check_at <= env.now && env.checker.model.nodes[flight.node].is_paused;
            if is_silent || flight.breaks_at.is_some_and(|at| at <= env.now) {
                let number = flight.number;
                return self.on_reply(number, Err(CoveragePoint::TimedOut), caller, env);
            }
            if flight.check_at <= env.now {
                flight.check_at = env.now + BYPASS_DELAY;
                wake(caller.client, flight.check_at, env);
            }
        }
        if running.call.wake_at() <= env.now { self.run(Input::Timer, caller, env) } else { None }
    }

    /// Ends the call, and hangs up on its attempts in flight.
    pub(super) fn end(&mut self, outcome: Option<Outcome>, client: usize, env: &mut Env) -> Option<Finished> {
        let Running { request, node, flights, .. } = self.running.take()?;
        for Flight { number, .. } in flights {
            on_reply(env, CallId { client, number }, &Err(CoveragePoint::TimedOut));
        }
        Some(Finished { request, node, outcome })
    }

    /// Gives the call an input, and performs its effects until it has to wait, or has ended.
    fn run(&mut self, mut input: Input, caller: &mut Caller, env: &mut Env) -> Option<Finished> {
        let client = caller.client;
        let running = self.running.as_mut()?;
        loop {
            let mut cx = Context { now: env.now, route: &running.route, hedger: &mut self.hedger };
            let effect = running.call.handle(input.clone(), &mut cx);
            record::step(client, &input, running.errors.last(), &effect, running.call.wake_at(), env);
            input = match effect {
                Effect::Connect { node, avoided, probe } => {
                    if let Some(slow) = probe {
                        self::probe(&mut self.hedger, slow, client, env);
                    }
                    let chosen = node.and_then(|node| serving_index(node, env));
                    match chosen.or_else(|| running.route(&avoided, env)).or_else(|| running.route(&[], env)) {
                        Some(node) => Input::Connected(env.endpoints[node].id),
                        None => running.failed(None, None, env),
                    }
                }
                Effect::Standby { avoided } => match running.route(&avoided, env) {
                    Some(node) => Input::Connected(env.endpoints[node].id),
                    None => Input::NoStandby,
                },
                Effect::Send(attempt) => {
                    let Input::Connected(node) = input else { unreachable!("only a connection makes a call send") };
                    running.send(attempt, env.index_of(node).expect("it is connected"), caller, env);
                    break;
                }
                Effect::Wait => break,
                Effect::Discover { .. } => Input::Discovered {
                    connected: running.connected(env).map(|node| env.endpoints[node].id).collect(),
                    replicas: running.replicas.clone(),
                },
                Effect::Ping { node, until } => {
                    let rtt = round_trip(node, env);
                    let ends_at = env.now + rtt.unwrap_or(BYPASS_DELAY + MAX_SILENCE);
                    running.ping = Some((ends_at.min(until), rtt.is_some() && ends_at <= until));
                    wake(client, ends_at.min(until), env);
                    return None;
                }
                Effect::Succeed { is_hedged, .. } => {
                    env.coverage.add_hits(CoveragePoint::ClientHedge, is_hedged.into());
                    let reply = running.reply.take();
                    return self.end(reply, client, env);
                }
                Effect::Fail { error, unknown } => {
                    if unknown.is_none() {
                        env.checker.history.on_denied(&running.request);
                    }
                    let error = running.errors.swap_remove(unknown.unwrap_or(error));
                    return self.end(error.map(Err), client, env);
                }
                Effect::TimeOut => return self.end(None, client, env),
            };
        }
        wake(client, running.call.wake_at(), env);
        None
    }
}

impl Running {
    /// Returns the nodes that serve, in the order of preference.
    fn connected(&self, env: &Env) -> impl Iterator<Item = NodeIndex> + use<> {
        let mut nodes = env.serving();
        let rank = |node: NodeIndex| self.replicas.iter().position(|replica| *replica == env.endpoints[node].id);
        nodes.sort_by_key(|&node| (self.has_sent || node != self.node, rank(node).unwrap_or(usize::MAX)));
        nodes.into_iter()
    }

    fn route(&self, avoided: &[NodeId], env: &Env) -> Option<NodeIndex> {
        self.connected(env).find(|node| !avoided.contains(&env.endpoints[*node].id))
    }

    fn send(&mut self, attempt: Attempt, node: NodeIndex, caller: &mut Caller, env: &mut Env) {
        // The workload has chosen the first number.
        if attempt.has_new_number
            && let Some(Some(error)) = self.errors.last().filter(|_| self.has_sent)
        {
            caller.registers.renumber(caller.client, &mut self.request, error, env);
        }
        *caller.calls += 1;
        let id = CallId { client: caller.client, number: *caller.calls };
        if env.checker.history.first_sent_at(&self.request).is_some() {
            env.checker.history.automatic_attempts.insert(id);
        }
        let mut request = self.request.clone();
        attempt.apply(&mut request, env.now);
        let Transit { arrives_at, hangs_up_at } = transmit(env, id, node, &request, caller.is_erratic);
        *caller.in_transit_until = arrives_at.max(*caller.in_transit_until);
        let ping_timeout = match Kind::of(&request) {
            Kind::Proposal => PING_INTERVAL,
            Kind::Patch => PATCH_PING_TIMEOUT,
            _ => MAX_SILENCE,
        };
        let check_at = env.now + BYPASS_DELAY + ping_timeout + self.route.network_time;
        for at in [check_at].into_iter().chain(hangs_up_at) {
            wake(caller.client, at, env);
        }
        self.flights.push(Flight { number: id.number, node, check_at, breaks_at: hangs_up_at });
        self.node = node;
        self.has_sent = true;
    }

    fn failed(&mut self, node: Option<NodeId>, error: Option<ServerError>, env: &mut Env) -> Input {
        let failure = error.as_ref().map_or(Failure::lost(node.is_some()), Failure::of);
        self.errors.push(error);
        Input::Failed { node, failure, jitter: env.rng.below(1_000) as u32 }
    }
}

/// Tells the hedger at once how a probe would end.
fn probe(hedger: &mut Hedger, node: NodeId, client: usize, env: &mut Env) {
    let latency = round_trip(node, env);
    hedger.on_probe(node, latency, env.now);
    record::probe(client, node, latency, env);
}

/// Returns the time that a node takes to answer a ping, or `None` if it does not answer.
fn round_trip(node: NodeId, env: &mut Env) -> Option<Duration> {
    let node = serving_index(node, env).filter(|node| !env.checker.model.nodes[*node].is_paused)?;
    let rtt = 2 * env.network_latency() + env.endpoints[node].extra_latency;
    Some(Duration::from_micros(rtt.as_micros() as u64))
}

fn serving_index(node: NodeId, env: &Env) -> Option<NodeIndex> {
    env.index_of(node).filter(|node| env.is_serving(*node))
}

fn wake(client: usize, at: Instant, env: &mut Env) {
    env.schedule(at.since(env.now), Event::Client(client, ClientEvent::Wake));
}
