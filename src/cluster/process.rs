//! A node as a child process. It stops when its standard input ends, so it never outlives this process.

use std::fs::File;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

/// A running node. It is killed when this value is dropped.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
}

impl NodeProcess {
    /// Starts `sloop serve` with these arguments, and without the environment variables that are `dropped`. The node
    /// has its own process group, so Ctrl-C does not reach it. Its output goes to the log file, or to
    /// [`Process::output`].
    pub fn start(
        program: &Path,
        arguments: Vec<String>,
        dropped: impl Fn(&str) -> bool,
        log: Option<File>,
    ) -> io::Result<NodeProcess> {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os().filter(|(name, _)| dropped(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command.arg("serve").args(arguments).arg("--end-with-stdin").process_group(0).kill_on_drop(true);
        // No load balancer stands in front of a local cluster.
        command.env("SLOOP_DRAIN_PERIOD", "0s");
        let (stdout, stderr) = match log {
            Some(log) => (log.try_clone()?.into(), log.into()),
            None => (Stdio::piped(), Stdio::piped()),
        };
        let child = command.stdin(Stdio::piped()).stdout(stdout).stderr(stderr).spawn()?;
        Ok(NodeProcess { child })
    }

    /// The process id; `None` after the process has ended.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Standard output and standard error, unless there is a log file. They can be taken once.
    pub fn output(&mut self) -> Option<(ChildStdout, ChildStderr)> {
        Some((self.child.stdout.take()?, self.child.stderr.take()?))
    }

    /// Standard input, which can be taken once. When it is dropped, the node stops.
    pub fn input(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Sends a signal. If the process has ended, this does nothing.
    pub(crate) fn signal(&self, signal: Signal) {
        let pid = self.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?));
        let _ = pid.map(|pid| kill_process(pid, signal));
    }

    /// The exit status, if the process has ended.
    pub(crate) fn ended(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits until the process ends. Unless the input was taken, this stops the node.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// Kills the process with SIGKILL.
    pub async fn kill(&mut self) -> io::Result<ExitStatus> {
        // An error means that the process has ended already.
        let _ = self.child.start_kill();
        self.child.wait().await
    }

    /// Stops the node with SIGTERM. Returns `None` after `time_max`.
    pub(crate) async fn stop(mut self, time_max: Duration) -> io::Result<Option<ExitStatus>> {
        // The end of the input would be a second SIGTERM.
        let _input = self.child.stdin.take();
        self.signal(Signal::TERM);
        timeout(time_max, self.child.wait()).await.ok().transpose()
    }
}

/// Whether the stop of a node was clean. A node that does not serve yet is ended by SIGTERM itself.
pub fn is_clean(status: ExitStatus) -> bool {
    status.success() || status.signal() == Some(Signal::TERM.as_raw())
}
