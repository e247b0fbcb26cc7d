//! Starts, preloads and measures the targets of a comparison.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io, thread};

use sloop_loadgen::driver::{Limit, LoadConfig};
use sloop_loadgen::now;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{Distribution, OpGenerator, Workload};
use tempfile::TempDir;

use crate::case::Case;
use crate::disk_baseline;
use crate::log::Log;
use crate::process::{Cpus, Process, ResourceUsage, free_addresses, own_cpu, set_affinity, usage};
use crate::servers::{NodeConfig, Server};

/// How long a server may take until it accepts requests.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of connections and pipeline depth during the preload.
const PRELOAD_CONCURRENCY: (usize, u16) = (16, 64);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Settings that apply to all targets.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    /// Number of keys to preload and use.
    pub keys: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// Duration of each measurement.
    pub duration: Duration,
    /// Duration of the warm-up before each measurement.
    pub warmup: Duration,
    /// The CPUs that the servers run on.
    pub server_cpus: Cpus,
    /// Set by Ctrl-C.
    pub stop: Arc<AtomicBool>,
}

/// One case with one distribution, in one round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundConfig<'a> {
    pub case: &'a Case,
    pub distribution: Distribution,
    /// Random seed. The same seed repeats the same keys.
    pub seed: u64,
}

/// The result of one measurement.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub stats: RunStats,
    /// CPU time per operation of all server nodes, in microseconds. `None` for the disk baseline.
    pub server_cpu_us: Option<f64>,
    /// CPU time per operation of the load generator, in microseconds.
    pub generator_cpu_us: Option<f64>,
}

/// Something to measure: a server or the disk baseline.
pub(crate) trait Target {
    /// Returns the name in the report.
    fn name(&self) -> &str;

    fn nodes(&self) -> usize;

    /// Writes every key once.
    fn preload(&mut self, config: &RunConfig) -> io::Result<()>;

    /// Returns whether the target can run this case.
    fn supports(&self, case: &Case) -> bool;

    /// Runs one measurement.
    fn measure(&mut self, round: RoundConfig<'_>, config: &RunConfig) -> io::Result<Measurement>;

    /// Returns the resident memory of all nodes in bytes, or `None` if the target has no process of its own.
    fn resident_bytes(&self) -> io::Result<Option<u64>>;
}

/// A running server, each of whose nodes has its own directory.
pub(crate) struct ServerTarget {
    server: Box<dyn Server>,
    addresses: Vec<SocketAddr>,
    // Fields are dropped in order, so the processes are killed before their directories are removed.
    processes: Vec<Process>,
    _directory: TempDir,
}

/// Creates a temporary directory in `parent`, and `parent` itself if necessary.
fn temp_dir_in(parent: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(parent)?;
    tempfile::Builder::new().prefix("compare-").tempdir_in(parent)
}

impl ServerTarget {
    /// Starts the server, and waits until it accepts requests.
    pub(crate) fn start(server: Box<dyn Server>, parent: &Path, config: &RunConfig) -> io::Result<ServerTarget> {
        let directory = temp_dir_in(parent)?;
        let nodes = allocate_nodes(directory.path(), server.nodes())?;
        let addresses = nodes.iter().map(|node| node.address).collect();
        let mut target = ServerTarget { server, addresses, processes: vec![], _directory: directory };
        for i in 0..nodes.len() {
            let command = target.server.command(&nodes, i);
            let started = Process::start(command, &config.server_cpus);
            let name = target.server.name();
            target
                .processes
                .push(started.map_err(|reason| io::Error::other(format!("{name} does not start: {reason}")))?);
            target.wait(&nodes[..=i], config)?;
        }
        Ok(target)
    }

    fn wait(&mut self, started: &[NodeConfig], config: &RunConfig) -> io::Result<()> {
        let start = now();
        while let Err(reason) = self.server.probe(started) {
            check_interrupted(config)?;
            let name = self.server.name();
            for process in &mut self.processes {
                if !process.is_running()? {
                    return Err(io::Error::other(format!("{name} exited during startup")));
                }
            }
            if start.elapsed() > STARTUP_TIMEOUT {
                return Err(io::Error::other(format!(
                    "{name} accepts no requests after {STARTUP_TIMEOUT:?}: {reason}"
                )));
            }
            pause();
        }
        Ok(())
    }

    /// Runs a closed loop, with the connections distributed over the nodes.
    fn run_load(
        &self,
        (connections, pipeline): (usize, u16),
        limit: Limit,
        generators: Vec<OpGenerator>,
        config: &RunConfig,
    ) -> io::Result<RunStats> {
        let load = LoadConfig { pipeline, ..LoadConfig::new(self.addresses.clone(), connections, limit) };
        let handle = self.server.start_load(&load, generators)?;
        while !handle.is_finished() {
            if config.stop.load(Ordering::Relaxed) {
                handle.stop();
            }
            pause();
        }
        check_interrupted(config)?;
        handle.join()
    }

    fn usage(&self) -> ResourceUsage {
        self.processes.iter().map(|process| usage(process.pid())).sum()
    }
}

/// Creates a directory and free ports for each node.
fn allocate_nodes(directory: &Path, count: usize) -> io::Result<Vec<NodeConfig>> {
    let addresses = free_addresses(2 * count)?;
    let node = |(i, pair): (usize, &[SocketAddr; 2])| {
        let directory = directory.join(i.to_string());
        fs::create_dir(&directory)?;
        Ok(NodeConfig { directory, address: pair[0], secondary_address: pair[1] })
    };
    addresses.as_chunks().0.iter().enumerate().map(node).collect()
}

impl Target for ServerTarget {
    fn name(&self) -> &str {
        self.server.name()
    }

    fn nodes(&self) -> usize {
        self.server.nodes()
    }

    fn preload(&mut self, config: &RunConfig) -> io::Result<()> {
        let workload = Workload::named("put", config.keys, config.value_bytes).expect("it is built in");
        let stats = self.run_load(PRELOAD_CONCURRENCY, Limit::Exhaustion, workload.preload(0, 1), config)?;
        if stats.operations() == config.keys {
            return Ok(());
        }
        let message = format!(
            "{}: only {} of {} keys were preloaded: {:?}",
            self.name(),
            stats.operations(),
            config.keys,
            stats.errors
        );
        Err(io::Error::other(message))
    }

    fn supports(&self, _case: &Case) -> bool {
        true
    }

    fn measure(&mut self, round: RoundConfig<'_>, config: &RunConfig) -> io::Result<Measurement> {
        let workload = round.case.workload(round.distribution, config.keys, config.value_bytes);
        let concurrency = (round.case.connections, round.case.pipeline);
        self.run_load(concurrency, Limit::Time(config.warmup), workload.generators(!round.seed, 1), config)?;
        let server_before = self.usage().cpu;
        let generator_before = own_cpu()?;
        let stats =
            self.run_load(concurrency, Limit::Time(config.duration), workload.generators(round.seed, 1), config)?;
        let server_cpu_us = micros_per_operation(self.usage().cpu - server_before, &stats);
        let generator_cpu_us = micros_per_operation(own_cpu()? - generator_before, &stats);
        Ok(Measurement { stats, server_cpu_us, generator_cpu_us })
    }

    fn resident_bytes(&self) -> io::Result<Option<u64>> {
        Ok(Some(self.usage().resident_bytes))
    }
}

/// Measures group commit without a server ([`disk_baseline`]).
#[derive(Debug)]
pub(crate) struct DiskBaseline {
    log: Log,
    _directory: TempDir,
}

impl DiskBaseline {
    pub(crate) fn start(parent: &Path) -> io::Result<DiskBaseline> {
        let directory = temp_dir_in(parent)?;
        Ok(DiskBaseline { log: Log::new(directory.path())?, _directory: directory })
    }
}

impl Target for DiskBaseline {
    fn name(&self) -> &str {
        "bare"
    }

    fn nodes(&self) -> usize {
        1
    }

    fn preload(&mut self, _rules: &RunConfig) -> io::Result<()> {
        Ok(())
    }

    /// The disk baseline can only write.
    fn supports(&self, case: &Case) -> bool {
        case.workload == "put"
    }

    fn measure(&mut self, round: RoundConfig<'_>, config: &RunConfig) -> io::Result<Measurement> {
        let workload = round.case.workload(round.distribution, config.keys, config.value_bytes);
        let mut generator = workload.generators(round.seed, 1).remove(0);
        let writers = round.case.connections * usize::from(round.case.pipeline);
        let log = &mut self.log;
        let commit = || {
            set_affinity(&config.server_cpus)?;
            disk_baseline::measure_group_commit(log, writers, &mut generator, config.warmup)?;
            disk_baseline::measure_group_commit(log, writers, &mut generator, config.duration)
        };
        let stats = thread::scope(|scope| scope.spawn(commit).join().expect("the disk baseline does not panic"))?;
        check_interrupted(config)?;
        Ok(Measurement { stats, server_cpu_us: None, generator_cpu_us: None })
    }

    fn resident_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

fn micros_per_operation(cpu: Duration, stats: &RunStats) -> Option<f64> {
    match stats.operations() {
        0 => None,
        operations => Some(cpu.as_secs_f64() * 1e6 / operations as f64),
    }
}

fn check_interrupted(config: &RunConfig) -> io::Result<()> {
    if config.stop.load(Ordering::Relaxed) { Err(io::Error::other("stopped")) } else { Ok(()) }
}

fn pause() {
    #[expect(clippy::disallowed_methods, reason = "polls with a pause")]
    thread::sleep(POLL_INTERVAL);
}
