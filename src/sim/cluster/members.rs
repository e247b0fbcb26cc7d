//! The control thread of a simulated node, which runs membership. Events replace the sockets and files of `control`.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_protocol::codec::auth::NONCE_BYTES;
use sloop_protocol::codec::gossip::{decode_packet, encode_packet};
use sloop_protocol::codec::members::{decode_cluster_state, encode_cluster_state};
use sloop_protocol::membership::{
    ClusterState, Effect, ExchangeError, ExchangeId, Input, MemberRequestId, Membership, MembershipConfig,
    NodeRejection, Packet, PersistedState, Transport,
};
use sloop_protocol::ring::View;
use sloop_wire::types::{CoreId, Instant, NodeId};

use super::env::{Env, address};
use crate::coverage::CoveragePoint;
use crate::event::{CoreAddr, CoreEvent, Event, MembersEvent, NodeIndex, Pid};
use crate::trace_format;

/// Timeout of a membership request.
const PATIENCE: Duration = Duration::from_secs(3);

/// Interval at which the node reports whether it holds data.
const COUNT: Duration = Duration::from_secs(1);

pub(super) struct Members {
    at: NodeIndex,
    pid: Pid,
    membership: Membership,
    /// When the next timer is due.
    wakes: Option<Instant>,
    writing: Option<PersistedState>,
    requests: BTreeMap<MemberRequestId, (NodeIndex, Pid, ExchangeId)>,
    requests_begun: u64,
    pub(super) view: Option<Arc<View>>,
    /// When the last worker receives the newest view.
    shown: Instant,
}

impl Members {
    /// Starts membership from the state on the node's disk.
    pub(super) fn begin(at: NodeIndex, config: MembershipConfig, env: &mut Env) -> Members {
        let mut effects = Vec::new();
        let membership = Membership::new(env.clocks(at), config, &mut effects);
        let pid = env.endpoints[at].pid.expect("the process has just started");
        let mut members = Members {
            at,
            pid,
            membership,
            wakes: None,
            writing: None,
            requests: BTreeMap::new(),
            requests_begun: 0,
            view: None,
            shown: env.now,
        };
        let is_refused = members.perform(effects, env);
        assert!(!is_refused, "the node has received nothing yet");
        members.set_timer(env);
        env.after(COUNT / 2, Event::Members(at, pid, MembersEvent::Count));
        members
    }

    /// Returns the state that is being written to disk, if any.
    pub(super) fn into_written(self) -> Option<PersistedState> {
        self.writing
    }

    /// Returns the cluster state that this node gossips.
    pub(super) fn knowledge(&self) -> ClusterState {
        self.membership.cluster_state()
    }

    /// Handles an event. Returns true if the node must stop.
    pub(super) fn on_event(
        &mut self,
        event: MembersEvent,
        holds: impl Fn() -> bool,
        is_full: bool,
        known: &mut Option<PersistedState>,
        env: &mut Env,
    ) -> bool {
        let input = match event {
            MembersEvent::Timer => {
                self.wakes = None;
                Some(Input::Tick)
            }
            MembersEvent::Count => {
                env.after(COUNT, Event::Members(self.at, self.pid, MembersEvent::Count));
                self.membership.needs_data_report().then(|| Input::HasData(holds()))
            }
            MembersEvent::Packet(from, transport, bytes) => {
                let packet = decode_packet(env.config.cluster, &bytes, &env.config.secret).ok();
                packet.map(|packet| Input::Packet { from: address(from), transport, packet })
            }
            MembersEvent::Request { to: Some(to), .. } if to != env.endpoints[self.at].id => None,
            MembersEvent::Request { from, exchange, bytes, .. } => Some(self.on_request(from, exchange, &bytes, env)),
            MembersEvent::Answered(exchange, bytes) => {
                let answer = bytes.map(|bytes| decode_cluster_state(&bytes[4..]).expect("nodes encode valid answers"));
                Some(Input::Response { exchange, result: answer.ok_or(ExchangeError::Timeout) })
            }
            MembersEvent::Persisted => {
                let written = self.writing.take();
                if !is_full {
                    *known = written.or(known.take());
                }
                Some(Input::Persisted(!is_full))
            }
            MembersEvent::Reached(core, stamp, step) => Some(Input::StepCompleted { core, layout_id: stamp, step }),
            MembersEvent::Differs(stamp) => Some(Input::PeerLayout(stamp)),
            MembersEvent::Order(id, order) => Some(Input::Command { id, command: order }),
        };
        let is_refused = input.is_some_and(|input| self.handle(input, env));
        self.set_timer(env);
        is_refused
    }

    /// Tells membership that a worker has written to its WAL.
    pub(super) fn on_appended(&mut self, env: &mut Env) {
        self.handle(Input::Appended, env);
    }

    /// Tells a few members that the node is shutting down. This must be the last call.
    pub(super) fn leave(&mut self, env: &mut Env) {
        self.handle(Input::Leave, env);
    }

    fn on_request(&mut self, from: (NodeIndex, Pid), exchange: ExchangeId, bytes: &Bytes, env: &Env) -> Input {
        let request = decode_cluster_state(&bytes[4..]).expect("nodes encode valid requests");
        self.requests_begun += 1;
        let id = MemberRequestId(self.requests_begun);
        self.requests.insert(id, (from.0, from.1, exchange));
        Input::Request { id, from: env.endpoints[from.0].id, request }
    }

    fn handle(&mut self, input: Input, env: &mut Env) -> bool {
        let mut effects = Vec::new();
        self.membership.handle(env.clocks(self.at), input, &mut effects);
        self.perform(effects, env)
    }

    fn set_timer(&mut self, env: &mut Env) {
        let Some(wakes) = self.membership.next_deadline() else { return };
        if self.wakes.is_none_or(|set| wakes < set) {
            self.wakes = Some(wakes);
            let wait = wakes.since(env.clocks(self.at).instant);
            env.after_by_its_clock(self.at, wait, Event::Members(self.at, self.pid, MembersEvent::Timer));
        }
    }

    fn perform(&mut self, effects: Vec<Effect>, env: &mut Env) -> bool {
        let mut is_refused = false;
        for effect in effects {
            match effect {
                Effect::Send { to, transport, packet } => self.send(to, transport, &packet, env),
                Effect::Exchange { id, to, address, request } => {
                    let mut bytes = BytesMut::new();
                    encode_cluster_state(&mut bytes, &request);
                    self.exchange(id, to, address, bytes.freeze(), env);
                }
                Effect::Respond { id, response: answer } => {
                    let mut bytes = BytesMut::new();
                    encode_cluster_state(&mut bytes, &answer);
                    self.answer(id, bytes.freeze(), env);
                }
                Effect::Persist(durable) => {
                    self.writing = Some(*durable);
                    let sync = env.config.fsync_latency;
                    let took = env.rng.duration(2 * sync, 8 * sync);
                    env.after(took, Event::Members(self.at, self.pid, MembersEvent::Persisted));
                }
                Effect::CommandDone { id, result: outcome } => {
                    env.coverage.hit(if outcome.is_ok() {
                        CoveragePoint::CommandDone
                    } else {
                        CoveragePoint::CommandRejected
                    });
                    env.ordered.insert(id, outcome.map(|_| ()));
                }
                Effect::View(view) => self.show(view, env),
                Effect::Stop(refusal) => {
                    env.note(|_| format!("n{} must exit: {refusal}", self.at));
                    if matches!(refusal, NodeRejection::Left { .. }) {
                        env.coverage.hit(CoveragePoint::NodeLeft);
                    }
                    is_refused = true;
                }
                Effect::Event(note) => {
                    env.coverage.noted(&note);
                    env.note(|_| format!("n{} membership: {}", self.at, trace_format::membership_event(&note)));
                }
            }
        }
        is_refused
    }

    fn send(&self, to: SocketAddr, transport: Transport, packet: &Packet, env: &mut Env) {
        let Some(to) = (0..env.endpoints.len()).find(|at| address(*at) == to) else { return };
        // No attacker listens in the simulator, so all packets may have the same nonce.
        let bytes = encode_packet(env.config.cluster, packet, &env.config.secret, &[0; NONCE_BYTES]);
        match (transport, env.endpoints[to].pid) {
            (Transport::Udp, _) => env.send_packet(self.at, to, bytes),
            (Transport::Tcp, Some(pid)) => {
                if let Some(delay) = env.stream_delay(self.at, to) {
                    env.after(delay, Event::Members(to, pid, MembersEvent::Packet(self.at, transport, bytes)));
                }
            }
            (Transport::Tcp, None) => {}
        }
    }

    fn exchange(&self, id: ExchangeId, to: Option<NodeId>, target: SocketAddr, bytes: Bytes, env: &mut Env) {
        env.after(PATIENCE, Event::Members(self.at, self.pid, MembersEvent::Answered(id, None)));
        let Some(other) = (0..env.endpoints.len()).find(|at| address(*at) == target) else { return };
        if let (Some(delay), Some(pid)) = (env.stream_delay(self.at, other), env.endpoints[other].pid) {
            let from = (self.at, self.pid);
            env.after(delay, Event::Members(other, pid, MembersEvent::Request { from, exchange: id, to, bytes }));
        }
    }

    fn answer(&mut self, id: MemberRequestId, bytes: Bytes, env: &mut Env) {
        let (from, pid, exchange) = self.requests.remove(&id).expect("a request is answered once");
        if let Some(delay) = env.stream_delay(self.at, from) {
            env.after(delay, Event::Members(from, pid, MembersEvent::Answered(exchange, Some(bytes))));
        }
    }

    fn show(&mut self, view: Arc<View>, env: &mut Env) {
        env.checker.viewed(env.now, self.at, &view);
        for core in (0..env.endpoints[self.at].cores.count).map(CoreId) {
            let place = CoreAddr { node: self.at, pid: self.pid, core };
            // Views must arrive in order, because a shard never goes back to an older one.
            let took = env.rng.duration(Duration::from_micros(20), Duration::from_micros(500));
            self.shown = self.shown.max(env.now + took);
            env.after(self.shown.since(env.now), Event::Core(place, CoreEvent::View(Arc::clone(&view))));
        }
        self.view = Some(view);
    }
}
