//! Redis commands that become programs, and the interpreter that runs them on simulated nodes.
//!
//! Each command is equivalent to an edit, so programs are checked against the same sequential specification.

use std::cell::RefCell;
use std::time::Duration;

use bytes::BytesMut;
use sloop_resp::{Args, Client, Clocks, Command, CommandId, Parsed, Parser, ProgramRunner, put_array};
use sloop_wire::message::{
    ApplyRequest, Change, Edit, EditError, EditResult, Expiry, Get, Interpreter, Outcome, Program, Reply, Request,
    SetCondition, TouchCondition,
};
use sloop_wire::types::{Key, Value, WallTime};

use crate::rng::SimRng;

/// The prefix of the keys of Redis database 0.
pub(crate) const KEY_PREFIX: &str = "=db0/";

/// Runs the command in its arguments. Sums use all 64 bits, which a number in Lua lacks, so scripts return them as the
/// text of a status reply.
const CALL: &str = "local reply = redis.call(unpack(ARGV)) \
                    if ARGV[1] == 'INCRBY' then return {ok = redis.call('GET', KEYS[1])} end \
                    if ARGV[1] == 'HINCRBY' then return {ok = redis.call('HGET', KEYS[1], ARGV[3])} end \
                    return reply";

/// Runs the command in its arguments and then fails, which must undo the command.
const CALL_AND_FAIL: &str = "redis.call(unpack(ARGV)) error('failed')";

/// Adds to a number, and sets a TTL if that creates the key, as a rate limiter does.
const ADD_WITH_TTL: &str = "local is_new = redis.call('EXISTS', KEYS[1]) == 0 \
                            redis.call('INCRBY', KEYS[1], ARGV[1]) \
                            local sum = redis.call('GET', KEYS[1]) \
                            if is_new then redis.call('PEXPIRE', KEYS[1], ARGV[2]) end \
                            return {ok = sum}";

/// The tenant that has always used up its share of CPU time.
const THROTTLED_TENANT: u64 = 1;

/// Programs take no time, so their results do not depend on the machine.
const CLOCKS: Clocks = Clocks { monotonic_time: || Duration::ZERO, cpu_time: || Duration::ZERO };

thread_local! {
    /// No state survives a program, so all nodes and runs can share one Lua VM.
    static RUNNER: RefCell<ProgramRunner> = RefCell::new(ProgramRunner::new(CLOCKS, 0));
}

/// The interpreter of real nodes, without their accounting of CPU time.
#[derive(Debug)]
pub(crate) struct SimInterpreter;

impl Interpreter for SimInterpreter {
    fn admit(&self, program: &Program) -> bool {
        program.tenant != THROTTLED_TENANT
    }

    fn exceeded_limit(&self) -> Option<String> {
        RUNNER.with_borrow(ProgramRunner::exceeded_limit)
    }

    fn run(&self, program: &Program, now: WallTime, apply: &mut ApplyRequest) -> Result<Option<Value>, Value> {
        RUNNER.with_borrow_mut(|runner| runner.run(program, now, apply))
    }
}

/// Returns a program that does what `edit` does, or occasionally a script that tries to and fails. Returns `None` if
/// there is no such command.
pub(crate) fn from_edit(edit: &Edit, rng: &mut SimRng) -> Option<Request> {
    let ttl = match edit.options.expiry {
        Some(Expiry::At(_)) => return None,
        Some(Expiry::After(ms)) => Some(ms.to_string()),
        None => None,
    };
    let key = name(&edit.key);
    let command = match (&edit.change, ttl.as_deref()) {
        (Change::Add(delta), Some(ttl)) => {
            return Some(translate(&["EVAL", ADD_WITH_TTL, "1", key, &delta.to_string(), ttl], rng));
        }
        (Change::Add(delta), None) => format!("INCRBY {key} {delta}"),
        (Change::Delete, _) => format!("GETDEL {key}"),
        (Change::Touch(TouchCondition::Always), Some(ttl)) => format!("GETEX {key} PX {ttl}"),
        (Change::Touch(TouchCondition::Always), None) => format!("GETEX {key} PERSIST"),
        (Change::Set { value, condition, keeps_expiry }, ttl) => {
            let condition = match condition {
                SetCondition::Always => "",
                SetCondition::IfAbsent => " NX",
                SetCondition::IfPresent => " XX",
            };
            let expiry = match (keeps_expiry, ttl) {
                (true, Some(_)) => return None,
                (true, None) => " KEEPTTL".to_owned(),
                (false, Some(ttl)) => format!(" PX {ttl}"),
                (false, None) => String::new(),
            };
            format!("SET {key} {} GET{condition}{expiry}", String::from_utf8_lossy(value.as_bytes()))
        }
        (Change::Touch(_) | Change::Program(_) | Change::Patch(_), _) => return None,
    };
    Some(run_or_script(&command, rng))
}

/// Returns a program that adds to a field of a hash, or occasionally a script that tries to and fails.
pub(crate) fn add_to_field(key: &Key, field: &str, delta: i64, rng: &mut SimRng) -> Request {
    run_or_script(&format!("HINCRBY {} {field} {delta}", name(key)), rng)
}

/// Returns a program that gives two fields the same value, or occasionally a script that tries to and fails.
pub(crate) fn set_fields(key: &Key, [first, second]: [&str; 2], value: &Value, rng: &mut SimRng) -> Request {
    let value = String::from_utf8_lossy(value.as_bytes());
    run_or_script(&format!("HSET {} {first} {value} {second} {value}", name(key)), rng)
}

/// Returns a program that runs a command directly or from a script.
fn run_or_script(command: &str, rng: &mut SimRng) -> Request {
    let command: Vec<&str> = command.split(' ').collect();
    let script = match rng.below(10) {
        0 => CALL_AND_FAIL,
        1..4 => CALL,
        _ => return translate(&command, rng),
    };
    translate(&[&["EVAL", script, "1", command[1]], &command[..]].concat(), rng)
}

/// Translates a command as the Redis port does.
fn translate(command: &[&str], rng: &mut SimRng) -> Request {
    let mut encoded = BytesMut::new();
    put_array(&mut encoded, command.len());
    for arg in command {
        encoded.extend_from_slice(format!("${}\r\n{arg}\r\n", arg.len()).as_bytes());
    }
    let mut client = Client::new(0);
    if rng.per_mille(50) {
        client.tenant = THROTTLED_TENANT;
    }
    let args = parse(&encoded);
    match client.command(CommandId::of(&args), args, WallTime(0)) {
        Ok(Command::Key(request, _)) if request.program().is_some() => request,
        other => panic!("{command:?} is not a program: {other:?}"),
    }
}

fn name(key: &Key) -> &str {
    str::from_utf8(key.as_bytes()).ok().and_then(|key| key.strip_prefix(KEY_PREFIX)).expect("a Redis key")
}

fn parse(encoded: &[u8]) -> Args<'_> {
    match Parser::default().parse(encoded, usize::MAX) {
        Ok(Parsed::Complete { args, .. }) => args,
        other => panic!("not a command: {other:?}"),
    }
}

/// Returns the name and the arguments of a program's command.
pub(crate) fn command(program: &Program) -> Vec<&str> {
    parse(&program.code[1..]).map(|arg| str::from_utf8(arg).expect("commands are text")).collect()
}

/// Returns the edit that a program is equivalent to, or a get if it must change nothing.
pub(crate) fn equivalent_request(key: &Key, program: &Program) -> Request {
    let command = command(program);
    let add = |delta: &str| Change::Add(delta.parse().expect("a number"));
    let command = if let ["EVAL", CALL, _, _, called @ ..] = &command[..] { called } else { &command[..] };
    let (change, ttl) = match *command {
        ["EVAL", CALL_AND_FAIL, ..] => return Request::Get(Get::new(key.clone())),
        ["EVAL", ADD_WITH_TTL, _, _, delta, ttl] => (add(delta), Some(ttl)),
        ["INCRBY" | "HINCRBY", .., delta] => (add(delta), None),
        ["HSET", .., value] => {
            let value = Value::new(value.to_owned()).expect("a small value");
            (Change::Set { value, condition: SetCondition::Always, keeps_expiry: true }, None)
        }
        ["GETDEL", _] => (Change::Delete, None),
        ["GETEX", _, "PX", ttl] => (Change::Touch(TouchCondition::Always), Some(ttl)),
        ["GETEX", _, "PERSIST"] => (Change::Touch(TouchCondition::Always), None),
        ["SET", _, value, "GET", ref options @ ..] => {
            let condition = match options.first() {
                Some(&"NX") => SetCondition::IfAbsent,
                Some(&"XX") => SetCondition::IfPresent,
                _ => SetCondition::Always,
            };
            let value = Value::new(value.to_owned()).expect("a small value");
            let ttl = if let [.., "PX", ttl] = options { Some(*ttl) } else { None };
            (Change::Set { value, condition, keeps_expiry: options.contains(&"KEEPTTL") }, ttl)
        }
        _ => panic!("clients do not send {command:?}"),
    };
    let mut edit = Edit::new(key.clone(), change);
    edit.options.expiry = ttl.map(|ms| Expiry::After(ms.parse().expect("a number")));
    Request::Edit(edit)
}

/// Turns the result of a program into the outcome of the equivalent edit. Its output is either a Redis reply or, if
/// that would only be the previous value, the value itself.
pub(crate) fn equivalent_outcome(result: &EditResult) -> Outcome {
    let mut result = result.clone();
    let Some(output) = result.previous.take() else { return Ok(Reply::Edit(result)) };
    let text = String::from_utf8_lossy(output.as_bytes());
    if text.starts_with('-') && !result.applied {
        return Err(EditError::NotAnInteger.into());
    }
    if let Some(sum) = text.strip_prefix([':', '+']) {
        result.sum = sum.trim_end().parse().expect("an integer reply");
    } else if text != "$-1\r\n" {
        result.previous = Some(Value::new(last_line(&text).to_owned()).expect("a part of a value"));
    }
    Ok(Reply::Edit(result))
}

/// Returns the payload of a bulk string, or all of a plain value.
fn last_line(text: &str) -> &str {
    text.lines().next_back().unwrap_or_default()
}
