//! `sloop lock`.

use std::future::pending;
use std::time::Duration;

use argh::FromArgs;
use sloop_client::{Client, Error, Key, ServerError};
use tokio::time::{sleep, timeout};

use super::run::connect;
use crate::command::{CliError, CommandOutput, block_on, print_stderr};
use crate::format::key;
use crate::options::{ClientArgs, parse_duration_arg};
use crate::supervisor::{self, Signals, signal_exit_code};

/// The exit code if the lock was lost while the command ran.
const LOST: u8 = 4;

/// Run a command while holding a lock, and exit with its status. The command finds the lock's fencing token in
/// $SLOOP_LOCK_TOKEN. If the lock is lost, the command and its children are terminated, and the exit status is 4.
#[derive(FromArgs, Debug)]
#[argh(subcommand, name = "lock", help_triggers("-h", "--help"))]
pub(crate) struct Lock {
    /// the key of the lock, which must start with =
    #[argh(positional)]
    key: String,
    /// the command and its arguments, after --
    #[argh(positional)]
    command: Vec<String>,
    /// length of the lease: how long the lock stays taken if this process dies (default: 10s)
    #[argh(option, default = "String::from(\"10s\")")]
    ttl: String,
    /// fail if the lock is not acquired within this time; 0s tries once (default: wait forever)
    #[argh(option)]
    timeout: Option<String>,
}

impl Lock {
    pub(crate) fn run(self, node: &ClientArgs) -> Result<CommandOutput, CliError> {
        let key = key(&self.key, false)?;
        if !key.is_linearizable() {
            let message = format!("a lock needs a linearizable key, which starts with \"=\": use \"={}\"", self.key);
            return Err(CliError::usage(message));
        }
        if self.command.is_empty() {
            return Err(CliError::usage("the command is missing: use `sloop lock KEY -- COMMAND [ARGUMENT...]`"));
        }
        let ttl = parse_duration_arg("--ttl", &self.ttl)?;
        let max_wait = self.timeout.as_ref().map(|text| parse_duration_arg("--timeout", text)).transpose()?;
        let code = block_on(async {
            let client = connect(node).await?;
            let mut signals = Signals::listen()?;
            let lock = acquire(&client, &key, ttl, max_wait, &mut signals).await?;
            self.run_command(lock, ttl, &mut signals).await
        })?;
        Err(CliError::silent(code))
    }

    /// Runs the command, releases the lock, and returns the command's exit code.
    async fn run_command(
        &self,
        lock: sloop_client::Lock,
        ttl: Duration,
        signals: &mut Signals,
    ) -> Result<u8, CliError> {
        // The lock counts as lost while a fifth of its lease remains, so the command is dead before the lease ends.
        let grace = ttl / 10;
        let environment = [("SLOOP_LOCK_KEY", self.key.clone()), ("SLOOP_LOCK_TOKEN", lock.token().to_string())];
        let code = supervisor::run(&self.command, environment, signals, grace, lock.lost()).await;
        let was_held = lock.is_held();
        // If no node responds, the lease expires anyway.
        let released = timeout(if was_held { ttl } else { grace }, lock.release()).await;
        if !was_held || matches!(released, Ok(Err(Error::LockLost { .. }))) {
            let message = format!(
                "lost the lock \"{}\" while the command ran: its lease could not be renewed in time, or another client \
                 has changed the key",
                self.key
            );
            return Err(CliError { message, code: LOST });
        }
        if let Ok(Err(error)) = released {
            print_stderr(&format!("sloop: note: the lock may stay taken until its lease expires: {error}"));
        }
        code
    }
}

/// Waits for the lock, until the timeout or a signal.
async fn acquire(
    client: &Client,
    key: &Key,
    ttl: Duration,
    timeout: Option<Duration>,
    signals: &mut Signals,
) -> Result<sloop_client::Lock, CliError> {
    let mut interruption = None;
    let timed_out = async {
        match timeout {
            Some(timeout) => sleep(timeout).await,
            None => pending().await,
        }
    };
    let acquired = if timeout == Some(Duration::ZERO) {
        client.try_lock(key, ttl).await
    } else {
        let cancel = async {
            tokio::select! {
                signal = signals.next() => interruption = Some(signal),
                () = timed_out => {}
            }
        };
        client.lock_until(key, ttl, cancel).await
    };
    match (acquired, interruption) {
        (_, Some(signal)) => Err(CliError::silent(signal_exit_code(signal.as_raw()))),
        (Ok(Some(lock)), None) => Ok(lock),
        (Ok(None), None) if timeout == Some(Duration::ZERO) => {
            Err(CliError::negative(format!("another client holds the lock {key}")))
        }
        (Ok(None), None) => Err(CliError::negative(format!("timed out waiting for the lock {key}"))),
        (Err(Error::Server(ServerError::Malformed { reason })), None) => {
            Err(CliError::usage(format!("--ttl: {reason}")))
        }
        (Err(error), None) => Err(CliError::failure(format!("cannot acquire the lock {key}: {error}"))),
    }
}
