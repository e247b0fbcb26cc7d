//! Tests of `sloop lab`: custom experiments, their results, and error messages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::command::{Finished, Run, sloop};
use crate::harness::{NodeBuilder, eventually, list_files};
use crate::machine;
use crate::timing::Timing;

fn work_dir() -> TempDir {
    machine::reserve();
    machine::temp_dir()
}

fn lab(dir: &Path, arguments: &[&str]) -> Finished {
    sloop(&["lab"]).args(arguments).current_dir(dir).run()
}

/// Returns the directory of the only result.
fn result(dir: &Path) -> PathBuf {
    let mut results = fs::read_dir(dir.join("results")).expect("results exist").map(|entry| entry.unwrap().path());
    let result = results.next().expect("there is a result");
    assert!(results.next().is_none(), "there is only one result");
    result
}

#[test]
#[ignore = "slow"]
fn custom_experiment_injects_faults_and_writes_report() {
    run_custom_experiment(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn experiment_clients_keep_their_rate() {
    run_custom_experiment(Timing::Checked);
}

fn run_custom_experiment(timing: Timing) {
    let dir = work_dir();
    let experiment = r#"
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
    fs::write(dir.path().join("mine.toml"), experiment).unwrap();
    let output =
        lab(dir.path(), &["run", "mine.toml"]).expect_error(1, "assertions failed: mine: Requests take no time at all");
    assert!(output.stdout.contains("pass  No consistency violations"), "{output:?}");
    assert!(output.stdout.contains("FAIL  Requests take no time at all"), "{output:?}");

    let result = result(dir.path());
    let names: Vec<String> =
        list_files(&result).iter().map(|file| file.file_name().unwrap().to_str().unwrap().to_owned()).collect();
    for name in ["report.html", "latency-over-time.png", "latency-over-time.svg", "samples.csv", "history-1.jsonl"] {
        assert!(names.iter().any(|found| found == name), "{name} is not in {names:?}");
    }
    assert!(!names.iter().any(|name| name.ends_with(".log")), "the logs of the nodes are deleted: {names:?}");
    let report = fs::read_to_string(result.join("report.html")).unwrap();
    assert!(report.contains("n1, n2 cut from n3, n4, n5") && report.contains("n3 slow disk"), "the faults are shown");
    let samples = fs::read_to_string(result.join("samples.csv")).unwrap();
    // Clients that fall behind their rate send fewer requests.
    let min_samples = if timing == Timing::Checked { 400 } else { 1 };
    assert!(samples.lines().count() > min_samples, "{}", samples.lines().count());
}

#[test]
#[ignore = "slow"]
fn experiment_can_use_existing_cluster() {
    let dir = work_dir();
    let node = NodeBuilder::new().start();
    let experiment = "title = \"t\"\n[run]\nduration = \"500ms\"\nwarmup = \"100ms\"\n[[clients]]\nworkload = \"a\"\n\
               raw = true\nrate = \"50%\"\nkeys = 50\n[[faults]]\nkill = 1\n\
               [[assert]]\ndescription = \"all succeed\"\nmeasure = \"failed\"\nat_most = 0\n\
               [[assert]]\ndescription = \"it recovers\"\nmeasure = \"recovery\"\nat_most = 9\n";
    fs::write(dir.path().join("mine.toml"), experiment).unwrap();
    lab(dir.path(), &["run", "mine.toml", "--addr", &node.addr.to_string()]).ok();
    let summary = fs::read_to_string(result(dir.path()).join("summary.csv")).unwrap();
    assert!(summary.starts_with("operation,operations,throughput,capacity,goodput,p50"), "{summary}");
}

#[test]
#[ignore = "slow"]
fn soak_test_detects_uncollected_tombstones() {
    let dir = work_dir();
    let mut experiment = lab(dir.path(), &["show", "soak"]).ok();
    // Lower the rate and the assertion's limit, so that the key count exceeds the limit even on a busy machine.
    for (field, from, to) in [
        ("tombstone_grace", "\"3s\"", "\"1h\""),
        ("duration", "\"45s\"", "\"12s\""),
        ("\nrate", "400\n", "200\n"),
        ("at_most", "25", "1"),
    ] {
        let from = format!("{field} = {from}");
        assert!(experiment.contains(&from), "{from}");
        experiment = experiment.replace(&from, &format!("{field} = {to}"));
    }
    fs::write(dir.path().join("leak.toml"), experiment).unwrap();
    let output = lab(dir.path(), &["run", "leak.toml", "--quick"]).expect_code(1);
    assert!(output.stdout.contains("pass  Every run completed"), "{output:?}");
    assert!(output.stdout.contains("FAIL  The number of keys levels off. growth of sloop_keys"), "{output:?}");
    let plot = fs::read_to_string(result(dir.path()).join("soak-keys-disk-use-memory-and-p99.svg")).unwrap();
    for label in ["sloop_keys", "data_directory_bytes", "process_resident_memory_bytes", "p99, ms", "n2 stopped"] {
        assert!(plot.contains(label), "{label}");
    }
}

#[test]
#[ignore = "slow"]
fn interrupted_experiment_keeps_its_metrics() {
    let dir = work_dir();
    let experiment = lab(dir.path(), &["show", "soak"]).ok().replace("\"45s\"", "\"10m\"");
    fs::write(dir.path().join("long.toml"), experiment).unwrap();
    let mut command = sloop(&["lab", "run", "long.toml", "--quick"]);
    let child = command.current_dir(dir.path()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let has_metrics = || {
        let mut results = fs::read_dir(dir.path().join("results")).into_iter().flatten().flatten();
        let csv = results.find_map(|result| fs::read_to_string(result.path().join("metrics.csv")).ok());
        let names = ["sloop_keys", "data_directory_bytes", "process_resident_memory_bytes"];
        csv.is_some_and(|csv| names.iter().all(|name| csv.contains(&format!(",n3,{name},"))))
    };
    eventually("the lab writes metrics", has_metrics);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let stderr = Finished::wait(child).stderr;
    assert!(has_metrics() && stderr.contains("the metrics collected so far are in"), "{stderr}");
    assert_eq!(list_files(&result(dir.path())).len(), 2, "only the metrics and the history are left");
}

#[test]
fn list_show_and_error_messages() {
    let dir = work_dir();
    let list = lab(dir.path(), &["list"]).ok();
    assert!(list.contains("chaos") && list.contains("anti-entropy"), "{list}");
    let chaos = lab(dir.path(), &["show", "chaos"]).ok();
    assert!(chaos.contains("kill = \"n2\""), "{chaos}");

    fs::write(dir.path().join("wrong.toml"), "title = \"t\"\n[cluster]\nnodse = 5\n").unwrap();
    for (arguments, message) in [
        (&["run", "choas"][..], "did you mean \"chaos\"?"),
        (&["run", "wrong.toml"], "wrong.toml, line 3: unknown field `nodse`: did you mean `nodes`?"),
        (&["run", "none.toml"], "none.toml: No such file"),
        (&["show", "grwo"], "did you mean \"grow\"?"),
    ] {
        lab(dir.path(), arguments).expect_error(2, message);
    }
    assert!(!dir.path().join("results").exists(), "no experiment has started");
}

#[test]
#[ignore = "slow"]
fn failing_experiments_stop_no_others_and_share_one_report() {
    let dir = work_dir();
    // Nothing listens on port 1, so every experiment fails.
    let output = lab(dir.path(), &["run", "all", "--quick", "--addr", "127.0.0.1:1"]);
    assert!(output.code != Some(0) && output.stderr.contains("[9/9]"), "{output:?}");
    let report = fs::read_to_string(result(dir.path()).join("report.html")).unwrap();
    assert!(report.contains("0 of 9 passed") && !report.contains("has not been run"));
}
