//! Runs programs on a key without an expiry.

use bytes::{Bytes, BytesMut};
use sloop_wire::limits::MAX_VALUE_BYTES;
use sloop_wire::message::{Change, Edit, EditResult, Program, Reply, Request};
use sloop_wire::types::{Value, WallTime};

use crate::reply::put_bulks;
use crate::{Args, Client, Clocks, Command, CommandId, Database, Error, ProgramRunner, Protocol};

fn program(client: &mut Client, command: &[&str]) -> Result<Program, Error> {
    let mut encoded = BytesMut::new();
    put_bulks(&mut encoded, command.iter());
    let args = Args::parse(&encoded).unwrap();
    let Command::Key(request, _) = client.command(CommandId::of(&args), args, WallTime(0))? else { panic!("no edit") };
    Ok(request.program().unwrap().clone())
}

/// Returns the reply to a command, with spaces for line breaks.
fn run(client: &mut Client, stored: &mut Option<Value>, command: &[&str]) -> String {
    let mut runner = ProgramRunner::new(Clocks { monotonic_time: Default::default, cpu_time: Default::default });
    let output = runner.run(&program(client, command).unwrap(), WallTime(0), &mut |request| {
        let previous = stored.clone();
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
        (&["ZADD", "k", "1", "0", "1", "new"][..], "-UNSUPPORTED a sorted set can have at most 1024 members"),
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
