//! Measures the clock skew between members as NTP does (RFC 5905, §8), from the timestamps in gossip packets. A probe
//! and its ack yield one offset, from which the network delay cancels out.
//!
//! The cluster time is the median of the members' clocks. A single wrong clock therefore has no effect, not even on its
//! own node. A node that knows too few clocks to outvote a wrong one takes the time from a peer that knows enough.
//!
//! That is an estimate, which every node needs in order to stay writable. Leases need proof, so a node also computes
//! [bounds](Uncertainty) that hold while only a minority of the clocks is wrong (after Marzullo, "Maintaining the Time
//! in a Distributed System", 1984). Each measurement is an interval, which widens as it ages, and whenever this node's
//! monotonic clock may have stood still.
//!
//! Each clock is represented by its *base*: its reading, in milliseconds since 1970, at the moment when this node's
//! monotonic clock was 0. The cluster time is thus unaffected when this node's wall clock is stepped.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_wire::timeouts::MAX_RTT;
use sloop_wire::types::{Instant, NodeId, Now, WallTime};

use super::Timestamps;
use crate::pause::MIN_CLOCK_STEP_MS;
use crate::ring::{ClusterClock, Liveness, Uncertainty};

/// A packet is a sample of the round-trip time only if its sender had the echoed packet for at most this many
/// milliseconds. Otherwise the network may have changed in between.
const MAX_REPLY_DELAY_MS: u64 = 10;

/// The largest error of a measurement, in milliseconds. The cluster time follows only larger changes of the median.
const MAX_ERROR_MS: u64 = MAX_RTT.as_millis() as u64 / 2;

/// Clocks that differ by less than this many milliseconds agree.
const MIN_OFFSET_MS: u64 = 2 * MAX_ERROR_MS;

/// Smaller changes of the cluster time are not jumps. Jitter keeps moving it on a node whose clock is wrong.
const MIN_JUMP_MS: u64 = 2 * MIN_OFFSET_MS;

/// A measurement loses one millisecond of accuracy in this many, because the monotonic clock may drift by 1%.
const DRIFT_ONE_IN: u64 = 100;

/// The measured clocks of all members.
#[derive(Debug)]
pub struct Clocks {
    /// The timing of the last packet from each node.
    last_received: BTreeMap<NodeId, Received>,
    /// The clocks of the other members that are up.
    up: BTreeMap<NodeId, Measurement>,
    /// The last known clocks of members that are down.
    down: BTreeMap<NodeId, Measurement>,
    /// The base of the cluster time according to each member that is up and has confirmed it.
    confirmed: BTreeMap<NodeId, i64>,
    /// Number of members, including this node.
    members: usize,
    /// The base of this node's clock.
    own_base: i64,
    /// That base after the clock's last step of at least [`MIN_CLOCK_STEP_MS`].
    stepped_base: i64,
    /// The base of the cluster time.
    cluster: i64,
    /// By how many seconds another clock that this node has measured disputes that time.
    dispute_seconds: u64,
    /// See [`ClusterClock::steady_since`].
    steady_since: Instant,
}

/// How far another member's clock is ahead of this node's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset {
    /// The offset in milliseconds, which is negative if the other clock is behind.
    pub ms: i64,
    /// The most by which the network delay can have falsified it, in milliseconds.
    pub error_ms: u64,
}

/// The last measurement of a member's clock.
#[derive(Clone, Copy, Debug)]
struct Measurement {
    base: i64,
    error_ms: u64,
    taken_at: Instant,
    /// For how long this node's monotonic clock may have stood still since then, in milliseconds.
    lost_ms: u64,
}

impl Measurement {
    /// Returns the lowest and the highest base that the clock has now, if it is correct.
    fn bounds(&self, now: Instant) -> (i64, i64) {
        let error_ms = self.error_ms + now.since(self.taken_at).as_millis() as u64 / DRIFT_ONE_IN;
        (self.base.saturating_sub_unsigned(error_ms), self.base_if_stopped().saturating_add_unsigned(error_ms))
    }

    fn base_if_stopped(&self) -> i64 {
        self.base.saturating_add_unsigned(self.lost_ms)
    }
}

#[derive(Clone, Copy, Debug)]
struct Received {
    /// Time of sending, by the sender's clock.
    sent_at: WallTime,
    received_at: Instant,
}

impl Clocks {
    pub(super) fn new(now: Now) -> Clocks {
        let own_base = now.wall_offset_ms();
        Clocks {
            last_received: BTreeMap::new(),
            up: BTreeMap::new(),
            down: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            members: 1,
            own_base,
            stepped_base: own_base,
            cluster: own_base,
            dispute_seconds: 0,
            steady_since: now.instant,
        }
    }

    /// Returns the timestamps for a packet that is sent now.
    pub(super) fn timestamps(&self, now: Now, to: NodeId) -> Timestamps {
        let sent_at = now.wall;
        let cluster_time = self.is_confirmed().then(|| WallTime(now.instant.0 / 1_000).offset_by(self.cluster));
        let Some(Received { sent_at: echo, received_at }) = self.last_received.get(&to).copied() else {
            return Timestamps { sent_at, cluster_time, ..Timestamps::default() };
        };
        // Derive the arrival time from the monotonic clock, so that both timestamps agree even if the wall clock was
        // stepped in between.
        let ago = i64::try_from(now.instant.since(received_at).as_millis()).unwrap_or(i64::MAX);
        Timestamps { sent_at, echo, echo_received_at: now.wall.offset_by(-ago), cluster_time }
    }

    /// Records the timestamps of a packet that has just arrived.
    pub(super) fn receive(&mut self, now: Now, from: NodeId, timestamps: Timestamps) {
        self.last_received.insert(from, Received { sent_at: timestamps.sent_at, received_at: now.instant });
        self.read_own_clock(now);
        // If the wall clock has stood still too, only a peer can tell.
        if let Some(their_time) = timestamps.cluster_time
            && let Some((_, latest)) = self.bounds(now.instant)
            && let Some(lost_ms) = their_time.0.checked_sub(WallTime(now.instant.0 / 1_000).offset_by(latest).0)
            && lost_ms >= MIN_OFFSET_MS
        {
            self.on_time_lost(lost_ms);
        }
        if let Some(ClockOffset { ms, error_ms }) = measure_offset(now.wall, timestamps) {
            let base = self.own_base.saturating_add(ms);
            self.up.insert(from, Measurement { base, error_ms, taken_at: now.instant, lost_ms: 0 });
            self.down.remove(&from);
            match timestamps.cluster_time.and_then(|time| time.0.checked_signed_diff(timestamps.sent_at.0)) {
                Some(correction) => self.confirmed.insert(from, base.saturating_add(correction)),
                None => self.confirmed.remove(&from),
            };
        }
    }

    /// Recomputes the cluster time, taking into account that this node's wall clock may have been stepped.
    pub(super) fn update(&mut self, now: Now) {
        let before = self.cluster;
        self.read_own_clock(now);
        self.update_median();
        if self.cluster >= before.saturating_add_unsigned(MIN_JUMP_MS) {
            self.steady_since = now.instant;
        }
    }

    /// Notices a step of the wall clock. A step forward looks just like a suspend, which stops the monotonic clock.
    fn read_own_clock(&mut self, now: Now) {
        self.own_base = now.wall_offset_ms();
        let step_ms = self.own_base.abs_diff(self.stepped_base);
        if step_ms >= MIN_CLOCK_STEP_MS {
            if self.own_base > self.stepped_base {
                self.on_time_lost(step_ms);
            }
            self.stepped_base = self.own_base;
        }
    }

    /// Records that the monotonic clock may have stood still, so that all measurements so far may be behind.
    fn on_time_lost(&mut self, lost_ms: u64) {
        for measurement in self.up.values_mut().chain(self.down.values_mut()) {
            measurement.lost_ms = measurement.lost_ms.saturating_add(lost_ms);
        }
        self.confirmed.clear();
    }

    /// Records which of the `members` are up, and forgets other nodes, for which `liveness` returns `None`.
    pub(super) fn update_members(&mut self, members: usize, liveness: impl Fn(NodeId) -> Option<Liveness>) {
        self.members = members;
        let is_up = |node: &NodeId| liveness(*node).is_some_and(|liveness| liveness != Liveness::Down);
        self.last_received.retain(|node, _| is_up(node));
        self.confirmed.retain(|node, _| is_up(node));
        self.down.extend(self.up.extract_if(.., |node, _| !is_up(node)));
        self.down.retain(|node, _| liveness(*node).is_some());
    }

    /// Returns the offset of a member's clock, if that has been measured.
    pub fn offset(&self, node: NodeId) -> Option<ClockOffset> {
        let Measurement { base, error_ms, lost_ms, .. } = *self.up.get(&node)?;
        Some(ClockOffset { ms: base.saturating_sub(self.own_base), error_ms: error_ms.saturating_add(lost_ms) })
    }

    /// Returns whether a member's clock should be measured now, rather than when its turn comes.
    pub(super) fn is_outdated(&self, now: Instant, node: NodeId) -> bool {
        let bounds = self.up.get(&node).map(|measurement| measurement.bounds(now));
        bounds.is_none_or(|(earliest, latest)| earliest.abs_diff(latest) > MIN_OFFSET_MS)
    }

    /// Returns the cluster time, and how certain it is.
    pub(super) fn cluster_clock(&self, now: Instant) -> ClusterClock {
        // Rounding down spares the usual error of a few milliseconds, and keeps it from changing the view.
        let seconds_between = |early: i64, late: i64| late.saturating_sub(early).max(0).unsigned_abs() / 1_000 * 1_000;
        let uncertainty = self.bounds(now).map_or(Uncertainty::UNBOUNDED, |(earliest, latest)| Uncertainty {
            ahead_ms: seconds_between(earliest, self.cluster),
            behind_ms: seconds_between(self.cluster, latest),
        });
        let known = self.up.keys().filter(|node| !self.is_outdated(now, **node));
        ClusterClock {
            offset_ms: Some(self.cluster),
            wall_offset_ms: Some(self.stepped_base),
            uncertainty,
            is_split: uncertainty != Uncertainty::default() && 1 + known.count() == self.members,
            is_unconfirmed: self.up.is_empty() && (self.down.is_empty() || self.dispute_seconds > 0),
            dispute_seconds: if self.confirmed.is_empty() { self.dispute_seconds } else { 0 },
            steady_since: self.steady_since,
        }
    }

    /// Returns the lowest and the highest base of the true time, or `None` if all known clocks could be wrong.
    ///
    /// With at most f wrong clocks, any f + 1 include a correct one. So the time is not before the (f + 1)th latest
    /// clock, and not after the (f + 1)th earliest.
    fn bounds(&self, now: Instant) -> Option<(i64, i64)> {
        let max_wrong = self.members.saturating_sub(1) / 2;
        let others = self.up.values().chain(self.down.values()).map(|measurement| measurement.bounds(now));
        let (mut lows, mut highs): (Vec<i64>, Vec<i64>) = others.chain([(self.own_base, self.own_base)]).unzip();
        let index = lows.len().checked_sub(max_wrong + 1)?;
        let earliest = *lows.select_nth_unstable(index).1;
        let latest = *highs.select_nth_unstable(max_wrong).1;
        // The bounds cross if half of the clocks disagree with the other half.
        Some((earliest.min(latest), earliest.max(latest)))
    }

    /// Returns whether the clocks that this node has measured give the right time even if one of them is wrong.
    fn is_confirmed(&self) -> bool {
        !self.up.is_empty() && self.dispute_seconds == 0
    }

    /// Returns the bases of the clocks that determine the cluster time, including this node's, in ascending order.
    ///
    /// Members that are down are included with their last known clock. Otherwise, in a three-node cluster, a slow clock
    /// would determine the cluster time as soon as another node went down. However, if more peers are down than up, the
    /// down ones are excluded, because their clocks may have been corrected since.
    fn sorted_bases(&self, base_of: fn(&Measurement) -> i64) -> Vec<i64> {
        let mut all: Vec<i64> = self.up.values().map(base_of).chain([self.own_base]).collect();
        if self.down.len() <= self.up.len() {
            all.extend(self.down.values().map(base_of));
        }
        all.sort_unstable();
        all
    }

    /// Takes the median of the clocks. For an even number it takes the earlier one, so that values expire late rather
    /// than early.
    fn update_median(&mut self) {
        let all = self.sorted_bases(|measurement| measurement.base);
        let middle = (all.len() - 1) / 2;
        let dispute_ms = match all[..] {
            [own] => self.down.values().map(|other| other.base.abs_diff(own)).min().unwrap_or(0),
            [earlier, later] => earlier.abs_diff(later),
            _ => self.sorted_bases(Measurement::base_if_stopped)[middle].abs_diff(all[middle]),
        };
        self.dispute_seconds = if dispute_ms < MIN_OFFSET_MS { 0 } else { dispute_ms.saturating_add(500) / 1_000 };
        let median = match self.confirmed.values().next() {
            Some(confirmed) if !self.is_confirmed() => *confirmed,
            _ => all[middle],
        };
        // Measurements jitter, and every change publishes a new view, so small changes are ignored.
        if median.abs_diff(self.own_base) <= MAX_ERROR_MS {
            self.cluster = self.stepped_base;
        } else if median.abs_diff(self.cluster) > MAX_ERROR_MS {
            self.cluster = median;
        }
    }
}

/// Returns the offset of the sender's clock, or `None` unless the packet is a prompt reply to one from this node.
fn measure_offset(now: WallTime, timestamps: Timestamps) -> Option<ClockOffset> {
    let rtt = now.0.checked_sub(timestamps.echo.0)?;
    if u128::from(rtt) > MAX_RTT.as_millis() {
        return None;
    }
    // Neither packet has arrived before it was sent. The timestamps come from the network, so they can have any value.
    let highest = timestamps.echo_received_at.0.checked_signed_diff(timestamps.echo.0)?;
    let lowest = timestamps.sent_at.0.checked_signed_diff(now.0)?;
    // These two differ by more than the round trip only if a clock has stood still or was stepped in between.
    let error_ms = highest.abs_diff(lowest) / 2 + 1;
    (error_ms <= MAX_ERROR_MS).then(|| ClockOffset { ms: lowest.midpoint(highest), error_ms })
}

/// Returns the round-trip time of a packet that replies promptly to one from this node.
pub(super) fn measure_rtt(now: WallTime, timestamps: Timestamps) -> Option<Duration> {
    let reply_delay = timestamps.sent_at.0.checked_sub(timestamps.echo_received_at.0)?;
    let elapsed = now.0.checked_sub(timestamps.echo.0)?;
    (reply_delay <= MAX_REPLY_DELAY_MS).then(|| Duration::from_millis(elapsed.saturating_sub(reply_delay)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;
    const YEAR: i64 = 365 * 24 * HOUR;
    const START: Instant = Instant(0);
    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// Returns the time on a node that has run for `ms`, and whose wall clock is `ahead` by that many milliseconds.
    fn time(ms: u64, ahead: i64) -> Now {
        Now { instant: Instant(ms * 1_000), wall: WallTime(ms).offset_by(2 * YEAR + ahead) }
    }

    /// Measures a clock that is `ahead`, with a probe that takes `there` and an ack that takes `back` milliseconds.
    fn measured(ahead: i64, there: u64, back: u64) -> Option<i64> {
        let mut local = Clocks::new(time(0, 0));
        let mut remote = Clocks::new(time(0, ahead));
        remote.receive(time(there, ahead), ME, local.timestamps(time(0, 0), OTHER));
        assert_eq!(remote.offset(ME), None, "the first probe echoes nothing");
        local.receive(time(there + 5 + back, 0), OTHER, remote.timestamps(time(there + 5, ahead), ME));
        local.offset(OTHER).map(|offset| offset.ms)
    }

    #[test]
    fn network_delay_cancels_out() {
        assert_eq!(measured(0, 20, 20), Some(0));
        assert_eq!(measured(YEAR, 20, 20), Some(YEAR));
        assert_eq!(measured(5_000, 30, 10), Some(5_010), "the error is half the asymmetry");
        assert_eq!(measured(5_000, 800, 800), None, "slow round trips are discarded");
    }

    #[test]
    fn impossible_timestamps_yield_no_offset() {
        for (now, sent_at, echo, echo_received_at) in
            [(0, u64::MAX, 0, u64::MAX), (u64::MAX, 0, u64::MAX, 0), (5, 5, 6, 5), (u64::MAX, u64::MAX, 0, 0)]
        {
            let [now, sent_at, echo, echo_received_at] = [now, sent_at, echo, echo_received_at].map(WallTime);
            let now = Now { instant: Instant(0), wall: now };
            let mut clocks = Clocks::new(now);
            clocks.receive(now, OTHER, Timestamps { sent_at, echo, echo_received_at, cluster_time: Some(echo) });
            assert_eq!(clocks.offset(OTHER), None, "at {now:?}");
        }
    }

    /// Returns how far the cluster time is ahead of the local clock, given the offsets of the other members.
    fn cluster_offset(clocks: &mut Clocks, offsets: &[i64]) -> i64 {
        let measured =
            |offset: &i64| Measurement { base: clocks.own_base + offset, error_ms: 1, taken_at: START, lost_ms: 0 };
        clocks.up = (1..).map(NodeId).zip(offsets.iter().map(measured)).collect();
        clocks.update_median();
        clocks.cluster - clocks.own_base
    }

    /// Returns the clocks of a node that has measured these offsets in a cluster of so many members.
    fn clocks_of(members: usize, offsets: &[i64]) -> Clocks {
        let mut clocks = Clocks { members, ..Clocks::new(time(0, 0)) };
        cluster_offset(&mut clocks, offsets);
        clocks
    }

    /// Returns by how many seconds the cluster time may be ahead and behind.
    fn uncertainty(clocks: &Clocks, now: Now) -> (u64, u64) {
        let Uncertainty { ahead_ms, behind_ms } = clocks.cluster_clock(now.instant).uncertainty_at(now);
        (ahead_ms / 1_000, behind_ms / 1_000)
    }

    /// Passes the reply to a probe to `clocks`, from a member whose clock and cluster time are `ahead`.
    fn measure(clocks: &mut Clocks, now: Now, from: NodeId, ahead: i64) {
        let theirs = now.wall.offset_by(ahead);
        let reply =
            Timestamps { sent_at: theirs, echo: now.wall, echo_received_at: theirs, cluster_time: Some(theirs) };
        clocks.receive(now, from, reply);
        clocks.update(now);
    }

    #[test]
    fn time_is_certain_if_more_clocks_agree_than_can_be_wrong() {
        let uncertainty_of = |members, offsets: &[i64]| uncertainty(&clocks_of(members, offsets), time(0, 0));
        assert_eq!([uncertainty_of(1, &[]), uncertainty_of(3, &[0]), uncertainty_of(3, &[HOUR, HOUR])], [(0, 0); 3]);
        assert_eq!([uncertainty_of(5, &[0, 0, HOUR]), uncertainty_of(5, &[-HOUR, 0, 0, HOUR])], [(0, 0); 2]);
        assert_eq!(
            [uncertainty_of(2, &[HOUR]), uncertainty_of(3, &[HOUR]), uncertainty_of(5, &[0, HOUR])]
                .map(|uncertainty| uncertainty.0),
            [0; 3]
        );
        assert!(uncertainty_of(2, &[HOUR]).1 >= 3_599 && uncertainty_of(3, &[HOUR]).1 >= 3_599);
        assert_eq!(uncertainty_of(5, &[0, -HOUR]), (3_600, 0), "the two clocks that agree may be the wrong ones");
        for (members, offsets) in [(3, &[][..]), (5, &[0])] {
            assert_eq!(clocks_of(members, offsets).cluster_clock(START).uncertainty, Uncertainty::UNBOUNDED);
        }
    }

    #[test]
    fn old_measurements_prove_less() {
        let clocks = clocks_of(3, &[0, 0]);
        assert_eq!([90_000, 500_000].map(|ms| uncertainty(&clocks, time(ms, 0))), [(0, 0), (5, 5)]);
        assert_eq!([10_000, 90_000].map(|ms| clocks.is_outdated(time(ms, 0).instant, OTHER)), [false, true]);
    }

    #[test]
    fn suspend_leaves_the_time_uncertain_until_a_peer_is_measured() {
        let mut clocks = clocks_of(3, &[0, 0]);
        let resumed = time(10, 15_000);
        assert_eq!(uncertainty(&clocks, resumed), (0, 15), "a shard notices before the control thread does");
        clocks.update(resumed);
        assert_eq!(uncertainty(&clocks, resumed), (0, 15));
        measure(&mut clocks, resumed, OTHER, 0);
        assert_eq!(uncertainty(&clocks, resumed), (0, 0));
        assert_eq!(clocks.cluster_clock(resumed.instant).time_at(resumed), resumed.wall);
    }

    #[test]
    fn first_packet_reveals_that_both_clocks_have_stood_still() {
        let mut clocks = clocks_of(3, &[0, 0]);
        let (resumed, theirs) = (time(10, 0), time(10, 15_000).wall);
        clocks.receive(
            resumed,
            OTHER,
            Timestamps { sent_at: theirs, cluster_time: Some(theirs), ..Default::default() },
        );
        assert!(uncertainty(&clocks, resumed).1 >= 14);
        measure(&mut clocks, resumed, OTHER, 15_000);
        assert_eq!(clocks.cluster_clock(resumed.instant).time_at(resumed), theirs);
        assert_eq!(uncertainty(&clocks, resumed).1, 0);
    }

    #[test]
    fn one_wrong_clock_does_not_affect_cluster_time() {
        let offset = |offsets: &[i64]| cluster_offset(&mut Clocks::new(time(0, 0)), offsets);
        assert_eq!((offset(&[30, HOUR]), offset(&[-20, -HOUR])), (0, 0));
        assert_eq!((offset(&[HOUR, HOUR + 9]), offset(&[-HOUR, -HOUR])), (HOUR, -HOUR));
        assert_eq!((offset(&[HOUR]), offset(&[-HOUR])), (0, -HOUR), "of two, the slower one counts");
        assert_eq!((offset(&[]), offset(&[400, 450])), (0, 0));
    }

    #[test]
    fn one_clock_cannot_confirm_the_time() {
        let state_of = |offsets: &[i64]| {
            let mut clocks = Clocks::new(time(0, 0));
            cluster_offset(&mut clocks, offsets);
            let clock = clocks.cluster_clock(START);
            (clock.is_unconfirmed, clock.dispute_seconds)
        };
        assert_eq!(state_of(&[]), (true, 0));
        assert_eq!([state_of(&[HOUR]), state_of(&[-HOUR])], [(false, 3_600); 2]);
        assert_eq!([state_of(&[900]), state_of(&[0, -HOUR])], [(false, 0); 2]);
    }

    #[test]
    fn isolated_node_remembers_whether_its_clock_is_disputed() {
        for (offset, expected) in [(HOUR, (true, 3_600)), (0, (false, 0))] {
            let mut clocks = Clocks::new(time(0, 0));
            cluster_offset(&mut clocks, &[offset, offset]);
            clocks.update_members(3, |_| Some(Liveness::Down));
            clocks.update_median();
            let clock = clocks.cluster_clock(START);
            assert_eq!((clock.is_unconfirmed, clock.dispute_seconds), expected);
        }
    }

    #[test]
    fn disputed_time_is_taken_from_a_peer_that_knows_three_clocks() {
        let mut slow = Clocks::new(time(0, -HOUR));
        let mut peer = Clocks::new(time(0, 0));
        cluster_offset(&mut peer, &[-HOUR, 0]);
        peer.receive(time(0, 0), ME, slow.timestamps(time(0, -HOUR), OTHER));
        slow.receive(time(0, -HOUR), OTHER, peer.timestamps(time(0, 0), ME));
        slow.update(time(0, -HOUR));
        assert_eq!(slow.cluster, peer.cluster);
        assert_eq!(slow.timestamps(time(0, -HOUR), OTHER).cluster_time, None, "two nodes must not confirm each other");
    }

    #[test]
    fn wrong_clock_is_outvoted_by_down_member() {
        let mut clocks = Clocks::new(time(0, 0));
        cluster_offset(&mut clocks, &[0, -HOUR]);
        let mut offset_with = |liveness: [Option<Liveness>; 2]| {
            clocks.update_members(3, |node| liveness[node.0 as usize - 1]);
            clocks.update_median();
            clocks.cluster - clocks.own_base
        };
        let up = Some(Liveness::Up);
        let down = Some(Liveness::Down);
        assert_eq!(offset_with([up, up]), 0);
        assert_eq!(offset_with([down, up]), 0);
        assert_eq!(offset_with([None, up]), -HOUR, "only two members are left");
        assert_eq!(offset_with([None, down]), 0, "an isolated node uses its own clock");
    }

    #[test]
    fn small_changes_are_ignored() {
        let mut clocks = Clocks::new(time(0, 0));
        let offsets = [0, 5_000, 5_400, 4_600, 6_100, 300].map(|offset| cluster_offset(&mut clocks, &[offset; 2]));
        assert_eq!(offsets, [0, 5_000, 5_000, 5_000, 6_100, 0]);
        clocks.update_members(1, |_| None);
        assert_eq!((clocks.cluster_clock(START).is_reliable(), clocks.offset(ME)), (true, None));
    }

    #[test]
    fn single_node_follows_its_stepped_clock() {
        let mut clocks = Clocks::new(time(0, HOUR));
        let before = clocks.cluster_clock(START).offset_ms.unwrap();
        clocks.update(time(50, 0));
        assert_eq!(clocks.cluster_clock(START).offset_ms, Some(before - HOUR));
    }

    #[test]
    fn cluster_time_ignores_a_stepped_local_clock() {
        let mut clocks = Clocks::new(time(0, 0));
        cluster_offset(&mut clocks, &[0, 0]);
        let before = clocks.cluster;
        let new_node = NodeId(9);
        clocks.receive(time(50, HOUR), new_node, Timestamps { sent_at: WallTime(7), ..Timestamps::default() });
        clocks.update(time(50, HOUR));
        assert_eq!((clocks.cluster, clocks.offset(ME).map(|offset| offset.ms)), (before, Some(-HOUR)));
        let Timestamps { sent_at, echo, echo_received_at, .. } = clocks.timestamps(time(60, -HOUR), new_node);
        assert_eq!((sent_at.0 - echo_received_at.0, echo), (10, WallTime(7)), "both timestamps use the new clock");
    }
}
