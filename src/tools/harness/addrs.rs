//! Loopback addresses for local nodes.

use std::io::{Error, ErrorKind, Result};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::net::{Shutdown, shutdown};

const CLIENT_PORT: u16 = 7600;
const HTTP_PORT: u16 = 7601;
const PROXY_PORT: u16 = 7700;

/// Number of IP addresses that each process can allocate: the last byte ranges from 1 to 254.
const ADDRESSES_PER_PROCESS: u32 = 254;

/// The addresses that a node listens on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeAddrs {
    /// The address for clients, peers and gossip (`--listen`).
    pub listen: SocketAddr,
    /// The address of the HTTP API (`--http`).
    pub http: SocketAddr,
    /// The address of the Redis protocol (`--redis`), if the node serves it.
    pub redis: Option<SocketAddr>,
}

impl NodeAddrs {
    /// Returns the default ports on `ip`.
    pub fn on(ip: IpAddr) -> NodeAddrs {
        NodeAddrs { listen: SocketAddr::new(ip, CLIENT_PORT), http: SocketAddr::new(ip, HTTP_PORT), redis: None }
    }

    /// Enables the Redis protocol on the port after that of HTTP.
    pub fn with_redis(self) -> NodeAddrs {
        NodeAddrs { redis: Some(SocketAddr::new(self.http.ip(), self.http.port() + 1)), ..self }
    }

    /// Allocates a loopback IP address for one node and its proxy.
    ///
    /// The address is derived from the process id and a counter, so no other test takes its ports while the node is
    /// down.
    ///
    /// # Errors
    /// Returns the error of the last candidate if no address has all of its ports free.
    pub fn allocate() -> Result<NodeAddrs> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let pid = std::process::id();
        let mut last_error = Error::from(ErrorKind::AddrInUse);
        for _ in 0..ADDRESSES_PER_PROCESS {
            let host = 1 + NEXT.fetch_add(1, Ordering::Relaxed) % ADDRESSES_PER_PROCESS;
            let ip = Ipv4Addr::new(127, (16 + pid / 200 % 200) as u8, (pid % 200) as u8, host as u8);
            let addrs = NodeAddrs::on(ip.into());
            match [addrs.listen, addrs.http, addrs.proxy()].into_iter().try_for_each(probe) {
                Ok(()) => return Ok(addrs),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Returns the address of the node's proxy, if it has one.
    pub fn proxy(self) -> SocketAddr {
        SocketAddr::new(self.listen.ip(), PROXY_PORT)
    }
}

/// Checks that a TCP port is free, and leaves it free for the caller to bind immediately.
///
/// A child process that another thread is spawning holds a copy of every socket until it calls `exec`, so closing the
/// socket may not release the port, whereas `shutdown` does. UDP has no equivalent, which is why UDP ports are not
/// probed.
///
/// # Errors
/// Fails if the port is in use, or the address does not belong to this machine.
pub fn probe(address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address)?;
    Ok(shutdown(&listener, Shutdown::Both)?)
}
