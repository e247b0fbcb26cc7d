//! Looks for members that do not respond, at the addresses in the member table. So a restarted node finds its cluster,
//! and the two sides of a network partition find each other again.

use core::net::SocketAddr;
use std::collections::BTreeSet;
use std::time::Duration;

use sloop_wire::types::{Instant, NodeId};

use super::timers::Alarm;
use super::{MemberState, Membership};

/// The pause between two searches, if some member responds.
const REACH_PERIOD: Duration = Duration::from_secs(1);

/// The first pause if no member responds. It doubles each time, up to [`REACH_PERIOD_MAX`].
const REACH_PERIOD_MIN: Duration = Duration::from_millis(100);

/// The longest pause if no member responds. A node that founds a cluster by itself first listens for longer than this.
const REACH_PERIOD_MAX: Duration = REACH_PERIOD;

/// Members that one search looks for.
const REACH_MAX: usize = 5;

/// The state of the search for members.
#[derive(Debug)]
pub(super) struct Reach {
    period: Duration,
    /// The last member that the node looked for.
    last: NodeId,
    /// Index of the next address to ask.
    seed: usize,
    /// When the next search is due. Alarms for other times no longer count.
    due: Instant,
}

impl Default for Reach {
    fn default() -> Reach {
        Reach { period: REACH_PERIOD_MIN, last: NodeId(0), seed: 0, due: Instant(0) }
    }
}

impl Membership {
    /// Announces this node to a few members that do not respond, and asks one of the configured addresses. If no member
    /// responds, also asks one of the members for everything that it knows.
    pub(super) fn on_reach(&mut self) {
        let now = self.now.instant;
        self.announce_departure();
        // A renewed session searches at once. An alarm from before then comes too early, and sets no new alarm.
        let is_next = self.reach.due <= now;
        // With a renewed session, SWIM probes no member before one has heard of this node.
        let silent = |node: &NodeId| *node != self.me && (!self.is_up(*node) || !self.swim.is_probing());
        let rows = self.rows.iter().filter(|row| row.state != MemberState::Removed).map(|row| row.node);
        let mut missing: Vec<NodeId> = rows.filter(silent).collect();
        let is_alone = !self.rows.iter().any(|row| row.node != self.me && self.is_up(row.node));
        let next = missing.partition_point(|node| *node <= self.reach.last);
        missing.rotate_left(next);
        missing.truncate(REACH_MAX);
        if let Some(last) = missing.last() {
            self.reach.last = *last;
        }
        self.swim.expire_inherited(now);
        for (at, node) in missing.iter().enumerate() {
            let address = self.rows.get(*node).expect("it is one of the rows").boot.address;
            self.swim.announce(*node, address);
            if is_alone && at == 0 {
                self.compare_soon(*node, address);
            }
        }
        self.carry(None);
        if !missing.is_empty() {
            self.ask_seed();
        }
        if is_next {
            self.reach.period = if is_alone { self.reach.period.min(REACH_PERIOD_MAX / 2) * 2 } else { REACH_PERIOD };
            self.reach.due = now + self.reach.period;
            self.set(self.reach.due, Alarm::Reach);
        }
    }

    /// Asks the node at one of the configured addresses for everything that it knows, since a missing member may have a
    /// new address. Skips the addresses of members that respond.
    fn ask_seed(&mut self) {
        let met = self.rows.iter().filter(|row| self.is_up(row.node)).map(|row| row.boot.address);
        let met: BTreeSet<SocketAddr> = met.collect();
        let unmet: Vec<SocketAddr> = self.seeds.iter().copied().filter(|seed| !met.contains(seed)).collect();
        if !unmet.is_empty() {
            self.compare(None, unmet[self.reach.seed % unmet.len()]);
            self.reach.seed += 1;
        }
    }
}
