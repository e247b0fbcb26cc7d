//! Runs Lua scripts within limits on time and memory, and converts between Lua values and replies.
//!
//! `sandbox.lua` has the allow list. `lua_doubles.h` ensures that no value is a [`Value::Integer`].

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use mlua::{Function, HookTriggers, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value, VmState};
use sha1::{Digest, Sha1};
use sloop_wire::message::parse_integer;
use sloop_wire::types::WallTime;

use crate::cpu_share::{Clocks, MAX_COMMAND_TIME};
use crate::error::Error;
use crate::lua_numbers::{to_number, until_zero};
use crate::lua_syntax::translate;
use crate::parser::Args;
use crate::reply::{
    Protocol, format_float, put_array, put_bulk, put_bulk_or_null, put_integer, put_line, put_map, put_set,
    put_verbatim,
};

/// The CPU time of a run, apart from up to [`MAX_COMMAND_TIME`] in its commands, each of which may copy a large value.
const MAX_CPU_TIME: Duration = Duration::from_millis(4);

/// The number of instructions between two checks of the time, at the start of a run. `lua_time_limit.h` lowers it as
/// soon as a script has strings or tables that could make an instruction slow.
const INSTRUCTIONS_PER_CHECK: u32 = 128;

/// Ends a run even if the clocks stand still, as they do in the simulator.
const MAX_CHECKS: u32 = 100_000;

/// The number of elements of a table that are converted between two checks. A string can be slow to create, because Lua
/// compares it with all others that have the same hash.
const ELEMENTS_PER_CHECK: usize = 32;

/// This much of the CPU time starts only when the rest is found to be over. A pause of a virtual machine can count as
/// CPU time, and must not stop a small script.
const LAST_SLICE: Duration = Duration::from_millis(1);

/// The memory of one run, which also bounds the time of one instruction, and the size of a command or a reply.
const MAX_BYTES: usize = 2 * 1024 * 1024;

/// A VM that holds more than this after a run is replaced, together with its compiled scripts.
const MAX_IDLE_BYTES: usize = 512 * 1024;

/// Maximum number of arguments of a script.
pub(crate) const MAX_ARGS: usize = 4_096;

const MAX_REPLY_DEPTH: usize = 32;

/// Errors are cut off at this length.
const MAX_LINE_BYTES: usize = 512;

/// How far the time of scripts may be ahead of the clock. Beyond that, the clock must have been set back.
const MAX_LEAD_MICROS: u64 = 10_000;

/// Runs a command of a script, and appends its RESP2 reply.
pub(crate) type Execute<'a> = dyn FnMut(&mut BytesMut, Args) -> Result<(), Error> + 'a;

/// A script with its arguments.
pub(crate) struct Script<'a> {
    /// The source without its shebang.
    pub(crate) source: &'a [u8],
    /// Whether the shebang allows writes, if there is one.
    pub(crate) declares_writes: Option<bool>,
    pub(crate) key: Option<&'a [u8]>,
    pub(crate) args: Args<'a>,
}

/// Gives each run on a core its own microsecond, because scripts name the entries of a sliding window after `TIME`.
#[derive(Default)]
pub(crate) struct ScriptClock(u64);

impl ScriptClock {
    /// Starts a run, and returns its time.
    pub(crate) fn advance(&mut self, now: WallTime) -> u64 {
        let (now, next) = (now.0.saturating_mul(1_000), self.0.saturating_add(1));
        self.0 = if next.checked_sub(now).is_some_and(|lead| lead <= MAX_LEAD_MICROS) { next } else { now };
        self.0
    }

    /// Returns the time of the current run, in microseconds since the Unix epoch.
    pub(crate) fn micros(&self) -> u64 {
        self.0
    }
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
    checks: Cell<u32>,
    cpu_deadline: Cell<Duration>,
    /// The monotonic time before which the CPU time cannot have run out.
    earliest_deadline: Cell<Duration>,
    /// The time in commands by which the deadlines have been postponed.
    command_time: Cell<Duration>,
}

impl Limits {
    fn start_slice(&self, cpu_time: Duration, length: Duration) {
        self.cpu_deadline.set(cpu_time + length);
        self.earliest_deadline.set((self.clocks.monotonic_time)() + length);
    }

    /// Runs a command, and postpones the deadlines by its duration. Reading the CPU time would be too slow, so a pause
    /// also counts, which at worst grants the script more time.
    fn exempt<T>(&self, command: impl FnOnce() -> T) -> T {
        let started_at = (self.clocks.monotonic_time)();
        let result = command();
        let elapsed = (self.clocks.monotonic_time)().saturating_sub(started_at);
        let granted = elapsed.min(MAX_COMMAND_TIME.saturating_sub(self.command_time.get()));
        for time in [&self.command_time, &self.cpu_deadline, &self.earliest_deadline] {
            time.set(time.get() + granted);
        }
        result
    }

    fn check(&self, lua: &Lua) -> mlua::Result<()> {
        let Clocks { monotonic_time, cpu_time } = self.clocks;
        self.checks.set(self.checks.get().saturating_sub(1));
        if monotonic_time() > self.earliest_deadline.get() {
            // Time is left if the thread was descheduled. Reading the CPU time is too slow to repeat in every check.
            let used = cpu_time();
            let left = self.cpu_deadline.get().checked_sub(used);
            self.start_slice(used, left.unwrap_or(LAST_SLICE));
            if left.is_none() && (self.is_in_last_slice.replace(true) || lua.used_memory() > MAX_IDLE_BYTES) {
                self.checks.set(0);
            }
        }
        if self.checks.get() > 0 {
            return Ok(());
        }
        Err(raise(Error::unsupported(format!(
            "the script was stopped at its limit of {MAX_CPU_TIME:?} plus {MAX_COMMAND_TIME:?} in commands, and has \
             written nothing"
        ))))
    }

    /// Checks the time at some of the iterations of a loop over a table, in which the hook does not run.
    fn check_element(&self, lua: &Lua, index: usize) -> mlua::Result<()> {
        if (index + 1).is_multiple_of(ELEMENTS_PER_CHECK) { self.check(lua) } else { Ok(()) }
    }
}

impl Sandbox {
    pub(crate) fn new(clocks: Clocks) -> mlua::Result<Sandbox> {
        let lua = Lua::new_with(StdLib::MATH | StdLib::STRING | StdLib::TABLE, LuaOptions::default())?;
        let helpers = (
            lua.create_function(|_, what: String| Err::<(), _>(raise(cannot_use(&what))))?,
            lua.create_function(|lua, source: LuaString| lua.create_string(translate(&source.as_bytes())))?,
            lua.create_function(|_, text: LuaString| Ok(sha1_hex(&text.as_bytes())))?,
            lua.create_function(to_number)?,
        );
        let runner = lua.load(include_str!("sandbox.lua")).set_name("=sandbox").call(helpers)?;
        let (is_in_last_slice, checks, cpu_deadline, earliest_deadline, command_time) = Default::default();
        let limits =
            Rc::new(Limits { clocks, is_in_last_slice, checks, cpu_deadline, earliest_deadline, command_time });
        lua.set_memory_limit(MAX_IDLE_BYTES + MAX_BYTES)?;
        Ok(Sandbox { lua, runner, limits })
    }

    /// Returns whether the VM has enough memory left for another run.
    pub(crate) fn is_reusable(&self) -> bool {
        self.lua.used_memory() <= MAX_IDLE_BYTES
    }

    /// Returns the time that the last run has spent in commands.
    pub(crate) fn command_time(&self) -> Duration {
        self.limits.command_time.get()
    }

    /// Runs a script, and returns its reply. `micros` is its time, and `started_at` is the current CPU time.
    pub(crate) fn run(
        &self,
        script: Script,
        protocol: Protocol,
        micros: u64,
        started_at: Duration,
        execute: &mut Execute,
    ) -> mlua::Result<BytesMut> {
        let Sandbox { lua, runner, limits } = self;
        let shared = Rc::clone(limits);
        let triggers = HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK);
        lua.set_global_hook(triggers, move |lua, _| shared.check(lua).map(|()| VmState::Continue))?;
        limits.checks.set(MAX_CHECKS);
        limits.is_in_last_slice.set(false);
        limits.command_time.set(Duration::ZERO);
        limits.start_slice(started_at, MAX_CPU_TIME.saturating_sub(LAST_SLICE));
        let (keys, args) = (self.strings(script.key.into_iter())?, self.strings(script.args)?);
        // Fibonacci hashing gives consecutive times unrelated seeds.
        let seed = (micros.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16) as f64;
        let (has_succeeded, result) = lua.scope(|scope| {
            // A command may copy a value that is much larger than the memory of the script.
            let execute = scope.create_function_mut(|lua, args| {
                limits.check(lua)?;
                call(lua, limits, &args, execute)
            })?;
            runner.call::<(bool, Value)>((lua.create_string(script.source)?, keys, args, execute, seed))
        })?;
        if !has_succeeded {
            return Err(thrown(lua.coerce_string(result.clone())?.map_or(result, Value::String)));
        }
        let mut out = BytesMut::new();
        self.put_value(&mut out, protocol, &result, 0)?;
        Ok(out)
    }

    fn strings<'a>(&self, items: impl ExactSizeIterator<Item = &'a [u8]>) -> mlua::Result<Table> {
        let table = self.lua.create_table_with_capacity(items.len(), 0)?;
        for (index, item) in items.enumerate() {
            self.limits.check_element(&self.lua, index)?;
            table.raw_push(self.lua.create_string(item)?)?;
        }
        Ok(table)
    }

    fn put_value(&self, out: &mut BytesMut, protocol: Protocol, value: &Value, depth: usize) -> mlua::Result<()> {
        self.limits.check(&self.lua)?;
        if depth > MAX_REPLY_DEPTH {
            return Err(raise(Error::unsupported(format!("a reply can nest at most {MAX_REPLY_DEPTH} tables"))));
        }
        match value {
            Value::Boolean(true) => put_integer(out, 1),
            Value::Number(number) if number.abs() < i64::MAX as f64 => put_integer(out, *number as i64),
            // This is the result of Redis's cast on x86-64.
            Value::Number(_) => put_integer(out, i64::MIN),
            Value::String(text) => put_bulk(out, text.as_bytes()),
            Value::Table(table) => self.put_table(out, protocol, table, depth + 1)?,
            _ => put_bulk_or_null(out, protocol, None),
        }
        if out.len() > MAX_BYTES { Err(raise(Error::reply_too_large(MAX_BYTES))) } else { Ok(()) }
    }

    /// Appends a table, whose fields select the type of the reply. `depth` is that of its elements.
    fn put_table(&self, out: &mut BytesMut, protocol: Protocol, table: &Table, depth: usize) -> mlua::Result<()> {
        if let Value::String(text) = table.raw_get("err")? {
            put_line(out, b'-', line(&text.as_bytes()).as_bytes());
        } else if let Value::String(text) = table.raw_get("ok")? {
            put_line(out, b'+', until_zero(&text.as_bytes()));
        } else if let Value::Number(number) = table.raw_get("double")? {
            let text = if number.is_nan() { "nan".to_owned() } else { format_float(number) };
            put_numeral(out, protocol, b',', text.as_bytes());
        } else if let Value::String(text) = table.raw_get("big_number")? {
            put_numeral(out, protocol, b'(', &text.as_bytes());
        } else if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let (Value::String(format), Value::String(text)) =
                (verbatim.raw_get("format")?, verbatim.raw_get("string")?)
        {
            let format = format.as_bytes();
            let padded = std::array::from_fn(|i| until_zero(&format).get(i).copied().unwrap_or(b' '));
            put_verbatim(out, protocol, padded, &text.as_bytes());
        } else if let Value::Table(map) = table.raw_get("map")? {
            put_map(out, protocol, self.count_pairs(&map)?);
            map.for_each(|key: Value, value: Value| {
                self.put_value(out, protocol, &key, depth)?;
                self.put_value(out, protocol, &value, depth)
            })?;
        } else if let Value::Table(set) = table.raw_get("set")? {
            put_set(out, protocol, self.count_pairs(&set)?);
            set.for_each(|key: Value, _: bool| self.put_value(out, protocol, &key, depth))?;
        } else {
            put_array(out, self.count_elements(table)?);
            for element in table.sequence_values() {
                self.put_value(out, protocol, &element?, depth)?;
            }
        }
        Ok(())
    }

    fn count_elements(&self, table: &Table) -> mlua::Result<usize> {
        let mut count = 0;
        for _ in table.sequence_values::<bool>() {
            self.limits.check_element(&self.lua, count)?;
            count += 1;
        }
        Ok(count)
    }

    fn count_pairs(&self, table: &Table) -> mlua::Result<usize> {
        let mut count = 0;
        table.for_each(|_: bool, _: bool| {
            count += 1;
            self.limits.check(&self.lua)
        })?;
        Ok(count)
    }
}

impl From<mlua::Error> for Error {
    fn from(error: mlua::Error) -> Error {
        match error {
            mlua::Error::CallbackError { cause, .. } => (*cause).clone().into(),
            mlua::Error::MemoryError(_) => cannot_use("so much memory"),
            error => error.downcast_ref().cloned().unwrap_or_else(|| Error::unsupported(error)),
        }
    }
}

fn raise(error: Error) -> mlua::Error {
    mlua::Error::external(error)
}

fn cannot_use(what: &str) -> Error {
    Error::unsupported(format!("scripts cannot use {what}"))
}

/// Returns the SHA-1 of `bytes` in lower-case hexadecimal.
pub(crate) fn sha1_hex(bytes: &[u8]) -> String {
    hex::encode(Sha1::digest(bytes))
}

/// Appends a number that has its own type in RESP3, and is a bulk string in RESP2.
fn put_numeral(out: &mut BytesMut, protocol: Protocol, marker: u8, text: &[u8]) {
    let mut line = BytesMut::new();
    put_line(&mut line, marker, text);
    match protocol {
        Protocol::Resp2 => put_bulk(out, &line[1..=text.len()]),
        Protocol::Resp3 => out.extend_from_slice(&line),
    }
}

/// Converts the argument of Lua's `error`.
fn thrown(value: Value) -> mlua::Error {
    let text = match value {
        Value::Error(error) => return *error,
        Value::String(text) => Some(format!("ERR {}", line(&text.as_bytes()))),
        Value::Table(table) => table.raw_get::<LuaString>("err").ok().map(|text| line(&text.as_bytes())),
        _ => None,
    };
    raise(text.map_or(Error::new("ERR the script has raised an error without a message"), Error::new))
}

fn line(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MAX_LINE_BYTES)]).into_owned()
}

/// Implements `redis.pcall`. An unsupported command still ends the script, which would otherwise go wrong silently.
fn call(lua: &Lua, limits: &Limits, args: &MultiValue, execute: &mut Execute) -> mlua::Result<Value> {
    let mut reply = BytesMut::new();
    match encode_args(args).and_then(|encoded| limits.exempt(|| execute(&mut reply, Args::new(&encoded, args.len())))) {
        Ok(()) => {}
        Err(error) if error.is_unsupported() => return Err(raise(error)),
        Err(error) => error.put(&mut reply),
    }
    decode_reply(lua, limits, &mut &reply[..])
}

fn encode_args(args: &MultiValue) -> Result<BytesMut, Error> {
    let mut out = BytesMut::new();
    for arg in args {
        match arg {
            Value::String(text) => put_bulk(&mut out, text.as_bytes()),
            // The addition turns -0 into 0.
            Value::Number(number) => put_bulk(&mut out, format_float(number + 0.0)),
            _ => return Err(Error::new("ERR Lua redis lib command arguments must be strings or integers")),
        }
        if out.len() > MAX_BYTES {
            return Err(Error::unsupported(format!("a command of a script can have at most {MAX_BYTES} bytes")));
        }
    }
    Ok(out)
}

/// Consumes one RESP2 reply, which this crate must have encoded.
fn decode_reply(lua: &Lua, limits: &Limits, input: &mut &[u8]) -> mlua::Result<Value> {
    let end = input.iter().position(|byte| *byte == b'\r').expect("a reply begins with a line");
    let (marker, text) = (input[0], &input[1..end]);
    *input = &input[end + 2..];
    Ok(match (marker, parse_integer(text)) {
        (b':', Some(number)) => Value::Number(number as f64),
        (b'$' | b'*', Some(-1)) => Value::Boolean(false),
        (b'$', Some(len)) => {
            let (text, rest) = input.split_at(len as usize);
            *input = &rest[2..];
            Value::String(lua.create_string(text)?)
        }
        (b'*', Some(len)) => {
            let table = lua.create_table_with_capacity(len as usize, 0)?;
            for index in 0..len as usize {
                limits.check_element(lua, index)?;
                table.raw_push(decode_reply(lua, limits, input)?)?;
            }
            Value::Table(table)
        }
        _ => Value::Table(
            lua.create_table_from([(if marker == b'+' { "ok" } else { "err" }, lua.create_string(text)?)])?,
        ),
    })
}
