//! The names and arities of the supported commands.

use crate::catalog;
use crate::collections::{MAX_ARGS, count_from};
use crate::error::Error;
use crate::format::Format;
use crate::parser::Args;
use crate::strings::{ExpiryOption, KeyCommand, MultiKeyCommand};
use crate::value::ValueType;

/// What a command does.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    Key(KeyCommand),
    MultiKey(MultiKeyCommand),
    /// A read that returns a part of its key's value.
    Query(ValueType),
    /// A write that computes its key's new value from the old one.
    Rewrite(ValueType),
    /// EVAL and its relatives.
    Script,
    /// Any other supported command. These are rare enough to be dispatched by name.
    Other,
    /// A command that only groups subcommands.
    Container,
    Unknown,
}

const fn read(format: Format) -> Kind {
    Kind::Key(KeyCommand::Read(format))
}

/// The name, arity and kind of each command, with frequent ones near the top. As in Redis, the arity includes the name,
/// a negative arity is a minimum, and `|` separates a command from its subcommand.
const COMMANDS: &[(&str, isize, Kind)] = &[
    ("get", 2, read(Format::Value)),
    ("set", -3, Kind::Key(KeyCommand::Set)),
    ("auth", -2, Kind::Other),
    ("hello", -1, Kind::Other),
    ("quit", -1, Kind::Other),
    ("multi", 1, Kind::Other),
    ("exec", 1, Kind::Other),
    ("discard", 1, Kind::Other),
    ("watch", -2, Kind::Other),
    ("setex", 4, Kind::Key(KeyCommand::SetEx(ExpiryOption::Ex))),
    ("psetex", 4, Kind::Key(KeyCommand::SetEx(ExpiryOption::Px))),
    ("setnx", 3, Kind::Key(KeyCommand::SetNx)),
    ("getset", 3, Kind::Key(KeyCommand::GetSet)),
    ("getdel", 2, Kind::Key(KeyCommand::GetDel)),
    ("getex", -2, Kind::Key(KeyCommand::GetEx)),
    ("expire", -3, Kind::Key(KeyCommand::Expire(ExpiryOption::Ex))),
    ("pexpire", -3, Kind::Key(KeyCommand::Expire(ExpiryOption::Px))),
    ("expireat", -3, Kind::Key(KeyCommand::Expire(ExpiryOption::ExAt))),
    ("pexpireat", -3, Kind::Key(KeyCommand::Expire(ExpiryOption::PxAt))),
    ("persist", 2, Kind::Key(KeyCommand::Persist)),
    ("incr", 2, Kind::Key(KeyCommand::Add(1))),
    ("decr", 2, Kind::Key(KeyCommand::Add(-1))),
    ("incrby", 3, Kind::Key(KeyCommand::Add(1))),
    ("decrby", 3, Kind::Key(KeyCommand::Add(-1))),
    ("mget", -2, Kind::MultiKey(MultiKeyCommand::Get)),
    ("mset", -3, Kind::MultiKey(MultiKeyCommand::Set)),
    ("del", -2, Kind::MultiKey(MultiKeyCommand::Delete)),
    ("unlink", -2, Kind::MultiKey(MultiKeyCommand::Delete)),
    ("exists", -2, Kind::MultiKey(MultiKeyCommand::Exists)),
    ("touch", -2, Kind::MultiKey(MultiKeyCommand::Exists)),
    ("strlen", 2, read(Format::Length)),
    ("type", 2, read(Format::Type)),
    ("ttl", 2, read(Format::Expiry { unit_ms: 1_000, is_absolute: false })),
    ("pttl", 2, read(Format::Expiry { unit_ms: 1, is_absolute: false })),
    ("expiretime", 2, read(Format::Expiry { unit_ms: 1_000, is_absolute: true })),
    ("pexpiretime", 2, read(Format::Expiry { unit_ms: 1, is_absolute: true })),
    ("evalsha", -3, Kind::Script),
    ("eval", -3, Kind::Script),
    ("evalsha_ro", -3, Kind::Script),
    ("eval_ro", -3, Kind::Script),
    ("hset", -4, Kind::Rewrite(ValueType::Hash)),
    ("hmset", -4, Kind::Rewrite(ValueType::Hash)),
    ("hsetnx", 4, Kind::Rewrite(ValueType::Hash)),
    ("hdel", -3, Kind::Rewrite(ValueType::Hash)),
    ("hincrby", 4, Kind::Rewrite(ValueType::Hash)),
    ("hget", 3, Kind::Query(ValueType::Hash)),
    ("hmget", -3, Kind::Query(ValueType::Hash)),
    ("hgetall", 2, Kind::Query(ValueType::Hash)),
    ("hexists", 3, Kind::Query(ValueType::Hash)),
    ("hlen", 2, Kind::Query(ValueType::Hash)),
    ("hkeys", 2, Kind::Query(ValueType::Hash)),
    ("hvals", 2, Kind::Query(ValueType::Hash)),
    ("hscan", -3, Kind::Query(ValueType::Hash)),
    ("zadd", -4, Kind::Rewrite(ValueType::SortedSet)),
    ("zincrby", 4, Kind::Rewrite(ValueType::SortedSet)),
    ("zrem", -3, Kind::Rewrite(ValueType::SortedSet)),
    ("zremrangebyscore", 4, Kind::Rewrite(ValueType::SortedSet)),
    ("zremrangebyrank", 4, Kind::Rewrite(ValueType::SortedSet)),
    ("zpopmin", -2, Kind::Rewrite(ValueType::SortedSet)),
    ("zpopmax", -2, Kind::Rewrite(ValueType::SortedSet)),
    ("zcard", 2, Kind::Query(ValueType::SortedSet)),
    ("zcount", 4, Kind::Query(ValueType::SortedSet)),
    ("zscore", 3, Kind::Query(ValueType::SortedSet)),
    ("zmscore", -3, Kind::Query(ValueType::SortedSet)),
    ("zrank", -3, Kind::Query(ValueType::SortedSet)),
    ("zrevrank", -3, Kind::Query(ValueType::SortedSet)),
    ("zrange", -4, Kind::Query(ValueType::SortedSet)),
    ("zrevrange", -4, Kind::Query(ValueType::SortedSet)),
    ("zrangebyscore", -4, Kind::Query(ValueType::SortedSet)),
    ("zrevrangebyscore", -4, Kind::Query(ValueType::SortedSet)),
    ("zscan", -3, Kind::Query(ValueType::SortedSet)),
    ("lpush", -3, Kind::Rewrite(ValueType::List)),
    ("rpush", -3, Kind::Rewrite(ValueType::List)),
    ("lpushx", -3, Kind::Rewrite(ValueType::List)),
    ("rpushx", -3, Kind::Rewrite(ValueType::List)),
    ("lpop", -2, Kind::Rewrite(ValueType::List)),
    ("rpop", -2, Kind::Rewrite(ValueType::List)),
    ("lmpop", -4, Kind::Rewrite(ValueType::List)),
    ("lmove", 5, Kind::Rewrite(ValueType::List)),
    ("rpoplpush", 3, Kind::Rewrite(ValueType::List)),
    ("lset", 4, Kind::Rewrite(ValueType::List)),
    ("linsert", 5, Kind::Rewrite(ValueType::List)),
    ("lrem", 4, Kind::Rewrite(ValueType::List)),
    ("ltrim", 4, Kind::Rewrite(ValueType::List)),
    ("llen", 2, Kind::Query(ValueType::List)),
    ("lindex", 3, Kind::Query(ValueType::List)),
    ("lrange", 4, Kind::Query(ValueType::List)),
    ("lpos", -3, Kind::Query(ValueType::List)),
    ("sort", -2, Kind::Query(ValueType::List)),
    ("sort_ro", -2, Kind::Query(ValueType::List)),
    ("sadd", -3, Kind::Rewrite(ValueType::Set)),
    ("srem", -3, Kind::Rewrite(ValueType::Set)),
    ("spop", -2, Kind::Rewrite(ValueType::Set)),
    ("scard", 2, Kind::Query(ValueType::Set)),
    ("sismember", 3, Kind::Query(ValueType::Set)),
    ("smismember", -3, Kind::Query(ValueType::Set)),
    ("smembers", 2, Kind::Query(ValueType::Set)),
    ("srandmember", -2, Kind::Query(ValueType::Set)),
    ("sscan", -3, Kind::Query(ValueType::Set)),
    ("smove", 4, Kind::Query(ValueType::Set)),
    ("sunion", -2, Kind::Query(ValueType::Set)),
    ("sinter", -2, Kind::Query(ValueType::Set)),
    ("sdiff", -2, Kind::Query(ValueType::Set)),
    ("sintercard", -3, Kind::Query(ValueType::Set)),
    ("hincrbyfloat", 4, Kind::Rewrite(ValueType::Hash)),
    ("hstrlen", 3, Kind::Query(ValueType::Hash)),
    ("incrbyfloat", 3, Kind::Rewrite(ValueType::String)),
    ("append", 3, Kind::Rewrite(ValueType::String)),
    ("setrange", 4, Kind::Rewrite(ValueType::String)),
    ("getrange", 4, Kind::Query(ValueType::String)),
    ("substr", 4, Kind::Query(ValueType::String)),
    ("msetnx", -3, Kind::Key(KeyCommand::SetNx)),
    ("rename", 3, Kind::Other),
    ("readonly", 1, Kind::Other),
    ("readwrite", 1, Kind::Other),
    ("scan", -2, Kind::Other),
    ("keys", 2, Kind::Other),
    ("dbsize", 1, Kind::Other),
    ("flushdb", -1, Kind::Other),
    ("flushall", -1, Kind::Other),
    ("select", 2, Kind::Other),
    ("ping", -1, Kind::Other),
    ("echo", 2, Kind::Other),
    ("time", 1, Kind::Other),
    ("info", -1, Kind::Other),
    ("client", -2, Kind::Container),
    ("client|setinfo", 4, Kind::Other),
    ("client|setname", 3, Kind::Other),
    ("client|getname", 2, Kind::Other),
    ("client|id", 2, Kind::Other),
    ("command", -1, Kind::Container),
    ("command|docs", -2, Kind::Other),
    ("config", -2, Kind::Container),
    ("config|get", -3, Kind::Other),
    ("function", -2, Kind::Container),
    ("function|flush", -2, Kind::Other),
    ("script", -2, Kind::Container),
    ("script|load", 3, Kind::Script),
    ("script|exists", -3, Kind::Script),
    ("script|flush", -2, Kind::Script),
    ("unwatch", 1, Kind::Other),
    ("unknown", -1, Kind::Unknown),
];

/// A command's position in the table of names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommandId(u8);

#[expect(missing_docs, reason = "each is the id of the command with its name")]
impl CommandId {
    pub const AUTH: CommandId = CommandId(2);
    pub const HELLO: CommandId = CommandId(3);
    pub const QUIT: CommandId = CommandId(4);
    pub const MULTI: CommandId = CommandId(5);
    pub const EXEC: CommandId = CommandId(6);
    pub const DISCARD: CommandId = CommandId(7);
    pub const WATCH: CommandId = CommandId(8);
}

impl CommandId {
    /// The number of ids.
    pub const COUNT: usize = COMMANDS.len();

    /// The id of every command and subcommand that is not in the table.
    pub const UNKNOWN: CommandId = CommandId(CommandId::COUNT as u8 - 1);

    /// Returns all ids, in the order of their indices.
    pub fn all() -> impl Iterator<Item = CommandId> {
        (0..=CommandId::UNKNOWN.0).map(CommandId)
    }

    /// Looks up the name of a command, and that of its subcommand, in any case.
    #[inline]
    pub fn of(args: &Args) -> CommandId {
        let mut args = args.clone();
        let id = CommandId::named(args.next().unwrap_or_default());
        if let Kind::Container = id.kind()
            && let Some(subcommand) = args.next()
        {
            let is_match = |(command, name): (&str, &str)| {
                command == id.name() && subcommand.eq_ignore_ascii_case(name.as_bytes())
            };
            let found = CommandId::all().find(|other| other.name().split_once('|').is_some_and(is_match));
            return found.unwrap_or(CommandId::UNKNOWN);
        }
        id
    }

    #[inline]
    fn named(name: &[u8]) -> CommandId {
        let found = CommandId::all().find(|id| name.eq_ignore_ascii_case(id.name().as_bytes()));
        if name.contains(&b'|') { CommandId::UNKNOWN } else { found.unwrap_or(CommandId::UNKNOWN) }
    }

    /// Returns a number below [`CommandId::COUNT`].
    #[inline]
    pub fn index(self) -> usize {
        self.0.into()
    }

    /// Returns the name in lower case, such as `get` or `client|id`.
    #[inline]
    pub fn name(self) -> &'static str {
        COMMANDS[self.index()].0
    }

    #[inline]
    pub(crate) fn kind(self) -> Kind {
        COMMANDS[self.index()].2
    }

    /// Consumes the arguments of a query or a rewrite up to its key, and returns that.
    ///
    /// # Errors
    /// If the command names several keys, or has too many arguments.
    pub(crate) fn take_key<'a>(self, args: &mut Args<'a>) -> Result<&'a [u8], Error> {
        let name = self.name();
        let keys = match name {
            "lmpop" | "sintercard" => count_from(args.required()?, 1, "ERR numkeys should be greater than 0")?,
            "sunion" | "sinter" | "sdiff" => args.len(),
            _ => 1,
        };
        if name == "lmpop" && keys >= args.len() {
            return Err(Error::SYNTAX);
        } else if keys > args.len() {
            return Err(Error::new("ERR Number of keys can't be greater than number of args"));
        }
        let key = args.required()?;
        if keys > 1 || (matches!(name, "lmove" | "rpoplpush" | "smove") && args.required()? != key) {
            return Err(Error::unsupported(format!("{} can use only one key", name.to_uppercase())));
        } else if args.len() > MAX_ARGS {
            return Err(Error::unsupported(format!("a command can have at most {MAX_ARGS} arguments after its key")));
        }
        Ok(key)
    }

    /// Whether the command is a rewrite whose reply can be as large as the value.
    pub(crate) fn returns_entries(self) -> bool {
        self.name().contains("pop") || self.name() == "lmove"
    }

    /// Whether the command may change the keys that it names.
    pub(crate) fn is_write(self) -> bool {
        match self.kind() {
            Kind::Key(command) => !matches!(command, KeyCommand::Read(_)),
            Kind::MultiKey(command) => matches!(command, MultiKeyCommand::Set | MultiKeyCommand::Delete),
            kind => matches!(kind, Kind::Rewrite(_)),
        }
    }

    /// Whether the command runs or manages scripts.
    #[inline]
    pub fn is_script(self) -> bool {
        matches!(self.kind(), Kind::Script)
    }

    /// Whether the command lists, flushes or renames keys. That takes several steps, which cannot be atomic.
    pub fn has_several_steps(self) -> bool {
        matches!(self.name(), "scan" | "keys" | "dbsize" | "flushdb" | "flushall" | "rename")
    }

    /// Whether the command may read or write keys.
    pub fn uses_keys(self) -> bool {
        match self.kind() {
            Kind::Other | Kind::Container | Kind::Unknown => self.has_several_steps(),
            _ => !self.name().starts_with("script|"),
        }
    }

    /// Returns the name under which a command with this id is counted: its own if Redis has it, or else `unknown`.
    #[inline]
    pub fn label(self, args: &Args) -> &'static str {
        if self.is_supported() {
            self.name()
        } else {
            args.clone().next().and_then(catalog::find).unwrap_or(self.name())
        }
    }

    /// Whether sloop implements the command.
    #[inline]
    pub fn is_supported(self) -> bool {
        self != CommandId::UNKNOWN
    }

    /// Checks what Redis checks before it queues a command of a MULTI.
    ///
    /// # Errors
    /// If the command is not supported, or has the wrong number of arguments.
    #[inline]
    pub fn check(self, args: &Args) -> Result<(), Error> {
        let (name, arity, _) = COMMANDS[self.index()];
        if !self.is_supported() {
            Err(catalog::reject(args.clone()))
        } else if args.len() == arity.unsigned_abs() || (arity < 0 && args.len() > arity.unsigned_abs()) {
            Ok(())
        } else {
            Err(Error::arity(name))
        }
    }
}
