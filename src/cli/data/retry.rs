//! Retries requests of long jobs, so that they survive a restart of some nodes.

use std::time::Duration;

use sloop_client::{Error, Operation, Result, ServerError};
use tokio::time::{Instant, sleep};

/// How long a job waits for the cluster before it fails.
const MAX_OUTAGE: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The retries of one request. The client has already retried it until its deadline.
#[derive(Default)]
pub(super) struct Retries {
    deadline: Option<Instant>,
}

impl Retries {
    /// Pauses before the next try. Returns the error if a retry cannot help, or if the outage lasts too long.
    pub(super) async fn wait(&mut self, error: Error) -> Result<()> {
        let ends = *self.deadline.get_or_insert_with(|| Instant::now() + MAX_OUTAGE);
        if !is_transient(&error) || ends <= Instant::now() {
            return Err(error);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// Repeats an operation until it succeeds. A write needs an operation id, so that it happens only once.
pub(super) async fn with_retries<T: 'static>(operation: impl Fn() -> Operation<T>) -> Result<T> {
    let mut retries = Retries::default();
    loop {
        match operation().await {
            Err(error) => retries.wait(error).await?,
            done => return done,
        }
    }
}

/// Whether the same request can succeed later.
fn is_transient(error: &Error) -> bool {
    match error {
        Error::Connection { .. } | Error::Deadline { .. } => true,
        Error::Server(failure) => matches!(
            failure,
            ServerError::QuorumNotMet { .. }
                | ServerError::Overloaded { .. }
                | ServerError::DiskFull
                | ServerError::WalFailed { .. }
                | ServerError::Unreadable { .. }
                | ServerError::TooLate { .. }
                | ServerError::ShuttingDown
                | ServerError::TooManyConnections { .. }
        ),
        _ => false,
    }
}
