//! The control thread of a simulated node, which runs the membership protocol. Simulator events replace the sockets and
//! files of the production `control` module.

use core::net::SocketAddr;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_replication::codec::auth::NONCE_BYTES;
use sloop_replication::codec::gossip::{decode_packet, encode_packet};
use sloop_replication::codec::members::{decode_cluster_state, encode_cluster_state};
use sloop_replication::membership::{
    ClusterState, Effect, ExchangeError, ExchangeId, Input, MemberRequestId, Membership, MembershipConfig,
    NodeRejection, Packet, PersistedState, Transport,
};
use sloop_replication::ring::View;
use sloop_wire::types::{CoreId, Instant, NodeId};

use super::env::{Env, address};
use crate::coverage::CoveragePoint;
use crate::event::{CoreAddr, CoreEvent, Event, MembersEvent, NodeIndex, Pid};
use crate::trace_format;

/// Timeout of a membership request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Interval at which the node reports whether it holds data.
const DATA_REPORT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct SimControl {
    node: NodeIndex,
    pid: Pid,
    membership: Membership,
    /// When the next timer is due.
    timer: Option<Instant>,
    writing: Option<PersistedState>,
    requests: BTreeMap<MemberRequestId, (NodeIndex, Pid, ExchangeId)>,
    last_request_id: u64,
    pub(super) view: Option<Arc<View>>,
    /// When the last worker receives the newest view.
    view_delivered_at: Instant,
}

impl SimControl {
    /// Starts the membership protocol from the state on the node's disk.
    pub(super) fn start(node: NodeIndex, config: MembershipConfig, env: &mut Env) -> SimControl {
        let mut effects = Vec::new();
        let membership = Membership::new(env.clocks(node), config, &mut effects);
        let pid = env.endpoints[node].pid.expect("the process has just started");
        let mut control = SimControl {
            node,
            pid,
            membership,
            timer: None,
            writing: None,
            requests: BTreeMap::new(),
            last_request_id: 0,
            view: None,
            view_delivered_at: env.now,
        };
        let must_stop = control.perform(effects, env);
        assert!(!must_stop, "the node has received nothing yet");
        control.set_timer(env);
        env.schedule(DATA_REPORT_INTERVAL / 2, Event::Members(node, pid, MembersEvent::ReportData));
        control
    }

    /// Returns the state that is being written to disk, if any.
    pub(super) fn into_pending_write(self) -> Option<PersistedState> {
        self.writing
    }

    /// Returns the cluster state that this node gossips.
    pub(super) fn cluster_state(&self) -> ClusterState {
        self.membership.cluster_state()
    }

    /// Handles an event. Returns true if the node must stop.
    pub(super) fn on_event(
        &mut self,
        event: MembersEvent,
        has_data: impl Fn() -> bool,
        is_full: bool,
        persisted: &mut Option<PersistedState>,
        env: &mut Env,
    ) -> bool {
        let input = match event {
            MembersEvent::Timer => {
                self.timer = None;
                Some(Input::Tick)
            }
            MembersEvent::ReportData => {
                env.schedule(DATA_REPORT_INTERVAL, Event::Members(self.node, self.pid, MembersEvent::ReportData));
                if self.membership.needs_data_report() { Some(Input::HasData(has_data())) } else { None }
            }
            MembersEvent::Packet(from, transport, bytes) => {
                let packet = decode_packet(env.config.cluster, &bytes, &env.config.secret).ok();
                packet.map(|packet| Input::Packet { from: address(from), transport, packet })
            }
            MembersEvent::Request { to: Some(to), .. } if to != env.endpoints[self.node].id => None,
            MembersEvent::Request { from, exchange, bytes, .. } => Some(self.on_request(from, exchange, &bytes, env)),
            MembersEvent::Response(exchange, bytes) => {
                let response =
                    bytes.map(|bytes| decode_cluster_state(&bytes[4..]).expect("nodes encode valid responses"));
                Some(Input::Response { exchange, result: response.ok_or(ExchangeError::Timeout) })
            }
            MembersEvent::Persisted => {
                let written = self.writing.take();
                if !is_full {
                    *persisted = written.or(persisted.take());
                }
                Some(Input::Persisted(!is_full))
            }
            MembersEvent::Reached(core, layout_id, step) => Some(Input::StepCompleted { core, layout_id, step }),
            MembersEvent::Abandonment(core, abandonment) => Some(Input::Abandonment { core, abandonment }),
            MembersEvent::CleanedUp(core, layout_id) => Some(Input::CleanedUp { core, layout_id }),
            MembersEvent::RolledBack => Some(Input::RolledBack),
            MembersEvent::Lags(core, lags) => Some(Input::Lags { core, lags }),
            MembersEvent::PeerLayoutDiffers(layout_id) => Some(Input::PeerLayout(layout_id)),
            MembersEvent::Command(id, command) => Some(Input::Command { id, command }),
        };
        let must_stop = input.is_some_and(|input| self.handle(input, env));
        self.set_timer(env);
        must_stop
    }

    /// Tells the membership protocol that a worker has written to its WAL.
    pub(super) fn on_appended(&mut self, env: &mut Env) {
        self.handle(Input::Appended, env);
    }

    /// Tells a few members that the node is shutting down. This must be the last call.
    pub(super) fn leave(&mut self, env: &mut Env) {
        self.handle(Input::Leave, env);
    }

    fn on_request(&mut self, from: (NodeIndex, Pid), exchange: ExchangeId, bytes: &Bytes, env: &Env) -> Input {
        let request = decode_cluster_state(&bytes[4..]).expect("nodes encode valid requests");
        self.last_request_id += 1;
        let id = MemberRequestId(self.last_request_id);
        self.requests.insert(id, (from.0, from.1, exchange));
        Input::Request { id, from: env.endpoints[from.0].id, request }
    }

    fn handle(&mut self, input: Input, env: &mut Env) -> bool {
        let mut effects = Vec::new();
        self.membership.handle(env.clocks(self.node), input, &mut effects);
        self.perform(effects, env)
    }

    fn set_timer(&mut self, env: &mut Env) {
        let Some(timer) = self.membership.next_deadline() else { return };
        if self.timer.is_none_or(|pending| timer < pending) {
            self.timer = Some(timer);
            let wait = timer.since(env.clocks(self.node).instant);
            env.schedule_local(self.node, wait, Event::Members(self.node, self.pid, MembersEvent::Timer));
        }
    }

    fn perform(&mut self, effects: Vec<Effect>, env: &mut Env) -> bool {
        let mut must_stop = false;
        let mut checked_joins = None;
        for effect in effects {
            match effect {
                Effect::Send { to, transport, packet } => self.send(to, transport, &packet, env),
                Effect::Exchange { id, to, address, request } => {
                    let mut bytes = BytesMut::new();
                    encode_cluster_state(&mut bytes, &request);
                    self.exchange(id, to, address, bytes.freeze(), env);
                }
                Effect::Respond { id, response } => {
                    let mut bytes = BytesMut::new();
                    encode_cluster_state(&mut bytes, &response);
                    self.respond(id, bytes.freeze(), env);
                }
                Effect::Persist(state) => {
                    self.writing = Some(*state);
                    let fsync = env.config.fsync_latency;
                    let latency = env.rng.duration(2 * fsync, 8 * fsync);
                    env.schedule(latency, Event::Members(self.node, self.pid, MembersEvent::Persisted));
                }
                Effect::CommandDone { id, result } => {
                    let point =
                        if result.is_ok() { CoveragePoint::CommandDone } else { CoveragePoint::CommandRejected };
                    env.coverage.hit(point);
                    env.command_results.insert(id, result.map(|_| ()));
                }
                // Simulated nodes have no limits that a join could exceed.
                Effect::CheckJoins { joins, .. } => checked_joins = Some(joins),
                Effect::View(view) => self.publish_view(view, env),
                Effect::Stop(rejection) => {
                    env.log(|_| format!("n{} must exit: {rejection}", self.node));
                    if matches!(rejection, NodeRejection::Left { .. }) {
                        env.coverage.hit(CoveragePoint::NodeLeft);
                    }
                    let is_copy = matches!(rejection, NodeRejection::OldImage { .. } | NodeRejection::Cloned { .. });
                    if is_copy && env.checker.model.nodes[self.node].reverted_at.is_none() {
                        env.checker.report(env.now, "rollback", format!("n{} is mistaken for an old image", self.node));
                    }
                    must_stop = true;
                }
                Effect::Event(event) => {
                    env.coverage.on_membership_event(&event);
                    env.log(|_| format!("n{} membership: {}", self.node, trace_format::membership_event(&event)));
                }
            }
        }
        if let Some(joins) = checked_joins {
            must_stop |= self.handle(Input::JoinsChecked(joins), env);
        }
        must_stop
    }

    fn send(&self, to: SocketAddr, transport: Transport, packet: &Packet, env: &mut Env) {
        let Some(to) = (0..env.endpoints.len()).find(|i| address(*i) == to) else { return };
        // The simulator has no eavesdroppers, so it is safe to reuse the nonce.
        let bytes = encode_packet(env.config.cluster, packet, &env.config.secret, &[0; NONCE_BYTES]);
        match (transport, env.endpoints[to].pid) {
            (Transport::Udp, _) => env.send_packet(self.node, to, bytes),
            (Transport::Tcp, Some(pid)) => {
                if let Some(delay) = env.tcp_latency(self.node, to) {
                    env.schedule(delay, Event::Members(to, pid, MembersEvent::Packet(self.node, transport, bytes)));
                }
            }
            (Transport::Tcp, None) => {}
        }
    }

    fn exchange(&self, id: ExchangeId, to: Option<NodeId>, target: SocketAddr, bytes: Bytes, env: &mut Env) {
        env.schedule(REQUEST_TIMEOUT, Event::Members(self.node, self.pid, MembersEvent::Response(id, None)));
        let Some(other) = (0..env.endpoints.len()).find(|i| address(*i) == target) else { return };
        if let (Some(delay), Some(pid)) = (env.tcp_latency(self.node, other), env.endpoints[other].pid) {
            let from = (self.node, self.pid);
            env.schedule(delay, Event::Members(other, pid, MembersEvent::Request { from, exchange: id, to, bytes }));
        }
    }

    fn respond(&mut self, id: MemberRequestId, bytes: Bytes, env: &mut Env) {
        let (from, pid, exchange) = self.requests.remove(&id).expect("a request gets one response");
        if let Some(delay) = env.tcp_latency(self.node, from) {
            env.schedule(delay, Event::Members(from, pid, MembersEvent::Response(exchange, Some(bytes))));
        }
    }

    fn publish_view(&mut self, view: Arc<View>, env: &mut Env) {
        env.checker.on_view_change(env.now, self.node, &view);
        for core in (0..env.endpoints[self.node].cores.count).map(CoreId) {
            let addr = CoreAddr { node: self.node, pid: self.pid, core };
            // Views must arrive in order, because a shard never goes back to an older one.
            let latency = env.rng.duration(Duration::from_micros(20), Duration::from_micros(500));
            self.view_delivered_at = self.view_delivered_at.max(env.now + latency);
            env.schedule(self.view_delivered_at.since(env.now), Event::Core(addr, CoreEvent::View(Arc::clone(&view))));
        }
        self.view = Some(view);
    }
}
