//! Groups: several requests that change one linearizable key in a single step.

use super::{Request, RequestOptions, ServerError, malformed};
use crate::limits::MAX_GROUP_REQUESTS;
use crate::request::{MAX_BATCH_BYTES, request_bytes};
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
    /// The id of the whole group, which makes retries safe.
    pub operation: Option<OperationId>,
    /// The timeout.
    pub options: RequestOptions,
}

impl Group {
    pub(super) fn validate(&self) -> Result<(), ServerError> {
        let count = self.requests.len();
        let bytes: usize = self.requests.iter().map(request_bytes).sum();
        if count > MAX_GROUP_REQUESTS || bytes > MAX_BATCH_BYTES {
            return Err(malformed(format!(
                "{count} operations on one key take {bytes} bytes, but the limits are {MAX_GROUP_REQUESTS} and \
                 {MAX_BATCH_BYTES} bytes: send fewer at once"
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
