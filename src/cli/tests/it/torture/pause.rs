//! Pauses a node with SIGSTOP for longer than any timeout, like a debugger, a frozen container or a machine that swaps.
//!
//! During the pause, each client notices its own deadline. Afterwards the process continues with the same connections.
//! Its watchdog, heartbeats and deadlines see a jump in time, and must not lose an acknowledged write.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::runtime::Builder;
use tokio::time::timeout;

use super::workload::{CLIENTS, Clients, Record, check, eras};
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, eventually};
use crate::settings::{Dice, seed};

/// Timeout of the clients, retries included.
const DEADLINE: Duration = Duration::from_millis(500);

/// Length of a pause. It is longer than the deadline of the clients, and than the time after which a core counts as
/// hung (2 s).
const PAUSE: Duration = Duration::from_millis(2_500);

const PAUSES: u32 = 2;

#[test]
#[ignore = "slow"]
fn a_paused_node_continues_and_has_lost_no_write() {
    let (builder, mut dice, mut record) = (NodeBuilder::new(), Dice(seed()), Record::default());
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    let mut node = builder.start();

    runtime.block_on(async {
        let mut clients = Clients::begin(node.addr, 1, DEADLINE, &mut dice);
        for _ in 0..PAUSES {
            let enough = record.acknowledged() + 300;
            clients.until(&mut record, |record| record.acknowledged() >= enough).await;
            let (before, late) = (record.acknowledged(), record.overdue());
            pause(&node, &mut clients, &mut record).await;
            println!("{} writes, then {} calls overdue", record.acknowledged(), record.overdue() - late);

            let enough = before + 600;
            let continues = clients.until(&mut record, |record| record.acknowledged() >= enough);
            timeout(TIMEOUT, continues).await.expect("the clients are served again");
        }
        assert!(node.is_running(), "a jump in time does not stop the node");
        eventually("the node is ready again", || node.get("/health/ready").status == 200);
        node.kill();
        clients.end(&mut record).await;
    });

    let node = builder.start();
    runtime.block_on(check(node.addr, 2, eras(1), &mut record));
    println!("{:?} operations and acknowledged writes, seed {}", record.totals(), seed());
    let violations = record.violations();
    assert!(violations.is_empty(), "seed {}:\n{}", seed(), violations.join("\n"));
}

/// Pauses and continues the node, while the clients work and reach their deadlines.
#[expect(clippy::disallowed_methods, reason = "the test measures the length of the pause")]
async fn pause(node: &TestNode, clients: &mut Clients, record: &mut Record) {
    node.signal(Signal::STOP);
    let begun = Instant::now();
    let enough = record.overdue() + u64::from(CLIENTS);
    let paused = clients.until(record, |record| begun.elapsed() > PAUSE && record.overdue() >= enough);
    timeout(TIMEOUT, paused).await.expect("clients notice their deadlines while the node is paused");
    node.signal(Signal::CONT);
}
