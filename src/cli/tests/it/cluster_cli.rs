//! `sloop cluster` and `sloop wait` with a node, without one, and with invalid arguments.

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::harness::{NodeBuilder, TestNode};
use crate::machine::{self, private_address};

fn sloop(http: &str, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    command.args(arguments).env("SLOOP_HTTP_ADDR", http).env_remove("SLOOP_TOKEN").stdin(Stdio::null());
    command.output().expect("the binary starts")
}

fn of(node: &TestNode, arguments: &[&str]) -> Output {
    sloop(&node.http.to_string(), arguments)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn done(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
fn a_single_node_shows_itself_and_owns_every_key() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "2", "--name", "alder"]);
    done(&of(&node, &["wait", "--for", "ready"]));
    // An address can also be a URL, as nodes log it.
    done(&sloop(&format!("http://{}", node.http), &["wait", "--for", "ready"]));
    node.put("cart/17", "apples");

    let status = done(&of(&node, &["cluster", "status"]));
    let lines: Vec<&str> = status.lines().collect();
    assert!(
        lines[0].starts_with("cluster ") && lines[0].contains("layout 1: N 3, R 2, W 2, 1024 partitions"),
        "{status}"
    );
    assert!(lines[1].starts_with("NAME "), "{status}");
    let cells: Vec<&str> = lines[2].split_whitespace().collect();
    assert_eq!(cells[..8], ["alder", "up", "member", "yes", "-", "1", "100.0", "%"], "{status}");
    assert!(status.contains("Each key has 1 of 3 replicas. Add 2 more"), "{status}");

    let json: Value = serde_json::from_str(&done(&of(&node, &["cluster", "status", "--json"]))).unwrap();
    assert_eq!((&json["self"], &json["nodes"][0]["cores"]), (&json!("alder"), &json!(2)));
    let own = node.get("/admin/node").ok();
    assert_eq!((&own["name"], &own["cluster"]), (&json!("alder"), &json["cluster"]));

    let ring = done(&of(&node, &["cluster", "ring", "cart/17"]));
    assert!(ring.contains("\nowner  alder  up  core "), "{ring}");
    assert_eq!(done(&of(&node, &["cluster", "ring", "--hex", "636172742f3137"])), ring);
    let json: Value = serde_json::from_str(&done(&of(&node, &["cluster", "ring", "--json", "cart/17"]))).unwrap();
    assert_eq!((&json["key"], &json["replicas"][0]["name"]), (&json!("cart/17"), &json!("alder")));

    let json: Value = serde_json::from_str(&done(&of(&node, &["wait", "--for", "ready", "--json"]))).unwrap();
    assert_eq!((&json["for"], &json["met"]), (&json!("ready"), &json!(true)));
}

#[test]
fn a_single_node_has_nothing_to_plan_and_refuses_impossible_changes() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1", "--name", "alder"]);
    done(&of(&node, &["wait", "--for", "ready"]));
    assert_eq!(done(&of(&node, &["cluster", "plan"])), "No changes are staged.\n");
    assert_eq!(done(&of(&node, &["cluster", "transfers"])), "No layout change is in progress.\n");
    done(&of(&node, &["wait", "--for", "no-transfers"]));
    done(&of(&node, &["wait", "--for", "converged"]));

    let refused = of(&node, &["cluster", "leave", "alder"]);
    let stderr = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "nobody can confirm the change: {stderr}");
    assert!(stderr.contains("1024 of 1024 partitions") && stderr.contains("add --yes"), "{stderr}");
    for (arguments, why) in [
        (&["cluster", "leave", "birch"][..], "there is no node \"birch\""),
        (&["cluster", "weight", "birch", "2"], "there is no node \"birch\""),
        (&["cluster", "remove", "alder", "--yes"], "cluster leave alder"),
        (&["cluster", "commit", "--yes"], "nothing is staged"),
    ] {
        let output = of(&node, arguments);
        let stderr = text(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains(why), "{arguments:?}: {stderr}");
    }

    let staged = done(&of(&node, &["cluster", "weight", "alder", "2"]));
    assert!(staged.contains("alder gets weight 2 instead of 1"), "{staged}");
    let json: Value = serde_json::from_str(&done(&of(&node, &["cluster", "plan", "--json"]))).unwrap();
    assert_eq!((&json["staged"][0]["change"], &json["nodes"][0]["gains"]), (&json!("weight"), &json!(0)));
    assert_eq!(done(&of(&node, &["cluster", "clear"])), "No changes are staged.\n");
}

#[test]
fn errors_say_what_to_do_when_a_node_is_down_or_wants_a_token() {
    let nobody = "127.0.0.1:1";
    for arguments in [
        &["cluster", "status"][..],
        &["cluster", "ring", "k"],
        &["cluster", "plan"],
        &["cluster", "transfers"],
        &["cluster", "leave", "alder", "--yes"],
        &["cluster", "commit", "--yes"],
        &["cluster", "weight", "alder", "2"],
    ] {
        let output = sloop(nobody, arguments);
        let stderr = text(&output.stderr);
        assert_eq!((output.status.code(), &*output.stdout), (Some(1), &b""[..]), "{stderr}");
        assert!(stderr.contains("no response from http://127.0.0.1:1") && stderr.contains("--http"), "{stderr}");
    }
    let output = sloop(nobody, &["wait", "--for", "ready", "--timeout", "50ms", "--json"]);
    assert_eq!(output.status.code(), Some(1));
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json["met"], json!(false));
    assert!(json["reason"].as_str().unwrap().contains("no response"), "{json}");
    assert!(text(&output.stderr).contains("not ready within 50ms"), "{}", text(&output.stderr));

    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--cores", "1", "--token", "secret"]);
    for arguments in [&["cluster", "status"][..], &["cluster", "ring", "k"], &["wait", "--for", "ready"]] {
        let output = of(&node, arguments);
        let stderr = text(&output.stderr);
        assert!(output.status.code() == Some(1) && stderr.contains("401"), "{arguments:?}: {stderr}");
        done(&of(&node, &[arguments, &["--token", "secret"]].concat()));
    }
}

#[test]
fn a_node_that_waits_for_its_cluster_says_so_and_can_be_stopped() {
    machine::reserve();
    let own = private_address().to_string();
    for (listen, join, word) in
        [("127.0.0.1:0", "127.0.0.1:1", "waiting for "), (&own, &own, "join has only this node")]
    {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder for the node");
        let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
        command.args(["serve", "--cores", "1", "--no-pin", "--memory", "96MiB", "--http", "127.0.0.1:0"]);
        command.args(["--listen", listen, "--join", join, "--data-dir"]).arg(folder.path());
        let mut child = command.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("the binary starts");
        let mut lines = BufReader::new(child.stderr.take().expect("piped")).lines();
        let found = lines.find(|line| line.as_ref().is_ok_and(|line| line.contains(word)));
        assert!(found.is_some(), "{word}");
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success(), "a stop by a signal is no failure");
    }
}

#[test]
fn invalid_arguments_are_explained() {
    for (arguments, why) in [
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
        (&["serve", "--join", ""], "leave it out to found a cluster"),
    ] {
        let output = sloop("127.0.0.1:1", arguments);
        let stderr = text(&output.stderr);
        assert!(output.status.code() == Some(2) && stderr.contains(why), "{arguments:?}: {stderr}");
    }
}
