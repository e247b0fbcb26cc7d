//! Makes EXEC and the commands with several keys atomic for each key.
//!
//! Before such a command starts, the requests that share a key are collected into a [`Group`]. The command then runs as
//! usual, except that the group takes the place of its first request, and provides the outcomes of the others.

use std::collections::{BTreeMap, VecDeque};
use std::mem;

use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::limits::MAX_GROUP_REQUESTS;
use sloop_wire::message::{Group, Outcome, Reply, Request, ServerError};
use sloop_wire::request::request_bytes;
use sloop_wire::response::value_bytes;
use sloop_wire::types::Key;

use crate::error::Error;

/// The groups of one connection.
#[derive(Debug, Default)]
pub(super) struct Groups {
    planned: BTreeMap<Key, Planned>,
    planned_bytes: usize,
    completed: BTreeMap<Key, Completed>,
    outcome_bytes: usize,
}

#[derive(Debug, Default)]
struct Planned {
    /// Empty once the group has been sent.
    requests: Vec<Request>,
    /// Number of its requests that the command has yet to reach.
    remaining: usize,
}

#[derive(Debug)]
struct Completed {
    /// The outcomes whose turn has not come.
    outcomes: VecDeque<Outcome>,
    is_write: bool,
}

impl Groups {
    /// Finds the groups of a command. `requests` is called twice, so that only the requests that share a key are held
    /// in memory.
    ///
    /// # Errors
    /// If the groups are too large.
    pub(super) fn plan<I: Iterator<Item = Request>>(&mut self, requests: impl Fn() -> I) -> Result<(), Error> {
        let mut hashes: Vec<u64> = requests().filter_map(|request| request.key().map(Key::ring_hash)).collect();
        hashes.sort_unstable();
        let shared: Vec<u64> = hashes.chunk_by(u64::eq).filter(|run| run.len() > 1).flatten().copied().collect();
        if shared.is_empty() {
            return Ok(());
        }
        if shared.len() > MAX_GROUP_REQUESTS {
            return Err(Error::unsupported(format!(
                "{} operations share a key, but the limit is {MAX_GROUP_REQUESTS}",
                shared.len()
            )));
        }
        let mut planned: BTreeMap<Key, Planned> = BTreeMap::new();
        for request in requests() {
            let Some(key) = request.key().filter(|key| shared.binary_search(&key.ring_hash()).is_ok()) else {
                continue;
            };
            let group = planned.entry(key.clone()).or_default();
            group.requests.push(request);
            group.remaining += 1;
        }
        self.planned_bytes = planned.values().map(|group| memory_of(&group.requests)).sum();
        self.planned = planned;
        Ok(())
    }

    /// Returns what to send for the next request of a command: the request itself, or its group.
    ///
    /// # Errors
    /// The request's key, if its group has been sent already. [`Groups::next_outcome`] then has its outcome.
    #[inline]
    pub(super) fn substitute(&mut self, request: Request) -> Result<Request, Key> {
        let Some((key, group)) = request.key().and_then(|key| Some((key, self.planned.get_mut(key)?))) else {
            return Ok(request);
        };
        let requests = mem::take(&mut group.requests);
        group.remaining -= 1;
        if group.remaining == 0 {
            self.planned.remove(key);
        }
        if requests.is_empty() {
            return Err(key.clone());
        }
        self.planned_bytes -= memory_of(&requests);
        Ok(Request::Group(Group::new(key.clone(), requests, None)))
    }

    /// Stores the outcome of a group that was sent before its commands ran, as the EXEC of a watched key does.
    pub(super) fn on_early_outcome(&mut self, group: &Group, outcome: Outcome) {
        if !group.requests.is_empty() {
            self.planned.insert(group.key.clone(), Planned { requests: Vec::new(), remaining: group.requests.len() });
            self.on_outcome(group, outcome);
        }
    }

    /// Stores the outcome of a group. If it has failed, each of its requests has. So has one whose value does not fit.
    pub(super) fn on_outcome(&mut self, group: &Group, outcome: Outcome) {
        let mut outcomes = match outcome {
            Ok(Reply::Group(outcomes)) if outcomes.len() == group.requests.len() => outcomes,
            Ok(Reply::Read(_)) | Err(_) => vec![outcome; group.requests.len()],
            Ok(_) => vec![Err(ServerError::ResultLost); group.requests.len()],
        };
        for outcome in &mut outcomes {
            let bytes = self.outcome_bytes + value_bytes(outcome);
            if bytes > MAX_RESPONSE_FRAME_BYTES {
                *outcome =
                    Err(ServerError::ReplyTooLarge { bytes: bytes as u64, max: MAX_RESPONSE_FRAME_BYTES as u64 });
            } else {
                self.outcome_bytes = bytes;
            }
        }
        let is_write = group.requests.iter().any(Request::is_write);
        self.completed.insert(group.key.clone(), Completed { outcomes: outcomes.into(), is_write });
    }

    /// Removes and returns the outcome of the next request in the group of a key, and whether that group writes.
    pub(super) fn next_outcome(&mut self, key: &Key) -> (Outcome, bool) {
        let group = self.completed.get_mut(key).expect("a group completes before its requests");
        let outcome = group.outcomes.pop_front().expect("a group is removed with its last outcome");
        let is_write = group.is_write;
        if group.outcomes.is_empty() {
            self.completed.remove(key);
        }
        self.outcome_bytes -= value_bytes(&outcome);
        (outcome, is_write)
    }

    /// Returns the memory that requests and values hold here, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.planned_bytes + self.outcome_bytes
    }
}

fn memory_of(requests: &[Request]) -> usize {
    size_of_val(requests) + requests.iter().map(request_bytes).sum::<usize>()
}
