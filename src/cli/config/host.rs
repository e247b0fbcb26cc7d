//! Detects the host's resources, which determine some defaults.

use std::fs::read_to_string;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, absolute};

use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};
use rustix::thread::sched_getaffinity;
use sloop_runtime::data_dir::cluster_file;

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
    pub(crate) disk: Disk,
    /// The hard limit on open files, to which a node raises its soft limit.
    pub(crate) descriptors: u64,
    pub(crate) threads: ThreadLimit,
}

/// The file system of the data directory. Sizes are in bytes, and `u64::MAX` if they are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Disk {
    pub(crate) size: u64,
    pub(crate) free: u64,
    /// The number of cores with which the node last ran on this disk, or `None` if it is new.
    pub(crate) previous_cores: Option<u16>,
}

impl Disk {
    const UNKNOWN: Disk = Disk { size: u64::MAX, free: u64::MAX, previous_cores: None };

    /// Measures the file system of `data_dir`, which need not exist. Returns `None` if that fails or the directory is
    /// unreadable, which startup explains better.
    fn detect(data_dir: &Path) -> Option<Disk> {
        let state = cluster_file::read(data_dir).ok()?;
        let disk = absolute(data_dir).ok()?.ancestors().find_map(|ancestor| statvfs(ancestor).ok())?;
        (disk.f_blocks > 0).then(|| Disk {
            size: disk.f_blocks.saturating_mul(disk.f_frsize),
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
            previous_cores: state.and_then(|state| Some(state.members.get(state.me)?.boot.shard_map.count)),
        })
    }
}

/// The lowest limit on the number of threads, which other processes of the user or the cgroup count against too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ThreadLimit {
    pub(crate) count: u64,
    /// Where an operator sets the limit.
    pub(crate) source: &'static str,
}

impl ThreadLimit {
    fn detect() -> ThreadLimit {
        let of_user = getrlimit(Resource::Nproc).current.unwrap_or(u64::MAX);
        match cgroup::PIDS.limit() {
            Some(count) if count < of_user => ThreadLimit { count, source: "pids.max, TasksMax" },
            _ => ThreadLimit { count: of_user, source: "ulimit -u, LimitNPROC" },
        }
    }
}

impl Host {
    /// Reads the resources of a node with this data directory, taking cgroup limits into account.
    pub(super) fn detect(data_dir: &Path) -> Host {
        let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get().min(1_024));
        let allowed = sched_getaffinity(None).map_or(cores, |cpus| (cpus.count() as usize).min(1_024));
        let total = read_to_string("/proc/meminfo").ok().and_then(|text| memory_total(&text));
        Host {
            hostname: hostname(),
            cpus: u16::try_from(allowed).expect("at most 1,024"),
            cores: u16::try_from(cores).expect("at most 1,024"),
            memory: total.unwrap_or(u64::MAX).min(cgroup::MEMORY.limit().unwrap_or(u64::MAX)),
            disk: Disk::detect(data_dir).unwrap_or(Disk::UNKNOWN),
            descriptors: getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX),
            threads: ThreadLimit::detect(),
        }
    }

    /// Returns the host name if it is a valid node name, and "node" otherwise.
    pub(super) fn default_node_name(&self) -> String {
        let host: String = self.hostname.chars().take(MAX_NAME_BYTES).collect();
        name(&host).unwrap_or_else(|_| "node".to_owned())
    }
}

/// Returns the name of this machine, or an empty string if it is unknown.
pub(crate) fn hostname() -> String {
    read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned()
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
    fn detects_resources() {
        let host = Host::detect("missing/data".as_ref());
        assert!(host.cores > 0 && host.cores <= host.cpus && host.memory > 0, "{host:?}");
        assert!(host.disk.size < u64::MAX && host.disk.previous_cores.is_none(), "{host:?}");
    }
}
