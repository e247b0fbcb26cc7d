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
fn start(node: &TestNode, ttl: &str, script: &str) -> (Child, String) {
    let mut command = node.command(&["lock", "=job", "--ttl", ttl, "--", "sh", "-c", script]);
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
    let (mut first, first_token) = start(&node, "1m", "echo $SLOOP_LOCK_TOKEN; read code; exit $code");
    try_lock(&node).expect_error(1, "another client holds the lock");
    node.run(&["lock", "=job", "--timeout", "50ms", "--", "true"]).expect_error(1, "timed out");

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
    let (holder, _) = start(&node, "1m", "trap 'exit 9' TERM; sleep 600 & echo started; wait");
    kill_process(Pid::from_child(&holder), Signal::TERM).unwrap();
    Finished::wait(holder).expect_code(9);
    try_lock(&node).ok();
}

#[test]
fn killing_sloop_kills_the_command() {
    let node = NodeBuilder::new().start();
    let (mut holder, pid) = start(&node, "5s", STUBBORN);
    holder.kill().unwrap();
    holder.wait().unwrap();
    eventually("the command's child is killed", || !is_running(&pid));
}

#[test]
fn losing_the_lease_kills_the_command() {
    let node = NodeBuilder::new().start();
    let (holder, pid) = start(&node, "3s", STUBBORN);
    node.kill();
    Finished::wait(holder).expect_error(4, "lost the lock \"=job\"");
    assert!(!is_running(&pid));
}

#[test]
fn release_notices_a_broken_lock() {
    let node = NodeBuilder::new().start();
    let (mut holder, _) = start(&node, "1h", "echo started; read line");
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
