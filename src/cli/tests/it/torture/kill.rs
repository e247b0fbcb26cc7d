//! Repeatedly kills a node under load with SIGKILL, restarts it on the same data, and checks the clients' history.
//!
//! The test runs in rounds, one per start of the node. Each round ends after a random number of acknowledged writes,
//! and the next one starts with a random `--cores`. The node has as little memory as possible, so that it often flushes
//! memtables and recycles WAL segments. The first round lasts until both have happened.

use std::fs;
use std::io::Read;
use std::time::Duration;

use sloop_checker::ViolationKind;

use super::workload::{check, read_all, start_clients, verify, write_hot_keys};
use crate::harness::{NodeBuilder, eventually_within, list_files};
use crate::machine::private_listen;
use crate::recorder::Recorder;
use crate::settings::{seeded_rng, setting};

/// One in this many rounds ends with a clean shutdown instead of SIGKILL.
const CLEAN_SHUTDOWN_INTERVAL: u32 = 5;

/// Number of rounds that use the same set (generation) of keys.
const ROUNDS_PER_GENERATION: u32 = 10;

const MIN_MEMORY_PER_CORE_MIB: u64 = 96;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[test]
fn kill_9_loses_no_acknowledged_write() {
    kill_repeatedly(&NodeBuilder::new(), 3);
}

#[test]
fn kill_9_loses_nothing_with_blocking_io() {
    kill_repeatedly(&NodeBuilder::new().with_wrapper(&["env", "SLOOP_IO_BACKEND=blocking"]), 3);
}

#[test]
#[ignore = "slow"]
fn many_kills_and_shutdowns_lose_no_write() {
    kill_repeatedly(&NodeBuilder::new(), u32::try_from(setting("SLOOP_TEST_ROUNDS", 12)).unwrap());
}

fn kill_repeatedly(builder: &NodeBuilder, rounds: u32) {
    let mut rng = seeded_rng();
    let mut recorder = Recorder::new();
    let listen = private_listen();

    for round in 1..=rounds {
        let generation = round / ROUNDS_PER_GENERATION;
        let cores = if round == 1 { 1 } else { 1 + rng.below(3) };
        let memory = format!("{}MiB", MIN_MEMORY_PER_CORE_MIB * cores);
        let node = builder.start_with(&["--cores", &cores.to_string(), "--memory", &memory, "--listen", &listen]);
        read_all(&mut recorder, node.addr, generation);
        let writes = recorder.counts().writes + 200 + rng.below(1_100);
        let (clients, _) = start_clients(&mut recorder, node.addr, generation, REQUEST_TIMEOUT);
        if round == 1 {
            recorder.wait_until(&clients, "the node recycles a segment", |_| has_recycled_segment(builder));
            assert!(node.metric("sloop_flushes_total") > 0.0, "no memtable was flushed");
        }
        recorder.wait_until(&clients, "enough writes are acknowledged", |counts| counts.writes >= writes);
        if round.is_multiple_of(CLEAN_SHUTDOWN_INTERVAL) {
            let exit = node.terminate();
            assert!(exit.status.success(), "{}", exit.stderr);
        } else {
            node.kill();
        }
        recorder.abort(clients).unwrap();
    }

    let node = builder.start();
    for generation in 0..=rounds / ROUNDS_PER_GENERATION {
        read_all(&mut recorder, node.addr, generation);
    }
    verify(&recorder);
}

#[test]
#[ignore = "slow"]
fn idle_node_shrinks_its_wal_and_survives_kill_9() {
    let builder = NodeBuilder::new();
    let value = |n: usize| format!("{n:04}").repeat(256 * 1024).into_bytes();
    let raw = [("Content-Type", "application/octet-stream"), ("Accept", "application/octet-stream")];
    let node = builder.start_with(&["--cores", "1", "--memory", "2GiB"]);
    let put = |n| assert_eq!(node.request("PUT", &format!("/kv/{n}"), &raw[..1], &value(n)).status, 200);
    let segments = || list_files(&builder.data_dir().join("wal")).len();
    for n in 0..40 {
        put(n);
    }
    assert!(segments() > 3);
    eventually_within(Duration::from_secs(120), "spare segments are deleted", || segments() <= 3);
    for n in 40..70 {
        put(n);
    }
    node.kill();

    let node = builder.start();
    for n in 0..70 {
        assert!(node.request("GET", &format!("/kv/{n}"), &raw[1..], b"").body == value(n), "key {n}");
    }
}

#[test]
fn checker_detects_a_zeroed_wal() {
    let builder = NodeBuilder::new();
    let mut recorder = Recorder::new();
    let node = builder.start();
    // Large values or a delete would start a flush, after which the node notices the loss and refuses to start.
    write_hot_keys(&mut recorder, node.addr, 0);
    node.kill();
    for segment in list_files(&builder.data_dir().join("wal")) {
        fs::write(&segment, vec![0; fs::metadata(&segment).unwrap().len() as usize]).unwrap();
    }
    for evidence in ["wal-ends", "wal-heads"] {
        fs::remove_file(builder.data_dir().join(evidence)).unwrap();
    }
    let node = builder.start();
    read_all(&mut recorder, node.addr, 0);
    let violations = check(recorder.history());
    assert!(violations.iter().any(|violation| violation.kind == ViolationKind::MissedWrite), "{violations:?}");
}

/// Returns whether a single-shard node on its first start has recycled its first WAL segment, so that new records
/// overwrite those of the segment's previous use.
fn has_recycled_segment(builder: &NodeBuilder) -> bool {
    let mut indexes = vec![];
    for path in list_files(&builder.data_dir().join("wal")) {
        // The index of a segment is at byte 32 of its header (src/store/wal/segment.rs). A spare
        // segment has no header yet, and may be renamed at any time.
        let mut header = [0; 40];
        let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut header));
        if read.is_ok() && header.starts_with(b"sloopwal") {
            indexes.push(u64::from_le_bytes(header[32..].try_into().unwrap()));
        }
    }
    !indexes.is_empty() && !indexes.contains(&0)
}
