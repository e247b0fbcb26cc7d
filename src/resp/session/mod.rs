//! The state of a Redis connection, which translates its commands into client requests.
//!
//! ```text
//!   input ─▶ command ─▶ steps ─▶ requests ─▶ node
//!                         │ ◀─── outcomes ────┘
//!                         └─▶ replies, in the order of the commands
//! ```
//! `commands.rs` turns a command into *steps*, each of which is a request or a reply. [`Steps`] decides when the
//! requests run, and releases finished steps in order. [`Replies`] turns those into output.
//!
//! The node pulls requests from a [`Session`] one at a time, as it reads the frames of a binary connection, so the same
//! quotas, memory limits and ACL checks apply. A Redis client does not retry, so the session retries the requests that
//! the node has shed. It does not retry one that has run: the Paxos router has done that.

mod host;
mod step;
mod pipeline;
mod steps;
mod groups;
mod listing;
mod rename;
mod task;
mod watch;
mod transaction;
mod replies;
mod multi;
mod commands;
#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;

use std::iter::{Enumerate, Peekable};
use std::mem;

use bytes::BytesMut;
use sloop_wire::message::{Outcome, Request};
use sloop_wire::types::{Instant, WallTime};

pub use self::host::{Context, Event, Host};
use self::multi::Multi;
use self::replies::{Output, Replies};
use self::step::{Step, Target};
pub use self::steps::{Attempt, MAX_HELD_BYTES, MAX_STEPS};
use self::steps::{MAX_THROTTLED_HELD_BYTES, Steps};
use crate::client::Client;
use crate::parser::Parser;
use crate::random::Random;
use crate::strings::Requests;
use crate::table::CommandId;

/// While fewer keys than this have steps that may start, buffered commands are read first, so that those on one key can
/// share a request.
const READ_AHEAD_KEYS: usize = 8;

/// The result of [`Session::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// The session has made progress, and may make more.
    Continue,
    /// The next command is incomplete.
    NeedsInput,
    /// Earlier commands must complete first.
    Blocked,
    /// No more input must be read. The connection closes after the last reply.
    Close,
}

/// The state of one Redis connection.
#[derive(Debug)]
pub struct Session {
    client: Client,
    random: Random,
    wrong_passwords: u8,
    parser: Parser,
    /// A lower bound on the size of the incomplete command.
    partial_bytes: Option<usize>,
    /// Whether the client has sent commands that have not become steps yet.
    has_more_input: bool,
    /// Bytes of memory that stay reserved for the last command until it is complete. The next one waits for that.
    reserved_bytes: usize,
    /// The [label](CommandId::label) of the command that new steps belong to.
    command: &'static str,
    /// The rest of the requests of that command, if it has several keys.
    requests: Option<Peekable<Enumerate<Requests>>>,
    multi: Option<Multi>,
    exec: Option<Exec>,
    /// Whether no step may be added until all earlier ones are complete.
    has_barrier: bool,
    steps: Steps,
    replies: Replies,
}

/// An EXEC whose commands are turning into steps. They run like any others, because their replies form its array.
#[derive(Debug)]
struct Exec {
    /// The rest of the commands, as they were received.
    commands: BytesMut,
    /// The cluster time at which its groups were planned. Its commands must translate into the same requests again.
    planned_at: WallTime,
}

impl Session {
    /// Creates the session of a client that has authenticated. `id` is what CLIENT ID reports, and `seed` determines
    /// the choices of SRANDMEMBER.
    pub fn new(id: u64, seed: u64) -> Session {
        Session {
            client: Client::new(id),
            random: Random::new(seed),
            wrong_passwords: 0,
            parser: Parser::default(),
            partial_bytes: None,
            has_more_input: false,
            reserved_bytes: 0,
            command: CommandId::UNKNOWN.name(),
            requests: None,
            multi: None,
            exec: None,
            has_barrier: false,
            steps: Steps::default(),
            replies: Replies::default(),
        }
    }

    /// Adds one step, from the current command or from the next one in `input`, and appends any replies to `out`.
    pub fn advance(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
        self.has_more_input = !input.is_empty();
        let next = self.add_step(cx, input, out);
        self.has_more_input = !input.is_empty();
        self.detect_end_of_pipeline();
        next
    }

    /// Returns whether to call [`Session::advance`] again before starting a request, so that more commands share it.
    #[inline]
    pub fn should_read_ahead(&self) -> bool {
        self.has_more_input && self.steps.runnable() < READ_AHEAD_KEYS
    }

    /// Returns the next request to run. `expected_bytes` is the size of recent values.
    pub fn start(&mut self, now: Instant, expected_bytes: usize) -> Option<Attempt> {
        self.steps.start(now, expected_bytes)
    }

    /// Drops the value from an outcome if its command needs only a part. [`Session::on_outcome`] must follow at once.
    pub fn keep_part(&mut self, cx: Context, position: u64, outcome: Outcome) -> Outcome {
        self.steps.keep_part(self.client.protocol, cx.cluster_time, position, outcome)
    }

    /// Handles the outcome of a request, and appends the replies whose turn has come. `must_shed` says that the node
    /// has no memory for the value.
    pub fn on_outcome(&mut self, cx: Context, out: &mut BytesMut, position: u64, outcome: Outcome, must_shed: bool) {
        self.steps.on_outcome(cx.now, position, outcome, must_shed);
        self.put_replies(cx, out);
        self.detect_end_of_pipeline();
    }

    /// Returns a lower bound on the size of the incomplete command, in bytes.
    #[inline]
    pub fn partial_bytes(&self) -> Option<usize> {
        self.partial_bytes
    }

    /// Returns the bytes that the session holds without a reservation: the commands that MULTI has queued, the steps,
    /// and the reply that is being collected. A few small commands need no accounting.
    pub fn queued_bytes(&self) -> usize {
        let commands =
            self.exec.as_ref().map_or(0, |exec| exec.commands.len()) + self.multi.as_ref().map_or(0, Multi::bytes);
        let held = self.steps.held_bytes() + self.replies.held_bytes();
        commands + held.saturating_sub(MAX_THROTTLED_HELD_BYTES + self.reserved_bytes) + self.replies.collected_bytes()
    }

    /// Sets the bytes that are reserved for the last command, and returns the previous number.
    #[inline]
    pub fn set_reservation(&mut self, bytes: usize) -> usize {
        mem::replace(&mut self.reserved_bytes, bytes)
    }

    /// Returns whether a request is waiting to be started.
    #[inline]
    pub fn has_waiting(&self) -> bool {
        self.steps.has_waiting()
    }

    /// Returns whether every command that has begun is complete.
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.requests.is_none() && self.replies.task.is_none() && self.exec.is_none()
    }

    /// Returns whether the next call of [`Session::advance`] must happen even if no more input arrives.
    #[inline]
    pub fn must_close(&self) -> bool {
        self.replies.must_close
    }

    /// Frees the memory that a burst of commands has left behind, and aborts a MULTI that has timed out. Returns true
    /// if it has aborted one.
    pub fn sweep(&mut self, now: Instant) -> bool {
        self.steps.shrink();
        self.replies.shrink();
        self.multi.as_mut().is_some_and(|multi| multi.abort_if_timed_out(now))
    }

    /// Takes the next step from the innermost work in progress: a command with several steps, an EXEC, or the input.
    fn add_step(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
        self.replies.limit_memory(cx, out);
        self.has_barrier &= !self.steps.is_empty();
        if self.has_barrier || self.steps.is_full(cx.is_throttled || cx.is_congested) {
            return Next::Blocked;
        }
        if mem::take(&mut self.replies.has_failed_exec) {
            self.exec = None;
        }
        if self.requests.is_some() {
            self.continue_keys(cx, out)
        } else if self.replies.task.is_some() {
            self.continue_task(cx, out)
        } else if self.exec.is_some() {
            self.continue_exec(cx, out)
        } else if mem::take(&mut self.replies.must_close) {
            Next::Close
        } else if self.reserved_bytes > 0 {
            Next::Blocked
        } else {
            self.read_command(cx, input, out)
        }
    }

    /// Adds the next request of a command with several keys.
    fn continue_keys(&mut self, cx: Context, out: &mut BytesMut) -> Next {
        let requests = self.requests.as_mut().expect("a command has more keys");
        let (index, request) = requests.next().expect("the last request ends the command");
        let is_last = requests.peek().is_none();
        self.push_grouped(request, Target::Gather(index));
        if is_last {
            self.requests = None;
            self.steps.push_finished(self.command, Step::Gathered);
        }
        self.put_replies(cx, out);
        Next::Continue
    }

    /// Adds the next request of a task, or its reply if it is complete.
    fn continue_task(&mut self, cx: Context, out: &mut BytesMut) -> Next {
        if let Some((request, target)) = self.replies.task.as_mut().and_then(|task| task.next_request()) {
            self.steps.push_request(self.command, request, target);
        } else if let Some(task) = self.replies.task.take_if(|_| self.steps.is_empty()) {
            self.push_reply(cx, out, |out| task.put(out));
        } else {
            return Next::Blocked;
        }
        Next::Continue
    }

    /// Starts the next command of an EXEC, or ends the EXEC.
    fn continue_exec(&mut self, cx: Context, out: &mut BytesMut) -> Next {
        let mut commands = mem::take(&mut self.exec.as_mut().expect("an EXEC is running").commands);
        let is_done = commands.is_empty();
        let next = if is_done { Next::Continue } else { self.read_command(cx, &mut commands, out) };
        if is_done || next == Next::Close {
            self.exec = None;
            self.steps.push_finished(CommandId::EXEC.name(), Step::ExecEnd);
        } else if let Some(exec) = &mut self.exec
            && !commands.is_empty()
        {
            exec.commands = commands;
        }
        self.put_replies(cx, out);
        next
    }

    /// Adds a request that may belong to a group. If that has completed, [`Session::put_replies`] delivers the outcome.
    #[inline]
    fn push_grouped(&mut self, request: Request, target: Target) {
        match self.replies.groups.substitute(request) {
            Ok(request) => self.steps.push_request(self.command, request, target),
            Err(key) => self.steps.push_finished(self.command, Step::Grouped(key, target)),
        }
    }

    /// Appends the reply that `put` encodes to `out`, or queues it behind the earlier steps.
    fn push_reply(&mut self, cx: Context, out: &mut BytesMut, put: impl FnOnce(&mut BytesMut)) {
        if self.steps.is_empty() {
            let start = out.len();
            put(out);
            let mut output = self.output(cx, out);
            self.replies.on_reply(&mut output, self.command, start);
        } else {
            let mut reply = BytesMut::new();
            put(&mut reply);
            self.steps.push_finished(self.command, Step::Reply(reply.freeze()));
        }
    }

    /// Appends the replies whose turn has come.
    fn put_replies(&mut self, cx: Context, out: &mut BytesMut) {
        let mut output = self.output(cx, out);
        while let Some((command, step)) = self.steps.pop() {
            self.replies.deliver(&mut output, command, step);
        }
    }

    fn output<'a>(&self, cx: Context<'a>, bytes: &'a mut BytesMut) -> Output<'a> {
        Output {
            bytes,
            protocol: self.client.protocol,
            cluster_time: cx.cluster_time,
            pipeline_may_write: self.steps.has_writes() || self.has_more_input,
            host: cx.host,
        }
    }

    /// Forgets the writes of the client's pipeline once all of its commands are complete.
    fn detect_end_of_pipeline(&mut self) {
        if !self.has_more_input && self.is_idle() {
            self.steps.forget_writes();
        }
    }
}
