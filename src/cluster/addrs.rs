//! Addresses for nodes on this machine.

use std::io::{Error, ErrorKind, Result};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::net::{Shutdown, shutdown};

const NODE_PORT: u16 = 7600;
const HTTP_PORT: u16 = 7601;
const PROXY_PORT: u16 = 7700;

/// Number of IP addresses for each process: the last byte is from 1 to 254.
const ADDRESSES: u32 = 254;

/// An IP address of the loopback network for one node, its HTTP API and its proxy. No other place of this process has
/// the same address, and no other running process uses its ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NodeAddrs(Ipv4Addr);

impl NodeAddrs {
    /// Finds a free IP address.
    ///
    /// # Errors
    /// No address is free. This is the error of the last one.
    pub fn find() -> Result<NodeAddrs> {
        static LAST: AtomicU32 = AtomicU32::new(0);
        let process = std::process::id();
        let byte = |number: u32, first: u32| u8::try_from(first + number).expect("below 256");
        let mut last = Error::from(ErrorKind::AddrInUse);
        for _ in 0..ADDRESSES {
            let own = LAST.fetch_add(1, Ordering::Relaxed) % ADDRESSES;
            let (high, low) = (byte(process / 200 % 200, 16), byte(process % 200, 0));
            let place = NodeAddrs(Ipv4Addr::new(127, high, low, byte(own, 1)));
            match place.try_all() {
                Ok(()) => return Ok(place),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    fn try_all(self) -> Result<()> {
        [self.node(), self.http(), self.proxy()].into_iter().try_for_each(probe)
    }

    /// Address of the node for clients. Gossip is sent from there.
    pub fn node(self) -> SocketAddr {
        SocketAddr::from((self.0, NODE_PORT))
    }

    /// Address of the node's HTTP API.
    pub fn http(self) -> SocketAddr {
        SocketAddr::from((self.0, HTTP_PORT))
    }

    /// Address of the proxy, to which other nodes connect.
    pub fn proxy(self) -> SocketAddr {
        SocketAddr::from((self.0, PROXY_PORT))
    }

    /// The IP address with any free port, for sending.
    pub(super) fn any(self) -> SocketAddr {
        SocketAddr::from((self.0, 0))
    }
}

/// Checks that a TCP port is free, and leaves it free for the caller to bind immediately.
///
/// A child process that another thread is spawning holds a copy of every socket until it calls `exec`, so closing the
/// socket may not release the port. Shutting it down does. UDP has no equivalent, which is why it is not probed.
///
/// # Errors
/// The port is in use, or the address does not belong to this machine.
pub fn probe(address: SocketAddr) -> Result<()> {
    let listener = TcpListener::bind(address)?;
    Ok(shutdown(&listener, Shutdown::Both)?)
}
