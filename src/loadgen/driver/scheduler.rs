//! Decides when the connections of one thread begin operations, and counts the results.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::{Limit, LoadConfig};
use crate::codec::RequestError;
use crate::samples::{OpResult, Sample, Samples};
use crate::stats::RunStats;
use crate::workload::{Completion, OpGenerator, OpKind, Operation};

/// How long the thread waits for the last responses after the end of a measurement.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the thread waits for the last responses if the run was stopped early.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A load ends if no operation succeeds for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause of a load after a temporary error.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

static TIMED_OUT: LazyLock<RequestError> =
    LazyLock::new(|| RequestError::permanent("late", "no response before the deadline"));

/// Closed or open loop.
#[derive(Clone, Copy, Debug)]
pub(super) enum LoopMode {
    /// The next request follows each response. This measures the capacity of a server.
    Closed,
    /// Operations begin on schedule, however slow the server is. Latency counts from the scheduled time. So a stall
    /// adds to the latency of every operation that it delays, not only of those in flight.
    Open(Schedule),
}

/// Start times of operations, at a constant rate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Schedule {
    start: Instant,
    /// Nanoseconds between two operations of this thread.
    interval_ns: f64,
    /// Nanoseconds from `begin` to the first operation.
    offset_ns: f64,
    /// Operations that have begun.
    issued: u64,
}

impl Schedule {
    /// The schedule of one thread of `threads`. They take turns, and together begin `rate` operations a second.
    pub(super) fn new(begin: Instant, rate: f64, thread: usize, threads: usize) -> Schedule {
        let interval = 1e9 / rate;
        Schedule {
            start: begin,
            interval_ns: interval * threads as f64,
            offset_ns: interval * thread as f64,
            issued: 0,
        }
    }

    /// When the next operation should begin.
    fn due(&self) -> Instant {
        self.start + Duration::from_nanos((self.offset_ns + self.issued as f64 * self.interval_ns) as u64)
    }

    /// Operations that are due before `end`, and have not begun.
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
    /// Operations that have ended, warm-up and failures too.
    pub(super) completed: u64,
    mode: LoopMode,
    /// See [`Plan::deadline`].
    deadline: Option<Duration>,
    /// The end of the warm-up. Operations that begin later are counted.
    measured_from: Instant,
    /// No operation begins from this time on.
    end: Option<Instant>,
    /// Measured operations that may still begin.
    remaining: u64,
    in_flight: usize,
    paused_until: Instant,
    /// When the last operation succeeded.
    last_success: Instant,
    /// The time from which on no more operations begin.
    draining_since: Option<Instant>,
    stopped: bool,
}

impl Scheduler {
    /// A scheduler that begins nothing until [`Scheduler::start`].
    pub(super) fn new(source: OpGenerator, now: Instant) -> Scheduler {
        Scheduler {
            generator: source,
            stats: RunStats::new(),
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
    pub(super) fn start(&mut self, pace: LoopMode, now: Instant, plan: &LoadConfig, limit: Limit) {
        self.mode = pace;
        self.last_success = now;
        self.deadline = plan.deadline;
        self.stats.samples = Samples::with_capacity(plan.samples);
        self.measured_from = now + plan.warmup;
        (self.end, self.remaining) = match limit {
            Limit::Time(time) => (Some(self.measured_from + time), u64::MAX),
            Limit::Operations(count) => (None, count),
            Limit::Exhaustion => (None, u64::MAX),
        };
    }

    /// The next operation, and its start time: in an open loop, the scheduled one. `None` if no operation is due.
    pub(super) fn next(&mut self, now: Instant) -> Option<(Operation, Instant)> {
        loop {
            let (operation, began) = self.take(now)?;
            self.in_flight += 1;
            if !self.should_shed(began, now) {
                return Some((operation, began));
            }
            self.on_failure(operation, began, now, &TIMED_OUT);
        }
    }

    fn take(&mut self, now: Instant) -> Option<(Operation, Instant)> {
        if self.stopped || now < self.paused_until || self.remaining == 0 {
            return None;
        }
        let began = match &self.mode {
            LoopMode::Closed => now,
            LoopMode::Open(schedule) => Some(schedule.due()).filter(|due| *due <= now)?,
        };
        if self.end.is_some_and(|end| end <= began || end + DRAIN_TIMEOUT <= now) {
            return None;
        }
        let operation = self.generator.next_operation()?;
        self.remaining -= u64::from(self.measured_from <= began);
        if let LoopMode::Open(schedule) = &mut self.mode {
            schedule.issued += 1;
        }
        Some((operation, began))
    }

    /// Whether the deadline of an operation has passed.
    fn has_timed_out(&self, began: Instant, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline < now.saturating_duration_since(began))
    }

    /// Whether an operation has waited for a connection for half of its time. Such an operation is not sent. Otherwise,
    /// an overloaded server would only get requests that are about to time out.
    fn should_shed(&self, began: Instant, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline / 2 < now.saturating_duration_since(began))
    }

    /// When the next operation is due, in an open loop.
    pub(super) fn due(&self) -> Option<Instant> {
        match &self.mode {
            LoopMode::Open(schedule) if !self.stopped => Some(schedule.due()),
            _ => None,
        }
    }

    pub(super) fn is_open_loop(&self) -> bool {
        matches!(self.mode, LoopMode::Open(_))
    }

    /// Counts a successful read, with or without a value.
    pub(super) fn record_read(&mut self, began: Instant, hit: bool) {
        if self.measured_from <= began {
            *(if hit { &mut self.stats.hits } else { &mut self.stats.misses }) += 1;
        }
    }

    pub(super) fn on_success(&mut self, operation: Operation, began: Instant, now: Instant, is_found: bool) {
        if self.has_timed_out(began, now) {
            return self.on_failure(operation, began, now, &TIMED_OUT);
        }
        self.complete(operation, Completion::Done);
        self.last_success = now;
        if self.measured_from <= began {
            self.stats.record_success(operation.kind, now.saturating_duration_since(began));
            let ending = match operation.kind {
                OpKind::Get if is_found => OpResult::Found,
                OpKind::Get => OpResult::Absent,
                OpKind::Put | OpKind::Insert | OpKind::ReadModifyWrite | OpKind::Delete => OpResult::Written,
            };
            self.record_sample(operation, began, now, ending);
        }
    }

    fn record_sample(&mut self, operation: Operation, began: Instant, now: Instant, ending: OpResult) {
        let latency = now.saturating_duration_since(began).as_micros();
        self.stats.samples.add(Sample {
            start_us: i64::try_from(began.saturating_duration_since(self.measured_from).as_micros())
                .unwrap_or(i64::MAX),
            latency_us: u32::try_from(latency).unwrap_or(u32::MAX),
            operation: operation.kind.name(),
            result: ending,
            is_stale: false,
            delay_ms: None,
            weight: 1,
        });
    }

    /// Counts a failed operation. A load repeats it after a temporary error.
    pub(super) fn on_failure(&mut self, operation: Operation, began: Instant, now: Instant, error: &RequestError) {
        let is_retried = self.generator.is_preload() && error.is_retryable;
        self.complete(operation, if is_retried { Completion::Retry } else { Completion::Done });
        if is_retried {
            self.paused_until = now + RETRY_PAUSE;
        } else if self.measured_from <= began {
            self.stats.errors.add(error.kind, 1, &error.message);
            self.record_sample(operation, began, now, OpResult::Failed);
        }
    }

    fn complete(&mut self, operation: Operation, end: Completion) {
        self.generator.complete(operation, end);
        self.in_flight -= 1;
        self.completed += 1;
    }

    /// Begins no more operations.
    pub(super) fn stop(&mut self, now: Instant) {
        self.stopped = true;
        self.draining_since.get_or_insert(now);
    }

    /// Whether all operations have ended, or the time to wait for them is over.
    pub(super) fn is_finished(&mut self, now: Instant) -> bool {
        if self.generator.is_preload() && self.last_success + STALL_TIMEOUT <= now {
            self.stop(now);
        }
        if self.draining_since.is_none() && self.is_exhausted(now) {
            self.draining_since = Some(now);
        }
        let Some(over_at) = self.draining_since else {
            return self.end.is_some_and(|end| end + DRAIN_TIMEOUT <= now);
        };
        let drain = if self.stopped { STOP_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
        self.in_flight == 0 || over_at + drain <= now
    }

    fn is_exhausted(&self, now: Instant) -> bool {
        // In an open loop, operations from before the end may still wait for a connection.
        let next = self.due().map_or(now, |due| due.min(now));
        // A load may have to repeat the operations in flight.
        let is_done = self.generator.is_done() && self.in_flight == 0;
        self.remaining == 0 || is_done || self.end.is_some_and(|end| end <= next)
    }

    /// Ends the measurement, and returns its results.
    pub(super) fn finish(mut self, now: Instant) -> RunStats {
        let over_at = self.draining_since.unwrap_or(now);
        let issued_until = self.end.map_or(over_at, |end| end.min(over_at));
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
    #[expect(clippy::disallowed_methods, reason = "any instant will do to begin at")]
    fn threads_interleave_at_a_constant_rate() {
        let begin = Instant::now();
        let mut schedules = [0, 1].map(|thread| Schedule::new(begin, 1_000.0, thread, 2));
        for turn in 0..10 {
            for (thread, schedule) in schedules.iter_mut().enumerate() {
                assert_eq!(schedule.due(), begin + Duration::from_millis(2 * turn + thread as u64));
                schedule.issued += 1;
            }
        }
        let end = begin + Duration::from_millis(30);
        assert_eq!(schedules.map(|schedule| schedule.remaining_before(end)), [5, 5]);
        assert_eq!(schedules[0].remaining_before(begin), 0);
    }
}
