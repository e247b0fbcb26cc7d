//! The causal context (Dynamo, §4.4): the versions of one key that a client has read. Clients receive it as an opaque
//! *context token*, and send it back with their next write.
//!
//! ```text
//! format u8 (1 to 4), cluster u32, key u32, logical_time u64,
//! count u32, and for each: actor u64, after u64, through u64   dots that the client has seen
//! count u32, and for each: operation u64, logical_time u64     replaced operations
//! count u32, and for each: operation u64, is_retry u8          operations of the visible versions
//! count u32, and for each: actor u64, counter u64              awaited dots, from format 2 on
//! removals (encoding.rs), last write varint                    only in format 3; format 4 had no room for them
//! mac u64
//! ```
//! Numbers are little-endian. A write merges its context into the stored history, so a client must not be able to
//! invent one. `mac` is the SipHash-1-3 of the preceding bytes and the whole key, under the cluster's [`ContextKey`].
//! `cluster` and `key` are short fingerprints, which only serve to explain why a token was rejected.

use std::borrow::Cow;
use std::fmt;
use std::hash::Hasher;

use bytes::{Buf, BufMut, Bytes};
use siphasher::sip::SipHasher13;
use sloop_wire::codec::{Reader, put_varint};
use sloop_wire::limits::{MAX_CLOCK_ENTRIES, MAX_CONTEXT_BYTES, MAX_SIBLINGS};
use sloop_wire::message::ContextError;
use sloop_wire::types::{ActorId, Dot, Key, WallTime};
use smallvec::SmallVec;

use super::encoding::{get_removals, put_removals};
use super::{CausalHistory, DotRange, OperationHash, Removals, ReplacedRetry, VersionSet};
use crate::limits::MAX_REPLACED_OPERATIONS;

const FORMAT: u8 = 1;
/// The format of a token with awaited dots.
const FORMAT_WITH_AWAITED: u8 = 2;
/// The formats of a token with [`Removals`], and of one in which they did not fit.
const FORMAT_WITH_REMOVALS: u8 = 3;
const FORMAT_FOR_READS: u8 = 4;
const RANGE_BYTES: usize = 24;
const REPLACED_BYTES: usize = 16;
const VISIBLE_BYTES: usize = 9;
const DOT_BYTES: usize = 16;
const MAC_BYTES: usize = 8;
/// Size of a token without entries, in bytes.
const FIXED_BYTES: usize = 1 + 2 * 4 + 8 + 3 * 4 + MAC_BYTES;

/// Maximum number of ranges and of visible operations in a context token. Merges can grow a key's version set without
/// bound, but its token must still fit in a response.
const MAX_RANGES: usize = 4 * MAX_CLOCK_ENTRIES;
const MAX_VISIBLE: usize = 64 * MAX_SIBLINGS;

const _: () = assert!(
    FIXED_BYTES
        + MAX_RANGES * RANGE_BYTES
        + MAX_REPLACED_OPERATIONS * REPLACED_BYTES
        + MAX_VISIBLE * VISIBLE_BYTES
        + (4 + MAX_CLOCK_ENTRIES * DOT_BYTES)
        <= MAX_CONTEXT_BYTES
);

/// The secret with which the nodes of a cluster authenticate contexts.
///
/// The bootstrap node generates it, and every member stores it in its data directory. It is independent of the cluster
/// secret, so contexts stay valid when the cluster secret is rotated. It is redacted in `Debug` output.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ContextKey {
    secret: [u8; 16],
    /// Identifies the cluster in a context token without revealing the secret.
    fingerprint: u32,
}

impl ContextKey {
    /// Creates a key from 128 bits, which must be random unless the cluster is simulated.
    pub fn new(secret: u128) -> ContextKey {
        let secret = secret.to_le_bytes();
        ContextKey { secret, fingerprint: SipHasher13::new_with_key(&secret).hash(b"cluster") as u32 }
    }

    /// Returns the secret bits, to be stored or sent to another node. Clients must never see them.
    pub fn secret(self) -> u128 {
        u128::from_le_bytes(self.secret)
    }

    /// Computes the MAC of a token. No separator is needed, because the counts in `body` determine where it ends.
    fn mac(self, body: &[u8], key: &Key) -> u64 {
        let (halves, _) = self.secret.as_chunks::<8>();
        let mut hasher = SipHasher13::new_with_keys(u64::from_le_bytes(halves[0]), u64::from_le_bytes(halves[1]));
        hasher.write(body);
        hasher.write(key.as_bytes());
        hasher.finish()
    }
}

impl fmt::Debug for ContextKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ContextKey({:08x})", self.fingerprint)
    }
}

/// The versions of one key that a client has read. A write with this context replaces exactly those versions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Context {
    /// The dots and replaced operations that the client has seen.
    pub(super) history: CausalHistory,
    /// The highest logical time of the versions that the client has read.
    pub(super) logical_time: u64,
    /// The operations that created those versions.
    pub(super) visible: SmallVec<VisibleOperation, 1>,
    /// Dots that a read with the context waits for, but that a write with it does not replace.
    pub(super) awaited: Box<[Dot]>,
    /// What a write with the context leaves in place of the sums and the TTL that were read. `None` if that did not fit
    /// into the token, which then serves only for reads.
    pub(super) removals: Option<Removals>,
    /// The latest timestamp of the versions that were read, if there are removals.
    pub(super) last_write: WallTime,
}

impl Default for Context {
    fn default() -> Context {
        let (history, visible, removals) = (CausalHistory::default(), SmallVec::new(), Some(Removals::default()));
        Context { history, logical_time: 0, visible, awaited: Box::default(), removals, last_write: WallTime(0) }
    }
}

/// The parts that follow the visible operations in a token.
#[derive(Clone, Copy)]
pub(super) enum Extension<'a> {
    None,
    /// The format, the awaited dots, and the encoded removals if the format has them.
    Some(u8, &'a [Dot], &'a [u8]),
}

/// The operation of a version that a client has read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct VisibleOperation {
    pub(super) operation: OperationHash,
    /// Whether a retry created the version, in which case duplicates may exist.
    pub(super) is_retry: bool,
}

impl Context {
    /// Creates a context that covers `history` and has no visible operations.
    pub fn from_history(history: CausalHistory) -> Context {
        Context { history, ..Context::default() }
    }

    /// Creates the context for the reply to a patch, which replaces nothing. A write that covered just the `receipts`
    /// would make a replica that has missed the patch seem to have it.
    pub fn for_patch(receipts: impl IntoIterator<Item = Dot>) -> Context {
        Context { awaited: receipts.into_iter().take(MAX_CLOCK_ENTRIES).collect(), ..Context::default() }
    }

    /// Returns the dots and replaced operations that the client has seen.
    pub fn history(&self) -> &CausalHistory {
        &self.history
    }

    /// Returns what a write with the context leaves in place of the sums and the TTL, unless that did not fit.
    pub fn removals(&self) -> Option<&Removals> {
        self.removals.as_ref()
    }

    /// Returns the dots that a read with this context has to reflect.
    pub fn into_required(mut self) -> CausalHistory {
        for dot in self.awaited {
            self.history.insert(DotRange::single(dot));
        }
        self.history
    }

    /// Returns the encoded size of all entries, in bytes.
    pub fn bytes(&self) -> usize {
        let removals = self.removals.as_ref().map_or(0, Removals::bytes);
        entries_bytes(&self.history, &self.visible) + DOT_BYTES * self.awaited.len() + removals
    }

    /// Returns the history of a write at `logical_time` that replaces everything the client has read.
    pub(super) fn into_history(self, logical_time: u64) -> CausalHistory {
        let retried = self.visible.iter().filter(|visible| visible.is_retry);
        let mut history = self.history;
        history.mark_replaced(retried.map(|visible| ReplacedRetry { operation: visible.operation, logical_time }));
        history
    }

    /// Returns the context for the response to a deduplicated retry. `duplicates` are the dots of the versions that
    /// earlier attempts created, and `logical_time` is the highest logical time among those versions. `duplicates` is
    /// empty if another write has replaced them, and the context then needs [`Context::awaiting_replaced_dots`].
    pub fn for_deduplicated_retry(
        mut self,
        operation: OperationHash,
        logical_time: u64,
        duplicates: impl IntoIterator<Item = Dot>,
    ) -> Context {
        let duplicates: Vec<Dot> = duplicates.into_iter().collect();
        let (removals, last_write) = (self.removals.take(), self.last_write);
        let mut history = self.into_history(logical_time);
        for duplicate in &duplicates {
            history.insert(DotRange::single(*duplicate));
        }
        let history = fit_in_token(&history, duplicates).into_owned();
        let visible = SmallVec::inline([VisibleOperation { operation, is_retry: true }]);
        Context { history, logical_time, visible, awaited: Box::default(), removals, last_write }
    }

    /// Makes reads wait for the last dot of each actor that `versions` has replaced. These stand in for a replaced
    /// write whose own dot is no longer known. The client has not read them, and they may still be live elsewhere.
    #[must_use]
    pub fn awaiting_replaced_dots(self, versions: &VersionSet) -> Context {
        let actors = versions.history().ranges().chunk_by(|left, right| left.actor == right.actor);
        let mut awaited = self.awaited.into_vec();
        for ranges in actors.take(MAX_CLOCK_ENTRIES) {
            let actor = ranges[0].actor;
            let counters = ranges.iter().rev().flat_map(|range| (range.after + 1..=range.through).rev());
            awaited.extend(counters.map(|counter| Dot { actor, counter }).find(|dot| !versions.contains(*dot)));
        }
        Context { awaited: awaited.into(), ..self }
    }

    /// Encodes the context as an authenticated token for a client.
    pub fn encode(&self, context_key: ContextKey, key: &Key) -> Bytes {
        let history = fit_in_token(&self.history, []);
        let encode = |extension| encode_token(context_key, key, &history, self.logical_time, &self.visible, extension);
        let mut encoded = Vec::new();
        let token = match &self.removals {
            Some(removals) if !removals.is_empty() => {
                encoded.reserve(16 + 8 * removals.floors().len());
                put_removals(&mut encoded, removals);
                put_varint(&mut encoded, self.last_write.0);
                Some(encode(Extension::Some(FORMAT_WITH_REMOVALS, &self.awaited, &encoded)))
            }
            Some(_) if self.awaited.is_empty() => return encode(Extension::None),
            Some(_) => return encode(Extension::Some(FORMAT_WITH_AWAITED, &self.awaited, &[])),
            None => None,
        };
        let token = token.filter(|token| token.len() <= MAX_CONTEXT_BYTES);
        token.unwrap_or_else(|| encode(Extension::Some(FORMAT_FOR_READS, &self.awaited, &[])))
    }

    /// Authenticates and decodes a token that a client has sent.
    ///
    /// # Errors
    /// [`ContextError`] unless [`Context::encode`] made the token with the same `context_key` and `key`.
    pub fn decode(token: &[u8], context_key: ContextKey, key: &Key) -> Result<Context, ContextError> {
        let parts = TokenParts::split(token)?;
        if parts.mac == context_key.mac(parts.body, key) {
            Context::decode_unverified(token)
        } else if parts.cluster != context_key.fingerprint {
            Err(ContextError::WrongCluster)
        } else if parts.key != key_fingerprint(key) {
            Err(ContextError::WrongKey)
        } else {
            Err(ContextError::Corrupt { bytes: token.len() })
        }
    }

    /// Decodes a context token without authenticating it, for inspecting a node's response. Tokens from clients must go
    /// through [`Context::decode`].
    ///
    /// # Errors
    /// [`ContextError`] if the token is malformed or has another format.
    pub fn decode_unverified(token: &[u8]) -> Result<Context, ContextError> {
        let TokenParts { format, mut entries, .. } = TokenParts::split(token)?;
        match get_entries(&mut entries, format) {
            Some(context) if entries.is_empty() => Ok(context),
            _ => Err(ContextError::Corrupt { bytes: token.len() }),
        }
    }
}

/// The fields of a context token that has not been authenticated yet.
struct TokenParts<'a> {
    /// Everything but the MAC.
    body: &'a [u8],
    format: u8,
    cluster: u32,
    key: u32,
    entries: &'a [u8],
    mac: u64,
}

impl TokenParts<'_> {
    fn split(token: &[u8]) -> Result<TokenParts<'_>, ContextError> {
        if token.len() < FIXED_BYTES {
            return Err(ContextError::Corrupt { bytes: token.len() });
        }
        let (body, mut mac) = token.split_at(token.len() - MAC_BYTES);
        let mut entries = body;
        let format = entries.get_u8();
        if !(FORMAT..=FORMAT_FOR_READS).contains(&format) {
            return Err(ContextError::Format { format });
        }
        let cluster = entries.get_u32_le();
        let key = entries.get_u32_le();
        Ok(TokenParts { body, format, cluster, key, entries, mac: mac.get_u64_le() })
    }
}

/// Truncates a history to fit in a context token, preferring the ranges that cover `versions`.
///
/// Omitting a range is safe: a write with the token then claims to have seen less, and replicas still exchange the
/// omitted ranges among themselves.
pub(super) fn fit_in_token(history: &CausalHistory, versions: impl IntoIterator<Item = Dot>) -> Cow<'_, CausalHistory> {
    if history.ranges().len() <= MAX_RANGES {
        return Cow::Borrowed(history);
    }
    Cow::Owned(history.truncated(MAX_RANGES, versions.into_iter().collect()))
}

/// Encodes a context token from borrowed parts, which avoids cloning the history.
pub(super) fn encode_token(
    context_key: ContextKey,
    key: &Key,
    history: &CausalHistory,
    logical_time: u64,
    visible: &[VisibleOperation],
    extension: Extension,
) -> Bytes {
    let visible = &visible[..visible.len().min(MAX_VISIBLE)];
    let mut out = Vec::with_capacity(FIXED_BYTES + entries_bytes(history, visible));
    out.put_u8(if let Extension::Some(format, ..) = extension { format } else { FORMAT });
    let fingerprints = u64::from(context_key.fingerprint) | u64::from(key_fingerprint(key)) << 32;
    out.put_slice([fingerprints, logical_time].map(u64::to_le_bytes).as_flattened());
    let count = |count: usize| u32::try_from(count).expect("2^32 entries do not fit in memory");
    out.put_u32_le(count(history.ranges().len()));
    for range in history.ranges() {
        out.put_slice([range.actor.0, range.after, range.through].map(u64::to_le_bytes).as_flattened());
    }
    out.put_u32_le(count(history.replaced().len()));
    for ReplacedRetry { operation, logical_time } in history.replaced() {
        out.put_slice([operation.0, *logical_time].map(u64::to_le_bytes).as_flattened());
    }
    out.put_u32_le(count(visible.len()));
    for VisibleOperation { operation, is_retry } in visible {
        out.put_u64_le(operation.0);
        out.put_u8(u8::from(*is_retry));
    }
    if let Extension::Some(_, awaited, removals) = extension {
        out.reserve(4 + DOT_BYTES * awaited.len() + removals.len() + MAC_BYTES);
        out.put_u32_le(count(awaited.len()));
        for dot in awaited {
            out.put_slice([dot.actor.0, dot.counter].map(u64::to_le_bytes).as_flattened());
        }
        out.put_slice(removals);
    }
    out.put_u64_le(context_key.mac(&out, key));
    out.into()
}

fn entries_bytes(history: &CausalHistory, visible: &[VisibleOperation]) -> usize {
    RANGE_BYTES * history.ranges().len() + REPLACED_BYTES * history.replaced().len() + VISIBLE_BYTES * visible.len()
}

fn key_fingerprint(key: &Key) -> u32 {
    key.ring_hash() as u32
}

fn get_entries(input: &mut &[u8], format: u8) -> Option<Context> {
    let logical_time = input.try_get_u64_le().ok()?;
    let range = |input: &mut &[u8]| DotRange {
        actor: ActorId(input.get_u64_le()),
        after: input.get_u64_le(),
        through: input.get_u64_le(),
    };
    let ranges = get_list(input, MAX_RANGES, RANGE_BYTES, range)?;
    let is_sorted = ranges.is_sorted_by(|one, next| (one.actor, one.through) < (next.actor, next.after));
    if !is_sorted {
        return None;
    }
    let mut history: CausalHistory = ranges.into_iter().collect();
    let replaced = |input: &mut &[u8]| ReplacedRetry {
        operation: OperationHash(input.get_u64_le()),
        logical_time: input.get_u64_le(),
    };
    history.mark_replaced(get_list(input, MAX_REPLACED_OPERATIONS, REPLACED_BYTES, replaced)?);
    let visible = |input: &mut &[u8]| VisibleOperation {
        operation: OperationHash(input.get_u64_le()),
        is_retry: input.get_u8() != 0,
    };
    let visible = get_list(input, MAX_VISIBLE, VISIBLE_BYTES, visible)?.into();
    let dot = |input: &mut &[u8]| Dot { actor: ActorId(input.get_u64_le()), counter: input.get_u64_le() };
    let awaited = if format == FORMAT { Vec::new() } else { get_list(input, MAX_CLOCK_ENTRIES, DOT_BYTES, dot)? };
    if awaited.iter().any(|dot| dot.counter == 0) {
        return None;
    }
    let mut last_write = WallTime(0);
    let removals = match format {
        FORMAT_WITH_REMOVALS => {
            let mut from = Reader::new(input);
            let removals = get_removals(&mut from).ok().filter(|removals| !removals.is_empty())?;
            last_write = WallTime(from.varint("last write").ok()?);
            input.advance(input.len() - from.remaining());
            Some(removals)
        }
        FORMAT_FOR_READS => None,
        _ => Some(Removals::default()),
    };
    Some(Context { history, logical_time, visible, awaited: awaited.into(), removals, last_write })
}

/// Reads a count followed by that many entries of `bytes` bytes each. Returns `None` if the count exceeds `max` or the
/// input.
fn get_list<T>(input: &mut &[u8], max: usize, bytes: usize, get: impl Fn(&mut &[u8]) -> T) -> Option<Vec<T>> {
    let count = usize::try_from(input.try_get_u32_le().ok()?).ok()?;
    if count > max || count * bytes > input.len() {
        return None;
    }
    Some((0..count).map(|_| get(input)).collect())
}
