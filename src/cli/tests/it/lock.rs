//! Tests of `sloop lock`.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};

use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process};

use crate::command::{Finished, Run, sloop};
use crate::harness::{NodeBuilder, TestNode, eventually};

/// A script with a child that ignores SIGTERM. It prints the child's process ID.
const STUBBORN: &str = r#"sh -c 'trap "" TERM; echo $$; exec sleep 600' & wait"#;

/// Starts a script under the lock `=job`, and returns the first line that it prints.
fn start(node: &TestNode, options: &[&str], script: &str) -> (Child, String) {
    let mut command = node.command(&[&["lock", "=job"], options, &["--", "sh", "-c", script]].concat());
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(!line.is_empty(), "{:?}", Finished::wait(child));
    (child, line.trim().to_owned())
}

fn is_running(pid: &str) -> bool {
    Process::new(pid.parse().unwrap()).is_ok()
}

fn try_lock(node: &TestNode) -> Finished {
    node.run(&["lock", "=job", "--timeout", "0s", "--", "true"])
}

#[test]
fn command_runs_alone_with_an_increasing_token() {
    let node = NodeBuilder::new().start();
    let (mut first, first_token) = start(&node, &["--ttl", "1m"], "echo $SLOOP_LOCK_TOKEN; read code; exit $code");
    try_lock(&node).expect_error(1, "another client holds the lock");
    node.run(&["lock", "=job", "--timeout", "50ms", "--", "true"]).expect_error(1, "timed out");
    assert!(node.run(&["get", "=job"]).ok().contains(&format!(" pid={} ", first.id())));
    node.run(&["lock", "=job", "--timeout", "0s", "-E", "75", "--", "true"]).expect_code(75);

    let mut second = node.command(&["lock", "=job", "--timeout", "30s", "--", "printenv", "SLOOP_LOCK_TOKEN"]);
    let second = second.stdout(Stdio::piped()).spawn().unwrap();
    writeln!(first.stdin.as_mut().unwrap(), "7").unwrap();
    assert_eq!(Finished::wait(first).expect_code(7).stderr, "");
    assert!(Finished::wait(second).ok().trim().parse::<u64>().unwrap() > first_token.parse().unwrap());

    node.run(&["lock", "=job", "--", "no-such-program"]).expect_error(127, "cannot run no-such-program");
    let umask = format!("{:04o}\n", Process::myself().unwrap().status().unwrap().umask.unwrap());
    assert_eq!(node.run(&["lock", "=job", "--timeout", "0s", "--", "sh", "-c", "umask"]).ok(), umask);
}

#[test]
fn signals_reach_the_command() {
    let node = NodeBuilder::new().start();
    let (holder, _) = start(&node, &["--ttl", "1m"], "trap 'exit 9' TERM; sh -c 'echo started; exec sleep 600' & wait");
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    Finished::wait(holder).expect_code(9);
    try_lock(&node).ok();
}

#[test]
fn killing_sloop_kills_the_command() {
    let node = NodeBuilder::new().start();
    let (mut holder, pid) = start(&node, &["--ttl", "5s"], STUBBORN);
    holder.kill().unwrap();
    holder.wait().unwrap();
    eventually("the command's child is killed", || !is_running(&pid));
}

#[test]
fn losing_the_lease_kills_the_command() {
    let node = NodeBuilder::new().start();
    let (holder, pid) = start(&node, &["--ttl", "3s"], STUBBORN);
    node.kill();
    Finished::wait(holder).expect_error(4, "lost the lock \"=job\"");
    assert!(!is_running(&pid));
}

#[test]
fn release_notices_a_broken_lock() {
    let node = NodeBuilder::new().start();
    let (mut holder, _) = start(&node, &["--ttl", "1h"], "echo started; read line");
    node.run(&["put", "=job", "other"]).ok();
    writeln!(holder.stdin.as_mut().unwrap()).unwrap();
    Finished::wait(holder).expect_error(4, "lost the lock \"=job\"");
    assert_eq!(node.run(&["get", "=job"]).ok(), "other");
}

#[test]
fn usage_errors_need_no_node() {
    sloop(&["lock", "job", "--", "true"]).run().expect_error(2, "use \"=job\"");
    sloop(&["lock", "=job"]).run().expect_error(2, "the command is missing");
    sloop(&["lock", "=job", "--ttl", "10", "--", "true"]).run().expect_error(2, "--ttl 10");
}

#[test]
fn children_may_take_their_time_to_stop_while_the_lease_lasts() {
    let node = NodeBuilder::new().start();
    let (holder, pid) = start(&node, &["--ttl", "3s"], STUBBORN);
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    let revision = || node.run(&["get", "=job", "--revision"]).ok();
    for _ in 0..2 {
        let before = revision();
        eventually("the lease is renewed", || revision() != before);
        assert!(is_running(&pid));
    }
    node.kill();
    Finished::wait(holder).expect_code(4);
    assert!(!is_running(&pid));
}

#[test]
fn kill_after_limits_the_time_to_stop() {
    let node = NodeBuilder::new().start();
    let (holder, pid) = start(&node, &["--ttl", "1h", "--kill-after", "50ms"], STUBBORN);
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    Finished::wait(holder).expect_code(137);
    assert!(!is_running(&pid));
    try_lock(&node).ok();
}

#[test]
fn waiter_may_start_before_the_cluster() {
    let builder = NodeBuilder::new();
    // No other test uses this address, so the port stays free.
    let node = builder.start_with(&["--listen", "127.0.0.77:0"]);
    let address = node.addr.to_string();
    node.kill();
    let lock = |timeout| sloop(&["lock", "=job", "--addr", &address, "--timeout", timeout, "--", "true"]);
    lock("50ms").run().expect_error(5, "no node responds");
    let mut waiter = lock("1m").stderr(Stdio::piped()).spawn().unwrap();
    BufReader::new(waiter.stderr.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    let _node = builder.start_with(&["--listen", &address]);
    Finished::wait(waiter).ok();
}

#[test]
fn command_keeps_the_setting_for_huge_pages() {
    let setting = |status: &str| status.lines().find(|line| line.starts_with("THP_enabled:")).unwrap().to_owned();
    let status_of = |process: &str| std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let node = NodeBuilder::new().start();
    let locked = node.run(&["lock", "=job", "--", "cat", "/proc/self/status"]).ok();
    assert_eq!(setting(&locked), setting(&status_of("self")));
    assert_eq!(setting(&status_of(&node.pid().to_string())), "THP_enabled:\t0");
}
