//! The Redis port: tokens, TLS and connection limits.

use std::fs;

use rustix::process::Signal;

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, TestNode, eventually};
use crate::redis::RedisClient;
use crate::tls::{Certificates, as_strs};

const NO_AUTH: &str = "-NOAUTH Authentication required.";
const WRONG_PASSWORD: &str = "-WRONGPASS invalid username-password pair or user is disabled.";

fn start(builder: &NodeBuilder, flags: &[&str]) -> TestNode {
    builder.start_with(&[&["--cores", "1", "--memory", "96MiB", "--redis", "127.0.0.1:0"], flags].concat())
}

#[test]
fn commands_need_a_valid_token() {
    let node = start(&NodeBuilder::new(), &["--token", "sesame"]);
    let large = format!("SET large {}", "x".repeat(100_000));
    RedisClient::connect(node.redis()).check(&[
        ("CLIENT SETINFO lib-name test", NO_AUTH),
        ("PING", NO_AUTH),
        ("SELECT 1", NO_AUTH),
        (&format!("SET k {}", "x".repeat(2_000)), NO_AUTH),
        ("GET", "-ERR wrong number of arguments for 'get' command"),
        ("HELLO 4 AUTH default sesame", "-NOPROTO unsupported protocol version"),
        ("AUTH Sesame", WRONG_PASSWORD),
        ("AUTH nobody sesame", WRONG_PASSWORD),
        ("AUTH sesame", "OK"),
        ("EXISTS k", ":0"),
        (&large, "OK"),
        ("STRLEN large", ":100000"),
    ]);
    node.wait_for_log("authentication failed: wrong token");

    let mut client = RedisClient::connect(node.redis());
    assert!(client.call("HELLO 3").starts_with("-NOAUTH HELLO must be called"));
    assert!(client.call("HELLO 3 AUTH default sesame").contains(" proto :3 "));
}

#[test]
fn node_without_tokens_reports_needless_password() {
    let node = start(&NodeBuilder::new(), &[]);
    RedisClient::connect(node.redis()).check(&[
        ("AUTH sesame", "-ERR AUTH <password> called without any password configured.."),
        ("AUTH default sesame", "OK"),
        ("GET k", "nil"),
    ]);
}

#[test]
fn unauthenticated_clients_have_limits() {
    let node = start(&NodeBuilder::new(), &["--token", "sesame"]);
    let mut client = RedisClient::connect(node.redis());
    assert!(client.call(&format!("AUTH {}", "x".repeat(20_000))).starts_with("-ERR Protocol error: "));
    assert!(client.is_closed());

    let mut client = RedisClient::connect(node.redis());
    client.check(&[("PING", NO_AUTH); 257]);
    assert!(client.is_closed());

    let mut client = RedisClient::connect(node.redis());
    assert_eq!(client.call("QUIT"), "OK");
    assert!(client.is_closed());
}

#[test]
fn token_owns_one_database_until_revoked() {
    let builder = NodeBuilder::new();
    let acl = builder.data_dir().with_extension("acl");
    let add = |name, rights| {
        let add = ["token", "add", name, "--rights", rights, "--prefix", "=db3/", "--file"];
        format!("AUTH {name} {}", sloop(&add).arg(&acl).run().ok().trim_end())
    };
    let auth_reports = add("reports", "read");
    let without_shop = fs::read(&acl).unwrap();
    let auth_shop = add("shop", "read,write");
    let node = start(&builder, &["--acl-file", acl.to_str().unwrap()]);
    let (mut shop, mut reports) = (RedisClient::connect(node.redis()), RedisClient::connect(node.redis()));

    shop.check(&[(&auth_shop, "OK"), ("SELECT 3", "OK"), ("SET k v", "OK"), ("SELECT 4", "OK")]);
    for command in ["GET k", "SET k v", "INCR k", "MGET a b", "KEYS *", "SCAN 0", "DBSIZE", "FLUSHDB"] {
        let reply = shop.call(command);
        assert!(reply.starts_with("-NOPERM ") && reply.contains("=db3/"), "{command}: {reply}");
    }
    assert!(shop.eval("return 1").ends_with("permission \"script\""));
    shop.check(&[("MULTI", "OK"), ("SCRIPT LOAD x", "-NOPERM .."), ("EXEC", "-EXECABORT ..")]);
    reports.check(&[(&auth_reports, "OK"), ("SELECT 3", "OK")]);
    for command in ["DEL k", "EXPIRE k 0", "GETDEL k", "HSET k f v", "RENAME k l", "FLUSHDB"] {
        assert!(reports.call(command).starts_with("-NOPERM "), "{command}");
    }

    fs::write(&acl, without_shop).unwrap();
    node.signal(Signal::HUP);
    assert!(shop.is_closed());
    assert_eq!(RedisClient::connect(node.redis()).call(&auth_shop), WRONG_PASSWORD);
    assert_eq!(reports.call("EXISTS k"), ":1");
}

#[test]
fn one_port_serves_tls_and_plaintext() {
    let certificates = Certificates::new(&["n1"]);
    let node = start(&NodeBuilder::new(), &as_strs(&certificates.flags("n1")));
    let mut idle = RedisClient::connect(node.redis());

    let mut encrypted = RedisClient::new(certificates.connect(node.redis()));
    encrypted.check(&[("SET k v", "OK"), ("STRLEN k", ":1")]);

    assert_eq!(idle.call("EXISTS k"), ":1");
}

#[test]
fn tls_required_rejects_plaintext() {
    let certificates = Certificates::new(&["n1"]);
    let flags = certificates.flags("n1");
    let node = start(&NodeBuilder::new(), &[as_strs(&flags), vec!["--tls-required", "--token", "sesame"]].concat());
    let mut plain = RedisClient::connect(node.redis());
    assert_eq!(
        plain.call("AUTH sesame"),
        "-UNSUPPORTED this node accepts only TLS, so use a rediss:// URL: see docs/redis.md"
    );
    assert!(plain.is_closed());

    // The TLS session holds most of this pipeline when the worker takes over.
    let set = format!("SET k {}", "x".repeat(5_000));
    let mut encrypted = RedisClient::new(certificates.connect(node.redis()));
    encrypted.check(&[("PING", NO_AUTH), ("AUTH sesame", "OK"), (&set, "OK"), ("STRLEN k", ":5000")]);
}

#[test]
fn max_connections_covers_both_protocols() {
    let node = start(&NodeBuilder::new(), &["--max-connections", "1"]);
    let mut first = RedisClient::connect(node.redis());
    assert_eq!(first.call("PING"), "PONG");

    let mut second = RedisClient::connect(node.redis());
    assert_eq!(second.reply(), "-ERR max number of clients reached");
    assert!(second.is_closed());
    assert!(node.run(&["get", "k", "--deadline", "200ms"]).error().contains("connections"));

    drop(first);
    eventually("the slot is free", || RedisClient::connect(node.redis()).call("PING") == "PONG");
}

#[test]
fn other_ports_redirect_redis_clients() {
    let node = start(&NodeBuilder::new(), &[]);
    for address in [node.addr, node.http] {
        assert!(
            RedisClient::connect(address).call("PING").starts_with("-UNSUPPORTED this is not sloop's Redis port"),
            "{address}"
        );
    }
}
