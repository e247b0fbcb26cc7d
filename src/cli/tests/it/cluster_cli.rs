//! Tests of `sloop cluster` and `sloop wait` with a running node, without one, and with invalid arguments.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::command::{Finished, Run, sloop};
use crate::harness::NodeBuilder;
use crate::machine::{self, private_address, temp_dir};

/// Runs a command against an address on which nothing listens.
fn run_without_node(arguments: &[&str]) -> Finished {
    sloop(arguments).env("SLOOP_HTTP_ADDR", "127.0.0.1:1").run()
}

#[test]
fn single_node_reports_status_and_ring() {
    let node = NodeBuilder::new().start_with(&["--cores", "2", "--name", "alder"]);
    node.run(&["wait", "--for", "ready"]).ok();
    // An address can also be a URL, as nodes log it.
    sloop(&["wait", "--for", "ready"]).env("SLOOP_HTTP_ADDR", format!("http://{}", node.http)).run().ok();
    node.put("cart/17", "apples");

    let status = node.run(&["cluster", "status"]).ok();
    let lines: Vec<&str> = status.lines().collect();
    assert!(
        lines[0].starts_with("cluster ") && lines[0].contains("layout 1: N 3, R 2, W 2, 1024 partitions"),
        "{status}"
    );
    assert!(lines[1].starts_with("NAME "), "{status}");
    let cells: Vec<&str> = lines[2].split_whitespace().collect();
    assert_eq!(cells[..8], ["alder", "up", "member", "yes", "-", "1", "100.0", "%"], "{status}");
    assert!(status.contains("Each key has 1 of 3 replicas") && status.contains("Add 2 more"), "{status}");

    let json = node.run(&["cluster", "status", "--json"]).expect_code(0).json();
    assert_eq!((&json["self"], &json["nodes"][0]["cores"]), (&json!("alder"), &json!(2)));
    let stats = node.get("/admin/node").ok();
    assert_eq!((&stats["name"], &stats["cluster"]), (&json!("alder"), &json["cluster"]));

    let ring = node.run(&["cluster", "ring", "cart/17"]).ok();
    assert!(ring.contains("\nreplica  alder  up  core "), "{ring}");
    assert_eq!(node.run(&["cluster", "ring", "--hex", "636172742f3137"]).ok(), ring);
    let json = node.run(&["cluster", "ring", "--json", "cart/17"]).expect_code(0).json();
    assert_eq!((&json["key"], &json["replicas"][0]["name"]), (&json!("cart/17"), &json!("alder")));

    let json = node.run(&["wait", "--for", "ready", "--json"]).expect_code(0).json();
    assert_eq!((&json["for"], &json["met"]), (&json!("ready"), &json!(true)));
}

#[test]
fn single_node_rejects_impossible_changes() {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--name", "alder"]);
    node.run(&["wait", "--for", "ready"]).ok();
    assert_eq!(node.run(&["cluster", "plan"]).ok(), "No changes are staged.\n");
    assert_eq!(node.run(&["cluster", "transfers"]).ok(), "No layout change is in progress.\n");
    node.run(&["wait", "--for", "no-transfers"]).ok();
    node.run(&["wait", "--for", "converged"]).ok();

    // There is no terminal on which to confirm the change.
    node.run(&["cluster", "leave", "alder"]).expect_error(2, "1024 of 1024 partitions").expect_error(2, "add --yes");
    for (arguments, message) in [
        (&["cluster", "leave", "birch"][..], "there is no node \"birch\""),
        (&["cluster", "weight", "birch", "2"], "there is no node \"birch\""),
        (&["cluster", "remove", "alder", "--yes"], "cluster leave alder"),
        (&["cluster", "commit", "--yes"], "nothing is staged"),
    ] {
        node.run(arguments).expect_error(5, message);
    }

    let staged = node.run(&["cluster", "weight", "alder", "2"]).ok();
    assert!(staged.contains("alder gets weight 2 instead of 1"), "{staged}");
    let json = node.run(&["cluster", "plan", "--json"]).expect_code(0).json();
    assert_eq!((&json["staged"][0]["change"], &json["nodes"][0]["gains"]), (&json!("weight"), &json!(0)));
    assert_eq!(node.run(&["cluster", "clear"]).ok(), "No changes are staged.\n");
}

#[test]
fn errors_explain_unreachable_node_and_missing_token() {
    for arguments in [
        &["cluster", "status"][..],
        &["cluster", "ring", "k"],
        &["cluster", "plan"],
        &["cluster", "transfers"],
        &["cluster", "leave", "alder", "--yes"],
        &["cluster", "commit", "--yes"],
        &["cluster", "weight", "alder", "2"],
    ] {
        let output = run_without_node(arguments).expect_error(5, "no response from http://127.0.0.1:1");
        assert_eq!(output.expect_error(5, "--http").stdout, "");
    }
    let output = run_without_node(&["wait", "--for", "ready", "--timeout", "50ms", "--json"]);
    let json = output.expect_error(5, "not ready within 50ms").json();
    assert_eq!(json["met"], json!(false));
    assert!(json["reason"].as_str().unwrap().contains("no response"), "{json}");

    let node = NodeBuilder::new().start_with(&["--cores", "1", "--token", "secret"]);
    for arguments in [&["cluster", "status"][..], &["cluster", "ring", "k"], &["wait", "--for", "ready"]] {
        node.run(arguments).expect_error(5, "401");
        node.command(arguments).args(["--token", "secret"]).run().ok();
    }
}

#[test]
fn joining_node_logs_progress_and_can_stop() {
    machine::reserve();
    let own = private_address().to_string();
    for (listen, join, message) in
        [("127.0.0.1:0", "127.0.0.1:1", "waiting for "), (&own, &own, "join has only this node")]
    {
        let dir = temp_dir();
        let mut command = sloop(&["serve", "--cores", "1", "--no-pin", "--memory", "96MiB", "--http", "127.0.0.1:0"]);
        command.args(["--listen", listen, "--join", join, "--data-dir"]).arg(dir.path());
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.take().expect("piped")).lines();
        let found = lines.find(|line| line.as_ref().is_ok_and(|line| line.contains(message)));
        assert!(found.is_some(), "{message}");
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success(), "SIGTERM is a clean shutdown");
    }
}

#[test]
fn invalid_arguments_are_explained() {
    for (arguments, message) in [
        (&["cluster"][..], "status"),
        (&["cluster", "stats"], "stats"),
        (&["cluster", "status", "n1"], "n1"),
        (&["cluster", "ring"], "key"),
        (&["cluster", "ring", "--hex", "6"], "not hexadecimal"),
        (&["cluster", "ring", ""], "key"),
        (&["cluster", "leave"], "node"),
        (&["cluster", "replace", "a", "b"], "b"),
        (&["cluster", "weight", "a", "heavy"], "heavy"),
        (&["cluster", "commit", "a"], "a"),
        (&["wait"], "--for"),
        (&["wait", "--for", "success"], "choose ready"),
        (&["wait", "--for", "ready", "--timeout", "soon"], "--timeout soon"),
        (&["wait", "--for", "ready", "--http", "node-a"], "HOST:PORT, such as"),
        (&["cluster", "status", "--http", "node-a"], "HOST:PORT, such as"),
        (&["serve", "--join", ""], "omit it to bootstrap a cluster"),
    ] {
        run_without_node(arguments).expect_error(2, message);
    }
}

#[test]
fn commands_use_the_first_node_that_serves() {
    let node = NodeBuilder::new().start_with(&["--cores", "1", "--name", "alder"]);
    // This accepts connections and never responds, like a paused node.
    let paused = TcpListener::bind("127.0.0.1:0").unwrap();
    let list = format!("127.0.0.1:1,{}, http://{}", paused.local_addr().unwrap(), node.http);
    let run = |arguments: &[&str]| sloop(arguments).env("SLOOP_HTTP_ADDR", &list).run();
    run(&["wait", "--for", "ready"]).ok();
    assert!(run(&["cluster", "weight", "alder", "2"]).ok().contains("alder gets weight 2"));
    assert!(run(&["cluster", "connections"]).ok().contains(&format!("the clients of {}", node.http)));

    run(&["cluster", "status", "--http", "127.0.0.1:1,127.0.0.2:1"]).expect_error(5, "all 2 nodes are unreachable");
    run(&["cluster", "status", "--http", "127.0.0.1:1,node-b"]).expect_error(2, "--http node-b: not of the form");
}
