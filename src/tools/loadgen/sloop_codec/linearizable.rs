//! Writes to linearizable keys, whose operation ids consist of a writer and a number.

use std::time::{Duration, SystemTime};

use sloop_wire::message::{
    Change, ClientResponse, Edit, OperationNumber, Put, Reply, Request, RequestOptions, WriteMode,
};
use sloop_wire::types::{Key, Value};
use sloop_wire::{Frame, decode_response};

use crate::codec::{KeyRequest, RequestError, Slot};

/// The writers of one connection, one for each slot.
#[derive(Clone, Debug)]
pub(super) struct Writers {
    /// The writer of slot 0, or `None` to omit operation ids.
    first: Option<u64>,
    /// The number of the last write, or 0 if there has been none.
    number: u64,
    /// The revision that the last write created, unless it has failed.
    revision: Option<u64>,
}

impl Writers {
    pub(super) fn new(first: Option<u64>) -> Writers {
        Writers { first, number: 0, revision: None }
    }

    pub(super) fn have_written(&self) -> bool {
        self.number > 0
    }

    /// Builds a write. A compare-and-set is unconditional if the previous write has failed or there was none.
    pub(super) fn request(&mut self, slot: Slot, request: KeyRequest<'_>, options: RequestOptions) -> Request {
        #[expect(clippy::disallowed_methods, reason = "the protocol asks for the wall clock")]
        let time = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or(Duration::ZERO);
        self.number = (time.as_micros() as u64).max(self.number + 1);
        let writer = self.first.map(|first| first.wrapping_add(slot.0.into()));
        let operation = writer.map(|writer| OperationNumber { writer, number: self.number }.pack());
        let key = Key::new(request.key()).expect("the key length is valid");
        let mode = match (request, self.revision.take()) {
            (KeyRequest::CompareAndSet { .. }, Some(revision)) => WriteMode::Revision(revision),
            _ => WriteMode::Blind,
        };
        match request {
            KeyRequest::Put { value, .. } | KeyRequest::CompareAndSet { value, .. } => {
                let value = Value::new(value.to_vec()).expect("the caller has checked the length");
                Request::Put(Put { key, value, mode, operation, options })
            }
            KeyRequest::Add { .. } => Request::Edit(Edit { operation, options, ..Edit::new(key, Change::Add(1)) }),
            KeyRequest::Get { .. } | KeyRequest::Delete { .. } => unreachable!("this is not a put or an add"),
        }
    }

    /// Decodes the response to a write that has succeeded.
    pub(super) fn on_written(&mut self, response: &[u8]) -> Result<(), RequestError> {
        self.revision = match decode_response(Frame::borrowed(response)).map_err(RequestError::malformed)? {
            ClientResponse::Single(Ok(Reply::Write(written))) => Some(written.revision()),
            ClientResponse::Single(Ok(Reply::Edit(_))) => None,
            other => return Err(RequestError::malformed(format!("unexpected response {other:?}"))),
        };
        Ok(())
    }
}
