//! A simulated cluster of memberships on virtual time. It has one queue of events, and a network that loses, delays and
//! duplicates packets. Disks and cores respond as real ones do. Nothing here waits, and one seed always gives the same
//! run.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use sloop_wire::ring::ShardMap;
use sloop_wire::types::{ClusterId, CoreId, Instant, NodeId, Now, WallTime};

use crate::causality::ContextKey;
use crate::membership::{
    AdminCommand, BootInfo, Candidate, ClusterState, CommandError, CommandId, CompletedStep, Effect, ExchangeError,
    ExchangeId, Input, MemberRecord, MemberRequest, MemberRequestId, MemberResponse, MemberState, MemberTable,
    Membership, MembershipConfig, MembershipEvent, NodeRejection, Packet, PersistedState, Plan, Transport, admit,
};
use crate::ring::{ChangeStep, Layout, LayoutChange, Liveness, ReplicationConfig, View};

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(super) const PARTITIONS: u16 = 16;

/// How long an exchange waits for a silent member.
const PATIENCE: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
enum Event {
    Packet { from: usize, transport: Transport, packet: Packet },
    Request { from: usize, id: ExchangeId, to: Option<NodeId>, request: MemberRequest },
    Answered { id: ExchangeId, answer: Result<MemberResponse, ExchangeError> },
    Persisted,
    Reached(CoreId),
    Counted,
}

/// A node: the state that survives a restart, and the membership of the present start.
pub(super) struct Sim {
    pub(super) name: String,
    pub(super) address: SocketAddr,
    pub(super) incarnation: u128,
    pub(super) starts: u64,
    pub(super) stamp: u64,
    pub(super) disk: Option<PersistedState>,
    /// The state that is being written to disk.
    writing: Option<PersistedState>,
    pub(super) holds_data: bool,
    /// The node's cores never complete this step, or a later one.
    pub(super) stuck_at: Option<ChangeStep>,
    /// The responses to orders.
    pub(super) ordered: BTreeMap<CommandId, Result<Box<Plan>, CommandError>>,
    pub(super) membership: Option<Membership>,
    /// Counts the starts and crashes of the node. Messages for an earlier start are lost.
    life: u64,
    pub(super) view: Option<Arc<View>>,
    pub(super) refused: Option<NodeRejection>,
    pub(super) notes: Vec<MembershipEvent>,
    /// The node's loop runs only once in this time.
    pub(super) lag: Duration,
    /// The node's loop is paused until then.
    pub(super) paused_until: Instant,
    /// Whether the node's socket is full, so that packets get lost while the loop is paused.
    pub(super) is_full: bool,
    requests: BTreeMap<MemberRequestId, (usize, u64, ExchangeId)>,
}

pub(super) struct World {
    pub(super) now: Instant,
    pub(super) nodes: Vec<Sim>,
    queue: BTreeMap<(Instant, u64), (usize, u64, Event)>,
    events: u64,
    requests: u64,
    rng: Xoshiro256PlusPlus,
    /// Percentage of packets that are lost. As many arrive twice.
    pub(super) loss: u64,
    /// Nodes that cannot reach any other node, or be reached.
    pub(super) silent: BTreeSet<usize>,
    /// Whether nodes commit joins while members hold data.
    pub(super) auto_join: bool,
    orders: u64,
    /// The hash of each layout that was ever stored, by its number.
    stored: BTreeMap<u64, u64>,
}

impl World {
    pub(super) fn new(seed: u64) -> World {
        World {
            now: Instant(1_000_000),
            nodes: vec![],
            queue: BTreeMap::new(),
            events: 0,
            requests: 0,
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            loss: 0,
            silent: BTreeSet::new(),
            auto_join: false,
            orders: 0,
            stored: BTreeMap::new(),
        }
    }

    /// A cluster of this many nodes, all up, and all in one layout.
    pub(super) fn cluster(seed: u64, nodes: usize) -> World {
        let mut world = World::new(seed);
        world.found("n0");
        for n in 1..nodes {
            world.join(&format!("n{n}"), 0).unwrap();
        }
        world.until("all agree", 20, |world| world.agree(nodes));
        world
    }

    fn add(&mut self, name: &str) -> usize {
        let at = self.nodes.len();
        let port = 7_600 + u16::try_from(at).unwrap();
        self.nodes.push(Sim {
            name: name.to_owned(),
            address: ([127, 0, 0, 1], port).into(),
            incarnation: u128::from(self.rng.next_u64()),
            starts: 0,
            stamp: 0,
            disk: None,
            writing: None,
            holds_data: false,
            stuck_at: None,
            ordered: BTreeMap::new(),
            membership: None,
            life: 0,
            view: None,
            refused: None,
            notes: vec![],
            lag: Duration::ZERO,
            paused_until: Instant(0),
            is_full: false,
            requests: BTreeMap::new(),
        });
        at
    }

    pub(super) fn found(&mut self, name: &str) -> usize {
        let at = self.add(name);
        self.start(at);
        at
    }

    /// Adds nodes with the same `join` list. The first one bootstraps their cluster and starts; the others do not.
    pub(super) fn bootstrap(&mut self, nodes: usize) {
        let mut candidates = Vec::new();
        for i in 0..nodes {
            let name = format!("n{i}");
            let at = self.add(&name);
            let row = MemberRecord::staged(name.into(), 0, self.nodes[at].incarnation, self.row_start(at, 0, 0));
            candidates.push(Candidate::new(row));
        }
        let known = candidates[0].bootstrap(
            &candidates[1..],
            CLUSTER,
            ContextKey::new(7),
            PARTITIONS,
            ReplicationConfig::default(),
        );
        self.enter(0, known).unwrap();
    }

    /// Adds a node that joins through the node `seed`, and starts it.
    pub(super) fn join(&mut self, name: &str, seed: usize) -> Result<usize, NodeRejection> {
        let at = self.add(name);
        self.enter(at, self.knowledge(seed))?;
        Ok(at)
    }

    /// Starts a node with an empty data directory in the cluster that `known` describes.
    pub(super) fn enter(&mut self, at: usize, known: ClusterState) -> Result<(), NodeRejection> {
        let start = self.row_start(at, 0, 0);
        let node = &mut self.nodes[at];
        let durable = admit(&node.name, node.incarnation, start, known)?;
        node.incarnation = durable.members.get(durable.me).unwrap().data_dir_id;
        node.disk = Some(durable);
        self.start(at);
        Ok(())
    }

    fn row_start(&self, at: usize, count: u64, stamp: u64) -> BootInfo {
        let address = self.nodes[at].address;
        let http = SocketAddr::new(address.ip(), address.port() + 1_000);
        BootInfo {
            count,
            id: stamp,
            address_version: 0,
            address,
            http,
            shard_map: ShardMap { count: 2, salt: at as u64 },
        }
    }

    pub(super) fn knowledge(&self, at: usize) -> ClusterState {
        self.nodes[at].membership.as_ref().expect("it runs").cluster_state()
    }

    pub(super) fn start(&mut self, at: usize) {
        let (stamp, seed) = (self.rng.next_u64(), self.rng.next_u64());
        let node = &mut self.nodes[at];
        (node.starts, node.stamp, node.view) = (node.starts + 1, stamp, None);
        node.life += 1;
        let count = node.starts;
        let start = self.row_start(at, count, stamp);
        let auto_join = self.auto_join;
        let node = &mut self.nodes[at];
        let config = MembershipConfig {
            cluster: CLUSTER,
            context_key: ContextKey::new(7),
            partitions: PARTITIONS,
            name: node.name.as_str().into(),
            data_dir_id: node.incarnation,
            boot: start,
            zone: None,
            weight: None,
            persisted: node.disk.clone(),
            replication: ReplicationConfig { n: 3, r: 2, w: 2 },
            auto_join,
            seeds: vec![],
            seed,
        };
        let mut effects = vec![];
        let now = Now { instant: self.now, wall: WallTime(self.now.0 / 1_000) };
        node.membership = Some(Membership::new(now, config, &mut effects));
        self.perform(at, effects);
        self.after(Duration::from_millis(500), at, Event::Counted);
    }

    /// Crashes a node. A write to disk that was in flight may be lost.
    pub(super) fn kill(&mut self, at: usize) {
        let is_there = self.rng.next_u64().is_multiple_of(2);
        let node = &mut self.nodes[at];
        if let Some(durable) = node.writing.take().filter(|_| is_there || node.disk.is_none()) {
            node.disk = Some(durable);
        }
        (node.membership, node.life) = (None, node.life + 1);
    }

    /// Gives a node an order, and waits for the response.
    #[track_caller]
    pub(super) fn order(&mut self, at: usize, order: AdminCommand) -> Result<Plan, CommandError> {
        let id = self.send_order(at, order);
        self.until("the order is answered", 5, |world| world.nodes[at].ordered.contains_key(&id));
        self.nodes[at].ordered.remove(&id).unwrap().map(|plan| *plan)
    }

    /// Gives a node an order.
    pub(super) fn send_order(&mut self, at: usize, order: AdminCommand) -> CommandId {
        self.orders += 1;
        let id = CommandId(self.orders);
        self.handle(at, Input::Command { id, command: order });
        id
    }

    /// Number of layouts that were ever stored.
    pub(super) fn stored(&self) -> usize {
        self.stored.len()
    }

    pub(super) fn id(&self, at: usize) -> NodeId {
        NodeId::from_name(&self.nodes[at].name)
    }

    /// Whether all running nodes have the same stored layout with this many nodes, and no layout change is in flight.
    pub(super) fn rest(&self, nodes: usize) -> bool {
        let views: Vec<_> = self.live().map(|node| node.view.as_ref()).collect();
        let is_one = |view: &Option<&Arc<View>>| {
            view.is_some_and(|view| {
                view.change.is_none()
                    && view.layout.nodes().len() == nodes
                    && Some(view.layout.id()) == views[0].map(|view| view.layout.id())
            })
        };
        views.iter().all(is_one)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &Sim> {
        self.nodes.iter().filter(|node| node.membership.is_some())
    }

    /// Whether this many nodes run, all are in one layout without a change, and all see each other up.
    pub(super) fn agree(&self, nodes: usize) -> bool {
        let mut live = self.live();
        let Some(first) = self.live().find_map(|node| node.view.as_ref()) else {
            return false;
        };
        live.all(|node| {
            node.view.as_ref().is_some_and(|view| {
                view.layout.id() == first.layout.id()
                    && view.change.is_none()
                    && view.layout.nodes().len() == nodes
                    && view.members.len() == nodes
                    && view.members.iter().all(|member| member.liveness == Liveness::Up)
            })
        })
    }

    /// Whether all running nodes know this many members, and see all of them up.
    pub(super) fn agree_on_members(&self, members: usize) -> bool {
        self.live().all(|node| {
            node.view.as_ref().is_some_and(|view| {
                let up = view.members.iter().filter(|member| member.liveness == Liveness::Up);
                view.members.len() == members && up.count() == members
            })
        })
    }

    /// How the node `at` sees the node `other`.
    pub(super) fn sees(&self, at: usize, other: usize) -> Option<Liveness> {
        let node = NodeId::from_name(&self.nodes[other].name);
        Some(self.nodes[at].view.as_ref()?.member(node)?.liveness)
    }

    /// Runs until the condition holds. Returns the time that passed.
    #[track_caller]
    pub(super) fn until(&mut self, what: &str, limit_s: u64, holds: impl Fn(&World) -> bool) -> Duration {
        let begun = self.now;
        while !holds(self) {
            let spent = self.now.since(begun);
            assert!(spent < Duration::from_secs(limit_s), "{what}: not within {limit_s} s");
            self.step();
        }
        self.now.since(begun)
    }

    /// Runs for this time.
    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.next_time().is_some_and(|next| next <= end) {
            self.step();
        }
        self.now = end;
    }

    /// When the loop of a node handles an event that is due at `time`.
    fn turn(&self, at: usize, time: Instant) -> Instant {
        let node = &self.nodes[at];
        let lag = u64::try_from(node.lag.as_micros()).unwrap();
        let turn = if lag == 0 { time } else { Instant(time.0.div_ceil(lag) * lag) };
        turn.max(node.paused_until)
    }

    fn wakes(&self) -> Option<(Instant, usize)> {
        let wakes = |(at, node): (usize, &Sim)| Some((self.turn(at, node.membership.as_ref()?.next_deadline()?), at));
        self.nodes.iter().enumerate().filter_map(wakes).min()
    }

    fn next_time(&self) -> Option<Instant> {
        let event = self.queue.first_key_value().map(|((time, _), _)| *time);
        [event, self.wakes().map(|(time, _)| time)].into_iter().flatten().min()
    }

    fn step(&mut self) {
        let wakes = self.wakes();
        let event = self.queue.first_key_value().map(|((time, _), _)| *time);
        match (event, wakes) {
            // Messages are handled before timers.
            (Some(time), wakes) if wakes.is_none_or(|(wake, _)| time <= wake) => {
                let (_, (at, life, event)) = self.queue.pop_first().unwrap();
                self.now = self.now.max(time);
                let turn = self.turn(at, time);
                let is_lost = self.nodes[at].is_full && matches!(event, Event::Packet { .. });
                if self.now < turn && is_lost {
                    return;
                }
                if self.now < turn {
                    self.put(turn, at, life, event);
                } else if self.nodes[at].life == life && self.nodes[at].membership.is_some() {
                    self.handle_event(at, event);
                }
            }
            (_, Some((wake, at))) => {
                self.now = self.now.max(wake);
                self.handle(at, Input::Tick);
            }
            (_, None) => panic!("nothing happens any more"),
        }
    }

    fn put(&mut self, time: Instant, at: usize, life: u64, event: Event) {
        self.events += 1;
        self.queue.insert((time, self.events), (at, life, event));
    }

    fn after(&mut self, wait: Duration, at: usize, event: Event) {
        let life = self.nodes[at].life;
        self.put(self.now + wait, at, life, event);
    }

    fn handle_event(&mut self, at: usize, event: Event) {
        match event {
            Event::Packet { from, transport, packet } => {
                let from = self.nodes[from].address;
                self.handle(at, Input::Packet { from, transport, packet });
            }
            Event::Request { from, id, to, request } => {
                if to.is_some_and(|to| to != NodeId::from_name(&self.nodes[at].name)) {
                    return;
                }
                self.requests += 1;
                let request_id = MemberRequestId(self.requests);
                let whose = (from, self.nodes[from].life, id);
                self.nodes[at].requests.insert(request_id, whose);
                let from = NodeId::from_name(&self.nodes[from].name);
                self.handle(at, Input::Request { id: request_id, from, request });
            }
            Event::Answered { id, answer } => self.handle(at, Input::Response { exchange: id, result: answer }),
            Event::Persisted => {
                let written = self.nodes[at].writing.take();
                self.nodes[at].disk = written.or(self.nodes[at].disk.take());
                self.handle(at, Input::Persisted(true));
            }
            Event::Reached(core) => self.reach(at, core),
            Event::Counted => {
                let holds_data = self.nodes[at].holds_data;
                if self.nodes[at].membership.as_ref().is_some_and(Membership::needs_data_report) {
                    self.handle(at, Input::HasData(holds_data));
                }
                self.after(Duration::from_millis(500), at, Event::Counted);
            }
        }
    }

    /// A core reports again and again which step it has completed.
    fn reach(&mut self, at: usize, core: CoreId) {
        let node = &self.nodes[at];
        let Some(change) = node.view.as_ref().and_then(|view| view.change.clone()) else {
            return;
        };
        let again = if node.stuck_at.is_some_and(|step| step <= change.step) { 200 } else { 1_000 };
        if again == 1_000 {
            self.handle(at, Input::StepCompleted { core, layout_id: change.pending.id(), step: change.step });
        }
        self.after(Duration::from_millis(again), at, Event::Reached(core));
    }

    /// Checks what must hold for every view, whatever has happened.
    fn check_view(&mut self, at: usize, view: &View) {
        for member in view.members.iter().filter(|member| member.is_removed && member.node != view.me) {
            assert_eq!(member.liveness, Liveness::Down, "n{at} would ask {}, which was removed", member.name);
        }
        let Some(change) = &view.change else {
            let stamp = view.layout.id();
            let hash = *self.stored.entry(stamp.number).or_insert(stamp.hash);
            assert_eq!(hash, stamp.hash, "n{at}: two layouts of number {} are stored", stamp.number);
            let before = self.nodes[at].view.as_ref().and_then(|before| before.change.clone());
            for change in before.into_iter().filter(|change| change.pending.id() == stamp) {
                for node in self.awaited(at, &change) {
                    let mark = self.disk_mark(node, &change);
                    assert!(CompletedStep::Read <= mark, "n{at} stores it, and n{node} has made {mark:?} durable");
                }
            }
            return;
        };
        let least = match change.step {
            ChangeStep::Write => CompletedStep::None,
            ChangeStep::Transfer => CompletedStep::Write,
            ChangeStep::Read => CompletedStep::Transfer,
        };
        assert_eq!(
            view.layout.id(),
            if change.step == ChangeStep::Read { &change.pending } else { &change.current }.id()
        );
        for node in self.awaited(at, change) {
            let mark = self.disk_mark(node, change);
            // A node that replaces another one catches up, and the others stay in their step until it has.
            let is_late = self.knowledge(at).members.get(self.id(node)).is_some_and(|row| 0 < row.generation);
            assert!(is_late || least <= mark, "n{at} is at {:?}, and n{node} has made {mark:?} durable", change.step);
        }
    }

    fn awaited(&self, at: usize, change: &LayoutChange) -> Vec<usize> {
        let known = self.knowledge(at).members;
        let is_copied = |incarnation| 1 < self.nodes.iter().filter(|node| node.incarnation == incarnation).count();
        let is_waited = |node: &usize| {
            let id = self.id(*node);
            let has_place = |layout: &Layout| layout.nodes().iter().any(|row| row.id == id);
            let row = known.get(id);
            let is_this = row.is_some_and(|row| row.data_dir_id == self.nodes[*node].incarnation);
            is_this
                && !is_copied(self.nodes[*node].incarnation)
                && row.is_none_or(|row| row.state != MemberState::Removed)
                && (has_place(&change.current) || has_place(&change.pending))
        };
        (0..self.nodes.len()).filter(is_waited).collect()
    }

    /// How far a node has come, by what its disk says.
    fn disk_mark(&self, at: usize, change: &LayoutChange) -> CompletedStep {
        let disk = self.nodes[at].disk.as_ref().expect("it has begun");
        let row = disk.members.get(disk.me).expect("it has a row of its own");
        row.progress.completed_for(change.pending.id())
    }

    /// Checks that the sender's own progress in a message is durable.
    fn check_sender_progress(&self, at: usize, response: &ClusterState) {
        let Some(disk) = &self.nodes[at].disk else { return };
        let progress = |rows: &MemberTable| rows.get(disk.me).map(|row| row.progress);
        let (response, durable) = (progress(&response.members).unwrap(), progress(&disk.members).unwrap());
        let is_covered = durable.layout_id.is_newer_than(response.layout_id)
            || durable.layout_id == response.layout_id && response.completed <= durable.completed;
        assert!(is_covered, "n{at} tells {response:?}, and {durable:?} is durable");
    }

    /// The id of a request whose response no node waits for.
    pub(super) fn stray_request(&mut self, at: usize) -> MemberRequestId {
        self.requests += 1;
        let id = MemberRequestId(self.requests);
        self.nodes[at].requests.insert(id, (at, u64::MAX, ExchangeId(0)));
        id
    }

    pub(super) fn handle(&mut self, at: usize, input: Input) {
        let mut effects = vec![];
        let now = Now { instant: self.now, wall: WallTime(self.now.0 / 1_000) };
        if let Some(membership) = &mut self.nodes[at].membership {
            membership.handle(now, input, &mut effects);
        }
        self.perform(at, effects);
    }

    fn perform(&mut self, at: usize, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Send { to, transport: Transport::Udp, packet } => self.send(at, to, &packet),
                Effect::Send { to, transport, packet } => {
                    if let Some(other) = self.reached(at, to) {
                        let way = self.way();
                        self.after(way, other, Event::Packet { from: at, transport, packet });
                    }
                }
                Effect::Exchange { id, to, address, request } => {
                    let MemberRequest::PushPull(response) = &request;
                    self.check_sender_progress(at, response);
                    self.after(PATIENCE, at, Event::Answered { id, answer: Err(ExchangeError::Timeout) });
                    if let Some(other) = self.reached(at, address) {
                        let way = self.way();
                        self.after(way, other, Event::Request { from: at, id, to, request });
                    }
                }
                Effect::Respond { id: request, response: answer } => {
                    let MemberResponse::State(response) = &answer;
                    self.check_sender_progress(at, response);
                    let (from, life, id) =
                        self.nodes[at].requests.remove(&request).expect("a request is answered once");
                    let time = self.now + self.way();
                    self.put(time, from, life, Event::Answered { id, answer: Ok(answer) });
                }
                Effect::Persist(durable) => {
                    assert!(self.nodes[at].writing.is_none(), "there is one at a time");
                    self.nodes[at].writing = Some(*durable);
                    self.after(Duration::from_millis(5), at, Event::Persisted);
                }
                Effect::CommandDone { id, result: outcome } => {
                    let before = self.nodes[at].ordered.insert(id, outcome);
                    assert!(before.is_none(), "an order is answered once");
                }
                Effect::View(view) => {
                    self.check_view(at, &view);
                    let shown = |view: &View| view.change.as_ref().map(|change| (change.pending.id(), change.step));
                    let before = self.nodes[at].view.as_deref().and_then(shown);
                    let is_new = shown(&view).is_some() && shown(&view) != before;
                    self.nodes[at].view = Some(view);
                    for core in (0..2).filter(|_| is_new) {
                        let took = self.way();
                        self.after(took, at, Event::Reached(CoreId(core)));
                    }
                }
                Effect::Stop(refusal) => {
                    self.nodes[at].refused = Some(refusal);
                    self.kill(at);
                }
                Effect::Event(note) => self.nodes[at].notes.push(note),
            }
        }
    }

    fn send(&mut self, from: usize, to: SocketAddr, packet: &Packet) {
        let Some(at) = self.reached(from, to) else { return };
        let copies = match self.rng.next_u64() % 100 {
            drawn if drawn < self.loss => 0,
            drawn if drawn < 2 * self.loss => 2,
            _ => 1,
        };
        for _ in 0..copies {
            // If packets get lost, some others arrive late and out of order.
            let way = self.way() * if self.loss > 0 && self.rng.next_u64().is_multiple_of(10) { 50 } else { 1 };
            self.after(way, at, Event::Packet { from, transport: Transport::Udp, packet: packet.clone() });
        }
    }

    fn way(&mut self) -> Duration {
        Duration::from_micros(100 + self.rng.next_u64() % 1_000)
    }

    fn reached(&self, from: usize, to: SocketAddr) -> Option<usize> {
        let at = self.nodes.iter().position(|node| node.address == to && node.membership.is_some())?;
        (!self.silent.contains(&from) && !self.silent.contains(&at)).then_some(at)
    }
}
