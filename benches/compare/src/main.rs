//! Compares the throughput and CPU cost of sloop with those of other durable stores, on the same machine and with the
//! same keys and workload.
//!
//! ```sh
//! cargo run --release -p sloop-compare -- --server-cpus 0 --generator-cpus 1
//! cargo run --release -p sloop-compare -- --cases put-64 --rounds 3 --duration 5s --json > put.json
//! cargo run --release -p sloop-compare -- --nodes 3 --peer etcd,redis --cases put-64,get-64 --keys 100000
//! cargo run --release -p sloop-compare -- --peer /tmp/sloop-before,cores=2,no-operation-ids --cases put-64
//! ```
//! The benchmark starts sloop and each other server on free ports, in new directories below `--dir`. This directory
//! should be on a disk, not in memory. It writes the same keys to all servers, and then measures them with the same
//! generator. Its requests to sloop are those of the bundled clients, so every write has an operation id.
//!
//! Each round measures the servers one after the other, case by case, and reverses their order every time, so the
//! ratios stay valid on a machine whose speed drifts. Each measurement starts with a warm-up on separate connections.
//! With the default settings, a run takes about 40 minutes.
//!
//! - **sloop is**: sloop's throughput divided by that of the other server, as the median, minimum and maximum of all
//!   rounds. `unknown` means that the rounds of one server differ by more than a factor of 1.5, so other programs
//!   probably used the machine. The benchmark then prints the rates of these rounds, and exits with status 1.
//! - **server us/op**: CPU time of the server per operation, including all its nodes, threads and children. This is
//!   comparable even if the disk or the generator is the bottleneck.
//! - **generator us/op**: CPU time of the load generator per operation, which shows whether it was the bottleneck.
//! - **floor**: a minimal server that speaks sloop's protocol, with a hash map and a log ([`baseline_server`]). `0.60
//!   x` means that sloop reaches 60 % of what is possible with one thread. Its CPU time is the cost of the kernel and
//!   the protocol.
//! - **bare**: no server, only group commit ([`disk_baseline`]). `0.40 x` means that sloop reaches 40 % of what the
//!   disk can do for the same number of writers.
//!
//! To measure or profile the baseline server with other tools, run it alone. Its 64 MiB log stays in `--dir`:
//!
//! ```sh
//! cargo run --release -p sloop-compare -- --serve-floor 127.0.0.1:7700 --dir target
//! ```
//!
//! With `--nodes 3`, sloop and etcd have three nodes each (`sloop x3` in the table), all on the same CPUs. Connections
//! are distributed over the nodes, and `put-1` uses only the first one.
//!
//! By default, etcd fsyncs a write on a majority before it responds. **Its reads are linearizable**: a majority
//! confirms each one. sloop's reads use a quorum, but are not linearizable. The benchmark uses etcd's gRPC API
//! ([`etcd`]) rather than its JSON gateway. The Debian package is `etcd-server`.
//!
//! Redis always has one node, and shows what a server without replication costs. It runs with `appendonly yes`,
//! `appendfsync always` and `save ""`, so like sloop it fsyncs before it responds. The Debian package is
//! `redis-server`.
//!
//! All servers run for the whole benchmark, and are idle while another one is measured.

mod disk_baseline;
mod case;
mod runner;
mod etcd;
mod baseline_server;
mod http;
mod http2;
mod log;
mod summary;
mod servers;
mod process;
mod resp;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use std::{env, io};

use argh::FromArgs;
use serde_json::json;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use sloop_loadgen::sloop_codec::RequestConfig;
use sloop_loadgen::workload::Distribution;

use crate::case::Case;
use crate::etcd::MAX_VALUE_BYTES;
use crate::process::{Cpus, set_affinity};
use crate::runner::{DiskBaseline, RoundConfig, RunConfig, ServerTarget, Target};
use crate::servers::{BaselineServer, EtcdServer, RedisServer, SloopServer};
use crate::summary::{CaseResult, MemoryUsage, TargetResult, table};

/// Compare sloop with other durable stores, with the same keys and workload, on this machine.
#[derive(FromArgs, Debug)]
struct Options {
    /// what to compare with: redis, etcd, floor, bare, cores=N for sloop with N data cores, no-operation-ids for sloop
    /// with writes that have no operation ids, or the path of another build of sloop (redis,floor,bare)
    #[argh(option, default = "String::from(\"redis,floor,bare\")")]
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
    /// cpus of the servers, as 0 or 0,2 (all)
    #[argh(option)]
    server_cpus: Option<String>,
    /// cpus of the generator (all)
    #[argh(option)]
    generator_cpus: Option<String>,
    /// binary of sloop (built from this source)
    #[argh(option)]
    sloop: Option<PathBuf>,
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
    /// only run the baseline server (floor), on this address
    #[argh(option)]
    serve_floor: Option<SocketAddr>,
}

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// The advice to print if the rounds are too noisy.
const INCONCLUSIVE_ADVICE: &str = "no conclusion for these cases: other programs probably used the machine. Stop them, \
                             give the servers and the generator their own CPUs (--server-cpus 0 --generator-cpus 1), \
                             and run the cases again";

fn main() -> ExitCode {
    let options: Options = argh::from_env();
    let result = match options.serve_floor {
        Some(address) => baseline_server::serve(address, &directory(&options)).map(|()| vec![]),
        None => run(&options),
    };
    let problems = result.unwrap_or_else(|error| vec![error.to_string()]);
    for problem in &problems {
        note(problem);
    }
    if problems.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn parse_time(text: &str) -> Result<Duration, String> {
    sloop_wire::duration::parse_duration(text).map_err(|error| format!("not a time such as 10s: {error}"))
}

/// Runs the comparison and prints the results. Returns the problems that make them unreliable.
fn run(options: &Options) -> io::Result<Vec<String>> {
    let cases: Vec<Case> = parse_list(&options.cases, str::parse)?;
    let named = |name: &str| Distribution::named(name).ok_or_else(|| format!("{name:?} is not a distribution"));
    let distributions = parse_list(&options.distribution, named)?;
    let config = run_config(options)?;
    set_affinity(&parse_cpus(options.generator_cpus.as_deref())?)?;

    let mut targets = start_targets(options, &config)?;
    let mut memories = preload(&mut targets, &config)?;
    let mut results = empty_results(&cases, &distributions, &targets);
    for round in 0..options.rounds {
        for (i, result) in results.iter_mut().enumerate() {
            let case = &cases[i % cases.len()];
            let distribution = distributions[i / cases.len()];
            note(&format!("round {} of {}: {case} {}", round + 1, options.rounds, distribution.name()));
            let round_config = RoundConfig { case, distribution, seed: round as u64 };
            measure(&mut targets, result, round_config, round % 2 == 1, &config)?;
        }
    }
    for memory in &mut memories {
        let target = targets.iter().find(|target| target.name() == memory.name);
        memory.resident_bytes[2] = target.map_or(Ok(None), |target| target.resident_bytes())?.unwrap_or(0);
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

/// Returns the directory for the servers' files.
fn directory(options: &Options) -> PathBuf {
    options.dir.clone().unwrap_or_else(|| Path::new(ROOT).join("target"))
}

fn run_config(options: &Options) -> io::Result<RunConfig> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register(signal, stop.clone())?;
    }
    Ok(RunConfig {
        keys: options.keys.max(1),
        value_bytes: options.value_size,
        duration: options.duration,
        warmup: options.warmup,
        server_cpus: parse_cpus(options.server_cpus.as_deref())?,
        stop,
    })
}

/// Starts sloop, followed by the other targets.
fn start_targets(options: &Options, config: &RunConfig) -> io::Result<Vec<Box<dyn Target>>> {
    let parent = directory(options);
    let ours = SloopServer {
        name: "sloop".to_owned(),
        binary: binary(options)?,
        cores: options.cores,
        nodes: sloop_nodes(options),
        requests: RequestConfig::default(),
    };
    let mut targets: Vec<Box<dyn Target>> =
        vec![Box::new(ServerTarget::start(Box::new(ours.clone()), &parent, config)?)];
    for name in options.peer.split(',').map(str::trim).filter(|name| !name.is_empty()) {
        targets.push(match name {
            "redis" => Box::new(ServerTarget::start(Box::new(RedisServer), &parent, config)?),
            "etcd" => Box::new(ServerTarget::start(Box::new(etcd(options)?), &parent, config)?),
            "floor" => Box::new(ServerTarget::start(
                Box::new(BaselineServer { binary: env::current_exe()? }),
                &parent,
                config,
            )?),
            "bare" => Box::new(DiskBaseline::start(&parent)?),
            other => Box::new(ServerTarget::start(Box::new(other_sloop(other, &ours)?), &parent, config)?),
        });
    }
    Ok(targets)
}

/// Returns sloop with another number of cores (`cores=2`), sloop without operation ids, or another build of sloop (its
/// path).
fn other_sloop(peer: &str, ours: &SloopServer) -> io::Result<SloopServer> {
    if peer == "no-operation-ids" {
        let requests = RequestConfig { operation_ids: false, ..ours.requests };
        return Ok(SloopServer { name: peer.to_owned(), requests, ..ours.clone() });
    }
    if let Some(Ok(cores)) = peer.strip_prefix("cores=").map(str::parse) {
        return Ok(SloopServer { name: peer.to_owned(), cores, ..ours.clone() });
    }
    let Ok(binary) = Path::new(peer).canonicalize() else {
        let choices = "redis, etcd, floor, bare, cores=N, no-operation-ids, or the path of another build of sloop";
        return Err(io::Error::other(format!("--peer {peer}: there is no such peer or file. Choose {choices}")));
    };
    let file = peer.rsplit('/').next().filter(|file| *file != ours.name);
    Ok(SloopServer { name: file.unwrap_or(peer).to_owned(), binary, ..ours.clone() })
}

fn sloop_nodes(options: &Options) -> usize {
    options.sloop_nodes.unwrap_or(options.nodes).max(1)
}

fn etcd(options: &Options) -> io::Result<EtcdServer> {
    if options.value_size > MAX_VALUE_BYTES {
        return Err(io::Error::other(format!("--value-size: for etcd, choose at most {MAX_VALUE_BYTES} bytes")));
    }
    Ok(EtcdServer { nodes: options.nodes.max(1) })
}

/// Returns the binary given with `--sloop`, or else builds one from this source tree.
fn binary(options: &Options) -> io::Result<PathBuf> {
    if let Some(path) = &options.sloop {
        return path.canonicalize().map_err(|error| io::Error::other(format!("--sloop {}: {error}", path.display())));
    }
    note("building sloop");
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--release", "--quiet", "--bin", "sloop"]).current_dir(ROOT).stdout(Stdio::null());
    if !cargo.status()?.success() {
        return Err(io::Error::other("cannot build sloop: fix the build, or name a binary with --sloop"));
    }
    Path::new(ROOT).join("target/release/sloop").canonicalize()
}

fn preload(targets: &mut [Box<dyn Target>], config: &RunConfig) -> io::Result<Vec<MemoryUsage>> {
    let mut memories = vec![];
    for target in targets {
        let name = target.name().to_owned();
        let Some(empty) = target.resident_bytes()? else { continue };
        note(&format!("loading {} keys into {name}", config.keys));
        target.preload(config)?;
        let loaded = target.resident_bytes()?.unwrap_or(0);
        memories.push(MemoryUsage { name, keys: config.keys, resident_bytes: [empty, loaded, 0] });
    }
    Ok(memories)
}

/// Creates the empty results, ordered by distribution and then by case.
fn empty_results(cases: &[Case], distributions: &[Distribution], targets: &[Box<dyn Target>]) -> Vec<CaseResult> {
    let mut results = vec![];
    for distribution in distributions {
        for case in cases {
            let supported = targets.iter().filter(|target| target.supports(case));
            let targets = supported.map(|target| TargetResult {
                name: target.name().to_owned(),
                nodes: target.nodes(),
                rounds: vec![],
            });
            results.push(CaseResult {
                case: case.to_string(),
                distribution: distribution.name(),
                targets: targets.collect(),
            });
        }
    }
    results
}

fn measure(
    targets: &mut [Box<dyn Target>],
    result: &mut CaseResult,
    round: RoundConfig<'_>,
    is_reversed: bool,
    config: &RunConfig,
) -> io::Result<()> {
    let supported = targets.iter_mut().filter(|target| target.supports(round.case));
    let mut pairs: Vec<_> = supported.zip(&mut result.targets).collect();
    if is_reversed {
        pairs.reverse();
    }
    for (target, entry) in pairs {
        entry.rounds.push(target.measure(round, config)?);
    }
    Ok(())
}

fn parse_list<T>(text: &str, read: impl Fn(&str) -> Result<T, String>) -> io::Result<Vec<T>> {
    text.split(',').map(|part| read(part.trim()).map_err(io::Error::other)).collect()
}

fn parse_cpus(text: Option<&str>) -> io::Result<Cpus> {
    let number = |part: &str| part.parse().map_err(|_| format!("{part:?} is not a CPU number"));
    text.map(|text| parse_list(text, number)).transpose()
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
