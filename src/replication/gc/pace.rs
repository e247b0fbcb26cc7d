//! Spreads a shard's garbage collection evenly over time.
//!
//! The *pace* is a token bucket whose rate is the sum of two parts. The first is a little more than recent writes will
//! need, so that collection keeps up with a steady load. The second, for backlogs, is background work, and slows down
//! with the [throttle](crate::throttle). Since that reacts only once requests are slow, it also falls as their rate
//! rises.
//!
//! The unit of cost is one key on one replica. The leader of a round pays for all replicas.

use std::time::Duration;

use sloop_wire::types::Instant;

use crate::peer::background_work::BackgroundWork;
use crate::throttle::{KEY_COST, Throttle};

/// Number of seconds over which the cost of writes is averaged.
const AVERAGING_SECONDS: u64 = 32;

/// The spare rate, for backlogs, is inversely proportional to the request rate. This is their product.
const SPARE_RATE_TIMES_REQUESTS: u64 = 5_000_000;

/// The least rate, per second. Keys that were deleted in a burst are long forgotten when they become due, and must go
/// even if requests are always slow.
const MIN_RATE: u64 = 500;

/// Capacity of the bucket while there is nothing to collect, as a duration at the current rate.
const IDLE_BURST: Duration = Duration::from_millis(20);

/// Capacity of the bucket during a sweep. It gives slow rounds, such as those between regions, larger pages.
const SWEEP_BURST: Duration = Duration::from_millis(250);

const MICROS_PER_SECOND: i64 = 1_000_000;

/// The rate limiter for the pages of one shard's sweeps.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    /// In millionths of a key. It is negative while a page has not been paid for.
    balance: i64,
    refilled_at: Instant,
    /// A moving sum of the cost of recent writes, which loses one part in [`AVERAGING_SECONDS`] per second.
    recent_cost: u64,
    /// Requests per second. It rises at once, and falls by at most half per second.
    request_rate: u64,
    /// Requests since `sampled_at`.
    requests: u64,
    sampled_at: Instant,
}

impl Pace {
    /// Creates the pace of a shard that counts as busy at first, because it may be returning to a busy cluster.
    pub(super) fn new(now: Instant) -> Pace {
        let request_rate = SPARE_RATE_TIMES_REQUESTS / MIN_RATE;
        Pace { refilled_at: now, sampled_at: now, request_rate, ..Pace::default() }
    }

    /// Counts a request from a client or a peer.
    #[inline]
    pub(crate) fn on_request(&mut self) {
        self.requests += 1;
    }

    /// Counts a write after which a key will have to be collected, at this cost.
    pub(super) fn on_write(&mut self, cost: usize) {
        self.recent_cost += cost as u64;
    }

    /// Adds the tokens for the time since the last call, and charges the spare ones of a sweep to `throttle`.
    pub(super) fn refill(&mut self, now: Instant, is_sweeping: bool, throttle: &mut Throttle) {
        let seconds = now.since(self.sampled_at).as_secs();
        if let Some(request_rate) = self.requests.checked_div(seconds) {
            self.request_rate = request_rate.max(self.request_rate / 2);
            self.requests = 0;
            self.recent_cost -= self.recent_cost.div_ceil(AVERAGING_SECONDS);
            self.sampled_at = now;
        }
        // The margin makes up for the keys whose values are dropped on the leader too.
        let needed = MIN_RATE + self.recent_cost * 4 / 3 / AVERAGING_SECONDS;
        let spare = throttle.key_rate(SPARE_RATE_TIMES_REQUESTS / self.request_rate.max(1));
        let tokens = |rate: u64, time: Duration| i64::try_from(u128::from(rate) * time.as_micros()).unwrap_or(i64::MAX);
        let limit = tokens(needed + spare, if is_sweeping { SWEEP_BURST } else { IDLE_BURST });
        let elapsed = now.since(std::mem::replace(&mut self.refilled_at, now));
        self.balance = self.balance.saturating_add(tokens(needed, elapsed)).min(limit);
        if throttle.allows(now, BackgroundWork::Gc) {
            let added = tokens(spare, elapsed).min(limit - self.balance);
            self.balance += added;
            if is_sweeping {
                throttle.charge(now, BackgroundWork::Gc, added as u64 * KEY_COST / MICROS_PER_SECOND as u64);
            }
        }
    }

    /// Returns the available tokens, or `None` if the bucket is in debt.
    pub(super) fn available(&self) -> Option<usize> {
        usize::try_from(self.balance.div_euclid(MICROS_PER_SECOND)).ok()
    }

    /// Takes tokens, even if that leaves a debt.
    pub(super) fn charge(&mut self, cost: usize) {
        self.balance -= cost as i64 * MICROS_PER_SECOND;
    }

    /// Lets the next page start at once.
    pub(super) fn forgive_debt(&mut self) {
        self.balance = self.balance.max(0);
    }

    /// Returns tokens that were not needed.
    pub(super) fn refund(&mut self, cost: usize) {
        self.balance += cost as i64 * MICROS_PER_SECOND;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::LoadSample;
    use crate::limits::BACKGROUND_BYTES_PER_SECOND;

    /// Returns what an endless backlog may cost in each second, given the requests and the cost of writes per second,
    /// and the percentage of slow requests.
    fn spent(requests: u64, writes: usize, slow: u32, seconds: usize) -> Vec<usize> {
        let mut now = Instant(0);
        let (mut pace, mut throttle) = (Pace::new(now), Throttle::new(now, BACKGROUND_BYTES_PER_SECOND));
        let mut spent = vec![0; seconds];
        for tick in 0..100 * seconds {
            now = now + Duration::from_millis(10);
            pace.requests += requests / 100;
            pace.on_write(writes / 100);
            throttle.on_load_sample(now, LoadSample { replies: 100, slow, ..LoadSample::default() });
            pace.refill(now, true, &mut throttle);
            while pace.available().is_some() {
                pace.charge(100);
                spent[tick / 100] += 100;
            }
        }
        spent
    }

    #[test]
    fn backlog_gives_way_to_requests() {
        assert_eq!([50_000, 5_000, 500].map(|requests| spent(requests, 0, 0, 10)[9]), [600, 1_500, 10_500]);
        let idle = spent(0, 0, 0, 10);
        assert!(idle[0] <= 1_100 && (60_000..67_000).contains(&idle[9]), "{idle:?}");
    }

    #[test]
    fn keeps_up_with_writes_without_a_burst() {
        let spent = spent(50_000, 30_000, 0, 200);
        assert!(spent[60..].iter().all(|spent| (30_000..42_000).contains(spent)), "{spent:?}");
    }

    /// On saturated CPUs, a low request rate does not indicate spare capacity.
    #[test]
    fn only_keeps_up_while_requests_are_slow() {
        let spent = spent(1_000, 3_000, 50, 200);
        assert!(spent[100..].iter().all(|spent| (4_200..5_000).contains(spent)), "{spent:?}");
    }
}
