//! The random decisions of one run: from a seed, or from the bytes of a fuzzer.

use std::time::Duration;

use sloop_store::sim_disk::Rng;

/// A random generator that repeats its numbers.
#[derive(Clone, Debug)]
pub struct Random {
    /// Decisions that a fuzzer has made. They are used first.
    script: std::vec::IntoIter<u8>,
    rng: Rng,
    /// Every duration is the shortest possible.
    is_fastest: bool,
}

impl Random {
    /// Decides by a seed.
    pub fn new(seed: u64) -> Random {
        Random { script: Vec::new().into_iter(), rng: Rng::new(seed), is_fastest: false }
    }

    /// Decides by a seed, except for durations: those are always the shortest possible.
    #[cfg(test)]
    pub fn fastest(seed: u64) -> Random {
        Random { is_fastest: true, ..Random::new(seed) }
    }

    /// Decides by these bytes. When they are used up, the hash of the bytes is the seed.
    pub fn scripted(bytes: &[u8]) -> Random {
        let (script, rng) = (Vec::from(bytes), Rng::new(seahash::hash(bytes)));
        Random { script: script.into_iter(), rng, is_fastest: false }
    }

    /// 64 random bits.
    pub fn bits(&mut self) -> u64 {
        self.rng.bits()
    }

    /// The generator, for the simulated disk.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// A number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        let Some(first) = self.script.next() else {
            return self.rng.bits() % bound;
        };
        let mut drawn = u64::from(first);
        if 256 < bound {
            let more: Vec<u8> = self.script.by_ref().take(3).collect();
            drawn = more.into_iter().fold(drawn, |drawn, byte| drawn << 8 | u64::from(byte));
        }
        drawn % bound
    }

    /// An index below `length`, which must not be 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("below a usize")
    }

    /// A number from `least` to `most`, both included.
    pub fn between(&mut self, least: u64, most: u64) -> u64 {
        least + self.below(most - least + 1)
    }

    /// True with this probability, in thousandths.
    pub fn per_mille(&mut self, of_thousand: u64) -> bool {
        0 < of_thousand && self.below(1_000) < of_thousand
    }

    /// A duration from `least` to `most`.
    pub fn time(&mut self, least: Duration, most: Duration) -> Duration {
        if self.is_fastest {
            return least;
        }
        let micros = |time: Duration| u64::try_from(time.as_micros()).expect("no more than hours");
        Duration::from_micros(self.between(micros(least), micros(most).max(micros(least))))
    }

    /// One of these values.
    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.index(of.len())]
    }
}
