//! The work that a Redis connection has begun: its requests with their retries, and the replies that wait for them.

mod parts;
mod runs;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_resp::{CommandId, Error, Format, Gather, Protocol, Query, put_null_array};
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::limits::{DEFAULT_TIMEOUT, RETRY_AFTER};
use sloop_wire::message::{Edit, Group, Outcome, Refusal, Request, ServerError};
use sloop_wire::request::request_bytes;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key, WallTime};

use self::runs::Run;
use super::groups::Groups;
use super::listing::Listing;
use super::pipeline::Pipeline;
use super::rename::Rename;
use super::transaction::Transaction;
use super::watch::Watched;
use crate::metrics::worker::WorkerMetrics;
use crate::net::MAX_CLIENT_REQUESTS;
use crate::net::batch::{key_bytes, value_bytes};

/// Limit on the bytes of requests and replies that one connection holds in its pipeline.
pub const MAX_HELD_BYTES: usize = 1024 * 1024;

/// The limit that applies instead while the tenant has too much input or too many requests.
const MAX_THROTTLED_HELD_BYTES: usize = 4 * 1024;
const MAX_THROTTLED_STEPS: usize = 4;

/// The size that is assumed for the value that an edit returns. It cannot be shed and read again, so few such edits may
/// run at once.
const MIN_PREVIOUS_BYTES: usize = 64 * 1024;

/// The number of steps that an idle connection keeps memory for.
const IDLE_STEPS: usize = 16;

/// A request that is ready to run.
#[derive(Debug)]
pub struct Attempt {
    /// Its place in the pipeline, under which its outcome is expected.
    pub position: u64,
    pub request: Request,
    /// When it was first started, which is earlier if it has been shed.
    pub started_at: Instant,
    /// Number of later commands on its key that it includes.
    pub followers: usize,
}

/// Where the outcome of a request goes.
#[derive(Debug)]
pub(super) enum Target {
    /// It is the reply to a command.
    Reply(Format),
    /// A part of its value is the reply.
    Query(Box<Query>),
    /// To [`Steps::rename`].
    Rename,
    /// To the oldest [`Gather`], under this index.
    Gather(usize),
    /// To [`Steps::listing`], as a page of this partition or else as the outcome for one key.
    Listing(Option<Partition>),
    /// To [`Steps::watched`].
    Watch,
    /// To the EXEC of a watched key, which runs this many commands if the outcome is a success.
    Exec(usize),
}

impl Target {
    fn bytes(&self) -> usize {
        if let Target::Query(query) = self { query.bytes() } else { 0 }
    }
}

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most steps are requests, and a box would cost each an allocation")]
enum Step {
    Request {
        request: Request,
        target: Target,
        /// When the request was first started.
        started_at: Option<Instant>,
        run: Run,
        outcome: Option<Outcome>,
    },
    /// A request that has run as part of the group of this key.
    Grouped(Key, Target),
    Reply(Bytes),
    /// The reply of the oldest [`Gather`].
    Gathered,
    /// The start of an EXEC of this many commands.
    ExecStart(usize),
    /// The end of that EXEC.
    ExecEnd,
}

/// The steps of one connection, each with the bytes that it counts against [`MAX_HELD_BYTES`], and the label of its
/// command. All replies pass through here.
#[derive(Debug, Default)]
pub(super) struct Steps {
    pipeline: Pipeline<(Step, usize, &'static str)>,
    /// The [label](CommandId::label) of the command that new steps belong to.
    pub(super) command: &'static str,
    /// The rejections among the replies, with the labels of their commands, until the session has counted them.
    pub(super) rejections: Vec<(&'static str, Error)>,
    held_bytes: usize,
    /// No request starts before this time, because one was shed.
    backoff_until: Instant,
    pub(super) groups: Groups,
    pub(super) gathers: VecDeque<Gather>,
    pub(super) listing: Option<Box<Listing>>,
    pub(super) rename: Option<Box<Rename>>,
    /// The EXEC whose replies are next.
    transaction: Option<Transaction>,
    /// Whether a reply was truncated, so that no other may follow it.
    is_truncated: bool,
    /// Whether the session has yet to close the connection for that reason.
    pub(super) must_close: bool,
    pub(super) watched: Watched,
    /// Whether the EXEC of a watched key has failed, and the session has yet to drop its commands.
    pub(super) has_failed_exec: bool,
    /// The writes since the connection was last idle, except for those that have failed without an effect.
    pub(super) writes: usize,
    /// Whether the client has sent commands that have not become steps yet.
    pub(super) has_more_input: bool,
    /// Whether the cluster version allows [pipelines](Group::pipeline).
    pub(super) may_send_pipelines: bool,
}

impl Steps {
    pub(super) fn new() -> Steps {
        Steps { command: CommandId::UNKNOWN.name(), ..Steps::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pipeline.is_empty()
    }

    pub(super) fn is_full(&self, is_throttled: bool) -> bool {
        let max_bytes = if is_throttled { MAX_THROTTLED_HELD_BYTES } else { MAX_HELD_BYTES };
        let max_steps = if is_throttled { MAX_THROTTLED_STEPS } else { MAX_CLIENT_REQUESTS };
        self.pipeline.len() >= max_steps || self.held_bytes > max_bytes
    }

    /// Returns the bytes of requests and replies to charge to the tenant. A few small commands need no accounting.
    pub(super) fn charged_bytes(&self) -> usize {
        let transaction_bytes = self.transaction.as_ref().map_or(0, Transaction::bytes);
        (self.held_bytes + self.groups.bytes() + transaction_bytes).saturating_sub(MAX_THROTTLED_HELD_BYTES)
    }

    /// Returns whether a request has yet to be started.
    pub(super) fn has_waiting(&self) -> bool {
        self.pipeline.has_waiting()
    }

    pub(super) fn push_request(&mut self, request: Request, target: Target) {
        let (key_hash, bytes) = (request.key().map(Key::ring_hash), request_bytes(&request) + target.bytes());
        self.held_bytes += bytes;
        self.writes += usize::from(changes_key(&request));
        let step = Step::Request { request, target, started_at: None, run: Run::default(), outcome: None };
        self.pipeline.push((step, bytes, self.command), key_hash);
    }

    /// Like [`Steps::push_request`], for a request that may belong to a group. If that has completed, the next call of
    /// [`Steps::put_replies`] delivers the outcome.
    #[inline]
    pub(super) fn push_grouped(&mut self, request: Request, target: Target) {
        match self.groups.substitute(request) {
            Ok(request) => self.push_request(request, target),
            Err(key) => {
                let bytes = target.bytes();
                self.held_bytes += bytes;
                self.pipeline.push_finished((Step::Grouped(key, target), bytes, self.command));
            }
        }
    }

    /// Appends the reply that `put` encodes to `out`, or queues it behind the earlier steps.
    pub(super) fn push_reply(&mut self, out: &mut BytesMut, put: impl FnOnce(&mut BytesMut)) {
        if self.is_empty() {
            let start = out.len();
            put(out);
            return self.on_reply(self.command, out, start);
        }
        let mut reply = BytesMut::new();
        put(&mut reply);
        let bytes = reply.len();
        self.held_bytes += bytes;
        self.pipeline.push_finished((Step::Reply(reply.freeze()), bytes, self.command));
    }

    /// Ends the newest [`Gather`]. This must directly follow its last request.
    pub(super) fn push_gathered(&mut self) {
        self.pipeline.push_finished((Step::Gathered, 0, self.command));
    }

    /// Starts an EXEC. The replies until [`Steps::push_exec_end`] form its array, which has `commands` elements.
    pub(super) fn push_exec_start(&mut self, commands: usize) {
        self.pipeline.push_finished((Step::ExecStart(commands), 0, self.command));
    }

    /// Ends an EXEC. This must follow all steps of its last command.
    pub(super) fn push_exec_end(&mut self) {
        self.pipeline.push_finished((Step::ExecEnd, 0, CommandId::EXEC.name()));
    }

    /// Returns the next request to run. Fewer run at once if each is expected to return
    /// `expected_bytes`, so that their values need not be shed.
    pub(super) fn start(&mut self, now: Instant, mut expected_bytes: usize) -> Option<Attempt> {
        let (position, (step, ..)) = self.pipeline.peek()?;
        if matches!(step, Step::Request { request, .. } if writes_and_returns_value(request)) {
            expected_bytes = expected_bytes.max(MIN_PREVIOUS_BYTES);
        }
        if now < self.backoff_until
            || self.pipeline.running().saturating_mul(expected_bytes) > MAX_HELD_BYTES
            || !self.may_hold(position, 0)
        {
            return None;
        }
        let position = self.pipeline.start()?;
        let (followers, pipeline) =
            if self.pipeline.successor(position).is_some() { self.plan_run(position) } else { (0, None) };
        let (Step::Request { request, started_at, run, .. }, ..) = self.pipeline.get_mut(position) else {
            unreachable!("only requests run");
        };
        let started_at = *started_at.get_or_insert(now);
        run.followers = followers;
        Some(Attempt { position, request: pipeline.unwrap_or_else(|| as_sent(request).clone()), started_at, followers })
    }

    /// Returns whether there is room for a result of `bytes`. That of the first step leaves at once.
    fn may_hold(&self, position: u64, bytes: usize) -> bool {
        self.pipeline.is_head(position) || self.held_bytes + bytes <= 2 * MAX_HELD_BYTES
    }

    /// Finishes a request, or lets it run again. A value that was read is dropped if it would have to wait in a full
    /// pipeline, or if the worker `must_shed` it. Later requests for its key still wait, so it can be read again.
    pub(super) fn on_outcome(&mut self, now: Instant, position: u64, mut result: Outcome, must_shed: bool) {
        let result_bytes = value_bytes(&result) + key_bytes(&result);
        let fits = self.may_hold(position, result_bytes);
        let (Step::Request { request, target, started_at, run, .. }, ..) = self.pipeline.get_mut(position) else {
            unreachable!("only requests run");
        };
        let is_sheddable = result_bytes > 0 && !request.is_write();
        let is_sent = matches!(request, Request::Group(_))
            || !matches!(*target, Target::Reply(format) if format != Format::Value);
        let is_shed = is_sheddable && is_sent && must_shed;
        if is_shed {
            result = Err(ServerError::overloaded(Refusal::ResponseMemory));
        }
        let age = started_at.map_or(Duration::MAX, |at| now.since(at));
        let must_retry = match &result {
            Ok(_) => is_sheddable && !fits,
            Err(error) => is_transient(error, request) && age < DEFAULT_TIMEOUT,
        };
        if must_retry {
            // Each attempt reads the large value again. Backing off also gives newer commands the next free memory.
            self.backoff_until = now + if is_shed { RETRY_AFTER.max(age / 2) } else { RETRY_AFTER };
            if run.followers > 0 {
                run.run_alone();
            }
            return self.pipeline.retry(position);
        }
        if run.affects_others() {
            return self.finish_run(position, result, must_shed);
        }
        self.set_outcome(position, result);
        self.pipeline.finish(position);
    }

    #[inline(always)]
    fn set_outcome(&mut self, position: u64, result: Outcome) {
        let (Step::Request { request, outcome, .. }, bytes, _) = self.pipeline.get_mut(position) else {
            unreachable!("only requests run");
        };
        let result_bytes = value_bytes(&result) + key_bytes(&result);
        self.writes -=
            usize::from(result.as_ref().is_err_and(|error| !error.may_have_written()) && changes_key(request));
        *outcome = Some(result);
        *bytes += result_bytes;
        self.held_bytes += result_bytes;
    }

    /// Appends the replies whose turn has come. `now` is the cluster time.
    pub(super) fn put_replies(&mut self, out: &mut BytesMut, protocol: Protocol, now: WallTime) {
        while let Some((step, bytes, command)) = self.pipeline.pop() {
            let start = out.len();
            self.held_bytes -= bytes;
            match step {
                Step::Request { request, target, outcome, .. } => {
                    let outcome = outcome.expect("a finished request has an outcome");
                    if let Some(transaction) = &mut self.transaction
                        && request.is_write()
                    {
                        transaction.on_write(&outcome);
                    }
                    match (&request, target) {
                        (Request::Group(group), Target::Watch) => {
                            self.watched = Watched::from_outcome(out, &group.key, outcome);
                        }
                        (Request::Group(group), Target::Exec(count)) => {
                            self.deliver_exec(out, protocol, group, count, outcome);
                        }
                        (Request::Group(group), target) => {
                            self.groups.on_outcome(group, outcome);
                            self.deliver_grouped(out, protocol, now, target, &group.key);
                        }
                        (_, target) => self.deliver(out, protocol, now, target, outcome),
                    }
                }
                Step::Grouped(key, target) => self.deliver_grouped(out, protocol, now, target, &key),
                Step::Reply(reply) => out.extend_from_slice(&reply),
                Step::Gathered => self.gathers.pop_front().expect("a gather ends once").put(out, protocol),
                Step::ExecStart(commands) => self.transaction = Some(Transaction::new(commands, false)),
                Step::ExecEnd => {
                    self.finish_transaction(command, out);
                    continue;
                }
            }
            self.on_reply(command, out, start);
        }
    }

    /// Handles the reply that has just been appended to `out`, from `start` on.
    #[inline]
    fn on_reply(&mut self, command: &'static str, out: &mut BytesMut, start: usize) {
        if self.is_truncated {
            out.truncate(start);
        } else if let Some(transaction) = &mut self.transaction {
            transaction.on_reply(out, start);
        } else if let Some(error) = Error::rejection_in(&out[start..]) {
            self.rejections.push((command, error));
        } else if let Some(error) = Error::in_pipeline_with_writes(&out[start..])
            && (self.writes > 0 || self.has_more_input)
        {
            out.truncate(start);
            error.put(out);
        }
    }

    fn finish_transaction(&mut self, command: &'static str, out: &mut BytesMut) {
        let transaction = self.transaction.take().expect("an EXEC ends once");
        self.rejections.extend(transaction.rejection().map(|error| (command, error)));
        if !self.is_truncated && transaction.finish(out).is_err() {
            self.is_truncated = true;
            self.must_close = true;
        }
    }

    /// Starts to send the reply of the current EXEC if there is no memory to hold it back any longer.
    pub(super) fn release_large_transaction(&mut self, out: &mut BytesMut, is_throttled: bool) {
        let max_bytes = if is_throttled { MAX_HELD_BYTES } else { MAX_RESPONSE_FRAME_BYTES };
        if let Some(transaction) = &mut self.transaction
            && transaction.bytes() > max_bytes
        {
            transaction.stop_holding(out, max_bytes);
        }
    }

    /// Starts the reply to the EXEC of a watched key. An error replaces the whole array, because clients take any array
    /// to mean that the transaction has committed.
    fn deliver_exec(&mut self, out: &mut BytesMut, protocol: Protocol, group: &Group, count: usize, outcome: Outcome) {
        self.has_failed_exec = outcome.is_err();
        match outcome {
            Ok(_) => {
                let transaction = self.transaction.insert(Transaction::new(count, true));
                if group.requests.iter().any(Request::is_write) {
                    transaction.on_write(&outcome);
                }
                self.groups.on_early_outcome(group, outcome);
            }
            Err(ServerError::PreconditionFailed { .. }) => put_null_array(out, protocol),
            Err(error) if error.may_have_written() && group.requests.iter().any(Request::is_write) => {
                Error::from_server(&error, true).put(out);
            }
            Err(error) => Error::from_server(&error, false).abort_exec().put(out),
        }
    }

    /// Delivers the next outcome of a key's group. If that group may have written, not even its reads say TRYAGAIN.
    fn deliver_grouped(&mut self, out: &mut BytesMut, protocol: Protocol, now: WallTime, target: Target, key: &Key) {
        match (self.groups.next_outcome(key), target) {
            ((Err(error), true), Target::Reply(_) | Target::Query(_)) => Error::from_server(&error, true).put(out),
            ((Err(error), true), Target::Gather(_)) if error.may_have_written() => {
                self.gathers[0].fail(Error::from_server(&error, true));
            }
            ((outcome, _), target) => self.deliver(out, protocol, now, target, outcome),
        }
    }

    #[inline]
    fn deliver(&mut self, out: &mut BytesMut, protocol: Protocol, now: WallTime, target: Target, outcome: Outcome) {
        match target {
            Target::Reply(format) => format.put(out, protocol, &outcome, now),
            Target::Query(query) => query.put(out, protocol, &outcome),
            Target::Rename => self.rename.as_mut().expect("a rename outlives its steps").on_outcome(outcome),
            Target::Gather(index) => self.gathers[0].add(index, outcome),
            Target::Listing(page) => {
                self.listing.as_mut().expect("a listing outlives its steps").on_outcome(page, outcome)
            }
            Target::Watch | Target::Exec(_) => unreachable!("their requests are groups of their own"),
        }
    }

    /// Returns the size of the values or keys that have been collected for the next reply, in bytes.
    pub(super) fn collected_bytes(&self) -> usize {
        self.gathers.front().map_or(0, Gather::bytes) + self.listing.as_ref().map_or(0, |listing| listing.key_bytes())
    }

    /// Fails the command whose reply is being collected, if that reply is large.
    pub(super) fn shed_collected(&mut self, metrics: &WorkerMetrics) {
        if self.collected_bytes() <= MAX_HELD_BYTES {
            return;
        }
        let error = metrics.record_refusal(Refusal::ResponseMemory);
        if let Some(gather) = self.gathers.front_mut() {
            gather.add(0, Err(error));
        } else if let Some(listing) = &mut self.listing {
            listing.fail(Error::from_server(&error, false));
        }
    }

    /// Frees the memory that a burst of commands has left behind.
    pub(super) fn shrink(&mut self) {
        self.pipeline.shrink_to(IDLE_STEPS.max(2 * self.pipeline.len()));
        self.gathers.shrink_to(IDLE_STEPS);
    }
}

/// Returns what to send for a request. One hedged read serves a whole group of reads.
fn as_sent(request: &Request) -> &Request {
    match request {
        Request::Group(Group { requests, watch: None, .. }) if !request.is_write() => &requests[0],
        _ => request,
    }
}

/// Returns whether a request may change its key, which a WATCH does not.
fn changes_key(request: &Request) -> bool {
    request.parts().iter().any(Request::is_write)
}

fn writes_and_returns_value(request: &Request) -> bool {
    let returns_value =
        |part: &Request| matches!(part, Request::Get(_) | Request::Edit(Edit { returns_previous: true, .. }));
    request.is_write() && request.parts().iter().any(returns_value)
}

/// Returns whether the request had no effect, and nothing has retried it yet. That applies to one that was shed, and to
/// the page of a listing.
fn is_transient(error: &ServerError, request: &Request) -> bool {
    matches!(
        (error, request),
        (ServerError::Overloaded { .. }, _) | (ServerError::QuorumNotMet { .. }, Request::ListKeys(_))
    )
}

#[cfg(test)]
mod tests {
    use sloop_wire::message::{Change, EditResult, Get, Reply};
    use sloop_wire::types::Value;

    use super::*;
    use crate::fixtures::{found, put};

    const START: Instant = Instant(0);

    fn gets(keys: &[&str]) -> Steps {
        let mut steps = Steps::new();
        for key in keys {
            steps.push_request(Request::Get(Get::new(Key::new(key).unwrap())), Target::Reply(Format::Length));
        }
        steps
    }

    fn start_all(steps: &mut Steps, now: Instant) -> Vec<u64> {
        std::iter::from_fn(|| steps.start(now, 0)).map(|attempt| attempt.position).collect()
    }

    fn replies(steps: &mut Steps) -> String {
        let mut out = BytesMut::new();
        steps.put_replies(&mut out, Protocol::Resp2, WallTime(0));
        String::from_utf8(out.to_vec()).unwrap()
    }

    #[test]
    fn overloaded_request_is_retried_until_timeout() {
        let mut steps = gets(&["a"]);
        assert_eq!(start_all(&mut steps, START), [0]);
        steps.on_outcome(START, 0, Err(ServerError::overloaded(None)), false);
        assert!(start_all(&mut steps, START).is_empty() && steps.has_waiting());
        assert_eq!(start_all(&mut steps, START + RETRY_AFTER), [0]);
        steps.on_outcome(START + DEFAULT_TIMEOUT, 0, Err(ServerError::overloaded(None)), false);
        assert!(replies(&mut steps).starts_with("-TRYAGAIN "));
    }

    #[test]
    fn write_that_the_router_has_given_up_on_is_not_retried() {
        let mut steps = Steps::new();
        steps.push_request(Request::Put(put(Key::new("a").unwrap(), "v")), Target::Reply(Format::Ok));
        start_all(&mut steps, START);
        steps.on_outcome(START, 0, Err(ServerError::NoMajority { needed: 2, got: 1 }), false);
        assert!(replies(&mut steps).starts_with("-TRYAGAIN "));
    }

    #[test]
    fn uncertain_write_is_not_retried() {
        let mut steps = Steps::new();
        steps.push_request(Request::Put(put(Key::new("a").unwrap(), "v")), Target::Reply(Format::Ok));
        start_all(&mut steps, START);
        steps.on_outcome(START, 0, Err(ServerError::QuorumNotMet { needed: 2, got: 1 }), false);
        assert!(replies(&mut steps).starts_with("-UNCERTAIN "));
    }

    #[test]
    fn large_value_out_of_turn_is_reread() {
        let mut steps = gets(&["a", "b", "c"]);
        start_all(&mut steps, START);
        steps.on_outcome(START, 2, found(1), false);
        steps.on_outcome(START, 1, found(3_000_000), false);
        steps.on_outcome(START, 0, found(4_000_000), false);
        assert_eq!(replies(&mut steps), ":4000000\r\n");
        assert_eq!(start_all(&mut steps, START + RETRY_AFTER), [1]);
        steps.on_outcome(START, 1, found(3_000_000), false);
        assert_eq!((replies(&mut steps).as_str(), steps.held_bytes), (":3000000\r\n:1\r\n", 0));
    }

    fn push_getdel(steps: &mut Steps, key: &str) {
        let edit = Edit { returns_previous: true, ..Edit::new(Key::new(key).unwrap(), Change::Delete) };
        steps.push_request(Request::Edit(edit), Target::Reply(Format::Previous));
    }

    #[test]
    fn edits_that_return_values_hold_bounded_memory() {
        let mut steps = gets(&["slow"]);
        for key in 0..100 {
            push_getdel(&mut steps, &key.to_string());
        }
        assert_eq!(start_all(&mut steps, START).len(), MAX_HELD_BYTES / MIN_PREVIOUS_BYTES + 1);
        let previous = Some(Value::new(vec![0; 3_000_000]).unwrap());
        steps.on_outcome(START, 1, Ok(Reply::Edit(EditResult { previous, ..EditResult::default() })), false);
        assert!(start_all(&mut steps, START).is_empty() && steps.charged_bytes() > 2_900_000);
    }

    #[test]
    fn shed_value_fails_after_the_timeout() {
        let mut steps = gets(&["length"]);
        steps.push_request(Request::Get(Get::new(Key::new("a").unwrap())), Target::Reply(Format::Value));
        start_all(&mut steps, START);
        steps.on_outcome(START, 0, found(100_000), true);
        assert_eq!(replies(&mut steps), ":100000\r\n", "the reply does not contain the value");
        steps.on_outcome(START, 1, found(100_000), true);
        assert_eq!(start_all(&mut steps, START + DEFAULT_TIMEOUT), [1]);
        steps.on_outcome(START + DEFAULT_TIMEOUT, 1, found(100_000), true);
        assert!(replies(&mut steps).starts_with("-TRYAGAIN "));
    }
}
