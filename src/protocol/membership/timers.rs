//! Timers of SWIM and of the membership. A node whose own loop is late declares no other node down.

use std::time::Duration;

use sloop_wire::types::{Instant, NodeId};

use super::Membership;
use super::io::{Effect, MembershipEvent, Packet, Transport};
use super::swim::{self, PROBE_RTT};

/// A loop that is later than this was held up, so its verdicts on other nodes wait.
const LATE_MIN: Duration = Duration::from_millis(60);

/// The longest extra wait of a verdict.
const VERDICT_WAIT_MAX: Duration = Duration::from_secs(1);

/// While this node's own loop is late, suspects get extra time: up to this many times the usual time.
const STRETCH_MAX: u32 = 8;

/// What to do at some time.
#[derive(Debug)]
pub(super) enum Alarm {
    /// A timer of SWIM. True if the timer was already postponed once.
    Swim(swim::Timer, bool),
    /// Look for members that do not respond.
    Reach,
    /// The wait for more joins is over.
    Gathered,
    /// Try a failed write to disk again.
    Persist,
}

impl Membership {
    pub(super) fn on_tick(&mut self) {
        let now = self.now.instant;
        let first = self.alarms.first_key_value().map(|((due, _), _)| *due);
        let late = first.map_or(Duration::ZERO, |due| now.since(due));
        if LATE_MIN < late {
            self.stretch = (self.stretch + 1).min(STRETCH_MAX);
            if VERDICT_WAIT_MAX < late {
                self.effects.push(Effect::Event(MembershipEvent::EventLoopStalled { delay: late }));
            }
        }
        // Alarms that are set in this loop are due later than now, or the loop would never end.
        let due = self.alarms.split_off(&(now + Duration::from_micros(1), 0));
        for (_, alarm) in std::mem::replace(&mut self.alarms, due) {
            self.on_alarm(late, alarm);
        }
    }

    fn on_alarm(&mut self, late: Duration, alarm: Alarm) {
        match alarm {
            // The node has not read yet what other nodes have sent meanwhile.
            Alarm::Swim(timer, false) if LATE_MIN < late && swim::is_verdict(&timer) => {
                self.set(self.now.instant + PROBE_RTT + late.min(VERDICT_WAIT_MAX), Alarm::Swim(timer, true));
            }
            Alarm::Swim(timer, _) => {
                if late <= LATE_MIN && swim::is_verdict(&timer) {
                    self.stretch = self.stretch.saturating_sub(1);
                }
                self.swim.on_timer(timer);
                self.carry(None);
            }
            Alarm::Reach => self.on_reach(),
            Alarm::Gathered => self.on_gathered(),
            Alarm::Persist => self.awaits_retry = false,
        }
    }

    pub(super) fn set(&mut self, due: Instant, alarm: Alarm) {
        self.alarms_set += 1;
        self.alarms.insert((due, self.alarms_set), alarm);
    }

    /// Carries out what SWIM wants done. `replies_to` is the sender and the transport of the packet that SWIM responds
    /// to; `None` if SWIM acts by itself.
    pub(super) fn carry(&mut self, replies_to: Option<(NodeId, Transport)>) {
        let actions = std::mem::take(&mut self.swim.actions);
        for (to, payload) in actions.sends {
            let (sender, layout, rows) = (self.me, self.layouts.stamp(), self.digest);
            let times = self.clocks.times(self.now, to.node);
            let watermark = self.own().watermark.current;
            let packet = Packet { sender, layout, table_digest: rows, watermark, payload, timestamps: times };
            for &transport in self.transports(to.node, replies_to) {
                self.effects.push(Effect::Send { to: to.address, transport, packet: packet.clone() });
            }
        }
        for (timer, after) in actions.timers {
            let times = if matches!(timer, swim::Timer::ChangeSuspectToDown { .. }) { 1 + self.stretch } else { 1 };
            self.set(self.now.instant + after * times, Alarm::Swim(timer, false));
        }
        if actions.has_renewed {
            self.set(self.now.instant, Alarm::Reach);
        }
    }
}
