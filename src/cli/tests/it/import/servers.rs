//! Running Redis servers.

use std::collections::{BTreeMap, BTreeSet};

use redis::{Connection, Value, cmd};

use super::{LATER, Target, connect};
use crate::command::{Run, sloop};
use crate::harness::eventually;
use crate::machine::private_address;
use crate::redis_server::RedisServer;
use crate::tls::Certificates;

/// Runs commands that are separated by semicolons.
fn run(connection: &mut Connection, commands: &str) {
    for command in commands.split(';') {
        redis::Cmd::new().arg(Vec::from_iter(command.split_whitespace())).exec(connection).unwrap();
    }
}

/// Returns the contents and the expiry time of each key in the databases 0 and 3.
fn everything(connection: &mut Connection) -> BTreeMap<(u8, Vec<u8>), (String, i64)> {
    let mut found = BTreeMap::new();
    for database in [3, 0] {
        run(connection, &format!("SELECT {database}"));
        for key in cmd("KEYS").arg("*").query::<Vec<Vec<u8>>>(connection).unwrap() {
            let contents = match &*cmd("TYPE").arg(&key).query::<String>(connection).unwrap() {
                "string" => format!("{:?}", cmd("GET").arg(&key).query::<Value>(connection)),
                "hash" => format!("{:?}", cmd("HGETALL").arg(&key).query::<BTreeMap<Vec<u8>, Vec<u8>>>(connection)),
                "list" => format!("{:?}", cmd("LRANGE").arg(&key).arg(&[0, -1]).query::<Value>(connection)),
                "set" => format!("{:?}", cmd("SMEMBERS").arg(&key).query::<BTreeSet<Vec<u8>>>(connection)),
                _ => {
                    let range = cmd("ZRANGE").arg(&key).arg(&["0", "-1", "WITHSCORES"]).clone();
                    format!("{:?}", range.query::<Vec<(Vec<u8>, f64)>>(connection).unwrap())
                }
            };
            let expiry = cmd("PEXPIRETIME").arg(&key).query(connection).unwrap();
            found.insert((database, key), (contents, expiry));
        }
    }
    found
}

fn start(options: &[&str]) -> (RedisServer, String) {
    let addr = private_address();
    (RedisServer::start(addr, options), format!("redis://{addr}"))
}

fn pairs(count: usize) -> String {
    (0..count).map(|i| format!(" {i} {i}")).collect()
}

#[test]
#[ignore = "needs redis-server"]
fn cut_over_copies_verifies_and_prunes() {
    let (target, (_server, url)) = (Target::start(), start(&["--databases", "17"]));
    let (mut source, mut copy) = (connect(&url), connect(&format!("redis://{}", target.node.redis())));
    run(&mut source, &format!("SELECT 3; SET a three; SELECT 0; MSET {}; SET a zero EXAT {LATER}", pairs(600)));
    run(&mut source, &format!("HSET user name ada note x; EXPIREAT user {LATER}; HSET full {}", pairs(1_025)));
    run(&mut source, &format!("ZADD scores 0.1 a -3 b inf c 1e300 d -inf e; ZADD ranks {}", pairs(1_025)));
    run(&mut source, &format!("RPUSH chat b a b; RPUSH long {0}; SADD tags x y; SADD seen x {0}", pairs(1_025)));
    for (key, value) in [(&b""[..], &b""[..]), (b"\xff\0", b"\xffsloop*0\r\n"), (b"large", &[b'x'; 100_000])] {
        cmd("SET").arg(key).arg(value).exec(&mut source).unwrap();
    }
    let expected = everything(&mut source);

    run(&mut source, "XADD log * a b; SETRANGE huge 10485760 x");
    run(&mut source, &format!("RPUSH wide {0} {0}; SET {1} 1", "x".repeat(5 << 20), "k".repeat(1_036)));
    cmd("HSET").arg(&["heavy", "f", &"x".repeat(10 << 20)]).exec(&mut source).unwrap();
    run(&mut source, "SELECT 16; SET high 1; SELECT 0");
    let names = ["log", "huge", "wide", "kkk", "heavy", "high", "cannot hold 6 "];
    target.assert_rejected(&url, "", &names);
    target.import(&url, "--dry-run --skip-unsupported").expect_error(0, "wide");
    assert_eq!(target.keys(), [""; 0]);
    target.import(&url, "--skip-unsupported").ok();
    assert!(everything(&mut copy) == expected);
    target.import(&url, "--verify --skip-unsupported").ok();

    run(&mut source, &format!("DEL log huge wide heavy {}", "k".repeat(1_036)));
    run(&mut source, "HDEL user note; DEL 7; PERSIST a; SET new 1; SELECT 16; FLUSHDB; SELECT 3; RENAME a b; SELECT 0");
    let error = target.import(&url, "--verify").expect_code(1).stderr;
    for line in ["value: \"=db0/user", "extra: \"=db0/7", "expiry: \"=db0/a", "missing: \"=db0/new", "extra: \"=db3/a"]
    {
        assert!(error.contains(line) && error.contains("in 6 of the keys"), "{error}");
    }
    for key in ["=db", "=db16/a", "=mine", "plain"] {
        target.node.put(key, "stays");
    }
    assert_eq!(target.import(&format!("{url}/0"), "--prune --yes --json").expect_code(0).json()["deleted"], 1);
    assert_eq!(target.import(&url, "--prune --yes --json").expect_code(0).json()["deleted"], 1);
    assert!(everything(&mut copy) == everything(&mut source));
    assert_eq!(target.keys().iter().filter(|key| !key.starts_with("=db0/")).count(), 5);

    // The order of a hash or a set is no difference.
    run(&mut source, "HDEL full 0; HSET full 0 0; SREM seen 0 x; SADD seen x 0");
    target.import(&url, "--verify").ok();
    let keys = target.keys();
    run(&mut source, "FLUSHDB; SELECT 3");
    target.import(&format!("{url}/0"), "--prune --yes").expect_error(5, "no keys to import");
    run(&mut source, "FLUSHALL");
    target.import(&url, "--prune").expect_error(5, "no keys to import");
    assert_eq!(target.keys(), keys);

    let gone = private_address();
    run(&mut source, &format!("SET a 1; REPLICAOF {} {}", gone.ip(), gone.port()));
    target.import(&url, "--prune").expect_error(5, "lost its primary");
}

#[test]
#[ignore = "needs redis-server"]
fn second_server_deletes_nothing_unasked() {
    let (target, (_server, url)) = (Target::start(), start(&[]));
    let mut source = connect(&url);
    run(&mut source, "SET flag 1 EX 9999999999");
    run(&mut connect(&format!("redis://{}", target.node.redis())), "MSET a 1 b 2; SET c 3 PX 1; SELECT 5; SET d 4");
    let warning = "This deletes 2 keys of database 0";
    let preview = target.import(&url, "--prune --dry-run --json").expect_error(0, warning);
    assert_eq!(preview.json()["extra"], 2);
    target.import(&url, "--prune").expect_error(2, warning).expect_error(2, "--yes");
    assert_eq!(target.node.get("/kv/=db0/flag").status, 404);

    assert_eq!(target.import(&url, "--prune --map-db 0:1 --json").expect_code(0).json()["ignoredExpiries"], 1);
    target.import(&url, "--verify --map-db 0:1").ok();
    let statuses =
        || ["=db0/a", "=db0/flag", "=db1/flag", "=db5/d"].map(|key| target.node.get(&format!("/kv/{key}")).status);
    assert_eq!(statuses(), [200, 404, 200, 200]);
    target.import(&url, "--prune --yes").expect_error(0, warning).expect_error(0, "database 5 gets no key");
    assert_eq!(statuses(), [404, 200, 200, 200]);
    target.import(&url, "--verify").ok();

    target.import(&url, "--map-db 1:0").expect_error(2, "has no keys");
    run(&mut source, "SELECT 1; SET other 1");
    target.import(&url, "--map-db 0:1").expect_error(2, "goes to 1 too");
}

#[test]
#[ignore = "needs redis-server"]
fn full_server_is_imported_and_keeps_its_keys() {
    const KEYS: u64 = 1_000;
    let (target, (_server, url)) = (Target::start(), start(&["--latency-tracking", "no"]));
    let mut source = connect(&url);
    for i in 0..KEYS {
        // The reply for the first key cannot fit, and only the others may be evicted.
        let (bytes, options) = if i == 0 { (200_000, &[][..]) } else { (8_000, &["EX", "3600"][..]) };
        cmd("SET").arg(i).arg("x".repeat(bytes)).arg(options).exec(&mut source).unwrap();
    }
    let info: String = cmd("INFO").arg("memory").query(&mut source).unwrap();
    let used: u64 = info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap();
    run(&mut source, &format!("CONFIG SET maxmemory {}", used - 50_000));
    assert_eq!(target.import(&url, "--json").expect_code(0).json()["created"], KEYS);

    run(&mut source, "CONFIG SET maxmemory-policy volatile-lru");
    let count = |source: &mut Connection| cmd("DBSIZE").query::<u64>(source).unwrap();
    let before = count(&mut source);
    let evicted = target.import(&url, "--json").expect_code(0).json()["evicted"].as_u64().unwrap();
    let lost = before - count(&mut source);
    assert!((1..=lost).contains(&evicted) && lost < KEYS / 20, "{evicted} were reported, and {lost} evicted");
}

#[test]
#[ignore = "needs redis-server"]
fn dry_run_names_what_will_not_work() {
    let (target, (_server, url)) = (Target::start(), start(&["--repl-diskless-sync-delay", "0"]));
    let mut source = connect(&url);
    run(&mut source, "PFADD uniques a; PUBLISH news a; HSET shop:1 a b; ACL SETUSER shop on >pw ~shop:* +@all");
    for _ in 0..2 {
        let checked = target.import(&url, "--dry-run --json").expect_error(0, "PFADD");
        assert_eq!(checked.json()["missingCommands"], serde_json::json!({"PFADD": 1, "PUBLISH": 1}));
    }
    cmd("EVAL").arg("return 1").arg(0).exec(&mut source).unwrap();
    target.import(&url, "--dry-run").expect_error(0, "the source has run Lua scripts");
    target.assert_rejected(&url.replace("//", "//shop:pw@"), "", &["uniques", "~*"]);

    for i in 0..100 {
        run(&mut source, &format!("XADD jobs:{i} * a b"));
    }
    let error = target.import(&url, "--dry-run").expect_error(1, "80 more stream keys like \"jobs:*\" of database 0");
    assert!(error.stderr.lines().count() < 30, "{error:?}");

    let (host, port) = url.trim_start_matches("redis://").split_once(':').unwrap();
    let (_replica, replica) = start(&["--replicaof", host, port, "--dir", target.dir.path().to_str().unwrap()]);
    let info = || cmd("INFO").query::<String>(&mut connect(&replica));
    eventually("the replica is in sync", || info().is_ok_and(|info| info.contains("master_link_status:up")));
    for option in ["--prune --yes", "--verify"] {
        target.assert_rejected(&replica, option, &["is a replica"]);
    }
}

#[test]
#[ignore = "needs redis-server"]
fn server_without_newer_commands_is_imported() {
    let disabled = ["--rename-command", "PEXPIRETIME", "", "--rename-command", "MEMORY", ""];
    let (target, (_server, url)) = (Target::start(), start(&disabled));
    run(&mut connect(&url), &format!("SET a 1 EXAT {LATER}; HSET h f v; ZADD wide 0 {}", "x".repeat(10 << 20)));
    target.assert_rejected(&url, "", &["wide"]);
    target.import(&url, "--skip-unsupported").ok();
    let expires_at = target.get("=db0/a")["siblings"][0]["expiresAtMillis"].as_u64().unwrap();
    assert!(expires_at.abs_diff(1_000 * LATER) < 1_000, "{expires_at}");
    assert_eq!(target.hash("h")["f"], "v");
    target.import(&url, "--verify --skip-unsupported").ok();
}

#[test]
#[ignore = "needs redis-server"]
fn shard_of_a_cluster_is_imported_but_not_pruned() {
    let target = Target::start();
    let dir = target.dir.path().to_str().unwrap();
    let (_server, url) = start(&["--cluster-enabled", "yes", "--cluster-port", "16379", "--dir", dir]);
    let mut source = connect(&url);
    run(&mut source, "CLUSTER ADDSLOTSRANGE 0 16383");
    eventually("the shard serves", || cmd("SET").arg(&["a", "1"]).exec(&mut source).is_ok());
    run(&mut source, "SET b 2");
    target.assert_rejected(&url, "--prune", &["other shards"]);
    target.node.put("=db0/elsewhere", "3");
    target.import(&url, "").expect_error(0, "for each primary");
    assert_eq!(target.keys(), ["=db0/a", "=db0/b", "=db0/elsewhere"]);
    target.import(&url, "--verify").ok();
}

#[test]
#[ignore = "needs redis-server"]
fn password_and_tls_are_used() {
    let (target, addr) = (Target::start(), private_address());
    let certificates = Certificates::new(&[&addr.ip().to_string()]);
    let [ca, cert, key] = ["ca.pem".to_owned(), format!("{}.pem", addr.ip()), format!("{}-key.pem", addr.ip())]
        .map(|it| certificates.file(&it));
    let socket = target.dir.path().join("socket").to_str().unwrap().to_owned();
    let options = format!(
        "--port 0 --tls-port {} --tls-cert-file {cert} --tls-key-file {key} --tls-ca-cert-file {ca} \
         --requirepass s3cret/# --unixsocket {socket}",
        addr.port()
    );
    let _server = RedisServer::start(addr, &Vec::from_iter(options.split(' ')));
    eventually("the socket exists", || std::fs::exists(&socket).unwrap());
    let user = "ACL SETUSER reader on >s3cret2 ~* +@read +@connection +info";
    run(&mut connect(&format!("unix://{socket}?pass=s3cret%2F%23")), &format!("SELECT 3; SET a 1; {user}"));

    let client = format!("--source-cert {cert} --source-key {key}");
    let all = format!("--source-ca {ca} {client}");
    for (credentials, options, cause) in [
        ("", &all, "needs a password"),
        (":s3cret-wrong@", &all, "rejected the user name or password"),
        (":s3cret%2F%23@", &client, "--source-ca"),
    ] {
        let failed = target.import(&format!("rediss://{credentials}{addr}"), options).expect_error(5, cause);
        assert!(!failed.stderr.contains("s3cret"), "{failed:?}");
    }
    target.import(&format!("rediss://reader:s3cret2@{addr}"), &all).ok();
    assert_eq!(target.keys(), ["=db3/a"]);
    let mut verify = target.node.command(&["import", &format!("rediss://{addr}/#insecure"), "--verify"]);
    verify.args(client.split(' ')).env("REDISCLI_AUTH", "s3cret/#").run().ok();
}

#[test]
fn errors_omit_the_password() {
    let addr = private_address();
    let port = addr.port();
    for (words, cause) in [
        (format!("redis://:s3cret@{addr}"), "refused"),
        (format!("redis://:s3cret@{addr} redis://:s3cret@{addr}"), "Unrecognized argument"),
        (format!("redis://:s3cret@{addr} --key {{id}}"), "omit --key"),
        (format!("redis://:s3cret@{addr}/x"), "not a valid Redis URL"),
        (format!("redis://:s3cret/@{addr}"), "percent-encode"),
        (format!("redis://{}:{port}#s3cret@{addr}", addr.ip()), "percent-encode"),
        (format!("reids://:s3cret@{addr}"), "not a valid Redis URL"),
        (format!("s3cret@{addr}"), "not a valid Redis URL"),
    ] {
        let error = sloop(&["import", "--dry-run"]).args(words.split(' ')).run().error();
        assert!(error.contains(cause) && !error.contains("s3cret"), "{words}: {error}");
    }
}
