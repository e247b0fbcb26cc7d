//! Kills a node with SIGKILL during concurrent requests, many times on one data directory, and checks the history of
//! its clients.
//!
//! A round ends after a number of acknowledged writes, mostly with a kill, and sometimes with a clean stop. The next
//! round starts with another number of cores. The nodes have as little memory as possible, so that they flush memtables
//! and recycle log segments in many rounds. The first round lasts until both have happened.

use std::collections::BTreeSet;
use std::fs;
use std::io::Read;
use std::time::Duration;

use sloop_checker::{Mode, ViolationKind};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use super::workload::{Clients, Record, check, eras};
use crate::harness::{NodeBuilder, TIMEOUT, TestNode, list_files};
use crate::machine::private_listen;
use crate::settings::{Dice, seed, setting};

/// One in this many rounds ends with a clean stop.
const CLEAN_ROUNDS: u32 = 5;

/// The smallest memory of a core.
const CORE_MEMORY_MIB: u64 = 96;

const DEADLINE: Duration = Duration::from_secs(5);

#[test]
fn kill_9_loses_no_acknowledged_write() {
    kill_repeatedly(&NodeBuilder::new(), 3);
}

#[test]
fn kill_9_loses_no_write_on_the_blocking_backend() {
    kill_repeatedly(&NodeBuilder::new().with_wrapper(&["env", "SLOOP_IO_BACKEND=blocking"]), 3);
}

#[test]
#[ignore = "slow"]
fn many_kills_and_clean_stops_lose_no_acknowledged_write() {
    kill_repeatedly(&NodeBuilder::new(), u32::try_from(setting("SLOOP_TEST_ROUNDS", 12)).unwrap());
}

fn kill_repeatedly(builder: &NodeBuilder, rounds: u32) {
    let (runtime, mut dice) = (runtime(), Dice(seed()));
    let mut record = Record::default();
    let listen = private_listen();

    for round in 1..=rounds {
        let cores = if round == 1 { 1 } else { 1 + dice.below(3) };
        let memory = format!("{}MiB", CORE_MEMORY_MIB * cores);
        let node = builder.start_with(&["--cores", &cores.to_string(), "--memory", &memory, "--listen", &listen]);
        runtime.block_on(check(node.addr, round, std::iter::once(round), &mut record));
        let enough = record.acknowledged() + 200 + dice.below(1_100);
        runtime.block_on(async {
            let mut clients = Clients::begin(node.addr, round, DEADLINE, &mut dice);
            if round == 1 {
                let recycled = write_until_recycled(builder, &mut clients, &mut record);
                timeout(3 * TIMEOUT, recycled).await.expect("the node recycles a segment");
                assert!(node.metric("sloop_flushes_total") > 0.0, "no memtable was flushed");
            }
            finish_round(node, round, enough, clients, &mut record).await;
        });
    }

    let node = builder.start();
    runtime.block_on(check(node.addr, 0, eras(rounds), &mut record));
    let (operations, acknowledged) = record.totals();
    println!("{rounds} rounds, {operations} operations, {acknowledged} acknowledged writes, seed {}", seed());
    let violations = record.violations();
    assert!(violations.is_empty(), "seed {}:\n{}", seed(), violations.join("\n"));
}

/// Shows that the check can fail: it finds the loss of a log.
#[test]
fn the_check_finds_a_lost_log() {
    let (builder, runtime, mut record) = (NodeBuilder::new(), runtime(), Record::default());
    let node = builder.start_with(&["--listen", &private_listen()]);
    runtime.block_on(async {
        let clients = Clients::begin(node.addr, 1, DEADLINE, &mut Dice(1));
        finish_round(node, 1, 200, clients, &mut record).await;
    });
    for segment in list_files(&builder.data_dir().join("wal")) {
        fs::remove_file(segment).unwrap();
    }
    let node = builder.start();
    runtime.block_on(check(node.addr, 0, eras(1), &mut record));
    let violations = sloop_checker::check(record.history(), Mode::SingleNode);
    let kinds: BTreeSet<ViolationKind> = violations.iter().map(|violation| violation.kind).collect();
    assert!(kinds.contains(&ViolationKind::MissedWrite), "{kinds:?}");
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Runs the clients until the log is being written to a recycled segment, which still has records of its previous use.
async fn write_until_recycled(builder: &NodeBuilder, clients: &mut Clients, record: &mut Record) {
    while !has_recycled_segment(builder) {
        let next = record.acknowledged() + 20;
        clients.until(record, |record| record.acknowledged() >= next).await;
    }
}

/// Checks whether a node with one core, on its first start, has overwritten the first segment of its log.
fn has_recycled_segment(builder: &NodeBuilder) -> bool {
    let mut indexes = vec![];
    for path in list_files(&builder.data_dir().join("wal")) {
        // The header has the index of the segment in its log at byte 32 (docs/STORAGE.md, "Segment format"). A spare
        // segment has no header yet, and may be renamed at any time.
        let mut header = [0; 40];
        let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut header));
        if read.is_ok() && header.starts_with(b"sloopwal") {
            indexes.push(u64::from_le_bytes(header[32..].try_into().unwrap()));
        }
    }
    !indexes.is_empty() && !indexes.contains(&0)
}

/// Runs the clients until enough writes are acknowledged, and ends the node while they work.
async fn finish_round(node: TestNode, round: u32, enough: u64, mut clients: Clients, record: &mut Record) {
    clients.until(record, |record| record.acknowledged() >= enough).await;
    if round.is_multiple_of(CLEAN_ROUNDS) {
        terminate(node, &mut clients, record).await;
    } else {
        node.kill();
    }
    clients.end(record).await;
}

/// Stops the node cleanly, while the clients work.
async fn terminate(node: TestNode, clients: &mut Clients, record: &mut Record) {
    let mut stopping = tokio::task::spawn_blocking(move || node.terminate());
    loop {
        tokio::select! {
            ended = &mut stopping => {
                let ended = ended.unwrap();
                assert!(ended.status.success(), "{}", ended.stderr);
                return;
            }
            true = clients.listen(record) => {}
        }
    }
}
