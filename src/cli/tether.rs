//! Ties a `sloop` process to the node that has started it, so that it ends with the node, even after `kill -9`.
//!
//! The process asks the kernel for that itself (prctl(2)), because safe Rust cannot run code between fork and exec.

use std::ffi::OsString;

use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use tokio::process::Command;

use super::command::CliError;

/// The hidden prefix of a command line: `sloop __tethered PARENT_PID COMMAND...`.
const PREFIX: &str = "__tethered";

/// Returns a `sloop` command that is killed when the thread that spawns it exits.
pub(super) fn command() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.args([PREFIX, &std::process::id().to_string()]);
    command
}

/// If the command line comes from [`command`], ties this process to its parent and removes the prefix.
pub(super) fn attach(arguments: &mut Vec<OsString>) -> Result<(), CliError> {
    if arguments.len() < 3 || arguments[1] != PREFIX {
        return Ok(());
    }
    set_parent_process_death_signal(Some(Signal::KILL))?;
    if arguments[2] != *Pid::as_raw(getppid()).to_string() {
        return Err(CliError::failure("the node has exited before its experiment started"));
    }
    arguments.drain(1..3);
    Ok(())
}
