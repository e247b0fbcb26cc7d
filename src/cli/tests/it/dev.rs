//! Tests of `sloop dev`, which starts a local cluster with one command.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sloop_harness::addrs::probe;

use crate::command::{Finished, Run, sloop};
use crate::harness::{TIMEOUT, eventually, set_cluster_version, try_exchange};
use crate::machine::{self, temp_dir};
use crate::redis::RedisClient;

/// A running `sloop dev`. Dropping it kills the process, which also stops its nodes.
struct Dev {
    process: KillOnDrop,
    lines: Receiver<String>,
}

/// Returns a base port at which all ports of three nodes are free. It is below the ephemeral range, because otherwise a
/// connection to a node that is not listening yet could be assigned that very port and connect to itself.
fn free_base_port() -> u16 {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    let is_free = |port: u16| probe(SocketAddr::from(([127, 0, 0, 1], port))).is_ok();
    loop {
        let attempt = std::process::id() + ATTEMPTS.fetch_add(1, Ordering::Relaxed);
        let base = 11_000 + 30 * u16::try_from(attempt % 700).expect("less than 700");
        if [0, 1, 2, 10, 11, 12, 20, 21, 22].into_iter().all(|offset| is_free(base + offset)) {
            return base;
        }
    }
}

fn command(dir: &Path, arguments: &[&str]) -> Command {
    let mut command = sloop(arguments);
    command.current_dir(dir);
    command
}

fn run(dir: &Path, arguments: &[&str]) -> Finished {
    command(dir, arguments).run()
}

#[expect(clippy::disallowed_methods, reason = "a thread reads the pipe, or the child would block")]
fn lines(from: impl std::io::Read + Send + 'static) -> Receiver<String> {
    let (sender, lines) = channel();
    std::thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            // The receiver may be gone.
            let _ = sender.send(line);
        }
    });
    lines
}

impl Dev {
    fn start(dir: &Path, base: u16) -> Dev {
        machine::reserve();
        let base = base.to_string();
        let mut command = command(dir, &["dev", "--base-port", &base, "--memory", "96MiB", "--log-level", "warn"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().expect("the binary starts");
        let lines = lines(child.stdout.take().expect("piped"));
        Dev { process: KillOnDrop(child), lines }
    }

    /// Waits for the next line that contains this text.
    fn wait_for_line(&self, text: &str) -> String {
        loop {
            let line = self.lines.recv_timeout(TIMEOUT).unwrap_or_else(|error| panic!("no {text:?}: {error}"));
            if line.contains(text) {
                return line;
            }
        }
    }

    /// Waits until the cluster is ready, and returns the process IDs of its nodes.
    fn wait_until_ready(&self) -> Vec<Pid> {
        self.wait_for_line("3 nodes are ready");
        let pid = |name| {
            let line = self.wait_for_line(&format!("  {name}  clients "));
            let pid = line.rsplit("process ").next().and_then(|pid| pid.parse().ok());
            Pid::from_raw(pid.unwrap_or_else(|| panic!("no process in {line:?}"))).unwrap()
        };
        let pids = ["n1", "n2", "n3"].map(pid).to_vec();
        self.wait_for_line("  redis-cli -p ");
        self.wait_for_line("Ctrl-C stops");
        pids
    }

    /// Sends Ctrl-C, and waits until `sloop dev` and the nodes with these process IDs have exited.
    fn stop(mut self, pids: &[Pid]) {
        self.process.stop(Signal::INT);
        self.wait_for_line("all nodes have stopped");
        eventually("all nodes exit", || pids.iter().all(|pid| test_kill_process(*pid).is_err()));
    }
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl KillOnDrop {
    /// Sends a signal, and asserts that the process exits successfully.
    fn stop(&mut self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
        eventually("the process exits", || self.0.try_wait().unwrap().is_some());
        assert_eq!(self.0.wait().unwrap().code(), Some(0));
    }
}

#[test]
fn dev_migrates_its_nodes() {
    let dir = temp_dir();
    let base = free_base_port();
    let address = format!("127.0.0.1:{base}");
    let dev = Dev::start(dir.path(), base);
    let pids = dev.wait_until_ready();
    run(dir.path(), &["put", "k", "v", "--addr", &address]).ok();
    dev.stop(&pids);
    for name in ["n1", "n2", "n3"] {
        set_cluster_version(&dir.path().join("sloop-dev").join(name), 1);
    }

    let dev = Dev::start(dir.path(), base);
    let pids = dev.wait_until_ready();
    assert_eq!(run(dir.path(), &["get", "k", "--addr", &address]).ok().trim_end(), "v");
    dev.stop(&pids);
}

#[test]
#[ignore = "slow"]
fn dev_cluster_survives_node_failure_and_restart() {
    let dir = temp_dir();
    let dir = dir.path();
    let base = free_base_port();
    let n1 = format!("127.0.0.1:{base}");
    let n3 = format!("127.0.0.1:{}", base + 20);
    let http = format!("127.0.0.1:{}", base + 1);
    let put = |address: &str, key: &str, value: &str| run(dir, &["put", key, value, "--addr", address]).ok();
    let get = |address: &str, key: &str| run(dir, &["get", key, "--addr", address]).ok();
    let wait = |timeout: &str| run(dir, &["wait", "--for", "ready", "--timeout", timeout, "--http", &http]);
    let dev = Dev::start(dir, base);
    let pids = dev.wait_until_ready();

    put(&n1, "greeting", "hello");
    assert_eq!(get(&n3, "greeting"), "hello");
    assert_eq!(RedisClient::connect(([127, 0, 0, 1], base + 12).into()).call("INCR visits"), ":1");

    kill_process(pids[1], Signal::KILL).unwrap();
    let line = dev.wait_for_line("n2 has stopped");
    assert!(line.contains("SIGKILL") && line.contains("The other nodes keep running"), "{line}");
    let restart = dev.wait_for_line(" serve ");
    for n in 0..10 {
        let (writer, reader) = if n % 2 == 0 { (&n1, &n3) } else { (&n3, &n1) };
        put(writer, &format!("k{n}"), &n.to_string());
        assert_eq!(get(reader, &format!("k{n}")), n.to_string());
    }
    let status = || run(dir, &["cluster", "status", "--http", &http]).stdout;
    eventually("n2 is known to be down", || status().contains("n2 is down"));
    eventually("`sloop wait` names the node that is down", || {
        wait("100ms").expect_code(1).stderr.contains("n2 is down")
    });

    // Start n2 again with the printed command.
    let arguments: Vec<&str> = restart.split_whitespace().skip(1).collect();
    let mut restarted = KillOnDrop(command(dir, &arguments).stdout(Stdio::null()).spawn().unwrap());
    // Even the first response must come from a quorum, because n2 has missed these writes.
    let n2_http = SocketAddr::from(([127, 0, 0, 1], base + 11));
    let mut first = None;
    eventually("n2 responds", || {
        first = try_exchange(n2_http, b"GET /kv/k3 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        first.is_some()
    });
    let first = first.unwrap().json();
    assert!(first["level"]["n"] == 3 || first["error"].is_string(), "{first}");
    wait("60s").ok();
    assert!(!status().contains("n2 is down"), "{}", status());
    eventually("all hints are delivered", || {
        let status = run(dir, &["cluster", "status", "--json", "--http", &http]).json();
        status["nodes"].as_array().unwrap().iter().all(|node| node["hints"] == 0)
    });
    let n2 = format!("127.0.0.1:{}", base + 10);
    assert_eq!(get(&n2, "k3"), "3");
    restarted.stop(Signal::TERM);

    dev.stop(&pids);

    run(dir, &["dev", "--nodes", "2", "--base-port", &base.to_string()]).expect_error(5, "has the data of 3 nodes");

    let dev = Dev::start(dir, base);
    let pids = dev.wait_until_ready();
    assert_eq!(get(&n3, "greeting"), "hello");
    assert_eq!(get(&n1, "k9"), "9");
    dev.stop(&pids);

    // A node that has lost its data directory restores the data from the other replicas.
    for lost in ["n3", "n1"] {
        std::fs::remove_dir_all(dir.join("sloop-dev").join(lost)).unwrap();
        let dev = Dev::start(dir, base);
        dev.wait_for_line(&format!("the data directory of {lost} is gone"));
        let pids = dev.wait_until_ready();
        assert_eq!(get(&n3, "greeting"), "hello");
        run(dir, &["wait", "--for", "converged", "--timeout", "60s", "--http", &http]).ok();
        dev.stop(&pids);
    }
}

#[test]
fn errors_are_reported_before_any_node_starts() {
    let dir = temp_dir();
    let dir = dir.path();
    let base = free_base_port();
    let listener = TcpListener::bind(("127.0.0.1", base + 11)).unwrap();
    let stderr = run(dir, &["dev", "--base-port", &base.to_string()]).expect_code(5).stderr;
    let port = listener.local_addr().unwrap().port();
    assert!(stderr.contains(&format!("n2 needs port {port} for HTTP, but it is in use")), "{stderr}");
    assert!(stderr.contains("--base-port") && !dir.join("sloop-dev").exists(), "{stderr}");

    for (arguments, message) in [
        (&["dev", "--nodes", "0"][..], "from 1 to 64 nodes"),
        (&["dev", "--nodes", "three"], "three"),
        (&["dev", "--base-port", "65530"], "a port from 1 to 65513"),
        (&["dev", "--cores", "0"], "cores: \"0\" is not an integer from 1"),
        (&["dev", "--memory", "much"], "memory: \"much\" is not a size"),
        (&["dev", "n4"], "n4"),
    ] {
        run(dir, arguments).expect_error(2, message);
    }
}
