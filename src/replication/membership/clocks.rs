//! Measures the clock skew between members as NTP does (RFC 5905, §8), from the timestamps in gossip packets. A probe
//! and its ack yield one offset, from which the network delay cancels out.
//!
//! The cluster time is the median of the members' clocks. A single wrong clock therefore has no effect, not even on its
//! own node. A node that knows too few clocks to outvote a wrong one takes the time from a peer that knows enough.
//!
//! Each clock is represented by its *base*: its reading, in milliseconds since 1970, at the moment when this node's
//! monotonic clock was 0. The cluster time is thus unaffected when this node's wall clock is stepped.

use std::collections::BTreeMap;
use std::time::Duration;

use sloop_hedging::distance::MAX_RTT;
use sloop_wire::types::{Instant, NodeId, Now, WallTime};

use super::Timestamps;
use crate::ring::{ClusterClock, Liveness};

/// A packet is a sample of the round-trip time only if its sender had the echoed packet for at most this many
/// milliseconds. Otherwise the network may have changed in between.
const MAX_REPLY_DELAY_MS: u64 = 10;

/// Offsets below this many milliseconds are ignored. NTP keeps clocks within a few milliseconds, and a busy network
/// adds an error of up to [`MAX_RTT`] / 2.
const MIN_OFFSET_MS: u64 = 1_000;

/// While the cluster time follows the local clock, changes below this many milliseconds are not published to shards.
const MIN_CORRECTION_MS: u64 = 100;

/// Smaller changes of the cluster time are not jumps. Jitter keeps moving it by about [`MIN_OFFSET_MS`] on a node whose
/// clock is off by that much.
const MIN_JUMP_MS: u64 = 2 * MIN_OFFSET_MS;

/// The measured clocks of all members.
#[derive(Debug)]
pub struct Clocks {
    /// The timing of the last packet from each node.
    last_received: BTreeMap<NodeId, Received>,
    /// The bases of the clocks of the other members that are up.
    up: BTreeMap<NodeId, i64>,
    /// The last known bases of members that are down.
    down: BTreeMap<NodeId, i64>,
    /// The base of the cluster time according to each member that is up and has confirmed it.
    confirmed: BTreeMap<NodeId, i64>,
    /// The base of this node's clock.
    own_base: i64,
    /// The base of the cluster time.
    cluster: i64,
    /// By how many seconds another clock that this node has measured disputes that time.
    dispute_seconds: u64,
    /// See [`ClusterClock::steady_since`].
    steady_since: Instant,
}

#[derive(Clone, Copy, Debug)]
struct Received {
    /// Time of sending, by the sender's clock.
    sent_at: WallTime,
    received_at: Instant,
}

impl Clocks {
    pub(super) fn new(now: Now) -> Clocks {
        let own_base = base(now);
        Clocks {
            last_received: BTreeMap::new(),
            up: BTreeMap::new(),
            down: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            own_base,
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
        if let Some(offset) = measure_offset(now.wall, timestamps) {
            let their_base = base(now).saturating_add(offset);
            self.up.insert(from, their_base);
            self.down.remove(&from);
            match timestamps.cluster_time.and_then(|time| time.0.checked_signed_diff(timestamps.sent_at.0)) {
                Some(correction) => self.confirmed.insert(from, their_base.saturating_add(correction)),
                None => self.confirmed.remove(&from),
            };
        }
    }

    /// Recomputes the cluster time, taking into account that this node's wall clock may have been stepped.
    pub(super) fn update(&mut self, now: Now) {
        let before = self.cluster;
        self.own_base = base(now);
        self.update_median();
        if self.cluster >= before.saturating_add_unsigned(MIN_JUMP_MS) {
            self.steady_since = now.instant;
        }
    }

    /// Records which members are up, and forgets nodes that are not members, for which `liveness` returns `None`.
    pub(super) fn update_members(&mut self, liveness: impl Fn(NodeId) -> Option<Liveness>) {
        let is_up = |node: &NodeId| liveness(*node).is_some_and(|liveness| liveness != Liveness::Down);
        self.last_received.retain(|node, _| is_up(node));
        self.confirmed.retain(|node, _| is_up(node));
        self.down.extend(self.up.extract_if(.., |node, _| !is_up(node)));
        self.down.retain(|node, _| liveness(*node).is_some());
    }

    /// Returns how many milliseconds a member's clock is ahead of this node's, if that has been measured.
    pub fn offset(&self, node: NodeId) -> Option<i64> {
        self.up.get(&node).map(|base| base.saturating_sub(self.own_base))
    }

    /// Returns the cluster time. It is reliable if the clocks of a majority of the `members` are known.
    pub fn cluster_clock(&self, members: usize) -> ClusterClock {
        ClusterClock {
            offset_ms: Some(self.cluster),
            is_reliable: members < 2 * (self.up.len() + 1),
            is_unconfirmed: self.up.is_empty() && (self.down.is_empty() || self.dispute_seconds > 0),
            dispute_seconds: if self.confirmed.is_empty() { self.dispute_seconds } else { 0 },
            steady_since: self.steady_since,
        }
    }

    /// Returns whether the clocks that this node has measured give the right time even if one of them is wrong.
    fn is_confirmed(&self) -> bool {
        !self.up.is_empty() && self.dispute_seconds == 0
    }

    /// Takes the median of all clocks, including this node's. For an even number it takes the earlier one, so that
    /// values expire late rather than early.
    ///
    /// Members that are down are included with their last known clock. Otherwise, in a three-node cluster, a slow clock
    /// would determine the cluster time as soon as another node went down. However, if more peers are down than up, the
    /// down ones are excluded, because their clocks may have been corrected since.
    fn update_median(&mut self) {
        let mut all: Vec<i64> = self.up.values().copied().chain([self.own_base]).collect();
        if self.down.len() <= self.up.len() {
            all.extend(self.down.values());
        }
        all.sort_unstable();
        let dispute_ms = match all[..] {
            [own] => self.down.values().map(|other| other.abs_diff(own)).min().unwrap_or(0),
            [earlier, later] => earlier.abs_diff(later),
            _ => 0,
        };
        self.dispute_seconds = if dispute_ms < MIN_OFFSET_MS { 0 } else { dispute_ms.saturating_add(500) / 1_000 };
        let median = match self.confirmed.values().next() {
            Some(confirmed) if !self.is_confirmed() => *confirmed,
            _ => all[(all.len() - 1) / 2],
        };
        // Measurements jitter, and every change publishes a new view, so small changes are ignored.
        let (base, min_change) = if median.abs_diff(self.own_base) < MIN_OFFSET_MS {
            (self.own_base, MIN_CORRECTION_MS)
        } else {
            (median, MIN_OFFSET_MS)
        };
        if self.cluster.abs_diff(base) >= min_change {
            self.cluster = base;
        }
    }
}

fn base(now: Now) -> i64 {
    let [wall, running] = [now.wall.0, now.instant.0 / 1_000].map(|ms| i64::try_from(ms).unwrap_or(i64::MAX));
    wall - running
}

/// Returns how many milliseconds the sender's clock is ahead (negative if behind). Returns `None` unless the packet is
/// a prompt reply to one from this node.
fn measure_offset(now: WallTime, timestamps: Timestamps) -> Option<i64> {
    let rtt = now.0.checked_sub(timestamps.echo.0)?;
    if u128::from(rtt) > MAX_RTT.as_millis() {
        return None;
    }
    // The timestamps come from the network, so they can have any value.
    let between = |late: WallTime, early: WallTime| i128::from(late.0) - i128::from(early.0);
    let offset = (between(timestamps.echo_received_at, timestamps.echo) + between(timestamps.sent_at, now)) / 2;
    i64::try_from(offset).ok()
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
        local.offset(OTHER)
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
        clocks.up = offsets.iter().zip(1..).map(|(offset, node)| (NodeId(node), clocks.own_base + offset)).collect();
        clocks.update_median();
        clocks.cluster - clocks.own_base
    }

    #[test]
    fn one_wrong_clock_does_not_affect_cluster_time() {
        let offset = |offsets: &[i64]| cluster_offset(&mut Clocks::new(time(0, 0)), offsets);
        assert_eq!((offset(&[30, HOUR]), offset(&[-20, -HOUR])), (0, 0));
        assert_eq!((offset(&[HOUR, HOUR + 9]), offset(&[-HOUR, -HOUR])), (HOUR, -HOUR));
        assert_eq!((offset(&[HOUR]), offset(&[-HOUR])), (0, -HOUR), "of two, the slower one counts");
        assert_eq!((offset(&[]), offset(&[900, 950])), (0, 0));
    }

    #[test]
    fn one_clock_cannot_confirm_the_time() {
        let state_of = |offsets: &[i64]| {
            let mut clocks = Clocks::new(time(0, 0));
            cluster_offset(&mut clocks, offsets);
            let clock = clocks.cluster_clock(3);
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
            clocks.update_members(|_| Some(Liveness::Down));
            clocks.update_median();
            let clock = clocks.cluster_clock(3);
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
        assert_eq!(slow.cluster_clock(3), peer.cluster_clock(3));
        assert_eq!(slow.timestamps(time(0, -HOUR), OTHER).cluster_time, None, "two nodes must not confirm each other");
    }

    #[test]
    fn wrong_clock_is_outvoted_by_down_member() {
        let mut clocks = Clocks::new(time(0, 0));
        cluster_offset(&mut clocks, &[0, -HOUR]);
        let mut offset_with = |liveness: [Option<Liveness>; 2]| {
            clocks.update_members(|node| liveness[node.0 as usize - 1]);
            clocks.update_median();
            (clocks.cluster - clocks.own_base, clocks.cluster_clock(3).is_reliable)
        };
        let up = Some(Liveness::Up);
        let down = Some(Liveness::Down);
        assert_eq!(offset_with([up, up]), (0, true));
        assert_eq!(offset_with([down, up]), (0, true));
        assert_eq!(offset_with([None, up]), (-HOUR, true), "only two members are left");
        assert_eq!(offset_with([None, down]), (0, false), "an isolated node uses its own clock");
    }

    #[test]
    fn small_changes_are_ignored() {
        let mut clocks = Clocks::new(time(0, 0));
        let offsets = [0, 5_000, 5_900, 4_100, 6_100, 300].map(|offset| cluster_offset(&mut clocks, &[offset; 2]));
        assert_eq!(offsets, [0, 5_000, 5_000, 5_000, 6_100, 0]);
        clocks.update_members(|_| None);
        assert_eq!((clocks.cluster_clock(1).is_reliable, clocks.offset(ME)), (true, None));
        assert!(!clocks.cluster_clock(2).is_reliable, "half of the clocks are unknown");
    }

    #[test]
    fn single_node_follows_its_stepped_clock() {
        let mut clocks = Clocks::new(time(0, HOUR));
        let before = clocks.cluster_clock(1).offset_ms.unwrap();
        clocks.update(time(50, 0));
        assert_eq!(clocks.cluster_clock(1).offset_ms, Some(before - HOUR));
    }

    #[test]
    fn cluster_time_ignores_a_stepped_local_clock() {
        let mut clocks = Clocks::new(time(0, 0));
        cluster_offset(&mut clocks, &[0, 0]);
        let before = clocks.cluster_clock(3);
        let new_node = NodeId(9);
        clocks.receive(time(50, HOUR), new_node, Timestamps { sent_at: WallTime(7), ..Timestamps::default() });
        clocks.update(time(50, HOUR));
        assert_eq!((clocks.cluster_clock(3), clocks.offset(ME)), (before, Some(-HOUR)));
        let Timestamps { sent_at, echo, echo_received_at, .. } = clocks.timestamps(time(60, -HOUR), new_node);
        assert_eq!((sent_at.0 - echo_received_at.0, echo), (10, WallTime(7)), "both timestamps use the new clock");
    }
}
