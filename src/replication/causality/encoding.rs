//! The format of a key's versions, which is the same in the write-ahead log, in the LSM tree and on the network.
//!
//! ```text
//! varint   = a u64 in 1 to 10 bytes (LEB128)
//! dot      = actor u64, counter varint
//! history  = count varint, ranges (actor u64, after varint, length varint);
//!            count varint, replaced operations (operation u64, logical time varint)
//! version  = dot, flags u8, written_at varint, logical time varint, [expires_at varint],
//!            [id length u16, operation id, digest u64], [count u8, replaced operations (u64 each)],
//!            [replicas read u8], [register], [field], [length varint, value]
//!            flags: 1 value, 2 expiry, 4 operation, 8 written by a retry, 16 replaced operations, 32 register,
//!                   64 replicas read, 128 field
//! field    = 1 u8 (a value) or 2 u8 (an old counter), name length u16, name
//!          | 3 u8 (a removed old counter), name length u16, name, length varint, entries
//!          | 4 u8 (the key's lifetime), since varint, until varint
//!          | 5 u8 (a sum), name length u16, name, start varint, written_at minus started at varint, total
//!            For a base, both numbers are 0.
//!          | 6 u8, removals
//!          | 7 u8 (a lifetime with floors), since varint, until varint, floors; further kinds can extend the format
//! total    = an i128 in 1 to 19 bytes (zigzag, then LEB128)
//! removals = floors; count varint, TTLs (before varint, since varint, until varint)
//! floors   = count varint, actors in order (actor u64, count varint, each floor in order)
//! floor    = start minus that of the actor's previous floor varint, through minus start varint, total
//! versions = varint (twice the number of versions, plus 1 if a history follows), [history], versions in dot order
//!            An omitted history consists of exactly these versions and all lower dots of their actors.
//! head     = versions with empty values, total length of the omitted values varint; only in the LSM tree
//!
//! ballot   = epoch varint, count varint, proposer u64
//! register = ballot, revision u64, forgotten varint, flags u8 (1 voter), [voter u64], count varint,
//!            results in writer order
//! result   = writer u64, number u64, digest u64, decided_at u64, verdict u8, revision u64,
//!            expires_at varint (0 for never), sum varint, flags u8 (1 previous, 2 fields),
//!            [length varint, previous value], [length varint, fields]
//! acceptor = promised ballot, floor revision varint, floor operation varint
//!
//! replacements = count u32, entries (operation u64, logical time u64, actor u64, counter u64)
//! ```

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use sloop_wire::codec::{
    DOT_BYTES, Reader, Result, UNLIMITED, flag, get_dot, put_bytes16, put_list, put_option, put_u64s, put_variant,
    put_varint, unknown_tag,
};
use sloop_wire::limits::{MAX_FIELD_NAME_BYTES, MAX_OPERATION_ID_BYTES, MAX_VALUE_BYTES};
use sloop_wire::message::EditError;
use sloop_wire::types::{ActorId, Dot, NodeId, OperationId, Value, WallTime};
use smallvec::SmallVec;

use crate::causality::{
    AcceptorRecord, Ballot, CausalHistory, CounterFloor, DotRange, Floor, KeyTtl, Kind, Operation, OperationHash,
    OperationResult, Register, Removals, RemovedTtl, ReplacedRetry, Replacement, Sum, Verdict, Version, VersionExtras,
    VersionSet,
};
use crate::limits::{MAX_HINT_OPERATIONS, MAX_REPLACED_OPERATIONS};

const HAS_VALUE: u8 = 1;
const HAS_EXPIRY: u8 = 2;
const HAS_OPERATION: u8 = 4;
const IS_RETRY: u8 = 8;
const HAS_REPLACED: u8 = 16;
const HAS_REGISTER: u8 = 32;
const HAS_REPLICAS_READ: u8 = 64;
const HAS_FIELD: u8 = 128;

// The flags of a result.
const HAS_PREVIOUS: u8 = 1;
const HAS_REPLY_FIELDS: u8 = 2;

// The kinds of fields.
const VALUE: u8 = 1;
const COUNTER: u8 = 2;
const REMOVED_COUNTER: u8 = 3;
const KEY_TTL: u8 = 4;
const SUM: u8 = 5;
const REMOVALS: u8 = 6;
const KEY_TTL_WITH_FLOORS: u8 = 7;

/// The start of a sum that is a [base](Kind::Base). No dot has this counter.
const BASE_START: u64 = 0;

const VERDICTS: [Verdict; 10] = [
    Verdict::Written,
    Verdict::Deleted,
    Verdict::Rejected,
    Verdict::Failed(EditError::NotAnInteger),
    Verdict::Failed(EditError::Overflow),
    Verdict::Lost,
    Verdict::Failed(EditError::NotAHash),
    Verdict::Failed(EditError::FieldNotAnInteger),
    Verdict::Failed(EditError::TooManyFields),
    Verdict::Failed(EditError::TooLarge),
];

const MIN_RANGE_BYTES: usize = 8 + 1 + 1;
const MIN_REPLACED_BYTES: usize = 8 + 1;
const MIN_RESULT_BYTES: usize = 5 * 8 + 4;
const MIN_VERSION_BYTES: usize = 8 + 1 + 1 + 1 + 1;

/// Encodes the versions of a key into a new buffer.
pub fn encode_versions(versions: &VersionSet) -> Bytes {
    let mut out = BytesMut::with_capacity(versions.bytes() + 32);
    put_versions(&mut out, versions);
    out.freeze()
}

/// Decodes the versions of a key, which must take up all of `bytes`.
///
/// # Errors
/// As [`get_versions`], and if bytes are left over.
#[inline]
pub fn decode_versions(bytes: &[u8]) -> Result<VersionSet> {
    let mut reader = Reader::new(bytes);
    let versions = get_versions(&mut reader)?;
    reader.finish()?;
    Ok(versions)
}

/// Encodes the [head](VersionSet::head) of a key's versions.
pub fn encode_head(versions: &VersionSet) -> Vec<u8> {
    let mut out = Vec::new();
    put_versions(&mut out, &versions.with_empty_values());
    put_varint(&mut out, versions.head().omitted_bytes() as u64);
    out
}

/// Decodes the result of either [`encode_versions`] or [`encode_head`].
///
/// # Errors
/// As [`decode_versions`].
#[inline]
pub fn decode_versions_or_head(bytes: &[u8]) -> Result<VersionSet> {
    let mut reader = Reader::new(bytes);
    let versions = get_versions(&mut reader)?;
    if reader.remaining() == 0 {
        return Ok(versions);
    }
    let omitted_bytes = reader.varint("omitted bytes")?;
    reader.finish()?;
    Ok(versions.into_head(omitted_bytes.min(u32::MAX.into()) as usize))
}

/// Appends the versions of a key to `out`.
///
/// # Panics
/// If `versions` is a head, whose values would be decoded as empty.
pub fn put_versions(out: &mut impl BufMut, versions: &VersionSet) {
    assert!(!versions.is_head(), "a head is never stored or sent in place of its values");
    let history = versions.history();
    let versions = versions.as_slice();
    let is_implied = history.replaced().is_empty() && history.ranges().iter().copied().eq(implied_ranges(versions));
    put_varint(out, 2 * versions.len() as u64 + u64::from(!is_implied));
    if !is_implied {
        put_history(out, history);
    }
    for version in versions {
        put_version(out, version);
    }
}

/// Returns the causal history that these versions usually have: their own dots, and all lower dots of their actors.
fn implied_ranges(versions: &[Version]) -> impl Iterator<Item = DotRange> {
    versions.iter().map(|version| DotRange::up_to(version.dot))
}

/// Decodes the versions of a key.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is truncated, or violates an invariant of
/// [`VersionSet`].
pub fn get_versions(from: &mut Reader) -> Result<VersionSet> {
    let header = from.varint("versions")?;
    let is_implied = header % 2 == 0;
    let mut history = CausalHistory::default();
    if !is_implied {
        get_history(from, &mut history)?;
    }
    let count = from.checked_count("versions", header / 2, UNLIMITED, MIN_VERSION_BYTES)?;
    let mut versions: SmallVec<Version, 1> = SmallVec::with_capacity(count);
    for _ in 0..count {
        versions.push(get_version(from)?);
    }
    if is_implied {
        for range in implied_ranges(&versions) {
            history.insert(range);
        }
    }
    Ok(VersionSet::new(history, versions)?)
}

/// Encodes a list of replaced operations.
pub fn put_replacements(out: &mut impl BufMut, replaced: &[Replacement]) {
    put_list(out, replaced.iter(), |out, Replacement { operation, logical_time, by }| {
        put_u64s(out, &[operation.0, *logical_time, by.actor.0, by.counter]);
    });
}

/// Decodes a list of replaced operations.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the list is truncated, or longer than [`MAX_HINT_OPERATIONS`].
pub fn get_replacements(from: &mut Reader) -> Result<Vec<Replacement>> {
    from.list("replaced operations", MAX_HINT_OPERATIONS, 16 + DOT_BYTES, |from| {
        let operation = OperationHash(from.u64("replaced operation")?);
        Ok(Replacement { operation, logical_time: from.u64("logical time")?, by: get_dot(from)? })
    })
}

fn put_version(out: &mut impl BufMut, version: &Version) {
    let Version { dot, value, written_at, logical_time, extras } = version;
    out.put_u64_le(dot.actor.0);
    put_varint(out, dot.counter);
    let flags = extras.as_deref().map_or(0, |extras| {
        let VersionExtras { expires_at, operation, is_retry, replicas_read, replaced, kind } = extras;
        flag(expires_at.is_some(), HAS_EXPIRY)
            | flag(operation.is_some(), HAS_OPERATION)
            | flag(*is_retry, IS_RETRY)
            | flag(!replaced.is_empty(), HAS_REPLACED)
            | flag(matches!(kind, Kind::Register(_)), HAS_REGISTER)
            | flag(*replicas_read > 0, HAS_REPLICAS_READ)
            | flag(version.is_of_fields(), HAS_FIELD)
    });
    out.put_u8(flag(value.is_some(), HAS_VALUE) | flags);
    put_varint(out, written_at.0);
    put_varint(out, *logical_time);
    if let Some(extras) = extras {
        put_extras(out, extras, *written_at);
    }
    if let Some(value) = value {
        put_value(out, value);
    }
}

#[inline(always)]
fn put_value(out: &mut impl BufMut, value: &Value) {
    put_varint(out, value.len() as u64);
    out.put_slice(value.as_bytes());
}

fn put_extras(out: &mut impl BufMut, extras: &VersionExtras, written_at: WallTime) {
    let VersionExtras { expires_at, operation, replaced, replicas_read, kind, .. } = extras;
    if let Some(expires_at) = expires_at {
        put_varint(out, expires_at.0);
    }
    if let Some(Operation { id, digest, .. }) = operation {
        put_bytes16(out, id.as_bytes());
        out.put_u64_le(*digest);
    }
    if !replaced.is_empty() {
        out.put_u8(u8::try_from(replaced.len()).expect("a version replaces at most 255 operations"));
        for operation in replaced {
            out.put_u64_le(operation.0);
        }
    }
    if *replicas_read > 0 {
        out.put_u8(*replicas_read);
    }
    put_kind(out, kind, written_at);
}

fn put_kind(out: &mut impl BufMut, kind: &Kind, written_at: WallTime) {
    match kind {
        Kind::Plain => {}
        Kind::Register(register) => put_register(out, register),
        Kind::Field(name) => put_name(out, VALUE, name),
        Kind::Sum(name, sum) => put_sum(out, name, sum, written_at),
        Kind::Base(name, count) => {
            put_sum(out, name, &Sum { start: BASE_START, started_at: written_at, total: (*count).into() }, written_at);
        }
        Kind::KeyTtl(KeyTtl { since, until }, floors) => {
            out.put_u8(if floors.is_empty() { KEY_TTL } else { KEY_TTL_WITH_FLOORS });
            put_varint(out, since.0);
            put_varint(out, until.0);
            if !floors.is_empty() {
                put_floors(out, floors);
            }
        }
        Kind::Removals(removals) => {
            out.put_u8(REMOVALS);
            put_removals(out, removals);
        }
        Kind::OldCounter(name) => put_name(out, COUNTER, name),
        Kind::RemovedOldCounter(name, entries) => {
            put_name(out, REMOVED_COUNTER, name);
            put_value(out, entries);
        }
    }
}

fn put_name(out: &mut impl BufMut, tag: u8, name: &str) {
    out.put_u8(tag);
    put_bytes16(out, name.as_bytes());
}

fn put_sum(out: &mut impl BufMut, name: &str, sum: &Sum, written_at: WallTime) {
    put_name(out, SUM, name);
    put_varint(out, sum.start);
    put_varint(out, written_at.0.wrapping_sub(sum.started_at.0));
    put_total(out, sum.total);
}

fn put_floors(out: &mut impl BufMut, floors: &[CounterFloor]) {
    let actors = floors.chunk_by(|left, right| left.actor == right.actor);
    put_varint(out, actors.clone().count() as u64);
    for floors in actors {
        out.put_u64_le(floors[0].actor.0);
        put_varint(out, floors.len() as u64);
        let mut previous = 0;
        for &CounterFloor { start, through, total, .. } in floors {
            put_varint(out, start - previous);
            put_varint(out, through.wrapping_sub(start));
            put_total(out, total);
            previous = start;
        }
    }
}

pub(super) fn put_removals(out: &mut impl BufMut, removals: &Removals) {
    put_floors(out, removals.floors());
    put_varint(out, removals.ttls().len() as u64);
    for RemovedTtl { before, lifetime } in removals.ttls() {
        for number in [*before, lifetime.since.0, lifetime.until.0] {
            put_varint(out, number);
        }
    }
}

fn get_floors(from: &mut Reader) -> Result<Vec<CounterFloor>> {
    let mut floors = Vec::new();
    for _ in 0..from.varint_count("actors", UNLIMITED, 8 + 1)? {
        let actor = ActorId(from.u64("actor")?);
        let mut start = 0_u64;
        for _ in 0..from.varint_count("floors", UNLIMITED, 3)? {
            start = start.wrapping_add(from.varint("start")?);
            let through = start.wrapping_add(from.varint("through")?);
            floors.push(CounterFloor { actor, start, through, total: get_total(from)? });
        }
    }
    Ok(floors)
}

pub(super) fn get_removals(from: &mut Reader) -> Result<Removals> {
    let floors = get_floors(from)?;
    let mut ttls = Vec::new();
    for _ in 0..from.varint_count("TTLs", UNLIMITED, 3)? {
        ttls.push(RemovedTtl { before: from.varint("before")?, lifetime: get_lifetime(from)? });
    }
    Ok(Removals::new(floors, ttls))
}

fn get_lifetime(from: &mut Reader) -> Result<KeyTtl> {
    Ok(KeyTtl { since: WallTime(from.varint("since")?), until: WallTime(from.varint("until")?) })
}

fn put_total(out: &mut impl BufMut, total: i128) {
    let mut rest = ((total << 1) ^ (total >> 127)).cast_unsigned();
    while rest >= 0x80 {
        out.put_u8(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.put_u8(rest as u8);
}

fn get_total(from: &mut Reader) -> Result<i128> {
    let mut zigzag = 0_u128;
    for shift in (0..u128::BITS).step_by(7) {
        let byte = from.u8("total")?;
        zigzag |= u128::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed());
        }
    }
    Err(unknown_tag("length of a total", u128::BITS.div_ceil(7)))
}

fn get_kind(from: &mut Reader, flags: u8, written_at: WallTime) -> Result<Kind> {
    match flags & (HAS_REGISTER | HAS_FIELD) {
        0 => Ok(Kind::Plain),
        HAS_REGISTER => Ok(Kind::Register(Box::new(get_register(from)?))),
        HAS_FIELD => get_field(from, flags & HAS_VALUE != 0, written_at),
        _ => Err(unknown_tag("version flags", flags)),
    }
}

fn get_field(from: &mut Reader, has_value: bool, written_at: WallTime) -> Result<Kind> {
    Ok(match from.u8("kind of field")? {
        VALUE => Kind::Field(get_name(from)?),
        SUM => get_sum(from, written_at)?,
        KEY_TTL if !has_value => Kind::KeyTtl(get_lifetime(from)?, Box::default()),
        KEY_TTL_WITH_FLOORS if !has_value => {
            Kind::KeyTtl(get_lifetime(from)?, Removals::new(get_floors(from)?, Vec::new()).floors.into())
        }
        REMOVALS if !has_value => Kind::Removals(Box::new(get_removals(from)?)),
        COUNTER => Kind::OldCounter(get_name(from)?),
        REMOVED_COUNTER if !has_value => Kind::RemovedOldCounter(get_name(from)?, Box::new(get_value(from)?)),
        tag => return Err(unknown_tag("kind of field", tag)),
    })
}

fn get_name(from: &mut Reader) -> Result<Arc<str>> {
    Ok(from.str("field name", MAX_FIELD_NAME_BYTES)?.into())
}

fn get_sum(from: &mut Reader, written_at: WallTime) -> Result<Kind> {
    let name = get_name(from)?;
    let start = from.varint("start")?;
    let started_at = WallTime(written_at.0.wrapping_sub(from.varint("age of the sum")?));
    let total = get_total(from)?;
    if start == BASE_START {
        let count = i64::try_from(total).map_err(|_| unknown_tag("count of a base", total as u64))?;
        return Ok(Kind::Base(name, count));
    }
    Ok(Kind::Sum(name, Box::new(Sum { start, started_at, total })))
}

/// Encodes a ballot.
pub fn put_ballot(out: &mut impl BufMut, Ballot { epoch, count, proposer }: Ballot) {
    put_varint(out, epoch);
    put_varint(out, count);
    out.put_u64_le(proposer.0);
}

/// Decodes a ballot.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is truncated.
pub fn get_ballot(from: &mut Reader) -> Result<Ballot> {
    Ok(Ballot { epoch: from.varint("epoch")?, count: from.varint("count")?, proposer: ActorId(from.u64("proposer")?) })
}

/// Encodes an acceptor record.
pub fn put_acceptor(out: &mut impl BufMut, AcceptorRecord { promise, floor }: AcceptorRecord) {
    put_ballot(out, promise);
    put_varint(out, floor.revision);
    put_varint(out, floor.operation);
}

/// Decodes an acceptor record.
///
/// # Errors
/// A [`DecodeError`](sloop_wire::codec::DecodeError) if the input is truncated.
pub fn get_acceptor(from: &mut Reader) -> Result<AcceptorRecord> {
    let promise = get_ballot(from)?;
    let floor = Floor { revision: from.varint("floor revision")?, operation: from.varint("floor operation")? };
    Ok(AcceptorRecord { promise, floor })
}

fn put_register(out: &mut impl BufMut, Register { ballot, revision, results, forgotten, voter }: &Register) {
    put_ballot(out, *ballot);
    out.put_u64_le(*revision);
    put_varint(out, *forgotten);
    put_option(out, *voter, |out, voter| out.put_u64_le(voter.0));
    put_varint(out, results.len() as u64);
    for result in results {
        out.put_u64_le(result.writer);
        out.put_u64_le(result.number);
        out.put_u64_le(result.digest);
        out.put_u64_le(result.decided_at.0);
        put_variant(out, &VERDICTS, result.verdict);
        out.put_u64_le(result.revision);
        put_varint(out, result.expires_at.map_or(0, |time| time.0));
        put_varint(out, result.sum.cast_unsigned());
        out.put_u8(flag(result.previous.is_some(), HAS_PREVIOUS) | flag(result.fields.is_some(), HAS_REPLY_FIELDS));
        if let Some(previous) = &result.previous {
            put_value(out, previous);
        }
        if let Some(fields) = &result.fields {
            put_varint(out, fields.len() as u64);
            out.put_slice(fields);
        }
    }
}

fn get_register(from: &mut Reader) -> Result<Register> {
    let ballot = get_ballot(from)?;
    let revision = from.u64("revision")?;
    let forgotten = from.varint("forgotten")?;
    let voter = from.option("voter", |from| from.u64("voter").map(NodeId))?;
    let count = from.varint_count("results", UNLIMITED, MIN_RESULT_BYTES)?;
    let mut results: Vec<OperationResult> = Vec::with_capacity(count);
    for _ in 0..count {
        let writer = from.u64("writer")?;
        if results.last().is_some_and(|last| last.writer >= writer) {
            return Err(unknown_tag("order of the writer", writer));
        }
        let mut result = OperationResult {
            writer,
            number: from.u64("operation number")?,
            digest: from.u64("operation digest")?,
            decided_at: WallTime(from.u64("decided at")?),
            verdict: from.variant("verdict", &VERDICTS)?,
            revision: from.u64("revision")?,
            expires_at: Some(WallTime(from.varint("expires at")?)).filter(|time| time.0 != 0),
            sum: from.varint("sum")?.cast_signed(),
            previous: None,
            fields: None,
        };
        let flags = from.flags("result flags", HAS_PREVIOUS | HAS_REPLY_FIELDS)?;
        if flags & HAS_PREVIOUS != 0 {
            result.previous = Some(get_value(from)?);
        }
        if flags & HAS_REPLY_FIELDS != 0 {
            let length = from.varint_count("fields of a result", MAX_VALUE_BYTES, 1)?;
            result.fields = Some(from.take("fields of a result", length)?.into());
        }
        results.push(result);
    }
    Ok(Register { ballot, revision, results, forgotten, voter })
}

fn get_version(from: &mut Reader) -> Result<Version> {
    let dot = Dot { actor: ActorId(from.u64("actor")?), counter: from.varint("counter")? };
    let flags = from.u8("version flags")?;
    let written_at = WallTime(from.varint("written at")?);
    Ok(Version {
        dot,
        written_at,
        logical_time: from.varint("logical time")?,
        extras: if flags & !HAS_VALUE == 0 { None } else { get_extras(from, flags, written_at)? },
        value: if flags & HAS_VALUE == 0 { None } else { Some(get_value(from)?) },
    })
}

fn get_extras(from: &mut Reader, flags: u8, written_at: WallTime) -> Result<Option<Arc<VersionExtras>>> {
    let expires_at = if flags & HAS_EXPIRY == 0 { None } else { Some(WallTime(from.varint("expires at")?)) };
    let operation = if flags & HAS_OPERATION == 0 { None } else { Some(get_operation(from)?) };
    let count = if flags & HAS_REPLACED == 0 { 0 } else { from.u8("replaced operations")? };
    let mut replaced = SmallVec::new();
    for _ in 0..count {
        replaced.push(OperationHash(from.u64("replaced operation")?));
    }
    let replicas_read = if flags & HAS_REPLICAS_READ == 0 { 0 } else { from.u8("replicas read")? };
    let kind = get_kind(from, flags, written_at)?;
    let is_retry = flags & IS_RETRY != 0;
    Ok(VersionExtras { expires_at, operation, is_retry, replicas_read, replaced, kind }.boxed())
}

fn get_operation(from: &mut Reader) -> Result<Operation> {
    let id = OperationId::new(from.bytes16("operation id", MAX_OPERATION_ID_BYTES)?)?;
    Ok(Operation::new(id, from.u64("operation digest")?))
}

#[inline(always)]
fn get_value(from: &mut Reader) -> Result<Value> {
    let length = from.varint_count("value", MAX_VALUE_BYTES, 1)?;
    if length == 0 {
        return Ok(Value::default());
    }
    let value = from.take("value", length)?;
    Ok(Value::new(from.to_bytes(value))?)
}

pub(crate) fn put_history(out: &mut impl BufMut, history: &CausalHistory) {
    put_varint(out, history.ranges().len() as u64);
    for DotRange { actor, after, through } in history.ranges() {
        out.put_u64_le(actor.0);
        put_varint(out, *after);
        put_varint(out, through - after);
    }
    put_varint(out, history.replaced().len() as u64);
    for ReplacedRetry { operation, logical_time } in history.replaced() {
        out.put_u64_le(operation.0);
        put_varint(out, *logical_time);
    }
}

/// Decodes a causal history into `history`, which must be empty.
pub(crate) fn get_history(from: &mut Reader, history: &mut CausalHistory) -> Result<()> {
    for _ in 0..from.varint_count("ranges", UNLIMITED, MIN_RANGE_BYTES)? {
        let actor = ActorId(from.u64("actor")?);
        let after = from.varint("range start")?;
        history.insert(DotRange { actor, after, through: after.saturating_add(from.varint("range length")?) });
    }
    let count = from.varint_count("replaced operations", MAX_REPLACED_OPERATIONS, MIN_REPLACED_BYTES)?;
    if count > 0 {
        let mut replaced = Vec::with_capacity(count);
        for _ in 0..count {
            let operation = OperationHash(from.u64("operation")?);
            replaced.push(ReplacedRetry { operation, logical_time: from.varint("logical time")? });
        }
        history.mark_replaced(replaced);
    }
    Ok(())
}
