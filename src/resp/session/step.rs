//! The units of work into which a session turns its commands.

use bytes::Bytes;
use sloop_wire::limits::MAX_BATCH_KEYS;
use sloop_wire::message::{Group, Outcome, Request};
use sloop_wire::request::request_bytes;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

use crate::format::Format;
use crate::query::Query;

/// A unit of work. Only a call has to run; the others wait for their turn to reply.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most steps are calls, and a box would cost each an allocation")]
pub(super) enum Step {
    Call(Call),
    /// A request that has run as part of the group of this key.
    Grouped(Key, Target),
    Reply(Bytes),
    /// The reply of the oldest command with several keys. It directly follows the last request of that command.
    Gathered,
    /// The start of an EXEC of this many commands. The replies until its end form its array.
    ExecStart(usize),
    /// The end of that EXEC, which follows all steps of its last command.
    ExecEnd,
}

/// A request, with the state of its attempts.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) request: Request,
    pub(super) target: Target,
    /// When the request was first started.
    pub(super) started_at: Option<Instant>,
    /// Number of later calls that its current attempt includes.
    pub(super) followers: usize,
    /// Maximum length of a run that starts with it, without which runs that keep being cut short take quadratic time.
    pub(super) run_limit: usize,
    /// For a read, the program that computes its reply in a pipeline. The whole value could be too large for that.
    pub(super) program: Option<Box<Request>>,
    pub(super) outcome: Option<Outcome>,
}

/// Where the outcome of a request goes.
#[derive(Debug)]
pub(super) enum Target {
    /// It is the reply to a command.
    Reply(Format),
    /// A part of its value is the reply.
    Query(Box<Query>),
    /// To the oldest command with several keys, under this index.
    Gather(usize),
    /// To the current task, as a page of this partition or else as the outcome for one key.
    Task(Option<Partition>),
    /// To the WATCH of its key.
    Watch,
    /// To the EXEC of a watched key, which runs this many commands if the outcome is a success.
    Exec(usize),
}

impl Step {
    /// Returns the memory that a new step holds, in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Step::Call(call) => request_bytes(&call.request) + call.target.bytes(),
            Step::Grouped(_, target) => target.bytes(),
            Step::Reply(reply) => reply.len(),
            Step::Gathered | Step::ExecStart(_) | Step::ExecEnd => 0,
        }
    }
}

impl Call {
    pub(super) fn new(request: Request, target: Target) -> Call {
        Call {
            request,
            target,
            started_at: None,
            followers: 0,
            run_limit: MAX_BATCH_KEYS,
            program: None,
            outcome: None,
        }
    }

    /// Returns what to send for the call on its own. One hedged read serves a whole group of reads.
    pub(super) fn as_sent(&self) -> &Request {
        match &self.request {
            Request::Group(Group { requests, watch: None, .. }) if !self.request.is_write() => &requests[0],
            request => request,
        }
    }

    /// Returns whether the request may change its key, which a WATCH does not.
    pub(super) fn changes_key(&self) -> bool {
        self.request.parts().iter().any(Request::is_write)
    }
}

impl Target {
    fn bytes(&self) -> usize {
        if let Target::Query(query) = self { query.bytes() } else { 0 }
    }
}
