//! `sloop bench`: measures the throughput and latency of a running cluster.

mod options;
mod history;
mod progress;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use sloop_loadgen::driver::{Limit, LoadConfig, LoadHandle};
use sloop_loadgen::ring_watcher;
use sloop_loadgen::sloop_codec::SloopCodec;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::OpGenerator;

use self::history::{HistoryWriter, Phase};
pub(crate) use self::options::Bench;
use self::options::BenchConfig;
use self::progress::{FinishedRun, wait_with_progress};
use super::command::{CliError, CommandOutput, block_on, print_stderr};
use super::data::{client_config, explain_connect_error};
use super::format::merge_json;
use super::options::{ClientArgs, first_address};

/// Minimum pipeline depth during the preload.
const MIN_PRELOAD_PIPELINE: u16 = 16;

impl Bench {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        let mut config = self.config()?;
        let codec = SloopCodec::new(self.token()?, config.requests)?;
        config.load.tls = self.client_args().client_tls()?;
        config.load.addresses = probe_nodes(&self.client_args())?;
        if !self.no_routing {
            let router = ring_watcher::start(&config.load.addresses, config.load.tls.as_ref(), &codec);
            let failed = |error| CliError::failure(format!("cannot route requests: {error}; try --no-routing"));
            config.load.router = Some(router.map_err(failed)?);
        }
        if !config.ignored.is_empty() {
            print_stderr(&format!("sloop: note: {}: ignored properties: {}", self.workload, config.ignored.join(", ")));
        }
        let quorum = self.quorum.unwrap_or(0);
        let create =
            |path: &String| HistoryWriter::create(path, config.workload.value_bytes, quorum, config.requests.ttl);
        let history = self.history.as_ref().map(create).transpose()?;
        let done = self.run_phases(&config, &codec, history.as_ref());
        history.map_or(Ok(()), HistoryWriter::finish)?;
        let (preload, measured) = done?;
        self.summary(&config, preload, measured)
    }

    /// Runs the preload and the measurement, skipping whichever the options do not ask for.
    fn run_phases(
        &self,
        config: &BenchConfig,
        codec: &SloopCodec,
        history: Option<&HistoryWriter>,
    ) -> Result<PhaseStats, CliError> {
        let preload = if self.preload { Some(self.preload(config, codec, history)?) } else { None };
        if self.preload && config.load.limit == Limit::Operations(0) {
            return Ok((preload, None));
        }
        let generators = config.workload.generators(self.seed, self.threads as u64);
        let handle = start(&config.load, generators, codec, history.map(|history| (history, Phase::Measured)))?;
        let FinishedRun { stats, .. } = wait_with_progress(handle, "measuring")?;
        if stats.misses > 0 && !self.preload {
            let misses = stats.misses;
            print_stderr(&format!("sloop: note: {misses} reads found no value: --preload writes all keys first"));
        }
        Ok((preload, Some(stats)))
    }

    fn preload(
        &self,
        config: &BenchConfig,
        codec: &SloopCodec,
        history: Option<&HistoryWriter>,
    ) -> Result<RunStats, CliError> {
        let BenchConfig { workload, load, .. } = config;
        let pipeline = load.pipeline.max(MIN_PRELOAD_PIPELINE);
        let load =
            LoadConfig { pipeline, warmup: Duration::ZERO, limit: Limit::Exhaustion, rate: None, ..load.clone() };
        let generators = workload.preload(self.seed, self.threads as u64);
        let handle = start(&load, generators, codec, history.map(|history| (history, Phase::Preload)))?;
        let FinishedRun { stats, interrupted } = wait_with_progress(handle, "preloading")?;
        match stats.check_preload(workload.keys) {
            Ok(()) => Ok(stats),
            Err(_) if interrupted => {
                let written = stats.operations();
                Err(CliError::failure(format!(
                    "preload: only {written} of {} keys were written: stopped",
                    workload.keys
                )))
            }
            Err(reason) => Err(CliError::failure(format!("preload: {reason}"))),
        }
    }

    fn summary(
        &self,
        config: &BenchConfig,
        preload: Option<RunStats>,
        measured: Option<RunStats>,
    ) -> Result<CommandOutput, CliError> {
        let mut output = CommandOutput::default();
        if self.json {
            let report = measured.as_ref().unwrap_or(&RunStats::default()).json();
            let load =
                preload.map(|load| json!({ "seconds": load.elapsed.as_secs_f64(), "throughput": load.throughput() }));
            let fields = merge_json(self.config_json(config), json!({ "preload": load }));
            output.line(&merge_json(fields, report).to_string());
        } else {
            if let Some(stats) = &preload {
                output.line(&format!("preload: {}", stats.headline()));
            }
            if let Some(stats) = &measured {
                output.bytes(stats.to_string());
            }
        }
        let errors = measured.map_or(0, |stats| stats.errors.count());
        output.or_fail(if errors > 0 { Some(CliError::failure(format!("{errors} errors"))) } else { None })
    }
}

/// The statistics of the preload and of the measurement.
type PhaseStats = (Option<RunStats>, Option<RunStats>);

/// Starts a phase, and records its operations if `--history` is set.
fn start(
    load: &LoadConfig,
    generators: Vec<OpGenerator>,
    codec: &SloopCodec,
    history: Option<(&HistoryWriter, Phase)>,
) -> io::Result<LoadHandle> {
    let Some((history, phase)) = history else { return codec.start(load, generators, None) };
    let recorder = history.recorder(phase, load.connections);
    codec.start(load, history.make_unique(phase, generators), Some(&recorder))
}

/// Resolves the addresses, and checks that a node responds at each.
fn probe_nodes(args: &ClientArgs) -> Result<Vec<SocketAddr>, CliError> {
    let probe = |node: &str| {
        let address = first_address(node)?;
        let mut config = client_config(args)?;
        config.nodes = vec![address.to_string()];
        config.routing = false;
        block_on(async { config.dial().await.map(|_| address).map_err(explain_connect_error) })
    };
    args.addresses()?.split(',').map(|node| probe(node.trim())).collect()
}
