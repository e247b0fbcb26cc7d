//! Small changes to large linearizable values are sent and logged at the size of the change.

use std::ops::RangeInclusive;

use super::test_cluster::TestCluster;
use crate::harness::eventually;
use crate::redis::RedisClient;

const FLAGS: [&str; 4] = ["--redis", "127.0.0.1:0", "--partitions", "16"];
/// The frame kind of an accept.
const ACCEPTS: RangeInclusive<u8> = 0x31..=0x31;
const VALUE_BYTES: usize = 200_000;
const CHANGES: usize = 20;

fn connect(cluster: &TestCluster, index: usize) -> RedisClient {
    RedisClient::connect(cluster.node(index).redis())
}

/// Stores a large value, and returns it.
fn fill(cluster: &TestCluster) -> String {
    let value: String = (0..VALUE_BYTES / 10).map(|i| format!("{i:09},")).collect();
    assert_eq!(connect(cluster, 0).call(&format!("SET k {value}")), "OK");
    value
}

/// Changes the key and `value` in the same way, in a Paxos round for each command.
fn change(client: &mut RedisClient, value: &mut String) {
    for i in 0..CHANGES / 2 {
        value.push_str(&format!("<{i}>"));
        assert_eq!(client.call(&format!("APPEND k <{i}>")), format!(":{}", value.len()));
        assert_eq!(client.call(&format!("EXPIRE k {}", 10_000 + i)), ":1");
    }
}

#[test]
fn small_changes_are_logged_small_and_survive_a_crash() {
    let mut cluster = TestCluster::new(1, &FLAGS);
    let mut value = fill(&cluster);
    for is_base_flushed in [false, true] {
        let before = cluster.sum("sloop_wal_written_bytes_total");
        change(&mut connect(&cluster, 0), &mut value);
        let logged = cluster.sum("sloop_wal_written_bytes_total") - before;
        assert!(logged < (CHANGES * VALUE_BYTES / 5) as f64, "{logged} bytes were logged");
        cluster.kill(0);
        cluster.start(0);
        assert!(connect(&cluster, 0).call("GET k") == value, "with a flushed base: {is_base_flushed}");
    }
}

#[test]
fn small_changes_are_sent_small_and_survive_a_crash_of_all_nodes() {
    let mut cluster = TestCluster::with_proxies(3, &FLAGS);
    let mut value = fill(&cluster);
    change(&mut connect(&cluster, 1), &mut value);
    let sent = cluster.traffic(&[ACCEPTS]).bytes;
    assert!(sent < (CHANGES * VALUE_BYTES / 2) as u64, "{sent} bytes were sent");
    (0..3).for_each(|index| cluster.kill(index));
    cluster.start_all();
    eventually("all nodes vote", || cluster.sum("sloop_paxos_partitions_recovering") == 0.0);
    assert!(connect(&cluster, 2).call("GET k") == value);
}
