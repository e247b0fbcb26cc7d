//! The context: what a client has seen of one key. Clients carry it as an opaque token from a response to their next
//! write.
//!
//! ```text
//! format u8 (3), cluster u32, key u32, rank u64,
//! count u32, and for each: actor u64, after u64, through u64   the dots that were seen
//! count u32, and for each: operation u64, rank u64             operations that were replaced
//! count u32, and for each: operation u64, is_retry u8          operations whose versions were shown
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
use sloop_wire::limits::{MAX_CLOCK_ENTRIES, MAX_CONTEXT_BYTES, MAX_SIBLINGS};
use sloop_wire::message::ContextError;
use sloop_wire::types::{ActorId, Dot, Key};
use smallvec::{SmallVec, smallvec};

use super::{CausalHistory, DotRange, OperationHash, ReplacedRetry};
use crate::limits::MAX_REPLACED_OPERATIONS;

const FORMAT: u8 = 3;
const RANGE_BYTES: usize = 24;
const REPLACED_BYTES: usize = 16;
const VISIBLE_BYTES: usize = 9;
const MAC_BYTES: usize = 8;
/// Bytes of a token without entries.
const FIXED_BYTES: usize = 1 + 2 * 4 + 8 + 3 * 4 + MAC_BYTES;

/// Maximum number of ranges and of shown operations in a token. Merges can take a stored set beyond any limit, but its
/// token has to fit in a response.
const MAX_RANGES: usize = 4 * MAX_CLOCK_ENTRIES;
const MAX_VISIBLE: usize = 64 * MAX_SIBLINGS;

const _: () = assert!(
    FIXED_BYTES + MAX_RANGES * RANGE_BYTES + MAX_REPLACED_OPERATIONS * REPLACED_BYTES + MAX_VISIBLE * VISIBLE_BYTES
        <= MAX_CONTEXT_BYTES
);

/// The secret with which the nodes of a cluster authenticate contexts.
///
/// The bootstrap node generates it, and every member stores it in its data directory. It is independent of the cluster
/// secret, so contexts stay valid when that is rotated. `Debug` does not show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ContextKey {
    secret: [u8; 16],
    /// Identifies the cluster in a token without revealing the secret.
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

/// Everything that a client has seen of one key.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Context {
    /// The dots and replaced operations that were seen.
    pub(super) history: CausalHistory,
    /// The highest rank of the versions that the client was shown.
    pub(super) logical_time: u64,
    /// The operations whose versions the client was shown.
    pub(super) visible: SmallVec<[VisibleOperation; 1]>,
}

/// An operation whose version a client was shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct VisibleOperation {
    pub(super) operation: OperationHash,
    /// Whether a retry created the version, so that copies of it may exist.
    pub(super) is_retry: bool,
}

impl Context {
    /// The context of a client that has seen these dots, but was shown no version of an operation.
    pub fn from_history(history: CausalHistory) -> Context {
        Context { history, ..Context::default() }
    }

    /// The dots and replaced operations that were seen.
    pub fn history(&self) -> &CausalHistory {
        &self.history
    }

    /// Bytes of all entries.
    pub fn bytes(&self) -> usize {
        entries_bytes(&self.history, &self.visible)
    }

    /// The history of a write with this rank that replaces everything the client was shown.
    pub(super) fn into_history(self, rank: u64) -> CausalHistory {
        let retried = self.visible.iter().filter(|shown| shown.is_retry);
        let mut history = self.history;
        history.mark_replaced(retried.map(|shown| ReplacedRetry { operation: shown.operation, logical_time: rank }));
        history
    }

    /// The context of a retry, after the retry has found out that an earlier try did the write. `copies` are the dots
    /// of all copies, and `rank` is their highest rank. There are no copies if another write has replaced them.
    pub fn after_retry(self, operation: OperationHash, rank: u64, copies: impl IntoIterator<Item = Dot>) -> Context {
        let copies: Vec<Dot> = copies.into_iter().collect();
        let mut history = self.into_history(rank);
        for copy in &copies {
            history.insert(DotRange::single(*copy));
        }
        let history = fit_in_token(&history, copies).into_owned();
        Context { history, logical_time: rank, visible: smallvec![VisibleOperation { operation, is_retry: true }] }
    }

    /// Encodes and authenticates the context, as the token that a client carries.
    pub fn encode(&self, context_key: ContextKey, key: &Key) -> Bytes {
        encode_token(context_key, key, &self.history, self.logical_time, &self.visible)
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

    /// Decodes a token without authenticating it, to inspect a response of a node. Tokens from clients must go through
    /// [`Context::decode`].
    ///
    /// # Errors
    /// [`ContextError`] if the token is malformed or has another format.
    pub fn decode_unverified(token: &[u8]) -> Result<Context, ContextError> {
        let mut entries = TokenParts::split(token)?.entries;
        match get_entries(&mut entries) {
            Some(context) if entries.is_empty() => Ok(context),
            _ => Err(ContextError::Corrupt { bytes: token.len() }),
        }
    }
}

/// The fields of a token, before it is authenticated.
struct TokenParts<'a> {
    /// Everything but the MAC.
    body: &'a [u8],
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
        if format != FORMAT {
            return Err(ContextError::Format { format });
        }
        let cluster = entries.get_u32_le();
        let key = entries.get_u32_le();
        Ok(TokenParts { body, cluster, key, entries, mac: mac.get_u64_le() })
    }
}

/// Returns as much of a history as fits in a token, starting with the ranges that cover `versions`.
///
/// Omitting a range is safe: a write with the token then claims to have seen less, and replicas still exchange the
/// omitted ranges among themselves.
pub(super) fn fit_in_token(history: &CausalHistory, versions: impl IntoIterator<Item = Dot>) -> Cow<'_, CausalHistory> {
    if history.ranges().len() <= MAX_RANGES {
        return Cow::Borrowed(history);
    }
    Cow::Owned(history.truncated(MAX_RANGES, versions.into_iter().collect()))
}

/// Encodes a token from borrowed parts, so that a set need not copy its history.
pub(super) fn encode_token(
    context_key: ContextKey,
    key: &Key,
    history: &CausalHistory,
    rank: u64,
    shown: &[VisibleOperation],
) -> Bytes {
    let shown = &shown[..shown.len().min(MAX_VISIBLE)];
    let mut out = Vec::with_capacity(FIXED_BYTES + entries_bytes(history, shown));
    out.put_u8(FORMAT);
    let fingerprints = u64::from(context_key.fingerprint) | u64::from(key_fingerprint(key)) << 32;
    out.put_slice([fingerprints, rank].map(u64::to_le_bytes).as_flattened());
    let count = |count: usize| u32::try_from(count).expect("2^32 entries do not fit in memory");
    out.put_u32_le(count(history.ranges().len()));
    for range in history.ranges() {
        out.put_slice([range.actor.0, range.after, range.through].map(u64::to_le_bytes).as_flattened());
    }
    out.put_u32_le(count(history.replaced().len()));
    for ReplacedRetry { operation, logical_time: rank } in history.replaced() {
        out.put_slice([operation.0, *rank].map(u64::to_le_bytes).as_flattened());
    }
    out.put_u32_le(count(shown.len()));
    for VisibleOperation { operation, is_retry } in shown {
        out.put_u64_le(operation.0);
        out.put_u8(u8::from(*is_retry));
    }
    out.put_u64_le(context_key.mac(&out, key));
    out.into()
}

fn entries_bytes(history: &CausalHistory, shown: &[VisibleOperation]) -> usize {
    RANGE_BYTES * history.ranges().len() + REPLACED_BYTES * history.replaced().len() + VISIBLE_BYTES * shown.len()
}

fn key_fingerprint(key: &Key) -> u32 {
    key.ring_hash() as u32
}

fn get_entries(from: &mut &[u8]) -> Option<Context> {
    let rank = from.try_get_u64_le().ok()?;
    let range = |from: &mut &[u8]| DotRange {
        actor: ActorId(from.get_u64_le()),
        after: from.get_u64_le(),
        through: from.get_u64_le(),
    };
    let ranges = get_list(from, MAX_RANGES, RANGE_BYTES, range)?;
    let is_sorted = ranges.is_sorted_by(|one, next| (one.actor, one.through) < (next.actor, next.after));
    let mut history: CausalHistory = Some(ranges).filter(|_| is_sorted)?.into_iter().collect();
    let replaced = |from: &mut &[u8]| ReplacedRetry {
        operation: OperationHash(from.get_u64_le()),
        logical_time: from.get_u64_le(),
    };
    history.mark_replaced(get_list(from, MAX_REPLACED_OPERATIONS, REPLACED_BYTES, replaced)?);
    let shown = |from: &mut &[u8]| VisibleOperation {
        operation: OperationHash(from.get_u64_le()),
        is_retry: from.get_u8() != 0,
    };
    Some(Context { history, logical_time: rank, visible: get_list(from, MAX_VISIBLE, VISIBLE_BYTES, shown)?.into() })
}

/// Reads a count, and that many entries of `bytes` bytes each; `None` if the count exceeds `max` or the input.
fn get_list<T>(from: &mut &[u8], max: usize, bytes: usize, get: impl Fn(&mut &[u8]) -> T) -> Option<Vec<T>> {
    let count = usize::try_from(from.try_get_u32_le().ok()?).ok()?;
    (count <= max && count * bytes <= from.len()).then(|| (0..count).map(|_| get(from)).collect())
}
