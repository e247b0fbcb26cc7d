//! Detects hot keys, which get the most requests, and the partitions that hold the most data.
//!
//! Each worker feeds a random sample of its client requests into a Space-Saving sketch (Metwally, Agrawal and El
//! Abbadi, "Efficient Computation of Frequent and Top-k Elements in Data Streams", 2005).

use std::time::Duration;

use sloop_replication::merkle::PartitionSummary;
use sloop_wire::ring::Partition;
use sloop_wire::types::{Instant, Key};

/// One request in this many is sampled, on average.
const SAMPLE_INTERVAL: u64 = 32;

/// Number of counters in a sketch. A key with more than 1/64 of a worker's samples is guaranteed a counter.
const COUNTERS: usize = 64;

/// Time span of one sketch. Reports combine the current sketch and the previous one.
const WINDOW: Duration = Duration::from_secs(30);

/// The hot keys and partition sizes of a worker or a node.
#[derive(Clone, Debug, Default)]
pub struct Hotspots {
    /// Estimated requests per second for all keys together, over the last 30 to 60 s.
    pub rate: f64,
    /// Estimated requests per second for the hottest keys, unsorted. If a key occurs more than once, its rate is the
    /// sum of its entries.
    pub keys: Vec<(Key, f64)>,
    /// The partitions that hold any data.
    pub partitions: Vec<(Partition, PartitionSummary)>,
}

/// Samples the requests of one worker to find its hot keys.
#[derive(Debug, Default)]
pub struct HotKeys {
    /// Requests until the next sample.
    requests_until_sample: u64,
    /// State of the xorshift generator that randomizes the gaps between samples, so that a periodic workload cannot
    /// hide a key.
    rng_state: u64,
    /// Index of the time window that `current` covers, counted from startup.
    window: u32,
    current: Sketch,
    previous: Sketch,
}

#[derive(Debug, Default)]
struct Sketch {
    samples: u32,
    counters: Vec<Counter>,
}

#[derive(Debug)]
struct Counter {
    key: Key,
    count: u32,
    /// The part of `count` that was inherited from evicted keys.
    error: u32,
}

impl HotKeys {
    /// Creates an empty sampler. `seed` is any random number.
    pub fn new(seed: u64) -> HotKeys {
        HotKeys { requests_until_sample: 1, rng_state: seed | 1, ..HotKeys::default() }
    }

    /// Counts a request for this key.
    #[inline]
    pub fn record(&mut self, now: Instant, key: &Key) {
        self.requests_until_sample -= 1;
        if self.requests_until_sample == 0 {
            self.sample(now, key);
        }
    }

    /// Returns the rates of the hottest keys. [`Hotspots::partitions`] is left empty.
    pub fn report(&mut self, now: Instant) -> Hotspots {
        self.advance(now);
        let covered = now.since(Instant(0) + WINDOW * self.window.saturating_sub(1)).max(Duration::from_secs(1));
        let rate = |samples: u32| f64::from(samples) * SAMPLE_INTERVAL as f64 / covered.as_secs_f64();
        // A key that was sampled only once is noise.
        let counters = self.current.counters.iter().chain(&self.previous.counters);
        let hot = counters.filter(|counter| counter.count - counter.error > 1);
        Hotspots {
            rate: rate(self.current.samples + self.previous.samples),
            keys: hot.map(|counter| (counter.key.clone(), rate(counter.count - counter.error))).collect(),
            partitions: Vec::new(),
        }
    }

    #[cold]
    fn sample(&mut self, now: Instant, key: &Key) {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        self.requests_until_sample = 1 + self.rng_state % (2 * SAMPLE_INTERVAL - 1);
        self.advance(now);
        self.current.add(key);
    }

    fn advance(&mut self, now: Instant) {
        let window = u32::try_from(now.since(Instant(0)).as_secs() / WINDOW.as_secs()).unwrap_or(u32::MAX);
        if window > self.window {
            let finished = std::mem::take(&mut self.current);
            self.previous = if window == self.window + 1 { finished } else { Sketch::default() };
            self.window = window;
        }
    }
}

impl Sketch {
    fn add(&mut self, key: &Key) {
        self.samples += 1;
        if let Some(counter) = self.counters.iter_mut().find(|counter| counter.key.ring_hash() == key.ring_hash()) {
            counter.count += 1;
        } else if self.counters.len() < COUNTERS {
            self.counters.push(Counter { key: key.clone(), count: 1, error: 0 });
        } else if let Some(coldest) = self.counters.iter_mut().min_by_key(|counter| counter.count) {
            *coldest = Counter { key: key.clone(), count: coldest.count + 1, error: coldest.count };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hot_key_is_detected_and_later_expires() {
        let (mut sample, hot) = (HotKeys::new(7), Key::new("hot").unwrap());
        let now = Instant(0) + Duration::from_secs(10);
        // The period of this workload divides the sampling interval.
        for n in 0..100_000 {
            sample.record(now, &if n % 8 == 3 { hot.clone() } else { Key::new(format!("cold {n}")).unwrap() });
        }
        let report = sample.report(now);
        assert!((9_500.0..10_500.0).contains(&report.rate), "{report:?}");
        assert!(matches!(&report.keys[..], [(key, 1_000.0..1_500.0)] if *key == hot), "{report:?}");

        assert_eq!(sample.report(now + WINDOW).keys.len(), 1);
        assert!(sample.report(now + 2 * WINDOW).keys.is_empty());
    }
}
