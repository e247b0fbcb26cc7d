//! The state of a connection, and the commands that do not name keys.

use bytes::{Bytes, BytesMut};
use sloop_wire::message::{Change, Edit, Program, ProgramEffect, Request, parse_integer};
use sloop_wire::types::{Key, WallTime};

use crate::database::{Database, Pattern, put_scan, too_long};
use crate::error::{Error, quote};
use crate::format::{Format, Gather};
use crate::parser::{Args, Parsed, Parser, keyword};
use crate::program::Tag;
use crate::query::Query;
use crate::reply::{OK, Protocol, put_array, put_bulk, put_bulk_or_null, put_integer, put_map, put_time};
use crate::scripts::{ScriptCache, parse_eval};
use crate::strings::{MultiKeyCommand, Requests, get, scan_count, scan_cursor};
use crate::table::{CommandId, Kind};
use crate::value::ValueType;

/// The version of Redis whose commands sloop follows. Libraries compare it to decide which options they may send.
const REDIS_VERSION: &str = "7.2.0";

/// The number of keys that SCAN aims for without COUNT.
const DEFAULT_SCAN_COUNT: usize = 10;

/// Maximum length of a connection's name in bytes.
const MAX_NAME_BYTES: usize = 1_024;

/// What the node has to do for a command.
#[derive(Debug)]
pub enum Command {
    /// Send this encoded reply.
    Reply(Bytes),
    /// Run one request.
    Key(Request, Format),
    /// Run one get, and reply with a part of its value.
    Query(Request, Query),
    /// Move the value of the first key to the second, and reply with [`OK`].
    Rename(Key, Key),
    /// Pass the command to [`ScriptCache::run`](crate::ScriptCache::run).
    Script,
    /// Pass the command to [`ServerStats::put_info`].
    Info,
    /// Run one request for each key.
    MultiKey(Requests, Gather),
    /// List some of the keys that match, and reply with them and the next cursor.
    Scan {
        /// Where the previous call stopped, or 0 to start.
        cursor: u64,
        /// Roughly how many keys to look at; at least 1.
        count: usize,
        /// The keys to return.
        pattern: Pattern,
        /// The type that their values must have.
        value_type: Option<ValueType>,
    },
    /// List all keys that match, and reply with them.
    ListKeys(Pattern),
    /// Count the keys that match.
    DbSize(Pattern),
    /// Delete the keys that match, and reply with [`OK`].
    Flush(Vec<Pattern>),
    /// Start to queue commands.
    Multi,
    /// Run the queued commands.
    Exec,
    /// Drop the queued commands.
    Discard,
    /// Make the next transaction depend on this key, and reply with [`OK`].
    Watch(Key),
    /// Forget any WATCH, and reply with [`OK`].
    Unwatch,
    /// Reply with [`OK`], and close the connection.
    Quit,
}

/// The settings that a client has chosen for its connection.
#[derive(Debug, Default)]
pub struct Client {
    /// The protocol version of replies.
    pub protocol: Protocol,
    /// The database that keys belong to.
    pub db: Database,
    /// The [tenant](Program::tenant) of its programs.
    pub tenant: u64,
    id: u64,
    name: Option<Box<[u8]>>,
}

impl Client {
    /// Creates the state of a new connection. `id` is what CLIENT ID and HELLO report.
    pub fn new(id: u64) -> Client {
        Client { id, ..Client::default() }
    }

    /// Checks a command before a MULTI queues it. `now` is the cluster time.
    ///
    /// # Errors
    /// Those of [`CommandId::check`], or a rejection that does not depend on the key's value. Redis reports other
    /// invalid arguments only when the command runs.
    pub fn check_queued(&self, id: CommandId, args: Args, now: WallTime) -> Result<(), Error> {
        id.check(&args)?;
        let translated = Client { name: None, ..*self }.command(id, args.clone(), now);
        let checked = translated.and_then(|command| match command {
            Command::Query(_, query) => query.reply(&mut BytesMut::new(), self.protocol, None),
            Command::Script => ScriptCache::default().run(id, args).map(drop),
            _ => Ok(()),
        });
        // Redis keeps every script, so an unknown one is a limit too.
        checked.or_else(|error| if error.is_unsupported() || error == Error::NO_SCRIPT { Err(error) } else { Ok(()) })
    }

    /// Translates a command, and applies it if it only changes the connection's settings. `now` is the cluster time.
    /// The caller must have verified the command's [`credentials`], and replaced any EVALSHA of a known script.
    ///
    /// # Errors
    /// The reply to a command that is unsupported or has invalid arguments. The connection remains usable.
    #[inline]
    pub fn command(&mut self, id: CommandId, mut args: Args, now: WallTime) -> Result<Command, Error> {
        id.check(&args)?;
        let whole = args.clone();
        args.next();
        match id.kind() {
            Kind::Key(command) => {
                let key = self.db.key(args.required()?)?;
                let (request, format) = command.translate(id.name(), key, args, now)?;
                Ok(if format.edits_string() {
                    self.string_edit(&request, format, whole)
                } else {
                    Command::Key(request, format)
                })
            }
            Kind::Query(value_type) => {
                let key = self.db.key(id.take_key(&mut args)?)?;
                Ok(Command::Query(get(key), Query::new(id.name(), value_type, &args)))
            }
            Kind::Rewrite(_) => {
                let edit = self.program(self.db.key(id.take_key(&mut args)?)?, ProgramEffect::Write, whole);
                let returns_previous = id.returns_entries();
                Ok(Command::Key(Request::Edit(Edit { returns_previous, ..edit }), Format::Output))
            }
            Kind::Script => self.script(id.name(), args, whole),
            // With one key, only MGET has a reply of its own.
            Kind::MultiKey(command) if args.len() == 1 && command != MultiKeyCommand::Get => {
                Ok(Command::Key(command.next_request(self.db, &mut args)?, command.format()))
            }
            Kind::MultiKey(command) => {
                Requests::new(self.db, command, args).map(|(all, gather)| Command::MultiKey(all, gather))
            }
            _ => self.other_command(id.name(), args, now),
        }
    }

    /// Returns the edit that runs a command at the proposer of its key. Its output is the reply.
    pub fn program(&self, key: Key, effect: ProgramEffect, command: Args) -> Edit {
        let tag = Tag { protocol: self.protocol, db: self.db };
        let program = Program { code: tag.encode(command), effect, tenant: self.tenant };
        Edit::new(key, Change::Program(Box::new(program)))
    }

    /// Turns an edit into a program, which first checks that the value is a string.
    fn string_edit(&self, request: &Request, format: Format, command: Args) -> Command {
        let effect = if request.is_delete() { ProgramEffect::Delete } else { ProgramEffect::Write };
        let key = request.key().expect("an edit has a key").clone();
        let returns_previous = format == Format::Previous;
        // The proposer checks the expiry in the options first, so a program that returns a value cannot fail.
        let edit = Edit { returns_previous, options: request.options(), ..self.program(key, effect, command) };
        Command::Key(Request::Edit(edit), if returns_previous { format } else { Format::Output })
    }

    fn script(&self, name: &str, args: Args, command: Args) -> Result<Command, Error> {
        if name.starts_with("script") {
            return Ok(Command::Script);
        }
        let script = parse_eval(args)?;
        if name.starts_with("evalsha") {
            return Err(Error::NO_SCRIPT);
        }
        if name == "eval_ro" && script.declares_writes == Some(true) {
            return Err(Error::new("ERR Can not execute a script with write flag using *_ro command."));
        }
        let may_write = name == "eval" && script.key.is_some() && script.declares_writes != Some(false);
        let effect = if may_write { ProgramEffect::Write } else { ProgramEffect::Read };
        // A script without a key runs at the proposer of the empty key, but cannot use that key.
        let edit = self.program(self.db.key(script.key.unwrap_or_default())?, effect, command);
        Ok(Command::Key(Request::Edit(Edit { returns_previous: true, ..edit }), Format::Output))
    }

    /// Returns the requests for single keys that the `queued` commands of a MULTI will translate into, without changing
    /// the connection.
    pub fn requests_of(&self, mut queued: &[u8], now: WallTime) -> impl Iterator<Item = Request> {
        let mut client = Client { name: None, ..*self };
        let mut parser = Parser::with_inline_commands();
        let mut requests: Option<Requests> = None;
        std::iter::from_fn(move || {
            loop {
                if let Some(request) = requests.as_mut().and_then(Requests::next) {
                    return Some(request);
                }
                let Ok(Parsed::Complete { args, bytes }) = parser.parse(queued, usize::MAX) else { return None };
                queued = &queued[bytes..];
                match client.command(CommandId::of(&args), args, now) {
                    Ok(Command::Key(request, _) | Command::Query(request, _)) => return Some(request),
                    Ok(Command::MultiKey(all, _)) => requests = Some(all),
                    _ => {}
                }
            }
        })
    }

    /// Checks that an `encoded` command of a MULTI uses only the `watched` key. `db` is the database that the
    /// transaction has selected so far, which a SELECT changes.
    ///
    /// # Errors
    /// A rejection if the command names another key, or lists, flushes or renames keys.
    pub fn check_watched(&self, watched: &Key, db: &mut Database, encoded: &[u8], now: WallTime) -> Result<(), Error> {
        let Ok(Parsed::Complete { args, .. }) = Parser::with_inline_commands().parse(encoded, usize::MAX) else {
            return Err(Error::SYNTAX);
        };
        let mut client = Client { db: *db, name: None, ..*self };
        let id = CommandId::of(&args);
        let is_allowed = match client.command(id, args, now) {
            Ok(Command::Key(request, _) | Command::Query(request, _)) => request.key() == Some(watched),
            Ok(Command::MultiKey(mut requests, _)) => requests.all(|request| request.key() == Some(watched)),
            _ => !id.has_several_steps(),
        };
        *db = client.db;
        if is_allowed { Ok(()) } else { Err(Error::unsupported("a transaction can use only the key that it watches")) }
    }

    fn other_command(&mut self, name: &str, mut args: Args, now: WallTime) -> Result<Command, Error> {
        if name.contains('|') {
            args.next();
        }
        Ok(match name {
            "scan" => self.scan(args)?,
            "keys" => Command::ListKeys(self.db.pattern(args.required()?)?),
            "dbsize" => Command::DbSize(self.db.all_keys()),
            "flushdb" | "flushall" | "function|flush"
                if args.len() > 1 || args.clone().any(|arg| keyword(arg, &["sync", "async"]).is_none()) =>
            {
                return Err(Error::SYNTAX);
            }
            "flushdb" => Command::Flush(vec![self.db.all_keys()]),
            "flushall" => Command::Flush(Database::all().map(Database::all_keys).collect()),
            "rename" => Command::Rename(self.db.key(args.required()?)?, self.db.key(args.required()?)?),
            "info" => Command::Info,
            "multi" => Command::Multi,
            "exec" => Command::Exec,
            "discard" => Command::Discard,
            "watch" => {
                let name = args.required()?;
                if args.any(|other| other != name) {
                    return Err(Error::several_watched_keys());
                }
                Command::Watch(self.db.key(name)?)
            }
            "unwatch" => Command::Unwatch,
            "quit" => Command::Quit,
            _ => {
                let mut reply = BytesMut::new();
                self.reply(&mut reply, name, args, now)?;
                Command::Reply(reply.freeze())
            }
        })
    }

    fn scan(&self, mut args: Args) -> Result<Command, Error> {
        let cursor = scan_cursor(args.required()?)?;
        let mut count = DEFAULT_SCAN_COUNT;
        let mut pattern = self.db.all_keys();
        let mut type_name = None;
        while let Some(option) = args.next() {
            let arg = args.required()?;
            match keyword(option, &["match", "count", "type"]) {
                Some("match") => pattern = self.db.pattern(arg)?,
                Some("count") => count = scan_count(arg)?,
                Some(_) => type_name = Some(arg),
                None => return Err(Error::SYNTAX),
            }
        }
        let value_type = type_name.and_then(ValueType::named);
        if type_name.is_none() || value_type.is_some() {
            return Ok(Command::Scan { cursor, count, pattern, value_type });
        }
        let mut reply = BytesMut::new();
        put_scan(&mut reply, 0, &[]);
        Ok(Command::Reply(reply.freeze()))
    }

    /// Runs a command that needs nothing but the connection's settings.
    fn reply(&mut self, out: &mut BytesMut, name: &str, mut args: Args, now: WallTime) -> Result<(), Error> {
        match name {
            "ping" if args.len() == 0 => out.extend_from_slice(b"+PONG\r\n"),
            "ping" if args.len() > 1 => return Err(Error::arity(name)),
            "ping" | "echo" => put_bulk(out, args.required()?),
            "time" => put_time(out, now.0.saturating_mul(1_000)),
            "hello" => self.hello(out, Hello::parse(args)?),
            "client|getname" => put_bulk_or_null(out, self.protocol, self.name.as_deref()),
            "client|id" => put_integer(out, self.id.cast_signed()),
            "command" => put_array(out, 0),
            "config|get" if args.clone().any(|arg| keyword(arg, &["databases"]).is_some()) => {
                put_map(out, self.protocol, 1);
                put_bulk(out, "databases");
                put_bulk(out, Database::all().count().to_string());
            }
            "command|docs" | "config|get" => put_map(out, self.protocol, 0),
            _ => {
                self.configure(name, args)?;
                out.extend_from_slice(OK);
            }
        }
        Ok(())
    }

    /// Runs a command whose reply is `OK`.
    fn configure(&mut self, name: &str, mut args: Args) -> Result<(), Error> {
        match name {
            "select" => self.db = Database::parse(args.required()?)?,
            "client|setname" => self.set_name(check_name(args.required()?)?),
            "client|setinfo" => {
                let attribute = args.required()?;
                if keyword(attribute, &["lib-name", "lib-ver"]).is_none() {
                    return Err(Error::new(format!("ERR Unrecognized option '{}'", quote(attribute))));
                }
                check_printable(&quote(attribute), args.required()?)?;
            }
            // AUTH has been verified, every node serves reads and writes, and there are no functions to flush.
            _ => {}
        }
        Ok(())
    }

    fn set_name(&mut self, name: &[u8]) {
        self.name = if name.is_empty() { None } else { Some(name.into()) };
    }

    fn hello(&mut self, out: &mut BytesMut, hello: Hello) {
        self.protocol = hello.protocol.unwrap_or(self.protocol);
        if let Some(name) = hello.name {
            self.set_name(name);
        }
        put_map(out, self.protocol, 7);
        for text in ["server", "sloop", "version", REDIS_VERSION, "proto"] {
            put_bulk(out, text);
        }
        put_integer(out, self.protocol as i64);
        put_bulk(out, "id");
        put_integer(out, self.id.cast_signed());
        for text in ["mode", "standalone", "role", "master", "modules"] {
            put_bulk(out, text);
        }
        put_array(out, 0);
    }
}

/// The figures of a node that `redis-cli --stat` shows.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServerStats {
    /// Resident memory in bytes.
    pub memory_bytes: u64,
    /// Open Redis connections.
    pub clients: u64,
    /// Redis connections since the node started.
    pub connections: u64,
    /// Redis commands since the node started.
    pub commands: u64,
}

impl ServerStats {
    /// Appends the reply to an INFO command, which also has the fields that libraries check when they connect.
    pub fn put_info(self, out: &mut BytesMut, mut args: Args) {
        args.next();
        let ServerStats { memory_bytes, clients, connections, commands } = self;
        let server = format!(
            "redis_version:{REDIS_VERSION}\r\nsloop_version:{}\r\nredis_mode:standalone\r\narch_bits:{}",
            env!("CARGO_PKG_VERSION"),
            usize::BITS
        );
        let sections = [
            ("Server", &server[..]),
            ("Clients", &format!("connected_clients:{clients}\r\nblocked_clients:0")),
            ("Memory", &format!("used_memory:{memory_bytes}\r\nmaxmemory_policy:noeviction")),
            ("Persistence", "loading:0"),
            ("Stats", &format!("total_connections_received:{connections}\r\ntotal_commands_processed:{commands}")),
            ("Replication", "role:master"),
            ("Cluster", "cluster_enabled:0"),
        ];
        let mut wanted = Vec::new();
        for (name, fields) in sections {
            if args.len() == 0
                || args.clone().any(|arg| keyword(arg, &[name, "default", "all", "everything"]).is_some())
            {
                wanted.push(format!("# {name}\r\n{fields}\r\n"));
            }
        }
        put_bulk(out, wanted.join("\r\n"));
    }
}

fn check_name(name: &[u8]) -> Result<&[u8], Error> {
    if name.len() > MAX_NAME_BYTES {
        return Err(too_long("client name", name.len(), MAX_NAME_BYTES));
    }
    check_printable("Client names", name)
}

fn check_printable<'a>(what: &str, text: &'a [u8]) -> Result<&'a [u8], Error> {
    if text.iter().all(u8::is_ascii_graphic) {
        return Ok(text);
    }
    Err(Error::new(format!("ERR {what} cannot contain spaces, newlines or special characters.")))
}

/// What a client sends to authenticate. It has no `Debug`, to keep the password out of logs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Credentials<'a> {
    /// The user name, which is `default` if the client sent none.
    pub user: &'a [u8],
    /// The token.
    pub password: &'a [u8],
}

/// Returns the credentials of an AUTH, or of a HELLO that has any.
///
/// # Errors
/// The reply to an AUTH or HELLO with invalid arguments.
pub fn credentials(id: CommandId, mut args: Args<'_>) -> Result<Option<Credentials<'_>>, Error> {
    args.next();
    match (id, args.len()) {
        (CommandId::HELLO, _) => Ok(Hello::parse(args)?.credentials),
        (CommandId::AUTH, 0) => Err(Error::arity(id.name())),
        (CommandId::AUTH, 1) => Ok(Some(Credentials { user: b"default", password: args.required()? })),
        (CommandId::AUTH, 2) => Ok(Some(Credentials { user: args.required()?, password: args.required()? })),
        (CommandId::AUTH, _) => Err(Error::SYNTAX),
        _ => Ok(None),
    }
}

/// The arguments of HELLO.
#[derive(Default)]
struct Hello<'a> {
    protocol: Option<Protocol>,
    credentials: Option<Credentials<'a>>,
    name: Option<&'a [u8]>,
}

impl<'a> Hello<'a> {
    fn parse(mut args: Args<'a>) -> Result<Hello<'a>, Error> {
        let protocol = match args.next().map(parse_integer) {
            None => None,
            Some(Some(2)) => Some(Protocol::Resp2),
            Some(Some(3)) => Some(Protocol::Resp3),
            Some(Some(_)) => return Err(Error::new("NOPROTO unsupported protocol version")),
            Some(None) => return Err(Error::new("ERR Protocol version is not an integer or out of range")),
        };
        let mut hello = Hello { protocol, ..Hello::default() };
        while let Some(option) = args.next() {
            match (keyword(option, &["auth", "setname"]), args.len()) {
                (Some("auth"), 2..) => {
                    hello.credentials = Some(Credentials { user: args.required()?, password: args.required()? });
                }
                (Some("setname"), 1..) => hello.name = Some(check_name(args.required()?)?),
                _ => return Err(Error::new(format!("ERR Syntax error in HELLO option '{}'", quote(option)))),
            }
        }
        Ok(hello)
    }
}
