//! Signal handling: the first SIGINT or SIGTERM asks for a graceful shutdown, and the second for an immediate exit.

use std::error::Error;
use std::io;
use std::time::Duration;

use rustix::process::{Signal as Number, getpid, kill_process};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

use super::command::CliError;

/// Handlers for SIGINT and SIGTERM. Until they are installed, these signals kill the process.
#[derive(Debug)]
pub(super) struct StopSignals {
    signals: [Signal; 2],
    /// Number of received signals.
    received: u32,
    /// Whether the last signal was SIGTERM rather than SIGINT.
    pub(super) is_terminated: bool,
}

impl StopSignals {
    /// Installs the handlers. Must be called within a Tokio runtime.
    pub(super) fn listen() -> io::Result<StopSignals> {
        StopSignals::for_kinds([SignalKind::interrupt(), SignalKind::terminate()])
    }

    fn for_kinds(kinds: [SignalKind; 2]) -> io::Result<StopSignals> {
        let [one, other] = kinds.map(signal);
        Ok(StopSignals { signals: [one?, other?], received: 0, is_terminated: false })
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.signals;
        self.is_terminated = tokio::select! {
            _ = interrupt.recv() => false,
            _ = terminate.recv() => true,
        };
        self.received += 1;
    }

    /// Sleeps until the time has passed or a signal arrives. A signal that ends the sleep does not count towards
    /// [`StopSignals::wait_for_second_signal`].
    pub(super) async fn sleep(&mut self, time: Duration) {
        if timeout(time, self.next()).await.is_ok() {
            self.received -= 1;
        }
    }

    /// Waits until two signals have been received in total.
    pub(super) async fn wait_for_second_signal(&mut self) {
        while self.received < 2 {
            self.next().await;
        }
    }
}

/// Runs `work` to completion, or fails with the message `stopped` at the first signal.
pub(super) async fn until_signal<T, E: Error>(
    work: impl Future<Output = Result<T, E>>,
    stopped: &str,
) -> Result<T, CliError> {
    let mut stop = StopSignals::listen()?;
    tokio::select! {
        done = work => Ok(done?),
        () = stop.next() => Err(CliError::failure(stopped)),
    }
}

/// Makes EOF on standard input stop the node, as SIGTERM does.
pub(super) fn stop_on_stdin_eof() -> io::Result<()> {
    let wait = || {
        // A read error counts as the end of the input.
        let _ = io::copy(&mut io::stdin().lock(), &mut io::sink());
        // A process may always signal itself.
        let _ = kill_process(getpid(), Number::TERM);
    };
    std::thread::Builder::new().name("stdin".to_owned()).spawn(wait)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Listens for signals that no other test in this process uses.
    fn stop() -> StopSignals {
        StopSignals::for_kinds([SignalKind::user_defined1(), SignalKind::user_defined2()]).unwrap()
    }

    /// Raises a signal, and waits until all listeners of this process have received it.
    async fn raise(number: Number, kind: SignalKind) {
        let mut witness = signal(kind).unwrap();
        kill_process(getpid(), number).unwrap();
        timeout(Duration::from_secs(10), witness.recv()).await.unwrap();
    }

    async fn has_second(stop: &mut StopSignals) -> bool {
        tokio::select! {
            biased;
            () = stop.wait_for_second_signal() => true,
            () = std::future::ready(()) => false,
        }
    }

    #[tokio::test]
    async fn second_waits_for_two_signals() {
        let mut stop = stop();
        assert!(!has_second(&mut stop).await);
        raise(Number::USR1, SignalKind::user_defined1()).await;
        assert!(!has_second(&mut stop).await);
        raise(Number::USR2, SignalKind::user_defined2()).await;
        assert!(has_second(&mut stop).await);
    }
}
