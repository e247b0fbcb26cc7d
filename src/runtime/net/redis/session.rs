//! Reads the commands of a Redis connection, and turns them into steps.

use std::iter::{Enumerate, Peekable};
use std::mem;
use std::sync::Arc;

use bytes::{Buf, BytesMut};
use sloop_resp::{
    Args, Client, Command, CommandId, Error, OK, Parsed, Parser, Pattern, QUEUED, Requests, credentials, put_array,
};
use sloop_wire::frame::MAX_REQUEST_FRAME_BYTES;
use sloop_wire::message::{Outcome, Request, ServerError};
use sloop_wire::ring::Ring;
use sloop_wire::types::{Instant, WallTime};

use super::listing::{Goal, Listing};
use super::steps::{Steps, Target};
use crate::metrics::worker::WorkerMetrics;
use crate::net::auth::{Access, Authenticator, TokenHash};

/// Maximum size of a MULTI queue, in bytes, while the tenant's input exceeds its share of memory.
const MAX_THROTTLED_QUEUE_BYTES: usize = 64 * 1024;

/// What a session needs to know about its worker.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub now: Instant,
    pub cluster_time: WallTime,
    pub ring: Ring,
    pub metrics: &'a WorkerMetrics,
    /// Whether the tenant's buffered input exceeds its share of memory.
    pub is_throttled: bool,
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
    token: TokenHash,
    /// The valid access tokens, for AUTH and HELLO.
    authenticator: Option<Authenticator>,
    client: Client,
    parser: Parser,
    /// A lower bound on the size of the incomplete command.
    partial_bytes: Option<usize>,
    multi: Option<Multi>,
    /// The rest of the commands of an EXEC. They run like any others, because their replies form its array.
    replay: BytesMut,
    /// The rest of the requests of a command with several keys.
    requests: Option<Peekable<Enumerate<Requests>>>,
    /// Whether no step may be added until all earlier ones are complete.
    has_barrier: bool,
    /// Bytes of memory that stay reserved for the last command until it is complete. The next one waits for that.
    reserved_bytes: usize,
    steps: Steps,
}

/// The commands since MULTI, as they were received.
#[derive(Debug, Default)]
struct Multi {
    commands: BytesMut,
    count: usize,
    is_aborted: bool,
}

impl Session {
    /// Creates the session of a client that has presented `token`. `id` is what CLIENT ID reports.
    pub fn new(id: u64, token: TokenHash) -> Session {
        Session {
            token,
            authenticator: None,
            client: Client::new(id),
            parser: Parser::default(),
            partial_bytes: None,
            multi: None,
            replay: BytesMut::new(),
            requests: None,
            has_barrier: false,
            reserved_bytes: 0,
            steps: Steps::new(),
        }
    }

    /// Adopts the valid access tokens, and returns the token that the client has presented last.
    pub fn set_authenticator(&mut self, authenticator: &Authenticator) -> TokenHash {
        self.authenticator = Some(authenticator.clone());
        self.token
    }

    /// Returns the next request to run, with the position under which its outcome is expected. `expected_bytes` is the
    /// size of recent values.
    pub fn start(&mut self, now: Instant, expected_bytes: usize) -> Option<(u64, Request)> {
        self.steps.start(now, expected_bytes)
    }

    /// Handles the outcome of a request, and appends the replies whose turn has come. `must_shed` says that the worker
    /// has no memory for the value.
    pub fn on_outcome(&mut self, cx: Context, out: &mut BytesMut, position: u64, outcome: Outcome, must_shed: bool) {
        self.steps.on_outcome(cx.now, position, outcome, must_shed);
        self.steps.put_replies(out, self.client.protocol, cx.cluster_time);
    }

    /// Adds one step, from the current command or from the next one in `input`.
    pub fn advance(&mut self, cx: Context, input: &mut BytesMut, out: &mut BytesMut) -> Next {
        if cx.is_throttled {
            self.steps.shed_collected();
        }
        self.has_barrier &= !self.steps.is_empty();
        if self.has_barrier || self.steps.is_full() {
            return Next::Blocked;
        }
        if let Some(requests) = &mut self.requests {
            let (index, request) = requests.next().expect("the last request ends the command");
            self.steps.push_request(request, Target::Gather(index));
            if requests.peek().is_none() {
                self.requests = None;
                self.steps.push_gathered();
            }
            return Next::Continue;
        }
        if let Some(mut listing) = self.steps.listing.take() {
            return match listing.next_request() {
                None if self.steps.is_empty() => {
                    listing.put(out);
                    Next::Continue
                }
                request => {
                    self.steps.listing = Some(listing);
                    let Some(request) = request else { return Next::Blocked };
                    self.steps.push_request(request, Target::Listing);
                    Next::Continue
                }
            };
        }
        if !self.replay.is_empty() {
            let mut replay = mem::take(&mut self.replay);
            let next = self.read_command(cx, &mut replay, out);
            if !replay.is_empty() {
                self.replay = replay;
            }
            return next;
        }
        if self.reserved_bytes > 0 { Next::Blocked } else { self.read_command(cx, input, out) }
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
                self.steps.push_reply(out, |out| error.put(out));
                return Next::Close;
            }
        };
        let id = CommandId::of(&args);
        let ends_queue = matches!(id, CommandId::EXEC | CommandId::DISCARD | CommandId::MULTI | CommandId::QUIT);
        let result = match &mut self.multi {
            _ if args.len() == 0 => Ok(Next::Continue),
            Some(multi) if !ends_queue || id.check(&args).is_err() => {
                multi.push(cx, id, &args, &input[..bytes]).map(|()| self.reply(out, QUEUED))
            }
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
            if !id.is_supported() {
                cx.metrics.redis.record_rejection(id, &error);
            }
            self.steps.push_reply(out, |out| error.put(out));
            Next::Continue
        })
    }

    fn run(&mut self, cx: Context, out: &mut BytesMut, id: CommandId, args: Args) -> Result<Next, Error> {
        if id.is_supported() {
            cx.metrics.redis.record_command(id);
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
            let access = authenticator.authenticate_user(credentials.user, &token);
            next = Next::Authenticated(access.map_err(|_| Error::WRONG_PASSWORD)?);
            self.token = token;
        }
        match self.client.command(id, args, cx.cluster_time)? {
            Command::Key(request, format) => self.steps.push_request(request, Target::Reply(format)),
            Command::MultiKey(requests, gather) => {
                self.steps.gathers.push_back(gather);
                self.requests = Some(requests.enumerate().peekable());
            }
            Command::Reply(reply) => self.steps.push_reply(out, |out| out.extend_from_slice(&reply)),
            Command::Scan { cursor, count, pattern } => self.list(cx, Goal::Scan { cursor, count }, vec![pattern]),
            Command::ListKeys(pattern) => self.list(cx, Goal::Return, vec![pattern]),
            Command::DbSize(pattern) => self.list(cx, Goal::Count, vec![pattern]),
            Command::Flush(patterns) => self.list(cx, Goal::Delete, patterns),
            Command::Multi if self.multi.is_some() => return Err(Error::NESTED_MULTI),
            Command::Multi => {
                self.multi = Some(Multi::default());
                self.reply(out, OK);
            }
            Command::Exec => {
                let multi = self.multi.take().ok_or(Error::EXEC_WITHOUT_MULTI)?;
                if multi.is_aborted {
                    return Err(Error::EXEC_ABORT);
                }
                self.steps.push_reply(out, |out| put_array(out, multi.count));
                self.replay = multi.commands;
            }
            Command::Discard => {
                self.multi.take().ok_or(Error::DISCARD_WITHOUT_MULTI)?;
                self.reply(out, OK);
            }
            Command::Quit => {
                self.reply(out, OK);
                next = Next::Close;
            }
        }
        Ok(next)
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

    /// Returns the bytes of the commands that MULTI has queued, and of the reply that is being collected.
    pub fn queued_bytes(&self) -> usize {
        self.replay.len() + self.multi.as_ref().map_or(0, |multi| multi.commands.len()) + self.steps.collected_bytes()
    }

    /// Sets the bytes that are reserved for the last command, and returns the previous number.
    pub fn set_reservation(&mut self, bytes: usize) -> usize {
        mem::replace(&mut self.reserved_bytes, bytes)
    }

    /// Returns whether the worker must come back even if no input arrives: to start a request that is waiting, or to
    /// charge the memory of a reply that is being collected.
    pub fn has_work(&self) -> bool {
        self.steps.has_waiting() || !self.steps.gathers.is_empty()
    }

    /// Returns whether every command that has begun is complete.
    pub fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.requests.is_none() && self.steps.listing.is_none() && self.replay.is_empty()
    }

    /// Frees the memory that a burst of commands has left behind.
    pub fn shrink(&mut self) {
        self.steps.shrink();
    }
}

impl Multi {
    /// Queues an `encoded` command. If it is rejected, EXEC will fail.
    fn push(&mut self, cx: Context, id: CommandId, args: &Args, encoded: &[u8]) -> Result<(), Error> {
        let bytes = self.commands.len() + encoded.len();
        let result = if bytes > MAX_REQUEST_FRAME_BYTES {
            Err(Error::new(format!("ERR MULTI can queue at most {MAX_REQUEST_FRAME_BYTES} bytes: send fewer commands")))
        } else if cx.is_throttled && bytes > MAX_THROTTLED_QUEUE_BYTES {
            Err(Error::from_server(&ServerError::overloaded(), false))
        } else {
            id.check(args)
        };
        if result.is_err() {
            *self = Multi { is_aborted: true, ..Multi::default() };
        } else if !self.is_aborted {
            self.commands.extend_from_slice(encoded);
            self.count += 1;
        }
        result
    }
}
