//! Backups, dumps and copies have every write that was acknowledged before they started, wherever it is.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::process::Stdio;
use std::time::Duration;

use flate2::read::MultiGzDecoder;
use rustix::process::Signal;
use sloop_client::{ClientConfig, WriteResult};

use super::change_feed;
use super::test_cluster::TestCluster;
use crate::command::Finished;
use crate::harness::eventually;
use crate::machine::runtime;

const KEYS: usize = 60;

/// Without anti-entropy and optional hints, only the barrier brings a write to the replicas that have missed it.
const FLAGS: [&str; 5] = ["--change-retention", "1h", "--anti-entropy-interval", "1h", "--no-hints"];

/// Starts a cluster in which [`delay`] slows down the disks.
fn start(nodes: usize) -> TestCluster {
    let mut cluster = TestCluster::empty(&FLAGS).with_cores(&[2, 1]);
    for index in 0..nodes {
        delay(&cluster, index, 0);
        let path = cluster.path(&format!("delay{index}")).display().to_string();
        cluster.add_stopped().flags.extend(["--disk-delay".to_owned(), path]);
    }
    cluster.start_all();
    cluster.wait_until_stable();
    cluster
}

fn delay(cluster: &TestCluster, index: usize, millis: u32) {
    fs::write(cluster.path(&format!("delay{index}")), millis.to_string()).unwrap();
}

/// Writes keys of one partition through a node, with the default W.
fn write(cluster: &TestCluster, via: usize, value: &'static str) -> Vec<WriteResult> {
    runtime().block_on(async {
        let mut config = ClientConfig::new(cluster.node(via).addr.to_string());
        config.routing = false;
        config.deadline = Duration::from_secs(30);
        let client = config.connect().await.unwrap();
        let results = client.put_many((0..KEYS).map(|i| (format!("{{shop}}:{i}"), value))).await;
        results.into_iter().map(Result::unwrap).collect()
    })
}

/// Returns the three replicas of those keys, followed by the other nodes.
fn holders(cluster: &TestCluster) -> Vec<usize> {
    let replicas = cluster.node(0).get("/admin/ring/%7Bshop%7D").ok()["replicas"].to_string();
    let mut nodes = cluster.running();
    nodes.sort_by_key(|index| !replicas.contains(&format!("\"{}\"", cluster.name(*index))));
    nodes
}

fn file(cluster: &TestCluster, name: &str) -> String {
    fs::create_dir_all(cluster.path("backups")).unwrap();
    cluster.path("backups").join(name).display().to_string()
}

#[track_caller]
fn assert_has_new_values(dump: &str) {
    let is_saved = |i: &usize| {
        let last = dump.lines().rfind(|line| line.contains(&format!("\"{{shop}}:{i}\"")));
        last.is_some_and(|line| line.contains("\"new\""))
    };
    assert_eq!((0..KEYS).filter(is_saved).count(), KEYS, "{dump}");
}

fn read_backup(path: &str) -> String {
    io::read_to_string(MultiGzDecoder::new(File::open(path).unwrap())).unwrap()
}

/// Runs a command until it says that it waits for `node`. Then lets it finish after `heal`, and returns its output.
fn run_until_healed(
    cluster: &mut TestCluster,
    via: usize,
    args: &[&str],
    node: usize,
    heal: impl FnOnce(&mut TestCluster),
) -> String {
    let mut child = cluster.local.cli(via, args).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    let is_waiting = notes.any(|note| note.contains("waiting for") && note.contains(cluster.name(node)));
    heal(cluster);
    let finished = Finished::wait(child);
    assert!(is_waiting, "{finished:?}");
    finished.ok()
}

#[test]
fn backups_succeed_while_any_one_node_is_down() {
    for nodes in [3, 5] {
        let mut cluster = start(nodes);
        let [monday, tuesday, full] = ["monday", "tuesday", "full"].map(|name| file(&cluster, name));
        let holders = holders(&cluster);
        write(&cluster, holders[0], "old");
        cluster.sloop(holders[0], &["backup", "create", &monday]).ok();
        cluster.kill(holders[2]);
        write(&cluster, holders[0], "new");
        cluster.sloop(holders[1], &["backup", "create", &tuesday, "--since", &monday]).ok();
        cluster.sloop(holders[1], &["backup", "create", &full]).ok();
        assert_has_new_values(&read_backup(&tuesday));
        assert_has_new_values(&read_backup(&full));
    }
}

/// The writes are on one replica and on fallbacks, and that replica is the one node that is down afterwards.
#[test]
fn dump_has_the_writes_that_only_fallbacks_hold() {
    let mut cluster = start(5);
    let holders = holders(&cluster);
    cluster.kill(holders[1]);
    cluster.kill(holders[2]);
    assert!(write(&cluster, holders[0], "new").iter().all(|written| written.quorum.fallbacks > 0));
    cluster.kill(holders[0]);
    cluster.start(holders[1]);
    cluster.start(holders[2]);
    let dump = cluster.sloop(holders[1], &["dump", "--prefix", "{shop}"]).ok();
    assert_has_new_values(&dump);
}

#[test]
#[ignore = "slow"]
fn incremental_backup_has_the_writes_of_a_backlog() {
    let cluster = start(5);
    let [monday, tuesday] = ["monday", "tuesday"].map(|name| file(&cluster, name));
    let holders = holders(&cluster);
    cluster.sloop(0, &["backup", "create", &monday]).ok();
    delay(&cluster, holders[1], 3_000);
    delay(&cluster, holders[2], 3_000);
    eventually("fallbacks stand in for the slow disks", || {
        write(&cluster, holders[0], "old").iter().any(|written| written.quorum.fallbacks > 0)
    });
    write(&cluster, holders[0], "new");
    cluster.sloop(holders[1], &["backup", "create", &tuesday, "--since", &monday]).ok();
    assert_has_new_values(&read_backup(&tuesday));
}

#[test]
fn last_catch_up_waits_for_the_nodes_that_have_acknowledged() {
    let mut cluster = start(5);
    let holders = holders(&cluster);
    change_feed::catch_up(&cluster, 0);
    cluster.kill(holders[2]);
    write(&cluster, holders[0], "new");
    for &index in &holders[..2] {
        cluster.node(index).signal(Signal::STOP);
    }
    cluster.start(holders[2]);
    let cursor = cluster.path("cursor").display().to_string();
    let changes =
        run_until_healed(&mut cluster, holders[3], &["changes", "--cursor-file", &cursor], holders[0], |cluster| {
            for &index in &holders[..2] {
                cluster.node(index).signal(Signal::CONT);
            }
        });
    assert_has_new_values(&changes);
}

/// n2 misses the full backup, n1 the writes, and n0 the incremental backup.
#[test]
fn log_that_the_cursor_has_skipped_counts_as_missing() {
    let mut cluster = start(3);
    let [monday, tuesday] = ["monday", "tuesday"].map(|name| file(&cluster, name));
    write(&cluster, 0, "old");
    cluster.kill(2);
    cluster.sloop(0, &["backup", "create", &monday]).ok();
    cluster.start(2);
    cluster.wait_until_stable();
    cluster.kill(1);
    write(&cluster, 0, "new");
    cluster.kill(0);
    cluster.start(1);
    run_until_healed(&mut cluster, 2, &["backup", "create", &tuesday, "--since", &monday], 0, |cluster| {
        cluster.start(0)
    });
    assert_has_new_values(&read_backup(&tuesday));
}

#[test]
fn options_that_waive_the_proof_say_so() {
    let cluster = TestCluster::new(1, &[]);
    assert_eq!(cluster.sloop(0, &["dump"]).expect_code(0).stderr, "");
    cluster.sloop(0, &["dump", "--quorum", "1"]).expect_error(0, "with --quorum, acknowledged writes may be missing");
    let backup = ["backup", "create", &file(&cluster, "rescue"), "--skip-unreadable"];
    cluster.sloop(0, &backup).expect_error(0, "with --skip-unreadable, acknowledged writes may be missing");
}
