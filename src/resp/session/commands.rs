//! Reads the next command of a session, and queues it for an EXEC or turns it into steps.

use std::mem;

use bytes::{Buf, BytesMut};
use sloop_wire::frame::MAX_REQUEST_FRAME_BYTES;
use sloop_wire::limits::MAX_GROUP_REQUESTS;
use sloop_wire::message::{Change, Edit, Group, ProgramEffect, Request, Watch};
use sloop_wire::types::Key;

use super::host::{Context, Event};
use super::listing::{Goal, Listing};
use super::multi::Multi;
use super::rename::Rename;
use super::step::{Step, Target};
use super::task::Task;
use super::watch::Watched;
use super::{Exec, Next, Session};
use crate::client::{Command, credentials};
use crate::database::Pattern;
use crate::error::Error;
use crate::format::Gather;
use crate::parser::{Args, Parsed};
use crate::reply::{OK, QUEUED};
use crate::strings::Requests;
use crate::table::CommandId;

/// The number of wrong passwords after which the connection is closed.
const MAX_WRONG_PASSWORDS: u8 = 3;

impl Session {
    /// Consumes the command at the start of `input`, unless it is incomplete or has to wait.
    pub(super) fn read_command(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
        self.partial_bytes = None;
        if input.is_empty() {
            return Next::NeedsInput;
        }
        let (args, bytes) = match self.parser.parse(input, MAX_REQUEST_FRAME_BYTES) {
            Ok(Parsed::Complete { args, bytes }) => (args, bytes),
            Ok(Parsed::Incomplete { missing }) => {
                self.partial_bytes = Some(input.len() + missing);
                return Next::NeedsInput;
            }
            Err(error) => {
                cx.host.record(Event::MalformedInput);
                self.command = CommandId::UNKNOWN.name();
                self.push_reply(cx, out, |out| error.put(out));
                return Next::Close;
            }
        };
        if self.exec.is_none() {
            self.has_more_input = bytes < input.len();
        }
        let id = CommandId::of(&args);
        self.command = id.label(&args);
        // Earlier commands must complete with the old token and protocol version.
        if matches!(id, CommandId::AUTH | CommandId::HELLO) && self.multi.is_none() && !self.steps.is_empty() {
            self.has_barrier = true;
            return Next::Blocked;
        }
        let next = self.on_command(cx, out, id, args, &input[..bytes]).unwrap_or_else(|error| {
            if id == CommandId::WATCH && self.multi.is_none() {
                self.replies.watched = Watched::Failed;
            }
            if error.is_disguised_rejection() {
                cx.host.record(Event::Rejection(self.command, &error));
            }
            self.push_reply(cx, out, |out| error.put(out));
            Next::Continue
        });
        // Unlike `advance`, `clear` leaves the whole allocation to the next read.
        if bytes == input.len() {
            input.clear();
        } else {
            input.advance(bytes);
        }
        next
    }

    /// Runs a command, or queues it if a MULTI is open. `encoded` is the command as it was received.
    fn on_command(
        &mut self,
        cx: Context,
        out: &mut BytesMut,
        id: CommandId,
        args: Args,
        encoded: &[u8],
    ) -> Result<Next, Error> {
        if args.len() == 0 {
            return Ok(Next::Continue);
        }
        if id.is_script() && self.exec.is_none() {
            return self.on_script(cx, out, id, args, encoded);
        }
        if id == CommandId::EXEC && args.len() > 1 {
            // The client takes the transaction to be over, so its later commands must not be queued.
            self.multi = None;
            self.replies.watched = Watched::Nothing;
            return Err(Error::EXEC_WITH_ARGUMENTS);
        }
        if self.multi.is_none() {
            return self.run(cx, out, id, args);
        }
        let is_valid = id.check(&args).is_ok();
        match id {
            CommandId::WATCH if is_valid => Err(Error::WATCH_INSIDE_MULTI),
            CommandId::EXEC | CommandId::DISCARD | CommandId::MULTI | CommandId::QUIT if is_valid => {
                self.run(cx, out, id, args)
            }
            _ => {
                let checked = cx.check_version(id).and_then(|()| self.client.check_queued(id, args, cx.cluster_time));
                self.queue(cx, out, id, checked, encoded)
            }
        }
    }

    /// Runs or queues a script command. EVALSHA becomes EVAL first, so that an EXEC does not depend on the cache.
    fn on_script(
        &mut self,
        cx: Context,
        out: &mut BytesMut,
        id: CommandId,
        args: Args,
        encoded: &[u8],
    ) -> Result<Next, Error> {
        let allowed = cx.host.authorize_scripts().map_err(|error| Error::from_server(&error, false));
        let checked = id.check(&args).and(allowed);
        let eval = if checked.is_ok() { cx.with_scripts(|scripts| scripts.resolve(id, args.clone())) } else { None };
        let args = eval.as_deref().and_then(Args::parse).unwrap_or(args);
        let resolved_id = CommandId::of(&args);
        if self.multi.is_none() {
            checked?;
            return self.run(cx, out, resolved_id, args);
        }
        let checked = checked.and_then(|()| self.client.check_queued(resolved_id, args, cx.cluster_time));
        self.queue(cx, out, id, checked, eval.as_deref().unwrap_or(encoded))
    }

    /// Adds a command that has been `checked` to the open MULTI.
    fn queue(
        &mut self,
        cx: Context,
        out: &mut BytesMut,
        id: CommandId,
        checked: Result<(), Error>,
        encoded: &[u8],
    ) -> Result<Next, Error> {
        self.multi.as_mut().expect("a MULTI is open").push(cx, &self.client, id, checked, encoded)?;
        self.reply(cx, out, QUEUED);
        Ok(Next::Continue)
    }

    /// Translates a command, and starts the work for it.
    fn run(&mut self, cx: Context, out: &mut BytesMut, id: CommandId, args: Args) -> Result<Next, Error> {
        if id.is_supported() {
            cx.host.record(Event::Command(id));
        }
        if matches!(id, CommandId::AUTH | CommandId::HELLO) && !authenticate(cx, id, args.clone())? {
            return Ok(self.on_wrong_password(cx, out));
        }
        cx.check_version(id)?;
        self.client.tenant = cx.host.tenant();
        let time = self.exec.as_ref().map_or(cx.cluster_time, |exec| exec.planned_at);
        match self.client.command(id, args.clone(), time)? {
            Command::Reply(reply) => self.reply(cx, out, &reply),
            Command::Key(get, format) if format.is_summary() => self.read_part(get, Target::Reply(format), args),
            Command::Key(request, format) => self.push_grouped(request, Target::Reply(format)),
            Command::Query(get, query) => {
                let query = Box::new(query.with_random(&mut self.random));
                self.read_part(get, Target::Query(query), args);
            }
            Command::MultiKey(requests, gather) => self.start_keys(cx, requests, gather)?,
            Command::Rename(source, target) => self.rename(cx, source, target)?,
            Command::Scan { cursor, count, pattern, value_type } => {
                self.list(cx, Goal::Scan { cursor, count, value_type }, vec![pattern]);
            }
            Command::ListKeys(pattern) => self.list(cx, Goal::Keys, vec![pattern]),
            Command::DbSize(pattern) => self.list(cx, Goal::Count, vec![pattern]),
            Command::Flush(patterns) => self.flush(cx, id, patterns),
            Command::Script => self.reply(cx, out, &cx.with_scripts(|scripts| scripts.run(id, args.clone()))?),
            Command::Info => self.push_reply(cx, out, |out| cx.host.stats().put_info(out, args)),
            Command::Multi => self.start_multi(cx, out)?,
            Command::Exec => self.start_exec(cx, out)?,
            Command::Discard => {
                self.multi.take().ok_or(Error::DISCARD_WITHOUT_MULTI)?;
                self.reply(cx, out, OK);
            }
            Command::Watch(key) => self.watch(cx, out, key)?,
            Command::Unwatch => {
                self.replies.watched = Watched::Nothing;
                self.reply(cx, out, OK);
            }
            Command::Quit => {
                self.reply(cx, out, OK);
                return Ok(Next::Close);
            }
        }
        Ok(Next::Continue)
    }

    fn on_wrong_password(&mut self, cx: Context, out: &mut BytesMut) -> Next {
        self.push_reply(cx, out, |out| Error::WRONG_PASSWORD.put(out));
        self.wrong_passwords += 1;
        if self.wrong_passwords < MAX_WRONG_PASSWORDS { Next::Continue } else { Next::Close }
    }

    fn reply(&mut self, cx: Context, out: &mut BytesMut, reply: &[u8]) {
        self.push_reply(cx, out, |out| out.extend_from_slice(reply));
    }

    /// Adds a command whose reply is not the whole value. After a write, the proposer may have to compute that reply.
    fn read_part(&mut self, get: Request, target: Target, command: Args) {
        let may_follow_write = self.steps.has_writes() && !self.steps.is_empty() && self.exec.is_none();
        let program = match get.key() {
            Some(key) if may_follow_write => Some(self.client.program(key.clone(), ProgramEffect::Read, command)),
            _ => None,
        };
        self.push_grouped(get, target);
        if let Some(program) = program {
            self.steps.set_program(program);
        }
    }

    /// Starts a command with several keys. An EXEC has checked and grouped the requests of its commands already.
    fn start_keys(&mut self, cx: Context, requests: Requests, gather: Gather) -> Result<(), Error> {
        if self.exec.is_none() {
            cx.authorize(requests.clone())?;
            self.replies.groups.plan(|| requests.clone())?;
        }
        self.replies.gathers.push_back(gather);
        self.requests = Some(requests.enumerate().peekable());
        Ok(())
    }

    fn rename(&mut self, cx: Context, source: Key, target: Key) -> Result<(), Error> {
        let writes = [&source, &target].map(|key| Request::Edit(Edit::new(key.clone(), Change::Delete)));
        cx.authorize(writes.into_iter())?;
        self.start_task(Task::Rename(Box::new(Rename::new(source, target))));
        Ok(())
    }

    fn flush(&mut self, cx: Context, id: CommandId, patterns: Vec<Pattern>) {
        let own_database = format!("database {}", self.client.db.number());
        cx.host.record(Event::Flush(id, if patterns.len() == 1 { &own_database } else { "all databases" }));
        self.list(cx, Goal::Delete, patterns);
    }

    fn list(&mut self, cx: Context, goal: Goal, patterns: Vec<Pattern>) {
        self.start_task(Task::Listing(Box::new(Listing::new(cx.ring, goal, patterns))));
    }

    fn start_task(&mut self, task: Task) {
        self.replies.task = Some(task);
        self.has_barrier = true;
    }

    fn watch(&mut self, cx: Context, out: &mut BytesMut, key: Key) -> Result<(), Error> {
        match &self.replies.watched {
            Watched::Nothing => {
                let group = Group::new(key, Vec::new(), Some(Watch::Start));
                self.steps.push_request(self.command, Request::Group(group), Target::Watch);
                self.has_barrier = true;
            }
            Watched::Key(watched, _) if *watched != key => return Err(Error::several_watched_keys()),
            Watched::Key(..) | Watched::Failed => self.reply(cx, out, OK),
        }
        Ok(())
    }

    fn start_multi(&mut self, cx: Context, out: &mut BytesMut) -> Result<(), Error> {
        if self.multi.is_some() {
            return Err(Error::NESTED_MULTI);
        }
        self.multi = Some(Multi::new(cx.now, self.client.db, mem::take(&mut self.replies.watched)));
        self.reply(cx, out, OK);
        Ok(())
    }

    /// Checks and groups the requests of the open MULTI, whose commands then run one by one.
    fn start_exec(&mut self, cx: Context, out: &mut BytesMut) -> Result<(), Error> {
        let queue = self.multi.take().ok_or(Error::EXEC_WITHOUT_MULTI)?.finish()?;
        let requests = || self.client.requests_of(&queue.commands, cx.cluster_time);
        cx.authorize(requests()).map_err(Error::abort_exec)?;
        if let Some((key, revision)) = queue.watched {
            let requests: Vec<Request> = requests().take(MAX_GROUP_REQUESTS + 1).collect();
            if requests.len() > MAX_GROUP_REQUESTS {
                let reason = format!("a transaction can use its key at most {MAX_GROUP_REQUESTS} times");
                return Err(Error::unsupported(reason).abort_exec());
            }
            let group = Group::new(key, requests, Some(Watch::Check(revision)));
            self.steps.push_request(self.command, Request::Group(group), Target::Exec(queue.count));
            self.has_barrier = true;
        } else {
            self.replies.groups.plan(requests).map_err(Error::abort_exec)?;
            self.steps.push_finished(self.command, Step::ExecStart(queue.count));
            self.put_replies(cx, out);
        }
        self.exec = Some(Exec { commands: queue.commands, planned_at: cx.cluster_time });
        Ok(())
    }
}

/// Passes the credentials of an AUTH or HELLO to the node, if it has any. Returns false if they are wrong.
fn authenticate(cx: Context, id: CommandId, args: Args) -> Result<bool, Error> {
    let lacks_user = id == CommandId::AUTH && args.len() == 2;
    match credentials(id, args)? {
        None => Ok(true),
        Some(_) if lacks_user && !cx.host.requires_password() => Err(Error::NO_PASSWORD_SET),
        Some(credentials) => Ok(cx.host.authenticate(credentials)),
    }
}
