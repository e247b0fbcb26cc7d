//! What Redis would do and sloop will not: the reply is never an `ERR`, and is counted once.

use crate::command::{Run, sloop};
use crate::harness::TestNode;
use crate::redis::{RedisClient, start};

const REJECTED: &str = "sloop_redis_rejected_total";

fn rejected(node: &TestNode, command: &str) -> f64 {
    node.metrics().sum_where(REJECTED, &format!("command=\"{command}\""))
}

#[test]
fn missing_commands_and_limits_are_rejected_and_counted() {
    let (node, mut client) = start();
    assert_eq!(client.call("HSET h f 1"), ":1");
    let long = "k".repeat(1_100);
    let cases = [
        ("SINTER k a", "sinter"),
        ("BLPOP k 0", "blpop"),
        ("LMOVE k a LEFT LEFT", "lmove"),
        ("ZUNIONSTORE k 1 a", "zunionstore"),
        ("OBJECT ENCODING k", "object"),
        ("FUNCTION LOAD x", "function"),
        ("MSETNX a 1 b 2", "msetnx"),
        (&format!("HSET h new {}", "x".repeat(10 << 20)), "hset"),
        (&format!("GET {long}"), "get"),
        (&format!("MGET a {long}"), "mget"),
        (&format!("KEYS {long}{long}"), "keys"),
        (&format!("HSCAN h 0 MATCH {long}{long}"), "hscan"),
        (&format!("DEL{}", " a".repeat(100_001)), "del"),
    ];
    for (command, label) in cases {
        client.check(&[("EXISTS k", ":0"), (command, "-UNSUPPORTED .."), ("PING", "PONG")]);
        assert_eq!(rejected(&node, label), 1.0, "{label}");
    }
    client.check(&[
        ("DELEX k", "-ERR unknown command 'DELEX'.."),
        ("CLIENT MAINT_NOTIFICATIONS ON", "-ERR unknown command 'CLIENT MAINT_NOTIFICATIONS'.."),
        ("GET", "-ERR wrong number .."),
        ("INCR h", "-WRONGTYPE .."),
        ("SCAN -1", "[0 []]"),
    ]);
    assert_eq!([rejected(&node, "unknown"), rejected(&node, "client")], [1.0; 2]);
    assert_eq!(node.metric(REJECTED), cases.len() as f64 + 2.0);
}

#[test]
fn commands_on_one_key_work_or_are_rejected() {
    let (_node, mut client) = start();
    for (command, redis_reply) in [("ZADD k 1 a", ":1"), ("ZCOUNT k 0 inf", ":1"), ("INCRBYFLOAT f 0.5", "0.5")] {
        let reply = client.call(command);
        assert!(reply == redis_reply || reply.starts_with("-UNSUPPORTED "), "{command}: {reply}");
    }
}

#[test]
fn rejections_in_scripts_are_counted() {
    let (node, mut client) = start();
    let sources = [
        "return redis.call('PFADD', KEYS[1], 'a')",
        "return redis.pcall('GET', 'other')",
        "return cmsgpack.pack(1)",
        "while true do end",
    ];
    for source in sources {
        let reply = client.eval(source);
        assert!(reply.starts_with("-UNSUPPORTED "), "{source}: {reply}");
    }
    assert!(client.eval("error('no')").starts_with("-ERR "));
    assert_eq!([rejected(&node, "eval"), node.metric(REJECTED)], [sources.len() as f64; 2]);
    node.wait_for_log("cmsgpack");
}

#[test]
fn rejections_in_transactions_are_counted_once() {
    let (node, mut client) = start();
    for (first, second, label) in [("SET k 1", "PFADD s a", "pfadd"), ("SET k 1", "RENAME k a", "rename")] {
        client.check(&[("MULTI", "OK"), (first, "QUEUED"), (second, "-UNSUPPORTED .."), ("EXEC", "-EXECABORT ..")]);
        assert_eq!(rejected(&node, label), 1.0);
    }
    let large = format!("DEL{}", " k".repeat(100_001));
    client.check(&[("MULTI", "OK"), (&large, "QUEUED"), ("EXEC", "-EXECABORT ..")]);
    client.check(&[
        ("MULTI", "OK"),
        ("GET k", "QUEUED"),
        ("EVAL cmsgpack.pack(1) 1 k", "QUEUED"),
        ("EXEC", "-EXECABORT .."),
    ]);
    assert_eq!([rejected(&node, "exec"), node.metric(REJECTED)], [2.0, 4.0]);
}

/// Runs a transaction, and returns the reply to its EXEC.
fn exec(client: &mut RedisClient, commands: &[&str]) -> String {
    client.pipeline([&["MULTI"], commands, &["EXEC"]].concat()).pop().unwrap()
}

#[test]
fn limit_fails_the_whole_transaction() {
    let (_node, mut client) = start();
    // Neither has room for another entry.
    let filler = "x".repeat((10 << 20) - 34);
    let (full_set, full_hash) = (format!("ZADD k 0 {filler}x"), format!("HSET k {filler} v"));
    let set = "ZADD k 0 a";
    let long = "x".repeat(3_000);
    let cases: [(&str, &[&str]); 15] = [
        (&full_set, &["ZADD k 0 new", "ZCARD k"]),
        (set, &["ZADD k 0x10 0"]),
        (set, &["ZRANGE k - + BYLEX"]),
        (set, &[&format!("ZMSCORE k{}", " a".repeat(250_001))]),
        (&full_set, &["EVAL pcall(redis.pcall,'ZADD',KEYS[1],0,'new') 1 k"]),
        (&full_hash, &["HINCRBY k new 1", "HLEN k"]),
        ("HSET k f v", &[&format!("HSCAN k 0 MATCH {long}")]),
        ("SET k 1", &["SETRANGE k 20000000 a"]),
        ("SET k 1", &["SETRANGE k 1000000 a", &format!("EXISTS{}", " k".repeat(70))]),
        ("SET k 1", &["INCRBYFLOAT k 1e22"]),
        ("SET k 1", &["EVAL repeat\tuntil(false) 1 k"]),
        ("SET k 1", &["EVAL return 2 k other"]),
        ("SET k 1", &[&format!("EVAL --{} 1 k", long.repeat(6))]),
        ("SET k 1", &[&format!("GET {long}")]),
        ("SET k 1", &["MSETNX a 1 b 2"]),
    ];
    for (index, (setup, commands)) in cases.into_iter().enumerate() {
        client.pipeline(["DEL k", setup]);
        let reply = exec(&mut client, &[&["EXPIRE k 1000"], commands].concat());
        assert!(reply.starts_with("-EXECABORT "), "case {index}: {reply}");
        assert_eq!(client.call("TTL k"), ":-1", "case {index}");
    }
}

#[test]
fn failed_transaction_says_whether_it_has_written_other_keys() {
    let (_node, mut client) = start();
    let too_long = "SETRANGE k 20000000 a";
    assert!(exec(&mut client, &["GET other", too_long]).starts_with("-EXECABORT "));
    let reply = exec(&mut client, &["SET k 1", too_long, "SET other 1"]);
    assert!(reply.starts_with("-UNCERTAIN ") && reply.contains("but the limit is"), "{reply}");
    assert_eq!(client.call("MGET k other"), "[nil 1]");
}

#[test]
fn scan_matches_long_fields() {
    let (_node, mut client) = start();
    let set = format!("HSET k {} v", "f".repeat(3_000));
    assert_eq!(exec(&mut client, &[&set, "HSCAN k 0 MATCH *g"]), "[:1 [0 []]]");
}

#[test]
fn errors_that_redis_gives_too_stay_in_the_array() {
    let (_node, mut client) = start();
    let reply =
        exec(&mut client, &["SET k a", "INCR k", "HSET k f v", "EVAL error('no') 1 k", "SET k b EX x", "GET k"]);
    assert!(reply.starts_with("[OK -ERR ") && reply.contains("-WRONGTYPE ") && reply.ends_with(" a]"), "{reply}");
}

#[test]
fn input_that_only_redis_accepts_is_rejected() {
    let (node, _) = start();
    for input in ["*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$20000000\r\n", "INCR k\r\n", "*0\r\nSET k \"a b\"\r\n"] {
        let mut client = RedisClient::connect(node.redis());
        client.write(input.as_bytes());
        assert!(client.reply().starts_with("-UNSUPPORTED ") && client.is_closed(), "{input:?}");
    }
    assert_eq!(node.metric(REJECTED), 3.0);
}

#[test]
fn transaction_does_not_run_after_a_rejected_watch() {
    let (node, mut client) = start();
    let cases: [(&[&str], bool); 7] = [
        (&["MULTI"], false),
        (&["MULTI", "UNWATCH"], false),
        (&["EXEC", "DISCARD", "MULTI"], false),
        (&["UNWATCH", "MULTI"], true),
        (&["MULTI", "DISCARD", "MULTI"], true),
        (&["MULTI", "EXEC", "MULTI"], true),
        (&["MULTI", "WATCH k", "DISCARD", "MULTI"], true),
    ];
    for (commands, runs) in cases {
        client.check(&[("SET k 1", "OK"), ("WATCH k other", "-UNSUPPORTED .."), ("SET k 2", "OK")]);
        client.pipeline(commands);
        let (reply, value) = if runs { ("[OK]", "3") } else { ("-EXECABORT ..", "2") };
        client.check(&[("SET k 3", "QUEUED"), ("EXEC", reply), ("GET k", value)]);
    }
    assert_eq!([rejected(&node, "watch"), node.metric(REJECTED)], [7.0; 2]);
}

#[test]
fn command_line_names_the_protocol_of_a_wrong_port() {
    let (node, _) = start();
    for (address, protocol) in [(node.redis(), "speaks the Redis protocol"), (node.http, "speaks HTTP")] {
        for command in [&["get", "k"][..], &["bench"]] {
            let finished = sloop(&[command, &["--addr", &address.to_string()]].concat()).run();
            assert!(finished.expect_error(5, protocol).stderr.contains("--addr needs the port"));
        }
    }
}
