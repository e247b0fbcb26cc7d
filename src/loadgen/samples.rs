//! Samples of single operations, for `samples.csv`. Their number is bounded: in long runs, each sample stands for
//! several operations.

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ending {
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

impl Ending {
    /// The name in files.
    pub fn name(self) -> &'static str {
        match self {
            Ending::Found => "found",
            Ending::Absent => "absent",
            Ending::Written => "written",
            Ending::Failed => "failed",
            Ending::Unknown => "unknown",
        }
    }

    /// Whether the operation succeeded.
    pub fn is_success(self) -> bool {
        !matches!(self, Ending::Failed | Ending::Unknown)
    }
}

/// One operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Sample {
    /// When the operation was due, in microseconds since the measurement began.
    pub at_us: i64,
    /// Time from then to the response, in microseconds.
    pub latency_us: u32,
    /// `get`, `put`, `delete`, `insert` or `read-modify-write`.
    pub operation: &'static str,
    /// How the operation ended.
    pub ending: Ending,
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
    ordinary: Thinned,
    unusual: Thinned,
}

/// Every n-th sample of a sequence. When there is no room left, n doubles.
#[derive(Clone, Debug)]
struct Thinned {
    /// Most samples to keep.
    room: usize,
    every: u64,
    /// Length of the sequence so far.
    seen: u64,
    kept: Vec<Sample>,
}

impl Samples {
    /// Keeps at most `room` samples of ordinary operations, and as many of the others. 0 keeps none.
    pub fn with_room(room: usize) -> Samples {
        Samples { ordinary: Thinned::with_room(room), unusual: Thinned::with_room(room) }
    }

    /// Adds one operation.
    pub fn add(&mut self, sample: Sample) {
        match sample.ending {
            Ending::Found | Ending::Written => self.ordinary.add(sample),
            Ending::Absent | Ending::Failed | Ending::Unknown => self.unusual.add(sample),
        }
    }

    /// Adds the samples of another thread.
    pub fn merge(&mut self, other: &Samples) {
        self.ordinary.merge(&other.ordinary);
        self.unusual.merge(&other.unusual);
    }

    /// All samples with their weights, sorted by time.
    pub fn into_vec(self) -> Vec<Sample> {
        let mut all: Vec<Sample> = self.ordinary.weighted().chain(self.unusual.weighted()).collect();
        all.sort_by_key(|sample| sample.at_us);
        all
    }
}

impl Default for Thinned {
    fn default() -> Thinned {
        Thinned::with_room(0)
    }
}

impl Thinned {
    fn with_room(room: usize) -> Thinned {
        Thinned { room, every: 1, seen: 0, kept: vec![] }
    }

    fn add(&mut self, sample: Sample) {
        if self.room == 0 {
            return;
        }
        if self.seen.is_multiple_of(self.every) {
            if self.kept.len() == self.room {
                self.thin();
            }
            if self.seen.is_multiple_of(self.every) {
                self.kept.push(sample);
            }
        }
        self.seen += 1;
    }

    /// Drops every second sample.
    fn thin(&mut self) {
        let mut at = 0;
        self.kept.retain(|_| {
            at += 1;
            at % 2 == 1
        });
        self.every *= 2;
    }

    fn merge(&mut self, other: &Thinned) {
        let mut other = other.clone();
        while self.every < other.every {
            self.thin();
        }
        while other.every < self.every {
            other.thin();
        }
        self.seen += other.seen;
        self.room += other.room;
        self.kept.append(&mut other.kept);
    }

    fn weighted(self) -> impl Iterator<Item = Sample> {
        let every = u32::try_from(self.every).unwrap_or(u32::MAX);
        self.kept.into_iter().map(move |sample| Sample { weight: sample.weight.saturating_mul(every), ..sample })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at_us: i64, ending: Ending) -> Sample {
        Sample { at_us, latency_us: 1, operation: "get", ending, is_stale: false, delay_ms: None, weight: 1 }
    }

    #[test]
    fn samples_stand_for_all_operations_and_rare_failures_are_kept() {
        let mut samples = Samples::with_room(100);
        for at in 0..10_000 {
            samples.add(sample(at, if at % 1_000 == 7 { Ending::Failed } else { Ending::Found }));
        }
        let all = samples.into_vec();
        let weight = |is_it: fn(&Sample) -> bool| -> u32 {
            all.iter().filter(|sample| is_it(sample)).map(|sample| sample.weight).sum()
        };
        assert!(all.len() <= 110, "{}", all.len());
        assert_eq!(weight(|sample| sample.ending == Ending::Failed), 10);
        let found = weight(|sample| sample.ending == Ending::Found);
        assert!((9_990..=10_240).contains(&found), "{found}");
        assert!(all.is_sorted_by_key(|sample| sample.at_us));
    }

    #[test]
    fn samples_of_two_threads_have_one_weight() {
        let (mut few, mut many) = (Samples::with_room(100), Samples::with_room(100));
        (0..80).for_each(|at| few.add(sample(at, Ending::Written)));
        (0..400).for_each(|at| many.add(sample(at, Ending::Written)));
        few.merge(&many);
        let all = few.into_vec();
        assert!(all.iter().all(|sample| sample.weight == 4), "{:?}", all[0]);
        assert_eq!(all.iter().map(|sample| sample.weight).sum::<u32>(), 480);
    }

    #[test]
    fn without_room_nothing_is_kept() {
        let mut samples = Samples::default();
        samples.add(sample(1, Ending::Failed));
        assert!(samples.into_vec().is_empty());
    }
}
