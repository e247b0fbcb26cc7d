//! Runs `sloop serve` as a child process.
//!
//! The node shuts down when its standard input closes, so it never outlives its parent, even if the parent gets
//! SIGKILL. It also has its own process group, so Ctrl-C reaches only the parent.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;
use rustix::io::ioctl_fionbio;
use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use crate::addrs::NodeAddrs;

/// How often [`NodeProcess::wait`] polls for the exit.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Decides by its name whether a child process inherits an environment variable.
pub type EnvFilter = fn(&str) -> bool;

/// An [`EnvFilter`] that removes all sloop settings except the I/O backend, which is a property of the host.
pub fn is_host_variable(name: &str) -> bool {
    !name.starts_with("SLOOP_") || name == "SLOOP_IO_BACKEND"
}

/// Creates a command for `program` with a filtered environment and no standard input.
///
/// Unless it is empty, `wrapper` is another command, which gets the program as its last argument and must `exec` it.
pub fn command(wrapper: &[String], program: &Path, env_filter: EnvFilter) -> Command {
    let mut command = Command::new(program);
    if let [wrapper, args @ ..] = wrapper {
        command = Command::new(wrapper);
        command.args(args).arg(program);
    }
    for (name, _) in std::env::vars_os() {
        if !env_filter(&name.to_string_lossy()) {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null());
    command
}

/// The command line of a node.
#[derive(Clone, Debug)]
pub struct NodeCommand {
    /// A command that runs the node, such as `taskset 1`; see [`command`].
    pub wrapper: Vec<String>,
    /// The sloop binary.
    pub program: PathBuf,
    /// The arguments after `sloop serve`.
    pub args: Vec<String>,
    pub env_filter: EnvFilter,
}

/// A running node. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    child: Child,
    /// Set once the process has been reaped, after which its id may be reused.
    status: Option<ExitStatus>,
    /// A non-blocking pipe. Nodes print a single line, so it never fills up.
    stdout: ChildStdout,
    stdout_buffer: Vec<u8>,
    /// The log file, and the offset at which this process started to append to it.
    log: Option<(File, u64)>,
}

impl NodeProcess {
    /// Starts a node. Its standard error is appended to `log_path`, or else piped to [`NodeProcess::take_stderr`].
    ///
    /// # Errors
    /// Fails if the log file cannot be opened or the process cannot be spawned.
    pub fn spawn(node: &NodeCommand, log_path: Option<&Path>) -> io::Result<NodeProcess> {
        let mut command = command(&node.wrapper, &node.program, node.env_filter);
        command.arg("serve").args(&node.args).arg("--end-with-stdin").process_group(0);
        // There is no load balancer in front of a local node.
        command.env("SLOOP_DRAIN_PERIOD", "0s");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut log = None;
        if let Some(path) = log_path {
            let file = File::options().create(true).append(true).open(path)?;
            log = Some((File::open(path)?, file.metadata()?.len()));
            command.stderr(file);
        }
        let mut child = command.spawn()?;
        let stdout = child.stdout.take().expect("standard output is piped");
        let process = NodeProcess { child, status: None, stdout, stdout_buffer: vec![], log };
        ioctl_fionbio(&process.stdout, true)?;
        Ok(process)
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Opens the process's directory in `/proc`.
    pub fn procfs(&self) -> ProcResult<Process> {
        Process::new(self.id().cast_signed())
    }

    /// Takes the pipe of standard error. Returns `None` if the node logs to a file.
    pub fn take_stderr(&mut self) -> Option<ChildStderr> {
        self.child.stderr.take()
    }

    /// Returns the addresses that the node prints when it starts serving clients, or `None` if it has not printed them
    /// yet. Does not block.
    pub fn poll_ready(&mut self) -> io::Result<Option<NodeAddrs>> {
        if let Err(error) = self.stdout.read_to_end(&mut self.stdout_buffer)
            && error.kind() != ErrorKind::WouldBlock
        {
            return Err(error);
        }
        Ok(parse_ready_line(&String::from_utf8_lossy(&self.stdout_buffer)))
    }

    /// Returns the last `max_bytes` of what this process has written to its log file.
    pub fn log_tail(&self, max_bytes: u64) -> io::Result<String> {
        let mut bytes = vec![];
        if let Some((file, start)) = &self.log {
            let mut file: &File = file;
            let offset = file.metadata()?.len().saturating_sub(max_bytes).max(*start);
            file.seek(SeekFrom::Start(offset))?;
            file.read_to_end(&mut bytes)?;
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Sends a signal, unless the process has exited.
    pub fn signal(&self, signal: Signal) {
        if self.status.is_none() {
            // The process id stays valid until the child is reaped.
            let _ = kill_process(Pid::from_child(&self.child), signal);
        }
    }

    /// Closes standard input, which the node treats like SIGTERM.
    pub fn close_stdin(&mut self) {
        self.child.stdin = None;
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.status = self.child.try_wait()?;
        Ok(self.status)
    }

    /// Waits for the process to exit.
    pub async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            match self.try_wait()? {
                Some(status) => return Ok(status),
                None => sleep(EXIT_POLL_INTERVAL).await,
            }
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        // Once it is reaped, the node no longer touches its files and ports.
        let _ = self.child.wait();
    }
}

/// Returns whether a node shut down cleanly. A node that is still starting has no signal handler and dies of SIGTERM.
pub fn is_clean_exit(status: ExitStatus) -> bool {
    status.success() || status.signal() == Some(Signal::TERM.as_raw())
}

fn parse_ready_line(output: &str) -> Option<NodeAddrs> {
    let (_, rest) = output.split_once("clients on ")?;
    let (listen, rest) = rest.split_once(", http on ")?;
    let (_scheme, rest) = rest.split_once("://")?;
    let (http, rest) = rest.split_once(", ")?;
    let (next, _) = rest.split_once(',')?;
    let redis = next.strip_prefix("redis on ").map(str::parse).transpose().ok()?;
    Some(NodeAddrs { listen: listen.parse().ok()?, http: http.parse().ok()?, redis })
}
