//! Assigns nodes to each partition, so that as many copies as possible stay in place. This is a minimum-cost flow.
//!
//! Each copy flows from its partition through a zone to a node, and out. A node that held the partition before costs
//! nothing, and any other node costs one move. The bounds are those of `share`:
//!
//! ```text
//!              1 each          1 each; 0 held before, 1 moved     floor
//!  partition ─────────▶ zone ───────────────────────────▶ node ───────────▶ out
//!      │  K - min(Z, K)   ▲                                 │ ceil - floor
//!      └─────▶ spare ─────┘                                 └────▶ bonus ───▶ out, as often as floors leave copies
//! ```
//!
//! Copies that can stay within the bounds are assigned first, at no cost. The others then flow along the cheapest
//! augmenting paths, which may move copies that were assigned before. This is the method of successive shortest paths.
//! It assigns all copies, and no other assignment costs less. Each round uses all shortest paths of the same cost and
//! length, as Dinic's algorithm does. The edges are not stored, since they follow from the holders.

use std::collections::VecDeque;

use super::share::Share;

/// The input of an assignment. Nodes are numbered zone by zone.
pub(super) struct Constraints<'a> {
    /// Copies of each partition.
    pub(super) replica_count: usize,
    /// The share of each node.
    pub(super) shares: &'a [Share],
    /// The zone of each node, ascending.
    pub(super) zones: &'a [u16],
    /// The nodes that held each partition before, and still exist.
    pub(super) previous: &'a [Vec<u16>],
}

/// The holders of each partition. Nodes that held it before come first, in their order.
pub(super) fn assign(terms: &Constraints<'_>) -> Vec<Vec<u16>> {
    let mut assignment = Assignment::new(terms);
    assignment.keep_in_place(terms.previous);
    while assignment.replicas.iter().any(|holders| holders.len() < terms.replica_count) {
        Phase::new(&assignment).augment_all(&mut assignment);
    }
    let mut holders = assignment.replicas;
    for (holders, before) in holders.iter_mut().zip(terms.previous) {
        holders.sort_by_key(|node| before.iter().position(|held| held == node).unwrap_or(before.len()));
    }
    holders
}

/// A vertex of the flow network.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Vertex {
    Partition(usize),
    /// For copies of a partition beyond the first in each zone.
    Spare(usize),
    Zone(usize, usize),
    Node(usize),
    Bonus,
    Sink,
}

/// The cost of a path: moves first, then edges.
type Distance = i64;

const EDGE: Distance = 1;
/// More than the edges of any path without a cycle.
const MOVE: Distance = 1 << 32;
const UNREACHABLE: Distance = Distance::MAX;

struct Assignment<'a> {
    replica_count: usize,
    /// Copies of a partition beyond one in each of its zones.
    spare: usize,
    shares: &'a [Share],
    zone_of: &'a [u16],
    /// The nodes of each zone.
    zones: Vec<std::ops::Range<usize>>,
    /// How many nodes may have their ceil instead of their floor.
    bonus: usize,

    replicas: Vec<Vec<u16>>,
    /// For each partition, and in it for each node: [`ASSIGNED`] and [`PREVIOUSLY_ASSIGNED`].
    flags: Vec<u8>,
    /// For each partition, and in it for each zone: the number of copies.
    in_zone: Vec<u8>,
    /// For each partition, copies beyond the first in each zone.
    spares_used: Vec<usize>,
    loads: Vec<u32>,
    /// Number of nodes above their floor.
    above_floor: usize,
}

const ASSIGNED: u8 = 1;
const PREVIOUSLY_ASSIGNED: u8 = 2;

impl<'a> Assignment<'a> {
    fn new(terms: &Constraints<'a>) -> Assignment<'a> {
        let (partitions, nodes) = (terms.previous.len(), terms.shares.len());
        let zones: Vec<_> = terms.zones.chunk_by(|one, next| one == next).map(<[u16]>::len).collect();
        let ends = zones.iter().scan(0, |end, nodes| {
            *end += nodes;
            Some(*end - nodes..*end)
        });
        let floors: usize = terms.shares.iter().map(|share| share.floor as usize).sum();
        let mut marks = vec![0; partitions * nodes];
        for (partition, before) in terms.previous.iter().enumerate() {
            before.iter().for_each(|node| marks[partition * nodes + usize::from(*node)] = PREVIOUSLY_ASSIGNED);
        }
        Assignment {
            replica_count: terms.replica_count,
            spare: terms.replica_count - terms.replica_count.min(zones.len()),
            shares: terms.shares,
            zone_of: terms.zones,
            zones: ends.collect(),
            bonus: partitions * terms.replica_count - floors,
            replicas: vec![Vec::with_capacity(terms.replica_count); partitions],
            flags: marks,
            in_zone: vec![0; partitions * zones.len()],
            spares_used: vec![0; partitions],
            loads: vec![0; nodes],
            above_floor: 0,
        }
    }

    /// Leaves copies in place, as far as the bounds allow.
    fn keep_in_place(&mut self, before: &[Vec<u16>]) {
        for (partition, nodes) in before.iter().enumerate() {
            for node in nodes.iter().map(|node| usize::from(*node)) {
                let zone = self.zone(node);
                let has_place = self.replicas[partition].len() < self.replica_count
                    && (self.in_zone(partition, zone) == 0 || self.spares_used[partition] < self.spare);
                if has_place
                    && (self.is_below_floor(node) || (self.may_get_bonus(node) && self.above_floor < self.bonus))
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

    /// The cost of giving the partition to the node.
    fn cost(&self, partition: usize, node: usize) -> Distance {
        if self.flags(partition)[node] & PREVIOUSLY_ASSIGNED == 0 { MOVE } else { 0 }
    }

    fn holds(&self, partition: usize, node: usize) -> bool {
        self.flags(partition)[node] & ASSIGNED != 0
    }

    fn is_below_floor(&self, node: usize) -> bool {
        self.loads[node] < self.shares[node].floor
    }

    /// Whether the node is at its floor, and may have one copy more.
    fn may_get_bonus(&self, node: usize) -> bool {
        self.loads[node] == self.shares[node].floor && self.shares[node].floor < self.shares[node].ceil
    }

    fn is_above_floor(&self, node: usize) -> bool {
        self.shares[node].floor < self.loads[node]
    }

    fn assign(&mut self, partition: usize, node: usize) {
        let (zone, nodes) = (self.zone(node), self.loads.len());
        let in_zone = &mut self.in_zone[partition * self.zones.len() + zone];
        self.spares_used[partition] += usize::from(0 < *in_zone);
        *in_zone += 1;
        self.flags[partition * nodes + node] |= ASSIGNED;
        self.replicas[partition].push(u16::try_from(node).expect("a layout has fewer nodes"));
        self.above_floor += usize::from(self.loads[node] == self.shares[node].floor);
        self.loads[node] += 1;
    }

    fn unassign(&mut self, partition: usize, node: usize) {
        let (zone, nodes) = (self.zone(node), self.loads.len());
        let in_zone = &mut self.in_zone[partition * self.zones.len() + zone];
        *in_zone -= 1;
        self.spares_used[partition] -= usize::from(0 < *in_zone);
        self.flags[partition * nodes + node] &= !ASSIGNED;
        self.replicas[partition].retain(|holder| usize::from(*holder) != node);
        self.loads[node] -= 1;
        self.above_floor -= usize::from(self.loads[node] == self.shares[node].floor);
    }

    /// Moves one copy along a path.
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

/// One round: the distance of every vertex from the copies that have no node yet, and which edges were tried.
struct Phase {
    nodes: usize,
    zones: usize,
    partitions: usize,
    distance: Vec<Distance>,
    sink_distance: Distance,
    next_edge: Vec<u32>,
    /// The partitions that each node holds at the start of the round.
    held: Vec<Vec<u16>>,
    queue: VecDeque<Vertex>,
    is_queued: Vec<bool>,
}

impl Phase {
    fn new(from: &Assignment<'_>) -> Phase {
        let (nodes, zones, partitions) = (from.loads.len(), from.zones.len(), from.replicas.len());
        let mut held = vec![Vec::new(); nodes];
        for (partition, holders) in from.replicas.iter().enumerate() {
            let partition = u16::try_from(partition).expect("a ring has fewer partitions");
            holders.iter().for_each(|node| held[usize::from(*node)].push(partition));
        }
        let vertices = nodes + 1 + partitions * (2 + zones);
        let mut round = Phase {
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
        for partition in round.incomplete(from) {
            round.relax(Vertex::Partition(partition), 0);
        }
        while let Some(vertex) = round.queue.pop_front() {
            let at = round.index(vertex);
            round.is_queued[at] = false;
            round.relax_neighbours(from, vertex, round.distance[at]);
        }
        round
    }

    /// Assigns copies along shortest paths until none is left.
    fn augment_all(mut self, assignment: &mut Assignment<'_>) {
        assert!(self.sink_distance < UNREACHABLE, "the shares leave room for every copy");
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
        let at = self.index(vertex);
        if distance < self.distance[at] {
            self.distance[at] = distance;
            if !std::mem::replace(&mut self.is_queued[at], true) {
                self.queue.push_back(vertex);
            }
        }
    }

    /// Updates the distances of all neighbours.
    fn relax_neighbours(&mut self, from: &Assignment<'_>, vertex: Vertex, distance: Distance) {
        let next = distance + EDGE;
        match vertex {
            Vertex::Partition(partition) => {
                for zone in (0..self.zones).filter(|&zone| from.in_zone(partition, zone) == 0) {
                    self.relax_zone(from, partition, zone, next);
                }
                if from.spares_used[partition] < from.spare {
                    self.relax(Vertex::Spare(partition), next);
                }
            }
            Vertex::Spare(partition) => {
                (0..self.zones).for_each(|zone| self.relax_zone(from, partition, zone, next));
                if 0 < from.spares_used[partition] {
                    self.relax(Vertex::Partition(partition), next);
                }
            }
            Vertex::Zone(partition, zone) => {
                self.relax_nodes(from, partition, zone, next);
                if 0 < from.in_zone(partition, zone) {
                    self.relax(Vertex::Partition(partition), next);
                }
                if 1 < from.in_zone(partition, zone) {
                    self.relax(Vertex::Spare(partition), next);
                }
            }
            Vertex::Node(node) => {
                if from.is_below_floor(node) {
                    self.relax(Vertex::Sink, next);
                } else if from.may_get_bonus(node) {
                    self.relax(Vertex::Bonus, next);
                }
                for held in 0..self.held[node].len() {
                    let partition = usize::from(self.held[node][held]);
                    self.relax(Vertex::Zone(partition, from.zone(node)), next - from.cost(partition, node));
                }
            }
            Vertex::Bonus => {
                if from.above_floor < from.bonus {
                    self.relax(Vertex::Sink, next);
                }
                (0..self.nodes)
                    .filter(|&node| from.is_above_floor(node))
                    .for_each(|node| self.relax(Vertex::Node(node), next));
            }
            Vertex::Sink => {}
        }
    }

    /// A zone without a copy of the partition leads only to its nodes. So its nodes are reached at once, without the
    /// queue.
    fn relax_zone(&mut self, from: &Assignment<'_>, partition: usize, zone: usize, distance: Distance) {
        if 0 < from.in_zone(partition, zone) {
            return self.relax(Vertex::Zone(partition, zone), distance);
        }
        let at = self.index(Vertex::Zone(partition, zone));
        if distance < self.distance[at] {
            self.distance[at] = distance;
            self.relax_nodes(from, partition, zone, distance + EDGE);
        }
    }

    fn relax_nodes(&mut self, from: &Assignment<'_>, partition: usize, zone: usize, distance: Distance) {
        let marks = from.flags(partition);
        for node in from.zones[zone].clone().filter(|&node| marks[node] & ASSIGNED == 0) {
            self.relax(Vertex::Node(node), distance + if marks[node] & PREVIOUSLY_ASSIGNED == 0 { MOVE } else { 0 });
        }
    }

    /// A shortest path out that is still open.
    fn path(&mut self, now: &Assignment<'_>, start: Vertex) -> Option<Vec<Vertex>> {
        let mut path = vec![start];
        while let Some(&vertex) = path.last() {
            let at = self.index(vertex);
            match self.edge(now, vertex, self.next_edge[at]) {
                Edge::To(Vertex::Sink) => return Some(path),
                Edge::To(next) => path.push(next),
                Edge::Closed => self.next_edge[at] += 1,
                // The edge that led here is closed as well.
                Edge::Exhausted => {
                    path.pop();
                    if let Some(&before) = path.last() {
                        let before = self.index(before);
                        self.next_edge[before] += 1;
                    }
                }
            }
        }
        None
    }

    /// The edge of this number out of a vertex.
    fn edge(&self, now: &Assignment<'_>, vertex: Vertex, number: u32) -> Edge {
        let number = number as usize;
        let here = self.distance[self.index(vertex)];
        let (next, is_open, cost) = match vertex {
            Vertex::Partition(partition) if number < self.zones => {
                let zone = scattered(partition, number, self.zones);
                (Vertex::Zone(partition, zone), now.in_zone(partition, zone) == 0, 0)
            }
            Vertex::Partition(partition) if number == self.zones => {
                (Vertex::Spare(partition), now.spares_used[partition] < now.spare, 0)
            }
            Vertex::Spare(partition) if number < self.zones => {
                (Vertex::Zone(partition, scattered(partition, number, self.zones)), true, 0)
            }
            Vertex::Spare(partition) if number == self.zones => {
                (Vertex::Partition(partition), 0 < now.spares_used[partition], 0)
            }
            Vertex::Zone(partition, zone) => {
                let nodes = now.zones[zone].clone();
                let copies = now.in_zone(partition, zone);
                match number.checked_sub(nodes.len()) {
                    None => {
                        let node = nodes.start + scattered(partition, number, nodes.len());
                        (Vertex::Node(node), !now.holds(partition, node), now.cost(partition, node))
                    }
                    Some(0) => (Vertex::Partition(partition), 0 < copies, 0),
                    Some(1) => (Vertex::Spare(partition), 1 < copies, 0),
                    Some(_) => return Edge::Exhausted,
                }
            }
            Vertex::Node(node) => match number.checked_sub(2) {
                None if number == 0 => (Vertex::Sink, now.is_below_floor(node), 0),
                None => (Vertex::Bonus, now.may_get_bonus(node), 0),
                Some(held) => {
                    let Some(&partition) = self.held[node].get(held) else { return Edge::Exhausted };
                    let partition = usize::from(partition);
                    let zone = Vertex::Zone(partition, now.zone(node));
                    (zone, now.holds(partition, node), -now.cost(partition, node))
                }
            },
            Vertex::Bonus if number == 0 => (Vertex::Sink, now.above_floor < now.bonus, 0),
            Vertex::Bonus if number <= self.nodes => (Vertex::Node(number - 1), now.is_above_floor(number - 1), 0),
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

/// The `number`th of `count` items, in an order that depends on the partition. So the partitions of one node have their
/// other copies on many nodes. If the node fails, its load spreads over all of them.
fn scattered(partition: usize, number: usize, count: usize) -> usize {
    if count == 1 {
        return 0;
    }
    let chance = (partition as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let (first, stride) = ((chance >> 48) as usize % count, (chance >> 16) as usize % count);
    let stride = (stride.max(1)..count).find(|&stride| gcd(stride, count) == 1).unwrap_or(1);
    (first + number * stride) % count
}

fn gcd(a: usize, b: usize) -> usize {
    if b == 0 { a } else { gcd(b, a % b) }
}
