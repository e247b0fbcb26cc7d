//! Lets Ctrl-C end a benchmark with an error, so that it removes its servers and their directories before it exits.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Records whether a signal has asked the process to exit.
#[derive(Clone, Debug)]
pub(crate) struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs the signal handlers.
    pub(crate) fn register() -> io::Result<Interrupt> {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&flag))?;
        }
        Ok(Interrupt(flag))
    }

    /// Fails if a signal has arrived.
    pub(crate) fn check(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) { Err(io::Error::other("stopped")) } else { Ok(()) }
    }

    /// Calls `poll` until it returns a value or fails, or a signal arrives.
    pub(crate) fn wait_for<T>(&self, mut poll: impl FnMut() -> io::Result<Option<T>>) -> io::Result<T> {
        loop {
            self.check()?;
            if let Some(value) = poll()? {
                return Ok(value);
            }
            #[expect(clippy::disallowed_methods, reason = "polls with a pause")]
            thread::sleep(POLL_INTERVAL);
        }
    }
}
