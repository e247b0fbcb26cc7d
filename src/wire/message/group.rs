//! Groups: several requests that change one linearizable key in a single step.

use super::{Request, RequestOptions, ServerError, malformed};
use crate::limits::MAX_GROUP_REQUESTS;
use crate::types::{Key, OperationId};

/// Apply requests to a linearizable key in order, with nothing in between. One that fails does not undo the others.
///
/// Nodes create groups for the `MULTI` and the pipelines of Redis clients. They are not part of the client protocol.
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

    /// Creates a group that is not atomic, and whose requests may be groups that are. It needs cluster version 5.
    ///
    /// The reply has the outcomes of one or more leading requests, and the others have had no effect. The outcomes of a
    /// retry have only their errors, values and sums, whether an edit was applied, and when a value that was read
    /// expires.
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
        let count = self.requests.len();
        if count > MAX_GROUP_REQUESTS {
            return Err(malformed(format!(
                "there are {count} operations on one key, but the limit is {MAX_GROUP_REQUESTS}: send fewer at once"
            )));
        }
        for request in &self.requests {
            if request.key() != Some(&self.key) {
                return Err(malformed("all requests of a group must have its key"));
            }
            request.validate()?;
        }
        Ok(())
    }
}
