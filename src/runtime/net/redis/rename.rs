//! RENAME, which reads the source, writes the target, and deletes the source unless it has changed. A failure can leave
//! both keys, but never neither.

use bytes::BytesMut;
use sloop_resp::{Error, OK};
use sloop_wire::message::{
    Change, Delete, Edit, Expiry, Get, Outcome, Reply, Request, RequestOptions, ServerError, SetCondition, WriteMode,
};
use sloop_wire::types::Key;

/// How often a source that keeps changing is copied.
const MAX_COPIES: u32 = 8;

/// A RENAME in progress. It is complete when it has no next request, and none is in flight.
#[derive(Debug)]
pub(super) struct Rename {
    source: Key,
    target: Key,
    pub(super) next_request: Option<Request>,
    /// The revision of the source that is being copied.
    revision: u64,
    copies: u32,
    error: Option<Error>,
}

impl Rename {
    pub(super) fn new(source: Key, target: Key) -> Rename {
        let next_request = Some(Request::Get(Get::new(source.clone())));
        Rename { source, target, next_request, revision: 0, copies: 0, error: None }
    }

    pub(super) fn on_outcome(&mut self, outcome: Outcome) {
        self.next_request = self.request_after(outcome).unwrap_or_else(|error| {
            self.error = Some(error);
            None
        });
    }

    fn request_after(&mut self, outcome: Outcome) -> Result<Option<Request>, Error> {
        let key = self.source.clone();
        let mut options = RequestOptions::default();
        Ok(match outcome {
            Ok(Reply::Read(found)) => match found.siblings.into_iter().next() {
                None if self.copies == 0 => return Err(Error::new("ERR no such key")),
                None => {
                    return Err(Error::new("UNCERTAIN the source was deleted after it had been copied to the target"));
                }
                Some(_) if key == self.target => None,
                Some(found) => {
                    self.copies += 1;
                    self.revision = found.dot.counter;
                    options.expiry = found.expires_at.map(Expiry::At);
                    let change =
                        Change::Set { value: found.value, condition: SetCondition::Always, keeps_expiry: false };
                    Some(Request::Edit(Edit { options, ..Edit::new(self.target.clone(), change) }))
                }
            },
            Ok(Reply::Edit(_)) => Some(Request::Delete(Delete {
                key,
                mode: WriteMode::Revision(self.revision),
                operation: None,
                options,
            })),
            Ok(_) => None,
            Err(ServerError::PreconditionFailed { .. }) if self.copies < MAX_COPIES => {
                Some(Request::Get(Get::new(key)))
            }
            Err(error) if self.copies == 0 => return Err(Error::from_server(&error, false)),
            Err(error) => return Err(Error::new(format!("UNCERTAIN both keys may exist: {error}"))),
        })
    }

    /// Appends the reply of a complete RENAME.
    pub(super) fn put(&self, out: &mut BytesMut) {
        match &self.error {
            Some(error) => error.put(out),
            None => out.extend_from_slice(OK),
        }
    }
}
