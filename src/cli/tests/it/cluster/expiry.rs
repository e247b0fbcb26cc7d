//! Values expire while the clock of one node is an hour off. All nodes use the same cluster time, and reclaim the space
//! without an operator.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use sloop_client::{Client, ClientConfig};
use tokio::task::JoinSet;

use super::test_cluster::TestCluster;
use crate::command::Run;
use crate::harness::{eventually, eventually_within, strings};
use crate::machine::runtime;
use crate::settings::setting;

const TTL: Duration = Duration::from_secs(8);

/// Outlasts the test, but is shorter than the clock skew.
const LONG_TTL: Duration = Duration::from_secs(1_800);

/// Maximum time until the space of expired values is reclaimed, on a busy machine.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(120);

const CONCURRENT_WRITES: usize = 16;

/// Compiles a library that skews the wall clock of a process.
fn compile_clock_library(output: &Path) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/cluster/clock.c");
    Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(output).args([source, "-ldl"]).run().ok();
}

#[expect(clippy::disallowed_methods, reason = "the test measures when values expire")]
fn wall_ms() -> u64 {
    u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap()
}

async fn client(cluster: &TestCluster, index: usize) -> Client {
    let mut config = ClientConfig::new(cluster.node(index).addr.to_string());
    // Send each request to this node, rather than to a replica of the key.
    config.routing = false;
    config.connect().await.expect("a ready node accepts connections")
}

fn session_key(index: usize) -> String {
    format!("session-{index}")
}

/// Writes user sessions (values with a TTL) through all nodes, and returns the earliest and the latest expiry time.
async fn put_sessions(cluster: &TestCluster, count: usize) -> (u64, u64) {
    let clients = [client(cluster, 0).await, client(cluster, 1).await, client(cluster, 2).await];
    let mut writes = JoinSet::new();
    let mut expiry_times = vec![];
    for i in 0..count {
        let client = clients[i % 3].clone();
        writes.spawn(async move {
            let before = wall_ms();
            let written = client.put(session_key(i), vec![b'.'; 1_000]).ttl(TTL).await.unwrap();
            let expires_at = written.expires_at.expect("the value expires").0;
            let expected = before + 6_000..wall_ms() + 10_000;
            assert!(expected.contains(&expires_at), "n{}: {expires_at} is not in {expected:?}", i % 3);
            expires_at
        });
        if writes.len() == CONCURRENT_WRITES {
            expiry_times.push(writes.join_next().await.expect("a write is in flight").unwrap());
        }
    }
    expiry_times.extend(writes.join_all().await);
    (*expiry_times.iter().min().unwrap(), *expiry_times.iter().max().unwrap())
}

/// Counts the sessions that reads through this node return.
async fn count_visible(cluster: &TestCluster, index: usize, count: usize) -> usize {
    let entries = client(cluster, index).await.get_many((0..count).map(session_key)).await;
    entries.into_iter().filter(|entry| !entry.as_ref().unwrap().is_absent()).count()
}

#[test]
#[ignore = "slow"]
fn values_expire_consistently_despite_clock_skew() {
    let count = usize::try_from(setting("SLOOP_TEST_EXPIRING_KEYS", 600)).unwrap();
    let mut cluster = TestCluster::new(3, &["--tombstone-grace", "1s", "--anti-entropy-interval", "500ms"]);
    let library = cluster.path("clock.so");
    compile_clock_library(&library);
    cluster.stop(2);
    // The skew is a little more than an hour, because the status rounds down and a measured offset can be a millisecond
    // short.
    cluster.local.nodes[2].wrapper = strings(&["env", &format!("LD_PRELOAD={}", library.display()), "CLOCK_SKEW=3700"]);
    cluster.start(2);
    cluster.wait_for_liveness();
    eventually_within(RECLAIM_TIMEOUT, "the status reports the skew", || {
        cluster.status_text(0).contains("n2 has a clock that is 1.0 h ahead")
    });

    cluster.node(0).put("stays", "for ever");
    let runtime = runtime();
    // On a busy machine, the sessions may expire before they are read. This long-lived value must be visible
    // regardless.
    runtime.block_on(async { client(&cluster, 0).await.put("long", "session").ttl(LONG_TTL).await.unwrap() });
    let (first, last) = runtime.block_on(put_sessions(&cluster, count));
    let full = cluster.status_total("bytes");
    for index in 0..3 {
        let visible = runtime.block_on(count_visible(&cluster, index, count));
        let is_early = wall_ms() + 1_000 < first;
        assert!(visible == count || !is_early, "n{index} returns {visible} of {count} before the first expires");
        assert_eq!(cluster.node(index).values("long"), ["session"], "on n{index}");
    }
    cluster.node(0).delete("/kv/long").ok();
    // The cluster times of two nodes may differ by a second, and a reply takes some time.
    eventually("the last session expires", || wall_ms() > last + 2_000);
    for index in 0..3 {
        assert_eq!(runtime.block_on(count_visible(&cluster, index, count)), 0, "n{index} returns expired sessions");
    }
    eventually_within(RECLAIM_TIMEOUT, "all keys but one are gone", || cluster.status_total("keys") == 3.0);
    eventually_within(RECLAIM_TIMEOUT, "the space is reclaimed", || cluster.status_total("bytes") <= full / 4.0);
    cluster.wait_for_convergence(0);
    assert_eq!(cluster.node(2).local_versions("stays").len(), 1);
}
