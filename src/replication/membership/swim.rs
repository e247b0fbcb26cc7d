//! SWIM with suspicion (Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group
//! Membership Protocol", 2002), as implemented by the foca crate. No other file uses foca.
//!
//! A node's identity in foca includes its *session*, and a higher session replaces a lower one. Each boot starts a new
//! session. foca also renews the session when other nodes have wrongly declared this node down.
//!
//! ```text
//! payload   header, followed by foca's piggybacked updates
//! header    source, incarnation u16, destination, kind u8, [probe u8 | identity, probe u8]
//! identity  node u64, epoch u64, renewals u32, boot id u64, address
//! address   4 or 6 u8, 4 or 16 bytes, port u16
//! member    identity, incarnation u16, state u8
//! ```

use core::net::SocketAddr;
use core::num::{NonZeroU8, NonZeroUsize};
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes};
use foca::{Codec, Foca, Header, Member, Message, NoCustomBroadcast, Notification, PeriodicParams, Runtime, State};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;
use sloop_wire::codec::{DecodeError, Reader, put_u64s, put_variant, unknown_tag};
use sloop_wire::ring_map::{get_address, put_address};
use sloop_wire::timeouts::{PROBE_PERIOD, PROBE_RTT, SUSPICION_TIMEOUT};
use sloop_wire::types::{Instant, NodeId};

use super::{MemberRecord, Packet};
use crate::ring::Liveness;

/// Maximum size of the SWIM message in a gossip packet. With all headers, such a packet has at most 1,280 bytes, which
/// is the minimum MTU of IPv6.
pub const MAX_SWIM_PAYLOAD_BYTES: usize = 1_102;

/// SWIM forgets a node that has been down for this long. It can still come back, because its address remains in the
/// member table.
const FORGET_DOWN_AFTER: Duration = Duration::from_secs(24 * 3_600);

/// The interval between two rounds of gossip, each with three members.
pub(super) const GOSSIP_PERIOD: Duration = PROBE_RTT;

/// The interval at which a random member is asked for its full SWIM member list, which makes up for lost packets.
const FEED_PERIOD: Duration = Duration::from_secs(10);

/// How many times an update is piggybacked on messages: about 2 × log2(n) for a thousand nodes.
const MAX_TRANSMISSIONS: u8 = 20;

/// A SWIM session of a node. The highest session replaces all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Session {
    /// The node's generation and boot count.
    pub epoch: u64,
    /// Number of times that the node has come back after being declared down.
    pub renewals: u32,
    /// Random id of the boot.
    pub boot_id: u64,
}

impl Session {
    /// Returns the session with which the boot in `record` starts.
    pub(super) fn first(record: &MemberRecord) -> Session {
        Session {
            epoch: (u64::from(record.generation) << 48) | record.boot.count,
            renewals: 0,
            boot_id: record.boot.id,
        }
    }
}

/// The sender or the receiver of a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub node: NodeId,
    pub session: Session,
    pub address: SocketAddr,
}

impl foca::Identity for Identity {
    type Addr = NodeId;

    fn renew(&self) -> Option<Identity> {
        let renewals = self.session.renewals.checked_add(1)?;
        Some(Identity { session: Session { renewals, ..self.session }, ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, adversary: &Identity) -> bool {
        self.session > adversary.session
    }
}

pub(super) type Timer = foca::Timer<Identity>;

/// Whether the timer can cause another node to be suspected or declared down.
pub(super) fn is_failure_timeout(timer: &Timer) -> bool {
    matches!(timer, Timer::ProbeRandomMember(_) | Timer::ChangeSuspectToDown { .. })
}

/// The output that foca has queued.
#[derive(Debug, Default)]
pub(super) struct SwimActions {
    pub(super) sends: Vec<(Identity, Bytes)>,
    pub(super) timers: Vec<(Timer, Duration)>,
    /// Whether this node has started a new SWIM session.
    pub(super) has_renewed: bool,
    /// Whether foca is probing other nodes from now on, or `None` if that has not changed.
    pub(super) is_probing: Option<bool>,
}

impl SwimActions {
    fn on_renewed(&mut self) {
        self.has_renewed = true;
        // foca probes no node until it has heard from one again.
        self.is_probing = Some(false);
    }
}

impl Runtime<Identity> for SwimActions {
    fn notify(&mut self, notification: Notification<'_, Identity>) {
        match notification {
            Notification::Active => self.is_probing = Some(true),
            Notification::Idle | Notification::Defunct => self.is_probing = Some(false),
            Notification::Rejoin(_) => self.on_renewed(),
            Notification::MemberUp(_) | Notification::MemberDown(_) | Notification::Rename(..) => {}
        }
    }

    fn send_to(&mut self, to: Identity, data: &[u8]) {
        self.sends.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: Timer, after: Duration) {
        self.timers.push((event, after));
    }
}

/// One node's instance of the protocol.
pub(super) struct Swim {
    foca: Foca<Identity, WireCodec, Xoshiro256PlusPlus, NoCustomBroadcast>,
    actions: SwimActions,
    liveness: BTreeMap<NodeId, Liveness>,
    /// The entries of `liveness` in foca's order, which makes it cheap to tell that nothing has changed.
    listed: Vec<(NodeId, Liveness)>,
    liveness_version: u64,
    is_probing: bool,
    /// Nodes that were suspect when this node's session ended, and whose suspicion timers were lost with it.
    orphaned_suspects: Vec<Identity>,
    /// When the suspicion of these nodes times out. Set by the first call to [`Swim::expire_orphaned_suspects`].
    orphan_deadline: Option<Instant>,
}

impl Swim {
    pub(super) fn new(identity: Identity, seed: u64) -> Swim {
        let rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        Swim {
            foca: Foca::new(identity, config(), rng, WireCodec),
            actions: SwimActions::default(),
            liveness: BTreeMap::new(),
            listed: Vec::new(),
            liveness_version: 0,
            is_probing: false,
            orphaned_suspects: Vec::new(),
            orphan_deadline: None,
        }
    }

    pub(super) fn take_actions(&mut self) -> SwimActions {
        std::mem::take(&mut self.actions)
    }

    /// Whether foca has queued a message since the last call to [`Swim::take_actions`].
    pub(super) fn has_sends(&self) -> bool {
        !self.actions.sends.is_empty()
    }

    /// Returns the number of members that are up or suspect, including this node.
    pub(super) fn cluster_size(&self) -> usize {
        self.foca.num_members() + 1
    }

    pub(super) fn on_payload(&mut self, payload: &[u8]) {
        // A malformed payload is ignored.
        let _ = self.foca.handle_data(payload, &mut self.actions);
        self.update();
    }

    pub(super) fn on_timer(&mut self, timer: Timer) {
        // foca rejects timers from an earlier session. That is harmless, because it restarts the probe cycle itself.
        let _ = self.foca.handle_timer(timer, &mut self.actions);
        self.update();
    }

    /// Announces this node to another one, whose session is unknown.
    pub(super) fn announce(&mut self, node: NodeId, address: SocketAddr) {
        let session = Session { epoch: 0, renewals: 0, boot_id: 0 };
        // Encoding one identity never fails.
        let _ = self.foca.announce(Identity { node, session, address }, &mut self.actions);
    }

    /// Asks a member that is up or suspect for an ack, outside the probe cycle. A missing ack has no consequence.
    pub(super) fn ping(&mut self, node: NodeId) {
        let Some(dst) = self.foca.iter_members().map(|member| *member.id()).find(|id| id.node == node) else { return };
        // foca can only be asked for an announcement, whose reply fills a packet with members. Its header provides
        // this node's incarnation.
        let mut announced = SwimActions::default();
        let _ = self.foca.announce(dst, &mut announced);
        for (_, announcement) in announced.sends {
            let header = WireCodec.decode_header(&announcement[..]).expect("foca has just encoded it");
            let mut ping = Vec::new();
            WireCodec.encode_header(&Header { message: Message::Ping(0), ..header }, &mut ping).expect("a Vec grows");
            self.actions.send_to(dst, &ping);
        }
    }

    /// Starts a new session at another address.
    pub(super) fn change_address(&mut self, address: SocketAddr) {
        let renewed = foca::Identity::renew(self.foca.identity()).unwrap_or(*self.foca.identity());
        // Encoding one identity never fails, and this identity is new.
        let _ = self.foca.change_identity(Identity { address, ..renewed }, &mut self.actions);
        self.actions.on_renewed();
        self.update();
    }

    /// Gossips that this node is shutting down.
    pub(super) fn leave(&mut self) {
        // Encoding one identity never fails.
        let _ = self.foca.leave_cluster(&mut self.actions);
    }

    /// Returns the liveness of a node. Unknown nodes are down.
    pub(super) fn liveness(&self, node: NodeId) -> Liveness {
        self.liveness.get(&node).copied().unwrap_or(Liveness::Down)
    }

    /// Whether another boot of the node in `record` is up or suspect at another address.
    pub(super) fn is_running_elsewhere(&self, record: &MemberRecord) -> bool {
        let mut live = self.foca.iter_members().map(Member::id).filter(|live| live.node == record.node);
        live.any(|live| live.session.boot_id != record.boot.id && live.address != record.boot.address)
    }

    /// Returns a number that increases whenever the liveness of any node may have changed.
    pub(super) fn liveness_version(&self) -> u64 {
        self.liveness_version
    }

    /// Whether this node is probing others, which it starts once it has heard from one.
    pub(super) fn is_probing(&self) -> bool {
        self.is_probing
    }

    /// Updates the cached state after a call to foca.
    fn update(&mut self) {
        // foca drops all timers of the old session, including those of its suspects.
        if self.actions.has_renewed {
            self.orphaned_suspects = self.suspects().collect();
            self.orphan_deadline = None;
        }
        self.update_liveness();
    }

    /// Declares orphaned suspects down unless they have refuted the suspicion within [`SUSPICION_TIMEOUT`] plus
    /// `extension`. Otherwise they would stay suspect forever. A node that is wrongly declared down learns of it, and
    /// renews its session.
    pub(super) fn expire_orphaned_suspects(&mut self, now: Instant, extension: Duration) {
        let timeout = SUSPICION_TIMEOUT + extension;
        if self.orphaned_suspects.is_empty() || now < *self.orphan_deadline.get_or_insert(now + timeout) {
            return;
        }
        let orphaned_suspects = std::mem::take(&mut self.orphaned_suspects);
        let down: Vec<_> =
            self.suspects().filter(|suspect| orphaned_suspects.contains(suspect)).map(Member::down).collect();
        // Encoding one identity never fails.
        let _ = self.foca.apply_many(down.into_iter(), true, &mut self.actions);
        self.update_liveness();
    }

    fn suspects(&self) -> impl Iterator<Item = Identity> {
        let all = self.foca.iter_membership_state();
        all.filter(|member| member.state() == State::Suspect).map(|member| *member.id())
    }

    fn update_liveness(&mut self) {
        self.is_probing = self.actions.is_probing.unwrap_or(self.is_probing);
        let listed = || {
            self.foca.iter_membership_state().map(|member| match member.state() {
                State::Alive => (member.id().node, Liveness::Up),
                State::Suspect => (member.id().node, Liveness::Suspect),
                State::Down => (member.id().node, Liveness::Down),
            })
        };
        if !listed().eq(self.listed.iter().copied()) {
            self.listed = listed().collect();
            self.liveness = self.listed.iter().copied().collect();
            self.liveness_version += 1;
        }
    }
}

fn config() -> foca::Config {
    let non_zero = |number| NonZeroUsize::new(number).expect("the number is not zero");
    foca::Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: non_zero(3),
        max_transmissions: NonZeroU8::new(MAX_TRANSMISSIONS).expect("the number is not zero"),
        suspect_to_down_after: SUSPICION_TIMEOUT,
        remove_down_after: Some(FORGET_DOWN_AFTER),
        max_packet_size: non_zero(MAX_SWIM_PAYLOAD_BYTES),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams { frequency: FEED_PERIOD, num_members: non_zero(1) }),
        // Disabled, because `Rejoin` already contacts members that are down, at their addresses in the member table.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams { frequency: GOSSIP_PERIOD, num_members: non_zero(3) }),
    }
}

/// The wire format of foca's messages.
struct WireCodec;

/// Why a value cannot be encoded or decoded.
#[derive(Debug, thiserror::Error)]
enum CodecError {
    #[error("the packet has no room left")]
    Full,
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

const STATES: [State; 3] = [State::Alive, State::Suspect, State::Down];

/// Maximum size of an encoded identity in bytes.
const MAX_IDENTITY_BYTES: usize = 8 + 8 + 4 + 8 + 1 + 16 + 2;
const MAX_MEMBER_BYTES: usize = MAX_IDENTITY_BYTES + 2 + 1;
const MAX_HEADER_BYTES: usize = 3 * MAX_IDENTITY_BYTES + 2 + 1 + 1;

impl Codec<Identity> for WireCodec {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<Identity>, mut out: impl BufMut) -> Result<(), CodecError> {
        if out.remaining_mut() < MAX_HEADER_BYTES {
            return Err(CodecError::Full);
        }
        put_identity(&mut out, &header.src);
        out.put_u16_le(header.src_incarnation);
        put_identity(&mut out, &header.dst);
        let (kind, identity, probe) = match &header.message {
            Message::Ping(probe) => (0, None, Some(*probe)),
            Message::Ack(probe) => (1, None, Some(*probe)),
            Message::PingReq { target, probe_number } => (2, Some(target), Some(*probe_number)),
            Message::IndirectPing { origin, probe_number } => (3, Some(origin), Some(*probe_number)),
            Message::IndirectAck { target, probe_number } => (4, Some(target), Some(*probe_number)),
            Message::ForwardedAck { origin, probe_number } => (5, Some(origin), Some(*probe_number)),
            Message::Announce => (6, None, None),
            Message::Feed => (7, None, None),
            Message::Gossip => (8, None, None),
            Message::Broadcast => (9, None, None),
            Message::TurnUndead => (10, None, None),
        };
        out.put_u8(kind);
        if let Some(identity) = identity {
            put_identity(&mut out, identity);
        }
        if let Some(probe) = probe {
            out.put_u8(probe);
        }
        Ok(())
    }

    fn decode_header(&mut self, from: impl Buf) -> Result<Header<Identity>, CodecError> {
        decode(from, get_header)
    }

    fn encode_member(&mut self, member: &Member<Identity>, mut out: impl BufMut) -> Result<(), CodecError> {
        if out.remaining_mut() < MAX_MEMBER_BYTES {
            return Err(CodecError::Full);
        }
        put_identity(&mut out, member.id());
        out.put_u16_le(member.incarnation());
        put_variant(&mut out, &STATES, member.state());
        Ok(())
    }

    fn decode_member(&mut self, from: impl Buf) -> Result<Member<Identity>, CodecError> {
        decode(from, |from| {
            Ok(Member::new(get_identity(from)?, from.u16("incarnation")?, from.variant("state", &STATES)?))
        })
    }
}

/// Consumes one value from `from`, which is contiguous because foca reads from a slice.
fn decode<T>(mut from: impl Buf, get: fn(&mut Reader) -> Result<T, DecodeError>) -> Result<T, CodecError> {
    let mut reader = Reader::new(from.chunk());
    let value = get(&mut reader)?;
    from.advance(from.chunk().len() - reader.remaining());
    Ok(value)
}

fn get_header(from: &mut Reader) -> Result<Header<Identity>, DecodeError> {
    let src = get_identity(from)?;
    let src_incarnation = from.u16("incarnation")?;
    let dst = get_identity(from)?;
    let message = match from.u8("kind")? {
        0 => Message::Ping(from.u8("probe")?),
        1 => Message::Ack(from.u8("probe")?),
        2 => Message::PingReq { target: get_identity(from)?, probe_number: from.u8("probe")? },
        3 => Message::IndirectPing { origin: get_identity(from)?, probe_number: from.u8("probe")? },
        4 => Message::IndirectAck { target: get_identity(from)?, probe_number: from.u8("probe")? },
        5 => Message::ForwardedAck { origin: get_identity(from)?, probe_number: from.u8("probe")? },
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::Broadcast,
        10 => Message::TurnUndead,
        tag => return Err(unknown_tag("kind", tag)),
    };
    Ok(Header { src, src_incarnation, dst, message })
}

fn put_identity(out: &mut impl BufMut, identity: &Identity) {
    put_u64s(out, &[identity.node.0, identity.session.epoch]);
    out.put_u32_le(identity.session.renewals);
    out.put_u64_le(identity.session.boot_id);
    put_address(out, identity.address);
}

fn get_identity(from: &mut Reader) -> Result<Identity, DecodeError> {
    let node = NodeId(from.u64("node")?);
    let session = Session { epoch: from.u64("epoch")?, renewals: from.u32("renewals")?, boot_id: from.u64("boot id")? };
    Ok(Identity { node, session, address: get_address(from)? })
}

impl Packet {
    /// Whether the packet is a reply to an earlier packet from the receiver.
    pub(super) fn is_reply(&self) -> bool {
        let header = WireCodec.decode_header(&self.payload[..]);
        header.is_ok_and(|header| matches!(header.message, Message::Ack(_) | Message::Feed))
    }

    /// Returns the sender's identity, or `None` if the payload is malformed.
    pub(super) fn sender_identity(&self) -> Option<Identity> {
        Some(WireCodec.decode_header(&self.payload[..]).ok()?.src)
    }

    /// Returns the address that the sender advertises, or `None` if the packet is malformed or not addressed to `to`.
    pub fn sender_address(&self, to: NodeId) -> Option<SocketAddr> {
        let header = WireCodec.decode_header(&self.payload[..]).ok()?;
        (header.dst.node == to).then_some(header.src.address)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn identity(node: u64, address: &str) -> Identity {
        let session = Session { epoch: 1, renewals: 2, boot_id: 3 };
        Identity { node: NodeId(node), session, address: address.parse().unwrap() }
    }

    #[test]
    fn suspects_expire_after_session_renewal() {
        let me = identity(1, "127.0.0.1:7600");
        let other = identity(2, "127.0.0.1:7700");
        let mut swim = Swim::new(me, 1);
        swim.foca.apply_many([Member::new(other, 0, State::Suspect)].into_iter(), false, &mut swim.actions).unwrap();
        swim.update();
        let later = |millis: u64| Instant::default() + Duration::from_millis(millis);
        swim.expire_orphaned_suspects(later(60_000), Duration::ZERO);
        assert_eq!(swim.suspects().count(), 1, "foca's own timer is still responsible");

        swim.foca.apply_many([Member::down(me)].into_iter(), false, &mut swim.actions).unwrap();
        assert!(swim.actions.has_renewed);
        swim.update();
        swim.expire_orphaned_suspects(later(61_000), Duration::ZERO);
        swim.expire_orphaned_suspects(later(61_001), Duration::ZERO);
        assert_eq!(swim.suspects().count(), 1);
        swim.expire_orphaned_suspects(later(61_000) + SUSPICION_TIMEOUT, Duration::ZERO);
        assert_eq!(swim.liveness(other.node), Liveness::Down);
    }

    fn headers() -> Vec<Header<Identity>> {
        let one = identity(1, "127.0.0.1:7600");
        let two = identity(2, "[::1]:7600");
        let target = two;
        let origin = one;
        let probe_number = 9;
        let messages = [
            Message::Ping(7),
            Message::Ack(7),
            Message::PingReq { target, probe_number },
            Message::IndirectPing { origin, probe_number },
            Message::IndirectAck { target, probe_number },
            Message::ForwardedAck { origin, probe_number },
            Message::Announce,
            Message::Feed,
            Message::Gossip,
            Message::Broadcast,
            Message::TurnUndead,
        ];
        messages.map(|message| Header { src: one, src_incarnation: 4, dst: two, message }).to_vec()
    }

    #[test]
    fn values_round_trip_and_truncation_is_rejected() {
        for header in headers() {
            let mut out = vec![];
            WireCodec.encode_header(&header, &mut out).unwrap();
            assert!(out.len() <= MAX_HEADER_BYTES);
            assert_eq!(WireCodec.decode_header(&out[..]).unwrap(), header);
            assert!(WireCodec.decode_header(&out[..out.len() - 1]).is_err());
        }
        let member = Member::new(identity(2, "[::1]:7600"), 5, State::Suspect);
        let mut out = vec![];
        WireCodec.encode_member(&member, &mut out).unwrap();
        assert_eq!((WireCodec.decode_member(&out[..]).unwrap(), out.len()), (member, MAX_MEMBER_BYTES));
    }

    #[test]
    fn member_is_never_encoded_partially() {
        let mut out = vec![];
        let member = Member::alive(identity(1, "127.0.0.1:7600"));
        let full = WireCodec.encode_member(&member, (&mut out).limit(MAX_MEMBER_BYTES - 1));
        assert!(matches!(full, Err(CodecError::Full)));
        assert!(out.is_empty());
    }

    #[test]
    fn header_matches_golden_bytes() {
        let golden = concat!(
            "01000000000000000100000000000000020000000300000000000000047f000001b01d040002000000000000000100000000",
            "0000000200000003000000000000000600000000000000000000000000000001b01d0007",
        );
        let mut out = vec![];
        WireCodec.encode_header(&headers()[0], &mut out).unwrap();
        assert_eq!(hex::encode(out), golden);
    }

    /// foca itself frames the updates, with a big-endian count. A later foca must still read them.
    #[test]
    fn golden_updates_are_applied() {
        let updates = "000103000000000000000100000000000000020000000300000000000000047f000001b01d050001";
        let mut payload = vec![];
        WireCodec.encode_header(&headers()[8], &mut payload).unwrap();
        payload.extend(hex::decode(updates).unwrap());
        let mut swim = Swim::new(identity(2, "[::1]:7600"), 1);
        swim.on_payload(&payload);
        assert_eq!(swim.liveness(NodeId(3)), Liveness::Suspect);
    }

    proptest! {
        #[test]
        fn arbitrary_payloads_do_not_panic(noise in prop::collection::vec(any::<u8>(), 0..300)) {
            let mut swim = Swim::new(identity(2, "127.0.0.1:7601"), 1);
            let mut header = vec![];
            WireCodec.encode_header(&headers()[8], &mut header).unwrap();
            swim.on_payload(&noise);
            swim.on_payload(&[header, noise].concat());
        }
    }
}
