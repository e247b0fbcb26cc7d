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
//! 0xc2  changes   generation u32, flags u8 (1 has a log), [flags u8 (1 lost, 2 more), position, count u32,
//!                 blocks (time u64, position, count u32, keys)]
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

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, flag, put_key, put_list, put_option, put_u64s, put_variant, unknown_tag};
use sloop_wire::error::{get_error, put_error};
use sloop_wire::frame::{CorrelationId, FRAME_HEADER_BYTES, Frame, MAX_RESPONSE_FRAME_BYTES, put_frame};
use sloop_wire::limits::MAX_REPLICATION_FACTOR;
use sloop_wire::message::{OperationNumber, ServerError};
use sloop_wire::request::{get_range, get_request, put_range, put_request};
use sloop_wire::response::{ERROR_KIND, get_outcome, limit_size, put_outcome};
use sloop_wire::ring::{LayoutId, Partition};
use sloop_wire::ring_map::{get_layout_id, put_layout_id};
use sloop_wire::types::{ActorId, NodeId, WallTime};

use super::changes::{
    get_gather, get_gathered, get_log_page, get_log_query, put_gather, put_gathered, put_log_page, put_log_query,
};
use super::sets::{get_bitmap, get_partitions, put_bitmap, put_partitions};
use crate::causality::encoding::{
    get_acceptor, get_ballot, get_history, get_replacements, get_versions, put_acceptor, put_ballot, put_history,
    put_replacements, put_versions,
};
use crate::causality::entries::{get_entries, put_entries};
use crate::causality::{CausalHistory, OperationHash, VersionSet};
use crate::io::SenderState;
use crate::limits::{MAX_PAGE_ENTRIES, MAX_RECOVERY_PARTITIONS, MAX_SWEPT_ACTORS};
use crate::merkle::{LeafSet, RegisterLeaves};
use crate::peer::background_work::BackgroundWork;
use crate::peer::{
    AcceptorState, AcceptorStatus, BeforeWrite, Compare, Confirm, Fetch, GcRequest, GcStep, List, Merge, Page,
    PeerRequest, PeerResponse, Pull, PullScope, PulledPage, Rejection, TreeLevel, Vote, VoteKind,
};

const MERGE: u8 = 0x21;
const FETCH: u8 = 0x22;
const FORWARD: u8 = 0x24;
const COMPARE: u8 = 0x25;
const LEAVES: u8 = 0x26;
const PULL: u8 = 0x27;
const GC_REQUEST: u8 = 0x28;
const LIST: u8 = 0x29;
const PROBE: u8 = 0x2a;
const OFFER: u8 = 0x2e;
const SENDING: u8 = 0x2f;
const PREPARE: u8 = 0x30;
const ACCEPT: u8 = 0x31;
const RECOVER: u8 = 0x32;
const PING: u8 = 0x33;
const CONFIRM: u8 = 0x34;
const QUORUM_READ: u8 = 0x35;
const WITHDRAW: u8 = 0x36;
const COUNT_HINTS: u8 = 0x37;
const CHANGES: u8 = 0x38;
const GATHER: u8 = 0x39;

const STORED: u8 = 0xa0;
const DIGEST_MATCH: u8 = 0xa1;
const VERSIONS: u8 = 0xa2;
const OUTCOME: u8 = 0xa3;
const REJECTED: u8 = 0xa4;
const DIGESTS: u8 = 0xa5;
const PAGE: u8 = 0xa6;
const GC_RESPONSE: u8 = 0xa7;
const ACK: u8 = 0xa8;
const REPLACED: u8 = 0xa9;
const PULLED: u8 = 0xaa;
const WANTED: u8 = 0xab;
const ACCEPTORS: u8 = 0xac;
const REWOUND: u8 = 0xad;
const PER_REPLICA: u8 = 0xae;
const OUTBID: u8 = 0xaf;
const BACKLOG: u8 = 0xc0;
const PROMISE: u8 = 0xc1;
const LOG_PAGE: u8 = 0xc2;
const GATHERED: u8 = 0xc3;

const READS_USE_LAYOUT: u8 = 1;
const IS_RESTRICTED: u8 = 2;
const HAS_TIME: u8 = 4;
const IS_SECOND_HOP: u8 = 8;

const IS_HINT: u8 = 1;
const HAS_REPLACED: u8 = 2;
const HAS_PASS_TO: u8 = 8;

/// Maximum number of replicas of a write, which goes to two layouts during a change.
const MAX_WRITE_REPLICAS: usize = 2 * MAX_REPLICATION_FACTOR as usize;

const HAS_NEXT: u8 = 1;
const HAS_VOTING_EPOCH: u8 = 2;

const AFTER: u8 = 1;
const THROUGH: u8 = 2;

/// The kinds of background work that pull versions, indexed by their tag.
const PULL_PURPOSES: [BackgroundWork; 4] =
    [BackgroundWork::Repair, BackgroundWork::Transfer, BackgroundWork::Restore, BackgroundWork::Cleanup];

const PULL_SCOPES: [PullScope; 3] = [PullScope::All, PullScope::Registers, PullScope::Votes];
const ACCEPTOR_STATUSES: [AcceptorStatus; 3] =
    [AcceptorStatus::Recovered, AcceptorStatus::Restarted, AcceptorStatus::Damaged];

/// Added to the kind of a response if the responding worker is saturated.
const SATURATED: u8 = 0x10;

/// Padding of a probe in bytes. It exceeds a jumbo frame, so TCP has to send at least one full-sized packet.
const PROBE_BYTES: usize = 9 * 1024;

/// Maximum size of a frame between nodes, in bytes. It leaves headroom above the size limit of a key's versions, which
/// merges can exceed.
pub const MAX_PEER_FRAME_BYTES: usize = MAX_RESPONSE_FRAME_BYTES;

/// A request that another node has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerEnvelope {
    /// The sender's layout and GC round.
    pub sender: SenderState,
    /// The remaining time for the request in milliseconds, counted from its arrival.
    pub timeout_ms: u32,
    /// The request.
    pub request: PeerRequest,
}

/// A frame that tests one of the two connections of a link. Its id identifies the link, which tells the receiver that
/// two connections belong together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Probe {
    /// Whether the connection is the link's lane for bulk data.
    pub is_bulk: bool,
    /// Whether the frame fills a packet, which detects networks that drop large packets (MTU black holes).
    pub is_padded: bool,
    /// The sender's monotonic clock in milliseconds, against which the receiver measures the delay of later requests.
    pub sent_at_ms: u32,
}

/// The error for a request that does not fit in a frame. Nothing was encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the request has {bytes} bytes, but the maximum frame size between nodes is {MAX_PEER_FRAME_BYTES}")]
pub struct PeerRequestTooLarge {
    /// Size of the encoded request in bytes.
    pub bytes: usize,
}

/// Appends a request to `out` as one frame.
///
/// # Errors
/// [`PeerRequestTooLarge`] if the frame would exceed [`MAX_PEER_FRAME_BYTES`].
pub fn encode_peer_request(
    out: &mut BytesMut,
    id: CorrelationId,
    sender: SenderState,
    timeout_ms: u32,
    request: &PeerRequest,
) -> std::result::Result<(), PeerRequestTooLarge> {
    let start = out.len();
    put_frame(out, id, |out| {
        out.put_u8(request_kind(request));
        put_layout_id(out, sender.layout);
        out.put_u8(
            flag(sender.reads_use_layout, READS_USE_LAYOUT)
                | flag(sender.is_restricted, IS_RESTRICTED)
                | flag(sender.time_upper_bound.is_some(), HAS_TIME)
                | flag(sender.is_second_hop, IS_SECOND_HOP),
        );
        out.put_u32_le(sender.gc_round);
        out.put_u32_le(timeout_ms);
        if let Some(time) = sender.time_upper_bound {
            out.put_u64_le(time.0);
        }
        put_request_body(out, request);
    });
    let bytes = out.len() - start;
    if bytes <= MAX_PEER_FRAME_BYTES {
        return Ok(());
    }
    out.truncate(start);
    Err(PeerRequestTooLarge { bytes })
}

fn request_kind(request: &PeerRequest) -> u8 {
    match request {
        PeerRequest::Merge(_) => MERGE,
        PeerRequest::Offer(_) => OFFER,
        PeerRequest::Sending(_) => SENDING,
        PeerRequest::Fetch(_) => FETCH,
        PeerRequest::Forward(_) => FORWARD,
        PeerRequest::Compare(compare) => match compare.level {
            TreeLevel::Root => COMPARE,
            TreeLevel::Leaves => LEAVES,
        },
        PeerRequest::Pull(_) => PULL,
        PeerRequest::Recover(_) => RECOVER,
        PeerRequest::Vote(vote) if vote.is_accept() => ACCEPT,
        PeerRequest::Vote(_) => PREPARE,
        PeerRequest::Ping(_) => PING,
        PeerRequest::Confirm(_) => CONFIRM,
        PeerRequest::QuorumRead(_) => QUORUM_READ,
        PeerRequest::Withdraw { .. } => WITHDRAW,
        PeerRequest::CountHints { .. } => COUNT_HINTS,
        PeerRequest::Changes(..) => CHANGES,
        PeerRequest::Gather(_) => GATHER,
        PeerRequest::List(_) => LIST,
        PeerRequest::Gc(_) => GC_REQUEST,
    }
}

fn put_request_body(out: &mut BytesMut, request: &PeerRequest) {
    match request {
        PeerRequest::Merge(merge) | PeerRequest::Offer(merge) => put_merge(out, merge),
        PeerRequest::Sending(key) => put_key(out, key),
        PeerRequest::Fetch(Fetch { key, known, before_write }) => {
            put_key(out, key);
            put_option(out, *known, |out, digest| out.put_u64_le(digest));
            put_option(out, before_write.as_deref(), |out, BeforeWrite { seen, operation }| {
                put_history(out, seen);
                put_option(out, *operation, |out, operation| out.put_u64_le(operation.0));
            });
        }
        PeerRequest::Forward(request) => put_request(out, request),
        PeerRequest::Compare(compare) => {
            put_partitions(out, &compare.partitions);
            out.put_u64_le(compare.digest);
            put_option(out, compare.cutoff, |out, cutoff| out.put_u64_le(cutoff.0));
        }
        PeerRequest::Pull(pull) => put_pull(out, pull),
        PeerRequest::Recover(partitions) => put_list(out, partitions.iter(), |out, (partition, leaves)| {
            out.put_u16_le(partition.0);
            for word in leaves.encode() {
                out.put_u64_le(word);
            }
        }),
        PeerRequest::List(list) => put_range(out, list.partition, &list.prefix, list.after.as_ref(), list.limit),
        PeerRequest::Gc(gc) => put_gc_request(out, gc),
        PeerRequest::Vote(vote) => put_vote(out, vote),
        PeerRequest::Confirm(Confirm { key, epoch, digest }) => {
            put_key(out, key);
            out.put_u64_le(*epoch);
            put_option(out, *digest, |out, digest| out.put_u64_le(digest));
        }
        PeerRequest::QuorumRead(key) => put_key(out, key),
        PeerRequest::Withdraw { key, operation } => {
            put_key(out, key);
            out.put_u64_le(operation.writer);
            out.put_u64_le(operation.number);
        }
        PeerRequest::CountHints { partition, target } => {
            out.put_u16_le(partition.0);
            out.put_u64_le(target.0);
        }
        PeerRequest::Ping(partition) => out.put_u16_le(partition.0),
        PeerRequest::Gather(gather) => put_gather(out, gather),
        PeerRequest::Changes(partition, query) => {
            out.put_u16_le(partition.0);
            put_log_query(out, query);
        }
    }
}

/// Decodes a request. Fields are copied where sharing would pin a much larger receive buffer ([`Reader::to_bytes`]).
///
/// # Errors
/// Any [`DecodeError`](sloop_wire::DecodeError). The framing is still intact, so the node can respond with an error and
/// read the next frame.
pub fn decode_peer_request(mut frame: Frame<'_>) -> Result<PeerEnvelope> {
    let body = &mut frame.body;
    let layout = get_layout_id(body)?;
    let flags = body.flags("flags", READS_USE_LAYOUT | IS_RESTRICTED | HAS_TIME | IS_SECOND_HOP)?;
    let (gc_round, timeout_ms) = (body.u32("round")?, body.u32("timeout")?);
    let sender = SenderState {
        layout,
        reads_use_layout: flags & READS_USE_LAYOUT != 0,
        is_restricted: flags & IS_RESTRICTED != 0,
        gc_round,
        time_upper_bound: if flags & HAS_TIME == 0 { None } else { Some(WallTime(body.u64("time")?)) },
        is_second_hop: flags & IS_SECOND_HOP != 0,
    };
    let request = match frame.kind {
        MERGE => PeerRequest::Merge(get_merge(body)?),
        OFFER => PeerRequest::Offer(get_merge(body)?),
        SENDING => PeerRequest::Sending(body.key()?),
        FETCH => PeerRequest::Fetch(Fetch {
            key: body.key()?,
            known: body.option("flags", |body| body.u64("digest"))?,
            before_write: body.option("flags", get_before_write)?,
        }),
        FORWARD => {
            let kind = body.u8("forwarded request kind")?;
            PeerRequest::Forward(Box::new(get_request(body, kind)?))
        }
        COMPARE => PeerRequest::Compare(get_compare(body, TreeLevel::Root)?),
        LEAVES => PeerRequest::Compare(get_compare(body, TreeLevel::Leaves)?),
        PULL => PeerRequest::Pull(Box::new(get_pull(body)?)),
        PREPARE => PeerRequest::Vote(get_prepare(body)?),
        ACCEPT => PeerRequest::Vote(get_accept(body)?),
        CONFIRM => PeerRequest::Confirm(Confirm {
            key: body.key()?,
            epoch: body.u64("epoch")?,
            digest: body.option("flags", |body| body.u64("digest"))?,
        }),
        QUORUM_READ => PeerRequest::QuorumRead(body.key()?),
        WITHDRAW => PeerRequest::Withdraw {
            key: body.key()?,
            operation: OperationNumber { writer: body.u64("writer")?, number: body.u64("number")? },
        },
        COUNT_HINTS => PeerRequest::CountHints { partition: body.partition()?, target: NodeId(body.u64("node")?) },
        PING => PeerRequest::Ping(body.partition()?),
        CHANGES => PeerRequest::Changes(body.partition()?, Box::new(get_log_query(body)?)),
        GATHER => PeerRequest::Gather(get_gather(body)?),
        RECOVER => PeerRequest::Recover(get_recover(body)?),
        GC_REQUEST => PeerRequest::Gc(Box::new(get_gc_request(body)?)),
        LIST => {
            let (partition, prefix, after, limit) = get_range(body)?;
            PeerRequest::List(Box::new(List { partition, prefix, after, limit }))
        }
        kind => return Err(unknown_tag("request kind", kind)),
    };
    body.finish()?;
    Ok(PeerEnvelope { sender, timeout_ms, request })
}

fn get_before_write(from: &mut Reader) -> Result<Box<BeforeWrite>> {
    let mut seen = CausalHistory::default();
    get_history(from, &mut seen)?;
    Ok(Box::new(BeforeWrite {
        seen,
        operation: from.option("flags", |from| from.u64("operation").map(OperationHash))?,
    }))
}

fn put_merge(out: &mut BytesMut, Merge { key, versions, hint_for, replaced, pass_to }: &Merge) {
    put_key(out, key);
    out.put_u8(
        flag(hint_for.is_some(), IS_HINT)
            | flag(!replaced.is_empty(), HAS_REPLACED)
            | flag(!pass_to.is_empty(), HAS_PASS_TO),
    );
    if let Some(node) = hint_for {
        out.put_u64_le(node.0);
    }
    if !replaced.is_empty() {
        put_replacements(out, replaced);
    }
    if !pass_to.is_empty() {
        put_nodes(out, pass_to);
    }
    put_versions(out, versions);
}

fn get_merge(from: &mut Reader) -> Result<Merge> {
    let key = from.key()?;
    let flags = from.flags("merge flags", IS_HINT | HAS_REPLACED | HAS_PASS_TO)?;
    let hint_for = if flags & IS_HINT == 0 { None } else { Some(NodeId(from.u64("node")?)) };
    let replaced = if flags & HAS_REPLACED == 0 { Box::default() } else { get_replacements(from)?.into() };
    let pass_to = if flags & HAS_PASS_TO == 0 { Box::default() } else { get_nodes(from)?.into() };
    let versions = Arc::new(get_versions(from)?);
    Ok(Merge { key, versions, hint_for, replaced, pass_to })
}

fn put_vote(out: &mut BytesMut, Vote { key, ballot, kind }: &Vote) {
    put_key(out, key);
    match kind {
        VoteKind::Prepare { known } => {
            put_ballot(out, *ballot);
            put_option(out, *known, |out, digest| out.put_u64_le(digest));
        }
        VoteKind::Accept { register, fits_reserve } => {
            out.put_u8((*fits_reserve).into());
            put_versions(out, register);
        }
    }
}

fn get_prepare(from: &mut Reader) -> Result<Vote> {
    let (key, ballot) = (from.key()?, get_ballot(from)?);
    Ok(Vote { key, ballot, kind: VoteKind::Prepare { known: from.option("flags", |from| from.u64("digest"))? } })
}

fn get_accept(from: &mut Reader) -> Result<Vote> {
    let (key, fits_reserve, register) = (from.key()?, from.flag("flags")?, Arc::new(get_versions(from)?));
    let ballot = register.register().ok_or(unknown_tag("number of registers", 0_u8))?.ballot;
    Ok(Vote { key, ballot, kind: VoteKind::Accept { register, fits_reserve } })
}

fn put_nodes(out: &mut BytesMut, nodes: &[NodeId]) {
    put_list(out, nodes.iter(), |out, node| out.put_u64_le(node.0));
}

fn get_nodes(from: &mut Reader) -> Result<Vec<NodeId>> {
    from.list("nodes", MAX_WRITE_REPLICAS, 8, |from| from.u64("node").map(NodeId))
}

/// Appends a response to `out` as one frame. A response that is too large becomes a rejection, or an error if a client
/// waits for its contents. `is_saturated` tells the peer not to send hedged requests to this worker.
pub fn encode_peer_response(out: &mut BytesMut, id: CorrelationId, response: &PeerResponse, is_saturated: bool) {
    let start = out.len();
    put_frame(out, id, |out| put_response(out, response));
    let bytes = out.len() - start;
    if bytes > MAX_PEER_FRAME_BYTES {
        out.truncate(start);
        let too_large = ServerError::ReplyTooLarge { bytes: bytes as u64, max: MAX_PEER_FRAME_BYTES as u64 };
        let failure = match response {
            PeerResponse::Versions(_) => PeerResponse::Outcome(Box::new(Err(too_large))),
            _ => PeerResponse::Rejected(Rejection::Unreadable),
        };
        return encode_peer_response(out, id, &failure, is_saturated);
    }
    let kind = &mut out[start + FRAME_HEADER_BYTES - 1];
    *kind ^= flag(is_saturated, SATURATED);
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

/// Whether the worker that sent this response is saturated.
pub fn is_saturated(frame: &Frame<'_>) -> bool {
    [STORED + SATURATED, BACKLOG + SATURATED].contains(&(frame.kind & 0xf0))
}

/// Appends the error for a request that was not understood. With [`CorrelationId::NONE`], it means that the framing is
/// lost and no further frame can be read.
pub fn encode_peer_error(out: &mut BytesMut, id: CorrelationId, error: &ServerError) {
    put_frame(out, id, |out| {
        out.put_u8(ERROR_KIND);
        put_error(out, error);
    });
}

fn put_response(out: &mut BytesMut, response: &PeerResponse) {
    match response {
        PeerResponse::Stored => out.put_u8(STORED),
        PeerResponse::Wanted(is_wanted) => out.put_slice(&[WANTED, u8::from(*is_wanted)]),
        PeerResponse::Ack => out.put_u8(ACK),
        PeerResponse::Changes { generation, page } => {
            out.put_u8(LOG_PAGE);
            out.put_u32_le(*generation);
            put_option(out, page.as_deref(), put_log_page);
        }
        PeerResponse::Gathered(gathered) => {
            out.put_u8(GATHERED);
            put_gathered(out, gathered);
        }
        PeerResponse::Backlog(hints) => {
            out.put_u8(BACKLOG);
            out.put_u64_le(*hints);
        }
        PeerResponse::Promise { register, time_upper_bound } => {
            out.put_u8(PROMISE);
            out.put_u64_le(time_upper_bound.0);
            put_option(out, register.as_deref(), put_versions);
        }
        PeerResponse::DigestMatch => out.put_u8(DIGEST_MATCH),
        PeerResponse::Versions(versions) => {
            out.put_u8(VERSIONS);
            put_option(out, versions.as_deref(), put_versions);
        }
        PeerResponse::Replaced { versions, replaced } => {
            out.put_u8(REPLACED);
            put_replacements(out, replaced);
            put_versions(out, versions);
        }
        PeerResponse::PerReplica(responses) => {
            out.put_u8(PER_REPLICA);
            put_list(out, responses.iter(), |out, (replicas, response)| {
                put_nodes(out, replicas);
                put_response(out, response);
            });
        }
        PeerResponse::Outcome(outcome) => {
            out.put_u8(OUTCOME);
            put_outcome(out, &limit_size(outcome, MAX_PEER_FRAME_BYTES - FRAME_HEADER_BYTES - 1).0);
        }
        PeerResponse::Rejected(rejection) => {
            out.put_u8(REJECTED);
            put_rejection(out, *rejection);
        }
        PeerResponse::Digests(digests) => {
            out.put_u8(DIGESTS);
            put_digests(out, digests);
        }
        PeerResponse::Rewound { by_ms, digests } => {
            out.put_u8(REWOUND);
            out.put_u32_le(*by_ms);
            put_digests(out, digests);
        }
        PeerResponse::Page(page) => {
            out.put_u8(PAGE);
            put_page(out, page);
        }
        PeerResponse::Pulled(page) => {
            out.put_u8(PULLED);
            put_pulled_page(out, page);
        }
        PeerResponse::Outbid(ballot) => {
            out.put_u8(OUTBID);
            put_ballot(out, *ballot);
        }
        PeerResponse::Acceptors(states) => {
            out.put_u8(ACCEPTORS);
            put_list(out, states.iter(), |out, state| put_option(out, *state, put_acceptor_state));
        }
        PeerResponse::Gc(bits) => {
            out.put_u8(GC_RESPONSE);
            put_bitmap(out, bits);
        }
    }
}

/// Decodes a response. An inner `Err` means that the peer did not understand the request, which had no effect.
///
/// # Errors
/// Any [`DecodeError`](sloop_wire::DecodeError), if the response itself is malformed.
pub fn decode_peer_response(mut frame: Frame<'_>) -> Result<std::result::Result<PeerResponse, ServerError>> {
    let kind = if is_saturated(&frame) { frame.kind ^ SATURATED } else { frame.kind };
    let body = &mut frame.body;
    let response = match kind {
        WANTED => Ok(PeerResponse::Wanted(body.flag("flags")?)),
        ACK => Ok(PeerResponse::Ack),
        LOG_PAGE => Ok(PeerResponse::Changes {
            generation: body.u32("generation")?,
            page: body.option("flags", get_log_page)?.map(Box::new),
        }),
        GATHERED => Ok(PeerResponse::Gathered(Box::new(get_gathered(body)?))),
        BACKLOG => Ok(PeerResponse::Backlog(body.u64("hints")?)),
        PROMISE => Ok(PeerResponse::Promise {
            time_upper_bound: WallTime(body.u64("time")?),
            register: get_optional_versions(body)?,
        }),
        DIGEST_MATCH => Ok(PeerResponse::DigestMatch),
        VERSIONS => Ok(PeerResponse::Versions(get_optional_versions(body)?)),
        REPLACED => Ok(PeerResponse::Replaced {
            replaced: get_replacements(body)?.into(),
            versions: Arc::new(get_versions(body)?),
        }),
        PER_REPLICA => Ok(PeerResponse::PerReplica(get_replica_responses(body)?)),
        OUTCOME => {
            let kind = body.u8("outcome kind")?;
            Ok(PeerResponse::Outcome(Box::new(get_outcome(body, kind)?)))
        }
        DIGESTS => Ok(PeerResponse::Digests(get_digests(body)?)),
        REWOUND => Ok(PeerResponse::Rewound { by_ms: body.u32("by_ms")?, digests: get_digests(body)?.into() }),
        PAGE => Ok(PeerResponse::Page(Box::new(get_page(body)?))),
        PULLED => Ok(PeerResponse::Pulled(Box::new(get_pulled_page(body)?))),
        OUTBID => Ok(PeerResponse::Outbid(get_ballot(body)?)),
        ACCEPTORS => Ok(PeerResponse::Acceptors(
            body.list("acceptors", MAX_RECOVERY_PARTITIONS, 1, |from| from.option("flags", get_acceptor_state))?,
        )),
        GC_RESPONSE => Ok(PeerResponse::Gc(get_bitmap(body)?)),
        ERROR_KIND => Err(get_error(body)?),
        kind => Ok(get_merge_response(body, kind)?),
    };
    body.finish()?;
    Ok(response)
}

/// Decodes one of the responses that a replica can give to a merge.
fn get_merge_response(from: &mut Reader, kind: u8) -> Result<PeerResponse> {
    match kind {
        STORED => Ok(PeerResponse::Stored),
        REJECTED => Ok(PeerResponse::Rejected(get_rejection(from)?)),
        tag => Err(unknown_tag("response kind", tag)),
    }
}

fn get_replica_responses(from: &mut Reader) -> Result<Vec<(Vec<NodeId>, PeerResponse)>> {
    from.list("responses", MAX_WRITE_REPLICAS, 4 + 1, |from| {
        let replicas = get_nodes(from)?;
        let kind = from.u8("response kind")?;
        Ok((replicas, get_merge_response(from, kind)?))
    })
}

fn get_optional_versions(from: &mut Reader) -> Result<Option<Arc<VersionSet>>> {
    from.option("flags", |from| get_versions(from).map(Arc::new))
}

/// The reason codes of the rejections that carry no data.
const REJECTION_CODES: [(u8, Rejection); 13] = [
    (1, Rejection::Overloaded),
    (2, Rejection::DiskFull),
    (3, Rejection::WalFailed),
    (4, Rejection::HintsFull),
    (5, Rejection::Unreadable),
    (6, Rejection::ShuttingDown),
    (7, Rejection::Timeout),
    (9, Rejection::NoData),
    (10, Rejection::Undecodable),
    (11, Rejection::NotHolder),
    (12, Rejection::DiskHung),
    (13, Rejection::Unconfirmed),
    (14, Rejection::Restoring),
];

fn put_rejection(out: &mut BytesMut, rejection: Rejection) {
    let (reason, layout_id) = match rejection {
        Rejection::LayoutMismatch(layout_id) => (0, layout_id),
        Rejection::StaleRound(round) => (8, LayoutId { number: round.into(), hash: 0 }),
        other => {
            let reason = REJECTION_CODES.iter().find(|(_, rejection)| *rejection == other);
            (reason.expect("every other rejection has a code").0, LayoutId::default())
        }
    };
    out.put_u8(reason);
    put_layout_id(out, layout_id);
}

fn get_rejection(from: &mut Reader) -> Result<Rejection> {
    let reason = from.u8("rejection reason")?;
    let layout_id = get_layout_id(from)?;
    match reason {
        0 => Ok(Rejection::LayoutMismatch(layout_id)),
        8 => u32::try_from(layout_id.number)
            .map(Rejection::StaleRound)
            .map_err(|_| unknown_tag("round", layout_id.number)),
        _ => {
            let rejection = REJECTION_CODES.iter().find(|(tag, _)| *tag == reason);
            rejection.map(|(_, rejection)| *rejection).ok_or(unknown_tag("rejection reason", reason))
        }
    }
}

fn get_compare(from: &mut Reader, level: TreeLevel) -> Result<Compare> {
    let partitions = get_partitions(from)?;
    if level == TreeLevel::Leaves && partitions.len() > MAX_PAGE_ENTRIES / level.digests() {
        return Err(unknown_tag("number of partitions", partitions.len() as u64));
    }
    let digest = from.u64("digest")?;
    let cutoff = from.option("flags", |from| from.u64("cutoff").map(WallTime))?;
    Ok(Compare { partitions, level, digest, cutoff })
}

fn put_pull(out: &mut BytesMut, pull: &Pull) {
    out.put_u16_le(pull.partition.0);
    out.put_u64_le(pull.leaves.0);
    out.put_u8(flag(pull.after.is_some(), AFTER) | flag(pull.through.is_some(), THROUGH));
    put_variant(out, &PULL_PURPOSES, pull.work);
    put_variant(out, &PULL_SCOPES, pull.scope);
    for key in pull.after.iter().chain(&pull.through) {
        put_key(out, key);
    }
    put_digests(out, &pull.known);
    put_digests(out, &pull.skipped);
}

fn get_pull(from: &mut Reader) -> Result<Pull> {
    let partition = from.partition()?;
    let leaves = LeafSet(from.u64("leaves")?);
    let flags = from.flags("pull flags", AFTER | THROUGH)?;
    let work = from.variant("pull purpose", &PULL_PURPOSES)?;
    let scope = from.variant("pull scope", &PULL_SCOPES)?;
    let after = if flags & AFTER == 0 { None } else { Some(from.key()?) };
    let through = if flags & THROUGH == 0 { None } else { Some(from.key()?) };
    Ok(Pull {
        partition,
        leaves,
        scope,
        after,
        through,
        known: get_digests(from)?.into(),
        skipped: get_digests(from)?.into(),
        work,
    })
}

fn get_recover(from: &mut Reader) -> Result<Box<[(Partition, RegisterLeaves)]>> {
    let get = |from: &mut Reader| Ok((from.partition()?, RegisterLeaves::decode(from)?));
    let partitions: Box<[_]> = from.list("partitions", MAX_RECOVERY_PARTITIONS, 2 + 8, get)?;
    if partitions.is_empty() { Err(unknown_tag("number of partitions", 0_u8)) } else { Ok(partitions) }
}

fn put_acceptor_state(out: &mut BytesMut, state: AcceptorState) {
    put_acceptor(out, state.record);
    put_variant(out, &ACCEPTOR_STATUSES, state.status);
    out.put_u64_le(state.leaves.0);
}

fn get_acceptor_state(from: &mut Reader) -> Result<AcceptorState> {
    let record = get_acceptor(from)?;
    Ok(AcceptorState {
        record,
        status: from.variant("status", &ACCEPTOR_STATUSES)?,
        leaves: LeafSet(from.u64("leaves")?),
    })
}

fn put_pulled_page(out: &mut BytesMut, page: &PulledPage) {
    out.put_u16_le(page.pause_ms);
    put_option(out, page.next.as_ref(), put_key);
    put_bitmap(out, &page.matched);
    put_entries(out, &page.entries);
}

fn get_pulled_page(from: &mut Reader) -> Result<PulledPage> {
    Ok(PulledPage {
        pause_ms: from.u16("pause")?,
        next: from.option("flags", Reader::key)?,
        matched: get_bitmap(from)?,
        entries: get_entries(from)?,
    })
}

fn put_page(out: &mut BytesMut, page: &Page) {
    out.put_u8(flag(page.next.is_some(), HAS_NEXT) | flag(page.voting_epoch.is_some(), HAS_VOTING_EPOCH));
    if let Some(next) = &page.next {
        put_key(out, next);
    }
    if let Some(epoch) = page.voting_epoch {
        out.put_u64_le(epoch);
    }
    put_list(out, page.entries.iter(), |out, (key, versions)| {
        put_key(out, key);
        put_versions(out, versions);
    });
}

fn get_page(from: &mut Reader) -> Result<Page> {
    let flags = from.flags("flags", HAS_NEXT | HAS_VOTING_EPOCH)?;
    Ok(Page {
        next: if flags & HAS_NEXT == 0 { None } else { Some(from.key()?) },
        voting_epoch: if flags & HAS_VOTING_EPOCH == 0 { None } else { Some(from.u64("epoch")?) },
        entries: from
            .list("entries", MAX_PAGE_ENTRIES, 2 + 1 + 1, |from| Ok((from.key()?, Arc::new(get_versions(from)?))))?,
    })
}

fn put_gc_request(out: &mut BytesMut, gc: &GcRequest) {
    out.put_u16_le(gc.partition.0);
    out.put_u32_le(gc.round);
    match &gc.step {
        GcStep::Agree(keys) => {
            out.put_u8(0);
            put_list(out, keys.iter(), |out, (key, digest)| {
                put_key(out, key);
                out.put_u64_le(*digest);
            });
        }
        GcStep::Drain => out.put_u8(1),
        GcStep::Fence => out.put_u8(2),
        GcStep::Hide(bits) => {
            out.put_u8(3);
            put_bitmap(out, bits);
        }
        GcStep::Purge(bits) => {
            out.put_u8(4);
            put_bitmap(out, bits);
        }
        GcStep::Settle(key, actors) => {
            out.put_u8(5);
            put_key(out, key);
            put_list(out, actors.iter(), |out, (actor, digest)| put_u64s(out, &[actor.0, *digest]));
        }
        GcStep::Close(bits) => {
            out.put_u8(6);
            put_bitmap(out, bits);
        }
    }
}

fn get_gc_request(from: &mut Reader) -> Result<GcRequest> {
    let partition = from.partition()?;
    let round = from.u32("round")?;
    let step = match from.u8("GC step")? {
        0 => GcStep::Agree(
            from.list("keys", MAX_PAGE_ENTRIES, 2 + 1 + 8, |from| Ok((from.key()?, from.u64("digest")?)))?,
        ),
        1 => GcStep::Drain,
        2 => GcStep::Fence,
        3 => GcStep::Hide(get_bitmap(from)?),
        4 => GcStep::Purge(get_bitmap(from)?),
        5 => GcStep::Settle(
            from.key()?,
            from.list("actors", MAX_SWEPT_ACTORS, 16, |from| Ok((ActorId(from.u64("actor")?), from.u64("digest")?)))?,
        ),
        6 => GcStep::Close(get_bitmap(from)?),
        tag => return Err(unknown_tag("GC step", tag)),
    };
    Ok(GcRequest { partition, round, step })
}

fn put_digests(out: &mut BytesMut, digests: &[u64]) {
    put_list(out, digests.iter(), |out, digest| out.put_u64_le(*digest));
}

fn get_digests(from: &mut Reader) -> Result<Vec<u64>> {
    from.list("digests", MAX_PAGE_ENTRIES, 8, |from| from.u64("digest"))
}
