//! Runs a server as a child process on given CPUs, and measures its resource usage.

use std::iter::Sum;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;
use std::{io, thread};

use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{CpuSet, sched_setaffinity};

/// The CPUs that a server or the load generator may use, or `None` for all.
pub(crate) type Cpus = Option<Vec<usize>>;

/// A running server. Dropping it kills the server and all its children.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
}

/// CPU time and memory of a process and its descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    /// CPU time since the start, at a resolution of 10 ms. It includes threads and children that have exited.
    pub cpu: Duration,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
}

impl Sum for ResourceUsage {
    fn sum<I: Iterator<Item = ResourceUsage>>(usages: I) -> ResourceUsage {
        usages.fold(ResourceUsage::default(), |total, usage| ResourceUsage {
            cpu: total.cpu + usage.cpu,
            resident_bytes: total.resident_bytes + usage.resident_bytes,
        })
    }
}

impl Process {
    /// Starts a command on `cpus`. It gets its own process group, so that Ctrl-C reaches only the benchmark.
    pub(crate) fn start(mut command: Command, cpus: &Cpus) -> io::Result<Process> {
        command.process_group(0);
        // A child inherits the CPU affinity of the thread that spawns it.
        let start = || {
            set_affinity(cpus)?;
            command.spawn()
        };
        let child = thread::scope(|scope| scope.spawn(start).join().expect("starting a process does not panic"))?;
        Ok(Process { child })
    }

    pub(crate) fn is_running(&mut self) -> io::Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The server may already have exited.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

/// Restricts the calling thread, and everything that it spawns, to these CPUs. Fails if none of them exists.
pub(crate) fn set_affinity(cpus: &Cpus) -> io::Result<()> {
    let Some(cpus) = cpus else { return Ok(()) };
    let mut set = CpuSet::new();
    for &cpu in cpus {
        set.set(cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}

/// Returns `count` distinct loopback addresses with free ports.
pub(crate) fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let listeners: io::Result<Vec<_>> = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}

/// Returns the CPU time of this process without its children, which is the cost of the load generator.
pub(crate) fn own_cpu() -> io::Result<Duration> {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat()).map_err(io::Error::other)?;
    Ok(from_ticks(stat.utime + stat.stime))
}

/// Returns the resource usage of a process and its descendants.
///
/// The times in `/proc/PID/stat` include threads that have exited, as io_uring's kernel workers often do. The more
/// precise times in `schedstat` do not.
pub(crate) fn usage(pid: u32) -> ResourceUsage {
    // A child may exit in between, and its CPU time is then accounted to its parent.
    let stats = process_tree(pid).into_iter().filter_map(|process| process.stat().ok());
    stats
        .map(|stat| ResourceUsage {
            cpu: from_ticks(stat.utime + stat.stime + (stat.cutime + stat.cstime).cast_unsigned()),
            resident_bytes: stat.rss * procfs::page_size(),
        })
        .sum()
}

/// Returns a process and its descendants, skipping those that exit in the meantime.
fn process_tree(pid: u32) -> Vec<procfs::process::Process> {
    let Ok(root) = procfs::process::Process::new(pid.cast_signed()) else { return vec![] };
    let threads = root.tasks().into_iter().flatten().flatten();
    let children = threads.flat_map(|thread| thread.children().unwrap_or_default());
    std::iter::once(root).chain(children.flat_map(process_tree)).collect()
}

fn from_ticks(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / procfs::ticks_per_second() as f64)
}

#[cfg(test)]
mod tests {
    use sloop_loadgen::now;

    use super::*;

    #[test]
    fn children_are_accounted_and_killed() {
        let mut command = Command::new("sh");
        command.args(["-c", "while :; do :; done & while :; do :; done"]);
        let process = Process::start(command, &Some(vec![0])).unwrap();
        let start = now();
        while usage(process.pid()).cpu < Duration::from_millis(100) || process_tree(process.pid()).len() < 2 {
            assert!(start.elapsed() < Duration::from_secs(30), "{:?}", usage(process.pid()));
            thread::yield_now();
        }
        assert!(usage(process.pid()).resident_bytes > 0);
        let tree = process_tree(process.pid());
        assert_eq!(tree[1].status().unwrap().cpus_allowed_list, Some(vec![(0, 0)]));

        drop(process);
        while tree.iter().any(|process| process.stat().is_ok_and(|stat| stat.state != 'Z')) {
            assert!(start.elapsed() < Duration::from_secs(30), "{tree:?} is still running");
            thread::yield_now();
        }
    }
}
