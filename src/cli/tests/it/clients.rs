//! Runs the command-line client and the Python client, which was written from docs/reference/protocol.md alone, against
//! a real node.

use std::path::Path;
use std::process::Command;

use crate::command::Run;
use crate::harness::{NodeBuilder, SLOOP};

/// The interpreter for which `.ci/run setup` installs the Python packages.
const PYTHON_WITH_TOOLS: &str = "/var/tmp/sloop-pip-tools/bin/python";

#[test]
#[ignore = "needs python3"]
fn node_passes_python_protocol_checks() {
    let node = NodeBuilder::new().start();
    run_script("python3", "conformance.py", &node.addr.to_string());
}

/// Runs a script from `src/tools/system-tests/api` with this interpreter, and asserts that it succeeds.
fn run_script(python: &str, script: &str, argument: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tools/system-tests/api").join(script);
    Command::new(python).arg("-B").arg(script).arg(argument).run().ok();
}

/// Runs the tests of the Python client, which start their own nodes.
#[test]
#[ignore = "needs pytest"]
fn python_tests_pass() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../python");
    let arguments = ["-B", "-m", "pytest", "--quiet", "-p", "no:cacheprovider"];
    Command::new(PYTHON_WITH_TOOLS).args(arguments).env("SLOOP", SLOOP).current_dir(dir).run().ok();
}

#[test]
#[ignore = "needs schemathesis and openapi-python-client"]
fn openapi_tools_work_against_a_node() {
    let node = NodeBuilder::new().start_with(&["--change-retention", "1h"]);
    run_script(PYTHON_WITH_TOOLS, "openapi.py", &format!("http://{}", node.http));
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
