//! Spreads a shard's garbage collection evenly over time.
//!
//! The [throttle](crate::throttle) reacts only once requests are slow, and exempts the keys that writes have paid for,
//! however many of them become due at once. The *pace* prevents such bursts. It is a token bucket whose rate is the sum
//! of two parts: a little more than recent writes will need, so that collection keeps up, and a spare rate for
//! backlogs, which falls as the shard serves more requests.
//!
//! The unit of cost is one key on one replica. The leader of a round pays for all replicas.

use std::time::Duration;

use sloop_wire::types::Instant;

/// Number of seconds over which the cost of writes is averaged.
const AVERAGING_SECONDS: u64 = 32;

/// The spare rate is inversely proportional to the request rate. This is their product.
const SPARE_RATE_TIMES_REQUESTS: u64 = 5_000_000;

/// The spare rate of a busy shard, per second.
const MIN_SPARE_RATE: u64 = 1_000;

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
        let request_rate = SPARE_RATE_TIMES_REQUESTS / MIN_SPARE_RATE;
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

    /// Adds the tokens for the time since the last call.
    pub(super) fn refill(&mut self, now: Instant, is_sweeping: bool) {
        let seconds = now.since(self.sampled_at).as_secs();
        if let Some(request_rate) = self.requests.checked_div(seconds) {
            self.request_rate = request_rate.max(self.request_rate / 2);
            self.requests = 0;
            self.recent_cost -= self.recent_cost.div_ceil(AVERAGING_SECONDS);
            self.sampled_at = now;
        }
        let needed = self.recent_cost / AVERAGING_SECONDS;
        let spare = (SPARE_RATE_TIMES_REQUESTS / self.request_rate.max(1)).max(MIN_SPARE_RATE);
        let rate = needed + needed / 3 + spare;
        let tokens = |time: Duration| i64::try_from(u128::from(rate) * time.as_micros()).unwrap_or(i64::MAX);
        let limit = tokens(if is_sweeping { SWEEP_BURST } else { IDLE_BURST });
        self.balance = self.balance.saturating_add(tokens(now.since(self.refilled_at))).min(limit);
        self.refilled_at = now;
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

    /// Returns what an endless backlog may cost in each second, given the requests and the cost of writes per second.
    fn spent(requests: u64, writes: usize, seconds: usize) -> Vec<usize> {
        let mut now = Instant(0);
        let mut pace = Pace::new(now);
        let mut spent = vec![0; seconds];
        for tick in 0..100 * seconds {
            now = now + Duration::from_millis(10);
            pace.requests += requests / 100;
            pace.on_write(writes / 100);
            pace.refill(now, true);
            while pace.available().is_some() {
                pace.charge(100);
                spent[tick / 100] += 100;
            }
        }
        spent
    }

    #[test]
    fn backlog_gives_way_to_requests() {
        assert_eq!([50_000, 5_000, 500].map(|requests| spent(requests, 0, 10)[9]), [1_000, 1_000, 10_000]);
        let idle = spent(0, 0, 10);
        assert!(idle[0] <= 1_100 && idle[9] > 100_000, "{idle:?}");
    }

    #[test]
    fn keeps_up_with_writes_without_a_burst() {
        let spent = spent(50_000, 30_000, 200);
        assert!(spent[60..].iter().all(|spent| (30_000..42_000).contains(spent)), "{spent:?}");
    }
}
