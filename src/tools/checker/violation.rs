//! The results of a check.

use std::fmt;

use sloop_wire::types::Key;

use crate::history::Operation;

/// A reply that the guarantees forbid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The affected key.
    pub key: Key,
    /// The guarantee that was violated.
    pub kind: ViolationKind,
    /// A one-sentence description.
    pub message: String,
    /// The operation that got the reply, and a few that help to explain it, ordered by start time.
    pub operations: Vec<Operation>,
}

/// The anomalies that the checker detects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A get or a listing misses a write that it must see, and nothing can have replaced that write.
    MissedWrite,
    /// A get misses an acknowledged write that is older than the staleness bound in its reply.
    StalenessExceeded,
    /// A get returns a value that has been replaced, or a listing a key that has been deleted.
    Resurrected,
    /// A get returns a value whose TTL has ended.
    Expired,
    /// A get returns a value that no client had written, or returns it twice.
    PhantomValue,
    /// A get returns a write whose reply said that nothing was written.
    RejectedWriteVisible,
    /// A get returns only a part of a patch.
    FracturedRead,
    /// A write was acknowledged by fewer nodes than its quorum.
    QuorumNotMet,
    /// A write settled for a sloppy quorum although a majority was within reach, so later writes may not replace it.
    Unordered,
    /// No order of the operations on a linearizable key explains a reply.
    NotLinearizable,
    /// A request that had to succeed has failed.
    Unavailable,
}

impl ViolationKind {
    /// Returns the name that `sloop check` and the simulator print.
    pub fn name(self) -> &'static str {
        match self {
            ViolationKind::MissedWrite => "missed-write",
            ViolationKind::StalenessExceeded => "staleness-exceeded",
            ViolationKind::Resurrected => "resurrected",
            ViolationKind::Expired => "expired",
            ViolationKind::PhantomValue => "phantom-value",
            ViolationKind::RejectedWriteVisible => "rejected-write-visible",
            ViolationKind::FracturedRead => "fractured-read",
            ViolationKind::QuorumNotMet => "quorum-not-met",
            ViolationKind::Unordered => "unordered",
            ViolationKind::NotLinearizable => "not-linearizable",
            ViolationKind::Unavailable => "unavailable",
        }
    }
}

impl Violation {
    /// Creates a violation whose message is the id of `operation`, followed by `predicate`.
    pub(crate) fn new<'a>(
        key: &Key,
        kind: ViolationKind,
        operation: &'a Operation,
        related: impl IntoIterator<Item = &'a Operation>,
        predicate: impl fmt::Display,
    ) -> Violation {
        let mut operations: Vec<Operation> = related.into_iter().chain([operation]).cloned().collect();
        operations.sort_by_key(|operation| (operation.start, operation.id));
        operations.dedup();
        Violation { key: key.clone(), kind, message: format!("{} {predicate}", operation.id), operations }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.key, self.message)
    }
}
