//! The settings of the workers that a reload can change.

use std::time::Duration;

use sloop_replication::limits::BACKGROUND_BYTES_PER_SECOND;

/// Settings that each worker picks up at its next tick.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tunables {
    /// The node's rate limit for background work, in bytes per second.
    pub background_rate: u64,
    /// The latency from which a request is logged, or `None` to log none.
    pub slow_request_threshold: Option<Duration>,
}

impl Tunables {
    /// Returns each core's share of the background rate.
    pub fn background_rate_per_core(self, cores: u16) -> u64 {
        (self.background_rate / u64::from(cores)).max(1)
    }
}

impl Default for Tunables {
    fn default() -> Tunables {
        Tunables {
            background_rate: BACKGROUND_BYTES_PER_SECOND,
            slow_request_threshold: Some(Duration::from_millis(500)),
        }
    }
}
