//! The environment of a node: little memory, no `/sys`, and signals.

use std::fs;
use std::process::Command;

use rustix::process::Signal;

use crate::harness::{NodeBuilder, eventually, list_files, request};
use crate::machine::require_root;

const MIB: u64 = 1_024 * 1_024;

/// If the kernel has killed a node for its memory, recovery must not use too much memory again.
#[test]
#[ignore = "slow"]
fn a_start_stays_within_its_memory_however_long_the_log_is() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "2", "--memory", "1GiB"]);
    let (value, raw) = (vec![7; 2 * MIB as usize], [("Content-Type", "application/octet-stream")]);
    for n in 0..50 {
        assert_eq!(node.request("PUT", &format!("/kv/k{n}"), &raw, &value).status, 200);
    }
    assert_eq!(node.metric("sloop_flushes_total"), 0.0, "all data is in the log");
    node.kill();

    let node = builder.start_with(&["--cores", "2", "--memory", "192MiB"]);
    let peak = node.peak_rss();
    assert!(peak < 192 * MIB, "{} MiB", peak / MIB);
    let mut segments =
        list_files(&builder.data_dir().join("wal")).into_iter().map(|path| fs::metadata(path).unwrap().len());
    assert!(segments.all(|bytes| bytes < 32 * MIB), "a later start with little memory can read all segments");
    assert_eq!(node.request("GET", "/kv/k49", &[("Accept", "application/octet-stream")], b"").body, value);
}

#[test]
#[ignore = "needs root"]
fn a_node_starts_without_sys() {
    require_root();
    let builder = NodeBuilder::new().with_wrapper(&[
        "unshare",
        "-m",
        "sh",
        "-c",
        "mount -t tmpfs none /sys && exec \"$@\"",
        "sh",
    ]);
    let node = builder.start_with(&["--cores", "2", "--pin"]);
    node.put("k", "v");
    assert_eq!(node.terminate().status.code(), Some(0));
}

#[test]
fn sighup_reloads_the_token_and_the_log_level() {
    let builder = NodeBuilder::new();
    let (token, config) = (builder.data_dir().with_extension("token"), builder.data_dir().with_extension("toml"));
    let configure = |secret: &str, level: &str| {
        fs::write(&token, secret).unwrap();
        fs::write(&config, format!("token_file = {token:?}\nlog_level = '{level}'\n")).unwrap();
    };
    configure("old", "error");
    let mut node = builder.start_with(&["--cores", "1", "--config", config.to_str().unwrap()]);
    let http = node.http;
    let admits = |token: &str| {
        let shown = format!("Bearer {token}");
        request(http, "GET", "/admin/node", &[("Authorization", &shown)], b"").status == 200
    };
    assert!(admits("old") && !admits("new"));

    let applied = |token: &str| {
        let metrics = request(http, "GET", "/metrics", &[("Authorization", &format!("Bearer {token}"))], b"");
        String::from_utf8(metrics.body).unwrap().contains("sloop_config_last_reload_successful 1")
    };
    assert!(applied("old"));
    configure("new", "loud");
    node.signal(Signal::HUP);
    eventually("the reload is refused", || !applied("old"));
    assert!(admits("old") && !admits("new"), "an invalid configuration changes nothing");

    configure("new", "info");
    node.signal(Signal::HUP);
    eventually("the new token is accepted", || admits("new"));
    assert!(applied("new"));
    assert!(!admits("old") && node.is_running());
    let ended = node.terminate();
    assert!(ended.stderr.contains("reloaded") && ended.stderr.contains("INFO"), "{}", ended.stderr);
}

#[test]
fn tokens_can_be_created_limited_and_replaced_while_the_node_runs() {
    let builder = NodeBuilder::new();
    let acl = builder.data_dir().with_extension("acl");
    let acl = acl.to_str().unwrap();
    let sloop = |arguments: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_sloop")).args(arguments).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap().trim_end().to_owned();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    };
    let add = |name, rights, prefix: &str| {
        let prefix: &[&str] = if prefix.is_empty() { &[] } else { &["--prefix", prefix] };
        let (code, token, stderr) =
            sloop(&[&["token", "add", name, "--rights", rights, "--file", acl], prefix].concat());
        assert!(code == 0 && token.len() == 70 && token.starts_with("sloop_"), "{stderr}");
        token
    };
    let (shop, ops) = (add("shop", "read,write", "cart:"), add("ops", "admin", ""));
    let text = fs::read_to_string(acl).unwrap();
    assert!(!text.contains(&shop) && text.contains("shop sha256:") && text.ends_with(" admin\n"), "{text}");
    let node = builder.start_with(&["--cores", "1", "--name", "n1", "--acl-file", acl]);
    let address = node.addr.to_string();
    let put = |key, token: &str| sloop(&["put", key, "v", "--addr", &address, "--token", token]);
    assert_eq!(put("cart:1", &shop).0, 0);
    let (code, _, stderr) = put("user:1", &shop);
    assert!(code == 1 && stderr.contains("allows only keys that begin with \"cart:\""), "{stderr}");
    assert!(put("cart:1", &ops).2.contains("does not have the right \"write\""));
    let weigh =
        |token: &str| sloop(&["cluster", "weight", "n1", "2", "--http", &node.http.to_string(), "--token", token]);
    assert!(weigh(&shop).2.contains("does not have the right \"admin\""));
    assert_eq!(weigh(&ops).0, 0);

    let second = add("shop", "read,write", "cart:");
    node.signal(Signal::HUP);
    eventually("the new token is accepted", || put("cart:2", &second).0 == 0);
    assert_eq!(put("cart:2", &shop).0, 0, "the old token is still valid");
    let lines = text.lines().filter(|line| !line.starts_with("shop"));
    let newest = fs::read_to_string(acl).unwrap().lines().last().unwrap().to_owned();
    fs::write(acl, lines.chain([newest.as_str()]).collect::<Vec<_>>().join("\n")).unwrap();
    node.signal(Signal::HUP);
    eventually("the old token is revoked", || put("cart:2", &shop).2.contains("token is required"));
    assert_eq!(put("cart:2", &second).0, 0);

    let metrics = request(node.http, "GET", "/metrics", &[("Authorization", &format!("Bearer {ops}"))], b"");
    let metrics = String::from_utf8(metrics.body).unwrap();
    for counted in ["{token=\"shop\"} 2", "{token=\"ops\"} 1", "{token=\"anonymous\"}"] {
        assert!(metrics.contains(&format!("sloop_access_denied_total{counted}")), "{counted}: {metrics}");
    }
    let stderr = node.terminate().stderr;
    assert!(stderr.contains("command=\"weight n1 2\"") && stderr.contains("token=\"ops\""), "{stderr}");
}

#[test]
fn sighup_reloads_the_cluster_secret() {
    let (first, second) = (NodeBuilder::new(), NodeBuilder::new());
    let secret = first.data_dir().with_extension("secret");
    fs::write(&secret, "old").unwrap();
    let one_core = ["--cores", "1", "--memory", "96MiB"];
    let member = first.start_with(&[&one_core[..], &["--cluster-secret-file", secret.to_str().unwrap()]].concat());
    let address = member.addr.to_string();
    let joins = [&one_core[..], &["--name", "n2", "--join", &address, "--cluster-secret", "new"]].concat();
    assert!(second.expect_failure(&joins).stderr.contains("cluster_secret"));

    fs::write(&secret, "new").unwrap();
    member.signal(Signal::HUP);
    eventually("a node that proves the new secret joins", || second.try_start(&joins).is_ok());
}
