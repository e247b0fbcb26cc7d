//! Logs the events of a shard, with a rate limit so that a failing peer cannot flood the log.

use std::mem::{Discriminant, discriminant};

use sloop_replication::io::event::Event;
use sloop_wire::message::Refusal;

use super::Worker;
use crate::log_limit::LogLimit;

/// Limits each kind of event, and each cause of refusals, separately.
pub(super) type EventLimit = LogLimit<(Discriminant<Event>, Option<Refusal>)>;

impl Worker {
    /// Logs an event, unless this worker has recently logged one of the same kind.
    pub(super) fn log_event(&mut self, event: &Event) {
        let cause = if let Event::Refused(cause) = event { Some(*cause) } else { None };
        let Some(suppressed) = self.event_limit.admit((discriminant(event), cause)) else { return };
        let core = self.parts.id;
        match event {
            Event::MajorityDamaged(_) => tracing::error!(%core, suppressed, "{event}"),
            _ => tracing::warn!(%core, suppressed, "{event}"),
        }
    }
}
