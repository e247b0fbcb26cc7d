//! The timer queue, and the environment through which the membership components set timers and emit effects.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::types::{Instant, Now};

use super::io::{Effect, MembershipEvent};
use super::swim;
use crate::pause::MAX_TIMER_DELAY;

#[derive(Debug)]
pub(super) enum Timer {
    /// A timer of SWIM.
    Swim(SwimTimer),
    /// Contact members that are down.
    Rejoin,
    /// Commit the joins that have been batched.
    AutoCommit,
    /// Retry a failed write to disk.
    RetryPersist,
}

/// A timer of SWIM, and how the failure detector has delayed it so far.
#[derive(Debug)]
pub(super) struct SwimTimer {
    pub event: swim::Timer,
    /// Whether it was postponed after a stall, which happens at most once.
    pub is_postponed: bool,
    /// The time that was added for round trips.
    pub extension: Duration,
}

/// Timers in the order of their deadlines. Those with equal deadlines fire in the order in which they were set.
#[derive(Debug, Default)]
pub(super) struct Timers {
    queue: BTreeMap<(Instant, u64), Timer>,
    sequence: u64,
}

impl Timers {
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.queue.first_key_value().map(|((deadline, _), _)| *deadline)
    }

    /// Returns the length of the pause that this thread is resuming from, if its first timer shows one.
    pub(super) fn pause(&self, now: Instant) -> Option<Duration> {
        Some(now.since(self.next_deadline()?)).filter(|delay| *delay > MAX_TIMER_DELAY)
    }

    /// Removes the timers that are due. Timers set by their handlers fire on a later tick, even if already due.
    pub(super) fn take_due(&mut self, now: Instant) -> impl Iterator<Item = Timer> + use<> {
        let later = self.queue.split_off(&(now + Duration::from_micros(1), 0));
        std::mem::replace(&mut self.queue, later).into_values()
    }
}

/// The environment for handling one input: the current time, and the destinations of timers and effects.
pub(super) struct Env<'a> {
    pub now: Now,
    pub effects: &'a mut Vec<Effect>,
    pub timers: &'a mut Timers,
}

impl Env<'_> {
    pub(super) fn report(&mut self, event: MembershipEvent) {
        self.effects.push(Effect::Event(event));
    }

    pub(super) fn set_timer(&mut self, after: Duration, timer: Timer) {
        self.timers.sequence += 1;
        self.timers.queue.insert((self.now.instant + after, self.timers.sequence), timer);
    }
}
