//! Retries the requests of long-running commands, so that they survive node restarts.

use std::time::Duration;

use sloop_client::{Client, ClusterId, Error, Result};
use tokio::time::{Instant, sleep};

/// How long a command waits for the cluster before it fails.
pub(super) const MAX_OUTAGE: Duration = Duration::from_secs(60);

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The retry state of one request. These retries are in addition to the client's own, which end at its deadline.
#[derive(Default)]
pub(super) struct Retries {
    deadline: Option<Instant>,
}

impl Retries {
    pub(super) fn has_retried(&self) -> bool {
        self.deadline.is_some()
    }

    /// Sleeps before the next attempt. Returns the error if it is permanent, or if the outage has lasted too long.
    pub(super) async fn wait(&mut self, error: Error) -> Result<()> {
        let deadline = *self.deadline.get_or_insert_with(|| Instant::now() + MAX_OUTAGE);
        if !error.is_transient() || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// Retries an operation until it succeeds. A write needs an operation ID for its retries to be idempotent.
pub(super) async fn with_retries<T, F: IntoFuture<Output = Result<T>>>(operation: impl Fn() -> F) -> Result<T> {
    let mut retries = Retries::default();
    loop {
        match operation().await {
            Err(error) => retries.wait(error).await?,
            done => return done,
        }
    }
}

pub(super) async fn cluster_id(client: &Client) -> Result<ClusterId> {
    Ok(with_retries(|| client.info()).await?.cluster)
}
