//! Notifies systemd that the node is ready, alive or stopping (`Type=notify`, sd_notify(3)).
//!
//! The `sd-notify` crate does not fit: its sends can block the control thread, and it lacks abstract socket addresses.

use std::env::var;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::time::Duration;

use sloop_runtime::metrics::heartbeat::Heartbeats;

/// Connection to the service manager, if there is one.
#[derive(Debug)]
pub struct Notifier {
    socket: Option<UnixDatagram>,
    /// The watchdog timeout: systemd restarts the node if it sends no keep-alive for this long.
    watchdog_timeout: Option<Duration>,
}

impl Notifier {
    /// Reads the environment: `NOTIFY_SOCKET`, and `WATCHDOG_USEC` for the watchdog.
    pub fn from_env() -> Notifier {
        let micros = var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok());
        Notifier::new(var("NOTIFY_SOCKET").ok().as_deref(), micros.map(Duration::from_micros))
    }

    fn new(path: Option<&str>, watchdog_timeout: Option<Duration>) -> Notifier {
        let socket = path.and_then(|path| {
            let socket = connect(path);
            socket.inspect_err(|error| tracing::warn!(path, %error, "cannot connect to the service manager")).ok()
        });
        Notifier { socket, watchdog_timeout }
    }

    pub fn ready(&self) {
        self.send("READY=1");
    }

    pub fn stopping(&self) {
        self.send("STOPPING=1");
    }

    /// Sends watchdog keep-alives while all workers are responsive, so that systemd restarts a hung node. Never
    /// returns.
    pub async fn run_watchdog(&self, heartbeats: Arc<Heartbeats>) {
        let Some(watchdog_timeout) = self.watchdog_timeout.filter(|timeout| !timeout.is_zero()) else {
            return std::future::pending().await;
        };
        let mut ticker = tokio::time::interval(watchdog_timeout / 3);
        loop {
            ticker.tick().await;
            match heartbeats.check_liveness() {
                Ok(()) => self.send("WATCHDOG=1"),
                Err(error) => tracing::error!(%error, "skipping the watchdog keep-alive"),
            }
        }
    }

    fn send(&self, message: &str) {
        if let Some(Err(error)) = self.socket.as_ref().map(|socket| socket.send(message.as_bytes())) {
            tracing::warn!(%error, "cannot send {message} to the service manager");
        }
    }
}

/// Connects to a socket path, or to an abstract address if `path` starts with `@`.
fn connect(path: &str) -> std::io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    // An unresponsive service manager must not block the control thread.
    socket.set_nonblocking(true)?;
    match path.strip_prefix('@') {
        Some(name) => socket.connect_addr(&SocketAddr::from_abstract_name(name)?)?,
        None => socket.connect(path)?,
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use sloop_wire::types::CoreId;

    use super::*;

    fn received(manager: &UnixDatagram) -> String {
        let mut message = [0; 64];
        let length = manager.recv(&mut message).unwrap();
        String::from_utf8(message[..length].to_vec()).unwrap()
    }

    #[test]
    fn sends_ready_and_stopping() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();

        let notifier = Notifier::new(path.to_str(), None);
        notifier.ready();
        notifier.stopping();

        assert_eq!((received(&manager).as_str(), received(&manager).as_str()), ("READY=1", "STOPPING=1"));
    }

    #[tokio::test]
    async fn responsive_node_sends_watchdog_keep_alives() {
        let name = format!("sloop-test-{}", std::process::id());
        let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        let heartbeats = Arc::new(Heartbeats::new(1));
        heartbeats.record_heartbeat(CoreId(0));

        let notifier = Notifier::new(Some(&format!("@{name}")), Some(Duration::from_millis(30)));
        let watching = tokio::time::timeout(Duration::from_millis(100), notifier.run_watchdog(heartbeats)).await;

        assert!(watching.is_err(), "it never returns");
        assert_eq!(received(&manager), "WATCHDOG=1");
    }

    #[test]
    fn missing_manager_is_ignored() {
        for path in [None, Some("/nowhere/notify")] {
            let notifier = Notifier::new(path, None);
            assert!(notifier.socket.is_none(), "{path:?}");
            notifier.ready();
        }
    }
}
