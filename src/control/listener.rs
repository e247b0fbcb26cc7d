//! Opens ports, and accepts their connections.

use std::collections::VecDeque;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsRawFd;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sloop_runtime::storage::lsm::descriptors_max;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

/// Why a port could not be opened. `setting` is `listen` or `http`.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("another program uses {address}, maybe another sloop: stop it, or choose another address with --{setting}")]
    Taken { address: SocketAddr, setting: &'static str },
    /// Ports below 1,024 need special rights.
    #[error("no permission to listen on {address}: choose a port of 1024 or above with --{setting}")]
    Denied { address: SocketAddr, setting: &'static str },
    #[error("this machine does not have the address {}: choose another with --{setting}", address.ip())]
    Elsewhere { address: SocketAddr, setting: &'static str },
    #[error("cannot listen on {address}: {cause}")]
    Other { address: SocketAddr, cause: io::Error },
}

/// Connections that may wait to be accepted. `net.core.somaxconn` limits this to 4,096 too. The standard library uses
/// 128: after a restart, when all clients connect at once, some would wait for seconds.
const QUEUE_MAX: i32 = 4_096;

/// Opens the port of `setting`. The standard library sets SO_REUSEADDR, so a restart need not wait for old connections.
/// It never sets SO_REUSEPORT, so two nodes cannot share a port by mistake.
pub fn bind(setting: &'static str, address: SocketAddr) -> Result<TcpListener, BindError> {
    let bound = TcpListener::bind(address).and_then(|listener| {
        rustix::net::listen(&listener, QUEUE_MAX)?;
        Ok(listener)
    });
    bound.map_err(|cause| refused(setting, address, cause))
}

/// Explains why the port of `setting` could not be opened.
pub(super) fn refused(setting: &'static str, address: SocketAddr, cause: io::Error) -> BindError {
    match cause.kind() {
        io::ErrorKind::AddrInUse => BindError::Taken { address, setting },
        io::ErrorKind::PermissionDenied => BindError::Denied { address, setting },
        io::ErrorKind::AddrNotAvailable => BindError::Elsewhere { address, setting },
        _ => BindError::Other { address, cause },
    }
}

/// File descriptors that are kept for files: tables of the LSM tree, log segments, io_uring. If the limit is low, two
/// thirds of it are kept.
const DESCRIPTORS_ELSEWHERE: u64 = 1_500;

/// Raises the limit of file descriptors as far as the system allows. Many systems begin with 1,024, which is less than
/// the allowed number of connections. Logs a warning if the limit is still too low.
pub fn allow_descriptors(max_connections: u32) {
    let limit = getrlimit(Resource::Nofile);
    // The limit that is in force is read below.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum });
    let (allowed, wanted) = (descriptors_max(), DESCRIPTORS_ELSEWHERE + u64::from(max_connections));
    if allowed < wanted {
        tracing::warn!(
            allowed,
            wanted,
            "too few file descriptors for max_connections: raise their limit (ulimit -n, LimitNOFILE), or lower \
             max_connections"
        );
    }
}

/// Pause after a failed accept, which lacked a resource of the kernel.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Shortest time between two log lines about refused connections.
const REFUSALS_PERIOD: Duration = Duration::from_secs(60);

/// A port that is served until the node ends. No error of a connection ends it.
pub struct Listener {
    socket: tokio::net::TcpListener,
    /// Only connections with a lower descriptor are accepted. The kernel assigns the lowest free one, so all from this
    /// number on are left for files. A node that cannot open files loses more than connections.
    descriptor_max: u64,
    /// Time of the last log line about refused connections, and how many were refused since.
    refused: Option<(Instant, u64)>,
}

impl Listener {
    /// Begins to accept connections. Must be called within a runtime. An error has the address.
    pub fn new(listener: TcpListener) -> io::Result<Listener> {
        let address = listener.local_addr()?;
        let listener = listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener));
        let socket = listener.map_err(|cause| io::Error::other(format!("cannot serve {address}: {cause}")))?;
        let allowed = descriptors_max();
        let descriptor_max = allowed - DESCRIPTORS_ELSEWHERE.min(allowed / 3 * 2);
        Ok(Listener { socket, descriptor_max, refused: None })
    }

    /// Creates a listener that reserves no descriptors for files, because concurrent tests share one descriptor table.
    #[cfg(test)]
    pub(crate) fn unlimited(listener: TcpListener) -> Listener {
        Listener { descriptor_max: u64::MAX, ..Listener::new(listener).unwrap() }
    }

    /// Waits for the next connection.
    pub(crate) async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            match self.socket.accept().await {
                Ok((socket, peer)) if u64::from(socket.as_raw_fd().unsigned_abs()) < self.descriptor_max => {
                    return (socket, peer);
                }
                Ok(_refused) => self.on_refused(),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn on_refused(&mut self) {
        let now = Instant::now();
        let since = match &mut self.refused {
            Some((logged, since)) if now < *logged + REFUSALS_PERIOD => {
                *since += 1;
                return;
            }
            refused => refused.take().map_or(0, |(_, since)| since),
        };
        self.refused = Some((now, 0));
        tracing::warn!(
            refused = since + 1,
            allowed = descriptors_max(),
            "refusing connections: no file descriptors left. Raise the limit (ulimit -n, LimitNOFILE)"
        );
    }
}

/// The connections of one port that have not sent their first message yet. Their number is limited. At the limit, a new
/// connection replaces the oldest one. So silent connections cannot keep out clients that speak at once.
#[derive(Debug)]
pub(crate) struct Strangers {
    /// When each connection came, and its task; the oldest first.
    strangers: VecDeque<(Instant, JoinHandle<()>)>,
    max: usize,
    /// Time that each connection has before it can be replaced.
    stay_min: Duration,
}

impl Strangers {
    /// Creates a limit of `max` new connections. Each one has at least `stay_min` for its first message.
    pub(crate) fn new(max: usize, stay_min: Duration) -> Strangers {
        Strangers { strangers: VecDeque::new(), max, stay_min }
    }

    /// Waits until there is room for one more connection. Returns whether another one was closed for it.
    pub(crate) async fn make_room(&mut self) -> bool {
        if self.strangers.len() < self.max {
            return false;
        }
        self.strangers.retain(|(_, task)| !task.is_finished());
        if self.strangers.len() < self.max {
            return false;
        }
        let (came, mut task) = self.strangers.pop_front().expect("all places are taken");
        let gives_way = timeout_at(came + self.stay_min, &mut task).await.is_err();
        if gives_way {
            tracing::debug!("a silent connection was closed to make room for a new one");
            task.abort();
        }
        gives_way
    }

    /// Adds a connection. It counts as new until the future ends.
    pub(crate) fn add(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.strangers.push_back((Instant::now(), tokio::spawn(task)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_never_shared() {
        // No other test uses this IP address, so none can take the port once it is released.
        let first = bind("listen", ([127, 0, 0, 2], 0).into()).unwrap();
        let address = first.local_addr().unwrap();

        let refused = bind("listen", address).unwrap_err();

        assert!(refused.to_string().starts_with(&format!("another program uses {address}")), "{refused}");
        drop(first);
        // A child process of another test holds a copy of the socket until it calls exec.
        let deadline = Instant::now() + Duration::from_secs(30);
        while let Err(error) = bind("listen", address) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn an_address_of_another_machine_is_named() {
        let refused = bind("http", ([192, 0, 2, 1], 0).into()).unwrap_err();
        assert_eq!(refused.to_string(), "this machine does not have the address 192.0.2.1: choose another with --http");
    }
}
