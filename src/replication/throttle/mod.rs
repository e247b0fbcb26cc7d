//! Rate-limits a shard's background work: hinted handoff, repair, transfers, cleanup and garbage collection.
//!
//! All of it shares one token bucket, measured in bytes. Each kind of work may overdraw the bucket by a different
//! amount, so less urgent work waits while urgent work is running. The allowed overdraft grows while a kind of work
//! waits, which prevents starvation.
//!
//! The rate adapts by AIMD. It halves while request latency approaches the latency objective, the disk is behind or the
//! target of hints is saturated, and grows linearly otherwise. A node that serves a pull charges its own throttle too,
//! and asks the receiver to pause.
//!
//! Even the lowest rate may be more than a busy node has to spare. Keys then queue for the same CPUs and disks as
//! requests, and each side gets a share in proportion to what it has in flight. The number of keys in flight therefore
//! shrinks with the rate.
//!
//! Garbage collection must keep up with clients however low the rate is, so only its backlog is throttled
//! (`gc/pace.rs`).

pub(crate) mod pacing;
pub(crate) mod pipelining;

use std::time::Duration;

use sloop_wire::types::Instant;

use super::io::LoadSample;
use super::limits::PAGE_BYTES;
use crate::io::stats::Stats;
use crate::peer::background_work::BackgroundWork;

/// Fixed cost of copying a key, in bytes. Merging takes about 10 µs even for a tiny value.
pub const KEY_COST: u64 = 1_024;

/// Fixed cost of a key that is [ingested in bulk](crate::io::ingest), in bytes.
const INGESTED_KEY_COST: u64 = 32;

/// Cost of removing a key without reading it, in bytes.
pub(super) const REMOVAL_COST: u64 = 256;

/// Cost of a point lookup, in bytes.
pub(super) const LOOKUP_COST: u64 = 512;

/// The minimum rate is the maximum divided by this.
const MIN_RATE_DIVISOR: u64 = 16;

/// The minimum rate for [`BackgroundWork::Restore`] is the maximum divided by this. Such work matters more than tail
/// latency.
const MIN_URGENT_RATE_DIVISOR: u64 = 4;

/// The additive increase is the maximum rate divided by this.
const RATE_STEP_DIVISOR: u64 = 32;

/// Number of replies needed to adjust the rate after [`SHORT_ADJUST_INTERVAL`] rather than [`LONG_ADJUST_INTERVAL`].
const MIN_SAMPLE_REPLIES: u32 = 64;
const SHORT_ADJUST_INTERVAL: Duration = Duration::from_millis(100);
const LONG_ADJUST_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum number of slow replies that lowers the rate. A single one is not attributed to background work.
const MIN_SLOW_REPLIES: u32 = 2;

/// Maximum overdraft due to a lowered rate, so that a large value that is copied during a moment of high latency does
/// not stop all other work for minutes. What throttled work costs at the maximum rate is always paid in full.
const MAX_SLOWDOWN_DEBT: Duration = Duration::from_secs(10);

/// A page is small enough that the maximum rate pays for this many per second.
const MIN_PAGES_PER_SECOND: u64 = 4;

/// Work for peers gets this much less overdraft than local work.
const PEER_OVERDRAFT_PENALTY: Duration = Duration::from_millis(80);

/// While a kind of work waits, its overdraft grows by the waiting time divided by this.
const AGING_DIVISOR: u32 = 20;
const MAX_AGING_BONUS: Duration = Duration::from_secs(1);

impl BackgroundWork {
    /// Returns how far this kind of work may overdraw the bucket. An idle shard ticks every 100 ms, so a limit below
    /// that would leave part of the rate unused.
    fn overdraft_limit(self) -> Duration {
        Duration::from_millis(match self {
            BackgroundWork::Hints | BackgroundWork::Restore => 520,
            BackgroundWork::Repair => 320,
            BackgroundWork::ReadRepair => 270,
            BackgroundWork::Transfer => 220,
            BackgroundWork::Cleanup | BackgroundWork::Gc => 120,
        })
    }
}

/// The rate limiter of one shard.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Maximum rate in bytes per second.
    max_rate: u64,
    rate: u64,
    /// The time at which the bucket is out of debt.
    paid_until: Instant,
    /// The time at which the throttled work would be paid for at the maximum rate.
    paid_until_at_max_rate: Instant,
    last_charged: [Instant; BackgroundWork::ALL.len()],
    /// Total cost of each kind of work, in bytes.
    spent_bytes: [u64; BackgroundWork::ALL.len()],
    /// Requests since the last adjustment of the rate.
    sample: LoadSample,
    /// Whether the target of a hint has reported being saturated since then.
    pub(crate) is_target_saturated: bool,
    /// Whether the store is rejecting writes, in which case this shard should not pull data.
    pub(crate) is_store_full: bool,
    /// Whether the disk is full except for its reserve.
    pub(crate) is_out_of_space: bool,
    /// Whether the store rejects puts for lack of space.
    pub(crate) is_disk_full: bool,
    /// Whether transfers must leave the remaining disk space to puts.
    pub(crate) pauses_transfers: bool,
    adjusted_at: Instant,
}

impl Throttle {
    /// Creates a throttle that allows at most `max_rate` bytes per second.
    pub(crate) fn new(now: Instant, max_rate: u64) -> Throttle {
        let max_rate = max_rate.max(1);
        Throttle {
            max_rate,
            rate: max_rate,
            paid_until: now,
            paid_until_at_max_rate: now,
            last_charged: [now; BackgroundWork::ALL.len()],
            spent_bytes: [0; BackgroundWork::ALL.len()],
            sample: LoadSample::default(),
            is_target_saturated: false,
            is_store_full: false,
            is_out_of_space: false,
            is_disk_full: false,
            pauses_transfers: false,
            adjusted_at: now,
        }
    }

    /// Changes the maximum rate. The current rate stays the same fraction of it. A higher rate also pays off the
    /// debt sooner.
    pub(crate) fn set_max_rate(&mut self, now: Instant, max_rate: u64) {
        if max_rate > self.max_rate {
            for until in [&mut self.paid_until, &mut self.paid_until_at_max_rate] {
                let micros = until.since(now).as_micros() * u128::from(self.max_rate) / u128::from(max_rate);
                *until = now + Duration::from_micros(micros as u64);
            }
        }
        let scaled = u128::from(self.rate) * u128::from(max_rate) / u128::from(self.max_rate);
        self.rate = u64::try_from(scaled).unwrap_or(max_rate).max(1);
        self.max_rate = max_rate.max(1);
    }

    /// Returns the size in bytes at which a page for a peer ends. Several sessions pull before any page is charged, so
    /// full pages would exceed a low rate for minutes.
    pub(crate) fn page_bytes(&self) -> usize {
        usize::try_from(self.max_rate.div_ceil(MIN_PAGES_PER_SECOND)).unwrap_or(usize::MAX).min(PAGE_BYTES)
    }

    /// Returns how many bytes must be in flight to reach the current rate across a round trip of `rtt`.
    pub(crate) fn bytes_in_flight(&self, rtt: Duration) -> usize {
        pipelining::bytes_in_flight(self.rate, rtt)
    }

    /// Returns how many operations work of this kind may have in flight, given the `max` for the full rate. The result
    /// is at least 1 unless `max` is 0.
    pub(crate) fn concurrency(&self, work: BackgroundWork, max: usize) -> usize {
        (max as u128 * u128::from(self.rate_of(work))).div_ceil(u128::from(self.max_rate)) as usize
    }

    /// Returns the current rate for work of this kind, in bytes per second.
    fn rate_of(&self, work: BackgroundWork) -> u64 {
        match work {
            BackgroundWork::Restore => self.rate.max(self.max_rate / MIN_URGENT_RATE_DIVISOR),
            _ => self.rate,
        }
    }

    /// Whether work of this kind may start now.
    pub(crate) fn allows(&self, now: Instant, work: BackgroundWork) -> bool {
        self.delay(now, work).is_zero()
    }

    /// Whether this shard may pull the next page. A cleanup pulls no data, so it continues while the store is full.
    pub(crate) fn allows_more_data(&self, now: Instant, work: BackgroundWork) -> bool {
        (!self.is_store_full || work == BackgroundWork::Cleanup) && self.allows(now, work)
    }

    /// Returns how many keys per second background work may handle, given the `max` that it would at the full rate.
    pub(crate) fn key_rate(&self, max: u64) -> u64 {
        (self.concurrency(BackgroundWork::Gc, max as usize) as u64).min(self.rate.div_ceil(KEY_COST))
    }

    /// Whether the store can take the writes of garbage collection. They free disk space, so a lack of it does not
    /// block them.
    pub(crate) fn store_allows_gc(&self) -> bool {
        !self.is_store_full || self.is_out_of_space
    }

    /// Returns how long work of this kind has to wait.
    pub(crate) fn delay(&self, now: Instant, work: BackgroundWork) -> Duration {
        let waited = now.since(self.last_charged[work as usize]);
        let growth = (waited / AGING_DIVISOR).min(MAX_AGING_BONUS);
        self.paid_until.since(now + work.overdraft_limit() + growth)
    }

    /// Returns how long a peer should pause before it pulls the next page. Local work of the same kind has priority,
    /// because this node may be the only one to know that it has the last copy of some data.
    pub(crate) fn peer_pull_delay(&self, now: Instant, work: BackgroundWork) -> Duration {
        self.paid_until.since(now + work.overdraft_limit().saturating_sub(PEER_OVERDRAFT_PENALTY))
    }

    /// Charges `cost` bytes to the bucket.
    pub(crate) fn charge(&mut self, now: Instant, work: BackgroundWork, cost: u64) {
        self.paid_until_at_max_rate = self.paid_until_at_max_rate.max(now) + time_to_pay(cost, self.max_rate);
        self.charge_unthrottled(now, work, cost);
    }

    /// Charges work that does not wait for the bucket. Nothing bounds such work, so its debt is limited to
    /// [`MAX_SLOWDOWN_DEBT`].
    pub(crate) fn charge_unthrottled(&mut self, now: Instant, work: BackgroundWork, cost: u64) {
        let paid_until = self.paid_until.max(now) + time_to_pay(cost, self.rate_of(work));
        self.paid_until = paid_until.min(now + MAX_SLOWDOWN_DEBT).max(self.paid_until_at_max_rate);
        self.last_charged[work as usize] = now;
        self.spent_bytes[work as usize] += cost;
    }

    /// Accumulates the requests since the last call, and adjusts the rate once there are enough of them.
    pub(crate) fn on_load_sample(&mut self, now: Instant, sample: LoadSample) {
        self.is_store_full = sample.is_store_full;
        self.is_out_of_space = sample.is_out_of_space;
        self.is_disk_full = sample.is_disk_full;
        self.pauses_transfers = sample.pauses_transfers;
        self.sample.replies += sample.replies;
        self.sample.slow += sample.slow;
        self.sample.is_disk_behind |= sample.is_disk_behind;
        let LoadSample { replies, slow, is_disk_behind, .. } = self.sample;
        let is_conclusive = replies == 0 || replies >= MIN_SAMPLE_REPLIES || is_disk_behind;
        let interval = if is_conclusive { SHORT_ADJUST_INTERVAL } else { LONG_ADJUST_INTERVAL };
        if now.since(self.adjusted_at) < interval {
            return;
        }
        // Up to 1% of the replies may be slow.
        let is_slow = slow >= MIN_SLOW_REPLIES && slow.saturating_mul(100) > replies;
        if is_slow || is_disk_behind || self.is_target_saturated {
            self.rate = (self.rate / 2).max(self.max_rate / MIN_RATE_DIVISOR).max(1);
        } else {
            self.rate = (self.rate + self.max_rate / RATE_STEP_DIVISOR + 1).min(self.max_rate);
        }
        self.sample = LoadSample::default();
        self.is_target_saturated = false;
        self.adjusted_at = now;
    }

    /// Adds the current rate and the cost of each kind of work to `stats`.
    pub(crate) fn add_stats(&self, stats: Stats) -> Stats {
        Stats { background_rate: self.rate, background_bytes: self.spent_bytes, ..stats }
    }
}

/// Returns the cost of copying a key.
pub(super) fn copy_cost(key_bytes: usize, versions_bytes: usize) -> u64 {
    KEY_COST + (key_bytes + versions_bytes) as u64
}

/// Returns the cost of ingesting keys whose names and versions have a total size of `bytes`.
pub fn ingest_cost(keys: u64, bytes: u64) -> u64 {
    keys.saturating_mul(INGESTED_KEY_COST).saturating_add(bytes)
}

fn time_to_pay(cost: u64, rate: u64) -> Duration {
    Duration::from_micros(cost.saturating_mul(1_000_000) / rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1 << 20;
    const TICK: Duration = Duration::from_millis(10);

    /// Returns what each kind of work spends in this many seconds if it always has a 64 KiB page to copy.
    fn spent(works: &[BackgroundWork], seconds: u32) -> Vec<u64> {
        let mut throttle = Throttle::new(Instant(0), RATE);
        let mut now = Instant(0);
        while now < Instant(0) + seconds * Duration::from_secs(1) {
            now = now + TICK;
            // The least urgent kind asks first.
            for work in works.iter().rev() {
                while throttle.allows(now, *work) {
                    throttle.charge(now, *work, 64 * 1_024);
                }
            }
        }
        works.iter().map(|work| throttle.spent_bytes[*work as usize]).collect()
    }

    #[test]
    fn urgent_work_has_priority_without_starvation() {
        use BackgroundWork::{Cleanup, Hints, Repair, Transfer};
        let alone = spent(&[Cleanup], 60)[0];
        assert!((60 * RATE..62 * RATE).contains(&alone), "idle capacity is used: {alone}");
        let all = spent(&[Hints, Repair, Transfer, Cleanup], 60);
        assert!(all.iter().sum::<u64>() < 62 * RATE, "{all:?}");
        assert!(all[0] > all.iter().sum::<u64>() * 8 / 10, "{all:?}");
        assert!(all.iter().all(|spent| *spent >= 4 * 64 * 1_024), "{all:?}");
    }

    #[test]
    fn large_values_are_paid_in_full_until_the_rate_is_raised() {
        let now = Instant(0);
        let mut throttle = Throttle::new(now, RATE);
        throttle.charge(now, BackgroundWork::Transfer, 100 * RATE);
        assert_eq!(throttle.paid_until.since(now), Duration::from_secs(100));
        throttle.set_max_rate(now, 50 * RATE);
        throttle.charge(now, BackgroundWork::Transfer, 50 * RATE);
        assert_eq!(throttle.paid_until.since(now), Duration::from_secs(3));
    }

    #[test]
    fn unthrottled_work_does_not_starve_the_rest() {
        let mut throttle = Throttle::new(Instant(0), RATE);
        throttle.charge_unthrottled(Instant(0), BackgroundWork::Repair, 100 * RATE);
        assert_eq!(throttle.paid_until.since(Instant(0)), MAX_SLOWDOWN_DEBT);
    }

    fn sample(replies: u32, slow: u32) -> LoadSample {
        LoadSample { replies, slow, ..LoadSample::default() }
    }

    /// Feeds the throttle the same sample `count` times, starting at its last adjustment, and returns the rate after
    /// each.
    fn rates(throttle: &mut Throttle, sample: LoadSample, count: u32) -> Vec<u64> {
        let start = throttle.adjusted_at;
        let mut rates = Vec::new();
        for i in 1..=count {
            throttle.on_load_sample(start + i * SHORT_ADJUST_INTERVAL, sample);
            rates.push(throttle.rate);
        }
        rates
    }

    #[test]
    fn rate_halves_under_high_latency_and_recovers() {
        let mut throttle = Throttle::new(Instant(0), RATE);
        assert_eq!(rates(&mut throttle, sample(1_000, 10), 3), [RATE; 3], "1% of the replies may be slow");
        let falling = rates(&mut throttle, sample(1_000, 11), 6);
        assert_eq!(falling, [RATE / 2, RATE / 4, RATE / 8, RATE / 16, RATE / 16, RATE / 16]);
        let rising = rates(&mut throttle, sample(1_000, 0), 30);
        assert!(rising.is_sorted() && rising[15] < RATE && rising[29] == RATE, "{rising:?}");
        let behind = LoadSample { is_disk_behind: true, ..sample(0, 0) };
        assert_eq!(rates(&mut throttle, behind, 1), [RATE / 2]);
    }

    #[test]
    fn pulls_pause_while_store_rejects_writes() {
        let now = Instant(0);
        let mut throttle = Throttle::new(now, RATE);
        let mut allows = |is_store_full| {
            throttle.on_load_sample(now, LoadSample { is_store_full, ..sample(0, 0) });
            [BackgroundWork::Repair, BackgroundWork::Cleanup].map(|work| throttle.allows_more_data(now, work))
        };
        assert_eq!([allows(true), allows(false)], [[false, true], [true, true]]);
    }

    #[test]
    fn small_samples_adjust_rate_once_per_second() {
        let few = rates(&mut Throttle::new(Instant(0), RATE), sample(2, 1), 20);
        assert_eq!((few[8], few[9], few[18], few[19]), (RATE, RATE / 2, RATE / 2, RATE / 4));
    }

    #[test]
    fn urgent_work_keeps_a_quarter_of_rate() {
        let mut throttle = Throttle::new(Instant(0), RATE);
        rates(&mut throttle, sample(1_000, 1_000), 9);
        let now = throttle.adjusted_at;
        throttle.charge(now, BackgroundWork::Restore, RATE / 4);
        assert_eq!(throttle.paid_until.since(now), Duration::from_secs(1));
        throttle.charge(now, BackgroundWork::Hints, RATE / 4);
        assert_eq!(throttle.paid_until.since(now), Duration::from_secs(5));
        throttle.charge(now, BackgroundWork::Repair, RATE);
        assert_eq!(throttle.paid_until.since(now), MAX_SLOWDOWN_DEBT, "other work must not starve");
    }
}
