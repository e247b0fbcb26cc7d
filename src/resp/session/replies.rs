//! Turns finished steps into replies, in the order of their commands. All replies of a session pass through here.

use std::collections::VecDeque;

use bytes::BytesMut;
use sloop_wire::frame::MAX_RESPONSE_FRAME_BYTES;
use sloop_wire::message::{Group, Outcome, Refusal, Request, ServerError};
use sloop_wire::types::{Key, WallTime};

use super::groups::Groups;
use super::host::{Context, Event, Host};
use super::step::{Call, Step, Target};
use super::steps::{IDLE_STEPS, MAX_HELD_BYTES};
use super::task::Task;
use super::transaction::Transaction;
use super::watch::Watched;
use crate::error::Error;
use crate::format::Gather;
use crate::reply::{Protocol, put_null_array};
use crate::table::CommandId;

/// Where replies go, and what their encoding depends on.
pub(super) struct Output<'a> {
    pub(super) bytes: &'a mut BytesMut,
    pub(super) protocol: Protocol,
    pub(super) cluster_time: WallTime,
    /// Whether other commands of the client's pipeline may write, so that it must not be told to send them again.
    pub(super) pipeline_may_write: bool,
    pub(super) host: &'a dyn Host,
}

/// Everything that waits for the outcomes of a session's requests.
#[derive(Debug, Default)]
pub(super) struct Replies {
    pub(super) groups: Groups,
    /// The commands with several keys, oldest first.
    pub(super) gathers: VecDeque<Gather>,
    pub(super) task: Option<Task>,
    pub(super) watched: Watched,
    /// The EXEC whose replies are next.
    transaction: Option<Transaction>,
    /// Whether the EXEC of a watched key has failed, and the session has yet to drop its commands.
    pub(super) has_failed_exec: bool,
    /// Whether a reply was truncated, so that no other may follow it.
    is_truncated: bool,
    /// Whether the session has yet to close the connection for that reason.
    pub(super) must_close: bool,
}

impl Replies {
    /// Handles the oldest finished step, which belongs to the command with this label.
    #[inline]
    pub(super) fn deliver(&mut self, out: &mut Output, command: &'static str, step: Step) {
        let start = out.bytes.len();
        match step {
            Step::Call(call) => self.deliver_call(out, call),
            Step::Grouped(key, target) => self.deliver_grouped(out, target, &key),
            Step::Reply(reply) => out.bytes.extend_from_slice(&reply),
            Step::Gathered => self.gathers.pop_front().expect("a gather ends once").put(out.bytes, out.protocol),
            Step::ExecStart(commands) => self.transaction = Some(Transaction::new(commands, false)),
            Step::ExecEnd => return self.finish_transaction(out, command),
        }
        self.on_reply(out, command, start);
    }

    /// Handles the reply that has just been appended to `out`, from `start` on.
    #[inline]
    pub(super) fn on_reply(&mut self, out: &mut Output, command: &'static str, start: usize) {
        if self.is_truncated {
            out.bytes.truncate(start);
        } else if let Some(transaction) = &mut self.transaction {
            transaction.on_reply(out.bytes, start);
        } else if let Some(error) = Error::rejection_in(&out.bytes[start..]) {
            out.host.record(Event::Rejection(command, &error));
        } else if out.pipeline_may_write
            && let Some(error) = Error::in_pipeline_with_writes(&out.bytes[start..])
        {
            out.bytes.truncate(start);
            error.put(out.bytes);
        }
    }

    /// Returns the bytes of groups, and of the reply to an EXEC that is held back.
    pub(super) fn held_bytes(&self) -> usize {
        self.groups.bytes() + self.transaction.as_ref().map_or(0, Transaction::bytes)
    }

    /// Returns the size of the values or keys that have been collected for the next reply, in bytes.
    pub(super) fn collected_bytes(&self) -> usize {
        self.gathers.front().map_or(0, Gather::bytes) + self.task.as_ref().map_or(0, Task::bytes)
    }

    /// Gets rid of an unfinished reply for which there is no memory. That of an EXEC starts to be sent if it can, and
    /// any other fails.
    pub(super) fn limit_memory(&mut self, cx: Context, out: &mut BytesMut) {
        if cx.is_throttled && self.collected_bytes() > MAX_HELD_BYTES {
            let error = cx.refuse(Refusal::ResponseMemory);
            if let Some(gather) = self.gathers.front_mut() {
                gather.add(0, Err(error));
            } else if let Some(Task::Listing(listing)) = &mut self.task {
                listing.fail(Error::from_server(&error, false));
            }
        }
        let max_bytes = if cx.is_throttled { MAX_HELD_BYTES } else { MAX_RESPONSE_FRAME_BYTES };
        if let Some(transaction) = &mut self.transaction
            && transaction.bytes() > max_bytes
        {
            transaction.stop_holding(out, max_bytes);
        }
    }

    /// Frees the memory that a burst of commands has left behind.
    pub(super) fn shrink(&mut self) {
        self.gathers.shrink_to(IDLE_STEPS);
    }

    #[inline]
    fn deliver_call(&mut self, out: &mut Output, Call { request, target, outcome, .. }: Call) {
        let outcome = outcome.expect("a finished call has an outcome");
        if let Some(transaction) = &mut self.transaction
            && request.is_write()
        {
            transaction.on_write(&outcome);
        }
        match (&request, target) {
            (Request::Group(group), Target::Watch) => {
                self.watched = Watched::from_outcome(out.bytes, &group.key, outcome);
            }
            (Request::Group(group), Target::Exec(count)) => self.deliver_exec(out, group, count, outcome),
            (Request::Group(group), target) => {
                self.groups.on_outcome(group, outcome);
                self.deliver_grouped(out, target, &group.key);
            }
            (_, target) => self.deliver_outcome(out, target, outcome),
        }
    }

    /// Starts the reply to the EXEC of a watched key. An error replaces the whole array, because clients take any array
    /// to mean that the transaction has committed.
    fn deliver_exec(&mut self, out: &mut Output, group: &Group, count: usize, outcome: Outcome) {
        let is_write = group.requests.iter().any(Request::is_write);
        self.has_failed_exec = outcome.is_err();
        match outcome {
            Ok(_) => {
                let transaction = self.transaction.insert(Transaction::new(count, true));
                if is_write {
                    transaction.on_write(&outcome);
                }
                self.groups.on_early_outcome(group, outcome);
            }
            Err(ServerError::PreconditionFailed { .. }) => put_null_array(out.bytes, out.protocol),
            Err(error) if is_write && error.may_have_written() => Error::from_server(&error, true).put(out.bytes),
            Err(error) => {
                let error = Error::from_server(&error, false).abort_exec();
                if error.is_disguised_rejection() {
                    out.host.record(Event::Rejection(CommandId::EXEC.name(), &error));
                }
                error.put(out.bytes);
            }
        }
    }

    /// Delivers the next outcome of a key's group. If that group may have written, not even its reads say TRYAGAIN.
    fn deliver_grouped(&mut self, out: &mut Output, target: Target, key: &Key) {
        let (outcome, is_write) = self.groups.next_outcome(key);
        match (outcome, target) {
            (Err(error), Target::Reply(_) | Target::Query(_)) if is_write => {
                Error::from_server(&error, true).put(out.bytes);
            }
            (Err(error), Target::Gather(_)) if is_write && error.may_have_written() => {
                self.gathers[0].fail(Error::from_server(&error, true));
            }
            (outcome, target) => self.deliver_outcome(out, target, outcome),
        }
    }

    #[inline]
    fn deliver_outcome(&mut self, out: &mut Output, target: Target, outcome: Outcome) {
        match target {
            Target::Reply(format) => format.put(out.bytes, out.protocol, &outcome, out.cluster_time),
            Target::Query(query) => query.put(out.bytes, out.protocol, &outcome),
            Target::Gather(index) => self.gathers[0].add(index, outcome),
            Target::Task(page) => self.task.as_mut().expect("a task outlives its steps").on_outcome(page, outcome),
            Target::Watch | Target::Exec(_) => unreachable!("their requests are groups of their own"),
        }
    }

    fn finish_transaction(&mut self, out: &mut Output, command: &'static str) {
        let transaction = self.transaction.take().expect("an EXEC ends once");
        if let Some(error) = transaction.rejection() {
            out.host.record(Event::Rejection(command, &error));
        }
        if !self.is_truncated && transaction.finish(out.bytes).is_err() {
            self.is_truncated = true;
            self.must_close = true;
        }
    }
}
