//! Binds ports and accepts connections.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use rustix::net::{RecvFlags, recv};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::time::sleep;

use super::frontend::Frontend;
use super::pool::{Pool, PoolLimits};

/// Why a port could not be bound. `setting` is `listen`, `http` or `redis`.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error("another program uses {address}, maybe another sloop: stop it, or choose another address with --{setting}")]
    InUse { address: SocketAddr, setting: &'static str },
    /// Ports below 1,024 are privileged.
    #[error("no permission to listen on {address}: choose a port of 1024 or above with --{setting}")]
    Denied { address: SocketAddr, setting: &'static str },
    #[error("this machine does not have the address {}: choose another with --{setting}", address.ip())]
    NotAvailable { address: SocketAddr, setting: &'static str },
    #[error("cannot listen on {address}: {cause}")]
    Other { address: SocketAddr, cause: io::Error },
}

/// Length of the accept queue, which is also the default of `net.core.somaxconn`. With the standard library's 128, some
/// clients would wait for seconds when they all reconnect after a restart.
pub(super) const LISTEN_BACKLOG: i32 = 4_096;

/// Binds the TCP port that `setting` configures. The standard library sets `SO_REUSEADDR`, so a restart need not wait
/// for old connections, but not `SO_REUSEPORT`, so two nodes cannot share a port by accident.
pub fn bind(setting: &'static str, address: SocketAddr) -> Result<TcpListener, BindError> {
    let bound = TcpListener::bind(address).and_then(|listener| {
        rustix::net::listen(&listener, LISTEN_BACKLOG)?;
        Ok(listener)
    });
    bound.map_err(|cause| bind_error(setting, address, cause))
}

/// Converts a failed bind into an error that tells the operator what to do.
pub(super) fn bind_error(setting: &'static str, address: SocketAddr, cause: io::Error) -> BindError {
    match cause.kind() {
        io::ErrorKind::AddrInUse => BindError::InUse { address, setting },
        io::ErrorKind::PermissionDenied => BindError::Denied { address, setting },
        io::ErrorKind::AddrNotAvailable => BindError::NotAvailable { address, setting },
        _ => BindError::Other { address, cause },
    }
}

/// Backoff after a failed accept, which usually means that file descriptors have run out.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A listening socket and its connection pool.
pub struct Listener {
    pub(crate) socket: tokio::net::TcpListener,
    pub pool: Pool,
}

impl Listener {
    /// Registers a listener with the first thread of `frontend`. An error names the address.
    pub fn new(listener: TcpListener, limits: PoolLimits, frontend: &Frontend) -> io::Result<Listener> {
        let _runtime = frontend.first_thread().enter();
        let address = listener.local_addr()?;
        let listener = listener.set_nonblocking(true).and_then(|()| tokio::net::TcpListener::from_std(listener));
        let socket = listener.map_err(|cause| io::Error::other(format!("cannot serve {address}: {cause}")))?;
        Ok(Listener { socket, pool: Pool::new(limits, frontend.clone()) })
    }

    /// Creates a listener with the limits of a large machine.
    #[cfg(test)]
    pub(crate) fn unlimited(listener: TcpListener) -> Listener {
        let limits = crate::descriptors::ConnectionLimits::new(1 << 20, 0, 1 << 30, 1).unwrap();
        Listener::new(listener, limits.http, &Frontend::current()).unwrap()
    }
}

/// Waits for the next connection. Errors are logged and retried.
pub(crate) async fn accept(listener: &tokio::net::TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

/// Sends a last message, and waits until the other side closes the connection. Closing with unread bytes would reset
/// the connection, and the message could be lost.
pub(crate) async fn send_and_close(socket: &mut (impl AsyncRead + AsyncWrite + Unpin), last: &[u8]) -> io::Result<()> {
    socket.write_all(last).await?;
    socket.shutdown().await?;
    let mut discarded = vec![0; 512];
    while socket.read(&mut discarded).await? > 0 {}
    Ok(())
}

/// The reply to a Redis client on the binary or the HTTP port.
pub(crate) const NOT_THE_REDIS_PORT: &[u8] =
    b"-UNSUPPORTED this is not sloop's Redis port: use the address in its `redis` setting, see docs/redis.md\r\n";

/// Returns whether the first bytes of a connection are those of a Redis command.
pub(crate) fn is_redis_command(bytes: &[u8]) -> bool {
    matches!(bytes, [b'*', b'1'..=b'9', b'\r', b'\n', ..])
}

/// Maximum size of a message for [`peek_message`], in bytes.
pub(crate) const MAX_PEEK_BYTES: usize = 16 * 1_024;

/// Maximum number of immediate peeks at one message. Each peek copies the whole message, so further ones happen only
/// once per [`SLOW_PEEK_PERIOD`]. The largest message fits in 12 Ethernet frames.
const MAX_FAST_PEEKS: usize = 16;
const SLOW_PEEK_PERIOD: Duration = Duration::from_millis(100);

/// Waits until a message has arrived completely or the other side has stopped sending. The bytes stay in the kernel, so
/// an incomplete message costs no buffer. Returns false if the message is longer than [`MAX_PEEK_BYTES`].
pub(crate) async fn peek_message(socket: &TcpStream, is_complete: impl Fn(&[u8]) -> bool) -> io::Result<bool> {
    let mut peeks = 0;
    loop {
        let is_closed = socket.ready(Interest::READABLE).await?.is_read_closed();
        let peeked = socket.try_io(Interest::READABLE, || {
            let mut buffer = [0; MAX_PEEK_BYTES];
            let (length, _) = recv(socket, &mut buffer[..], RecvFlags::PEEK)?;
            if is_closed || length == 0 || is_complete(&buffer[..length]) {
                Ok(true)
            } else if length == MAX_PEEK_BYTES {
                Ok(false)
            } else {
                // Makes Tokio wait for more bytes.
                Err(io::ErrorKind::WouldBlock.into())
            }
        });
        if !peeked.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return peeked;
        }
        peeks += 1;
        if peeks >= MAX_FAST_PEEKS {
            sleep(SLOW_PEEK_PERIOD).await;
        }
    }
}

/// Waits for a complete TLS ClientHello, so that no memory is allocated for the TLS session until it has arrived.
pub(crate) async fn wait_for_client_hello(socket: &TcpStream) -> io::Result<()> {
    // A record header has 5 bytes and a handshake header 4. Both end with a length (RFC 8446, sections 4 and 5.1).
    let is_complete = |bytes: &[u8]| {
        let Some(&[_, _, _, r1, r0, _, h2, h1, h0]) = bytes.first_chunk::<9>() else { return false };
        let record = usize::from(u16::from_be_bytes([r1, r0]));
        let hello = 4 + u32::from_be_bytes([0, h2, h1, h0]) as usize;
        bytes.len() >= 5 + record.max(hello)
    };
    if peek_message(socket, is_complete).await? {
        Ok(())
    } else {
        Err(io::Error::other(format!("the TLS ClientHello has more than {MAX_PEEK_BYTES} bytes")))
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::yield_now;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn slow_message_is_not_rescanned_per_byte() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.set_nodelay(true).unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let scans = std::cell::Cell::new(0);
        let started = Instant::now();
        let is_complete = |bytes: &[u8]| {
            scans.set(scans.get() + 1);
            bytes.len() == 500
        };
        let trickle = async {
            for _ in 0..500 {
                client.writable().await.unwrap();
                client.try_write(b"x").unwrap();
                yield_now().await;
            }
        };

        assert!(tokio::join!(peek_message(&server, is_complete), trickle).0.unwrap());

        let slow_peeks = started.elapsed().div_duration_f64(SLOW_PEEK_PERIOD) as usize;
        assert!(scans.get() <= MAX_FAST_PEEKS + slow_peeks, "{} scans", scans.get());
    }

    #[test]
    fn a_port_is_never_shared() {
        // No other test uses this IP address, so none can take the port once it is released.
        let first = bind("listen", ([127, 0, 0, 2], 0).into()).unwrap();
        let address = first.local_addr().unwrap();

        let error = bind("listen", address).unwrap_err();

        assert!(error.to_string().starts_with(&format!("another program uses {address}")), "{error}");
        drop(first);
        // A child process of another test holds a copy of the socket until it calls exec.
        let deadline = Instant::now() + Duration::from_secs(30);
        while let Err(error) = bind("listen", address) {
            assert!(Instant::now() < deadline, "{error}");
            std::thread::yield_now();
        }
    }

    #[test]
    fn bind_error_names_an_unavailable_address() {
        let error = bind("http", ([192, 0, 2, 1], 0).into()).unwrap_err();
        assert_eq!(error.to_string(), "this machine does not have the address 192.0.2.1: choose another with --http");
    }
}
