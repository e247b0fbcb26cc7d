//! Starts clusters for tests. Nodes can be added, stopped, killed and replaced, with or without proxies between them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use rustix::process::Signal;
use serde_json::Value;
use sloop_cluster::addrs::NodeAddrs;
use sloop_cluster::network::{Cut, Network};
use sloop_cluster::proxy::{Delays, Proxy, Traffic};
use sloop_loadgen::workload::Rng;

use super::{flags, secret, seen};
use crate::harness::{Exit, NodeBuilder, SLOOP, TIMEOUT, TestNode, eventually, eventually_within, scrape};
use crate::settings::{Dice, seed};

/// Bytes that layout changes have transferred to a node since its start.
pub(super) const TRANSFER_BYTES: &str = "sloop_transfer_bytes_total";
/// Tombstones that a node holds.
pub(super) const TOMBSTONES: &str = "sloop_tombstones";

/// How nodes reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Directly.
    Plain,
    /// Through proxies that count frames.
    Counted,
    /// Through proxies that also delay every twentieth frame, after [`Fleet::delay_frames`].
    Delayed,
}

/// All nodes of one cluster, running or not.
pub(super) struct Fleet {
    kind: Kind,
    /// The binary of all nodes.
    program: String,
    /// Additional settings of all nodes.
    settings: Vec<String>,
    network: Network,
    slots: Vec<NodeSlot>,
    /// Whether proxies delay frames now.
    delays_frames: bool,
    dice: Dice,
}

/// A node, whether it is running or not.
struct NodeSlot {
    name: String,
    place: NodeAddrs,
    builder: NodeBuilder,
    proxy: Option<Proxy>,
    /// `None` while the node is down.
    node: Option<TestNode>,
    /// How often the node was started.
    starts: u32,
}

impl Fleet {
    /// Starts three nodes with additional settings, `n0` to `n2`, and waits until they are one cluster.
    pub(super) fn of_three(kind: Kind, settings: &[&str]) -> Fleet {
        Fleet::of(3, kind, settings)
    }

    /// Starts this many nodes.
    pub(super) fn of(nodes: usize, kind: Kind, settings: &[&str]) -> Fleet {
        Fleet::of_binary(SLOOP, nodes, kind, settings)
    }

    /// Starts nodes of another binary.
    pub(super) fn of_binary(binary: &str, nodes: usize, kind: Kind, settings: &[&str]) -> Fleet {
        Fleet::in_homes(binary, (0..nodes).map(|_| NodeBuilder::new()).collect(), kind, settings)
    }

    /// Starts one node in each of these data directories.
    pub(super) fn in_homes(binary: &str, builders: Vec<NodeBuilder>, kind: Kind, settings: &[&str]) -> Fleet {
        let settings = settings.iter().map(|&setting| setting.to_owned()).collect();
        let mut fleet = Fleet {
            kind,
            program: binary.to_owned(),
            settings,
            network: Network::default(),
            slots: vec![],
            delays_frames: false,
            dice: Dice(seed()),
        };
        let nodes: Vec<usize> = builders.into_iter().map(|builder| fleet.add_in(builder)).collect();
        eventually("all agree", || fleet.is_settled(&nodes));
        fleet
    }

    /// Starts a new node, which joins the others. Returns its index.
    pub(super) fn add(&mut self) -> usize {
        self.add_in(NodeBuilder::new())
    }

    /// Starts a new node with this data directory. Returns its index.
    fn add_in(&mut self, builder: NodeBuilder) -> usize {
        let (at, place) = (self.slots.len(), NodeAddrs::find().unwrap());
        let (name, random) = (format!("n{at}"), Rng::new(self.dice.next()));
        let proxy = |delays| Some(Proxy::begin(place, &name, &self.network, delays, random).unwrap());
        let proxy = match self.kind {
            Kind::Plain => None,
            Kind::Counted => proxy(Delays::NONE),
            Kind::Delayed => proxy(Delays::SOME),
        };
        proxy.iter().for_each(|proxy: &Proxy| proxy.delay_frames(self.delays_frames));
        self.slots.push(NodeSlot { name, place, builder, proxy, node: None, starts: 0 });
        self.start(at);
        at
    }

    /// Starts a node that is down. It keeps its data.
    pub(super) fn start(&mut self, at: usize) {
        let flags = self.flags(at);
        let slot = &mut self.slots[at];
        slot.builder.program.clone_from(&self.program);
        slot.node = Some(slot.builder.start_with(&flags.iter().map(String::as_str).collect::<Vec<_>>()));
        slot.starts += 1;
    }

    /// Tries to start a node with another data directory, which must fail. Returns the error message.
    pub(super) fn refused(&self, at: usize, builder: &NodeBuilder) -> String {
        let flags = self.flags(at);
        let ended = builder.expect_failure(&flags.iter().map(String::as_str).collect::<Vec<_>>());
        assert!(matches!(ended.status.code(), Some(1 | 3)), "{}", ended.stderr);
        ended.stderr
    }

    fn flags(&self, at: usize) -> Vec<String> {
        let slot = &self.slots[at];
        let (secret, listen, http) = (secret(), slot.place.node().to_string(), slot.place.http().to_string());
        // The first node has no others to join, so it founds the cluster.
        let others = self.slots.iter().enumerate().filter(|(other, _)| *other != at);
        let join: Vec<String> = others.map(|(_, other)| other.advertises().to_string()).collect();
        let mut all: Vec<String> =
            flags(&slot.name, &listen, &join.join(","), &secret).into_iter().map(str::to_owned).collect();
        all.extend(["--http".to_owned(), http, "--advertise".to_owned(), slot.advertises().to_string()]);
        all.extend(self.settings.iter().cloned());
        all
    }

    /// Makes a command start this node, which is down, from now on; see [`NodeBuilder::with_wrapper`].
    pub(super) fn with_wrapper(&mut self, at: usize, wrapper: &[&str]) {
        let slot = &mut self.slots[at];
        assert!(slot.node.is_none(), "its node is down");
        slot.builder = std::mem::replace(&mut slot.builder, NodeBuilder::new()).with_wrapper(wrapper);
    }

    /// Nodes that start from now on use the tested binary, and these additional settings.
    pub(super) fn set(&mut self, settings: &[&str]) {
        SLOOP.clone_into(&mut self.program);
        self.settings = settings.iter().map(|&setting| setting.to_owned()).collect();
    }

    /// Kills a node with SIGKILL.
    pub(super) fn kill(&mut self, at: usize) {
        self.slots[at].node.take().expect("it runs").kill();
    }

    /// Stops a node with SIGTERM. The stop must be clean.
    pub(super) fn stop(&mut self, at: usize) {
        self.end(at);
    }

    /// Stops a node like [`Fleet::stop`], and returns its output.
    pub(super) fn end(&mut self, at: usize) -> Exit {
        let ended = self.slots[at].node.take().expect("it runs").terminate();
        // A node that has left its cluster exits by itself, with code 3.
        assert!(matches!(ended.status.code(), Some(0 | 3)), "{}: {}", self.name(at), ended.stderr);
        ended
    }

    /// Deletes the data of a node that is down.
    pub(super) fn wipe(&mut self, at: usize) {
        assert!(self.slots[at].node.is_none(), "its node is down");
        std::fs::remove_dir_all(self.data_dir(at)).unwrap();
    }

    /// Returns the directory of a node that is down, and gives the node an empty one.
    pub(super) fn take_home(&mut self, at: usize) -> NodeBuilder {
        assert!(self.slots[at].node.is_none(), "its node is down");
        std::mem::replace(&mut self.slots[at].builder, NodeBuilder::new())
    }

    pub(super) fn signal(&self, at: usize, signal: Signal) {
        self.node(at).signal(signal);
    }

    pub(super) fn data_dir(&self, at: usize) -> PathBuf {
        self.slots[at].builder.data_dir()
    }

    pub(super) fn name(&self, at: usize) -> &str {
        &self.slots[at].name
    }

    /// Indexes of the running nodes.
    pub(super) fn running(&self) -> Vec<usize> {
        (0..self.slots.len()).filter(|at| self.slots[*at].node.is_some()).collect()
    }

    /// Whether this node sees a layout change in progress.
    pub(super) fn is_changing(&self, at: usize) -> bool {
        let output = self.sloop(at, &["wait", "--for", "no-transfers", "--timeout", "1ms"]);
        assert_ne!(output.status.code(), Some(2), "{}", text(&output.stderr));
        !output.status.success()
    }

    pub(super) fn node(&self, at: usize) -> &TestNode {
        self.slots[at].node.as_ref().expect("it runs")
    }

    /// The running nodes.
    pub(super) fn nodes(&self) -> Vec<&TestNode> {
        self.slots.iter().filter_map(|slot| slot.node.as_ref()).collect()
    }

    /// The client address of a node.
    pub(super) fn address(&self, at: usize) -> SocketAddr {
        self.slots[at].place.node()
    }

    /// Cuts the links between two nodes in both directions. This needs proxies.
    pub(super) fn cut(&self, one: usize, other: usize) {
        assert_ne!(self.kind, Kind::Plain, "proxies cut links");
        let (one, other) = (self.name(one), self.name(other));
        [(one, other), (other, one)].iter().for_each(|(from, to)| self.network.cut(from, to, Cut::Stall));
    }

    /// Heals the links between two nodes. Messages that were sent meanwhile then arrive.
    pub(super) fn heal(&self, one: usize, other: usize) {
        let (one, other) = (self.name(one), self.name(other));
        [(one, other), (other, one)].iter().for_each(|(from, to)| self.network.heal(from, to, Cut::Stall));
    }

    /// Turns the delays of all proxies on or off.
    pub(super) fn delay_frames(&mut self, delays_frames: bool) {
        self.delays_frames = delays_frames;
        self.proxies().for_each(|proxy| proxy.delay_frames(delays_frames));
    }

    /// Number of frames that all proxies have delayed.
    pub(super) fn delayed(&self) -> u64 {
        self.proxies().map(Proxy::delayed).sum()
    }

    /// Frames of these kinds that all proxies have forwarded.
    pub(super) fn traffic(&self, kinds: &[std::ops::RangeInclusive<u8>]) -> Traffic {
        self.proxies().map(|proxy| proxy.traffic(kinds)).fold(Traffic::default(), Traffic::plus)
    }

    fn proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.slots.iter().filter_map(|slot| slot.proxy.as_ref())
    }

    /// The sum of a metric over all running nodes.
    pub(super) fn sum(&self, metric: &str) -> f64 {
        self.nodes().iter().map(|node| node.metric(metric)).sum()
    }

    /// Waits until the layout has exactly these nodes, they see each other up, and no layout change is in progress. The
    /// meter counts meanwhile.
    pub(super) fn settle(&self, members: &[usize], meter: &mut Meter) {
        eventually_within(2 * TIMEOUT, "the layout is in force on all of its nodes", || {
            meter.look(self);
            self.is_settled(members)
        });
        for &at in members {
            self.wait(at, "no-transfers");
        }
        meter.look(self);
    }

    /// Waits until all running nodes see this number of nodes up, and are connected to them.
    pub(super) fn see(&self, up: usize) {
        let sees = |node: &&TestNode| {
            let seen = seen(node);
            seen.up == up as f64 && seen.is_connected
        };
        eventually("who is up is known", || self.nodes().iter().all(sees));
    }

    pub(super) fn is_settled(&self, members: &[usize]) -> bool {
        let mut numbers = vec![];
        for &at in members {
            let metrics = scrape(self.node(at).http).expect("a node that runs answers");
            let down = ["down", "suspect"].map(|how| metrics.sum_where("sloop_members", &format!("\"{how}\"")));
            let is_changing = metrics.sum("sloop_layout_change_step") != 0.0;
            let is_connected = metrics.sum("sloop_peer_connections") >= (members.len() - 1) as f64;
            if is_changing
                || !is_connected
                || metrics.sum("sloop_layout_nodes") != members.len() as f64
                || down != [0.0, 0.0]
            {
                return false;
            }
            numbers.push(metrics.sum("sloop_layout_number"));
        }
        numbers.iter().all(|number| *number == numbers[0])
    }

    /// Waits until this node sees all copies in sync.
    pub(super) fn converge(&self, at: usize) {
        self.wait(at, "converged");
    }

    fn wait(&self, at: usize, goal: &str) {
        done(&self.sloop(at, &["wait", "--for", goal, "--timeout", "120s"]));
    }

    /// Runs a `sloop cluster` command through this node. Retries while the node refuses it or is too slow.
    pub(super) fn order(&self, at: usize, arguments: &[&str]) -> String {
        let (mut stdout, mut last_message, mut has_timed_out) = (String::new(), String::new(), false);
        eventually(&format!("{arguments:?}"), || {
            let output = self.sloop(at, &[&["cluster"], arguments].concat());
            let message = text(&output.stderr);
            assert_ne!(output.status.code(), Some(2), "{message}");
            if message != last_message && !message.is_empty() {
                println!("  {arguments:?}: {}", message.trim());
            }
            // A commit that timed out may have taken effect.
            let is_committed = has_timed_out && message.contains("nothing is staged");
            has_timed_out |= message.contains("no response");
            stdout = text(&output.stdout);
            last_message = message;
            output.status.success() || is_committed
        });
        stdout
    }

    /// The output of `sloop cluster status` on this node.
    pub(super) fn status(&self, at: usize) -> Value {
        serde_json::from_str(&self.order(at, &["status", "--json"])).expect("JSON")
    }

    /// Sums a field of `sloop cluster status` over all nodes, which must be running.
    pub(super) fn total(&self, field: &str) -> f64 {
        let mut total = None;
        // The status leaves out the numbers of a node that is slow to respond.
        eventually("every node reports its numbers", || {
            let status = self.status(0);
            total = status["nodes"].as_array().expect("nodes").iter().map(|node| node[field].as_f64()).sum();
            total.is_some()
        });
        total.expect("every node has responded")
    }

    /// The share of all partitions that each node owns.
    pub(super) fn loads(&self, at: usize) -> Vec<f64> {
        let status = self.status(at);
        let nodes = status["nodes"].as_array().expect("a list of nodes");
        let load = |slot: &NodeSlot| {
            let row = nodes.iter().find(|node| node["name"] == *slot.name);
            row.map_or(0.0, |row| row["partitions"].as_f64().expect("a number"))
        };
        let partitions = status["layout"]["partitions"].as_f64().expect("a number");
        self.slots.iter().map(|slot| load(slot) / partitions).collect()
    }

    /// Runs a `sloop` command against this node.
    pub(super) fn sloop(&self, at: usize, arguments: &[&str]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sloop"));
        command.args(arguments).env("SLOOP_HTTP_ADDR", self.node(at).http.to_string()).env_remove("SLOOP_TOKEN");
        command.env("SLOOP_ADDR", self.address(at).to_string());
        command.stdin(Stdio::null()).output().expect("the binary starts")
    }
}

/// Sums a counter over all nodes, although a restart sets it to zero. Only changes between the last look and a kill are
/// missing.
pub(super) struct Meter {
    metric: &'static str,
    /// Last values by node and start.
    last: BTreeMap<(usize, u32), f64>,
    sum: f64,
}

impl Meter {
    /// Counts the transferred bytes from now on.
    pub(super) fn of_transfers(fleet: &Fleet) -> Meter {
        let mut meter = Meter { metric: TRANSFER_BYTES, last: BTreeMap::new(), sum: 0.0 };
        meter.look(fleet);
        meter.sum = 0.0;
        meter
    }

    /// Adds the changes since the last look.
    pub(super) fn look(&mut self, fleet: &Fleet) {
        for (at, slot) in fleet.slots.iter().enumerate() {
            let Some(metrics) = slot.node.as_ref().and_then(|node| scrape(node.http)) else { continue };
            let (now, last) = (metrics.sum(self.metric), self.last.entry((at, slot.starts)).or_default());
            self.sum += now - *last;
            *last = now;
        }
    }

    pub(super) fn sum(&self) -> f64 {
        self.sum
    }
}

impl NodeSlot {
    fn advertises(&self) -> SocketAddr {
        self.proxy.as_ref().map_or(self.place.node(), |proxy| proxy.address)
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn done(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(0), "seed {}: {}", seed(), text(&output.stderr));
    text(&output.stdout)
}
