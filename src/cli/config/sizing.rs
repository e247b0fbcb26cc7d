//! Sizes a node for its host: chooses `cores` and `memory`, or checks the values that were given.
//!
//! Every core needs memory, disk space, file descriptors and threads. By default, a node gets as many cores as the
//! scarcest resource supports with room to spare. An explicit setting is rejected only if it cannot work.

use std::fmt;

use sloop_control::descriptors::ConnectionLimits;
use sloop_runtime::node::memory::MIN_BYTES_PER_CORE;

use super::host::{Disk, Host, ThreadLimit};
use super::values::format_bytes;
use crate::format::bytes;

/// Upper bound of the default memory limit, unless the number of cores requires more.
const MAX_DEFAULT_MEMORY: u64 = 2 << 30;

/// Disk space per core by default. WAL segments, the ballast and the reserve then take up to about a quarter.
const DISK_BYTES_PER_CORE: u64 = 256 << 20;

/// Minimum disk space per core. The smallest WAL segments take half of it, and the ballast and the reserve most of the
/// rest.
const MIN_DISK_BYTES_PER_CORE: u64 = 24 << 20;

/// Threads per core when all of its readers wait for the disk, and under a light load.
const THREADS_PER_CORE: u64 = 28;
const MIN_THREADS_PER_CORE: u64 = 12;

/// Threads that a node has whatever its number of cores.
const NODE_THREADS: u64 = 12;

/// By default, a node has the file descriptors for a cluster of this many equal nodes.
const CLUSTER_NODES: u32 = 8;

/// By default, a node has the file descriptors for this many clients on each port.
const CLIENTS_PER_PORT: u32 = 50;

/// The settings that affect the size of a node. `None` asks for the default.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requested {
    pub(super) cores: Option<u16>,
    /// In bytes.
    pub(super) memory: Option<u64>,
    pub(super) max_connections: u32,
}

/// The size of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Size {
    pub(super) cores: u16,
    /// In bytes.
    pub(super) memory: u64,
    /// The limit that decided the number of cores, unless that was given.
    pub(super) limit: Option<Limit>,
    /// The resources that are tight for the given number of cores.
    pub(super) warnings: Vec<String>,
}

/// A setting that cannot work on this host.
#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) setting: &'static str,
    pub(super) reason: String,
}

/// A limit on the number of cores. Sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    Cpus(u16),
    CpuQuota(u16),
    Memory(u64),
    MemorySetting(u64),
    DiskSize(u64),
    FreeSpace(u64),
    Descriptors(u64),
    Threads(ThreadLimit),
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Limit::Cpus(cpus) => write!(f, "the number of CPUs, {cpus}"),
            Limit::CpuQuota(cpus) => write!(f, "the CPU quota of {cpus}"),
            Limit::Memory(memory) => write!(f, "the available memory of {}", bytes(memory)),
            Limit::MemorySetting(memory) => write!(f, "the memory setting of {}", format_bytes(memory)),
            Limit::DiskSize(size) => write!(f, "the disk size of {}", bytes(size)),
            Limit::FreeSpace(free) => write!(f, "the free disk space of {}", bytes(free)),
            Limit::Descriptors(count) => write!(f, "the limit of {count} open files (ulimit -n, LimitNOFILE)"),
            Limit::Threads(ThreadLimit { count, source }) => write!(f, "the limit of {count} threads ({source})"),
        }
    }
}

/// Returns the size of a node on `host`, or the setting that cannot work there.
pub(super) fn size_node(host: &Host, requested: Requested) -> Result<Size, Rejection> {
    let (cores, limit) = match requested.cores {
        Some(cores) => (cores, None),
        None => {
            let (cores, limit) = default_cores(host, requested);
            (cores, Some(limit))
        }
    };
    let min_memory = MIN_BYTES_PER_CORE * u64::from(cores);
    let default_memory = (host.memory / 2).min(MAX_DEFAULT_MEMORY.max(2 * min_memory)).max(min_memory);
    let memory = requested.memory.unwrap_or(default_memory);

    check_memory(host, cores, memory)?;
    check_disk(host.disk, cores)?;
    check_threads(host.threads, cores)?;
    ConnectionLimits::new(host.descriptors, requested.max_connections, memory, cores)
        .map_err(|error| Rejection { setting: "cores", reason: error.to_string() })?;

    let mut warnings = vec![];
    for (suitable, limit) in [cores_for_disk(host.disk), cores_for_threads(host.threads)] {
        if cores > suitable {
            warnings.push(format!(
                "{limit} is low for cores = {cores}, so the node may run short under load: raise it, or set cores = \
                 {suitable}"
            ));
        }
    }
    Ok(Size { cores, memory, limit, warnings })
}

/// Returns the default number of cores, and the limit that allows no more.
fn default_cores(host: &Host, requested: Requested) -> (u16, Limit) {
    let cpus = if host.cores < host.cpus { Limit::CpuQuota(host.cores) } else { Limit::Cpus(host.cores) };
    let (memory, memory_limit) = match requested.memory {
        Some(memory) => (memory, Limit::MemorySetting(memory)),
        None => (host.memory / 2, Limit::Memory(host.memory)),
    };
    let for_descriptors =
        (1..=host.cores).rfind(|cores| has_ample_descriptors(host.descriptors, requested.max_connections, *cores));
    let others = [
        (affordable_cores(memory, MIN_BYTES_PER_CORE), memory_limit),
        cores_for_disk(host.disk),
        (for_descriptors.unwrap_or(1), Limit::Descriptors(host.descriptors)),
        cores_for_threads(host.threads),
    ];
    others.into_iter().fold((host.cores, cpus), |lowest, other| if other.0 < lowest.0 { other } else { lowest })
}

/// Returns how many cores get `per_core` of a resource each, but at least 1.
fn affordable_cores(available: u64, per_core: u64) -> u16 {
    u16::try_from(available / per_core).unwrap_or(u16::MAX).max(1)
}

/// A lack of free space never takes away cores that the node already has, because its own data may be the cause.
fn cores_for_disk(disk: Disk) -> (u16, Limit) {
    let for_size = affordable_cores(disk.size, DISK_BYTES_PER_CORE);
    let for_free = affordable_cores(disk.free, DISK_BYTES_PER_CORE).max(disk.previous_cores.unwrap_or(1));
    if for_free < for_size { (for_free, Limit::FreeSpace(disk.free)) } else { (for_size, Limit::DiskSize(disk.size)) }
}

fn cores_for_threads(limit: ThreadLimit) -> (u16, Limit) {
    (affordable_cores(limit.count.saturating_sub(NODE_THREADS), THREADS_PER_CORE), Limit::Threads(limit))
}

/// Returns whether `descriptors` are enough for [`CLUSTER_NODES`] and [`CLIENTS_PER_PORT`].
fn has_ample_descriptors(descriptors: u64, max_connections: u32, cores: u16) -> bool {
    let Ok(limits) = ConnectionLimits::new(descriptors, max_connections, MIN_BYTES_PER_CORE, cores) else {
        return false;
    };
    let cores = u32::from(cores);
    // An equal peer needs four connections per core. Counting the local node too leaves room for the reserve.
    let peers = 4 * cores * CLUSTER_NODES;
    // A client of the binary protocol connects to every core, and a Redis client once.
    let clients = (CLIENTS_PER_PORT * (cores + 1)).min(max_connections);
    limits.peers >= peers && limits.clients >= clients && limits.http.authenticated >= CLIENTS_PER_PORT as usize
}

fn check_memory(host: &Host, cores: u16, memory: u64) -> Result<(), Rejection> {
    let needed = MIN_BYTES_PER_CORE * u64::from(cores);
    // The smallest node may always try: it uses its whole budget only under load.
    let allowed = host.memory.max(MIN_BYTES_PER_CORE);
    let given = format_bytes(memory);
    if needed > allowed {
        let fitting = affordable_cores(allowed, MIN_BYTES_PER_CORE);
        Err(too_many_cores(cores, Limit::Memory(host.memory), &bytes(needed), fitting))
    } else if memory < needed {
        let needed = format_bytes(needed);
        let reason = format!("{given} is not enough for cores = {cores}: set at least {needed}, or fewer cores");
        Err(Rejection { setting: "memory", reason })
    } else if memory > allowed {
        let whole_mib = format_bytes(allowed >> 20 << 20);
        let reason = format!("{given} is more than this process may use: {whole_mib}");
        Err(Rejection { setting: "memory", reason })
    } else {
        Ok(())
    }
}

/// A node can always restart with as many cores as before, however small or full its disk is.
fn check_disk(disk: Disk, cores: u16) -> Result<(), Rejection> {
    let (available, limit) = match disk.previous_cores {
        Some(previous) if cores <= previous => return Ok(()),
        Some(_) => (disk.size, Limit::DiskSize(disk.size)),
        None => (disk.free, Limit::FreeSpace(disk.free)),
    };
    let needed = MIN_DISK_BYTES_PER_CORE * u64::from(cores);
    if available < needed {
        return Err(too_many_cores(cores, limit, &bytes(needed), cores_for_disk(disk).0));
    }
    Ok(())
}

fn check_threads(threads: ThreadLimit, cores: u16) -> Result<(), Rejection> {
    let needed = NODE_THREADS + MIN_THREADS_PER_CORE * u64::from(cores);
    if threads.count < needed {
        let (suitable, limit) = cores_for_threads(threads);
        return Err(too_many_cores(cores, limit, &needed.to_string(), suitable));
    }
    Ok(())
}

fn too_many_cores(cores: u16, limit: Limit, needed: &str, suitable: u16) -> Rejection {
    let alternative = if suitable < cores { format!(", or set cores = {suitable}") } else { String::new() };
    let reason = format!("{limit} is too low for cores = {cores}: raise it to at least {needed}{alternative}");
    Rejection { setting: "cores", reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const DEFAULTS: Requested = Requested { cores: None, memory: None, max_connections: 4_096 };

    fn empty_disk(size: u64) -> Disk {
        Disk { size, free: size, previous_cores: None }
    }

    fn threads(count: u64) -> ThreadLimit {
        ThreadLimit { count, source: "ulimit -u" }
    }

    fn large_host() -> Host {
        Host {
            hostname: "alder".to_owned(),
            cpus: 64,
            cores: 64,
            memory: 256 * GIB,
            disk: empty_disk(1_024 * GIB),
            descriptors: 65_536,
            threads: threads(u64::MAX),
        }
    }

    fn with_cores(host: &Host, cores: u16) -> Result<Size, Rejection> {
        size_node(host, Requested { cores: Some(cores), ..DEFAULTS })
    }

    /// Returns all combinations of a range of values for each resource.
    fn hosts() -> Vec<Host> {
        let mut hosts = vec![];
        for cpus in [1, 2, 3, 8, 24, 64, 100, 256] {
            for memory in [256 * MIB, 700 * MIB, 2 * GIB, 16 * GIB, 256 * GIB] {
                for disk in [512 * MIB, GIB, 5 * GIB, 40 * GIB, 16_384 * GIB].map(empty_disk) {
                    for descriptors in [1_024, 1_500, 4_096, 8_192, 20_000, 65_536] {
                        let host = Host { cpus, cores: cpus, memory, disk, descriptors, ..large_host() };
                        hosts.extend(
                            [64, 1_024, u64::MAX].map(|count| Host { threads: threads(count), ..host.clone() }),
                        );
                    }
                }
            }
        }
        hosts
    }

    #[test]
    fn defaults_fit_every_host() {
        for host in hosts() {
            let size = size_node(&host, DEFAULTS).unwrap();
            let cores = u64::from(size.cores);
            assert!((1..=host.cpus).contains(&size.cores) && size.warnings.is_empty(), "{size:?} on {host:?}");
            assert!((96 * MIB * cores..=host.memory / 2).contains(&size.memory), "{size:?} on {host:?}");
            // A core has three small segments, the same again in the ballast, and its part of the reserve.
            assert!(34 * MIB * cores <= host.disk.size / 4, "{size:?} on {host:?}");
            assert!(28 * cores < host.threads.count, "{size:?} on {host:?}");

            let limits = ConnectionLimits::new(host.descriptors, 4_096, size.memory, size.cores).unwrap();
            assert!(limits.clients >= 100 && limits.http.authenticated >= 50, "{limits:?} on {host:?}");
            assert!(u64::from(limits.peers) > 7 * 4 * cores, "{limits:?} on {host:?}");

            let explicit = Requested { cores: Some(size.cores), memory: Some(size.memory), ..DEFAULTS };
            assert_eq!(size_node(&host, explicit).unwrap(), Size { limit: None, ..size });
        }
    }

    #[test]
    fn full_disk_does_not_change_the_size() {
        for mut host in hosts() {
            host.disk.free /= 2;
            let first = size_node(&host, DEFAULTS).unwrap();
            host.disk = Disk { free: 0, previous_cores: Some(first.cores), ..host.disk };
            let second = size_node(&host, DEFAULTS).unwrap();
            assert_eq!((second.cores, second.memory), (first.cores, first.memory), "{host:?}");
        }
    }

    #[test]
    fn scarcest_resource_decides_and_is_named() {
        let large = large_host;
        let shared_disk = Disk { free: 2 * GIB, ..large().disk };
        for (host, cores, name) in [
            (large(), 64, "the number of CPUs, 64"),
            (Host { cores: 4, ..large() }, 4, "the CPU quota of 4"),
            (Host { memory: 2 * GIB, ..large() }, 10, "the available memory of 2.0 GiB"),
            (Host { disk: empty_disk(GIB), ..large() }, 4, "the disk size of 1.0 GiB"),
            (Host { disk: shared_disk, ..large() }, 8, "the free disk space of 2.0 GiB"),
            (Host { descriptors: 1_024, ..large() }, 3, "the limit of 1024 open files (ulimit -n, LimitNOFILE)"),
            (Host { threads: threads(512), ..large() }, 17, "the limit of 512 threads (ulimit -u)"),
        ] {
            let size = size_node(&host, DEFAULTS).unwrap();
            assert_eq!((size.cores, size.limit.unwrap().to_string().as_str()), (cores, name));
        }
        let largest = Host { cpus: 256, cores: 256, ..large() };
        assert_eq!(size_node(&largest, DEFAULTS).unwrap().cores, 256);
    }

    #[test]
    fn impossible_cores_are_rejected_with_numbers() {
        let reason = |host| with_cores(&host, 64).unwrap_err().reason;
        assert_eq!(
            reason(Host { memory: GIB, ..large_host() }),
            "the available memory of 1.0 GiB is too low for cores = 64: raise it to at least 6.0 GiB, or set cores = 10"
        );
        assert_eq!(
            reason(Host { disk: empty_disk(GIB), ..large_host() }),
            "the free disk space of 1.0 GiB is too low for cores = 64: raise it to at least 1.5 GiB, or set cores = 4"
        );
        assert_eq!(
            reason(Host { threads: threads(512), ..large_host() }),
            "the limit of 512 threads (ulimit -u) is too low for cores = 64: raise it to at least 780, or set \
             cores = 17"
        );
        assert!(reason(Host { descriptors: 1_024, ..large_host() }).contains("1024 open files is too low for 64"));
    }

    #[test]
    fn oversized_node_still_restarts() {
        let host = Host { disk: Disk { size: GIB, free: 0, previous_cores: Some(64) }, ..large_host() };
        assert_eq!(size_node(&host, DEFAULTS).unwrap().cores, 4);
        let warnings = with_cores(&host, 64).unwrap().warnings;
        assert!(warnings[0].starts_with("the disk size of 1.0 GiB is low for cores = 64"), "{warnings:?}");
        assert!(with_cores(&host, 65).is_err());
    }
}
