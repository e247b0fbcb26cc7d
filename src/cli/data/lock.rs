//! `sloop lock`.

use std::time::Duration;

use argh::FromArgs;
use rustix::process::Signal;
use sloop_client::failover::Obstacle;
use sloop_client::{Client, Error, Key, ServerError};
use sloop_wire::message::describe_failed_write;
use tokio::time::{Instant, sleep, timeout};

use super::retry::RETRY_DELAY;
use super::run::{client_config, explain_connect_error, server_error};
use crate::command::{CliError, block_on, print_stderr};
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
    /// exit status if another client holds the lock until the timeout (default: 1)
    #[argh(option, short = 'E', default = "1")]
    conflict_exit_code: u8,
    /// kill the command and its children if they still run this long after SIGINT, SIGQUIT or SIGTERM (default: keep
    /// the lock and wait)
    #[argh(option)]
    kill_after: Option<String>,
}

impl Lock {
    /// Returns the exit code of the command, or that of a signal that has interrupted the wait for the lock.
    pub(crate) fn run(self, node: &ClientArgs) -> Result<u8, CliError> {
        let key = key(&self.key, false)?;
        if !key.is_linearizable() {
            let message = format!("a lock needs a linearizable key, which starts with \"=\": use \"={}\"", self.key);
            return Err(CliError::usage(message));
        }
        if self.command.is_empty() {
            return Err(CliError::usage("the command is missing: use `sloop lock KEY -- COMMAND [ARGUMENT...]`"));
        }
        let ttl = parse_duration_arg("--ttl", &self.ttl)?;
        let limit =
            |option, text: Option<&str>| text.map_or(Ok(Duration::MAX), |text| parse_duration_arg(option, text));
        let max_wait = limit("--timeout", self.timeout.as_deref())?;
        let kill_after = limit("--kill-after", self.kill_after.as_deref())?;
        block_on(async {
            let mut signals = Signals::listen()?;
            let started = Instant::now();
            let client = tokio::select! {
                client = connect(node, max_wait) => client?,
                signal = signals.next() => return Ok(signal_exit_code(signal.as_raw())),
            };
            let left = max_wait.saturating_sub(started.elapsed());
            match acquire(&client, &key, ttl, left, &mut signals).await? {
                Wait::Acquired(lock) => self.run_command(lock, ttl, kill_after, &mut signals).await,
                Wait::Interrupted(signal) => Ok(signal_exit_code(signal.as_raw())),
                Wait::TimedOut => {
                    let timed_out = if max_wait.is_zero() { "" } else { "timed out: " };
                    let message = format!("{timed_out}another client holds the lock {key}");
                    Err(CliError { message, code: self.conflict_exit_code })
                }
            }
        })
    }

    /// Runs the command, releases the lock, and returns the command's exit code.
    async fn run_command(
        &self,
        lock: sloop_client::Lock,
        ttl: Duration,
        kill_after: Duration,
        signals: &mut Signals,
    ) -> Result<u8, CliError> {
        // The lock counts as lost while a fifth of its lease remains, so the command is dead before the lease ends.
        let grace = ttl / 10;
        let environment = [("SLOOP_LOCK_KEY", self.key.clone()), ("SLOOP_LOCK_TOKEN", lock.token().to_string())];
        let code = supervisor::run(&self.command, environment, signals, kill_after, grace, lock.lost()).await;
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

/// Connects to a node, and keeps trying for `max_wait` while none responds.
async fn connect(node: &ClientArgs, max_wait: Duration) -> Result<Client, CliError> {
    let config = client_config(node)?;
    let started = Instant::now();
    let mut is_reported = false;
    loop {
        let failure = match config.clone().dial().await {
            Ok(client) => return Ok(client),
            Err(failure) => failure,
        };
        let left = max_wait.saturating_sub(started.elapsed());
        if left.is_zero() || failure.obstacle == Obstacle::Tls || !failure.error.is_transient() {
            return Err(explain_connect_error(failure));
        }
        if !is_reported {
            print_stderr(&format!("sloop: note: waiting for a node to respond: {}", failure.error));
            is_reported = true;
        }
        sleep(RETRY_DELAY.min(left)).await;
    }
}

/// How the wait for a lock has ended.
enum Wait {
    Acquired(sloop_client::Lock),
    /// Another client still holds the lock.
    TimedOut,
    Interrupted(Signal),
}

/// Waits for the lock, until the timeout or a signal.
async fn acquire(
    client: &Client,
    key: &Key,
    ttl: Duration,
    timeout: Duration,
    signals: &mut Signals,
) -> Result<Wait, CliError> {
    let mut interruption = None;
    let acquired = if timeout.is_zero() {
        client.try_lock(key, ttl).await
    } else {
        let cancel = async {
            tokio::select! {
                signal = signals.next() => interruption = Some(signal),
                () = sleep(timeout) => {}
            }
        };
        client.lock_until(key, ttl, cancel).await
    };
    match (acquired, interruption) {
        (_, Some(signal)) => Ok(Wait::Interrupted(signal)),
        (Ok(lock), None) => Ok(lock.map_or(Wait::TimedOut, Wait::Acquired)),
        (Err(Error::Server(ServerError::Malformed { reason })), None) => {
            Err(CliError::usage(format!("--ttl: {reason}")))
        }
        (Err(error), None) => {
            let message = format!("cannot acquire the lock {key}: {error}");
            Err(CliError::failure(describe_failed_write(&message, server_error(&error), error.may_have_written())))
        }
    }
}
