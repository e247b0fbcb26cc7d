//! Exponential backoff, used for all retries by clients and nodes.

use std::time::Duration;

/// A backoff policy: the delay starts at `min` and doubles with each consecutive failure, up to `max`.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// Delay after the first failure.
    pub min: Duration,
    /// Maximum delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns the delay after this many consecutive failures. Zero failures count as one.
    pub fn delay(self, failures: u32) -> Duration {
        self.min.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let backoff = Backoff { min: Duration::from_secs(1), max: Duration::from_secs(5) };
        assert_eq!([0, 1, 2, 3, 4, u32::MAX].map(|failures| backoff.delay(failures).as_secs()), [1, 1, 2, 4, 5, 5]);
    }
}
