//! Why requests fail.

use bytes::Bytes;

use crate::limits::RETRY_AFTER;
use crate::types::{CoreId, LengthError, WallTime};

/// Why a request failed. The comment of each variant says whether anything was written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[cfg_attr(not(feature = "server"), non_exhaustive)]
#[expect(missing_docs, reason = "the messages say what the fields hold")]
pub enum ServerError {
    /// The node did not understand the request. Nothing was written.
    #[error("malformed request: {reason}")]
    Malformed { reason: String },
    /// A key, value or operation id has too few or too many bytes. Nothing was written.
    #[error(transparent)]
    Length(#[from] LengthError),
    /// The key begins with `=`, and such names are reserved. Nothing was written.
    #[error("keys that begin with \"=\" are reserved for a later version of sloop: choose another name")]
    ReservedKey,
    /// The expiry time of a put is not after `now`, the time of the cluster. Nothing was written.
    #[error(
        "the expiry time {} is in the past (it is now {}): give a future time, in milliseconds since 1970",
        .expires_at.0,
        .now.0
    )]
    AlreadyExpired { expires_at: WallTime, now: WallTime },
    /// The context cannot be used for this write. Nothing was written.
    #[error(transparent)]
    Context(#[from] ContextError),
    /// The write would take the key's set beyond a limit. Nothing was written.
    #[error(transparent)]
    VersionLimit(#[from] VersionLimit),
    /// The client used the operation id for another operation on this key. Nothing was written.
    #[error("this operation id was used on this key for another operation: use a fresh id for each operation")]
    OperationReused,
    /// The R or W of the request is larger than N: the key has fewer copies. Nothing was written.
    #[error("the request needs a quorum of {requested}, but the key has only {replication_factor} copies")]
    QuorumImpossible { requested: u8, replication_factor: u8 },
    /// The guard of a conditional write does not hold. This request wrote nothing. If it was a retry, an earlier try
    /// may still become visible. `context` is that of the key as it is now, without its values; empty if the reply to a
    /// batch has no room for it.
    #[error("{}", precondition_message(*precondition, *is_retry))]
    PreconditionFailed { precondition: Precondition, is_retry: bool, context: Bytes },
    /// Fewer than R owners responded, so the guard of a conditional write could not be checked. Nothing was written.
    #[error("nothing was written: the guard needs the answers of {needed} owners, and {got} responded")]
    PreconditionUnchecked { needed: u8, got: u8 },
    /// Too few replicas responded before the deadline. A write may still become visible later.
    #[error("quorum not met: {got} of {needed} required replicas responded before the deadline")]
    QuorumNotMet { needed: u8, got: u8 },
    /// The node has no room for another request. Nothing was written.
    #[error("the node is overloaded: retry after {retry_after_ms} ms")]
    Overloaded { retry_after_ms: u32 },
    /// The disk is full. Nothing was written; reads and deletes still work.
    #[error("the disk of this node is full: delete keys or free some space, and writes resume by themselves")]
    DiskFull,
    /// The core's log has failed, so the core refuses writes until the node restarts. A write that was in flight may
    /// still become visible later. Reads go on.
    #[error(
        "core {core} of this node refuses writes because its log has failed: repair the disk, then restart the node"
    )]
    WalFailed { core: CoreId },
    /// The store could not read the key's data. `reason` names the file.
    #[error("the stored data could not be read: {reason}")]
    Unreadable { reason: String },
    /// The reply is larger than a frame, but the request was done. If the request was part of a batch, send it alone.
    #[error("the reply has {bytes} bytes, but a frame holds at most {max}")]
    ReplyTooLarge { bytes: u64, max: u64 },
    /// The request arrived so late that its client has turned to another node, or given up. Nothing was written.
    #[error("the request arrived too late: it was on its way for {waited_ms} ms. Nothing was written")]
    TooLate { waited_ms: u32 },
    /// The owners that responded do not prove that the data is as fresh as the read asks for. `proven_ms` is `None` if
    /// they prove nothing.
    #[error("{}", too_stale_message(*max_staleness_ms, *staleness_ms))]
    TooStale { max_staleness_ms: u32, staleness_ms: Option<u32> },
    /// The owners that responded lack something that the context of the read has seen, and not all owners responded.
    #[error(
        "{responded} of {replicas} owners responded, and they lack data that the context of this read has seen: retry \
         when all owners respond"
    )]
    BehindContext { responded: u8, replicas: u8 },
    /// The node is stopping. Nothing was written.
    #[error("the node is stopping: connect to another node, or retry in a moment")]
    ShuttingDown,
    /// The node requires an authentication token, and the client sent none or a wrong one.
    #[error("an authentication token is required: pass the token that is configured on the node")]
    Unauthorized,
    /// The client's token does not allow the request: `reason` names the token, and what it allows. Nothing was
    /// written.
    #[error("not allowed: {reason}")]
    Forbidden { reason: String },
    /// Client and node support no common version of the protocol.
    #[error("this node supports only protocol versions {min} to {max}")]
    UnsupportedVersion { min: u16, max: u16 },
    /// The node has too many connections. Try again later, or on another node.
    #[error("too many connections: {open} are open, and {max} are allowed")]
    TooManyConnections { open: u32, max: u32 },
    /// A failure that only newer nodes know; this version never creates one. The code's range says whether anything was
    /// written (docs/PROTOCOL.md). `first` and `second` are numbers that belong to the failure.
    #[error("{text} (code {code})")]
    Other { code: u16, first: u64, second: u64, text: String },
}

impl ServerError {
    /// The failure of a request for which the node has no room.
    pub fn overloaded() -> ServerError {
        ServerError::Overloaded { retry_after_ms: u32::try_from(RETRY_AFTER.as_millis()).expect("the pause is short") }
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
                | ServerError::PreconditionUnchecked { .. }
        )
    }

    /// Whether a write with this failure may have been done all the same. This is so for codes from 200
    /// (`wire::failure`).
    pub fn may_have_written(&self) -> bool {
        match self {
            ServerError::QuorumNotMet { .. }
            | ServerError::WalFailed { .. }
            | ServerError::Unreadable { .. }
            | ServerError::ReplyTooLarge { .. } => true,
            ServerError::PreconditionFailed { is_retry, .. } => *is_retry,
            ServerError::Other { code, .. } => *code >= 200,
            _ => false,
        }
    }
}

fn too_stale_message(accepted_ms: u32, proven_ms: Option<u32>) -> String {
    let proven = match proven_ms {
        Some(proven_ms) => format!("can be {proven_ms} ms old"),
        None => "can be of any age".to_owned(),
    };
    format!("too stale: the data {proven}, and the read accepts {accepted_ms} ms. Too few owners respond to prove more")
}

/// What a refused guard says.
fn precondition_message(guard: Precondition, is_retry: bool) -> String {
    let (reason, advice) = match guard {
        Precondition::Absent => ("the key has a value", ""),
        Precondition::Unchanged => ("the key has changed since it was read", ": read it again, and decide anew"),
    };
    match is_retry {
        true => format!("{reason}, so this retry wrote nothing. An earlier try may have: read the key to find out"),
        false => format!("nothing was written, because {reason}{advice}"),
    }
}

/// Why a context cannot be used. Nothing was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContextError {
    /// The bytes are no context, or were changed.
    #[error("the context is damaged or forged ({bytes} bytes): pass it on exactly as a reply gave it")]
    Corrupt {
        /// Length of the token in bytes.
        bytes: usize,
    },
    /// The context comes from a newer or older version of sloop.
    #[error("the context has format {format}, this node reads format 3: read the key again")]
    Format {
        /// The format number of the context.
        format: u8,
    },
    /// The context comes from another cluster.
    #[error("the context comes from another cluster, or from before a restore into a new one: read the key again")]
    WrongCluster,
    /// The context belongs to another key. A write with it could replace versions that the writer has not seen.
    #[error("the context belongs to another key: read this key and use that context")]
    WrongKey,
}

/// The write of a client would exceed a limit of its set. No version was created. The client should read the key, and
/// write with the context of that read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionLimit {
    /// The set would have too many siblings.
    #[error("the write would leave {siblings} siblings, allowed are {max}: read the key and write with its context")]
    Siblings {
        /// Siblings after the write.
        siblings: usize,
        /// [`MAX_SIBLINGS`](crate::limits::SIBLINGS_MAX).
        max: usize,
    },
    /// The set would have too many bytes.
    #[error("the write would leave a set of {bytes} bytes, allowed are {max}: read the key and write with its context")]
    Bytes {
        /// Bytes after the write.
        bytes: usize,
        /// [`MAX_VERSION_SET_BYTES`](crate::limits::SET_BYTES_MAX).
        max: usize,
    },
    /// The history of the set would have too many ranges.
    #[error("the write would leave a clock of {entries} entries, allowed are {max}: write without a context")]
    Clock {
        /// Ranges after the write.
        entries: usize,
        /// [`MAX_CLOCK_ENTRIES`](crate::limits::CLOCK_ENTRIES_MAX).
        max: usize,
    },
}

/// The condition of a write. If the condition does not hold, the coordinator refuses the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precondition {
    /// The key has no value, or its value has expired.
    Absent,
    /// Nobody has written the key since the writer has read it.
    Unchanged,
}
