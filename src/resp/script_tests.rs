//! Tests of scripts that need no node. The clocks stand still, so only the limit on checks applies.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_wire::message::{EditResult, QuorumReport, ReadResult, Reply, Request, Sibling};
use sloop_wire::types::WallTime;

use crate::reply::put_bulks;
use crate::{Args, Client, Clocks, Command, CommandId, Error, ProgramRunner};

const NOW: WallTime = WallTime(1_800_000_000_000);

fn runner() -> ProgramRunner {
    ProgramRunner::new(Clocks { monotonic_time: Default::default, cpu_time: Default::default }, 0)
}

fn command(client: &mut Client, words: &[&str]) -> Result<Command, Error> {
    let mut input = BytesMut::new();
    put_bulks(&mut input, words.iter());
    let args = Args::parse(&input).unwrap();
    client.command(CommandId::of(&args), args, NOW)
}

/// Runs a script on a new key that supports GET and SET. Returns the reply with spaces in place of line breaks.
fn eval(runner: &mut ProgramRunner, client: &mut Client, name: &str, source: &str, now: WallTime) -> String {
    let request = match command(client, &[name, source, "1", "k"]) {
        Ok(Command::Key(request, _)) => request,
        Ok(other) => panic!("{source}: {other:?}"),
        Err(error) => return format!("-{error}"),
    };
    let mut stored = None;
    let mut apply = |request: &Request| {
        if let Some(value) = request.value() {
            stored = Some(Sibling { value: value.clone(), ..Sibling::default() });
            return Ok(Reply::Edit(EditResult { applied: true, ..EditResult::default() }));
        }
        Ok(Reply::Read(ReadResult {
            siblings: stored.iter().cloned().collect(),
            context: Bytes::new(),
            quorum: QuorumReport::default(),
            count_steps: Vec::new(),
            fields_expire_at: None,
            replica_names: Vec::new(),
        }))
    };
    let output = runner.run(request.program().unwrap(), now, &mut apply).unwrap_or_else(Some).unwrap();
    output.as_bytes().escape_ascii().to_string().replace("\\r\\n", " ").trim_end().to_owned()
}

#[test]
fn scripts_get_the_reply_of_redis_or_are_rejected() {
    let runner = &mut runner();
    let (mut client, mut name) = (Client::new(1), "EVAL");
    let mut failures = Vec::new();
    for line in include_str!("script_tests.txt").lines().filter(|line| !line.is_empty() && !line.starts_with("# ")) {
        let Some((source, expected)) = line.rsplit_once(" => ") else {
            let (version, command_name) = line.strip_prefix("RESP").unwrap().split_once(' ').unwrap();
            command(&mut client, &["HELLO", version]).unwrap();
            name = command_name;
            continue;
        };
        let reply = eval(runner, &mut client, name, &source.replace("<LF>", "\n"), NOW);
        if reply != expected && !(expected.starts_with('-') && reply.starts_with(&format!("{expected} "))) {
            failures.push(format!("{line}, but got {reply:.200}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn runs_in_one_millisecond_get_different_times_and_random_numbers() {
    for source in ["local t = redis.call('TIME') return t[1] * 1000000 + t[2]", "return tostring(math.random())"] {
        let (runner, client) = (&mut runner(), &mut Client::new(1));
        let replies: BTreeSet<_> = (0..1_500).map(|_| eval(runner, client, "EVAL", source, NOW)).collect();
        assert_eq!(replies.len(), 1_500, "{source}");
    }
}

#[test]
fn time_follows_the_clock() {
    let (runner, client) = (&mut runner(), &mut Client::new(1));
    for (offset_ms, expected) in
        [(0, "1800000000 0"), (0, "1800000000 1"), (1, "1800000000 1000"), (-1_000, "1799999999 0")]
    {
        let source = "return {ok = table.concat(redis.call('TIME'), ' ')}";
        assert_eq!(eval(runner, client, "EVAL", source, NOW.offset_by(offset_ms)), format!("+{expected}"));
    }
}

#[test]
fn operators_that_redis_lacks_return_doubles() {
    let source = "local n = 3 return {7 // 2, 6 & n, (1 << 62) * 4 > 0, (n << 61) * 4 > 0}";
    assert_eq!(eval(&mut runner(), &mut Client::new(1), "EVAL", source, NOW), "*4 :3 :2 :1 :1");
}

#[test]
fn number_is_the_message_of_an_error() {
    assert_eq!(eval(&mut runner(), &mut Client::new(1), "EVAL", "error(120 / 60)", NOW), "-ERR 2");
}

thread_local! {
    static CLOCK_READS: Cell<u32> = const { Cell::new(0) };
}

/// Returns how often the time is checked during 1,000 iterations of `body`, which follow `setup`.
fn checks_in_loop(runner: &mut ProgramRunner, setup: &str, body: &str) -> u32 {
    let [without, with] = [0, 1_000].map(|steps| {
        CLOCK_READS.set(0);
        let source = format!("{setup} for i = 1, {steps} do {body} end return 1");
        assert_eq!(eval(runner, &mut Client::new(1), "EVAL", &source, NOW), ":1", "{source}");
        CLOCK_READS.get()
    });
    with.saturating_sub(without)
}

#[test]
fn time_is_checked_more_often_when_instructions_can_be_slow() {
    let monotonic_time = || {
        CLOCK_READS.set(CLOCK_READS.get() + 1);
        Duration::ZERO
    };
    let runner = || ProgramRunner::new(Clocks { monotonic_time, cpu_time: Default::default }, 0);
    for (setup, body, min_checks) in [
        ("local s = 'x' for i = 1, 19 do s = s .. s end", "local _ = s < s", 1_000),
        ("local s = ('1234'):rep(100000)", "local _ = s == s", 1_000),
        ("local s = ('x'):rep(2500)", "local _ = s .. s", 900),
        ("local t = {} for i = 1, 70000 do t[i] = i end", "next(t)", 500),
        ("local t for i = 1, 25000 do t = {t} end", "local _ = {}", 200),
        ("", "redis.call('GET', KEYS[1])", 1_000),
    ] {
        let checks = checks_in_loop(&mut runner(), setup, body);
        assert!(checks >= min_checks, "{setup}, {body}: {checks} checks");
    }
    let runner = &mut runner();
    checks_in_loop(runner, "local s = ('x'):rep(20000)", "");
    let checks = checks_in_loop(runner, "local sum = 0", "sum = sum + i");
    assert!((1..=64).contains(&checks), "the next run has {checks} checks");
}

#[test]
fn time_is_checked_during_long_operations_on_tables() {
    let monotonic_time = || {
        CLOCK_READS.set(CLOCK_READS.get() + 1);
        Duration::ZERO
    };
    let checks = |work: &str| {
        let runner = &mut ProgramRunner::new(Clocks { monotonic_time, cpu_time: Default::default }, 0);
        let source = format!("local t = {{}} for i = 1, 4000 do t[i] = i end {work}");
        CLOCK_READS.set(0);
        eval(runner, &mut Client::new(1), "EVAL", &source, NOW);
        CLOCK_READS.get()
    };
    for (work, min_checks) in
        [("table.insert(t, 1, 0)", 100), ("table.remove(t, 1)", 100), ("t[1] = t return t", 3_000)]
    {
        assert!(checks(work) >= checks("") + min_checks, "{work}");
    }
}

#[test]
fn table_is_rejected_only_if_its_keys_collide() {
    let (runner, client) = (&mut runner(), &mut Client::new(1));
    for (key, count, collides) in [
        ("i * 4095", 3_000, true),
        ("1 + i * 2 ^ -52", 3_000, true),
        ("i * 1000", 16_000, false),
        ("i * 86400000", 4_000, false),
        ("i + 0.5", 16_000, false),
        ("'user:' .. i", 8_000, false),
    ] {
        let source = format!("local t = {{}} pcall(function() for i = 1, {count} do t[{key}] = 1 end end) return 1");
        let reply = eval(runner, client, "EVAL", &source, NOW);
        let expected = if collides { "-UNSUPPORTED scripts cannot use a table with so many keys" } else { ":1" };
        assert!(reply.starts_with(expected), "{key}: {reply}");
    }
}

#[test]
fn command_with_too_many_arguments_is_rejected() {
    let source = "local function f(n, ...) if n == 0 then return redis.pcall('GET', ...) end \
                  return f(n - 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, ...) end return f(500)";
    let reply = eval(&mut runner(), &mut Client::new(1), "EVAL", source, NOW);
    assert!(reply.starts_with("-UNSUPPORTED scripts cannot use more than 4096 elements"), "{reply}");
}

#[test]
fn script_cannot_outlast_its_time() {
    let time = || Duration::from_micros(100) * CLOCK_READS.replace(CLOCK_READS.get() + 1);
    for source in [
        "while true do end",
        "while true do pcall(function() while true do end end) end",
        "local function f() while true do xpcall(f, f) end end f()",
        "while true do pcall(table.sort, {3, 2, 1}, function() while true do end end) end",
    ] {
        CLOCK_READS.set(0);
        let runner = &mut ProgramRunner::new(Clocks { monotonic_time: time, cpu_time: time }, 0);
        let reply = eval(runner, &mut Client::new(1), "EVAL", source, NOW);
        assert!(reply.starts_with("-UNSUPPORTED") && CLOCK_READS.get() < 100, "{source}: {reply}");
    }
}

#[test]
fn descheduled_script_is_not_stopped() {
    thread_local! {
        static CPU_READS: Cell<u32> = const { Cell::new(0) };
    }
    let monotonic_time = || Duration::from_secs(1) * (CLOCK_READS.replace(CLOCK_READS.get() + 1) / 100);
    let cpu_time = || Duration::from_micros(1) * CPU_READS.replace(CPU_READS.get() + 1);
    let runner = &mut ProgramRunner::new(Clocks { monotonic_time, cpu_time }, 0);
    assert_eq!(eval(runner, &mut Client::new(1), "EVAL", "for i = 1, 128000 do end return 1", NOW), ":1");
    assert!(CLOCK_READS.get() >= 1_000 && CPU_READS.get() < 50, "{} reads of the CPU time", CPU_READS.get());
}
