//! Runs child processes on given CPUs, and measures their resource usage.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use sloop_harness::local::LocalCluster;

/// Number of bytes to print from the end of the log when a sloop node exits.
const LOG_TAIL_BYTES: u64 = 4_096;

/// A child process other than a sloop node. Dropping it kills the process and all its children.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
}

/// CPU time and memory of some processes and their descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    /// CPU time since the start, at a resolution of 10 ms. It includes threads and children that have exited.
    pub cpu: Duration,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
}

impl Process {
    /// Starts a command in its own process group, so that Ctrl-C reaches only the benchmark.
    pub(crate) fn start(command: &mut Command) -> io::Result<Process> {
        Ok(Process { child: command.process_group(0).stdin(Stdio::null()).spawn()? })
    }

    pub(crate) fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        // The process may already have exited.
        let _ = kill_process_group(Pid::from_child(&self.child), signal);
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }
}

/// Fails with the end of its log if a sloop node has exited.
pub(crate) fn check_nodes_running(cluster: &mut LocalCluster) -> io::Result<()> {
    let Some((_, status, process)) = cluster.reap()? else { return Ok(()) };
    Err(io::Error::other(format!("a node exited ({status}):\n{}", process.log_tail(LOG_TAIL_BYTES)?)))
}

/// Calls `work` with the thread pinned to these CPUs. Processes that it spawns inherit the affinity.
pub(crate) fn on_cpus<T>(cpus: &CpuSet, work: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let previous = sched_getaffinity(None)?;
    sched_setaffinity(None, cpus)?;
    let result = work();
    sched_setaffinity(None, &previous)?;
    result
}

/// Returns the CPU time of this process without its children, which is the cost of the load generator.
pub(crate) fn own_cpu() -> io::Result<Duration> {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat()).map_err(io::Error::other)?;
    Ok(from_ticks(stat.utime + stat.stime))
}

/// Returns the resource usage of some processes and their descendants.
///
/// The times in `/proc/PID/stat` include threads that have exited, as io_uring's kernel workers often do. The more
/// precise times in `schedstat` do not.
pub(crate) fn usage(pids: impl IntoIterator<Item = u32>) -> ResourceUsage {
    let mut total = ResourceUsage::default();
    // A child may exit before its statistics are read, and its CPU time is then accounted to its parent.
    for stat in pids.into_iter().flat_map(process_tree).flat_map(|process| process.stat()) {
        total.cpu += from_ticks(stat.utime + stat.stime + (stat.cutime + stat.cstime).cast_unsigned());
        total.resident_bytes += stat.rss * procfs::page_size();
    }
    total
}

/// Returns a process and its descendants, skipping those that exit in the meantime.
fn process_tree(pid: u32) -> Vec<procfs::process::Process> {
    let Ok(root) = procfs::process::Process::new(pid.cast_signed()) else { return vec![] };
    let threads = root.tasks().into_iter().flatten().flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    std::iter::once(root).chain(children.flat_map(process_tree)).collect()
}

pub(crate) fn from_ticks(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / procfs::ticks_per_second() as f64)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use sloop_loadgen::now;

    use super::*;

    #[test]
    fn children_are_accounted_and_killed() {
        let mut command = Command::new("sh");
        command.args(["-c", "while :; do :; done & while :; do :; done"]);
        let mut first_cpu = CpuSet::new();
        first_cpu.set(0);
        let process = on_cpus(&first_cpu, || Process::start(&mut command)).unwrap();
        let start = now();
        while usage([process.pid()]).cpu < Duration::from_millis(100) || process_tree(process.pid()).len() < 2 {
            assert!(start.elapsed() < Duration::from_secs(30), "{:?}", usage([process.pid()]));
            thread::yield_now();
        }
        assert!(usage([process.pid()]).resident_bytes > 0);
        let tree = process_tree(process.pid());
        assert_eq!(tree[1].status().unwrap().cpus_allowed_list, Some(vec![(0, 0)]));

        drop(process);
        while tree.iter().any(|process| process.stat().is_ok_and(|stat| stat.state != 'Z')) {
            assert!(start.elapsed() < Duration::from_secs(30), "{tree:?} is still running");
            thread::yield_now();
        }
    }
}
