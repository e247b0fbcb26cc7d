//! `sloop lab`: a custom experiment, its results, and errors for mistakes.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::harness::{NodeBuilder, eventually, list_files};
use crate::machine;
use crate::timing::Timing;

fn folder() -> TempDir {
    machine::reserve();
    tempfile::Builder::new().prefix("lab-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder")
}

fn lab(folder: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    command.arg("lab").args(arguments).current_dir(folder).stdin(Stdio::null()).output().expect("the binary starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The folder of the only result.
fn result(folder: &Path) -> PathBuf {
    let mut results = fs::read_dir(folder.join("results")).expect("results exist").map(|entry| entry.unwrap().path());
    let result = results.next().expect("there is a result");
    assert!(results.next().is_none(), "there is only one result");
    result
}

#[test]
#[ignore = "slow"]
fn a_custom_experiment_kills_two_of_five_nodes_and_writes_a_report() {
    run_custom_experiment(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn the_clients_of_a_custom_experiment_keep_their_rate() {
    run_custom_experiment(Timing::Checked);
}

fn run_custom_experiment(timing: Timing) {
    let folder = folder();
    let job = r#"
title = "Two of five"

[cluster]
nodes = 5
settings = { anti_entropy_interval = "1s" }

[run]
duration = "5s"

[[clients]]
workload = "a"
rate = 100
keys = 100

[[clients]]
name = "shoppers"
carts = 2
connections = 3
rate = 30

[[faults]]
at = "1s"
for = "1s"
kill = 2

[[faults]]
at = "3s"
for = "500ms"
cut = ["n1", "n2"]

[[faults]]
at = "4s"
for = "500ms"
slow_disk = "n3"
delay = "20ms"

[[assert]]
description = "No consistency violations"
measure = "violations"
at_most = 0

[[assert]]
description = "Requests take no time at all"
measure = "p50"
at_most = 0
"#;
    fs::write(folder.path().join("mine.toml"), job).unwrap();
    let output = lab(folder.path(), &["run", "mine.toml"]);
    let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{stdout}{stderr}");
    assert!(stdout.contains("pass  No consistency violations"), "{stdout}{stderr}");
    assert!(stdout.contains("FAIL  Requests take no time at all"), "{stdout}{stderr}");
    assert!(stderr.contains("assertions failed: mine: Requests take no time at all"), "{stderr}");

    let result = result(folder.path());
    let names: Vec<String> =
        list_files(&result).iter().map(|file| file.file_name().unwrap().to_str().unwrap().to_owned()).collect();
    for name in ["report.html", "latency-over-time.png", "latency-over-time.svg", "samples.csv", "history-1.jsonl"] {
        assert!(names.iter().any(|known| known == name), "{name} is not in {names:?}");
    }
    assert!(!names.iter().any(|name| name.ends_with(".log")), "the logs of the nodes are deleted: {names:?}");
    let report = fs::read_to_string(result.join("report.html")).unwrap();
    assert!(report.contains("n1 cut from n3, n4, n5") && report.contains("n3 slow disk"), "the faults are shown");
    let samples = fs::read_to_string(result.join("samples.csv")).unwrap();
    // Clients that fall behind their rate send fewer requests.
    let least = if timing == Timing::Checked { 400 } else { 1 };
    assert!(samples.lines().count() > least, "{}", samples.lines().count());
}

#[test]
#[ignore = "slow"]
fn an_experiment_can_use_an_existing_cluster() {
    let (builder, folder) = (NodeBuilder::new(), folder());
    let node = builder.start();
    let job = "title = \"t\"\n[run]\nduration = \"500ms\"\nwarmup = \"100ms\"\n[[clients]]\nworkload = \"a\"\n\
               raw = true\nrate = \"50%\"\nkeys = 50\n[[faults]]\nkill = 1\n\
               [[assert]]\ndescription = \"all succeed\"\nmeasure = \"failed\"\nat_most = 0\n\
               [[assert]]\ndescription = \"it recovers\"\nmeasure = \"recovery\"\nat_most = 9\n";
    fs::write(folder.path().join("mine.toml"), job).unwrap();
    let output = lab(folder.path(), &["run", "mine.toml", "--addr", &node.addr.to_string()]);
    assert_eq!(output.status.code(), Some(0), "{}{}", text(&output.stdout), text(&output.stderr));
    let summary = fs::read_to_string(result(folder.path()).join("summary.csv")).unwrap();
    assert!(summary.starts_with("operation,operations,throughput,capacity,p50"), "{summary}");
}

#[test]
#[ignore = "slow"]
fn a_soak_fails_if_dead_keys_are_not_collected() {
    let folder = folder();
    let mut job = text(&lab(folder.path(), &["show", "soak"]).stdout);
    // With the lower rate and bound, the keys grow enough on a busy machine, too.
    for (field, from, to) in [
        ("tombstone_grace", "\"3s\"", "\"1h\""),
        ("duration", "\"45s\"", "\"12s\""),
        ("\nrate", "800\n", "200\n"),
        ("at_most", "25", "1"),
    ] {
        let from = format!("{field} = {from}");
        assert!(job.contains(&from), "{from}");
        job = job.replace(&from, &format!("{field} = {to}"));
    }
    fs::write(folder.path().join("leak.toml"), job).unwrap();
    let output = lab(folder.path(), &["run", "leak.toml", "--quick"]);
    let (stdout, stderr) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(1), "{stdout}{stderr}");
    assert!(stdout.contains("pass  Every run completed"), "{stdout}{stderr}");
    assert!(stdout.contains("FAIL  The number of keys levels off. growth of sloop_keys"), "{stdout}{stderr}");
    let plot = fs::read_to_string(result(folder.path()).join("soak-keys-disk-use-memory-and-p99.svg")).unwrap();
    for label in ["sloop_keys", "data_directory_bytes", "process_resident_memory_bytes", "p99, ms", "n2 stopped"] {
        assert!(plot.contains(label), "{label}");
    }
}

#[test]
#[ignore = "slow"]
fn an_interrupted_experiment_keeps_its_metrics() {
    let folder = folder();
    let job = text(&lab(folder.path(), &["show", "soak"]).stdout).replace("\"45s\"", "\"10m\"");
    fs::write(folder.path().join("long.toml"), job).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    command.args(["lab", "run", "long.toml", "--quick"]).current_dir(folder.path());
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let has_metrics = || {
        let mut results = fs::read_dir(folder.path().join("results")).into_iter().flatten().flatten();
        let csv = results.find_map(|result| fs::read_to_string(result.path().join("metrics.csv")).ok());
        let names = ["sloop_keys", "data_directory_bytes", "process_resident_memory_bytes"];
        csv.is_some_and(|csv| names.iter().all(|name| csv.contains(&format!(",n3,{name},"))))
    };
    eventually("the lab writes metrics", has_metrics);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let stderr = text(&child.wait_with_output().unwrap().stderr);
    assert!(has_metrics() && stderr.contains("the metrics collected so far are in"), "{stderr}");
    assert_eq!(list_files(&result(folder.path())).len(), 1, "the data of the nodes is removed");
}

#[test]
fn experiments_can_be_listed_and_shown_and_mistakes_are_explained() {
    let folder = folder();
    let list = text(&lab(folder.path(), &["list"]).stdout);
    let shown = text(&lab(folder.path(), &["show", "chaos"]).stdout);
    assert!(
        list.contains("chaos") && list.contains("anti-entropy") && shown.contains("kill = \"n2\""),
        "{list}{shown}"
    );

    fs::write(folder.path().join("wrong.toml"), "title = \"t\"\n[cluster]\nnodse = 5\n").unwrap();
    for (arguments, why) in [
        (&["run", "choas"][..], "did you mean \"chaos\"?"),
        (&["run", "wrong.toml"], "wrong.toml, line 3: unknown field `nodse`: did you mean `nodes`?"),
        (&["run", "none.toml"], "none.toml: No such file"),
        (&["show", "grwo"], "did you mean \"grow\"?"),
    ] {
        let refused = lab(folder.path(), arguments);
        let stderr = text(&refused.stderr);
        assert!(refused.status.code() == Some(2) && stderr.contains(why), "{arguments:?}: {stderr}");
    }
    assert!(!folder.path().join("results").exists(), "no experiment has started");
}
