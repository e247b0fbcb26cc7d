//! Encodes client requests.
//!
//! ```text
//! kind  body
//! 0x01  get       key, options, if 32: context (which the reply must include)
//! 0x02  put       key, options, if 32: age_ms u32, mode, operation, value
//! 0x03  delete    key, options, if 32: age_ms u32, mode, operation
//! 0x04  siblings  key
//! 0x05  keys      partition u16, prefix length u16, prefix, after length u16 (0 none), after, limit u16, options
//!                 (32: with values)
//! 0x12  range     as keys, but before the options: start length u16 (0 none), start, end length u16 (0 none), end,
//!                 flags u8 (1 reverse)
//! 0x06  batch     count u32, repeated: kind u8 (0x01, 0x02 or 0x0e), body
//! 0x07  ping
//! 0x08  info
//! 0x10  announce delete  prefix length u16
//! 0x11  announce backup
//! 0x09  ring      number u64, hash u64 (the layout that the client has, zeros for none)
//! 0x0a  regions   the same, but the response includes the regions
//! 0x0b  edit      key, options, flags u8 (1 return the previous value), operation, change
//! 0x0c  pipeline  key, options, operation, count u32, repeated: kind u8 (0x01, 0x02, 0x03, 0x0b, or between nodes
//!                 0x0d), body
//! 0x0d  group     key, options, if 32: watch, operation, count u32, repeated: kind u8 (0x01, 0x02 or 0x0b), body;
//!                 between nodes only
//! 0x0e  patch     key, options, if 32: age_ms u32, flags u8 (1 restore, 2 clear the TTL, 4 TTL per field,
//!                 8 lookup, 16 seeks a majority, 32 copy), operation, count u32, repeated: field,
//!                 if 32: context, count u32, repeated: saved
//! 0x0f  changes   prefix length u16, prefix, cursor length u16, cursor, options
//!
//! key       = length u16, bytes
//! options   = quorum u8, flags u8 (1 strict, 2 retry, 4 staleness, 8 time to live, 16 expiry, 32 see above,
//!             64 send time, 128 names), timeout_ms u32, if 4: max_staleness_ms u32, if 8: ttl_ms u64,
//!             if 16: expires_at u64, if 64: sent_at_ms u32, max_delay_ms u16
//! mode      = 0 u8 (blind) | 1 u8 (sibling) | 2 u8, context | 3 u8 (if unchanged), context | 4 u8 (if absent)
//!           | 5 u8 (if revision), revision u64 | 6 u8 (wait until absent) | 8 u8 (if present)
//! change    = 0 u8 (touch), condition u8 | 1 u8 (add), amount i64
//!           | 2 u8 (set), condition u8, flags u8 (1 keep the expiry), value | 3 u8 (delete)
//!           | 4 u8 (program), effect u8, tenant u64, length u32, code; between nodes only
//!           | 5 u8 (patch), mode, flags u8 (1 clear the TTL, 2 replace, 4 condition, 8 return the counts),
//!             count u32, repeated: field with a name length u32; if 4: see `condition`
//! field     = name length u16, name, then 0 u8 (set), value | 1 u8 (remove) | 2 u8 (add), amount i64
//!           | 3 u8 (set the count), count i64
//! saved     = 0 u8 (no field) | 1 u8 (a value) or 2 u8 (a counter), name length u16, name;
//!             then expires_at u64 (0 never), value
//! watch     = 0 u8 (start) | 1 u8 (check), revision u64
//! context   = length u32, bytes
//! operation = length u16 (0 none), bytes
//! value     = length u32, bytes
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::codec::{
    Reader, Result, flag, put_bytes16, put_bytes32, put_key, put_key_or_none, put_list, put_operation, put_variant,
    unknown_tag,
};
use super::frame::{
    CorrelationId, FRAME_HEADER_BYTES, Frame, MAX_REQUEST_FRAME_BYTES, MAX_RESPONSE_FRAME_BYTES, put_frame,
};
use crate::codec::{field_bytes, get_field, put_field};
use crate::condition::{condition_bytes, get_condition, put_condition};
use crate::limits::{
    MAX_BATCH_KEYS, MAX_CURSOR_BYTES, MAX_FIELD_NAME_BYTES, MAX_FIELDS, MAX_GROUP_REQUESTS, MAX_HASH_FIELDS,
    MAX_KEY_BYTES, MAX_PAGE_KEYS, MAX_RESTORED_FIELDS, MAX_RESTORED_SIBLINGS, MAX_VALUE_BYTES,
};
use crate::message::{
    Change, ClientRequest, Delete, Edit, Expiry, FieldChange, Get, Group, HashPatch, KeyCopy, KeyRange, ListChanges,
    ListKeys, Patch, PatchTtl, Program, ProgramEffect, Put, Request, RequestOptions, SavedValue, SendTime,
    SetCondition, TouchCondition, Watch, WriteMode,
};
use crate::ring::Partition;
use crate::ring_map::{get_layout_id, put_layout_id};
use crate::types::{Key, WallTime};

const GET: u8 = 0x01;
const PUT: u8 = 0x02;
const DELETE: u8 = 0x03;
const SIBLINGS: u8 = 0x04;
const KEYS: u8 = 0x05;
const BATCH: u8 = 0x06;
const PING: u8 = 0x07;
const INFO: u8 = 0x08;
const RING: u8 = 0x09;
const RING_WITH_REGIONS: u8 = 0x0a;
const EDIT: u8 = 0x0b;
const PIPELINE: u8 = 0x0c;
const GROUP: u8 = 0x0d;
const PATCH: u8 = 0x0e;
const CHANGES: u8 = 0x0f;
const ANNOUNCE_DELETE: u8 = 0x10;
const ANNOUNCE_BACKUP: u8 = 0x11;
const RANGE: u8 = 0x12;

const STRICT: u8 = 1;
const RETRY: u8 = 2;
const STALENESS: u8 = 4;
const TTL: u8 = 8;
const EXPIRY: u8 = 16;
const AFTER: u8 = 32;
/// Only puts, deletes and patches have this flag. Gets have [`AFTER`], groups [`WATCH`] and listings [`VALUES`].
const AGE: u8 = 32;
const WATCH: u8 = 32;
const VALUES: u8 = 32;
const SEND_TIME: u8 = 64;
const NAMES: u8 = 128;

/// The valid flags of a patch, in numerical order: whether it is a restore, and what it does to the TTL. Each may be
/// combined with [`LOOKUP`], [`SEEKS_MAJORITY`] and [`COPY`].
const PATCH_FLAGS: [(bool, PatchTtl); 4] =
    [(false, PatchTtl::Key), (true, PatchTtl::Key), (false, PatchTtl::Clear), (true, PatchTtl::Clear)];
const LOOKUP: u8 = 8;
/// The clients of sloop 0.5 set this flag, which has no effect.
const SEEKS_MAJORITY: u8 = 16;
const COPY: u8 = 32;

// The flags of the patch of a linearizable key.
const CLEARS_TTL: u8 = 1;
const REPLACES: u8 = 2;
const HAS_CONDITION: u8 = 4;
const RETURNS_COUNTS: u8 = 8;

/// Size of the smallest request in a batch: a read of a one-byte key.
const MIN_REQUEST_BYTES: usize = 1 + 2 + 1 + OPTIONS_BYTES;
const OPTIONS_BYTES: usize = 6;

/// Size of the optional [`SendTime`] of a request, in bytes.
pub const SEND_TIME_BYTES: usize = 4 + 2;

/// Size of the optional [`RequestOptions::age_ms`] of a put, delete or patch, in bytes.
pub const AGE_BYTES: usize = 4;

/// Maximum total size of the requests in a batch, as measured by [`request_bytes`].
pub const MAX_BATCH_BYTES: usize = MAX_REQUEST_FRAME_BYTES - FRAME_HEADER_BYTES - 4;

/// [`MAX_PAGE_KEYS`] as the type of [`ListKeys::limit`].
pub const MAX_PAGE_LIMIT: u16 = MAX_PAGE_KEYS as u16;

const _: () = assert!(MAX_PAGE_KEYS <= u16::MAX as usize);

/// The request does not fit into a frame. Nothing was encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the request has {bytes} bytes, but the maximum frame size is {MAX_REQUEST_FRAME_BYTES}: put fewer requests into a \
     batch"
)]
#[non_exhaustive]
pub struct RequestTooLarge {
    /// The size that the frame would have, in bytes.
    pub bytes: usize,
}

/// Appends a client request to `out` as one frame.
///
/// # Errors
/// [`RequestTooLarge`] if the frame would exceed [`MAX_REQUEST_FRAME_BYTES`]. This can happen only for a batch, or for
/// a request whose context was not issued by a node.
pub fn encode_request(
    out: &mut BytesMut,
    id: CorrelationId,
    message: &ClientRequest,
) -> std::result::Result<(), RequestTooLarge> {
    let bytes = FRAME_HEADER_BYTES
        + match message {
            ClientRequest::Single(request) => request_bytes(request) - 1,
            ClientRequest::Batch(requests) => 4 + requests.iter().map(request_bytes).sum::<usize>(),
            ClientRequest::Ping | ClientRequest::Info | ClientRequest::AnnounceBackup => 0,
            ClientRequest::AnnounceDelete { .. } => 2,
            ClientRequest::Ring { .. } => 16,
        };
    let is_copy = || matches!(message, ClientRequest::Single(Request::Patch(Patch { copy: Some(_), .. })));
    if bytes > MAX_REQUEST_FRAME_BYTES && !(is_copy() && bytes <= MAX_RESPONSE_FRAME_BYTES) {
        return Err(RequestTooLarge { bytes });
    }
    out.reserve(bytes);
    put_frame(out, id, |out| match message {
        ClientRequest::Single(request) => put_request(out, request),
        ClientRequest::Batch(requests) => {
            out.put_u8(BATCH);
            put_list(out, requests.iter(), put_request);
        }
        ClientRequest::Ping => out.put_u8(PING),
        ClientRequest::Info => out.put_u8(INFO),
        ClientRequest::AnnounceBackup => out.put_u8(ANNOUNCE_BACKUP),
        ClientRequest::AnnounceDelete { prefix_bytes } => {
            out.put_u8(ANNOUNCE_DELETE);
            out.put_u16_le(*prefix_bytes);
        }
        ClientRequest::Ring { known, wants_regions } => {
            out.put_u8(if *wants_regions { RING_WITH_REGIONS } else { RING });
            put_layout_id(out, *known);
        }
    });
    Ok(())
}

/// Returns the encoded size of a request within a batch. Clients use it to split batches into frames.
pub fn request_bytes(request: &Request) -> usize {
    let key = 2 + request.key().map_or(0, |key| key.as_bytes().len());
    let RequestOptions { max_staleness_ms, expiry, send_time, age_ms, .. } = request.options();
    let age = if age_ms > 0 { AGE_BYTES } else { 0 };
    let options = OPTIONS_BYTES
        + max_staleness_ms.map_or(0, |_| 4)
        + expiry.map_or(0, |_| 8)
        + send_time.map_or(0, |_| SEND_TIME_BYTES);
    let write_bytes = |mode| mode_bytes(mode) + 2 + request.operation().map_or(0, |id| id.as_bytes().len());
    1 + match request {
        Request::Get(get) => key + options + get.after.as_ref().map_or(0, |after| 4 + after.len()),
        Request::Put(put) => key + options + age + write_bytes(&put.mode) + 4 + put.value.len(),
        Request::Delete(delete) => key + options + age + write_bytes(&delete.mode),
        Request::Patch(patch) => {
            let change = |(name, change): &(Arc<str>, FieldChange)| 2 + name.len() + field_change_bytes(change);
            let saved = |saved: &SavedValue| field_bytes(saved.field.as_ref()) + 8 + 4 + saved.value.len();
            let copy = |copy: &KeyCopy| 4 + copy.context.len() + 4 + copy.values.iter().map(saved).sum::<usize>();
            let changes: usize = patch.changes.iter().map(change).sum();
            key + options + age + write_bytes(&WriteMode::Blind) + 4 + changes + patch.copy.as_deref().map_or(0, copy)
        }
        Request::Edit(edit) => {
            let change = match &edit.change {
                Change::Touch(_) => 1,
                Change::Add(_) => 8,
                Change::Set { value, .. } => 2 + 4 + value.len(),
                Change::Delete => 0,
                Change::Program(program) => 1 + 8 + 4 + program.code.len(),
                Change::Patch(patch) => {
                    let changes =
                        patch.changes.iter().map(|(name, change)| 4 + name.len() + field_change_bytes(change));
                    let condition = patch.condition.as_ref().map_or(0, condition_bytes);
                    mode_bytes(&patch.mode) + 1 + 4 + changes.sum::<usize>() + condition
                }
            };
            key + options + write_bytes(&WriteMode::Blind) + 1 + change
        }
        Request::Group(group) => {
            let operation = 2 + group.operation.as_ref().map_or(0, |id| id.as_bytes().len());
            let watch = group.watch.map_or(0, |watch| if watch == Watch::Start { 1 } else { 1 + 8 });
            key + options + watch + operation + 4 + group.requests.iter().map(request_bytes).sum::<usize>()
        }
        Request::Siblings(_) => key,
        Request::Changes(changes) => 2 + changes.prefix.len() + 2 + changes.cursor.len() + options,
        Request::ListKeys(keys) => {
            let after = keys.after.as_ref().map_or(0, |after| after.as_bytes().len());
            let range = &keys.range;
            let bounds = if range.is_default() { 0 } else { 2 + range.start().len() + 2 + range.end().len() + 1 };
            2 + 2 + keys.prefix.len() + 2 + after + 2 + bounds + options
        }
    }
}

#[inline]
fn mode_bytes(mode: &WriteMode) -> usize {
    1 + match mode {
        WriteMode::Revision(_) => 8,
        _ => mode.context().map_or(0, |context| 4 + context.len()),
    }
}

fn field_change_bytes(change: &FieldChange) -> usize {
    change.bytes() + if let FieldChange::Set(_) = change { 1 + 4 } else { 1 }
}

/// Encodes the kind and the body of a request.
pub fn put_request(out: &mut BytesMut, request: &Request) {
    match request {
        Request::Get(get) => {
            out.put_u8(GET);
            put_key(out, &get.key);
            put_options(out, get.options, flag(get.after.is_some(), AFTER));
            if let Some(after) = &get.after {
                put_bytes32(out, after);
            }
        }
        Request::Put(put) => {
            out.put_u8(PUT);
            put_key(out, &put.key);
            put_write_options(out, put.options);
            put_write_mode(out, &put.mode);
            put_operation(out, put.operation.as_ref());
            put_bytes32(out, put.value.as_bytes());
        }
        Request::Delete(delete) => {
            out.put_u8(DELETE);
            put_key(out, &delete.key);
            put_write_options(out, delete.options);
            put_write_mode(out, &delete.mode);
            put_operation(out, delete.operation.as_ref());
        }
        Request::Patch(patch) => {
            out.put_u8(PATCH);
            put_key(out, &patch.key);
            put_write_options(out, patch.options);
            put_variant(out, &PATCH_FLAGS, (patch.is_restore, patch.ttl));
            *out.last_mut().expect("the flags were just written") |=
                flag(patch.is_lookup, LOOKUP) | flag(patch.copy.is_some(), COPY);
            put_operation(out, patch.operation.as_ref());
            put_list(out, patch.changes.iter(), |out, (name, change)| {
                put_bytes16(out, name.as_bytes());
                put_field_change(out, change);
            });
            if let Some(copy) = &patch.copy {
                put_bytes32(out, &copy.context);
                put_list(out, copy.values.iter(), put_saved_value);
            }
        }
        Request::Edit(edit) => {
            out.put_u8(EDIT);
            put_key(out, &edit.key);
            put_options(out, edit.options, 0);
            out.put_u8(edit.returns_previous.into());
            put_operation(out, edit.operation.as_ref());
            put_change(out, &edit.change);
        }
        Request::Group(group) => {
            out.put_u8(if group.is_pipeline { PIPELINE } else { GROUP });
            put_key(out, &group.key);
            put_options(out, group.options, flag(group.watch.is_some(), WATCH));
            if let Some(watch) = group.watch {
                put_watch(out, watch);
            }
            put_operation(out, group.operation.as_ref());
            put_list(out, group.requests.iter(), put_request);
        }
        Request::Siblings(key) => {
            out.put_u8(SIBLINGS);
            put_key(out, key);
        }
        Request::ListKeys(keys) => {
            out.put_u8(if keys.range.is_default() { KEYS } else { RANGE });
            put_listing(out, keys.partition, &keys.prefix, keys.after.as_ref(), keys.limit);
            put_range(out, &keys.range);
            put_options(out, keys.options, flag(keys.with_values, VALUES));
        }
        Request::Changes(changes) => {
            out.put_u8(CHANGES);
            put_bytes16(out, &changes.prefix);
            put_bytes16(out, changes.cursor.as_bytes());
            put_options(out, changes.options, 0);
        }
    }
}

/// Decodes a client request. Small fields are copied, so they do not pin the receive buffer ([`Reader::to_bytes`]).
///
/// # Errors
/// [`DecodeError`](super::DecodeError) if the body is malformed. The framing is still intact, so the node can respond
/// with an error and read the next frame.
pub fn decode_request(mut frame: Frame<'_>) -> Result<ClientRequest> {
    let body = &mut frame.body;
    let message = match frame.kind {
        BATCH => ClientRequest::Batch(body.list("batch", MAX_BATCH_KEYS, MIN_REQUEST_BYTES, get_batched)?),
        PING => ClientRequest::Ping,
        INFO => ClientRequest::Info,
        ANNOUNCE_BACKUP => ClientRequest::AnnounceBackup,
        ANNOUNCE_DELETE => ClientRequest::AnnounceDelete { prefix_bytes: body.u16("prefix length")? },
        kind @ (RING | RING_WITH_REGIONS) => {
            ClientRequest::Ring { known: get_layout_id(body)?, wants_regions: kind == RING_WITH_REGIONS }
        }
        GROUP => return Err(unknown_tag("request kind", GROUP)),
        PIPELINE => ClientRequest::Single(get_pipeline(body, get_pipelined_by_client)?),
        kind => ClientRequest::Single(get_request(body, kind)?),
    };
    if matches!(&message, ClientRequest::Single(request) if request.programs().next().is_some()) {
        return Err(unknown_tag("change", PROGRAM));
    }
    body.finish()?;
    Ok(message)
}

fn get_batched(from: &mut Reader) -> Result<Request> {
    match from.u8("kind in a batch")? {
        kind @ (GET | PUT | PATCH) => get_request(from, kind),
        tag => Err(unknown_tag("kind in a batch", tag)),
    }
}

fn get_grouped(from: &mut Reader) -> Result<Request> {
    match from.u8("kind in a group")? {
        kind @ (GET | PUT | EDIT) => get_request(from, kind),
        tag => Err(unknown_tag("kind in a group", tag)),
    }
}

fn get_pipeline(from: &mut Reader, get_part: fn(&mut Reader) -> Result<Request>) -> Result<Request> {
    let (key, (options, _), operation) = (from.key()?, get_options(from, 0)?, from.operation()?);
    let requests = from.list("pipeline", MAX_BATCH_KEYS, MIN_REQUEST_BYTES, get_part)?;
    Ok(Request::Group(Group { options, operation, ..Group::pipeline(key, requests) }))
}

fn get_pipelined_by_client(from: &mut Reader) -> Result<Request> {
    match from.u8("kind in a pipeline")? {
        kind @ (GET | PUT | DELETE | EDIT) => get_request(from, kind),
        tag => Err(unknown_tag("kind in a pipeline", tag)),
    }
}

fn get_pipelined(from: &mut Reader) -> Result<Request> {
    match from.u8("kind in a pipeline")? {
        kind @ (GET | PUT | DELETE | EDIT | GROUP) => get_request(from, kind),
        tag => Err(unknown_tag("kind in a pipeline", tag)),
    }
}

/// Decodes the body of a request of the given `kind`.
pub fn get_request(from: &mut Reader, kind: u8) -> Result<Request> {
    Ok(match kind {
        GET => {
            let key = from.key()?;
            let (options, flags) = get_options(from, AFTER)?;
            let after = if flags & AFTER == 0 { None } else { Some(from.context()?) };
            Request::Get(Get { key, options, after })
        }
        PUT => Request::Put(Put {
            key: from.key()?,
            options: get_write_options(from)?,
            mode: get_write_mode(from)?,
            operation: from.operation()?,
            value: from.value()?,
        }),
        DELETE => Request::Delete(Delete {
            key: from.key()?,
            options: get_write_options(from)?,
            mode: get_write_mode(from)?,
            operation: from.operation()?,
        }),
        PATCH => {
            let (key, options) = (from.key()?, get_write_options(from)?);
            let flags = from.u8("patch flags")?;
            let variant = PATCH_FLAGS.get(usize::from(flags & !(LOOKUP | SEEKS_MAJORITY | COPY)));
            let &(is_restore, ttl) = variant.ok_or_else(|| unknown_tag("patch flags", flags))?;
            let operation = from.operation()?;
            let changes = from.list("fields of a patch", MAX_FIELDS, 3, |from| {
                Ok((from.str("field name", MAX_FIELD_NAME_BYTES)?.into(), get_field_change(from)?))
            })?;
            let is_lookup = flags & LOOKUP != 0;
            let copy = if flags & COPY == 0 { None } else { Some(Box::new(get_copy(from)?)) };
            Request::Patch(Patch { key, changes, copy, ttl, is_restore, is_lookup, operation, options })
        }
        EDIT => Request::Edit(Edit {
            key: from.key()?,
            options: get_options(from, 0)?.0,
            returns_previous: from.flag("edit flags")?,
            operation: from.operation()?,
            change: get_change(from)?,
        }),
        SIBLINGS => Request::Siblings(from.key()?),
        PIPELINE => get_pipeline(from, get_pipelined)?,
        GROUP => {
            let key = from.key()?;
            let (options, flags) = get_options(from, WATCH)?;
            Request::Group(Group {
                key,
                options,
                is_pipeline: false,
                watch: if flags & WATCH == 0 { None } else { Some(get_watch(from)?) },
                operation: from.operation()?,
                requests: from.list("group", MAX_GROUP_REQUESTS, MIN_REQUEST_BYTES, get_grouped)?,
            })
        }
        KEYS | RANGE => {
            let (partition, prefix, after, limit) = get_listing(from)?;
            let range = if kind == RANGE { get_range(from)? } else { KeyRange::default() };
            let (options, flags) = get_options(from, VALUES)?;
            let with_values = flags & VALUES != 0;
            Request::ListKeys(ListKeys { partition, prefix, range, after, limit, with_values, options })
        }
        CHANGES => Request::Changes(ListChanges {
            prefix: Bytes::copy_from_slice(from.bytes16("prefix", MAX_KEY_BYTES)?),
            cursor: from.text("cursor", MAX_CURSOR_BYTES)?,
            options: get_options(from, 0)?.0,
        }),
        _ => return Err(unknown_tag("request kind", kind)),
    })
}

/// Encodes the partition, prefix, cursor and limit of a listing.
pub fn put_listing(out: &mut BytesMut, partition: Partition, prefix: &[u8], after: Option<&Key>, limit: u16) {
    out.put_u16_le(partition.0);
    put_bytes16(out, prefix);
    put_key_or_none(out, after);
    out.put_u16_le(limit);
}

/// Decodes the partition, prefix, cursor and limit of a listing.
pub fn get_listing(from: &mut Reader) -> Result<(Partition, Bytes, Option<Key>, u16)> {
    let partition = from.partition()?;
    let prefix = from.bytes16("prefix", MAX_KEY_BYTES)?;
    Ok((partition, from.to_bytes(prefix), from.key_or_none()?, from.u16("limit")?))
}

/// Encodes the bounds and the direction of a listing, or nothing if they are the default.
pub fn put_range(out: &mut BytesMut, range: &KeyRange) {
    if !range.is_default() {
        put_bytes16(out, range.start());
        put_bytes16(out, range.end());
        out.put_u8(range.is_reverse().into());
    }
}

/// Decodes the bounds and the direction of a listing.
pub fn get_range(from: &mut Reader) -> Result<KeyRange> {
    let start = Bytes::copy_from_slice(from.bytes16("start", MAX_KEY_BYTES)?);
    let end = Bytes::copy_from_slice(from.bytes16("end", MAX_KEY_BYTES)?);
    Ok(KeyRange::new(start, end, from.flag("range flags")?))
}

/// Encodes request options. `extra_flags` announce fields that follow the options.
fn put_options(out: &mut BytesMut, options: RequestOptions, extra_flags: u8) {
    let (expiry, time) = match options.expiry {
        None => (0, None),
        Some(Expiry::After(ms)) => (TTL, Some(ms)),
        Some(Expiry::At(time)) => (EXPIRY, Some(time.0)),
    };
    out.put_u8(options.quorum);
    out.put_u8(
        flag(options.strict, STRICT)
            | flag(options.retry, RETRY)
            | flag(options.max_staleness_ms.is_some(), STALENESS)
            | flag(options.send_time.is_some(), SEND_TIME)
            | flag(options.replica_names, NAMES)
            | expiry
            | extra_flags,
    );
    out.put_u32_le(options.timeout_ms);
    if let Some(max_staleness_ms) = options.max_staleness_ms {
        out.put_u32_le(max_staleness_ms);
    }
    if let Some(time) = time {
        out.put_u64_le(time);
    }
    if let Some(SendTime { sent_at_ms, max_delay_ms }) = options.send_time {
        out.put_u32_le(sent_at_ms);
        out.put_u16_le(max_delay_ms);
    }
}

/// Decodes the options of a request, and returns which of `extra_flags` are set.
#[inline(always)]
fn get_options(from: &mut Reader, extra_flags: u8) -> Result<(RequestOptions, u8)> {
    let quorum = from.u8("quorum")?;
    let known = STRICT | RETRY | STALENESS | TTL | EXPIRY | SEND_TIME | NAMES | extra_flags;
    let flags = from.flags("option flags", known)?;
    if flags & TTL != 0 && flags & EXPIRY != 0 {
        return Err(unknown_tag("option flags", flags));
    }
    let options = RequestOptions {
        quorum,
        strict: flags & STRICT != 0,
        retry: flags & RETRY != 0,
        age_ms: 0,
        replica_names: flags & NAMES != 0,
        may_omit_values: false,
        timeout_ms: from.u32("timeout")?,
        max_staleness_ms: if flags & STALENESS == 0 { None } else { Some(from.u32("staleness")?) },
        expiry: match flags & (TTL | EXPIRY) {
            0 => None,
            TTL => Some(Expiry::After(from.u64("time to live")?)),
            _ => Some(Expiry::At(WallTime(from.u64("expires at")?))),
        },
        send_time: match flags & SEND_TIME {
            0 => None,
            _ => Some(SendTime { sent_at_ms: from.u32("send time")?, max_delay_ms: from.u16("maximum delay")? }),
        },
    };
    Ok((options, flags & extra_flags))
}

#[inline(always)]
fn put_write_options(out: &mut BytesMut, options: RequestOptions) {
    put_options(out, options, flag(options.age_ms > 0, AGE));
    if options.age_ms > 0 {
        out.put_u32_le(options.age_ms);
    }
}

#[inline(always)]
fn get_write_options(from: &mut Reader) -> Result<RequestOptions> {
    let (options, flags) = get_options(from, AGE)?;
    Ok(RequestOptions { age_ms: if flags & AGE == 0 { 0 } else { from.u32("age")? }, ..options })
}

#[inline(always)]
fn put_write_mode(out: &mut BytesMut, mode: &WriteMode) {
    out.put_u8(match mode {
        WriteMode::Blind => 0,
        WriteMode::Sibling => 1,
        WriteMode::Context(_) => 2,
        WriteMode::Unchanged(_) => 3,
        WriteMode::Absent => 4,
        WriteMode::Revision(_) => 5,
        WriteMode::WaitUntilAbsent => 6,
        WriteMode::Present => 8,
    });
    if let Some(context) = mode.context() {
        put_bytes32(out, context);
    } else if let WriteMode::Revision(revision) = mode {
        out.put_u64_le(*revision);
    }
}

#[inline(always)]
fn get_write_mode(from: &mut Reader) -> Result<WriteMode> {
    match from.u8("write mode")? {
        0 => Ok(WriteMode::Blind),
        1 => Ok(WriteMode::Sibling),
        2 => Ok(WriteMode::Context(from.context()?)),
        3 => Ok(WriteMode::Unchanged(from.context()?)),
        4 => Ok(WriteMode::Absent),
        5 => Ok(WriteMode::Revision(from.u64("revision")?)),
        6 => Ok(WriteMode::WaitUntilAbsent),
        8 => Ok(WriteMode::Present),
        tag => Err(unknown_tag("write mode", tag)),
    }
}

fn put_field_change(out: &mut BytesMut, change: &FieldChange) {
    match change {
        FieldChange::Set(value) => {
            out.put_u8(0);
            put_bytes32(out, value.as_bytes());
        }
        FieldChange::Remove => out.put_u8(1),
        FieldChange::Add(amount) => {
            out.put_u8(2);
            out.put_i64_le(*amount);
        }
    }
}

fn get_field_change(from: &mut Reader) -> Result<FieldChange> {
    Ok(match from.u8("field change")? {
        0 => FieldChange::Set(from.value()?),
        1 => FieldChange::Remove,
        2 => FieldChange::Add(from.u64("amount")?.cast_signed()),
        tag => return Err(unknown_tag("field change", tag)),
    })
}

fn put_saved_value(out: &mut BytesMut, SavedValue { field, value, expires_at }: &SavedValue) {
    put_field(out, field.as_ref());
    out.put_u64_le(expires_at.map_or(0, |time| time.0.max(1)));
    put_bytes32(out, value.as_bytes());
}

fn get_copy(from: &mut Reader) -> Result<KeyCopy> {
    let context = from.context()?;
    let values = from.list("values of a copy", MAX_RESTORED_SIBLINGS + MAX_RESTORED_FIELDS, 1 + 8 + 4, |from| {
        let field = get_field(from)?;
        let expires_at = Some(WallTime(from.u64("expires at")?)).filter(|time| time.0 != 0);
        Ok(SavedValue { field, value: from.value()?, expires_at })
    })?;
    Ok(KeyCopy { context, values })
}

fn put_watch(out: &mut BytesMut, watch: Watch) {
    match watch {
        Watch::Start => out.put_u8(0),
        Watch::Check(revision) => {
            out.put_u8(1);
            out.put_u64_le(revision);
        }
    }
}

fn get_watch(from: &mut Reader) -> Result<Watch> {
    match from.u8("watch")? {
        0 => Ok(Watch::Start),
        1 => Ok(Watch::Check(from.u64("revision")?)),
        tag => Err(unknown_tag("watch", tag)),
    }
}

/// The tag of [`Change::Program`].
const PROGRAM: u8 = 4;

// The variants in the order of their tags.
const SET_CONDITIONS: [SetCondition; 3] = [SetCondition::Always, SetCondition::IfAbsent, SetCondition::IfPresent];
const PROGRAM_EFFECTS: [ProgramEffect; 3] = [ProgramEffect::Read, ProgramEffect::Delete, ProgramEffect::Write];

fn put_change(out: &mut BytesMut, change: &Change) {
    match change {
        Change::Touch(condition) => out.put_slice(&[0, *condition as u8]),
        Change::Add(amount) => {
            out.put_u8(1);
            out.put_i64_le(*amount);
        }
        Change::Set { value, condition, keeps_expiry } => {
            out.put_slice(&[2, *condition as u8, u8::from(*keeps_expiry)]);
            put_bytes32(out, value.as_bytes());
        }
        Change::Delete => out.put_u8(3),
        Change::Program(program) => {
            out.put_slice(&[PROGRAM, program.effect as u8]);
            out.put_u64_le(program.tenant);
            put_bytes32(out, &program.code);
        }
        Change::Patch(patch) => {
            out.put_u8(5);
            put_write_mode(out, &patch.mode);
            out.put_u8(
                flag(patch.clears_ttl, CLEARS_TTL)
                    | flag(patch.replaces, REPLACES)
                    | flag(patch.condition.is_some(), HAS_CONDITION)
                    | flag(patch.returns_counts, RETURNS_COUNTS),
            );
            put_list(out, patch.changes.iter(), |out, (name, change)| {
                put_bytes32(out, name);
                put_field_change(out, change);
            });
            if let Some(condition) = &patch.condition {
                put_condition(out, condition);
            }
        }
    }
}

fn get_change(from: &mut Reader) -> Result<Change> {
    Ok(match from.u8("change")? {
        0 => Change::Touch(match from.u8("condition")? {
            0 => TouchCondition::Always,
            1 => TouchCondition::IfPersistent,
            2 => TouchCondition::IfExpiring,
            3 => TouchCondition::IfLater,
            4 => TouchCondition::IfEarlier,
            5 => TouchCondition::IfExpiringAndEarlier,
            tag => return Err(unknown_tag("condition", tag)),
        }),
        1 => Change::Add(from.u64("amount")?.cast_signed()),
        2 => {
            let condition = from.variant("condition", &SET_CONDITIONS)?;
            Change::Set { condition, keeps_expiry: from.flag("set flags")?, value: from.value()? }
        }
        3 => Change::Delete,
        PROGRAM => {
            let effect = from.variant("effect", &PROGRAM_EFFECTS)?;
            let tenant = from.u64("tenant")?;
            let code = from.bytes32("code", MAX_REQUEST_FRAME_BYTES)?;
            Change::Program(Box::new(Program { code: from.to_bytes(code), effect, tenant }))
        }
        5 => Change::Patch(Box::new(get_hash_patch(from)?)),
        tag => return Err(unknown_tag("change", tag)),
    })
}

fn get_hash_patch(from: &mut Reader) -> Result<HashPatch> {
    let mode = get_write_mode(from)?;
    let flags = from.flags("patch flags", CLEARS_TTL | REPLACES | HAS_CONDITION | RETURNS_COUNTS)?;
    Ok(HashPatch {
        mode,
        clears_ttl: flags & CLEARS_TTL != 0,
        replaces: flags & REPLACES != 0,
        returns_counts: flags & RETURNS_COUNTS != 0,
        changes: from.list("fields of a patch", MAX_HASH_FIELDS, 4 + 1, |from| {
            Ok((from.bytes32("field name", MAX_VALUE_BYTES)?.into(), get_field_change(from)?))
        })?,
        condition: if flags & HAS_CONDITION == 0 { None } else { Some(get_condition(from)?) },
    })
}
