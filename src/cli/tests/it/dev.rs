//! `sloop dev`: a local cluster in one command.

use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use sloop_cluster::addrs::probe;
use tempfile::TempDir;

use crate::harness::{TIMEOUT, eventually, try_exchange};
use crate::machine;

/// A running `sloop dev`. Dropping it kills the process, and its nodes stop, too.
struct Dev {
    child: Child,
    lines: Receiver<String>,
}

fn folder() -> TempDir {
    tempfile::Builder::new().prefix("dev-").tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder for the nodes")
}

/// A base port at which all ports of three nodes are free. It is below the ephemeral ports of the kernel: a connection
/// to a node that does not listen yet could get the node's port as its own, and connect to itself.
fn free_base() -> u16 {
    static TRIED: AtomicU32 = AtomicU32::new(0);
    let is_free = |port: u16| probe(SocketAddr::from(([127, 0, 0, 1], port))).is_ok();
    loop {
        let tried = std::process::id() + TRIED.fetch_add(1, Ordering::Relaxed);
        let base = 11_000 + 30 * u16::try_from(tried % 700).expect("less than 700");
        if [0, 1, 10, 11, 20, 21].into_iter().all(|apart| is_free(base + apart)) {
            return base;
        }
    }
}

fn command(folder: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("SLOOP_")) {
        command.env_remove(name);
    }
    command.args(arguments).current_dir(folder).stdin(Stdio::null());
    command
}

fn run(folder: &Path, arguments: &[&str]) -> Output {
    command(folder, arguments).output().expect("the binary starts")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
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
    fn start(folder: &Path, base: u16) -> Dev {
        machine::reserve();
        let base = base.to_string();
        let mut command = command(folder, &["dev", "--base-port", &base, "--memory", "96MiB", "--log-level", "warn"]);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().expect("the binary starts");
        let lines = lines(child.stdout.take().expect("piped"));
        Dev { child, lines }
    }

    /// Waits for the next line that contains this text.
    fn wait_for_line(&self, part: &str) -> String {
        loop {
            let line = self.lines.recv_timeout(TIMEOUT).unwrap_or_else(|error| panic!("no {part:?}: {error}"));
            if line.contains(part) {
                return line;
            }
        }
    }

    /// Waits until the cluster is ready. Returns the processes of the nodes.
    fn wait_until_ready(&self) -> Vec<Pid> {
        self.wait_for_line("3 nodes are ready");
        let pid = |name| {
            let line = self.wait_for_line(&format!("  {name}  clients "));
            let pid = line.rsplit("process ").next().and_then(|pid| pid.parse().ok());
            Pid::from_raw(pid.unwrap_or_else(|| panic!("no process in {line:?}"))).unwrap()
        };
        let pids = ["n1", "n2", "n3"].map(pid).to_vec();
        self.wait_for_line("Ctrl-C stops");
        pids
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("a child can be signalled");
    }

    fn wait_for_exit(&mut self) -> Option<i32> {
        let mut status = None;
        eventually("sloop dev ends", || {
            status = self.child.try_wait().expect("the state of a child can be read");
            status.is_some()
        });
        status.and_then(|status| status.code())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A node without `sloop dev`. Dropping it kills the process.
struct Single(Child);

impl Drop for Single {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn wait_for_end_of(pids: &[Pid]) {
    eventually("all nodes end", || pids.iter().all(|pid| test_kill_process(*pid).is_err()));
}

#[test]
#[ignore = "slow"]
fn a_development_cluster_survives_a_dead_node_and_restarts_with_its_data() {
    let folder = folder();
    let folder = folder.path();
    let base = free_base();
    let (n1, n3) = (format!("127.0.0.1:{base}"), format!("127.0.0.1:{}", base + 20));
    let http = format!("127.0.0.1:{}", base + 1);
    let put = |at: &str, key: &str, value: &str| {
        let output = run(folder, &["put", key, value, "--addr", at]);
        assert!(output.status.success(), "put {key} on {at}: {}", text(&output.stderr));
    };
    let get = |at: &str, key: &str| {
        let output = run(folder, &["get", key, "--addr", at]);
        assert!(output.status.success(), "get {key} on {at}: {}", text(&output.stderr));
        text(&output.stdout)
    };
    let wait = |time: &str| run(folder, &["wait", "--for", "ready", "--timeout", time, "--http", &http]);
    let mut dev = Dev::start(folder, base);
    let pids = dev.wait_until_ready();

    put(&n1, "greeting", "hello");
    assert_eq!(get(&n3, "greeting"), "hello");

    kill_process(pids[1], Signal::KILL).unwrap();
    let line = dev.wait_for_line("n2 has stopped");
    assert!(line.contains("SIGKILL") && line.contains("The other nodes go on"), "{line}");
    let restart = dev.wait_for_line(" serve ");
    for n in 0..10 {
        let (one, other) = if n % 2 == 0 { (&n1, &n3) } else { (&n3, &n1) };
        put(one, &format!("k{n}"), &n.to_string());
        assert_eq!(get(other, &format!("k{n}")), n.to_string());
    }
    let status = || text(&run(folder, &["cluster", "status", "--http", &http]).stdout);
    eventually("n2 is known to be down", || status().contains("n2 is down"));
    eventually("`sloop wait` names the node that is down", || {
        let waited = wait("100ms");
        assert_eq!(waited.status.code(), Some(1));
        text(&waited.stderr).contains("n1 does not see n2 up")
    });

    // Start n2 again with the printed command.
    let words: Vec<&str> = restart.split_whitespace().skip(1).collect();
    let mut restarted = Single(command(folder, &words).stdout(Stdio::null()).spawn().unwrap());
    // Even the first reply must come from the cluster, because n2 has missed these writes.
    let n2_http = SocketAddr::from(([127, 0, 0, 1], base + 11));
    let mut first = None;
    eventually("n2 answers", || {
        first = try_exchange(n2_http, b"GET /kv/k3 HTTP/1.1\r\nHost: n2\r\nConnection: close\r\n\r\n");
        first.is_some()
    });
    let first = first.unwrap().json();
    assert!(first["level"]["n"] == 3 || first["error"].is_string(), "{first}");
    let waited = wait("60s");
    assert_eq!(waited.status.code(), Some(0), "{}", text(&waited.stderr));
    assert!(!status().contains("n2 is down"), "{}", status());
    eventually("all hints are delivered", || {
        let shown = run(folder, &["cluster", "status", "--json", "--http", &http]).stdout;
        let shown: serde_json::Value = serde_json::from_slice(&shown).unwrap();
        shown["nodes"].as_array().unwrap().iter().all(|node| node["hints"] == 0)
    });
    let n2 = format!("127.0.0.1:{}", base + 10);
    assert_eq!(get(&n2, "k3"), "3");
    kill_process(Pid::from_child(&restarted.0), Signal::TERM).unwrap();
    assert!(restarted.0.wait().unwrap().success());

    dev.signal(Signal::INT);
    dev.wait_for_line("all nodes have stopped");
    assert_eq!(dev.wait_for_exit(), Some(0));
    wait_for_end_of(&pids);

    let fewer = run(folder, &["dev", "--nodes", "2", "--base-port", &base.to_string()]);
    assert_eq!(fewer.status.code(), Some(1));
    assert!(text(&fewer.stderr).contains("has the data of 3 nodes"), "{}", text(&fewer.stderr));

    let mut dev = Dev::start(folder, base);
    let pids = dev.wait_until_ready();
    assert_eq!(get(&n3, "greeting"), "hello");
    assert_eq!(get(&n1, "k9"), "9");
    dev.signal(Signal::INT);
    assert_eq!(dev.wait_for_exit(), Some(0));
    wait_for_end_of(&pids);

    // A node that has lost its data copies it from the others.
    for lost in ["n3", "n1"] {
        std::fs::remove_dir_all(folder.join("sloop-dev").join(lost)).unwrap();
        let mut dev = Dev::start(folder, base);
        dev.wait_for_line(&format!("the data directory of {lost} is gone"));
        let pids = dev.wait_until_ready();
        assert_eq!(get(&n3, "greeting"), "hello");
        let converged = run(folder, &["wait", "--for", "converged", "--timeout", "60s", "--http", &http]);
        assert!(converged.status.success(), "{}", text(&converged.stderr));
        dev.signal(Signal::INT);
        assert_eq!(dev.wait_for_exit(), Some(0));
        wait_for_end_of(&pids);
    }
}

#[test]
fn problems_are_reported_before_any_node_starts() {
    let folder = folder();
    let folder = folder.path();
    let base = free_base();
    let taken = TcpListener::bind(("127.0.0.1", base + 11)).unwrap();
    let refused = run(folder, &["dev", "--base-port", &base.to_string()]);
    assert_eq!(refused.status.code(), Some(1));
    let stderr = text(&refused.stderr);
    let port = taken.local_addr().unwrap().port();
    assert!(stderr.contains(&format!("n2 needs port {port} for HTTP, and it is taken")), "{stderr}");
    assert!(stderr.contains("--base-port") && !folder.join("sloop-dev").exists(), "{stderr}");

    for (arguments, why) in [
        (&["dev", "--nodes", "0"][..], "from 1 to 64 nodes"),
        (&["dev", "--nodes", "three"], "three"),
        (&["dev", "--base-port", "65530"], "a port from 1 to 65514"),
        (&["dev", "--cores", "0"], "cores: \"0\" is not a whole number from 1"),
        (&["dev", "--memory", "much"], "memory: \"much\" is not a size"),
        (&["dev", "n4"], "n4"),
    ] {
        let refused = run(folder, arguments);
        let stderr = text(&refused.stderr);
        assert!(refused.status.code() == Some(2) && stderr.contains(why), "{arguments:?}: {stderr}");
    }
}
