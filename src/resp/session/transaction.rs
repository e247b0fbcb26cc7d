//! Buffers the reply to an EXEC until all of its commands have run.
//!
//! Clients raise an error that replaces the array of an EXEC, but many ignore one inside it. So the array may contain
//! only errors that Redis also returns, and any other failure becomes the whole reply.

use bytes::BytesMut;
use sloop_wire::message::{Outcome, Reply};

use crate::error::Error;
use crate::reply::put_array;

/// The reply to an EXEC whose commands are running.
#[derive(Debug)]
pub(super) struct Transaction {
    held: BytesMut,
    /// Whether the start of the array has been sent, so that no error can replace it.
    is_released: bool,
    /// The first reply that Redis would not have given.
    failure: Option<Error>,
    may_have_written: bool,
    /// Whether it depends on a WATCH. Clients then take a closed connection for a conflict, and run it again.
    is_watched: bool,
}

/// A transaction has failed after a part of its reply was sent. Only closing the connection can report that.
#[derive(Debug)]
pub(super) struct Truncated;

impl Transaction {
    /// Starts the reply to an EXEC of this many commands.
    pub(super) fn new(commands: usize, is_watched: bool) -> Transaction {
        let mut held = BytesMut::new();
        put_array(&mut held, commands);
        Transaction { held, is_released: false, failure: None, may_have_written: false, is_watched }
    }

    /// Notes the outcome of one of its writes.
    pub(super) fn on_write(&mut self, outcome: &Outcome) {
        self.may_have_written |= may_have_written(outcome);
    }

    /// Takes the reply of one of its commands, which is in `out` from `start` on.
    pub(super) fn on_reply(&mut self, out: &mut BytesMut, start: usize) {
        if self.failure.is_none() {
            self.failure = Error::failure_in(&out[start..]);
        }
        if self.failure.is_some() {
            self.held = BytesMut::new();
            out.truncate(start);
        } else if !self.is_released {
            self.held.extend_from_slice(&out[start..]);
            out.truncate(start);
        }
    }

    /// Returns the failure of the transaction, if that is a rejection.
    pub(super) fn rejection(&self) -> Option<Error> {
        self.failure.clone().filter(Error::is_unsupported)
    }

    /// Returns the number of buffered bytes.
    pub(super) fn bytes(&self) -> usize {
        self.held.len()
    }

    /// Frees the memory of a reply that is too large to hold back. A watched transaction fails, because its reply must
    /// not end halfway. Any other starts to send it.
    pub(super) fn stop_holding(&mut self, out: &mut BytesMut, max_bytes: usize) {
        if self.is_watched {
            self.held = BytesMut::new();
            self.failure = Some(Error::reply_too_large(max_bytes));
        } else {
            self.release(out);
        }
    }

    /// Appends the buffered replies, and stops buffering. The transaction must not have failed.
    fn release(&mut self, out: &mut BytesMut) {
        out.extend_from_slice(&std::mem::take(&mut self.held));
        self.is_released = true;
    }

    /// Appends the rest of the reply, once all commands have run.
    pub(super) fn finish(mut self, out: &mut BytesMut) -> Result<(), Truncated> {
        match self.failure.take() {
            None => self.release(out),
            Some(_) if self.is_released => return Err(Truncated),
            Some(error) if self.may_have_written => error.uncertain_exec().put(out),
            Some(error) => error.abort_exec().put(out),
        }
        Ok(())
    }
}

fn may_have_written(outcome: &Outcome) -> bool {
    match outcome {
        Ok(Reply::Write(_)) => true,
        Ok(Reply::Edit(edited)) => edited.applied,
        Ok(Reply::Group(outcomes)) => outcomes.iter().any(may_have_written),
        Ok(_) => false,
        Err(error) => error.may_have_written(),
    }
}
