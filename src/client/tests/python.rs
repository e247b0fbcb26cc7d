//! Checks the in-memory node with the Python tests of the protocol.

use super::*;

/// Runs a Python script and asserts that it succeeds.
async fn python(script: &str, arguments: &[&str]) {
    let mut command = std::process::Command::new("python3");
    let path = format!("{}/../tools/system-tests/api/{script}", env!("CARGO_MANIFEST_DIR"));
    command.arg("-B").arg(path).args(arguments);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

/// Shows that docs/reference/protocol.md is sufficient: a client written from that document alone checks the in-memory
/// node against it. The same script also runs against a real node.
#[tokio::test]
#[ignore = "needs python3"]
async fn test_node_passes_python_protocol_checks() {
    for token in ["", "secret"] {
        let node = TestNode::start_with_token(token).await.unwrap();
        python("conformance.py", &[node.addr(), token]).await;
    }
}
