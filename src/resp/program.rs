//! Runs Redis commands at a key's proposer. The code of a program is a tag of one byte, followed by the command.
//! The tag is 16 times the protocol version, plus the database.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::{ApplyRequest, Change, Edit, Program, ProgramEffect, Reply, Request, SetCondition};
use sloop_wire::types::{Key, Value, WallTime};

use crate::collections::Operation;
use crate::cpu_share::{Clocks, CpuShares};
use crate::database::Database;
use crate::error::{Error, quote};
use crate::format::{Format, value};
use crate::lua::{Sandbox, ScriptClock};
use crate::parser::Args;
use crate::query::Query;
use crate::random::Random;
use crate::reply::{OK, Protocol, put_bulks, put_time};
use crate::scripts::parse_eval;
use crate::strings::{Requests, get};
use crate::table::{CommandId, Kind};
use crate::value::{ValueType, decode_string};
use crate::{hashes, lists, sets, sorted_sets, strings};

/// What a program knows about its client's connection.
#[derive(Clone, Copy)]
pub(crate) struct Tag {
    pub(crate) protocol: Protocol,
    pub(crate) db: Database,
}

impl Tag {
    /// Returns the code of the program that runs a command.
    pub(crate) fn encode(self, command: Args) -> Bytes {
        let protocol = self.protocol as u8;
        let mut code = BytesMut::with_capacity(command.encoded().len() + 32);
        code.extend_from_slice(&[16 * protocol + self.db.number()]);
        put_bulks(&mut code, command);
        code.freeze()
    }

    fn decode(code: &[u8]) -> Option<(Tag, Args<'_>)> {
        let (&tag, command) = code.split_first()?;
        let (protocol, db) = (tag / 16, Database::new((tag % 16).into())?);
        let protocol = [Protocol::Resp2, Protocol::Resp3].into_iter().find(|known| *known as u8 == protocol)?;
        Some((Tag { protocol, db }, Args::parse(command)?))
    }
}

/// Runs the programs that [`Client::command`](crate::Client::command) creates. It has the Lua VM of one core,
/// and divides that core's CPU time between tenants.
pub struct ProgramRunner {
    clocks: Clocks,
    sandbox: Option<Sandbox>,
    shares: CpuShares,
    script_clock: ScriptClock,
    random: Random,
    /// The error of the last run, if it has failed.
    last_error: Option<Error>,
}

impl ProgramRunner {
    /// Creates a runner, which starts Lua when it first needs to. `seed` determines its random choices.
    pub fn new(clocks: Clocks, seed: u64) -> ProgramRunner {
        ProgramRunner {
            clocks,
            sandbox: None,
            shares: CpuShares::default(),
            script_clock: ScriptClock::default(),
            random: Random::new(seed),
            last_error: None,
        }
    }

    /// Implements [`Interpreter::admit`](sloop_wire::message::Interpreter::admit).
    pub fn admit(&mut self, program: &Program) -> bool {
        // This program may fail before it runs, and must not be blamed for the error of another client's.
        self.last_error = None;
        let id = program.code.get(1..).and_then(Args::parse).map_or(CommandId::UNKNOWN, |args| CommandId::of(&args));
        let is_within_share = self.shares.admit((self.clocks.monotonic_time)(), program.tenant, id.is_script());
        is_within_share || matches!(id.kind(), Kind::Key(_))
    }

    /// Implements [`Interpreter::exceeded_limit`](sloop_wire::message::Interpreter::exceeded_limit).
    pub fn exceeded_limit(&self) -> Option<String> {
        let too_slow = "the operations on one key take too long, so send fewer at once";
        let rejection = self.last_error.as_ref().and_then(Error::unsupported_reason);
        rejection.or(self.shares.is_out_of_time().then_some(too_slow)).map(str::to_owned)
    }

    /// Implements [`Interpreter::run`](sloop_wire::message::Interpreter::run).
    ///
    /// # Errors
    /// The error reply of a program that has failed.
    pub fn run(&mut self, program: &Program, now: WallTime, apply: &mut ApplyRequest) -> Result<Option<Value>, Value> {
        let result =
            Run { runner: self, program, now, apply, key: None, db: Database::default(), command_time: Duration::ZERO }
                .start();
        self.last_error = result.as_ref().err().cloned();
        result.map_err(|error| {
            let mut out = BytesMut::new();
            error.put(&mut out);
            output(&out)
        })
    }
}

fn output(reply: &[u8]) -> Value {
    Value::new(Bytes::copy_from_slice(reply)).expect("the reply of a program is smaller than a value")
}

struct Run<'a, 'b> {
    runner: &'a mut ProgramRunner,
    program: &'a Program,
    now: WallTime,
    apply: &'a mut ApplyRequest<'b>,
    /// The key that commands may use. It is only compared with theirs, so all are in the default database.
    key: Option<Key>,
    /// The client's database.
    db: Database,
    /// The time that a script has spent in commands.
    command_time: Duration,
}

impl Run<'_, '_> {
    fn start(mut self) -> Result<Option<Value>, Error> {
        let (Tag { protocol, db }, command) = Tag::decode(&self.program.code).ok_or(Error::SYNTAX)?;
        self.db = db;
        let id = CommandId::of(&command);
        let mut args = command.clone();
        args.next();
        if id.is_script() {
            return Ok(Some(output(&self.eval(protocol, args)?)));
        }
        let key = self.key.insert(key_of(id.take_key(&mut args)?)?).clone();
        let mut out = BytesMut::new();
        if let Kind::Key(command) = id.kind()
            && id.is_write()
        {
            let (request, format) = command.translate(id.name(), key.clone(), args, self.now)?;
            let previous = self.read(&key)?;
            let checked = previous.as_ref().map(decode_string).transpose().map(drop);
            if format == Format::Previous {
                // A reply with the largest value would not fit into an output, so the client's node encodes it.
                if checked.is_ok() {
                    self.request(&request)?;
                }
                return Ok(previous);
            }
            checked?;
            format.put(&mut out, protocol, &Ok(self.request(&request)?), self.now);
        } else if let Kind::Rewrite(_) | Kind::Query(_) = id.kind() {
            self.metered(false, |run, _| run.execute(&mut out, protocol, command))?;
        } else if let Kind::Key(_) | Kind::MultiKey(_) = id.kind() {
            self.execute(&mut out, protocol, command)?;
        } else {
            return Err(Error::SYNTAX);
        }
        if out.len() > MAX_VALUE_BYTES {
            return Err(Error::reply_too_large(MAX_VALUE_BYTES));
        }
        Ok(Some(output(&out)))
    }

    fn eval(&mut self, protocol: Protocol, args: Args) -> Result<BytesMut, Error> {
        let script = parse_eval(args)?;
        self.key = script.key.map(key_of).transpose()?;
        let micros = self.runner.script_clock.advance(self.now);
        // The tenant also pays for creating and dropping a VM, which a script can make necessary for each run.
        self.metered(true, |run, started_at| {
            let clocks = run.runner.clocks;
            let (sandbox, started_at) = match run.runner.sandbox.take() {
                Some(sandbox) => (sandbox, started_at),
                None => (Sandbox::new(clocks)?, (clocks.cpu_time)()),
            };
            let reply = sandbox.run(script, protocol, micros, started_at, &mut |out, command| {
                run.execute(out, Protocol::Resp2, command)
            });
            let reply = reply.map_err(Error::from);
            run.command_time = sandbox.command_time();
            run.runner.sandbox = Some(sandbox).filter(Sandbox::is_reusable);
            reply
        })
    }

    /// Charges `work` to the program's tenant. `work` gets the CPU time at its start.
    fn metered<T>(
        &mut self,
        is_script: bool,
        work: impl FnOnce(&mut Self, Duration) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Clocks { monotonic_time, cpu_time } = self.runner.clocks;
        let started_at = cpu_time();
        let result = work(self, started_at);
        let elapsed = cpu_time().saturating_sub(started_at);
        let script_time = is_script.then(|| elapsed.saturating_sub(self.command_time));
        self.runner.shares.charge(monotonic_time(), self.program.tenant, elapsed, script_time);
        result
    }

    /// Runs a command, and appends its reply unless it returns an error.
    fn execute(&mut self, out: &mut BytesMut, protocol: Protocol, mut args: Args) -> Result<(), Error> {
        let id = CommandId::of(&args);
        if id.is_supported() && id.check(&args).is_err() {
            return Err(Error::new("ERR Wrong number of args calling Redis command from script"));
        }
        if id.is_write() && self.program.effect == ProgramEffect::Read && self.key.is_some() {
            return Err(Error::new("ERR Write commands are not allowed from read-only scripts."));
        }
        let name = args.required()?;
        match id.kind() {
            Kind::Key(command) => {
                let key = key_of(args.required()?)?;
                let (request, format) = command.translate(id.name(), key.clone(), args, self.now)?;
                if format.edits_string() {
                    self.read(&key)?.as_ref().map(decode_string).transpose()?;
                }
                format.put(out, protocol, &Ok(self.request(&request)?), self.now);
            }
            Kind::MultiKey(command) => {
                let (mut requests, mut gather) = Requests::new(Database::default(), command, args)?;
                let (Some(request), None) = (requests.next(), requests.next()) else { return Err(other_key()) };
                gather.add(0, Ok(self.request(&request)?));
                gather.put(out, protocol);
            }
            Kind::Query(value_type) => {
                let found = self.read(&key_of(id.take_key(&mut args)?)?)?;
                let query = Query::new(id.name(), value_type, &args).with_random(&mut self.runner.random);
                query.reply(out, protocol, found.as_ref())?;
            }
            Kind::Rewrite(value_type) => {
                self.rewrite(out, protocol, id, value_type, args).inspect_err(|_| out.clear())?;
            }
            _ if id.name() == "select" => {
                if Database::parse(args.required()?)? != self.db {
                    return Err(Error::unsupported("a script can select only the database of its connection"));
                }
                out.extend_from_slice(OK);
            }
            _ if id.name() == "time" => put_time(out, self.runner.script_clock.micros()),
            _ => return Err(Error::unsupported(format!("scripts cannot call '{}'", quote(name)))),
        }
        Ok(())
    }

    fn rewrite(
        &mut self,
        out: &mut BytesMut,
        protocol: Protocol,
        id: CommandId,
        value_type: ValueType,
        mut args: Args,
    ) -> Result<(), Error> {
        let key_name = id.take_key(&mut args)?;
        let key = key_of(key_name)?;
        let old = self.read(&key)?;
        let operation =
            Operation { name: id.name(), args, value: old.as_ref(), protocol, random: self.runner.random.fork() };
        let new = match value_type {
            ValueType::String => strings::write(out, operation.name, operation.args, operation.value),
            ValueType::Hash => hashes::write(out, operation),
            ValueType::SortedSet => sorted_sets::write(out, operation),
            ValueType::List => lists::write(out, key_name, operation),
            ValueType::Set => sets::write(out, operation),
        }?;
        if out.len() > MAX_VALUE_BYTES {
            return Err(Error::reply_too_large(MAX_VALUE_BYTES));
        }
        let set = |value| Change::Set { value, condition: SetCondition::Always, keeps_expiry: true };
        self.request(&Request::Edit(Edit::new(key, new.map_or(Change::Delete, set)))).map(drop)
    }

    fn read(&mut self, key: &Key) -> Result<Option<Value>, Error> {
        Ok(value(&self.request(&get(key.clone()))?).cloned())
    }

    fn request(&mut self, request: &Request) -> Result<Reply, Error> {
        if request.key() != self.key.as_ref() {
            return Err(other_key());
        }
        (self.apply)(request).map_err(|error| Error::from_server(&error, false))
    }
}

fn key_of(name: &[u8]) -> Result<Key, Error> {
    Database::default().key(name)
}

fn other_key() -> Error {
    Error::unsupported("a script can use only KEYS[1], and this one has written nothing")
}
