//! A rolling upgrade to a new protocol version under load.

use std::time::Duration;

use super::test_cluster::TestCluster;
use crate::harness::{SLOOP, sleep};
use crate::recorder::Recorder;

/// Restarts the nodes one after the other with this binary and this range of protocol versions.
fn rolling_restart(cluster: &mut TestCluster, versions: &str) {
    cluster.local.config.program = SLOOP.into();
    cluster.set_flags(&["--protocol", versions]);
    for index in 0..3 {
        cluster.stop(index);
        cluster.start(index);
        cluster.wait_until_stable();
        // Let the clients use each mix of versions.
        sleep(Duration::from_millis(500));
    }
}

/// The new protocol version numbers the requests between nodes differently, so no request succeeds on a connection that
/// uses the wrong version. The old nodes run `SLOOP_TEST_OLD_BINARY` if it is set, for example to the last release, and
/// otherwise this binary without the new protocol. Only builds with debug assertions have the `--protocol` option.
#[test]
#[ignore = "slow"]
fn rolling_upgrade_fails_no_request() {
    let mut cluster = TestCluster::empty(&[]);
    match std::env::var_os("SLOOP_TEST_OLD_BINARY") {
        Some(old) => cluster.local.config.program = old.into(),
        None => cluster.set_flags(&["--protocol", "1-1"]),
    }
    cluster = cluster.with_nodes(3, |_| {});
    let addresses = cluster.addresses();
    let mut recorder = Recorder::new();
    recorder.preload(&addresses, 300, 100);
    let clients = recorder.start_clients(&addresses);
    rolling_restart(&mut cluster, "1-2");
    recorder.stop(clients);
    recorder.assert_no_failures();
    recorder.verify(&addresses);

    // Now no node needs the old version.
    rolling_restart(&mut cluster, "2-2");
    for node in cluster.nodes() {
        node.request("PUT", "/kv/k?w=3&consistency=strict", &[], b"v").ok();
    }
}
