//! The source of every random decision in a run: a seed, or the input of a fuzzer.

use std::time::Duration;

use sloop_store::sim_disk::Rng;

/// A deterministic random number generator.
#[derive(Clone, Debug)]
pub struct SimRng {
    /// Fuzzer input, which is consumed before the generator is used.
    script: std::vec::IntoIter<u8>,
    rng: Rng,
    /// Whether [`Self::duration`] always returns its lower bound.
    has_min_delays: bool,
}

impl SimRng {
    /// Creates a generator from a seed.
    pub fn new(seed: u64) -> SimRng {
        SimRng { script: Vec::new().into_iter(), rng: Rng::new(seed), has_min_delays: false }
    }

    /// Creates a generator from a seed, but makes every duration as short as possible.
    #[cfg(test)]
    pub fn with_min_delays(seed: u64) -> SimRng {
        SimRng { has_min_delays: true, ..SimRng::new(seed) }
    }

    /// Creates a generator that takes its decisions from `bytes`, and then continues with their hash as its seed.
    pub fn scripted(bytes: &[u8]) -> SimRng {
        let script = Vec::from(bytes).into_iter();
        SimRng { script, rng: Rng::new(seahash::hash(bytes)), has_min_delays: false }
    }

    /// Returns 64 random bits.
    pub fn next_u64(&mut self) -> u64 {
        self.rng.bits()
    }

    /// Returns the underlying generator, which the simulated disk uses.
    pub fn inner(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Returns a number in `0..bound`. Panics if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        let Some(first) = self.script.next() else {
            return self.rng.bits() % bound;
        };
        let mut drawn = u64::from(first);
        if bound > 256 {
            let more: Vec<u8> = self.script.by_ref().take(3).collect();
            drawn = more.into_iter().fold(drawn, |drawn, byte| drawn << 8 | u64::from(byte));
        }
        drawn % bound
    }

    /// Returns an index in `0..length`. Panics if `length` is 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("below a usize")
    }

    /// Returns a number in `min..=max`.
    pub fn between(&mut self, min: u64, max: u64) -> u64 {
        min + self.below(max - min + 1)
    }

    /// Returns true with a probability of `chance` / 1,000.
    pub fn per_mille(&mut self, chance: u64) -> bool {
        chance > 0 && self.below(1_000) < chance
    }

    /// Returns a duration in `min..=max`, with a resolution of 1 µs.
    pub fn duration(&mut self, min: Duration, max: Duration) -> Duration {
        if self.has_min_delays {
            return min;
        }
        let micros = |time: Duration| u64::try_from(time.as_micros()).expect("no more than hours");
        Duration::from_micros(self.between(micros(min), micros(max).max(micros(min))))
    }

    /// Returns one of `values`. Panics if there are none.
    pub fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.index(values.len())]
    }
}
