//! Applies the patch of a linearizable key, and stores the fields of its reply for a retry.
//!
//! ```text
//! applied  = for each add, in the order of their names: its new number as a varint
//! rejected = the fields that the condition names, as in the error
//! ```

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use sloop_wire::codec::{Reader, put_varint};
use sloop_wire::condition::{found_fields_bytes, get_found_fields, put_found_fields};
use sloop_wire::limits::MAX_FOUND_FIELDS_BYTES;
use sloop_wire::message::{Change, Counts, EditError, HashPatch, ServerError};
use sloop_wire::types::WallTime;

use super::Batch;
use crate::causality::{OperationResult, Verdict};

/// Maximum size of the [fields](OperationResult::fields) of all results in one register, in bytes. That is enough for
/// the counts of 25,000 adds.
const MAX_STORED_FIELDS_BYTES: usize = 256 * 1024;

/// The fields that the reply to a patch has, if any.
type EncodedFields = Option<Arc<[u8]>>;

impl Batch<'_> {
    /// Applies `change`, which is `patch`, unless the condition on its fields does not hold. Its mode must hold.
    /// Returns the verdict, and the encoded fields of the reply.
    pub(super) fn patch(
        &mut self,
        change: &Change,
        patch: &HashPatch,
        requested: Option<WallTime>,
    ) -> Result<(Verdict, EncodedFields), EditError> {
        if let Some(found) = patch.unmet_condition(self.value.as_ref())? {
            if found_fields_bytes(&found) > MAX_FOUND_FIELDS_BYTES {
                return Ok((Verdict::Rejected, None));
            }
            let mut encoded = Vec::new();
            put_found_fields(&mut encoded, &found);
            return Ok((Verdict::Rejected, Some(encoded.into())));
        }
        let sums = if patch.returns_counts { patch.sums(self.value.as_ref())? } else { Vec::new() };
        match self.change(change, requested).0 {
            Verdict::Failed(error) => Err(error),
            verdict => Ok((verdict, encode_counts(sums).map(Arc::from))),
        }
    }
}

/// Encodes the new numbers of a patch's adds, unless there are none.
pub(super) fn encode_counts(counts: impl IntoIterator<Item = i64>) -> Option<Vec<u8>> {
    let mut encoded = Vec::new();
    for count in counts {
        put_varint(&mut encoded, count.cast_unsigned());
    }
    (!encoded.is_empty()).then_some(encoded)
}

/// Returns the counts of a patch that was applied. There are none unless it asks for them, and they are stored.
pub(super) fn decode_counts(patch: Option<&HashPatch>, stored: Option<&[u8]>) -> Counts {
    let (Some(patch @ HashPatch { returns_counts: true, .. }), Some(stored)) = (patch, stored) else {
        return Counts::default();
    };
    let mut from = Reader::new(stored);
    let mut count = |name| Some((Arc::clone(name), from.varint("count").ok()?.cast_signed()));
    patch.adds().into_iter().map_while(|(name, _)| count(name)).collect()
}

/// Returns the error for a patch whose condition did not hold.
pub(super) fn condition_failed(context: Bytes, stored: Option<&[u8]>) -> ServerError {
    let fields = stored.and_then(|stored| get_found_fields(&mut Reader::new(stored)).ok());
    ServerError::ConditionFailed { context, fields: fields.map(Arc::new) }
}

/// Drops the fields of the oldest results until the others fit, and those of rejections before any counts. The verdicts
/// stay, so no patch applies twice.
pub(super) fn evict_fields(results: &mut [OperationResult]) {
    let bytes = |result: &OperationResult| result.fields.as_ref().map_or(0, |fields| fields.len());
    if results.iter().map(bytes).sum::<usize>() <= MAX_STORED_FIELDS_BYTES {
        return;
    }
    let mut newest_first = Vec::from_iter(results.iter_mut().filter(|result| result.fields.is_some()));
    newest_first.sort_by_key(|result| Reverse((result.is_applied(), result.decided_at, result.revision)));
    let mut total = 0;
    for result in newest_first {
        total += bytes(result);
        if total > MAX_STORED_FIELDS_BYTES {
            result.fields = None;
        }
    }
}
