//! The budget of background work: how many bytes a second a core spends on hints, repairs, transfers, cleanup and
//! garbage collection together.
//!
//! All of this work draws on one account, so no kind of work has a rate of its own. Each kind may overdraw the account
//! by its own limit: while urgent work overdraws the account, other work waits. The limit grows while a kind of work
//! waits, so each kind gets its turn within some seconds.
//!
//! The rate halves while clients wait for nearly as long as the latency objective allows, or while the disk is behind.
//! Otherwise the rate grows again. A node that sends data to others charges its own budget too, and asks them to pause.
//!
//! Garbage collection must keep up with clients however low the rate is. So each write of a key that expires or is
//! deleted pays for the collection of one key, and only a backlog beyond that draws on the account.

use std::time::Duration;

use sloop_wire::types::Instant;

use super::background_work::BackgroundWork;
use super::io::LoadSample;
use super::limits::{MAX_GC_CREDIT, MAX_PEER_PAUSE};
use super::stats::Stats;

/// What a set costs beside its bytes: merging a set takes some 10 us, however small the set is.
pub const KEY_COST: u64 = 1_024;

/// What a question about one key costs.
pub(super) const LOOKUP_COST: u64 = 512;

/// The cost of a scan that returned this many keys or digests, and skipped this many other keys.
pub(super) fn scan_cost(returned: usize, skipped: u64) -> u64 {
    64 * returned as u64 + 8 * skipped
}

/// The lowest rate, as a part of the highest one.
const MIN_RATE_DIVISOR: u64 = 16;

/// Work that restores missing copies keeps this part of the highest rate: a missing copy is a risk, and a late reply is
/// not.
const MIN_URGENT_RATE_DIVISOR: u64 = 4;

/// The rate grows by this part of the highest one at a time.
const RATE_STEP_DIVISOR: u64 = 32;

/// This many replies show within [`SHORT_ADJUST_INTERVAL`] whether clients wait for too long. With fewer replies, the core looks
/// at [`LONG_ADJUST_INTERVAL`].
const MIN_SAMPLE_REPLIES: u32 = 64;
const SHORT_ADJUST_INTERVAL: Duration = Duration::from_millis(100);
const LONG_ADJUST_INTERVAL: Duration = Duration::from_secs(1);

/// A single late reply has other reasons than background work.
const MIN_SLOW_REPLIES: u32 = 2;

/// No account is overdrawn for longer than this: copying one large value must not stop all other work for minutes.
const MAX_DEBT: Duration = MAX_PEER_PAUSE;

/// Work for other nodes may overdraw the account by this much less than the core's own work.
const PEER_OVERDRAFT_PENALTY: Duration = Duration::from_millis(80);

/// While a kind of work waits, its overdraft grows by one in this many parts of the time.
const AGING_DIVISOR: u32 = 20;
const MAX_AGING_BONUS: Duration = Duration::from_secs(1);

impl BackgroundWork {
    /// How far the work may overdraw the account. An idle core looks every 100 ms whether work may go on, so a lower
    /// limit would not use the whole rate.
    fn overdraft(self) -> Duration {
        Duration::from_millis(match self {
            BackgroundWork::Hints | BackgroundWork::Restore => 520,
            BackgroundWork::Repair => 320,
            BackgroundWork::ReadRepair => 270,
            BackgroundWork::Transfer => 220,
            BackgroundWork::Cleanup | BackgroundWork::Gc => 120,
        })
    }
}

/// The budget of one core.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// The highest rate, in bytes a second.
    max_rate: u64,
    rate: u64,
    /// At the present rate, everything so far is paid by this time.
    paid_until: Instant,
    /// When each kind of work last had its turn.
    last_charged: [Instant; BackgroundWork::ALL.len()],
    /// What each kind of work has cost.
    spent: [u64; BackgroundWork::ALL.len()],
    /// Number of keys whose collection writes have paid for.
    gc_credit: u32,
    /// Requests since the rate was last changed.
    sample: LoadSample,
    /// The store refuses writes, so this core should not ask other nodes for data.
    is_store_full: bool,
    /// Only the reserve of the disk is left.
    pub(crate) is_out_of_space: bool,
    adjusted_at: Instant,
}

impl Throttle {
    /// A budget of at most this many bytes a second.
    pub(crate) fn new(now: Instant, rate_max: u64) -> Throttle {
        let rate_max = rate_max.max(1);
        Throttle {
            max_rate: rate_max,
            rate: rate_max,
            paid_until: now,
            last_charged: [now; BackgroundWork::ALL.len()],
            spent: [0; BackgroundWork::ALL.len()],
            gc_credit: 0,
            sample: LoadSample::default(),
            is_store_full: false,
            is_out_of_space: false,
            adjusted_at: now,
        }
    }

    /// Whether the next piece of work may begin now.
    pub(crate) fn allows(&self, now: Instant, work: BackgroundWork) -> bool {
        self.delay(now, work).is_zero()
    }

    /// Whether this core may ask another node for the next data to copy. A cleanup copies nothing to this node.
    pub(crate) fn allows_more_data(&self, now: Instant, work: BackgroundWork) -> bool {
        let has_room = !self.is_store_full || work == BackgroundWork::Cleanup;
        has_room && self.allows(now, work)
    }

    /// Returns how many more keys garbage collection may start on, while `in_progress` keys have not been charged yet.
    /// It waits for a store that is overloaded, but not for one that needs it to free space.
    pub(crate) fn gc_quota(&self, now: Instant, in_progress: usize) -> usize {
        if self.is_store_full && !self.is_out_of_space {
            0
        } else if self.allows(now, BackgroundWork::Gc) {
            usize::MAX
        } else {
            (self.gc_credit as usize).saturating_sub(in_progress)
        }
    }

    /// Pays for the collection of one key in advance.
    pub(crate) fn credit_gc(&mut self) {
        self.gc_credit = (self.gc_credit + 1).min(MAX_GC_CREDIT);
    }

    /// Charges the removal of a key or of its expired values, unless a write has paid for it.
    pub(crate) fn charge_collected_key(&mut self, now: Instant) {
        match self.gc_credit.checked_sub(1) {
            Some(left) => self.gc_credit = left,
            None => self.charge(now, BackgroundWork::Gc, KEY_COST),
        }
    }

    /// How long the next piece of work has to wait.
    pub(crate) fn delay(&self, now: Instant, work: BackgroundWork) -> Duration {
        let waited = now.since(self.last_charged[work as usize]);
        let growth = (waited / AGING_DIVISOR).min(MAX_AGING_BONUS);
        self.paid_until.since(now + work.overdraft() + growth)
    }

    /// How long another node should pause before it asks this core for more data, after the last answer was charged.
    /// The core's own work of the same kind comes first: if this node has the only copy of some data, no other node may
    /// know this.
    pub(crate) fn peer_pause(&self, now: Instant, work: BackgroundWork) -> Duration {
        self.paid_until.since(now + work.overdraft().saturating_sub(PEER_OVERDRAFT_PENALTY))
    }

    /// Charges work to the account. `cost` is in bytes.
    pub(crate) fn charge(&mut self, now: Instant, work: BackgroundWork, cost: u64) {
        let rate = match work {
            BackgroundWork::Hints | BackgroundWork::Restore => {
                self.rate.max(self.max_rate / MIN_URGENT_RATE_DIVISOR).max(1)
            }
            _ => self.rate,
        };
        let paid_until = self.paid_until.max(now) + Duration::from_micros(cost.saturating_mul(1_000_000) / rate);
        self.paid_until = paid_until.min(now + MAX_DEBT);
        self.last_charged[work as usize] = now;
        self.spent[work as usize] += cost;
    }

    /// The core has served these requests since the last call. Changes the rate once that shows enough.
    pub(crate) fn on_load_sample(&mut self, now: Instant, served: LoadSample) {
        self.is_store_full = served.is_store_full;
        self.is_out_of_space = served.is_out_of_space;
        let LoadSample { replies, slow: late, is_disk_behind, .. } = &mut self.sample;
        *replies += served.replies;
        *late += served.slow;
        *is_disk_behind |= served.is_disk_behind;
        let is_clear = *replies == 0 || MIN_SAMPLE_REPLIES <= *replies || *is_disk_behind;
        if now.since(self.adjusted_at) < if is_clear { SHORT_ADJUST_INTERVAL } else { LONG_ADJUST_INTERVAL } {
            return;
        }
        // One reply in a hundred may be late.
        let is_late = MIN_SLOW_REPLIES <= *late && *replies < late.saturating_mul(100);
        let rate_min = (self.max_rate / MIN_RATE_DIVISOR).max(1);
        self.rate = match is_late || *is_disk_behind {
            true => (self.rate / 2).max(rate_min),
            false => (self.rate + self.max_rate / RATE_STEP_DIVISOR + 1).min(self.max_rate),
        };
        (self.sample, self.adjusted_at) = (LoadSample::default(), now);
    }

    /// Adds the present rate, and what each kind of work has cost, to `stats`.
    pub(crate) fn add_stats(&self, stats: Stats) -> Stats {
        Stats { background_rate: self.rate, background_bytes: self.spent, ..stats }
    }
}

/// What a set costs that is copied.
pub(super) fn copy_cost(key_bytes: usize, set_bytes: usize) -> u64 {
    KEY_COST + (key_bytes + set_bytes) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 1 << 20;
    const TICK: Duration = Duration::from_millis(10);

    /// What each of these kinds of work spends in so many seconds, if all of them always have a page of 64 KiB to copy.
    fn spent(works: &[BackgroundWork], seconds: u32) -> Vec<u64> {
        let (mut budget, mut now) = (Throttle::new(Instant(0), RATE), Instant(0));
        while now < Instant(0) + seconds * Duration::from_secs(1) {
            now = now + TICK;
            // The least urgent kind asks first.
            for work in works.iter().rev() {
                while budget.allows(now, *work) {
                    budget.charge(now, *work, 64 * 1_024);
                }
            }
        }
        works.iter().map(|work| budget.spent[*work as usize]).collect()
    }

    #[test]
    fn urgent_work_has_priority_without_starvation() {
        use BackgroundWork::{Cleanup, Hints, Repair, Transfer};
        let alone = spent(&[Cleanup], 60)[0];
        assert!((60 * RATE..62 * RATE).contains(&alone), "idle capacity is used: {alone}");
        let all = spent(&[Hints, Repair, Transfer, Cleanup], 60);
        assert!(all.iter().sum::<u64>() < 62 * RATE, "{all:?}");
        assert!(all.iter().sum::<u64>() * 8 / 10 < all[0], "{all:?}");
        assert!(all.iter().all(|spent| 4 * 64 * 1_024 <= *spent), "{all:?}");
    }

    fn sample(replies: u32, late: u32) -> LoadSample {
        LoadSample { replies, slow: late, ..LoadSample::default() }
    }

    /// The rate after each of so many looks.
    fn rates(budget: &mut Throttle, now: &mut Instant, served: LoadSample, looks: usize) -> Vec<u64> {
        let look = |_| {
            *now = *now + SHORT_ADJUST_INTERVAL;
            budget.on_load_sample(*now, served);
            budget.rate
        };
        (0..looks).map(look).collect()
    }

    #[test]
    fn rate_halves_under_high_latency_and_recovers() {
        let (mut budget, mut now) = (Throttle::new(Instant(0), RATE), Instant(0));
        assert_eq!(rates(&mut budget, &mut now, sample(1_000, 10), 3), [RATE; 3], "one reply in a hundred may be late");
        let late = rates(&mut budget, &mut now, sample(1_000, 11), 6);
        assert_eq!(late, [RATE / 2, RATE / 4, RATE / 8, RATE / 16, RATE / 16, RATE / 16]);
        let back = rates(&mut budget, &mut now, sample(1_000, 0), 30);
        assert!(back.is_sorted() && back[15] < RATE && back[29] == RATE, "{back:?}");
        let behind = LoadSample { is_disk_behind: true, ..sample(0, 0) };
        assert_eq!(rates(&mut budget, &mut now, behind, 1), [RATE / 2]);
    }

    #[test]
    fn pulls_pause_while_store_rejects_writes() {
        let (mut budget, now) = (Throttle::new(Instant(0), RATE), Instant(0));
        let mut allows = |is_store_full| {
            budget.on_load_sample(now, LoadSample { is_store_full, ..sample(0, 0) });
            [BackgroundWork::Repair, BackgroundWork::Cleanup].map(|work| budget.allows_more_data(now, work))
        };
        assert_eq!([allows(true), allows(false)], [[false, true], [true, true]]);
    }

    #[test]
    fn small_samples_adjust_rate_once_per_second() {
        let (mut budget, mut now) = (Throttle::new(Instant(0), RATE), Instant(0));
        let few = rates(&mut budget, &mut now, sample(2, 1), 20);
        assert_eq!((few[8], few[9], few[18], few[19]), (RATE, RATE / 2, RATE / 2, RATE / 4));
    }

    #[test]
    fn urgent_work_keeps_a_quarter_of_rate() {
        let (mut budget, mut now) = (Throttle::new(Instant(0), RATE), Instant(0));
        rates(&mut budget, &mut now, sample(1_000, 1_000), 9);
        budget.charge(now, BackgroundWork::Hints, RATE / 4);
        assert_eq!(budget.paid_until.since(now), Duration::from_secs(1));
        budget.charge(now, BackgroundWork::Repair, RATE / 4);
        assert_eq!(budget.paid_until.since(now), Duration::from_secs(5));
        budget.charge(now, BackgroundWork::Repair, RATE);
        assert_eq!(budget.paid_until.since(now), MAX_DEBT, "other work must have its turn");
    }
}
