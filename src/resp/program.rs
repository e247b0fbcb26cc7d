//! Runs Redis commands at a key's proposer. The code of a program is the client's protocol version in one byte,
//! followed by the command.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_wire::message::{ApplyRequest, Edit, Program, ProgramEffect, Reply, Request};
use sloop_wire::types::{Key, Value, WallTime};

use crate::cpu_share::{Clocks, CpuShares};
use crate::database::Database;
use crate::error::{Error, quote};
use crate::format::{Format, value};
use crate::hashes;
use crate::lua::Sandbox;
use crate::parser::Args;
use crate::query::Query;
use crate::reply::{Protocol, put_bulks, put_time};
use crate::scripts::parse_eval;
use crate::strings::{Requests, get};
use crate::table::{CommandId, Kind};
use crate::value::decode_string;

/// Returns the code of the program that runs a command.
pub(crate) fn encode(protocol: Protocol, command: Args) -> Bytes {
    let mut code = BytesMut::with_capacity(command.encoded().len() + 32);
    code.extend_from_slice(&[protocol as u8]);
    put_bulks(&mut code, command);
    code.freeze()
}

/// Runs the programs that [`Client::command`](crate::Client::command) creates. It has the Lua VM of one core,
/// and divides that core's CPU time between tenants.
pub struct ProgramRunner {
    clocks: Clocks,
    sandbox: Option<Sandbox>,
    shares: CpuShares,
}

impl ProgramRunner {
    /// Creates a runner, which starts Lua when it first needs to.
    pub fn new(clocks: Clocks) -> ProgramRunner {
        ProgramRunner { clocks, sandbox: None, shares: CpuShares::default() }
    }

    /// Implements [`Interpreter::admit`](sloop_wire::message::Interpreter::admit).
    pub fn admit(&mut self, program: &Program) -> bool {
        let id = program.code.get(1..).and_then(Args::parse).map_or(CommandId::UNKNOWN, |args| CommandId::of(&args));
        let is_within_share = self.shares.admit((self.clocks.monotonic_time)(), program.tenant, id.is_script());
        is_within_share || matches!(id.kind(), Kind::Key(_))
    }

    /// Implements [`Interpreter::is_out_of_time`](sloop_wire::message::Interpreter::is_out_of_time).
    pub fn is_out_of_time(&self) -> bool {
        self.shares.is_out_of_time()
    }

    /// Implements [`Interpreter::run`](sloop_wire::message::Interpreter::run).
    ///
    /// # Errors
    /// The error reply of a program that has failed.
    pub fn run(&mut self, program: &Program, now: WallTime, apply: &mut ApplyRequest) -> Result<Option<Value>, Value> {
        Run { runner: self, program, now, apply, key: None }.start().map_err(|error| {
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
}

impl Run<'_, '_> {
    fn start(mut self) -> Result<Option<Value>, Error> {
        let (protocol, code) = self.program.code.split_first().ok_or(Error::SYNTAX)?;
        let protocol = match *protocol {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(Error::SYNTAX),
        };
        let command = Args::parse(code).ok_or(Error::SYNTAX)?;
        let id = CommandId::of(&command);
        let mut args = command.clone();
        args.next();
        if id.is_script() {
            return Ok(Some(output(&self.eval(protocol, args)?)));
        }
        let key = self.key.insert(key_of(args.required()?)?).clone();
        let mut out = BytesMut::new();
        if let Kind::Key(command) = id.kind() {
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
        } else if let Kind::HashWrite = id.kind() {
            self.metered(false, |run, _| run.execute(&mut out, command))?;
        } else {
            return Err(Error::SYNTAX);
        }
        Ok(Some(output(&out)))
    }

    fn eval(&mut self, protocol: Protocol, args: Args) -> Result<BytesMut, Error> {
        let script = parse_eval(args)?;
        self.key = script.key.map(key_of).transpose()?;
        let sandbox = self.runner.sandbox.take().map_or_else(|| Sandbox::new(self.runner.clocks), Ok)?;
        let reply = self.metered(true, |run, started_at| {
            Ok(sandbox.run(script, protocol, started_at, &mut |out, command| run.execute(out, command))?)
        });
        self.runner.sandbox = Some(sandbox).filter(Sandbox::is_reusable);
        reply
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
        self.runner.shares.charge(monotonic_time(), self.program.tenant, elapsed, is_script);
        result
    }

    /// Runs a command, and appends its RESP2 reply unless it returns an error.
    fn execute(&mut self, out: &mut BytesMut, mut args: Args) -> Result<(), Error> {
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
                format.put(out, Protocol::Resp2, &Ok(self.request(&request)?), self.now);
            }
            Kind::MultiKey(command) => {
                let (mut requests, mut gather) = Requests::new(Database::default(), command, args)?;
                let (Some(request), None) = (requests.next(), requests.next()) else { return Err(other_key()) };
                gather.add(0, Ok(self.request(&request)?));
                gather.put(out, Protocol::Resp2);
            }
            Kind::Query => {
                let found = self.request(&get(key_of(args.required()?)?))?;
                Query::new(id.name(), &args)?.put(out, Protocol::Resp2, &Ok(found));
            }
            Kind::HashWrite => {
                let key = key_of(args.required()?)?;
                let change = hashes::write(out, id.name(), args, self.read(&key)?.as_ref())?;
                self.request(&Request::Edit(Edit::new(key, change))).inspect_err(|_| out.clear())?;
            }
            _ if id.name() == "time" => put_time(out, self.now),
            _ => return Err(Error::unsupported(format!("scripts cannot call '{}'", quote(name)))),
        }
        Ok(())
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
