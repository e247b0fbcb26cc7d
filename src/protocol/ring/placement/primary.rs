//! The first owner of each partition. It usually coordinates the requests of the partition, so every node should be
//! first for its fair part. Changing the first owner moves no data.

use std::collections::{BTreeSet, VecDeque};

/// Changes first owners until no node is first for too many or too few partitions. The fair number is what the node
/// owns, divided by the copies, rounded down or up. Such an order always exists, for the reason that `share` gives. The
/// other owners keep their order.
pub(super) fn balance_first_owners(owners: &mut [Vec<u16>], nodes: usize) {
    let mut firsts = FirstOwners::of(owners, nodes);
    firsts.balance();
    for (owners, first) in owners.iter_mut().zip(firsts.first) {
        let at = owners.iter().position(|owner| usize::from(*owner) == first).expect("the first is an owner");
        owners[..=at].rotate_right(1);
    }
}

struct FirstOwners {
    owners: Vec<Vec<usize>>,
    /// The first owner of each partition.
    first: Vec<usize>,
    /// The partitions that each node owns.
    owned: Vec<Vec<usize>>,
    /// The partitions for which each node is the first owner.
    first_of: Vec<BTreeSet<usize>>,
}

/// One partition gets another first owner.
#[derive(Clone, Copy)]
struct FirstChange {
    partition: usize,
    giver: usize,
    taker: usize,
}

impl FirstOwners {
    fn of(owners: &[Vec<u16>], nodes: usize) -> FirstOwners {
        let owners: Vec<Vec<usize>> =
            owners.iter().map(|owners| owners.iter().map(|owner| usize::from(*owner)).collect()).collect();
        let first: Vec<usize> = owners.iter().map(|owners| owners[0]).collect();
        let (mut owned, mut first_of) = (vec![Vec::new(); nodes], vec![BTreeSet::new(); nodes]);
        for (partition, owners) in owners.iter().enumerate() {
            owners.iter().for_each(|owner| owned[*owner].push(partition));
            first_of[owners[0]].insert(partition);
        }
        FirstOwners { owners, first, owned, first_of }
    }

    fn balance(&mut self) {
        for node in 0..self.owned.len() {
            while self.most(node) < self.count(node) {
                self.give_one(node);
            }
        }
        for node in 0..self.owned.len() {
            while self.count(node) < self.least(node) {
                self.take_one(node);
            }
        }
    }

    fn copies(&self) -> usize {
        self.owners[0].len()
    }

    fn count(&self, node: usize) -> usize {
        self.first_of[node].len()
    }

    fn least(&self, node: usize) -> usize {
        self.owned[node].len() / self.copies()
    }

    fn most(&self, node: usize) -> usize {
        self.owned[node].len().div_ceil(self.copies())
    }

    /// Makes the node first for one partition less, and a node with room first for one more, by the fewest changes.
    fn give_one(&mut self, node: usize) {
        let mut reached: Vec<Option<FirstChange>> = vec![None; self.owned.len()];
        let mut queue = VecDeque::from([node]);
        while let Some(giver) = queue.pop_front() {
            for &partition in &self.first_of[giver] {
                for &taker in self.owners[partition].iter().filter(|taker| **taker != giver) {
                    if taker == node || reached[taker].is_some() {
                        continue;
                    }
                    reached[taker] = Some(FirstChange { partition, giver, taker });
                    if self.count(taker) < self.most(taker) {
                        return self.change(&reached, node, taker, |change| change.giver);
                    }
                    queue.push_back(taker);
                }
            }
        }
        unreachable!("a fair order of owners always exists");
    }

    /// Makes the node first for one partition more, and a node that can spare one first for one less, by the fewest
    /// changes.
    fn take_one(&mut self, node: usize) {
        let mut reached: Vec<Option<FirstChange>> = vec![None; self.owned.len()];
        let mut queue = VecDeque::from([node]);
        while let Some(taker) = queue.pop_front() {
            for &partition in &self.owned[taker] {
                let giver = self.first[partition];
                if giver == node || giver == taker || reached[giver].is_some() {
                    continue;
                }
                reached[giver] = Some(FirstChange { partition, giver, taker });
                if self.least(giver) < self.count(giver) {
                    return self.change(&reached, node, giver, |change| change.taker);
                }
                queue.push_back(giver);
            }
        }
        unreachable!("a fair order of owners always exists");
    }

    /// Makes all changes on the path from its end back to the node.
    fn change(&mut self, reached: &[Option<FirstChange>], node: usize, end: usize, back: fn(FirstChange) -> usize) {
        let mut at = end;
        while at != node {
            let change = reached[at].expect("the way led here");
            self.first_of[change.giver].remove(&change.partition);
            self.first_of[change.taker].insert(change.partition);
            self.first[change.partition] = change.taker;
            at = back(change);
        }
    }
}
