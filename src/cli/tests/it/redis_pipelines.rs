//! Redis pipelines on one key: the commands share rounds of Paxos, but each behaves as it would alone.

use crate::command::{Run, sloop};
use crate::harness::NodeBuilder;
use crate::redis::{RedisClient, start};

/// Returns an EVAL on the key `k`.
fn eval(source: &str) -> String {
    format!("EVAL {} 1 k", source.replace(' ', "\t"))
}

#[test]
fn commands_share_rounds() {
    const REPEATS: usize = 600;
    let (node, mut client) = start();
    let (script, set) = (eval("return redis.call('INCR', KEYS[1])"), format!("SET k {}", "v".repeat(200)));
    let large_set = format!("SET k {}", "v".repeat(20_000));
    let cases: [(&[&str], &str); 8] = [
        (&[&large_set], "OK"),
        (&["INCR k"], ":600"),
        (&["INCR a", "INCR b", "PING", "INCR k"], ":600"),
        (&[&script], ":600"),
        (&[&set, "GET k", "STRLEN k"], ":200"),
        (&["HSET k field# value", "TTL k", "HGET k field#", "HLEN k"], ":600"),
        (&["ZADD k # member#", "EXPIRE k 1000", "EXISTS k", "ZCARD k"], ":600"),
        (&["MULTI", "INCR k", "EXPIRE k 1000", "EXEC"], "[:600 :1]"),
    ];
    for (commands, last_reply) in cases {
        client.call("DEL k");
        let before = node.metric("sloop_paxos_rounds_total");
        let numbered = |i: usize| commands.iter().map(move |command| command.replace('#', &i.to_string()));
        let replies = client.pipeline((0..REPEATS).flat_map(numbered));
        assert_eq!(replies.iter().find(|reply| reply.starts_with('-')), None, "{commands:?}");
        assert_eq!(replies.last().unwrap(), last_reply, "{commands:?}");
        let rounds = node.metric("sloop_paxos_rounds_total") - before;
        assert!(rounds < REPEATS as f64 / 4.0, "{commands:?} took {rounds} rounds");
    }
}

#[test]
fn failure_does_not_affect_other_commands() {
    let (_node, mut client) = start();
    let write_then = |rest: &str| eval(&format!("redis.call('INCRBY', KEYS[1], 100) {rest}"));
    let too_large = format!("HSET h large {}", "x".repeat(10 << 20));
    client.check(&[
        ("INCR k", ":1"),
        ("HSET k f v", "-WRONGTYPE .."),
        ("ZCARD k", "-WRONGTYPE .."),
        ("INCR k", ":2"),
        (&write_then("error('no')"), "-ERR .."),
        ("INCR k", ":3"),
        (&write_then("while true do end"), "-UNSUPPORTED .."),
        ("INCR k", ":4"),
        (&write_then("redis.call('GET', 'other')"), "-UNSUPPORTED .."),
        ("INCRBY k 9223372036854775807", "-ERR increment or decrement would overflow"),
        ("MULTI", "OK"),
        ("INCR k", "QUEUED"),
        (&write_then("while true do end"), "QUEUED"),
        ("EXEC", "-EXECABORT .."),
        ("GET k", "4"),
        ("HSET h first v", ":1"),
        (&too_large, "-UNSUPPORTED .."),
        ("HSET h second v", ":1"),
        ("HKEYS h", "[first second]"),
    ]);
}

#[test]
fn limits_apply_to_each_command() {
    let (_node, mut client) = start();
    // Together, these exceed the time that the scripts of an EXEC may take.
    let sum = eval("local n = 0 for i = 1, 100 do n = n + i end return redis.call('INCR', KEYS[1])");
    let replies = client.pipeline(vec![sum; 3_000]);
    assert_eq!(replies, Vec::from_iter((1..=3_000).map(|count| format!(":{count}"))));

    // These exceed the size of a reply, and of a request.
    let value = "v".repeat(1_000_000);
    assert_eq!(client.call(&format!("SET k {value}")), "OK");
    let replies = client.pipeline(["PERSIST k", "GET k", "GETRANGE k 0 -1", "GETEX k PERSIST"].repeat(25));
    assert!(replies.chunks(4).all(|replies| replies == [":0", &value, &value, &value]));
    assert_eq!(client.pipeline(vec![format!("SET k {value}"); 20]), ["OK"; 20]);
}

#[test]
fn forbidden_command_does_not_affect_other_commands() {
    let builder = NodeBuilder::new();
    let acl = builder.data_dir().with_extension("acl");
    let add = |name, rights| {
        let token = sloop(&["token", "add", name, "--rights", rights, "--file"]).arg(&acl).run().ok();
        format!("AUTH {name} {}", token.trim_end())
    };
    let (auth_reader, auth_writer) = (add("reader", "read"), add("writer", "write"));
    let node = builder.start_with(&["--redis", "127.0.0.1:0", "--acl-file", acl.to_str().unwrap()]);
    RedisClient::connect(node.redis()).check(&[
        (&auth_writer, "OK"),
        ("SET k 1", "OK"),
        ("GET k", "-NOPERM .."),
        ("STRLEN k", "-NOPERM .."),
        ("SET k 2 XX", "OK"),
        ("INCR k", "-NOPERM .."),
        ("SET k 3 NX", "nil"),
        (&auth_reader, "OK"),
        ("DEL k", "-NOPERM .."),
        ("GET k", "2"),
        ("SET k 4", "-NOPERM .."),
        ("STRLEN k", ":1"),
    ]);
}

#[test]
fn watch_notices_writes_that_cancel_out() {
    let (node, mut client) = start();
    client.check(&[("SET k 1", "OK"), ("WATCH k", "OK")]);
    RedisClient::connect(node.redis()).check(&[("INCR k", ":2"), ("DECR k", ":1")]);
    client.check(&[("MULTI", "OK"), ("INCR k", "QUEUED"), ("EXEC", "*-1")]);
}
