//! Tests of the client's `tracing` spans and events.

use std::cell::RefCell;
use std::io::{self, Write};

use tracing::Level;

use super::*;

thread_local! {
    static LOG: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// Keeps the output of each test's thread apart. The subscriber has to be global, because `tracing` caches for all
/// threads whether an event is enabled.
struct ThreadLog;

impl Write for ThreadLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn retry_is_logged_without_key_or_value() {
    tracing_subscriber::fmt().with_max_level(Level::TRACE).with_writer(|| ThreadLog).init();
    let (node, client) = start_node().await;
    client.ping().await.unwrap();
    node.inject(Fault::DropResponse).await;
    client.put("secret key", "secret value").await.unwrap();

    let log = String::from_utf8(LOG.take()).unwrap();
    let has_line = |parts: &[&str]| log.lines().any(|line| parts.iter().all(|part| line.contains(part)));
    assert!(has_line(&["WARN", "connection lost", node.addr()]), "{log}");
    assert!(has_line(&["DEBUG", r#"request{kind="put"}"#, "retrying"]), "{log}");
    assert!(!log.contains("secret"), "{log}");
}
