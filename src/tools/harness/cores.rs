//! Random numbers of cores for the nodes of a local cluster.

use std::fmt;

use sloop_loadgen::workload::Rng;

/// Maximum number of cores of a node.
const MAX_CORES: u64 = 4;

/// Maximum number of cores of the initial nodes together, unless each has only one. They have to fit on two CPUs, and
/// io_uring's default limit on locked memory allows about 30 workers, including those of nodes that join.
const MAX_TOTAL_CORES: u64 = 20;

/// A node of an equal cluster restarts with a random number of cores once in this many times.
const DEVIATION_ODDS: u64 = 3;

/// Draws the number of cores for each start of a node.
///
/// Half of the seeds give a cluster of equal nodes, which sometimes deviate until their next restart. With the others,
/// every start is random.
#[derive(Clone, Debug)]
pub struct RandomCores {
    /// The number of cores that equal nodes have.
    usual: Option<u64>,
    max: u64,
    rng: Rng,
}

impl RandomCores {
    /// Creates the distribution for a cluster that starts with `nodes` nodes.
    pub(crate) fn new(nodes: usize, mut rng: Rng) -> RandomCores {
        let max = (MAX_TOTAL_CORES / nodes as u64).clamp(1, MAX_CORES);
        let usual = (rng.below(2) == 0).then(|| 1 + rng.below(max));
        RandomCores { usual, max, rng }
    }

    pub(crate) fn draw(&mut self, is_restart: bool) -> u64 {
        match self.usual {
            Some(usual) if !is_restart || self.rng.below(DEVIATION_ODDS) > 0 => usual,
            _ => 1 + self.rng.below(self.max),
        }
    }
}

impl fmt::Display for RandomCores {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.usual {
            Some(usual) => write!(f, "equal cores ({usual} per node)"),
            None => write!(f, "random cores (1 to {} per node)", self.max),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_give_equal_and_unequal_nodes_that_change_at_restarts() {
        let mut equal = 0;
        let mut unequal = 0;
        for seed in 0..100 {
            let mut cores = RandomCores::new(5, Rng::new(seed));
            let first: Vec<u64> = (0..5).map(|_| cores.draw(false)).collect();
            let is_equal = first.iter().all(|count| *count == first[0]);
            equal += u32::from(is_equal && first[0] >= 3);
            unequal += u32::from(!is_equal && first.iter().any(|count| *count >= 3));
            assert!((0..100).any(|_| cores.draw(true) != first[0]), "seed {seed}");
            assert_eq!(RandomCores::new(crate::MAX_NODES, Rng::new(seed)).draw(true), 1);
        }
        assert!(equal >= 10 && unequal >= 10, "{equal} equal and {unequal} unequal clusters");
    }
}
