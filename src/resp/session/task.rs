//! The commands whose next request depends on the outcomes of their earlier ones.

use bytes::BytesMut;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::ring::Partition;

use super::listing::Listing;
use super::rename::Rename;
use super::step::Target;

/// A command that runs alone on its connection. It is complete when it has no next request, and none is in flight.
#[derive(Debug)]
pub(super) enum Task {
    Listing(Box<Listing>),
    Rename(Box<Rename>),
}

impl Task {
    pub(super) fn next_request(&mut self) -> Option<(Request, Target)> {
        let request = match self {
            Task::Listing(listing) => listing.next_request(),
            Task::Rename(rename) => rename.next_request(),
        }?;
        let page = if let Request::ListKeys(list) = &request { Some(list.partition) } else { None };
        Some((request, Target::Task(page)))
    }

    /// Handles the outcome of a request, which is a page of a partition or else concerns one key.
    pub(super) fn on_outcome(&mut self, page: Option<Partition>, outcome: Outcome) {
        match self {
            Task::Listing(listing) => listing.on_outcome(page, outcome),
            Task::Rename(rename) => rename.on_outcome(outcome),
        }
    }

    /// Returns the memory that has been collected for the reply, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Task::Listing(listing) => listing.key_bytes(),
            Task::Rename(_) => 0,
        }
    }

    /// Appends the reply of a complete task.
    pub(super) fn put(&self, out: &mut BytesMut) {
        match self {
            Task::Listing(listing) => listing.put(out),
            Task::Rename(rename) => rename.put(out),
        }
    }
}
