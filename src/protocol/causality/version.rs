//! One version of a key.

use sloop_wire::message::{Expiry, WriteMode, write_digest};
use sloop_wire::types::{Dot, OperationId, Value, WallTime};
use smallvec::SmallVec;

/// What one write has created. A dot always names the same version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    /// The unique name of the version.
    pub dot: Dot,
    /// The value; `None` is a tombstone.
    pub value: Option<Value>,
    /// When the coordinator created the version, by the time of the cluster.
    pub written_at: WallTime,
    /// Higher than the ranks of all versions that the writer had seen.
    pub logical_time: u64,
    /// Fields that few versions have; `None` if all of them are empty.
    pub extras: Option<Box<VersionExtras>>,
}

/// Fields that few versions have.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct VersionExtras {
    /// When the value expires. The coordinator sets this time once; nothing happens when it comes.
    pub expires_at: Option<WallTime>,
    /// The client's name for the write.
    pub operation: Option<Operation>,
    /// Whether a retry created the version. The first try may have created a copy, or may do so later.
    pub is_retry: bool,
    /// The operations that this version replaced: those that the writer was shown, and those that its coordinator
    /// replaced.
    pub replaced: SmallVec<[OperationHash; 1]>,
}

/// The name that a client gave a write, with a digest of the write. The digest tells a retry from another operation
/// with the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Operation {
    /// The client's name for the write.
    pub id: OperationId,
    /// Digest of the write: put or delete, the value, and what it should replace.
    pub digest: u64,
    /// Hash of both, which a write needs many times.
    hash: OperationHash,
}

/// Hash of an [`Operation`]. Versions and histories refer to other operations by it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationHash(pub u64);

impl Version {
    /// Whether the version is a tombstone, which a delete leaves behind.
    pub fn is_tombstone(&self) -> bool {
        self.value.is_none()
    }

    /// When the value expires; `None` if it never does.
    pub fn expires_at(&self) -> Option<WallTime> {
        self.extras.as_ref()?.expires_at
    }

    /// Whether readers see the value at this time: it is no tombstone, and has not expired.
    pub fn is_live(&self, at: WallTime) -> bool {
        self.value.is_some() && self.expires_at().is_none_or(|expires_at| at < expires_at)
    }

    /// The client's name for the write, if the client gave one.
    pub fn operation(&self) -> Option<&Operation> {
        self.extras.as_ref()?.operation.as_ref()
    }

    /// Whether a retry created the version.
    pub fn is_retry(&self) -> bool {
        self.extras.as_ref().is_some_and(|extras| extras.is_retry)
    }

    /// The operations that this version replaced; see [`VersionExtras::replaced`].
    pub fn replaced(&self) -> &[OperationHash] {
        self.extras.as_ref().map_or(&[], |extras| &extras.replaced)
    }

    /// Whether both versions are copies: the same operation created them, through different nodes.
    pub fn is_duplicate_of(&self, other: &Version) -> bool {
        self.operation().is_some() && self.operation() == other.operation()
    }

    /// Bytes that the version counts against the limits of a set: its content and a fixed part.
    pub fn bytes(&self) -> usize {
        const FIXED: usize = 48;
        let value = self.value.as_ref().map_or(0, Value::len);
        let operation = self.operation().map_or(0, |operation| operation.id.as_bytes().len() + 8);
        FIXED + value + operation + 8 * self.replaced().len()
    }
}

impl VersionExtras {
    /// The fields as a version stores them; `None` if all are empty.
    pub fn boxed(self) -> Option<Box<VersionExtras>> {
        (self != VersionExtras::default()).then(|| Box::new(self))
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
        causality: &WriteMode,
        expiry: Option<Expiry>,
    ) -> Option<Operation> {
        id.map(|id| Operation::new(id, write_digest(value, causality, expiry)))
    }

    /// Returns the operation that stands for a version without one. A rewrite of the version carries it.
    pub fn implicit(dot: Dot) -> Operation {
        // The prefix keeps it apart from the ids that nodes give to forwarded writes.
        let id = [&b"v"[..], &dot.actor.0.to_le_bytes(), &dot.counter.to_le_bytes()].concat();
        Operation::new(OperationId::new(id).expect("17 bytes are an id"), 0)
    }

    /// Hash of the id and the digest.
    pub fn hash(&self) -> OperationHash {
        self.hash
    }
}

// The field layout favours the common case: one value without an operation id.
const _: () = assert!(size_of::<Version>() <= 80);
