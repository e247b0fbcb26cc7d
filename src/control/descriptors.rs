//! Divides the process's file descriptors among files, peers, clients and HTTP, so that none can starve another.

use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sloop_lsm::{max_open_files, max_open_tables};

use super::pool::PoolLimits;

/// File descriptors of one worker: its io_uring, epoll set, timers, eventfds and WAL segments.
const DESCRIPTORS_PER_CORE: usize = 16;

/// File descriptors of the Tokio runtime of one front-end thread.
const DESCRIPTORS_PER_FRONTEND_THREAD: usize = 4;

/// The front-end threads after the first take at most `1 / FRONTEND_SHARE_DIVISOR` of the file descriptors for HTTP.
const FRONTEND_SHARE_DIVISOR: usize = 4;

/// Bounds of the file descriptors for everything else that is not a cached table or a connection counted below: tables
/// that are being written, listeners, the first front-end thread, evicted connections that are closing, and outbound
/// membership connections. They get a sixteenth of the limit.
const MIN_OTHER_DESCRIPTORS: usize = 48;
const MAX_OTHER_DESCRIPTORS: usize = 512;

/// A node does not start unless at least this many file descriptors remain for connections.
const MIN_SOCKETS: usize = 64;

/// Peers get at least `1 / PEER_SHARE_DIVISOR` of the file descriptors for connections.
const PEER_SHARE_DIVISOR: usize = 4;

/// File descriptors per core for the links of three equal nodes: four for each peer, and some
/// spare ones. Peers get this many even if it exceeds their share, as long as a quarter remains for everything else.
const MIN_PEER_DESCRIPTORS_PER_CORE: usize = 10;

/// The number of file descriptors that HTTP and handshakes can use at most. Peers get any that are left beyond those.
const MAX_CONTROL_DESCRIPTORS: usize = 2 * MAX_UNAUTHENTICATED;

/// File descriptors that binary protocol clients must leave for HTTP and handshakes, but at most half of those that
/// files and peers leave.
const CONTROL_DESCRIPTORS: usize = 1_024;

/// A port allows one unauthenticated connection per this many bytes of the `memory` setting, within the bounds below.
/// Each uses about 2 KiB, or 12 to 24 KiB during a TLS handshake. If the limit covers a full listen backlog, most
/// connection floods cause no evictions.
const MEMORY_PER_UNAUTHENTICATED: usize = 48 * 1_024;
const MIN_UNAUTHENTICATED: usize = 4_096;
const MAX_UNAUTHENTICATED: usize = 8_192;

/// The node allows one authenticated HTTP connection per this many bytes of the `memory` setting, up to the maximum.
const MEMORY_PER_HTTP_CONNECTION: usize = 128 * 1_024;
const MAX_HTTP_CONNECTIONS: usize = 4_096;

/// How long a connection's handshake is protected from eviction. The grace period for HTTP is shorter, because health
/// checks wait in the listen backlog meanwhile.
const BINARY_GRACE: Duration = Duration::from_secs(1);
const HTTP_GRACE: Duration = Duration::from_millis(50);

/// The connection limits of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum number of authenticated clients of the binary and Redis protocols.
    pub clients: u32,
    /// Maximum number of inbound and outbound connections with other nodes.
    pub peers: u32,
    /// The limits of the binary port, which the Redis port shares.
    pub binary: PoolLimits,
    /// The limits of the HTTP port.
    pub http: PoolLimits,
    /// Number of front-end threads: one per core, file descriptors permitting.
    pub frontend_threads: usize,
}

/// The limit on file descriptors is too low to run a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the limit of {allowed} open files is too low for {cores} cores: raise it to {wanted} or more (ulimit -n, \
     LimitNOFILE), or use fewer cores (--cores)"
)]
pub struct TooFewDescriptors {
    allowed: u64,
    wanted: usize,
    cores: u16,
}

/// Returns the number of file descriptors that connections must leave, out of a limit of `descriptors`.
fn reserved_for_files(descriptors: usize, cores: u16) -> usize {
    let other = (descriptors / 16).clamp(MIN_OTHER_DESCRIPTORS, MAX_OTHER_DESCRIPTORS);
    max_open_tables(descriptors as u64) + other + DESCRIPTORS_PER_CORE * usize::from(cores)
}

/// Returns a limit on file descriptors that is enough for `max_connections` clients.
fn wanted_descriptors(max_connections: u32, cores: u16) -> usize {
    let for_clients = max_connections as usize + CONTROL_DESCRIPTORS;
    let for_peers =
        for_clients.div_ceil(PEER_SHARE_DIVISOR - 1).max(MIN_PEER_DESCRIPTORS_PER_CORE * usize::from(cores));
    reserved_for_files(usize::MAX, cores) + for_clients + for_peers
}

impl ConnectionLimits {
    /// Divides the file descriptors that this process may open, like [`ConnectionLimits::new`].
    ///
    /// # Errors
    /// If the files of `cores` workers leave almost no descriptors for connections.
    pub fn of_process(max_connections: u32, memory: u64, cores: u16) -> Result<ConnectionLimits, TooFewDescriptors> {
        ConnectionLimits::new(max_open_files(), max_connections, memory, cores)
    }

    /// Divides the `allowed` file descriptors. `memory` is in bytes.
    ///
    /// # Errors
    /// If the files of `cores` workers leave almost no descriptors for connections.
    pub fn new(
        allowed: u64,
        max_connections: u32,
        memory: u64,
        cores: u16,
    ) -> Result<ConnectionLimits, TooFewDescriptors> {
        let [descriptors, max_clients, memory] =
            [allowed, max_connections.into(), memory].map(|number| usize::try_from(number).unwrap_or(usize::MAX));
        let all_sockets = descriptors.saturating_sub(reserved_for_files(descriptors, cores));
        if all_sockets < MIN_SOCKETS {
            return Err(TooFewDescriptors { allowed, wanted: wanted_descriptors(max_connections, cores), cores });
        }
        let spare = all_sockets.saturating_sub(max_clients + MAX_CONTROL_DESCRIPTORS);
        let for_three_nodes = (MIN_PEER_DESCRIPTORS_PER_CORE * usize::from(cores)).min(all_sockets / 4 * 3);
        let peers = spare.max(all_sockets / PEER_SHARE_DIVISOR).max(for_three_nodes);
        let sockets = all_sockets - peers;
        let clients = max_clients.min(sockets - CONTROL_DESCRIPTORS.min(sockets / 2));
        let handshakes = (sockets - clients) / 4;
        let remaining = sockets - clients - handshakes;
        let frontend_threads =
            usize::from(cores).min(1 + remaining / FRONTEND_SHARE_DIVISOR / DESCRIPTORS_PER_FRONTEND_THREAD);
        let http = remaining - frontend_threads.saturating_sub(1) * DESCRIPTORS_PER_FRONTEND_THREAD;
        let unauthenticated = (memory / MEMORY_PER_UNAUTHENTICATED).clamp(MIN_UNAUTHENTICATED, MAX_UNAUTHENTICATED);
        let authenticated = (memory / MEMORY_PER_HTTP_CONNECTION).min(MAX_HTTP_CONNECTIONS).min(http / 2);
        Ok(ConnectionLimits {
            clients: u32::try_from(clients).unwrap_or(max_connections),
            peers: u32::try_from(peers).unwrap_or(u32::MAX),
            binary: PoolLimits {
                descriptors: clients + handshakes,
                unauthenticated,
                authenticated: 0,
                grace: BINARY_GRACE,
            },
            http: PoolLimits { descriptors: http, unauthenticated, authenticated, grace: HTTP_GRACE },
            frontend_threads,
        })
    }
}

/// Raises the process's soft limit on file descriptors, often only 1,024, to the hard limit. If that fails, the old
/// limit stays.
pub fn raise_descriptor_limit() {
    let hard = getrlimit(Resource::Nofile).maximum;
    let _ = setrlimit(Resource::Nofile, Rlimit { current: hard, maximum: hard });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits(descriptors: usize, cores: u16) -> Result<ConnectionLimits, TooFewDescriptors> {
        ConnectionLimits::new(descriptors as u64, 4_096, 2 << 30, cores)
    }

    #[test]
    fn connection_kinds_have_separate_descriptors() {
        for (descriptors, cores) in
            [(200, 1), (300, 2), (1_024, 8), (1_024, 40), (8_192, 64), (20_000, 2), (1 << 20, 256)]
        {
            let ConnectionLimits { clients, peers, binary, http, frontend_threads } =
                limits(descriptors, cores).unwrap();
            let frontend = (frontend_threads - 1) * DESCRIPTORS_PER_FRONTEND_THREAD;
            let reserved = descriptors - frontend - peers as usize - binary.descriptors - http.descriptors;
            assert_eq!(reserved, reserved_for_files(descriptors, cores));
            assert!(peers > 0 && binary.descriptors > clients as usize && http.descriptors > http.authenticated);
            assert_eq!(clients == 4_096, descriptors >= 20_000);
        }
    }

    #[test]
    fn each_core_has_a_frontend_thread_if_descriptors_permit() {
        let threads = |(descriptors, cores)| limits(descriptors, cores).unwrap().frontend_threads;
        assert_eq!([(200, 1), (1_024, 8), (65_536, 128), (1_024, 40)].map(threads), [1, 8, 128, 1]);
    }

    #[test]
    fn low_limit_is_an_error_with_numbers() {
        let error = limits(1_024, 64).unwrap_err();
        assert!(error.to_string().starts_with("the limit of 1024 open files is too low for 64 cores"), "{error}");
        assert_eq!(limits(error.wanted, 64).unwrap().clients, 4_096);
    }
}
