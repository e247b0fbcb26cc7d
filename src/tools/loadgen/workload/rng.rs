//! Seeded random numbers for workloads and fault injection.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng as _, SeedableRng};

/// A [`SplitMix64`] generator with sampling methods that are cheap enough for the request path of the load generator.
#[derive(Clone, Debug)]
pub struct Rng(SplitMix64);

impl Rng {
    /// Creates a generator. Any seed is fine, including 0.
    pub fn new(seed: u64) -> Rng {
        Rng(SplitMix64::seed_from_u64(seed))
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..bound`, with a bias of at most `bound` / 2^64. `bound` must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns an index into a non-empty slice of this length.
    pub fn index(&mut self, length: usize) -> usize {
        self.below(length as u64) as usize
    }

    /// Returns a new, independent generator.
    #[must_use]
    pub fn split(&mut self) -> Rng {
        Rng::new(self.next_u64())
    }

    /// Returns a number in `0.0..1.0`.
    pub fn next_f64(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_reproducible_and_in_range() {
        let [mut rng, mut same, mut other] = [7, 7, 8].map(Rng::new);
        assert_ne!(rng.clone().next_u64(), other.next_u64());
        for _ in 0..1_000 {
            assert_eq!(rng.next_u64(), same.next_u64());
            assert!(other.below(10) < 10 && (0.0..1.0).contains(&other.next_f64()));
        }
    }
}
