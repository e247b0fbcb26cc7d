//! A write whose version is not created yet.

use sloop_wire::message::{Delete, Expiry, Precondition, Put, Request, RequestOptions, ServerError, WriteMode};
use sloop_wire::ring::Partition;
use sloop_wire::types::{Key, Value};

use crate::causality::{ContextKey, Operation, Supersedes};
use crate::quorum::{Quorum, Quorums};
use crate::state::key_queues::KeyVersions;

/// A write whose version is not created yet.
#[derive(Debug)]
pub(super) struct PendingWrite {
    pub(super) key: Key,
    pub(super) partition: Partition,
    pub(super) value: Option<Value>,
    pub(super) supersedes: Supersedes,
    pub(super) guard: Option<Precondition>,
    pub(super) operation: Option<Operation>,
    pub(super) is_retry: bool,
    /// The W that the client asks for, 0 for the layout's W. `needed` is the resulting W when the request arrived.
    pub(super) asked: u8,
    pub(super) needed: u8,
    pub(super) strict: bool,
    /// When the value expires. The coordinator computes the time when it creates the version.
    pub(super) expiry: Option<Expiry>,
    /// What a read before this write has found on other owners. The new version builds on this state too.
    pub(super) seen: KeyVersions,
}

impl PendingWrite {
    /// The failure of a write that has timed out before its version was created.
    pub(super) fn not_met(&self) -> ServerError {
        match self.guard {
            Some(_) => ServerError::PreconditionUnchecked { needed: self.needed, got: 0 },
            None => ServerError::QuorumNotMet { needed: self.needed, got: 0 },
        }
    }

    /// Memory of the write in bytes, without a fixed part.
    pub(super) fn bytes(&self) -> usize {
        let context = match &self.supersedes {
            Supersedes::All | Supersedes::Nothing => 0,
            Supersedes::Seen(context) => context.bytes(),
        };
        self.key.as_bytes().len() + self.value.as_ref().map_or(0, Value::len) + context
    }

    /// Whether the write needs to know what R owners hold: a delete without a context deletes all of that, and a guard
    /// depends on it.
    pub(super) fn needs_quorum_read(&self) -> bool {
        self.guard.is_some() || (self.value.is_none() && self.is_blind())
    }

    /// How many owners the coordinator reads before such a write.
    pub(super) fn read_quorum(&self, quorums: Quorums) -> Quorum {
        if self.guard.is_some() { quorums.precondition_read() } else { quorums.read_at_most(0) }
    }

    /// Whether this is a write without a context, which replaces all values.
    pub(super) fn is_blind(&self) -> bool {
        self.supersedes == Supersedes::All
    }

    /// Whether only an owner may create the version. A fallback does not know what the owners hold.
    pub(super) fn needs_owner(&self) -> bool {
        self.strict || self.needs_quorum_read()
    }

    pub(super) fn operation(&self) -> &Operation {
        self.operation.as_ref().expect("only a write with an operation id is looked up")
    }

    /// The client's request, without its timeout.
    pub(super) fn into_request(self, context_key: ContextKey) -> Request {
        let key = self.key;
        let causality = match (self.supersedes, self.guard) {
            (Supersedes::All, None) => WriteMode::Blind,
            (Supersedes::All, Some(_)) => WriteMode::Absent,
            (Supersedes::Nothing, _) => WriteMode::Sibling,
            (Supersedes::Seen(context), None) => WriteMode::Context(context.encode(context_key, &key)),
            (Supersedes::Seen(context), Some(_)) => WriteMode::Unchanged(context.encode(context_key, &key)),
        };
        let operation = self.operation.map(|operation| operation.id);
        let terms = RequestOptions {
            quorum: self.asked,
            strict: self.strict,
            retry: self.is_retry,
            expiry: self.expiry,
            ..RequestOptions::default()
        };
        match self.value {
            Some(value) => Request::Put(Put { key, value, mode: causality, operation, options: terms }),
            None => Request::Delete(Delete { key, mode: causality, operation, options: terms }),
        }
    }
}
