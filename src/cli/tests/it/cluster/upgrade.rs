//! A rolling upgrade to a new version of the protocol, while clients work.

use std::time::Duration;

use super::clients::Record;
use super::pass;
use super::test_cluster::{Fleet, Kind};
use crate::harness::eventually;

const NODES: [usize; 3] = [0, 1, 2];

/// How long clients work with each mixture of versions.
const MIXED: Duration = Duration::from_millis(500);

/// Restarts all nodes with these versions, one after the other.
fn restart(fleet: &mut Fleet, versions: &str) {
    fleet.set(&["--protocol", versions]);
    for at in NODES {
        fleet.stop(at);
        fleet.start(at);
        eventually("all agree", || fleet.is_settled(&NODES));
        pass(MIXED);
    }
}

/// The new version numbers requests between nodes differently. So no request succeeds on a connection that uses the
/// wrong version. The old version is this binary without the new protocol, or the binary that `SLOOP_TEST_OLD_BINARY`
/// names, for example the last release. Only builds with debug assertions have the `--protocol` option.
#[test]
#[ignore = "slow"]
fn a_cluster_is_upgraded_node_by_node_and_no_request_fails() {
    let mut fleet = match std::env::var("SLOOP_TEST_OLD_BINARY") {
        Ok(old) => Fleet::of_binary(&old, NODES.len(), Kind::Plain, &[]),
        Err(_) => Fleet::of_three(Kind::Plain, &["--protocol", "1-1"]),
    };
    let addresses = NODES.map(|at| fleet.address(at));
    let mut record = Record::default();
    record.fill(&addresses, 300, 100);
    let clients = record.start_clients(&addresses);
    restart(&mut fleet, "1-2");
    record.add(clients);
    record.assert_none_failed();
    record.check("upgrade", &addresses);

    // Now no node needs the old version.
    restart(&mut fleet, "2-2");
    for at in NODES {
        let put = fleet.node(at).request("PUT", "/kv/k?w=3&consistency=strict", &[], b"v");
        assert_eq!(put.status, 200, "{put:?}");
    }
}
