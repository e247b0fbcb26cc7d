//! Logs and delays failed authentication attempts on all ports, to slow down brute-force attacks.

use std::net::{IpAddr, SocketAddr};
use std::sync::PoisonError;
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// How long the response to a wrong credential is delayed.
const DELAY: Duration = Duration::from_millis(200);

/// Failures from the same address are logged at most once per period.
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// Maximum number of addresses that are logged in one period.
const MAX_ADDRESSES: usize = 10;

/// Rate limit for the log, shared by all ports.
#[expect(clippy::disallowed_types, reason = "only failed attempts lock it")]
static LOG_LIMIT: std::sync::Mutex<LogLimit> = std::sync::Mutex::new(LogLimit::new());

struct LogLimit {
    period_start: Option<Instant>,
    logged_addresses: Vec<IpAddr>,
    suppressed: u64,
}

impl LogLimit {
    const fn new() -> LogLimit {
        LogLimit { period_start: None, logged_addresses: Vec::new(), suppressed: 0 }
    }

    /// Records a failure. If it should be logged, returns the number of failures suppressed since the last log line.
    fn record(&mut self, now: Instant, address: IpAddr) -> Option<u64> {
        if self.period_start.is_none_or(|start| now >= start + LOG_PERIOD) {
            self.period_start = Some(now);
            self.logged_addresses.clear();
        }
        if self.logged_addresses.len() == MAX_ADDRESSES || self.logged_addresses.contains(&address) {
            self.suppressed += 1;
            return None;
        }
        self.logged_addresses.push(address);
        Some(std::mem::take(&mut self.suppressed))
    }
}

/// Logs that `peer` has presented a wrong `credential`, and waits until the rejection may be sent.
pub(crate) async fn log_and_delay(peer: SocketAddr, credential: &str) {
    let suppressed = LOG_LIMIT.lock().unwrap_or_else(PoisonError::into_inner).record(Instant::now(), peer.ip());
    if let Some(suppressed) = suppressed {
        tracing::warn!(%peer, suppressed, "authentication failed: wrong {credential}");
    }
    sleep(DELAY).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_rate_limited_per_address() {
        let mut limit = LogLimit::new();
        let now = Instant::now();
        let address = |last: u8| IpAddr::from([10, 0, 0, last]);
        assert_eq!([1, 1, 1, 2].map(|last| limit.record(now, address(last))), [Some(0), None, None, Some(2)]);
        assert_eq!((3..=20).filter_map(|last| limit.record(now, address(last))).count(), MAX_ADDRESSES - 2);
        assert_eq!(limit.record(now + LOG_PERIOD, address(1)), Some(10));
    }
}
