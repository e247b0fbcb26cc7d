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

use crate::bare;
use crate::case::Case;
use crate::log::Log;
use crate::peer::{Peer, Place};
use crate::process::{Cost, Cpus, Process, free_addresses, own_cpu, stay_on};

/// Time after which a server must accept requests.
const START_MAX: Duration = Duration::from_secs(60);

/// Connections, and requests on each, while keys are loaded.
const LOAD: (usize, u16) = (16, 64);

/// How often a condition is checked again.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Settings that are equal for all contestants.
#[derive(Clone, Debug)]
pub(crate) struct Rules {
    /// Number of keys to load and use.
    pub keys: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// Duration of each measurement.
    pub time: Duration,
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
pub(crate) struct Measured {
    /// Throughput, latencies and errors.
    pub report: Report,
    /// CPU time of the server for each operation, over all its nodes, in microseconds; `None` for the bare limit.
    pub server_cpu_us: Option<f64>,
    /// CPU time of the generator for each operation, in microseconds.
    pub generator_cpu_us: Option<f64>,
}

/// A server, or the bare limit.
pub(crate) trait Contestant {
    /// Name in the report.
    fn name(&self) -> &str;

    /// Number of nodes.
    fn nodes(&self) -> usize;

    /// Writes every key once.
    ///
    /// # Errors
    /// What went wrong.
    fn load(&mut self, rules: &Rules) -> io::Result<()>;

    /// Whether this contestant can run the case.
    fn supports(&self, case: &Case) -> bool;

    /// Runs one measurement.
    ///
    /// # Errors
    /// What went wrong.
    fn measure(&mut self, config: RoundConfig<'_>, rules: &Rules) -> io::Result<Measured>;

    /// Resident memory of all nodes, in bytes.
    ///
    /// # Errors
    /// What went wrong.
    fn resident_bytes(&self) -> io::Result<Option<u64>>;
}

/// A server. Each of its nodes has its own directory.
pub(crate) struct Served {
    peer: Box<dyn Peer>,
    addresses: Vec<SocketAddr>,
    // The order of these fields matters: the processes must end before their directories are removed.
    processes: Vec<Process>,
    _home: TempDir,
}

/// A new directory in `below`, which is created if it does not exist.
fn folder_in(below: &Path) -> io::Result<TempDir> {
    fs::create_dir_all(below)?;
    tempfile::Builder::new().prefix("peers-").tempdir_in(below)
}

impl Served {
    /// Starts the server, and waits until it accepts requests.
    ///
    /// # Errors
    /// Why the server does not start.
    pub(crate) fn start(peer: Box<dyn Peer>, below: &Path, rules: &Rules) -> io::Result<Served> {
        let home = folder_in(below)?;
        let places = places(home.path(), peer.nodes())?;
        let addresses = places.iter().map(|place| place.address).collect();
        let mut served = Served { peer, addresses, processes: vec![], _home: home };
        for at in 0..places.len() {
            let command = served.peer.command(&places, at);
            let started = Process::start(command, &rules.server_cpus);
            let name = served.peer.name();
            served.processes.push(started.map_err(|why| io::Error::other(format!("{name} does not start: {why}")))?);
            served.wait(&places[..=at], rules)?;
        }
        Ok(served)
    }

    #[expect(clippy::disallowed_methods, reason = "a limit needs a clock")]
    fn wait(&mut self, started: &[Place], rules: &Rules) -> io::Result<()> {
        let begun = Instant::now();
        while let Err(why) = self.peer.probe(started) {
            check(rules)?;
            let name = self.peer.name();
            for process in &mut self.processes {
                if !process.is_running()? {
                    return Err(io::Error::other(format!("{name} ended at once")));
                }
            }
            if START_MAX < begun.elapsed() {
                return Err(io::Error::other(format!("{name} accepts no requests after {START_MAX:?}: {why}")));
            }
            pause();
        }
        Ok(())
    }

    fn drive(
        &self,
        case: &Case,
        workload: &Workload,
        seed: u64,
        time: Duration,
        rules: &Rules,
    ) -> io::Result<RunStats> {
        let plan = self.plan(case.connections, case.pipeline, Limit::Time(time));
        finish(self.peer.drive(&plan, workload.generators(seed, 1))?, rules)
    }

    /// Distributes the connections over the nodes.
    fn plan(&self, connections: usize, pipeline: u16, limit: Limit) -> LoadConfig {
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

    fn cost(&self) -> io::Result<Cost> {
        let mut total = Cost { cpu: Duration::ZERO, resident_bytes: 0 };
        for process in &self.processes {
            let cost = process.cost()?;
            total.cpu += cost.cpu;
            total.resident_bytes += cost.resident_bytes;
        }
        Ok(total)
    }
}

/// Creates a directory and free ports for each node.
fn places(home: &Path, nodes: usize) -> io::Result<Vec<Place>> {
    let addresses = free_addresses(2 * nodes)?;
    let place = |(at, pair): (usize, &[SocketAddr; 2])| {
        let home = home.join(at.to_string());
        fs::create_dir(&home)?;
        Ok(Place { home, address: pair[0], other_address: pair[1] })
    };
    addresses.as_chunks().0.iter().enumerate().map(place).collect()
}

impl Contestant for Served {
    fn name(&self) -> &str {
        self.peer.name()
    }

    fn nodes(&self) -> usize {
        self.peer.nodes()
    }

    fn load(&mut self, rules: &Rules) -> io::Result<()> {
        let workload = Workload::named("put", rules.keys, rules.value_bytes).expect("it has that name");
        let plan = self.plan(LOAD.0, LOAD.1, Limit::Exhaustion);
        let tally = finish(self.peer.drive(&plan, workload.preload(0, 1))?, rules)?;
        if tally.operations() == rules.keys {
            return Ok(());
        }
        let (name, written, keys) = (self.name(), tally.operations(), rules.keys);
        Err(io::Error::other(format!("{name}: {written} of {keys} keys are written; {:?}", tally.errors)))
    }

    fn supports(&self, _case: &Case) -> bool {
        true
    }

    fn measure(&mut self, config: RoundConfig<'_>, rules: &Rules) -> io::Result<Measured> {
        let workload = config.case.workload(config.distribution, rules.keys, rules.value_bytes);
        self.drive(config.case, &workload, !config.seed, rules.warmup, rules)?;
        let (server, generator) = (self.cost()?.cpu, own_cpu()?);
        let tally = self.drive(config.case, &workload, config.seed, rules.time, rules)?;
        let (server, generator) = (self.cost()?.cpu - server, own_cpu()? - generator);
        let operations = Some(tally.operations()).filter(|&count| count > 0);
        let apiece = |cpu: Duration| operations.map(|count| cpu.as_secs_f64() * 1e6 / count as f64);
        let (server_cpu_us, generator_cpu_us) = (apiece(server), apiece(generator));
        Ok(Measured { report: Report::new(tally), server_cpu_us, generator_cpu_us })
    }

    fn resident_bytes(&self) -> io::Result<Option<u64>> {
        Ok(Some(self.cost()?.resident_bytes))
    }
}

/// The bare limit, in its own directory.
#[derive(Debug)]
pub(crate) struct BareLimit {
    log: Log,
    _home: TempDir,
}

impl BareLimit {
    /// Creates the log.
    ///
    /// # Errors
    /// An error of the kernel.
    pub(crate) fn start(below: &Path) -> io::Result<BareLimit> {
        let home = folder_in(below)?;
        Ok(BareLimit { log: Log::new(home.path())?, _home: home })
    }
}

impl Contestant for BareLimit {
    fn name(&self) -> &str {
        "bare"
    }

    fn nodes(&self) -> usize {
        1
    }

    fn load(&mut self, _rules: &Rules) -> io::Result<()> {
        Ok(())
    }

    /// The bare limit can only write.
    fn supports(&self, case: &Case) -> bool {
        case.workload == "put"
    }

    fn measure(&mut self, config: RoundConfig<'_>, rules: &Rules) -> io::Result<Measured> {
        let workload = config.case.workload(config.distribution, rules.keys, rules.value_bytes);
        let mut source = workload.generators(config.seed, 1).remove(0);
        let writers = config.case.connections * usize::from(config.case.pipeline);
        let log = &mut self.log;
        let commit = || {
            stay_on(&rules.server_cpus)?;
            bare::commit(log, writers, &mut source, rules.warmup)?;
            bare::commit(log, writers, &mut source, rules.time)
        };
        let tally = thread::scope(|scope| scope.spawn(commit).join().expect("the bare limit does not panic"))?;
        check(rules)?;
        Ok(Measured { report: Report::new(tally), server_cpu_us: None, generator_cpu_us: None })
    }

    fn resident_bytes(&self) -> io::Result<Option<u64>> {
        Ok(None)
    }
}

/// Waits until a run ends, and stops it early after Ctrl-C.
fn finish(running: LoadHandle, rules: &Rules) -> io::Result<RunStats> {
    while !running.is_finished() {
        if rules.stop.load(Ordering::Relaxed) {
            running.stop();
        }
        pause();
    }
    check(rules)?;
    running.join()
}

fn check(rules: &Rules) -> io::Result<()> {
    if rules.stop.load(Ordering::Relaxed) { Err(io::Error::other("stopped")) } else { Ok(()) }
}

fn pause() {
    #[expect(clippy::disallowed_methods, reason = "polls with a pause")]
    thread::sleep(LOOK_EVERY);
}
