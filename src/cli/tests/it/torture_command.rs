//! `sloop torture`: its report, and the files that it leaves.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{eventually, list_files};
use crate::machine;
use crate::settings::seed;

fn folder() -> TempDir {
    machine::reserve();
    tempfile::Builder::new().prefix("torture-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder")
}

fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    command.arg("torture").args(arguments).stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> Output {
    command(arguments).output().expect("the binary starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Whether any process has its data below this folder.
fn is_used(folder: &Path) -> bool {
    let folder = folder.to_str().expect("a plain name");
    let lines = std::fs::read_dir("/proc").expect("Linux").filter_map(|entry| {
        let line = std::fs::read(entry.ok()?.path().join("cmdline")).ok()?;
        Some(text(&line).replace('\0', " "))
    });
    lines.into_iter().any(|line| line.contains("serve") && line.contains(folder))
}

#[test]
#[ignore = "slow"]
fn a_short_torture_finds_no_violation_and_leaves_only_its_history() {
    let outer = folder();
    let (data, history) = (outer.path().join("data"), outer.path().join("history"));
    let (data_dir, file) = (data.to_str().unwrap(), history.to_str().unwrap());
    let seed = seed().to_string();
    let arguments = ["--duration", "12s", "--nodes", "4", "--seed", &seed, "--data-dir", data_dir];
    let output = run(&[&arguments[..], &["--json", "--history", file]].concat());
    let stderr = text(&output.stderr);

    assert_eq!(output.status.code(), Some(0), "seed {seed}: {stderr}{}", text(&output.stdout));
    let report: Value = serde_json::from_slice(&output.stdout).expect("one object");
    assert_eq!((report["seed"].to_string(), report["nodes"].as_u64()), (seed, Some(4)));
    let faults = report["faults"].as_object().expect("kinds and counts");
    assert!(faults.contains_key("kill") && faults.contains_key("wipe"), "all kinds of faults are listed: {report}");
    assert!(0 < faults.values().filter_map(Value::as_u64).sum::<u64>(), "{report}");
    assert!(100 < report["operations"]["writes"].as_u64().unwrap(), "{report}");
    assert!(report["violations"].as_array().unwrap().is_empty() && report["folder"].is_null(), "{report}");
    assert!(stderr.contains(" reads, "), "the command shows its progress: {stderr}");
    assert_eq!(list_files(outer.path()), [history], "all other files are deleted");
    assert!(!is_used(&data));
}

#[test]
fn an_interrupted_torture_stops_its_nodes_and_deletes_its_files() {
    let outer = folder();
    let data = outer.path().join("data");
    let mut command = command(&["--duration", "5m", "--nodes", "3", "--data-dir", data.to_str().unwrap()]);
    let mut child = command.stderr(Stdio::null()).spawn().expect("the binary starts");
    eventually("nodes run", || is_used(&data));
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(1));
    eventually("all nodes end", || !is_used(&data));
    assert!(!data.exists());
}

#[test]
fn invalid_options_are_refused_before_any_node_starts() {
    let outer = folder();
    std::fs::write(outer.path().join("file"), "text").unwrap();
    for (arguments, code, why) in [
        (&["--duration", "8days"][..], 2, "--duration 8days: at most 7days"),
        (&["--duration", "soon"], 2, "--duration soon: not a time"),
        (&["--nodes", "2"], 2, "--nodes 2: from 3 to 30 nodes"),
        (&["--seed", "x"], 2, "x"),
        (&["--data-dir", outer.path().to_str().unwrap()], 1, "is not empty"),
    ] {
        let refused = run(arguments);
        let stderr = text(&refused.stderr);
        assert!(refused.status.code() == Some(code) && stderr.contains(why), "{arguments:?}: {stderr}");
    }
}
