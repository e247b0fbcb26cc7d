//! Groups: several requests that change one linearizable key in a single step.

use super::{Request, RequestOptions, ServerError, malformed};
use crate::limits::{MAX_BATCH_KEYS, MAX_GROUP_REQUESTS};
use crate::types::{Key, OperationId};

/// Apply requests to a linearizable key in order, with nothing in between. One that fails does not undo the others.
///
/// Nodes create groups for the `MULTI` of Redis clients. Only pipelines are part of the client protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The key of all requests.
    pub key: Key,
    /// Up to [`MAX_GROUP_REQUESTS`] gets, puts and edits. Of their options, only the expiry applies.
    pub requests: Vec<Request>,
    /// The group's part in an optimistic transaction, if any.
    pub watch: Option<Watch>,
    /// Whether it is a [pipeline](Group::pipeline).
    pub is_pipeline: bool,
    /// The id of the whole group, which makes retries safe.
    pub operation: Option<OperationId>,
    /// The timeout.
    pub options: RequestOptions,
}

/// The two steps of an optimistic transaction. Unlike a [compare-and-set](super::WriteMode::Revision), they also
/// compare the revision of a delete, and so notice a key that was created and deleted in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Watch {
    /// Instead of applying requests, reply with the revision of the key's last write in a [`Reply::Edit`]. This is a
    /// write, because a key that is not stored gets a tombstone to hold that revision.
    ///
    /// [`Reply::Edit`]: super::Reply::Edit
    Start,
    /// Apply the requests only if the key's last write still has this revision. Otherwise, and possibly once that write
    /// has been garbage-collected, fail with [`ServerError::PreconditionFailed`].
    Check(u64),
}

impl Group {
    /// Creates a group with the cluster's default options.
    pub fn new(key: Key, requests: Vec<Request>, watch: Option<Watch>) -> Group {
        Group { key, requests, watch, is_pipeline: false, operation: None, options: RequestOptions::default() }
    }

    /// Creates a group that is not atomic: the reply has the outcomes of one or more leading requests, and the others
    /// have had no effect.
    ///
    /// A pipeline starts with a write, and has up to [`MAX_BATCH_KEYS`] requests. They may also be deletes and, between
    /// nodes, atomic groups.
    pub fn pipeline(key: Key, requests: Vec<Request>) -> Group {
        Group { is_pipeline: true, ..Group::new(key, requests, None) }
    }

    pub(super) fn is_write(&self) -> bool {
        self.watch == Some(Watch::Start) || self.requests.iter().any(Request::is_write)
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.requests.iter().map(Request::value_bytes).sum()
    }

    pub(super) fn validate(&self) -> Result<(), ServerError> {
        let (count, max) = (self.requests.len(), if self.is_pipeline { MAX_BATCH_KEYS } else { MAX_GROUP_REQUESTS });
        if count > max {
            return Err(malformed(format!(
                "there are {count} operations on one key, but the limit is {max}: send fewer at once"
            )));
        }
        if self.is_pipeline && !self.requests.first().is_some_and(Request::is_write) {
            return Err(malformed("a pipeline must start with a write"));
        }
        for request in &self.requests {
            if request.may_wait() || request.operation().is_some() {
                return Err(malformed("a request in a pipeline can neither wait nor have an operation id of its own"));
            }
            if request.key() != Some(&self.key) {
                return Err(malformed("all requests of a group must have its key"));
            }
            request.validate()?;
        }
        Ok(())
    }
}
