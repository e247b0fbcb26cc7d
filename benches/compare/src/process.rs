//! Runs a server as a child process on certain CPUs, and measures its cost. Nothing of it is left after the end.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;
use std::{fs, io, thread};

use rustix::process::{Pid, Signal, kill_process_group};
use rustix::thread::{CpuSet, sched_setaffinity};

/// CPUs that a server or the generator may use; `None` for all.
pub(crate) type Cpus = Option<Vec<usize>>;

/// A running server. When this value is dropped, the server and all its children are killed.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
}

/// CPU time and memory of a process and its descendants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    /// CPU time since the start, in steps of 10 ms. Threads and children that have ended count too.
    pub cpu: Duration,
    /// Resident memory in bytes.
    pub resident_bytes: u64,
}

impl Process {
    /// Starts a command on `cpus`, in its own process group. So Ctrl-C only reaches the benchmark itself.
    ///
    /// # Errors
    /// An error of the kernel.
    pub(crate) fn start(mut command: Command, cpus: &Cpus) -> io::Result<Process> {
        command.process_group(0);
        // A child inherits the CPUs of the thread that starts it.
        let start = || {
            set_affinity(cpus)?;
            command.spawn()
        };
        let child = thread::scope(|scope| scope.spawn(start).join().expect("starting a process does not panic"))?;
        Ok(Process { child })
    }

    /// Whether the server still runs.
    ///
    /// # Errors
    /// An error of the kernel.
    pub(crate) fn is_running(&mut self) -> io::Result<bool> {
        Ok(self.child.try_wait()?.is_none())
    }

    /// Returns the cost since the start.
    ///
    /// # Errors
    /// An error of the kernel, in most cases because the server has ended.
    pub(crate) fn usage(&self) -> io::Result<ResourceUsage> {
        let mut total = ResourceUsage { cpu: Duration::ZERO, resident_bytes: 0 };
        for process in process_tree(self.child.id())? {
            // A child may end between two steps. Its CPU time then belongs to its parent.
            let Ok(stat) = fs::read_to_string(format!("/proc/{process}/stat")) else { continue };
            let cost = cost(&stat).ok_or_else(|| io::Error::other(format!("/proc/{process}/stat: {stat}")))?;
            total.cpu += cost.cpu;
            total.resident_bytes += cost.resident_bytes;
        }
        Ok(total)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The server may have ended by itself.
        let _ = kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}

/// Keeps the calling thread, and everything that it starts, on these CPUs.
///
/// # Errors
/// An error of the kernel if there is no such CPU.
pub(crate) fn set_affinity(cpus: &Cpus) -> io::Result<()> {
    let Some(cpus) = cpus else { return Ok(()) };
    let mut set = CpuSet::new();
    cpus.iter().for_each(|&cpu| set.set(cpu));
    Ok(sched_setaffinity(None, &set)?)
}

/// Returns free ports of this machine, all different.
///
/// # Errors
/// An error of the kernel if there are not enough free ports.
pub(crate) fn free_addresses(count: usize) -> io::Result<Vec<SocketAddr>> {
    let listeners: io::Result<Vec<_>> = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    listeners?.iter().map(TcpListener::local_addr).collect()
}

/// CPU time of this process without its children: the cost of the generator.
///
/// # Errors
/// An error of the kernel.
pub(crate) fn own_cpu() -> io::Result<Duration> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let times = times(&stat).ok_or_else(|| io::Error::other(format!("/proc/self/stat: {stat}")))?;
    Ok(times.own)
}

/// Returns a process and its descendants.
fn process_tree(root: u32) -> io::Result<Vec<u32>> {
    let mut family = vec![root];
    let mut at = 0;
    while let Some(&process) = family.get(at) {
        at += 1;
        for thread in fs::read_dir(format!("/proc/{process}/task")).into_iter().flatten() {
            // A thread may end between two steps.
            let Ok(children) = fs::read_to_string(thread?.path().join("children")) else { continue };
            family.extend(children.split_whitespace().filter_map(|child| child.parse::<u32>().ok()));
        }
    }
    Ok(family)
}

/// Reads the cost from a line of /proc/PID/stat (proc_pid_stat(5)). These times include threads that have ended, as the
/// kernel's workers for io_uring often do. The more exact times of schedstat do not.
fn cost(stat: &str) -> Option<ResourceUsage> {
    let Times { own, children } = times(stat)?;
    Some(ResourceUsage { cpu: own + children, resident_bytes: field(stat, 24)? * rustix::param::page_size() as u64 })
}

/// CPU time of a process, and of its children that have ended.
struct Times {
    own: Duration,
    children: Duration,
}

fn times(stat: &str) -> Option<Times> {
    let ticks_a_second = rustix::param::clock_ticks_per_second() as f64;
    let time = |user, system| {
        let ticks = field(stat, user)? + field(stat, system)?;
        Some(Duration::from_secs_f64(ticks as f64 / ticks_a_second))
    };
    Some(Times { own: time(14, 15)?, children: time(16, 17)? })
}

/// Returns a field of the line. The second field is a name in parentheses, which may contain anything.
fn field(stat: &str, number: usize) -> Option<u64> {
    stat.rsplit_once(") ")?.1.split_whitespace().nth(number - 3)?.parse().ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]
mod tests {
    use std::time::Instant;

    use super::*;

    #[test]
    fn a_line_of_stat_is_read_whatever_the_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 1 2 3 4 150 50 10 40 20 0 3 0 99 1000 25 184 0";
        let cost = cost(stat).unwrap();
        let ticks = rustix::param::clock_ticks_per_second();
        assert_eq!(cost.cpu, Duration::from_secs_f64(250.0 / ticks as f64));
        assert_eq!(times(stat).unwrap().own, Duration::from_secs_f64(200.0 / ticks as f64));
        assert_eq!(cost.resident_bytes, 25 * rustix::param::page_size() as u64);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "a limit needs a clock")]
    fn children_are_accounted_and_killed() {
        let mut command = Command::new("sh");
        command.args(["-c", "while :; do :; done & while :; do :; done"]);
        let process = Process::start(command, &Some(vec![0])).unwrap();
        let begun = Instant::now();
        while process.usage().unwrap().cpu < Duration::from_millis(100)
            || process_tree(process.child.id()).unwrap().len() < 2
        {
            assert!(begun.elapsed() < Duration::from_secs(30), "{:?}", process.usage());
            thread::yield_now();
        }
        let family = process_tree(process.child.id()).unwrap();
        let cpus = fs::read_to_string(format!("/proc/{}/status", family[1])).unwrap();
        assert!(cpus.contains("Cpus_allowed_list:\t0\n"), "{cpus}");

        drop(process);
        let is_gone = |process: &u32| {
            let stat = fs::read_to_string(format!("/proc/{process}/stat"));
            stat.is_err() || stat.is_ok_and(|stat| stat.contains(") Z "))
        };
        while !family.iter().all(is_gone) {
            assert!(begun.elapsed() < Duration::from_secs(30), "{family:?} is left");
            thread::yield_now();
        }
    }
}
