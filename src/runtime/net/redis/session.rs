//! Reads the commands of a Redis connection, and turns them into steps.

use std::iter::{Enumerate, Peekable};
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use sloop_replication::ids::ClusterVersion;
use sloop_replication::io::tenant::Tenant;
use sloop_resp::{
    Args, Client, Command, CommandId, Database, Error, OK, Parsed, Parser, Pattern, QUEUED, Requests, credentials,
};
use sloop_wire::frame::MAX_REQUEST_FRAME_BYTES;
use sloop_wire::limits::MAX_GROUP_REQUESTS;
use sloop_wire::message::{Change, Edit, Group, Outcome, ProgramEffect, Refusal, Request, ServerError, Watch};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, Key, WallTime};

use super::listing::{Goal, Listing};
use super::rename::Rename;
use super::shared::{Counters, with_scripts};
use super::steps::{Attempt, Steps, Target};
use super::watch::Watched;
use crate::metrics::worker::WorkerMetrics;
use crate::net::audit::log_bulk_delete;
use crate::net::auth::{Access, Authenticator, Permission, TokenHash};

/// Maximum size of a MULTI queue, in bytes, while the tenant's input exceeds its share of memory.
const MAX_THROTTLED_QUEUE_BYTES: usize = 64 * 1024;

/// A MULTI that stays open for this long with more than [`MAX_IDLE_QUEUE_BYTES`] is aborted, because its queue counts
/// against the memory of all the tenant's connections.
const MULTI_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_IDLE_QUEUE_BYTES: usize = 4 * 1024;

/// The number of wrong passwords after which the connection is closed.
const MAX_WRONG_PASSWORDS: u8 = 3;

/// What a session needs to know about its worker.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub now: Instant,
    pub cluster_time: WallTime,
    pub version: ClusterVersion,
    pub ring: Ring,
    pub metrics: &'a WorkerMetrics,
    /// The resident memory of the node.
    pub memory_bytes: u64,
    /// Whether the tenant's buffered input exceeds its share of memory.
    pub is_throttled: bool,
    /// Whether the tenant has more requests in flight than the worker needs to stay busy.
    pub is_congested: bool,
    /// The authorization of the client, unless its token has been revoked.
    pub access: Option<&'a Access>,
}

impl Context<'_> {
    fn tenant(&self) -> Tenant {
        self.access.map_or(Tenant::UNAUTHENTICATED, Access::tenant)
    }
}

/// The result of [`Session::advance`].
#[derive(Debug)]
pub enum Next {
    /// The session has made progress, and may make more.
    Continue,
    /// The client has presented this access token, which applies from now on.
    Authenticated(Arc<Access>),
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
    peer: SocketAddr,
    token: TokenHash,
    wrong_passwords: u8,
    /// The valid access tokens, for AUTH and HELLO.
    authenticator: Option<Authenticator>,
    client: Client,
    parser: Parser,
    /// A lower bound on the size of the incomplete command.
    partial_bytes: Option<usize>,
    multi: Option<Multi>,
    /// The rest of the commands of an EXEC. They run like any others, because their replies form its array.
    exec_queue: BytesMut,
    /// The cluster time at which that EXEC was planned. Its commands must translate into the same requests again.
    exec_time: Option<WallTime>,
    /// The rest of the requests of a command with several keys.
    requests: Option<Peekable<Enumerate<Requests>>>,
    /// Whether no step may be added until all earlier ones are complete.
    has_barrier: bool,
    /// Bytes of memory that stay reserved for the last command until it is complete. The next one waits for that.
    reserved_bytes: usize,
    steps: Steps,
    counters: Counters,
}

/// The commands since MULTI, as they were received.
#[derive(Debug, Default)]
struct Multi {
    commands: BytesMut,
    count: usize,
    first_on_keys: Option<CommandId>,
    /// The key that the transaction depends on, and the revision that it must still have.
    watched: Option<(Key, u64)>,
    /// If there is such a key, the database that the next command will use.
    db: Database,
    /// The reply to EXEC, if the transaction has been aborted.
    error: Option<Error>,
    started_at: Instant,
}

impl Session {
    /// Creates the session of a client that has presented `token`. `id` is what CLIENT ID reports.
    pub fn new(id: u64, peer: SocketAddr, token: TokenHash) -> Session {
        Session {
            peer,
            token,
            wrong_passwords: 0,
            authenticator: None,
            client: Client::new(id),
            parser: Parser::default(),
            partial_bytes: None,
            multi: None,
            exec_queue: BytesMut::new(),
            exec_time: None,
            requests: None,
            has_barrier: false,
            reserved_bytes: 0,
            steps: Steps::new(),
            counters: Counters::new(),
        }
    }

    /// Adopts the valid access tokens, and returns the token that the client has presented last.
    pub fn set_authenticator(&mut self, authenticator: &Authenticator) -> TokenHash {
        self.authenticator = Some(authenticator.clone());
        self.token
    }

    /// Returns the next request to run. `expected_bytes` is the size of recent values.
    pub fn start(&mut self, now: Instant, expected_bytes: usize) -> Option<Attempt> {
        self.steps.start(now, expected_bytes)
    }

    /// Returns whether to call [`Session::advance`] again before starting a request, so that more commands share it.
    pub fn should_read_ahead(&self) -> bool {
        self.steps.should_read_ahead()
    }

    /// Drops the value from an outcome if its command needs only a part. [`Session::on_outcome`] must follow at once.
    pub fn keep_part(&mut self, cx: Context, position: u64, outcome: Outcome) -> Outcome {
        self.steps.keep_part(self.client.protocol, cx.cluster_time, position, outcome)
    }

    /// Handles the outcome of a request, and appends the replies whose turn has come. `must_shed` says that the worker
    /// has no memory for the value.
    pub fn on_outcome(&mut self, cx: Context, out: &mut BytesMut, position: u64, outcome: Outcome, must_shed: bool) {
        self.steps.on_outcome(cx.now, position, outcome, must_shed);
        self.steps.put_replies(out, self.client.protocol, cx.cluster_time);
        self.after_replies(cx);
    }

    /// Adds one step, from the current command or from the next one in `input`.
    pub fn advance(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
        self.steps.has_more_input = !input.is_empty();
        self.steps.may_send_pipelines = cx.version >= ClusterVersion::FIFTH;
        let next = self.add_step(cx, input, out);
        self.steps.has_more_input = !input.is_empty();
        self.after_replies(cx);
        next
    }

    /// Counts the rejections, and notices the end of a pipeline.
    fn after_replies(&mut self, cx: Context) {
        if !self.steps.has_more_input && self.is_idle() {
            self.steps.writes = 0;
        }
        for (command, error) in mem::take(&mut self.steps.rejections) {
            cx.metrics.redis.record_rejection(command, &error);
        }
    }

    fn add_step(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
        if cx.is_throttled {
            self.steps.shed_collected(cx.metrics);
        }
        self.steps.release_large_transaction(out, cx.is_throttled);
        self.has_barrier &= !self.steps.is_empty();
        if self.has_barrier || self.steps.is_full(cx.is_throttled || cx.is_congested) {
            return Next::Blocked;
        }
        if let Some(requests) = &mut self.requests {
            let (index, request) = requests.next().expect("the last request ends the command");
            self.steps.push_grouped(request, Target::Gather(index));
            if requests.peek().is_none() {
                self.requests = None;
                self.steps.push_gathered();
            }
            self.steps.put_replies(out, self.client.protocol, cx.cluster_time);
            return Next::Continue;
        }
        if let Some(mut listing) = self.steps.listing.take() {
            return match listing.next_request() {
                None if self.steps.is_empty() => {
                    self.steps.push_reply(out, |out| listing.put(out));
                    Next::Continue
                }
                request => {
                    self.steps.listing = Some(listing);
                    let Some(request) = request else { return Next::Blocked };
                    let page = if let Request::ListKeys(list) = &request { Some(list.partition) } else { None };
                    self.steps.push_request(request, Target::Listing(page));
                    Next::Continue
                }
            };
        }
        if let Some(mut rename) = self.steps.rename.take() {
            if let Some(request) = rename.next_request.take() {
                self.steps.rename = Some(rename);
                self.steps.push_request(request, Target::Rename);
                self.has_barrier = true;
            } else {
                self.steps.push_reply(out, |out| rename.put(out));
            }
            return Next::Continue;
        }
        if mem::take(&mut self.steps.has_failed_exec) {
            self.exec_time = None;
            self.exec_queue = BytesMut::new();
        }
        if !self.exec_queue.is_empty() {
            let mut exec_queue = mem::take(&mut self.exec_queue);
            let next = self.read_command(cx, &mut exec_queue, out);
            self.steps.put_replies(out, self.client.protocol, cx.cluster_time);
            if matches!(next, Next::Close) {
                self.end_exec(cx, out);
            } else if !exec_queue.is_empty() {
                self.exec_queue = exec_queue;
            }
            return next;
        }
        if self.exec_time.is_some() {
            self.end_exec(cx, out);
            return Next::Continue;
        }
        if mem::take(&mut self.steps.must_close) {
            return Next::Close;
        }
        if self.reserved_bytes > 0 { Next::Blocked } else { self.read_command(cx, input, out) }
    }

    fn end_exec(&mut self, cx: Context, out: &mut BytesMut) {
        self.exec_time = None;
        self.steps.push_exec_end();
        self.steps.put_replies(out, self.client.protocol, cx.cluster_time);
    }

    fn read_command(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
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
                cx.metrics.malformed_frames.increment(1);
                self.steps.command = CommandId::UNKNOWN.name();
                self.steps.push_reply(out, |out| error.put(out));
                return Next::Close;
            }
        };
        if self.exec_time.is_none() {
            self.steps.has_more_input = bytes < input.len();
        }
        let id = CommandId::of(&args);
        self.steps.command = id.label(&args);
        let is_immediate =
            matches!(id, CommandId::EXEC | CommandId::DISCARD | CommandId::MULTI | CommandId::WATCH | CommandId::QUIT);
        let result = match &mut self.multi {
            _ if args.len() == 0 => Ok(Next::Continue),
            _ if id.is_script() && self.exec_time.is_none() => self.on_script(cx, out, id, args, &input[..bytes]),
            Some(multi) if !is_immediate || id.check(&args).is_err() => {
                let checked = self.client.check_queued(id, args, cx.cluster_time);
                multi.push(cx, &self.client, id, checked, &input[..bytes]).map(|()| self.reply(out, QUEUED))
            }
            Some(_) if id == CommandId::WATCH => Err(Error::WATCH_INSIDE_MULTI),
            // Earlier commands must complete with the old token and protocol version.
            _ if matches!(id, CommandId::AUTH | CommandId::HELLO) && !self.steps.is_empty() => {
                self.has_barrier = true;
                return Next::Blocked;
            }
            _ => self.run(cx, out, id, args),
        };
        // Unlike `advance`, `clear` leaves the whole allocation to the next read.
        if bytes == input.len() {
            input.clear();
        } else {
            input.advance(bytes);
        }
        result.unwrap_or_else(|error| {
            if id == CommandId::WATCH && self.multi.is_none() {
                self.steps.watched = Watched::Failed;
            }
            self.steps.push_reply(out, |out| error.put(out));
            Next::Continue
        })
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
        let allowed = cx.access.ok_or(ServerError::Unauthorized).and_then(|access| access.require(Permission::Script));
        let checked = id.check(&args).and(allowed.map_err(|error| Error::from_server(&error, false)));
        let resolve = || with_scripts(cx.tenant(), |scripts| scripts.resolve(id, args.clone()));
        let resolved = if checked.is_ok() { resolve() } else { None };
        let args = resolved.as_deref().and_then(Args::parse).unwrap_or(args);
        if let Some(multi) = &mut self.multi {
            let checked = checked.and_then(|()| self.client.check_queued(CommandId::of(&args), args, cx.cluster_time));
            return multi
                .push(cx, &self.client, id, checked, resolved.as_deref().unwrap_or(encoded))
                .map(|()| self.reply(out, QUEUED));
        }
        checked?;
        self.run(cx, out, CommandId::of(&args), args)
    }

    fn run(&mut self, cx: Context, out: &mut BytesMut, id: CommandId, args: Args) -> Result<Next, Error> {
        if id.is_supported() {
            cx.metrics.redis.record_command(id);
            self.counters.commands += 1;
        }
        let mut next = Next::Continue;
        if matches!(id, CommandId::AUTH | CommandId::HELLO)
            && let Some(credentials) = credentials(id, args.clone())?
        {
            let token = TokenHash::of(credentials.password);
            let authenticator = self.authenticator.as_ref().ok_or(Error::WRONG_PASSWORD)?;
            if authenticator.is_open() && id == CommandId::AUTH && args.len() == 2 {
                return Err(Error::NO_PASSWORD_SET);
            }
            let Ok(access) = authenticator.authenticate_user(credentials.user, &token) else {
                return Ok(self.on_wrong_password(cx, out));
            };
            next = Next::Authenticated(access);
            self.token = token;
        }
        self.client.tenant = cx.tenant().0;
        match self.client.command(id, args.clone(), self.exec_time.unwrap_or(cx.cluster_time))? {
            Command::Key(request, format) if format.is_summary() => {
                self.push_partial_read(request, Target::Reply(format), args);
            }
            Command::Key(request, format) => self.steps.push_grouped(request, Target::Reply(format)),
            Command::Query(request, query) => self.push_partial_read(request, Target::Query(Box::new(query)), args),
            Command::Rename(source, target) => {
                let writes = [&source, &target].map(|key| Request::Edit(Edit::new(key.clone(), Change::Delete)));
                check_access(cx, writes.into_iter())?;
                self.steps.rename = Some(Box::new(Rename::new(source, target)));
                self.has_barrier = true;
            }
            Command::Script => _ = self.reply(out, &with_scripts(cx.tenant(), |scripts| scripts.run(id, args))?),
            Command::Info => {
                self.steps.push_reply(out, |out| self.counters.totals(cx.memory_bytes).put_info(out, args))
            }
            Command::MultiKey(requests, gather) => {
                if self.exec_time.is_none() {
                    check_access(cx, requests.clone())?;
                    self.steps.groups.plan(|| requests.clone())?;
                }
                self.steps.gathers.push_back(gather);
                self.requests = Some(requests.enumerate().peekable());
            }
            Command::Reply(reply) => self.steps.push_reply(out, |out| out.extend_from_slice(&reply)),
            Command::Scan { cursor, count, pattern, value_type } => {
                self.list(cx, Goal::Scan { cursor, count, value_type }, vec![pattern])
            }
            Command::ListKeys(pattern) => self.list(cx, Goal::Keys, vec![pattern]),
            Command::DbSize(pattern) => self.list(cx, Goal::Count, vec![pattern]),
            Command::Flush(patterns) => {
                let scope = if patterns.len() == 1 {
                    format!("database {}", self.client.db.number())
                } else {
                    "all databases".into()
                };
                log_bulk_delete(id.name(), &scope, cx.access, self.peer);
                self.list(cx, Goal::Delete, patterns);
            }
            Command::Multi if self.multi.is_some() => return Err(Error::NESTED_MULTI),
            Command::Multi => {
                let mut multi = Multi { started_at: cx.now, db: self.client.db, ..Multi::default() };
                match mem::take(&mut self.steps.watched) {
                    Watched::Nothing => {}
                    Watched::Key(key, revision) => multi.watched = Some((key, revision)),
                    Watched::Failed => multi.abort(Error::EXEC_AFTER_WATCH),
                }
                self.multi = Some(multi);
                self.reply(out, OK);
            }
            Command::Exec => {
                let multi = self.multi.take().ok_or(Error::EXEC_WITHOUT_MULTI)?;
                if let Some(error) = multi.error {
                    return Err(error);
                }
                let requests = || self.client.requests_of(&multi.commands, cx.cluster_time);
                check_access(cx, requests()).map_err(Error::abort_exec)?;
                if let Some((key, revision)) = multi.watched {
                    let requests: Vec<Request> = requests().take(MAX_GROUP_REQUESTS + 1).collect();
                    if requests.len() > MAX_GROUP_REQUESTS {
                        let reason = format!("a transaction can use its key at most {MAX_GROUP_REQUESTS} times");
                        return Err(Error::unsupported(reason).abort_exec());
                    }
                    let group = Group::new(key, requests, Some(Watch::Check(revision)));
                    self.steps.push_request(Request::Group(group), Target::Exec(multi.count));
                    self.has_barrier = true;
                } else {
                    self.steps.groups.plan(requests).map_err(Error::abort_exec)?;
                    self.steps.push_exec_start(multi.count);
                    self.steps.put_replies(out, self.client.protocol, cx.cluster_time);
                }
                self.exec_time = Some(cx.cluster_time);
                self.exec_queue = multi.commands;
            }
            Command::Discard => {
                self.multi.take().ok_or(Error::DISCARD_WITHOUT_MULTI)?;
                self.reply(out, OK);
            }
            Command::Watch(key) => self.watch(out, key)?,
            Command::Unwatch => {
                self.steps.watched = Watched::Nothing;
                self.reply(out, OK);
            }
            Command::Quit => {
                self.reply(out, OK);
                next = Next::Close;
            }
        }
        Ok(next)
    }

    /// Adds a command whose reply is not the whole value. After a write, the proposer may have to compute that reply.
    fn push_partial_read(&mut self, get: Request, target: Target, command: Args) {
        let may_follow_write = self.steps.writes > 0 && !self.steps.is_empty() && self.exec_time.is_none();
        let program = match get.key() {
            Some(key) if may_follow_write => Some(self.client.program(key.clone(), ProgramEffect::Read, command)),
            _ => None,
        };
        self.steps.push_grouped(get, target);
        if let Some(program) = program {
            self.steps.set_program(program);
        }
    }

    fn watch(&mut self, out: &mut BytesMut, key: Key) -> Result<(), Error> {
        match &self.steps.watched {
            Watched::Nothing => {
                self.steps.push_request(Request::Group(Group::new(key, Vec::new(), Some(Watch::Start))), Target::Watch);
                self.has_barrier = true;
            }
            Watched::Key(watched, _) if *watched != key => return Err(Error::several_watched_keys()),
            Watched::Key(..) | Watched::Failed => _ = self.reply(out, OK),
        }
        Ok(())
    }

    fn on_wrong_password(&mut self, cx: Context, out: &mut BytesMut) -> Next {
        cx.metrics.redis.log_wrong_password(self.peer);
        self.steps.push_reply(out, |out| Error::WRONG_PASSWORD.put(out));
        self.wrong_passwords += 1;
        if self.wrong_passwords < MAX_WRONG_PASSWORDS { Next::Continue } else { Next::Close }
    }

    fn reply(&mut self, out: &mut BytesMut, reply: &[u8]) -> Next {
        self.steps.push_reply(out, |out| out.extend_from_slice(reply));
        Next::Continue
    }

    fn list(&mut self, cx: Context, goal: Goal, patterns: Vec<Pattern>) {
        self.steps.listing = Some(Box::new(Listing::new(cx.ring, goal, patterns)));
        self.has_barrier = true;
    }

    /// Returns a lower bound on the size of the incomplete command, in bytes.
    pub fn partial_bytes(&self) -> Option<usize> {
        self.partial_bytes
    }

    /// Returns the bytes that the session holds without a reservation: the commands that MULTI has queued, the
    /// pipeline, and the reply that is being collected.
    pub fn queued_bytes(&self) -> usize {
        let commands = self.exec_queue.len() + self.multi.as_ref().map_or(0, |multi| multi.commands.len());
        commands + self.steps.charged_bytes().saturating_sub(self.reserved_bytes) + self.steps.collected_bytes()
    }

    /// Sets the bytes that are reserved for the last command, and returns the previous number.
    pub fn set_reservation(&mut self, bytes: usize) -> usize {
        mem::replace(&mut self.reserved_bytes, bytes)
    }

    /// Returns whether a request is waiting to be started.
    pub fn has_waiting(&self) -> bool {
        self.steps.has_waiting()
    }

    /// Returns whether every command that has begun is complete.
    pub fn is_idle(&self) -> bool {
        self.steps.is_empty()
            && self.requests.is_none()
            && self.steps.listing.is_none()
            && self.steps.rename.is_none()
            && self.exec_time.is_none()
    }

    /// Returns whether the next call of [`Session::advance`] must happen even if no more input arrives.
    pub fn must_close(&self) -> bool {
        self.steps.must_close
    }

    /// Frees the memory that a burst of commands has left behind, and aborts a MULTI that has timed out. Returns true
    /// if it has aborted one.
    pub fn sweep(&mut self, now: Instant) -> bool {
        self.steps.shrink();
        self.counters.flush();
        let Some(multi) = &mut self.multi else { return false };
        let has_timed_out = multi.commands.len() > MAX_IDLE_QUEUE_BYTES && now.since(multi.started_at) > MULTI_TIMEOUT;
        if has_timed_out {
            let reason = format!("a MULTI of over {MAX_IDLE_QUEUE_BYTES} bytes must end within {MULTI_TIMEOUT:?}");
            multi.abort(Error::unsupported(reason).abort_exec());
        }
        has_timed_out
    }
}

/// Checks all requests of a command before any of them starts, because a client takes NOPERM to mean that none has.
fn check_access(cx: Context, requests: impl Iterator<Item = Request>) -> Result<(), Error> {
    if let Some(access) = cx.access.filter(|access| !access.is_unrestricted()) {
        for request in requests {
            access.check(&request).map_err(|error| Error::from_server(&error, false))?;
        }
    }
    Ok(())
}

impl Multi {
    fn abort(&mut self, reply: Error) {
        self.commands = BytesMut::new();
        self.error.get_or_insert(reply);
    }

    /// Queues an `encoded` command that has been `checked`. If it is rejected, EXEC will fail. Limits are checked here
    /// where possible, because phpredis does not report an error that replaces the array of an EXEC.
    fn push(
        &mut self,
        cx: Context,
        client: &Client,
        id: CommandId,
        checked: Result<(), Error>,
        encoded: &[u8],
    ) -> Result<(), Error> {
        let bytes = self.commands.len() + encoded.len();
        let result = if bytes > MAX_REQUEST_FRAME_BYTES {
            Err(Error::unsupported(format!("MULTI can queue at most {MAX_REQUEST_FRAME_BYTES} bytes")))
        } else if cx.is_throttled && bytes > MAX_THROTTLED_QUEUE_BYTES {
            Err(Error::from_server(&cx.metrics.record_refusal(Refusal::RequestMemory), false))
        } else {
            checked.and_then(|()| match &self.watched {
                Some((key, _)) => client.check_watched(key, &mut self.db, encoded, cx.cluster_time),
                None => self.check_atomic(id),
            })
        };
        if result.is_err() {
            self.abort(Error::EXEC_ABORT);
        } else if self.error.is_none() {
            self.commands.extend_from_slice(encoded);
            self.count += 1;
        }
        result
    }

    /// Checks that the transaction remains atomic for each key if this command joins it.
    fn check_atomic(&mut self, id: CommandId) -> Result<(), Error> {
        match self.first_on_keys {
            _ if !id.uses_keys() => {}
            None => self.first_on_keys = Some(id),
            Some(first) if first.has_several_steps() || id.has_several_steps() => {
                return Err(Error::unsupported(
                    "a command that lists, flushes or renames keys must be the only command on keys in its MULTI",
                ));
            }
            Some(_) => {}
        }
        Ok(())
    }
}
