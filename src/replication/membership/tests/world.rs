//! A deterministic simulation of a cluster of membership state machines in virtual time. It has one event queue, a
//! network that loses, delays and duplicates packets, and stand-ins for disks and shards.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{ClusterId, CoreId, Instant, NodeId, Now, WallTime};

use crate::causality::ContextKey;
use crate::ids::ClusterVersion;
use crate::membership::{
    AdminCommand, BootInfo, Candidate, ClusterState, CommandError, CommandId, CompletedStep, Effect, ExchangeError,
    ExchangeId, Input, MemberRecord, MemberRequestId, MemberState, Membership, MembershipConfig, MembershipEvent,
    NodeRejection, Packet, PersistedState, Plan, Transport, admit,
};
use crate::ring::{ChangeStep, LayoutChange, Liveness, ReplicationConfig, View};

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(super) const PARTITIONS: u16 = 16;

/// The timeout of a push-pull exchange.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
enum Event {
    Packet { from: usize, transport: Transport, packet: Packet },
    Request { from: usize, id: ExchangeId, to: Option<NodeId>, request: Box<ClusterState> },
    Response { id: ExchangeId, result: Result<Box<ClusterState>, ExchangeError> },
    Persisted,
    JoinsChecked(BTreeSet<NodeId>),
    StepCompleted(CoreId),
    DataReport,
}

/// A simulated node: its persistent state, and its membership state machine while it is running.
pub(super) struct TestNode {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) data_dir_id: u128,
    pub(super) boot_count: u64,
    pub(super) boot_id: u64,
    /// The newest cluster version that the node's binary supports.
    pub(super) max_version: ClusterVersion,
    pub(super) disk: Option<PersistedState>,
    /// The state that is being written to disk.
    writing: Option<PersistedState>,
    pub(super) has_data: bool,
    /// The node's shards never complete this step or a later one.
    pub(super) stuck_at: Option<ChangeStep>,
    /// The responses to admin commands.
    pub(super) command_results: BTreeMap<CommandId, Result<Box<Plan>, CommandError>>,
    pub(super) membership: Option<Membership>,
    /// Incremented on each start and crash. Events from an earlier epoch are dropped.
    epoch: u64,
    pub(super) view: Option<Arc<View>>,
    pub(super) rejection: Option<NodeRejection>,
    pub(super) events: Vec<MembershipEvent>,
    /// The node's event loop runs only once per this interval.
    pub(super) lag: Duration,
    /// The node's event loop is paused until then.
    pub(super) paused_until: Instant,
    /// Whether the node's socket buffer is full, so that packets are dropped while it is paused.
    pub(super) drops_packets: bool,
    requests: BTreeMap<MemberRequestId, (usize, u64, ExchangeId)>,
}

impl TestNode {
    /// Returns the cluster version that a binary must support to open the data directory.
    pub(super) fn min_version(&self) -> Option<ClusterVersion> {
        let disk = self.disk.as_ref()?;
        Some(disk.members.get(disk.me)?.min_version)
    }

    /// Replaces the node's data directory with an image.
    pub(super) fn restore(&mut self, boot_count: u64, boot_id: u64, disk: Option<PersistedState>) {
        self.boot_count = boot_count;
        self.boot_id = boot_id;
        self.disk = disk;
    }
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) nodes: Vec<TestNode>,
    queue: BTreeMap<(Instant, u64), (usize, u64, Event)>,
    last_event_id: u64,
    last_request_id: u64,
    rng: Xoshiro256PlusPlus,
    /// Percentage of UDP packets that are lost. The same percentage is duplicated.
    pub(super) loss: u64,
    /// The round-trip time between a node with an even index and one with an odd index.
    pub(super) rtt: Duration,
    /// The transport and payload size of every gossip packet that has been sent.
    pub(super) sent: Vec<(Transport, usize)>,
    /// Nodes that cannot reach any other node, or be reached.
    pub(super) isolated: BTreeSet<usize>,
    /// Nodes that can reach only each other.
    pub(super) island: BTreeSet<usize>,
    /// Whether nodes commit joins while members hold data.
    pub(super) auto_join: bool,
    pub(super) joins_fit: bool,
    /// The newest cluster version that the binary of a new node supports.
    pub(super) max_version: ClusterVersion,
    last_command_id: u64,
    /// The hash of every layout that has ever been current, by its number.
    finished: BTreeMap<u64, u64>,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        World {
            now: Instant(1_000_000),
            nodes: vec![],
            queue: BTreeMap::new(),
            last_event_id: 0,
            last_request_id: 0,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            loss: 0,
            rtt: Duration::ZERO,
            sent: vec![],
            isolated: BTreeSet::new(),
            island: BTreeSet::new(),
            auto_join: false,
            joins_fit: true,
            max_version: ClusterVersion::PREVIOUS,
            last_command_id: 0,
            finished: BTreeMap::new(),
        }
    }

    /// Creates a cluster whose nodes are all up and in the layout.
    pub(super) fn cluster(seed: u64, nodes: usize) -> World {
        let mut world = World::new(seed);
        world.start_standalone("n0");
        for n in 1..nodes {
            world.join(&format!("n{n}"), 0).unwrap();
        }
        world.until("all agree", 20, |world| world.agree(nodes));
        world
    }

    fn add(&mut self, name: &str) -> usize {
        let index = self.nodes.len();
        let port = 7_600 + u16::try_from(index).unwrap();
        self.nodes.push(TestNode {
            name: name.to_owned(),
            address: ([127, 0, 0, 1], port).into(),
            data_dir_id: u128::from(self.rng.next_u64()),
            boot_count: 0,
            boot_id: 0,
            max_version: self.max_version,
            disk: None,
            writing: None,
            has_data: false,
            stuck_at: None,
            command_results: BTreeMap::new(),
            membership: None,
            epoch: 0,
            view: None,
            rejection: None,
            events: vec![],
            lag: Duration::ZERO,
            paused_until: Instant(0),
            drops_packets: false,
            requests: BTreeMap::new(),
        });
        index
    }

    pub(super) fn start_standalone(&mut self, name: &str) -> usize {
        let index = self.add(name);
        self.start(index);
        index
    }

    /// Copies a node's data directory to a new machine on the island, without starting it.
    pub(super) fn copy(&mut self, original: usize) -> usize {
        let index = self.add(&self.nodes[original].name.clone());
        let [original, copy] = self.nodes.get_disjoint_mut([original, index]).unwrap();
        copy.data_dir_id = original.data_dir_id;
        copy.restore(original.boot_count, original.boot_id, original.disk.clone());
        self.island.insert(index);
        index
    }

    /// Adds nodes with the same `join` list. The first one bootstraps their cluster and starts; the others do not.
    pub(super) fn bootstrap(&mut self, nodes: usize) {
        let mut candidates = Vec::new();
        for i in 0..nodes {
            let name = format!("n{i}");
            let index = self.add(&name);
            let record =
                MemberRecord::staged(name.into(), 0, self.nodes[index].data_dir_id, self.boot_info(index, 0, 0));
            candidates.push(Candidate::new(record, PARTITIONS));
        }
        let state =
            candidates[0].bootstrap(&candidates[1..], CLUSTER, ContextKey::new(7), ReplicationConfig::default());
        self.enter(0, state).unwrap();
    }

    /// Adds a node that joins through the node `seed`, and starts it.
    pub(super) fn join(&mut self, name: &str, seed: usize) -> Result<usize, NodeRejection> {
        let index = self.add(name);
        self.enter(index, self.cluster_state(seed))?;
        Ok(index)
    }

    /// Starts a node with an empty data directory in the cluster that `state` describes.
    pub(super) fn enter(&mut self, index: usize, state: ClusterState) -> Result<(), NodeRejection> {
        let boot = self.boot_info(index, 0, 0);
        let node = &mut self.nodes[index];
        let persisted = admit(&node.name, node.data_dir_id, boot, state)?;
        node.data_dir_id = persisted.members.get(persisted.me).unwrap().data_dir_id;
        node.disk = Some(persisted);
        self.start(index);
        Ok(())
    }

    fn boot_info(&self, index: usize, count: u64, boot_id: u64) -> BootInfo {
        let address = self.nodes[index].address;
        let http = SocketAddr::new(address.ip(), address.port() + 1_000);
        let admitted = self.nodes[index].disk.as_ref().and_then(|disk| disk.members.get(disk.me));
        let salt = admitted.map_or(index as u64, |record| record.boot.shard_map.salt);
        BootInfo {
            count,
            id: boot_id,
            address_version: 0,
            address,
            http,
            shard_map: ShardMap { count: 2, salt },
            max_version: self.nodes[index].max_version,
        }
    }

    pub(super) fn cluster_state(&self, index: usize) -> ClusterState {
        self.nodes[index].membership.as_ref().expect("it runs").cluster_state()
    }

    pub(super) fn start(&mut self, index: usize) {
        let boot_id = self.rng.next_u64();
        let seed = self.rng.next_u64();
        let node = &mut self.nodes[index];
        node.boot_count += 1;
        node.boot_id = boot_id;
        node.view = None;
        node.epoch += 1;
        let count = node.boot_count;
        let boot = self.boot_info(index, count, boot_id);
        let auto_join = self.auto_join;
        let node = &mut self.nodes[index];
        let config = MembershipConfig {
            cluster: CLUSTER,
            context_key: ContextKey::new(7),
            partitions: PARTITIONS,
            name: node.name.as_str().into(),
            data_dir_id: node.data_dir_id,
            boot,
            zone: None,
            weight: None,
            persisted: node.disk.clone(),
            replication: ReplicationConfig { n: 3, r: 2, w: 2 },
            auto_join,
            announces_slowness: true,
            seeds: vec![],
            seed,
        };
        let mut effects = vec![];
        let now = Now { instant: self.now, wall: WallTime(self.now.0 / 1_000) };
        node.membership = Some(Membership::new(now, config, &mut effects));
        self.perform(index, effects);
        self.after(Duration::from_millis(500), index, Event::DataReport);
    }

    pub(super) fn start_all(&mut self) {
        for index in 0..self.nodes.len() {
            self.start(index);
        }
    }

    pub(super) fn kill_all(&mut self) {
        for index in 0..self.nodes.len() {
            self.kill(index);
        }
    }

    /// Crashes a node. A write to disk that was in flight may be lost.
    pub(super) fn kill(&mut self, index: usize) {
        let survives = self.rng.next_u64().is_multiple_of(2);
        let node = &mut self.nodes[index];
        if let Some(persisted) = node.writing.take()
            && (survives || node.disk.is_none())
        {
            node.disk = Some(persisted);
        }
        node.membership = None;
        node.epoch += 1;
    }

    /// Sends an admin command to a node, and waits for the response.
    #[track_caller]
    pub(super) fn command(&mut self, index: usize, command: AdminCommand) -> Result<Plan, CommandError> {
        let id = self.send_command(index, command);
        self.until("the command is answered", 5, |world| world.nodes[index].command_results.contains_key(&id));
        self.nodes[index].command_results.remove(&id).unwrap().map(|plan| *plan)
    }

    /// Sends an admin command to a node.
    pub(super) fn send_command(&mut self, index: usize, command: AdminCommand) -> CommandId {
        self.last_command_id += 1;
        let id = CommandId(self.last_command_id);
        self.handle(index, Input::Command { id, command });
        id
    }

    /// Returns the number of layouts that have ever been current.
    pub(super) fn finished(&self) -> usize {
        self.finished.len()
    }

    pub(super) fn id(&self, index: usize) -> NodeId {
        NodeId::from_name(&self.nodes[index].name)
    }

    /// Whether all running nodes have the same current layout with this many nodes, and no change is in progress.
    pub(super) fn is_idle(&self, nodes: usize) -> bool {
        let first = self.live().find_map(|node| node.view.as_ref()).map(|view| view.layout.id());
        self.live().all(|node| {
            node.view.as_ref().is_some_and(|view| {
                view.change.is_none() && view.layout.nodes().len() == nodes && Some(view.layout.id()) == first
            })
        })
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &TestNode> {
        self.nodes.iter().filter(|node| node.membership.is_some())
    }

    /// Whether exactly `nodes` nodes are running, are in the same layout with no change in progress, and see each other
    /// as up.
    pub(super) fn agree(&self, nodes: usize) -> bool {
        self.live().next().is_some() && self.is_idle(nodes) && self.agree_on_members(nodes)
    }

    /// Whether every running node knows exactly `members` members, and sees all of them as up.
    pub(super) fn agree_on_members(&self, members: usize) -> bool {
        self.live().all(|node| {
            node.view.as_ref().is_some_and(|view| {
                let up = view.members.iter().filter(|member| member.liveness == Liveness::Up);
                view.members.len() == members && up.count() == members
            })
        })
    }

    /// Returns the liveness of node `other` in the view of node `index`.
    pub(super) fn sees(&self, index: usize, other: usize) -> Option<Liveness> {
        let node = NodeId::from_name(&self.nodes[other].name);
        Some(self.nodes[index].view.as_ref()?.member(node)?.liveness)
    }

    /// Runs until the condition holds. Returns the time that passed.
    #[track_caller]
    pub(super) fn until(&mut self, what: &str, limit_s: u64, condition: impl Fn(&World) -> bool) -> Duration {
        let started_at = self.now;
        while !condition(self) {
            let spent = self.now.since(started_at);
            assert!(spent < Duration::from_secs(limit_s), "{what}: not within {limit_s} s");
            self.step();
        }
        self.now.since(started_at)
    }

    /// Runs until the cluster has rejected a node, and returns the reason.
    #[track_caller]
    pub(super) fn until_stopped(&mut self, index: usize, limit_s: u64) -> NodeRejection {
        self.until("the node stops", limit_s, |world| world.nodes[index].rejection.is_some());
        self.nodes[index].rejection.clone().unwrap()
    }

    /// Runs the simulation for the given duration.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.next_time().is_some_and(|next| next <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Returns when a node's event loop handles an event that is due at `time`.
    fn next_iteration(&self, index: usize, time: Instant) -> Instant {
        let node = &self.nodes[index];
        let lag = u64::try_from(node.lag.as_micros()).unwrap();
        let next_iteration = if lag == 0 { time } else { Instant(time.0.div_ceil(lag) * lag) };
        next_iteration.max(node.paused_until)
    }

    fn next_timer(&self) -> Option<(Instant, usize)> {
        let next_timer = |(index, node): (usize, &TestNode)| {
            Some((self.next_iteration(index, node.membership.as_ref()?.next_deadline()?), index))
        };
        self.nodes.iter().enumerate().filter_map(next_timer).min()
    }

    fn next_time(&self) -> Option<Instant> {
        let event = self.queue.first_key_value().map(|((time, _), _)| *time);
        [event, self.next_timer().map(|(time, _)| time)].into_iter().flatten().min()
    }

    fn step(&mut self) {
        let next_timer = self.next_timer();
        let event = self.queue.first_key_value().map(|((time, _), _)| *time);
        match (event, next_timer) {
            // Messages are handled before timers.
            (Some(time), next_timer) if next_timer.is_none_or(|(deadline, _)| time <= deadline) => {
                let (_, (index, epoch, event)) = self.queue.pop_first().unwrap();
                self.now = self.now.max(time);
                let next_iteration = self.next_iteration(index, time);
                let is_lost = self.nodes[index].drops_packets && matches!(event, Event::Packet { .. });
                if self.now < next_iteration && is_lost {
                    return;
                }
                if self.now < next_iteration {
                    self.schedule(next_iteration, index, epoch, event);
                } else if self.nodes[index].epoch == epoch && self.nodes[index].membership.is_some() {
                    self.handle_event(index, event);
                }
            }
            (_, Some((deadline, index))) => {
                self.now = self.now.max(deadline);
                self.handle(index, Input::Tick);
            }
            (_, None) => panic!("nothing happens any more"),
        }
    }

    fn schedule(&mut self, time: Instant, index: usize, epoch: u64, event: Event) {
        self.last_event_id += 1;
        self.queue.insert((time, self.last_event_id), (index, epoch, event));
    }

    fn after(&mut self, wait: Duration, index: usize, event: Event) {
        let epoch = self.nodes[index].epoch;
        self.schedule(self.now + wait, index, epoch, event);
    }

    fn handle_event(&mut self, index: usize, event: Event) {
        match event {
            Event::Packet { from, transport, packet } => {
                let from = self.nodes[from].address;
                self.handle(index, Input::Packet { from, transport, packet });
            }
            Event::Request { from, id, to, request } => {
                if to.is_some_and(|to| to != NodeId::from_name(&self.nodes[index].name)) {
                    return;
                }
                self.last_request_id += 1;
                let request_id = MemberRequestId(self.last_request_id);
                let origin = (from, self.nodes[from].epoch, id);
                self.nodes[index].requests.insert(request_id, origin);
                let from = NodeId::from_name(&self.nodes[from].name);
                self.handle(index, Input::Request { id: request_id, from, request });
            }
            Event::Response { id, result } => self.handle(index, Input::Response { exchange: id, result }),
            Event::Persisted => {
                let written = self.nodes[index].writing.take();
                self.nodes[index].disk = written.or(self.nodes[index].disk.take());
                self.handle(index, Input::Persisted(true));
            }
            Event::JoinsChecked(joins) => self.handle(index, Input::JoinsChecked(joins)),
            Event::StepCompleted(core) => self.report_step(index, core),
            Event::DataReport => {
                let has_data = self.nodes[index].has_data;
                if self.nodes[index].membership.as_ref().is_some_and(Membership::needs_data_report) {
                    self.handle(index, Input::HasData(has_data));
                }
                self.after(Duration::from_millis(500), index, Event::DataReport);
            }
        }
    }

    /// Reports periodically which step a shard has completed, unless it is stuck.
    fn report_step(&mut self, index: usize, core: CoreId) {
        let node = &self.nodes[index];
        let Some(change) = node.view.as_ref().and_then(|view| view.change.clone()) else {
            return;
        };
        let is_stuck = node.stuck_at.is_some_and(|step| change.step >= step);
        if !is_stuck {
            self.handle(index, Input::StepCompleted { core, layout_id: change.pending.id(), step: change.step });
        }
        self.after(Duration::from_millis(if is_stuck { 200 } else { 1_000 }), index, Event::StepCompleted(core));
    }

    /// Checks the invariants of a published view.
    fn check_view(&mut self, index: usize, view: &View) {
        for node in &self.nodes {
            let is_replica = view.layout.nodes().iter().any(|replica| replica.data_dir_id == node.data_dir_id);
            let is_safe = node.min_version().is_none_or(|version| version >= view.version);
            assert!(is_safe || !is_replica, "n{index} writes formats that {} may be unable to read", node.name);
        }
        for member in view.members.iter().filter(|member| member.is_removed && member.node != view.me) {
            assert_eq!(member.liveness, Liveness::Down, "n{index} would ask {}, which was removed", member.name);
        }
        let Some(change) = &view.change else {
            let id = view.layout.id();
            let hash = *self.finished.entry(id.number).or_insert(id.hash);
            assert_eq!(hash, id.hash, "n{index}: two layouts with number {} became current", id.number);
            let before = self.nodes[index].view.as_ref().and_then(|before| before.change.clone());
            if let Some(change) = before.filter(|change| change.pending.id() == id) {
                for node in self.participants(index, &change) {
                    let completed = self.persisted_step(node, &change);
                    assert!(
                        completed >= CompletedStep::Read,
                        "n{index} finished, but n{node} has persisted {completed:?}"
                    );
                }
            }
            return;
        };
        let required = match change.step {
            ChangeStep::Write => CompletedStep::None,
            ChangeStep::Transfer => CompletedStep::Write,
            ChangeStep::Confirm => CompletedStep::Transfer,
            ChangeStep::Resync => CompletedStep::Confirm,
            ChangeStep::Read => CompletedStep::Ready,
            ChangeStep::Gather => CompletedStep::Read,
        };
        assert_eq!(
            view.layout.id(),
            if change.step >= ChangeStep::Read { &change.pending } else { &change.current }.id()
        );
        for node in self.participants(index, change) {
            let completed = self.persisted_step(node, change);
            // A node that replaces another one catches up, and the others stay in their step until it has.
            let is_replacement =
                self.cluster_state(index).members.get(self.id(node)).is_some_and(|record| record.generation > 0);
            assert!(
                is_replacement || completed >= required,
                "n{index} is at {:?}, but n{node} has persisted {completed:?}",
                change.step
            );
            let relies_on_resync = view.defers_pending_layout() && view.has_data(&view.layout, view.me);
            assert!(!relies_on_resync || completed < CompletedStep::Resync, "n{index} relies on a resync of n{node}");
        }
    }

    fn participants(&self, index: usize, change: &LayoutChange) -> Vec<usize> {
        let members = self.cluster_state(index).members;
        let is_cloned = |id| self.nodes.iter().filter(|node| node.data_dir_id == id).count() > 1;
        let is_participant = |node: &usize| {
            let id = self.id(*node);
            let record = members.get(id);
            let has_same_data_dir = record.is_some_and(|record| record.data_dir_id == self.nodes[*node].data_dir_id);
            has_same_data_dir
                && !is_cloned(self.nodes[*node].data_dir_id)
                && record.is_none_or(|record| record.state != MemberState::Removed)
                && (change.current.contains(id) || change.pending.contains(id))
        };
        (0..self.nodes.len()).filter(is_participant).collect()
    }

    /// Returns the last step of `change` that a node has completed according to its disk.
    fn persisted_step(&self, index: usize, change: &LayoutChange) -> CompletedStep {
        let disk = self.nodes[index].disk.as_ref().expect("the node has persisted its state");
        let record = disk.members.get(disk.me).expect("a node is in its own member table");
        record.progress.completed_for(change.pending.id())
    }

    /// Checks that the sender's own progress in a message is durable.
    fn check_sender_progress(&self, index: usize, state: &ClusterState) {
        let Some(disk) = &self.nodes[index].disk else { return };
        let sent = state.members.get(disk.me).unwrap().progress;
        let persisted = disk.members.get(disk.me).unwrap().progress;
        let is_covered = persisted.layout_id.is_newer_than(sent.layout_id)
            || persisted.layout_id == sent.layout_id && sent.completed <= persisted.completed;
        assert!(is_covered, "n{index} publishes {sent:?}, but has persisted only {persisted:?}");
    }

    /// Registers a request whose response no node waits for.
    pub(super) fn stray_request(&mut self, index: usize) -> MemberRequestId {
        self.last_request_id += 1;
        let id = MemberRequestId(self.last_request_id);
        self.nodes[index].requests.insert(id, (index, u64::MAX, ExchangeId(0)));
        id
    }

    pub(super) fn handle(&mut self, index: usize, input: Input) {
        let mut effects = vec![];
        let now = Now { instant: self.now, wall: WallTime(self.now.0 / 1_000) };
        if let Some(membership) = &mut self.nodes[index].membership {
            membership.handle(now, input, &mut effects);
        }
        self.perform(index, effects);
    }

    fn perform(&mut self, index: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, transport, packet } => {
                    self.sent.push((transport, packet.payload.len()));
                    if transport == Transport::Udp {
                        self.send(index, to, &packet);
                    } else if let Some(other) = self.route(index, to) {
                        let latency = self.latency() + self.distance(index, other);
                        self.after(latency, other, Event::Packet { from: index, transport, packet });
                    }
                }
                Effect::Exchange { id, to, address, request } => {
                    self.check_sender_progress(index, &request);
                    self.after(EXCHANGE_TIMEOUT, index, Event::Response { id, result: Err(ExchangeError::Timeout) });
                    if let Some(other) = self.route(index, address) {
                        let latency = self.latency();
                        self.after(latency, other, Event::Request { from: index, id, to, request });
                    }
                }
                Effect::Respond { id: request, response: result } => {
                    self.check_sender_progress(index, &result);
                    let (from, epoch, id) =
                        self.nodes[index].requests.remove(&request).expect("a request is answered once");
                    let time = self.now + self.latency();
                    self.schedule(time, from, epoch, Event::Response { id, result: Ok(result) });
                }
                Effect::Persist(persisted) => {
                    assert!(self.nodes[index].writing.is_none(), "at most one write is in flight");
                    self.nodes[index].writing = Some(*persisted);
                    self.after(Duration::from_millis(5), index, Event::Persisted);
                }
                Effect::CommandDone { id, result } => {
                    let before = self.nodes[index].command_results.insert(id, result);
                    assert!(before.is_none(), "a command is answered once");
                }
                Effect::View(view) => {
                    self.check_view(index, &view);
                    let step_of = |view: &View| view.change.as_ref().map(|change| (change.pending.id(), change.step));
                    let before = self.nodes[index].view.as_deref().and_then(step_of);
                    let is_new = step_of(&view).is_some() && step_of(&view) != before;
                    self.nodes[index].view = Some(view);
                    if is_new {
                        for core in 0..2 {
                            let latency = self.latency();
                            self.after(latency, index, Event::StepCompleted(CoreId(core)));
                        }
                    }
                }
                Effect::CheckJoins { joins, .. } => {
                    let joins = if self.joins_fit { joins } else { BTreeSet::new() };
                    self.after(Duration::ZERO, index, Event::JoinsChecked(joins));
                }
                Effect::Stop(rejection) => {
                    self.nodes[index].rejection = Some(rejection);
                    self.kill(index);
                }
                Effect::Event(event) => self.nodes[index].events.push(event),
            }
        }
    }

    fn send(&mut self, from: usize, to: SocketAddr, packet: &Packet) {
        let Some(index) = self.route(from, to) else { return };
        let copies = match self.rng.next_u64() % 100 {
            roll if roll < self.loss => 0,
            roll if roll < 2 * self.loss => 2,
            _ => 1,
        };
        for _ in 0..copies {
            // On a lossy network, some packets also arrive late and out of order.
            let latency = self.latency() * if self.loss > 0 && self.rng.next_u64().is_multiple_of(10) { 50 } else { 1 };
            let latency = latency + self.distance(from, index);
            self.after(latency, index, Event::Packet { from, transport: Transport::Udp, packet: packet.clone() });
        }
    }

    fn latency(&mut self) -> Duration {
        Duration::from_micros(100 + self.rng.next_u64() % 1_000)
    }

    /// Returns the one-way delay of gossip between two nodes.
    fn distance(&self, from: usize, to: usize) -> Duration {
        if from % 2 == to % 2 { Duration::ZERO } else { self.rtt / 2 }
    }

    fn route(&self, from: usize, to: SocketAddr) -> Option<usize> {
        let index = self.nodes.iter().position(|node| node.address == to && node.membership.is_some())?;
        let is_same_side = self.island.contains(&from) == self.island.contains(&index);
        (is_same_side && !self.isolated.contains(&from) && !self.isolated.contains(&index)).then_some(index)
    }
}
