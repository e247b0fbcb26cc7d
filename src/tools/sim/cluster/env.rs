//! The environment that all nodes share: virtual time, randomness, the event queue, the network and the checker.

use core::net::SocketAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sloop_replication::ids::TicketId;
use sloop_replication::membership::{CommandError, CommandId};
use sloop_wire::ring::{Ring, ShardMap};
use sloop_wire::types::{CoreId, Instant, NodeId, Now, WallTime};

use super::clock::Clock;
use crate::checker::Checker;
use crate::coverage::Coverage;
use crate::event::{CallId, ClientEvent, Event, NodeIndex, Pid, ReplyTo};
use crate::rng::SimRng;
use crate::run_config::RunConfig;
use crate::trace::Trace;

/// Clocks that differ by less than this many milliseconds count as equal.
const CLOCK_TOLERANCE_MS: u64 = 100;

/// Time after a fault by which every node has probed all others, and so has measured their clock skew.
const CLOCK_SYNC_TIME: Duration = Duration::from_secs(10);

/// Round trips by which that time grows between regions, where probes are less frequent.
const CLOCK_SYNC_RTTS: u32 = 50;

/// The state of a node that the simulated network needs.
#[derive(Clone, Debug)]
pub(crate) struct Endpoint {
    pub id: NodeId,
    /// The running process, if any.
    pub pid: Option<Pid>,
    /// Number of workers that have a cluster view. When all have one, the node accepts connections.
    pub ready_workers: u16,
    pub cores: ShardMap,
    /// Additional latency of every message to the node.
    pub extra_latency: Duration,
    /// The fault that slows the node down, apart from a slow WAL or link.
    pub slowdown: Option<Slowdown>,
    pub clock: Clock,
}

/// A fault under which a node keeps working, but slowly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Slowdown {
    /// Each load of a key takes this much longer.
    Reads(Duration),
    /// A tenth of its packets are lost in either direction, and TCP sends them again.
    PacketLoss,
    /// The process, or only this core, runs during the last fifth of each period.
    CpuQuota { period: Duration, core: Option<CoreId> },
}

impl Endpoint {
    /// Creates the endpoint of a node that is not running.
    pub(crate) fn new(id: NodeId, cores: ShardMap) -> Endpoint {
        Endpoint {
            id,
            pid: None,
            ready_workers: 0,
            cores,
            extra_latency: Duration::ZERO,
            slowdown: None,
            clock: Clock::default(),
        }
    }
}

/// The injected network faults, both global and per direction.
#[derive(Clone, Debug, Default)]
pub(crate) struct NetworkFaults {
    /// Lost messages per thousand.
    pub loss_per_mille: u64,
    /// Delayed messages per thousand.
    pub delay_per_mille: u64,
    /// Duplicated messages per thousand.
    pub duplicate_per_mille: u64,
    /// Maximum additional latency of a delayed message.
    pub max_delay: Duration,
    /// Links, as (sender, receiver), that are cut, so no message arrives.
    pub cut: BTreeSet<(NodeIndex, NodeIndex)>,
    /// Links, as (sender, receiver), whose send buffer is full.
    pub congested: BTreeSet<(NodeIndex, NodeIndex)>,
    /// Additional latency of each link, by (sender, receiver).
    pub slow: BTreeMap<(NodeIndex, NodeIndex), Duration>,
    /// Whether the pulls of the transfer step wait at their sender, which stands for hours of copying.
    pub holds_transfers: bool,
}

pub(super) fn address(node: NodeIndex) -> SocketAddr {
    let last = u8::try_from(node + 1).expect("fewer nodes than addresses");
    SocketAddr::from(([127, 0, 0, last], 7_600))
}

/// The environment that all nodes share.
pub(crate) struct Env {
    /// Virtual time.
    pub now: Instant,
    pub rng: SimRng,
    pub config: RunConfig,
    /// Indexed by node.
    pub endpoints: Vec<Endpoint>,
    pub network: NetworkFaults,
    /// Whether the fault injector is waiting for a node to forward a write.
    pub awaits_forward: bool,
    /// Until when clients race garbage collection.
    pub races_until: Instant,
    pub checker: Checker,
    pub coverage: Coverage,
    pub trace: Trace,
    /// Peer requests without a response, by receiver.
    pub in_flight: BTreeMap<NodeIndex, BTreeMap<TicketId, ReplyTo>>,
    /// When the last of the connections that have broken so far is detected as dead. This may be in the future.
    pub last_disconnect_at: Instant,
    /// For each pair of regions, when the link will have carried all bulk messages so far.
    pub bulk_sent_at: BTreeMap<(usize, usize), Instant>,
    /// Total size of the peer requests and responses between regions.
    pub bytes_between_regions: u64,
    /// The result of each admin command.
    pub command_results: BTreeMap<CommandId, Result<(), CommandError>>,
    /// Pending events, ordered by time and then by sequence number.
    queue: BTreeMap<(Instant, u64), Event>,
    last_sequence: u64,
    last_ticket: u64,
}

impl Env {
    pub(crate) fn new(rng: SimRng, config: RunConfig, trace: Trace) -> Env {
        let checker = Checker::new(&config);
        Env {
            now: Instant(1_000_000),
            rng,
            config,
            endpoints: Vec::new(),
            network: NetworkFaults::default(),
            awaits_forward: false,
            races_until: Instant(0),
            checker,
            coverage: Coverage::default(),
            trace,
            in_flight: BTreeMap::new(),
            last_disconnect_at: Instant::default(),
            bulk_sent_at: BTreeMap::new(),
            bytes_between_regions: 0,
            command_results: BTreeMap::new(),
            queue: BTreeMap::new(),
            last_sequence: 0,
            last_ticket: 0,
        }
    }

    pub(crate) fn ring(&self) -> Ring {
        Ring::new(self.config.partitions)
    }

    /// Schedules an event after `wait` of virtual time.
    pub(crate) fn schedule(&mut self, wait: Duration, event: Event) {
        self.last_sequence += 1;
        self.queue.insert((self.now + wait, self.last_sequence), event);
    }

    /// Pops the next event if it is due by `until`, and advances the time to it.
    pub(crate) fn pop_event(&mut self, until: Instant) -> Option<Event> {
        let next = self.queue.first_entry().filter(|next| next.key().0 <= until)?;
        self.now = self.now.max(next.key().0);
        Some(next.remove())
    }

    /// Replaces the pending events of a node with those that it has in `snapshot`, apart from requests.
    #[cfg(test)]
    pub(super) fn revert_events(&mut self, node: NodeIndex, snapshot: Env) {
        use crate::event::{CoreAddr, CoreEvent};
        let is_for_node = |event: &Event| match event {
            Event::Core(_, CoreEvent::ClientRequest { .. } | CoreEvent::PeerRequest { .. }) => false,
            Event::Core(CoreAddr { node: to, .. }, _) | Event::Members(to, ..) => *to == node,
            _ => false,
        };
        self.queue.retain(|_, event| !is_for_node(event));
        for ((at, _), event) in snapshot.queue.into_iter().filter(|(_, event)| is_for_node(event)) {
            self.schedule(at.since(snapshot.now), event);
        }
    }

    /// Draws the latency of one network hop, without any injected faults.
    pub(crate) fn network_latency(&mut self) -> Duration {
        self.rng.duration(self.config.network_latency, 2 * self.config.network_latency)
    }

    /// Allocates the id of a peer request.
    pub(crate) fn next_ticket(&mut self) -> TicketId {
        self.last_ticket += 1;
        TicketId(self.last_ticket)
    }

    pub(crate) fn clocks(&self, node: NodeIndex) -> Now {
        self.endpoints[node].clock.now(self.now)
    }

    /// Reads a wall clock that has no faults.
    pub(crate) fn true_time(&self) -> WallTime {
        Clock::default().now(self.now).wall
    }

    /// Returns the median of all members' wall clocks, or `None` if the nodes may disagree on it. They may disagree
    /// shortly after a fault or a layout change, and also if the clocks of members that are down could change the
    /// median, because a node forgets those clocks when it restarts.
    pub(crate) fn cluster_time(&self) -> Option<WallTime> {
        let model = &self.checker.model;
        let is_past = |time: Instant| time + CLOCK_SYNC_TIME + CLOCK_SYNC_RTTS * self.config.max_rtt() < self.now;
        if !is_past(model.changed_at) || !model.nodes.iter().all(|node| is_past(node.last_fault_at) && !node.is_paused)
        {
            return None;
        }
        let members = (0..self.endpoints.len()).filter(|node| !model.nodes[*node].is_removed);
        let (up, down): (Vec<NodeIndex>, Vec<NodeIndex>) =
            members.partition(|node| self.endpoints[*node].pid.is_some());
        let mut clocks: Vec<WallTime> = up.into_iter().map(|node| self.clocks(node).wall).collect();
        clocks.sort_unstable();
        let last = clocks.len().checked_sub(1)?;
        let down = if clocks.len() == 1 { 0 } else { down.len() };
        let middle = (last + down) / 2;
        let (earliest, latest) = (clocks[middle.saturating_sub(down)], clocks[middle.min(last)]);
        (latest.0 - earliest.0 < CLOCK_TOLERANCE_MS).then_some(earliest)
    }

    /// Schedules an event for the time at which a node's own clock has advanced by `wait`.
    pub(crate) fn schedule_local(&mut self, node: NodeIndex, wait: Duration, event: Event) {
        self.schedule(self.endpoints[node].clock.virtual_time(wait), event);
    }

    /// Returns the index of a node.
    pub(crate) fn index_of(&self, id: NodeId) -> Option<NodeIndex> {
        self.endpoints.iter().position(|endpoint| endpoint.id == id)
    }

    /// Returns whether a node accepts connections.
    pub(crate) fn is_serving(&self, node: NodeIndex) -> bool {
        let endpoint = &self.endpoints[node];
        endpoint.pid.is_some() && endpoint.ready_workers == endpoint.cores.count
    }

    pub(crate) fn serving(&self) -> Vec<NodeIndex> {
        (0..self.endpoints.len()).filter(|node| self.is_serving(*node)).collect()
    }

    /// Records that a worker has received its first view. Once all of its workers have a view, the node connects to its
    /// peers.
    pub(crate) fn on_first_view(&mut self, node: NodeIndex) {
        self.endpoints[node].ready_workers += 1;
        if self.is_serving(node) {
            for other in self.serving() {
                if other != node {
                    self.connect(node, other);
                }
            }
        }
    }

    pub(crate) fn running(&self) -> Vec<NodeIndex> {
        (0..self.endpoints.len()).filter(|node| self.endpoints[*node].pid.is_some()).collect()
    }

    /// Closes a client's connection without a reply.
    pub(crate) fn disconnect_client(&mut self, caller: CallId) {
        let delay = self.network_latency();
        self.schedule(delay, Event::Client(caller.client, ClientEvent::Reply(caller.number, None)));
    }

    /// Adds a line to the trace, if tracing is enabled.
    pub(crate) fn log(&mut self, line: impl FnOnce(&Env) -> String) {
        if self.trace.is_on() {
            let line = line(self);
            self.trace.push(self.now, &line);
        }
    }
}
