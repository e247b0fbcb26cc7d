//! Sends a run of consecutive calls on one key as one request, so that they share a round of Paxos.
//!
//! A run of reads shares one get. A run that starts with a write becomes a [pipeline](Group::pipeline), of which the
//! proposer applies as much as stays within the limits. Calls that get no outcome wait for the next run.

use std::{iter, mem};

use sloop_wire::limits::{MAX_BATCH_KEYS, max_pipeline_bytes};
use sloop_wire::message::{Edit, Group, Outcome, Reply, Request, ServerError};
use sloop_wire::request::request_bytes;
use sloop_wire::response::value_bytes;

use super::{Entry, MAX_HELD_BYTES, Steps};
use crate::format::Format;
use crate::session::step::{Call, Step, Target};

/// How fast [`Call::run_limit`] recovers with each run that is completed in full.
const LIMIT_GROWTH: usize = 8;

impl Call {
    /// Returns whether the call's outcome concerns later calls.
    pub(super) fn affects_others(&self) -> bool {
        self.followers > 0 || self.run_limit < MAX_BATCH_KEYS
    }

    /// Makes the call's next attempt include no other call.
    pub(super) fn run_alone(&mut self) {
        self.followers = 0;
        self.run_limit = 1;
    }

    fn may_join_run(&self) -> bool {
        matches!(self.target, Target::Reply(_) | Target::Query(_) | Target::Gather(_))
    }
}

impl Steps {
    /// Gives the newest step, which is a read, the program that replaces it in a pipeline.
    pub(in crate::session) fn set_program(&mut self, program: Edit) {
        if let Some(Entry { step: Step::Call(call), bytes, .. }) = self.pipeline.last_mut() {
            let program_bytes = request_bytes(call.program.insert(Box::new(Request::Edit(program))));
            *bytes += program_bytes;
            self.held_bytes += program_bytes;
        }
    }

    /// Finds the run of a call that is starting. Returns its number of followers, and its pipeline if it needs one.
    pub(super) fn plan_run(&self, position: u64) -> (usize, Option<Request>) {
        let first = self.call(position);
        let (Some(key), true) = (first.request.key(), first.may_join_run()) else { return (0, None) };
        let successors = self.pipeline.successors(position).take(first.run_limit - 1);
        let followers = successors.map_while(|entry| match &entry.step {
            Step::Call(call) if call.request.key() == Some(key) && call.may_join_run() => Some((call, entry.bytes)),
            _ => None,
        });
        if !first.request.is_write() {
            return (followers.take_while(|(call, _)| !call.request.is_write()).count(), None);
        }
        let first_bytes = self.pipeline.get(position).bytes;
        let mut free_bytes = max_pipeline_bytes(first_bytes).saturating_sub(first_bytes);
        let followers = followers.map_while(|(call, bytes)| {
            free_bytes = free_bytes.checked_sub(bytes)?;
            Some(call.program.as_deref().unwrap_or(call.as_sent()))
        });
        let mut followers = followers.peekable();
        if followers.peek().is_none() {
            return (0, None);
        }
        let requests: Vec<Request> = iter::once(&first.request).chain(followers).cloned().collect();
        (requests.len() - 1, Some(Request::Group(Group::pipeline(key.clone(), requests))))
    }

    /// Returns whether none of the reads that share the get of a call needs the value.
    pub(super) fn may_omit_value(&self, position: u64, followers: usize) -> bool {
        let may_omit = |call: &Call| matches!(&call.request, Request::Get(get) if get.options.may_omit_values);
        let mut followers = self.pipeline.successors(position).take(followers);
        may_omit(self.call(position))
            && followers.all(|entry| matches!(&entry.step, Step::Call(call) if may_omit(call)))
    }

    /// Distributes the result of a run among its calls. `must_shed` says that there is no memory for further values.
    pub(super) fn finish_run(&mut self, mut position: u64, result: Outcome, must_shed: bool) {
        let free_bytes = if must_shed { 0 } else { MAX_HELD_BYTES.saturating_sub(self.held_bytes) };
        let first = self.call_mut(position);
        let (count, limit) = (1 + mem::take(&mut first.followers), first.run_limit);
        let is_pipeline = count > 1 && first.request.is_write();
        let is_success = result.is_ok();
        let Some(outcomes) = split_result(result, count, is_pipeline, free_bytes) else {
            first.run_alone();
            return self.pipeline.retry(position);
        };
        let next_limit = match outcomes.len() {
            done if done < count => 2 * done,
            _ if !is_success => limit,
            _ => LIMIT_GROWTH * limit,
        };
        for (index, outcome) in outcomes.into_iter().enumerate() {
            if index > 0 {
                position = self.pipeline.hand_over(position);
                let follower = self.call_mut(position);
                if is_pipeline && outcome.is_ok() && follower.program.is_some() {
                    follower.target = Target::Reply(Format::Output);
                }
            }
            self.set_outcome(position, outcome);
        }
        if let Some(next) = self.pipeline.successor(position) {
            self.call_mut(next).run_limit = next_limit.min(MAX_BATCH_KEYS);
        }
        self.pipeline.finish(position);
    }
}

/// Returns the outcomes of the first calls in a run of `count`, or `None` if the first call must run again on its own.
/// Reads share a value only as long as its copies fit into `free_bytes`.
fn split_result(result: Outcome, count: usize, is_pipeline: bool, free_bytes: usize) -> Option<Vec<Outcome>> {
    Some(match result {
        Ok(Reply::Group(outcomes)) if is_pipeline && (1..=count).contains(&outcomes.len()) => outcomes,
        Ok(_) if is_pipeline => vec![Err(ServerError::ResultLost); count],
        Ok(_) => {
            let copies = count.min(1 + free_bytes / value_bytes(&result).max(1));
            vec![result; copies]
        }
        Err(ref error) if error.may_have_written() || matches!(error, ServerError::NoMajority { .. }) => {
            vec![result; count]
        }
        // Nothing was written, but any one of the calls may be the reason.
        Err(_) if is_pipeline => return None,
        Err(_) => vec![result],
    })
}
