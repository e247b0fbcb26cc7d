//! Runs a command so that neither it nor its descendants can outlive this process, even after `kill -9`.
//!
//! A second `sloop` process, the supervisor, sits between this process and the command. It is a subreaper, so even
//! daemons remain its descendants, and the kernel signals it when its parent dies (prctl(2)). The command stays in the
//! user's process group, so it can use the terminal as usual.

use std::ffi::OsString;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};
use std::task::Poll;
use std::time::Duration;

use procfs::process::{Process, all_processes};
use rustix::process::{
    Pid, Signal, WaitOptions, getpid, getppid, kill_process, set_child_subreaper, set_parent_process_death_signal,
    setpgid, wait,
};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::{Instant, sleep};

use super::command::{CliError, block_on};

/// The hidden subcommand that runs the supervisor: `sloop __supervise PARENT_PID GRACE_MS COMMAND...`.
pub(super) const SUBCOMMAND: &str = "__supervise";

/// The signals that are passed on to the command.
const FORWARDED: [Signal; 6] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2];

/// Tells the supervisor to terminate the command and its descendants. Nothing else uses this signal.
const ABORT: Signal = Signal::POWER;

/// How often the supervisor checks whether the terminated processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Handlers for the signals that are passed on.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    /// Installs the handlers. A signal that this process ignores, as under nohup(1), stays ignored for the command too.
    pub(super) fn listen() -> Result<Signals, CliError> {
        let ignored = Process::myself()?.status()?.sigign;
        let mut handlers = Vec::new();
        for signal in FORWARDED.into_iter().filter(|signal| ignored & (1 << (signal.as_raw() - 1)) == 0) {
            handlers.push((signal, listen(signal)?));
        }
        Ok(Signals(handlers))
    }

    /// Waits for the next signal.
    pub(super) async fn next(&mut self) -> Signal {
        poll_fn(|context| {
            for (signal, handler) in &mut self.0 {
                if handler.poll_recv(context).is_ready() {
                    return Poll::Ready(*signal);
                }
            }
            Poll::Pending
        })
        .await
    }
}

fn listen(signal: Signal) -> io::Result<unix::Signal> {
    unix::signal(SignalKind::from_raw(signal.as_raw()))
}

/// Runs a command with additional environment variables, passes `signals` on to it, and returns its exit code.
///
/// If `abort` completes or this process dies, the command and its descendants get SIGTERM, and SIGKILL after `grace`.
/// Otherwise they have `kill_after` to exit after the first signal that asks them to.
pub(super) async fn run(
    command: &[String],
    environment: [(&str, String); 2],
    signals: &mut Signals,
    kill_after: Duration,
    grace: Duration,
    abort: impl Future<Output = ()>,
) -> Result<u8, CliError> {
    set_child_subreaper(Some(getpid()))?;
    let mut supervisor = tokio::process::Command::new("/proc/self/exe")
        .arg0("sloop")
        .args([SUBCOMMAND, &std::process::id().to_string(), &grace.as_millis().to_string()])
        .args(command)
        .envs(environment)
        .spawn()?;
    let pid = supervisor.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("the child has not been reaped");
    let mut abort = std::pin::pin!(abort);
    let mut is_aborted = false;
    let mut kill_timer = std::pin::pin!(sleep(Duration::MAX));
    let mut is_stopping = false;
    let status = loop {
        let signal = tokio::select! {
            status = supervisor.wait() => break status?,
            signal = signals.next() => signal,
            () = &mut abort, if !is_aborted => {
                is_aborted = true;
                ABORT
            }
            () = &mut kill_timer => {
                signal_descendants(Signal::KILL);
                break supervisor.wait().await?;
            }
        };
        if !is_stopping && [Signal::INT, Signal::QUIT, Signal::TERM].contains(&signal) {
            is_stopping = true;
            kill_timer.set(sleep(kill_after));
        }
        kill_process(pid, signal)?;
    };
    if status.signal().is_some() {
        // The supervisor was killed, so this process has inherited the command.
        terminate_descendants(grace).await;
    }
    Ok(exit_code(status))
}

/// Runs the supervisor, and returns the exit code of its command.
pub(super) fn main(arguments: &[OsString]) -> Result<u8, CliError> {
    let number = |index: usize| arguments.get(index)?.to_str()?.parse::<u64>().ok();
    let (Some(parent), Some(grace_ms), [_, _, program, arguments @ ..]) = (number(0), number(1), arguments) else {
        return Err(CliError::usage(format!("{SUBCOMMAND} is internal to `sloop lock`")));
    };
    block_on(supervise(parent, Duration::from_millis(grace_ms), Command::new(program).args(arguments)))
}

async fn supervise(parent: u64, grace: Duration, command: &mut Command) -> Result<u8, CliError> {
    let mut signals = Signals::listen()?;
    let mut aborts = listen(ABORT)?;
    let mut exits = listen(Signal::CHILD)?;
    set_child_subreaper(Some(getpid()))?;
    set_parent_process_death_signal(Some(ABORT))?;
    if u64::try_from(Pid::as_raw(getppid())) != Ok(parent) {
        return Err(CliError::failure("`sloop lock` has exited before its command started"));
    }
    let child = command.spawn().map_err(|error| CliError {
        // The exit codes of a shell.
        code: if error.kind() == ErrorKind::NotFound { 127 } else { 126 },
        message: format!("cannot run {}: {error}", command.get_program().display()),
    })?;
    let child = Pid::from_child(&child);
    // Leave the process group, to survive if all of it is killed. A failure must not stop the supervision.
    let _ = setpgid(None, None);
    let mut is_interrupted = false;
    let status = 'running: loop {
        tokio::select! {
            signal = signals.next() => {
                is_interrupted |= signal != Signal::USR1 && signal != Signal::USR2;
                // This fails if the command has changed its user.
                let _ = kill_process(child, signal);
            }
            _ = aborts.recv() => {
                terminate_descendants(grace).await;
                return Ok(signal_exit_code(Signal::TERM.as_raw()));
            }
            _ = exits.recv() => while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
                if pid == child {
                    break 'running ExitStatus::from_raw(status.as_raw());
                }
            },
        }
    };
    // A command that has finished by itself may leave a daemon on purpose. Otherwise its children are unfinished work.
    if is_interrupted {
        // The lease is still being renewed, so they may take their time.
        signal_descendants(Signal::TERM);
        while reap_children() {
            tokio::select! {
                signal = signals.next() => signal_descendants(signal),
                _ = aborts.recv() => terminate_descendants(grace).await,
                _ = exits.recv() => {}
            }
        }
    } else if status.signal().is_some() {
        terminate_descendants(grace).await;
    }
    Ok(exit_code(status))
}

/// Sends SIGTERM to all descendants of this subreaper, and SIGKILL after `grace`. Returns when none is left.
async fn terminate_descendants(grace: Duration) {
    let kill_at = Instant::now() + grace;
    signal_descendants(Signal::TERM);
    while reap_children() {
        if Instant::now() >= kill_at {
            signal_descendants(Signal::KILL);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Reaps the children that have exited, and returns whether any are left.
fn reap_children() -> bool {
    // Waiting fails once there are no children.
    while let Ok(reaped) = wait(WaitOptions::NOHANG) {
        if reaped.is_none() {
            return true;
        }
    }
    false
}

/// Signals parents before their children, so that a script does not continue with its next step.
fn signal_descendants(signal: Signal) {
    let stats = all_processes().into_iter().flatten().filter_map(|process| process.ok()?.stat().ok());
    let mut processes = Vec::from_iter(stats.map(|stat| (stat.pid, stat.ppid)));
    let mut parents = vec![getpid().as_raw_pid()];
    while let Some(parent) = parents.pop() {
        for (child, _) in processes.extract_if(.., |(_, ppid)| *ppid == parent) {
            // The process may have exited meanwhile.
            let _ = Pid::from_raw(child).map(|child| kill_process(child, signal));
            parents.push(child);
        }
    }
}

/// Returns the exit code that a shell would report.
fn exit_code(status: ExitStatus) -> u8 {
    status.code().map_or_else(|| signal_exit_code(status.signal().unwrap_or(0)), |code| code as u8)
}

/// Returns the exit code that stands for termination by a signal.
pub(super) fn signal_exit_code(signal: i32) -> u8 {
    (128 + signal) as u8
}
