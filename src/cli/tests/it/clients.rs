//! The Python client, which was written from docs/PROTOCOL.md alone, and the command line, against a real node.

use std::path::Path;
use std::process::{Command, Output, Stdio};

use crate::harness::{NodeBuilder, TestNode};

#[test]
#[ignore = "needs python3"]
fn the_python_client_and_the_node_follow_the_protocol() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    run_script("python3", "test_protocol.py", &node.addr.to_string());
}

/// Runs a script of `src/python/tests` with this interpreter. It must succeed.
fn run_script(python: &str, script: &str, argument: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests").join(script);
    let run = Command::new(python).arg("-B").arg(script).arg(argument).output();
    let run = run.unwrap_or_else(|error| panic!("{python}: {error}. `.ci/run setup` installs it"));
    assert!(run.status.success(), "{}{}", text(&run.stdout), text(&run.stderr));
}

#[test]
#[ignore = "needs python3"]
fn the_python_client_fails_over_and_reconnects() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    run_script("python3", "reconnects.py", &node.addr.to_string());
}

#[test]
#[ignore = "needs schemathesis and openapi-python-client"]
fn openapi_tools_work_against_a_node() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    run_script("/var/tmp/sloop-openapi-tools/bin/python", "openapi.py", &format!("http://{}", node.http));
}

#[test]
#[ignore = "needs python3"]
fn the_checker_of_the_examination_finds_known_violations() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests");
    let run = Command::new("python3").args(["-B", "-m", "unittest", "test_checker"]).current_dir(folder).output();
    let run = run.expect("python3 is installed (Debian: python3)");
    assert!(run.status.success(), "{}", text(&run.stderr));
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn sloop(node: &TestNode, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
    command.args(arguments).env("SLOOP_ADDR", node.addr.to_string()).stdin(Stdio::null());
    command.output().expect("the binary starts")
}

#[test]
fn the_command_line_puts_gets_and_deletes() {
    let builder = NodeBuilder::new();
    let node = builder.start();
    let put = sloop(&node, &["put", "greeting", "hello"]);
    assert_eq!(put.status.code(), Some(0), "{}", text(&put.stderr));

    let get = sloop(&node, &["get", "greeting"]);
    assert_eq!((get.status.code(), text(&get.stdout).trim_end()), (Some(0), "hello"), "{}", text(&get.stderr));
    let keys = sloop(&node, &["keys", "--prefix", "gr"]);
    assert_eq!((keys.status.code(), text(&keys.stdout).trim_end()), (Some(0), "greeting"), "{}", text(&keys.stderr));

    assert_eq!(sloop(&node, &["del", "greeting"]).status.code(), Some(0));
    let gone = sloop(&node, &["get", "greeting"]);
    assert_eq!((gone.status.code(), text(&gone.stdout).as_str()), (Some(1), ""), "{}", text(&gone.stderr));
    assert_eq!(sloop(&node, &["get"]).status.code(), Some(2), "a key is missing");
}
