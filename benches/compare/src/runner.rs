//! Runs one server, or the bare limit, for all rounds.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use sloop_loadgen::driver::{Limit, LoadConfig, LoadHandle};
use sloop_loadgen::report::Report;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{Distribution, Workload};
use tempfile::TempDir;

use crate::case::Case;
use crate::disk_baseline;
use crate::log::Log;
use crate::process::{Cpus, Process, ResourceUsage, free_addresses, own_cpu, set_affinity};
use crate::servers::{NodeConfig, Server};

/// Time after which a server must accept requests.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Connections, and requests on each, while keys are loaded.
const PRELOAD_CONCURRENCY: (usize, u16) = (16, 64);

/// How often a condition is checked again.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Settings that are equal for all contestants.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    /// Number of keys to load and use.
    pub keys: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// Duration of each measurement.
    pub duration: Duration,
    /// Duration of the warm-up, which does not count.
    pub warmup: Duration,
    /// CPUs of the servers.
    pub server_cpus: Cpus,
    /// Set by Ctrl-C.
    pub stop: Arc<AtomicBool>,
}

/// One case with one distribution, in one round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RoundConfig<'a> {
    /// The case.
    pub case: &'a Case,
    /// Distribution of the keys.
    pub distribution: Distribution,
    /// Random seed. The same seed repeats the same keys.
    pub seed: u64,
}

/// Result of one measurement.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    /// Throughput, latencies and errors.
    pub report: Report,
    /// CPU time of the server for each operation, over all its nodes, in microseconds; `None` for the bare limit.
    pub server_cpu_us: Option<f64>,
    /// CPU time of the generator for each operation, in microseconds.
    pub generator_cpu_us: Option<f64>,
}

/// A server, or the bare limit.
pub(crate) trait Target {
    /// Name in the report.
    fn name(&self) -> &str;

    /// Number of nodes.
    fn nodes(&self) -> usize;

    /// Writes every key once.
    ///
    /// # Errors
    /// What went wrong.
    fn preload(&mut self, rules: &RunConfig) -> io::Result<()>;

    /// Whether this contestant can run the case.
    fn supports(&self, case: &Case) -> bool;

    /// Runs one measurement.
    ///
    /// # Errors
    /// What went wrong.
    fn measure(&mut self, config: RoundConfig<'_>, rules: &RunConfig) -> io::Result<Measurement>;

    /// Resident memory of all nodes, in bytes.
    ///
    /// # Errors
    /// What went wrong.
    fn resident_bytes(&self) -> io::Result<Option<u64>>;
}

/// A server. Each of its nodes has its own directory.
pub(crate) struct ServerTarget {
    server: Box<dyn Server>,
    addresses: Vec<SocketAddr>,
    // The order of these fields matters: the processes must end before their directories are removed.
    processes: Vec<Process>,
    _directory: TempDir,
}

/// A new directory in `below`, which is created if it does not exist.
fn temp_dir_in(below: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(below)?;
    tempfile::Builder::new().prefix("peers-").tempdir_in(below)
}

impl ServerTarget {
    /// Starts the server, and waits until it accepts requests.
    ///
    /// # Errors
    /// Why the server does not start.
    pub(crate) fn start(peer: Box<dyn Server>, below: &Path, rules: &RunConfig) -> io::Result<ServerTarget> {
        let home = temp_dir_in(below)?;
        let places = allocate_nodes(home.path(), peer.nodes())?;
        let addresses = places.iter().map(|place| place.address).collect();
        let mut served = ServerTarget { server: peer, addresses, processes: vec![], _directory: home };
        for at in 0..places.len() {
            let command = served.server.command(&places, at);
            let started = Process::start(command, &rules.server_cpus);
            let name = served.server.name();
            served.processes.push(started.map_err(|why| io::Error::other(format!("{name} does not start: {why}")))?);
            served.wait(&places[..=at], rules)?;
        }
        Ok(served)
    }

    #[expect(clippy::disallowed_methods, reason = "a limit needs a clock")]
    fn wait(&mut self, started: &[NodeConfig], rules: &RunConfig) -> io::Result<()> {
        let begun = Instant::now();
        while let Err(why) = self.server.probe(started) {
            check_interrupted(rules)?;
            let name = self.server.name();
            for process in &mut self.processes {
                if !process.is_running()? {
                    return Err(io::Error::other(format!("{name} ended at once")));
                }
            }
            if STARTUP_TIMEOUT < begun.elapsed() {
                return Err(io::Error::other(format!("{name} accepts no requests after {STARTUP_TIMEOUT:?}: {why}")));
            }
            pause();
        }
        Ok(())
    }

    fn run_load(
        &self,
        case: &Case,
        workload: &Workload,
        seed: u64,
        time: Duration,
        rules: &RunConfig,
    ) -> io::Result<RunStats> {
        let plan = self.load_config(case.connections, case.pipeline, Limit::Time(time));
        finish(self.server.start_load(&plan, workload.generators(seed, 1))?, rules)
    }

    /// Distributes the connections over the nodes.
    fn load_config(&self, connections: usize, pipeline: u16, limit: Limit) -> LoadConfig {
        let addresses = self.addresses.clone();
        let warmup = Duration::ZERO;
        LoadConfig {
            addresses,
            tls: None,
            connections,
            pipeline,
            warmup,
            limit,
            rate: None,
            deadline: None,
            samples: 0,
        }
    }

    fn usage(&self) -> io::Result<ResourceUsage> {
        let mut total = ResourceUsage { cpu: Duration::ZERO, resident_bytes: 0 };
        for process in &self.processes {
            let cost = process.usage()?;
            total.cpu += cost.cpu;
            total.resident_bytes += cost.resident_bytes;
        }
        Ok(total)
    }
}

/// Creates a directory and free ports for each node.
fn allocate_nodes(home: &Path, nodes: usize) -> io::Result<Vec<NodeConfig>> {
    let addresses = free_addresses(2 * nodes)?;
    let place = |(at, pair): (usize, &[SocketAddr; 2])| {
        let home = home.join(at.to_string());
        fs::create_dir(&home)?;
        Ok(NodeConfig { directory: home, address: pair[0], secondary_address: pair[1] })
    };
    addresses.as_chunks().0.iter().enumerate().map(place).collect()
}

impl Target for ServerTarget {
    fn name(&self) -> &str {
        self.server.name()
    }

    fn nodes(&self) -> usize {
        self.server.nodes()
    }

    fn preload(&mut self, rules: &RunConfig) -> io::Result<()> {
        let workload = Workload::named("put", rules.keys, rules.value_bytes).expect("it has that name");
        let plan = self.load_config(PRELOAD_CONCURRENCY.0, PRELOAD_CONCURRENCY.1, Limit::Exhaustion);
        let tally = finish(self.server.start_load(&plan, workload.preload(0, 1))?, rules)?;
        if tally.operations() == rules.keys {
            return Ok(());
        }
        let (name, written, keys) = (self.name(), tally.operations(), rules.keys);
        Err(io::Error::other(format!("{name}: {written} of {keys} keys are written; {:?}", tally.errors)))
    }

    fn supports(&self, _case: &Case) -> bool {
        true
    }

    fn measure(&mut self, config: RoundConfig<'_>, rules: &RunConfig) -> io::Result<Measurement> {
        let workload = config.case.workload(config.distribution, rules.keys, rules.value_bytes);
        self.run_load(config.case, &workload, !config.seed, rules.warmup, rules)?;
        let (server, generator) = (self.usage()?.cpu, own_cpu()?);
        let tally = self.run_load(config.case, &workload, config.seed, rules.duration, rules)?;
        let (server, generator) = (self.usage()?.cpu - server, own_cpu()? - generator);
        let operations = Some(tally.operations()).filter(|&count| count > 0);
        let apiece = |cpu: Duration| operations.map(|count| cpu.as_secs_f64() * 1e6 / count as f64);
        let (server_cpu_us, generator_cpu_us) = (apiece(server), apiece(generator));
        Ok(Measurement { report: Report::new(tally), server_cpu_us, generator_cpu_us })
    }

    fn resident_bytes(&self) -> io::Result<Option<u64>> {
        Ok(Some(self.usage()?.resident_bytes))
    }
}

/// The bare limit, in its own directory.
#[derive(Debug)]
pub(crate) struct DiskBaseline {
    log: Log,
    _directory: TempDir,
}

impl DiskBaseline {
    /// Creates the log.
    ///
    /// # Errors
    /// An error of the kernel.
    pub(crate) fn start(below: &Path) -> io::Result<DiskBaseline> {
        let home = temp_dir_in(below)?;
        Ok(DiskBaseline { log: Log::new(home.path())?, _directory: home })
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

    /// The bare limit can only write.
    fn supports(&self, case: &Case) -> bool {
        case.workload == "put"
    }

    fn measure(&mut self, config: RoundConfig<'_>, rules: &RunConfig) -> io::Result<Measurement> {
        let workload = config.case.workload(config.distribution, rules.keys, rules.value_bytes);
        let mut source = workload.generators(config.seed, 1).remove(0);
        let writers = config.case.connections * usize::from(config.case.pipeline);
        let log = &mut self.log;
        let commit = || {
            set_affinity(&rules.server_cpus)?;
            disk_baseline::measure_group_commit(log, writers, &mut source, rules.warmup)?;
            disk_baseline::measure_group_commit(log, writers, &mut source, rules.duration)
        };
        let tally = thread::scope(|scope| scope.spawn(commit).join().expect("the bare limit does not panic"))?;
        check_interrupted(rules)?;
        Ok(Measurement { report: Report::new(tally), server_cpu_us: None, generator_cpu_us: None })
    }

    fn resident_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// Waits until a run ends, and stops it early after Ctrl-C.
fn finish(running: LoadHandle, rules: &RunConfig) -> io::Result<RunStats> {
    while !running.is_finished() {
        if rules.stop.load(Ordering::Relaxed) {
            running.stop();
        }
        pause();
    }
    check_interrupted(rules)?;
    running.join()
}

fn check_interrupted(rules: &RunConfig) -> io::Result<()> {
    if rules.stop.load(Ordering::Relaxed) { Err(io::Error::other("stopped")) } else { Ok(()) }
}

fn pause() {
    #[expect(clippy::disallowed_methods, reason = "polls with a pause")]
    thread::sleep(POLL_INTERVAL);
}
