//! The [`Hedger`] that all requests of a client share, and the clock that they read.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use sloop_hedging::hedger::Hedger;
use sloop_wire::types::Instant as Micros;
use tokio::time::Instant;

#[derive(Debug)]
pub(super) struct SharedHedger {
    started: Instant,
    hedger: Mutex<Hedger>,
}

impl SharedHedger {
    pub(super) fn new(percent: u8) -> SharedHedger {
        SharedHedger { started: Instant::now(), hedger: Mutex::new(Hedger::new(percent)) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Hedger> {
        self.hedger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn now(&self) -> Micros {
        Micros(0) + self.started.elapsed()
    }

    /// Converts a reading of [`SharedHedger::now`] for Tokio's timers.
    pub(super) fn instant(&self, time: Micros) -> Instant {
        self.started + Duration::from_micros(time.0)
    }
}
