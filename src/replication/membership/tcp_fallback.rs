//! Gossip over TCP, for members that UDP does not reach.
//!
//! A reply uses the same transport as the packet that it answers, so a reply over UDP proves that UDP works in both
//! directions. Once a member has been suspect or down, packets to it use both transports until such a reply arrives.
//!
//! The same applies once a member has sent a packet over TCP. It is then pinged at once over UDP alone, because the
//! next regular probe would use TCP too, and the two nodes would keep each other in the fallback forever.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sloop_wire::timeouts::GOSSIP_DETECTION_TIME;
use sloop_wire::types::{Instant, NodeId};

use super::io::{MembershipEvent, Packet, Transport};
use super::local_table::LocalTable;
use super::timers::Env;
use crate::ring::Liveness;

/// How long a member must reply only over TCP before this node reports that UDP is blocked.
const REPORT_AFTER: Duration = GOSSIP_DETECTION_TIME.saturating_mul(2);

/// The members that packets are sent to over both transports.
#[derive(Debug, Default)]
pub(super) struct TcpFallback {
    peers: BTreeMap<NodeId, FallbackPeer>,
}

#[derive(Debug, Default)]
struct FallbackPeer {
    first_tcp_reply: Option<Instant>,
    is_reported: bool,
}

impl TcpFallback {
    /// Returns the transports for a packet that is not a reply.
    pub(super) fn transports(&mut self, to: NodeId, liveness: Liveness) -> &'static [Transport] {
        if liveness != Liveness::Up {
            self.peers.entry(to).or_default();
        }
        if self.is_used_for(to) { &[Transport::Udp, Transport::Tcp] } else { &[Transport::Udp] }
    }

    /// Returns whether packets to a member use both transports.
    pub(super) fn is_used_for(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Updates whether a packet's sender is reachable over UDP, based on the transport that the packet arrived on.
    pub(super) fn on_packet(&mut self, packet: &Packet, transport: Transport, table: &LocalTable, env: &mut Env) {
        if transport == Transport::Tcp {
            // The sender uses TCP because it has had no reply over UDP either.
            self.peers.entry(packet.sender).or_default();
        }
        let (Some(peer), Some(record)) = (self.peers.get_mut(&packet.sender), table.get(packet.sender)) else { return };
        if !packet.is_reply() {
            return;
        }
        let name = Arc::clone(&record.name);
        match transport {
            Transport::Udp => {
                if peer.is_reported {
                    env.report(MembershipEvent::UdpWorks { name });
                }
                self.peers.remove(&packet.sender);
            }
            Transport::Tcp => {
                let first_reply = *peer.first_tcp_reply.get_or_insert(env.now.instant);
                if !peer.is_reported && env.now.instant.since(first_reply) >= REPORT_AFTER {
                    peer.is_reported = true;
                    env.report(MembershipEvent::UdpFails { name, address: record.boot.address });
                }
            }
        }
    }
}
