//! Clusters that fill their own disks, and recover without an operator.

use std::fs::File;
use std::time::Duration;

use sloop_client::{Client, Error, ServerError};
use sloop_loadgen::workload::Rng;
use tokio::runtime::Runtime;

use super::test_cluster::TestCluster;
use crate::harness::{TestNode, eventually, eventually_within, strings, unprivileged_wrapper};
use crate::machine::runtime;
use crate::redis::RedisClient;
use crate::settings::seeded_rng;
use crate::torture::mount::Mount;

/// Maximum time to fill the disks.
const FILL_TIMEOUT: Duration = Duration::from_secs(600);

/// Total size of the values in one batch.
const BATCH_BYTES: usize = 1_000_000;

/// A cluster with one small disk per node.
struct Scenario {
    cluster: TestCluster,
    runtime: Runtime,
    rng: Rng,
    /// Keys whose put was acknowledged. A third of them start with `0/`.
    keys: Vec<String>,
    puts: usize,
    _disks: Vec<Mount>,
}

impl Scenario {
    /// Starts one node on each disk, under the command `wrapper`.
    fn new(disks: Vec<Mount>, wrapper: &[&str]) -> Scenario {
        let mut paths = disks.iter().map(|disk| disk.path().join("data"));
        let cluster = TestCluster::empty(&[]).with_nodes(disks.len(), |node| {
            node.data_dir = paths.next().unwrap();
            node.wrapper = strings(wrapper);
        });
        Scenario { cluster, runtime: runtime(), rng: seeded_rng(), keys: vec![], puts: 0, _disks: disks }
    }

    fn client(&self) -> Client {
        self.runtime.block_on(Client::connect(self.cluster.node(0).addr.to_string())).unwrap()
    }

    /// Puts incompressible values of this size until every node rejects writes.
    fn fill(&mut self, value_bytes: usize) {
        let client = self.client();
        eventually_within(FILL_TIMEOUT, "all disks are full", || {
            let batch: Vec<_> = (0..BATCH_BYTES / value_bytes).map(|_| self.next_entry(value_bytes)).collect();
            let results = self.runtime.block_on(client.put_many(batch.clone()));
            let is_rejected = results.contains(&Err(Error::Server(ServerError::DiskFull)));
            let acknowledged = batch.into_iter().zip(results).filter(|(_, result)| result.is_ok());
            self.keys.extend(acknowledged.map(|((key, _), _)| key));
            is_rejected
                && self.cluster.status_text(0).matches("has a full disk").count() == self.cluster.nodes().count()
        });
        eventually("load balancers still send reads and deletes", || self.cluster.nodes().all(TestNode::is_ready));
    }

    fn next_entry(&mut self, value_bytes: usize) -> (String, Vec<u8>) {
        self.puts += 1;
        let mut value = Vec::with_capacity(value_bytes);
        while value.len() < value_bytes {
            value.extend_from_slice(&self.rng.next_u64().to_le_bytes());
        }
        (format!("{}/{}", self.puts % 3, self.puts), value)
    }

    /// Deletes a third of the keys, and checks that the cluster is writable again and has all the others.
    fn recover_by_deleting(&mut self, value_bytes: usize) {
        self.cluster.sloop(0, &["del", "--prefix", "0/", "--yes", "--deadline", "30s"]).ok();
        self.cluster.sloop(0, &["wait", "--for", "ready", "--timeout", "60s"]).ok();
        let client = self.client();
        for _ in 0..10 {
            let (key, value) = self.next_entry(value_bytes);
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
fn full_cluster_restarts_and_recovers_through_deletes() {
    let mut scenario = Scenario::new([330; 3].map(Mount::small).into(), &[]);
    scenario.fill(100_000);
    assert!(scenario.keys.len() > 1_650, "{} values fill less than half of the volume", scenario.keys.len());

    scenario.cluster.stop(0);
    scenario.cluster.kill(1);
    scenario.cluster.start(0);
    scenario.cluster.start(1);
    scenario.cluster.wait_until_stable();
    scenario.recover_by_deleting(100_000);
}

#[test]
#[ignore = "needs root"]
fn full_node_allows_backup_and_deletes() {
    let mut scenario = Scenario::new(vec![Mount::tmpfs(128)], &unprivileged_wrapper());
    scenario.fill(1_000);
    scenario.cluster.kill(0);
    scenario.cluster.start(0);

    let backup = scenario.cluster.path("backup");
    let output = scenario.cluster.sloop(0, &["backup", "create", backup.to_str().unwrap(), "--prefix", "1/1"]).ok();
    let keys = scenario.keys.iter().filter(|key| key.starts_with("1/1")).count();
    assert!(output.contains(&format!("is complete: {keys} keys")), "{output}");
    scenario.recover_by_deleting(1_000);
}

#[test]
#[ignore = "needs root"]
fn full_disks_accept_scripts_and_transactions_that_free_space() {
    const RELEASE: &str = "if redis.call('get',KEYS[1])=='ann' then return redis.call('del',KEYS[1]) end return 0";
    let disks = [96; 3].map(Mount::tmpfs);
    let mut paths = disks.iter().map(|disk| disk.path().join("data"));
    let cluster =
        TestCluster::empty(&["--redis", "127.0.0.1:0"]).with_nodes(3, |node| node.data_dir = paths.next().unwrap());
    let mut clients: Vec<_> = cluster.nodes().map(|node| RedisClient::connect(node.redis())).collect();
    for (db, client) in clients.iter_mut().enumerate() {
        let commands = [&format!("SELECT {db}"), "SET k ann", "SET other bob", "HSET h a 1 b 2"];
        assert_eq!(client.pipeline(commands), ["OK", "OK", "OK", ":2"]);
    }
    for disk in &disks {
        // The node keeps its reserve.
        let filler = File::options().write(true).open(disk.fill()).unwrap();
        filler.set_len(filler.metadata().unwrap().len() - (8 << 20)).unwrap();
    }
    eventually("all disks are full", || cluster.status_text(0).matches("has a full disk").count() == 3);

    for client in &mut clients {
        for refused in [client.eval("return redis.call('set',KEYS[1],'annie')"), client.call("HSET h c 3")] {
            assert!(refused.starts_with("-TRYAGAIN the disk"), "{refused}");
        }
        assert_eq!(client.eval(&RELEASE.replace("ann", "bob")), ":0");
        assert_eq!(client.eval(RELEASE), ":1");
        assert_eq!(client.pipeline(["HDEL h a", "HGETALL h", "GET k"]), [":1", "[b 2]", "nil"]);
        assert_eq!(client.pipeline(["MULTI", "SET other robert", "DEL other", "EXEC"])[3], "[OK :1]");
    }
}

#[test]
#[ignore = "needs root"]
fn full_node_recovers_when_values_expire() {
    let mut scenario = Scenario::new(vec![Mount::tmpfs(96)], &[]);
    let client = scenario.client();
    let put = |scenario: &mut Scenario| {
        let (key, value) = scenario.next_entry(100_000);
        scenario.runtime.block_on(client.put(key, value).ttl(Duration::from_secs(1)).into_future()).map(drop)
    };
    eventually_within(FILL_TIMEOUT, "the disk is full", || {
        put(&mut scenario) == Err(Error::Server(ServerError::DiskFull))
    });
    let disk_bytes = || scenario.cluster.node(0).get("/admin/node").ok()["diskBytes"].as_u64().unwrap();
    let full = disk_bytes();
    eventually("the space of expired values is reclaimed", || disk_bytes() + 2_000_000 < full);
    eventually("the node accepts puts", || put(&mut scenario).is_ok());
}

#[test]
#[ignore = "needs root"]
fn change_that_lacks_space_leaves_room_for_puts_and_can_be_cancelled() {
    let small = Mount::tmpfs(72);
    let mut scenario = Scenario::new(vec![Mount::tmpfs(512)], &[]);
    let client = scenario.client();
    let put = |scenario: &mut Scenario| {
        let (key, value) = scenario.next_entry(100_000);
        scenario.runtime.block_on(client.put(key, value).into_future()).unwrap();
    };
    for _ in 0..600 {
        put(&mut scenario);
    }
    scenario.cluster.add_stopped().data_dir = small.path().join("data");
    scenario.cluster.set_flags(&["--background-rate", "64KiB"]);
    scenario.cluster.start(1);
    let rejection = "Cannot commit yet: n1 has room for";
    eventually("the plan is rejected", || scenario.cluster.admin(0, &["plan"]).contains(rejection));
    assert!(scenario.cluster.sloop(0, &["cluster", "commit", "--yes"]).stderr.contains("n1 has room for"));

    // The space is there for the commit, but gone before the slow transfers have used it.
    small.resize(512);
    scenario.cluster.admin(0, &["commit", "--yes"]);
    scenario.cluster.stop(1);
    small.resize(72);
    scenario.cluster.set_flags(&[]);
    scenario.cluster.start(1);
    eventually("the transfers pause", || scenario.cluster.admin(0, &["transfers"]).contains("n1 has paused"));
    scenario.cluster.node(1).flush();
    for _ in 0..10 {
        put(&mut scenario);
    }
    scenario.cluster.admin(0, &["cancel", "--yes"]);
    eventually("the copies are deleted", || scenario.cluster.status(0)["nodes"][1]["keys"] == 0);
    assert_eq!(scenario.cluster.status(0)["nodes"][0]["keys"], 610);
}
