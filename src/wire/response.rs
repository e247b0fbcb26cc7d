//! Encodes the responses to client requests.
//!
//! ```text
//! kind  body
//! 0x81  read      quorum, context, count u32, repeated: dot, written_at u64, expires_at u64, if 32: field, value;
//!                 if 16: count u32, repeated: name length u16, name of a replica that responded;
//!                 if 64: fields_expire_at u64; if 128: count u32, steps of counts, like siblings with a field
//! 0x82  write     quorum, flags u8 (1 deduplicated, 2 counts), dot, written_at u64, expires_at u64, context,
//!                 count u32, superseded dots; if 2: count u32, repeated: name length u32, name, number i64
//! 0x84  versions  context, count u32, repeated: dot, node length u16, node, written_at u64, expires_at u64, operation,
//!                                               flags u8 (1 a value, 2 a field), [field], [value]
//! 0x85  page      quorum, next length u16 (0 none), next, count u32, keys;
//!                 if 16: count u32, repeated: key, 0x81, read
//! 0x86  batch     count u32, repeated: kind u8 (0x81, 0x82 or 0xff), body
//! 0x87  pong
//! 0x88  info      name length u16, name, version length u16, version, cluster u128, cores u16, core u16, salt u64,
//!                 partitions u16, uptime_ms u64, time_ms u64
//! 0x89  ring      see `ring_map`
//! 0x8b  edit      quorum, flags u8 (1 applied, 2 deduplicated, 4 previous), sum i64, expires_at u64,
//!                 if 4: value, revision u64
//! 0x8c  progress  not a response: see `transfer`
//! 0x8d  group     count u32, repeated: kind u8 (0x81, 0x82, 0x8b, 0xff, or between nodes 0x8d), body
//! 0x8f  changes   flags u8 (1 more), quorum u8, unresponsive u16, cursor length u16, cursor, count u32, keys
//! 0xff  error     see `error`
//!
//! quorum  = n u8, required u8, replicas u8, fallbacks u8, flags u8 (1 hedged, 2 degraded, 4 behind context,
//!           8 saturated, for a read also 16 names, 32 fields, 64 the expiry of the fields and 128 steps,
//!           for a page 16 reads),
//!           staleness_ms u32 (0xffffffff: no bound is known)
//!           A write or an edit has the number of its zones in place of staleness_ms (0xffffffff: one zone).
//! field   = 0 u8 (none) | 1 u8 (a value) or 2 u8 (a counter), name length u16, name
//! dot     = actor u64, counter u64
//! context = length u32, bytes
//! ```
//! `expires_at` is 0 for a value that never expires. Other fields are as in [`request`](crate::request).

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{
    Reader, Result, UNKNOWN_STALENESS, UNLIMITED, flag, put_bytes32, put_key, put_key_or_none, put_list, put_operation,
    put_text, put_u64s, unknown_tag,
};
use super::error::{MAX_ERROR_BYTES, get_error, put_error};
use super::frame::{CorrelationId, FRAME_HEADER_BYTES, Frame, MAX_RESPONSE_FRAME_BYTES, frame_len, put_frame};
use crate::codec::{DOT_BYTES, field_bytes, get_dot, get_field, put_dot, put_field};
use crate::condition::found_fields_bytes;
use crate::limits::{
    MAX_BATCH_KEYS, MAX_CONTEXT_BYTES, MAX_CURSOR_BYTES, MAX_GROUP_REQUESTS, MAX_NODE_NAME_BYTES, MAX_PAGE_KEYS,
    MAX_VALUE_BYTES,
};
use crate::message::{
    CatchUpStatus, ChangedKeys, ClientResponse, Counts, EditResult, NodeInfo, Outcome, Page, QuorumReport, ReadResult,
    Reply, ServerError, Sibling, VersionInfo, VersionList, WriteResult,
};
use crate::ring_map::{get_ring_map, put_ring_map};
use crate::types::{ClusterId, CoreId, Dot, DotList, Key, WallTime};

const READ: u8 = 0x81;
const WRITE: u8 = 0x82;
const VERSIONS: u8 = 0x84;
const PAGE: u8 = 0x85;
const BATCH: u8 = 0x86;
const PONG: u8 = 0x87;
const INFO: u8 = 0x88;
const RING: u8 = 0x89;
const EDIT: u8 = 0x8b;
const GROUP: u8 = 0x8d;
const CHANGES: u8 = 0x8f;
/// The frame kind of an error response.
pub const ERROR_KIND: u8 = 0xff;

const QUORUM_BYTES: usize = 9;
const HEDGED: u8 = 1;
const DEGRADED: u8 = 2;
const BEHIND_CONTEXT: u8 = 4;
const SATURATED: u8 = 8;
const NAMES: u8 = 16;
const HAS_READS: u8 = 16;
const FIELDS: u8 = 32;
const KEY_TTL: u8 = 64;
const COUNT_STEPS: u8 = 128;
const HAS_MORE_CHANGES: u8 = 1;
const HAS_CATCH_UP: u8 = 2;

const HAS_VALUE: u8 = 1;
const HAS_FIELD: u8 = 2;
const APPLIED: u8 = 1;
const DEDUPLICATED: u8 = 2;
const HAS_PREVIOUS: u8 = 4;
const IS_REPEAT: u8 = 1;
const HAS_COUNTS: u8 = 2;
const NEVER: u64 = 0;
const MIN_SIBLING_BYTES: usize = DOT_BYTES + 16 + 4;
const MIN_VERSION_BYTES: usize = DOT_BYTES + 2 + 16 + 2 + 1;

/// Appends a response to `out` as one frame, without any other allocation. A result that does not fit into the frame is
/// replaced by [`ServerError::ReplyTooLarge`], which does not affect the other results of a batch.
pub fn encode_response(out: &mut BytesMut, id: CorrelationId, response: &ClientResponse) {
    match response {
        ClientResponse::Single(outcome) => {
            let (outcome, bytes) = limit_size(outcome, MAX_RESPONSE_FRAME_BYTES - FRAME_HEADER_BYTES);
            out.reserve(FRAME_HEADER_BYTES + bytes);
            put_frame(out, id, |out| put_outcome(out, &outcome));
        }
        ClientResponse::Batch(outcomes) => put_frame(out, id, |out| put_batch(out, outcomes)),
        ClientResponse::Pong => put_frame(out, id, |out| out.put_u8(PONG)),
        ClientResponse::Info(info) => put_frame(out, id, |out| put_info(out, info)),
        ClientResponse::Ring(map) => put_frame(out, id, |out| {
            out.put_u8(RING);
            put_ring_map(out, map);
        }),
    }
}

/// Encodes a batch. Space for an error is reserved for every result, so that a large one cannot crowd out later ones.
fn put_batch(out: &mut BytesMut, outcomes: &[Outcome]) {
    let reserved = outcomes.len() * (1 + MAX_ERROR_BYTES);
    let mut available = (MAX_RESPONSE_FRAME_BYTES - FRAME_HEADER_BYTES - 4).saturating_sub(reserved);
    out.put_u8(BATCH);
    put_list(out, outcomes.iter(), |out, outcome| {
        let (outcome, bytes) = limit_size(outcome, available);
        available = available.saturating_sub(bytes);
        out.reserve(1 + bytes);
        put_outcome(out, &outcome);
    });
}

/// Returns an outcome that fits into `available` bytes, and its size. An oversized reply becomes an error, and an
/// oversized error loses its context.
#[inline]
pub fn limit_size(outcome: &Outcome, available: usize) -> (Cow<'_, Outcome>, usize) {
    let bytes = outcome_bytes(outcome);
    let error = match outcome {
        _ if bytes <= available => return (Cow::Borrowed(outcome), bytes),
        Err(ServerError::PreconditionFailed { precondition, .. }) => {
            ServerError::PreconditionFailed { precondition: *precondition, context: Bytes::new() }
        }
        Err(ServerError::ConditionFailed { .. }) => {
            ServerError::ConditionFailed { context: Bytes::new(), fields: None }
        }
        Err(_) => return (Cow::Borrowed(outcome), bytes),
        Ok(_) => ServerError::ReplyTooLarge { bytes: bytes as u64, max: MAX_RESPONSE_FRAME_BYTES as u64 },
    };
    (Cow::Owned(Err(error)), MAX_ERROR_BYTES)
}

/// Returns the encoded size of a reply, or an upper bound for an error.
pub fn outcome_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Ok(Reply::Read(read)) => read_bytes(read),
        Ok(Reply::Write(write)) => {
            let superseded = DOT_BYTES * write.superseded.len();
            let counts: usize = write.counts.iter().map(|(name, _)| 4 + name.len() + 8).sum();
            let counts_bytes = if write.counts.is_empty() { 0 } else { 4 + counts };
            QUORUM_BYTES + 1 + DOT_BYTES + 16 + 4 + write.context.len() + 4 + superseded + counts_bytes
        }
        Ok(Reply::Edit(edit)) => {
            let previous = edit.previous.as_ref().map_or(0, |value| 4 + value.len());
            QUORUM_BYTES + 1 + 16 + previous + 8
        }
        Ok(Reply::Group(outcomes)) => 4 + outcomes.iter().map(|outcome| 1 + outcome_bytes(outcome)).sum::<usize>(),
        Ok(Reply::Siblings(list)) => {
            4 + list.context.len() + 4 + list.versions.iter().map(version_bytes).sum::<usize>()
        }
        Ok(Reply::Keys(page)) => {
            let keys = page.next.iter().chain(&page.keys).map(|key| 2 + key.as_bytes().len());
            let reads = page.reads.iter().map(|(key, read)| 2 + key.as_bytes().len() + 1 + read_bytes(read));
            let reads_bytes = if page.reads.is_empty() { 0 } else { 4 + reads.sum::<usize>() };
            QUORUM_BYTES + 2 + 4 + keys.sum::<usize>() + reads_bytes
        }
        Ok(Reply::Changes(changed)) => {
            let names = |status: &CatchUpStatus| status.waiting_for.iter().map(|name| 2 + name.len()).sum::<usize>();
            let status = changed.catch_up.as_ref().map_or(0, |status| 1 + 4 + 4 + names(status));
            let keys = changed.keys.iter().map(|key| 2 + key.as_bytes().len());
            4 + 2 + changed.cursor.len() + 4 + keys.sum::<usize>() + status
        }
        Err(ServerError::PreconditionFailed { context, .. }) => MAX_ERROR_BYTES + context.len(),
        Err(ServerError::ConditionFailed { context, fields }) => {
            MAX_ERROR_BYTES + context.len() + fields.as_deref().map_or(0, found_fields_bytes)
        }
        Err(_) => MAX_ERROR_BYTES,
    }
}

/// Returns the total size of the keys in a page of a listing, in bytes, or 0 for any other outcome.
#[inline]
pub fn key_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Ok(Reply::Keys(Page { keys, .. }) | Reply::Changes(ChangedKeys { keys, .. })) => {
            keys.iter().map(|key| key.as_bytes().len()).sum()
        }
        _ => 0,
    }
}

/// Returns the total size of the values in an outcome, in bytes.
pub fn value_bytes(outcome: &Outcome) -> usize {
    match outcome {
        Ok(Reply::Read(read)) => read.siblings.iter().map(Sibling::bytes).sum(),
        Ok(Reply::Siblings(list)) => {
            list.versions.iter().filter_map(|version| version.value.as_ref()).map(|value| value.len()).sum()
        }
        Ok(Reply::Group(outcomes)) => outcomes.iter().map(value_bytes).sum(),
        Ok(Reply::Edit(edit)) => edit.previous.as_ref().map_or(0, |value| value.len()),
        Ok(Reply::Keys(page)) => page.reads.iter().flat_map(|(_, read)| &read.siblings).map(Sibling::bytes).sum(),
        Ok(Reply::Write(_) | Reply::Changes(_)) | Err(_) => 0,
    }
}

#[inline(always)]
fn read_bytes(read: &ReadResult) -> usize {
    let has_fields = read.has_fields();
    let steps_bytes = if read.count_steps.is_empty() { 0 } else { siblings_bytes(&read.count_steps, true) };
    let names: usize = read.replica_names.iter().map(|name| 2 + name.len()).sum();
    let names_bytes = if read.replica_names.is_empty() { 0 } else { 4 + names };
    let expiry_bytes = if read.fields_expire_at.is_some() { 8 } else { 0 };
    QUORUM_BYTES
        + 4
        + read.context.len()
        + siblings_bytes(&read.siblings, has_fields)
        + names_bytes
        + expiry_bytes
        + steps_bytes
}

#[inline(always)]
fn siblings_bytes(siblings: &[Sibling], has_fields: bool) -> usize {
    let sizes = siblings.iter().map(|sibling| {
        let field = if has_fields { field_bytes(sibling.field.as_ref()) } else { 0 };
        MIN_SIBLING_BYTES + field + sibling.value.len()
    });
    4 + sizes.sum::<usize>()
}

fn version_bytes(version: &VersionInfo) -> usize {
    let node = version.node.floor_char_boundary(MAX_NODE_NAME_BYTES);
    let operation = version.operation.as_ref().map_or(0, |id| id.as_bytes().len());
    let field = version.field.as_ref().map_or(0, |field| field_bytes(Some(field)));
    MIN_VERSION_BYTES + node + field + operation + version.value.as_ref().map_or(0, |value| 4 + value.len())
}

/// Encodes the kind and the body of an outcome.
pub fn put_outcome(out: &mut BytesMut, outcome: &Outcome) {
    match outcome {
        Ok(Reply::Read(read)) => put_read(out, read),
        Ok(Reply::Write(write)) => put_write(out, write),
        Ok(Reply::Edit(edit)) => put_edit(out, edit),
        Ok(Reply::Group(outcomes)) => {
            out.put_u8(GROUP);
            put_list(out, outcomes.iter(), put_outcome);
        }
        Ok(Reply::Siblings(list)) => put_versions(out, list),
        Ok(Reply::Keys(page)) => put_page(out, page),
        Ok(Reply::Changes(changed)) => put_changed_keys(out, changed),
        Err(error) => {
            out.put_u8(ERROR_KIND);
            put_error(out, error);
        }
    }
}

/// Decodes the response to a client request.
pub fn decode_response(mut frame: Frame<'_>) -> Result<ClientResponse> {
    let body = &mut frame.body;
    let response = match frame.kind {
        BATCH => ClientResponse::Batch(body.list("batch", MAX_BATCH_KEYS, 1, |body| {
            let kind = body.u8("kind in a batch")?;
            get_outcome(body, kind)
        })?),
        PONG => ClientResponse::Pong,
        INFO => ClientResponse::Info(get_info(body)?),
        RING => ClientResponse::Ring(get_ring_map(body)?),
        kind => ClientResponse::Single(get_outcome(body, kind)?),
    };
    body.finish()?;
    Ok(response)
}

/// Decodes the body of a reply or error of the given `kind`.
pub fn get_outcome(from: &mut Reader, kind: u8) -> Result<Outcome> {
    Ok(match kind {
        READ => Ok(Reply::Read(get_read(from)?)),
        WRITE => Ok(Reply::Write(get_write(from)?)),
        EDIT => Ok(Reply::Edit(get_edit(from)?)),
        GROUP => get_group(from, true)?,
        VERSIONS => Ok(Reply::Siblings(get_versions(from)?)),
        PAGE => Ok(Reply::Keys(get_page(from)?)),
        CHANGES => Ok(Reply::Changes(get_changed_keys(from)?)),
        ERROR_KIND => Err(get_error(from)?),
        tag => return Err(unknown_tag("response kind", tag)),
    })
}

fn get_group(from: &mut Reader, may_nest: bool) -> Result<Outcome> {
    let outcomes = from.list("group", MAX_GROUP_REQUESTS, 1, |from| match from.u8("kind in a group")? {
        kind @ (READ | WRITE | EDIT | ERROR_KIND) => get_outcome(from, kind),
        GROUP if may_nest => get_group(from, false),
        tag => Err(unknown_tag("kind in a group", tag)),
    })?;
    Ok(Ok(Reply::Group(outcomes)))
}

fn put_read(out: &mut BytesMut, read: &ReadResult) {
    out.put_u8(READ);
    let has_fields = read.has_fields();
    let flags = flag(!read.replica_names.is_empty(), NAMES)
        | flag(has_fields, FIELDS)
        | flag(read.fields_expire_at.is_some(), KEY_TTL)
        | flag(!read.count_steps.is_empty(), COUNT_STEPS);
    put_quorum(out, read.quorum, flags);
    put_bytes32(out, &read.context);
    put_siblings(out, &read.siblings, has_fields);
    if !read.replica_names.is_empty() {
        put_list(out, read.replica_names.iter(), |out, name| put_text(out, name, MAX_NODE_NAME_BYTES));
    }
    if let Some(time) = read.fields_expire_at {
        out.put_u64_le(time.0);
    }
    if !read.count_steps.is_empty() {
        put_siblings(out, &read.count_steps, true);
    }
}

#[inline(always)]
fn put_siblings(out: &mut BytesMut, siblings: &[Sibling], has_fields: bool) {
    put_list(out, siblings.iter(), |out, sibling| {
        put_dot(out, sibling.dot);
        put_times(out, sibling.written_at, sibling.expires_at);
        if has_fields {
            put_field(out, sibling.field.as_ref());
        }
        put_bytes32(out, sibling.value.as_bytes());
    });
}

#[inline(always)]
fn get_siblings(from: &mut Reader, has_fields: bool) -> Result<Vec<Sibling>> {
    from.list("siblings", UNLIMITED, MIN_SIBLING_BYTES, |from| {
        let dot = get_dot(from)?;
        let (written_at, expires_at) = get_times(from)?;
        let field = if has_fields { get_field(from)? } else { None };
        Ok(Sibling { dot, field, written_at, expires_at, value: from.value()? })
    })
}

fn get_read(from: &mut Reader) -> Result<ReadResult> {
    let (quorum, flags) = get_quorum(from, NAMES | FIELDS | KEY_TTL | COUNT_STEPS)?;
    Ok(ReadResult {
        quorum,
        context: from.context()?,
        siblings: get_siblings(from, flags & FIELDS != 0)?,
        replica_names: match flags & NAMES {
            0 => vec![],
            _ => {
                from.list("replica names", u8::MAX.into(), 2, |from| from.text("replica name", MAX_NODE_NAME_BYTES))?
            }
        },
        fields_expire_at: if flags & KEY_TTL == 0 { None } else { Some(WallTime(from.u64("fields expire at")?)) },
        count_steps: if flags & COUNT_STEPS == 0 { vec![] } else { get_siblings(from, true)? },
    })
}

fn put_write_quorum(out: &mut BytesMut, quorum: QuorumReport) {
    // A write has no staleness, so that field carries its zones. Clients that do not expect them can still decode it.
    let zones = (quorum.zones != 1).then_some(u32::from(quorum.zones));
    put_quorum(out, QuorumReport { staleness_ms: zones, ..quorum }, 0);
}

fn get_write_quorum(from: &mut Reader) -> Result<QuorumReport> {
    let (mut quorum, _) = get_quorum(from, 0)?;
    let zones = quorum.staleness_ms.take().unwrap_or(1);
    quorum.zones = u8::try_from(zones).map_err(|_| unknown_tag("zones", u8::MAX))?;
    Ok(quorum)
}

fn put_write(out: &mut BytesMut, write: &WriteResult) {
    out.put_u8(WRITE);
    put_write_quorum(out, write.quorum);
    out.put_u8(flag(write.deduplicated, IS_REPEAT) | flag(!write.counts.is_empty(), HAS_COUNTS));
    put_dot(out, write.dot);
    put_times(out, write.written_at, write.expires_at);
    put_bytes32(out, &write.context);
    if write.incomplete {
        let dots = [&write.superseded[..], &[Dot::NONE]].concat();
        put_list(out, dots.iter(), |out, dot| put_dot(out, *dot));
    } else {
        put_list(out, write.superseded.iter(), |out, dot| put_dot(out, *dot));
    }
    if !write.counts.is_empty() {
        put_list(out, write.counts.iter(), |out, (name, count)| {
            put_bytes32(out, name);
            out.put_i64_le(*count);
        });
    }
}

fn get_write(from: &mut Reader) -> Result<WriteResult> {
    let quorum = get_write_quorum(from)?;
    let flags = from.flags("write flags", IS_REPEAT | HAS_COUNTS)?;
    let dot = get_dot(from)?;
    let (written_at, expires_at) = get_times(from)?;
    let context = from.context()?;
    let mut superseded: DotList = from.list("dots", UNLIMITED, DOT_BYTES, get_dot)?;
    // A trailing zero dot marks the list as incomplete.
    let incomplete = superseded.last() == Some(&Dot::NONE);
    if incomplete {
        superseded.pop();
    }
    let deduplicated = flags & IS_REPEAT != 0;
    let counts = if flags & HAS_COUNTS == 0 { Counts::default() } else { get_counts(from)? };
    Ok(WriteResult { quorum, deduplicated, incomplete, counts, dot, written_at, expires_at, context, superseded })
}

fn get_counts(from: &mut Reader) -> Result<Counts> {
    from.list("counts", UNLIMITED, 4 + 8, |from| {
        Ok((from.bytes32("field name", MAX_VALUE_BYTES)?.into(), from.u64("count")?.cast_signed()))
    })
}

fn put_edit(out: &mut BytesMut, edit: &EditResult) {
    out.put_u8(EDIT);
    put_write_quorum(out, edit.quorum);
    out.put_u8(
        flag(edit.applied, APPLIED)
            | flag(edit.deduplicated, DEDUPLICATED)
            | flag(edit.previous.is_some(), HAS_PREVIOUS),
    );
    put_u64s(out, &[edit.sum.cast_unsigned(), edit.expires_at.map_or(NEVER, |time| time.0)]);
    if let Some(previous) = &edit.previous {
        put_bytes32(out, previous.as_bytes());
    }
    out.put_u64_le(edit.revision);
}

fn get_edit(from: &mut Reader) -> Result<EditResult> {
    let quorum = get_write_quorum(from)?;
    let flags = from.flags("edit flags", APPLIED | DEDUPLICATED | HAS_PREVIOUS)?;
    Ok(EditResult {
        quorum,
        applied: flags & APPLIED != 0,
        deduplicated: flags & DEDUPLICATED != 0,
        sum: from.u64("sum")?.cast_signed(),
        expires_at: Some(WallTime(from.u64("expires at")?)).filter(|time| time.0 != NEVER),
        previous: if flags & HAS_PREVIOUS == 0 { None } else { Some(from.value()?) },
        revision: from.u64("revision")?,
    })
}

fn put_versions(out: &mut BytesMut, list: &VersionList) {
    out.put_u8(VERSIONS);
    put_bytes32(out, &list.context);
    put_list(out, list.versions.iter(), |out, version| {
        put_dot(out, version.dot);
        put_text(out, &version.node, MAX_NODE_NAME_BYTES);
        put_times(out, version.written_at, version.expires_at);
        put_operation(out, version.operation.as_ref());
        out.put_u8(flag(version.value.is_some(), HAS_VALUE) | flag(version.field.is_some(), HAS_FIELD));
        if version.field.is_some() {
            put_field(out, version.field.as_ref());
        }
        if let Some(value) = &version.value {
            put_bytes32(out, value.as_bytes());
        }
    });
}

fn get_versions(from: &mut Reader) -> Result<VersionList> {
    let context = from.context()?;
    let versions = from.list("versions", UNLIMITED, MIN_VERSION_BYTES, |from| {
        let dot = get_dot(from)?;
        let node = from.text("node", MAX_NODE_NAME_BYTES)?;
        let (written_at, expires_at) = get_times(from)?;
        let operation = from.operation()?;
        let flags = from.flags("version flags", HAS_VALUE | HAS_FIELD)?;
        let field = if flags & HAS_FIELD == 0 { None } else { get_field(from)? };
        let value = if flags & HAS_VALUE == 0 { None } else { Some(from.value()?) };
        Ok(VersionInfo { dot, node, written_at, expires_at, operation, field, value })
    })?;
    Ok(VersionList { versions, context })
}

fn put_changed_keys(out: &mut BytesMut, changed: &ChangedKeys) {
    let flags = flag(changed.has_more, HAS_MORE_CHANGES) | flag(changed.catch_up.is_some(), HAS_CATCH_UP);
    out.put_slice(&[CHANGES, flags, changed.quorum]);
    out.put_u16_le(changed.unresponsive);
    put_text(out, &changed.cursor, MAX_CURSOR_BYTES);
    put_list(out, changed.keys.iter(), put_key);
    if let Some(status) = &changed.catch_up {
        out.put_u8(status.is_done.into());
        out.put_u32_le(status.progress);
        put_list(out, status.waiting_for.iter(), |out, name| put_text(out, name, MAX_NODE_NAME_BYTES));
    }
}

fn get_changed_keys(from: &mut Reader) -> Result<ChangedKeys> {
    let flags = from.flags("change flags", HAS_MORE_CHANGES | HAS_CATCH_UP)?;
    Ok(ChangedKeys {
        has_more: flags & HAS_MORE_CHANGES != 0,
        quorum: from.u8("quorum")?,
        unresponsive: from.u16("unresponsive members")?,
        cursor: from.text("cursor", MAX_CURSOR_BYTES)?,
        keys: from.list("keys", UNLIMITED, 3, Reader::key)?,
        catch_up: if flags & HAS_CATCH_UP == 0 { None } else { Some(get_catch_up(from)?) },
    })
}

fn get_catch_up(from: &mut Reader) -> Result<CatchUpStatus> {
    Ok(CatchUpStatus {
        is_done: from.flag("catch-up flags")?,
        progress: from.u32("progress")?,
        waiting_for: from.list("nodes", UNLIMITED, 2, |from| from.text("node", MAX_NODE_NAME_BYTES))?,
    })
}

fn put_page(out: &mut BytesMut, page: &Page) {
    out.put_u8(PAGE);
    put_quorum(out, page.quorum, flag(!page.reads.is_empty(), HAS_READS));
    put_key_or_none(out, page.next.as_ref());
    put_list(out, page.keys.iter(), put_key);
    if !page.reads.is_empty() {
        put_list(out, page.reads.iter(), |out, (key, read)| {
            put_key(out, key);
            put_read(out, read);
        });
    }
}

fn get_page(from: &mut Reader) -> Result<Page> {
    let (quorum, flags) = get_quorum(from, HAS_READS)?;
    let next = from.key_or_none()?;
    let keys: Vec<Key> = from.list("keys", MAX_PAGE_KEYS, 2 + 1, Reader::key)?;
    let reads = match flags & HAS_READS {
        0 => vec![],
        _ => from.list("reads", keys.len(), 2 + 1 + 1 + QUORUM_BYTES, get_listed_read)?,
    };
    if flags & HAS_READS != 0 && reads.is_empty() {
        return Err(unknown_tag("quorum flags", flags));
    }
    Ok(Page { keys, reads, next, quorum })
}

fn get_listed_read(from: &mut Reader) -> Result<(Key, ReadResult)> {
    match (from.key()?, from.u8("kind in a page")?) {
        (key, READ) => Ok((key, get_read(from)?)),
        (_, tag) => Err(unknown_tag("kind in a page", tag)),
    }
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
    out.put_u64_le(info.time_ms);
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
        time_ms: from.u64("cluster time")?,
    })
}

/// Encodes a quorum report. `extra_flags` announce fields that follow it.
fn put_quorum(out: &mut BytesMut, quorum: QuorumReport, extra_flags: u8) {
    let flags = flag(quorum.hedged, HEDGED)
        | flag(quorum.degraded, DEGRADED)
        | flag(quorum.behind_context, BEHIND_CONTEXT)
        | flag(quorum.saturated, SATURATED)
        | extra_flags;
    out.put_slice(&[quorum.n, quorum.required, quorum.replicas, quorum.fallbacks, flags]);
    out.put_u32_le(quorum.staleness_ms.unwrap_or(UNKNOWN_STALENESS));
}

/// Decodes a quorum report, and returns which of `extra_flags` are set.
fn get_quorum(from: &mut Reader, extra_flags: u8) -> Result<(QuorumReport, u8)> {
    let [n, required, replicas, fallbacks, flags] = from.array("quorum report")?;
    if flags & !(HEDGED | DEGRADED | BEHIND_CONTEXT | SATURATED | extra_flags) != 0 {
        return Err(unknown_tag("quorum flags", flags));
    }
    let quorum = QuorumReport {
        n,
        required,
        replicas,
        fallbacks,
        zones: 0,
        hedged: flags & HEDGED != 0,
        degraded: flags & DEGRADED != 0,
        behind_context: flags & BEHIND_CONTEXT != 0,
        saturated: flags & SATURATED != 0,
        staleness_ms: match from.u32("staleness")? {
            UNKNOWN_STALENESS => None,
            ms => Some(ms),
        },
    };
    Ok((quorum, flags & extra_flags))
}

fn put_times(out: &mut BytesMut, written_at: WallTime, expires_at: Option<WallTime>) {
    put_u64s(out, &[written_at.0, expires_at.map_or(NEVER, |expires_at| expires_at.0)]);
}

fn get_times(from: &mut Reader) -> Result<(WallTime, Option<WallTime>)> {
    let written_at = WallTime(from.u64("written at")?);
    let expires_at = match from.u64("expires at")? {
        NEVER => None,
        ms => Some(WallTime(ms)),
    };
    Ok((written_at, expires_at))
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
/// [`DecodeError`](super::DecodeError) if the length of the frame or one of the fields is invalid. Later fields are not
/// checked.
pub fn peek(from: &[u8]) -> Result<Option<(CorrelationId, Peek<'_>, usize)>> {
    let bytes = frame_len(from, MAX_RESPONSE_FRAME_BYTES)?;
    let Some(mut frame) = bytes.and_then(|bytes| from.get(..bytes)).map(Frame::borrowed) else {
        return Ok(None);
    };
    let bytes = frame.bytes();
    let peek = match frame.kind {
        READ => peek_read(frame.body)?,
        WRITE => Peek::Write,
        ERROR_KIND => Peek::Error(get_error(&mut frame.body)?),
        kind => Peek::Other { kind },
    };
    Ok(Some((frame.id, peek, bytes)))
}

fn peek_read(mut body: Reader<'_>) -> Result<Peek<'_>> {
    body.take("quorum report", QUORUM_BYTES)?;
    let context = body.bytes32("context", MAX_CONTEXT_BYTES)?;
    let siblings = body.u32("siblings")?;
    Ok(Peek::Read { siblings, context })
}
