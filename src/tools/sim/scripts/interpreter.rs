//! Interprets the commands of a script on a cluster without random faults.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_replication::ids::ClusterVersion;
use sloop_replication::limits::TOMBSTONE_GRACE;
use sloop_replication::membership::{AdminCommand, CommandId};
use sloop_replication::ring::ReplicationConfig;
use sloop_wire::ring::{Partition, Ring};
use sloop_wire::types::{CoreId, Key, WallTime};

use super::parser::{argument, duration, key, request};
use super::transcript::Transcript;
use crate::cluster::{Cluster, DiskImage, NetworkFaults, PauseScope, Slowdown};
use crate::consumer::Wait;
use crate::event::{CoreAddr, CoreEvent, Event, MembersEvent, NodeIndex};
use crate::regions::{MBIT, Regions};
use crate::run::{form_cluster, has_cleaned_up, has_one_layout, pending_work};
use crate::run_config::{AMPLE_DEDUP_CAPACITY, RunConfig, StoreSizes};
use crate::trace::Trace;
use crate::world::World;
use crate::{Scenario, SimRng, progress, trace_format};

/// Time for all effects of a request or an admin command to play out.
const SETTLE_TIME: Duration = Duration::from_millis(500);

/// Polling interval for conditions. Every state that a script waits for lasts longer than this.
const POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Time limit for a wait.
const MAX_WAIT: Duration = Duration::from_secs(240);

/// Time limit for a barrier.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(3);

const CLIENT_NAMES: [&str; 3] = ["client", "ann", "bob"];

/// Number of clients. Scripts can refer to the first few by name.
pub(super) const CLIENTS: usize = 32;

/// The outcome of a command.
pub(super) struct Output {
    /// The messages that the command caused, one per line.
    pub(super) messages: Vec<String>,
    /// The reply to a client, or the state that the command prints.
    pub(super) result: String,
}

pub(super) struct Script {
    pub(super) world: World,
    transcript: Transcript,
    /// The name of each node in the script.
    names: Vec<String>,
    admin_commands: u64,
    /// The key whose messages appear in the transcript.
    traced_key: Key,
    started_at: WallTime,
    images: BTreeMap<NodeIndex, DiskImage>,
    snapshot: Option<Cluster>,
    /// The settings, and then each command so far.
    history: Vec<String>,
}

impl Script {
    /// Forms a cluster.
    pub(super) fn start(settings: &[&str]) -> Script {
        let rng = SimRng::with_min_delays(1);
        let config = config(settings);
        let traced_key = key(if settings.contains(&"linearizable") { "=k" } else { "k" });
        let partition = Ring::new(config.partitions).partition(&traced_key);
        let mut world = World::new(rng, config, Trace::on());
        form_cluster(&mut world).unwrap_or_else(|(_, reason)| panic!("{reason}"));
        world.run(SETTLE_TIME + world.cluster.env.config.measuring_time());
        let transcript = Transcript::new(world.cluster.env.trace.lines().len(), &traced_key, partition);
        let (started_at, images) = (world.cluster.env.true_time(), BTreeMap::new());
        let mut script = Script {
            world,
            transcript,
            names: Vec::new(),
            admin_commands: 0,
            traced_key,
            started_at,
            images,
            snapshot: None,
            history: vec![settings.join(" ")],
        };
        let replicas = script.replicas();
        let view = script.world.cluster.nodes[0].view().expect("the cluster has formed").clone();
        let mut spares: Vec<NodeIndex> = (0..view.members.len()).filter(|index| !replicas.contains(index)).collect();
        spares.sort_by_key(|index| !view.layout.is_holder(script.world.cluster.nodes[*index].id(), partition));
        for index in 0..script.world.cluster.nodes.len() {
            let name = match replicas.iter().position(|replica| *replica == index) {
                Some(position) => format!("replica{}", position + 1),
                None => format!("spare{}", spares.iter().take_while(|spare| **spare != index).count() + 1),
            };
            script.name_node(index, name);
        }
        for (client, name) in CLIENT_NAMES.iter().enumerate() {
            script.transcript.add_alias(format!("c{client}"), name);
        }
        script
    }

    /// Returns a copy of the cluster. Processes cannot be cloned, but a script is deterministic.
    fn replay(&self) -> Cluster {
        let mut lines = self.history.iter().map(|line| line.split_whitespace().collect::<Vec<_>>());
        let mut script = Script::start(&lines.next().expect("the settings come first"));
        for command in lines {
            script.perform(&command);
        }
        script.world.cluster
    }

    fn name_node(&mut self, index: NodeIndex, name: String) {
        self.transcript.add_alias(self.world.cluster.nodes[index].name.clone(), &name);
        self.names.push(name);
    }

    fn replicas(&self) -> Vec<NodeIndex> {
        let world = &self.world;
        let view = world.cluster.nodes.iter().find_map(|node| node.view()).expect("the cluster has been bootstrapped");
        let replicas = view.layout.replicas(world.cluster.env.ring().partition(&self.traced_key));
        replicas.filter_map(|replica| world.cluster.env.index_of(replica)).collect()
    }

    pub(super) fn perform(&mut self, command: &[&str]) -> Output {
        let line = command.join(" ");
        let (command, settle_time) = match command {
            [command @ .., "at", "once"] => (command, Duration::ZERO),
            [.., "async"] | ["take", "an", "image", ..] => (command, Duration::ZERO),
            ["put" | "get" | "delete" | "add" | "touch" | "claim" | "take" | "admin", ..] => (command, SETTLE_TIME),
            command => (command, Duration::ZERO),
        };
        self.record_link_faults();
        let mut listing = Vec::new();
        let mut result = String::new();
        match command {
            ["take", "an", "image", ..] => self.inject_fault(command),
            [request @ .., "async"] => {
                self.send(request);
            }
            ["put" | "get" | "delete" | "add" | "touch" | "claim" | "take" | "list", ..] => {
                let client = self.send(command);
                result = self.await_reply(client);
            }
            ["await", client] => result = self.await_reply(self::client(client)),
            ["consume", "the", "feed"] => {
                let consumer = self.world.clients.consumer.as_mut().expect("the cluster has a feed");
                consumer.catch_up(&mut self.world.cluster.env);
                self.wait(|world| world.clients.are_done());
            }
            ["catch", "up"] => result = self.await_barrier(Wait::Proof),
            ["pass", "a", "barrier"] => result = self.await_barrier(Wait::Barrier),
            ["replicas"] => listing = self.describe_replicas(),
            ["stored", key, "at", node] => result = self.stored_values(key, node),
            ["step", "at", node] => result = self.step(node),
            ["admin", command @ .., "at", member] => self.run_admin_command(command, member),
            ["join", node, "by", member] => self.join(node, member),
            ["wait", "until", "quiescent"] => self.wait(|world| has_one_layout(world) && pending_work(world).is_none()),
            ["wait", "until", "cleaned", "up"] => self.wait(has_cleaned_up),
            ["wait", "until", node, "is", "at", step] => self.wait_until(|script| script.step(node), step),
            ["wait", "until", node, "has", "purged", key] => {
                self.wait_until(|script| script.stored_values(key, node), "nothing");
            }
            ["wait", "until", node, "has", "exited"] => {
                let index = self.node(node);
                self.wait(|world| !world.cluster.nodes[index].is_running());
            }
            ["wait", time] => drop(self.world.run(duration(time))),
            _ => self.inject_fault(command),
        }
        self.history.push(line);
        self.world.run(settle_time);
        self.world.cluster.env.checker.check_history(self.world.cluster.env.now);
        let violation = &self.world.cluster.env.checker.violation;
        assert!(violation.is_none(), "after {}: {violation:?}", command.join(" "));
        let mut messages = self.transcript.translate(self.world.cluster.env.trace.lines());
        messages.extend(listing);
        Output { messages, result }
    }

    /// Starts or ends a fault.
    fn inject_fault(&mut self, command: &[&str]) {
        match command {
            ["kill", nodes @ ..] => self.each(nodes, |world, index| world.cluster.kill(index, false)),
            ["power", "off", nodes @ ..] => self.each(nodes, |world, index| world.cluster.kill(index, true)),
            ["take", "an", "image", "of", node] => {
                let (index, cluster) = (self.node(node), &mut self.world.cluster);
                self.images.insert(index, cluster.nodes[index].take_image(&mut cluster.env));
            }
            ["restore", node] => {
                let (index, cluster) = (self.node(node), &mut self.world.cluster);
                cluster.kill(index, false);
                cluster.nodes[index].restore(self.images.remove(&index).expect("an image"), &mut cluster.env);
            }
            ["snapshot"] => self.snapshot = Some(self.replay()),
            ["revert", node] => {
                let (index, snapshot) = (self.node(node), self.snapshot.take().expect("a snapshot"));
                self.world.cluster.revert(index, snapshot);
            }
            ["drain", node] => self.interrupt(node, CoreEvent::Drain),
            ["give", "up", "at", node] => {
                for caller in Vec::from_iter(self.world.cluster.env.checker.model.calls.keys().copied()) {
                    self.interrupt(node, CoreEvent::GiveUp(caller));
                }
            }
            ["stop", nodes @ ..] => self.each(nodes, |world, index| world.cluster.stop(index)),
            ["upgrade", nodes @ ..] => {
                self.each(nodes, |world, index| world.cluster.nodes[index].max_version = ClusterVersion::LATEST)
            }
            ["start", nodes @ ..] => self.each(nodes, World::start),
            ["pause", "the", "membership", "of", node] => {
                self.each(&[node], |world, index| world.cluster.pause(index, PauseScope::Control))
            }
            ["pause", nodes @ ..] => self.each(nodes, |world, index| world.cluster.pause(index, PauseScope::All)),
            ["suspend", node] => self.each(&[node], |world, index| world.cluster.suspend(index, false)),
            ["suspend", node, "with", "its", "wall", "clock"] => {
                self.each(&[node], |world, index| world.cluster.suspend(index, true))
            }
            ["resume", nodes @ ..] => self.each(nodes, |world, index| world.cluster.resume(index)),
            ["lose", "the", "disk", "of", node] => self.each(&[node], |world, index| world.cluster.lose_disk(index)),
            ["leave", "only", "the", "reserve", "of", nodes @ ..] => {
                self.each(nodes, |world, index| world.cluster.nodes[index].store.is_out_of_space = true);
                self.each(nodes, |world, index| world.cluster.record_fault(index));
            }
            ["fill", "the", "disk", "of", nodes @ ..] => {
                self.each(nodes, |world, index| world.cluster.nodes[index].store.is_full = true)
            }
            ["fail", "the", "next", "write", "of", nodes @ ..] => {
                self.each(nodes, |world, index| world.cluster.nodes[index].fail_next_wal_write(CoreId(0)));
                self.each(nodes, |world, index| world.cluster.record_fault(index));
            }
            ["delay", "the", "fsyncs", "of", node, "by", time] => {
                self.each(&[node], |world, index| world.cluster.nodes[index].store.fsync_delay = duration(time))
            }
            ["delay", "the", "reads", "of", node, "by", time] => self.each(&[node], |world, index| {
                world.cluster.env.endpoints[index].slowdown = Some(Slowdown::Reads(duration(time)));
                world.cluster.record_fault(index);
            }),
            ["corrupt", key, "at", node] => self.corrupt(key, node),
            ["fix", "the", "disk", "of", node] => {
                let index = self.node(node);
                self.world.cluster.nodes[index].store.corrupt_keys.clear();
            }
            ["accept", "the", "loss", "at", node] => self.accept_loss(node),
            ["clock", "of", node, "is", time, direction @ ("ahead" | "behind")] => {
                let offset = i64::try_from(duration(time).as_millis()).expect("a short time");
                self.world.cluster.env.checker.history.timeline.clock_error += duration(time);
                let ahead = if *direction == "ahead" { offset } else { -offset };
                self.each(&[node], |world, index| world.cluster.env.endpoints[index].clock.jump(ahead));
                self.each(&[node], |world, index| world.cluster.env.checker.on_wrong_clock(index));
                self.each(&[node], |world, index| world.cluster.record_fault(index));
            }
            ["cut", node, "from", others @ ..] => {
                let links = self.links(node, others);
                let back = links.iter().map(|&(from, to)| (to, from));
                self.world.cluster.env.network.cut.extend(links.iter().copied().chain(back));
            }
            ["cut", "the", "region", "of", node] => self.each(&[node], |world, index| {
                let links = world.cluster.links_of_region(index);
                world.cluster.env.network.cut.extend(links);
            }),
            ["drop", node, "to", others @ ..] => {
                let links = self.links(node, others);
                self.world.cluster.env.network.cut.extend(links);
            }
            ["clog", node, "to", others @ ..] => {
                let links = self.links(node, others);
                self.world.cluster.env.network.congested.extend(links);
            }
            ["slow", node, "to", others @ .., "by", time] => {
                let links = self.links(node, others).into_iter().map(|link| (link, duration(time)));
                self.world.cluster.env.network.slow.extend(links);
            }
            [action @ ("hold" | "release"), "transfers"] => {
                self.world.cluster.env.network.holds_transfers = *action == "hold";
            }
            ["outrun", "the", "consumer"] => {
                for node in &mut self.world.cluster.nodes {
                    node.store.is_log_endless = true;
                }
            }
            ["heal"] => self.heal(),
            _ => panic!("unknown command: {}", command.join(" ")),
        }
    }

    /// Sends a node's worker an event that makes its requests fail.
    fn interrupt(&mut self, node: &str, event: CoreEvent) {
        let (node, cluster) = (self.node(node), &mut self.world.cluster);
        let addr = CoreAddr { node, pid: cluster.env.endpoints[node].pid.expect("the node runs"), core: CoreId(0) };
        cluster.env.schedule(Duration::ZERO, Event::Core(addr, event));
        cluster.record_fault(node);
    }

    fn each(&mut self, nodes: &[&str], change: impl Fn(&mut World, NodeIndex)) {
        let nodes: Vec<NodeIndex> = nodes.iter().map(|node| self.node(node)).collect();
        for node in nodes {
            change(&mut self.world, node);
        }
    }

    pub(super) fn node(&self, name: &str) -> NodeIndex {
        self.names.iter().position(|known| known == name).unwrap_or_else(|| panic!("no node is called {name}"))
    }

    fn send(&mut self, words: &[&str]) -> usize {
        let node = self.node(argument(words, "at").expect("a request names its node"));
        let client = argument(words, "by").map_or(0, client);
        let context = self.world.clients.context(client, &key(words[1]));
        let request = request(words, context, self.started_at, self.world.cluster.env.ring());
        self.wait(|world| world.cluster.env.is_serving(node));
        self.world.clients.send(client, node, request, &mut self.world.cluster.env);
        client
    }

    /// Waits for a client's reply and returns its description.
    fn await_reply(&mut self, client: usize) -> String {
        self.wait(|world| !world.clients.is_waiting(client));
        let start = format!(" c{client} reply: ");
        let reply = self.world.cluster.env.trace.lines().iter().rev().find_map(|line| line.split_once(&start));
        reply.expect("the client has a reply").1.to_owned()
    }

    /// Lets the consumer wait for a barrier. Returns "passed", or else the nodes that it was told to wait for.
    fn await_barrier(&mut self, wait: Wait) -> String {
        if progress::passes(&mut self.world, wait, 0, BARRIER_TIMEOUT) {
            return "passed".to_owned();
        }
        let awaited = &self.world.clients.consumer.as_ref().expect("the cluster has a feed").awaited;
        let nodes = self.world.cluster.nodes.iter().zip(&self.names).filter(|(node, _)| awaited.contains(&node.name));
        format!("waits for {}", trace_format::joined(nodes.map(|(_, name)| name.clone())))
    }

    pub(super) fn wait(&mut self, is_met: impl Fn(&World) -> bool) {
        let waited = self.world.wait(MAX_WAIT, is_met);
        assert!(
            waited.is_some(),
            "the script timed out: {:?}, {:?}",
            pending_work(&self.world),
            self.world.cluster.env.checker.violation
        );
    }

    /// Advances time until `describe` returns `expected`.
    fn wait_until(&mut self, describe: impl Fn(&Script) -> String, expected: &str) {
        let until = self.world.cluster.env.now + MAX_WAIT;
        while describe(self) != expected {
            assert!(self.world.cluster.env.now < until, "expected {expected}, but found {}", describe(self));
            self.world.run(POLL_INTERVAL);
        }
    }

    fn links(&self, node: &str, others: &[&str]) -> Vec<(NodeIndex, NodeIndex)> {
        let from = self.node(node);
        others.iter().map(|other| (from, self.node(other))).collect()
    }

    /// Tells the model which links are still faulty, so that it does not take their nodes for healthy.
    fn record_link_faults(&mut self) {
        let env = &mut self.world.cluster.env;
        for (from, to) in env.network.cut.iter().chain(&env.network.congested).chain(env.network.slow.keys()) {
            env.checker.model.record_fault(env.now, *from);
            env.checker.model.record_fault(env.now, *to);
        }
    }

    fn heal(&mut self) {
        let NetworkFaults { cut, holds_transfers, .. } = std::mem::take(&mut self.world.cluster.env.network);
        self.world.cluster.env.network.holds_transfers = holds_transfers;
        for &(a, b) in cut.iter().filter(|&&(a, b)| a < b || !cut.contains(&(b, a))) {
            self.world.cluster.env.connect(a, b);
        }
    }

    /// Corrupts a key on a node's disk. The node is restarted first to empty its cache. The first read of the key
    /// starts a rebuild.
    fn corrupt(&mut self, name: &str, node: &str) {
        let index = self.node(node);
        self.world.cluster.kill(index, false);
        self.world.start(index);
        self.world.cluster.nodes[index].store.corrupt_keys.insert(key(name));
    }

    /// Accepts the loss of the script's key, like `sloop cluster scrub --accept-data-loss`.
    fn accept_loss(&mut self, node: &str) {
        let (node, env) = (self.node(node), &mut self.world.cluster.env);
        let addr = CoreAddr { node, pid: env.endpoints[node].pid.expect("the node runs"), core: CoreId(0) };
        let partition = env.ring().partition(&self.traced_key);
        env.schedule(Duration::ZERO, Event::Core(addr, CoreEvent::AcceptLoss(partition)));
    }

    fn join(&mut self, node: &str, member: &str) {
        if node.starts_with("new") {
            let index = self.world.cluster.add_node();
            self.name_node(index, node.to_owned());
        }
        let (index, member) = (self.node(node), self.node(member));
        let known = self.world.cluster.nodes[member].cluster_state().expect("the member runs");
        self.world.cluster.nodes[index].join(known).expect("its name is free");
        self.world.start(index);
    }

    fn run_admin_command(&mut self, words: &[&str], member: &str) {
        let id = |node: &str| self.world.cluster.nodes[self.node(node)].id();
        let command = match words {
            ["leave", node] => AdminCommand::Leave(id(node)),
            ["remove", node] => AdminCommand::Remove(id(node)),
            ["replace", node] => AdminCommand::Replace { node: id(node), by: None },
            ["weight", node, weight] => AdminCommand::Weight(id(node), weight.parse().expect("a weight")),
            ["zone", node, zone] => AdminCommand::Zone(id(node), (*zone).into()),
            ["replicas", n] => AdminCommand::Replicas { n: n.parse().expect("a number"), r: None, w: None },
            ["commit"] => AdminCommand::Commit,
            ["cancel"] => AdminCommand::Cancel,
            ["finalize"] => AdminCommand::FinalizeUpgrade,
            ["commit", "with", "loss"] => {
                AdminCommand::CommitWithLoss((0..self.world.cluster.env.config.partitions).map(Partition).collect())
            }
            _ => panic!("unknown admin command: {}", words.join(" ")),
        };
        if let AdminCommand::Remove(removed) = &command {
            let index = self.world.cluster.env.index_of(*removed).expect("it was named");
            self.world.cluster.env.checker.model.nodes[index].is_removed = true;
        }
        if let AdminCommand::Replicas { n, .. } = command {
            self.world.cluster.env.checker.model.replication_factors.insert(n);
        }
        self.admin_commands += 1;
        let id = CommandId(self.admin_commands);
        let index = self.node(member);
        let pid = self.world.cluster.env.endpoints[index].pid.expect("the member runs");
        self.world.cluster.env.schedule(Duration::ZERO, Event::Members(index, pid, MembersEvent::Command(id, command)));
        while !self.world.cluster.env.command_results.contains_key(&id) {
            assert!(self.world.run(POLL_INTERVAL), "a guarantee is violated");
        }
        if let Some(Err(reason)) = self.world.cluster.env.command_results.remove(&id) {
            panic!("the admin command was rejected: {reason}");
        }
    }

    /// Describes the values that a node stores for a key, with `!` for a tombstone.
    fn stored_values(&self, name: &str, node: &str) -> String {
        let versions = self.world.cluster.env.checker.model.nodes[self.node(node)].data.get(&key(name));
        let versions = versions.map_or(&[][..], |versions| versions.as_slice()).iter();
        let mut values: Vec<String> = versions.map(|version| trace_format::value(version.value.as_ref())).collect();
        values.sort_unstable();
        trace_format::joined(values.into_iter())
    }

    /// Describes a node's current step in a layout change.
    fn step(&self, node: &str) -> String {
        let change = self.world.cluster.nodes[self.node(node)].view().and_then(|view| view.change.as_ref());
        change.map_or("no change".to_owned(), |change| format!("{:?}", change.step).to_lowercase())
    }

    /// Describes which nodes store the key and which hold hints for it.
    fn describe_replicas(&mut self) -> Vec<String> {
        let key = self.traced_key.clone();
        let mut statements = Vec::new();
        let mut hints = Vec::new();
        for (index, node) in self.world.cluster.env.checker.model.nodes.iter().enumerate() {
            if let Some(versions) = node.data.get(&key) {
                let versions: Vec<_> = versions.as_slice().iter().map(trace_format::version).collect();
                statements.push((index, format!("stores {}", versions.join(" | "))));
            }
            hints.extend(node.hints.keys().map(|(_, target)| (index, format!("has a hint for {target}"))));
        }
        statements.extend(hints);
        if statements.is_empty() {
            return vec!["no node stores k".to_owned()];
        }
        self.transcript.format_per_node(&statements)
    }
}

/// Builds a fault-free configuration from the settings of a `cluster` line.
fn config(settings: &[&str]) -> RunConfig {
    let setting = |name: &str| settings.iter().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    let number = |name: &str, default: u8| setting(name).map_or(default, |number| number.parse().expect("a number"));
    let time = |name: &str, default: Duration| setting(name).map_or(default, duration);
    let ms = Duration::from_millis;
    let calm = RunConfig::draw(Scenario::Calm, &mut SimRng::new(1));
    let regions = setting("rtt").map(|rtts| {
        let rtts: Vec<Duration> = rtts.split(',').map(duration).collect();
        Regions {
            count: number("regions", 3).into(),
            rtts: std::array::from_fn(|i| rtts[i % rtts.len()]),
            bytes_per_second: setting("mbit").map_or(1_000, |mbit| mbit.parse().expect("a number")) * MBIT,
            large_values: 0,
        }
    });
    let store = StoreSizes {
        max_queue_bytes: 2 << 20,
        max_memtable_bytes: 4 << 20,
        dedup_capacity: AMPLE_DEDUP_CAPACITY,
        flush_age: time("flush", calm.store.flush_age),
        ..calm.store
    };
    RunConfig {
        regions,
        partitions: setting("partitions").map_or(8, |number| number.parse().expect("a number")),
        replication: ReplicationConfig { n: number("n", 3), r: number("r", 2), w: number("w", 2) },
        nodes: number("nodes", 3).into(),
        spares: 0,
        cores: 1,
        auto_join: false,
        network_latency: ms(1),
        fsync_latency: ms(1),
        read_latency: ms(1),
        anti_entropy_interval: time("anti-entropy", Duration::from_secs(3_600)),
        change_retention: settings.contains(&"feed").then_some(Duration::MAX),
        version: if settings.contains(&"previous") { ClusterVersion::PREVIOUS } else { calm.version },
        keeps_hints: setting("hints") != Some("off"),
        max_hints_bytes: setting("hint-bytes").map_or(calm.max_hints_bytes, |bytes| bytes.parse().expect("a number")),
        tombstone_grace: time("grace", TOMBSTONE_GRACE),
        background_rate: setting("rate").map_or(1024 * 1024, |number| number.parse().expect("a number")),
        store: if regions.is_some() { store.for_large_values() } else { store },
        clients: CLIENTS,
        ..calm
    }
}

fn client(name: &str) -> usize {
    CLIENT_NAMES.iter().position(|known| *known == name).unwrap_or_else(|| panic!("no client is called {name}"))
}
