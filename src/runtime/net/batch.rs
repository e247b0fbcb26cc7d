//! Combines the outcomes of a batch into one response.

use std::rc::Rc;

use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{ClientResponse, Outcome, ServerError};
use sloop_wire::response::value_bytes;

use super::inbound::{Connection, RequestTag};

/// The outcomes of a batch, which arrive in any order.
#[derive(Debug)]
pub struct Batch {
    connection: Rc<Connection>,
    tag: RequestTag,
    outcomes: Vec<Option<Outcome>>,
    missing_results: usize,
    /// Bytes of the values in `outcomes`.
    total_value_bytes: usize,
}

impl Batch {
    pub fn new(connection: Rc<Connection>, tag: RequestTag, count: usize) -> Batch {
        Batch { connection, tag, outcomes: vec![None; count], missing_results: count, total_value_bytes: 0 }
    }

    pub fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Stores the outcome of one item, and returns true if the batch is now complete.
    pub fn on_outcome(&mut self, index: usize, outcome: Outcome) -> bool {
        self.total_value_bytes += value_bytes(&outcome);
        let previous = self.outcomes[index].replace(outcome);
        assert!(previous.is_none(), "item {index} completed twice");
        self.enforce_size_limit();
        self.missing_results -= 1;
        self.missing_results == 0
    }

    /// Replaces values with errors, starting at the last item, until the response fits into a frame.
    fn enforce_size_limit(&mut self) {
        for outcome in self.outcomes.iter_mut().rev().flatten() {
            if self.total_value_bytes <= MAX_RESPONSE_FRAME_BYTES {
                return;
            }
            let bytes = value_bytes(outcome);
            if bytes != 0 {
                self.total_value_bytes -= bytes;
                *outcome =
                    Err(ServerError::ReplyTooLarge { bytes: bytes as u64, max: MAX_RESPONSE_FRAME_BYTES as u64 });
            }
        }
    }

    pub fn into_response(self) -> (Rc<Connection>, RequestTag, ClientResponse) {
        let outcomes = self.outcomes.into_iter().map(|outcome| outcome.expect("every item has completed"));
        (self.connection, self.tag, ClientResponse::Batch(outcomes.collect()))
    }
}
