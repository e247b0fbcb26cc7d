//! Upgrades and downgrades between the previous release and this build, under load. `.ci/run upgrade` builds it.

use std::path::{Path, PathBuf};

use sloop_harness::ClientWorkload;
use sloop_harness::clients::{ClientGroup, GroupConfig};
use sloop_replication::ids::ClusterVersion;

use super::change_feed;
use super::counters::Billing;
use super::test_cluster::TestCluster;
use crate::harness::{SLOOP, eventually};
use crate::recorder::Recorder;
use crate::redis::RedisClient;

/// Number of writes that the clients complete with each mix of binaries.
const WRITES_PER_STEP: u64 = 1_000;

/// Numbers of cores that give the nodes both equal peers and unequal ones.
const CORES: &[u16] = &[3, 3, 2];

/// Three nodes with several cores, and clients of ordinary and linearizable keys.
struct LoadedCluster {
    cluster: TestCluster,
    recorder: Recorder,
    clients: [ClientGroup; 2],
    /// The value of the counter that [`LoadedCluster::recount`] changes.
    count: usize,
}

impl LoadedCluster {
    fn start(program: &Path) -> LoadedCluster {
        let mut cluster = TestCluster::empty(&[]).with_cores(CORES);
        cluster.local.config.program = program.into();
        let cluster = cluster.with_nodes(3, |node| node.addrs = node.addrs.with_redis());
        let addresses = cluster.addresses();
        let mut recorder = Recorder::new();
        recorder.preload(&addresses, 300, 100);
        let workload = ClientWorkload::Registers("=");
        let registers = GroupConfig { id: 0, clients: 3, workload, options: Default::default(), schedule: None };
        let clients = [recorder.start_clients(&addresses), recorder.start(&addresses, &registers).unwrap()];
        LoadedCluster { cluster, recorder, clients, count: 0 }
    }

    fn serve(&mut self) {
        self.recorder.collect().unwrap();
        let writes = self.recorder.counts().writes + WRITES_PER_STEP;
        self.recorder.wait_until(&self.clients[0], "the clients make progress", |counts| counts.writes >= writes);
        self.recorder.assert_no_failures();
    }

    /// Adds to a counter through each running node, removes it, and adds again. Each write reaches all of them before
    /// the next one starts, so the count must be exact.
    fn recount(&mut self) {
        self.cluster.wait_for_liveness();
        let running = self.cluster.running();
        let path = format!("/kv/recounted?w={}&deadline_ms=30000", running.len());
        let patch = |index, body: &str| self.cluster.node(index).request("PATCH", &path, &[], body.as_bytes()).ok();
        for &index in &running {
            patch(index, r#"{"add": {"n": 100}}"#);
        }
        self.check_count(self.count + 100 * running.len());
        patch(running[0], r#"{"remove": ["n"]}"#);
        for &index in &running {
            patch(index, r#"{"add": {"n": 1}}"#);
        }
        self.count = running.len();
        self.check_count(self.count);
    }

    fn check_count(&self, count: usize) {
        for node in self.cluster.nodes() {
            assert_eq!(node.get("/kv/recounted?deadline_ms=30000").ok()["counters"]["n"], count);
        }
    }

    /// Restarts each node with `program`. One of them is killed, so that its log is replayed.
    fn rolling_restart(&mut self, program: &Path) {
        self.cluster.local.config.program = program.into();
        for index in 0..3 {
            if index == 1 {
                self.cluster.kill(index);
            } else {
                self.cluster.stop(index);
            }
            self.serve();
            self.recount();
            self.cluster.start(index);
            self.cluster.sloop(index, &["wait", "--for", "ready", "--timeout", "60s"]).ok();
            self.cluster.wait_for_convergence(index);
            self.serve();
            self.recount();
        }
    }

    /// Adds a fourth node, and waits until it has its share of the data.
    fn grow(&mut self) {
        let node = self.cluster.add_stopped();
        node.addrs = node.addrs.with_redis();
        self.cluster.start(3);
        self.cluster.admin(0, &["commit", "--yes"]);
        self.cluster.wait_for_layout();
        self.serve();
    }

    fn redis(&self, index: usize, command: &str) -> String {
        RedisClient::connect(self.cluster.node(index).redis()).call(command)
    }

    fn version(&self, index: usize) -> ClusterVersion {
        ClusterVersion(self.cluster.status(index)["version"].as_u64().unwrap().try_into().unwrap())
    }

    fn verify(mut self) -> TestCluster {
        for clients in self.clients {
            self.recorder.stop(clients);
        }
        self.recorder.assert_no_failures();
        self.recorder.verify(&self.cluster.addresses());
        self.cluster
    }
}

/// Writes and reads with the client of an old release, which the cluster's commands use from then on.
fn check_old_client(cluster: &mut TestCluster, old: &Path) {
    cluster.local.config.program = old.into();
    for key in ["old-client", "=old-client"] {
        cluster.sloop(0, &["put", key, "value"]).ok();
        assert_eq!(cluster.sloop(1, &["get", key]).ok().trim_end(), "value");
    }
}

#[test]
#[ignore = "upgrade"]
fn upgrade_and_downgrade_fail_no_request() {
    let old = PathBuf::from(std::env::var_os("SLOOP_TEST_OLD_BINARY").expect("SLOOP_TEST_OLD_BINARY is set"));
    let new = Path::new(SLOOP);
    assert!(std::fs::read(&old).unwrap() != std::fs::read(new).unwrap(), "the binaries are the same");

    let mut loaded = LoadedCluster::start(&old);
    let old_version = loaded.version(0);
    assert_eq!(loaded.redis(0, "HSET session user ann"), ":1");
    let mut billing = Billing::start(&loaded.cluster);
    for program in [new, &old, new] {
        loaded.rolling_restart(program);
        assert_eq!(loaded.version(0), old_version);
        billing.bill_through(&[0, 1, 2]);
    }

    let line = r#"{"key":"copy","siblings":[{"value":"2"},{"value":"1"},{"counter":"n","value":"3"}]}"#;
    let dump = loaded.cluster.path("dump");
    std::fs::write(&dump, format!("{{\"sloop\":\"dump\",\"format\":1}}\n{line}\n{{\"keys\":1}}\n")).unwrap();
    loaded.cluster.sloop(0, &["load", "--file", dump.to_str().unwrap()]).ok();
    assert!(loaded.cluster.sloop(1, &["dump", "--prefix", "copy"]).ok().contains(line));
    let patch = ["patch", "=db0/session", "--add", "visits=1"];
    loaded.cluster.sloop(0, &patch).ok();
    assert_eq!(loaded.cluster.sloop(0, &["get", "=db0/session"]).ok(), "user=ann\nvisits=1\n");
    loaded.cluster.admin(0, &["finalize-upgrade", "--yes"]);
    eventually("all nodes use the new formats", || (0..3).all(|index| loaded.version(index) == ClusterVersion::LATEST));
    loaded.cluster.set_flags(&change_feed::FLAGS);
    loaded.rolling_restart(new);
    billing.bill_through(&[0, 1, 2]);
    billing.verify(&loaded.cluster);
    assert!(change_feed::catch_up(&loaded.cluster, 0).contains("=db0/session"));
    loaded.grow();
    loaded.check_count(loaded.count);
    loaded.cluster.sloop(3, &patch).ok();
    assert_eq!(loaded.redis(0, "HGET session visits"), "2");
    assert_eq!(loaded.redis(3, "ZADD scores 2 ann 1 bob"), ":2");
    for index in 0..4 {
        assert_eq!(loaded.redis(index, "ZRANGE scores 0 -1"), "[bob ann]");
        assert_eq!(loaded.redis(index, "HGET session user"), "ann");
        assert_eq!(loaded.redis(index, "WATCH session"), "OK");
        loaded.cluster.sloop(index, &["patch", "cart", "--set", "apples=2", "--add", "n=1", "--ttl", "1h"]).ok();
    }
    let mut cluster = loaded.verify();
    assert_eq!(cluster.sloop(0, &["get", "cart"]).ok(), "apples=2\nn=4\n");
    let changed = change_feed::catch_up(&cluster, 3);
    assert!(changed.contains("cart") && changed.contains("=db0/scores"), "{changed:?}");

    check_old_client(&mut cluster, &old);
    assert_eq!(cluster.sloop(0, &["get", "cart"]).ok(), "apples=2\nn=4\n");

    cluster.stop(0);
    cluster.set_flags(&[]);
    if old_version == ClusterVersion::LATEST {
        cluster.start(0);
    } else {
        for data_dir in [cluster.data_dir(0), cluster.path("empty")] {
            let exit = cluster.expect_failure_on(0, &data_dir);
            assert!(exit.stderr.contains(&format!("supports versions up to {old_version}")), "{}", exit.stderr);
        }
    }
}
