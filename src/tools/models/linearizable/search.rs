//! The search through all worlds.

use std::collections::{HashSet, VecDeque};
use std::hash::{Hash, Hasher};

use super::*;

impl World {
    fn first(s: &Scenario) -> World {
        let mut w = World::default();
        for at in each(s.new & !s.old) {
            (w.nodes[at].stage, w.nodes[at].transfer_from) = (1, s.old & !s.removed);
        }
        if s.has_value {
            (w.proposed[1], w.proposals) = (Register { ballot: 1, value: 1, revision: 1, ..Register::default() }, 1);
            each(A | C).for_each(|at| (w.nodes[at].held, w.nodes[at].promise) = (1, 1));
            w.voters[1] = A | C;
            w.proposed[1].has_ttl = s.has_ttl;
        }
        w
    }

    fn steps(&self, s: &Scenario, next: Next) {
        let has_tries = self.tried.count_ones() < s.ops.len() as u32 || self.retries < s.retries;
        if !has_tries && self.read.op == 0 && self.nodes.iter().all(|node| node.round.batch[0].op == 0) {
            return;
        }
        for at in each(s.old | s.new).filter(|at| self.is_alive(s, *at)) {
            if has_tries {
                self.begin(s, at, next);
            }
            if self.nodes[at].round.phase != Phase::Idle {
                self.advance(s, at, next);
            }
            if s.is_unreduced {
                self.promise_late(at, next);
            }
            if s.quorum_reads {
                self.accept_late(s, at, next);
                self.after_repair(s, at, next, |w, next| w.read(s, at, next));
            }
            self.fail(s, at, next);
            self.change_layout(s, at, next);
            if s.collects {
                self.after_repair(s, at, next, |w, next| w.collect(s, at, next));
            }
        }
    }
}

/// Visits every world. Returns their number, the number of those in which every operation has its reply, and the steps
/// to a broken world if there is one. Breadth first, these steps are the fewest; depth first takes less memory.
pub(super) fn search(s: &Scenario, is_breadth_first: bool) -> (usize, usize, Option<Vec<String>>) {
    let mut seen = HashSet::new();
    let (mut parents, mut complete) = (vec![(0u32, 0u16)], 0);
    let mut open = VecDeque::from([(World::first(s), 0u32)]);
    while let Some((world, mut index)) = if is_breadth_first { open.pop_front() } else { open.pop_back() } {
        if world.is_broken {
            let (mut choices, mut world, mut trace) = (vec![], World::first(s), vec![]);
            while index != 0 {
                choices.push(parents[index as usize].1);
                index = parents[index as usize].0;
            }
            for choice in choices.into_iter().rev() {
                let mut all = vec![];
                world.steps(s, &mut |next, words| all.push((*next, words.to_string())));
                world = all[choice as usize].0;
                trace.push(all.swap_remove(choice as usize).1);
            }
            return (parents.len(), complete, Some(trace));
        }
        complete += usize::from(world.answered().count_ones() as usize == s.ops.len());
        let mut choice = 0;
        world.steps(s, &mut |next, _| {
            let mut hash = Bytes([0; 512], 0);
            next.hash(&mut hash);
            if seen.insert(hash.finish()) {
                open.push_back((*next, parents.len() as u32));
                parents.push((index, choice));
            }
            choice += 1;
        });
    }
    (parents.len(), complete, None)
}

/// A fast hash. Each field of a world fits into a byte.
struct Bytes([u8; 512], usize);

impl Hasher for Bytes {
    fn write(&mut self, bytes: &[u8]) {
        self.0[self.1..][..bytes.len()].copy_from_slice(bytes);
        self.1 += bytes.len();
    }
    fn write_usize(&mut self, small: usize) {
        self.write_u8(small as u8);
    }
    fn finish(&self) -> u64 {
        self.0.as_chunks::<8>().0[..self.1.div_ceil(8)].iter().fold(0, |hash, word| {
            let product = u128::from(hash ^ u64::from_le_bytes(*word) ^ 0xa076_1d64_78bd_642f) * 0xe703_7ed1_a0b4_28db;
            product as u64 ^ (product >> 64) as u64
        })
    }
}
