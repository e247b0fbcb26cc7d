//! Sizes the windows of background work, so that a distant link is kept busy and memory stays bounded.
//!
//! Each kind of work has a small fixed window, which is enough on one site. To a distant node it may have more in
//! flight: the bandwidth-delay product, as in TCP (RFC 7323, §1.1), with the throttle's rate as the bandwidth. The size
//! of a page or a hint is unknown until it has been read, so bytes are converted into messages by the size of the
//! recent ones.

use std::time::Duration;

use crate::limits::MAX_BACKGROUND_BYTES_IN_FLIGHT;

/// Returns how many bytes must be in flight to sustain `rate` bytes per second. This is twice the bandwidth-delay
/// product, because the work also waits for disks, and a repair takes two round trips.
pub(crate) fn bytes_in_flight(rate: u64, rtt: Duration) -> usize {
    let bytes = 2 * u128::from(rate) * rtt.as_micros() / 1_000_000;
    usize::try_from(bytes).unwrap_or(usize::MAX).min(MAX_BACKGROUND_BYTES_IN_FLIGHT)
}

/// A cautious estimate of the size of the next message. It follows a larger message at once, and smaller ones slowly.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageSize(usize);

impl Default for MessageSize {
    /// Assumes large messages at first, which makes a window start slowly.
    fn default() -> MessageSize {
        MessageSize(MAX_BACKGROUND_BYTES_IN_FLIGHT / 4)
    }
}

impl MessageSize {
    pub(crate) fn record(&mut self, bytes: usize) {
        self.0 = bytes.max(self.0 - self.0 / 4).max(1);
    }

    /// Returns how many messages fit in `bytes`.
    pub(crate) fn count_in(self, bytes: usize) -> usize {
        bytes / self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_follows_distance_and_message_size() {
        let rate = 16 << 20;
        assert_eq!(bytes_in_flight(rate, Duration::ZERO), 0);
        assert_eq!(bytes_in_flight(rate, Duration::from_millis(125)), 4 << 20);
        assert_eq!(bytes_in_flight(u64::MAX, Duration::from_secs(1)), MAX_BACKGROUND_BYTES_IN_FLIGHT);

        let mut size = MessageSize::default();
        for _ in 0..30 {
            size.record(1_024);
        }
        assert_eq!(size.count_in(4 << 20), 4_096);
        size.record(10 << 20);
        size.record(1_024);
        assert_eq!(size.count_in(4 << 20), 0);
    }
}
