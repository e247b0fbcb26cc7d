//! Tests of a node's environment: little memory, no `/sys`, and configuration reloads on SIGHUP.

use std::fs;

use rustix::process::Signal;

use crate::command::{Run, sloop};
use crate::harness::{NodeBuilder, eventually, list_files, request};
use crate::machine::require_root;

const MIB: u64 = 1_024 * 1_024;

/// A node that was killed for running out of memory must not run out again during crash recovery.
#[test]
#[ignore = "slow"]
fn recovery_memory_is_independent_of_wal_size() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "2", "--memory", "1GiB"]);
    let value = vec![7; 2 * MIB as usize];
    let raw = [("Content-Type", "application/octet-stream")];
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
fn node_starts_without_sysfs() {
    require_root();
    let hide_sysfs = ["unshare", "-m", "sh", "-c", "mount -t tmpfs none /sys && exec \"$@\"", "sh"];
    let builder = NodeBuilder::new().with_wrapper(&hide_sysfs);
    let node = builder.start_with(&["--cores", "2", "--pin"]);
    node.put("k", "v");
    assert_eq!(node.terminate().status.code(), Some(0));
}

#[test]
fn sighup_reloads_token_and_log_level() {
    let builder = NodeBuilder::new();
    let token = builder.data_dir().with_extension("token");
    let config = builder.data_dir().with_extension("toml");
    let configure = |secret: &str, level: &str| {
        fs::write(&token, secret).unwrap();
        fs::write(&config, format!("token_file = {token:?}\nlog_level = '{level}'\n")).unwrap();
    };
    configure("old", "error");
    let mut node = builder.start_with(&["--cores", "1", "--config", config.to_str().unwrap()]);
    let http = node.http;
    let accepts = |token: &str| {
        let bearer = format!("Bearer {token}");
        request(http, "GET", "/admin/node", &[("Authorization", &bearer)], b"").status == 200
    };
    assert!(accepts("old") && !accepts("new"));

    let reload_succeeded = |token: &str| {
        let metrics = request(http, "GET", "/metrics", &[("Authorization", &format!("Bearer {token}"))], b"");
        String::from_utf8(metrics.body).unwrap().contains("sloop_config_last_reload_successful 1")
    };
    assert!(reload_succeeded("old"));
    configure("new", "loud");
    node.signal(Signal::HUP);
    eventually("the reload is rejected", || !reload_succeeded("old"));
    assert!(accepts("old") && !accepts("new"), "an invalid configuration changes nothing");

    configure("new", "info");
    node.signal(Signal::HUP);
    eventually("the new token is accepted", || accepts("new"));
    assert!(reload_succeeded("new"));
    assert!(!accepts("old") && node.is_running());
    let exit = node.terminate();
    assert!(exit.stderr.contains("reloaded") && exit.stderr.contains("INFO"), "{}", exit.stderr);
}

#[test]
fn tokens_can_be_rotated_without_restart() {
    let builder = NodeBuilder::new();
    let acl = builder.data_dir().with_extension("acl");
    let acl = acl.to_str().unwrap();
    let add = |name, permissions, prefix: &str| {
        let prefix: &[&str] = if prefix.is_empty() { &[] } else { &["--prefix", prefix] };
        let output = sloop(&["token", "add", name, "--rights", permissions, "--file", acl]).args(prefix).run();
        let token = output.ok().trim_end().to_owned();
        assert!(token.len() == 70 && token.starts_with("sloop_"), "{token}");
        token
    };
    let shop = add("shop", "read,write", "cart:");
    let ops = add("ops", "admin", "");
    let text = fs::read_to_string(acl).unwrap();
    assert!(!text.contains(&shop) && text.contains("shop sha256:") && text.ends_with(" admin\n"), "{text}");
    let node = builder.start_with(&["--cores", "1", "--name", "n1", "--acl-file", acl]);
    let put = |key, token: &str| node.run(&["put", key, "v", "--token", token]);
    put("cart:1", &shop).ok();
    put("user:1", &shop).expect_error(5, "allows only keys that begin with \"cart:\"");
    put("cart:1", &ops).expect_error(5, "does not have the permission \"write\"");
    let set_weight = |token: &str| node.run(&["cluster", "weight", "n1", "2", "--token", token]);
    set_weight(&shop).expect_error(5, "does not have the permission \"admin\"");
    set_weight(&ops).ok();

    let second = add("shop", "read,write", "cart:");
    node.signal(Signal::HUP);
    eventually("the new token is accepted", || put("cart:2", &second).code == Some(0));
    assert_eq!(put("cart:2", &shop).code, Some(0), "the old token is still valid");
    let lines = text.lines().filter(|line| !line.starts_with("shop"));
    let newest = fs::read_to_string(acl).unwrap().lines().last().unwrap().to_owned();
    fs::write(acl, lines.chain([newest.as_str()]).collect::<Vec<_>>().join("\n")).unwrap();
    node.signal(Signal::HUP);
    eventually("the old token is revoked", || put("cart:2", &shop).stderr.contains("token is missing or invalid"));
    put("cart:2", &second).ok();

    let metrics = request(node.http, "GET", "/metrics", &[("Authorization", &format!("Bearer {ops}"))], b"");
    let metrics = String::from_utf8(metrics.body).unwrap();
    for series in ["{token=\"shop\"} 2", "{token=\"ops\"} 1", "{token=\"anonymous\"}"] {
        assert!(metrics.contains(&format!("sloop_access_denied_total{series}")), "{series}: {metrics}");
    }
    let stderr = node.terminate().stderr;
    assert!(stderr.contains("command=\"weight n1 2\"") && stderr.contains("token=\"ops\""), "{stderr}");
}

#[test]
fn sighup_reloads_the_cluster_secret() {
    let first = NodeBuilder::new();
    let second = NodeBuilder::new();
    let secret = first.data_dir().with_extension("secret");
    fs::write(&secret, "old").unwrap();
    let one_core = ["--cores", "1", "--memory", "96MiB"];
    let member = first.start_with(&[&one_core[..], &["--cluster-secret-file", secret.to_str().unwrap()]].concat());
    let address = member.addr.to_string();
    let join_flags = [&one_core[..], &["--name", "n2", "--join", &address, "--cluster-secret", "new"]].concat();
    assert!(second.expect_failure(&join_flags).stderr.contains("cluster_secret"));

    fs::write(&secret, "new").unwrap();
    member.signal(Signal::HUP);
    eventually("a node with the new secret joins", || second.try_start(&join_flags).is_ok());
}
