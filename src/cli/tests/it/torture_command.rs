//! Tests the report of `sloop torture`, and that it cleans up its nodes and files.

use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tempfile::TempDir;

use crate::command::{Run, sloop};
use crate::harness::{eventually, list_files};
use crate::machine;
use crate::settings::seed;

fn work_dir() -> TempDir {
    machine::reserve();
    machine::temp_dir()
}

/// Returns whether any running node has its data under `dir`.
fn is_used(dir: &Path) -> bool {
    let dir = dir.to_str().unwrap();
    std::fs::read_dir("/proc").unwrap().flatten().any(|process| {
        let command_line = std::fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        command_line.contains("serve") && command_line.contains(dir)
    })
}

#[test]
#[ignore = "slow"]
fn short_run_passes_and_leaves_only_history() {
    let dir = work_dir();
    let data = dir.path().join("data");
    let history = dir.path().join("history");
    let seed = seed().to_string();
    let mut command = sloop(&["torture", "--json", "--duration", "12s", "--nodes", "4", "--seed", &seed]);
    let output = command.arg("--data-dir").arg(&data).arg("--history").arg(&history).run().expect_code(0);
    let report = output.json();
    assert_eq!((report["seed"].to_string(), report["nodes"].as_u64()), (seed, Some(4)));
    assert!((1..=4).contains(&report["cores"]["n1"][0].as_u64().unwrap()), "{report}");
    let faults = report["faults"].as_object().expect("kinds and counts");
    assert!(faults.contains_key("kill") && faults.contains_key("wipe"), "all kinds of faults are listed: {report}");
    assert!(faults.values().filter_map(Value::as_u64).sum::<u64>() > 0, "{report}");
    assert!(report["operations"]["writes"].as_u64().unwrap() > 100, "{report}");
    assert!(report["violations"].as_array().unwrap().is_empty() && report["directory"].is_null(), "{report}");
    assert!(output.stderr.contains(" reads, "), "the command shows its progress: {output:?}");
    assert!(report["backups"]["checked"].as_u64().unwrap() > 0, "{report}");
    let events = std::fs::read_to_string(&history).unwrap();
    for text in [r#""found":"#, r#""omitted":"#, r#""touch":"#, "=db0/hash-", "expiring-"] {
        assert!(events.contains(text), "the history has no {text}");
    }
    sloop(&["check"]).arg(&history).run().expect_code(0);
    assert_eq!(list_files(dir.path()), [history], "all other files are deleted");
    assert!(!is_used(&data));
}

#[test]
fn interrupted_run_stops_nodes_and_deletes_files() {
    let dir = work_dir();
    let data = dir.path().join("data");
    let mut command = sloop(&["torture", "--duration", "5m", "--nodes", "3", "--data-dir", data.to_str().unwrap()]);
    let mut child = command.stderr(Stdio::null()).spawn().expect("the binary starts");
    eventually("nodes run", || is_used(&data));
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(5));
    eventually("all nodes end", || !is_used(&data));
    assert!(!data.exists());
}

#[test]
fn invalid_options_are_rejected_before_startup() {
    let dir = work_dir();
    std::fs::write(dir.path().join("file"), "text").unwrap();
    for (arguments, code, message) in [
        (&["--duration", "8days"][..], 2, "--duration 8days: at most 7days"),
        (&["--duration", "soon"], 2, "--duration soon: not a duration"),
        (&["--nodes", "2"], 2, "--nodes 2: from 3 to 30 nodes"),
        (&["--seed", "x"], 2, "x"),
        (&["--data-dir", dir.path().to_str().unwrap()], 5, "is not empty"),
    ] {
        sloop(&["torture"]).args(arguments).run().expect_error(code, message);
    }
}
