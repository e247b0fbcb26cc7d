//! Samples of individual operations, for `samples.csv`. Memory is bounded by downsampling, so in a long run each sample
//! represents several operations.

/// The result of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpResult {
    /// A read found a value.
    Found,
    /// A read found no value.
    Absent,
    /// A write was acknowledged.
    Written,
    /// The operation failed, and nothing was written.
    Failed,
    /// A write failed, but may have taken effect.
    Unknown,
}

impl OpResult {
    /// Returns the name used in CSV files.
    pub fn name(self) -> &'static str {
        match self {
            OpResult::Found => "found",
            OpResult::Absent => "absent",
            OpResult::Written => "written",
            OpResult::Failed => "failed",
            OpResult::Unknown => "unknown",
        }
    }

    /// Returns whether the operation succeeded.
    pub fn is_success(self) -> bool {
        !matches!(self, OpResult::Failed | OpResult::Unknown)
    }
}

/// A measurement of one operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// When the operation was due, in microseconds since the start of the measurement.
    pub start_us: i64,
    /// The time from then until the response, in microseconds.
    pub latency_us: u32,
    /// `get`, `put`, `delete`, `insert` or `read-modify-write`.
    pub operation: &'static str,
    /// The result of the operation.
    pub result: OpResult,
    /// Whether a read missed a write that was acknowledged before the read started.
    pub is_stale: bool,
    /// The staleness bound that a read's reply reported, in milliseconds, or `u32::MAX` if it had none. `None` if the
    /// bound was not recorded.
    pub staleness_ms: Option<u32>,
    /// For a read that follows a write: milliseconds between the acknowledgement and the read.
    pub delay_ms: Option<u16>,
    /// The number of operations that the sample represents.
    pub weight: u32,
}

impl Sample {
    /// Creates a sample of a single operation that is not stale and has no read-after-write delay.
    pub fn new(start_us: i64, latency_us: u32, operation: &'static str, result: OpResult) -> Sample {
        Sample {
            start_us,
            latency_us,
            operation,
            result,
            is_stale: false,
            staleness_ms: None,
            delay_ms: None,
            weight: 1,
        }
    }
}

/// The samples of a run. Failures and misses are rare, so they are downsampled separately.
#[derive(Clone, Debug)]
pub struct Samples {
    common: Downsampler,
    rare: Downsampler,
}

/// Retains every `stride`-th sample, and doubles the stride whenever the capacity is reached.
#[derive(Clone, Debug)]
struct Downsampler {
    capacity: usize,
    stride: u64,
    /// Number of samples offered so far.
    offered_count: u64,
    samples: Vec<Sample>,
}

impl Samples {
    /// Creates a collection that retains at most `capacity` common and `capacity` rare samples.
    pub fn with_capacity(capacity: usize) -> Samples {
        let empty = Downsampler { capacity, stride: 1, offered_count: 0, samples: vec![] };
        Samples { common: empty.clone(), rare: empty }
    }

    /// Adds one operation.
    pub fn add(&mut self, sample: Sample) {
        match sample.result {
            OpResult::Found | OpResult::Written => self.common.add(sample),
            OpResult::Absent | OpResult::Failed | OpResult::Unknown => self.rare.add(sample),
        }
    }

    /// Adds the samples of another thread.
    pub fn merge(&mut self, other: &Samples) {
        self.common.merge(&other.common);
        self.rare.merge(&other.rare);
    }

    /// Returns all samples with their weights, sorted by start time.
    pub fn into_vec(self) -> Vec<Sample> {
        let mut all: Vec<Sample> = self.common.weighted().chain(self.rare.weighted()).collect();
        all.sort_by_key(|sample| sample.start_us);
        all
    }
}

impl Downsampler {
    fn add(&mut self, sample: Sample) {
        if self.capacity == 0 {
            return;
        }
        if self.offered_count.is_multiple_of(self.stride) {
            if self.samples.len() == self.capacity {
                self.halve();
            }
            if self.offered_count.is_multiple_of(self.stride) {
                self.samples.push(sample);
            }
        }
        self.offered_count += 1;
    }

    /// Drops every second sample.
    fn halve(&mut self) {
        self.samples = self.samples.iter().copied().step_by(2).collect();
        self.stride *= 2;
    }

    fn merge(&mut self, other: &Downsampler) {
        let mut other = other.clone();
        while self.stride < other.stride {
            self.halve();
        }
        while other.stride < self.stride {
            other.halve();
        }
        self.offered_count += other.offered_count;
        self.capacity += other.capacity;
        self.samples.append(&mut other.samples);
    }

    fn weighted(self) -> impl Iterator<Item = Sample> {
        let stride = u32::try_from(self.stride).unwrap_or(u32::MAX);
        self.samples.into_iter().map(move |sample| Sample { weight: sample.weight.saturating_mul(stride), ..sample })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(start_us: i64, result: OpResult) -> Sample {
        Sample::new(start_us, 1, "get", result)
    }

    #[test]
    fn downsampling_preserves_weights_and_rare_failures() {
        let mut samples = Samples::with_capacity(100);
        for i in 0..10_000 {
            samples.add(sample(i, if i % 1_000 == 7 { OpResult::Failed } else { OpResult::Found }));
        }
        let all = samples.into_vec();
        let weight = |predicate: fn(&Sample) -> bool| -> u32 {
            all.iter().filter(|sample| predicate(sample)).map(|sample| sample.weight).sum()
        };
        assert!(all.len() <= 110, "{}", all.len());
        assert_eq!(weight(|sample| sample.result == OpResult::Failed), 10);
        let found = weight(|sample| sample.result == OpResult::Found);
        assert!((9_990..=10_240).contains(&found), "{found}");
        assert!(all.is_sorted_by_key(|sample| sample.start_us));
    }

    #[test]
    fn merged_samples_have_equal_weights() {
        let mut few = Samples::with_capacity(100);
        let mut many = Samples::with_capacity(100);
        for i in 0..80 {
            few.add(sample(i, OpResult::Written));
        }
        for i in 0..400 {
            many.add(sample(i, OpResult::Written));
        }
        few.merge(&many);
        let all = few.into_vec();
        assert!(all.iter().all(|sample| sample.weight == 4), "{:?}", all[0]);
        assert_eq!(all.iter().map(|sample| sample.weight).sum::<u32>(), 480);
    }

    #[test]
    fn zero_capacity_stores_nothing() {
        let mut samples = Samples::with_capacity(0);
        samples.add(sample(1, OpResult::Failed));
        assert!(samples.into_vec().is_empty());
    }
}
