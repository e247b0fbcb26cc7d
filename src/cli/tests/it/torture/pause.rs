//! Pauses a node with SIGSTOP for longer than any timeout, like a debugger, a frozen container or a machine that swaps.
//!
//! The clients time out during the pause. Afterwards the node continues with the same connections. Its watchdog,
//! heartbeats and deadlines see a jump in time, which must not cause the loss of an acknowledged write.

use std::sync::atomic::Ordering;
use std::time::Duration;

use rustix::process::Signal;

use super::workload::{CLIENTS, read_all, start_clients, verify};
use crate::harness::{NodeBuilder, eventually, sleep};
use crate::recorder::Recorder;

const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Longer than the request timeout, and than the 2 s after which a worker thread counts as hung.
const PAUSE: Duration = Duration::from_millis(2_500);

#[test]
#[ignore = "slow"]
fn paused_node_resumes_without_losing_writes() {
    let builder = NodeBuilder::new();
    let mut recorder = Recorder::new();
    let mut node = builder.start();
    let (clients, timeouts) = start_clients(&mut recorder, node.addr, 0, REQUEST_TIMEOUT);
    for _ in 0..2 {
        let writes = recorder.counts().writes + 300;
        recorder.wait_until(&clients, "enough writes are acknowledged", |counts| counts.writes >= writes);

        node.signal(Signal::STOP);
        let before = timeouts.load(Ordering::Relaxed);
        sleep(PAUSE);
        eventually("the clients time out", || timeouts.load(Ordering::Relaxed) >= before + CLIENTS);
        node.signal(Signal::CONT);

        let writes = recorder.counts().writes + 600;
        recorder.wait_until(&clients, "the clients are served again", |counts| counts.writes >= writes);
    }
    assert!(node.is_running(), "a jump in time does not stop the node");
    eventually("the node is ready again", || node.is_ready());
    node.kill();
    recorder.abort(clients).unwrap();

    let node = builder.start();
    read_all(&mut recorder, node.addr, 0);
    verify(&recorder);
}
