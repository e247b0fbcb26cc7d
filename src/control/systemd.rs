//! Tells systemd that the node is ready, responsive or stopping (`Type=notify`, sd_notify(3)).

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
    /// The manager restarts the node after this time without a message.
    watchdog_timeout: Option<Duration>,
}

impl Notifier {
    /// Reads the environment: `NOTIFY_SOCKET`, and `WATCHDOG_USEC` for the watchdog.
    pub fn from_env() -> Notifier {
        let micros = var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok());
        Notifier::new(var("NOTIFY_SOCKET").ok().as_deref(), micros.map(Duration::from_micros))
    }

    fn new(path: Option<&str>, patience: Option<Duration>) -> Notifier {
        let socket = path.and_then(|path| {
            let socket = connect(path);
            socket.inspect_err(|error| tracing::warn!(path, %error, "cannot connect to the service manager")).ok()
        });
        Notifier { socket, watchdog_timeout: patience }
    }

    pub fn ready(&self) {
        self.send("READY=1");
    }

    pub fn stopping(&self) {
        self.send("STOPPING=1");
    }

    /// Sends signs of life to the watchdog while all cores are responsive. So systemd restarts a node that hangs. Runs
    /// on the control thread until it is dropped.
    pub async fn run_watchdog(&self, heartbeats: Arc<Heartbeats>) {
        let Some(patience) = self.watchdog_timeout.filter(|patience| !patience.is_zero()) else {
            return std::future::pending().await;
        };
        let mut period = tokio::time::interval(patience / 3);
        loop {
            period.tick().await;
            match heartbeats.check_liveness() {
                Ok(()) => self.send("WATCHDOG=1"),
                Err(error) => tracing::error!(%error, "no sign of life is sent to the watchdog"),
            }
        }
    }

    fn send(&self, word: &str) {
        if let Some(Err(error)) = self.socket.as_ref().map(|socket| socket.send(word.as_bytes())) {
            tracing::warn!(word, %error, "a message to the service manager was not sent");
        }
    }
}

/// Connects to a path, or to an abstract name after an `@`.
fn connect(path: &str) -> std::io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    // The control thread must not wait for a manager that does not read.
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
        let mut word = [0; 64];
        let length = manager.recv(&mut word).unwrap();
        String::from_utf8(word[..length].to_vec()).unwrap()
    }

    #[test]
    fn the_manager_is_told_that_the_node_is_ready_and_that_it_stops() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let manager = UnixDatagram::bind(&path).unwrap();

        let notify = Notifier::new(path.to_str(), None);
        notify.ready();
        notify.stopping();

        assert_eq!((received(&manager).as_str(), received(&manager).as_str()), ("READY=1", "STOPPING=1"));
    }

    #[tokio::test]
    async fn the_watchdog_is_told_of_a_responsive_node() {
        let name = format!("sloop-test-{}", std::process::id());
        let manager = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();
        let heartbeats = Arc::new(Heartbeats::new(1));
        heartbeats.beat(CoreId(0));

        let notify = Notifier::new(Some(&format!("@{name}")), Some(Duration::from_millis(30)));
        let watching = tokio::time::timeout(Duration::from_millis(100), notify.run_watchdog(heartbeats)).await;

        assert!(watching.is_err(), "it watches until it is dropped");
        assert_eq!(received(&manager), "WATCHDOG=1");
    }

    #[test]
    fn without_a_manager_nothing_is_sent() {
        let notify = Notifier::new(None, None);
        notify.ready();
        Notifier::new(Some("/nowhere/notify"), None).ready();
    }
}
