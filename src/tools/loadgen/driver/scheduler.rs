//! Decides when the connections of one thread start operations, and records the results.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::{Limit, LoadConfig};
use crate::codec::RequestError;
use crate::samples::{OpResult, Sample, Samples};
use crate::stats::RunStats;
use crate::workload::{Completion, OpGenerator, OpKind, Operation};

/// How long to wait for outstanding responses after the measurement ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for outstanding responses after an early stop.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A preload gives up if no operation succeeds for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a preload pauses after a retryable error.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

static TIMED_OUT: LazyLock<RequestError> =
    LazyLock::new(|| RequestError::permanent("timeout", "no response before the deadline"));

#[derive(Clone, Copy, Debug)]
pub(super) enum LoopMode {
    /// Each response triggers the next request, which measures the maximum throughput of the server.
    Closed,
    /// Operations start on schedule however slow the server is, and latency is measured from the scheduled time. A
    /// stall therefore counts against every operation that it delays (no coordinated omission).
    Open(Schedule),
}

/// Start times of operations, at a constant rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    start: Instant,
    /// Nanoseconds between two operations of this thread.
    interval_ns: f64,
    /// Nanoseconds from `start` to the first operation.
    offset_ns: f64,
    /// See [`LoadConfig::burst`].
    burst: u64,
    /// Number of operations issued so far.
    issued: u64,
}

impl Schedule {
    /// Creates the schedule of one thread. The threads are interleaved, and together start `rate` operations per
    /// second.
    pub(super) fn new(start: Instant, rate: f64, burst: u16, thread: usize, threads: usize) -> Schedule {
        let interval = 1e9 / rate;
        Schedule {
            start,
            interval_ns: interval * threads as f64,
            offset_ns: interval * thread as f64,
            burst: burst.into(),
            issued: 0,
        }
    }

    /// Returns when the next operation is due.
    fn due(&self) -> Instant {
        let first_of_burst = self.issued - self.issued % self.burst;
        self.start + Duration::from_nanos((self.offset_ns + first_of_burst as f64 * self.interval_ns) as u64)
    }

    /// Returns the number of operations that are due before `end` but have not been issued.
    fn remaining_before(&self, end: Instant) -> u64 {
        let span = end.saturating_duration_since(self.start).as_nanos() as f64;
        let due = ((span - self.offset_ns) / self.interval_ns).ceil().max(0.0) as u64;
        due.saturating_sub(self.issued)
    }
}

#[derive(Debug)]
pub(super) struct Scheduler {
    pub(super) generator: OpGenerator,
    pub(super) stats: RunStats,
    /// Number of completed operations, including failures and the warm-up.
    pub(super) completed: u64,
    mode: LoopMode,
    /// See [`LoadConfig::deadline`].
    deadline: Option<Duration>,
    /// The end of the warm-up. Only operations that start from then on are counted.
    measured_from: Instant,
    /// No operation is scheduled at or after this time.
    end: Option<Instant>,
    /// Number of measured operations that may still start.
    remaining: u64,
    in_flight: usize,
    paused_until: Instant,
    /// When the last operation succeeded.
    last_success: Instant,
    /// When the scheduler stopped starting operations.
    draining_since: Option<Instant>,
    stopped: bool,
}

impl Scheduler {
    /// Creates a scheduler that stays idle until [`Scheduler::start`].
    pub(super) fn new(generator: OpGenerator, now: Instant) -> Scheduler {
        Scheduler {
            generator,
            stats: RunStats::default(),
            completed: 0,
            mode: LoopMode::Closed,
            deadline: None,
            measured_from: now,
            end: None,
            remaining: 0,
            in_flight: 0,
            paused_until: now,
            last_success: now,
            draining_since: None,
            stopped: false,
        }
    }

    /// Starts the warm-up now.
    pub(super) fn start(&mut self, mode: LoopMode, now: Instant, config: &LoadConfig, limit: Limit) {
        self.mode = mode;
        self.last_success = now;
        self.deadline = config.deadline;
        self.stats.samples = Samples::with_capacity(config.samples);
        self.measured_from = now + config.warmup;
        self.remaining = u64::MAX;
        match limit {
            Limit::Time(time) => self.end = Some(self.measured_from + time),
            Limit::Operations(count) => self.remaining = count,
            Limit::Exhaustion => {}
        }
    }

    /// Returns the next operation that is due, with its start time. In an open loop, that is the scheduled time.
    pub(super) fn next(&mut self, now: Instant) -> Option<(Operation, Instant)> {
        loop {
            let (operation, start) = self.take(now)?;
            self.in_flight += 1;
            if !self.should_shed(start, now) {
                return Some((operation, start));
            }
            self.on_failure(operation, start, now, &TIMED_OUT);
        }
    }

    fn take(&mut self, now: Instant) -> Option<(Operation, Instant)> {
        if self.stopped || now < self.paused_until || self.remaining == 0 {
            return None;
        }
        let start = match &self.mode {
            LoopMode::Closed => now,
            LoopMode::Open(schedule) => schedule.due(),
        };
        if start > now || self.end.is_some_and(|end| start >= end || now >= end + DRAIN_TIMEOUT) {
            return None;
        }
        let operation = self.generator.next_operation()?;
        self.remaining -= u64::from(start >= self.measured_from);
        if let LoopMode::Open(schedule) = &mut self.mode {
            schedule.issued += 1;
        }
        Some((operation, start))
    }

    fn has_timed_out(&self, start: Instant, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now.saturating_duration_since(start) > deadline)
    }

    /// Returns whether to shed an operation, because it has spent half of its timeout waiting for a connection. Without
    /// load shedding, an overloaded server would receive only requests that are about to time out.
    fn should_shed(&self, start: Instant, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| now.saturating_duration_since(start) > deadline / 2)
    }

    /// Returns when the next operation is due, or `None` in a closed loop or after a stop.
    pub(super) fn due(&self) -> Option<Instant> {
        match &self.mode {
            LoopMode::Open(schedule) if !self.stopped => Some(schedule.due()),
            _ => None,
        }
    }

    /// Returns whether the next operation belongs to the same burst as the last.
    pub(super) fn is_in_burst(&self) -> bool {
        matches!(&self.mode, LoopMode::Open(schedule) if !schedule.issued.is_multiple_of(schedule.burst))
    }

    pub(super) fn is_open_loop(&self) -> bool {
        matches!(self.mode, LoopMode::Open(_))
    }

    /// Counts a successful read as a hit or a miss.
    pub(super) fn record_read(&mut self, start: Instant, hit: bool) {
        if start < self.measured_from {
            return;
        }
        if hit {
            self.stats.hits += 1;
        } else {
            self.stats.misses += 1;
        }
    }

    pub(super) fn on_success(&mut self, operation: Operation, start: Instant, now: Instant, is_found: bool) {
        if self.has_timed_out(start, now) {
            return self.on_failure(operation, start, now, &TIMED_OUT);
        }
        self.complete(operation, Completion::Done);
        self.last_success = now;
        if start >= self.measured_from {
            self.stats.record_success(operation.kind, now.saturating_duration_since(start));
            let result = match operation.kind {
                OpKind::Get if is_found => OpResult::Found,
                OpKind::Get => OpResult::Absent,
                _ => OpResult::Written,
            };
            self.record_sample(operation, start, now, result);
        }
    }

    fn record_sample(&mut self, operation: Operation, start: Instant, now: Instant, result: OpResult) {
        let start_us =
            i64::try_from(start.saturating_duration_since(self.measured_from).as_micros()).unwrap_or(i64::MAX);
        let latency_us = u32::try_from(now.saturating_duration_since(start).as_micros()).unwrap_or(u32::MAX);
        self.stats.samples.add(Sample::new(start_us, latency_us, operation.kind.name(), result));
    }

    /// Counts a failed operation, unless it belongs to a preload that will retry it.
    pub(super) fn on_failure(&mut self, operation: Operation, start: Instant, now: Instant, error: &RequestError) {
        let is_retried = self.generator.is_preload() && error.is_retryable;
        self.complete(operation, if is_retried { Completion::Retry } else { Completion::Done });
        if is_retried {
            self.paused_until = now + RETRY_PAUSE;
        } else if start >= self.measured_from {
            self.stats.errors.add(error.kind, 1, &error.message);
            self.record_sample(operation, start, now, OpResult::Failed);
        }
    }

    fn complete(&mut self, operation: Operation, completion: Completion) {
        self.generator.complete(operation, completion);
        self.in_flight -= 1;
        self.completed += 1;
    }

    /// Stops starting new operations.
    pub(super) fn stop(&mut self, now: Instant) {
        self.stopped = true;
        self.draining_since.get_or_insert(now);
    }

    /// Returns whether the run is over: all operations have completed, or the drain timeout has expired.
    pub(super) fn is_finished(&mut self, now: Instant) -> bool {
        if self.generator.is_preload() && now >= self.last_success + STALL_TIMEOUT {
            self.stop(now);
        }
        if self.draining_since.is_none() && self.is_exhausted(now) {
            self.draining_since = Some(now);
        }
        let Some(draining_since) = self.draining_since else {
            return self.end.is_some_and(|end| now >= end + DRAIN_TIMEOUT);
        };
        let drain = if self.stopped { STOP_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
        self.in_flight == 0 || now >= draining_since + drain
    }

    fn is_exhausted(&self, now: Instant) -> bool {
        // In an open loop, operations that were due before the end may still be waiting for a connection.
        let next = self.due().map_or(now, |due| due.min(now));
        // A preload may have to retry its in-flight operations.
        let is_done = self.generator.is_done() && self.in_flight == 0;
        self.remaining == 0 || is_done || self.end.is_some_and(|end| next >= end)
    }

    /// Ends the measurement and returns its statistics.
    pub(super) fn finish(mut self, now: Instant) -> RunStats {
        let draining_since = self.draining_since.unwrap_or(now);
        let issued_until = self.end.map_or(draining_since, |end| end.min(draining_since));
        let until = issued_until.max(self.last_success);
        self.stats.elapsed = until.saturating_duration_since(self.measured_from);
        if let LoopMode::Open(schedule) = &self.mode {
            self.stats.unstarted = self.remaining.min(schedule.remaining_before(issued_until));
        }
        self.stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_interleave_at_a_constant_rate() {
        let start = crate::now();
        let mut schedules = [0, 1].map(|thread| Schedule::new(start, 1_000.0, 1, thread, 2));
        for round in 0..10 {
            for (thread, schedule) in schedules.iter_mut().enumerate() {
                assert_eq!(schedule.due(), start + Duration::from_millis(2 * round + thread as u64));
                schedule.issued += 1;
            }
        }
        let end = start + Duration::from_millis(30);
        assert_eq!(schedules.map(|schedule| schedule.remaining_before(end)), [5, 5]);
        assert_eq!(schedules[0].remaining_before(start), 0);
    }

    #[test]
    fn bursts_keep_the_rate() {
        let start = crate::now();
        let schedule = Schedule::new(start, 1_000.0, 3, 0, 1);
        let due_ms = [0, 1, 2, 3, 5, 6].map(|issued| (Schedule { issued, ..schedule }.due() - start).as_millis());
        assert_eq!(due_ms, [0, 0, 0, 3, 3, 6]);
    }
}
