//! `sloop bench` against a real node: its counts, and its report after an interrupted run or the end of the node.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};
use crate::machine::private_listen;
use crate::timing::Timing;

/// A run of `sloop bench` in progress.
struct Run {
    child: Child,
}

impl Run {
    fn start(node: &TestNode, arguments: &[&str]) -> Run {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
        command.args(["bench", "--json", "--keys", "1000", "--connections", "8"]).args(arguments);
        command.env("SLOOP_ADDR", node.addr.to_string()).env_remove("SLOOP_TOKEN");
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Run { child: command.spawn().expect("the binary starts") }
    }

    /// Waits for the end of the run, and returns its exit code, its report and its messages.
    fn end(self) -> (Option<i32>, Value, String) {
        let Output { status, stdout, stderr } = self.child.wait_with_output().expect("the process ends");
        let stderr = String::from_utf8_lossy(&stderr).into_owned();
        let report = serde_json::from_slice(&stdout).unwrap_or_else(|error| panic!("{error}: {stderr}"));
        (status.code(), report, stderr)
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a child can be signalled");
    }
}

/// Maximum number of requests that a run has in flight: 8 connections with a pipeline of up to 4.
const IN_FLIGHT_MAX: f64 = 32.0;

/// Waits until the run has received this many more responses.
fn wait_for_requests(node: &TestNode, more: f64) {
    let count = || node.metric("sloop_operations_total");
    let before = count();
    eventually("the run sends requests", || before + more + IN_FLIGHT_MAX <= count());
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("{value} is no number"))
}

#[test]
fn reads_find_all_preloaded_keys() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let load = Run::start(&node, &["--preload", "--operations", "0"]);
    let (code, report, stderr) = load.end();
    assert_eq!((code, &report["operations"]), (Some(0), &Value::from(0)), "{stderr}");
    assert!(number(&report["preload"]["throughput"]) > 0.0, "{report}");

    for (workload, kinds) in [("get", vec!["get"]), ("put", vec!["put"]), ("f", vec!["get", "read-modify-write"])] {
        let (code, report, stderr) = Run::start(&node, &["--workload", workload, "--operations", "500"]).end();
        assert_eq!((code, &report["operations"], &report["errors"]), (Some(0), &500.into(), &0.into()), "{stderr}");
        assert!(number(&report["seconds"]) > 0.0 && number(&report["throughput"]) > 0.0, "{report}");
        let count = |kind: &&str| report["latencies"][kind]["count"].as_u64().unwrap_or(0);
        assert_eq!(kinds.iter().map(count).sum::<u64>(), 500, "{report}");
        let reads = if workload == "put" { 0 } else { 500 };
        assert_eq!((&report["hits"], &report["misses"]), (&reads.into(), &0.into()), "{report}");
        let latency = &report["latencies"][kinds[0]];
        let percentiles = ["p50_us", "p95_us", "p99_us", "p999_us", "max_us"].map(|name| number(&latency[name]));
        assert!(percentiles.is_sorted() && percentiles[0] > 0.0, "{latency}");
    }
}

/// Checks a history with `sloop check`. Returns the exit code, the report and the messages.
fn check(history: &Path) -> (Option<i32>, Value, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    let Output { status, stdout, stderr } =
        command.args(["check", "--json"]).arg(history).output().expect("the binary starts");
    let stderr = String::from_utf8_lossy(&stderr).into_owned();
    (status.code(), serde_json::from_slice(&stdout).unwrap_or(Value::Null), stderr)
}

#[test]
fn check_accepts_a_recorded_run_and_finds_a_lost_write() {
    let (builder, folder) = (NodeBuilder::new(), tempfile::tempdir().unwrap());
    let node = builder.start();
    let path = folder.path().join("a.jsonl");
    let history = ["--history", path.to_str().unwrap(), "--preload", "--operations", "2000"];
    let run = Run::start(&node, &[&history[..], &["--workload", "f", "--pipeline", "4"]].concat());
    let (code, report, stderr) = run.end();
    assert_eq!((code, &report["errors"]), (Some(0), &0.into()), "{stderr}");

    let (code, checked, stderr) = check(&path);
    assert_eq!((code, &checked["violations"]), (Some(0), &Value::Array(vec![])), "{stderr}");
    assert_eq!((&checked["keys"], &checked["outcomes"]["unknown"]), (&1_000.into(), &0.into()), "{checked}");
    let changes = number(&report["latencies"]["read-modify-write"]["count"]);
    assert_eq!(number(&checked["outcomes"]["written"]), 1_000.0 + changes, "{checked}");
    assert_eq!(number(&checked["outcomes"]["read"]), 2_000.0, "{checked}");

    // Change the last read so that it misses the key's value.
    let recorded = std::fs::read_to_string(&path).unwrap();
    let last = recorded.lines().rfind(|line| line.contains("\"versions\"")).unwrap();
    let mut event: Value = serde_json::from_str(last).unwrap();
    event["versions"] = Value::Array(vec![]);
    std::fs::write(&path, recorded.replace(last, &event.to_string())).unwrap();
    let (code, checked, stderr) = check(&path);
    assert_eq!((code, &checked["violations"][0]["kind"]), (Some(1), &"missed-write".into()), "{stderr}");
    assert!(stderr.contains("violation"), "{stderr}");
}

#[test]
fn a_recorded_run_with_deletes_passes_the_check() {
    let (builder, folder) = (NodeBuilder::new(), tempfile::tempdir().unwrap());
    let node = builder.start();
    let path = folder.path().join("a.jsonl");
    let arguments =
        ["--history", path.to_str().unwrap(), "--preload", "--workload", "sessions", "--operations", "1000"];
    let (code, report, stderr) = Run::start(&node, &arguments).end();
    assert_eq!((code, &report["errors"]), (Some(0), &0.into()), "{stderr}");
    assert!(number(&report["latencies"]["delete"]["count"]) > 0.0, "{report}");

    let (code, checked, stderr) = check(&path);
    assert_eq!((code, &checked["violations"]), (Some(0), &Value::Array(vec![])), "{stderr}");
}

#[test]
fn invalid_histories_and_options_are_refused() {
    let (builder, folder) = (NodeBuilder::new(), tempfile::tempdir().unwrap());
    let node = builder.start();
    let path = folder.path().join("a.jsonl");
    let bench = |arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
        command.args(["bench", "--history", path.to_str().unwrap(), "--operations", "9"]).args(arguments);
        let run = command.env("SLOOP_ADDR", node.addr.to_string()).output().expect("the binary starts");
        (run.status.code(), String::from_utf8_lossy(&run.stderr).into_owned())
    };
    let (code, stderr) = bench(&["--value-size", "15"]);
    assert!(code == Some(2) && stderr.contains("--value-size 15"), "{stderr}");
    assert_eq!(bench(&[]).0, Some(0));
    let (code, stderr) = bench(&[]);
    assert!(code == Some(1) && stderr.contains("exists"), "{stderr}");

    let (code, _, stderr) = check(&folder.path().join("none"));
    assert!(code == Some(2) && stderr.contains("none: "), "{stderr}");
    std::fs::write(&path, "{\"sloop\":\"history\",\"format\":2}\n{}\n").unwrap();
    let (code, _, stderr) = check(&path);
    assert!(code == Some(2) && stderr.contains("a.jsonl:2: expected `at`"), "{stderr}");
}

#[test]
fn an_interrupted_run_prints_its_report() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let run = Run::start(&node, &["--duration", "600s", "--warmup", "0s"]);
    wait_for_requests(&node, 100.0);
    run.signal(Signal::INT);
    let (code, report, stderr) = run.end();
    assert_eq!(code, Some(0), "{stderr}");
    assert!(number(&report["operations"]) >= 100.0 && number(&report["seconds"]) < 60.0, "{report}");
}

#[test]
fn a_run_reports_errors_when_its_node_dies() {
    kill_node_during_run(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_run_ends_on_time_when_its_node_dies() {
    kill_node_during_run(Timing::Checked);
}

fn kill_node_during_run(timing: Timing) {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--listen", &private_listen()]);
    // The run must still be in progress when the node dies, however long the test takes to get there.
    let duration = if timing == Timing::Checked { "3s" } else { "600s" };
    let run = Run::start(&node, &["--duration", duration, "--warmup", "0s", "--pipeline", "4"]);
    wait_for_requests(&node, 100.0);
    let address = node.addr;
    node.kill();
    if timing == Timing::Unchecked {
        reject_reconnects(address);
        run.signal(Signal::INT);
    }
    let (code, report, stderr) = run.end();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(number(&report["errors"]) >= 8.0 && number(&report["operations"]) >= 100.0, "{report}");
    let failures = report["failures"].as_array().expect("a list of failures");
    let kinds: Vec<&str> = failures.iter().filter_map(|failure| failure["kind"].as_str()).collect();
    assert!(kinds.contains(&"connection lost") && kinds.contains(&"no connection"), "{report}");
    assert!(!stderr.contains("panicked"), "{stderr}");
    if timing == Timing::Checked {
        assert!((2.9..9.0).contains(&number(&report["seconds"])), "{report}");
    }
}

/// Resets new connections to a dead node's address until the run has seen some of its attempts to reconnect fail.
fn reject_reconnects(address: SocketAddr) {
    let listener = TcpListener::bind(address).unwrap();
    listener.set_nonblocking(true).unwrap();
    let mut attempts = 0;
    eventually("the run tries to reconnect", || {
        if let Ok((socket, _)) = listener.accept() {
            // Closing a socket with an unread handshake resets the connection.
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
            socket.peek(&mut [0]).unwrap();
            attempts += 1;
        }
        attempts >= 3 * 8
    });
}

#[test]
fn a_run_continues_after_a_restart_of_its_node() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--listen", &private_listen()]);
    let address = node.addr.to_string();
    let run = Run::start(&node, &["--duration", "600s", "--warmup", "0s"]);
    wait_for_requests(&node, 100.0);
    node.kill();
    let node = builder.start_with(&["--listen", &address]);
    wait_for_requests(&node, 100.0);
    run.signal(Signal::INT);
    let (code, report, stderr) = run.end();
    assert_eq!(code, Some(1), "{stderr}");
    assert!(number(&report["operations"]) >= 200.0, "{report}");
}

#[test]
fn latencies_include_the_time_that_an_operation_waited_for_a_stall() {
    stall_node_during_run(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn a_run_catches_up_after_a_stall() {
    stall_node_during_run(Timing::Checked);
}

fn stall_node_during_run(timing: Timing) {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let duration = if timing == Timing::Checked { "4s" } else { "600s" };
    let run = Run::start(&node, &["--duration", duration, "--warmup", "0s", "--rate", "500"]);
    wait_for_requests(&node, 100.0);
    node.signal(Signal::STOP);
    #[expect(clippy::disallowed_methods, reason = "the length of the stall is what is measured")]
    std::thread::sleep(Duration::from_secs(1));
    node.signal(Signal::CONT);
    if timing == Timing::Unchecked {
        wait_for_requests(&node, 500.0);
        run.signal(Signal::INT);
    }
    let (code, report, stderr) = run.end();
    assert_eq!(code, Some(0), "{stderr}");
    if timing == Timing::Checked {
        assert_eq!((&report["operations"], &report["unstarted"]), (&2_000.into(), &0.into()), "{report}");
    }
    // 500 operations were due during the stall of 1 s, and half of these waited for 0.5 s or longer. A closed loop
    // would show only eight slow operations.
    let latency = &report["latencies"]["put"];
    assert!(number(&latency["max_us"]) >= 0.9e6, "{latency}");
    assert!(number(&latency["p95_us"]) >= 0.4e6, "{latency}");
}

#[test]
fn without_a_node_the_error_names_the_address() {
    let bench = |arguments: &[&str]| {
        let run = Command::new(env!("CARGO_BIN_EXE_sloop")).arg("bench").args(arguments).output();
        let run = run.expect("the binary starts");
        (run.status.code(), String::from_utf8_lossy(&run.stderr).into_owned())
    };
    let (code, stderr) = bench(&["--addr", "127.0.0.1:1"]);
    assert!(code == Some(1) && stderr.contains("no node responds at 127.0.0.1:1"), "{stderr}");
    let (code, stderr) = bench(&["--workload", "e"]);
    assert!(code == Some(2) && stderr.contains("--workload e"), "{stderr}");
}
