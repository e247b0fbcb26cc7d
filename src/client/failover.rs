//! Connects to the first of several addresses that responds, as in Happy Eyeballs (RFC 8305, section 5).

use std::io::{self, ErrorKind};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::sleep;

/// How long an attempt runs before the next one starts alongside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the result of the first attempt that succeeds, and cancels the others. Attempts start in order, each 250 ms
/// after the previous one, or as soon as one fails.
///
/// # Errors
/// Returns the errors of all attempts, in the order in which they failed, if none succeeds.
pub async fn race<T, E, F>(attempts: impl IntoIterator<Item = F>) -> Result<T, Vec<E>>
where
    T: Send + 'static,
    E: Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
{
    let mut waiting = Vec::from_iter(attempts).into_iter();
    let mut running = JoinSet::new();
    let mut errors = Vec::new();
    loop {
        if let Some(attempt) = waiting.next() {
            running.spawn(attempt);
        }
        tokio::select! {
            biased;
            finished = running.join_next() => match finished {
                Some(Ok(Ok(winner))) => return Ok(winner),
                Some(Ok(Err(error))) => errors.push(error),
                // The runtime is shutting down.
                Some(Err(_)) => {}
                None => return Err(errors),
            },
            () = sleep(ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

/// Returns whether an error only means that nothing is listening at an address. When a host has several addresses, any
/// other error is more informative: `localhost` often resolves to an unused IPv6 address.
pub fn is_unreachable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionRefused
            | ErrorKind::AddrNotAvailable
            | ErrorKind::HostUnreachable
            | ErrorKind::NetworkUnreachable
    )
}
