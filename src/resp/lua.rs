//! Runs Lua scripts within limits on time and memory, and converts between Lua values and replies.
//!
//! `sandbox.lua` has the allow list.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use mlua::{Function, HookTriggers, Lua, LuaOptions, MultiValue, StdLib, Table, Value, VmState};
use sloop_wire::message::parse_integer;

use crate::cpu_share::Clocks;
use crate::error::Error;
use crate::parser::Args;
use crate::reply::{Protocol, put_array, put_bulk, put_bulk_or_null, put_integer, put_line};

const MAX_INSTRUCTIONS: u32 = 100_000;
const MAX_CPU_TIME: Duration = Duration::from_millis(4);

/// This much of that time starts only when the rest is found to be over. A pause of a virtual machine can count as CPU
/// time, and must not stop a small script.
const LAST_SLICE: Duration = Duration::from_millis(1);

/// The memory of one run, which also bounds the time of one instruction, and the size of a command or a reply.
const MAX_BYTES: usize = 2 * 1024 * 1024;

/// A VM that holds more than this after a run is replaced, together with its compiled scripts.
const MAX_IDLE_BYTES: usize = 512 * 1024;

/// Maximum number of arguments of a script.
pub(crate) const MAX_ARGS: usize = 4_096;

const MAX_REPLY_DEPTH: usize = 32;

/// Errors and status replies are cut off at this length.
const MAX_LINE_BYTES: usize = 512;

/// Runs a command of a script, and appends its RESP2 reply.
pub(crate) type Execute<'a> = dyn FnMut(&mut BytesMut, Args) -> Result<(), Error> + 'a;

/// A script with its arguments.
pub(crate) struct Script<'a> {
    pub(crate) source: &'a [u8],
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) args: Args<'a>,
}

/// A Lua VM that runs one script at a time.
pub(crate) struct Sandbox {
    lua: Lua,
    runner: Function,
    limits: Rc<Limits>,
}

/// What the current run has left.
struct Limits {
    clocks: Clocks,
    is_in_last_slice: Cell<bool>,
    instructions: Cell<u32>,
    cpu_deadline: Cell<Duration>,
    /// The monotonic time before which the CPU time cannot have run out.
    earliest_deadline: Cell<Duration>,
}

impl Limits {
    fn start_slice(&self, cpu_time: Duration, length: Duration) {
        self.cpu_deadline.set(cpu_time + length);
        self.earliest_deadline.set((self.clocks.monotonic_time)() + length);
    }

    fn check(&self, lua: &Lua) -> mlua::Result<()> {
        let Clocks { monotonic_time, cpu_time } = self.clocks;
        self.instructions.set(self.instructions.get().saturating_sub(1));
        if monotonic_time() > self.earliest_deadline.get() && cpu_time() > self.cpu_deadline.get() {
            self.start_slice(cpu_time(), LAST_SLICE);
            if self.is_in_last_slice.replace(true) || lua.used_memory() > MAX_IDLE_BYTES {
                self.instructions.set(0);
            }
        }
        if self.instructions.get() > 0 {
            return Ok(());
        }
        Err(raise(Error::new(format!(
            "ERR the script was stopped at its limit of {MAX_INSTRUCTIONS} instructions or {MAX_CPU_TIME:?}, and has \
             written nothing"
        ))))
    }
}

impl Sandbox {
    pub(crate) fn new(clocks: Clocks) -> mlua::Result<Sandbox> {
        let lua = Lua::new_with(StdLib::MATH | StdLib::STRING | StdLib::TABLE, LuaOptions::default())?;
        let runner = lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(())?;
        let (is_in_last_slice, instructions, cpu_deadline, earliest_deadline) = Default::default();
        let limits = Rc::new(Limits { clocks, is_in_last_slice, instructions, cpu_deadline, earliest_deadline });
        let shared = Rc::clone(&limits);
        // One instruction can copy or compare all memory, so the limits are checked after each.
        let triggers = HookTriggers::new().every_nth_instruction(1);
        lua.set_global_hook(triggers, move |lua, _| shared.check(lua).map(|()| VmState::Continue))?;
        lua.set_memory_limit(MAX_IDLE_BYTES + MAX_BYTES)?;
        Ok(Sandbox { lua, runner, limits })
    }

    /// Returns whether the VM has enough memory left for another run.
    pub(crate) fn is_reusable(&self) -> bool {
        self.lua.used_memory() <= MAX_IDLE_BYTES
    }

    /// Runs a script, and returns its reply. `started_at` is the current CPU time.
    pub(crate) fn run(
        &self,
        script: Script,
        protocol: Protocol,
        started_at: Duration,
        execute: &mut Execute,
    ) -> mlua::Result<BytesMut> {
        let Sandbox { lua, runner, limits } = self;
        limits.instructions.set(MAX_INSTRUCTIONS);
        limits.is_in_last_slice.set(false);
        limits.start_slice(started_at, MAX_CPU_TIME.saturating_sub(LAST_SLICE));
        let (keys, args) = (strings(lua, script.key.into_iter())?, strings(lua, script.args)?);
        let (has_succeeded, result) = lua.scope(|scope| {
            let execute = scope.create_function_mut(|lua, args| call(lua, &args, execute))?;
            runner.call::<(bool, Value)>((lua.create_string(script.source)?, keys, args, execute))
        })?;
        if !has_succeeded {
            return Err(thrown(result));
        }
        let mut out = BytesMut::new();
        self.put_value(&mut out, protocol, &result, 0)?;
        Ok(out)
    }

    fn put_value(&self, out: &mut BytesMut, protocol: Protocol, value: &Value, depth: usize) -> mlua::Result<()> {
        self.limits.check(&self.lua)?;
        if depth > MAX_REPLY_DEPTH {
            return Err(raise(Error::new(format!("ERR a reply can nest at most {MAX_REPLY_DEPTH} tables"))));
        }
        match value {
            Value::Boolean(true) => put_integer(out, 1),
            Value::Integer(number) => put_integer(out, *number),
            Value::Number(number) => put_integer(out, *number as i64),
            Value::String(text) => put_bulk(out, text.as_bytes()),
            Value::Table(table) => match (table.raw_get("err")?, table.raw_get("ok")?) {
                (Value::String(text), _) => put_line(out, b'-', line(&text.as_bytes()).as_bytes()),
                (_, Value::String(text)) => put_line(out, b'+', line(&text.as_bytes()).as_bytes()),
                _ => {
                    put_array(out, table.sequence_values::<bool>().count());
                    for element in table.sequence_values() {
                        self.put_value(out, protocol, &element?, depth + 1)?;
                    }
                }
            },
            _ => put_bulk_or_null(out, protocol, None),
        }
        if out.len() > MAX_BYTES { Err(raise(Error::reply_too_large(MAX_BYTES))) } else { Ok(()) }
    }
}

impl From<mlua::Error> for Error {
    fn from(error: mlua::Error) -> Error {
        match error {
            mlua::Error::CallbackError { cause, .. } => (*cause).clone().into(),
            error => error.downcast_ref().cloned().unwrap_or_else(|| Error::new(format!("ERR {error}"))),
        }
    }
}

fn raise(error: Error) -> mlua::Error {
    mlua::Error::external(error)
}

/// Converts the argument of Lua's `error`.
fn thrown(value: Value) -> mlua::Error {
    let text = match value {
        Value::Error(error) => return *error,
        Value::String(text) => Some(format!("ERR {}", line(&text.as_bytes()))),
        Value::Table(table) => table.raw_get::<mlua::LuaString>("err").ok().map(|text| line(&text.as_bytes())),
        _ => None,
    };
    raise(text.map_or(Error::new("ERR the script has raised an error without a message"), Error::new))
}

fn line(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MAX_LINE_BYTES)]).into_owned()
}

fn strings<'a>(lua: &Lua, items: impl ExactSizeIterator<Item = &'a [u8]>) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(items.len(), 0)?;
    for item in items {
        table.raw_push(lua.create_string(item)?)?;
    }
    Ok(table)
}

/// Implements `redis.pcall`. An unsupported command still ends the script, which would otherwise go wrong silently.
fn call(lua: &Lua, args: &MultiValue, execute: &mut Execute) -> mlua::Result<Value> {
    let mut reply = BytesMut::new();
    match encode_args(args).and_then(|encoded| execute(&mut reply, Args::new(&encoded, args.len()))) {
        Ok(()) => {}
        Err(error) if error.is_unsupported() => return Err(raise(error)),
        Err(error) => error.put(&mut reply),
    }
    decode_reply(lua, &mut &reply[..])
}

fn encode_args(args: &MultiValue) -> Result<BytesMut, Error> {
    let mut out = BytesMut::new();
    for arg in args {
        match arg {
            Value::String(text) => put_bulk(&mut out, text.as_bytes()),
            Value::Integer(number) => put_bulk(&mut out, itoa::Buffer::new().format(*number)),
            // A whole float is written like an integer, and the addition turns -0 into 0.
            Value::Number(number) => put_bulk(&mut out, (number + 0.0).to_string()),
            _ => return Err(Error::new("ERR Lua redis lib command arguments must be strings or integers")),
        }
        if out.len() > MAX_BYTES {
            return Err(Error::new(format!("ERR a command of a script can have at most {MAX_BYTES} bytes")));
        }
    }
    Ok(out)
}

/// Consumes one RESP2 reply, which this crate must have encoded.
fn decode_reply(lua: &Lua, input: &mut &[u8]) -> mlua::Result<Value> {
    let end = input.iter().position(|byte| *byte == b'\r').expect("a reply begins with a line");
    let (marker, text) = (input[0], &input[1..end]);
    *input = &input[end + 2..];
    Ok(match (marker, parse_integer(text)) {
        (b':', Some(number)) => Value::Integer(number),
        (b'$' | b'*', Some(-1)) => Value::Boolean(false),
        (b'$', Some(len)) => {
            let (text, rest) = input.split_at(len as usize);
            *input = &rest[2..];
            Value::String(lua.create_string(text)?)
        }
        (b'*', Some(len)) => {
            let table = lua.create_table_with_capacity(len as usize, 0)?;
            for _ in 0..len {
                table.raw_push(decode_reply(lua, input)?)?;
            }
            Value::Table(table)
        }
        _ => Value::Table(
            lua.create_table_from([(if marker == b'+' { "ok" } else { "err" }, lua.create_string(text)?)])?,
        ),
    })
}
