//! The context: what a client has seen of one key. Clients carry it as an opaque token from a response to their next
//! write.
//!
//! ```text
//! format u8 (2), cluster u64, key u64, rank u64,
//! count u32, and for each: actor u64, after u64, through u64   the dots that were seen
//! count u32, and for each: operation u64, rank u64             operations that were replaced
//! count u32, and for each: operation u64, is_retry u8          operations whose versions were shown
//! crc32c u32
//! ```
//! Numbers are little-endian. `cluster` and `key` are seahash digests: a context is valid for one key of one cluster
//! only.

use bytes::{Buf, BufMut, Bytes};
use sloop_wire::limits::{CLOCK_ENTRIES_DECODED_MAX, SIBLINGS_DECODED_MAX};
use sloop_wire::message::ContextError;
use sloop_wire::types::{ActorId, ClusterId, Dot, Key};

use super::{CausalHistory, DotRange, OperationHash, Replaced};
use crate::config::REPLACED_OPERATIONS_MAX;
use crate::digest::Digest;

const FORMAT: u8 = 2;
const RANGE_BYTES: usize = 24;
const REPLACED_BYTES: usize = 16;
const SHOWN_BYTES: usize = 9;
/// Bytes of a token without entries.
const FIXED_BYTES: usize = 1 + 3 * 8 + 3 * 4 + 4;

/// Everything that a client has seen of one key.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Context {
    /// The dots and replaced operations that were seen.
    pub(super) history: CausalHistory,
    /// The highest rank of the versions that the client was shown.
    pub(super) rank: u64,
    /// The operations whose versions the client was shown.
    pub(super) shown: Vec<ShownOperation>,
}

/// An operation whose version a client was shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShownOperation {
    pub(super) operation: OperationHash,
    /// Whether a retry created the version, so that copies of it may exist.
    pub(super) is_retry: bool,
}

impl Context {
    /// The context of a client that has seen these dots, but was shown no version of an operation.
    pub fn of(history: CausalHistory) -> Context {
        Context { history, ..Context::default() }
    }

    /// The dots and replaced operations that were seen.
    pub fn history(&self) -> &CausalHistory {
        &self.history
    }

    /// Bytes of all entries.
    pub fn bytes(&self) -> usize {
        entries_bytes(&self.history, &self.shown)
    }

    /// The history of a write with this rank that replaces everything the client was shown.
    pub(super) fn into_past(self, rank: u64) -> CausalHistory {
        let retried = self.shown.iter().filter(|shown| shown.is_retry);
        let mut history = self.history;
        history.replace(retried.map(|shown| Replaced { operation: shown.operation, rank }));
        history
    }

    /// The context of a retry, after the retry has found out that an earlier try did the write. `copies` are the dots
    /// of all copies, and `rank` is their highest rank. There are no copies if another write has replaced them.
    pub fn after_retry(self, operation: OperationHash, rank: u64, copies: impl IntoIterator<Item = Dot>) -> Context {
        let mut history = self.into_past(rank);
        copies.into_iter().for_each(|copy| history.see(DotRange::only(copy)));
        Context { history, rank, shown: vec![ShownOperation { operation, is_retry: true }] }
    }

    /// Encodes the context as the token that a client carries.
    pub fn seal(&self, cluster: ClusterId, key: &Key) -> Bytes {
        seal(cluster, key, &self.history, self.rank, &self.shown)
    }

    /// Decodes a token.
    ///
    /// # Errors
    /// [`ContextError`] unless [`Context::seal`] made the token for this cluster and key.
    pub fn open(token: &[u8], cluster: ClusterId, key: &Key) -> Result<Context, ContextError> {
        let (context, of_key) = Context::open_of_any_key(token, cluster)?;
        if of_key == key.ring_hash() { Ok(context) } else { Err(ContextError::OtherKey) }
    }

    /// Decodes a token of this cluster for any key. Also returns the hash of the key.
    ///
    /// # Errors
    /// [`ContextError`] unless [`Context::seal`] made the token for this cluster.
    pub(crate) fn open_of_any_key(token: &[u8], cluster: ClusterId) -> Result<(Context, u64), ContextError> {
        let damaged = ContextError::Damaged { bytes: token.len() };
        let (body, crc) = token.split_last_chunk::<4>().ok_or(damaged)?;
        let format = *body.first().ok_or(damaged)?;
        if format != FORMAT {
            return Err(ContextError::Format { format });
        }
        if crc32c::crc32c(body) != u32::from_le_bytes(*crc) {
            return Err(damaged);
        }
        let mut rest = &body[1..];
        let of_cluster = rest.try_get_u64_le().map_err(|_| damaged)?;
        let of_key = rest.try_get_u64_le().map_err(|_| damaged)?;
        let context = get_entries(&mut rest).ok_or(damaged)?;
        match () {
            () if !rest.is_empty() => Err(damaged),
            () if of_cluster != digest(cluster) => Err(ContextError::OtherCluster),
            () => Ok((context, of_key)),
        }
    }
}

/// Encodes a token from borrowed parts, so that a set need not copy its history.
pub(super) fn seal(
    cluster: ClusterId,
    key: &Key,
    history: &CausalHistory,
    rank: u64,
    shown: &[ShownOperation],
) -> Bytes {
    let mut out = Vec::with_capacity(FIXED_BYTES + entries_bytes(history, shown));
    out.put_u8(FORMAT);
    out.put_slice([digest(cluster), key.ring_hash(), rank].map(u64::to_le_bytes).as_flattened());
    let count = |count: usize| u32::try_from(count).expect("2^32 entries do not fit in memory");
    out.put_u32_le(count(history.ranges().len()));
    for range in history.ranges() {
        out.put_slice([range.actor.0, range.after, range.through].map(u64::to_le_bytes).as_flattened());
    }
    out.put_u32_le(count(history.replaced().len()));
    for Replaced { operation, rank } in history.replaced() {
        out.put_slice([operation.0, *rank].map(u64::to_le_bytes).as_flattened());
    }
    out.put_u32_le(count(shown.len()));
    for ShownOperation { operation, is_retry } in shown {
        out.put_u64_le(operation.0);
        out.put_u8(u8::from(*is_retry));
    }
    out.put_u32_le(crc32c::crc32c(&out));
    out.into()
}

fn entries_bytes(history: &CausalHistory, shown: &[ShownOperation]) -> usize {
    RANGE_BYTES * history.ranges().len() + REPLACED_BYTES * history.replaced().len() + SHOWN_BYTES * shown.len()
}

fn digest(cluster: ClusterId) -> u64 {
    Digest::new().add([cluster.0 as u64, (cluster.0 >> 64) as u64]).finish()
}

fn get_entries(from: &mut &[u8]) -> Option<Context> {
    let rank = from.try_get_u64_le().ok()?;
    let range = |from: &mut &[u8]| DotRange {
        actor: ActorId(from.get_u64_le()),
        after: from.get_u64_le(),
        through: from.get_u64_le(),
    };
    let ranges = get_list(from, CLOCK_ENTRIES_DECODED_MAX, RANGE_BYTES, range)?;
    // A node seals ranges in order. To sort forged ones would take long.
    let is_sorted = ranges.is_sorted_by(|one, next| (one.actor, one.through) < (next.actor, next.after));
    let mut history: CausalHistory = Some(ranges).filter(|_| is_sorted)?.into_iter().collect();
    let replaced = |from: &mut &[u8]| Replaced { operation: OperationHash(from.get_u64_le()), rank: from.get_u64_le() };
    history.replace(get_list(from, REPLACED_OPERATIONS_MAX, REPLACED_BYTES, replaced)?);
    let shown =
        |from: &mut &[u8]| ShownOperation { operation: OperationHash(from.get_u64_le()), is_retry: from.get_u8() != 0 };
    Some(Context { history, rank, shown: get_list(from, SIBLINGS_DECODED_MAX, SHOWN_BYTES, shown)? })
}

/// Reads a count, and that many entries of `bytes` bytes each; `None` if the count exceeds `max` or the input.
fn get_list<T>(from: &mut &[u8], max: usize, bytes: usize, get: impl Fn(&mut &[u8]) -> T) -> Option<Vec<T>> {
    let count = usize::try_from(from.try_get_u32_le().ok()?).ok()?;
    (count <= max && count * bytes <= from.len()).then(|| (0..count).map(|_| get(from)).collect())
}
