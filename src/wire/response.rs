//! Encodes the responses to client requests.
//!
//! ```text
//! kind  body
//! 0x81  read      quorum, context, count u32, repeated: dot, written_at u64, expires_at u64, value;
//!                 if 16: count u32, repeated: name length u16, name of a replica that responded
//! 0x82  write     quorum, flags u8 (1 deduplicated), dot, written_at u64, expires_at u64, context, count u32,
//!                 superseded dots
//! 0x84  versions  context, count u32, repeated: dot, node length u16, node, written_at u64, expires_at u64, operation,
//!                                               flags u8 (1 a value), [value]
//! 0x85  page      quorum, next length u16 (0 none), next, count u32, keys
//! 0x86  batch     count u32, repeated: kind u8 (0x81, 0x82 or 0xff), body
//! 0x87  pong
//! 0x88  info      name length u16, name, version length u16, version, cluster u128, cores u16, core u16, salt u64,
//!                 partitions u16, uptime_ms u64
//! 0x89  ring      see `ring_map`
//! 0xff  error     see `error`
//!
//! quorum  = n u8, required u8, replicas u8, fallbacks u8, flags u8 (1 hedged, 2 degraded, 4 behind context,
//!           8 saturated, 16 names: a read only), staleness_ms u32 (0xffffffff: no bound is known)
//! dot     = actor u64, counter u64
//! context = length u32, bytes
//! ```
//! `expires_at` is 0 for a value that never expires. Other fields are as in [`request`](crate::request).

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

use super::codec::{
    Reader, Result, UNKNOWN_STALENESS, UNLIMITED, flag, put_bytes32, put_key, put_key_or_none, put_list, put_operation,
    put_option, put_text, put_u64s, unknown_tag,
};
use super::error::{MAX_ERROR_BYTES, get_error, put_error};
use super::frame::{CorrelationId, FRAME_HEADER_BYTES, Frame, MAX_RESPONSE_FRAME_BYTES, frame_bytes, put_frame};
use crate::codec::{DOT_BYTES, get_dot, put_dot};
use crate::limits::{MAX_BATCH_KEYS, MAX_CONTEXT_BYTES, MAX_NODE_NAME_BYTES, MAX_PAGE_KEYS};
use crate::message::{
    ClientResponse, NodeInfo, Outcome, Page, QuorumReport, ReadResult, Reply, ServerError, Sibling, VersionInfo,
    VersionList, WriteResult,
};
use crate::ring_map::{get_ring_map, put_ring_map};
use crate::types::{ClusterId, CoreId, Dot, WallTime};

const FOUND: u8 = 0x81;
const WRITTEN: u8 = 0x82;
const COPIES: u8 = 0x84;
const PAGE: u8 = 0x85;
const MANY: u8 = 0x86;
const PONG: u8 = 0x87;
const INFO: u8 = 0x88;
const RING: u8 = 0x89;
/// The frame kind of an error response.
pub const ERROR_KIND: u8 = 0xff;

const LEVEL_BYTES: usize = 9;
const HEDGED: u8 = 1;
const REDUCED: u8 = 2;
const UNSEEN: u8 = 4;
const SATURATED: u8 = 8;
const NAMES: u8 = 16;
const NEVER: u64 = 0;
const SIBLING_BYTES_MIN: usize = DOT_BYTES + 16 + 4;
const COPY_BYTES_MIN: usize = DOT_BYTES + 2 + 16 + 2 + 1;

/// Appends a response to `out` as one frame, without any other allocation. A result that does not fit into the frame is
/// replaced by [`ServerError::ReplyTooLarge`], which does not affect the other results of a batch.
pub fn encode_response(out: &mut BytesMut, id: CorrelationId, answer: &ClientResponse) {
    match answer {
        ClientResponse::Single(outcome) => {
            let (outcome, bytes) = limit_size(outcome, MAX_RESPONSE_FRAME_BYTES - FRAME_HEADER_BYTES);
            out.reserve(FRAME_HEADER_BYTES + bytes);
            put_frame(out, id, |out| put_outcome(out, &outcome));
        }
        ClientResponse::Batch(outcomes) => put_frame(out, id, |out| put_many(out, outcomes)),
        ClientResponse::Pong => put_frame(out, id, |out| out.put_u8(PONG)),
        ClientResponse::Info(info) => put_frame(out, id, |out| put_info(out, info)),
        ClientResponse::Ring(map) => put_frame(out, id, |out| {
            out.put_u8(RING);
            put_ring_map(out, map);
        }),
    }
}

/// Encodes a batch. Space for an error is reserved for every result, so that a large one cannot crowd out later ones.
fn put_many(out: &mut BytesMut, outcomes: &[Outcome]) {
    let reserved = outcomes.len() * (1 + MAX_ERROR_BYTES);
    let mut room = (MAX_RESPONSE_FRAME_BYTES - FRAME_HEADER_BYTES - 4).saturating_sub(reserved);
    out.put_u8(MANY);
    put_list(out, outcomes.iter(), |out, outcome| {
        let (outcome, bytes) = limit_size(outcome, room);
        room = room.saturating_sub(bytes);
        out.reserve(1 + bytes);
        put_outcome(out, &outcome);
    });
}

/// Returns an outcome that fits into `available` bytes, and its size. An oversized reply becomes an error, and an
/// oversized error loses its context.
#[inline]
pub fn limit_size(outcome: &Outcome, room: usize) -> (Cow<'_, Outcome>, usize) {
    let bytes = outcome_bytes(outcome);
    let failure = match outcome {
        _ if bytes <= room => return (Cow::Borrowed(outcome), bytes),
        Err(ServerError::PreconditionFailed { precondition: guard, is_retry, .. }) => {
            ServerError::PreconditionFailed { precondition: *guard, is_retry: *is_retry, context: Bytes::new() }
        }
        Err(_) => return (Cow::Borrowed(outcome), bytes),
        Ok(_) => ServerError::ReplyTooLarge { bytes: bytes as u64, max: MAX_RESPONSE_FRAME_BYTES as u64 },
    };
    (Cow::Owned(Err(failure)), MAX_ERROR_BYTES)
}

/// Returns the encoded size of a reply, or an upper bound for an error.
fn outcome_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Ok(Reply::Read(found)) => {
            let siblings = found.siblings.iter().map(|sibling| SIBLING_BYTES_MIN + sibling.value.len());
            let names: usize = found.replica_names.iter().map(|name| 2 + name.len()).sum();
            let owners = if found.replica_names.is_empty() { 0 } else { 4 + names };
            LEVEL_BYTES + 4 + found.context.len() + 4 + siblings.sum::<usize>() + owners
        }
        Ok(Reply::Write(written)) => {
            let superseded = DOT_BYTES * written.superseded.len();
            LEVEL_BYTES + 1 + DOT_BYTES + 16 + 4 + written.context.len() + 4 + superseded
        }
        Ok(Reply::Siblings(copies)) => {
            4 + copies.context.len() + 4 + copies.versions.iter().map(copy_bytes).sum::<usize>()
        }
        Ok(Reply::Keys(page)) => {
            let keys = page.next.iter().chain(&page.keys).map(|key| 2 + key.as_bytes().len());
            LEVEL_BYTES + 2 + 4 + keys.sum::<usize>()
        }
        Err(ServerError::PreconditionFailed { context, .. }) => MAX_ERROR_BYTES + context.len(),
        Err(_) => MAX_ERROR_BYTES,
    }
}

fn copy_bytes(copy: &VersionInfo) -> usize {
    let node = copy.node.floor_char_boundary(MAX_NODE_NAME_BYTES);
    let operation = copy.operation.as_ref().map_or(0, |id| id.as_bytes().len());
    COPY_BYTES_MIN + node + operation + copy.value.as_ref().map_or(0, |value| 4 + value.len())
}

/// Encodes the kind and the body of an outcome.
pub fn put_outcome(out: &mut BytesMut, outcome: &Outcome) {
    match outcome {
        Ok(Reply::Read(found)) => put_found(out, found),
        Ok(Reply::Write(written)) => put_written(out, written),
        Ok(Reply::Siblings(copies)) => put_copies(out, copies),
        Ok(Reply::Keys(page)) => put_page(out, page),
        Err(failure) => {
            out.put_u8(ERROR_KIND);
            put_error(out, failure);
        }
    }
}

/// Decodes the response to a client request.
pub fn decode_response(mut frame: Frame<'_>) -> Result<ClientResponse> {
    let body = &mut frame.body;
    let answer = match frame.kind {
        MANY => ClientResponse::Batch(body.list("batch", MAX_BATCH_KEYS, 1, |body| {
            let kind = body.u8("kind in a batch")?;
            get_outcome(body, kind)
        })?),
        PONG => ClientResponse::Pong,
        INFO => ClientResponse::Info(get_info(body)?),
        RING => ClientResponse::Ring(get_ring_map(body)?),
        kind => ClientResponse::Single(get_outcome(body, kind)?),
    };
    body.finish()?;
    Ok(answer)
}

/// Decodes the body of a reply or error of the given `kind`.
pub fn get_outcome(from: &mut Reader, kind: u8) -> Result<Outcome> {
    Ok(match kind {
        FOUND => Ok(Reply::Read(get_found(from)?)),
        WRITTEN => Ok(Reply::Write(get_written(from)?)),
        COPIES => Ok(Reply::Siblings(get_copies(from)?)),
        PAGE => Ok(Reply::Keys(get_page(from)?)),
        ERROR_KIND => Err(get_error(from)?),
        tag => return Err(unknown_tag("kind of answer", tag)),
    })
}

fn put_found(out: &mut BytesMut, found: &ReadResult) {
    out.put_u8(FOUND);
    put_level(out, found.quorum, flag(!found.replica_names.is_empty(), NAMES));
    put_bytes32(out, &found.context);
    put_list(out, found.siblings.iter(), |out, sibling| {
        put_dot(out, sibling.dot);
        put_times(out, sibling.written_at, sibling.expires_at);
        put_bytes32(out, sibling.value.as_bytes());
    });
    if !found.replica_names.is_empty() {
        put_list(out, found.replica_names.iter(), |out, owner| put_text(out, owner, MAX_NODE_NAME_BYTES));
    }
}

fn get_found(from: &mut Reader) -> Result<ReadResult> {
    let (level, flags) = get_level(from, NAMES)?;
    Ok(ReadResult {
        quorum: level,
        context: from.context()?,
        siblings: from.list("siblings", UNLIMITED, SIBLING_BYTES_MIN, |from| {
            let (dot, (written_at, expires_at)) = (get_dot(from)?, get_times(from)?);
            Ok(Sibling { dot, written_at, expires_at, value: from.value()? })
        })?,
        replica_names: match flags {
            0 => vec![],
            _ => from.list("owners", u8::MAX.into(), 2, |from| from.text("owner", MAX_NODE_NAME_BYTES))?,
        },
    })
}

fn put_written(out: &mut BytesMut, written: &WriteResult) {
    out.put_u8(WRITTEN);
    put_level(out, written.quorum, 0);
    out.put_u8(written.deduplicated.into());
    put_dot(out, written.dot);
    put_times(out, written.written_at, written.expires_at);
    put_bytes32(out, &written.context);
    if written.incomplete {
        let dots = [&written.superseded[..], &[Dot::NONE]].concat();
        put_list(out, dots.iter(), |out, dot| put_dot(out, *dot));
    } else {
        put_list(out, written.superseded.iter(), |out, dot| put_dot(out, *dot));
    }
}

fn get_written(from: &mut Reader) -> Result<WriteResult> {
    let (level, remembered) = (get_level(from, 0)?.0, from.flag("flags of a write")?);
    let (dot, (written_at, expires_at)) = (get_dot(from)?, get_times(from)?);
    let context = from.context()?;
    let mut superseded: SmallVec<[Dot; 1]> = from.list("dots", UNLIMITED, DOT_BYTES, get_dot)?;
    // A trailing zero dot marks the list as incomplete.
    let incomplete = superseded.last() == Some(&Dot::NONE);
    if incomplete {
        superseded.pop();
    }
    Ok(WriteResult {
        quorum: level,
        deduplicated: remembered,
        incomplete,
        dot,
        written_at,
        expires_at,
        context,
        superseded,
    })
}

fn put_copies(out: &mut BytesMut, copies: &VersionList) {
    out.put_u8(COPIES);
    put_bytes32(out, &copies.context);
    put_list(out, copies.versions.iter(), |out, copy| {
        put_dot(out, copy.dot);
        put_text(out, &copy.node, MAX_NODE_NAME_BYTES);
        put_times(out, copy.written_at, copy.expires_at);
        put_operation(out, copy.operation.as_ref());
        put_option(out, copy.value.as_ref(), |out, value| put_bytes32(out, value.as_bytes()));
    });
}

fn get_copies(from: &mut Reader) -> Result<VersionList> {
    let context = from.context()?;
    let copies = from.list("copies", UNLIMITED, COPY_BYTES_MIN, |from| {
        let (dot, node) = (get_dot(from)?, from.text("node", MAX_NODE_NAME_BYTES)?);
        let ((written_at, expires_at), operation) = (get_times(from)?, from.operation()?);
        Ok(VersionInfo {
            dot,
            node,
            written_at,
            expires_at,
            operation,
            value: from.option("flags of a copy", Reader::value)?,
        })
    })?;
    Ok(VersionList { versions: copies, context })
}

fn put_page(out: &mut BytesMut, page: &Page) {
    out.put_u8(PAGE);
    put_level(out, page.quorum, 0);
    put_key_or_none(out, page.next.as_ref());
    put_list(out, page.keys.iter(), put_key);
}

fn get_page(from: &mut Reader) -> Result<Page> {
    let (level, next) = (get_level(from, 0)?.0, from.key_or_none()?);
    Ok(Page { keys: from.list("keys", MAX_PAGE_KEYS, 2 + 1, Reader::key)?, next, quorum: level })
}

fn put_info(out: &mut BytesMut, info: &NodeInfo) {
    out.put_u8(INFO);
    put_text(out, &info.name, MAX_NODE_NAME_BYTES);
    put_text(out, &info.version, MAX_NODE_NAME_BYTES);
    out.put_u128_le(info.cluster.0);
    out.put_u16_le(info.cores);
    out.put_u16_le(info.core.0);
    out.put_u64_le(info.salt);
    out.put_u16_le(info.partitions);
    out.put_u64_le(info.uptime_ms);
}

fn get_info(from: &mut Reader) -> Result<NodeInfo> {
    Ok(NodeInfo {
        name: from.text("name", MAX_NODE_NAME_BYTES)?,
        version: from.text("version", MAX_NODE_NAME_BYTES)?,
        cluster: ClusterId(from.u128("cluster")?),
        cores: from.u16("cores")?,
        core: CoreId(from.u16("core")?),
        salt: from.u64("salt")?,
        partitions: from.u16("partitions")?,
        uptime_ms: from.u64("uptime")?,
    })
}

/// Encodes a quorum report. `extra_flags` announce fields that follow it.
fn put_level(out: &mut BytesMut, level: QuorumReport, others: u8) {
    let flags = flag(level.hedged, HEDGED)
        | flag(level.degraded, REDUCED)
        | flag(level.behind_context, UNSEEN)
        | flag(level.saturated, SATURATED)
        | others;
    out.put_slice(&[level.n, level.required, level.replicas, level.fallbacks, flags]);
    out.put_u32_le(level.staleness_ms.unwrap_or(UNKNOWN_STALENESS));
}

/// Decodes a quorum report, and returns which of `extra_flags` are set.
fn get_level(from: &mut Reader, others: u8) -> Result<(QuorumReport, u8)> {
    let [n, quorum, owners, fallbacks, flags] = from.array("level")?;
    if flags & !(HEDGED | REDUCED | UNSEEN | SATURATED | others) != 0 {
        return Err(unknown_tag("flags of a level", flags));
    }
    let stale_ms = Some(from.u32("staleness")?).filter(|stale_ms| *stale_ms != UNKNOWN_STALENESS);
    let is_set = |flag| flags & flag != 0;
    let (hedged, reduced) = (is_set(HEDGED), is_set(REDUCED));
    let (unseen, saturated) = (is_set(UNSEEN), is_set(SATURATED));
    Ok((
        QuorumReport {
            n,
            required: quorum,
            replicas: owners,
            fallbacks,
            hedged,
            degraded: reduced,
            staleness_ms: stale_ms,
            behind_context: unseen,
            saturated,
        },
        flags & others,
    ))
}

fn put_times(out: &mut BytesMut, written_at: WallTime, expires_at: Option<WallTime>) {
    put_u64s(out, &[written_at.0, expires_at.map_or(NEVER, |expires_at| expires_at.0)]);
}

fn get_times(from: &mut Reader) -> Result<(WallTime, Option<WallTime>)> {
    let (written_at, expires_at) = (from.u64("written at")?, from.u64("expires at")?);
    Ok((WallTime(written_at), Some(WallTime(expires_at)).filter(|_| expires_at != NEVER)))
}

/// A zero-copy summary of a response, as returned by [`peek`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peek<'a> {
    /// The response to a GET.
    Read {
        /// Number of siblings; 0 if the key is absent.
        siblings: u32,
        /// Context of the read.
        context: &'a [u8],
    },
    /// The response to a PUT or DELETE.
    Write,
    /// The request has failed.
    Error(ServerError),
    /// Any other response.
    Other {
        /// Kind of the frame.
        kind: u8,
    },
}

/// Summarizes the frame at the start of `from`, and returns its id and size. Returns `None` if the frame is incomplete.
///
/// Unlike [`decode_response`], this copies nothing, which keeps the load generator cheap.
///
/// # Errors
/// [`DecodeError`](super::WireError) if the length of the frame or one of the fields is invalid. Later fields are not
/// checked.
pub fn peek(from: &[u8]) -> Result<Option<(CorrelationId, Peek<'_>, usize)>> {
    let bytes = frame_bytes(from, MAX_RESPONSE_FRAME_BYTES)?;
    let Some(mut frame) = bytes.and_then(|bytes| from.get(..bytes)).map(Frame::borrowed) else {
        return Ok(None);
    };
    let bytes = frame.bytes();
    let peek = match frame.kind {
        FOUND => found(frame.body)?,
        WRITTEN => Peek::Write,
        ERROR_KIND => Peek::Error(get_error(&mut frame.body)?),
        kind => Peek::Other { kind },
    };
    Ok(Some((frame.id, peek, bytes)))
}

fn found(mut body: Reader<'_>) -> Result<Peek<'_>> {
    body.take("level", LEVEL_BYTES)?;
    let context = body.bytes32("context", MAX_CONTEXT_BYTES)?;
    let siblings = body.u32("siblings")?;
    Ok(Peek::Read { siblings, context })
}
