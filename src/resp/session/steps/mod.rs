//! The steps that a Redis connection has begun: when their requests run and run again, and how much memory they hold.

mod parts;
mod runs;
#[cfg(test)]
mod tests;

use std::time::Duration;

use sloop_wire::limits::{DEFAULT_TIMEOUT, RETRY_AFTER};
use sloop_wire::message::{Edit, Outcome, Refusal, Request, ServerError};
use sloop_wire::response::{key_bytes, value_bytes};
use sloop_wire::types::{Instant, Key};

use super::pipeline::Pipeline;
use super::step::{Call, Step, Target};
use crate::format::Format;

/// Limit on the bytes of requests and replies that one connection holds in its steps.
pub const MAX_HELD_BYTES: usize = 1024 * 1024;

/// Maximum number of steps of one connection, and therefore of its requests in flight.
pub const MAX_STEPS: usize = 1_024;

/// The limits that apply instead while the tenant has too much input or too many requests.
pub(super) const MAX_THROTTLED_HELD_BYTES: usize = 4 * 1024;
const MAX_THROTTLED_STEPS: usize = 4;

/// The size that is assumed for the value that an edit returns. It cannot be shed and read again, so few such edits may
/// run at once.
const MIN_PREVIOUS_BYTES: usize = 64 * 1024;

/// The number of steps that an idle connection keeps memory for.
pub(super) const IDLE_STEPS: usize = 16;

/// A request that is ready to run.
#[derive(Debug)]
pub struct Attempt {
    /// Its place in the pipeline, under which its outcome is expected.
    pub position: u64,
    /// What to send.
    pub request: Request,
    /// When it was first started, which is earlier if it has been shed.
    pub started_at: Instant,
    /// Number of later commands on its key that it includes.
    pub followers: usize,
}

/// The steps of one connection.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pipeline: Pipeline<Entry>,
    /// The sum of the bytes of all entries.
    held_bytes: usize,
    /// No request starts before this time, because one was shed.
    backoff_until: Instant,
    /// The writes since the connection was last idle, except for those that have failed without an effect.
    writes: usize,
}

#[derive(Debug)]
struct Entry {
    step: Step,
    /// What the step counts against [`MAX_HELD_BYTES`].
    bytes: usize,
    /// The label of the step's command.
    command: &'static str,
}

impl Steps {
    /// Adds a request of the command with this label. It runs after the earlier ones for its key.
    pub(super) fn push_request(&mut self, command: &'static str, request: Request, target: Target) {
        let key_hash = request.key().map(Key::ring_hash);
        let call = Call::new(request, target);
        self.writes += usize::from(call.changes_key());
        let entry = self.charge(command, Step::Call(call));
        self.pipeline.push(entry, key_hash);
    }

    /// Adds a step that only waits for its turn.
    pub(super) fn push_finished(&mut self, command: &'static str, step: Step) {
        let entry = self.charge(command, step);
        self.pipeline.push_finished(entry);
    }

    /// Returns the next request to run. Fewer run at once if each is expected to return `expected_bytes`, so that their
    /// values need not be shed.
    pub(super) fn start(&mut self, now: Instant, mut expected_bytes: usize) -> Option<Attempt> {
        let position = self.pipeline.peek()?;
        if writes_and_returns_value(&self.call(position).request) {
            expected_bytes = expected_bytes.max(MIN_PREVIOUS_BYTES);
        }
        if now < self.backoff_until
            || self.pipeline.running().saturating_mul(expected_bytes) > MAX_HELD_BYTES
            || !self.may_hold(position, 0)
        {
            return None;
        }
        self.pipeline.start();
        let (followers, pipeline) =
            if self.pipeline.successor(position).is_some() { self.plan_run(position) } else { (0, None) };
        let call = self.call_mut(position);
        call.followers = followers;
        let started_at = *call.started_at.get_or_insert(now);
        let mut request = pipeline.unwrap_or_else(|| call.as_sent().clone());
        if let Request::Get(get) = &mut request
            && get.options.may_omit_values
        {
            get.options.may_omit_values = self.may_omit_value(position, followers);
        }
        Some(Attempt { position, request, started_at, followers })
    }

    /// Finishes a request, or lets it run again. A value that was read is dropped if it would have to wait in a full
    /// pipeline, or if the node `must_shed` it. Later requests for its key still wait, so it can be read again.
    pub(super) fn on_outcome(&mut self, now: Instant, position: u64, mut result: Outcome, must_shed: bool) {
        let result_bytes = value_bytes(&result) + key_bytes(&result);
        let fits = self.may_hold(position, result_bytes);
        let call = self.call_mut(position);
        let is_sheddable = result_bytes > 0 && !call.request.is_write();
        let is_shed = is_sheddable && must_shed && passes_value_on(call);
        if is_shed {
            result = Err(ServerError::overloaded(Refusal::ResponseMemory));
        }
        let age = call.started_at.map_or(Duration::MAX, |at| now.since(at));
        let must_retry = match &result {
            Ok(_) => is_sheddable && !fits,
            Err(error) => is_transient(error, &call.request) && age < DEFAULT_TIMEOUT,
        };
        if must_retry {
            if call.followers > 0 {
                call.run_alone();
            }
            // Each attempt reads the large value again. Backing off also gives newer commands the next free memory.
            self.backoff_until = now + if is_shed { RETRY_AFTER.max(age / 2) } else { RETRY_AFTER };
            self.pipeline.retry(position);
        } else if call.affects_others() {
            self.finish_run(position, result, must_shed);
        } else {
            self.set_outcome(position, result);
            self.pipeline.finish(position);
        }
    }

    /// Removes the oldest step if it has finished, and returns it with the label of its command.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<(&'static str, Step)> {
        let Entry { step, bytes, command } = self.pipeline.pop()?;
        self.held_bytes -= bytes;
        Some((command, step))
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.pipeline.is_empty()
    }

    pub(super) fn is_full(&self, is_throttled: bool) -> bool {
        let max_bytes = if is_throttled { MAX_THROTTLED_HELD_BYTES } else { MAX_HELD_BYTES };
        let max_steps = if is_throttled { MAX_THROTTLED_STEPS } else { MAX_STEPS };
        self.pipeline.len() >= max_steps || self.held_bytes > max_bytes
    }

    /// Returns the bytes of the requests and replies in all steps.
    pub(super) fn held_bytes(&self) -> usize {
        self.held_bytes
    }

    /// Returns the number of requests that may start.
    #[inline]
    pub(super) fn runnable(&self) -> usize {
        self.pipeline.runnable()
    }

    /// Returns whether a request has yet to be started.
    #[inline]
    pub(super) fn has_waiting(&self) -> bool {
        self.pipeline.has_waiting()
    }

    /// Returns whether any write since [`Steps::forget_writes`] may have an effect.
    pub(super) fn has_writes(&self) -> bool {
        self.writes > 0
    }

    pub(super) fn forget_writes(&mut self) {
        self.writes = 0;
    }

    /// Frees the memory that a burst of commands has left behind.
    pub(super) fn shrink(&mut self) {
        self.pipeline.shrink_to(IDLE_STEPS.max(2 * self.pipeline.len()));
    }

    #[inline]
    fn charge(&mut self, command: &'static str, step: Step) -> Entry {
        let bytes = step.bytes();
        self.held_bytes += bytes;
        Entry { step, bytes, command }
    }

    /// Returns whether there is room for a result of `bytes`. That of the first step leaves at once.
    fn may_hold(&self, position: u64, bytes: usize) -> bool {
        self.pipeline.is_head(position) || self.held_bytes + bytes <= 2 * MAX_HELD_BYTES
    }

    #[inline(always)]
    fn set_outcome(&mut self, position: u64, result: Outcome) {
        let result_bytes = value_bytes(&result) + key_bytes(&result);
        self.pipeline.get_mut(position).bytes += result_bytes;
        self.held_bytes += result_bytes;
        if result.as_ref().is_err_and(|error| !error.may_have_written()) && self.call(position).changes_key() {
            self.writes -= 1;
        }
        self.call_mut(position).outcome = Some(result);
    }

    fn call(&self, position: u64) -> &Call {
        let Step::Call(call) = &self.pipeline.get(position).step else { unreachable!("only calls run") };
        call
    }

    fn call_mut(&mut self, position: u64) -> &mut Call {
        let Step::Call(call) = &mut self.pipeline.get_mut(position).step else { unreachable!("only calls run") };
        call
    }
}

fn writes_and_returns_value(request: &Request) -> bool {
    let returns_value =
        |part: &Request| matches!(part, Request::Get(_) | Request::Edit(Edit { returns_previous: true, .. }));
    request.is_write() && request.parts().iter().any(returns_value)
}

/// Returns whether the reply to a read may contain its value.
fn passes_value_on(call: &Call) -> bool {
    match call.target {
        Target::Reply(format) => format == Format::Value || matches!(call.request, Request::Group(_)),
        _ => true,
    }
}

/// Returns whether the request had no effect, and nothing has retried it yet. That applies to one that was shed, and to
/// the page of a listing.
fn is_transient(error: &ServerError, request: &Request) -> bool {
    matches!(
        (error, request),
        (ServerError::Overloaded { .. }, _) | (ServerError::QuorumNotMet { .. }, Request::ListKeys(_))
    )
}
