//! Detects the host's resources, which determine some defaults.

use std::fs::read_to_string;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use rustix::thread::sched_getaffinity;

use super::cgroup;
use super::values::{MAX_NAME_BYTES, name};

/// The resources that this process may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) hostname: String,
    /// Number of CPUs in the affinity mask of this process.
    pub(crate) cpus: u16,
    /// Number of CPUs that this process can keep fully busy. It is less than `cpus` under a cgroup CPU quota.
    pub(crate) cores: u16,
    /// Bytes of memory that this process may use.
    pub(crate) memory: u64,
}

impl Host {
    /// Reads the resources of this machine, taking cgroup limits into account.
    pub(crate) fn detect() -> Host {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(1_024));
        let allowed = sched_getaffinity(None).map_or(cores, |cpus| (cpus.count() as usize).min(1_024));
        let total = read_to_string("/proc/meminfo").ok().and_then(|text| memory_total(&text));
        Host {
            hostname: read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
            cpus: u16::try_from(allowed).expect("at most 1,024"),
            cores: u16::try_from(cores).expect("at most 1,024"),
            memory: total.unwrap_or(u64::MAX).min(cgroup::memory_limit().unwrap_or(u64::MAX)),
        }
    }

    /// Returns the host name if it is a valid node name, and "node" otherwise.
    pub(super) fn default_node_name(&self) -> String {
        let host: String = self.hostname.chars().take(MAX_NAME_BYTES).collect();
        name(&host).unwrap_or_else(|_| "node".to_owned())
    }
}

/// Claims the right to pin threads to CPUs, or returns false if another node on this machine has it. If two nodes
/// pinned their threads, some CPUs would run two workers and others none.
pub(crate) fn try_claim_cpus() -> bool {
    // Abstract socket names are scoped to the network namespace, so containers do not share this lock.
    try_lock_name("sloop-cpus")
}

/// Binds an abstract socket name for the lifetime of this process. Returns false if it is already bound.
fn try_lock_name(name: &str) -> bool {
    let bound = SocketAddr::from_abstract_name(name).and_then(|address| UnixDatagram::bind_addr(&address));
    !bound.map(std::mem::forget).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

fn memory_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_lock_is_exclusive() {
        let name = format!("sloop-cpus-test-{}", std::process::id());
        assert_eq!([try_lock_name(&name), try_lock_name(&name)], [true, false]);
    }

    #[test]
    fn parses_meminfo_total_as_kib() {
        let meminfo = "MemTotal:       16316412 kB\nMemFree:         1024 kB\n";
        assert_eq!(memory_total(meminfo), Some(16_316_412 * 1_024));
        assert_eq!(memory_total("nothing"), None);
    }

    #[test]
    fn detects_cores_and_memory() {
        let host = Host::detect();
        assert!(host.cores > 0 && host.cores <= host.cpus && host.memory > 0, "{host:?}");
    }
}
