//! Runs the command-line client and the Python client, which was written from docs/reference/protocol.md alone, against
//! a real node.

use std::path::Path;
use std::process::Command;

use crate::command::Run;
use crate::harness::NodeBuilder;

#[test]
#[ignore = "needs python3"]
fn node_passes_python_protocol_checks() {
    let node = NodeBuilder::new().start();
    run_script("python3", "test_protocol.py", &node.addr.to_string());
}

/// Runs a script from `src/python/tests` with this interpreter, and asserts that it succeeds.
fn run_script(python: &str, script: &str, argument: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests").join(script);
    Command::new(python).arg("-B").arg(script).arg(argument).run().ok();
}

#[test]
#[ignore = "needs python3"]
fn python_client_fails_over_and_reconnects() {
    let node = NodeBuilder::new().start();
    run_script("python3", "reconnects.py", &node.addr.to_string());
}

#[test]
#[ignore = "needs schemathesis and openapi-python-client"]
fn openapi_tools_work_against_a_node() {
    let node = NodeBuilder::new().start();
    run_script("/var/tmp/sloop-pip-tools/bin/python", "openapi.py", &format!("http://{}", node.http));
}

#[test]
#[ignore = "needs python3"]
fn python_checker_finds_known_violations() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python/tests");
    Command::new("python3").args(["-B", "-m", "unittest", "test_checker"]).current_dir(dir).run().ok();
}

#[test]
fn cli_puts_gets_and_deletes() {
    let node = NodeBuilder::new().start();
    node.run(&["put", "greeting", "hello"]).ok();
    assert_eq!(node.run(&["get", "greeting"]).ok().trim_end(), "hello");
    assert_eq!(node.run(&["keys", "--prefix", "gr"]).ok().trim_end(), "greeting");

    node.run(&["del", "greeting"]).ok();
    assert_eq!(node.run(&["get", "greeting"]).expect_code(1).stdout, "");
    node.run(&["get"]).expect_code(2);
}
