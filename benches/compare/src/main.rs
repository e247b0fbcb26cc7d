//! Compares the throughput and CPU cost of sloop with those of other durable stores, on the same machine and with the
//! same keys and workload.
//!
//! ```sh
//! benches/run custom --server-cpus 0 --generator-cpus 1
//! benches/run custom --cases put-64 --rounds 3 --duration 5s --json > put.json
//! benches/run custom --nodes 3 --peer etcd,redis --cases put-64,get-64 --keys 100000
//! benches/run custom --peer /tmp/sloop-before,cores=2,no-operation-ids --cases put-64
//! ```
//! The benchmark starts sloop and the other servers on loopback addresses, in new directories below `--dir`, which
//! should be on a disk rather than in memory. It writes the same keys to all servers, and then measures them with the
//! same load generator. Requests to sloop match those of the bundled clients, so every write has an operation id.
//!
//! Each round measures the servers one after the other, case by case, and reverses their order every time, so the
//! ratios stay valid on a machine whose speed drifts. Each measurement starts with a warm-up on separate connections.
//! With the default settings, a run takes about 25 minutes.
//!
//! - **sloop is**: sloop's throughput divided by that of the other server, as the median, minimum and maximum of all
//!   rounds. `unknown` means that the rounds of one server differ by more than a factor of 1.5, so other programs
//!   probably used the machine. The benchmark then prints the rates of these rounds, and exits with status 1.
//! - **server us/op**: CPU time of the server per operation, including all its nodes, threads and children. This is
//!   comparable even if the disk or the generator is the bottleneck.
//! - **generator us/op**: CPU time of the load generator per operation, which shows whether it was the bottleneck.
//!
//! With `--nodes 3`, sloop and etcd have three nodes each (`sloop x3` in the table), all on the same CPUs. Connections
//! are distributed over the nodes, and `put-1` uses only the first one.
//!
//! By default, etcd fsyncs a write on a majority before it responds. **Its reads are linearizable**: a majority
//! confirms each one. sloop's reads of ordinary keys use a quorum, but are not linearizable. The benchmark uses
//! etcd's gRPC API rather than its JSON gateway. The Debian package is `etcd-server`.
//!
//! The workloads `=get`, `=cas` and `=add` use sloop's linearizable keys, and connect to the proposer of each key or to
//! etcd's leader. `--kills` and `--pauses` measure [`failover`] instead of throughput.
//!
//! Redis always has one node, and shows what a server without replication costs. It runs with `appendonly yes`,
//! `appendfsync always` and `save ""`, so like sloop it fsyncs before it responds. The Debian package is
//! `redis-server`.
//!
//! All servers run for the whole benchmark, and are idle while another one is measured.

mod case;
mod config;
mod runner;
#[cfg(feature = "etcd")]
mod etcd;
mod failover;
mod http;
mod interrupt;
mod summary;
mod servers;
mod process;
mod resp;

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use argh::FromArgs;
use rustix::process::Signal;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde_json::json;
use sloop_loadgen::sloop_codec::RequestConfig;
use sloop_loadgen::workload::Distribution;

use crate::case::Case;
use crate::config::RunConfig;
use crate::interrupt::Interrupt;
use crate::runner::Target;
use crate::servers::{Server, SloopConfig};
use crate::summary::{CaseResult, MemoryUsage, TargetResult, table};

/// Compare sloop with other durable stores, with the same keys and workload, on this machine.
#[derive(FromArgs, Debug)]
struct Options {
    /// what to compare with: redis, etcd, cores=N for sloop with N data cores, no-operation-ids for sloop
    /// with writes that have no operation ids, or the path of another build of sloop (redis)
    #[argh(option, default = "String::from(\"redis\")")]
    peer: String,
    /// cases, as WORKLOAD-CONNECTIONS or WORKLOAD-CONNECTIONS-pREQUESTS
    #[argh(option, default = "String::from(\"put-1,put-64,put-256,get-64,put-64-p16,get-64-p16\")")]
    cases: String,
    /// distributions of keys: uniform, zipfian, latest (uniform,zipfian)
    #[argh(option, default = "String::from(\"uniform,zipfian\")")]
    distribution: String,
    /// number of keys (1000000)
    #[argh(option, default = "1_000_000")]
    keys: u64,
    /// size of a value in bytes (100)
    #[argh(option, default = "100")]
    value_size: usize,
    /// duration of each measurement (10s)
    #[argh(option, from_str_fn(parse_time), default = "Duration::from_secs(10)")]
    duration: Duration,
    /// warm-up before each measurement (1s)
    #[argh(option, from_str_fn(parse_time), default = "Duration::from_secs(1)")]
    warmup: Duration,
    /// rounds (5)
    #[argh(option, default = "5")]
    rounds: usize,
    /// instead of the cases, kill the proposer or leader this many times, and print the gaps in service as JSON
    #[argh(option, default = "0")]
    kills: usize,
    /// the same with SIGSTOP
    #[argh(option, default = "0")]
    pauses: usize,
    /// cpus of the servers, as 0 or 0,2 (all)
    #[argh(option)]
    server_cpus: Option<String>,
    /// cpus of the generator (all)
    #[argh(option)]
    generator_cpus: Option<String>,
    /// binary of sloop (target/release/sloop)
    #[argh(option, default = "PathBuf::from(\"target/release/sloop\")")]
    sloop: PathBuf,
    /// data cores of each sloop node (1)
    #[argh(option, default = "1")]
    cores: usize,
    /// nodes of sloop and of etcd (1)
    #[argh(option, default = "1")]
    nodes: usize,
    /// nodes of sloop, if different
    #[argh(option)]
    sloop_nodes: Option<usize>,
    /// directory for the servers' files (target)
    #[argh(option)]
    dir: Option<PathBuf>,
    /// print one JSON object, with the result of every round
    #[argh(switch)]
    json: bool,
}

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The advice to print if the results vary too much between rounds.
const INCONCLUSIVE_ADVICE: &str = "no conclusion for these cases: other programs probably used the machine. Stop them, \
                             give the servers and the generator their own CPUs (--server-cpus 0 --generator-cpus 1), \
                             and run the cases again";

fn main() -> ExitCode {
    let options: Options = argh::from_env();
    let problems = run(&options).unwrap_or_else(|error| vec![error.to_string()]);
    for problem in &problems {
        note(problem);
    }
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse_time(text: &str) -> Result<Duration, String> {
    sloop_wire::duration::parse_duration(text).map_err(|error| format!("not a duration such as 10s: {error}"))
}

/// Runs the comparison and prints the results. Returns a description of each problem that makes the results unreliable.
fn run(options: &Options) -> io::Result<Vec<String>> {
    let cases: Vec<Case> = parse_list(&options.cases, str::parse)?;
    let named = |name: &str| Distribution::named(name).ok_or_else(|| format!("{name:?} is not a distribution"));
    let distributions = parse_list(&options.distribution, named)?;
    let config = run_config(options)?;
    sched_setaffinity(None, &parse_cpus(options.generator_cpus.as_deref())?)?;

    let mut targets = start_targets(options, &config)?;
    if options.kills + options.pauses > 0 {
        return measure_failovers(&mut targets, options, &config);
    }
    let mut memories = vec![];
    for target in &mut targets {
        note(&format!("loading {} keys into {}", config.keys, target.name));
        let empty = target.resident_bytes();
        target.preload(&config)?;
        let resident_bytes = [empty, target.resident_bytes(), 0];
        memories.push(MemoryUsage { name: target.name.clone(), keys: config.keys, resident_bytes });
    }
    let mut results = vec![];
    for &distribution in &distributions {
        results.extend(cases.iter().map(|case| CaseResult::new(case, distribution, &targets)));
    }
    for round in 0..options.rounds {
        for result in &mut results {
            note(&format!("round {} of {}: {} {}", round + 1, options.rounds, result.case, result.distribution.name()));
            measure(&mut targets, result, round, &config)?;
        }
    }
    for (memory, target) in memories.iter_mut().zip(&targets) {
        memory.resident_bytes[2] = target.resident_bytes();
    }
    if options.json {
        let results: Vec<_> = results.iter().map(CaseResult::json).collect();
        let memories: Vec<_> = memories.iter().map(MemoryUsage::json).collect();
        println!("{}", json!({ "options": options_json(options), "cases": results, "memory": memories }));
    } else {
        print!("{}", table(&results, &memories));
    }
    Ok(problems(&results))
}

/// Prints a line of JSON for each signal and server, and returns the problems.
fn measure_failovers(targets: &mut [Target], options: &Options, config: &RunConfig) -> io::Result<Vec<String>> {
    let mut problems = vec![];
    for (fault, signal, tries) in [("kills", Signal::KILL, options.kills), ("pauses", Signal::STOP, options.pauses)] {
        for target in targets.iter_mut().filter(|_| tries > 0) {
            let Target { name, server, .. } = target;
            if !server.has_consensus() || server.nodes() < 3 {
                return Err(io::Error::other(format!("{name} cannot fail over: use --nodes 3 --peer etcd")));
            }
            let (result, is_exact) = failover::measure(server, signal, tries, config)?;
            println!("{}", json!({ "server": name, fault: tries, "result": result }));
            if !is_exact {
                problems.push(format!("{name}: adds have failed during the {fault}, or their sum is wrong"));
            }
        }
    }
    Ok(problems)
}

fn problems(results: &[CaseResult]) -> Vec<String> {
    let mut problems: Vec<String> = results.iter().flat_map(CaseResult::noise_warnings).collect();
    if !problems.is_empty() {
        problems.push(INCONCLUSIVE_ADVICE.to_owned());
    }
    let errors: u64 = results.iter().flat_map(|result| &result.targets).map(TargetResult::errors).sum();
    if errors > 0 {
        problems.push(format!("{errors} errors"));
    }
    problems
}

fn run_config(options: &Options) -> io::Result<RunConfig> {
    Ok(RunConfig {
        keys: options.keys.max(1),
        value_bytes: options.value_size,
        duration: options.duration,
        warmup: options.warmup,
        server_cpus: parse_cpus(options.server_cpus.as_deref())?,
        interrupt: Interrupt::register()?,
    })
}

/// Starts sloop, followed by the other targets.
fn start_targets(options: &Options, config: &RunConfig) -> io::Result<Vec<Target>> {
    let parent = options.dir.clone().unwrap_or_else(|| Path::new(ROOT).join("target"));
    let binary = options
        .sloop
        .canonicalize()
        .map_err(|error| io::Error::other(format!("--sloop {}: {error}", options.sloop.display())))?;
    let ours =
        SloopConfig { binary, cores: options.cores, nodes: sloop_nodes(options), requests: RequestConfig::default() };
    let mut targets = vec![Target::start("sloop", &parent, |directory| Server::sloop(&ours, directory, config))?];
    for peer in options.peer.split(',').map(str::trim).filter(|peer| !peer.is_empty()) {
        // Another build is named after its file, unless that would be ambiguous.
        let name = peer.rsplit('/').next().filter(|file| *file != "sloop").unwrap_or(peer);
        targets.push(Target::start(name, &parent, |directory| start_peer(peer, &ours, directory, options, config))?);
    }
    Ok(targets)
}

/// Starts the target that an entry of `--peer` names.
fn start_peer(
    peer: &str,
    ours: &SloopConfig,
    directory: &Path,
    options: &Options,
    config: &RunConfig,
) -> io::Result<Server> {
    match peer {
        "redis" => Server::redis(directory, config),
        "etcd" => Server::etcd(options.nodes.max(1), directory, config),
        _ => Server::sloop(&other_sloop(peer, ours.clone())?, directory, config),
    }
}

/// Returns the configuration of a sloop variant: a different number of cores (`cores=2`), no operation ids, or another
/// build (given by its path).
fn other_sloop(peer: &str, mut sloop: SloopConfig) -> io::Result<SloopConfig> {
    if peer == "no-operation-ids" {
        sloop.requests.operation_ids = false;
    } else if let Some(Ok(cores)) = peer.strip_prefix("cores=").map(str::parse) {
        sloop.cores = cores;
    } else {
        let choices = "redis, etcd, cores=N, no-operation-ids, or the path of another build of sloop";
        let unknown = |_| io::Error::other(format!("there is no such peer or file. For --peer, choose {choices}"));
        sloop.binary = Path::new(peer).canonicalize().map_err(unknown)?;
    }
    Ok(sloop)
}

fn sloop_nodes(options: &Options) -> usize {
    options.sloop_nodes.unwrap_or(options.nodes).max(1)
}

/// Measures one case on all targets that support it. Every other round reverses their order.
fn measure(targets: &mut [Target], result: &mut CaseResult, round: usize, config: &RunConfig) -> io::Result<()> {
    let supported = targets.iter_mut().filter(|target| target.supports(&result.case));
    let mut pairs: Vec<_> = supported.zip(&mut result.targets).collect();
    if round % 2 == 1 {
        pairs.reverse();
    }
    for (target, entry) in pairs {
        entry.rounds.push(target.measure(&result.case, result.distribution, round as u64, config)?);
    }
    Ok(())
}

fn parse_list<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> io::Result<Vec<T>> {
    text.split(',').map(|part| read(part.trim()).map_err(io::Error::other)).collect()
}

/// Parses a list of CPU numbers. The default is all CPUs that this thread may use.
fn parse_cpus(text: Option<&str>) -> io::Result<CpuSet> {
    let Some(text) = text else { return Ok(sched_getaffinity(None)?) };
    let mut cpus = CpuSet::new();
    for part in text.split(',') {
        match part.trim().parse() {
            Ok(cpu) if cpu < CpuSet::MAX_CPU => cpus.set(cpu),
            _ => return Err(io::Error::other(format!("{part:?} is not a CPU number"))),
        }
    }
    Ok(cpus)
}

fn options_json(options: &Options) -> serde_json::Value {
    json!({
        "keys": options.keys,
        "value_bytes": options.value_size,
        "seconds": options.duration.as_secs_f64(),
        "warmup": options.warmup.as_secs_f64(),
        "rounds": options.rounds,
        "server_cpus": options.server_cpus,
        "generator_cpus": options.generator_cpus,
        "cores": options.cores,
        "nodes": options.nodes,
        "sloop_nodes": sloop_nodes(options),
    })
}

/// Prints progress and problems.
fn note(text: &str) {
    eprintln!("compare: {text}");
}
