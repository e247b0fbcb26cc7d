//! Nodes whose standard output or error is full or blocked. They lose log lines, and keep running.

use std::io::{Write, pipe};
use std::os::fd::AsRawFd;

use rustix::fs::{OFlags, fcntl_setfl};

use crate::harness::{NodeBuilder, eventually, exchange};

/// A data directory whose nodes log to this file.
pub(crate) fn logging_to(path: &str) -> NodeBuilder {
    NodeBuilder::new().with_wrapper(&["sh", "-c", &format!("exec \"$@\" 2>{path}"), "sh"])
}

#[test]
fn a_full_log_loses_lines_which_are_counted() {
    let builder = logging_to("/dev/full");
    let node = builder.start_with(&["--cores", "1", "--log-level", "debug"]);
    exchange(node.http, b"no HTTP\r\n\r\n");
    eventually("lost lines are counted", || node.metric("sloop_log_lines_lost_total") > 0.0);
    node.put("k", "v");
    assert_eq!(node.terminate().status.code(), Some(0));
}

#[test]
fn a_log_that_nobody_reads_does_not_block_the_node() {
    let (_unread, mut log) = pipe().unwrap();
    fcntl_setfl(&log, OFlags::NONBLOCK).unwrap();
    while log.write(&[b'\n'; 4_096]).is_ok() {}

    let builder = logging_to(&format!("/proc/{}/fd/{}", std::process::id(), log.as_raw_fd()));
    let node = builder.start_with(&["--cores", "1"]);
    node.put("k", "v");
    assert_eq!(node.terminate().status.code(), Some(0));
}

#[test]
fn a_node_serves_and_logs_its_address_when_standard_output_is_full() {
    // The harness reads the address from the log, which replaces standard output here.
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", "exec \"$@\" 2>&1 >/dev/full", "sh"]);
    let node = builder.start_with(&["--cores", "1", "--log-level", "warn"]);
    node.put("k", "v");
}

#[test]
fn log_lines_for_the_journal_have_priorities() {
    let journal = "JOURNAL_STREAM=$(stat -L -c %d:%i /dev/fd/2) SLOOP_NONSENSE=1 exec \"$@\"";
    let builder = NodeBuilder::new().with_wrapper(&["sh", "-c", journal, "sh"]);
    let ended = builder.start_with(&["--cores", "1"]).terminate();
    assert!(ended.stderr.lines().all(|line| line.starts_with("<4>") || line.starts_with("<6>")), "{}", ended.stderr);
    let warning = ended.stderr.lines().find(|line| line.contains("SLOOP_NONSENSE")).unwrap();
    assert!(warning.starts_with("<4>"), "{warning}");
    let refused = builder.expect_failure(&["--cores", "0"]).stderr;
    assert!(refused.starts_with("<3>sloop: cores: "), "{refused}");
}
