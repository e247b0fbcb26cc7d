//! The network distance to a node: its round-trip time (RTT), and the order in which nodes are preferred.
//!
//! The RTT is the minimum of the recent samples, as in BBR (Cardwell et al., 2016). Queueing and a busy node can only
//! add to a sample, so the minimum is the part that is due to distance.

use std::time::Duration;

use sloop_wire::ring::region_of;
use sloop_wire::timeouts::MAX_RTT;
use sloop_wire::types::Instant;

/// Shorter round trips count as 0. They occur within one site, and every timer leaves room for them.
pub const MIN_RTT: Duration = Duration::from_millis(4);

/// The interval at which to take samples until an estimate [is settled](RttEstimator::is_settled).
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Samples that arrive within this time count as one, because a node that resumes answers its whole backlog at once.
const SLOT: Duration = Duration::from_millis(400);

/// Number of slots from which the minimum is taken. An increase is thus confirmed after about 2 s.
const SLOTS: usize = 5;

/// An estimate ignores changes of up to this much, and of up to an eighth of its value.
const RESOLUTION: Duration = Duration::from_millis(2);

/// Returns the time that a timer allows for round trips of `rtt` in total. It adds a quarter for jitter and rounding.
#[inline]
pub fn with_jitter(rtt: Duration) -> Duration {
    if rtt.is_zero() { rtt } else { rtt + rtt / 4 }
}

/// Estimates the RTT to one node. The estimate falls at once, but rises only if all recent samples are higher.
#[derive(Clone, Debug, Default)]
pub struct RttEstimator {
    /// The lowest sample of each slot, newest first.
    slots: [Option<Duration>; SLOTS],
    slot_started_at: Instant,
    rtt: Duration,
}

impl RttEstimator {
    /// Records a round trip that has just completed.
    pub fn on_sample(&mut self, now: Instant, sample: Duration) {
        if sample > MAX_RTT {
            return;
        }
        match &mut self.slots[0] {
            Some(lowest) if now.since(self.slot_started_at) < SLOT => *lowest = sample.min(*lowest),
            _ => {
                self.slots.rotate_right(1);
                self.slots[0] = Some(sample);
                self.slot_started_at = now;
            }
        }
        let lowest = self.slots.into_iter().flatten().fold(sample, Duration::min);
        if lowest.abs_diff(self.rtt) > RESOLUTION.max(self.rtt / 8) {
            self.rtt = ignore_short(lowest);
        }
    }

    /// Returns the estimate, which is 0 within one site and before the first sample.
    pub fn rtt(&self) -> Duration {
        self.rtt
    }

    /// Returns the estimate, or the latest sample if that is higher. It anticipates an increase that is not confirmed.
    pub fn upper_bound(&self) -> Duration {
        ignore_short(self.slots[0].unwrap_or_default()).max(self.rtt)
    }

    /// Returns whether further samples are unlikely to change the estimate.
    pub fn is_settled(&self) -> bool {
        let needed = if self.rtt.is_zero() { 1 } else { SLOTS };
        self.slots[needed - 1].is_some() && self.upper_bound() <= with_jitter(self.rtt) + RESOLUTION
    }
}

fn ignore_short(rtt: Duration) -> Duration {
    if rtt < MIN_RTT { Duration::ZERO } else { rtt }
}

/// What two nodes have in common according to their zones, nearest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Proximity {
    /// The nodes are in the same zone, or neither has one.
    #[default]
    SameZone,
    /// The nodes are in different zones of one region.
    SameRegion,
    /// The nodes are in different regions.
    Remote,
}

impl Proximity {
    /// Compares two zones.
    pub fn between(zone: &str, other: &str) -> Proximity {
        if zone == other {
            Proximity::SameZone
        } else if region_of(zone) == region_of(other) {
            Proximity::SameRegion
        } else {
            Proximity::Remote
        }
    }
}

/// The sort key that puts the nearest node first. Nodes that are about equally near have equal keys, so that they share
/// the load. The zones decide among nodes whose round trips are similar or have not been measured yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Distance {
    /// The RTT in milliseconds, rounded down to three significant bits.
    pub(crate) band: u32,
    proximity: Proximity,
}

impl Distance {
    /// Returns the distance of a node with this RTT and proximity.
    #[inline]
    pub fn new(rtt: Duration, proximity: Proximity) -> Distance {
        if rtt < MIN_RTT {
            return Distance { band: 0, proximity };
        }
        let millis = u32::try_from(rtt.as_millis()).unwrap_or(u32::MAX);
        let dropped_bits = millis.ilog2() - 2;
        Distance { band: millis >> dropped_bits << dropped_bits, proximity }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds samples in milliseconds to an estimator, `gap` apart, and returns the estimate after each.
    fn estimates(estimator: &mut RttEstimator, gap: Duration, samples: &[u64]) -> Vec<u128> {
        let mut now = estimator.slot_started_at + SAMPLE_INTERVAL;
        let mut estimates = Vec::new();
        for &sample in samples {
            estimator.on_sample(now, Duration::from_millis(sample));
            estimates.push(estimator.rtt().as_millis());
            now = now + gap;
        }
        estimates
    }

    #[test]
    fn estimate_falls_at_once_and_rises_once_confirmed() {
        let mut estimator = RttEstimator::default();
        assert!(!estimator.is_settled());
        assert_eq!(estimates(&mut estimator, SAMPLE_INTERVAL, &[1, 80, 82, 81, 83]), [0; 5]);
        assert_eq!((estimator.is_settled(), estimator.upper_bound().as_millis()), (false, 83));
        assert_eq!(estimates(&mut estimator, SAMPLE_INTERVAL, &[81, 75, 88, 30, 0]), [80, 80, 80, 30, 0]);
        assert!(estimator.is_settled());
    }

    #[test]
    fn backlog_of_resumed_node_is_not_distance() {
        let mut estimator = RttEstimator::default();
        estimates(&mut estimator, SAMPLE_INTERVAL, &[1]);
        let backlog = [5_000, 990, 900, 800, 700, 600, 500, 400];
        assert_eq!(estimates(&mut estimator, Duration::from_millis(1), &backlog), [0; 8]);
    }

    #[test]
    fn similar_round_trips_are_equally_near() {
        let distance = |millis, zone| Distance::new(Duration::from_millis(millis), Proximity::between("eu/a", zone));
        assert_eq!(distance(81, "us/a"), distance(90, "us/b"));
        assert!(
            [distance(3, "eu/a"), distance(0, "eu/b"), distance(0, "us"), distance(80, "us"), distance(100, "us")]
                .is_sorted_by(|near, far| near < far)
        );
    }
}
