//! Logs and delays failed authentication attempts on all ports, to slow down brute-force attacks.

use std::net::{IpAddr, SocketAddr};
use std::sync::{LazyLock, PoisonError};
use std::time::Duration;

use sloop_runtime::log_limit::LogLimit;
use tokio::time::sleep;

/// How long the response to a wrong credential is delayed.
const DELAY: Duration = Duration::from_millis(200);

/// Maximum number of addresses that are logged per minute.
const MAX_ADDRESSES: usize = 10;

/// Rate limit for the log, shared by all ports.
#[expect(clippy::disallowed_types, reason = "only failed attempts lock it")]
static LOG_LIMIT: LazyLock<std::sync::Mutex<LogLimit<IpAddr>>> =
    LazyLock::new(|| LogLimit::per_minute(MAX_ADDRESSES).into());

/// Logs that `peer` has presented a wrong `credential`, and waits until the rejection may be sent.
pub(crate) async fn log_and_delay(peer: SocketAddr, credential: &str) {
    let suppressed = LOG_LIMIT.lock().unwrap_or_else(PoisonError::into_inner).admit(peer.ip());
    if let Some(suppressed) = suppressed {
        tracing::warn!(%peer, suppressed, "authentication failed: wrong {credential}");
    }
    sleep(DELAY).await;
}
