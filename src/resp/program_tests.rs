//! Runs programs on a key without an expiry.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::{Change, Edit, EditResult, Program, ProgramEffect, Reply, Request};
use sloop_wire::types::{Value, WallTime};

use crate::reply::put_bulks;
use crate::{Args, Client, Clocks, Command, CommandId, Database, Error, ProgramRunner, Protocol};

thread_local! {
    /// A clock that only requests advance, by the time that copying their value takes.
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn program(client: &mut Client, command: &[&str]) -> Result<Program, Error> {
    let mut encoded = BytesMut::new();
    put_bulks(&mut encoded, command.iter());
    let args = Args::parse(&encoded).unwrap();
    let request = match client.command(CommandId::of(&args), args.clone(), WallTime(0))? {
        Command::Key(request, _) => request,
        Command::Query(get, _) => Request::Edit(client.program(get.key().unwrap().clone(), ProgramEffect::Read, args)),
        other => panic!("{other:?} is no program"),
    };
    Ok(request.program().unwrap().clone())
}

/// Returns the reply to a command, with spaces for line breaks.
fn run(client: &mut Client, stored: &mut Option<Value>, command: &[&str]) -> String {
    run_on(&mut runner(), client, stored, command)
}

fn runner() -> ProgramRunner {
    ProgramRunner::new(Clocks { monotonic_time: Default::default, cpu_time: Default::default }, 0)
}

fn run_on(runner: &mut ProgramRunner, client: &mut Client, stored: &mut Option<Value>, command: &[&str]) -> String {
    let program = match program(client, command) {
        Ok(program) => program,
        Err(error) => return format!("-{error}"),
    };
    let output = runner.run(&program, WallTime(0), &mut |request| {
        let previous = stored.clone();
        NOW.set(NOW.get() + Duration::from_nanos(previous.as_ref().map_or(0, Value::len) as u64 / 4));
        if let Request::Edit(Edit { change: Change::Set { .. } | Change::Delete, .. }) = request {
            *stored = request.value().cloned();
        }
        Ok(Reply::Edit(EditResult { previous, ..EditResult::default() }))
    });
    String::from_utf8_lossy(output.unwrap_or_else(Some).unwrap().as_bytes()).trim_end().replace("\r\n", " ")
}

#[test]
fn programs_match_golden_bytes() {
    for (protocol, db, tag) in [(Protocol::Resp2, 0, 0x20), (Protocol::Resp3, 15, 0x3f)] {
        let client = &mut Client::new(1);
        (client.protocol, client.db) = (protocol, Database::new(db).unwrap());
        let golden = Bytes::from([&[tag][..], b"*3\r\n$4\r\nHDEL\r\n$1\r\nk\r\n$1\r\nf\r\n"].concat());
        assert_eq!(program(client, &["HDEL", "k", "f"]).unwrap().code, golden);
        assert_eq!(run(client, &mut None, &["HDEL", "k", "f"]), ":0");
    }
}

#[test]
fn script_can_select_only_its_own_database() {
    let client = &mut Client::new(1);
    client.db = Database::new(3).unwrap();
    for (db, expected) in [("3", "+OK"), ("0", "-UNSUPPORTED a script can select only"), ("16", "-ERR DB index")] {
        let reply = run(client, &mut None, &["EVAL", "return redis.pcall('SELECT', ARGV[1])", "1", "k", db]);
        assert!(reply.starts_with(expected), "{reply}");
    }
}

#[test]
fn failed_write_leaves_a_sorted_set_alone() {
    let (client, stored) = (&mut Client::new(1), &mut None);
    let members: Vec<_> = (0..1_024).map(|member| member.to_string()).collect();
    let fill: Vec<_> = ["ZADD", "k"].into_iter().chain(members.iter().flat_map(|member| ["inf", member])).collect();
    assert_eq!(run(client, stored, &fill), ":1024");
    let full = stored.clone();
    for (command, expected) in [
        (&["ZADD", "k", "1", "0", "1", &"x".repeat(MAX_VALUE_BYTES)][..], "-UNSUPPORTED the value has "),
        (&["ZADD", "k", "1", "0", "nan", "1"], "-ERR value is not a valid float"),
        (&["ZADD", "k", "0x10", "0"], "-UNSUPPORTED "),
        (&["ZINCRBY", "k", "-inf", "0"], "-ERR resulting score is not a number"),
        (&["APPEND", "k", "a"], "-WRONGTYPE "),
        (&["EVAL", "return redis.pcall('ZRANGE', KEYS[1], '-', '+', 'BYLEX').err", "1", "k"], "-UNSUPPORTED "),
        (&["EVAL", "return redis.call('ZRANK', KEYS[1], 'new', 'WITHSCORE') == false", "1", "k"], ":1"),
    ] {
        let reply = run(client, stored, command);
        assert!(reply.starts_with(expected) && *stored == full, "{command:?}: {reply}");
    }
}

#[test]
fn values_and_replies_are_limited() {
    let (client, stored) = (&mut Client::new(1), &mut None);
    assert!(run(client, stored, &["SETRANGE", "k", "500000000", "a"]).contains("but the limit is"));
    assert_eq!(run(client, stored, &["ZADD", "k", "1.2345678e300", &"a".repeat(MAX_VALUE_BYTES - 22)]), ":1");
    assert!(run(client, stored, &["ZADD", "k", "1", ""]).contains("but the limit is"));
    assert!(run(client, stored, &["ZPOPMIN", "k"]).contains("the reply would be larger") && stored.is_some());
}

/// Runs commands on a new key. Each must get a reply that starts like the expected one.
fn check(commands: &[(&str, &str)]) {
    let (client, stored) = (&mut Client::new(1), &mut None);
    for (command, expected) in commands {
        let reply = run(client, stored, &Vec::from_iter(command.split(' ')));
        assert!(reply.starts_with(expected), "{command}: {reply}");
    }
}

#[test]
fn list_changes_at_both_ends_and_in_the_middle() {
    check(&[
        ("RPUSHX k a", ":0"),
        ("LPUSH k b a", ":2"),
        ("RPUSH k c a", ":4"),
        ("LMOVE k k RIGHT LEFT", "$1 a"),
        ("LINSERT k AFTER b x", ":5"),
        ("LSET k -1 a", "+OK"),
        ("LPOS k a RANK -1 COUNT 0", "*3 :4 :1 :0"),
        ("LREM k -2 a", ":2"),
        ("SORT k ALPHA DESC LIMIT 0 2", "*2 $1 x $1 b"),
        ("LMPOP 1 k RIGHT COUNT 2", "*2 $1 k *2 $1 x $1 b"),
        ("SADD k a", "-WRONGTYPE"),
        ("LTRIM k 1 -1", "+OK"),
        ("SADD k 10 9 -1 9", ":3"),
        ("SMEMBERS k", "*3 $2 -1 $1 9 $2 10"),
    ]);
}

#[test]
fn second_key_and_excess_are_rejected() {
    let too_many = format!("SADD k{}", " a".repeat(250_001));
    let keys = ["LMOVE k b LEFT LEFT", "RPOPLPUSH k b", "LMPOP 2 k b LEFT", "SMOVE k b a", "SDIFF k k", "SORT k GET b"];
    for command in keys.into_iter().chain(["SINTERCARD 2 k b", "SRANDMEMBER k -9223372036854775807", &too_many]) {
        check(&[("SADD k a", ":1"), (command, "-UNSUPPORTED "), ("SCARD k", ":1")]);
    }
}

#[test]
fn random_members_vary_and_are_popped_once() {
    let (runner, client, stored) = (&mut runner(), &mut Client::new(1), &mut None);
    let mut run = |command: &str| run_on(runner, client, stored, &Vec::from_iter(command.split(' ')));
    assert_eq!(run("SADD k a b c d"), ":4");
    assert_eq!(BTreeSet::from_iter((0..100).map(|_| run("SRANDMEMBER k"))).len(), 4);
    assert_eq!(BTreeSet::from_iter((0..300).map(|_| run("SRANDMEMBER k 2"))).len(), 12);
    assert_eq!(BTreeSet::from_iter((0..300).map(|_| run("SRANDMEMBER k -2"))).len(), 16);
    assert_eq!(BTreeSet::from_iter((0..4).map(|_| run("SPOP k"))).len(), 4);
    assert_eq!(run("SPOP k"), "$-1");
}

#[test]
fn commands_of_a_script_have_a_time_limit_of_their_own() {
    let time = || NOW.get();
    let runner = &mut ProgramRunner::new(Clocks { monotonic_time: time, cpu_time: time }, 0);
    let (client, stored) = (&mut Client::new(1), &mut None);
    assert_eq!(run(client, stored, &["RPUSH", "k", &"x".repeat(MAX_VALUE_BYTES - 1_000)]), ":1");
    let source = "for i = 1, ARGV[1] do redis.call('LPUSH', KEYS[1], i) end return redis.call('LLEN', KEYS[1])";
    assert_eq!(run_on(runner, client, stored, &["EVAL", source, "1", "k", "10"]), ":11");
    assert_eq!(runner.exceeded_limit(), None);
    let reply = run_on(runner, client, stored, &["EVAL", source, "1", "k", "100"]);
    assert!(reply.starts_with("-UNSUPPORTED the script was stopped"), "{reply}");
}
