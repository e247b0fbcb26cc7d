//! Starts, preloads and measures the targets of a comparison.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use sloop_loadgen::driver::Limit;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::{Distribution, Workload};
use tempfile::TempDir;

use crate::case::Case;
use crate::config::RunConfig;
use crate::process::own_cpu;
use crate::servers::Server;

/// Number of connections and pipeline depth during the preload.
const PRELOAD_CONCURRENCY: (usize, u16) = (16, 64);

/// The result of one measurement.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub stats: RunStats,
    /// CPU time per operation of all server nodes, in microseconds. `None` if no operation succeeded.
    pub server_cpu_us: Option<f64>,
    /// CPU time per operation of the load generator, in microseconds.
    pub generator_cpu_us: Option<f64>,
}

/// A server that the benchmark measures.
pub(crate) struct Target {
    /// The name in the report.
    pub name: String,
    /// Declared before the directory, so that processes are killed before their files are removed.
    pub server: Server,
    _directory: TempDir,
}

impl Target {
    /// Creates a temporary directory in `parent`, and calls `start` with it.
    pub(crate) fn start(
        name: &str,
        parent: &Path,
        start: impl FnOnce(&Path) -> io::Result<Server>,
    ) -> io::Result<Target> {
        fs::create_dir_all(parent)?;
        let directory = tempfile::Builder::new().prefix("compare-").tempdir_in(parent)?;
        let server =
            start(directory.path()).map_err(|error| io::Error::other(format!("{name} does not start: {error}")))?;
        Ok(Target { name: name.to_owned(), server, _directory: directory })
    }

    /// Returns whether the target can run a case. Redis has no linearizable keys, and etcd has no add.
    pub(crate) fn supports(&self, case: &Case) -> bool {
        match case.workload.as_str() {
            "=add" => self.server.has_consensus() && !self.server.is_etcd(),
            workload => self.server.has_consensus() || !workload.starts_with('='),
        }
    }

    /// Returns the resident memory of all nodes in bytes.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.server.usage().resident_bytes
    }

    /// Writes every key once.
    pub(crate) fn preload(&mut self, config: &RunConfig) -> io::Result<()> {
        let workload = Workload::named("put", config.keys, config.value_bytes).expect("it is built in");
        preload(&mut self.server, &workload, config)
    }

    /// Runs a warm-up and one measurement. The same seed repeats the same keys.
    pub(crate) fn measure(
        &mut self,
        case: &Case,
        distribution: Distribution,
        seed: u64,
        config: &RunConfig,
    ) -> io::Result<Measurement> {
        let workload = case.workload(distribution, config.keys, config.value_bytes);
        let server = &mut self.server;
        let concurrency = (case.connections, case.pipeline);
        if case.workload == "=get" {
            preload(server, &workload, config)?;
        }
        server.run_load(&workload, concurrency, Limit::Time(config.warmup), workload.generators(!seed, 1), config)?;
        let server_before = server.usage().cpu;
        let generator_before = own_cpu()?;
        let generators = workload.generators(seed, 1);
        let stats = server.run_load(&workload, concurrency, Limit::Time(config.duration), generators, config)?;
        let server_cpu_us = micros_per_operation(server.usage().cpu.saturating_sub(server_before), &stats);
        let generator_cpu_us = micros_per_operation(own_cpu()? - generator_before, &stats);
        Ok(Measurement { stats, server_cpu_us, generator_cpu_us })
    }
}

fn preload(server: &mut Server, workload: &Workload, config: &RunConfig) -> io::Result<()> {
    let stats = server.run_load(workload, PRELOAD_CONCURRENCY, Limit::Exhaustion, workload.preload(0, 1), config)?;
    stats.check_preload(workload.keys).map_err(io::Error::other)
}

fn micros_per_operation(cpu: Duration, stats: &RunStats) -> Option<f64> {
    match stats.operations() {
        0 => None,
        operations => Some(cpu.as_secs_f64() * 1e6 / operations as f64),
    }
}
