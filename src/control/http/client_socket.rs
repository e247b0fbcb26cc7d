//! Lets a handler find out whether its client is still there. hyper does not tell, because clients may half-close.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use sloop_replication::pause::MIN_STALL;
use sloop_runtime::net::client_status::{ClientStatus, INPUT_AGE_ERROR, has_hung_up, input_age, unread_bytes};
use sloop_tls::Socket;
use sloop_wire::message::{Request, ServerError};
use tokio::io::ReadBuf;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use super::budget::Progress;

/// Interval between two checks for a hang-up behind unread input.
const HANG_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The socket of an HTTP connection, shared between the server and the current request.
#[derive(Clone, Debug)]
pub(super) struct ClientSocket {
    shared: Arc<Mutex<Shared>>,
    /// The progress of the responses.
    pub(super) output: Arc<Progress>,
}

#[derive(Debug)]
pub(super) struct Shared {
    pub(super) socket: Socket,
    pub(super) client_status: ClientStatus,
    /// When bytes were last read, or `None` before the first read.
    read_at: Option<Instant>,
}

impl Shared {
    /// Checks whether the input has waited through a stall. That counts against the deadline unless the request
    /// `has_started`, in which case it may have waited for memory.
    pub(super) fn before_read(&mut self, has_started: bool) {
        let socket = self.socket.tcp();
        if self.read_at.is_none_or(|at| at.elapsed() >= MIN_STALL) && unread_bytes(socket) > 0 {
            let age = input_age(socket);
            if age >= MIN_STALL {
                self.client_status.on_stall(socket, if has_started { Duration::ZERO } else { age });
            }
        }
    }

    /// Records that bytes have been read.
    pub(super) fn on_input(&mut self, bytes: usize) {
        self.read_at = Some(Instant::now());
        self.client_status.on_input(bytes);
    }
}

impl ClientSocket {
    pub(super) fn new(socket: Socket) -> ClientSocket {
        let shared = Shared { socket, client_status: ClientStatus::default(), read_at: None };
        ClientSocket { shared: Arc::new(Mutex::new(shared)), output: Arc::default() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.try_lock().expect("only the task of the connection uses its socket")
    }

    /// Checks whether a write may still start, like [`ClientStatus::check`].
    pub(super) fn check(&self, write: &Request) -> Result<(), ServerError> {
        let shared = &mut *self.lock();
        shared.client_status.check(shared.socket.tcp(), write, Duration::ZERO)
    }

    /// Returns an upper bound on the time since the client last sent data, if it has hung up.
    pub(super) fn last_heard(&self) -> Option<Duration> {
        let shared = self.lock();
        has_hung_up(shared.socket.tcp()).then(|| input_age(shared.socket.tcp()) + INPUT_AGE_ERROR)
    }

    /// Waits for `delay`, and then until the client has hung up. Must run in the connection's task, since a socket
    /// wakes only one reader.
    pub(super) async fn hung_up_after(&self, delay: Duration) {
        sleep(delay).await;
        // An error counts as a hang-up below.
        let _ = poll_fn(|cx| self.lock().socket.tcp().poll_peek(cx, &mut ReadBuf::new(&mut [0]))).await;
        while !has_hung_up(self.lock().socket.tcp()) {
            sleep(HANG_UP_POLL_INTERVAL).await;
        }
    }
}
