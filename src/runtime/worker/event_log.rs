//! Logs the events of a shard, with a rate limit so that a failing peer cannot flood the log.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use sloop_replication::io::event::Event;
use sloop_wire::types::{CoreId, Instant};

/// Minimum time between two log lines for the same kind of event, per worker.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The rate limits of one worker. Each kind of event has its own, so a frequent kind cannot hide a rare one.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    limits: Vec<RateLimit>,
}

#[derive(Debug)]
struct RateLimit {
    kind: Discriminant<Event>,
    next_line_at: Instant,
    suppressed: u64,
}

impl EventLog {
    /// Logs an event, unless one of the same kind was logged within [`LOG_INTERVAL`].
    pub(super) fn log(&mut self, now: Instant, core: CoreId, event: &Event) {
        if let Some(suppressed) = self.admit(now, event) {
            match event {
                Event::MajorityDamaged(_) => tracing::error!(%core, suppressed, "{event}"),
                _ => tracing::warn!(%core, suppressed, "{event}"),
            }
        }
    }

    /// Returns how many events of this kind were suppressed since the last line, or `None` to suppress this one too.
    fn admit(&mut self, now: Instant, event: &Event) -> Option<u64> {
        let kind = discriminant(event);
        let next_line_at = now + LOG_INTERVAL;
        let Some(limit) = self.limits.iter_mut().find(|limit| limit.kind == kind) else {
            self.limits.push(RateLimit { kind, next_line_at, suppressed: 0 });
            return Some(0);
        };
        if now < limit.next_line_at {
            limit.suppressed += 1;
            return None;
        }
        limit.next_line_at = next_line_at;
        Some(std::mem::take(&mut limit.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use sloop_replication::io::event::{FailureReason, SessionKind};
    use sloop_wire::ring::Partition;

    use super::*;

    #[test]
    fn each_kind_of_event_is_rate_limited() {
        let partition = Partition(3);
        let session = Event::SessionFailed { kind: SessionKind::Repair, partition, reason: FailureReason::WalFailed };
        let round = Event::GcRoundFailed { partition, round: 1, reason: FailureReason::LayoutChanged };
        let mut log = EventLog::default();
        let start = Instant(0);
        assert_eq!(log.admit(start, &session), Some(0));
        assert_eq!(log.admit(start, &session), None);
        assert_eq!(log.admit(start + LOG_INTERVAL / 2, &session), None);
        assert_eq!(log.admit(start + LOG_INTERVAL / 2, &round), Some(0));
        assert_eq!(log.admit(start + LOG_INTERVAL, &session), Some(2));
        assert_eq!(log.admit(start + 2 * LOG_INTERVAL, &session), Some(0));
    }
}
