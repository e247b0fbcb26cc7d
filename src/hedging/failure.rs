//! The classification of failed attempts, which clients and forwarding nodes share.

use std::time::Duration;

use sloop_wire::message::{Request, ServerError};

/// What a failed attempt means for the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Failure {
    /// Why the attempt has failed.
    pub cause: Cause,
    /// Whether the attempt may have been applied, or may still be, if it was a write.
    pub may_have_written: bool,
}

/// Why an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// There is no connection to the node, or it is shutting down.
    Gone,
    /// The node has shed the request, and asks for this delay.
    Overloaded(Duration),
    /// The request was in transit for this long, which is too long.
    Late(Duration),
    /// The coordinator has reached too few replicas. It may be cut off from the others.
    NoQuorum,
    /// Several replicas have answered the lookup of a patch, and lack it.
    NotFound,
    /// The replicas that the coordinator has reached are too stale for the read.
    Stale,
    /// The node's disk is full or has failed.
    Disk,
    /// The cluster cannot serve the request for now, whichever node is asked.
    Unavailable,
    /// The number in the operation id is too far from the cluster time.
    Number,
    /// The key's state rules the write out. A linearizable key records that for a retry, so that no earlier attempt has
    /// applied or ever will.
    Conflict,
    /// The reply does not fit into a frame.
    TooLarge,
    /// Another attempt would fail in the same way.
    Final,
}

impl Failure {
    /// Classifies the error of a node.
    pub fn of(error: &ServerError) -> Failure {
        let cause = match *error {
            ServerError::ShuttingDown | ServerError::TooManyConnections { .. } => Cause::Gone,
            ServerError::Overloaded { retry_after_ms, .. } => {
                Cause::Overloaded(Duration::from_millis(retry_after_ms.into()))
            }
            ServerError::TooLate { waited_ms } => Cause::Late(Duration::from_millis(waited_ms.into())),
            ServerError::PatchNotFound { needed: 2.. } => Cause::NotFound,
            ServerError::NoMajority { .. } | ServerError::QuorumNotMet { .. } | ServerError::PatchNotFound { .. } => {
                Cause::NoQuorum
            }
            ServerError::TooStale { .. } | ServerError::BehindContext { .. } => Cause::Stale,
            ServerError::DiskFull | ServerError::WalFailed { .. } | ServerError::Unreadable { .. } => Cause::Disk,
            ServerError::ClocksDisagree | ServerError::Other { code: 100..200, .. } => Cause::Unavailable,
            ServerError::OperationAhead { .. } | ServerError::OperationTooOld { is_retry: false, .. } => Cause::Number,
            ServerError::PreconditionFailed { .. }
            | ServerError::ConditionFailed { .. }
            | ServerError::EditRejected(_)
            | ServerError::AlreadyExpired { .. } => Cause::Conflict,
            ServerError::ReplyTooLarge { .. } => Cause::TooLarge,
            _ => Cause::Final,
        };
        Failure { cause, may_have_written: error.may_have_written() }
    }

    /// Returns the failure of an attempt whose connection has ended, or could not be opened.
    pub fn lost(was_sent: bool) -> Failure {
        Failure { cause: Cause::Gone, may_have_written: was_sent }
    }
}

impl Cause {
    /// Returns whether the coordinator has reached too few of the replicas that the request needs.
    pub fn is_missed_quorum(self) -> bool {
        matches!(self, Cause::NoQuorum | Cause::NotFound | Cause::Stale)
    }

    /// Returns whether a forwarding node passes the request on to another coordinator. It leaves overload and stale
    /// replicas to the client, which can wait.
    pub fn is_fault_of_coordinator(self) -> bool {
        matches!(self, Cause::Gone | Cause::Late(_) | Cause::NoQuorum | Cause::NotFound | Cause::Disk)
    }
}

/// Marks a write of which an earlier attempt may have been applied. A patch becomes a lookup, because a second run
/// could count an add twice, or bring a removed field back.
pub fn mark_as_retry(request: &mut Request) {
    if let Request::Patch(patch) = request {
        patch.is_lookup = true;
    }
    if let Some(options) = request.options_mut() {
        options.retry = true;
    }
}
