//! Chooses the primary (first) replica of each partition. It usually coordinates the partition's requests, so each node
//! should be primary for a fair number of partitions. Changing the primary moves no data.

use std::collections::{BTreeSet, VecDeque};

use super::scramble;

/// Reorders replicas so that each node is primary for 1/K of its partitions, rounded down or up, where K is the number
/// of replicas per partition. Such an order always exists, by the same argument as in `share`. The order of the other
/// replicas is pseudo-random, so that many nodes take over from a primary that fails.
pub(super) fn balance_primaries<T: Copy + Into<usize>>(replicas: &mut [Vec<T>], nodes: usize) {
    let mut primaries = Primaries::new(replicas, nodes);
    primaries.balance();
    for (partition, (replicas, primary)) in replicas.iter_mut().zip(primaries.primary).enumerate() {
        replicas.sort_by_key(|&node| (node.into() != primary, scramble([partition, node.into(), 0])));
    }
}

struct Primaries {
    replicas: Vec<Vec<usize>>,
    /// The primary replica of each partition.
    primary: Vec<usize>,
    /// The partitions that each node stores.
    replica_of: Vec<Vec<usize>>,
    /// The partitions for which each node is primary.
    primary_of: Vec<BTreeSet<usize>>,
}

/// Moves the primary role of a partition from one replica to another.
#[derive(Clone, Copy)]
struct PrimaryMove {
    partition: usize,
    from: usize,
    to: usize,
}

impl Primaries {
    fn new<T: Copy + Into<usize>>(replicas: &[Vec<T>], nodes: usize) -> Primaries {
        let replicas: Vec<Vec<usize>> =
            replicas.iter().map(|replicas| replicas.iter().map(|replica| (*replica).into()).collect()).collect();
        let primary: Vec<usize> = replicas.iter().map(|replicas| replicas[0]).collect();
        let mut replica_of = vec![Vec::new(); nodes];
        let mut primary_of = vec![BTreeSet::new(); nodes];
        for (partition, replicas) in replicas.iter().enumerate() {
            for &replica in replicas {
                replica_of[replica].push(partition);
            }
            primary_of[replicas[0]].insert(partition);
        }
        Primaries { replicas, primary, replica_of, primary_of }
    }

    fn balance(&mut self) {
        for node in 0..self.replica_of.len() {
            while self.count(node) > self.max_count(node) {
                self.shed_one_primary(node);
            }
        }
        for node in 0..self.replica_of.len() {
            while self.count(node) < self.min_count(node) {
                self.acquire_one_primary(node);
            }
        }
    }

    fn replica_count(&self) -> usize {
        self.replicas[0].len()
    }

    fn count(&self, node: usize) -> usize {
        self.primary_of[node].len()
    }

    fn min_count(&self, node: usize) -> usize {
        self.replica_of[node].len() / self.replica_count()
    }

    fn max_count(&self, node: usize) -> usize {
        self.replica_of[node].len().div_ceil(self.replica_count())
    }

    /// Moves one primary role from `node` to a node below its maximum, along a shortest chain of moves.
    fn shed_one_primary(&mut self, node: usize) {
        let mut reached: Vec<Option<PrimaryMove>> = vec![None; self.replica_of.len()];
        let mut queue = VecDeque::from([node]);
        while let Some(from) = queue.pop_front() {
            for &partition in &self.primary_of[from] {
                for &to in self.replicas[partition].iter().filter(|to| **to != from) {
                    if to == node || reached[to].is_some() {
                        continue;
                    }
                    reached[to] = Some(PrimaryMove { partition, from, to });
                    if self.count(to) < self.max_count(to) {
                        return self.apply_path(&reached, node, to, |step| step.from);
                    }
                    queue.push_back(to);
                }
            }
        }
        unreachable!("a balanced order always exists");
    }

    /// Moves one primary role to `node` from a node above its minimum, along a shortest chain of moves.
    fn acquire_one_primary(&mut self, node: usize) {
        let mut reached: Vec<Option<PrimaryMove>> = vec![None; self.replica_of.len()];
        let mut queue = VecDeque::from([node]);
        while let Some(to) = queue.pop_front() {
            for &partition in &self.replica_of[to] {
                let from = self.primary[partition];
                if from == node || from == to || reached[from].is_some() {
                    continue;
                }
                reached[from] = Some(PrimaryMove { partition, from, to });
                if self.count(from) > self.min_count(from) {
                    return self.apply_path(&reached, node, from, |step| step.to);
                }
                queue.push_back(from);
            }
        }
        unreachable!("a balanced order always exists");
    }

    /// Applies the moves that the breadth-first search found, from `end` back to `node`.
    fn apply_path(&mut self, reached: &[Option<PrimaryMove>], node: usize, end: usize, back: fn(PrimaryMove) -> usize) {
        let mut current = end;
        while current != node {
            let step = reached[current].expect("the search has reached this node");
            self.primary_of[step.from].remove(&step.partition);
            self.primary_of[step.to].insert(step.partition);
            self.primary[step.partition] = step.to;
            current = back(step);
        }
    }
}
