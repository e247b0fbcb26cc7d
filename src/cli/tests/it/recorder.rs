//! Runs clients whose operations are recorded during a test, and makes assertions about their history.

use std::fmt;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use sloop_client::Entry;
use sloop_harness::clients::{ClientGroup, HistoryRecorder, OpCounts};
use sloop_loadgen::samples::Sample;

use crate::harness::{TIMEOUT, eventually_within};
use crate::machine::runtime;
use crate::settings::{seed, setting};

/// A [`HistoryRecorder`] with a blocking interface that panics on errors.
pub(crate) struct Recorder(HistoryRecorder);

impl Recorder {
    pub(crate) fn new() -> Recorder {
        let mut recorder = HistoryRecorder::new(seed());
        recorder.samples = Some(vec![]);
        Recorder(recorder)
    }

    /// Writes `keys` keys that are only read afterwards, with values of `bytes` bytes.
    pub(crate) fn preload(&mut self, nodes: &[SocketAddr], keys: u64, bytes: u64) {
        runtime().block_on(self.0.preload(nodes, keys, usize::try_from(bytes).unwrap())).unwrap();
        self.assert_no_failures();
    }

    /// Starts clients that read, write and delete a few hot keys, and fail over between these nodes.
    pub(crate) fn start_clients(&mut self, nodes: &[SocketAddr]) -> ClientGroup {
        let clients = u32::try_from(setting("SLOOP_TEST_CLIENTS", 3)).unwrap();
        self.0.start_hot_keys(nodes, clients).unwrap()
    }

    /// Collects the operations of running clients until their counts satisfy `condition`.
    pub(crate) fn wait_until(
        &mut self,
        clients: &ClientGroup,
        description: &str,
        condition: impl Fn(&OpCounts) -> bool,
    ) {
        eventually_within(3 * TIMEOUT, description, || {
            self.0.collect().unwrap();
            assert!(!clients.is_done(), "all clients have stopped: {:?}", self.counts());
            condition(self.counts())
        });
    }

    /// Stops clients, and collects their operations.
    pub(crate) fn stop(&mut self, clients: ClientGroup) {
        self.0.stop(clients).unwrap();
    }

    /// Asserts that every request so far has succeeded, if necessary after retries.
    pub(crate) fn assert_no_failures(&self) {
        let counts = self.counts();
        assert_eq!(counts.failed + counts.unknown, 0, "seed {}: {counts:?}", seed());
    }

    /// Reads all keys through each of these nodes, and checks the history.
    ///
    /// The cluster must have converged: every acknowledged write must be visible, even if only fallbacks stored it.
    pub(crate) fn verify(mut self, nodes: &[SocketAddr]) {
        runtime().block_on(self.0.read_all(nodes)).unwrap_or_else(|error| panic!("seed {}: {error}", seed()));
        self.0.collect().unwrap();
        let violations = self.check();
        for violation in &violations {
            println!("{violation}");
            for operation in &violation.operations {
                println!("  {operation}");
            }
        }
        assert!(violations.is_empty(), "seed {}: {}, {} violations", seed(), violations[0], violations.len());
        assert!(self.counts().invalid_responses.is_empty(), "seed {}: {:?}", seed(), self.counts());
        println!("no violations: {:?}", self.counts());
    }

    /// Returns the samples of all requests, with the labels of their workers.
    pub(crate) fn samples(&self) -> &[(u16, Sample)] {
        self.0.samples.as_ref().expect("samples are enabled")
    }

    /// Summarizes the latencies of the requests whose label and sample pass `filter`, including failed requests.
    pub(crate) fn latencies(&self, filter: impl Fn(u16, &Sample) -> bool) -> Latencies {
        let samples = self.samples().iter().filter(|(label, sample)| filter(*label, sample));
        Latencies::new(samples.map(|(_, sample)| Duration::from_micros(sample.latency_us.into())).collect())
    }
}

impl Deref for Recorder {
    type Target = HistoryRecorder;

    fn deref(&self) -> &HistoryRecorder {
        &self.0
    }
}

impl DerefMut for Recorder {
    fn deref_mut(&mut self) -> &mut HistoryRecorder {
        &mut self.0
    }
}

/// Exact percentiles of some latencies.
pub(crate) struct Latencies {
    count: usize,
    p50: Duration,
    pub(crate) p99: Duration,
    pub(crate) max: Duration,
}

impl Latencies {
    pub(crate) fn new(mut latencies: Vec<Duration>) -> Latencies {
        latencies.sort_unstable();
        let count = latencies.len();
        let max = *latencies.last().expect("there is at least one sample");
        Latencies { count, p50: latencies[count / 2], p99: latencies[count * 99 / 100], max }
    }
}

impl fmt::Display for Latencies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Latencies { count, p50, p99, max } = self;
        write!(f, "{count} samples, p50 {p50:.1?}, p99 {p99:.1?}, max {max:.1?}")
    }
}

/// Returns the values of all siblings as text.
pub(crate) fn values(entry: &Entry) -> Vec<String> {
    entry.siblings().iter().map(|sibling| String::from_utf8_lossy(sibling.value.as_bytes()).into_owned()).collect()
}
