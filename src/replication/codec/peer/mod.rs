//! The format of the RPCs between the shards of two nodes.
//!
//! ```text
//! kind  request   body, after: number u64, hash u64 (the sender's layout), flags u8 (1 reads use that layout,
//!                 2 restricted, 4 time), GC round u32, timeout_ms u32, [upper bound on the time u64]
//! 0x21  merge     key, flags u8 (1 hint, 2 replaced, 8 pass on), [node u64], [replacements], [nodes],
//!                 versions
//! 0x22  fetch     key, flags u8 (1 digest known), [digest u64], flags u8 (1 before a write),
//!                 [history, flags u8 (1 operation), [operation hash u64]]
//! 0x24  forward   kind u8, body of that client request
//! 0x25  compare   partitions, digest u64, flags u8 (1 cutoff), [cutoff u64]
//! 0x26  leaves    as compare
//! 0x27  pull      partition u16, leaves u64, flags u8 (1 after, 2 through), work u8 (0 repair, 1 transfer,
//!                 2 restore, 3 cleanup), scope u8 (0 all, 1 registers, 2 votes), [key], [key], count u32,
//!                 digests (u64 each), count u32, skipped (u64 each)
//! 0x28  gc        partition u16, round u32, step u8 (0 agree, 1 drain, 2 fence, 3 hide, 4 purge), and then
//!                 for agree: count u32, entries (key, digest u64); for hide and purge: bitmap
//! 0x29  list      partition u16, prefix, after, limit u16 (as in client request 0x05)
//! 0x2e  offer     as merge
//! 0x2f  sending   key
//! 0x30  prepare   key, ballot, flags u8 (1 digest known), [digest u64]
//! 0x31  accept    key, flags u8 (1 rewrite), versions (a register, which contains the ballot)
//! 0x32  recover   count u32, entries (partition u16, leaves u64, a digest u64 for each of these leaves)
//! 0x33  ping      partition u16
//! 0x34  confirm   key, epoch u64, flags u8 (1 stored), [digest u64]
//! 0x35  read      key
//! 0x36  withdraw  key, writer u64, number u64
//! 0x37  hints     partition u16, node u64
//! 0x38  changes   partition u16, prefix, flags u8 (1 from), [position], max_bytes u32
//! 0x39  gather    partition u16, barrier u64, topology u64, flags u8 (1 from replicas too)
//! 0x3a  counted   as compare
//! 0x3b  relay     node u64, kind u8 (merge, offer, pull or a comparison), body of that request
//! 0x3f  range     as list, then start, end, flags u8 (as in client request 0x12)
//!
//! kind  response  body
//! 0xa0  stored
//! 0xa1  digest match
//! 0xa2  versions  flags u8 (1 present), [versions]
//! 0xa3  outcome   kind u8, body of that client response
//! 0xa4  rejected  reason u8, number u64, hash u64 (reason 0: the responder's layout, 8: its GC round; else zeros)
//! 0xa5  digests   count u32, digests (u64 each)
//! 0xa6  page      flags u8 (1 next, 2 votes), [key], [epoch u64], count u32, pairs (key, versions)
//! 0xa7  gc        bitmap
//! 0xa8  ack
//! 0xa9  replaced  replacements, versions
//! 0xaa  pulled    pause_ms u16, flags u8 (1 next), [key], bitmap (matched), entries
//! 0xab  wanted    flags u8 (1 wanted)
//! 0xac  acceptors count u32, entries (flags u8 (1 replica), [acceptor record, status u8, leaves u64])
//! 0xad  rewound   by_ms u32, count u32, digests (u64 each)
//! 0xae  replicas  count u32, entries (nodes, kind u8, body of that response)
//! 0xaf  outbid    ballot
//! 0xc0  backlog   hints u64
//! 0xc1  promise   upper bound on the time u64, flags u8 (1 present), [versions]
//! 0xc2  changes   generation u32, flags u8 (1 has a log), [flags u8 (1 lost, 2 more, 4 end), position, [position],
//!                 count u32, blocks (time u64, position, count u32, keys)]
//! 0xc3  gathered  nodes (fallbacks), nodes (replicas), copies u32
//! 0xff  error     the request was not understood, and had no effect
//!
//! kind  both      body
//! 0x2a  probe     flags u8 (1 bulk lane), send time u32, optional padding. It is echoed; id 0 reports progress
//! ```
//! A saturated worker adds 0x10 to the kinds 0xa0 to 0xaf and 0xc0 to 0xc3. `sets` defines bitmaps and sets of
//! partitions, [`versions`](crate::causality::encoding) defines versions and replacements,
//! [`entries`](crate::causality::entries) defines entries, and the other fields are those of the client protocol. Both
//! sides are authenticated cluster members, so a frame in either direction may be as large as the largest client
//! response.

mod requests;
mod responses;
mod paxos;
mod repair;

use bytes::{BufMut, BytesMut};
pub use requests::{PeerEnvelope, PeerRequestTooLarge, decode_peer_request, encode_peer_request};
pub use responses::{decode_peer_response, encode_peer_error, encode_peer_response, is_saturated};
use sloop_wire::codec::{Reader, Result, put_list};
use sloop_wire::frame::{CorrelationId, Frame, MAX_RESPONSE_FRAME_BYTES, put_frame};
use sloop_wire::limits::MAX_REPLICATION_FACTOR;
use sloop_wire::types::NodeId;

const PROBE: u8 = 0x2a;

/// Maximum number of replicas of a write, which goes to two layouts during a change.
const MAX_WRITE_REPLICAS: usize = 2 * MAX_REPLICATION_FACTOR as usize;

/// Padding of a probe in bytes. It exceeds a jumbo frame, so TCP has to send at least one full-sized packet.
const PROBE_BYTES: usize = 9 * 1024;

/// Maximum size of a frame between nodes, in bytes. It leaves headroom above the size limit of a key's versions, which
/// merges can exceed.
pub const MAX_PEER_FRAME_BYTES: usize = MAX_RESPONSE_FRAME_BYTES;

/// A frame that tests one of the two connections of a link. Its id identifies the link, which tells the receiver that
/// two connections belong together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Whether the connection is the link's lane for bulk data.
    pub is_bulk: bool,
    /// Whether the frame fills a packet, which detects networks that drop large packets (MTU black holes).
    pub is_padded: bool,
    /// The sender's monotonic clock in milliseconds, against which the receiver measures the delay of later requests.
    /// The echo adds the delay of the probe, from which the sender learns whether its clock has stood still.
    pub sent_at_ms: u32,
}

fn put_nodes(out: &mut BytesMut, nodes: &[NodeId]) {
    put_list(out, nodes.iter(), |out, node| out.put_u64_le(node.0));
}

fn get_nodes(from: &mut Reader) -> Result<Vec<NodeId>> {
    from.list("nodes", MAX_WRITE_REPLICAS, 8, |from| from.u64("node").map(NodeId))
}

/// Appends a probe, or its echo.
pub fn encode_probe(out: &mut BytesMut, id: CorrelationId, probe: Probe) {
    put_frame(out, id, |out| {
        out.put_u8(PROBE);
        out.put_u8(probe.is_bulk.into());
        out.put_u32_le(probe.sent_at_ms);
        out.put_bytes(0, if probe.is_padded { PROBE_BYTES } else { 0 });
    });
}

/// Decodes a frame for which [`is_probe`] is true.
///
/// # Errors
/// If the frame is truncated, or has unknown flags.
pub fn decode_probe(mut frame: Frame<'_>) -> Result<Probe> {
    let is_bulk = frame.body.flag("flags")?;
    let sent_at_ms = frame.body.u32("send time")?;
    Ok(Probe { is_bulk, is_padded: frame.body.remaining() > 0, sent_at_ms })
}

/// Whether a frame is a probe or the response to one.
pub fn is_probe(frame: &Frame<'_>) -> bool {
    frame.kind == PROBE
}
