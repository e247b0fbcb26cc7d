//! Slow clients that send half a frame, send one byte per second, or never read. A node with free memory disconnects
//! them after 30 s, so the test takes that long.

use std::time::{Duration, Instant};

use tokio::io::AsyncWriteExt;

use super::canary::Canary;
use super::idle_clients::{
    connect, put_large, send_and_never_read, time_until_closed, trickle_until_closed, wait_for_cleanup,
};
use crate::harness::{NodeBuilder, eventually};
use crate::machine::runtime;
use crate::timing::Timing;

const DOCUMENTED_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "slow"]
fn slow_clients_are_disconnected_after_30_seconds() {
    run_slow_clients(Timing::Unchecked);
}

#[test]
#[ignore = "timing"]
fn slow_clients_are_disconnected_on_time() {
    run_slow_clients(Timing::Checked);
}

#[expect(clippy::disallowed_methods, reason = "the test measures how long connections last")]
fn run_slow_clients(timing: Timing) {
    let node = NodeBuilder::new().start_with(&["--memory", "192MiB"]);
    let canary = Canary::start(node.addr);
    let runtime = runtime();
    runtime.block_on(put_large(node.addr));
    let before = node.rss();
    let started = Instant::now();

    runtime.block_on(async {
        let never_reads = send_and_never_read(node.addr, 20).await;
        let mut frame = vec![0; 200];
        frame[0] = 196;
        let half = async {
            let mut socket = connect(node.addr).await;
            let sent = Instant::now();
            socket.write_all(&frame[..100]).await.unwrap();
            time_until_closed(socket).await;
            sent.elapsed()
        };
        let trickle = async { trickle_until_closed(connect(node.addr).await, &frame).await };
        let (half, trickled) = tokio::join!(half, trickle);
        eventually("all clients are dropped", || node.metric("sloop_connections_dropped_total") == 3.0);
        let unread = started.elapsed();
        println!("half a frame: {half:.1?}, one byte per second: {trickled:.1?}, unread responses: {unread:.1?}");
        for lifetime in [half, trickled, unread] {
            assert!(lifetime >= DOCUMENTED_TIMEOUT, "disconnected after only {lifetime:?}");
            timing.assert_below("a slow connection", lifetime, DOCUMENTED_TIMEOUT + Duration::from_secs(3));
        }
        drop(never_reads);
    });
    wait_for_cleanup(&node, 1, before);
    canary.finish("slow clients", timing);
}
