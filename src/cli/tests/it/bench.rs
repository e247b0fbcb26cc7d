//! Tests of `sloop bench` against a real node, including interrupted runs and node failures.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sloop_harness::process::{self, is_host_variable};

use crate::command::{Finished, Run, sloop};
use crate::harness::{NodeBuilder, SLOOP, TIMEOUT, TestNode, eventually};
use crate::machine::private_listen;
use crate::timing::Timing;

/// A running `sloop bench`.
struct Bench(Child);

impl Bench {
    fn start(node: &TestNode, arguments: &[&str]) -> Bench {
        let mut command = node.command(&["bench", "--json", "--keys", "1000", "--connections", "8"]);
        Bench(command.args(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap())
    }

    /// Waits for the run to exit with `code`, and returns its report.
    #[track_caller]
    fn report(self, code: i32) -> Value {
        let finished = Finished::wait(self.0).expect_code(code);
        assert!(!finished.stderr.contains("panicked"), "{finished:?}");
        finished.json()
    }

    fn interrupt(&self) {
        kill_process(Pid::from_child(&self.0), Signal::INT).unwrap();
    }
}

/// Maximum number of requests that a run has in flight: 8 connections with a pipeline of up to 4.
const MAX_IN_FLIGHT: f64 = 32.0;

/// Waits until the benchmark has received `more` further responses.
fn wait_for_requests(node: &TestNode, more: f64) {
    let count = || node.metric("sloop_operations_total");
    let before = count();
    eventually("the run sends requests", || count() >= before + more + MAX_IN_FLIGHT);
}

fn number(value: &Value) -> f64 {
    value.as_f64().unwrap_or_else(|| panic!("{value} is not a number"))
}

#[test]
fn reads_find_all_preloaded_keys() {
    let node = NodeBuilder::new().start();
    let report = Bench::start(&node, &["--preload", "--operations", "0"]).report(0);
    assert_eq!(report["operations"], 0);
    assert!(number(&report["preload"]["throughput"]) > 0.0, "{report}");

    for (workload, kinds) in [("get", vec!["get"]), ("put", vec!["put"]), ("f", vec!["get", "read-modify-write"])] {
        let report = Bench::start(&node, &["--workload", workload, "--operations", "500"]).report(0);
        assert_eq!((&report["operations"], &report["errors"]), (&500.into(), &0.into()), "{report}");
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

#[test]
fn connections_may_exceed_the_soft_limit_on_open_files() {
    let node = NodeBuilder::new().start();
    let script = format!("ulimit -S -n 32 && exec \"$0\" bench --json --addr {} \"$@\"", node.addr);
    let mut bench = process::command(&[], "sh".as_ref(), is_host_variable);
    let report = bench.args(["-c", &script, SLOOP, "--connections", "64", "--operations", "200"]).run().expect_code(0);
    assert_eq!(report.json()["errors"], 0);
}

#[test]
fn linearizable_workloads_apply_every_write() {
    let node = NodeBuilder::new().start();
    let run = |arguments: &[&str]| {
        let mut command = node.command(&["bench", "--json", "--connections", "8", "--operations", "200", "--workload"]);
        command.args(arguments).run().expect_code(0).json()
    };
    assert_eq!(run(&["=get", "--preload"])["hits"], 200);
    assert_eq!(run(&["=cas"])["latencies"]["compare-and-set"]["count"], 200);
    run(&["=add"]);
    assert_eq!(node.command(&["get", "=.sloop:a0000000"]).run().expect_code(0).stdout.trim(), "200");
}

/// Checks a history with `sloop check`.
fn check(history: &Path) -> Finished {
    sloop(&["check", "--json"]).arg(history).run()
}

#[test]
fn check_accepts_history_and_finds_lost_write() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeBuilder::new().start();
    let path = dir.path().join("a.jsonl");
    let history = ["--history", path.to_str().unwrap(), "--preload", "--operations", "2000"];
    let report = Bench::start(&node, &[&history[..], &["--workload", "f", "--pipeline", "4"]].concat()).report(0);
    assert_eq!(report["errors"], 0);

    let checked = check(&path).expect_code(0).json();
    assert_eq!(checked["violations"], Value::Array(vec![]));
    assert_eq!((&checked["keys"], &checked["outcomes"]["unknown"]), (&1_000.into(), &0.into()), "{checked}");
    let changes = number(&report["latencies"]["read-modify-write"]["count"]);
    assert_eq!(number(&checked["outcomes"]["written"]), 1_000.0 + changes, "{checked}");
    assert_eq!(number(&checked["outcomes"]["read"]), 2_000.0, "{checked}");

    // Change the last read so that it misses the key's value.
    let recorded = fs::read_to_string(&path).unwrap();
    let last = recorded.lines().rfind(|line| line.contains("\"versions\"")).unwrap();
    let mut event: Value = serde_json::from_str(last).unwrap();
    event["versions"] = Value::Array(vec![]);
    fs::write(&path, recorded.replace(last, &event.to_string())).unwrap();
    let checked = check(&path).expect_error(1, "violation").json();
    assert_eq!(checked["violations"][0]["kind"], "missed-write");
}

#[test]
fn history_with_deletes_passes_the_check() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeBuilder::new().start();
    let path = dir.path().join("a.jsonl");
    let arguments =
        ["--history", path.to_str().unwrap(), "--preload", "--workload", "sessions", "--operations", "1000"];
    let report = Bench::start(&node, &arguments).report(0);
    assert_eq!(report["errors"], 0);
    assert!(number(&report["latencies"]["delete"]["count"]) > 0.0, "{report}");
    assert_eq!(check(&path).expect_code(0).json()["violations"], Value::Array(vec![]));
}

#[test]
fn history_records_ttl_and_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeBuilder::new().start();
    let path = dir.path().join("a.jsonl");
    let history = ["--history", path.to_str().unwrap(), "--workload", "a", "--operations", "1000"];
    Bench::start(&node, &[&history[..], &["--ttl", "1ms", "--quorum", "1"]].concat()).report(0);
    assert!(fs::read_to_string(&path).unwrap().contains(r#""quorum":1,"ttlMs":1}"#));
    check(&path).expect_code(0);
}

#[test]
fn invalid_histories_and_options_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = NodeBuilder::new().start();
    let path = dir.path().join("a.jsonl");
    let bench = || node.command(&["bench", "--history", path.to_str().unwrap(), "--operations", "9"]);
    bench().args(["--value-size", "15"]).run().expect_error(2, "--value-size 15");
    bench().run().ok();
    bench().run().expect_error(5, "exists");

    check(&dir.path().join("none")).expect_error(2, "none: ");
    fs::write(&path, "{\"sloop\":\"history\",\"format\":3}\n{}\n").unwrap();
    check(&path).expect_error(2, "a.jsonl:2: expected `at`");
}

#[test]
fn interrupted_run_prints_its_report() {
    let node = NodeBuilder::new().start();
    let run = Bench::start(&node, &["--duration", "600s", "--warmup", "0s"]);
    wait_for_requests(&node, 100.0);
    run.interrupt();
    let report = run.report(0);
    assert!(number(&report["operations"]) >= 100.0 && number(&report["seconds"]) < 60.0, "{report}");
}

#[test]
fn run_reports_errors_when_node_dies() {
    kill_node_during_run(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn run_ends_on_time_when_node_dies() {
    kill_node_during_run(Timing::Checked);
}

fn kill_node_during_run(timing: Timing) {
    let node = NodeBuilder::new().start_with(&["--listen", &private_listen()]);
    // The run must still be in progress when the node dies, however long the test takes to get there.
    let duration = if timing == Timing::Checked { "3s" } else { "600s" };
    let run = Bench::start(&node, &["--duration", duration, "--warmup", "0s", "--pipeline", "4"]);
    wait_for_requests(&node, 100.0);
    let address = node.addr;
    node.kill();
    if timing == Timing::Unchecked {
        reject_reconnects(address);
        run.interrupt();
    }
    let report = run.report(5);
    assert!(number(&report["errors"]) >= 8.0 && number(&report["operations"]) >= 100.0, "{report}");
    let failures = report["failures"].as_array().expect("a list of failures");
    let kinds: Vec<&str> = failures.iter().filter_map(|failure| failure["kind"].as_str()).collect();
    assert!(kinds.contains(&"connection lost") && kinds.contains(&"no connection"), "{report}");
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
fn run_continues_after_node_restart() {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--listen", &private_listen()]);
    let address = node.addr.to_string();
    let run = Bench::start(&node, &["--duration", "600s", "--warmup", "0s"]);
    wait_for_requests(&node, 100.0);
    node.kill();
    let node = builder.start_with(&["--listen", &address]);
    wait_for_requests(&node, 100.0);
    run.interrupt();
    let report = run.report(5);
    assert!(number(&report["operations"]) >= 200.0, "{report}");
}

#[test]
fn latencies_are_corrected_for_coordinated_omission() {
    stall_node_during_run(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn run_catches_up_after_a_stall() {
    stall_node_during_run(Timing::Checked);
}

fn stall_node_during_run(timing: Timing) {
    // A write that a stall catches between two cores is rejected for its client to retry, which a benchmark does not.
    let node = NodeBuilder::new().start_with(&["--cores", "1"]);
    let duration = if timing == Timing::Checked { "4s" } else { "600s" };
    let run = Bench::start(&node, &["--duration", duration, "--warmup", "0s", "--rate", "500"]);
    wait_for_requests(&node, 100.0);
    node.signal(Signal::STOP);
    #[expect(clippy::disallowed_methods, reason = "the length of the stall is what is measured")]
    std::thread::sleep(Duration::from_secs(1));
    node.signal(Signal::CONT);
    if timing == Timing::Unchecked {
        wait_for_requests(&node, 500.0);
        run.interrupt();
    }
    let report = run.report(0);
    if timing == Timing::Checked {
        assert_eq!((&report["operations"], &report["unstarted"]), (&2_000.into(), &0.into()), "{report}");
    }
    // 500 operations were due during the 1 s stall, and half of them waited for 0.5 s or longer. A closed-loop
    // benchmark would show only eight slow operations.
    let latency = &report["latencies"]["put"];
    assert!(number(&latency["max_us"]) >= 0.9e6, "{latency}");
    assert!(number(&latency["p95_us"]) >= 0.4e6, "{latency}");
}

#[test]
fn errors_name_the_address_or_option() {
    sloop(&["bench", "--addr", "127.0.0.1:1"]).run().expect_error(5, "no node responds at 127.0.0.1:1");
    sloop(&["bench", "--workload", "e"]).run().expect_error(2, "--workload e");
}

#[test]
fn load_test_of_the_dashboard_ends_with_its_node() {
    check_load_test_ends(|node| _ = node.terminate());
}

#[test]
fn load_test_of_the_dashboard_ends_if_its_node_is_killed() {
    check_load_test_ends(|node| _ = node.kill());
}

fn check_load_test_ends(stop: impl FnOnce(TestNode)) {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--experiments"]);
    let load = br#"{"workload": "get", "rate": 10, "seconds": 120}"#;
    node.request("POST", "/admin/experiments", &[("Content-Type", "application/json")], load).ok();
    eventually("the load test runs", || node.metric("sloop_operations_total") > 0.0);
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    let children = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("children")).ok());
    let child: u32 = children.collect::<String>().trim().parse().unwrap();

    stop(node);
    // A process that has exited has no command line.
    eventually("the load test has ended", || fs::read(format!("/proc/{child}/cmdline")).unwrap_or_default().is_empty());
}
