//! Groups: several requests that change one linearizable key in a single step.

use super::{Request, RequestOptions, ServerError, malformed};
use crate::limits::MAX_GROUP_REQUESTS;
use crate::types::{Key, OperationId};

/// Apply requests to a linearizable key in order, with nothing in between. One that fails does not undo the others.
///
/// Nodes create groups for the `MULTI` of Redis clients. They are not part of the client protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// The key of all requests.
    pub key: Key,
    /// Up to [`MAX_GROUP_REQUESTS`] gets, puts and edits. Of their options, only the expiry applies.
    pub requests: Vec<Request>,
    /// The group's part in an optimistic transaction, if any.
    pub watch: Option<Watch>,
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
        Group { key, requests, watch, operation: None, options: RequestOptions::default() }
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
