//! Checks that a node whose standard output or error is full or blocked drops log lines and keeps running.

use std::io::{Write, pipe};
use std::os::fd::AsRawFd;

use rustix::fs::{OFlags, fcntl_setfl};

use crate::harness::{NodeBuilder, eventually, exchange};

/// Returns a builder for nodes that log to this file.
fn logging_to(path: &str) -> NodeBuilder {
    NodeBuilder::new().with_wrapper(&["sh", "-c", &format!("exec \"$@\" 2>{path}"), "sh"])
}

#[test]
fn dropped_log_lines_are_counted() {
    let builder = logging_to("/dev/full");
    let node = builder.start_with(&["--cores", "1", "--log-level", "debug"]);
    exchange(node.http, b"no HTTP\r\n\r\n");
    eventually("lost lines are counted", || node.metric("sloop_log_lines_lost_total") > 0.0);
    node.put("k", "v");
    assert_eq!(node.terminate().status.code(), Some(0));
}

#[test]
fn blocked_log_does_not_block_node() {
    let (_unread, mut log) = pipe().unwrap();
    fcntl_setfl(&log, OFlags::NONBLOCK).unwrap();
    while log.write(&[b'\n'; 4_096]).is_ok() {}

    let builder = logging_to(&format!("/proc/{}/fd/{}", std::process::id(), log.as_raw_fd()));
    let node = builder.start_with(&["--cores", "1"]);
    node.put("k", "v");
    assert_eq!(node.terminate().status.code(), Some(0));
}

#[test]
fn node_serves_when_stdout_is_full() {
    // The harness reads the address from the log, which replaces standard output here.
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "exec \"$@\" 2>&1 >/dev/full", "sh"]);
    let node = builder.start_with(&["--cores", "1", "--log-level", "warn"]);
    node.put("k", "v");
}

#[test]
fn journal_log_lines_have_priorities() {
    let journal = "JOURNAL_STREAM=$(stat -L -c %d:%i /dev/fd/2) SLOOP_NONSENSE=1 exec \"$@\"";
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", journal, "sh"]);
    let exit = builder.start_with(&["--cores", "1"]).terminate();
    assert!(exit.stderr.lines().all(|line| line.starts_with("<4>") || line.starts_with("<6>")), "{}", exit.stderr);
    let warning = exit.stderr.lines().find(|line| line.contains("SLOOP_NONSENSE")).unwrap();
    assert!(warning.starts_with("<4>"), "{warning}");
    let error = builder.expect_failure(&["--cores", "0"]).stderr;
    assert!(error.starts_with("<3>sloop: cores: "), "{error}");
}
