//! The choice of the I/O backend, on hosts with and without io_uring.

use std::thread;

use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

use crate::harness::Home;
use crate::machine::{self, require_root};

/// The numbers of `io_uring_setup`, `io_uring_enter` and `io_uring_register`, which are the same on all architectures.
const IO_URING_CALLS: [i64; 3] = [425, 426, 427];

const EPERM: u32 = 1;
const ENOSYS: u32 = 38;

/// Runs `test` on a thread whose child processes get `errno` from a system call, as they would in a container.
fn with_call_denied(call: i64, errno: u32, test: impl FnOnce() + Send) {
    let architecture = std::env::consts::ARCH.try_into().unwrap();
    let rules = [(call, vec![])].into();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Errno(errno), architecture).unwrap();
    let program = BpfProgram::try_from(filter).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| {
            machine::reserve();
            seccompiler::apply_filter(&program).unwrap();
            test();
        });
    });
}

/// Starts a node with `setting`, and asserts that it serves on the `expected` backend and reports that exactly once.
/// Returns the log line.
fn assert_backend(home: &Home, setting: &str, expected: &str) -> String {
    let node = home.start_with(&["--io-backend", setting]);
    node.put("key", expected);
    assert_eq!(node.values("key"), [expected]);
    let metrics = String::from_utf8(node.get("/metrics").body).unwrap();
    let exported: Vec<&str> = metrics.lines().filter(|line| line.starts_with("sloop_io_backend_info")).collect();
    assert_eq!(exported, [format!("sloop_io_backend_info{{backend=\"{expected}\"}} 1")]);

    let ended = node.terminate();
    assert!(ended.status.success(), "{}", ended.stderr);
    let logged: Vec<&str> = ended.stderr.lines().filter(|line| line.contains("I/O backend")).collect();
    assert!(logged.len() == 1 && logged[0].contains(&format!("backend={expected}")), "{}", ended.stderr);
    logged[0].to_owned()
}

#[test]
fn a_node_falls_back_if_seccomp_denies_io_uring() {
    for (call, errno) in IO_URING_CALLS.into_iter().zip([ENOSYS, EPERM, EPERM]) {
        with_call_denied(call, errno, || {
            let logged = assert_backend(&Home::new(), "auto", "blocking");
            assert!(logged.contains("io_uring is unavailable"), "{logged}");
        });
    }
}

#[test]
fn a_node_falls_back_if_memlock_is_too_small() {
    let home = Home::new().run_with(&["sh", "-c", "ulimit -l 64 && exec \"$@\"", "sh"]);
    let logged = assert_backend(&home, "auto", "blocking");
    assert!(logged.contains("ulimit -l"), "{logged}");
}

/// The limit is enough for the first cores, but not for all of them.
#[test]
#[ignore = "needs root"]
fn a_node_starts_if_memlock_runs_out_midway() {
    require_root();
    let home = Home::new().run_with(&["prlimit", "--memlock=1048576"]).run_by_nobody();
    let node = home.start_with(&["--io-backend", "auto", "--cores", "16", "--memory", "2GiB"]);
    for key in 0..64 {
        node.put(&key.to_string(), "value");
    }
    assert!(node.terminate().status.success());
}

#[test]
fn a_node_that_requires_io_uring_does_not_fall_back() {
    with_call_denied(IO_URING_CALLS[0], EPERM, || {
        let ended = Home::new().refused(&["--io-backend", "io_uring"]);
        assert_eq!(ended.status.code(), Some(1));
        assert!(
            ended.stderr.contains("io_uring") && ended.stderr.contains("io_backend = \"auto\""),
            "{}",
            ended.stderr
        );
    });
}

#[test]
fn the_blocking_backend_can_be_forced() {
    assert_backend(&Home::new(), "blocking", "blocking");
}

#[test]
#[ignore = "needs io_uring"]
fn io_uring_is_the_default_and_shares_its_format() {
    let home = Home::new();
    assert_backend(&home, "auto", "io_uring");
    for (writer, reader) in [("io_uring", "blocking"), ("blocking", "io_uring")] {
        let node = home.start_with(&["--io-backend", writer]);
        node.put("writer", writer);
        node.kill();
        assert_eq!(home.start_with(&["--io-backend", reader]).values("writer"), [writer]);
    }
}
