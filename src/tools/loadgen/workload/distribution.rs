//! Key distributions, which follow YCSB (Cooper et al., SoCC 2010).

use super::rng::Rng;

/// How keys are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Distribution {
    /// All keys are chosen equally often.
    Uniform,
    /// A few hot keys, scattered over the key space, are chosen very often (scrambled Zipfian).
    Zipfian,
    /// The newest keys are chosen most often.
    Latest,
    /// Keys are chosen uniformly from a sliding window of the newest keys, whose size is the initial number of keys.
    Recent,
}

impl Distribution {
    /// All distributions with their names.
    pub const NAMES: [(&str, Distribution); 4] = [
        ("uniform", Distribution::Uniform),
        ("zipfian", Distribution::Zipfian),
        ("latest", Distribution::Latest),
        ("recent", Distribution::Recent),
    ];

    /// Looks up a distribution by name.
    pub fn named(name: &str) -> Option<Distribution> {
        Distribution::NAMES.iter().find(|(known, _)| *known == name).map(|&(_, distribution)| distribution)
    }

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        Distribution::NAMES.iter().find(|(_, known)| *known == self).expect("every distribution has a name").0
    }
}

/// The exponent of all Zipf distributions.
const THETA: f64 = 0.99;

/// Number of items from which YCSB draws ranks for scrambled keys. Because it is fixed, the normalising sum zeta (1 +
/// 1/2^θ + 1/3^θ and so on) is a constant.
const SCRAMBLED_ITEMS: u64 = 10_000_000_000;
const SCRAMBLED_ZETA: f64 = 26.469_028_201_783_02;

/// Draws key numbers from a distribution, over a key space that may grow.
#[derive(Clone, Debug)]
pub enum KeyGenerator {
    /// See [`Distribution::Uniform`].
    Uniform,
    /// See [`Distribution::Zipfian`]: hashed ranks.
    Scrambled(Zipfian),
    /// See [`Distribution::Latest`]: ranks counted back from the newest key.
    Latest(Zipfian),
    /// See [`Distribution::Recent`]: the size of the window.
    Recent(u64),
}

impl KeyGenerator {
    /// Creates a generator for at least one key. [`Distribution::Latest`] takes about 20 ms per million keys.
    pub fn new(distribution: Distribution, keys: u64) -> KeyGenerator {
        match distribution {
            Distribution::Uniform => KeyGenerator::Uniform,
            Distribution::Zipfian => KeyGenerator::Scrambled(Zipfian::with_zeta(SCRAMBLED_ITEMS, SCRAMBLED_ZETA)),
            Distribution::Latest => KeyGenerator::Latest(Zipfian::new(keys)),
            Distribution::Recent => KeyGenerator::Recent(keys),
        }
    }

    /// Draws a number below `keys`, which must be at least 1 and must never decrease between calls.
    pub fn next_key(&mut self, keys: u64, rng: &mut Rng) -> u64 {
        match self {
            KeyGenerator::Uniform => rng.below(keys),
            KeyGenerator::Scrambled(ranks) => scramble(ranks.rank(rng)) % keys,
            KeyGenerator::Latest(ages) => {
                ages.grow(keys);
                keys - 1 - ages.rank(rng)
            }
            KeyGenerator::Recent(window) => keys - 1 - rng.below(*window),
        }
    }
}

/// A Zipf distribution: the probability of rank r is proportional to 1 / (r + 1)^θ. The method is from Gray et al.,
/// "Quickly generating billion-record synthetic databases" (SIGMOD 1994). It needs no table, only zeta, the sum of all
/// weights.
#[derive(Clone, Debug)]
pub struct Zipfian {
    items: u64,
    zeta: f64,
    eta: f64,
}

impl Zipfian {
    /// Creates a distribution over the ranks `0..items`. `items` must be at least 1.
    pub fn new(items: u64) -> Zipfian {
        Zipfian::with_zeta(items, zeta(0, items, 0.0))
    }

    fn with_zeta(items: u64, zeta: f64) -> Zipfian {
        let eta = (1.0 - (2.0 / items as f64).powf(1.0 - THETA)) / (1.0 - zeta_of_two() / zeta);
        Zipfian { items, zeta, eta }
    }

    /// Extends the distribution to more items.
    pub fn grow(&mut self, items: u64) {
        if self.items < items {
            *self = Zipfian::with_zeta(items, zeta(self.items, items, self.zeta));
        }
    }

    /// Draws a rank.
    pub fn rank(&self, rng: &mut Rng) -> u64 {
        let unit = rng.next_f64();
        let weight = unit * self.zeta;
        if weight < 1.0 {
            return 0;
        }
        if weight < zeta_of_two() {
            return 1.min(self.items - 1);
        }
        let rank = self.items as f64 * (self.eta * unit - self.eta + 1.0).powf(1.0 / (1.0 - THETA));
        (rank as u64).min(self.items - 1)
    }
}

fn zeta_of_two() -> f64 {
    1.0 + 0.5f64.powf(THETA)
}

/// Returns the total weight of the ranks `0..to`, given the `sum` for the ranks `0..from`.
fn zeta(from: u64, to: u64, sum: f64) -> f64 {
    (from..to).fold(sum, |sum, rank| sum + 1.0 / ((rank + 1) as f64).powf(THETA))
}

/// Hashes a rank as YCSB does, with FNV-1a over its little-endian bytes.
fn scramble(rank: u64) -> u64 {
    let fnv = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    let hash = rank.to_le_bytes().into_iter().fold(0xcbf2_9ce4_8422_2325, fnv);
    hash.cast_signed().unsigned_abs()
}
