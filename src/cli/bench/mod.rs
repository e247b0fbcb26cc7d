//! `sloop bench`: measures throughput and latencies of running nodes.

mod options;
mod history;
mod progress;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use serde_json::json;
use sloop_loadgen::driver;
use sloop_loadgen::driver::{Limit, LoadConfig, LoadHandle};
use sloop_loadgen::report::Report;
use sloop_loadgen::sloop_codec::SloopCodec;
use sloop_loadgen::stats::RunStats;
use sloop_loadgen::workload::OpGenerator;
use sloop_tls::ClientTls;
use sloop_wire::message::ServerError;

use self::history::{HistoryWriter, Phase};
pub(crate) use self::options::Bench;
use self::options::BenchConfig;
use self::progress::{FinishedRun, wait_with_progress};
use super::command::{CliError, CommandOutput, print_stderr};
use super::format::merge_json;
use super::options::{TOKEN_HINT, connect_error};

/// A preload has at least this many requests in flight on each connection.
const MIN_PRELOAD_PIPELINE: u16 = 16;

impl Bench {
    pub(crate) fn run(self) -> Result<CommandOutput, CliError> {
        let mut setup = self.config()?;
        let dialect = SloopCodec::new(self.token()?, setup.requests)?;
        setup.load.tls = self.client_args().client_tls()?;
        setup.load.addresses = probe_nodes(&self.client_args().addresses()?, setup.load.tls.as_ref(), &dialect)?;
        if !setup.ignored.is_empty() {
            print_stderr(&format!("sloop: note: {}: ignored properties: {}", self.workload, setup.ignored.join(", ")));
        }
        let begin = |path: &String| HistoryWriter::create(path, setup.workload.value_bytes);
        let history = self.history.as_ref().map(begin).transpose()?;
        let done = self.run_phases(&setup, &dialect, history.as_ref());
        history.map_or(Ok(()), HistoryWriter::finish)?;
        let (preload, measured) = done?;
        self.summary(&setup, preload, measured)
    }

    /// Runs the preload and the measurement, if the options request them.
    fn run_phases(
        &self,
        setup: &BenchConfig,
        dialect: &SloopCodec,
        history: Option<&HistoryWriter>,
    ) -> Result<PhaseStats, CliError> {
        let preload = if self.preload { Some(self.preload(setup, dialect, history)?) } else { None };
        if self.preload && setup.load.limit == Limit::Operations(0) {
            return Ok((preload, None));
        }
        let sources = setup.workload.generators(self.seed, self.threads as u64);
        let running = start(&setup.load, sources, dialect, history.map(|history| (history, Phase::Measured)))?;
        let FinishedRun { stats: tally, .. } = wait_with_progress(running, "measuring")?;
        if tally.misses > 0 && !self.preload {
            print_stderr(&format!(
                "sloop: note: {} reads found no value: --preload writes all keys first",
                tally.misses
            ));
        }
        Ok((preload, Some(Report::new(tally))))
    }

    fn preload(
        &self,
        setup: &BenchConfig,
        dialect: &SloopCodec,
        history: Option<&HistoryWriter>,
    ) -> Result<Report, CliError> {
        let BenchConfig { workload, load: plan, .. } = setup;
        let pipeline = plan.pipeline.max(MIN_PRELOAD_PIPELINE);
        let plan =
            LoadConfig { pipeline, warmup: Duration::ZERO, limit: Limit::Exhaustion, rate: None, ..plan.clone() };
        let sources = workload.preload(self.seed, self.threads as u64);
        let running = start(&plan, sources, dialect, history.map(|history| (history, Phase::Preload)))?;
        let FinishedRun { stats: tally, interrupted: is_stopped } = wait_with_progress(running, "preloading")?;
        if tally.operations() == workload.keys {
            return Ok(Report::new(tally));
        }
        let why = match tally.errors.kinds().next() {
            _ if is_stopped => "stopped",
            Some((_, failures)) => &failures.first_message,
            None => "the node does not respond",
        };
        Err(CliError::failure(format!(
            "preload: only {} of {} keys were written: {why}",
            tally.operations(),
            workload.keys
        )))
    }

    fn summary(
        &self,
        setup: &BenchConfig,
        preload: Option<Report>,
        measured: Option<Report>,
    ) -> Result<CommandOutput, CliError> {
        let mut output = CommandOutput::default();
        if self.json {
            let report = measured.as_ref().map_or_else(|| Report::new(RunStats::new()).json(), Report::json);
            let load = preload.map(|load| json!({ "seconds": load.seconds(), "throughput": load.throughput() }));
            let fields = merge_json(self.config_json(setup), json!({ "preload": load }));
            output.line(&merge_json(fields, report).to_string());
        } else {
            preload.iter().for_each(|load| output.line(&format!("preload: {}", load.headline())));
            measured.iter().for_each(|report| output.bytes(report.table()));
        }
        let errors = measured.map_or(0, |report| report.tally().errors.count());
        output.or_fail((errors != 0).then(|| CliError::failure(format!("{errors} errors"))))
    }
}

/// The reports of the preload and of the measurement.
type PhaseStats = (Option<Report>, Option<Report>);

/// Starts a pass over the keys, with or without a history.
fn start(
    plan: &LoadConfig,
    sources: Vec<OpGenerator>,
    dialect: &SloopCodec,
    history: Option<(&HistoryWriter, Phase)>,
) -> io::Result<LoadHandle> {
    let Some((history, pass)) = history else { return dialect.start(plan, sources, None) };
    let recorder = history.recorder(pass, plan.connections);
    dialect.start(plan, history.make_unique(pass, sources), Some(&recorder))
}

/// Resolves a list of hosts and ports, and checks that a node responds at each.
fn probe_nodes(list: &str, trust: Option<&ClientTls>, dialect: &SloopCodec) -> Result<Vec<SocketAddr>, CliError> {
    let one = |node: &str| {
        let mut addresses = node.to_socket_addrs().map_err(|error| connect_error(node, error))?;
        let address = addresses.next().ok_or_else(|| connect_error(node, "the name has no address"))?;
        driver::probe(address, trust, dialect).map_err(|why| match why == ServerError::Unauthorized.to_string() {
            true => CliError::failure(format!("{why}; {TOKEN_HINT}")),
            false => connect_error(node, why),
        })?;
        Ok(address)
    };
    list.split(',').map(|node| one(node.trim())).collect()
}
