//! The Python client against the in-memory node.

use super::*;

/// Runs a Python script with these arguments. It must succeed.
async fn python(script: &str, arguments: &[&str]) {
    let mut command = std::process::Command::new("python3");
    command.arg("-B").arg(format!("{}/../python/tests/{script}", env!("CARGO_MANIFEST_DIR"))).args(arguments);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
}

/// The proof that docs/PROTOCOL.md suffices: a client of another language, written from it alone, holds the node behind
/// these tests to every sentence of it. The same script holds a real node to them.
#[tokio::test]
#[ignore = "needs python3"]
async fn the_python_client_gets_along_with_the_node_behind_these_tests() {
    for token in ["", "secret"] {
        let node = TestNode::start_with_token(token).await.unwrap();
        python("check.py", &[node.addr(), token]).await;
    }
}

#[tokio::test]
#[ignore = "needs python3"]
async fn the_python_client_writes_once_whatever_becomes_of_its_tries() {
    let cluster = TestCluster::start(2, 1).await.unwrap();
    let nodes = [cluster.addr(0), cluster.addr(1)].join(",");
    for fault in [
        Fault::DropResponse,
        Fault::DropRequest,
        Fault::Reject(ServerError::ShuttingDown),
        Fault::Reject(ServerError::TooLate { waited_ms: 9_000 }),
        Fault::Reject(ServerError::QuorumNotMet { needed: 2, got: 1 }),
        Fault::Ignore,
    ] {
        cluster.inject(fault).await;
    }
    python("retries.py", &[&nodes]).await;
    assert_eq!(cluster.pending_faults().await, 0);
}
