//! Gossip over TCP, for members that UDP does not reach.
//!
//! A reply uses the transport of the packet that it replies to. So a reply over UDP proves that UDP works in both
//! directions. Until such a reply arrives, packets to a member that did not seem to be up use both transports.

use std::sync::Arc;
use std::time::Duration;

use sloop_wire::types::{Instant, NodeId};

use super::io::{Effect, MembershipEvent, Packet, Transport};
use super::{Liveness, Membership};

/// Replies must arrive over TCP alone for this long before the node reports it.
const TCP_ALONE_MIN: Duration = Duration::from_secs(3);

/// A member to which packets also go over TCP.
#[derive(Debug, Default)]
pub(super) struct Detour {
    /// When the member first replied over TCP.
    replied: Option<Instant>,
    /// Whether the node has reported that UDP fails.
    is_noted: bool,
}

impl Membership {
    /// The transports for a packet to a member. `replies_to` is the sender of the packet that this one replies to, and
    /// the transport of that packet.
    pub(super) fn transports(&mut self, to: NodeId, replies_to: Option<(NodeId, Transport)>) -> &'static [Transport] {
        match replies_to {
            Some((sender, Transport::Udp)) if sender == to => return &[Transport::Udp],
            Some((sender, Transport::Tcp)) if sender == to => return &[Transport::Tcp],
            _ => {}
        }
        if self.liveness(to) != Liveness::Up {
            self.detours.entry(to).or_default();
        }
        if self.detours.contains_key(&to) { &[Transport::Udp, Transport::Tcp] } else { &[Transport::Udp] }
    }

    /// Learns from a packet whether UDP reaches its sender.
    pub(super) fn learn_udp(&mut self, packet: &Packet, transport: Transport) {
        if transport == Transport::Tcp {
            // The sender uses TCP because it has no reply over UDP either.
            self.detours.entry(packet.sender).or_default();
        }
        let Some(detour) = self.detours.get_mut(&packet.sender).filter(|_| packet.is_reply()) else { return };
        let Some(row) = self.rows.get(packet.sender) else { return };
        let (name, address) = (Arc::clone(&row.name), row.boot.address);
        match transport {
            Transport::Udp => {
                if detour.is_noted {
                    self.effects.push(Effect::Event(MembershipEvent::UdpWorks { name }));
                }
                self.detours.remove(&packet.sender);
            }
            Transport::Tcp => {
                let replied = *detour.replied.get_or_insert(self.now.instant);
                if !detour.is_noted && replied + TCP_ALONE_MIN <= self.now.instant {
                    detour.is_noted = true;
                    self.effects.push(Effect::Event(MembershipEvent::UdpFails { name, address }));
                }
            }
        }
    }
}
