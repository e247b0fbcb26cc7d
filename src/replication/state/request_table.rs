//! A table of requests in progress, with their deadlines.

use sloop_wire::types::Instant;

use super::continuations::{ReplyTo, Requester};
use crate::collections::table::Table;
use crate::io::arrival::Arrival;

/// Requests in progress, by requester.
#[derive(Debug)]
pub(crate) struct RequestTable<T> {
    requests: Table<Requester, (Arrival, T)>,
    /// A lower bound on all deadlines.
    earliest_deadline: Option<Instant>,
}

impl<T> RequestTable<T> {
    pub(crate) fn new(seed: u64) -> RequestTable<T> {
        RequestTable { requests: Table::new(seed), earliest_deadline: None }
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }

    pub(crate) fn contains(&self, requester: &Requester) -> bool {
        self.requests.contains(requester)
    }

    pub(crate) fn get(&self, requester: Requester) -> Option<&T> {
        self.requests.get(&requester).map(|(_, request)| request)
    }

    pub(crate) fn get_mut(&mut self, requester: Requester) -> Option<(ReplyTo, &mut T)> {
        self.requests.get_mut(&requester).map(|(arrival, request)| (ReplyTo { requester, arrival: *arrival }, request))
    }

    /// Adds a request, which must not be in the table already.
    pub(crate) fn insert(&mut self, reply_to: ReplyTo, request: T) {
        let ReplyTo { requester, arrival } = reply_to;
        let previous = self.requests.insert(requester, (arrival, request));
        let deadline = arrival.deadline;
        assert!(previous.is_none(), "request {requester:?} was added twice");
        self.earliest_deadline = Some(self.earliest_deadline.map_or(deadline, |earliest| earliest.min(deadline)));
    }

    /// Removes a request. The caller must either reply or insert it again.
    pub(crate) fn remove(&mut self, requester: Requester) -> Option<(ReplyTo, T)> {
        self.requests.remove(&requester).map(|(arrival, request)| (ReplyTo { requester, arrival }, request))
    }

    /// Returns the requesters whose request satisfies the predicate, sorted.
    pub(crate) fn matching(&self, predicate: impl Fn(&T) -> bool) -> Vec<Requester> {
        self.requests.keys_where(|(_, request)| predicate(request))
    }

    /// Returns the requesters whose deadline has passed, sorted, or `None` if no deadline can have passed. After
    /// `Some`, the caller must remove those requests and call [`RequestTable::finish_expiry`].
    pub(crate) fn expired(&self, now: Instant) -> Option<Vec<Requester>> {
        if now < self.earliest_deadline? {
            return None;
        }
        Some(self.requests.keys_where(|(arrival, _)| arrival.deadline <= now))
    }

    /// Recomputes the earliest deadline after the expired requests have been removed.
    pub(crate) fn finish_expiry(&mut self, now: Instant) {
        self.earliest_deadline = self.requests.min_of(|(arrival, _)| arrival.deadline);
        assert!(self.earliest_deadline.is_none_or(|deadline| deadline > now), "no request outlives its deadline");
    }
}
