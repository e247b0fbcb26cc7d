//! Optimistic transactions with WATCH.

use crate::redis::{RedisClient, start};

/// The reply to an EXEC whose key has changed, in RESP2.
const CONFLICT: &str = "*-1";

#[test]
fn transaction_runs_unless_another_client_has_written_its_key() {
    let (node, mut client) = start();
    let mut other = RedisClient::connect(node.redis());
    let cases: [(&str, &[&str], bool); 9] = [
        ("DEL k", &[], true),
        ("DEL k", &["WATCH k", "DEL k", "UNWATCH", "SET other 1"], true),
        ("DEL k", &["SET k 1", "DEL k"], false),
        ("SET k 1", &["GET k", "SET k 2 NX"], true),
        ("SET k 1", &["SET k 1"], false),
        ("SET k 1", &["EXPIRE k 1000"], false),
        ("SET k 1", &["PEXPIREAT k 1"], false),
        ("SET k 1", &["FLUSHDB"], false),
        ("HSET k a 1", &["HSET k b 2"], false),
    ];
    for (before, between, runs) in cases {
        client.call(before);
        client.check(&[("WATCH k", "OK")]);
        other.pipeline(between);
        client.check(&[
            ("WATCH k k", "OK"),
            ("MULTI", "OK"),
            ("SET k mine", "QUEUED"),
            ("EXEC", if runs { "[OK]" } else { CONFLICT }),
        ]);
        assert_eq!(other.call("GET k") == "mine", runs, "{before}, {between:?}");
    }
}

#[test]
fn watch_lasts_until_the_transaction_ends() {
    let (_node, mut client) = start();
    let cases: [(&[&str], &str); 7] = [
        (&["MULTI"], CONFLICT),
        (&["MULTI", "UNWATCH"], CONFLICT),
        (&["EXEC", "DISCARD", "RESET", "MULTI"], CONFLICT),
        (&["SELECT 1", "MULTI", "SELECT 0"], CONFLICT),
        (&["UNWATCH", "MULTI"], "[OK]"),
        (&["MULTI", "DISCARD", "MULTI"], "[OK]"),
        (&["MULTI", "EXEC", "MULTI", "WATCH k"], "[OK]"),
    ];
    for (commands, reply) in cases {
        client.check(&[("SELECT 0", "OK"), ("WATCH k", "OK"), ("SET k 1", "OK")]);
        client.pipeline(commands);
        client.check(&[("SET k 2", "QUEUED"), ("EXEC", reply)]);
    }
}

#[test]
fn conflict_skips_even_the_commands_without_keys() {
    let (_node, mut client) = start();
    client.call("HELLO 3");
    let replies = client.pipeline(["WATCH k", "SET k 1", "MULTI", "SELECT 1", "EXEC", "GET k"]);
    assert_eq!(replies[4..], ["_", "1"]);
    assert_eq!(client.pipeline(["WATCH k", "MULTI", "EXEC"])[2], "[]");
    assert_eq!(client.pipeline(["WATCH k", "MULTI", "GET k", "PING", "MGET k k", "EXEC"])[5], "[1 PONG [1 1]]");
}

#[test]
fn transaction_can_use_only_the_key_that_it_watches() {
    let (_node, mut client) = start();
    let cases: [&[&str]; 7] = [
        &["SET other 1"],
        &["GET other"],
        &["DEL k other"],
        &["SELECT 1", "SET k 1"],
        &["EVAL return 1 other"],
        &["RENAME k other"],
        &["FLUSHDB"],
    ];
    for commands in cases {
        client.check(&[("WATCH k", "OK"), ("MULTI", "OK"), ("SET k 1", "QUEUED")]);
        let replies = client.pipeline(commands);
        assert!(replies[commands.len() - 1].starts_with("-UNSUPPORTED "), "{commands:?}: {replies:?}");
        client.check(&[("EXEC", "-EXECABORT .."), ("EXISTS k other", ":0")]);
    }
    client.check(&[
        ("WATCH k", "OK"),
        ("WATCH other", "-UNSUPPORTED .."),
        ("MULTI", "OK"),
        ("SET k 1", "QUEUED"),
        ("EXEC", "-EXECABORT .."),
    ]);
}

/// A client would take a connection that is closed in the middle of the reply for a conflict, and append again.
#[test]
fn oversized_reply_fails_a_committed_transaction_loudly() {
    let (_node, mut client) = start();
    client.call(&format!("SET k {}", "v".repeat(100_000)));
    client.pipeline(["WATCH k", "MULTI", "APPEND k y"].into_iter().chain(["GET k"; 20]));
    client.call(&format!("MGET{}", " k".repeat(400)));
    let reply = client.call("EXEC");
    assert!(reply.starts_with("-UNCERTAIN ") || reply.starts_with("[:100001 "), "{reply:.80}");
    client.check(&[("STRLEN k", ":100001")]);
}
