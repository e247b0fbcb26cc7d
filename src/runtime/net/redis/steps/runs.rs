//! Sends a run of consecutive steps on one key as one request, so that they share a round of Paxos.
//!
//! A run of reads shares one get. A run that starts with a write becomes a [pipeline](Group::pipeline), of which the
//! proposer applies as much as stays within the limits. Steps that get no outcome wait for the next run.

use std::{iter, mem};

use sloop_resp::Format;
use sloop_wire::limits::{MAX_BATCH_KEYS, max_pipeline_bytes};
use sloop_wire::message::{Edit, Group, Outcome, Reply, Request, ServerError};
use sloop_wire::request::request_bytes;

use super::{MAX_HELD_BYTES, Step, Steps, Target, as_sent};
use crate::net::batch::value_bytes;

/// While fewer keys than this have steps that may start, buffered commands are read first, so that they join the runs.
const READ_AHEAD_KEYS: usize = 8;

/// How fast [`Run::limit`] recovers with each run that is completed in full.
const LIMIT_GROWTH: usize = 8;

/// A step's part in runs.
#[derive(Debug)]
pub(super) struct Run {
    /// Number of later steps that its current attempt includes.
    pub(super) followers: usize,
    /// Maximum length of a run that starts with it, without which runs that keep being cut short take quadratic time.
    limit: usize,
    /// For a read, the program that computes its reply in a pipeline. The whole value could be too large for that.
    program: Option<Box<Request>>,
}

impl Default for Run {
    fn default() -> Run {
        Run { followers: 0, limit: MAX_BATCH_KEYS, program: None }
    }
}

impl Run {
    /// Returns whether the step's outcome concerns later steps.
    pub(super) fn affects_others(&self) -> bool {
        self.followers > 0 || self.limit < MAX_BATCH_KEYS
    }

    /// Makes the step's next attempt include no other step.
    pub(super) fn run_alone(&mut self) {
        self.followers = 0;
        self.limit = 1;
    }
}

impl Target {
    fn may_join_run(&self) -> bool {
        matches!(self, Target::Reply(_) | Target::Query(_) | Target::Gather(_))
    }
}

impl Steps {
    /// Returns whether to read another command before starting a step.
    pub(in crate::net::redis) fn should_read_ahead(&self) -> bool {
        self.has_more_input && self.pipeline.runnable() < READ_AHEAD_KEYS
    }

    /// Gives the newest step, which is a read, the program that replaces it in a pipeline.
    pub(in crate::net::redis) fn set_program(&mut self, program: Edit) {
        if let Some((Step::Request { run, .. }, bytes, _)) = self.pipeline.last_mut() {
            let program_bytes = request_bytes(run.program.insert(Box::new(Request::Edit(program))));
            *bytes += program_bytes;
            self.held_bytes += program_bytes;
        }
    }

    /// Finds the run of a step that is starting. Returns its number of followers, and its pipeline if it needs one.
    pub(super) fn plan_run(&self, position: u64) -> (usize, Option<Request>) {
        let (Step::Request { request: first, target, run, .. }, first_bytes, _) = self.pipeline.get(position) else {
            unreachable!("only requests run");
        };
        let Some(key) = first.key().filter(|_| target.may_join_run()) else { return (0, None) };
        let followers = self.pipeline.successors(position).take(run.limit - 1).map_while(|step| match step {
            (Step::Request { request, target, run, .. }, bytes, _)
                if request.key() == Some(key) && target.may_join_run() =>
            {
                Some((request, run, *bytes))
            }
            _ => None,
        });
        if !first.is_write() {
            return (followers.take_while(|(request, ..)| !request.is_write()).count(), None);
        }
        let mut free_bytes = max_pipeline_bytes(*first_bytes).saturating_sub(*first_bytes);
        let followers = followers.map_while(|(request, run, bytes)| {
            free_bytes = free_bytes.checked_sub(bytes)?;
            Some(run.program.as_deref().unwrap_or(as_sent(request)))
        });
        let mut followers = followers.peekable();
        if !self.may_send_pipelines || followers.peek().is_none() {
            return (0, None);
        }
        let requests: Vec<Request> = iter::once(first).chain(followers).cloned().collect();
        (requests.len() - 1, Some(Request::Group(Group::pipeline(key.clone(), requests))))
    }

    /// Distributes the result of a run among its steps. `must_shed` says that there is no memory for further values.
    pub(super) fn finish_run(&mut self, mut position: u64, result: Outcome, must_shed: bool) {
        let (Step::Request { request, run, .. }, ..) = self.pipeline.get_mut(position) else {
            unreachable!("only requests run");
        };
        let (count, limit) = (1 + mem::take(&mut run.followers), run.limit);
        let is_pipeline = count > 1 && request.is_write();
        let is_success = result.is_ok();
        let outcomes = match result {
            Ok(Reply::Group(outcomes)) if is_pipeline && (1..=count).contains(&outcomes.len()) => outcomes,
            Ok(_) if is_pipeline => vec![Err(ServerError::ResultLost); count],
            Ok(_) => {
                let room = if must_shed { 0 } else { MAX_HELD_BYTES.saturating_sub(self.held_bytes) };
                let copies = count.min(1 + room / value_bytes(&result).max(1));
                vec![result; copies]
            }
            Err(ref error) if error.may_have_written() || matches!(error, ServerError::NoMajority { .. }) => {
                vec![result; count]
            }
            // Nothing was written, but any one of the steps may be the reason.
            Err(_) if is_pipeline => {
                run.run_alone();
                return self.pipeline.retry(position);
            }
            Err(_) => vec![result],
        };
        let next_limit = match outcomes.len() {
            done if done < count => 2 * done,
            _ if !is_success => limit,
            _ => LIMIT_GROWTH * limit,
        };
        for (index, outcome) in outcomes.into_iter().enumerate() {
            if index > 0 {
                position = self.pipeline.hand_over(position);
                if let (Step::Request { target, run, .. }, ..) = self.pipeline.get_mut(position)
                    && is_pipeline
                    && outcome.is_ok()
                    && run.program.is_some()
                {
                    *target = Target::Reply(Format::Output);
                }
            }
            self.set_outcome(position, outcome);
        }
        if let Some(next) = self.pipeline.successor(position)
            && let (Step::Request { run, .. }, ..) = self.pipeline.get_mut(next)
        {
            run.limit = next_limit.min(MAX_BATCH_KEYS);
        }
        self.pipeline.finish(position);
    }
}
