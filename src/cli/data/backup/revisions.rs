//! Keeps revisions, and thus fencing tokens, ascending across a restore.
//!
//! A write's revision is at least the cluster time in microseconds. Once that time has passed a backup's floor, every
//! new revision is above the floor, also on keys that are not in the backup, such as free locks.

use std::time::Duration;

use sloop_client::Client;

use crate::command::CliError;
use crate::data::retry::with_retries;

/// Maximum time for which a restore waits for the cluster time to pass the floor.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// Returns whether a key with this prefix may be linearizable.
pub(super) fn apply_to(prefix: &[u8]) -> bool {
    prefix.first().is_none_or(|first| *first == b'=')
}

/// Returns the floor of a backup that has just been read, given the highest revision in it.
pub(super) async fn floor(client: &Client, highest: u64) -> Result<u64, CliError> {
    // The writes within one millisecond count up from its start.
    Ok(highest.max(cluster_micros(client).await?.saturating_add(999)))
}

/// Waits until the cluster time has passed `floor`. Fails if that would take long.
pub(super) async fn wait_until_above(client: &Client, floor: u64) -> Result<(), CliError> {
    while let Some(lag) = floor.checked_sub(cluster_micros(client).await?).map(Duration::from_micros) {
        if lag > MAX_WAIT {
            return Err(CliError::failure(format!(
                "the cluster's clocks are {} s behind the revisions in the backup, so fencing tokens would go \
                 back: correct the clocks, or wait that long",
                lag.as_secs() + 1
            )));
        }
        tokio::time::sleep(lag + Duration::from_millis(1)).await;
    }
    Ok(())
}

async fn cluster_micros(client: &Client) -> Result<u64, CliError> {
    Ok(with_retries(|| client.info()).await?.time_ms.saturating_mul(1_000))
}
