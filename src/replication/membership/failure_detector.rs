//! The failure detector: SWIM (`swim`), plus three defenses against false positives.
//!
//! - *Local health*, after Lifeguard (Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for More Accurate
//!   Failure Detection", 2018). A node whose own event loop stalls has not read the acks that are waiting for it, so it
//!   postpones its probe and suspicion timeouts, and gives new suspects more time.
//! - Timeouts that grow with the measured round trips, and with the logarithm of the cluster size. foca cannot change
//!   its probe timeouts, so its timers are extended when they expire. A measurement therefore applies at once.
//! - A TCP fallback for networks that drop UDP (`tcp_fallback`).

use std::time::Duration;

use bytes::Bytes;
use sloop_wire::timeouts::PROBE_RTT;
use sloop_wire::types::NodeId;

use super::io::{Effect, MembershipEvent, Packet, Transport};
use super::local_table::LocalTable;
use super::member_table::MemberRecord;
use super::round_trips::RoundTrips;
use super::swim::{self, GOSSIP_PERIOD, Identity, Session, Swim};
use super::tcp_fallback::TcpFallback;
use super::timers::{Env, SwimTimer, Timer};
use crate::ring::Liveness;

/// Maximum time by which a stall postpones a timeout. Longer stalls are logged.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(1);

/// Upper bound of [`FailureDetector::local_health`].
const MAX_LOCAL_HEALTH: u32 = 8;

/// Up to this cluster size, a suspicion and its refutation spread within SWIM's suspicion timeout.
const SMALL_CLUSTER: usize = 16;

pub(super) struct FailureDetector {
    me: NodeId,
    pub swim: Swim,
    tcp_fallback: TcpFallback,
    /// Lifeguard's local health score, where 0 is healthy. It rises with each stall, and falls with each timer that
    /// fires on time. The suspicion timeout is multiplied by this value plus one.
    local_health: u32,
    /// The member that is being probed.
    probed: NodeId,
    /// Whether other members have been asked to probe it.
    is_probe_indirect: bool,
}

impl FailureDetector {
    pub(super) fn new(own: &MemberRecord, seed: u64) -> FailureDetector {
        let session = Session::first(own);
        let swim = Swim::new(Identity { node: own.node, session, address: own.boot.address }, seed);
        FailureDetector {
            me: own.node,
            swim,
            tcp_fallback: TcpFallback::default(),
            local_health: 0,
            probed: own.node,
            is_probe_indirect: false,
        }
    }

    pub(super) fn liveness(&self, node: NodeId) -> Liveness {
        if node == self.me { Liveness::Up } else { self.swim.liveness(node) }
    }

    /// Whether the node is up or merely suspect.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node) != Liveness::Down
    }

    /// Handles a packet, and returns whether it has started the TCP fallback for its sender.
    pub(super) fn on_packet(
        &mut self,
        packet: &Packet,
        transport: Transport,
        table: &LocalTable,
        env: &mut Env,
    ) -> bool {
        let starts_fallback = transport == Transport::Tcp && !self.tcp_fallback.is_used_for(packet.sender);
        self.tcp_fallback.on_packet(packet, transport, table, env);
        self.swim.on_payload(&packet.payload);
        starts_fallback
    }

    /// Updates the local health after a pause that has delayed a tick by `delay`.
    pub(super) fn on_pause(&mut self, delay: Duration, env: &mut Env) {
        self.local_health = (self.local_health + 1).min(MAX_LOCAL_HEALTH);
        if delay > MAX_POSTPONEMENT {
            env.report(MembershipEvent::EventLoopStalled { delay });
        }
    }

    /// Fires a SWIM timer, or postpones it if this node's own stall or a long round trip could cause another node to
    /// be suspected.
    pub(super) fn on_timer(
        &mut self,
        timer: SwimTimer,
        pause: Option<Duration>,
        round_trips: &RoundTrips,
        env: &mut Env,
    ) {
        if swim::is_failure_timeout(&timer.event) {
            if pause.is_none() {
                self.local_health = self.local_health.saturating_sub(1);
            } else if let Some(delay) = pause
                && !timer.is_postponed
            {
                let postponed = SwimTimer { is_postponed: true, ..timer };
                env.set_timer(PROBE_RTT + delay.min(MAX_POSTPONEMENT), Timer::Swim(postponed));
                return;
            }
        }
        let extension = self.extension(&timer.event, round_trips);
        if extension > timer.extension {
            env.set_timer(extension.saturating_sub(timer.extension), Timer::Swim(SwimTimer { extension, ..timer }));
            return;
        }
        let ends_direct_probe = matches!(timer.event, swim::Timer::SendIndirectProbe { .. });
        self.swim.on_timer(timer.event);
        self.is_probe_indirect |= ends_direct_probe && self.swim.has_sends();
    }

    /// Returns the time to add to a timer of SWIM for the messages that it waits for.
    fn extension(&self, timer: &swim::Timer, round_trips: &RoundTrips) -> Duration {
        match timer {
            // An indirect probe takes a round trip to another member, and one from there to the probed member.
            swim::Timer::ProbeRandomMember(_) if self.is_probe_indirect => {
                round_trips.upper_bound(self.probed) + 2 * round_trips.largest(|node| self.is_up(node))
            }
            swim::Timer::ProbeRandomMember(_) | swim::Timer::SendIndirectProbe { .. } => {
                round_trips.upper_bound(self.probed)
            }
            swim::Timer::ChangeSuspectToDown { .. } => self.suspicion_extension(round_trips),
            _ => Duration::ZERO,
        }
    }

    /// Returns the time to add to the suspicion timeout. The suspicion and its refutation may each travel through two
    /// other members, and each need another round of gossip whenever the cluster doubles in size.
    pub(super) fn suspicion_extension(&self, round_trips: &RoundTrips) -> Duration {
        let doublings = (self.swim.cluster_size() / SMALL_CLUSTER).checked_ilog2().unwrap_or(0);
        3 * round_trips.largest(|node| self.is_up(node)) + 2 * doublings * GOSSIP_PERIOD
    }

    /// Sends the messages and sets the timers that SWIM has queued. `wrap` builds the packet around a payload, and
    /// `reply_to` is the sender of the packet that SWIM has just handled, if any, and the only transport to use for it.
    pub(super) fn flush(
        &mut self,
        wrap: impl Fn(NodeId, Bytes) -> Packet,
        reply_to: Option<(NodeId, Transport)>,
        env: &mut Env,
    ) {
        let actions = self.swim.take_actions();
        for (to, payload) in actions.sends {
            let packet = wrap(to.node, payload);
            let liveness = self.liveness(to.node);
            let transports = match &reply_to {
                Some((sender, transport)) if *sender == to.node => std::slice::from_ref(transport),
                _ => self.tcp_fallback.transports(to.node, liveness),
            };
            for &transport in transports {
                env.effects.push(Effect::Send { to: to.address, transport, packet: packet.clone() });
            }
        }
        for (event, mut after) in actions.timers {
            match &event {
                swim::Timer::ChangeSuspectToDown { .. } => after *= 1 + self.local_health,
                swim::Timer::SendIndirectProbe { probed_id, .. } => {
                    self.probed = probed_id.node;
                    self.is_probe_indirect = false;
                }
                _ => {}
            }
            env.set_timer(after, Timer::Swim(SwimTimer { event, is_postponed: false, extension: Duration::ZERO }));
        }
        if actions.has_renewed {
            env.set_timer(Duration::ZERO, Timer::Rejoin);
        }
    }
}
