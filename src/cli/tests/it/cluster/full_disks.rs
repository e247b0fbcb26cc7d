//! Clusters that fill their own disks, and recover without an operator.

use std::time::Duration;

use sloop_client::{Client, Error, ServerError};
use tokio::runtime::Runtime;

use super::clients::runtime;
use super::test_cluster::{Fleet, Kind};
use crate::harness::{NodeBuilder, SLOOP, eventually, eventually_within};
use crate::settings::{Dice, seed};
use crate::torture::mount::Mount;

/// Limit for filling the disks.
const FILL_MAX: Duration = Duration::from_secs(600);

/// Bytes of the values in one batch.
const BATCH_BYTES: usize = 1_000_000;

/// A cluster with one small disk per node.
struct Cluster {
    fleet: Fleet,
    runtime: Runtime,
    dice: Dice,
    /// Keys whose put was acknowledged. A third of them start with `0/`.
    keys: Vec<String>,
    puts: usize,
    _disks: Vec<Mount>,
}

impl Cluster {
    fn on(disks: Vec<Mount>, builder: fn(NodeBuilder) -> NodeBuilder) -> Cluster {
        let builders = disks.iter().map(|disk| builder(NodeBuilder::at(disk.path().join("data")))).collect();
        let fleet = Fleet::in_homes(SLOOP, builders, Kind::Plain, &[]);
        Cluster { fleet, runtime: runtime(), dice: Dice(seed()), keys: vec![], puts: 0, _disks: disks }
    }

    fn client(&self) -> Client {
        self.runtime.block_on(Client::connect(self.fleet.address(0).to_string())).unwrap()
    }

    /// Puts incompressible values of this size until every node has stopped taking them.
    fn fill(&mut self, value_bytes: usize) {
        let client = self.client();
        eventually_within(FILL_MAX, "all disks are full", || {
            let batch: Vec<(String, Vec<u8>)> =
                (0..BATCH_BYTES / value_bytes).map(|_| self.next(value_bytes)).collect();
            let results = self.runtime.block_on(client.put_many(batch.clone()));
            let is_rejected = results.contains(&Err(Error::Server(ServerError::DiskFull)));
            let acknowledged = batch.into_iter().zip(results).filter(|(_, result)| result.is_ok());
            self.keys.extend(acknowledged.map(|((key, _), _)| key));
            is_rejected && self.ready_nodes() == 0
        });
    }

    fn next(&mut self, value_bytes: usize) -> (String, Vec<u8>) {
        self.puts += 1;
        let mut value = Vec::with_capacity(value_bytes);
        while value.len() < value_bytes {
            value.extend_from_slice(&self.dice.next().to_le_bytes());
        }
        (format!("{}/{}", self.puts % 3, self.puts), value)
    }

    fn ready_nodes(&self) -> usize {
        self.fleet.nodes().iter().filter(|node| node.get("/health/ready").status == 200).count()
    }

    fn sloop(&self, arguments: &[&str]) -> String {
        let output = self.fleet.sloop(0, arguments);
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Deletes a third of the keys, and checks that the cluster is writable again and has all the others.
    fn recover_by_deleting(&mut self, value_bytes: usize) {
        self.sloop(&["del", "--prefix", "0/", "--yes", "--deadline", "30s"]);
        eventually("all nodes are ready", || self.ready_nodes() == self.fleet.nodes().len());
        let client = self.client();
        for _ in 0..10 {
            let (key, value) = self.next(value_bytes);
            self.runtime.block_on(client.put(format!("new/{key}"), value).into_future()).unwrap();
        }
        for keys in self.keys.chunks(BATCH_BYTES / value_bytes) {
            for (key, entry) in keys.iter().zip(self.runtime.block_on(client.get_many(keys))) {
                assert_eq!(entry.unwrap().is_absent(), key.starts_with("0/"), "{key}");
            }
        }
    }
}

#[test]
#[ignore = "needs root"]
fn three_full_nodes_restart_and_recover_through_deletes() {
    let mut cluster = Cluster::on([330; 3].map(Mount::small).into(), |builder| builder);
    cluster.fill(100_000);
    println!("full after {} values", cluster.keys.len());
    assert!(cluster.keys.len() > 1_650, "at least half of the volume holds values");

    cluster.fleet.stop(0);
    cluster.fleet.kill(1);
    cluster.fleet.start(0);
    cluster.fleet.start(1);
    eventually("the restarted nodes have joined", || cluster.fleet.is_settled(&[0, 1, 2]));
    cluster.recover_by_deleting(100_000);
}

#[test]
#[ignore = "needs root"]
fn a_node_full_of_small_values_is_backed_up_and_recovers_through_deletes() {
    let mut cluster = Cluster::on(vec![Mount::tmpfs(128)], NodeBuilder::unprivileged);
    cluster.fill(1_000);
    println!("full after {} values", cluster.keys.len());
    cluster.fleet.kill(0);
    cluster.fleet.start(0);

    let backup = tempfile::tempdir().unwrap();
    let output = cluster.sloop(&["backup", "create", backup.path().to_str().unwrap(), "--prefix", "1/1"]);
    let keys = cluster.keys.iter().filter(|key| key.starts_with("1/1")).count();
    assert!(output.contains(&format!("is complete: {keys} keys")), "{output}");
    cluster.recover_by_deleting(1_000);
}

#[test]
#[ignore = "needs root"]
fn a_node_full_of_expired_values_recovers_by_itself() {
    let mut cluster = Cluster::on(vec![Mount::tmpfs(96)], |builder| builder);
    let client = cluster.client();
    let put = |cluster: &mut Cluster| {
        let (key, value) = cluster.next(100_000);
        cluster.runtime.block_on(client.put(key, value).ttl(Duration::from_secs(1)).into_future()).map(drop)
    };
    eventually_within(FILL_MAX, "the disk is full", || put(&mut cluster) == Err(Error::Server(ServerError::DiskFull)));
    let bytes = |cluster: &Cluster| cluster.fleet.node(0).get("/admin/node").ok()["diskBytes"].as_u64().unwrap();
    let full = bytes(&cluster);
    eventually("the space of expired values is free", || bytes(&cluster) + 2_000_000 < full);
    eventually("the node accepts puts", || put(&mut cluster).is_ok());
}
