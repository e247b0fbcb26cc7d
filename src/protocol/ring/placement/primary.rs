//! The first owner of each partition. It usually coordinates the requests of the partition, so every node should be
//! first for its fair part. Changing the first owner moves no data.

use std::collections::{BTreeSet, VecDeque};

/// Changes first owners until no node is first for too many or too few partitions. The fair number is what the node
/// owns, divided by the copies, rounded down or up. Such an order always exists, for the reason that `share` gives. The
/// other owners keep their order.
pub(super) fn balance_primaries(owners: &mut [Vec<u16>], nodes: usize) {
    let mut firsts = Primaries::new(owners, nodes);
    firsts.balance();
    for (owners, first) in owners.iter_mut().zip(firsts.primary) {
        let at = owners.iter().position(|owner| usize::from(*owner) == first).expect("the first is an owner");
        owners[..=at].rotate_right(1);
    }
}

struct Primaries {
    replicas: Vec<Vec<usize>>,
    /// The first owner of each partition.
    primary: Vec<usize>,
    /// The partitions that each node owns.
    replica_of: Vec<Vec<usize>>,
    /// The partitions for which each node is the first owner.
    primary_of: Vec<BTreeSet<usize>>,
}

/// One partition gets another first owner.
#[derive(Clone, Copy)]
struct PrimaryMove {
    partition: usize,
    from: usize,
    to: usize,
}

impl Primaries {
    fn new(owners: &[Vec<u16>], nodes: usize) -> Primaries {
        let owners: Vec<Vec<usize>> =
            owners.iter().map(|owners| owners.iter().map(|owner| usize::from(*owner)).collect()).collect();
        let first: Vec<usize> = owners.iter().map(|owners| owners[0]).collect();
        let (mut owned, mut first_of) = (vec![Vec::new(); nodes], vec![BTreeSet::new(); nodes]);
        for (partition, owners) in owners.iter().enumerate() {
            owners.iter().for_each(|owner| owned[*owner].push(partition));
            first_of[owners[0]].insert(partition);
        }
        Primaries { replicas: owners, primary: first, replica_of: owned, primary_of: first_of }
    }

    fn balance(&mut self) {
        for node in 0..self.replica_of.len() {
            while self.max_count(node) < self.count(node) {
                self.shed_one(node);
            }
        }
        for node in 0..self.replica_of.len() {
            while self.count(node) < self.min_count(node) {
                self.acquire_one(node);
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

    /// Makes the node first for one partition less, and a node with room first for one more, by the fewest changes.
    fn shed_one(&mut self, node: usize) {
        let mut reached: Vec<Option<PrimaryMove>> = vec![None; self.replica_of.len()];
        let mut queue = VecDeque::from([node]);
        while let Some(giver) = queue.pop_front() {
            for &partition in &self.primary_of[giver] {
                for &taker in self.replicas[partition].iter().filter(|taker| **taker != giver) {
                    if taker == node || reached[taker].is_some() {
                        continue;
                    }
                    reached[taker] = Some(PrimaryMove { partition, from: giver, to: taker });
                    if self.count(taker) < self.max_count(taker) {
                        return self.apply_path(&reached, node, taker, |change| change.from);
                    }
                    queue.push_back(taker);
                }
            }
        }
        unreachable!("a fair order of owners always exists");
    }

    /// Makes the node first for one partition more, and a node that can spare one first for one less, by the fewest
    /// changes.
    fn acquire_one(&mut self, node: usize) {
        let mut reached: Vec<Option<PrimaryMove>> = vec![None; self.replica_of.len()];
        let mut queue = VecDeque::from([node]);
        while let Some(taker) = queue.pop_front() {
            for &partition in &self.replica_of[taker] {
                let giver = self.primary[partition];
                if giver == node || giver == taker || reached[giver].is_some() {
                    continue;
                }
                reached[giver] = Some(PrimaryMove { partition, from: giver, to: taker });
                if self.min_count(giver) < self.count(giver) {
                    return self.apply_path(&reached, node, giver, |change| change.to);
                }
                queue.push_back(giver);
            }
        }
        unreachable!("a fair order of owners always exists");
    }

    /// Makes all changes on the path from its end back to the node.
    fn apply_path(&mut self, reached: &[Option<PrimaryMove>], node: usize, end: usize, back: fn(PrimaryMove) -> usize) {
        let mut at = end;
        while at != node {
            let change = reached[at].expect("the way led here");
            self.primary_of[change.from].remove(&change.partition);
            self.primary_of[change.to].insert(change.partition);
            self.primary[change.partition] = change.to;
            at = back(change);
        }
    }
}
