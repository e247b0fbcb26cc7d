//! Timeouts that exclude the time during which a connection is transferring a large request or response.
//! [`sloop_wire::transfer`] describes the node's side.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sloop_wire::CorrelationId;
use sloop_wire::transfer::Transfer;
use sloop_wire::types::Instant as Micros;
use tokio::time::Instant;

/// A connection's clock, which stands still while a transfer is making progress.
#[derive(Debug)]
pub(super) struct TransferClock {
    created_at: Instant,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// How long the clock had stood still at the last sign of progress.
    transfer_time: Duration,
    /// The latest transfer, until the response to its request is complete.
    current: Option<(CorrelationId, Transfer)>,
}

/// Measures how long a connection has spent on transfers since a request was handed to it.
#[derive(Clone, Debug)]
pub(super) struct TransferTimer {
    clock: Arc<TransferClock>,
    baseline: Duration,
}

impl Default for TransferClock {
    fn default() -> TransferClock {
        TransferClock { created_at: Instant::now(), state: Mutex::default() }
    }
}

impl TransferClock {
    /// Returns the clock's time, which is comparable only with other readings of this clock.
    pub(super) fn now(&self) -> Instant {
        let transfer_time = self.transfer_time();
        Instant::now() - transfer_time
    }

    /// Records that more of request `id`, or of its response, has arrived.
    pub(super) fn on_progress(&self, id: CorrelationId) {
        let mut state = self.state();
        let now = self.age();
        let mut transfer = Transfer::new(now);
        if let Some((previous_id, previous)) = state.current {
            state.transfer_time += previous.time_since_progress(now);
            if previous_id == id || !previous.is_stalled(now) {
                transfer = previous;
                transfer.advance(now);
            }
        }
        state.current = Some((id, transfer));
    }

    /// Records that the response to request `id` is complete.
    pub(super) fn on_response(&self, id: CorrelationId) {
        let mut state = self.state();
        if let Some((_, transfer)) = state.current.take_if(|(current, _)| *current == id) {
            state.transfer_time += transfer.time_since_progress(self.age());
        }
    }

    pub(super) fn start_timer(self: &Arc<Self>) -> TransferTimer {
        TransferTimer { clock: Arc::clone(self), baseline: self.transfer_time() }
    }

    fn transfer_time(&self) -> Duration {
        let state = self.state();
        let ongoing = state.current.map(|(_, transfer)| transfer.time_since_progress(self.age()));
        state.transfer_time + ongoing.unwrap_or_default()
    }

    fn age(&self) -> Micros {
        Micros(0) + self.created_at.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TransferTimer {
    pub(super) fn elapsed(&self) -> Duration {
        self.clock.transfer_time().saturating_sub(self.baseline)
    }
}
