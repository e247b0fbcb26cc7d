//! Runs a real Redis.

use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use crate::harness::eventually;

/// A `redis-server` without persistence. Dropping it kills the process.
pub(crate) struct RedisServer(Child);

impl RedisServer {
    /// Starts a server, and waits until it listens on `addr`.
    pub(crate) fn start(addr: SocketAddr, options: &[&str]) -> RedisServer {
        let mut command = Command::new("redis-server");
        command.args(["--bind", &addr.ip().to_string(), "--port", &addr.port().to_string()]);
        command.args(["--save", "", "--protected-mode", "no"]).args(options).stdin(Stdio::null()).stdout(Stdio::null());
        let server = RedisServer(command.spawn().expect("this test needs redis-server"));
        eventually("redis-server listens", || TcpStream::connect(addr).is_ok());
        server
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        // The server may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
