//! Linearizable keys through HTTP, the command line, the Redis protocol and backups, on three nodes.

use std::thread;

use super::test_cluster::TestCluster;
use crate::command::{Run, sloop};
use crate::http::assert_error;
use crate::redis::RedisClient;

#[test]
fn http_tells_refusals_from_unknown_outcomes() {
    let mut cluster = TestCluster::new(3, &[]);
    let put = |node, path, headers: &[(&str, &str)]| cluster.node(node).request("PUT", path, headers, b"ann");
    let absent = [("If-None-Match", "*")];
    let first = put(0, "/kv/=lock", &[absent[0], ("X-Sloop-Ttl", "300ms")]).ok()["revision"].as_u64().unwrap();
    let second = put(1, "/kv/=lock?wait=true", &absent).ok()["revision"].as_u64().unwrap();
    assert!(second > first);
    assert_error(&put(2, "/kv/=lock", &[("If-Match", &format!("\"{first}\""))]), 412, "nothing was written");
    assert_error(&put(2, "/kv/=lock?wait=true&deadline_ms=1000", &absent), 412, "the key has a value");

    // A revision is close to the cluster time in microseconds, as an operation number must be.
    let id = format!("ann:{second}");
    for node in 0..3 {
        let added = cluster.node(node).request("POST", "/kv/=n?add=5", &[("X-Sloop-Op-Id", &id)], b"").ok();
        assert!(added["sum"] == 5 && added["deduplicated"] == (node > 0), "{added}");
    }

    cluster.kill(1);
    assert_eq!(cluster.node(2).get("/kv/=lock").ok()["revision"], second);
    cluster.kill(2);
    assert_eq!(cluster.node(0).get("/kv/=lock?deadline_ms=300").status, 503);
    let failed = cluster.node(0).request("PUT", "/kv/=lock?deadline_ms=300", &[], b"bob");
    assert!(matches!(failed.status, 503 | 504), "{failed:?}");
    assert_eq!(failed.json()["mayHaveWritten"], failed.status == 504);

    // A write of an ordinary key that cannot reach its quorum is not stored.
    let nothing = "othing was written";
    let put = |path| cluster.node(0).request("PUT", path, &[], b"bob");
    let [missed, impossible] = ["/kv/k?deadline_ms=300", "/kv/k?w=9"].map(put);
    assert_error(&missed, 503, nothing);
    assert_error(&impossible, 400, nothing);
    assert!(missed.json()["mayHaveWritten"] == false && impossible.json()["mayHaveWritten"] == false);
    cluster.sloop(0, &["put", "k", "bob", "--deadline", "1s"]).expect_error(5, nothing);
    cluster.sloop(0, &["del", "k", "--quorum", "9"]).expect_error(5, nothing);
    sloop(&["put", "k", "bob", "--addr", "127.0.0.1:1"]).run().expect_error(5, nothing);

    cluster.start(1);
    cluster.start(2);
    let read = cluster.node(0).get("/kv/=lock?deadline_ms=30000").ok();
    assert!(failed.status == 504 || read["revision"] == second, "{failed:?} was applied");
}

#[test]
fn redis_races_have_one_winner_and_exact_sum() {
    let cluster = TestCluster::new(3, &["--redis", "127.0.0.1:0"]);
    let connect = |node: usize| RedisClient::connect(cluster.node(node).redis());
    let race = |mut client: RedisClient| {
        let replies = client.pipeline((0..20).flat_map(|n| [format!("SET lock{n} v NX PX 600000"), "INCR n".into()]));
        replies.iter().filter(|reply| *reply == "OK").count()
    };
    let winners: usize = thread::scope(|scope| {
        let racers = [0, 1, 2].map(connect).map(|client| scope.spawn(move || race(client)));
        racers.map(|racer| racer.join().unwrap()).iter().sum()
    });
    assert_eq!(winners, 20);
    assert_eq!(cluster.sloop(0, &["get", "=db0/n"]).ok(), "60");
    connect(1).check(&[
        ("DBSIZE", ":21"),
        ("KEYS n*", "[n]"),
        ("GETSET n 7", "60"),
        ("PEXPIRE n 600000", ":1"),
        ("PERSIST n", ":1"),
        ("GETDEL n", "7"),
        ("SET lock0 v PXAT 1", "OK"),
        ("DEL lock0 lock1", ":1"),
        ("FLUSHDB", "OK"),
        ("DBSIZE", ":0"),
    ]);
}

#[test]
fn redis_command_fails_without_a_majority() {
    let mut cluster = TestCluster::new(2, &["--redis", "127.0.0.1:0", "--partitions", "16"]);
    let mut client = RedisClient::connect(cluster.node(0).redis());
    client.check(&[("INCR n", ":1")]);
    cluster.kill(1);
    client.check(&[("GET n", "-TRYAGAIN ..")]);
}

#[test]
fn restore_gives_saved_values_higher_revisions() {
    let cluster = TestCluster::new(3, &["--partitions", "16"]);
    let revision = |node, args: &[&str]| cluster.sloop(node, args).ok().trim().parse::<u64>().unwrap();
    let saved = revision(0, &["put", "=leader", "ann", "--if-absent"]);
    cluster.sloop(1, &["add", "=count", "7"]).ok();
    let dir = cluster.path("backup");
    let dir = dir.to_str().unwrap();
    assert!(cluster.sloop(2, &["backup", "create", dir]).ok().contains("2 keys"));

    let changed = revision(1, &["put", "=leader", "bob", "--if-revision", &saved.to_string()]);
    cluster.sloop(2, &["del", "--prefix", "=c", "--yes", "--quorum", "2"]).ok();
    let output = cluster.sloop(0, &["backup", "restore", dir, "--yes"]).ok();
    assert_eq!(output, "2 keys: 2 written, 0 unchanged; 1 had other values, which were replaced\n");
    assert!(saved < changed && changed < revision(2, &["get", "=leader", "--revision"]));
    assert_eq!(cluster.sloop(1, &["get", "=leader"]).ok(), "ann");
    assert_eq!(cluster.sloop(1, &["add", "=count"]).ok(), "8\n");
}
