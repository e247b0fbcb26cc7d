//! One version of a key.

use std::sync::Arc;

use sloop_wire::message::{Expiry, WriteMode, write_digest};
use sloop_wire::types::{Dot, OperationId, Value, WallTime};
use smallvec::SmallVec;

use super::Kind;

/// A value or tombstone created by one write. A dot always identifies the same version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The globally unique id of the version.
    pub dot: Dot,
    /// The value; `None` is a tombstone.
    pub value: Option<Value>,
    /// When the write was first sent, in cluster time.
    pub written_at: WallTime,
    /// A Lamport time, higher than that of every version that the writer had seen. A register has the counter of its
    /// [parent](super::VersionSet::with_parent) here instead.
    pub logical_time: u64,
    /// Rarely used attributes, or `None` if all are empty. Copies of the version share them, so a patch allocates
    /// nothing for the fields that it keeps.
    pub extras: Option<Arc<VersionExtras>>,
}

/// The rarely used attributes of a [`Version`].
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionExtras {
    /// When the value expires, in cluster time. The coordinator sets it once, and reads check it lazily.
    pub expires_at: Option<WallTime>,
    /// The idempotency key of the write.
    pub operation: Option<Operation>,
    /// Whether a retry created the version. The first attempt may have created a duplicate, or may still do so.
    pub is_retry: bool,
    /// For a blind write with an operation id, the number of replicas whose versions it has replaced. The reply to a
    /// retry needs this to tell whether the write was degraded.
    pub replicas_read: u8,
    /// The operations that this version replaced, either through the writer's context or at its coordinator.
    pub replaced: SmallVec<OperationHash, 1>,
    /// What the version is. A part of the key's fields has no operation.
    pub kind: Kind,
}

/// The idempotency key of a write: the client's operation id, and a digest that distinguishes a retry from a different
/// write with the same id.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Operation {
    /// The operation id that the client chose.
    pub id: OperationId,
    /// A digest of the write's value, write mode and expiry.
    pub digest: u64,
    /// A cached hash of `id` and `digest`.
    hash: OperationHash,
}

/// The hash of an [`Operation`], by which versions and histories refer to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationHash(pub u64);

impl Version {
    /// Creates a part of a key's fields, which has yet to get its dot and logical time.
    pub(super) fn draft(kind: Kind, value: Option<Value>, written_at: WallTime) -> Version {
        let extras = Some(Arc::new(VersionExtras { kind, ..VersionExtras::default() }));
        Version { dot: Dot::NONE, value, written_at, logical_time: 0, extras }
    }

    /// Returns whether the version is a tombstone, which has no value.
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }

    /// Returns when the value expires, or `None` if it has no TTL.
    pub fn expires_at(&self) -> Option<WallTime> {
        self.extras.as_ref()?.expires_at
    }

    /// Returns whether the version has a value that has not expired by `now`.
    pub fn is_live(&self, now: WallTime) -> bool {
        self.value.is_some() && self.expires_at().is_none_or(|expires_at| now < expires_at)
    }

    /// Returns the operation of the write, if the client gave it an id.
    pub fn operation(&self) -> Option<&Operation> {
        self.extras.as_ref()?.operation.as_ref()
    }

    /// Returns whether a retry created the version.
    pub fn is_retry(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.is_retry)
    }

    /// Returns [`VersionExtras::replicas_read`].
    pub fn replicas_read(&self) -> u8 {
        self.extras.as_ref().map_or(0, |extras| extras.replicas_read)
    }

    /// Returns the operations that this version replaced; see [`VersionExtras::replaced`].
    pub fn replaced(&self) -> &[OperationHash] {
        self.extras.as_ref().map_or(&[], |extras| &extras.replaced)
    }

    /// Returns whether both versions were created by attempts of the same operation.
    pub fn is_duplicate_of(&self, other: &Version) -> bool {
        self.operation().is_some() && self.operation() == other.operation()
    }

    /// Returns the size in bytes that counts towards the per-key size limit: the content plus a fixed overhead.
    pub fn bytes(&self) -> usize {
        const FIXED: usize = 48;
        let value = self.value.as_ref().map_or(0, Value::len);
        let Some(extras) = &self.extras else { return FIXED + value };
        let operation = extras.operation.as_ref().map_or(0, |operation| operation.id.as_bytes().len() + 8);
        FIXED + value + operation + 8 * extras.replaced.len() + extras.kind.bytes()
    }
}

impl VersionExtras {
    /// Moves the attributes to the heap, or returns `None` if all are empty.
    #[inline(always)]
    pub fn boxed(self) -> Option<Arc<VersionExtras>> {
        let VersionExtras { expires_at, operation, is_retry, replicas_read, replaced, kind } = &self;
        let is_used = !matches!(kind, Kind::Plain)
            || operation.is_some()
            || expires_at.is_some()
            || *is_retry
            || *replicas_read > 0
            || !replaced.is_empty();
        is_used.then(|| Arc::new(self))
    }
}

impl Operation {
    /// Creates an operation from the client's id and the digest of the write.
    pub fn new(id: OperationId, digest: u64) -> Operation {
        let hash = OperationHash(seahash::hash(id.as_bytes()) ^ digest.rotate_left(32));
        Operation { id, digest, hash }
    }

    /// Returns the operation of a write, or `None` if the client gave no id.
    pub fn from_request(
        id: Option<OperationId>,
        value: Option<&Value>,
        mode: &WriteMode,
        expiry: Option<Expiry>,
    ) -> Option<Operation> {
        id.map(|id| Operation::new(id, write_digest(value, mode, expiry)))
    }

    /// Returns the hash of the id and the digest.
    pub fn hash(&self) -> OperationHash {
        self.hash
    }
}

// The field layout favours the common case: one value without an operation id.
const _: () = assert!(size_of::<Version>() <= 80);
