//! Events that a shard reports for the log. The runtime logs them, and the simulator adds them to its trace.

use std::fmt;

use sloop_wire::ring::Partition;
use sloop_wire::types::NodeId;

use crate::io::Unreadable;
use crate::peer::{PeerResponse, PeerResult, Rejection, RpcError};

/// Something that an operator may need to know about. `Display` gives the log message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// Another node has a version that this shard once created but no longer has, so the data directory was restored
    /// from an old image.
    DiskRollback,
    /// A repair session has failed. The partition is retried after a backoff.
    SessionFailed {
        /// The purpose of the session.
        kind: SessionKind,
        /// The partition that was being synchronized.
        partition: Partition,
        /// Why the session failed.
        reason: FailureReason,
    },
    /// A garbage collection round that this shard led has failed. A later round collects its tombstones.
    GcRoundFailed {
        /// The partition that was being collected.
        partition: Partition,
        /// The round number.
        round: u32,
        /// Why the round failed.
        reason: FailureReason,
    },
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
Event::DiskRollback => f.write_str("detected a rollback: the data directory is an old image. Deleted keys may return, so replace this node"),
Event::SessionFailed { kind, partition, reason } => {
                let kind = match kind {
                    SessionKind::Transfer => "transfer",
                    SessionKind::Repair => "repair",
                    SessionKind::Cleanup => "cleanup",
                };
                write!(f, "{kind} of partition {partition} failed and will be retried: {reason}")
            }
            Event::GcRoundFailed { partition, round, reason } => {
                write!(
                    f,
                    "garbage collection round {round} of partition {partition} failed and will be retried: {reason}"
                )
            }
        }
    }
}

/// The purpose of a repair session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// Streams a partition that this node gains in a layout change from one of its old replicas.
    Transfer,
    /// Reconciles two replicas that have diverged, in both directions.
    Repair,
    /// Pushes a partition that this node does not replicate to all of its replicas, and then deletes it locally.
    Cleanup,
}

/// Why a repair session or a garbage collection round has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FailureReason {
    /// A node rejected a request.
    #[error("node {0} rejected the request ({1:?})")]
    Rejected(NodeId, Rejection),
    /// A request to a node timed out or could not be delivered.
    #[error("node {0} did not respond ({1:?})")]
    NoResponse(NodeId, RpcError),
    /// A node's response does not match the request.
    #[error("node {0} sent an invalid response")]
    InvalidResponse(NodeId),
    /// The local store could not read the data.
    #[error("a local read failed: {0}")]
    Unreadable(Unreadable),
    /// The local WAL has failed.
    #[error("the local WAL has failed")]
    WalFailed,
    /// The round timed out while waiting for this node, and possibly others.
    #[error("timed out waiting for node {0}")]
    Timeout(NodeId),
    /// This node could not fence the round, because it received a write for the partition after it had drained.
    #[error("node {0} received a write for the partition during the round")]
    ConcurrentWrite(NodeId),
    /// A layout change interrupted the round.
    #[error("the layout has changed")]
    LayoutChanged,
}

impl FailureReason {
    /// Classifies a response from `node` that is not the expected one.
    pub(crate) fn unexpected(node: NodeId, response: &PeerResult) -> FailureReason {
        match response {
            Ok(PeerResponse::Rejected(rejection)) => FailureReason::Rejected(node, *rejection),
            Ok(_) => FailureReason::InvalidResponse(node),
            Err(error) => FailureReason::NoResponse(node, *error),
        }
    }
}
