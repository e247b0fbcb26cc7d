//! [`TestCluster`] is a blocking interface to a [`LocalCluster`] for tests. Its nodes are called `n0`, `n1` and so on.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use serde_json::Value;
use sloop_harness::addrs::NodeAddrs;
use sloop_harness::local::{ClusterConfig, LocalCluster, LocalNode};
use sloop_harness::network::Cut;
use sloop_harness::network::Delays;
use sloop_harness::proxy::Traffic;
use tempfile::TempDir;

use crate::command::{Finished, Run};
use crate::harness::{Exit, SLOOP, TIMEOUT, TestNode, eventually, eventually_within, scrape, strings};
use crate::machine::{self, temp_dir};
use crate::settings::seed;

pub(super) const SECRET: &str = "open-sesame-for-all-nodes";

/// Numbers of cores that give three nodes both equal peers and unequal ones, between which requests are relayed.
pub(super) const MIXED_CORES: &[u16] = &[3, 3, 1];

pub(super) struct TestCluster {
    /// The process of each node, or `None` while it is down.
    processes: Vec<Option<TestNode>>,
    /// The configuration of the nodes. A change takes effect when a node starts.
    pub(super) local: LocalCluster,
    /// The numbers of cores, which are assigned to the nodes round-robin. A change takes effect when a node starts.
    pub(super) cores: &'static [u16],
    dir: TempDir,
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.processes.iter_mut().flatten().for_each(TestNode::report_exit);
        }
    }
}

impl TestCluster {
    /// Creates a cluster without nodes. `flags` are additional options of all nodes.
    pub(super) fn empty(flags: &[&str]) -> TestCluster {
        machine::reserve();
        let dir = temp_dir();
        let config = ClusterConfig { seed: seed(), ..ClusterConfig::new(SLOOP.into(), dir.path().to_owned(), vec![]) };
        let mut cluster = TestCluster { processes: vec![], local: LocalCluster::new(config), cores: &[1], dir };
        cluster.set_flags(flags);
        cluster
    }

    /// Starts `count` nodes, and waits until they have formed a cluster.
    pub(super) fn new(count: usize, flags: &[&str]) -> TestCluster {
        TestCluster::empty(flags).with_nodes(count, |_| {})
    }

    /// Like [`TestCluster::new`], but with [`MIXED_CORES`].
    pub(super) fn mixed(count: usize, flags: &[&str]) -> TestCluster {
        TestCluster::empty(flags).with_cores(MIXED_CORES).with_nodes(count, |_| {})
    }

    /// Like [`TestCluster::mixed`], but with proxies.
    pub(super) fn mixed_with_proxies(count: usize, flags: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::empty(flags).with_cores(MIXED_CORES);
        cluster.set_delays(Delays::NONE);
        cluster.with_nodes(count, |_| {})
    }

    /// Like [`TestCluster::new`], but with proxies that count frames, and can cut links and delay frames.
    pub(super) fn with_proxies(count: usize, flags: &[&str]) -> TestCluster {
        let mut cluster = TestCluster::empty(flags);
        cluster.set_delays(Delays::NONE);
        cluster.with_nodes(count, |_| {})
    }

    /// Configures and starts `count` nodes one after the other, and waits until they have formed a cluster.
    pub(super) fn with_nodes(mut self, count: usize, mut configure: impl FnMut(&mut LocalNode)) -> TestCluster {
        for index in 0..count {
            configure(self.add_stopped());
            self.start(index);
        }
        self.wait_until_stable();
        self
    }

    pub(super) fn with_cores(mut self, cores: &'static [u16]) -> TestCluster {
        self.cores = cores;
        self
    }

    /// Makes nodes start without `--join`, so that they rely on their persisted member list.
    pub(super) fn without_seeds(mut self) -> TestCluster {
        self.local.config.seeds = Some(vec![]);
        self
    }

    /// Sets the additional options of the nodes that start from now on.
    pub(super) fn set_flags(&mut self, flags: &[&str]) {
        self.local.config.flags = strings(&[&["--cluster-secret", SECRET], flags].concat());
    }

    /// Adds a node without starting it.
    pub(super) fn add_stopped(&mut self) -> &mut LocalNode {
        let index = self.local.add(format!("n{}", self.processes.len()), NodeAddrs::allocate().unwrap()).unwrap();
        self.processes.push(None);
        &mut self.local.nodes[index]
    }

    /// Starts a new node, which joins the others. Returns its index.
    pub(super) fn add(&mut self) -> usize {
        let index = self.processes.len();
        self.add_stopped();
        self.start(index);
        index
    }

    /// Starts a node that is down, and waits until it serves clients.
    pub(super) fn start(&mut self, index: usize) {
        self.processes[index] = Some(self.spawn(index).wait_for_startup());
    }

    /// Starts all nodes concurrently, because each may wait for the others.
    pub(super) fn start_all(&mut self) {
        let starting: Vec<TestNode> = (0..self.processes.len()).map(|index| self.spawn(index)).collect();
        self.processes = starting.into_iter().map(|node| Some(node.wait_for_startup())).collect();
    }

    /// Starts a node without waiting for it. The cluster does not track the process.
    pub(super) fn spawn(&self, index: usize) -> TestNode {
        assert!(self.processes[index].is_none(), "n{index} is running");
        let cores = self.cores[index % self.cores.len()];
        let mut command = self.local.node_command(index);
        command.args.extend(strings(&["--cores", &cores.to_string(), "--memory", &format!("{}MiB", 96 * cores)]));
        command.args.push("--no-pin".to_owned());
        // Each core locks memory for io_uring, and concurrent tests share the user's limit.
        if cores > 1 && index > 0 {
            command.args.extend(strings(&["--io-backend", "blocking"]));
        }
        TestNode::spawn(&command, self.local.nodes[index].addrs)
    }

    /// Starts a node on this data directory, and asserts that it fails to start.
    pub(super) fn expect_failure_on(&mut self, index: usize, data_dir: &Path) -> Exit {
        let own = std::mem::replace(&mut self.local.nodes[index].data_dir, data_dir.to_owned());
        let exit = self.spawn(index).wait();
        self.local.nodes[index].data_dir = own;
        assert!(matches!(exit.status.code(), Some(3 | 5)), "{}", exit.stderr);
        exit
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, index: usize) {
        self.take(index).kill();
    }

    /// Stops a node with SIGTERM, and asserts that it shuts down cleanly.
    pub(super) fn stop(&mut self, index: usize) -> Exit {
        let exit = self.take(index).terminate();
        assert_eq!(exit.status.code(), Some(0), "n{index}: {}", exit.stderr);
        exit
    }

    /// Hands the process of a node to the caller. The cluster then considers the node down.
    pub(super) fn take(&mut self, index: usize) -> TestNode {
        self.processes[index].take().expect("the node is running")
    }

    /// Kills a node, and deletes its data.
    pub(super) fn wipe(&mut self, index: usize) {
        self.kill(index);
        self.local.nodes[index].wipe().unwrap();
    }

    pub(super) fn node(&self, index: usize) -> &TestNode {
        self.processes[index].as_ref().expect("the node is running")
    }

    /// Iterates over the running nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &TestNode> {
        self.processes.iter().flatten()
    }

    /// Returns the indexes of the running nodes.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.processes.len()).filter(|&index| self.processes[index].is_some()).collect()
    }

    /// Returns the client addresses of the running nodes.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes().map(|node| node.addr).collect()
    }

    pub(super) fn name(&self, index: usize) -> &str {
        &self.local.nodes[index].name
    }

    pub(super) fn data_dir(&self, index: usize) -> PathBuf {
        self.local.nodes[index].data_dir.clone()
    }

    /// Returns a path in the cluster's temporary directory.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Stalls the link from one node to another.
    pub(super) fn cut_one_way(&self, from: usize, to: usize) {
        assert!(self.local.nodes[to].proxy.is_some(), "only proxies can cut links");
        self.local.network.cut(self.name(from), self.name(to), Cut::Stall);
    }

    /// Stalls the link between two nodes in both directions.
    pub(super) fn cut(&self, a: usize, b: usize) {
        self.cut_one_way(a, b);
        self.cut_one_way(b, a);
    }

    /// Heals the link between two nodes, which delivers the messages that were stalled.
    pub(super) fn heal(&self, a: usize, b: usize) {
        self.local.network.heal(self.name(a), self.name(b), Cut::Stall);
        self.local.network.heal(self.name(b), self.name(a), Cut::Stall);
    }

    /// Sets the delays of all proxies. Nodes that are added from now on get a proxy too.
    pub(super) fn set_delays(&mut self, delays: Delays) {
        self.local.config.link_delays = Some(delays);
        for proxy in self.local.proxies() {
            proxy.set_delays(delays);
        }
    }

    /// Returns the traffic of these frame kinds through all proxies.
    pub(super) fn traffic(&self, kinds: &[RangeInclusive<u8>]) -> Traffic {
        let mut total = Traffic::default();
        for traffic in self.local.proxies().map(|proxy| proxy.traffic(kinds)) {
            total.frames += traffic.frames;
            total.bytes += traffic.bytes;
        }
        total
    }

    /// Sums a metric over all running nodes.
    pub(super) fn sum(&self, metric: &str) -> f64 {
        self.nodes().map(|node| node.metric(metric)).sum()
    }

    /// Returns whether the cluster consists of exactly the running nodes; see [`is_stable`].
    pub(super) fn is_stable(&self) -> bool {
        is_stable(self.nodes())
    }

    pub(super) fn wait_until_stable(&self) {
        eventually_within(2 * TIMEOUT, "all nodes agree on the layout, and are connected", || self.is_stable());
    }

    /// Waits until a layout change to the running nodes has completed, including its transfers.
    pub(super) fn wait_for_layout(&self) {
        TransferTracker::new(self).wait_for_layout(self, &self.running());
    }

    /// Waits until each running node sees exactly the running nodes as up, and is connected to them.
    pub(super) fn wait_for_liveness(&self) {
        let running = self.nodes().count() as f64;
        eventually("each node knows which nodes are up", || {
            self.nodes().map(ClusterView::of).all(|view| view.up == running && view.peer_connections >= running - 1.0)
        });
    }

    /// Waits until this node knows that all members hold data. Until one does, new nodes join without a commit.
    pub(super) fn wait_until_all_hold_data(&self, index: usize) {
        eventually("all nodes hold data", || {
            self.status(index)["nodes"].as_array().unwrap().iter().all(|node| node["holdsData"] == true)
        });
    }

    pub(super) fn wait_for_hint_delivery(&self) {
        eventually("all hints are delivered", || self.sum("sloop_hints") == 0.0);
    }

    /// Waits until this node reports that all replicas are in sync.
    pub(super) fn wait_for_convergence(&self, index: usize) {
        self.sloop(index, &["wait", "--for", "converged", "--timeout", "120s"]).ok();
    }

    /// Runs a `sloop` command against a node.
    pub(super) fn sloop(&self, index: usize, args: &[&str]) -> Finished {
        self.local.cli(index, args).run()
    }

    /// Runs a `sloop cluster` command against a node, retries until it succeeds, and returns its output.
    pub(super) fn admin(&self, index: usize, args: &[&str]) -> String {
        let mut stdout = String::new();
        let mut last_error = String::new();
        let mut has_timed_out = false;
        eventually(&format!("{args:?} succeeds"), || {
            let output = self.sloop(index, &[&["cluster"], args].concat());
            let error = output.stderr;
            assert_ne!(output.code, Some(2), "{error}");
            if error != last_error && !error.is_empty() {
                println!("  {args:?}: {}", error.trim());
            }
            // A commit that timed out may have taken effect.
            let is_committed = has_timed_out && error.contains("nothing is staged");
            has_timed_out |= error.contains("no response");
            stdout = output.stdout;
            last_error = error;
            output.code == Some(0) || is_committed
        });
        stdout
    }

    /// Returns the output of `sloop cluster status --json`.
    pub(super) fn status(&self, index: usize) -> Value {
        serde_json::from_str(&self.admin(index, &["status", "--json"])).unwrap()
    }

    /// Returns the human-readable output of `sloop cluster status`, even if the command fails.
    pub(super) fn status_text(&self, index: usize) -> String {
        self.sloop(index, &["cluster", "status"]).stdout
    }

    /// Sums a field of `sloop cluster status` over all nodes, which must be running.
    pub(super) fn status_total(&self, field: &str) -> f64 {
        let mut total = None;
        // The status omits the statistics of a node that is slow to respond.
        eventually("every node reports its statistics", || {
            total = self.status(0)["nodes"].as_array().unwrap().iter().map(|node| node[field].as_f64()).sum();
            total.is_some()
        });
        total.unwrap()
    }
}

/// One node's view of its cluster, according to its metrics.
pub(super) struct ClusterView {
    pub(super) layout_number: f64,
    layout_nodes: f64,
    /// The numbers of nodes by liveness.
    pub(super) up: f64,
    suspect: f64,
    pub(super) down: f64,
    /// Number of peer connections per core. Gossip can report a node as up before it is connected, and until then
    /// requests may lack a quorum.
    peer_connections: f64,
    /// Whether a layout change is in progress. During its last step, the node already reports the new layout.
    is_changing: bool,
}

impl ClusterView {
    pub(super) fn of(node: &TestNode) -> ClusterView {
        let metrics = node.metrics();
        let [up, suspect, down] = ["up", "suspect", "down"]
            .map(|liveness| metrics.sum_where("sloop_members", &format!("liveness=\"{liveness}\"")));
        let cores = metrics.values("sloop_core_saturated", "").count();
        ClusterView {
            layout_number: metrics.sum("sloop_layout_number"),
            layout_nodes: metrics.sum("sloop_layout_nodes"),
            up,
            suspect,
            down,
            peer_connections: metrics.sum("sloop_peer_connections") / cores as f64,
            is_changing: metrics.sum("sloop_layout_change_step") != 0.0,
        }
    }
}

/// Returns whether these nodes all use the same layout, are exactly its members, are connected, and suspect no node.
fn agree_on_layout(views: &[ClusterView]) -> bool {
    let count = views.len() as f64;
    views.iter().all(|view| {
        view.layout_number == views[0].layout_number
            && view.layout_nodes == count
            && !view.is_changing
            && view.peer_connections >= count - 1.0
            && view.suspect + view.down == 0.0
    })
}

/// Returns whether these nodes [agree on their layout](agree_on_layout), and see exactly each other as up.
pub(super) fn is_stable<'a>(nodes: impl Iterator<Item = &'a TestNode>) -> bool {
    let views: Vec<ClusterView> = nodes.map(ClusterView::of).collect();
    agree_on_layout(&views) && views.iter().all(|view| view.up == views.len() as f64)
}

/// Counts the bytes that layout changes transfer, even across restarts, which reset the nodes' counters. Only the bytes
/// between the last poll and a kill are missed.
pub(super) struct TransferTracker {
    /// The last value of each process's counter, by process id.
    counters: BTreeMap<u32, f64>,
    initial_bytes: f64,
}

impl TransferTracker {
    /// Starts counting now.
    pub(super) fn new(cluster: &TestCluster) -> TransferTracker {
        let mut tracker = TransferTracker { counters: BTreeMap::new(), initial_bytes: 0.0 };
        tracker.initial_bytes = tracker.poll(cluster);
        tracker
    }

    /// Reads the counters, and returns the bytes that have been transferred so far.
    pub(super) fn poll(&mut self, cluster: &TestCluster) -> f64 {
        for node in cluster.nodes() {
            // A node that has left the cluster exits by itself.
            if let Some(metrics) = scrape(node.http) {
                self.counters.insert(node.pid(), metrics.sum("sloop_transfer_bytes_total"));
            }
        }
        self.counters.values().sum::<f64>() - self.initial_bytes
    }

    /// Waits until a layout change to these members has completed, and returns the transferred bytes.
    pub(super) fn wait_for_layout(&mut self, cluster: &TestCluster, members: &[usize]) -> f64 {
        eventually_within(2 * TIMEOUT, "all members use the new layout", || {
            self.poll(cluster);
            agree_on_layout(&members.iter().map(|&index| ClusterView::of(cluster.node(index))).collect::<Vec<_>>())
        });
        for &index in members {
            cluster.sloop(index, &["wait", "--for", "no-transfers", "--timeout", "120s"]).ok();
        }
        self.poll(cluster)
    }
}
