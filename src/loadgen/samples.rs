//! Samples of single operations, for `samples.csv`. Their number is bounded: in long runs, each sample stands for
//! several operations.

/// How an operation ended.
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
    /// A write failed, and may have been done.
    Unknown,
}

impl OpResult {
    /// The name in files.
    pub fn name(self) -> &'static str {
        match self {
            OpResult::Found => "found",
            OpResult::Absent => "absent",
            OpResult::Written => "written",
            OpResult::Failed => "failed",
            OpResult::Unknown => "unknown",
        }
    }

    /// Whether the operation succeeded.
    pub fn is_success(self) -> bool {
        !matches!(self, OpResult::Failed | OpResult::Unknown)
    }
}

/// One operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// When the operation was due, in microseconds since the measurement began.
    pub start_us: i64,
    /// Time from then to the response, in microseconds.
    pub latency_us: u32,
    /// `get`, `put`, `delete`, `insert` or `read-modify-write`.
    pub operation: &'static str,
    /// How the operation ended.
    pub result: OpResult,
    /// Whether the read missed a write that had been acknowledged before the read began.
    pub is_stale: bool,
    /// For a read that follows a write: milliseconds between the acknowledgement and the read.
    pub delay_ms: Option<u16>,
    /// How many operations the sample stands for.
    pub weight: u32,
}

/// The samples of a run. Operations that failed or found nothing are rare, so they have their own room.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    common: Downsampler,
    rare: Downsampler,
}

/// Every n-th sample of a sequence. When there is no room left, n doubles.
#[derive(Clone, Debug)]
struct Downsampler {
    /// Most samples to keep.
    capacity: usize,
    stride: u64,
    /// Length of the sequence so far.
    seen: u64,
    samples: Vec<Sample>,
}

impl Samples {
    /// Keeps at most `room` samples of ordinary operations, and as many of the others. 0 keeps none.
    pub fn with_capacity(room: usize) -> Samples {
        Samples { common: Downsampler::with_capacity(room), rare: Downsampler::with_capacity(room) }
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

    /// All samples with their weights, sorted by time.
    pub fn into_vec(self) -> Vec<Sample> {
        let mut all: Vec<Sample> = self.common.weighted().chain(self.rare.weighted()).collect();
        all.sort_by_key(|sample| sample.start_us);
        all
    }
}

impl Default for Downsampler {
    fn default() -> Downsampler {
        Downsampler::with_capacity(0)
    }
}

impl Downsampler {
    fn with_capacity(room: usize) -> Downsampler {
        Downsampler { capacity: room, stride: 1, seen: 0, samples: vec![] }
    }

    fn add(&mut self, sample: Sample) {
        if self.capacity == 0 {
            return;
        }
        if self.seen.is_multiple_of(self.stride) {
            if self.samples.len() == self.capacity {
                self.halve();
            }
            if self.seen.is_multiple_of(self.stride) {
                self.samples.push(sample);
            }
        }
        self.seen += 1;
    }

    /// Drops every second sample.
    fn halve(&mut self) {
        let mut at = 0;
        self.samples.retain(|_| {
            at += 1;
            at % 2 == 1
        });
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
        self.seen += other.seen;
        self.capacity += other.capacity;
        self.samples.append(&mut other.samples);
    }

    fn weighted(self) -> impl Iterator<Item = Sample> {
        let every = u32::try_from(self.stride).unwrap_or(u32::MAX);
        self.samples.into_iter().map(move |sample| Sample { weight: sample.weight.saturating_mul(every), ..sample })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at_us: i64, ending: OpResult) -> Sample {
        Sample {
            start_us: at_us,
            latency_us: 1,
            operation: "get",
            result: ending,
            is_stale: false,
            delay_ms: None,
            weight: 1,
        }
    }

    #[test]
    fn downsampling_preserves_weights_and_rare_failures() {
        let mut samples = Samples::with_capacity(100);
        for at in 0..10_000 {
            samples.add(sample(at, if at % 1_000 == 7 { OpResult::Failed } else { OpResult::Found }));
        }
        let all = samples.into_vec();
        let weight = |is_it: fn(&Sample) -> bool| -> u32 {
            all.iter().filter(|sample| is_it(sample)).map(|sample| sample.weight).sum()
        };
        assert!(all.len() <= 110, "{}", all.len());
        assert_eq!(weight(|sample| sample.result == OpResult::Failed), 10);
        let found = weight(|sample| sample.result == OpResult::Found);
        assert!((9_990..=10_240).contains(&found), "{found}");
        assert!(all.is_sorted_by_key(|sample| sample.start_us));
    }

    #[test]
    fn merged_samples_have_equal_weights() {
        let (mut few, mut many) = (Samples::with_capacity(100), Samples::with_capacity(100));
        (0..80).for_each(|at| few.add(sample(at, OpResult::Written)));
        (0..400).for_each(|at| many.add(sample(at, OpResult::Written)));
        few.merge(&many);
        let all = few.into_vec();
        assert!(all.iter().all(|sample| sample.weight == 4), "{:?}", all[0]);
        assert_eq!(all.iter().map(|sample| sample.weight).sum::<u32>(), 480);
    }

    #[test]
    fn zero_capacity_stores_nothing() {
        let mut samples = Samples::default();
        samples.add(sample(1, OpResult::Failed));
        assert!(samples.into_vec().is_empty());
    }
}
