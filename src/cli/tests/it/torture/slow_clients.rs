//! Slow clients on a node with free memory: they send half a frame, send a byte a second, or read no replies. The node
//! disconnects them after 30 s, so the test takes this long.

use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;

use super::canary::Bystander;
use super::idle_clients::{assert_gone, connect, drips, lasts, put_large, runtime, send_and_never_read};
use crate::harness::{NodeBuilder, eventually};
use crate::timing::Timing;

/// The documented timeout.
const DOCUMENTED_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "slow"]
fn slow_clients_are_disconnected_after_30_seconds() {
    run_slow_clients(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn slow_clients_are_disconnected_on_time_and_delay_nobody() {
    run_slow_clients(Timing::Checked);
}

#[expect(clippy::disallowed_methods, reason = "the test measures how long connections last")]
fn run_slow_clients(timing: Timing) {
    let builder = NodeBuilder::new();
    let node = builder.start_with(&["--memory", "192MiB"]);
    let bystander = Bystander::begin(node.addr);
    let runtime = runtime();
    runtime.block_on(put_large(node.addr));
    let before = node.rss();
    let begun = Instant::now();

    runtime.block_on(async {
        let never_reads = send_and_never_read(node.addr, 20).await;
        let mut frame = vec![0; 200];
        frame[0] = 196;
        let half = async {
            let mut socket = connect(node.addr).await;
            let sent = Instant::now();
            socket.write_all(&frame[..100]).await.unwrap();
            lasts(socket).await;
            sent.elapsed()
        };
        let drip = async { drips(connect(node.addr).await, &frame).await };
        let (half, dripped) = tokio::join!(half, drip);
        eventually("all clients are dropped", || node.metric("sloop_connections_dropped_total") == 3.0);
        let unread = begun.elapsed();
        println!("half a frame: {half:.1?}, a byte a second: {dripped:.1?}, unread replies: {unread:.1?}");
        for lasted in [half, dripped, unread] {
            assert!(lasted >= DOCUMENTED_TIMEOUT, "disconnected after only {lasted:?}");
            timing.assert_below("a slow connection", lasted, DOCUMENTED_TIMEOUT + Duration::from_secs(3));
        }
        drop(never_reads);
    });
    assert_gone(&node, 1, before);
    bystander.end("slow clients", timing);
}
