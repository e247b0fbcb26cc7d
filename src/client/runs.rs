//! Combines the consecutive requests for one key of a batch, so that they share a round trip.
//!
//! Equal gets share one request. The writes of a linearizable key go in a pipeline. Those of an ordinary key become one
//! write with the same effect, and share its reply.

use std::collections::BTreeMap;
use std::iter::repeat_n;

use sloop_wire::limits::{MAX_BATCH_KEYS, MAX_FIELDS, max_pipeline_bytes};
use sloop_wire::message::{Edit, FieldChange, Group, Patch, Put, Reply, Request, WriteMode};
use sloop_wire::request::request_bytes;

use super::error::{Error, Result};

/// The requests for one key, and the replies to the leading ones.
pub(super) struct Runs<'a> {
    requests: &'a [Request],
    pub(super) replies: Vec<Result<Reply>>,
    /// The number of requests that the current run stands for.
    length: usize,
    /// Whether a run of writes was refused, so that each has to go alone.
    is_refused: bool,
}

impl<'a> Runs<'a> {
    pub(super) fn new(requests: &'a [Request]) -> Runs<'a> {
        Runs { requests, replies: Vec::with_capacity(requests.len()), length: 0, is_refused: false }
    }

    /// Returns the request that stands for the next run, or `None` once all requests have a reply.
    pub(super) fn start(&mut self) -> Option<Request> {
        let rest = &self.requests[self.replies.len()..];
        let first = rest.first()?;
        let combined = match first {
            _ if rest.len() == 1 || self.is_refused => None,
            Request::Get(_) => Some((first.clone(), rest.iter().take_while(|request| *request == first).count())),
            Request::Put(Put { key, .. }) | Request::Edit(Edit { key, .. }) if key.is_linearizable() => {
                let run = leading(rest);
                (run.len() > 1).then(|| (Request::Group(Group::pipeline(key.clone(), run.to_vec())), run.len()))
            }
            Request::Put(put) => merge_puts(put, rest),
            Request::Patch(patch) => merge_patches(patch, leading(rest)),
            _ => None,
        };
        let (request, length) = combined.unwrap_or_else(|| (first.clone(), 1));
        self.length = length;
        Some(request)
    }

    /// Takes the reply to the current run, which may complete only its leading requests, or none.
    pub(super) fn finish(&mut self, reply: Result<Reply>) {
        let is_write = self.requests[self.replies.len()].is_write();
        match reply {
            Ok(Reply::Group(outcomes)) if (1..=self.length).contains(&outcomes.len()) => {
                self.replies.extend(outcomes.into_iter().map(|outcome| outcome.map_err(Error::from)));
            }
            // Any one of the writes may be the reason.
            Err(error) if is_write && self.length > 1 && !error.may_have_written() => self.is_refused = true,
            reply => self.replies.extend(repeat_n(reply, self.length)),
        }
    }
}

/// Returns the leading requests that fit into one.
fn leading(requests: &[Request]) -> &[Request] {
    let mut free_bytes = max_pipeline_bytes(requests.first().map_or(0, request_bytes));
    let fits = |request: &&Request| {
        free_bytes = free_bytes.saturating_sub(request_bytes(request));
        free_bytes > 0
    };
    &requests[..requests.iter().take(MAX_BATCH_KEYS).take_while(fits).count()]
}

/// Returns the put that replaces the leading ones, and their number. The last put of a series goes alone, so that the
/// contexts of the others do not cover it.
fn merge_puts(first: &Put, requests: &[Request]) -> Option<(Request, usize)> {
    let is_alike = |request: &&Request| {
        matches!(request, Request::Put(Put { mode: WriteMode::Blind, operation: None, options, .. })
            if *options == first.options)
    };
    let count = requests.iter().take_while(is_alike).count();
    (count > 2).then(|| (requests[count - 2].clone(), count - 1))
}

/// Returns one patch with the effect of the leading ones, and their number. It is refused if any of them would be for
/// an overflow, because only amounts of the same sign are summed.
fn merge_patches(first: &Patch, requests: &[Request]) -> Option<(Request, usize)> {
    let mut merged = BTreeMap::new();
    let mut count = 0;
    for request in requests {
        let Request::Patch(patch @ Patch { operation: None, copy: None, is_restore: false, .. }) = request else {
            break;
        };
        if (patch.ttl, patch.options) != (first.ttl, first.options) || merged.len() + patch.changes.len() > MAX_FIELDS {
            break;
        }
        let changes: Option<Vec<_>> = patch
            .changes
            .iter()
            .map(|(name, change)| Some((name.clone(), merge_changes(merged.get(name), change)?)))
            .collect();
        let Some(changes) = changes else { break };
        merged.extend(changes);
        count += 1;
    }
    (count > 1).then(|| (Request::Patch(Patch { changes: merged.into_iter().collect(), ..first.clone() }), count))
}

fn merge_changes(earlier: Option<&FieldChange>, later: &FieldChange) -> Option<FieldChange> {
    match (earlier, later) {
        (None, _) | (Some(FieldChange::Set(_)), FieldChange::Set(_)) => Some(later.clone()),
        (Some(FieldChange::Add(a)), FieldChange::Add(b)) if (*a < 0) == (*b < 0) => {
            a.checked_add(*b).map(FieldChange::Add)
        }
        _ => None,
    }
}
