//! The errors that a node returns to clients. Their messages are sent over the wire along with their codes.

use std::sync::Arc;

use bytes::Bytes;

use super::condition::FoundFields;
use super::edit::EditError;
use super::refusal::Refusal;
use crate::limits::{MAX_OPERATION_LEAD, RETRY_AFTER};
use crate::types::{CoreId, LengthError, WallTime};

/// Why a request failed. The comment of each variant says whether anything was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
pub enum ServerError {
    /// The request could not be decoded, or has an invalid option. Nothing was written.
    #[error("malformed request: {reason}")]
    Malformed { reason: String },
    /// A key, value or operation id is too short or too long. Nothing was written.
    #[error(transparent)]
    Length(#[from] LengthError),
    /// An operation or option applies only to ordinary keys, or only to linearizable ones. Nothing was written.
    #[error("{reason}")]
    WrongKeyKind { reason: String },
    /// The expiry time of a PUT is not after `now`, the cluster time. Nothing was written.
    #[error(
        "the expiry time {} is in the past (it is now {}): give a future time, in milliseconds since 1970",
        .expires_at.0,
        .now.0
    )]
    AlreadyExpired { expires_at: WallTime, now: WallTime },
    /// The context cannot be used for this write. Nothing was written.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The key's versions would exceed a limit. Nothing was written.
    #[error(transparent)]
    VersionLimit(#[from] VersionLimit),
    /// The client has already used this operation id for a different write to the key. Nothing was written.
    #[error("this operation id was used on this key for another operation: use a fresh id for each operation")]
    OperationReused,
    /// The number of an operation on a linearizable key is more than [`MAX_OPERATION_LEAD`] ahead of `now`, the cluster
    /// time in microseconds. Nothing was written.
    #[error(
        "the operation number {number} is too far ahead of the cluster time ({now} microseconds since 1970): check the \
         client's clock"
    )]
    OperationAhead { number: u64, now: u64 },
    /// The linearizable key no longer remembers the operations with numbers up to `forgotten`, so it cannot tell
    /// whether it has applied this one. This attempt wrote nothing, but if it was a retry, an earlier one may have.
    /// `now` is the cluster time in microseconds. A retry also gets this error instead of
    /// [`ServerError::OperationAhead`], since a node with a faster clock may have accepted an earlier attempt.
    #[error("{}", too_old_message(*forgotten, *is_retry))]
    OperationTooOld { forgotten: u64, now: u64, is_retry: bool },
    /// The requested R or W exceeds the replication factor. Nothing was written.
    #[error("the request needs a quorum of {requested}, but the replication factor is {replication_factor}")]
    QuorumImpossible { requested: u8, replication_factor: u8 },
    /// The precondition of a conditional write does not hold. Nothing was written. `context` is the key's current
    /// context, or empty if it does not fit into the response to a batch.
    #[error("{}", precondition_message(*precondition))]
    PreconditionFailed { precondition: Precondition, context: Bytes },
    /// The condition of a patch does not hold for the key's fields. Nothing was written. `fields` has those that the
    /// condition names and that exist. It is `None` if they take more than 64 KiB, or in a repeat more than 1 KiB.
    #[error("nothing was written, because the condition does not hold for the key's fields")]
    ConditionFailed { context: Bytes, fields: Option<Arc<FoundFields>> },
    /// An edit cannot be applied to the key's current value. Nothing was written.
    #[error(transparent)]
    EditRejected(#[from] EditError),
    /// A patch adds to a name under which an ordinary key has a field, but no counter. Nothing was written.
    #[error("{reason}")]
    NotACounter { reason: String },
    /// An earlier attempt has applied the edit, but its sum or the value that it replaced is no longer stored.
    #[error("an earlier attempt has applied this edit, but its result is no longer known: read the key")]
    ResultLost,
    /// Too few nodes responded for a write to be stored or proposed. Nothing was written.
    #[error("nothing was written, because too few replicas responded for a quorum: {got} of {needed}")]
    NoMajority { needed: u8, got: u8 },
    /// The request would start a TTL, or end one of a linearizable key, but the time is uncertain. Nothing was written.
    #[error(
        "nothing was written, because a TTL needs the time, and the nodes' clocks disagree or too few are known: fix \
         NTP, or start the nodes that are down"
    )]
    ClocksDisagree,
    /// A lease cannot be acquired, and waiting is pointless: its holder got it while the clocks were ahead, by at least
    /// `ahead_seconds`, so it lasts that much longer than its TTL. Nothing was written.
    #[error(
        "nothing was written, because the key has a lease that was written {ahead_seconds} s in the future and expires \
         in {remaining_seconds} s: check the nodes' clocks, and delete the key once its holder has stopped"
    )]
    LeaseFromFuture { ahead_seconds: u64, remaining_seconds: u64 },
    /// The request needs a newer cluster version than the one that is active. Nothing was written.
    #[error(
        "this request needs cluster version {needed}, but the cluster is at version {active}: upgrade all nodes, then \
         run `sloop cluster finalize-upgrade`"
    )]
    NotFinalized { needed: u16, active: u16 },
    /// The cursor of a change feed is malformed, or belongs to another cluster or prefix.
    #[error("{reason}")]
    InvalidCursor { reason: String },
    /// The changes since a cursor are no longer known, because a majority of N nodes has lost its part of them.
    #[error(
        "the cursor has expired, because it is older than `change_retention`, or several nodes have left, or have \
         trimmed or lost their change logs: discard what you have built from the feed, and start again without a cursor"
    )]
    CursorExpired,
    /// A member keeps no change log. `reason` names it.
    #[error("{reason}")]
    ChangesDisabled { reason: String },
    /// Too few replicas are available. `got` have responded by the deadline or, if the request failed before it, were
    /// left to ask. A write may still become visible later.
    #[error(
        "quorum not met: {got} of {needed} required replicas are available, and the others are down, failing or too \
         slow (`sloop cluster status` says which)"
    )]
    QuorumNotMet { needed: u8, got: u8 },
    /// The lookup of a patch has read `needed` replicas, or all that it reached unless it was strict, and found no
    /// earlier attempt. One may still become visible later.
    #[error("the replicas that responded do not have an earlier attempt of this patch")]
    PatchNotFound { needed: u8 },
    /// Admission control shed the request. Nothing was written.
    #[error("the node is overloaded{}: retry after {retry_after_ms} ms", in_parentheses(*cause))]
    Overloaded { retry_after_ms: u32, cause: Option<Refusal> },
    /// The disk is full. Nothing was written; reads and deletes still work.
    #[error(
        "the disk of this node is full, or out of inodes or quota (`sloop cluster status` says which): delete keys or \
         free some space, and writes resume automatically"
    )]
    DiskFull,
    /// The write-ahead log of this core has failed, so it rejects writes until the node restarts. A write that was in
    /// flight may still become visible. Reads are not affected.
    #[error(
        "core {core} of this node rejects writes because its write-ahead log has failed: repair the disk, then restart \
         the node"
    )]
    WalFailed { core: CoreId },
    /// The store could not read the key's data. `reason` names the file.
    #[error("the stored data could not be read: {reason}")]
    Unreadable { reason: String },
    /// The request succeeded, but its reply does not fit into a frame. If it was part of a batch, send it separately.
    #[error("the reply is {bytes} bytes long, but the maximum frame size is {max}")]
    ReplyTooLarge { bytes: u64, max: u64 },
    /// The request was queued for so long that its client has failed over or timed out. Nothing was written.
    #[error("the request arrived too late: it was in transit for {waited_ms} ms. Nothing was written")]
    TooLate { waited_ms: u32 },
    /// The replicas that responded cannot guarantee the requested staleness bound. `staleness_ms` is the bound that
    /// they can guarantee, if any.
    #[error("{}", too_stale_message(*max_staleness_ms, *staleness_ms))]
    TooStale { max_staleness_ms: u32, staleness_ms: Option<u32> },
    /// The replicas that responded lack a write that the read's context includes, and the others did not respond.
    #[error(
        "{responded} of {replicas} replicas responded, but none has all the versions in the context of this read: \
         retry when all replicas are up"
    )]
    BehindContext { responded: u8, replicas: u8 },
    /// The node is shutting down. Nothing was written.
    #[error("the node is shutting down: connect to another node, or retry in a moment")]
    ShuttingDown,
    /// The node requires an access token, and the client sent none or an invalid one.
    #[error("the authentication token is missing or invalid: pass a token that is configured on the node")]
    Unauthorized,
    /// The client's access token lacks the permission for this request. `reason` names the token and its permissions.
    /// Nothing was written.
    #[error("permission denied: {reason}")]
    Forbidden { reason: String },
    /// Client and node support no common version of the protocol.
    #[error("this node supports only protocol versions {min} to {max}")]
    UnsupportedVersion { min: u16, max: u16 },
    /// The node has too many connections. Try again later, or on another node.
    #[error("too many connections: {open} are open, and the limit is {max}")]
    TooManyConnections { open: u32, max: u32 },
    /// An error code from a newer node; this version never sends one. The range of the code says whether anything was
    /// written (docs/reference/protocol.md). The meaning of `first` and `second` depends on the code.
    #[error("{text} (code {code})")]
    Other { code: u16, first: u64, second: u64, text: String },
}

impl ServerError {
    /// Returns [`ServerError::Overloaded`] with the default backoff. The cause is `None` only for a peer's refusal.
    pub fn overloaded(cause: impl Into<Option<Refusal>>) -> ServerError {
        ServerError::Overloaded {
            cause: cause.into(),
            retry_after_ms: u32::try_from(RETRY_AFTER.as_millis()).expect("the backoff fits into a u32"),
        }
    }

    /// Returns [`ServerError::NotACounter`] for the field with this name.
    pub fn not_a_counter(name: &str) -> ServerError {
        let reason = format!(
            "{name:?} is a field, and an add changes only a counter: to make it one, remove the field and then add its \
             value, or else add to another name"
        );
        ServerError::NotACounter { reason }
    }

    /// Whether a conditional write has found that its precondition, or its condition on fields, does not hold.
    pub fn is_unmet_condition(&self) -> bool {
        matches!(self, ServerError::PreconditionFailed { .. } | ServerError::ConditionFailed { .. })
    }

    /// Whether this node wrote nothing, but another node may accept the same write.
    pub fn is_node_local(&self) -> bool {
        matches!(
            self,
            ServerError::Overloaded { .. }
                | ServerError::DiskFull
                | ServerError::ShuttingDown
                | ServerError::TooLate { .. }
                | ServerError::VersionLimit(_)
                | ServerError::OperationReused
                | ServerError::QuorumImpossible { .. }
                | ServerError::NoMajority { .. }
                | ServerError::ClocksDisagree
        )
    }

    /// Whether the write may have taken effect despite this error, which is true for codes 200 and above
    /// ([`crate::error`]).
    pub fn may_have_written(&self) -> bool {
        match self {
            ServerError::QuorumNotMet { .. }
            | ServerError::PatchNotFound { .. }
            | ServerError::WalFailed { .. }
            | ServerError::Unreadable { .. }
            | ServerError::ResultLost
            | ServerError::ReplyTooLarge { .. } => true,
            ServerError::OperationTooOld { is_retry, .. } => *is_retry,
            ServerError::Other { code, .. } => *code >= 200,
            _ => false,
        }
    }

    /// Returns whether the message already says that nothing was written.
    pub fn says_nothing_written(&self) -> bool {
        matches!(
            self,
            ServerError::PreconditionFailed { .. }
                | ServerError::ConditionFailed { .. }
                | ServerError::NoMajority { .. }
                | ServerError::ClocksDisagree
                | ServerError::LeaseFromFuture { .. }
                | ServerError::TooLate { .. }
                | ServerError::OperationTooOld { is_retry: false, .. }
        )
    }

    /// Returns the error for a receiver that does not know [`ServerError::PatchNotFound`].
    #[must_use]
    pub fn without_not_found(self) -> ServerError {
        match self {
            ServerError::PatchNotFound { needed } => ServerError::QuorumNotMet { needed, got: 0 },
            other => other,
        }
    }

    /// Reverses [`ServerError::without_not_found`] for the error of a lookup. Such a sender reports a lost RPC in the
    /// same way, and mistaking that for a missing patch is the safe choice: it only keeps further lookups strict.
    #[must_use]
    pub fn with_not_found(self) -> ServerError {
        match self {
            ServerError::QuorumNotMet { needed, got: 0 } => ServerError::PatchNotFound { needed },
            other => other,
        }
    }
}

/// Returns the message of a failed write, followed by whether the write may still take effect. An error alone cannot
/// say that, because reads fail with the same errors. `cause` is the node's error that the message quotes, if any.
pub fn describe_failed_write(message: &str, cause: Option<&ServerError>, may_have_written: bool) -> String {
    if may_have_written {
        format!("{message}. The write may or may not have been applied, and may still take effect")
    } else if cause.is_some_and(ServerError::says_nothing_written) {
        message.to_owned()
    } else {
        format!("{message}. Nothing was written")
    }
}

fn in_parentheses(cause: Option<Refusal>) -> impl std::fmt::Display {
    std::fmt::from_fn(move |f| cause.map_or(Ok(()), |cause| write!(f, " ({cause})")))
}

fn too_stale_message(max_staleness_ms: u32, staleness_ms: Option<u32>) -> String {
    let age = match staleness_ms {
        Some(staleness_ms) => format!("may be up to {staleness_ms} ms old"),
        None => "has no staleness bound".to_owned(),
    };
    format!("too stale: the data {age}, but the read allows only {max_staleness_ms} ms. Too few replicas responded")
}

fn too_old_message(forgotten: u64, is_retry: bool) -> String {
    if is_retry {
        format!(
            "it is unknown whether this operation was applied, because its number is either too old (up to \
             {forgotten}) or more than {} s ahead of the cluster time: read the key, and check the client's clock",
            MAX_OPERATION_LEAD.as_secs()
        )
    } else {
        format!(
            "the key has forgotten the operations with numbers up to {forgotten}, so nothing was written: use the \
             current time in microseconds as the number"
        )
    }
}

fn precondition_message(precondition: Precondition) -> String {
    let (reason, advice) = match precondition {
        Precondition::Absent => ("the key has a value", ""),
        Precondition::Present => ("the key has no value", ""),
        Precondition::Unchanged => ("the key has changed since it was read", ": read it again before you retry"),
    };
    format!("nothing was written, because {reason}{advice}")
}

/// Why a context token cannot be used. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum ContextError {
    /// The context is malformed, or its MAC is invalid.
    #[error("the context is corrupt or forged ({bytes} bytes): send it exactly as you received it")]
    Corrupt { bytes: usize },
    /// The context comes from a newer or older version of sloop.
    #[error("the context has format {format}, but this node reads format 1: read the key again")]
    Format { format: u8 },
    /// The context comes from another cluster.
    #[error("the context comes from another cluster, or from before a restore into a new one: read the key again")]
    WrongCluster,
    /// The context belongs to another key. A write with it could replace versions that the writer has not seen.
    #[error("the context belongs to another key: read this key and use that context")]
    WrongKey,
    /// The counts that were read did not fit into the context, so a write with it could not remove exactly those.
    #[error(
        "the key has too many counters for a write with a context: remove some by name, or write without a context"
    )]
    TooManyCounters,
}

/// A write would exceed a limit on the versions of its key, so no version was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages describe the fields")]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum VersionLimit {
    /// The key would have more than [`MAX_SIBLINGS`](crate::limits::MAX_SIBLINGS) siblings.
    #[error(
        "the write would leave {siblings} siblings, but the limit is {max}: read the key and write with its context"
    )]
    Siblings { siblings: usize, max: usize },
    /// The key's versions would exceed [`MAX_VERSION_SET_BYTES`](crate::limits::MAX_VERSION_SET_BYTES).
    #[error(
        "the write would leave {bytes} bytes of versions, but the limit is {max}: read the key and write with its \
         context"
    )]
    Bytes { bytes: usize, max: usize },
    /// The key's causal history would exceed [`MAX_CLOCK_ENTRIES`](crate::limits::MAX_CLOCK_ENTRIES) ranges.
    #[error(
        "the write would leave {entries} entries in the causal history, but the limit is {max}: write without a \
         context"
    )]
    Clock { entries: usize, max: usize },
    /// A patch or its key would have more than [`MAX_FIELDS`](crate::limits::MAX_FIELDS) fields.
    #[error("the patch or its key would have {fields} fields, but the limit is {max}: remove some, or use more keys")]
    Fields { fields: usize, max: usize },
    /// The fields of a patch or its key would exceed [`MAX_FIELDS_BYTES`](crate::limits::MAX_FIELDS_BYTES).
    #[error("the fields would take {bytes} bytes, but the limit is {max}: put large values under keys of their own")]
    FieldBytes { bytes: usize, max: usize },
    /// A new counter has to wait until the key remembers at most [`MAX_REMOVED_SUMS`](crate::limits::MAX_REMOVED_SUMS).
    #[error(
        "the key takes no new counter while it remembers {floors} parts of removed ones, and the limit is {max}: retry \
         in a few seconds, once all nodes are up"
    )]
    RemovedCounters { floors: usize, max: usize },
}

/// The condition under which a conditional write applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
pub enum Precondition {
    /// The key has no value, or its value has expired.
    Absent,
    /// The key has not been written since the client read it (compare-and-set).
    Unchanged,
    /// The key has a value that has not expired.
    Present,
}
