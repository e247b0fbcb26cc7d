//! Tests of scripts that need no node. The clocks stand still, so only the limit on instructions applies.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use sloop_wire::message::{EditResult, QuorumReport, ReadResult, Reply, Request, Sibling};
use sloop_wire::types::WallTime;

use crate::reply::put_bulks;
use crate::{Args, Client, Clocks, Command, CommandId, Error, ProgramRunner};

const NOW: WallTime = WallTime(1_800_000_000_000);

fn runner() -> ProgramRunner {
    ProgramRunner::new(Clocks { monotonic_time: Default::default, cpu_time: Default::default })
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
fn number_is_the_message_of_an_error() {
    assert_eq!(eval(&mut runner(), &mut Client::new(1), "EVAL", "error(120 / 60)", NOW), "-ERR 2");
}
