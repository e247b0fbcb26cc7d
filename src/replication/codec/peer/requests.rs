//! Peer requests.

use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use sloop_wire::codec::{Reader, Result, flag, put_key, put_list, put_option, unknown_tag};
use sloop_wire::frame::{CorrelationId, Frame, put_frame};
use sloop_wire::message::{KeyRange, OperationNumber};
use sloop_wire::request::{get_listing, get_range, get_request, put_listing, put_range, put_request};
use sloop_wire::ring_map::{get_layout_id, put_layout_id};
use sloop_wire::types::{NodeId, WallTime};

use super::paxos::{get_accept, get_prepare, get_recover, put_vote};
use super::repair::{get_compare, get_gc_request, get_pull, put_gc_request, put_pull};
use super::{MAX_PEER_FRAME_BYTES, get_nodes, put_nodes};
use crate::causality::encoding::{
    get_history, get_replacements, get_versions, put_history, put_replacements, put_versions,
};
use crate::causality::{CausalHistory, OperationHash, Splice};
use crate::codec::changes::{get_gather, get_log_query, put_gather, put_log_query};
use crate::codec::sets::put_partitions;
use crate::io::{LoadMode, SenderState};
use crate::peer::{BeforeWrite, Confirm, Fetch, List, Merge, PeerRequest, TreeLevel};

const MERGE: u8 = 0x21;
const FETCH: u8 = 0x22;
const FORWARD: u8 = 0x24;
const COMPARE: u8 = 0x25;
const LEAVES: u8 = 0x26;
const PULL: u8 = 0x27;
const GC_REQUEST: u8 = 0x28;
const LIST: u8 = 0x29;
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
const COUNTED: u8 = 0x3a;
const RELAY: u8 = 0x3b;
const QUORUM_READ_HEAD: u8 = 0x3e;
const RANGE: u8 = 0x3f;

const READS_USE_LAYOUT: u8 = 1;
const IS_RESTRICTED: u8 = 2;
const HAS_TIME: u8 = 4;
const IS_SECOND_HOP: u8 = 8;

const IS_HINT: u8 = 1;
const HAS_REPLACED: u8 = 2;
const HAS_PASS_TO: u8 = 8;
const HAS_SPLICE: u8 = 16;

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
            TreeLevel::CountedRoot => COUNTED,
            TreeLevel::Leaves => LEAVES,
        },
        PeerRequest::Pull(_) => PULL,
        PeerRequest::Recover(_) => RECOVER,
        PeerRequest::Vote(vote) if vote.is_accept() => ACCEPT,
        PeerRequest::Vote(_) => PREPARE,
        PeerRequest::Ping(_) => PING,
        PeerRequest::Confirm(_) => CONFIRM,
        PeerRequest::QuorumRead(_, LoadMode::Complete) => QUORUM_READ,
        PeerRequest::QuorumRead(..) => QUORUM_READ_HEAD,
        PeerRequest::Withdraw { .. } => WITHDRAW,
        PeerRequest::CountHints { .. } => COUNT_HINTS,
        PeerRequest::Changes(..) => CHANGES,
        PeerRequest::Gather(_) => GATHER,
        PeerRequest::Relay(..) => RELAY,
        PeerRequest::List(list) if list.range.is_default() => LIST,
        PeerRequest::List(_) => RANGE,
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
        PeerRequest::List(list) => {
            put_listing(out, list.partition, &list.prefix, list.after.as_ref(), list.limit);
            put_range(out, &list.range);
        }
        PeerRequest::Gc(gc) => put_gc_request(out, gc),
        PeerRequest::Vote(vote) => put_vote(out, vote),
        PeerRequest::Confirm(Confirm { key, epoch, digest }) => {
            put_key(out, key);
            out.put_u64_le(*epoch);
            put_option(out, *digest, |out, digest| out.put_u64_le(digest));
        }
        PeerRequest::QuorumRead(key, _) => put_key(out, key),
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
        PeerRequest::Relay(node, request) => {
            out.put_u64_le(node.0);
            out.put_u8(request_kind(request));
            put_request_body(out, request);
        }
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
    let request = get_request_body(body, frame.kind)?;
    body.finish()?;
    Ok(PeerEnvelope { sender, timeout_ms, request })
}

fn get_request_body(body: &mut Reader, kind: u8) -> Result<PeerRequest> {
    Ok(match kind {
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
        COUNTED => PeerRequest::Compare(get_compare(body, TreeLevel::CountedRoot)?),
        LEAVES => PeerRequest::Compare(get_compare(body, TreeLevel::Leaves)?),
        PULL => PeerRequest::Pull(Box::new(get_pull(body)?)),
        PREPARE => PeerRequest::Vote(get_prepare(body)?),
        ACCEPT => PeerRequest::Vote(get_accept(body)?),
        CONFIRM => PeerRequest::Confirm(Confirm {
            key: body.key()?,
            epoch: body.u64("epoch")?,
            digest: body.option("flags", |body| body.u64("digest"))?,
        }),
        QUORUM_READ => PeerRequest::QuorumRead(body.key()?, LoadMode::Complete),
        QUORUM_READ_HEAD => PeerRequest::QuorumRead(body.key()?, LoadMode::Head),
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
        kind @ (LIST | RANGE) => {
            let (partition, prefix, after, limit) = get_listing(body)?;
            let range = if kind == RANGE { get_range(body)? } else { KeyRange::default() };
            PeerRequest::List(Box::new(List { partition, prefix, range, after, limit }))
        }
        RELAY => match (NodeId(body.u64("node")?), body.u8("relayed request kind")?) {
            (node, kind @ (MERGE | OFFER | PULL | COMPARE | COUNTED | LEAVES)) => {
                PeerRequest::Relay(node, Box::new(get_request_body(body, kind)?))
            }
            (_, kind) => return Err(unknown_tag("relayed request kind", kind)),
        },
        kind => return Err(unknown_tag("request kind", kind)),
    })
}

fn get_before_write(from: &mut Reader) -> Result<Box<BeforeWrite>> {
    let mut seen = CausalHistory::default();
    get_history(from, &mut seen)?;
    Ok(Box::new(BeforeWrite {
        seen,
        operation: from.option("flags", |from| from.u64("operation").map(OperationHash))?,
    }))
}

fn put_merge(out: &mut BytesMut, Merge { key, versions, hint_for, replaced, pass_to, splice }: &Merge) {
    put_key(out, key);
    out.put_u8(
        flag(hint_for.is_some(), IS_HINT)
            | flag(!replaced.is_empty(), HAS_REPLACED)
            | flag(!pass_to.is_empty(), HAS_PASS_TO)
            | flag(splice.is_some(), HAS_SPLICE),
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
    if let Some(splice) = splice {
        splice.put(out);
    }
}

fn get_merge(from: &mut Reader) -> Result<Merge> {
    let key = from.key()?;
    let flags = from.flags("merge flags", IS_HINT | HAS_REPLACED | HAS_PASS_TO | HAS_SPLICE)?;
    let hint_for = if flags & IS_HINT == 0 { None } else { Some(NodeId(from.u64("node")?)) };
    let replaced = if flags & HAS_REPLACED == 0 { Box::default() } else { get_replacements(from)?.into() };
    let pass_to = if flags & HAS_PASS_TO == 0 { Box::default() } else { get_nodes(from)?.into() };
    let versions = Arc::new(get_versions(from)?);
    let splice = if flags & HAS_SPLICE == 0 { None } else { Some(Arc::new(Splice::get_fields(from)?)) };
    Ok(Merge { key, versions, hint_for, replaced, pass_to, splice })
}
