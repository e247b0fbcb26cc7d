//! Assigns replicas to partitions with as few moves as possible, by solving a minimum-cost flow problem.
//!
//! Each replica is one unit of flow from its partition through a zone and a node to the sink. A node that already
//! stores the partition costs nothing, and any other node costs one move. The capacities come from `share`:
//!
//! ```text
//!              1 each          1 each, cost 0 or 1                floor
//!  partition ─────────▶ zone ───────────────────────────▶ node ───────────▶ sink
//!      │  K - min(Z, K)   ▲                                 │ ceil - floor    ▲ total - sum of floors
//!      └─────▶ spare ─────┘                                 └────▶ bonus ─────┘
//! ```
//!
//! Replicas that can stay in place are assigned first, at no cost. The rest are routed along the cheapest augmenting
//! paths, which may move replicas that were assigned earlier (the successive shortest path algorithm). The result is
//! complete and has minimum cost. As in Dinic's algorithm, each phase saturates all shortest paths of the same cost and
//! length. Edges are not stored, because they follow from the current assignment.

use std::collections::VecDeque;

use super::share::Share;

/// The input of [`assign`]. Nodes are numbered so that those of one zone are consecutive.
pub(super) struct Constraints<'a> {
    /// Number of replicas per partition.
    pub(super) replica_count: usize,
    /// The share of each node.
    pub(super) shares: &'a [Share],
    /// The zone of each node, ascending.
    pub(super) zones: &'a [u16],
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
    Partition(usize),
    /// Carries the replicas of a partition beyond the first in each zone.
    Spare(usize),
    Zone(usize, usize),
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
    replica_count: usize,
    /// Number of replicas per partition that must share a zone with another replica.
    zone_duplicates: usize,
    shares: &'a [Share],
    zone_of: &'a [u16],
    /// The nodes of each zone.
    zones: Vec<std::ops::Range<usize>>,
    /// Number of nodes that may round their share up.
    round_up_slots: usize,

    replicas: Vec<Vec<u16>>,
    /// [`ASSIGNED`] and [`PREVIOUSLY_ASSIGNED`], indexed by partition and node.
    flags: Vec<u8>,
    /// Number of replicas, indexed by partition and zone.
    in_zone: Vec<u8>,
    /// For each partition, the number of replicas beyond the first in each zone.
    spares_used: Vec<usize>,
    loads: Vec<u32>,
    /// Number of nodes above their floor.
    above_floor: usize,
}

const ASSIGNED: u8 = 1;
const PREVIOUSLY_ASSIGNED: u8 = 2;

impl<'a> Assignment<'a> {
    fn new(constraints: &Constraints<'a>) -> Assignment<'a> {
        let partitions = constraints.previous.len();
        let nodes = constraints.shares.len();
        let zones: Vec<_> = constraints.zones.chunk_by(|one, next| one == next).map(<[u16]>::len).collect();
        let ends = zones.iter().scan(0, |end, nodes| {
            *end += nodes;
            Some(*end - nodes..*end)
        });
        let floors: usize = constraints.shares.iter().map(|share| share.floor as usize).sum();
        let mut flags = vec![0; partitions * nodes];
        for (partition, previous) in constraints.previous.iter().enumerate() {
            for &node in previous {
                flags[partition * nodes + usize::from(node)] = PREVIOUSLY_ASSIGNED;
            }
        }
        Assignment {
            replica_count: constraints.replica_count,
            zone_duplicates: constraints.replica_count - constraints.replica_count.min(zones.len()),
            shares: constraints.shares,
            zone_of: constraints.zones,
            zones: ends.collect(),
            round_up_slots: partitions * constraints.replica_count - floors,
            replicas: vec![Vec::with_capacity(constraints.replica_count); partitions],
            flags,
            in_zone: vec![0; partitions * zones.len()],
            spares_used: vec![0; partitions],
            loads: vec![0; nodes],
            above_floor: 0,
        }
    }

    /// Keeps replicas on their previous nodes as far as the capacities allow.
    fn keep_previous_replicas(&mut self, previous: &[Vec<u16>]) {
        for (partition, nodes) in previous.iter().enumerate() {
            for node in nodes.iter().map(|node| usize::from(*node)) {
                let zone = self.zone(node);
                let fits = self.replicas[partition].len() < self.replica_count
                    && (self.in_zone(partition, zone) == 0 || self.spares_used[partition] < self.zone_duplicates);
                if fits
                    && (self.is_below_floor(node)
                        || (self.may_round_up(node) && self.above_floor < self.round_up_slots))
                {
                    self.assign(partition, node);
                }
            }
        }
    }

    fn zone(&self, node: usize) -> usize {
        usize::from(self.zone_of[node])
    }

    fn in_zone(&self, partition: usize, zone: usize) -> u8 {
        self.in_zone[partition * self.zones.len() + zone]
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
        let zone = self.zone(node);
        let in_zone = &mut self.in_zone[partition * self.zones.len() + zone];
        self.spares_used[partition] += usize::from(*in_zone > 0);
        *in_zone += 1;
        self.flags[partition * self.loads.len() + node] |= ASSIGNED;
        self.replicas[partition].push(u16::try_from(node).expect("node indices fit in 16 bits"));
        self.above_floor += usize::from(self.loads[node] == self.shares[node].floor);
        self.loads[node] += 1;
    }

    fn unassign(&mut self, partition: usize, node: usize) {
        let zone = self.zone(node);
        let in_zone = &mut self.in_zone[partition * self.zones.len() + zone];
        *in_zone -= 1;
        self.spares_used[partition] -= usize::from(*in_zone > 0);
        self.flags[partition * self.loads.len() + node] &= !ASSIGNED;
        self.replicas[partition].retain(|replica| usize::from(*replica) != node);
        self.loads[node] -= 1;
        self.above_floor -= usize::from(self.loads[node] == self.shares[node].floor);
    }

    /// Pushes one unit of flow along an augmenting path.
    fn augment(&mut self, path: &[Vertex]) {
        for steps in path.windows(2) {
            match *steps {
                [Vertex::Node(node), Vertex::Zone(partition, _)] => self.unassign(partition, node),
                [Vertex::Zone(partition, _), Vertex::Node(node)] => self.assign(partition, node),
                _ => {}
            }
        }
    }
}

/// One phase of the search: the distance of each vertex from the incomplete partitions, and the next edge to try.
struct Phase {
    nodes: usize,
    zones: usize,
    partitions: usize,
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
        let zones = assignment.zones.len();
        let partitions = assignment.replicas.len();
        let mut held = vec![Vec::new(); nodes];
        for (partition, replicas) in assignment.replicas.iter().enumerate() {
            let partition = u16::try_from(partition).expect("partition numbers fit in 16 bits");
            for &node in replicas {
                held[usize::from(node)].push(partition);
            }
        }
        let vertices = nodes + 1 + partitions * (2 + zones);
        let mut phase = Phase {
            nodes,
            zones,
            partitions,
            distance: vec![UNREACHABLE; vertices],
            sink_distance: UNREACHABLE,
            next_edge: vec![0; vertices],
            held,
            queue: VecDeque::new(),
            is_queued: vec![false; vertices],
        };
        for partition in phase.incomplete(assignment) {
            phase.relax(Vertex::Partition(partition), 0);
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
        for partition in self.incomplete(assignment) {
            while assignment.replicas[partition].len() < assignment.replica_count
                && let Some(path) = self.path(assignment, Vertex::Partition(partition))
            {
                assignment.augment(&path);
            }
        }
    }

    fn incomplete(&self, assignment: &Assignment<'_>) -> Vec<usize> {
        (0..self.partitions)
            .filter(|&partition| assignment.replicas[partition].len() < assignment.replica_count)
            .collect()
    }

    fn index(&self, vertex: Vertex) -> usize {
        let first = self.nodes + 1;
        match vertex {
            Vertex::Node(node) => node,
            Vertex::Bonus => self.nodes,
            Vertex::Partition(partition) => first + partition,
            Vertex::Spare(partition) => first + self.partitions + partition,
            Vertex::Zone(partition, zone) => first + 2 * self.partitions + partition * self.zones + zone,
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
            Vertex::Partition(partition) => {
                for zone in (0..self.zones).filter(|&zone| assignment.in_zone(partition, zone) == 0) {
                    self.relax_zone(assignment, partition, zone, next);
                }
                if assignment.spares_used[partition] < assignment.zone_duplicates {
                    self.relax(Vertex::Spare(partition), next);
                }
            }
            Vertex::Spare(partition) => {
                for zone in 0..self.zones {
                    self.relax_zone(assignment, partition, zone, next);
                }
                if assignment.spares_used[partition] > 0 {
                    self.relax(Vertex::Partition(partition), next);
                }
            }
            Vertex::Zone(partition, zone) => {
                self.relax_nodes(assignment, partition, zone, next);
                if assignment.in_zone(partition, zone) > 0 {
                    self.relax(Vertex::Partition(partition), next);
                }
                if assignment.in_zone(partition, zone) > 1 {
                    self.relax(Vertex::Spare(partition), next);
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
                    self.relax(Vertex::Zone(partition, assignment.zone(node)), next - assignment.cost(partition, node));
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

    /// Relaxes a zone vertex. A zone without a replica of the partition leads only to its nodes, so it bypasses the
    /// queue.
    fn relax_zone(&mut self, assignment: &Assignment<'_>, partition: usize, zone: usize, distance: Distance) {
        if assignment.in_zone(partition, zone) > 0 {
            return self.relax(Vertex::Zone(partition, zone), distance);
        }
        let index = self.index(Vertex::Zone(partition, zone));
        if distance < self.distance[index] {
            self.distance[index] = distance;
            self.relax_nodes(assignment, partition, zone, distance + EDGE);
        }
    }

    fn relax_nodes(&mut self, assignment: &Assignment<'_>, partition: usize, zone: usize, distance: Distance) {
        let flags = assignment.flags(partition);
        for node in assignment.zones[zone].clone().filter(|&node| flags[node] & ASSIGNED == 0) {
            self.relax(Vertex::Node(node), distance + if flags[node] & PREVIOUSLY_ASSIGNED == 0 { MOVE } else { 0 });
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
            Vertex::Partition(partition) if number < self.zones => {
                let zone = permuted_index(partition, number, self.zones);
                (Vertex::Zone(partition, zone), assignment.in_zone(partition, zone) == 0, 0)
            }
            Vertex::Partition(partition) if number == self.zones => {
                (Vertex::Spare(partition), assignment.spares_used[partition] < assignment.zone_duplicates, 0)
            }
            Vertex::Spare(partition) if number < self.zones => {
                (Vertex::Zone(partition, permuted_index(partition, number, self.zones)), true, 0)
            }
            Vertex::Spare(partition) if number == self.zones => {
                (Vertex::Partition(partition), assignment.spares_used[partition] > 0, 0)
            }
            Vertex::Zone(partition, zone) => {
                let nodes = assignment.zones[zone].clone();
                let replicas = assignment.in_zone(partition, zone);
                match number.checked_sub(nodes.len()) {
                    None => {
                        let node = nodes.start + permuted_index(partition, number, nodes.len());
                        (Vertex::Node(node), !assignment.holds(partition, node), assignment.cost(partition, node))
                    }
                    Some(0) => (Vertex::Partition(partition), replicas > 0, 0),
                    Some(1) => (Vertex::Spare(partition), replicas > 1, 0),
                    Some(_) => return Edge::Exhausted,
                }
            }
            Vertex::Node(node) => match number.checked_sub(2) {
                None if number == 0 => (Vertex::Sink, assignment.is_below_floor(node), 0),
                None => (Vertex::Bonus, assignment.may_round_up(node), 0),
                Some(i) => {
                    let Some(&partition) = self.held[node].get(i) else { return Edge::Exhausted };
                    let partition = usize::from(partition);
                    let zone = Vertex::Zone(partition, assignment.zone(node));
                    (zone, assignment.holds(partition, node), -assignment.cost(partition, node))
                }
            },
            Vertex::Bonus if number == 0 => (Vertex::Sink, assignment.above_floor < assignment.round_up_slots, 0),
            Vertex::Bonus if number <= self.nodes => {
                (Vertex::Node(number - 1), assignment.is_above_floor(number - 1), 0)
            }
            Vertex::Partition(_) | Vertex::Spare(_) | Vertex::Bonus | Vertex::Sink => return Edge::Exhausted,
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

/// Returns element `number` of a permutation of `0..count` that depends on the partition. This gives a node many
/// different co-replicas, so that its load spreads widely when it fails.
fn permuted_index(partition: usize, number: usize, count: usize) -> usize {
    if count == 1 {
        return 0;
    }
    let hash = (partition as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let first = (hash >> 48) as usize % count;
    let stride = (hash >> 16) as usize % count;
    let stride = (stride.max(1)..count).find(|&stride| gcd(stride, count) == 1).unwrap_or(1);
    (first + number * stride) % count
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
