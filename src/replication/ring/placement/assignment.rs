//! Assigns replicas to partitions with as few moves as possible, by solving a minimum-cost flow problem.
//!
//! Each replica is one unit of flow that runs down its partition's tree of failure domains, and through a node to the
//! sink. A node that already stores the partition costs nothing, and any other node costs one move. The capacities come
//! from `domains` and `share`:
//!
//! ```text
//!        max - min           max - min        1 each, cost 0 or 1         floor
//!  root ──────────▶ region ──────────▶ zone ─────────────────────▶ node ───────────▶ sink
//!                                                                    │ ceil - floor    ▲ total - sum of floors
//!                                                                    └────▶ bonus ─────┘
//! ```
//! The minimum of a domain is enforced by making the domain a source: it supplies its minimum, less that of its
//! children, and only the replicas beyond the minimum flow in from its parent.
//!
//! Replicas that can stay in place are assigned first, at no cost. The rest are routed along the cheapest augmenting
//! paths, which may move replicas that were assigned earlier (the successive shortest path algorithm). The result is
//! complete and has minimum cost. As in Dinic's algorithm, each phase saturates all shortest paths of the same cost and
//! length. Edges are not stored, because they follow from the current flow.

use std::collections::VecDeque;

use super::domains::Domains;
use super::scramble;
use super::share::Share;

/// The input of [`assign`]. Nodes are numbered by their position in [`Domains::order`].
pub(super) struct Constraints<'a> {
    /// Number of replicas per partition.
    pub(super) replica_count: usize,
    /// The share of each node.
    pub(super) shares: &'a [Share],
    pub(super) domains: &'a Domains<'a>,
    /// For each partition, its previous replicas that are still in the cluster.
    pub(super) previous: &'a [Vec<u16>],
}

/// Returns the replicas of each partition. Previous replicas come first, in their previous order.
pub(super) fn assign(constraints: &Constraints<'_>) -> Vec<Vec<u16>> {
    let mut assignment = Assignment::new(constraints);
    assignment.keep_previous_replicas(constraints.previous);
    while assignment.replicas.iter().any(|replicas| replicas.len() < constraints.replica_count) {
        Phase::new(&assignment).augment_all(&mut assignment);
    }
    let mut replicas = assignment.replicas;
    for (replicas, previous) in replicas.iter_mut().zip(constraints.previous) {
        replicas.sort_by_key(|node| previous.iter().position(|held| held == node).unwrap_or(previous.len()));
    }
    replicas
}

/// A vertex of the flow network.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Vertex {
    /// A partition and a failure domain.
    Domain(usize, usize),
    Node(usize),
    Bonus,
    Sink,
}

/// The cost of a path, ordered by number of moves and then by number of edges.
type Distance = i64;

const EDGE: Distance = 1;
/// Exceeds the number of edges in any acyclic path.
const MOVE: Distance = 1 << 32;
const UNREACHABLE: Distance = Distance::MAX;

struct Assignment<'a> {
    shares: &'a [Share],
    domains: &'a Domains<'a>,
    /// The zone of each node, as an index of a domain.
    zone_of: Vec<usize>,
    /// Number of nodes that may round their share up.
    round_up_slots: usize,

    replicas: Vec<Vec<u16>>,
    /// [`ASSIGNED`] and [`PREVIOUSLY_ASSIGNED`], indexed by partition and node.
    flags: Vec<u8>,
    /// Indexed by partition and domain.
    flows: Vec<Flow>,
    loads: Vec<u32>,
    /// Number of nodes above their floor.
    above_floor: usize,
}

/// The flow of one partition into one domain.
#[derive(Clone, Copy)]
struct Flow {
    /// Number of replicas that the domain has yet to supply.
    supply: u8,
    /// Number of replicas that flow in from the parent.
    inflow: u8,
}

const ASSIGNED: u8 = 1;
const PREVIOUSLY_ASSIGNED: u8 = 2;

impl<'a> Assignment<'a> {
    fn new(constraints: &Constraints<'a>) -> Assignment<'a> {
        let partitions = constraints.previous.len();
        let nodes = constraints.shares.len();
        let domains = constraints.domains;
        let flows = domains.all.iter().map(|domain| {
            let supplied_below: usize = domains.all[domain.children.clone()].iter().map(|child| child.min).sum();
            Flow { supply: u8::try_from(domain.min - supplied_below).expect("N is a u8"), inflow: 0 }
        });
        let floors: usize = constraints.shares.iter().map(|share| share.floor as usize).sum();
        let mut flags = vec![0; partitions * nodes];
        for (partition, previous) in constraints.previous.iter().enumerate() {
            for &node in previous {
                flags[partition * nodes + usize::from(node)] = PREVIOUSLY_ASSIGNED;
            }
        }
        Assignment {
            shares: constraints.shares,
            domains,
            zone_of: domains.zones(),
            round_up_slots: partitions * constraints.replica_count - floors,
            replicas: vec![Vec::with_capacity(constraints.replica_count); partitions],
            flags,
            flows: flows.collect::<Vec<_>>().repeat(partitions),
            loads: vec![0; nodes],
            above_floor: 0,
        }
    }

    /// Keeps replicas on their previous nodes as far as the capacities allow. The order is pseudo-random, or else all
    /// nodes would give up the same partitions, and the cluster would fall apart into groups of N.
    fn keep_previous_replicas(&mut self, previous: &[Vec<u16>]) {
        let mut replicas = Vec::new();
        for (partition, nodes) in previous.iter().enumerate() {
            replicas.extend(nodes.iter().map(|node| (partition, usize::from(*node))));
        }
        replicas.sort_by_cached_key(|&(partition, node)| scramble([partition, node, self.loads.len()]));
        for (partition, node) in replicas {
            let has_room =
                self.is_below_floor(node) || (self.may_round_up(node) && self.above_floor < self.round_up_slots);
            if has_room && let Some(path) = self.direct_path(partition, node) {
                self.augment(&path);
            }
        }
    }

    /// Returns the path to a node from the nearest domain above it that has supply left, unless it is saturated.
    fn direct_path(&self, partition: usize, node: usize) -> Option<Vec<Vertex>> {
        let mut path = vec![Vertex::Node(node)];
        for domain in self.domains.ancestry(self.zone_of[node]) {
            path.insert(0, Vertex::Domain(partition, domain));
            if self.flow(partition, domain).supply > 0 {
                return Some(path);
            }
            if !self.accepts_inflow(partition, domain) {
                break;
            }
        }
        None
    }

    fn flow(&self, partition: usize, domain: usize) -> Flow {
        self.flows[partition * self.domains.all.len() + domain]
    }

    fn flow_mut(&mut self, partition: usize, domain: usize) -> &mut Flow {
        &mut self.flows[partition * self.domains.all.len() + domain]
    }

    fn accepts_inflow(&self, partition: usize, domain: usize) -> bool {
        let bounds = &self.domains.all[domain];
        bounds.min + usize::from(self.flow(partition, domain).inflow) < bounds.max
    }

    /// Returns the partitions and domains that have supply left.
    fn sources(&self) -> Vec<(usize, usize)> {
        let domains = self.domains.all.len();
        let indices = (0..self.flows.len()).filter(|&index| self.flows[index].supply > 0);
        indices.map(|index| (index / domains, index % domains)).collect()
    }

    fn flags(&self, partition: usize) -> &[u8] {
        &self.flags[partition * self.loads.len()..][..self.loads.len()]
    }

    /// Returns the cost of assigning the partition to the node.
    fn cost(&self, partition: usize, node: usize) -> Distance {
        if self.flags(partition)[node] & PREVIOUSLY_ASSIGNED == 0 { MOVE } else { 0 }
    }

    fn holds(&self, partition: usize, node: usize) -> bool {
        self.flags(partition)[node] & ASSIGNED != 0
    }

    fn is_below_floor(&self, node: usize) -> bool {
        self.loads[node] < self.shares[node].floor
    }

    /// Returns whether the node has exactly its rounded-down share, and may take one more replica.
    fn may_round_up(&self, node: usize) -> bool {
        self.loads[node] == self.shares[node].floor && self.shares[node].floor < self.shares[node].ceil
    }

    fn is_above_floor(&self, node: usize) -> bool {
        self.loads[node] > self.shares[node].floor
    }

    fn assign(&mut self, partition: usize, node: usize) {
        self.flags[partition * self.loads.len() + node] |= ASSIGNED;
        self.replicas[partition].push(u16::try_from(node).expect("node indices fit in 16 bits"));
        self.above_floor += usize::from(self.loads[node] == self.shares[node].floor);
        self.loads[node] += 1;
    }

    fn unassign(&mut self, partition: usize, node: usize) {
        self.flags[partition * self.loads.len() + node] &= !ASSIGNED;
        self.replicas[partition].retain(|replica| usize::from(*replica) != node);
        self.loads[node] -= 1;
        self.above_floor -= usize::from(self.loads[node] == self.shares[node].floor);
    }

    /// Pushes one unit of flow along an augmenting path.
    fn augment(&mut self, path: &[Vertex]) {
        if let Some(&Vertex::Domain(partition, source)) = path.first() {
            self.flow_mut(partition, source).supply -= 1;
        }
        for steps in path.windows(2) {
            match *steps {
                [Vertex::Node(node), Vertex::Domain(partition, _)] => self.unassign(partition, node),
                [Vertex::Domain(partition, _), Vertex::Node(node)] => self.assign(partition, node),
                // A child has a higher index than its parent.
                [Vertex::Domain(partition, from), Vertex::Domain(_, to)] if from < to => {
                    self.flow_mut(partition, to).inflow += 1;
                }
                [Vertex::Domain(partition, from), Vertex::Domain(..)] => self.flow_mut(partition, from).inflow -= 1,
                _ => {}
            }
        }
    }
}

/// One phase of the search: the distance of each vertex from the sources, and the next edge to try.
struct Phase {
    nodes: usize,
    domains: usize,
    distance: Vec<Distance>,
    sink_distance: Distance,
    next_edge: Vec<u32>,
    /// The partitions that are assigned to each node at the start of the phase.
    held: Vec<Vec<u16>>,
    queue: VecDeque<Vertex>,
    is_queued: Vec<bool>,
}

impl Phase {
    fn new(assignment: &Assignment<'_>) -> Phase {
        let nodes = assignment.loads.len();
        let mut held = vec![Vec::new(); nodes];
        for (partition, replicas) in assignment.replicas.iter().enumerate() {
            let partition = u16::try_from(partition).expect("partition numbers fit in 16 bits");
            for &node in replicas {
                held[usize::from(node)].push(partition);
            }
        }
        let vertices = nodes + 1 + assignment.flows.len();
        let mut phase = Phase {
            nodes,
            domains: assignment.domains.all.len(),
            distance: vec![UNREACHABLE; vertices],
            sink_distance: UNREACHABLE,
            next_edge: vec![0; vertices],
            held,
            queue: VecDeque::new(),
            is_queued: vec![false; vertices],
        };
        for (partition, domain) in assignment.sources() {
            phase.relax(Vertex::Domain(partition, domain), 0);
        }
        while let Some(vertex) = phase.queue.pop_front() {
            let index = phase.index(vertex);
            phase.is_queued[index] = false;
            phase.relax_neighbours(assignment, vertex, phase.distance[index]);
        }
        phase
    }

    /// Augments along shortest paths until none is left.
    fn augment_all(mut self, assignment: &mut Assignment<'_>) {
        assert!(self.sink_distance < UNREACHABLE, "the shares must admit a complete assignment");
        for (partition, domain) in assignment.sources() {
            while assignment.flow(partition, domain).supply > 0
                && let Some(path) = self.path(assignment, Vertex::Domain(partition, domain))
            {
                assignment.augment(&path);
            }
        }
    }

    fn index(&self, vertex: Vertex) -> usize {
        match vertex {
            Vertex::Node(node) => node,
            Vertex::Bonus => self.nodes,
            Vertex::Domain(partition, domain) => self.nodes + 1 + partition * self.domains + domain,
            Vertex::Sink => unreachable!("no edge leaves `Sink`"),
        }
    }

    fn relax(&mut self, vertex: Vertex, distance: Distance) {
        if vertex == Vertex::Sink {
            self.sink_distance = self.sink_distance.min(distance);
            return;
        }
        let index = self.index(vertex);
        if distance < self.distance[index] {
            self.distance[index] = distance;
            if !std::mem::replace(&mut self.is_queued[index], true) {
                self.queue.push_back(vertex);
            }
        }
    }

    /// Relaxes all edges that leave a vertex in the residual network.
    fn relax_neighbours(&mut self, assignment: &Assignment<'_>, vertex: Vertex, distance: Distance) {
        let next = distance + EDGE;
        match vertex {
            Vertex::Domain(partition, domain) => {
                self.relax_below(assignment, partition, domain, next);
                if let Some(parent) = assignment.domains.all[domain].parent
                    && assignment.flow(partition, domain).inflow > 0
                {
                    self.relax(Vertex::Domain(partition, parent), next);
                }
            }
            Vertex::Node(node) => {
                if assignment.is_below_floor(node) {
                    self.relax(Vertex::Sink, next);
                } else if assignment.may_round_up(node) {
                    self.relax(Vertex::Bonus, next);
                }
                for i in 0..self.held[node].len() {
                    let partition = usize::from(self.held[node][i]);
                    let zone = Vertex::Domain(partition, assignment.zone_of[node]);
                    self.relax(zone, next - assignment.cost(partition, node));
                }
            }
            Vertex::Bonus => {
                if assignment.above_floor < assignment.round_up_slots {
                    self.relax(Vertex::Sink, next);
                }
                for node in (0..self.nodes).filter(|&node| assignment.is_above_floor(node)) {
                    self.relax(Vertex::Node(node), next);
                }
            }
            Vertex::Sink => {}
        }
    }

    /// Relaxes the children of a domain, or the nodes of a zone. The children bypass the queue, because going back up
    /// from them cannot shorten a path.
    fn relax_below(&mut self, assignment: &Assignment<'_>, partition: usize, domain: usize, distance: Distance) {
        let domain = &assignment.domains.all[domain];
        for child in domain.children.clone().filter(|&child| assignment.accepts_inflow(partition, child)) {
            let index = self.index(Vertex::Domain(partition, child));
            if distance < self.distance[index] {
                self.distance[index] = distance;
                self.relax_below(assignment, partition, child, distance + EDGE);
            }
        }
        if domain.children.is_empty() {
            let flags = assignment.flags(partition);
            for node in domain.nodes.clone().filter(|&node| flags[node] & ASSIGNED == 0) {
                let cost = if flags[node] & PREVIOUSLY_ASSIGNED == 0 { MOVE } else { 0 };
                self.relax(Vertex::Node(node), distance + cost);
            }
        }
    }

    /// Finds a shortest path to the sink that still has capacity, by depth-first search.
    fn path(&mut self, assignment: &Assignment<'_>, start: Vertex) -> Option<Vec<Vertex>> {
        let mut path = vec![start];
        while let Some(&vertex) = path.last() {
            let index = self.index(vertex);
            match self.edge(assignment, vertex, self.next_edge[index]) {
                Edge::To(Vertex::Sink) => return Some(path),
                Edge::To(next) => path.push(next),
                Edge::Closed => self.next_edge[index] += 1,
                // A dead end: skip the edge that led here, too.
                Edge::Exhausted => {
                    path.pop();
                    if let Some(&parent) = path.last() {
                        let parent = self.index(parent);
                        self.next_edge[parent] += 1;
                    }
                }
            }
        }
        None
    }

    /// Returns a vertex's outgoing edge with index `number`.
    fn edge(&self, assignment: &Assignment<'_>, vertex: Vertex, number: u32) -> Edge {
        let number = number as usize;
        let here = self.distance[self.index(vertex)];
        let (next, is_open, cost) = match vertex {
            Vertex::Domain(partition, index) => {
                let domain = &assignment.domains.all[index];
                let is_zone = domain.children.is_empty();
                let below = if is_zone { &domain.nodes } else { &domain.children };
                if number < below.len() {
                    let next =
                        below.start + permuted_index(scramble([partition, index, self.nodes]), number, below.len());
                    if is_zone {
                        (Vertex::Node(next), !assignment.holds(partition, next), assignment.cost(partition, next))
                    } else {
                        (Vertex::Domain(partition, next), assignment.accepts_inflow(partition, next), 0)
                    }
                } else if let Some(parent) = domain.parent
                    && number == below.len()
                {
                    (Vertex::Domain(partition, parent), assignment.flow(partition, index).inflow > 0, 0)
                } else {
                    return Edge::Exhausted;
                }
            }
            Vertex::Node(node) => match number.checked_sub(2) {
                None if number == 0 => (Vertex::Sink, assignment.is_below_floor(node), 0),
                None => (Vertex::Bonus, assignment.may_round_up(node), 0),
                Some(i) => {
                    let Some(&partition) = self.held[node].get(i) else { return Edge::Exhausted };
                    let partition = usize::from(partition);
                    let zone = Vertex::Domain(partition, assignment.zone_of[node]);
                    (zone, assignment.holds(partition, node), -assignment.cost(partition, node))
                }
            },
            Vertex::Bonus if number == 0 => (Vertex::Sink, assignment.above_floor < assignment.round_up_slots, 0),
            Vertex::Bonus if number <= self.nodes => {
                (Vertex::Node(number - 1), assignment.is_above_floor(number - 1), 0)
            }
            Vertex::Bonus | Vertex::Sink => return Edge::Exhausted,
        };
        let there = if next == Vertex::Sink { self.sink_distance } else { self.distance[self.index(next)] };
        if is_open && there == here + EDGE + cost { Edge::To(next) } else { Edge::Closed }
    }
}

enum Edge {
    To(Vertex),
    Closed,
    Exhausted,
}

/// Returns element `number` of a permutation of `0..count` that depends on `hash`. This gives a node many
/// different co-replicas, so that its load spreads widely when it fails.
fn permuted_index(hash: u64, number: usize, count: usize) -> usize {
    if count == 1 {
        return 0;
    }
    let first = (hash >> 48) as usize % count;
    let stride = (hash >> 16) as usize % count;
    let stride = (stride.max(1)..count).find(|&stride| gcd(stride, count) == 1).unwrap_or(1);
    (first + number * stride) % count
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
