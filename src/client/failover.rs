//! Resolves host names, and connects to the first of several addresses that responds, as in Happy Eyeballs (RFC 8305,
//! section 5).

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs};
use std::thread;
use std::time::Duration;

use sloop_wire::DecodeError;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::error::Error;

/// How long an attempt runs before the next one starts alongside it.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// What has kept a connection from opening, as far as users need different advice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The host name has no address.
    Unresolved,
    /// The TLS handshake has failed.
    Tls,
    /// The server speaks another protocol.
    WrongProtocol,
    /// Nothing responds, or a node has rejected the handshake.
    Other,
}

/// The error of a connection attempt, with its [`Obstacle`].
#[derive(Debug)]
pub struct DialError {
    /// The error for the application.
    pub error: Error,
    /// Its cause.
    pub obstacle: Obstacle,
}

impl Obstacle {
    /// Classifies the error of a handshake.
    pub fn of(error: &io::Error) -> Obstacle {
        match error.get_ref() {
            #[cfg(feature = "tls")]
            Some(cause) if cause.is::<sloop_tls::TlsError>() => Obstacle::Tls,
            Some(cause) if matches!(cause.downcast_ref(), Some(DecodeError::BadMagic { .. })) => {
                Obstacle::WrongProtocol
            }
            _ => Obstacle::Other,
        }
    }
}

impl From<Error> for DialError {
    fn from(error: Error) -> DialError {
        DialError { error, obstacle: Obstacle::Other }
    }
}

impl From<DialError> for Error {
    fn from(failure: DialError) -> Error {
        failure.error
    }
}

/// Starts to look up a `host:port`, and returns a future for its addresses, of which there is at least one. `limit`
/// counts from this call.
///
/// The lookup gets its own thread, because it cannot be cancelled: on one of Tokio's, a name server that does not
/// respond would keep the program from exiting.
///
/// # Errors
/// If the name has no address, or the name server does not respond within `limit`.
pub fn resolve(address: &str, limit: Duration) -> impl Future<Output = Result<Vec<SocketAddr>, String>> + use<> {
    let (sender, receiver) = oneshot::channel();
    let mut started = Ok(());
    if let Ok(literal) = address.parse() {
        let _ = sender.send(Ok(vec![literal]));
    } else {
        let name = address.to_owned();
        let look_up = move || _ = sender.send(name.to_socket_addrs().map(Vec::from_iter));
        started = thread::Builder::new().name("sloop-dns".to_owned()).spawn(look_up).map(drop);
    }
    let found = timeout(limit, receiver);
    async move {
        let reason = match (started, found.await) {
            (Ok(()), Ok(Ok(Ok(addresses)))) if !addresses.is_empty() => return Ok(addresses),
            (Err(error), _) | (_, Ok(Ok(Err(error)))) => error.to_string(),
            (_, Ok(_)) => "it has no address".to_owned(),
            (_, Err(_)) => format!("no response from the name server within {} ms", limit.as_millis()),
        };
        Err(format!("the host name could not be resolved: {reason}"))
    }
}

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
