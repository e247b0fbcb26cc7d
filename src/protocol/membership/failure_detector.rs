//! The failure detector: SWIM (`swim`), plus two defenses against false positives.
//!
//! - *Local health*, after Lifeguard (Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for More Accurate
//!   Failure Detection", 2018). A node whose own event loop stalls has not read the acks that are waiting for it, so it
//!   postpones its probe and suspicion timeouts, and gives new suspects more time.
//! - A TCP fallback for networks that drop UDP (`tcp_fallback`).

use std::time::Duration;

use bytes::Bytes;
use sloop_wire::types::NodeId;

use super::io::{Effect, MembershipEvent, Packet, Transport};
use super::local_table::LocalTable;
use super::member_table::MemberRecord;
use super::swim::{self, Identity, PROBE_RTT, Session, Swim};
use super::tcp_fallback::TcpFallback;
use super::timers::{Env, Timer};
use crate::ring::Liveness;

/// A tick that is delayed by more than this counts as a stall of the event loop.
const STALL_THRESHOLD: Duration = Duration::from_millis(60);

/// Maximum time by which a stall postpones a timeout. Longer stalls are logged.
const MAX_POSTPONEMENT: Duration = Duration::from_secs(1);

/// Upper bound of [`FailureDetector::local_health`].
const MAX_LOCAL_HEALTH: u32 = 8;

pub(super) struct FailureDetector {
    me: NodeId,
    pub swim: Swim,
    tcp_fallback: TcpFallback,
    /// Lifeguard's local health score, where 0 is healthy. It rises with each stall, and falls with each timer that
    /// fires on time. The suspicion timeout is multiplied by this value plus one.
    local_health: u32,
}

impl FailureDetector {
    pub(super) fn new(own: &MemberRecord, seed: u64) -> FailureDetector {
        let epoch = (u64::from(own.generation) << 48) | own.boot.count;
        let session = Session { epoch, renewals: 0, boot_id: own.boot.id };
        let swim = Swim::new(Identity { node: own.node, session, address: own.boot.address }, seed);
        FailureDetector { me: own.node, swim, tcp_fallback: TcpFallback::default(), local_health: 0 }
    }

    pub(super) fn liveness(&self, node: NodeId) -> Liveness {
        if node == self.me { Liveness::Up } else { self.swim.liveness(node) }
    }

    /// Whether the node is up or merely suspect.
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.liveness(node) != Liveness::Down
    }

    pub(super) fn on_packet(&mut self, packet: &Packet, transport: Transport, table: &LocalTable, env: &mut Env) {
        self.tcp_fallback.on_packet(packet, transport, table, env);
        self.swim.on_payload(&packet.payload);
    }

    /// Updates the local health with the `delay` of a tick.
    pub(super) fn on_tick(&mut self, delay: Duration, env: &mut Env) {
        if delay > STALL_THRESHOLD {
            self.local_health = (self.local_health + 1).min(MAX_LOCAL_HEALTH);
        }
        if delay > MAX_POSTPONEMENT {
            env.report(MembershipEvent::EventLoopStalled { delay });
        }
    }

    /// Fires a SWIM timer, or postpones it if this node's own stall could cause another node to be suspected.
    pub(super) fn on_timer(&mut self, timer: swim::Timer, is_postponed: bool, delay: Duration, env: &mut Env) {
        if swim::is_failure_timeout(&timer) {
            if delay <= STALL_THRESHOLD {
                self.local_health = self.local_health.saturating_sub(1);
            } else if !is_postponed {
                env.set_timer(PROBE_RTT + delay.min(MAX_POSTPONEMENT), Timer::Swim { timer, is_postponed: true });
                return;
            }
        }
        self.swim.on_timer(timer);
    }

    /// Sends the messages and sets the timers that SWIM has queued. `wrap` builds the packet around a payload, and
    /// `reply_to` is the sender and transport of the packet that SWIM has just handled, if any.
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
        for (timer, mut after) in actions.timers {
            if matches!(timer, swim::Timer::ChangeSuspectToDown { .. }) {
                after *= 1 + self.local_health;
            }
            env.set_timer(after, Timer::Swim { timer, is_postponed: false });
        }
        if actions.has_renewed {
            env.set_timer(Duration::ZERO, Timer::Rejoin);
        }
    }
}
