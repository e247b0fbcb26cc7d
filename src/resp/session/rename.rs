//! RENAME, which reads the source, writes the target, and deletes the source unless it has changed. It writes each key
//! at most once. A failure or a concurrent write can leave both keys, but never neither.

use bytes::BytesMut;
use sloop_wire::message::{
    Change, Delete, Edit, Expiry, Get, Outcome, Reply, Request, RequestOptions, ServerError, SetCondition, WriteMode,
};
use sloop_wire::types::Key;

use crate::error::Error;
use crate::reply::OK;

/// A RENAME in progress. It is complete when it has no next request, and none is in flight.
#[derive(Debug)]
pub(super) struct Rename {
    source: Key,
    target: Key,
    next_request: Option<Request>,
    phase: Phase,
    error: Option<Error>,
}

/// The request whose outcome comes next.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Read,
    /// The write of the target, with the value of this revision of the source.
    Copy(u64),
    Delete,
}

impl Rename {
    pub(super) fn new(source: Key, target: Key) -> Rename {
        let next_request = Some(Request::Get(Get::new(source.clone())));
        Rename { source, target, next_request, phase: Phase::Read, error: None }
    }

    pub(super) fn next_request(&mut self) -> Option<Request> {
        self.next_request.take()
    }

    pub(super) fn on_outcome(&mut self, outcome: Outcome) {
        self.next_request = self.request_after(outcome).unwrap_or_else(|error| {
            self.error = Some(error);
            None
        });
    }

    fn request_after(&mut self, outcome: Outcome) -> Result<Option<Request>, Error> {
        let mut options = RequestOptions::default();
        match (self.phase, outcome) {
            (Phase::Read, Ok(reply)) => {
                let found = if let Reply::Read(read) = reply { read.siblings.into_iter().next() } else { None };
                let found = found.ok_or(Error::new("ERR no such key"))?;
                if self.source == self.target {
                    return Ok(None);
                }
                self.phase = Phase::Copy(found.dot.counter);
                options.expiry = found.expires_at.map(Expiry::At);
                let change = Change::Set { value: found.value, condition: SetCondition::Always, keeps_expiry: false };
                Ok(Some(Request::Edit(Edit { options, ..Edit::new(self.target.clone(), change) })))
            }
            (Phase::Copy(revision), Ok(_)) => {
                self.phase = Phase::Delete;
                let (key, mode) = (self.source.clone(), WriteMode::Revision(revision));
                Ok(Some(Request::Delete(Delete { key, mode, operation: None, options })))
            }
            (Phase::Delete, Ok(_)) => Ok(None),
            (Phase::Read, Err(error)) => Err(Error::from_server(&error, false)),
            (Phase::Copy(_), Err(error)) => Err(Error::from_server(&error, true)),
            (Phase::Delete, Err(ServerError::PreconditionFailed { .. })) => Err(Error::new(
                "UNCERTAIN the target was written, but the source changed meanwhile and was left as it is: check both",
            )),
            (Phase::Delete, Err(error)) => {
                Err(Error::new(format!("UNCERTAIN the target was written, but the source may still exist: {error}")))
            }
        }
    }

    /// Appends the reply of a complete RENAME.
    pub(super) fn put(&self, out: &mut BytesMut) {
        match &self.error {
            Some(error) => error.put(out),
            None => out.extend_from_slice(OK),
        }
    }
}
