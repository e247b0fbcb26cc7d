//! Limits the rate at which a command reads or writes keys.

use std::time::Duration;

use sloop_client::Key;
use tokio::time::{Instant, sleep_until};

use super::dump_format::SavedValue;

/// How much lost time may be made up for. It is short, so that no burst follows an outage.
const MAX_BURST: Duration = Duration::from_millis(100);

pub(super) struct Throttle {
    /// Bytes of keys and values per second, or `None` for no limit.
    rate: Option<u64>,
    /// When the bytes so far have been paid for.
    paid_at: Instant,
}

impl Throttle {
    pub(super) fn new(rate: Option<u64>) -> Throttle {
        Throttle { rate, paid_at: Instant::now() }
    }

    /// Waits until the rate allows for this key.
    pub(super) async fn admit(&mut self, key: &Key, values: &[SavedValue]) {
        let Some(rate) = self.rate else { return };
        let bytes = key.as_bytes().len() + values.iter().map(SavedValue::bytes).sum::<usize>();
        let lost = self.paid_at.elapsed().saturating_sub(MAX_BURST);
        self.paid_at += lost + Duration::from_secs_f64(bytes as f64 / rate as f64);
        if self.paid_at > Instant::now() {
            sleep_until(self.paid_at).await;
        }
    }
}
